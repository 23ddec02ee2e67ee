//! Applies the events in a consumer's receive queue (Cargo feature `worker`). `postbox receive` fills that queue from a
//! broker, or a stream with `sink = "queue"` fills it directly.
//!
//! The handler gets a transaction. Its writes commit together with the record that the event is applied, so each event has
//! one effect, in order per aggregate. Retries, backoff and dead events follow the policy in `[receive.NAME]`.

mod event;
#[cfg(feature = "sqlx-mysql")]
mod mysql;
mod postgres;
mod protocol;

pub use event::{HandlerError, QueuedEvent};
pub use protocol::QueueDatabase;

use crate::DatabaseError;
use crate::sqlx::error_of;
use ::sqlx::{Pool, Transaction};
use futures_util::FutureExt;
use futures_util::future::join_all;
use protocol::{Lease, Outcome};
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tracing::Instrument;

/// An idle worker asks again after a time that doubles from the first of these up to its poll interval.
const IDLE_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The wait after the database has failed.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The wait after a serialization failure or a deadlock, which is not the event's fault.
const CONFLICT_DELAY: Duration = Duration::from_millis(20);

/// Applies one consumer's events. Run any number of workers, in any number of processes.
///
/// ```
/// use postbox::worker::{QueuedEvent, Worker};
///
/// async fn bill(pool: sqlx::PgPool, stop: impl Future<Output = ()>) -> Result<(), postbox::DatabaseError> {
///     let handler = async |tx: &mut sqlx::Transaction<'_, sqlx::Postgres>, event: &QueuedEvent| {
///         let order: serde_json::Value = event.json()?;
///         let insert = sqlx::query("INSERT INTO invoices (order_id, total) VALUES ($1, $2)");
///         insert.bind(&event.aggregate_id).bind(order["total"].as_i64()).execute(&mut **tx).await?;
///         Ok(())
///     };
///     Worker::new(pool, "billing").concurrency(4).run(stop, handler).await
/// }
/// ```
#[derive(Debug)]
pub struct Worker<DB: QueueDatabase> {
    pool: Pool<DB>,
    consumer: String,
    /// Quoted.
    schema: String,
    concurrency: usize,
    batch: i32,
    poll_interval: Duration,
    listens: bool,
}

impl<DB: QueueDatabase> Worker<DB> {
    /// Creates a worker for the consumer that the table `[receive.NAME]` describes. It does not connect.
    pub fn new(pool: Pool<DB>, consumer: impl Into<String>) -> Worker<DB> {
        let (consumer, schema) = (consumer.into(), DB::quote("postbox"));
        Worker { pool, consumer, schema, concurrency: 1, batch: 1, poll_interval: POLL_INTERVAL, listens: true }
    }

    /// Sets the schema on PostgreSQL, or the database on MySQL. The default is `postbox`. Pass the name unquoted.
    pub fn schema(mut self, schema: &str) -> Worker<DB> {
        self.schema = DB::quote(schema);
        self
    }

    /// Sets how many transactions run at once, each on a connection of the pool. The default is 1. They share the task
    /// that runs the worker, so a handler must not block.
    pub fn concurrency(mut self, transactions: usize) -> Worker<DB> {
        self.concurrency = transactions.max(1);
        self
    }

    /// Sets how many events share a transaction, up to 10,000. The default is 1. A batch is much faster, but its slowest
    /// event delays the others. If it fails, its events run alone, and none has used an attempt.
    pub fn batch(mut self, events: usize) -> Worker<DB> {
        self.batch = events.clamp(1, 10_000) as i32;
        self
    }

    /// Sets the longest time between two looks at an empty queue. The default is 500 ms.
    pub fn poll_interval(mut self, interval: Duration) -> Worker<DB> {
        self.poll_interval = interval.max(IDLE_MIN);
        self
    }

    /// Sets whether a further connection waits for PostgreSQL's notification of new events. The default is true. Turn it
    /// off behind a pooler in transaction mode, where no notification arrives.
    pub fn listen(mut self, listens: bool) -> Worker<DB> {
        self.listens = listens;
        self
    }

