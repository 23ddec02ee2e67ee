//! Runs the events that a test has published through its consumers' handlers.

use super::handlers::{EachEvent, Handlers};
use super::protocol::{Delivery, QueueDatabase, integer};
use super::settings::Settings;
use super::{BatchConsumer, BatchHandler, Consumer, HandlerError, Middleware, QueuedEvent, timestamp};
use crate::EventId;
use ::sqlx::{Connection, Transaction};
use futures_util::future::LocalBoxFuture;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::time::Duration;

/// More events in one call mean that handlers publish in a cycle.
const EVENTS_MAX: usize = 10_000;

/// Stands in for the relay and the queue in your tests. Its methods take a transaction, which you can roll back, or a
/// connection. It reads only the outbox, so the test's role needs `SELECT` on that.
///
/// ```
/// use postbox::worker::{Consumer, HandlerError, QueuedEvent, TestRelay};
/// # async fn bill(_: &mut sqlx::PgTransaction<'_>, _: &QueuedEvent) -> Result<(), HandlerError> { Ok(()) }
///
/// async fn an_order_is_billed(pool: sqlx::PgPool) -> Result<(), HandlerError> {
///     let mut tx = pool.begin().await?;
///     let mut relay = TestRelay::of(Consumer::new(pool, "billing", &["order.placed"]), bill, &mut tx).await?;
///
///     postbox::publish(&mut tx, &postbox::Event::new("order", "42", "order.placed")).await?;
///     assert_eq!(relay.drain(&mut tx).await?[0].event_type, "order.placed");
///     Ok(tx.rollback().await?)
/// }
/// ```
pub struct TestRelay<'a, DB: QueueDatabase> {
    consumers: Vec<Box<dyn Recipient<DB> + 'a>>,
    /// The schema as a quoted identifier.
    schema: String,
    /// The outbox's highest id before the test.
    start: i64,
    /// Virtual time, which only `advance` moves.
    clock: Duration,
    /// When each row of the outbox is due, on `clock`.
    due: HashMap<i64, Duration>,
    /// Each event with the index of a consumer that has applied it.
    applied: HashSet<(EventId, usize)>,
    /// The events that all consumers have applied.
    finished: HashSet<EventId>,
}

struct Pending {
    id: i64,
    due: Duration,
    event: QueuedEvent,
}

impl<'a, DB: QueueDatabase> TestRelay<'a, DB> {
    /// Takes a consumer with the handler that you would pass to [`Consumer::run`]. The test relay sees the events that are
    /// published from now on in that consumer's schema.
    ///
    /// # Errors
    /// The outbox cannot be read.
    pub async fn of(
        consumer: Consumer<DB, impl Middleware + 'a>,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError> + 'a,
        connection: &mut DB::Connection,
    ) -> Result<Self, HandlerError> {
        let relay = Self::new(consumer.settings.schema.clone(), connection).await?;
        Ok(relay.consumer(consumer, handler))
    }

    /// Like [`TestRelay::of`], for a handler that takes a list. It gets the due events together, up to its batch.
    ///
    /// # Errors
    /// The outbox cannot be read.
    pub async fn of_batches(
        batches: BatchConsumer<DB, impl BatchHandler<DB> + 'a>,
        connection: &mut DB::Connection,
    ) -> Result<Self, HandlerError> {
        let relay = Self::new(batches.consumer.settings.schema.clone(), connection).await?;
        Ok(relay.batches(batches))
    }

    async fn new(schema: String, connection: &mut DB::Connection) -> Result<Self, HandlerError> {
        let rows = DB::query(connection, format!("SELECT coalesce(max(id), 0) AS id FROM {schema}.outbox")).await;
        let rows = rows.map_err(|error| crate::sqlx::error_of(error).context("cannot read the outbox", "outbox"))?;

        Ok(TestRelay {
            consumers: Vec::new(),
            schema,
            start: integer::<DB>(&rows[0], "id")?,
            clock: Duration::ZERO,
            due: HashMap::new(),
            applied: HashSet::new(),
            finished: HashSet::new(),
        })
    }

