//! Takes leases for all of a worker's slots, and sends its heartbeats.

use super::held::WAIT_MAX;
use super::pacing::{HEARTBEAT, Pacing};
use super::protocol::{Lease, QueueDatabase, has_sqlstate, is_fatal};
use super::run::{Phase, Run};
use ::sqlx::Error;
use std::time::{Duration, Instant};

/// How often a worker on the queue's first version looks whether that has been migrated.
const MIGRATION_CHECK: Duration = Duration::from_secs(60);
/// The limit of `dispatch`.
const LEASES_MAX: usize = 10_000;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Until {
    Stopped,
    Empty,
}

pub(super) struct Dispatcher<'a, DB: QueueDatabase> {
    run: &'a Run<DB>,
    until: Until,
    answered_at: Instant,
    must_declare: bool,
    /// When `dispatch` was last found missing, unless it exists.
    missing_at: Option<Instant>,
}

impl<'a, DB: QueueDatabase> Dispatcher<'a, DB> {
    pub(super) fn new(run: &'a Run<DB>, until: Until) -> Dispatcher<'a, DB> {
        let must_declare = run.queue.settings.declaration.is_some();
        Dispatcher { run, until, answered_at: Instant::now(), must_declare, missing_at: None }
    }

    /// Returns once the worker is stopping and holds no lease.
    pub(super) async fn work(mut self) {
        let run = self.run;
        let mut pacing = Pacing::new(run.queue.settings.poll_interval);

        while !run.is_stopping() || run.held().len() > 0 {
            match self.step().await {
                Ok(true) => pacing.reset(),
                Ok(false) => pacing.found_nothing(self.answered_at.elapsed()),
                Err(error) => {
                    self.report(error);
                    pacing.failed();
                }
            }

            tokio::select! {
                biased; // both only end the wait
                () = run.wake.notified() => pacing.reset(),
                () = tokio::time::sleep(pacing.pause) => {}
            }
        }

        if self.missing_at.is_none()
            && let Err(error) = run.queue.leave().await
        {
            tracing::warn!(%error, "could not leave the queue; the worker's leases will expire");
        }
    }

    /// Calls the database if there is a reason to, and returns whether that gave any lease.
    async fn step(&mut self) -> Result<bool, Error> {
        let run = self.run;
        let now = Instant::now();
        let has_dropped = run.held().drop_waiting(if run.is_stopping() { Duration::ZERO } else { WAIT_MAX }, now);
        let may_take = !has_dropped && !run.is_stopping();
        let wanted = if may_take { run.held().wanted(run.queue.settings.concurrency, now) } else { 0 };
        if wanted == 0 && !has_dropped && now - self.answered_at < HEARTBEAT {
            return Ok(false);
        }

        let was_idle = may_take && run.held().len() == 0;
        let leases = self.take(wanted.min(LEASES_MAX)).await?;
        self.answered_at = Instant::now();
        if !leases.is_empty() {
            run.add(leases);
            return Ok(true);
        }

        if self.until == Until::Empty && was_idle && (self.missing_at.is_some() || run.queue.is_drained().await?) {
            run.enter(Phase::Stopping);
        }
        Ok(false)
    }

    async fn take(&mut self, wanted: usize) -> Result<Vec<Lease>, Error> {
        let run = self.run;
        if self.must_declare {
            run.queue.declare().await?;
            self.must_declare = false;
        }

        if self.missing_at.is_none_or(|at| at.elapsed() >= MIGRATION_CHECK) {
            let held = run.held().to_json(Instant::now());
            match run.queue.dispatch(&held, wanted).await {
                Err(error) if DB::is_missing(&error) => {}
                result => return result.inspect(|_| self.missing_at = None),
            }
            if self.missing_at.replace(Instant::now()).is_none() {
                tracing::warn!(
                    "the queue cannot notice a handler that ends its transaction; hint: run `postbox migrate`"
                );
            }
        }

        if wanted == 0 || run.held().len() >= run.queue.settings.concurrency {
            return Ok(Vec::new());
        }
        let leases = run.queue.take().await?;
        if !leases.is_empty() {
            run.wake.notify_one(); // further slots may be free
        }
        Ok(leases)
    }

    fn report(&mut self, error: Error) {
        let settings = &self.run.queue.settings;
        let is_pool_busy = matches!(error, Error::PoolTimedOut) && self.run.held().len() > 0;
        let is_overdue = self.until == Until::Empty && self.answered_at.elapsed() >= settings.statement_timeout;
        let is_removed = settings.declaration.is_some() && has_sqlstate(&error, &["PB011"]);

        if is_pool_busy {
            tracing::warn!(consumer = %settings.consumer, "no connection is free for the worker's heartbeat");
        } else if is_removed && !is_overdue {
            tracing::warn!(consumer = %settings.consumer, "the consumer was removed, so the worker declares it again");
            self.must_declare = true;
        } else if (is_fatal::<DB>(&error) || is_overdue) && self.run.failure.get().is_none() {
            self.run.fail(error);
        } else {
            tracing::warn!(consumer = %settings.consumer, %error, "the database is unavailable; the worker keeps trying");
        }
    }
}
