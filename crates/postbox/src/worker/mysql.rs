//! The queue's protocol on MySQL and MariaDB, which have no notifications.

use super::protocol::sealed::Protocol;
use super::protocol::{LeasedEvent, QueueDatabase, Version, leased_event, undecodable};
use ::sqlx::mysql::MySqlDatabaseError;
use ::sqlx::{AssertSqlSafe, Error, MySql, MySqlConnection, MySqlPool, Row, raw_sql};
use tokio::sync::Notify;

const RECORD_HAS_CHANGED: u16 = 1020;
const DEADLOCK: u16 = 1213;
const DOES_NOT_EXIST: u16 = 1305;
/// The limits on a user's connections and resources, and on the server's prepared statements.
const LIMITS: [u16; 3] = [1203, 1226, 1461];

/// After a deadlock, each further statement of the handler would otherwise commit by itself.
const SUSPEND_AUTOCOMMIT: &str = "SET @postbox_autocommit = @@autocommit, autocommit = 0";

impl QueueDatabase for MySql {}

impl Protocol for MySql {
    const CALL: &str = "CALL";
    const OWN_TRANSACTION: &str = "";
    const RESET: Option<&str> = Some("SET autocommit = @postbox_autocommit");

    fn quote(name: &str) -> String {
        format!("`{}`", name.replace('`', "``"))
    }

    fn literal(text: &str) -> String {
        format!("_utf8mb4 X'{}'", hex::encode(text))
    }

    fn declare_sql(call: &str) -> String {
        format!("BEGIN; CALL {call}; COMMIT")
    }

    fn begin_sql(schema: &str, lease: &str, version: Version) -> String {
        match version {
            Version::First => format!("{SUSPEND_AUTOCOMMIT}; BEGIN; SELECT {schema}.complete({lease})"),
            Version::Guarded => format!("{SUSPEND_AUTOCOMMIT}; BEGIN; CALL {schema}.begin_lease({lease})"),
        }
    }

    fn finish_sql(schema: &str, lease: &str) -> String {
        format!("CALL {schema}.finish_lease({lease})")
    }

    fn is_missing(error: &Error) -> bool {
        number(error) == Some(DOES_NOT_EXIST)
    }

    fn rolls_back(error: &Error) -> bool {
        matches!(number(error), Some(DEADLOCK | RECORD_HAS_CHANGED))
    }

    fn is_limit(error: &Error) -> bool {
        number(error).is_some_and(|number| LIMITS.contains(&number))
    }

    async fn ask(connection: &mut MySqlConnection, sql: String) -> Result<bool, Error> {
        let rows = raw_sql(AssertSqlSafe(sql)).fetch_all(connection).await?;
        rows.last().map_or(Ok(false), |row| row.try_get(0))
    }

    async fn lease(connection: &mut MySqlConnection, call: String, _: Version) -> Result<Vec<LeasedEvent>, Error> {
        let rows = raw_sql(AssertSqlSafe(format!("CALL {call}"))).fetch_all(connection).await?;
        rows.iter().map(|row| leased_event!(row)).collect()
    }

    async fn listen(_: &MySqlPool, _: &str, _: &Notify) {
        std::future::pending().await
    }
}

fn number(error: &Error) -> Option<u16> {
    error.as_database_error()?.try_downcast_ref().map(MySqlDatabaseError::number)
}
