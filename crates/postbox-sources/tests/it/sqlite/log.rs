//! Leases, cursors, held rows and retention on SQLite.

use super::{File, LIMIT, in_time, insert, publish, settle, texts, until};
use crate::LONG_LEASE;
use crate::crashes::assert_crash_counting;
use postbox_engine::{
    Changes, ClaimLimit, DeadPolicy, HeldChange, HeldQuery, HeldState, Log, LogSource, Settlement, Source,
    SourceErrorKind, Verdict,
};
use postbox_sources::admin::Trace;
use postbox_sources::sqlite::{Options, SqliteLog, admin};
use rusqlite::Connection;
use std::time::Duration;
use tokio::time::Instant;

const COUNT_EVENTS: &str = "SELECT count(*) FROM postbox_outbox";

/// The database's current time, in milliseconds since the Unix epoch.
const NOW: &str = "CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)";

#[tokio::test]
async fn pages_keep_their_limits_and_come_in_order() {
    let file = File::new();
    let db = file.connect();
    for n in 1..=10 {
        insert(&db, "a", n);
    }
    let log = file.log("r");
    log.acquire().await.unwrap().unwrap();

    let four = ClaimLimit { events_max: 4, bytes_max: 1 << 20 };
    let page = in_time(log.read(four)).await.unwrap();
    assert_eq!((page.events.len(), page.mark), (4, 4));

    let page = in_time(log.read(ClaimLimit { events_max: 100, bytes_max: 1 })).await.unwrap();
    assert_eq!((page.events.len(), page.mark), (1, 5), "a page has at least one event, however large");

    let page = in_time(log.read(LIMIT)).await.unwrap();
    assert_eq!((page.events.len(), page.mark), (5, 10));
}

/// The relay drops a read whenever something else is ready first.
#[tokio::test]
async fn a_dropped_read_loses_nothing_and_a_commit_wakes_it() {
    let file = File::new();
    let log = file.log("r");
    log.acquire().await.unwrap().unwrap();

    for n in 1..=20 {
        assert!(tokio::time::timeout(Duration::from_millis(n % 3), log.read(LIMIT)).await.is_err());
        insert(&file.connect(), "a", n as i64);

        // The read is polled once and dropped, so the log's thread reads a page that no caller waits for.
        let early =
            tokio::select! { biased; page = log.read(LIMIT) => Some(page), () = std::future::ready(()) => None };
        log.renew().await.unwrap(); // runs after that read on the log's thread
        let page = match early {
            Some(page) => page.unwrap(),
            None => in_time(log.read(LIMIT)).await.unwrap(),
        };
        assert_eq!(page.mark, n as i64);
    }
}

#[tokio::test]
async fn a_relay_resumes_where_the_last_one_stopped() {
    let file = File::new();
    let db = file.connect();
    for n in 1..=6 {
        insert(&db, "a", n);
    }

    let first = file.source("first").await;
    let three = ClaimLimit { events_max: 3, ..LIMIT };
    let claim = in_time(first.claim(three)).await.unwrap();
    settle(&first, &claim, Verdict::Published).await;
    let unsettled = in_time(first.claim(LIMIT)).await.unwrap();
    assert_eq!(texts(&unsettled), ["a 4", "a 5", "a 6"]);
    first.release().await.unwrap();

    let second = file.source("second").await;
    assert_eq!(publish(&second, 3).await, ["a 4", "a 5", "a 6"]);
    assert_eq!(file.count("SELECT count(DISTINCT relay) FROM postbox_cursor"), 2);
}

