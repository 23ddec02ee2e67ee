//! Decides from a broker's outcome or error condition how the relay reacts.
//!
//! The error `rejected` fails the event for good. `held` (`PlaceUnavailable`) delays the event while other aggregates
//! continue. `doubtful` delays the event and pauses all sending. `unavailable` pauses all sending. `unknown` pauses all
//! sending and then resends a message that may have arrived.

use crate::outcome::{Outcome, doubtful, held, rejected, unavailable, unknown};
use fe2o3_amqp::link::{
    self, DetachError, LinkStateError, ReceiverAttachError, RecvError, SenderAttachError, SessionStopReason,
};
use fe2o3_amqp::types::definitions::Error;
use fe2o3_amqp::types::messaging::Outcome as Settlement;
use postbox_engine::{SendError, SendErrorKind};

/// On Service Bus, the error of any slow operation. Also the link property that limits the wait for a session.
pub(super) const TIMEOUT: &str = "com.microsoft:timeout";
const ADDRESS_HINT: &str = "create the address or correct it; RabbitMQ's are /queues/NAME and /exchanges/NAME/KEY";
const UNROUTABLE_HINT: &str = "bind a queue to the address; to drop such events on purpose, put a route for them with \
                               `ignore = true` first in `routes`";

/// The symbol of an error, such as `amqp:not-found`.
pub(super) fn condition(error: &Error) -> String {
    serde_json::to_value(&error.condition).ok().and_then(|name| name.as_str().map(Into::into)).unwrap_or_default()
}

pub(super) fn outcome(address: &str, settled: Result<Settlement, link::SendError>) -> Outcome {
    let text = |problem, hint| format!("the broker {problem} a message for {address:?}; hint: {hint}");

    Err(match settled {
        Ok(Settlement::Accepted(_)) => return Ok(()),
        // AMQP's `Rejected` does not prove that the message is at fault: a full queue can cause it too.
        Ok(Settlement::Rejected(rejection)) => match rejection.error {
            Some(error) => refusal(address, &error),
            None => held(text("rejected", "check whether the queue is full")),
        },
        Ok(Settlement::Released(_)) => held(text("found no queue to store", UNROUTABLE_HINT)),
        // What remains is chiefly `Modified`, which does not say whether the message or the broker is at fault.
        Ok(_) => doubtful(text("returned", "see the broker's log")),
        Err(link::SendError::MessageSizeExceeded(size)) => too_large(size.size as usize, size.max_size as usize),
        Err(link::SendError::LinkStateError(error)) => lost_link(address, link_error(&error), &error),
        Err(link::SendError::Detached(error)) => detached(address, &error),
        Err(error) => lost_link(address, None, &error),
    })
}

pub(super) fn too_large(bytes: usize, bytes_max: usize) -> SendError {
    rejected(format!(
        "the message has {bytes} bytes, and the limit is {bytes_max}; hint: raise the broker's limit and \
         `message_bytes_max`, then retry the event"
    ))
}

fn refusal(address: &str, error: &Error) -> SendError {
    let condition = condition(error);
    let description = error.description.as_deref().unwrap_or_default();
    // The description may quote the message, so it is kept out of the first line, which is logged.
    let text = |hint| format!("the broker refused {address:?} with {condition}; hint: {hint}\n{description}");

    match &*condition {
        "amqp:link:message-size-exceeded" => rejected(text("raise the broker's limit, then retry the event")),
        "amqp:not-found" | "amqp:resource-deleted" | "amqp:invalid-field" => held(text(ADDRESS_HINT)),
        "amqp:unauthorized-access" => held(text("give the user the permission for this address")),
        "amqp:resource-limit-exceeded" => held(text("check whether the queue or the broker's disk is full")),
        "com.microsoft:entity-disabled" => held(text("enable the queue or topic")),
        "com.microsoft:server-busy" => unavailable(text("scale the namespace, or set `rate_max`")),
        TIMEOUT => unknown(text("check the namespace's health")),
        _ => doubtful(text("see the broker's log")),
    }
}

/// Classifies a failure to attach a sender. No message has been sent, so none is rejected.
pub(super) fn refused_link(address: &str, error: &SenderAttachError) -> SendError {
    match error {
        SenderAttachError::RemoteClosedWithError(error)
        | SenderAttachError::SessionStopped(SessionStopReason::RemoteEndedWithError(error)) => {
            let refusal = refusal(address, error);
            match refusal.kind {
                SendErrorKind::Unavailable | SendErrorKind::Unknown => refusal,
                _ => held(refusal.message),
            }
        }
        SenderAttachError::IncomingTargetIsNone => {
            held(format!("the broker refused {address:?}; hint: {ADDRESS_HINT}"))
        }
        error => unavailable(format!("cannot attach to {address:?}: {error}; hint: see the broker's log")),
    }
}

pub(super) fn detached(address: &str, error: &DetachError) -> SendError {
    let cause = match error {
        DetachError::RemoteClosedWithError(cause)
        | DetachError::RemoteDetachedWithError(cause)
        | DetachError::SessionStopped(SessionStopReason::RemoteEndedWithError(cause)) => Some(cause),
        _ => None,
    };
    lost_link(address, cause, error)
}

fn link_error(error: &LinkStateError) -> Option<&Error> {
    match error {
        LinkStateError::RemoteClosedWithError(cause)
        | LinkStateError::RemoteDetachedWithError(cause)
        | LinkStateError::SessionStopped(SessionStopReason::RemoteEndedWithError(cause)) => Some(cause),
        _ => None,
    }
}

/// The cause belongs to the link, so it cannot reject one of the messages on it. Unless it shows that the address takes no
/// messages, those in flight may have been stored before the link ended.
fn lost_link(address: &str, cause: Option<&Error>, error: &dyn std::fmt::Display) -> SendError {
    match cause.map(|cause| refusal(address, cause)) {
        Some(refusal) if refusal.kind == SendErrorKind::PlaceUnavailable => refusal,
        Some(refusal) => unknown(refusal.message),
        None => {
            unknown(format!("the link to {address:?} was lost: {error}; hint: check the network and the broker's log"))
        }
    }
}

/// The broker's reason for refusing a receiver, if it gave one.
pub(super) fn receiver_refusal(error: &ReceiverAttachError) -> Option<&Error> {
    match error {
        ReceiverAttachError::RemoteClosedWithError(cause)
        | ReceiverAttachError::SessionStopped(SessionStopReason::RemoteEndedWithError(cause)) => Some(cause),
        _ => None,
    }
}

/// Whether Service Bus has ended a new link because no message session (an ordered group of messages) has any to deliver.
pub(super) fn is_idle_session(error: &RecvError) -> bool {
    let RecvError::LinkStateError(error) = error else { return false };
    link_error(error).is_some_and(|cause| condition(cause) == TIMEOUT)
}

pub(super) fn explain_receiver(error: &ReceiverAttachError) -> String {
    let Some(cause) = receiver_refusal(error) else { return format!("cannot attach: {error}; hint: {ADDRESS_HINT}") };
    let condition = condition(cause);
    let hint = match &*condition {
        "amqp:unauthorized-access" => "give the user the permission to receive from this address",
        "amqp:not-allowed" => "on Service Bus, `sessions` must match the queue's or subscription's setting",
        _ => "create the queue, or correct `topics`; RabbitMQ's addresses are /queues/NAME",
    };

    format!("the broker refused with {condition}: {}; hint: {hint}", cause.description.as_deref().unwrap_or_default())
}
