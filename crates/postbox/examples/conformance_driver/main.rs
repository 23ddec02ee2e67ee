//! This crate's driver for the conformance suite. `clients/conformance/README.md` describes the protocol.
//!
//! The suite writes one JSON request per line to standard input, and the driver answers each on standard output.

mod lists;
mod script;
mod server;
mod steps;
mod worker;

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TracerProvider;
use postbox::{DatabaseError, EventError, Outbox, PublishError};
use serde_json::{Value, json};
use sqlx::PgPool;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use std::collections::HashMap;
use std::error::Error;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tracing::Instrument;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone)]
struct Database {
    url: String,
    pool: PgPool,
    schema: String,
}

impl Database {
    /// Reads the URL from the arguments and the options from the environment. It does not connect yet.
    fn from_env() -> Result<Database, Failure> {
        let url = std::env::args().nth(2).ok_or("usage: conformance_driver ADAPTER URL")?;
        let options: PgConnectOptions = url.parse()?;

        // The URL then leads to a pooler in transaction mode that does not support prepared statements.
        let is_pooled = std::env::var("POOLER").is_ok_and(|value| value == "1");
        let schema = std::env::var("SCHEMA").unwrap_or("postbox".into());
        let pool_size = std::env::var("POOL_SIZE").map_or(Ok(10), |size| size.parse())?;

        let options = if is_pooled { options.statement_cache_capacity(0) } else { options };
        let pool = PgPoolOptions::new().max_connections(pool_size).connect_lazy_with(options);
        Ok(Database { url, pool, schema })
    }

    fn outbox(&self) -> Outbox {
        Outbox::new(&self.schema)
    }
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let tracer = opentelemetry_sdk::trace::SdkTracerProvider::builder().build().tracer("driver");
    let layer = tracing_opentelemetry::layer().with_tracer(tracer);
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_filter(LevelFilter::WARN);
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer).with(log))?;

    let database = Database::from_env()?;

    let (sender, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                break;
            }
        }
    });

    // The protocol requires a graceful stop of the workers on SIGTERM.
    let stop = watch::Sender::new(());
    let mut terminate = signal(SignalKind::terminate())?;
    while let Some(line) = tokio::select! { biased; _ = terminate.recv() => None, line = lines.recv() => line } {
        let request: Value = serde_json::from_str(&line)?;
        let result = match text(&request["do"]) {
            "transaction" => transaction(&database, &request).instrument(span(&request)).await,
            "serve" => server::start(database.clone(), &request).await,
            "work" => {
                let until_empty = request["until_empty"] == true;
                let worker = tokio::spawn(worker::run(database.clone(), request, stop.subscribe()));
                // Any other worker keeps running while the driver answers further requests.
                if until_empty { worker.await?.map_err(Failure::from) } else { Ok(Value::Null) }
            }
            other => Err(format!("unknown request {other}").into()),
        };

        let reply = match result {
            Ok(value) => json!({ "ok": value }),
            Err(error) => json!({ "error": error_kind(&error), "message": error.to_string() }),
        };
        println!("{reply}");
    }

    // Each worker drops its receiver once its handlers have finished.
    stop.send_replace(());
    stop.closed().await;
    Ok(())
}

/// Makes the request's `traceparent` the active trace context, as an application's own tracing would.
fn span(request: &Value) -> tracing::Span {
    let Some(parent) = request["traceparent"].as_str() else { return tracing::Span::none() };

    let span = tracing::info_span!("request");
    let headers: HashMap<String, String> = HashMap::from([("traceparent".into(), parent.into())]);
    let context = opentelemetry_sdk::propagation::TraceContextPropagator::new().extract(&headers);
    span.set_parent(context).expect("the layer is installed");
    span
}

async fn transaction(database: &Database, request: &Value) -> Result<Value, Failure> {
    let mut tx = database.pool.begin().await?;
    let mut results = Vec::new();
    for step in request["steps"].as_array().into_iter().flatten() {
        results.push(steps::run(database, &mut tx, step, request["correlation_id"].as_str()).await?);
    }

    if request["rollback"] == true {
        tx.rollback().await?;
    } else {
        tx.commit().await?;
    }
    Ok(results.into())
}

/// The suite's name for an error.
fn error_kind(error: &Failure) -> &'static str {
    let sqlstate = match error.downcast_ref() {
        Some(PublishError::Event(EventError::PayloadTooLarge { .. })) => return "payload_too_large",
        Some(PublishError::Event(_)) => return "invalid_event",
        Some(error) => error.sqlstate(),
        None if error.is::<steps::EmptyId>() => return "invalid_id",
        None => error.downcast_ref().and_then(DatabaseError::sqlstate),
    };

    match sqlstate {
        // A unique violation.
        Some("23505") => "sequence_conflict",
        // postbox's SQL functions raise this code for an event id that they refuse.
        Some("PB005") => "invalid_id",
        // The schema, a table or a function does not exist.
        Some("3F000" | "42P01" | "42883") => "not_installed",
        _ => "other",
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
