//! An event on its way into the queue.

use super::digest::Digest;
use super::policy::Policy;
use postbox_db::internal::sql::Dialect;
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

/// The `reason` of an event that has come with the id of another.
pub const REUSED_ID: &str = "reused_id";

/// A decoded message. No text contains a NUL character.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct QueueEvent {
    pub(crate) event_id: Uuid,
    pub(crate) topic: String,
    pub(crate) event_type: String,
    pub(crate) aggregate_type: String,
    /// `None` if the event belongs to no aggregate, and is therefore unordered.
    pub(crate) aggregate_id: Option<String>,
    /// Replaces `aggregate_type` in `lane`. The receiver sets it to the topic's name if the aggregate id alone orders
    /// the topic.
    pub(crate) order_scope: Option<String>,
    /// Whether a postbox stream has sent the message, in any envelope.
    pub(crate) is_from_postbox: bool,
    pub(crate) aggregate_seq: Option<i64>,
    pub(crate) schema_version: i32,
    pub(crate) content_type: String,
    /// A JSON object.
    pub(crate) headers: String,
    pub(crate) payload: Option<Vec<u8>>,
    pub(crate) outcome: Outcome,
    pub(crate) digest: Digest,
    /// Set if the message is a replay or was read before: when it was written, in microseconds since the Unix epoch.
    pub(crate) repeat_of: Option<i64>,
    /// Its place in the queue, if a backfill has reserved one. A batch has that for all of its events, or for none.
    pub(crate) past_id: Option<i64>,
    /// When it was written to its outbox, in microseconds since the Unix epoch. `None` if its message does not say.
    pub(crate) published_at: Option<i64>,
    /// Whether a rebuild delivers it again, although the inbox may have it.
    pub(crate) is_repeat: bool,
    /// Whether it came with the id of another event, and has got a new one.
    pub(crate) has_reused_id: bool,
}

/// What becomes of a message.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Outcome {
    #[default]
    Apply,
    /// It is queued although the consumer does not list its type. A worker decides whether to apply it.
    Offer,
    /// The consumer does not list its type, which is new. It is stored outside its lane, for a handler that may come.
    Aside,
    /// The message is not queued. Only the inbox, which drops duplicates, records its id.
    Ignore,
    /// It keeps its place in its aggregate, but is dead for this reason.
    Dead(String),
    /// It is dead because it cannot be decoded. The other fields hold the message as it arrived.
    Undecodable(String),
    /// It is dead for this reason, and blocks nothing unless the consumer requires sequence order.
    Skipped(String),
    /// It may be a repeat, for this reason, and is only stored for an operator.
    Discarded(String),
}

impl QueueEvent {
    /// The topic without the prefix of Debezium's outbox router. Lanes depend on it, so this rule must never change.
    pub(crate) fn scope_of_topic(topic: &str) -> &str {
        topic.trim_start_matches("outbox.event.")
    }

    pub(super) fn scope(&self) -> &str {
        self.order_scope.as_ref().unwrap_or(&self.aggregate_type)
    }

    /// The key of the event's lane, within which events are applied in order. It is a hash of the aggregate, or the
    /// event's own id if the event is unordered or undecodable. Queues store the result, so this rule must never
    /// change.
    pub(crate) fn lane(&self) -> Uuid {
        self.lane_in(self.scope())
    }

    pub(super) fn lane_in(&self, scope: &str) -> Uuid {
        if matches!(self.outcome, Outcome::Undecodable(_)) {
            return self.event_id;
        }
        let Some(id) = &self.aggregate_id else { return self.event_id };

        let digest = Sha256::new_with_prefix(scope).chain_update([0]).chain_update(id).finalize();
        Uuid::from_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
    }

    /// A writer can set any time, but both databases and every library must be able to represent it.
    pub(super) fn published_us(&self) -> Option<i64> {
        const YEAR_9000_US: i64 = 221_845_392_000_000_000;

        self.published_at.map(|time| time.clamp(0, YEAR_9000_US))
    }

    /// The same time as an SQL value.
    pub(super) fn published_sql(&self, dialect: Dialect) -> String {
        self.published_us().map_or("NULL".into(), |time| dialect.timestamp(time))
    }

    /// The size of the headers and the payload.
    pub(super) fn bytes(&self) -> usize {
        self.headers.len() + self.payload.as_ref().map_or(0, Vec::len)
    }

    /// Whether the event is dropped because the consumer does not list its type. An event without a type is kept, because
    /// `fields` may be wrong. Sequence order needs every number, so there the workers drop such events.
    pub(crate) fn is_unlisted(&self, policy: &Policy) -> bool {
        let is_unlisted = policy.event_types.as_ref().is_some_and(|types| !types.contains(&self.event_type));
        is_unlisted && self.outcome == Outcome::Apply && !self.event_type.is_empty() && !policy.requires_sequence
    }

    /// The value of the column `reason`.
    pub(super) fn reason(&self) -> Option<&'static str> {
        match self.outcome {
            Outcome::Aside => Some("new_type"),
            Outcome::Discarded(_) => Some("possible_repeat"),
            Outcome::Skipped(_) if self.has_reused_id => Some(REUSED_ID),
            _ => None,
        }
    }

    /// The state that the event is stored in, and its error. `new` is ready for a worker, and `early` waits until all
    /// lower `aggregate_seq` have arrived. `dead` blocks its lane, whereas `skipped` is dead without blocking.
    ///
    /// Two values are only instructions: `raw` is stored as `skipped` with the flag `is_raw`, and `ignored` is not
    /// queued.
    pub(super) fn state(&self, policy: &Policy) -> (&'static str, Option<&str>) {
        const UNNUMBERED: &str = "the consumer requires sequence order, but the event has no aggregate_seq of 1 or more; \
            hint: publish with aggregate_seq, and retry this event to apply it anyway";

        let is_numbered = self.aggregate_id.is_some() && self.aggregate_seq.is_some_and(|seq| seq >= 1);
        match &self.outcome {
            Outcome::Ignore => ("ignored", None),
            _ if self.is_unlisted(policy) => ("ignored", None),
            Outcome::Undecodable(error) => ("raw", Some(error)),
            Outcome::Discarded(error) => ("discarded", Some(error)),
            _ if policy.requires_sequence && !is_numbered => ("skipped", Some(UNNUMBERED)),
            Outcome::Apply if policy.requires_sequence => ("early", None),
            Outcome::Apply | Outcome::Offer => ("new", None),
            Outcome::Aside => ("aside", Some("its type is new, so it is kept for a handler")),
            Outcome::Dead(error) | Outcome::Skipped(error) if policy.requires_sequence => ("early", Some(error)),
            Outcome::Dead(error) if policy.dead_blocks => ("dead", Some(error)),
            Outcome::Dead(error) | Outcome::Skipped(error) => ("skipped", Some(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_never_change() {
        let event =
            QueueEvent { aggregate_type: "order".into(), aggregate_id: Some("42".into()), ..Default::default() };
        assert_eq!(event.lane().simple().to_string(), "48fa1cd54bd6e241831f025bcce516dc");
    }
}
