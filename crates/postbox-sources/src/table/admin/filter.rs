//! Translates streams, states and an operator's selection of events into SQL, for the mapped table and for held rows.
//!
//! The mapped table has the events or, for a WAL source, their copies. A held row is a row of `table_held`, for an
//! event that has failed, waits, is delayed or is replayed. An outbox has a marker, which is the SQL that tells pending
//! rows from published ones. An event store has none, and a checkpoint records the positions that a stream has read.
//! Each `now` is the server's time, in microseconds since the Unix epoch.

use super::Session;
use crate::admin::Filter;
use crate::admin::acts::{Selection, select_streams};
use crate::table::mapping::{Field, Guarantee, Mapping};
use crate::table::polled::pending;
use crate::table::state::held;
use crate::table::state::lease::Stored;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{ColumnKind, Dialect, error_filter, header_filter, join, name_filter};
use postbox_engine::SourceError;
use std::collections::HashMap;
use uuid::Uuid;

/// The version of the UUIDs that are derived from other ids.
const DERIVED_UUID_VERSION: usize = 8;

impl Session {
    /// The named stream, or else all streams.
    pub(crate) fn stream_names(&self, name: Option<&str>) -> Result<Vec<String>, SourceError> {
        let names = self.streams.iter().map(|stored| stored.stream.clone()).collect();
        select_streams(names, name).map_err(refused)
    }

    /// Fails unless a relay has served the stream.
    pub(crate) fn require_stream(&self, name: &str) -> Result<(), SourceError> {
        self.stream_names(Some(name)).map(drop)
    }

    /// The stream's lease row, as it was when the session began.
    pub(crate) fn stored(&self, stream: &str) -> Option<&Stored> {
        self.streams.iter().find(|stored| stored.stream == stream)
    }

    /// The condition for the rows that a stream has not read, or has not marked as published.
    pub(super) fn pending_sql(&self, stream: &str) -> Result<String, SourceError> {
        if let Some(marker) = self.mapping.marker() {
            return Ok(marker.pending.clone() + &self.mapping.and_in_stream(stream));
        }

        pending::unread_positions(&self.mapping, self.stored(stream))
    }

    /// `TABLE WHERE ..` for the rows that are pending and not held.
    pub(super) fn unread_rows(&self, stream: &str) -> Result<String, SourceError> {
        pending::unread_rows(&self.mapping, stream, self.stored(stream))
    }

