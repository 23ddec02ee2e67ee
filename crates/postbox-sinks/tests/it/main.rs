//! Integration tests of the sinks against real brokers, AWS emulators and a misbehaving HTTP server.
#![allow(clippy::unwrap_used)] // helpers of tests are tests
#![cfg_attr(
    not(feature = "server-tests"),
    allow(dead_code, unused_imports, unused_macros, reason = "the server tests use them")
)]

#[cfg(feature = "registry")]
mod registry;
mod suite;
mod webhook;
mod webhook_options;

#[cfg(feature = "server-tests")]
mod brokers;
#[cfg(feature = "server-tests")]
mod consumer;
#[cfg(feature = "server-tests")]
mod kafka;
#[cfg(feature = "server-tests")]
mod kafka_tls;
#[cfg(feature = "server-tests")]
mod kafka_verbatim;
#[cfg(feature = "server-tests")]
mod kafka_wire;

use postbox_engine::{Envelope, Event, EventParts, Message, Route, Rule, SendError, SendErrorKind};
use std::time::Duration;

/// The longest time that a test waits for a condition.
const DEADLINE: Duration = Duration::from_secs(180);

/// The fields of a typical event. The event id ends with `number`.
fn parts<'a>(number: u32, key: &'a str, payload: Option<&'a [u8]>) -> EventParts<'a> {
    let mut event_id = [0; 16];
    event_id[12..].copy_from_slice(&number.to_be_bytes());

    EventParts {
        id: i64::from(number),
        event_id,
        aggregate_type: "order",
        aggregate_id: key,
        event_type: "order.placed",
        schema_version: 1,
        content_type: "application/json",
        headers: "{}",
        payload,
        // This is 2024-02-29T23:59:59.999999Z, in microseconds.
        created_at: 1_709_251_199_999_999,
        ..Default::default()
    }
}

fn routed(topic: &str, envelope: Envelope, parts: &EventParts<'_>) -> Message {
    let rule = Rule { topic: topic.into(), envelope, ..Rule::default() };
    // `false` says that this is not a replay. The message would be `None` only if the rule ignored the event.
    Route::new(vec![rule]).unwrap().message(&Event::new(parts), false).unwrap().unwrap()
}

fn message(topic: &str, number: u32, key: &str, payload: &[u8]) -> Message {
    routed(topic, Envelope::Plain, &parts(number, key, Some(payload)))
}

fn kinds(outcomes: &[Result<(), SendError>]) -> Vec<Option<SendErrorKind>> {
    outcomes.iter().map(|outcome| outcome.as_ref().err().map(|error| error.kind)).collect()
}

/// Awaits the future, and fails the test after [`DEADLINE`].
async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect("the deadline of the test")
}
