//! The simulated sink and broker. Like a real broker, it can accept, reject or fail a message, become unavailable, lose
//! a response, or accept a message after the sender has abandoned it. Like a real client, the sink can also queue a
//! message for seconds before it transmits it.
//!
//! `i` and `ids` are indexes into the run's events, and a *key* stands for an aggregate. `chance` and `roll` take a
//! probability in thousandths, and `roll` never hits once the faults have stopped.

use crate::Kind;
use crate::plan::{SinkKind, between, chance};
use crate::process::Process;
use crate::world::{EventKind, Shared, World};
use postbox_engine::{Limits, Message, SendError, SendErrorKind, Sink};
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

type Results = Vec<Result<(), SendError>>;

/// The sink of one process.
pub(crate) struct SimSink {
    shared: Arc<Shared>,
    process: Arc<Process>,
    limits: Limits,
    producer: Arc<Mutex<Producer>>,
}

/// The state of an idempotent producer. Batches arrive in order, and when a message fails to arrive, later in-flight
/// messages of its key fail too.
struct Producer {
    /// The number of the newest batch.
    batches: u64,
    /// When the newest batch arrives. A sink that keeps order schedules the next one after it.
    busy_until: Instant,
    /// Unfinished sends, across all shards.
    pending_sends: u64,
    /// Maps a key and its failed batch to the last batch that fails with it. Unbounded until the relay sees the
    /// failure.
    failing: BTreeMap<(usize, u64), u64>,
    /// The bound to store in `failing` for the batch being processed.
    until: u64,
}

impl Producer {
    /// Whether the key's messages in this batch must fail because an earlier one has.
    fn follows_failure(&self, key: usize, batch: u64) -> bool {
        self.failing.range((key, 0)..=(key, batch)).any(|(_, &until)| until >= batch)
    }
}

impl SimSink {
    pub(crate) fn new(shared: Arc<Shared>, process: Arc<Process>) -> SimSink {
        let plan = shared.world().plan.clone();
        let limits = Limits {
            batch_max: plan.batch_max,
            bytes_max: plan.bytes_max,
            in_flight_max: plan.in_flight_max,
            keeps_key_order: plan.sink == SinkKind::Pipelined,
        };

        let producer =
            Producer { batches: 0, busy_until: Instant::now(), pending_sends: 0, failing: BTreeMap::new(), until: 0 };
        SimSink { shared, process, limits, producer: Arc::new(Mutex::new(producer)) }
    }

    /// Starts transmitting messages. The receiver yields their outcomes when they reach the broker.
    fn transmit(&self, ids: &[usize], send: &PendingSend<'_>) -> oneshot::Receiver<Results> {
        let PendingSend { batch, is_queued, ref abandoned, .. } = *send;
        let process = self.process.clone();
        let pauses = self.process.pauses();

        let arrives_at = {
            let mut world = self.shared.world();
            let hang = world.plan.faults.hang;
            let latency_max = world.plan.latency_max;
            let latency =
                if world.roll(hang) { between(&mut world.rng, 900, 15_000) } else { world.rng.below(latency_max) };
            let arrives_at = Instant::now() + Duration::from_millis(latency);
            // The run waits for this arrival before its final stop, which must be clean.
            world.expect_late_call(Duration::from_millis(latency));

            let mut producer = lock(&self.producer);
            if self.limits.keeps_key_order {
                producer.busy_until = arrives_at.max(producer.busy_until + Duration::from_millis(1));
                producer.busy_until
            } else {
                arrives_at
            }
        };

        let (response, receiver) = oneshot::channel();
        let shared = self.shared.clone();
        let producer = self.producer.clone();
        let abandoned = abandoned.clone();
        let ids = ids.to_vec();
        tokio::spawn(async move {
            sleep_until(arrives_at).await;
            if !abandoned.load(Relaxed) {
                // A queued message leaves the client only now, so no other relay may own the lease. A process paused
                // meanwhile is exempt, because it could not cancel in time.
                if is_queued && !process.is_dead() && process.pauses() == pauses {
                    shared.world().check_transmission(&process, &ids);
                }

                // A relay that abandoned the send never sees its failure, so only the batches sent so far fail with it.
                // Otherwise the bound stays open until `PendingSend` is dropped.
                let mut producer = lock(&producer);
                producer.until = if response.is_closed() { producer.batches } else { u64::MAX };
                let results = shared.world().deliver(&mut producer, batch, &ids);
                let _ = response.send(results);
            }
        });
        receiver
    }
}

fn lock(producer: &Mutex<Producer>) -> MutexGuard<'_, Producer> {
    producer.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A drop guard for a send. If the send is cancelled, its outstanding messages are either withdrawn or still delivered.
struct PendingSend<'a> {
    sink: &'a SimSink,
    batch: u64,
    ids: Vec<usize>,
    abandoned: Arc<AtomicBool>,
    /// Whether cancellation withdraws the outstanding messages, because they are still queued in the client.
    is_queued: bool,
    is_complete: bool,
}

impl Drop for PendingSend<'_> {
    fn drop(&mut self) {
        let mut world = self.sink.shared.world();
        let mut producer = lock(&self.sink.producer);
        producer.pending_sends -= 1;

        // The relay now knows that the send has ended. A failed or withdrawn message still fails its key in the batches
        // sent so far, but not in later ones, which carry its retry.
        let batches = producer.batches;
        let withdrawn = !self.is_complete && self.is_queued;
        for &i in &self.ids {
            let failing = (world.events[i].key, self.batch);
            if withdrawn || producer.failing.contains_key(&failing) {
                producer.failing.insert(failing, batches);
            }
        }

        if withdrawn {
            self.abandoned.store(true, Relaxed);
            // The client's queue is now empty if no send is left, so the next batch need not wait behind this one.
            if producer.pending_sends == 0 {
                producer.busy_until = Instant::now();
            }
        }
        if !self.is_complete {
            world.send_abandoned(&self.ids);
        }
    }
}

