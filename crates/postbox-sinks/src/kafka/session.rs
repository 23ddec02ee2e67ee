//! A session is the lifetime of one Kafka producer. It enqueues messages and preserves per-key order across failures.
//!
//! A message refused before it is enqueued blocks only its own key, until the relay has seen the error. A failed
//! delivery report, an outage or a cancelled send ends the session, because later messages may already be queued. An
//! ended session accepts no messages. The sink replaces it once all its calls have returned.
//!
//! `metadata` looks up topics before sending, `first_message` closes a gap in Kafka's idempotence, and `side_producer`
//! keeps predictable refusals from ending the session.

mod first_message;
mod metadata;
mod side_producer;

pub(super) use metadata::MetadataTimeout;

use super::batch::{Batches, Ticket};
use super::config::{Batching, LINGER_MS};
use super::errors::{Cluster, FollowUp, refused_timestamp};
use super::placement::{Placement, missing_partition_error};
use super::produce::{self, OWN_PARTITION, OWN_TIMESTAMP};
use super::topics::{self, Degraded, TopicCache, TopicStatus};
use first_message::FirstMessageGate;
use postbox_auth::kafka::Subscription;
use postbox_engine::{Message, SendError, SendErrorKind};
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::message::{Headers as _, Message as _};
use rdkafka::metadata::Metadata;
use rdkafka::producer::{DeliveryResult, Producer, ProducerContext, PurgeConfig, ThreadedProducer};
use rdkafka::types::RDKafkaErrorCode as Code;
use side_producer::SideProducer;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};

/// Batches in flight fail after all brokers have been down this long. This tolerates a quick restart, but is shorter
/// than the default `send_timeout`, so the operator sees the cause instead of a timeout.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an ended session waits for responses to requests in flight.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// After this many individual messages without a refusal, the batch size itself must have been too large. This is
/// librdkafka's maximum number of messages per batch.
const SINGLES_MAX: usize = 10_000;
/// A session ends after this many new topics, to release librdkafka's state for them.
const NEW_TOPICS_MAX: usize = 2_000;
/// With this many messages in flight, batches fill quickly and flushing gains nothing.
const BUSY_MESSAGES: usize = 1_000;
/// The lower bound when the batch size is reduced automatically.
const BATCH_BYTES_MIN: usize = 16 << 10;

type Client = ThreadedProducer<Context>;

pub(super) struct Session {
    // Both precede `flusher`, so that the flusher thread drops the last reference. Destroying a producer blocks.
    producer: Arc<Client>,
    _subscription: Option<Subscription>,
    flusher: SyncSender<()>,
    shared: Arc<Shared>,
    batching: Batching,
    gate: Arc<FirstMessageGate>,
    users: AtomicUsize,
    calls: AtomicU64,
    /// Keys with a refused message. Later messages of these keys are not sent until the relay has seen the refusal.
    refused: Mutex<HashMap<u64, Refusal>>,
    enqueued: AtomicUsize,
    /// The number of new topics looked up. librdkafka never forgets a topic, and polls for missing ones every second.
    new_topics: AtomicUsize,
    /// Present if an earlier session saw a refusal that is likely to recur.
    side_producer: Option<SideProducer>,
}

/// The range of calls for which a key is blocked.
struct Refusal {
    /// The call that contained the refused message.
    call: u64,
    /// The last call that the relay may have made before it saw the refusal. `None` until the refusal is reported.
    until: Option<u64>,
}

/// State shared between `send` calls and librdkafka's callbacks.
struct Shared {
    batches: Arc<Batches>,
    topics: Arc<TopicCache>,
    cluster: Cluster,
    /// Locked while enqueueing, so that no message is enqueued after the session ends.
    ended: Mutex<Option<Ended>>,
    /// Wakes the calls that are waiting for delivery reports when the session ends.
    end_signal: Notify,
    /// Whether all brokers are down. Lets a successful delivery skip the lock on `connection_error`.
    down: AtomicBool,
    /// When all brokers went down, and the last error that librdkafka reported.
    connection_error: Mutex<(Option<Instant>, String)>,
    /// When librdkafka reported that error.
    connection_error_at: Mutex<Option<Instant>>,
    /// A broker refused a whole batch, so the next session sends messages individually.
    batch_refused: AtomicBool,
    /// Sending individually found the refused message, so the next session can batch again.
    offender_found: AtomicBool,
}

