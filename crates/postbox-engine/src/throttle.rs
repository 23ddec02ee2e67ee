//! Limits that an operator sets on a stream to protect its destination: concurrent sends, and events per second.
//!
//! A *stream* delivers one outbox to one sink, and a *shard* is a subset of its aggregates.

use crate::Limits;
use std::time::Duration;
use tokio::time::Instant;

/// The burst size of the rate limit, as a time. It caps both a batch and the credit that an idle stream builds up, and is
/// long enough to make up for late timers.
const BURST: Duration = Duration::from_millis(20);

/// A stream's limits on sending. The default has none beyond the sink's own [`Limits`].
///
/// ```
/// let mut throttle = postbox_engine::Throttle::default();
/// throttle.concurrency = Some(4);
/// throttle.rate_max = Some(100.0);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Throttle {
    /// Maximum concurrent sends. Zero counts as one.
    pub concurrency: Option<usize>,
    /// Maximum events per second, including retries. Must be positive.
    pub rate_max: Option<f64>,
}

impl Throttle {
    /// The part of one shard. Each shard keeps to its part, so the limits hold across all relays of a stream. A concurrency
    /// that rounds down to zero still allows each shard one send.
    pub(crate) fn divided(self, shards: u16) -> Throttle {
        Throttle {
            concurrency: self.concurrency.map(|sends| sends / usize::from(shards)),
            rate_max: self.rate_max.map(|rate| rate / f64::from(shards)),
        }
    }

    /// Lowers a sink's limits to these.
    pub(crate) fn apply(self, limits: Limits) -> Limits {
        let burst = self.rate_max.map_or(usize::MAX, |rate| (rate * BURST.as_secs_f64()) as usize);
        Limits {
            batch_max: limits.batch_max.min(burst.max(1)),
            in_flight_max: limits.in_flight_max.min(self.concurrency.unwrap_or(usize::MAX).max(1)),
            ..limits
        }
    }

    /// The earliest time of the next send, after `events` were sent whose earliest time was `due`.
    pub(crate) fn next_send(self, due: Option<Instant>, events: usize) -> Option<Instant> {
        let cost = self.cost(events)?;

        // Counting from `due` keeps a late timer from lowering the rate. The first send has no `due`, and gets no credit.
        let now = Instant::now();
        let burst_start = now.checked_sub(BURST).unwrap_or(now);
        let start = due.map_or(now, |due| due.max(burst_start));
        Some(start + cost)
    }

    /// The earliest time of the next send, after the sink has returned one event unsent.
    pub(crate) fn refund(self, due: Option<Instant>) -> Option<Instant> {
        due?.checked_sub(self.cost(1)?)
    }

    /// The time that `events` take at the maximum rate. `None` without a rate limit.
    fn cost(self, events: usize) -> Option<Duration> {
        Duration::try_from_secs_f64(events as f64 / self.rate_max?).ok()
    }
}
