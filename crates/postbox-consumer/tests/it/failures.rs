//! Handler failures and database outages.
//!
//! In `event(n, key, seq)`, `n` determines the id and the payload, `key` is the aggregate, and `seq` its sequence number.
//! The lists of the handler `Totals` select events by `n`. The fixture allows three attempts, and a rejected event is dead
//! after one. Here, a dead letter is a row of `inbox_dead`, and `retries` counts every failed attempt. `check_order` asserts
//! that each key's events were applied once and in order.

use crate::fixture::{Fixture, Totals, event};
use postbox::{EventId, Inbox};
use postbox_consumer::{Consumer, Delivery, Error, Gap, Handler, Reject, Session, Tx};
use postbox_testkit::services::{Kafka, Mode, PgBouncer, TcpProxy};
use sqlx::{Executor, PgPool};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_can_be_retried_or_discarded() {
    let fixture = Fixture::new().await;
    let handler = Totals { failing: vec![3], rejected: vec![4], ..Totals::default() };
    let consumer = fixture.consumer();
    let running = fixture.run(consumer.clone(), handler.clone());

    for n in 1..=100 {
        fixture.send(&event(n, n % 10, n / 10 + 1)).await;
    }
    fixture.until_applied(98).await;
    fixture.until("both are dead", async || consumer.figures().dead == 2).await;
    assert_eq!(consumer.figures().retries, 3 + 1, "three attempts of the failing event, and one of the rejected event");

    let dead =
        "SELECT delivery->>'event_type' || ' ' || convert_from(payload, 'UTF8') || ' ' || error || ' ' || attempts
                FROM postbox.inbox_dead
                ORDER BY error";
    let dead: Vec<String> = sqlx::query_scalar(dead).fetch_all(&fixture.pool).await.unwrap();
    assert_eq!(dead, ["order.moved 3 3 fails 3", "order.moved 4 4 is nonsense 1"]);

    // The handler still fails, so the retried event stays dead.
    let retry = "SELECT postbox.inbox_retry($1, $2::text::uuid)";
    let retry = async || {
        sqlx::query_scalar::<_, i64>(retry)
            .bind(fixture.group())
            .bind(event(3, 3, 1).id())
            .fetch_one(&fixture.pool)
            .await
    };
    assert_eq!(retry().await.unwrap(), 1);
    // `inbox_retry` sets `again`, and the consumer clears it after one more attempt.
    let tried = "SELECT EXISTS (SELECT FROM postbox.inbox_dead WHERE attempts = 4 AND NOT again)";
    fixture.until("it is tried", async || sqlx::query_scalar(tried).fetch_one(&fixture.pool).await.unwrap()).await;

    handler.fixed.store(true, SeqCst);
    assert_eq!(retry().await.unwrap(), 1);
    fixture.until_applied(99).await;

    let discard = "SELECT postbox.inbox_discard($1, $2::text::uuid)";
    let discarded: bool = sqlx::query_scalar(discard)
        .bind(fixture.group())
        .bind(event(4, 4, 1).id())
        .fetch_one(&fixture.pool)
        .await
        .unwrap();
    assert!(discarded);
    running.stop().await;

    let left: i64 =
        sqlx::query_scalar("SELECT count(*) FROM postbox.inbox_dead").fetch_one(&fixture.pool).await.unwrap();
    assert_eq!(left, 0);
}

/// sqlx leaves a transaction open if the application drops a future during `BEGIN`. A dead letter that was written on that
/// connection would never commit.
#[tokio::test(flavor = "multi_thread")]
async fn a_leaked_transaction_loses_no_dead_letter() {
    let fixture = Fixture::new().await;
    let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1).connect(&fixture.url).await.unwrap();
    sqlx::raw_sql("BEGIN").execute(&pool).await.unwrap();

    let consumer = fixture.consumer();
    let running = fixture.run_on(pool, consumer.clone(), Totals { rejected: vec![1], ..Totals::default() });
    fixture.send(&event(1, 1, 1)).await;
    fixture.until("it is dead", async || consumer.figures().dead == 1).await;

    let dead_letters: i64 =
        sqlx::query_scalar("SELECT count(*) FROM postbox.inbox_dead").fetch_one(&fixture.pool).await.unwrap();
    assert_eq!(dead_letters, 1);
    running.stop().await;
}

