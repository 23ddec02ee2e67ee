//! Integration tests of the consumer against a real Kafka broker and a real PostgreSQL server.

#![allow(clippy::unwrap_used)] // in a test it is the report

mod failures;
mod group_protocol;
mod numbered;
#[cfg(feature = "kafka-oidc")]
mod oauth;
mod scene;

use postbox::{Event, EventId, InOrder, Inbox};
use postbox_consumer::{Delivery, Error, Handler, Tx};
use postbox_testkit::services::Kafka;
use scene::{Scene, Totals, event};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Barrier, RwLock};

/// Each event is in the topic twice, as after a crash of its relay.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_delivered_twice_has_one_effect_in_its_order() {
    for batch_max in [1, 100] {
        let scene = Scene::set().await;
        for n in 0..1_000 {
            scene.send(&event(n, n % 20, n / 20 + 1)).await;
            scene.send(&event(n - n % 7, (n - n % 7) % 20, (n - n % 7) / 20 + 1)).await;
        }
        let inbox = Inbox::new(scene.group());
        let consumer = scene.consumer().batch_max(batch_max).inbox(inbox.clone());
        let running = scene.run(consumer.clone(), Totals::default());
        scene.until_applied(1_000).await;
        running.stop().await;
        scene.check_order().await;
        let figures = consumer.figures();
        assert_eq!((figures.applied, figures.retries, figures.dead), (1_000, 0, 0), "{figures:?}");
        assert!(figures.duplicates > 500, "{figures:?}");
        let counted = [InOrder::Apply, InOrder::Duplicate].map(|what| inbox.count_of(what));
        assert!(counted[0] >= 1_000 && counted[1] > 500, "{counted:?}");
    }
}

/// Another service, which does what it is asked once for each idempotency key.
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
async fn other_services_know_an_effect_by_the_events_id_and_what_it_publishes_commits_with_it() {
    let scene = Scene::set().await;
    for step in postbox::schema::POSTGRES[0].steps {
        sqlx::raw_sql(sqlx::AssertSqlSafe(step.sql("postbox"))).execute(&scene.pool).await.unwrap();
    }
    let (bank, consumer) = (Bank::default(), scene.consumer());
    let running = scene.run(consumer.clone(), bank.clone());
    let events: Vec<_> = (0..10).map(|n| event(n, n % 3, n / 3 + 1)).collect();
    for event in events.iter().chain(&events) {
        scene.send(event).await; // each is in the topic twice
    }
    scene.until("ten effects", async || consumer.figures().applied == 10).await;
    running.stop().await;
    let asked = bank.0.lock().unwrap().clone();
    assert!(asked.values().all(|times| *times >= 2), "{asked:?}");
    let mut ids: Vec<String> = asked.keys().map(EventId::to_string).collect();
    ids.sort();
    assert_eq!(ids, events.iter().map(|event| event.id()).collect::<Vec<_>>());
    let published = "SELECT count(*) FROM postbox.outbox WHERE event_type = 'payment.taken'";
    assert_eq!(sqlx::query_scalar::<_, i64>(published).fetch_one(&scene.pool).await.unwrap(), 10);
}

/// Each effect waits until the other one has begun.
struct Meeting(Barrier);

