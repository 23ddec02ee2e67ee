//! Fetches rows of the mapped table by key, and turns them into events. A row that cannot be read becomes an unreadable
//! event, which routing makes dead. It neither fails the other rows nor disappears.

use super::mapping::{Field, Mapping};
use crate::db::sql::{ColumnKind, Connection, Dialect, Row, data_error_code, join};
use crate::error::refused;
use crate::shared::id_header::with_id;
use crate::shared::size_limit;
use bytes::Bytes;
use postbox_engine::{Event, EventParts, HeldId, PageBuilder, SourceError};
use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The header that carries an id that is not a UUID, unless `id_header` is set.
pub(super) const DEFAULT_ID_HEADER: &str = "outbox_id";
/// The most rows that one query fetches.
const ROWS_MAX: usize = 2_000;
/// A query fetches at most this many times the rows of the one before, because their size is unknown until they arrive.
const GROWTH: usize = 8;
/// The longest id, type or destination, in bytes.
const NAME_MAX: usize = 1 << 16;

// The columns of `Fetcher::select`.
const KEY: usize = 0;
const PENDING: usize = 1;
const ID: usize = 2;
const AGGREGATE_TYPE: usize = 3;
const AGGREGATE_ID: usize = 4;
const EVENT_TYPE: usize = 5;
const DESTINATION: usize = 6;
const CONTENT_TYPE: usize = 7;
const AGGREGATE_SEQ: usize = 8;
const SCHEMA_VERSION: usize = 9;
const CREATED_AT: usize = 10;
const AVAILABLE_AT: usize = 11;
const NOW: usize = 12;
const SIZE: usize = 13;
const HEADERS: usize = 14;
const PAYLOAD: usize = 15;
const PAYLOAD_BINARY: usize = 16;
// Only in the copies of a WAL source.
const PROBLEM: usize = 17;
const VERBATIM: usize = 18;
// Only in other tables, and only for the first and the last row of a query.
const DIGEST: usize = 17;

/// How much of a row is selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Detail {
    Key,
    /// Everything except headers and payload.
    Names,
    Full,
}

pub(super) struct Fetcher {
    mapping: Arc<Mapping>,
    detail: Detail,
    event_bytes_max: i64,
    rows_max: AtomicUsize,
    /// The average size of the last rows.
    row_bytes: AtomicUsize,
}

/// The result for the first `keys` requested keys. A key without a row has no entry.
pub(super) struct Fetch {
    pub(super) keys: usize,
    pub(super) rows: HashMap<String, Fetched>,
}

impl Fetch {
    /// Makes the events with these keys wait, each for its reason.
    pub(super) fn block(&mut self, reasons: HashMap<String, String>) {
        for (key, reason) in reasons {
            if let Some(row) = self.rows.get_mut(&key) {
                (row.failure, row.is_blocked) = (Some(reason), true);
            }
        }
    }
}

pub(super) struct Fetched {
    row: Row,
    /// Why only a part of the row could be selected.
    failure: Option<String>,
    /// Whether the event only has to wait for that failure to end.
    is_blocked: bool,
}

impl Fetcher {
    pub(super) fn new(mapping: Arc<Mapping>, detail: Detail, event_bytes_max: i64) -> Fetcher {
        Fetcher { mapping, detail, event_bytes_max, rows_max: AtomicUsize::new(64), row_bytes: AtomicUsize::new(1) }
    }