/// Why and when a session ended.
#[derive(Clone)]
struct Ended {
    why: Arc<str>,
    at: Instant,
    /// A message failed, so the messages queued after it must not be sent.
    failed: bool,
    purged: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Session {
    pub(super) fn new(
        config: &ClientConfig,
        batching: Batching,
        cluster: Cluster,
        topics: Arc<TopicCache>,
    ) -> KafkaResult<Session> {
        let shared = Arc::new(Shared {
            batches: Batches::new(),
            topics,
            cluster,
            ended: Mutex::default(),
            end_signal: Notify::new(),
            down: AtomicBool::default(),
            connection_error: Mutex::default(),
            connection_error_at: Mutex::default(),
            batch_refused: AtomicBool::default(),
            offender_found: AtomicBool::default(),
        });
        let side_producer = shared.topics.expects_refusals().then(|| SideProducer::new(config));
        let mut config = config.clone();
        batching.apply(&mut config);
        let gate = Arc::<FirstMessageGate>::default();
        let context = Context { shared: shared.clone(), batching, gate: gate.clone() };
        let producer: Arc<Client> = Arc::new(config.create_with_context(context)?);
        let subscription = shared.supply_tokens(&producer);
        let (flusher, flush_requests) = sync_channel(1);
        let flushed = producer.clone();
        std::thread::spawn(move || {
            metadata::warm_up(&flushed);
            while flush_requests.recv().is_ok() {
                flush(&flushed);
            }
        });
        let (users, calls, refused, enqueued, new_topics) = Default::default();
        Ok(Session {
            producer,
            _subscription: subscription,
            flusher,
            shared,
            batching,
            gate,
            users,
            calls,
            refused,
            enqueued,
            new_topics,
            side_producer,
        })
    }

    /// Chooses the next session's batching mode from the refusals that this session saw.
    pub(super) fn next_batching(&self) -> Batching {
        match self.batching {
            Batching::Full { bytes } if self.shared.batch_refused.load(SeqCst) => Batching::Single { bytes },
            Batching::Single { bytes } if self.shared.offender_found.load(SeqCst) => Batching::Full { bytes },
            Batching::Single { bytes } if self.enqueued.load(SeqCst) >= SINGLES_MAX => {
                let bytes = (bytes / 2).max(BATCH_BYTES_MIN);
                tracing::warn!(
                    bytes,
                    "a topic's max.message.bytes is below `batch_bytes_max`; using smaller batches until restart"
                );
                Batching::Full { bytes }
            }
            same => same,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        lock(&self.shared.ended).is_some()
    }
    /// Resolves when the session ends. Does not resolve if it has already ended.
    pub(super) fn wait_for_end(&self) -> Notified<'_> {
        self.shared.end_signal.notified()
    }
    pub(super) fn users(&self) -> &AtomicUsize {
        &self.users
    }
    /// Allocates the sequence number of a new call.
    pub(super) fn next_call_number(&self) -> u64 {
        self.calls.fetch_add(1, SeqCst)
    }

    /// Records that `call` is returning its outcomes to the relay. Its refusals do not block calls made after this
    /// point.
    pub(super) fn finish_call(&self, call: u64, batch: &[Message]) {
        self.side_producer.iter().for_each(|side_producer| side_producer.finish_call(call));
        let mut refused = lock(&self.refused);
        if !refused.is_empty() {
            let last = self.calls.load(SeqCst).saturating_sub(1);
            for message in batch {
                if let Some(refusal) = refused.get_mut(&message.event.key()).filter(|refusal| refusal.call == call) {
                    refusal.until.get_or_insert(last);
                }
            }
        }
    }

    /// Resets the backoff of each topic that accepted a message.
    pub(super) fn record_outcomes(&self, batch: &[Message], outcomes: &[Result<(), SendError>]) {
        let mut previous: Option<&Arc<str>> = None;
        for (message, outcome) in batch.iter().zip(outcomes) {
            // Consecutive messages usually share a topic, so record each run once.
            if outcome.is_ok() && previous.is_none_or(|topic| !Arc::ptr_eq(topic, &message.destination)) {
                self.shared.topics.reset_backoff(previous.insert(&message.destination));
            }
        }
    }

    /// Registers a call's batch and reserves a slot for its delivery reports.
    pub(super) async fn open_batch(&self, call: u64, batch: &[Message]) -> Ticket {
        self.side_producer.iter().for_each(|side_producer| side_producer.begin_call(call, batch));
        self.shared.batches.clone().open(batch.len()).await
    }

    /// Ends the session and purges its queued and in-flight messages.
    pub(super) fn abort(&self, why: &str) {
        self.shared.end(why);
        self.purge();
    }

    fn purge(&self) {
        if let Some(ended) = &mut *lock(&self.shared.ended) {
            ended.purged = true;
        }
        self.producer.purge(PurgeConfig::default().queue().inflight().non_blocking());
        self.side_producer.iter().for_each(SideProducer::purge);
    }

    /// Aborts the session after a broker outage, and purges it once it has ended. A call that started at `since` runs
    /// this periodically, so that it never waits forever for unreachable brokers.
    pub(super) fn check_health(&self, since: Instant) {
        let ended = lock(&self.shared.ended).clone();
        match ended {
            Some(ended) if !ended.purged && ended.at.elapsed() > GRACE_PERIOD => self.purge(),
            // After a refused batch, librdkafka requeues the later batches that brokers refuse, but never resends them.
            Some(ended) if ended.failed => {
                self.producer.purge(PurgeConfig::default().queue().non_blocking());
            }
            Some(_) => {}
            None => {
                let connection_error = lock(&self.shared.connection_error).clone();
                if let (Some(down), last) = connection_error
                    && down.max(since).elapsed() > OUTAGE_TIMEOUT
                {
                    self.abort(&self.shared.cluster.unreachable(&last));
                }
            }
        }
    }

    /// Enqueues or fails the messages whose indexes are in `left`. An index stays in `left` if its message must wait
    /// for queue space or for its partition's first acknowledgement.
    pub(super) fn enqueue(&self, call: u64, batch: &[Message], left: &mut Vec<usize>, ticket: &mut Ticket) {
        let (shared, before) = (&self.shared, left.len());
        let (mut topic, mut full, mut waiting) = (TopicRun::default(), false, HashSet::new());
        let mut refused = lock(&self.refused);
        refused.retain(|_, refusal| refusal.until.is_none_or(|until| until >= call));
        let mut ended = lock(&shared.ended);
        left.retain(|&n| {
            let (message, key) = (&batch[n], batch[n].event.key());
            if let Some(ended) = &*ended {
                // `Unavailable` pauses the stream, which lets all calls of this session finish.
                ticket.fail(n, SendError::new(SendErrorKind::Unavailable, format!("not sent: {}", ended.why)));
                return false;
            }
            if full || (!waiting.is_empty() && waiting.contains(&key)) {
                return true;
            }
            if !refused.is_empty() && refused.contains_key(&key) {
                ticket.fail(n, SendError::new(SendErrorKind::Behind, "an earlier message with this key was refused"));
                return false;
            }
            let produced = match topic.select(message, shared) {
                Some(error) => Err(error),
                None if let Some(side_producer) =
                    self.side_producer.as_ref().filter(|_| topic.expects_refusal(message)) =>
                {
                    // Block the key until the outcome is known.
                    refused.insert(key, Refusal { call, until: None });
                    side_producer.send(shared, call, &batch[..=n], topic.partitions, ticket.opaque(n))
                }
                None if !topic.admit(message, &self.gate) => {
                    waiting.insert(key);
                    return true;
                }
                None => match topic.produce(&self.producer, message, ticket.opaque(n)) {
                    Ok(()) => Ok(()),
                    Err(code) => {
                        self.gate.record_outcome(&message.destination, Placement::of(message, topic.partitions), false);
                        if code == Code::QueueFull {
                            full = true;
                            return true;
                        }
                        Err(shared.enqueue_error(code, message, self.batching))
                    }
                },
            };
            match produced {
                Ok(()) => ticket.enqueued(),
                Err(error) => {
                    if matches!(error.kind, SendErrorKind::Unavailable | SendErrorKind::Unknown) {
                        shared.set_ended(&mut ended, Ended::failure(&error.message));
                    } else {
                        refused.insert(key, Refusal { call, until: None });
                    }
                    ticket.fail(n, error);
                }
            }
            false
        });
        if !waiting.is_empty() {
            let _ = self.flusher.try_send(()); // Send the partitions' first messages without lingering.
        }
        let now = before - left.len();
        let enqueued = self.enqueued.fetch_add(now, SeqCst) + now;
        if matches!(self.batching, Batching::Single { .. }) && enqueued >= SINGLES_MAX && ended.is_none() {
            shared.set_ended(&mut ended, Ended::graceful("no individual message was refused, resuming batching"));
        }
        if self.new_topics.load(Relaxed) >= NEW_TOPICS_MAX && ended.is_none() {
            shared
                .set_ended(&mut ended, Ended::graceful("restarting the producer to release librdkafka's topic cache"));
        }
    }

    /// Requests a background flush to cut latency. Skipped under load, because a flush disables lingering and makes
    /// every batch small.
    pub(super) fn flush_unless_busy(&self) {
        if self.shared.batches.pending_messages() < BUSY_MESSAGES {
            let _ = self.flusher.try_send(()); // If the channel is full, a flush is already pending.
        }
    }

    /// Fetches the metadata of all topics. If no broker responds, ends the session and returns the error.
    pub(super) async fn metadata(&self) -> Result<Metadata, SendError> {
        self.request_metadata(|producer, timeout| producer.client().fetch_metadata(None, timeout)).await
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
        let (producer, began) = (self.producer.clone(), Instant::now());
        let timeout = self.shared.topics.metadata_timeout.timeout();
        // Use a detached thread, because runtime shutdown would wait for a blocking task.
        let (sender, receiver) = oneshot::channel();
        std::thread::spawn(move || drop(sender.send(request(&producer, timeout))));
        let response = receiver.await.map_err(|e| e.to_string()).and_then(|m| m.map_err(|e| e.to_string()));
        let connected = lock(&self.shared.connection_error).0.is_none();
        match &response {
            Ok(_) => {
                self.shared.mark_connected();
                self.shared.topics.metadata_timeout.record_response(began.elapsed());
            }
            Err(_) if connected => self.shared.topics.metadata_timeout.timed_out(timeout),
            Err(_) => {}
        }
        response.map_err(|error| {
            // A connection error from long before this request is unrelated to its failure.
            let recent = lock(&self.shared.connection_error_at)
                .is_some_and(|at| at.elapsed() < began.elapsed() + OUTAGE_TIMEOUT);
            let last = if recent { lock(&self.shared.connection_error).1.clone() } else { String::new() };
            let why = self.shared.cluster.unreachable(if last.is_empty() { &error } else { &last });
            self.abort(&why);
            SendError::new(SendErrorKind::Unavailable, why)
        })
    }
}

/// Topic state cached for a run of consecutive messages to the same topic.
#[derive(Default)]
struct TopicRun<'a> {
    name: Option<&'a Arc<str>>,
    refused: Option<SendError>,
    degraded: Option<Arc<Degraded>>,
    refusal_threshold: Option<usize>,
    /// The partition count, or 0 if unknown.
    partitions: usize,
    /// Whether every partition has accepted a message from this session. `None` until checked.
    accepted: Option<bool>,
    native: Option<produce::Topic<'a>>,
}

