//! Fetches metadata for a batch's topics before the batch is enqueued, and stores it in the topic cache.
//!
//! One request covers all the topics, because later batches cannot be enqueued until the lookup ends.
//!
//! A session is the lifetime of one producer. A degraded topic has partitions without a leader. The relay holds their
//! events, which means that it sets them aside in the database for a retry, and continues with the others.

use super::{Client, OUTAGE_TIMEOUT, Session, lock};
use crate::kafka::placement::requested_partition;
use crate::kafka::produce;
use crate::kafka::topics::{self, TopicStatus};
use postbox_engine::{Message, SendError, SendErrorKind};
use rdkafka::bindings as native;
use rdkafka::error::{IsError, KafkaError, KafkaResult};
use rdkafka::metadata::{Metadata, MetadataTopic};
use rdkafka::producer::Producer;
use rdkafka::types::RDKafkaErrorCode as Code;
use std::collections::HashMap;
use std::ffi::CStr;
use std::ptr::{null, null_mut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A missing topic is looked up several times, because automatic topic creation completes shortly after the first
/// request.
const LOOKUPS_MAX: u32 = 5;
const LOOKUP_DELAY: Duration = Duration::from_millis(100);
const LOOKUP_WINDOW: Duration = Duration::from_secs(2);
/// Allows a timeout of 80 seconds, which exceeds librdkafka's own request timeout of one minute.
const DOUBLINGS_MAX: u32 = 4;

/// Whether to look up a missing topic again. Slow lookups are not repeated: the relay would cancel the call at
/// `send_timeout`, and the next call would start over.
fn may_retry_lookup(requests: u32, elapsed: Duration) -> bool {
    requests < LOOKUPS_MAX && elapsed < LOOKUP_WINDOW
}

/// The adaptive timeout for metadata requests, stored as a number of doublings.
///
/// A request blocks a thread and cannot be cancelled, so the timeout starts at five seconds. It doubles each time a
/// connected broker exceeds it. Otherwise no session could ever start on a slow broker.
#[derive(Default)]
pub(in crate::kafka) struct MetadataTimeout(AtomicU32);

impl MetadataTimeout {
    pub(super) fn timeout(&self) -> Duration {
        OUTAGE_TIMEOUT * (1 << self.0.load(Relaxed))
    }

    /// Records that a request to a connected broker failed with a timeout of `given`.
    pub(super) fn timed_out(&self, given: Duration) {
        let doublings = self.0.load(Relaxed);
        if given == OUTAGE_TIMEOUT * (1 << doublings) {
            // Concurrent requests that used the same timeout double it only once.
            let _ = self.0.compare_exchange(doublings, (doublings + 1).min(DOUBLINGS_MAX), Relaxed, Relaxed);
        }
    }

    /// Resets the timeout after a quick response.
    pub(super) fn record_response(&self, took: Duration) {
        if took < OUTAGE_TIMEOUT / 2 {
            self.0.store(0, Relaxed);
        }
    }
}

/// What one round of lookups has found that applies to all its topics.
#[derive(Clone, Copy)]
struct LookupRound {
    /// Whether a missing topic may be looked up again.
    may_retry: bool,
    /// Whether some partition of the stream's topics has a leader. Only checked if a cached topic lacks one.
    any_has_leader: bool,
}

impl Session {
    /// Fetches the metadata of all topics. If no broker responds, ends the session and returns the error.
    pub(in crate::kafka) async fn metadata(&self) -> Result<Metadata, SendError> {
        self.request_metadata(|producer, timeout| producer.client().fetch_metadata(None, timeout)).await
    }

    /// Looks up the batch's unknown and stale topics. If no broker responds, ends the session and returns the error.
    pub(in crate::kafka) async fn refresh_topics(&self, batch: &[Message]) -> Result<(), SendError> {
        if self.has_ended() {
            return Ok(()); // `enqueue` reports the error for each message.
        }

        let mut pending = self.topics_to_refresh(batch);
        // librdkafka never forgets a topic, so the session counts them, and restarts the producer once there are too many.
        self.new_topics.fetch_add(pending.values().filter(|is_new| **is_new).count(), Relaxed);

        let began = Instant::now();
        let mut requests = 0;
        while !pending.is_empty() {
            let names: Vec<Arc<str>> = pending.keys().cloned().collect();
            let responses =
                self.request_metadata(move |producer, timeout| fetch_topics(producer, &names, timeout)).await?;

            let lacks_leader = |response: &TopicMetadata| !response.leaderless.is_empty();
            let any_leaderless =
                pending.iter().any(|(topic, is_new)| !is_new && responses.get(&**topic).is_some_and(lacks_leader));
            // If none of the stream's topics has a leader, let the stream pause instead of holding every event.
            let any_has_leader = any_leaderless
                && (responses.values().any(|response| response.leaderless.len() < response.partitions)
                    || self.other_topic_has_leader(&pending).await?);

            requests += 1;
            let round = LookupRound { may_retry: may_retry_lookup(requests, began.elapsed()), any_has_leader };
            pending.retain(|topic, is_new| !self.cache_topic(topic, *is_new, responses.get(&**topic), round));
            if !pending.is_empty() {
                tokio::time::sleep(LOOKUP_DELAY).await;
            }
        }
        Ok(())
    }

    /// Stores a topic's metadata in the topic cache. Returns `false` if the topic should be looked up again instead.
    fn cache_topic(
        &self,
        topic: &Arc<str>,
        is_new: bool,
        response: Option<&TopicMetadata>,
        round: LookupRound,
    ) -> bool {
        let shared = &self.shared;
        let partitions = response.map_or(0, |response| response.partitions);
        let error = response.map_or(Some(Code::UnknownTopicOrPartition), |response| response.error);

        match error {
            // A topic without partitions is still being created.
            None | Some(Code::LeaderNotAvailable) if partitions == 0 && round.may_retry => return false,
            // A newly created topic has no leaders yet, so it is not marked as degraded.
            None | Some(Code::LeaderNotAvailable) => match response {
                Some(response) if !is_new && round.any_has_leader && !response.leaderless.is_empty() => {
                    shared.topics.mark_degraded(topic, partitions, response.leaderless.clone());
                }
                _ => shared.topics.mark_available(topic, partitions),
            },
            // A new topic may still be in automatic creation, and a broker that has just started may not know an
            // existing one yet. A topic that was already refused gets no further lookups.
            Some(Code::UnknownTopicOrPartition)
                if round.may_retry
                    && (is_new || matches!(shared.topics.status(topic), TopicStatus::Available { .. })) =>
            {
                return false;
            }
            Some(code) => shared.topics.mark_refused(topic, shared.cluster.classify_metadata_error(code, topic)),
        }
        true
    }

    /// Runs a blocking metadata request with the adaptive timeout. A failure ends the session.
    async fn request_metadata<T: Send + 'static>(
        &self,
        request: impl FnOnce(&Client, Duration) -> KafkaResult<T> + Send + 'static,
    ) -> Result<T, SendError> {
        // Without a token librdkafka does not connect, and the request would time out with no cause to report.
        if let Some(tokens) = &self.shared.cluster.tokens
            && let Err(error) = tokens.ready().await
        {
            let why = self.shared.cluster.no_token(&error);
            self.abort(&why);
            return Err(SendError::new(SendErrorKind::Unavailable, why));
        }

        let producer = self.producer.clone();
        let began = Instant::now();
        let timeout = self.shared.topics.metadata_timeout.timeout();

        // Use a detached thread, because runtime shutdown would wait for a blocking task.
        let (sender, receiver) = oneshot::channel();
        std::thread::spawn(move || drop(sender.send(request(&producer, timeout))));
        let received = receiver.await.map_err(|error| error.to_string());
        let response = received.and_then(|fetched| fetched.map_err(|error| error.to_string()));

        let is_connected = lock(&self.shared.connection).down_since.is_none();
        match response {
            Ok(metadata) => {
                self.shared.mark_connected();
                self.shared.topics.metadata_timeout.record_response(began.elapsed());
                Ok(metadata)
            }
            Err(error) => {
                if is_connected {
                    self.shared.topics.metadata_timeout.timed_out(timeout);
                }
                Err(self.abort_as_unreachable(&error, began))
            }
        }
    }

    /// Ends the session after a request that started at `began` has failed. A recent connection error is the better
    /// explanation, so it replaces `error`.
    fn abort_as_unreachable(&self, error: &str, began: Instant) -> SendError {
        // A connection error from long before this request is unrelated to its failure.
        let is_recent =
            lock(&self.shared.connection_error_at).is_some_and(|at| at.elapsed() < began.elapsed() + OUTAGE_TIMEOUT);
        let last_error = if is_recent { lock(&self.shared.connection).last_error.clone() } else { String::new() };

        let cause = if last_error.is_empty() { error } else { last_error.as_str() };
        let why = self.shared.cluster.unreachable(cause);
        self.abort(&why);
        SendError::new(SendErrorKind::Unavailable, why)
    }

    /// Whether any topic that the stream has used, apart from those in `requested`, has a partition leader.
    async fn other_topic_has_leader(&self, requested: &HashMap<Arc<str>, bool>) -> Result<bool, SendError> {
        let others = self.shared.topics.usable();
        // A request by name could automatically recreate a deleted topic.
        let all = self.metadata().await?;

        let has_leader = |topic: &MetadataTopic| topic.partitions().iter().any(|partition| partition.leader() >= 0);
        let is_other = |name: &str| others.contains(name) && !requested.contains_key(name);
        Ok(all.topics().iter().any(|topic| is_other(topic.name()) && has_leader(topic)))
    }

    /// Returns the batch's topics that need a lookup. The value is `true` for a topic that is not cached.
    fn topics_to_refresh(&self, batch: &[Message]) -> HashMap<Arc<str>, bool> {
        let mut pending = HashMap::new();
        let mut last: Option<(&Arc<str>, Option<usize>)> = None;
        for message in batch {
            let topic = &message.destination;
            let partition = requested_partition(message);
            // Consecutive messages usually share a topic, so check it again only for a higher partition. `partition`
            // is `None` unless the message names one, and `None` is less than any number in the comparisons below.
            let checked = last.is_some_and(|(last, highest)| Arc::ptr_eq(last, topic) && partition <= highest);
            if checked || topics::check_name(topic).is_err() {
                continue;
            }
            last = Some((topic, partition));

            match self.shared.topics.status(topic) {
                // The partition may have been added since the last lookup.
                TopicStatus::Available { partitions, .. } if partition >= Some(partitions) => {
                    pending.entry(topic.clone()).or_insert(false);
                }
                TopicStatus::Available { stale: false, .. }
                | TopicStatus::Refused { stale: false, .. }
                | TopicStatus::Degraded { stale: false, .. } => {}
                TopicStatus::Refused { .. } | TopicStatus::Degraded { .. } | TopicStatus::Available { .. } => {
                    pending.insert(topic.clone(), false);
                }
                TopicStatus::Unknown => {
                    // Only a dead letter has this id. The cache must know its topic, whose availability does not show
                    // that events can be delivered.
                    if message.event.dead_id().is_some() {
                        self.shared.topics.set_dead_letter_topic(topic);
                    }
                    pending.insert(topic.clone(), true);
                }
            }
        }
        pending
    }
}

