//! A cursor holds transaction ids, so it is valid only in the cluster and database that wrote it.
//!
//! After a logical copy or a restored dump, the relay must refuse to start, with the reason and a hint. `postbox rebase`
//! must then repair the cursor without losing or repeating an event. Maintenance of the original needs no rebase.

use super::{Db, LIMIT, SECOND, WEEK, acquire, client, drain, in_time, on_installed_and_18, published};
use postbox_engine::{
    Changes, Claimed, DeadPolicy, HeldChange, HeldState, Log, LogSource, Settlement, Source, SourceErrorKind, Verdict,
};
use postbox_sources::postgres::{PostgresLog, PostgresOptions, admin, rebase, reshard};
use postbox_testkit::services::{PgVersion, Postgres};
use std::process::Command;
use std::time::Duration;
use tokio::time::Instant;

on_installed_and_18! {
    a_database_copy_needs_a_rebase
    a_standby_is_refused_until_it_is_promoted
    a_cursor_ahead_of_the_server_needs_a_rebase
    rows_of_another_cluster_need_a_rebase
    a_copy_in_another_cluster_is_rebased_for_each_stream
    a_copy_stays_refused_after_its_counter_has_caught_up
    a_cursor_stays_valid_through_maintenance
    a_cursor_stays_valid_through_pg_upgrade
    a_cursor_stays_valid_through_a_wraparound
    events_written_on_a_copy_are_pending
    a_shard_without_a_cursor_keeps_its_events
    a_rebase_keeps_held_states_despite_clock_skew
    an_outbox_without_a_cursor_can_be_rebased
    a_stream_created_after_a_rebase_skips_older_events
    a_truncated_outbox_loses_none_of_the_next_events
    a_cached_or_restarted_sequence_is_refused
    another_number_of_shards_is_refused
}

/// Asserts that a relay is refused with a message that contains all of `words`.
async fn assert_refused(url: &str, words: &[&str]) {
    let log = PostgresLog::new(PostgresOptions::new(url));
    let error = in_time("an answer", log.acquire()).await.expect_err("the cursor is invalid");
    assert_eq!(error.kind, SourceErrorKind::Refused, "{error}");
    for word in words {
        assert!(error.message.contains(word), "{word}: {error}");
    }
}

/// The command that the refusals suggest.
const HINT: &str = "postbox rebase";

async fn run_rebase(url: &str) {
    let pending = rebase::rebase(url, "postbox", WEEK).await.unwrap_or_else(|e| panic!("{e:?}"));
    assert!(pending.is_some_and(|events| events >= 5), "{pending:?}");
    assert_eq!(rebase::rebase(url, "postbox", WEEK).await.unwrap(), None, "a second rebase changes nothing");
}

/// Publishes at least `events` events of a stream, and returns their ids.
async fn sent(options: PostgresOptions, events: usize) -> Vec<i64> {
    let source = LogSource::new(PostgresLog::new(options), DeadPolicy::Skip);
    in_time("the lease is acquired", source.acquire()).await.unwrap();

    let mut ids = Vec::new();
    while ids.len() < events {
        let claim = in_time("more events", source.claim(LIMIT)).await.unwrap();
        ids.extend(claim.events.iter().map(|claimed| claimed.event.id()));
        let settle = |claimed: &Claimed| Settlement { ticket: claimed.ticket, verdict: Verdict::Published };
        let settlements: Vec<Settlement> = claim.events.iter().map(settle).collect();
        source.settle(&settlements, Instant::now()).await.unwrap();
    }

    source.release().await.unwrap();
    ids
}

/// A database with ten published events, of type `passed`, and five pending ones. One of the five comes from a
/// transaction that was open when the cursor last moved.
async fn partly_published(version: PgVersion) -> Db {
    publish_partly(Db::new(version).await).await
}

async fn publish_partly(db: Db) -> Db {
    let late = client(&db.url).await;
    late.batch_execute(
        "BEGIN; INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'waiting')",
    )
    .await
    .unwrap();

    db.insert(10, 3).await;
    let log = db.log();
    acquire(&log).await;
    drain(&log, 10).await;
    log.release().await.unwrap();

    late.batch_execute("COMMIT").await.unwrap();
    db.sql("UPDATE postbox.outbox SET event_type = 'passed' WHERE event_type = 'placed'").await;
    db.insert(4, 3).await;
    db
}

