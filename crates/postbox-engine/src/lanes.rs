//! Per-key ordering between `Source::claim` and `Sink::send`, as a state machine with no clock or I/O.
//!
//! A lane is the queue of one key's claimed events. It advances only on success. After a failure the rest of the lane
//! is released to the source, and after an outage the lane is sent again from its head.
//!
//! Each event occupies a slot, and a lane is a linked list of slots. Slots and lanes live in vectors and are reused, so
//! that queueing an event allocates nothing. The relay calls `admit`, `next_batch`, `complete` and `settled` in turn.
//!
//! A *key* stands for an aggregate. `planted::is` is false except in tests that switch on a deliberate bug.

#[cfg(feature = "planted")]
mod fingerprint;
mod slow;

pub(crate) use slow::SLOW_KEYS_MAX;

use crate::planted::{self, Bug};
use crate::{Claimed, Settlement, Verdict};
use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};

/// The claimed events, queued by key. Decides which may be sent and turns send outcomes into verdicts.
#[derive(Clone, Debug)]
pub struct Lanes {
    slots: Vec<Slot>,
    /// Indices of the unused `slots`.
    free: Vec<u32>,
    lanes: Vec<Lane>,
    /// Indices of the unused `lanes`.
    free_lanes: Vec<u32>,
    /// The lane of each key that has events.
    by_key: HashMap<u64, u32, KeyIsHash>,
    /// Sendable slots, oldest first, as (slot, generation). Entries with an outdated generation are skipped.
    ready: VecDeque<(u32, u32)>,
    /// Verdicts that the relay has not taken yet.
    settled: Vec<Settlement>,
    /// Lanes changed by the current call, which resolves them before it returns.
    touched: Vec<u32>,
    events: usize,
    bytes: usize,
    in_flight: usize,
    /// Whether several events of a key may be in flight.
    pipelined: bool,
    draining: bool,
    /// Counts the calls of [`Lanes::slow_keys`], which stand in for a clock.
    round: u32,
}

/// Events to send together. Return the batch with [`Lanes::complete`].
#[derive(Clone, Debug)]
pub struct Batch {
    slots: Vec<u32>,
    /// The events in send order. Each needs an outcome.
    pub events: Vec<Claimed>,
}

impl Batch {
    /// Moves the events at `indices`, which must be ascending, into a new batch.
    pub fn split_off(&mut self, indices: &[usize]) -> Batch {
        let slots = std::mem::take(&mut self.slots);
        let events = std::mem::take(&mut self.events);
        let mut indices = indices.iter().peekable();

        let mut taken = Batch { slots: Vec::new(), events: Vec::new() };
        for (index, (slot, event)) in slots.into_iter().zip(events).enumerate() {
            let batch = if indices.next_if_eq(&&index).is_some() { &mut taken } else { &mut *self };
            batch.slots.push(slot);
            batch.events.push(event);
        }
        taken
    }
}

/// The result of sending one event of a batch.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The sink acknowledged the event.
    Published,
    /// The event failed, with a `Retry` or `Dead` verdict.
    Verdict(Verdict),
    /// The event must be sent again, for example after an outage or an unknown result.
    Again,
}

/// One event in a lane.
#[derive(Clone, Debug)]
struct Slot {
    /// `None` if the slot is unused.
    claimed: Option<Claimed>,
    state: State,
    lane: u32,
    /// The next slot in the lane, or `NONE`.
    next: u32,
    /// Incremented to invalidate the slot's entries in `ready`.
    generation: u32,
    /// The round in which the event was admitted.
    round: u32,
}

/// How far a slot's event has come. `Done`, `Failed` and `Again` hold an [`Outcome`] until the lane is resolved.
#[derive(Clone, Debug, PartialEq)]
enum State {
    Queued,
    Sent,
    Done,
    Failed(Verdict),
    Again,
}

/// The queue of one key, as a linked list of slots.
#[derive(Clone, Debug)]
struct Lane {
    key: u64,
    /// `NONE` if the lane is unused.
    head: u32,
    tail: u32,
    in_flight: u32,
    /// A send did not succeed. Nothing more is sent until the lane is resolved.
    stuck: bool,
}

/// The index that stands for no slot.
const NONE: u32 = u32::MAX;

impl Lanes {
    /// Creates empty lanes. Set `pipelined` if the sink preserves a key's order across calls, which allows several
    /// events of a key in flight.
    pub fn new(pipelined: bool) -> Lanes {
        Lanes {
            slots: Vec::new(),
            free: Vec::new(),
            lanes: Vec::new(),
            free_lanes: Vec::new(),
            by_key: HashMap::default(),
            ready: VecDeque::new(),
            settled: Vec::new(),
            touched: Vec::new(),
            events: 0,
            bytes: 0,
            in_flight: 0,
            pipelined,
            draining: false,
            round: 0,
        }
    }

