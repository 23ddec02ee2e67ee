//! Handler failures and database outages.

use crate::scene::{Scene, Totals, event};
use postbox::{EventId, Inbox};
use postbox_consumer::{Consumer, Delivery, Error, Gap, Handler, Reject, Session, Tx};
use postbox_testkit::services::{Kafka, Mode, PgBouncer, TcpProxy};
use sqlx::{Executor, PgPool};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_fails_is_dead_at_last_and_is_applied_when_somebody_wants_it() {
    let scene = Scene::set().await;
    let handler = Totals { failing: vec![3], rejected: vec![4], ..Totals::default() };
    let consumer = scene.consumer();
    let running = scene.run(consumer.clone(), handler.clone());
    for n in 1..=100 {
        scene.send(&event(n, n % 10, n / 10 + 1)).await;
    }
    scene.until_applied(98).await;
    scene.until("both are dead", async || consumer.figures().dead == 2).await;
    assert_eq!(consumer.figures().retries, 3 + 1, "three tries of one, none more of what can never be applied");
    let dead = "SELECT delivery->>'event_type' || ' ' || convert_from(payload, 'UTF8') || ' ' || error || ' ' || attempts FROM postbox.inbox_dead ORDER BY error";
    let dead: Vec<String> = sqlx::query_scalar(dead).fetch_all(&scene.pool).await.unwrap();
    assert_eq!(dead, ["order.moved 3 3 fails 3", "order.moved 4 4 is nonsense 1"]);
    // Not mended yet: it is dead again.
    let retry = "SELECT postbox.inbox_retry($1, $2::text::uuid)";
    let retry = async || {
        sqlx::query_scalar::<_, i64>(retry).bind(scene.group()).bind(event(3, 3, 1).id()).fetch_one(&scene.pool).await
    };
    assert_eq!(retry().await.unwrap(), 1);
    let tried = "SELECT EXISTS (SELECT FROM postbox.inbox_dead WHERE attempts = 4 AND NOT again)";
    scene.until("it is tried", async || sqlx::query_scalar(tried).fetch_one(&scene.pool).await.unwrap()).await;
    handler.mended.store(true, SeqCst);
    assert_eq!(retry().await.unwrap(), 1);
    scene.until_applied(99).await;
    let discard = "SELECT postbox.inbox_discard($1, $2::text::uuid)";
    let discarded: bool =
        sqlx::query_scalar(discard).bind(scene.group()).bind(event(4, 4, 1).id()).fetch_one(&scene.pool).await.unwrap();
    assert!(discarded);
    running.stop().await;
    let left: i64 = sqlx::query_scalar("SELECT count(*) FROM postbox.inbox_dead").fetch_one(&scene.pool).await.unwrap();
    assert_eq!(left, 0);
}

/// As the driver leaves it where a handler of the application is dropped while it begins: nobody would commit the letter.
#[tokio::test(flavor = "multi_thread")]
async fn an_open_transaction_in_the_applications_pool_takes_no_letter() {
    let scene = Scene::set().await;
    let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1).connect(&scene.url).await.unwrap();
    sqlx::raw_sql("BEGIN").execute(&pool).await.unwrap();
    let consumer = scene.consumer();
    let running = scene.run_on(pool, consumer.clone(), Totals { rejected: vec![1], ..Totals::default() });
    scene.send(&event(1, 1, 1)).await;
    scene.until("it is dead", async || consumer.figures().dead == 1).await;
    let letters: i64 =
        sqlx::query_scalar("SELECT count(*) FROM postbox.inbox_dead").fetch_one(&scene.pool).await.unwrap();
    assert_eq!(letters, 1);
    running.stop().await;
}

/// As where an event before it was not done yet: its place was not acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_event_that_comes_again_and_is_applied_leaves_no_letter() {
    for numbered in [false, true] {
        let scene = Scene::set().await;
        let consumer = || if numbered { scene.consumer().numbered(Gap::Wait) } else { scene.consumer() };
        let (first, handler) = (consumer(), Totals { rejected: vec![3], ..Totals::default() });
        let running = scene.run(first.clone(), handler);
        scene.send(&event(3, 7, 1)).await;
        scene.until("it is dead", async || first.figures().dead == 1).await;
        running.stop().await;
        let running = scene.run(consumer(), Totals::default());
        scene.send(&event(3, 7, 1)).await;
        scene.until_applied(1).await;
        running.stop().await;
        let running = scene.run(consumer(), Totals::default());
        let letters = "SELECT count(*) FROM postbox.inbox_dead";
        scene
            .until("no letter", async || {
                sqlx::query_scalar::<_, i64>(letters).fetch_one(&scene.pool).await.unwrap() == 0
            })
            .await;
        running.stop().await;
        assert_eq!(scene.applied().await, 1);
    }
}

