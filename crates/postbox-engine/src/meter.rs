//! What a source measures while it works: what its polls cost, and how its database's clock stands to ours.

use crate::Event;
use crate::histogram::Histogram;
use crate::sequence::Anomaly;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// So many keys tell a destination that refuses all from one poisoned key.
pub(crate) const REFUSED_MAX: usize = 8;

/// Written by a source, read with its relay's [`Counters`](super::Counters).
#[derive(Debug, Default)]
pub struct SourceMeter {
    /// How long the database took for each look whether there is something new.
    pub polls: Histogram,
    /// What keeps retention from its work, for people.
    retention: Mutex<Option<String>>,
    /// Keys whose new events were put behind a refused one, few of them; it may have been refused before this relay began.
    refused: Mutex<Vec<u64>>,
    /// The destination has accepted something: what it refuses since then, the relay knows by itself.
    accepted: AtomicBool,
    clock: Mutex<Option<Reading>>,
    /// Numbers of events (`aggregate_seq`) before which some did not come.
    pub(crate) gaps: AtomicU64,
    /// Numbers that were not above one that came before.
    pub(crate) regressions: AtomicU64,
    /// When one of these was told.
    warned_at: Mutex<Option<Instant>>,
}

/// One line tells of many numbers.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// What the database's clock said, and when by ours.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Reading {
    at: Instant,
    /// Microseconds since 1970-01-01 UTC.
    database_us: i64,
    /// The clock may have been read this much earlier or later: half of the way there and back.
    error: Duration,
}

/// Two clocks part by less than a ten-thousandth, or somebody sets one of them.
const DRIFT: u32 = 10_000;

impl SourceMeter {
    /// What keeps retention from its work now, if anything does; returns what did before.
    pub fn retention_is(&self, trouble: Option<String>) -> Option<String> {
        std::mem::replace(&mut *self.retention.lock().unwrap_or_else(PoisonError::into_inner), trouble)
    }

    /// What keeps retention from its work.
    pub fn retention_trouble(&self) -> Option<String> {
        self.retention.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// New events of these keys wait behind a refused one.
    pub(crate) fn record_queued_keys(&self, keys: &[u64]) {
        if self.accepted.load(Relaxed) {
            return;
        }
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        for key in keys {
            if refused.len() < REFUSED_MAX && !refused.contains(key) {
                refused.push(*key);
            }
        }
    }

    pub(crate) fn refused(&self) -> Vec<u64> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counts a number that does not follow the one before, and tells of one that goes back: consumers that ask by number would leave that event out.
    pub(crate) fn record_anomaly(&self, anomaly: Anomaly, event: &Event, seq: i64) {
        let count = if anomaly == Anomaly::Gap { &self.gaps } else { &self.regressions };
        count.fetch_add(1, Relaxed);
        let mut warned_at = self.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
        if anomaly == Anomaly::Regression && warned_at.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            let aggregate = format!("{}/{}", event.aggregate_type(), event.aggregate_id());
            tracing::warn!(
                aggregate,
                aggregate_seq = seq,
                "an aggregate's number is not above the one before: its writers count wrongly, or do not take turns"
            );
        }
    }

    /// The destination has accepted something.
    pub(crate) fn accepted(&self) {
        self.accepted.store(true, Relaxed);
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// The database's clock said `database_us` (microseconds since 1970-01-01 UTC) between `asked` and now.
    pub fn clock_was(&self, asked: Instant, database_us: i64) {
        let error = asked.elapsed() / 2;
        let new = Reading { at: asked + error, database_us, error };
        let mut clock = self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        *clock = Some(clock.map_or(new, |old| more_precise(old, new)));
    }

    /// What the database's clock says now, in microseconds since 1970-01-01 UTC; `None` before it was asked.
    pub fn database_us(&self) -> Option<i64> {
        let reading = (*self.clock.lock().unwrap_or_else(PoisonError::into_inner))?;
        Some(reading.database_us_at(Instant::now()))
    }
}

impl Reading {
    fn database_us_at(&self, at: Instant) -> i64 {
        self.database_us + micros(at.saturating_duration_since(self.at))
    }
}

/// An answer that came quickly says more than a later one that was long under way, unless the clock was set since.
fn more_precise(old: Reading, new: Reading) -> Reading {
    let error = old.error + new.at.saturating_duration_since(old.at) / DRIFT;
    let apart = old.database_us_at(new.at).abs_diff(new.database_us);
    let agree = apart <= micros(error + new.error).unsigned_abs();
    if agree && error < new.error { old } else { new }
}

/// Whole microseconds; a duration here is no longer than a process runs.
fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn the_quick_answer_is_kept_until_it_is_old_or_the_clock_was_set() {
        let meter = SourceMeter::default();
        assert_eq!(meter.database_us(), None);
        // The database is 1,000 s ahead; each answer is `rtt` under way, and its clock read at the begin of that.
        let begun = Instant::now();
        let read = async |rtt: Duration, ahead_s: i64| {
            let asked = Instant::now();
            let database_us = micros(asked - begun) + ahead_s * 1_000_000;
            advance(rtt).await;
            meter.clock_was(asked, database_us);
            meter.database_us().unwrap() - micros(begun.elapsed()) - ahead_s * 1_000_000
        };
        assert_eq!(read(2 * MS, 1_000).await, -1_000, "half of the way");
        assert_eq!(read(40 * MS, 1_000).await, -1_000, "the quick one is better");
        advance(200_000 * MS).await;
        assert_eq!(read(40 * MS, 1_000).await, -20_000, "the quick one is too old");
        assert_eq!(read(2 * MS, 1_000).await, -1_000);
        assert_eq!(read(40 * MS, 900).await, -20_000, "the clock was put back");
    }
}
