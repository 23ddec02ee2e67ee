//! Retries, discards and replays events that are in the outbox, for operators and for retention.
//!
//! Each batch is one IMMEDIATE transaction, so it never interleaves with a relay's settle. The relay notices the change
//! at its next lease renewal.

use crate::admin::Filter;
use crate::admin::acts::{Act, Counts, Done, FINISHED_STATES, NOT_DISCARDED_REPLAY, PIECE, Verb, due};
use crate::outbox::sqlite::connection::error::{Failure, refused};
use crate::outbox::sqlite::connection::{Database, clock};
use crate::outbox::sqlite::events::{Criteria, Parameters, conditions, state_in, streams, text};
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, replay_key_of};
use rusqlite::TransactionBehavior::Immediate;
use rusqlite::{Connection, params, params_from_iter};
use std::time::Duration;

/// Counts the selected events by state.
pub(crate) fn count(database: &Database, act: &Act, filter: &Filter) -> Result<Counts, SourceError> {
    database.run("count the events", |c| {
        let criteria = Criteria { selection: &act.selection, filter, now: clock(database, c)? };
        let mut values = Parameters::default();
        let sql = if act.verb == Verb::Replay {
            let state = replayable(&replay_streams(database, c, act)?, &mut values);
            let conditions = conditions(criteria, None, &mut values);
            format!("SELECT {state}, count(*) FROM \"postbox_outbox\" o WHERE {conditions} GROUP BY 1")
        } else {
            let affected = affected(act, criteria, 0, &mut values);
            let conditions = conditions(criteria, Some("h"), &mut values);
            let streams = values.add_all(&streams(database, c, act.selection.stream.as_deref())?);
            format!(
                "SELECT {}, count(*) FROM \"postbox_held\" h CROSS JOIN \"postbox_outbox\" o ON o.id = h.id
                 WHERE h.stream IN {streams} AND h.state <> 'done' AND {NOT_DISCARDED_REPLAY} AND ({affected} \
                 OR {conditions}) GROUP BY 1",
                act.counted_state(&affected)
            )
        };
        let mut statement = c.prepare(&database.sql(&sql))?;
        let counts =
            statement.query_map(params_from_iter(values.0), |row| Ok((row.get(0)?, row.get::<_, i64>(1)? as u64)))?;
        Ok(counts.collect::<rusqlite::Result<_>>()?)
    })
}

/// Applies the operation in batches. `progress` receives the number of events changed so far.
pub(crate) fn apply(
    database: &Database,
    act: &Act,
    filter: &Filter,
    progress: &mut dyn FnMut(u64),
) -> Result<Done, SourceError> {
    let plan = |c: &Connection| {
        let newest = "SELECT coalesce(max(id), 0) FROM \"postbox_outbox\"";
        let newest: i64 = c.query_row(&database.sql(newest), [], |row| row.get(0))?;
        let streams = match act.verb {
            Verb::Replay => vec![replay_streams(database, c, act)?],
            _ => streams(database, c, act.selection.stream.as_deref())?.into_iter().map(|s| (s.clone(), s)).collect(),
        };
        Ok((clock(database, c)?, newest, streams))
    };
    let (now, newest, streams) = database.run("list the streams", plan)?;
    let criteria = Criteria { selection: &act.selection, filter, now };
    let mut done = Done::default();
    for route in &streams {
        let mut next = Some((0, 0));
        while let Some(after) = next {
            next = database.transact("change events", Immediate, |c| {
                let next = match act.verb {
                    Verb::Replay => replay(database, c, act, route, (after.0, newest, criteria), &mut done),
                    _ => change(database, c, act, &route.0, (after, criteria), &mut done),
                }?;
                failpoint::pass(Failpoint::Acting)?;
                Ok(next)
            })?;
            progress(done.events);
            yield_to_writers(next.is_some());
        }
    }
    Ok(done)
}

