//! The read-only queries of `postbox events` on SQLite. See [`crate::acts`](mod@crate::acts) for the types.
//!
//! Each stream has one row in `postbox_lease`, so a join with that table means "for each stream". A held row's `replay`
//! is 0 for the first delivery, positive for a replay, and negative for a dead letter.

use crate::admin::acts::{FINISHED_STATES, Listed, Payload, Record, Selection, Shown};
use crate::admin::{Attempt, Filter, RoutingSample, history, sample};
use crate::outbox::sqlite::admin::pause;
use crate::outbox::sqlite::connection::clock;
use crate::outbox::sqlite::schema::with_outbox;
use crate::outbox::sqlite::selection::{Criteria, Parameters, conditions, state_in, streams};
use postbox_db::internal::admin::DueTimes;
use postbox_engine::SourceError;
use rusqlite::types::ValueRef;
use rusqlite::{OptionalExtension, Row, RowIndex, params_from_iter};
use std::path::Path;
use uuid::Uuid;

/// SQL that formats a column of milliseconds since the Unix epoch as RFC 3339.
pub(super) fn rfc3339_sql(column: &str) -> String {
    format!("strftime('%Y-%m-%dT%H:%M:%fZ', {column} / 1000.0, 'unixepoch')")
}

/// Lists up to `limit` selected events, newest first.
///
/// # Errors
/// The outbox cannot be read, or the selected stream does not exist.
pub async fn list(path: &Path, schema: &str, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
    search(path, schema, selection, &Filter::default(), limit).await
}

/// Like [`list`], for the events that also match `filter`.
pub(super) async fn search(
    path: &Path,
    schema: &str,
    selection: &Selection,
    filter: &Filter,
    limit: usize,
) -> Result<Vec<Listed>, SourceError> {
    let selection = selection.clone();
    let filter = filter.clone();
    with_outbox(path, schema, "list events", move |database, connection| {
        let criteria = Criteria { selection: &selection, filter: &filter, now: clock(database, connection)? };
        let streams = streams(database, connection, selection.stream.as_deref())?;

        let mut values = Parameters::default();
        let select_events = search_sql(criteria, &streams, limit, &mut values);
        let mut statement = connection.prepare(&database.sql(&select_events))?;
        database.within(filter.timeout, || {
            Ok(statement.query_map(params_from_iter(values.0), listed)?.collect::<rusqlite::Result<_>>()?)
        })
    })
    .await
}

/// SQL for one row per selected event and stream, with the columns that [`listed`] reads.
fn search_sql(criteria: Criteria<'_>, streams: &[String], limit: usize, values: &mut Parameters) -> String {
    // If every selected state needs a held row, the query starts from those rows instead of the whole outbox.
    let states = &criteria.selection.states;
    let needs_no_held_row = |state: &String| state == "pending" || FINISHED_STATES.contains(&state.as_str());
    let only_held = !states.is_empty() && !states.iter().any(needs_no_held_row);
    let candidates = if only_held { HELD_EVENTS.into() } else { all_events_sql() };

    let mut conditions = conditions(criteria, only_held.then_some("h"), values);
    let streams = values.add_all(streams);
    if *states == ["pending"] {
        // Pending events are after the slowest cursor.
        conditions += &format!(
            r#" AND o.id > coalesce((
              SELECT min(coalesce((SELECT max(c.last_id) FROM "postbox_cursor" c WHERE c.stream = p.stream), 0))
              FROM "postbox_lease" p
              WHERE p.stream IN {streams}), 0)"#
        );
    }

    // No selected states means all states. Below, `stream = ''` keeps the events of an outbox that has no stream yet.
    let has_state = if states.is_empty() { "true".into() } else { format!("state IN {}", values.add_all(states)) };
    let written_at = rfc3339_sql("o.created_at");
    format!(
        "SELECT stream, event_id, event_type, aggregate_type, aggregate_id, state, attempts, error,
          {written_at} AS written_at
        FROM ({candidates} WHERE {conditions}) o
        WHERE (stream = '' OR stream IN {streams}) AND {has_state}
        ORDER BY o.id DESC, stream
        LIMIT {limit}"
    )
}

