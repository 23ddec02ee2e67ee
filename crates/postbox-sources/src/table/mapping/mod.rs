//! Maps a table's columns to the fields of an event, from the catalog and the configuration. A relay maps the table
//! again at the start of each lease term, so it follows schema changes or refuses them.
//!
//! A marker is the SQL that tells an outbox's pending rows from published ones, and marks them. The side tables are
//! postbox's own tables for the relay's state; see `table::state`. A WAL source has two kinds of mapping: one for each
//! table that it decodes (`TableKind::Wal`), and one for `wal_event`, its outbox of copies (`table.wal` is set).

mod columns;
mod fields;
mod guard;
mod key;
mod known;
pub(super) mod large_objects;
pub(super) mod library;
mod marker;
mod order;
mod problems;
mod recognized;
mod sequence;
mod statements;
mod status;
pub(super) mod time_zone;

pub(super) use crate::shared::field_names::{is_done_marker, is_doubtful_exclusion, is_event_id, usual_kind};
pub(super) use columns::Field;
pub(super) use fields::Fields;
pub(super) use known::Known;
pub(super) use marker::{Marker, unset_condition};
pub(super) use order::{Guarantee, Order};
pub(super) use problems::Problems;
pub(super) use sequence::require_monotonic;

use super::catalog::{self, Description, Sequence};
use super::definition::{Table, TableKind};
use super::ids::Ids;
use columns::Columns;
use known::History;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{ColumnKind, Connection, Dialect};
use postbox_engine::SourceError;
use std::collections::BTreeSet;
use std::sync::{Arc, Once};

/// How one table's rows become events. All SQL on that table is built from it.
pub(super) struct Mapping {
    pub(super) table: Arc<Table>,
    pub(super) description: Description,
    pub(super) dialect: Dialect,
    /// The table's quoted, qualified name.
    pub(super) name: String,
    /// The column that identifies a row.
    pub(super) key: Field,
    /// The name of the index that finds a row by its key.
    pub(super) key_index: Option<String>,
    pub(super) fields: Fields,
    /// The SQL condition for the rows that are events. A marker's `pending` includes it.
    pub(super) filter: Option<String>,
    pub(super) order: Order,
    pub(super) progress: Progress,
    /// Turns a row's id into the event's UUID.
    pub(super) ids: Ids,
    /// What the side tables had stored when the table was mapped.
    pub(super) known: Known,
    /// The part of `known` that concerns this table: how its streams have mapped it before.
    pub(super) history: History,
    /// Whether the database can store all of Unicode.
    pub(super) stores_unicode: bool,
    /// Limits the warning of `large_objects` to one per lease term.
    large_object_warning: Once,
}

/// How the published rows are known.
pub(super) enum Progress {
    /// The rows are marked or deleted.
    Marker(Box<Marker>),
    /// A checkpoint covers them. The sequence generates the positions.
    Position(Sequence),
}

impl Mapping {
    /// Like [`Mapping::examine`], with only the first problem.
    pub(super) async fn load(
        connection: &Connection,
        table: &Arc<Table>,
        known: &Known,
    ) -> Result<Mapping, SourceError> {
        Ok(Mapping::examine(connection, table, known).await?)
    }

