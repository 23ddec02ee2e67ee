//! Decides when the reader polls, without I/O. A wrong decision only delays an event: polls are at most 1 s apart.
//!
//! The reader sleeps until a writer notifies it, and polls again only while writers may skip their notification, or an
//! id has been drawn whose event it has not seen. While events arrive without a break, it tells all writers to skip
//! `NOTIFY`, and polls at a fixed interval. No notification makes it poll sooner than one interval after it has found events.
//!
//! The wake lease is a time, stored in the sequence `wake`, before which the outbox's insert trigger skips `NOTIFY`. An
//! id is drawn when an insert takes it from the id sequence, which shows before the commit. A peek is a cheap
//! substitute for a poll: it reads only those two sequences.

use std::time::{Duration, Instant};

/// The default of `source.poll_interval`.
pub(super) const INTERVAL: Duration = Duration::from_millis(5);
/// Many readers together poll no more often than this.
const INTERVAL_PER_READER: Duration = Duration::from_millis(1);
/// Under load, the interval is at least this multiple of a response's extra time, which leaves a saturated server to
/// its writers.
const SLOWDOWN_FACTOR: u32 = 16;
/// Neither many readers nor a slow server stretch a shorter configured interval beyond this.
const INTERVAL_MAX: Duration = Duration::from_millis(64);

/// The shortest pause of a listening reader that is not busy, unless its interval is longer, or below half of this.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest pause while an event may come without a notification.
const PAUSE_AWAKE: Duration = Duration::from_millis(260);
/// The longest pause. Its poll finds what a rolled back or lost notification has hidden.
const PAUSE_ASLEEP: Duration = Duration::from_secs(1);
/// After this time, an unseen id is taken for a rollback, and writers are expected to notify again.
const UNSEEN_FOR: Duration = Duration::from_secs(3);

/// The outbox is busy once polls have seen writes for this long without a break.
const BUSY_AFTER: Duration = Duration::from_millis(300);
/// A break is a time without writes of this many intervals, so that the reader's own pause of two intervals is none.
const BREAK_INTERVALS: f64 = 2.4;
/// The shortest break.
const BREAK_MIN: Duration = Duration::from_millis(40);

/// The duration of the wake lease. After a relay crashes, writers skip `NOTIFY` for at most this long.
pub(super) const WAKE_LEASE: Duration = Duration::from_secs(5);
/// How often a busy reader extends the wake lease.
const WAKE_RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// What to do with the wake lease before the next poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WakeAction {
    None,
    /// Extend the wake lease, so that writers skip `NOTIFY`.
    Hold,
    /// End the wake lease, so that writers notify again.
    Release,
}

/// What a poll or a peek has seen.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    /// Ids that were drawn since the last poll.
    pub(super) drawn: u64,
    /// Events that the poll found.
    pub(super) events: u64,
    /// Whether writers skip `NOTIFY` now: for 20 ms after two of them have notified in that time, and during a wake lease.
    pub(super) writers_skip: bool,
    /// The poll's response time. `None` for a peek.
    pub(super) took: Option<Duration>,
}

/// The server's response times, which show whether it is saturated.
#[derive(Debug)]
struct ResponseTimes {
    last_two: [Duration; 2],
    fastest: Duration,
}

impl ResponseTimes {
    fn record(&mut self, took: Duration) {
        self.last_two = [self.last_two[1], took];
        self.fastest = self.fastest.min(took);
    }

    /// How much longer than its best the server takes now. Of the last two responses the shorter one counts, because
    /// one may be an outlier.
    fn extra(&self) -> Duration {
        self.last_two[0].min(self.last_two[1]).saturating_sub(self.fastest)
    }
}

/// The ids that were drawn and whose events have not appeared. Their transactions still run, or have rolled back.
#[derive(Debug)]
struct UnseenIds {
    count: u64,
    grew_at: Instant,
}

impl UnseenIds {
    fn record(&mut self, now: Instant, seen: Observation) {
        if seen.drawn > seen.events {
            self.grew_at = now;
        }

        self.count = self.count.saturating_add(seen.drawn).saturating_sub(seen.events);
        if now - self.grew_at > UNSEEN_FOR {
            self.count = 0;
        }
    }
}

/// What recent polls have seen, from which the time of the next one follows.
#[derive(Debug)]
pub(super) struct PollPacer {
    interval: Duration,
    responses: ResponseTimes,
    unseen: UnseenIds,
    polled_at: Option<Instant>,

    /// When a poll last saw writes.
    written_at: Instant,
    /// When a poll last found events.
    found_at: Option<Instant>,
    /// When a poll first saw writes after the last break.
    written_since: Option<Instant>,