    /// Adds a further consumer.
    pub fn consumer(
        mut self,
        consumer: Consumer<DB, impl Middleware + 'a>,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError> + 'a,
    ) -> Self {
        self.consumers.push(Box::new(Entry { consumer, handler }));
        self
    }

    /// Adds a further consumer, whose handler takes a list.
    pub fn batches(mut self, batches: BatchConsumer<DB, impl BatchHandler<DB> + 'a>) -> Self {
        self.consumers.push(Box::new(batches));
        self
    }

    /// Runs each new event through each consumer, until the handlers publish no more, and returns those events in order.
    ///
    /// A consumer gets only its types. No handler gets an event id twice.
    ///
    /// # Errors
    /// A handler has failed. Its writes are undone, and the next call tries it again. Also fails after 10,000 events.
    pub async fn drain(&mut self, connection: &mut DB::Connection) -> Result<Vec<QueuedEvent>, HandlerError> {
        let mut events = Vec::new();
        // Each call reads from the start again, because an earlier one may have left delayed or failed events behind.
        let mut after = self.start;

        loop {
            let mut pending = self.read(connection, after).await?;
            let Some(last) = pending.last() else { return Ok(events) };
            after = last.id;

            // The sort is stable, so events that are due at the same time keep the order of their ids.
            pending.sort_by_key(|row| row.due);

            let mut ids = HashSet::new();
            pending.retain(|row| {
                row.due <= self.clock && !self.finished.contains(&row.event.event_id) && ids.insert(row.event.event_id)
            });

            let due = Vec::from_iter(pending.into_iter().map(|row| row.event));
            for (index, event) in due.iter().enumerate() {
                if events.len() == EVENTS_MAX {
                    let hint = format!("look for a cycle of handlers that publish {:?}", event.event_type);
                    return Err(format!("more than {EVENTS_MAX} events were published; hint: {hint}").into());
                }

                self.deliver(connection, &due[index..]).await?;
                events.push(event.clone());
            }
        }
    }

    /// Moves the test relay's clock, so that delayed events become due for [`TestRelay::drain`].
    ///
    /// # Errors
    /// The outbox cannot be read.
    pub async fn advance(&mut self, connection: &mut DB::Connection, time: Duration) -> Result<(), HandlerError> {
        self.read(connection, self.start).await?; // the delays so far count from the old time
        self.clock = self.clock.saturating_add(time);
        Ok(())
    }

    async fn read(&mut self, connection: &mut DB::Connection, after: i64) -> Result<Vec<Pending>, HandlerError> {
        let sql = format!(
            "SELECT id, event_id, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type,
               headers, coalesce(destination, aggregate_type) AS topic, 0 AS attempts, {}
             FROM {}.outbox
             WHERE id > {after}
             ORDER BY id",
            DB::PAYLOAD_AND_TIMES,
            self.schema
        );

        let mut pending = Vec::new();
        // On MySQL, `in_unicode` keeps the connection's character set from replacing characters with `?`.
        for row in DB::query(connection, DB::in_unicode(sql)).await? {
            let id = integer::<DB>(&row, "id")?;
            // An event whose time has passed has a negative delay. A delay counts from when the row is first read.
            let delay = Duration::from_micros(integer::<DB>(&row, "delay_us")?.try_into().unwrap_or(0));
            let due = *self.due.entry(id).or_insert(self.clock.saturating_add(delay));

            let published_at = timestamp::from_micros(integer::<DB>(&row, "created_us")?);
            let delivery = Delivery { published_at, is_backfill: false, is_repeat: false };
            pending.push(Pending { id, due, event: DB::event(&row, delivery)? });
        }
        Ok(pending)
    }

