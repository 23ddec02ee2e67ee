//! Retention archives each event completely and once before deleting it, and archived events can be replayed.

use super::{File, LIMIT, in_time, insert, publish, settle, until};
use crate::admin_operations::{admin_of, execute, operation};
use crate::{archive_event_with_reused_id, archived};
use postbox_engine::{ClaimLimit, DeadPolicy, LogSource, Source, Verdict};
use postbox_sources::acts::{Act, Selection, Verb};
use postbox_sources::sqlite::{Options, SqliteLog};
use rusqlite::Connection;
use std::time::Duration;

const COUNT_EVENTS: &str = "SELECT count(*) FROM postbox_outbox";

/// Only one of several relays archives each event. A held event is archived once it is no longer held.
#[tokio::test]
async fn deleted_events_are_archived_once() {
    let file = File::new();
    let folder = tempfile::tempdir().unwrap();
    let db = file.connect();
    let tx = Connection::unchecked_transaction(&db).unwrap();
    for n in 1..=1300 {
        insert(&tx, &format!("k{}", n % 100), n);
    }
    let odd =
        "UPDATE postbox_outbox SET payload = NULL, payload_binary = x'00ff0a', created_at = 1769902200000 WHERE id = 2";
    tx.execute(odd, []).unwrap();
    tx.commit().unwrap();

    let open = async |stream: &str, retention: Option<Duration>| {
        // A relay without an archive must not delete events while another relay of the outbox has one.
        let archive = (stream != "a").then(|| folder.path().into());
        let options = Options { stream: stream.to_owned(), archive, retention, ..file.options("r") };
        let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
        in_time(source.acquire()).await.unwrap();
        source
    };

    for stream in ["a", "audit", "main"] {
        let source = open(stream, None).await;
        let first = in_time(source.claim(ClaimLimit { events_max: 1, ..LIMIT })).await.unwrap();
        let dead = Verdict::Dead { attempts: 1, error: "no".into() };
        settle(&source, &first, if stream == "main" { dead } else { Verdict::Published }).await;
        publish(&source, 1299).await;
        source.release().await.unwrap();
    }

    let mut all = Vec::new();
    for stream in ["a", "audit", "main"] {
        all.push(open(stream, Some(Duration::ZERO)).await);
    }
    until("only the dead event is left", || file.count(COUNT_EVENTS) == 1);
    assert_eq!(archived(folder.path()).len(), 1299);
    for source in &all {
        source.release().await.unwrap();
    }

    file.connect().execute("UPDATE postbox_held SET state = 'discarded'", []).unwrap();
    let _source = open("main", Some(Duration::ZERO)).await;
    until("the discarded event is deleted", || file.count(COUNT_EVENTS) == 0);

    let mut events = archived(folder.path());
    events.sort_by_key(|(_, event)| event["id"].as_i64());
    assert!(events.iter().map(|(_, event)| event["id"].as_i64().unwrap()).eq(1..=1300), "each event is archived once");
    let (path, binary_event) = &events[1];
    assert_eq!((path.split('/').next(), binary_event["payload_binary"].as_str()), (Some("2026-01"), Some("AP8K")));
    let (_, json_event) = &events[2];
    assert_eq!((json_event["payload"].as_str(), json_event["aggregate_id"].as_str()), (Some("3"), Some("k3")));
}

