//! The state that the dispatcher and the slots share during one run of a worker, and the phases of its shutdown.
//!
//! The dispatcher takes leases from the database, and adds them to `held`, which is unrelated to the relay's held events.
//! A slot takes one lease at a time from there, and runs the handler.

use super::failure_log::FailureLog;
use super::held::{Epoch, Held};
use super::permits::TransactionPermits;
use super::protocol::{Lease, QueueDatabase, is_missing};
use super::queue::Queue;
use super::wake::Wake;
use crate::DatabaseError;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// The time to record the cancelled handlers' outcomes and to leave the queue.
const CLEANUP_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Working,
    /// Running handlers may finish.
    Stopping,
    /// The handlers that still run are cancelled.
    Cancelling,
}

pub(super) struct Run<DB: QueueDatabase> {
    pub(super) queue: Queue<DB>,
    /// Limits the handlers' transactions, so that the pool keeps a connection free for heartbeats.
    pub(super) permits: TransactionPermits,
    /// Until then, no other worker can take this one's leases.
    pub(super) safe_until: watch::Sender<Instant>,
    /// Each slot subscribes to this channel while it applies a lease, so it is closed exactly when all slots are idle.
    pub(super) busy: watch::Sender<()>,
    pub(super) wake: Wake,
    /// The error with which the worker ends.
    pub(super) failure: OnceLock<DatabaseError>,
    held: Mutex<Held>,
    failure_log: Mutex<FailureLog>,
    added: Notify,
    phase: watch::Sender<Phase>,
}

impl<DB: QueueDatabase> Run<DB> {
    pub(super) fn new(queue: Queue<DB>, permits: TransactionPermits) -> Run<DB> {
        Run {
            failure_log: Mutex::new(FailureLog::new(&queue.settings.consumer)),
            queue,
            permits,
            safe_until: watch::Sender::new(Instant::now()),
            busy: watch::Sender::default(),
            wake: Wake::default(),
            failure: OnceLock::new(),
            held: Mutex::default(),
            added: Notify::new(),
            phase: watch::Sender::default(),
        }
    }

    pub(super) fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn failure_log(&self) -> MutexGuard<'_, FailureLog> {
        self.failure_log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, leases: Vec<Lease>, requested_in: Epoch) {
        self.held().add(leases, requested_in, Instant::now());
        self.added.notify_waiters();
    }

    pub(super) async fn next_lease(&self) -> Lease {
        loop {
            // Created before the check below, so that a lease that is added in between still wakes this slot.
            let added = self.added.notified();
            if self.is_stopping() {
                // Zero drops leases however briefly they have waited. The next call returns them to the queue.
                self.held().drop_waiting(Duration::ZERO, Instant::now());
            }
            if let Some(lease) = self.held().start(Instant::now()) {
                return lease;
            }
            added.await;
        }
    }

    /// For how long the leases are safe without another heartbeat.
    pub(super) fn safe_for(&self) -> Option<Duration> {
        self.safe_until.borrow().checked_duration_since(Instant::now())
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.phase.borrow() >= Phase::Stopping
    }

    pub(super) fn enter(&self, next: Phase) {
        self.phase.send_modify(|phase| *phase = next.max(*phase));
        self.wake.urgent.notify_one();
    }

    pub(super) async fn reaches(&self, wanted: Phase) {
        drop(self.phase.subscribe().wait_for(|phase| *phase >= wanted).await);
    }

    /// Stops the worker after a statement has failed.
    pub(super) fn fail(&self, error: ::sqlx::Error) {
        let action = format!("cannot take events of consumer {}", self.queue.settings.consumer);
        // A missing SQL routine means that the queue's schema needs a migration.
        let is_outdated = is_missing::<DB>(&error);
        let error = crate::sqlx::error_of(error);

        self.fail_with(if is_outdated { error.outdated(action, "queue") } else { error.context(action, "queue") });
    }

    /// Stops the worker. The error is logged too, because nobody may be waiting for a background task's result.
    pub(super) fn fail_with(&self, error: DatabaseError) {
        self.failure.get_or_init(|| {
            tracing::error!(%error, "the worker stops");
            error
        });
        self.enter(Phase::Stopping);
    }

    /// Runs the shutdown's timers, and returns when the worker must not wait any longer.
    pub(super) async fn shut_down_after(&self, stop: impl Future<Output = ()>) {
        tokio::select! {
            biased; // both begin the shutdown
            () = stop => self.enter(Phase::Stopping),
            () = self.reaches(Phase::Stopping) => {}
        }

        tokio::select! {
            biased; // both end the wait for the handlers
            () = tokio::time::sleep(self.queue.settings.shutdown_timeout) => {}
            () = self.stays_idle() => {}
        }
        self.enter(Phase::Cancelling);

        // Normally the dispatcher finishes during this sleep, and the caller then drops this future.
        tokio::time::sleep(CLEANUP_MAX).await;
        tracing::warn!("the database did not answer during the shutdown; the worker's leases will expire");
    }

    /// Resolves one statement timeout after the last handler, so that an outage cannot hold up a shutdown for ever.
    async fn stays_idle(&self) {
        loop {
            self.busy.closed().await;
            tokio::time::sleep(self.queue.settings.statement_timeout).await;
            if self.busy.is_closed() {
                return;
            }
        }
    }
}
