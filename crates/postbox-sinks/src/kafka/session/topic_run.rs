//! Caches a topic's state while a batch is enqueued. Consecutive messages usually share a topic, so the lookups and
//! locks are needed only once per run.

use super::first_message::FirstMessageGate;
use super::{Client, Shared};
use crate::kafka::placement::{Placement, missing_partition_error};
use crate::kafka::produce;
use crate::kafka::topics::{self, Degraded, TopicStatus};
use postbox_engine::{Message, SendError, SendErrorKind};
use rdkafka::types::RDKafkaErrorCode as Code;
use std::sync::Arc;

/// Topic state cached for a run of consecutive messages to the same topic.
#[derive(Default)]
pub(super) struct TopicRun<'a> {
    name: Option<&'a Arc<str>>,
    /// The error for every message, if the topic is unusable.
    refused: Option<SendError>,
    /// Present if some partitions have no leader.
    degraded: Option<Arc<Degraded>>,
    /// The smallest body size that the topic has recently refused.
    refusal_threshold: Option<usize>,
    /// The partition count, or 0 if unknown.
    pub(super) partitions: usize,
    /// Whether every partition has accepted a message from this session. `None` until checked.
    accepted: Option<bool>,
    /// librdkafka's handle for the topic, opened by the first `produce`.
    native: Option<produce::Topic<'a>>,
}

impl<'a> TopicRun<'a> {
    /// Switches to the message's topic. Returns an error if the topic or partition is known to be unusable.
    pub(super) fn select(&mut self, message: &'a Message, shared: &Shared) -> Option<SendError> {
        // Comparing pointers is enough, because an equal name at another address only repeats the lookups.
        if !self.name.is_some_and(|name| Arc::ptr_eq(name, &message.destination)) {
            self.switch_to(&message.destination, shared);
        }

        if let Some(error) = &self.refused {
            return Some(error.clone());
        }
        if let Some(error) = missing_partition_error(message, self.partitions) {
            return Some(error);
        }
        let degraded = self.degraded.as_ref()?;
        degraded.leader_error(&message.destination, Placement::of(message, self.partitions))
    }

    /// Starts a new run with what the topic cache knows about `name`.
    fn switch_to(&mut self, name: &'a Arc<str>, shared: &Shared) {
        self.name = Some(name);
        self.native = None;
        self.accepted = None;
        self.refusal_threshold = shared.topics.refusal_threshold(name);

        let known = shared.topics.status(name);
        self.degraded = if let TopicStatus::Degraded { degraded, .. } = &known { Some(degraded.clone()) } else { None };
        self.partitions = match &known {
            TopicStatus::Available { partitions, .. } => *partitions,
            TopicStatus::Degraded { degraded, .. } => degraded.partitions,
            TopicStatus::Refused { .. } | TopicStatus::Unknown => 0,
        };
        self.refused = match (topics::check_name(name), known) {
            // An invalid name can never work, so its events fail permanently.
            (Err(why), _) => Some(SendError::new(SendErrorKind::Rejected, why)),
            // `scope_error` decides whether the refusal holds only this topic's events, or pauses the stream.
            (Ok(()), TopicStatus::Refused { error, .. }) => Some(shared.topics.scope_error(name, error)),
            (Ok(()), _) => None,
        };
    }

    /// Whether the body is at least as large as one that the topic recently refused. The session sends such a message
    /// through a separate producer.
    pub(super) fn expects_refusal(&self, message: &Message) -> bool {
        self.refusal_threshold.is_some_and(|smallest| message.body().map_or(0, <[u8]>::len) >= smallest)
    }

    /// Whether the message may be sent: it is the producer's first to its partition, or the first was acknowledged.
    /// A broker accepts any sequence number from a new producer, so later messages could overtake a refused first one.
    pub(super) fn admit(&mut self, message: &Message, gate: &FirstMessageGate) -> bool {
        gate.admit(&mut self.accepted, &message.destination, self.partitions, Placement::of(message, self.partitions))
    }

    /// Copies the message into the producer's queue. `opaque` identifies the message in its delivery report.
    pub(super) fn produce(&mut self, producer: &'a Client, message: &Message, opaque: usize) -> Result<(), Code> {
        let topic = match &mut self.native {
            Some(topic) => topic,
            none => none.insert(produce::Topic::new(producer, &message.destination)?),
        };
        topic.produce(message, Placement::of(message, self.partitions), opaque)
    }
}
