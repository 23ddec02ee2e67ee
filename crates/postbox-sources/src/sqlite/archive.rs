//! Archives events before retention deletes them: page by page, since the relay waits for this thread. When a portion is on the disk,
//! those that it has are deleted, and no others.

use super::Options;
use super::connection::Database;
use super::error::Failure;
use super::recall::place;
use super::retention::{free, passed};
use crate::archive::Portion;
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox::schema::quote;
use postbox_engine::SourceError;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension, Row, params};
use serde_json::json;
use std::time::Duration;

/// Events looked at in one page.
const PAGE: i64 = 500;
/// Bytes in one page, one event more at most.
const BYTES_MAX: usize = 1 << 20;
/// Events in one portion: the list of them is kept until they are deleted.
const EVENTS_MAX: i64 = 1_000_000;
/// Bytes in one portion, before they are compressed: the relay waits until it is on the disk.
const PORTION_MAX: usize = 64 << 20;

/// A longer value is streamed into the archive as base64 instead of being loaded.
const VALUE_BYTES_MAX: usize = 16 << 20;
/// Bytes streamed at once. A multiple of three, so that the pieces encode without padding.
const PIECE_BYTES: usize = 3 << 18;

/// The event `o` is archived.
pub(super) const LISTED: &str = "o.id IN (SELECT id FROM temp.postbox_archived)";

#[derive(Default)]
pub(super) struct Archive {
    portion: Option<Portion>,
    /// Looked at up to this event.
    at: i64,
    events: i64,
    bytes: usize,
    /// Up to here all that may go is archived and listed.
    pub(super) ready: Option<i64>,
}

impl Archive {
    /// Archives the next page. False: there is nothing to do, or it is ready.
    pub(super) fn page(&mut self, database: &Database, options: &Options, keep: Duration) -> Result<bool, SourceError> {
        let done = database.attempt("archive old events", |c| self.step(database, c, options, keep));
        if done.is_err() {
            *self = Archive::default(); // from the beginning, and what was written goes
        }
        done
    }

    fn step(
        &mut self,
        database: &Database,
        c: &Connection,
        options: &Options,
        keep: Duration,
    ) -> Result<bool, Failure> {
        let Some(folder) = &options.archive else { return Ok(false) };
        if self.portion.is_none() {
            // A portion for each quarter of the retention, or there would be a file for each minute.
            let late = keep + keep / 4;
            // And one relay for all: that of the first stream which is served.
            let sql = format!(
                "SELECT id FROM \"postbox_outbox\" o WHERE id <= ?1 AND {}
                 AND ?2 = (SELECT min(stream) FROM \"postbox_lease\" WHERE archives AND owner IS NOT NULL AND until > {{now}}) ORDER BY id LIMIT 1",
                free(late)
            );
            let first = |row: &Row<'_>| row.get::<_, i64>(0);
            let first = c
                .prepare(&database.sql(&sql))?
                .query_row(params![passed(database, c, late)?, options.stream], first)
                .optional()?;
            let Some(first) = first else { return Ok(false) };
            c.execute_batch("CREATE TEMP TABLE IF NOT EXISTS postbox_archived (id INTEGER PRIMARY KEY); DELETE FROM temp.postbox_archived")?;
            self.portion = Some(Portion::begin(folder, &format!("{}-{first:012}", place(database))));
            self.at = first - 1;
        }
        let portion = self.portion.as_mut().expect("begun above");
        let all = c.prepare(&database.sql("SELECT * FROM \"postbox_outbox\""))?;
        let names = Vec::from_iter(all.column_names());
        // Two columns for each: the value, or the type of a value that is too long to load.
        let columns = names.iter().map(|name| quote(name)).map(|name| {
            let long = format!("octet_length(o.{name}) > {VALUE_BYTES_MAX}");
            format!(", CASE WHEN {long} THEN NULL ELSE o.{name} END, CASE WHEN {long} THEN typeof(o.{name}) END")
        });
        let columns: String = columns.collect();
        let sql = format!(
            "SELECT strftime('%Y-%m', o.created_at / 1000.0, 'unixepoch'), o.id, (SELECT json_group_array(h.stream)
             FROM \"postbox_lease\" l JOIN \"postbox_held\" h ON h.stream = l.stream AND h.id = o.id
             WHERE h.replay = 0 AND h.state = 'discarded') AS discarded{columns} FROM \"postbox_outbox\" o
             WHERE id > ?1 AND id <= ?2 AND {} ORDER BY id LIMIT {PAGE}",
            free(keep)
        );
        let mut statement = c.prepare(&database.sql(&sql))?;
        let mut rows = statement.query(params![self.at, passed(database, c, keep)?])?;
        let mut list = c.prepare("INSERT INTO temp.postbox_archived VALUES (?1)")?;
        let (mut events, mut bytes) = (0, 0);
        while bytes < BYTES_MAX
            && let Some(row) = rows.next()?
        {
            let month: String = row.get(0)?;
            self.at = row.get(1)?;
            write_line(database, row, &names, |piece| {
                bytes += piece.len();
                portion.append(&month, piece.as_bytes())
            })?;
            list.execute([self.at])?;
            events += 1;
        }
        (self.events, self.bytes) = (self.events + events, self.bytes + bytes);
        if events > 0 && self.events < EVENTS_MAX && self.bytes < PORTION_MAX {
            return Ok(true);
        }
        self.portion.take().expect("begun above").end()?;
        tracing::info!(events = self.events, folder = %folder.display(), "archived events whose time is over");
        self.ready = Some(self.at);
        Ok(false)
    }
}

/// Writes an event as one line of JSON: all columns under their names, bytes as base64.
fn write_line(
    database: &Database,
    row: &Row<'_>,
    names: &[&str],
    mut write: impl FnMut(&str) -> Result<(), SourceError>,
) -> Result<(), Failure> {
    let mut line = String::from("{");
    for (name, column) in names.iter().zip((3..).step_by(2)) {
        line += &format!("{}:", json!(name));
        let Some(long) = row.get::<_, Option<String>>(column + 1)? else {
            line += &format!("{},", to_json(row.get_ref(column)?));
            continue;
        };
        let (open, close) = if long == "blob" { ("\"", "\",") } else { ("{\"base64\":\"", "\"},") };
        write(&(line + open))?;
        let table = format!("{}_outbox", database.schema);
        let value = database.connection.blob_open("main", &*table, *name, row.get(1)?, true)?;
        for at in (0..value.len()).step_by(PIECE_BYTES) {
            let mut piece = vec![0; PIECE_BYTES.min(value.len() - at)];
            value.read_at_exact(&mut piece, at)?;
            write(&BASE64_STANDARD.encode(piece))?;
        }
        line = close.into();
    }
    Ok(write(&format!("{line}\"discarded\":{}}}\n", row.get::<_, String>(2)?))?)
}

fn to_json(value: ValueRef<'_>) -> serde_json::Value {
    match value {
        ValueRef::Null => json!(null),
        ValueRef::Integer(number) => json!(number),
        ValueRef::Real(number) => json!(number),
        ValueRef::Blob(bytes) => json!(BASE64_STANDARD.encode(bytes)),
        ValueRef::Text(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => json!(text),
            Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }), // no text, whatever the column says
        },
    }
}
