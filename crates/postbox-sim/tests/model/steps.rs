//! The model's state machine: the steps enabled in each state, and the state that each step produces.

use crate::database::{BrokerOutcome, Database, Epoch, Owner, Window, is_timed};
use crate::lease_term::{Answer, LeaseTerm};
use crate::mix::Mix;
use crate::{EVENTS, Outbox, Rule};
use postbox_engine::planted::{self, Bug};
use postbox_engine::{Changes, DeadPolicy, HeldState};
use postbox_sim::TakeoverBug;
use std::hash::{Hash, Hasher};

/// What happens to a pending database write when a lease term ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Write {
    /// The write, if any, takes effect without the relay seeing the response.
    Arrives,
    /// The write arrives after the lease has been acquired again.
    Late,
}

/// A transition. For a relay's steps, the first field is the relay's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Step {
    /// The relay takes the lease.
    Take(usize),
    /// The relay takes the lease before it expires. The former holder keeps running, and does not know.
    TakeEarly(usize),
    /// The relay renews its lease with a new send window, or learns that it has lost the lease.
    OpenWindow(usize),
    /// The holder's send window ends.
    EndWindow,
    /// The pending settle is persisted and the relay sees the response.
    Settle(usize),
    /// Verdicts reach the source late. Occurs only with a planted bug.
    Tell(usize),
    /// The relay claims the result of its query for held events.
    ClaimHeld(usize),
    /// The in-flight send with this index completes.
    Answer(usize, usize, Answer),
    /// The relay has drained and releases its lease.
    HandOver(usize, Write),
    /// The relay queries held events. The second field is the event that has become due.
    AskHeld(usize, Option<usize>),
    Claim(usize),
    /// The relay reads the log up to this position and claims.
    Read(usize, usize),
    /// The lease expires, for example while its owner is paused.
    TimeOut(Write),
    /// A settle gets no response, so the relay must reacquire the lease.
    Lose(usize, Write),
    /// An abandoned write takes effect within the same epoch. Occurs only with a planted bug.
    LateWrite,
    Stop(usize),
    /// The relay stops without waiting for in-flight sends.
    GiveUp(usize, Write),
    Crash(usize, Write),
    /// The relay renews its lease and notices an admin operation.
    Renew(usize),
    /// After an admin operation, the relay queries which keys have held events.
    AskLoad(usize),
    /// The relay receives the result of `AskLoad`.
    Load(usize),
    /// An operator retries the failed and dead events of this event's key.
    Retry(usize),
    /// An operator discards this event.
    Discard(usize),
}

#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) database: Database,
    pub(crate) relays: [Option<LeaseTerm>; 2],
    /// A write that was pending when its lease term ended.
    pub(crate) late: Option<(usize, Epoch, Changes<usize>)>,
    pub(crate) broken: Option<Rule>,
}

impl Hash for State {
    /// Symmetry reduction: the relays are interchangeable, and an epoch matters only as latest or stale.
    fn hash<H: Hasher>(&self, h: &mut H) {
        let State { database, relays, late, broken } = self;
        let Database { log, cursor, rows, row_acts, acts, owner, epoch, window, broker_outcome } = database;
        (log, cursor, rows, row_acts, acts, window, broken).hash(h);
        // The broker's outcome no longer matters once an event is finished.
        (0..EVENTS).filter(|&e| !database.is_decided(e)).for_each(|e| broker_outcome[e].hash(h));
        (*owner == Owner::Nobody, *owner == Owner::Gone, late.is_some()).hash(h);
        let mut each = [0, 1].map(|r| {
            if let Some(t) = relays[r].as_ref().filter(|t| t.is_superseded(database)) {
                return t.remaining_effects();
            }
            let newest = relays[r].as_ref().map(|lease_term| lease_term.epoch == *epoch);
            Mix::of(&(*owner == Owner::Relay(r), newest, &relays[r]))
        });
        each.sort_unstable();
        each.hash(h);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        Mix::of(self) == Mix::of(other)
    }
}

