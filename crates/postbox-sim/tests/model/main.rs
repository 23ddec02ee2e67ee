//! An exhaustive model check of leasing, claiming, sending, settling and takeover, over every interleaving of two
//! relays and three events. It uses the engine's real `Lanes`, `Backlog` and `Retry`.
//!
//! docs/internals/model.md describes the model and its invariants. Throughout, `e` is an event's index and `r` a relay's.
//!
//! A *key* stands for an aggregate, and `a2` is the second event of key `a`. A *held* event is stored as unpublished, so that
//! the *cursor*, the saved position in the outbox, can pass it. A *planted* bug is a deliberate one that the check must find.

mod database;
mod lease_term;
mod mix;
mod planted_bugs;
mod steps;
mod trace;

use mix::Mix;
use postbox_engine::planted::{self, Bug};
use postbox_engine::{DeadPolicy, Event, EventParts};
use postbox_sim::TakeoverBug;
use stateright::{Checker, Model, Property};
use std::collections::HashSet;
use std::sync::{LazyLock, Mutex};
use steps::{State, Step};
use tokio::time::Instant;

pub(crate) const EVENTS: usize = 3;

/// The name of the checker's only property.
const PROPERTY: &str = "the rules hold";

/// A fixed instant for engine calls that need one. The model has no clock.
pub(crate) static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);

/// An invariant violation and the affected event. Each variant is triggered by at least one planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Violation {
    /// The event is recorded as published or dead, but the broker neither accepted nor rejected it.
    Lost(usize),
    /// The event is sent while an earlier event of its key is neither delivered nor rejected.
    Order(usize),
    /// The event is sent by a relay that does not hold the lease.
    Lease(usize),
    /// A finished event is sent or held again.
    Repeated(usize),
    /// The event is sent before it is due.
    Early(usize),
    /// The cursor moves backwards.
    CursorBackwards,
    /// A settle of an earlier epoch is recorded.
    Fence,
    /// An event never becomes published or dead, although the faults have stopped.
    Stuck,
}

/// An outbox with three events, and how its stream is set up.
pub(crate) struct Outbox {
    pub(crate) events: Vec<Event>,
    pub(crate) setup: Setup,
    /// The sink keeps the order of a key, so several of its events may be in flight.
    pub(crate) pipelined: bool,
    pub(crate) policy: DeadPolicy,
    bug: Option<Bug>,
    pub(crate) takeover_bug: Option<TakeoverBug>,
    /// Hashes of states that are known to settle all events once the faults stop.
    known_to_settle: Mutex<HashSet<u64>>,
}

/// The key of each event, and which event is delayed, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Setup {
    keys: [usize; EVENTS],
    delayed: Option<usize>,
    /// Whether one admin operation on held events may occur.
    pub(crate) has_operator: bool,
    /// Whether a relay may take the lease early.
    pub(crate) early_takeover: bool,
    /// Whether the sink queues a message, and transmits it only just before its outcome.
    pub(crate) queues: bool,
}

pub(crate) const TWO_KEYS: Setup =
    Setup { keys: [0, 0, 1], delayed: None, has_operator: false, early_takeover: false, queues: false };
pub(crate) const ONE_KEY: Setup = Setup { keys: [0, 0, 0], ..TWO_KEYS };
pub(crate) const DELAYED: Setup = Setup { delayed: Some(0), ..ONE_KEY };
pub(crate) const OPERATED: Setup = Setup { has_operator: true, ..ONE_KEY };
pub(crate) const EARLY: Setup = Setup { early_takeover: true, ..ONE_KEY };
pub(crate) const QUEUING: Setup = Setup { queues: true, ..EARLY };

impl Outbox {
    pub(crate) fn new(setup: Setup, policy: DeadPolicy, pipelined: bool, bug: Option<Bug>) -> Outbox {
        let event = |(id, key): (i64, &usize)| {
            let aggregate_id = &key.to_string();
            Event::new(&EventParts { id, aggregate_type: "k", aggregate_id, headers: "{}", ..Default::default() })
        };
        let events = (1..).zip(&setup.keys).map(event).collect();
        Outbox { events, setup, pipelined, policy, bug, takeover_bug: None, known_to_settle: Mutex::default() }
    }

