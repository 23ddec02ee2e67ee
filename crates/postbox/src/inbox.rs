//! The consumer's side: an event has its effect once, however often it is delivered.

use crate::schema::quote;
use crate::{DatabaseError, EventId, Transaction};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// What a consumer has applied, in the database of its effects. Cheap to clone; make it once.
///
/// ```
/// # #[cfg(feature = "sqlx")]
/// async fn paid(pool: &sqlx::PgPool, inbox: &postbox::Inbox, event_id: postbox::EventId) -> Result<(), Box<dyn std::error::Error>> {
///     let mut tx = pool.begin().await?;
///     if inbox.accept(&mut tx, event_id).await? {
///         sqlx::query("INSERT INTO payments (invoice) VALUES (42)").execute(&mut *tx).await?;
///     }
///     Ok(tx.commit().await?) // and only now acknowledge the event
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Inbox {
    consumer: String,
    schema: String,
    counts: Arc<Counts>,
}

/// What became of events since this process began, committed or not.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    applied: AtomicU64,
    duplicates: AtomicU64,
    gaps: AtomicU64,
}

/// What to do with an event of an aggregate whose events have numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InOrder {
    /// It is the next one: have its effect, in this transaction.
    Apply,
    /// It had its effect.
    Duplicate,
    /// One before it is missing, and nothing was changed. Have it delivered again, wait for the missing one, or fetch the aggregate's
    /// state from its owner and say so with [`Inbox::accept_newer`].
    Gap,
}

impl Inbox {
    /// The inbox of a consumer, in the schema `postbox`. Consumers know nothing of each other's events; all instances of one have its name.
    pub fn new(consumer: impl Into<String>) -> Inbox {
        Inbox { consumer: consumer.into(), schema: quote("postbox"), counts: Arc::default() }
    }

    /// In another schema, whatever characters its name has.
    pub fn schema(mut self, schema: &str) -> Inbox {
        self.schema = quote(schema);
        self
    }

    /// Its consumer's name.
    pub fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Its schema's name as SQL has it, for statements of one's own.
    pub fn quoted_schema(&self) -> &str {
        &self.schema
    }

    /// True the first time: have the event's effect in this transaction. False: it had its effect, there is nothing to do. Where two
    /// transactions ask at once, the second waits for the first.
    ///
    /// # Errors
    /// What the database said.
    pub async fn accept(&self, tx: impl Transaction, event_id: EventId) -> Result<bool, DatabaseError> {
        // What the function `accept` does: called, it would cost half as much again.
        let sql = format!(
            "INSERT INTO {}.inbox (consumer, event_id) VALUES ($1, $2::text::uuid) ON CONFLICT DO NOTHING RETURNING 'new'",
            self.schema
        );
        let first = self.ask(tx, &sql, &[(&*self.consumer).into(), (&*event_id.to_string()).into()]).await? == "new";
        self.count(if first { InOrder::Apply } else { InOrder::Duplicate }, 1);
        Ok(first)
    }

    /// The name of a prepared statement that accepts the event whose id it is given, or fails with `unique_violation` where that is a duplicate, and
    /// what prepares it: for the consumer of Kafka, which sends it in the message that begins the transaction. It lets nothing go.
    #[doc(hidden)]
    pub fn prepare_statement(&self) -> (String, String) {
        let consumer = self.consumer.replace('\\', r"\\").replace('\'', "''");
        let statement = format!(
            "INSERT INTO {}.inbox (consumer, event_id, accepted_at) VALUES (E'{consumer}', $1, now())",
            self.schema
        );
        let mut hasher = DefaultHasher::new();
        statement.hash(&mut hasher);
        let name = format!("postbox_accept_{:x}", hasher.finish()); // a pooler's session may have those of others
        let prepare = format!("PREPARE {name} (uuid) AS {statement}");
        (name, prepare)
    }

    /// Has events that need not be known any more let go, at one event in a thousand: for who accepts them by the prepared statement.
    #[doc(hidden)]
    pub async fn expire(&self, tx: impl Transaction, event_id: EventId) -> Result<(), DatabaseError> {
        if event_id.as_u128().is_multiple_of(1_000) {
            self.ask(tx, &format!("SELECT {}.inbox_expire(false)::text", self.schema), &[]).await?;
        }
        Ok(())
    }

    /// The same for many events in one statement: those that are new.
    ///
    /// # Errors
    /// What the database said.
    pub async fn accept_all(&self, tx: impl Transaction, event_ids: &[EventId]) -> Result<Vec<EventId>, DatabaseError> {
        let sql =
            format!("SELECT array_to_string({}.accept_all($1, string_to_array($2, ',')::uuid[]), ',')", self.schema);
        let ids: Vec<String> = event_ids.iter().map(EventId::to_string).collect();
        let fresh = self.ask(tx, &sql, &[(&*self.consumer).into(), (&*ids.join(",")).into()]).await?;
        let fresh = fresh.split(',').filter(|id| !id.is_empty());
        let fresh: Vec<EventId> = fresh.map(|id| id.parse().expect("the database gives ids as it got them")).collect();
        self.count(InOrder::Apply, fresh.len());
        self.count(InOrder::Duplicate, event_ids.len() - fresh.len());
        Ok(fresh)
    }

