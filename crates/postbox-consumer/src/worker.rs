//! Workers take events from the reader (`group`) and run the handler in a transaction. They batch events of several
//! keys. When a batch fails, they retry its events one at a time, with backoff, and dead-letter those that keep
//! failing.

use crate::error::{ErrorKind, StaleFetch, message_of};
use crate::group::{Next, Shared};
use crate::session::Session;
use crate::{Consumer, Delivery, Error, Gap, Handler, Tx, dead_letters};
use futures_util::FutureExt;
use postbox::{EventId, InOrder};
use sqlx::PgPool;
use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub(crate) struct Worker<H> {
    pub(crate) consumer: Consumer,
    pub(crate) pool: PgPool,
    pub(crate) handler: H,
    pub(crate) shared: Arc<Shared>,
}

/// A worker's database session, reused until an error invalidates it.
type CachedSession = Option<Session>;

/// The longest delay between two attempts of an event.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The average delay between attempts during a database outage.
const OUTAGE_BACKOFF: Duration = Duration::from_secs(2);
/// A transaction that takes longer than this halves the next batch.
const SLOW_TRANSACTION: Duration = Duration::from_millis(300);
/// How long a worker stops batching after lock contention: 100 times the lock timeout of a batch.
const UNBATCHED_PERIOD: Duration = Duration::from_secs(10);
/// The timeout of the test write that confirms a database outage.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an event may lose its connection to a healthy database before that counts as a failed attempt.
const DISCONNECTS_MAX: u32 = 3;
/// The delay between checks whether a sequence gap has closed.
const GAP_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Added to `effect_timeout` on the client, so that the server's statement timeout fires first.
pub(crate) const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);
/// Consecutive transaction conflicts that are retried before they count as a failed attempt.
const CONFLICTS_MAX: u32 = 20;

/// Under [`Gap::Wait`], the event must wait for an earlier event of its aggregate.
#[derive(Debug, thiserror::Error)]
#[error("event {0} is waiting for an earlier event of its aggregate")]
pub(crate) struct SequenceGap(EventId);

/// The event counts of one transaction, added to the statistics after it commits.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) applied: u64,
    duplicates: u64,
}

/// Returns a uniformly random duration up to `ceiling` ("full jitter").
fn jitter(ceiling: Duration) -> Duration {
    // Keep only as many random bits as an f64 represents exactly.
    let random = RandomState::new().build_hasher().finish() >> (u64::BITS - f64::MANTISSA_DIGITS);
    ceiling.mul_f64(random as f64 / (1u64 << f64::MANTISSA_DIGITS) as f64)
}

/// What happens next to an event that failed.
enum Disposition {
    /// Retry the event at this time or later.
    RetryAt(Instant),
    /// The event was stored as a dead letter, so its key can continue.
    Dead,
    /// The database is unavailable. The attempt does not count.
    Outage,
}

/// Whether the session can be reused after `error`. Other errors may come from stale prepared statements, which a new
/// session avoids. Dropping the old session rolls it back immediately.
fn keeps_session(error: &Error) -> bool {
    is_contention(error) || error.is::<SequenceGap>()
}

fn is_contention(error: &Error) -> bool {
    matches!(ErrorKind::of(error), ErrorKind::Conflict | ErrorKind::Locked)
}

/// Converts a handler's panic into an error message.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(|text| &**text));
    format!("the handler panicked: {}", text.unwrap_or("no message"))
}

fn add(count: &AtomicU64, more: u64) {
    count.fetch_add(more, Relaxed);
}

impl<H: Handler> Worker<H> {
    pub(crate) async fn run(&self) {
        let mut cached = None;
        // The batch size adapts: fast events share a transaction, and slow events spread over the workers.
        let mut limit = 1;
        let mut unbatched_until = Instant::now();

        while let Some(events) = self.next(limit).await {
            let started_at = Instant::now();
            let all: Vec<&Delivery> = events.iter().collect();
            match self.apply_with_retries(&mut cached, &all).await {
                Ok(()) => self.shared.all_done(&events),
                Err(error) => {
                    if events.len() > 1 && is_contention(&error) {
                        let error = message_of(&error);
                        tracing::info!(%error, "lock contention in a batch, temporarily applying events one at a time");
                        unbatched_until = Instant::now() + UNBATCHED_PERIOD;
                    }
                    self.split_batch(&mut cached, events, error).await;
                }
            }

            limit = if started_at < unbatched_until {
                1
            } else if started_at.elapsed() < SLOW_TRANSACTION {
                (limit * 2).min(self.consumer.batch_max)
            } else {
                limit.div_ceil(2)
            };
        }

        if let Some(session) = cached {
            session.close().await;
        }
    }