/// Asserts that exactly the pending events are sent, in order, and then a new event.
async fn assert_delivery_resumes(url: &str) {
    let db = client(url).await;
    let waiting = "SELECT array_agg(id ORDER BY id) FROM postbox.outbox WHERE event_type <> 'passed'";
    let waiting: Vec<i64> = db.query_one(waiting, &[]).await.unwrap().get(0);
    assert!(waiting.len() >= 5);
    assert_eq!(sent(PostgresOptions::new(url), waiting.len()).await, waiting);

    let sql =
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 't') RETURNING id";
    let id: i64 = db.query_one(sql, &[]).await.unwrap().get(0);
    assert_eq!(sent(PostgresOptions::new(url), 1).await, [id], "no event is sent twice");
}

fn database(url: &str) -> &str {
    url.rsplit('/').next().unwrap()
}

async fn a_database_copy_needs_a_rebase(version: PgVersion) {
    let db = partly_published(version).await;
    let original = database(&db.url).to_owned();
    drop(db);

    let server = Postgres::shared(version);
    let copy = format!("{original}_copy");
    in_time("nobody is connected to the original", async {
        while server.execute("postgres", &format!("CREATE DATABASE {copy} TEMPLATE {original}")).is_err() {
            postbox_testkit::poll_pause().await;
        }
    })
    .await;

    assert_refused(&server.url(&copy), &["copy", HINT]).await;
    run_rebase(&server.url(&copy)).await;
    assert_delivery_resumes(&server.url(&copy)).await;
}

async fn a_standby_is_refused_until_it_is_promoted(version: PgVersion) {
    let mut server = Postgres::start(version).unwrap();
    let db = Db::on(&server, "postbox").await;
    db.insert(3, 3).await;
    let url = db.url.clone();
    drop(db);

    std::fs::write(server.folder().join("data/standby.signal"), "").unwrap();
    server.restart().unwrap();
    assert_refused(&url, &["standby", "primary"]).await;

    server.execute("postgres", "SELECT pg_promote()").unwrap();
    let log = PostgresLog::new(PostgresOptions::new(&url));
    acquire(&log).await;
    drain(&log, 3).await;
}

async fn a_cursor_ahead_of_the_server_needs_a_rebase(version: PgVersion) {
    let db = partly_published(version).await;
    db.sql(
        r"UPDATE postbox.cursor
          SET since = regexp_replace(since::text, ':\d+:', ':900000000:')::pg_snapshot
          WHERE seq = (SELECT max(seq) FROM postbox.cursor)",
    )
    .await;

    assert_refused(&db.url, &["ahead", HINT]).await;
    run_rebase(&db.url).await;
    assert_delivery_resumes(&db.url).await;
}

async fn rows_of_another_cluster_need_a_rebase(version: PgVersion) {
    let db = partly_published(version).await;
    db.sql("SET session_replication_role = replica").await; // as logical replication writes
    db.sql(
        "INSERT INTO postbox.outbox (txid, aggregate_type, aggregate_id, event_type)
         VALUES ('900000000', 'a', '1', 't')",
    )
    .await;

    assert_refused(&db.url, &["900000000", HINT]).await;
    run_rebase(&db.url).await;
    assert_delivery_resumes(&db.url).await;
}

/// Replaces the cursor as logical replication does, with that of a server which is 500 transactions ahead.
async fn a_copy_stays_refused_after_its_counter_has_caught_up(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = publish_partly(Db::on(&server, "postbox").await).await;
    db.sql(
        "WITH blue AS (SELECT pg_current_xact_id()::text::bigint + 500 AS xid)
         UPDATE postbox.cursor
         SET xid = blue.xid::text::xid8, since = format('%1$s:%1$s:', blue.xid)::pg_snapshot
         FROM blue",
    )
    .await;
    db.insert(3, 3).await;
    assert_refused(&db.url, &["ahead", HINT]).await;

    use_transaction_ids(&db, 1000).await;
    db.sql("VACUUM (FULL, FREEZE) postbox.cursor").await;
    assert_refused(&db.url, &["ahead", HINT]).await;

    run_rebase(&db.url).await;
    let written_on_the_copy = [16, 17, 18];
    assert!(sent(db.options(), 7).await.ends_with(&written_on_the_copy));
}

async fn use_transaction_ids(db: &Db, count: u32) {
    db.sql(&format!("DO $$ BEGIN FOR i IN 1..{count} LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"))
        .await;
}

