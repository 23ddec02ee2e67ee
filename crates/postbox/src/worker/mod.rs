//! Applies the events in a consumer's queue (Cargo feature `worker`), which the relay fills. Start with [`Consumer`].
//!
//! The handler gets a transaction. Its writes commit together with the record that the event is applied, so each event has
//! one effect, in order per aggregate. Retries, backoff and dead events follow the consumer's policy.
//! [`Consumer::without_transaction`] is for mail and other external calls, and [`TestRelay`] for your tests.

// The flow: `Worker::work` runs one `dispatcher` and several slots on a single task. The dispatcher takes leases from the
// `queue` and adds them to `held`. Each `slot` takes one lease at a time from there, and runs the handler.

mod consumer;
mod declaration;
mod dispatcher;
mod event;
mod external;
mod failure_log;
mod held;
mod legacy;
#[cfg(feature = "opentelemetry")]
mod metrics;
mod middleware;
#[cfg(feature = "sqlx-mysql")]
mod mysql;
mod notifications;
mod pacing;
mod permits;
mod postgres;
mod protocol;
mod queue;
mod run;
mod settings;
mod signals;
mod slot;
mod test_relay;
mod wake;

pub use consumer::Consumer;
pub use declaration::Declaration;
pub use event::{HandlerError, QueuedEvent};
pub use middleware::{Middleware, Telemetry};
pub use protocol::QueueDatabase;
pub use test_relay::TestRelay;

use crate::DatabaseError;
use ::sqlx::{Pool, Transaction};
use dispatcher::{Dispatcher, Until};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use permits::TransactionPermits;
use queue::Queue;
use run::Run;
use settings::Settings;
use std::sync::Arc;
use std::time::Duration;

/// The first wait of an idle worker, or after an error of the database. It doubles each time.
const IDLE_MIN: Duration = Duration::from_millis(10);
/// The longest wait after an error of the database.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The most events that the queue puts into one lease.
const BATCH_MAX: usize = 10_000;

/// Applies the events of a consumer that is declared elsewhere, such as in a configuration file. It has no timeout, and
/// runs one handler at a time. New code uses a [`Consumer`].
///
/// ```
/// use postbox::worker::{QueuedEvent, Worker};
/// use std::time::Duration;
///
/// async fn bill(pool: sqlx::PgPool, stop: impl Future<Output = ()>) -> Result<(), postbox::DatabaseError> {
///     let handler = async |tx: &mut sqlx::Transaction<'_, sqlx::Postgres>, event: &QueuedEvent| {
///         let order: serde_json::Value = event.json()?;
///         let insert = sqlx::query("INSERT INTO invoices (order_id, total) VALUES ($1, $2)");
///         insert.bind(&event.aggregate_id).bind(order["total"].as_i64()).execute(&mut **tx).await?;
///         Ok(())
///     };
///     Worker::new(pool, "billing").concurrency(4).timeout(Duration::from_secs(60)).run(stop, handler).await
/// }
/// ```
#[derive(Debug)]
pub struct Worker<DB: QueueDatabase, M = Telemetry> {
    pool: Pool<DB>,
    settings: Settings,
    middleware: M,
}

impl<DB: QueueDatabase> Worker<DB> {
    /// Creates a worker for a consumer, which must exist unless you call [`Worker::declare`]. It does not connect.
    pub fn new(pool: Pool<DB>, consumer: impl Into<String>) -> Worker<DB> {
        Worker {
            pool,
            settings: Settings::new(consumer.into(), DB::quote("postbox")),
            middleware: Telemetry::default(),
        }
    }
}

impl<DB: QueueDatabase, M: Middleware> Worker<DB, M> {
    /// Makes each run first store the consumer in the database, with its event types and its retry policy. The worker
    /// gets only the types that it has declared. A queue that is not yet migrated can still give it another type, so
    /// return [`HandlerError::unhandled`] for a type that the handler does not know.
    pub fn declare(mut self, declaration: Declaration) -> Self {
        self.settings.declaration = Some(declaration);
        self
    }

