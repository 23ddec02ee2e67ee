//! Reads a topic for `postbox reconcile`. The consumer joins no group and commits nothing.
//!
//! That command looks for published events that the broker lacks. The `Search` has the expected events, and the returned
//! `Expiry` says which of them retention may have removed. The default expiry excuses none.
//!
//! A partition's horizon is the time of its oldest record. A missing event from before that time may have expired.

use super::KafkaSink;
use super::side_clients::TIMEOUT;
use crate::search::{Expiry, Search};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Headers, Message};
use rdkafka::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// librdkafka needs a group's name even for a consumer that never contacts the group.
const GROUP: &str = "postbox-reconcile";
/// Reading fails after this time without a message.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const SETTINGS: [(&str, &str); 6] = [
    // A partition's last offset may have no visible record, such as a transaction marker. Only EOF then ends the read.
    ("enable.partition.eof", "true"),
    // An open transaction of another producer must not hide the records after it.
    ("isolation.level", "read_uncommitted"),
    ("auto.offset.reset", "earliest"),
    // These three bound the memory, without long pauses when the queue is full.
    ("queued.max.messages.kbytes", "8192"),
    ("queued.min.messages", "20000"),
    ("fetch.queue.backoff.ms", "5"),
];

impl KafkaSink {
    pub(super) async fn search_topic(&self, topic: &str, search: &mut Search) -> Result<Expiry, String> {
        let failed = |error: KafkaError| {
            format!("cannot read topic {topic}: {error}; hint: the user needs Read and Describe on the topic")
        };
        let consumer = self.consumer_with(GROUP, &SETTINGS).map_err(failed)?;

        // The blocking task must own the search, so it is moved there and back.
        let name = topic.to_owned();
        let mut moved = std::mem::replace(search, Search::new(Arc::default()));
        let (horizons, moved) = consumer.call(move |consumer| (read_topic(consumer, &name, &mut moved), moved)).await;
        *search = moved;

        let horizons = horizons.map_err(failed)?;
        if search.is_complete() || horizons.is_empty() {
            return Ok(Expiry::default());
        }

        let policy = self.topic_setting(topic, "cleanup.policy").await;
        Ok(match policy.as_deref() {
            Some("delete") => Expiry::by_partition(horizons, format!("topic {topic} has deleted its older records")),
            // Compaction can also remove a record that is newer than the horizon, so it excuses any missing event.
            Some(_) => Expiry::any(format!("topic {topic} is compacted")),
            None => Expiry::any(format!("topic {topic} may be compacted, and the user lacks DescribeConfigs on it")),
        })
    }
}

/// Searches the topic. If events are still missing, returns each partition's horizon. A missing topic has no partitions.
fn read_topic(consumer: &BaseConsumer, topic: &str, search: &mut Search) -> KafkaResult<Vec<Option<i64>>> {
    let metadata = consumer.fetch_metadata(Some(topic), TIMEOUT)?;
    let mut times = TopicPartitionList::new();
    for found in metadata.topics().iter().filter(|found| found.name() == topic) {
        match found.error().map(RDKafkaErrorCode::from) {
            None | Some(RDKafkaErrorCode::UnknownTopicOrPartition) => {}
            Some(code) => return Err(KafkaError::MetadataFetch(code)),
        }
        for partition in 0..found.partitions().len() as i32 {
            // `offsets_for_times` takes a time in milliseconds in place of the offset. `since` is in microseconds.
            times.add_partition_offset(topic, partition, Offset::Offset(search.since() / 1_000))?;
        }
    }
    if times.count() == 0 {
        return Ok(Vec::new());
    }

    let mut ranges = BTreeMap::new();
    for start in consumer.offsets_for_times(times, TIMEOUT)?.elements() {
        start.error()?;
        let (_, end) = consumer.fetch_watermarks(topic, start.partition(), TIMEOUT)?;
        // Kafka returns no offset if all records are older, so there is nothing to read.
        let first = if let Offset::Offset(offset) = start.offset() { offset } else { end };
        ranges.insert(start.partition(), first..end);
    }

    read(consumer, topic, &ranges, |message| {
        record_event_ids(message, search);
        !search.is_complete()
    })?;
    if search.is_complete() {
        return Ok(Vec::new());
    }
    ranges.into_keys().map(|partition| horizon(consumer, topic, partition)).collect()
}

