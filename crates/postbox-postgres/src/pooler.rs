//! Detects a pooler in transaction mode, and makes a connection through one behave like a direct connection.
//!
//! Such a pooler gives each transaction any server session, which other clients use next. So `stream` adds a layer
//! beneath the driver, in which `rewrite` makes each request self-contained. `scope` has what a transaction repeats.
//!
//! Callers may prepare statements, open transactions, and change settings with `Session::set`. On a pooled session they
//! must not use a plain `SET`, `LISTEN`, a session's advisory locks or temporary tables. Statements that follow a
//! `COMMIT` in the same request run without the settings.
//!
//! No probe can prove session mode, so settings are per transaction there too, until `Session::claim` makes them last.

mod rewrite;
mod scope;
mod stream;

pub(crate) use self::scope::Scope;
pub(crate) use self::stream::PooledStream;

use super::error::{POOLER_HINT, STATEMENT_TIMEOUT, refused, with_timeout};
use super::session::{Role, Session, connect_target, first_cell};
use super::target::Target;
use postbox_engine::SourceError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

/// The rounds of `keeps_backend`, with three queries each. A pool that picks one of only two sessions at random is mistaken
/// for session mode once in 2^48 probes.
const PROBE_ROUNDS: usize = 16;

/// The logins of `is_shared_with_new_logins`. With three pooler processes, all of them miss the process of the probed
/// connection once in 17,000 probes.
const PROBE_LOGINS: usize = 24;

/// Selects a text that identifies the server session.
pub(crate) const BACKEND_SQL: &str =
    "SELECT pg_catalog.pg_backend_pid()::text || ' of ' || pg_catalog.pg_postmaster_start_time()";

/// The URLs that were found to be in transaction mode. The opposite result is never kept, because relying on it after
/// a change of mode would leak settings.
static POOLED_URLS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// How many further logins have found no shared server session, by address. Slow logins can outlast a caller's timeout,
/// so the next attempt continues the count.
static CLEAN_LOGINS: Mutex<BTreeMap<String, usize>> = Mutex::new(BTreeMap::new());

/// Whether the pooler that `session` has reached is in transaction mode. `backend` is its result of [`BACKEND_SQL`].
///
/// # Errors
/// `Refused` if it is, and the session's role cannot work there.
pub(crate) async fn is_transaction_mode(session: &Session, url: &str, backend: &str) -> Result<bool, SourceError> {
    let pooled_urls = || POOLED_URLS.lock().unwrap_or_else(PoisonError::into_inner);
    let unsupported = match session.role {
        Role::Table | Role::Replication => Some("a relay that reads an existing table or the WAL"),
        Role::Listener => Some("source.listen_url"),
        _ => None,
    };

    // A role that would be refused always probes again, so that it can connect once the pooler is in session mode.
    if unsupported.is_none() && pooled_urls().contains(url) {
        return Ok(true);
    }
    if keeps_backend(session, url, backend).await? && !is_shared_with_new_logins(session, url, backend).await? {
        return Ok(false);
    }

    pooled_urls().insert(url.into());
    unsupported.map_or(Ok(true), |who| Err(pooler_error(who)))
}

/// Whether two connections that take turns each keep a server session of their own. This probe sets nothing.
async fn keeps_backend(session: &Session, url: &str, own: &str) -> Result<bool, SourceError> {
    let second = connect_target(Target::parse(url)?, session.role).await?;
    let other = first_cell(&second, BACKEND_SQL).await?;

    // The turns are uneven, because strict alternation would keep in step with a round-robin pool of two.
    for (connection, expected) in [(session, own), (session, own), (&second, other.as_str())].repeat(PROBE_ROUNDS) {
        if own == other || first_cell(connection, BACKEND_SQL).await? != expected {
            return Ok(false);
        }
    }

    second.close().await;
    Ok(true)
}

/// Whether a new connection gets the server session `own`. Several pooler processes may share an address, and two
/// connections to different quiet processes each keep their session. Commands skip this slow probe.
async fn is_shared_with_new_logins(session: &Session, url: &str, own: &str) -> Result<bool, SourceError> {
    if session.role == Role::Admin {
        return Ok(false);
    }

    let clean_logins = || CLEAN_LOGINS.lock().unwrap_or_else(PoisonError::into_inner);
    let address = Target::parse(url)?.endpoints();
    let is_complete = || clean_logins().get(&address).is_some_and(|count| *count >= PROBE_LOGINS);

    while !is_complete() {
        let other = connect_target(Target::parse(url)?, session.role).await?;
        let backend = first_cell(&other, BACKEND_SQL).await?;
        other.close().await;

        if backend == own {
            clean_logins().remove(&address);
            return Ok(true);
        }
        *clean_logins().entry(address.clone()).or_default() += 1;
    }
    Ok(false)
}

/// Fails if a connection that relies on its server session has lost it, which would mix up settings, prepared
/// statements and `LISTEN`. The pool's mode may have changed since `connect` checked it.
///
/// `current_pid` is the process id that a statement on `session` just returned, and `other_pid` belongs to another open
/// connection. On failure, the session's settings are reset, because other clients will use that server session next.
pub async fn require_own_backend(session: &Session, current_pid: i32, other_pid: i32) -> Result<(), SourceError> {
    let has_own_backend = current_pid == session.backend_pid && current_pid != other_pid;
    // A connection that is known to be in transaction mode does not rely on its server session.
    if has_own_backend || session.is_pooled() {
        return Ok(());
    }

    let _ = with_timeout(STATEMENT_TIMEOUT, "reset the session", session.batch_execute("RESET ALL")).await;
    Err(refused("PostgreSQL: the pooler has changed to transaction mode; hint: restart the relay"))
}

/// `who` is the subject of "needs a server session of its own".
pub fn pooler_error(who: &str) -> SourceError {
    refused(format!("PostgreSQL: {who} needs a server session of its own; hint: {POOLER_HINT}"))
}