/// A relay that has lost its lease can no longer change anything.
#[tokio::test]
async fn a_takeover_fences_the_old_relay() {
    let file = File::new();
    insert(&file.connect(), "a", 1);
    let log = |relay: &str| SqliteLog::new(Options { lease: LONG_LEASE, ..file.options(relay) });
    let old = log("old");
    let new = log("new");
    assert_eq!(old.acquire().await.unwrap().unwrap(), LONG_LEASE);
    let page = in_time(old.read(LIMIT)).await.unwrap();

    let held_for = new.acquire().await.unwrap().unwrap_err();
    assert!(held_for <= LONG_LEASE);
    // A restarted relay with the same name must wait too.
    assert!(log("old").acquire().await.unwrap().is_err());

    // Once the lease's duration has passed, the first attempt succeeds.
    file.connect().execute("UPDATE postbox_lease SET until = until - lasts", []).unwrap();
    new.acquire().await.unwrap().expect("the lease has expired");

    let changes = Changes { mark: Some(page.mark), events: 1, max_id: 1, sent: None, held: Vec::new() };
    assert_eq!(old.record(&changes).await.unwrap_err().kind, SourceErrorKind::LeaseLost);
    assert_eq!(old.renew().await.unwrap_err().kind, SourceErrorKind::LeaseLost);
    assert_eq!(old.read(LIMIT).await.unwrap_err().kind, SourceErrorKind::LeaseLost);
    old.release().await.unwrap();
    assert_eq!(file.count("SELECT count(*) FROM postbox_cursor"), 0);
    assert_eq!(file.count("SELECT epoch FROM postbox_lease WHERE owner = 'new'"), 2);

    new.record(&changes).await.unwrap();
    new.record(&changes).await.unwrap();
    assert_eq!(file.count("SELECT sum(last_id) FROM postbox_cursor"), 1, "repeating is harmless");
}

#[tokio::test]
async fn a_lease_can_be_reacquired_and_handed_over() {
    let file = File::new();
    let [a, b] = ["a", "b"].map(|relay| SqliteLog::new(Options { lease: LONG_LEASE, ..file.options(relay) }));
    a.acquire().await.unwrap().unwrap();
    a.acquire().await.unwrap().unwrap(); // as after an error
    assert_eq!(file.count("SELECT epoch FROM postbox_lease"), 2);

    let held_for = b.acquire().await.unwrap().unwrap_err();
    assert!(held_for > LONG_LEASE / 2 && held_for <= LONG_LEASE, "{held_for:?}");

    a.release().await.unwrap();
    b.acquire().await.unwrap().unwrap();
    a.release().await.unwrap();
    assert_eq!(file.count("SELECT count(*) FROM postbox_lease WHERE owner = 'b'"), 1, "releasing twice is harmless");
}

#[tokio::test]
async fn two_streams_over_one_outbox_are_independent() {
    let file = File::new();
    insert(&file.connect(), "a", 1);
    let one = file.source("r").await;
    assert_eq!(publish(&one, 1).await, ["a 1"]);

    let two = LogSource::new(SqliteLog::new(Options { stream: "two".into(), ..file.options("r") }), DeadPolicy::Skip);
    in_time(two.acquire()).await.unwrap();
    assert_eq!(publish(&two, 1).await, ["a 1"]);
}

/// A page can stay in flight for hours while the destination is unavailable, so `due_at` must come from `available_at`.
#[tokio::test]
async fn a_late_settle_keeps_the_due_time() {
    let file = File::new();
    let insert = "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, available_at)
                  VALUES ('order', '1', 'later', {now} + 3600000)";
    file.connect().execute(&insert.replace("{now}", NOW), []).unwrap();
    let log = file.log("r");
    in_time(log.acquire()).await.unwrap().unwrap();
    let page = in_time(log.read(LIMIT)).await.unwrap();

    let delayed = HeldChange::new(page.events[0].clone(), HeldState::Delayed);
    let held = vec![HeldChange { due: Duration::from_secs(7_200), ..delayed }];
    let changes = Changes { mark: Some(page.mark), events: 1, max_id: 1, sent: None, held };
    log.record(&changes).await.unwrap();

    let due = "SELECT h.due_at = o.available_at FROM postbox_held h JOIN postbox_outbox o ON o.id = h.id";
    assert_eq!(file.count(due), 1);
}