    /// Whether writers skipped `NOTIFY` at the last poll or peek.
    writers_skip: bool,
    /// Whether a notification has come since the last poll.
    is_notified: bool,
    /// When a poll last found writes that nothing had announced, as from a role with `postbox.wake = off`.
    unannounced_at: Option<Instant>,
    wake_renewed_at: Option<Instant>,
}

impl PollPacer {
    /// Starts with one unseen id, because a writer may already be in its transaction.
    pub(super) fn new(now: Instant, interval: Duration) -> PollPacer {
        PollPacer {
            interval,
            responses: ResponseTimes { last_two: [Duration::ZERO; 2], fastest: Duration::MAX },
            unseen: UnseenIds { count: 1, grew_at: now },
            polled_at: None,
            written_at: now,
            found_at: None,
            written_since: None,
            writers_skip: false,
            is_notified: true,
            unannounced_at: None,
            wake_renewed_at: None,
        }
    }

    fn is_busy(&self) -> bool {
        self.written_since.is_some_and(|since| self.written_at - since >= BUSY_AFTER)
    }

    /// The configured interval, which a saturated server stretches while the outbox is busy.
    fn current_interval(&self) -> Duration {
        let slowdown = if self.is_busy() { self.responses.extra() * SLOWDOWN_FACTOR } else { Duration::ZERO };
        slowdown.min(INTERVAL_MAX).max(self.interval)
    }

    /// The time before which a notification causes no poll. Events that follow each other closely then share one.
    pub(super) fn earliest_poll(&self) -> Option<Instant> {
        self.found_at.map(|at| at + self.interval)
    }

    /// Whether an unchanged id sequence would show that there is nothing to read.
    pub(super) fn may_peek(&self, now: Instant) -> bool {
        !self.is_busy() && self.unseen.count == 0 && self.polled_at.is_some_and(|at| now - at < PAUSE_ASLEEP)
    }

    pub(super) fn notified(&mut self) {
        self.is_notified = true;
    }

    /// Records what a poll or a peek has seen, and returns what to do with the wake lease. `now` is the start of that
    /// poll or peek.
    pub(super) fn observe(&mut self, now: Instant, seen: Observation) -> WakeAction {
        let is_break = now - self.written_at >= self.current_interval().mul_f64(BREAK_INTERVALS).max(BREAK_MIN);

        if let Some(took) = seen.took {
            self.responses.record(took);
            self.polled_at = Some(now);
        }
        if seen.events > 0 {
            self.found_at = Some(now);
        }
        self.unseen.record(now, seen);

        let is_announced = std::mem::take(&mut self.is_notified) || self.writers_skip || seen.writers_skip;
        if seen.drawn > 0 && seen.events > 0 && !is_announced {
            self.unannounced_at = Some(now);
        }

        let has_writes = seen.drawn > 0 || seen.events > 0;
        self.writers_skip = seen.writers_skip;

        if is_break {
            self.written_since = None;
            self.wake_renewed_at = None;
        }
        if !has_writes {
            return if is_break && seen.writers_skip { WakeAction::Release } else { WakeAction::None };
        }

        self.written_at = now;
        self.written_since.get_or_insert(now);
        if self.is_busy() && self.wake_renewed_at.is_none_or(|at| now - at >= WAKE_RENEW_INTERVAL) {
            self.wake_renewed_at = Some(now);
            return WakeAction::Hold;
        }
        WakeAction::None
    }

    /// The time from `now`, the start of the last poll, to the next one. `readers` poll this outbox together.
    /// `is_listening` says whether the reader can rely on notifications.
    pub(super) fn pause(&self, now: Instant, readers: u32, is_listening: bool) -> Duration {
        let interval = (INTERVAL_PER_READER * readers).min(INTERVAL_MAX).max(self.current_interval());
        if self.is_busy() {
            return interval;
        }

        let quiet = now - self.written_at;
        let has_silent_writers = self.unannounced_at.is_some_and(|at| now - at < UNSEEN_FOR);
        // Without reliable notifications, back off as the quiet time grows. While writers skip `NOTIFY`, use the
        // shortest pause. An unseen id may commit without a notification, so back off from when it was drawn. Otherwise
        // the next writer notifies, and the poll is only a fallback.
        let pause = if !is_listening || has_silent_writers {
            (quiet / 2).min(PAUSE_AWAKE)
        } else if self.writers_skip {
            Duration::ZERO
        } else if self.unseen.count > 0 {
            (now - self.unseen.grew_at).min(PAUSE_AWAKE)
        } else {
            quiet.clamp(PAUSE_AWAKE, PAUSE_ASLEEP)
        };

        let shortest = if is_listening { PAUSE_MIN.clamp(interval, 2 * interval) } else { 2 * interval };
        pause.max(shortest)
    }
}

#[cfg(test)]
mod tests;
