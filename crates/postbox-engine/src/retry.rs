//! The retry policy: turns a send error into a `Retry` or `Dead` verdict, using capped exponential backoff with full
//! jitter.
//!
//! A *dead* event has failed permanently. Its *dead letter* is a copy that goes to another topic.

use crate::sink::summary;
use crate::{SendError, SendErrorKind, Verdict};
use std::sync::Arc;
use std::time::Duration;

/// Keeps the backoff's factor from overflowing. Even a base of 1 ms has grown to over four hours by then.
const DOUBLINGS_MAX: u32 = 24;

/// The retry policy of a stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Retry {
    /// Upper bound of the first backoff.
    pub base: Duration,
    /// Upper bound of every backoff.
    pub pause_max: Duration,
    /// Number of failed attempts, including the first, after which an event is dead. At least one.
    pub attempts_max: u32,
    /// An event is dead if it fails after this much total backoff. With `None`, only `attempts_max` applies. Backoff is
    /// counted instead of wall time, so that an outage or a stopped relay does not use up the limit.
    pub failing_max: Option<Duration>,
}

impl Default for Retry {
    /// 17 attempts over about 15 minutes on average. Most consumer outages end or are noticed within that time.
    fn default() -> Retry {
        Retry {
            base: Duration::from_millis(200),
            pause_max: Duration::from_secs(300),
            attempts_max: 17,
            failing_max: None,
        }
    }
}

impl Retry {
    /// The longest backoff during a source or sink outage, so that delivery resumes within seconds of recovery.
    pub(crate) const OUTAGE_PAUSE_MAX: Duration = Duration::from_secs(5);

    /// The backoff during an outage: [`Retry::pause`] capped at `OUTAGE_PAUSE_MAX`.
    pub(crate) fn outage_pause(&self, failures: u32, rng: &mut Rng) -> Duration {
        let pause_max = self.pause_max.min(Retry::OUTAGE_PAUSE_MAX);
        Retry { pause_max, ..self.clone() }.pause(failures, rng)
    }

    /// The backoff after `failures` consecutive failures (at least one), uniform between zero and
    /// `min(pause_max, base * 2^(failures - 1))`. This is "full jitter" from Marc Brooker, Exponential Backoff And
    /// Jitter, 2015.
    pub fn pause(&self, failures: u32, rng: &mut Rng) -> Duration {
        let doublings = failures.saturating_sub(1).min(DOUBLINGS_MAX);
        let ceiling = self.base.saturating_mul(1 << doublings).min(self.pause_max);
        ceiling.mul_f64(rng.unit())
    }

    /// The verdict for an event that failed with `error`, after `before` earlier attempts and `failing` total backoff.
    pub fn verdict(&self, before: u32, failing: Duration, error: &SendError, rng: &mut Rng) -> Verdict {
        let text: Arc<str> = error.message.as_str().into();
        // With these two kinds, the destination is or may be at fault instead of the event.
        let costs_attempt = !matches!(error.kind, SendErrorKind::PlaceUnavailable | SendErrorKind::Doubtful);
        let attempts = before + u32::from(costs_attempt);

        let is_out_of_attempts = costs_attempt && attempts >= self.attempts_max;
        if error.kind == SendErrorKind::Rejected || is_out_of_attempts {
            return Verdict::Dead { attempts, error: text };
        }
        if let Some(max) = self.failing_max.filter(|max| costs_attempt && failing >= *max) {
            // Logs and health reports show only the first line, so the note goes at the end of that line.
            let (first_line, rest) = text.split_at(summary(&text).len());
            let error = format!("{first_line} (retries exhausted: reached retry.failing_max of {max:?}){rest}").into();
            return Verdict::Dead { attempts, error };
        }

        // Events waiting for one destination would all be due at once, so spread them over up to twice the delay.
        let spread = if costs_attempt { 1.0 } else { 1.0 + rng.unit() };
        let backoff = self.pause(attempts, rng);
        let requested = error.retry_after.unwrap_or_default().mul_f64(spread);
        let after = backoff.max(requested);
        Verdict::Retry { after, attempts, error: text }
    }
}

