//! Read-only queries that list events and admin operations, and show one event. [`crate::acts`](mod@crate::acts)
//! defines their results.

use super::pool::Pool;
use super::session::{AdminSession, Parameters, rfc3339, state_index_condition};
use crate::acts::{FINISHED_STATES, Listed, Payload, Record, Selection, Shown};
use crate::admin::{RoutingSample, sample};
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, with_timeout};
use crate::postgres::connection::values::{lossy_text, optional_lossy_text};
use postbox::schema::quote;
use postbox_engine::SourceError;
use tokio_postgres::Row;

const LISTED: &str =
    "stream, event_id::text, event_type, aggregate_type, aggregate_id, state, attempts, written_at, error";

fn listed(row: &Row) -> Listed {
    Listed {
        stream: row.get(0),
        event_id: row.get(1),
        event_type: lossy_text(row, 2),
        aggregate_type: lossy_text(row, 3),
        aggregate_id: lossy_text(row, 4),
        state: row.get(5),
        attempts: row.get::<_, i32>(6).unsigned_abs(),
        written_at: row.get(7),
        error: row.get(8),
    }
}

/// The newest events of a selection, `limit` at most.
pub(crate) async fn list(pool: &Pool, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
    let in_log = |state: &String| state == "pending" || FINISHED_STATES.contains(&state.as_str());
    let held = !selection.states.is_empty() && !selection.states.iter().any(in_log);
    let admin = AdminSession::open(pool, selection, !held).await?;
    let streams = admin.streams(selection.stream.as_deref()).await?;
    let (mut events, mut at) = (Vec::new(), if held { 1 } else { admin.ids.1 });
    while events.len() < limit && at > admin.ids.0 {
        let mut values = Parameters::default();
        let end = if held { admin.ids.0 } else { admin.batch_end(selection, at, false).await? };
        let seen = if held {
            let conditions = admin.conditions(selection, "event_created_at", &mut values).replace('@', "h");
            let streams = values.add(streams.clone());
            format!(
                "SELECT *, event_created_at AS created_at FROM {}.held h WHERE {}stream = ANY ({streams}) AND {conditions}",
                admin.schema,
                state_index_condition(&selection.states)
            )
        } else {
            admin.event_states_sql(selection, end, at, &streams, &mut values)
        };
        let states = if selection.states.is_empty() {
            "true".into()
        } else {
            format!("state = ANY ({})", values.add(selection.states.clone()))
        };
        let left = limit - events.len();
        let written_at = rfc3339("created_at");
        let sql = format!(
            "SELECT {LISTED} FROM (SELECT *, {written_at} AS written_at FROM ({seen}) e) e WHERE {states} ORDER BY id DESC, stream LIMIT {left}"
        );
        events.extend(admin.rows("list events", &sql, &values).await?.iter().map(listed));
        at = end;
    }
    admin.release(pool).await;
    Ok(events)
}

/// The full content of one event. If several events have this id, returns the newest.
pub(crate) async fn show(pool: &Pool, event_id: &str) -> Result<Option<Shown>, SourceError> {
    let (session, schema) = (pool.verified().await?, &pool.schema);
    let sql = format!(
        "SELECT event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type, headers::text, destination, \
         {}, payload::text, payload_binary FROM {}.outbox WHERE event_id = $1::text::uuid ORDER BY id DESC LIMIT 1",
        rfc3339("created_at"),
        quote(schema)
    );
    let row = with_timeout(STATEMENT_TIMEOUT, "read the event", session.query_opt(&sql, &[&event_id])).await?;
    pool.release(session);
    Ok(row.map(|row| Shown {
        event_id: row.get(0),
        event_type: lossy_text(&row, 1),
        aggregate_type: lossy_text(&row, 2),
        aggregate_id: lossy_text(&row, 3),
        aggregate_seq: row.get(4),
        schema_version: row.get(5),
        content_type: lossy_text(&row, 6),
        headers: lossy_text(&row, 7),
        destination: optional_lossy_text(&row, 8),
        written_at: row.get(9),
        payload: optional_lossy_text(&row, 10)
            .map(Payload::Json)
            .or_else(|| row.get::<_, Option<_>>(11).map(Payload::Binary)),
    }))
}

/// The most recent admin operations, newest first.
pub(crate) async fn records(pool: &Pool, limit: usize) -> Result<Vec<Record>, SourceError> {
    let (session, schema) = (pool.verified().await?, &pool.schema);
    let sql = format!(
        "SELECT a.id, {}, a.verb, a.stream, a.selection, a.events + (SELECT coalesce(sum(events), 0)::bigint FROM {s}.act WHERE request = a.id), a.who, a.why \
         FROM {s}.act a WHERE a.request IS NULL ORDER BY a.id DESC LIMIT {limit}",
        rfc3339("a.at"),
        s = quote(schema)
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "list admin operations", session.query(&sql, &[])).await?;
    pool.release(session);
    let record = |row: &Row| Record {
        id: row.get(0),
        at: row.get(1),
        verb: row.get(2),
        stream: row.get(3),
        selection: row.get(4),
        events: row.get(5),
        who: row.get(6),
        why: row.get(7),
    };
    Ok(rows.iter().map(record).collect())
}

pub(super) async fn routing_samples(pool: &Pool, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
    let (session, schema) = (pool.verified().await?, quote(&pool.schema));
    let sql = sample::sql(&format!("{schema}.outbox"), &format!("{schema}.held"));
    let rows = with_timeout(STATEMENT_TIMEOUT, "sample the events", session.query(&sql, &[&stream])).await?;
    pool.release(session);
    let sample = |row: &Row| RoutingSample {
        aggregate_type: lossy_text(row, 0),
        event_type: lossy_text(row, 1),
        destination: optional_lossy_text(row, 2),
    };
    Ok(rows.iter().map(sample).collect())
}
