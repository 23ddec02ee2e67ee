//! Each way in which a slot can miss events stops the stream, until `postbox recover` restarts it.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `a1` names a row with the aggregate `a`
//! and the payload 1. `publish` inserts and deletes rows, so that only the WAL has them. `expect` asserts that the relay
//! has printed exactly the given events, followed by a marker `z0` that it publishes. `OTHER_WORK` writes about 20 MB of
//! WAL without events.

use super::{OTHER_WORK, OUTBOX, WalSite, insert};
use crate::monitoring::{address, metrics};
use crate::support::harness::until;
use crate::table::names;
use postbox_testkit::services::PgVersion;

/// Lets a stream send `a1`, stops it, and writes the retained row `a2` and the deleted row `b1`.
/// `settings` are PostgreSQL's. They must include `max_slot_wal_keep_size`, or postbox refuses to create a slot.
fn interrupted(settings: &str) -> WalSite {
    let site = WalSite::on(PgVersion::installed(), settings);
    // Neither the source nor the stream needs further options.
    site.install("", "");
    let relay = site.folder.leading_relay();
    site.sql(&insert("a1"));
    // This waits until the relay has printed `a1`.
    names(&relay, 1);
    relay.stop();

    // PostgreSQL cannot drop or advance a slot that is still in use.
    site.wait_for_sql("SELECT active FROM pg_replication_slots", "f");
    site.sql(&insert("a2"));
    site.publish("b1");
    site
}

/// Asserts that a relay refuses to start, that `check` and `status` name the same `cause`, and that `recover` fixes it.
fn assert_recovers(site: &WalSite, cause: &str) {
    site.refused(&[cause, "postbox recover main"]);
    site.folder.check(3, &[cause]);
    let status = site.folder.status();
    assert!(status["slot"]["lost"] == true && status["last_error"].as_str().unwrap().contains(cause), "{status}");

    // Recovery sends the rows that are still in the table, so `a1` is repeated and the deleted `b1` is lost.
    site.folder.run(&["recover", "main"]).failed_with(2, &["2 of the 2 rows", "Cannot be recovered", "--yes"]);
    site.folder.ok(&["recover", "main", "--yes"]);
    site.expect(&site.folder.leading_relay(), "a1 a2");
    assert!(site.folder.ok(&["recover", "main", "--yes"]).stderr.contains("nothing to do"));
}

#[test]
fn a_dropped_slot() {
    let site = interrupted("max_slot_wal_keep_size=1GB");
    site.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots");
    assert_recovers(&site, "does not exist");
}

#[test]
fn an_invalidated_slot() {
    let site = interrupted("max_slot_wal_keep_size=48MB");
    until("the server invalidates the slot", || {
        site.sql(OTHER_WORK);
        site.sql("CHECKPOINT");
        site.sql("SELECT wal_status FROM pg_replication_slots") == [["lost"]]
    });

    assert_recovers(&site, "was invalidated");
}

#[test]
fn a_slot_that_another_client_has_read() {
    let site = interrupted("max_slot_wal_keep_size=1GB");
    site.sql("SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots");
    assert_recovers(&site, "is ahead of the stream's checkpoint");
}

#[test]
fn a_recreated_table_loses_only_the_rows_after_it() {
    let site = interrupted("max_slot_wal_keep_size=1GB");
    // The publication does not include the new table, so the slot has `a2` and `b1`, but only recovery finds `c1`.
    site.sql(&format!("DROP TABLE outbox; {OUTBOX}; {}", insert("c1")));
    site.folder.check(3, &["events may be missing", "does not include the table"]);

    let relay = site.folder.leading_relay();
    relay.stderr.wait_for("postbox recover main");
    let address = address(&relay);
    until("the metric shows it", || metrics(&address).get("postbox_lost_slots{stream=\"main\"}") == Some(&1.0));

    assert!(site.folder.ok(&["recover", "main", "--yes"]).stderr.contains("ADD TABLE"));
    site.expect(&relay, "a2 b1 c1");
}

#[test]
fn a_dropped_publication() {
    for version in PgVersion::tested() {
        let site = WalSite::on(version, "max_slot_wal_keep_size=1GB");
        site.install("", "");
        site.folder.leading_relay().stop();

        site.publish("a1");
        site.sql("DROP PUBLICATION postbox_outbox");
        site.sql(&insert("a2"));
        let relay = site.folder.leading_relay();
        relay.stderr.wait_for("postbox recover main");

        // `a1` precedes the drop, so it comes from the slot. `a2` could only come from the table, which `--no-resend` skips.
        site.folder.run(&["recover", "main", "--since", "1h", "--yes"]).failed_with(1, &["has no created_at"]);
        site.folder.ok(&["recover", "main", "--no-resend", "--yes"]);
        site.expect(&relay, "a1");
    }
}