impl State {
    pub(crate) fn new(log: [usize; EVENTS]) -> State {
        State { database: Database::new(log), relays: [None, None], late: None, broken: None }
    }

    /// Appends the fault-free steps, in priority order.
    pub(crate) fn normal_steps(&self, outbox: &Outbox, steps: &mut Vec<Step>) {
        for (r, relay) in self.relays.iter().enumerate() {
            let Some(t) = relay else {
                steps.extend(self.database.gives_lease(r).then_some(Step::Take(r)));
                continue;
            };
            steps.extend(t.awaits_window.then_some(Step::OpenWindow(r)));
            steps.extend(t.write.is_some().then_some(Step::Settle(r)));
            if t.is_superseded(&self.database) {
                continue;
            }
            steps.extend((!t.unreported.is_empty()).then_some(Step::Tell(r)));
            steps.extend(t.found.is_some().then_some(Step::ClaimHeld(r)));
            steps.extend((0..t.flying.len()).map(|n| Step::Answer(r, n, t.answers(n, outbox)[0])));
            steps.extend(t.is_drained().then_some(Step::HandOver(r, Write::Arrives)));
            steps.extend(t.loading.is_some().then_some(Step::Load(r)));
            if t.drains || t.found.is_some() || t.loading.is_some() {
                continue;
            }
            steps.extend((t.acts < self.database.acts).then_some(Step::Renew(r)));
            if t.may_ask() && t.must_load() {
                steps.push(Step::AskLoad(r));
            } else if t.may_ask() {
                let timed = self.database.held_rows().filter(|(_, state)| is_timed(*state));
                steps.extend(timed.map(|(e, _)| Step::AskHeld(r, Some(e))));
                steps.push(Step::AskHeld(r, None));
            }
            steps.push(Step::Claim(r));
            if t.write.is_none() {
                steps.extend((t.at + 1..=EVENTS).map(|mark| Step::Read(r, mark)));
            }
        }
        // Without faults, an active relay renews its lease, so only an abandoned lease expires.
        if self.database.owner != Owner::Nobody && self.relays.iter().all(Option::is_none) {
            steps.push(Step::TimeOut(Write::Arrives));
        }
    }

    /// Appends the faults, stop signals and admin operations that can occur.
    pub(crate) fn fault_steps(&self, outbox: &Outbox, steps: &mut Vec<Step>) {
        for (r, relay) in self.relays.iter().enumerate() {
            let Some(t) = relay else {
                steps.push(Step::Stop(r));
                steps.extend((self.database.owner == Owner::Relay(r)).then_some(Step::Crash(r, Write::Arrives)));
                continue;
            };
            if t.is_superseded(&self.database) {
                for n in 0..t.flying.len() {
                    steps.extend(t.answers(n, outbox).iter().map(|answer| Step::Answer(r, n, *answer)));
                }
                steps.push(Step::GiveUp(r, Write::Arrives));
                continue;
            }
            let writes = if t.write.is_some() { &[Write::Arrives, Write::Late][..] } else { &[Write::Arrives] };
            steps.extend(writes.iter().map(|write| Step::Crash(r, *write)));
            if self.database.owner == Owner::Relay(r) {
                steps.extend(writes.iter().map(|write| Step::TimeOut(*write)));
            }
            if t.write.is_some() {
                steps.extend(writes.iter().map(|write| Step::Lose(r, *write)));
            } else {
                steps.extend([Write::Arrives, Write::Late].map(|write| Step::GiveUp(r, write)));
            }
            for n in 0..t.flying.len() {
                steps.extend(t.answers(n, outbox)[1..].iter().map(|answer| Step::Answer(r, n, *answer)));
            }
            steps.extend(t.is_drained().then_some(Step::HandOver(r, Write::Late)));
            steps.extend((!t.drains).then_some(Step::Stop(r)));
        }
        if outbox.setup.operated && self.database.acts == 0 {
            for (e, state) in self.database.held_rows() {
                steps.push(Step::Discard(e));
                steps.extend(matches!(state, HeldState::Dead | HeldState::Retry).then_some(Step::Retry(e)));
            }
        }
        if outbox.setup.early {
            self.takeover_steps(outbox, steps);
        }
        if self.late.is_some() && planted::is(Bug::WritesAfterFailure) {
            steps.push(Step::LateWrite);
        }
    }

