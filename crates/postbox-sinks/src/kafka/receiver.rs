//! Reads a topic for `postbox receive`. The receiver's lease already admits only one reader, so it assigns itself all
//! partitions, and never joins the consumer group.
//!
//! The consumer's database stores the position, and the group's offsets only mirror it. `position` decides where each
//! partition resumes, `cursor` reads from there, `growth` delays new partitions, and `topic` queries the brokers.
//!
//! The receiver is the process that moves messages from the broker into the consumer's database. A position has each
//! partition's `next` offset, and the `furthest` one ever reached. A record before that is a repeat: it was read before.

mod cursor;
mod growth;
mod position;
mod topic;

use super::KafkaSink;
use crate::connector::Diagnosis;
use crate::positions;
use crate::receive::{Fetched, Incoming, Log, Move, Opening, Reader, Receiver, Subscription, Target};
use async_trait::async_trait;
use cursor::Cursor;
use position::{Offsets, Position};
use postbox_engine::Headers;
use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Headers as _, Message};
use std::time::Duration;
use topic::Topic;

/// Limits the wait for a sample record, because a partition's last offsets may hold only transaction markers.
const SAMPLE_WAIT: Duration = Duration::from_secs(3);

/// A cause with a hint.
struct Error(String);

impl From<KafkaError> for Error {
    fn from(error: KafkaError) -> Error {
        Error(explain(&error))
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Error> + Send + 'static) -> Result<T, String> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?;
    result.map_err(|Error(text)| text)
}

fn connect(sink: &KafkaSink, subscription: &Subscription) -> Result<Topic, String> {
    Topic::new(sink, subscription).map_err(|error| explain(&error))
}

#[async_trait]
impl Receiver for KafkaSink {
    fn validate_topic(&self, topic: &str) -> Result<(), String> {
        KafkaSink::unusable(topic).map_or(Ok(()), Err)
    }

    /// A `Log` is a broker in which a consumer can seek, unlike in a queue. It is unrelated to the engine's trait.
    fn log(&self) -> Option<&dyn Log> {
        Some(self)
    }

    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String> {
        let topic = connect(self, subscription)?;
        let subscription = subscription.clone();

        let mut cursor = blocking(|| Cursor::open(topic, subscription)).await?;
        // The cursor checks that the last records read are still there, and only compaction excuses a missing one.
        if !cursor.position.last.is_empty() {
            let policy = self.topic_setting(&cursor.subscription.topic, "cleanup.policy").await;
            // The user may lack the right to read the policy, and compaction cannot be ruled out then.
            cursor.may_be_compacted = policy.as_deref() != Some("delete");
        }
        Ok(Box::new(KafkaReader(Some(cursor))))
    }

    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String> {
        let topic = connect(self, subscription)?;
        let group = subscription.group.clone();

        let found = blocking(move || {
            let partitions = topic.describe()?.partitions;
            let committed = topic::offsets(&topic.committed(partitions)?)?.len();
            Ok(format!("{partitions} partitions; group {group} has offsets for {committed}"))
        });

        // The warning is about plain text to remote brokers. That is valid, so it does not fail the check.
        let warning = self.warning().map(Diagnosis::warning);
        let found: String = found.await?;
        Ok(warning.into_iter().chain([Diagnosis::passed(found)]).collect())
    }
}

#[async_trait]
impl Log for KafkaSink {
    async fn locate(&self, subscription: &Subscription, target: Target, allows_repeats: bool) -> Result<Move, String> {
        let topic = connect(self, subscription)?;
        // `postbox seek` is the remedy for a damaged position, so such a position counts as absent.
        let stored = positions::parse(subscription).unwrap_or_default();
        blocking(move || locate(&topic, stored, target, allows_repeats)).await
    }

    async fn retention(&self, subscription: &Subscription) -> Result<Option<Duration>, String> {
        let topic = &subscription.topic;
        // Without `delete` in the policy, Kafka ignores `retention.ms`.
        if self.topic_setting(topic, "cleanup.policy").await.as_deref() == Some("compact") {
            return Ok(Some(Duration::MAX));
        }

        let millis = self.topic_setting(topic, "retention.ms").await.and_then(|text| text.parse::<i64>().ok());
        // Kafka writes -1 for no limit.
        Ok(millis.map(|millis| u64::try_from(millis).map_or(Duration::MAX, Duration::from_millis)))
    }

