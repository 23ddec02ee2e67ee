//! State fingerprints for the model checker: lanes with the same future behaviour get the same hash.
//!
//! Structs are destructured in full, so a new field does not compile until it is hashed or ignored here.
//!
//! A *lane* is the queue of one aggregate's events that the relay is about to send, as a linked list of slots.

use super::{Batch, Lane, Lanes, NONE, Slot, State};
use crate::{Claimed, Settlement, Verdict};
use std::hash::{Hash, Hasher};

impl Hash for Lanes {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        // Indices and free lists only reflect the order of allocation, and the counters follow from the slots.
        let Lanes {
            slots,
            lanes,
            by_key,
            ready,
            settled,
            pipelined,
            draining,
            free: _,
            free_lanes: _,
            touched: _, // empty between calls
            events: _,
            bytes: _,
            in_flight: _,
            round: _, // the model has no time
        } = self;
        (pipelined, draining, settled).hash(hasher);

        let mut in_use: Vec<_> = by_key.iter().collect();
        in_use.sort_unstable();
        for (key, &lane) in in_use {
            let Lane { key: _, head, tail: _, in_flight: _, stuck } = &lanes[lane as usize];
            (key, stuck).hash(hasher);

            let mut at = *head;
            while at != NONE {
                let Slot { claimed, state, lane: _, next, generation: _, round: _ } = &slots[at as usize];
                (claimed, state).hash(hasher);
                at = *next;
            }
        }

        // Outdated entries never affect behaviour.
        let current = ready.iter().filter(|(slot, generation)| {
            let slot = &slots[*slot as usize];
            slot.generation == *generation && slot.state == State::Queued && !lanes[slot.lane as usize].stuck
        });
        for (slot, _) in current {
            slots[*slot as usize].claimed.hash(hasher);
        }
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        std::mem::discriminant(self).hash(hasher);
        if let State::Failed(verdict) = self {
            verdict.hash(hasher);
        }
    }
}

impl Hash for Batch {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Batch { slots: _, events } = self;
        events.hash(hasher);
    }
}

/// An event has one claim at a time, so its id identifies the claim. The ticket only reflects history, and `replay` and
/// `delayed` follow from the event's row. The model has no clock, poison isolation or dead letters, which `failing`,
/// `crashes` and `letter` serve.
impl Hash for Claimed {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Claimed { ticket: _, event, attempts, failing: _, crashes: _, letter: _, replay: _, delayed: _ } = self;
        (event.held_id(), attempts).hash(hasher);
    }
}

impl Hash for Settlement {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.ticket, &self.verdict).hash(hasher);
    }
}

/// The backoff and the error message do not affect any decision in the model.
impl Hash for Verdict {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        std::mem::discriminant(self).hash(hasher);
        if let Verdict::Retry { attempts, .. } | Verdict::Dead { attempts, .. } = self {
            attempts.hash(hasher);
        }
    }
}
