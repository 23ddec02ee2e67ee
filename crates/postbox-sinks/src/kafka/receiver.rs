//! Reads a topic for `postbox receive`. The receiver's lease already admits only one reader, so it assigns itself all
//! partitions, and uses the consumer group only to store offsets.

use super::KafkaSink;
use super::side_clients::{SideClient, TIMEOUT};
use crate::connector::Diagnosis;
use crate::internal::receive::{BATCH_BYTES, Fetched, Incoming, Reader, Receiver, Start, Subscription};
use async_trait::async_trait;
use postbox_engine::Headers;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Headers as _, Message};
use rdkafka::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::time::Duration;

const WAIT: Duration = Duration::from_secs(1);
const SETTINGS: [(&str, &str); 7] = [
    ("isolation.level", "read_committed"),
    // A position that retention has passed must be reported, and not skipped.
    ("auto.offset.reset", "error"),
    ("enable.partition.eof", "false"),
    // Other requests to a broker wait behind a fetch.
    ("fetch.wait.max.ms", "100"),
    // These three bound the memory, without long pauses when the queue is full.
    ("queued.max.messages.kbytes", "8192"),
    ("queued.min.messages", "20000"),
    ("fetch.queue.backoff.ms", "5"),
];

/// By partition.
type Offsets = BTreeMap<i32, i64>;

struct KafkaReader {
    consumer: SideClient<BaseConsumer>,
    /// Absent only during a call.
    state: Option<State>,
}

struct State {
    subscription: Subscription,
    /// The next offset of each assigned partition.
    next: Offsets,
    /// Not yet returned. Until then, no offset may be committed past them.
    gaps: Vec<Fetched>,
    /// A partition has stopped, because its position is no longer in the log. The next poll fails.
    has_lost_position: bool,
}

#[async_trait]
impl Receiver for KafkaSink {
    fn validate_topic(&self, topic: &str) -> Result<(), String> {
        KafkaSink::unusable(topic).map_or(Ok(()), Err)
    }

    fn has_groups(&self) -> bool {
        true
    }

    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String> {
        let mut reader = self.reader(subscription)?;
        reader
            .call(|consumer, state| state.assign_new_partitions(consumer).and_then(|()| state.commit(consumer)))
            .await?;
        Ok(Box::new(reader))
    }

    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String> {
        let read = |consumer: &BaseConsumer, state: &mut State| {
            let partitions = state.partitions(consumer)?;
            Ok((
                partitions.len(),
                offsets(&consumer.committed_offsets(state.list(partitions, Offset::Invalid)?, TIMEOUT)?)?,
            ))
        };
        let (partitions, committed) = self.reader(subscription)?.call(read).await?;
        let group = &subscription.group;
        let found = format!("{partitions} partitions; group {group} has offsets for {}", committed.len());
        Ok(self
            .warning()
            .map(|text| format!("warning: {text}"))
            .into_iter()
            .chain([found])
            .map(Diagnosis::passed)
            .collect())
    }
}

impl KafkaSink {
    fn reader(&self, subscription: &Subscription) -> Result<KafkaReader, String> {
        let consumer = self.consumer_with(&subscription.group, &SETTINGS).map_err(|error| explain(&error))?;
        let subscription = subscription.clone();
        let state = State { subscription, next: Offsets::new(), gaps: Vec::new(), has_lost_position: false };
        Ok(KafkaReader { consumer, state: Some(state) })
    }
}

impl KafkaReader {
    async fn call<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&BaseConsumer, &mut State) -> KafkaResult<T> + Send + 'static,
    ) -> Result<T, String> {
        let mut state = self.state.take().expect("a cancelled reader is dropped");
        let (result, state) = self.consumer.call(move |consumer| (work(consumer, &mut state), state)).await;
        self.state = Some(state);
        result.map_err(|error| explain(&error))
    }
}

#[async_trait]
impl Reader for KafkaReader {
    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        self.call(|consumer, state| state.poll(consumer)).await
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        self.call(|consumer, state| state.commit(consumer)).await
    }

    /// Also commits, because Kafka deletes offsets that are not renewed.
    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        self.call(|consumer, state| {
            state.assign_new_partitions(consumer)?;
            // The client's position also passes the markers of transactions.
            for (partition, position) in offsets(&consumer.position()?)? {
                state.next.entry(partition).and_modify(|next| *next = position.max(*next));
            }
            state.commit(consumer)?;
            let ends = state.bounds(consumer, state.next.keys().copied(), Offset::End)?;
            Ok(Some(ends.iter().map(|(partition, end)| (end - state.next[partition]).max(0) as u64).sum()))
        })
        .await
    }
}

