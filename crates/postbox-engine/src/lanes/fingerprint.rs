//! For the model check alone: lanes hash alike when they will do the same from now on, whichever way they came there.
//! Every field is named, so that a new one does not compile before it is decided whether it counts.

use super::{Batch, Lane, Lanes, NONE, Slot, State};
use crate::{Claimed, Settlement, Verdict};
use std::hash::{Hash, Hasher};

impl Hash for Lanes {
    fn hash<H: Hasher>(&self, h: &mut H) {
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
        } = self;
        (pipelined, draining, settled).hash(h);
        let mut in_use: Vec<_> = by_key.iter().collect();
        in_use.sort_unstable();
        for (key, &lane) in in_use {
            let Lane { key: _, head, tail: _, in_flight: _, stuck } = &lanes[lane as usize];
            (key, stuck).hash(h);
            let mut at = *head;
            while at != NONE {
                let Slot { claimed, state, lane: _, next, generation: _ } = &slots[at as usize];
                (claimed, state).hash(h);
                at = *next;
            }
        }
        // Outdated entries are skipped for ever.
        let current = ready.iter().filter(|(slot, generation)| {
            let slot = &slots[*slot as usize];
            slot.generation == *generation && slot.state == State::Queued && !lanes[slot.lane as usize].stuck
        });
        current.for_each(|(slot, _)| slots[*slot as usize].claimed.hash(h));
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, h: &mut H) {
        std::mem::discriminant(self).hash(h);
        if let State::Failed(verdict) = self {
            verdict.hash(h);
        }
    }
}

impl Hash for Batch {
    fn hash<H: Hasher>(&self, h: &mut H) {
        let Batch { slots: _, events } = self;
        events.hash(h);
    }
}

/// An event is in hand once, so its id says which; the ticket would tell only how many there were before.
impl Hash for Claimed {
    fn hash<H: Hasher>(&self, h: &mut H) {
        let Claimed { ticket: _, event, attempts, failing: _, crashes: _, letter: _, replay: _, delayed: _ } = self; // both stand in its row
        (event.held_id(), attempts).hash(h);
    }
}

impl Hash for Settlement {
    fn hash<H: Hasher>(&self, h: &mut H) {
        (self.ticket, &self.verdict).hash(h);
    }
}

/// How long a retry waits and what people are told changes nothing that is decided here.
impl Hash for Verdict {
    fn hash<H: Hasher>(&self, h: &mut H) {
        std::mem::discriminant(self).hash(h);
        if let Verdict::Retry { attempts, .. } | Verdict::Dead { attempts, .. } = self {
            attempts.hash(h);
        }
    }
}
