//! A worker with the settings that a new application needs. It only configures a [`Worker`], which does all the work.

use super::{Declaration, HandlerError, Middleware, QueueDatabase, QueuedEvent, Telemetry, Worker, signals};
use crate::DatabaseError;
use ::sqlx::{Pool, Transaction};
use std::time::Duration;

const CONCURRENCY: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Kubernetes kills a container 30 seconds after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// With the default backoff, which grows to five minutes, these attempts last about a day.
const ATTEMPTS_MAX: u32 = 300;

/// Applies the events of some types once, in order per aggregate. Run it in any number of processes.
///
/// It stores its name and its types in the database, and ignores all other types. A handler may not commit its
/// transaction, and is cancelled after 60 seconds. A failing event is retried for about a day. Up to eight handlers run at
/// once, on at most half of the pool's connections.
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
    pub(super) worker: Worker<DB, M>,
    has_own_concurrency: bool,
}

impl<DB: QueueDatabase> Consumer<DB> {
    /// Creates a consumer of these event types, which are those that the handler of [`Consumer::run`] knows. It does not
    /// connect.
    pub fn new(pool: Pool<DB>, name: impl Into<String>, event_types: &[&str]) -> Consumer<DB> {
        Consumer::declaring(pool, name.into(), Declaration::types(event_types.iter().copied()))
    }

    /// Creates a consumer whose handler gets events of every type.
    pub fn of_all_types(pool: Pool<DB>, name: impl Into<String>) -> Consumer<DB> {
        Consumer::declaring(pool, name.into(), Declaration::all_types())
    }

    fn declaring(pool: Pool<DB>, name: String, declaration: Declaration) -> Consumer<DB> {
        // The application probably serves its requests from the same pool.
        let half_of_pool = pool.options().get_max_connections() as usize / 2;

        let worker = Worker::new(pool, name)
            .declare(declaration.attempts_max(ATTEMPTS_MAX))
            .strict(true)
            .concurrency(CONCURRENCY.min(half_of_pool))
            .timeout(TIMEOUT)
            .shutdown_timeout(SHUTDOWN_TIMEOUT);
        Consumer { worker, has_own_concurrency: false }
    }
}

impl<DB: QueueDatabase, M: Middleware> Consumer<DB, M> {
    /// Gives the events of a further type to a handler that holds no connection. See [`Worker::without_transaction`].
    ///
    /// # Panics
    /// The type already has such a handler.
    pub fn without_transaction<H, F>(self, event_type: impl Into<String>, handler: H) -> Self
    where
        H: FnOnce(QueuedEvent) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        // Such a handler needs no connection, so a small pool does not limit it.
        let concurrency = if self.has_own_concurrency { self.worker.settings.concurrency } else { CONCURRENCY };
        self.with(|worker| worker.without_transaction(event_type, handler).concurrency(concurrency))
    }

    /// Sets how many handlers run at once. They share one task, so a handler must not block.
    pub fn concurrency(self, handlers: usize) -> Self {
        Consumer { worker: self.worker.concurrency(handlers), has_own_concurrency: true }
    }

    /// Sets the time after which a handler is cancelled, which uses an attempt. The default is 60 seconds.
    pub fn timeout(self, limit: Duration) -> Self {
        self.with(|worker| worker.timeout(limit))
    }

    /// Sets how long running handlers may continue during a shutdown. The default is 20 seconds.
    pub fn shutdown_timeout(self, limit: Duration) -> Self {
        self.with(|worker| worker.shutdown_timeout(limit))
    }

    /// Sets the number of attempts after which an event is dead. The default is 300.
    pub fn attempts_max(self, attempts: u32) -> Self {
        self.with_policy(|policy| policy.attempts_max(attempts))
    }

    /// Sets the wait after the first failed attempt. It doubles with each further one. The default is one second.
    pub fn backoff(self, wait: Duration) -> Self {
        self.with_policy(|policy| policy.backoff(wait))
    }

    /// Sets the longest wait between two attempts. The default is five minutes.
    pub fn backoff_max(self, wait: Duration) -> Self {
        self.with_policy(|policy| policy.backoff_max(wait))
    }

    /// Sets whether a dead event holds back the later events of its aggregate. The default is true.
    pub fn dead_blocks(self, blocks: bool) -> Self {
        self.with_policy(|policy| policy.dead_blocks(blocks))
    }

    /// See [`Worker::schema`].
    pub fn schema(self, schema: &str) -> Self {
        self.with(|worker| worker.schema(schema))
    }

    /// See [`Worker::batch`].
    pub fn batch(self, events: usize) -> Self {
        self.with(|worker| worker.batch(events))
    }

    /// See [`Worker::poll_interval`].
    pub fn poll_interval(self, interval: Duration) -> Self {
        self.with(|worker| worker.poll_interval(interval))
    }

    /// See [`Worker::listen`].
    pub fn listen(self, listens: bool) -> Self {
        self.with(|worker| worker.listen(listens))
    }

    /// See [`Worker::own_session`].
    pub fn own_session(self, is_own_session: bool) -> Self {
        self.with(|worker| worker.own_session(is_own_session))
    }

    /// See [`Worker::warn_after`].
    pub fn warn_after(self, limit: Duration) -> Self {
        self.with(|worker| worker.warn_after(limit))
    }

    /// See [`Worker::statement_timeout`].
    pub fn statement_timeout(self, limit: Duration) -> Self {
        self.with(|worker| worker.statement_timeout(limit))
    }

    /// Sets the name of this process in `postbox status` and on the dashboard. The default is `HOST:PID`.
    pub fn name(self, name: impl Into<String>) -> Self {
        self.with(|worker| worker.name(name))
    }

    /// Adds middleware, which runs inside all that was added before.
    pub fn middleware<N: Middleware>(self, inner: N) -> Consumer<DB, (M, N)> {
        Consumer { worker: self.worker.middleware(inner), has_own_concurrency: self.has_own_concurrency }
    }

    /// Applies events until the process gets SIGTERM or SIGINT, and then lets the running handlers finish. Those signals
    /// no longer end the process, so this is for the last line of `main`. Beside a web server, use [`Consumer::run_until`].
    ///
    /// An error or a panic of the handler rolls its transaction back, and uses one of the event's attempts.
    ///
    /// # Errors
    /// The queue does not exist, a privilege is missing, or a setting is invalid.
    pub async fn run(
        &self,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        self.worker.run(signals::stop(), handler).await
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
        self.worker.run(stop, handler).await
    }

    /// Applies events until none is due. See [`Worker::run_until_empty`].
    ///
    /// # Errors
    /// As for [`Consumer::run`], or the database was unavailable for the statement timeout.
    pub async fn run_until_empty(
        &self,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        self.worker.run_until_empty(handler).await
    }

    fn with(self, change: impl FnOnce(Worker<DB, M>) -> Worker<DB, M>) -> Self {
        Consumer { worker: change(self.worker), ..self }
    }

    fn with_policy(mut self, change: impl FnOnce(Declaration) -> Declaration) -> Self {
        let declaration = &mut self.worker.settings.declaration;
        *declaration = declaration.take().map(change);
        self
    }
}
