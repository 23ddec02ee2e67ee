//! Flow control for one destination, as a state machine without a clock or I/O. `gate` does the waiting.
//!
//! - **Throttling.** Overload halves the concurrency, and at one request lengthens the gap between requests.
//! - **Suspension.** An unavailable destination gets one probe after each backoff.
//! - **Congestion.** The relay offers events in order, so a slow destination's backlog hides all events behind it. If
//!   the stream has other destinations, the backlog is held. Otherwise a *scan* hands each event back to the relay's
//!   in-memory queue once, which reveals events for other destinations without a write to the database.
//!
//! A *slot* is the right to have one request in flight. A *probe* is an event that is sent to find out whether a
//! suspended destination has recovered. A *held* event waits in the database, without using an attempt.

use postbox_engine::{SendError, SendErrorKind};
use std::time::Duration;
use tokio::time::Instant;

/// The shortest time that an event is held. The relay's jitter can double each backoff.
pub(super) const BACKOFF_MIN: Duration = Duration::from_secs(1);

/// The longest time that an event is held, unless `Retry-After` is longer.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// How long an event waits for a slot, and how long a destination must be full to count as congested. The wait fits
/// between the default `timeout` and the default `relay.send_timeout`.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);

/// How long other events are held while a probe is in flight.
const PROBE_WAIT: Duration = Duration::from_secs(5);

/// A destination that has accepted an event within this time is not considered down.
const RECENT: Duration = Duration::from_secs(10);

/// The first and the longest gap between the requests to an overloaded destination.
const GAP_MIN: Duration = Duration::from_millis(10);
const GAP_MAX: Duration = Duration::from_secs(1);

/// A destination that takes more than 200 events a second clears a backlog about as fast as holding would.
const SLOW_INTERVAL: Duration = Duration::from_millis(5);

/// Ends a scan whose first event does not return, as after a lost lease.
const SCAN_MAX: Duration = Duration::from_secs(1);

/// The factors by which a refusal lengthens the gap, and a success shortens it. They balance where a third of the
/// requests fail. A receiver that fails less often at any rate is therefore not paced.
const GAP_GROWTH: f64 = 1.5;
const GAP_DECAY: f64 = 0.8;

/// Keeps the backoff from overflowing. This many doublings of [`BACKOFF_MIN`] already exceed [`BACKOFF_MAX`].
const DOUBLINGS_MAX: u32 = 6;

/// What a finished request shows about its destination.
#[derive(Debug)]
pub(super) enum Signal {
    Accepted,
    /// The request failed, but the destination works.
    Answered,
    /// The destination may be at fault. With a `suspension`, other events get that error instead of a request.
    Failed {
        load: Load,
        /// Whether the failure counts in `Health::streak`, by which the sink recognizes an outage.
        extends_streak: bool,
        suspension: Option<SendError>,
    },
}

/// The evidence of overload in a failure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Load {
    Normal,
    /// A timeout or a gateway error.
    Unresponsive,
    /// 429 or 503.
    Refusing,
}

impl Signal {
    /// The part of this signal that throttles. It lets a URL's failure slow down its whole origin without suspending it.
    pub(super) fn load_only(&self) -> Signal {
        match *self {
            Signal::Failed { load, .. } => Signal::Failed { load, extends_streak: false, suspension: None },
            _ => Signal::Answered,
        }
    }
}

/// A destination's recent results.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    /// No request has finished yet.
    pub(super) is_new: bool,
    pub(super) accepted: u64,
    pub(super) accepted_recently: bool,
    /// The number of different events that have failed since the last success.
    pub(super) streak: u32,
    pub(super) failing_for: Duration,
}

/// The request slots from a destination's point of view.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    /// The slots of the whole sink.
    pub(super) slots: usize,
    /// The slots that this destination may use. At least one.
    pub(super) allowed: usize,
    /// The stream has other destinations.
    pub(super) is_shared: bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    /// The event has taken a slot.
    Send,
    Wait,
    /// The event goes to the end of the relay's in-memory queue.
    Requeue,
    Refuse(SendError),
}

