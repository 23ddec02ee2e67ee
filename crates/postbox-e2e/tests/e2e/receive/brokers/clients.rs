//! Helpers that change a scene's topic behind postbox's back, as other producers and operators do. They use the brokers'
//! own clients.
//!
//! A `Scene` is the fixture with one topic and its consumer `billing`. A `Foreign` is a message that postbox did not send.

use super::{Scene, foreign};
use crate::support::harness::{DEADLINE, until};
use postbox_testkit::brokers::{Foreign, nats, redis::url};
use postbox_testkit::services::Kafka;
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

/// A connection that speaks the NATS wire protocol directly, because the client library cannot send every header.
pub(super) struct Nats(BufReader<TcpStream>);

impl Nats {
    /// Publishes the message, and returns the server's JSON reply.
    pub(super) fn request(&mut self, subject: &str, message: &Foreign) -> Value {
        let lines = message.headers.iter().flat_map(|(name, value)| [name.as_bytes(), b": ", value, b"\r\n"].concat());
        let headers = [b"NATS/1.0\r\n", &*Vec::from_iter(lines), b"\r\n"].concat();
        let inbox = postbox_testkit::unique_name("inbox");
        let sizes = format!("{} {}", headers.len(), headers.len() + message.body.len());

        let command = format!("SUB {inbox} {inbox}\r\nHPUB {subject} {inbox} {sizes}\r\n");
        self.0.get_mut().write_all(&[command.as_bytes(), &headers, &message.body, b"\r\n"].concat()).unwrap();

        // Skip the protocol's own lines, such as `INFO` and `MSG`. Only the reply's body starts with a brace.
        let mut lines = (&mut self.0).lines().map(Result::unwrap);
        lines.find(|line| line.starts_with('{')).unwrap().parse().unwrap()
    }

    fn try_api(&mut self, operation: &str, body: &Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.request(&format!("$JS.API.{operation}"), &Foreign { body: body.into(), ..Foreign::default() })
    }

    /// Calls the JetStream API, and asserts that the call succeeds.
    pub(super) fn api(&mut self, operation: &str, body: &Value) {
        let reply = self.try_api(operation, body);
        assert!(reply["error"].is_null(), "{operation}: {reply}");
    }
}

impl Scene {
    /// The broker's port, which follows the last colon of the connector's options.
    fn port(&self) -> u16 {
        let after_host = self.options.rsplit(':').next().unwrap();
        after_host.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap()
    }

