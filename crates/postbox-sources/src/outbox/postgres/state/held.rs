//! Reads held events: events that the cursor has passed without publishing them. A `held` row stores the state, and the
//! event itself is read from the outbox by id. The engine's backlog decides which held events to deliver, and `settle`
//! writes the rows.

use crate::outbox::postgres::schema::event_row::{push_event, sent_columns, stored_columns};
use futures_util::TryStreamExt;
use postbox::schema::quote;
use postbox_engine::{HeldEvent, HeldId, HeldPage, HeldQuery, Letter, Loaded, PageBuilder, SourceError};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::values::raw_columns;
use std::collections::HashMap;
use std::time::Duration;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

/// Loading millions of unvacuumed rows can take minutes. The lease is renewed in the meantime.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1800);
/// The maximum number of events per fetch, equal to the default page size of the log.
const EVENTS_MAX: usize = 2000;
/// The size of the first batch of payloads. It is small because their sizes are unknown, and events beyond the byte
/// limit are transferred and then dropped.
const FIRST_BATCH_EVENTS: usize = 8;
/// The maximum growth factor between batches. With this factor, 2,000 small events take four batches.
const BATCH_GROWTH: usize = 8;

/// Identifies the shard whose held rows are read.
#[derive(Clone, Copy)]
pub(crate) struct Shard<'a> {
    pub(crate) stream: &'a str,
    pub(crate) shard: i16,
}

/// Loads the keys that have retrying or waiting events, ignoring the rows in `known`. If `block` is set, dead events
/// block their keys too.
pub(crate) async fn load(
    session: &Session,
    sql: &HeldSql,
    scope: Shard<'_>,
    block: bool,
    known: &[HeldId],
) -> Result<Loaded, SourceError> {
    // Read the latest admin operation first, so that an operation between the two queries triggers another reload.
    let acts = with_timeout(
        STATEMENT_TIMEOUT,
        "read the latest admin operation",
        session.query_opt(&sql.acts, &[&scope.stream, &scope.shard]),
    )
    .await?;
    let (ids, replays) = columns(known);
    let rows = with_timeout(
        LOAD_TIMEOUT,
        "read the held events",
        session.query(&sql.load, &[&scope.stream, &scope.shard, &block, &ids, &replays]),
    )
    .await?;
    let key = |r: &Row| {
        let count = u32::try_from(r.get::<_, i64>(1)).unwrap_or(u32::MAX);
        (r.get::<_, i64>(0).cast_unsigned(), count, r.get(2))
    };
    let (keys, (_, next_due)) = (rows.iter().map(key).collect(), next_due(session, sql, scope, &[]).await?);
    Ok(Loaded { keys, next_due, acts: acts.map_or(0, |row| row.get(0)) })
}

/// Splits the ids into the two arrays that `unnest` takes.
fn columns(ids: &[HeldId]) -> (Vec<i64>, Vec<i64>) {
    ids.iter().copied().unzip()
}

/// Returns the time up to which every due event is in `skip` (see [`HeldPage::due_until`]), and the delay until the
/// next event is due.
async fn next_due(
    session: &Session,
    sql: &HeldSql,
    scope: Shard<'_>,
    skip: &[HeldId],
) -> Result<(i64, Option<Duration>), SourceError> {
    let (ids, replays) = columns(skip);
    let row = with_timeout(
        STATEMENT_TIMEOUT,
        "read the next due time of held events",
        session.query_one(&sql.next_due, &[&scope.stream, &scope.shard, &ids, &replays]),
    )
    .await?;
    let (now, wait): (i64, Option<i64>) = (row.get(0), row.get(1));
    let due_until = wait.filter(|wait| *wait <= 0).map_or(now, |wait| now + wait - 1);
    Ok((due_until, wait.map(|wait| Duration::from_micros(wait.max(0).unsigned_abs()))))
}

/// Fetches the held events that are ready for delivery. It reads their ids first and then their payloads in batches,
/// because the byte limit may admit only a few events and the server always sends a complete result.
pub(crate) async fn fetch(
    session: &Session,
    sql: &HeldSql,
    scope: Shard<'_>,
    query: &HeldQuery,
) -> Result<HeldPage, SourceError> {
    let limit = i64::try_from(query.limit.events_max.clamp(1, EVENTS_MAX)).expect("the limit is small");
    let (ids, replays) = columns(&query.skip);
    let keys: Vec<i64> = query.open.iter().map(|k| k.cast_signed()).collect();
    let ready = with_timeout(
        STATEMENT_TIMEOUT,
        "find held events that are ready",
        session.query(&sql.ready, &[&scope.stream, &scope.shard, &ids, &keys, &limit, &replays]),
    )
    .await?;
    let mut events =
        if ready.is_empty() { Vec::new() } else { read_events(session, sql, &ready, query.limit.bytes_max).await? };
    read_dead_letters(session, sql, scope, &mut events).await?;
    let mut skip = query.skip.clone();
    skip.extend(events.iter().map(|e| e.event.held_id()));
    let (due_until, next_due) = next_due(session, sql, scope, &skip).await?;
    Ok(HeldPage { events, next_due, due_until })
}

