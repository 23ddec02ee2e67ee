//! Divides the sink's request slots among destinations, and makes events wait in order for a slot.
//!
//! A slot is the right to have one request in flight. Each URL and each origin (scheme, host and port) has a *gate*:
//! a queue of waiting events, and the `flow` state that decides when they may be sent.
//!
//! A URL may use as many slots as it leaves free, and an origin three times as many. Slow destinations therefore leave
//! slots for the others.
//!
//! A shard is a subset of the stream's aggregates, with its own slots. The primary destination is the sink's option `url`.

use super::flow::{Decision, Flow, Health, Share, Signal, WAIT_MAX};
use super::lock;
use postbox_engine::{SendError, SendErrorKind};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

/// How long a stream counts as having several destinations. Longer than the pauses of most regular traffic.
const SHARED_FOR: Duration = Duration::from_secs(600);

/// Bounds memory, because events can name arbitrary URLs. At this size, the less recently needed half is forgotten.
const GATES_MAX: usize = 10_000;

/// The gates of all URLs, or of all origins.
pub(super) struct Gates {
    /// How many slots a destination may use for each slot that it leaves free.
    weight: usize,
    primary: Option<u64>,
    table: Mutex<Table>,
    /// The events that wait at a gate or have a slot.
    calls: AtomicUsize,
    /// The slots in use, over all destinations.
    permits: AtomicUsize,
}

#[derive(Default)]
struct Table {
    gates: HashMap<u64, Arc<Gate>>,
    latest: Option<u64>,
    /// When an event last had another destination than the event before it.
    switched_at: Option<Instant>,
}

#[derive(Default)]
struct Gate {
    flow: Mutex<Flow>,
    /// Held by the event that has waited longest. Tokio's mutex is fair.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
}

/// An event that asks for a slot.
pub(super) struct Call {
    pub(super) event: [u8; 16],
    pub(super) is_dead_letter: bool,
    /// The slots of one shard.
    pub(super) slots: usize,
    /// Whether a stream's only destination may use every slot. That requires an explicit `concurrency`.
    pub(super) may_take_all: bool,
    /// The timeout of the request.
    pub(super) timeout: Duration,
}

/// An event's slot, or its position in the queue for one. Dropping the permit frees either.
pub(super) struct Permit<'a> {
    gates: &'a Gates,
    gate: Arc<Gate>,
    id: u64,
    call: &'a Call,
    /// The stream has other destinations. This one must then leave slots free, and if it is slow, its backlog is held in
    /// the database so that their events can pass.
    is_shared: bool,
    is_waiting: bool,
    has_slot: bool,
}

impl Gates {
    pub(super) fn for_urls(primary: Option<&str>) -> Gates {
        Gates::new(1, primary)
    }

    /// An origin's share is larger than a URL's, so that a slow URL leaves room for the other URLs of its origin.
    pub(super) fn for_origins(primary: Option<&str>) -> Gates {
        Gates::new(3, primary)
    }

    fn new(weight: usize, primary: Option<&str>) -> Gates {
        Gates {
            weight,
            primary: primary.map(|name| xxh3_64(name.as_bytes())),
            table: Mutex::default(),
            calls: AtomicUsize::new(0),
            permits: AtomicUsize::new(0),
        }
    }

    /// Takes a slot for `destination`, waiting for at most [`WAIT_MAX`].
    ///
    /// # Errors
    /// The event must not be sent now. No such error uses an attempt.
    pub(super) async fn enter<'a>(&'a self, destination: &str, call: &'a Call) -> Result<Permit<'a>, SendError> {
        let mut permit = self.permit(xxh3_64(destination.as_bytes()), call);
        let mut decision = permit.decide(|flow, share, now| flow.arrive(call.event, share, call.timeout, now));
        if decision == Decision::Wait {
            // This event may come from another shard, whose slots raise the share of the events that already wait.
            permit.gate.released.notify_waiters();
            decision = match timeout_at(Instant::now() + WAIT_MAX, permit.wait()).await {
                Ok(decision) => decision,
                Err(_) => permit.decide(|flow, share, now| flow.give_up(call.event, share, now)),
            };
        }

        match decision {
            Decision::Send => Ok(permit),
            Decision::Refuse(error) => Err(error),
            // `Behind` sends the event to the end of the relay's queue. In a scan, `flow` does that once to each event of a
            // slow destination's backlog, to reveal events for other destinations without a write to the database.
            Decision::Requeue | Decision::Wait => {
                // The relay polls a new send twice in a row. The second yield lets other tasks run during a scan.
                tokio::task::yield_now().await;
                tokio::task::yield_now().await;
                Err(SendError::new(SendErrorKind::Behind, "the event is queued behind other requests to its receiver"))
            }
        }
    }

