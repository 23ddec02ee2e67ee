//! Diagnoses why a shard is not delivering events. The readiness check passes a [`Sample`] to the shard's [`History`]
//! every second. The history tracks how long each symptom has lasted, and returns a [`Problem`] once it persists. This
//! module does no I/O and reads no clock.
//!
//! A shard is a subset of a stream's aggregates, and a key is one aggregate. In the counters, `leading` means that this relay
//! holds the shard's lease, `claimed` counts the events read for sending, and `in_hand` those in flight. `paused` means that
//! the sink is unavailable, unlike an operator's `is_paused`. Held events cannot be published yet.

use postbox_engine::Snapshot;
#[cfg(doc)]
use postbox_engine::StreamCounters;
use postbox_sources::admin::StreamStatus;
use std::time::{Duration, Instant};

/// Shorter database and lease problems are not reported, because they end before an operator could act.
const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// How long a shard may make no progress, which allows for a slow sink.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest gap between two failures of one source outage: a backoff plus a connection timeout.
const FAILURE_GAP_MAX: Duration = Duration::from_secs(20);
/// Holding the lease this long without a failure ends a series of failures.
const LEASE_STABLE_AFTER: Duration = Duration::from_secs(10);
/// How long a rejection stays relevant when no event awaits a retry or waits behind a dead event.
const REJECTION_WINDOW: Duration = Duration::from_secs(60);

/// The current state of a shard, or of a whole stream if the counters come from [`StreamCounters::membership`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample<'a> {
    /// This relay's counters. `None` for a shard that it has never served.
    pub(crate) counters: Option<&'a Snapshot>,
    /// The status from the last database poll. `None` if that poll failed.
    pub(crate) status: Option<&'a StreamStatus>,
    /// The number of successful polls, which identifies `status`.
    pub(crate) poll: u64,
    /// The last poll failed or timed out.
    pub(crate) poll_failed: bool,
    /// The database refused the stream, which is waiting to retry.
    pub(crate) source_refused: bool,
    /// The number of sends that delivered events, over all shards of the stream.
    pub(crate) arrived: u64,
    /// An operator has paused the stream, so no delivery is expected.
    pub(crate) is_paused: bool,
}

/// Why events are not being delivered. Causes sort before their symptoms, and the smallest value is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Problem {
    /// The database refused the stream at startup. An operator must fix the cause.
    SourceRefused,
    /// A dead event has halted the stream.
    Halted,
    /// The source keeps failing: an outage, missing tables or privileges, an untrusted cursor, or repeated lease loss.
    SourceFailing,
    /// No relay holds the shard's lease.
    Unowned,
    /// The relay has not yet held the lease or seen another relay hold it.
    Starting,
    /// The sink cannot accept any events.
    SinkUnavailable,
    /// Events are in flight, but the sink does not respond.
    SinkUnresponsive,
    /// The sink rejects events of several keys and accepts none.
    SinkRejecting,
    /// Events are pending, but the relay does not claim them.
    Stalled,
    /// A heartbeat was not delivered in time.
    HeartbeatLate,
}

/// What the earlier samples of a shard have shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    previous: Snapshot,
    /// The relay has held the lease, or has been the standby of another relay.
    started: bool,
    /// The times of the first and the last failure in the current series of source failures.
    failing: Option<(Instant, Instant)>,
    rejected_at: Option<Instant>,
    /// The previous value of `Sample::arrived`.
    arrived: u64,
    source_refused_at: Option<Instant>,
    /// The outage count when the shard was last not waiting for the sink.
    outages: u64,
    /// The last poll that the stall check examined.
    poll: u64,
    /// The number of events claimed by that poll.
    claimed: u64,
    /// No event was claimed between that poll and the previous one.
    idle: bool,
    /// The last poll that did not show the shard as unowned.
    last_owned_poll: u64,
    stable: ConditionTimer,
    poll_failed: ConditionTimer,
    unowned: ConditionTimer,
    stuck: ConditionTimer,
    rejecting: ConditionTimer,
    stalled: ConditionTimer,
}

impl History {
    /// Records a sample and returns the current problem, if any. An idle stream, a standby relay and a single failing
    /// key all count as healthy.
    pub(crate) fn diagnose(&mut self, now: Instant, sample: Sample<'_>) -> Option<Problem> {
        let unowned = sample.status.is_some_and(|status| status.owner.is_none());
        if !unowned {
            self.last_owned_poll = sample.poll;
        }

        // Require two polls: one may fall in the middle of a handover, and the next can come after the grace period.
        let confirmed = sample.poll > self.last_owned_poll + 1;
        let Some(counters) = sample.counters else {
            return (self.unowned.update(now, unowned) >= GRACE_PERIOD && confirmed).then_some(Problem::Unowned);
        };

        let has_owner = sample.status.is_some() && !unowned;
        self.started |= counters.leading || has_owner;
        // A relay that holds the lease is itself the owner and reaches the database, whatever the last poll says.
        let unowned = self.unowned.update(now, unowned && !counters.leading) >= GRACE_PERIOD && confirmed;
        let poll_failed = self.poll_failed.update(now, sample.poll_failed && !counters.leading) >= GRACE_PERIOD;

        if sample.source_refused {
            self.source_refused_at = Some(now);
        }
        // Each retry clears the flag briefly. Keep reporting the problem during the retry.
        let source_refused =
            !counters.leading && self.source_refused_at.is_some_and(|at| now.duration_since(at) < GRACE_PERIOD);

        let problem = if source_refused {
            Some(Problem::SourceRefused)
        } else if self.source_fails(now, counters) || poll_failed {
            Some(Problem::SourceFailing)
        } else if unowned {
            Some(Problem::Unowned)
        } else if !self.started {
            Some(Problem::Starting)
        } else if sample.is_paused {
            // The time of an operator's pause must not count toward a timeout after the stream resumes.
            self.stuck = ConditionTimer::default();
            self.rejecting = ConditionTimer::default();
            self.stalled = ConditionTimer::default();
            None
        } else {
            // Both checks always run, because each must update its timers.
            self.check_sink(now, counters, &sample).or(self.check_stall(now, counters, &sample))
        };

        self.previous = counters.clone();
        problem
    }

