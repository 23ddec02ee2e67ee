//! What a relay does while it holds a lease: it renews the lease, looks for a pause, and writes its results in
//! transactions that fail once another term has begun. Finally it releases the lease.
//!
//! A term is one unbroken hold on the lease. A baseline is the JSON of what a stream relies on in its source.

use super::stored::CrashHistory;
use crate::shared::lease::Renewal;
use crate::shared::presence::extend_window_sql;
use crate::table::definition::Table;
use postbox_db::internal::admin::pause::PAUSE;
use postbox_db::internal::sql::{Connection, Dialect};
use postbox_engine::SourceError;
use serde::Serialize;
use std::time::Duration;

/// An acquired lease.
pub(crate) struct Lease {
    /// The quoted name of `table_lease`.
    pub(super) table: String,
    /// The SQL condition for the lease row, as long as this term owns it.
    pub(super) owned: String,
    /// SQL for the database's clock.
    pub(super) now: &'static str,
    /// In microseconds.
    pub(super) duration: i64,
    pub(crate) crashes: CrashHistory,
    pub(super) dialect: Dialect,
}

impl Lease {
    /// Extends the lease, and returns the newest admin operation's number and the database's time. `window` is the send
    /// window: the time after which this relay has no send in flight, so that a standby may take over early. `error` is
    /// a SQL expression for the relay's current error.
    pub(crate) async fn renew(
        &self,
        connection: &Connection,
        error: &str,
        window: Option<Duration>,
    ) -> Result<Renewal, SourceError> {
        let Lease { table, owned, now, duration, .. } = self;
        let extend_window = match window {
            Some(window) => extend_window_sql(&format!("{now} + {micros}", micros = window.as_micros())),
            None => String::new(),
        };
        let renew_lease = format!(
            "UPDATE {table}
             SET expires_at = {now} + {duration}, error = {error}{extend_window}
             WHERE {owned};
             SELECT last_operation, {now}
             FROM {table}
             WHERE {owned}"
        );

        let row = connection.query("renew the lease", renew_lease).await?.pop().ok_or_else(SourceError::lease_lost)?;
        Ok(Renewal { operation: row.int(0)?, now: row.int(1)? })
    }

    /// The statement that stores a baseline, for [`Lease::write`].
    pub(crate) fn store_baseline(&self, baseline: &impl Serialize) -> String {
        let Lease { table, owned, .. } = self;
        let json = serde_json::to_string(baseline).expect("strings and numbers always serialize");

        format!("UPDATE {table} SET baseline = {json} WHERE {owned}", json = self.dialect.literal(&json))
    }

    /// A statement that fails if `rows`, which follows `FROM`, selects any. Plain SQL cannot raise an error, so the
    /// statement inserts a NULL into the lease table's primary key for each row.
    pub(crate) fn fail_if_any(&self, rows: &str) -> String {
        format!("INSERT INTO {table} (stream) SELECT NULL FROM {rows}", table = self.table)
    }

    /// Applies `assignments` to the lease row and runs `statements`, in one transaction that fails unless this term still
    /// owns the lease.
    pub(crate) async fn write(
        &self,
        connection: &Connection,
        action: &'static str,
        assignments: &str,
        statements: Vec<String>,
    ) -> Result<(), SourceError> {
        let Lease { table, owned, .. } = self;
        let find_owned = format!("SELECT 1 FROM {table} WHERE {owned}");

        // The update locks the row, so no other term can begin before the commit.
        let update_lease = format!("UPDATE {table} SET {assignments} WHERE {owned}");
        let fail_if_lost = self.fail_if_any(&format!("(SELECT 1 AS one) lease_lost WHERE NOT EXISTS ({find_owned})"));
        let fenced = [vec![update_lease, fail_if_lost], statements].concat();
        let Err(error) = connection.transaction(action, fenced).await else { return Ok(()) };

        // The error does not tell whether the fence or another statement has failed.
        match connection.query("read the lease", find_owned).await {
            Ok(rows) if rows.is_empty() => Err(SourceError::lease_lost()),
            _ => Err(error),
        }
    }
}

/// Whether an operator has paused the stream.
pub(crate) async fn is_paused(connection: &Connection, table: &Table, stream: &str) -> Result<bool, SourceError> {
    let read_last_verb = format!(
        "SELECT verb
         FROM {operations}
         WHERE stream = {stream} AND verb IN ('pause', 'resume')
         ORDER BY id DESC
         LIMIT 1",
        operations = table.side_table("operation"),
        stream = table.dialect().literal(stream),
    );

    let rows = connection.query("read whether the stream is paused", read_last_verb).await?;
    Ok(rows.iter().any(|row| row.text(0) == PAUSE))
}

/// Frees the lease if this process holds it, in whichever term. `error` is a SQL expression for the error to leave.
pub(crate) async fn release(
    connection: &Connection,
    table: &Table,
    holder: &str,
    error: &str,
) -> Result<(), SourceError> {
    let free_lease = format!(
        "UPDATE {leases}
         SET owner = NULL, holder = NULL, expires_at = NULL, error = {error}
         WHERE holder = '{holder}'",
        leases = table.side_table("lease"),
    );
    connection.query("release the lease", free_lease).await.map(drop)
}
