//! Circuit breakers for webhook receivers and URLs, checked before each request and updated after it.
//!
//! While a breaker is open, its events are deferred without a request, so they cannot occupy the request slots that
//! other receivers need. When the backoff expires, one event probes the target.

use postbox_engine::{SendError, SendErrorKind};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum backoff, unless `Retry-After` is longer. The relay's jitter can double an event's actual wait.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long other events are deferred while a probe is in flight.
pub(super) const PROBE_WAIT: Duration = Duration::from_secs(5);

/// The open breakers, keyed by target: an origin, or a URL without its query.
#[derive(Default)]
pub(super) struct CircuitBreakers(Mutex<HashMap<String, Outage>>);

struct Outage {
    /// When the last failure was recorded. Requests that began earlier do not change the breaker.
    recorded_at: Instant,
    failures: u32,
    /// No request is admitted before this time.
    until: Instant,
    probing: bool,
    last_error: String,
}

impl CircuitBreakers {
    /// Admits a request, or returns an error with the time to wait. The first request after the backoff is the probe,
    /// and keeps the others out for at most `probe_timeout`.
    pub(super) fn admit(&self, target: &str, probe_timeout: Duration) -> Result<(), SendError> {
        let mut breakers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(outage) = breakers.get_mut(target) else { return Ok(()) };
        let now = Instant::now();
        if outage.until <= now {
            (outage.until, outage.probing) = (now + probe_timeout, true);
            return Ok(());
        }
        let left = outage.until - now;
        Err(deferred(outage.last_error.clone(), if outage.probing { left.min(PROBE_WAIT) } else { left }))
    }

    /// Records the result of a request that started at `began`. Converts an outage to `PlaceUnavailable`, so that it
    /// does not pause the stream.
    ///
    /// `force_open` opens the breaker on any error, even one that uses an attempt. Timeouts need this, because further
    /// requests would also hang and fill the request slots.
    pub(super) fn record(
        &self,
        target: &str,
        began: Instant,
        result: Result<(), SendError>,
        force_open: bool,
    ) -> Result<(), SendError> {
        let mut breakers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_outage = matches!(&result, Err(error) if error.kind == SendErrorKind::Unavailable
            || error.kind == SendErrorKind::PlaceUnavailable && breakers.contains_key(target));
        let known = breakers.get(target).filter(|known| known.recorded_at >= began);
        let backoff = match (known, &result) {
            // This request was already in flight when the breaker opened.
            (Some(known), _) => known.until.saturating_duration_since(Instant::now()),
            (None, Err(error)) if is_outage || force_open => {
                let now = Instant::now();
                // Evict breakers that are no longer used.
                breakers.retain(|_, outage| outage.until + BACKOFF_MAX > now);
                let failures = breakers.get(target).map_or(0, |outage| outage.failures) + 1;
                let backoff = Duration::from_secs(1 << failures.min(6)).min(BACKOFF_MAX);
                let backoff = backoff.max(error.retry_after.unwrap_or_default());
                let last_error = error.message.clone();
                breakers.insert(
                    target.into(),
                    Outage { recorded_at: now, failures, until: now + backoff, probing: false, last_error },
                );
                backoff
            }
            (None, _) => {
                breakers.remove(target);
                return result;
            }
        };
        match result {
            Err(error) if is_outage => Err(deferred(error.message, backoff)),
            other => other,
        }
    }

    /// Closes the target's breaker.
    pub(super) fn close(&self, target: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(target);
    }
}

/// Builds an error that defers one event without using an attempt or pausing the stream.
pub(super) fn deferred(message: String, backoff: Duration) -> SendError {
    SendError { kind: SendErrorKind::PlaceUnavailable, message, retry_after: Some(backoff) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn outage(retry_after: Option<Duration>) -> Result<(), SendError> {
        Err(SendError { retry_after, ..SendError::new(SendErrorKind::Unavailable, "out") })
    }

    /// Returns the backoff of a deferred event, in seconds.
    fn backoff(result: Result<(), SendError>) -> u64 {
        let error = result.unwrap_err();
        assert_eq!((error.kind, &*error.message), (SendErrorKind::PlaceUnavailable, "out"));
        error.retry_after.unwrap().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn one_event_looks_again_and_the_pauses_grow_to_a_minute() {
        let breakers = CircuitBreakers::default();
        breakers.admit("a", SECOND).unwrap();
        for wanted in [2, 4, 8, 16, 32, 60, 60] {
            let began = Instant::now();
            tokio::time::sleep(SECOND).await;
            assert_eq!(backoff(breakers.record("a", began, outage(None), false)), wanted);
            assert_eq!(
                backoff(breakers.record("a", began, outage(None), false)),
                wanted,
                "concurrent failures count once"
            );
            breakers.record("a", began, Ok(()), false).unwrap();
            assert_eq!(backoff(breakers.admit("a", SECOND)), wanted);
            breakers.admit("b", SECOND).unwrap();
            tokio::time::sleep(Duration::from_secs(wanted)).await;
            breakers.admit("a", 20 * SECOND).unwrap();
            assert_eq!(backoff(breakers.admit("a", SECOND)), 5, "other events wait for the probe");
        }
        let began = Instant::now();
        assert_eq!(backoff(breakers.record("a", began, outage(Some(600 * SECOND)), false)), 600);
        tokio::time::sleep(SECOND).await;
        breakers.record("a", Instant::now(), Ok(()), false).unwrap();
        breakers.admit("a", SECOND).unwrap();
        assert_eq!(
            backoff(breakers.record("a", Instant::now(), outage(None), false)),
            2,
            "a success resets the backoff"
        );
        tokio::time::sleep(2 * SECOND).await;
        let unclear = Err(deferred("out".into(), SECOND));
        assert_eq!(backoff(breakers.record("a", Instant::now(), unclear, false)), 4, "the breaker stays open");
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_that_says_nothing_pauses_too_and_its_event_has_had_its_attempt() {
        let breakers = CircuitBreakers::default();
        let failed = || Err(SendError::new(SendErrorKind::Failed, "out"));
        assert_eq!(breakers.record("a", Instant::now(), failed(), true), failed());
        assert_eq!(backoff(breakers.admit("a", SECOND)), 2);
        tokio::time::sleep(SECOND).await;
        assert_eq!(breakers.record("a", Instant::now(), failed(), false), failed());
        breakers.admit("a", SECOND).expect("a response closes the breaker");
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_that_nobody_asks_for_is_forgotten() {
        let breakers = CircuitBreakers::default();
        for n in 0..1_000 {
            breakers.record(&n.to_string(), Instant::now(), outage(None), false).unwrap_err();
            tokio::time::sleep(SECOND).await;
        }
        let known = breakers.0.lock().unwrap().len();
        assert!((60..=70).contains(&known), "{known}");
    }
}
