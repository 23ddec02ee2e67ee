//! Records end-to-end latency: the time from COMMIT returning in the writer until a consumer in this process receives
//! the event.

use anyhow::Result;
use hdrhistogram::Histogram;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Start and arrival times, indexed by event number.
pub(crate) struct Latencies {
    start: Instant,
    /// Nanoseconds since `start`, or 0 if not yet recorded.
    committed: Vec<AtomicU64>,
    arrived: Vec<AtomicU64>,
}

impl Latencies {
    pub(crate) fn new(events: u64) -> Arc<Latencies> {
        let times = || (0..events).map(|_| AtomicU64::new(0)).collect();
        Arc::new(Latencies { start: Instant::now(), committed: times(), arrived: times() })
    }

    pub(crate) fn committed(&self, n: u64) {
        self.committed[n as usize].store(self.now(), Relaxed);
    }

    /// Measures event `n` from `at` instead of from its commit. For a delayed event, `at` is in the future.
    pub(crate) fn begins(&self, n: u64, at: Instant) {
        self.committed[n as usize].store(at.duration_since(self.start).as_nanos() as u64, Relaxed);
    }

    pub(crate) fn arrived(&self, n: u64) {
        self.arrived[n as usize].store(self.now(), Relaxed);
    }

    fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    /// Counts events that arrived more than `tolerance` before their start time.
    pub(crate) fn early(&self, tolerance: Duration) -> usize {
        let tolerance = tolerance.as_nanos() as u64;
        let latencies = self.arrived.iter().zip(&self.committed);
        latencies.filter(|(arrived, began)| arrived.load(Relaxed) + tolerance < began.load(Relaxed)).count()
    }

    /// Returns the latency histogram of `events`, in microseconds.
    pub(crate) fn of(&self, events: Range<u64>) -> Result<Histogram<u64>> {
        // The histogram keeps three significant digits.
        let mut latencies = Histogram::new(3)?;
        for n in events.start as usize..events.end as usize {
            // An event can arrive before the writer sees COMMIT return. That counts as zero latency.
            let ns = self.arrived[n].load(Relaxed).saturating_sub(self.committed[n].load(Relaxed));
            latencies.record(ns / 1_000)?;
        }
        Ok(latencies)
    }
}

/// A percentile of a histogram of microseconds, in milliseconds.
pub(crate) fn ms(histogram: &Histogram<u64>, percentile: f64) -> f64 {
    histogram.value_at_percentile(percentile) as f64 / 1_000.0
}
