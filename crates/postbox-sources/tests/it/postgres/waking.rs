//! An idle reader sleeps, which means that it polls rarely, and writers wake it with NOTIFY.
//!
//! The sequence `postbox.wake` holds the wake lease: the time until which the reader is awake and writers need not notify.

use super::{DEADLINE, Db, LIMIT, acquire, client, drain, on_installed_and_18, until};
use postbox_engine::Log;
use postbox_sources::postgres::PostgresLog;
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use std::time::{Duration, Instant};

on_installed_and_18! {
    ending_a_stale_wake_lease_loses_no_event
    a_lost_listener_reconnects
    a_sleeping_reader_finds_events_without_notify
    the_reader_polls_if_writers_do_not_notify
}

/// These freeze tokio's clock, which needs a runtime with one thread.
mod writers_wake_a_sleeping_reader {
    use postbox_testkit::services::PgVersion;

    #[tokio::test]
    async fn on_installed() {
        super::writers_wake_a_sleeping_reader(PgVersion::installed()).await;
    }

    #[tokio::test]
    async fn on_18() {
        super::writers_wake_a_sleeping_reader(PgVersion::V18).await;
    }
}

/// How often the log's reader has polled.
fn poll_count(log: &PostgresLog) -> u64 {
    log.meter().polls.buckets().iter().map(|(_, polls)| polls).sum()
}

/// A database whose writers notify, although the server allows prepared transactions.
async fn notifying(version: PgVersion) -> Db {
    let db = Db::new(version).await;
    db.sql("DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET postbox.wake = on', current_database()); END $$").await;
    let client = client(&db.url).await; // a session with the setting
    Db { client, ..db }
}

/// Waits until the wake lease has ended, and the reader has been idle for longer than it ever is while awake.
async fn wait_until_asleep(db: &Db) {
    let sql = "SELECT (SELECT last_value < extract(epoch FROM clock_timestamp()) * 1000 FROM postbox.wake)
                 AND EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'postbox reader'
                 AND datname = current_database() AND state = 'idle' AND state_change
                 < clock_timestamp() - interval '0.6 s')";
    until("the log is asleep", async || db.one::<bool>(sql).await).await;
}

/// Asleep, the reader's timer polls once a second; awake, about four times.
async fn writers_wake_a_sleeping_reader(version: PgVersion) {
    // On a server of its own, no other transaction can delay the sleep.
    let extra =
        [("autovacuum", "off"), ("max_prepared_transactions", "0")].map(|(name, value)| (name.into(), value.into()));
    let server = Postgres::start_with(version, &PgOptions { extra: extra.into(), ..PgOptions::default() }).unwrap();
    let db = Db::on(&server, "postbox").await;
    let log = db.log();
    acquire(&log).await;

    let polls = || poll_count(&log);
    let polled = async |count: u64| until("the reader polls", async || polls() >= count).await;
    wait_until_asleep(&db).await;
    polled(polls() + 2).await;

    let next_transaction = async || db.one::<String>("SELECT pg_snapshot_xmax(pg_current_snapshot())::text").await;
    let transaction = next_transaction().await;
    let begun = Instant::now();
    let before = polls();
    polled(before + 5).await;
    assert!(polls() - before <= begun.elapsed().as_secs() + 2, "the reader is awake");
    assert_eq!(next_transaction().await, transaction, "an idle relay writes nothing");

    // With the clock frozen, only a notification makes the reader poll. A running blocking task keeps tokio from
    // advancing the clock.
    let (_frozen, thaw) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || thaw.recv());
    tokio::time::pause();
    let deadline = Instant::now() + DEADLINE;
    let before = polls();
    for n in 1..=20 {
        // This transaction notifies, but leaves no event. The reader would wait for its interval after finding one.
        db.sql("SELECT setval('postbox.wake', 1)").await;
        db.sql("SELECT postbox.publish('order', '1', 'order.placed'); DELETE FROM postbox.outbox").await;
        while polls() < before + n {
            assert!(Instant::now() < deadline, "notification {n} did not wake the reader");
            tokio::task::spawn_blocking(postbox_testkit::blocking_poll_pause).await.unwrap();
        }
    }
    tokio::time::resume();
}

