//! Reads pages of events for a lease term: new events after the cursor, and held events that are ready to send. A row
//! that cannot be decoded is marked unreadable and does not fail its page.

use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::connection::{Database, clock, millis};
use crate::outbox::sqlite::options::Options;
use crate::shared::size_limit::{self, content_sql, name_sql};
use postbox_engine::{
    ClaimLimit, DeadPolicy, EventParts, HeldEvent, HeldId, HeldPage, HeldQuery, Letter, Loaded, LogPage, PageBuilder,
};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension, Row, params};
use std::borrow::Cow;

/// The index of the due time among the columns of [`select`].
const DUE_COLUMN: usize = 14;
/// SQL that expands the output of [`json_ids`] into rows.
const SKIP: &str = "SELECT value ->> 0 AS id, value ->> 1 AS replay FROM json_each";
/// SQL condition: the event of held row `h` still exists.
pub(crate) const EVENT_EXISTS: &str = "EXISTS (SELECT 1 FROM \"postbox_outbox\" e WHERE e.id = h.id)";

/// Selects the columns of `push` and a delayed event's due time. `octet_length` does not load a column's content.
fn select(bytes_max: i64) -> String {
    let names = ["aggregate_type", "aggregate_id", "event_type", "destination"];
    let content = ["payload", "payload_binary", "content_type", "headers"];
    let size: Vec<_> =
        names.iter().chain(&content).map(|column| format!("coalesce(octet_length({column}), 0)")).collect();
    let [aggregate_type, aggregate_id, event_type, destination] = names.map(name_sql);
    format!(
        "SELECT id, event_id, {aggregate_type}, {aggregate_id}, aggregate_seq, {event_type}, schema_version, {}, \
         {destination},
           created_at, oversize, CASE WHEN available_at > {{now}} THEN available_at END
         FROM (SELECT *, nullif(max({}, {bytes_max}), {bytes_max}) AS oversize FROM \"postbox_outbox\") o",
        content.map(content_sql).join(", "),
        size.join(" + ")
    )
}

/// Reads the events after `position`, up to `limit`. The first event is returned even if it exceeds the byte limit.
pub(crate) fn read(
    database: &Database,
    c: &Connection,
    position: i64,
    limit: ClaimLimit,
    bytes_max: i64,
) -> Result<LogPage<i64>, Failure> {
    let sql = format!("{} WHERE o.id > ?1 ORDER BY o.id LIMIT ?2", select(bytes_max));
    let mut statement = c.prepare(&database.sql(&sql))?;
    let mut rows = statement.query(params![position, limit.events_max as i64])?;
    let mut page = PageBuilder::default();
    let mut delays = Vec::new();
    let mut mark = position;
    while let Some(row) = rows.next()? {
        if let Some(until) = row.get::<_, Option<i64>>(DUE_COLUMN)? {
            delays.push((page.len() as u32, until.saturating_mul(1000)));
        }
        mark = push(&mut page, row, 0)?;
        if page.bytes() >= limit.bytes_max {
            break;
        }
    }
    Ok(LogPage { events: page.finish(), delays, mark })
}

/// SQL for the held rows that are ready to send. Rows whose event was deleted are ignored.
///
/// Waiting rows are limited per key, so a long queue costs no more than a short one. The keys examined are limited to
/// the page size plus the events in flight. Other rows are taken in due order. A million can be due at once, so the
/// query forces an index that SQLite does not always choose.
fn ready() -> String {
    format!(
        "WITH skip AS MATERIALIZED ({SKIP}(?3)),
         ready AS (
           SELECT * FROM (SELECT h.id, h.replay FROM \"postbox_held\" h INDEXED BY \"postbox_held_due\"
           WHERE h.stream = ?1 AND h.due_at <= {{now}} AND (h.id, h.replay) NOT IN (SELECT id, replay FROM skip) \
           AND {EVENT_EXISTS}
           ORDER BY h.due_at, h.id LIMIT ?2)
           UNION ALL
           SELECT r.id, r.replay FROM (SELECT value FROM json_each(?4) LIMIT ?2 + json_array_length(?3)) k \
           CROSS JOIN \"postbox_held\" r ON r.stream = ?1 AND r.state = 'waiting' AND r.key = k.value AND r.id IN (
             SELECT h.id FROM \"postbox_held\" h WHERE h.stream = ?1 AND h.state = 'waiting' AND h.key = k.value
               AND (h.id, h.replay) NOT IN (SELECT id, replay FROM skip) AND {EVENT_EXISTS} ORDER BY h.id LIMIT ?2)
             AND (r.id, r.replay) NOT IN (SELECT id, replay FROM skip))
         SELECT h.id, h.attempts, h.state, h.replay, h.act, h.failing, coalesce(h.due_at, 0), h.key FROM \
         (SELECT id, replay FROM ready ORDER BY id LIMIT ?2) r
         CROSS JOIN \"postbox_held\" h ON h.stream = ?1 AND h.id = r.id AND h.replay = r.replay ORDER BY r.id"
    )
}

