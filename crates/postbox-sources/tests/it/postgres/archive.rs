//! What retention removes is in the archive before, whole and once, whoever removes it.

use super::{Db, LIMIT, SECOND, acquire, client, drain, on_installed_and_18, page, published, relayed_until, until};
use crate::{admin_operations, archived, before_a_restore};
use postbox_engine::{Changes, Event, HeldChange, HeldQuery, HeldState, Log};
use postbox_sources::acts::{Act, Selection, Verb};
use postbox_sources::postgres::{PostgresLog, PostgresOptions, migrate};
use postbox_testkit::services::{PgVersion, Postgres};
use std::path::Path;

on_installed_and_18! {
    what_is_removed_is_in_the_archive_whole_and_once
    archived_events_are_sent_once_more
    large_events_come_back_from_the_archive_in_small_pieces_full_tier
    text_that_is_no_utf8_comes_back_from_the_archive
    what_was_held_goes_into_the_archive_together
    an_archive_that_cannot_be_written_keeps_the_events_and_is_told
}

fn archiving(db: &Db, stream: &str, folder: &Path) -> PostgresLog {
    let (stream, archive) = (stream.into(), Some(folder.into()));
    PostgresLog::new(PostgresOptions { stream, archive, retention: SECOND, ..db.options() })
}

