//! A consumer's options, and the ways to run it.

use super::declaration::Declaration;
use super::dispatcher::{Dispatcher, Until};
use super::handlers::{EachEvent, Handlers};
use super::permits::TransactionPermits;
use super::queue::Queue;
use super::run::Run;
use super::settings::{CONCURRENCY, Settings};
use super::{HandlerError, IDLE_MIN, Middleware, Order, QueueDatabase, QueuedEvent, Telemetry, signals, slot};
use crate::DatabaseError;
use ::sqlx::{Pool, Transaction};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;

/// Turns off [`Consumer::timeout`] or [`Consumer::shutdown_timeout`].
pub const NO_TIMEOUT: Duration = Duration::MAX;

/// The most events that the queue puts into one lease.
const BATCH_MAX: usize = 10_000;

/// Applies the events of some types once, in order per aggregate. Run it in any number of processes. Each running copy is
/// a *worker*.
///
/// It stores its name and its types in the database, and ignores all other types. A handler may not commit its
/// transaction, and is cancelled after 60 seconds. Up to eight handlers run at once, on at most half of the pool's
/// connections.
///
/// The *retry policy* consists of `attempts_max`, `backoff`, `backoff_max` and `dead_blocks`. For a part that no running
/// worker sets, the value from a migration or a configuration file applies, or else the default. By default, a failing
/// event is retried for about a day.
///
/// ```
/// use postbox::worker::{Consumer, QueuedEvent};
///
/// async fn bill(pool: sqlx::PgPool) -> Result<(), postbox::DatabaseError> {
///     let handler = async |tx: &mut sqlx::PgTransaction<'_>, event: &QueuedEvent| {
///         let order: serde_json::Value = event.json()?;
///         let insert = sqlx::query("INSERT INTO invoices (order_id, total) VALUES ($1, $2)");
///         insert.bind(&event.aggregate_id).bind(order["total"].as_i64()).execute(&mut **tx).await?;
///         Ok(())
///     };
///     Consumer::new(pool, "billing", &["order.placed"]).run(handler).await
/// }
/// ```
#[derive(Debug)]
#[must_use]
pub struct Consumer<DB: QueueDatabase, M = Telemetry> {
    pool: Pool<DB>,
    pub(super) settings: Settings,
    pub(super) middleware: M,
    has_own_concurrency: bool,
}

impl<DB: QueueDatabase> Consumer<DB> {
    /// Creates a consumer of these event types, which are those that the handler of [`Consumer::run`] knows. It does not
    /// connect.
    ///
    /// A type stays listed until `postbox consumers remove NAME --type TYPE` removes it. While no worker has a handler for
    /// a listed type, its events wait, and step aside after five minutes. They return when a worker has a handler.
    pub fn new(pool: Pool<DB>, name: impl Into<String>, event_types: &[&str]) -> Consumer<DB> {
        Consumer::declaring(pool, name.into(), Declaration::of_types(event_types))
    }

    /// Creates a consumer whose handler gets events of every type.
    pub fn of_all_types(pool: Pool<DB>, name: impl Into<String>) -> Consumer<DB> {
        Consumer::declaring(pool, name.into(), Declaration::of_all_types())
    }

    fn declaring(pool: Pool<DB>, name: String, declaration: Declaration) -> Consumer<DB> {
        let settings = Settings::new(name, declaration, DB::quote("postbox"));
        Consumer { pool, settings, middleware: Telemetry::default(), has_own_concurrency: false }
    }
}

