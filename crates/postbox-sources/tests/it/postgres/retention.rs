//! Retention on PostgreSQL. It empties a bin (an outbox partition) only after every stream has passed its events, and
//! never makes another session wait for a lock.
//!
//! Writers use the bins in rotation, as a ring. Held events move to bin -1 before their bin is emptied.
//! Each test has its own server, because transactions in other databases also hold back a snapshot's xmin.

use super::{Db, LIMIT, SECOND, acquire, client, drain, in_time, on_installed_and_18, page, published, until};
use crate::admin_operations;
use postbox_engine::{Changes, Event, HeldChange, HeldQuery, HeldState, Log, LogPage};
use postbox_sources::acts::{Selection, Verb};
use postbox_sources::postgres::{Mark, PostgresLog, PostgresOptions, admin, migrate};
use postbox_testkit::services::{PgVersion, Postgres};
use std::collections::BTreeMap;
use std::time::Duration;

on_installed_and_18! {
    the_event_of_a_long_transaction_is_kept
    cursor_rows_of_another_cluster_are_ignored
    attempts_are_kept_as_long_as_their_event
    a_bin_is_checked_again_under_its_lock
    a_bin_is_emptied_after_every_stream_has_passed_it
    held_events_move_out_of_their_bin
    dead_retention_discards_dead_events
    a_stopped_stream_loses_nothing_when_the_ring_wraps
    a_retention_change_deletes_nothing_early
    retention_ignores_created_at
    retention_of_a_held_event_starts_when_it_is_done
    a_thinned_cursor_still_supports_traces
    a_long_cursor_history_is_deleted
    a_queued_replay_keeps_its_event
}

impl Db {
    /// Inserts ten events into `bin`, instead of the bin for the current time.
    async fn insert_into(&self, bin: i16) {
        self.sql(&format!(
            "INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type)
             SELECT {bin}, 'order', (g % 3)::text, 't'
             FROM generate_series(1, 10) g"
        ))
        .await;
    }

    async fn rows(&self, bin: i16) -> i64 {
        self.one(&format!("SELECT count(*) FROM postbox.outbox WHERE bin = {bin}")).await
    }

    fn stream(&self, name: &str) -> PostgresLog {
        let mut options = self.options();
        options.stream = name.into();
        options.retention = SECOND;
        PostgresLog::new(options)
    }

    /// Waits for a complete round of retention. A round ends by deleting expired held rows such as the marker inserted
    /// here. The first marker may be deleted by a round that had already begun.
    pub(super) async fn wait_for_retention_round(&self) {
        for _ in 0..2 {
            self.sql(
                "INSERT INTO postbox.held (stream, shard, id, key, aggregate_type, aggregate_id, event_id, event_type,
                   event_created_at, state, attempts, relay, changed_at)
                 VALUES ('main', 0, 0, 0, '', '', postbox.uuid7(), '', now(), 'done', 1, '',
                   now() - interval '1 hour')",
            )
            .await;
            until("the marker is deleted", async || {
                self.one::<i64>("SELECT count(*) FROM postbox.held WHERE id = 0").await == 0
            })
            .await;
        }
    }
}

/// A transaction stays open for longer than the retention. The cursor rows written meanwhile are old enough to allow
/// a deletion, but have not passed its event.
async fn the_event_of_a_long_transaction_is_kept(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;

    let long = client(&db.url).await;
    let insert = "INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type) VALUES (0, 'a', '1', 't')";
    long.batch_execute(&format!("BEGIN; {insert}")).await.unwrap();
    db.insert_into(1).await;
    drain(&log, 10).await;
    let old = "SELECT bool_and(at < clock_timestamp() - interval '2 s') FROM postbox.cursor";
    until("the cursor's rows are older than the retention", async || db.one::<bool>(old).await).await;

    long.batch_execute("COMMIT").await.unwrap();
    db.wait_for_retention_round().await;
    assert_eq!(db.rows(0).await, 1, "no stream has passed the event");

    assert_eq!(drain(&log, 1).await.len(), 1);
    until("the event is deleted", async || db.rows(0).await == 0).await;
}

