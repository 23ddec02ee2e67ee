//! A sharded stream under continuous writes, while relays start, stop and crash, and while `postbox reshard` runs.
//!
//! A shard is a subset of a stream's aggregates, served by the relay that holds its lease. `write(site, keys, from, to)`
//! commits the events numbered `from..=to`, spread over `keys` aggregates. `refused` asserts that a relay exits with 1 and
//! prints the given words.

use crate::kafka::{Reader, to_topic, topic_name, write};
use crate::support::harness::{Folder, refused, until};
use crate::support::lease;
use crate::support::site::{Server, Site};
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

fn wait_until_shared(folder: &Folder, shards: usize, relays: usize) {
    until(&format!("{shards} shards are shared by {relays} relays"), || {
        let owners = owners(folder);
        let distinct: BTreeSet<&String> = owners.iter().collect();
        let all_are_owned = !owners.contains(&String::new());
        owners.len() == shards && distinct.len() == relays && all_are_owned
    });
}

/// Commits 20 events at a time until `done` is set, and counts them in `written`.
fn write_until_done(site: &Site, written: &AtomicU32, done: &AtomicBool) {
    while !done.load(SeqCst) {
        let from = written.load(SeqCst) + 1;
        write(site, 40, from, from + 19);
        written.store(from + 19, SeqCst);
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

/// Stops the writer when dropped. Without it, a failed test would wait for the scoped thread forever.
struct StopWriter<'a>(&'a AtomicBool);

impl Drop for StopWriter<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn resharding_under_load_loses_and_reorders_nothing() {
    let topic = topic_name();
    let broker = Kafka::shared();
    broker.create_topic(&topic, 3, &[]).unwrap();
    // The empty strings add no options to the stream or to its sink.
    let site = to_topic(&broker.bootstrap(), &topic, "", "");
    // With a short lease, a single relay polls more often for other relays and for a reshard.
    let site = site.env(lease::VARIABLE, "2s");

    let written = AtomicU32::new(0);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stop_writer = StopWriter(&done);
        scope.spawn(|| write_until_done(&site, &written, &done));
        let first = site.folder.leading_relay();
        let second = site.folder.relay(&[]);

        // The steps cover both kinds of reshard: to a multiple of the current number (4 and 2), and to any other (3 and 1).
        // `relays` is how many of the two relays then own a shard.
        for (shards, relays) in [(4, 2), (3, 2), (1, 1), (2, 2)] {
            let resharded = site.folder.ok(&["reshard", "main", &shards.to_string()]);
            assert!(resharded.stderr.contains(&format!("{shards} now")), "{}", resharded.stderr);
            wait_until_shared(&site.folder, shards, relays);
        }

        first.kill();
        wait_until_shared(&site.folder, 2, 1);
        let third = site.folder.relay(&[]);
        wait_until_shared(&site.folder, 2, 2);
        second.stop();
        wait_until_shared(&site.folder, 2, 1);

        drop(stop_writer);
        until("all events are settled", || {
            site.folder.json(&["status", "--json"]).as_array().unwrap().iter().all(|shard| shard["pending"] == 0)
        });
        third.stop();
    });

    let mut reader = Reader::new(&broker.bootstrap(), &topic);
    // This asserts that all events arrive, and that each aggregate's first deliveries are in order. The kill may cause
    // duplicates.
    let repeated = reader.until_in_order(written.load(SeqCst) as usize);
    println!("{} events, {repeated} duplicates", written.load(SeqCst));
    let unpublished = "SELECT count(*) FROM postbox.outbox o, postbox.trace(o.event_id) t WHERE t.state <> 'published'";
    assert_eq!(site.value(unpublished), "0");
}

/// With a multiple, each new shard inherits one old shard's cursor. Any other number turns every pending event into a held
/// row, so it is refused above 100,000 pending events.
#[test]
fn a_large_backlog_is_resharded_only_to_a_multiple() {
    let site = Site::migrated(Server::Postgres);
    // The first relay creates the stream, with one shard.
    site.folder.leading_relay().stop();
    write(&site, 100, 1, 100_001);

    let resharded = site.folder.run(&["reshard", "main", "2"]);
    assert_eq!(resharded.code, Some(0), "{}", resharded.stderr);
    site.folder.run(&["reshard", "main", "3"]).failed_with(1, &["more than 100000 events", "a multiple of 2"]);
    site.folder.run(&["reshard", "other", "3"]).failed_with(1, &["stream other does not exist", "postbox status"]);

    let site = site.env("POSTBOX__STREAM__MAIN__SHARDS", "4");
    refused(&site.folder, &["has 2 shards", "postbox reshard main 4"]);

    site.folder.ok(&["reshard", "main", "4"]);
    let relay = site.folder.leading_relay();
    until("all events are settled", || {
        site.folder.json(&["status", "--json"]).as_array().unwrap().iter().all(|shard| shard["pending"] == 0)
    });
    relay.stop();

    // Both reshards were to a multiple, so neither has copied the backlog into `held`.
    let held = "SELECT count(*) FROM postbox.held";
    assert_eq!(site.value(held), "0");
}
