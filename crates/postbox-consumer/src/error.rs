//! Handler errors and their classification, which decides whether a worker retries, waits or dead-letters an event.

use postbox::{DatabaseError, inspect};

// The SQLSTATEs that decide an error's kind.
const READ_ONLY_TRANSACTION: &str = "25006";
const SERIALIZATION_FAILURE: &str = "40001";
const DEADLOCK_DETECTED: &str = "40P01";
const CONFIGURATION_LIMIT_EXCEEDED: &str = "53400";
const LOCK_NOT_AVAILABLE: &str = "55P03";
const QUERY_CANCELED: &str = "57014";

/// The error type of a [`Handler`](crate::Handler).
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The text of an error for the log or a dead letter. A handler's error may panic when it is displayed, but this cannot.
pub(crate) fn message_of(error: &Error) -> String {
    inspect::message(&**error, None)
}

/// Return this error from a handler when an event can never succeed. The event becomes a dead letter immediately, with
/// the string as the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Reject(pub String);

/// Another transaction stored a newer state while `Handler::fetch` was running.
#[derive(Debug, thiserror::Error)]
#[error("the fetched state is not newer than the stored state")]
pub(crate) struct StaleFetch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// The database is unavailable or cannot write. This does not count as an attempt.
    Outage,
    /// A conflict with another transaction, such as a serialization failure or deadlock. Retried promptly.
    Conflict,
    /// A lock timeout. For a batch it signals contention. For a single event it is a failure, because the consumer sets
    /// no lock timeout there.
    Locked,
    /// The event failed and can be retried.
    Event,
    /// The event failed permanently.
    Rejected,
}

/// Whether the SQLSTATE indicates an outage: classes 08 (connection), 53 (resources) and 57 (shutdown or startup), or
/// a read-only standby. Excludes the errors that one statement can cause on every attempt.
fn is_outage(state: &str) -> bool {
    let has_outage_class = ["08", "53", "57"].iter().any(|class| state.starts_with(class));
    let is_caused_by_statement = matches!(state, QUERY_CANCELED | CONFIGURATION_LIMIT_EXCEEDED);

    (has_outage_class && !is_caused_by_statement) || state == READ_ONLY_TRANSACTION
}

impl ErrorKind {
    /// Classifies an error. Walks the source chain, because a handler may wrap the driver's error.
    pub(crate) fn of(error: &Error) -> ErrorKind {
        for error in inspect::causes(&**error) {
            if error.is::<Reject>() {
                return ErrorKind::Rejected;
            }
            if error.is::<StaleFetch>() {
                return ErrorKind::Conflict;
            }
            if let Some(error) = error.downcast_ref::<sqlx::Error>() {
                return ErrorKind::of_driver(error);
            }
            if let Some(state) = error.downcast_ref::<DatabaseError>().and_then(DatabaseError::sqlstate) {
                return ErrorKind::of_state(state);
            }
        }
        ErrorKind::Event
    }

    fn of_driver(error: &sqlx::Error) -> ErrorKind {
        use sqlx::Error::{Database, Io, PoolClosed, PoolTimedOut, Tls, WorkerCrashed};
        match error {
            Database(error) => error.code().map_or(ErrorKind::Event, |state| ErrorKind::of_state(&state)),
            Io(_) | PoolClosed | PoolTimedOut | Tls(_) | WorkerCrashed => ErrorKind::Outage,
            _ => ErrorKind::Event,
        }
    }

    fn of_state(state: &str) -> ErrorKind {
        match state {
            SERIALIZATION_FAILURE | DEADLOCK_DETECTED => ErrorKind::Conflict,
            LOCK_NOT_AVAILABLE => ErrorKind::Locked,
            state if is_outage(state) => ErrorKind::Outage,
            _ => ErrorKind::Event,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the invoice was not paid")]
    struct Wrapped(#[source] sqlx::Error);

    #[test]
    fn outages_differ_from_event_failures() {
        assert_eq!(ErrorKind::of(&sqlx::Error::PoolTimedOut.into()), ErrorKind::Outage);
        assert_eq!(ErrorKind::of(&sqlx::Error::RowNotFound.into()), ErrorKind::Event);
        assert_eq!(ErrorKind::of(&Reject("never".into()).into()), ErrorKind::Rejected);
        assert_eq!(ErrorKind::of(&"anything".into()), ErrorKind::Event);
        assert_eq!(ErrorKind::of(&Wrapped(sqlx::Error::PoolTimedOut).into()), ErrorKind::Outage, "a wrapped error");

        // These are a shutdown, too many connections and a read-only server, then a cancellation and a unique violation.
        assert!(is_outage("57P01") && is_outage("53300") && is_outage("25006"));
        assert!(!is_outage("57014") && !is_outage("23505"), "a statement that took too long may always do so");
    }
}
