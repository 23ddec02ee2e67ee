//! Tests that `postbox events erase` removes an aggregate's events from a consumer's queue, unless a worker has leased them.

use super::{Server, Shop, on_both};
use crate::commands::erase::{erase, erase_unpublished};
use crate::relay::once::once;

on_both! {
    an_erased_aggregate_accepts_new_events
    a_leased_event_is_reported
}

fn an_erased_aggregate_accepts_new_events(server: Server) {
    let shop = Shop::direct(server, "retry.attempts_max = 1");
    shop.publish("a1 a2");
    once(&shop.folder, 0, 0);
    shop.fail(shop.next(1), "SECRET");
    shop.publish("b1");
    once(&shop.folder, 0, 0);

    erase_unpublished(&shop.folder, "order/a");
    assert_eq!(shop.states(), "b1:pending");

    shop.publish("a3");
    once(&shop.folder, 0, 0);
    assert_eq!(shop.apply(2), "b1 a3");

    assert_eq!(erase(&shop.folder, "order/a", &["--yes"]).code, Some(0), "an applied event needs no consent");
    assert_eq!(shop.states(), "");
}

fn a_leased_event_is_reported(server: Server) {
    let shop = Shop::direct(server, "lease = '1h'");
    shop.publish("a1");
    once(&shop.folder, 0, 0);

    let lease = shop.next(1);
    erase(&shop.folder, "order/a", &["--yes", "--discard"]).failed_with(1, &["a worker has them"]);

    shop.complete(lease);
    assert_eq!(erase(&shop.folder, "order/a", &["--yes"]).code, Some(0));
    assert_eq!(shop.states(), "");
}
