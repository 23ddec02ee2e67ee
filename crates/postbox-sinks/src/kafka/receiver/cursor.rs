//! Reads all partitions of a topic from a stored position, and commits that position to the consumer group. Every call blocks.
//!
//! A truncated log reuses offsets, for example after an unclean leader election. So a new cursor first fetches the last
//! record that was read from each partition, and verifies that it is unchanged.
//!
//! The position is the consumer's progress, which its database stores. A gap reports records that the consumer may have
//! missed, and a repeat is a record that it has read before. A partition that the topic has gained is held (not read) until
//! the older partitions reach the offsets of a barrier, so that a key that has moved keeps its order.

use super::growth::Barrier;
use super::position::{Offsets, Partition, Position, Record};
use super::topic::{Topic, offsets};
use super::{Error, incoming};
use crate::positions::{self, GROUP_CHANGED};
use crate::receive::{BATCH_BYTES, Fetched, Opening, Subscription};
use rdkafka::Offset;
use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a poll waits for its first record.
const FETCH_WAIT: Duration = Duration::from_secs(1);
/// A truncated log is read again from one day before the newest record that was read.
const REREAD_MILLIS: i64 = 86_400_000;
const DIVERGED: &str =
    "a partition no longer has the last record that was read; hint: the receiver goes back by itself";

pub(super) struct Cursor {
    topic: Topic,
    pub(super) subscription: Subscription,
    pub(super) position: Position,
    pub(super) opening: Opening,
    /// Compaction excuses a missing last record. This is true until the caller has read the topic's `cleanup.policy`.
    pub(super) may_be_compacted: bool,
    /// The earlier readers' last records, by partition, until this reader reaches them.
    unverified: BTreeMap<i32, Record>,
    barrier: Option<Barrier>,
    /// The offsets of this reader's last commit.
    committed: Offsets,
    /// The next poll fails with this, so that the records before it are stored first.
    error: Option<Error>,
}

impl Cursor {
    pub(super) fn open(topic: Topic, subscription: Subscription) -> Result<Cursor, Error> {
        let description = topic.describe()?;
        let partitions = topic.partitions(description.partitions)?;

        let stored: Option<Position> = positions::parse(&subscription).map_err(Error)?;
        // A mark on the group's offsets shows that some database has stored a position, but this one has none.
        let is_unrecorded = stored.is_none() && topic.is_follower(description.partitions)?;

        let mut position = stored.unwrap_or_else(|| Position::adopt(&partitions, subscription.start));
        limit_rereading(&topic, &mut position, &partitions)?;
        // A recreated topic has no older partitions to wait for. `resume` starts it anew.
        if !position.is_of_other_topic(description.id.as_deref()) {
            grow(&mut position, partitions.len(), &subscription);
        }

        let mut opening = position.resume(description.id, &partitions);
        if is_unrecorded {
            opening.gaps.push(positions::unrecorded_gap(&subscription));
        }

        Ok(Cursor {
            topic,
            subscription,
            unverified: position.last.clone(),
            position,
            opening,
            may_be_compacted: true,
            barrier: None,
            committed: Offsets::new(),
            error: None,
        })
    }

    pub(super) fn start(&mut self) -> Result<(), Error> {
        self.commit()?;
        // The group now has the position, so the next reader need not ignore the group's offsets.
        self.position.is_moved = false;

        self.assign(|partition| !self.position.held.contains(partition))
    }

    fn assign(&self, is_wanted: impl Fn(&i32) -> bool) -> Result<(), Error> {
        let mut offsets = self.fetch_offsets();
        offsets.retain(|partition, _| is_wanted(partition));
        Ok(self.topic.consumer().incremental_assign(&self.topic.list(&offsets)?)?)
    }

    fn ends(&self) -> Result<Offsets, KafkaError> {
        self.topic.bounds(self.position.next.len(), Offset::End)
    }

