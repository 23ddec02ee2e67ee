//! The slot's life: what it needs, who reads it, and when it advances or is dropped.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `a1` names a row with the aggregate `a`
//! and the payload 1. `publish` inserts and deletes rows, so that only the WAL has them. `expect` asserts that the relay
//! has printed exactly the given events, followed by a marker `z0` that it publishes. `install` takes further TOML keys for
//! the source and for the stream. `check` asserts the exit code of `postbox check` (3 for a problem) and words in its
//! output.

use super::{OTHER_WORK, OUTBOX, WalSite, insert};
use crate::support::harness::until;
use crate::table::names;
use postbox_testkit::services::PgVersion;

#[test]
fn an_idle_outbox_in_a_busy_database_releases_wal() {
    let site = WalSite::new();
    site.install("", "");
    let _relay = site.folder.leading_relay();

    site.sql(OTHER_WORK);
    let written = site.value("SELECT pg_current_wal_lsn()");
    until("the slot no longer retains that WAL", || {
        site.sql("CHECKPOINT"); // the server moves restart_lsn only to such a point
        site.sql(&format!("SELECT restart_lsn > '{written}' FROM pg_replication_slots")) == [["t"]]
    });

    // `OTHER_WORK` wrote about 20 MB without events. `safe_bytes` is the room that is left under `max_slot_wal_keep_size`.
    let slot = site.folder.status()["slot"].take();
    assert!(slot["retained_bytes"].as_u64() < Some(10 << 20), "{slot}");
    assert!(slot["safe_bytes"].as_u64() > Some(0), "{slot}");
}

#[test]
fn unsafe_settings_are_refused() {
    // Unlike `WalSite::new`, this sets no limit on the WAL that a slot retains. `refused` asserts a relay's fatal error.
    let site = WalSite::on(PgVersion::installed(), "");
    site.install("", "");
    site.folder.check(3, &["max_slot_wal_keep_size is not set"]);
    site.refused(&["max_slot_wal_keep_size", "allow_unbounded_wal"]);
    assert_eq!(site.value("SELECT count(*) FROM pg_replication_slots"), "0");

    site.configure("allow_unbounded_wal = true", "dead = 'halt'");
    site.folder.run_relay(&[]).failed_with(2, &["halted stream reads no WAL"]);

    site.configure("allow_unbounded_wal = true", "");
    site.folder.leading_relay().stop();
    site.folder.check(0, &["can fill the server's disk"]);

    let site = WalSite::on(PgVersion::installed(), "wal_level=replica");
    site.install("", "");
    site.folder.check(3, &["wal_level is replica"]);
    site.refused(&["wal_level = logical"]);
}

#[test]
fn the_printed_grants_suffice_with_a_password() {
    let mut site = WalSite::new();
    site.install("", "");
    site.sql(&format!("CREATE ROLE relay LOGIN PASSWORD 'secret'; {}", insert("a1")));
    let rules = "host all postgres 127.0.0.1/32 trust\nhost all relay 127.0.0.1/32 scram-sha-256\n";
    std::fs::write(site.postgres().folder().join("data/pg_hba.conf"), rules).unwrap();
    site.sql("SELECT pg_reload_conf()");

    let grants = site.folder.ok(&["migrate", "--print", "--roles", "app,relay"]).stdout;
    let url = site.url.replace("postgres@", "relay:secret@");
    site.folder.set_env("DATABASE_URL", &url);

    site.sql(&grants.replace(" REPLICATION", " NOREPLICATION"));
    site.folder.check(3, &["needs REPLICATION"]);

    site.sql(&grants);
    site.folder.check(0, &[]);
    site.expect(&site.folder.leading_relay(), "a1");
}

