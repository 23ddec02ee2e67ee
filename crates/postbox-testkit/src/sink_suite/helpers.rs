//! Helpers for the sink rules: they send messages as the engine would and check the deliveries. Every wait has a
//! timeout.
//!
//! Test messages are named by key and sequence number ("a1", "a2", "b1"). The name is also the message body. A key is an
//! aggregate id, and a rule is a test that every sink (the relay's connector for a broker) must pass.

pub(super) use crate::wait_timeout;

use super::{Destination, Received};
use postbox_engine::{Event, EventParts, Headers, Limits, Message, SendError, SendErrorKind, Sink};
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::timeout;

/// The simulated relay abandons a send after this time.
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// A sink must deliver again within this time after its destination recovers.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) type Outcomes = Vec<Result<(), SendError>>;

/// Builds a message for destination `to`, with a new event id and no headers.
pub(super) fn message(to: &str, key: &str, body: Option<&[u8]>) -> Message {
    let event = Event::new(&EventParts {
        event_id: *uuid::Uuid::now_v7().as_bytes(),
        aggregate_type: "order",
        aggregate_id: key,
        event_type: "order.placed",
        schema_version: 1,
        payload: body,
        content_type: "application/json",
        headers: "{}",
        ..EventParts::default()
    });
    // `body: None` sends the event's payload as it is.
    Message { event, destination: to.into(), headers: Headers::default(), body: None }
}

/// Builds one message for each name in a list such as "a1 a2 b1".
pub(super) fn messages(to: &str, names: &str) -> Vec<Message> {
    names.split(' ').map(|name| message(to, &name[..1], Some(format!("\"{name}\"").as_bytes()))).collect()
}

/// Splits messages into batches that respect the sink's limits.
pub(super) fn batches(limits: Limits, messages: &[Message]) -> Vec<Vec<Message>> {
    let mut batches: Vec<Vec<Message>> = Vec::new();
    for message in messages {
        let fits = batches.last().is_some_and(|batch| {
            let bytes: usize = batch.iter().map(Message::bytes).sum();
            // As in the engine, a sink that does not keep a key's order gets only one message of that key at a time.
            let keeps_order = limits.keeps_key_order || batch.iter().all(|m| m.event.key() != message.event.key());
            let has_room = batch.len() < limits.batch_max && bytes + message.bytes() <= limits.bytes_max;
            has_room && keeps_order
        });

        match batches.last_mut() {
            Some(batch) if fits => batch.push(message.clone()),
            _ => batches.push(vec![message.clone()]),
        }
    }
    batches
}

/// Sends the messages one batch at a time and returns all outcomes in order.
pub(super) async fn send(sink: &impl Sink, messages: &[Message]) -> Outcomes {
    let mut outcomes = Vec::new();
    for batch in batches(sink.limits(), messages) {
        let batch_outcomes = timeout(wait_timeout(), sink.send(&batch)).await.expect("`send` timed out");
        assert_eq!(batch_outcomes.len(), batch.len(), "`send` must return one outcome per message");
        outcomes.extend(batch_outcomes);
    }
    outcomes
}

pub(super) async fn send_ok(sink: &impl Sink, messages: &[Message]) {
    for (outcome, message) in send(sink, messages).await.into_iter().zip(messages) {
        outcome.unwrap_or_else(|e| panic!("{:?}: {e}", message.event));
    }
}

/// Resends failed and unsent messages until the sink has acknowledged all of them.
pub(super) async fn send_until_done(sink: &impl Sink, messages: &[Message]) {
    let resend = async {
        let mut remaining = messages.to_vec();
        while !remaining.is_empty() {
            let outcomes = match timeout(SEND_TIMEOUT, send_once(sink, &remaining)).await {
                Ok(outcomes) => outcomes,
                Err(_) => continue, // an abandoned send acknowledges nothing
            };
            let mut outcomes = outcomes.into_iter();
            remaining.retain(|_| !matches!(outcomes.next(), Some(Ok(()))));
        }
    };
    timeout(RECOVERY_TIMEOUT, resend).await.expect("timed out retrying sends to an available destination");
}

/// Makes one attempt, stopping after the first batch that has an error.
async fn send_once(sink: &impl Sink, messages: &[Message]) -> Outcomes {
    let mut outcomes = Vec::new();
    for batch in batches(sink.limits(), messages) {
        let batch_outcomes = sink.send(&batch).await;
        assert_no_overtaking(&batch, &batch_outcomes);
        outcomes.extend(batch_outcomes);
        if outcomes.iter().any(Result::is_err) {
            crate::poll_pause().await;
            break;
        }
    }
    outcomes
}

/// Asserts that no message succeeded after an earlier message of its key got `Unavailable`.
fn assert_no_overtaking(batch: &[Message], outcomes: &Outcomes) {
    let mut unsent_keys = HashSet::new();
    for (message, outcome) in batch.iter().zip(outcomes) {
        match outcome {
            Ok(()) => {
                assert!(!unsent_keys.contains(&message.event.key()), "{:?} overtook an unsent message", message.event)
            }
            Err(e) if e.kind == SendErrorKind::Unavailable => {
                unsent_keys.insert(message.event.key());
            }
            Err(_) => {} // rejected, or the outcome is unknown
        }
    }
}

/// Waits for `at_least` deliveries and returns all deliveries.
pub(super) async fn received(destination: &impl Destination, at_least: usize) -> Vec<Received> {
    timeout(wait_timeout(), destination.received(at_least)).await.expect("an acknowledged message did not arrive")
}

/// Waits until each message has arrived at least once and returns all deliveries.
pub(super) async fn received_each(destination: &impl Destination, messages: &[Message]) -> Vec<Received> {
    let mut at_least = messages.len();
    loop {
        let all = received(destination, at_least).await;
        if messages.iter().all(|m| all.iter().any(|r| r.event_id == m.event.event_id())) {
            return all;
        }
        // Duplicates have made up the count, so wait for one more delivery.
        at_least = all.len() + 1;
    }
}

/// Returns the delivery of `message`, asserting that there is exactly one.
pub(super) fn sole_delivery<'a>(all: &'a [Received], message: &Message) -> &'a Received {
    let found: Vec<_> = all.iter().filter(|r| r.event_id == message.event.event_id()).collect();
    assert_eq!(found.len(), 1, "{:?} arrived {} times", message.event, found.len());
    found[0]
}

/// Asserts that the first deliveries of each key follow the order of `messages`, and that no other message arrived.
pub(super) fn assert_order(all: &[Received], messages: &[Message]) {
    let mut seen = HashSet::new();
    let first: Vec<_> = all.iter().map(|r| r.event_id).filter(|id| seen.insert(*id)).collect();

    let keys: HashSet<_> = messages.iter().map(|m| m.event.key()).collect();
    for key in keys {
        let sent: Vec<_> = messages.iter().filter(|m| m.event.key() == key).map(|m| m.event.event_id()).collect();
        let seen: Vec<_> = first.iter().copied().filter(|id| sent.contains(id)).collect();
        let position = |id: &[u8; 16]| sent.iter().position(|s| s == id);
        assert_eq!(seen, sent, "wrong order of first deliveries: {:?}", seen.iter().map(position).collect::<Vec<_>>());
    }

    let sent: HashSet<_> = messages.iter().map(|m| m.event.event_id()).collect();
    assert!(first.iter().all(|id| sent.contains(id)), "a message arrived that was never sent");
}
