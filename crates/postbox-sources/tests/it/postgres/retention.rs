//! Bins are emptied when every stream has passed them, and what is held stays; never sooner, and nobody waits.
//! Each test has a server of its own: transactions of other databases hold a snapshot's xmin back, too.

use super::{Db, LIMIT, SECOND, acquire, client, drain, in_time, on_installed_and_18, page, published, until};
use crate::admin_operations;
use postbox_engine::{Changes, Event, HeldChange, HeldQuery, HeldState, Log, LogPage};
use postbox_sources::acts::{Selection, Verb};
use postbox_sources::postgres::{Mark, PostgresLog, PostgresOptions, admin, migrate};
use postbox_testkit::services::{PgVersion, Postgres};
use std::collections::BTreeMap;
use std::time::Duration;

on_installed_and_18! {
    what_committed_after_a_long_time_is_not_passed_by_older_rows
    rows_of_another_cluster_pass_nothing
    what_was_held_is_told_rightly_as_long_as_it_is_there
    a_bin_is_looked_at_again_under_its_lock
    a_bin_goes_when_all_have_passed_it_and_leaves_what_is_held
    what_is_held_keeps_no_bin_and_goes_when_somebody_decides
    a_dead_event_is_given_up_in_its_time_and_that_is_told
    a_relay_away_for_rounds_of_the_ring_finds_everything
    the_ring_turns_by_the_configured_retention_and_a_change_empties_nothing_too_early
    a_bins_age_is_not_what_its_writer_says
    what_was_held_stays_a_retention_after_its_end
    the_cursor_is_thinned_out_and_still_tells_when
    a_long_history_of_the_cursor_goes_in_time
    what_is_to_go_once_more_is_kept_until_it_went_or_is_given_up
}

impl Db {
    /// Ten events in a bin of the test's choice, whatever the time: a clock of its own.
    async fn insert_into(&self, bin: i16) {
        self.sql(&format!(
            "INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type) SELECT {bin}, 'order', (g % 3)::text, 't' FROM generate_series(1, 10) g"
        ))
        .await;
    }

    async fn rows(&self, bin: i16) -> i64 {
        self.one(&format!("SELECT count(*) FROM postbox.outbox WHERE bin = {bin}")).await
    }

    fn stream(&self, name: &str) -> PostgresLog {
        let mut options = self.options();
        (options.stream, options.retention) = (name.into(), SECOND);
        PostgresLog::new(options)
    }
}

impl Db {
    /// The keeper has looked at all bins once more: what it does last is to remove a row like this.
    pub(super) async fn keeper_has_looked(&self) {
        for _ in 0..2 {
            self.sql(
                "INSERT INTO postbox.held (stream, shard, id, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, attempts, relay, changed_at) \
                 VALUES ('main', 0, 0, 0, '', '', postbox.uuid7(), '', now(), 'done', 1, '', now() - interval '1 hour')",
            )
            .await;
            until("it was removed", async || {
                self.one::<i64>("SELECT count(*) FROM postbox.held WHERE id = 0").await == 0
            })
            .await;
        }
    }
}

/// A transaction open for longer than the retention, its event not read yet: rows of the cursor that are newer than its
/// id are old by then, and have not passed it.
async fn what_committed_after_a_long_time_is_not_passed_by_older_rows(version: PgVersion) {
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
    db.keeper_has_looked().await;
    assert_eq!(db.rows(0).await, 1, "nobody has passed it");
    assert_eq!(drain(&log, 1).await.len(), 1);
    until("then it goes", async || db.rows(0).await == 0).await;
}

/// A stream that has not passed it keeps an event that was held for a while and published then.
async fn what_was_held_is_told_rightly_as_long_as_it_is_there(version: PgVersion) {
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
    db.keeper_has_looked().await;
    let told = "SELECT attempts FROM postbox.outbox o, postbox.trace(o.event_id) WHERE o.id = 2 AND stream = 'main' AND state = 'published'";
    assert_eq!(db.one::<i32>(told).await, 4);
}

/// After a restore the cursor has rows that count in another server's transaction ids.
async fn rows_of_another_cluster_pass_nothing(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;
    db.insert_into(0).await;
    // One row of each generation, old and with greater ids; the present one's has not passed the events either.
    db.sql(
        "INSERT INTO postbox.cursor (xid, stream, shard, epoch, since, events, relay, system_id, database, generation, at) \
         SELECT '9999999999', stream, shard, epoch, CASE WHEN g = generation THEN since ELSE '9999999999:9999999999:' END, 0, relay, system_id, database, g, \
         now() - interval '1 hour' + g * interval '1 minute' FROM (SELECT * FROM postbox.cursor ORDER BY seq LIMIT 1) c, generate_series(generation - 1, generation) g",
    )
    .await;
    db.keeper_has_looked().await;
    assert_eq!(db.rows(0).await, 10);
}