/// SQL for every held row with its event.
const HELD_EVENTS: &str = r#"SELECT h.stream, h.state, h.attempts, h.error, o.*
    FROM "postbox_held" h
    CROSS JOIN "postbox_outbox" o ON o.id = h.id"#;

/// SQL for every event in every stream, with the columns of [`HELD_EVENTS`]. While no stream exists, `stream` is empty.
fn all_events_sql() -> String {
    let state = state_in("l.stream");
    format!(
        r#"SELECT coalesce(l.stream, '') AS stream,
          {state} AS state,
          coalesce(h.attempts, 0) AS attempts,
          CASE WHEN h.state <> 'done' THEN h.error END AS error,
          o.*
        FROM "postbox_outbox" o
        LEFT JOIN "postbox_lease" l ON true
        LEFT JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id AND h.replay = 0"#
    )
}

fn listed(row: &Row<'_>) -> rusqlite::Result<Listed> {
    Ok(Listed {
        stream: row.get("stream")?,
        event_id: row.get("event_id")?,
        event_type: text(row, "event_type")?,
        aggregate_type: text(row, "aggregate_type")?,
        aggregate_id: text(row, "aggregate_id")?,
        state: row.get("state")?,
        attempts: row.get("attempts")?,
        written_at: row.get("written_at")?,
        error: row.get("error")?,
    })
}

/// Reads a text column, replacing invalid UTF-8.
pub(super) fn text(row: &Row<'_>, column: impl RowIndex) -> rusqlite::Result<String> {
    Ok(match row.get_ref(column)? {
        ValueRef::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    })
}

/// Like [`text`], for a column that can be NULL.
pub(super) fn optional_text(row: &Row<'_>, column: impl RowIndex) -> rusqlite::Result<Option<String>> {
    if row.get_ref(column)? == ValueRef::Null {
        return Ok(None);
    }
    text(row, column).map(Some)
}

/// Returns an event with its headers and payload, or `None` if it is not in the outbox.
///
/// # Errors
/// The outbox cannot be read.
pub async fn show(path: &Path, schema: &str, event_id: &str) -> Result<Option<Shown>, SourceError> {
    let event_id = event_id.to_owned();
    with_outbox(path, schema, "read the event", move |database, connection| {
        let written_at = rfc3339_sql("o.created_at");
        let select_event = format!(
            r#"SELECT event_id, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type,
              headers, destination, {written_at} AS written_at, payload, payload_binary
            FROM "postbox_outbox" o
            WHERE event_id = ?1"#
        );
        Ok(connection.prepare(&database.sql(&select_event))?.query_row([event_id], shown).optional()?)
    })
    .await
}

fn shown(row: &Row<'_>) -> rusqlite::Result<Shown> {
    Ok(Shown {
        event_id: row.get("event_id")?,
        event_type: text(row, "event_type")?,
        aggregate_type: text(row, "aggregate_type")?,
        aggregate_id: text(row, "aggregate_id")?,
        aggregate_seq: row.get("aggregate_seq")?,
        schema_version: row.get("schema_version")?,
        content_type: text(row, "content_type")?,
        headers: text(row, "headers")?,
        destination: optional_text(row, "destination")?,
        written_at: row.get("written_at")?,
        payload: match optional_text(row, "payload")? {
            Some(json) => Some(Payload::Json(json)),
            None => row.get::<_, Option<_>>("payload_binary")?.map(Payload::Binary),
        },
    })
}

/// The `available_at` of those events that have one.
pub(super) async fn due_times(path: &Path, schema: &str, events: &[Uuid]) -> Result<DueTimes, SourceError> {
    let ids = Vec::from_iter(events.iter().map(Uuid::to_string));

    with_outbox(path, schema, "read the due times", move |database, connection| {
        let due_at = rfc3339_sql("available_at");
        let select_time = format!(
            r#"SELECT {due_at}
            FROM "postbox_outbox"
            WHERE event_id = ?1 AND available_at IS NOT NULL"#
        );
        let mut statement = connection.prepare(&database.sql(&select_time))?;

        let mut times = DueTimes::new();
        for id in &ids {
            let time = statement.query_row([id], |row| row.get(0)).optional()?;
            times.extend(time.map(|time| (id.clone(), time)));
        }
        Ok(times)
    })
    .await
}