/// The last two store each row again, as `pg_repack` does.
async fn a_cursor_stays_valid_through_maintenance(version: PgVersion) {
    let db = partly_published(version).await;

    for statement in [
        "VACUUM FREEZE postbox.cursor",
        "VACUUM FULL postbox.cursor",
        "ALTER TABLE postbox.cursor SET UNLOGGED; ALTER TABLE postbox.cursor SET LOGGED",
        "UPDATE postbox.cursor SET relay = relay",
    ] {
        db.sql(statement).await;
        assert_eq!(rebase::rebase(&db.url, "postbox", WEEK).await.unwrap(), None, "{statement}");
    }
    assert_delivery_resumes(&db.url).await;
}

/// A reshard copies the cursor's rows, so they are no longer the original ones.
async fn a_cursor_stays_valid_through_pg_upgrade(version: PgVersion) {
    let mut server = Postgres::start(version).unwrap();
    let db = publish_partly(Db::on(&server, "postbox").await).await;
    let url = db.url.clone();
    drop(db);

    server.upgrade().unwrap();
    assert_delivery_resumes(&url).await;

    server.upgrade().unwrap();
    reshard::reshard(&url, "postbox", "main", 2, |_| ()).await.unwrap();
    assert_eq!(rebase::rebase(&url, "postbox", WEEK).await.unwrap(), None);
}

/// `xmin` has only 32 bits. The cursor is written just before they overflow, and is stored again after that.
async fn a_cursor_stays_valid_through_a_wraparound(version: PgVersion) {
    let server = Postgres::start_near_wraparound(version).unwrap();
    let db = publish_partly(Db::on(&server, "postbox").await).await;
    assert!(db.one::<bool>("SELECT pg_current_xact_id() < '8589934592'").await);

    use_transaction_ids(&db, 2000).await;
    assert!(db.one::<bool>("SELECT pg_current_xact_id() > '8589934592'").await);
    assert_eq!(rebase::rebase(&db.url, "postbox", WEEK).await.unwrap(), None);

    db.sql("UPDATE postbox.cursor SET relay = relay").await;
    assert_delivery_resumes(&db.url).await;
}

/// The stream `audit` is ahead of `main`, and holds two events for a retry.
async fn a_copy_in_another_cluster_is_rebased_for_each_stream(version: PgVersion) {
    let db = partly_published(version).await;
    let mut options = db.options();
    options.stream = "audit".into();
    let audit = PostgresLog::new(options.clone());
    acquire(&audit).await;

    let page = in_time("all is read", audit.read(LIMIT)).await.unwrap();
    assert_eq!(page.events.len(), 15);
    let retry = |n: usize| HeldChange { attempts: 1, ..HeldChange::new(page.events[n].clone(), HeldState::Retry) };
    audit.record(&Changes { held: vec![retry(1), retry(14)], ..published(&page) }).await.unwrap();
    audit.release().await.unwrap();

    db.sql("UPDATE postbox.cursor SET system_id = 1").await;
    assert_refused(&db.url, &["cluster 1", HINT]).await;
    run_rebase(&db.url).await;
    assert_delivery_resumes(&db.url).await;

    let newest: i64 = db.one("SELECT max(id) FROM postbox.outbox").await;
    let held = [page.events[1].id(), page.events[14].id()];
    assert_eq!(sent(options, 3).await, [held[0], held[1], newest], "the held events come before the new one");
}

