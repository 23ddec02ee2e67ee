//! The [`Sink`] trait: the last step of the flow, which delivers messages to a broker or endpoint.
//!
//! A sink reports one outcome per message and never reports an unknown outcome as success.
//!
//! A *key* stands for an aggregate. An event is *dead* once it is rejected or has used up its attempts.

use crate::Message;
use std::future::Future;
use std::time::Duration;

/// Delivers messages to a broker or endpoint. Every sink must pass the conformance suite in `postbox-testkit`.
pub trait Sink: Send + Sync + 'static {
    /// The limits that the relay must respect. Must return the same value on every call.
    fn limits(&self) -> Limits;

    /// Starts connecting in the background and returns immediately. Errors are left for `send` to report. The relay
    /// calls this before it acquires the lease, so that a standby is connected too.
    fn prepare(&self) {}

    /// Sends a batch and returns one outcome per message, in the same order. Up to `in_flight_max` calls run
    /// concurrently. Dropping the future cancels the batch: unsent messages must stay unsent, and none counts as
    /// acknowledged.
    fn send(&self, batch: &[Message]) -> impl Future<Output = Vec<Result<(), SendError>>> + Send;

    /// Checks the connection and permissions without sending an event.
    fn check(&self) -> impl Future<Output = Result<(), SendError>> + Send;
}

/// A sink's capacity and ordering guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum messages per batch.
    pub batch_max: usize,
    /// Maximum bytes per batch, measured by [`crate::Event::bytes`], which excludes envelopes. A larger event is sent
    /// in its own batch.
    pub bytes_max: usize,
    /// Maximum concurrent batches.
    pub in_flight_max: usize,
    /// Whether messages of one key reach the broker in call order, even across concurrent batches. If one fails through
    /// a fault of the destination, all later messages of its key must fail too. If false, the relay keeps at most one
    /// message per key in flight.
    pub keeps_key_order: bool,
}

/// Why a message was not acknowledged.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct SendError {
    /// Determines how the relay reacts.
    pub kind: SendErrorKind,
    /// The error message. Must not contain the payload or a secret. Only its first line is logged, so further lines may
    /// quote the destination's response.
    pub message: String,
    /// The minimum backoff, requested by the destination (`Retry-After`) or chosen by the sink.
    pub retry_after: Option<Duration>,
}

/// Whether the message or the sink is at fault, which determines how the relay reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SendErrorKind {
    /// The message will never be accepted. The event becomes dead immediately.
    Rejected,
    /// This message failed, but a retry may succeed. Costs an attempt.
    Failed,
    /// The whole sink is unavailable. The stream pauses. Costs no attempt.
    Unavailable,
    /// This message's destination (such as its topic) is unavailable, but others may work. The event is retried after
    /// `retry_after` while the stream continues. Costs no attempt.
    PlaceUnavailable,
    /// Either the sink or the message may be at fault. The stream pauses, and the event is held for a retry so that it
    /// blocks only its own key. Costs no attempt.
    Doubtful,
    /// There was no response, so the message may have been accepted. The stream pauses and sends it again with the same
    /// id. Costs no attempt.
    Unknown,
    /// The message was skipped because an earlier message of its key failed. That message's verdict determines when
    /// this one is sent. If no earlier message is in flight, this one is sent again after all others that are ready.
    Behind,
}

impl SendError {
    /// Creates an error without `retry_after`.
    pub fn new(kind: SendErrorKind, message: impl Into<String>) -> SendError {
        SendError { kind, message: message.into(), retry_after: None }
    }
}

/// The part of a send error's message that may appear in logs and health reports.
pub(crate) fn summary(message: &str) -> &str {
    message.lines().next().unwrap_or_default()
}