    /// Appends the steps of early takeover. A holder that never stores a window stands for an older relay.
    fn takeover_steps(&self, outbox: &Outbox, steps: &mut Vec<Step>) {
        let db = &self.database;
        steps.extend((db.window == Window::Open).then_some(Step::EndWindow));
        for (r, relay) in self.relays.iter().enumerate() {
            match relay {
                Some(t) if t.epoch == db.epoch && db.window == Window::Absent => steps.push(Step::OpenWindow(r)),
                None if !db.gives_lease(r) && db.gives_lease_early(outbox.takeover_bug) => {
                    steps.push(Step::TakeEarly(r));
                }
                _ => {}
            }
        }
    }

    /// Returns the state after a step, or `None` if the step turns out to be disabled.
    pub(crate) fn after(&self, step: Step, outbox: &Outbox) -> Option<State> {
        let mut next = self.clone();
        match next.take(step, outbox) {
            Ok(taken) => taken.then_some(next),
            Err(rule) => {
                next.broken = Some(rule);
                Some(next)
            }
        }
    }

    fn take(&mut self, step: Step, outbox: &Outbox) -> Result<bool, Rule> {
        let db = &mut self.database;
        match step {
            Step::EndWindow => {
                db.window = Window::Ended;
                let is_ignored = outbox.takeover_bug == Some(TakeoverBug::WindowIgnored);
                let cancels = outbox.setup.queues && outbox.takeover_bug != Some(TakeoverBug::SendsOutliveWindow);
                for t in self.relays.iter_mut().flatten() {
                    t.awaits_window = !is_ignored;
                    while cancels && !t.flying.is_empty() {
                        if let Some(arrived) = t.cancel_oldest(outbox) {
                            db.broker_outcome[arrived] = BrokerOutcome::Accepted;
                        }
                    }
                }
            }
            Step::OpenWindow(r) if db.owner != Owner::Relay(r) => self.end(r, Write::Arrives)?,
            Step::OpenWindow(r) => return self.work(r, step, outbox),
            Step::Take(r) | Step::TakeEarly(r) => {
                let epoch = db.acquire(r);
                self.relays[r] = Some(LeaseTerm::new(epoch, db, outbox));
                // Any later arrival is equivalent, because fencing compares only the epoch.
                self.late_write()?;
            }
            Step::LateWrite => self.late_write()?,
            Step::Retry(e) => db.retry(e, outbox),
            Step::Discard(e) => db.discard(e),
            Step::TimeOut(write) => {
                let owner = std::mem::replace(&mut db.owner, Owner::Nobody);
                match owner {
                    Owner::Relay(r) if !planted::is(Bug::LeaseDeadlineIgnored) => self.end(r, write)?,
                    _ => {}
                }
            }
            Step::Crash(r, write) => {
                self.end(r, write)?;
                self.is_gone(r);
            }
            Step::Lose(r, write) => {
                let lease_term = self.relays[r].clone();
                self.end(r, write)?;
                if planted::is(Bug::WritesAfterFailure) {
                    self.relays[r] = lease_term;
                }
            }
            Step::HandOver(r, write) | Step::GiveUp(r, write) => {
                let t = self.relays[r].as_mut().expect("the relay has a lease term");
                t.hand_over();
                let epoch = t.epoch;
                if t.write.is_none() && write == Write::Late {
                    return Ok(false);
                }
                self.end(r, write)?;
                self.database.release(epoch);
                self.is_gone(r);
            }
            // A relay without an active term still calls release. It may own the lease after an unanswered settle, or
            // have a stale epoch.
            Step::Stop(r) if self.relays[r].is_none() => {
                let epoch = if db.owner == Owner::Relay(r) { db.epoch } else { 0 };
                db.release(epoch);
            }
            Step::Stop(r) | Step::Settle(r) | Step::Tell(r) | Step::ClaimHeld(r) | Step::Answer(r, ..) => {
                return self.work(r, step, outbox);
            }
            Step::Renew(r) | Step::AskLoad(r) | Step::Load(r) => return self.work(r, step, outbox),
            Step::AskHeld(r, _) | Step::Claim(r) | Step::Read(r, _) => return self.work(r, step, outbox),
        }
        Ok(true)
    }

