//! Tracks held keys, whose new events must queue behind held rows to stay in order.
//!
//! A key is *blocked* while one of its events awaits a retry or an operator. It is then *open* until its waiting rows
//! are claimed, after which the backlog forgets it.
//!
//! A *key* stands for an aggregate. A *held row* tracks an event that cannot be published yet, so that the cursor (the saved
//! position in the outbox) can pass it. A *parked* key is a slow one, which is *busy* until the rows that it last claimed are
//! settled. `planted::is` is false except in tests that switch on a deliberate bug.

use super::Backlog;
use crate::planted::{self, Bug};

/// The state of a held key.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldKey {
    /// Number of unclaimed held rows that later events must wait for.
    pub(super) rows: u32,
    /// One of the key's events awaits a successful retry or an operator.
    pub(super) blocked: bool,
}

impl HeldKey {
    /// Whether the key's waiting rows may be claimed.
    pub(super) fn is_open(&self) -> bool {
        self.rows > 0 && !self.blocked && !planted::is(Bug::WaitingForgotten)
    }
}

impl<M: Clone> Backlog<M> {
    /// The held keys as `(key, rows, blocked)`, sorted, in the format of [`Loaded::keys`](crate::Loaded::keys).
    pub fn trouble(&self) -> Vec<(u64, u32, bool)> {
        let mut keys: Vec<_> = self.keys.iter().map(|(key, held)| (*key, held.rows, held.blocked)).collect();
        keys.sort_unstable();
        keys
    }

    /// Whether any key has waiting rows that may be claimed.
    pub fn has_open(&self) -> bool {
        self.open_keys.iter().any(|key| !self.parked.is_busy(*key))
    }

    /// Counts a retry or dead row that blocks the key.
    pub(super) fn block(&mut self, key: u64) {
        let held = self.keys.entry(key).or_default();
        held.rows += 1;
        held.blocked = true;
        self.refresh_key(key);
    }

    /// Records that one of the key's rows was claimed. A claimed retry keeps the key blocked.
    pub(super) fn row_claimed(&mut self, key: u64) {
        let held = self.keys.entry(key).or_default();
        held.rows = held.rows.saturating_sub(1);
        self.refresh_key(key);
    }

    /// Unblocks the key if the event that was just settled is the one that blocked it.
    pub(super) fn unblock_if(&mut self, key: u64, was_blocking: bool) {
        if let Some(held) = self.keys.get_mut(&key) {
            held.blocked &= !was_blocking;
            self.refresh_key(key);
        }
    }

    /// Updates `open_keys`, and forgets the key once nothing holds it.
    pub(super) fn refresh_key(&mut self, key: u64) {
        let Some(held) = self.keys.get(&key) else { return };
        if held.is_open() {
            self.open_keys.insert(key);
        } else {
            self.open_keys.remove(&key);
        }

        if held.rows == 0 && !held.blocked {
            self.keys.remove(&key);
            self.parked.forget(key);
        }
    }
}
