//! The request `work`: configures a consumer, and runs it with the handlers that the suite expects.
//!
//! The conformance suite runs the same cases against every language's library. `clients/conformance/README.md` specifies
//! the request's fields and each handler. A handler inserts an *effect*, a row that shows the suite what was applied.

use crate::script::Scripts;
use crate::steps::{OrderPlaced, execute, insert_effect};
use crate::{Database, lists, script, text};
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox::worker::{Consumer, HandlerError, Middleware, Order, QueueDatabase, QueuedEvent};
use postbox::{DatabaseError, Event, Outbox};
use serde_json::{Value, json};
use sqlx::mysql::MySqlPoolOptions;
use sqlx::{MySql, MySqlTransaction, PgTransaction, Pool, Postgres, Transaction};
use std::time::Duration;
use tokio::sync::watch;

/// Logs around each handler, if it has a name. Middleware is part of a consumer's type, so it is added even when it is off.
struct Logging(Option<&'static str>);

impl Middleware for Logging {
    async fn around(
        &self,
        _: &str,
        _: &QueuedEvent,
        next: impl Future<Output = Result<(), HandlerError>>,
    ) -> Result<(), HandlerError> {
        if let Some(name) = self.0 {
            eprintln!("before {name}");
        }

        let result = next.await;

        if let Some(name) = self.0 {
            eprintln!("after {name}");
        }
        result
    }
}

/// Holds `stop` until the running handlers have finished. On MySQL, the driver runs only scripts.
///
/// Returns the answer for a run until empty. Any other run ends the process if it fails.
pub(crate) async fn run(database: Database, request: Value, stop: watch::Receiver<()>) -> Result<Value, DatabaseError> {
    let until_empty = request["until_empty"] == true;
    let result = if database.url.starts_with("mysql:") {
        let options = MySqlPoolOptions::new().max_connections(database.pool.options().get_max_connections());
        let pool = options.connect_lazy(&database.url).expect("the URL is valid");
        let scripts = Scripts { pool: pool.clone(), schema: database.schema.clone() };
        let consumer = configure(pool, &database, &request);

        if request["list"].is_string() {
            lists::work(consumer, scripts, &request, stop).await
        } else {
            let handler = async move |tx: &mut MySqlTransaction<'_>, event: &QueuedEvent| {
                handle_on_mysql(&scripts, tx, event).await
            };
            work(consumer, &request, stop, handler).await
        }
    } else {
        let scripts = Scripts { pool: database.pool.clone(), schema: database.schema.clone() };
        let consumer = configure(database.pool.clone(), &database, &request);

        if request["list"].is_string() {
            lists::work(consumer, scripts, &request, stop).await
        } else {
            let handler =
                async move |tx: &mut PgTransaction<'_>, event: &QueuedEvent| handle(&scripts, tx, event).await;
            work(consumer, &request, stop, handler).await
        }
    };

    let Err(error) = result else { return Ok(Value::Null) };
    if !until_empty {
        eprintln!("{error}");
        std::process::exit(1);
    }
    error.pause_reason().map(Value::from).ok_or(error)
}

async fn work<DB: QueueDatabase>(
    consumer: Consumer<DB>,
    request: &Value,
    mut stop: watch::Receiver<()>,
    handler: impl AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
) -> Result<(), DatabaseError> {
    let logging = |name| Logging((request["middleware"] == true).then_some(name));
    let consumer = consumer.middleware(logging("outer")).middleware(logging("inner"));

    if request["until_empty"] == true {
        return consumer.run_until_empty(handler).await;
    }
    consumer.run_until(async { _ = stop.changed().await }, handler).await
}

fn configure<DB: QueueDatabase>(pool: Pool<DB>, database: &Database, request: &Value) -> Consumer<DB> {
    let mut consumer = Consumer::new(pool, text(&request["consumer"]), &["order.placed", "raw", "script"])
        .concurrency(request["concurrency"].as_u64().unwrap_or(1) as usize)
        .own_session(request["own_session"] == true);

    if std::env::var_os("SCHEMA").is_some() {
        consumer = consumer.schema(&database.schema);
    }

    if let Some(batch) = request["batch"].as_u64() {
        consumer = consumer.batch(batch as usize);
    }

    for (name, value) in request.as_object().into_iter().flatten() {
        consumer = match (&**name, value.as_f64().map(Duration::from_secs_f64)) {
            ("timeout_s", Some(Duration::ZERO)) => consumer.timeout(Duration::MAX),
            ("timeout_s", Some(limit)) => consumer.timeout(limit),
            ("statement_timeout_s", Some(limit)) => consumer.statement_timeout(limit),
            ("warn_after_s", Some(limit)) => consumer.warn_after(limit),
            ("shutdown_timeout_s", Some(limit)) => consumer.shutdown_timeout(limit),
            ("rate", _) => consumer.rate(text(value)),
            ("order", _) if *value == "arrival" => consumer.order(Order::Arrival),
            ("order", _) if *value == "none" => consumer.order(Order::None),
            ("without_transaction", _) if *value == true => consumer.without_transaction("call", script::call),
            _ => consumer,
        };
    }
    consumer
}

async fn handle_on_mysql(
    scripts: &Scripts<MySql>,
    tx: &mut MySqlTransaction<'_>,
    event: &QueuedEvent,
) -> Result<(), HandlerError> {
    if event.event_type != "script" || event.schema_version != 1 {
        return Err(HandlerError::unhandled(event));
    }
    scripts.run(tx, event).await
}

/// Handles three types. `OrderPlaced` tests typed decoding, and `script` runs the commands in its payload. `raw` records
/// the event as it arrived, and then does what its headers `sql` and `act` ask for.
async fn handle(
    scripts: &Scripts<Postgres>,
    tx: &mut PgTransaction<'_>,
    event: &QueuedEvent,
) -> Result<(), HandlerError> {
    if let Some(OrderPlaced { total, note, .. }) = event.typed()? {
        return Ok(insert_effect(tx, event.event_id, &format!("{total}|{note}")).await?);
    }
    if event.event_type == "script" && event.schema_version == 1 {
        return scripts.run(tx, event).await;
    }
    if event.event_type != "raw" || event.schema_version != 1 {
        return Err(HandlerError::unhandled(event));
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
            let mut next = Event::new("raw", "forwarded", "forwarded");
            if let Some(id) = event.headers.get("correlation_id") {
                next = next.header("correlation_id", id);
            }

            Outbox::new(&scripts.schema).publish(tx, &next).await?;
            Ok(())
        }
        Some("fail") => Err("it failed".into()),
        Some("later") => Err(HandlerError::later(Duration::from_secs(3_600), "not now")),
        // 137 is the status that a shell reports after SIGKILL.
        Some("crash") => std::process::exit(137),
        _ => Ok(()),
    }
}
