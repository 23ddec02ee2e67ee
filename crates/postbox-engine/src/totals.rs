//! Adds up the counters of streams that come and go, such as those of tenants, so that metrics only ever increase.

use crate::{Counters, Snapshot, StreamCounters};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Empty totals, which show as one shard that this process serves.
#[doc(hidden)]
pub fn new_totals() -> Arc<StreamCounters> {
    let totals = StreamCounters::default();
    // `leading` means that this process holds the shard's lease.
    totals.shard(0).leading.store(true, Relaxed);
    Arc::new(totals)
}

/// Moves what `part` has counted since the last call into `totals`. Returns those counts, with the gauges of `part`.
/// The caller learns from the result whether a tenant's stream has made progress.
#[doc(hidden)]
pub fn move_to_totals(part: &StreamCounters, totals: &StreamCounters) -> Snapshot {
    let moved = part.snapshot();
    let total = totals.shard(0);

    for (_, shard) in part.shards() {
        move_shard(&shard, &total);
    }
    moved
}

fn move_shard(from: &Counters, to: &Counters) {
    let from_source = from.source();
    let to_source = to.source();

    let from_counts = counts(from).into_iter().chain([&from_source.gaps, &from_source.regressions]);
    let to_counts = counts(to).into_iter().chain([&to_source.gaps, &to_source.regressions]);
    for (from, to) in from_counts.zip(to_counts) {
        to.fetch_add(from.swap(0, Relaxed), Relaxed);
    }

    // These three are histograms.
    from.sending.move_to(&to.sending);
    from.publishing.move_to(&to.publishing);
    from_source.polls.move_to(&to_source.polls);
}

/// The counters that only increase. Gauges such as `leading` describe the present, so they stay with their stream.
fn counts(counters: &Counters) -> [&AtomicU64; 14] {
    [
        &counters.claimed,
        &counters.published,
        &counters.ignored,
        &counters.accepted,
        &counters.arrived,
        &counters.retried,
        &counters.dead,
        &counters.released,
        &counters.sends,
        &counters.settles,
        &counters.outages,
        &counters.tenures,
        &counters.losses,
        &counters.failures,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_count_is_added_once() {
        let totals = new_totals();
        let part = StreamCounters::default();
        part.shard(0).published.fetch_add(3, Relaxed);
        // The histogram takes microseconds, and reports its sum in seconds.
        part.shard(0).sending.observe([2_000_000]);

        assert_eq!(move_to_totals(&part, &totals).published, 3);
        assert_eq!(move_to_totals(&part, &totals).published, 0);

        assert_eq!(totals.snapshot().published, 3);
        assert_eq!(totals.shard(0).sending.sum(), 2.0);
    }
}