    /// Gives the events of one type, in every schema version, to a handler that holds no connection. Use it for mail
    /// and other external calls. The handler of [`Worker::run`] gets the other types.
    ///
    /// An aggregate's events keep their order, but each runs at least once, so pass its id as the idempotency key. The
    /// worker drops the handler's future if the lease may be lost. It clones the handler for each event.
    ///
    /// ```
    /// use postbox::worker::{HandlerError, QueuedEvent, Worker};
    /// # async fn send_receipt(_: postbox::EventId, _: &str) -> Result<(), HandlerError> { Ok(()) }
    ///
    /// async fn mail(pool: sqlx::PgPool) -> Result<(), postbox::DatabaseError> {
    ///     let send = async |event: QueuedEvent| send_receipt(event.event_id, &event.aggregate_id).await;
    ///     let worker = Worker::new(pool, "mail").without_transaction("order.paid", send).concurrency(200);
    ///     worker.run_until_empty(async |_, event| Err(HandlerError::unhandled(event))).await
    /// }
    /// ```
    ///
    /// # Panics
    /// The type already has such a handler.
    pub fn without_transaction<H, F>(mut self, event_type: impl Into<String>, handler: H) -> Self
    where
        H: FnOnce(QueuedEvent) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let event_type = event_type.into();
        let handlers = &mut self.settings.external.by_type;
        assert!(!handlers.contains_key(&event_type), "the event type {event_type:?} already has a handler");

