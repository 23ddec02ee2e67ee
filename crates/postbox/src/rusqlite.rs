//! The outbox, inbox and idempotent requests on SQLite. Every call runs in the caller's transaction. This module never
//! connects, begins, commits or retries.

mod inbox;
mod receipt;

pub use inbox::Inbox;
pub use receipt::Receipt;

use crate::event::Availability;
use crate::transaction::sealed::Sealed;
use crate::{DatabaseError, Event, EventId, PAYLOAD_BYTES_MAX, PublishError};
use ::rusqlite::{Connection, Savepoint, Transaction, params};
use std::ops::Deref;

/// The timestamps that the outbox accepts, in milliseconds since the Unix epoch: the years 2001 to 5138. The table checks
/// this range to catch a time in another unit.
const MS_MIN: i64 = 1_000_000_000_000;
const MS_MAX: i64 = 99_999_999_999_999;

/// Writes the event to `postbox_outbox` in the caller's transaction and returns its id. The event is delivered if and
/// only if the transaction commits. Use an `IMMEDIATE` transaction, which waits for the write lock instead of failing.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let mut db = rusqlite::Connection::open_in_memory()?;
/// # db.execute_batch(postbox::schema::SQLITE[0].steps[0].template)?;
/// # db.execute_batch("CREATE TABLE orders (id INTEGER, placed INTEGER)")?;
/// let tx = db.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
/// tx.execute("INSERT INTO orders VALUES (42, true)", [])?;
/// let event = postbox::Event::new("order", "42", "order.placed").json_text(r#"{"total": 10}"#);
/// postbox::rusqlite::publish(&tx, &event)?;
/// tx.commit()?;
/// # Ok(())
/// # }
/// ```
/// A connection is not a transaction, so this does not compile:
/// ```compile_fail,E0277
/// fn place(db: &rusqlite::Connection, event: &postbox::Event) {
///     let _ = postbox::rusqlite::publish(db, event);
/// }
/// ```
///
/// # Errors
/// - [`PublishError::Event`] if the event is invalid. The transaction is still usable.
/// - [`PublishError::Database`] if the `INSERT` fails.
pub fn publish(tx: &impl InTransaction, event: &Event) -> Result<EventId, PublishError> {
    Outbox::default().publish(tx, event)
}

/// A handle to a SQLite outbox, identified by its table prefix. It holds no connection. Create it once and reuse it.
#[derive(Clone, Debug)]
pub struct Outbox {
    schema: String,
    sql: String,
    payload_bytes_max: usize,
}

impl Default for Outbox {
    /// Uses the tables `postbox_*`.
    fn default() -> Outbox {
        Outbox::new("postbox")
    }
}

