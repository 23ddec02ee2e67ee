//! The queue's rules, called as plain SQL. A stream with `sink = "queue"` fills it.

use super::{Server, Shop};
use crate::harness::until;

/// No lease expires during a test that does not wait for it.
const PATIENT: &str = "lease = '1h'\nretry = { base = '1ms', attempts_max = 2 }";

super::on_both! {
    an_aggregate_is_leased_once_and_others_pass_it
    a_failed_batch_costs_no_attempt_and_its_culprit_blocks_only_its_aggregate
    a_skipped_event_returns_at_the_end_of_its_aggregate
    a_crash_uses_an_attempt_and_a_late_worker_cannot_commit
    deferring_uses_no_attempt
    sequence_order_repairs_arrivals_and_waits_at_a_gap
    early_events_are_not_overtaken_when_sequence_order_ends
    an_oversized_event_is_dead_in_its_place
    misuse_is_refused
    an_event_that_outlasts_its_inbox_row_is_queued_once
    thousands_of_early_events_are_released_in_order
}

fn an_aggregate_is_leased_once_and_others_pass_it(server: Server) {
    let shop = Shop::direct(server, PATIENT);
    let _relay = shop.folder.relay(&[]);
    shop.deliver("a1 a2 a3");
    shop.deliver("b1");
    let first = shop.take(2);
    shop.deliver("a4");
    assert_eq!(shop.end(shop.take(10), "complete", ""), "b1");
    assert_eq!(shop.take(10).events, "");
    shop.sql(&format!("BEGIN; SELECT postbox.complete('{}'); ROLLBACK", first.id));
    assert_eq!(shop.end(first, "complete", ""), "a1 a2");
    assert_eq!(shop.states(), "a1:applied a2:applied a3:pending a4:pending");
    assert_eq!([shop.apply(2), shop.take(10).events, shop.states()], ["a3 a4", "", ""]);
    assert_eq!(shop.sql("SELECT count(*) FROM postbox.queue_lane"), [["0"]]);
}

fn a_failed_batch_costs_no_attempt_and_its_culprit_blocks_only_its_aggregate(server: Server) {
    let shop = Shop::direct(server, PATIENT);
    let _relay = shop.folder.relay(&[]);
    shop.deliver("a1 a2 a3");
    assert_eq!(shop.end(shop.take(10), "fail", ", 'one of them'"), "a1 a2 a3");
    assert_eq!(shop.end(shop.take(10), "complete", ""), "a1");
    for _ in 0..2 {
        assert_eq!(shop.end(shop.next(10), "fail", ", 'no such customer'"), "a2");
    }
    shop.deliver("a4 b1");
    assert_eq!([shop.apply(1), shop.take(10).events, shop.states()], ["b1", "", "a2:dead a3:waiting a4:waiting"]);
    let dead = &shop.folder.json(&["events", "list", "--consumer", "billing", "--error", "customer", "--json"])[0];
    assert_eq!((&dead["attempts"], &dead["error"]), (&2.into(), &"no such customer".into()));

    shop.events("retry", &[]);
    for _ in 0..2 {
        assert_eq!(shop.end(shop.next(1), "fail", ", 'still'"), "a2", "a retry restores the attempts");
    }
    shop.events("discard", &["--type", "a2"]);
    assert_eq!(shop.apply(2), "a3 a4");
    shop.events("retry", &["--state", "discarded"]);
    assert_eq!(shop.apply(1), "a2");
    let log = shop.folder.json(&["events", "log", "--json"]);
    assert_eq!([0, 1, 2].map(|n| log[n]["verb"].as_str().unwrap()), ["retry", "discard", "retry"]);
}

fn a_skipped_event_returns_at_the_end_of_its_aggregate(server: Server) {
    let shop = Shop::direct(server, "dead = 'skip'\nlease = '1h'\nretry.attempts_max = 1");
    let _relay = shop.folder.relay(&[]);
    shop.deliver("a1 a2 a3");
    shop.end(shop.take(1), "fail", ", 'no'");
    let second = shop.take(1);
    shop.events("retry", &[]);
    assert_eq!(shop.take(10).events, "", "the aggregate is still leased");
    assert_eq!([shop.end(second, "complete", ""), shop.apply(2)], ["a2", "a3 a1"]);
}

fn a_crash_uses_an_attempt_and_a_late_worker_cannot_commit(server: Server) {
    let shop = Shop::direct(server, "lease = '100ms'\nretry = { base = '1ms', attempts_max = 2 }");
    let _relay = shop.folder.relay(&[]);
    shop.deliver("a1 a2");
    let late = shop.take(1);
    assert_eq!(shop.next(1).events, "a1");
    assert!(shop.try_sql(&format!("SELECT postbox.complete('{}')", late.id)).unwrap_err().contains("PB009"));
    until("the second lease expires", || shop.take(1).events.is_empty() && shop.states() == "a1:dead a2:waiting");
}

