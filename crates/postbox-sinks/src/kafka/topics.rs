//! Caches the state of topics across sessions, and validates topic names.
//!
//! The session checks the cache before it enqueues a message. Messages for an unusable topic or partition fail without
//! reaching the producer, so other topics keep flowing.
//!
//! A session is the lifetime of one producer. A held event waits in the database for a retry, while other aggregates
//! continue. The error kind `PlaceUnavailable` holds an event, and `Doubtful` also pauses the whole stream.
//!
//! A refused message ends the session. The cache therefore also predicts refusals, and such messages go through the side
//! producer: a second producer that sends them one per batch, and that a refusal does not stop.

use super::placement::Placement;
use super::session::MetadataTimeout;
use postbox_engine::{SendError, SendErrorKind};
use rdkafka::bindings as native;
use std::collections::{HashMap, HashSet};
use std::ptr::{null, null_mut};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// How long a topic error is cached. This avoids a request per event, yet detects a newly created topic quickly.
const ERROR_TTL: Duration = Duration::from_secs(5);
/// How long metadata is cached, since partitions can be added and topics recreated. Matches librdkafka's refresh
/// interval. Also how long brokers are assumed to remember an idle producer.
pub(super) const METADATA_TTL: Duration = Duration::from_secs(300);
/// How long a refused size predicts further refusals.
const REFUSED_SIZE_TTL: Duration = Duration::from_secs(600);
/// Bounds memory when every event names a different topic. At 249 characters each, the names take under 3 MB.
pub(super) const TOPICS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct TopicCache {
    states: Mutex<HashMap<Arc<str>, State>>,
    /// The topics that have recently refused a message for its size, or because of an ACL or its timestamp.
    too_large: Mutex<HashMap<Arc<str>, RefusedSize>>,
    /// When each topic began to refuse every message. The backoff in `scope_error` grows from this time.
    refusing: Mutex<HashMap<Arc<str>, Instant>>,
    /// The dead letter topic. Its availability is no evidence that events can be delivered.
    dead_letter_topic: OnceLock<Arc<str>>,
    /// The timeout of metadata requests. It is kept here so that a new session remembers that the brokers are slow.
    pub(super) metadata_timeout: MetadataTimeout,
}

/// Predicts which messages a topic will refuse.
struct RefusedSize {
    /// The size of the smallest refused body. Zero means that the topic refuses every message.
    bytes: usize,
    last_refused_at: Instant,
}

impl RefusedSize {
    fn is_recent(&self) -> bool {
        self.last_refused_at.elapsed() < REFUSED_SIZE_TTL
    }
}

#[derive(Clone)]
enum State {
    Available {
        partitions: usize,
        /// When the metadata was fetched. `None` if a session has ended since.
        fetched_at: Option<Instant>,
    },
    Degraded(Arc<Degraded>),
    Refused {
        since: Instant,
        error: SendError,
    },
}

/// Caps the backoff for an unavailable topic or partition. The backoff equals the duration of the failure so far, so
/// retries take little capacity from other events.
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// A topic with leaderless partitions. Its other partitions still accept messages.
pub(super) struct Degraded {
    /// When a missing leader was first detected.
    detected_at: Instant,
    /// When brokers last confirmed it.
    fetched_at: Instant,
    pub(super) partitions: usize,
    pub(super) leaderless: Vec<usize>,
}

/// Returns the partition of `key`, using the same murmur2 hash as the producer and Java clients.
#[allow(unsafe_code)] // Calls librdkafka's partitioner directly.
pub(super) fn partition(key: &[u8], partitions: usize) -> usize {
    let count = i32::try_from(partitions).unwrap_or(i32::MAX);
    // SAFETY: the function reads only the key's bytes. It ignores the topic pointer and both opaque pointers.
    let partition = unsafe {
        native::rd_kafka_msg_partitioner_murmur2(null(), key.as_ptr().cast(), key.len(), count, null_mut(), null_mut())
    };
    usize::try_from(partition).unwrap_or_default()
}

impl Degraded {
    /// Returns an error if the message's partition has no leader.
    pub(super) fn leader_error(&self, topic: &str, placement: Placement<'_>) -> Option<SendError> {
        let partition = placement.index(self.partitions);
        self.leaderless.contains(&partition).then(|| {
            let text =
                format!("partition {partition} of topic {topic} has no leader; hint: check its replicas' brokers");
            let backoff = self.detected_at.elapsed().clamp(ERROR_TTL, BACKOFF_MAX);
            SendError { retry_after: Some(backoff), ..SendError::new(SendErrorKind::PlaceUnavailable, text) }
        })
    }
}

/// The result of a cache lookup. A `stale` entry still applies, but is refreshed before the next batch to its topic.
pub(super) enum TopicStatus {
    /// The topic accepts messages.
    Available { partitions: usize, stale: bool },
    /// Some partitions have no leader.
    Degraded { degraded: Arc<Degraded>, stale: bool },
    /// Messages to the topic fail with `error`.
    Refused { error: SendError, stale: bool },
    /// The topic was never looked up, or was evicted.
    Unknown,
}

