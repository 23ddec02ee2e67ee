//! `Consumer`: its defaults, and that the test relay treats an event as production does.

use crate::worker::{fill, left, pool_of};
use postbox::Event;
use postbox::worker::{Consumer, HandlerError, QueuedEvent, TestRelay};
use sqlx::{PgPool, PgTransaction, raw_sql};
use std::cell::{Cell, RefCell};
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

    let drained = relay.drain(&mut connection).await;

    // A later run until empty would wait for a real relay to deliver this event.
    raw_sql("DELETE FROM postbox.outbox").execute(&mut *connection).await?;
    drained
}

#[tokio::test]
async fn it_declares_its_types_and_several_slots() {
    let stored = "
        SELECT concat_ws(' ', c.event_types, w.concurrency)
        FROM postbox.queue_consumer c
        JOIN postbox.queue_worker w USING (consumer)";

    for (connections, slots) in [(20, 8), (10, 5), (2, 1)] {
        let pool = pool_of(connections).await;
        let billing = fill(&pool, "billing", 1).await;

        let seen = RefCell::new(String::new());
        let read = async |tx: &mut PgTransaction<'_>, _: &QueuedEvent| {
            seen.replace(sqlx::query_scalar(stored).fetch_one(&mut **tx).await?);
            Ok(())
        };
        billing.run_until_empty(read).await.unwrap();

        assert_eq!(seen.take(), format!("[\"placed\"] {slots}"));
    }
}

#[tokio::test]
async fn a_type_without_a_handler_is_ignored_in_a_test_and_in_production() {
    let pool = pool_of(4).await;
    let mail = || Consumer::new(pool.clone(), "mail", &["paid"]);

    drain(&pool, mail(), unhandled).await.unwrap();

    drop(fill(&pool, "mail", 1).await);
    mail().run_until_empty(unhandled).await.unwrap();
    assert_eq!(left(&pool).await, [""; 0]);
}

#[tokio::test]
async fn a_handlers_own_commit_fails_in_a_test_and_in_production() {
    let pool = pool_of(4).await;
    let billing = Consumer::new(pool.clone(), "billing", &["placed"]);

    let error = drain(&pool, billing, commit).await.unwrap_err();
    assert!(error.to_string().contains("ended its own transaction"), "{error}");

    fill(&pool, "billing", 1).await.run_until_empty(commit).await.unwrap();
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
    drop(fill(&pool, "mail", 11).await);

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
async fn the_attempts_that_a_migration_has_declared_hold() {
    let pool = pool_of(2).await;
    let billing = fill(&pool, "billing", 1).await;
    let migration = r#"SELECT postbox.declare_consumer('billing', '{"attempts_max": 3, "backoff_ms": 1}')"#;
    raw_sql(migration).execute(&pool).await.unwrap();

    let calls = Cell::new(0);
    let third_call = Notify::new();
    let fail = async |_: &mut PgTransaction<'_>, _: &QueuedEvent| {
        calls.set(calls.get() + 1);
        if calls.get() == 3 {
            third_call.notify_one();
        }
        Err("it failed".into())
    };
    billing.run_until(third_call.notified(), fail).await.unwrap();

    // The queue's next sweep marks the event as dead.
    billing.run_until_empty(unhandled).await.unwrap();
    assert_eq!(left(&pool).await, ["billing dead 3"]);
}
