//! The simulator's invariants and trace. Invariants are checked at every send, delivery and database write, and at the
//! end of the run. The first violation ends the run.

use crate::Kind;
use crate::plan::SinkKind;
use crate::process::Process;
use crate::world::{EventKind, EventState, Mark, World, millis};
use postbox_engine::{Changes, DeadPolicy, HeldChange, HeldState, Message, SendError};
use std::collections::VecDeque;

/// A one-sentence description of a violated invariant. `pN` names process N.
#[derive(Clone, Debug)]
pub(crate) struct Violation(pub(crate) String);

/// A hash of all steps so far, and the most recent steps for the failure report.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    pub(crate) hash: u64,
    pub(crate) steps: u64,
    last: VecDeque<(u64, Kind, u64, u64, u64)>,
}

const TRACE_MAX: usize = 60;

impl Trace {
    pub(crate) fn lines(&self) -> Vec<String> {
        let line = |&(at, kind, who, a, b): &(u64, Kind, u64, u64, u64)| format!("{at:>7} ms  p{who} {kind:?} {a} {b}");
        self.last.iter().map(line).collect()
    }
}

impl World {
    /// Appends a step to the trace.
    pub(crate) fn note(&mut self, kind: Kind, who: u64, a: u64, b: u64) {
        let at = self.now();
        let trace = &mut self.trace;
        trace.steps += 1;
        for x in [at, kind as u64, who, a, b] {
            trace.hash = (trace.hash ^ x).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
        }
        if trace.last.len() == TRACE_MAX {
            trace.last.pop_front();
        }
        trace.last.push_back((at, kind, who, a, b));
    }

    pub(crate) fn violated(&mut self, what: impl Into<String>) {
        if self.violation.is_none() {
            self.violation = Some(Violation(what.into()));
        }
    }

