//! A lock-free latency histogram for metrics. Recording a whole batch takes a few atomic additions.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A histogram of durations. All histograms use the same buckets.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    micros: AtomicU64,
}

/// Upper bounds of the buckets, from a local poll to a long outage. The last bucket is unbounded.
const BOUNDS_US: [u64; BUCKETS - 1] = [
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    30_000_000,
    60_000_000,
    300_000_000,
    3_600_000_000,
];
const BUCKETS: usize = 19;

impl Histogram {
    /// Records durations in microseconds. They are summed locally first, so each shared bucket is updated at most once.
    pub fn observe(&self, durations_us: impl IntoIterator<Item = u64>) {
        let mut buckets = [0; BUCKETS];
        let mut sum = 0u64;
        for us in durations_us {
            buckets[BOUNDS_US.partition_point(|bound| *bound < us)] += 1;
            sum = sum.saturating_add(us);
        }

        for (bucket, count) in self.buckets.iter().zip(buckets).filter(|(_, count)| *count > 0) {
            bucket.fetch_add(count, Relaxed);
        }
        self.micros.fetch_add(sum, Relaxed);
    }

    /// Adds everything to `other`, and starts again at zero.
    pub(crate) fn move_to(&self, other: &Histogram) {
        for (from, to) in self.buckets.iter().zip(&other.buckets) {
            to.fetch_add(from.swap(0, Relaxed), Relaxed);
        }
        other.micros.fetch_add(self.micros.swap(0, Relaxed), Relaxed);
    }

    /// Each bucket's upper bound in seconds (infinite for the last) and its count. Counts are not cumulative.
    pub fn buckets(&self) -> [(f64, u64); BUCKETS] {
        let bound = |n: usize| BOUNDS_US.get(n).map_or(f64::INFINITY, |us| *us as f64 / 1e6);
        std::array::from_fn(|n| (bound(n), self.buckets[n].load(Relaxed)))
    }

    /// The sum of all durations, in seconds.
    pub fn sum(&self) -> f64 {
        self.micros.load(Relaxed) as f64 / 1e6
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_lands_in_the_first_bucket_that_fits() {
        let histogram = Histogram::default();

        histogram.observe([0, 500, 501, 1_000_000, u64::MAX / 2]);
        histogram.observe([1_000_001]);

        let filled: Vec<_> = histogram.buckets().into_iter().filter(|(_, n)| *n > 0).collect();
        assert_eq!(filled, [(0.0005, 2), (0.001, 1), (1.0, 1), (2.5, 1), (f64::INFINITY, 1)]);
        // `u64::MAX / 2` microseconds are about 9.2e12 seconds.
        assert!(histogram.sum() > 9e12);
    }
}
