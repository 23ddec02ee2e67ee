//! Selects events for a replay, and inserts the held rows that make a stream send them again. `operation` calls this for
//! events in the outbox, and `admin::archive_replay` for those that it has restored.

use crate::admin::acts::{Act, Done, FINISHED_STATES, PIECE, due, replay_streams};
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::{Failure, refused};
use crate::outbox::sqlite::events::text;
use crate::outbox::sqlite::selection::{Criteria, Parameters, conditions, state_in, streams};
use crate::outbox::sqlite::state::operation::Batch;
use postbox_engine::replay_key_of;
use rusqlite::{Connection, Row, params, params_from_iter};

/// The stream in which an operation selects events, and the stream that it changes. Only a replay can have two.
pub(crate) struct Route {
    pub(crate) from: String,
    pub(crate) to: String,
}

impl Route {
    pub(crate) fn of_replay(database: &Database, connection: &Connection, act: &Act) -> Result<Route, Failure> {
        let streams = streams(database, connection, None)?;
        let (from, to) = replay_streams(&streams, act).map_err(refused)?;
        Ok(Route { from, to })
    }

    /// SQL for the state of event `o` in the origin stream, `from`. A stream has finished with an event that it
    /// published or skipped. If the origin has finished but the target has not, the target's state counts instead,
    /// which excludes the event from the replay: the target has yet to send it anyway.
    fn state_sql(&self, values: &mut Parameters) -> String {
        let finished = values.add_all(&FINISHED_STATES.map(Into::into));
        let in_origin = state_in(&values.add(self.from.clone()));
        let in_target = state_in(&values.add(self.to.clone()));

        format!(
            "CASE
              WHEN {in_origin} IN {finished} AND {in_target} NOT IN {finished} THEN {in_target}
              ELSE {in_origin}
            END"
        )
    }
}

/// An event to replay.
pub(crate) struct ReplayEvent {
    pub(crate) id: i64,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    /// In milliseconds since the Unix epoch, or 0 if the event is not delayed.
    pub(crate) available_at: i64,
}

/// SQL that counts the selected events by state.
pub(super) fn count_sql(route: &Route, criteria: Criteria<'_>, values: &mut Parameters) -> String {
    let state = route.state_sql(values);
    let is_selected = conditions(criteria, None, values);

    format!(
        r#"SELECT {state}, count(*)
        FROM "postbox_outbox" o
        WHERE {is_selected}
        GROUP BY 1"#
    )
}

/// Enqueues the selected events in the next batch of the outbox. Returns the batch's end if more may follow.
pub(super) fn enqueue_next(
    batch: &Batch<'_>,
    route: &Route,
    criteria: Criteria<'_>,
    after_id: i64,
    newest_id: i64,
    done: &mut Done,
) -> Result<Option<i64>, Failure> {
    let Batch { database, connection, act } = *batch;
    let Some(end_id) = batch_end(batch, after_id, newest_id)? else { return Ok(None) };

    let mut values = Parameters::default();
    let state = route.state_sql(&mut values);
    let is_selected = conditions(criteria, None, &mut values);
    let after = values.add(after_id);
    let end = values.add(end_id);
    let states = values.add_all(&act.states());
    let select_events = format!(
        r#"SELECT o.id, o.aggregate_type, o.aggregate_id, coalesce(o.available_at, 0) AS available_at
        FROM "postbox_outbox" o
        WHERE o.id > {after}
          AND o.id <= {end}
          AND {is_selected}
          AND {state} IN {states}
        ORDER BY o.id"#
    );
    let from_row = |row: &Row<'_>| {
        Ok(ReplayEvent {
            id: row.get("id")?,
            aggregate_type: text(row, "aggregate_type")?,
            aggregate_id: text(row, "aggregate_id")?,
            available_at: row.get("available_at")?,
        })
    };

    let mut statement = connection.prepare(&database.sql(&select_events))?;
    let events = statement.query_map(params_from_iter(values.0), from_row)?.collect::<rusqlite::Result<Vec<_>>>()?;
    if !events.is_empty() {
        enqueue(batch, &route.to, &events, criteria.now, done)?;
    }

    Ok((end_id < newest_id).then_some(end_id))
}

/// The last id of the batch that follows `after_id`, or `None` if no events are left.
/// A batch examines at most `PIECE` events.
fn batch_end(batch: &Batch<'_>, after_id: i64, newest_id: i64) -> Result<Option<i64>, Failure> {
    let Batch { database, connection, act } = *batch;
    if !act.selection.events.is_empty() {
        return Ok(Some(newest_id)); // events selected by id form a single batch
    }

    let select_end = r#"SELECT max(id)
        FROM (
          SELECT id
          FROM "postbox_outbox"
          WHERE id > ?1 AND id <= ?2
          ORDER BY id
          LIMIT ?3)"#;
    Ok(connection.query_row(&database.sql(select_end), params![after_id, newest_id, PIECE as i64], |row| row.get(0))?)
}

/// Inserts the held rows that make `stream` send the events again. `now` is when the command started.
pub(crate) fn enqueue(
    batch: &Batch<'_>,
    stream: &str,
    events: &[ReplayEvent],
    now: i64,
    done: &mut Done,
) -> Result<(), Failure> {
    let Batch { database, connection, act } = *batch;
    let enqueued_before = done.events;
    let batch_record_id = batch.write_record(stream, events.len(), done)?;
    let command_id = done.record; // the id of the command's first audit record

    // The column `act` refers to an audit record. `{now}` stands for SQLite's clock.
    let insert_replay = r#"INSERT INTO "postbox_held" (stream, id, key, state, attempts, due_at, relay, at, replay, act)
        VALUES (?1, ?2, ?3, 'replay', 0, ?4, '', {now}, ?5, ?6)"#;
    let mut insert = connection.prepare(&database.sql(insert_replay))?;

    // An event's number within the whole command sets its due time, which keeps the replay to its rate.
    for (number, event) in (enqueued_before..).zip(events) {
        // Each command has its own ordering keys, so its events keep their order without blocking new events.
        let key = replay_key_of(&event.aggregate_type, &event.aggregate_id, command_id).cast_signed();
        // `due` returns microseconds, and the table stores milliseconds.
        let due_at = (now + due(number, act.rate) / 1_000).max(event.available_at);
        insert.execute(params![stream, event.id, key, due_at, command_id, batch_record_id])?;
    }
    Ok(())
}
