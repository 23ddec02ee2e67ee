//! The conformance suite that every receiver must pass, followed by tests that apply only to certain brokers.
//!
//! A receiver moves a broker's messages into a consumer's queue table. `a2` names an event of the aggregate `a`.
//! `scene.send` sends events through the outbox to the broker. `apply(n)` completes n events as a worker, and returns their
//! names. `not_ready` waits until `/readyz` gives a reason with the given words.

use super::{Scene, foreign, numbered, on_brokers};
use crate::monitoring::{not_ready, ready};
use crate::support::harness::until;
use crate::support::site::Server;
use postbox_testkit::brokers;
use serde_json::{Value, json};

/// Makes every insert into the queue fail, until the trigger `no` is dropped.
const REFUSE_EVENTS: &str =
    "CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''frozen for the audit''; END';
    CREATE TRIGGER no BEFORE INSERT ON postbox.queue FOR EACH ROW EXECUTE FUNCTION no()";

on_brokers!(keeps_every_field_and_drops_duplicates);
on_brokers!(an_unstored_batch_keeps_its_order);
on_brokers!(a_full_queue_pauses_reading);
on_brokers!(a_missing_topic_is_named_everywhere);

/// The events are in the broker before the consumer exists.
fn keeps_every_field_and_drops_duplicates(sink: &'static str) {
    // EventBridge delivers to a standard queue, which keeps no order.
    let scene = Scene::new(sink, if sink == "eventbridge" { "order = 'arrival'" } else { "" });
    let site = &scene.site;
    // SQS allows ten attributes, so twelve headers also test that packed headers are restored.
    let headers = Value::Object((0..12).map(|n| (format!("x-{n}"), json!(format!(" é{n}")))).collect());
    site.outbox_sql(&format!(
        "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload,
           payload_binary, content_type, headers)
         VALUES ('order', 'Zoë 42', 7, 'json', 2, '{{\"sum\":  1.10}}', NULL, 'application/json', '{headers}'),
           ('order', 'b', NULL, 'binary', 1, NULL, X'00ff', 'image/png', '{{}}'),
           ('order', 'c', NULL, 'tombstone', 1, NULL, NULL, 'application/json', '{{}}')"
    ));

    scene.relay();
    site.folder.ok(&["check"]);
    let receiver = site.receiver();
    until("the events are received", || site.received() == 3);

    let columns = "event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type,
                   encode(payload, 'escape')";
    let rows = site.sql(&format!("SELECT {columns} FROM postbox.queue ORDER BY 1"));
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| row.join("|"))),
        [
            r"binary|order|b|NULL|1|image/png|\000\377",
            r#"json|order|Zoë 42|7|2|application/json|{"sum":  1.10}"#,
            "tombstone|order|c|NULL|1|application/json|NULL"
        ]
    );

    let stored = site.sql("SELECT headers FROM postbox.queue ORDER BY event_type");
    assert_eq!([0, 1, 2].map(|n| stored[n][0].parse::<Value>().unwrap()), [json!({}), headers, json!({})]);

    site.folder.ok(&["events", "replay", "--since", "1h", "--yes"]);
    scene.relay();
    until("the replay is dropped", || site.status()["duplicates"].as_u64() >= Some(3));
    assert_eq!(site.status()["pending"], 3);
    // `reconcile` fails if the consumer lacks one of the outbox's events.
    site.folder.ok(&["reconcile", "--consumer", "billing"]);

    ready(&receiver);
    receiver.stop();
    assert_eq!(site.status()["receiver"], Value::Null);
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
fn an_unstored_batch_keeps_its_order(sink: &'static str) {
    let scene = Scene::new(sink, "batch_max = 4");
    let site = &scene.site;
    site.sql(REFUSE_EVENTS);
    scene.send(&numbered(1..=12));

    let first = site.receiver();
    not_ready(&first, "database", &["frozen for the audit"]);
    let standby = site.receiver();
    standby
        .stderr
        .wait_until(|lines| lines.iter().any(|line| line.contains("standing by") || line.contains("receiving")));

    first.kill();
    site.sql("DROP TRIGGER no ON postbox.queue");
    assert_eq!(site.apply(12), numbered(1..=12));
    ready(&standby);
}

