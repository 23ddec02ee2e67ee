//! The read-only queries of `postbox events` on SQLite, and the translation of a selection into SQL. See
//! [`crate::acts`](mod@crate::acts) for the types.

use crate::admin::acts::{FINISHED_STATES, Listed, Payload, Record, Selection, Shown};
use crate::admin::search::aggregate_splits;
use crate::admin::{Attempt, ErrorMatch, Filter, RoutingSample, history, sample};
use crate::outbox::sqlite::admin::pause;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::connection::{Database, clock};
use crate::outbox::sqlite::schema::{has_operations, with_outbox};
use postbox_engine::SourceError;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, OptionalExtension, Row, params_from_iter};
use std::path::Path;

/// The numbered parameters of a statement under construction. Adding a value returns the SQL that refers to it.
#[derive(Default)]
pub(super) struct Parameters(pub(super) Vec<Value>);

impl Parameters {
    pub(super) fn add(&mut self, value: impl Into<Value>) -> String {
        self.0.push(value.into());
        format!("?{}", self.0.len())
    }
    pub(super) fn add_all(&mut self, texts: &[String]) -> String {
        let list = self.add(json_of(texts));
        format!("(SELECT value FROM json_each({list}))")
    }
}

/// Encodes strings as a JSON array.
fn json_of(texts: &[String]) -> String {
    let quoted = texts.iter().map(|text| {
        let escaped = text.chars().map(|c| match c {
            '"' | '\\' => format!("\\{c}"),
            c if c < ' ' => format!("\\u{:04x}", u32::from(c)),
            c => c.to_string(),
        });
        format!("\"{}\"", escaped.collect::<String>())
    });
    format!("[{}]", quoted.collect::<Vec<_>>().join(","))
}

/// What a command selects. Relative times are resolved against `now`, which is in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Criteria<'a> {
    pub(super) selection: &'a Selection,
    pub(super) filter: &'a Filter,
    pub(super) now: i64,
}

/// SQL for the value of a header. A search index is used only if a query has the same text. The name is a literal of its
/// own, so that it is never taken for a table's name.
pub(super) fn header_sql(headers: &str, name: &str) -> String {
    format!("CAST({headers} ->> ('$.\"' || '{}' || '\"') AS TEXT)", name.replace('\'', "''"))
}

/// SQL condition for the outbox rows `o` that match, ignoring states and stream. `held` is the alias of the row's held
/// row, if the query has one.
pub(super) fn conditions(criteria: Criteria<'_>, held: Option<&str>, values: &mut Parameters) -> String {
    let Criteria { selection, filter, now } = criteria;
    let mut all = vec!["true".to_owned()];
    if !selection.events.is_empty() {
        let ids: Vec<String> = selection.events.iter().map(ToString::to_string).collect();
        all.push(format!("o.event_id IN {}", values.add_all(&ids)));
    }
    if let Some(pattern) = &selection.event_type {
        all.push(format!("o.event_type GLOB {}", values.add(glob(pattern))));
    }
    if let Some(aggregate) = &selection.aggregate {
        let mut value = |text: &str| values.add(text.to_owned());
        let mut readings: Vec<String> = aggregate_splits(aggregate)
            .map(|(kind, id)| format!("o.aggregate_type = {} AND o.aggregate_id = {}", value(kind), value(id)))
            .collect();
        // `+` avoids the index for a whole type, which has too many events to sort.
        let unindexed = if readings.is_empty() { "+" } else { "" };
        readings.push(format!("{unindexed}o.aggregate_type = {}", value(aggregate)));
        all.push(format!("({})", readings.join(" OR ")));
    }
    for (name, value) in &filter.headers {
        all.push(format!("{} = {}", header_sql("o.headers", name), values.add(value.clone())));
    }
    let line = held.map(|h| format!("substr({h}.error, 1, instr({h}.error || char(10), char(10)) - 1)"));
    all.extend(filter.error.as_ref().map(|error| match (error, &line) {
        (_, None) => "false".into(),
        (ErrorMatch::Contains(text), Some(line)) => format!("instr({line}, {}) > 0", values.add(text.clone())),
        (ErrorMatch::Pattern(pattern), Some(line)) => format!("{line} GLOB {}", values.add(glob(pattern))),
    }));
    for (moment, comparison) in [(selection.since, ">="), (selection.until, "<")] {
        if let Some(moment) = moment {
            let millis = moment.micros(now * 1_000).div_euclid(1_000);
            all.push(format!("o.created_at {comparison} {}", values.add(millis)));
        }
    }
    all.join(" AND ")
}