/// A transaction that saw a valid wake lease does not notify.
async fn ending_a_stale_wake_lease_loses_no_event(version: PgVersion) {
    let db = notifying(version).await;
    db.sql("SELECT setval('postbox.wake', 9999999999999)").await;
    let silent = client(&db.url).await;
    silent
        .batch_execute(
            "BEGIN; INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 't')",
        )
        .await
        .unwrap();

    // A reader that started earlier could end the lease before the writer has seen it.
    let log = db.log();
    acquire(&log).await;
    until("the wake lease is ended", async || db.one::<i64>("SELECT last_value FROM postbox.wake").await == 1).await;

    silent.batch_execute("COMMIT").await.unwrap();
    drain(&log, 1).await;
    wait_until_asleep(&db).await;
}

async fn a_lost_listener_reconnects(version: PgVersion) {
    let db = notifying(version).await;
    let log = db.log();
    acquire(&log).await;
    wait_until_asleep(&db).await;

    let kill = "SELECT count(pg_terminate_backend(pid))
                FROM pg_stat_activity
                WHERE application_name = 'postbox keeper' AND datname = current_database()";
    assert_eq!(db.one::<i64>(kill).await, 1);
    db.insert(1, 1).await;
    drain(&log, 1).await;

    let connected = kill.replace("pg_terminate_backend(pid)", "*");
    until("it listens again", async || db.one::<i64>(&connected).await == 1).await;
    wait_until_asleep(&db).await;
    db.insert(1, 1).await;
    drain(&log, 1).await;
}

/// A sleeping reader still polls once a second, because a notification can be lost. This writer sends none.
async fn a_sleeping_reader_finds_events_without_notify(version: PgVersion) {
    let db = notifying(version).await;
    let log = db.log();
    acquire(&log).await;
    wait_until_asleep(&db).await;

    let before: i64 = db.one("SELECT last_value FROM postbox.wake").await;
    db.sql("SET postbox.wake = off").await;
    db.insert(1, 1).await;
    assert_eq!(before, 1);
    drain(&log, 1).await;
}

/// A full notification queue would fail the commit of every writer that notifies.
#[tokio::test]
async fn writers_add_nothing_to_a_queue_that_is_half_full() {
    let extra = vec![("max_notify_queue_pages".into(), "64".into())];
    let server = Postgres::start_with(PgVersion::V18, &PgOptions { extra, ..PgOptions::default() }).unwrap();
    let db = Db::on(&server, "postbox").await;
    db.sql("SET postbox.wake = on").await;
    let stuck = client(&db.url).await;
    stuck.batch_execute("LISTEN other").await.unwrap();
    stuck.batch_execute("BEGIN; SELECT 1").await.unwrap();

    let woken = async || {
        db.sql("SELECT setval('postbox.wake', 1)").await;
        db.insert(1, 1).await;
        db.one::<i64>("SELECT last_value FROM postbox.wake").await > 1
    };
    assert!(woken().await);

    db.sql("SELECT pg_notify('other', n || repeat('x', 7000)) FROM generate_series(1, 40) n").await;
    assert!(db.one::<bool>("SELECT pg_notification_queue_usage() > 0.5").await);
    assert!(!woken().await);
    stuck.batch_execute("COMMIT").await.unwrap();
}

/// NOTIFY rules out PREPARE TRANSACTION, so writers do not notify by default on a server that allows prepared transactions.
async fn the_reader_polls_if_writers_do_not_notify(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;

    let quiet = tokio::time::timeout(Duration::from_secs(3), log.read(LIMIT)).await;
    assert!(quiet.is_err(), "nothing to read: {quiet:?}");
    assert_ne!(db.one::<i64>("SELECT last_value FROM postbox.wake").await, 0);

    db.sql(
        "BEGIN;
         INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
         VALUES ('a', '1', 't');
         PREPARE TRANSACTION 'quiet'",
    )
    .await;
    db.sql("COMMIT PREPARED 'quiet'").await;
    drain(&log, 1).await;
}
