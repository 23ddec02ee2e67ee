//! The cost of reading, counted in scans and index entries instead of time.
//!
//! Query plans must not depend on table statistics. The cost of a poll must not grow with retained rows or with other
//! sessions' open transactions.

use super::{Db, LIMIT, acquire, client, drain, in_time, on_installed_and_18, until};
use postbox_engine::{DeadPolicy, Log, LogSource, Settlement, Source, Verdict};
use postbox_sources::postgres::{PostgresGroup, PostgresLog};
use postbox_testkit::services::PgVersion;
use std::collections::HashMap;
use tokio::time::Instant;

on_installed_and_18! {
    plans_survive_statistics_of_an_empty_table
    retained_rows_and_old_snapshots_cost_a_poll_nothing
    uncommitted_rows_are_not_scanned_at_every_poll
    shards_of_one_process_read_each_event_once
    a_late_commit_needs_few_index_reads
    many_delayed_events_keep_polls_cheap_full_tier
}

/// A database without autovacuum on the outbox's partitions, because its scans for the time index would be counted.
async fn unvacuumed(version: PgVersion) -> Db {
    let db = Db::new(version).await;
    for bin in 0..6 {
        db.sql(&format!("ALTER TABLE postbox.outbox_{bin} SET (autovacuum_enabled = off)")).await;
    }
    db
}

/// Cumulative counters from the server's statistics.
struct Reads {
    /// Sequential scans of the outbox's partitions.
    scans: i64,
    /// Entries read from the indexes of the partitions and of the table `held`.
    entries: i64,
}

/// Waits for the relay's connections to close, which flushes their statistics, and returns the counters.
async fn reads(db: &Db) -> Reads {
    let open = "SELECT count(*)
                FROM pg_stat_activity
                WHERE application_name LIKE 'postbox %' AND datname = current_database()";
    until("the relay's connections have ended", async || db.one::<i64>(open).await == 0).await;
    db.sql("SELECT pg_stat_force_next_flush()").await; // includes this connection's own reads

    let scans = "SELECT coalesce(sum(seq_scan), 0)::bigint FROM pg_stat_user_tables WHERE relname LIKE 'outbox_%'";
    let entries = "SELECT coalesce(sum(idx_tup_read), 0)::bigint
                   FROM pg_stat_user_indexes
                   WHERE relname LIKE 'outbox_%' OR relname = 'held'";
    Reads { scans: db.one(scans).await, entries: db.one(entries).await }
}

async fn close(log: PostgresLog) {
    log.release().await.unwrap();
}

/// Writes `n` events, and reads each before it writes the next.
async fn one_by_one(db: &Db, log: &PostgresLog, n: u32) {
    for _ in 0..n {
        db.insert(1, 1).await;
        drain(log, 1).await;
    }
}

async fn plans_survive_statistics_of_an_empty_table(version: PgVersion) {
    let db = unvacuumed(version).await;
    db.sql("ANALYZE").await;
    let before = reads(&db).await; // building indexes scans the bins

    let log = db.log();
    acquire(&log).await; // plans are made now
    for _ in 0..4 {
        db.insert(15_000, 100).await;
        drain(&log, 15_000).await;
    }

    db.sql("ANALYZE").await; // forces new plans with other statistics
    db.insert(15_000, 100).await;
    drain(&log, 15_000).await;
    close(log).await;

    let after = reads(&db).await;
    let scans = after.scans - before.scans;
    let entries = after.entries - before.entries;
    println!("75,000 events: {scans} scans, {entries} index entries");
    assert_eq!(scans, 0);
    assert!(entries < 75_000 * 3, "{entries} index entries for 75,000 events"); // a busy machine reads some pages twice
}

async fn retained_rows_and_old_snapshots_cost_a_poll_nothing(version: PgVersion) {
    let db = unvacuumed(version).await;
    db.insert(30_000, 100).await;
    let log = db.log();
    acquire(&log).await;
    drain(&log, 30_000).await;
    close(log).await;

    let before = reads(&db).await;
    let old = client(&db.url).await;
    old.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()").await.unwrap();
    let log = db.log();
    acquire(&log).await;
    one_by_one(&db, &log, 100).await;
    close(log).await;

    let after = reads(&db).await;
    let entries = after.entries - before.entries;
    println!("100 events one by one: {entries} index entries");
    assert_eq!(after.scans, before.scans, "no sequential scan");
    assert!(entries < 2_000, "{entries} index entries for 100 events");
}

