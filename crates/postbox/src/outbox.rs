//! The producer API on PostgreSQL: publishes events, allocates sequence numbers and writes audit entries. Each call
//! runs one statement in the caller's transaction.

use crate::event::{Availability, PAYLOAD_BYTES_MAX};
use crate::schema::quote;
use crate::transaction::INSUFFICIENT_PRIVILEGE;
use crate::{DatabaseError, Event, EventError, EventId, Transaction, Value};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Publishes an event to the outbox in the default schema, `postbox`, and returns the event id.
///
/// # Errors
/// See [`Outbox::publish`].
pub async fn publish(tx: impl Transaction, event: &Event) -> Result<EventId, PublishError> {
    static DEFAULT: LazyLock<Outbox> = LazyLock::new(Outbox::default);
    DEFAULT.publish(tx, event).await
}

/// Allocates the aggregate's next sequence number in the default schema, `postbox`.
///
/// # Errors
/// See [`Outbox::next_seq`].
pub async fn next_seq(tx: impl Transaction, aggregate_type: &str, aggregate_id: &str) -> Result<i64, DatabaseError> {
    Outbox::default().next_seq(tx, aggregate_type, aggregate_id).await
}

/// Appends an entry to the audit trail in the default schema, `postbox`.
///
/// # Errors
/// See [`Outbox::audit`].
pub async fn audit(
    tx: impl Transaction,
    (entity, id): (&str, &str),
    action: &str,
    data: &serde_json::Value,
) -> Result<(), DatabaseError> {
    Outbox::default().audit(tx, (entity, id), action, data).await
}

/// A handle to the outbox in one PostgreSQL schema. It holds no connection. Create it once and reuse it.
#[derive(Clone, Debug)]
pub struct Outbox {
    pub(crate) schema: String,
    sql: String,
    payload_bytes_max: usize,
}

impl Default for Outbox {
    /// Uses the schema `postbox`.
    fn default() -> Outbox {
        Outbox::new("postbox")
    }
}

impl Outbox {
    /// Creates a handle to the outbox in `schema`. Pass the name unquoted.
    pub fn new(schema: &str) -> Outbox {
        let schema = quote(schema);
        // Casting from text avoids the drivers' JSON and UUID features. Every parameter has an exact type.
        // `$12` is the earliest delivery time in microseconds: from now if `$13` is true, or else from the Unix epoch. It is
        // NULL for an event without a delay, and so is the sum.
        let sql = format!(
            "SELECT {schema}.publish($1, $2, $3, $4::text::json, $5, $6::text::jsonb, $7::text::uuid, $8, $9, $10, $11, \
             CASE WHEN $13 THEN clock_timestamp() ELSE timestamptz 'epoch' END + $12 * interval '1 microsecond', $14)::text"
        );
        Outbox { schema, sql, payload_bytes_max: PAYLOAD_BYTES_MAX }
    }

    /// Sets the payload size limit to match your broker. The default is [`PAYLOAD_BYTES_MAX`]. The SQL function
    /// `payload_max` sets a second limit in the database, and the smaller limit applies.
    pub fn payload_bytes_max(mut self, bytes: usize) -> Outbox {
        self.payload_bytes_max = bytes;
        self
    }

