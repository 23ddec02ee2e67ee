//! Read-only reports on delivery: the status and recent progress of streams, and the trace of one event.

use crate::admin::{Activity, StreamActivity, StreamStatus, Trace};
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::connection::{Database, clock, millis};
use crate::outbox::sqlite::schema::with_outbox;
use postbox_db::internal::admin::leases::LeaseReport;
use postbox_engine::SourceError;
use rusqlite::{Connection, Row, params};
use std::path::Path;
use std::time::Duration;

/// Pending events are counted exactly up to this number, and estimated above it.
const EXACT_MAX: i64 = 10_000;

/// Returns the status of every stream that a relay has served.
pub async fn status(path: &Path, schema: &str) -> Result<Vec<StreamStatus>, SourceError> {
    with_outbox(path, schema, "read the status", |database, connection| {
        let select_status = r#"SELECT stream, owner, oldest_unpublished, pending, retry, waiting, delayed, dead,
              oldest_held, oldest_dead, last_settled, last_error, replay, oldest_pending
            FROM "postbox_lag"
            ORDER BY stream"#;
        let mut statement = connection.prepare(&database.sql(select_status))?;
        let streams = statement.query_map([], stream_status)?.collect::<rusqlite::Result<Vec<_>>>()?;

        streams.into_iter().map(|stream| count_pending(database, connection, stream)).collect()
    })
    .await
}

/// Reads a row of the view `postbox_lag`, whose ages are in seconds. `oldest_bin` is about PostgreSQL's partitions, so
/// it stays empty.
fn stream_status(row: &Row<'_>) -> rusqlite::Result<StreamStatus> {
    let age = |column: &str| -> rusqlite::Result<Option<Duration>> {
        Ok(row.get::<_, Option<f64>>(column)?.map(|seconds| Duration::from_secs_f64(seconds.max(0.0))))
    };
    Ok(StreamStatus {
        stream: row.get("stream")?,
        shard: 0, // SQLite has one writer, so a stream has one shard
        owner: row.get("owner")?,
        oldest_unpublished: age("oldest_unpublished")?,
        pending: row.get::<_, i64>("pending")?.max(0) as u64,
        pending_is_estimate: true,
        retry: row.get::<_, i64>("retry")? as u64,
        waiting: row.get::<_, i64>("waiting")? as u64,
        delayed: row.get::<_, i64>("delayed")? as u64,
        dead: row.get::<_, i64>("dead")? as u64,
        oldest_held: age("oldest_held")?,
        oldest_dead: age("oldest_dead")?,
        last_settled: age("last_settled")?,
        oldest_bin: None,
        last_error: row.get("last_error")?,
        replay: row.get::<_, i64>("replay")? as u64,
        oldest_pending: age("oldest_pending")?,
    })
}

/// Replaces the view's estimate, which is based on ids, with an exact count if the backlog is small.
fn count_pending(database: &Database, connection: &Connection, status: StreamStatus) -> Result<StreamStatus, Failure> {
    let count_up_to_limit = r#"SELECT count(*)
        FROM (
          SELECT 1
          FROM "postbox_outbox" o
          WHERE o.id > coalesce((SELECT max(c.last_id) FROM "postbox_cursor" c WHERE c.stream = ?1), 0)
          LIMIT ?2 + 1)"#;
    let counted: i64 =
        connection.query_row(&database.sql(count_up_to_limit), params![status.stream, EXACT_MAX], |row| row.get(0))?;

    if counted > EXACT_MAX {
        return Ok(status);
    }
    Ok(StreamStatus { pending: counted as u64, pending_is_estimate: false, ..status })
}

