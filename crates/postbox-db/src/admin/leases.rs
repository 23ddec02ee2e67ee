//! What commands and monitoring see of a shard's lease.

use std::time::Duration;

/// The error that a relay has stored with a shard's lease.
#[derive(Clone, Debug)]
pub struct LeaseReport {
    /// The stream's name.
    pub stream: String,
    /// The shard's number.
    pub shard: i16,
    /// Why the relay cannot deliver.
    pub error: String,
    /// Whether a relay has given up the lease within the last minute, because it could not start its term.
    pub is_failed_start: bool,
}

/// A shard's lease while a relay holds it.
#[derive(Clone, Debug)]
pub struct HeldLease {
    /// The stream's name.
    pub stream: String,
    /// The shard's number.
    pub shard: i16,
    /// The time until the lease expires, unless it is renewed.
    pub remaining: Duration,
    /// The time for which the holder acquires and renews the lease.
    pub duration: Duration,
    /// Whether a standby could take over before the lease expires.
    pub takeover: Takeover,
}

/// The state of early takeover for one lease: whether a standby can replace a crashed holder before the lease expires.
///
/// The holder keeps an advisory lock, whose release shows that it has disconnected. It also stores its send window, the
/// time after which it sends nothing unless it renews the lease. Only the first two states allow an early takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// The holder has its lock. A standby can take over once the holder disconnects and its send window has ended.
    Connected,
    /// The holder has lost its lock. A standby can take over when the send window ends.
    Disconnected,
    /// The database does not support early takeover.
    Unsupported,
    /// The holder has neither taken its lock nor stored a send window.
    Unannounced,
    /// The server has restarted or failed over since the holder's last renewal.
    OtherServer,
    /// After repeated crashes, the holder sends one event at a time. Another crash would be blamed on the event in
    /// flight.
    Isolating,
}

/// The relay's name in the owner of a lease on PostgreSQL's outbox, where a random word follows it.
pub fn relay_of_postgres_owner(owner: &str) -> &str {
    owner.rsplit_once(' ').map_or(owner, |(relay, _)| relay)
}
