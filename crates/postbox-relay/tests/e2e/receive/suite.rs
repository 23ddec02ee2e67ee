//! The conformance suite that every receiver passes, and the cases of single brokers.

use super::{Server, Shop};
use crate::harness::until;
use crate::monitoring::{not_ready, ready};
use postbox_testkit::brokers::{self, Target};
use postbox_testkit::services::Kafka;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

macro_rules! suite {
    ($($broker:ident)*) => {$(
        mod $broker {
            suite!(@tests $broker:
                keeps_every_field_and_drops_duplicates
                a_batch_that_was_never_stored_keeps_its_place
                a_full_queue_pauses_reading
                a_missing_topic_is_named_everywhere
            );
        }
    )*};
    (@tests $broker:ident: $($test:ident)*) => {$(
        #[test]
        fn $test() {
            super::$test(stringify!($broker));
        }
    )*};
}

suite!(amqp kafka nats pubsub rabbitmq redis sqs);

/// A new topic, and a shop whose stream writes to it and whose consumer reads it.
struct Scene {
    shop: Shop,
    sink: &'static str,
    topic: String,
    options: String,
    _target: Option<Box<dyn Target>>,
    runtime: Runtime,
}

impl Scene {
    fn new(sink: &'static str, consumer: &str) -> Scene {
        let runtime = Runtime::new().unwrap();
        let target = (sink != "kafka").then(|| runtime.block_on(brokers::target(sink)).unwrap());
        let (topic, options) = target.as_ref().map_or_else(kafka_topic, |target| (target.topic(), target.options()));
        let mut shop = Shop::direct(Server::Postgres, "");
        for (name, value) in target.iter().flat_map(|target| target.environment()) {
            shop.folder = shop.folder.env(name, &value);
        }
        let scene = Scene { shop, sink, topic, options, _target: target, runtime };
        scene.configure(&scene.topic, consumer);
        scene
    }

    fn configure(&self, topic: &str, consumer: &str) {
        let Scene { sink, options, .. } = self;
        let from = if ["sns", "eventbridge"].contains(sink) { "sqs" } else { sink };
        self.shop.configure(
            &format!("sink = '{sink}'\nroutes = [{{ topic = '{}' }}]\n[stream.main.{sink}]\n{options}", self.topic),
            &format!(
                "from = '{from}'\ntopics = ['{topic}']\nlease = '1h'\n{consumer}\n[receive.billing.{from}]\n{options}"
            ),
        );
        // The same stream without the consumer, so that a relay starts no receiver.
        let config = std::fs::read_to_string(self.shop.folder.file("postbox.toml")).unwrap();
        let (source, rest) = config.split_once("[sources.billing]").unwrap();
        let stream = rest.split_once("[stream.main]").unwrap().1.split_once("[receive.billing]").unwrap().0;
        std::fs::write(self.shop.folder.file("relay.toml"), format!("{source}[stream.main]{stream}")).unwrap();
    }

    /// Sends what the outbox has to the broker.
    fn relay(&self) {
        let folder = &self.shop.folder;
        let relay = folder.relay(&["--config", "relay.toml"]);
        relay.stderr.wait_for("lease acquired");
        until("the outbox is drained", || {
            let status = &folder.json(&["status", "--json", "--config", "relay.toml"])[0];
            ["pending", "replay", "retry", "dead"].iter().all(|count| status[count] == 0)
        });
        relay.stop();
    }

    fn send(&self, names: &str) {
        self.shop.publish(names);
        self.relay();
    }
}

fn kafka_topic() -> (String, String) {
    let topic = crate::kafka::topic_name();
    Kafka::shared().create_topic(&topic, 3, &[]).unwrap();
    (topic, format!("brokers = '{}'\n", Kafka::shared().bootstrap()))
}

fn numbered(numbers: std::ops::RangeInclusive<u32>) -> String {
    Vec::from_iter(numbers.map(|number| format!("a{number}"))).join(" ")
}

