//! Several relays and shards of one stream: membership, start positions, resharding and shared reads.
//!
//! Each [`PostgresGroup`] stands for one relay process. Its `look` sends a heartbeat and returns the shards' owners.

use super::{Db, LIMIT, SECOND, on_installed_and_18, published, until};
use postbox_engine::{Log, SourceErrorKind, View};
use postbox_sources::postgres::{PostgresGroup, PostgresLog, PostgresOptions, reshard};
use postbox_testkit::services::{PgVersion, Postgres};

on_installed_and_18! {
    relays_see_each_other_and_the_shard_owners
    another_number_of_shards_than_configured_is_refused
    an_idle_shard_does_not_block_retention
    an_idle_shard_advances_its_cursor
    resharding_resumes_inside_a_window
    concurrent_starts_agree_on_the_shard_count
    a_new_stream_starts_at_begin
}

fn group(db: &Db, relay: &str, shards: Option<u16>) -> PostgresGroup {
    PostgresGroup::new(PostgresOptions { relay: relay.into(), ttl: crate::LONG_LEASE, ..db.options() }, shards)
}

async fn relays_see_each_other_and_the_shard_owners(version: PgVersion) {
    let db = Db::new(version).await;
    let one = group(&db, "one", Some(3));
    // The last step may wait for this relay's heartbeat to expire. An earlier expiry changes none of the views.
    let two = PostgresGroup::new(PostgresOptions { relay: "two".into(), ttl: 3 * SECOND, ..db.options() }, None);

    let view = one.look().await.unwrap();
    assert_eq!((view.owners, view.relays, view.me), (vec![None; 3], 1, 0));
    assert_eq!(two.look().await.unwrap().relays, 2);

    let log = one.log(1, 3, 100);
    super::acquire(&log).await;
    let owners = |view: View| (view.owners, view.me);
    assert_eq!(owners(one.look().await.unwrap()), (vec![None, Some(0), None], 0));
    assert_eq!(owners(two.look().await.unwrap()), (vec![None, Some(0), None], 1));

    log.release().await.unwrap();
    one.leave().await;
    let view = two.look().await.unwrap();
    assert_eq!((view.owners, view.relays, view.me), (vec![None; 3], 1, 0), "a relay that leaves is removed at once");

    drop(two);
    let three = group(&db, "three", None);
    until("the crashed relay's heartbeat expires", async || three.look().await.unwrap().relays <= 1).await;
}

/// `postbox status` scans all events that a shard's cursor has not passed, including those of other shards.
async fn an_idle_shard_advances_its_cursor(version: PgVersion) {
    let db = Db::new(version).await;
    let group = group(&db, "one", Some(2));
    group.look().await.unwrap();
    let busy: i32 = db.one("SELECT postbox.slot('order', '0') % 2").await;
    let [busy, quiet] = [busy, 1 - busy].map(|shard| group.log(u16::try_from(shard).unwrap(), 2, 2_000));
    super::acquire(&busy).await;
    super::acquire(&quiet).await;

    let has_advanced =
        "SELECT max(id_floor) > 100000 FROM postbox.cursor c WHERE shard <> postbox.slot('order', '0') % 2";
    let others_write = async {
        loop {
            db.insert(900, 1).await; // few enough for one poll
            super::drain(&busy, 900).await;
        }
    };
    let follows =
        super::relayed_until("the quiet shard has moved", &quiet, async || db.one::<bool>(has_advanced).await);
    tokio::select! {
        () = others_write => {}
        () = follows => {}
    }
}