/// SQL for the milliseconds until the next held event is due.
fn due() -> String {
    format!(
        "SELECT h.due_at - {{now}} FROM \"postbox_held\" h WHERE h.stream = ?1 AND h.due_at IS NOT NULL
         AND (h.id, h.replay) NOT IN ({SKIP}(?2)) AND {EVENT_EXISTS} ORDER BY h.due_at LIMIT 1"
    )
}

/// Reads the held events that are ready to send, up to `query.limit`. Selects the ids first, because SQLite would keep
/// all whole events in memory to sort them.
pub(crate) fn held(
    database: &Database,
    c: &Connection,
    stream: &str,
    query: &HeldQuery,
    bytes_max: i64,
) -> Result<HeldPage, Failure> {
    let now = clock(database, c)?;
    let event = format!("{} WHERE o.id = ?1", select(bytes_max));
    let mut event = c.prepare(&database.sql(&event))?;
    let mut statement = c.prepare(&database.sql(&ready()))?;
    let limit = query.limit.events_max as i64;
    let mut rows = statement.query(params![stream, limit, json_ids(&query.skip), json_keys(&query.open)])?;
    let mut builder = PageBuilder::default();
    let mut events = Vec::new();
    let mut bytes = 0;
    while let Some(row) = rows.next()? {
        let replay = row.get(3)?;
        event.query_row([row.get::<_, i64>(0)?], |o| Ok(push(&mut builder, o, replay)))??;
        builder.set_last_key(row.get::<_, i64>(7)?.cast_unsigned());
        let attempts = row.get(1)?;
        let state = row.get_ref(2)?.as_str().unwrap_or_default().parse()?;
        let act = row.get(4)?;
        let failing = millis(row.get(5)?);
        bytes += builder.bytes();
        // Each event gets its own page, so that a long-lived event does not keep the others in memory.
        let due = row.get(6)?;
        let held_event = |event| HeldEvent { event, attempts, failing, letter: None, state, act };
        events.extend(builder.finish().into_iter().map(|event| (due, held_event(event))));
        if bytes >= query.limit.bytes_max {
            break;
        }
    }
    let mut events = HeldEvent::in_turn(events);
    for held in &mut events {
        held.letter = held.event.dead_id().map(|id| letter(database, c, stream, id)).transpose()?;
    }
    let skip: Vec<HeldId> = query.skip.iter().copied().chain(events.iter().map(|h| h.event.held_id())).collect();
    let wait = next_due(database, c, stream, &skip)?;
    let due_until = wait.filter(|wait| *wait <= 0).map_or(now, |wait| now + wait - 1) * 1000;
    Ok(HeldPage { events, next_due: wait.map(millis), due_until })
}

/// Reads a dead event's error and attempt count for its dead letter.
fn letter(database: &Database, c: &Connection, stream: &str, (id, replay): HeldId) -> Result<Letter, Failure> {
    let sql =
        "SELECT coalesce(error, ''), attempts FROM \"postbox_held\" WHERE stream = ?1 AND id = ?2 AND replay = ?3";
    let read = |r: &Row<'_>| Ok(Letter { reason: r.get::<_, String>(0)?.into(), attempts: r.get(1)? });
    Ok(c.prepare(&database.sql(sql))?.query_row(params![stream, id, replay], read).optional()?.unwrap_or_default())
}

