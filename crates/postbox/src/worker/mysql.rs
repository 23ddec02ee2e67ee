//! The queue's protocol on MySQL and MariaDB, which have no notifications.

use super::protocol::sealed::Protocol;
use super::protocol::{
    Checked, Delivery, LeasedEvent, QueueDatabase, has_sqlstate, is_missing, rolls_back_transaction, row_methods,
    undecodable,
};
use super::wake::Wake;
use crate::mysql::owner;
use ::sqlx::mysql::MySqlDatabaseError;
use ::sqlx::{AssertSqlSafe, Error, MySql, MySqlConnection, MySqlPool, Row};
use futures_util::StreamExt;

/// A deadlock rolls back the whole transaction. With autocommit, each further statement of the handler would then commit
/// by itself. `RESET` restores the saved setting once the transaction has ended.
const SUSPEND_AUTOCOMMIT: &str = "SET @postbox_autocommit = @@autocommit, autocommit = 0";

/// postbox's own SQLSTATE for a handler that has ended its transaction itself.
const TRANSACTION_ENDED: &str = "PB014";

// MySQL's error numbers.
const LOCK_WAIT_TIMEOUT: u16 = 1205;
const LOCK_TABLE_FULL: u16 = 1206;

impl QueueDatabase for MySql {}

impl Protocol for MySql {
    const GRANT_HINT: &str = " or grant EXECUTE on `join_queue`";
    const RESET: Option<&str> = Some("SET autocommit = @postbox_autocommit");
    const END_FROZEN: Option<&str> = Some("end_frozen");
    /// An outbox row has its payload in either the binary column or the text column.
    const PAYLOAD_AND_TIMES: &str = "
        coalesce(payload_binary, CAST(payload AS BINARY)) AS payload,
        timestampdiff(MICROSECOND, utc_timestamp(6), available_at) AS delay_us,
        timestampdiff(MICROSECOND, '1970-01-01', created_at) AS created_us";

    // The methods that run a query and read its columns are the same for both databases.
    row_methods!();

    fn quote(name: &str) -> String {
        format!("`{}`", name.replace('`', "``"))
    }

    /// Hexadecimal needs no escaping, so it means the same with every `sql_mode` and connection character set.
    fn literal(text: &str) -> String {
        format!("_utf8mb4 X'{}'", hex::encode(text))
    }

    fn check_owner_sql(consumer: &str) -> Option<String> {
        Some(format!("{}; COMMIT", owner::check_sql(consumer)))
    }

    fn judge_owner_check(error: Error) -> Result<(), Error> {
        match owner::hint(&error) {
            Some(hint) => Err(Error::Configuration(format!("{error}; hint: {hint}").into())),
            None if owner::is_absent(&error) => Ok(()),
            None => Err(error),
        }
    }

    fn claimant_argument(is_schema_set: bool) -> &'static str {
        if is_schema_set { ", NULL" } else { ", database()" }
    }

    fn declare_sql(call: &str) -> String {
        format!("BEGIN; CALL {call}; COMMIT")
    }

    fn begin_sql(schema: &str, lease: &str) -> String {
        format!("{SUSPEND_AUTOCOMMIT}; BEGIN; CALL {schema}.begin_lease({lease})")
    }

    fn finish_sql(schema: &str, lease: &str) -> String {
        format!("CALL {schema}.finish_lease({lease})")
    }

    /// A handler can hide or swallow the driver's error, but the server still knows how the last statement ended.
    async fn query_after_handler(connection: &mut Self::Connection, sql: String) -> Result<Checked<Self::Row>, Error> {
        let mut numbers = Vec::new();
        let mut rows = Vec::new();

        let mut results = ::sqlx::raw_sql(AssertSqlSafe(format!("SHOW ERRORS; {sql}"))).fetch(&mut *connection);
        let error = loop {
            match results.next().await {
                None => return Ok(Checked::Rows(rows)),
                Some(Err(error)) => break error,
                // Only the rows of `SHOW ERRORS` have this column.
                Some(Ok(row)) => match row.try_get_unchecked::<u16, _>("Code") {
                    Ok(number) => numbers.push(number),
                    Err(_) => rows.push(row),
                },
            }
        };
        drop(results);

        if is_missing::<MySql>(&error) || has_sqlstate(&error, &[TRANSACTION_ENDED]) {
            for number in numbers {
                if ends_transaction(connection, number).await {
                    return Ok(Checked::RolledBack(number));
                }
            }
        }
        Err(error)
    }

    /// With `charset=utf8`, the server would replace an emoji with `?`.
    fn in_unicode(sql: String) -> String {
        format!(
            "SET @postbox_results = @@character_set_results, character_set_results = utf8mb4;
             {sql};
             SET character_set_results = @postbox_results"
        )
    }

    fn number(error: &Error) -> u16 {
        error.as_database_error().and_then(|error| error.try_downcast_ref()).map_or(0, MySqlDatabaseError::number)
    }

    /// The first row has the call's status, and no lease.
    async fn leased(_: &mut Self::Connection, _: &str, _: &str, rows: &[Self::Row]) -> Result<Vec<LeasedEvent>, Error> {
        let mut events = Vec::new();
        for row in rows {
            if let Some(lease) = Self::text(row, "lease")? {
                let delivery = serde_json::from_str(row.try_get_unchecked("status")?).map_err(undecodable)?;
                events.push(LeasedEvent { lease, event: Self::event(row, delivery)? });
            }
        }
        Ok(events)
    }

    /// Never wakes the worker, which finds new events by polling.
    async fn listen(_: &MySqlPool, _: &str, _: bool, _: &Wake) {
        std::future::pending().await
    }
}

/// Whether this server is known to roll the whole transaction back with the error.
async fn ends_transaction(connection: &mut MySqlConnection, number: u16) -> bool {
    if number == LOCK_WAIT_TIMEOUT {
        let rows = MySql::query(connection, "SELECT @@innodb_rollback_on_timeout = 1".into()).await;
        return rows.and_then(|rows| MySql::is_true(&rows)).unwrap_or(false);
    }

    number == LOCK_TABLE_FULL || rolls_back_transaction(number)
}
