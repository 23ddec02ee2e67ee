//! The leases that a worker holds, and how many more it wants. This module has no clock and no I/O.
//!
//! The dispatcher adds each lease as *waiting*, and it is *running* once a slot has started it. The lease of a slow handler
//! is also *watched*: the dispatcher asks the database whether the worker still has it.
//!
//! A slot runs one handler at a time. `Held` is unrelated to the relay's held events.

use super::protocol::Lease;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A worker prefetches as many leases as it has finished in this time, so it prefetches none for slow handlers.
const PREFETCH_WINDOW: Duration = Duration::from_millis(100);
const PREFETCH_MAX: usize = 64;
/// A lease that has waited this long for a slot goes back to the queue, where other workers can take it.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Held {
    waiting: VecDeque<(Lease, Instant)>,
    running: BTreeMap<String, Instant>,
    /// When the most recent leases finished, newest first.
    finished: VecDeque<Instant>,
    watched: BTreeMap<String, Watch>,
    /// The leases that have succeeded without a transaction, until the database knows that.
    pub(super) done: Vec<String>,
    /// How many handlers have asked for a pause that the database may not know yet.
    pausing: usize,
    epoch: Epoch,
    /// Whether leases were dropped for a pause since the last `drop_waiting`.
    has_withdrawn: bool,
}

/// Changes with each sign of a pause. A lease that was requested in an earlier epoch must not start.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Epoch(u64);

/// A slow handler, whose slot waits to hear that the lease is lost.
struct Watch {
    has_transaction: bool,
    lost: oneshot::Sender<()>,
}

impl Held {
    pub(super) fn add(&mut self, leases: Vec<Lease>, requested_in: Epoch, now: Instant) {
        if requested_in == self.epoch {
            self.waiting.extend(leases.into_iter().map(|lease| (lease, now)));
        } else {
            self.has_withdrawn |= !leases.is_empty();
        }
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Drops the leases that have not started, including those of a call in flight.
    pub(super) fn withdraw(&mut self) {
        self.epoch.0 += 1;
        self.has_withdrawn |= !self.waiting.is_empty();
        self.waiting.clear();
    }

    pub(super) fn has_withdrawn(&self) -> bool {
        self.has_withdrawn
    }

    /// Withdraws the waiting leases. No further lease is wanted before `end_pause`.
    pub(super) fn begin_pause(&mut self) {
        self.pausing += 1;
        self.withdraw();
    }

    pub(super) fn end_pause(&mut self) {
        self.pausing -= 1;
    }

    pub(super) fn start(&mut self, now: Instant) -> Option<Lease> {
        let (lease, _) = self.waiting.pop_front()?;
        self.running.insert(lease.id.clone(), now);
        Some(lease)
    }

    pub(super) fn finish(&mut self, lease: &Lease, now: Instant) {
        self.running.remove(&lease.id);
        self.watched.remove(&lease.id);
        self.finished.push_front(now);
        self.finished.truncate(PREFETCH_MAX);
    }

    /// The receiver resolves if the lease is lost. Dropping it ends the watch.
    pub(super) fn watch(&mut self, lease: &Lease, has_transaction: bool) -> oneshot::Receiver<()> {
        let (lost, receiver) = oneshot::channel();
        self.watched.insert(lease.id.clone(), Watch { has_transaction, lost });
        receiver
    }

    /// The leases whose slow handlers still run. The dispatcher reports those with and without a transaction separately.
    pub(super) fn watched(&self, has_transaction: bool) -> Vec<String> {
        let running = self.watched.iter().filter(|(_, watch)| !watch.lost.is_closed());
        running.filter(|(_, watch)| watch.has_transaction == has_transaction).map(|(id, _)| id.clone()).collect()
    }

    /// Notifies the slots of these leases that the leases are lost.
    pub(super) fn lose(&mut self, leases: &[String]) {
        for watch in leases.iter().filter_map(|lease| self.watched.remove(lease)) {
            _ = watch.lost.send(()); // the handler may have returned meanwhile
        }
    }

    /// Drops the leases that have waited for `limit`, and returns whether any were dropped or withdrawn. Their absence from
    /// the next call of `dispatch_leases` returns them to the queue.
    pub(super) fn drop_waiting(&mut self, limit: Duration, now: Instant) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|(_, since)| now - *since < limit);
        std::mem::take(&mut self.has_withdrawn) || self.waiting.len() < before
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.running.len()
    }

    /// How many leases to request. The worker waits until half of the prefetched leases are used, which saves calls.
    pub(super) fn wanted(&self, concurrency: usize, now: Instant) -> usize {
        let prefetch = self.finished.iter().take_while(|at| now - **at < PREFETCH_WINDOW).count();
        if self.waiting.len() > prefetch / 2 || self.pausing > 0 {
            return 0;
        }
        (concurrency + prefetch).saturating_sub(self.len())
    }

    /// The argument `held` of `dispatch_leases`: for each lease, the milliseconds that it has run, or `null` while it waits.
    pub(super) fn to_json(&self, now: Instant) -> String {
        let waiting = self.waiting.iter().map(|(lease, _)| (&lease.id, None));
        let running = self.running.iter().map(|(id, since)| (id, Some((now - *since).as_millis())));
        serde_json::to_string(&BTreeMap::from_iter(waiting.chain(running))).expect("strings and numbers are JSON")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(id: usize) -> Lease {
        Lease { id: id.to_string(), events: Vec::new() }
    }

    fn holding(count: usize, now: Instant) -> Held {
        let mut held = Held::default();
        held.add((0..count).map(lease).collect(), held.epoch(), now);
        held
    }

    #[test]
    fn only_quick_handlers_prefetch() {
        let now = Instant::now();
        let mut held = holding(100, now);
        assert_eq!(held.wanted(4, now), 0);

        while let Some(lease) = held.start(now) {
            held.finish(&lease, now);
        }
        assert_eq!(held.wanted(4, now), 4 + PREFETCH_MAX);
        assert_eq!(held.wanted(4, now + PREFETCH_WINDOW), 4);
    }

    #[test]
    fn a_pause_withdraws_the_waiting_leases_and_those_of_a_call_in_flight() {
        let now = Instant::now();
        let mut held = holding(2, now);
        held.start(now);
        let in_flight = held.epoch();

        held.begin_pause();
        assert!(held.drop_waiting(WAIT_MAX, now));
        assert_eq!(held.wanted(4, now), 0);

        held.end_pause();
        held.add(vec![lease(2)], in_flight, now);
        assert!(held.drop_waiting(WAIT_MAX, now));
        assert_eq!(held.to_json(now), r#"{"0":0}"#);
        assert_eq!(held.wanted(4, now), 3);
    }

    #[test]
    fn a_lease_behind_a_slow_handler_is_dropped() {
        let now = Instant::now();
        let mut held = holding(2, now);
        held.start(now);
        assert!(!held.drop_waiting(WAIT_MAX, now));
        assert_eq!(held.to_json(now), r#"{"0":0,"1":null}"#);

        assert!(held.drop_waiting(WAIT_MAX, now + WAIT_MAX));
        assert_eq!(held.to_json(now + WAIT_MAX), r#"{"0":500}"#);
    }
}
