//! Tests recovery after one of the queue's tables is dropped, emptied or renamed while events are queued.
//!
//! Once the operator has followed the hints of `postbox check`, each event must be applied once and in order.
//!
//! `a2` names an event of the aggregate `a`. A lane is one aggregate's events in the queue. The test acts as the worker:
//! `take(n)` leases up to n events, and `apply(n)` completes n and returns their names.

use super::{Server, Shop};
use crate::relay::once::once;
use crate::support::hints::follow_hints;

super::on_both! {
    queued_events_survive_the_loss_of_other_tables
    a_new_event_does_not_hide_a_lost_lane
    an_event_whose_lease_is_lost_is_not_applied_again
    an_applied_event_whose_lane_is_lost_is_not_applied_again
    a_renamed_queue_is_not_replaced
    a_new_receiver_row_continues_the_numbers
}

fn shop_with(server: Server, events: &str) -> Shop {
    // The relay writes straight to the queue. With this setting, no worker's lease expires during a test.
    let shop = Shop::direct(server, "lease = '1h'");
    enqueue(&shop, events);
    shop
}

fn enqueue(shop: &Shop, events: &str) {
    shop.publish(events);
    // `postbox relay --once` must exit with 0, and print no event.
    once(&shop.folder, 0, 0);
}

/// Asserts that `postbox check` finds a problem, and follows its hints until it finds none.
fn recover(shop: &Shop) {
    follow_hints(&shop.folder, |sql| drop(shop.sql(sql)));
}

fn queued_events_survive_the_loss_of_other_tables(server: Server) {
    let shop = Shop::direct(server, "lease = '1h'");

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
        enqueue(&shop, "a1 a2 a3 a4 a5 a6 a7 a8");
        shop.sql(damage);
        recover(&shop);

        enqueue(&shop, "a9");
        // Afterwards, nothing can be taken, and `states`, which lists each queued event as `name:state`, is empty.
        assert_eq!([shop.apply(9), shop.take(9).events, shop.states()], ["a1 a2 a3 a4 a5 a6 a7 a8 a9", "", ""]);
    }
}

fn a_new_event_does_not_hide_a_lost_lane(server: Server) {
    let shop = shop_with(server, "b1 b2");
    // `b1` is postponed for an hour. The repair must keep that delay, and keep `b2` behind it.
    shop.defer(shop.take(1), 3600);
    assert_eq!(shop.take(1).events, "");

    enqueue(&shop, "a1 a2");
    shop.sql("TRUNCATE postbox.queue_lane");
    // This creates the row of lane `a` again, although `a1` and `a2` were queued under the lost one.
    enqueue(&shop, "a3");
    recover(&shop);

    assert_eq!([shop.apply(3), shop.take(9).events, shop.states()], ["a1 a2 a3", "", "b1:retry b2:waiting"]);
}

fn an_event_whose_lease_is_lost_is_not_applied_again(server: Server) {
    let shop = shop_with(server, "a1 a2");
    assert_eq!(shop.apply(1), "a1");

    // So far, only the lease's row records that the handler of `a1` has committed.
    shop.sql("TRUNCATE postbox.queue_lease");
    recover(&shop);

    resolve_possibly_applied(&shop);
    assert_eq!([shop.apply(1), shop.take(9).events], ["a2", ""]);
}

fn an_applied_event_whose_lane_is_lost_is_not_applied_again(server: Server) {
    let shop = shop_with(server, "a1 a2");
    assert_eq!(shop.apply(1), "a1");

    shop.sql("TRUNCATE postbox.queue_lane");
    assert_eq!(shop.take(9).events, "");
    recover(&shop);

    // Only on PostgreSQL does the lease itself list its events.
    if server == Server::MySql {
        resolve_possibly_applied(&shop);
    }
    assert_eq!([shop.apply(1), shop.take(9).events], ["a2", ""]);
}

/// `queue_receiver` holds the last id that the queue has allocated. If the ids restarted, `a4` would sort before `a3`.
fn a_new_receiver_row_continues_the_numbers(server: Server) {
    let shop = shop_with(server, "a1 a2 a3");
    assert_eq!(shop.apply(2), "a1 a2");

    shop.sql("TRUNCATE postbox.queue_receiver");
    enqueue(&shop, "a4");
    assert_eq!(shop.apply(2), "a3 a4");
}

/// The repair has made both events dead, because a worker may have applied them. Discards `a1`, and retries `a2`.
fn resolve_possibly_applied(shop: &Shop) {
    assert_eq!([shop.take(9).events, shop.states()], ["", "a1:dead a2:dead"]);
    shop.events("discard", &["--type", "a1"]);
    shop.events("retry", &["--error", "may already have applied"]);
}

/// A renamed table still has its rows, so the repair must not create an empty one in its place.
fn a_renamed_queue_is_not_replaced(server: Server) {
    let shop = shop_with(server, "a1");

    for table in ["queue", "queue_lease", "inbox"] {
        shop.sql(&format!("ALTER TABLE postbox.{table} RENAME TO former"));
        shop.folder.run(&["repair", "--yes"]).failed_with(1, &[&format!("{table} was renamed")]);
        shop.sql(&format!("ALTER TABLE postbox.former RENAME TO {table}"));
    }

    assert_eq!(shop.apply(1), "a1");
}

/// MySQL cannot replace a routine atomically.
#[cfg(feature = "server-tests")]
#[test]
fn no_call_fails_while_mysql_replaces_the_routines() {
    let shop = Shop::direct(Server::MySql, "");
    let calls = format!("{};", shop.take_sql("'billing', 1")).repeat(500);

    std::thread::scope(|scope| {
        let migrations = scope.spawn(|| {
            for _ in 0..5 {
                // This makes `migrate` repeat migration 6, which replaces routines. `failed_with(0, ..)` asserts success.
                shop.sql("DELETE FROM postbox.migration WHERE part = 'queue' AND version >= 6");
                shop.folder.run(&["migrate"]).failed_with(0, &["from version 5"]);
            }
        });
        while !migrations.is_finished() {
            shop.sql(&calls);
        }
    });
}

#[cfg(feature = "server-tests")]
#[test]
fn a_replaced_mysql_routine_keeps_its_grants() {
    let shop = Shop::direct(Server::MySql, "");
    let user = postbox_testkit::unique_name("receiver");
    shop.sql(&format!("CREATE USER {user}; GRANT EXECUTE ON PROCEDURE postbox.queue_sweep TO {user}"));
    let granted = shop.sql(&format!("SHOW GRANTS FOR {user}"));

    // This repeats migration 6, which replaces `queue_sweep`. MySQL deletes the grants of a routine that is dropped.
    shop.sql("DELETE FROM postbox.migration WHERE part = 'queue' AND version >= 6");
    shop.folder.run(&["migrate"]).failed_with(0, &["from version 5"]);

    assert_eq!(shop.sql(&format!("SHOW GRANTS FOR {user}")), granted);
}
