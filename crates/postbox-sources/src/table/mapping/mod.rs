//! Maps a table's columns to the fields of an event, from the catalog and the configuration. A relay maps the table
//! again at the start of each lease term, so it follows schema changes or refuses them.

mod columns;
mod guard;
mod key;
mod marker;
mod names;
mod order;
mod recognized;
mod statements;
pub(super) mod time_zone;

pub(super) use columns::Field;
pub(super) use marker::Marker;
pub(super) use names::{is_event_id, usual_kind};
pub(super) use order::{Guarantee, Order};

use super::catalog::{self, Column, Description, Sequence};
use super::definition::{Table, TableKind};
use super::ids::Ids;
use crate::error::refused;
use crate::sql::{ColumnKind, Connection, Dialect};
use columns::Columns;
use postbox_engine::SourceError;
use std::sync::Arc;

pub(super) struct Mapping {
    pub(super) table: Arc<Table>,
    pub(super) description: Description,
    pub(super) dialect: Dialect,
    /// The table's quoted, qualified name.
    pub(super) name: String,
    pub(super) key: Field,
    key_index: String,
    pub(super) fields: Fields,
    pub(super) order: Order,
    pub(super) progress: Progress,
    pub(super) ids: Ids,
    /// The namespace of derived ids.
    pub(super) namespace: String,
    /// Whether the database can store all of Unicode.
    pub(super) stores_unicode: bool,
    /// Whether the side tables support pauses and the history of attempts.
    pub(super) has_operations: bool,
    /// Whether they can store a stream's baseline.
    pub(super) has_baseline: bool,
}

/// How the published rows are known.
pub(super) enum Progress {
    /// The rows are marked or deleted.
    Marker(Box<Marker>),
    /// A checkpoint covers them. The sequence generates the positions.
    Position(Sequence),
}

pub(super) struct Fields {
    /// `None` if the key is the id.
    pub(super) event_id: Option<Field>,
    pub(super) aggregate_type: Option<Field>,
    pub(super) aggregate_id: Option<Field>,
    pub(super) aggregate_seq: Option<Field>,
    pub(super) event_type: Option<Field>,
    pub(super) schema_version: Option<Field>,
    pub(super) payload: Option<Field>,
    /// A second payload column for binary data, as in postbox's own outbox.
    pub(super) payload_binary: Option<Field>,
    pub(super) content_type: Option<Field>,
    pub(super) headers: Option<Field>,
    pub(super) destination: Option<Field>,
    pub(super) created_at: Option<Field>,
    pub(super) available_at: Option<Field>,
    pub(super) attempts: Option<Field>,
    pub(super) last_error: Option<Field>,
}

impl Mapping {
    /// Reads the catalog, maps the table, and checks each configured expression.
    pub(super) async fn load(
        connection: &Connection,
        table: &Arc<Table>,
        namespace: &str,
    ) -> Result<Mapping, SourceError> {
        let dialect = table.dialect();
        let description = catalog::describe(connection, dialect, &table.options.name).await?;
        let columns = Columns { table, description: &description };
        let sequence = match table.kind {
            TableKind::EventStore => Some(position_sequence(connection, &columns, &key::choose(&columns)?.0).await?),
            TableKind::Outbox | TableKind::Wal => None,
        };
        let stores_unicode = dialect == Dialect::MySql
            || connection.query_one("read the encoding", "SHOW server_encoding".into()).await?.text(0) == "UTF8";
        let mut mapping = Mapping { stores_unicode, ..Mapping::new(table, description, namespace, sequence)? };
        mapping.check_expressions(connection).await?;
        mapping.expired_condition(0)?;
        match time_zone::ambiguity(connection, &mapping).await? {
            Some(time_zone::Ambiguity { problem, hint, needs_answer: true }) => {
                Err(refused(format!("table {}: {problem}; hint: {hint}", mapping.description.label())))
            }
            _ => Ok(mapping),
        }
    }

    /// Maps a described table, without checking its expressions. `sequence` is that of an event store.
    pub(super) fn new(
        table: &Arc<Table>,
        description: Description,
        namespace: &str,
        sequence: Option<Sequence>,
    ) -> Result<Mapping, SourceError> {
        let (dialect, columns) = (table.dialect(), Columns { table, description: &description });
        let (key, key_index) = match table.kind {
            TableKind::Wal => (key::choose_for_wal(&columns)?, String::new()),
            _ => key::choose(&columns).map(|(key, index)| (key, index.name.clone()))?,
        };
        let fields = Fields::find(&columns, &key)?;
        let (progress, order) = match sequence {
            None => {
                let aggregate_seq = fields.aggregate_seq.as_ref().filter(|_| fields.aggregate_id.is_some());
                let candidates = order::Candidates { key: &key, aggregate_seq, created_at: fields.created_at.as_ref() };
                (Progress::Marker(Box::new(marker::find(&columns)?)), order::choose(&columns, &candidates)?)
            }
            Some(sequence) => {
                let (oldest_first, leading, label) = (key.sql.clone(), Some(key.clone()), key.label.clone());
                (Progress::Position(sequence), Order { guarantee: Guarantee::Serial, oldest_first, leading, label })
            }
        };
        Ok(Mapping {
            table: table.clone(),
            name: format!("{}.{}", dialect.identifier(&description.schema), dialect.identifier(&description.name)),
            ids: Ids::new(namespace, &description.label()),
            namespace: namespace.into(),
            description,
            dialect,
            key,
            key_index,
            fields,
            order,
            progress,
            stores_unicode: true,
            has_operations: false,
            has_baseline: false,
        })
    }

