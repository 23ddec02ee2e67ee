//! Retention archives each event completely and once before deleting it, and archived events can be replayed.

use super::{Db, LIMIT, SECOND, acquire, client, drain, on_installed_and_18, page, published, relayed_until, until};
use crate::{admin_operations, archive_event_with_reused_id, archived};
use postbox_engine::{Changes, Event, HeldChange, HeldQuery, HeldState, Log};
use postbox_sources::acts::{Act, Selection, Verb};
use postbox_sources::postgres::{PostgresLog, PostgresOptions, migrate};
use postbox_testkit::services::{PgVersion, Postgres};
use std::path::Path;

on_installed_and_18! {
    deleted_events_are_archived_once
    archived_events_can_be_replayed
    large_events_are_restored_in_small_batches_full_tier
    invalid_utf8_survives_the_archive
    expired_held_events_share_an_archive_file
    an_archive_error_keeps_the_events_and_is_reported
}

fn archiving(db: &Db, stream: &str, folder: &Path) -> PostgresLog {
    let stream = stream.into();
    let archive = Some(folder.into());
    PostgresLog::new(PostgresOptions { stream, archive, retention: SECOND, ..db.options() })
}

async fn deleted_events_are_archived_once(version: PgVersion) {
    const ODD: &str = "{\"a\" : 1.10,\n \"a\":1e400, \"ü\":\"\\u00fc\"}";
    let server = Postgres::start(version).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    db.sql("ALTER TABLE postbox.outbox ADD COLUMN tenant text").await;

    // A relay without an archive must not delete events while another relay of the outbox has one.
    let plain = PostgresOptions { stream: "plain".into(), retention: SECOND, ..db.options() };
    let logs = [archiving(&db, "main", folder.path()), archiving(&db, "audit", folder.path()), PostgresLog::new(plain)];
    for log in &logs {
        acquire(log).await;
    }

    // The lock makes retention retry the partition, which must not archive its events again.
    let dump = client(&db.url).await;
    dump.batch_execute("BEGIN; SELECT count(*) FROM postbox.outbox_0").await.unwrap();
    db.sql(&format!(
        "INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type, payload, payload_binary,
           created_at, tenant)
         SELECT 0, 'order', g::text, 't', CASE g WHEN 2 THEN NULL ELSE '{ODD}'::json END, CASE g
           WHEN 2 THEN '\\x00ff0a'::bytea END, timestamptz '2026-02-01 00:30:00+01' + (g % 2) * interval '1 hour',
           'acme'
         FROM generate_series(1, 2500) g"
    ))
    .await;

    drain(&logs[1], 2500).await;
    drain(&logs[2], 2500).await;
    let page = page(&logs[0]).await;
    let dead = vec![HeldChange::new(page.events[0].clone(), HeldState::Dead)];
    logs[0].record(&Changes { held: dead, ..published(&page) }).await.unwrap();
    drain(&logs[0], 2500 - page.events.len()).await;
    for (log, stream) in logs.iter().zip(["main", "audit", "plain"]) {
        let passed =
            format!("SELECT until IS NULL FROM postbox.cursor WHERE stream = '{stream}' ORDER BY seq DESC LIMIT 1");
        relayed_until("the cursor has passed all events", log, async || db.one(&passed).await).await;
    }

    until("all but the dead event are archived", async || archived(folder.path()).len() == 2499).await;
    dump.batch_execute("COMMIT").await.unwrap();
    until("the bin is emptied", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 1).await;

    for (stream, published) in [("main", 2499), ("audit", 2500)] {
        let selection = Selection { stream: Some(stream.into()), ..Selection::default() };
        let again = Act { archive: Some(folder.path().into()), ..admin_operations::operation(Verb::Replay, selection) };
        let counts = admin_operations::admin_of(&db.url).count(&again, &mut |_| ()).await.unwrap();
        assert_eq!(counts["published"], published, "the retained event is dead in main, but published in audit");
    }

    let discard = admin_operations::operation(Verb::Discard, Selection::default());
    let discarded = admin_operations::execute(&admin_operations::admin_of(&db.url), &discard).await;
    assert_eq!(discarded.events, 1);
    until("the dead event is deleted", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;

    let mut events = archived(folder.path());
    events.sort_by_key(|(_, event)| event["id"].as_i64());
    let ids: Vec<i64> = events.iter().map(|(_, event)| event["id"].as_i64().unwrap()).collect();
    assert_eq!(ids, (1..=2500).collect::<Vec<_>>(), "each event is archived once");
    for (file, event) in &events {
        let is_binary = event["aggregate_id"] == "2";
        let month = if event["id"].as_i64().unwrap() % 2 == 1 { "2026-02/" } else { "2026-01/" };
        assert!(file.starts_with(month), "{file}");
        assert_eq!(event["payload"].as_str(), (!is_binary).then_some(ODD));
        assert_eq!(event["payload_binary"].as_str(), is_binary.then_some("AP8K"));
        assert_eq!((event["tenant"].as_str(), event["headers"].as_object().unwrap().len()), (Some("acme"), 0));
    }
}