fn retry(after_ms: u64, attempts: u32) -> Verdict {
    Verdict::Retry { after: Duration::from_millis(after_ms), attempts, error: "refused".into() }
}

/// A failed event blocks only its own aggregate, also after a restart.
#[tokio::test]
async fn held_events_wait_behind_the_one_that_failed() {
    let file = File::new();
    let db = file.connect();
    for n in 1..=3 {
        insert(&db, "bad", n);
    }
    insert(&db, "good", 4);

    let source = file.source("r").await;
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    assert_eq!(claim.events.len(), 4);
    let verdicts = [retry(300, 1), Verdict::Release, Verdict::Release, Verdict::Published];
    let settlements = claim.events.iter().zip(verdicts);
    let settlements: Vec<_> = settlements.map(|(c, verdict)| Settlement { ticket: c.ticket, verdict }).collect();
    source.settle(&settlements, Instant::now()).await.unwrap();
    let counts = "SELECT 100 * sum(state = 'retry') + sum(state = 'waiting') FROM postbox_held";
    assert_eq!(file.count(counts), 102);

    insert(&db, "bad", 5);
    insert(&db, "good", 6);
    assert_eq!(publish(&source, 1).await, ["good 6"]);
    source.release().await.unwrap();

    let source = file.source("next").await;
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    assert_eq!((texts(&claim), claim.events[0].attempts), (vec!["bad 1".into()], 1));
    assert_eq!(file.count("SELECT {now} < due_at FROM postbox_held WHERE id = 1".replace("{now}", NOW).as_str()), 0);

    let dead = Verdict::Dead { attempts: 2, error: "never".into() };
    settle(&source, &claim, dead).await;
    assert_eq!(publish(&source, 3).await, ["bad 2", "bad 3", "bad 5"], "a dead event unblocks its aggregate");

    let status = admin::status(&file.path, "postbox").await.unwrap();
    assert_eq!((status[0].dead, status[0].retry, status[0].waiting, status[0].pending), (1, 0, 0, 0));
    assert!(status[0].oldest_dead.is_some() && status[0].owner.as_deref() == Some("next"));

    let id: String = db.query_row("SELECT event_id FROM postbox_outbox WHERE id = 1", [], |r| r.get(0)).unwrap();
    let trace = admin::trace(&file.path, "postbox", &id.to_uppercase()).await.unwrap();
    assert_eq!((trace[0].state.as_str(), trace[0].attempts, trace[0].error.as_deref()), ("dead", 2, Some("never")));
    assert_eq!(trace[0].published_at, None);
}

/// A newer postbox may store states that this one must not misread.
#[tokio::test]
async fn an_unknown_held_state_is_an_error() {
    let file = File::new();
    insert(&file.connect(), "a", 1);
    let source = file.source("r").await;
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    settle(&source, &claim, retry(0, 1)).await;
    source.release().await.unwrap();

    let sql = "PRAGMA ignore_check_constraints = on; UPDATE postbox_held SET state = 'parked'";
    file.connect().execute_batch(sql).unwrap();
    let error = in_time(file.source("r").await.claim(LIMIT)).await.unwrap_err();
    assert!(error.kind == SourceErrorKind::Unavailable && error.message.contains("\"parked\""), "{error}");
}