    /// Fetches as many of the leading keys as fit into `bytes_max`, and at least one. `keys` is not empty.
    pub(super) async fn fetch(
        &self,
        connection: &Connection,
        keys: &[impl AsRef<str> + Sync],
        bytes_max: usize,
    ) -> Result<Fetch, SourceError> {
        let (mut detail, mut failure, mut count) = (self.detail, None, keys.len().min(self.rows_max.load(Relaxed)));
        let has_expressions =
            self.mapping.fields.all().iter().any(|(_, field)| field.is_some_and(|field| field.column.is_none()));
        loop {
            count = count.min(bytes_max / 2 / self.row_bytes.load(Relaxed)).max(1);
            let sql = self.mapping.guarded(self.select(&keys[..count], detail));
            let fetched = connection.query_within("read events", sql, bytes_max, has_expressions).await;
            match fetched.map_err(|error| (data_error_code(&error), error)) {
                Ok((rows, bytes)) => {
                    self.row_bytes.store((bytes / count).max(1), Relaxed);
                    let Some(rows) = rows else {
                        if count == 1 {
                            return Err(self.duplicate_key(keys[0].as_ref()));
                        }
                        count /= 2;
                        continue;
                    };
                    self.rows_max.fetch_max((count * GROWTH).min(ROWS_MAX), Relaxed);
                    return Ok(Fetch { keys: count, rows: self.by_key(rows, failure.as_deref())? });
                }
                // One row has a value that the server cannot convert. Narrow the query down to that row.
                Err((Some(_), _)) if count > 1 => count /= 2,
                Err((Some(code), _)) if detail > Detail::Key => {
                    detail = if detail == Detail::Full { Detail::Names } else { Detail::Key };
                    // The server's message would quote the value.
                    failure = Some(format!("the database cannot convert one of the row's values ({code})"));
                }
                Err((_, error)) => return Err(error),
            }
        }
    }

    /// Fetches all of these rows as events, without a limit on their total size.
    pub(super) async fn events(&self, connection: &Connection, keys: &[String]) -> Result<Vec<Event>, SourceError> {
        let (mut page, mut rest) = (PageBuilder::default(), keys);
        while !rest.is_empty() {
            let fetch = self.fetch(connection, rest, usize::MAX).await?;
            for row in rest[..fetch.keys].iter().filter_map(|key| fetch.rows.get(key)) {
                row.push(&self.mapping, &mut page, (0, 0), None);
            }
            rest = &rest[fetch.keys..];
        }
        Ok(page.finish())
    }

    /// Fails unless every mapped column can be selected.
    pub(super) async fn check(&self, connection: &Connection) -> Result<(), SourceError> {
        connection.query("read the table", self.select(&[""; 0], Detail::Full)).await.map(drop)
    }

    fn by_key(&self, rows: Vec<Row>, failure: Option<&str>) -> Result<HashMap<String, Fetched>, SourceError> {
        let mut found = HashMap::with_capacity(rows.len());
        for row in rows {
            if let Some(other) =
                found.insert(row.text(KEY), Fetched { row, failure: failure.map(Into::into), is_blocked: false })
            {
                return Err(self.duplicate_key(&other.row.text(KEY)));
            }
        }
        Ok(found)
    }

    /// Marking one such row as published would mark the other too.
    fn duplicate_key(&self, key: &str) -> SourceError {
        let (table, column) = (self.mapping.description.label(), &self.mapping.key.label);
        refused(format!("table {table} has several rows with {column} = {key:?}; hint: give each row its own {column}"))
    }

