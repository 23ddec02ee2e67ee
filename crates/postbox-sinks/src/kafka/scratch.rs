//! A temporary topic for `postbox verify`.

use super::KafkaSink;
use super::side_clients::{SideClient, TIMEOUT};
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;
use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication, TopicResult};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{Headers, Message};
use rdkafka::{Offset, TopicPartitionList};
use std::time::{Duration, Instant};

/// Several partitions show that each aggregate stays in one.
const PARTITIONS: i32 = 3;
/// Asks for the brokers' default replication factor.
const DEFAULT_REPLICATION: i32 = -1;
/// A read ends when no message arrives for this long.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct ScratchTopic {
    sink: KafkaSink,
    name: String,
    /// Opened by the first read, and kept so that each read continues after the last. `SideClient::call` runs the
    /// consumer's blocking methods off the async threads.
    reader: Option<SideClient<BaseConsumer>>,
}

impl ScratchTopic {
    pub(super) fn new(sink: KafkaSink, name: &str) -> ScratchTopic {
        ScratchTopic { sink, name: name.into(), reader: None }
    }
}

/// The request's timeout includes the broker's wait for the operation, so it must be the longer one.
fn options() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(2 * TIMEOUT)).operation_timeout(Some(TIMEOUT))
}

fn outcome(results: KafkaResult<Vec<TopicResult>>) -> Result<(), String> {
    let mut results = results.map_err(|error| error.to_string())?.into_iter();
    results.try_for_each(|result| result.map(drop).map_err(|(_, code)| code.to_string()))
}

#[async_trait]
impl Scratch for ScratchTopic {
    fn kind(&self) -> &'static str {
        "Kafka topic"
    }

    fn topic(&self) -> &str {
        &self.name
    }

    async fn create(&self) -> Result<(), String> {
        let admin = self.sink.admin().map_err(|error| error.to_string())?;
        let topic = NewTopic::new(&self.name, PARTITIONS, TopicReplication::Fixed(DEFAULT_REPLICATION));
        outcome(admin.client.create_topics([&topic], &options()).await)
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                // The topic's name serves as the group id. The consumer never joins that group, and never commits.
                let reader = self.sink.consumer(&self.name).map_err(|error| error.to_string())?;
                let topic = self.name.clone();
                reader.call(move |consumer| assign(consumer, &topic)).await.map_err(|error| error.to_string())?;
                reader
            }
        };
        self.reader.insert(reader).call(poll).await
    }

    async fn remove(&self) -> Result<(), String> {
        let admin = self.sink.admin().map_err(|error| error.to_string())?;
        outcome(admin.client.delete_topics(&[&self.name], &options()).await)
    }
}

/// A broker learns of a new topic a moment after the controller has created it, so this waits for the topic.
fn assign(consumer: &BaseConsumer, topic: &str) -> KafkaResult<()> {
    let deadline = Instant::now() + TIMEOUT;

    while Instant::now() < deadline {
        let metadata = consumer.fetch_metadata(Some(topic), TIMEOUT)?;
        let mut partitions = TopicPartitionList::new();
        for partition in metadata.topics().iter().flat_map(|topic| topic.partitions()) {
            partitions.add_partition_offset(topic, partition.id(), Offset::Beginning)?;
        }

        // Fetching metadata also succeeds for a missing topic. An empty assignment would read nothing forever.
        if partitions.count() > 0 {
            return consumer.assign(&partitions);
        }
        std::thread::sleep(POLL_TIMEOUT);
    }
    Err(KafkaError::MetadataFetch(RDKafkaErrorCode::UnknownTopicOrPartition))
}

fn poll(consumer: &BaseConsumer) -> Result<Vec<ReadBack>, String> {
    let mut messages = Vec::new();
    while let Some(polled) = consumer.poll(POLL_TIMEOUT) {
        match polled {
            Ok(message) => {
                let id = message.headers().and_then(|all| all.iter().find(|header| header.key == ReadBack::ID_HEADER));
                messages.push(ReadBack::new(id.and_then(|id| id.value), message.payload().unwrap_or_default()));
            }
            Err(error) if error.rdkafka_error_code() == Some(RDKafkaErrorCode::TopicAuthorizationFailed) => {
                return Err(format!("{error}; hint: allow this user to read the topic"));
            }
            Err(_) => {} // the client recovers by itself
        }
    }
    Ok(messages)
}
