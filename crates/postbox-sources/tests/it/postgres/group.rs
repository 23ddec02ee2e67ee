//! The relays of one stream, each as a process would have it, and how a stream is divided anew.

use super::{Db, LIMIT, SECOND, on_installed_and_18, published, until};
use postbox_engine::{Log, SourceErrorKind, View};
use postbox_sources::postgres::{PostgresGroup, PostgresLog, PostgresOptions, reshard};
use postbox_testkit::services::{PgVersion, Postgres};

on_installed_and_18! {
    relays_see_each_other_and_who_owns_what
    another_number_of_shards_than_configured_is_refused
    a_shard_without_events_keeps_no_bin
    a_shard_without_events_follows_what_the_others_pass
    a_window_half_way_is_divided_where_it_stands
    two_that_begin_a_stream_at_once_agree
    a_new_stream_begins_where_it_is_told
}

fn group(db: &Db, relay: &str, shards: Option<u16>) -> PostgresGroup {
    PostgresGroup::new(PostgresOptions { relay: relay.into(), ttl: crate::LONG_LEASE, ..db.options() }, shards)
}

async fn relays_see_each_other_and_who_owns_what(version: PgVersion) {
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
    assert_eq!((view.owners, view.relays, view.me), (vec![None; 3], 1, 0), "left at once");
    drop(two);
    let three = group(&db, "three", None);
    until("one that died counts no more", async || three.look().await.unwrap().relays <= 1).await;
}

/// `postbox status` walks through all that a shard has not passed, whosever it is.
async fn a_shard_without_events_follows_what_the_others_pass(version: PgVersion) {
    let db = Db::new(version).await;
    let group = group(&db, "one", Some(2));
    group.look().await.unwrap();
    let busy: i32 = db.one("SELECT postbox.slot('order', '0') % 2").await;
    let [busy, quiet] = [busy, 1 - busy].map(|shard| group.log(u16::try_from(shard).unwrap(), 2, 2_000));
    super::acquire(&busy).await;
    super::acquire(&quiet).await;
    let last = "SELECT max(id_floor) > 100000 FROM postbox.cursor c WHERE shard <> postbox.slot('order', '0') % 2";
    let others_write = async {
        loop {
            db.insert(900, 1).await; // few enough for a look
            super::drain(&busy, 900).await;
        }
    };
    let follows = super::relayed_until("the quiet shard has moved", &quiet, async || db.one::<bool>(last).await);
    tokio::select! {
        () = others_write => {}
        () = follows => {}
    }
}

/// Whichever shard is served when: none misses what committed after the beginning, also of a transaction that ran then.
async fn a_new_stream_begins_where_it_is_told(version: PgVersion) {
    let db = Db::new(version).await;
    let main = db.log();
    super::acquire(&main).await;
    db.insert(10, 5).await;
    super::drain(&main, 10).await;
    let slow = PostgresLog::new(PostgresOptions { stream: "slow".into(), ..db.options() });
    super::acquire(&slow).await; // it wrote later, and has passed nothing
    db.sql("UPDATE postbox.cursor SET at = at - CASE stream WHEN 'slow' THEN interval '25 hours' ELSE interval '2 days' END").await;
    let other = super::client(&db.url).await;
    other.batch_execute("BEGIN; INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'open', 'placed')").await.unwrap();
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
                "SELECT array_agg(id ORDER BY id) FROM postbox.outbox WHERE postbox.slot(aggregate_type, aggregate_id) % 2 = {shard} AND ({expected})"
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
            "SELECT count(*) FROM postbox.outbox o, postbox.trace(o.event_id) t WHERE t.stream = '{name}' \
             AND (t.state = 'skipped' AND t.attempts = 0 AND t.published_at IS NULL) <> NOT ({expected})"
        );
        assert_eq!(db.one::<i64>(&skipped).await, 0, "trace tells what stream {name} left out");
    }
}

