//! Archives expired events before retention deletes them. Each step writes one page, because the relay's requests wait
//! for the same thread. Once a batch of pages is durable, retention deletes exactly the events in that batch.

use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::options::Options;
use crate::outbox::sqlite::retention::expiry::{not_held_within, slowest_cursor};
use crate::shared::archive::ArchiveBatch;
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox::schema::quote;
use postbox_engine::SourceError;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension, Row, params};
use serde_json::json;
use std::time::Duration;

/// Events per page.
const PAGE_EVENTS_MAX: i64 = 500;
/// Bytes per page. The last event may exceed the limit.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Events per batch. Their ids are kept in a temporary table until the events are deleted.
const BATCH_EVENTS_MAX: i64 = 1_000_000;
/// Uncompressed bytes per batch. The relay waits while the batch is synced to disk.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// A longer value is streamed into the archive as base64 instead of being loaded.
const VALUE_BYTES_MAX: usize = 16 << 20;
/// Bytes streamed at once. A multiple of three, so that the pieces encode without padding.
const PIECE_BYTES: usize = 3 << 18;

/// SQL condition: event `o` is in the archived batch.
pub(crate) const IS_ARCHIVED: &str = "o.id IN (SELECT id FROM temp.postbox_archived)";

#[derive(Default)]
pub(crate) struct Archive {
    batch: Option<ArchiveBatch>,
    /// The id of the last event examined.
    at: i64,
    events: i64,
    bytes: usize,
    /// Set once the batch is durable: the expired events up to this id are archived and match [`IS_ARCHIVED`].
    pub(crate) ready: Option<i64>,
}

impl Archive {
    /// Archives the next page. Returns false if there is nothing to archive or the batch is complete.
    pub(crate) fn page(&mut self, database: &Database, options: &Options, keep: Duration) -> Result<bool, SourceError> {
        let done = database.run("archive old events", |c| self.step(database, c, options, keep));
        if done.is_err() {
            *self = Archive::default(); // removes the partial files and starts over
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
        if self.batch.is_none() {
            // Start one batch per quarter of the retention period, to avoid writing a file every minute.
            let late = keep + keep / 4;
            // Only one relay archives: the owner of the first stream, by name, that archives and has a live lease.
            let sql = format!(
                "SELECT id FROM \"postbox_outbox\" o WHERE id <= ?1 AND {}
                 AND ?2 = (SELECT min(stream) FROM \"postbox_lease\" WHERE archives AND owner IS NOT NULL \
                 AND until > {{now}}) ORDER BY id LIMIT 1",
                not_held_within(late)
            );
            let first = |row: &Row<'_>| row.get::<_, i64>(0);
            let first = c
                .prepare(&database.sql(&sql))?
                .query_row(params![slowest_cursor(database, c, late)?, options.stream], first)
                .optional()?;
            let Some(first) = first else { return Ok(false) };
            c.execute_batch(
                "CREATE TEMP TABLE IF NOT EXISTS postbox_archived (id INTEGER PRIMARY KEY); DELETE \
                FROM temp.postbox_archived",
            )?;
            self.batch = Some(ArchiveBatch::begin(folder, &format!("{}-{first:012}", file_prefix(database))));
            self.at = first - 1;
        }
        let batch = self.batch.as_mut().expect("begun above");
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
             WHERE id > ?1 AND id <= ?2 AND {} ORDER BY id LIMIT {PAGE_EVENTS_MAX}",
            not_held_within(keep)
        );
        let mut statement = c.prepare(&database.sql(&sql))?;
        let mut rows = statement.query(params![self.at, slowest_cursor(database, c, keep)?])?;
        let mut list = c.prepare("INSERT INTO temp.postbox_archived VALUES (?1)")?;
        let (mut events, mut bytes) = (0, 0);
        while bytes < PAGE_BYTES_MAX
            && let Some(row) = rows.next()?
        {
            let month: String = row.get(0)?;
            self.at = row.get(1)?;
            write_line(database, row, &names, |piece| {
                bytes += piece.len();
                batch.append(&month, piece.as_bytes())
            })?;
            list.execute([self.at])?;
            events += 1;
        }
        (self.events, self.bytes) = (self.events + events, self.bytes + bytes);
        if events > 0 && self.events < BATCH_EVENTS_MAX && self.bytes < BATCH_BYTES_MAX {
            return Ok(true);
        }
        self.batch.take().expect("begun above").end()?;
        tracing::info!(events = self.events, folder = %folder.display(), "archived expired events");
        self.ready = Some(self.at);
        Ok(false)
    }
}

/// The prefix of the names of this outbox's archive files.
pub(crate) fn file_prefix(database: &Database) -> String {
    format!("{}.{}", database.path.file_name().unwrap_or_default().to_string_lossy(), database.schema)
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
            Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }), // not valid UTF-8
        },
    }
}