    /// Creates a barrier for the held partitions, or updates the existing one. `ends` are the current end offsets.
    fn update_barrier(&mut self, ends: &Offsets) -> Result<(), Error> {
        let Subscription { topic, group, .. } = &self.subscription;

        if let Some(barrier) = &mut self.barrier {
            barrier.limit_to(ends);

            if let Some(unread) = barrier.overdue(&self.position.next) {
                tracing::warn!(
                    %topic,
                    %group,
                    ?unread,
                    "new partitions still wait for others, which have a backlog or an open transaction, or need another \
                     record because compaction has removed their last one"
                );
            }
        } else if !self.position.held.is_empty() {
            // Brokers answer at different times. Only a second request is sure to cover all that was written before a record
            // that `ends` shows.
            self.barrier = Barrier::new(&self.position.held, ends, self.ends()?);

            if let Some(Barrier { partitions, ends, .. }) = &self.barrier {
                tracing::info!(%topic, %group, ?partitions, ?ends, "new partitions wait until the others are read");
            }
        }
        Ok(())
    }

    /// Starts reading the barrier's partitions once the older partitions have been read far enough.
    fn release_partitions(&mut self) -> Result<(), Error> {
        let Some(barrier) = self.barrier.take_if(|barrier| barrier.is_passed(&self.position.next)) else {
            return Ok(());
        };

        self.assign(|partition| barrier.partitions.contains(partition))?;
        self.position.held.retain(|partition| !barrier.partitions.contains(partition));
        // Further partitions may still be held, and need a barrier of their own.
        self.update_barrier(&self.ends()?)
    }

    /// Where the client reads next. That is before the position until a partition's last record is verified.
    fn fetch_offsets(&self) -> Offsets {
        let mut offsets = self.position.next.clone();
        for (partition, last) in &self.unverified {
            offsets.entry(*partition).and_modify(|next| *next = last.offset.min(*next));
        }
        offsets
    }

    pub(super) fn commit(&mut self) -> Result<(), Error> {
        let list = self.topic.list(&self.position.next)?;
        for mut element in list.elements() {
            element.set_metadata(positions::mark(&self.subscription));
        }

        self.topic.consumer().commit(&list, CommitMode::Sync)?;
        self.committed.clone_from(&self.position.next);
        Ok(())
    }

