//! The simulated `Group`, through which relays share a stream's shards, and a task that reshards the stream while they
//! run.
//!
//! A *shard* is a subset of the aggregates. Its *cursor* is its saved position in the outbox, and a *held* event is an
//! unpublished one behind it. An *instance* is the number of one relay process. `planted::is` is false except in tests that
//! switch on a deliberate bug.

use crate::Kind;
use crate::log::Connection;
use crate::plan::{between, pick};
use crate::process::{Process, Running};
use crate::watch::CheckedSource;
use crate::world::{HeldRow, Lease, Mark, Shard, Shared, World, millis};
use postbox_engine::planted::{self, Bug};
use postbox_engine::{ClaimLimit, Closed, DeadPolicy, Group, Hands, HeldState, Log, LogSource, SourceError, View};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The heartbeat's lifetime for a stream that halts on dead events. A relay polls the group at least twice in that time,
/// and so notices a halt within it.
const HALTS_WITHIN: Duration = Duration::from_secs(1);

pub(crate) type NewLog<L> = fn(Connection, Shard, ClaimLimit) -> L;

/// One process's membership in the stream's group.
pub(crate) struct SimGroup<L> {
    new_log: NewLog<L>,
    connection: Connection,
    policy: DeadPolicy,
    /// Shared by the process's sources, so that poison isolation can send an event while no other is in flight.
    in_flight: Arc<Hands>,
}

impl<L> SimGroup<L> {
    pub(crate) fn new(
        shared: Arc<Shared>,
        process: Arc<Process>,
        policy: DeadPolicy,
        new_log: NewLog<L>,
    ) -> SimGroup<L> {
        SimGroup { new_log, connection: Connection::new(shared, process), policy, in_flight: Arc::default() }
    }
}

impl<L: Log> Group for SimGroup<L> {
    type Source = CheckedSource<L>;

    async fn look(&self) -> Result<View, SourceError> {
        let instance = self.connection.process.instance;
        self.connection.call(move |world| Ok(world.heartbeat(instance))).await
    }

    fn source(&self, shard: u16, shards: u16, limit: ClaimLimit) -> CheckedSource<L> {
        let Connection { shared, process, .. } = &self.connection;
        let shard = Shard { number: shard.into(), of: shards.into() };
        let log = (self.new_log)(Connection::new(shared.clone(), process.clone()), shard, limit);
        // `for_hand` sets the claim limit. `CheckedSource` checks each claim and verdict against the source's contract.
        let source = LogSource::new(log, self.policy).for_hand(limit).beside(self.in_flight.clone());
        CheckedSource::new(source, shard.number, shared.clone(), process.clone())
    }

    fn run<F: Future + Send + 'static>(&self, relay: F) -> impl Future<Output = F::Output> + Send + 'static {
        // The wrapper stops polling the relay while its process is paused or dead.
        Running { process: self.connection.process.clone(), future: Box::pin(relay) }
    }

    async fn leave(&self) {
        let instance = self.connection.process.instance;
        let left = self.connection.call(move |world| Ok(world.relays.remove(&instance)));
        let _ = left.await; // if this fails, the membership expires
    }
}

impl World {
    /// Renews a relay's membership, and returns its view of the group.
    fn heartbeat(&mut self, instance: u64) -> View {
        let now = self.db_now();
        self.relays.insert(instance, now + millis(self.plan.lease));
        self.relays.retain(|_, until| *until > now);
        self.remove_disconnected_relays(instance);

        let position = |relay: u64| self.relays.keys().position(|other| *other == relay);
        let owner = |lease: &Lease| lease.owner.filter(|_| now < lease.until).and_then(position);
        // No relay may serve a closed stream. `Dividing` means that it is being resharded.
        let closed = if self.closed {
            Some(Closed::Dividing)
        } else if self.halted().is_some() {
            Some(Closed::Halted)
        } else {
            None
        };
        let owners = if closed.is_some() { Vec::new() } else { self.leases.iter().map(owner).collect() };

        View {
            owners,
            relays: self.relays.len(),
            me: position(instance).expect("the relay was just added"),
            lives: if self.plan.halts { HALTS_WITHIN } else { self.plan.lease },
            closed,
        }
    }

    /// Whether any shard has an unexpired lease.
    fn is_served(&self) -> bool {
        let now = self.db_now();
        self.leases.iter().any(|lease| lease.owner.is_some() && now < lease.until)
    }

    /// Reshards in one transaction. If the new count is a multiple of the old count, each shard inherits its parent's
    /// cursor. Otherwise all cursors move to one snapshot, and the events that they skip become held.
    fn reshard(&mut self, shards: usize) {
        let before = self.leases.len();
        let now = self.db_now();
        self.trace_step(Kind::Reshard, 0, before as u64, shards as u64);
        self.stats.divisions += 1;

        if shards.is_multiple_of(before) {
            self.cursors = (0..shards).map(|shard| self.cursors[shard % before]).collect();
        } else {
            let missed: Vec<usize> = self.committed.iter().copied().filter(|&i| !self.events[i].passed).collect();
            for i in missed {
                let info = &mut self.events[i];
                info.passed = true;
                info.waited = info.available_at > now;

                let state = if info.waited { HeldState::Delayed } else { HeldState::Waiting };
                if !planted::is(Bug::DivisionForgets) {
                    info.held = Some(HeldRow { state, attempts: 0, due: info.available_at, operation: 0 });
                    self.held.insert(i);
                }
                self.check_passed(i);
            }

            // This position covers every commit so far.
            let seen = self.committed.len();
            self.cursors = vec![Mark { since: seen, until: seen, last_id: 0 }; shards];
        }

        // The new epoch fences late writes from the old shards' owners.
        self.epoch += 1;
        self.leases = vec![Lease { epoch: self.epoch, ..Lease::default() }; shards];
        self.closed = false;
    }
}

/// Reshards the stream up to `plan.reshards` times during the fault phase.
pub(crate) async fn reshard(shared: Arc<Shared>) {
    let reshards = shared.world().plan.reshards;
    let fault_phase_ms = shared.world().plan.fault_phase_ms;

    for _ in 0..reshards {
        let pause = between(&mut shared.world().rng, 1, fault_phase_ms);
        let shards = pick(&mut shared.world().rng, &[1, 2, 3, 4]);
        sleep(Duration::from_millis(pause)).await;

        shared.world().closed = true;
        while shared.world().is_served() {
            sleep(Duration::from_millis(50)).await;
        }

        shared.world().reshard(shards);
        shared.progress.notify_waiters();
    }
}
