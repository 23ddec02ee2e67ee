//! The options of the SQL routine `declare_consumer`. The database validates them.

use super::external::External;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::time::Duration;
use uuid::Uuid;

/// A consumer's event types and retry policy, for [`Worker::declare`](super::Worker::declare). A part of the policy that
/// no running worker sets returns to what SQL or a configuration file has set, or else to its default.
///
/// A type stays listed until `postbox consumers remove NAME --type TYPE` removes it. While no worker has a handler for
/// a listed type, its events wait, and step aside after five minutes. They return when a worker has a handler.
///
/// ```
/// use postbox::worker::{Declaration, Worker};
/// use std::time::Duration;
///
/// fn mail(pool: sqlx::PgPool) -> Worker<sqlx::Postgres> {
///     let declaration = Declaration::types(["order.paid"]).attempts_max(5).backoff(Duration::from_secs(10));
///     Worker::new(pool, "mail").declare(declaration)
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Declaration {
    event_types: Option<BTreeSet<String>>,
    options: Map<String, Value>,
}

impl Declaration {
    /// The consumer gets these event types, and ignores all others. List every type that the handler knows. The
    /// worker adds those of its handlers without a transaction.
    pub fn types(event_types: impl IntoIterator<Item = impl Into<String>>) -> Declaration {
        Declaration { event_types: Some(event_types.into_iter().map(Into::into).collect()), options: Map::new() }
    }

    /// The consumer gets events of every type.
    pub fn all_types() -> Declaration {
        Declaration { event_types: None, options: Map::new() }
    }

    /// Sets the number of attempts after which an event is dead.
    pub fn attempts_max(self, attempts: u32) -> Self {
        self.with("attempts_max", attempts)
    }

    /// Sets the wait after the first failed attempt. It doubles with each further one.
    pub fn backoff(self, wait: Duration) -> Self {
        self.with("backoff_ms", milliseconds(wait))
    }

    /// Sets the longest wait between two attempts.
    pub fn backoff_max(self, wait: Duration) -> Self {
        self.with("backoff_max_ms", milliseconds(wait))
    }

    /// Sets whether a dead event holds back the later events of its aggregate.
    pub fn dead_blocks(self, blocks: bool) -> Self {
        self.with("dead_blocks", blocks)
    }

    /// Whether the list has this type. Returns `None` for `all_types`, which has no list.
    pub(super) fn lists(&self, event_type: &str) -> Option<bool> {
        self.event_types.as_ref().map(|listed| listed.contains(event_type))
    }

    /// `external` has the handlers without a transaction. The `worker` id tells the database which worker gets these types.
    pub(super) fn to_json(&self, worker: Uuid, external: &External) -> String {
        let external_types = external.by_type.keys().cloned().collect();
        let event_types = self.event_types.as_ref().map(|listed| Value::from_iter(listed | &external_types));

        let complete = self.clone().with("event_types", event_types).with("worker", worker.to_string());
        Value::Object(complete.options).to_string()
    }

    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.options.insert(key.into(), value.into());
        self
    }
}

fn milliseconds(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
