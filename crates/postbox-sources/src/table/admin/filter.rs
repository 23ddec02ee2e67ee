//! Translates an operator's selection of events into SQL, for the source table and for held rows.

use super::Session;
use crate::admin::Filter;
use crate::admin::acts::{Selection, select_streams};
use crate::db::sql::{ColumnKind, Dialect, error_filter, header_filter, join, name_filter};
use crate::error::refused;
use crate::table::mapping::{Field, Guarantee, Mapping};
use crate::table::polled::checkpoint::Checkpoint;
use crate::table::state::held;
use postbox_engine::SourceError;
use std::collections::HashMap;
use uuid::Uuid;

impl Session {
    /// The named stream, or else all streams.
    pub(crate) fn stream_names(&self, name: Option<&str>) -> Result<Vec<String>, SourceError> {
        select_streams(self.streams.iter().map(|stored| stored.stream.clone()).collect(), name).map_err(refused)
    }

    /// The condition for the rows that a stream has not read, or has not marked as published.
    pub(super) fn pending_sql(&self, stream: &str) -> Result<String, SourceError> {
        if let Some(marker) = self.mapping.marker() {
            return Ok(format!("{}{}", marker.pending, self.mapping.and_in_stream(stream)));
        }
        let stored = self.streams.iter().find(|stored| stored.stream == stream);
        let checkpoint = Checkpoint::parse(stored.and_then(|stored| stored.checkpoint.as_deref()))?;
        Ok(checkpoint.unread_sql(&self.mapping.key.sql) + &self.mapping.and_filter())
    }

    /// A row's state in a stream. A row that is neither pending nor published, for example by its status, is `skipped`.
    pub(super) fn state_sql(&self, stream: &str) -> Result<String, SourceError> {
        let start = self.streams.iter().find(|stored| stored.stream == stream).and_then(|stored| stored.start_position);
        let published = match self.mapping.marker() {
            Some(marker) => marker.published.clone(),
            None => start.map(|start| format!("{} > {start}", self.mapping.key.sql)),
        };
        Ok(format!(
            "coalesce((SELECT nullif(h.state, 'done') FROM {} ORDER BY h.id + 0 DESC LIMIT 1),
               CASE WHEN {} THEN 'pending' WHEN {}{} THEN 'published' ELSE 'skipped' END)",
            held::first_deliveries(&self.mapping, stream),
            self.pending_sql(stream)?,
            published.as_deref().unwrap_or("true"),
            self.mapping.and_filter(),
        ))
    }

    /// The `ORDER BY` list that puts the newest rows first.
    pub(super) fn newest_first(&self) -> String {
        let mapping = &self.mapping;
        let leading = mapping.order.leading.as_ref().filter(|_| mapping.order.guarantee == Guarantee::Serial);
        let fields = leading.or(mapping.fields.created_at.as_ref()).into_iter().chain([&mapping.key]);
        join(fields.map(|field| format!("{} DESC", field.sql)), ", ")
    }

    /// The condition on held rows `h`. It ignores the selection's states and stream.
    pub(super) fn held_filter(&self, selection: &Selection, now: i64) -> String {
        let dialect = self.mapping.dialect;
        let mut all =
            name_filter(dialect, selection, ["h.event_type", "h.aggregate_type", "h.aggregate_id"].map(Into::into));
        if !selection.events.is_empty() {
            all.push(format!("h.event_id IN {}", dialect.literals(selection.events.iter().map(Uuid::to_string))));
        }
        all.extend(selection.since.map(|since| format!("h.created_at >= {}", since.micros(now))));
        all.extend(selection.until.map(|until| format!("h.created_at < {}", until.micros(now))));
        if !self.filter.headers.is_empty() {
            let mapping = &*self.mapping;
            let headers = mapped_header_filter(mapping, &self.filter).join(" AND ");
            all.push(format!("h.row_key IN (SELECT {} FROM {} WHERE {headers})", mapping.key_text(), mapping.name));
        }
        all.extend(error_filter(dialect, "h.error", &self.filter));
        all.join(" AND ")
    }

    /// The condition on the source table. It ignores the selection's states and stream.
    pub(super) fn table_filter(&self, selection: &Selection, now: i64) -> Result<String, SourceError> {
        RowFilter { mapping: &self.mapping, known_ids: &self.known_ids, filter: &self.filter }.condition(selection, now)
    }
}

/// The streams as a SQL list, which is never empty.
pub(crate) fn stream_list(dialect: Dialect, streams: &[String]) -> String {
    dialect.literals(streams.iter().map(String::as_str).chain([""]))
}

