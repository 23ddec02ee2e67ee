//! Explains how long a standby would wait for a lease, and why.
//!
//! A lease is the time-limited lock that lets one relay send. With *early takeover*, that relay also holds a PostgreSQL
//! advisory lock. Its release shows that the relay has disconnected, so a standby need not wait until the lease expires.

use crate::config::{Database, show_duration};
use postbox_db::internal::admin::leases::{HeldLease, Takeover};
use postbox_db::internal::sql::{Connection, Purpose, Server};
use std::collections::hash_map::{Entry, HashMap};
use std::time::Duration;

/// The lease does not say which of the causes applies. The grant restores PostgreSQL's default.
const NO_LOCK_HINT: &str = "; hint: behind a pooler or another proxy, that is normal unless the URL has own_session=true. \
    On a direct URL, run `GRANT EXECUTE ON FUNCTION pg_advisory_lock_shared(int, int), \
    pg_try_advisory_xact_lock(int, int) TO PUBLIC`, or grant that to the relay's role, \
    and then restart the relay with this release";

/// Whether early takeover is on. A `Connected` holder has its advisory lock, and a `Disconnected` one has lost it.
pub(super) fn is_early(lease: &HeldLease) -> bool {
    matches!(lease.takeover, Takeover::Connected | Takeover::Disconnected)
}

/// A relay renews after a third of the duration, so it has missed a renewal once half has passed.
fn is_overdue(lease: &HeldLease) -> bool {
    lease.remaining < lease.duration / 2
}

/// A pooler cannot hold an advisory lock for a relay.
pub(super) fn is_normal_behind_pooler(lease: &HeldLease) -> bool {
    matches!(lease.takeover, Takeover::Unannounced) && !is_overdue(lease)
}

/// Remembers which databases are behind a pooler, by name, because each answer costs a connection.
#[derive(Default)]
pub(crate) struct Poolers(HashMap<Option<String>, bool>);

impl Poolers {
    pub(super) async fn is_in_front_of(&mut self, database: Database<'_>) -> bool {
        match self.0.entry(database.name.map(String::from)) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => *unknown.insert(is_behind_pooler(database).await),
        }
    }
}

/// False if that is unknown.
async fn is_behind_pooler(database: Database<'_>) -> bool {
    let Ok(server) = Server::new(&database.location()) else { return false };
    Connection::open(&server, Purpose::Admin, None).await.is_ok_and(|connection| connection.is_shared)
}

/// Why a standby must wait until the lease expires. `None` while failover works as well as the database allows.
pub(super) fn standby_waits(lease: &HeldLease) -> Option<String> {
    let off = |why: &str| format!("early takeover is off, because {why}");

    let (cause, hint) = match lease.takeover {
        // A standby waits only for the end of the send window.
        Takeover::Disconnected => return None,
        Takeover::Connected | Takeover::Unsupported if !is_overdue(lease) => return None,
        Takeover::Connected => ("the relay has stopped renewing its lease, but is still connected".into(), ""),
        Takeover::Unsupported => ("the relay has stopped renewing its lease".into(), ""),
        Takeover::Unannounced => (off("the relay holds no advisory lock"), NO_LOCK_HINT),
        Takeover::OtherServer => (off("the server has restarted or failed over since the relay's last renewal"), ""),
        // An early takeover would count as another crash, and be blamed on the event in flight.
        Takeover::Isolating => (off("the relay sends one event at a time after repeated crashes"), ""),
    };

    // Adding a second rounds the time up.
    let remaining = show_duration(Duration::from_secs(lease.remaining.as_secs() + 1));
    Some(format!("{cause}; a standby waits until the lease expires, in {remaining} unless it is renewed{hint}"))
}