fn deferring_uses_no_attempt(server: Server) {
    let shop = Shop::direct(server, PATIENT);
    let _relay = shop.folder.relay(&[]);
    shop.deliver("a1 a2");
    for _ in 0..3 {
        assert_eq!(shop.end(shop.next(1), "defer", ", 0, 'the bank is closed'"), "a1");
    }
    assert_eq!(shop.end(shop.next(10), "defer", ", 3600, NULL"), "a1 a2");
    assert_eq!([shop.take(10).events, shop.states()], ["", "a1:retry a2:waiting"]);
    assert_eq!(shop.sql("SELECT sum(attempts) FROM postbox.queue"), [["0"]]);
}

fn sequence_order_repairs_arrivals_and_waits_at_a_gap(server: Server) {
    let shop = Shop::direct(server, "order = 'sequence'\nlease = '1h'\nfields.aggregate_seq = 'header:number'");
    let _relay = shop.folder.relay(&[]);
    shop.deliver("a3 a2 a7 a5 b0");
    assert_eq!([shop.take(10).events, shop.states()], ["", "a2:early a3:early a5:early a7:early b0:dead"]);
    shop.deliver("a1");
    assert_eq!(shop.apply(3), "a1 a2 a3");
    shop.events("retry", &["--state", "early"]);
    shop.deliver("a4 a8");
    assert_eq!([shop.apply(3), shop.take(10).events, shop.states()], ["a5 a7 a8", "", "a4:dead b0:dead"]);
}

fn early_events_are_not_overtaken_when_sequence_order_ends(server: Server) {
    let shop = Shop::direct(server, "order = 'sequence'\nfields.aggregate_seq = 'header:number'");
    let relay = shop.folder.relay(&[]);
    shop.deliver("a3 a2");
    relay.stop();
    shop.configure("sink = 'queue'", "from = 'queue'\nlease = '1h'");
    shop.publish("a4");
    let relay = shop.folder.relay(&[]);
    relay.stderr.wait_for("has early events");
    shop.events("retry", &["--state", "early"]);
    assert_eq!(shop.apply(3), "a2 a3 a4");
}

fn an_event_that_outlasts_its_inbox_row_is_queued_once(server: Server) {
    let shop = Shop::direct(server, PATIENT);
    let relay = shop.folder.relay(&[]);
    shop.deliver("a1");
    relay.stop();
    shop.sql("UPDATE postbox.queue SET received_at = '2020-01-01'; DELETE FROM postbox.inbox");

    shop.folder.ok(&["events", "replay", "--since", "1h", "--yes"]);
    let _relay = shop.folder.relay(&[]);
    until("the replay is dropped", || shop.status()["duplicates"] == 1);
    assert_eq!([shop.apply(1), shop.take(10).events], ["a1", ""]);
}

/// On MySQL, that takes several steps.
fn thousands_of_early_events_are_released_in_order(server: Server) {
    let shop = Shop::direct(server, "order = 'sequence'\nlease = '1h'\nfields.aggregate_seq = 'header:number'");
    let numbers = |state: &str| {
        shop.sql(&format!("SELECT aggregate_seq FROM postbox.queue WHERE state = '{state}' ORDER BY id")).concat()
    };
    let later = Vec::from_iter((2..=15_000).filter(|n| *n != 10_001).map(|n| n.to_string()));

    let _relay = shop.folder.relay(&[]);
    shop.deliver(&format!("a{}", later.join(" a")));
    shop.deliver("a1");
    until("those before the gap are released", || numbers("new").len() == 10_000);

    shop.events("retry", &["--state", "early"]);
    assert_eq!(numbers("new")[1..], later);
}

fn an_oversized_event_is_dead_in_its_place(server: Server) {
    let shop = Shop::direct(server, "lease = '1h'\nevent_bytes_max = '1KB'");
    shop.folder.ok(&["publish", "order", "a", "a1", &format!("{:?}", "x".repeat(2_000))]);
    let _relay = shop.folder.relay(&[]);
    shop.publish("a2 b1");
    assert_eq!([shop.apply(1), shop.take(10).events, shop.states()], ["b1", "", "a1:dead a2:waiting"]);
    assert_eq!(shop.sql("SELECT length(payload) FROM postbox.queue WHERE event_type = 'a1'"), [["2002"]]);
    shop.events("retry", &[]);
    assert_eq!(shop.apply(2), "a1 a2");
}

fn misuse_is_refused(server: Server) {
    let shop = Shop::direct(server, PATIENT);
    let in_transaction =
        format!("BEGIN; UPDATE postbox.queue_consumer SET lease_ms = 7; {}", shop.take_sql("'billing', 1"));
    for (sql, code) in [
        (shop.take_sql("'Billing', 1"), "PB011"),
        (shop.take_sql("'billing', 0"), "PB012"),
        (in_transaction, "PB010"),
        (format!("SELECT postbox.defer('{}', -1, NULL)", uuid::Uuid::nil()), "PB012"),
    ] {
        assert!(shop.try_sql(&sql).unwrap_err().contains(code), "{sql}");
    }
    assert_eq!(shop.sql("SELECT lease_ms FROM postbox.queue_consumer"), [["3600000"]]);
}
