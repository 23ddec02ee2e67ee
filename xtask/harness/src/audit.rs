//! Verifies deliveries for the crash and benchmark runs. [`Audit`] is pure and counts lost, reordered and
//! duplicated events by key and sequence number. [`Listener`] feeds it from all partitions of a Kafka topic.

use crate::world::{PARTITIONS, TOPIC};
use anyhow::{Context, Result, anyhow, bail, ensure};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Headers};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Acquire, Ordering::Relaxed, Ordering::Release};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Identifies a test event. `key` is the numeric aggregate id, and `seq` counts from 1 in commit order.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Seen {
    pub(crate) key: u64,
    pub(crate) seq: u64,
    pub(crate) event_id: u128,
}

impl Seen {
    /// As the id of an expected event, it matches every delivered id.
    pub(crate) const ANY_ID: u128 = 0;
}

/// The deliveries of one key.
#[derive(Default)]
struct KeyDeliveries {
    /// Indexed by sequence number: the event id of the first delivery, or 0 if there was none.
    ids: Vec<u128>,
    seq_max: u64,
}

/// What was delivered so far.
#[derive(Default)]
pub(crate) struct Audit {
    /// Indexed by key.
    keys: Vec<KeyDeliveries>,
    pub(crate) deliveries: u64,
    /// Distinct events.
    pub(crate) delivered: u64,
    /// Deliveries of an event that was delivered before.
    pub(crate) duplicated: u64,
    /// First deliveries that arrived after a later event of the same key.
    pub(crate) reordered: u64,
    /// Deliveries that reuse a key and sequence number with another event id. Either one of the two events never
    /// committed, or a repeated event changed its id.
    pub(crate) id_conflicts: u64,
}

impl Audit {
    /// Records a delivery. Returns true if it is the event's first delivery.
    pub(crate) fn record(&mut self, seen: Seen) -> bool {
        self.deliveries += 1;

        let key = seen.key as usize;
        let seq = seen.seq as usize;
        if self.keys.len() <= key {
            self.keys.resize_with(key + 1, Default::default);
        }
        let KeyDeliveries { ids, seq_max } = &mut self.keys[key];
        if ids.len() <= seq {
            ids.resize(seq + 1, 0);
        }

        if ids[seq] != 0 {
            let is_same_id = ids[seq] == seen.event_id;
            self.duplicated += u64::from(is_same_id);
            self.id_conflicts += u64::from(!is_same_id);
            return false;
        }

        ids[seq] = seen.event_id;
        self.delivered += 1;
        self.reordered += u64::from(seen.seq < *seq_max);
        *seq_max = seen.seq.max(*seq_max);
        true
    }

    /// The event id of the first delivery of an event; 0 when there was none.
    fn id(&self, key: u64, seq: u64) -> u128 {
        self.keys.get(key as usize).and_then(|key| key.ids.get(seq as usize)).copied().unwrap_or(0)
    }

    /// Counts the events whose id also belongs to another event. A deduplicating consumer would drop them.
    pub(crate) fn ids_reused(&self) -> u64 {
        let ids: HashSet<_> = self.keys.iter().flat_map(|key| &key.ids).filter(|id| **id != 0).collect();
        self.delivered.saturating_sub(ids.len() as u64)
    }

    /// Compares the deliveries with `expected`, the committed events.
    pub(crate) fn against(&self, expected: impl Iterator<Item = Seen>) -> Mismatch {
        let mut lost = 0;
        let mut arrived = 0;
        for event in expected {
            let id = self.id(event.key, event.seq);
            let is_delivered = id != 0;
            let id_matches = event.event_id == Seen::ANY_ID || id == event.event_id;
            if is_delivered && id_matches {
                arrived += 1;
            } else {
                lost += 1;
            }
        }

        // Each delivered event that matched no committed one is a phantom. `delivered` does not include the id conflicts.
        Mismatch { lost, phantom: self.id_conflicts + self.delivered - arrived }
    }
}

/// How the deliveries differ from what was committed.
#[derive(Debug, PartialEq)]
pub(crate) struct Mismatch {
    pub(crate) lost: u64,
    /// Events that were delivered but never committed.
    pub(crate) phantom: u64,
}

/// How often the listener checks whether it should stop.
const POLL: Duration = Duration::from_millis(50);
/// If the local broker returns nothing for this long, no more messages are coming.
const QUIET_MAX: Duration = Duration::from_secs(20);

/// If no stall starts within this time, the kill did not cause one.
const STALL_WINDOW: Duration = Duration::from_secs(5);