#[test]
fn a_standby_takes_the_slot_from_a_frozen_relay() {
    // The frozen relay stays connected, so the standby waits for its lease to expire.
    let site = WalSite::new().with_short_lease();
    site.install("", "");
    let first = site.folder.leading_relay();
    let second = site.folder.relay(&[]);
    site.publish("a1");
    // Once the slot has passed `a1`, the standby will not repeat that event.
    site.wait_for_slot();

    first.signal("STOP");
    site.publish("a2");
    site.expect(&second, "a2");

    // The first relay wakes up, and must not take the slot back. `z0` is the marker of the `expect` above.
    first.signal("CONT");
    site.publish("a3");
    assert_eq!(names(&second, 3), "a2 z0 a3");
}

#[test]
fn the_server_restarts_and_crashes_under_a_relay() {
    let mut site = WalSite::new();
    site.install("", "");
    let relay = site.folder.leading_relay();

    site.publish("a1");
    site.postgres_mut().restart().unwrap(); // a shutdown waits for the slot's reader
    site.publish("a2");
    site.postgres_mut().crash().unwrap();
    site.postgres_mut().restart().unwrap();
    site.publish("a3");

    let count = relay.stdout.wait_until(has_a3).len();
    let mut printed = Vec::from_iter(names(&relay, count).split(' ').map(String::from));
    // Delivery is at least once, so the restart and the crash may repeat events.
    printed.dedup();
    assert_eq!(printed.iter().filter(|name| *name == "a3").count(), 1);
    assert!(printed.starts_with(&["a1".into(), "a2".into()]), "{printed:?}");
}

fn has_a3(lines: &[String]) -> bool {
    lines.iter().any(|line| line.contains("\"payload\":3"))
}

#[test]
fn retire_drops_only_a_slot_that_postbox_created() {
    let site = WalSite::new();
    site.sql(&format!("{OUTBOX}; {}; CREATE PUBLICATION theirs FOR TABLE outbox", insert("a1")));
    site.sql("SELECT pg_create_logical_replication_slot('theirs', 'pgoutput')");
    site.publish("a2");

    site.configure("slot = 'theirs'", "");
    site.folder.ok(&["migrate"]);
    site.refused(&["does not exist", "set publication"]);

    site.configure("slot = 'theirs'\npublication = 'theirs'", "");
    site.folder.check(0, &["will be taken over"]);
    let relay = site.folder.leading_relay();
    // The relay continues from the existing slot, which was created after `a1`.
    site.expect(&relay, "a2");
    relay.stop();

    let config_with_stream = |stream: &str| {
        format!("[source]\ntype = 'wal'\nwal.table = 'public.outbox'\n[stream.{stream}]\nsink = 'stdout'")
    };
    // postbox creates a slot for `second`. Configuring only `third` then leaves both earlier streams to be retired.
    site.write_config(&config_with_stream("second"));
    site.folder.leading_relay().stop();
    site.write_config(&config_with_stream("third"));
    site.folder.check(3, &["postbox retire main", "postbox retire second"]);

    assert!(site.folder.ok(&["retire", "main", "--yes"]).stderr.contains("pg_drop_replication_slot('theirs')"));
    assert!(site.folder.ok(&["retire", "second", "--yes"]).stderr.contains("will be dropped"));
    assert_eq!(site.value("SELECT string_agg(slot_name, ' ') FROM pg_replication_slots"), "theirs");
    assert_eq!(site.value("SELECT (SELECT count(*) FROM postbox.wal_slot) + count(*) FROM postbox.wal_event"), "0");
}

#[test]
fn too_many_existing_rows_leave_no_slot_behind() {
    let site = WalSite::new();
    // A new stream first copies the table's existing rows into its spool, `wal_event`. These rows have about 2 MB.
    site.install("spool_bytes_max = '1MB'", "");
    site.sql(
        "INSERT INTO outbox
         SELECT gen_random_uuid(), 'order', n, 'placed', to_jsonb(repeat('x', 1000))
         FROM generate_series(1, 2000) n",
    );

    site.refused(&["exceed spool_bytes_max"]);
    assert_eq!(site.value("SELECT (SELECT count(*) FROM pg_replication_slots) + count(*) FROM postbox.wal_event"), "0");

    // A stream that begins now skips the existing rows.
    site.configure("", "begin = 'now'");
    site.expect(&site.folder.leading_relay(), "");
}