impl<'a> TopicRun<'a> {
    /// Switches to the message's topic. Returns an error if the topic or partition is known to be unusable.
    fn select(&mut self, message: &'a Message, shared: &Shared) -> Option<SendError> {
        if !self.name.is_some_and(|name| Arc::ptr_eq(name, &message.destination)) {
            (self.name, self.native) = (Some(&message.destination), None);
            self.refusal_threshold = shared.topics.refusal_threshold(&message.destination);
            let known = shared.topics.status(&message.destination);
            self.degraded =
                if let TopicStatus::Degraded { degraded, .. } = &known { Some(degraded.clone()) } else { None };
            self.partitions = match &known {
                TopicStatus::Available { partitions, .. } => *partitions,
                TopicStatus::Degraded { degraded, .. } => degraded.partitions,
                TopicStatus::Refused { .. } | TopicStatus::Unknown => 0,
            };
            self.accepted = None;
            self.refused = match (topics::check_name(&message.destination), known) {
                (Err(why), _) => Some(SendError::new(SendErrorKind::Rejected, why)),
                (Ok(()), TopicStatus::Refused { error, .. }) => {
                    Some(shared.topics.scope_error(&message.destination, error))
                }
                (Ok(()), _) => None,
            };
        }
        let leader_error = |degraded: &Arc<Degraded>| {
            degraded.leader_error(&message.destination, Placement::of(message, self.partitions))
        };
        self.refused
            .clone()
            .or_else(|| missing_partition_error(message, self.partitions))
            .or_else(|| self.degraded.as_ref().and_then(leader_error))
    }