/// However late a shard starts, it gets every event that committed after `begin`, even from a transaction open back then.
async fn a_new_stream_starts_at_begin(version: PgVersion) {
    let db = Db::new(version).await;
    let main = db.log();
    super::acquire(&main).await;
    db.insert(10, 5).await;
    super::drain(&main, 10).await;

    let slow = PostgresLog::new(PostgresOptions { stream: "slow".into(), ..db.options() });
    super::acquire(&slow).await; // its cursor row is newer, but has passed no event
    db.sql(
        "UPDATE postbox.cursor
         SET at = at - CASE stream WHEN 'slow' THEN interval '25 hours' ELSE interval '2 days' END",
    )
    .await;

    let other = super::client(&db.url).await;
    other
        .batch_execute(
            "BEGIN;
             INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
             VALUES ('order', 'open', 'placed')",
        )
        .await
        .unwrap();
    db.insert(20, 5).await;

    let streams = [
        ("all", None, "true"),
        ("day", Some(86_400 * SECOND), "id > 10"),
        ("now", Some(std::time::Duration::ZERO), "id = 11 OR id > 31"),
    ];
    let streams = streams.map(|(name, begin, expected)| {
        let options = PostgresOptions { stream: name.into(), begin, ..db.options() };
        (PostgresGroup::new(options, Some(2)), name, expected)
    });
    for (group, ..) in &streams {
        group.look().await.unwrap();
    }

    db.insert(3, 3).await;
    other.batch_execute("COMMIT").await.unwrap();

    for (group, name, expected) in &streams {
        for shard in 0..2 {
            let sql = format!(
                "SELECT array_agg(id ORDER BY id)
                 FROM postbox.outbox
                 WHERE postbox.slot(aggregate_type, aggregate_id) % 2 = {shard} AND ({expected})"
            );
            let expected: Vec<i64> = db.one(&sql).await;
            let log = group.log(shard, 2, 100);
            super::acquire(&log).await;
            let mut seen = super::drain(&log, expected.len()).await;
            seen.sort_unstable();
            assert_eq!(seen, expected, "stream {name}, shard {shard}");
            log.release().await.unwrap();
        }

        let skipped = format!(
            "SELECT count(*)
             FROM postbox.outbox o, postbox.trace(o.event_id) t
             WHERE t.stream = '{name}' AND (t.state = 'skipped' AND t.attempts = 0
               AND t.published_at IS NULL) <> NOT ({expected})"
        );
        assert_eq!(db.one::<i64>(&skipped).await, 0, "trace reports the events that stream {name} skipped");
    }
}

async fn another_number_of_shards_than_configured_is_refused(version: PgVersion) {
    let db = Db::new(version).await;
    let two = group(&db, "one", Some(2));
    two.look().await.unwrap();

    let error = group(&db, "two", Some(4)).look().await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused);
    assert!(error.message.contains("postbox reshard main 4"), "{error}");
    assert_eq!(
        group(&db, "three", None).look().await.unwrap().owners.len(),
        2,
        "the default is the stored number of shards"
    );
}

/// Only one shard gets events, but retention waits for the cursors of all shards.
async fn an_idle_shard_does_not_block_retention(version: PgVersion) {
    // Retention waits for every open transaction of the server, so the test has its own.
    let server = Postgres::start(version).unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let options = PostgresOptions { retention: SECOND, ..db.options() };
    let group = PostgresGroup::new(options, Some(4));
    group.look().await.unwrap();
    db.insert(20, 1).await;

    for shard in 0..4 {
        let log = group.log(shard, 4, 100);
        super::acquire(&log).await;
        tokio::spawn(async move {
            while let Ok(page) = log.read(LIMIT).await {
                log.record(&published(&page)).await.unwrap();
            }
        });
    }

    let left = "SELECT count(*) FROM postbox.outbox";
    until("the bin is emptied", async || db.one::<i64>(left).await == 0).await;
}

/// A large window is open, and a part of it is published.
async fn resharding_resumes_inside_a_window(version: PgVersion) {
    let db = Db::new(version).await;
    db.insert(3_000, 50).await;
    let log = db.log();
    super::acquire(&log).await;
    let mut ids = super::drain(&log, 1_000).await;
    log.release().await.unwrap();
    assert!(ids.len() < 3_000);

    assert_eq!(reshard::reshard(&db.url, "postbox", "main", 4, |_| ()).await.unwrap(), 1);

    let group = PostgresGroup::new(db.options(), None);
    let left = 3_000 - ids.len();
    let mut rest = Vec::new();
    for shard in 0..4 {
        let log = group.log(shard, 4, 2_000);
        super::acquire(&log).await;
        let count_remaining = format!(
            "SELECT count(*)
             FROM postbox.outbox
             WHERE postbox.slot(aggregate_type, aggregate_id) % 4 = {shard} AND id > {}",
            ids.iter().max().unwrap()
        );
        rest.extend(super::drain(&log, usize::try_from(db.one::<i64>(&count_remaining).await).unwrap()).await);
    }

    assert_eq!(rest.len(), left, "no event is duplicated");
    ids.extend(rest);
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 3_000, "no event is missing");
}

