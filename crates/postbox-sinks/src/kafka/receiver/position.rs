//! Decides where each partition continues, from the stored position, the group's offsets and the log.

use crate::receive::{Opening, Start};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// By partition.
pub(super) type Offsets = BTreeMap<i32, i64>;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Position {
    /// Kafka has topic ids from 2.8.
    pub(super) topic_id: Option<String>,
    pub(super) next: Offsets,
    /// The consumer has skipped what lies before these offsets, so its inbox would not drop that.
    pub(super) begun: Offsets,
    /// The group has not followed yet, so its offsets mean nothing.
    pub(super) is_moved: bool,
}

/// A partition in the broker.
pub(super) struct Partition {
    pub(super) number: i32,
    pub(super) first: i64,
    /// The start of the oldest open transaction, or else `end`.
    pub(super) stable: i64,
    pub(super) end: i64,
    pub(super) committed: Option<i64>,
}

impl Position {
    pub(super) fn at(topic_id: Option<String>, next: Offsets) -> Position {
        Position { topic_id, begun: next.clone(), next, is_moved: true }
    }

    /// The position of a consumer that has stored none.
    pub(super) fn adopt(partitions: &[Partition], start: Start) -> Position {
        let offset = |partition: &Partition| match (partition.committed, start) {
            (Some(committed), _) => committed,
            (None, Start::Now) => partition.stable,
            (None, Start::Oldest) => partition.first,
            (None, Start::Resume) => 0,
        };
        Position::at(None, partitions.iter().map(|partition| (partition.number, offset(partition))).collect())
    }

    pub(super) fn is_of_other_topic(&self, topic_id: Option<&str>) -> bool {
        self.topic_id.as_deref().zip(topic_id).is_some_and(|(stored, found)| stored != found)
    }

    pub(super) fn is_beyond(&self, partition: &Partition) -> bool {
        self.next.get(&partition.number).is_some_and(|next| *next > partition.end)
    }

    /// A log that was cut back at an unknown offset is read again from `recent`, or else from its end.
    pub(super) fn limit_rereading(&mut self, partitions: &[Partition], recent: &Offsets) {
        for partition in partitions {
            if self.is_beyond(partition) {
                let limit = recent.get(&partition.number).copied().unwrap_or(partition.stable);
                let begun = self.begun.entry(partition.number).or_default();
                *begun = limit.max(*begun).min(partition.end);
            }
        }
    }

    pub(super) fn resume(&mut self, topic_id: Option<String>, partitions: &[Partition]) -> Opening {
        let mut opening = Opening::default();

        // Without topic ids, only a lost partition shows that.
        if self.is_of_other_topic(topic_id.as_deref()) || topic_id.is_none() && partitions.len() < self.next.len() {
            opening.gaps.push(format!(
                "the topic was created again, and the old one had been read up to the offsets {:?}",
                self.next
            ));
            *self = Position::at(None, Offsets::new());
        }

        self.topic_id = topic_id.or(self.topic_id.take());
        partitions.iter().for_each(|partition| self.resume_partition(partition, &mut opening));
        opening
    }

    fn resume_partition(&mut self, partition: &Partition, opening: &mut Opening) {
        let Partition { number, first, end, .. } = *partition;
        let stored = self.next.get(&number).copied().unwrap_or(0);
        let begun = self.begun.get(&number).copied().filter(|begun| *begun <= end).unwrap_or(0);
        let committed = partition.committed.filter(|_| !self.is_moved).unwrap_or(stored);

        if stored < first {
            opening.gaps.push(format!("partition {number}: Kafka has deleted the offsets {stored} to {}", first - 1));
        } else if stored > end {
            opening.gaps.push(format!("partition {number}: the log ends at offset {end}, but {stored} had been read"));
        }

        let next = if stored > end { begun } else { stored.min(committed) }.max(first);
        opening.is_group_ahead |= committed > stored;
        self.next.insert(number, next);
        self.begun.insert(number, begun.min(next));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(committed: Option<i64>) -> [Partition; 1] {
        [Partition { number: 0, first: 10, stable: 15, end: 20, committed }]
    }

    /// The next offset, the number of gaps, and whether the group is ahead.
    fn resume(mut position: Position, committed: Option<i64>) -> (i64, usize, bool) {
        let opening = position.resume(Some("a".into()), &log(committed));
        (position.next[&0], opening.gaps.len(), opening.is_group_ahead)
    }

    fn stored(next: i64) -> Position {
        let text = format!(r#"{{"topic_id":"a","next":{{"0":{next}}},"begun":{{"0":12}},"is_moved":false}}"#);
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn the_group_can_only_move_a_consumer_back() {
        assert_eq!(resume(stored(14), None), (14, 0, false));
        assert_eq!(resume(stored(14), Some(18)), (14, 0, true));
        assert_eq!(resume(stored(14), Some(0)), (10, 0, false));
        assert_eq!(resume(Position { is_moved: true, ..stored(14) }, Some(0)), (14, 0, false));
    }

    #[test]
    fn a_position_outside_the_log_leaves_a_gap() {
        assert_eq!(resume(stored(9), None), (10, 1, false));
        assert_eq!(resume(stored(20), None), (20, 0, false));
        assert_eq!(resume(stored(21), None), (12, 1, false), "what was skipped at first stays skipped");

        let mut limited = stored(21);
        limited.limit_rereading(&log(None), &[(0, 14)].into());
        assert_eq!(resume(limited, None), (14, 1, false));
    }

    #[test]
    fn without_any_position_only_a_first_start_has_no_gap() {
        let begin = |start| resume(Position::adopt(&log(None), start), None);
        assert_eq!(
            [Start::Oldest, Start::Now, Start::Resume].map(begin),
            [(10, 0, false), (15, 0, false), (10, 1, false)]
        );
    }
}
