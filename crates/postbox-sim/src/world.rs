//! The shared state of a run, including the simulated database: an outbox whose transactions commit out of id order,
//! cursors, held rows, leases with epochs, and a drifting clock. Each database function is one atomic statement.
//!
//! A key stands for an aggregate. Events are addressed by their index in [`World::events`], usually named `i`. An
//! instance is the number of one relay process. Times are milliseconds since the start of the run.
//!
//! `planted::is` is false except in tests that switch on a deliberate bug. The `check_` methods assert the invariants.

use crate::check::{Trace, Violation};
use crate::plan::{Plan, chance};
use crate::{Kind, Stats};
use postbox_engine::planted::{self, Bug};
use postbox_engine::{
    Changes, Crashes, DeadPolicy, Event, HeldChange, HeldEvent, HeldId, HeldPage, HeldQuery, HeldState, Loaded,
    LogPage, Rng, SourceError,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The world, and the notifications that tasks wait on.
pub(crate) struct Shared {
    world: Mutex<World>,
    pub(crate) committed: Notify,
    /// A statement has run.
    pub(crate) progress: Notify,
    /// The fault phase has ended.
    pub(crate) recovery: Notify,
}

impl Shared {
    pub(crate) fn new(world: World) -> Arc<Shared> {
        Arc::new(Shared {
            world: Mutex::new(world),
            committed: Notify::new(),
            progress: Notify::new(),
            recovery: Notify::new(),
        })
    }

    /// Locks the world. Never hold the guard across an await.
    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A log position. It covers all commits before index `since`, and the ids up to `last_id` in commits `since..until`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mark {
    pub(crate) since: usize,
    pub(crate) until: usize,
    pub(crate) last_id: i64,
}

/// A shard number and the shard count, as known to one relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shard {
    pub(crate) number: usize,
    pub(crate) of: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    pub(crate) owner: Option<u64>,
    pub(crate) epoch: u64,
    /// The expiry time on the database clock.
    pub(crate) until: u64,
    /// The expiry time before another relay shortened it. Only for statistics.
    pub(crate) renewed_until: u64,
    /// The end of the holder's send window, if it has stored one.
    pub(crate) window_until: Option<u64>,
    pub(crate) crashes: Crashes,
    /// The owner's only in-flight event, during poison isolation.
    pub(crate) isolated: Option<HeldId>,
    /// Whether the owner last reported the sink as unavailable.
    pub(crate) is_sink_down: bool,
}

impl Lease {
    /// The crash counters after the owner exits without releasing the lease. `relays` counts consecutive crashes, and
    /// `alone` those with only `suspect` in flight. No event is blamed while the sink is down.
    fn crashed(&self) -> Crashes {
        let Crashes { relays, suspect, alone } = self.crashes;
        match self.isolated.filter(|_| !self.is_sink_down) {
            Some(isolated) if suspect == Some(isolated) => Crashes { relays: relays + 1, suspect, alone: alone + 1 },
            Some(isolated) => Crashes { relays: relays + 1, suspect: Some(isolated), alone: 1 },
            None => Crashes { relays: relays + 1, suspect, alone },
        }
    }
}

/// What a relay gets when it acquires a lease.
pub(crate) struct Grant {
    pub(crate) ttl: Duration,
    pub(crate) epoch: u64,
    pub(crate) cursor: Mark,
    pub(crate) crashes: Crashes,
}

/// How an event behaves when a relay handles it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    Good,
    /// The broker always rejects the event.
    Poison,
    /// The broker fails the event this many times.
    Flaky(u32),
    /// The event's headers are not a JSON object.
    Unroutable,
    /// A route ignores the event.
    Ignored,
    /// Sending the event crashes the relay.
    Killer,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldRow {
    pub(crate) state: HeldState,
    pub(crate) attempts: u32,
    pub(crate) due: u64,
    /// The id of the last admin operation that changed the row, or 0.
    pub(crate) operation: i64,
}

/// A point in the trace, and the lease epoch at that point.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EpochStep {
    pub(crate) epoch: u64,
    pub(crate) step: u64,
}

/// A retry-after from the broker. It binds only the lease term that received it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryAfter {
    pub(crate) epoch: u64,
    /// On the relays' clock.
    pub(crate) until: u64,
}

