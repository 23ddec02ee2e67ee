//! The test relay, inside a transaction and after commits.
//!
//! `TestRelay` lets an application's tests run handlers without a relay process. `drain` passes each new event to the consumers
//! and returns those events. `advance` moves its clock, so that delayed events become due.

use crate::db::{Db, on_mariadb};
use postbox::Event;
use postbox::worker::{Consumer, HandlerError, QueuedEvent, TestRelay};
use postbox_testkit::services::PgVersion;
use sqlx::{Connection, MySqlPool, PgTransaction, Transaction};
use std::cell::Cell;
use std::time::{Duration, SystemTime};

const HOUR: Duration = Duration::from_secs(3_600);

fn event(event_type: &str) -> Event {
    Event::new("order", "🦀", event_type)
}

fn types(events: &[QueuedEvent]) -> Vec<&str> {
    events.iter().map(|event| &*event.event_type).collect()
}

/// `billing` publishes two events for each order, and fails once. `mail` has no transaction.
macro_rules! an_order_is_billed_and_expires {
    ($database:ty, $pool:expr, $schema:expr, $outbox:expr, $connection:expr) => {{
        let fails = Cell::new(true);
        let bill = async |tx: &mut Transaction<'_, $database>, _: &QueuedEvent| {
            $outbox.publish(&mut *tx, &event("expired").available_after(HOUR)).await?;
            $outbox.publish(&mut *tx, &event("billed").binary(b"\xff")).await?;
            if fails.take() { Err("it failed".into()) } else { Ok(()) }
        };
        let (sender, mails) = std::sync::mpsc::channel();
        let send = async move |event: QueuedEvent| Ok(sender.send(event)?);

        let mail = Consumer::new($pool.clone(), "mail", &[]).schema($schema).without_transaction("placed", send);
        let billing = Consumer::new($pool.clone(), "billing", &["placed"]);
        let relay = TestRelay::of(mail, async |_, event| Err(HandlerError::unhandled(event)), &mut $connection);
        let mut relay = relay.await.unwrap().consumer(billing, bill);
        // The delay of `expired` must count from its publication, and not from the start of the clock.
        relay.advance(&mut $connection, HOUR * 5).await.unwrap();

        let mut tx = Connection::begin(&mut *$connection).await.unwrap();
        $outbox.publish(&mut tx, &event("placed").json_text("[ 1 ]").header("by", "ann")).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(relay.drain(&mut $connection).await.unwrap_err().to_string(), "it failed");

        // The failed attempt's events were rolled back. Only `billing` is retried, so `mail` gets `placed` once.
        let events = relay.drain(&mut $connection).await.unwrap();
        assert_eq!(types(&events), ["placed", "billed"]);
        assert_eq!(Vec::from_iter(mails.try_iter()), events[..1]);
        assert_eq!(events[0].aggregate_id, "🦀");
        assert_eq!(events[0].headers["by"], "ann");
        assert!(events[0].published_at > SystemTime::now() - HOUR * 24 && !events[0].is_backfill);
        assert_eq!(events[0].payload.as_deref().unwrap(), b"[ 1 ]");
        assert_eq!(events[1].payload.as_deref().unwrap(), b"\xff");

        // `expired` is due after the second half hour, and is delivered only once.
        for expected in [vec![], vec!["expired"], vec![]] {
            relay.advance(&mut $connection, HOUR / 2).await.unwrap();
            assert_eq!(types(&relay.drain(&mut $connection).await.unwrap()), expected);
        }
    }};
}

#[tokio::test]
async fn events_reach_their_handlers_on_postgres() {
    let db = Db::fresh(PgVersion::installed()).await;
    let pool = db.pool().await;
    let outbox = postbox::Outbox::default();

    let mut connection = pool.acquire().await.unwrap();
    an_order_is_billed_and_expires!(sqlx::Postgres, pool, "postbox", outbox, connection);

    let mut tx = pool.begin().await.unwrap();
    an_order_is_billed_and_expires!(sqlx::Postgres, pool, "postbox", outbox, tx);
    tx.rollback().await.unwrap();
    // Only the first run's events remain, in the order of their inserts.
    assert_eq!(db.event_types().await, ["placed", "expired", "billed"]);
}

#[tokio::test]
async fn events_reach_their_handlers_on_mysql() {
    let (database, url) = on_mariadb();
    let pool = MySqlPool::connect_lazy(&url).unwrap();
    let outbox = postbox::mysql::Outbox::new(&database);

    let mut connection = pool.acquire().await.unwrap();
    an_order_is_billed_and_expires!(sqlx::MySql, pool, &database, outbox, connection);

    let mut tx = pool.begin().await.unwrap();
    an_order_is_billed_and_expires!(sqlx::MySql, pool, &database, outbox, tx);
}

#[tokio::test]
async fn ids_delays_and_the_limit() {
    async fn unhandled(_: &mut PgTransaction<'_>, event: &QueuedEvent) -> Result<(), HandlerError> {
        Err(HandlerError::unhandled(event))
    }

    let pool = Db::fresh(PgVersion::installed()).await.pool().await;
    let mut tx = pool.begin().await.unwrap();
    let billing = Consumer::new(pool, "billing", &["listed"]);
    let mut relay = TestRelay::of(billing, unhandled, &mut tx).await.unwrap();

    // Both copies have one id, so only one is delivered. It comes before `last`, because it is due earlier.
    let twice = event("twice").available_after(HOUR);
    for event in [&event("last").available_after(HOUR * 2), &twice, &twice] {
        postbox::publish(&mut tx, event).await.unwrap();
    }
    relay.advance(&mut tx, HOUR * 2).await.unwrap();
    assert_eq!(types(&relay.drain(&mut tx).await.unwrap()), ["twice", "last"]);

    // These are 10,001 events. `drain` takes more than 10,000 as a sign that handlers publish in a cycle.
    let flood = "
        INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
        SELECT 'order', '1', 'flood'
        FROM generate_series(0, 10000)";
    sqlx::raw_sql(flood).execute(&mut *tx).await.unwrap();
    assert!(relay.drain(&mut tx).await.unwrap_err().to_string().contains("more than 10000"));

    // The consumer has skipped all events so far. For a type that it declares, a missing handler is an error.
    postbox::publish(&mut tx, &event("listed")).await.unwrap();
    assert!(relay.drain(&mut tx).await.unwrap_err().to_string().contains("no handler"));
}