    fn require(&mut self, holds: bool, what: impl FnOnce(&World) -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation(what(self)));
        }
    }

    /// A sink transmits queued messages. No other relay may have taken over by now.
    pub(crate) fn check_transmission(&mut self, process: &Process, ids: &[usize]) {
        for &i in ids {
            let (instance, owner) = (process.instance, self.lease(i).owner);
            self.require(owner.is_none_or(|owner| owner == instance), |w| {
                format!("p{instance} transmits without the lease: {:?}", w.lease(i))
            });
        }
    }

    /// Checks the invariants that apply when a relay starts a send.
    pub(crate) fn check_send(&mut self, process: &Process, ids: &[usize], batch: &[Message]) {
        let (now, db_now, instance) = (self.now(), self.db_now(), process.instance);
        let plan = &self.plan;
        let fits = ids.len() <= plan.batch_max;
        self.require(fits && !ids.is_empty(), |_| format!("p{instance} sends a batch of {} messages", ids.len()));
        let halted = self.halted().filter(|_| self.plan.polls_reliably()).map(|at| at + 1_000);
        self.require(halted.is_none_or(|at| now < at), |_| format!("p{instance} sends while the stream is halted"));
        self.stats.sends += 1;
        for (&i, message) in ids.iter().zip(batch) {
            // Compare owners, not epochs: an abandoned acquire can take effect late and raise the epoch for the same
            // owner.
            let (lease, epoch) = (self.lease(i), process.epoch(self.shard(i)));
            let holds = lease.owner == Some(instance) && db_now < lease.until;
            self.require(holds, |w| {
                format!("p{instance} sends without the lease: {:?}, database time {db_now}", w.lease(i))
            });
            let info = &self.events[i];
            let (id, key) = (info.event.id(), info.key);
            let row = info.held;
            self.note(Kind::Send, instance, id.cast_unsigned(), epoch);
            let info = &self.events[i];
            let marked = message.headers.get("replay").is_some() == (info.event.replay() != 0);
            let goes = info.nature != EventKind::Ignored;
            let same = message.body() == info.event.payload() && message.event.event_id() == info.event.event_id();
            let available = info.available_at <= db_now;
            let timed = |state| matches!(state, HeldState::Retry | HeldState::Replay);
            let due = !row.is_some_and(|row| timed(row.state) && row.due > db_now);
            let rested = !info.not_before.is_some_and(|(e, until)| e == epoch && now < until);
            let open = !info.published() && !info.dead();
            let last_failure = self.keys[key].last_failure;
            let needed = !info.acknowledged.is_some_and(|(e, step)| {
                e == epoch
                    && !(self.plan.sink == SinkKind::Pipelined && last_failure.0 == epoch && last_failure.1 >= step)
            });
            let free = self.plan.sink == SinkKind::Pipelined || self.keys[key].in_flight != Some(instance);
            let blocker = info.place.filter(|_| self.plan.policy == DeadPolicy::Block).and_then(|place| {
                let blocks =
                    |info: &EventState| info.dead() || info.nature == EventKind::Unroutable && !info.discarded();
                self.keys[key].order[..place].iter().copied().find(|&earlier| blocks(&self.events[earlier]))
            });
            self.require(same, |_| format!("event {id} is sent with an altered id or payload"));
            self.require(goes, |_| format!("event {id} is sent although a route ignores it"));
            self.require(marked, |_| format!("event {id} has a missing or unexpected replay header"));
            self.require(available, |_| format!("event {id} is sent before it is available"));
            self.require(due && rested, |_| format!("event {id} is sent again before it is due"));
            self.require(open, |_| format!("event {id} is sent although it is recorded as published or dead"));
            self.require(needed, |_| format!("event {id} is sent again by the relay that saw it acknowledged"));
            self.require(free, |_| format!("event {id} is sent while another of key {key} is in flight"));
            self.require(blocker.is_none(), |_| format!("event {id} is sent behind a dead event of its key"));
            self.keys[key].in_flight = Some(instance);
            self.events[i].sent_at = self.trace.steps;
        }
    }

    /// Records that the broker accepted an event, and checks the order of first deliveries.
    pub(crate) fn accept(&mut self, i: usize) {
        self.deliveries += 1;
        self.stats.deliveries += 1;
        let at = self.deliveries;
        let info = &mut self.events[i];
        let (id, key, place) = (info.event.id(), info.key, info.place);
        info.deliveries += 1;
        info.last_at = at;
        let first = info.deliveries == 1;
        if first {
            info.first_at = at;
        } else {
            self.stats.duplicated += 1;
        }
        self.note(Kind::Accept, 0, id.cast_unsigned(), key as u64);
        if !first {
            return;
        }
        let Some(place) = place else { return self.check_delayed(i) };
        let mut expected = self.keys[key].expected;
        while expected < place && self.excused(&self.events[self.keys[key].order[expected]]) {
            expected += 1;
        }
        if expected < place {
            self.stats.reordered += 1;
            let earlier = self.events[self.keys[key].order[expected]].event.id();
            self.violated(format!("event {id} reached the broker before event {earlier} of its key {key}"));
        }
        self.keys[key].expected = expected.max(place + 1);
    }

    /// Checks that a delayed event did not overtake an earlier delayed event of its key with the same or an earlier due
    /// time.
    fn check_delayed(&mut self, i: usize) {
        if !self.events[i].waited {
            return;
        }
        let (key, due) = (self.events[i].key, self.events[i].available_at);
        let before = self.keys[key].later.iter().take_while(|&&earlier| earlier != i);
        let passed = |earlier: &&EventState| earlier.available_at <= due && !self.excused(earlier);
        if let Some(earlier) = before.map(|&earlier| &self.events[earlier]).find(passed) {
            let (earlier, id) = (earlier.event.id(), self.events[i].event.id());
            self.stats.reordered += 1;
            self.violated(format!(
                "delayed event {id} reached the broker before event {earlier}, which was due as well"
            ));
        }
    }

    /// Whether later events of the key may be delivered without waiting for this event. That is allowed if it is
    /// delivered, discarded or eligible to become dead, or if it alone failed while they were already in flight.
    fn excused(&self, info: &EventState) -> bool {
        info.delivered() || info.lone || info.discarded() || self.may_be_dead(info)
    }
    pub(crate) fn may_be_dead(&self, info: &EventState) -> bool {
        let answered = info.rejected || info.failures >= self.plan.attempts_max;
        answered || info.killed >= 3 || info.nature == EventKind::Unroutable
    }

    /// Records that the relay received the outcomes of a send.
    pub(crate) fn returned(&mut self, process: &Process, ids: &[usize], results: &[Result<(), SendError>]) {
        let (now, clock) = (self.now(), self.plan.clock);
        self.landed(ids);
        for (&i, result) in ids.iter().zip(results) {
            let epoch = process.epoch(self.shard(i));
            let id = self.events[i].event.id().cast_unsigned();
            self.note(Kind::Answer, process.instance, id, u64::from(result.is_ok()));
            let step = self.trace.steps;
            // If an earlier event of the key failed, this outcome is ignored and the event is resent as if never tried.
            let last_failure = self.keys[self.events[i].key].last_failure;
            let head = (last_failure.0 != epoch || last_failure.1 < self.events[i].sent_at) && !self.has_unroutable(i);
            if result.is_err() {
                self.forget_pauses(self.events[i].key);
            }
            let info = &mut self.events[i];
            match result {
                // An acknowledged event is still resent if an earlier in-flight event of its key fails.
                Ok(()) => info.acknowledged = Some((epoch, info.sent_at)),
                Err(error) => {
                    self.keys[info.key].last_failure = (epoch, step);
                    // The backoff is measured by the database clock, which may run faster.
                    let pause =
                        error.retry_after.filter(|_| head).map(|pause| millis(pause) * 1_000 / clock.max(1_000));
                    info.not_before = pause.map(|pause| (epoch, now + pause));
                }
            }
        }
    }

    /// Whether the event's key has an event that fails without being sent.
    fn has_unroutable(&self, i: usize) -> bool {
        let key = self.events[i].key;
        self.events.iter().any(|info| info.key == key && info.nature == EventKind::Unroutable)
    }

    /// Clears the key's unpersisted retry-after deadlines. After another failure, those events may be released instead
    /// of retried.
    fn forget_pauses(&mut self, key: usize) {
        for info in self.events.iter_mut().filter(|info| info.key == key) {
            if !info.held.is_some_and(|row| row.state == HeldState::Retry) {
                info.not_before = None;
            }
        }
    }

    fn landed(&mut self, ids: &[usize]) {
        for &i in ids {
            let key = self.events[i].key;
            self.keys[key].in_flight = None;
        }
    }

    /// Records that the relay abandoned a send without receiving its outcomes.
    pub(crate) fn send_abandoned(&mut self, ids: &[usize]) {
        self.landed(ids);
        for &i in ids {
            let key = self.events[i].key;
            self.keys[key].last_failure = (self.lease(i).epoch, self.trace.steps);
        }
    }

    pub(crate) fn check_fence(&mut self, epoch: u64, current: u64) {
        self.require(epoch == current, |_| format!("a write from epoch {epoch} was accepted in epoch {current}"));
    }

    pub(crate) fn check_forward(&mut self, old: Mark, new: Mark) {
        self.require(new >= old, |_| format!("the cursor moves backwards from {old:?} to {new:?}"));
    }

    /// Checks that an event is delivered or held when the cursor passes it.
    pub(crate) fn check_passed(&mut self, i: usize) {
        let info = &self.events[i];
        let id = info.event.id();
        let known = info.delivered() || info.held.is_some();
        self.require(known, |_| format!("the cursor passes event {id}, which is neither delivered nor held: lost"));
    }

    pub(crate) fn check_counts(&mut self, changes: &Changes<Mark>, passed: u32, id_max: i64) {
        let right = changes.events == passed && (passed == 0 || changes.max_id == id_max);
        let (events, max_id) = (changes.events, changes.max_id);
        self.require(right, |_| {
            format!("the checkpoint reports {events} events up to id {max_id}, but covers {passed} up to id {id_max}")
        });
    }

    /// Checks that a write to a held row is justified.
    pub(crate) fn check_held(&mut self, i: usize, change: &HeldChange) {
        let info = &self.events[i];
        let (id, state, attempts) = (info.event.id(), change.state, change.attempts);
        let answers = info.failures + u32::from(info.rejected);
        let delivered = info.delivered();
        let (may_be_dead, reopened) = (self.may_be_dead(info), info.published() || info.dead() || info.discarded());
        let discarded = info.discarded();
        let failed = info.failures > 0;
        let reason = match state {
            HeldState::Done => delivered,
            HeldState::Dead => may_be_dead,
            HeldState::Retry => failed,
            HeldState::Waiting | HeldState::Delayed => true,
            HeldState::Replay | HeldState::Discarded => false,
        };
        self.require(reason, |_| format!("event {id} is held as {state:?} without a reason"));
        let spent = attempts <= answers;
        self.require(spent, |_| {
            format!("event {id} has used {attempts} attempts, but the broker returned only {answers} errors for it")
        });
        // Repeating the same change is harmless.
        let open = !reopened || state == HeldState::Done || (state == HeldState::Dead && !discarded);
        self.require(open, |_| format!("event {id} was published, dead or discarded, and is held again as {state:?}"));
    }

    /// Whether the event needs no more work: uncommitted, published, dead, discarded, or blocked by a dead event.
    pub(crate) fn settled(&self, info: &EventState) -> bool {
        let blocked = || {
            self.plan.policy == DeadPolicy::Block
                && self.events.iter().any(|other| other.key == info.key && other.dead())
        };
        !info.committed
            || match info.held.map(|row| row.state) {
                None | Some(HeldState::Done | HeldState::Dead | HeldState::Discarded) => info.passed,
                Some(HeldState::Waiting) => info.passed && blocked(),
                Some(_) => false,
            }
    }

    /// The final checks: no event is lost, and any event that overtook a failed event was redelivered after it.
    pub(crate) fn check_end(&mut self) {
        for i in 0..self.events.len() {
            let info = &self.events[i];
            let (id, key, first) = (info.event.id(), info.key, info.first_at);
            let fine = !info.committed || info.delivered() || info.held.is_some();
            self.stats.lost += u64::from(!fine);
            self.require(fine, |_| format!("event {id} is lost"));
            let info = &self.events[i];
            // A discarded event may still arrive if its last send had an unknown outcome.
            let failed = info.lone && info.deliveries > 0 && !info.discarded() && !self.may_be_dead(info);
            let Some(place) = info.place.filter(|_| failed) else { continue };
            let overtook = |&&later: &&usize| {
                let later = &self.events[later];
                // An event blocked by a dead event is redelivered only after an operator intervenes.
                let waits = later.held.is_some_and(|row| row.state == HeldState::Waiting);
                let excused = waits || later.discarded() || self.may_be_dead(later);
                later.deliveries > 0 && later.last_at < first && !excused
            };
            let last = self.keys[key].order[place..].iter().find(overtook).copied();
            if let Some(later) = last {
                let later = self.events[later].event.id();
                self.violated(format!("event {later} overtook event {id}, which failed, and was not delivered again"));
            }
        }
    }
}