#[tokio::test]
async fn a_dead_event_blocks_its_aggregate_under_policy_block() {
    let file = File::new();
    let db = file.connect();
    insert(&db, "bad", 1);
    insert(&db, "bad", 2);
    insert(&db, "good", 3);

    let block = Options { policy: DeadPolicy::Block, ..file.options("r") };
    let source = LogSource::new(SqliteLog::new(block.clone()), DeadPolicy::Block);
    in_time(source.acquire()).await.unwrap();
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    let verdicts = [Verdict::Dead { attempts: 1, error: "no".into() }, Verdict::Release, Verdict::Published];
    let settlements: Vec<_> = claim.events.iter().zip(verdicts).collect();
    let settlements: Vec<_> =
        settlements.into_iter().map(|(c, verdict)| Settlement { ticket: c.ticket, verdict }).collect();
    source.settle(&settlements, Instant::now()).await.unwrap();
    source.release().await.unwrap();

    let log = SqliteLog::new(Options { relay: "next".into(), ..block });
    log.acquire().await.unwrap().unwrap();
    let key = claim.events[0].event.key();
    assert_eq!(log.load(&[]).await.unwrap().keys, [(key, 2, true)]);

    // Ending the dead event's hold unblocks the aggregate.
    db.execute("UPDATE postbox_held SET state = 'done' WHERE id = 1", []).unwrap();
    assert_eq!(log.load(&[]).await.unwrap().keys, [(key, 1, false)]);

    let query = HeldQuery { limit: LIMIT, open: vec![key], skip: vec![] };
    let ids = |page: postbox_engine::HeldPage| page.events.iter().map(|h| h.event.id()).collect::<Vec<_>>();
    assert_eq!(ids(log.held(&query).await.unwrap()), [2]);
    assert_eq!(ids(log.held(&HeldQuery { skip: vec![(2, 0)], ..query.clone() }).await.unwrap()), [0; 0]);
    assert_eq!(ids(log.held(&HeldQuery { open: vec![], ..query }).await.unwrap()), [0; 0]);
}

/// Writers can set `created_at`. A time in the future must neither hide an older event nor make the lag negative.
#[tokio::test]
async fn lag_is_the_age_of_the_oldest_event() {
    let file = File::new();
    let db = file.connect();
    let insert_at_offset = |hours: i64| {
        let sql = "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, payload, created_at)
                   VALUES ('order', ?1, 'placed', '{}',
                     CAST((julianday('now', ?2) - 2440587.5) * 86400000 AS INTEGER))";
        db.execute(sql, (hours.to_string(), format!("{hours} hours"))).unwrap();
    };
    drop(file.source("relay").await);
    let lag = async || admin::status(&file.path, "postbox").await.unwrap()[0].oldest_unpublished.unwrap().as_secs();

    insert_at_offset(2);
    assert_eq!(lag().await, 0);

    insert_at_offset(-3);
    insert_at_offset(-1);
    assert!((3 * 3600..3 * 3600 + 60).contains(&lag().await), "{}", lag().await);
}

#[tokio::test]
async fn a_new_stream_starts_at_begin() {
    let file = File::new();
    let db = file.connect();
    let main = file.source("one").await;
    insert(&db, "a", 1);
    insert(&db, "a", 2);
    publish(&main, 2).await;
    db.execute("UPDATE postbox_cursor SET at = at - 2 * 86400000", []).unwrap();
    insert(&db, "a", 3);

    let start_stream = async |stream: &str, begin| {
        let options = Options { stream: stream.into(), begin, ..file.options(stream) };
        let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
        in_time(source.acquire()).await.unwrap();
        source
    };
    let day = Duration::from_secs(86_400);
    let streams = [("all", None, 0), ("day", Some(day), 2), ("now", Some(Duration::ZERO), 3)];
    let mut sources = Vec::new();
    for (stream, begin, skipped) in streams {
        sources.push((stream, start_stream(stream, begin).await, skipped));
    }

    insert(&db, "a", 4);
    for (stream, source, skipped) in sources {
        let texts = texts(&in_time(source.claim(LIMIT)).await.unwrap());
        assert_eq!(texts, ["a 1", "a 2", "a 3", "a 4"][skipped..], "{stream}");
        let count_skipped = "SELECT count(*)
                             FROM postbox_trace
                             WHERE stream = ?1 AND state = 'skipped' AND attempts = 0 AND published_at IS NULL";
        assert_eq!(db.query_row(count_skipped, [stream], |r| r.get::<_, i64>(0)).unwrap(), skipped as i64, "{stream}");
    }
}

