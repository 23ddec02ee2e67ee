//! Decides whether an unexplained refusal is the event's fault. Sinks pass their outcomes through it after each send.
//!
//! An event is at fault if the destination has accepted another event between two refusals of this one. Only then does
//! a refusal use one of the event's attempts, so no event becomes dead while a destination accepts nothing.
//!
//! An event that runs out of attempts is dead: it waits for an operator. A `Doubtful` error pauses the delivery of all
//! events and uses no attempt, while `Failed` uses one and lets the other aggregates continue.

use crate::outcome::Outcome;
use postbox_engine::{Message, SendErrorKind};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

/// Bounds the memory. A forgotten event only gets one more free retry.
const EVENTS_MAX: usize = 50_000;

/// The refused events of each destination.
#[derive(Default)]
pub(crate) struct Blame(Mutex<HashMap<String, Refusals>>);

#[derive(Default)]
struct Refusals {
    /// How many messages the destination has accepted since this record was created.
    accepted: u64,
    /// The value of `accepted` at each event's last refusal.
    events: HashMap<[u8; 16], u64>,
}

impl Blame {
    /// Turns `Doubtful` into `Failed` for each event that is to blame. It then no longer pauses the stream.
    pub(crate) fn assign(&self, batch: &[Message], mut outcomes: Vec<Outcome>) -> Vec<Outcome> {
        // Successes are recorded first, so that they count against a repeated refusal in the same batch.
        let accepted = batch.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok());
        self.accepted(accepted.map(|(message, _)| (&*message.destination, message)));

        for (message, outcome) in batch.iter().zip(&mut outcomes) {
            if let Err(error) = outcome
                && error.kind == SendErrorKind::Doubtful
                && self.refused(&message.destination, message)
            {
                error.kind = SendErrorKind::Failed;
            }
        }
        outcomes
    }

    /// Records accepted messages, each with its destination.
    pub(crate) fn accepted<'a>(&self, messages: impl Iterator<Item = (&'a str, &'a Message)>) {
        let mut destinations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if destinations.is_empty() {
            return;
        }

        for (destination, message) in messages {
            if let Some(refusals) = destinations.get_mut(destination) {
                refusals.accepted += 1;
                refusals.events.remove(&message.event.event_id());
            }
        }

        destinations.retain(|_, refusals| !refusals.events.is_empty());
    }

    /// Records a refusal, and returns whether the event is to blame.
    pub(crate) fn refused(&self, destination: &str, message: &Message) -> bool {
        let mut destinations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let events_tracked: usize = destinations.values().map(|refusals| refusals.events.len()).sum();
        if events_tracked >= EVENTS_MAX {
            destinations.clear();
        }

        let Refusals { accepted, events } = destinations.entry(destination.into()).or_default();
        let accepted_at_last_refusal = events.insert(message.event.event_id(), *accepted);
        accepted_at_last_refusal.is_some_and(|before| before < *accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcome::doubtful;
    use postbox_engine::{Event, EventParts, Headers};

    #[test]
    fn only_an_event_accepted_by_the_same_destination_shifts_the_blame() {
        let message = |id, to: &str| Message {
            event: Event::new(&EventParts { event_id: [id; 16], ..EventParts::default() }),
            destination: to.into(),
            headers: Headers::default(),
            body: None,
        };
        let blame = Blame::default();
        let refuse = || blame.assign(&[message(1, "a")], vec![Err(doubtful("no"))]).remove(0).unwrap_err().kind;

        assert_eq!([refuse(), refuse()], [SendErrorKind::Doubtful; 2]);

        blame.assign(&[message(2, "b")], vec![Ok(())]);
        assert_eq!(refuse(), SendErrorKind::Doubtful);

        blame.assign(&[message(3, "a")], vec![Ok(())]);
        assert_eq!([refuse(), refuse()], [SendErrorKind::Failed, SendErrorKind::Doubtful]);
    }
}