async fn what_is_removed_is_in_the_archive_whole_and_once(version: PgVersion) {
    const ODD: &str = "{\"a\" : 1.10,\n \"a\":1e400, \"ü\":\"\\u00fc\"}";
    let (server, folder) = (Postgres::start(version).unwrap(), tempfile::tempdir().unwrap());
    let db = Db::keeping(&server, "postbox", SECOND).await;
    db.sql("ALTER TABLE postbox.outbox ADD COLUMN tenant text").await;
    // What another relay of the outbox archives, one that was not told to does not remove.
    let plain = PostgresOptions { stream: "plain".into(), retention: SECOND, ..db.options() };
    let logs = [archiving(&db, "main", folder.path()), archiving(&db, "audit", folder.path()), PostgresLog::new(plain)];
    for log in &logs {
        acquire(log).await;
    }
    let dump = client(&db.url).await; // the bin cannot be emptied at once, and is not archived anew at each try
    dump.batch_execute("BEGIN; SELECT count(*) FROM postbox.outbox_0").await.unwrap();
    db.sql(&format!(
        "INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type, payload, payload_binary, created_at, tenant) \
         SELECT 0, 'order', g::text, 't', CASE g WHEN 2 THEN NULL ELSE '{ODD}'::json END, CASE g WHEN 2 THEN '\\x00ff0a'::bytea END, \
         timestamptz '2026-02-01 00:30:00+01' + (g % 2) * interval '1 hour', 'acme' FROM generate_series(1, 2500) g"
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
        relayed_until("it has passed them all", log, async || db.one(&passed).await).await;
    }
    until("all but the dead event are archived", async || archived(folder.path()).len() == 2499).await;
    dump.batch_execute("COMMIT").await.unwrap();
    until("the bin is emptied", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 1).await;
    for (stream, published) in [("main", 2499), ("audit", 2500)] {
        let selection = Selection { stream: Some(stream.into()), ..Selection::default() };
        let again = Act { archive: Some(folder.path().into()), ..admin_operations::an_act(Verb::Replay, selection) };
        let counts = admin_operations::admin_of(&db.url).count(&again, &mut |_| ()).await.unwrap();
        assert_eq!(counts["published"], published, "what is dead in main alone is kept, and was published in audit");
    }
    assert_eq!(
        admin_operations::done(
            &admin_operations::admin_of(&db.url),
            &admin_operations::an_act(Verb::Discard, Selection::default())
        )
        .await
        .events,
        1
    );
    until("the dead one goes, too", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;

    let mut events = archived(folder.path());
    events.sort_by_key(|(_, event)| event["id"].as_i64());
    let ids: Vec<i64> = events.iter().map(|(_, event)| event["id"].as_i64().unwrap()).collect();
    assert_eq!(ids, (1..=2500).collect::<Vec<_>>(), "each once");
    for (file, event) in &events {
        let second = event["aggregate_id"] == "2";
        assert!(
            file.starts_with(if event["id"].as_i64().unwrap() % 2 == 1 { "2026-02/" } else { "2026-01/" }),
            "{file}"
        );
        assert_eq!(event["payload"].as_str(), (!second).then_some(ODD));
        assert_eq!(event["payload_binary"].as_str(), second.then_some("AP8K"));
        assert_eq!((event["tenant"].as_str(), event["headers"].as_object().unwrap().len()), (Some("acme"), 0));
    }
}

/// Each once, though the archive has some twice; in their order, whatever file they are in; and they go again, without being archived anew.
async fn archived_events_are_sent_once_more(version: PgVersion) {
    let (server, folder) = (Postgres::start(version).unwrap(), tempfile::tempdir().unwrap());
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = archiving(&db, "main", folder.path());
    acquire(&log).await;
    let count = async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await;
    db.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, payload_binary, created_at) \
         SELECT 'order', 'a', CASE WHEN g <= 90 THEN 'moved' ELSE 'other' END, CASE WHEN g % 2 = 0 THEN '[1 , 1.0]'::json END, \
         CASE WHEN g % 2 = 1 THEN '\\x00ff'::bytea END, timestamptz '2026-01-31 12:00:00Z' + (g % 3) * interval '1 day' FROM generate_series(1, 100) g",
    )
    .await;
    let before = page(&log).await;
    let dead = vec![HeldChange::new(before.events[0].clone(), HeldState::Dead)];
    log.record(&Changes { held: dead, ..published(&before) }).await.unwrap();
    let admin = admin_operations::admin_of(&db.url);
    assert_eq!(
        admin_operations::done(&admin, &admin_operations::an_act(Verb::Discard, Selection::default())).await.events,
        1
    );
    until("all are archived", async || count().await == 0).await;
    let twice = std::fs::read_dir(folder.path().join("2026-02")).unwrap().next().unwrap().unwrap().path();
    std::fs::copy(&twice, twice.display().to_string().replace(".jsonl", "-2.jsonl")).unwrap();
    before_a_restore(&twice);
    db.sql("ALTER TABLE postbox.outbox ADD COLUMN tenant text NOT NULL DEFAULT 'mine'").await;

    let selection = Selection { event_type: Some("mov*".into()), ..Selection::default() };
    let act = Act { archive: Some(folder.path().into()), ..admin_operations::an_act(Verb::Replay, selection) };
    assert_eq!(
        admin.count(&act, &mut |_| ()).await.unwrap().into_iter().collect::<Vec<_>>(),
        [("discarded".into(), 1), ("of an earlier outbox".into(), 1), ("published".into(), 89)]
    );
    assert_eq!(admin_operations::done(&admin, &act).await.events, 89, "what was given up never goes");
    let again = log.held(&HeldQuery { limit: LIMIT, open: vec![], skip: vec![] }).await.unwrap().events;
    assert_eq!(again.len(), 89);
    for (held, event) in again.iter().zip(&before.events[1..]) {
        let told = |e: &Event| (e.event_id(), e.payload().map(<[u8]>::to_vec), e.aggregate_id().to_owned());
        assert_eq!(told(&held.event), told(event));
        assert_ne!(held.event.replay(), 0, "marked");
    }
    let late = archiving(&db, "late", folder.path());
    acquire(&late).await;
    db.insert(1, 1).await;
    assert_eq!(drain(&late, 1).await, [101], "no cursor comes upon them");
    let other = Act { to: Some("late".into()), ..act.clone() };
    assert_eq!(admin_operations::done(&admin, &other).await.events, 90);
    let in_main = Selection { stream: Some("main".into()), ..act.selection.clone() };
    let counts = admin.count(&admin_operations::an_act(Verb::Replay, in_main), &mut |_| ()).await.unwrap();
    assert_eq!(counts["discarded"], 1, "what was given up stays so where it was: {counts:?}");
    let (states, stream) = (vec!["replay".into()], Some("late".into()));
    let given_up = admin_operations::an_act(Verb::Discard, Selection { states, stream, ..Selection::default() });
    assert_eq!(admin_operations::done(&admin, &given_up).await.events, 90);
    drain(&log, 1).await;
    let held = again.into_iter().map(|held| HeldChange::new(held.event, HeldState::Done)).collect();
    log.record(&Changes { mark: None, events: 0, max_id: 0, sent: None, held }).await.unwrap();
    until("they go again", async || count().await == 0).await;
    let added = |file: &str| ["-2.jsonl.gz", "-3.jsonl.gz"].iter().any(|end| file.ends_with(end));
    let doubled = 100 + archived(folder.path()).iter().filter(|(file, _)| added(file)).count();
    assert_eq!(archived(folder.path()).len(), doubled + 1, "and are not archived anew");
}

