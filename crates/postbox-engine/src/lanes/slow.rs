//! Finds slow keys, whose events wait behind each other while the sink could serve other keys.
//!
//! The relay checks once per *round*, and asks the source to park these keys; see [`crate::Source::park`].
//!
//! A *key* stands for an aggregate, and its *lane* is its queue in the relay. To *park* a key is to move that queue back to
//! the database. A lane is `stuck` after a failed send, and a `pipelined` sink takes several events of a key at once.

use super::{Lane, Lanes, NONE};
use crate::{Settlement, Verdict};

/// If more keys than this are slow or ready, the sink is working through an ordinary backlog, and no key counts as slow.
pub(crate) const SLOW_KEYS_MAX: usize = 32;

impl Lanes {
    /// Whether any event waits behind another event of its key that must be acknowledged first.
    pub(crate) fn has_queues(&self) -> bool {
        // `by_key` has one entry per lane, so any further event is behind a lane's head.
        !self.pipelined && self.events > self.by_key.len()
    }

    /// Starts a new round. Returns the keys with an event that waited behind its lane's head for the whole last round.
    pub(crate) fn slow_keys(&mut self) -> Vec<u64> {
        let round = self.round;
        self.round = round.wrapping_add(1);

        let is_slow = |lane: &Lane| {
            if lane.head == NONE || lane.stuck {
                return false;
            }
            // A slot holds one event, and the round in which it was admitted. The second event has waited longest
            // behind the head.
            let second = self.slots[lane.head as usize].next;
            second != NONE && self.slots[second as usize].round != round
        };
        let slow_lanes = self.lanes.iter().filter(|lane| is_slow(lane));
        let slow: Vec<u64> = slow_lanes.map(|lane| lane.key).take(SLOW_KEYS_MAX + 1).collect();

        // `ready` has the events that could be sent now. With many of them, the sink is busy anyway.
        let is_ordinary_backlog = slow.len().max(self.ready.len()) > SLOW_KEYS_MAX;
        if is_ordinary_backlog { Vec::new() } else { slow }
    }

    /// Releases the events behind the head of a key that [`Lanes::slow_keys`] has just returned. None of them was sent.
    pub(crate) fn release_queue(&mut self, key: u64) {
        let Some(&lane) = self.by_key.get(&key) else { return };
        let lane = &mut self.lanes[lane as usize];
        lane.tail = lane.head;

        let mut slot = std::mem::replace(&mut self.slots[lane.head as usize].next, NONE);
        while slot != NONE {
            let ticket = self.free_slot(slot);
            self.settled.push(Settlement { ticket, verdict: Verdict::Release });
            // `free_slot` leaves the link intact.
            slot = self.slots[slot as usize].next;
        }
    }
}