    fn permit<'a>(&'a self, id: u64, call: &'a Call) -> Permit<'a> {
        let mut table = lock(&self.table);
        let now = Instant::now();

        // A dead letter does not count as another destination, or an occasional one would get the usual one's backlog held.
        if !call.is_dead_letter {
            let previous = table.latest.replace(id);
            if previous.is_some_and(|previous| previous != id) {
                table.switched_at = Some(now);
            }
        }

        let is_secondary = self.primary.is_some_and(|primary| primary != id);
        let switched_recently = table.switched_at.is_some_and(|at| now - at < SHARED_FOR);
        let is_shared = is_secondary || switched_recently;

        if table.gates.len() >= GATES_MAX {
            table.evict();
        }
        let gate = table.gates.entry(id).or_default().clone();
        self.calls.fetch_add(1, Relaxed);
        Permit { gates: self, gate, id, call, is_shared, is_waiting: false, has_slot: false }
    }
}

impl Table {
    fn evict(&mut self) {
        // Each permit refers to its gate, so a gate that only the table refers to is not in use.
        let idle = self.gates.iter().filter(|(_, gate)| Arc::strong_count(gate) == 1);
        let mut idle: Vec<_> = idle.map(|(id, gate)| (lock(&gate.flow).needed_until(), *id)).collect();
        idle.sort_unstable();
        for (_, id) in idle.iter().take(GATES_MAX / 2) {
            self.gates.remove(id);
        }
    }
}

impl Permit<'_> {
    /// Identifies the destination.
    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn is_primary(&self) -> bool {
        self.gates.primary == Some(self.id)
    }

    /// The slots of the whole sink. The shards of a process share the sink, and each busy shard brings its own slots.
    /// The number of busy shards is inferred by rounding the current calls up to whole shards.
    pub(super) fn slots(&self) -> usize {
        self.gates.calls.load(Relaxed).next_multiple_of(self.call.slots)
    }

    /// The destination's health, for judging a request that started at `began`. See [`Flow::health`].
    pub(super) fn health(&self, began: Instant) -> Health {
        lock(&self.gate.flow).health(began, Instant::now())
    }

    /// Passes a request's result to the flow control, which may throttle or suspend the destination. See [`Flow::report`].
    pub(super) fn report(&self, began: Instant, signal: &Signal) -> Option<Duration> {
        let mut flow = lock(&self.gate.flow);
        let share = self.share(&flow);
        flow.report(began, signal, share, Instant::now())
    }

    fn share(&self, flow: &Flow) -> Share {
        let Gates { weight, permits, .. } = self.gates;
        let slots = self.slots();
        let used_by_others = permits.load(Relaxed).saturating_sub(flow.in_flight);
        let available = slots.saturating_sub(used_by_others);

        let takes_all = self.call.may_take_all && !self.is_shared;
        let allowed = if takes_all { slots } else { available * weight / (weight + 1) };
        Share { slots, allowed: allowed.max(1), is_shared: self.is_shared }
    }

    /// Makes a decision under the lock, and keeps the counts in step with it.
    fn decide(&mut self, decide: impl FnOnce(&mut Flow, Share, Instant) -> Decision) -> Decision {
        let mut flow = lock(&self.gate.flow);
        let share = self.share(&flow);
        let decision = decide(&mut flow, share, Instant::now());

        let is_waiting = decision == Decision::Wait;
        flow.waiting = flow.waiting + usize::from(is_waiting) - usize::from(self.is_waiting);
        self.is_waiting = is_waiting;
        self.has_slot = decision == Decision::Send;
        self.gates.permits.fetch_add(self.has_slot.into(), Relaxed);
        decision
    }

    async fn wait(&mut self) -> Decision {
        let gate = self.gate.clone();
        let timeout = self.call.timeout;
        let _turn = gate.turn.lock().await;

        loop {
            // Subscribing before the decision ensures that no release is missed.
            let released = gate.released.notified();
            let before = Instant::now();
            let decision = self.decide(|flow, share, now| flow.resume(share, timeout, now));
            if decision != Decision::Wait {
                return decision;
            }

            // A throttled destination has a minimum gap between requests, and no notification marks its end. A gap that
            // ended before the decision is not the obstacle, and waiting for it would spin.
            let gap_ends = lock(&gate.flow).gap_ends().filter(|at| *at > before);
            match gap_ends {
                Some(at) => {
                    let _ = timeout_at(at, released).await;
                }
                None => released.await,
            }
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut flow = lock(&self.gate.flow);
        flow.waiting -= usize::from(self.is_waiting);
        if self.has_slot {
            let share = self.share(&flow);
            flow.release(share, Instant::now());
            self.gates.permits.fetch_sub(1, Relaxed);
            self.gate.released.notify_waiters();
        }
        self.gates.calls.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests;