    pub(super) fn nats(&self) -> Nats {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port())).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();

        let login = json!({ "user": "relay", "pass": nats::PASSWORD, "headers": true, "verbose": false });
        socket.write_all(format!("CONNECT {login}\r\n").as_bytes()).unwrap();
        Nats(BufReader::new(socket))
    }

    /// The test kit gives the stream NAME the subject `allowed.NAME`, to which even its restricted user may publish.
    pub(super) fn nats_stream(&self) -> &str {
        self.topic.trim_start_matches("allowed.")
    }

    /// Makes the stream also store the subjects below the topic, and returns their pattern.
    pub(super) fn add_subjects(&self) -> String {
        let name = self.nats_stream();
        let pattern = format!("{}.>", self.topic);
        self.nats().api(&format!("STREAM.UPDATE.{name}"), &json!({ "name": name, "subjects": [self.topic, pattern] }));
        pattern
    }

    /// The name of the receiver's durable consumer, which is NATS's equivalent of a consumer group.
    fn nats_consumer(&self) -> String {
        format!("billing-{}", self.topic.replace('.', "_"))
    }

    fn redis_connection(&self) -> redis::Connection {
        redis::Client::open(url(self.port())).unwrap().get_connection().unwrap()
    }

    /// Runs a Redis command, in which `KEY` stands for the topic.
    pub(super) fn redis<T: redis::FromRedisValue>(&self, command: &str) -> T {
        let command = command.replace("KEY", &self.topic);
        redis::Cmd::new().arg(Vec::from_iter(command.split(' '))).query(&mut self.redis_connection()).unwrap()
    }

    /// The settings of a Kafka client. Tests share the server, so each has a consumer group that is named after its topic.
    pub(super) fn kafka(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", Kafka::shared().bootstrap()).set("group.id", &self.topic);
        config
    }

    fn kafka_admin(&self) -> AdminClient<DefaultClientContext> {
        self.kafka().create().unwrap()
    }

    /// Returns an offset for each partition, which `choose` picks from its low and high watermarks. Waits until each
    /// partition has a leader.
    fn kafka_offsets(&self, choose: impl Fn(i64, i64) -> i64) -> TopicPartitionList {
        // With `read_committed`, the high watermark would stop at the first open transaction.
        let client: BaseConsumer = self.kafka().set("isolation.level", "read_uncommitted").create().unwrap();
        let mut offsets = TopicPartitionList::new();

        for partition in client.fetch_metadata(Some(&self.topic), DEADLINE).unwrap().topics()[0].partitions() {
            until("the partition has a leader", || {
                let Ok((first, end)) = client.fetch_watermarks(&self.topic, partition.id(), DEADLINE) else {
                    return false;
                };
                offsets.add_partition_offset(&self.topic, partition.id(), Offset::Offset(choose(first, end))).is_ok()
            });
        }
        offsets
    }

    /// Produces to Kafka. The key `a` goes to the first partition, `b` to the second, and so on.
    pub(super) fn produce_with(&self, producer: &FutureProducer, messages: &[Foreign]) {
        let send = |message: &Foreign| {
            let headers = message.headers.iter().map(|(key, value)| Header { key, value: Some(value) });
            let record = FutureRecord::to(&self.topic)
                .partition(i32::from(message.key.as_bytes()[0] - b'a'))
                .key(&message.key)
                .headers(headers.fold(OwnedHeaders::new(), OwnedHeaders::insert))
                .payload(&message.body);
            producer.send_result(record).map_err(|(error, _)| error).unwrap()
        };

        // Collecting enqueues all messages before the first wait, so that the producer can batch them.
        for delivery in Vec::from_iter(messages.iter().map(send)) {
            self.runtime.block_on(delivery).unwrap().map_err(|(error, _)| error).unwrap();
        }
    }

    /// Creates a producer with one additional setting. Idempotence keeps the order across retries, and the high size limit
    /// leaves it to the broker to refuse a large message.
    pub(super) fn kafka_producer(&self, key: &str, value: &str) -> FutureProducer {
        let mut config = self.kafka();
        config
            .set("enable.idempotence", "true")
            .set("message.max.bytes", "1000000000")
            .set(key, value)
            .create()
            .unwrap()
    }

    pub(super) fn produce(&self, messages: &[Foreign]) {
        match self.sink {
            "kafka" => self.produce_with(&self.kafka_producer("compression.type", "lz4"), messages),
            "nats" => {
                let mut nats = self.nats();
                for message in messages {
                    let reply = nats.request(&self.topic, message);
                    assert!(reply["error"].is_null());
                }
            }
            "redis" => {
                let mut connection = self.redis_connection();
                for Foreign { headers, body, .. } in messages {
                    let mut add = redis::cmd("XADD");
                    add.arg(&self.topic).arg("*").arg(headers).arg("payload").arg(body).exec(&mut connection).unwrap();
                }
            }
            _ => {
                // For the other brokers, `target` is the test kit's handle on the queue.
                let queue = self.target.as_ref().unwrap();
                for message in messages {
                    self.runtime.block_on(queue.send_foreign(message)).unwrap();
                }
            }
        }
    }

    /// Produces messages such as `a1 a2 b1`. Each name is a message's type and id, and its letter is the aggregate.
    pub(super) fn write(&self, names: &str) {
        self.produce(&Vec::from_iter(names.split(' ').map(foreign)));
    }

    /// Deletes all but the last `keep` messages of each partition.
    pub(super) fn trim(&self, keep: usize) {
        match self.sink {
            "kafka" => {
                let starts = self.kafka_offsets(|first, end| first.max(end - keep as i64));
                self.runtime.block_on(self.kafka_admin().delete_records(&starts, &AdminOptions::new())).unwrap();
            }
            "nats" => self.nats().api(&format!("STREAM.PURGE.{}", self.nats_stream()), &json!({ "keep": keep })),
            _ => self.redis(&format!("XTRIM KEY MAXLEN {keep}")),
        }
    }

    /// Deletes the topic, and creates an empty one with the same name. On Redis, the next write creates it.
    pub(super) fn recreate(&self) {
        match self.sink {
            "kafka" => {
                let admin = self.kafka_admin();
                let deleted = self.runtime.block_on(admin.delete_topics(&[&self.topic], &AdminOptions::new()));
                deleted.unwrap().remove(0).unwrap();
                until("the topic is gone", || {
                    let all = admin.inner().fetch_metadata(None, DEADLINE).unwrap();
                    all.topics().iter().all(|topic| topic.name() != self.topic)
                });

                Kafka::shared().create_topic(&self.topic, 3, &[]).unwrap();
            }
            "nats" => {
                let name = self.nats_stream();
                self.nats().api(&format!("STREAM.DELETE.{name}"), &Value::Null);
                self.nats().api(&format!("STREAM.CREATE.{name}"), &json!({ "name": name, "subjects": [self.topic] }));
            }
            _ => self.redis("DEL KEY"),
        }
    }

    pub(super) fn set_partitions(&self, count: usize) {
        let admin = self.kafka_admin();
        let more = [NewPartitions::new(&self.topic, count)];
        self.runtime.block_on(admin.create_partitions(&more, &AdminOptions::new())).unwrap().remove(0).unwrap();

        until("the partitions exist", || self.kafka_offsets(|_, end| end).count() == count);
    }

    /// Deletes the consumer group, and returns whether it existed.
    pub(super) fn delete_group(&self) -> bool {
        match self.sink {
            "kafka" => {
                let admin = self.kafka_admin();
                let deleted = self.runtime.block_on(admin.delete_groups(&[&self.topic], &AdminOptions::new()));
                deleted.unwrap()[0].is_ok()
            }
            "nats" => {
                let operation = format!("CONSUMER.DELETE.{}.{}", self.nats_stream(), self.nats_consumer());
                self.nats().try_api(&operation, &Value::Null)["success"] == true
            }
            // `XGROUP DESTROY` fails if the key is missing, as it is after `recreate`.
            _ => self.redis("EXISTS KEY") && self.redis("XGROUP DESTROY KEY billing"),
        }
    }

    pub(super) fn move_group_to_start(&self) {
        self.recreate_group(false);
    }

    pub(super) fn move_group_to_end(&self) {
        self.recreate_group(true);
    }

    /// Creates or replaces the consumer group, at the end or at the start of the topic. No receiver may be running.
    fn recreate_group(&self, at_end: bool) {
        self.delete_group();

        match self.sink {
            "kafka" => {
                let offsets = self.kafka_offsets(|first, end| if at_end { end } else { first });
                let client: BaseConsumer = self.kafka().create().unwrap();
                until("the coordinator is ready", || client.commit(&offsets, CommitMode::Sync).is_ok());
            }
            "nats" => {
                let stream = self.nats_stream();
                let config = json!({
                    "durable_name": self.nats_consumer(),
                    "filter_subject": self.topic,
                    "ack_policy": "explicit",
                    "deliver_policy": if at_end { "new" } else { "all" },
                });
                let operation = format!("CONSUMER.DURABLE.CREATE.{stream}.{}", self.nats_consumer());
                self.nats().api(&operation, &json!({ "stream_name": stream, "config": config }));
            }
            _ => self.redis(&format!("XGROUP CREATE KEY billing {} MKSTREAM", if at_end { "$" } else { "0" })),
        }
    }
}