fn a_full_queue_pauses_reading(sink: &'static str) {
    let scene = Scene::new(sink, "batch_max = 2\nevents_max = 3");
    let site = &scene.site;
    scene.send(&numbered(1..=9));

    let receiver = site.receiver();
    not_ready(&receiver, "full", &["is full", "events_max"]);
    // The last batch of two can exceed the limit of three by one event.
    assert!((3..=4).contains(&site.received()), "{}", site.received());

    assert_eq!(site.apply(9), numbered(1..=9));
    assert_eq!(site.take(1).events, "");
    ready(&receiver);
}

/// The Redis receiver creates a missing stream, so the test stores a value of another type under that key.
fn a_missing_topic_is_named_everywhere(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let missing = postbox_testkit::unique_name("missing");
    if sink == "redis" {
        scene.redis::<()>(&format!("SET {missing} 1"));
    }
    // `configure` adds the outer quotes, so this lists two topics.
    scene.configure(&format!("{missing}', '{}", scene.topic), "");

    let receiver = scene.site.receiver();
    not_ready(&receiver, "broker", &[&format!("topic {missing}")]);

    scene.send("a1");
    assert_eq!(scene.site.apply(1), "a1", "the other topic is read");
}

#[test]
fn kafka_nats_and_redis_can_begin_now_but_only_once() {
    for sink in ["kafka", "nats", "redis"] {
        let scene = Scene::new(sink, "begin = 'now'");
        scene.send("a1");
        let receiver = scene.site.receiver();
        ready(&receiver);
        receiver.stop();

        // `a2` is also sent before a receiver starts, but the position from the first start now overrides `begin`.
        scene.send("a2");
        let _receiver = scene.site.receiver();
        assert_eq!(scene.site.apply(1), "a2", "{sink}");
    }
}

#[test]
fn redis_entries_that_were_trimmed_unread_leave_a_dead_event() {
    let scene = Scene::new("redis", "");
    let site = &scene.site;
    let receiver = site.receiver();
    scene.send("a1");
    assert_eq!(site.apply(1), "a1");
    receiver.stop();

    // Only one of the two events survives. The receiver records the loss as a dead event of the type `postbox.gap`.
    scene.send("b1 c1");
    scene.redis::<()>(&format!("XTRIM {} MAXLEN 1", scene.topic));

    let _receiver = site.receiver();
    site.apply(1);
    assert_eq!([site.take(1).events, site.states()], ["", "postbox.gap:dead"]);

    // The exit code 3 reports the missing event, although the command has also queued it again.
    site.folder.run(&["reconcile", "--consumer", "billing", "--resend", "--yes"]).failed_with(3, &["queued 1 events"]);
    scene.relay();
    site.apply(1);
    site.folder.ok(&["reconcile", "--consumer", "billing"]);
}

#[test]
fn redis_losses_are_noticed_before_the_first_read_and_after_a_deletion() {
    let scene = Scene::new("redis", "");
    let site = &scene.site;

    // The first gap stays in the queue, so the second round expects two.
    for (command, gaps) in [("XTRIM {} MAXLEN 1", 1), ("DEL {}", 2)] {
        let receiver = site.receiver();
        ready(&receiver);
        receiver.stop();

        scene.send("a1 a2");
        scene.redis::<()>(&command.replace("{}", &scene.topic));

        let receiver = site.receiver();
        until("the gap is stored", || site.states().matches("postbox.gap:dead").count() == gaps);
        receiver.stop();
    }
}

/// A NATS consumer inherits its stream's limits. The receiver adapts to a low `max_ack_pending`. It refuses an
/// `inactive_threshold`, after which the server would delete the consumer.
#[test]
fn nats_limits_of_the_stream_are_kept_or_refused_full_tier() {
    use async_nats::jetstream::stream::{Config, ConsumerLimits};

    let server = brokers::nats::Nats::start_version("2.10.26").unwrap();

    for inactive_threshold in [0, 60].map(std::time::Duration::from_secs) {
        let config = Config {
            consumer_limits: Some(ConsumerLimits { inactive_threshold, max_ack_pending: 1 }),
            ..Config::default()
        };
        let create = brokers::nats::Stream::create(server.port, async_nats::ConnectOptions::new(), config);
        let scene = Scene::at("nats", "", create);
        scene.send(&numbered(1..=30));

        let receiver = scene.site.receiver();
        if inactive_threshold.is_zero() {
            assert_eq!(scene.site.apply(30), numbered(1..=30));
            assert!(!receiver.stderr.text().contains("cannot receive"), "{}", receiver.stderr.text());
        } else {
            not_ready(&receiver, "broker", &["inactive_threshold"]);
        }
    }
}

