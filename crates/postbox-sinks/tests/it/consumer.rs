//! Test helpers that read topics with a Kafka consumer and check the order of their messages.

use crate::DEADLINE;
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Headers, Message};
use rdkafka::metadata::MetadataTopic;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// A record that was read from a topic.
pub(crate) struct ConsumedRecord {
    pub(crate) partition: i32,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) payload: Option<Vec<u8>>,
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    /// The names of the headers whose value is null. `headers` shows them as empty.
    pub(crate) null_headers: Vec<String>,
    pub(crate) timestamp_ms: Option<i64>,
}

impl ConsumedRecord {
    pub(crate) fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_slice())
    }

    /// The number that the test gave the event, which is stored in the last four bytes of its id.
    pub(crate) fn number(&self) -> u32 {
        let id = std::str::from_utf8(self.header("event_id").expect("an event id")).unwrap();
        u32::from_str_radix(&id[id.len() - 8..], 16).unwrap()
    }
}

/// Waits until every partition of the topic has a leader, which can take a while on a busy machine.
pub(crate) fn wait_for_topic(client: &ClientConfig, topic: &str) {
    let consumer: BaseConsumer = client.clone().set("group.id", "reader").create().unwrap();
    let deadline = Instant::now() + DEADLINE;
    let has_leaders = |topic: &MetadataTopic| {
        let partitions = topic.partitions();
        topic.error().is_none() && !partitions.is_empty() && partitions.iter().all(|partition| partition.leader() >= 0)
    };

    while !consumer.fetch_metadata(Some(topic), DEADLINE).unwrap().topics().iter().any(has_leaders) {
        assert!(Instant::now() < deadline, "no broker knows {topic}");
        postbox_testkit::blocking_poll_pause();
    }
}

/// Reads a topic from its beginning to its end, as it is now.
pub(crate) fn read_all(client: &ClientConfig, topic: &str, partitions: i32) -> Vec<ConsumedRecord> {
    let consumer: BaseConsumer =
        client.clone().set("group.id", "reader").set("enable.auto.commit", "false").create().unwrap();
    let deadline = Instant::now() + DEADLINE;

    let mut list = TopicPartitionList::new();
    let mut end_offsets: HashMap<i32, i64> = HashMap::new();
    for partition in 0..partitions {
        let (low, high) = consumer.fetch_watermarks(topic, partition, DEADLINE).unwrap();
        list.add_partition_offset(topic, partition, Offset::Beginning).unwrap();
        if high > low {
            end_offsets.insert(partition, high);
        }
    }
    consumer.assign(&list).unwrap();

    let mut seen = Vec::new();
    while !end_offsets.is_empty() {
        assert!(Instant::now() < deadline, "the end of the topic is not reached: {end_offsets:?}");
        let Some(message) = consumer.poll(Duration::from_millis(100)) else { continue };
        let message = message.unwrap();
        if end_offsets.get(&message.partition()).is_some_and(|high| message.offset() + 1 >= *high) {
            end_offsets.remove(&message.partition());
        }

        let headers = || message.headers().into_iter().flat_map(|headers| headers.iter());
        seen.push(ConsumedRecord {
            partition: message.partition(),
            key: message.key().map(<[u8]>::to_vec),
            payload: message.payload().map(<[u8]>::to_vec),
            null_headers: headers().filter(|h| h.value.is_none()).map(|h| h.key.to_owned()).collect(),
            timestamp_ms: message.timestamp().to_millis(),
            headers: headers().map(|h| (h.key.to_owned(), h.value.unwrap_or_default().to_vec())).collect(),
        });
    }
    seen
}

pub(crate) fn plaintext(bootstrap: &str) -> ClientConfig {
    // Unlike `ClientConfig::new`, this keeps OpenSSL's cleanup at exit from crashing librdkafka's threads.
    let mut client = postbox_auth::internal::kafka_client_config();
    client.set("bootstrap.servers", bootstrap);
    client
}

/// Asserts that each key's first deliveries are in order, and returns the number of duplicates.
pub(crate) fn check_order(seen: &[ConsumedRecord]) -> usize {
    let mut last: HashMap<&[u8], u32> = HashMap::new();
    let mut known = HashSet::new();
    for message in seen {
        let number = message.number();
        if known.insert(number) {
            let last = last.insert(message.key.as_deref().expect("a key"), number);
            assert!(last.is_none_or(|last| last < number), "{number} came first after {last:?} of the same key");
        }
    }
    seen.len() - known.len()
}