async fn another_number_of_shards_than_configured_is_refused(version: PgVersion) {
    let db = Db::new(version).await;
    let two = group(&db, "one", Some(2));
    two.look().await.unwrap();
    let error = group(&db, "two", Some(4)).look().await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused);
    assert!(error.message.contains("postbox reshard main 4"), "{error}");
    assert_eq!(group(&db, "three", None).look().await.unwrap().owners.len(), 2, "as it is");
}

/// One aggregate writes, so one of the shards gets nothing: retention waits for its word all the same.
async fn a_shard_without_events_keeps_no_bin(version: PgVersion) {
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
async fn a_window_half_way_is_divided_where_it_stands(version: PgVersion) {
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
        let mine = format!(
            "SELECT count(*) FROM postbox.outbox WHERE postbox.slot(aggregate_type, aggregate_id) % 4 = {shard} AND id > {}",
            ids.iter().max().unwrap()
        );
        rest.extend(super::drain(&log, usize::try_from(db.one::<i64>(&mine).await).unwrap()).await);
    }
    assert_eq!(rest.len(), left, "none twice");
    ids.extend(rest);
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 3_000, "and none left out");
}

async fn two_that_begin_a_stream_at_once_agree(version: PgVersion) {
    let db = Db::new(version).await;
    let (one, four) = (group(&db, "one", None), group(&db, "four", Some(4)));
    let (_, refused) = tokio::join!(one.look(), four.look());
    let rows: i64 =
        db.one("SELECT count(*) FROM postbox.lease WHERE shards = (SELECT count(*) FROM postbox.lease)").await;
    assert!(rows == 4 || (rows == 1 && refused.is_err()), "{rows} rows agree");
    let living: i64 = db.one("SELECT count(*) FROM postbox.relay").await;
    assert_eq!(living, if rows == 4 { 2 } else { 1 }, "who is refused does not count as living");
}

/// Each of them stands where it was served last.
#[tokio::test]
async fn shards_read_what_piled_up_while_no_relay_worked_together() {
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
    let written = "SELECT array_agg((SELECT count(*) FROM postbox.outbox WHERE postbox.slot(aggregate_type, aggregate_id) % 4 = n) ORDER BY n) \
                   FROM generate_series(0, 3) n";
    let mut served = [0; 4];
    for (shard, served) in served.iter_mut().enumerate() {
        db.insert(40, 40).await;
        *served = db.one::<Vec<i64>>(written).await[shard];
        Box::pin(serve(shard, usize::try_from(*served).unwrap())).await;
    }
    let later = format!("SELECT 'order', g::text, 'placed' FROM generate_series(1, {EVENTS}) g");
    let reads = "SELECT sum(idx_tup_fetch)::bigint FROM pg_stat_user_tables WHERE relname LIKE 'outbox%'";
    let readers = "SELECT count(*) = 0 FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'postbox reader'";
    db.sql(&format!("INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) {later}")).await;
    let all = db.one::<Vec<i64>>(written).await;
    let left: Vec<usize> =
        all.iter().zip(&served).map(|(all, served)| usize::try_from(all - served).unwrap()).collect();
    db.sql("SELECT pg_stat_force_next_flush()").await; // of what this connection has read itself
    let before: i64 = db.one(reads).await;
    // Readers wait only a second for each other, so the clock is frozen. A running blocking task keeps tokio from advancing it.
    let (frozen, thaw) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || thaw.recv_timeout(super::DEADLINE));
    tokio::time::pause();
    Box::pin(async { tokio::join!(serve(0, left[0]), serve(1, left[1]), serve(2, left[2]), serve(3, left[3])) }).await;
    tokio::time::resume();
    drop(frozen);
    until("the readers have ended, and told what they read", async || db.one::<bool>(readers).await).await;
    let read = db.one::<i64>(reads).await - before;
    assert!(read < 2 * i64::from(EVENTS), "{read} rows were read for {EVENTS} events");
}
