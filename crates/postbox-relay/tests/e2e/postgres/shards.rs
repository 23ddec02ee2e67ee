//! One stream in several shards: relays share them, come, go and die, and it is divided anew, all beside writers.

use crate::kafka::{Reader, to_topic, topic_name, write};
use crate::support::harness::{Folder, until};
use crate::support::lease;
use crate::support::postgres::{execute, migrated, refused};
use postbox_testkit::services::Kafka;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

/// Which relay serves each shard, by its name in the lease.
fn owners(folder: &Folder) -> Vec<String> {
    let status = folder.json(&["status", "--json"]);
    let owner = |shard: &serde_json::Value| shard["owner"].as_str().unwrap_or_default().to_owned();
    status.as_array().unwrap().iter().map(owner).collect()
}

fn shared_by(folder: &Folder, shards: usize, relays: usize) {
    until(&format!("{shards} shards are shared by {relays} relays"), || {
        let owners = owners(folder);
        let distinct: BTreeSet<&String> = owners.iter().collect();
        owners.len() == shards && distinct.len() == relays && !owners.contains(&String::new())
    });
}

/// Small transactions, one after the other, until the end is told; returns how many events.
fn writes(database: &str, written: &AtomicU32, done: &AtomicBool) {
    while !done.load(SeqCst) {
        let from = written.load(SeqCst) + 1;
        write(database, 40, from, from + 19);
        written.store(from + 19, SeqCst);
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

/// Ends the writer, also when the test fails: it would be waited for.
struct Ends<'a>(&'a AtomicBool);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn a_stream_is_shared_and_divided_anew_under_writers_without_losing_or_overtaking() {
    let (topic, broker) = (topic_name(), Kafka::shared());
    broker.create_topic(&topic, 3, &[]).unwrap();
    let (folder, database) = to_topic(&broker.bootstrap(), &topic, "", "");
    // With a short lease, a single relay polls more often for other relays and for a reshard.
    let folder = folder.env(lease::VARIABLE, "2s");
    let (written, done) = (AtomicU32::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let ends = Ends(&done);
        scope.spawn(|| writes(&database, &written, &done));
        let first = folder.leading_relay();
        let second = folder.relay(&[]);
        for (shards, relays) in [(4, 2), (3, 2), (1, 1), (2, 2)] {
            let divided = folder.ok(&["reshard", "main", &shards.to_string()]);
            assert!(divided.stderr.contains(&format!("{shards} now")), "{}", divided.stderr);
            shared_by(&folder, shards, relays);
        }
        first.kill();
        shared_by(&folder, 2, 1);
        let third = folder.relay(&[]);
        shared_by(&folder, 2, 2);
        second.stop();
        shared_by(&folder, 2, 1);
        drop(ends);
        until("all is settled", || {
            folder.json(&["status", "--json"]).as_array().unwrap().iter().all(|shard| shard["pending"] == 0)
        });
        third.stop();
    });
    let mut reader = Reader::new(&broker.bootstrap(), &topic);
    let repeated = reader.until_in_order(written.load(SeqCst) as usize);
    println!("{} events, {repeated} came again", written.load(SeqCst));
    let untold = "SELECT count(*) FROM postbox.outbox o, postbox.trace(o.event_id) t WHERE t.state <> 'published'";
    assert_eq!(execute(&database, untold)[0][0].as_deref(), Some("0"));
}

#[test]
fn a_backlog_is_divided_at_once_by_a_multiple_and_by_no_other_number() {
    let (folder, database) = migrated();
    folder.leading_relay().stop();
    write(&database, 100, 1, 100_001);
    let other = folder.run(&["reshard", "main", "2"]);
    assert_eq!(other.code, Some(0), "{}", other.stderr);
    folder.run(&["reshard", "main", "3"]).failed_with(1, &["more than 100000 events", "a multiple of 2"]);
    folder.run(&["reshard", "other", "3"]).failed_with(1, &["stream other does not exist", "postbox status"]);
    let folder = folder.env("POSTBOX__STREAM__MAIN__SHARDS", "4");
    refused(&folder, &["has 2 shards", "postbox reshard main 4"]);
    folder.ok(&["reshard", "main", "4"]);
    let relay = folder.leading_relay();
    until("all is settled", || {
        folder.json(&["status", "--json"]).as_array().unwrap().iter().all(|shard| shard["pending"] == 0)
    });
    relay.stop();
    let held = "SELECT count(*) FROM postbox.held";
    assert_eq!(execute(&database, held)[0][0].as_deref(), Some("0"));
}
