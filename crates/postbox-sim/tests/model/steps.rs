//! The model's state machine: the steps enabled in each state, and the state that each step produces.
//!
//! `r` is a relay's index, and `e` an event's. A *lease term* lasts from acquiring the lease, a relay's exclusive right to
//! send, to giving it up or losing it. A term is *superseded* if another relay has taken the lease early, after the *send
//! window* in which the holder may send. To *settle* is to record outcomes, and a *held* event is one that is recorded as not
//! yet published. `planted::is` is false except in tests that switch on a deliberate bug.

use crate::database::{BrokerOutcome, Database, Epoch, Owner, Window, is_timed};
use crate::lease_term::{Answer, LeaseTerm};
use crate::mix::Mix;
use crate::{EVENTS, Outbox, Violation};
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
    Acquire(usize),
    /// The relay takes the lease before it expires. The former holder keeps running, and does not know.
    AcquireEarly(usize),
    /// The relay renews its lease with a new send window, or learns that it has lost the lease.
    OpenWindow(usize),
    /// The holder's send window ends.
    EndWindow,
    /// The pending settle is persisted and the relay sees the response.
    Settle(usize),
    /// Verdicts reach the source late. Occurs only with a planted bug.
    ReportVerdicts(usize),
    /// The relay claims the result of its query for held events.
    ClaimHeld(usize),
    /// The in-flight send with this index completes.
    Answer(usize, usize, Answer),
    /// The relay has drained and releases its lease.
    Release(usize, Write),
    /// The relay queries held events. The second field is the event that has become due.
    QueryHeld(usize, Option<usize>),
    Claim(usize),
    /// The relay reads the log up to this position and claims.
    Read(usize, usize),
    /// The lease expires, for example while its owner is paused.
    ExpireLease(Write),
    /// A settle gets no response, so the relay must reacquire the lease.
    LoseResponse(usize, Write),
    /// An abandoned write takes effect within the same epoch. Occurs only with a planted bug.
    LateWrite,
    Stop(usize),
    /// The relay stops without waiting for in-flight sends.
    Abort(usize, Write),
    Crash(usize, Write),
    /// The relay renews its lease and notices an admin operation.
    Renew(usize),
    /// After an admin operation, the relay queries which keys have held events.
    QueryKeys(usize),
    /// The relay receives the result of `QueryKeys`.
    LoadKeys(usize),
    /// An operator retries the failed and dead events of this event's key.
    Retry(usize),
    /// An operator discards this event.
    Discard(usize),
}

/// A write that was pending when its lease term ended.
#[derive(Clone, Debug)]
pub(crate) struct LateWrite {
    relay: usize,
    epoch: Epoch,
    changes: Changes<usize>,
}

#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) database: Database,
    pub(crate) relays: [Option<LeaseTerm>; 2],
    pub(crate) late: Option<LateWrite>,
    pub(crate) violation: Option<Violation>,
}

impl Hash for State {
    /// Symmetry reduction: the relays are interchangeable, and an epoch matters only as latest or stale.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let State { database, relays, late, violation } = self;
        let Database { log, cursor, rows, row_operations, last_operation, owner, epoch, window, broker_outcome } =
            database;
        (log, cursor, rows, row_operations, last_operation, window, violation).hash(hasher);

        // The broker's outcome no longer matters once an event is finished.
        for (e, outcome) in broker_outcome.iter().enumerate() {
            if !database.is_finished(e) {
                outcome.hash(hasher);
            }
        }
        (*owner == Owner::Nobody, *owner == Owner::Gone, late.is_some()).hash(hasher);

        let mut relay_hashes = [0, 1].map(|r| {
            // A superseded relay starts no more sends, so only its sends in flight and its pending write matter.
            if let Some(term) = relays[r].as_ref().filter(|term| term.is_superseded(database)) {
                return term.remaining_effects();
            }
            let newest = relays[r].as_ref().map(|lease_term| lease_term.epoch == *epoch);
            Mix::of(&(*owner == Owner::Relay(r), newest, &relays[r]))
        });
        relay_hashes.sort_unstable();
        relay_hashes.hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        Mix::of(self) == Mix::of(other)
    }
}

