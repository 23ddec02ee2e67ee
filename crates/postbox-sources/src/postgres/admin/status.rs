//! Read-only reports: the lag of each stream, and the delivery history of one event.

use super::pool::Pool;
use super::session::rfc3339;
use crate::admin::{StreamStatus, Trace};
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, with_timeout};
use crate::postgres::connection::session::{READ_ONLY_SQL, Session};
use crate::postgres::state::identity::verify_identity;
use postbox::schema::quote;
use postbox_engine::SourceError;
use std::time::Duration;
use tokio_postgres::Row;

/// One row for each shard of every stream that a relay has registered.
pub(crate) async fn status(pool: &Pool) -> Result<Vec<StreamStatus>, SourceError> {
    let (session, schema) = (pool.verified().await?, &pool.schema);
    let (mut streams, _) = streams(&session, schema).await?;
    // The statistics depend on the cursor, and relays refuse an untrusted cursor, so report that as the error.
    match verify_identity(&session, schema).await {
        Ok(_) => pool.release(session),
        Err(error) => streams.iter_mut().for_each(|stream| stream.last_error = Some(error.message.clone())),
    }
    Ok(streams)
}

/// The status in one statement, without verifying the cursor.
pub(super) async fn poll(pool: &Pool) -> Result<Vec<StreamStatus>, SourceError> {
    let session = pool.for_polling().await?;
    let (streams, is_writable) = streams(&session, &pool.schema).await?;
    // A demoted primary keeps answering, so the next poll must connect again to find the new one.
    if is_writable {
        pool.release(session);
    }
    Ok(streams)
}

/// Reads the view `lag` and, in the same statement, whether the server accepts writes.
async fn streams(session: &Session, schema: &str) -> Result<(Vec<StreamStatus>, bool), SourceError> {
    let ages = ["oldest_unpublished", "oldest_held", "oldest_dead", "last_settled", "oldest_bin", "oldest_pending"];
    let ages: String = ages.map(|age| format!(", extract(epoch FROM {age})::float8")).concat();
    let sql = format!(
        "SELECT stream, shard, owner, pending, pending_is_estimate, retry, waiting, delayed, dead, last_error, replay{ages}, ({READ_ONLY_SQL}) = 'off' FROM {}.lag ORDER BY 1, 2",
        quote(schema)
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "read the status", session.query(&sql, &[])).await?;
    Ok((rows.iter().map(stream_status).collect(), rows.iter().all(|row| row.get(17))))
}

fn stream_status(row: &Row) -> StreamStatus {
    let count = |column: usize| row.get::<_, i64>(column).max(0) as u64;
    let age = |column: usize| row.get::<_, Option<f64>>(column).map(|s| Duration::from_secs_f64(s.max(0.0)));
    StreamStatus {
        stream: row.get(0),
        shard: row.get(1),
        owner: row.get(2),
        pending: count(3),
        pending_is_estimate: row.get(4),
        retry: count(5),
        waiting: count(6),
        delayed: count(7),
        dead: count(8),
        last_error: row.get(9),
        replay: count(10),
        oldest_unpublished: age(11),
        oldest_held: age(12),
        oldest_dead: age(13),
        last_settled: age(14),
        oldest_bin: age(15),
        oldest_pending: age(16),
    }
}

/// The delivery history of an event in each stream. Empty if the event is not in the outbox.
pub(crate) async fn trace(pool: &Pool, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    let (session, schema) = (pool.verified().await?, &pool.schema);
    let sql = format!(
        "SELECT coalesce(stream, ''), state, {}, {}, {}, relay, attempts, error, operator FROM {}.trace($1::text::uuid)",
        rfc3339("written_at"),
        rfc3339("sent_at"),
        rfc3339("published_at"),
        quote(schema)
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "trace the event", session.query(&sql, &[&event_id])).await?;
    pool.release(session);
    let trace = |row: &Row| Trace {
        stream: row.get(0),
        state: row.get(1),
        written_at: row.get(2),
        sent_at: row.get(3),
        published_at: row.get(4),
        relay: row.get(5),
        attempts: row.get::<_, i32>(6).unsigned_abs(),
        error: row.get(7),
        operator: row.get(8),
    };
    Ok(rows.iter().map(trace).collect())
}

/// The time from write to publication, for each stream that has published the event.
pub(super) async fn latencies(pool: &Pool, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
    let (session, schema) = (pool.for_polling().await?, &pool.schema);
    let sql = format!(
        "SELECT stream, greatest(extract(epoch FROM published_at - written_at), 0)::float8 FROM {}.trace($1::text::uuid) WHERE published_at IS NOT NULL",
        quote(schema)
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "trace the event", session.query(&sql, &[&event_id])).await?;
    pool.release(session);
    Ok(rows.iter().map(|row| (row.get(0), Duration::from_secs_f64(row.get(1)))).collect())
}
