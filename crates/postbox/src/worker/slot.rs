//! Runs one lease after another: begins its transaction, calls the handler, and commits or records the failure.

use super::protocol::{Lease, Outcome, QueueDatabase, Version, has_sqlstate, is_fatal};
use super::queue::{Borrowed, within};
use super::run::{Phase, Run};
use super::{HandlerError, IDLE_MIN, Middleware, QueuedEvent, RECONNECT_DELAY};
use ::sqlx::{AssertSqlSafe, Connection, Error, Transaction};
use futures_util::FutureExt;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The wait after a failure that is not the event's fault, such as a deadlock.
const CONFLICT_DELAY: Duration = Duration::from_millis(20);
/// How often the worker looks whether a long handler still has its transaction.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A cancelled handler may have left a statement running, behind which the probe would wait.
const CANCELLED_PROBE_MAX: Duration = Duration::from_secs(1);

pub(super) async fn work<DB: QueueDatabase>(
    run: &Run<DB>,
    middleware: &impl Middleware,
    handler: &impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
) -> Infallible {
    loop {
        let lease = run.next_lease().await;
        let mut attempt = Attempt { run, lease: &lease, is_connection_clean: false };
        if let Err(error) = Box::pin(attempt.apply(middleware, handler)).await {
            Box::pin(attempt.record(error)).await;
        }

        run.held().finish(&lease, Instant::now());
        run.wake.notify_one();
    }
}

struct Attempt<'a, DB: QueueDatabase> {
    run: &'a Run<DB>,
    lease: &'a Lease,
    /// Whether the server has confirmed the end of the transaction.
    is_connection_clean: bool,
}