/// An event is retried and then published. Its attempts stay in the trace while a slower stream keeps it in the outbox.
async fn attempts_are_kept_as_long_as_their_event(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    acquire(&db.stream("audit")).await;
    let log = db.stream("main");
    acquire(&log).await;

    db.insert(2, 2).await;
    let page = page(&log).await;
    let held = |n: usize, state| HeldChange { attempts: 3, ..HeldChange::new(page.events[n].clone(), state) };
    let changes = vec![held(0, HeldState::Dead), held(1, HeldState::Retry)];
    log.record(&Changes { held: changes, ..published(&page) }).await.unwrap();
    log.record(&Changes { mark: None, events: 0, max_id: 0, sent: None, held: vec![held(1, HeldState::Done)] })
        .await
        .unwrap();

    let old = "SELECT changed_at < clock_timestamp() - interval '2 s' FROM postbox.held WHERE state = 'done'";
    until("it is older than the retention", async || db.one::<bool>(old).await).await;
    db.wait_for_retention_round().await;

    let attempts = "SELECT attempts
                    FROM postbox.outbox o, postbox.trace(o.event_id)
                    WHERE o.id = 2 AND stream = 'main' AND state = 'published'";
    assert_eq!(db.one::<i32>(attempts).await, 4);
}

/// After a restore, some cursor rows contain the transaction ids of another cluster.
async fn cursor_rows_of_another_cluster_are_ignored(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;
    db.insert_into(0).await;

    // Adds an old row for each generation. Only the row of the previous generation seems to have passed the events.
    db.sql(
        "INSERT INTO postbox.cursor (xid, stream, shard, epoch, since, events, relay, system_id, database, generation,
           at)
         SELECT '9999999999', stream, shard, epoch,
           CASE WHEN g = generation THEN since ELSE '9999999999:9999999999:' END, 0, relay, system_id, database, g,
           now() - interval '1 hour' + g * interval '1 minute'
         FROM (SELECT * FROM postbox.cursor ORDER BY seq LIMIT 1) c, generate_series(generation - 1, generation) g",
    )
    .await;

    db.wait_for_retention_round().await;
    assert_eq!(db.rows(0).await, 10);
}

/// Conditions can change between the first check and the lock. Here, the retention grows while the lock is held.
async fn a_bin_is_checked_again_under_its_lock(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    db.sql(
        "CREATE SEQUENCE locked; \
         CREATE OR REPLACE FUNCTION postbox.retention_seconds() RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN \
         IF EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock') \
         THEN RETURN 1000000 * nextval('locked'); END IF; RETURN 1; END $$",
    )
    .await;

    let log = db.stream("main");
    acquire(&log).await;
    db.insert_into(0).await;
    drain(&log, 10).await;

    until("it was locked twice", async || db.one::<i64>("SELECT last_value FROM locked").await >= 2).await;
    assert_eq!(db.rows(0).await, 10);
}

async fn a_bin_is_emptied_after_every_stream_has_passed_it(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let main = db.stream("main");
    let audit = db.stream("audit");
    acquire(&main).await;
    acquire(&audit).await;

    db.insert_into(0).await;
    drain(&main, 10).await;
    drain(&audit, 10).await;
    audit.release().await.unwrap();

    db.insert_into(1).await;
    let page = page(&main).await;
    let held = |state| HeldChange {
        attempts: 1,
        due: Duration::from_secs(3600),
        ..HeldChange::new(page.events[0].clone(), state)
    };
    main.record(&Changes { held: vec![held(HeldState::Retry)], ..published(&page) }).await.unwrap();
    db.insert_into(2).await;
    drain(&main, 10).await;

    let dump = client(&db.url).await; // like pg_dump, it holds a lock that TRUNCATE must not queue behind
    dump.batch_execute("BEGIN; SELECT count(*) FROM postbox.outbox_0").await.unwrap();
    let rollbacks = "SELECT xact_rollback FROM pg_stat_database WHERE datname = current_database()";
    let before: i64 = db.one(rollbacks).await;
    until("the bin was tried twice", async || db.one::<i64>(rollbacks).await >= before + 2).await;
    let waiting: i64 = db.one("SELECT count(*) FROM pg_locks WHERE NOT granted").await;
    assert_eq!((db.rows(0).await, waiting), (10, 0), "the bin is kept, and no session waits for a lock");

    dump.batch_execute("COMMIT").await.unwrap();
    until("bin 0 is emptied", async || db.rows(0).await == 0).await;
    assert_eq!((db.rows(1).await, db.rows(2).await), (10, 10), "audit has not passed these");

    acquire(&audit).await;
    drain(&audit, 20).await;
    until("both are emptied", async || db.rows(1).await + db.rows(2).await == 0).await;
    assert_eq!(db.rows(-1).await, 1, "the held event is kept");

    main.record(&Changes { mark: None, events: 0, max_id: 0, sent: None, held: vec![held(HeldState::Done)] })
        .await
        .unwrap();
    until("the settled event is deleted", async || db.rows(-1).await == 0).await;

    db.insert(1, 1).await;
    drain(&main, 1).await;
}

