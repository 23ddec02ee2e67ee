//! What a relay has done in its latest lease term, for the record of a stream's destinations.

use crate::{Claimed, StreamCounters};
use tokio::time::Instant;

/// The current lease term of one shard, or the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastTerm {
    /// When the relay acquired the lease.
    pub began: Instant,
    /// When the oldest event that it has claimed was written, in microseconds since the Unix epoch.
    pub oldest_event: Option<i64>,
}

impl LastTerm {
    pub(crate) fn begin() -> LastTerm {
        LastTerm { began: Instant::now(), oldest_event: None }
    }

    /// Leaves out the events of a table that has no times.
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