async fn uncommitted_rows_are_not_scanned_at_every_poll(version: PgVersion) {
    let db = unvacuumed(version).await;
    let before = reads(&db).await;
    let log = db.log();
    acquire(&log).await;

    let bulk = client(&db.url).await;
    let rows = "BEGIN;
                INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
                SELECT 'bulk', '1', 't'
                FROM generate_series(1, 20000)";
    bulk.batch_execute(rows).await.unwrap();
    one_by_one(&db, &log, 100).await;
    close(log).await;

    let after = reads(&db).await;
    let scans = after.scans - before.scans;
    let entries = after.entries - before.entries;
    println!("100 events beside 20,000 uncommitted rows: {entries} index entries");
    assert_eq!(scans, 0);
    assert!(entries < 60_000, "{entries} index entries");

    bulk.batch_execute("COMMIT").await.unwrap();
    let log = db.log();
    acquire(&log).await;
    drain(&log, 20_000).await;
}

async fn shards_of_one_process_read_each_event_once(version: PgVersion) {
    const EVENTS: i64 = 20_000;
    let db = unvacuumed(version).await;
    let before = reads(&db).await;
    let group = PostgresGroup::new(db.options(), Some(4));
    group.look().await.unwrap();
    let logs = [0, 1, 2, 3].map(|shard| group.log(shard, 4, 2_000));
    for log in &logs {
        acquire(log).await;
    }

    // A busy machine can delay any reader, so only a run of polls by one alone shows that the others have joined it.
    let polls = || logs.each_ref().map(|log| log.meter().polls.buckets().iter().map(|(_, count)| count).sum::<u64>());
    let run_began = std::cell::Cell::new(polls());
    until("one reader polls for all", async || {
        let since = polls().into_iter().zip(run_began.get()).map(|(now, before)| now - before);
        let active = Vec::from_iter(since.filter(|polls| *polls > 0));
        if active.len() > 1 {
            run_began.set(polls());
        }
        matches!(active[..], [polls] if polls >= 8)
    })
    .await;

    // The lock makes polls wait for the commit. A poll during the insert would add a pass over its uncommitted rows.
    db.sql("BEGIN; LOCK TABLE postbox.outbox").await;
    db.insert(EVENTS as u32, 100).await;
    let count_by_shard = "SELECT ARRAY(
        SELECT count(*)
        FROM postbox.outbox
        GROUP BY postbox.slot(aggregate_type, aggregate_id) % 4
        ORDER BY postbox.slot(aggregate_type, aggregate_id) % 4)";
    let counts = db.one::<Vec<i64>>(count_by_shard).await;
    db.sql("COMMIT").await;

    // A shard that lags behind the others leaves the shared read, so all begin to drain at once.
    let shard = async |log: PostgresLog, shard: usize| {
        let count = usize::try_from(counts[shard]).unwrap();
        assert_eq!(drain(&log, count).await.len(), count);
        close(log).await;
    };
    let [one, two, three, four] = logs;
    tokio::join!(shard(one, 0), shard(two, 1), shard(three, 2), shard(four, 3));

    group.leave().await;
    drop(group);
    let entries = reads(&db).await.entries - before.entries;
    println!("{EVENTS} events in four shards: {entries} index entries");

    // Each shard that read alone would add a pass over all events.
    assert!(entries < 2 * EVENTS, "{entries} index entries");
}

/// A transaction that began before 40,000 events were published commits with 1,500 of its own, all with low ids.
async fn a_late_commit_needs_few_index_reads(version: PgVersion) {
    let db = unvacuumed(version).await;
    let log = db.log();
    acquire(&log).await;

    let late = client(&db.url).await;
    late.batch_execute(
        "BEGIN;
         INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
         SELECT 'late', '1', 't'
         FROM generate_series(1, 1500)",
    )
    .await
    .unwrap();
    db.insert(40_000, 100).await;
    drain(&log, 40_000).await;
    close(log).await;

    let before = reads(&db).await;
    late.batch_execute("COMMIT").await.unwrap();
    let log = db.log();
    acquire(&log).await;
    let ids = drain(&log, 1_500).await;
    assert!(ids.is_sorted() && ids.last() <= Some(&1_500));
    close(log).await;

    let entries = reads(&db).await.entries - before.entries;
    println!("1,500 late events: {entries} index entries");
    assert!(entries < 10_000, "{entries} index entries for 1,500 events");
}

