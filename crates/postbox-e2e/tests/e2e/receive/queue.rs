//! Tests the queue's rules that do not depend on a worker's protocol. `scenarios` has the others.
//!
//! With `order = 'sequence'`, an event is early while it waits for a lower `aggregate_seq`.
//!
//! `a2` names an event of the aggregate `a` whose header `number` is 2. `deliver` publishes events, and waits until they
//! are in the consumer's queue table. The test acts as the worker: `take(n)` leases up to n events, and `apply(n)`
//! completes n and returns their names.

use super::QueueSite;
use crate::support::harness::until;
use crate::support::site::{Server, on_both};

/// The lease is so long that it never expires during a test.
const POLICY: &str = "lease = '1h'\nretry = { base = '1ms', attempts_max = 2 }";

on_both! {
    early_events_are_not_overtaken_when_sequence_order_ends
    misuse_is_refused
    an_event_that_outlasts_its_inbox_row_is_queued_once
    thousands_of_early_events_are_released_in_order
}

fn early_events_are_not_overtaken_when_sequence_order_ends(server: Server) {
    let site = QueueSite::direct(server, "order = 'sequence'\nfields.aggregate_seq = 'header:number'");
    let relay = site.folder.relay(&[]);
    site.deliver("a3 a2");
    relay.stop();

    // Without sequence order, `a4` would pass the two events that wait for `a1`. So the relay refuses to store it until
    // the retry below has released them.
    site.configure("sink = 'queue'", "from = 'queue'\nlease = '1h'");
    site.publish("a4");
    let relay = site.folder.relay(&[]);
    relay.stderr.wait_for("has early events");

    site.events("retry", &["--state", "early"]);
    assert_eq!(site.apply(3), "a2 a3 a4");
}

fn an_event_that_outlasts_its_inbox_row_is_queued_once(server: Server) {
    let site = QueueSite::direct(server, POLICY);
    let relay = site.folder.relay(&[]);
    site.deliver("a1");
    relay.stop();
    // Imitates an event that has waited in the queue for longer than the inbox keeps its id.
    site.sql("UPDATE postbox.queue SET received_at = '2020-01-01'; DELETE FROM postbox.inbox");

    site.folder.ok(&["events", "replay", "--since", "1h", "--yes"]);
    let _relay = site.folder.relay(&[]);
    until("the replay is dropped", || site.status()["duplicates"] == 1);
    assert_eq!([site.apply(1), site.take(10).events], ["a1", ""]);
}

/// MySQL releases that many events in several steps.
fn thousands_of_early_events_are_released_in_order(server: Server) {
    let mut site =
        QueueSite::direct(server, "order = 'sequence'\nlease = '1h'\nfields.aggregate_seq = 'header:number'");
    // On a busy machine, an unoptimized relay needs longer for one of these batches than the short lease lasts.
    site.folder.set_env(crate::support::lease::VARIABLE, crate::support::lease::LONG);

    let numbers = |state: &str| {
        site.sql(&format!("SELECT aggregate_seq FROM postbox.queue WHERE state = '{state}' ORDER BY id")).concat()
    };
    let later = Vec::from_iter((2..=15_000).filter(|n| *n != 10_001).map(|n| n.to_string()));

    let _relay = site.folder.relay(&[]);
    site.deliver(&format!("a{}", later.join(" a")));
    site.deliver("a1");
    until("those before the gap are released", || numbers("new").len() == 10_000);

    // The retry gives up waiting for 10,001. `new` is the table's name for pending, and the first such event is `a1`.
    site.events("retry", &["--state", "early"]);
    assert_eq!(numbers("new")[1..], later);
}

fn misuse_is_refused(server: Server) {
    let site = QueueSite::direct(server, POLICY);
    // The UPDATE stands for any earlier write. The last assertion shows that it was not committed: the lease is still 1 h.
    let in_transaction =
        format!("BEGIN; UPDATE postbox.queue_consumer SET lease_ms = 7; {}", site.take_sql("'billing', 1"));

    // PB010: `take` needs its own transaction. PB011: unknown consumer. PB012: an argument is out of range.
    for (sql, code) in [
        (site.take_sql("'Billing', 1"), "PB011"),
        (site.take_sql("'billing', 0"), "PB012"),
        (in_transaction, "PB010"),
        (format!("SELECT postbox.defer('{}', -1, NULL)", uuid::Uuid::nil()), "PB012"),
    ] {
        assert!(site.try_sql(&sql).unwrap_err().contains(code), "{sql}");
    }

    assert_eq!(site.sql("SELECT lease_ms FROM postbox.queue_consumer"), [["3600000"]]);
}