/// The id of the latest admin operation on the stream.
pub(crate) fn last_operation(database: &Database, c: &Connection, stream: &str) -> Result<i64, Failure> {
    let sql = "SELECT coalesce(max(acts), 0) FROM \"postbox_lease\" WHERE stream = ?1";
    Ok(c.prepare(&database.sql(sql))?.query_row([stream], |r| r.get(0))?)
}

/// Loads the keys that have blocking or waiting rows outside `known`, and the time until the next held event is due.
pub(crate) fn load(
    database: &Database,
    c: &Connection,
    options: &Options,
    known: &[HeldId],
) -> Result<Loaded, Failure> {
    // Read first, so a concurrent operation causes a reload.
    let acts = last_operation(database, c, &options.stream)?;
    let dead = if options.policy == DeadPolicy::Block { ", 'dead'" } else { "" };
    let sql = format!(
        "SELECT h.key, count(*), max(h.state <> 'waiting') FROM \"postbox_held\" h
         WHERE h.stream = ?1 AND h.state IN ('retry', 'waiting'{dead})
           AND (h.id, h.replay) NOT IN ({SKIP}(?2)) AND {EVENT_EXISTS} GROUP BY h.key"
    );
    let mut statement = c.prepare(&database.sql(&sql))?;
    let mut rows = statement.query(params![options.stream, json_ids(known)])?;
    let mut keys = Vec::new();
    while let Some(row) = rows.next()? {
        keys.push((row.get::<_, i64>(0)? as u64, row.get(1)?, row.get(2)?));
    }
    let next_due = next_due(database, c, &options.stream, &[])?.map(millis);
    Ok(Loaded { keys, next_due, acts })
}

/// Milliseconds until the next held event is due; negative if it is overdue.
fn next_due(database: &Database, c: &Connection, stream: &str, skip: &[HeldId]) -> Result<Option<i64>, Failure> {
    let mut statement = c.prepare(&database.sql(&due()))?;
    Ok(statement.query_row(params![stream, json_ids(skip)], |r| r.get(0)).optional()?)
}

/// Copies one row into the page and returns its id. `replay` is the held row's replay number, or 0 for a first
/// delivery.
fn push(page: &mut PageBuilder, row: &Row<'_>, replay: i64) -> Result<i64, Failure> {
    let id: i64 = row.get(0)?;
    let mut invalid_column = None;
    let mut text = |column: usize, name: &'static str| -> Result<Cow<'_, str>, Failure> {
        let ValueRef::Text(bytes) = row.get_ref(column)? else { return Ok(Cow::Borrowed("")) };
        let text = String::from_utf8_lossy(bytes);
        if matches!(text, Cow::Owned(_)) {
            invalid_column = Some(name);
        }
        Ok(text)
    };
    let event_id = text(1, "event_id")?;
    let aggregate_type = text(2, "aggregate_type")?;
    let aggregate_id = text(3, "aggregate_id")?;
    let event_type = text(5, "event_type")?;
    let content_type = text(9, "content_type")?;
    let headers = text(10, "headers")?;
    let destination = text(11, "destination")?;
    let oversize: Option<i64> = row.get(13)?;
    let undecodable = invalid_column.map(|name| format!("the column {name} of event {id} is not valid UTF-8"));
    let unreadable = oversize.map(size_limit::reason).or(undecodable);
    let payload = match (row.get_ref(7)?, row.get_ref(8)?) {
        (ValueRef::Text(bytes), _) | (_, ValueRef::Blob(bytes)) => Some(bytes),
        _ => oversize.map(|_| &[][..]), // its dead letter must not look like a tombstone
    };
    page.push(&EventParts {
        id,
        event_id: self::event_id(&event_id),
        aggregate_type: &aggregate_type,
        aggregate_id: &aggregate_id,
        aggregate_seq: row.get(4)?,
        event_type: &event_type,
        schema_version: row.get(6)?,
        payload,
        content_type: &content_type,
        headers: &headers,
        destination: matches!(row.get_ref(11)?, ValueRef::Text(_)).then_some(&*destination),
        created_at: row.get::<_, i64>(12)?.saturating_mul(1000),
        unreadable: unreadable.as_deref(),
        replay,
    });
    Ok(id)
}

