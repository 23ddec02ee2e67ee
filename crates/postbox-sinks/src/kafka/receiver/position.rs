//! Decides where each partition continues, from the stored position, the group's offsets and the log.
//!
//! A gap is a range of records that Kafka no longer has. A repeat is a record that the consumer has read before.

use crate::receive::{Opening, Start};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// An offset for each partition number.
pub(super) type Offsets = BTreeMap<i32, i64>;

/// A consumer's progress in a topic. Its database stores this as JSON, so the field names must not change.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Position {
    /// Kafka has topic ids from 2.8.
    pub(super) topic_id: Option<String>,
    /// The next offset to read.
    pub(super) next: Offsets,
    /// Where the consumer began. Earlier records are not in its inbox, so rereading must not go back to them.
    pub(super) begun: Offsets,
    /// The position was set anew and is not committed to the group yet, so the group's offsets are ignored.
    pub(super) is_moved: bool,
    /// A record before these offsets is a repeat. A partition without an entry uses `next`.
    #[serde(default)]
    pub(super) furthest: Offsets,
    /// The last record read from each partition. A truncated log reuses offsets, so each reader verifies this record.
    #[serde(default)]
    pub(super) last: BTreeMap<i32, Record>,
    /// The partitions in which a reader did not find that record. The next reader goes back in them.
    #[serde(default)]
    pub(super) diverged: BTreeSet<i32>,
    /// The partitions that the topic has gained, until the module `growth` lets them be read. A key that has moved to one
    /// may still have unread records in an old partition.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) held: BTreeSet<i32>,
}

/// The identity of a record.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Record {
    pub(super) offset: i64,
    pub(super) digest: u64,
    /// In milliseconds since 1970. A position has the latest time of all records up to this one.
    pub(super) time: i64,
}

impl Record {
    /// Positions store the digest, so this rule must never change.
    pub(super) fn new(offset: i64, time: i64, key: &[u8], value: &[u8]) -> Record {
        let seed = xxh3_64_with_seed(key, time as u64);
        Record { offset, digest: xxh3_64_with_seed(value, seed), time }
    }

    /// Whether the log has lost this record. `found` is the log's first record at or after this one's offset.
    pub(super) fn is_contradicted_by(&self, found: Record, may_be_compacted: bool) -> bool {
        if found.offset == self.offset { found.digest != self.digest } else { !may_be_compacted }
    }
}

