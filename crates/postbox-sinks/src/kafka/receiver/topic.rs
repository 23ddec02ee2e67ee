//! The receiver's two Kafka clients, and its blocking queries for a topic's metadata and offsets.
//!
//! The receiver is the process that moves messages from the broker into the consumer's database.

use super::position::{Offsets, Partition};
use crate::kafka::KafkaSink;
use crate::kafka::side_clients::{SideClient, TIMEOUT, committed_offsets};
use crate::positions::FOLLOWER_MARK;
use crate::receive::Subscription;
use rdkafka::bindings as native;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{IsError, KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::{Offset, TopicPartitionList};
use std::ffi::CString;
use std::time::Duration;

const SETTINGS: [(&str, &str); 8] = [
    ("isolation.level", "read_committed"),
    // A position that retention has passed must be reported, and not skipped.
    ("auto.offset.reset", "error"),
    ("enable.partition.eof", "false"),
    // Other requests to a broker wait behind a fetch.
    ("fetch.wait.max.ms", "100"),
    // These three bound the memory, without long pauses when the queue is full.
    ("queued.max.messages.kbytes", "8192"),
    ("queued.min.messages", "8000"),
    ("fetch.queue.backoff.ms", "5"),
    // For a consumer, this is only the lowest `fetch.max.bytes` that the client accepts.
    ("message.max.bytes", "1000"),
];
/// The client decompresses a whole response at once. A record batch that is larger comes alone.
const FETCH_BYTES: &str = "131072";

pub(super) struct Topic {
    name: String,
    consumer: SideClient<BaseConsumer>,
    /// A second client for queries. It sees offsets beyond open transactions, and its requests never wait behind a fetch.
    observer: SideClient<BaseConsumer>,
}

pub(super) struct Description {
    /// Tells the topic from an earlier one with the same name. `None` if the broker reports no id, which arrives as zeros.
    pub(super) id: Option<String>,
    pub(super) partitions: usize,
}

impl Topic {
    /// Creates the clients without blocking.
    pub(super) fn new(sink: &KafkaSink, subscription: &Subscription) -> KafkaResult<Topic> {
        // This also limits the buffer for zstd, which grows in large steps.
        let response_bytes = (2 * subscription.message_bytes_max).to_string();
        let defaults = [("fetch.max.bytes", FETCH_BYTES), ("receive.message.max.bytes", &response_bytes)];

        // The user's client options may replace `defaults`, but not `SETTINGS`.
        let mut settings = SETTINGS.to_vec();
        settings.extend(defaults.into_iter().filter(|(key, _)| sink.client.get(key).is_none()));

        Ok(Topic {
            name: subscription.topic.clone(),
            consumer: sink.consumer_with(&subscription.group, &settings)?,
            observer: sink.consumer_with(&subscription.group, &[("isolation.level", "read_uncommitted")])?,
        })
    }

    pub(super) fn consumer(&self) -> &BaseConsumer {
        &self.consumer.client
    }

    pub(super) fn describe(&self) -> KafkaResult<Description> {
        while self.observer.client.poll(Duration::ZERO).is_some() {} // reports of lost connections would pile up

        describe(&self.observer.client, &self.name).map_err(KafkaError::MetadataFetch)
    }

    pub(super) fn list(&self, offsets: &Offsets) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for (&partition, &offset) in offsets {
            list.add_partition_offset(&self.name, partition, Offset::Offset(offset))?;
        }
        Ok(list)
    }

    fn list_all(&self, partitions: usize, offset: Offset) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for partition in (0..).take(partitions) {
            list.add_partition_offset(&self.name, partition, offset)?;
        }
        Ok(list)
    }

    /// The group's committed offsets. `Offset::Invalid` is only a placeholder in the request.
    pub(super) fn committed(&self, partitions: usize) -> KafkaResult<TopicPartitionList> {
        committed_offsets(self.consumer(), &self.list_all(partitions, Offset::Invalid)?)
    }

    /// Whether the group's offsets are marked as the copy of a position in a consumer's database.
    pub(super) fn is_follower(&self, partitions: usize) -> KafkaResult<bool> {
        Ok(self.committed(partitions)?.elements().iter().any(|element| element.metadata() == FOLLOWER_MARK))
    }

    /// Each partition's first offset at or after this time. Partitions without such a record are left out.
    pub(super) fn offsets_at(&self, partitions: usize, millis: i64) -> KafkaResult<Offsets> {
        // The request carries the time in place of an offset. Negative values have special meanings, such as "the end".
        let times = self.list_all(partitions, Offset::Offset(millis.max(0)))?;
        offsets(&self.consumer().offsets_for_times(times, TIMEOUT)?)
    }

    /// The partition's first record at or after this time. Unlike `offsets_at`, this also looks beyond open transactions.
    pub(super) fn offset_at(&self, partition: i32, millis: i64) -> KafkaResult<Option<i64>> {
        let time = self.list(&Offsets::from([(partition, millis.max(0))]))?;
        Ok(offsets(&self.observer.client.offsets_for_times(time, TIMEOUT)?)?.remove(&partition))
    }

    /// Each partition's first offset for `Offset::Beginning`, or the offset after its last record for `Offset::End`.
    pub(super) fn bounds(&self, partitions: usize, end: Offset) -> KafkaResult<Offsets> {
        self.bounds_for(&self.observer.client, partitions, end)
    }

    fn bounds_for(&self, client: &BaseConsumer, partitions: usize, end: Offset) -> KafkaResult<Offsets> {
        let found = offsets(&client.offsets_for_times(self.list_all(partitions, end)?, TIMEOUT)?)?;
        // Callers look up every partition in the result, so a partial answer is an error.
        if found.len() != partitions {
            return Err(KafkaError::OffsetFetch(RDKafkaErrorCode::LeaderNotAvailable));
        }
        Ok(found)
    }

    /// Refreshes both clients, which would otherwise look for a new partition in their cached metadata.
    pub(super) fn refresh_metadata(&self) -> KafkaResult<()> {
        for client in [&self.consumer, &self.observer] {
            client.client.fetch_metadata(Some(&self.name), TIMEOUT)?;
        }
        Ok(())
    }

    pub(super) fn partitions(&self, count: usize) -> KafkaResult<Vec<Partition>> {
        self.refresh_metadata()?;

        let committed = offsets(&self.committed(count)?)?;
        let firsts = self.bounds(count, Offset::Beginning)?;
        // The consumer reads only committed records, so its end is the start of the oldest open transaction.
        let stable = self.bounds_for(self.consumer(), count, Offset::End)?;
        let ends = self.bounds(count, Offset::End)?;

        let partition = |(number, first)| Partition {
            number,
            first,
            stable: stable[&number],
            end: ends[&number],
            committed: committed.get(&number).copied(),
        };
        Ok(firsts.into_iter().map(partition).collect())
    }
}