impl Outbox {
    /// Creates a handle to the outbox whose table prefix is `schema`: `shop` selects `shop_outbox`. Pass the prefix
    /// unquoted.
    pub fn new(schema: &str) -> Outbox {
        let table = table(schema, "outbox");
        // 2440587.5 is the Julian day of the Unix epoch, so the CAST is the current time in milliseconds.
        let sql = format!(
            "INSERT INTO {table} (event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version,
               payload, payload_binary, content_type, headers, destination, available_at)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, CASE WHEN ?13
               THEN min(?12 + CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER), {MS_MAX}) ELSE ?12 END)"
        );
        Outbox { schema: schema.into(), sql, payload_bytes_max: PAYLOAD_BYTES_MAX }
    }

    /// Sets the payload size limit to match your broker. The default is [`PAYLOAD_BYTES_MAX`].
    pub fn payload_bytes_max(mut self, bytes: usize) -> Outbox {
        self.payload_bytes_max = bytes;
        self
    }

    /// Like [`publish`], for this outbox. [`Event::ordered`] has no effect, because SQLite has one writer at a time.
    ///
    /// # Errors
    /// See [`publish`].
    pub fn publish(&self, tx: &impl InTransaction, event: &Event) -> Result<EventId, PublishError> {
        event.check(self.payload_bytes_max)?;

        let Availability { micros, is_relative } = event.availability()?;
        // Round up, so that the event is never delivered early.
        let ms = micros.map(|micros| (micros + 999) / 1000);
        // A time before 2001 means "immediately".
        let available = ms.filter(|ms| is_relative || *ms >= MS_MIN).map(|ms| ms.min(MS_MAX));

        let binary = event.payload_binary.is_some();
        let content_type = if binary { "application/octet-stream" } else { "application/json" };
        let values = params![
            event.id.hyphenated().to_string(),
            event.aggregate_type,
            event.aggregate_id,
            event.aggregate_seq,
            event.event_type,
            event.schema_version,
            event.payload,
            event.payload_binary,
            event.content_type.as_deref().unwrap_or(content_type),
            event.headers_json(),
            event.destination,
            available,
            is_relative,
        ];

        tx.execute(&self.sql, values).map_err(|e| database_error("cannot publish the event", "outbox", e))?;
        Ok(event.id)
    }

    /// Allocates the aggregate's next sequence number, for [`Event::aggregate_seq`]: 1, 2, 3, ... without gaps.
    ///
    /// # Errors
    /// Returns the SQLite error if the statement fails.
    pub fn next_seq(
        &self,
        tx: &impl InTransaction,
        aggregate_type: &str,
        aggregate_id: &str,
    ) -> Result<i64, DatabaseError> {
        // `drawn` is the last allocated number, and `published` is the greatest that an event has used. The latter is
        // ahead if a writer has chosen a number itself.
        let sql = format!(
            "INSERT INTO {} (aggregate_type, aggregate_id, drawn)
             VALUES (?1, ?2, 1)
             ON CONFLICT DO UPDATE SET drawn = max(drawn, published) + 1
             RETURNING drawn",
            table(&self.schema, "sequence")
        );
        tx.query_row(&sql, [aggregate_type, aggregate_id], |row| row.get(0))
            .map_err(|e| database_error("cannot allocate a sequence number", "outbox", e))
    }

    /// Appends an immutable entry to the audit trail. Pass the events that this transaction publishes as `event_ids`.
    ///
    /// # Errors
    /// Returns the SQLite error if the statement fails.
    pub fn audit(
        &self,
        tx: &impl InTransaction,
        (entity, id): (&str, &str),
        action: &str,
        data: &serde_json::Value,
        event_ids: &[EventId],
    ) -> Result<(), DatabaseError> {
        let sql = format!(
            "INSERT INTO {} (entity, entity_id, action, data, event_ids) VALUES (?1, ?2, ?3, ?4, ?5)",
            table(&self.schema, "audit")
        );
        let ids: Vec<String> = event_ids.iter().map(EventId::to_string).collect();
        let ids = serde_json::to_string(&ids).expect("a list of strings is JSON");

        let written = tx.execute(&sql, params![entity, id, action, data.to_string(), ids]);
        written.map(drop).map_err(|e| database_error("cannot write the audit entry", "audit", e))
    }
}

fn table(schema: &str, name: &str) -> String {
    crate::schema::quote(&format!("{schema}_{name}"))
}

/// Wraps a SQLite error, with a hint to install the schema `part` if a table is missing.
fn database_error(action: &str, part: &str, error: ::rusqlite::Error) -> DatabaseError {
    let text = error.to_string();
    let hint = if is_missing_table(&text) { crate::transaction::migrate_hint(part) } else { String::new() };

    // Strip the SQL statement that the driver appends to the message.
    let text = text.split(" in INSERT INTO").next().unwrap_or_default();
    DatabaseError::new(None, format!("{action}: {text}{hint}"), error)
}

/// SQLite reports a missing table with the generic code `SQLITE_ERROR`, so only the text identifies it.
fn is_missing_table(message: &str) -> bool {
    message.contains("no such table")
}

/// A rusqlite transaction or savepoint. This trait is sealed.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a transaction that an event can be written in",
    note = "begin a transaction, write your data in it, and pass `&tx`"
)]
pub trait InTransaction: Sealed + Deref<Target = Connection> {}