    /// Whether the body is at least as large as one that the topic recently refused.
    fn expects_refusal(&self, message: &Message) -> bool {
        self.refusal_threshold.is_some_and(|smallest| message.body().map_or(0, <[u8]>::len) >= smallest)
    }

    fn admit(&mut self, message: &Message, gate: &FirstMessageGate) -> bool {
        gate.admit(&mut self.accepted, &message.destination, self.partitions, Placement::of(message, self.partitions))
    }

    fn produce(&mut self, producer: &'a Client, message: &Message, opaque: usize) -> Result<(), Code> {
        let topic = match &mut self.native {
            Some(topic) => topic,
            none => none.insert(produce::Topic::new(producer, &message.destination)?),
        };
        topic.produce(message, Placement::of(message, self.partitions), opaque)
    }
}

fn too_large(message: &Message) -> SendError {
    let text = format!(
        "the message of about {} bytes exceeds the sink's `message_bytes_max`; hint: raise it and topic {}'s \
         max.message.bytes, then run `postbox events retry`",
        message.bytes(),
        message.destination
    );
    SendError::new(SendErrorKind::Rejected, text)
}

/// Sends queued messages at once. librdkafka ignores `linger.ms` during a flush, so this flushes for one linger period.
// rdkafka's `flush` polls for reports, which another thread does here, and returns too early.
#[allow(unsafe_code)]
fn flush(producer: &Client) {
    let millis = LINGER_MS.parse::<i32>().expect("LINGER_MS is an integer") + 1;
    // SAFETY: the borrow keeps the producer's handle alive, and `rd_kafka_flush` is thread-safe.
    unsafe { rdkafka::bindings::rd_kafka_flush(producer.client().native_ptr(), millis) };
}

