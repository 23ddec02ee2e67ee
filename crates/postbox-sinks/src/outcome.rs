//! Short constructors for the outcomes of a send. An error's kind tells the engine whether and when to retry.
//!
//! An event has a limited number of attempts. After the last one it is dead: it waits for an operator.

use postbox_engine::{SendError, SendErrorKind};
use std::time::Duration;

/// The outcome of one message.
pub(crate) type Outcome = Result<(), SendError>;

/// The minimum backoff of an event whose destination is missing, full or forbidden.
const DESTINATION_BACKOFF: Duration = Duration::from_secs(5);

/// The message can never be accepted, so its event is dead.
pub(crate) fn rejected(text: impl Into<String>) -> SendError {
    SendError::new(SendErrorKind::Rejected, text)
}

/// Rejects a message whose topic no destination can have.
pub(crate) fn invalid_topic(problem: String) -> SendError {
    rejected(format!("{problem}; hint: change the topic, then retry the event"))
}

/// The message was refused, and uses an attempt.
pub(crate) fn failed(text: impl Into<String>) -> SendError {
    SendError::new(SendErrorKind::Failed, text)
}

/// This destination is missing, full or forbidden. Its events wait without using attempts, and the others continue.
pub(crate) fn held(text: impl Into<String>) -> SendError {
    SendError { retry_after: Some(DESTINATION_BACKOFF), ..SendError::new(SendErrorKind::PlaceUnavailable, text) }
}

/// The message was refused, and either it or the broker may be at fault. [`crate::blame`] decides which.
pub(crate) fn doubtful(text: impl Into<String>) -> SendError {
    SendError::new(SendErrorKind::Doubtful, text)
}

/// The broker takes no message at the moment.
pub(crate) fn unavailable(text: impl Into<String>) -> SendError {
    SendError::new(SendErrorKind::Unavailable, text)
}

/// The message may or may not have arrived.
pub(crate) fn unknown(text: impl Into<String>) -> SendError {
    SendError::new(SendErrorKind::Unknown, text)
}