    /// Applies a step within a lease term.
    fn work(&mut self, r: usize, step: Step, outbox: &Outbox) -> Result<bool, Rule> {
        let (db, t) = (&mut self.database, self.relays[r].as_mut().expect("the relay has a lease term"));
        match step {
            Step::Settle(_) => {
                let changes = t.write.as_ref().expect("a database call is pending");
                if !db.record(r, t.epoch, changes)? {
                    self.relays[r] = None;
                    return Ok(true);
                }
                t.written();
            }
            Step::Answer(_, n, answer) => {
                if outbox.setup.queues && answer != Answer::None && db.owner != Owner::Relay(r) {
                    return Err(Rule::Lease(t.flying[n].event));
                }
                let broker_outcome = &mut db.broker_outcome[t.flying[n].event];
                *broker_outcome = match answer {
                    Answer::Accepted | Answer::Lost => BrokerOutcome::Accepted,
                    Answer::Refused => BrokerOutcome::Refused.max(*broker_outcome),
                    Answer::Failed | Answer::None => *broker_outcome,
                };
                t.answer(n, answer, outbox);
            }
            Step::Read(_, mark) if !t.read(mark, db, outbox) => return Ok(false),
            Step::AskHeld(_, due) => t.ask(due, db, outbox),
            Step::Claim(_) => drop(t.claim()),
            Step::ClaimHeld(_) => t.claim_found(),
            Step::Tell(_) => t.tell(),
            Step::Renew(_) => t.renew(db),
            Step::AskLoad(_) => t.ask_load(db, outbox),
            Step::Load(_) => t.load(),
            Step::Stop(_) => t.drain(),
            Step::OpenWindow(_) => (db.window, t.awaits_window) = (Window::Open, false),
            _ => {}
        }
        t.send(r, db, outbox)?;
        t.normalize(db);
        Ok(true)
    }

    /// Ends a lease term and resolves its pending write.
    fn end(&mut self, r: usize, write: Write) -> Result<(), Rule> {
        let Some(LeaseTerm { epoch, write: Some(changes), .. }) = self.relays[r].take() else { return Ok(()) };
        if write == Write::Arrives {
            return self.database.record(r, epoch, &changes).map(drop);
        }
        self.late = Some((r, epoch, changes));
        Ok(())
    }

    /// Marks the process as exited. An unreleased lease remains until it expires.
    fn is_gone(&mut self, r: usize) {
        if self.database.owner == Owner::Relay(r) {
            self.database.owner = Owner::Gone;
        }
    }

    fn late_write(&mut self) -> Result<(), Rule> {
        let Some((r, epoch, changes)) = self.late.take() else { return Ok(()) };
        self.database.record(r, epoch, &changes).map(drop)
    }

    /// Whether every event is finished, or blocked by a dead event under the `block` policy.
    pub(crate) fn is_settled(&self, outbox: &Outbox) -> bool {
        let db = &self.database;
        let held_up = |e| (0..EVENTS).any(|other| outbox.same_key(other, e) && db.is_dead(other));
        let waits = |e| outbox.policy == DeadPolicy::Block && held_up(e);
        (0..EVENTS).all(|e| db.is_decided(e) || (db.is_passed(e) && waits(e)))
    }
}