/// Neither loses an event nor ends a worker.
#[tokio::test(flavor = "multi_thread")]
async fn a_handler_may_panic_or_overlook_an_error() {
    let scene = Scene::set().await;
    let handler = Totals { careless: vec![3, 33], panicking: (50..60).collect(), ..Totals::default() };
    let consumer = scene.consumer();
    let running = scene.run(consumer.clone(), handler);
    for n in 0..100 {
        scene.send(&event(n, n % 10, n / 10 + 1)).await;
    }
    scene.until_applied(100).await;
    running.stop().await;
    scene.check_order().await;
    assert_eq!((consumer.figures().retries, consumer.figures().dead), (12, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn while_the_database_is_away_no_attempt_is_spent() {
    let scene = Scene::set().await;
    let port = scene.url.split([':', '/']).find_map(|part| part.parse().ok()).unwrap();
    let proxy = TcpProxy::start(port).unwrap();
    let counter = TcpProxy::start(proxy.port()).unwrap(); // sees the connections that the other proxy refuses
    let url = scene.url.replace(&format!(":{port}/"), &format!(":{}/", counter.port()));
    let pool = PgPool::connect(&url).await.unwrap();
    let consumer = scene.consumer();
    let running = scene.run_on(pool, consumer.clone(), Totals::default());
    for n in 0..2_000 {
        scene.send(&event(n, n % 20, n / 20 + 1)).await;
        if n % 500 == 100 {
            scene.until_applied(n / 2).await;
            proxy.set(Mode::Refuse);
            let (before, next) = (counter.accepted(), n + 1);
            scene.send(&event(next, next % 20, next / 20 + 1)).await;
            scene.until("the consumer fails to reconnect", async || counter.accepted() >= before + 8).await;
            assert!(scene.applied().await <= next, "an event was applied during the outage");
            proxy.set(Mode::Pass);
        }
    }
    scene.until_applied(2_000).await;
    running.stop().await;
    scene.check_order().await;
    let figures = consumer.figures();
    assert_eq!((figures.retries, figures.dead), (0, 0), "{figures:?}");
}

/// It looks like an outage each time, and must hold up nobody.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_ends_its_own_session_is_dead_at_last() {
    let scene = Scene::set().await;
    let consumer = scene.consumer();
    for n in 0..30 {
        scene.send(&event(n, n % 10, n / 10 + 1)).await;
    }
    let running = scene.run(consumer.clone(), Totals { deadly: vec![23], ..Totals::default() });
    scene.until_applied(29).await;
    scene.until("it is dead", async || consumer.figures().dead == 1).await;
    running.stop().await;
    scene.check_order().await;
}

/// As when it starts again while there is nothing to do.
#[tokio::test(flavor = "multi_thread")]
async fn sessions_that_the_server_has_ended_are_nobodys_fault() {
    let scene = Scene::set().await;
    let consumer = scene.consumer().attempts_max(1);
    let running = scene.run(consumer.clone(), Totals::default());
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
    for n in 0..20 {
        scene.send(&event(n, n % 10, n / 10 + 1)).await;
        scene.until_applied(n + 1).await;
        sqlx::query(end).execute(&scene.pool).await.unwrap();
    }
    running.stop().await;
    assert_eq!((consumer.figures().retries, consumer.figures().dead), (0, 0));
    scene.check_order().await;
}

/// As where two are started with one configuration: it would never get an event again.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_another_one_replaces_ends_with_an_error() {
    let scene = Scene::set().await;
    let consumer = scene.consumer().option("group.instance.id", "one");
    let first = consumer.clone().run(scene.pool.clone(), Totals::default(), std::future::pending());
    let first = tokio::spawn(first);
    scene.send(&event(1, 7, 1)).await;
    scene.until_applied(1).await;
    let second = scene.run(consumer, Totals::default());
    let ended = tokio::time::timeout(Duration::from_secs(60), first).await.expect("it ends").unwrap();
    assert!(ended.unwrap_err().to_string().contains("Fatal"));
    scene.send(&event(2, 7, 2)).await;
    scene.until_applied(2).await;
    second.stop().await;
}

/// A pooler gives each transaction to a session that may be another one, which has not prepared what the last one had.
#[tokio::test]
async fn a_session_may_be_a_poolers() {
    let scene = Scene::set().await;
    let (server, database) = scene.url.rsplit_once('/').unwrap();
    let pooler = PgBouncer::start(server.rsplit_once(':').unwrap().1.parse().unwrap(), "transaction").unwrap();
    let pool = PgPool::connect(&pooler.url(database)).await.unwrap();
    let mut session = Session::open(&pool, &Inbox::new("billing"), Duration::from_secs(9)).await.unwrap();
    let backend = async |session: &mut Session| {
        let row = session.tx().fetch_one(sqlx::raw_sql("SELECT pg_backend_pid()")).await.unwrap();
        sqlx::Row::get::<i32, _>(&row, 0)
    };
    let (mut backends, mut others) = (std::collections::HashSet::new(), Vec::new());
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

/// Refuses each event at first; then writes down what it was given.
struct Reluctant;

impl Handler for Reluctant {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        if event.attempts == 0 {
            return Err(Reject("not yet".into()).into());
        }
        let given = format!("{} {}", event.event_type, event.aggregate_id.replace('\0', "NUL"));
        sqlx::query("INSERT INTO applied (key) VALUES ($1)").bind(given).execute(&mut **tx).await?;
        Ok(())
    }
}

/// Of other producers, whose keys and names of headers are any bytes.
#[tokio::test(flavor = "multi_thread")]
async fn strange_bytes_end_no_consumer_and_a_dead_event_comes_back_as_it_was() {
    let scene = Scene::set().await;
    let send = r#"printf 'a\\u0000:1\nb\0:1\nc\376:1\nc\377:1\n' |
        kcat -P -b "$0" -t "$1" -K: -H "$(printf 'caf\351=1')" -H event_type=moved"#;
    let sent =
        std::process::Command::new("sh").args(["-c", send, &Kafka::shared().bootstrap(), scene.topic()]).status();
    assert!(sent.unwrap().success());
    let consumer = scene.consumer();
    let running = scene.run(consumer.clone(), Reluctant);
    scene.until("all are dead", async || consumer.figures().dead == 4).await;
    sqlx::query("SELECT postbox.inbox_retry($1)").bind(scene.group()).execute(&scene.pool).await.unwrap();
    scene.until_applied(4).await;
    running.stop().await;
    let given: Vec<String> =
        sqlx::query_scalar("SELECT key FROM applied ORDER BY 1").fetch_all(&scene.pool).await.unwrap();
    assert_eq!(given, [r"moved a\u0000", "moved bNUL", r"moved c\xfe", r"moved c\xff"]);
}

/// Adds each order to one of few customers; counts its calls, and the deadlocks that the server had to find.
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

#[tokio::test(flavor = "multi_thread")]
async fn batches_whose_keys_share_rows_give_way_and_cost_no_attempt() {
    const EVENTS: i64 = 2_000;
    let scene = Scene::set().await;
    for n in 0..EVENTS {
        scene.send(&event(n, n, 1)).await;
    }
    let (consumer, handler) = (scene.consumer(), Customers::default());
    let running = scene.run(consumer.clone(), handler.clone());
    let is_done = async || {
        // A session that the machine leaves out for a second may still find one.
        assert!(handler.deadlocks.load(SeqCst) < 3, "each costs all workers a second");
        consumer.figures().applied == EVENTS as u64
    };
    scene.until("all are applied", is_done).await;
    running.stop().await;
    let sum: i64 = sqlx::query_scalar("SELECT sum(events)::bigint FROM total").fetch_one(&scene.pool).await.unwrap();
    assert_eq!((sum, consumer.figures().retries), (EVENTS, 0));
    assert!(handler.calls.load(SeqCst) <= 2 * EVENTS, "once in a batch, and once alone");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_broker_is_not_flooded_with_connections() {
    const CONNECTIONS: u32 = 20;

    let scene = Scene::set().await;
    let broker = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let consumer = Consumer::new(&broker.local_addr().unwrap().to_string(), scene.group(), &[scene.topic()]);

    let started = Instant::now();
    let _running = scene.run(consumer, Totals::default());
    for _ in 0..CONNECTIONS {
        drop(tokio::time::timeout(Duration::from_secs(60), broker.accept()).await.unwrap());
    }

    // A slow machine only lowers the rate.
    let per_second = f64::from(CONNECTIONS) / started.elapsed().as_secs_f64();
    assert!(per_second < 10.0, "{per_second} connections a second");
}