/// The dump is restored into a new cluster. Its transaction ids are small, so the cursor seems to have passed new events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_dump_is_rebased_while_writers_run() {
    let db = partly_published(PgVersion::installed()).await;
    use_transaction_ids(&db, 5000).await;
    let log = db.log();
    acquire(&log).await; // the cursor moves to the greater ids, and past the waiting events
    drain(&log, 5).await;
    log.release().await.unwrap();
    db.sql("UPDATE postbox.outbox SET event_type = 'passed'").await;
    db.insert(5, 3).await;

    let new_cluster = Postgres::start(PgVersion::V18).unwrap();
    let target = new_cluster.create_database();
    let bin = PgVersion::installed().programs().unwrap().display().to_string();
    let script = format!("{bin}/pg_dump '{}' | {bin}/psql -q -o /dev/null '{target}'", db.url);
    let restored = Command::new("sh").arg("-c").arg(script).status().unwrap();
    assert!(restored.success());
    let copied = client(&target).await.query_one("SELECT count(*) FROM postbox.cursor", &[]).await.unwrap();
    assert!(copied.get::<_, i64>(0) > 0, "the dump holds the cursor");
    assert_refused(&target, &["cluster", "dump", HINT]).await;

    let writer = client(&target).await;
    let behind = "SELECT pg_snapshot_xmax(since) > pg_current_xact_id() FROM postbox.cursor ORDER BY seq DESC LIMIT 1";
    assert!(writer.query_one(behind, &[]).await.unwrap().get::<_, bool>(0), "ids are small here");
    let insert = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'new')";
    writer.batch_execute(&format!("SET statement_timeout = '5s'; {insert}")).await.unwrap();

    // Both `status` and `check` report the problem.
    let status = admin::status(&target, "postbox").await.unwrap();
    assert!(status[0].last_error.as_ref().is_some_and(|e| e.contains(HINT)), "{status:?}");
    assert!(
        admin::check(&target.as_str().into(), None, "postbox", SECOND)
            .await
            .iter()
            .any(|f| !f.is_ok() && f.what.contains(HINT))
    );
    assert_eq!(writer.query_one("SELECT count(*) FROM postbox.outbox", &[]).await.unwrap().get::<_, i64>(0), 21);

    // The relay also finds the event of a transaction that begins before the rebase and writes after it.
    let older = client(&target).await;
    older.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.unwrap();
    writer.batch_execute("SELECT pg_current_xact_id()").await.unwrap();
    run_rebase(&target).await;
    older.batch_execute(&format!("{insert}; COMMIT")).await.unwrap();
    assert_delivery_resumes(&target).await;
    let left =
        "SELECT count(*) FROM postbox.outbox o, LATERAL postbox.trace(o.event_id) t WHERE t.state <> 'published'";
    assert_eq!(writer.query_one(left, &[]).await.unwrap().get::<_, i64>(0), 0);
}

/// Logical replication copies rows but not sequences, so new events on the copy reuse ids that retention has deleted.
/// They must be sent after the older pending events, even if someone fixes the sequence before the rebase.
async fn events_written_on_a_copy_are_pending(version: PgVersion) {
    for is_sequence_fixed in [false, true] {
        let db = partly_published(version).await;
        db.sql("DELETE FROM postbox.outbox WHERE id < 8; UPDATE postbox.cursor SET system_id = 1").await;
        db.sql("SELECT setval('postbox.outbox_id_seq', 1, false)").await;
        db.insert(5, 3).await;
        if is_sequence_fixed {
            db.sql("SELECT setval('postbox.outbox_id_seq', (SELECT max(id) FROM postbox.outbox))").await;
            db.insert(3, 3).await;
        }

        assert_refused(&db.url, &["cluster 1", HINT]).await;
        run_rebase(&db.url).await;

        let sorted = "SELECT array_agg(id ORDER BY created_at, id) = array_agg(id ORDER BY id)
                      FROM postbox.outbox
                      WHERE event_type <> 'passed'";
        assert!(db.one::<bool>(sorted).await, "ids follow the order in which the events were written");
        assert_delivery_resumes(&db.url).await;
    }
}

/// A writer whose clock is ahead can set `created_at` to a time long after the cursor has passed the event.
async fn a_rebase_keeps_held_states_despite_clock_skew(version: PgVersion) {
    for has_second_stream in [false, true] {
        let db = partly_published(version).await;
        let held = "SELECT array_agg(id || ' ' || state ORDER BY id) FROM postbox.held WHERE id IN (7, 8)";
        for (id, state) in [(7, "dead"), (8, "discarded")] {
            db.sql(&format!(
                "INSERT INTO postbox.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type,
                   event_created_at, state)
                 SELECT 'main', id, 0, {id}, aggregate_type, aggregate_id, event_id, event_type, created_at, '{state}'
                 FROM postbox.outbox
                 WHERE id = {id};
                 UPDATE postbox.outbox
                 SET created_at = clock_timestamp()
                 WHERE id = {id}"
            ))
            .await;
        }
        if has_second_stream {
            sent(PostgresOptions { stream: "other".into(), ..db.options() }, 15).await; // its cursor is newer than `created_at`
        }

        db.sql("UPDATE postbox.cursor SET system_id = 1").await;
        run_rebase(&db.url).await;
        assert_delivery_resumes(&db.url).await;

        assert_eq!(db.one::<Vec<String>>(held).await, ["7 dead", "8 discarded"]);
    }
}