impl State {
    fn list(&self, partitions: impl IntoIterator<Item = i32>, offset: Offset) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        partitions.into_iter().try_for_each(|n| list.add_partition_offset(&self.subscription.topic, n, offset))?;
        Ok(list)
    }

    fn positions(&self, offsets: &Offsets) -> KafkaResult<TopicPartitionList> {
        let (mut list, topic) = (TopicPartitionList::new(), &self.subscription.topic);
        offsets.iter().try_for_each(|(n, offset)| list.add_partition_offset(topic, *n, Offset::Offset(*offset)))?;
        Ok(list)
    }

    fn partitions(&self, consumer: &BaseConsumer) -> KafkaResult<Vec<i32>> {
        let metadata = consumer.fetch_metadata(Some(&self.subscription.topic), TIMEOUT)?;
        match metadata.topics().first().map(|topic| (topic.error(), topic.partitions())) {
            Some((Some(code), _)) => Err(KafkaError::MetadataFetch(code.into())),
            Some((None, partitions @ [_, ..])) => Ok(partitions.iter().map(|partition| partition.id()).collect()),
            _ => Err(KafkaError::MetadataFetch(RDKafkaErrorCode::UnknownTopicOrPartition)),
        }
    }

    /// The first or the last offset of each partition.
    fn bounds(
        &self,
        consumer: &BaseConsumer,
        partitions: impl Iterator<Item = i32>,
        end: Offset,
    ) -> KafkaResult<Offsets> {
        let list = self.list(partitions, end)?;
        let count = list.count();
        let found = offsets(&consumer.offsets_for_times(list, TIMEOUT)?)?;
        if found.len() == count {
            Ok(found)
        } else {
            Err(KafkaError::OffsetFetch(RDKafkaErrorCode::LeaderNotAvailable))
        }
    }

    fn assign_new_partitions(&mut self, consumer: &BaseConsumer) -> KafkaResult<()> {
        let mut new = self.partitions(consumer)?;
        new.retain(|partition| !self.next.contains_key(partition));
        if new.is_empty() {
            return Ok(());
        }
        let committed = offsets(&consumer.committed_offsets(self.list(new.clone(), Offset::Invalid)?, TIMEOUT)?)?;
        let firsts = self.bounds(consumer, new.iter().copied(), Offset::Beginning)?;
        let ends = self.bounds(consumer, new.iter().copied(), Offset::End)?;
        let start = if self.next.is_empty() { self.subscription.start } else { Start::Resume };
        let mut starts = Offsets::new();
        for partition in new {
            let (first, end) = (firsts[&partition], ends[&partition]);
            let (offset, gap) = starting_offset(committed.get(&partition).copied(), first, end, start);
            starts.insert(partition, offset);
            self.gaps.extend(gap.map(|gap| Fetched::Gap(format!("partition {partition}: {gap}"))));
        }
        consumer.incremental_assign(&self.positions(&starts)?)?;
        self.next.extend(starts);
        Ok(())
    }

    fn commit(&self, consumer: &BaseConsumer) -> KafkaResult<()> {
        if self.gaps.is_empty() { consumer.commit(&self.positions(&self.next)?, CommitMode::Sync) } else { Ok(()) }
    }

    fn poll(&mut self, consumer: &BaseConsumer) -> KafkaResult<Vec<Fetched>> {
        if self.has_lost_position {
            return Err(KafkaError::MessageConsumption(RDKafkaErrorCode::AutoOffsetReset));
        }
        let (mut batch, mut bytes) = (std::mem::take(&mut self.gaps), 0);
        while batch.len() < self.subscription.batch_max && bytes < BATCH_BYTES {
            let message = match consumer.poll(if batch.is_empty() { WAIT } else { Duration::ZERO }) {
                None => break,
                // The client reconnects by itself, and `inspect` notices if it cannot.
                Some(Err(error)) if error.rdkafka_error_code().is_some_and(is_disconnect) => break,
                Some(Err(error)) if error.rdkafka_error_code() == Some(RDKafkaErrorCode::AutoOffsetReset) => {
                    self.has_lost_position = true;
                    batch.extend(self.truncation(consumer));
                    break;
                }
                Some(message) => message?,
            };
            bytes += message.payload_len() + message.key_len();
            self.next.insert(message.partition(), message.offset() + 1);
            batch.push(Fetched::Message(incoming(&message)));
        }
        Ok(batch)
    }

    /// The next reader notices what retention has deleted. It cannot notice a log that was cut and has grown again.
    fn truncation(&self, consumer: &BaseConsumer) -> Option<Fetched> {
        let firsts = self.bounds(consumer, self.next.keys().copied(), Offset::Beginning).unwrap_or_default();
        let is_retention = firsts.iter().any(|(partition, first)| self.next[partition] < *first);
        let text = format!("a partition's log was cut back; the offsets by partition were {:?}", self.next);
        (!is_retention).then_some(Fetched::Gap(text))
    }
}

