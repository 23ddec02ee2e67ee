//! Retries, discards and replays events that are in the outbox, for operators and for retention. `replay` has the SQL
//! of replays.
//!
//! Each batch is one IMMEDIATE transaction, so it never interleaves with a relay's settle. The relay notices the change
//! at its next lease renewal.
//!
//! An `Act` describes the operation. A held row is identified by `HeldId`: the event's id, and a replay number that is
//! 0 for the first delivery. Its `key` is the hash of its aggregate. `PIECE` is the batch size.

use crate::admin::Filter;
use crate::admin::acts::{Act, Counts, Done, NOT_DISCARDED_REPLAY, PIECE, Verb};
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::connection::{Database, clock};
use crate::outbox::sqlite::selection::{Criteria, Parameters, conditions, state_in, streams};
use crate::outbox::sqlite::state::replay::{self, Route};
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{HeldId, SourceError};
use rusqlite::TransactionBehavior::Immediate;
use rusqlite::{Connection, Row, params, params_from_iter};
use std::time::Duration;

/// Counts the selected events by state.
pub(crate) fn count(database: &Database, act: &Act, filter: &Filter) -> Result<Counts, SourceError> {
    database.run("count the events", |connection| {
        let criteria = Criteria { selection: &act.selection, filter, now: clock(database, connection)? };
        let mut values = Parameters::default();
        let count_by_state = if act.verb == Verb::Replay {
            replay::count_sql(&Route::of_replay(database, connection, act)?, criteria, &mut values)
        } else {
            let streams = streams(database, connection, act.selection.stream.as_deref())?;
            count_held_sql(act, criteria, &streams, &mut values)
        };

        let mut statement = connection.prepare(&database.sql(&count_by_state))?;
        let counts = statement.query_map(params_from_iter(values.0), state_count)?;
        Ok(counts.collect::<rusqlite::Result<_>>()?)
    })
}

/// Reads a state and its number of events.
pub(crate) fn state_count(row: &Row<'_>) -> rusqlite::Result<(String, u64)> {
    let state = row.get(0)?;
    let events: i64 = row.get(1)?;
    Ok((state, events as u64))
}

/// SQL that counts the held rows that a retry or a discard selects or changes.
fn count_held_sql(act: &Act, criteria: Criteria<'_>, streams: &[String], values: &mut Parameters) -> String {
    // A count has written no audit record, hence request 0.
    let is_affected = affected_sql(act, criteria, 0, values);
    let is_selected = conditions(criteria, Some("h"), values);
    let streams = values.add_all(streams);
    let state = act.counted_state(&is_affected);

    format!(
        r#"SELECT {state}, count(*)
        FROM "postbox_held" h
        CROSS JOIN "postbox_outbox" o ON o.id = h.id
        WHERE h.stream IN {streams}
          AND h.state <> 'done'
          AND {NOT_DISCARDED_REPLAY}
          AND ({is_affected} OR {is_selected})
        GROUP BY 1"#
    )
}

/// Counts the dead and discarded events of a retry whose aggregate has a later published event. An event before a gap
/// in the ids counts too, because retention may have removed that later event.
pub(crate) fn count_overtaken(database: &Database, act: &Act, filter: &Filter) -> Result<u64, SourceError> {
    database.run("count the overtaken events", |connection| {
        let criteria = Criteria { selection: &act.selection, filter, now: clock(database, connection)? };
        let streams = streams(database, connection, act.selection.stream.as_deref())?;

        let mut values = Parameters::default();
        let is_affected = affected_sql(act, criteria, 0, &mut values);
        let streams = values.add_all(&streams);
        let state = state_in("l.stream");
        let count_overtaken = format!(
            r#"WITH retried AS MATERIALIZED (
              SELECT h.stream, h.id, o.aggregate_type, o.aggregate_id
              FROM "postbox_held" h
              CROSS JOIN "postbox_outbox" o ON o.id = h.id
              WHERE h.stream IN {streams} AND h.replay = 0 AND h.state <> 'retry' AND {is_affected}
            ), published AS MATERIALIZED (
              SELECT l.stream, o.aggregate_type, o.aggregate_id, max(o.id) AS last_id
              FROM "postbox_outbox" o
              CROSS JOIN "postbox_lease" l
              WHERE o.id > (SELECT min(id) FROM retried)
                AND (o.aggregate_type, o.aggregate_id) IN (SELECT aggregate_type, aggregate_id FROM retried)
                AND {state} = 'published'
              GROUP BY 1, 2, 3
            )
            SELECT count(*)
            FROM retried r
            LEFT JOIN published p USING (stream, aggregate_type, aggregate_id)
            WHERE p.last_id > r.id OR r.id <= (
              SELECT max(o.id)
              FROM "postbox_outbox" o
              WHERE o.id >= (SELECT min(id) FROM retried)
                AND o.id < (SELECT max(last_id) FROM "postbox_cursor")
                AND NOT EXISTS (SELECT 1 FROM "postbox_outbox" n WHERE n.id = o.id + 1))"#
        );

        let mut statement = connection.prepare(&database.sql(&count_overtaken))?;
        let overtaken: i64 = statement.query_row(params_from_iter(values.0), |row| row.get(0))?;
        Ok(overtaken.unsigned_abs())
    })
}

