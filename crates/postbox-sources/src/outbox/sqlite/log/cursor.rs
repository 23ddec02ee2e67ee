//! Reads and writes a stream's cursor for a lease term. Each advance adds a row, and the row with the greatest `last_id`
//! is the cursor. The older rows tell traces and retention when the stream passed an event.

use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::{Failure, refused};
use crate::outbox::sqlite::log::page::parse_event_id;
use crate::outbox::sqlite::options::Options;
use rusqlite::{Connection, OptionalExtension, params};
use std::time::Duration;
use tokio::time::Instant;

/// Longer than any event's age, and small enough for SQL arithmetic.
const FOREVER_MS: i64 = i64::MAX / 2;

/// Moves the cursor to the outbox id `mark`, under the lease term `epoch`. `sent` is when the events were handed to the
/// sink, if any were.
pub(super) fn advance(
    database: &Database,
    connection: &Connection,
    options: &Options,
    epoch: i64,
    mark: i64,
    sent: Option<Instant>,
) -> Result<(), Failure> {
    let advance_cursor = r#"INSERT INTO "postbox_cursor" (stream, last_id, epoch, relay, sent_at, at)
        VALUES (?1, ?2, ?3, ?4, {now} - ?5, {now})
        ON CONFLICT DO NOTHING"#;

    let mut statement = connection.prepare(&database.sql(advance_cursor))?;
    statement.execute(params![options.stream, mark, epoch, options.relay, age_ms(sent)])?;
    Ok(())
}

/// Milliseconds since the event was handed to the sink. Rounded down, so that the stored time is an upper bound.
pub(super) fn age_ms(sent: Option<Instant>) -> Option<i64> {
    sent.map(|sent| i64::try_from(sent.elapsed().as_millis()).unwrap_or(i64::MAX))
}

/// The last id that the stream has passed, or 0.
pub(super) fn stored_cursor(database: &Database, connection: &Connection, stream: &str) -> Result<i64, Failure> {
    let select_cursor = database.sql(
        r#"SELECT coalesce(max(last_id), 0)
        FROM "postbox_cursor"
        WHERE stream = ?1"#,
    );
    Ok(connection.prepare(&select_cursor)?.query_row([stream], |row| row.get(0))?)
}

/// Returns the stored cursor.
///
/// # Errors
/// The outbox was recreated and its ids restarted. New events would get ids below the cursor and never be sent.
pub(super) fn checked_cursor(database: &Database, connection: &Connection, options: &Options) -> Result<i64, Failure> {
    let cursor = stored_cursor(database, connection, &options.stream)?;
    let newest = highest_id(connection, &options.schema)?;
    if cursor <= newest {
        return Ok(cursor);
    }

    let message = format!(
        "{}: the cursor of stream {:?} is at id {cursor}, but the highest id ever written is {newest}, so the outbox \
         was recreated; hint: run `postbox rebase` to send its events from the beginning",
        database.path.display(),
        options.stream,
    );
    Err(refused(message).into())
}

/// The greatest id that any event ever had.
pub(super) fn highest_id(connection: &Connection, schema: &str) -> Result<i64, Failure> {
    let select_sequence = "SELECT coalesce(max(seq), 0)
        FROM sqlite_sequence
        WHERE name = ?1";
    Ok(connection.prepare(select_sequence)?.query_row([format!("{schema}_outbox")], |row| row.get(0))?)
}

/// The UUID of the event in row `id`, if that row exists.
pub(super) fn event_id_at(database: &Database, connection: &Connection, id: i64) -> Result<Option<[u8; 16]>, Failure> {
    let select_event_id = database.sql(r#"SELECT event_id FROM "postbox_outbox" WHERE id = ?1"#);
    let text: Option<String> = connection.prepare(&select_event_id)?.query_row([id], |row| row.get(0)).optional()?;
    Ok(text.map(|text| parse_event_id(&text)))
}

/// Writes the initial cursor of a new stream, which skips expired events and those older than `options.begin`. Epoch -1
/// marks the events up to that cursor as skipped.
/// No row is written if there is nothing to skip.
pub(super) fn write_initial_cursor(
    database: &Database,
    connection: &Connection,
    options: &Options,
) -> Result<(), Failure> {
    let last_expired = last_expired_id(database, connection, options)?;
    let last_too_old = last_id_before_begin(database, connection, options)?;
    let last_skipped = last_expired.max(last_too_old);

    let insert_cursor = r#"INSERT INTO "postbox_cursor" (stream, last_id, epoch, relay, at)
        SELECT ?1, ?2, -1, ?3, {now}
        WHERE ?2 > 0
        ON CONFLICT DO NOTHING"#;
    connection.prepare(&database.sql(insert_cursor))?.execute(params![options.stream, last_skipped, options.relay])?;
    Ok(())
}

/// The id up to which events have expired, including those that remain only because they are held or were restored from
/// the archive.
fn last_expired_id(database: &Database, connection: &Connection, options: &Options) -> Result<i64, Failure> {
    // Finds the id before the first event that is within the retention period, or that no stream holds.
    let before_first_retained = r#"SELECT o.id - 1
        FROM "postbox_outbox" o
        WHERE o.created_at > {now} - ?1
           OR NOT EXISTS (
             SELECT 1
             FROM "postbox_lease" l
             CROSS JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id)
        ORDER BY o.id
        LIMIT 1"#;
    let retention_ms = options.retention.map_or(FOREVER_MS, capped_millis);
    let found = connection
        .prepare(&database.sql(before_first_retained))?
        .query_row([retention_ms], |row| row.get(0))
        .optional()?;
    let expired: i64 = match found {
        Some(id) => id,
        None => highest_id(connection, &options.schema)?,
    };

    // Events that are retained for a slow stream also go to the new stream.
    // `passed` is `None` if no other stream exists.
    let slowest_cursor = r#"SELECT min(coalesce((
          SELECT max(c.last_id)
          FROM "postbox_cursor" c
          WHERE c.stream = l.stream), 0))
        FROM "postbox_lease" l"#;
    let passed: Option<i64> = connection.prepare(&database.sql(slowest_cursor))?.query_row([], |row| row.get(0))?;

    Ok(passed.map_or(expired, |passed| expired.min(passed)))
}

/// The id up to which events are older than `options.begin`. Events that any stream had passed at that time had
/// committed by then, so no newer event is skipped.
/// `begin` is a time before now: `None` skips nothing, and zero skips every existing event.
fn last_id_before_begin(database: &Database, connection: &Connection, options: &Options) -> Result<i64, Failure> {
    match options.begin {
        None => Ok(0),
        Some(Duration::ZERO) => highest_id(connection, &options.schema),
        Some(ago) => {
            let passed_by_then = database.sql(
                r#"SELECT coalesce(max(last_id), 0)
                FROM "postbox_cursor"
                WHERE at <= {now} - ?1"#,
            );
            Ok(connection.prepare(&passed_by_then)?.query_row([capped_millis(ago)], |row| row.get(0))?)
        }
    }
}

fn capped_millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(FOREVER_MS)
}
