//! The shorter code samples of docs/libraries/rust.md. `DATABASE_URL` names the quick start's database.

use postbox::worker::{Consumer, HandlerError, Order, QueuedEvent, TestRelay};
use postbox::{Event, EventId, Inbox, Outbox};
use shop::OrderPlaced;
use sqlx::{PgPool, PgTransaction, Postgres};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Stands in for a mail provider, which sends one mail for each idempotency key.
#[derive(Clone, Default)]
struct Mailer(Arc<Mutex<BTreeMap<EventId, String>>>);

impl Mailer {
    async fn remind(&self, order: &str, idempotency_key: EventId) -> Result<(), HandlerError> {
        self.0.lock().unwrap().insert(idempotency_key, order.into());
        Ok(())
    }

    fn orders(&self) -> Vec<String> {
        self.0.lock().unwrap().values().cloned().collect()
    }
}

fn mail(pool: PgPool, mailer: Mailer) -> Consumer<Postgres> {
    let remind = async move |event: QueuedEvent| mailer.remind(&event.aggregate_id, event.event_id).await;
    Consumer::new(pool, "mail", &[]).order(Order::None).without_transaction("order.reminded", remind).concurrency(200)
}

async fn other_types(_: &mut PgTransaction<'_>, event: &QueuedEvent) -> Result<(), HandlerError> {
    Err(HandlerError::unhandled(event))
}

async fn bill_all(tx: &mut PgTransaction<'_>, events: &[QueuedEvent]) -> Result<(), HandlerError> {
    let mut ids = Vec::new();
    let mut totals = Vec::new();
    for event in events {
        let order: OrderPlaced = event.typed()?.ok_or_else(|| HandlerError::unhandled(event))?;
        ids.push(order.id);
        totals.push(order.total);
    }

    let insert = sqlx::query("INSERT INTO invoices (order_id, total) SELECT * FROM unnest($1, $2)");
    insert.bind(ids).bind(totals).execute(&mut **tx).await?;
    Ok(())
}

async fn place(tx: &mut PgTransaction<'_>) -> Result<(), Error> {
    let seq = postbox::next_seq(&mut *tx, "order", "42").await?;
    let placed = Event::of(&OrderPlaced { id: 42, total: 10 })?.aggregate_seq(seq).header("tenant", "acme");
    postbox::publish(&mut *tx, &placed).await?;

    let scan = Event::new("order", "42", "order.scanned").binary(b"%PDF").content_type("application/pdf");
    postbox::publish(&mut *tx, &scan).await?;

    let reminder = Event::new("order", "42", "order.reminded").json_text(r#"{"by": "mail"}"#);
    postbox::publish(&mut *tx, &reminder.available_after(Duration::from_secs(3600))).await?;
    Ok(())
}

async fn receive(pool: &PgPool, inbox: &Inbox, event_id: &str, order: &OrderPlaced) -> Result<(), Error> {
    let event_id = postbox::to_event_id(event_id).ok_or("the message has no event id")?;

    let mut tx = pool.begin().await?;
    if inbox.accept(&mut tx, event_id).await? {
        let insert = sqlx::query("INSERT INTO invoices (order_id, total) VALUES ($1, $2)");
        insert.bind(order.id).bind(order.total).execute(&mut *tx).await?;
    }
    Ok(tx.commit().await?) // acknowledge the message only after the commit
}

#[tokio::test]
async fn placing_an_order_publishes_its_event() -> Result<(), Error> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let mut tx = pool.begin().await?;

    place(&mut tx).await?; // the code under test

    let published = Outbox::default().published(&mut tx).await?;
    assert_eq!(published[0].event_type, "order.placed");
    Ok(tx.rollback().await?)
}

#[tokio::test]
async fn a_duplicate_has_no_effect() -> Result<(), Error> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let inbox = Inbox::new("billing-webhook");
    let id = SystemTime::UNIX_EPOCH.elapsed()?.as_micros().try_into()?;
    let order = OrderPlaced { id, total: 10 };

    receive(&pool, &inbox, &format!("shop:{id}"), &order).await?;
    receive(&pool, &inbox, &format!("shop:{id}"), &order).await?;

    let count = sqlx::query_scalar("SELECT count(*) FROM invoices WHERE order_id = $1");
    let invoices: i64 = count.bind(id).fetch_one(&pool).await?;
    assert_eq!(invoices, 1);
    Ok(())
}

#[tokio::test]
async fn a_reminder_is_sent_after_an_hour() -> Result<(), HandlerError> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let mailer = Mailer::default();
    let mut tx = pool.begin().await?;
    let mut relay = TestRelay::of(mail(pool, mailer.clone()), other_types, &mut tx).await?;

    place(&mut tx).await?;
    relay.drain(&mut tx).await?;
    assert!(mailer.orders().is_empty());

    relay.advance(&mut tx, Duration::from_secs(3600)).await?;
    relay.drain(&mut tx).await?;
    assert_eq!(mailer.orders(), ["42"]);
    Ok(tx.rollback().await?)
}

#[tokio::test]
async fn a_list_of_orders_is_billed() -> Result<(), HandlerError> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let mut tx = pool.begin().await?;
    let billing = Consumer::new(pool, "billing", &["order.placed"]).batches(bill_all);
    let mut relay = TestRelay::of_batches(billing, &mut tx).await?;

    for id in [-1, -2] {
        postbox::publish(&mut tx, &Event::of(&OrderPlaced { id, total: 10 })?).await?;
    }
    relay.drain(&mut tx).await?;

    let count = sqlx::query_scalar("SELECT count(*) FROM invoices WHERE order_id < 0");
    let invoices: i64 = count.fetch_one(&mut *tx).await?;
    assert_eq!(invoices, 2);
    Ok(tx.rollback().await?)
}