async fn a_shard_without_a_cursor_keeps_its_events(version: PgVersion) {
    let db = Db::new(version).await;
    db.insert(24, 12).await;
    let events = async |shard: i16| -> usize {
        let slot = format!("postbox.slot(aggregate_type, aggregate_id) % 2 = {shard}");
        db.one::<i64>(&format!("SELECT count(*) FROM postbox.outbox WHERE {slot}")).await as usize
    };
    let shard = |shard| PostgresOptions { shards: 2, shard, ..db.options() };
    assert!(events(0).await > 0 && events(1).await > 0);
    sent(shard(0), events(0).await).await;

    db.sql("UPDATE postbox.cursor SET system_id = 1").await;
    rebase::rebase(&db.url, "postbox", WEEK).await.unwrap();
    assert_eq!(sent(shard(1), events(1).await).await.len(), events(1).await);
}

async fn an_outbox_without_a_cursor_can_be_rebased(version: PgVersion) {
    let db = Db::new(version).await;
    db.insert(5, 3).await;
    db.sql("UPDATE postbox.outbox SET txid = '900000000'").await;

    assert_refused(&db.url, &["900000000", HINT]).await;
    run_rebase(&db.url).await;
    assert_delivery_resumes(&db.url).await;
}

async fn a_stream_created_after_a_rebase_skips_older_events(version: PgVersion) {
    let db = partly_published(version).await;
    db.sql("UPDATE postbox.cursor SET system_id = 1").await;
    run_rebase(&db.url).await;

    for (stream, begin) in [("all", None), ("day", Some(86_400 * SECOND)), ("now", Some(Duration::ZERO))] {
        let options = PostgresOptions { stream: stream.into(), begin, ..db.options() };
        let log = PostgresLog::new(options.clone());
        acquire(&log).await;
        log.release().await.unwrap();
        let seen = if stream == "now" { 0 } else { 5 };
        assert_eq!(sent(options, seen).await.len(), seen);

        let count_states = format!(
            "SELECT count(*) FILTER (WHERE state = 'skipped')::text || ' skipped, '
               || count(*) FILTER (WHERE state = 'published') || ' published'
             FROM postbox.outbox o, postbox.trace(o.event_id) t
             WHERE t.stream = '{stream}'"
        );
        assert_eq!(db.one::<String>(&count_states).await, format!("{} skipped, {seen} published", 15 - seen));
    }
}

/// A service's tests often truncate the outbox. The next events then reuse the ids of the deleted ones.
async fn a_truncated_outbox_loses_none_of_the_next_events(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;
    for events in [2_000, 10, 10] {
        db.insert(events, 10).await;
        drain(&log, events as usize).await;
    }
    log.release().await.unwrap();

    db.sql(
        "INSERT INTO postbox.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type,
           event_created_at, state)
         SELECT 'main', id, 0, 1, aggregate_type, aggregate_id, event_id, event_type, created_at, 'dead'
         FROM postbox.outbox
         WHERE id = 7",
    )
    .await;

    db.sql("TRUNCATE postbox.outbox RESTART IDENTITY").await;
    db.insert(1_500, 10).await; // enough to be read by id range
    assert_eq!(sent(db.options(), 1_500).await.len(), 1_500);
    assert_eq!(db.one::<i64>("SELECT count(*) FROM postbox.held").await, 0, "the new event 7 is not held");
}

async fn a_cached_or_restarted_sequence_is_refused(version: PgVersion) {
    let db = partly_published(version).await;
    db.sql("ALTER SEQUENCE postbox.outbox_id_seq CACHE 50").await;
    assert_refused(&db.url, &["CACHE 50", "ALTER SEQUENCE"]).await;

    db.sql("ALTER SEQUENCE postbox.outbox_id_seq CACHE 1 RESTART 3").await;
    assert_refused(&db.url, &["beyond its sequence", "setval"]).await;

    let hinted_sql = r#"SELECT setval('postbox.outbox_id_seq', (SELECT max(id) FROM "postbox".outbox))"#;
    db.sql(hinted_sql).await;
    assert!(db.log().acquire().await.unwrap().is_ok());
}

async fn another_number_of_shards_is_refused(version: PgVersion) {
    let db = partly_published(version).await;
    let mut options = db.options();
    options.shards = 2;
    options.shard = 1;

    let error = PostgresLog::new(options).acquire().await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused);
    assert!(error.message.contains("has 1 shards"), "{error}");
}
