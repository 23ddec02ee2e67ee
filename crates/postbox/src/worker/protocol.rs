//! What differs between the databases in the queue's protocol, and the values that it exchanges.

use super::{HandlerError, QueuedEvent};
use ::sqlx::{Database, Error};
use std::time::{Duration, SystemTime};

/// The length to which the queue cuts an error's text before it adds a note.
const REASON_CHARS_MAX: usize = 3_700;

/// A larger payload costs more as text in the reply of `dispatch_leases` than a further round trip does.
pub(super) const INLINE_BYTES_MAX: usize = 4_096;

// MySQL's error numbers.
const RECORD_HAS_CHANGED: u16 = 1020;
const UNKNOWN_DATABASE: u16 = 1049;
const DEADLOCK: u16 = 1213;
const DOES_NOT_EXIST: u16 = 1305;
const ROUTINE_NOT_GRANTED: u16 = 1370;
/// The limits on a user's connections and resources, and on the server's prepared statements.
const LIMITS: [u16; 3] = [1203, 1226, 1461];

/// A database that can have a receive queue: `sqlx::Postgres`, or `sqlx::MySql` with the Cargo feature `sqlx-mysql`. The
/// trait is sealed.
pub trait QueueDatabase: Database + sealed::Protocol {}

/// The events of one transaction, of which there is at least one.
pub(super) struct Lease {
    pub(super) id: String,
    pub(super) events: Vec<QueuedEvent>,
}

impl Lease {
    /// Groups adjacent rows by their lease.
    pub(super) fn group(rows: Vec<LeasedEvent>) -> Vec<Lease> {
        let mut leases: Vec<Lease> = Vec::new();
        for LeasedEvent { lease, event } in rows {
            match leases.last_mut() {
                Some(last) if last.id == lease => last.events.push(event),
                _ => leases.push(Lease { id: lease, events: vec![event] }),
            }
        }
        leases
    }
}

/// An event from `dispatch_leases`.
pub struct LeasedEvent {
    pub(super) lease: String,
    pub(super) event: QueuedEvent,
}

/// The facts about an event that are not columns of `take`. On MySQL, they are the `status` of the event's row.
#[derive(serde::Deserialize)]
pub struct Delivery {
    #[serde(deserialize_with = "super::timestamp::deserialize")]
    pub(super) published_at: SystemTime,
    pub(super) is_backfill: bool,
    pub(super) is_repeat: bool,
}

/// The arguments of `dispatch_leases` that change between calls.
pub(super) struct Request {
    /// The worker's leases, as a JSON object.
    pub(super) held: String,
    pub(super) max: usize,
    pub(super) report: Report,
}

/// What the worker reports with each call of `dispatch_leases`. The lists hold the ids of leases.
#[derive(Default, serde::Serialize)]
pub(super) struct Report {
    /// The handlers have succeeded without a transaction, so the call completes these leases.
    pub(super) done: Vec<String>,
    /// Running leases, which are lost if their transaction is gone.
    pub(super) with_transaction: Vec<String>,
    /// Running leases, which are lost if they have ended.
    pub(super) without_transaction: Vec<String>,
    /// Asks for `Status::is_drained`.
    pub(super) until_empty: bool,
    /// PostgreSQL leaves a payload with more bytes out of the reply.
    pub(super) inline_max: usize,
}

pub(super) struct Reply {
    pub(super) leases: Vec<Lease>,
    pub(super) status: Status,
}

#[derive(Default, serde::Deserialize)]
pub(super) struct Status {
    /// The running leases of the report that the worker no longer holds.
    pub(super) lost: Vec<String>,
    pub(super) is_drained: bool,
    /// How long the worker's leases are safe without another call.
    pub(super) lease_ms: u64,
    /// For how long a worker that listens has no reason to call, unless it is notified or a lease ends without a commit.
    pub(super) wait_ms: Option<u64>,
    /// All of the database's present warnings, or `None` if this reply does not list them.
    pub(super) warnings: Option<Vec<Warning>>,
    /// The reason for a handler's pause, while that lasts.
    pub(super) paused: Option<String>,
    /// Comes with `is_drained`, if the run cannot apply the events that were committed before it began.
    pub(super) obstacle: Option<String>,
}

