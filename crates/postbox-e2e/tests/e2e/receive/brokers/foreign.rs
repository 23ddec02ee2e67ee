//! Tests how a receiver derives ids, order and headers from foreign messages, which are those that postbox did not send.
//!
//! A receiver moves a broker's messages into a consumer's queue table. `anonymous("a2")` is a message of the type `a2` and
//! the aggregate `a`, without an id. `foreign("a2")` also has that name as its `message_id`. `apply(n)` completes n events
//! as a worker, and returns their names.

use super::{Scene, anonymous, foreign, on_brokers};
use crate::monitoring::not_ready;
use crate::support::harness::until;
use postbox_testkit::brokers::Foreign;

const ID: &str = "0193abcd-ef00-7001-8002-10203040506f";

on_brokers!(no_message_takes_the_id_of_another);
on_brokers!(the_brokers_key_keeps_the_order: amqp kafka pubsub sqs);
on_brokers!(a_binary_header_survives: amqp kafka nats rabbitmq redis sqs);
on_brokers!(check_shows_recent_messages: kafka nats redis);

fn no_message_takes_the_id_of_another(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let site = &scene.site;
    let cloudevent = |name, source| anonymous(name).header("ce_id", ID).header("ce_source", source);
    let postbox_message =
        |name| anonymous(name).header("event_id", ID).header("event_type", name).header("aggregate_type", "order");
    scene.produce(&[
        // The `id` of these two differs from their `message_id`. The receiver does not guess which one to use.
        foreign("a1").header("id", "42"),
        foreign("a2").header("id", "42"),
        // A CloudEvent's id is unique only within its source, so these two are different events.
        cloudevent("b1", "/shop"),
        cloudevent("b2", "/bank"),
        // A dead letter has the id of its event, `c1`. It is stored as dead, so that `c1` does not count as a duplicate.
        postbox_message("c0")
            .header("dead-reason", "too large")
            .header("dead-attempts", "1")
            .header("dead-topic", &scene.topic),
        postbox_message("c1"),
    ]);

    let receiver = site.receiver();
    until("all are stored", || site.received() == 6);
    receiver.stop();
    // Each entry is `type:state`. `a1`, `a2` and `c0` could not be decoded, so they have no type.
    assert_eq!(site.states(), ":dead :dead :dead b1:pending b2:pending c1:pending");
    site.apply(3);

    let errors = site.sql("SELECT error FROM postbox.queue").concat().concat();
    assert!(errors.contains("\"header:message_id\"") && errors.contains("set dead_letters"), "{errors}");

    // With the hint's setting, a retry decodes both. `receives` asserts that exactly these events are applied.
    scene.configure(&scene.topic, "fields.event_id = 'header:message_id'");
    site.events("retry", &[]);
    scene.receives("a1 a2");
}

/// Asserts that the events count as one aggregate: only one of them is due at a time, in this order.
fn assert_one_lane(scene: &Scene, names: &[&str]) {
    let site = &scene.site;
    let _receiver = site.receiver();
    until("all are stored", || site.received() == names.len());

    for name in names {
        // While one event is leased, a second worker gets nothing.
        let lease = site.next(1);
        assert_eq!(site.take(1).events, "");
        assert_eq!(site.complete(lease), *name);
    }
}

fn the_brokers_key_keeps_the_order(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let keyed = |name: &str| Foreign { key: "a".into(), body: "{}".into(), ..Foreign::default() }.header("type", name);
    // The formats and aggregate types differ. Only the broker's key connects the three messages.
    scene.produce(&[
        keyed("a1").header("event_id", ID),
        keyed("a2").header("event_id", "2").header("aggregate_type", "payment"),
        keyed("a3").header("ce_id", "3").header("ce_source", "/bank"),
    ]);

    assert_one_lane(&scene, &["a1", "a2", "a3"]);
}

#[test]
fn the_subjects_under_a_nats_wildcard_keep_one_order() {
    let scene = Scene::new("nats", "");
    // `add_subjects` returns the wildcard `TOPIC.>`, and makes the NATS stream store the subjects that match it.
    scene.configure(&scene.add_subjects(), "fields.aggregate_id = 'json:order'");

    for name in ["placed", "paid"] {
        let message = Foreign { body: r#"{"order": 7}"#.into(), ..Foreign::default() }.header("type", name);
        scene.nats().request(&format!("{}.{name}", scene.topic), &message);
    }

    assert_one_lane(&scene, &["placed", "paid"]);
}

fn a_binary_header_survives(sink: &'static str) {
    let scene = Scene::new(sink, "fields.payload = 'header:data'");
    let binary = foreign("a2").header("data", b"\x01\0\xff").header("trace", b"a\0b");
    scene.produce(&[foreign("a1").header("data", "1"), binary, foreign("a3").header("data", "3")]);

    let _receiver = scene.site.receiver();
    until("all are stored", || scene.site.received() == 3);

    let stored = scene.site.sql(
        "SELECT encode(payload, 'hex'), headers ->> 'trace', headers ->> 'postbox_base64:trace'
         FROM postbox.queue
         WHERE headers ->> 'type' = 'a2'",
    );
    // PostgreSQL's text cannot hold a NUL. The header is escaped, and a second one has its exact bytes in base64.
    assert_eq!(stored, [["0100ff", r"a\x00b", "YQBi"]]);
    assert_eq!(scene.site.apply(3), "a1 a2 a3");
}

fn check_shows_recent_messages(sink: &'static str) {
    let scene = Scene::new(sink, "");
    // The first has only its position as an id, the second would clear a terminal, and the third has conflicting ids.
    scene.produce(&[anonymous("a1"), foreign("a\x1b[2J"), foreign("a3").header("id", "42")]);

    let report = scene.check();
    for words in [r#"from position, type "a1", aggregate"#, r#"from message_id, type "a\u{1b}[2J""#, "would be dead"] {
        assert!(report.contains(words), "{report}");
    }
    assert!(!scene.delete_group(), "check creates no consumer group");
}

#[test]
fn new_id_rules_need_the_setting_and_an_empty_queue() {
    let scene = Scene::new("redis", "");
    let site = &scene.site;
    // The column's default selects the rules by which release 0.3.0 derived event ids.
    site.sql("UPDATE postbox.queue_consumer SET recognition = DEFAULT");
    let cloudevent = |name, source| anonymous(name).header("ce_id", ID).header("ce_source", source);

    scene.produce(&[cloudevent("a1", "/shop")]);
    let receiver = site.receiver();
    until("the event is queued with its original id", || site.sql("SELECT event_id FROM postbox.queue") == [[ID]]);
    receiver.stderr.wait_for("receive.billing.recognition");
    receiver.stop();
    assert!(scene.check().contains("receive.billing.recognition"));

    scene.configure(&scene.topic, "recognition = 'whole'");
    scene.produce(&[cloudevent("a2", "/bank")]);
    let receiver = site.receiver();
    // `a1` is still queued under the old rules. The receiver switches, and reads `a2`, only after `a1` is applied.
    not_ready(&receiver, "database", &["once its queue is empty"]);
    assert_eq!(site.apply(2), "a1 a2");
}
