//! A session is the lifetime of one Kafka producer. It enqueues messages and preserves per-key order across failures.
//!
//! A message refused before it is enqueued blocks only its own key, until the relay has seen the error. A failed
//! delivery report, an outage or a cancelled send ends the session, because later messages may already be queued. An
//! ended session accepts no messages. The sink replaces it once all its calls have returned.
//!
//! `metadata` looks up topics before sending, `topic_run` caches a topic's state while enqueueing, and `callbacks`
//! receives librdkafka's delivery reports. `first_message` closes a gap in Kafka's idempotence, and `side_producer`
//! keeps predictable refusals from ending the session.

mod callbacks;
mod first_message;
mod metadata;
mod side_producer;
mod topic_run;

pub(super) use callbacks::Context;
pub(super) use metadata::MetadataTimeout;

use super::batch::{Batches, Ticket};
use super::config::{Batching, LINGER_MS};
use super::errors::{Cluster, FollowUp};
use super::placement::Placement;
use super::topics::TopicCache;
use first_message::FirstMessageGate;
use postbox_auth::kafka::Subscription;
use postbox_engine::{Message, SendError, SendErrorKind};
use rdkafka::config::ClientConfig;
use rdkafka::error::KafkaResult;
use rdkafka::producer::{Producer, PurgeConfig, ThreadedProducer};
use rdkafka::types::RDKafkaErrorCode as Code;
use side_producer::SideProducer;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use topic_run::TopicRun;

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

/// One producer, and the state of the `send` calls that use it.
/// A key here is the hash by which the relay orders events, normally that of their aggregate.
pub(super) struct Session {
    // Both precede `flusher`, so that the flusher thread drops the last reference. Destroying a producer blocks.
    producer: Arc<Client>,
    _subscription: Option<Subscription>,
    /// Asks the flusher thread to send queued messages at once.
    flusher: SyncSender<()>,
    shared: Arc<Shared>,
    batching: Batching,
    gate: Arc<FirstMessageGate>,
    /// The number of running calls and metadata requests. The sink replaces the session only at zero.
    users: AtomicUsize,
    /// The number of the next call.
    calls: AtomicU64,
    /// Keys with a refused message. Later messages of these keys are not sent until the relay has seen the refusal.
    refused: Mutex<HashMap<u64, Refusal>>,
    /// The number of messages that were enqueued or failed so far.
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
    /// Whether all brokers are down. Lets a successful delivery skip the lock on `connection`.
    down: AtomicBool,
    connection: Mutex<Connection>,
    /// When librdkafka reported the last connection error.
    connection_error_at: Mutex<Option<Instant>>,
    /// A broker refused a whole batch, so the next session sends messages individually.
    batch_refused: AtomicBool,
    /// Sending individually found the refused message, so the next session can batch again.
    offender_found: AtomicBool,
}

/// What librdkafka has reported about its connections to the brokers.
#[derive(Clone, Default)]
struct Connection {
    /// When all brokers went down.
    down_since: Option<Instant>,
    /// Empty if there was none.
    last_error: String,
}

/// Why and when a session ended.
#[derive(Clone)]
struct Ended {
    why: Arc<str>,
    at: Instant,
    /// A message failed, so the messages queued after it must not be sent.
    failed: bool,
    /// The producer's queued and in-flight messages have been purged.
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
            connection: Mutex::default(),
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
        let subscription = shared.supply_credentials(&producer);
        let flusher = spawn_flusher(producer.clone());