/// What changes between the look without the lock and the lock must count. Here it is the retention that does.
async fn a_bin_is_looked_at_again_under_its_lock(version: PgVersion) {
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

async fn a_bin_goes_when_all_have_passed_it_and_leaves_what_is_held(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let (main, audit) = (db.stream("main"), db.stream("audit"));
    acquire(&main).await;
    acquire(&audit).await;
    db.insert_into(0).await;
    drain(&main, 10).await;
    drain(&audit, 10).await;
    audit.release().await.unwrap();
    db.insert_into(1).await;
    let page = page(&main).await;
    let held = |state| HeldChange {
        failing: Duration::ZERO,
        event: page.events[0].clone(),
        state,
        attempts: 1,
        due: Duration::from_secs(3600),
        error: None,
        sent: None,
        act: 0,
    };
    main.record(&Changes { held: vec![held(HeldState::Retry)], ..published(&page) }).await.unwrap();
    db.insert_into(2).await;
    drain(&main, 10).await;

    let dump = client(&db.url).await; // what pg_dump holds: a lock that TRUNCATE must not queue behind
    dump.batch_execute("BEGIN; SELECT count(*) FROM postbox.outbox_0").await.unwrap();
    let refused = "SELECT xact_rollback FROM pg_stat_database WHERE datname = current_database()";
    let before: i64 = db.one(refused).await;
    until("the bin was tried twice", async || db.one::<i64>(refused).await >= before + 2).await;
    let waiting: i64 = db.one("SELECT count(*) FROM pg_locks WHERE NOT granted").await;
    assert_eq!((db.rows(0).await, waiting), (10, 0), "in use, and nobody waits");
    dump.batch_execute("COMMIT").await.unwrap();
    until("bin 0 is emptied", async || db.rows(0).await == 0).await;
    assert_eq!((db.rows(1).await, db.rows(2).await), (10, 10), "audit has not passed these");

    acquire(&audit).await;
    drain(&audit, 20).await;
    until("both are emptied", async || db.rows(1).await + db.rows(2).await == 0).await;
    assert_eq!(db.rows(-1).await, 1, "what is held stays");
    main.record(&Changes { mark: None, events: 0, max_id: 0, sent: None, held: vec![held(HeldState::Done)] })
        .await
        .unwrap();
    until("then it goes, too", async || db.rows(-1).await == 0).await;
    db.insert(1, 1).await;
    drain(&main, 1).await;
}

async fn a_relay_away_for_rounds_of_the_ring_finds_everything(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let (main, audit) = (db.stream("main"), db.stream("audit"));
    acquire(&main).await;
    main.release().await.unwrap();
    acquire(&audit).await;
    for n in 0..20 {
        db.insert_into(n % 6).await; // more than three rounds
        drain(&audit, 10).await;
    }
    let quiet = tokio::time::timeout(Duration::from_secs(3), audit.read(LIMIT)).await;
    assert!(quiet.is_err(), "longer than the retention, nothing comes: {quiet:?}");
    acquire(&main).await;
    let ids = drain(&main, 200).await;
    assert!(ids.is_sorted_by(|a, b| a < b));
    assert_eq!(ids.len(), 200);
    until("then the ring is emptied", async || {
        db.one::<i64>("SELECT count(*) FROM postbox.outbox WHERE bin < 5").await <= 50
    })
    .await;
}

/// `created_at` is the writer's to choose: what is imported is old, and clocks go wrong. Neither keeps a bin, nor the
/// cursor's rows, nor takes one away that still tells something.
async fn a_bins_age_is_not_what_its_writer_says(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;
    let write = async |bin: i16, at: &str| {
        db.sql(&format!(
            "INSERT INTO postbox.outbox (bin, created_at, aggregate_type, aggregate_id, event_type) VALUES ({bin}, '{at}', 'order', '1', 't')"
        ))
        .await;
        page(&log).await
    };
    let hold = async |page: &LogPage<Mark>, state| {
        let due = Duration::from_secs(3600);
        let held = vec![HeldChange {
            failing: Duration::ZERO,
            event: page.events[0].clone(),
            state,
            attempts: 1,
            due,
            error: None,
            sent: None,
            act: 0,
        }];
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
    db.sql(&format!("INSERT INTO postbox.cursor ({columns}) SELECT {columns} FROM (SELECT * FROM postbox.cursor ORDER BY seq DESC LIMIT 1) c, generate_series(1, 150)")).await;
    until("the bin of the future is emptied", async || db.rows(0).await == 0).await;
    // A row that goes with those of the cursor, when all of them are old enough.
    db.sql("INSERT INTO postbox.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, attempts, due_at, error, relay, sent_at, held_at) \
            SELECT stream, 0, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, 'done', 1, NULL, NULL, relay, held_at, \
            clock_timestamp() + interval '2 s' FROM postbox.held").await;
    until("the cursor was looked at", async || db.one::<i64>("SELECT count(*) FROM postbox.held").await <= 1).await;
    let rows = "SELECT count(*) FROM postbox.cursor";
    assert!(db.one::<i64>(rows).await > 150, "they tell when the oldest event was passed, and all after it");

    let page = write(3, "0001-01-01").await;
    hold(&page, HeldState::Retry).await;
    dump.batch_execute("COMMIT").await.unwrap();
    until("the cursor's rows that are older than all events go", async || db.one::<i64>(rows).await <= 101).await;
    assert_eq!(
        (db.rows(1).await, db.rows(3).await + db.rows(-1).await),
        (0, 2),
        "held events keep no row of the cursor"
    );
}

/// One row a second tells well enough, after a while, when an event was published.
async fn the_cursor_is_thinned_out_and_still_tells_when(version: PgVersion) {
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
        "the newest says where reading goes on"
    );
    let lost =
        "SELECT count(*) FROM postbox.outbox o, LATERAL postbox.trace(o.event_id) t WHERE t.state <> 'published'";
    assert_eq!(db.one::<i64>(lost).await, 0);
}

/// Writes and publishes without pause, and sees to it that no event goes sooner than it may.
struct Ring {
    db: Db,
    log: PostgresLog,
    /// When each event that is still there was passed, by the server's clock.
    passed: BTreeMap<i64, f64>,
    newest: i64,
    /// Seconds that events must stay now.
    kept: f64,
}

impl Ring {
    /// One event more.
    async fn turn(&mut self) {
        self.db.insert(1, 1).await;
        self.pass(1).await;
    }

    async fn pass(&mut self, events: usize) {
        for id in drain(&self.log, events).await {
            let sql = "SELECT extract(epoch FROM at)::float8 FROM postbox.cursor ORDER BY seq DESC LIMIT 1";
            self.passed.insert(id, self.db.one(sql).await);
            self.newest = id;
        }
        // On a slow machine none may be left.
        let left: Vec<i64> = self.db.one("SELECT coalesce(array_agg(id ORDER BY id), '{}') FROM postbox.outbox").await;
        let now: f64 = self.db.one("SELECT extract(epoch FROM clock_timestamp())::float8").await;
        let kept = self.kept;
        self.passed.retain(|id, at| {
            let stays = left.binary_search(id).is_ok();
            assert!(stays || now - *at >= kept, "event {id} went {} s after it was passed, not {kept} s", now - *at);
            stays
        });
    }

    /// Goes on until all events up to now are gone.
    async fn round(&mut self) {
        let last = self.newest;
        in_time("a round of the ring", async {
            while self.passed.range(..=last).next().is_some() {
                self.turn().await;
            }
        })
        .await;
    }

    async fn migrate(&mut self, seconds: u32) {
        assert!(migrate::migrate(&mut self.db.client, "postbox", SECOND * seconds).await.unwrap().retention_changed);
        // What the relay had begun by the old retention.
        let active = "SELECT count(*) FROM pg_stat_activity
             WHERE application_name IN ('postbox retention', 'postbox keeper') AND state = 'active'";
        until("retention rests", async || self.db.one::<i64>(active).await == 0).await;
    }

    /// What `check` says about a relay that is configured so.
    async fn wrong(&self, seconds: u32) -> Vec<String> {
        let findings = admin::check(&self.db.url, None, "postbox", SECOND * seconds).await;
        findings.into_iter().filter(|f| !f.ok).map(|f| format!("{} {}", f.what, f.remedy.unwrap_or_default())).collect()
    }
}

/// The function that users have, bins of one second and of two, events in all of them.
async fn the_ring_turns_by_the_configured_retention_and_a_change_empties_nothing_too_early(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND * 2).await;
    let mut options = db.options();
    options.retention = SECOND * 2;
    let log = PostgresLog::new(options);
    acquire(&log).await;
    let old = client(&db.url).await; // a transaction from before the change: its id, and the bin that it writes to
    let mut ring = Ring { db, log, passed: BTreeMap::new(), newest: 0, kept: 2.0 };
    ring.turn().await;
    ring.round().await;
    let bins: i64 = ring.db.one("SELECT count(DISTINCT bin) FROM postbox.outbox").await;
    assert!(bins > 1, "the bins take a second each, not 42 hours");
    assert_eq!(ring.wrong(2).await, [""; 0]);

    old.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.unwrap();
    ring.turn().await;
    ring.migrate(5).await;
    let [wrong] = &ring.wrong(2).await[..] else { panic!("one thing is wrong") };
    assert!(
        wrong.contains("source.retention is 2 s") && wrong.contains("with 5 s") && wrong.contains("postbox migrate"),
        "{wrong}"
    );
    assert_eq!(ring.wrong(5).await, [""; 0]);
    ring.turn().await;
    ring.kept = 5.0; // although the relay was started with two
    old.batch_execute(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 't'); COMMIT",
    )
    .await
    .unwrap();
    ring.pass(1).await;
    ring.round().await;

    ring.kept = 2.0;
    ring.migrate(2).await;
    ring.round().await;
}

