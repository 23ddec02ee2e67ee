//! Runs the outbox's statements in a sqlx transaction, and converts the server's errors.

use super::statements::{KEY, Parameter, aggregate};
use super::{Outbox, owner};
use crate::repeat::ConnectionId;
use crate::transaction::migrate_hint;
use crate::{DatabaseError, Event, EventId, PublishError, Schedule};
use ::sqlx::mysql::{MySqlDatabaseError, MySqlQueryResult};
use ::sqlx::{AssertSqlSafe, Connection, MySql, Transaction};
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

/// The free functions share one handle, so that they check the outbox's owner once.
static DEFAULT: LazyLock<Outbox> = LazyLock::new(Outbox::default);

// The server's error numbers for which there is a hint.
const DATABASE_ACCESS_DENIED: u16 = 1044;
const UNKNOWN_DATABASE: u16 = 1049;
const UNKNOWN_COLUMN: u16 = 1054;
const TABLE_ACCESS_DENIED: u16 = 1142;
const COLUMN_ACCESS_DENIED: u16 = 1143;
const UNKNOWN_TABLE: u16 = 1146;
const PACKET_TOO_LARGE: u16 = 1153;
const UNKNOWN_ROUTINE: u16 = 1305;

/// Publishes an event to the outbox in the default database, `postbox`, and returns the event id. The event is
/// delivered if and only if the transaction commits.
///
/// ```
/// async fn place(pool: &sqlx::MySqlPool) -> Result<(), Box<dyn std::error::Error>> {
///     let mut tx = pool.begin().await?;
///     sqlx::query("UPDATE orders SET placed = true WHERE id = 42").execute(&mut *tx).await?;
///     let event = postbox::Event::new("order", "42", "order.placed").json_text(r#"{"total": 10}"#);
///     postbox::mysql::publish(&mut tx, &event).await?;
///     Ok(tx.commit().await?)
/// }
/// ```
/// A pool or a connection is not a transaction, so this does not compile:
/// ```compile_fail,E0308
/// async fn place(connection: &mut sqlx::MySqlConnection, event: &postbox::Event) {
///     let _ = postbox::mysql::publish(connection, event).await;
/// }
/// ```
///
/// # Errors
/// See [`Outbox::publish`].
pub async fn publish(tx: &mut Transaction<'_, MySql>, event: &Event) -> Result<EventId, PublishError> {
    DEFAULT.publish(tx, event).await
}

/// Allocates the aggregate's next sequence number in the default database, `postbox`.
///
/// # Errors
/// See [`Outbox::next_seq`].
pub async fn next_seq(
    tx: &mut Transaction<'_, MySql>,
    aggregate_type: &str,
    aggregate_id: &str,
) -> Result<i64, DatabaseError> {
    DEFAULT.next_seq(tx, aggregate_type, aggregate_id).await
}

impl Outbox {
    /// Like [`publish`], for this outbox. Call it once for each event of the transaction.
    ///
    /// It first locks the aggregate until the transaction ends, so that the aggregate's events are delivered in commit
    /// order. [`Event::unordered`] opts out. To avoid deadlocks, publish several aggregates in the order of type and id.
    ///
    /// While a handler repeats an event for `postbox consumers rebuild`, this stores nothing in that handler's transaction.
    ///
    /// # Errors
    /// - [`PublishError::Event`] if the event is invalid, or has a name longer than
    ///   [`TEXT_CHARS_MAX`](super::TEXT_CHARS_MAX). The transaction is still usable.
    /// - [`PublishError::Database`] if a statement fails. Roll the transaction back: unlike PostgreSQL, MySQL would
    ///   let you commit your data without the event. SQLSTATE 23000 means a repeated event id or sequence number, and
    ///   40001 means a deadlock. PB012 means that the default outbox belongs to another database.
    pub async fn publish(&self, tx: &mut Transaction<'_, MySql>, event: &Event) -> Result<EventId, PublishError> {
        const ACTION: &str = "cannot publish the event";

        let statements = self.statements(event)?;
        if is_repeating(tx) {
            return Ok(event.id);
        }

        self.check_owner(tx).await.map_err(|e| self.error(ACTION, e))?;

        for statement in statements {
            let result = execute(tx, statement.sql, &statement.parameters).await.map_err(|e| self.error(ACTION, e))?;

            // The update that records `aggregate_seq` matches no row if the aggregate already has that number or a greater
            // one. The server sees no error in that, so this reports the SQLSTATE of a duplicate key.
            if let Some(problem) = statement.unchanged_error
                && result.rows_affected() == 0
            {
                let message = format!("{ACTION} in database {}: {problem}", self.database);
                return Err(DatabaseError::new(Some("23000".into()), message, problem).into());
            }
        }
        Ok(event.id)
    }

