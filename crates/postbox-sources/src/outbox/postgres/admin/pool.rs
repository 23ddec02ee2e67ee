//! Keeps one idle connection between admin calls, because connecting costs a handshake and about ten statements.
//!
//! A call returns its connection only after it succeeded. A failed or cancelled call drops the connection, so the next
//! call never inherits an open transaction. Concurrent calls open further connections instead of waiting.

use postbox_db::internal::postgres::migrate;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::with_timeout;
use postbox_postgres::internal::session::{READ_ONLY_SQL, Role, Session, connect_admin};
use postbox_postgres::internal::shared::open_state_session;
use postbox_postgres::internal::url::PostgresUrl;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// An idle connection that takes longer to answer is replaced.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The source of all admin connections to one outbox.
pub(crate) struct Pool {
    pub(super) url: PostgresUrl,
    pub(super) schema: String,
    idle: Mutex<Option<Session>>,
    /// Whether the last status poll was slow, or has not finished. `status::poll` sets it. While it is set, `borrow`
    /// avoids the relay's connection.
    pub(super) is_slow: AtomicBool,
}

impl Pool {
    pub(crate) fn new(url: impl Into<PostgresUrl>, schema: &str) -> Pool {
        Pool { url: url.into(), schema: schema.into(), idle: Mutex::default(), is_slow: AtomicBool::new(false) }
    }

    /// A working connection. The idle one is reused only if its server still accepts writes, because a demoted primary
    /// keeps answering with stale data.
    pub(super) async fn connection(&self) -> Result<Session, SourceError> {
        if let Some(session) = self.take_idle() {
            let probe =
                with_timeout(PROBE_TIMEOUT, "probe the connection", session.query_typed_one(READ_ONLY_SQL, &[]));
            if probe.await.is_ok_and(|row| row.get::<_, &str>(0) == "off") {
                return Ok(session);
            }
        }
        connect_admin(&self.url).await
    }

    /// A working connection, after checking that this build can use the schema.
    pub(super) async fn verified(&self) -> Result<Session, SourceError> {
        let session = self.connection().await?;
        migrate::require(&session, &self.schema).await?;
        Ok(session)
    }

    /// Reuses the idle connection without any check, for a caller that polls and simply tries again after an error.
    pub(super) async fn for_polling(&self) -> Result<Session, SourceError> {
        match self.take_idle() {
            Some(session) => Ok(session),
            None => self.verified().await,
        }
    }

    /// For a short query that a relay repeats. Uses the relay's own connection, unless that would hold up the relay.
    pub(super) async fn borrow(&self) -> Result<Arc<Session>, SourceError> {
        let Some(session) = self.relay_session() else { return self.for_polling().await.map(Arc::new) };

        // Close the idle connection, which a poll from before the relay connected may have left.
        drop(self.take_idle());
        Ok(session)
    }

    /// Like `borrow`, for a query that precedes the migration and works on every version of the outbox.
    pub(super) async fn borrow_on_any_version(&self) -> Result<Arc<Session>, SourceError> {
        if let Some(session) = self.relay_session() {
            return Ok(session);
        }

        let session = self.connection().await?;
        migrate::require_installed(&session, &self.schema).await?;
        Ok(Arc::new(session))
    }

    /// Keeps a connection from `borrow` only if the next poll will need it: it is this pool's own (`Role::Admin`), and
    /// no relay's connection can be borrowed instead.
    pub(super) fn give_back(&self, session: Arc<Session>) {
        let is_needed = session.role == Role::Admin && self.relay_session().is_none();
        if is_needed && let Some(session) = Arc::into_inner(session) {
            self.release(session);
        }
    }

    /// The connection on which a relay in this process records its progress, unless the last status query was slow.
    fn relay_session(&self) -> Option<Arc<Session>> {
        open_state_session(&self.url).filter(|_| !self.is_slow.load(Relaxed))
    }

    /// Keeps the session as the idle connection. It must have no open transaction and no changed settings.
    pub(super) fn release(&self, session: Session) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(session);
    }

    fn take_idle(&self) -> Option<Session> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
