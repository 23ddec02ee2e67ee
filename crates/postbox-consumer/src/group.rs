//! Kafka group membership. A reader thread polls messages, queues them for the workers and commits the offsets of
//! finished events. Before it gives up partitions in a rebalance, it waits for their in-flight events.

use crate::key_queues::KeyQueues;
use crate::offsets::{Offsets, TopicPartition};
use crate::{Consumer, Counts, Delivery, RunError};
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::message::Message;
use rdkafka::statistics::Statistics;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::{HashMap, HashSet};
use std::hash::RandomState;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};

/// The offset commit interval. After a crash, the inbox deduplicates the events finished since the last commit.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// All offsets are committed again at this interval, because asynchronous commits are not confirmed.
const RECOMMIT_INTERVAL: Duration = Duration::from_secs(30);
/// When the buffer is full and no event has finished for this long, events that wait for a missing sequence number start to
/// fail. They would otherwise keep the buffer full, and the missing event could never be read.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// The state shared by the reader and the workers.
pub(crate) struct Shared {
    state: Mutex<State>,
    /// Wakes workers for new events or shutdown.
    pub(crate) work: Notify,
    /// Wakes the reader when it waits for buffer space or for in-flight events.
    done: Condvar,
    counts: Arc<Counts>,
    drain_timeout: Duration,
    bytes_max: usize,
    /// The partition assignment has changed.
    reassigned: AtomicBool,
}

#[derive(Default)]
struct State {
    keys: KeyQueues,
    offsets: Offsets,
    /// The number of events that workers hold, per partition.
    in_flight: HashMap<TopicPartition, usize>,
    /// The workers take no more events.
    stopping: bool,
    /// The reader must stop and leave the group.
    leaving: bool,
    /// During a database outage, the time of the next attempt.
    outage_until: Option<Instant>,
    /// When an event last finished.
    last_progress: Option<Instant>,
    /// Wake the reader when fewer bytes than this are buffered.
    wake_below: usize,
}

/// What a worker does next.
pub(crate) enum Next {
    Work(Vec<Delivery>),
    /// Wait for a notification, or until the given time.
    Wait(Option<Instant>),
    Stop,
}

fn partition_of(event: &Delivery) -> TopicPartition {
    (event.topic.clone(), event.partition)
}

impl Shared {
    pub(crate) fn new(consumer: &Consumer) -> Shared {
        Shared {
            state: Mutex::default(),
            work: Notify::new(),
            done: Condvar::new(),
            counts: consumer.counts.clone(),
            drain_timeout: consumer.drain_timeout,
            bytes_max: consumer.bytes_max,
            reassigned: AtomicBool::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn next(&self, limit: usize) -> Next {
        let now = Instant::now();
        let mut state = self.lock();
        if state.stopping {
            return Next::Stop;
        }
        if let Some(until) = state.outage_until.filter(|until| *until > now) {
            return Next::Wait(Some(until));
        }

        let due = state.keys.wake(now);
        let events = state.keys.take(limit);
        if events.is_empty() {
            return Next::Wait(due);
        }

        if due.is_some() || state.keys.has_ready() {
            self.work.notify_one(); // another worker takes the remaining events or the retry timer
        }
        for event in &events {
            *state.in_flight.entry(partition_of(event)).or_default() += 1;
        }
        Next::Work(events)
    }

    /// Marks an event as finished, so that its offset can be committed. The worker keeps the key until it calls `release`.
    pub(crate) fn done(&self, event: &Delivery) {
        let mut state = self.lock();
        state.done(event);
        self.wake_reader(&state);
    }

    /// Marks the events as finished and releases their keys.
    pub(crate) fn all_done(&self, events: &[Delivery]) {
        let mut state = self.lock();
        for run in events.chunk_by(|a, b| a.key == b.key) {
            for event in run {
                state.done(event);
            }
            state.keys.release(run[0].key, Vec::new(), None);
        }
        self.wake_reader(&state);
    }

    /// Releases a key and requeues the `remaining` events, unless their partition was revoked. `until` delays the next
    /// attempt. `sort` reorders the queue by sequence number, because a missing event may be behind the one that
    /// waits for it.
    pub(crate) fn release(&self, key: u64, mut remaining: Vec<Delivery>, until: Option<Instant>, sort: bool) {
        let mut state = self.lock();
        for event in &remaining {
            state.decrement_in_flight(&partition_of(event));
        }

        remaining.retain(|event| {
            let is_assigned = state.offsets.is_pending(&partition_of(event), event);
            if !is_assigned {
                state.keys.free(event);
            }
            is_assigned
        });
        state.keys.release(key, remaining, until);
        if sort {
            state.keys.sort(key);
        }

        self.wake_reader(&state);
        self.work.notify_one();
    }

    /// Pauses all workers until `until`. Returns `true` if the outage is new.
    pub(crate) fn begin_outage(&self, until: Instant) -> bool {
        self.lock().outage_until.replace(until).is_none()
    }

    /// Clears the outage. Returns `true` if there was one.
    pub(crate) fn end_outage(&self) -> bool {
        self.lock().outage_until.take().is_some()
    }

    /// Makes the workers exit after their current events.
    pub(crate) fn stop(&self) {
        self.lock().stopping = true;
        self.work.notify_waiters();
    }

    /// Whether the buffer is full and no event has finished recently.
    pub(crate) fn is_stuck(&self) -> bool {
        let state = self.lock();
        state.keys.bytes() >= self.bytes_max && state.last_progress.is_none_or(|at| at.elapsed() > STALL_TIMEOUT)
    }

    /// Whether the buffer has room. If it is full, waits up to `timeout` for a quarter to become free, because waking
    /// the reader costs as much as reading several events.
    fn has_room(&self, timeout: Duration) -> bool {
        let mut state = self.lock();
        if state.keys.bytes() >= self.bytes_max {
            state.wake_below = self.bytes_max / 4 * 3;
            state = self.wait(state, timeout, |state| state.keys.bytes() >= state.wake_below);
        }
        state.keys.bytes() < self.bytes_max || state.leaving
    }

    /// Blocks the reader while `condition` holds, for at most `timeout`.
    fn wait<'s>(
        &self,
        state: MutexGuard<'s, State>,
        timeout: Duration,
        condition: impl Fn(&State) -> bool,
    ) -> MutexGuard<'s, State> {
        let waited = self.done.wait_timeout_while(state, timeout, |state| condition(state) && !state.leaving);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        state.wake_below = 0;
        state
    }

