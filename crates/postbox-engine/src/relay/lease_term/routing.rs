//! Turns a batch into messages. An event that gets no message has its outcome at once, before the sink sees the others.
//!
//! A *key* stands for an aggregate, and its *lane* is its queue in the relay. A claim with a `letter` is for the copy of a
//! dead event that goes to the dead-letter topic. An *encoder* converts bodies, for example with a schema registry.
//! `PlaceUnavailable` is the error that retries one event later, while the stream continues.

use super::LeaseTerm;
use crate::dead_reason::poison_error;
use crate::poison::POISON_CRASHES;
use crate::route::envelope::date_replay;
use crate::telemetry::Counters;
use crate::{Batch, Claimed, Message, Outcome, SendError, SendErrorKind, Sink, Source, Verdict};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// How often the source is asked again whether an event is still blocked.
const BLOCKED_BACKOFF: Duration = Duration::from_secs(5);
/// How often an encoder that is loading is asked again.
const ENCODER_BACKOFF: Duration = Duration::from_millis(10);

/// Why an event has no message.
enum Unsent {
    /// The event is skipped on purpose, and counts as published.
    Ignored,
    /// The event can never be sent, for this reason.
    Dead(String),
    /// The event waits in the source, and uses no attempt.
    Held(SendError),
    /// The event stays in its lane: the encoder is loading, or has met this outage.
    Later(Option<SendError>),
}

impl<S: Source, K: Sink> LeaseTerm<'_, S, K> {
    /// Builds the messages, and removes the other events from the batch.
    pub(super) fn route(&mut self, batch: &mut Batch) -> Vec<Message> {
        let mut messages = Vec::with_capacity(batch.events.len());
        // The positions and outcomes of the events that get no message.
        let mut unsent = Vec::new();
        let mut outcomes = Vec::new();
        // Keys with an event in this batch that is dead, and keys whose later events must stay in their lane.
        let mut dead_keys = BTreeSet::new();
        let mut waiting_keys = BTreeSet::new();

        for (index, claimed) in batch.events.iter().enumerate() {
            let key = claimed.event.key();
            // `Again` leaves the event in its lane. The stream has halted at a dead event, or this key must wait.
            if self.halted || waiting_keys.contains(&key) {
                unsent.push(index);
                outcomes.push(Outcome::Again);
                continue;
            }

            let outcome = match self.message(claimed) {
                Ok(_) | Err(Unsent::Ignored) if dead_keys.contains(&key) => {
                    waiting_keys.insert(key); // the source's dead policy decides whether this key must wait
                    Outcome::Again
                }
                Ok(message) => {
                    messages.push(message);
                    continue;
                }
                Err(reason) => {
                    match reason {
                        Unsent::Ignored => {}
                        Unsent::Dead(_) => {
                            dead_keys.insert(key);
                        }
                        Unsent::Held(_) | Unsent::Later(_) => {
                            waiting_keys.insert(key);
                        }
                    }
                    self.outcome_of(claimed, reason)
                }
            };
            unsent.push(index);
            outcomes.push(outcome);
        }

        if !unsent.is_empty() {
            let unsent = batch.split_off(&unsent);
            // The observer gets these outcomes too, with no send time and no messages.
            self.observe(Duration::ZERO, &unsent, &[], &outcomes);
            self.lanes.complete(&unsent, outcomes);
        }
        messages
    }

    /// Builds one event's message or dead letter.
    fn message(&self, claimed: &Claimed) -> Result<Message, Unsent> {
        let route = &self.relay.route;
        let options = &self.relay.options;

        // A source blocks an event that must wait, for example because its row cannot be marked as published.
        if let Some(reason) = claimed.event.blocked() {
            let error = SendError::new(SendErrorKind::PlaceUnavailable, reason);
            return Err(Unsent::Held(SendError { retry_after: Some(BLOCKED_BACKOFF), ..error }));
        }
        // The relay has crashed repeatedly with only this event in flight, so the event is not even routed again.
        if claimed.crashes >= POISON_CRASHES {
            return Err(Unsent::Dead(poison_error(claimed.crashes)));
        }

        if let Some(letter) = &claimed.letter {
            // The letter is dropped if the topic was unset.
            let topic = options.dead_topic.clone().ok_or(Unsent::Ignored)?;
            // Later attempts omit the payload, which may be what the sink rejects.
            let bare = claimed.attempts >= options.retry.bare_after();
            return Ok(route.dead_letter(&claimed.event, letter, topic, bare));
        }

        let routed = route.message(&claimed.event, claimed.replay).map_err(|error| Unsent::Dead(error.to_string()))?;
        let mut message = routed.ok_or(Unsent::Ignored)?;
        if claimed.replay {
            // With the creation time, a consumer can tell whether its inbox may have forgotten the event.
            date_replay(&mut message);
        }

        route.encode(message).map_err(|error| match error {
            Some(error) if error.kind == SendErrorKind::Rejected => Unsent::Dead(error.message),
            Some(error) if error.kind == SendErrorKind::PlaceUnavailable => Unsent::Held(error),
            outage => Unsent::Later(outage),
        })
    }

    /// Counts and logs an event without a message, and returns its outcome.
    fn outcome_of(&mut self, claimed: &Claimed, reason: Unsent) -> Outcome {
        match reason {
            Unsent::Ignored => {
                Counters::add(&self.relay.counters.ignored, 1);
                Outcome::Published
            }
            Unsent::Dead(error) => {
                self.relay.counters.failed(&error);
                let verdict = Verdict::Dead { attempts: claimed.attempts, error: error.into() };
                self.report_failure(claimed, &verdict);
                Outcome::Verdict(verdict)
            }
            // `judge` applies the retry policy.
            Unsent::Held(error) => Outcome::Verdict(self.judge(claimed, &error)),
            Unsent::Later(Some(outage)) => {
                self.pause(&outage);
                Outcome::Again
            }
            Unsent::Later(None) => {
                self.pacing.encoder_due = Some(Instant::now() + ENCODER_BACKOFF);
                Outcome::Again
            }
        }
    }
}
