//! `Consumer`: its defaults, and that the test relay treats an event as production does.

use crate::worker::{fill, left, pool_of};
use postbox::Event;
use postbox::worker::{Consumer, HandlerError, QueuedEvent, TestRelay, Worker};
use sqlx::{PgPool, PgTransaction, raw_sql};
use std::cell::{Cell, RefCell};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;

async fn unhandled(_: &mut PgTransaction<'_>, event: &QueuedEvent) -> Result<(), HandlerError> {
    Err(HandlerError::unhandled(event))
}

async fn commit(tx: &mut PgTransaction<'_>, _: &QueuedEvent) -> Result<(), HandlerError> {
    raw_sql("COMMIT").execute(&mut **tx).await?;
    Ok(())
}

/// Publishes an event of the type `placed`, and drains it on a connection outside a transaction.
async fn drain(
    pool: &PgPool,
    consumer: Consumer<sqlx::Postgres>,
    handler: impl AsyncFn(&mut PgTransaction<'_>, &QueuedEvent) -> Result<(), HandlerError>,
) -> Result<Vec<QueuedEvent>, HandlerError> {
    let mut connection = pool.acquire().await?;
    let mut relay = TestRelay::of(consumer, handler, &mut connection).await?;

    let mut tx = pool.begin().await?;
    postbox::publish(&mut tx, &Event::new("order", "1", "placed")).await?;
    tx.commit().await?;

    relay.drain(&mut connection).await
}

#[tokio::test]
async fn it_declares_its_types_a_day_of_retries_and_several_slots() {
    let stored = "
        SELECT concat_ws(' ', c.event_types, c.attempts_max, c.backoff_max_ms, w.concurrency)
        FROM postbox.queue_consumer c
        JOIN postbox.queue_worker w USING (consumer)";

    for (connections, slots) in [(20, 8), (10, 5), (2, 1)] {
        let pool = pool_of(connections).await;
        fill(&pool, "billing", 1).await;

        let seen = RefCell::new(String::new());
        let read = async |tx: &mut PgTransaction<'_>, _: &QueuedEvent| {
            seen.replace(sqlx::query_scalar(stored).fetch_one(&mut **tx).await?);
            Ok(())
        };
        Consumer::new(pool, "billing", &["placed"]).run_until_empty(read).await.unwrap();

        assert_eq!(seen.take(), format!("[\"placed\"] 300 300000 {slots}"));
    }
}

#[tokio::test]
async fn a_type_without_a_handler_is_ignored_in_a_test_and_in_production() {
    let pool = pool_of(4).await;
    let mail = || Consumer::new(pool.clone(), "mail", &["paid"]);

    drain(&pool, mail(), unhandled).await.unwrap();

    fill(&pool, "mail", 1).await;
    mail().run_until_empty(unhandled).await.unwrap();
    assert_eq!(left(&pool).await, [""; 0]);
}

#[tokio::test]
async fn a_handlers_own_commit_fails_in_a_test_and_in_production() {
    let pool = pool_of(4).await;
    let billing = || Consumer::new(pool.clone(), "billing", &["placed"]);

    let error = drain(&pool, billing(), commit).await.unwrap_err();
    assert!(error.to_string().contains("ended its own transaction"), "{error}");

    fill(&pool, "billing", 1).await;
    billing().run_until_empty(commit).await.unwrap();
    assert_eq!(left(&pool).await, ["billing dead 1"]);
}

#[tokio::test]
async fn a_consumer_of_all_types_may_skip_none_in_a_test() {
    let pool = pool_of(4).await;

    drain(&pool, Consumer::of_all_types(pool.clone(), "audit"), unhandled).await.unwrap_err();
}

#[tokio::test]
async fn a_hanging_call_holds_up_no_other_order_and_times_out() {
    let pool = pool_of(10).await;
    fill(&pool, "mail", 11).await;

    let sent = Cell::new(0);
    let all_sent = Notify::new();
    let has_hung = Cell::new(false);
    let send = async |_: &mut PgTransaction<'_>, _: &QueuedEvent| {
        if !has_hung.replace(true) {
            std::future::pending::<()>().await;
        }

        if sent.replace(sent.get() + 1) == 9 {
            all_sent.notify_one();
        }
        Ok(())
    };
    let mail = || Consumer::new(pool.clone(), "mail", &["placed"]);

    // The default timeout is far away, so only further slots can send the other mails.
    mail().shutdown_timeout(Duration::from_secs(2)).run_until(all_sent.notified(), &send).await.unwrap();
    assert_eq!(sent.get(), 10);

    has_hung.set(false);
    mail().timeout(Duration::from_millis(100)).attempts_max(1).run_until_empty(&send).await.unwrap();
    assert_eq!(left(&pool).await, ["mail dead 1"]);
}

#[tokio::test]
async fn the_test_relay_warns_once_of_a_type_that_a_worker_would_fail_on() {
    static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

    struct Log;

    impl std::io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            LOG.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    let _logging = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(|| Log).finish());
    let pool = pool_of(2).await;
    let mut tx = pool.begin().await.unwrap();
    let mut relay = TestRelay::new(Worker::new(pool, "mail"), unhandled, &mut tx).await.unwrap();

    for order in ["1", "2"] {
        postbox::publish(&mut tx, &Event::new("order", order, "placed")).await.unwrap();
    }
    assert_eq!(relay.drain(&mut tx).await.unwrap().len(), 2);

    let log = String::from_utf8(LOG.lock().unwrap().clone()).unwrap();
    assert_eq!(log.matches("in production it fails and blocks its aggregate").count(), 1, "{log}");
}
