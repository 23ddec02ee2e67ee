//! Held events: those that the cursor has passed but that were not published then. The rows say why and since when; the
//! event itself is read from the outbox by its id. Which of them may go is the backlog's decision, not made here.

use crate::postgres::connection::error::{STATEMENT_TIMEOUT, with_timeout};
use crate::postgres::connection::session::Session;
use crate::postgres::connection::values::raw_columns;
use crate::postgres::schema::event_row::{push_event, sent_columns, stored_columns};
use futures_util::TryStreamExt;
use postbox::schema::quote;
use postbox_engine::{HeldEvent, HeldId, HeldPage, HeldQuery, Letter, Loaded, PageBuilder, SourceError};
use std::collections::HashMap;
use std::time::Duration;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

/// With many millions of rows that no vacuum has seen yet, it takes minutes; the lease is renewed meanwhile.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1800);
/// Events in one answer: a page of the log is no larger either, and more come with the next call.
const EVENTS_MAX: usize = 2000;
/// Payloads asked for before any size is known: what is not taken was sent in vain, at most so many large ones.
const PIECE_FIRST: usize = 8;
/// How much larger than the last a piece may be: 2,000 small events come in four.
const PIECE_GROWTH: usize = 8;

/// The shard whose rows are meant.
#[derive(Clone, Copy)]
pub(crate) struct Shard<'a> {
    pub(crate) stream: &'a str,
    pub(crate) shard: i16,
}

/// The keys in trouble, as the rows tell it that are not `known`. `block`: dead events hold their keys up too.
pub(crate) async fn load(
    session: &Session,
    sql: &HeldSql,
    at: Shard<'_>,
    block: bool,
    known: &[HeldId],
) -> Result<Loaded, SourceError> {
    // Before the rows: an act that comes between is one to learn of again.
    let acts = with_timeout(
        STATEMENT_TIMEOUT,
        "read what operators did",
        session.query_opt(&sql.acts, &[&at.stream, &at.shard]),
    )
    .await?;
    let (ids, replays) = columns(known);
    let rows = with_timeout(
        LOAD_TIMEOUT,
        "read the held events",
        session.query(&sql.load, &[&at.stream, &at.shard, &block, &ids, &replays]),
    )
    .await?;
    let key = |r: &Row| {
        let count = u32::try_from(r.get::<_, i64>(1)).unwrap_or(u32::MAX);
        (r.get::<_, i64>(0).cast_unsigned(), count, r.get(2))
    };
    let (keys, (_, next_due)) = (rows.iter().map(key).collect(), next_due(session, sql, at, &[]).await?);
    Ok(Loaded { keys, next_due, acts: acts.map_or(0, |row| row.get(0)) })
}

/// As `unnest` takes them.
fn columns(ids: &[HeldId]) -> (Vec<i64>, Vec<i64>) {
    ids.iter().copied().unzip()
}

/// By when all that was due is in `skip`, as [`HeldPage::due_until`], and for how long until the next one is due.
async fn next_due(
    session: &Session,
    sql: &HeldSql,
    at: Shard<'_>,
    skip: &[HeldId],
) -> Result<(i64, Option<Duration>), SourceError> {
    let (ids, replays) = columns(skip);
    let row = with_timeout(
        STATEMENT_TIMEOUT,
        "read when held events are due",
        session.query_one(&sql.next_due, &[&at.stream, &at.shard, &ids, &replays]),
    )
    .await?;
    let (now, wait): (i64, Option<i64>) = (row.get(0), row.get(1));
    let due_until = wait.filter(|wait| *wait <= 0).map_or(now, |wait| now + wait - 1);
    Ok((due_until, wait.map(|wait| Duration::from_micros(wait.max(0).unsigned_abs()))))
}

/// Held events that may go now. Their ids come first and their payloads after, piece by piece: the hand may
/// have room for a few only, and the server does not stop halfway through an answer.
pub(crate) async fn fetch(
    session: &Session,
    sql: &HeldSql,
    at: Shard<'_>,
    query: &HeldQuery,
) -> Result<HeldPage, SourceError> {
    let limit = i64::try_from(query.limit.events_max.clamp(1, EVENTS_MAX)).expect("the limit is small");
    let (ids, replays) = columns(&query.skip);
    let keys: Vec<i64> = query.open.iter().map(|k| k.cast_signed()).collect();
    let ready = with_timeout(
        STATEMENT_TIMEOUT,
        "read which held events may go",
        session.query(&sql.ready, &[&at.stream, &at.shard, &ids, &keys, &limit, &replays]),
    )
    .await?;
    let mut events =
        if ready.is_empty() { Vec::new() } else { take(session, sql, &ready, query.limit.bytes_max).await? };
    read_letters(session, sql, at, &mut events).await?;
    let mut skip = query.skip.clone();
    skip.extend(events.iter().map(|e| e.event.held_id()));
    let (due_until, next_due) = next_due(session, sql, at, &skip).await?;
    Ok(HeldPage { events, next_due, due_until })
}