impl Ended {
    fn failure(why: &str) -> Ended {
        Ended { why: why.into(), at: Instant::now(), failed: true, purged: false }
    }

    /// A planned end, which lets queued messages be delivered during the grace period.
    fn graceful(why: &str) -> Ended {
        Ended { failed: false, ..Ended::failure(why) }
    }
}

impl Shared {
    /// With OAUTHBEARER, supplies the producer with tokens until the subscription is dropped.
    fn supply_tokens(&self, producer: &Arc<Client>) -> Option<Subscription> {
        self.cluster.tokens.as_ref().map(|tokens| tokens.subscribe(producer.clone(), |producer| producer.client()))
    }

    fn end(&self, why: &str) {
        let mut ended = lock(&self.ended);
        if ended.is_none() {
            self.set_ended(&mut ended, Ended::failure(why));
        } else if let Some(ended) = &mut *ended {
            ended.failed = true;
        }
    }

    fn set_ended(&self, ended: &mut Option<Ended>, how: Ended) {
        tracing::debug!(why = &*how.why, "ending the Kafka producer session");
        *ended = Some(how);
        self.end_signal.notify_waiters();
    }

    /// Clears the outage state after a broker has responded.
    fn mark_connected(&self) {
        if self.down.load(Relaxed) {
            self.down.store(false, SeqCst);
            *lock(&self.connection_error) = (None, String::new());
        }
    }

    /// Classifies librdkafka's refusal to enqueue a message.
    fn enqueue_error(&self, code: Code, message: &Message, batching: Batching) -> SendError {
        match code {
            Code::MessageSizeTooLarge => too_large(message),
            code => self.classify(code, &message.destination, batching, None),
        }
    }