        Ok(Session {
            producer,
            _subscription: subscription,
            flusher,
            shared,
            batching,
            gate,
            users: AtomicUsize::default(),
            calls: AtomicU64::default(),
            refused: Mutex::default(),
            enqueued: AtomicUsize::default(),
            new_topics: AtomicUsize::default(),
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
        if let Some(side_producer) = &self.side_producer {
            side_producer.finish_call(call);
        }

        let mut refused = lock(&self.refused);
        if refused.is_empty() {
            return;
        }

        let last_call = self.calls.load(SeqCst).saturating_sub(1);
        for message in batch {
            if let Some(refusal) = refused.get_mut(&message.event.key()).filter(|refusal| refusal.call == call) {
                refusal.until.get_or_insert(last_call);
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
        if let Some(side_producer) = &self.side_producer {
            side_producer.begin_call(call, batch);
        }
        self.shared.batches.clone().open(batch.len()).await
    }

    /// Ends the session and purges its queued and in-flight messages.
    pub(super) fn abort(&self, why: &str) {
        self.shared.end(why);
        self.purge();
    }

    /// Fails all queued and in-flight messages, so that their calls get delivery reports and return.
    fn purge(&self) {
        if let Some(ended) = &mut *lock(&self.shared.ended) {
            ended.purged = true;
        }
        self.producer.purge(PurgeConfig::default().queue().inflight().non_blocking());
        if let Some(side_producer) = &self.side_producer {
            side_producer.purge();
        }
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
                let connection = lock(&self.shared.connection).clone();
                if let Some(down_since) = connection.down_since
                    && down_since.max(since).elapsed() > OUTAGE_TIMEOUT
                {
                    self.abort(&self.shared.cluster.unreachable(&connection.last_error));
                }
            }
        }
    }

    /// Enqueues or fails the messages whose indexes are in `left`. An index stays in `left` if its message must wait
    /// for queue space or for its partition's first acknowledgement.
    pub(super) fn enqueue(&self, call: u64, batch: &[Message], left: &mut Vec<usize>, ticket: &mut Ticket) {
        let shared = &self.shared;
        let left_before = left.len();
        let mut topic = TopicRun::default();
        let mut is_queue_full = false;
        // Keys with a message that waits for its partition's first acknowledgement.
        let mut waiting = HashSet::new();

        let mut refused = lock(&self.refused);
        refused.retain(|_, refusal| refusal.until.is_none_or(|until| until >= call));
        let mut ended = lock(&shared.ended);

        // The closure returns `true` for a message that must wait.
        left.retain(|&index| {
            let message = &batch[index];
            let key = message.event.key();
            if let Some(ended) = &*ended {
                // `Unavailable` pauses the stream, which lets all calls of this session finish.
                ticket.fail(index, SendError::new(SendErrorKind::Unavailable, format!("not sent: {}", ended.why)));
                return false;
            }
            if is_queue_full || (!waiting.is_empty() && waiting.contains(&key)) {
                return true;
            }
            if !refused.is_empty() && refused.contains_key(&key) {
                // `Behind` makes the relay resend the message once the earlier one is dealt with.
                let text = "an earlier message with this key was refused";
                ticket.fail(index, SendError::new(SendErrorKind::Behind, text));
                return false;
            }

            let produced = match topic.select(message, shared) {
                Some(error) => Err(error),
                None if let Some(side_producer) =
                    self.side_producer.as_ref().filter(|_| topic.expects_refusal(message)) =>
                {
                    // The topic has recently refused a body of this size. Block the key until the outcome is known.
                    refused.insert(key, Refusal { call, until: None });
                    // This sends only the slice's last message, and searches the others for the same key.
                    side_producer.send(shared, call, &batch[..=index], topic.partitions, ticket.opaque(index))
                }
                None if !topic.admit(message, &self.gate) => {
                    waiting.insert(key);
                    return true;
                }
                None => match topic.produce(&self.producer, message, ticket.opaque(index)) {
                    Ok(()) => Ok(()),
                    Err(code) => {
                        // Records a failure, so that the gate does not wait for a first message that was never enqueued.
                        self.gate.record_outcome(&message.destination, Placement::of(message, topic.partitions), false);
                        if code == Code::QueueFull {
                            is_queue_full = true;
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
                    ticket.fail(index, error);
                }
            }
            false
        });

        if !waiting.is_empty() {
            let _ = self.flusher.try_send(()); // Send the partitions' first messages without lingering.
        }
        self.count_enqueued(left_before - left.len(), &mut ended);
    }

    /// Counts messages, and ends the session gracefully once it has reached [`SINGLES_MAX`] or [`NEW_TOPICS_MAX`].
    fn count_enqueued(&self, messages: usize, ended: &mut Option<Ended>) {
        let enqueued = self.enqueued.fetch_add(messages, SeqCst) + messages;
        if matches!(self.batching, Batching::Single { .. }) && enqueued >= SINGLES_MAX && ended.is_none() {
            self.shared.set_ended(ended, Ended::graceful("no individual message was refused, resuming batching"));
        }
        if self.new_topics.load(Relaxed) >= NEW_TOPICS_MAX && ended.is_none() {
            let why = "restarting the producer to release librdkafka's topic cache";
            self.shared.set_ended(ended, Ended::graceful(why));
        }
    }

    /// Requests a background flush to cut latency. Skipped under load, because a flush disables lingering and makes
    /// every batch small.
    pub(super) fn flush_unless_busy(&self) {
        if self.shared.batches.pending_messages() < BUSY_MESSAGES {
            let _ = self.flusher.try_send(()); // If the channel is full, a flush is already pending.
        }
    }
}

/// The error for a message that librdkafka refuses to enqueue because of its size.
fn too_large(message: &Message) -> SendError {
    let text = format!(
        "the message of about {} bytes exceeds the sink's `message_bytes_max`; hint: raise it and topic {}'s \
         max.message.bytes, then run `postbox events retry`",
        message.bytes(),
        message.destination
    );
    SendError::new(SendErrorKind::Rejected, text)
}

/// Starts the thread that warms up the producer and then flushes it on request. It ends when the sender is dropped.
fn spawn_flusher(producer: Arc<Client>) -> SyncSender<()> {
    let (flusher, flush_requests) = sync_channel(1);
    std::thread::spawn(move || {
        metadata::warm_up(&producer);
        while flush_requests.recv().is_ok() {
            flush(&producer);
        }
    });
    flusher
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
    /// See [`Cluster::supply_credentials`].
    fn supply_credentials(&self, producer: &Arc<Client>) -> Option<Subscription> {
        self.cluster.supply_credentials(producer, |producer| producer.client())
    }

    /// Ends the session because of a failure. If it has already ended, only marks that end as a failure.
    fn end(&self, why: &str) {
        let mut ended = lock(&self.ended);
        if ended.is_none() {
            self.set_ended(&mut ended, Ended::failure(why));
        } else if let Some(ended) = &mut *ended {
            ended.failed = true;
        }
    }

    /// Stores the end and wakes the waiting calls. `ended` is the locked content of [`Shared::ended`].
    fn set_ended(&self, ended: &mut Option<Ended>, how: Ended) {
        tracing::debug!(why = &*how.why, "ending the Kafka producer session");
        *ended = Some(how);
        self.end_signal.notify_waiters();
    }

    /// Clears the outage state after a broker has responded.
    fn mark_connected(&self) {
        if self.down.load(Relaxed) {
            self.down.store(false, SeqCst);
            *lock(&self.connection) = Connection::default();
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
        // The side producer also sends each message alone, but only `Single` is searching for a refused one.
        let alone = !matches!(batching, Batching::Full { .. });
        let (error, follow_up) = self.cluster.classify(code, topic, alone, ended);

        let isolating = matches!(batching, Batching::Single { .. });
        match follow_up {
            FollowUp::Nothing if isolating && error.kind == SendErrorKind::Rejected => {
                self.offender_found.store(true, SeqCst);
            }
            FollowUp::Nothing => {}
            FollowUp::TopicRefused => self.topics.mark_refused(topic, error.clone()),
            FollowUp::Isolate => self.batch_refused.store(true, SeqCst),
        }
        // Decides whether the error concerns only this topic, or the whole stream.
        self.topics.scope_error(topic, error)
    }
}
