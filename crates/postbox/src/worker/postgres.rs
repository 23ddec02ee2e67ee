//! The queue's protocol on PostgreSQL. Each step is one round trip without a prepared statement, so it works through a
//! pooler in transaction mode, and whatever the default isolation level is.

use super::QueuedEvent;
use super::protocol::sealed::Protocol;
use super::protocol::{LeasedEvent, QueueDatabase, Version, has_sqlstate, leased_event, undecodable};
use ::sqlx::postgres::{PgListener, PgPoolOptions};
use ::sqlx::{AssertSqlSafe, Error, PgConnection, PgPool, Postgres, Row, raw_sql};
use tokio::sync::Notify;

impl QueueDatabase for Postgres {}

impl Protocol for Postgres {
    const CALL: &str = "SELECT";
    /// The statements of one query form a transaction.
    const OWN_TRANSACTION: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;";

    fn quote(name: &str) -> String {
        crate::schema::quote(name)
    }

    fn literal(text: &str) -> String {
        format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
    }

    /// `ask` cannot read the type `void`.
    fn declare_sql(call: &str) -> String {
        format!("{} SELECT {call} IS NULL", Self::OWN_TRANSACTION)
    }

    /// First commits a transaction that the application has leaked, as [`crate::sqlx::begin_transaction`] explains.
    fn begin_sql(schema: &str, lease: &str, version: Version) -> String {
        let lock = match version {
            Version::First => format!("SELECT {schema}.complete({lease})"),
            Version::Guarded => format!("SELECT {schema}.begin_lease({lease}); SAVEPOINT postbox_handler"),
        };
        format!("BEGIN; COMMIT; BEGIN; {lock}")
    }

    fn finish_sql(schema: &str, lease: &str) -> String {
        format!(
            "SELECT set_config('role', current_setting('postbox.role'), true)
             WHERE current_setting('postbox.role', true) <> '';
             SELECT {schema}.finish_lease({lease})"
        )
    }

    fn is_missing(error: &Error) -> bool {
        has_sqlstate(error, &["42883", "3B001", "25P01"])
    }

    fn rolls_back(_: &Error) -> bool {
        false
    }

    async fn ask(connection: &mut PgConnection, sql: String) -> Result<bool, Error> {
        let rows = raw_sql(AssertSqlSafe(sql)).fetch_all(connection).await?;
        rows.last().map_or(Ok(false), |row| row.try_get(0))
    }

    async fn lease(connection: &mut PgConnection, call: String, version: Version) -> Result<Vec<LeasedEvent>, Error> {
        if version == Version::First {
            let sql = format!(
                "{} SET LOCAL bytea_output = hex;
                 SELECT lease::text, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq,
                   schema_version, content_type, headers::text, payload, topic, attempts
                 FROM {call}",
                Self::OWN_TRANSACTION
            );
            let rows = raw_sql(AssertSqlSafe(sql)).fetch_all(connection).await?;
            return rows.iter().map(|row| leased_event!(row)).collect();
        }

        let reply = raw_sql(AssertSqlSafe(format!("CALL {call}"))).fetch_one(connection).await?;
        let rows: Vec<Dispatched> = serde_json::from_str(reply.try_get("events")?).map_err(undecodable)?;
        rows.into_iter().map(Dispatched::decode).collect()
    }

    /// Uses a connection outside the pool, so that the handlers can have all of the pool's.
    async fn listen(pool: &PgPool, consumer: &str, wake: &Notify) {
        let own = PgPoolOptions::new().max_connections(1).connect_lazy_with((*pool.connect_options()).clone());
        loop {
            // The worker polls meanwhile, and reports a database that is unavailable.
            let Err(error) = Box::pin(relay_notifications(&own, consumer, wake)).await;
            tracing::debug!(%error, "cannot listen for new events");
            tokio::time::sleep(super::RECONNECT_DELAY).await;
        }
    }
}

async fn relay_notifications(pool: &PgPool, consumer: &str, wake: &Notify) -> Result<std::convert::Infallible, Error> {
    let mut listener = PgListener::connect_with(pool).await?;
    listener.listen("postbox_queue").await?;
    loop {
        if listener.recv().await?.payload() == consumer {
            wake.notify_one();
        }
    }
}

/// An element of the JSON array from `dispatch`.
#[derive(serde::Deserialize)]
struct Dispatched {
    lease: String,
    event_id: crate::EventId,
    event_type: String,
    aggregate_type: String,
    aggregate_id: String,
    aggregate_seq: Option<String>,
    schema_version: i32,
    content_type: String,
    headers: String,
    payload: Option<String>,
    topic: String,
    attempts: u32,
}

impl Dispatched {
    fn decode(self) -> Result<LeasedEvent, Error> {
        let event = QueuedEvent {
            event_id: self.event_id,
            event_type: self.event_type,
            aggregate_type: self.aggregate_type,
            aggregate_id: self.aggregate_id,
            aggregate_seq: self.aggregate_seq.map(|seq| seq.parse()).transpose().map_err(undecodable)?,
            schema_version: self.schema_version,
            content_type: self.content_type,
            headers: serde_json::from_str(&self.headers).map_err(undecodable)?,
            payload: self.payload.map(hex::decode).transpose().map_err(undecodable)?,
            topic: self.topic,
            attempts: self.attempts,
        };
        Ok(LeasedEvent { lease: self.lease, event })
    }
}