fn is_disconnect(code: RDKafkaErrorCode) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure, Resolve};
    matches!(code, AllBrokersDown | BrokerTransportFailure | Resolve)
}

/// Where to read a partition that holds the offsets `first..end`, and what may be missing before that.
fn starting_offset(committed: Option<i64>, first: i64, end: i64, start: Start) -> (i64, Option<String>) {
    match committed {
        Some(next) if next < first => (first, Some(format!("Kafka has deleted the offsets {next} to {}", first - 1))),
        Some(next) if next > end => (first, Some(format!("the log ends at offset {end}, but {next} had been read"))),
        Some(next) => (next, None),
        None if start == Start::Now => (end, None),
        None if start == Start::Resume && first > 0 => {
            (first, Some(format!("the group has no offset, and Kafka has deleted those before {first}")))
        }
        None => (first, None),
    }
}

fn offsets(list: &TopicPartitionList) -> KafkaResult<Offsets> {
    let mut offsets = Offsets::new();
    for element in list.elements() {
        element.error()?;
        if let Offset::Offset(offset) = element.offset() {
            offsets.insert(element.partition(), offset);
        }
    }
    Ok(offsets)
}

fn incoming(message: &BorrowedMessage<'_>) -> Incoming {
    let mut headers = Headers::with_capacity(256);
    if let Some(all) = message.headers() {
        // rdkafka panics on a header name that is not UTF-8, and has no fallible accessor.
        let readable = (0..all.count()).filter_map(|index| std::panic::catch_unwind(|| all.get(index)).ok());
        readable.for_each(|header| header.value.into_iter().for_each(|value| headers.push(header.key, value)));
    }
    // With the timestamp, a topic that was created again does not repeat positions.
    let (partition, offset, at) = (message.partition(), message.offset(), message.timestamp().to_millis().unwrap_or(0));
    Incoming {
        topic: None,
        key: message.key().map(<[u8]>::to_vec),
        headers,
        body: message.payload().map(<[u8]>::to_vec),
        position: Some(format!("{partition}:{offset}:{at}")),
    }
}

fn explain(error: &KafkaError) -> String {
    use RDKafkaErrorCode as Code;
    let hint = match error.rdkafka_error_code() {
        Some(Code::UnknownTopicOrPartition | Code::UnknownTopic) => "create the topic, or correct `topics`",
        Some(Code::TopicAuthorizationFailed) => "allow Read and Describe on the topic",
        Some(Code::GroupAuthorizationFailed) => "allow Read on the consumer group",
        Some(Code::UnknownMemberId | Code::IllegalGeneration | Code::RebalanceInProgress) => {
            "another application is a member of the consumer group; stop it, or set `group` to another name"
        }
        Some(Code::AutoOffsetReset) => "the receiver reconnects, and stores a dead event if messages are missing",
        _ => "check `brokers`, the security options and that the brokers are running",
    };
    format!("Kafka: {error}; hint: {hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_position_within_the_log_or_a_first_start_has_no_gap() {
        let start = |committed, start| {
            let (offset, gap) = starting_offset(committed, 10, 20, start);
            (offset, gap.is_some())
        };
        assert_eq!(
            [9, 10, 20, 21].map(|next| start(Some(next), Start::Now)),
            [(10, true), (10, false), (20, false), (10, true)]
        );
        let starts = [Start::Oldest, Start::Now, Start::Resume];
        assert_eq!(starts.map(|from| start(None, from)), [(10, false), (20, false), (10, true)]);
    }
}
