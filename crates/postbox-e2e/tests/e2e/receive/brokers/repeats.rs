//! Tests a consumer that reads messages again after their ids have expired from its inbox.
//!
//! The inbox cannot recognize such duplicates. The receiver therefore stores them as discarded, unless the operator has
//! passed `--allow-repeats`.
//!
//! A receiver moves a broker's messages into a consumer's queue table. A gap is a dead event that reports possibly missed
//! messages. `a2` names an event of the aggregate `a`. `scene.write` produces straight to the broker, and `scene.receives`
//! asserts that exactly the given events are then applied.

use super::{Scene, foreign, numbered, on_brokers};
use crate::kafka::topic_name;
use crate::support::site::Server;
use postbox_testkit::services::Kafka;
use serde_json::json;

on_brokers!(a_rewound_group_repeats_nothing: kafka nats redis);
on_brokers!(a_seek_repeats_only_with_consent: kafka nats redis);
on_brokers!(an_old_unread_message_is_applied: kafka nats redis);

impl Scene {
    /// Empties the inbox, as if every message so far were older than its retention. The horizon records up to which time
    /// the inbox has forgotten ids.
    fn expire_inbox(&self) {
        let now = if self.site.server.is_postgres() { "now()" } else { "utc_timestamp(6)" };
        self.site.sql(&format!(
            "DELETE FROM postbox.inbox;
             DELETE FROM postbox.inbox_horizon;
             INSERT INTO postbox.inbox_horizon (consumer, forgotten_until) VALUES ('billing', {now})"
        ));
    }

    fn seek(&self, to: &str, flags: &[&str]) -> String {
        self.site.folder.ok(&[&["seek", "billing", "--yes", "--to", to], flags].concat()).stderr
    }
}

fn a_rewound_group_repeats_nothing(sink: &'static str) {
    assert_repeats_are_discarded(&Scene::new(sink, "batch_max = 1"));
}

#[test]
fn a_rewound_group_repeats_nothing_on_mysql() {
    assert_repeats_are_discarded(&Scene::on(Server::MySql, "redis", ""));
}

fn assert_repeats_are_discarded(scene: &Scene) {
    scene.write("a1 a2");
    scene.receives("a1 a2");
    // `a3` is also older than the horizon, but it has never been read, so it cannot be a repeat.
    scene.write("a3");
    scene.expire_inbox();

    scene.move_group_to_start();
    scene.receives("a3");
    assert_eq!(scene.site.states(), "a1:discarded a2:discarded");

    scene.site.events("retry", &["--state", "discarded", "--error", "may have been applied"]);
    assert_eq!(scene.site.apply(2), "a1 a2");
}

fn a_seek_repeats_only_with_consent(sink: &'static str) {
    let scene = Scene::new(sink, "");
    scene.write("a1 a2");
    scene.receives("a1 a2");

    scene.expire_inbox();
    scene.seek("start", &["--allow-repeats"]);
    scene.receives("a1 a2");

    // `--allow-repeats` covered only one pass. The second seek must still know how far the consumer had read.
    scene.write("a3");
    scene.expire_inbox();
    for to in ["1h", "start"] {
        let preview = scene.seek(to, &[]);
        assert!(preview.contains("--allow-repeats"), "{preview}");
    }
    scene.receives("a3");
    assert_eq!(scene.site.states(), "a1:discarded a2:discarded");
}

fn an_old_unread_message_is_applied(sink: &'static str) {
    let scene = Scene::new(sink, "");
    scene.write("a1");
    scene.expire_inbox();

    // Skipping a message does not count as reading it.
    scene.seek("end", &[]);
    scene.seek("start", &[]);
    scene.receives("a1");

    // The topic is deleted and created again, so the old position says nothing about its messages.
    scene.recreate();
    scene.write("a2 a3");
    scene.expire_inbox();
    scene.receives("a2 a3");
}

