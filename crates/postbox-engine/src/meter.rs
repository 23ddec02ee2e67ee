//! Measurements that a source reports for metrics: poll latency, retention errors, sequence anomalies and the offset of
//! the database's clock.
//!
//! *Retention* removes old events from the outbox. A *key* stands for an aggregate.

use crate::Event;
use crate::histogram::Histogram;
use crate::sequence::Anomaly;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Size of the sample of failing keys. It is enough to distinguish a sink that rejects everything from one bad key.
pub(crate) const REFUSED_MAX: usize = 8;

/// A source's measurements, available through its relay's [`Counters`](crate::Counters).
#[derive(Debug, Default)]
pub struct SourceMeter {
    /// Duration of each database poll for new events.
    pub polls: Histogram,
    /// The error that currently blocks retention.
    retention: Mutex<Option<String>>,
    /// Retention has caught up or has failed; see [`note_retention_done`].
    is_retention_done: AtomicBool,
    /// Set by the relay before it acquires the lease.
    pub(crate) is_retention_deferred: AtomicBool,
    /// A bounded sample of keys whose new events queued behind a failure, which may predate this relay.
    refused: Mutex<Vec<u64>>,
    /// The sink has acknowledged an event. From then on, the relay's own counters track failing keys.
    accepted: AtomicBool,
    clock: Mutex<Option<Reading>>,
    /// Events whose `aggregate_seq` skipped at least one number.
    pub(crate) gaps: AtomicU64,
    /// Events whose `aggregate_seq` was not greater than an earlier one.
    pub(crate) regressions: AtomicU64,
    /// When a regression was last logged.
    warned_at: Mutex<Option<Instant>>,
}

/// Minimum interval between warnings about sequence regressions.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// A reading of the database's clock, paired with the local time.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Reading {
    at: Instant,
    /// Microseconds since 1970-01-01 UTC.
    database_us: i64,
    /// The uncertainty in either direction: half the round trip.
    error: Duration,
}

/// Two clocks are assumed to drift apart by less than one part in this many, unless one is reset.
const DRIFT: u32 = 10_000;

/// Records that retention has caught up or has failed, so that a relay that runs only for its sake can stop.
#[doc(hidden)]
pub fn note_retention_done(meter: &SourceMeter) {
    meter.is_retention_done.store(true, Relaxed);
}

/// See [`note_retention_done`].
#[doc(hidden)]
pub fn is_retention_done(meter: &SourceMeter) -> bool {
    meter.is_retention_done.load(Relaxed)
}

/// Whether the first round of retention should wait for the usual interval. Most turns of a tenant end before that.
#[doc(hidden)]
pub fn is_retention_deferred(meter: &SourceMeter) -> bool {
    meter.is_retention_deferred.load(Relaxed)
}

impl SourceMeter {
    /// Sets or clears the error that blocks retention, and returns the previous one.
    pub fn retention_is(&self, error: Option<String>) -> Option<String> {
        std::mem::replace(&mut *self.retention.lock().unwrap_or_else(PoisonError::into_inner), error)
    }

    /// The error that currently blocks retention, if any.
    pub fn retention_trouble(&self) -> Option<String> {
        self.retention.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records that new events of these keys queued behind a failure.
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

    /// The sample from `record_queued_keys`. The relay's counters add it to the keys that they have seen fail.
    pub(crate) fn refused(&self) -> Vec<u64> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counts a sequence anomaly. Also logs a regression, because consumers that deduplicate by sequence number would
    /// skip that event.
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
                "aggregate_seq did not increase; hint: check how writers number events and that they lock the aggregate"
            );
        }
    }

    /// Records that the sink acknowledged an event.
    pub(crate) fn accepted(&self) {
        self.accepted.store(true, Relaxed);
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Records that the database's clock read `database_us` (microseconds since 1970-01-01 UTC) at some point between
    /// `requested` and this call.
    pub fn clock_was(&self, requested: Instant, database_us: i64) {
        let error = requested.elapsed() / 2;
        let new = Reading { at: requested + error, database_us, error };

        let mut clock = self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        *clock = Some(clock.map_or(new, |old| more_precise(old, new)));
    }

    /// Estimates the database's current time, in microseconds since 1970-01-01 UTC. `None` before the first reading.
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

/// Prefers an older reading with a short round trip to a newer one with a long one, unless a clock was reset.
fn more_precise(old: Reading, new: Reading) -> Reading {
    let error = old.error + new.at.saturating_duration_since(old.at) / DRIFT;
    let apart = old.database_us_at(new.at).abs_diff(new.database_us);

    // Readings that differ by more than both uncertainties together show that a clock was reset.
    let agree = apart <= micros(error + new.error).unsigned_abs();
    if agree && error < new.error { old } else { new }
}

/// Whole microseconds. Durations here never exceed the process's uptime, so they fit.
fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn keeps_the_most_precise_clock_reading() {
        let meter = SourceMeter::default();
        assert_eq!(meter.database_us(), None);

        // The database is `ahead_s` seconds ahead. Each query takes `rtt` and reads the clock at its start.
        // `read` returns the error of the meter's estimate, in microseconds.
        let begun = Instant::now();
        let read = async |rtt: Duration, ahead_s: i64| {
            let requested = Instant::now();
            let database_us = micros(requested - begun) + ahead_s * 1_000_000;
            advance(rtt).await;
            meter.clock_was(requested, database_us);
            meter.database_us().unwrap() - micros(begun.elapsed()) - ahead_s * 1_000_000
        };

        assert_eq!(read(2 * MS, 1_000).await, -1_000, "the error is half the round trip");
        assert_eq!(read(40 * MS, 1_000).await, -1_000, "the faster reading is kept");

        // In 200 seconds, `DRIFT` adds 20 ms to the first reading's uncertainty of 1 ms, so a slow reading is now better.
        advance(200_000 * MS).await;
        assert_eq!(read(40 * MS, 1_000).await, -20_000, "the faster reading has expired");
        assert_eq!(read(2 * MS, 1_000).await, -1_000);

        assert_eq!(read(40 * MS, 900).await, -20_000, "the clock was put back");
    }
}
