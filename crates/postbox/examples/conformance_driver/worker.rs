//! The worker and its two handlers.

use crate::steps::{OrderPlaced, execute, insert_effect};
use crate::{Database, text};
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox::worker::{HandlerError, QueuedEvent, Worker};
use postbox::{Event, Outbox};
use serde_json::{Value, json};
use sqlx::PgTransaction;
use std::time::Duration;
use tokio::sync::watch;

/// Holds `stop` until the running handlers have finished.
pub(crate) async fn run(database: Database, request: Value, mut stop: watch::Receiver<()>) {
    let (outbox, number) = (database.outbox(), |name: &str| request[name].as_u64().unwrap_or(1) as usize);
    let worker = Worker::new(database.pool, text(&request["consumer"])).schema(&database.schema);
    let worker = worker.concurrency(number("concurrency")).batch(number("batch")).listen(!database.is_pooled);
    let handler = async move |tx: &mut PgTransaction<'_>, event: &QueuedEvent| handle(&outbox, tx, event).await;
    if let Err(error) = worker.run(async { _ = stop.changed().await }, handler).await {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

async fn handle(outbox: &Outbox, tx: &mut PgTransaction<'_>, event: &QueuedEvent) -> Result<(), HandlerError> {
    if let Some(OrderPlaced { total, note, .. }) = event.typed()? {
        return Ok(insert_effect(tx, event.event_id, &format!("{total}|{note}")).await?);
    } else if (&*event.event_type, event.schema_version) != ("raw", 1) {
        return Err(format!("no handler for {}", event.event_type).into());
    }
    let detail = json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "aggregate_seq": event.aggregate_seq.map(|seq| seq.to_string()),
        "schema_version": event.schema_version,
        "content_type": event.content_type,
        "headers": event.headers,
        "binary": event.payload.as_ref().map(|bytes| BASE64_STANDARD.encode(bytes)),
        "attempts": event.attempts,
    });
    insert_effect(tx, event.event_id, &detail.to_string()).await?;
    if let Some(sql) = event.headers.get("sql") {
        execute(tx, sql).await?;
    }
    match event.headers.get("act").map(String::as_str) {
        Some("forward") => {
            let next = Event::new("raw", "forwarded", "forwarded");
            let next =
                event.headers.get("correlation_id").iter().fold(next, |next, id| next.header("correlation_id", *id));
            Ok(outbox.publish(tx, &next).await.map(drop)?)
        }
        Some("fail") => Err("it failed".into()),
        Some("later") => Err(HandlerError::later(Duration::from_secs(3_600), "not now")),
        Some("crash") => std::process::exit(137),
        _ => Ok(()),
    }
}