    /// Allocates the aggregate's next sequence number, for [`Event::aggregate_seq`].
    ///
    /// The numbers are 1, 2, 3, ... without gaps, provided that you publish each one. Other callers for the same
    /// aggregate wait until this transaction ends.
    ///
    /// # Errors
    /// Returns the database error if a statement fails. Roll the transaction back.
    pub async fn next_seq(
        &self,
        tx: &mut Transaction<'_, MySql>,
        aggregate_type: &str,
        aggregate_id: &str,
    ) -> Result<i64, DatabaseError> {
        let failed = |error| self.error("cannot allocate a sequence number", error);
        let table = format!("{}.outbox_sequence", self.database);
        let key = [aggregate(aggregate_type, aggregate_id)];
        self.check_owner(tx).await.map_err(failed)?;

        // A repeat's events are not stored, so a drawn number would leave a gap.
        if is_repeating(tx) {
            let peek = format!(
                "SELECT coalesce(max(greatest(drawn, coalesce(published, 0))), 0) + 1 \
                 FROM {table} \
                 WHERE aggregate_key = {KEY}"
            );
            let row = query(tx, peek, &key).fetch_one(&mut **tx).await.map_err(failed)?;
            return ::sqlx::Row::try_get(&row, 0).map_err(failed);
        }

        // `drawn` is the last allocated number, and `published` the greatest that an event has used. A caller may choose
        // its own numbers, so `published` can be ahead. `KEY` is the SQL that hashes the aggregate's type and id.
        let allocate = format!(
            "INSERT INTO {table} (aggregate_key, drawn) \
             VALUES ({KEY}, 1) \
             ON DUPLICATE KEY UPDATE drawn = greatest(drawn, coalesce(published, 0)) + 1"
        );
        execute(tx, allocate, &key).await.map_err(failed)?;

        // MySQL has no `RETURNING`. The row is still locked, so this reads the number that was just allocated.
        let read = format!("SELECT drawn FROM {table} WHERE aggregate_key = {KEY} FOR UPDATE");
        let row = query(tx, read, &key).fetch_one(&mut **tx).await.map_err(failed)?;
        ::sqlx::Row::try_get(&row, 0).map_err(failed)
    }

    /// Adds the schedule, or replaces the one with its name. Storing the same schedule again changes nothing.
    ///
    /// # Errors
    /// Returns the database error if a statement fails. SQLSTATE PB012 means that the schedule is invalid.
    pub async fn store_schedule(
        &self,
        tx: &mut Transaction<'_, MySql>,
        schedule: &Schedule,
    ) -> Result<(), DatabaseError> {
        let called = self.call(tx, "store_schedule(?, ?, ?, ?, ?)", &schedule.arguments()).await;
        called.map_err(|error| self.error("cannot store a schedule", error))
    }

    /// Removes the schedule with this name, if there is one.
    ///
    /// # Errors
    /// Returns the database error if a statement fails.
    pub async fn remove_schedule(&self, tx: &mut Transaction<'_, MySql>, name: &str) -> Result<(), DatabaseError> {
        let called = self.call(tx, "remove_schedule(?)", &[name]).await;
        called.map_err(|error| self.error("cannot remove a schedule", error))
    }

    async fn call(
        &self,
        tx: &mut Transaction<'_, MySql>,
        procedure: &str,
        texts: &[&str],
    ) -> Result<(), ::sqlx::Error> {
        self.check_owner(tx).await?;

        let mut call = ::sqlx::query(AssertSqlSafe(format!("CALL {}.{procedure}", self.database)));
        for text in texts {
            call = call.bind(*text);
        }
        call.execute(&mut **tx).await.map(drop)
    }

    async fn check_owner(&self, tx: &mut Transaction<'_, MySql>) -> Result<(), ::sqlx::Error> {
        if !self.must_check_owner.load(Ordering::Relaxed) {
            return Ok(());
        }

        if let Err(error) = execute(tx, owner::check_sql("NULL"), &[]).await
            && !owner::is_absent(&error)
        {
            return Err(error);
        }

        self.must_check_owner.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn error(&self, action: &str, error: ::sqlx::Error) -> DatabaseError {
        let context = format!("{action} in database {}", self.database);
        let Some(server) = error.as_database_error().and_then(|e| e.try_downcast_ref::<MySqlDatabaseError>()) else {
            return DatabaseError::new(None, format!("{context}: {error}"), error);
        };

        let hint = match server.number() {
            UNKNOWN_DATABASE | UNKNOWN_COLUMN | UNKNOWN_TABLE | UNKNOWN_ROUTINE => migrate_hint("outbox"),
            // To a user without privileges, the server also reports a missing table in this way.
            DATABASE_ACCESS_DENIED | TABLE_ACCESS_DENIED | COLUMN_ACCESS_DENIED => {
                format!("; hint: {}", self.grant_hint())
            }
            PACKET_TOO_LARGE => "; hint: raise the server's max_allowed_packet".into(),
            _ => owner::hint(&error).map(|hint| format!("; hint: {hint}")).unwrap_or_default(),
        };

        let message = format!("{context}: {} (error {}){hint}", server.message(), server.number());
        DatabaseError::new(server.code().map(str::to_owned), message, error)
    }
}

fn is_repeating(tx: &Transaction<'_, MySql>) -> bool {
    ConnectionId::of(&**tx).is_repeating()
}

async fn execute(
    tx: &mut Transaction<'_, MySql>,
    sql: String,
    parameters: &[Parameter<'_>],
) -> Result<MySqlQueryResult, ::sqlx::Error> {
    query(tx, sql, parameters).execute(&mut **tx).await
}

fn query(
    tx: &Transaction<'_, MySql>,
    sql: String,
    parameters: &[Parameter<'_>],
) -> ::sqlx::query::Query<'static, MySql, ::sqlx::mysql::MySqlArguments> {
    // `AssertSqlSafe` holds because the only interpolated value is the quoted database name.
    let mut query = ::sqlx::query(AssertSqlSafe(sql));
    for parameter in parameters {
        query = match parameter {
            Parameter::Bytes(bytes) => query.bind(bytes.as_deref()),
            Parameter::Integer(number) => query.bind(*number),
        };
    }

    // Cache the statement only if the application caches its own, because cached statements can fail behind a pooler.
    query.persistent(tx.cached_statements_size() > 0)
}
