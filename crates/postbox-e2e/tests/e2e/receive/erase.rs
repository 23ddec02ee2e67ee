//! Tests that `postbox events erase` removes an aggregate's events from a consumer's queue, unless a worker has leased them.
//!
//! `Shop::direct` has no broker: its relay writes to the queue table of the consumer `billing`. `a2` names an event of the
//! aggregate `order/a`. The test acts as the worker: `next(1)` leases one event, and `apply(n)` completes n and returns
//! their names. `on_both!` runs each test on PostgreSQL and on MariaDB.

use super::{Server, Shop, on_both};
use crate::commands::erase::{erase, erase_unpublished};
use crate::relay::once::once;

on_both! {
    an_erased_aggregate_accepts_new_events
    a_leased_event_is_reported
}

/// Publishes the events, and moves them into the queue.
fn enqueue(shop: &Shop, events: &str) {
    shop.publish(events);
    // `postbox relay --once` must exit with 0, and print no event.
    once(&shop.folder, 0, 0);
}

fn an_erased_aggregate_accepts_new_events(server: Server) {
    let shop = Shop::direct(server, "retry.attempts_max = 1");
    enqueue(&shop, "a1 a2");
    // `a1` uses up its only attempt, with the error text `SECRET`, so `a2` is stuck behind it.
    shop.fail(shop.next(1), "SECRET");
    enqueue(&shop, "b1");

    // Asserts that the command refuses unapplied events, erases them with `--discard`, and logs the erasure.
    erase_unpublished(&shop.folder, "order/a");
    // `states` lists every event that the queue still stores.
    assert_eq!(shop.states(), "b1:pending");

    enqueue(&shop, "a3");
    assert_eq!(shop.apply(2), "b1 a3");

    assert_eq!(erase(&shop.folder, "order/a", &["--yes"]).code, Some(0), "an applied event needs no --discard");
    assert_eq!(shop.states(), "");
}

fn a_leased_event_is_reported(server: Server) {
    // The worker's lease must not expire while the command runs.
    let shop = Shop::direct(server, "lease = '1h'");
    enqueue(&shop, "a1");

    let lease = shop.next(1);
    erase(&shop.folder, "order/a", &["--yes", "--discard"]).failed_with(1, &["a worker has them"]);

    shop.complete(lease);
    assert_eq!(erase(&shop.folder, "order/a", &["--yes"]).code, Some(0));
    assert_eq!(shop.states(), "");
}