/// Kafka redelivers a dead event if an earlier, unfinished event kept its offset from being committed.
#[tokio::test(flavor = "multi_thread")]
async fn an_applied_redelivery_removes_its_dead_letter() {
    for numbered in [false, true] {
        let fixture = Fixture::new().await;
        // A numbered consumer applies each aggregate's events strictly by `aggregate_seq`.
        let consumer = || if numbered { fixture.consumer().numbered(Gap::Wait) } else { fixture.consumer() };
        let first = consumer();
        let handler = Totals { rejected: vec![3], ..Totals::default() };

        let running = fixture.run(first.clone(), handler);
        fixture.send(&event(3, 7, 1)).await;
        fixture.until("it is dead", async || first.figures().dead == 1).await;
        running.stop().await;

        let running = fixture.run(consumer(), Totals::default());
        fixture.send(&event(3, 7, 1)).await;
        fixture.until_applied(1).await;
        running.stop().await;

        // The cleanup runs at startup, and then only once a minute, so the test restarts the consumer.
        let running = fixture.run(consumer(), Totals::default());
        let dead_letters = "SELECT count(*) FROM postbox.inbox_dead";
        let is_removed =
            async || sqlx::query_scalar::<_, i64>(dead_letters).fetch_one(&fixture.pool).await.unwrap() == 0;
        fixture.until("the dead letter is removed", is_removed).await;
        running.stop().await;
        assert_eq!(fixture.applied().await, 1);
    }
}

/// Neither mistake loses an event or stops a worker.
#[tokio::test(flavor = "multi_thread")]
async fn a_handler_may_panic_or_overlook_an_error() {
    let fixture = Fixture::new().await;
    let handler = Totals { ignoring_errors: vec![3, 33], panicking: (50..60).collect(), ..Totals::default() };
    let consumer = fixture.consumer();
    let running = fixture.run(consumer.clone(), handler);

    for n in 0..100 {
        fixture.send(&event(n, n % 10, n / 10 + 1)).await;
    }
    fixture.until_applied(100).await;
    running.stop().await;

    fixture.check_order().await;
    // Each of the 2 + 10 selected events fails only at its first attempt.
    assert_eq!((consumer.figures().retries, consumer.figures().dead), (12, 0));
}

/// An error that is its own source, and that panics when it is displayed.
#[derive(Debug)]
struct Broken;

impl std::fmt::Display for Broken {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        panic!("no message")
    }
}

impl std::error::Error for Broken {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self)
    }
}

struct ReturnsBroken;

