//! Restores a fixture's Kafka topic and its consumer group on the shared broker.
//!
//! A fixture is the data that an earlier release left behind, from which the upgrade tests continue.

use crate::support::harness::{DEADLINE, until};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use postbox_testkit::services::Kafka;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde::Deserialize;

/// Where `seek` puts the consumer group: at the offsets that the fixture recorded, or at the start of each partition.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Position {
    Stored,
    Oldest,
}

#[derive(Deserialize)]
pub(super) struct KafkaTopic {
    name: String,
    group: String,
    /// The group's offset in each partition.
    offsets: Vec<i64>,
    messages: Vec<KafkaMessage>,
}

#[derive(Deserialize)]
struct KafkaMessage {
    partition: i32,
    offset: i64,
    timestamp: i64,
    key: String,
    /// Names and values in turn.
    headers: Vec<String>,
    payload: String,
}

impl KafkaTopic {
    /// Writes each message at its original partition, offset and timestamp, which make up its position.
    #[tokio::main]
    pub(super) async fn restore(&self) {
        // The fixture's timestamps are fixed. Kafka must neither delete them as too old, nor refuse them as in the future.
        let forever = i64::MAX.to_string();
        let any_timestamp = [("retention.ms", "-1"), ("message.timestamp.after.max.ms", &forever)];
        Kafka::shared().create_topic(&self.name, self.offsets.len() as u32, &any_timestamp).unwrap();

        let producer: FutureProducer = client().create().unwrap();
        for message in &self.messages {
            let mut headers = OwnedHeaders::new();
            for [key, value] in message.headers.as_chunks().0 {
                headers = headers.insert(Header { key, value: Some(value) });
            }

            let record = FutureRecord::to(&self.name)
                .partition(message.partition)
                .timestamp(message.timestamp)
                .key(&message.key)
                .headers(headers)
                .payload(&message.payload);
            assert_eq!(producer.send(record, DEADLINE).await.unwrap().offset, message.offset);
        }
    }

    pub(super) fn seek(&self, position: Position) {
        let mut offsets = TopicPartitionList::new();
        for (partition, &stored) in (0..).zip(&self.offsets) {
            let offset = if position == Position::Stored { stored } else { 0 };
            offsets.add_partition_offset(&self.name, partition, Offset::Offset(offset)).unwrap();
        }

        let consumer: BaseConsumer = client().set("group.id", &self.group).create().unwrap();
        until("the group's coordinator is ready", || consumer.commit(&offsets, CommitMode::Sync).is_ok());
    }

    /// The id that the broker gave the restored topic, in hexadecimal. The receiver's stored position names the original
    /// topic's id, so the test substitutes this one.
    pub(super) fn id(&self) -> String {
        let partition = self.messages[0].partition;
        let file = Kafka::shared().folder().join(format!("node/data/{}-{partition}/partition.metadata", self.name));
        let metadata = std::fs::read_to_string(file).unwrap();

        let (_, encoded) = metadata.split_once("topic_id: ").unwrap();
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded.trim()).unwrap();
        uuid::Uuid::from_slice(&bytes).unwrap().simple().to_string()
    }
}

fn client() -> ClientConfig {
    ClientConfig::new().set("bootstrap.servers", Kafka::shared().bootstrap()).clone()
}