    /// Reads the catalog, maps the table, and checks each configured expression.
    pub(super) async fn examine(
        connection: &Connection,
        table: &Arc<Table>,
        known: &Known,
    ) -> Result<Mapping, Problems> {
        let dialect = table.dialect();
        let description = catalog::describe(connection, dialect, &table.options.name).await?;
        let history = known.history(table, &description);
        // A preset, which is the built-in mapping for a library's table, fills in the options that are not configured.
        let table = library::apply(table, &description, &history)?;
        let statuses = status::known_values(connection, &table, &description, &history).await?;

        let mut problems = Problems::default();
        let mut mapping = Mapping::build(&table, description, known, &statuses, &mut problems);
        if dialect == Dialect::Postgres {
            let encoding = connection.query_one("read the encoding", "SHOW server_encoding".into()).await?.text(0);
            mapping.stores_unicode = encoding == "UTF8";
        }
        // A key without a column is the placeholder for a problem that is already noted.
        if table.kind == TableKind::EventStore && mapping.key.column.is_some() {
            let sequence = problems.keep(sequence::find(connection, &mapping).await);
            mapping.progress = Progress::Position(sequence.unwrap_or_default());
        }

        mapping.check_expressions(connection, &mut problems).await?;
        if problems.0.is_empty() {
            mapping.resolve_payload_type(connection, &mapping.name.clone()).await?;
            // This only tests that `delete_after` can work on this table, so the time does not matter.
            problems.keep(mapping.expired_condition(0));
        }

        let ambiguity = time_zone::ambiguity(connection, &mapping).await?;
        if let Some(time_zone::Ambiguity { problem, hint, needs_answer: true }) = ambiguity {
            problems.0.push(refused(format!("table {}: {problem}; hint: {hint}", mapping.description.label())));
        }
        problems.or(mapping)
    }

    /// Maps the columns that a row has in the WAL, without checking the expressions.
    pub(super) fn new(table: &Arc<Table>, description: Description, known: &Known) -> Result<Mapping, SourceError> {
        let mut problems = Problems::default();
        let mapping = Mapping::build(table, description, known, &BTreeSet::new(), &mut problems);
        match problems.0.into_iter().next() {
            Some(first) => Err(first),
            None => Ok(mapping),
        }
    }

    /// Maps the table without asking the server. Whatever has a problem gets a placeholder, and so does the sequence of an
    /// event store.
    fn build(
        table: &Arc<Table>,
        description: Description,
        known: &Known,
        statuses: &BTreeSet<String>,
        problems: &mut Problems,
    ) -> Mapping {
        let dialect = table.dialect();
        let history = known.history(table, &description);
        let columns = Columns { table, description: &description, history: &history, statuses };

        let key = match table.kind {
            TableKind::Wal => key::choose_for_wal(&columns).map(|key| (key, None)),
            _ => key::choose(&columns).map(|(key, index)| (key, index.map(|index| index.name.clone()))),
        };
        let (key, key_index) = problems.keep(key).unwrap_or((Field::unknown(), None));
        let fields = Fields::find(&columns, &key, problems);
        let filter = table.options.filter.as_deref().filter(|text| !text.trim().is_empty()).map(columns::expression);

        // An event store is read in the order of its positions. Any other table needs a marker and an order.
        let mut order = Order::by(&key, Guarantee::Serial);
        let mut progress = Progress::Position(Sequence::default());
        if table.kind != TableKind::EventStore {
            let marker = problems.keep(marker::find(&columns, filter.as_deref()));
            progress = Progress::Marker(Box::new(marker.unwrap_or_default()));

            // A sequence number orders the events of one aggregate, so it is of no use without an aggregate id.
            let aggregate_seq = if fields.aggregate_id.is_some() { fields.aggregate_seq.as_ref() } else { None };
            let candidates = order::Candidates { key: &key, aggregate_seq, created_at: fields.created_at.as_ref() };
            order = problems.keep(order::choose(&columns, &candidates)).unwrap_or(order);
        }

        Mapping {
            table: table.clone(),
            name: description.sql_name(dialect),
            ids: known.ids.of(&description.label()),
            known: known.clone(),
            history,
            description,
            dialect,
            key,
            key_index,
            fields,
            filter,
            order,
            progress,
            stores_unicode: true,
            large_object_warning: Once::new(),
        }
    }

    /// Runs each configured expression on no rows, so that an error can name its key.
    async fn check_expressions(&self, connection: &Connection, problems: &mut Problems) -> Result<(), SourceError> {
        for (key, sql) in self.expression_queries() {
            let Err(error) = connection.query("evaluate the expression", sql).await else { continue };

            let error = connection.blame(error, key, &format!("correct {key} in {}", self.table.section()));
            if connection.is_closed() {
                return Err(error);
            }
            problems.0.push(error);
        }
        Ok(())
    }