    pub(super) fn poll(&mut self) -> Result<Vec<Fetched>, Error> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }

        self.release_partitions()?;

        let before = self.position.next.clone();
        let mut batch = Vec::new();
        if let Err(error) = self.collect(&mut batch) {
            batch.extend(self.truncation(&error));
            self.error = Some(self.explain(error));
        }

        // Progress must not be stored if it was made in a recreated topic.
        if !batch.is_empty() || self.position.next != before {
            self.require_same_topic()?;
        }
        Ok(batch)
    }

    fn collect(&mut self, batch: &mut Vec<Fetched>) -> Result<(), KafkaError> {
        let mut bytes = 0;
        while batch.len() < self.subscription.batch_max && bytes < BATCH_BYTES {
            let wait = if batch.is_empty() { FETCH_WAIT } else { Duration::ZERO };
            let record = match self.topic.consumer().poll(wait) {
                None => break,
                // The client reconnects by itself, and `inspect` notices if it cannot.
                Some(Err(error)) if error.rdkafka_error_code().is_some_and(is_disconnect) => break,
                Some(record) => record?,
            };

            let partition = record.partition();
            let time = record.timestamp().to_millis().unwrap_or(0);
            let key = record.key().unwrap_or_default();
            let found = Record::new(record.offset(), time, key, record.payload().unwrap_or_default());

            if let Some(last) = self.unverified.get(&partition).copied().filter(|last| last.offset <= found.offset) {
                if last.is_contradicted_by(found, self.may_be_compacted) {
                    self.position.diverged.insert(partition);
                    self.error = Some(Error(DIVERGED.into()));
                    return Ok(());
                }

                self.unverified.remove(&partition);
                // The record was fetched only for verification, unless the position has been rewound to before it.
                let is_already_read = found.offset == last.offset && found.offset < self.position.next[&partition];
                if is_already_read {
                    continue;
                }
            }

            let is_repeat = self.position.advance(partition, found);
            if record.payload_len() > self.subscription.message_bytes_max {
                self.position.last.remove(&partition); // the next reader must not fetch this record again
                let name = format!("the record at offset {} of partition {partition}", record.offset());
                batch.push(Fetched::Gap(positions::oversize_gap(&name, record.payload_len())));
                continue;
            }

            let mut message = incoming(&record);
            // From this time, in microseconds, the queue tells whether the inbox may have forgotten the event's id.
            message.repeat_of = is_repeat.then(|| positions::plausible_time(time.saturating_mul(1_000)));
            bytes += message.bytes();
            batch.push(Fetched::Message(message));
        }

        // The client's position also advances past transaction markers, which it does not deliver.
        for (partition, position) in offsets(&self.topic.consumer().position()?)? {
            self.position.next.entry(partition).and_modify(|next| *next = position.max(*next));
        }
        Ok(())
    }

    /// Fails if the topic was recreated, because the client would keep its old offsets. Returns the number of partitions.
    fn require_same_topic(&self) -> Result<usize, Error> {
        let description = self.topic.describe()?;
        if self.position.is_of_other_topic(description.id.as_deref()) {
            return Err(Error(GROUP_CHANGED.into()));
        }
        Ok(description.partitions)
    }

    /// Returns a gap if `error` shows that a log was truncated. The next reader detects deletion by retention, but it may
    /// miss a truncated log that has grown again.
    fn truncation(&self, error: &KafkaError) -> Option<Fetched> {
        // With `auto.offset.reset = error`, this code means that an offset is outside its log.
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::AutoOffsetReset) {
            return None;
        }

        let next = self.fetch_offsets();
        let firsts = self.topic.bounds(next.len(), Offset::Beginning).unwrap_or_default();
        let is_retention = firsts.iter().any(|(partition, first)| next[partition] < *first);

        let text = format!("a partition's log was cut back; the offsets by partition were {next:?}");
        (!is_retention).then_some(Fetched::Gap(text))
    }

    fn explain(&self, error: KafkaError) -> Error {
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::BadCompression) {
            return error.into();
        }

        let mut unread = self.position.next.clone();
        let ends = self.topic.bounds(unread.len(), Offset::End).unwrap_or_default();
        unread.retain(|partition, next| ends.get(partition) != Some(next));
        Error(format!(
            "a record batch is damaged, or expands far beyond event_bytes_max; by partition, it is at one of the offsets \
             {unread:?}; hint: raise event_bytes_max, or pass it with `postbox seek`"
        ))
    }

    /// Checks the topic and the group for changes, and returns the lag. Also commits, because Kafka expires old offsets.
    pub(super) fn inspect(&mut self) -> Result<u64, Error> {
        let partitions = self.require_same_topic()?;
        let found = offsets(&self.topic.committed(self.committed.len())?)?;
        // Someone else has moved the group's offsets. The next reader reconciles them with the stored position.
        if found.iter().any(|(partition, offset)| self.committed.get(partition) != Some(offset)) {
            return Err(Error(GROUP_CHANGED.into()));
        }
        self.commit()?;

        if partitions > self.position.next.len() {
            self.topic.refresh_metadata()?;
            grow(&mut self.position, partitions, &self.subscription);
        }

        let ends = self.ends()?;
        self.update_barrier(&ends)?;
        Ok(ends.iter().map(|(partition, end)| (end - self.position.next[partition]).max(0) as u64).sum())
    }
}

/// Adds new partitions to the position. Warns if the new count moves keys between old partitions, which can reorder them.
fn grow(position: &mut Position, partitions: usize, subscription: &Subscription) {
    let before = position.next.len();
    if partitions > before && !partitions.is_multiple_of(before) {
        tracing::warn!(
            topic = %subscription.topic,
            group = %subscription.group,
            "the topic has grown from {before} to {partitions} partitions, which moves keys between the old partitions \
             and can reorder their unread events; hint: grow a topic only to a multiple of its partition count"
        );
    }
    position.grow(partitions);
}

/// Uses the records' timestamps to decide how far to go back in each truncated partition.
fn limit_rereading(topic: &Topic, position: &mut Position, partitions: &[Partition]) -> Result<(), Error> {
    let now = jiff::Timestamp::now().as_millisecond();

    for partition in partitions {
        if position.is_truncated(partition) {
            let newest = position.last.get(&partition.number).map_or(now, |last| last.time.clamp(0, now));
            let recent = topic.offset_at(partition.number, newest - REREAD_MILLIS)?;
            let first_new = topic.offset_at(partition.number, newest + 1)?;
            position.limit_rereading(partition, recent, first_new);
        }
    }
    Ok(())
}

fn is_disconnect(code: RDKafkaErrorCode) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure, Resolve};
    matches!(code, AllBrokersDown | BrokerTransportFailure | Resolve)
}