    /// Wakes the reader if the buffer has shrunk below its threshold.
    fn wake_reader(&self, state: &State) {
        if state.keys.bytes() < state.wake_below {
            self.done.notify_all();
        }
    }

    fn enqueue(&self, event: Delivery) {
        let mut state = self.lock();
        // `begin` refuses an event that is already pending, which Kafka can deliver again after a rebalance.
        if !state.stopping && state.offsets.begin(&partition_of(&event), &event) {
            state.keys.enqueue(event);
            drop(state);
            self.work.notify_one();
        }
    }

    /// Drops the queued events of these partitions, waits for their in-flight events, and returns the offsets to
    /// commit.
    fn revoke(&self, revoked: &HashSet<TopicPartition>) -> Vec<(TopicPartition, i64)> {
        let mut state = self.lock();
        state.keys.forget(|event| revoked.contains(&partition_of(event)));

        // With this threshold, every finished or released event wakes the reader, however full the buffer is.
        state.wake_below = usize::MAX;
        let busy = |state: &State| revoked.iter().any(|partition| state.in_flight.contains_key(partition));
        let mut state = self.wait(state, self.drain_timeout, busy);
        if state.leaving {
            return Vec::new(); // `read` makes the final commit
        }

        state.keys.forget(|event| revoked.contains(&partition_of(event))); // events requeued during the wait

        // An earlier asynchronous commit may have been lost, so the last commit before the handover repeats every offset.
        state.offsets.resend_all();
        let changed = state.offsets.take_changed();
        for partition in revoked {
            state.offsets.forget(partition);
        }
        changed
    }
}

impl State {
    fn done(&mut self, event: &Delivery) {
        let partition = partition_of(event);
        self.last_progress = Some(Instant::now());
        self.offsets.done(&partition, event);
        self.keys.free(event);
        self.decrement_in_flight(&partition);
    }

    fn decrement_in_flight(&mut self, partition: &TopicPartition) {
        if let Some(events) = self.in_flight.get_mut(partition) {
            *events -= 1;
            if *events == 0 {
                self.in_flight.remove(partition);
            }
        }
    }
}

/// The librdkafka callbacks. They run on the reader thread.
struct Context(Arc<Shared>);

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(target: "librdkafka", facility, "{message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        tracing::warn!(%error, reason, "Kafka client error");
    }

    fn stats(&self, statistics: Statistics) {
        let partitions = statistics.topics.values().flat_map(|topic| topic.partitions.values());
        // librdkafka reports an unknown lag as -1.
        let lag = partitions.map(|partition| partition.consumer_lag.max(0).unsigned_abs()).sum();
        self.0.counts.lag.store(lag, std::sync::atomic::Ordering::Relaxed);
    }
}

impl ConsumerContext for Context {
    fn pre_rebalance(&self, consumer: &BaseConsumer<Context>, rebalance: &Rebalance<'_>) {
        self.0.reassigned.store(true, SeqCst);
        match rebalance {
            Rebalance::Revoke(partitions) => {
                let revoked = partitions.elements().iter().map(|p| (Arc::from(p.topic()), p.partition())).collect();
                let acknowledged = commit(consumer, self.0.revoke(&revoked), CommitMode::Sync);
                tracing::info!(partitions = revoked.len(), "partitions revoked");
                if let Err(error) = acknowledged {
                    tracing::debug!(%error, "offset commit failed; the next owner will deduplicate redelivered events");
                }
            }
            Rebalance::Assign(partitions) => tracing::info!(partitions = partitions.count(), "partitions assigned"),
            Rebalance::Error(error) => tracing::warn!(%error, "consumer group rebalance failed"),
        }
    }
}