/// What an operation reads once, so that all its batches select alike.
struct Plan {
    /// The newest event. A replay ignores later ones.
    newest_id: i64,
    /// One per selected stream, or the single origin and target of a replay.
    routes: Vec<Route>,
    now: i64,
}

fn plan(database: &Database, connection: &Connection, act: &Act) -> Result<Plan, Failure> {
    let select_newest = r#"SELECT coalesce(max(id), 0) FROM "postbox_outbox""#;
    let newest_id = connection.query_row(&database.sql(select_newest), [], |row| row.get(0))?;

    let routes = if act.verb == Verb::Replay {
        vec![Route::of_replay(database, connection, act)?]
    } else {
        let streams = streams(database, connection, act.selection.stream.as_deref())?;
        streams.into_iter().map(|stream| Route { from: stream.clone(), to: stream }).collect()
    };

    Ok(Plan { newest_id, routes, now: clock(database, connection)? })
}

/// Applies the operation in batches. `progress` receives the number of events changed so far.
pub(crate) fn apply(
    database: &Database,
    act: &Act,
    filter: &Filter,
    progress: &mut dyn FnMut(u64),
) -> Result<Done, SourceError> {
    let plan = database.run("list the streams", |c| plan(database, c, act))?;
    let criteria = Criteria { selection: &act.selection, filter, now: plan.now };

    let mut done = Done::default();
    for route in &plan.routes {
        // Event ids start at 1, so `(0, 0)` is before every row.
        let mut next: Option<HeldId> = Some((0, 0));
        while let Some(after) = next {
            next = database.transact("change events", Immediate, |connection| {
                let batch = Batch { database, connection, act };
                let next = if act.verb == Verb::Replay {
                    // A replay walks the outbox, so only the id of the position matters.
                    let (after_id, _) = after;
                    let end = replay::enqueue_next(&batch, route, criteria, after_id, plan.newest_id, &mut done)?;
                    end.map(|id| (id, 0))
                } else {
                    batch.change_held(&route.from, criteria, after, &mut done)?
                };
                failpoint::pass(Failpoint::Acting)?;
                Ok(next)
            })?;

            progress(done.events);
            if next.is_some() {
                yield_to_writers();
            }
        }
    }
    Ok(done)
}

/// Sleeps between batches. SQLite's busy timeout retries only ten times a second, so writers would otherwise starve.
pub(crate) fn yield_to_writers() {
    std::thread::sleep(Duration::from_millis(20));
}

/// One transaction of an operation.
pub(crate) struct Batch<'a> {
    pub(crate) database: &'a Database,
    pub(crate) connection: &'a Connection,
    pub(crate) act: &'a Act,
}

impl Batch<'_> {
    /// Retries or discards the next held rows after `after`. Returns the last row if more may follow.
    fn change_held(
        &self,
        stream: &str,
        criteria: Criteria<'_>,
        after: HeldId,
        done: &mut Done,
    ) -> Result<Option<HeldId>, Failure> {
        let Batch { database, connection, act } = *self;

        let mut values = Parameters::default();
        let select_rows = next_affected_sql(act, criteria, stream, after, done.record, &mut values);
        let mut statement = connection.prepare(&database.sql(&select_rows))?;
        let rows = statement.query_map(params_from_iter(values.0), |row| row.try_into())?;
        let rows: Vec<HeldId> = rows.collect::<rusqlite::Result<_>>()?;
        let Some(&last) = rows.last() else { return Ok(None) };

        let record_id = self.write_record(stream, rows.len(), done)?;
        let mut update = connection.prepare(&database.sql(&change_row_sql(act.verb)))?;
        for (id, replay) in &rows {
            update.execute(params![record_id, stream, id, replay])?;
        }

        Ok((rows.len() == PIECE).then_some(last))
    }

    /// Writes the batch's audit record and returns its id. Updating `lease.acts` makes the relay reload held rows.
    pub(super) fn write_record(&self, stream: &str, events: usize, done: &mut Done) -> Result<i64, Failure> {
        let Batch { database, connection, act } = *self;

        // `done.record` is 0 until the first batch is written. Later records name that first one in `request`.
        let insert_record = r#"INSERT INTO "postbox_act" (request, stream, verb, selection, who, why, events)
            VALUES (nullif(?1, 0), ?2, ?3, ?4, ?5, ?6, ?7)"#;
        let values = params![done.record, stream, act.verb.name(), act.words, act.who, act.why, events as i64];
        connection.prepare(&database.sql(insert_record))?.execute(values)?;
        let id = connection.last_insert_rowid();

        let notify_relay = r#"UPDATE "postbox_lease" SET acts = ?1 WHERE stream = ?2"#;
        connection.execute(&database.sql(notify_relay), params![id, stream])?;

        // The first record stands for the whole command.
        if done.record == 0 {
            done.record = id;
        }
        done.events += events as u64;
        Ok(id)
    }
}