impl State {
    pub(crate) fn new(log: [usize; EVENTS]) -> State {
        State { database: Database::new(log), relays: [None, None], late: None, violation: None }
    }

    /// Appends the fault-free steps, in priority order: the check for stuck events follows the first that changes the state.
    pub(crate) fn normal_steps(&self, outbox: &Outbox, steps: &mut Vec<Step>) {
        for (r, relay) in self.relays.iter().enumerate() {
            let Some(term) = relay else {
                steps.extend(self.database.gives_lease(r).then_some(Step::Acquire(r)));
                continue;
            };

            steps.extend(term.awaits_window.then_some(Step::OpenWindow(r)));
            steps.extend(term.write.is_some().then_some(Step::Settle(r)));
            if term.is_superseded(&self.database) {
                continue;
            }

            steps.extend((!term.unreported.is_empty()).then_some(Step::ReportVerdicts(r)));
            steps.extend(term.found.is_some().then_some(Step::ClaimHeld(r)));
            // The first answer is the most successful one that is possible. `fault_steps` adds the others.
            steps.extend((0..term.in_flight.len()).map(|n| Step::Answer(r, n, term.answers(n, outbox)[0])));
            steps.extend(term.is_drained().then_some(Step::Release(r, Write::Arrives)));
            steps.extend(term.loading.is_some().then_some(Step::LoadKeys(r)));
            // A relay starts no claim or query while it stops, or while a query's result (`found`, `loading`) is in transit.
            if term.drains || term.found.is_some() || term.loading.is_some() {
                continue;
            }

            steps.extend((term.last_operation < self.database.last_operation).then_some(Step::Renew(r)));
            if term.may_query() && term.must_load() {
                steps.push(Step::QueryKeys(r));
            } else if term.may_query() {
                // The model has no clock, so any one retry or delayed event may be due, or none.
                let timed = self.database.held_rows().filter(|(_, state)| is_timed(*state));
                steps.extend(timed.map(|(e, _)| Step::QueryHeld(r, Some(e))));
                steps.push(Step::QueryHeld(r, None));
            }

            steps.push(Step::Claim(r));
            if term.write.is_none() {
                steps.extend((term.position + 1..=EVENTS).map(|mark| Step::Read(r, mark)));
            }
        }

        // Without faults, an active relay renews its lease, so only an abandoned lease expires.
        if self.database.owner != Owner::Nobody && self.relays.iter().all(Option::is_none) {
            steps.push(Step::ExpireLease(Write::Arrives));
        }
    }