    /// SQL for a row's state in a stream. The newest held row of the event's first delivery decides, unless that is
    /// `done`. Otherwise the row is `pending` or `published`, or `skipped` if it is neither, for example by its status.
    pub(super) fn state_sql(&self, stream: &str) -> Result<String, SourceError> {
        let mapping = &*self.mapping;
        let is_published = match mapping.marker() {
            Some(marker) => marker.published.clone(),
            None => {
                // A stream that was set to begin later has skipped the positions up to `start_position`.
                let start = self.stored(stream).and_then(|stored| stored.start_position);
                start.map(|start| format!("{position} > {start}", position = mapping.key.sql))
            }
        };

        Ok(format!(
            "coalesce(
               (SELECT nullif(h.state, 'done')
                FROM {first_deliveries}
                ORDER BY h.id + 0 DESC
                LIMIT 1),
               CASE
                 WHEN {is_pending} THEN 'pending'
                 WHEN {is_published}{and_filter} THEN 'published'
                 ELSE 'skipped'
               END)",
            first_deliveries = held::first_deliveries(mapping, stream),
            is_pending = self.pending_sql(stream)?,
            is_published = is_published.as_deref().unwrap_or("true"),
            and_filter = mapping.and_filter(),
        ))
    }

    /// Only postbox's own outbox is known to have the column `id`.
    pub(super) async fn unpublished(&self, stream: &str, ids: &[i64]) -> Result<Vec<i64>, SourceError> {
        let list_unpublished = format!(
            "SELECT id
             FROM {table}
             WHERE id IN ({ids}) AND {state} <> 'published'",
            table = self.mapping.name,
            ids = join(ids, ","),
            state = self.state_sql(stream)?,
        );

        let rows = self.connection.query("read the states of past events", list_unpublished).await?;
        rows.iter().map(|row| row.int(0)).collect()
    }

    /// The `ORDER BY` list that puts the newest rows first.
    pub(super) fn newest_first(&self) -> String {
        let mapping = &self.mapping;
        // A column that the database numbers is preferred to the time of creation. The key breaks ties.
        let serial = if mapping.order.guarantee == Guarantee::Serial { mapping.order.leading.as_ref() } else { None };
        let leading = serial.or(mapping.fields.created_at.as_ref());

        let fields = leading.into_iter().chain([&mapping.key]);
        join(fields.map(|field| format!("{} DESC", field.sql)), ", ")
    }

    /// The condition on held rows `h`. It ignores the selection's states and stream.
    pub(super) fn held_filter(&self, selection: &Selection, now: i64) -> String {
        let mapping = &*self.mapping;
        let dialect = mapping.dialect;

        let names = ["h.event_type", "h.aggregate_type", "h.aggregate_id"].map(Into::into);
        let mut conditions = name_filter(dialect, selection, names);
        if !selection.events.is_empty() {
            let ids = dialect.literals(selection.events.iter().map(Uuid::to_string));
            conditions.push(format!("h.event_id IN {ids}"));
        }
        if let Some(since) = selection.since {
            conditions.push(format!("h.created_at >= {}", since.micros(now)));
        }
        if let Some(until) = selection.until {
            conditions.push(format!("h.created_at < {}", until.micros(now)));
        }
        if !self.filter.headers.is_empty() {
            let key = mapping.key_text();
            let table = &mapping.name;
            let has_headers = mapped_header_filter(mapping, &self.filter).join(" AND ");
            conditions.push(format!("h.row_key IN (SELECT {key} FROM {table} WHERE {has_headers})"));
        }
        conditions.extend(error_filter(dialect, "h.error", &self.filter));
        conditions.join(" AND ")
    }

    /// The condition on the mapped table. It ignores the selection's states and stream.
    pub(super) fn table_filter(&self, selection: &Selection, now: i64) -> Result<String, SourceError> {
        self.row_filter(&self.mapping, selection, now)
    }

    /// Like `table_filter`, for any table.
    pub(crate) fn row_filter(&self, mapping: &Mapping, selection: &Selection, now: i64) -> Result<String, SourceError> {
        let mut conditions = name_filter(mapping.dialect, selection, name_columns(mapping));
        if !selection.events.is_empty() {
            conditions.push(id_filter(mapping, &selection.events, &self.known_ids));
        }
        conditions.extend(mapped_header_filter(mapping, &self.filter));
        if self.filter.error.is_some() {
            // Only held rows have an error.
            conditions.push("false".into());
        }

        for (operator, moment) in [(">=", selection.since), ("<", selection.until)] {
            let Some(moment) = moment else { continue };
            let Some(created_at) = &mapping.fields.created_at else {
                let table = mapping.description.label();
                return Err(refused(format!(
                    "table {table} has no created_at; hint: select events without --since and --until"
                )));
            };
            let time = mapping.dialect.timestamp(moment.micros(now));
            conditions.push(format!("{created_at} {operator} {time}", created_at = created_at.sql));
        }
        Ok(conditions.join(" AND "))
    }
}

/// The streams as a SQL list. An empty name is added, because `IN ()` is a syntax error.
pub(crate) fn stream_list(dialect: Dialect, streams: &[String]) -> String {
    dialect.literals(streams.iter().map(String::as_str).chain([""]))
}

/// SQL for the event type, the aggregate type and the aggregate id, with the defaults for columns that the table lacks.
fn name_columns(mapping: &Mapping) -> [String; 3] {
    let fields = &mapping.fields;
    let exact = |field: &Field| mapping.dialect.exact(&mapping.text(Some(field)));
    let table_name = mapping.dialect.literal(&mapping.description.name);
    let id = id_text(mapping);

    let event_type = fields.event_type.as_ref().or(fields.destination.as_ref()).map_or(table_name.clone(), exact);
    let aggregate_type = fields.aggregate_type.as_ref().map_or(table_name, exact);
    let aggregate_id = match &fields.aggregate_id {
        Some(field) => format!("coalesce({column}, {id})", column = exact(field)),
        None => id,
    };
    [event_type, aggregate_type, aggregate_id]
}