    /// Applies events until `stop` resolves, and then lets the running handlers finish. The worker waits out a database
    /// outage, and logs through `tracing`. With the feature `opentelemetry`, the handler's span continues the event's trace.
    ///
    /// An error or a panic of the handler rolls the transaction back, and uses one of the event's attempts. Return an
    /// error for an event type that you do not know, because `Ok` counts as applied.
    ///
    /// # Errors
    /// The queue or the consumer does not exist, or a privilege is missing.
    pub async fn run(
        &self,
        stop: impl Future<Output = ()>,
        handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), DatabaseError> {
        let (stopping, wake) = (watch::Sender::new(false), Notify::new());
        let loops = (0..self.concurrency).map(|_| async {
            let result = self.work(&handler, stopping.subscribe(), &wake).await;
            stopping.send_replace(true);
            result
        });
        let signal = async {
            tokio::select! {
                biased; // listening never ends
                () = stop => {}
                () = DB::listen(&self.pool, &self.consumer, &wake), if self.listens => {}
            }
            stopping.send_replace(true);
            std::future::pending().await
        };
        tokio::select! {
            biased; // a worker that was stopped beforehand takes nothing
            never = signal => never,
            results = join_all(loops) => results.into_iter().collect(),
        }
    }

    async fn work(
        &self,
        handler: &impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
        mut stopping: watch::Receiver<bool>,
        wake: &Notify,
    ) -> Result<(), DatabaseError> {
        let mut idle = IDLE_MIN;
        while !*stopping.borrow() {
            let woken = wake.notified();
            let pause = match DB::take(&self.pool, &self.schema, &self.consumer, self.batch).await {
                Ok(Some(lease)) => {
                    Box::pin(self.settle(handler, &lease)).await;
                    idle = IDLE_MIN;
                    continue;
                }
                Ok(None) => idle,
                Err(error) => {
                    let error = error_of(error)
                        .context(format_args!("cannot take events of consumer {}", self.consumer), "queue");
                    // Class 42 is a missing object or privilege, 3F a missing schema, and PB postbox's own.
                    if error
                        .sqlstate()
                        .is_some_and(|state| ["42", "3F", "PB"].iter().any(|class| state.starts_with(class)))
                    {
                        return Err(error);
                    }
                    tracing::warn!(%error, "the database is unavailable; the worker keeps trying");
                    RECONNECT_DELAY
                }
            };
            idle = self.poll_interval.min(idle * 2);
            tokio::select! {
                biased; // all three only end the wait
                _ = stopping.wait_for(|stop| *stop) => {}
                () = woken => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
        Ok(())
    }

    /// Applies a lease's events, or records why that failed.
    async fn settle(
        &self,
        handler: &impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
        lease: &Lease,
    ) {
        let Err(error) = self.apply(handler, lease).await else { return };
        let outcome = match error.delay() {
            Some(delay) => Outcome::Defer(delay),
            None if error.is_conflict() => Outcome::Defer(CONFLICT_DELAY),
            None => {
                let (events, first) = (lease.events.len(), lease.events[0].event_id);
                tracing::warn!(consumer = %self.consumer, %first, events, %error, "the handler failed");
                Outcome::Fail
            }
        };
        // If this fails too, the lease expires.
        if let Err(error) =
            DB::end(&self.pool, &self.schema, &lease.id, outcome, &error.to_string().replace('\0', "\\0")).await
        {
            tracing::warn!(consumer = %self.consumer, %error, "could not record the failure");
        }
    }

    async fn apply(
        &self,
        handler: &impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
        lease: &Lease,
    ) -> Result<(), HandlerError> {
        let begun = DB::complete(&self.pool, &self.schema, &lease.id).await;
        let mut tx = begun.map_err(|error| HandlerError::later(CONFLICT_DELAY, error))?;
        for event in &lease.events {
            let span = tracing::info_span!("apply", event_id = %event.event_id, event_type = %event.event_type);
            #[cfg(feature = "opentelemetry")]
            event.headers.get("traceparent").inspect(|parent| crate::trace::set_parent(&span, parent));
            let handled = AssertUnwindSafe(handler(&mut tx, event)).catch_unwind().instrument(span).await;
            if let Err(error) = handled.unwrap_or_else(|panic| Err(HandlerError::of_panic(&*panic))) {
                drop(tx.rollback().await); // a failed rollback ends the connection, which also rolls back
                return Err(error);
            }
        }
        Ok(tx.commit().await?)
    }
}
