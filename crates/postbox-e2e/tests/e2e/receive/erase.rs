//! Tests that `postbox events erase` removes an aggregate's events from a consumer's queue, unless a worker has leased them.
//!
//! `QueueSite::direct` has no broker: its relay writes to the queue table of the consumer `billing`. `a2` names an event of
//! the aggregate `order/a`. The test acts as the worker: `next(1)` leases one event, and `apply(n)` completes n and returns
//! their names. `on_both!` runs each test on PostgreSQL and on MariaDB.

use super::QueueSite;
use crate::commands::erase::{erase, erase_unpublished};
use crate::relay::once::once;
use crate::support::site::{Server, on_both};

on_both! {
    an_erased_aggregate_accepts_new_events
    a_leased_event_is_reported
}

/// Publishes the events, and moves them into the queue.
fn enqueue(site: &QueueSite, events: &str) {
    site.publish(events);
    // `postbox relay --once` must exit with 0, and print no event.
    once(&site.folder, 0, 0);
}

fn an_erased_aggregate_accepts_new_events(server: Server) {
    let site = QueueSite::direct(server, "retry.attempts_max = 1");
    enqueue(&site, "a1 a2");
    // `a1` uses up its only attempt, with the error text `SECRET`, so `a2` is stuck behind it.
    site.fail(site.next(1), "SECRET");
    enqueue(&site, "b1");

    // Asserts that the command refuses unapplied events, erases them with `--discard`, and logs the erasure.
    erase_unpublished(&site.folder, "order/a");
    // `states` lists every event that the queue still stores.
    assert_eq!(site.states(), "b1:pending");

    enqueue(&site, "a3");
    assert_eq!(site.apply(2), "b1 a3");

    assert_eq!(erase(&site.folder, "order/a", &["--yes"]).code, Some(0), "an applied event needs no --discard");
    assert_eq!(site.states(), "");
}

fn a_leased_event_is_reported(server: Server) {
    // The worker's lease must not expire while the command runs.
    let site = QueueSite::direct(server, "lease = '1h'");
    enqueue(&site, "a1");

    let lease = site.next(1);
    erase(&site.folder, "order/a", &["--yes", "--discard"]).failed_with(1, &["a worker has them"]);

    site.complete(lease);
    assert_eq!(erase(&site.folder, "order/a", &["--yes"]).code, Some(0));
    assert_eq!(site.states(), "");
}