/// Eleven hours of it, a row for each second; and events go beside that.
async fn a_long_history_of_the_cursor_goes_in_time(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;
    db.insert(1, 1).await;
    drain(&log, 1).await;
    log.release().await.unwrap();
    drop(log);
    db.sql(
        "INSERT INTO postbox.cursor (stream, shard, epoch, since, max_id, id_floor, events, relay, system_id, database, generation, at) \
         SELECT stream, shard, epoch, since, max_id, id_floor, 0, relay, system_id, database, generation, now() - interval '1 day' + g * interval '1 second' \
         FROM (SELECT * FROM postbox.cursor ORDER BY seq DESC LIMIT 1) c, generate_series(1, 40000) g",
    )
    .await;
    let log = db.stream("main");
    acquire(&log).await;
    let count = async |table: &str| db.one::<i64>(&format!("SELECT count(*) FROM postbox.{table}")).await;
    until("all but the newest hundred rows are gone", async || count("cursor").await < 200).await;
    until("the event, too", async || count("outbox").await == 0).await;
}

async fn what_is_to_go_once_more_is_kept_until_it_went_or_is_given_up(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;
    let reader = client(&db.url).await;
    reader.batch_execute("BEGIN; SELECT count(*) FROM postbox.outbox").await.unwrap(); // no bin is emptied beside it
    db.insert_into(0).await;
    db.insert_into(1).await;
    drain(&log, 20).await;
    let admin = admin_operations::admin_of(&db.url);
    let one = db.one::<String>("SELECT event_id::text FROM postbox.outbox_0 LIMIT 1").await;
    let selection = Selection { events: vec![one.parse().unwrap()], ..Selection::default() };
    assert_eq!(
        admin_operations::done(&admin, &admin_operations::an_act(Verb::Replay, selection.clone())).await.events,
        1
    );
    reader.batch_execute("COMMIT").await.unwrap();
    until("both bins are emptied", async || db.rows(0).await + db.rows(1).await == 0).await;
    db.keeper_has_looked().await;
    assert_eq!(db.rows(-1).await, 1);
    let states = vec!["replay".into()];
    assert_eq!(
        admin_operations::done(&admin, &admin_operations::an_act(Verb::Discard, Selection { states, ..selection }))
            .await
            .events,
        1
    );
    until("then it goes, too", async || db.rows(-1).await == 0).await;
}