#[tokio::test]
async fn a_new_stream_gets_events_kept_for_a_slow_one() {
    let file = File::new();
    let db = file.connect();
    let main = file.source("one").await;
    insert(&db, "a", 1);
    publish(&main, 1).await;

    // The event failed once and was then published, both longer ago than the retention.
    db.execute_batch(
        "INSERT INTO postbox_held (stream, id, key, state, attempts, relay, at)
         VALUES ('main', 1, 0, 'done', 1, 'one', 1);
         UPDATE postbox_cursor
         SET at = 1;
         UPDATE postbox_outbox
         SET created_at = 1000000000000;
         INSERT INTO postbox_lease (stream, epoch, lasts)
         VALUES ('slow', 1, 0)",
    )
    .unwrap();

    let source =
        LogSource::new(SqliteLog::new(Options { stream: "new".into(), ..file.options("new") }), DeadPolicy::Skip);
    in_time(source.acquire()).await.unwrap();
    assert_eq!(texts(&in_time(source.claim(LIMIT)).await.unwrap()), ["a 1"]);
}

#[tokio::test]
async fn a_trace_reports_times_relay_and_attempts() {
    let file = File::new();
    let db = file.connect();
    insert(&db, "a", 1);
    let id: String = db.query_row("SELECT event_id FROM postbox_outbox", [], |r| r.get(0)).unwrap();
    let trace = admin::trace(&file.path, "postbox", &id).await.unwrap();
    assert_eq!((trace[0].state.as_str(), trace[0].attempts), ("pending", 0), "also before any relay has run");

    let source = file.source("relay-7").await;
    let status = admin::status(&file.path, "postbox").await.unwrap();
    assert_eq!((status[0].pending, status[0].pending_is_estimate), (1, false));
    assert!(status[0].oldest_unpublished.is_some() && status[0].last_settled.is_none());

    publish(&source, 1).await;
    let trace = admin::trace(&file.path, "postbox", &id).await.unwrap();
    assert_eq!(
        (trace[0].state.as_str(), trace[0].relay.as_deref(), trace[0].attempts),
        ("published", Some("relay-7"), 1)
    );
    let Trace { written_at, sent_at, published_at, .. } = &trace[0];
    assert!(sent_at.as_ref() >= Some(written_at) && sent_at <= published_at, "{trace:?}");

    let status = admin::status(&file.path, "postbox").await.unwrap();
    assert_eq!((status[0].pending, status[0].oldest_unpublished), (0, None));
    assert!(admin::trace(&file.path, "postbox", "unknown").await.unwrap().is_empty());

    let event = postbox::Event::new("order", "9", "order.placed").json_text("9");
    admin::publish(&file.path, "postbox", &event).await.unwrap();
    let twice = admin::publish(&file.path, "postbox", &event).await.unwrap_err();
    assert!(twice.to_string().contains("UNIQUE"), "{twice}");

    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    assert_eq!(texts(&claim), ["9 9"]);
    let sent = Instant::now().checked_sub(Duration::from_secs(90)).unwrap();
    let ticket = claim.events[0].ticket;
    source.settle(&[Settlement { ticket, verdict: retry(0, 1) }], sent).await.unwrap();
    let traced = async || admin::trace(&file.path, "postbox", &event.id().to_string()).await.unwrap().remove(0);
    let held = traced().await;
    assert_eq!((held.state.as_str(), held.attempts, held.published_at), ("retry", 1, None));
    assert!(held.sent_at.is_some_and(|sent_at| sent_at < held.written_at), "the send time is the caller's, 90 s ago");

    publish(&source, 1).await;
    let done = traced().await;
    assert!(done.sent_at.as_ref() >= Some(&done.written_at) && done.sent_at <= done.published_at, "{done:?}");

    // An event that was never held gets its send time from the cursor row.
    let event = postbox::Event::new("order", "10", "order.placed").json_text("10");
    admin::publish(&file.path, "postbox", &event).await.unwrap();
    let ticket = in_time(source.claim(LIMIT)).await.unwrap().events[0].ticket;
    source.settle(&[Settlement { ticket, verdict: Verdict::Published }], sent).await.unwrap();
    let published = admin::trace(&file.path, "postbox", &event.id().to_string()).await.unwrap().remove(0);
    assert_eq!(published.state, "published");
    assert!(published.sent_at < published.published_at, "{published:?}");
}

