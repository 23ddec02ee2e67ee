//! The model's database: log, cursor, held rows and lease. Each function is one atomic statement. The broker's outcome
//! for each event is stored here too, for checking invariants only.

use crate::{EVENTS, Outbox, Rule};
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
    Refused,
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

/// A lease epoch. State comparison considers only whether an epoch is the latest; see `State`.
pub(crate) type Epoch = u32;

#[derive(Clone, Debug)]
pub(crate) struct Database {
    /// All events in commit order. An event commits when it is first read, because an earlier commit is unobservable.
    pub(crate) log: [usize; EVENTS],
    /// The number of log entries that the cursor has passed.
    pub(crate) cursor: usize,
    pub(crate) rows: [Option<HeldState>; EVENTS],
    /// The last admin operation that changed each row. `acts` is the latest operation overall.
    pub(crate) row_acts: [i64; EVENTS],
    pub(crate) acts: i64,
    pub(crate) owner: Owner,
    pub(crate) epoch: Epoch,
    pub(crate) window: Window,
    pub(crate) broker_outcome: [BrokerOutcome; EVENTS],
}

impl Database {
    pub(crate) fn new(log: [usize; EVENTS]) -> Database {
        let (owner, broker_outcome) = (Owner::Nobody, [BrokerOutcome::Nothing; EVENTS]);
        Database {
            log,
            cursor: 0,
            rows: [None; EVENTS],
            row_acts: [0; EVENTS],
            acts: 0,
            owner,
            epoch: 0,
            window: Window::Absent,
            broker_outcome,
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

    /// The log's page from `at` to `mark`.
    pub(crate) fn read(&self, at: usize, mark: usize, outbox: &Outbox) -> LogPage<usize> {
        let events = self.log[at..mark].iter().map(|&e| outbox.events[e].clone()).collect();
        let delayed = self.log[at..mark].iter().position(|&e| outbox.is_delayed(e));
        let delays = delayed.map(|n| (u32::try_from(n).expect("pages are small"), i64::MAX)); // the model has no timers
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
            let blocks = state == HeldState::Retry || state == HeldState::Dead && outbox.policy == DeadPolicy::Block;
            if !known.contains(&outbox.events[e].held_id()) && (blocks || state == HeldState::Waiting) {
                let key = keys.entry(outbox.events[e].key()).or_default();
                let counts = key.0 == 0 || !planted::is(Bug::FirstRowDecides);
                key.0 += 1;
                key.1 |= blocks && counts;
            }
        }
        if planted::is(Bug::TroubleNotLoaded) {
            keys.clear();
        }
        let timed = self.held_rows().any(|(_, state)| is_timed(state));
        let keys = keys.into_iter().map(|(key, (rows, blocked))| (key, rows, blocked)).collect();
        Loaded { keys, next_due: timed.then_some(Duration::ZERO), acts: self.acts }
    }

    /// Returns the held events that are ready: waiting events of unblocked keys, and the one timed event named by
    /// `due`.
    pub(crate) fn held(&self, query: &HeldQuery, due: Option<usize>, outbox: &Outbox) -> HeldPage {
        let mut page = HeldPage::default();
        for (e, state) in self.held_rows() {
            let event = outbox.events[e].clone();
            if query.skip.contains(&event.held_id()) {
                continue;
            }
            let open = state == HeldState::Waiting && query.open.contains(&event.key());
            if (open || is_timed(state) && due == Some(e)) && page.events.len() < query.limit.events_max {
                page.events.push(HeldEvent {
                    event,
                    attempts: 0,
                    failing: Duration::ZERO,
                    letter: None,
                    state,
                    act: self.row_acts[e],
                });
            } else if is_timed(state) {
                page.next_due = Some(Duration::ZERO);
            }
        }
        page
    }

    /// Persists the changes of a settle, fenced by the epoch. Returns `false` without writing if the lease is lost.
    pub(crate) fn record(&mut self, relay: usize, epoch: Epoch, changes: &Changes<usize>) -> Result<bool, Rule> {
        if epoch != self.epoch {
            let by_owner = planted::is(Bug::FenceByOwner) && self.owner == Owner::Relay(relay);
            return if by_owner || planted::is(Bug::SettleNotFenced) { Err(Rule::Fence) } else { Ok(false) };
        }
        for change in &changes.held {
            let e = index(change.event.id());
            let acted = self.rows[e].is_some() && self.row_acts[e] != change.act;
            if acted && change.state != HeldState::Done && !planted::is(Bug::ActOverwritten) {
                continue; // the admin operation takes precedence
            }
            self.row_acts[e] = change.act;
            match change.state {
                HeldState::Done if self.broker_outcome[e] != BrokerOutcome::Accepted => return Err(Rule::Lost(e)),
                HeldState::Dead if self.broker_outcome[e] == BrokerOutcome::Nothing => return Err(Rule::Lost(e)),
                HeldState::Retry | HeldState::Waiting | HeldState::Delayed if self.is_decided(e) => {
                    return Err(Rule::Once(e));
                }
                state => self.rows[e] = Some(state),
            }
        }
        let Some(mark) = changes.mark else { return Ok(true) };
        if mark < self.cursor {
            return Err(Rule::Back);
        }
        let passed = std::mem::replace(&mut self.cursor, mark)..mark;
        let lost = |&e: &usize| self.broker_outcome[e] != BrokerOutcome::Accepted && self.rows[e].is_none();
        self.log[passed].iter().copied().find(lost).map_or(Ok(true), |e| Err(Rule::Lost(e)))
    }

    /// The admin operation that retries all failed and dead events of a key.
    pub(crate) fn retry(&mut self, failed: usize, outbox: &Outbox) {
        self.acts += 1;
        for e in (0..EVENTS).filter(|&e| outbox.same_key(e, failed)) {
            if matches!(self.rows[e], Some(HeldState::Dead | HeldState::Retry)) {
                (self.rows[e], self.row_acts[e]) = (Some(HeldState::Waiting), self.acts);
            }
        }
    }

    /// The admin operation that discards an event, so that its key continues without it.
    pub(crate) fn discard(&mut self, e: usize) {
        self.acts += 1;
        (self.rows[e], self.row_acts[e]) = (Some(HeldState::Discarded), self.acts);
        self.broker_outcome[e] = self.broker_outcome[e].max(BrokerOutcome::Refused);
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
    pub(crate) fn is_decided(&self, e: usize) -> bool {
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
