//! Divides the tenants among the live relays by rendezvous hashing. Each relay computes the same division from the same
//! membership list ([`Roll`]), and a relay that joins or leaves moves only its own share. A relay leaves a tenant only to
//! a peer, which is a relay that lists the same tenants.

use postbox_sources::internal::tenants::Roll;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Which relay should serve a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Assignment {
    Own,
    /// A peer should. This relay checks now and then that the tenant is not left waiting.
    Foreign,
    /// The relays cannot find each other, or the assigned relay has another listing, which may lack the tenant. So the
    /// tenant goes to whichever relay finds its events first.
    Open,
}

#[derive(Default)]
pub(super) struct Relays(Mutex<State>);

#[derive(Default)]
struct State {
    roll: Option<Roll>,
    /// Since when some relay has had another listing.
    differs_since: Option<Instant>,
}

impl Relays {
    /// Returns whether a relay has joined or left.
    pub(super) fn update(&self, roll: Option<Roll>) -> bool {
        let mut state = self.state();
        let has_changed = state.roll.as_ref().map(|known| &known.all) != roll.as_ref().map(|roll| &roll.all);

        match &roll {
            _ if !has_changed => {}
            Some(roll) => tracing::info!(relays = roll.all.len(), "dividing the tenants among the relays"),
            None => tracing::warn!("lost sight of the other relays; serving every tenant that has no relay"),
        }

        let differs = roll.as_ref().is_some_and(|roll| roll.peers != roll.all);
        state.differs_since = differs.then(|| state.differs_since.unwrap_or_else(Instant::now));
        state.roll = roll;
        has_changed
    }

    pub(super) fn count(&self) -> usize {
        self.state().roll.as_ref().map_or(1, |roll| roll.all.len().max(1))
    }

    /// Whether no other relay is known to come before this one, which then sends the notifications. Listings differ briefly
    /// after each change. Once they have differed for `grace_period`, only peers count, because the others cannot report on
    /// all of this relay's tenants.
    pub(super) fn is_first(&self, grace_period: Duration) -> bool {
        let state = self.state();
        let Some(Roll { me, all, peers }) = &state.roll else { return true };

        let is_lasting = state.differs_since.is_some_and(|since| since.elapsed() >= grace_period);
        let relays = if is_lasting { peers } else { all };
        relays.first() == Some(me)
    }

    pub(super) fn assignment(&self, tenant: &str) -> Assignment {
        let state = self.state();
        let Some(Roll { me, all, peers }) = &state.roll else { return Assignment::Open };

        // `key_of` is the engine's hash of an aggregate. Here it serves as a hash that is the same in every process.
        let weight = |relay: &&u16| postbox_engine::key_of(&relay.to_string(), tenant);
        let is_owner_among = |relays: &[u16]| relays.iter().max_by_key(weight) == Some(me);
        if is_owner_among(all) {
            Assignment::Own
        } else if is_owner_among(peers) {
            // The owner has another listing. Only the highest-ranking peer stands in, so that the peers do not all compete.
            Assignment::Open
        } else {
            Assignment::Foreign
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn share(me: u16, all: &[u16]) -> BTreeSet<u32> {
        let relays = Relays::default();
        relays.update(Some(Roll { me, all: all.into(), peers: all.into() }));
        (0..300).filter(|tenant| relays.assignment(&format!("tenant-{tenant}")) == Assignment::Own).collect()
    }

    #[test]
    fn peers_leave_nothing_to_a_relay_with_another_listing() {
        let peers = [1, 2].map(|me| {
            let relays = Relays::default();
            relays.update(Some(Roll { me, all: vec![0, 1, 2], peers: vec![1, 2] }));
            relays
        });

        for tenant in (0..300).map(|tenant| format!("tenant-{tenant}")) {
            assert_eq!(peers.iter().filter(|relays| relays.assignment(&tenant) != Assignment::Foreign).count(), 1);
        }
        assert_eq!(peers.each_ref().map(|relays| relays.is_first(Duration::MAX)), [false, false]);
        assert_eq!(peers.each_ref().map(|relays| relays.is_first(Duration::ZERO)), [true, false]);
    }

    #[test]
    fn each_tenant_has_one_relay_and_moves_only_if_that_leaves() {
        let shares = [0, 1, 2].map(|me| share(me, &[0, 1, 2]));

        assert_eq!(BTreeSet::from_iter(shares.iter().flatten()).len(), 300);
        assert_eq!(shares.iter().map(BTreeSet::len).sum::<usize>(), 300);
        // An even share is 100 tenants, which hashing only approximates.
        assert!(shares.iter().all(|share| share.len() > 70));

        assert!(share(0, &[0, 2]).is_superset(&shares[0]));
        assert!(share(2, &[0, 2]).is_superset(&shares[2]));
    }
}
