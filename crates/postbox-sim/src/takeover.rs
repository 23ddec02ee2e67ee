//! Early takeover in the simulated database: another relay gets the lease of a disconnected holder as soon as the holder's
//! send window ends, without waiting for the lease to expire.
//!
//! The database's view of a connection is deliberately unreliable. It misses some crashes, and it reports connections of
//! running relays as closed without their knowledge. Only the send window may keep two relays from sending.
//!
//! The *send window* is the short time after a lease renewal in which the holder may have sends in flight. An *instance* is
//! the number of one relay process.

use crate::Kind;
use crate::plan::{between, chance};
use crate::world::{Shard, Shared, World, millis};
use postbox_engine::NO_SUSPECT;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A deliberate defect in early takeover, which proves that the checks detect such faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TakeoverBug {
    /// The database gives the lease away as soon as the holder's connection closes.
    WindowNotAwaited,
    /// The relay stores send windows, but keeps sending after they end.
    WindowIgnored,
    /// A holder that has stored no window, such as an older relay, is replaced early too.
    NoWindowNeeded,
    /// The relay starts sends only inside its window, but lets the sink transmit them afterwards.
    SendsOutliveWindow,
}

impl World {
    /// Whether this process stores send windows. One in five is an older relay, which does not.
    pub(crate) fn stores_windows(&self, instance: u64) -> bool {
        // The last digit of an instance names the relay, and the other digits count its restarts. A restart can thus
        // change the relay's version.
        let restarts = instance / 10;
        let relay = instance % 10;
        self.plan.early_takeover && (restarts + relay) % 5 != 4
    }

    /// Makes the lease expire with its send window, if the holder appears to be disconnected.
    pub(crate) fn shorten_lease(&mut self, shard: Shard, instance: u64) {
        let lease = &mut self.leases[shard.number];
        let is_gone = lease.owner.is_some_and(|owner| owner != instance && self.disconnected.contains(&owner));
        // An isolated event is one that the holder sends alone, to see whether it causes crashes. A takeover would
        // blame that event, which needs stronger evidence than a closed connection. `NO_SUSPECT` is stored between two
        // such sends.
        let has_suspect = lease.isolated.is_some_and(|event| event != NO_SUSPECT);
        if !is_gone || has_suspect {
            return;
        }

        lease.until = match (lease.window_until, self.plan.takeover_bug) {
            (Some(_), Some(TakeoverBug::WindowNotAwaited)) | (None, Some(TakeoverBug::NoWindowNeeded)) => 0,
            (Some(window_until), _) => window_until.min(lease.until),
            (None, _) => lease.until,
        };
    }

    /// Removes the relays that appear to be disconnected from the group, on a heartbeat of `instance`.
    pub(crate) fn remove_disconnected_relays(&mut self, instance: u64) {
        // An older relay gives the database no way to notice its disconnect, so it is not removed early.
        let holds_lock =
            |relay| self.stores_windows(relay) || self.plan.takeover_bug == Some(TakeoverBug::NoWindowNeeded);
        let gone = self.disconnected.iter().copied().filter(|&other| other != instance && holds_lock(other));
        for relay in Vec::from_iter(gone) {
            self.relays.remove(&relay);
        }
    }

    /// Stores a send window with a successful renewal.
    pub(crate) fn store_window(&mut self, shard: Shard, window: Duration) {
        let until = Some(self.db_now() + millis(window));
        let lease = &mut self.leases[shard.number];
        lease.window_until = lease.window_until.max(until);
    }

    /// Closes the connections of a crashed process. In one crash in five the whole host has failed, and they stay open.
    pub(crate) fn close_connections(&mut self, instance: u64) {
        if self.plan.early_takeover && chance(&mut self.rng, 800) {
            self.disconnect(instance);
        }
    }

    fn disconnect(&mut self, instance: u64) {
        self.trace_step(Kind::Disconnect, instance, 0, 0);
        self.disconnected.insert(instance);
    }
}

/// During the fault phase, repeatedly makes a lease holder appear disconnected for a while.
pub(crate) async fn fake_disconnects(shared: Arc<Shared>) {
    while shared.world().fault_phase {
        let pause = between(&mut shared.world().rng, 50, 3_000);
        let duration = between(&mut shared.world().rng, 50, 3_000);
        sleep(Duration::from_millis(pause)).await;

        let holder = {
            let mut world = shared.world();
            let shard = pause as usize % world.leases.len();
            let owner = world.leases[shard].owner.filter(|owner| !world.disconnected.contains(owner));
            let Some(holder) = owner.filter(|_| world.fault_phase) else { continue };

            world.disconnect(holder);
            // The run waits for this fault to end before it requires a clean stop. `misjudged` only serves the statistics.
            world.expect_late_call(Duration::from_millis(duration));
            world.misjudged = Some(holder);
            holder
        };
        sleep(Duration::from_millis(duration)).await;

        let mut world = shared.world();
        world.disconnected.remove(&holder);
        world.misjudged = None;
    }
}
