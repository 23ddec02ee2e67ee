//! The sink side of a crash-matrix cell: sets up the destination, configures the stream and audits the deliveries.
//!
//! A cell is one run of `cargo x crash --matrix`, with one crash point, one database and one destination. The writer's
//! events have the aggregate type `order` or `late`. The `late` ones cannot be delivered until the cell fixes their route,
//! after the crashes.

use crate::audit::{self, Audit, Seen};
use crate::world::PARTITIONS;
use anyhow::{Context, Result};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use postbox_testkit::services::Kafka;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::runtime::Handle;

/// A dummy secret. The webhook's server does not verify signatures.
const SECRET: &str = "whsec_bm9ib2R5IGNoZWNrcyB0aGUgc2lnbmF0dXJlIGhlcmU=";

/// The events that the webhook's server accepted, in arrival order.
type Received = Arc<Mutex<Vec<Seen>>>;

pub(super) enum Destination<'a> {
    Kafka {
        broker: &'a Kafka,
        topic: String,
    },
    Webhook {
        url: String,
        received: Received,
    },
    /// The relay's log file, which also captures the events on stdout.
    Stdout(PathBuf),
}

/// Where the events with aggregate type `late` go.
#[derive(Clone, Copy)]
pub(super) enum LateRoute {
    /// Nowhere, so they are dead (permanently failed) at once.
    Absent,
    /// To a missing topic or a URL that refuses them, so they are retried. On stdout, they have no route.
    Failing,
    Working,
}

impl Destination<'_> {
    pub(super) fn new<'a>(
        sink: &str,
        broker: &'a Kafka,
        runtime: &Handle,
        topic: &str,
        log: &Path,
    ) -> Result<Destination<'a>> {
        Ok(match sink {
            "kafka" => {
                broker.create_topic(topic, PARTITIONS as u32, &[])?;
                Destination::Kafka { broker, topic: topic.into() }
            }
            "webhook" => {
                let received = Received::default();
                let app = Router::new().fallback(take).with_state(received.clone());
                let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
                let url = format!("http://{}", listener.local_addr()?);
                runtime.spawn(async { axum::serve(listener, app).await });
                Destination::Webhook { url, received }
            }
            _ => Destination::Stdout(log.into()),
        })
    }

    /// The stream section of `postbox.toml`.
    pub(super) fn config(&self, late: LateRoute) -> String {
        let (sink, working, failing, options) = match self {
            Destination::Kafka { broker, topic } => (
                "kafka",
                topic.clone(),
                Some(format!("{topic}-missing")),
                format!("[stream.main.kafka]\nbrokers = \"{}\"", broker.bootstrap()),
            ),
            Destination::Webhook { url, .. } => (
                "webhook",
                "orders".into(),
                Some(format!("{url}/refused")),
                format!("[stream.main.webhook]\nurl = \"{url}\"\nallow_private = true\nsecret = \"{SECRET}\""),
            ),
            Destination::Stdout(_) => ("stdout", "orders".into(), None, String::new()),
        };

        let late = match late {
            LateRoute::Absent => None,
            LateRoute::Failing => failing.as_ref(),
            LateRoute::Working => Some(&working),
        };
        let late =
            late.map(|topic| format!(", {{ aggregate_type = \"late\", topic = \"{topic}\" }}")).unwrap_or_default();

        // `block` keeps an aggregate's later events behind a dead one, so the order still holds once the route is fixed.
        format!(
            "[stream.main]\nsink = \"{sink}\"\ndead = \"block\"\n\
             routes = [{{ aggregate_type = \"order\", topic = \"{working}\" }}{late}]\n\
             retry = {{ base = \"50ms\", pause_max = \"200ms\", attempts_max = 4 }}\n{options}\n"
        )
    }

    /// Audits the deliveries in arrival order.
    pub(super) fn audit(&self) -> Result<Audit> {
        let mut audit = Audit::default();
        match self {
            Destination::Kafka { broker, topic } => return audit::read(&broker.bootstrap(), topic),
            Destination::Webhook { received, .. } => {
                for seen in received.lock().unwrap_or_else(PoisonError::into_inner).iter() {
                    audit.record(*seen);
                }
            }
            Destination::Stdout(log) => {
                for line in std::fs::read_to_string(log)?.lines().filter(|line| line.starts_with("{\"id\":")) {
                    let line: Value = serde_json::from_str(line).with_context(|| format!("truncated line: {line}"))?;
                    audit.record(seen(&line["payload"], line["id"].as_str()).context("unexpected event")?);
                }
            }
        }
        Ok(audit)
    }
}

/// The webhook handler. Rejects requests to `/refused` and records all others.
async fn take(State(received): State<Received>, request: Request) -> StatusCode {
    if request.uri().path() == "/refused" {
        // The sink retries after a 409. Unlike a 404 or a 5xx, it never takes that status for an outage.
        return StatusCode::CONFLICT;
    }

    let (head, body) = request.into_parts();
    let id = head.headers.get("webhook-id").and_then(|id| id.to_str().ok());
    let body = axum::body::to_bytes(body, 1 << 20).await.ok();
    let payload = body.and_then(|body| serde_json::from_slice(&body).ok());
    let Some(seen) = payload.and_then(|payload| seen(&payload, id)) else { return StatusCode::BAD_REQUEST };

    received.lock().unwrap_or_else(PoisonError::into_inner).push(seen);
    StatusCode::OK
}

/// Identifies an event for the audit. The writer puts the aggregate's id in `key`, and counts its events in `seq`.
fn seen(payload: &Value, event_id: Option<&str>) -> Option<Seen> {
    let event_id = u128::from_str_radix(&event_id?.replace('-', ""), 16).ok()?;
    Some(Seen { key: payload["key"].as_u64()?, seq: payload["seq"].as_u64()?, event_id })
}