/// Retries of dead letters. A letter is first sent in full, then without its payload, which may be what the sink
/// rejects.
impl Retry {
    /// Number of attempts after which a dead letter is sent without its payload.
    /// It is at least 1, so that the full letter is tried even if `attempts_max` is 1.
    pub(crate) fn bare_after(&self) -> u32 {
        self.attempts_max.max(2) - 1
    }

    /// Like [`Retry::verdict`], but a dead letter is always tried without its payload before it is given up. That form
    /// gets another `attempts_max` attempts.
    pub(crate) fn dead_letter_verdict(
        &self,
        before: u32,
        failing: Duration,
        error: &SendError,
        rng: &mut Rng,
    ) -> Verdict {
        let bare = self.bare_after();
        let retry = Retry { attempts_max: bare + self.attempts_max, ..self.clone() };

        match retry.verdict(before, failing, error, rng) {
            // The relay chooses the form by the number of attempts, so raising it to `bare` drops the payload from the
            // next one.
            Verdict::Dead { .. } if before < bare => {
                Verdict::Retry { after: self.pause(1, rng), attempts: bare, error: error.message.as_str().into() }
            }
            verdict => verdict,
        }
    }
}

/// A small seeded random generator (SplitMix64, Steele et al. 2014). It is the engine's only source of randomness.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// The same seed gives the same numbers.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// The next number: all 64 bits are random.
    #[expect(clippy::should_implement_trait, reason = "it never ends and is not iterated over")]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Uniform in 0 (inclusive) to 1 (exclusive).
    pub fn unit(&mut self) -> f64 {
        // An `f64` holds 53 bits exactly, so the result cannot round up to 1.
        (self.next() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Uniform in 0 to `below` (exclusive); zero for zero.
    pub fn below(&mut self, below: u64) -> u64 {
        // The upper half of the product scales the number into the range without a division.
        ((u128::from(self.next()) * u128::from(below)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_letter_is_finally_tried_without_its_payload() {
        let mut rng = Rng::new(7);
        let hour = Duration::from_secs(3_600);

        // `expected` has the attempts after each failure, and `None` when the letter is given up. A rejection or
        // `failing_max` skips ahead to `bare_after()`, which is 4 for a limit of 5.
        for (attempts_max, kind, failing, expected) in [
            (3, SendErrorKind::Failed, Duration::ZERO, &[Some(1), Some(2), Some(3), Some(4), None][..]),
            (5, SendErrorKind::Rejected, Duration::ZERO, &[Some(4), None]),
            (5, SendErrorKind::Failed, hour, &[Some(4), None]),
            (1, SendErrorKind::Failed, Duration::ZERO, &[Some(1), None]),
            (1, SendErrorKind::Rejected, Duration::ZERO, &[Some(1), None]),
        ] {
            let retry = Retry { attempts_max, failing_max: Some(hour), ..Retry::default() };
            let mut before = 0;

            for expected in expected {
                let attempts = match retry.dead_letter_verdict(before, failing, &SendError::new(kind, "no"), &mut rng) {
                    Verdict::Retry { attempts, .. } => Some(attempts),
                    _ => None,
                };

                assert_eq!(attempts, *expected, "{attempts_max} {kind:?} {failing:?}");
                assert!(attempts.is_some() || before >= retry.bare_after());
                before = attempts.unwrap_or_default();
            }
        }
    }

    /// Relays that lose their sink at the same time must not all retry at the same time.
    #[test]
    fn backoff_stays_jittered_in_a_long_outage() {
        let retry = Retry::default();
        let mut rng = Rng::new(7);

        for failures in [10, 100, u32::MAX] {
            let mut pauses: Vec<Duration> = (0..1_000).map(|_| retry.outage_pause(failures, &mut rng)).collect();
            pauses.sort();
            pauses.dedup();

            assert_eq!(pauses.len(), 1_000, "no two are the same");
            assert!(pauses[999] <= Retry::OUTAGE_PAUSE_MAX && pauses[999] > Retry::OUTAGE_PAUSE_MAX.mul_f64(0.99));
            // In a uniform distribution, the first quartile is near a quarter of the limit.
            assert!(
                pauses[250] > Retry::OUTAGE_PAUSE_MAX.mul_f64(0.2)
                    && pauses[250] < Retry::OUTAGE_PAUSE_MAX.mul_f64(0.3)
            );
        }
    }

    #[test]
    fn honours_retry_after_and_charges_no_attempt_for_an_outage() {
        let retry = Retry { attempts_max: 3, ..Retry::default() };
        let mut rng = Rng::new(7);
        let error = |kind| SendError { retry_after: Some(Duration::from_secs(600)), ..SendError::new(kind, "no") };

        for (kind, before, attempts) in [
            (SendErrorKind::Failed, 0, Some(1)),
            (SendErrorKind::Failed, 2, None),
            (SendErrorKind::Rejected, 0, None),
            (SendErrorKind::PlaceUnavailable, 0, Some(0)),
            (SendErrorKind::PlaceUnavailable, 7, Some(7)), // more than the limit, which was lowered
        ] {
            let seconds_max = if kind == SendErrorKind::PlaceUnavailable { 1_200 } else { 600 };
            match retry.verdict(before, Duration::ZERO, &error(kind), &mut rng) {
                Verdict::Dead { attempts: spent, .. } => assert_eq!((spent, attempts), (before + 1, None), "{kind:?}"),
                Verdict::Retry { after, attempts: spent, .. } => {
                    assert_eq!(Some(spent), attempts, "{kind:?} after {before}");
                    assert!((600..=seconds_max).contains(&after.as_secs()), "{kind:?}: {after:?}");
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn an_event_beyond_a_lowered_limit_dies_at_its_next_failure() {
        let lowered = Retry { attempts_max: 3, ..Retry::default() };
        let error = SendError::new(SendErrorKind::Failed, "no");

        let dead = Verdict::Dead { attempts: 8, error: "no".into() };
        assert_eq!(lowered.verdict(7, Duration::ZERO, &error, &mut Rng::new(7)), dead);
    }

    #[test]
    fn an_event_is_dead_after_failing_max() {
        let hour = Duration::from_secs(3_600);
        let mut rng = Rng::new(7);
        let retry = Retry { attempts_max: 1_000, failing_max: Some(hour), ..Retry::default() };
        let mut verdict = |failing, kind| retry.verdict(3, failing, &SendError::new(kind, "no"), &mut rng);

        assert!(matches!(verdict(hour - Duration::from_millis(1), SendErrorKind::Failed), Verdict::Retry { .. }));
        assert!(matches!(verdict(2 * hour, SendErrorKind::PlaceUnavailable), Verdict::Retry { attempts: 3, .. }));

        let Verdict::Dead { attempts: 4, error } = verdict(hour, SendErrorKind::Failed) else {
            panic!("expected a dead verdict")
        };
        assert!(error.starts_with("no (retries exhausted") && error.contains("retry.failing_max"), "{error}");
    }

    #[test]
    fn the_default_gives_up_after_about_15_minutes() {
        let retry = Retry::default();
        let mut rng = Rng::new(1);
        let runs = 2_000;

        let total_backoff = |rng: &mut Rng| (1..retry.attempts_max).map(|n| retry.pause(n, rng)).sum::<Duration>();
        let mean = (0..runs).map(|_| total_backoff(&mut rng)).sum::<Duration>() / runs;

        assert!((840..1_020).contains(&mean.as_secs()), "{mean:?}");
    }
}
