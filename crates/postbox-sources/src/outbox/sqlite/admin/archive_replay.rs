//! Replays events from the archive. The selected events are first loaded into a temporary table, which orders them
//! across files. Each batch is then restored to the outbox under its original ids, which every cursor has passed, and
//! gets held rows in the target stream.

use crate::admin::Filter;
use crate::admin::acts::{Act, Counts, Done, Moment};
use crate::outbox::sqlite::connection::error::{Failure, unavailable};
use crate::outbox::sqlite::connection::{Database, clock};
use crate::outbox::sqlite::events::{Criteria, Parameters, conditions, text};
use crate::outbox::sqlite::retention::archive::file_prefix;
use crate::outbox::sqlite::state::operation::{ReplayEvent, enqueue_replay, replay_streams, yield_to_writers};
use crate::shared::archive::{Lines, files};
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, key_of};
use rusqlite::TransactionBehavior::{Deferred, Immediate};
use rusqlite::types::{ToSql, ToSqlOutput, ValueRef};
use rusqlite::{Connection, OptionalExtension, params, params_from_iter};
use serde_json::{Map, Value};
use std::path::Path;

/// Events restored per transaction. Writers and relays wait for the write lock meanwhile.
const BATCH_SIZE: usize = 500;

/// A replay from the archive into the stream `to`.
pub(crate) struct ArchiveReplay<'a> {
    database: &'a Database,
    act: &'a Act,
    to: String,
    now: i64,
}

