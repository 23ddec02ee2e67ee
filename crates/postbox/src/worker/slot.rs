//! Runs one lease after another: calls the handler, in a transaction or without one, and records the result.
//!
//! A slot is one such loop, and a worker has up to `concurrency` of them. The dispatcher supplies the leases. After a
//! handler fails, the *probe* rolls back to a savepoint, which shows whether the handler has ended the transaction itself.

use super::failure_log::{Entry, one_line};
use super::handlers::Handlers;
use super::protocol::{
    Checked, Failure, Kind, Lease, QueueDatabase, has_sqlstate, is_fatal, is_missing, rolls_back_transaction,
};
use super::queue::{Borrowed, within};
use super::run::{Phase, Run};
use super::{HandlerError, IDLE_MIN, RECONNECT_DELAY};
use ::sqlx::{AssertSqlSafe, Connection, Error, Transaction};
use futures_util::FutureExt;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// After this time, the dispatcher begins to ask whether a handler still has its lease.
const CHECK_AFTER: Duration = Duration::from_secs(2);
/// A cancelled handler may have left a statement running, behind which the probe would wait.
const CANCELLED_PROBE_MAX: Duration = Duration::from_secs(1);
/// PostgreSQL's SQLSTATE for a statement in an aborted transaction.
const IN_FAILED_TRANSACTION: &str = "25P02";
const PROBE: &str = "ROLLBACK TO SAVEPOINT postbox_handler";

pub(super) async fn work<DB: QueueDatabase>(run: &Run<DB>, handlers: &impl Handlers<DB>) -> Infallible {
    loop {
        let lease = run.next_lease().await;
        let has_transaction = handlers.has_transaction(&lease.events[0]);
        let mut attempt =
            Attempt { run, lease: &lease, has_transaction, is_connection_clean: false, is_pausing: false };

        // A shutdown waits while any slot is subscribed. Recording a failure is left out, because an outage can block it.
        let busy = run.busy.subscribe();
        let result = if has_transaction {
            Box::pin(attempt.run_in_transaction(handlers)).await
        } else {
            Box::pin(attempt.run_without_transaction(handlers)).await
        };
        drop(busy);

        let has_committed = has_transaction && result.is_ok();
        match result {
            // A commit has already recorded the success. Without a transaction, the dispatcher's next call reports it.
            Ok(()) if has_transaction => {}
            Ok(()) => run.held().done.push(lease.id.clone()),
            Err(error) => Box::pin(attempt.record_failure(error)).await,
        }
        if attempt.is_pausing {
            run.held().end_pause();
        }
        run.held().finish(&lease, Instant::now());

        let wake = if has_committed { &run.wake.committed } else { &run.wake.urgent };
        wake.notify_one();
    }
}

struct Attempt<'a, DB: QueueDatabase> {
    run: &'a Run<DB>,
    lease: &'a Lease,
    has_transaction: bool,
    /// Whether the server has confirmed the end of the transaction.
    is_connection_clean: bool,
    /// Whether the handler has asked for a pause.
    is_pausing: bool,
}