    pub(crate) fn same_key(&self, a: usize, b: usize) -> bool {
        self.setup.keys[a] == self.setup.keys[b]
    }

    /// The events of the same key that commit before `e`.
    pub(crate) fn before(&self, e: usize) -> impl Iterator<Item = usize> {
        (0..e).filter(move |&before| self.same_key(before, e))
    }

    /// The events that must be delivered before `e`. A delayed event is not ordered relative to the others.
    pub(crate) fn earlier(&self, e: usize) -> impl Iterator<Item = usize> {
        self.before(e).filter(move |&before| !self.is_delayed(before) && !self.is_delayed(e))
    }

    pub(crate) fn is_delayed(&self, e: usize) -> bool {
        self.setup.delayed == Some(e)
    }

    /// The liveness check: whether all events settle from this state without further faults. Also returns true if the
    /// path violates a safety invariant, so that the checker reports that violation instead.
    fn settles_eventually(&self, state: &State) -> bool {
        let mut known_to_settle = self.known_to_settle.lock().expect("the mutex is poisoned");
        let mut visited = Vec::new();
        let mut current = state.clone();
        let mut hash = Mix::of(state);

        while current.violation.is_none() && !current.is_settled(self) && !known_to_settle.contains(&hash) {
            visited.push(hash);
            let mut steps = Vec::new();
            current.normal_steps(self, &mut steps);

            // Follow the first step that changes the state. A cycle or a dead end means that an event is stuck.
            let successors = steps.iter().filter_map(|step| current.after(*step, self));
            let changed = successors.map(|next| (Mix::of(&next), next)).find(|(next_hash, _)| *next_hash != hash);
            match changed {
                Some((next_hash, next)) if !visited.contains(&next_hash) => {
                    hash = next_hash;
                    current = next;
                }
                _ => return false,
            }
        }

        known_to_settle.extend(visited);
        true
    }

    /// The invariant that this state violates, if any.
    pub(crate) fn violation(&self, state: &State) -> Option<Violation> {
        planted::plant(self.bug); // planted bugs are thread-local, and the checker uses its own threads
        state.violation.or_else(|| (!self.settles_eventually(state)).then_some(Violation::Stuck))
    }

    /// Returns the shortest trace that violates an invariant, as text.
    pub(crate) fn counterexample(self) -> Option<String> {
        let checker = self.checker().spawn_bfs().join();
        let path = checker.discovery(PROPERTY)?;
        Some(trace::format_trace(checker.model(), path))
    }
}

impl Model for Outbox {
    type State = State;
    type Action = Step;