async fn concurrent_starts_agree_on_the_shard_count(version: PgVersion) {
    let db = Db::new(version).await;
    let one = group(&db, "one", None);
    let four = group(&db, "four", Some(4));

    let (_, refused) = tokio::join!(one.look(), four.look());
    let rows: i64 =
        db.one("SELECT count(*) FROM postbox.lease WHERE shards = (SELECT count(*) FROM postbox.lease)").await;
    assert!(rows == 4 || (rows == 1 && refused.is_err()), "{rows} rows agree");

    let live_relays: i64 = db.one("SELECT count(*) FROM postbox.relay").await;
    assert_eq!(live_relays, if rows == 4 { 2 } else { 1 }, "a refused relay is not registered");
}

/// The shards start from different cursor positions.
#[tokio::test]
async fn shards_share_the_read_of_a_backlog() {
    for version in PgVersion::tested().filter(|version| *version != PgVersion::V14) {
        Box::pin(read_a_backlog_together(version)).await;
    }
}

async fn read_a_backlog_together(version: PgVersion) {
    const EVENTS: u32 = 120_000;
    let db = Db::new(version).await;
    let group = group(&db, "one", Some(4));
    group.look().await.unwrap();

    let serve = async |shard: usize, events: usize| {
        let log = group.log(u16::try_from(shard).unwrap(), 4, 2_000);
        super::acquire(&log).await;
        super::drain(&log, events).await;
        log.release().await.unwrap();
    };
    let written = "SELECT array_agg((SELECT count(*) FROM postbox.outbox
                     WHERE postbox.slot(aggregate_type, aggregate_id) % 4 = n) ORDER BY n)
                   FROM generate_series(0, 3) n";

    let mut served = [0; 4];
    for (shard, served) in served.iter_mut().enumerate() {
        db.insert(40, 40).await;
        *served = db.one::<Vec<i64>>(written).await[shard];
        Box::pin(serve(shard, usize::try_from(*served).unwrap())).await;
    }

    let later = format!("SELECT 'order', g::text, 'placed' FROM generate_series(1, {EVENTS}) g");
    let reads = "SELECT sum(idx_tup_fetch)::bigint FROM pg_stat_user_tables WHERE relname LIKE 'outbox%'";
    let readers = "SELECT count(*) = 0
                   FROM pg_stat_activity
                   WHERE datname = current_database() AND application_name = 'postbox reader'";
    db.sql(&format!("INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) {later}")).await;
    let all = db.one::<Vec<i64>>(written).await;
    let left: Vec<usize> =
        all.iter().zip(&served).map(|(all, served)| usize::try_from(all - served).unwrap()).collect();
    db.sql("SELECT pg_stat_force_next_flush()").await; // so that `before` includes this connection's own reads
    let before: i64 = db.one(reads).await;

    // Readers wait only a second for each other, so the clock is frozen. A running blocking task keeps tokio from advancing it.
    let (frozen, thaw) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || thaw.recv_timeout(super::DEADLINE));
    tokio::time::pause();
    Box::pin(async { tokio::join!(serve(0, left[0]), serve(1, left[1]), serve(2, left[2]), serve(3, left[3])) }).await;
    tokio::time::resume();
    drop(frozen);

    until("the readers have exited and flushed their statistics", async || db.one::<bool>(readers).await).await;
    let read = db.one::<i64>(reads).await - before;
    assert!(read < 2 * i64::from(EVENTS), "{read} rows were read for {EVENTS} events");
}