    /// Runs each configured expression on no rows, so that an error can name its key.
    async fn check_expressions(&mut self, connection: &Connection) -> Result<(), SourceError> {
        let (name, options) = (&self.name, &self.table.options);
        let mut queries = Vec::new();
        for (key, field) in self.fields.all() {
            if let Some(Field { sql, column: None, .. }) = field {
                let value = if key.ends_with("_at") { self.dialect.micros(sql) } else { sql.clone() };
                queries.push((key, format!("SELECT {value} FROM {name} LIMIT 0")));
            }
        }
        if let Some(marker) = self.marker().filter(|_| options.pending.is_some() || options.done_value.is_some()) {
            let key = if options.pending.is_some() { "pending" } else { "pending_values" };
            queries.push((key, format!("SELECT 1 FROM {name} WHERE {} LIMIT 0", marker.pending)));
        }
        if options.order.is_some() {
            queries.push(("order", format!("SELECT 1 FROM {name} ORDER BY {} LIMIT 0", self.order.oldest_first)));
        }
        for (key, sql) in queries {
            let hint = format!("correct {key} in {}", self.table.section());
            connection
                .query("evaluate the expression", sql)
                .await
                .map_err(|error| connection.blame(error, key, &hint))?;
        }
        self.resolve_payload_type(connection, &self.name.clone()).await
    }

    /// Asks the server whether a payload expression on `rows` is binary. As text, bytea would be sent in hexadecimal.
    pub(super) async fn resolve_payload_type(
        &mut self,
        connection: &Connection,
        rows: &str,
    ) -> Result<(), SourceError> {
        if let (Dialect::Postgres, Some(payload @ Field { column: None, .. })) =
            (self.dialect, &mut self.fields.payload)
        {
            // coalesce() resolves a domain to its base type.
            let sql = format!("SELECT pg_typeof(coalesce((SELECT {} FROM {rows} LIMIT 0), NULL))::text", payload.sql);
            if connection.query_one("find the payload's type", sql).await?.text(0) == "bytea" {
                payload.kind = ColumnKind::Binary;
            }
        }
        Ok(())
    }

    /// The sequence that generates the keys, if one is known.
    pub(super) fn key_sequence(&self) -> Option<&Sequence> {
        match &self.progress {
            Progress::Position(sequence) => Some(sequence),
            Progress::Marker(_) => self.key.column.as_ref()?.sequence.as_ref(),
        }
    }

    /// `None` for an event store.
    pub(super) fn marker(&self) -> Option<&Marker> {
        match &self.progress {
            Progress::Marker(marker) => Some(marker),
            Progress::Position(_) => None,
        }
    }

    /// The condition for the rows of a stream, preceded by `AND`. Empty unless each stream has rows of its own.
    pub(super) fn and_in_stream(&self, stream: &str) -> String {
        let has_own_rows = self.table.wal.is_some() && !stream.is_empty();
        if has_own_rows { format!(" AND stream = {}", self.dialect.literal(stream)) } else { String::new() }
    }

    /// The id that consumers see.
    pub(super) fn id_field(&self) -> &Field {
        self.fields.event_id.as_ref().unwrap_or(&self.key)
    }

    pub(super) fn deletes(&self) -> bool {
        self.marker().is_some_and(|marker| marker.assignments.is_none())
    }
}

async fn position_sequence(
    connection: &Connection,
    columns: &Columns<'_>,
    key: &Field,
) -> Result<Sequence, SourceError> {
    let sequence = match &columns.table.options.sequence {
        Some(name) => catalog::named_sequence(connection, name).await?.ok_or_else(|| {
            columns.refuse(&format!("the sequence {name} does not exist"), "set sequence to its name as SQL writes it")
        })?,
        None => key.column.as_ref().and_then(|column| column.sequence.clone()).ok_or_else(|| {
            let problem = format!("no sequence is known to generate its position {}", key.label);
            columns.refuse(&problem, "set sequence to the sequence that the writers call nextval() on")
        })?,
    };
    require_monotonic(&sequence)?;
    Ok(sequence)
}

