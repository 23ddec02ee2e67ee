//! Read-only reports: the lag and recent progress of each stream, and the delivery history of one event.

use super::pool::Pool;
use super::session::rfc3339;
use crate::admin::{Activity, StreamActivity, StreamStatus, Trace};
use crate::outbox::postgres::state::identity::verify_identity;
use crate::outbox::postgres::state::lease::LEASE_ROW;
use crate::shared::presence::{takeover, takeover_sql};
use postbox::schema::quote;
use postbox_db::internal::admin::leases::{HeldLease, LeaseReport};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::{READ_ONLY_SQL, Session};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio_postgres::Row;

/// Polls share a running relay's connection. After a poll that takes longer, the next one uses its own connection.
const SLOW: Duration = Duration::from_millis(500);

/// One row for each shard of every stream that a relay has registered.
pub(crate) async fn status(pool: &Pool) -> Result<Vec<StreamStatus>, SourceError> {
    let session = pool.verified().await?;
    let (mut streams, _) = streams(&session, &pool.schema).await?;

    // The statistics depend on the cursor, which cannot be trusted if it comes from another cluster or database, as
    // after a restore. Relays refuse such a cursor, so report that as the error.
    match verify_identity(&session, &pool.schema).await {
        Ok(_) => pool.release(session),
        Err(error) => {
            for stream in &mut streams {
                stream.last_error = Some(error.message.clone());
            }
        }
    }
    Ok(streams)
}

/// The status in one statement, without verifying the cursor.
pub(super) async fn poll(pool: &Pool) -> Result<Vec<StreamStatus>, SourceError> {
    let session = pool.borrow().await?;

    let started = Instant::now();
    // Set before the query, so that a poll that fails or is cancelled also counts as slow.
    pool.is_slow.store(true, Relaxed);
    let (streams, is_writable) = streams(&session, &pool.schema).await?;
    pool.is_slow.store(started.elapsed() > SLOW, Relaxed);

    // A demoted primary keeps answering, so the next poll must connect again to find the new one.
    if is_writable {
        pool.give_back(session);
    }
    Ok(streams)
}

/// The delivery errors that relays have stored with their leases.
pub(super) async fn lease_errors(pool: &Pool) -> Result<Vec<LeaseReport>, SourceError> {
    let session = pool.for_polling().await?;

    let schema = quote(&pool.schema);
    // In a failed start, the relay that stored the error gave up the lease within the last minute.
    let read_errors = format!(
        "SELECT stream, shard, error,
           (owner IS NULL AND until > clock_timestamp() - interval '1 minute') IS TRUE AS is_failed_start
         FROM {schema}.lease
         WHERE error IS NOT NULL"
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "read the leases", session.query(&read_errors, &[])).await?;
    pool.release(session);

    let report = |row: &Row| LeaseReport {
        stream: row.get("stream"),
        shard: row.get("shard"),
        error: row.get("error"),
        is_failed_start: row.get("is_failed_start"),
    };
    Ok(rows.iter().map(report).collect())
}

/// The leases that have an owner and have not expired.
pub(super) async fn held_leases(pool: &Pool) -> Result<Vec<HeldLease>, SourceError> {
    let session = pool.for_polling().await?;

    let schema = quote(&pool.schema);
    // `takeover_state` tells whether a standby could take the lease before it expires. `lasts` is the lease's duration.
    let takeover_state = takeover_sql(&LEASE_ROW);
    let read_leases = format!(
        "SELECT stream, shard,
           extract(epoch FROM until - now())::float8 AS remaining,
           extract(epoch FROM lasts)::float8 AS duration,
           {takeover_state} AS takeover
         FROM {schema}.lease l
         WHERE owner IS NOT NULL AND until > now()"
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "read the leases", session.query(&read_leases, &[])).await?;
    pool.release(session);

    let seconds = |value: Option<f64>| Duration::try_from_secs_f64(value.unwrap_or_default()).unwrap_or_default();
    let lease = |row: &Row| HeldLease {
        stream: row.get("stream"),
        shard: row.get("shard"),
        remaining: seconds(row.get("remaining")),
        duration: seconds(row.get("duration")),
        takeover: takeover(row.get("takeover")),
    };
    Ok(rows.iter().map(lease).collect())
}

/// Reads the view `lag` and, in the same statement, whether the server accepts writes.
async fn streams(session: &Session, schema: &str) -> Result<(Vec<StreamStatus>, bool), SourceError> {
    let schema = quote(schema);
    let read_status = format!(
        "SELECT stream, shard, owner, pending, pending_is_estimate, retry, waiting, delayed, dead, last_error, replay,
           extract(epoch FROM oldest_unpublished)::float8 AS oldest_unpublished,
           extract(epoch FROM oldest_held)::float8 AS oldest_held,
           extract(epoch FROM oldest_dead)::float8 AS oldest_dead,
           extract(epoch FROM last_settled)::float8 AS last_settled,
           extract(epoch FROM oldest_bin)::float8 AS oldest_bin,
           extract(epoch FROM oldest_pending)::float8 AS oldest_pending,
           ({READ_ONLY_SQL}) = 'off' AS is_writable
         FROM {schema}.lag
         ORDER BY stream, shard"
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "read the status", session.query(&read_status, &[])).await?;

    let streams = rows.iter().map(stream_status).collect();
    let is_writable = rows.iter().all(|row| row.get("is_writable"));
    Ok((streams, is_writable))
}