/// Selects the rows of a mapped table.
pub(crate) struct RowFilter<'a> {
    pub(crate) mapping: &'a Mapping,
    pub(crate) known_ids: &'a HashMap<Uuid, String>,
    pub(crate) filter: &'a Filter,
}

impl RowFilter<'_> {
    pub(crate) fn condition(&self, selection: &Selection, now: i64) -> Result<String, SourceError> {
        let (mapping, fields, dialect) = (self.mapping, &self.mapping.fields, self.mapping.dialect);
        let exact = |field: &Field| dialect.exact(&mapping.text(Some(field)));
        let table = dialect.literal(&mapping.description.name);
        let id = self.id_text();
        let names = [
            fields.event_type.as_ref().or(fields.destination.as_ref()).map_or(table.clone(), exact),
            fields.aggregate_type.as_ref().map_or(table, exact),
            fields.aggregate_id.as_ref().map_or(id.clone(), |field| format!("coalesce({}, {id})", exact(field))),
        ];
        let mut all = name_filter(dialect, selection, names);
        if !selection.events.is_empty() {
            all.push(self.id_filter(&selection.events));
        }
        all.extend(mapped_header_filter(mapping, self.filter));
        all.extend(self.filter.error.as_ref().map(|_| "false".into())); // only held rows have an error
        for (operator, moment) in [(">=", selection.since), ("<", selection.until)] {
            let Some(moment) = moment else { continue };
            let Some(time) = &fields.created_at else {
                let table = mapping.description.label();
                return Err(refused(format!(
                    "table {table} has no created_at; hint: select events without --since and --until"
                )));
            };
            all.push(format!("{} {operator} {}", time.sql, dialect.timestamp(moment.micros(now))));
        }
        Ok(all.join(" AND "))
    }

    /// The id as `rows` reads it.
    fn id_text(&self) -> String {
        match &self.mapping.fields.event_id {
            Some(field) => self.mapping.dialect.exact(&self.mapping.text(Some(field))),
            None => self.mapping.key_text(),
        }
    }

    /// The condition for the rows whose ids have these UUIDs.
    fn id_filter(&self, uuids: &[Uuid]) -> String {
        let (mapping, dialect, id) = (self.mapping, self.mapping.dialect, self.mapping.id_field());
        let integers: Vec<i64> = uuids.iter().filter_map(|uuid| mapping.ids.integer(*uuid)).collect();
        match id.kind {
            ColumnKind::Uuid | ColumnKind::BinaryUuid => {
                return dialect.one_of(&id.sql, id.kind, &Vec::from_iter(uuids.iter().map(Uuid::to_string)));
            }
            ColumnKind::Integer if integers.len() == uuids.len() => {
                return format!("{} IN ({})", id.sql, join(integers, ","));
            }
            // Only a number beyond 64 bits is hashed.
            ColumnKind::Integer if uuids.iter().all(|uuid| uuid.get_version_num() != 8) => return "false".into(),
            _ => {}
        }
        let spellings =
            |uuid: &Uuid| [uuid.to_string(), uuid.simple().to_string()].map(|text| [text.to_uppercase(), text]);
        let texts = uuids.iter().flat_map(spellings).flatten().chain(integers.iter().map(i64::to_string));
        let texts = texts.chain(uuids.iter().filter_map(|uuid| self.known_ids.get(uuid).cloned()));
        let column = if id.kind == ColumnKind::Text { id.sql.clone() } else { self.id_text() };
        let by_text = format!("{column} IN {}", dialect.literals(texts));
        let is_hash = |uuid: &&Uuid| {
            uuid.get_version_num() == 8 && mapping.ids.integer(**uuid).is_none() && !self.known_ids.contains_key(uuid)
        };
        // The last 7 bytes of such a UUID are bytes 9 to 15 of the hash.
        let hashes: Vec<String> =
            uuids.iter().filter(is_hash).map(|uuid| uuid.simple().to_string()[18..].into()).collect();
        if hashes.is_empty() {
            return by_text;
        }
        let hashed = format!("concat({}, {})", dialect.literal(&mapping.ids.prefix), self.id_text());
        let hash = match dialect {
            Dialect::Postgres => format!("encode(sha256(convert_to({hashed}, 'UTF8')), 'hex')"),
            Dialect::MySql => format!("sha2({hashed}, 256)"),
        };
        format!("({by_text} OR substr({hash}, 19, 14) IN {})", dialect.literals(hashes))
    }
}

/// The conditions on the headers of a mapped table. A table without headers matches none of them.
fn mapped_header_filter(mapping: &Mapping, filter: &Filter) -> Vec<String> {
    header_filter(mapping.dialect, &mapping.text(mapping.fields.headers.as_ref()), filter)
}