/// A Kafka consumer thread that audits the topic from its beginning.
pub(crate) struct Listener {
    thread: JoinHandle<Result<Audit>>,
    finish: Arc<AtomicBool>,
    delivered: Arc<AtomicU64>,
    received: Arc<AtomicU64>,
    /// The longest gap between first deliveries since the last call to `watch_stall`, in milliseconds.
    gap_max_ms: Arc<AtomicU64>,
    begun: Instant,
    /// The time of the latest first delivery, in milliseconds since `begun`.
    newest_ms: Arc<AtomicU64>,
}

/// Measures how long delivery stalls after a kill.
pub(crate) struct StallWatch<'a> {
    listener: &'a Listener,
    started: Instant,
}

impl StallWatch<'_> {
    /// The longest gap that has ended by now, in milliseconds.
    pub(crate) fn longest_so_far(&self) -> u64 {
        self.listener.gap_max_ms.load(Relaxed)
    }

    /// Waits up to `timeout` for delivery to stall for more than `stall_ms` and to resume. Returns the longest gap in
    /// milliseconds.
    pub(crate) fn longest(self, stall_ms: u64, timeout: Duration) -> u64 {
        loop {
            let longest = self.longest_so_far();
            let now_ms = self.listener.begun.elapsed().as_millis() as u64;
            let current_gap_ms = now_ms.saturating_sub(self.listener.newest_ms.load(Relaxed));

            let has_resumed = longest > stall_ms;
            let never_stalled = self.started.elapsed() > STALL_WINDOW && current_gap_ms < stall_ms;
            if has_resumed || never_stalled {
                return longest;
            }

            // The timeout is checked last, because a server's restart can outlast it while events keep arriving.
            if self.started.elapsed() >= timeout {
                return timeout.as_millis() as u64; // the final audit reports any loss
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Listener {
    /// Starts consuming. Calls `on_first_delivery` on the first delivery of each event.
    pub(crate) fn start(bootstrap: &str, on_first_delivery: impl FnMut(Seen) + Send + 'static) -> Result<Listener> {
        Listener::start_on(bootstrap, TOPIC, on_first_delivery)
    }

    /// Like `start`, for another topic.
    pub(crate) fn start_on(
        bootstrap: &str,
        topic: &str,
        on_first_delivery: impl FnMut(Seen) + Send + 'static,
    ) -> Result<Listener> {
        Listener::start_with(bootstrap, topic, PARTITIONS, on_first_delivery)
    }

    /// Like `start_on`, for a topic with another number of partitions.
    pub(crate) fn start_with(
        bootstrap: &str,
        topic: &str,
        partitions: i32,
        on_first_delivery: impl FnMut(Seen) + Send + 'static,
    ) -> Result<Listener> {
        Listener::start_parsing(bootstrap, topic, partitions, parse, on_first_delivery)
    }

    /// Like `start_with`, with another way to identify a message's event. `parse` also sees the duplicates.
    pub(crate) fn start_parsing(
        bootstrap: &str,
        topic: &str,
        partitions: i32,
        parse: impl Fn(&BorrowedMessage<'_>) -> Result<Seen> + Send + 'static,
        mut on_first_delivery: impl FnMut(Seen) + Send + 'static,
    ) -> Result<Listener> {
        let consumer = consumer(bootstrap, topic, partitions)?;
        let topic = topic.to_owned();
        let finish = Arc::new(AtomicBool::new(false));
        let delivered = Arc::<AtomicU64>::default();
        let received = Arc::<AtomicU64>::default();
        let gap_max_ms = Arc::<AtomicU64>::default();
        let newest_ms = Arc::<AtomicU64>::default();
        let begun = Instant::now();

        let thread = std::thread::spawn({
            let finish = finish.clone();
            let delivered = delivered.clone();
            let received = received.clone();
            let gap_max_ms = gap_max_ms.clone();
            let newest_ms = newest_ms.clone();
            move || {
                let mut audit = Audit::default();
                // Once `finish` is called, this is the topic's number of messages, including duplicates.
                let mut end = None;

                loop {
                    if end.is_none() && finish.load(Relaxed) {
                        end = Some(messages_in(&consumer, &topic, partitions)?);
                    }
                    if end.is_some_and(|end| audit.deliveries >= end) {
                        return Ok(audit);
                    }

                    let Some(message) = consumer.poll(if end.is_some() { QUIET_MAX } else { POLL }) else {
                        ensure!(
                            end.is_none(),
                            "received {} of {end:?} messages, then nothing for {QUIET_MAX:?}",
                            audit.deliveries
                        );
                        continue;
                    };
                    let message = match message {
                        Err(KafkaError::MessageConsumption(_)) if end.is_none() => continue, // a broker may be down
                        other => other?,
                    };

                    let seen = parse(&message)?;
                    if audit.record(seen) {
                        on_first_delivery(seen);
                        delivered.store(audit.delivered, Relaxed);
                        let now = begun.elapsed().as_millis() as u64;
                        gap_max_ms.fetch_max(now - newest_ms.swap(now, Relaxed), Relaxed);
                    }
                    received.store(audit.deliveries, Release);
                }
            }
        });

        Ok(Listener { thread, finish, delivered, received, gap_max_ms, begun, newest_ms })
    }

    /// Starts measuring gaps between first deliveries.
    pub(crate) fn watch_stall(&self) -> StallWatch<'_> {
        self.gap_max_ms.store(0, Relaxed);
        StallWatch { listener: self, started: Instant::now() }
    }

    /// Distinct events so far.
    pub(crate) fn delivered(&self) -> u64 {
        self.delivered.load(Relaxed)
    }

    /// Messages received so far, including duplicates. A later call to `delivered` reflects at least these messages.
    pub(crate) fn received(&self) -> u64 {
        self.received.load(Acquire)
    }

    /// Waits for `events` distinct events. Returns false if no new event arrives within `timeout`.
    pub(crate) fn wait_for(&self, events: u64, timeout: Duration) -> bool {
        let mut last = self.delivered();
        let mut since = Instant::now();
        while last < events && since.elapsed() < timeout && !self.ended() {
            std::thread::sleep(Duration::from_millis(20));
            if self.delivered() != last {
                last = self.delivered();
                since = Instant::now();
            }
        }
        last >= events
    }

    /// Whether the consumer stopped on an invalid message or a broker error. `finish` returns the error.
    pub(crate) fn ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Consumes up to the current end of the topic and returns the audit.
    pub(crate) fn finish(self) -> Result<Audit> {
        self.finish.store(true, Relaxed);
        self.thread.join().map_err(|_| anyhow!("the consumer panicked"))?
    }
}

/// Counts the messages in a topic by summing its partitions' end offsets.
pub(crate) fn messages(client: &BaseConsumer, topic: &str) -> Result<u64> {
    messages_in(client, topic, PARTITIONS)
}

fn messages_in(client: &BaseConsumer, topic: &str, partitions: i32) -> Result<u64> {
    let mut sum = 0;
    for partition in 0..partitions {
        sum += u64::try_from(end_offset(client, topic, partition)?).context("a partition has a negative end offset")?;
    }
    Ok(sum)
}

/// A broker lists a new topic before it leads all of its partitions, so this waits for the leader.
fn end_offset(client: &BaseConsumer, topic: &str, partition: i32) -> Result<i64> {
    use rdkafka::error::{KafkaError::MetadataFetch, RDKafkaErrorCode::NotLeaderForPartition};
    const TIMEOUT: Duration = Duration::from_secs(10);

    let started = Instant::now();
    loop {
        match client.fetch_watermarks(topic, partition, TIMEOUT) {
            Err(MetadataFetch(NotLeaderForPartition)) if started.elapsed() < TIMEOUT => {
                std::thread::sleep(TIMEOUT / 200)
            }
            result => return Ok(result?.1),
        }
    }
}

/// Creates a client for offset queries. It has no assigned partitions.
pub(crate) fn client(bootstrap: &str) -> Result<BaseConsumer> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap).set("enable.auto.commit", "false");
    config.set("group.id", "harness"); // required by the client, although no offsets are committed
    // By default, a full queue pauses fetching for a second, which would dominate the audit of a large topic.
    config.set("fetch.queue.backoff.ms", "10");
    Ok(config.set("queued.max.messages.kbytes", "65536").create()?)
}

/// Audits all messages that are currently in a topic.
pub(crate) fn read(bootstrap: &str, topic: &str) -> Result<Audit> {
    let consumer = consumer(bootstrap, topic, PARTITIONS)?;
    let mut audit = Audit::default();
    let end = messages(&consumer, topic)?;

    while audit.deliveries < end {
        let message = consumer.poll(QUIET_MAX).with_context(|| format!("{topic}: nothing for {QUIET_MAX:?}"))??;
        audit.record(parse(&message)?);
    }
    Ok(audit)
}

/// A consumer of all partitions from their beginning, outside any group.
fn consumer(bootstrap: &str, topic: &str, partitions: i32) -> Result<BaseConsumer> {
    let mut all = TopicPartitionList::new();
    for partition in 0..partitions {
        all.add_partition_offset(topic, partition, Offset::Beginning)?;
    }

    let consumer = client(bootstrap)?;
    consumer.assign(&all)?;
    Ok(consumer)
}

/// Identifies a message's event by its key, the `seq` field that starts its payload, and its id header.
pub(crate) fn parse(message: &BorrowedMessage<'_>) -> Result<Seen> {
    let text = |bytes: Option<&[u8]>| bytes.and_then(|b| std::str::from_utf8(b).ok()).map(str::to_owned);

    // The key is a decimal number, or a UUID whose last group is one. A tenant's name and a slash may precede it.
    let key = message.key().and_then(|k| std::str::from_utf8(k).ok()?.rsplit(['-', '/']).next()?.parse().ok());

    // The digits are searched for, because the white space around the colon depends on what wrote the JSON.
    let payload = message.payload().unwrap_or_default();
    let digits = payload.strip_prefix(b"{\"seq\"").map(|rest| {
        let start = rest.iter().position(u8::is_ascii_digit).unwrap_or(rest.len());
        rest[start..].split(|b| !b.is_ascii_digit()).next().unwrap_or_default()
    });
    let seq = text(digits).and_then(|d| d.parse().ok());

    let headers = message.headers().context("a message without headers")?;
    // Debezium calls the header `id`.
    let id = headers.iter().find(|h| matches!(h.key, "event_id" | "id")).and_then(|h| text(h.value));
    let event_id = id.and_then(|id| u128::from_str_radix(&id.replace('-', ""), 16).ok());

    match (key, seq, event_id) {
        (Some(key), Some(seq), Some(event_id)) => Ok(Seen { key, seq, event_id }),
        _ => bail!("unexpected message: key {:?}, {} bytes", text(message.key()), payload.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn audit(deliveries: &[(u64, u64)]) -> Audit {
        let mut audit = Audit::default();
        for (key, seq) in deliveries {
            audit.record(Seen { key: *key, seq: *seq, event_id: u128::from(key * 100 + seq) });
        }
        audit
    }

    fn expected(events: &[(u64, u64)]) -> impl Iterator<Item = Seen> {
        events.iter().map(|(key, seq)| Seen { key: *key, seq: *seq, event_id: Seen::ANY_ID })
    }

    #[test]
    fn a_clean_run_counts_nothing() {
        let audit = audit(&[(1, 1), (2, 1), (1, 2), (1, 3)]);
        assert_eq!((audit.delivered, audit.duplicated, audit.reordered, audit.id_conflicts), (4, 0, 0, 0));
        assert_eq!(audit.against(expected(&[(1, 1), (1, 2), (1, 3), (2, 1)])), Mismatch { lost: 0, phantom: 0 });
    }

    #[test]
    fn redeliveries_are_not_reorderings() {
        let audit = audit(&[(1, 1), (1, 2), (1, 3), (1, 1), (1, 2), (1, 3), (1, 4)]);
        assert_eq!((audit.delivered, audit.duplicated, audit.reordered), (4, 3, 0));
    }

    #[test]
    fn an_overtaken_event_is_counted_once() {
        let audit = audit(&[(1, 1), (1, 3), (1, 2), (1, 4)]);
        assert_eq!((audit.delivered, audit.reordered), (4, 1));
    }

    #[test]
    fn a_missing_event_is_lost() {
        let audit = audit(&[(1, 1), (1, 3)]);
        let mismatch = audit.against(expected(&[(1, 1), (1, 2), (1, 3), (2, 1)]));
        assert_eq!((audit.reordered, mismatch), (0, Mismatch { lost: 2, phantom: 0 }));
    }

    #[test]
    fn a_rolled_back_event_is_a_phantom() {
        let mut audit = audit(&[(1, 1)]);
        audit.record(Seen { key: 1, seq: 1, event_id: 7 });
        assert_eq!((audit.duplicated, audit.id_conflicts), (0, 1));

        let committed = || [Seen { key: 1, seq: 1, event_id: 7 }].into_iter();
        assert_eq!(audit.against(committed()).lost, 1, "the committed event never arrived");

        let mut last = Audit::default();
        for (seq, event_id) in [(1, 7), (2, 8)] {
            last.record(Seen { key: 1, seq, event_id });
        }
        assert_eq!(last.against(committed()), Mismatch { lost: 0, phantom: 1 }, "a phantom at the end of its key");
    }
}
