//! Formats a path through the model as a readable trace, for test failures.
//!
//! `e` is an event's index, and `r` a relay's, or 0 for a step that no relay takes. To *settle* is to record outcomes. A
//! *held row* tracks an event that cannot be published yet, so that the cursor (the saved position in the outbox) can pass
//! it.

use crate::database::{Database, Owner};
use crate::lease_term::Answer;
use crate::steps::{State, Step, Write};
use crate::{EVENTS, Outbox, Violation};
use postbox_engine::HeldState;
use stateright::Path;

/// Returns one numbered line per step, followed by the violated invariant.
pub(crate) fn format_trace(outbox: &Outbox, path: Path<State, Step>) -> String {
    let trace = path.into_vec();
    let mut lines = Vec::new();
    for (n, pair) in trace.windows(2).enumerate() {
        let (before, step) = &pair[0];
        let (after, _) = &pair[1];
        let step = step.expect("only the last state has no step");
        lines.push(format!("{}. {}", n + 1, line(outbox, before, step, after)));
    }

    let violation = trace.last().and_then(|(state, _)| outbox.violation(state)).expect("the last state breaks a rule");
    lines.push(format!("\nViolation: {}.", describe_violation(outbox, violation)));
    lines.join("\n")
}

fn describe_violation(outbox: &Outbox, violation: Violation) -> String {
    let event = |e, what| format!("{} {what}", outbox.names([e]));
    match violation {
        Violation::Lost(e) => {
            event(e, "is lost: it is recorded as finished, but the broker never accepted or rejected it")
        }
        Violation::Order(e) => event(e, "is sent while an earlier event of its key is neither delivered nor rejected"),
        Violation::Lease(e) => event(e, "is sent by a relay that does not hold the lease"),
        Violation::Repeated(e) => event(e, "is sent or held again after it was published, dead or discarded"),
        Violation::Early(e) => event(e, "is sent before it is due"),
        Violation::CursorBackwards => "the cursor moves backwards".into(),
        Violation::Fence => "a settle from an earlier epoch is persisted".into(),
        Violation::Stuck => "an event never becomes published or dead, although the faults have stopped".into(),
    }
}

/// Describes a step, the sends that it triggers and its database changes.
fn line(outbox: &Outbox, before: &State, step: Step, after: &State) -> String {
    let (r, mut line) = describe_step(outbox, before, step);

    // Sending is no step of its own. New sends are appended to `in_flight`, behind those that the step has left there.
    let completes_send = matches!(step, Step::Answer(..));
    let still_in_flight =
        before.relays[r].as_ref().map_or(0, |term| term.in_flight.len()) - usize::from(completes_send);
    let sent =
        after.relays[r].iter().flat_map(|term| term.in_flight.iter().skip(still_in_flight)).map(|send| send.event);
    let sent = outbox.names(sent);
    if !sent.is_empty() {
        line += &if completes_send { format!("; relay {} sends {sent}", r + 1) } else { format!(" and sends {sent}") };
    }

    line + &describe_writes(outbox, &before.database, &after.database)
}

/// Returns the index of the acting relay and a description of the step itself.
fn describe_step(outbox: &Outbox, before: &State, step: Step) -> (usize, String) {
    let late = |write| if write == Write::Late { " while a settle is in transit" } else { "" };
    let (r, action) = match step {
        Step::Acquire(r) if before.late.is_some() => {
            (r, "acquires the lease, then the delayed settle reaches the database".into())
        }
        Step::Acquire(r) => (r, "acquires the lease".into()),
        Step::AcquireEarly(r) => (r, "takes the lease early".into()),
        Step::OpenWindow(r) => (r, "renews its lease with a send window".into()),
        Step::EndWindow => return (0, "the send window ends".into()),
        Step::Settle(r) => (r, "settles".into()),
        Step::ReportVerdicts(r) => (r, "passes its verdicts to the source".into()),
        Step::ClaimHeld(r) => (r, "claims the held event".into()),
        Step::Release(r, write) => (r, format!("releases the lease{}", late(write))),
        Step::QueryHeld(r, _) => (r, "queries held events".into()),
        Step::Claim(r) => (r, "claims".into()),
        Step::Read(r, mark) => {
            let position = before.relays[r].as_ref().map_or(0, |term| term.position);
            (r, format!("reads {}", outbox.names(before.database.log[position..mark].iter().copied())))
        }
        Step::ExpireLease(write) => {
            let r = if let Owner::Relay(r) = before.database.owner { r } else { 0 };
            return (r, format!("the lease expires{}", late(write)));
        }
        Step::LoseResponse(r, Write::Arrives) => (r, "gets no response to a settle that took effect".into()),
        Step::LoseResponse(r, Write::Late) => (r, "times out on a settle that is still in transit".into()),
        Step::Retry(e) => return (0, format!("an operator retries {}", outbox.names([e]))),
        Step::Discard(e) => return (0, format!("an operator discards {}", outbox.names([e]))),
        Step::Renew(r) => (r, "renews its lease and notices an admin operation".into()),
        Step::QueryKeys(r) => (r, "queries the keys that have held events".into()),
        Step::LoadKeys(r) => (r, "receives the keys that have held events".into()),
        Step::LateWrite => return (0, "the delayed settle reaches the database".into()),
        Step::Stop(r) => (r, "receives a stop signal".into()),
        Step::Abort(r, write) => (r, format!("stops without draining and releases the lease{}", late(write))),
        Step::Crash(r, write) => (r, format!("crashes{}", late(write))),
        Step::Answer(r, n, answer) => {
            let event = before.relays[r].as_ref().map_or(0, |term| term.in_flight[n].event);
            let what = match answer {
                Answer::Accepted => "is acknowledged",
                Answer::Rejected => "is permanently rejected",
                Answer::Failed => "fails",
                Answer::None => "gets no response",
                Answer::Lost => "arrives, but the response is lost",
            };
            return (r, format!("{} {what}", outbox.names([event])));
        }
    };
    (r, format!("relay {} {action}", r + 1))
}

/// Describes the database changes between two states.
fn describe_writes(outbox: &Outbox, before: &Database, after: &Database) -> String {
    let held = (0..EVENTS).filter(|&e| after.rows[e] != before.rows[e]);
    let state = |e: usize| after.rows[e].map_or("", HeldState::name);
    let mut parts: Vec<_> = held.map(|e| format!("{} is held ({})", outbox.names([e]), state(e))).collect();

    if after.cursor > before.cursor {
        let passed = after.log[before.cursor..after.cursor].iter().copied();
        parts.push(format!("the cursor passes {}", outbox.names(passed)));
    }

    if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) }
}

impl Outbox {
    /// Names events by key and by position in that key's commit order, such as "a1 and b1".
    fn names(&self, events: impl IntoIterator<Item = usize>) -> String {
        let name = |e: usize| format!("{}{}", ["a", "b"][self.setup.keys[e]], self.before(e).count() + 1);
        events.into_iter().map(name).collect::<Vec<_>>().join(" and ")
    }
}