    async fn recent(&self, subscription: &Subscription, count: usize) -> Result<Vec<Incoming>, String> {
        let topic = connect(self, subscription)?;
        blocking(move || recent(&topic, count)).await
    }
}

/// Computes the position that `postbox seek` moves the consumer to, and a preview line for each partition.
fn locate(topic: &Topic, stored: Option<Position>, target: Target, allows_repeats: bool) -> Result<Move, Error> {
    let description = topic.describe()?;
    let partitions = topic.partitions(description.partitions)?;
    // A recreated topic has another id, and the stored offsets mean nothing in it.
    let stored = stored.filter(|stored| !stored.is_of_other_topic(description.id.as_deref())).unwrap_or_default();

    let mut next = match target {
        Target::Start => partitions.iter().map(|partition| (partition.number, partition.first)).collect(),
        Target::Time(millis) => topic.offsets_at(description.partitions, millis)?,
        Target::End => Offsets::new(),
    };

    let mut preview = Vec::new();
    let mut furthest = Offsets::new();
    for partition in partitions {
        let from = stored.next.get(&partition.number).copied().or(partition.committed);
        // The default is the readable end: `stable` is the start of the oldest open transaction, or else the end of the log.
        let to = *next.entry(partition.number).or_insert(partition.stable);
        preview.push(positions::preview(&format!("partition {} continues at offset", partition.number), from, to));

        // With `--allow-repeats`, the records from `to` on count as never read. They are then applied again if the inbox has
        // forgotten them.
        let read = stored.furthest.get(&partition.number).copied().or(from).unwrap_or(0);
        furthest.insert(partition.number, if allows_repeats { read.min(to) } else { read });
    }

    let position = Position { furthest, ..Position::at(description.id, next) };
    Ok(Move { position: positions::to_text(&position), preview })
}

/// Reads up to `count` records from the ends of the partitions, as samples for `postbox check`.
fn recent(topic: &Topic, count: usize) -> Result<Vec<Incoming>, Error> {
    let mut starts = Offsets::new();
    let mut available = 0;
    for partition in topic.partitions(topic.describe()?.partitions)? {
        let start = partition.first.max(partition.stable - count as i64);
        available += (partition.stable - start).max(0) as usize;
        starts.insert(partition.number, start);
    }

    topic.consumer().assign(&topic.list(&starts)?)?;
    let records = std::iter::from_fn(|| topic.consumer().poll(SAMPLE_WAIT)).take(count.min(available));
    records.map(|record| Ok(incoming(&record?))).collect()
}

/// Runs the cursor's calls on the blocking thread pool. Holds `None` during a call, and after an error.
struct KafkaReader(Option<Cursor>);

impl KafkaReader {
    async fn call<T: Send + 'static>(&mut self, work: fn(&mut Cursor) -> Result<T, Error>) -> Result<T, String> {
        let mut cursor = self.0.take().expect("a failed reader is dropped");
        let (result, cursor) = blocking(move || Ok((work(&mut cursor)?, cursor))).await?;

        self.0 = Some(cursor);
        Ok(result)
    }
}

#[async_trait]
impl Reader for KafkaReader {
    fn opening(&self) -> Opening {
        self.0.as_ref().map(|cursor| cursor.opening.clone()).unwrap_or_default()
    }

    async fn start(&mut self) -> Result<(), String> {
        self.call(Cursor::start).await
    }

    fn position(&self) -> Option<String> {
        self.0.as_ref().map(|cursor| positions::to_text(&cursor.position))
    }

    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        self.call(Cursor::poll).await
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        self.call(Cursor::commit).await
    }

    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        self.call(Cursor::inspect).await.map(Some)
    }
}

fn incoming(message: &BorrowedMessage<'_>) -> Incoming {
    let mut headers = Headers::with_capacity(256);
    if let Some(all) = message.headers() {
        // rdkafka panics on a header name that is not UTF-8, and has no fallible accessor.
        let readable = (0..all.count()).filter_map(|index| std::panic::catch_unwind(|| all.get(index)).ok());
        for header in readable {
            if let Some(value) = header.value {
                headers.push(header.key, value);
            }
        }
    }

    let partition = message.partition();
    let offset = message.offset();
    // The timestamp keeps positions unique if the topic is recreated.
    let at = message.timestamp().to_millis().unwrap_or(0);
    Incoming {
        key: message.key().map(<[u8]>::to_vec),
        headers,
        body: message.payload().map(<[u8]>::to_vec),
        position: Some(format!("{partition}:{offset}:{at}")),
        ..Incoming::default()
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
        _ => {
            "check `brokers`, the security options and that the brokers are running; the addresses in the brokers' \
             `advertised.listeners` must also be reachable from this machine"
        }
    };
    format!("Kafka: {error}; hint: {hint}")
}
