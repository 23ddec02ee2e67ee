//! Parks slow keys: their queued events become waiting rows, so that the cursor can pass them and other keys continue.
//!
//! A parked key is an ordinary open key with one difference. It claims a small share of its waiting rows at a time, and
//! the next share only after those are settled, so it cannot fill the relay again.
//!
//! A *key* stands for an aggregate. A *held row* tracks an event that cannot be published yet, so that the cursor (the saved
//! position in the outbox) can pass it. A *waiting row* is one that only waits its turn, and its key is *open* if no failed
//! event blocks it.

use super::Backlog;
use crate::ClaimLimit;
use crate::lanes::SLOW_KEYS_MAX;
use std::collections::BTreeMap;

/// The keys that are parked in this lease term. After a restart, the relay finds and parks them again.
#[derive(Clone, Debug, Default)]
pub(super) struct Parked {
    /// The number of claimed held rows of each parked key.
    claimed: BTreeMap<u64, usize>,
    /// The most that the relay claims at a time. Known once a key is parked.
    window: Option<ClaimLimit>,
}

impl Parked {
    pub(super) fn contains(&self, key: u64) -> bool {
        self.claimed.contains_key(&key)
    }

    /// Whether the key is parked and still has rows of its last share.
    pub(super) fn is_busy(&self, key: u64) -> bool {
        self.claimed.get(&key).is_some_and(|claimed| *claimed > 0)
    }

    pub(super) fn row_claimed(&mut self, key: u64) {
        self.claimed.entry(key).and_modify(|claimed| *claimed += 1);
    }

    pub(super) fn row_settled(&mut self, key: u64) {
        self.claimed.entry(key).and_modify(|claimed| *claimed -= 1);
    }

    pub(super) fn forget(&mut self, key: u64) {
        self.claimed.remove(&key);
    }

    /// Reduces `limit` to one parked key's share. All shares together fill at most half of the window.
    pub(super) fn share(&self, limit: ClaimLimit) -> ClaimLimit {
        let window = self.window.unwrap_or(limit);
        // `SLOW_KEYS_MAX` is the most keys that count as slow at once. As a minimum, it keeps even a lone key's share small.
        let parts = (2 * self.claimed.len()).max(SLOW_KEYS_MAX);
        ClaimLimit {
            events_max: limit.events_max.min(window.events_max.div_ceil(parts)),
            bytes_max: limit.bytes_max.min(window.bytes_max.div_ceil(parts)),
        }
    }
}

impl<M: Clone> Backlog<M> {
    /// Parks the slow keys if at least half of `window` is in use, and returns those that were not parked before. The
    /// caller must release their unsent events next.
    pub(crate) fn park(&mut self, slow: &[u64], window: ClaimLimit) -> Vec<u64> {
        // The window covers both the events read from the log and the held rows that are claimed.
        let held_bytes: usize = self.claimed_held.values().map(|held| held.event.bytes()).sum();
        let events = self.buffered.events + self.claimed_held.len();
        let bytes = self.buffered.bytes + held_bytes;
        if events < window.events_max / 2 && bytes < window.bytes_max / 2 {
            return Vec::new(); // other keys still find room
        }

        self.parked.window = Some(window);
        self.parked.claimed.retain(|key, _| self.keys.contains_key(key)); // an operator may have emptied a queue

        let new: Vec<u64> = slow.iter().copied().filter(|key| !self.parked.contains(*key)).collect();
        for &key in &new {
            // Rows that were claimed before the key was parked must count, because `row_settled` will subtract them.
            let claimed = self.claimed_held.values().filter(|held| held.event.key() == key).count();
            self.parked.claimed.insert(key, claimed);
        }
        new
    }
}
