//! Assigns a stream's shards to relays without a coordinator.
//!
//! Every relay computes its share from the same rows, so the shares do not overlap. Relays that polled at different
//! times can disagree briefly, and the leases then keep them from serving the same shard.
//!
//! A *stream* delivers one outbox to one sink, and a *shard* is a subset of its aggregates. Its *lease* lets one relay serve
//! it.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

/// A snapshot of a stream's shards and live relays. Liveness is judged by the database's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// For each shard, the index of the live relay that holds its lease, if any. Empty while the stream is closed.
    pub owners: Vec<Option<usize>>,
    /// Why the stream is closed, if it is.
    pub closed: Option<Closed>,
    /// Number of live relays, including this one. All relays index them in the same order.
    pub relays: usize,
    /// This relay's index.
    pub me: usize,
    /// How long this relay's heartbeat remains valid.
    pub lives: Duration,
}

/// Why no relay may serve a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// The stream is being resharded.
    Dividing,
    /// An event is dead, and the stream's policy is to halt until an operator retries or discards it.
    Halted,
}

impl View {
    /// The view of a stream without group membership: one shard, served by whichever relay acquires the lease.
    pub fn alone() -> View {
        // There is no heartbeat to renew. `lives` caps the interval between polls, and a day is too long to matter.
        View { owners: vec![None], relays: 1, lives: Duration::from_secs(86_400), ..View::default() }
    }

    /// The shards that this relay should serve: an even share that keeps as many of its current shards as possible. A
    /// surplus shard is reassigned only after its owner has released it.
    ///
    /// ```
    /// # use postbox_engine::View;
    /// let joined = View { owners: vec![Some(0), Some(0), Some(0)], relays: 2, ..View::default() };
    /// assert_eq!(joined.share(), [0, 1]); // the third is for the newcomer
    /// ```
    pub fn share(&self) -> Vec<u16> {
        let mut shares = vec![Vec::new(); self.relays];
        let mut free = VecDeque::new();
        for (shard, owner) in (0..).zip(&self.owners) {
            match owner.and_then(|relay| shares.get_mut(relay)) {
                Some(share) => share.push(shard),
                None => free.push_back(shard),
            }
        }

        let mut order: Vec<usize> = (0..self.relays).collect();
        order.sort_by_key(|&relay| (Reverse(shares[relay].len()), relay)); // largest first, to minimise moves

        let quota_min = self.owners.len() / self.relays.max(1);
        let remainder = self.owners.len() % self.relays.max(1);
        for (rank, relay) in order.into_iter().enumerate() {
            let quota = quota_min + usize::from(rank < remainder);
            // The surplus does not join `free`, because this relay still holds its leases. A later poll finds it released.
            shares[relay].truncate(quota);

            let missing = quota - shares[relay].len();
            shares[relay].extend(free.drain(..missing.min(free.len())));
        }

        shares.into_iter().nth(self.me).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Applies one simultaneous poll by all relays. Returns how many shards moved.
    fn poll(owners: &mut Vec<Option<usize>>, relays: usize) -> usize {
        let views = (0..relays).map(|me| View { owners: owners.clone(), relays, me, ..View::default() });
        let mut after = vec![None; owners.len()];
        for (relay, share) in views.map(|view| view.share()).enumerate() {
            for shard in share {
                let other_owner = after[usize::from(shard)].replace(relay);
                assert_eq!(other_owner, None, "two relays want shard {shard}: {owners:?}");
            }
        }

        let moved = owners.iter().zip(&after).filter(|(before, after)| before.is_some() && before != after).count();
        *owners = after;
        moved
    }

    proptest! {
        /// Starts from any assignment, including relays that have just joined or left.
        #[test]
        fn two_polls_balance_the_shards_with_few_moves(
            relays in 1..7usize,
            before in prop::collection::vec(prop::option::of(0..9usize), 0..20),
        ) {
            let mut owners = before.clone();
            let had = |relay| before.iter().filter(|owner| **owner == Some(relay)).count();
            let fair = before.len().div_ceil(relays);
            let surplus: usize = (0..relays).map(|relay| had(relay).saturating_sub(fair)).sum();
            let gone = before.iter().flatten().filter(|owner| **owner >= relays).count();

            let moved = poll(&mut owners, relays);
            // `surplus` assumes the rounded-up share. Each relay may get the rounded-down one, and lose one more shard.
            prop_assert!(moved <= surplus + gone + relays, "{before:?}: {moved}");

            // The first poll has released the surplus shards, and the second assigns them.
            poll(&mut owners, relays);
            let counts = (0..relays).map(|relay| owners.iter().filter(|owner| **owner == Some(relay)).count());
            let (least, most) = counts.fold((usize::MAX, 0), |(least, most), n| (least.min(n), most.max(n)));
            prop_assert!(owners.iter().all(Option::is_some) && most - least <= 1, "{before:?}: {owners:?}");
            prop_assert_eq!(poll(&mut owners, relays), 0, "the assignment is stable");
        }
    }

    #[test]
    fn a_standby_gets_the_only_shard_once_it_is_free() {
        let view = |owner, relays, me| View { owners: vec![owner], relays, me, ..View::default() }.share();

        assert_eq!([view(Some(0), 2, 0), view(Some(0), 2, 1)], [vec![0], vec![]]);
        assert_eq!([view(Some(1), 2, 0), view(Some(1), 2, 1)], [vec![], vec![0]], "the owner's index does not matter");
        assert_eq!(view(None, 1, 0), [0], "the previous owner has left");
        assert_eq!(View { relays: 2, ..View::default() }.share(), [] as [u16; 0], "a closed stream has no shards");
    }
}
