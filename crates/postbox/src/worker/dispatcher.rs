//! Takes leases for all of a worker's slots, and sends its heartbeats.
//!
//! One database call does both. It also reports the handlers that have succeeded without a transaction, and learns which
//! leases are lost. `pacing` decides when the next call is due.
//!
//! A *slot* runs one handler at a time. `run.held()` has the worker's leases, which are running or wait for a slot. Its list
//! `done` has those that succeeded without a transaction, until the database knows that.

use super::RECONNECT_DELAY;
use super::held::WAIT_MAX;
use super::pacing::{HEARTBEAT, Pacing};
use super::protocol::{
    INLINE_BYTES_MAX, QueueDatabase, Reply, Report, Request, Status, Warning, has_sqlstate, is_fatal, is_not_installed,
};
use super::run::{Phase, Run};
use super::unfinished::Unfinished;
use crate::DatabaseError;
use ::sqlx::Error;
use futures_util::FutureExt;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The most leases that one call of `dispatch_leases` may request.
const LEASES_MAX: usize = 10_000;
/// The SQLSTATE for a consumer that does not exist.
const UNKNOWN_CONSUMER: &str = "PB011";
/// How often a worker on MySQL looks for frozen workers.
const FROZEN_INTERVAL: Duration = Duration::from_secs(3);
/// How often a worker repeats in its log that it waits for the queue's migration.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// How long the worker runs: until it is told to stop, or until no event is due, as in tests and cron jobs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Until {
    Stopped,
    Empty,
}

/// The result of one turn of the dispatcher.
enum Step {
    /// The database sees no reason to call for this long, whether or not it has given leases.
    Quiet(Duration),
    Leased,
    Nothing,
}

pub(super) struct Dispatcher<'a, DB: QueueDatabase> {
    run: &'a Run<DB>,
    until: Until,
    answered_at: Instant,
    must_declare: bool,
    /// When the slow handlers were last reported.
    checked_at: Instant,
    /// When the worker last looked for frozen workers.
    swept_at: Option<Instant>,
    /// When the worker last logged that it waits for the queue's migration.
    reminded_at: Option<Instant>,
    /// The code and the subject of each warning in the database's previous list.
    warned: BTreeSet<(String, String)>,
}