    /// Number of events that are queued or in flight.
    pub fn events(&self) -> usize {
        self.events
    }

    /// Total size of those events, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of events in batches that have not completed.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Appends each claimed event to its key's lane.
    pub fn admit(&mut self, events: Vec<Claimed>) {
        for claimed in events {
            self.events += 1;
            self.bytes += claimed.event.bytes();
            let lane_index = self.lane(claimed.event.key());
            let slot = self.slot(claimed, lane_index);

            let lane = &mut self.lanes[lane_index as usize];
            let is_head = lane.head == NONE;
            if is_head {
                lane.head = slot;
            } else {
                self.slots[lane.tail as usize].next = slot;
            }
            lane.tail = slot;

            if self.draining {
                // Resolving the lane releases the event unsent.
                self.touched.push(lane_index);
            } else if !lane.stuck && (is_head || self.pipelined) {
                self.ready.push_back((slot, self.slots[slot as usize].generation));
            }
        }
        self.resolve_touched();
    }

    /// Returns the key's lane, creating an empty one if necessary.
    fn lane(&mut self, key: u64) -> u32 {
        let entry = match self.by_key.entry(key) {
            Entry::Occupied(lane) => return *lane.get(),
            Entry::Vacant(entry) => entry,
        };

        let new = Lane { key, head: NONE, tail: NONE, in_flight: 0, stuck: false };
        *entry.insert(allocate(&mut self.lanes, &mut self.free_lanes, new))
    }

    /// Stores an event in a slot that is not linked yet. A reused slot keeps its generation, so that its former event's
    /// entries in `ready` stay outdated.
    fn slot(&mut self, claimed: Claimed, lane: u32) -> u32 {
        let generation = self.free.last().map_or(0, |slot| self.slots[*slot as usize].generation);
        let new =
            Slot { claimed: Some(claimed), state: State::Queued, lane, next: NONE, generation, round: self.round };
        allocate(&mut self.slots, &mut self.free, new)
    }

    /// Takes the next batch of at most `events_max` events and `bytes_max` bytes. A larger event forms its own batch.
    pub fn next_batch(&mut self, events_max: usize, bytes_max: usize) -> Option<Batch> {
        let mut batch = Batch { slots: Vec::new(), events: Vec::new() };
        let mut bytes = 0;

        while let Some(&(index, generation)) = self.ready.front() {
            let slot = &mut self.slots[index as usize];
            let claimed = match &slot.claimed {
                Some(claimed) if slot.generation == generation && slot.state == State::Queued => claimed,
                _ => {
                    self.ready.pop_front(); // the entry is outdated
                    continue;
                }
            };

            let lane = &mut self.lanes[slot.lane as usize];
            // The entry can be dropped, because a stuck lane is later either released or queued again as a whole.
            if lane.stuck {
                self.ready.pop_front();
                continue;
            }

            bytes += claimed.event.bytes();
            let is_full = batch.slots.len() == events_max;
            let is_too_large = bytes > bytes_max && !batch.slots.is_empty();
            if is_full || is_too_large {
                break;
            }

            slot.state = State::Sent;
            lane.in_flight += 1;
            batch.slots.push(index);
            batch.events.push(claimed.clone());
            self.ready.pop_front();
        }

        self.in_flight += batch.slots.len();
        (!batch.slots.is_empty()).then_some(batch)
    }

    /// Completes a batch with one outcome per event, in batch order.
    ///
    /// # Panics
    /// Panics if the number of outcomes differs from the number of events.
    pub fn complete(&mut self, batch: &Batch, outcomes: Vec<Outcome>) {
        assert_eq!(batch.slots.len(), outcomes.len(), "one outcome per message");
        self.in_flight -= batch.slots.len();

        for (&index, outcome) in batch.slots.iter().zip(outcomes) {
            let slot = &mut self.slots[index as usize];
            debug_assert_eq!(slot.state, State::Sent);

            let lane = &mut self.lanes[slot.lane as usize];
            lane.in_flight -= 1;
            lane.stuck |= outcome != Outcome::Published;

            slot.state = match outcome {
                Outcome::Published => State::Done,
                Outcome::Verdict(verdict) => State::Failed(verdict),
                Outcome::Again => State::Again,
            };
            self.touched.push(slot.lane);
        }
        self.resolve_touched();
    }

    /// Stops sending. Idle lanes are released immediately, and the others when their batches complete.
    pub fn drain(&mut self) {
        self.draining = true;
        self.ready.clear();

        let in_use = self.slots.iter().filter(|slot| slot.claimed.is_some());
        self.touched.extend(in_use.map(|slot| slot.lane));
        self.resolve_touched();
    }

    /// Takes the verdicts since the last call. A failure and the releases it causes are always returned together.
    pub fn settled(&mut self) -> Vec<Settlement> {
        std::mem::take(&mut self.settled)
    }