impl<DB: QueueDatabase> Attempt<'_, DB> {
    async fn apply(
        &mut self,
        middleware: &impl Middleware,
        handler: &impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
    ) -> Result<(), HandlerError> {
        let settings = &self.run.queue.settings;
        let mut borrowed = self.run.queue.borrow().await.map_err(|error| self.not_begun(error))?;
        let begin = DB::begin_sql(&settings.schema, &DB::literal(&self.lease.id), self.lease.version);
        let begun = within(settings.statement_timeout, borrowed.connection().begin_with(AssertSqlSafe(begin))).await;
        let mut tx = begun.map_err(|error| self.not_begun(error))?;

        let handling = AssertUnwindSafe(async {
            for event in &self.lease.events {
                middleware.around(&settings.consumer, event, async { handler(&mut tx, event).await }).await?;
            }
            Ok(())
        });
        let handled = tokio::select! {
            biased; // a handler that has returned is not cancelled
            result = handling.catch_unwind() => Ok(result.unwrap_or_else(|panic| Err(HandlerError::of_panic(&*panic)))),
            reason = self.cancellation() => Err(reason),
            // The probe waits for a running statement, because the handler may be writing outside its transaction.
            () = self.loss(), if self.lease.version == Version::Guarded => {
                Ok(Err("the handler has lost its transaction".into()))
            }
        };

        let result = match handled {
            Ok(Ok(())) => self.commit(tx).await,
            Ok(Err(error)) => Err(self.roll_back(tx, error, settings.statement_timeout).await),
            Err(reason) => Err(self.roll_back(tx, reason, CANCELLED_PROBE_MAX).await),
        };
        self.release(borrowed, result).await
    }

    fn not_begun(&self, error: Error) -> HandlerError {
        let deferral = HandlerError::later(CONFLICT_DELAY, format!("cannot begin the transaction: {error}"));
        if is_fatal::<DB>(&error) {
            self.run.fail(error);
        } else {
            tracing::warn!(consumer = %self.run.queue.settings.consumer, "{deferral}");
        }
        deferral
    }

    /// Resolves when the handler must be cancelled, and gives the reason.
    async fn cancellation(&self) -> HandlerError {
        let settings = &self.run.queue.settings;
        let warning = async {
            sleep(settings.warn_after).await;
            self.warn(&format!("the handler is still running after {:?}", settings.warn_after));
            std::future::pending().await
        };

        tokio::select! {
            biased; // the handler's own fault comes first
            never = warning => never,
            () = sleep(settings.timeout) => format!("the handler exceeded its timeout of {:?}", settings.timeout).into(),
            () = self.run.reaches(Phase::Cancelling) => {
                self.warn("the shutdown's deadline has passed, so the handler is cancelled");
                HandlerError::later(Duration::ZERO, "the worker shut down before the handler returned")
            }
        }
    }

    /// Resolves when the handler's transaction is gone. The dispatcher reports an outage.
    async fn loss(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if matches!(Box::pin(self.run.queue.is_lost(self.lease)).await, Ok(true)) {
                return;
            }
        }
    }

    async fn commit(&mut self, mut tx: Transaction<'_, DB>) -> Result<(), HandlerError> {
        let settings = &self.run.queue.settings;
        if self.lease.version == Version::Guarded {
            let finish = DB::finish_sql(&settings.schema, &DB::literal(&self.lease.id));
            match within(settings.statement_timeout, DB::ask(&mut tx, finish)).await {
                Ok(true) => {}
                Ok(false) => self.warn("the handler committed by itself, so its writes were not atomic"),
                Err(error) if has_sqlstate(&error, &["PB014"]) => {
                    return Err(HandlerError::from(error).with(Outcome::Ended));
                }
                Err(error) if has_sqlstate(&error, &["25P02"]) => {
                    let error = "the handler ignored an error that aborted its transaction; hint: use a savepoint";
                    return Err(self.roll_back(tx, error.into(), settings.statement_timeout).await);
                }
                Err(error) => return Err(error.into()),
            }
        }

        within(settings.statement_timeout, tx.commit()).await?;
        self.is_connection_clean = true;
        Ok(())
    }

    /// The savepoint exists only in the transaction that the worker began, and works even if that is aborted.
    async fn roll_back(&mut self, mut tx: Transaction<'_, DB>, error: HandlerError, limit: Duration) -> HandlerError {
        if self.lease.version == Version::Guarded && !error.has_cause(DB::rolls_back) {
            match within(limit, DB::ask(&mut tx, "ROLLBACK TO SAVEPOINT postbox_handler".into())).await {
                Ok(_) => {}
                Err(probe) if DB::is_missing(&probe) => return error.with(Outcome::Ended),
                Err(_) => return error,
            }
        }

        self.is_connection_clean = within(limit, tx.rollback()).await.is_ok();
        error
    }

    /// If the handler has leaked a nested transaction, sqlx has ended only that one.
    async fn release(&self, mut borrowed: Borrowed<DB>, result: Result<(), HandlerError>) -> Result<(), HandlerError> {
        if borrowed.connection().is_in_transaction() {
            return result.and(Err("the handler left a nested transaction open".into()));
        }

        if self.is_connection_clean && self.reset(borrowed.connection()).await {
            borrowed.give_back();
        }
        result
    }

    /// Returns whether the session has its own settings again.
    async fn reset(&self, connection: &mut DB::Connection) -> bool {
        let Some(reset) = DB::RESET else { return true };
        within(self.run.queue.settings.statement_timeout, DB::ask(connection, reset.into())).await.is_ok()
    }

    /// Tries until the outcome is stored. Otherwise the event would run again, even if some of its writes have stayed.
    async fn record(&self, mut error: HandlerError) {
        let is_conflict = error.has_cause(|cause| has_sqlstate(cause, &["40001", "40P01"]) || DB::rolls_back(cause));
        if is_conflict && matches!(error.outcome(), Outcome::Failed | Outcome::Dead) {
            error = error.with(Outcome::Deferred(CONFLICT_DELAY));
        }
        if error.delay().is_none() {
            self.warn(&format!("the handler failed: {error}"));
        }

        let mut pause = IDLE_MIN;
        while let Err(problem) = self.run.queue.end(self.lease, &error).await {
            self.warn(&format!("could not record the failure yet: {problem}"));
            sleep(pause).await;
            pause = (pause * 2).min(RECONNECT_DELAY);
        }
    }

    fn warn(&self, message: &str) {
        let consumer = &self.run.queue.settings.consumer;
        let events = &self.lease.events;
        tracing::warn!(%consumer, first = %events[0].event_id, events = events.len(), "{message}");
    }
}
