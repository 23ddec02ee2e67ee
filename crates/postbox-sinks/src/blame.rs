//! Decides whether an unexplained refusal is the event's fault. It is, once the destination has accepted another event
//! since it last refused this one. So no event becomes dead while a destination accepts nothing.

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
    accepted: u64,
    /// The value of `accepted` at each event's last refusal.
    events: HashMap<[u8; 16], u64>,
}

impl Blame {
    /// Turns `Doubtful` into `Failed` for each event that is to blame. It then no longer pauses the stream.
    pub(crate) fn assign(&self, batch: &[Message], mut outcomes: Vec<Outcome>) -> Vec<Outcome> {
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

    pub(crate) fn accepted<'a>(&self, messages: impl Iterator<Item = (&'a str, &'a Message)>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.is_empty() {
            return;
        }
        for (destination, message) in messages {
            if let Some(refusals) = all.get_mut(destination) {
                refusals.accepted += 1;
                refusals.events.remove(&message.event.event_id());
            }
        }
        all.retain(|_, refusals| !refusals.events.is_empty());
    }

    /// Records a refusal, and returns whether the event is to blame.
    pub(crate) fn refused(&self, destination: &str, message: &Message) -> bool {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.values().map(|refusals| refusals.events.len()).sum::<usize>() >= EVENTS_MAX {
            all.clear();
        }
        let Refusals { accepted, events } = all.entry(destination.into()).or_default();
        events.insert(message.event.event_id(), *accepted).is_some_and(|before| before < *accepted)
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