    /// Appends the faults, stop signals and admin operations that can occur.
    pub(crate) fn fault_steps(&self, outbox: &Outbox, steps: &mut Vec<Step>) {
        for (r, relay) in self.relays.iter().enumerate() {
            let Some(term) = relay else {
                steps.push(Step::Stop(r));
                steps.extend((self.database.owner == Owner::Relay(r)).then_some(Step::Crash(r, Write::Arrives)));
                continue;
            };

            if term.is_superseded(&self.database) {
                for n in 0..term.in_flight.len() {
                    steps.extend(term.answers(n, outbox).iter().map(|answer| Step::Answer(r, n, *answer)));
                }
                steps.push(Step::Abort(r, Write::Arrives));
                continue;
            }

            let writes = if term.write.is_some() { &[Write::Arrives, Write::Late][..] } else { &[Write::Arrives] };
            steps.extend(writes.iter().map(|write| Step::Crash(r, *write)));
            if self.database.owner == Owner::Relay(r) {
                steps.extend(writes.iter().map(|write| Step::ExpireLease(*write)));
            }
            if term.write.is_some() {
                steps.extend(writes.iter().map(|write| Step::LoseResponse(r, *write)));
            } else {
                steps.extend([Write::Arrives, Write::Late].map(|write| Step::Abort(r, write)));
            }

            for n in 0..term.in_flight.len() {
                steps.extend(term.answers(n, outbox)[1..].iter().map(|answer| Step::Answer(r, n, *answer)));
            }
            steps.extend(term.is_drained().then_some(Step::Release(r, Write::Late)));
            steps.extend((!term.drains).then_some(Step::Stop(r)));
        }

        // An operator acts at most once on each path.
        if outbox.setup.has_operator && self.database.last_operation == 0 {
            for (e, state) in self.database.held_rows() {
                steps.push(Step::Discard(e));
                steps.extend(matches!(state, HeldState::Dead | HeldState::Retry).then_some(Step::Retry(e)));
            }
        }
        if outbox.setup.early_takeover {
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
                Some(term) if term.epoch == db.epoch && db.window == Window::Absent => steps.push(Step::OpenWindow(r)),
                None if !db.gives_lease(r) && db.gives_lease_early(outbox.takeover_bug) => {
                    steps.push(Step::AcquireEarly(r));
                }
                _ => {}
            }
        }
    }

    /// Returns the state after a step, or `None` if the step turns out to be disabled.
    pub(crate) fn after(&self, step: Step, outbox: &Outbox) -> Option<State> {
        let mut next = self.clone();
        match next.apply(step, outbox) {
            Ok(taken) => taken.then_some(next),
            Err(violation) => {
                next.violation = Some(violation);
                Some(next)
            }
        }
    }

    /// Applies a step, and returns whether it was enabled.
    fn apply(&mut self, step: Step, outbox: &Outbox) -> Result<bool, Violation> {
        let db = &mut self.database;
        match step {
            Step::EndWindow => self.end_window(outbox),
            Step::OpenWindow(r) if db.owner != Owner::Relay(r) => self.end_term(r, Write::Arrives)?,
            Step::OpenWindow(r) => return self.apply_in_term(r, step, outbox),
            Step::Acquire(r) | Step::AcquireEarly(r) => {
                let epoch = db.acquire(r);
                self.relays[r] = Some(LeaseTerm::new(epoch, db, outbox));
                // Any later arrival is equivalent, because fencing compares only the epoch.
                self.late_write()?;
            }
            Step::LateWrite => self.late_write()?,
            Step::Retry(e) => db.retry(e, outbox),
            Step::Discard(e) => db.discard(e),
            Step::ExpireLease(write) => {
                let owner = std::mem::replace(&mut db.owner, Owner::Nobody);
                match owner {
                    Owner::Relay(r) if !planted::is(Bug::LeaseDeadlineIgnored) => self.end_term(r, write)?,
                    _ => {}
                }
            }
            Step::Crash(r, write) => {
                self.end_term(r, write)?;
                self.mark_exited(r);
            }
            Step::LoseResponse(r, write) => {
                let lease_term = self.relays[r].clone();
                self.end_term(r, write)?;
                if planted::is(Bug::WritesAfterFailure) {
                    self.relays[r] = lease_term;
                }
            }
            Step::Release(r, write) | Step::Abort(r, write) => {
                let term = self.relays[r].as_mut().expect("the relay has a lease term");
                term.start_final_write();
                let epoch = term.epoch;
                // Without a write, `Late` would only repeat the step with `Arrives`.
                if term.write.is_none() && write == Write::Late {
                    return Ok(false);
                }

                self.end_term(r, write)?;
                self.database.release(epoch);
                self.mark_exited(r);
            }
            // A relay without an active term still calls release. It may own the lease after an unanswered settle, or
            // have a stale epoch.
            Step::Stop(r) if self.relays[r].is_none() => {
                let epoch = if db.owner == Owner::Relay(r) { db.epoch } else { 0 };
                db.release(epoch);
            }
            Step::Stop(r) | Step::Settle(r) | Step::ReportVerdicts(r) | Step::ClaimHeld(r) | Step::Answer(r, ..) => {
                return self.apply_in_term(r, step, outbox);
            }
            Step::Renew(r) | Step::QueryKeys(r) | Step::LoadKeys(r) => return self.apply_in_term(r, step, outbox),
            Step::QueryHeld(r, _) | Step::Claim(r) | Step::Read(r, _) => return self.apply_in_term(r, step, outbox),
        }
        Ok(true)
    }

    /// Ends the send window. Relays start no more sends, and cancel those that the sink has queued.
    fn end_window(&mut self, outbox: &Outbox) {
        self.database.window = Window::Ended;
        let is_ignored = outbox.takeover_bug == Some(TakeoverBug::WindowIgnored);
        // A sink that `queues` transmits a message only just before its outcome, which could be after a takeover.
        let cancels = outbox.setup.queues && outbox.takeover_bug != Some(TakeoverBug::SendsOutliveWindow);

        for term in self.relays.iter_mut().flatten() {
            term.awaits_window = !is_ignored;
            while cancels && !term.in_flight.is_empty() {
                if let Some(arrived) = term.cancel_oldest(outbox) {
                    self.database.broker_outcome[arrived] = BrokerOutcome::Accepted;
                }
            }
        }
    }

    /// Applies a step within a lease term.
    fn apply_in_term(&mut self, r: usize, step: Step, outbox: &Outbox) -> Result<bool, Violation> {
        let db = &mut self.database;
        let term = self.relays[r].as_mut().expect("the relay has a lease term");

        match step {
            Step::Settle(_) => {
                let changes = term.write.as_ref().expect("a database call is pending");
                // A fenced write tells the relay that it has lost the lease.
                if !db.record(r, term.epoch, changes)? {
                    self.relays[r] = None;
                    return Ok(true);
                }
                term.written();
            }
            Step::Answer(_, n, answer) => {
                // A sink that queues transmits only now, so the lease must still be held. `None` means that nothing arrived.
                let transmits_now = outbox.setup.queues && answer != Answer::None;
                if transmits_now && db.owner != Owner::Relay(r) {
                    return Err(Violation::Lease(term.in_flight[n].event));
                }

                let broker_outcome = &mut db.broker_outcome[term.in_flight[n].event];
                *broker_outcome = match answer {
                    Answer::Accepted | Answer::Lost => BrokerOutcome::Accepted,
                    // `max` keeps the `Accepted` of an earlier send.
                    Answer::Rejected => BrokerOutcome::Rejected.max(*broker_outcome),
                    Answer::Failed | Answer::None => *broker_outcome,
                };
                term.answer(n, answer, outbox);
            }
            Step::Read(_, mark) if !term.read(mark, db, outbox) => return Ok(false),
            Step::QueryHeld(_, due) => term.query_held(due, db, outbox),
            Step::Claim(_) => {
                term.claim();
            }
            Step::ClaimHeld(_) => term.claim_found(),
            Step::ReportVerdicts(_) => term.report_verdicts(),
            Step::Renew(_) => term.renew(db),
            Step::QueryKeys(_) => term.query_keys(db, outbox),
            Step::LoadKeys(_) => term.load(),
            Step::Stop(_) => term.drain(),
            Step::OpenWindow(_) => {
                db.window = Window::Open;
                term.awaits_window = false;
            }
            _ => {}
        }

        // The relay sends what it can after every step. `normalize` then merges states that behave alike.
        term.send(r, db, outbox)?;
        term.normalize(db);
        Ok(true)
    }

    /// Ends a lease term and resolves its pending write.
    fn end_term(&mut self, r: usize, write: Write) -> Result<(), Violation> {
        let Some(LeaseTerm { epoch, write: Some(changes), .. }) = self.relays[r].take() else { return Ok(()) };
        if write == Write::Arrives {
            return self.database.record(r, epoch, &changes).map(drop);
        }

        self.late = Some(LateWrite { relay: r, epoch, changes });
        Ok(())
    }

    /// Marks the process as exited. An unreleased lease remains until it expires.
    fn mark_exited(&mut self, r: usize) {
        if self.database.owner == Owner::Relay(r) {
            self.database.owner = Owner::Gone;
        }
    }

    fn late_write(&mut self) -> Result<(), Violation> {
        let Some(LateWrite { relay, epoch, changes }) = self.late.take() else { return Ok(()) };
        self.database.record(relay, epoch, &changes).map(drop)
    }

    /// Whether every event is finished, or blocked by a dead event under the `block` policy.
    pub(crate) fn is_settled(&self, outbox: &Outbox) -> bool {
        let db = &self.database;
        let key_has_dead_event = |e| (0..EVENTS).any(|other| outbox.same_key(other, e) && db.is_dead(other));
        let waits = |e| outbox.policy == DeadPolicy::Block && key_has_dead_event(e);
        (0..EVENTS).all(|e| db.is_finished(e) || (db.is_passed(e) && waits(e)))
    }
}