/// The test edits the position as if the receiver had read ten more records, which the partition has then lost.
#[test]
fn new_records_of_a_truncated_kafka_partition_are_read() {
    let scene = Scene::new("kafka", "");
    scene.write("a1");
    scene.receives("a1");

    let stored = scene.site.sql("SELECT position FROM postbox.queue_topic");
    let mut position: serde_json::Value = stored[0][0].parse().unwrap();
    // For partition 0, `next` is the offset to read, and records before `furthest` count as repeats. `last` is the last
    // record read, which the reader verifies to detect a truncation.
    position["next"]["0"] = 11.into();
    position["furthest"]["0"] = 11.into();
    position["last"]["0"]["offset"] = 10.into();
    scene.site.sql(&format!("UPDATE postbox.queue_topic SET position = '{position}'"));
    assert!(scene.delete_group());

    // The new records extend past the stored position, so that offset is valid again. Continuing there would skip ten.
    scene.write(&numbered(12..=36));
    scene.expire_inbox();
    scene.receives(&numbered(12..=36));
    assert_eq!(scene.gaps().len(), 1, "{:?}", scene.gaps());
}

#[test]
fn full_tier_kafka_loses_the_end_of_a_segment_while_the_receiver_is_stopped() {
    let mut broker = Kafka::start().unwrap();
    let address = broker.bootstrap();
    let mut scene = Scene::new("kafka", "");
    broker.create_topic(&scene.topic, 1, &[]).unwrap();
    scene.options = format!("brokers = '{address}'");
    scene.configure(&scene.topic, "");

    let deliver = |names: String| {
        let producer = scene.kafka_producer("bootstrap.servers", &address);
        scene.produce_with(&producer, &Vec::from_iter(names.split(' ').map(foreign)));
        scene.receives(&names);
    };

    deliver(numbered(1..=20));
    let path = broker.folder().join(format!("node/data/{}-0/{:020}.log", scene.topic, 0));
    let segment = std::fs::read(&path).unwrap();
    deliver(numbered(21..=30));

    // Restoring the earlier file loses the records 21 to 30, and the next records reuse their offsets.
    broker.crash().unwrap();
    std::fs::write(&path, segment).unwrap();
    broker.restart().unwrap();

    deliver(numbered(31..=55));
    assert_eq!(scene.gaps().len(), 1, "{:?}", scene.gaps());
}

#[test]
fn reconcile_cannot_verify_what_the_inbox_has_forgotten() {
    let scene = Scene::new("redis", "");
    scene.send("a1");
    scene.receives("a1");
    scene.expire_inbox();

    let run = scene.site.folder.run(&["reconcile", "--since", "1h", "--consumer", "billing"]);
    // Code 4 means that no event is known to be missing, but that some cannot be checked.
    assert_eq!(run.code, Some(4), "{run:?}");
}

on_brokers!(check_compares_a_topic_with_the_inbox: kafka nats redis);

/// `postbox check` must report a broker that keeps messages for longer than the inbox keeps their ids.
fn check_compares_a_topic_with_the_inbox(sink: &'static str) {
    const RETENTION_MS: i64 = 90 * 86_400_000;

    let scene = Scene::new(sink, "");
    match sink {
        "kafka" => {
            let topic = topic_name();
            Kafka::shared().create_topic(&topic, 1, &[("retention.ms", &RETENTION_MS.to_string())]).unwrap();
            scene.configure(&topic, "");
        }
        "nats" => {
            let name = scene.nats_stream();
            let config = json!({ "name": name, "subjects": [scene.topic], "max_age": RETENTION_MS * 1_000_000 });
            scene.nats().api(&format!("STREAM.UPDATE.{name}"), &config);
        }
        // Redis has no retention setting. An entry's id is its time, so this adds an entry that is 90 days old.
        _ => scene.redis(&format!("XADD KEY {}-0 type a1", jiff::Timestamp::now().as_millisecond() - RETENTION_MS)),
    }

    let report = scene.check();
    assert!(report.contains("the broker keeps messages for 90d"), "{report}");

    scene.site.sql(
        "CREATE OR REPLACE FUNCTION postbox.inbox_retention() RETURNS interval
         LANGUAGE sql STABLE PARALLEL SAFE
         RETURN interval '91 days'",
    );
    assert!(!scene.check().contains("the broker keeps messages"));
}