/// SQL for a row's original id as text, in the form from which the event's UUID is derived.
fn id_text(mapping: &Mapping) -> String {
    match &mapping.fields.event_id {
        Some(field) => mapping.dialect.exact(&mapping.text(Some(field))),
        None => mapping.key_text(),
    }
}

/// The condition for the rows whose ids have these UUIDs. Where it can, it recovers the ids, so that an index finds
/// them.
///
/// `table::ids` keeps an id that is a UUID, embeds an integer in a UUID, and hashes any other id. A hash cannot be
/// reversed, so unless `known_ids` has the id, the server must hash the id of every row.
fn id_filter(mapping: &Mapping, uuids: &[Uuid], known_ids: &HashMap<Uuid, String>) -> String {
    let id = mapping.id_field();
    let integers: Vec<i64> = uuids.iter().filter_map(|uuid| mapping.ids.integer(*uuid)).collect();
    let is_derived = |uuid: &Uuid| uuid.get_version_num() == DERIVED_UUID_VERSION;

    match id.kind {
        ColumnKind::Uuid | ColumnKind::BinaryUuid => {
            let texts: Vec<String> = uuids.iter().map(Uuid::to_string).collect();
            return mapping.dialect.one_of(&id.sql, id.kind, &texts);
        }
        ColumnKind::Integer if integers.len() == uuids.len() => {
            return format!("{id} IN ({integers})", id = id.sql, integers = join(integers, ","));
        }
        // The UUID of a number is always derived, so no row can match. A derived UUID without an embedded integer is
        // searched for below, because a number beyond 64 bits is hashed.
        ColumnKind::Integer if !uuids.iter().any(is_derived) => return "false".into(),
        _ => {}
    }

    let mut texts: Vec<String> = uuids.iter().flat_map(spellings).collect();
    texts.extend(integers.iter().map(i64::to_string));
    texts.extend(uuids.iter().filter_map(|uuid| known_ids.get(uuid).cloned()));
    let column = if id.kind == ColumnKind::Text { id.sql.clone() } else { id_text(mapping) };
    let by_text = format!("{column} IN {texts}", texts = mapping.dialect.literals(texts));

    let is_unknown_hash =
        |uuid: &Uuid| is_derived(uuid) && mapping.ids.integer(*uuid).is_none() && !known_ids.contains_key(uuid);
    // The last 7 bytes of such a UUID are bytes 9 to 15 of the hash, without version or variant bits. They are the last
    // 14 hexadecimal digits, which start at index 18 here and at position 19 in SQL.
    let hash_part = |uuid: Uuid| uuid.simple().to_string()[18..].to_owned();
    let hash_parts: Vec<String> = uuids.iter().copied().filter(is_unknown_hash).map(hash_part).collect();
    if hash_parts.is_empty() {
        return by_text;
    }

    let hash = id_hash_sql(mapping);
    let hash_parts = mapping.dialect.literals(hash_parts);
    format!("({by_text} OR substr({hash}, 19, 14) IN {hash_parts})")
}

/// The ways in which a text column may hold a UUID: with and without hyphens, in upper and in lower case.
fn spellings(uuid: &Uuid) -> [String; 4] {
    let hyphenated = uuid.to_string();
    let simple = uuid.simple().to_string();
    [hyphenated.to_uppercase(), hyphenated, simple.to_uppercase(), simple]
}

/// SQL for the hash from which a row's UUID is derived, in hexadecimal digits.
fn id_hash_sql(mapping: &Mapping) -> String {
    let prefix = mapping.dialect.literal(mapping.ids.prefix());
    let id = id_text(mapping);
    let hashed = format!("concat({prefix}, {id})");

    match mapping.dialect {
        Dialect::Postgres => format!("encode(sha256(convert_to({hashed}, 'UTF8')), 'hex')"),
        Dialect::MySql => format!("sha2({hashed}, 256)"),
    }
}

/// The conditions on the headers of a mapped table. A table without headers matches none of them.
fn mapped_header_filter(mapping: &Mapping, filter: &Filter) -> Vec<String> {
    header_filter(mapping.dialect, &mapping.text(mapping.fields.headers.as_ref()), filter)
}
