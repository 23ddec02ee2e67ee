//! What a handler gets, and what it returns if it cannot apply the event.

use super::inspect;
use super::protocol::Kind;
use crate::{EventId, TypedEvent};
use serde::de::DeserializeOwned;
use std::any::{Any, type_name};
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::panic::Location;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The longest delay that the queue accepts.
const DELAY_MAX: Duration = Duration::from_secs(30 * 86_400);

/// An event from the receive queue. To test a handler, start from `QueuedEvent::default()` and set the fields.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct QueuedEvent {
    /// The event id. Use it as the idempotency key of external calls, which a rollback does not undo.
    pub event_id: EventId,
    /// The event type, such as `order.placed`. Empty if the producer did not set it.
    pub event_type: String,
    /// The aggregate type, such as `order`.
    pub aggregate_type: String,
    /// The aggregate id. Empty if the event has none.
    pub aggregate_id: String,
    /// The event's number within its aggregate, if the producer set one.
    pub aggregate_seq: Option<i64>,
    /// The version of the payload's schema.
    pub schema_version: i32,
    /// The payload's media type.
    pub content_type: String,
    /// The producer's headers, such as `traceparent`.
    pub headers: BTreeMap<String, String>,
    /// The payload, or `None` for a tombstone.
    pub payload: Option<Vec<u8>>,
    /// The topic that the event arrived on.
    pub topic: String,
    /// The number of earlier attempts that failed.
    pub attempts: u32,
    /// When the event was written to the outbox. For a broker's message it is the message's time, or else that of its
    /// arrival. The default is the Unix epoch.
    pub published_at: SystemTime,
    /// Whether an operator has queued the event from the history, as with `postbox consumers add --since`. A handler can
    /// use this to skip a notification about an old event.
    pub is_backfill: bool,
    /// Whether `postbox consumers rebuild` delivers the event again.
    pub(super) is_repeat: bool,
}

impl Default for QueuedEvent {
    fn default() -> QueuedEvent {
        QueuedEvent {
            event_id: EventId::default(),
            event_type: String::new(),
            aggregate_type: String::new(),
            aggregate_id: String::new(),
            aggregate_seq: None,
            schema_version: 0,
            content_type: String::new(),
            headers: BTreeMap::new(),
            payload: None,
            topic: String::new(),
            attempts: 0,
            published_at: SystemTime::UNIX_EPOCH,
            is_backfill: false,
            is_repeat: false,
        }
    }
}

impl QueuedEvent {
    /// Deserializes the JSON payload. A tombstone is read as `null`.
    ///
    /// # Errors
    /// The payload is not valid JSON, or does not match `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(self.payload.as_deref().unwrap_or(b"null"))
    }

    /// Deserializes the payload if the event has the type and the schema version of `E`. Otherwise returns `None`.
    ///
    /// # Errors
    /// See [`QueuedEvent::json`].
    pub fn typed<E: TypedEvent + DeserializeOwned>(&self) -> Result<Option<E>, serde_json::Error> {
        if self.event_type != E::TYPE || self.schema_version != E::VERSION {
            return Ok(None);
        }

        self.json().map(Some)
    }
}

/// Why a handler did not apply its event. The operator `?` converts any error or text into one that uses an attempt.
///
/// ```
/// use postbox::worker::HandlerError;
/// use std::time::Duration;
///
/// fn charge(status: u16) -> Result<(), HandlerError> {
///     match status {
///         200 => Ok(()),
///         409 => Err(HandlerError::later(Duration::from_secs(5), "the customer's account is locked")),
///         503 => Err(HandlerError::pause_consumer(Duration::from_secs(30), "the payment provider is down")),
///         _ => Err(format!("the payment failed with {status}").into()),
///     }
/// }
/// assert_eq!(charge(503).unwrap_err().delay(), Some(Duration::from_secs(30)));
/// ```
#[derive(Debug)]
pub struct HandlerError {
    cause: Box<dyn Error + Send + Sync>,
    /// Stands in for the message of a cause that cannot be displayed.
    type_name: &'static str,
    kind: Kind,
    location: Option<&'static Location<'static>>,
    /// The number of the error with which MySQL rolled the transaction back, if the cause does not show that.
    rollback: Option<u16>,
    /// The event whose handler has returned this error.
    event_id: Option<EventId>,
}

impl HandlerError {
    fn new<E: Into<Box<dyn Error + Send + Sync>>>(
        cause: E,
        kind: Kind,
        location: Option<&'static Location<'static>>,
    ) -> HandlerError {
        HandlerError {
            cause: cause.into(),
            type_name: type_name::<E>(),
            kind,
            location,
            rollback: None,
            event_id: None,
        }
    }