    fn select(&self, keys: &[impl AsRef<str>], detail: Detail) -> String {
        let (mapping, fields) = (&*self.mapping, &self.mapping.fields);
        let at = |needed: Detail, sql: String| if detail >= needed { sql } else { "NULL".into() };
        let pending = mapping.send_condition().filter(|_| detail > Detail::Key);
        let name = |field: Option<&Field>| match field {
            // Expressions are not cut: MariaDB 10.11 crashes in left() if a subquery in its argument fails.
            Some(Field { kind: ColumnKind::Text | ColumnKind::Json | ColumnKind::Binary, column: Some(_), .. }) => {
                format!("left({}, {})", mapping.text(field), NAME_MAX + 1)
            }
            _ => mapping.text(field),
        };
        let names = [
            &fields.event_id,
            &fields.aggregate_type,
            &fields.aggregate_id,
            &fields.event_type,
            &fields.destination,
            &fields.content_type,
            &fields.aggregate_seq,
            &fields.schema_version,
        ];
        let content = |field: &Option<Field>| match field {
            Some(field) if field.kind == ColumnKind::Binary => field.sql.clone(),
            field => mapping.text(field.as_ref()),
        };
        let needs_clock = fields.available_at.is_some() || fields.created_at.is_none() || detail == Detail::Key;
        let columns = [mapping.key_text(), mapping.dialect.flag(pending.unwrap_or("true"))]
            .into_iter()
            .chain(names.map(|field| at(Detail::Names, name(field.as_ref()))))
            .chain(
                [&fields.created_at, &fields.available_at].map(|time| at(Detail::Names, mapping.micros(time.as_ref()))),
            )
            .chain([if needs_clock { mapping.dialect.now() } else { "NULL" }.into(), "NULL".into()])
            .chain(
                [&fields.headers, &fields.payload, &fields.payload_binary]
                    .map(|field| at(Detail::Full, content(field))),
            );
        let size = join((HEADERS..=PAYLOAD_BINARY).map(|n| format!("coalesce(octet_length(c{n}), 0)")), " + ");
        let max = self.event_bytes_max;
        let (more, selected) = match mapping.table.wal {
            Some(_) => ("problem, verbatim", "problem, verbatim".into()),
            None => ("digest", format!("{} AS digest", at(Detail::Full, self.digest(keys)))),
        };
        format!(
            "SELECT {}, CASE WHEN {size} > {max} THEN {size} END, {}, {more} FROM (SELECT {}, {selected} FROM {}{}) postbox_rows",
            join((KEY..SIZE).map(|n| format!("c{n}")), ", "),
            join((HEADERS..=PAYLOAD_BINARY).map(|n| format!("CASE WHEN {size} <= {max} THEN c{n} END")), ", "),
            join(columns.enumerate().map(|(n, sql)| format!("{sql} AS c{n}")), ", "),
            mapping.rows_with(keys),
            mapping.dialect.evaluate_once(),
        )
    }

    fn digest(&self, keys: &[impl AsRef<str>]) -> String {
        let (mapping, key) = (&self.mapping, &self.mapping.key);
        match keys.first().zip(keys.last()).filter(|_| mapping.has_numbered_keys()) {
            Some((first, last)) => {
                let is_end = mapping.dialect.one_of(&key.sql, key.kind, &[first.as_ref(), last.as_ref()]);
                format!("CASE WHEN {is_end} THEN {} END", mapping.digest_sql())
            }
            None => "NULL".into(),
        }
    }
}

/// The mapped fields, each with its place among the cells of [`Fetched::from_cells`], and whether it is a time.
pub(super) fn cell_fields(mapping: &Mapping) -> impl Iterator<Item = (usize, &Field, bool)> {
    let fields = &mapping.fields;
    let cells = [
        (ID, &fields.event_id),
        (AGGREGATE_TYPE, &fields.aggregate_type),
        (AGGREGATE_ID, &fields.aggregate_id),
        (EVENT_TYPE, &fields.event_type),
        (DESTINATION, &fields.destination),
        (CONTENT_TYPE, &fields.content_type),
        (AGGREGATE_SEQ, &fields.aggregate_seq),
        (SCHEMA_VERSION, &fields.schema_version),
        (CREATED_AT, &fields.created_at),
        (AVAILABLE_AT, &fields.available_at),
        (HEADERS, &fields.headers),
        (PAYLOAD, &fields.payload),
        (PAYLOAD_BINARY, &fields.payload_binary),
    ];
    cells
        .into_iter()
        .filter_map(|(cell, field)| Some((cell, field.as_ref()?, matches!(cell, CREATED_AT | AVAILABLE_AT))))
}

impl Fetched {
    /// A row that was not selected, but received. `cells` has text, and times in microseconds; see [`cell_fields`].
    pub(super) fn from_cells(
        key: String,
        cells: impl IntoIterator<Item = (usize, Option<Bytes>)>,
        failure: Option<String>,
    ) -> Fetched {
        let mut row = vec![None; PAYLOAD_BINARY + 1];
        row[KEY] = Some(key.into());
        cells.into_iter().for_each(|(cell, value)| row[cell] = value);
        Fetched { row: Row::Cells(row), failure, is_blocked: false }
    }