impl<'a, DB: QueueDatabase> Dispatcher<'a, DB> {
    pub(super) fn new(run: &'a Run<DB>, until: Until) -> Dispatcher<'a, DB> {
        let now = Instant::now();
        Dispatcher {
            run,
            until,
            answered_at: now,
            must_declare: true,
            checked_at: now,
            swept_at: None,
            reminded_at: None,
            warned: BTreeSet::new(),
        }
    }

    /// Returns once the worker is stopping and holds no lease.
    pub(super) async fn work(mut self) {
        let run = self.run;
        let mut pacing = Pacing::new(run.queue.settings.poll_interval);

        while !run.is_stopping() || run.held().len() > 0 {
            run.failure_log().tick(Instant::now());

            // This step sees every lease that has committed so far.
            run.wake.committed.notified().now_or_never();
            let step = self.step().await;
            let is_quiet = matches!(step, Ok(Step::Quiet(_)));

            match step {
                Ok(Step::Quiet(wait)) => pacing.wait(wait),
                Ok(Step::Leased) => pacing.reset(),
                Ok(Step::Nothing) => pacing.found_nothing(self.answered_at.elapsed()),
                // Only a current queue has the routine `join_queue`.
                Err(error) if self.must_declare && is_not_installed::<DB>(&error) => {
                    self.report_missing_queue(error);
                    pacing.pause = RECONNECT_DELAY;
                }
                Err(error) => {
                    self.handle_error(error);
                    pacing.failed();
                }
            }

            tokio::select! {
                biased; // they all only end the wait
                () = run.wake.urgent.notified() => pacing.reset(),
                () = run.wake.committed.notified(), if !is_quiet => pacing.reset(),
                () = tokio::time::sleep(pacing.pause) => {}
            }
        }

        self.leave().await;
    }

    /// Reports the last completions in a call that requests no lease, and then leaves the queue.
    async fn leave(&mut self) {
        let has_completions = !self.run.held().done.is_empty();
        if has_completions && let Err(error) = self.call(0, false).await {
            tracing::warn!(%error, "could not report the last completions");
        }

        // The queue does not know a worker that has not declared its consumer.
        if self.must_declare {
            return;
        }

        // Leaving returns all leases except those still in `done`, whose handlers have already succeeded.
        let done = self.run.held().done.clone();
        if let Err(error) = self.run.queue.leave(&done).await {
            tracing::warn!(%error, "could not leave the queue; the worker's leases will expire");
        }
    }

    /// Calls the database if there is a reason to.
    async fn step(&mut self) -> Result<Step, Error> {
        let run = self.run;
        let now = Instant::now();
        let wait_max = if run.is_stopping() { Duration::ZERO } else { WAIT_MAX };
        let has_dropped = run.held().drop_waiting(wait_max, now);

        // The next call omits the dropped leases, which frees them for other workers. It requests none, because
        // it could get the same events back.
        let may_take = !has_dropped && !run.is_stopping();
        let wanted = if may_take { run.held().wanted(run.queue.settings.concurrency, now) } else { 0 };
        let is_heartbeat_due = now - self.answered_at >= HEARTBEAT;
        if wanted == 0 && !has_dropped && !is_heartbeat_due {
            return Ok(Step::Nothing);
        }

        // Only an idle worker asks whether the queue is drained, because finishing a lease can make further events due.
        let is_idle = may_take && run.held().len() == 0;
        let epoch = run.held().epoch();
        let reply = self.call(wanted.min(LEASES_MAX), self.until == Until::Empty && is_idle).await?;
        if reply.status.paused.is_some() {
            run.held().withdraw();
        }
        if reply.status.is_drained {
            self.end_drained(&reply.status);
        }

        let has_leases = !reply.leases.is_empty();
        if has_leases {
            run.add(reply.leases, epoch);
        }
        if run.held().has_withdrawn() {
            run.wake.urgent.notify_one();
        }

        let may_wait = run.wake.is_listening() && self.until == Until::Stopped && !run.is_stopping();
        Ok(match reply.status.wait_ms {
            Some(wait_ms) if may_wait => Step::Quiet(Duration::from_millis(wait_ms)),
            _ if has_leases => Step::Leased,
            _ => Step::Nothing,
        })
    }

    /// Ends a run until empty, and keeps the reason why it may leave events behind.
    fn end_drained(&self, status: &Status) {
        if let Some(text) = &status.obstacle {
            self.run.fail_with(Unfinished::Obstacle(text.clone()).into_error());
        } else if let Some(reason) = &status.paused {
            // The database has sent a warning about the pause, so this is not logged as an error.
            self.run.failure.get_or_init(|| Unfinished::Paused(reason.clone()).into_error());
        }
        self.run.enter(Phase::Stopping);
    }

    async fn call(&mut self, max: usize, until_empty: bool) -> Result<Reply, Error> {
        let run = self.run;
        if self.must_declare {
            run.queue.declare().await?;
            self.must_declare = false;
        }

        if self.swept_at.is_none_or(|at| at.elapsed() >= FROZEN_INTERVAL) {
            self.swept_at = Some(Instant::now());
            Box::pin(run.queue.end_frozen()).await?;
        }

        let began = Instant::now();
        let request = self.request(max, until_empty, began);
        let reply = Box::pin(run.queue.dispatch(&request)).await?;

        self.answered_at = Instant::now();
        // No other worker can take the leases before this time. The database renewed them after `began`, so it errs early.
        run.safe_until.send_replace(began + Duration::from_millis(reply.status.lease_ms));
        // Completions that were added during the call stay for the next one.
        run.held().done.drain(..request.report.done.len());
        run.held().lose(&reply.status.lost);

        if let Some(warnings) = &reply.status.warnings {
            self.log_new_warnings(warnings);
        }
        Ok(reply)
    }

    fn log_new_warnings(&mut self, warnings: &[Warning]) {
        let previous = std::mem::take(&mut self.warned);
        let consumer = &self.run.queue.settings.consumer;

        for Warning { code, subject, text, level } in warnings {
            let key = (code.clone(), subject.clone());
            match level.as_deref() {
                _ if previous.contains(&key) => {}
                Some("error") => tracing::error!(%consumer, %code, "{text}"),
                _ => tracing::warn!(%consumer, %code, "{text}"),
            }
            self.warned.insert(key);
        }
    }

    fn request(&mut self, max: usize, until_empty: bool, now: Instant) -> Request {
        let held = self.run.held();
        let mut report =
            Report { done: held.done.clone(), until_empty, inline_max: INLINE_BYTES_MAX, ..Report::default() };

        // Once per heartbeat, ask whether the worker still has the leases of its slow handlers, which are the watched ones.
        if now - self.checked_at >= HEARTBEAT {
            self.checked_at = now;
            report.with_transaction = held.watched(true);
            report.without_transaction = held.watched(false);
        }
        Request { held: held.to_json(now), max, report }
    }

    /// A run until empty must end, so it fails. Any other worker waits for the migration.
    fn report_missing_queue(&mut self, error: Error) {
        let cause = crate::sqlx::error_of(error);
        let consumer = &self.run.queue.settings.consumer;
        let problem = format!(
            "the queue is missing or older than the library ({cause}); hint: run `postbox migrate`{}, and see \
             \"Upgrading from 0.7.0\" in the changelog",
            DB::GRANT_HINT
        );

        if self.until == Until::Empty {
            let sqlstate = cause.sqlstate().map(String::from);
            let message = format!("cannot take events of consumer {consumer}: {problem}");
            self.run.fail_with(DatabaseError::new(sqlstate, message, cause));
        } else if self.reminded_at.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
            tracing::warn!(%consumer, "the worker waits, because {problem}");
            self.reminded_at = Some(Instant::now());
        }
    }

    fn handle_error(&mut self, error: Error) {
        let settings = &self.run.queue.settings;
        // The worker's own handlers may be using all connections, which is no outage.
        let is_pool_busy = matches!(error, Error::PoolTimedOut) && self.run.held().len() > 0;
        // A run until empty must end, so it gives up after an outage as long as the statement timeout.
        let is_overdue = self.until == Until::Empty && self.answered_at.elapsed() >= settings.statement_timeout;
        let is_removed = has_sqlstate(&error, &[UNKNOWN_CONSUMER]);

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
