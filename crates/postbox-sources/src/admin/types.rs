//! The results and parameters of admin queries.

use std::time::Duration;

/// One stream's shard, as its tables tell it; works while no relay runs.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize)]
pub struct StreamStatus {
    /// The stream's name.
    pub stream: String,
    /// Which of its shards, from 0 on.
    pub shard: i16,
    /// The relay that holds the lease now.
    pub owner: Option<String>,
    /// Age of the oldest event that is neither published nor dead. `None`: there is none.
    pub oldest_unpublished: Option<Duration>,
    /// Age of the oldest of them that has not failed nor waits behind one that did; a delayed event counts from its time on.
    pub oldest_pending: Option<Duration>,
    /// Events neither published nor held; exact up to 10,000, above that estimated.
    pub pending: u64,
    /// `pending` is an estimate.
    pub pending_is_estimate: bool,
    /// Held events that failed and are tried again.
    pub retry: u64,
    /// Held events behind a failed one of their key.
    pub waiting: u64,
    /// Held events whose time has not come.
    pub delayed: u64,
    /// Held events that need an operator.
    pub dead: u64,
    /// Published events that an operator has sent once more, and that have not gone yet.
    pub replay: u64,
    /// Age of the oldest event in retry or waiting.
    pub oldest_held: Option<Duration>,
    /// Age of the oldest dead event.
    pub oldest_dead: Option<Duration>,
    /// Since the cursor moved last.
    pub last_settled: Option<Duration>,
    /// PostgreSQL: since this stream passed the oldest event that retention has left. Bins are emptied whole, so up to one and a half
    /// times the retention is in order.
    pub oldest_bin: Option<Duration>,
    /// What keeps the relay from sending, as it said when it renewed its lease last; else of the held event that failed last.
    pub last_error: Option<String>,
}

impl StreamStatus {
    /// Two shards as one: the sums, and the greatest ages.
    pub fn and(self, other: StreamStatus) -> StreamStatus {
        StreamStatus {
            stream: self.stream,
            shard: self.shard.min(other.shard),
            owner: self.owner.or(other.owner),
            oldest_unpublished: self.oldest_unpublished.max(other.oldest_unpublished),
            oldest_pending: self.oldest_pending.max(other.oldest_pending),
            pending: self.pending + other.pending,
            pending_is_estimate: self.pending_is_estimate || other.pending_is_estimate,
            retry: self.retry + other.retry,
            waiting: self.waiting + other.waiting,
            delayed: self.delayed + other.delayed,
            dead: self.dead + other.dead,
            replay: self.replay + other.replay,
            oldest_held: self.oldest_held.max(other.oldest_held),
            oldest_dead: self.oldest_dead.max(other.oldest_dead),
            last_settled: self.last_settled.max(other.last_settled),
            oldest_bin: self.oldest_bin.max(other.oldest_bin),
            last_error: self.last_error.or(other.last_error),
        }
    }

    /// For how long retention has waited for this shard, which has not passed an event that is older than that. What it holds
    /// stays itself, and keeps nothing else.
    pub fn retention_waits(&self, retention: Duration) -> Option<Duration> {
        self.oldest_pending?.checked_sub(retention).filter(|beyond| !beyond.is_zero())
    }
}

/// One thing that `postbox check` looked at.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Finding {
    /// Nothing is to be mended.
    pub ok: bool,
    /// What was looked at and what was found: "schema postbox: version 1".
    pub what: String,
    /// The command or statement that mends it.
    pub remedy: Option<String>,
}

/// What became of an event in one stream.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Trace {
    /// The stream's name.
    pub stream: String,
    /// pending, published, skipped (the stream was to begin after it), retry, waiting, delayed, dead, replay, discarded.
    pub state: String,
    /// RFC 3339, as the database's clock had it.
    pub written_at: String,
    /// By when the relay had handed it to the sink, the last time if it went more often. SEMANTICS says how exact that is.
    pub sent_at: Option<String>,
    /// When its publication was recorded.
    pub published_at: Option<String>,
    /// The relay that recorded it.
    pub relay: Option<String>,
    /// How often it was tried, as far as the tables tell.
    pub attempts: u32,
    /// What the destination said last, if the event is held; none once it is published.
    pub error: Option<String>,
    /// What an operator did with it last, who it was, and why.
    pub operator: Option<String>,
}

/// What a migration did with one part: from this version (0: nothing was there) to that one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Migrated {
    /// The version before; 0: nothing was there.
    pub from: i32,
    /// The version now.
    pub to: i32,
    /// PostgreSQL: the ring of bins turned by another retention before.
    pub retention_changed: bool,
}

/// The roles that get rights: who writes, and who relays.
#[derive(Clone, Debug)]
pub struct Roles {
    /// The service's role.
    pub writer: String,
    /// The relay's role, where there is an outbox.
    pub relay: Option<String>,
}