/// Adds the dead event's error and attempt count to each dead letter in `events`.
async fn read_dead_letters(
    session: &Session,
    sql: &HeldSql,
    scope: Shard<'_>,
    events: &mut [HeldEvent],
) -> Result<(), SourceError> {
    let dead: Vec<HeldId> = events.iter().filter_map(|held| held.event.dead_id()).collect();
    if dead.is_empty() {
        return Ok(());
    }
    let (ids, replays) = columns(&dead);
    let rows = with_timeout(
        STATEMENT_TIMEOUT,
        "read the errors of dead events",
        session.query(&sql.letters, &[&scope.stream, &ids, &replays]),
    )
    .await?;
    let letter = |row: &Row| {
        let reason = row.get::<_, Option<&str>>(2).unwrap_or_default().into();
        ((row.get(0), row.get(1)), Letter { reason, attempts: row.get::<_, i32>(3).unsigned_abs() })
    };
    let mut letters: HashMap<HeldId, Letter> = rows.iter().map(letter).collect();
    for held in events {
        held.letter = held.event.dead_id().map(|id| letters.remove(&id).unwrap_or_default());
    }
    Ok(())
}

/// Reads the events of the `ready` rows in order, up to `bytes_max`. The last event may exceed the limit.
async fn read_events(
    session: &Session,
    sql: &HeldSql,
    mut ready: &[Row],
    bytes_max: usize,
) -> Result<Vec<HeldEvent>, SourceError> {
    let action = "prepare to read held events";
    let statement = with_timeout(STATEMENT_TIMEOUT, action, session.prepare(&sql.events)).await?;
    let (mut page, mut held, mut bytes, mut batch_size) = (PageBuilder::default(), Vec::new(), 0, FIRST_BATCH_EVENTS);
    while !ready.is_empty() && (held.is_empty() || bytes < bytes_max) {
        let (requested, rest) = ready.split_at(batch_size.min(ready.len()));
        let ids: Vec<i64> = requested.iter().map(|r| r.get(0)).collect();
        let event_ids: Vec<&str> = requested.iter().map(|r| r.get(7)).collect();
        let sent = session.query_raw(&statement, [&ids as &(dyn ToSql + Sync), &event_ids]);
        let mut rows = Box::pin(with_timeout(STATEMENT_TIMEOUT, "read held events", sent).await?);
        let mut requested = requested.iter();
        while let Some(row) = with_timeout(STATEMENT_TIMEOUT, "read held events", rows.try_next()).await?
            && (held.is_empty() || bytes < bytes_max)
        {
            let held_row = requested
                .find(|r| r.get::<_, i64>(0) == row.get::<_, i64>(0))
                .expect("every returned id was requested");
            push_event(raw_columns(&row), held_row.get(3), &mut page);
            page.set_last_key(held_row.get::<_, i64>(8).cast_unsigned());
            bytes += page.bytes();
            // Each event gets its own page, so that a long-lived event does not keep other events in memory.
            held.extend(page.finish().into_iter().map(|event| (event, held_row)));
        }
        ready = rest;
        // Estimate how many more events fit from the average size so far.
        let fit = bytes_max.saturating_sub(bytes).saturating_mul(held.len()) / bytes.max(1);
        batch_size = fit.clamp(1, batch_size * BATCH_GROWTH);
    }
    let held_event = |(event, row): (_, &Row)| {
        let attempts = u32::try_from(row.get::<_, i32>(1)).unwrap_or_default();
        let failing = Duration::from_micros(row.get::<_, i64>(5).unsigned_abs());
        let state = row.get::<_, &str>(2).parse()?;
        Ok((row.get(6), HeldEvent { event, attempts, failing, letter: None, state, act: row.get(4) }))
    };
    Ok(HeldEvent::in_turn(held.into_iter().map(held_event).collect::<Result<_, SourceError>>()?))
}