    /// Gives a received row an event type if it has none.
    pub(super) fn default_event_type(&mut self, default: &'static str) {
        if let Row::Cells(cells) = &mut self.row {
            cells[EVENT_TYPE].get_or_insert(default.into());
        }
    }

    pub(super) fn key(&self) -> Cow<'_, str> {
        self.row.optional_text(KEY).unwrap_or_default()
    }

    /// See [`Mapping::digest_sql`]. Not for the copies of a WAL source.
    pub(super) fn digest(&self) -> Option<String> {
        self.row.optional_string(DIGEST)
    }

    pub(super) fn available_at(&self) -> Option<i64> {
        self.row.micros(AVAILABLE_AT)
    }

    /// Whether the row still counts as pending. In an event store, whether it passes the filter.
    pub(super) fn is_pending(&self) -> bool {
        self.row.flag(PENDING)
    }

    /// The event's due time, if that is in the future.
    pub(super) fn delayed_until(&self) -> Option<i64> {
        self.available_at().filter(|due| *due > self.row.int(NOW))
    }

    /// Adds the event to a page. `first_read_at` is its time if the row has none.
    pub(super) fn push(&self, mapping: &Mapping, page: &mut PageBuilder, held: HeldId, first_read_at: Option<i64>) {
        self.with_parts(mapping, held, first_read_at, |parts| page.push(&parts));
        page.set_last_origin(&self.key());
        if self.is_blocked {
            postbox_engine::internal::block_last(page);
        }
        if let Some(Ok(Some(verbatim))) = mapping.table.wal.as_ref().map(|_| self.row.cell(VERBATIM)) {
            page.set_last_verbatim(&decode_hex(verbatim));
        }
    }

    /// Calls `use_parts` with the event that `push` would add.
    pub(super) fn with_parts(
        &self,
        mapping: &Mapping,
        held: HeldId,
        first_read_at: Option<i64>,
        use_parts: impl FnOnce(EventParts<'_>),
    ) {
        let (fields, table, key) = (&mapping.fields, &*mapping.description.name, self.key());
        let oversize = self.row.optional_int(SIZE).map(size_limit::reason);
        let stored_problem = mapping.table.wal.as_ref().and_then(|_| self.row.optional_string(PROBLEM));
        let mut cells =
            Cells { row: &self.row, mapping, problem: self.failure.clone().or(oversize).or(stored_problem) };
        let id = match fields.event_id {
            Some(_) => cells.required(ID, "event_id").unwrap_or_else(|| format!("row {key}").into()),
            None => key.clone(),
        };
        let event_id = mapping.ids.uuid(&id);
        let destination = cells.name(DESTINATION, "destination").filter(|text| !text.is_empty());
        let aggregate_type =
            fields.aggregate_type.as_ref().and_then(|_| cells.required(AGGREGATE_TYPE, "aggregate_type"));
        let event_type = fields.event_type.as_ref().and_then(|_| cells.required(EVENT_TYPE, "event_type"));
        let aggregate_id = cells.name(AGGREGATE_ID, "aggregate_id");
        let aggregate_seq = cells.number(AGGREGATE_SEQ, "aggregate_seq");
        let schema_version = cells.number(SCHEMA_VERSION, "schema_version").unwrap_or(1);
        let is_binary = fields.payload.as_ref().is_some_and(|field| field.kind == ColumnKind::Binary);
        let content_type = cells.name(CONTENT_TYPE, "content_type");
        let json = cells.content(PAYLOAD, fields.payload.as_ref(), "payload");
        let has_json = json.is_some() && !is_binary;
        let payload = json.or_else(|| cells.content(PAYLOAD_BINARY, fields.payload_binary.as_ref(), "payload"));
        let default_type = if has_json || payload.is_none() { "application/json" } else { "application/octet-stream" };
        let headers = cells.content(HEADERS, fields.headers.as_ref(), "headers").unwrap_or_default();
        let headers = std::str::from_utf8(&headers).unwrap_or_else(|_| cells.fail("headers", "is not valid UTF-8"));
        let header = mapping.table.options.id_header.as_deref();
        let is_canonical = id == *event_id.hyphenated().encode_lower(&mut [0; 36]);
        let headers = match mapping.table.wal {
            Some(_) => headers.into(), // a copy has the headers of its event
            None => with_id(headers, header.or((!is_canonical).then_some(DEFAULT_ID_HEADER)), &id),
        };
        let time = self.row.micros(CREATED_AT).or(first_read_at).or(self.row.optional_int(NOW));
        use_parts(EventParts {
            id: held.0,
            event_id: event_id.into_bytes(),
            aggregate_type: aggregate_type.as_deref().unwrap_or(table),
            aggregate_id: aggregate_id.as_deref().unwrap_or(&id),
            aggregate_seq,
            event_type: event_type.as_deref().or(destination.as_deref()).unwrap_or(table),
            schema_version,
            // The dead letter of an unreadable event must not look like a tombstone.
            payload: payload.as_deref().or(cells.problem.as_ref().map(|_| &[][..])),
            content_type: content_type.as_deref().unwrap_or(default_type),
            headers: &headers,
            destination: destination.as_deref(),
            created_at: time.unwrap_or_default(),
            unreadable: cells.problem.as_deref(),
            replay: held.1,
        });
    }
}

