//! Integration tests of the consumer against a real Kafka broker and a real PostgreSQL server.
//!
//! In `event(n, key, seq)`, `n` determines the id and the payload, `key` is the aggregate, and `seq` its sequence number.
//! The handler `Totals` records each event in the table `applied`. `check_order` asserts that this table has each key's
//! events once and in order.

#![allow(clippy::unwrap_used)] // a panic is how a test fails

mod failures;
mod fixture;
mod group_protocol;
mod numbered;
#[cfg(feature = "kafka-oidc")]
mod oauth;

use fixture::{Fixture, Totals, event};
use postbox::{Event, EventId, InOrder, Inbox};
use postbox_consumer::{Delivery, Error, Handler, Tx};
use postbox_testkit::services::Kafka;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Barrier, RwLock};

/// The topic contains duplicates, as after a crash of the relay.
#[tokio::test(flavor = "multi_thread")]
async fn duplicates_are_applied_once_and_in_order() {
    for batch_max in [1, 100] {
        let fixture = Fixture::new().await;
        for n in 0..1_000 {
            fixture.send(&event(n, n % 20, n / 20 + 1)).await;
            let repeated = n - n % 7;
            fixture.send(&event(repeated, repeated % 20, repeated / 20 + 1)).await;
        }

        let inbox = Inbox::new(fixture.group());
        let consumer = fixture.consumer().batch_max(batch_max).inbox(inbox.clone());
        let running = fixture.run(consumer.clone(), Totals::default());
        fixture.until_applied(1_000).await;
        running.stop().await;

        fixture.check_order().await;
        let figures = consumer.figures();
        assert_eq!((figures.applied, figures.retries, figures.dead), (1_000, 0, 0), "{figures:?}");
        // Of the 1,000 duplicates, the last ones may still be unread when the consumer stops.
        assert!(figures.duplicates > 500, "{figures:?}");
        // The inbox also counts in transactions that roll back, so its numbers may be higher.
        let counted = [InOrder::Apply, InOrder::Duplicate].map(|what| inbox.count_of(what));
        assert!(counted[0] >= 1_000 && counted[1] > 500, "{counted:?}");
    }
}

/// Stands for an external service, and counts the calls for each idempotency key.
#[derive(Clone, Default)]
struct Bank(Arc<Mutex<HashMap<EventId, u32>>>);

impl Handler for Bank {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        *self.0.lock().unwrap().entry(event.id).or_default() += 1;
        postbox::publish(&mut *tx, &Event::new("payment", &event.aggregate_id, "payment.taken")).await?;
        if event.attempts == 0 { Err("its answer was lost".into()) } else { Ok(()) }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_keeps_the_event_id_and_publishes_once() {
    let fixture = Fixture::new().await;
    // The handler publishes, so it needs the outbox, `POSTGRES[0]`. The fixture installs only the inbox.
    for step in postbox::schema::POSTGRES[0].steps {
        sqlx::raw_sql(sqlx::AssertSqlSafe(step.sql("postbox"))).execute(&fixture.pool).await.unwrap();
    }
    let bank = Bank::default();
    let consumer = fixture.consumer();
    let running = fixture.run(consumer.clone(), bank.clone());

    let events: Vec<_> = (0..10).map(|n| event(n, n % 3, n / 3 + 1)).collect();
    for event in events.iter().chain(&events) {
        fixture.send(event).await; // each is in the topic twice
    }
    fixture.until("ten events are applied", async || consumer.figures().applied == 10).await;
    running.stop().await;

    let calls = bank.0.lock().unwrap().clone();
    assert!(calls.values().all(|times| *times >= 2), "{calls:?}");
    let mut ids: Vec<String> = calls.keys().map(EventId::to_string).collect();
    ids.sort();
    assert_eq!(ids, events.iter().map(|event| event.id()).collect::<Vec<_>>());

    let published = "SELECT count(*) FROM postbox.outbox WHERE event_type = 'payment.taken'";
    assert_eq!(sqlx::query_scalar::<_, i64>(published).fetch_one(&fixture.pool).await.unwrap(), 10);
}

/// Each call of this handler waits until the other call has begun.
struct Rendezvous(Barrier);

impl Handler for Rendezvous {
    async fn apply(&self, _: &mut Tx<'_>, _: &Delivery) -> Result<(), Error> {
        self.0.wait().await;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn different_keys_are_applied_concurrently() {
    let fixture = Fixture::new().await;
    let consumer = fixture.consumer();
    for key in [1, 2] {
        fixture.send(&event(key, key, 1)).await;
    }

    let running = fixture.run(consumer.clone(), Rendezvous(Barrier::new(2)));
    fixture.until("both are applied", async || consumer.figures().applied == 2).await;
    running.stop().await;
}

/// Counts the events that reach the handler, and applies none while the test holds the write lock.
#[derive(Clone, Default)]
struct Gate {
    arrived: Arc<AtomicUsize>,
    open: Arc<RwLock<()>>,
}

impl Handler for Gate {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        self.arrived.fetch_add(1, SeqCst);
        let _open = self.open.read().await;
        Totals::default().apply(tx, event).await
    }
}

/// The first events of a partition have different keys, so an idle worker takes each one that is read.
#[tokio::test(flavor = "multi_thread")]
async fn memory_is_bounded_and_reading_goes_on() {
    let fixture = Fixture::new().await;
    for n in 0..300 {
        fixture.send(&event(n, n % 100, n / 100 + 1)).await;
    }

    let gate = Gate::default();
    let closed = gate.open.write().await;
    let consumer = fixture.consumer().workers(8).batch_max(1).bytes_max(1_500); // an event counts as just over 500 bytes
    let running = fixture.run(consumer, gate.clone());

    fixture.until("the buffer is full", async || gate.arrived.load(SeqCst) >= 3).await;
    tokio::time::sleep(Duration::from_millis(2_500)).await; // the schedule: the partitions are paused after a second
    assert_eq!(gate.arrived.load(SeqCst), 3, "the consumer read beyond `bytes_max`");

    drop(closed);
    fixture.until_applied(300).await;
    running.stop().await;
    fixture.check_order().await;
}

/// Members join and leave while events flow. The handler is slow, so some events are in flight during a rebalance.
#[tokio::test(flavor = "multi_thread")]
async fn rebalances_lose_and_duplicate_nothing() {
    let fixture = Fixture::new().await;
    let slow = || Totals { pause: Duration::from_millis(2), ..Totals::default() };
    let first = fixture.run(fixture.consumer().batch_max(3), slow());
    for n in 0..1_000 {
        fixture.send(&event(n, n % 20, n / 20 + 1)).await;
    }
    fixture.until_applied(50).await;

    let second = fixture.run(fixture.consumer().batch_max(3), slow());
    fixture.until_applied(300).await;

    first.stop().await;
    let third = fixture.run(fixture.consumer(), slow());
    fixture.until_applied(1_000).await;

    second.stop().await;
    third.stop().await;
    fixture.check_order().await;
}

/// Kills the `ledger` example repeatedly while it applies events.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_consumer_applies_each_event_once() {
    let fixture = Fixture::new().await;
    sqlx::raw_sql("CREATE TABLE ledger (account text PRIMARY KEY, events bigint NOT NULL)")
        .execute(&fixture.pool)
        .await
        .unwrap();
    for n in 0..3_000 {
        fixture.send(&event(n, n % 20, n / 20 + 1)).await;
    }

