//! What an error says: whose fault it is, and what mends it.

use postbox::DatabaseError;

/// What an effect may fail with.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The event can never have its effect: it is a dead letter at once, with this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Reject(pub String);

/// The state that was fetched is older than what another transaction has put there meanwhile.
#[derive(Debug, thiserror::Error)]
#[error("a newer state was there before the one that was fetched")]
pub(crate) struct Overtaken;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// The database is away, or takes nothing: nobody's fault, and no attempt.
    Outage,
    /// Another transaction was in the way: again, at once.
    Conflict,
    /// A lock did not come in time. Of a batch that is a conflict; an event alone fails, by its handler's own limit.
    Locked,
    /// The event fails.
    Event,
    /// The event fails for good.
    Rejected,
}

/// SQLSTATEs of a server that stops, starts, has no connection or room left, or cannot write: classes 08, 53, 57, and a standby's. Not those
/// that a single statement can bring about, again and again.
fn is_outage(state: &str) -> bool {
    let class = ["08", "53", "57"].iter().any(|class| state.starts_with(class));
    class && !matches!(state, "57014" | "53400") || state == "25006"
}

impl Trouble {
    /// An effect may wrap what a driver said in an error of its own.
    pub(crate) fn of(error: &Error) -> Trouble {
        let mut next: Option<&(dyn std::error::Error + 'static)> = Some(&**error);
        while let Some(error) = next {
            if error.is::<Reject>() {
                return Trouble::Rejected;
            }
            if error.is::<Overtaken>() {
                return Trouble::Conflict;
            }
            if let Some(error) = error.downcast_ref::<sqlx::Error>() {
                return Trouble::of_driver(error);
            }
            if let Some(state) = error.downcast_ref::<DatabaseError>().and_then(DatabaseError::sqlstate) {
                return Trouble::of_state(state);
            }
            next = error.source();
        }
        Trouble::Event
    }

    fn of_driver(error: &sqlx::Error) -> Trouble {
        use sqlx::Error::{Database, Io, PoolClosed, PoolTimedOut, Tls, WorkerCrashed};
        match error {
            Database(error) => error.code().map_or(Trouble::Event, |state| Trouble::of_state(&state)),
            Io(_) | PoolClosed | PoolTimedOut | Tls(_) | WorkerCrashed => Trouble::Outage,
            _ => Trouble::Event,
        }
    }

    fn of_state(state: &str) -> Trouble {
        match state {
            "40001" | "40P01" => Trouble::Conflict,
            "55P03" => Trouble::Locked,
            state if is_outage(state) => Trouble::Outage,
            _ => Trouble::Event,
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
        assert_eq!(Trouble::of(&sqlx::Error::PoolTimedOut.into()), Trouble::Outage);
        assert_eq!(Trouble::of(&sqlx::Error::RowNotFound.into()), Trouble::Event);
        assert_eq!(Trouble::of(&Reject("never".into()).into()), Trouble::Rejected);
        assert_eq!(Trouble::of(&"anything".into()), Trouble::Event);
        assert_eq!(Trouble::of(&Wrapped(sqlx::Error::PoolTimedOut).into()), Trouble::Outage, "whoever wrapped it");
        assert!(is_outage("57P01") && is_outage("53300") && is_outage("25006"));
        assert!(!is_outage("57014") && !is_outage("23505"), "a statement that took too long may always do so");
    }
}