/// SQL for the id and replay number of the next held rows that the operation changes.
fn next_affected_sql(
    act: &Act,
    criteria: Criteria<'_>,
    stream: &str,
    (after_id, after_replay): HeldId,
    request: i64,
    values: &mut Parameters,
) -> String {
    let stream = values.add(stream.to_owned());
    let after_id = values.add(after_id);
    let after_replay = values.add(after_replay);
    let is_affected = affected_sql(act, criteria, request, values);

    format!(
        r#"SELECT h.id, h.replay
        FROM "postbox_held" h
        CROSS JOIN "postbox_outbox" o ON o.id = h.id
        WHERE h.stream = {stream}
          AND (h.id, h.replay) > ({after_id}, {after_replay})
          AND {is_affected}
        ORDER BY h.id, h.replay
        LIMIT {PIECE}"#
    )
}

/// SQL condition for the held rows `h`, joined with their events `o`, that the operation changes.
///
/// Retrying a dead event retries all dead and failed events of its key, which would otherwise block it. `request` is
/// the id of the command's first audit record. It finds the keys that earlier batches have already changed.
fn affected_sql(act: &Act, criteria: Criteria<'_>, request: i64, values: &mut Parameters) -> String {
    let state = act.state();
    let states = values.add_all(&act.states());
    let matches = conditions(criteria, Some("h"), values);
    let is_selected = format!("{state} IN {states} AND {matches}");

    if act.verb != Verb::Retry {
        let and_is_old = match act.unchanged {
            Some(time) => {
                let unchanged_ms = values.add(i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 2));
                format!(" AND h.at <= {{now}} - {unchanged_ms}")
            }
            None => String::new(),
        };
        return format!("({is_selected}{and_is_old})");
    }

    // A row matches if it is selected. A dead or failed row also matches if its key has a selected dead row `s`, or a
    // row that this command has already set to `waiting`.
    let request = values.add(request);
    let siblings = act.sibling_states();
    let sibling_matches = conditions(criteria, Some("s"), values);
    format!(
        r#"({is_selected} AND {NOT_DISCARDED_REPLAY}
          OR h.state IN {siblings} AND (
            (h.stream, h.key) IN (
              SELECT s.stream, s.key
              FROM "postbox_held" s
              CROSS JOIN "postbox_outbox" o ON o.id = s.id
              WHERE s.state = 'dead' AND s.state IN {states} AND {sibling_matches})
            OR (h.stream, h.key) IN (
              SELECT s.stream, s.key
              FROM "postbox_held" s
              WHERE s.state = 'waiting'
                AND s.act IN (SELECT id FROM "postbox_act" WHERE {request} IN (id, request)))))"#
    )
}

/// SQL that retries or discards one held row.
/// `?1` is the batch's audit record. A retried row gets its attempts and its time spent `failing` reset.
fn change_row_sql(verb: Verb) -> String {
    // A discarded event may have an `available_at` in the future.
    let future_due = r#"(
        SELECT o.available_at
        FROM "postbox_outbox" o
        WHERE o.id = "postbox_held".id AND o.available_at > {now})"#;
    let assignments = match verb {
        Verb::Retry => format!(
            "state = iif({future_due} IS NULL, 'waiting', 'delayed'), due_at = {future_due}, attempts = 0, failing = 0"
        ),
        _ => "state = 'discarded', due_at = NULL".into(),
    };

    format!(
        r#"UPDATE "postbox_held"
        SET {assignments}, act = ?1, at = {{now}}
        WHERE stream = ?2 AND id = ?3 AND replay = ?4"#
    )
}