/// A partition's offsets, as the broker reports them.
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
        Position { topic_id, begun: next.clone(), next, is_moved: true, ..Position::default() }
    }

    /// The position of a consumer that has stored none.
    pub(super) fn adopt(partitions: &[Partition], start: Start) -> Position {
        let offset = |partition: &Partition| match (partition.committed, start) {
            (Some(committed), _) => committed,
            (None, Start::Now) => partition.stable,
            (None, Start::Oldest) => partition.first,
            // The position was lost. Starting at 0 makes `resume` report any deleted records as a gap.
            (None, Start::Resume) => 0,
        };
        Position::at(None, partitions.iter().map(|partition| (partition.number, offset(partition))).collect())
    }

    pub(super) fn is_of_other_topic(&self, topic_id: Option<&str>) -> bool {
        self.topic_id.as_deref().zip(topic_id).is_some_and(|(stored, found)| stored != found)
    }

    /// Whether the partition has lost records that were read.
    pub(super) fn is_truncated(&self, partition: &Partition) -> bool {
        let Partition { number, end, .. } = partition;

        self.diverged.contains(number)
            || self.next.get(number).is_some_and(|next| next > end)
            || self.last.get(number).is_some_and(|last| last.offset >= *end)
    }

    /// A log that was truncated at an unknown offset is read again from `recent`, or else from its end. `first_new` is
    /// the first record that is newer than all that were read. `recent` is the offset at `REREAD_MILLIS` before the time of
    /// the newest record read.
    pub(super) fn limit_rereading(&mut self, partition: &Partition, recent: Option<i64>, first_new: Option<i64>) {
        let number = partition.number;
        // The log has kept the records that were read up to this offset at most.
        let kept_max = self.last.get(&number).map_or(partition.end, |last| last.offset.min(partition.end));

        // New records reuse the lost offsets, and must not count as repeats.
        let furthest = self.furthest.entry(number).or_insert(kept_max);
        *furthest = first_new.unwrap_or(kept_max).min(kept_max).min(*furthest);

        // `resume` rewinds a truncated partition to `begun`, so raising it shortens the rereading. Without topic ids, this
        // could be a new topic, whose earlier records would then be skipped.
        if self.topic_id.is_some() {
            let begun = self.begun.entry(number).or_default();
            *begun = recent.unwrap_or(partition.stable).max(*begun).min(kept_max);
        }
    }

    /// Moves past a record, and returns whether it is a repeat.
    pub(super) fn advance(&mut self, partition: i32, record: Record) -> bool {
        self.next.insert(partition, record.offset + 1);

        let last = self.last.entry(partition).or_insert(record);
        if record.offset > last.offset {
            *last = Record { time: record.time.max(last.time), ..record };
        }

        let furthest = self.furthest.entry(partition).or_default();
        let is_repeat = record.offset < *furthest;
        *furthest = (record.offset + 1).max(*furthest);
        is_repeat
    }

    /// Holds the partitions that are new. If their first records are deleted already, a later reader reports the gap.
    pub(super) fn grow(&mut self, partitions: usize) {
        for partition in (0..).take(partitions).skip(self.next.len()) {
            self.next.insert(partition, 0);
            self.held.insert(partition);
        }
    }

    /// Reconciles the stored position with the brokers' state, and returns the gaps that this reveals.
    pub(super) fn resume(&mut self, topic_id: Option<String>, partitions: &[Partition]) -> Opening {
        let mut opening = Opening::default();

        // Without topic ids, only a lower partition count shows that the topic was recreated.
        let has_lost_partitions = topic_id.is_none() && partitions.len() < self.next.len();
        if self.is_of_other_topic(topic_id.as_deref()) || has_lost_partitions {
            opening.gaps.push(format!(
                "the topic was created again, and the old one had been read up to the offsets {:?}",
                self.next
            ));
            *self = Position::at(None, Offsets::new());
        }

        self.topic_id = topic_id.or(self.topic_id.take());
        for partition in partitions {
            self.resume_partition(partition, &mut opening);
        }
        opening
    }

    fn resume_partition(&mut self, partition: &Partition, opening: &mut Opening) {
        let Partition { number, first, end, .. } = *partition;
        let stored = self.next.get(&number).copied().unwrap_or(0);
        // If the log now ends before `begun`, that offset means nothing any more, so all of the log may be read.
        let begun = self.begun.get(&number).copied().filter(|begun| *begun <= end).unwrap_or(0);
        let committed = partition.committed.filter(|_| !self.is_moved).unwrap_or(stored);
        let is_truncated = self.is_truncated(partition);

        if stored < first {
            opening.gaps.push(format!("partition {number}: Kafka has deleted the offsets {stored} to {}", first - 1));
        } else if stored > end {
            opening.gaps.push(format!("partition {number}: the log ends at offset {end}, but {stored} had been read"));
        } else if is_truncated {
            opening.gaps.push(format!("partition {number}: the log was cut back, and has lost records that were read"));
        }

        self.furthest.entry(number).or_insert(stored);
        self.diverged.remove(&number);
        // A record that truncation or retention has removed cannot be verified again.
        if is_truncated || self.last.get(&number).is_some_and(|last| last.offset < first) {
            self.last.remove(&number);
        }

        // The group's offset may rewind the consumer, because the inbox drops duplicates. It never moves the consumer
        // forward, which would skip records that the database lacks, for example after a restore.
        let rewind_to = if is_truncated { begun } else { committed };
        let next = stored.min(rewind_to).max(first);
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

    /// A position in the topic "a" whose consumer began at offset 12.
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
        limited.limit_rereading(&log(None)[0], Some(14), None);
        assert_eq!(resume(limited, None), (14, 1, false));
    }

    /// That release stored no `furthest`, so the stored `next` marks the end of the repeats.
    #[test]
    fn a_position_of_release_0_4_knows_its_repeats() {
        let mut position = stored(14);
        position.resume(Some("a".into()), &log(Some(0)));

        assert_eq!([13, 14].map(|offset| position.advance(0, Record::new(offset, 0, b"", b""))), [true, false]);
    }

    #[test]
    fn only_compaction_excuses_a_missing_record() {
        let last = Record::new(5, 1, b"a", b"b");
        let later = Record { offset: 6, ..last };

        assert!(!last.is_contradicted_by(last, false));
        assert!(last.is_contradicted_by(Record::new(5, 2, b"a", b"b"), true));
        assert_eq!([false, true].map(|is_compacted| last.is_contradicted_by(later, is_compacted)), [true, false]);
    }

    #[test]
    fn digests_never_change() {
        assert_eq!(Record::new(0, 0, b"a", b"b").digest, 16_769_568_593_148_757_260);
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
