//! Recognises the transaction of a handler that runs for a *repeat*, an event that `postbox consumers rebuild` delivers again.
//!
//! That handler has already published its events once, so they must not be stored a second time. PostgreSQL sees to that
//! by itself. On MySQL this crate runs the INSERT, so it asks here first.

tokio::task_local! {
    /// The connection of the handler that is being polled, if its event is a repeat.
    static REPEATING: Option<ConnectionId>;
}

/// A connection's address. A transaction borrows its connection, so the address is the same for all of its savepoints,
/// and no other connection can have it meanwhile.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct ConnectionId(usize);

impl ConnectionId {
    pub(crate) fn of(connection: &impl ::sqlx::Connection) -> ConnectionId {
        ConnectionId(std::ptr::from_ref(connection).addr())
    }

    #[cfg(feature = "sqlx-mysql")]
    pub(crate) fn is_repeating(self) -> bool {
        REPEATING.try_with(|repeating| *repeating == Some(self)).unwrap_or(false)
    }
}

/// Marks the connection, if there is one, for this call of a handler alone.
#[cfg(feature = "worker")]
pub(crate) fn scope<F: Future>(connection: Option<ConnectionId>, call: F) -> impl Future<Output = F::Output> {
    REPEATING.scope(connection, call)
}