#[derive(Default)]
pub(super) struct Flow {
    pub(super) in_flight: usize,
    pub(super) waiting: usize,
    /// The concurrency that the destination tolerates. `None` until it shows overload.
    window: Option<f64>,
    gap: Duration,
    started_at: Option<Instant>,
    /// When the destination was last throttled. Requests that were already in flight do not throttle it again.
    throttled_at: Option<Instant>,
    /// A moving average. `None` until a request has finished.
    latency: Option<Duration>,
    accepted: u64,
    /// When the latest accepted request began and ended.
    success: Option<Period>,
    streak: u32,
    failing_since: Option<Instant>,
    suspension: Option<Suspension>,
    /// The start and the latest moment of the current period without a free slot.
    full: Option<Period>,
    /// When the destination is expected to have received all of its held events.
    backlog_ends_at: Option<Instant>,
    /// The first event of the running scan.
    scan: Option<[u8; 16]>,
    /// When the latest scan began or ended.
    scanned_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Period {
    start: Instant,
    end: Instant,
}

struct Suspension {
    /// Requests that began earlier do not change the suspension.
    recorded_at: Instant,
    failures: u32,
    until: Instant,
    is_probing: bool,
    error: SendError,
}

impl Flow {
    /// Decides about an event that the relay has just offered. `timeout` bounds the duration of a probe.
    pub(super) fn arrive(&mut self, event: [u8; 16], share: Share, timeout: Duration, now: Instant) -> Decision {
        if let Some(error) = self.suspended(now) {
            return Decision::Refuse(error);
        }

        let is_free = self.waiting == 0 && self.can_start(share, now);
        // Taking the sink's last slot counts as full too, although the event itself does not have to wait.
        let takes_last_slot = self.in_flight + 1 >= share.slots && share.slots > 1;
        let is_full = !is_free || takes_last_slot;
        // A slot that is free only briefly does not end the full period. That takes `WAIT_MAX` without being full.
        let was_full = !self.has_slot(share) || self.full.is_some_and(|full| now - full.end < WAIT_MAX);
        if !was_full {
            self.full = None;
        }
        if is_full {
            let start = self.full.map_or(now, |full| full.start);
            self.full = Some(Period { start, end: now });
        }

        let since_scan = self.scanned_at.map_or(Duration::MAX, |at| now - at);
        let ends_scan = self.scan.is_some_and(|first| first == event || since_scan >= SCAN_MAX);
        if ends_scan {
            self.scan = None;
            self.scanned_at = Some(now);
        } else if self.is_congested(share, now) {
            // One event may wait in memory, ready for the next free slot. Those behind it are held.
            if share.is_shared && self.waiting > 0 {
                return self.hold(share, now);
            }
            // A running scan continues, but a new one starts no sooner than `WAIT_MAX` after the last.
            let may_scan = self.scan.is_some() || since_scan >= WAIT_MAX;
            if !share.is_shared && is_full && may_scan {
                return self.requeue(event, now);
            }
        }

        if is_free { self.start(timeout, now) } else { Decision::Wait }
    }

    /// Decides about the event that has waited longest.
    pub(super) fn resume(&mut self, share: Share, timeout: Duration, now: Instant) -> Decision {
        match self.suspended(now) {
            Some(error) => Decision::Refuse(error),
            None if self.can_start(share, now) => self.start(timeout, now),
            None => Decision::Wait,
        }
    }

    /// Decides about an event that has waited for [`WAIT_MAX`].
    pub(super) fn give_up(&mut self, event: [u8; 16], share: Share, now: Instant) -> Decision {
        self.extend_full_period(now);
        if share.is_shared { self.hold(share, now) } else { self.requeue(event, now) }
    }

    /// The earliest start of the next request, if the destination is paced.
    pub(super) fn gap_ends(&self) -> Option<Instant> {
        self.started_at.filter(|_| !self.gap.is_zero()).map(|at| at + self.gap)
    }

    /// Frees the slot of a request that has finished or was cancelled.
    pub(super) fn release(&mut self, share: Share, now: Instant) {
        if !self.has_slot(share) {
            self.extend_full_period(now);
        }
        self.in_flight -= 1;
    }

    /// Records the result of a request. Returns the remaining time if the destination is now suspended.
    pub(super) fn report(&mut self, began: Instant, signal: &Signal, share: Share, now: Instant) -> Option<Duration> {
        let elapsed = now - began;
        self.latency = Some(self.latency.map_or(elapsed, |average| (average * 3 + elapsed) / 4));

        let mut suspension = None;
        match signal {
            Signal::Accepted => self.accept(began, share, now),
            Signal::Answered => {}
            Signal::Failed { load, extends_streak, suspension: error } => {
                self.streak = self.streak.saturating_add(u32::from(*extends_streak));
                self.failing_since.get_or_insert(now);
                self.throttle(*load, began, share, now);
                suspension = error.as_ref();
            }
        }

        // A request that began after the suspension renews it with a longer backoff, or ends it if its signal has no
        // suspension.
        let is_up_to_date = self.suspension.as_ref().is_none_or(|known| known.recorded_at < began);
        if is_up_to_date {
            let failures = self.suspension.as_ref().map_or(0, |known| known.failures).saturating_add(1);
            self.suspension = suspension.map(|error| {
                let backoff = (BACKOFF_MIN * (1 << failures.min(DOUBLINGS_MAX))).min(BACKOFF_MAX);
                let until = now + error.retry_after.filter(|wait| !wait.is_zero()).unwrap_or(backoff);
                Suspension { recorded_at: now, failures, until, is_probing: false, error: error.clone() }
            });
        }

        self.suspension.as_ref().map(|known| known.until.saturating_duration_since(now))
    }

    /// The destination's results, for judging a request that began at `began`.
    pub(super) fn health(&self, began: Instant, now: Instant) -> Health {
        Health {
            is_new: self.latency.is_none(),
            accepted: self.accepted,
            accepted_recently: self.success.is_some_and(|success| success.end + RECENT > began),
            streak: self.streak,
            failing_for: self.failing_since.map_or(Duration::ZERO, |since| now - since),
        }
    }