/// Decodes the cells of one row, and remembers the first problem.
struct Cells<'a> {
    row: &'a Row,
    mapping: &'a Mapping,
    problem: Option<String>,
}

impl<'a> Cells<'a> {
    fn fail<T: Default>(&mut self, field: &str, problem: &str) -> T {
        let section = self.mapping.table.section();
        self.problem.get_or_insert_with(|| {
            format!("the row's {field} {problem}; hint: correct the row or {field} in {section}, then run `postbox events retry`")
        });
        T::default()
    }

    fn name(&mut self, column: usize, field: &str) -> Option<Cow<'a, str>> {
        match self.row.cell(column).and_then(|cell| cell.map(std::str::from_utf8).transpose().map_err(drop)) {
            Ok(Some(text)) if text.len() > NAME_MAX => self.fail(field, &format!("exceeds {NAME_MAX} bytes")),
            Ok(text) => return text.map(Into::into),
            Err(()) => self.fail(field, "is not valid UTF-8"),
        }
        // The event keeps what it has of its name, so that it can be found, and blocks its aggregate if it should.
        self.row.optional_text(column)
    }

    /// A name whose default would send the event to the wrong destination, or under the wrong id.
    fn required(&mut self, column: usize, field: &str) -> Option<Cow<'a, str>> {
        self.name(column, field).or_else(|| self.fail(field, "is NULL"))
    }

    fn number<T: std::str::FromStr>(&mut self, column: usize, field: &str) -> Option<T> {
        self.row.optional_text(column)?.parse().ok().or_else(|| self.fail(field, "is not an integer within range"))
    }

    fn content(&mut self, column: usize, mapped: Option<&Field>, field: &str) -> Option<Cow<'a, [u8]>> {
        let cell = self.row.cell(column).unwrap_or_else(|()| self.fail(field, "is not valid UTF-8"))?;
        match (self.mapping.dialect, mapped?.kind) {
            (Dialect::Postgres, ColumnKind::Binary) => Some(decode_hex(cell).into()),
            _ => Some(cell.into()),
        }
    }
}

/// Decodes bytea in PostgreSQL's `hex` output format, which the session selects.
pub(super) fn decode_hex(text: &[u8]) -> Vec<u8> {
    let digit = |byte: u8| (byte & 0xf) + 9 * (byte >> 6);
    text.chunks_exact(2).skip(1).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}
