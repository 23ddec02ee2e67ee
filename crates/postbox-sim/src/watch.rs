//! Wraps the log source to check the contract between relay and source. Claims must stay within their limits and skip
//! no event of a key. Each claimed event gets one verdict, and `Published` requires an actual delivery.
//!
//! A *claim* hands events to the relay, each under a *ticket*, and a *verdict* is an event's outcome. A *key* stands for an
//! aggregate, `i` is an event's index, and an *instance* is the number of one relay process.

use crate::TakeoverBug;
use crate::process::Process;
use crate::world::{Shared, World};
use postbox_engine::{
    Claim, ClaimLimit, DeadPolicy, Log, LogSource, Settlement, Source, SourceError, Verdict, repeated_max,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

pub(crate) struct CheckedSource<L: Log> {
    inner: LogSource<L>,
    shared: Arc<Shared>,
    process: Arc<Process>,
    shard: usize,
    claims: Mutex<Claims>,
}

/// The relay's claims and verdicts in the current lease term.
#[derive(Default)]
struct Claims {
    /// The event index for each unsettled ticket.
    tickets: BTreeMap<u64, usize>,
    /// The events in flight.
    events: BTreeSet<usize>,
    /// The events with this verdict. The world's `published()` is true only once the database has recorded it.
    published: BTreeSet<usize>,
    dead: BTreeSet<usize>,
    renewal_failed: bool,
}

impl<L: Log> CheckedSource<L> {
    pub(crate) fn new(
        inner: LogSource<L>,
        shard: usize,
        shared: Arc<Shared>,
        process: Arc<Process>,
    ) -> CheckedSource<L> {
        CheckedSource { inner, shared, process, shard, claims: Mutex::default() }
    }

    /// Counts the renewals that succeed after a failed one, for the run's statistics.
    fn count_renewal(&self, renewed: Result<Duration, SourceError>) -> Result<Duration, SourceError> {
        let failed_before = std::mem::replace(&mut self.claims().renewal_failed, renewed.is_err());
        self.shared.world().stats.renewed_late += u64::from(failed_before && renewed.is_ok());
        renewed
    }

    fn claims(&self) -> MutexGuard<'_, Claims> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Claims {
    /// Records and checks a claim of the lease term `epoch`.
    fn add(&mut self, world: &mut World, instance: u64, epoch: u64, claim: &Claim) {
        if claim.events.is_empty() {
            world.violated(format!("p{instance} got an empty claim"));
        }

        for claimed in &claim.events {
            let i = world.index(&claimed.event);
            let id = claimed.event.id();
            let was_in_flight = !self.events.insert(i);
            let is_ticket_reused = self.tickets.insert(claimed.ticket, i).is_some();

            // After an early takeover, the former holder may read rows that its successor has changed. It must not send
            // or write any more, which other checks verify. Only a relay that stores send windows can be replaced early.
            if world.stores_windows(instance) && world.lease(i).epoch != epoch {
                world.stats.stale_claims += 1;
                continue;
            }

            // An operator's retry allows a dead event to be claimed again.
            let is_still_dead = self.dead.contains(&i) && !world.events[i].has_admin_operation();
            if was_in_flight || is_ticket_reused || self.published.contains(&i) || is_still_dead {
                world.violated(format!("p{instance} claims event {id} again"));
            }
            if let Some(earlier) = self.skipped_predecessor(world, i) {
                world.violated(format!("p{instance} claims event {id} but skips event {earlier} before it"));
            }
        }

        self.check_limits(world, instance);
    }

    fn check_limits(&self, world: &mut World, instance: u64) {
        let bytes = |&i: &usize| world.events[i].event.bytes();
        let total: usize = self.events.iter().map(bytes).sum();
        let greatest = self.events.iter().map(bytes).max();
        // A single event may exceed the remaining byte budget.
        if total >= world.plan.claimed_bytes_max + greatest.unwrap_or_default() {
            world.violated(format!("p{instance} has {total} bytes in flight, over the limit"));
        }

        if self.events.len() > world.plan.events_max {
            world.violated(format!("p{instance} has {} events in flight, over the limit", self.events.len()));
        }

        // These events would be redelivered after a crash at this point.
        let unrecorded = self.published.iter().filter(|&&i| !world.events[i].published()).count() + self.events.len();
        if unrecorded > repeated_max(world.plan.events_max) {
            world
                .violated(format!("p{instance} has {unrecorded} events in flight or not checkpointed, over the limit"));
        }
    }

    /// Finds an earlier event of the same key that is neither settled nor in flight.
    fn skipped_predecessor(&self, world: &World, i: usize) -> Option<i64> {
        // A delayed event has no position in its key's commit order.
        let position = world.events[i].position?;
        let settled = |earlier: usize| {
            let info = &world.events[earlier];
            // The key may continue past a retried dead event until the relay notices the admin operation.
            let may_be_retried = info.has_admin_operation() && world.may_be_dead(info);
            let dead = info.dead() || self.dead.contains(&earlier) || may_be_retried;
            let skipped = dead && world.plan.policy == DeadPolicy::Skip;
            let is_published = info.published() || self.published.contains(&earlier);
            is_published || info.discarded() || skipped || self.events.contains(&earlier)
        };

        let order = &world.keys[world.events[i].key].order[..position];
        order.iter().find(|&&earlier| !settled(earlier)).map(|&earlier| world.events[earlier].event.id())
    }

    fn settle(&mut self, world: &mut World, instance: u64, settlement: &Settlement) {
        let Some(i) = self.tickets.remove(&settlement.ticket) else {
            return world.violated(format!("p{instance} settles a ticket that it does not hold"));
        };
        self.events.remove(&i);

        let info = &world.events[i];
        let id = info.event.id();
        match settlement.verdict {
            Verdict::Published => {
                self.published.insert(i);
                if !info.delivered() {
                    world.violated(format!("p{instance} settles event {id} as published, but it was never delivered"));
                }
            }
            Verdict::Dead { .. } => {
                self.dead.insert(i);
            }
            Verdict::Retry { .. } | Verdict::Release => {}
        }
    }
}

impl<L: Log> Source for CheckedSource<L> {
    async fn acquire(&self) -> Result<Duration, SourceError> {
        *self.claims() = Claims::default();
        // The mark comes first, because a request may acquire the lease even if its reply never arrives.
        self.process.mark_lease_requested(self.shard);
        self.inner.acquire().await
    }

    async fn renew(&self) -> Result<Duration, SourceError> {
        self.count_renewal(self.inner.renew().await)
    }

    fn allows_early_takeover(&self) -> bool {
        self.inner.allows_early_takeover()
    }

    async fn renew_with_window(&self, window: Duration) -> Result<Duration, SourceError> {
        // A run may plant a bug, to show that the checks find it. Storing a shorter window than the relay uses has the same
        // effect as a relay that sends past its window.
        let bug = self.shared.world().plan.takeover_bug;
        let stored = match bug {
            Some(TakeoverBug::WindowIgnored) => Duration::ZERO,
            Some(TakeoverBug::SendsOutliveWindow) => window / 3, // the part in which sends start
            _ => window,
        };
        self.count_renewal(self.inner.renew_with_window(stored).await)
    }

    async fn claim(&self, limit: ClaimLimit) -> Result<Claim, SourceError> {
        let claim = self.inner.claim(limit).await?;
        self.claims().add(&mut self.shared.world(), self.process.instance, self.process.epoch(self.shard), &claim);
        Ok(claim)
    }

    async fn settle(&self, settlements: &[Settlement], sent: Instant) -> Result<(), SourceError> {
        for settlement in settlements {
            self.claims().settle(&mut self.shared.world(), self.process.instance, settlement);
        }
        self.inner.settle(settlements, sent).await
    }

    fn park(&self, slow: &[u64]) -> Vec<u64> {
        let parked = self.inner.park(slow);
        self.shared.world().stats.parked += parked.len() as u64;
        parked
    }

    async fn write_down(&self) -> Result<(), SourceError> {
        self.inner.write_down().await
    }

    async fn release(&self) -> Result<(), SourceError> {
        self.process.mark_lease_released(self.shard);
        self.inner.release().await
    }
}
