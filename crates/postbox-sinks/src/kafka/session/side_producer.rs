//! A second producer for messages that brokers are likely to refuse. It sends each message in its own batch.
//!
//! A refusal on the main producer ends the session, and everything in flight has to be resent. Without the side
//! producer, a topic that refuses one message in a thousand would cut throughput to a tenth.
//!
//! A session is the lifetime of the main producer, and a call is one `send` of a batch.

use super::first_message::FirstMessageGate;
use super::{Batching, Client, Context, Shared, lock};
use crate::kafka::placement::Placement;
use crate::kafka::produce::Topic;
use postbox_auth::kafka::Subscription;
use postbox_engine::{Message, SendError, SendErrorKind};
use rdkafka::config::ClientConfig;
use rdkafka::producer::{Producer, PurgeConfig};
use rdkafka::types::RDKafkaErrorCode as Code;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// A session's second producer, with its own gate, where messages wait for their partition's first acknowledgement.
pub(super) struct SideProducer {
    config: ClientConfig,
    /// Created on first use. The subscription supplies the producer with tokens until it is dropped.
    producer: Mutex<Option<(Arc<Client>, Option<Subscription>)>>,
    /// The keys of each call in progress. A message sent here must not overtake another message with the same key.
    keys_in_flight: Mutex<HashMap<u64, Vec<u64>>>,
    gate: Arc<FirstMessageGate>,
}

impl SideProducer {
    pub(super) fn new(config: &ClientConfig) -> SideProducer {
        let mut config = config.clone();
        Batching::Side.apply(&mut config);
        SideProducer { config, producer: Mutex::default(), keys_in_flight: Mutex::default(), gate: Arc::default() }
    }

    /// Registers the keys of a call's batch as in flight, until [`SideProducer::finish_call`].
    pub(super) fn begin_call(&self, call: u64, batch: &[Message]) {
        let keys = batch.iter().map(|message| message.event.key()).collect();
        lock(&self.keys_in_flight).insert(call, keys);
    }

    pub(super) fn finish_call(&self, call: u64) {
        lock(&self.keys_in_flight).remove(&call);
    }

    /// Sends the last message of `batch`. If another message with its key is in flight, returns `Behind` so that the
    /// relay resends it later. The caller blocks later messages of the key until the relay has seen the outcome.
    ///
    /// `opaque` identifies the message in its delivery report.
    pub(super) fn send(
        &self,
        shared: &Arc<Shared>,
        call: u64,
        batch: &[Message],
        partitions: usize,
        opaque: usize,
    ) -> Result<(), SendError> {
        let (message, before) = batch.split_last().expect("the batch ends with the message to send");
        let defer = |text| Err(SendError::new(SendErrorKind::Behind, text));

        let key = message.event.key();
        let in_this_call = before.iter().any(|earlier| earlier.event.key() == key);
        let in_other_call = |(other, keys): (&u64, &Vec<u64>)| *other != call && keys.contains(&key);
        if in_this_call || lock(&self.keys_in_flight).iter().any(in_other_call) {
            return defer("waiting for in-flight messages with the same key");
        }

        let failed = |error: String| SendError::new(SendErrorKind::Unavailable, error);
        let producer = self.producer(shared).map_err(|error| failed(error.to_string()))?;

        // A broker accepts any sequence number from a new producer, so later messages could overtake a refused first one.
        // `None` is an empty cache of the gate's answer, which only helps with several messages.
        let placement = Placement::of(message, partitions);
        if !self.gate.admit(&mut None, &message.destination, partitions, placement) {
            return defer("waiting for the partition's first acknowledgement");
        }

        let topic = Topic::new(&producer, &message.destination);
        let sent = topic.and_then(|topic| topic.produce(message, placement, opaque));
        sent.or_else(|code| {
            // No delivery report will come. Recording the failure lets the partition's next message pass the gate.
            self.gate.record_outcome(&message.destination, placement, false);
            match code {
                Code::QueueFull => defer("the side producer's queue is full"),
                code => Err(shared.enqueue_error(code, message, Batching::Side)),
            }
        })
    }

    /// Returns the producer, creating it on first use.
    fn producer(&self, shared: &Arc<Shared>) -> rdkafka::error::KafkaResult<Arc<Client>> {
        let mut producer = lock(&self.producer);
        if let Some((producer, _)) = &*producer {
            return Ok(producer.clone());
        }

        let created: Client = self.config.create_with_context(Context {
            shared: shared.clone(),
            batching: Batching::Side,
            gate: self.gate.clone(),
        })?;
        let created = Arc::new(created);
        *producer = Some((created.clone(), shared.supply_credentials(&created)));
        Ok(created)
    }

    pub(super) fn purge(&self) {
        if let Some((producer, _)) = &*lock(&self.producer) {
            producer.purge(PurgeConfig::default().queue().inflight().non_blocking());
        }
    }
}

impl Drop for SideProducer {
    /// Destroying a producer blocks, so it happens on another thread.
    fn drop(&mut self) {
        if let Some(producer) = lock(&self.producer).take() {
            std::thread::spawn(move || drop(producer));
        }
    }
}
