//! Consumer-side deduplication on SQLite: records each event in the transaction that applies it.

use super::{InTransaction, database_error, table};
use crate::inbox::Counts;
use crate::{DatabaseError, EventId, InOrder};
use ::rusqlite::{OptionalExtension, params};
use std::sync::Arc;

/// Records which events a consumer has applied, in the SQLite file that the consumer writes to. See [`crate::Inbox`].
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let mut db = rusqlite::Connection::open_in_memory()?;
/// # db.execute_batch(postbox::schema::SQLITE[1].steps[0].template)?;
/// # db.execute_batch("CREATE TABLE invoices (id INTEGER, paid INTEGER)")?;
/// # let event_id = postbox::Event::new("order", "42", "order.paid").id();
/// let inbox = postbox::rusqlite::Inbox::new("billing");
/// for delivery in [true, false] {
///     let tx = db.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
///     let first = inbox.accept(&tx, event_id)?;
///     if first {
///         tx.execute("INSERT INTO invoices VALUES (42, true)", [])?;
///     }
///     tx.commit()?;
///     assert_eq!(first, delivery);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Inbox {
    consumer: String,
    inbox_table: String,
    position_table: String,
    counts: Arc<Counts>,
}

/// How far a consumer has got in one aggregate's sequence.
#[derive(Default)]
struct Position {
    /// The last accepted sequence number, or 0 before the first event.
    seq: i64,
    /// The event with that number. [`Inbox::accept_newer`] records none.
    event_id: Option<String>,
}

impl Inbox {
    /// Creates the inbox of the named consumer, in the tables `postbox_*`.
    pub fn new(consumer: impl Into<String>) -> Inbox {
        Inbox {
            consumer: consumer.into(),
            inbox_table: String::new(),
            position_table: String::new(),
            counts: Arc::default(),
        }
        .schema("postbox")
    }

    /// Sets the table prefix, `postbox` by default.
    pub fn schema(mut self, schema: &str) -> Inbox {
        self.inbox_table = table(schema, "inbox");
        self.position_table = table(schema, "inbox_position");
        self
    }

    /// Records the event id. Returns `true` if the event is new: apply it in this transaction. Returns `false` for a
    /// duplicate.
    ///
    /// # Errors
    /// Returns the SQLite error if the statement fails.
    pub fn accept(&self, tx: &impl InTransaction, event_id: EventId) -> Result<bool, DatabaseError> {
        let sql =
            format!("INSERT INTO {} (consumer, event_id) VALUES (?1, ?2) ON CONFLICT DO NOTHING", self.inbox_table);
        let inserted = tx.execute(&sql, params![self.consumer, event_id.to_string()]).map_err(|e| self.map_error(e))?;

        let is_new = inserted == 1;
        self.counts.add(if is_new { InOrder::Apply } else { InOrder::Duplicate }, 1);
        Ok(is_new)
    }

    /// Runs `effect` if the event is new and returns its result. Returns `None` for a duplicate. If `effect` fails,
    /// roll the transaction back, so that the next delivery counts as new.
    ///
    /// # Errors
    /// Returns the SQLite error or the error of `effect`.
    pub fn once<T: InTransaction, R, E: From<DatabaseError>>(
        &self,
        tx: &T,
        event_id: EventId,
        effect: impl FnOnce(&T) -> Result<R, E>,
    ) -> Result<Option<R>, E> {
        if self.accept(tx, event_id)? { effect(tx).map(Some) } else { Ok(None) }
    }

    /// Accepts the event only if `seq` is the aggregate's next sequence number. See [`crate::Inbox::accept_in_order`].
    ///
    /// # Errors
    /// Fails with SQLSTATE 23505 if the last applied event has the same number but a different id, with PB005 if `seq`
    /// is below 1, or with the SQLite error.
    pub fn accept_in_order(
        &self,
        tx: &impl InTransaction,
        (aggregate_type, aggregate_id): (&str, &str),
        seq: i64,
        event_id: EventId,
    ) -> Result<InOrder, DatabaseError> {
        let id = event_id.to_string();
        if seq < 1 {
            let text = format!(
                "event {id} of {aggregate_type}/{aggregate_id} has sequence number {seq}; hint: number events from 1"
            );
            return Err(DatabaseError::new(Some("PB005".into()), text.clone(), text));
        }

        let last = self.position(tx, aggregate_type, aggregate_id)?;
        // Another id under the same number is a different event, which would be lost if it counted as a duplicate.
        if last.seq == seq
            && let Some(other) = &last.event_id
            && !other.eq_ignore_ascii_case(&id)
        {
            let text =
                format!("{aggregate_type}/{aggregate_id} has two events with the number {seq}: {other} and {id}");
            return Err(DatabaseError::new(Some("23505".into()), text.clone(), text));
        }

        // `accept_newer` may have recorded a negative version, but the sequence still starts at 1.
        let is_next = last.seq.max(0) == seq - 1;
        let outcome = if is_next {
            let sql = format!("INSERT OR REPLACE INTO {} VALUES (?1, ?2, ?3, ?4, ?5)", self.position_table);
            let written = tx.execute(&sql, params![self.consumer, aggregate_type, aggregate_id, seq, id]);
            written.map_err(|e| self.map_error(e))?;
            InOrder::Apply
        } else if last.seq >= seq {
            InOrder::Duplicate
        } else {
            InOrder::Gap
        };
        self.counts.add(outcome, 1);
        Ok(outcome)
    }

    /// Records `seq` and returns `true` if it is the aggregate's newest version. See [`crate::Inbox::accept_newer`].
    ///
    /// # Errors
    /// Returns the SQLite error if the statement fails.
    pub fn accept_newer(
        &self,
        tx: &impl InTransaction,
        (aggregate_type, aggregate_id): (&str, &str),
        seq: i64,
    ) -> Result<bool, DatabaseError> {
        let sql = format!(
            "INSERT INTO {} AS p
             VALUES (?1, ?2, ?3, ?4, NULL)
             ON CONFLICT DO UPDATE SET seq = excluded.seq, event_id = NULL
             WHERE p.seq < excluded.seq",
            self.position_table
        );
        let changed = tx.execute(&sql, params![self.consumer, aggregate_type, aggregate_id, seq]);

        let is_newer = changed.map_err(|e| self.map_error(e))? == 1;
        self.counts.add(if is_newer { InOrder::Apply } else { InOrder::Duplicate }, 1);
        Ok(is_newer)
    }

    /// Returns how often this inbox and its clones produced the given outcome, including in rolled-back transactions.
    pub fn count_of(&self, outcome: InOrder) -> u64 {
        self.counts.get(outcome)
    }

    fn position(
        &self,
        tx: &impl InTransaction,
        aggregate_type: &str,
        aggregate_id: &str,
    ) -> Result<Position, DatabaseError> {
        let sql = format!(
            "SELECT seq, event_id \
             FROM {} \
             WHERE (consumer, aggregate_type, aggregate_id) = (?1, ?2, ?3)",
            self.position_table
        );
        let key = params![self.consumer, aggregate_type, aggregate_id];

        let found = tx.query_row(&sql, key, |row| Ok(Position { seq: row.get(0)?, event_id: row.get(1)? }));
        let position = found.optional().map_err(|e| self.map_error(e))?;
        Ok(position.unwrap_or_default())
    }

    fn map_error(&self, e: ::rusqlite::Error) -> DatabaseError {
        // "inbox" is the part of the schema that the error's hint names if a table is missing.
        database_error(&format!("cannot update the inbox of consumer {}", self.consumer), "inbox", e)
    }
}
