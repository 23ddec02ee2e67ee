//! Makes a connection through a pooler or another proxy behave like a direct connection, and leave nothing behind.
//!
//! A proxy may give each transaction any server session, which other clients use next. No test can show that it does
//! not, so the session counts as *shared* unless the URL says `own_session=true`. `stream` adds a layer beneath the driver,
//! in which `rewrite` makes each request self-contained. `scope` has what a transaction repeats.
//!
//! Callers may prepare statements, open transactions, and change settings with `Session::set`. On a shared session they
//! must not use a plain `SET`, `PREPARE`, `LISTEN`, a session's advisory locks, or a temporary table that outlasts its
//! transaction. Statements that follow a `COMMIT` in the same request run without the settings.

mod rewrite;
mod scope;
mod stream;

pub(crate) use self::rewrite::WITHOUT_TRANSACTION;
pub(crate) use self::scope::Scope;
pub(crate) use self::stream::PooledStream;

use super::error::{NOT_OWN_SESSION_HINT, refused};
use super::session::Session;
use postbox_engine::SourceError;

/// How a user gets what needs a session of its own.
pub const OWN_SESSION_HINT: &str = "set source.url (the variable POSTBOX__SOURCE__URL) to a direct URL. If this proxy \
    gives each connection a server session of its own, as a pool in session mode does, set source.url to this URL with \
    the option own_session=true instead. Never add that option in transaction mode";

/// Fails if the URL says `own_session=true`, but the connection has lost its server session. That would mix up prepared
/// statements, locks and `LISTEN`.
///
/// `current_pid` is the process id that a statement on `session` just returned, and `other_pid` belongs to another open
/// connection.
pub fn require_own_backend(session: &Session, current_pid: i32, other_pid: i32) -> Result<(), SourceError> {
    let has_own_backend = current_pid == session.backend_pid && current_pid != other_pid;
    if has_own_backend || session.is_shared() {
        return Ok(());
    }

    Err(refused(format!("PostgreSQL: a connection has lost its server session; hint: {NOT_OWN_SESSION_HINT}")))
}