pub(crate) fn event_id(text: &str) -> [u8; 16] {
    uuid::Uuid::try_parse(text).unwrap_or_default().into_bytes() // a CHECK constraint enforces the format
}

fn json(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}

fn json_ids(ids: &[HeldId]) -> String {
    json(ids.iter().map(|(id, replay)| format!("[{id},{replay}]")))
}

/// Keys as the table stores them: the same bits, signed.
fn json_keys(keys: &[u64]) -> String {
    json(keys.iter().map(|key| (*key as i64).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::sqlite::schema::{migrate, open_outbox};

    /// There can be many held rows, mostly waiting. The queries must visit only the requested rows, even with
    /// misleading planner statistics.
    #[test]
    fn only_what_is_due_or_may_go_is_walked() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("shop.db");
        migrate(&path, "odd").expect("migrated");
        let misled = "ANALYZE; INSERT INTO sqlite_stat1 VALUES ('odd_held', 'odd_held_due', '9000000 9000000 9000000'),
            ('odd_held', 'odd_held_state', '9000000 9000000 9000000 9000000 1'), ('odd_held', 'odd_held', \
            '9000000 1 1')";
        for statistics in ["", misled] {
            let database = open_outbox(&path, "odd").expect("opened");
            database.connection.execute_batch(statistics).expect("analysed");
            let database = open_outbox(&path, "odd").expect("opened");
            let plan = |sql: &str| {
                let mut explained = database
                    .connection
                    .prepare(&database.sql(&format!("EXPLAIN QUERY PLAN {sql}")))
                    .expect("a statement");
                let steps =
                    explained.raw_query().mapped(|row| row.get::<_, String>(3)).map(|step| step.expect("a text"));
                steps.filter(|step| step.contains(" h ")).collect::<Vec<_>>()
            };
            let due = "SEARCH h USING COVERING INDEX odd_held_due (stream=? AND due_at";
            let state = "SEARCH h USING COVERING INDEX odd_held_state (stream=? AND state=? AND key=?)";
            let taken = "SEARCH h USING PRIMARY KEY (stream=? AND id=? AND replay=?)";
            assert_eq!(plan(&ready()), [&format!("{due}<?)"), state, taken], "{statistics}");
            assert_eq!(plan(&super::due()), [format!("{due}>?)")], "{statistics}");
        }
    }

    /// Many events are due at once if they were delayed until the same time, or if no relay ran for a while.
    #[test]
    fn of_many_that_are_due_only_those_that_are_taken_cost_something() {
        const DUE: i32 = 20_000;
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("shop.db");
        migrate(&path, "postbox").expect("migrated");
        let database = open_outbox(&path, "postbox").expect("opened");
        let fill = format!(
            "WITH RECURSIVE n(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM n WHERE n < {DUE})
             INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type) SELECT 'order', n % 100, 'later' \
             FROM n;
             INSERT INTO postbox_held (stream, id, key, state, attempts, due_at, relay, at)
             SELECT 'main', id, id % 100, 'delayed', 0, 1, 'r', 1 FROM postbox_outbox"
        );
        database.connection.execute_batch(&fill).expect("filled");
        let mut statement = database.connection.prepare(&database.sql(&ready())).expect("a statement");
        let ids = statement.query_map(params!["main", 100, "[]", "[]"], |row| row.get::<_, i64>(0)).expect("asked");
        assert!(ids.map(|id| id.expect("an id")).eq(1..=100));
        let steps = statement.get_status(rusqlite::StatementStatus::VmStep);
        assert!(steps < DUE, "{steps} SQLite VM steps for 100 of {DUE} events");
    }
}