/// A replay sends each event once and in order, although the archive has several files and contains duplicates.
async fn archived_events_can_be_replayed(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = archiving(&db, "main", folder.path());
    acquire(&log).await;

    let count = async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await;
    db.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, payload_binary, created_at)
         SELECT 'order', 'a', CASE WHEN g <= 90 THEN 'moved' ELSE 'other' END,
           CASE WHEN g % 2 = 0 THEN '[1 , 1.0]'::json END, CASE WHEN g % 2 = 1 THEN '\\x00ff'::bytea END,
           timestamptz '2026-01-31 12:00:00Z' + (g % 3) * interval '1 day'
         FROM generate_series(1, 100) g",
    )
    .await;

    let before = page(&log).await;
    let dead = vec![HeldChange::new(before.events[0].clone(), HeldState::Dead)];
    log.record(&Changes { held: dead, ..published(&before) }).await.unwrap();
    let admin = admin_operations::admin_of(&db.url);
    assert_eq!(
        admin_operations::execute(&admin, &admin_operations::operation(Verb::Discard, Selection::default()))
            .await
            .events,
        1
    );
    until("all are archived", async || count().await == 0).await;

    let archive_file = std::fs::read_dir(folder.path().join("2026-02")).unwrap().next().unwrap().unwrap().path();
    std::fs::copy(&archive_file, archive_file.display().to_string().replace(".jsonl", "-2.jsonl")).unwrap();
    archive_event_with_reused_id(&archive_file);
    db.sql("ALTER TABLE postbox.outbox ADD COLUMN tenant text NOT NULL DEFAULT 'mine'").await;

    let selection = Selection { event_type: Some("mov*".into()), ..Selection::default() };
    let act = Act { archive: Some(folder.path().into()), ..admin_operations::operation(Verb::Replay, selection) };
    assert_eq!(
        admin.count(&act, &mut |_| ()).await.unwrap().into_iter().collect::<Vec<_>>(),
        [("discarded".into(), 1), ("of an earlier outbox".into(), 1), ("published".into(), 89)]
    );
    assert_eq!(admin_operations::execute(&admin, &act).await.events, 89, "a discarded event is not replayed");

    let again = log.held(&HeldQuery { limit: LIMIT, open: vec![], skip: vec![] }).await.unwrap().events;
    assert_eq!(again.len(), 89);
    for (held, event) in again.iter().zip(&before.events[1..]) {
        let contents = |e: &Event| (e.event_id(), e.payload().map(<[u8]>::to_vec), e.aggregate_id().to_owned());
        assert_eq!(contents(&held.event), contents(event));
        assert_ne!(held.event.replay(), 0, "the event is marked as a replay");
    }

    let late = archiving(&db, "late", folder.path());
    acquire(&late).await;
    db.insert(1, 1).await;
    assert_eq!(drain(&late, 1).await, [101], "a new stream does not read the restored events");

    let other = Act { to: Some("late".into()), ..act.clone() };
    assert_eq!(admin_operations::execute(&admin, &other).await.events, 90);
    let in_main = Selection { stream: Some("main".into()), ..act.selection.clone() };
    let counts = admin.count(&admin_operations::operation(Verb::Replay, in_main), &mut |_| ()).await.unwrap();
    assert_eq!(counts["discarded"], 1, "the event stays discarded in main: {counts:?}");

    let states = vec!["replay".into()];
    let stream = Some("late".into());
    let discard = admin_operations::operation(Verb::Discard, Selection { states, stream, ..Selection::default() });
    assert_eq!(admin_operations::execute(&admin, &discard).await.events, 90);

    drain(&log, 1).await;
    let held = again.into_iter().map(|held| HeldChange::new(held.event, HeldState::Done)).collect();
    log.record(&Changes { mark: None, events: 0, max_id: 0, sent: None, held }).await.unwrap();
    until("the restored events are deleted", async || count().await == 0).await;
    let added = |file: &str| ["-2.jsonl.gz", "-3.jsonl.gz"].iter().any(|end| file.ends_with(end));
    let archived_before = 100 + archived(folder.path()).iter().filter(|(file, _)| added(file)).count();
    assert_eq!(archived(folder.path()).len(), archived_before + 1, "restored events are not archived again");
}