/// The events are in the broker before the consumer exists.
fn keeps_every_field_and_drops_duplicates(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let shop = &scene.shop;
    let headers = Value::Object((0..12).map(|n| (format!("x-{n}"), json!(format!(" é{n}")))).collect());
    shop.outbox_sql(&format!(
        "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload,
           payload_binary, content_type, headers)
         VALUES ('order', 'Zoë 42', 7, 'json', 2, '{{\"sum\":  1.10}}', NULL, 'application/json', '{headers}'),
           ('order', 'b', NULL, 'binary', 1, NULL, X'00ff', 'image/png', '{{}}'),
           ('order', 'c', NULL, 'tombstone', 1, NULL, NULL, 'application/json', '{{}}')"
    ));
    scene.relay();
    shop.folder.ok(&["check"]);
    let receiver = shop.receiver();
    until("the events are received", || shop.received() == 3);
    let columns = "event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type, encode(payload, 'escape')";
    assert_eq!(
        Vec::from_iter(
            shop.sql(&format!("SELECT {columns} FROM postbox.queue ORDER BY 1")).iter().map(|row| row.join("|"))
        ),
        [
            r"binary|order|b|NULL|1|image/png|\000\377",
            r#"json|order|Zoë 42|7|2|application/json|{"sum":  1.10}"#,
            "tombstone|order|c|NULL|1|application/json|NULL"
        ]
    );
    let stored = shop.sql("SELECT headers FROM postbox.queue ORDER BY event_type");
    assert_eq!([0, 1, 2].map(|n| stored[n][0].parse::<Value>().unwrap()), [json!({}), headers, json!({})]);

    shop.folder.ok(&["events", "replay", "--since", "1h", "--yes"]);
    scene.relay();
    until("the replay is dropped", || shop.status()["duplicates"].as_u64() >= Some(3));
    assert_eq!(shop.status()["pending"], 3);
    shop.folder.ok(&["reconcile", "--consumer", "billing"]);
    ready(&receiver);
    receiver.stop();
    assert_eq!(shop.status()["receiver"], Value::Null);
}

#[test]
fn sns_keeps_every_field() {
    keeps_every_field_and_drops_duplicates("sns");
}

#[test]
fn eventbridge_keeps_every_field() {
    keeps_every_field_and_drops_duplicates("eventbridge");
}

/// The first receiver holds a batch when it is killed. The standby must not start with the messages behind that batch.
fn a_batch_that_was_never_stored_keeps_its_place(sink: &'static str) {
    let scene = Scene::new(sink, "batch_max = 4");
    let shop = &scene.shop;
    shop.sql(
        "CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''frozen for the audit''; END';
         CREATE TRIGGER no BEFORE INSERT ON postbox.queue FOR EACH ROW EXECUTE FUNCTION no()",
    );
    scene.send(&numbered(1..=12));
    let first = shop.receiver();
    not_ready(&first, "database", &["frozen for the audit"]);
    let standby = shop.receiver();
    standby
        .stderr
        .wait_until(|lines| lines.iter().any(|line| line.contains("standing by") || line.contains("receiving")));
    first.kill();
    shop.sql("DROP TRIGGER no ON postbox.queue");
    assert_eq!(shop.apply(12), numbered(1..=12));
    ready(&standby);
}

fn a_full_queue_pauses_reading(sink: &'static str) {
    let scene = Scene::new(sink, "batch_max = 2\nevents_max = 3");
    let shop = &scene.shop;
    scene.send(&numbered(1..=9));
    let receiver = shop.receiver();
    not_ready(&receiver, "full", &["is full", "events_max"]);
    assert!((3..=4).contains(&shop.received()), "{}", shop.received());
    assert_eq!(shop.apply(9), numbered(1..=9));
    assert_eq!(shop.take(1).events, "");
    ready(&receiver);
}

/// Redis creates a missing stream, so its key holds something else.
fn a_missing_topic_is_named_everywhere(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let missing = postbox_testkit::unique_name("missing");
    if sink == "redis" {
        redis_command(&scene, &format!("SET {missing} 1"));
    }
    scene.configure(&format!("{missing}', '{}", scene.topic), "");
    let receiver = scene.shop.receiver();
    not_ready(&receiver, "broker", &[&format!("topic {missing}")]);
    scene.send("a1");
    assert_eq!(scene.shop.apply(1), "a1", "the other topic is read");
}