async fn a_stopped_stream_loses_nothing_when_the_ring_wraps(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let main = db.stream("main");
    let audit = db.stream("audit");
    acquire(&main).await;
    main.release().await.unwrap();
    acquire(&audit).await;

    for n in 0..20 {
        db.insert_into(n % 6).await; // more than three rounds
        drain(&audit, 10).await;
    }
    let quiet = tokio::time::timeout(Duration::from_secs(3), audit.read(LIMIT)).await;
    assert!(quiet.is_err(), "no page arrives for longer than the retention: {quiet:?}");

    acquire(&main).await;
    let ids = drain(&main, 200).await;
    assert!(ids.is_sorted_by(|a, b| a < b));
    assert_eq!(ids.len(), 200);

    until("then the ring is emptied", async || {
        db.one::<i64>("SELECT count(*) FROM postbox.outbox WHERE bin < 5").await <= 50
    })
    .await;
}

/// Writers choose `created_at`, so imports and wrong clocks can put it far in the past or future. It must not decide
/// when a bin or a cursor row is deleted.
async fn retention_ignores_created_at(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;

    let write = async |bin: i16, at: &str| {
        db.sql(&format!(
            "INSERT INTO postbox.outbox (bin, created_at, aggregate_type, aggregate_id, event_type)
             VALUES ({bin}, '{at}', 'order', '1', 't')"
        ))
        .await;
        page(&log).await
    };
    let hold = async |page: &LogPage<Mark>, state| {
        let due = Duration::from_secs(3600);
        let held = vec![HeldChange { attempts: 1, due, ..HeldChange::new(page.events[0].clone(), state) }];
        log.record(&Changes { held, ..published(page) }).await.unwrap();
    };

    let dump = client(&db.url).await;
    dump.batch_execute("BEGIN; SELECT count(*) FROM postbox.outbox_1").await.unwrap(); // this bin stays
    let oldest = write(1, "9999-12-31").await;
    hold(&oldest, HeldState::Retry).await;
    for bin in [1, 0, 2] {
        let page = write(bin, "9999-12-31").await;
        log.record(&published(&page)).await.unwrap();
    }

    let columns = "stream, shard, epoch, since, max_id, id_floor, events, relay, system_id, database, generation";
    db.sql(&format!(
        "INSERT INTO postbox.cursor ({columns})
         SELECT {columns}
         FROM (SELECT * FROM postbox.cursor ORDER BY seq DESC LIMIT 1) c, generate_series(1, 150)"
    ))
    .await;
    until("the bin with a future event is emptied", async || db.rows(0).await == 0).await;

    // Retention deletes this marker in the same step as old cursor rows.
    db.sql(
        "INSERT INTO postbox.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type,
           event_created_at, state, attempts, due_at, error, relay, sent_at, held_at)
         SELECT stream, 0, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at,
           'done', 1, NULL, NULL, relay, held_at, clock_timestamp() + interval '2 s'
         FROM postbox.held",
    )
    .await;
    until("the marker is deleted", async || db.one::<i64>("SELECT count(*) FROM postbox.held").await <= 1).await;
    let rows = "SELECT count(*) FROM postbox.cursor";
    assert!(db.one::<i64>(rows).await > 150, "traces of the remaining events need these cursor rows");

    let page = write(3, "0001-01-01").await;
    hold(&page, HeldState::Retry).await;
    dump.batch_execute("COMMIT").await.unwrap();
    until("cursor rows older than all events are deleted", async || db.one::<i64>(rows).await <= 101).await;
    assert_eq!(
        (db.rows(1).await, db.rows(3).await + db.rows(-1).await),
        (0, 2),
        "held events keep no row of the cursor"
    );
}