impl TopicCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, State>> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn status(&self, topic: &str) -> TopicStatus {
        match self.lock().get(topic) {
            None => TopicStatus::Unknown,
            Some(State::Available { partitions, fetched_at }) => TopicStatus::Available {
                partitions: *partitions,
                stale: fetched_at.is_none_or(|fetched_at| fetched_at.elapsed() >= METADATA_TTL),
            },
            Some(State::Degraded(degraded)) => {
                TopicStatus::Degraded { degraded: degraded.clone(), stale: degraded.fetched_at.elapsed() >= ERROR_TTL }
            }
            Some(State::Refused { since, error }) => {
                TopicStatus::Refused { error: error.clone(), stale: since.elapsed() >= ERROR_TTL }
            }
        }
    }

    /// Returns the topics that were usable at their last lookup, excluding the dead letter topic.
    pub(super) fn usable(&self) -> HashSet<Arc<str>> {
        let topics = self.lock();
        topics
            .iter()
            .filter(|(topic, state)| self.accepts_events(topic, state))
            .map(|(topic, _)| topic.clone())
            .collect()
    }

    fn accepts_events(&self, topic: &str, state: &State) -> bool {
        let is_refused = matches!(state, State::Refused { .. });
        let is_for_dead_letters = self.dead_letter_topic.get().is_some_and(|name| **name == *topic);
        !is_refused && !is_for_dead_letters
    }

    /// Records which topic receives dead letters.
    pub(super) fn set_dead_letter_topic(&self, topic: &Arc<str>) {
        self.dead_letter_topic.get_or_init(|| topic.clone());
    }

    pub(super) fn mark_available(&self, topic: &str, partitions: usize) {
        self.set(topic, State::Available { partitions, fetched_at: Some(Instant::now()) });
    }

    pub(super) fn mark_degraded(&self, topic: &str, partitions: usize, leaderless: Vec<usize>) {
        let fetched_at = Instant::now();
        // A refresh keeps the time of the first detection, so that the backoff continues to grow.
        let detected_at = if let TopicStatus::Degraded { degraded, .. } = self.status(topic) {
            degraded.detected_at
        } else {
            fetched_at
        };
        self.set(topic, State::Degraded(Arc::new(Degraded { detected_at, fetched_at, partitions, leaderless })));
    }

    /// Forces new lookups after a session ends, to find out whether a single partition caused the failure.
    pub(super) fn mark_stale(&self) {
        for state in self.lock().values_mut() {
            if let State::Available { fetched_at, .. } = state {
                *fetched_at = None;
            }
        }
    }

    pub(super) fn mark_refused(&self, topic: &str, error: SendError) {
        self.set(topic, State::Refused { since: Instant::now(), error });
    }

    /// Decides whether an unavailable topic pauses the stream.
    ///
    /// If no other usable topic is known, the stream pauses, because otherwise every event would be held. If one is
    /// known, only this topic's events are held, with a backoff that grows as the failure continues.
    ///
    /// `Failed` stands for a topic that does not exist or cannot be created. Its events are always held, because a few
    /// misaddressed ones may be all that a relay has seen so far.
    pub(super) fn scope_error(&self, topic: &str, mut error: SendError) -> SendError {
        let is_other_usable_topic =
            |(name, state): (&Arc<str>, &State)| **name != *topic && self.accepts_events(name, state);
        match error.kind {
            SendErrorKind::Failed => {
                error.kind = SendErrorKind::PlaceUnavailable;
                error.retry_after = Some(ERROR_TTL);
            }
            SendErrorKind::PlaceUnavailable if self.lock().iter().any(is_other_usable_topic) => {}
            SendErrorKind::PlaceUnavailable => return SendError::new(SendErrorKind::Doubtful, error.message),
            _ => return error,
        }

        let mut refusing = self.refusing();
        if refusing.len() >= TOPICS_MAX {
            // This bounds the memory, and only restarts the backoffs.
            refusing.clear();
        }

        let since = refusing.entry(topic.into()).or_insert_with(Instant::now).elapsed();
        error.retry_after = error.retry_after.map(|least| since.clamp(least, BACKOFF_MAX));
        error
    }

    /// Resets the topic's backoff after it accepted a message.
    pub(super) fn reset_backoff(&self, topic: &str) {
        let mut refusing = self.refusing();
        if !refusing.is_empty() {
            refusing.remove(topic);
        }
    }

    fn refusing(&self) -> MutexGuard<'_, HashMap<Arc<str>, Instant>> {
        self.refusing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the topic refused a body of this size.
    pub(super) fn record_refused_size(&self, topic: &str, bytes: usize) {
        let mut sizes = self.too_large.lock().unwrap_or_else(PoisonError::into_inner);
        sizes.retain(|_, refused| refused.is_recent());

        let smallest = sizes.get(topic).map_or(bytes, |refused| bytes.min(refused.bytes));
        sizes.insert(topic.into(), RefusedSize { bytes: smallest, last_refused_at: Instant::now() });
    }

    /// Records that the topic accepted a message from the side producer, which shows that an ACL or clock problem is
    /// fixed. A size threshold stays, because this message may just have compressed well.
    pub(super) fn record_side_success(&self, topic: &str) {
        let mut sizes = self.too_large.lock().unwrap_or_else(PoisonError::into_inner);
        if sizes.get(topic).is_some_and(|refused| refused.bytes == 0) {
            sizes.remove(topic);
        }
    }

    /// Whether any topic is expected to refuse messages.
    pub(super) fn expects_refusals(&self) -> bool {
        !self.too_large.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// Returns the body size from which refusals are likely. It is an estimate, as brokers limit the compressed size.
    pub(super) fn refusal_threshold(&self, topic: &str) -> Option<usize> {
        let sizes = self.too_large.lock().unwrap_or_else(PoisonError::into_inner);
        sizes.get(topic).filter(|refused| refused.is_recent()).map(|refused| refused.bytes)
    }

    fn set(&self, topic: &str, state: State) {
        let mut topics = self.lock();
        if topics.len() >= TOPICS_MAX {
            topics.clear(); // Clearing is safe: the topics are looked up again.
        }
        topics.insert(topic.into(), state);
    }
}