fn redis_command(scene: &Scene, command: &str) {
    scene.runtime.block_on(brokers::redis::Redis::shared().unwrap().run::<()>(command)).unwrap();
}

#[test]
fn kafka_nats_and_redis_can_begin_now_but_only_once() {
    for sink in ["kafka", "nats", "redis"] {
        let scene = Scene::new(sink, "begin = 'now'");
        scene.send("a1");
        let receiver = scene.shop.receiver();
        ready(&receiver);
        receiver.stop();
        scene.send("a2");
        let _receiver = scene.shop.receiver();
        assert_eq!(scene.shop.apply(1), "a2", "{sink}");
    }
}

#[test]
fn redis_entries_that_were_trimmed_unread_leave_a_dead_event() {
    let scene = Scene::new("redis", "");
    let (shop, receiver) = (&scene.shop, scene.shop.receiver());
    scene.send("a1");
    assert_eq!(shop.apply(1), "a1");
    receiver.stop();
    scene.send("b1 c1");
    redis_command(&scene, &format!("XTRIM {} MAXLEN 1", scene.topic));
    let _receiver = shop.receiver();
    shop.apply(1);
    assert_eq!([shop.take(1).events, shop.states()], ["", "postbox.gap:dead"]);
    shop.folder.run(&["reconcile", "--consumer", "billing", "--resend", "--yes"]).failed_with(3, &["queued 1 events"]);
    scene.relay();
    shop.apply(1);
    shop.folder.ok(&["reconcile", "--consumer", "billing"]);
}

#[test]
fn redis_losses_are_noticed_before_the_first_read_and_after_a_deletion() {
    let scene = Scene::new("redis", "");
    let shop = &scene.shop;
    for (command, states) in [("XTRIM {} MAXLEN 1", 1), ("DEL {}", 2)] {
        let receiver = shop.receiver();
        ready(&receiver);
        receiver.stop();
        scene.send("a1 a2");
        redis_command(&scene, &command.replace("{}", &scene.topic));
        let receiver = shop.receiver();
        until("the gap is stored", || shop.states().matches("postbox.gap:dead").count() == states);
        receiver.stop();
    }
}

#[test]
fn nats_limits_of_the_stream_are_kept_or_refused_full_tier() {
    use async_nats::jetstream::stream::{Config, ConsumerLimits};
    let scene = Scene::new("nats", "");
    let server = brokers::nats::Nats::start_version("2.10.26").unwrap();
    for inactive_threshold in [0, 60].map(std::time::Duration::from_secs) {
        let config = Config {
            consumer_limits: Some(ConsumerLimits { inactive_threshold, max_ack_pending: 1 }),
            ..Config::default()
        };
        let create = brokers::nats::Stream::create(server.port, async_nats::ConnectOptions::new(), config);
        let stream = scene.runtime.block_on(create).unwrap();
        let shop = Shop::direct(Server::Postgres, "");
        let (topic, options, runtime) = (stream.topic(), stream.options(), Runtime::new().unwrap());
        let scene = Scene { shop, sink: "nats", topic, options, _target: None, runtime };
        scene.configure(&scene.topic, "");
        scene.send(&numbered(1..=30));
        let receiver = scene.shop.receiver();
        if inactive_threshold.is_zero() {
            assert_eq!(scene.shop.apply(30), numbered(1..=30));
            assert!(!receiver.stderr.text().contains("cannot receive"), "{}", receiver.stderr.text());
        } else {
            not_ready(&receiver, "broker", &["inactive_threshold"]);
        }
    }
}