/// A message from the database for the worker's log. The code and the subject identify the warning.
#[derive(serde::Deserialize)]
pub(super) struct Warning {
    pub(super) code: String,
    pub(super) subject: String,
    pub(super) text: String,
    pub(super) level: Option<String>,
}

/// Why a lease has failed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    /// The handler never began, so the events use no attempt.
    NotBegun,
    /// The handler ended its transaction itself.
    Ended,
    /// The handler asked to run again after this delay.
    Later(Duration),
    /// The handler asked that the whole consumer waits for this long.
    Pause(Duration),
    Permanent,
    /// The worker has no handler for the event.
    Unhandled,
    /// Any other failure of a handler with a transaction.
    Error,
    /// Any other failure of a handler without a transaction.
    External,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::NotBegun => "not_begun",
            Kind::Ended => "ended",
            Kind::Later(_) => "later",
            Kind::Pause(_) => "pause",
            Kind::Permanent => "permanent",
            Kind::Unhandled => "unhandled",
            Kind::Error => "error",
            Kind::External => "external",
        }
    }

    pub(super) fn delay(self) -> Option<Duration> {
        if let Kind::Later(delay) | Kind::Pause(delay) = self { Some(delay) } else { None }
    }
}

/// The arguments of `fail_lease`.
pub(super) struct Failure {
    pub(super) kind: Kind,
    /// The SQLSTATE, or empty. After a request for a delay or a pause, it is the id of the event that has made it.
    pub(super) code: String,
    /// MySQL's error number, or 0.
    pub(super) number: u16,
    pub(super) reason: String,
}

impl Failure {
    /// Describes a handler's error. A database error's code is passed on only if it can come from the lease's transaction,
    /// and if the handler has not asked for a delay, which the code could shorten.
    pub(super) fn of<DB: QueueDatabase>(error: &HandlerError, has_transaction: bool) -> Failure {
        let has_code = has_transaction && error.delay().is_none();
        let cause = error.database_cause().filter(|_| has_code);
        let rollback = error.rollback().filter(|_| has_code);
        let is_external = error.kind() == Kind::Error && !has_transaction;

        let sqlstate = cause.and_then(|cause| cause.as_database_error()?.code()).map(String::from);
        let delayed = error.delay().and(error.event_id()).map(|id| id.to_string());

        Failure {
            kind: if is_external { Kind::External } else { error.kind() },
            code: sqlstate.or(delayed).unwrap_or_default(),
            number: rollback.or(cause.map(DB::number)).unwrap_or(0),
            reason: reason_of(error),
        }
    }
}

/// The text that the queue stores: the message, shortened to leave room for the line that made the error.
fn reason_of(error: &HandlerError) -> String {
    let frame = error.location().map(|location| format!("\n    at {location}")).unwrap_or_default();
    let room = REASON_CHARS_MAX.saturating_sub(frame.len());

    // PostgreSQL cannot store a NUL character in text.
    let message = error.message().replace('\0', "\\0");
    message.chars().take(room).chain(frame.chars()).collect()
}

/// The result of the probe or of `finish_lease`, which both need the transaction that the worker began.
pub enum Checked<Row> {
    Rows(Vec<Row>),
    /// The transaction is gone, because MySQL rolled it back when the handler's last statement failed with this number.
    RolledBack(u16),
}

/// The result of `fail_lease`.
pub(super) struct Verdict {
    pub(super) outcome: String,
    pub(super) note: Option<String>,
    pub(super) is_dead: bool,
}

pub(super) mod sealed {
    use super::{Checked, Delivery, LeasedEvent, QueuedEvent};
    use crate::worker::wake::Wake;
    use ::sqlx::{Database, Error, Pool};

