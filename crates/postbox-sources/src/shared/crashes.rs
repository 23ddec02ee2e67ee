//! Tracks relay crashes in the lease row, so that the engine can isolate an event that crashes relays. PostgreSQL and
//! SQLite share this SQL.
//!
//! `crashes` counts consecutive holders that did not release the lease. `hand` is the only event in flight during
//! poison isolation. `suspect` is the event blamed for the crashes, and `alone` counts the crashes blamed on it.
//!
//! In poison isolation, a relay sends events one by one to find the event that crashes it.

use postbox_engine::{Crashes, HeldId, NO_SUSPECT};

/// Formats an event's id for the `hand` and `suspect` columns.
/// `replay` is 0 for the event's first delivery.
pub(crate) fn format_id((id, replay): HeldId) -> String {
    format!("{id}/{replay}")
}

/// Decodes the columns `crashes`, `suspect` and `alone`.
pub(crate) fn from_columns(relays: i32, suspect: Option<&str>, alone: i32) -> Crashes {
    let suspect = suspect.and_then(|text| {
        let (id, replay) = text.split_once('/')?;
        Some((id.parse().ok()?, replay.parse().ok()?))
    });
    Crashes { relays: relays.unsigned_abs(), suspect, alone: alone.unsigned_abs() }
}

/// The SQL condition that a crash would not be blamed on an event. `column` holds the only event in flight. Between two
/// sends, and sometimes after poison isolation has ended, it holds [`NO_SUSPECT`].
pub(crate) fn blames_no_event_sql(column: &str) -> String {
    let no_suspect = format_id(NO_SUSPECT);
    format!("coalesce({column}, '{no_suspect}') = '{no_suspect}'")
}

/// The `SET` assignments for acquiring a lease. `crashed` is the SQL condition that the previous holder crashed.
///
/// A crash is blamed on the only event in flight, unless the lease has a delivery error: during a sink outage, relays
/// are killed for unrelated reasons.
/// A blamed event becomes the `suspect`. `alone` rises if it was the suspect already, and restarts at 1 otherwise.
pub(crate) fn count_crash_sql(crashed: &str) -> String {
    let blamed = format!("{crashed} AND hand IS NOT NULL AND error IS NULL");

    format!(
        "crashes = crashes + CASE WHEN {crashed} THEN 1 ELSE 0 END,
        suspect = CASE WHEN {blamed} THEN hand ELSE suspect END,
        alone = CASE WHEN {blamed} THEN 1 + CASE WHEN hand = suspect THEN alone ELSE 0 END ELSE alone END,
        hand = NULL"
    )
}

/// The `SET` assignments that record the only event in flight and the relay's delivery error. Both arguments are SQL
/// expressions that may be NULL. A NULL `event` clears the crash history.
pub(crate) fn set_in_flight_sql(event: &str, error: &str) -> String {
    format!(
        "hand = {event},
        error = {error},
        crashes = CASE WHEN {event} IS NULL THEN 0 ELSE crashes END,
        suspect = CASE WHEN {event} IS NULL THEN NULL ELSE suspect END,
        alone = CASE WHEN {event} IS NULL THEN 0 ELSE alone END"
    )
}
