//! Tells whether a relay is still connected, for early takeover.
//!
//! A relay holds a shared advisory lock on its name, which the server releases when the relay's connections close. A
//! free lock is only a hint that the relay has crashed. The send window on the lease keeps a wrong hint from doing
//! harm.
//!
//! The send window is a short deadline after which the holder has no send in flight. `window_until` stores it, and
//! `window_epoch` the lease term that it belongs to. A standby may shorten the lease to that deadline.

use crate::shared::crashes::blames_no_event_sql;
use postbox_db::internal::admin::leases::Takeover;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::values::literal;

/// 'pbrl' in ASCII: the namespace of the advisory locks.
const LOCK_CLASS: i32 = 0x7062_726c;

/// The value for the column `server_started`, which says that the row's relay holds its lock on this server.
pub(crate) const SERVER_STARTED: &str = "pg_catalog.pg_postmaster_start_time()";

/// The action of the two statements below, for error messages.
pub(crate) const ANNOUNCING: &str = "take the relay's advisory lock";

/// Selects a row if the role may call the functions that early takeover needs.
pub(crate) fn is_supported_sql() -> String {
    format!(
        "SELECT 1
         WHERE has_function_privilege('pg_catalog.pg_advisory_lock_shared(int, int)', 'EXECUTE')
           AND has_function_privilege('pg_catalog.pg_try_advisory_xact_lock(int, int)', 'EXECUTE')
           AND has_function_privilege('{SERVER_STARTED}', 'EXECUTE')"
    )
}

/// Takes the relay's lock for as long as the session lasts.
pub(crate) fn lock_sql(relay: &str) -> String {
    let relay = literal(relay);
    format!("SELECT pg_catalog.pg_advisory_lock_shared({LOCK_CLASS}, hashtext({relay}))")
}

/// Takes the relay's lock if early takeover is supported, and returns whether it is. On a shared session it is not,
/// because the lock would outlive the relay.
pub(crate) async fn announce(session: &Session, relay: &str) -> Result<bool, SourceError> {
    let announced = async {
        if session.is_shared() || session.query_typed(&is_supported_sql(), &[]).await?.is_empty() {
            return Ok(false);
        }
        session.batch_execute(&lock_sql(relay)).await.map(|()| true)
    };

    with_timeout(STATEMENT_TIMEOUT, ANNOUNCING, announced).await
}

/// The SQL condition that a row meets `condition`, and that the relay named in its column `relay` has disconnected.
///
/// Locks survive neither a restart nor a failover, so a row that was written on another server never meets it.
/// The test takes the relay's lock exclusively, until the transaction ends. `CASE` makes it run only on matching rows.
pub(crate) fn is_gone_sql(condition: &str, relay: &str) -> String {
    format!(
        "CASE WHEN {condition} AND server_started = {SERVER_STARTED}
           THEN pg_catalog.pg_try_advisory_xact_lock({LOCK_CLASS}, hashtext({relay}))
           ELSE false
         END"
    )
}

/// The SQL for the parts of a lease row that differ between the outbox and the table source.
pub(crate) struct LeaseRow<'a> {
    pub(crate) holder: &'a str,
    pub(crate) expiry: &'a str,
    /// The only event in flight during poison isolation, when a relay sends events one by one to find which crashes it.
    pub(crate) in_flight: &'a str,
    /// The current time, in the unit of `expiry`.
    pub(crate) now: &'a str,
}

/// The SQL condition that the relay `standby` may make a lease expire with its send window.
///
/// A lease with an event in flight never meets it. The crash would be blamed on that event, which needs stronger
/// evidence than a closed connection.
pub(crate) fn may_shorten_sql(row: &LeaseRow<'_>, standby: &str) -> String {
    let LeaseRow { holder, expiry, in_flight, now } = row;
    let blames_no_event = blames_no_event_sql(in_flight);

    let condition = format!(
        "{holder} <> {standby}
           AND window_epoch = epoch
           AND {blames_no_event}
           AND {expiry} > greatest(window_until, {now})"
    );
    is_gone_sql(&condition, holder)
}

/// An SQL expression for the [`Takeover`] of the lease row with the alias `l`. A holder that has its lock but no send
/// window is about to store one. The expression yields NULL for a holder that has neither.
pub(crate) fn takeover_sql(row: &LeaseRow<'_>) -> String {
    let blames_no_event = blames_no_event_sql(row.in_flight);
    let holder = row.holder;

    format!(
        "(SELECT CASE
            WHEN l.window_epoch IS DISTINCT FROM l.epoch THEN CASE WHEN is_locked THEN 'connected' END
            WHEN l.server_started <> {SERVER_STARTED} THEN 'other_server'
            WHEN NOT {blames_no_event} THEN 'isolating'
            WHEN is_locked THEN 'connected'
            ELSE 'disconnected'
          END
          FROM (
            SELECT EXISTS (
              SELECT FROM pg_catalog.pg_locks
              WHERE locktype = 'advisory'
                AND classid = {LOCK_CLASS}
                AND objid = hashtext(l.{holder})::oid
                AND mode = 'ShareLock'
            ) AS is_locked
          ) facts)"
    )
}

/// Decodes the result of [`takeover_sql`].
pub(crate) fn takeover(text: Option<&str>) -> Takeover {
    match text {
        Some("connected") => Takeover::Connected,
        Some("disconnected") => Takeover::Disconnected,
        Some("other_server") => Takeover::OtherServer,
        Some("isolating") => Takeover::Isolating,
        _ => Takeover::Unannounced,
    }
}

/// The `SET` assignments, each after a comma, that extend the send window to `until`.
pub(crate) fn extend_window_sql(until: &str) -> String {
    format!(", window_epoch = epoch, window_until = greatest(window_until, {until}), server_started = {SERVER_STARTED}")
}