    let applied = async || {
        sqlx::query_scalar::<_, i64>("SELECT coalesce(sum(events), 0)::bigint FROM ledger")
            .fetch_one(&fixture.pool)
            .await
            .unwrap()
    };

    let example = std::env::current_exe().unwrap().ancestors().nth(2).unwrap().join("examples/ledger");
    for part in [1, 500, 1_500, 3_000] {
        let mut process = std::process::Command::new(&example);
        process.arg(fixture.topic()).env("DATABASE_URL", &fixture.url).env("BROKERS", Kafka::shared().bootstrap());
        let mut process = process.spawn().unwrap();
        fixture.until(&format!("{part} effects"), async || applied().await >= part).await;
        process.kill().unwrap(); // SIGKILL
        process.wait().unwrap();
    }

    // The 3,000 events are spread evenly over 20 accounts.
    let per_account = sqlx::query_as::<_, (i64, i64)>("SELECT min(events), max(events) FROM ledger");
    assert_eq!(per_account.fetch_one(&fixture.pool).await.unwrap(), (150, 150), "no duplicate hides a lost event");
    assert_eq!(applied().await, 3_000);
}

/// The offset of the finished event is committed too, so the next member gets no duplicate.
#[tokio::test(flavor = "multi_thread")]
async fn shutdown_waits_for_running_handlers() {
    let fixture = Fixture::new().await;
    let begun = Arc::new(AtomicBool::default());
    let slow = Totals { pause: Duration::from_millis(500), begun: begun.clone(), ..Totals::default() };
    let running = fixture.run(fixture.consumer(), slow);

    fixture.send(&event(1, 1, 1)).await;
    fixture.until("the handler has begun", async || begun.load(SeqCst)).await;
    running.stop().await;
    assert_eq!(fixture.applied().await, 1);

    let next = fixture.consumer();
    let running = fixture.run(next.clone(), Totals::default());
    fixture.send(&event(2, 1, 2)).await;
    fixture.until_applied(2).await;
    running.stop().await;
    assert_eq!(next.figures().duplicates, 0, "the first offset was committed");
}

#[tokio::test]
async fn a_database_without_the_inbox_is_refused_with_the_command() {
    let fixture = Fixture::new().await;
    sqlx::query("DROP SCHEMA postbox CASCADE").execute(&fixture.pool).await.unwrap();

    let error =
        fixture.consumer().run(fixture.pool.clone(), Totals::default(), std::future::pending()).await.unwrap_err();
    assert!(error.to_string().contains("run `postbox migrate inbox`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_a_zstd_topic() {
    let fixture = Fixture::with_topic_settings(&[("compression.type", "zstd")]).await;
    for n in 0..20 {
        fixture.send(&event(n, n, 1)).await;
    }

    let running = fixture.run(fixture.consumer(), Totals::default());
    fixture.until_applied(20).await;
    running.stop().await;
    assert_eq!(fixture.applied().await, 20);
}