pub(super) fn offsets(list: &TopicPartitionList) -> KafkaResult<Offsets> {
    let mut offsets = Offsets::new();
    for element in list.elements() {
        element.error()?;
        if let Offset::Offset(offset) = element.offset() {
            offsets.insert(element.partition(), offset);
        }
    }
    Ok(offsets)
}

#[allow(unsafe_code)] // The rdkafka crate does not show topic ids.
fn describe(consumer: &BaseConsumer, topic: &str) -> Result<Description, RDKafkaErrorCode> {
    let name = CString::new(topic).map_err(|_| RDKafkaErrorCode::InvalidTopic)?;
    let mut names = [name.as_ptr()];
    let client = consumer.client().native_ptr();

    // SAFETY: the borrow keeps the client alive. The request copies the names, and holds its own reference to the queue. The
    // event is read before it is destroyed.
    unsafe {
        let queue = native::rd_kafka_queue_new(client);
        let topics = native::rd_kafka_TopicCollection_of_topic_names(names.as_mut_ptr(), names.len());
        native::rd_kafka_DescribeTopics(client, topics, std::ptr::null(), queue);
        native::rd_kafka_TopicCollection_destroy(topics);

        let event = native::rd_kafka_queue_poll(queue, TIMEOUT.as_millis() as i32);
        let description = if event.is_null() { Err(RDKafkaErrorCode::OperationTimedOut) } else { read_reply(event) };
        native::rd_kafka_event_destroy(event); // accepts null
        native::rd_kafka_queue_destroy(queue);
        description
    }
}

/// # Safety
/// `event` is the live result of a `DescribeTopics` request.
#[allow(unsafe_code)]
unsafe fn read_reply(event: *mut native::rd_kafka_event_t) -> Result<Description, RDKafkaErrorCode> {
    // SAFETY: the event owns everything that these calls return, and `topics` has `count` elements.
    unsafe {
        let error = native::rd_kafka_event_error(event);
        if error.is_error() {
            return Err(error.into());
        }

        let mut count = 0;
        let result = native::rd_kafka_event_DescribeTopics_result(event);
        let topics = native::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        if count != 1 {
            return Err(RDKafkaErrorCode::UnknownTopicOrPartition);
        }

        let error = native::rd_kafka_error_code(native::rd_kafka_TopicDescription_error(*topics)); // accepts null
        if error.is_error() {
            return Err(error.into());
        }

        let mut partitions = 0;
        native::rd_kafka_TopicDescription_partitions(*topics, &raw mut partitions);

        let id = native::rd_kafka_TopicDescription_topic_id(*topics);
        let high = native::rd_kafka_Uuid_most_significant_bits(id);
        let low = native::rd_kafka_Uuid_least_significant_bits(id);
        Ok(Description { id: (high != 0 || low != 0).then(|| format!("{high:016x}{low:016x}")), partitions })
    }
}