    /// Gives the first of the due events to each consumer. A handler that takes a list also gets some of the others.
    async fn deliver(&mut self, connection: &mut DB::Connection, due: &[QueuedEvent]) -> Result<(), HandlerError> {
        for (index, consumer) in self.consumers.iter().enumerate() {
            let Settings { declaration, external, .. } = consumer.settings();
            let is_wanted = |event: &&QueuedEvent| {
                let has_handler = declaration.includes(&event.event_type) || external.handler_of(event).is_some();
                has_handler && !self.applied.contains(&(event.event_id, index))
            };
            if !is_wanted(&&due[0]) {
                continue;
            }

            let events = Vec::from_iter(due.iter().filter(is_wanted).take(consumer.list_max()).cloned());
            consumer.apply(connection, &events).await?;
            self.applied.extend(events.iter().map(|event| (event.event_id, index)));
        }

        self.finished.insert(due[0].event_id);
        Ok(())
    }
}

impl<DB: QueueDatabase> fmt::Debug for TestRelay<'_, DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestRelay").field("clock", &self.clock).finish_non_exhaustive()
    }
}

struct Entry<DB: QueueDatabase, M, H> {
    consumer: Consumer<DB, M>,
    handler: H,
}

/// An [`Entry`] or a [`BatchConsumer`], without its types.
trait Recipient<DB: QueueDatabase> {
    fn settings(&self) -> &Settings;

    /// The most events for one call of `apply`.
    fn list_max(&self) -> usize;

    fn apply<'a>(&'a self, connection: &'a mut DB::Connection, events: &'a [QueuedEvent]) -> Applying<'a>;
}

type Applying<'a> = LocalBoxFuture<'a, Result<(), HandlerError>>;

impl<DB: QueueDatabase, M: Middleware, H> Recipient<DB> for Entry<DB, M, H>
where
    H: AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
{
    fn settings(&self) -> &Settings {
        &self.consumer.settings
    }

    fn list_max(&self) -> usize {
        1
    }

    fn apply<'a>(&'a self, connection: &'a mut DB::Connection, events: &'a [QueuedEvent]) -> Applying<'a> {
        let handlers = EachEvent { consumer: &self.consumer, handler: &self.handler };
        Box::pin(async move { apply(self.settings(), &handlers, connection, events).await })
    }
}

impl<DB: QueueDatabase, H: BatchHandler<DB>> Recipient<DB> for BatchConsumer<DB, H> {
    fn settings(&self) -> &Settings {
        &self.consumer.settings
    }

    fn list_max(&self) -> usize {
        self.settings().batch.unwrap_or(1)
    }

    fn apply<'a>(&'a self, connection: &'a mut DB::Connection, events: &'a [QueuedEvent]) -> Applying<'a> {
        Box::pin(apply(self.settings(), &self.handler, connection, events))
    }
}

async fn apply<DB: QueueDatabase>(
    settings: &Settings,
    handlers: &impl Handlers<DB>,
    connection: &mut DB::Connection,
    events: &[QueuedEvent],
) -> Result<(), HandlerError> {
    if !handlers.has_transaction(&events[0]) {
        return handlers.call(&settings.consumer, None, events).await;
    }

    // Inside the test's transaction, this creates a savepoint.
    let mut tx = connection.begin().await?;

    // Only PostgreSQL refuses a handler's own commit in production.
    let refuses_commit = DB::NAME == <::sqlx::Postgres as ::sqlx::Database>::NAME;
    if refuses_commit {
        DB::query(&mut tx, "SAVEPOINT postbox_handler".into()).await?;
    }

    let result = handlers.call(&settings.consumer, Some(&mut tx), events).await;
    if result.is_err() {
        drop(tx.rollback().await); // the handler's error says more
        return result;
    }

    // This query fails if the handler has ignored a database error. PostgreSQL would report the commit of such an aborted
    // transaction as a success.
    DB::query(&mut tx, "SELECT 1".into()).await?;

    if refuses_commit && DB::query(&mut tx, "RELEASE SAVEPOINT postbox_handler".into()).await.is_err() {
        return Err("the handler has ended its own transaction; hint: remove its COMMIT or ROLLBACK".into());
    }
    Ok(tx.commit().await?)
}