/// SQL condition: archived event `o` was discarded in stream `?1`, so it is never sent there.
const DISCARDED: &str = "?1 IN (SELECT value FROM json_each(o.discarded))";
/// SQL condition: the id of archived event `o` still belongs to it, which can be false after the outbox was recreated
/// or restored. `?2` is the name of the outbox table.
const OWNS_ID: &str = "o.id <= (SELECT seq FROM main.sqlite_sequence WHERE name = ?2)
    AND NOT EXISTS (SELECT 1 FROM \"postbox_outbox\" x WHERE x.id = o.id AND x.event_id <> o.event_id)
    AND NOT EXISTS (SELECT 1 FROM \"postbox_outbox\" x WHERE x.event_id = o.event_id AND x.id <> o.id)
    AND NOT EXISTS (SELECT 1 FROM temp.postbox_restored x WHERE x.id = o.id \
    AND (x.created_at, x.event_id) > (o.created_at, o.event_id))";

impl<'a> ArchiveReplay<'a> {
    /// Loads the selected events from the files of the months that the selection covers.
    pub(crate) fn load(
        database: &'a Database,
        act: &'a Act,
        filter: &Filter,
        folder: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<ArchiveReplay<'a>, SourceError> {
        let (replay, since, until) = database.run("prepare the archive replay", |c| {
            let to = replay_streams(database, c, act)?.1;
            let now = clock(database, c)?;
            let month = |moment: Option<Moment>| {
                let micros = moment.map(|moment| moment.micros(now * 1_000));
                let sql = "SELECT strftime('%Y-%m', ?1 / 1000000.0, 'unixepoch')";
                c.query_row(sql, [micros], |r| r.get::<_, Option<String>>(0))
            };
            let table = "CREATE TEMP TABLE postbox_restored (event_id TEXT PRIMARY KEY COLLATE NOCASE, id, \
                event_type, aggregate_type,
                aggregate_id, created_at, discarded, \
                line); CREATE INDEX temp.postbox_restored_id ON postbox_restored (id)";
            c.execute_batch(table)?;
            Ok((ArchiveReplay { database, act, to, now }, month(act.selection.since)?, month(act.selection.until)?))
        })?;
        let mut read = 0;
        for file in files(folder, &file_prefix(database), since.as_deref(), until.as_deref())? {
            let mut lines = Lines::open(&file)?;
            loop {
                let (rest, some) = lines.next_chunk()?;
                if some.is_empty() {
                    break;
                }
                (lines, read) = (rest, read + some.len() as u64);
                database.transact("read archived events", Deferred, |c| replay.load_lines(c, filter, some))?;
                progress(read);
            }
        }
        Ok(replay)
    }

    /// Inserts the selected events among `lines` into the temporary table, ignoring duplicates.
    fn load_lines(&self, c: &Connection, filter: &Filter, lines: Vec<Vec<u8>>) -> Result<(), Failure> {
        let mut values = Parameters::default();
        let line = values.add(String::new());
        let conditions =
            conditions(Criteria { selection: &self.act.selection, filter, now: self.now }, None, &mut values);
        let names = ["id", "event_type", "aggregate_type", "aggregate_id", "created_at", "discarded"];
        let columns = names.map(|name| format!("{line} ->> '$.{name}' AS {name}")).join(", ");
        let sql = format!(
            "INSERT OR IGNORE INTO temp.postbox_restored SELECT event_id, {}, line FROM
             (SELECT ({line} ->> '$.event_id') COLLATE NOCASE AS event_id, {columns}, \
             {line} ->> '$.headers' AS headers, {line} AS line) o
             WHERE {conditions}",
            names.join(", ")
        );
        let mut insert = c.prepare(&sql)?;
        for line in lines {
            let line = String::from_utf8(line).map_err(|error| {
                crate::outbox::sqlite::connection::error::refused(format!(
                    "a line of the archive is not valid UTF-8: {error}"
                ))
            })?;
            values.0[0] = line.into();
            insert.execute(params_from_iter(&values.0))?;
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> Result<Counts, SourceError> {
        let sql = format!(
            "SELECT CASE WHEN {DISCARDED} THEN 'discarded' WHEN {OWNS_ID} THEN 'published' ELSE 'of an earlier outbox' END, count(*)
             FROM temp.postbox_restored o GROUP BY 1"
        );
        self.database.run("count archived events", |c| {
            let mut statement = c.prepare(&self.database.sql(&sql))?;
            let counts =
                statement.query_map([&self.to, &self.outbox()], |r| Ok((r.get(0)?, r.get::<_, i64>(1)? as u64)))?;
            Ok(counts.collect::<rusqlite::Result<_>>()?)
        })
    }

    pub(crate) fn send(&self, progress: &mut dyn FnMut(u64)) -> Result<Done, SourceError> {
        let mut done = Done::default();
        let mut next = Some(0);
        while let Some(after) = next {
            next = self.database.transact("restore archived events", Immediate, |c| {
                let next = self.send_batch(c, after, &mut done)?;
                failpoint::pass(Failpoint::Acting)?;
                Ok(next)
            })?;
            progress(done.events);
            yield_to_writers(next.is_some());
        }
        Ok(done)
    }

    /// Restores and enqueues the next batch. Returns its last id if more events may follow.
    fn send_batch(&self, c: &Connection, after: i64, done: &mut Done) -> Result<Option<i64>, Failure> {
        let sql = format!(
            "SELECT id, line FROM temp.postbox_restored o WHERE id > ?3 AND NOT {DISCARDED} AND {OWNS_ID} ORDER BY id \
             LIMIT {BATCH_SIZE}"
        );
        let mut statement = c.prepare(&self.database.sql(&sql))?;
        let rows = statement.query_map(params![self.to, self.outbox(), after], |r| Ok((r.get(0)?, r.get(1)?)))?;
        let batch: Vec<(i64, String)> = rows.collect::<rusqlite::Result<_>>()?;
        let Some(&(last, _)) = batch.last() else { return Ok(None) };
        let sql =
            "SELECT aggregate_type, aggregate_id, coalesce(available_at, 0) FROM \"postbox_outbox\" WHERE id = ?1";
        let mut lookup = c.prepare(&self.database.sql(sql))?;
        let mut find = |id: i64| lookup.query_row([id], |r| Ok((id, text(r, 0)?, text(r, 1)?, r.get(2)?))).optional();
        let columns = self.columns(c)?;
        let mut events = Vec::<ReplayEvent>::with_capacity(batch.len());
        let newest = "SELECT seq FROM main.sqlite_sequence WHERE name = ?1";
        let newest: i64 = c.query_row(newest, [self.outbox()], |r| r.get(0))?;
        for (id, line) in &batch {
            let found = match find(*id)? {
                Some(found) => found, // not deleted yet, or already restored
                None => {
                    let line =
                        serde_json::from_str(line).map_err(|e| unavailable(format!("archived event {id}: {e}")))?;
                    self.restore(c, *id, &line, &columns)?;
                    let found = find(*id)?.expect("the event was just restored");
                    if let Some(streams @ Value::Array(some)) = line.get("discarded")
                        && !some.is_empty()
                    {
                        self.restore_discards(c, &found, streams)?;
                    }
                    found
                }
            };
            events.push(found);
        }
        // Reset the sequence: the temporary ids allocated above belong to no event.
        c.execute("UPDATE main.sqlite_sequence SET seq = ?2 WHERE name = ?1", params![self.outbox(), newest])?;
        enqueue_replay(self.database, c, self.act, &self.to, (&events, self.now), done)?;
        Ok((batch.len() == BATCH_SIZE).then_some(last))
    }

    /// Inserts an archived event under a temporary id and without `aggregate_seq`, then sets both. The outbox rejects
    /// old values on insert.
    fn restore(
        &self,
        c: &Connection,
        id: i64,
        line: &Map<String, Value>,
        columns: &[(String, bool)],
    ) -> Result<(), Failure> {
        let (mut names, mut cells) = (Vec::new(), Vec::new());
        for (name, blob) in columns.iter().filter(|(name, _)| name != "id" && name != "aggregate_seq") {
            if let Some(value) = line.get(name) {
                names.push(format!("\"{}\"", name.replace('"', "\"\"")));
                cells.push(
                    Cell::of(value, *blob).map_err(|e| unavailable(format!("archived event {id}: {name}: {e}")))?,
                );
            }
        }
        let placeholders = vec!["?"; cells.len()].join(", ");
        let sql = format!("INSERT INTO \"postbox_outbox\" ({}) VALUES ({placeholders})", names.join(", "));
        c.prepare(&self.database.sql(&sql))?.execute(params_from_iter(&cells))?;
        let sql = "UPDATE \"postbox_outbox\" SET id = ?1, aggregate_seq = ?2 WHERE id = last_insert_rowid()";
        c.prepare(&self.database.sql(sql))?.execute(params![id, line.get("aggregate_seq").and_then(Value::as_i64)])?;
        Ok(())
    }

    /// Keeps a restored event discarded in the streams that had discarded it.
    fn restore_discards(
        &self,
        c: &Connection,
        (id, aggregate_type, aggregate_id, _): &ReplayEvent,
        streams: &Value,
    ) -> Result<(), Failure> {
        let sql = "INSERT OR IGNORE INTO \"postbox_held\" (stream, id, key, state, attempts, relay, at)
            SELECT stream, ?1, ?2, 'discarded', 0, '', {now} FROM \"postbox_lease\" WHERE stream IN (SELECT value \
            FROM json_each(?3))";
        let key = key_of(aggregate_type, aggregate_id).cast_signed();
        c.prepare(&self.database.sql(sql))?.execute(params![id, key, streams.to_string()])?;
        Ok(())
    }

    /// The current columns of the outbox: the name, and whether the type is BLOB.
    fn columns(&self, c: &Connection) -> Result<Vec<(String, bool)>, Failure> {
        let mut statement = c.prepare("SELECT name, type = 'BLOB' FROM pragma_table_info(?1)")?;
        let columns = statement.query_map([self.outbox()], |r| Ok((r.get(0)?, r.get(1)?)))?;
        Ok(columns.collect::<rusqlite::Result<_>>()?)
    }

    fn outbox(&self) -> String {
        format!("{}_outbox", self.database.schema)
    }
}

/// An archived JSON value, converted back to its SQLite type.
enum Cell<'a> {
    Borrowed(ValueRef<'a>),
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

impl Cell<'_> {
    fn of(value: &Value, blob: bool) -> Result<Cell<'_>, base64::DecodeError> {
        Ok(match value {
            Value::Number(number) => Cell::Borrowed(match number.as_i64() {
                Some(integer) => ValueRef::Integer(integer),
                None => ValueRef::Real(number.as_f64().unwrap_or_default()),
            }),
            Value::String(text) if blob => Cell::Blob(BASE64_STANDARD.decode(text)?),
            Value::String(text) => Cell::Borrowed(ValueRef::Text(text.as_bytes())),
            Value::Object(bytes) => {
                Cell::Text(BASE64_STANDARD.decode(bytes.get("base64").and_then(Value::as_str).unwrap_or_default())?)
            }
            _ => Cell::Borrowed(ValueRef::Null),
        })
    }
}

impl ToSql for Cell<'_> {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(match self {
            Cell::Borrowed(value) => *value,
            Cell::Text(bytes) => ValueRef::Text(bytes),
            Cell::Blob(bytes) => ValueRef::Blob(bytes),
        }))
    }
}
