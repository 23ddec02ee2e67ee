//! The outbox relay that articles recommend: lock a batch of pending rows, send it to Kafka, mark it, and commit.
//! `cargo x bench peers` uses this loop as a baseline.
//!
//! The loop is a separate program, so that its memory does not include that of the harness.

use anyhow::{Context, Result, bail};
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio_postgres::{NoTls, Row};

const BATCH: usize = 1_000;
/// The pause after a batch that was not full.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The settings of postbox's Kafka sink that affect speed or guarantees.
const PRODUCER: [(&str, &str); 5] = [
    ("acks", "all"),
    ("enable.idempotence", "true"),
    ("partitioner", "murmur2_random"),
    ("linger.ms", "5"),
    ("socket.nagle.disable", "true"),
];

/// Relays `app.outbox_events` until SIGTERM. `args` are the PostgreSQL URL, the Kafka brokers and the topic.
///
/// # Errors
/// Fails on the first error from the database or the broker.
pub fn run(args: &[String]) -> Result<()> {
    let [url, brokers, topic] = args else { bail!("expected three arguments: URL BROKERS TOPIC") };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(relay(url, brokers, topic))
}

async fn relay(url: &str, brokers: &str, topic: &str) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;

    let mut config = ClientConfig::new();
    for (name, value) in PRODUCER {
        config.set(name, value);
    }
    let producer: FutureProducer = config.set("bootstrap.servers", brokers).create()?;

    let (mut client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);

    let select = format!(
        "SELECT id, aggregate_type, aggregate_id, event_type, payload::text, headers::text
         FROM app.outbox_events
         WHERE published_at IS NULL
         ORDER BY id
         LIMIT {BATCH}
         FOR UPDATE SKIP LOCKED"
    );
    let select = client.prepare(&select).await?;
    let mark = client.prepare("UPDATE app.outbox_events SET published_at = now() WHERE id = ANY($1)").await?;

    loop {
        let transaction = client.transaction().await?;
        let rows = transaction.query(&select, &[]).await?;

        let deliveries: Vec<_> = rows.iter().map(|row| send(&producer, topic, row)).collect::<Result<_>>()?;
        for delivery in deliveries {
            delivery.await.context("the producer stopped")?.map_err(|(error, _)| error)?;
        }

        if !rows.is_empty() {
            let ids: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
            transaction.execute(&mark, &[&ids]).await?;
        }
        transaction.commit().await?;

        let pause = async {
            if rows.len() < BATCH {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased; // a backlog must not delay the shutdown
            _ = terminate.recv() => return Ok(()),
            () = pause => {}
        }
    }
}

/// Queues a row with the key and the headers that postbox would send.
fn send(producer: &FutureProducer, topic: &str, row: &Row) -> Result<DeliveryFuture> {
    let id: i64 = row.get(0);
    let [aggregate_type, aggregate_id, event_type, payload, custom]: [&str; 5] = [1, 2, 3, 4, 5].map(|n| row.get(n));

    // The row's id is an integer, so it is padded to a UUID to give the header the same size as postbox's.
    let event_id = format!("00000000-0000-8000-8000-{id:012x}");
    let outbox_id = id.to_string();
    let standard = [
        ("event_id", event_id.as_str()),
        ("event_type", event_type),
        ("aggregate_type", aggregate_type),
        ("outbox_id", outbox_id.as_str()),
    ];
    let custom: BTreeMap<&str, &str> = serde_json::from_str(custom)?;

    let mut headers = OwnedHeaders::new_with_capacity(standard.len() + custom.len());
    for (key, value) in standard.into_iter().chain(custom) {
        headers = headers.insert(Header { key, value: Some(value) });
    }

    let record = FutureRecord::to(topic).key(aggregate_id).payload(payload).headers(headers);
    Ok(producer.send_result(record).map_err(|(error, _)| error)?)
}
