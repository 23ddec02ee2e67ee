//! Early takeover, on PostgreSQL only. A relay holds an advisory lock while it is connected, so a standby can tell that
//! the holder has crashed, and need not wait for the whole lease. `shared::presence` has the rules.
//!
//! The send window is a short deadline that renewals store in `window_until`. The holder has no send in flight after
//! it.

use super::candidate::Candidate;
use super::stored::remaining_sql;
use crate::shared::presence::{self, ANNOUNCING, LeaseRow, may_shorten_sql};
use crate::table::definition::Table;
use crate::table::mapping::Mapping;
use postbox_db::internal::admin::leases::{HeldLease, Takeover};
use postbox_db::internal::sql::{Connection, Dialect, Row};
use postbox_engine::SourceError;
use std::time::Duration;

/// Takes this process's advisory lock if early takeover is supported, and returns whether it is.
pub(crate) async fn announce(connection: &Connection, table: &Table, holder: &str) -> Result<bool, SourceError> {
    // On a shared session, the lock would outlive the relay.
    if table.dialect() != Dialect::Postgres || connection.is_shared {
        return Ok(false);
    }

    let is_supported = presence::is_supported_sql();
    // The query returns a row only if early takeover is supported.
    if connection.query(ANNOUNCING, is_supported).await?.is_empty() {
        return Ok(false);
    }

    connection.query(ANNOUNCING, presence::lock_sql(holder)).await?;
    Ok(true)
}

impl Candidate<'_> {
    /// Makes the lease expire with its send window, if the holder has disconnected. Only for PostgreSQL.
    pub(crate) async fn shorten(&self) -> Result<(), SourceError> {
        let dialect = self.mapping.dialect;
        let stream = &self.config.stream;
        let shorten_lease = format!(
            "UPDATE {leases}
             SET expires_at = window_until
             WHERE stream = {stream}
               AND {may_shorten}
             RETURNING 1",
            leases = self.mapping.table.side_table("lease"),
            stream = dialect.literal(stream),
            may_shorten = may_shorten_sql(&lease_row(dialect), &dialect.literal(self.holder)),
        );

        if !self.connection.query("check the lease's holder", shorten_lease).await?.is_empty() {
            tracing::info!(%stream, "the lease holder has disconnected, taking over early");
        }
        Ok(())
    }
}

/// The leases that relays hold now, and whether each can be taken over early.
pub(crate) async fn held(connection: &Connection, mapping: &Mapping) -> Result<Vec<HeldLease>, SourceError> {
    let is_postgres = mapping.dialect == Dialect::Postgres;
    let read_held = format!(
        "SELECT stream, {remaining} AS remaining, duration, {takeover} AS takeover
         FROM {leases} l
         WHERE {remaining} IS NOT NULL",
        remaining = remaining_sql(mapping),
        takeover = if is_postgres { presence::takeover_sql(&lease_row(mapping.dialect)) } else { "NULL".into() },
        leases = mapping.table.side_table("lease"),
    );
    let micros = |value: Option<i64>| Duration::from_micros(value.unwrap_or_default().unsigned_abs());
    // A table's stream has a single shard, whose number is 0.
    let lease = |row: &Row| {
        Ok(HeldLease {
            stream: row.text("stream"),
            shard: 0,
            remaining: micros(row.optional_int("remaining")?),
            duration: micros(row.optional_int("duration")?),
            takeover: if is_postgres {
                presence::takeover(row.optional_string("takeover").as_deref())
            } else {
                Takeover::Unsupported
            },
        })
    };

    connection.query("read the leases", read_held).await?.iter().map(lease).collect()
}

/// Tells `shared::presence` what the columns are called in `table_lease`.
fn lease_row(dialect: Dialect) -> LeaseRow<'static> {
    LeaseRow { holder: "holder", expiry: "expires_at", in_flight: "in_flight", now: dialect.now() }
}