impl<DB: QueueDatabase> Attempt<'_, DB> {
    /// Runs a handler without a transaction. Only the heartbeats keep other workers from its aggregate.
    async fn run_without_transaction(&mut self, handlers: &impl Handlers<DB>) -> Result<(), HandlerError> {
        let events = &self.lease.events;
        // The calls were made when the events first arrived.
        if events.iter().all(|event| event.is_repeat) {
            return Ok(());
        }

        // The last heartbeat is too old, so another worker may have the lease. `expiry` then returns at once.
        if self.run.safe_for().is_none() {
            return Err(self.expiry().await);
        }

        let handling = AssertUnwindSafe(handlers.call(&self.run.queue.settings.consumer, None, events));
        let result = tokio::select! {
            biased; // a handler that has returned is not cancelled
            result = handling.catch_unwind() => result.unwrap_or_else(|panic| Err(HandlerError::of_panic(&*panic))),
            reason = self.cancellation() => Err(reason),
            reason = self.expiry() => Err(reason),
            () = self.loss() => Err("the handler has lost its lease".into()),
        };
        result.inspect_err(|error| self.notice_pause(error))
    }

    async fn run_in_transaction(&mut self, handlers: &impl Handlers<DB>) -> Result<(), HandlerError> {
        let run = self.run;
        let epoch = run.held().epoch();

        // The permits keep one of the pool's connections free of transactions, so that heartbeats can use it.
        let _permit = tokio::select! {
            biased; // only a slot that has to wait returns its lease
            permit = run.permits.acquire() => permit,
            () = run.reaches(Phase::Stopping) => {
                return Err(HandlerError::from("the worker has stopped").with(Kind::NotBegun));
            }
        };

        let settings = &run.queue.settings;
        let mut borrowed = self.run.queue.borrow().await.map_err(|error| self.not_begun(error))?;
        // A pause began while the slot waited for its connection.
        if run.held().epoch() != epoch {
            borrowed.give_back();
            return Err(HandlerError::from("a handler has paused the consumer").with(Kind::NotBegun));
        }

        let begin = DB::begin_sql(&settings.schema, &DB::literal(&self.lease.id));
        let begun = within(settings.statement_timeout, borrowed.connection().begin_with(AssertSqlSafe(begin))).await;
        let mut tx = begun.map_err(|error| self.not_begun(error))?;

        let handling = AssertUnwindSafe(handlers.call(&settings.consumer, Some(&mut tx), &self.lease.events));
        let handled = tokio::select! {
            biased; // a handler that has returned is not cancelled
            result = handling.catch_unwind() => Ok(result.unwrap_or_else(|panic| Err(HandlerError::of_panic(&*panic)))),
            reason = self.cancellation() => Err(reason),
            // The outer `Ok` gives the probe the full statement timeout. It must wait for a running statement, because the
            // handler may be writing outside its transaction.
            () = self.loss() => Ok(Err("the handler has lost its transaction".into())),
        };

        let result = match handled {
            Ok(Ok(())) => self.commit(tx).await,
            Ok(Err(error)) => {
                self.notice_pause(&error);
                Err(self.roll_back(tx, error, settings.statement_timeout).await)
            }
            Err(reason) => Err(self.roll_back(tx, reason, CANCELLED_PROBE_MAX).await),
        };
        self.release(borrowed, result).await
    }

    /// Keeps further leases from starting as soon as a handler asks for a pause. The database learns of that pause only
    /// after the rollback.
    fn notice_pause(&mut self, error: &HandlerError) {
        if error.is_pause() {
            self.is_pausing = true;
            self.run.held().begin_pause();
            self.run.wake.urgent.notify_one();
        }
    }

    /// Reports that the transaction could not begin, and returns the error that defers the lease.
    fn not_begun(&self, error: Error) -> HandlerError {
        let deferral = HandlerError::from(format!("cannot begin the transaction: {error}")).with(Kind::NotBegun);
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
                // `later` uses none of the event's attempts, unlike the timeout's plain error.
                HandlerError::later(Duration::ZERO, "the worker shut down before the handler returned")
            }
        }
    }

    /// Resolves when the database reports that the lease or its transaction is gone.
    async fn loss(&self) {
        sleep(CHECK_AFTER).await;

        let lost = self.run.held().watch(self.lease, self.has_transaction);
        _ = lost.await;
    }

    /// Resolves when another worker may take the lease.
    async fn expiry(&self) -> HandlerError {
        while let Some(time) = self.run.safe_for() {
            sleep(time).await;
        }

        let reason = "no heartbeat has reached the database in time, so the handler is cancelled";
        self.warn(reason);
        HandlerError::later(Duration::ZERO, reason)
    }

    async fn commit(&mut self, mut tx: Transaction<'_, DB>) -> Result<(), HandlerError> {
        let settings = &self.run.queue.settings;
        let finish = DB::finish_sql(&settings.schema, &DB::literal(&self.lease.id));
        match within(settings.statement_timeout, DB::query_after_handler(&mut tx, finish)).await {
            Ok(Checked::Rows(rows)) => {
                if !DB::is_true(&rows)? {
                    self.warn("the handler committed by itself, so its writes were not atomic");
                }
            }
            Ok(Checked::RolledBack(number)) => {
                let error =
                    format!("the handler ignored error {number}, with which the server rolled back its transaction");
                self.is_connection_clean = within(settings.statement_timeout, tx.rollback()).await.is_ok();
                return Err(HandlerError::from(error).with_rollback(number));
            }
            Err(error) if has_sqlstate(&error, &[IN_FAILED_TRANSACTION]) => {
                let error = "the handler ignored an error that aborted its transaction; hint: use a savepoint";
                return Err(self.roll_back(tx, error.into(), settings.statement_timeout).await);
            }
            Err(error) => return Err(error.into()),
        }

        within(settings.statement_timeout, tx.commit()).await?;
        self.is_connection_clean = true;
        Ok(())
    }

    /// Runs the probe and rolls back. The probe's savepoint exists only in the transaction that the worker began, and
    /// works even if that transaction is aborted.
    async fn roll_back(
        &mut self,
        mut tx: Transaction<'_, DB>,
        mut error: HandlerError,
        limit: Duration,
    ) -> HandlerError {
        // MySQL itself rolls back after a deadlock, for example. The probe would then wrongly blame the handler.
        let is_rolled_back = rolls_back_transaction(error.database_cause().map_or(0, DB::number));
        if !is_rolled_back {
            match within(limit, DB::query_after_handler(&mut tx, PROBE.into())).await {
                Ok(Checked::Rows(_)) => {}
                Ok(Checked::RolledBack(number)) => error = error.with_rollback(number),
                Err(probe) if is_missing::<DB>(&probe) => return error.with(Kind::Ended),
                // The connection's state is unknown, so `release` closes it.
                Err(_) => return error,
            }
        }

        self.is_connection_clean = within(limit, tx.rollback()).await.is_ok();
        error
    }

    /// Returns a clean connection to the pool, and closes any other. If the handler has leaked a nested transaction, sqlx
    /// has ended only that one, and the outer transaction is still open.
    async fn release(&self, mut borrowed: Borrowed<DB>, result: Result<(), HandlerError>) -> Result<(), HandlerError> {
        if borrowed.connection().is_in_transaction() {
            return result.and(Err("the handler left a nested transaction open".into()));
        }

        if self.is_connection_clean && self.reset(borrowed.connection()).await {
            borrowed.give_back();
        }
        result
    }

    /// Restores `autocommit`, which `begin_sql` changes on MySQL. Returns whether the session has its own settings again.
    async fn reset(&self, connection: &mut DB::Connection) -> bool {
        let Some(reset) = DB::RESET else { return true };
        within(self.run.queue.settings.statement_timeout, DB::query(connection, reset.into())).await.is_ok()
    }

    /// Tries until the outcome is stored. Otherwise the event would run again, even if some of its writes have stayed.
    async fn record_failure(&self, error: HandlerError) {
        let failure = Failure::of::<DB>(&error, self.has_transaction);
        let text = error.message();

        let mut pause = IDLE_MIN;
        let verdict = loop {
            match self.run.queue.fail(self.lease, &failure).await {
                Ok(verdict) => break verdict,
                Err(problem) => self.warn(&format!("the handler failed: {text}; cannot record that yet: {problem}")),
            }
            sleep(pause).await;
            pause = (pause * 2).min(RECONNECT_DELAY);
        };

        let is_dead = verdict.is_dead;
        // A plain deferral only postpones the events and uses no attempt, so it is not logged as a failure.
        if verdict.outcome == "deferred" && verdict.note.is_none() && !is_dead {
            return;
        }

        let message = match verdict.note {
            Some(note) => format!("{text}; {note}"),
            None if verdict.outcome == "ended" => format!("{text}; it ended its own transaction, so check its writes"),
            None => text,
        };
        let entry = Entry { events: &self.lease.events, message, location: error.location(), is_dead };
        self.run.failure_log().add(&entry, Instant::now());
    }

    fn warn(&self, message: &str) {
        let message = one_line(message);
        let consumer = &self.run.queue.settings.consumer;
        let events = &self.lease.events;
        tracing::warn!(%consumer, first = %events[0].event_id, events = events.len(), "{message}");
    }
}
