//! The preview of `postbox events retry` counts the events that may arrive after later ones of their aggregate.
//!
//! Such events are overtaken. A dead event has failed permanently. Later events of its aggregate proceed under the policy
//! `skip`, and wait under `block`. A `DeploySite` is a database with an outbox and a queue. Its `apply` acts as a consumer's
//! worker, and returns the types of the applied events.

use crate::deploys::DeploySite;
use crate::support::harness::Folder;
use crate::support::site::Server;
use serde_json::Value;

/// Runs a stream for each `dead` policy, in which `placed` is dead for lack of a route. Order 1 has a later event,
/// and order 2 only an earlier one.
fn fail_two_orders(folder: &Folder, policies: &[&str]) {
    let routes = "routes = [{ event_type = 'c*', topic = 'orders' }]";
    let streams = policies.iter().map(|it| format!("[stream.{it}]\nsink = 'stdout'\ndead = '{it}'\n{routes}\n"));
    std::fs::write(folder.file("postbox.toml"), String::from_iter(streams)).unwrap();

    for (order, event_type) in [("1", "placed"), ("2", "created"), ("2", "placed"), ("1", "cancelled")] {
        folder.ok(&["publish", "order", order, event_type, "{}"]);
    }
    deliver(folder);
}

/// Sends what can be sent. The relay exits with 3, because dead events remain.
fn deliver(folder: &Folder) {
    folder.run(&["relay", "--once"]).failed_with(3, &["dead"]);
}

/// The preview's count, which its warning must repeat.
#[track_caller]
fn overtaken(folder: &Folder, selection: &str) -> u64 {
    let line = format!("events retry --dry-run --json {selection}");
    let preview = folder.ok(&Vec::from_iter(line.split(' ')));
    let count = preview.stdout.parse::<Value>().unwrap()["overtaken"].as_u64().unwrap();

    assert_eq!(preview.stderr.contains(&format!("warning: {count} event")), count > 0, "{preview:?}");
    count
}

/// `expire` leaves only the `placed` events, as retention would.
fn counts_only_overtaken_events(folder: &Folder, expire: impl FnOnce()) {
    fail_two_orders(folder, &["skip", "block"]);
    assert_eq!(overtaken(folder, "--state dead"), 1);
    assert_eq!(overtaken(folder, "--stream skip --aggregate order/1"), 1);
    assert_eq!(overtaken(folder, "--stream skip --aggregate order/2"), 0);
    assert_eq!(overtaken(folder, "--stream block"), 0);

    // Discarding unblocks `cancelled`, but that overtakes `placed` only once a relay has sent it.
    folder.ok(&["events", "discard", "--stream", "block", "--state", "dead", "--yes"]);
    assert_eq!(overtaken(folder, "--stream block --state discarded"), 0);
    deliver(folder);
    assert_eq!(overtaken(folder, "--stream block --state discarded"), 1);

    // Order 2 now counts too, because retention could have removed a later event of it.
    expire();
    assert_eq!(overtaken(folder, "--stream skip"), 2);
}

#[test]
fn postgres_counts_only_overtaken_events() {
    let site = DeploySite::new(Server::Postgres);

    counts_only_overtaken_events(&site.folder, || {
        // Bin -1 is the partition for old events that retention must keep.
        site.sql("DELETE FROM postbox.outbox WHERE event_type <> 'placed'; UPDATE postbox.outbox SET bin = -1");
    });
}

#[test]
fn sqlite_counts_only_overtaken_events() {
    let folder = Folder::new().env("DATABASE_URL", "sqlite:shop.db");
    folder.ok(&["migrate"]);

    counts_only_overtaken_events(&folder, || {
        let database = rusqlite::Connection::open(folder.file("shop.db")).unwrap();
        database.execute("DELETE FROM postbox_outbox WHERE event_type <> 'placed'", []).unwrap();
    });
}

/// This source cannot rule out that an event was overtaken, so order 2 counts too.
#[test]
fn mysql_counts_all_dead_events() {
    let site = DeploySite::new(Server::MySql);
    fail_two_orders(&site.folder, &["skip"]);

    assert_eq!(overtaken(&site.folder, "--stream skip"), 2);
}

#[test]
fn a_queue_counts_the_events_that_do_not_block() {
    for server in [Server::Postgres, Server::MySql] {
        let site = DeploySite::new(server);
        let skips = "retry.attempts_max = 1\ndead = 'skip'";
        let file = site.queue_file(&[("skips", skips), ("blocks", "retry.attempts_max = 1")]);
        let _relay = site.lead(&format!("--config {file}"));
        site.deliver("placed cancelled");

        for (consumer, count, order) in [("skips", 1, "cancelled placed"), ("blocks", 0, "placed cancelled")] {
            // Fails the first event. A row of `take` starts with the lease that `fail` needs.
            let taken = site.call(&format!("take('{consumer}', 1)")).unwrap();
            site.sql(&format!("SELECT postbox.fail('{}', 'no stock')", taken[0][0]));
            let before = site.apply(consumer);

            let selection = format!("--config {file} --consumer {consumer}");
            assert_eq!(overtaken(&site.folder, &selection), count);

            site.postbox(&format!("events retry --yes {selection}"));
            assert_eq!(format!("{before} {}", site.apply(consumer)).trim(), order);
        }
    }
}