    /// Waits for events, or returns `None` at shutdown. A worker listens only while idle, so that a notification wakes
    /// a worker that can take the events.
    async fn next(&self, limit: usize) -> Option<Vec<Delivery>> {
        loop {
            let mut woken = std::pin::pin!(self.shared.work.notified());
            woken.as_mut().enable(); // register before checking, so that no notification is missed
            match self.shared.next(limit) {
                Next::Work(events) => return Some(events),
                Next::Stop => return None,
                Next::Wait(None) => woken.await,
                Next::Wait(Some(until)) => {
                    let _ = tokio::time::timeout_at(until.into(), woken).await;
                }
            }
        }
    }

    /// Retries the events of a failed transaction, key by key.
    async fn split_batch(&self, cached: &mut CachedSession, events: Vec<Delivery>, error: Error) {
        let is_single = events.len() == 1; // `handle_failure` classifies the error of a single event
        let mut skip = !is_single && self.is_outage(&error).await;
        if skip {
            self.report_outage(&error);
        } else if !is_single {
            let error = message_of(&error);
            tracing::debug!(%error, events = events.len(), "batch failed, retrying its events one at a time");
        }

        let mut first_error = is_single.then_some(error);
        let mut events = events.into_iter().peekable();
        while let Some(first) = events.next() {
            let key = first.key;
            let mut run = VecDeque::from([first]);
            run.extend(std::iter::from_fn(|| events.next_if(|event| event.key == key)));
            skip |= self.apply_individually(cached, run, first_error.take(), skip).await;
        }
    }

    /// Applies one key's events in separate transactions, until an event has to wait. `first_error` is the result of an
    /// attempt already made for the first event. If `skip` is set, the events are requeued without an attempt. Returns
    /// `true` if the database is unavailable.
    async fn apply_individually(
        &self,
        cached: &mut CachedSession,
        mut run: VecDeque<Delivery>,
        mut first_error: Option<Error>,
        skip: bool,
    ) -> bool {
        let key = run[0].key;
        let mut until = None;
        let mut is_outage = skip;

        while !is_outage && let Some(event) = run.front_mut() {
            let result = match first_error.take() {
                Some(error) => Err(error),
                None => self.apply_with_retries(cached, &[event]).await,
            };
            if let Err(error) = result {
                match self.handle_failure(event, error).await {
                    Disposition::Dead => {}
                    Disposition::RetryAt(at) => {
                        until = Some(at);
                        break;
                    }
                    Disposition::Outage => {
                        is_outage = true;
                        break;
                    }
                }
            }

            let event = run.pop_front().expect("the loop condition found an event");
            self.shared.done(&event);
        }

        let awaits_gap = run.front().is_some_and(|event| event.awaits_gap);
        self.shared.release(key, run.into(), until, awaits_gap);
        is_outage
    }

    async fn handle_failure(&self, event: &mut Delivery, error: Error) -> Disposition {
        let kind = ErrorKind::of(&error);
        if self.is_outage(&error).await {
            self.report_outage(&error);
            return Disposition::Outage;
        }

        // The error looked like an outage, but the test write succeeded. A handler that always breaks its connection must
        // eventually use up its attempts.
        if kind == ErrorKind::Outage && event.disconnects < DISCONNECTS_MAX {
            event.disconnects += 1; // the cause may have been a brief outage
            return Disposition::RetryAt(Instant::now() + jitter(OUTAGE_BACKOFF));
        }

        // If waiting events fill the buffer, the missing event can never be read, so they must fail instead.
        if error.is::<SequenceGap>() && !self.shared.is_stuck() {
            if !event.awaits_gap {
                event.awaits_gap = true;
                let aggregate_type = &event.aggregate_type;
                let aggregate_id = &event.aggregate_id;
                let seq = event.aggregate_seq;
                tracing::warn!(
                    event_id = %event.id, aggregate_type, aggregate_id, seq,
                    "sequence gap, waiting for earlier events"
                );
            }
            return Disposition::RetryAt(Instant::now() + GAP_POLL_INTERVAL);
        }

        event.attempts += 1;
        add(&self.consumer.counts.retries, 1);
        // `Rejected` means that the handler returned `Reject`, which asks for a dead letter at once.
        let may_retry = kind != ErrorKind::Rejected && event.attempts < self.consumer.attempts_max;
        if may_retry {
            let error = message_of(&error);
            tracing::warn!(event_id = %event.id, attempts = event.attempts, %error, "event failed, will retry");
            let doublings = (event.attempts - 1).min(20); // the limit keeps the shift from overflowing
            let ceiling = self.consumer.backoff.saturating_mul(1 << doublings);
            return Disposition::RetryAt(Instant::now() + jitter(ceiling.min(BACKOFF_MAX)));
        }

        if let Err(error) = dead_letters::store(self, event, &error).await {
            if ErrorKind::of(&error) == ErrorKind::Outage {
                self.report_outage(&error);
                return Disposition::Outage;
            }
            tracing::warn!(event_id = %event.id, %error, "cannot store the dead letter, will retry");
            return Disposition::RetryAt(Instant::now() + BACKOFF_MAX);
        }

        add(&self.consumer.counts.dead, 1);
        let error = message_of(&error);
        tracing::warn!(event_id = %event.id, attempts = event.attempts, %error, "event stored as a dead letter");
        Disposition::Dead
    }