/// Publishes at least `n` events, and returns the aggregate id and the id of each.
async fn publish(source: &LogSource<PostgresLog>, n: usize) -> Vec<(String, i64)> {
    let mut events = Vec::new();
    while events.len() < n {
        let claim = in_time("a claim", source.claim(LIMIT)).await.unwrap();
        events.extend(claim.events.iter().map(|c| (c.event.aggregate_id().to_owned(), c.event.id())));
        let published = claim.events.iter().map(|c| Settlement { ticket: c.ticket, verdict: Verdict::Published });
        source.settle(&published.collect::<Vec<_>>(), Instant::now()).await.unwrap();
    }
    events
}

/// Makes delayed events due. A relay reads `available_at` again before it sends one.
fn advance_timers(selection: &str) -> String {
    format!(
        "UPDATE postbox.outbox SET available_at = now() WHERE {selection};
         UPDATE postbox.held SET due_at = now() WHERE stream = 'main' AND {selection}"
    )
}

async fn many_delayed_events_keep_polls_cheap_full_tier(version: PgVersion) {
    const DELAYED: i64 = 100_000;
    const DUE: usize = 10_000;

    let db = unvacuumed(version).await;
    let delayed = format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, available_at)
         SELECT 'order', (g % 1000)::text, 'later', now() + (1 + g % 3) * interval '1 day'
         FROM generate_series(1, {DELAYED}) g"
    );
    db.sql(&delayed).await;
    db.insert(1, 1).await;

    let start_relay = async || {
        let source = LogSource::new(db.log(), DeadPolicy::Skip);
        in_time("the lease is acquired", source.acquire()).await.unwrap();
        source
    };
    let source = start_relay().await;
    assert_eq!(publish(&source, 1).await[0].1, DELAYED + 1, "delayed events do not block a later one");
    source.release().await.unwrap();
    drop(source);
    assert_eq!(db.one::<i64>("SELECT count(*) FROM postbox.held WHERE state = 'delayed'").await, DELAYED);

    let before = reads(&db).await;
    let source = start_relay().await;
    for n in 0..100 {
        if n % 10 == 0 {
            // One delayed event becomes due, as after an admin operation.
            db.sql(&advance_timers(&format!("id = {DELAYED} - {n}"))).await;
            db.sql("UPDATE postbox.lease SET acts = acts + 1").await;
            source.renew().await.unwrap();
            publish(&source, 1).await;
        }
        db.insert(1, 1).await;
        publish(&source, 1).await;
    }
    source.release().await.unwrap();
    drop(source);

    let entries = reads(&db).await.entries - before.entries;
    println!("100 events one by one beside {DELAYED} delayed ones: {entries} index entries");
    assert!(entries < DELAYED / 4, "{entries} index entries"); // retention reads some entries once

    db.sql("VACUUM ANALYZE postbox.held").await;
    let session = client(&db.url).await;
    session.batch_execute("SET enable_seqscan = off").await.unwrap(); // as in postbox's own sessions
    let plan = session.query("EXPLAIN SELECT * FROM postbox.lag", &[]).await.unwrap();
    let plan = plan.iter().map(|row| row.get(0)).collect::<Vec<String>>().join("\n");
    assert!(plan.contains("Index Only Scan using held_due"), "status reads every delayed row: {plan}");

    db.sql(&advance_timers(&format!("id <= {DUE}"))).await;
    let source = start_relay().await;
    let events = publish(&source, DUE).await;
    assert_eq!(events.len(), DUE, "no event is sent before it is due");

    let mut last = HashMap::new();
    for (key, id) in events {
        let previous = last.insert(key, id);
        assert!(previous.is_none_or(|previous| previous < id), "each aggregate's events are in order");
    }
    source.release().await.unwrap();
}
