//! A consumer whose only handler takes a list of events. The list is one lease, so the worker runs it like any other batch.

use super::dispatcher::Until;
use super::handlers::Handlers;
use super::settings::Settings;
use super::{Consumer, HandlerError, QueueDatabase, QueuedEvent, Telemetry, signals};
use crate::DatabaseError;
use crate::repeat::{self, ConnectionId};
use ::sqlx::Transaction;
use std::borrow::Cow;
use std::fmt;

/// The most events in a list, unless the application has called [`Consumer::batch`].
const LIST_MAX: usize = 100;

/// A consumer with its handler, from [`Consumer::batches`] or [`Consumer::batches_without_transaction`].
#[must_use]
pub struct BatchConsumer<DB: QueueDatabase, H> {
    pub(super) consumer: Consumer<DB>,
    pub(super) handler: H,
}

/// The handler of a [`BatchConsumer`]. The trait is sealed.
pub trait BatchHandler<DB: QueueDatabase>: Handlers<DB> {}

impl<DB: QueueDatabase> Consumer<DB> {
    /// Gives the consumer its only handler, which takes the events that are ready as a list. A list has up to
    /// [`Consumer::batch`] events, or 100 by default, and each aggregate's events are in order.
    ///
    /// If the handler fails, each event comes again in a list of its own, and only an event that fails alone uses attempts.
    /// [`HandlerError::later`] delays the whole list. Middleware wraps the call for one event, so a consumer with middleware
    /// does not have this method.
    ///
    /// ```
    /// use postbox::worker::{Consumer, QueuedEvent};
    ///
    /// async fn count(pool: sqlx::PgPool) -> Result<(), postbox::DatabaseError> {
    ///     let handler = async |tx: &mut sqlx::PgTransaction<'_>, events: &[QueuedEvent]| {
    ///         let orders = Vec::from_iter(events.iter().map(|event| event.aggregate_id.as_str()));
    ///         sqlx::query("INSERT INTO open_orders SELECT unnest($1)").bind(orders).execute(&mut **tx).await?;
    ///         Ok(())
    ///     };
    ///     Consumer::new(pool, "open-orders", &["order.placed"]).batches(handler).run().await
    /// }
    /// ```
    ///
    /// # Panics
    /// The consumer has a handler from [`Consumer::without_transaction`].
    pub fn batches<H>(self, handler: H) -> BatchConsumer<DB, WithTransaction<H>>
    where
        H: AsyncFn(&mut Transaction<'_, DB>, &[QueuedEvent]) -> Result<(), HandlerError>,
    {
        BatchConsumer::new(self, WithTransaction { handler, telemetry: Telemetry::default() })
    }

    /// Like [`Consumer::batches`], for a handler that holds no connection. After a failure or a crash, the calls for the whole
    /// list are repeated, so use it only for bulk calls that are idempotent. The handler does not get the events that
    /// `postbox consumers rebuild` repeats.
    ///
    /// # Panics
    /// The consumer has a handler from [`Consumer::without_transaction`].
    pub fn batches_without_transaction<H>(self, handler: H) -> BatchConsumer<DB, WithoutTransaction<H>>
    where
        H: AsyncFn(&[QueuedEvent]) -> Result<(), HandlerError>,
    {
        let mut batches = BatchConsumer::new(self, WithoutTransaction { handler, telemetry: Telemetry::default() });
        batches.consumer.settings.has_only_transactions = false;
        batches
    }
}

impl<DB: QueueDatabase, H: BatchHandler<DB>> BatchConsumer<DB, H> {
    fn new(mut consumer: Consumer<DB>, handler: H) -> Self {
        let Settings { external, batch, .. } = &mut consumer.settings;
        assert!(
            external.is_empty(),
            "a handler that takes a list must be its consumer's only handler; hint: give {external:?} another consumer"
        );

        batch.get_or_insert(LIST_MAX);
        BatchConsumer { consumer, handler }
    }

    /// Applies events until the process gets SIGTERM or SIGINT, like [`Consumer::run`].
    ///
    /// # Errors
    /// As for [`Consumer::run`].
    pub async fn run(&self) -> Result<(), DatabaseError> {
        self.run_until(signals::stop()).await
    }

    /// Applies events until `stop` resolves, like [`Consumer::run_until`].
    ///
    /// # Errors
    /// As for [`Consumer::run`].
    pub async fn run_until(&self, stop: impl Future<Output = ()>) -> Result<(), DatabaseError> {
        Box::pin(self.consumer.work(Until::Stopped, stop, &self.handler)).await
    }

    /// Applies events until none is due.
    ///
    /// # Errors
    /// As for [`Consumer::run_until_empty`].
    pub async fn run_until_empty(&self) -> Result<(), DatabaseError> {
        Box::pin(self.consumer.work(Until::Empty, std::future::pending(), &self.handler)).await
    }
}

impl<DB: QueueDatabase, H> fmt::Debug for BatchConsumer<DB, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchConsumer").field("consumer", &self.consumer).finish_non_exhaustive()
    }
}

/// The handler of [`Consumer::batches`].
#[derive(Debug)]
pub struct WithTransaction<H> {
    handler: H,
    telemetry: Telemetry,
}

impl<DB: QueueDatabase, H> BatchHandler<DB> for WithTransaction<H> where Self: Handlers<DB> {}

impl<DB: QueueDatabase, H> Handlers<DB> for WithTransaction<H>
where
    H: AsyncFn(&mut Transaction<'_, DB>, &[QueuedEvent]) -> Result<(), HandlerError>,
{
    fn has_transaction(&self, _: &QueuedEvent) -> bool {
        true
    }

    async fn call(
        &self,
        consumer: &str,
        tx: Option<&mut Transaction<'_, DB>>,
        events: &[QueuedEvent],
    ) -> Result<(), HandlerError> {
        let tx = tx.expect("the lease has a transaction");

        // A lease on MySQL can mix repeats, whose handler must publish nothing, with first deliveries.
        let lists = Vec::from_iter(events.chunk_by(|one, next| one.is_repeat == next.is_repeat));
        for list in lists {
            let repeating = list[0].is_repeat.then(|| ConnectionId::of(&**tx));
            let call = repeat::scope(repeating, async { (self.handler)(tx, list).await });
            self.telemetry.around_list(consumer, list, call).await?;
        }
        Ok(())
    }
}

/// The handler of [`Consumer::batches_without_transaction`].
#[derive(Debug)]
pub struct WithoutTransaction<H> {
    handler: H,
    telemetry: Telemetry,
}

impl<DB: QueueDatabase, H> BatchHandler<DB> for WithoutTransaction<H> where Self: Handlers<DB> {}

impl<DB: QueueDatabase, H> Handlers<DB> for WithoutTransaction<H>
where
    H: AsyncFn(&[QueuedEvent]) -> Result<(), HandlerError>,
{
    fn has_transaction(&self, _: &QueuedEvent) -> bool {
        false
    }

    async fn call(
        &self,
        consumer: &str,
        _: Option<&mut Transaction<'_, DB>>,
        events: &[QueuedEvent],
    ) -> Result<(), HandlerError> {
        let mut list = Cow::from(events);
        if events.iter().any(|event| event.is_repeat) {
            list.to_mut().retain(|event| !event.is_repeat);
        }

        self.telemetry.around_list(consumer, &list, async { (self.handler)(&list).await }).await
    }
}
