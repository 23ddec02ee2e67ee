//! The simulator's invariants and trace. Invariants are checked at every send, delivery and database write, and at the
//! end of the run. The first violation ends the run.
//!
//! `i` and `ids` are indexes into the run's events. A *key* stands for an aggregate. A *held row* tracks an event that cannot
//! be published yet, so that the cursor (the saved position in the outbox) can pass it. The *epoch* increases with each
//! acquisition of a lease. `delivered` means that the broker has the event or a route ignores it, and `published` that the
//! database has recorded this.

use crate::Kind;
use crate::plan::SinkKind;
use crate::process::Process;
use crate::world::{EpochStep, EventKind, EventState, Mark, RetryAfter, World, millis};
use postbox_engine::{Changes, DeadPolicy, HeldChange, HeldState, Message, SendError};
use std::collections::VecDeque;

/// The number of steps that a failure report shows.
const TRACE_MAX: usize = 60;

/// The time in which a relay that polls reliably must notice a halt, in milliseconds.
const HALT_GRACE_MS: u64 = 1_000;

/// An event may become dead once it has crashed this many relays while it was the only one in flight.
const CRASHES_UNTIL_DEAD: u32 = 3;

/// A one-sentence description of a violated invariant. `pN` names process N.
#[derive(Clone, Debug)]
pub(crate) struct Violation(pub(crate) String);

/// A hash of all steps so far, and the most recent steps for the failure report.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    pub(crate) hash: u64,
    pub(crate) steps: u64,
    last: VecDeque<Step>,
}

#[derive(Debug)]
struct Step {
    at: u64,
    kind: Kind,
    /// The acting relay process, or 0 if there is none.
    instance: u64,
    /// The meaning of `a` and `b` depends on the kind. For a send, they are the event's id and the epoch.
    a: u64,
    b: u64,
}

impl Trace {
    pub(crate) fn lines(&self) -> Vec<String> {
        let line = |Step { at, kind, instance, a, b }: &Step| format!("{at:>7} ms  p{instance} {kind:?} {a} {b}");
        self.last.iter().map(line).collect()
    }
}

impl World {
    /// Appends a step to the trace.
    pub(crate) fn trace_step(&mut self, kind: Kind, instance: u64, a: u64, b: u64) {
        let at = self.now();
        let trace = &mut self.trace;
        trace.steps += 1;
        for x in [at, kind as u64, instance, a, b] {
            trace.hash = (trace.hash ^ x).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
        }

        if trace.last.len() == TRACE_MAX {
            trace.last.pop_front();
        }
        trace.last.push_back(Step { at, kind, instance, a, b });
    }

    pub(crate) fn violated(&mut self, description: impl Into<String>) {
        if self.violation.is_none() {
            self.violation = Some(Violation(description.into()));
        }
    }