fn stream_status(row: &Row) -> StreamStatus {
    let count = |column: &str| row.get::<_, i64>(column).max(0) as u64;
    let age = |column: &str| row.get::<_, Option<f64>>(column).map(|s| Duration::from_secs_f64(s.max(0.0)));
    StreamStatus {
        stream: row.get("stream"),
        shard: row.get("shard"),
        owner: row.get("owner"),
        pending: count("pending"),
        pending_is_estimate: row.get("pending_is_estimate"),
        retry: count("retry"),
        waiting: count("waiting"),
        delayed: count("delayed"),
        dead: count("dead"),
        last_error: row.get("last_error"),
        replay: count("replay"),
        oldest_unpublished: age("oldest_unpublished"),
        oldest_held: age("oldest_held"),
        oldest_dead: age("oldest_dead"),
        last_settled: age("last_settled"),
        oldest_bin: age("oldest_bin"),
        oldest_pending: age("oldest_pending"),
    }
}

/// The delivery history of an event in each stream. Empty if the event is not in the outbox.
pub(crate) async fn trace(pool: &Pool, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    let session = pool.verified().await?;

    let schema = quote(&pool.schema);
    let written_at = rfc3339("written_at");
    let sent_at = rfc3339("sent_at");
    let published_at = rfc3339("published_at");
    let read_trace = format!(
        "SELECT coalesce(stream, '') AS stream, state, relay, attempts, error, operator,
           {written_at} AS written_at,
           {sent_at} AS sent_at,
           {published_at} AS published_at
         FROM {schema}.trace($1::text::uuid)"
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "trace the event", session.query(&read_trace, &[&event_id])).await?;
    pool.release(session);

    let trace = |row: &Row| Trace {
        stream: row.get("stream"),
        state: row.get("state"),
        written_at: row.get("written_at"),
        sent_at: row.get("sent_at"),
        published_at: row.get("published_at"),
        relay: row.get("relay"),
        attempts: row.get::<_, i32>("attempts").unsigned_abs(),
        error: row.get("error"),
        operator: row.get("operator"),
    };
    Ok(rows.iter().map(trace).collect())
}

/// The time from write to publication, for each stream that has published the event.
pub(super) async fn latencies(pool: &Pool, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
    let session = pool.for_polling().await?;

    let schema = quote(&pool.schema);
    let read_latencies = format!(
        "SELECT stream, greatest(extract(epoch FROM published_at - written_at), 0)::float8
         FROM {schema}.trace($1::text::uuid)
         WHERE published_at IS NOT NULL"
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "trace the event", session.query(&read_latencies, &[&event_id])).await?;
    pool.release(session);

    Ok(rows.iter().map(|row| (row.get(0), Duration::from_secs_f64(row.get(1)))).collect())
}

/// The progress in the cursor rows after `position`, which is a `cursor.seq` from an earlier call. With `None`, the
/// result has only the current position.
pub(super) async fn activity(pool: &Pool, position: Option<i64>) -> Result<Activity, SourceError> {
    let session = pool.for_polling().await?;

    let read_activity = activity_sql(&quote(&pool.schema));
    let doing = "read the recent progress";
    let rows = with_timeout(STATEMENT_TIMEOUT, doing, session.query(&read_activity, &[&position])).await?;
    pool.release(session);

    Ok(Activity::new(rows[0].get("seq"), rows.iter().filter_map(stream_activity).collect()))
}

/// Returns at least one row, so that the caller learns the newest position even if no stream has moved. Only the newest
/// 50 rows of each shard are sampled for latency: the time from writing the newest event that a row has passed
/// (`max_id`) to writing that row (`at`).
fn activity_sql(schema: &str) -> String {
    format!(
        "WITH newest AS MATERIALIZED (
           SELECT coalesce(max(seq), 0) AS seq
           FROM {schema}.cursor
         ), moves AS (
           SELECT stream, events, at, max_id, row_number() OVER (PARTITION BY stream, shard ORDER BY seq DESC) AS age
           FROM {schema}.cursor
           WHERE seq > $1::bigint AND seq <= (SELECT seq FROM newest) AND events > 0
         )
         SELECT newest.seq, m.*
         FROM newest
         LEFT JOIN (
           SELECT stream,
             sum(events)::bigint AS events,
             avg(CASE WHEN age <= 50 THEN (
               SELECT greatest(extract(epoch FROM at - o.created_at), 0)::float8
               FROM {schema}.outbox o
               WHERE o.id = max_id
               LIMIT 1
             ) END) AS latency
           FROM moves
           GROUP BY stream
         ) m ON true"
    )
}

/// `None` for the row that only carries the position.
fn stream_activity(row: &Row) -> Option<StreamActivity> {
    let stream = row.get::<_, Option<String>>("stream")?;
    let events: i64 = row.get("events");
    let latency: Option<f64> = row.get("latency");
    Some(StreamActivity::new(stream, events.unsigned_abs(), latency.map(Duration::from_secs_f64)))
}

/// Whether the stream has run with a configured sink, which the column `named` records. `postbox run --setup` asks
/// before it migrates.
pub(super) async fn has_sink(pool: &Pool, stream: &str) -> Result<bool, SourceError> {
    let schema = quote(&pool.schema);
    let find_sink = format!(
        "SELECT 1
         FROM {schema}.lease
         WHERE stream = $1 AND named"
    );

    let session = pool.borrow_on_any_version().await?;
    let rows =
        with_timeout(STATEMENT_TIMEOUT, "read the stream's lease", session.query(&find_sink, &[&stream])).await?;
    pool.give_back(session);
    Ok(!rows.is_empty())
}