/// A statement may take a minute.
async fn large_events_come_back_from_the_archive_in_small_pieces_full_tier(version: PgVersion) {
    let (server, folder) = (Postgres::start(version).unwrap(), tempfile::tempdir().unwrap());
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let log = archiving(&db, "main", folder.path());
    acquire(&log).await;
    db.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) \
         SELECT 'order', 'a', 'drawn', to_json((SELECT string_agg(md5((g * r)::text), '') FROM generate_series(1, 30000) r)) FROM generate_series(1, 16) g",
    )
    .await;
    drain(&log, 16).await;
    until("all are archived", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;
    let act =
        Act { archive: Some(folder.path().into()), ..admin_operations::an_act(Verb::Replay, Selection::default()) };
    assert_eq!(admin_operations::done(&admin_operations::admin_of(&db.url), &act).await.events, 16);
    let pieces = "SELECT string_agg(events::text, ' ' ORDER BY id) FROM postbox.act";
    assert_eq!(db.one::<String>(pieces).await, "9 7");
}

/// In a database of encoding SQL_ASCII, which takes any bytes.
async fn text_that_is_no_utf8_comes_back_from_the_archive(version: PgVersion) {
    let (server, folder) = (Postgres::start(version).unwrap(), tempfile::tempdir().unwrap());
    let url = server.create_database_with("TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'");
    migrate::migrate(&mut client(&url).await, "postbox", SECOND).await.unwrap();
    let db = Db { client: client(&url).await, url };
    let log = archiving(&db, "main", folder.path());
    acquire(&log).await;
    let payload = r"convert_from('\x22e922', 'SQL_ASCII')::json";
    let insert = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'caf\u{e9}', 't', ";
    db.sql(&format!("{insert}{payload})")).await;
    log.record(&published(&page(&log).await)).await.unwrap();
    until("it is archived", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;
    let act =
        Act { archive: Some(folder.path().into()), ..admin_operations::an_act(Verb::Replay, Selection::default()) };
    assert_eq!(admin_operations::done(&admin_operations::admin_of(&db.url), &act).await.events, 1);
    let again = log.held(&HeldQuery { limit: LIMIT, open: vec![], skip: vec![] }).await.unwrap().events;
    assert_eq!((again[0].event.payload(), again[0].event.aggregate_id()), (Some(&b"\"\xe9\""[..]), "caf\u{e9}"));
}

/// Reminders that end one by one, say.
async fn what_was_held_goes_into_the_archive_together(version: PgVersion) {
    let (server, folder) = (Postgres::start(version).unwrap(), tempfile::tempdir().unwrap());
    let db = Db::keeping(&server, "postbox", 16 * SECOND).await;
    db.sql("SET LOCAL session_replication_role = replica; INSERT INTO postbox.outbox (bin, aggregate_type, aggregate_id, event_type) SELECT -1, 'order', g::text, 't' FROM generate_series(1, 6) g").await;
    let (stream, archive) = ("main".into(), Some(folder.path().into()));
    let log = PostgresLog::new(PostgresOptions { stream, archive, retention: 16 * SECOND, ..db.options() });
    acquire(&log).await;
    db.sql(
        "INSERT INTO postbox.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, changed_at) \
         SELECT 'main', id, 0, id, aggregate_type, aggregate_id, event_id, event_type, created_at, 'discarded', \
         clock_timestamp() - interval '16 s' + id * interval '500 ms' FROM postbox.outbox",
    )
    .await;
    until("they go", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;
    let mut files: Vec<String> = archived(folder.path()).into_iter().map(|(file, _)| file).collect();
    files.dedup();
    assert_eq!(files.len(), 1, "{files:?}");
}

async fn an_archive_that_cannot_be_written_keeps_the_events_and_is_told(version: PgVersion) {
    let (server, folder) = (Postgres::start(version).unwrap(), tempfile::tempdir().unwrap());
    let db = Db::keeping(&server, "postbox", SECOND).await;
    let mount = folder.path().join("mount");
    let log = archiving(&db, "main", &mount);
    acquire(&log).await;
    db.insert(10, 3).await;
    drain(&log, 10).await;
    let told = async || {
        log.renew().await.unwrap();
        admin_operations::admin_of(&db.url).status().await.unwrap()[0].last_error.clone()
    };
    until("status tells of it", async || told().await.is_some_and(|what| what.contains("source.archive"))).await;
    assert_eq!(db.one::<i64>("SELECT count(*) FROM postbox.outbox").await, 10);
    let other = client(&db.url).await; // a relay that archives, perhaps to the same disk
    other.batch_execute("SELECT pg_advisory_lock(x'70626172'::int, hashtext('postbox'))").await.unwrap();
    db.keeper_has_looked().await;
    assert!(told().await.is_some(), "nothing is better yet");
    drop(other);
    std::fs::create_dir(&mount).unwrap();
    until("it goes on", async || db.one::<i64>("SELECT count(*) FROM postbox.outbox").await == 0).await;
    assert_eq!(archived(&mount).len(), 10);
    until("and that is told, too", async || told().await.is_none()).await;
}
