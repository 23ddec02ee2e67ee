//! The queue's protocol on MySQL and MariaDB, which have no notifications.

use super::protocol::sealed::Protocol;
use super::protocol::{LeasedEvent, QueueDatabase, Version, leased_rows, row_methods, undecodable};
use ::sqlx::mysql::MySqlDatabaseError;
use ::sqlx::{Error, MySql, MySqlPool, Row};
use tokio::sync::Notify;

/// After a deadlock, each further statement of the handler would otherwise commit by itself.
const SUSPEND_AUTOCOMMIT: &str = "SET @postbox_autocommit = @@autocommit, autocommit = 0";

impl QueueDatabase for MySql {}

impl Protocol for MySql {
    const CALL: &str = "CALL";
    const OWN_TRANSACTION: &str = "";
    const RESET: Option<&str> = Some("SET autocommit = @postbox_autocommit");
    const PAYLOAD_AND_DELAY: &str = "
        coalesce(payload_binary, CAST(payload AS BINARY)) AS payload,
        timestampdiff(MICROSECOND, utc_timestamp(6), available_at) AS delay_us";

    row_methods!();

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
            _ => format!("{SUSPEND_AUTOCOMMIT}; BEGIN; CALL {schema}.begin_lease({lease})"),
        }
    }

    fn finish_sql(schema: &str, lease: &str) -> String {
        format!("CALL {schema}.finish_lease({lease})")
    }

    fn lease_sql(call: &str, _: Version) -> String {
        Self::in_unicode(format!("CALL {call}"))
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

    fn leased(rows: &[Self::Row], _: Version) -> Result<Vec<LeasedEvent>, Error> {
        leased_rows::<Self>(rows)
    }

    async fn listen(_: &MySqlPool, _: &str, _: &Notify) {
        std::future::pending().await
    }
}
