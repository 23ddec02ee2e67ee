//! Archives expired events before retention deletes them. Each step writes one page, because the relay's requests wait
//! for the same thread. Once a batch of pages is durable, retention deletes exactly the events in that batch.
//!
//! `keep` is the retention period. `expiry` has the conditions under which an event has expired.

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

/// Creates or empties the list of the batch's ids.
const RESET_ARCHIVED_IDS: &str = "CREATE TEMP TABLE IF NOT EXISTS postbox_archived (id INTEGER PRIMARY KEY);
    DELETE FROM temp.postbox_archived";

/// The progress of one batch. Retention replaces it once the batch's events are deleted.
#[derive(Default)]
pub(crate) struct Archive {
    batch: Option<ArchiveBatch>,
    /// The id of the last event examined.
    last_id: i64,
    events: i64,
    bytes: usize,
    /// Set once the batch is durable: the expired events up to this id are archived and match [`IS_ARCHIVED`].
    pub(crate) ready: Option<i64>,
}

impl Archive {
    /// Archives the next page. Returns false if there is nothing to archive or the batch is complete.
    /// A complete batch is synced to disk, and sets `ready`.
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
        connection: &Connection,
        options: &Options,
        keep: Duration,
    ) -> Result<bool, Failure> {
        let Some(folder) = &options.archive else { return Ok(false) };

        if self.batch.is_none() {
            let Some(first) = first_id_of_next_batch(database, connection, options, keep)? else { return Ok(false) };
            connection.execute_batch(RESET_ARCHIVED_IDS)?;
            self.batch = Some(ArchiveBatch::begin(folder, &format!("{}-{first:012}", file_prefix(database))));
            self.last_id = first - 1;
        }

        let page_events = self.append_page(database, connection, keep)?;
        if page_events > 0 && self.events < BATCH_EVENTS_MAX && self.bytes < BATCH_BYTES_MAX {
            return Ok(true);
        }

        self.batch.take().expect("begun above").end()?;
        tracing::info!(events = self.events, folder = %folder.display(), "archived expired events");
        self.ready = Some(self.last_id);
        Ok(false)
    }

    /// Appends the next expired events to the batch and lists their ids. Returns their number.
    fn append_page(&mut self, database: &Database, connection: &Connection, keep: Duration) -> Result<i64, Failure> {
        let batch = self.batch.as_mut().expect("begun above");

        // The application may have added columns. The statement is prepared only to learn their names.
        let select_all = connection.prepare(&database.sql(r#"SELECT * FROM "postbox_outbox""#))?;
        let names = Vec::from_iter(select_all.column_names());

        let mut select_expired = connection.prepare(&database.sql(&expired_events_sql(&names, keep)))?;
        let mut rows = select_expired.query(params![self.last_id, slowest_cursor(database, connection, keep)?])?;
        let mut insert_id = connection.prepare("INSERT INTO temp.postbox_archived VALUES (?1)")?;

        let mut events = 0;
        let mut bytes = 0;
        while bytes < PAGE_BYTES_MAX
            && let Some(row) = rows.next()?
        {
            let month: String = row.get(MONTH_COLUMN)?;
            self.last_id = row.get(ID_COLUMN)?;
            write_line(database, row, &names, |piece| {
                bytes += piece.len();
                batch.append(&month, piece.as_bytes())
            })?;
            insert_id.execute([self.last_id])?;
            events += 1;
        }

        self.events += events;
        self.bytes += bytes;
        Ok(events)
    }
}

/// The id at which this relay should start a batch now, if it should.
///
/// Only one relay archives: the owner of the first stream, by name, that archives and has a live lease.
fn first_id_of_next_batch(
    database: &Database,
    connection: &Connection,
    options: &Options,
    keep: Duration,
) -> Result<Option<i64>, Failure> {
    // Start one batch per quarter of the retention period, to avoid writing a file every minute.
    let overdue_after = keep + keep / 4;
    let is_not_held = not_held_within(overdue_after);
    let select_first = format!(
        r#"SELECT id
        FROM "postbox_outbox" o
        WHERE id <= ?1
          AND {is_not_held}
          AND ?2 = (
            SELECT min(stream)
            FROM "postbox_lease"
            WHERE archives AND owner IS NOT NULL AND until > {{now}})
        ORDER BY id
        LIMIT 1"#
    );

    let mut statement = connection.prepare(&database.sql(&select_first))?;
    let passed = slowest_cursor(database, connection, overdue_after)?;
    Ok(statement.query_row(params![passed, options.stream], |row| row.get(0)).optional()?)
}

// The positions of the columns of `expired_events_sql`.
const MONTH_COLUMN: usize = 0;
const ID_COLUMN: usize = 1;
const DISCARDED_COLUMN: usize = 2;
const FIRST_VALUE_COLUMN: usize = 3;

/// SQL for a page of expired events with ids after `?1` and up to `?2`. Each of the outbox's columns `names` becomes
/// two: its value, and the type of a value that is too long to load.
fn expired_events_sql(names: &[&str], keep: Duration) -> String {
    let mut values = String::new();
    for name in names {
        let name = quote(name);
        let is_long = format!("octet_length(o.{name}) > {VALUE_BYTES_MAX}");
        values += &format!(
            ", CASE WHEN {is_long} THEN NULL ELSE o.{name} END, CASE WHEN {is_long} THEN typeof(o.{name}) END"
        );
    }

    let is_not_held = not_held_within(keep);
    format!(
        r#"SELECT strftime('%Y-%m', o.created_at / 1000.0, 'unixepoch'), o.id,
          (SELECT json_group_array(h.stream)
           FROM "postbox_lease" l
           JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id
           WHERE h.replay = 0 AND h.state = 'discarded') AS discarded{values}
        FROM "postbox_outbox" o
        WHERE id > ?1 AND id <= ?2 AND {is_not_held}
        ORDER BY id
        LIMIT {PAGE_EVENTS_MAX}"#
    )
}

/// Whether the last relay of any stream had an archive configured.
pub(crate) fn any_stream_archives(database: &Database, connection: &Connection) -> Result<bool, Failure> {
    let find_archiving = r#"SELECT EXISTS (SELECT 1 FROM "postbox_lease" WHERE archives)"#;
    Ok(connection.prepare(&database.sql(find_archiving))?.query_row([], |row| row.get(0))?)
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
    for (name, column) in names.iter().zip((FIRST_VALUE_COLUMN..).step_by(2)) {
        line += &format!("{}:", json!(name));
        let Some(long_type) = row.get::<_, Option<String>>(column + 1)? else {
            line += &format!("{},", to_json(row.get_ref(column)?));
            continue;
        };

        // Write the line so far, then stream the long value.
        // As in `to_json`, a blob is a base64 string, and text in base64 is an object `{"base64": ...}`.
        let (open, close) = if long_type == "blob" { ("\"", "\",") } else { ("{\"base64\":\"", "\"},") };
        write(&(line + open))?;
        let table = format!("{}_outbox", database.schema);
        let value = database.connection.blob_open("main", &*table, *name, row.get(ID_COLUMN)?, true)?;
        for at in (0..value.len()).step_by(PIECE_BYTES) {
            let mut piece = vec![0; PIECE_BYTES.min(value.len() - at)];
            value.read_at_exact(&mut piece, at)?;
            write(&BASE64_STANDARD.encode(piece))?;
        }
        line = close.into();
    }

    // The last member lists the streams that discarded the event, so that a replay does not send it there.
    let discarded: String = row.get(DISCARDED_COLUMN)?;
    Ok(write(&format!("{line}\"discarded\":{discarded}}}\n"))?)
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
