//! From PostgreSQL 17 on, the server sends a failover slot only what the listed standbys have received.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `a1` names an event. `expect` asserts that
//! the relay has printed exactly the given events, followed by a marker `z0` that it publishes.

use super::{WalSite, options};
use crate::monitoring::{not_ready, ready};
use postbox_testkit::services::PgVersion;

/// By default, postbox refuses to create a slot on a server without this limit.
const WAL_LIMIT: &str = "max_slot_wal_keep_size=1GB";

fn set_synchronized_slot(site: &WalSite, slot: &str) {
    site.sql(&format!("ALTER SYSTEM SET synchronized_standby_slots = '{slot}'"));
    site.sql("SELECT pg_reload_conf()");
    site.wait_for_sql("SHOW synchronized_standby_slots", slot);
}

#[test]
fn full_tier_a_stopped_standby_only_delays_the_stream() {
    let mut site = WalSite::on(PgVersion::V17, WAL_LIMIT);
    site.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let settings =
        options(&format!("{WAL_LIMIT} primary_slot_name=standby hot_standby_feedback=on sync_replication_slots=on"));
    let mut standby = site.postgres_mut().standby_from_copy(&settings).unwrap();

    // Creates the outbox and postbox's tables, with no further keys for the source or the stream.
    site.install("", "");
    set_synchronized_slot(&site, "standby");
    let relay = site.folder.leading_relay();
    site.expect(&relay, "");

    standby.crash().unwrap();
    site.publish("a1 a2");
    relay.stderr.wait_for("synchronized_standby_slots");
    // The relay's slot is intact and only waits for the standby, so `recover` must leave it alone.
    assert!(site.folder.ok(&["recover", "main", "--yes"]).stderr.contains("nothing to do"));

    standby.restart().unwrap();
    // `z0` is the marker of the first `expect`.
    site.expect(&relay, "z0 a1 a2");
}

#[test]
fn full_tier_a_dropped_standby_slot_is_reported() {
    let site = WalSite::on(PgVersion::V17, WAL_LIMIT);
    site.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    site.install("", "");
    let relay = site.folder.leading_relay();
    set_synchronized_slot(&site, "standby");

    site.sql("SELECT pg_drop_replication_slot('standby')");
    site.publish("a1");
    not_ready(&relay, "database", &["synchronized_standby_slots", "does not exist", "reload"]);

    set_synchronized_slot(&site, "");
    site.expect(&relay, "a1");
    ready(&relay);
}