/// SQL for the state of event `o` in a stream. `stream` is an SQL expression.
pub(super) fn state_in(stream: &str) -> String {
    format!(
        "coalesce((SELECT CASE h.state WHEN 'done' THEN 'published' ELSE h.state END FROM \"postbox_held\" h \
         WHERE h.stream = {stream} AND h.id = o.id AND h.replay = 0),
         CASE WHEN o.id <= (SELECT CASE WHEN c.epoch < 0 THEN c.last_id END FROM \"postbox_cursor\" c \
         WHERE c.stream = {stream} ORDER BY c.last_id LIMIT 1)
           AND NOT EXISTS (SELECT 1 FROM \"postbox_held\" r WHERE r.stream = {stream} AND r.id = o.id \
           AND r.replay > 0 AND r.state <> 'discarded') THEN 'skipped'
         WHEN o.id <= (SELECT max(c.last_id) FROM \"postbox_cursor\" c \
         WHERE c.stream = {stream}) THEN 'published' ELSE 'pending' END)"
    )
}

/// Returns the named stream, or all streams without a name.
///
/// # Errors
/// The named stream does not exist.
pub(super) fn streams(database: &Database, c: &Connection, name: Option<&str>) -> Result<Vec<String>, Failure> {
    let mut statement = c.prepare(&database.sql("SELECT stream FROM \"postbox_lease\" ORDER BY 1"))?;
    let all = statement.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
    Ok(crate::admin::acts::select_streams(all, name).map_err(crate::outbox::sqlite::connection::error::refused)?)
}

pub(super) const RFC3339: &str = "strftime('%Y-%m-%dT%H:%M:%fZ', @ / 1000.0, 'unixepoch')";

/// Lists up to `limit` selected events, newest first.
///
/// # Errors
/// The outbox cannot be read, or the selected stream does not exist.
pub async fn list(path: &Path, schema: &str, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
    search(path, schema, selection, &Filter::default(), limit).await
}

/// Like [`list`], for the events that also match `filter`.
pub(super) async fn search(
    path: &Path,
    schema: &str,
    selection: &Selection,
    filter: &Filter,
    limit: usize,
) -> Result<Vec<Listed>, SourceError> {
    let selection = selection.clone();
    let filter = filter.clone();
    with_outbox(path, schema, "list events", move |database, c| {
        let criteria = Criteria { selection: &selection, filter: &filter, now: clock(database, c)? };
        let mut values = Parameters::default();
        let sql = search_sql(criteria, &streams(database, c, selection.stream.as_deref())?, limit, &mut values);
        let mut statement = c.prepare(&database.sql(&sql))?;
        database.within(filter.timeout, || {
            Ok(statement.query_map(params_from_iter(values.0), listed)?.collect::<rusqlite::Result<_>>()?)
        })
    })
    .await
}

fn search_sql(criteria: Criteria<'_>, streams: &[String], limit: usize, values: &mut Parameters) -> String {
    let states = &criteria.selection.states;
    let in_log = |state: &String| state == "pending" || FINISHED_STATES.contains(&state.as_str());
    let only_held = !states.is_empty() && !states.iter().any(in_log);
    let mut conditions = conditions(criteria, only_held.then_some("h"), values);
    let streams = values.add_all(streams);
    if *states == ["pending"] {
        conditions += &format!(
            " AND o.id > coalesce((SELECT min(coalesce((SELECT max(c.last_id) FROM \"postbox_cursor\" c \
             WHERE c.stream = p.stream), 0))
              FROM \"postbox_lease\" p WHERE p.stream IN {streams}), 0)"
        );
    }
    let from = if only_held {
        "SELECT h.stream, h.state, h.attempts, h.error, o.* FROM \"postbox_held\" h \
         CROSS JOIN \"postbox_outbox\" o ON o.id = h.id"
            .into()
    } else {
        format!(
            "SELECT coalesce(l.stream, '') AS stream, {} AS state, coalesce(h.attempts, 0) AS attempts, \
             CASE WHEN h.state <> 'done' THEN h.error END AS error, o.*
             FROM \"postbox_outbox\" o LEFT JOIN \"postbox_lease\" l ON true \
             LEFT JOIN \"postbox_held\" h ON h.stream = l.stream AND h.id = o.id AND h.replay = 0",
            state_in("l.stream")
        )
    };
    let states = if states.is_empty() { "true".into() } else { format!("state IN {}", values.add_all(states)) };
    format!(
        "SELECT stream, event_id, event_type, aggregate_type, aggregate_id, state, attempts, {}, error FROM ({from} \
         WHERE {conditions}) o
         WHERE (stream = '' OR stream IN {streams}) AND {states} ORDER BY o.id DESC, stream LIMIT {limit}",
        RFC3339.replace('@', "o.created_at")
    )
}

fn listed(row: &Row<'_>) -> rusqlite::Result<Listed> {
    Ok(Listed {
        stream: row.get(0)?,
        event_id: row.get(1)?,
        event_type: text(row, 2)?,
        aggregate_type: text(row, 3)?,
        aggregate_id: text(row, 4)?,
        state: row.get(5)?,
        attempts: row.get(6)?,
        written_at: row.get(7)?,
        error: row.get(8)?,
    })
}

/// Reads a text column, replacing invalid UTF-8.
pub(super) fn text(row: &Row<'_>, column: usize) -> rusqlite::Result<String> {
    Ok(match row.get_ref(column)? {
        ValueRef::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    })
}

/// Returns an event with its headers and payload, or `None` if it is not in the outbox.
///
/// # Errors
/// The outbox cannot be read.
pub async fn show(path: &Path, schema: &str, event_id: &str) -> Result<Option<Shown>, SourceError> {
    let event_id = event_id.to_owned();
    with_outbox(path, schema, "read the event", move |database, c| {
        let sql = format!(
            "SELECT event_id, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type, \
             headers, destination, {},
             payload, payload_binary FROM \"postbox_outbox\" o WHERE event_id = ?1",
            RFC3339.replace('@', "o.created_at")
        );
        let shown = |row: &Row<'_>| {
            let destination = row.get_ref(8)? != ValueRef::Null;
            let json = row.get_ref(10)? != ValueRef::Null;
            Ok(Shown {
                event_id: row.get(0)?,
                event_type: text(row, 1)?,
                aggregate_type: text(row, 2)?,
                aggregate_id: text(row, 3)?,
                aggregate_seq: row.get(4)?,
                schema_version: row.get(5)?,
                content_type: text(row, 6)?,
                headers: text(row, 7)?,
                destination: if destination { Some(text(row, 8)?) } else { None },
                written_at: row.get(9)?,
                payload: if json {
                    Some(Payload::Json(text(row, 10)?))
                } else {
                    row.get::<_, Option<_>>(11)?.map(Payload::Binary)
                },
            })
        };
        Ok(c.prepare(&database.sql(&sql))?.query_row([event_id], shown).optional()?)
    })
    .await
}

/// Lists up to `limit` admin operations from the audit log, newest first.
///
/// # Errors
/// The outbox cannot be read.
pub async fn records(path: &Path, schema: &str, limit: usize) -> Result<Vec<Record>, SourceError> {
    with_outbox(path, schema, "list admin operations", move |database, c| {
        let pauses =
            if has_operations(database)? { format!("UNION ALL {}", pause::records_sql()) } else { String::new() };
        let sql = format!(
            "SELECT a.id, {}, a.verb,
             (SELECT group_concat(stream, ', ') FROM (SELECT DISTINCT stream FROM \"postbox_act\" b \
             WHERE a.id IN (b.id, b.request) ORDER BY 1)),
             a.selection, (SELECT sum(b.events) FROM \"postbox_act\" b WHERE a.id IN (b.id, b.request)), a.who, a.why
             FROM \"postbox_act\" a WHERE a.request IS NULL {pauses} ORDER BY 1 DESC LIMIT {limit}",
            RFC3339.replace('@', "a.at")
        );
        let mut statement = c.prepare(&database.sql(&sql))?;
        Ok(statement.query_map([], record)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

pub(super) fn record(row: &Row<'_>) -> rusqlite::Result<Record> {
    Ok(Record {
        id: row.get(0)?,
        at: row.get(1)?,
        verb: row.get(2)?,
        stream: row.get(3)?,
        selection: row.get(4)?,
        events: row.get(5)?,
        who: row.get(6)?,
        why: row.get(7)?,
    })
}

/// The failures of an event and of its replays.
pub(super) async fn attempts(path: &Path, schema: &str, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
    let event_id = event_id.to_owned();
    with_outbox(path, schema, "read the event's attempts", move |database, c| {
        if !has_operations(database)? {
            return Ok(Vec::new());
        }
        let sql = "SELECT h.stream, h.history FROM \"postbox_outbox\" o CROSS JOIN \"postbox_lease\" l
            CROSS JOIN \"postbox_held\" h ON h.stream = l.stream AND h.id = o.id AND h.replay >= 0 \
            WHERE o.event_id = ?1";
        let mut statement = c.prepare(&database.sql(sql))?;
        let histories = statement.query_map([event_id], |row| Ok(history::parse(&text(row, 0)?, &text(row, 1)?)))?;
        Ok(histories.collect::<rusqlite::Result<Vec<_>>>()?.concat())
    })
    .await
}

pub(super) async fn routing_samples(
    path: &Path,
    schema: &str,
    stream: &str,
) -> Result<Vec<RoutingSample>, SourceError> {
    let stream = stream.to_owned();
    with_outbox(path, schema, "sample the events", move |database, c| {
        let mut statement = c.prepare(&database.sql(&sample::sql("\"postbox_outbox\"", "\"postbox_held\"")))?;
        let samples = statement.query_map([stream], |row| {
            let destination = (row.get_ref(2)? != ValueRef::Null).then(|| text(row, 2)).transpose()?;
            Ok(RoutingSample { aggregate_type: text(row, 0)?, event_type: text(row, 1)?, destination })
        })?;
        Ok(samples.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

/// A pattern for GLOB in which only `*` is special.
fn glob(pattern: &str) -> String {
    pattern.replace('[', "[[]").replace('?', "[?]")
}
