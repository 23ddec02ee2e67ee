//! The [`Target`] trait, with which a test points a relay at a destination on any broker, and reads what has arrived.
//!
//! A bare client is the broker's client library without postbox. Benchmarks use it as their baseline.

use crate::sink_suite::Received;
use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;

/// One queue, stream, bus or table on a running server.
#[async_trait::async_trait]
pub trait Target: Send + Sync {
    /// The route topic that leads here.
    fn topic(&self) -> String;

    /// The keys of the table `[stream.main.SINK]`, as TOML.
    fn options(&self) -> String;

    /// Environment variables that a relay needs.
    fn environment(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Whether consumers get each aggregate's events in order.
    fn keeps_order(&self) -> bool;

    /// Every message that has arrived so far, including those that earlier calls returned, in delivery order.
    async fn received(&self) -> Result<Vec<Received>>;

    /// Sends `count` messages over 1,000 aggregates with the bare client library, as fast as it can. The messages have
    /// the sink's usual headers, and are acknowledged at the same level.
    async fn send_bare(&self, count: usize, body: &[u8]) -> Result<()>;

    /// Sends one message to a queue, as a producer other than postbox would: without the relay's headers.
    async fn send_foreign(&self, _: &Foreign) -> Result<()> {
        bail!("{} is not a queue", self.topic())
    }
}

/// Another producer's message.
#[derive(Clone, Debug, Default)]
pub struct Foreign {
    /// For the brokers that order by a key or a group.
    pub key: String,
    pub headers: Vec<(String, Vec<u8>)>,
    pub body: Vec<u8>,
}

impl Foreign {
    #[must_use]
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Foreign {
        self.headers.push((name.into(), value.as_ref().into()));
        self
    }
}

/// Recovers an event from a broker's headers and body, as the manual tells consumers to.
pub fn decode(mut headers: BTreeMap<String, String>, body: &[u8]) -> Result<Received> {
    // A sink packs the headers that its broker cannot carry into one JSON object.
    if let Some(packed) = headers.remove("postbox_headers") {
        headers.extend(serde_json::from_str::<BTreeMap<String, String>>(&packed)?);
    }

    // A sink sets this header if its broker cannot carry the payload as it is. With `empty`, the body is a placeholder.
    let body = match headers.get("postbox_encoding").map(String::as_str) {
        None => body.to_vec(),
        Some("base64") => BASE64_STANDARD.decode(body)?,
        Some("empty") => Vec::new(),
        Some(other) => bail!("unknown encoding {other}"),
    };

    Ok(Received {
        event_id: headers.get("event_id").context("no event_id")?.parse::<uuid::Uuid>()?.into_bytes(),
        key: headers.get("aggregate_id").context("no aggregate_id")?.clone(),
        body: (!headers.contains_key("tombstone")).then_some(body),
        headers: headers.into_iter().map(|(name, value)| (name, value.into_bytes())).collect(),
    })
}

/// The headers of a bare client's message number `n`: those that the relay sends for a plain event.
pub(super) fn bare_headers(n: usize) -> [(&'static str, String); 4] {
    [
        ("event_id", uuid::Uuid::now_v7().to_string()),
        ("event_type", "order.changed".into()),
        ("aggregate_type", "order".into()),
        ("aggregate_id", (n % 1000).to_string()),
    ]
}

/// Calls `send` for each number, with up to `limit` calls in flight.
pub(super) async fn in_flight<F: Future<Output = Result<()>>>(
    limit: usize,
    numbers: impl Iterator<Item = usize>,
    send: impl FnMut(usize) -> F,
) -> Result<()> {
    stream::iter(numbers).map(send).buffer_unordered(limit).try_collect().await
}