/// What the dead letters among them say of their events.
async fn read_letters(
    session: &Session,
    sql: &HeldSql,
    at: Shard<'_>,
    events: &mut [HeldEvent],
) -> Result<(), SourceError> {
    let dead: Vec<HeldId> = events.iter().filter_map(|held| held.event.dead_id()).collect();
    if dead.is_empty() {
        return Ok(());
    }
    let (ids, replays) = columns(&dead);
    let rows = with_timeout(
        STATEMENT_TIMEOUT,
        "read why events are dead",
        session.query(&sql.letters, &[&at.stream, &ids, &replays]),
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

/// The events of the rows `ready`, from the first on, until `bytes_max` is reached: one event more at most.
async fn take(
    session: &Session,
    sql: &HeldSql,
    mut ready: &[Row],
    bytes_max: usize,
) -> Result<Vec<HeldEvent>, SourceError> {
    let doing = "prepare to read held events";
    let statement = with_timeout(STATEMENT_TIMEOUT, doing, session.prepare(&sql.events)).await?;
    let (mut one, mut held, mut bytes, mut piece) = (PageBuilder::default(), Vec::new(), 0, PIECE_FIRST);
    while !ready.is_empty() && (held.is_empty() || bytes < bytes_max) {
        let (asked, rest) = ready.split_at(piece.min(ready.len()));
        let ids: Vec<i64> = asked.iter().map(|r| r.get(0)).collect();
        let event_ids: Vec<&str> = asked.iter().map(|r| r.get(7)).collect();
        let sent = session.query_raw(&statement, [&ids as &(dyn ToSql + Sync), &event_ids]);
        let mut rows = Box::pin(with_timeout(STATEMENT_TIMEOUT, "read held events", sent).await?);
        let mut asked = asked.iter();
        while let Some(row) = with_timeout(STATEMENT_TIMEOUT, "read held events", rows.try_next()).await?
            && (held.is_empty() || bytes < bytes_max)
        {
            let why = asked.find(|r| r.get::<_, i64>(0) == row.get::<_, i64>(0)).expect("each was asked for");
            push_event(raw_columns(&row), why.get(3), &mut one);
            one.set_last_key(why.get::<_, i64>(8).cast_unsigned());
            bytes += one.bytes();
            // Each in a page of its own: one may stay long in memory, and must keep no others there.
            held.extend(one.finish().into_iter().map(|event| (event, why)));
        }
        ready = rest;
        // As many as fit, if they are as large as those before.
        let fit = bytes_max.saturating_sub(bytes).saturating_mul(held.len()) / bytes.max(1);
        piece = fit.clamp(1, piece * PIECE_GROWTH);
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

/// The statements on held events.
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
        // A row whose event was taken from the outbox by hand would be due for ever: `orphans` closes it.
        // OFFSET 0 has it looked up for each row that is taken, and never joined, by a planner that knows nothing of the outbox yet.
        let exists = event_exists_sql(&schema);
        let id_exists = format!("EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id OFFSET 0)"); // keeps `load` index-only
        let held = format!(
            "SELECT id, attempts, state, replay, act, (extract(epoch FROM failing) * 1000000)::bigint, (extract(epoch FROM greatest(due_at, 'epoch')) * 1000000)::bigint, event_id::text, key \
             FROM {schema}.held h WHERE stream = $1 AND shard = $2"
        );
        // Each row of two arrays: a set that is hashed once.
        let not_in = |ids: &str, replays: &str| {
            format!("(id, replay) NOT IN (SELECT * FROM unnest({ids}::bigint[], {replays}::bigint[]))")
        };
        const BEHIND: &str = "state IN ('retry', 'waiting', 'dead')"; // in the words of the index
        HeldSql {
            acts: format!("SELECT acts FROM {schema}.lease WHERE stream = $1 AND shard = $2"),
            // A million may wait, and to look for each one's event would take longer than the lease lasts. One without its
            // event holds up nobody: its key is open.
            load: format!(
                "SELECT key, count(*), bool_or(state <> 'waiting') FROM {schema}.held h \
                 WHERE stream = $1 AND shard = $2 AND {BEHIND} AND (state <> 'dead' OR $3) AND {} AND (state = 'waiting' OR {id_exists}) GROUP BY key",
                not_in("$4", "$5")
            ),
            next_due: format!(
                "SELECT (extract(epoch FROM statement_timestamp()) * 1000000)::bigint, \
                 (SELECT (extract(epoch FROM least(due_at, statement_timestamp() + interval '100 years') - statement_timestamp()) * 1000000)::bigint \
                 FROM {schema}.held h WHERE stream = $1 AND shard = $2 AND {DUE} AND {} AND {exists} ORDER BY due_at LIMIT 1)",
                not_in("$3", "$4")
            ),
            // Those that are due, and those waiting under an open key: no payload is touched. Any keys do, as many as fill the hand: there
            // may be a hundred thousand, after a retry of all. Not clock_timestamp(), for which each row that is not due yet would be read.
            ready: format!(
                "(SELECT * FROM ({held} AND {DUE} AND due_at <= statement_timestamp() AND {skip} AND {exists} ORDER BY due_at, id LIMIT $5) d) \
                 UNION ALL \
                 (SELECT w.* FROM unnest($4::bigint[]) k CROSS JOIN LATERAL ({held} AND key = k AND {BEHIND} AND state = 'waiting' \
                 AND {skip} AND {exists} ORDER BY id LIMIT $5) w LIMIT $5) \
                 ORDER BY id LIMIT $5",
                skip = not_in("$3", "$6")
            ),
            letters: format!(
                "SELECT h.id, h.replay, h.error, h.attempts FROM unnest($2::bigint[], $3::bigint[]) d (id, replay) \
                 JOIN {schema}.held h ON h.stream = $1 AND h.id = d.id AND h.replay = d.replay"
            ),
            // The two ids find an event, whatever its bin.
            events: format!(
                "SELECT {} FROM unnest($1::bigint[], $2::text[]::uuid[]) h (held_id, held_event) CROSS JOIN LATERAL \
                 (SELECT {} FROM {schema}.outbox WHERE id = held_id AND event_id = held_event ORDER BY id LIMIT 1) o ORDER BY o.id",
                sent_columns(),
                stored_columns(event_bytes_max)
            ),
        }
    }
}