/// Whenever it was written: who had it sent at last may look at it as long as at any other.
async fn what_was_held_stays_a_retention_after_its_end(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", 3_600 * SECOND).await;
    let log = db.stream("main"); // looks often, and keeps events as long as the schema says
    acquire(&log).await;
    db.insert_into(0).await;
    let page = page(&log).await;
    let held = (0..3).map(|n| HeldChange::new(page.events[n].clone(), HeldState::Dead));
    log.record(&Changes { held: held.collect(), ..published(&page) }).await.unwrap();
    db.insert_into(1).await;
    drain(&log, 10).await;
    let ended = "UPDATE postbox.held h SET state = 'done', changed_at = clock_timestamp() - n * interval '45 minutes' \
                 FROM (SELECT id, row_number() OVER (ORDER BY id) AS n FROM postbox.held) o WHERE h.id = o.id AND n < 3";
    db.sql(&format!("{ended}; UPDATE postbox.cursor SET at = at - interval '1 hour'")).await;
    until("two leave the bin", async || db.rows(-1).await == 2).await;
    db.keeper_has_looked().await;
    assert_eq!(db.rows(0).await, 8, "a dump that is older than this, and that locks the bin yet, finds all there");
    db.sql("UPDATE postbox.cursor SET at = at - interval '1 hour'").await;
    until("the bin is emptied", async || db.rows(0).await == 0).await;
    assert_eq!(db.rows(-1).await, 2);
}