/// When each stream in which the event has failed attempts it again.
pub(super) async fn next_attempts(path: &Path, schema: &str, event_id: &str) -> Result<DueTimes, SourceError> {
    let event_id = event_id.to_owned();

    with_outbox(path, schema, "read the event's next attempts", move |database, connection| {
        let due_at = rfc3339_sql("h.due_at");
        let select_times = format!(
            r#"SELECT h.stream, {due_at}
            FROM "postbox_outbox" o
            CROSS JOIN "postbox_lease" l
            CROSS JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id AND h.replay >= 0
            WHERE o.event_id = ?1 AND h.state = 'retry'"#
        );
        let mut statement = connection.prepare(&database.sql(&select_times))?;

        let times = statement.query_map([event_id], |row| Ok((text(row, 0)?, text(row, 1)?)))?;
        Ok(times.collect::<rusqlite::Result<DueTimes>>()?)
    })
    .await
}

/// Lists up to `limit` admin operations from the audit log, newest first.
///
/// # Errors
/// The outbox cannot be read.
pub async fn records(path: &Path, schema: &str, limit: usize) -> Result<Vec<Record>, SourceError> {
    with_outbox(path, schema, "list admin operations", move |database, connection| {
        let pauses = pause::records_sql();
        let at = rfc3339_sql("a.at");

        // An operation has one row per batch. The later rows name the first in `request`.
        let select_records = format!(
            r#"SELECT a.id AS id, {at} AS at, a.verb AS verb,
              (SELECT group_concat(stream, ', ')
               FROM (SELECT DISTINCT stream FROM "postbox_act" b WHERE a.id IN (b.id, b.request) ORDER BY 1)) AS stream,
              a.selection AS selection,
              (SELECT sum(b.events) FROM "postbox_act" b WHERE a.id IN (b.id, b.request)) AS events,
              a.who AS who, a.why AS why
            FROM "postbox_act" a
            WHERE a.request IS NULL
            UNION ALL
            {pauses}
            ORDER BY 1 DESC
            LIMIT {limit}"#
        );
        let mut statement = connection.prepare(&database.sql(&select_records))?;
        Ok(statement.query_map([], record)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

/// Reads a row of [`records`] or of [`pause::records_sql`].
pub(super) fn record(row: &Row<'_>) -> rusqlite::Result<Record> {
    Ok(Record {
        id: row.get("id")?,
        at: row.get("at")?,
        verb: row.get("verb")?,
        stream: row.get("stream")?,
        selection: row.get("selection")?,
        events: row.get("events")?,
        who: row.get("who")?,
        why: row.get("why")?,
    })
}

/// The failures of an event and of its replays.
pub(super) async fn attempts(path: &Path, schema: &str, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
    let event_id = event_id.to_owned();
    with_outbox(path, schema, "read the event's attempts", move |database, connection| {
        let select_histories = r#"SELECT h.stream, h.history
            FROM "postbox_outbox" o
            CROSS JOIN "postbox_lease" l
            CROSS JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id AND h.replay >= 0
            WHERE o.event_id = ?1"#;
        let mut statement = connection.prepare(&database.sql(select_histories))?;
        let histories = statement.query_map([event_id], |row| Ok(history::parse(&text(row, 0)?, &text(row, 1)?)))?;
        Ok(histories.collect::<rusqlite::Result<Vec<_>>>()?.concat())
    })
    .await
}

/// The routing fields of a sample of events: the stream's failed events, and the newest ones. See `admin::sample`.
pub(super) async fn routing_samples(
    path: &Path,
    schema: &str,
    stream: &str,
) -> Result<Vec<RoutingSample>, SourceError> {
    let stream = stream.to_owned();
    with_outbox(path, schema, "sample the events", move |database, connection| {
        let select_samples = sample::sql("\"postbox_outbox\"", "\"postbox_held\"", |ids| format!("IN ({ids})"));
        let mut statement = connection.prepare(&database.sql(&select_samples))?;
        let samples = statement.query_map([stream], |row| {
            let destination = optional_text(row, 2)?;
            Ok(RoutingSample::new(text(row, 0)?, text(row, 1)?, destination))
        })?;
        Ok(samples.collect::<rusqlite::Result<_>>()?)
    })
    .await
}