/// A shovel from a stream leaves that header on its messages.
#[test]
fn full_tier_rabbitmq_tells_a_stream_from_a_message_with_its_header() {
    use brokers::rabbitmq::RabbitMq;
    let version_4 = RabbitMq::shared_version_4().unwrap();

    for server in [RabbitMq::shared().unwrap(), &version_4] {
        for kind in ["classic", "quorum", "stream"] {
            let runtime = Runtime::new().unwrap();
            let topic = postbox_testkit::unique_name("order");
            let queue = runtime.block_on(server.queue(&topic, kind, Default::default())).unwrap();
            let shop = Shop::direct(Server::Postgres, "");
            let scene = Scene { shop, sink: "rabbitmq", topic, options: queue.options(), _target: None, runtime };
            scene.configure(&scene.topic, "");

            let receiver = scene.shop.receiver();
            until("the queue is open or refused", || {
                let status = scene.shop.status();
                status["backlog"] == 0 || status["stall"].is_string()
            });

            let headers = [("message_id", "1"), ("x-stream-offset", "7")];
            scene.runtime.block_on(queue.publish_headers(&headers)).unwrap();
            scene.send("a2");

            if kind == "stream" {
                not_ready(&receiver, "broker", &["is a stream"]);
            } else {
                until("both events are received", || scene.shop.received() == 2);
                assert_eq!(scene.shop.sql("SELECT max(headers ->> 'x-stream-offset') FROM postbox.queue"), [["7"]]);
                assert_eq!(scene.shop.states(), ":pending a2:pending");
            }
        }
    }
}

/// Each connection would count as a delivery of the good message too.
#[test]
fn full_tier_rabbitmq_is_not_read_again_after_an_unreadable_message() {
    let (shop, server) = (Shop::direct(Server::Postgres, ""), brokers::rabbitmq::RabbitMq::start().unwrap());
    let runtime = Runtime::new().unwrap();
    let queue = runtime.block_on(server.queue("order", "quorum", Default::default())).unwrap();
    let publish = "rabbit_basic:publish({resource, <<\"/\">>, exchange, <<>>}, <<\"order\">>, [{correlation_id, <<255>>}], <<>>).";
    server.control(&["eval", publish]).unwrap();
    let scene =
        Scene { shop, sink: "rabbitmq", topic: queue.topic(), options: queue.options(), _target: None, runtime };
    scene.configure(&scene.topic, "");
    let receiver = scene.shop.receiver();
    not_ready(&receiver, "broker", &["is not UTF-8", "does not try again"]);
    server.control(&["purge_queue", "order"]).unwrap();
    scene.send("a1");
    assert_eq!(scene.shop.received(), 0);
    receiver.stop();
    let _receiver = scene.shop.receiver();
    assert_eq!(scene.shop.apply(1), "a1");
}

#[test]
fn kafka_records_that_were_deleted_unread_leave_a_dead_event() {
    use rdkafka::admin::{AdminClient, AdminOptions};
    let scene = Scene::new("kafka", "");
    let (shop, receiver) = (&scene.shop, scene.shop.receiver());
    ready(&receiver);
    receiver.stop();
    scene.send("a1 a2");
    let admin: AdminClient<_> =
        rdkafka::ClientConfig::new().set("bootstrap.servers", Kafka::shared().bootstrap()).create().unwrap();
    let mut ends = rdkafka::TopicPartitionList::new();
    (0..3).for_each(|partition| ends.add_partition_offset(&scene.topic, partition, rdkafka::Offset::End).unwrap());
    scene.runtime.block_on(admin.delete_records(&ends, &AdminOptions::new())).unwrap();
    scene.send("a3");
    let _receiver = shop.receiver();
    assert_eq!([shop.apply(1), shop.take(1).events, shop.states()], ["a3", "", "postbox.gap:dead"]);
    assert!(shop.sql("SELECT error FROM postbox.queue")[0][0].contains("offsets 0 to 1"));
}

#[test]
fn undecodable_redis_entries_are_applied_after_their_fields_are_named() {
    for server in [Server::Postgres, Server::MySql] {
        let mut scene = Scene::new("redis", "");
        scene.shop = Shop::direct(server, "");
        scene.configure(&scene.topic, "");
        for number in [1, 2, 1] {
            redis_command(&scene, &format!("XADD {} * number {number} kind a{number} order a", scene.topic));
        }
        let (shop, receiver) = (&scene.shop, scene.shop.receiver());
        until("all are dead", || shop.status()["dead"] == 3);
        receiver.stop();
        let fields = "fields = { event_id = 'json:number', event_type = 'header:kind', aggregate_id = 'json:order' }";
        scene.configure(&scene.topic, fields);
        shop.events("retry", &[]);
        let _receiver = shop.receiver();
        assert_eq!(shop.apply(2), "a1 a2");
        until("nothing is left", || shop.take(1).events.is_empty() && shop.states().is_empty());
    }
}