impl Sink for SimSink {
    fn limits(&self) -> Limits {
        self.limits
    }

    async fn send(&self, batch: &[Message]) -> Results {
        // A crashed process must have no further effect, so its send never returns.
        if self.process.is_dead() {
            pending::<()>().await;
        }

        let ids: Vec<usize> = batch.iter().map(|m| self.shared.world().index(&m.event)).collect();
        if self.shared.world().crashes_relay(&ids) {
            self.process.die();
            pending::<()>().await;
        }

        let number = {
            let mut producer = lock(&self.producer);
            producer.batches += 1;
            producer.pending_sends += 1;
            producer.batches
        };
        let is_queued = {
            let mut world = self.shared.world();
            world.check_send(&self.process, &ids, batch);
            chance(&mut world.rng, 500)
        };
        let abandoned = Arc::new(AtomicBool::new(false));
        let mut send = PendingSend { sink: self, batch: number, ids, abandoned, is_queued, is_complete: false };

        // A pipelined sink sends a batch as one request, like Kafka. The other sends each message alone, like a webhook.
        let request_size = if self.limits.keeps_key_order { send.ids.len() } else { 1 };
        let responses: Vec<_> = send.ids.chunks(request_size).map(|ids| self.transmit(ids, &send)).collect();
        let mut results = Vec::with_capacity(batch.len());
        for response in responses {
            match response.await {
                Ok(outcomes) => results.extend(outcomes),
                Err(_) => pending::<()>().await,
            }
        }

        let response_delay = self.shared.world().rng.below(3);
        sleep(Duration::from_millis(response_delay)).await;
        self.process.wait_until_running().await;

        send.is_complete = true;
        self.shared.world().record_outcomes(&self.process, &send.ids, &results);
        results
    }

    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

impl World {
    /// Whether one of these events crashes the sending relay.
    fn crashes_relay(&mut self, ids: &[usize]) -> bool {
        let killer = ids.iter().copied().find(|&i| self.events[i].kind == EventKind::Killer);
        if let Some(i) = killer {
            self.stats.killed += 1;
            let id = self.events[i].event.held_id();
            // The crash counts against the event only if the relay has stored it as the only one in flight.
            self.events[i].killed += u32::from(self.lease(i).isolated == Some(id));
        }
        killer.is_some()
    }

    /// Delivers messages to the broker and returns its outcome for each.
    fn deliver(&mut self, producer: &mut Producer, batch: u64, ids: &[usize]) -> Results {
        let faults = self.plan.faults;
        // The index of the first message that an outage hits. An outage can begin in the middle of a batch.
        let down_from = if self.broker_is_down() {
            0
        } else if self.roll(faults.unavailable) {
            usize::try_from(self.rng.below(ids.len() as u64)).expect("an index")
        } else {
            ids.len()
        };
        let is_response_lost = self.roll(faults.unknown);

        let mut results = Vec::with_capacity(ids.len());
        for (n, &i) in ids.iter().enumerate() {
            let key = self.events[i].key;
            let follows_failure = self.plan.sink == SinkKind::Pipelined && producer.follows_failure(key, batch);
            let result = if follows_failure || n >= down_from {
                producer.failing.insert((key, batch), producer.until);
                Err(self.outage_error())
            } else {
                self.deliver_one(producer, batch, i)
            };
            results.push(match result {
                Ok(()) if is_response_lost => Err(SendError::new(SendErrorKind::Unknown, "no answer")),
                result => result,
            });
        }
        results
    }

    fn outage_error(&mut self) -> SendError {
        let kind = if self.roll(300) { SendErrorKind::Unknown } else { SendErrorKind::Unavailable };
        SendError::new(kind, "the simulated broker is down")
    }

    fn deliver_one(&mut self, producer: &mut Producer, batch: u64, i: usize) -> Result<(), SendError> {
        let faults = self.plan.faults;
        let info = &self.events[i];
        let key = info.key;
        let id = info.event.id().cast_unsigned();
        let rejects = info.kind == EventKind::Poison;
        let fails = matches!(info.kind, EventKind::Flaky(times) if info.failures < times);

        if rejects || self.roll(faults.rejected) {
            self.events[i].rejected = true;
            self.trace_step(Kind::Reject, 0, id, key as u64);
            return Err(SendError::new(SendErrorKind::Rejected, "the simulated broker refuses this message"));
        }

        if fails || self.roll(faults.failed) {
            self.events[i].failures += 1;
            self.trace_step(Kind::Fail, 0, id, key as u64);
            // Sometimes the key's later messages succeed, and overtake this one. `check_redelivery` then requires that they
            // are delivered again after it.
            if self.plan.sink == SinkKind::Pipelined && self.roll(150) {
                self.events[i].failed_alone = true;
            } else {
                producer.failing.insert((key, batch), producer.until);
            }

            let mut error = SendError::new(SendErrorKind::Failed, "the simulated broker failed on this message");
            if chance(&mut self.rng, 300) {
                error.retry_after = Some(Duration::from_millis(between(&mut self.rng, 100, 3_000)));
            }
            return Err(error);
        }

        self.accept(i);
        Ok(())
    }
}