    /// One initial state for each possible commit order.
    fn init_states(&self) -> Vec<State> {
        // Events 0 and 1 share a key in every setup, so 0 commits first. Event 2 can move only if it has another key.
        let orders = [[2, 0, 1], [0, 2, 1], [0, 1, 2]];
        let in_order =
            |log: &[usize; EVENTS]| (0..EVENTS).all(|at| self.before(log[at]).all(|e| log[..at].contains(&e)));
        orders.into_iter().filter(in_order).map(State::new).collect()
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        planted::plant(self.bug);
        state.normal_steps(self, steps);
        state.fault_steps(self, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        planted::plant(self.bug);
        state.after(step, self)
    }

    fn properties(&self) -> Vec<Property<Outbox>> {
        // With a single property, the breadth-first search stops at the first violation and yields a shortest trace.
        vec![Property::always(PROPERTY, |outbox: &Outbox, state| outbox.violation(state).is_none())]
    }
}

/// Checks every reachable state; returns how many there are.
pub(crate) fn check(setup: Setup, policy: DeadPolicy, pipelined: bool) -> usize {
    let checker = Outbox::new(setup, policy, pipelined, None).checker().spawn_bfs().join();
    if let Some(path) = checker.discovery(PROPERTY) {
        panic!("{}", trace::format_trace(checker.model(), path));
    }
    checker.unique_state_count()
}

/// Each row has a description, the setup, the policy for dead events, and whether the sink is pipelined.
const CHECKS: [(&str, Setup, DeadPolicy, bool); 15] = [
    ("a1 a2 b1", TWO_KEYS, DeadPolicy::Skip, false),
    ("a1 a2 b1", TWO_KEYS, DeadPolicy::Skip, true),
    ("a1 a2 a3", ONE_KEY, DeadPolicy::Skip, false),
    ("a1 a2 a3", ONE_KEY, DeadPolicy::Skip, true),
    ("a1 a2 a3", ONE_KEY, DeadPolicy::Block, false),
    ("a1 a2 a3", ONE_KEY, DeadPolicy::Block, true),
    ("a1 a2 a3, a1 delayed", DELAYED, DeadPolicy::Skip, false),
    ("a1 a2 a3, a1 delayed", DELAYED, DeadPolicy::Skip, true),
    ("a1 a2 a3, a1 delayed", DELAYED, DeadPolicy::Block, false),
    ("a1 a2 a3, a1 delayed", DELAYED, DeadPolicy::Block, true),
    ("a1 a2 a3, one admin operation", OPERATED, DeadPolicy::Skip, false),
    ("a1 a2 a3, one admin operation", OPERATED, DeadPolicy::Block, false),
    ("a1 a2 a3, early takeover", EARLY, DeadPolicy::Skip, false),
    ("a1 a2 a3, early takeover", EARLY, DeadPolicy::Block, true),
    ("a1 a2 a3, early takeover, a sink that queues", QUEUING, DeadPolicy::Skip, true),
];

fn check_all(wanted: Setup) {
    for (events, setup, policy, pipelined) in CHECKS {
        if setup != wanted {
            continue;
        }

        let states = check(setup, policy, pipelined);
        println!("{events}, dead events {policy:?}, pipelined {pipelined}: {states} states");
        assert!(states > 1_000, "too few states for a meaningful check");
    }
}

#[test]
fn invariants_hold_with_two_keys_full_tier() {
    check_all(TWO_KEYS);
}

#[test]
fn invariants_hold_with_one_key() {
    check_all(ONE_KEY);
}

#[test]
fn invariants_hold_with_a_delayed_event_full_tier() {
    check_all(DELAYED);
}

#[test]
fn invariants_hold_with_an_admin_operation_full_tier() {
    check_all(OPERATED);
}

#[test]
fn invariants_hold_with_early_takeover_full_tier() {
    check_all(EARLY);
}

/// If a sink queues messages, it is not enough to start sends inside the send window. A queued message could still leave
/// after another relay has taken the lease.
#[test]
fn queued_sends_must_end_with_the_window_full_tier() {
    check_all(QUEUING);

    let takeover_bug = Some(TakeoverBug::SendsOutliveWindow);
    let outbox = Outbox { takeover_bug, ..Outbox::new(QUEUING, DeadPolicy::Skip, true, None) };
    let trace = outbox.counterexample().expect("the model missed it");
    assert!(trace.contains("takes the lease early") && trace.contains("does not hold the lease"), "{trace}");
}

#[test]
fn each_defect_in_early_takeover_lets_two_relays_send() {
    for bug in [TakeoverBug::WindowNotAwaited, TakeoverBug::WindowIgnored, TakeoverBug::NoWindowNeeded] {
        let outbox = Outbox { takeover_bug: Some(bug), ..Outbox::new(EARLY, DeadPolicy::Skip, false, None) };

        let trace = outbox.counterexample().unwrap_or_else(|| panic!("the model missed {bug:?}"));
        assert!(trace.contains("takes the lease early") && trace.contains("does not hold the lease"), "{trace}");
    }
}
