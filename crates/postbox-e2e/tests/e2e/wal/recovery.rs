//! Each way in which a slot can miss events stops the stream, until `postbox recover` restarts it.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `a1` names a row with the aggregate `a`
//! and the payload 1. `publish` inserts and deletes rows, so that only the WAL has them. `expect` asserts that the relay
//! has printed exactly the given events, followed by a marker `z0` that it publishes. `OTHER_WORK` writes about 20 MB of
//! WAL without events.

use super::{OTHER_WORK, OUTBOX, Shop, insert};
use crate::monitoring::{address, metrics};
use crate::support::harness::until;
use crate::table::names;
use postbox_testkit::services::PgVersion;

/// Lets a stream send `a1`, stops it, and writes the retained row `a2` and the deleted row `b1`.
/// `settings` are PostgreSQL's. They must include `max_slot_wal_keep_size`, or postbox refuses to create a slot.
fn interrupted(settings: &str) -> Shop {
    let shop = Shop::on(PgVersion::installed(), settings);
    // Neither the source nor the stream needs further options.
    shop.install("", "");
    let relay = shop.folder.leading_relay();
    shop.sql(&insert("a1"));
    // This waits until the relay has printed `a1`.
    names(&relay, 1);
    relay.stop();

    // PostgreSQL cannot drop or advance a slot that is still in use.
    shop.wait_for_sql("SELECT active FROM pg_replication_slots", "f");
    shop.sql(&insert("a2"));
    shop.publish("b1");
    shop
}

/// Asserts that a relay refuses to start, that `check` and `status` name the same `cause`, and that `recover` fixes it.
fn assert_recovers(shop: &Shop, cause: &str) {
    shop.refused(&[cause, "postbox recover main"]);
    shop.check(3, &[cause]);
    let status = shop.status();
    assert!(status["slot"]["lost"] == true && status["last_error"].as_str().unwrap().contains(cause), "{status}");

    // Recovery sends the rows that are still in the table, so `a1` is repeated and the deleted `b1` is lost.
    shop.folder.run(&["recover", "main"]).failed_with(2, &["2 of the 2 rows", "Cannot be recovered", "--yes"]);
    shop.folder.ok(&["recover", "main", "--yes"]);
    shop.expect(&shop.folder.leading_relay(), "a1 a2");
    assert!(shop.folder.ok(&["recover", "main", "--yes"]).stderr.contains("nothing to do"));
}

#[test]
fn a_dropped_slot() {
    let shop = interrupted("max_slot_wal_keep_size=1GB");
    shop.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots");
    assert_recovers(&shop, "does not exist");
}

#[test]
fn an_invalidated_slot() {
    let shop = interrupted("max_slot_wal_keep_size=48MB");
    until("the server invalidates the slot", || {
        shop.sql(OTHER_WORK);
        shop.sql("CHECKPOINT");
        shop.sql("SELECT wal_status FROM pg_replication_slots") == "lost"
    });

    assert_recovers(&shop, "was invalidated");
}

#[test]
fn a_slot_that_another_client_has_read() {
    let shop = interrupted("max_slot_wal_keep_size=1GB");
    shop.sql("SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots");
    assert_recovers(&shop, "is ahead of the stream's checkpoint");
}

#[test]
fn a_recreated_table_loses_only_the_rows_after_it() {
    let shop = interrupted("max_slot_wal_keep_size=1GB");
    // The publication does not include the new table, so the slot has `a2` and `b1`, but only recovery finds `c1`.
    shop.sql(&format!("DROP TABLE outbox; {OUTBOX}; {}", insert("c1")));
    shop.check(3, &["events may be missing", "does not include the table"]);

    let relay = shop.folder.leading_relay();
    relay.stderr.wait_for("postbox recover main");
    let address = address(&relay);
    until("the metric shows it", || metrics(&address).get("postbox_lost_slots{stream=\"main\"}") == Some(&1.0));

    assert!(shop.folder.ok(&["recover", "main", "--yes"]).stderr.contains("ADD TABLE"));
    shop.expect(&relay, "a2 b1 c1");
}

#[test]
fn a_dropped_publication() {
    for version in PgVersion::tested() {
        let shop = Shop::on(version, "max_slot_wal_keep_size=1GB");
        shop.install("", "");
        shop.folder.leading_relay().stop();

        shop.publish("a1");
        shop.sql("DROP PUBLICATION postbox_outbox");
        shop.sql(&insert("a2"));
        let relay = shop.folder.leading_relay();
        relay.stderr.wait_for("postbox recover main");

        // `a1` precedes the drop, so it comes from the slot. `a2` could only come from the table, which `--no-resend` skips.
        shop.folder.run(&["recover", "main", "--since", "1h", "--yes"]).failed_with(1, &["has no created_at"]);
        shop.folder.ok(&["recover", "main", "--no-resend", "--yes"]);
        shop.expect(&relay, "a1");
    }
}
