//! Tests `read_retention`, which trims the entries of a Redis stream that every consumer group has acknowledged.
//!
//! Each scene's stream also has the group `readers`, which stands for another application.
//!
//! The group `billing` belongs to the receiver, which moves the entries into a consumer's queue table. A gap is a dead
//! event that reports possibly missed messages. In a Redis command, `KEY` stands for the stream.
//!
//! A `Scene` is a broker's topic with a consumer's database. Its `check` returns the output of `postbox check`.

use super::Scene;
use crate::support::harness::until;
use postbox_testkit::brokers::redis::Redis;

/// A scene with this `read_retention`. Asserts that `postbox check` mentions the key only until it is set.
/// Redis trims only whole nodes, the blocks in which it stores a stream, so each entry gets its own node.
fn scene_on(server: &Redis, retention: &str) -> Scene {
    let mut scene = Scene::at("redis", "", server.stream());
    scene.redis::<()>("CONFIG SET stream-node-max-entries 1");
    assert!(scene.check().contains("read_retention"));

    scene.options.insert_str(0, &format!("read_retention = '{retention}'\n"));
    scene.configure(&scene.topic, "");
    assert!(!scene.check().contains("read_retention"));
    scene
}

fn ids(scene: &Scene) -> Vec<String> {
    let entries: Vec<(String, redis::Value)> = scene.redis("XRANGE KEY - +");
    entries.into_iter().map(|(id, _)| id).collect()
}

#[test]
fn an_idle_relay_trims_what_every_redis_group_has_acknowledged() {
    let server = Redis::start().unwrap();
    let scene = scene_on(&server, "1ms");
    // No receiver runs, so the test creates and moves the group `billing` itself.
    scene.move_group_to_start();

    let _relay = scene.site.folder.relay(&["--config", "relay.toml"]);
    scene.site.publish("a1 a2 a3 a4 a5 a6");
    until("all are sent", || ids(&scene).len() == 6);
    let all = ids(&scene);

    // `billing` has finished the entries up to index 3. `readers` reads all, but its first unacknowledged one is index 1.
    scene.redis::<()>(&format!("XGROUP SETID KEY billing {}", all[3]));
    scene.redis::<()>("XREADGROUP GROUP readers one STREAMS KEY >");
    scene.redis::<()>(&format!("XACK KEY readers {} {}", all[0], all[2]));
    until("an unacknowledged entry is the first", || ids(&scene) == all[1..]);

    // A group's last delivered entry always stays, because a receiver recognizes its stream by it.
    scene.redis::<()>(&format!("XACK KEY readers {}", all.join(" ")));
    until("the slower group's last entry is the first", || ids(&scene) == all[3..]);
    assert!(scene.check().contains(r#"the group "billing" has not finished"#));

    // This deletes `billing`, so only the last delivered entry of `readers` is still needed.
    scene.delete_group();
    until("only the last entry is left", || ids(&scene) == all[5..]);
    assert!(!scene.check().contains("read_retention"));
}

#[test]
fn a_receiver_trims_only_old_redis_entries_and_sees_no_gap() {
    let server = Redis::start().unwrap();
    let scene = scene_on(&server, "1d");
    scene.redis::<()>("XGROUP DESTROY KEY readers");
    // An id starts with the entry's Unix time, so `a1` dates from 1970. The others are within the retention.
    scene.redis::<()>("XADD KEY 1-0 type a1 aggregate_id a");
    scene.write("a2 a3");
    assert!(scene.check().contains("no consumer group"));
    // This runs a receiver until the events are applied, and stops it. The next receiver trims as soon as it starts.
    scene.receives("a1 a2 a3");

    let _receiver = scene.site.receiver();
    until("the old entry is trimmed", || ids(&scene).len() == 2);

    scene.write("a4");
    assert_eq!(scene.site.apply(1), "a4");
    assert_eq!(scene.gaps(), [""; 0]);
}

#[test]
fn check_names_the_redis_commands_that_trimming_needs() {
    let server = Redis::start().unwrap();
    let mut scene = scene_on(&server, "1d");
    // The URL now names the user `limited`, who has the same password but may only run `XADD`.
    scene.options = scene.options.replace("//:", "//limited:");
    scene.configure(&scene.topic, "");
    let check = || scene.site.folder.ok(&["check", "--config", "relay.toml"]).stdout;

    assert!(check().contains("TYPE, XINFO, XPENDING, XRANGE and XTRIM"));

    scene.redis::<()>("ACL SETUSER limited +type +xinfo +xpending +xrange +xtrim");
    assert!(!check().contains("read_retention"));
}