impl Handler for ReturnsBroken {
    async fn apply(&self, _: &mut Tx<'_>, _: &Delivery) -> Result<(), Error> {
        Err(Broken.into())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_whose_methods_fail_only_fails_its_event() {
    let fixture = Fixture::new().await;
    let consumer = fixture.consumer();
    let running = fixture.run(consumer.clone(), ReturnsBroken);

    fixture.send(&event(1, 1, 1)).await;
    fixture.until("it is dead", async || consumer.figures().dead == 1).await;

    fixture.pool.execute("UPDATE postbox.inbox_dead SET again = true").await.unwrap();
    let tried = "SELECT attempts = 4 FROM postbox.inbox_dead";
    fixture.until("it is tried", async || sqlx::query_scalar(tried).fetch_one(&fixture.pool).await.unwrap()).await;
    running.stop().await;

    let reason = sqlx::query_scalar::<_, String>("SELECT error FROM postbox.inbox_dead");
    assert_eq!(reason.fetch_one(&fixture.pool).await.unwrap(), "an error of type Broken, whose `Display` failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_outage_costs_no_attempt() {
    let fixture = Fixture::new().await;
    let port = fixture.url.split([':', '/']).find_map(|part| part.parse().ok()).unwrap();
    let proxy = TcpProxy::start(port).unwrap();
    let counter = TcpProxy::start(proxy.port()).unwrap(); // sees the connections that the other proxy refuses
    let url = fixture.url.replace(&format!(":{port}/"), &format!(":{}/", counter.port()));
    let pool = PgPool::connect(&url).await.unwrap();

    let consumer = fixture.consumer();
    let running = fixture.run_on(pool, consumer.clone(), Totals::default());

    for n in 0..2_000 {
        fixture.send(&event(n, n % 20, n / 20 + 1)).await;
        if n % 500 == 100 {
            fixture.until_applied(n / 2).await;
            proxy.set(Mode::Refuse);
            let before = counter.accepted();
            // This gives the consumer work during the outage. The loop sends the event again, and the inbox drops that copy.
            let next = n + 1;
            fixture.send(&event(next, next % 20, next / 20 + 1)).await;
            fixture.until("the consumer fails to reconnect", async || counter.accepted() >= before + 8).await;
            assert!(fixture.applied().await <= next, "an event was applied during the outage");
            proxy.set(Mode::Pass);
        }
    }

    fixture.until_applied(2_000).await;
    running.stop().await;
    fixture.check_order().await;
    let figures = consumer.figures();
    assert_eq!((figures.retries, figures.dead), (0, 0), "{figures:?}");
}

/// Each attempt looks like a database outage, but must not block the other events.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_kills_its_session_is_dead_lettered() {
    let fixture = Fixture::new().await;
    let consumer = fixture.consumer();
    for n in 0..30 {
        fixture.send(&event(n, n % 10, n / 10 + 1)).await;
    }

    let running = fixture.run(consumer.clone(), Totals { disconnecting: vec![23], ..Totals::default() });
    fixture.until_applied(29).await;
    fixture.until("it is dead", async || consumer.figures().dead == 1).await;
    running.stop().await;
    fixture.check_order().await;
}

/// This happens when the server restarts while the consumer is idle.
#[tokio::test(flavor = "multi_thread")]
async fn a_terminated_idle_session_costs_no_attempt() {
    let fixture = Fixture::new().await;
    let consumer = fixture.consumer().attempts_max(1);
    let running = fixture.run(consumer.clone(), Totals::default());
    let end = "SELECT pg_terminate_backend(pid)
               FROM pg_stat_activity
               WHERE datname = current_database() AND pid <> pg_backend_pid()";

    for n in 0..20 {
        fixture.send(&event(n, n % 10, n / 10 + 1)).await;
        fixture.until_applied(n + 1).await;
        sqlx::query(end).execute(&fixture.pool).await.unwrap();
    }
    running.stop().await;

    assert_eq!((consumer.figures().retries, consumer.figures().dead), (0, 0));
    fixture.check_order().await;
}

/// Two processes have the same `group.instance.id`. The first would never get another event.
#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_member_stops_with_an_error() {
    let fixture = Fixture::new().await;
    let consumer = fixture.consumer().option("group.instance.id", "one");
    let first = consumer.clone().run(fixture.pool.clone(), Totals::default(), std::future::pending());
    let first = tokio::spawn(first);
    fixture.send(&event(1, 7, 1)).await;
    fixture.until_applied(1).await;

    let second = fixture.run(consumer, Totals::default());
    let ended = tokio::time::timeout(Duration::from_secs(60), first).await.expect("it ends").unwrap();
    assert!(ended.unwrap_err().to_string().contains("Fatal"));

    fixture.send(&event(2, 7, 2)).await;
    fixture.until_applied(2).await;
    second.stop().await;
}

/// A pooler may give each transaction another server session, which lacks the prepared statement.
#[tokio::test]
async fn a_session_works_through_a_pooler() {
    let fixture = Fixture::new().await;
    let (server, database) = fixture.url.rsplit_once('/').unwrap();
    let pooler = PgBouncer::start(server.rsplit_once(':').unwrap().1.parse().unwrap(), "transaction").unwrap();
    let pool = PgPool::connect(&pooler.url(database)).await.unwrap();
    let mut session = Session::open(&pool, &Inbox::new("billing"), Duration::from_secs(9)).await.unwrap();
    let backend = async |session: &mut Session| {
        let row = session.tx().fetch_one(sqlx::raw_sql("SELECT pg_backend_pid()")).await.unwrap();
        sqlx::Row::get::<i32, _>(&row, 0)
    };

    let mut backends = std::collections::HashSet::new();
    let mut others = Vec::new();
    for n in 1..=3 {
        let event_id = EventId::from_bytes([n; 16]);
        assert!(session.accept(event_id).await.unwrap());
        backends.insert(backend(&mut session).await);
        session.commit().await.unwrap();
        others.push(pool.begin().await.unwrap()); // takes the session that is free
        assert!(!session.accept(event_id).await.unwrap());
    }

    assert_eq!(backends.len(), 3);
}

/// Rejects each event at its first attempt, and records its type and key at the next.
struct RejectOnce;

impl Handler for RejectOnce {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        if event.attempts == 0 {
            return Err(Reject("not yet".into()).into());
        }
        let given = format!("{} {}", event.event_type, event.aggregate_id.replace('\0', "NUL"));
        sqlx::query("INSERT INTO applied (key) VALUES ($1)").bind(given).execute(&mut **tx).await?;
        Ok(())
    }
}