/// Only what is dead, and only after so long; by the relay, which says so.
async fn a_dead_event_is_given_up_in_its_time_and_that_is_told(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = PostgresLog::new(PostgresOptions { retention: SECOND, dead_retention: Some(SECOND * 3), ..db.options() });
    acquire(&log).await;
    db.insert(2, 2).await;
    let page = page(&log).await;
    let held = |n: usize, state| HeldChange { due: SECOND * 3600, ..HeldChange::new(page.events[n].clone(), state) };
    let held = vec![held(0, HeldState::Dead), held(1, HeldState::Retry)];
    log.record(&Changes { held, ..published(&page) }).await.unwrap();
    let (admin, id) =
        (admin_operations::admin_of(&db.url), uuid::Uuid::from_bytes(page.events[0].event_id()).to_string());
    until("it is given up", async || admin.trace(&id).await.unwrap()[0].state == "discarded").await;
    let waited =
        "SELECT extract(epoch FROM max(changed_at - held_at))::float8 FROM postbox.held WHERE state = 'discarded'";
    assert!(db.one::<f64>(waited).await >= 3.0);
    let told = admin.trace(&id).await.unwrap().remove(0).operator.unwrap();
    assert!(told.starts_with("discard by relay postbox: ") && told.contains("source.dead_retention"), "{told}");
    assert_eq!(admin.records(10).await.unwrap().iter().map(|record| record.events).collect::<Vec<_>>(), [1]);
    assert!(log.renew().await.unwrap().1 > 0, "the relay learns of it");
    until("and goes", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 1).await;
    assert_eq!(admin.status().await.unwrap()[0].retry, 1);
}

/// A dead event with many behind it: they leave the ring in pieces, nobody else gets them, and they go when they are sent again.
async fn what_is_held_keeps_no_bin_and_goes_when_somebody_decides(version: PgVersion) {
    const HELD: usize = 250;
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = db.stream("main");
    acquire(&log).await;
    db.sql(&format!(
        "INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type, payload) \
         SELECT 0, 'order', CASE WHEN g <= {HELD} THEN 'held' ELSE 'other' END, 't', to_json(g) FROM generate_series(1, {HELD} + 10) g"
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
    assert_eq!(drain(&late, 10).await.len(), 10, "a new stream begins behind them");
    let told = "SELECT count(*) FROM postbox.outbox o, postbox.trace(o.event_id) t WHERE o.bin = -1 AND ";
    assert_eq!(
        db.one::<i64>(&format!("{told} t.stream = 'main' AND t.state IN ('dead', 'waiting')")).await,
        HELD as i64
    );
    assert_eq!(
        db.one::<i64>(&format!("{told} t.stream <> 'main'")).await,
        0,
        "nobody can say what became of them there"
    );

    assert_eq!(
        admin_operations::done(
            &admin_operations::admin_of(&db.url),
            &admin_operations::an_act(Verb::Retry, Selection::default())
        )
        .await
        .events,
        1
    );
    let query = HeldQuery { limit: LIMIT, open: vec![page.events[0].key()], skip: vec![] };
    let again = log.held(&query).await.unwrap().events;
    let payloads = |events: &[Event]| events.iter().map(|e| e.payload().unwrap().to_vec()).collect::<Vec<_>>();
    let events: Vec<Event> = again.into_iter().map(|held| held.event).collect();
    assert_eq!(payloads(&events), payloads(&page.events[..HELD]));
    let held = events.into_iter().map(|event| HeldChange::new(event, HeldState::Done)).collect();
    log.record(&Changes { mark: None, events: 0, max_id: 0, sent: None, held }).await.unwrap();
    until("they go", async || db.rows(-1).await == 0).await;
    until("and what told of them", async || db.one::<i64>("SELECT count(*) FROM postbox.held").await == 0).await;
}