/// The database's and the broker's state for one event. A replayed event is a separate entry under a new key, so the
/// same invariants apply to replays.
#[derive(Debug)]
pub(crate) struct EventState {
    pub(crate) event: Event,
    pub(crate) key: usize,
    /// The position in its key's commit order, or `None` for a delayed event (see [`KeyState::delayed`]).
    pub(crate) position: Option<usize>,
    pub(crate) committed: bool,
    /// Zero unless the event is delayed.
    pub(crate) available_at: u64,
    /// Whether `available_at` was in the future when the event was last read.
    pub(crate) waited: bool,
    pub(crate) kind: EventKind,
    /// The cursor has passed it.
    pub(crate) passed: bool,
    pub(crate) held: Option<HeldRow>,
    /// The delivery count. `first_at` and `last_at` are the global sequence numbers of the first and last delivery.
    pub(crate) deliveries: u64,
    pub(crate) first_at: u64,
    pub(crate) last_at: u64,
    /// Retryable errors that the broker returned for this event.
    pub(crate) failures: u32,
    pub(crate) rejected: bool,
    /// When the event last became dead.
    pub(crate) dead_at: u64,
    /// Relay crashes while this event was the only one in flight.
    pub(crate) killed: u32,
    /// Whether the event failed without also failing the later in-flight events of its key.
    pub(crate) failed_alone: bool,
    /// The step of its last send.
    pub(crate) sent_at: u64,
    /// The last send that a relay saw acknowledged.
    pub(crate) acknowledged: Option<EpochStep>,
    pub(crate) not_before: Option<RetryAfter>,
}

impl EventState {
    /// Whether the event reached the broker or is ignored by a route.
    pub(crate) fn delivered(&self) -> bool {
        self.deliveries > 0 || self.kind == EventKind::Ignored
    }

    pub(crate) fn published(&self) -> bool {
        self.held.map_or(self.passed, |row| row.state == HeldState::Done)
    }

    pub(crate) fn dead(&self) -> bool {
        self.held.is_some_and(|row| row.state == HeldState::Dead)
    }

    pub(crate) fn discarded(&self) -> bool {
        self.held.is_some_and(|row| row.state == HeldState::Discarded)
    }

    /// Whether an admin operation has touched the event.
    pub(crate) fn has_admin_operation(&self) -> bool {
        self.held.is_some_and(|row| row.operation > 0)
    }
}

/// The order of one key.
#[derive(Debug, Default)]
pub(crate) struct KeyState {
    /// Events in commit order.
    pub(crate) order: Vec<usize>,
    /// Delayed events in commit order. They are ordered only among themselves; see `check_delayed`.
    pub(crate) delayed: Vec<usize>,
    /// The position of the first event in `order` that later events must still wait for.
    pub(crate) expected: usize,
    /// The last unsuccessful send.
    pub(crate) last_failure: EpochStep,
    /// The process that has a message of it in flight, for sinks that do not keep order.
    pub(crate) in_flight: Option<u64>,
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) rng: Rng,
    pub(crate) began: Instant,
    pub(crate) fault_phase: bool,
    /// When the last delayed call of the fault phase arrives or times out.
    pub(crate) late_until: Instant,
    pub(crate) events: Vec<EventState>,
    /// The index of each event in `events`.
    indexes: BTreeMap<HeldId, usize>,
    last_id: i64,
    pub(crate) keys: Vec<KeyState>,
    /// Events in commit order.
    pub(crate) committed: Vec<usize>,
    /// Cursors and leases are indexed by shard.
    pub(crate) cursors: Vec<Mark>,
    pub(crate) leases: Vec<Lease>,
    /// The latest epoch issued for any shard.
    pub(crate) epoch: u64,
    /// Set during a reshard, when no lease can be acquired.
    pub(crate) closed: bool,
    /// When each relay's group membership expires, on the database clock.
    pub(crate) relays: BTreeMap<u64, u64>,
    /// The processes whose connections appear to be closed.
    pub(crate) disconnected: BTreeSet<u64>,
    /// The one among them that has not crashed.
    pub(crate) misjudged: Option<u64>,
    pub(crate) held: BTreeSet<usize>,
    /// The id of the latest admin operation.
    pub(crate) last_operation: i64,
    pub(crate) deliveries: u64,
    pub(crate) stats: Stats,
    pub(crate) trace: Trace,
    pub(crate) violation: Option<Violation>,
}

