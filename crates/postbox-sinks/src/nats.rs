//! The NATS sink: publishes to JetStream, and waits for the stream's acknowledgement of each message.
//!
//! A message's destination is its subject. A stream can refuse one message and accept the next, so the relay sends one
//! message per aggregate at a time.

mod config;
mod connection;
mod connector;
mod message;
mod scratch;
mod streams;

pub use config::NatsConfig;

use crate::error::BuildError;
use crate::link::Link;
use crate::outcome::{Outcome, doubtful, failed, held, rejected, unavailable, unknown};
use connection::{Connection, Reply, Servers};
use postbox_engine::{Limits, Message, SendError, Sink};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A subject with a plain subscriber but no stream gets no reply at all. After this time, the sink looks for that case.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Publishes events to JetStream streams.
pub struct NatsSink {
    link: Arc<Link<Servers>>,
}

impl NatsSink {
    /// Builds the sink without connecting.
    ///
    /// # Errors
    /// An option is invalid, or a file cannot be read.
    pub fn new(config: &NatsConfig) -> Result<NatsSink, BuildError> {
        Ok(NatsSink { link: Link::new(config.servers().map_err(|message| BuildError::new("nats", message))?) })
    }
}

impl Sink for NatsSink {
    fn limits(&self) -> Limits {
        // A stream queues only a limited number of unacknowledged messages, and drops the rest.
        Limits { batch_max: 512, bytes_max: 1 << 20, in_flight_max: 4, keeps_key_order: false }
    }

    fn prepare(&self) {
        self.link.prepare();
    }

    async fn send(&self, batch: &[Message]) -> Vec<Outcome> {
        let connection = match self.link.open().await {
            Ok(connection) => connection,
            Err(error) => return vec![Err(error); batch.len()],
        };
        let outcomes = publish(&connection, batch).await;
        connection.finish(&outcomes);
        outcomes
    }

    async fn check(&self) -> Outcome {
        let connection = self.link.open().await?;
        self.link.limited(streams::require_jetstream(&connection)).await??;
        connection.finish(&[]);
        Ok(())
    }
}

async fn publish(connection: &Connection, batch: &[Message]) -> Vec<Outcome> {
    let mut requests = connection.request(batch.iter().map(message::request)).await;
    let answered = tokio::time::timeout(SILENCE_MAX, requests.wait()).await.is_ok();
    let doubted = |reply: &Option<Reply>| matches!(reply, None | Some(Reply::NoResponders));
    let subjects = batch.iter().zip(requests.replies()).filter(|(_, reply)| doubted(reply));
    for subject in BTreeSet::from_iter(subjects.map(|(message, _)| &*message.destination)) {
        // A stream that elects a leader is silent too, so only a lookup proves that there is none.
        match streams::name_for(connection, subject).await {
            Ok(None) => requests.refuse(subject, &no_stream(subject)),
            Ok(Some(_)) => {}
            Err(_) => break,
        }
    }
    if !answered {
        requests.wait().await;
    }
    batch.iter().zip(requests.replies()).map(|(message, reply)| outcome(&message.destination, reply.as_ref())).collect()
}

/// JetStream's reply to a publish. A duplicate is acknowledged like the first copy.
#[derive(Deserialize)]
struct Acknowledgement {
    stream: Option<String>,
    seq: Option<u64>,
    error: Option<streams::ApiError>,
}

fn outcome(subject: &str, reply: Option<&Reply>) -> Outcome {
    let body = match reply {
        Some(Reply::Body(body)) => body,
        Some(Reply::Error(error)) => return Err(error.clone()),
        Some(Reply::NoResponders) => {
            return Err(held(format!(
                "no stream responds for the subject {subject:?}; hint: see `nats stream report`"
            )));
        }
        None => return Err(unknown("NATS did not reply; hint: check the server's log")),
    };
    let error = match serde_json::from_slice(body) {
        Ok(Acknowledgement { error: Some(error), .. }) => error,
        Ok(Acknowledgement { stream: Some(_), seq: Some(_), .. }) => return Ok(()),
        _ => {
            return Err(held(format!(
                "a subscriber other than a stream replied on the subject {subject:?}; hint: use a subject without a \
                 request handler"
            )));
        }
    };
    let text = |hint| format!("JetStream refused a message for {subject:?}: {error}; hint: {hint}");
    Err(match error.err_code {
        // The message or its headers are too large.
        10054 | 10097 => rejected(text("shrink the event or raise the stream's max_msg_size, then retry the event")),
        // The stream is full, is still storing the first copy, or has too many requests queued.
        10077 | 10158 | 10167 => held(text("compare the stream's size with its limits in `nats stream info`")),
        // The account or the server is out of resources, or JetStream is temporarily unavailable.
        10002 | 10008 | 10023 => unavailable(text("see `nats account info` and the server's log")),
        _ => doubtful(text("see the server's log")),
    })
}

fn no_stream(subject: &str) -> SendError {
    failed(format!("no stream stores the subject {subject:?}; hint: create one with `nats stream add`"))
}
