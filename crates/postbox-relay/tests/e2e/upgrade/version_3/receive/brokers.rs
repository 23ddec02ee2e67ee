//! Receivers in the middle of their topics, with their queues on PostgreSQL. An event's letter is its aggregate.
//!
//! | Producer | Event id | Read by 0.3.0 | Unread |
//! |---|---|---|---|
//! | postbox | Its own | `a1`, `b1` | `a1` again, `a2`, `a3`, `b2` |
//! | Another | From the topic and a header | `p1` (applied), `q1` (dead) | `p1` again, `p2`, `q2` |
//! | CloudEvents | From `ce_source` and `ce_id` | `r1` | `r1` again, `r2` |
//! | Another | From the position | `u1`, and an undecodable message | `u2` |

use super::{Database, VERSION};
use crate::harness::{DEADLINE, Folder, until};
use crate::upgrade::fixture::assert_includes;
use postbox_testkit::brokers::redis::{Redis, url};
use postbox_testkit::services::Kafka;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde::Deserialize;

/// The messages in all topics, and the distinct events among them.
const MESSAGES: usize = 17;
const EVENTS: usize = 14;

/// Where the broker's consumer groups are.
#[derive(Clone, Copy, PartialEq)]
enum Position {
    Stored,
    Oldest,
}

/// `connection` has the broker's connection keys, and `seek` moves its groups.
fn continues_in_mid_topic(broker: &str, connection: &str, mut seek: impl FnMut(Position)) {
    let config = VERSION.read("receive.toml").replace("BROKER", broker).replace("CONNECTION", connection);

    for migrate in [false, true] {
        let database = Database::on_postgres(broker);
        let folder = Folder::with_config(&config).env("DATABASE_URL", &database.url);
        if migrate {
            folder.ok(&["migrate"]);
        }

        seek(Position::Stored);
        receive(&folder, &database, MESSAGES);
        assert_stored_as_released(&database, broker);

        database.applies("analytics", &["u1", "u2"]);
        database.applies("billing", &["a1", "a2", "a3", "b1", "b2", "p2", "r1", "r2"]);
        folder.ok(&["events", "retry", "--consumer", "billing", "--type", "q1", "--yes"]);
        database.applies("billing", &["q1", "q2"]);

        // A redelivery is dropped only if its id is derived as 0.3.0 derived it.
        seek(Position::Oldest);
        receive(&folder, &database, 2 * MESSAGES);
        database.applies("analytics", &[]);
        database.applies("billing", &[]);
    }
}

/// Runs the receivers until they have counted this many messages, including those from before the upgrade.
fn receive(folder: &Folder, database: &Database, messages: usize) {
    let receiver = folder.start(&["receive"]);
    until("the topics are read", || database.sum("received + duplicates") >= messages);
    receiver.stop();

    assert_eq!(database.sum("received"), EVENTS);
    assert_eq!(database.sum("duplicates"), messages - EVENTS);
}

/// The queue must have the ids, lanes, states and content that 0.3.0 stores for the same messages.
fn assert_stored_as_released(database: &Database, broker: &str) {
    let stored = database.sql(&VERSION.read("received.sql")).concat();
    let released = VERSION.read(&format!("{broker}.jsonl"));

    assert_eq!(stored.len(), released.lines().count(), "{stored:#?}");
    for (stored, released) in stored.iter().zip(released.lines()) {
        assert_includes(&stored.parse().unwrap(), &released.parse().unwrap(), released);
    }
}

#[derive(Deserialize)]
struct KafkaTopic {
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
    async fn restore(&self, client: &ClientConfig) {
        let forever = i64::MAX.to_string();
        let any_timestamp = [("retention.ms", "-1"), ("message.timestamp.after.max.ms", &forever)];
        Kafka::shared().create_topic(&self.name, self.offsets.len() as u32, &any_timestamp).unwrap();

        let producer: FutureProducer = client.create().unwrap();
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

    fn seek(&self, client: &ClientConfig, position: Position) {
        let mut offsets = TopicPartitionList::new();
        for (partition, &stored) in (0..).zip(&self.offsets) {
            let offset = if position == Position::Stored { stored } else { 0 };
            offsets.add_partition_offset(&self.name, partition, Offset::Offset(offset)).unwrap();
        }

        let consumer: BaseConsumer = client.clone().set("group.id", &self.group).create().unwrap();
        until("the group's coordinator is ready", || consumer.commit(&offsets, CommitMode::Sync).is_ok());
    }
}

#[test]
fn kafka_continues_in_mid_topic() {
    let brokers = Kafka::shared().bootstrap();
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", &brokers);

    let topics: Vec<KafkaTopic> = serde_json::from_str(&VERSION.unzip("kafka-topics.json.gz")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    topics.iter().for_each(|topic| runtime.block_on(topic.restore(&client)));

    continues_in_mid_topic("kafka", &format!("brokers = '{brokers}'"), |position| {
        topics.iter().for_each(|topic| topic.seek(&client, position));
    });
}

/// Each stream's dump has its group. That of the orders also has two entries that are delivered, but not stored.
#[test]
fn redis_continues_in_mid_topic() {
    let url = url(Redis::shared().unwrap().port);
    let mut connection = redis::Client::open(&*url).unwrap().get_connection().unwrap();
    let groups = [
        ("upgrade_v3_orders", "billing"),
        ("upgrade_v3_payments", "billing"),
        ("upgrade_v3_clicks", "upgrade_v3_analytics"),
    ];

    continues_in_mid_topic("redis", &format!("url = '{url}'"), |position| {
        let mut commands = redis::pipe();
        for (topic, group) in groups {
            let dump = std::fs::read(VERSION.path(&format!("redis-{topic}.dump"))).unwrap();
            commands.cmd("RESTORE").arg(topic).arg(0).arg(dump).arg("REPLACE");

            if position == Position::Oldest {
                commands.cmd("XGROUP").arg(&["DESTROY", topic, group]);
                commands.cmd("XGROUP").arg(&["CREATE", topic, group, "0"]);
            }
        }
        commands.exec(&mut connection).unwrap();
    });
}