/// Requests metadata twice, so that the producer gets its producer id without delay.
///
/// librdkafka requests the id when metadata arrives, if it is connected to a known broker. Otherwise it waits half a
/// second. The first response arrives on the bootstrap connection, which then closes. The second comes from a known
/// broker.
pub(super) fn warm_up(producer: &Client) {
    let request_metadata = || fetch_topics(producer, &[], OUTAGE_TIMEOUT);
    let _ = request_metadata().and_then(|_| request_metadata()); // `send` reports any error.
}

/// One topic's entry in a metadata response.
struct TopicMetadata {
    error: Option<Code>,
    partitions: usize,
    /// The partitions without a leader.
    leaderless: Vec<usize>,
}

/// Fetches metadata for `names` and every other topic that the producer knows.
///
/// Listing all topics would not work: it triggers no automatic creation, and it omits unauthorized topics.
#[allow(unsafe_code)] // The rdkafka crate can request only one topic or all topics.
fn fetch_topics(
    producer: &Client,
    names: &[Arc<str>],
    timeout: Duration,
) -> KafkaResult<HashMap<String, TopicMetadata>> {
    // The request covers every topic for which the producer has a handle.
    let known: Vec<_> = names.iter().filter_map(|name| produce::Topic::new(producer, name).ok()).collect();
    let timeout = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    let mut response = null();

    // SAFETY: the borrow keeps the producer alive. A successful response holds `topic_cnt` topics, each with a
    // NUL-terminated name and `partition_cnt` partitions. Everything is copied before the response is destroyed.
    let topics = unsafe {
        let error =
            native::rd_kafka_metadata(producer.client().native_ptr(), 0, null_mut(), &raw mut response, timeout);
        if error.is_error() {
            return Err(KafkaError::MetadataFetch(error.into()));
        }

        let count = usize::try_from((*response).topic_cnt).unwrap_or_default();
        let topics = (0..count).map(|n| {
            let topic = &*(*response).topics.add(n);
            let name = CStr::from_ptr(topic.topic).to_string_lossy().into_owned();
            let partitions = usize::try_from(topic.partition_cnt).unwrap_or_default();
            let leaderless =
                (0..partitions).map(|n| &*topic.partitions.add(n)).filter(|partition| partition.leader < 0);
            let leaderless = leaderless.filter_map(|partition| usize::try_from(partition.id).ok()).collect();
            let error = topic.err.is_error().then(|| topic.err.into());
            (name, TopicMetadata { error, partitions, leaderless })
        });
        let topics = topics.collect();
        native::rd_kafka_metadata_destroy(response);
        topics
    };
    drop(known);
    Ok(topics)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the total lookup time for a topic that stays missing, given the duration of each request.
    fn lookup_time(response: Duration) -> Duration {
        let mut requests = 1;
        let mut elapsed = response;
        while may_retry_lookup(requests, elapsed) {
            requests += 1;
            elapsed += LOOKUP_DELAY + response;
        }
        elapsed
    }

    #[test]
    fn the_timeout_doubles_each_time_it_expires() {
        let metadata_timeout = MetadataTimeout::default();
        let mut given = [Duration::ZERO; 6];
        for given in &mut given {
            *given = metadata_timeout.timeout();
            metadata_timeout.timed_out(*given);
            metadata_timeout.timed_out(*given); // A concurrent request.
            metadata_timeout.record_response(OUTAGE_TIMEOUT); // Slow, but within the timeout.
        }

        assert_eq!(given.map(|given| given.as_secs()), [5, 10, 20, 40, 80, 80]);

        metadata_timeout.record_response(Duration::from_secs(1));
        assert_eq!(metadata_timeout.timeout(), OUTAGE_TIMEOUT);
    }

    #[test]
    fn slow_lookups_are_not_repeated() {
        assert_eq!(lookup_time(Duration::from_millis(1)), 5 * Duration::from_millis(1) + 4 * LOOKUP_DELAY);
        for millis in 1..5_000 {
            let response = Duration::from_millis(millis);
            let lookup_time = lookup_time(response);
            assert!(
                lookup_time < response + LOOKUP_WINDOW + LOOKUP_DELAY + response.min(LOOKUP_WINDOW),
                "{lookup_time:?} with a response time of {response:?}"
            );
        }
        assert_eq!(lookup_time(Duration::from_secs(4)), Duration::from_secs(4));
    }
}