/// Retention keeps held events and events that some stream has not passed. It deletes the rest in batches.
#[tokio::test]
async fn retention_deletes_what_every_stream_has_passed() {
    let file = File::new();
    let db = file.connect();
    let tx = Connection::unchecked_transaction(&db).unwrap();
    for n in 1..=1300 {
        insert(&tx, &format!("k{}", n % 100), n);
    }
    tx.commit().unwrap();

    let keep = |stream: &str, retention| Options { stream: stream.into(), retention, ..file.options("r") };
    let open = async |options: Options| {
        let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
        in_time(source.acquire()).await.unwrap();
        source
    };

    let slow = open(keep("slow", None)).await;
    let fast = open(keep("fast", None)).await;
    let claim = in_time(fast.claim(ClaimLimit { events_max: 1, ..LIMIT })).await.unwrap();
    settle(&fast, &claim, Verdict::Dead { attempts: 1, error: "no".into() }).await;
    publish(&fast, 1299).await;
    publish(&slow, 1200).await;
    fast.release().await.unwrap();
    assert_eq!(file.count(COUNT_EVENTS), 1300, "without a retention, nothing is deleted");

    // A source's thread runs the first batch of retention before it handles the release.
    let run_first_batch = async |options| open(options).await.release().await.unwrap();
    run_first_batch(keep("fast", Some(Duration::from_secs(3600)))).await;
    assert_eq!(file.count(COUNT_EVENTS), 1300, "no event is old enough");

    // Without a retention, a new stream starts at the first event.
    run_first_batch(keep("third", None)).await;
    run_first_batch(keep("third", Some(Duration::ZERO))).await;
    assert_eq!(file.count(COUNT_EVENTS), 1300, "the new stream has passed nothing");

    db.execute("DELETE FROM postbox_lease WHERE stream = 'third'", []).unwrap();
    let _fast = open(keep("fast", Some(Duration::ZERO))).await;
    until("only the dead event and the slow stream's backlog are left", || file.count(COUNT_EVENTS) == 101);
    assert_eq!(file.count("SELECT min(id) FROM postbox_outbox"), 1, "the dead event stays");

    // Each stream keeps its first cursor row, which the dead event's trace needs.
    let cursors = "SELECT 10 * sum(last_id < 1200
                     AND EXISTS (SELECT 1 FROM postbox_cursor p WHERE p.stream = c.stream AND p.last_id < c.last_id))
                     + count(DISTINCT stream)
                   FROM postbox_cursor c
                   WHERE stream <> 'third'";
    assert_eq!(file.count(cursors), 2, "both streams keep a cursor, without the rows of deleted events");
    assert_eq!(publish(&slow, 100).await.len(), 100);
}

/// The relay discards only dead events, only after `dead_retention`, and logs that as an admin operation.
#[tokio::test]
async fn dead_retention_discards_dead_events() {
    let file = File::new();
    for n in 1..=3 {
        insert(&file.connect(), &n.to_string(), n);
    }
    let open = async || {
        let options = Options { dead_retention: Some(Duration::from_secs(3600)), ..file.options("r") };
        let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
        in_time(source.acquire()).await.unwrap();
        source
    };

    let source = open().await;
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    settle(&source, &claim, Verdict::Dead { attempts: 1, error: "no".into() }).await;
    source.release().await.unwrap();

    let old =
        "UPDATE postbox_held SET at = at - 3600000, state = CASE id WHEN 3 THEN 'waiting' ELSE state END WHERE id > 1";
    file.connect().execute(old, []).unwrap();

    let _source = open().await;
    let discarded_id_sum = "SELECT coalesce(sum(id), 0) FROM postbox_held WHERE state = 'discarded'";
    until("an event is discarded", || file.count(discarded_id_sum) > 0);
    assert_eq!(file.count(discarded_id_sum), 2, "the recent dead event and the waiting event are kept");

    let logged =
        "SELECT count(*) FROM postbox_act WHERE who = 'relay r' AND why LIKE '%source.dead_retention%' AND events = 1";
    assert_eq!(file.count(logged), 1);
}

