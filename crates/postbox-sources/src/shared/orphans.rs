//! An orphan is a held row whose event was deleted from the outbox. It would block its aggregate forever, so the relay
//! discards it and records that like an operator's `discard`. This module has the parts common to all databases.

use std::time::Duration;

/// The time between searches.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);

/// One search checks this many due rows, and this many other rows in rotation. That takes a few milliseconds.
/// In rotation means that each search continues where the previous one stopped.
pub(crate) const ROWS_MAX: i64 = 1_000;

/// The reason in the held row and in `postbox events log`.
pub(crate) const REASON: &str = "the event was deleted from the outbox";

/// Warns that the orphans `ids` were discarded, if there are any.
pub(crate) fn log(stream: &str, ids: &[i64]) {
    if let Some(first_id) = ids.first() {
        tracing::warn!(%stream, events = ids.len(), first_id, "held events were deleted from the outbox; their aggregates continue");
    }
}
