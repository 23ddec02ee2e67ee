//! Tracks held keys, whose new events must queue behind held rows to stay in order.
//!
//! A key is *blocked* while one of its events awaits a retry or an operator. It is then *open* until its waiting rows
//! are claimed, after which the backlog forgets it.

use super::Backlog;
use crate::planted::{self, Bug};

#[derive(Clone, Debug, Default)]
pub(super) struct HeldKey {
    /// Held rows of this key that hold later events up and are not in hand.
    pub(super) rows: u32,
    /// The first of them waits for its time or for an operator.
    pub(super) blocked: bool,
}

impl HeldKey {
    /// Its waiting rows may go.
    pub(super) fn is_open(&self) -> bool {
        self.rows > 0 && !self.blocked && !planted::is(Bug::WaitingForgotten)
    }
}

impl<M: Clone> Backlog<M> {
    /// The keys in trouble, as [`Loaded::keys`] has them, in order.
    pub fn trouble(&self) -> Vec<(u64, u32, bool)> {
        let mut keys: Vec<_> = self.keys.iter().map(|(key, k)| (*key, k.rows, k.blocked)).collect();
        keys.sort_unstable();
        keys
    }

    /// Keys have waiting rows that may go.
    pub fn has_open(&self) -> bool {
        !self.open_keys.is_empty()
    }

    /// A row of this key holds it up until its time comes.
    pub(super) fn block(&mut self, key: u64) {
        let k = self.keys.entry(key).or_default();
        k.rows += 1;
        k.blocked = true;
        self.refresh_key(key);
    }

    /// One of the key's held rows is in hand now. A retry goes on blocking its key until it is published.
    pub(super) fn row_claimed(&mut self, key: u64) {
        let k = self.keys.entry(key).or_default();
        k.rows = k.rows.saturating_sub(1);
        self.refresh_key(key);
    }

    pub(super) fn unblock_if(&mut self, key: u64, was_blocking: bool) {
        if let Some(k) = self.keys.get_mut(&key) {
            k.blocked &= !was_blocking;
            self.refresh_key(key);
        }
    }

    pub(super) fn refresh_key(&mut self, key: u64) {
        let Some(k) = self.keys.get(&key) else { return };
        if k.is_open() {
            self.open_keys.insert(key);
        } else {
            self.open_keys.remove(&key);
        }
        if k.rows == 0 && !k.blocked {
            self.keys.remove(&key);
        }
    }
}
