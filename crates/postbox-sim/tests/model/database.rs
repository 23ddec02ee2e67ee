//! The model's database: log, cursor, held rows and lease. Each function is one atomic statement. The broker's outcome
//! for each event is stored here too, for checking invariants only.
//!
//! `e` is an event's index, and a *key* stands for its aggregate. A *held row* tracks an event that cannot be published yet,
//! so that the cursor (the saved position in the outbox) can pass it. The *epoch* is the lease's fencing token, and the *send
//! window* is the time in which its holder may send. `planted::is` is false except in tests that switch on a deliberate bug.

use crate::{EVENTS, Outbox, Violation};
use postbox_engine::planted::{self, Bug};
use postbox_engine::{Changes, DeadPolicy, HeldEvent, HeldId, HeldPage, HeldQuery, HeldState, Loaded, LogPage};
use postbox_sim::TakeoverBug;
use std::collections::BTreeMap;
use std::time::Duration;

/// Who has the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Owner {
    /// The lease is free or expired.
    Nobody,
    Relay(usize),
    /// The owner's process has exited.
    Gone,
}

/// The broker's outcome for an event so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum BrokerOutcome {
    Nothing,
    /// Permanently rejected. The event may become dead, and its key may continue without it.
    Rejected,
    Accepted,
}

/// The send window on the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Window {
    /// The holder has stored no window, so its lease must expire.
    Absent,
    Open,
    Ended,
}

/// A lease epoch. When the model checker compares two states, it considers only whether an epoch is the latest.
pub(crate) type Epoch = u32;

#[derive(Clone, Debug)]
pub(crate) struct Database {
    /// All events in commit order. An event commits when it is first read, because an earlier commit is unobservable.
    pub(crate) log: [usize; EVENTS],
    /// The number of log entries that the cursor has passed.
    pub(crate) cursor: usize,
    /// Each event's held row, if it has one.
    pub(crate) rows: [Option<HeldState>; EVENTS],
    /// The id of the last admin operation that changed each row, or 0.
    pub(crate) row_operations: [i64; EVENTS],
    /// The id of the latest admin operation.
    pub(crate) last_operation: i64,
    pub(crate) owner: Owner,
    pub(crate) epoch: Epoch,
    pub(crate) window: Window,
    pub(crate) broker_outcome: [BrokerOutcome; EVENTS],
}

impl Database {
    pub(crate) fn new(log: [usize; EVENTS]) -> Database {
        Database {
            log,
            cursor: 0,
            rows: [None; EVENTS],
            row_operations: [0; EVENTS],
            last_operation: 0,
            owner: Owner::Nobody,
            epoch: 0,
            window: Window::Absent,
            broker_outcome: [BrokerOutcome::Nothing; EVENTS],
        }
    }

    /// Whether a relay would get the lease now.
    pub(crate) fn gives_lease(&self, relay: usize) -> bool {
        self.owner == Owner::Nobody || self.owner == Owner::Relay(relay) || planted::is(Bug::LeaseTakenEarly)
    }

    /// Whether another relay would get the lease early. Any holder may appear to be disconnected at any time.
    pub(crate) fn gives_lease_early(&self, bug: Option<TakeoverBug>) -> bool {
        match self.window {
            Window::Absent => bug == Some(TakeoverBug::NoWindowNeeded),
            Window::Open => bug == Some(TakeoverBug::WindowNotAwaited),
            Window::Ended => true,
        }
    }

    /// Gives a relay the lease, under a new epoch.
    pub(crate) fn acquire(&mut self, relay: usize) -> Epoch {
        self.owner = Owner::Relay(relay);
        self.window = Window::Absent;
        self.epoch += 1;
        self.epoch
    }

    pub(crate) fn release(&mut self, epoch: Epoch) {
        if self.epoch == epoch || planted::is(Bug::ReleaseNotFenced) {
            self.owner = Owner::Nobody;
        }
    }

    /// The log's page from the position `at` to `mark`, which is the cursor's position after the page.
    pub(crate) fn read(&self, at: usize, mark: usize, outbox: &Outbox) -> LogPage<usize> {
        let events = self.log[at..mark].iter().map(|&e| outbox.events[e].clone()).collect();
        let delayed = self.log[at..mark].iter().position(|&e| outbox.is_delayed(e));
        // The model has no clock, so the due time never arrives. The argument `due` of `held` releases the event instead.
        let delays = delayed.map(|n| (u32::try_from(n).expect("pages are small"), i64::MAX));
        LogPage { events, delays: delays.into_iter().collect(), mark }
    }

    /// The held rows that are neither done nor discarded, in id order.
    pub(crate) fn held_rows(&self) -> impl Iterator<Item = (usize, HeldState)> {
        let rows = self.rows.iter().enumerate().filter_map(|(e, row)| Some((e, (*row)?)));
        rows.filter(|(_, state)| !matches!(state, HeldState::Done | HeldState::Discarded))
    }

    /// Summarizes the held rows by key, excluding those in `known`.
    pub(crate) fn load(&self, known: &[HeldId], outbox: &Outbox) -> Loaded {
        let mut keys: BTreeMap<u64, (u32, bool)> = BTreeMap::new();
        for (e, state) in self.held_rows() {
            let blocks = state == HeldState::Retry || (state == HeldState::Dead && outbox.policy == DeadPolicy::Block);
            if !known.contains(&outbox.events[e].held_id()) && (blocks || state == HeldState::Waiting) {
                let (rows, is_blocked) = keys.entry(outbox.events[e].key()).or_default();
                // Any row can block its key, because a delayed event may wait behind a failed one with a higher id.
                let is_considered = *rows == 0 || !planted::is(Bug::FirstRowDecides);
                *rows += 1;
                *is_blocked |= blocks && is_considered;
            }
        }
        // With this bug, a new lease term does not learn which keys are blocked.
        if planted::is(Bug::TroubleNotLoaded) {
            keys.clear();
        }

        // Without a clock, a timed row may be due at any moment.
        let timed = self.held_rows().any(|(_, state)| is_timed(state));
        let keys = keys.into_iter().map(|(key, (rows, blocked))| (key, rows, blocked)).collect();
        Loaded { keys, next_due: timed.then_some(Duration::ZERO), acts: self.last_operation }
    }

