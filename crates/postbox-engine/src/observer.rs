//! Lets a program see the result of each delivery, for metrics and traces. No delivery decision depends on it.

use crate::sink::summary;
use crate::{Claimed, Event, Message, Outcome, Verdict};
use std::time::Duration;

/// Receives the results of a stream's deliveries, one batch at a time.
pub trait Observer: Send + Sync + 'static {
    /// Runs in the relay's loop, so it must not block.
    fn observe(&self, deliveries: &Deliveries<'_>);
}

/// The results of one batch.
pub struct Deliveries<'a> {
    pub(crate) took: Duration,
    pub(crate) events: &'a [Claimed],
    /// One message per event, or none if the batch was not sent.
    pub(crate) messages: &'a [Message],
    pub(crate) outcomes: &'a [Outcome],
}

/// The result for one event.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Delivery<'a> {
    /// The event.
    pub event: &'a Event,
    /// `None` if the event was ignored or could not be routed.
    pub destination: Option<&'a str>,
    /// The number of this attempt, starting at 1.
    pub attempt: u32,
    /// What became of the event.
    pub result: DeliveryResult,
    /// The first line of the error, which never contains the payload.
    pub error: Option<&'a str>,
}

/// What became of an event in one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeliveryResult {
    /// The sink acknowledged the event.
    Published,
    /// A route ignored the event.
    Ignored,
    /// The event failed, and will be retried.
    Retried,
    /// The event failed permanently.
    Dead,
}

impl Deliveries<'_> {
    /// The time from calling the sink to its response. Zero if the batch was not sent.
    pub fn took(&self) -> Duration {
        self.took
    }

    /// The events that got a result. Dead letters, and events that an outage left without a result, are omitted.
    pub fn iter(&self) -> impl Iterator<Item = Delivery<'_>> {
        let all = self.events.iter().zip(self.outcomes).enumerate();
        // `letter` marks the send of a dead letter. Its event was already reported when it became dead.
        let without_letters = all.filter(|(_, (claimed, _))| claimed.letter.is_none());

        without_letters.filter_map(|(index, (claimed, outcome))| {
            let destination = self.messages.get(index).map(|message| &*message.destination);
            let (result, error) = match outcome {
                // The relay settles an ignored event as published, without building a message.
                Outcome::Published if destination.is_none() => (DeliveryResult::Ignored, None),
                Outcome::Published => (DeliveryResult::Published, None),
                Outcome::Verdict(Verdict::Retry { error, .. }) => (DeliveryResult::Retried, Some(summary(error))),
                Outcome::Verdict(Verdict::Dead { error, .. }) => (DeliveryResult::Dead, Some(summary(error))),
                _ => return None,
            };

            let attempt = claimed.attempts.saturating_add(1);
            Some(Delivery { event: &claimed.event, destination, attempt, result, error })
        })
    }
}