    /// Tries the event again after `delay`, at most 30 days, and uses no attempt. Only this event and the later ones of its
    /// aggregate wait, and the other events of a batch run alone. To make all events wait, return
    /// [`HandlerError::pause_consumer`].
    pub fn later(delay: Duration, reason: impl Into<Box<dyn Error + Send + Sync>>) -> HandlerError {
        HandlerError::new(reason, Kind::Later(delay.min(DELAY_MAX)), None)
    }

    /// Stops all workers of the consumer for `delay`, at most 30 days. Return it if no event can succeed meanwhile, as when
    /// a provider is down. The event uses no attempt, and goes behind all due events. Handlers that are already running finish.
    ///
    /// Operators read `reason` in `postbox status`, and can end the pause with `postbox resume`.
    pub fn pause_consumer(delay: Duration, reason: impl Into<Box<dyn Error + Send + Sync>>) -> HandlerError {
        HandlerError::new(reason, Kind::Pause(delay.min(DELAY_MAX)), None)
    }

    /// Makes the event dead at once. Return it if no retry can succeed, for example because the payload is invalid.
    #[track_caller]
    pub fn permanent(reason: impl Into<Box<dyn Error + Send + Sync>>) -> HandlerError {
        HandlerError::new(reason, Kind::Permanent, Some(Location::caller()))
    }

    /// Says that this worker does not know the event's type or version. If the consumer lists its types, all events of
    /// that type and version wait for another worker. For a consumer of all types, this is an ordinary failure.
    ///
    /// If no running worker has declared the type, a waiting event steps aside after five minutes, so that its aggregate
    /// goes on. The event returns when a worker has a handler.
    pub fn unhandled(event: &QueuedEvent) -> HandlerError {
        let reason = format!(
            "no handler for event type {:?}, version {}; hint: handle it, and retry the event if it is dead",
            event.event_type, event.schema_version
        );
        HandlerError::new(reason, Kind::Unhandled, None)
    }

    /// The delay that [`HandlerError::later`] or [`HandlerError::pause_consumer`] set.
    pub fn delay(&self) -> Option<Duration> {
        self.kind.delay()
    }

    /// Whether [`HandlerError::pause_consumer`] made this error.
    pub fn is_pause(&self) -> bool {
        matches!(self.kind, Kind::Pause(_))
    }

    /// `FILE:LINE:COLUMN` of the `?` or the call that made this error, unless the worker itself made it.
    pub(super) fn location(&self) -> Option<String> {
        let location = self.location?;
        // The worker's own code is in this file's directory. A location there would not point to the user's handler.
        let is_own = Path::new(location.file()).parent() == Path::new(file!()).parent();
        if is_own { None } else { Some(location.to_string()) }
    }

    /// The text for the log and the queue. Unlike `Display`, this cannot panic.
    pub(super) fn message(&self) -> String {
        inspect::message(&*self.cause, self.type_name)
    }

    /// An error with the same effect on the event. Its cause is only the text of this error's cause.
    pub(super) fn copy(&self) -> HandlerError {
        HandlerError { cause: self.message().into(), ..*self }
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind
    }

    /// Replaces the kind, which tells the SQL function `fail_lease` how to treat the failure.
    pub(super) fn with(self, kind: Kind) -> HandlerError {
        HandlerError { kind, ..self }
    }

    /// Notes the number of the error with which MySQL has rolled the transaction back.
    pub(super) fn with_rollback(self, number: u16) -> HandlerError {
        HandlerError { rollback: Some(number), ..self }
    }

    pub(super) fn of_event(self, event: &QueuedEvent) -> HandlerError {
        HandlerError { event_id: Some(event.event_id), ..self }
    }

    pub(super) fn event_id(&self) -> Option<EventId> {
        self.event_id
    }

    pub(super) fn rollback(&self) -> Option<u16> {
        self.rollback
    }

    pub(super) fn of_panic(panic: &(dyn Any + Send)) -> HandlerError {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        format!("the handler panicked: {}", text.unwrap_or("no message")).into()
    }

    /// The first of the causes that comes from the database server. The worker needs its error code, for example to tell
    /// whether the server has rolled the transaction back.
    pub(super) fn database_cause(&self) -> Option<&::sqlx::Error> {
        inspect::causes(&*self.cause)
            .filter_map(|error| error.downcast_ref::<::sqlx::Error>())
            .find(|error| error.as_database_error().is_some())
    }
}

impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for HandlerError {
    #[track_caller]
    fn from(error: E) -> HandlerError {
        HandlerError::new(error, Kind::Error, Some(Location::caller()))
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}