/// A standby relay has not seen the dead event that halted its predecessor, so acquiring the lease must check for one.
#[tokio::test]
async fn a_halted_stream_grants_no_lease() {
    let file = File::new();
    let db = file.connect();
    insert(&db, "a", 1);
    let log = |relay| SqliteLog::new(Options { halts: true, ..file.options(relay) });
    let source = LogSource::new(log("r"), DeadPolicy::Block);
    in_time(source.acquire()).await.unwrap();
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    settle(&source, &claim, Verdict::Dead { attempts: 1, error: "no".into() }).await;
    source.release().await.unwrap();

    let other = log("other");
    other.acquire().await.unwrap().expect_err("halted");

    db.execute("UPDATE postbox_held SET state = 'discarded'", []).unwrap();
    other.acquire().await.unwrap().expect("the lease");
}

/// However old a held event is, operators can inspect it for a full retention after it is finally sent.
#[tokio::test]
async fn retention_of_a_held_event_starts_when_it_is_done() {
    let file = File::new();
    let db = file.connect();
    for n in 1..=3 {
        insert(&db, "a", n);
    }
    let source = file.source("r").await;
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    settle(&source, &claim, Verdict::Dead { attempts: 1, error: "no".into() }).await;
    source.release().await.unwrap();

    let long_ago = "UPDATE postbox_cursor SET at = at - 7200000; DELETE FROM postbox_held WHERE id = 3;
        UPDATE postbox_held SET state = 'done', at = iif(id = 2, at - 7200000, at)";
    db.execute_batch(long_ago).unwrap();

    let hour = Some(Duration::from_secs(3_600));
    let source = LogSource::new(SqliteLog::new(Options { retention: hour, ..file.options("r") }), DeadPolicy::Skip);
    in_time(source.acquire()).await.unwrap();
    until("the other events are deleted", || file.count(COUNT_EVENTS) == 1);
    assert_eq!(file.count("SELECT id FROM postbox_outbox"), 1);
}

#[tokio::test]
async fn cursor_rows_are_thinned_to_one_a_second_after_five_minutes() {
    let file = File::new();
    let db = file.connect();
    let sql = "WITH RECURSIVE n(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM n WHERE n < 2000)
        INSERT INTO postbox_cursor SELECT 'main', n, 1, 'r', NULL, (unixepoch() - 600) * 1000 + n * 10 FROM n";
    db.execute(sql, []).unwrap();
    db.execute("INSERT INTO sqlite_sequence VALUES ('postbox_outbox', 2000)", []).unwrap();

    let log = file.log("r");
    log.acquire().await.unwrap().unwrap();
    until("twenty seconds are left", || file.count("SELECT count(*) FROM postbox_cursor") == 21);
    let last_of_each = "SELECT count(*) FROM postbox_cursor WHERE at % 1000 = 990 OR last_id = 2000";
    assert_eq!(file.count(last_of_each), 21);
}

#[tokio::test]
async fn crashes_are_blamed_on_the_only_event_in_flight() {
    let file = File::new();
    // Each log is dropped as in a crash, and the next one waits for its lease to expire.
    let relay = || SqliteLog::new(Options { lease: Duration::from_secs(1), ..file.options("r") });
    let store_error = async |error: &str| {
        file.connect().execute("UPDATE postbox_lease SET retention_error = ?1", [error]).unwrap();
    };
    assert_crash_counting(relay, store_error).await;
}