fn commit(consumer: &BaseConsumer<Context>, changed: Vec<(TopicPartition, i64)>, mode: CommitMode) -> KafkaResult<()> {
    if changed.is_empty() {
        return Ok(());
    }
    let mut offsets = TopicPartitionList::new();
    for ((topic, partition), next) in changed {
        offsets.add_partition_offset(&topic, partition, Offset::Offset(next))?;
    }
    consumer.commit(&offsets, mode)
}

/// A handle to the reader thread.
pub(crate) struct Group {
    shared: Arc<Shared>,
    /// Resolves when the thread exits, with the error if it failed.
    ended: oneshot::Receiver<Option<KafkaError>>,
}

impl Group {
    pub(crate) fn join(consumer: &Consumer, shared: Arc<Shared>) -> Result<Group, RunError> {
        let tokens = consumer.client.token_source()?;
        let config = consumer.client.config(&consumer.group);
        let reader: Arc<BaseConsumer<Context>> = Arc::new(config.create_with_context(Context(shared.clone()))?);

        // This subscription supplies the client with OAuth tokens. It holds a reference to the reader, so it is
        // dropped first.
        let subscription = tokens.map(|tokens| tokens.subscribe(reader.clone(), |reader| reader.client()));
        reader.subscribe(&consumer.topics.iter().map(|topic| &**topic).collect::<Vec<&str>>())?;

        let (end, ended) = oneshot::channel();
        let reader_shared = shared.clone();
        std::thread::spawn(move || {
            let failure = read(&reader, &reader_shared).err();
            drop(subscription);
            drop(reader); // leaves the consumer group
            let _ = end.send(failure);
        });
        Ok(Group { shared, ended })
    }

    /// Waits for a fatal Kafka error, such as being fenced by a member with the same `group.instance.id`.
    pub(crate) async fn failure(&mut self) -> KafkaError {
        (&mut self.ended).await.ok().flatten().unwrap_or(KafkaError::Canceled)
    }

    /// Commits the offsets of finished events and leaves the group.
    pub(crate) async fn leave(mut self) {
        self.end();
        let _ = (&mut self.ended).await;
    }

    fn end(&self) {
        self.shared.lock().leaving = true;
        self.shared.done.notify_all();
    }
}

impl Drop for Group {
    /// Stops the reader thread even if `leave` was not called.
    fn drop(&mut self) {
        self.end();
    }
}

/// The reader thread's loop. It ends when the member leaves the group, or on a fatal Kafka error.
fn read(reader: &BaseConsumer<Context>, shared: &Shared) -> KafkaResult<()> {
    let mut paused = false;
    let mut committed_at = Instant::now();
    let mut recommitted_at = Instant::now();
    let hasher = RandomState::new();
    let mut topics: HashMap<String, Arc<str>> = HashMap::new();

    while !shared.lock().leaving {
        // Kafka evicts a member that stops polling, so a longer wait pauses the partitions and keeps polling.
        let has_room = shared.has_room(if paused { Duration::ZERO } else { COMMIT_INTERVAL });
        // A rebalance can leave a mix of paused and active partitions.
        let was_reassigned = shared.reassigned.swap(false, SeqCst);
        let should_pause = !has_room;
        if was_reassigned || paused != should_pause {
            let change =
                reader.assignment().and_then(|all| if has_room { reader.resume(&all) } else { reader.pause(&all) });
            match change {
                Ok(()) => paused = should_pause,
                Err(error) => {
                    tracing::debug!(%error, "cannot pause or resume partitions");
                    // The flag makes the next iteration try again.
                    shared.reassigned.store(true, SeqCst);
                }
            }
        }

        match reader.poll(POLL_TIMEOUT) {
            Some(Ok(message)) => {
                let topic = match topics.get(message.topic()) {
                    Some(topic) => topic.clone(),
                    None => topics.entry(message.topic().to_owned()).or_insert_with(|| message.topic().into()).clone(),
                };
                shared.enqueue(Delivery::from_message(&message, topic, &hasher));
            }
            Some(Err(error @ KafkaError::MessageConsumptionFatal(_))) => return Err(error),
            Some(Err(error)) => tracing::warn!(%error, "Kafka poll failed"),
            None => {}
        }

        if committed_at.elapsed() >= COMMIT_INTERVAL {
            committed_at = Instant::now();
            if recommitted_at.elapsed() >= RECOMMIT_INTERVAL {
                recommitted_at = committed_at;
                shared.lock().offsets.resend_all();
            }
            let changed = shared.lock().offsets.take_changed();
            if let Err(error) = commit(reader, changed, CommitMode::Async) {
                tracing::debug!(%error, "offset commit failed, will retry");
                shared.lock().offsets.resend_all();
            }
        }
    }

    let changed = shared.lock().offsets.take_changed();
    if let Err(error) = commit(reader, changed, CommitMode::Sync) {
        tracing::warn!(%error, "final offset commit failed; redelivered events will be deduplicated");
    }
    Ok(())
}