    /// Each `schema` is quoted, and each `lease` is a literal.
    pub trait Protocol: Database {
        /// Continues the hint to run `postbox migrate`, if the server reports a missing grant like a missing routine.
        const GRANT_HINT: &str = "";
        /// Undoes what `begin_sql` has set for the session, once the transaction has ended.
        const RESET: Option<&str> = None;
        /// The procedure that ends the transactions of frozen workers, if the worker must call one.
        const END_FROZEN: Option<&str> = None;
        /// Selects an outbox row's `payload` as bytes, the microseconds until it is due as `delay_us`, and those from the
        /// Unix epoch to its creation as `created_us`.
        const PAYLOAD_AND_TIMES: &str;

        fn quote(name: &str) -> String;

        /// A literal that means the same with every setting of the server. With it, `AssertSqlSafe` holds.
        fn literal(text: &str) -> String;

        /// Calls `check_owner`, on a server whose databases all share the default schema. `consumer` is a literal.
        fn check_owner_sql(_consumer: &str) -> Option<String> {
            None
        }

        /// Decides whether the worker may continue after an error of that call.
        fn judge_owner_check(error: Error) -> Result<(), Error> {
            Err(error)
        }

        /// On such a server, the last argument of `join_queue` with its comma: the database that claims the consumer.
        fn claimant_argument(_is_schema_set: bool) -> &'static str {
            ""
        }

        /// Runs a call of `join_queue`, and commits it.
        fn declare_sql(call: &str) -> String;

        fn begin_sql(schema: &str, lease: &str) -> String;

        fn finish_sql(schema: &str, lease: &str) -> String;

        /// Makes a query return every character, whatever the connection's character set is.
        fn in_unicode(sql: String) -> String {
            sql
        }

        /// MySQL's error number, or 0.
        fn number(_: &Error) -> u16 {
            0
        }

        /// Runs statements in one round trip. The server sends every value as text.
        fn query(
            connection: &mut Self::Connection,
            sql: String,
        ) -> impl Future<Output = Result<Vec<Self::Row>, Error>> + Send;

        /// Like `query`, for the probe and for `finish_lease`. It must be the first statement after the handler's.
        fn query_after_handler(
            connection: &mut Self::Connection,
            sql: String,
        ) -> impl Future<Output = Result<Checked<Self::Row>, Error>> + Send;

        /// Whether the last row begins with a true value.
        fn is_true(rows: &[Self::Row]) -> Result<bool, Error>;

        fn boolean(row: &Self::Row, column: &str) -> Result<bool, Error>;

        fn text(row: &Self::Row, column: &str) -> Result<Option<String>, Error>;

        /// Reads a row with the columns of `take`.
        fn event(row: &Self::Row, delivery: Delivery) -> Result<QueuedEvent, Error>;

        /// Reads the result of `dispatch_leases`, and fetches the payloads that it has left out. `consumer` is a literal.
        fn leased(
            connection: &mut Self::Connection,
            schema: &str,
            consumer: &str,
            rows: &[Self::Row],
        ) -> impl Future<Output = Result<Vec<LeasedEvent>, Error>> + Send;

        /// Notifies `wake` whenever the consumer has new events. Never returns.
        fn listen(
            pool: &Pool<Self>,
            consumer: &str,
            is_own_session: bool,
            wake: &Wake,
        ) -> impl Future<Output = ()> + Send;
    }
}

pub(super) fn has_sqlstate(error: &Error, prefixes: &[&str]) -> bool {
    let state = error.as_database_error().and_then(|error| error.code());
    state.is_some_and(|state| prefixes.iter().any(|prefix| state.starts_with(prefix)))
}

/// Whether a routine (42883) or a savepoint (3B001) does not exist. With 25P01, the savepoint's whole transaction is gone.
pub(super) fn is_missing<DB: QueueDatabase>(error: &Error) -> bool {
    has_sqlstate(error, &["42883", "3B001", "25P01"]) || DB::number(error) == DOES_NOT_EXIST
}

