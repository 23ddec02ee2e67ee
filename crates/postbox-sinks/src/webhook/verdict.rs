//! Decides what a failed request means for its event and for its destination.
//!
//! An event uses an attempt only if it fails again after its URL has accepted another event. An outage or a wrong
//! secret therefore makes no event dead. If the failure may be overload, this must happen ten times first.
//!
//! Such a repeated failure is a *strike* against the event. A *streak* counts the different events that have failed at a
//! URL since its last success.

use super::flow::{BACKOFF_MAX, BACKOFF_MIN, Health, Load, Signal};
use super::response::{Cause, Failure};
use postbox_engine::{SendError, SendErrorKind};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A throttled receiver refuses about a third of the requests, so a valid event rarely fails this often by chance.
const OVERLOAD_STRIKES: u32 = 10;

/// This many different events that fail in a row indicate an outage. Fewer may be a run of invalid events.
const OUTAGE_STREAK: u32 = 16;

/// The longest pause of the stream without `Retry-After`, so that delivery resumes within seconds of recovery.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Bounds the memory of [`FailedEvents`] to a few megabytes. A forgotten event only gets one more free retry.
const EVENTS_MAX: usize = 50_000;

/// The events that have failed, by a hash of their id and URL.
#[derive(Default)]
pub(super) struct FailedEvents(BTreeMap<u64, FailedEvent>);

struct FailedEvent {
    since: Instant,
    /// The URL's count of accepted events at this event's latest failure.
    accepted: u64,
    strikes: u32,
}

/// An event's failures, including the current one.
#[derive(Clone, Copy, Debug)]
pub(super) struct History {
    is_first: bool,
    /// The URL has accepted another event since this event's previous failure.
    is_strike: bool,
    strikes: u32,
    failing_for: Duration,
}

impl FailedEvents {
    /// Records a failure at a URL that has accepted `accepted` events so far.
    pub(super) fn record(&mut self, url: u64, event: [u8; 16], accepted: u64, now: Instant) -> History {
        let key = xxh3_64_with_seed(&event, url);
        let is_first = !self.0.contains_key(&key);
        if is_first && self.0.len() >= EVENTS_MAX {
            // The neighbour of a hash is a random entry. Evicting the oldest would forget every event of a long cycle.
            let neighbour = self.0.range(key..).chain(&self.0).map(|(key, _)| *key).next();
            self.0.remove(&neighbour.unwrap_or_default());
        }

        let known = self.0.entry(key).or_insert(FailedEvent { since: now, accepted, strikes: 0 });
        let is_strike = known.accepted < accepted;
        known.accepted = accepted;
        known.strikes = known.strikes.saturating_add(is_strike.into());
        History { is_first, is_strike, strikes: known.strikes, failing_for: now - known.since }
    }

    pub(super) fn forget(&mut self, url: u64, event: [u8; 16]) {
        self.0.remove(&xxh3_64_with_seed(&event, url));
    }
}

/// What is known about a failure besides the response.
pub(super) struct Context {
    pub(super) history: History,
    pub(super) health: Health,
    /// The destination is the sink's `url`, whose outage pauses the stream.
    pub(super) is_primary: bool,
}

