//! Tracks when each shard's latest lease term began, and its oldest event. The relay stores both in its history of where a
//! stream has delivered: they say when a destination took effect, and how far back a replay of its events must reach.
//!
//! A *shard* is a subset of the aggregates. A *lease term* lasts from acquiring the lease, a relay's exclusive right to send,
//! to giving it up or losing it.

use crate::{Claimed, StreamCounters};
use tokio::time::Instant;

/// The current lease term of one shard, or the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastTerm {
    /// When the relay acquired the lease.
    pub began: Instant,
    /// The creation time of the oldest event claimed in this term, in microseconds since the Unix epoch.
    pub oldest_event: Option<i64>,
}

impl LastTerm {
    pub(crate) fn begin() -> LastTerm {
        LastTerm { began: Instant::now(), oldest_event: None }
    }

    /// Updates `oldest_event`. Skips the events of a table that stores no creation time.
    pub(crate) fn note(&mut self, events: &[Claimed]) {
        let times = events.iter().map(|claimed| claimed.event.created_at()).filter(|time| *time > 0);
        self.oldest_event = times.chain(self.oldest_event).min();
    }
}

/// The latest term of each shard that this process has led, oldest first.
pub fn last_terms(stream: &StreamCounters) -> Vec<LastTerm> {
    let mut terms = Vec::from_iter(stream.shards().iter().filter_map(|(_, shard)| *shard.last_term()));
    terms.sort_by_key(|term| term.began);
    terms
}
