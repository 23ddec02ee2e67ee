//! Handler errors and their classification, which decides whether a worker retries, waits or dead-letters an event.

use postbox::DatabaseError;

/// The error type of a [`Handler`](crate::Handler).
pub type Error = Box<dyn std::error::Error + Send + Sync>;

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
/// 25006 (read-only standby). Excludes 57014 and 53400, which one statement can cause on every attempt.
fn is_outage(state: &str) -> bool {
    let class = ["08", "53", "57"].iter().any(|class| state.starts_with(class));
    class && !matches!(state, "57014" | "53400") || state == "25006"
}

impl ErrorKind {
    /// Classifies an error. Walks the source chain, because a handler may wrap the driver's error.
    pub(crate) fn of(error: &Error) -> ErrorKind {
        let mut next: Option<&(dyn std::error::Error + 'static)> = Some(&**error);
        while let Some(error) = next {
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
            next = error.source();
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
            "40001" | "40P01" => ErrorKind::Conflict,
            "55P03" => ErrorKind::Locked,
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
    fn an_outage_is_no_events_fault() {
        assert_eq!(ErrorKind::of(&sqlx::Error::PoolTimedOut.into()), ErrorKind::Outage);
        assert_eq!(ErrorKind::of(&sqlx::Error::RowNotFound.into()), ErrorKind::Event);
        assert_eq!(ErrorKind::of(&Reject("never".into()).into()), ErrorKind::Rejected);
        assert_eq!(ErrorKind::of(&"anything".into()), ErrorKind::Event);
        assert_eq!(ErrorKind::of(&Wrapped(sqlx::Error::PoolTimedOut).into()), ErrorKind::Outage, "whoever wrapped it");
        assert!(is_outage("57P01") && is_outage("53300") && is_outage("25006"));
        assert!(!is_outage("57014") && !is_outage("23505"), "a statement that took too long may always do so");
    }
}
