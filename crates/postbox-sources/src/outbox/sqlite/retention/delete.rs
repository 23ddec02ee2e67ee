//! The deletions of one retention step: a batch of expired events, and a batch of redundant cursor rows. Both run in the
//! caller's transaction.
//!
//! Each advance of a stream's cursor adds a row, which covers the events after the previous row's `last_id` and up to
//! its own. `keep` is the retention period.

use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::retention::archive::IS_ARCHIVED;
use crate::outbox::sqlite::retention::expiry::{not_held_within, slowest_cursor};
use postbox_engine::failpoint::{self, Failpoint};
use rusqlite::{Connection, params};
use std::time::Duration;

/// Rows examined per step. That holds the write lock for a few milliseconds, between the application's commits.
const BATCH_SIZE: i64 = 500;
/// How long every cursor row is kept, in milliseconds. After that, one row per second is enough to trace when an event
/// was sent.
const THIN_AFTER_MS: i64 = 5 * 60 * 1000;

/// The result of one [`sweep`].
#[derive(Clone, Copy)]
pub(super) struct Swept {
    /// The last id examined.
    pub(super) to: i64,
    /// More expired events may follow `to`.
    pub(super) more: bool,
}

/// Deletes the expired events in the next batch after id `from`. With an archive, `archived` is the last archived id,
/// and only archived events are deleted.
pub(super) fn sweep(
    database: &Database,
    connection: &Connection,
    from: i64,
    keep: Duration,
    archived: Option<i64>,
) -> Result<Swept, Failure> {
    let bound = slowest_cursor(database, connection, keep)?.min(archived.unwrap_or(i64::MAX));
    let measure_batch = r#"SELECT max(id), count(*)
        FROM (
          SELECT id
          FROM "postbox_outbox"
          WHERE id > ?1 AND id <= ?2
          ORDER BY id
          LIMIT ?3)"#;
    let (last, count): (Option<i64>, i64) = connection
        .prepare(&database.sql(measure_batch))?
        .query_row(params![from, bound, BATCH_SIZE], |row| row.try_into())?;
    let Some(last) = last else { return Ok(Swept { to: from, more: false }) };

    let is_archived = if archived.is_some() { IS_ARCHIVED } else { "true" };
    let is_not_held = not_held_within(keep);
    let delete_events = format!(
        r#"DELETE FROM "postbox_outbox" AS o
        WHERE id > ?1
          AND id <= ?2
          AND {is_not_held}
          AND {is_archived}"#
    );
    connection.prepare(&database.sql(&delete_events))?.execute(params![from, last])?;
    failpoint::pass(Failpoint::Emptying)?;

    connection.prepare(&database.sql(DELETE_FINISHED_HELD_ROWS))?.execute(params![from, last])?;
    connection.prepare(&database.sql(DELETE_EMPTY_CURSOR_ROWS))?.execute(params![from, last])?;
    Ok(Swept { to: last, more: count == BATCH_SIZE })
}

/// Deletes the finished held rows of the batch whose event is gone.
/// Here and below, the batch has the ids after `?1` and up to `?2`.
const DELETE_FINISHED_HELD_ROWS: &str = r#"DELETE FROM "postbox_held"
    WHERE state IN ('done', 'discarded')
      AND stream IN (SELECT stream FROM "postbox_lease")
      AND id > ?1
      AND id <= ?2
      AND NOT EXISTS (SELECT 1 FROM "postbox_outbox" o WHERE o.id = "postbox_held".id)"#;

/// Deletes the cursor rows that cover only deleted events. Traces still need the rows that cover a held event.
///
/// A stream's newest row is its cursor, and stays because it is not below the bound. Its initial row (epoch -1) stays to
/// identify skipped events.
const DELETE_EMPTY_CURSOR_ROWS: &str = r#"DELETE FROM "postbox_cursor"
    WHERE (stream, last_id) IN (
      SELECT c.stream, c.last_id
      FROM "postbox_lease" l
      JOIN "postbox_cursor" c ON c.stream = l.stream
      WHERE c.last_id >= ?1
        AND c.last_id < ?2
        AND c.epoch >= 0
        AND NOT EXISTS (
          SELECT 1
          FROM "postbox_outbox" o
          WHERE o.id <= c.last_id
            AND o.id > coalesce((
              SELECT max(p.last_id)
              FROM "postbox_cursor" p
              WHERE p.stream = c.stream AND p.last_id < c.last_id), 0)))"#;

/// Keeps only the last cursor row of each second among those older than [`THIN_AFTER_MS`]. Returns the position to
/// continue from, or `None` when done.
/// `from` and the result are values of `last_id`.
pub(super) fn thin(
    database: &Database,
    connection: &Connection,
    stream: &str,
    from: i64,
) -> Result<Option<i64>, Failure> {
    let measure_batch = r#"SELECT max(last_id), count(*)
        FROM (
          SELECT last_id
          FROM "postbox_cursor"
          WHERE stream = ?1 AND last_id > ?2 AND at < {now} - ?3
          ORDER BY last_id
          LIMIT ?4)"#;
    let (last, count): (Option<i64>, i64) = connection
        .prepare(&database.sql(measure_batch))?
        .query_row(params![stream, from, THIN_AFTER_MS, BATCH_SIZE], |row| row.try_into())?;
    let Some(last) = last else { return Ok(None) };

    // A row `c` is redundant if the next row `n` is of the same second and lease term.
    let delete_redundant = r#"DELETE FROM "postbox_cursor"
        WHERE stream = ?1
          AND last_id IN (
            SELECT c.last_id
            FROM "postbox_cursor" c
            JOIN "postbox_cursor" n ON n.stream = ?1 AND n.last_id = (
              SELECT min(m.last_id)
              FROM "postbox_cursor" m
              WHERE m.stream = ?1 AND m.last_id > c.last_id)
            WHERE c.stream = ?1
              AND c.last_id > ?2
              AND c.last_id <= ?3
              AND c.at / 1000 = n.at / 1000
              AND c.epoch = n.epoch)"#;
    connection.prepare(&database.sql(delete_redundant))?.execute(params![stream, from, last])?;

    Ok((count == BATCH_SIZE).then_some(last))
}