/// A position from a cached block can commit long after its gap was given up.
pub(super) fn require_monotonic(sequence: &Sequence) -> Result<(), SourceError> {
    let Sequence { name, cache, increment, .. } = sequence;
    match sequence.is_monotonic() {
        true => Ok(()),
        false => Err(refused(format!(
            "the sequence {name} has CACHE {cache} and INCREMENT {increment}, so events could be skipped; hint: ALTER \
             SEQUENCE {name} CACHE 1 INCREMENT 1, provided that no writer allocates positions in blocks"
        ))),
    }
}

impl Fields {
    fn find(columns: &Columns<'_>, key: &Field) -> Result<Fields, SourceError> {
        let options = &columns.table.options;
        let is_other = |column: &Column| column.name != key.label;
        let any = |name, configured: &Option<String>, names| columns.find(name, configured.as_deref(), names, is_other);
        let number = |name, configured: &Option<String>, names| {
            let is_number = |column: &Column| column.kind == ColumnKind::Integer && column.sequence.is_none();
            columns.find(name, configured.as_deref(), names, |column| is_other(column) && is_number(column))
        };
        let written = |name, configured: &Option<String>, names, kind| match columns.table.kind {
            TableKind::Outbox => columns.find_column(name, configured.as_deref(), names, kind),
            TableKind::EventStore | TableKind::Wal => Ok(None),
        };
        // Consumers drop a second event with the same id, so a column that may repeat is not taken by its name alone.
        let is_id = |column: &Column| {
            matches!(column.kind, ColumnKind::Uuid | ColumnKind::BinaryUuid)
                && names::normalize(&column.name) != "messageid"
                || columns.description.unique_index(column).is_some()
        };
        let mut payload_binary = match options.payload {
            None => columns.find("payload", None, names::PAYLOAD_BINARY, |column| column.kind == ColumnKind::Binary)?,
            Some(_) => None,
        };
        let payload = any("payload", &options.payload, names::PAYLOAD)?.or_else(|| payload_binary.take());
        match &payload {
            None => {
                let problem = format!("no payload column was recognized among {}", columns.all());
                return Err(columns.refuse(&problem, "set payload to a column or a SQL expression"));
            }
            // Hibernate maps @Lob to this type. Its value is only a reference.
            Some(Field { column: Some(column), sql, .. }) if matches!(&*column.type_name, "oid" | "lo") => {
                let problem = format!("the payload column {} refers to a large object", column.name);
                let fix = format!("convert_from(lo_get({sql}), 'UTF8')");
                return Err(columns.refuse(&problem, &format!("set payload = {fix:?}")));
            }
            Some(_) => {}
        }
        let event_id = columns.find("event_id", options.event_id.as_deref(), names::EVENT_ID, |column| {
            is_other(column) && is_id(column)
        })?;
        let event_id = match columns.table.kind {
            TableKind::Wal => event_id.or_else(|| Some(key.clone())), // the event's key is that of its copy
            _ => event_id.filter(|field| field.sql != key.sql),
        };
        Ok(Fields {
            event_id,
            aggregate_type: any("aggregate_type", &options.aggregate_type, names::AGGREGATE_TYPE)?,
            aggregate_id: any("aggregate_id", &options.aggregate_id, names::AGGREGATE_ID)?,
            aggregate_seq: number("aggregate_seq", &options.aggregate_seq, names::AGGREGATE_SEQ)?,
            event_type: any("event_type", &options.event_type, names::EVENT_TYPE)?,
            schema_version: number("schema_version", &options.schema_version, names::SCHEMA_VERSION)?,
            payload,
            payload_binary,
            content_type: any("content_type", &options.content_type, names::CONTENT_TYPE)?,
            headers: any("headers", &options.headers, names::HEADERS)?,
            destination: any("destination", &options.destination, names::DESTINATION)?,
            created_at: columns.find_time("created_at", options.created_at.as_deref(), names::CREATED_AT)?,
            available_at: columns.find_time("available_at", options.available_at.as_deref(), names::AVAILABLE_AT)?,
            attempts: written("attempts", &options.attempts, names::ATTEMPTS, ColumnKind::Integer)?,
            last_error: written("last_error", &options.last_error, names::LAST_ERROR, ColumnKind::Text)?,
        })
    }

    /// Every field, by its configuration key.
    pub(super) fn all(&self) -> [(&'static str, Option<&Field>); 15] {
        [
            ("event_id", self.event_id.as_ref()),
            ("aggregate_type", self.aggregate_type.as_ref()),
            ("aggregate_id", self.aggregate_id.as_ref()),
            ("aggregate_seq", self.aggregate_seq.as_ref()),
            ("event_type", self.event_type.as_ref()),
            ("schema_version", self.schema_version.as_ref()),
            ("payload", self.payload.as_ref()),
            ("payload_binary", self.payload_binary.as_ref()),
            ("content_type", self.content_type.as_ref()),
            ("headers", self.headers.as_ref()),
            ("destination", self.destination.as_ref()),
            ("created_at", self.created_at.as_ref()),
            ("available_at", self.available_at.as_ref()),
            ("attempts", self.attempts.as_ref()),
            ("last_error", self.last_error.as_ref()),
        ]
    }
}
