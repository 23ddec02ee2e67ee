//! The consumer's side on SQLite: an event has its effect once, however often it is delivered.

use super::{InTransaction, failed, table};
use crate::inbox::Counts;
use crate::{DatabaseError, EventId, InOrder};
use ::rusqlite::{OptionalExtension, params};
use std::sync::Arc;

/// What a consumer has applied, in the file of its effects. See [`crate::Inbox`].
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
    accepted: String,
    position: String,
    counts: Arc<Counts>,
}

impl Inbox {
    /// The inbox of a consumer, in the tables `postbox_*`.
    pub fn new(consumer: impl Into<String>) -> Inbox {
        Inbox { consumer: consumer.into(), accepted: String::new(), position: String::new(), counts: Arc::default() }
            .schema("postbox")
    }

    /// In the tables with this prefix.
    pub fn schema(mut self, schema: &str) -> Inbox {
        (self.accepted, self.position) = (table(schema, "inbox"), table(schema, "inbox_position"));
        self
    }

    /// True the first time: have the event's effect in this transaction. False: it had its effect, there is nothing to do.
    ///
    /// # Errors
    /// What SQLite said.
    pub fn accept(&self, tx: &impl InTransaction, event_id: EventId) -> Result<bool, DatabaseError> {
        let sql = format!("INSERT INTO {} (consumer, event_id) VALUES (?1, ?2) ON CONFLICT DO NOTHING", self.accepted);
        let new = tx.execute(&sql, params![self.consumer, event_id.to_string()]).map_err(|e| self.failed(e))? == 1;
        self.counts.add(if new { InOrder::Apply } else { InOrder::Duplicate }, 1);
        Ok(new)
    }

    /// Has the effect if the event is new, and gives what it returns; `None`: it had its effect before. Where the effect fails, roll
    /// the transaction back, and the event will be new again.
    ///
    /// # Errors
    /// What SQLite said, or the effect.
    pub fn once<T: InTransaction, R, E: From<DatabaseError>>(
        &self,
        tx: &T,
        event_id: EventId,
        effect: impl FnOnce(&T) -> Result<R, E>,
    ) -> Result<Option<R>, E> {
        if self.accept(tx, event_id)? { effect(tx).map(Some) } else { Ok(None) }
    }

    /// For effects that add up, and whose order counts. See [`crate::Inbox::accept_in_order`].
    ///
    /// # Errors
    /// What SQLite said; that another event had this number, or that it is below 1.
    pub fn accept_in_order(
        &self,
        tx: &impl InTransaction,
        (aggregate_type, aggregate_id): (&str, &str),
        seq: i64,
        event_id: EventId,
    ) -> Result<InOrder, DatabaseError> {
        let (table, id) = (&self.position, event_id.to_string());
        if seq < 1 {
            let text = format!("event {id} of {aggregate_type}/{aggregate_id} has the number {seq}: they count from 1");
            return Err(DatabaseError::new(Some("PB005".into()), text.clone(), text));
        }
        let sql =
            format!("SELECT seq, event_id FROM {table} WHERE (consumer, aggregate_type, aggregate_id) = (?1, ?2, ?3)");
        let key = params![self.consumer, aggregate_type, aggregate_id];
        let row = |row: &::rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?));
        let last: Option<(i64, Option<String>)> =
            tx.query_row(&sql, key, row).optional().map_err(|e| self.failed(e))?;
        let what = match last {
            Some((last, Some(other))) if last == seq && !other.eq_ignore_ascii_case(&id) => {
                let text =
                    format!("{aggregate_type}/{aggregate_id} has two events with the number {seq}: {other} and {id}");
                return Err(DatabaseError::new(Some("23505".into()), text.clone(), text));
            }
            _ if last.as_ref().map_or(0, |(last, _)| *last).max(0) == seq - 1 => {
                let sql = format!("INSERT OR REPLACE INTO {table} VALUES (?1, ?2, ?3, ?4, ?5)");
                let written = tx.execute(&sql, params![self.consumer, aggregate_type, aggregate_id, seq, id]);
                written.map_err(|e| self.failed(e))?;
                InOrder::Apply
            }
            Some((last, _)) if last >= seq => InOrder::Duplicate,
            _ => InOrder::Gap,
        };
        self.counts.add(what, 1);
        Ok(what)
    }

    /// For effects that replace the whole state. See [`crate::Inbox::accept_newer`].
    ///
    /// # Errors
    /// What SQLite said.
    pub fn accept_newer(
        &self,
        tx: &impl InTransaction,
        (aggregate_type, aggregate_id): (&str, &str),
        seq: i64,
    ) -> Result<bool, DatabaseError> {
        let sql = format!(
            "INSERT INTO {} AS p VALUES (?1, ?2, ?3, ?4, NULL)
             ON CONFLICT DO UPDATE SET seq = excluded.seq, event_id = NULL WHERE p.seq < excluded.seq",
            self.position
        );
        let newer = tx.execute(&sql, params![self.consumer, aggregate_type, aggregate_id, seq]);
        let newer = newer.map_err(|e| self.failed(e))? == 1;
        self.counts.add(if newer { InOrder::Apply } else { InOrder::Duplicate }, 1);
        Ok(newer)
    }

    /// How often this process was told so, through this value and its clones; what was rolled back is in it.
    pub fn count_of(&self, what: InOrder) -> u64 {
        self.counts.get(what)
    }

    fn failed(&self, e: ::rusqlite::Error) -> DatabaseError {
        failed(&format!("the inbox of {}", self.consumer), "inbox", e)
    }
}