    /// Confirms an outage with a test write on a new connection. A handler that breaks its own session, or calls
    /// another database, can return the same errors while this database is healthy.
    pub(crate) async fn is_outage(&self, error: &Error) -> bool {
        if ErrorKind::of(error) != ErrorKind::Outage {
            return false;
        }

        let writes = async {
            let mut session = self.connect().await?;
            session.accept(postbox::Event::new("probe", "", "probe").id()).await?;
            session.roll_back().await?;
            session.close().await;
            Ok::<_, Error>(())
        };
        let is_writable = tokio::time::timeout(PROBE_TIMEOUT, writes).await.is_ok_and(|written| written.is_ok());
        !is_writable
    }

    fn report_outage(&self, error: &Error) {
        if self.shared.begin_outage(Instant::now() + OUTAGE_BACKOFF / 2 + jitter(OUTAGE_BACKOFF)) {
            tracing::warn!(error = %message_of(error), "database unavailable, pausing the consumer");
        }
    }

    /// Applies the events in one transaction. Retries a conflict only for a single event, because a batch would
    /// probably conflict again.
    async fn apply_with_retries(&self, cached: &mut CachedSession, events: &[&Delivery]) -> Result<(), Error> {
        let mut conflicts: u32 = 0;
        let mut is_reused = cached.is_some();

        loop {
            let may_retry_conflict = events.len() == 1 && conflicts < CONFLICTS_MAX;
            match self.attempt(cached, events).await {
                Ok(outcome) => {
                    add(&self.consumer.counts.applied, outcome.applied);
                    add(&self.consumer.counts.duplicates, outcome.duplicates);
                    if self.shared.end_outage() {
                        tracing::info!("database available again, resuming the consumer");
                    }
                    return Ok(());
                }
                // The server may have closed the cached session while it was idle. Retry once on a new session.
                Err(error) if ErrorKind::of(&error) == ErrorKind::Outage && is_reused => is_reused = false,
                Err(error) if ErrorKind::of(&error) == ErrorKind::Conflict && may_retry_conflict => {
                    conflicts += 1;
                    // The ceiling doubles from 2 ms to 128 ms.
                    tokio::time::sleep(jitter(Duration::from_millis(1 << conflicts.min(7)))).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Makes one attempt. A handler that panics or times out produces an error, and the worker survives.
    async fn attempt(&self, cached: &mut CachedSession, events: &[&Delivery]) -> Result<Outcome, Error> {
        // A session that was idle for long is replaced, because the network may have dropped it silently.
        let mut session = match cached.take() {
            Some(session) if session.is_fresh() => session,
            stale => {
                if let Some(session) = stale {
                    tokio::spawn(session.close());
                }
                self.connect().await?
            }
        };

        let timeout = self.consumer.effect_timeout;
        let attempt = AssertUnwindSafe(self.apply(&mut session, events)).catch_unwind();
        // The margin lets the server cancel the statement first, so that no abandoned statement keeps its locks.
        let outcome = match tokio::time::timeout(timeout.saturating_add(TIMEOUT_MARGIN), attempt).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(panic)) => Err(panic_message(&*panic).into()),
            Err(_) => {
                drop(session);
                *cached = Some(self.connect().await?); // if this fails, report an outage instead of a timeout
                return Err(format!("the handler exceeded effect_timeout ({timeout:?})").into());
            }
        };

        if outcome.as_ref().err().is_none_or(keeps_session) {
            *cached = Some(session);
        }
        outcome
    }

    async fn connect(&self) -> Result<Session, Error> {
        Ok(Session::open(&self.pool, &self.consumer.inbox, self.consumer.effect_timeout).await?)
    }

    async fn apply(&self, session: &mut Session, events: &[&Delivery]) -> Result<Outcome, Error> {
        let outcome = self.transaction(session, events).await;
        if outcome.as_ref().is_err_and(keeps_session) {
            session.roll_back().await?; // release the locks before waiting for the retry
        }
        outcome
    }

    /// Records the events in the inbox, runs the handler and commits.
    async fn transaction(&self, session: &mut Session, events: &[&Delivery]) -> Result<Outcome, Error> {
        // `numbered` is the policy for sequence gaps, or `None` if the consumer does not check sequence numbers.
        let outcome = match (self.consumer.numbered, events) {
            (None, [event]) => {
                // `accept` also begins the transaction, usually in the same round trip, and rolls it back for a duplicate.
                if !session.accept(event.id).await? {
                    return Ok(Outcome { applied: 0, duplicates: 1 });
                }
                self.handler.apply_all(session.tx(), events).await?;
                Outcome { applied: 1, duplicates: 0 }
            }
            _ => {
                // Batches can deadlock, so `begin_batch` sets a short lock timeout.
                match events {
                    [_] => session.begin().await?,
                    _ => session.begin_batch().await?,
                }
                self.apply_in(session.tx(), events).await?
            }
        };

        session.commit().await?;
        Ok(outcome)
    }

    /// Records the events in the inbox, and runs the handler for those that are not duplicates. Does not commit.
    pub(crate) async fn apply_in(&self, tx: &mut Tx<'_>, events: &[&Delivery]) -> Result<Outcome, Error> {
        let inbox = &self.consumer.inbox;
        let mut outcome = Outcome::default();

        let fresh: Vec<&Delivery> = match self.consumer.numbered {
            Some(gap) => self.in_order(tx, gap, events, &mut outcome).await?,
            None => {
                let ids: Vec<EventId> = events.iter().map(|event| event.id).collect();
                let mut fresh: HashSet<EventId> = inbox.accept_all(&mut *tx, &ids).await?.into_iter().collect();
                // Removing each id lets only the first copy through if the batch has an event twice.
                events.iter().copied().filter(|event| fresh.remove(&event.id)).collect()
            }
        };

        if !fresh.is_empty() {
            self.handler.apply_all(tx, &fresh).await?;
            outcome.applied += fresh.len() as u64;
        }
        outcome.duplicates = events.len() as u64 - outcome.applied;
        Ok(outcome)
    }

    /// Checks sequence numbers, handles gaps, and returns the events that remain to be applied.
    async fn in_order<'e>(
        &self,
        tx: &mut Tx<'_>,
        gap: Gap,
        events: &[&'e Delivery],
        outcome: &mut Outcome,
    ) -> Result<Vec<&'e Delivery>, Error> {
        let inbox = &self.consumer.inbox;
        let mut fresh = Vec::new();

        for event in events {
            let aggregate = (&*event.aggregate_type, &*event.aggregate_id);
            let accept = async |tx: &mut Tx<'_>| match event.aggregate_seq {
                Some(seq) => inbox.accept_in_order(tx, aggregate, seq, event.id).await,
                None => {
                    inbox.accept(tx, event.id).await.map(|new| if new { InOrder::Apply } else { InOrder::Duplicate })
                }
            };

            let mut verdict = accept(tx).await?;
            if verdict == InOrder::Gap {
                add(&self.consumer.counts.gaps, 1);
                match gap {
                    Gap::Wait => return Err(SequenceGap(event.id).into()),
                    Gap::Refuse => return Err(format!("sequence gap before event {}", event.id).into()),
                    Gap::Fetch => {
                        // Apply the events accepted so far before the fetched state replaces them.
                        let before = std::mem::take(&mut fresh);
                        if !before.is_empty() {
                            self.handler.apply_all(tx, &before).await?;
                            outcome.applied += before.len() as u64;
                        }

                        // The handler stores the aggregate's current state, and returns that state's sequence number. The
                        // event is then checked again, against that number.
                        let seq = self.handler.fetch(tx, event).await?;
                        let is_newer = inbox.accept_newer(&mut *tx, aggregate, seq).await?;
                        verdict = accept(tx).await?;
                        // Another transaction has closed the gap meanwhile, so the fetched state may have overwritten a
                        // newer one. `StaleFetch` counts as a conflict, which is rolled back and retried.
                        if !is_newer && verdict != InOrder::Gap {
                            return Err(StaleFetch.into());
                        }
                    }
                }
            }

            match verdict {
                InOrder::Apply => fresh.push(*event),
                InOrder::Duplicate => {}
                InOrder::Gap => {
                    return Err(format!("sequence gap before event {} remains after `Handler::fetch`", event.id).into());
                }
            }
        }
        Ok(fresh)
    }

    /// Retries the dead letters that `inbox_retry` has marked, and cleans up the inbox. Runs until dropped.
    pub(crate) async fn poll_dead_letters(&self) {
        let mut polls = 0;
        loop {
            if let Err(error) = dead_letters::retry_marked(self).await {
                tracing::debug!(error = %message_of(&error), "cannot retry dead letters");
            }
            if polls % dead_letters::POLLS_PER_CLEANUP == 0 {
                dead_letters::clean_up(self).await;
            }
            polls += 1;
            tokio::time::sleep(dead_letters::POLL_INTERVAL).await;
        }
    }
}