/// A replay sends each event once, in order and only to the chosen stream, although the archive has several files and
/// contains duplicates.
#[tokio::test]
async fn archived_events_can_be_replayed() {
    let file = File::new();
    let folder = tempfile::tempdir().unwrap();
    let db = file.connect();
    for n in 1..=100 {
        insert(&db, "a", n);
    }
    let odd = "ALTER TABLE postbox_outbox ADD COLUMN tenant BLOB;
               UPDATE postbox_outbox
               SET tenant = x'ff', created_at = 1769860800000 + id % 3 * 86400000,
                 event_type = iif(id <= 90, 'moved', 'other'), payload = iif(id % 2, '[1 , 1.0]', NULL),
                 payload_binary = iif(id % 2, NULL, x'00ff')";
    db.execute_batch(odd).unwrap();

    let written = || {
        let sql = "SELECT json_group_array(json_array(id, event_id, payload, hex(payload_binary), hex(tenant),
                     created_at, headers) ORDER BY id)
                   FROM postbox_outbox
                   WHERE event_type = 'moved' AND id > 1";
        file.connect().query_row(sql, [], |r| r.get::<_, String>(0)).unwrap()
    };
    let before = written();

    let open = async |stream: &str, retention: Option<Duration>| {
        let stream = stream.to_owned();
        let archive = Some(folder.path().into());
        let options = Options { stream, archive, retention, ..file.options("r") };
        let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
        in_time(source.acquire()).await.unwrap();
        source
    };

    let main = open("main", None).await;
    let first = in_time(main.claim(ClaimLimit { events_max: 1, ..LIMIT })).await.unwrap();
    settle(&main, &first, Verdict::Dead { attempts: 1, error: "no".into() }).await;
    publish(&main, 99).await;
    main.release().await.unwrap();

    let admin = admin_of(&format!("sqlite:{}", file.path.display()));
    assert_eq!(execute(&admin, &operation(Verb::Discard, Selection::default())).await.events, 1);
    let main = open("main", Some(Duration::ZERO)).await;
    until("all are archived", || file.count(COUNT_EVENTS) == 0);
    main.release().await.unwrap();

    let archive_file = std::fs::read_dir(folder.path().join("2026-02")).unwrap().next().unwrap().unwrap().path();
    std::fs::copy(&archive_file, archive_file.display().to_string().replace(".jsonl", "-2.jsonl")).unwrap();
    archive_event_with_reused_id(&archive_file);

    let main = open("main", None).await;
    let late = open("late", None).await;
    let selection = Selection { event_type: Some("mov*".into()), ..Selection::default() };
    let replay =
        Act { archive: Some(folder.path().into()), to: Some("main".into()), ..operation(Verb::Replay, selection) };
    let counts = admin.count(&replay, &mut |_| ()).await.unwrap();
    assert_eq!(
        Vec::from_iter(counts),
        [("discarded".into(), 1), ("of an earlier outbox".into(), 1), ("published".into(), 89)]
    );
    assert_eq!(execute(&admin, &replay).await.events, 89, "a discarded event is not replayed");
    assert_eq!(written(), before);

    assert_eq!(publish_replays(&main, 89).await, Vec::from_iter(2..=90));
    assert_eq!(execute(&admin, &Act { to: Some("late".into()), ..replay }).await.events, 90);
    let third = open("third", Some(Duration::from_secs(3_600))).await;
    assert_eq!(publish_replays(&late, 90).await, Vec::from_iter(1..=90));

    let last_id = "SELECT seq FROM sqlite_sequence WHERE name = 'postbox_outbox'";
    assert_eq!(file.count(last_id), 100, "restoring events does not advance the sequence");
    insert(&db, "a", 101);
    for source in [&main, &late, &third] {
        assert_eq!(publish(source, 1).await, ["a 101"], "no stream reads the restored events as new ones");
    }
    let discarded = "SELECT count(*) FROM postbox_held WHERE stream = 'main' AND id = 1 AND state = 'discarded'";
    assert_eq!(file.count(discarded), 1, "the event stays discarded in main");
}

/// Publishes at least `expected` events, which must all be replays, and returns their ids.
async fn publish_replays(source: &LogSource<SqliteLog>, expected: usize) -> Vec<i64> {
    source.renew().await.unwrap();

    let mut ids = Vec::new();
    while ids.len() < expected {
        let claim = in_time(source.claim(LIMIT)).await.unwrap();
        assert!(claim.events.iter().all(|claimed| claimed.replay), "each event is marked as a replay");
        settle(source, &claim, Verdict::Published).await;
        ids.extend(claim.events.iter().map(|claimed| claimed.event.id()));
    }
    ids
}