impl<DB: QueueDatabase, M: Middleware> Consumer<DB, M> {
    /// Gives the events of a further type, in every schema version, to a handler that holds no connection. Use it for mail
    /// and other external calls. The handler of [`Consumer::run`] gets the other types.
    ///
    /// An aggregate's events keep their order, but each runs at least once, so pass its id as the idempotency key. The
    /// worker drops the handler's future if the lease may be lost. It clones the handler for each event. It does not call
    /// the handler for an event that `postbox consumers rebuild` repeats.
    ///
    /// ```
    /// use postbox::worker::{Consumer, HandlerError, Order, QueuedEvent};
    /// # async fn send_receipt(_: postbox::EventId, _: &str) -> Result<(), HandlerError> { Ok(()) }
    ///
    /// async fn mail(pool: sqlx::PgPool) -> Result<(), postbox::DatabaseError> {
    ///     let send = async |event: QueuedEvent| send_receipt(event.event_id, &event.aggregate_id).await;
    ///     let mail = Consumer::new(pool, "mail", &[]).order(Order::None).without_transaction("order.paid", send);
    ///     mail.run_until_empty(async |_, event| Err(HandlerError::unhandled(event))).await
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
        self.settings.has_only_transactions = false;
        self
    }

    /// For a test that runs several programs in one process.
    #[doc(hidden)]
    pub fn process(mut self, id: u128) -> Self {
        self.settings.declaration.process = uuid::Uuid::from_u128(id);
        self
    }

    /// Sets the number of attempts after which an event is dead. The default is 300.
    pub fn attempts_max(mut self, attempts: u32) -> Self {
        self.settings.declaration.set("attempts_max", attempts);
        self
    }

    /// Sets the wait after the first failed attempt. It doubles with each further one. The default is one second.
    pub fn backoff(mut self, wait: Duration) -> Self {
        self.settings.declaration.set("backoff_ms", milliseconds(wait));
        self
    }

    /// Sets the longest wait between two attempts. The default is five minutes.
    pub fn backoff_max(mut self, wait: Duration) -> Self {
        self.settings.declaration.set("backoff_max_ms", milliseconds(wait));
        self
    }

    /// Sets whether a dead event holds back the later events of its aggregate. The default is true.
    pub fn dead_blocks(mut self, blocks: bool) -> Self {
        self.settings.declaration.set("dead_blocks", blocks);
        self
    }

    /// Sets the most events that all workers of the consumer start together, such as `14/s`, `3000/m` or `500/h`. A retry
    /// counts like any other call. The worker fails at its start if the text has another form.
    pub fn rate(mut self, rate: &str) -> Self {
        self.settings.declaration.set("rate", rate);
        self
    }

    /// Sets whether an aggregate's events are applied one after another. The default is [`Order::Arrival`]. The worker that
    /// has started last decides for all workers of the consumer, unless a configuration file or a migration has set the order.
    pub fn order(mut self, order: Order) -> Self {
        self.settings.declaration.set("order", order.name());
        self
    }

    /// Sets the schema on PostgreSQL, or the database on MySQL. The default is `postbox`. Pass the name unquoted.
    ///
    /// On MySQL, a worker without this setting refuses an outbox that belongs to another database than its pool's.
    pub fn schema(mut self, schema: &str) -> Self {
        self.settings.schema = DB::quote(schema);
        self.settings.is_schema_set = true;
        self
    }

    /// Sets how many handlers run at once. They share the task that runs the worker, so a handler must not block. The
    /// transactions of all workers on one pool leave one of its connections free.
    ///
    /// The default is 8. If all handlers have a transaction, it is at most half of the pool's connections.
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.settings.concurrency = handlers.max(1);
        self.has_own_concurrency = true;
        self
    }

    /// Sets how many events share a transaction, up to 10,000. The default is 1. A batch is much faster, but its slowest
    /// event delays the others. If it fails, its events run alone, and none has used an attempt.
    ///
    /// With [`Consumer::batches`], this is the longest list, and the default is 100.
    pub fn batch(mut self, events: usize) -> Self {
        self.settings.batch = Some(events.clamp(1, BATCH_MAX));
        self
    }

    /// Sets the longest time between two polls of an empty queue. The default is 500 ms. Each heartbeat polls too, so
    /// more than a second has no effect.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.settings.poll_interval = interval.max(IDLE_MIN);
        self
    }

    /// Sets whether a further connection waits for PostgreSQL's notification of new events. The default is true. Behind a
    /// pooler or another proxy, the worker polls instead, unless you set [`Consumer::own_session`].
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

    /// Cancels a transaction's handlers after this time, by dropping their future. That uses an attempt. The default is
    /// 60 seconds, and [`NO_TIMEOUT`] turns the limit off.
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

    /// Sets how long running handlers may continue during a shutdown. They are then cancelled, without using an attempt.
    /// The default is 20 seconds, and [`NO_TIMEOUT`] turns the limit off.
    pub fn shutdown_timeout(mut self, limit: Duration) -> Self {
        self.settings.shutdown_timeout = limit;
        self
    }

    /// Sets the name of this process in `postbox status` and on the dashboard. The default is `HOST:PID`.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = name.into();
        self
    }

    /// Adds middleware, which runs inside all that was added before.
    pub fn middleware<N: Middleware>(self, inner: N) -> Consumer<DB, (M, N)> {
        let Consumer { pool, settings, middleware, has_own_concurrency } = self;
        Consumer { pool, settings, middleware: (middleware, inner), has_own_concurrency }
    }

    /// Applies events until the process gets SIGTERM or SIGINT, and then lets the running handlers finish. After this call,
    /// those signals do not end the process, so it belongs on the last line of `main`. Beside a web server, use
    /// [`Consumer::run_until`].
    ///
    /// The worker waits out a database outage, and waits for `postbox migrate` if the queue is missing or older than this
    /// crate. It logs through `tracing`. With the feature `opentelemetry`, the handler's span continues the event's trace.
    ///
    /// An error or a panic of the handler rolls its transaction back, and uses one of the event's attempts. Return
    /// [`HandlerError::unhandled`] for an event that you do not know, because `Ok` counts as applied.
    ///
    /// # Errors
    /// A privilege is missing, or a setting is invalid. A handler without a transaction needs a batch of 1.
    pub async fn run(
        &self,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        self.run_until(signals::stop(), handler).await
    }

    /// Like [`Consumer::run`], but leaves signals alone, and stops when `stop` resolves.
    ///
    /// # Errors
    /// As for [`Consumer::run`].
    pub async fn run_until(
        &self,
        stop: impl Future<Output = ()>,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        Box::pin(self.work(Until::Stopped, stop, &EachEvent { consumer: self, handler: &handler })).await
    }

    /// Applies events until none is due, for tests and cron jobs. It does not wait for dead events, for those in a backoff,
    /// or for those that other workers have. It does wait until the relay has delivered the events that were committed before
    /// the call.
    ///
    /// # Errors
    /// As for [`Consumer::run`]. Also fails if the queue is missing or older than this crate, or if the database was
    /// unavailable for the statement timeout. [`DatabaseError::is_obstacle`] says that the committed events cannot reach the
    /// consumer, and [`DatabaseError::pause_reason`] that a handler has paused it.
    pub async fn run_until_empty(
        &self,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        let handlers = EachEvent { consumer: self, handler: &handler };
        Box::pin(self.work(Until::Empty, std::future::pending(), &handlers)).await
    }

    pub(super) async fn work(
        &self,
        until: Until,
        stop: impl Future<Output = ()>,
        handlers: &impl Handlers<DB>,
    ) -> Result<(), DatabaseError> {
        let mut settings = self.settings.clone();
        // `external` has the handlers without a transaction.
        if settings.batch > Some(1) && !settings.external.is_empty() {
            let problem = "a handler without a transaction cannot run in a batch; hint: remove `Consumer::batch`";
            tracing::error!(error = problem, "the worker stops");
            // PB012 is the SQLSTATE with which the queue's routines refuse an invalid argument.
            return Err(DatabaseError::new(Some("PB012".into()), problem, problem));
        }

        let permits = TransactionPermits::of(&self.pool);
        if settings.has_only_transactions {
            // A slot without a connection would hold a lease that another worker could use. Handlers without a transaction
            // need no connection, so the pool does not limit a worker that has some.
            settings.concurrency = permits.limit(self.transactions_wanted());
        }

        let run = Run::new(Queue::new(self.pool.clone(), settings), permits);
        let Settings { consumer, concurrency, listens, is_own_session, .. } = &run.queue.settings;
        let mut slots = FuturesUnordered::from_iter((0..*concurrency).map(|_| slot::work(&run, handlers)));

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

    /// By default, half of the pool stays free, because the application probably serves its requests from the same pool.
    fn transactions_wanted(&self) -> usize {
        if self.has_own_concurrency {
            return self.settings.concurrency;
        }

        let half_of_pool = self.pool.options().get_max_connections() as usize / 2;
        half_of_pool.clamp(1, CONCURRENCY)
    }
}

fn milliseconds(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
