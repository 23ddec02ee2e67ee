//! A standby is promoted. From PostgreSQL 17 on, it can have a copy of the slot.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `postbox recover` restarts a stream whose
//! slot has missed events, and sends the rows that remain. `a1` names a row with the aggregate `a` and the payload 1.
//! `publish` inserts and deletes rows, so that only the WAL has them. `expect` asserts that the relay has printed exactly
//! the given events, followed by a marker `z0` that it publishes.

use super::{WalSite, insert, options};
use crate::support::harness::until;
use crate::table::names;
use postbox_testkit::services::{PgVersion, Postgres};

/// By default, postbox creates a slot only on a server that limits the WAL which a slot can retain.
const WAL_LIMIT: &str = "max_slot_wal_keep_size=1GB";

/// Lets relays find whichever of the two servers accepts writes.
fn with_both_hosts(site: WalSite, standby: &Postgres) -> WalSite {
    let hosts = [site.postgres(), standby].map(|server| format!("127.0.0.1:{}", server.port())).join(",");
    let url = format!("postgres://postgres@{hosts}/postgres?target_session_attrs=read-write");
    WalSite { site: site.site.env("DATABASE_URL", &url) }
}

/// Crashes the primary once the standby has its WAL, and promotes the standby.
fn fail_over(mut site: WalSite, standby: Postgres) -> WalSite {
    let received = format!("SELECT pg_last_wal_receive_lsn() >= '{}'", site.value("SELECT pg_current_wal_lsn()"));
    until("the standby has the WAL", || standby.execute("postgres", &received).unwrap()[0][0].as_deref() == Some("t"));

    site.postgres_mut().crash().unwrap();
    standby.execute("postgres", "SELECT pg_promote(true, 180)").unwrap();
    site.own_server = Some(standby);
    site
}

#[test]
fn full_tier_a_failover_slot_survives_a_promotion() {
    for version in [PgVersion::V17, PgVersion::V18] {
        // The running relay notices a retry at its next renewal.
        let mut site = WalSite::on(version, WAL_LIMIT).with_short_lease();
        site.sql("SELECT pg_create_physical_replication_slot('standby', true)");
        let settings =
            format!("{WAL_LIMIT} primary_slot_name=standby hot_standby_feedback=on sync_replication_slots=on");
        let standby = site.postgres_mut().standby_from_copy(&options(&settings)).unwrap();
        let site = with_both_hosts(site, &standby);

        site.install("", "routes = [{ aggregate_type = 'order', topic = 'orders' }]");
        // `check` asserts the exit code and these words. The missing setting is reported, but does not fail the check.
        site.folder.check(0, &["synchronized_standby_slots"]);
        site.sql("ALTER SYSTEM SET synchronized_standby_slots = 'standby'");
        site.sql("SELECT pg_reload_conf()");

        let relay = site.folder.leading_relay();
        // `d1` matches no route, so it becomes a dead event. Only postbox's copy remains, which must survive the failover.
        site.sql(&format!("{}; DELETE FROM outbox", insert("d1").replace("'order',", "'unrouted',")));
        site.publish("a1");
        let synchronized = "SELECT count(*) FROM pg_replication_slots WHERE synced AND NOT temporary";
        until("the standby has the slot", || {
            // The standby keeps its copy only once the primary's slot has caught up. This WAL record lets that slot advance.
            site.sql("SELECT pg_log_standby_snapshot()");
            standby.execute("postgres", synchronized).unwrap()[0][0].as_deref() == Some("1")
        });
        site.wait_for_status("dead", 1);
        site.folder.check(0, &["the slot follows"]);
        relay.stop();

        site.publish("a2"); // only the slot has this event
        let site = fail_over(site, standby);
        site.publish("a3");

        // Without the route's filter, the retry of `d1` can succeed.
        site.configure("", "");
        let relay = site.folder.leading_relay();
        site.expect(&relay, "a2 a3");

        site.folder.ok(&["events", "retry", "--yes"]);
        assert_eq!(names(&relay, 4), "a2 a3 z0 d1");
    }
}

#[test]
fn a_promotion_without_the_slot_stops_the_stream() {
    let site = WalSite::on(PgVersion::installed(), "");
    site.sql("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'");
    site.sql("SELECT pg_reload_conf()");
    let standby = site.postgres().standby(None).unwrap();
    let site = with_both_hosts(site, &standby);

    site.install("", "");
    site.folder.check(0, &["may not survive a failover"]);
    let relay = site.folder.leading_relay();

    let site = fail_over(site, standby);
    // The row stays in the table, so that `recover` can find it.
    site.sql(&insert("a1"));
    relay.stderr.wait_for("did not survive a failover");

    site.folder.ok(&["recover", "main", "--yes"]);
    site.expect(&relay, "a1");
}
