//! Retention archives each event completely and once before deleting it, and archived events can be replayed.

use super::{File, LIMIT, insert, publish, settle, soon, until};
use crate::admin_operations::{admin_of, an_act, done};
use crate::{archived, before_a_restore};
use postbox_engine::{Claim, ClaimLimit, DeadPolicy, LogSource, Source, Verdict};
use postbox_sources::acts::{Act, Selection, Verb};
use postbox_sources::sqlite::{Options, SqliteLog};
use rusqlite::Connection;
use std::time::Duration;

const ALL: &str = "SELECT count(*) FROM postbox_outbox";

/// By one relay of several, whole and once; what is held goes there when it is held no more.
#[tokio::test]
async fn what_is_removed_is_in_the_archive_whole_and_once() {
    let (file, folder) = (File::new(), tempfile::tempdir().unwrap());
    let db = file.connect();
    let tx = Connection::unchecked_transaction(&db).unwrap();
    (1..=1300).for_each(|n| insert(&tx, &format!("k{}", n % 100), n));
    let odd =
        "UPDATE postbox_outbox SET payload = NULL, payload_binary = x'00ff0a', created_at = 1769902200000 WHERE id = 2";
    tx.execute(odd, []).unwrap();
    tx.commit().unwrap();
    let open = async |stream: &str, retention: Option<Duration>| {
        // What another relay of the outbox archives, one that was not told to does not remove.
        let (stream, archive) = (stream.to_owned(), (stream != "a").then(|| folder.path().into()));
        let options = Options { stream, archive, retention, ..file.options("r") };
        let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
        soon(source.acquire()).await.unwrap();
        source
    };
    for stream in ["a", "audit", "main"] {
        let source = open(stream, None).await;
        let first = soon(source.claim(ClaimLimit { events_max: 1, ..LIMIT })).await.unwrap();
        let dead = Verdict::Dead { attempts: 1, error: "no".into() };
        settle(&source, &first, if stream == "main" { dead } else { Verdict::Published }).await;
        publish(&source, 1299).await;
        source.release().await.unwrap();
    }
    let mut all = Vec::new();
    for stream in ["a", "audit", "main"] {
        all.push(open(stream, Some(Duration::ZERO)).await);
    }
    until("all goes but the dead event", || file.count(ALL) == 1);
    assert_eq!(archived(folder.path()).len(), 1299);
    for source in &all {
        source.release().await.unwrap();
    }
    file.connect().execute("UPDATE postbox_held SET state = 'discarded'", []).unwrap();
    let _source = open("main", Some(Duration::ZERO)).await;
    until("then it goes, too", || file.count(ALL) == 0);
    let mut events = archived(folder.path());
    events.sort_by_key(|(_, event)| event["id"].as_i64());
    assert!(events.iter().map(|(_, event)| event["id"].as_i64().unwrap()).eq(1..=1300), "each once");
    assert_eq!(
        (events[1].0.split('/').next(), events[1].1["payload_binary"].as_str()),
        (Some("2026-01"), Some("AP8K"))
    );
    assert_eq!((events[2].1["payload"].as_str(), events[2].1["aggregate_id"].as_str()), (Some("3"), Some("k3")));
}

/// Each once, though the archive has some twice; in their order, whatever file they are in; and to no stream that did not ask.
#[tokio::test]
async fn archived_events_are_sent_once_more() {
    let (file, folder) = (File::new(), tempfile::tempdir().unwrap());
    let db = file.connect();
    (1..=100).for_each(|n| insert(&db, "a", n));
    let odd = "ALTER TABLE postbox_outbox ADD COLUMN tenant BLOB; UPDATE postbox_outbox SET tenant = x'ff', created_at = 1769860800000 + id % 3 * 86400000,
        event_type = iif(id <= 90, 'moved', 'other'), payload = iif(id % 2, '[1 , 1.0]', NULL), payload_binary = iif(id % 2, NULL, x'00ff')";
    db.execute_batch(odd).unwrap();
    let written = || {
        let sql = "SELECT json_group_array(json_array(id, event_id, payload, hex(payload_binary), hex(tenant), created_at, headers) ORDER BY id)
            FROM postbox_outbox WHERE event_type = 'moved' AND id > 1";
        file.connect().query_row(sql, [], |r| r.get::<_, String>(0)).unwrap()
    };
    let before = written();
    let open = async |stream: &str, retention: Option<Duration>| {
        let (stream, archive) = (stream.to_owned(), Some(folder.path().into()));
        let options = Options { stream, archive, retention, ..file.options("r") };
        let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
        soon(source.acquire()).await.unwrap();
        source
    };
    let main = open("main", None).await;
    let first = soon(main.claim(ClaimLimit { events_max: 1, ..LIMIT })).await.unwrap();
    settle(&main, &first, Verdict::Dead { attempts: 1, error: "no".into() }).await;
    publish(&main, 99).await;
    main.release().await.unwrap();
    let admin = admin_of(&format!("sqlite:{}", file.path.display()));
    assert_eq!(done(&admin, &an_act(Verb::Discard, Selection::default())).await.events, 1);
    let main = open("main", Some(Duration::ZERO)).await;
    until("all are archived", || file.count(ALL) == 0);
    main.release().await.unwrap();
    let twice = std::fs::read_dir(folder.path().join("2026-02")).unwrap().next().unwrap().unwrap().path();
    std::fs::copy(&twice, twice.display().to_string().replace(".jsonl", "-2.jsonl")).unwrap();
    before_a_restore(&twice);

    let (main, late) = (open("main", None).await, open("late", None).await);
    let selection = Selection { event_type: Some("mov*".into()), ..Selection::default() };
    let replay =
        Act { archive: Some(folder.path().into()), to: Some("main".into()), ..an_act(Verb::Replay, selection) };
    let counts = admin.count(&replay, &mut |_| ()).await.unwrap();
    assert_eq!(
        Vec::from_iter(counts),
        [("discarded".into(), 1), ("of an earlier outbox".into(), 1), ("published".into(), 89)]
    );
    assert_eq!(done(&admin, &replay).await.events, 89, "what was given up never goes");
    assert_eq!(written(), before);
    let again = async |source: &LogSource<SqliteLog>, expected: usize| {
        source.renew().await.unwrap();
        let mut all: Vec<Claim> = Vec::new();
        while all.iter().map(|claim| claim.events.len()).sum::<usize>() < expected {
            let claim = soon(source.claim(LIMIT)).await.unwrap();
            assert!(claim.events.iter().all(|claimed| claimed.replay), "marked");
            settle(source, &claim, Verdict::Published).await;
            all.push(claim);
        }
        all.iter().flat_map(|claim| &claim.events).map(|claimed| claimed.event.id()).collect::<Vec<_>>()
    };
    assert_eq!(again(&main, 89).await, Vec::from_iter(2..=90));
    assert_eq!(done(&admin, &Act { to: Some("late".into()), ..replay }).await.events, 90);
    let third = open("third", Some(Duration::from_secs(3_600))).await;
    assert_eq!(again(&late, 90).await, Vec::from_iter(1..=90));
    let numbers = "SELECT seq FROM sqlite_sequence WHERE name = 'postbox_outbox'";
    assert_eq!(file.count(numbers), 100, "what is of a lost tail stays so");
    insert(&db, "a", 101);
    for source in [&main, &late, &third] {
        assert_eq!(publish(source, 1).await, ["a 101"], "no cursor comes upon them");
    }
    let given_up = "SELECT count(*) FROM postbox_held WHERE stream = 'main' AND id = 1 AND state = 'discarded'";
    assert_eq!(file.count(given_up), 1, "what was given up stays so where it was");
}