/// A shovel from a RabbitMQ stream leaves the header `x-stream-offset` on the messages that it moves to a queue.
#[test]
fn full_tier_rabbitmq_offset_header_does_not_imply_a_stream() {
    use brokers::rabbitmq::RabbitMq;

    let version_4 = RabbitMq::shared_version_4().unwrap();

    for server in [RabbitMq::shared().unwrap(), &version_4] {
        for kind in ["classic", "quorum", "stream"] {
            let topic = postbox_testkit::unique_name("order");
            let scene = Scene::at("rabbitmq", "", server.queue(&topic, kind, Default::default()));

            let receiver = scene.site.receiver();
            until("the queue is open or refused", || {
                let status = scene.site.status();
                status["backlog"] == 0 || status["stall"].is_string()
            });

            scene.produce(&[foreign("a1").header("x-stream-offset", "7")]);
            scene.send("a2");

            if kind == "stream" {
                not_ready(&receiver, "broker", &["is a stream"]);
            } else {
                until("both events are received", || scene.site.received() == 2);
                assert_eq!(scene.site.sql("SELECT max(headers ->> 'x-stream-offset') FROM postbox.queue"), [["7"]]);
                assert_eq!(scene.site.states(), "a1:pending a2:pending");
            }
        }
    }
}

/// If the receiver kept reconnecting, each attempt would also raise the delivery count of the valid message.
#[test]
fn full_tier_rabbitmq_is_not_read_again_after_an_unreadable_message() {
    let server = brokers::rabbitmq::RabbitMq::start().unwrap();
    let scene = Scene::at("rabbitmq", "", server.queue("order", "quorum", Default::default()));
    // This Erlang call publishes a message whose correlation id is the byte 255, which is not UTF-8.
    let publish = "rabbit_basic:publish({resource, <<\"/\">>, exchange, <<>>}, <<\"order\">>, \
                   [{correlation_id, <<255>>}], <<>>).";
    server.control(&["eval", publish]).unwrap();

    let receiver = scene.site.receiver();
    not_ready(&receiver, "broker", &["message 1 from the head", "is not UTF-8", "does not try again"]);

    server.control(&["purge_queue", "order"]).unwrap();
    scene.send("a1");
    assert_eq!(scene.site.received(), 0);

    receiver.stop();
    let _receiver = scene.site.receiver();
    assert_eq!(scene.site.apply(1), "a1");
}

/// A quorum queue redelivers messages in the order in which they were requeued. If the lower `batch_max` also lowered the
/// prefetch, the second receiver would take only the first few, and its crash would put them behind the rest.
#[test]
fn rabbitmq_keeps_order_through_crashes_with_a_lower_batch_max() {
    let scene = Scene::new("rabbitmq", "");
    scene.site.sql(REFUSE_EVENTS);
    scene.write(&numbered(1..=30));

    for batch_max in [20, 5] {
        scene.configure(&scene.topic, &format!("batch_max = {batch_max}"));
        let receiver = scene.site.receiver();
        receiver.stderr.wait_for("frozen for the audit");
        receiver.kill();
    }

    scene.site.sql("DROP TRIGGER no ON postbox.queue");
    scene.receives(&numbered(1..=30));
}

#[test]
fn undecodable_redis_entries_are_applied_after_their_fields_are_named() {
    for server in [Server::Postgres, Server::MySql] {
        let scene = Scene::on(server, "redis", "");
        // `number` later becomes the event id, so the third entry is a duplicate of the first.
        for number in [1, 2, 1] {
            scene.redis::<()>(&format!("XADD {} * id 7 number {number} kind a{number} order a", scene.topic));
        }

        let site = &scene.site;
        let receiver = site.receiver();
        until("all are dead", || site.status()["dead"] == 3);
        receiver.stop();

        let fields = "fields = { event_id = 'json:number', event_type = 'header:kind', aggregate_id = 'json:order' }";
        scene.configure(&scene.topic, fields);
        site.events("retry", &[]);

        let _receiver = site.receiver();
        assert_eq!(site.apply(2), "a1 a2");
        until("nothing is left", || site.take(1).events.is_empty() && site.states().is_empty());
    }
}
