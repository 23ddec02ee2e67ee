//! The two conditions under which an event has expired. Archiving and deletion share them.
//!
//! Every stream must have passed the event one retention period ago, and none may have held it since. Each stream has
//! one row in `postbox_lease`, so a join with that table means "for each stream".

use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use rusqlite::Connection;
use std::time::Duration;

/// SQL condition: no stream holds event `o`, or held it within the last `ago`.
/// A `done` or `discarded` row is finished, and its `at` is the time of its last change.
pub(crate) fn not_held_within(ago: Duration) -> String {
    let ago_ms = millis(ago);
    format!(
        r#"NOT EXISTS (
          SELECT 1
          FROM "postbox_lease" l
          CROSS JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id
          WHERE h.state NOT IN ('done', 'discarded') OR h.at > {{now}} - {ago_ms})"#
    )
}

/// Milliseconds, capped so that SQL arithmetic cannot overflow.
fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 2)
}

/// The cursor of the slowest stream as it was `ago` before the current time.
/// The result is an outbox id. It is 0, so that nothing expires, if no stream exists or one had no cursor then.
pub(crate) fn slowest_cursor(database: &Database, connection: &Connection, ago: Duration) -> Result<i64, Failure> {
    let select_slowest = r#"SELECT coalesce(min(passed), 0)
        FROM (
          SELECT coalesce((
            SELECT c.last_id
            FROM "postbox_cursor" c
            WHERE c.stream = l.stream AND c.at <= {now} - ?1
            ORDER BY c.at DESC, c.last_id DESC
            LIMIT 1), 0) AS passed
          FROM "postbox_lease" l)"#;
    Ok(connection.prepare(&database.sql(select_slowest))?.query_row([millis(ago)], |row| row.get(0))?)
}