/// For older events, one cursor row per second is enough to trace when they were published.
async fn a_thinned_cursor_still_supports_traces(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::on(&server, "postbox").await;
    let log = db.log();
    acquire(&log).await;

    for _ in 0..50 {
        db.insert(1, 1).await;
        drain(&log, 1).await;
    }
    log.release().await.unwrap();

    db.sql("UPDATE postbox.cursor SET at = date_trunc('second', at) - interval '10 minutes'").await;
    let newest: i64 = db.one("SELECT max(seq) FROM postbox.cursor").await;
    acquire(&log).await;

    let rows = "SELECT count(*) FROM postbox.cursor";
    let seconds = "SELECT count(DISTINCT at) FROM postbox.cursor";
    let expected: i64 = db.one(seconds).await;
    until("one row a second is left", async || db.one::<i64>(rows).await <= expected).await;
    assert_eq!(
        db.one::<i64>("SELECT max(seq) FROM postbox.cursor").await,
        newest,
        "the newest row is where reading resumes"
    );

    let lost =
        "SELECT count(*) FROM postbox.outbox o, LATERAL postbox.trace(o.event_id) t WHERE t.state <> 'published'";
    assert_eq!(db.one::<i64>(lost).await, 0);
}

/// Writes and publishes continuously, and asserts that no event is deleted early.
struct Ring {
    db: Db,
    log: PostgresLog,
    /// When each event that is still there was passed, by the server's clock.
    passed: BTreeMap<i64, f64>,
    newest: i64,
    /// The retention that currently applies.
    retention_seconds: f64,
}

impl Ring {
    /// Adds one event.
    async fn write_and_publish(&mut self) {
        self.db.insert(1, 1).await;
        self.publish(1).await;
    }

    /// Publishes `events` events, and checks the age of each event that has been deleted since the last call.
    async fn publish(&mut self, events: usize) {
        for id in drain(&self.log, events).await {
            let sql = "SELECT extract(epoch FROM at)::float8 FROM postbox.cursor ORDER BY seq DESC LIMIT 1";
            self.passed.insert(id, self.db.one(sql).await);
            self.newest = id;
        }

        // On a slow machine none may be left.
        let left: Vec<i64> = self.db.one("SELECT coalesce(array_agg(id ORDER BY id), '{}') FROM postbox.outbox").await;
        let now: f64 = self.db.one("SELECT extract(epoch FROM clock_timestamp())::float8").await;
        let retention_seconds = self.retention_seconds;
        self.passed.retain(|id, at| {
            let stays = left.binary_search(id).is_ok();
            let age = now - *at;
            assert!(
                stays || age >= retention_seconds,
                "event {id} was deleted after {age} s instead of {retention_seconds} s"
            );
            stays
        });
    }

    /// Keeps writing until all events that exist now are deleted.
    async fn round(&mut self) {
        let last = self.newest;
        in_time("a round of the ring", async {
            while self.passed.range(..=last).next().is_some() {
                self.write_and_publish().await;
            }
        })
        .await;
    }

    async fn migrate(&mut self, seconds: u32) {
        assert!(migrate::migrate(&mut self.db.client, "postbox", SECOND * seconds).await.unwrap().retention_changed);
        // A statement that began with the old retention may still be running.
        let active = "SELECT count(*) FROM pg_stat_activity
             WHERE application_name IN ('postbox retention', 'postbox keeper') AND state = 'active'";
        until("retention is idle", async || self.db.one::<i64>(active).await == 0).await;
    }

    /// The problems that `check` reports for a relay with this retention.
    async fn problems(&self, seconds: u32) -> Vec<String> {
        let findings = admin::check(&self.db.url.as_str().into(), None, "postbox", SECOND * seconds).await;
        findings
            .into_iter()
            .filter(|f| !f.is_ok())
            .map(|f| format!("{} {}", f.what, f.remedy.unwrap_or_default()))
            .collect()
    }
}

/// Events get their bins from the real `postbox.bin()`, which rotates every second at first and then every two.
async fn a_retention_change_deletes_nothing_early(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND * 2).await;
    let mut options = db.options();
    options.retention = SECOND * 2;
    let log = PostgresLog::new(options);
    acquire(&log).await;

    let old = client(&db.url).await; // for a transaction that spans the change
    let mut ring = Ring { db, log, passed: BTreeMap::new(), newest: 0, retention_seconds: 2.0 };
    ring.write_and_publish().await;
    ring.round().await;
    let bins: i64 = ring.db.one("SELECT count(DISTINCT bin) FROM postbox.outbox").await;
    assert!(bins > 1, "the bins take a second each, not 42 hours");
    assert_eq!(ring.problems(2).await, [""; 0]);

    old.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.unwrap();
    ring.write_and_publish().await;
    ring.migrate(5).await;
    let [problem] = &ring.problems(2).await[..] else { panic!("expected exactly one problem") };
    for words in ["source.retention is 2 s", "with 5 s", "postbox migrate"] {
        assert!(problem.contains(words), "{problem}");
    }
    assert_eq!(ring.problems(5).await, [""; 0]);

    ring.write_and_publish().await;
    ring.retention_seconds = 5.0; // although the relay was started with two
    old.batch_execute(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 't'); COMMIT",
    )
    .await
    .unwrap();
    ring.publish(1).await;
    ring.round().await;

    ring.retention_seconds = 2.0;
    ring.migrate(2).await;
    ring.round().await;
}

