//! Tests recovery after one of the queue's tables is dropped, emptied or renamed while events are queued.
//!
//! Once the operator has followed the hints of `postbox check`, each event must be applied once and in order.
//!
//! `a2` names an event of the aggregate `a`. A lane is one aggregate's events in the queue. The test acts as the worker:
//! `take(n)` leases up to n events, and `apply(n)` completes n and returns their names.

use super::QueueSite;
use crate::relay::once::once;
use crate::support::hints::follow_hints;
use crate::support::site::{Server, on_both};

on_both! {
    queued_events_survive_the_loss_of_other_tables
    a_new_event_does_not_hide_a_lost_lane
    an_event_whose_lease_is_lost_is_not_applied_again
    an_applied_event_whose_lane_is_lost_is_not_applied_again
    a_renamed_queue_is_not_replaced
    a_new_receiver_row_continues_the_numbers
}

fn site_with(server: Server, events: &str) -> QueueSite {
    // The relay writes straight to the queue. With this setting, no worker's lease expires during a test.
    let site = QueueSite::direct(server, "lease = '1h'");
    enqueue(&site, events);
    site
}

fn enqueue(site: &QueueSite, events: &str) {
    site.publish(events);
    // `postbox relay --once` must exit with 0, and print no event.
    once(&site.folder, 0, 0);
}

/// Asserts that `postbox check` finds a problem, and follows its hints until it finds none.
fn recover(site: &QueueSite) {
    follow_hints(&site.folder, |sql| drop(site.sql(sql)));
}

fn queued_events_survive_the_loss_of_other_tables(server: Server) {
    let site = QueueSite::direct(server, "lease = '1h'");

    for damage in [
        "DROP TABLE postbox.queue_lane CASCADE",
        "DROP TABLE postbox.queue_lease CASCADE",
        "DROP TABLE postbox.queue_receiver",
        "DROP TABLE postbox.queue_consumer CASCADE",
        "TRUNCATE postbox.queue_lane",
        "TRUNCATE postbox.queue_receiver",
        "TRUNCATE postbox.migration",
    ] {
        println!("{damage}");
        enqueue(&site, "a1 a2 a3 a4 a5 a6 a7 a8");
        site.sql(damage);
        recover(&site);

        enqueue(&site, "a9");
        // Afterwards, nothing can be taken, and `states`, which lists each queued event as `name:state`, is empty.
        assert_eq!([site.apply(9), site.take(9).events, site.states()], ["a1 a2 a3 a4 a5 a6 a7 a8 a9", "", ""]);
    }
}

fn a_new_event_does_not_hide_a_lost_lane(server: Server) {
    let site = site_with(server, "b1 b2");
    // `b1` is postponed for an hour. The repair must keep that delay, and keep `b2` behind it.
    site.defer(site.take(1), 3600);
    assert_eq!(site.take(1).events, "");

    enqueue(&site, "a1 a2");
    site.sql("TRUNCATE postbox.queue_lane");
    // This creates the row of lane `a` again, although `a1` and `a2` were queued under the lost one.
    enqueue(&site, "a3");
    recover(&site);

    assert_eq!([site.apply(3), site.take(9).events, site.states()], ["a1 a2 a3", "", "b1:retry b2:waiting"]);
}

fn an_event_whose_lease_is_lost_is_not_applied_again(server: Server) {
    let site = site_with(server, "a1 a2");
    assert_eq!(site.apply(1), "a1");

    // So far, only the lease's row records that the handler of `a1` has committed.
    site.sql("TRUNCATE postbox.queue_lease");
    recover(&site);

    resolve_possibly_applied(&site);
    assert_eq!([site.apply(1), site.take(9).events], ["a2", ""]);
}

fn an_applied_event_whose_lane_is_lost_is_not_applied_again(server: Server) {
    let site = site_with(server, "a1 a2");
    assert_eq!(site.apply(1), "a1");

    site.sql("TRUNCATE postbox.queue_lane");
    assert_eq!(site.take(9).events, "");
    recover(&site);

    // Only on PostgreSQL does the lease itself list its events.
    if server.is_mysql() {
        resolve_possibly_applied(&site);
    }
    assert_eq!([site.apply(1), site.take(9).events], ["a2", ""]);
}

/// `queue_receiver` holds the last id that the queue has allocated. If the ids restarted, `a4` would sort before `a3`.
fn a_new_receiver_row_continues_the_numbers(server: Server) {
    let site = site_with(server, "a1 a2 a3");
    assert_eq!(site.apply(2), "a1 a2");

    site.sql("TRUNCATE postbox.queue_receiver");
    enqueue(&site, "a4");
    assert_eq!(site.apply(2), "a3 a4");
}

/// The repair has made both events dead, because a worker may have applied them. Discards `a1`, and retries `a2`.
fn resolve_possibly_applied(site: &QueueSite) {
    assert_eq!([site.take(9).events, site.states()], ["", "a1:dead a2:dead"]);
    site.events("discard", &["--type", "a1"]);
    site.events("retry", &["--error", "may already have applied"]);
}

/// A renamed table still has its rows, so the repair must not create an empty one in its place.
fn a_renamed_queue_is_not_replaced(server: Server) {
    let site = site_with(server, "a1");

    for table in ["queue", "queue_lease", "inbox"] {
        site.sql(&format!("ALTER TABLE postbox.{table} RENAME TO former"));
        site.folder.run(&["repair", "--yes"]).failed_with(1, &[&format!("{table} was renamed")]);
        site.sql(&format!("ALTER TABLE postbox.former RENAME TO {table}"));
    }

    assert_eq!(site.apply(1), "a1");
}