    /// Returns the held events that are ready: waiting events of unblocked keys, and the one timed event named by
    /// `due`.
    pub(crate) fn held(&self, query: &HeldQuery, due: Option<usize>, outbox: &Outbox) -> HeldPage {
        let mut page = HeldPage::default();
        for (e, state) in self.held_rows() {
            let event = outbox.events[e].clone();
            // `skip` has the rows that the relay has already claimed, and `open` the keys whose waiting events it may send.
            if query.skip.contains(&event.held_id()) {
                continue;
            }

            let is_unblocked = state == HeldState::Waiting && query.open.contains(&event.key());
            let is_due = is_timed(state) && due == Some(e);
            if (is_unblocked || is_due) && page.events.len() < query.limit.events_max {
                page.events.push(HeldEvent {
                    event,
                    attempts: 0,
                    failing: Duration::ZERO,
                    letter: None,
                    state,
                    act: self.row_operations[e],
                });
            } else if is_timed(state) {
                page.next_due = Some(Duration::ZERO);
            }
        }
        page
    }

    /// Persists the changes of a settle, fenced by the epoch. Returns `false` without writing if the lease is lost.
    pub(crate) fn record(&mut self, relay: usize, epoch: Epoch, changes: &Changes<usize>) -> Result<bool, Violation> {
        if epoch != self.epoch {
            // Either bug would let a former lease term write, which is itself the violation.
            let by_owner = planted::is(Bug::FenceByOwner) && self.owner == Owner::Relay(relay);
            return if by_owner || planted::is(Bug::SettleNotFenced) { Err(Violation::Fence) } else { Ok(false) };
        }

        for change in &changes.held {
            let e = index(change.event.id());
            // `act` is the row's last admin operation at the time that the relay read it. `Done` is recorded despite a
            // newer operation, because the broker already has the event.
            let is_stale = self.rows[e].is_some() && self.row_operations[e] != change.act;
            if is_stale && change.state != HeldState::Done && !planted::is(Bug::ActOverwritten) {
                continue; // the admin operation takes precedence
            }

            self.row_operations[e] = change.act;
            match change.state {
                HeldState::Done if self.broker_outcome[e] != BrokerOutcome::Accepted => return Err(Violation::Lost(e)),
                HeldState::Dead if self.broker_outcome[e] == BrokerOutcome::Nothing => return Err(Violation::Lost(e)),
                HeldState::Retry | HeldState::Waiting | HeldState::Delayed if self.is_finished(e) => {
                    return Err(Violation::Repeated(e));
                }
                state => self.rows[e] = Some(state),
            }
        }

        let Some(mark) = changes.mark else { return Ok(true) };
        if mark < self.cursor {
            return Err(Violation::CursorBackwards);
        }

        // The cursor may pass an event only if the broker has accepted it or a held row tracks it.
        let passed = self.cursor..mark;
        self.cursor = mark;
        let lost = |&e: &usize| self.broker_outcome[e] != BrokerOutcome::Accepted && self.rows[e].is_none();
        self.log[passed].iter().copied().find(lost).map_or(Ok(true), |e| Err(Violation::Lost(e)))
    }

    /// The admin operation that retries all failed and dead events of a key.
    pub(crate) fn retry(&mut self, failed: usize, outbox: &Outbox) {
        self.last_operation += 1;
        for e in (0..EVENTS).filter(|&e| outbox.same_key(e, failed)) {
            if matches!(self.rows[e], Some(HeldState::Dead | HeldState::Retry)) {
                self.rows[e] = Some(HeldState::Waiting);
                self.row_operations[e] = self.last_operation;
            }
        }
    }

    /// The admin operation that discards an event, so that its key continues without it.
    pub(crate) fn discard(&mut self, e: usize) {
        self.last_operation += 1;
        self.rows[e] = Some(HeldState::Discarded);
        self.row_operations[e] = self.last_operation;
        // The order check lets later events pass a rejected one, so a discard counts as that. `max` keeps an `Accepted`.
        self.broker_outcome[e] = self.broker_outcome[e].max(BrokerOutcome::Rejected);
    }

    pub(crate) fn is_passed(&self, e: usize) -> bool {
        self.log[..self.cursor].contains(&e)
    }

    pub(crate) fn is_dead(&self, e: usize) -> bool {
        self.rows[e] == Some(HeldState::Dead)
    }

    pub(crate) fn is_discarded(&self, e: usize) -> bool {
        self.rows[e] == Some(HeldState::Discarded)
    }

    /// Whether the event is published, dead or discarded.
    pub(crate) fn is_finished(&self, e: usize) -> bool {
        use HeldState::{Dead, Discarded, Done};
        self.rows[e].map_or(self.is_passed(e), |state| matches!(state, Done | Dead | Discarded))
    }
}

/// Whether a held row in this state has a due time.
pub(crate) fn is_timed(state: HeldState) -> bool {
    matches!(state, HeldState::Retry | HeldState::Delayed)
}

/// Converts a one-based outbox id to an index.
pub(crate) fn index(id: i64) -> usize {
    usize::try_from(id - 1).expect("ids count from one")
}