impl World {
    pub(crate) fn new(plan: Plan, rng: Rng) -> World {
        let keys = (0..plan.keys).map(|_| KeyState::default()).collect();
        let shards = plan.shards;
        World {
            plan,
            rng,
            began: Instant::now(),
            fault_phase: true,
            late_until: Instant::now(),
            events: Vec::new(),
            indexes: BTreeMap::new(),
            last_id: 0,
            keys,
            committed: Vec::new(),
            cursors: vec![Mark::default(); shards],
            leases: vec![Lease::default(); shards],
            epoch: 0,
            closed: false,
            relays: BTreeMap::new(),
            disconnected: BTreeSet::new(),
            misjudged: None,
            held: BTreeSet::new(),
            last_operation: 0,
            deliveries: 0,
            stats: Stats::default(),
            trace: Trace::default(),
            violation: None,
        }
    }

    /// Milliseconds since the start by the relays' clock.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).expect("runs are short")
    }

    /// Milliseconds since the start by the database's clock.
    pub(crate) fn db_now(&self) -> u64 {
        self.now() * self.plan.clock / 1_000
    }

    /// Draws whether a fault with this rate occurs. The recovery phase has no faults, and draws no number.
    pub(crate) fn roll(&mut self, per_mille: u64) -> bool {
        self.fault_phase && chance(&mut self.rng, per_mille)
    }

    /// Records that a call will arrive or time out after this delay.
    pub(crate) fn expect_late_call(&mut self, after: Duration) {
        self.late_until = self.late_until.max(Instant::now() + after);
    }

    pub(crate) fn database_is_down(&self) -> bool {
        let now = self.now();
        self.fault_phase && self.plan.database_down.iter().any(|outage| outage.contains(&now))
    }

    pub(crate) fn broker_is_down(&self) -> bool {
        let now = self.now();
        self.fault_phase && self.plan.broker_down.iter().any(|outage| outage.contains(&now))
    }

    /// If a dead event halts the stream, returns when the halt began.
    pub(crate) fn halted(&self) -> Option<u64> {
        if !self.plan.halts {
            return None;
        }

        let held = self.held.iter().map(|&i| &self.events[i]);
        held.filter(|info| info.dead()).map(|info| info.dead_at).min()
    }

    /// Inserts an event into an open transaction; returns its id.
    pub(crate) fn insert(
        &mut self,
        make: impl FnOnce(i64) -> Event,
        key: usize,
        kind: EventKind,
        available_at: u64,
    ) -> i64 {
        self.last_id += 1;
        let id = self.last_id;
        self.add(make(id), key, kind, available_at);
        id
    }

    /// Where an event is in `events`.
    pub(crate) fn index(&self, event: &Event) -> usize {
        self.indexes[&event.held_id()]
    }

    /// Registers a new event and returns its index.
    pub(crate) fn add(&mut self, event: Event, key: usize, kind: EventKind, available_at: u64) -> usize {
        self.indexes.insert(event.held_id(), self.events.len());
        self.events.push(EventState {
            event,
            key,
            position: None,
            committed: false,
            available_at,
            waited: false,
            kind,
            passed: false,
            held: None,
            deliveries: 0,
            first_at: 0,
            last_at: 0,
            failures: 0,
            rejected: false,
            dead_at: 0,
            killed: 0,
            failed_alone: false,
            sent_at: 0,
            acknowledged: None,
            not_before: None,
        });
        self.events.len() - 1
    }

    /// Commits a transaction: its events become visible at once.
    pub(crate) fn commit(&mut self, ids: &[i64]) {
        for &id in ids {
            let index = self.indexes[&(id, 0)]; // 0 is the replay number of an original event
            self.committed.push(index);

            let info = &mut self.events[index];
            let key = &mut self.keys[info.key];
            info.committed = true;
            if info.available_at == 0 {
                info.position = Some(key.order.len());
                key.order.push(index);
            } else {
                key.delayed.push(index);
            }

            self.stats.events += 1;
            self.trace_step(Kind::Commit, 0, id.cast_unsigned(), self.events[index].key as u64);
        }
    }

    /// The shard that an event belongs to now.
    pub(crate) fn shard(&self, i: usize) -> usize {
        shard_of(&self.events[i].event, self.leases.len())
    }

    /// The lease of the shard that an event belongs to now.
    pub(crate) fn lease(&self, i: usize) -> &Lease {
        &self.leases[self.shard(i)]
    }

    /// Acquires a shard's lease, or returns the time to wait if it is unavailable. `own_epoch` is the last epoch that the
    /// calling log acquired. Another log of the same process may have acquired a later one.
    pub(crate) fn acquire(&mut self, instance: u64, shard: Shard, own_epoch: Option<u64>) -> Result<Grant, Duration> {
        let now = self.db_now();
        if self.closed || shard.of != self.leases.len() {
            return Err(Duration::from_millis(100));
        }

        // If the holder appears to be disconnected, its lease now expires with its send window.
        self.shorten_lease(shard, instance);
        let lease = &self.leases[shard.number];
        let has_other_owner = lease.owner.is_some_and(|owner| owner != instance);
        let held = lease.owner.is_some() && own_epoch != Some(lease.epoch);
        if held && now < lease.until && !planted::is(Bug::LeaseTakenEarly) {
            return Err(Duration::from_millis(lease.until - now));
        }

        if has_other_owner && now < lease.renewed_until {
            self.stats.early_takeovers += 1;
            self.stats.mistaken_takeovers += u64::from(lease.owner == self.misjudged);
        }

        let ttl = self.plan.lease;
        self.epoch += 1;
        let until = now + millis(ttl);
        let crashes = if has_other_owner { lease.crashed() } else { lease.crashes };
        let taken = Lease { owner: Some(instance), epoch: self.epoch, until, ..Lease::default() };
        self.leases[shard.number] = Lease { crashes, ..taken };
        self.trace_step(Kind::Acquire, instance, self.epoch, shard.number as u64);

        Ok(Grant { ttl, epoch: self.epoch, cursor: self.cursors[shard.number], crashes })
    }

    /// Implements `Log::suspect` and persists the sink's availability. `None` resets the crash counters.
    pub(crate) fn suspect(
        &mut self,
        shard: Shard,
        epoch: u64,
        isolated: Option<HeldId>,
        is_sink_down: bool,
    ) -> Result<(), SourceError> {
        let lease = self.leases.get_mut(shard.number).filter(|lease| lease.epoch == epoch);
        let lease = lease.ok_or_else(SourceError::lease_lost)?;

        if isolated.is_none() {
            lease.crashes = Crashes::default();
        }
        lease.isolated = isolated;
        lease.is_sink_down = is_sink_down;
        Ok(())
    }

    /// Extends the lease. Returns its duration and the id of the latest admin operation.
    pub(crate) fn renew(
        &mut self,
        instance: u64,
        shard: Shard,
        epoch: u64,
        is_sink_down: bool,
    ) -> Result<(Duration, i64), SourceError> {
        let until = self.db_now() + millis(self.plan.lease);
        let lease = self.leases.get_mut(shard.number).filter(|l| l.epoch == epoch && l.owner == Some(instance));
        let lease = lease.ok_or_else(SourceError::lease_lost)?;

        lease.until = until;
        lease.renewed_until = until;
        lease.is_sink_down = is_sink_down;
        self.trace_step(Kind::Renew, instance, epoch, until);
        Ok((self.plan.lease, self.last_operation))
    }

    pub(crate) fn release(&mut self, instance: u64, shard: Shard, epoch: u64) {
        let fenced = |lease: &&mut Lease| lease.epoch == epoch || planted::is(Bug::ReleaseNotFenced);
        if let Some(lease) = self.leases.get_mut(shard.number).filter(fenced) {
            lease.owner = None;
            self.trace_step(Kind::Release, instance, epoch, 0);
        }
    }

    /// Returns the page after `at`, with its end position, or `None` if there are no new commits.
    pub(crate) fn read(&mut self, at: Mark, shard: Shard, limit: usize) -> Option<LogPage<Mark>> {
        let Mark { since, mut until, last_id } = at;
        // The range of commits stays fixed until all its pages are read, because a newer commit may have a lower id.
        if until <= since {
            until = self.committed.len();
        }
        if until == since {
            return None;
        }

        let wanted = |&i: &usize| {
            let event = &self.events[i].event;
            event.id() > last_id && shard_of(event, shard.of) == shard.number
        };
        let mut window: Vec<usize> = self.committed[since..until].iter().copied().filter(wanted).collect();
        window.sort_unstable();
        if window.is_empty() {
            return Some(LogPage { events: vec![], delays: vec![], mark: Mark { since: until, until, last_id: 0 } });
        }

        let page_size = limit.min(self.plan.page_max).max(1);
        let page = &window[..window.len().min(page_size)];
        let mark = match page.last() {
            Some(&last) if page.len() < window.len() => Mark { since, until, last_id: self.events[last].event.id() },
            _ => Mark { since: until, until, last_id: 0 },
        };
        let page = if planted::is(Bug::PageSkipsEvent) && last_id > 0 { &page[1..] } else { page };

        let now = self.db_now();
        let mut events = Vec::with_capacity(page.len());
        let mut delays = Vec::new();
        for (n, &i) in page.iter().enumerate() {
            let info = &mut self.events[i];
            info.waited = info.available_at > now;
            if info.waited {
                delays.push((u32::try_from(n).expect("pages are small"), micros(info.available_at)));
            }
            events.push(info.event.clone());
        }

        Some(LogPage { events, delays, mark })
    }

    /// Counts each key's waiting and blocking rows, except those in `known`, and reports whether any of them blocks the key.
    pub(crate) fn load(&self, shard: Shard, known: &[HeldId]) -> Loaded {
        let mut keys: BTreeMap<u64, (u32, bool)> = BTreeMap::new();
        let mut next_due: Option<u64> = None;

        for &i in self.held.iter().filter(|&&i| self.shard(i) == shard.number) {
            let info = &self.events[i];
            let row = info.held.expect("the index holds held rows only");
            let blocks = match row.state {
                HeldState::Retry => true,
                HeldState::Dead => self.plan.policy == DeadPolicy::Block,
                _ => false,
            };
            if !known.contains(&info.event.held_id()) && (blocks || row.state == HeldState::Waiting) {
                let (rows, is_blocked) = keys.entry(info.event.key()).or_default();
                let is_considered = *rows == 0 || !planted::is(Bug::FirstRowDecides);
                *rows += 1;
                *is_blocked |= blocks && is_considered;
            }

            if matches!(row.state, HeldState::Retry | HeldState::Delayed | HeldState::Replay) {
                next_due = Some(next_due.map_or(row.due, |due| due.min(row.due)));
            }
        }

        if planted::is(Bug::TroubleNotLoaded) {
            keys.clear();
        }
        let keys = keys.into_iter().map(|(key, (rows, blocked))| (key, rows, blocked)).collect();
        let next_due = next_due.map(|due| Duration::from_millis(due.saturating_sub(self.db_now())));
        Loaded { keys, next_due, acts: self.last_operation }
    }

    /// Returns the held events that are ready to send: those that are due, and the waiting ones of the keys in `query.open`.
    pub(crate) fn held(&self, shard: Shard, query: &HeldQuery) -> HeldPage {
        let now = self.db_now();
        let limit = query.limit;
        let mut page = HeldPage::default();
        let mut ready = Vec::new();
        let mut bytes = 0;
        let mut next_due: Option<u64> = None;

        for &i in &self.held {
            let info = &self.events[i];
            let row = info.held.expect("the index holds held rows only");
            let has_due_time = matches!(row.state, HeldState::Retry | HeldState::Delayed | HeldState::Replay);
            let is_unblocked = row.state == HeldState::Waiting && query.open.contains(&info.event.key());
            let wanted = (has_due_time || is_unblocked) && self.shard(i) == shard.number;
            if !wanted || query.skip.contains(&info.event.held_id()) {
                continue;
            }

            let size = info.event.bytes();
            let fits = ready.is_empty() || bytes + size <= limit.bytes_max;
            let is_ready = is_unblocked || (has_due_time && row.due <= now);
            if ready.len() < limit.events_max && fits && is_ready {
                bytes += size;
                let held = HeldEvent {
                    event: info.event.clone(),
                    attempts: row.attempts,
                    failing: Duration::ZERO,
                    letter: None,
                    state: row.state,
                    act: row.operation,
                };
                ready.push((micros(row.due), held));
            } else if has_due_time {
                next_due = Some(next_due.map_or(row.due, |due| due.min(row.due)));
            }
        }

        // `in_turn` puts delayed events first, by due time. `due_until` must end before any due row that did not fit.
        page.events = HeldEvent::in_turn(ready);
        page.next_due = next_due.map(|due| Duration::from_millis(due.saturating_sub(now)));
        page.due_until = next_due.filter(|due| *due <= now).map_or(micros(now), |due| micros(due) - 1);
        page
    }

    /// Persists the changes of a settle, fenced by the epoch.
    pub(crate) fn record(
        &mut self,
        instance: u64,
        shard: Shard,
        epoch: u64,
        changes: &Changes<Mark>,
    ) -> Result<(), SourceError> {
        let lease = self.leases.get(shard.number).cloned().unwrap_or_default();
        let by_owner = planted::is(Bug::FenceByOwner) && lease.owner == Some(instance);
        if lease.epoch != epoch && !by_owner && !planted::is(Bug::SettleNotFenced) {
            self.trace_step(Kind::Fenced, instance, epoch, lease.epoch);
            return Err(SourceError::lease_lost());
        }

        self.check_fence(epoch, lease.epoch);
        self.trace_step(Kind::Record, instance, changes.events.into(), changes.held.len() as u64);
        for change in &changes.held {
            self.hold(instance, change);
        }

        if let Some(mark) = changes.mark {
            self.advance_cursor(shard, mark, changes);
        }
        Ok(())
    }

    /// Moves the shard's cursor to `mark`, and checks each event that it passes.
    fn advance_cursor(&mut self, shard: Shard, mark: Mark, changes: &Changes<Mark>) {
        self.check_forward(self.cursors[shard.number], mark);

        let mut passed = 0;
        let mut id_max: i64 = 0;
        let old = std::mem::replace(&mut self.cursors[shard.number], mark);
        for at in old.since..mark.until.max(mark.since) {
            let i = self.committed[at];
            if self.events[i].passed || self.shard(i) != shard.number {
                continue;
            }
            let id = self.events[i].event.id();
            if at < mark.since || id <= mark.last_id {
                self.events[i].passed = true;
                passed += 1;
                id_max = id_max.max(id);
                self.check_passed(i);
            }
        }

        // A repeated write of the same mark passes no event, so its counts would not match.
        if old != mark {
            self.check_counts(changes, passed, id_max);
        }
    }

    /// Writes a held row. An admin operation that the relay has not seen takes precedence, unless the event is published.
    fn hold(&mut self, instance: u64, change: &HeldChange) {
        let i = self.index(&change.event);
        let delayed = change.state == HeldState::Delayed && !planted::is(Bug::DelayIgnored);
        let due = if delayed { self.events[i].available_at } else { self.db_now() + millis(change.due) };

        let is_stale = self.events[i].held.is_some_and(|row| row.operation != change.act);
        if is_stale && change.state != HeldState::Done && !planted::is(Bug::ActOverwritten) {
            self.events[i].not_before = None; // an admin retry overrides the broker's retry-after
            return;
        }

        self.trace_step(Kind::Hold, instance, change.event.id().cast_unsigned(), change.state as u64);
        self.check_held(i, change);
        if change.state == HeldState::Dead {
            self.events[i].dead_at = self.now();
        }

        self.events[i].held =
            Some(HeldRow { state: change.state, attempts: change.attempts, due, operation: change.act });
        if change.state == HeldState::Done {
            self.held.remove(&i);
        } else {
            self.held.insert(i);
        }
    }
}

fn micros(millis: u64) -> i64 {
    i64::try_from(millis * 1_000).expect("runs are short")
}

pub(crate) fn millis(duration: Duration) -> u64 {
    // Round up, so that a "not before" deadline is never shortened.
    u64::try_from(duration.as_micros().div_ceil(1_000)).expect("runs are short")
}

/// As with the real log, all events of a key have one shard.
fn shard_of(event: &Event, shards: usize) -> usize {
    usize::try_from(event.key() >> 40).expect("24 bits") % shards
}