/// Batches are also limited by bytes, because a statement times out after a minute.
async fn large_events_are_restored_in_small_batches_full_tier(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = archiving(&db, "main", folder.path());
    acquire(&log).await;

    db.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', 'a', 'drawn',
           to_json((SELECT string_agg(md5((g * r)::text), '') FROM generate_series(1, 30000) r))
         FROM generate_series(1, 16) g",
    )
    .await;
    drain(&log, 16).await;
    until("all are archived", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;

    let act =
        Act { archive: Some(folder.path().into()), ..admin_operations::operation(Verb::Replay, Selection::default()) };
    assert_eq!(admin_operations::execute(&admin_operations::admin_of(&db.url), &act).await.events, 16);
    let pieces = "SELECT string_agg(events::text, ' ' ORDER BY id) FROM postbox.act WHERE verb = 'replay'";
    assert_eq!(db.one::<String>(pieces).await, "9 7");
}

/// A database with the encoding SQL_ASCII accepts any bytes.
async fn invalid_utf8_survives_the_archive(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let url = server.create_database_with("TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'");
    migrate::migrate(&mut client(&url).await, "postbox", SECOND).await.unwrap();
    let db = Db { client: client(&url).await, url };
    let log = archiving(&db, "main", folder.path());
    acquire(&log).await;

    let payload = r"convert_from('\x22e922', 'SQL_ASCII')::json";
    let insert = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
                  VALUES ('order', 'caf\u{e9}', 't', ";
    db.sql(&format!("{insert}{payload})")).await;
    log.record(&published(&page(&log).await)).await.unwrap();
    until("it is archived", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;

    let act =
        Act { archive: Some(folder.path().into()), ..admin_operations::operation(Verb::Replay, Selection::default()) };
    assert_eq!(admin_operations::execute(&admin_operations::admin_of(&db.url), &act).await.events, 1);

    let again = log.held(&HeldQuery { limit: LIMIT, open: vec![], skip: vec![] }).await.unwrap().events;
    assert_eq!((again[0].event.payload(), again[0].event.aggregate_id()), (Some(&b"\"\xe9\""[..]), "caf\u{e9}"));
}

/// Held events that expire one by one, such as reminders, must not get a file each.
async fn expired_held_events_share_an_archive_file(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let db = Db::keeping(&server, "postbox", 16 * SECOND).await;
    db.sql(
        "SET LOCAL session_replication_role = replica;
         INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type)
         SELECT -1, 'order', g::text, 't'
         FROM generate_series(1, 6) g",
    )
    .await;
    let stream = "main".into();
    let archive = Some(folder.path().into());
    let log = PostgresLog::new(PostgresOptions { stream, archive, retention: 16 * SECOND, ..db.options() });
    acquire(&log).await;

    db.sql(
        "INSERT INTO postbox.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type,
           event_created_at, state, changed_at)
         SELECT 'main', id, 0, id, aggregate_type, aggregate_id, event_id, event_type, created_at, 'discarded',
           clock_timestamp() - interval '16 s' + id * interval '500 ms'
         FROM postbox.outbox",
    )
    .await;
    until("the events are deleted", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;

    let mut files: Vec<String> = archived(folder.path()).into_iter().map(|(file, _)| file).collect();
    files.dedup();
    assert_eq!(files.len(), 1, "{files:?}");
}

async fn an_archive_error_keeps_the_events_and_is_reported(version: PgVersion) {
    let server = Postgres::start(version).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let mount = folder.path().join("mount");
    let log = archiving(&db, "main", &mount);
    acquire(&log).await;
    db.insert(10, 3).await;
    drain(&log, 10).await;

    let last_error = async || {
        log.renew().await.unwrap();
        admin_operations::admin_of(&db.url).status().await.unwrap()[0].last_error.clone()
    };
    let is_reported = async || last_error().await.is_some_and(|error| error.contains("source.archive"));
    until("status reports the error", is_reported).await;
    assert_eq!(db.one::<i64>("SELECT count(*) FROM postbox.outbox").await, 10);

    let other = client(&db.url).await; // acts as another relay that is archiving
    other.batch_execute("SELECT pg_advisory_lock(x'70626172'::int, hashtext('postbox'))").await.unwrap();
    db.wait_for_retention_round().await;
    assert!(last_error().await.is_some(), "a skipped round does not clear the error");
    drop(other);

    std::fs::create_dir(&mount).unwrap();
    until("retention resumes", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;
    assert_eq!(archived(&mount).len(), 10);
    until("the error is cleared", async || last_error().await.is_none()).await;
}