impl Sealed for Transaction<'_> {}
impl InTransaction for Transaction<'_> {}
impl Sealed for Savepoint<'_> {}
impl InTransaction for Savepoint<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EventError;
    use std::time::{Duration, SystemTime};

    fn shop() -> Connection {
        let db = Connection::open_in_memory().expect("memory");
        db.execute_batch(crate::schema::SQLITE[0].steps[0].template).expect("the schema");
        db
    }

    fn event() -> Event {
        Event::new("order", "42", "order.placed")
    }

    fn count(db: &Connection) -> i64 {
        db.query_row("SELECT count(*) FROM postbox_outbox", [], |row| row.get(0)).expect("a count")
    }

    #[test]
    fn an_event_rolls_back_with_its_transaction_or_savepoint() {
        let mut db = shop();
        let tx = db.transaction().expect("begin");
        publish(&tx, &event()).expect("published");
        tx.rollback().expect("rollback");
        assert_eq!(count(&db), 0);

        let mut tx = db.transaction().expect("begin");
        let kept = publish(&tx, &event()).expect("published");
        let mut undone = tx.savepoint().expect("savepoint");
        publish(&undone, &event()).expect("published");
        undone.rollback().expect("rollback to");
        drop(undone);
        tx.commit().expect("commit");

        let id: String = db.query_row("SELECT event_id FROM postbox_outbox", [], |row| row.get(0)).expect("one");
        assert_eq!(id, kept.to_string());
    }

    #[test]
    fn all_fields_are_written() {
        let mut db = shop();
        let tx = db.transaction().expect("begin");
        let full = event()
            .binary([0, 255])
            .content_type("application/avro")
            .header("tenant_id", "é")
            .destination("orders")
            .aggregate_seq(7)
            .schema_version(2);

        publish(&tx, &full).expect("published");
        publish(&tx, &event().json_text(" {\"a\":1} ")).expect("published");
        publish(&tx, &event().binary([])).expect("published");
        publish(&tx, &event()).expect("published");
        tx.commit().expect("commit");

        let sql = "
            SELECT group_concat(concat_ws('|', aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version,
              payload, hex(payload_binary), content_type, headers, destination, available_at), ';')
            FROM postbox_outbox";
        let rows: String = db.query_row(sql, [], |row| row.get(0)).expect("the rows");
        let expected = [
            "order|42|7|order.placed|2|00FF|application/avro|{\"tenant_id\":\"é\"}|orders",
            "order|42|order.placed|1| {\"a\":1} ||application/json|{}",
            "order|42|order.placed|1||application/octet-stream|{}",
            "order|42|order.placed|1||application/json|{}",
        ];
        assert_eq!(rows, expected.join(";"));

        // `hex` prints NULL and an empty blob alike, so only the types tell an empty payload from a tombstone.
        let kinds = "SELECT group_concat(typeof(payload) || typeof(payload_binary)) FROM postbox_outbox";
        let kinds: String = db.query_row(kinds, [], |row| row.get(0)).expect("the kinds");
        assert_eq!(kinds, "nullblob,textnull,nullblob,nullnull");
    }

    #[test]
    fn a_delay_uses_the_database_clock() {
        let mut db = shop();
        let tx = db.transaction().expect("begin");
        let at = SystemTime::UNIX_EPOCH + Duration::from_micros(1_796_000_000_000_001);

        for event in [
            event().available_after(Duration::from_secs(60)),
            event().available_at(at),
            event().available_at(SystemTime::UNIX_EPOCH),
            event().available_after(Duration::from_secs(7_000 * 365 * 86_400)),
        ] {
            publish(&tx, &event).expect("published");
        }

        let sql = "
            SELECT group_concat(coalesce(iif(id = 1, available_at - created_at BETWEEN 60000 AND 60100, available_at), '-'))
            FROM postbox_outbox";
        let times: String = tx.query_row(sql, [], |row| row.get(0)).expect("the times");
        // The first delay is about a minute (1 is true). The second time is rounded up, the third is NULL because it is
        // before 2001, and the fourth is capped at `MS_MAX`.
        assert_eq!(times, "1,1796000000001,-,99999999999999", "no event becomes available early");
    }

    #[test]
    fn errors_are_typed_and_have_hints() {
        let mut db = shop();
        let tx = db.transaction().expect("begin");

        let large = publish(&tx, &event().binary(vec![0; PAYLOAD_BYTES_MAX + 1])).expect_err("too large");
        assert!(matches!(large, PublishError::Event(EventError::PayloadTooLarge { .. })), "{large}");
        let bad = Outbox::default().payload_bytes_max(1).publish(&tx, &event().json_text("12")).expect_err("too large");
        assert!(matches!(bad, PublishError::Event(EventError::PayloadTooLarge { bytes: 2, bytes_max: 1 })), "{bad}");

        let trailing_nul = publish(&tx, &event().json_text("{}\0")).expect_err("SQLite's own parser would stop there");
        assert!(matches!(trailing_nul, PublishError::Event(EventError::Json(_))), "{trailing_nul}");

        let twice = event();
        publish(&tx, &twice).expect("once");
        let error = publish(&tx, &twice).expect_err("an id is written once").to_string();
        assert!(error.contains("UNIQUE"), "{error}");

        let error = Outbox::new("my\"x").publish(&tx, &event()).expect_err("no such outbox").to_string();
        assert!(error.contains("my\"x_outbox") && error.ends_with("run `postbox migrate`"), "{error}");
        assert!(!error.contains("VALUES"), "{error}");

        tx.commit().expect("the transaction is still good");
        assert_eq!(count(&db), 1);
    }
}
