//! `sink = "queue"`: delivers a stream straight into the queues of the consumers that have `from = "queue"`. Events pass
//! through the receiver's decoder, so a handler sees the same event as behind a broker.

use super::decode::{self, Rules};
use super::store::Store;
use crate::config::{ReceiveSettings, Settings};
use crate::failure::{Failure, with_causes};
use async_trait::async_trait;
use postbox_engine::{Headers, Limits, Message, SendError, SendErrorKind, Sink, SourceError};
use postbox_sinks::connector::{Connector, Destinations, Diagnosis};
use postbox_sinks::internal::receive::{BATCH_BYTES, Fetched, Incoming};
use postbox_sources::internal::queue::{Fate, QueueEvent, Recognition};
use std::collections::HashSet;
use std::time::Duration;

/// The wait before an event is tried again whose topic has no consumer.
const UNSUBSCRIBED_BACKOFF: Duration = Duration::from_secs(5);

/// A second batch in flight could overtake the first.
pub(super) const LIMITS: Limits =
    Limits { batch_max: 4096, bytes_max: BATCH_BYTES, in_flight_max: 1, keeps_key_order: true };

pub(crate) struct QueueSink {
    consumers: Vec<(ReceiveSettings, Store)>,
}

impl QueueSink {
    /// Does not connect.
    pub(crate) fn new(settings: &Settings, stream: &str) -> Result<QueueSink, Failure> {
        let mut consumers = Vec::new();
        for (name, section) in settings.consumers_fed_by(stream) {
            consumers.push((section.clone(), Store::new(settings, name)?));
        }
        // A consumer can subscribe later.
        if consumers.is_empty() && !settings.feeds_subscribers() {
            return Err(Failure::usage(format!("stream.{stream}.sink is \"queue\", but no consumer reads it")).remedy(
                "add a table such as [receive.billing], with from = \"queue\", or add the stream to a \
                 consumer's `streams`",
            ));
        }
        Ok(QueueSink { consumers })
    }

    fn require_consumer(&self, topic: &str) -> Result<(), SendError> {
        if self.consumers.iter().any(|(section, _)| section.may_receive(topic)) {
            return Ok(());
        }
        let message = format!(
            "no consumer receives the topic {topic:?}; hint: add it to the `topics` of one, or add a route with ignore = true"
        );
        Err(SendError {
            retry_after: Some(UNSUBSCRIBED_BACKOFF),
            ..SendError::new(SendErrorKind::PlaceUnavailable, message)
        })
    }

    /// The event for each consumer that wants it. An undecodable one is dead in the stream, whose retry decodes it again.
    fn decode(&self, message: &Message) -> Result<Vec<(usize, QueueEvent)>, SendError> {
        if decode::is_heartbeat(message.event.aggregate_type(), message.event.event_type()) {
            return Ok(Vec::new());
        }
        self.require_consumer(&message.destination)?;
        let wanting =
            self.consumers.iter().enumerate().filter(|(_, (section, _))| section.may_receive(&message.destination));
        let decode = |(n, (settings, _)): (usize, &(ReceiveSettings, Store))| {
            // Both kinds of recognition read postbox's own messages alike.
            let rules = Rules { settings, recognition: Recognition::Whole, topic: &message.destination };
            match decode::event(fetched(message), decode::Translation::default(), rules) {
                QueueEvent { fate: Fate::Undecodable(error), .. } => {
                    Err(SendError::new(SendErrorKind::Rejected, error))
                }
                event => Ok((n, event)),
            }
        };
        wanting.map(decode).collect()
    }

    /// Takes one batch per consumer. Each queue drops what it has already, so all can be sent again after a failure.
    async fn store(&self, batches: &[Vec<QueueEvent>]) -> Result<(), SendError> {
        for ((_, store), events) in self.consumers.iter().zip(batches).filter(|(_, events)| !events.is_empty()) {
            if !store.has_room().await.map_err(unavailable)? {
                return Err(SendError::new(SendErrorKind::Unavailable, store.full_message()));
            } else if !store.add(None, None, events).await.map_err(unavailable)? {
                return Err(SendError::new(
                    SendErrorKind::Unavailable,
                    "the consumer's row was deleted; hint: run `postbox migrate`",
                ));
            }
        }
        Ok(())
    }
}

pub(super) fn unavailable(error: SourceError) -> SendError {
    SendError::new(SendErrorKind::Unavailable, format!("cannot store in a consumer's queue: {}", with_causes(&error)))
}

/// The message as a broker would deliver it.
fn fetched(message: &Message) -> Fetched {
    let (event, mut headers) = (&message.event, Headers::with_capacity(message.headers.bytes() + 128));
    headers.push("event_id", message.id_text().as_bytes());
    headers.push("event_type", event.event_type().as_bytes());
    headers.push("aggregate_type", event.aggregate_type().as_bytes());
    message.headers.iter().for_each(|(name, value)| headers.push(name, value));
    let (key, body) = (Some(event.aggregate_id().into()), message.body().map(<[u8]>::to_vec));
    Fetched::Message(Incoming { key, headers, body, position: Some(message.id_text()), ..Incoming::default() })
}

impl Sink for QueueSink {
    fn limits(&self) -> Limits {
        LIMITS
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        let (mut failed_keys, mut batches) = (HashSet::new(), vec![Vec::new(); self.consumers.len()]);
        let admit = |message: &Message| {
            let key = message.event.key();
            if failed_keys.contains(&key) {
                return Err(SendError::new(SendErrorKind::Behind, "an earlier event of the aggregate failed"));
            }
            let events = self.decode(message).inspect_err(|_| _ = failed_keys.insert(key))?;
            events.into_iter().for_each(|(consumer, event)| batches[consumer].push(event));
            Ok(())
        };
        let outcomes = Vec::from_iter(batch.iter().map(admit));
        let stored = Box::pin(self.store(&batches)).await;
        outcomes.into_iter().map(|outcome| outcome.and(stored.clone())).collect()
    }

    async fn check(&self) -> Result<(), SendError> {
        for (_, store) in &self.consumers {
            Box::pin(store.call(|_| async { Ok(()) })).await.map_err(unavailable)?;
        }
        Ok(())
    }
}

#[async_trait]
impl Connector for QueueSink {
    fn validate_dead_letter_destination(&self, _: &str) -> Result<(), String> {
        Err("a queue would take a dead letter for its event; hint: remove the key".into())
    }

    /// Does not connect, which would store the consumers' policies. `postbox check` tests their databases separately.
    async fn diagnose(&self, destinations: &Destinations<'_>) -> Vec<Diagnosis> {
        let topics = destinations.fixed.iter().filter(|topic| **topic != "postbox");
        let problems = topics.filter_map(|topic| self.require_consumer(topic).err()).map(Diagnosis::failed);
        std::iter::once(Diagnosis::passed(format!("consumers: {}", self.consumers.len()))).chain(problems).collect()
    }
}