    /// Whether source failures have recurred for the grace period, even if the lease was acquired between them.
    fn source_fails(&mut self, now: Instant, counters: &Snapshot) -> bool {
        let failed = counters.failures != self.previous.failures;
        let stable = self.stable.update(now, counters.leading && !failed) >= LEASE_STABLE_AFTER;

        if failed {
            self.failing = Some((self.failing.map_or(now, |(first, _)| first), now));
        } else if stable || self.failing.is_some_and(|(_, last)| now.duration_since(last) > FAILURE_GAP_MAX) {
            self.failing = None;
        }
        self.failing.is_some_and(|(first, last)| last.duration_since(first) >= GRACE_PERIOD)
    }

    fn check_sink(&mut self, now: Instant, counters: &Snapshot, sample: &Sample<'_>) -> Option<Problem> {
        let rejections = |counters: &Snapshot| counters.retried + counters.dead;
        if rejections(counters) != rejections(&self.previous) {
            self.rejected_at = Some(now);
        }

        // A rejection that pauses the stream is an outage, and does not count as a response about the event.
        let outage = counters.outages != self.previous.outages;
        let has_accepted = counters.accepted != self.previous.accepted;
        let has_rejected = self.rejected_at == Some(now) && !outage;
        let answered = has_accepted || has_rejected;
        let needs_answer = counters.in_hand > 0 || counters.paused || outage;
        let waits = needs_answer && !answered;
        if !waits {
            self.outages = counters.outages;
        }
        let stuck = self.stuck.update(now, waits) >= STALL_TIMEOUT;

        let recent = self.rejected_at.is_some_and(|at| now.duration_since(at) < REJECTION_WINDOW);
        // During a long backoff there are no new rejections, so the held events keep the problem visible.
        let held = sample.status.is_some_and(|status| status.retry + status.waiting > 0);
        // A delivery by any shard of the stream shows that the sink accepts events.
        let accepts = std::mem::replace(&mut self.arrived, sample.arrived) != sample.arrived;
        // `refused_keys` have failed since the last acknowledgement. One alone is no problem of the sink.
        let rejects = counters.leading && counters.refused_keys > 1 && (recent || held) && !accepts;
        let rejecting = self.rejecting.update(now, rejects) >= STALL_TIMEOUT;

        match (stuck, rejecting) {
            // An outage was counted during the wait. Without one, the sink has only been silent.
            (true, _) if counters.outages > self.outages => Some(Problem::SinkUnavailable),
            (true, _) => Some(Problem::SinkUnresponsive),
            // `waiting_keys` counts those of `refused_keys` whose destination is unavailable or rejects everything.
            (false, true) if counters.waiting_keys == counters.refused_keys => Some(Problem::SinkUnavailable),
            (false, true) => Some(Problem::SinkRejecting),
            (false, false) => None,
        }
    }

    /// Compares claims from one poll to the next, because an event that a poll saw pending may be claimed just after
    /// it.
    fn check_stall(&mut self, now: Instant, counters: &Snapshot, sample: &Sample<'_>) -> Option<Problem> {
        if sample.poll != self.poll {
            self.idle = counters.claimed == self.claimed;
            self.poll = sample.poll;
            self.claimed = counters.claimed;
        }

        // If all new events become held, the cursor advances although nothing is claimed.
        let advancing = |status: &StreamStatus| status.last_settled.is_some_and(|ago| ago < GRACE_PERIOD);
        let waits = sample.status.is_some_and(|status| status.pending > 0 && !advancing(status));
        let idle = self.idle && counters.claimed == self.claimed && counters.in_hand == 0;
        let stalled_for = self.stalled.update(now, waits && idle && counters.leading);
        (stalled_for >= STALL_TIMEOUT).then_some(Problem::Stalled)
    }
}

/// Measures how long a condition has been true without interruption.
#[derive(Clone, Copy, Debug, Default)]
struct ConditionTimer(Option<Instant>);

impl ConditionTimer {
    /// Records the condition, and returns how long it has been true. Returns zero if it is false.
    fn update(&mut self, now: Instant, condition: bool) -> Duration {
        self.0 = condition.then(|| self.0.unwrap_or(now));
        self.0.map_or(Duration::ZERO, |since| now.duration_since(since))
    }
}

#[cfg(test)]
mod tests;