/// The history has one row per second for eleven hours. Deleting it must not hold up the deletion of events.
async fn a_long_cursor_history_is_deleted(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;
    db.insert(1, 1).await;
    drain(&log, 1).await;
    log.release().await.unwrap();
    drop(log);

    db.sql(
        "INSERT INTO postbox.cursor (stream, shard, epoch, since, max_id, id_floor, events, relay, system_id,
           database, generation, at)
         SELECT stream, shard, epoch, since, max_id, id_floor, 0, relay, system_id, database, generation,
           now() - interval '1 day' + g * interval '1 second'
         FROM (SELECT * FROM postbox.cursor ORDER BY seq DESC LIMIT 1) c, generate_series(1, 40000) g",
    )
    .await;

    let log = db.stream("main");
    acquire(&log).await;
    let count = async |table: &str| db.one::<i64>(&format!("SELECT count(*) FROM postbox.{table}")).await;
    until("all but the newest hundred rows are gone", async || count("cursor").await < 200).await;
    until("the event is deleted", async || count("outbox").await == 0).await;
}

async fn a_queued_replay_keeps_its_event(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;

    let reader = client(&db.url).await;
    reader.batch_execute("BEGIN; SELECT count(*) FROM postbox.outbox").await.unwrap(); // keeps every bin from being emptied
    db.insert_into(0).await;
    db.insert_into(1).await;
    drain(&log, 20).await;

    let admin = admin_operations::admin_of(&db.url);
    let one = db.one::<String>("SELECT event_id::text FROM postbox.outbox_0 LIMIT 1").await;
    let selection = Selection { events: vec![one.parse().unwrap()], ..Selection::default() };
    let replay = admin_operations::operation(Verb::Replay, selection.clone());
    assert_eq!(admin_operations::execute(&admin, &replay).await.events, 1);

    reader.batch_execute("COMMIT").await.unwrap();
    until("both bins are emptied", async || db.rows(0).await + db.rows(1).await == 0).await;
    db.wait_for_retention_round().await;
    assert_eq!(db.rows(-1).await, 1);

    let states = vec!["replay".into()];
    let discard = admin_operations::operation(Verb::Discard, Selection { states, ..selection });
    assert_eq!(admin_operations::execute(&admin, &discard).await.events, 1);
    until("the discarded event is deleted", async || db.rows(-1).await == 0).await;
}

/// However old a held event is, operators can inspect it for a full retention after it is finally sent.
async fn retention_of_a_held_event_starts_when_it_is_done(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", 3_600 * SECOND).await;
    let log = db.stream("main"); // runs retention often, but with the schema's retention period
    acquire(&log).await;

    db.insert_into(0).await;
    let page = page(&log).await;
    let held = (0..3).map(|n| HeldChange::new(page.events[n].clone(), HeldState::Dead));
    log.record(&Changes { held: held.collect(), ..published(&page) }).await.unwrap();
    db.insert_into(1).await;
    drain(&log, 10).await;

    let ended = "UPDATE postbox.held h
                 SET state = 'done', changed_at = clock_timestamp() - n * interval '45 minutes'
                 FROM (SELECT id, row_number() OVER (ORDER BY id) AS n FROM postbox.held) o
                 WHERE h.id = o.id AND n < 3";
    db.sql(&format!("{ended}; UPDATE postbox.cursor SET at = at - interval '1 hour'")).await;
    until("two leave the bin", async || db.rows(-1).await == 2).await;
    db.wait_for_retention_round().await;
    assert_eq!(db.rows(0).await, 8, "an older dump that has yet to lock the bin still finds its rows");

    db.sql("UPDATE postbox.cursor SET at = at - interval '1 hour'").await;
    until("the bin is emptied", async || db.rows(0).await == 0).await;
    assert_eq!(db.rows(-1).await, 2);
}