    /// Each configuration key that holds an expression, with a query that uses the expression.
    fn expression_queries(&self) -> Vec<(&'static str, String)> {
        let name = &self.name;
        let options = &self.table.options;

        let mut queries = Vec::new();
        for (key, field) in self.fields.all() {
            if let Some(Field { sql, column: None, .. }) = field {
                // A time is converted as the relay converts it, so that an expression of the wrong type fails here.
                let value = if key.ends_with("_at") { self.dialect.micros(sql) } else { sql.clone() };
                queries.push((key, format!("SELECT {value} FROM {name} LIMIT 0")));
            }
        }

        let select_where = |condition: &str| format!("SELECT 1 FROM {name} WHERE {condition} LIMIT 0");
        if let Some(filter) = &self.filter {
            queries.push(("filter", select_where(filter)));
        }

        let pending = self.marker().map(|marker| marker.unmarked.as_ref().unwrap_or(&marker.pending));
        // An empty condition belongs to the placeholder for a marker that has a problem.
        if let Some(pending) = pending.filter(|sql| !sql.is_empty()) {
            if options.pending.is_some() {
                queries.push(("pending", select_where(pending)));
            } else if options.done_value.is_some() {
                queries.push(("pending_values", select_where(pending)));
            }
        }

        if options.order.is_some() && self.order.guarantee == Guarantee::Configured {
            let order = &self.order.oldest_first;
            queries.push(("order", format!("SELECT 1 FROM {name} ORDER BY {order} LIMIT 0")));
        }
        queries
    }

    /// Asks the server whether a payload expression is binary, and if so changes the field's kind. As text, bytea would
    /// be sent in hexadecimal. `rows` is the SQL after `FROM` on which the expression is evaluated.
    pub(super) async fn resolve_payload_type(
        &mut self,
        connection: &Connection,
        rows: &str,
    ) -> Result<(), SourceError> {
        if self.dialect != Dialect::Postgres {
            return Ok(());
        }
        let Some(payload @ Field { column: None, .. }) = &mut self.fields.payload else { return Ok(()) };

        // coalesce() resolves a domain to its base type.
        let expression = &payload.sql;
        let find_type = format!("SELECT pg_typeof(coalesce((SELECT {expression} FROM {rows} LIMIT 0), NULL))::text");
        if connection.query_one("find the payload's type", find_type).await?.text(0) == "bytea" {
            payload.kind = ColumnKind::Binary;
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

    /// The condition for the rows to send: a marker's, which includes the filter, or else the filter alone.
    pub(super) fn send_condition(&self) -> Option<&str> {
        self.marker().map(|marker| &*marker.pending).or(self.filter.as_deref())
    }

    /// The condition for the rows of a stream, preceded by `AND`. Only `wal_event` has separate rows for each stream.
    /// The result is empty for any other table, and for an empty name, which stands for all streams.
    pub(super) fn and_in_stream(&self, stream: &str) -> String {
        let has_own_rows = self.table.wal.is_some() && !stream.is_empty();
        if has_own_rows { format!(" AND stream = {}", self.dialect.literal(stream)) } else { String::new() }
    }

    /// The filter, preceded by `AND`, if there is one.
    pub(super) fn and_filter(&self) -> String {
        self.filter.as_ref().map(|filter| format!(" AND {filter}")).unwrap_or_default()
    }

    /// The qualified name of one of a WAL source's `other_tables`. `None` for any other table.
    pub(super) fn other_name(&self) -> Option<String> {
        self.table.is_other.then(|| self.description.label())
    }

    /// The id that consumers see.
    pub(super) fn id_field(&self) -> &Field {
        self.fields.event_id.as_ref().unwrap_or(&self.key)
    }

    /// Whether published rows are deleted instead of marked.
    pub(super) fn deletes(&self) -> bool {
        self.marker().is_some_and(|marker| marker.assignments.is_none())
    }
}