    /// Writes the event in the caller's transaction and returns its id. The event is delivered if and only if the
    /// transaction commits.
    ///
    /// [`Transaction`] lists what to pass as `tx` for each driver.
    /// ```
    /// # #[cfg(feature = "sqlx")]
    /// async fn place(pool: &sqlx::PgPool, outbox: &postbox::Outbox) -> Result<(), Box<dyn std::error::Error>> {
    ///     let mut tx = pool.begin().await?;
    ///     sqlx::query("UPDATE orders SET placed = true WHERE id = 42").execute(&mut *tx).await?;
    ///     let event = postbox::Event::new("order", "42", "order.placed").json_text(r#"{"total": 10}"#);
    ///     outbox.publish(&mut tx, &event).await?;
    ///     Ok(tx.commit().await?)
    /// }
    /// ```
    /// A pool or a connection is not a transaction, so this does not compile:
    /// ```compile_fail
    /// # #[cfg(feature = "sqlx")]
    /// async fn place(pool: &sqlx::PgPool, outbox: &postbox::Outbox) -> Result<(), Box<dyn std::error::Error>> {
    ///     let event = postbox::Event::new("order", "42", "order.placed").json_text(r#"{"total": 10}"#);
    ///     outbox.publish(pool, &event).await?;
    ///     Ok(())
    /// }
    /// # #[cfg(not(feature = "sqlx"))] compile_error!("as without the driver");
    /// ```
    ///
    /// # Errors
    /// - [`PublishError::Event`] if the event is invalid. The transaction is still usable.
    /// - [`PublishError::Database`] if the statement fails. Roll the transaction back.
    pub async fn publish(&self, tx: impl Transaction, event: &Event) -> Result<EventId, PublishError> {
        event.check(self.payload_bytes_max)?;

        let Availability { micros, is_relative } = event.availability()?;
        let headers = event.headers_json();
        let id = event.id.to_string();
        let values = [
            (&*event.aggregate_type).into(),
            (&*event.aggregate_id).into(),
            (&*event.event_type).into(),
            Value::Text(event.payload.as_deref()),
            Value::Bytes(event.payload_binary.as_deref()),
            (&*headers).into(),
            (&*id).into(),
            Value::BigInt(event.aggregate_seq),
            Value::Int(event.schema_version),
            Value::Text(event.content_type.as_deref()),
            Value::Text(event.destination.as_deref()),
            Value::BigInt(micros),
            Value::Bool(is_relative),
            Value::Bool(event.ordered == Some(true)),
        ];

        let published = tx.ask(&self.sql, &values).await;
        // The last argument of `context` is the schema part that the error's hint tells the user to install or grant.
        published
            .map_err(|e| e.context(format_args!("cannot publish the event in schema {}", self.schema), "outbox"))?;
        Ok(event.id)
    }

    /// Allocates the aggregate's next sequence number, for [`Event::aggregate_seq`].
    ///
    /// The numbers are 1, 2, 3, ... without gaps, provided that you publish each one. Other callers for the same
    /// aggregate wait until this transaction ends. If the transaction increments a version column in your own row,
    /// publish that version instead.
    ///
    /// # Errors
    /// Returns the database error if the statement fails. SQLSTATE PB008 means that the aggregate id is too long.
    pub async fn next_seq(
        &self,
        tx: impl Transaction,
        aggregate_type: &str,
        aggregate_id: &str,
    ) -> Result<i64, DatabaseError> {
        let sql = format!("SELECT {}.next_seq($1, $2)::text", self.schema);
        let seq = tx.ask(&sql, &[aggregate_type.into(), aggregate_id.into()]).await;
        let seq = seq.map_err(|e| {
            e.context(format_args!("cannot allocate a sequence number in schema {}", self.schema), "outbox")
        })?;
        Ok(seq.and_then(|seq| seq.parse().ok()).expect("next_seq returns a number"))
    }

