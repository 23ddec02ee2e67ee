//! The options of the SQL routine `join_queue`. The database validates them.

use super::external::External;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;
use uuid::Uuid;

/// The longest time limit that the database accepts. A longer one counts as none.
const TIMEOUT_MAX: Duration = Duration::from_secs(2_000_000);

/// Shows the database that one program has several consumers, of which none is another's new name.
static PROCESS: LazyLock<Uuid> = LazyLock::new(Uuid::now_v7);

/// Whether a consumer applies the events of an aggregate one after another. See [`Consumer::order`](super::Consumer::order).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Order {
    /// Each aggregate's events are applied in the order in which they arrived, so a failed event holds back the later ones.
    Arrival,
    /// No event waits for another. This suits independent tasks, such as sending mail.
    None,
}

impl Order {
    pub(super) fn name(self) -> &'static str {
        match self {
            Order::Arrival => "arrival",
            Order::None => "none",
        }
    }
}

/// A consumer's event types, order and retry policy.
#[derive(Clone, Debug)]
pub(super) struct Declaration {
    /// `None` stands for all types.
    event_types: Option<BTreeSet<String>>,
    /// Only the parts that the application has set, so that the stored policy supplies the others.
    policy: Map<String, Value>,
    pub(super) process: Uuid,
}

impl Declaration {
    pub(super) fn of_types(event_types: &[&str]) -> Declaration {
        let event_types = event_types.iter().copied().map(String::from).collect();
        Declaration { event_types: Some(event_types), ..Declaration::of_all_types() }
    }

    pub(super) fn of_all_types() -> Declaration {
        Declaration { event_types: None, policy: Map::new(), process: *PROCESS }
    }

    /// Sets the rate, the order, or one part of the retry policy.
    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.policy.insert(key.into(), value.into());
    }

    pub(super) fn includes(&self, event_type: &str) -> bool {
        self.event_types.as_ref().is_none_or(|listed| listed.contains(event_type))
    }

    /// `external` has the handlers without a transaction. The `worker` id tells the database which worker gets these types.
    pub(super) fn to_json(&self, worker: Uuid, external: &External, timeout: Duration) -> String {
        let timeout_ms = if timeout > TIMEOUT_MAX { 0 } else { timeout.as_millis().max(1) as u64 };
        let external_types = external.by_type.keys().cloned().collect();
        let event_types = self.event_types.as_ref().map(|listed| Value::from_iter(listed | &external_types));

        let mut options = self.policy.clone();
        options.insert("event_types".into(), event_types.into());
        options.insert("worker".into(), worker.to_string().into());
        options.insert("process".into(), self.process.to_string().into());
        options.insert("timeout_ms".into(), timeout_ms.into());
        Value::Object(options).to_string()
    }
}
