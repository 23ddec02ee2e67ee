//! From PostgreSQL's errors to the engine's: what to do about it, and what an operator can do. A message names the
//! statement's purpose, the server's words and the SQLSTATE; never a parameter, a row's content or a password.

use postbox_engine::{SourceError, SourceErrorKind};
use std::error::Error as _;
use std::future::Future;
use std::time::Duration;
use tokio_postgres::error::SqlState;

/// How long one statement may take before the connection counts as lost. Longer than the longest that is sound (a
/// walk over a bulk writer's uncommitted rows), since TCP's own time-outs notice a dead peer earlier.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The code that a read raises after the definition of the outbox has changed. Plain SQL cannot choose a SQLSTATE, so the
/// statement casts this token to a number, and the server quotes it in the error, in every locale.
pub(crate) const LAYOUT_CHANGED: &str = "postbox_outbox_layout_changed";

/// What a pooler does that gives a client another of the server's sessions for each transaction.
pub(crate) const POOLER_HINT: &str = "a pooler in transaction mode stands between (PgBouncer: pool_mode = transaction). \
     Give source.url, and source.listen_url if it is set, a pool in session mode or the server's own address; one of the two alone does not do";

pub(crate) fn refused(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Refused, message)
}

pub(crate) fn unavailable(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Unavailable, message)
}

/// `doing` completes "PostgreSQL: could not ..".
pub(crate) fn failed(doing: &str, error: tokio_postgres::Error) -> SourceError {
    let (kind, message) = match error.as_db_error() {
        Some(db) => by_state(doing, db.code(), db.message()),
        None if distrusted(&error) => (
            SourceErrorKind::Refused,
            format!(
                "PostgreSQL: could not {doing}: {}. Name the authority by sslrootcert=FILE and the host as its certificate does; \
                 sslmode=verify-ca leaves the host's name out, sslmode=require checks nothing",
                chain(&error)
            ),
        ),
        None => (SourceErrorKind::Unavailable, format!("PostgreSQL: could not {doing}: {}", chain(&error))),
    };
    SourceError::new(kind, message).caused_by(error)
}

/// The same for what a server answered where tokio-postgres does not read.
pub(crate) fn answered(doing: &str, code: &str, message: &str) -> SourceError {
    let (kind, message) = by_state(doing, &SqlState::from_code(code), message);
    SourceError::new(kind, message)
}

/// The SQLSTATE behind an error that [`failed`] made.
pub(crate) fn sqlstate(error: &SourceError) -> Option<&SqlState> {
    error.source.as_ref()?.downcast_ref::<tokio_postgres::Error>()?.code()
}

fn causes(error: &tokio_postgres::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

/// The error and its causes, in one line.
fn chain(error: &tokio_postgres::Error) -> String {
    causes(error).fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// The server showed a certificate that is not to be trusted.
fn distrusted(error: &tokio_postgres::Error) -> bool {
    causes(error).any(|cause| {
        let inner = cause.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        inner.is_some_and(|e| matches!(e.downcast_ref(), Some(rustls::Error::InvalidCertificate(_))))
    })
}

fn by_state(doing: &str, code: &SqlState, message: &str) -> (SourceErrorKind, String) {
    let plain = format!("PostgreSQL: could not {doing}: {message} (SQLSTATE {})", code.code());
    let remedy = match code {
        c if *c == SqlState::UNDEFINED_TABLE
            || *c == SqlState::UNDEFINED_COLUMN
            || *c == SqlState::UNDEFINED_FUNCTION
            || *c == SqlState::INVALID_SCHEMA_NAME =>
        {
            "postbox's tables are missing or were altered; hint: `postbox repair` recreates what was dropped"
        }
        c if *c == SqlState::INSUFFICIENT_PRIVILEGE => {
            "the relay's role lacks a right or is subject to row-level security; `postbox migrate --print --roles WRITER,RELAY` prints the grants that it needs"
        }
        c if *c == SqlState::INVALID_PASSWORD || *c == SqlState::INVALID_AUTHORIZATION_SPECIFICATION => {
            "check user, password and pg_hba.conf, and whether the role may log in"
        }
        c if *c == SqlState::INVALID_SQL_STATEMENT_NAME || *c == SqlState::DUPLICATE_PSTATEMENT => {
            return (SourceErrorKind::Refused, format!("{plain}: another's session answered, as where {POOLER_HINT}"));
        }
        c if *c == SqlState::INVALID_TEXT_REPRESENTATION && message.contains(LAYOUT_CHANGED) => {
            return (
                SourceErrorKind::Unavailable,
                "PostgreSQL: the outbox table may have been altered; the relay verifies it again".into(),
            );
        }
        c if *c == SqlState::INVALID_CATALOG_NAME => "create the database, or correct the URL",
        _ => {
            let remedy = passes(code).map(|remedy| format!(". {remedy}"));
            return (SourceErrorKind::Unavailable, plain + &remedy.unwrap_or_default());
        }
    };
    (SourceErrorKind::Refused, format!("{plain}. {remedy}"))
}

/// What mends a trouble of the server as a whole, which is waited out.
fn passes(code: &SqlState) -> Option<&'static str> {
    match code {
        c if *c == SqlState::DISK_FULL => Some(
            "free some space on the server's disk, which is full; nothing is lost, and the relay goes on by itself",
        ),
        c if *c == SqlState::TOO_MANY_CONNECTIONS => Some(
            "end some of the others' connections, or raise max_connections or the CONNECTION LIMIT of the role or the database; \
             the relay goes on by itself",
        ),
        // A fail-over in progress looks like this, too.
        c if *c == SqlState::READ_ONLY_SQL_TRANSACTION => {
            Some("the server takes no writes now; `postbox check` says why")
        }
        _ => None,
    }
}

/// Awaits a statement, but not for ever: a connection whose peer is gone gives no answer.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    doing: &str,
    statement: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, SourceError> {
    match tokio::time::timeout(limit, statement).await {
        Ok(result) => result.map_err(|e| failed(doing, e)),
        Err(_) => Err(unavailable(format!("PostgreSQL: could not {doing}: no answer within {limit:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::answered;

    #[test]
    fn a_statement_of_another_session_names_the_pooler() {
        for code in ["26000", "42P05"] {
            let error = answered("read events", code, "prepared statement \"poll\"").message;
            assert!(error.contains(code) && error.contains("pool_mode = transaction"), "{error}");
        }
        assert!(!answered("read events", "57014", "canceled").message.contains("pool_mode"));
    }
}
