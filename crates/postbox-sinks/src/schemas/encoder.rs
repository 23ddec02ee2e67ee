//! Encodes a stream's messages inside the relay's loop, which cannot wait. A schema that is not known yet is looked up in
//! a task of its own, and the relay asks again.
//!
//! An entry is an item of the option `schemas`, which gives one event type and version its schema.

use super::catalog::{Catalog, Resolved};
use super::options::RegistryOptions;
use super::{StreamSchemas, Topics};
use crate::connector::Diagnosis;
use crate::outcome::rejected;
use async_trait::async_trait;
use postbox_engine::internal::{Encoder, Encoding};
use postbox_engine::{Message, SendError};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long a failed lookup is cached, so that not every event sends a request to the registry.
const FAILURE_TTL: Duration = Duration::from_secs(1);

/// Bounds the memory if events choose their own topics.
const LOOKUPS_MAX: usize = 10_000;

/// How often `try_message` checks whether its lookup has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

enum Lookup {
    Running,
    Found(Arc<Resolved>),
    Failed(SendError, Instant),
}

/// The key is the entry's index in `schemas`, with the topic if the name of the registry's subject derives from it.
type Lookups = HashMap<(usize, Option<Arc<str>>), Lookup>;

pub(super) struct SchemaEncoder {
    catalog: Arc<Catalog>,
    lookups: Arc<Mutex<Lookups>>,
}

impl SchemaEncoder {
    pub(super) fn new(options: &RegistryOptions) -> Result<SchemaEncoder, String> {
        Ok(SchemaEncoder { catalog: Arc::new(Catalog::new(options)?), lookups: Arc::default() })
    }

    /// `None` while the lookup runs.
    fn schema(&self, position: usize, topic: &Arc<str>) -> Option<Result<Arc<Resolved>, SendError>> {
        let key = (position, self.catalog.depends_on_topic(position).then(|| topic.clone()));
        let mut lookups = self.lookups.lock().unwrap_or_else(PoisonError::into_inner);
        match lookups.get(&key) {
            Some(Lookup::Running) => return None,
            Some(Lookup::Found(schema)) => return Some(Ok(schema.clone())),
            Some(Lookup::Failed(error, at)) if at.elapsed() < FAILURE_TTL => return Some(Err(error.clone())),
            Some(Lookup::Failed(..)) | None => {}
        }

        if lookups.len() >= LOOKUPS_MAX {
            lookups.clear();
        }
        lookups.insert(key.clone(), Lookup::Running);

        let catalog = self.catalog.clone();
        let lookups = self.lookups.clone();
        let topic = topic.clone();
        tokio::spawn(async move {
            let lookup = match Box::pin(catalog.resolve(position, &topic)).await {
                Ok(schema) => Lookup::Found(schema.into()),
                Err(error) => Lookup::Failed(error, Instant::now()),
            };
            lookups.lock().unwrap_or_else(PoisonError::into_inner).insert(key, lookup);
        });
        None
    }
}

impl Encoder for SchemaEncoder {
    fn encode(&self, message: &Message) -> Encoding {
        let event_type = message.event.event_type();
        let version = message.event.schema_version();
        // postbox writes heartbeats itself, for monitoring, so they have no schema.
        let is_heartbeat = message.event.aggregate_type() == "postbox" && event_type == "postbox.heartbeat";
        // A tombstone has no body to encode either.
        let Some(payload) = message.body().filter(|_| !is_heartbeat) else { return Encoding::Unchanged };

        let Some(position) = self.catalog.find(event_type, version) else {
            // `rejected` makes the event dead at once. No retry can succeed until the configuration changes.
            return Encoding::Failed(rejected(format!(
                "the event type {event_type:?} has no schema for version {version}; hint: add it to the registry's \
                 `schemas`, restart the relay, and retry the event"
            )));
        };
        let schema = match self.schema(position, &message.destination) {
            None => return Encoding::Loading,
            Some(Err(error)) => return Encoding::Failed(error),
            Some(Ok(schema)) => schema,
        };

        match schema.codec.encode(schema.id, payload, schema.as_text) {
            Ok(body) => Encoding::Body(body.into()),
            Err(mismatch) => Encoding::Failed(rejected(format!(
                "the payload does not fit the schema {} of {}: {mismatch}; hint: correct the writer, and discard the event or \
                 give it a schema that fits",
                schema.id, schema.subject
            ))),
        }
    }
}

#[async_trait]
impl StreamSchemas for SchemaEncoder {
    async fn diagnose(&self, topics: &Topics) -> Vec<Diagnosis> {
        Box::pin(self.catalog.diagnose(topics)).await
    }

    async fn register(&self, topics: &Topics, event_type: Option<&str>, is_dry_run: bool) -> Vec<Diagnosis> {
        Box::pin(self.catalog.register(topics, event_type, is_dry_run)).await
    }

    async fn try_message(&self, message: &Message) -> Result<(), SendError> {
        loop {
            match self.encode(message) {
                Encoding::Loading => tokio::time::sleep(POLL_INTERVAL).await, // each request has a timeout
                Encoding::Failed(error) => return Err(error),
                Encoding::Unchanged | Encoding::Body(_) => return Ok(()),
            }
        }
    }
}
