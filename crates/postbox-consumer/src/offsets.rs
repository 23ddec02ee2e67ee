//! Tracks the offset that the reader may commit for each partition: that of its first unfinished event. Pure state.

use crate::Delivery;
use postbox::EventId;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Differs from every real offset.
const NOT_REPORTED: i64 = -1;

pub(crate) type TopicPartition = (Arc<str>, i32);

#[derive(Default)]
pub(crate) struct Offsets {
    partitions: HashMap<TopicPartition, Progress>,
}

#[derive(Default)]
struct Progress {
    /// Unfinished events. The id is part of the key, because a broker reuses offsets after a log truncation.
    pending: BTreeSet<(i64, EventId)>,
    /// The offset after the last event received.
    next: i64,
    /// The offset last returned for a commit.
    reported: i64,
}

impl Offsets {
    /// Registers a received event. Returns `false` if it is already pending, as can happen after a rebalance.
    pub(crate) fn begin(&mut self, partition: &TopicPartition, event: &Delivery) -> bool {
        if !self.partitions.contains_key(partition) {
            self.partitions.insert(partition.clone(), Progress::default());
        }

        let progress = self.partitions.get_mut(partition).expect("the entry was just inserted");
        progress.next = event.offset + 1; // moves backwards if the partition is read again or was truncated
        progress.pending.insert((event.offset, event.id))
    }

    /// Marks an event as finished. Does nothing if its partition was revoked.
    pub(crate) fn done(&mut self, partition: &TopicPartition, event: &Delivery) {
        if let Some(progress) = self.partitions.get_mut(partition) {
            progress.pending.remove(&(event.offset, event.id));
        }
    }

    pub(crate) fn is_pending(&self, partition: &TopicPartition, event: &Delivery) -> bool {
        self.partitions.get(partition).is_some_and(|progress| progress.pending.contains(&(event.offset, event.id)))
    }

    /// Returns the offsets to commit, for the partitions whose offset has changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<(TopicPartition, i64)> {
        let mut changed = Vec::new();
        for (partition, progress) in &mut self.partitions {
            let next = progress.pending.first().map_or(progress.next, |(offset, _)| *offset);
            if progress.reported != next {
                progress.reported = next;
                changed.push((partition.clone(), next));
            }
        }
        changed
    }

    /// Makes the next `take_changed` return every partition, because an earlier commit may have been lost.
    pub(crate) fn resend_all(&mut self) {
        for progress in self.partitions.values_mut() {
            progress.reported = NOT_REPORTED;
        }
    }

    /// Stops tracking a revoked partition.
    pub(crate) fn forget(&mut self, partition: &TopicPartition) {
        self.partitions.remove(partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_stops_at_the_first_unfinished_event() {
        let mut offsets = Offsets::default();
        let partition: TopicPartition = (Arc::from("t"), 0);
        let at = |offset| crate::key_queues::tests::event(1, offset);

        assert!((5..9).all(|offset| offsets.begin(&partition, &at(offset))));
        assert!(!offsets.begin(&partition, &at(8)));
        assert_eq!(offsets.take_changed(), [(partition.clone(), 5)]);

        offsets.done(&partition, &at(6));
        offsets.done(&partition, &at(8));
        assert_eq!(offsets.take_changed(), []);

        offsets.done(&partition, &at(5));
        assert_eq!(offsets.take_changed(), [(partition.clone(), 7)]);

        offsets.done(&partition, &at(7));
        assert_eq!(offsets.take_changed(), [(partition.clone(), 9)]);

        offsets.resend_all();
        assert_eq!(offsets.take_changed(), [(partition.clone(), 9)]);

        offsets.forget(&partition);
        offsets.done(&partition, &at(7));
        assert!(offsets.take_changed().is_empty() && !offsets.is_pending(&partition, &at(7)));
    }

    #[test]
    fn a_reused_offset_is_tracked_separately() {
        let mut offsets = Offsets::default();
        let partition: TopicPartition = (Arc::from("t"), 0);
        let lost = crate::key_queues::tests::event(1, 5);
        let new = Delivery { id: EventId::from_u128(1), ..lost.clone() };
        assert!(offsets.begin(&partition, &lost) && offsets.begin(&partition, &new));

        offsets.done(&partition, &lost);
        assert_eq!(offsets.take_changed(), [(partition.clone(), 5)], "the new one is not done");

        offsets.done(&partition, &new);
        assert_eq!(offsets.take_changed(), [(partition, 6)]);
    }
}