    /// When the destination was last used, or when its suspension ends. A full table of gates evicts the earliest ones.
    pub(super) fn needed_until(&self) -> Option<Instant> {
        self.started_at.max(self.suspension.as_ref().map(|known| known.until))
    }

    fn accept(&mut self, began: Instant, share: Share, now: Instant) {
        // Pacing during an outage says nothing about the rate that the recovered destination takes. Decay alone never
        // reaches zero, so pacing also ends once the gap is well below its first value.
        let keeps_pace = self.health(began, now).accepted_recently && self.gap > GAP_MIN / 4;
        self.gap = if keeps_pace { self.gap.mul_f64(GAP_DECAY) } else { Duration::ZERO };
        if self.gap.is_zero() {
            // As in TCP, the window grows by about one for each full window of successes.
            self.window = self.window.map(|n| n + 1.0 / n).filter(|n| *n < share.slots as f64);
        }

        let start = self.success.map_or(began, |success| success.start.max(began));
        self.success = Some(Period { start, end: now });
        self.accepted += 1;
        self.streak = 0;
        self.failing_since = None;
    }

    fn throttle(&mut self, load: Load, began: Instant, share: Share, now: Instant) {
        // If a later request has succeeded meanwhile, only this event is slow.
        let was_overtaken = self.success.is_some_and(|success| success.start > began);
        let is_overload = load == Load::Refusing || (load == Load::Unresponsive && !was_overtaken);
        let is_already_throttled = self.throttled_at.is_some_and(|at| at > began);
        if !is_overload || is_already_throttled {
            return;
        }

        self.throttled_at = Some(now);
        let limit = self.limit(share);
        if limit == 1 && load == Load::Refusing {
            self.gap = self.gap.mul_f64(GAP_GROWTH).clamp(GAP_MIN, GAP_MAX);
        }
        self.window = Some((limit / 2).max(1) as f64);
    }

    fn limit(&self, share: Share) -> usize {
        self.window.map_or(share.allowed, |window| share.allowed.min(window as usize))
    }

    fn has_slot(&self, share: Share) -> bool {
        self.in_flight < self.limit(share)
    }

    fn can_start(&self, share: Share, now: Instant) -> bool {
        self.has_slot(share) && self.gap_ends().is_none_or(|at| at <= now)
    }

    fn extend_full_period(&mut self, now: Instant) {
        if let Some(full) = &mut self.full {
            full.end = now;
        }
    }

    fn start(&mut self, timeout: Duration, now: Instant) -> Decision {
        // After a suspension, this request is the probe, and other events are refused until it ends or times out.
        // `Unavailable` pauses the whole stream, and the relay then probes by itself, so such a suspension is dropped.
        self.suspension.take_if(|known| known.error.kind == SendErrorKind::Unavailable);
        if let Some(known) = &mut self.suspension {
            known.until = now + timeout;
            known.is_probing = true;
        }

        self.in_flight += 1;
        self.started_at = Some(now);
        Decision::Send
    }

    fn suspended(&self, now: Instant) -> Option<SendError> {
        let known = self.suspension.as_ref().filter(|known| known.until > now)?;
        let left = known.until - now;
        let wait = if known.is_probing { left.min(PROBE_WAIT) } else { left };
        Some(SendError { retry_after: Some(wait), ..known.error.clone() })
    }

    /// The expected time between two requests. Requests that hang have not contributed to the average yet.
    fn interval(&self, share: Share, now: Instant) -> Duration {
        let stalled = self.started_at.filter(|_| self.in_flight > 0).map(|at| now - at);
        let latency = self.latency.max(stalled).unwrap_or_default();
        latency.div_f64(self.limit(share) as f64).max(self.gap)
    }

    fn is_congested(&self, share: Share, now: Instant) -> bool {
        let has_stayed_full = self.full.is_some_and(|full| now - full.start >= WAIT_MAX);
        has_stayed_full && self.interval(share, now) >= SLOW_INTERVAL
    }

    /// Holds an event until its expected turn, so that the backlog returns at the rate that the destination takes.
    fn hold(&mut self, share: Share, now: Instant) -> Decision {
        let turn = self.backlog_ends_at.map_or(now, |at| at.max(now)) + self.interval(share, now);
        let turn = turn.min(now + BACKOFF_MAX * 2);
        self.backlog_ends_at = Some(turn);

        let message = "the receiver is slow and has no free request slot; the event waits without using an attempt";
        // Half of the time, because the relay's jitter adds up to the same again.
        let retry_after = Some(((turn - now) / 2).max(BACKOFF_MIN));
        Decision::Refuse(SendError { retry_after, ..SendError::new(SendErrorKind::PlaceUnavailable, message) })
    }

    /// Starts or continues a scan. The scan ends when its first event returns, which restores the order of the queue.
    fn requeue(&mut self, event: [u8; 16], now: Instant) -> Decision {
        if self.scan.is_none() {
            self.scan = Some(event);
            self.scanned_at = Some(now);
        }
        Decision::Requeue
    }
}

#[cfg(test)]
mod tests;