    fn require(&mut self, holds: bool, description: impl FnOnce(&World) -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation(description(self)));
        }
    }

    /// Checks that no other relay has taken over by the time that a sink transmits queued messages.
    pub(crate) fn check_transmission(&mut self, process: &Process, ids: &[usize]) {
        for &i in ids {
            let instance = process.instance;
            let owner = self.lease(i).owner;
            self.require(owner.is_none_or(|owner| owner == instance), |world| {
                format!("p{instance} transmits without the lease: {:?}", world.lease(i))
            });
        }
    }

    /// Checks the invariants that apply when a relay starts a send.
    pub(crate) fn check_send(&mut self, process: &Process, ids: &[usize], batch: &[Message]) {
        let instance = process.instance;
        let fits = ids.len() <= self.plan.batch_max;
        self.require(fits && !ids.is_empty(), |_| format!("p{instance} sends a batch of {} messages", ids.len()));

        // A relay learns of a halt by polling, so the deadline applies only if no fault of this run can delay a poll.
        let halted_at = self.halted().filter(|_| self.plan.polls_reliably());
        let may_send = halted_at.is_none_or(|at| self.now() < at + HALT_GRACE_MS);
        self.require(may_send, |_| format!("p{instance} sends while the stream is halted"));

        self.stats.sends += 1;
        for (&i, message) in ids.iter().zip(batch) {
            let epoch = process.epoch(self.shard(i));
            let id = self.events[i].event.id();
            let key = self.events[i].key;

            self.check_lease(i, instance);
            self.trace_step(Kind::Send, instance, id.cast_unsigned(), epoch);
            self.check_message(i, message);
            self.check_due(i, epoch);
            self.check_unfinished(i, epoch);
            self.check_key_is_free(i, instance);

            self.keys[key].in_flight = Some(instance);
            self.events[i].sent_at = self.trace.steps;
        }
    }

    /// Compares owners, not epochs: an abandoned acquire can take effect late and raise the epoch for the same owner.
    fn check_lease(&mut self, i: usize, instance: u64) {
        let db_now = self.db_now();
        let lease = self.lease(i);
        let holds_lease = lease.owner == Some(instance) && db_now < lease.until;

        self.require(holds_lease, |world| {
            format!("p{instance} sends without the lease: {:?}, database time {db_now}", world.lease(i))
        });
    }

    fn check_message(&mut self, i: usize, message: &Message) {
        let info = &self.events[i];
        let id = info.event.id();
        let is_unaltered = message.body() == info.event.payload() && message.event.event_id() == info.event.event_id();
        let is_ignored = info.kind == EventKind::Ignored;
        let is_replay = info.event.replay() != 0;
        let has_header = message.headers.get("replay").is_some();

        self.require(is_unaltered, |_| format!("event {id} is sent with an altered id or payload"));
        self.require(!is_ignored, |_| format!("event {id} is sent although a route ignores it"));
        self.require(has_header == is_replay, |_| format!("event {id} has a missing or unexpected replay header"));
    }

    fn check_due(&mut self, i: usize, epoch: u64) {
        let now = self.now();
        let db_now = self.db_now();
        let info = &self.events[i];
        let id = info.event.id();

        let is_available = info.available_at <= db_now;
        let scheduled = info.held.filter(|row| matches!(row.state, HeldState::Retry | HeldState::Replay));
        let is_due = scheduled.is_none_or(|row| row.due <= db_now);
        // `not_before` is the broker's retry-after. It binds only the lease term that saw it, as it may not be stored yet.
        let is_throttled = info.not_before.is_some_and(|wait| wait.epoch == epoch && now < wait.until);

        self.require(is_available, |_| format!("event {id} is sent before it is available"));
        self.require(is_due && !is_throttled, |_| format!("event {id} is sent again before it is due"));
    }

    /// Checks that the event still needs a send. A pipelined sink, like Kafka's, has several messages of a key in flight,
    /// so it may repeat an acknowledged send after a failure of that key. A later epoch may repeat any unrecorded send.
    fn check_unfinished(&mut self, i: usize, epoch: u64) {
        let info = &self.events[i];
        let id = info.event.id();
        let failure = self.keys[info.key].last_failure;
        let is_pipelined = self.plan.sink == SinkKind::Pipelined;

        let is_finished = info.published() || info.dead();
        let is_redundant = info.acknowledged.is_some_and(|send| {
            let may_repeat = is_pipelined && failure.epoch == epoch && failure.step >= send.step;
            send.epoch == epoch && !may_repeat
        });

        self.require(!is_finished, |_| format!("event {id} is sent although it is recorded as published or dead"));
        self.require(!is_redundant, |_| format!("event {id} is sent again by the relay that saw it acknowledged"));
    }

    fn check_key_is_free(&mut self, i: usize, instance: u64) {
        let id = self.events[i].event.id();
        let key = self.events[i].key;
        let is_free = self.plan.sink == SinkKind::Pipelined || self.keys[key].in_flight != Some(instance);
        let is_blocked = self.plan.policy == DeadPolicy::Block && self.follows_dead_event(i);

        self.require(is_free, |_| format!("event {id} is sent while another of key {key} is in flight"));
        self.require(!is_blocked, |_| format!("event {id} is sent behind a dead event of its key"));
    }

    /// Whether an earlier event of the key is dead, or will be because it is unroutable.
    fn follows_dead_event(&self, i: usize) -> bool {
        let Some(position) = self.events[i].position else { return false };
        let predecessors = &self.keys[self.events[i].key].order[..position];

        predecessors.iter().any(|&earlier| {
            let info = &self.events[earlier];
            info.dead() || (info.kind == EventKind::Unroutable && !info.discarded())
        })
    }

    /// Records that the broker accepted an event, and checks the order of first deliveries.
    pub(crate) fn accept(&mut self, i: usize) {
        self.deliveries += 1;
        self.stats.deliveries += 1;
        let at = self.deliveries;

        let info = &mut self.events[i];
        let id = info.event.id();
        let key = info.key;
        let position = info.position;
        info.deliveries += 1;
        info.last_at = at;
        let first = info.deliveries == 1;
        if first {
            info.first_at = at;
        } else {
            self.stats.duplicated += 1;
        }
        self.trace_step(Kind::Accept, 0, id.cast_unsigned(), key as u64);

        if !first {
            return;
        }
        // Only delayed events have no position in their key's order.
        let Some(position) = position else { return self.check_delayed(i) };

        // `expected` is the position of the key's first event that later ones must still wait for.
        let mut expected = self.keys[key].expected;
        while expected < position && self.may_be_overtaken(&self.events[self.keys[key].order[expected]]) {
            expected += 1;
        }
        if expected < position {
            self.stats.reordered += 1;
            let earlier = self.events[self.keys[key].order[expected]].event.id();
            self.violated(format!("event {id} reached the broker before event {earlier} of its key {key}"));
        }
        self.keys[key].expected = expected.max(position + 1);
    }

    /// Checks that a delayed event did not overtake an earlier delayed event of its key with the same or an earlier due
    /// time.
    fn check_delayed(&mut self, i: usize) {
        // An event that was already due when the relay read it is sent like any other, and not in order of due time.
        if !self.events[i].waited {
            return;
        }

        let key = self.events[i].key;
        let due = self.events[i].available_at;
        let before = self.keys[key].delayed.iter().take_while(|&&earlier| earlier != i);
        let is_overtaken = |earlier: &&EventState| earlier.available_at <= due && !self.may_be_overtaken(earlier);

        if let Some(earlier) = before.map(|&earlier| &self.events[earlier]).find(is_overtaken) {
            let earlier = earlier.event.id();
            let id = self.events[i].event.id();
            self.stats.reordered += 1;
            self.violated(format!(
                "delayed event {id} reached the broker before event {earlier}, which was due as well"
            ));
        }
    }

    /// Whether later events of the key may be delivered without waiting for this event. That is allowed if it is
    /// delivered, discarded or eligible to become dead, or if it alone failed while they were already in flight.
    fn may_be_overtaken(&self, info: &EventState) -> bool {
        info.delivered() || info.failed_alone || info.discarded() || self.may_be_dead(info)
    }

    /// Whether a relay has a valid reason to make the event dead.
    pub(crate) fn may_be_dead(&self, info: &EventState) -> bool {
        let has_failed_permanently = info.rejected || info.failures >= self.plan.attempts_max;
        has_failed_permanently || info.killed >= CRASHES_UNTIL_DEAD || info.kind == EventKind::Unroutable
    }

    /// Records that the relay received the outcomes of a send.
    pub(crate) fn record_outcomes(&mut self, process: &Process, ids: &[usize], results: &[Result<(), SendError>]) {
        let now = self.now();
        let clock = self.plan.clock;
        self.clear_in_flight(ids);

        for (&i, result) in ids.iter().zip(results) {
            let epoch = process.epoch(self.shard(i));
            let id = self.events[i].event.id().cast_unsigned();
            self.trace_step(Kind::Answer, process.instance, id, u64::from(result.is_ok()));
            let step = self.trace.steps;

            // If an earlier event of the key failed, this outcome is ignored and the event is resent as if never tried.
            let last_failure = self.keys[self.events[i].key].last_failure;
            let is_first_failure = last_failure.epoch != epoch || last_failure.step < self.events[i].sent_at;
            let outcome_counts = is_first_failure && !self.has_unroutable(i);
            if result.is_err() {
                self.clear_retry_afters(self.events[i].key);
            }

            let info = &mut self.events[i];
            match result {
                // An acknowledged event is still resent if an earlier in-flight event of its key fails.
                Ok(()) => info.acknowledged = Some(EpochStep { epoch, step: info.sent_at }),
                Err(error) => {
                    self.keys[info.key].last_failure = EpochStep { epoch, step };

                    // The database clock measures the backoff, and may run faster. `clock` is its speed in thousandths.
                    let retry_after = error.retry_after.filter(|_| outcome_counts);
                    let wait_ms = retry_after.map(|wait| millis(wait) * 1_000 / clock.max(1_000));
                    info.not_before = wait_ms.map(|wait_ms| RetryAfter { epoch, until: now + wait_ms });
                }
            }
        }
    }

    /// Whether the event's key has an event that fails without being sent.
    fn has_unroutable(&self, i: usize) -> bool {
        let key = self.events[i].key;
        self.events.iter().any(|info| info.key == key && info.kind == EventKind::Unroutable)
    }

    /// Clears the key's unpersisted retry-after deadlines. After another failure, those events may be released instead
    /// of retried.
    fn clear_retry_afters(&mut self, key: usize) {
        for info in self.events.iter_mut().filter(|info| info.key == key) {
            if !info.held.is_some_and(|row| row.state == HeldState::Retry) {
                info.not_before = None;
            }
        }
    }

    fn clear_in_flight(&mut self, ids: &[usize]) {
        for &i in ids {
            let key = self.events[i].key;
            self.keys[key].in_flight = None;
        }
    }

    /// Records that the relay abandoned a send without receiving its outcomes.
    pub(crate) fn send_abandoned(&mut self, ids: &[usize]) {
        self.clear_in_flight(ids);
        for &i in ids {
            let key = self.events[i].key;
            self.keys[key].last_failure = EpochStep { epoch: self.lease(i).epoch, step: self.trace.steps };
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
        let counts_match = changes.events == passed && (passed == 0 || changes.max_id == id_max);
        let events = changes.events;
        let max_id = changes.max_id;

        self.require(counts_match, |_| {
            format!("the checkpoint reports {events} events up to id {max_id}, but covers {passed} up to id {id_max}")
        });
    }

    /// Checks that a write to a held row is justified.
    pub(crate) fn check_held(&mut self, i: usize, change: &HeldChange) {
        let info = &self.events[i];
        let id = info.event.id();
        let state = change.state;
        let attempts = change.attempts;
        let errors = info.failures + u32::from(info.rejected);
        let is_discarded = info.discarded();
        let is_finished = info.published() || info.dead() || is_discarded;

        let is_justified = match state {
            HeldState::Done => info.delivered(),
            HeldState::Dead => self.may_be_dead(info),
            HeldState::Retry => info.failures > 0,
            HeldState::Waiting | HeldState::Delayed => true,
            // Only an admin operation sets these states.
            HeldState::Replay | HeldState::Discarded => false,
        };
        self.require(is_justified, |_| format!("event {id} is held as {state:?} without a reason"));

        self.require(attempts <= errors, |_| {
            format!("event {id} has used {attempts} attempts, but the broker returned only {errors} errors for it")
        });

        // Repeating the same change is harmless.
        let is_repeat = state == HeldState::Done || (state == HeldState::Dead && !is_discarded);
        let may_change = !is_finished || is_repeat;
        self.require(may_change, |_| {
            format!("event {id} was published, dead or discarded, and is held again as {state:?}")
        });
    }

    /// Whether the event needs no more work: uncommitted, published, dead, discarded, or blocked by a dead event.
    pub(crate) fn settled(&self, info: &EventState) -> bool {
        if !info.committed {
            return true;
        }

        let blocked = || {
            self.plan.policy == DeadPolicy::Block
                && self.events.iter().any(|other| other.key == info.key && other.dead())
        };
        match info.held.map(|row| row.state) {
            None | Some(HeldState::Done | HeldState::Dead | HeldState::Discarded) => info.passed,
            Some(HeldState::Waiting) => info.passed && blocked(),
            Some(_) => false,
        }
    }

    /// The final checks: no event is lost, and any event that overtook a failed event was redelivered after it.
    pub(crate) fn check_end(&mut self) {
        for i in 0..self.events.len() {
            let info = &self.events[i];
            let id = info.event.id();
            let is_lost = info.committed && !info.delivered() && info.held.is_none();

            self.stats.lost += u64::from(is_lost);
            self.require(!is_lost, |_| format!("event {id} is lost"));
            self.check_redelivery(i);
        }
    }

    /// If this event failed alone, checks that the events that overtook it were delivered again after it.
    fn check_redelivery(&mut self, i: usize) {
        let info = &self.events[i];
        let id = info.event.id();

        // A discarded event may still arrive if its last send had an unknown outcome.
        let failed = info.failed_alone && info.deliveries > 0 && !info.discarded() && !self.may_be_dead(info);
        let Some(position) = info.position.filter(|_| failed) else { return };

        let overtook = |&&later: &&usize| {
            let later = &self.events[later];
            // An event blocked by a dead event is redelivered only after an operator intervenes.
            let waits = later.held.is_some_and(|row| row.state == HeldState::Waiting);
            let is_exempt = waits || later.discarded() || self.may_be_dead(later);
            later.deliveries > 0 && later.last_at < info.first_at && !is_exempt
        };
        let overtaker = self.keys[info.key].order[position..].iter().find(overtook).copied();
        if let Some(later) = overtaker {
            let later = self.events[later].event.id();
            self.violated(format!("event {later} overtook event {id}, which failed, and was not delivered again"));
        }
    }
}