/// Whether a routine (42883) or its schema (3F000) does not exist. MySQL gives a user with grants on single routines the same
/// error for a routine that is missing and for one that is not granted.
pub(super) fn is_not_installed<DB: QueueDatabase>(error: &Error) -> bool {
    has_sqlstate(error, &["42883", "3F000"])
        || matches!(DB::number(error), DOES_NOT_EXIST | ROUTINE_NOT_GRANTED | UNKNOWN_DATABASE)
}

/// Whether MySQL rolls the whole transaction back with this error.
pub(super) fn rolls_back_transaction(number: u16) -> bool {
    matches!(number, DEADLOCK | RECORD_HAS_CHANGED)
}

/// Whether waiting cannot help. Class 42 is a missing object or privilege, 3F a missing schema, and 2D a connection that
/// came from the pool inside a transaction.
pub(super) fn is_fatal<DB: QueueDatabase>(error: &Error) -> bool {
    // PB010 stands for a call in the wrong transaction, PB011 for an unknown consumer, and PB012 for a bad argument.
    let is_misconfigured = has_sqlstate(error, &["42", "3F", "2D", "PB010", "PB011", "PB012"]);
    // MySQL reports its resource limits in class 42 too, although they are temporary.
    let is_at_limit = LIMITS.contains(&DB::number(error));
    let is_undecodable = matches!(error, Error::Decode(_) | Error::ColumnDecode { .. } | Error::ColumnNotFound(_));

    (is_misconfigured && !is_at_limit) || is_undecodable || matches!(error, Error::Configuration(_))
}

pub(super) fn undecodable(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Decode(Box::new(error))
}

pub(super) fn integer<DB: QueueDatabase>(row: &DB::Row, column: &str) -> Result<i64, Error> {
    DB::text(row, column)?.map_or(Ok(0), |text| text.parse().map_err(undecodable))
}

/// The methods of `Protocol` that differ only in their types. Text needs no check of a column's type.
macro_rules! row_methods {
    () => {
        async fn query(connection: &mut Self::Connection, sql: String) -> Result<Vec<Self::Row>, Error> {
            ::sqlx::raw_sql(::sqlx::AssertSqlSafe(sql)).fetch_all(connection).await
        }

        fn is_true(rows: &[Self::Row]) -> Result<bool, Error> {
            rows.last().map_or(Ok(false), |row| row.try_get(0))
        }

        fn boolean(row: &Self::Row, column: &str) -> Result<bool, Error> {
            row.try_get(column)
        }

        fn text(row: &Self::Row, column: &str) -> Result<Option<String>, Error> {
            row.try_get_unchecked(column)
        }

        fn event(row: &Self::Row, delivery: Delivery) -> Result<$crate::worker::QueuedEvent, Error> {
            let text = |column: &str| row.try_get_unchecked::<&str, _>(column);
            let mut headers = serde_json::Deserializer::from_str(text("headers")?);

            Ok($crate::worker::QueuedEvent {
                event_id: text("event_id")?.parse().map_err(undecodable)?,
                event_type: text("event_type")?.into(),
                aggregate_type: text("aggregate_type")?.into(),
                aggregate_id: text("aggregate_id")?.into(),
                aggregate_seq: row.try_get("aggregate_seq")?,
                schema_version: row.try_get("schema_version")?,
                content_type: text("content_type")?.into(),
                headers: $crate::outbox::headers_as_text(&mut headers).map_err(undecodable)?,
                payload: row.try_get("payload")?,
                topic: text("topic")?.into(),
                attempts: text("attempts")?.parse().map_err(undecodable)?,
                published_at: delivery.published_at,
                is_backfill: delivery.is_backfill,
                is_repeat: delivery.is_repeat,
            })
        }
    };
}

pub(super) use row_methods;