/// The time of the partition's oldest record in microseconds, rounded up. `None` if the partition has deleted no record.
fn horizon(consumer: &BaseConsumer, topic: &str, partition: i32) -> KafkaResult<Option<i64>> {
    let (first, end) = consumer.fetch_watermarks(topic, partition, TIMEOUT)?;
    if first == 0 {
        return Ok(None);
    }

    let mut oldest = None;
    read(consumer, topic, &BTreeMap::from([(partition, first..end)]), |message| {
        oldest = message.timestamp().to_millis();
        false
    })?;
    // If no record with a time is left, any event may have expired.
    Ok(Some(oldest.map_or(i64::MAX, |millis| millis.saturating_mul(1_000).saturating_add(999))))
}

/// Visits the records in each partition's range of offsets, for as long as `visit` returns true.
fn read(
    consumer: &BaseConsumer,
    topic: &str,
    ranges: &BTreeMap<i32, Range<i64>>,
    mut visit: impl FnMut(&BorrowedMessage<'_>) -> bool,
) -> KafkaResult<()> {
    let mut assignment = TopicPartitionList::new();
    let mut ends = BTreeMap::new();
    for (partition, range) in ranges.iter().filter(|(_, range)| range.start < range.end) {
        assignment.add_partition_offset(topic, *partition, Offset::Offset(range.start))?;
        ends.insert(*partition, range.end);
    }
    consumer.assign(&assignment)?;

    let mut last_message_at = Instant::now();
    let mut last_error = KafkaError::MessageConsumption(RDKafkaErrorCode::OperationTimedOut);
    while !ends.is_empty() {
        match consumer.poll(Duration::from_secs(1)) {
            Some(Ok(message)) if !visit(&message) => break,
            Some(Ok(message)) => {
                if ends.get(&message.partition()).is_some_and(|end| message.offset() + 1 >= *end) {
                    ends.remove(&message.partition());
                }
                last_message_at = Instant::now();
            }
            Some(Err(KafkaError::PartitionEOF(partition))) => {
                ends.remove(&partition);
            }
            Some(Err(error)) if error.rdkafka_error_code() == Some(RDKafkaErrorCode::TopicAuthorizationFailed) => {
                return Err(error);
            }
            _ if last_message_at.elapsed() > SILENCE_MAX => return Err(last_error),
            Some(Err(error)) => last_error = error, // the client recovers by itself
            None => {}
        }
    }
    consumer.unassign()
}

/// Reports the event's id to the search, wherever the envelope has put it. A dead letter does not count as a delivery.
fn record_event_ids(message: &BorrowedMessage<'_>, search: &mut Search) {
    #[derive(serde::Deserialize)]
    struct CloudEvent<'a> {
        id: &'a str,
    }

    let mut id = None;
    let mut other_id = None;
    let mut is_structured = false;
    for header in message.headers().into_iter().flat_map(Headers::iter) {
        match header.key {
            "event_id" => id = header.value,
            // These are the id headers of a CloudEvent and of Debezium's envelope.
            "ce_id" | "id" => other_id = other_id.or(header.value),
            "content-type" => is_structured = header.value == Some(&b"application/cloudevents+json"[..]),
            "dead-reason" => return,
            _ => {}
        }
    }

    let document = message.payload().filter(|_| is_structured).map(serde_json::from_slice::<CloudEvent<'_>>);
    let in_document = document.and_then(Result::ok).map(|event| event.id.as_bytes());
    for id in [id, other_id, in_document].into_iter().flatten() {
        search.mark_found(id);
    }
}