        handlers.insert(event_type, Arc::new(move |event| Box::pin(handler.clone()(event))));
        self
    }

    /// Sets whether PostgreSQL refuses a handler's own `COMMIT`, whatever the consumer's policy is. Off by default.
    pub fn strict(mut self, is_strict: bool) -> Self {
        self.settings.is_strict = is_strict;
        self
    }

    /// Sets the schema on PostgreSQL, or the database on MySQL. The default is `postbox`. Pass the name unquoted.
    pub fn schema(mut self, schema: &str) -> Self {
        self.settings.schema = DB::quote(schema);
        self
    }

    /// Sets how many handlers run at once. The default is 1. They share the task that runs the worker, so a handler
    /// must not block. The transactions of all workers on one pool leave one of its connections free.
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.settings.concurrency = handlers.max(1);
        self
    }

    /// Sets how many events share a transaction, up to 10,000. The default is 1. A batch is much faster, but its slowest
    /// event delays the others. If it fails, its events run alone, and none has used an attempt.
    pub fn batch(mut self, events: usize) -> Self {
        self.settings.batch = events.clamp(1, BATCH_MAX);
        self
    }

    /// Sets the longest time between two polls of an empty queue. The default is 500 ms. Each heartbeat polls too, so
    /// more than a second has no effect.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.settings.poll_interval = interval.max(IDLE_MIN);
        self
    }

    /// Sets whether a further connection waits for PostgreSQL's notification of new events. The default is true. Behind a
    /// pooler or another proxy, the worker polls instead, unless you set [`Worker::own_session`].
    pub fn listen(mut self, listens: bool) -> Self {
        self.settings.listens = listens;
        self
    }

    /// Says that the proxy in front of PostgreSQL gives each connection a server session of its own, as a pool in session
    /// mode does. The worker then listens for notifications through it. The default is false.
    pub fn own_session(mut self, is_own_session: bool) -> Self {
        self.settings.is_own_session = is_own_session;
        self
    }

    /// Cancels a transaction's handlers after this time, by dropping their future. That uses an attempt. There is no
    /// timeout by default.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.settings.timeout = limit;
        self
    }

    /// Sets the time after which a running handler causes a warning. The default is 60 seconds.
    pub fn warn_after(mut self, limit: Duration) -> Self {
        self.settings.warn_after = limit;
        self
    }

    /// Limits each of the worker's own statements, including the commit. It then replaces the connection. The default is
    /// 30 seconds.
    pub fn statement_timeout(mut self, limit: Duration) -> Self {
        self.settings.statement_timeout = limit;
        self
    }

    /// Sets how long running handlers may continue after `stop`. They are then cancelled, without using an attempt.
    /// There is no limit by default. 20 seconds suit Kubernetes, which kills a container after 30.
    pub fn shutdown_timeout(mut self, limit: Duration) -> Self {
        self.settings.shutdown_timeout = limit;
        self
    }

    /// Sets the name that `postbox status` and the dashboard show. The default is `HOST:PID`.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = name.into();
        self
    }

    /// Adds middleware, which runs inside all that was added before.
    pub fn middleware<N: Middleware>(self, inner: N) -> Worker<DB, (M, N)> {
        Worker { pool: self.pool, settings: self.settings, middleware: (self.middleware, inner) }
    }

    /// Applies events until `stop` resolves, and then lets the running handlers finish. The worker waits out a database
    /// outage, and logs through `tracing`. With the feature `opentelemetry`, the handler's span continues the event's trace.
    ///
    /// An error or a panic of the handler rolls the transaction back, and uses one of the event's attempts. Return
    /// [`HandlerError::unhandled`] for an event type that you do not know, because `Ok` counts as applied.
    ///
    /// # Errors
    /// The queue or the consumer does not exist, a privilege is missing, or the declaration is invalid. A handler
    /// without a transaction also needs a migrated queue, and a batch of 1.
    pub async fn run(
        &self,
        stop: impl Future<Output = ()>,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        Box::pin(self.work(Until::Stopped, stop, handler)).await
    }

    /// Applies events until none is due, for tests and cron jobs. It does not wait for dead events, for those in a backoff,
    /// or for those that other workers have.
    ///
    /// # Errors
    /// As for [`Worker::run`], or the database was unavailable for the statement timeout.
    pub async fn run_until_empty(
        &self,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        Box::pin(self.work(Until::Empty, std::future::pending(), handler)).await
    }

    async fn work(
        &self,
        until: Until,
        stop: impl Future<Output = ()>,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        let mut settings = self.settings.clone();
        // `external` has the handlers without a transaction.
        if settings.batch > 1 && !settings.external.is_empty() {
            let problem = "a handler without a transaction cannot run in a batch; hint: remove `Worker::batch`";
            tracing::error!(error = problem, "the worker stops");
            // PB012 is the SQLSTATE with which the queue's routines refuse an invalid argument.
            return Err(DatabaseError::new(Some("PB012".into()), problem, problem));
        }

        let permits = TransactionPermits::of(&self.pool);
        if settings.external.is_empty() {
            // A slot without a connection would hold a lease that another worker could use. Handlers without a transaction
            // need no connection, so the pool does not limit a worker that has some.
            settings.concurrency = permits.limit(settings.concurrency);
        }

        let run = Run::new(Queue::new(self.pool.clone(), settings), permits);
        let Settings { consumer, concurrency, listens, is_own_session, .. } = &run.queue.settings;
        let mut slots =
            FuturesUnordered::from_iter((0..*concurrency).map(|_| slot::work(&run, &self.middleware, &handler)));

        tokio::select! {
            biased; // a worker that was stopped beforehand takes nothing; the last two never end
            () = run.shut_down_after(stop) => {}
            () = Dispatcher::new(&run, until).work() => {}
            _ = slots.next() => {}
            () = DB::listen(&self.pool, consumer, *is_own_session, &run.wake), if *listens => {}
        }

        drop(slots);
        // `done` has the leases that succeeded without a transaction, until the dispatcher has reported them.
        for lease in &run.held().done {
            tracing::warn!(%consumer, %lease, "a handler's success was not recorded, so its event will run again");
        }
        run.failure.into_inner().map_or(Ok(()), Err)
    }
}