    /// Returns the events that this transaction has published so far, in order. Intended for your tests.
    ///
    /// ```
    /// # #[cfg(feature = "sqlx")]
    /// # async fn place(_: &mut sqlx::Transaction<'_, sqlx::Postgres>) -> Result<(), postbox::DatabaseError> { Ok(()) }
    /// # #[cfg(feature = "sqlx")]
    /// async fn placing_an_order_publishes_an_event(pool: &sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
    ///     let mut tx = pool.begin().await?;
    ///     place(&mut tx).await?; // the code under test
    ///     let published = postbox::Outbox::default().published(&mut tx).await?;
    ///     assert_eq!(published[0].event_type, "order.placed");
    ///     Ok(tx.rollback().await?) // leaves no rows behind
    /// }
    /// ```
    ///
    /// # Errors
    /// Fails if the role cannot read the outbox. The writer role cannot, so the test role needs `GRANT SELECT`. Also
    /// fails if [`serde_json::Value`] cannot represent a payload, such as the number 1e400.
    pub async fn published(&self, tx: impl Transaction) -> Result<Vec<Published>, DatabaseError> {
        let sql = format!(
            "SELECT coalesce(json_agg(o ORDER BY id), '[]')::text \
             FROM {}.outbox o \
             WHERE txid = pg_current_xact_id()",
            self.schema
        );
        let rows = tx.ask(&sql, &[]).await.map_err(|error| match error.sqlstate() {
            Some(INSUFFICIENT_PRIVILEGE) => {
                let text = format!("{error}; hint: the test role needs `GRANT SELECT ON {}.outbox`", self.schema);
                DatabaseError::new(Some(INSUFFICIENT_PRIVILEGE.into()), text, error)
            }
            _ => error.context(format_args!("cannot read the outbox in schema {}", self.schema), "outbox"),
        })?;

        serde_json::from_str(&rows.unwrap_or_default())
            .map_err(|error| DatabaseError::new(None, format!("cannot decode a published event: {error}"), error))
    }

    /// Appends an immutable entry to the audit trail in the caller's transaction. At commit, the transaction's first
    /// entry receives the ids of all events that the transaction published, before or after this call. Create the table
    /// with `postbox migrate audit`.
    ///
    /// ```
    /// # #[cfg(feature = "sqlx")]
    /// async fn cancel(tx: &mut sqlx::Transaction<'_, sqlx::Postgres>) -> Result<(), postbox::DatabaseError> {
    ///     let data = serde_json::json!({"by": "ann", "reason": "sold out"});
    ///     postbox::audit(tx, ("order", "42"), "cancelled", &data).await
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns the database error if the statement fails.
    pub async fn audit(
        &self,
        tx: impl Transaction,
        (entity, id): (&str, &str),
        action: &str,
        data: &serde_json::Value,
    ) -> Result<(), DatabaseError> {
        let sql = format!("SELECT {}.audit($1, $2, $3, $4::text::json)::text", self.schema);
        let data = data.to_string();

        let written = tx.ask(&sql, &[entity.into(), id.into(), action.into(), (&*data).into()]).await;
        written
            .map(drop)
            .map_err(|e| e.context(format_args!("cannot write the audit entry in schema {}", self.schema), "audit"))
    }
}

/// An event read back from the outbox. See [`Outbox::published`].
#[derive(Clone, Debug, serde::Deserialize)]
#[allow(missing_docs)] // the fields mirror `Event`
pub struct Published {
    pub event_id: EventId,
    pub event_type: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub aggregate_seq: Option<i64>,
    pub schema_version: i32,
    /// The JSON payload. `None` for a tombstone or a binary payload.
    pub payload: Option<serde_json::Value>,
    /// A plain `INSERT` can store other values than strings. These appear as their JSON text, and nulls are omitted.
    #[serde(deserialize_with = "headers_as_text")]
    pub headers: BTreeMap<String, String>,
    pub destination: Option<String>,
}

pub(crate) fn headers_as_text<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let headers: BTreeMap<String, serde_json::Value> = serde::Deserialize::deserialize(deserializer)?;
    let texts = headers.into_iter().filter_map(|(name, value)| match value {
        serde_json::Value::Null => None,
        serde_json::Value::String(text) => Some((name, text)),
        other => Some((name, other.to_string())),
    });
    Ok(texts.collect())
}

/// An event could not be written to the outbox.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The event is invalid. No SQL was run, so the transaction is still usable.
    #[error(transparent)]
    Event(#[from] EventError),
    /// The statement failed. Roll the transaction back.
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

impl PublishError {
    /// Returns the SQLSTATE of a PostgreSQL error.
    ///
    /// - 40001, 40P01: serialization failure or deadlock. Retry the transaction.
    /// - 23505: the aggregate already has this sequence number or a greater one.
    /// - PB001 to PB004, PB008: the SQL function `publish` rejected the event. See `docs/reference/sql.md`.
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            PublishError::Database(error) => error.sqlstate(),
            PublishError::Event(_) => None,
        }
    }
}
