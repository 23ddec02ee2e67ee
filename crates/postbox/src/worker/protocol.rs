//! What differs between the databases in the queue's protocol, and the values that it exchanges.

use super::QueuedEvent;
use ::sqlx::{Database, Error};
use std::time::Duration;

/// A database that can have a receive queue: `sqlx::Postgres`, or `sqlx::MySql` with the Cargo feature `sqlx-mysql`. The
/// trait is sealed.
pub trait QueueDatabase: Database + sealed::Protocol {}

/// The routines that a lease comes from and ends with.
#[derive(Clone, Copy, PartialEq)]
pub enum Version {
    /// `take` and `complete`, on a queue that has not been migrated.
    First,
    /// `dispatch`, `begin_lease` and `finish_lease`.
    Guarded,
}

/// The events of one transaction, of which there is at least one.
pub(super) struct Lease {
    pub(super) id: String,
    pub(super) version: Version,
    pub(super) events: Vec<QueuedEvent>,
}

impl Lease {
    /// Groups adjacent rows by their lease.
    pub(super) fn group(rows: Vec<LeasedEvent>, version: Version) -> Vec<Lease> {
        let mut leases: Vec<Lease> = Vec::new();
        for LeasedEvent { lease, event } in rows {
            match leases.last_mut() {
                Some(last) if last.id == lease => last.events.push(event),
                _ => leases.push(Lease { id: lease, version, events: vec![event] }),
            }
        }
        leases
    }
}

/// A row of `take` or `dispatch`.
pub struct LeasedEvent {
    pub(super) lease: String,
    pub(super) event: QueuedEvent,
}

/// How a lease ends after a rollback. The comment of `end_lease` explains each.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Outcome {
    Failed,
    Deferred(Duration),
    Dead,
    Unhandled,
    Ended,
}

impl Outcome {
    pub(super) fn name(self) -> &'static str {
        match self {
            Outcome::Failed => "failed",
            Outcome::Deferred(_) => "deferred",
            Outcome::Dead => "dead",
            Outcome::Unhandled => "unhandled",
            Outcome::Ended => "ended",
        }
    }
}

pub(super) mod sealed {
    use super::{LeasedEvent, Version};
    use ::sqlx::{Database, Error, Pool};
    use tokio::sync::Notify;

    /// Each `schema` is quoted, and each `lease` is a literal.
    pub trait Protocol: Database {
        /// Calls a routine that is a function on PostgreSQL and a procedure on MySQL.
        const CALL: &str;
        /// Goes before a function that runs in a transaction of its own.
        const OWN_TRANSACTION: &str;
        /// Undoes what `begin_sql` has set for the session, once the transaction has ended.
        const RESET: Option<&str> = None;

        fn quote(name: &str) -> String;

        /// A literal that means the same with every setting of the server. With it, `AssertSqlSafe` holds.
        fn literal(text: &str) -> String;

        /// Runs a call of `declare_consumer`, and commits it.
        fn declare_sql(call: &str) -> String;

        fn begin_sql(schema: &str, lease: &str, version: Version) -> String;

        fn finish_sql(schema: &str, lease: &str) -> String;

        /// Whether a routine or a savepoint does not exist.
        fn is_missing(error: &Error) -> bool;

        /// Whether the server rolls the whole transaction back with this error.
        fn rolls_back(error: &Error) -> bool;

        /// Whether an error of class 42 only reports a limit, which waiting can overcome.
        fn is_limit(_: &Error) -> bool {
            false
        }

        /// Runs statements in one round trip, and returns whether the last row begins with a true value.
        fn ask(connection: &mut Self::Connection, sql: String) -> impl Future<Output = Result<bool, Error>> + Send;

        /// Runs a call of `take` or `dispatch`.
        fn lease(
            connection: &mut Self::Connection,
            call: String,
            version: Version,
        ) -> impl Future<Output = Result<Vec<LeasedEvent>, Error>> + Send;

        /// Notifies `wake` whenever the consumer has new events. Never returns.
        fn listen(pool: &Pool<Self>, consumer: &str, wake: &Notify) -> impl Future<Output = ()> + Send;
    }
}

pub(super) fn has_sqlstate(error: &Error, prefixes: &[&str]) -> bool {
    let state = error.as_database_error().and_then(|error| error.code());
    state.is_some_and(|state| prefixes.iter().any(|prefix| state.starts_with(prefix)))
}

/// Whether waiting cannot help. Class 42 is a missing object or privilege, 3F a missing schema, and 2D a connection that
/// came from the pool inside a transaction.
pub(super) fn is_fatal<DB: QueueDatabase>(error: &Error) -> bool {
    (has_sqlstate(error, &["42", "3F", "2D", "PB010", "PB011", "PB012"]) && !DB::is_limit(error))
        || matches!(error, Error::Decode(_) | Error::ColumnDecode { .. })
}

pub(super) fn undecodable(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Decode(Box::new(error))
}

/// Reads a row with the columns of `take`, whose UUIDs and headers are text.
macro_rules! leased_event {
    ($row:expr) => {{
        let event = $crate::worker::QueuedEvent {
            event_id: $row.try_get::<&str, _>("event_id")?.parse().map_err(undecodable)?,
            event_type: $row.try_get("event_type")?,
            aggregate_type: $row.try_get("aggregate_type")?,
            aggregate_id: $row.try_get("aggregate_id")?,
            aggregate_seq: $row.try_get("aggregate_seq")?,
            schema_version: $row.try_get("schema_version")?,
            content_type: $row.try_get("content_type")?,
            headers: serde_json::from_str($row.try_get("headers")?).map_err(undecodable)?,
            payload: $row.try_get("payload")?,
            topic: $row.try_get("topic")?,
            attempts: $row.try_get::<i32, _>("attempts")?.unsigned_abs(),
        };
        Ok(LeasedEvent { lease: $row.try_get("lease")?, event })
    }};
}

pub(super) use leased_event;