/// Returns the error for the relay, and the signal for the destination.
///
/// `Signal::Answered` says that the destination works. `Signal::Failed` says that it may be at fault, and a `load` other
/// than `Normal` throttles it.
pub(super) fn judge(failure: &Failure, context: &Context) -> (SendError, Signal) {
    // `Rejected` fails the event for good, and `Failed` uses one of its attempts. The others use none: `PlaceUnavailable`
    // holds (delays) the event, `Unavailable` pauses the whole stream, and `Doubtful` does both.
    use SendErrorKind::{Doubtful, Failed, PlaceUnavailable, Rejected, Unavailable};
    let Context { history, health, is_primary } = *context;

    let error = |kind, wait: Option<Duration>| {
        let retry_after = wait.filter(|wait| !wait.is_zero()).max(failure.retry_after);
        SendError { kind, message: failure.text(), retry_after }
    };
    // Other events get this error without a request, so it omits the response body.
    let suspend = |kind| Some(SendError { kind, message: failure.message.clone(), retry_after: failure.retry_after });

    // An event with a new strike is retried soon. Otherwise, the backoff grows with the time that it has been failing.
    let is_collecting_strikes = history.is_strike && history.strikes < OVERLOAD_STRIKES;
    let backoff = if is_collecting_strikes { BACKOFF_MIN } else { history.failing_for.clamp(BACKOFF_MIN, BACKOFF_MAX) };
    let held = || error(PlaceUnavailable, Some(backoff));
    // The relay's own backoff is not enough, because a success at any other destination resets it.
    let paused = |kind| error(kind, Some(health.failing_for.min(PAUSE_MAX)));

    // `RateLimited` is 429, or 503 with `Retry-After`, and `Busy` is 503 without it. `Unresponsive` is a timeout, a broken
    // connection or a gateway error. After enough strikes, they no longer count as overload.
    let load = match failure.cause {
        Cause::RateLimited | Cause::Busy if history.strikes < OVERLOAD_STRIKES => Load::Refusing,
        Cause::Unresponsive if history.strikes < OVERLOAD_STRIKES => Load::Unresponsive,
        _ => Load::Normal,
    };
    // A throttled receiver refuses several events in a row between two successes.
    let extends_streak = history.is_first && (load != Load::Refusing || !health.accepted_recently);
    let failed = |suspension| Signal::Failed { load, extends_streak, suspension };
    let has_streak = health.streak + u32::from(extends_streak) >= OUTAGE_STREAK;
    let seems_down = has_streak || !health.accepted_recently;
    let is_event_at_fault = history.is_strike && load == Load::Normal;

    match failure.cause {
        // After a 413, the same body would fail again.
        Cause::TooLarge => (error(Rejected, None), Signal::Answered),
        // The event's own URL has a private address. A blocked primary is the configuration's fault, and is handled below.
        Cause::Blocked if !is_primary => (error(Failed, None), Signal::Answered),
        // No connection was made, so the event cannot be at fault.
        Cause::Unreachable if is_primary => (paused(Unavailable), failed(None)),
        Cause::Unreachable => (error(PlaceUnavailable, None), failed(suspend(PlaceUnavailable))),
        // The receiver has asked for a pause, which applies to all of its events.
        Cause::RateLimited if failure.retry_after.is_some_and(|wait| !wait.is_zero()) => {
            let kind = if is_primary { Unavailable } else { PlaceUnavailable };
            (error(kind, None), failed(suspend(kind)))
        }
        // The URL accepts other events, so its 410 is about this one.
        Cause::Gone if is_event_at_fault => (error(Rejected, None), Signal::Answered),
        // An endpoint may stay gone for good, so even the primary must not pause the other destinations.
        Cause::Gone => (held(), failed(suspend(PlaceUnavailable))),
        cause if is_event_at_fault && cause != Cause::RateLimited => (error(Failed, None), Signal::Answered),
        // A status such as 400 or 422 never counts as an outage, because a run of invalid events must not delay a valid one.
        Cause::Refused => (held(), Signal::Answered),
        // `Misconfigured` is a redirect, or a status such as 401 or 404. Only at the primary can it count as an outage.
        Cause::Misconfigured if !is_primary => (held(), Signal::Answered),
        cause if is_primary && seems_down => {
            // The event may have caused the other failures. `Doubtful` also holds it, so that it blocks only its own
            // aggregate.
            let kind = if matches!(cause, Cause::RateLimited | Cause::Busy) { Unavailable } else { Doubtful };
            (paused(kind), failed(None))
        }
        // It is not yet clear who is at fault. The destination is suspended only after a whole streak.
        _ => (held(), failed(suspend(PlaceUnavailable).filter(|_| has_streak))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kinds of one event's repeated failures, with `between` accepted events before each.
    fn kinds(cause: Cause, is_primary: bool, between: u64) -> Vec<SendErrorKind> {
        let mut events = FailedEvents::default();
        let fail = |n| {
            let health = Health { accepted: 1 + n * between, accepted_recently: true, ..Health::default() };
            let history = events.record(1, [1; 16], health.accepted, Instant::now());
            judge(&Failure::new(cause, "no".into()), &Context { history, health, is_primary }).0.kind
        };
        (0..30).map(fail).collect()
    }

    #[test]
    fn an_attempt_needs_an_accepted_event_between_two_failures() {
        let uses_attempt = |kind: &SendErrorKind| matches!(kind, SendErrorKind::Failed | SendErrorKind::Rejected);
        // `free_failures` is the number of failures before the first one that uses an attempt. With `None`, none ever does.
        for (cause, free_failures) in [
            (Cause::Refused, Some(1)),
            (Cause::Misconfigured, Some(1)),
            (Cause::ServerError, Some(1)),
            (Cause::Gone, Some(1)),
            (Cause::Busy, Some(10)),
            (Cause::Unresponsive, Some(10)),
            (Cause::RateLimited, None),
            (Cause::Unreachable, None),
        ] {
            for is_primary in [true, false] {
                assert_eq!(kinds(cause, is_primary, 1).iter().position(uses_attempt), free_failures, "{cause:?}");
                assert_eq!(kinds(cause, is_primary, 0).iter().position(uses_attempt), None, "{cause:?}");
            }
        }
    }

    #[test]
    fn memory_is_bounded_and_a_long_cycle_of_events_still_gets_strikes() {
        let mut events = FailedEvents::default();
        let now = Instant::now();
        let mut strikes = |accepted| {
            let ids = (0..EVENTS_MAX as u128 * 3 / 2).map(u128::to_be_bytes);
            ids.filter(|id| events.record(1, *id, accepted, now).is_strike).count()
        };

        assert_eq!(strikes(0), 0);
        // The cycle is longer than the memory, so evicting the oldest entry would give no strike at all.
        assert!(strikes(1) > EVENTS_MAX / 4);
        assert_eq!(events.0.len(), EVENTS_MAX);
    }
}