impl Handler for Meeting {
    async fn apply(&self, _: &mut Tx<'_>, _: &Delivery) -> Result<(), Error> {
        self.0.wait().await;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_several_keys_are_applied_at_once() {
    let scene = Scene::set().await;
    let consumer = scene.consumer();
    for key in [1, 2] {
        scene.send(&event(key, key, 1)).await;
    }
    let running = scene.run(consumer.clone(), Meeting(Barrier::new(2)));
    scene.until("both are applied", async || consumer.figures().applied == 2).await;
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
    let scene = Scene::set().await;
    for n in 0..300 {
        scene.send(&event(n, n % 100, n / 100 + 1)).await;
    }

    let gate = Gate::default();
    let closed = gate.open.write().await;
    let consumer = scene.consumer().workers(8).batch_max(1).bytes_max(1_500); // an event counts as just over 500 bytes
    let running = scene.run(consumer, gate.clone());

    scene.until("the buffer is full", async || gate.arrived.load(SeqCst) >= 3).await;
    tokio::time::sleep(Duration::from_millis(2_500)).await; // the schedule: the partitions are paused after a second
    assert_eq!(gate.arrived.load(SeqCst), 3, "the consumer read beyond `bytes_max`");

    drop(closed);
    scene.until_applied(300).await;
    running.stop().await;
    scene.check_order().await;
}

/// Members come and go while events flow; some effects take long enough to be in the middle of it.
#[tokio::test(flavor = "multi_thread")]
async fn partitions_change_hands_without_double_effect_or_loss() {
    let scene = Scene::set().await;
    let slow = || Totals { pause: Duration::from_millis(2), ..Totals::default() };
    let first = scene.run(scene.consumer().batch_max(3), slow());
    for n in 0..1_000 {
        scene.send(&event(n, n % 20, n / 20 + 1)).await;
    }
    scene.until_applied(50).await;
    let second = scene.run(scene.consumer().batch_max(3), slow());
    scene.until_applied(300).await;
    first.stop().await;
    let third = scene.run(scene.consumer(), slow());
    scene.until_applied(1_000).await;
    second.stop().await;
    third.stop().await;
    scene.check_order().await;
}

/// The example, killed in the middle again and again.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_consumer_leaves_effects_whole() {
    let scene = Scene::set().await;
    sqlx::raw_sql("CREATE TABLE ledger (account text PRIMARY KEY, events bigint NOT NULL)")
        .execute(&scene.pool)
        .await
        .unwrap();
    for n in 0..3_000 {
        scene.send(&event(n, n % 20, n / 20 + 1)).await;
    }
    let applied = async || {
        sqlx::query_scalar::<_, i64>("SELECT coalesce(sum(events), 0)::bigint FROM ledger")
            .fetch_one(&scene.pool)
            .await
            .unwrap()
    };
    let example = std::env::current_exe().unwrap().ancestors().nth(2).unwrap().join("examples/ledger");
    for part in [1, 500, 1_500, 3_000] {
        let mut process = std::process::Command::new(&example);
        process.arg(scene.topic()).env("DATABASE_URL", &scene.url).env("BROKERS", Kafka::shared().bootstrap());
        let mut process = process.spawn().unwrap();
        scene.until(&format!("{part} effects"), async || applied().await >= part).await;
        process.kill().unwrap(); // SIGKILL
        process.wait().unwrap();
    }
    let of_each = sqlx::query_as::<_, (i64, i64)>("SELECT min(events), max(events) FROM ledger");
    assert_eq!(of_each.fetch_one(&scene.pool).await.unwrap(), (150, 150), "none in the place of another");
    assert_eq!(applied().await, 3_000);
}

/// What has begun is finished and acknowledged: nothing comes again.
#[tokio::test(flavor = "multi_thread")]
async fn a_stop_waits_for_effects_that_have_begun() {
    let scene = Scene::set().await;
    let begun = Arc::new(AtomicBool::default());
    let slow = Totals { pause: Duration::from_millis(500), begun: begun.clone(), ..Totals::default() };
    let running = scene.run(scene.consumer(), slow);
    scene.send(&event(1, 1, 1)).await;
    scene.until("an effect has begun", async || begun.load(SeqCst)).await;
    running.stop().await;
    assert_eq!(scene.applied().await, 1);
    let next = scene.consumer();
    let running = scene.run(next.clone(), Totals::default());
    scene.send(&event(2, 1, 2)).await;
    scene.until_applied(2).await;
    running.stop().await;
    assert_eq!(next.figures().duplicates, 0, "it was acknowledged");
}

#[tokio::test]
async fn a_database_without_the_inbox_is_refused_with_the_command() {
    let scene = Scene::set().await;
    sqlx::query("DROP SCHEMA postbox CASCADE").execute(&scene.pool).await.unwrap();
    let error = scene.consumer().run(scene.pool.clone(), Totals::default(), std::future::pending()).await.unwrap_err();
    assert!(error.to_string().contains("run `postbox migrate inbox`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_a_zstd_topic() {
    let scene = Scene::with_topic_settings(&[("compression.type", "zstd")]).await;
    for n in 0..20 {
        scene.send(&event(n, n, 1)).await;
    }
    let running = scene.run(scene.consumer(), Totals::default());
    scene.until_applied(20).await;
    running.stop().await;
    assert_eq!(scene.applied().await, 20);
}