    /// Has the effect if the event is new, and gives what it returns; `None`: it had its effect before. Where the effect fails, roll
    /// the transaction back, and the event will be new again.
    ///
    /// ```
    /// # #[cfg(feature = "sqlx")]
    /// async fn paid(pool: &sqlx::PgPool, inbox: &postbox::Inbox, event_id: postbox::EventId) -> Result<(), Box<dyn std::error::Error>> {
    ///     let mut tx = pool.begin().await?;
    ///     let effect = async |tx: &mut sqlx::Transaction<'_, sqlx::Postgres>| {
    ///         sqlx::query("INSERT INTO payments (invoice) VALUES (42)").execute(&mut **tx).await?;
    ///         Ok::<_, Box<dyn std::error::Error>>(())
    ///     };
    ///     inbox.once(&mut tx, event_id, effect).await?;
    ///     Ok(tx.commit().await?)
    /// }
    /// ```
    ///
    /// # Errors
    /// What the database said, or the effect.
    pub async fn once<T, R, E>(
        &self,
        tx: &mut T,
        event_id: EventId,
        effect: impl AsyncFnOnce(&mut T) -> Result<R, E>,
    ) -> Result<Option<R>, E>
    where
        for<'t> &'t mut T: Transaction,
        E: From<DatabaseError>,
    {
        if !self.accept(&mut *tx, event_id).await? {
            return Ok(None);
        }
        effect(tx).await.map(Some)
    }

    /// For effects that add up, and whose order counts: the aggregate's events have the numbers 1, 2, 3, .. (`aggregate_seq`).
    ///
    /// # Errors
    /// What the database said. `unique_violation` (23505): another event had this number. PB005: it is below 1.
    pub async fn accept_in_order(
        &self,
        tx: impl Transaction,
        (aggregate_type, aggregate_id): (&str, &str),
        seq: i64,
        event_id: EventId,
    ) -> Result<InOrder, DatabaseError> {
        let sql = format!("SELECT {}.accept_in_order($1, $2, $3, $4, $5::text::uuid)", self.schema);
        let (seq, id) = (crate::Value::BigInt(Some(seq)), event_id.to_string());
        let values = [(&*self.consumer).into(), aggregate_type.into(), aggregate_id.into(), seq, (&*id).into()];
        let what = match &*self.ask(tx, &sql, &values).await? {
            "apply" => InOrder::Apply,
            "duplicate" => InOrder::Duplicate,
            _ => InOrder::Gap,
        };
        self.count(what, 1);
        Ok(what)
    }

    /// For effects that replace the whole state: true if this version is newer than all that the consumer has applied of the aggregate,
    /// so that an old one that comes late overwrites nothing. It also ends a gap: who fetched the state as of number 57 says so, and
    /// 58 is the next one.
    ///
    /// # Errors
    /// What the database said.
    pub async fn accept_newer(
        &self,
        tx: impl Transaction,
        (aggregate_type, aggregate_id): (&str, &str),
        seq: i64,
    ) -> Result<bool, DatabaseError> {
        let sql = format!("SELECT {}.accept_newer($1, $2, $3, $4)::text", self.schema);
        let seq = crate::Value::BigInt(Some(seq));
        let values = [(&*self.consumer).into(), aggregate_type.into(), aggregate_id.into(), seq];
        let newer = self.ask(tx, &sql, &values).await? == "true";
        self.count(if newer { InOrder::Apply } else { InOrder::Duplicate }, 1);
        Ok(newer)
    }

    /// How often this process was told so, through this value and its clones; what was rolled back is in it.
    pub fn count_of(&self, what: InOrder) -> u64 {
        self.counts.get(what)
    }

    /// For who asked without this value.
    #[doc(hidden)]
    pub fn count(&self, what: InOrder, events: usize) {
        self.counts.add(what, events as u64);
    }

    async fn ask(&self, tx: impl Transaction, sql: &str, values: &[crate::Value<'_>]) -> Result<String, DatabaseError> {
        Ok(tx.ask(sql, values).await.map_err(|error| self.told(error))?.unwrap_or_default())
    }

    pub(crate) fn told(&self, error: DatabaseError) -> DatabaseError {
        error.of(format_args!("the inbox of {} in {}", self.consumer, self.schema), "inbox")
    }
}

impl Counts {
    pub(crate) fn add(&self, what: InOrder, events: u64) {
        self.of(what).fetch_add(events, Relaxed);
    }

    pub(crate) fn get(&self, what: InOrder) -> u64 {
        self.of(what).load(Relaxed)
    }

    fn of(&self, what: InOrder) -> &AtomicU64 {
        match what {
            InOrder::Apply => &self.applied,
            InOrder::Duplicate => &self.duplicates,
            InOrder::Gap => &self.gaps,
        }
    }
}