    fn resolve_touched(&mut self) {
        let mut touched = std::mem::take(&mut self.touched);
        for lane in touched.drain(..) {
            self.resolve(lane);
        }
        self.touched = touched; // reuses the allocation
    }

    /// Settles events from the head of the lane for as long as their outcome is final.
    ///
    /// Ending or restarting a lane waits until it is idle, because batches in flight still refer to its slots.
    fn resolve(&mut self, lane: u32) {
        while let Some((head, idle)) = self.head(lane) {
            match self.slots[head as usize].state {
                State::Done => self.pop(lane, Verdict::Published),
                State::Failed(_) if idle => {
                    let state = std::mem::replace(&mut self.slots[head as usize].state, State::Queued);
                    let State::Failed(verdict) = state else { unreachable!("matched above") };
                    return self.end(lane, verdict);
                }
                State::Again | State::Queued if idle && self.draining => {
                    let published = planted::is(Bug::DrainPublishes);
                    return self.end(lane, if published { Verdict::Published } else { Verdict::Release });
                }
                State::Again if idle => return self.restart(lane),
                // With pipelining, `admit` or `restart` has already made the event ready.
                State::Queued if !self.pipelined && idle => {
                    self.ready.push_back((head, self.slots[head as usize].generation));
                    return;
                }
                _ => return,
            }
        }
    }

    /// Settles the head with `verdict` and releases the rest of the lane, to be sent after it.
    ///
    /// Acknowledged and dead events that directly follow a dead head keep their outcome, because nothing will be sent
    /// ahead of them any more.
    fn end(&mut self, lane: u32, verdict: Verdict) {
        let mut decided = matches!(verdict, Verdict::Dead { .. });
        self.pop(lane, verdict);
        if planted::is(Bug::LaneGoesOn) && self.head(lane).is_some() {
            return self.restart(lane);
        }

        while let Some((head, _)) = self.head(lane) {
            let verdict = match &self.slots[head as usize].state {
                State::Done if decided => Verdict::Published,
                State::Failed(dead @ Verdict::Dead { .. }) if decided => dead.clone(),
                _ => Verdict::Release,
            };
            decided &= verdict != Verdict::Release;
            self.pop(lane, verdict);
        }
    }

    /// Queues the whole lane again, in order. This includes events acknowledged after the head, so that the consumer
    /// does not see the resent head last.
    fn restart(&mut self, lane: u32) {
        let lane = &mut self.lanes[lane as usize];
        lane.stuck = false;

        let mut index = lane.head;
        while index != NONE {
            let slot = &mut self.slots[index as usize];
            slot.state = State::Queued;
            slot.generation = slot.generation.wrapping_add(1);
            if self.pipelined || index == lane.head {
                self.ready.push_back((index, slot.generation));
            }
            index = slot.next;
        }
    }

    /// The lane's head slot and whether the lane has nothing in flight. `None` if the lane is empty.
    fn head(&self, lane: u32) -> Option<(u32, bool)> {
        let lane = &self.lanes[lane as usize];
        (lane.head != NONE).then_some((lane.head, lane.in_flight == 0))
    }

    /// Settles the lane's head with `verdict`, and frees the lane if that leaves it empty.
    fn pop(&mut self, lane_index: u32, verdict: Verdict) {
        let lane = &mut self.lanes[lane_index as usize];
        let slot = lane.head;
        lane.head = self.slots[slot as usize].next;
        if lane.head == NONE {
            self.by_key.remove(&lane.key);
            self.free_lanes.push(lane_index);
        }

        let ticket = self.free_slot(slot);
        self.settled.push(Settlement { ticket, verdict });
    }

    /// Frees a slot that has left its lane, and returns its event's ticket.
    fn free_slot(&mut self, index: u32) -> u64 {
        let slot = &mut self.slots[index as usize];
        let claimed = slot.claimed.take().expect("a slot in a lane is in use");
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(index);

        self.events -= 1;
        self.bytes -= claimed.event.bytes();
        claimed.ticket
    }
}

/// Stores `new` at a free index, or appends it. Returns the index.
fn allocate<T>(all: &mut Vec<T>, free: &mut Vec<u32>, new: T) -> u32 {
    if let Some(index) = free.pop() {
        all[index as usize] = new;
        return index;
    }

    all.push(new);
    u32::try_from(all.len() - 1).expect("fewer than 2^32 claimed events")
}

/// Skips hashing in maps, because ordering keys are already hashes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyIsHash;

/// See [`KeyIsHash`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdentityHasher(u64);

impl std::hash::BuildHasher for KeyIsHash {
    type Hasher = IdentityHasher;

    fn build_hasher(&self) -> IdentityHasher {
        IdentityHasher::default()
    }
}

impl std::hash::Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write_u64(&mut self, key: u64) {
        self.0 = key;
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("keys are u64")
    }
}