/// Sleeps between batches. SQLite's busy timeout retries only ten times a second, so writers would otherwise starve.
pub(crate) fn yield_to_writers(more: bool) {
    if more {
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The origin and target streams of a replay.
pub(crate) fn replay_streams(database: &Database, c: &Connection, act: &Act) -> Result<(String, String), Failure> {
    Ok(crate::admin::acts::replay_streams(&streams(database, c, None)?, act).map_err(refused)?)
}

/// SQL for the state of event `o` in the origin stream. If only the target stream has not finished with the event, its
/// state there counts instead, which excludes the event from the replay.
fn replayable((from, to): &(String, String), values: &mut Parameters) -> String {
    let finished = values.add_all(&FINISHED_STATES.map(Into::into));
    let [from, to] = [from, to].map(|stream| state_in(&values.add(stream.clone())));
    format!("CASE WHEN {from} IN {finished} AND {to} NOT IN {finished} THEN {to} ELSE {from} END")
}

/// SQL condition for the held rows `h`, joined with their events `o`, that the operation changes.
///
/// Retrying a dead event retries all dead and failed events of its key, which would otherwise block it. `request` is
/// the id of the command's first audit record. It finds the keys that earlier batches have already changed.
fn affected(act: &Act, criteria: Criteria<'_>, request: i64, values: &mut Parameters) -> String {
    let states = values.add_all(&act.states());
    let selected = format!("{} IN {states} AND {}", act.state(), conditions(criteria, Some("h"), values));
    if act.verb != Verb::Retry {
        let old = act.unchanged.map(|time| {
            let millis = i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 2);
            format!(" AND h.at <= {{now}} - {}", values.add(millis))
        });
        return format!("({selected}{})", old.unwrap_or_default());
    }
    let request = values.add(request);
    let conditions = conditions(criteria, Some("s"), values);
    format!(
        "({selected} AND {NOT_DISCARDED_REPLAY} OR h.state IN ('dead', 'retry') AND (
           (h.stream, h.key) IN (SELECT s.stream, s.key FROM \"postbox_held\" s \
           CROSS JOIN \"postbox_outbox\" o ON o.id = s.id
                   WHERE s.state = 'dead' AND s.state IN {states} AND {conditions})
           OR (h.stream, h.key) IN (SELECT s.stream, s.key FROM \"postbox_held\" s WHERE s.state = 'waiting'
                   AND s.act IN (SELECT id FROM \"postbox_act\" WHERE {request} IN (id, request)))))"
    )
}

/// Writes the audit record of one batch and returns its id. Updating `lease.acts` makes the relay reload held rows.
fn record(
    database: &Database,
    c: &Connection,
    act: &Act,
    stream: &str,
    events: usize,
    done: &mut Done,
) -> Result<i64, Failure> {
    let sql = "INSERT INTO \"postbox_act\" (request, stream, verb, selection, who, why, events) \
        VALUES (nullif(?1, 0), ?2, ?3, ?4, ?5, ?6, ?7)";
    c.prepare(&database.sql(sql))?.execute(params![
        done.record,
        stream,
        act.verb.name(),
        act.words,
        act.who,
        act.why,
        events as i64
    ])?;
    let id = c.last_insert_rowid();
    c.execute(&database.sql("UPDATE \"postbox_lease\" SET acts = ?1 WHERE stream = ?2"), params![id, stream])?;
    done.record = if done.record == 0 { id } else { done.record };
    done.events += events as u64;
    Ok(id)
}

type Next = Result<Option<(i64, i64)>, Failure>;

/// Retries or discards the next batch of held rows after `after`. Returns the last row if more may follow.
fn change(
    database: &Database,
    c: &Connection,
    act: &Act,
    stream: &str,
    (after, criteria): ((i64, i64), Criteria<'_>),
    done: &mut Done,
) -> Next {
    let mut values = Parameters::default();
    let stream_at = values.add(stream.to_owned());
    let id = values.add(after.0);
    let replay = values.add(after.1);
    let affected = affected(act, criteria, done.record, &mut values);
    let sql = format!(
        "SELECT h.id, h.replay FROM \"postbox_held\" h CROSS JOIN \"postbox_outbox\" o ON o.id = h.id
         WHERE h.stream = {stream_at} AND (h.id, h.replay) > ({id}, {replay}) AND {affected} ORDER BY h.id, h.replay \
         LIMIT {PIECE}"
    );
    let mut statement = c.prepare(&database.sql(&sql))?;
    let rows = statement.query_map(params_from_iter(values.0), |row| Ok((row.get(0)?, row.get(1)?)))?;
    let rows: Vec<(i64, i64)> = rows.collect::<rusqlite::Result<_>>()?;
    let Some(&last) = rows.last() else { return Ok(None) };
    let next = (rows.len() == PIECE).then_some(last);
    let id = record(database, c, act, stream, rows.len(), done)?;
    // A discarded event may have an `available_at` in the future.
    let later =
        "(SELECT o.available_at FROM \"postbox_outbox\" o WHERE o.id = \"postbox_held\".id AND o.available_at > {now})";
    let change = match act.verb {
        Verb::Retry => {
            format!("state = iif({later} IS NULL, 'waiting', 'delayed'), due_at = {later}, attempts = 0, failing = 0")
        }
        _ => "state = 'discarded', due_at = NULL".into(),
    };
    let sql = format!(
        "UPDATE \"postbox_held\" SET {change}, act = ?1, at = {{now}} WHERE stream = ?2 AND id = ?3 AND replay = ?4"
    );
    let mut update = c.prepare(&database.sql(&sql))?;
    for (event, replay) in rows {
        update.execute(params![id, stream, event, replay])?;
    }
    Ok(next)
}

/// Enqueues the selected events in the next batch of the outbox. Returns the batch's end if more may follow.
fn replay(
    database: &Database,
    c: &Connection,
    act: &Act,
    route: &(String, String),
    (after, newest, criteria): (i64, i64, Criteria<'_>),
    done: &mut Done,
) -> Next {
    let end = "SELECT max(id) FROM (SELECT id FROM \"postbox_outbox\" WHERE id > ?1 AND id <= ?2 ORDER BY id LIMIT ?3)";
    let end = match act.selection.events[..] {
        [] => c.query_row(&database.sql(end), params![after, newest, PIECE as i64], |row| row.get(0))?,
        _ => Some(newest), // events selected by id form a single batch
    };
    let Some(end) = end else { return Ok(None) };
    let mut values = Parameters::default();
    let state = replayable(route, &mut values);
    let conditions = conditions(criteria, None, &mut values);
    let sql = format!(
        "SELECT o.id, o.aggregate_type, o.aggregate_id, coalesce(o.available_at, 0) FROM \"postbox_outbox\" o \
         WHERE o.id > {} AND o.id <= {} AND {conditions} AND {state} IN {} ORDER BY o.id",
        values.add(after),
        values.add(end),
        values.add_all(&act.states())
    );
    let mut statement = c.prepare(&database.sql(&sql))?;
    let events = statement
        .query_map(params_from_iter(values.0), |row| Ok((row.get(0)?, text(row, 1)?, text(row, 2)?, row.get(3)?)))?;
    let events: Vec<ReplayEvent> = events.collect::<rusqlite::Result<_>>()?;
    if !events.is_empty() {
        enqueue_replay(database, c, act, &route.1, (&events, criteria.now), done)?;
    }
    Ok((end < newest).then_some((end, 0)))
}

/// An event to replay: id, aggregate type, aggregate id and `available_at`.
pub(crate) type ReplayEvent = (i64, String, String, i64);

/// Inserts the held rows that make `stream` send the events again.
pub(crate) fn enqueue_replay(
    database: &Database,
    c: &Connection,
    act: &Act,
    stream: &str,
    (events, now): (&[ReplayEvent], i64),
    done: &mut Done,
) -> Result<(), Failure> {
    let first = done.events;
    let id = record(database, c, act, stream, events.len(), done)?;
    let sql = "INSERT INTO \"postbox_held\" (stream, id, key, state, attempts, due_at, relay, at, replay, act) \
        VALUES (?1, ?2, ?3, 'replay', 0, ?4, '', {now}, ?5, ?6)";
    let mut insert = c.prepare(&database.sql(sql))?;
    for (n, (event, aggregate_type, aggregate_id, available_at)) in (first..).zip(events) {
        let key = replay_key_of(aggregate_type, aggregate_id, done.record).cast_signed();
        let due = (now + due(n, act.rate) / 1_000).max(*available_at);
        insert.execute(params![stream, event, key, due, done.record, id])?;
    }
    Ok(())
}