    /// Classifies an error code and records its consequences for the topic and the next session.
    fn classify(&self, code: Code, topic: &str, batching: Batching, ended: Option<&str>) -> SendError {
        let (error, follow_up) = self.cluster.classify(code, topic, !matches!(batching, Batching::Full { .. }), ended);
        let isolating = matches!(batching, Batching::Single { .. });
        match follow_up {
            FollowUp::Nothing if isolating && error.kind == SendErrorKind::Rejected => {
                self.offender_found.store(true, SeqCst);
            }
            FollowUp::Nothing => {}
            FollowUp::TopicRefused => self.topics.mark_refused(topic, error.clone()),
            FollowUp::Isolate => self.batch_refused.store(true, SeqCst),
        }
        self.topics.scope_error(topic, error)
    }
}

/// The callbacks that librdkafka's threads invoke. They must not block.
pub(super) struct Context {
    shared: Arc<Shared>,
    batching: Batching,
    gate: Arc<FirstMessageGate>,
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        // Debug level is enough, because relevant errors also surface as send outcomes.
        tracing::debug!(target: "librdkafka", facility, "{message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let shared = &self.shared;
        match error.rdkafka_error_code() {
            Some(Code::Fatal) => shared.end(reason),
            // The side producer may be idle for long periods, so only the main producer reports outages.
            _ if self.batching == Batching::Side => {}
            Some(Code::AllBrokersDown) => {
                lock(&shared.connection_error).0.get_or_insert_with(Instant::now);
                shared.down.store(true, SeqCst);
            }
            _ => {
                lock(&shared.connection_error).1 = reason.to_owned();
                *lock(&shared.connection_error_at) = Some(Instant::now());
            }
        }
    }
}

impl ProducerContext for Context {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        let shared = &self.shared;
        let (Ok(message) | Err((_, message))) = result;
        let placement = match opaque & OWN_PARTITION {
            0 => Placement::Key(message.key().unwrap_or_default()),
            _ => Placement::Partition(usize::try_from(message.partition()).unwrap_or_default()),
        };
        self.gate.record_outcome(message.topic(), placement, result.is_ok());
        let outcome = match result {
            Ok(_) => {
                shared.mark_connected();
                if self.batching == Batching::Side {
                    shared.topics.record_side_success(message.topic());
                }
                Ok(())
            }
            Err((error, _)) => {
                let reported = error.rdkafka_error_code().unwrap_or(Code::Fail);
                // An event's own timestamp is the fault of that event, and not of the relay's clock.
                let own_timestamp = reported == Code::InvalidTimestamp && opaque & OWN_TIMESTAMP != 0;
                let code = if own_timestamp { Code::InvalidRecord } else { reported };
                let why = lock(&shared.ended).as_ref().map(|ended| ended.why.clone());
                let mut error = shared.classify(code, message.topic(), self.batching, why.as_deref());
                if matches!(code, Code::TopicAuthorizationFailed | Code::InvalidTimestamp) {
                    // Metadata does not reveal these errors, so only a write can detect recovery. A threshold of zero
                    // sends all the topic's messages through the side producer.
                    shared.topics.record_refused_size(message.topic(), 0);
                }
                if error.kind == SendErrorKind::Rejected && own_timestamp {
                    error.message = refused_timestamp(message.topic());
                } else if error.kind == SendErrorKind::Rejected {
                    let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
                    let header_bytes: usize = headers.map(|h| h.key.len() + h.value.map_or(0, <[u8]>::len)).sum();
                    // The body size predicts refusals only if the body is larger than the headers.
                    if matches!(code, Code::MessageSizeTooLarge | Code::MessageBatchTooLarge)
                        && message.payload_len() > header_bytes
                    {
                        shared.topics.record_refused_size(message.topic(), message.payload_len());
                    }
                    error.message.insert_str(0, &format!("message body has {} bytes: ", message.payload_len()));
                }
                // End the session whatever the cause, because later messages of this key may already be queued. The
                // side producer has at most one message per key in flight, so its refusals are exempt.
                if self.batching != Batching::Side
                    || matches!(error.kind, SendErrorKind::Unavailable | SendErrorKind::Unknown)
                {
                    shared.end(&error.message);
                }
                Err(error)
            }
        };
        shared.batches.report(opaque & !(OWN_PARTITION | OWN_TIMESTAMP), outcome);
    }
}