/// Other producers may use any bytes in keys and header names.
#[tokio::test(flavor = "multi_thread")]
async fn binary_keys_survive_dead_lettering() {
    let fixture = Fixture::new().await;
    // The keys end with the text `\u0000`, a real NUL, and two different bytes that are invalid in UTF-8. One header's name
    // is invalid too. PostgreSQL can store neither NUL nor invalid UTF-8 as text.
    let send = r#"printf 'a\\u0000:1\nb\0:1\nc\376:1\nc\377:1\n' |
        kcat -P -b "$0" -t "$1" -K: -H "$(printf 'caf\351=1')" -H event_type=moved"#;
    let sent =
        std::process::Command::new("sh").args(["-c", send, &Kafka::shared().bootstrap(), fixture.topic()]).status();
    assert!(sent.unwrap().success());

    let consumer = fixture.consumer();
    let running = fixture.run(consumer.clone(), RejectOnce);
    fixture.until("all are dead", async || consumer.figures().dead == 4).await;

    sqlx::query("SELECT postbox.inbox_retry($1)").bind(fixture.group()).execute(&fixture.pool).await.unwrap();
    fixture.until_applied(4).await;
    running.stop().await;

    let given: Vec<String> =
        sqlx::query_scalar("SELECT key FROM applied ORDER BY 1").fetch_all(&fixture.pool).await.unwrap();
    assert_eq!(given, [r"moved a\u0000", "moved bNUL", r"moved c\xfe", r"moved c\xff"]);
}

/// Applies all events of a batch in one statement.
struct WholeBatches;

impl Handler for WholeBatches {
    async fn apply(&self, _: &mut Tx<'_>, _: &Delivery) -> Result<(), Error> {
        Err(Reject("apply_all was bypassed".into()).into())
    }

    async fn apply_all(&self, tx: &mut Tx<'_>, events: &[&Delivery]) -> Result<(), Error> {
        let keys: Vec<String> = events.iter().map(|event| event.aggregate_id.to_string()).collect();
        sqlx::query("INSERT INTO applied (key) SELECT unnest($1::text[])").bind(keys).execute(&mut **tx).await?;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_can_apply_whole_batches() {
    let fixture = Fixture::new().await;
    for n in 0..100 {
        fixture.send(&event(n, n, 1)).await;
    }

    let running = fixture.run(fixture.consumer(), WholeBatches);
    fixture.until_applied(100).await;
    running.stop().await;

    assert_eq!(fixture.applied().await, 100);
}

/// Adds each order to one of 16 customers. Counts its calls, and the deadlocks that the server detected.
#[derive(Clone, Default)]
struct Customers {
    calls: Arc<AtomicI64>,
    deadlocks: Arc<AtomicI64>,
}

impl Handler for Customers {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        self.calls.fetch_add(1, SeqCst);
        let add =
            "INSERT INTO total VALUES (left(md5($1), 1), 1) ON CONFLICT (key) DO UPDATE SET events = total.events + 1";
        let added = sqlx::query(add).bind(&event.aggregate_id).execute(&mut **tx).await;

        let is_deadlock = added.as_ref().is_err_and(|error| error.to_string().contains("deadlock"));
        self.deadlocks.fetch_add(is_deadlock.into(), SeqCst);
        Ok(added.map(drop)?)
    }
}

/// Concurrent batches lock the customers' rows in different orders. A batch's lock timeout of 100 ms normally ends the wait
/// before PostgreSQL detects a deadlock, and its events are then applied one at a time.
#[tokio::test(flavor = "multi_thread")]
async fn contention_between_batches_costs_no_attempt() {
    const EVENTS: i64 = 2_000;
    let fixture = Fixture::new().await;
    for n in 0..EVENTS {
        fixture.send(&event(n, n, 1)).await;
    }

    let consumer = fixture.consumer();
    let handler = Customers::default();
    let running = fixture.run(consumer.clone(), handler.clone());
    let is_done = async || {
        // On a busy machine, a session may stall for long enough that the server detects a deadlock.
        assert!(handler.deadlocks.load(SeqCst) < 3, "each deadlock stalls all workers for a second");
        consumer.figures().applied == EVENTS as u64
    };
    fixture.until("all are applied", is_done).await;
    running.stop().await;

    let sum: i64 = sqlx::query_scalar("SELECT sum(events)::bigint FROM total").fetch_one(&fixture.pool).await.unwrap();
    assert_eq!((sum, consumer.figures().retries), (EVENTS, 0));
    assert!(handler.calls.load(SeqCst) <= 2 * EVENTS, "once in a batch, and once alone");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_broker_is_not_flooded_with_connections() {
    const CONNECTIONS: u32 = 20;

    let fixture = Fixture::new().await;
    let broker = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let consumer = Consumer::new(&broker.local_addr().unwrap().to_string(), fixture.group(), &[fixture.topic()]);

    let started = Instant::now();
    let _running = fixture.run(consumer, Totals::default());
    for _ in 0..CONNECTIONS {
        drop(tokio::time::timeout(Duration::from_secs(60), broker.accept()).await.unwrap());
    }

    // librdkafka connects twice per backoff of 500 ms, so about four times a second. A slow machine only lowers the rate.
    let per_second = f64::from(CONNECTIONS) / started.elapsed().as_secs_f64();
    assert!(per_second < 10.0, "{per_second} connections a second");
}
