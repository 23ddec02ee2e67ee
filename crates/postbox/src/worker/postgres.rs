//! The queue's protocol on PostgreSQL. Each step is one round trip without a prepared statement, so it works through a
//! pooler in transaction mode, and whatever the default isolation level is.

use super::QueuedEvent;
use super::protocol::sealed::Protocol;
use super::protocol::{Checked, Delivery, LeasedEvent, QueueDatabase, row_methods, undecodable};
use super::wake::Wake;
use ::sqlx::postgres::PgRow;
use ::sqlx::{Error, PgPool, Postgres, Row};
use std::slice;

impl QueueDatabase for Postgres {}

impl Protocol for Postgres {
    /// The bounds cover an infinite `available_at`.
    const PAYLOAD_AND_TIMES: &str = "
        coalesce(payload_binary, convert_to(payload::text, 'UTF8')) AS payload,
        (least(greatest(extract(epoch FROM available_at) - extract(epoch FROM statement_timestamp()), 0), 1e12) * 1e6)
          ::bigint AS delay_us,
        (extract(epoch FROM created_at) * 1e6)::bigint AS created_us";

    row_methods!();

    fn quote(name: &str) -> String {
        crate::schema::quote(name)
    }

    /// An `E` string has the same meaning whatever `standard_conforming_strings` is.
    fn literal(text: &str) -> String {
        format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
    }

    /// The statements of one query form a transaction.
    fn declare_sql(call: &str) -> String {
        format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT {call}")
    }

    /// First commits a transaction that the application has leaked, as [`crate::sqlx::begin_transaction`] explains.
    ///
    /// After a failure, the worker rolls back to the savepoint. If it is gone, the handler has ended the transaction.
    fn begin_sql(schema: &str, lease: &str) -> String {
        format!("BEGIN; COMMIT; BEGIN; SELECT {schema}.begin_lease({lease}); SAVEPOINT postbox_handler")
    }

    /// First restores the role that `begin_lease` saved. The handler's role may be unable to finish, and must not stay.
    fn finish_sql(schema: &str, lease: &str) -> String {
        format!(
            "SELECT set_config('role', current_setting('postbox.role'), false)
             WHERE current_setting('postbox.role', true) NOT IN ('', current_setting('role'));
             SELECT {schema}.finish_lease({lease})"
        )
    }

    async fn query_after_handler(connection: &mut Self::Connection, sql: String) -> Result<Checked<Self::Row>, Error> {
        Self::query(connection, sql).await.map(Checked::Rows)
    }

    async fn leased(
        connection: &mut Self::Connection,
        schema: &str,
        consumer: &str,
        rows: &[Self::Row],
    ) -> Result<Vec<LeasedEvent>, Error> {
        let reply = rows.first().ok_or(Error::RowNotFound)?;
        let events: Vec<Dispatched> = serde_json::from_str(reply.try_get("events")?).map_err(undecodable)?;

        let keys = Vec::from_iter(events.iter().filter_map(|event| event.payload_key.as_deref()));
        let mut payloads = Vec::new();
        if !keys.is_empty() {
            // sqlx needs a prepared statement for a binary result. `encode` does not depend on the setting `bytea_output`.
            let keys = Self::literal(&serde_json::Value::from(keys).to_string());
            let sql = format!("SELECT encode(payload, 'hex') FROM {schema}.read_payloads({consumer}, {keys})");
            payloads = Self::query(connection, sql).await?;
        }

        let mut payloads = payloads.iter();
        events.into_iter().map(|event| event.decode(&mut payloads)).collect()
    }

    async fn listen(pool: &PgPool, consumer: &str, is_own_session: bool, wake: &Wake) {
        super::notifications::listen(pool, consumer, is_own_session, wake).await;
    }
}

/// An element of the JSON array from `dispatch_leases`.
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
    /// Stands in for a large payload.
    payload_key: Option<String>,
    topic: String,
    attempts: u32,
    #[serde(flatten)]
    delivery: Delivery,
}

impl Dispatched {
    /// `payloads` are the remaining rows of `read_payloads`.
    fn decode(self, payloads: &mut slice::Iter<'_, PgRow>) -> Result<LeasedEvent, Error> {
        let payload = match self.payload_key {
            Some(_) => Some(payloads.next().ok_or(Error::RowNotFound)?.try_get(0)?),
            None => self.payload.as_deref(),
        };

        let event = QueuedEvent {
            event_id: self.event_id,
            event_type: self.event_type,
            aggregate_type: self.aggregate_type,
            aggregate_id: self.aggregate_id,
            aggregate_seq: self.aggregate_seq.map(|seq| seq.parse()).transpose().map_err(undecodable)?,
            schema_version: self.schema_version,
            content_type: self.content_type,
            headers: serde_json::from_str(&self.headers).map_err(undecodable)?,
            payload: payload.map(hex::decode).transpose().map_err(undecodable)?,
            topic: self.topic,
            attempts: self.attempts,
            published_at: self.delivery.published_at,
            is_backfill: self.delivery.is_backfill,
            is_repeat: self.delivery.is_repeat,
        };
        Ok(LeasedEvent { lease: self.lease, event })
    }
}