/// The relay discards only dead events, only after `dead_retention`, and logs that as an admin operation.
async fn dead_retention_discards_dead_events(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = PostgresLog::new(PostgresOptions { retention: SECOND, dead_retention: Some(SECOND * 3), ..db.options() });
    acquire(&log).await;

    db.insert(2, 2).await;
    let page = page(&log).await;
    let held = |n: usize, state| HeldChange { due: SECOND * 3600, ..HeldChange::new(page.events[n].clone(), state) };
    let held = vec![held(0, HeldState::Dead), held(1, HeldState::Retry)];
    log.record(&Changes { held, ..published(&page) }).await.unwrap();

    let admin = admin_operations::admin_of(&db.url);
    let id = uuid::Uuid::from_bytes(page.events[0].event_id()).to_string();
    until("the event is discarded", async || admin.trace(&id).await.unwrap()[0].state == "discarded").await;
    let waited =
        "SELECT extract(epoch FROM max(changed_at - held_at))::float8 FROM postbox.held WHERE state = 'discarded'";
    assert!(db.one::<f64>(waited).await >= 3.0);

    let operator = admin.trace(&id).await.unwrap().remove(0).operator.unwrap();
    assert!(operator.starts_with("discard by relay postbox: "), "{operator}");
    assert!(operator.contains("source.dead_retention"), "{operator}");
    assert_eq!(admin.records(10).await.unwrap().iter().map(|record| record.events).collect::<Vec<_>>(), [1]);
    assert!(log.renew().await.unwrap().1 > 0, "the renewal reports the operation");

    until("the event is deleted", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 1).await;
    assert_eq!(admin.status().await.unwrap()[0].retry, 1);
}

/// A dead event and the many events behind it move to bin -1 in batches. A new stream does not get them, and they are
/// deleted after a successful retry.
async fn held_events_move_out_of_their_bin(version: PgVersion) {
    const HELD: usize = 250;
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;

    db.sql(&format!(
        "INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type, payload)
         SELECT 0, 'order', CASE WHEN g <= {HELD} THEN 'held' ELSE 'other' END, 't', to_json(g)
         FROM generate_series(1, {HELD} + 10) g"
    ))
    .await;

    let page = page(&log).await;
    let state = |n| if n == 0 { HeldState::Dead } else { HeldState::Waiting };
    let held = page.events[..HELD].iter().enumerate().map(|(n, event)| HeldChange::new(event.clone(), state(n)));
    log.record(&Changes { held: held.collect(), ..published(&page) }).await.unwrap();
    until("the bin is emptied", async || db.rows(0).await == 0).await;
    assert_eq!(db.rows(-1).await, HELD as i64);

    let late = db.stream("late");
    acquire(&late).await;
    db.insert_into(1).await;
    assert_eq!(drain(&late, 10).await.len(), 10, "a new stream starts after the held events");
    let count_traces = "SELECT count(*) FROM postbox.outbox o, postbox.trace(o.event_id) t WHERE o.bin = -1 AND ";
    assert_eq!(
        db.one::<i64>(&format!("{count_traces} t.stream = 'main' AND t.state IN ('dead', 'waiting')")).await,
        HELD as i64
    );
    assert_eq!(
        db.one::<i64>(&format!("{count_traces} t.stream <> 'main'")).await,
        0,
        "the new stream has no trace of the held events"
    );

    let retry = admin_operations::operation(Verb::Retry, Selection::default());
    let retried = admin_operations::execute(&admin_operations::admin_of(&db.url), &retry).await;
    assert_eq!(retried.events, 1);

    let query = HeldQuery { limit: LIMIT, open: vec![page.events[0].key()], skip: vec![] };
    let again = log.held(&query).await.unwrap().events;
    let payloads = |events: &[Event]| events.iter().map(|e| e.payload().unwrap().to_vec()).collect::<Vec<_>>();
    let events: Vec<Event> = again.into_iter().map(|held| held.event).collect();
    assert_eq!(payloads(&events), payloads(&page.events[..HELD]));

    let held = events.into_iter().map(|event| HeldChange::new(event, HeldState::Done)).collect();
    log.record(&Changes { mark: None, events: 0, max_id: 0, sent: None, held }).await.unwrap();
    until("the events are deleted", async || db.rows(-1).await == 0).await;
    until("their held rows are deleted", async || db.one::<i64>("SELECT count(*) FROM postbox.held").await == 0).await;
}
