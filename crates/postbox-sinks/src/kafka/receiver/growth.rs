//! Decides when the partitions that a topic has gained may be read.
//!
//! A key that moves to a new partition has its earlier records in an old one. So the receiver holds a new partition until
//! it has a record, notes the other partitions' end offsets at that moment, and reads up to those first. The end offsets
//! at the time of the growth would be too early, because a producer keeps using the old partitions until it refreshes its
//! metadata, every five minutes by default.

use super::position::Offsets;
use std::collections::BTreeSet;

/// A barrier is inspected every few seconds, so this is about a minute.
const INSPECTIONS_PER_WARNING: u32 = 12;

/// The offsets (`ends`) that the reader must reach before it may read `partitions`. A barrier is not stored, because the
/// next reader can safely use later end offsets.
pub(super) struct Barrier {
    pub(super) partitions: BTreeSet<i32>,
    pub(super) ends: Offsets,
    inspections: u32,
}

impl Barrier {
    /// The barrier for the next of the `held` partitions, which are new and not yet read. `None` if none is ready.
    ///
    /// `earlier` and `ends` are the end offsets from two successive requests. Brokers answer at different times, so only the
    /// second request is sure to cover what was written before a record that the first one shows. Both include open
    /// transactions, behind which committed records may wait.
    pub(super) fn new(held: &BTreeSet<i32>, earlier: &Offsets, mut ends: Offsets) -> Option<Barrier> {
        // The topic may have grown several times, so a key can be in two held partitions. Multiplying the partition
        // count moves a key from partition `n` to one above `2 * n`. Partitions up to twice the lowest therefore share no
        // key, and can be read together. An empty one stays held, because its keys may still go to the old partitions.
        let lowest = held.iter().find(|partition| ends[partition] > 0)?;
        let partitions = held.range(..=2 * lowest).copied().filter(|partition| earlier[partition] > 0).collect();

        ends.retain(|partition, _| !held.contains(partition));
        Some(Barrier { partitions, ends, inspections: 0 }).filter(|barrier| !barrier.partitions.is_empty())
    }

    /// `next` has the offset that the reader will read next in each partition.
    pub(super) fn is_passed(&self, next: &Offsets) -> bool {
        self.ends.iter().all(|(partition, end)| next[partition] >= *end)
    }

    /// Counts an inspection. Returns the partitions that are not read yet, whenever a warning about them is due.
    pub(super) fn overdue(&mut self, next: &Offsets) -> Option<Vec<i32>> {
        self.inspections += 1;
        let unread = self.ends.keys().copied().filter(|partition| next[partition] < self.ends[partition]);

        self.inspections.is_multiple_of(INSPECTIONS_PER_WARNING).then(|| unread.collect())
    }

    /// Lowers the barrier to the current end offsets, because a truncated log may never reach its earlier end.
    pub(super) fn limit_to(&mut self, ends: &Offsets) {
        for (partition, end) in &mut self.ends {
            *end = ends[partition].min(*end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offsets of the partitions 0, 1, 2 and so on.
    fn offsets(values: &[i64]) -> Offsets {
        (0..).zip(values.iter().copied()).collect()
    }

    #[test]
    fn an_empty_partition_and_one_from_a_later_growth_stay_held() {
        // Partitions 2, 4 and 6 are new and have a record. 6 is above twice the lowest, so it may continue a key of 2.
        let ends = offsets(&[5, 0, 1, 0, 1, 0, 1, 0]);
        let barrier = Barrier::new(&(2..8).collect(), &ends, ends.clone()).unwrap();

        assert_eq!(barrier.partitions, [2, 4].into());
        assert_eq!([4, 5].map(|next| barrier.is_passed(&offsets(&[next, 0]))), [false, true]);
    }

    #[test]
    fn a_long_wait_keeps_naming_its_cause() {
        let ends = offsets(&[5, 5, 1]);
        let mut barrier = Barrier::new(&[2].into(), &ends, ends.clone()).unwrap();

        let warnings = (0..2 * INSPECTIONS_PER_WARNING).filter_map(|_| barrier.overdue(&offsets(&[5, 4, 0])));
        assert_eq!(Vec::from_iter(warnings), [[1], [1]]);
    }

    #[test]
    fn a_barrier_follows_truncation_but_not_new_records() {
        let ends = offsets(&[5, 5, 1]);
        let mut barrier = Barrier::new(&[2].into(), &ends, ends.clone()).unwrap();

        barrier.limit_to(&offsets(&[3, 9, 1]));
        assert_eq!(barrier.ends, offsets(&[3, 5]));
    }
}