/// Returns an event's delivery state in each stream, or nothing if the event is not in the outbox. Accepts any UUID
/// format.
pub async fn trace(path: &Path, schema: &str, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    let event_id = uuid::Uuid::try_parse(event_id).map_or(event_id.to_owned(), |id| id.hyphenated().to_string());
    with_outbox(path, schema, "trace the event", move |database, connection| {
        // The view has one row per stream for the first delivery (`replay` 0), and one per replay. `stream` is NULL
        // while no stream exists.
        let select_trace = r#"SELECT stream, state, written_at, sent_at, published_at, relay, attempts, error, operator
            FROM "postbox_trace"
            WHERE event_id = ?1
            ORDER BY stream, replay"#;
        let from_row = |row: &Row<'_>| {
            Ok(Trace {
                stream: row.get::<_, Option<String>>("stream")?.unwrap_or_default(),
                state: row.get("state")?,
                written_at: row.get("written_at")?,
                sent_at: row.get("sent_at")?,
                published_at: row.get("published_at")?,
                relay: row.get("relay")?,
                attempts: row.get("attempts")?,
                error: row.get("error")?,
                operator: row.get("operator")?,
            })
        };

        let mut statement = connection.prepare(&database.sql(select_trace))?;
        Ok(statement.query_map([event_id], from_row)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

/// For each stream that has published the event, the time from its write to that record.
pub(super) async fn latencies(
    path: &Path,
    schema: &str,
    event_id: &str,
) -> Result<Vec<(String, Duration)>, SourceError> {
    let event_id = event_id.to_owned();
    with_outbox(path, schema, "trace the event", move |database, connection| {
        // `julianday` counts days, and a day has 86,400 seconds.
        let select_latencies = r#"SELECT stream, max((julianday(published_at) - julianday(written_at)) * 86400.0, 0.0)
            FROM "postbox_trace"
            WHERE event_id = ?1 AND published_at IS NOT NULL"#;
        let from_row = |row: &Row<'_>| {
            let stream = row.get(0)?;
            let seconds = row.get(1)?;
            Ok((stream, Duration::from_secs_f64(seconds)))
        };

        let mut statement = connection.prepare(&database.sql(select_latencies))?;
        Ok(statement.query_map([event_id], from_row)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

/// For each stream: how many ids its cursor has passed after time `?1` and up to `?2`, and the mean age in milliseconds of
/// the last event of each advance. An initial cursor (epoch -1) is no progress.
const SELECT_ACTIVITY: &str = r#"SELECT l.stream,
      max(c.last_id) - coalesce((
        SELECT p.last_id
        FROM "postbox_cursor" p
        WHERE p.stream = l.stream AND (p.at <= ?1 OR p.epoch < 0)
        ORDER BY p.last_id DESC
        LIMIT 1), 0),
      CAST(avg(c.at - (SELECT created_at FROM "postbox_outbox" o WHERE o.id = c.last_id)) AS INTEGER)
    FROM "postbox_lease" l
    CROSS JOIN "postbox_cursor" c ON c.stream = l.stream AND c.at > ?1 AND c.at <= ?2 AND c.epoch >= 0
    GROUP BY l.stream"#;

/// The progress in the cursor rows that are newer than `position`, which is a time in milliseconds.
/// Without a position no row matches, and only the current position is returned.
pub(super) async fn activity(path: &Path, schema: &str, position: Option<i64>) -> Result<Activity, SourceError> {
    with_outbox(path, schema, "read the recent progress", move |database, connection| {
        let now = clock(database, connection)?;
        let from_row = |row: &Row<'_>| {
            let events = row.get::<_, i64>(1)?.max(0) as u64;
            let latency = row.get::<_, Option<i64>>(2)?.map(millis);
            Ok(StreamActivity::new(row.get(0)?, events, latency))
        };

        let mut statement = connection.prepare(&database.sql(SELECT_ACTIVITY))?;
        let streams = statement.query_map(params![position, now], from_row)?.collect::<rusqlite::Result<_>>()?;
        Ok(Activity::new(now, streams))
    })
    .await
}

/// The delivery errors that relays have stored in their leases.
pub(super) async fn lease_errors(path: &Path, schema: &str) -> Result<Vec<LeaseReport>, SourceError> {
    with_outbox(path, schema, "read the leases", |database, connection| {
        let select_errors = r#"SELECT stream, error
            FROM "postbox_lease"
            WHERE error IS NOT NULL"#;
        let from_row = |row: &Row<'_>| {
            Ok(LeaseReport { stream: row.get(0)?, shard: 0, error: row.get(1)?, is_failed_start: false })
        };

        let mut statement = connection.prepare(&database.sql(select_errors))?;
        Ok(statement.query_map([], from_row)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}