/// Whether the event of the held row `h` is still in the outbox. A writer may have given its id to another event.
pub(crate) fn event_exists_sql(schema: &str) -> String {
    format!("EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id AND o.event_id = h.event_id OFFSET 0)")
}

/// The statements that read held events.
pub(crate) struct HeldSql {
    pub(crate) load: String,
    pub(crate) acts: String,
    pub(crate) next_due: String,
    pub(crate) ready: String,
    pub(crate) letters: String,
    pub(crate) events: String,
}

impl HeldSql {
    pub(crate) fn new(schema: &str, event_bytes_max: i64) -> HeldSql {
        let schema = quote(schema);
        const DUE: &str = "state IN ('retry', 'delayed', 'replay')";
        // Skip rows whose event was deleted manually, which stay due until `orphans` discards them. OFFSET 0 forces a
        // lookup per row. Otherwise, a planner without statistics for the outbox could choose a join.
        let exists = event_exists_sql(&schema);
        let id_exists = format!("EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id OFFSET 0)"); // keeps `load` index-only
        let held = format!(
            "SELECT id, attempts, state, replay, act, (extract(epoch FROM failing) * 1000000)::bigint, (extract(epoch FROM greatest(due_at, 'epoch')) * 1000000)::bigint, event_id::text, key \
             FROM {schema}.held h WHERE stream = $1 AND shard = $2"
        );
        // Excludes the (id, replay) pairs in two arrays. PostgreSQL hashes the set once.
        let not_in = |ids: &str, replays: &str| {
            format!("(id, replay) NOT IN (SELECT * FROM unnest({ids}::bigint[], {replays}::bigint[]))")
        };
        const KEY_ORDERED: &str = "state IN ('retry', 'waiting', 'dead')"; // matches the index predicate
        HeldSql {
            acts: format!("SELECT acts FROM {schema}.lease WHERE stream = $1 AND shard = $2"),
            // Waiting rows skip the existence check, which would outlast the lease for a million rows. That is safe,
            // because a waiting row does not block its key.
            load: format!(
                "SELECT key, count(*), bool_or(state <> 'waiting') FROM {schema}.held h \
                 WHERE stream = $1 AND shard = $2 AND {KEY_ORDERED} AND (state <> 'dead' OR $3) AND {} AND (state = 'waiting' OR {id_exists}) GROUP BY key",
                not_in("$4", "$5")
            ),
            next_due: format!(
                "SELECT (extract(epoch FROM statement_timestamp()) * 1000000)::bigint, \
                 (SELECT (extract(epoch FROM least(due_at, statement_timestamp() + interval '100 years') - statement_timestamp()) * 1000000)::bigint \
                 FROM {schema}.held h WHERE stream = $1 AND shard = $2 AND {DUE} AND {} AND {exists} ORDER BY due_at LIMIT 1)",
                not_in("$3", "$4")
            ),
            // Selects due events and the waiting events of unblocked keys, without their payloads. A bulk retry can
            // unblock 100,000 keys, so the query stops as soon as any of them fill the limit. It avoids
            // clock_timestamp(), which is volatile and would force a scan of all rows that are not due yet.
            ready: format!(
                "(SELECT * FROM ({held} AND {DUE} AND due_at <= statement_timestamp() AND {skip} AND {exists} ORDER BY due_at, id LIMIT $5) d) \
                 UNION ALL \
                 (SELECT w.* FROM unnest($4::bigint[]) k CROSS JOIN LATERAL ({held} AND key = k AND {KEY_ORDERED} AND state = 'waiting' \
                 AND {skip} AND {exists} ORDER BY id LIMIT $5) w LIMIT $5) \
                 ORDER BY id LIMIT $5",
                skip = not_in("$3", "$6")
            ),
            letters: format!(
                "SELECT h.id, h.replay, h.error, h.attempts FROM unnest($2::bigint[], $3::bigint[]) d (id, replay) \
                 JOIN {schema}.held h ON h.stream = $1 AND h.id = d.id AND h.replay = d.replay"
            ),
            // `id` and `event_id` together identify an event in any partition.
            events: format!(
                "SELECT {} FROM unnest($1::bigint[], $2::text[]::uuid[]) h (held_id, held_event) CROSS JOIN LATERAL \
                 (SELECT {} FROM {schema}.outbox WHERE id = held_id AND event_id = held_event ORDER BY id LIMIT 1) o ORDER BY o.id",
                sent_columns(),
                stored_columns(event_bytes_max)
            ),
        }
    }
}