/// Kafka's limit for a topic name.
const NAME_BYTES_MAX: usize = 249;
const RULE: &str = "1 to 249 ASCII letters, digits, `.`, `_`, `-`";

/// Validates a topic name against Kafka's naming rule.
pub(super) fn check_name(topic: &str) -> Result<(), String> {
    if topic.is_empty() || matches!(topic, "." | "..") || check_part(topic).is_err() {
        return Err(format!("{topic:?} is not a valid topic name ({RULE}); hint: correct the stream's routes"));
    }
    Ok(())
}

/// Validates a fragment of a topic name. Unlike a whole name, it may be empty, `.` or `..`.
pub(super) fn check_part(text: &str) -> Result<(), String> {
    let legal = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    if text.len() > NAME_BYTES_MAX || !text.bytes().all(legal) {
        return Err(format!("{text:?} is not valid in a topic name ({RULE}); hint: correct the stream's routes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_kafkas_rule() {
        for good in ["a", "shop.order_placed-v1", &"x".repeat(249)] {
            check_name(good).unwrap();
        }
        for bad in ["", ".", "..", "a b", "ä", "a/b", "a\0", &"x".repeat(250)] {
            assert!(check_name(bad).unwrap_err().contains("correct the stream's routes"), "{bad}");
        }

        for part in ["", ".", "..", "shop.", &"x".repeat(249)] {
            check_part(part).unwrap();
        }
        for bad in [" ", "ä", "/", &"x".repeat(250)] {
            assert!(check_part(bad).unwrap_err().contains("correct the stream's routes"), "{bad}");
        }
    }

    #[test]
    fn a_stale_refusal_applies_until_the_next_lookup() {
        let topics = TopicCache::default();
        assert!(matches!(topics.status("t"), TopicStatus::Unknown));

        let missing = SendError::new(SendErrorKind::Failed, "missing");
        topics.mark_refused("t", missing.clone());
        assert!(matches!(topics.status("t"), TopicStatus::Refused { stale: false, .. }));

        let since = Instant::now().checked_sub(ERROR_TTL).unwrap();
        topics.set("t", State::Refused { since, error: missing });
        assert!(matches!(topics.status("t"), TopicStatus::Refused { stale: true, .. }));

        topics.mark_available("t", 3);
        assert!(matches!(topics.status("t"), TopicStatus::Available { partitions: 3, stale: false }));
    }

    #[test]
    fn a_refusing_topic_pauses_the_stream_if_no_other_is_usable() {
        let topics = TopicCache::default();
        let least = Some(Duration::from_secs(30));
        let denied = SendError { retry_after: least, ..SendError::new(SendErrorKind::PlaceUnavailable, "denied") };

        topics.mark_available("t", 1);
        assert_eq!(topics.scope_error("t", denied.clone()).kind, SendErrorKind::Doubtful);

        topics.mark_available("u", 1);
        assert_eq!(topics.scope_error("t", denied.clone()), denied);

        topics.refusing().insert("t".into(), Instant::now().checked_sub(2 * BACKOFF_MAX).unwrap());
        assert_eq!(topics.scope_error("t", denied.clone()).retry_after, Some(BACKOFF_MAX));

        topics.reset_backoff("t");
        assert_eq!(topics.scope_error("t", denied.clone()), denied, "a success resets the backoff");

        topics.mark_refused("u", denied.clone());
        assert_eq!(topics.scope_error("t", denied.clone()).kind, SendErrorKind::Doubtful);

        topics.set_dead_letter_topic(&"dead".into());
        topics.mark_available("dead", 1);
        assert_eq!(
            topics.scope_error("t", denied).kind,
            SendErrorKind::Doubtful,
            "the dead letter topic does not count"
        );
    }

    #[test]
    fn memory_is_bounded() {
        let topics = TopicCache::default();
        for n in 0..3 * TOPICS_MAX {
            topics.mark_available(&n.to_string(), 1);
        }
        assert!(topics.lock().len() <= TOPICS_MAX);
    }
}
