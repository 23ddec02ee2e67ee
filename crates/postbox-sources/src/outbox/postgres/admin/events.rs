//! Read-only queries that show one event and list admin operations. [`crate::acts`](mod@crate::acts)
//! defines their results.

use super::pool::Pool;
use super::session::rfc3339;
use crate::admin::acts::{Payload, Record, Shown};
use crate::admin::{Attempt, RoutingSample, history, sample};
use postbox::schema::quote;
use postbox_db::internal::admin::DueTimes;
use postbox_db::internal::admin::history::REMOVALS;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::values::{lossy_text, optional_lossy_text};
use tokio_postgres::Row;
use uuid::Uuid;

/// The full content of one event. If several events have this id, returns the newest.
pub(crate) async fn show(pool: &Pool, event_id: &str) -> Result<Option<Shown>, SourceError> {
    let session = pool.verified().await?;

    let schema = quote(&pool.schema);
    let written_at = rfc3339("created_at");
    let read_event = format!(
        "SELECT event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
           content_type, headers::text, destination, {written_at} AS written_at, payload::text, payload_binary
         FROM {schema}.outbox
         WHERE event_id = $1::text::uuid
         ORDER BY id DESC
         LIMIT 1"
    );
    let row = with_timeout(STATEMENT_TIMEOUT, "read the event", session.query_opt(&read_event, &[&event_id])).await?;

    pool.release(session);
    Ok(row.as_ref().map(shown))
}

fn shown(row: &Row) -> Shown {
    Shown {
        event_id: row.get("event_id"),
        event_type: lossy_text(row, "event_type"),
        aggregate_type: lossy_text(row, "aggregate_type"),
        aggregate_id: lossy_text(row, "aggregate_id"),
        aggregate_seq: row.get("aggregate_seq"),
        schema_version: row.get("schema_version"),
        content_type: lossy_text(row, "content_type"),
        headers: lossy_text(row, "headers"),
        destination: optional_lossy_text(row, "destination"),
        written_at: row.get("written_at"),
        payload: match optional_lossy_text(row, "payload") {
            Some(json) => Some(Payload::Json(json)),
            None => row.get::<_, Option<_>>("payload_binary").map(Payload::Binary),
        },
    }
}

/// The `available_at` of those events that have one.
pub(super) async fn due_times(pool: &Pool, events: &[Uuid]) -> Result<DueTimes, SourceError> {
    let session = pool.verified().await?;

    let schema = quote(&pool.schema);
    let due_at = rfc3339("available_at");
    let read_times = format!(
        "SELECT event_id::text, {due_at}
         FROM {schema}.outbox
         WHERE event_id = ANY ($1::text[]::uuid[]) AND available_at IS NOT NULL
         ORDER BY id"
    );
    let ids = Vec::from_iter(events.iter().map(Uuid::to_string));
    let rows = with_timeout(STATEMENT_TIMEOUT, "read the due times", session.query(&read_times, &[&ids])).await?;

    pool.release(session);
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// When each stream in which the event has failed attempts it again.
pub(super) async fn next_attempts(pool: &Pool, event_id: &str) -> Result<DueTimes, SourceError> {
    let session = pool.verified().await?;

    let schema = quote(&pool.schema);
    let due_at = rfc3339("h.due_at");
    // `OFFSET 0` makes the planner look the held rows up by their key.
    let read_times = format!(
        "SELECT l.stream, {due_at}
         FROM {schema}.outbox o
         CROSS JOIN (SELECT DISTINCT stream FROM {schema}.lease) l
         CROSS JOIN LATERAL (
           SELECT h.state, h.due_at
           FROM {schema}.held h
           WHERE h.stream = l.stream AND h.id = o.id AND h.replay >= 0
           OFFSET 0
         ) h
         WHERE o.event_id = $1::text::uuid AND h.state = 'retry' AND h.due_at IS NOT NULL"
    );
    let doing = "read the event's next attempts";
    let rows = with_timeout(STATEMENT_TIMEOUT, doing, session.query(&read_times, &[&event_id])).await?;

    pool.release(session);
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// The most recent admin operations, newest first.
pub(crate) async fn records(pool: &Pool, limit: usize) -> Result<Vec<Record>, SourceError> {
    let session = pool.verified().await?;

    // An operation has one row per batch. The later ones name the first as their `request`, and are added to it.
    let schema = quote(&pool.schema);
    let at = rfc3339("a.at");
    let list_operations = format!(
        "SELECT a.id, {at} AS at, a.verb,
           (SELECT string_agg(DISTINCT b.stream, ', ' ORDER BY b.stream)
            FROM {schema}.act b
            WHERE b.id = a.id OR b.request = a.id) AS stream,
           a.selection,
           a.events + (SELECT coalesce(sum(events), 0)::bigint FROM {schema}.act WHERE request = a.id) AS events,
           a.who, a.why
         FROM {schema}.act a
         WHERE a.request IS NULL AND a.stream <> '{REMOVALS}'
         ORDER BY a.id DESC
         LIMIT {limit}"
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "list admin operations", session.query(&list_operations, &[])).await?;

    pool.release(session);
    Ok(rows.iter().map(record).collect())
}

/// Reads a row of the log of admin operations.
pub(super) fn record(row: &Row) -> Record {
    Record {
        id: row.get("id"),
        at: row.get("at"),
        verb: row.get("verb"),
        stream: row.get("stream"),
        selection: row.get("selection"),
        events: row.get("events"),
        who: row.get("who"),
        why: row.get("why"),
    }
}

/// The failures of an event and of its replays. `replay >= 0` leaves out the held row of its dead letter.
pub(super) async fn attempts(pool: &Pool, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
    let session = pool.verified().await?;

    let schema = quote(&pool.schema);
    let read_histories = format!(
        "SELECT l.stream, coalesce(h.history, '')
         FROM {schema}.outbox o
         CROSS JOIN (SELECT DISTINCT stream FROM {schema}.lease) l
         CROSS JOIN LATERAL (
           SELECT h.history
           FROM {schema}.held h
           WHERE h.stream = l.stream AND h.id = o.id AND h.replay >= 0
           OFFSET 0
         ) h
         WHERE o.event_id = $1::text::uuid"
    );
    let doing = "read the event's attempts";
    let rows = with_timeout(STATEMENT_TIMEOUT, doing, session.query(&read_histories, &[&event_id])).await?;
    pool.release(session);

    let mut attempts = Vec::new();
    for row in &rows {
        let stream: &str = row.get(0);
        let stored_history = lossy_text(row, 1);
        attempts.extend(history::parse(stream, &stored_history));
    }
    Ok(attempts)
}

/// The distinct routing attributes of the stream's failed events and of the newest events.
/// See [`Admin::routing_samples`](crate::admin::Admin::routing_samples).
pub(super) async fn routing_samples(pool: &Pool, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
    let session = pool.verified().await?;

    let schema = quote(&pool.schema);
    let among = |ids: String| format!("= ANY (ARRAY({ids}))");
    let sample_events = sample::sql(&format!("{schema}.outbox"), &format!("{schema}.held"), among);
    let rows = with_timeout(STATEMENT_TIMEOUT, "sample the events", session.query(&sample_events, &[&stream])).await?;
    pool.release(session);

    let sample = |row: &Row| RoutingSample::new(lossy_text(row, 0), lossy_text(row, 1), optional_lossy_text(row, 2));
    Ok(rows.iter().map(sample).collect())
}
