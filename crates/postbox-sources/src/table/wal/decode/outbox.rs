//! The user's table as the catalog has it now, and the description of its earlier versions, which the WAL still has.

use super::encoding::Encoding;
use crate::table::catalog::{Column, Description, base_type_sql, postgres_kind};
use crate::table::debezium;
use crate::table::definition::Table;
use crate::table::mapping::Mapping;
use crate::table::wal::pgoutput::{Attribute, Relation};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Dialect, Row, join};
use postbox_engine::SourceError;
use std::sync::Arc;

const ACTION: &str = "describe the table";
const SQL: Dialect = Dialect::Postgres;

/// One of the source's tables.
#[derive(Clone)]
pub(crate) struct Outbox {
    pub(crate) mapping: Arc<Mapping>,
    /// The table's `oid`.
    id: u32,
    /// The columns that the WAL carries, which excludes generated ones.
    pub(crate) relation: Arc<Relation>,
    /// The columns of `relation` in their order, with `None` in the place of each dropped column.
    pub(super) history: Vec<Option<Attribute>>,
    pub(crate) encoding: Encoding,
}

impl Outbox {
    pub(super) async fn load(
        connection: &Connection,
        table: &Arc<Table>,
        copies: &Mapping,
        encoding: &Encoding,
    ) -> Result<Outbox, SourceError> {
        let mapping = Box::pin(Mapping::load(connection, table, &copies.known)).await?;

        // `attnum > 0` leaves out the system columns, and `attgenerated = ''` the generated ones.
        let read_columns = format!(
            "SELECT attname, atttypid, atttypmod, attrelid, attisdropped::int AS is_dropped
             FROM pg_attribute
             WHERE attrelid = {table}::regclass
               AND attnum > 0
               AND attgenerated = ''
             ORDER BY attnum",
            table = SQL.literal(&mapping.name)
        );
        let rows = connection.query(ACTION, read_columns).await?;
        let id = rows.first().map_or(Ok(0), |row| row.int("attrelid"))? as u32;
        let mut history = Vec::new();
        for row in &rows {
            let column = Attribute {
                name: row.text("attname"),
                type_id: row.int("atttypid")? as u32,
                type_modifier: row.int("atttypmod")? as i32,
            };
            let is_dropped = row.flag("is_dropped")?;
            history.push(if is_dropped { None } else { Some(column) });
        }

        let relation = Relation {
            schema: mapping.description.schema.clone(),
            name: mapping.description.name.clone(),
            columns: history.iter().flatten().cloned().collect(),
            doubt: None,
            other_table: mapping.other_name(),
        };
        Ok(Outbox { mapping: Arc::new(mapping), id, relation: Arc::new(relation), history, encoding: encoding.clone() })
    }

    /// Refuses a mapping that needs a column which the WAL does not carry.
    pub(super) fn require_logged_columns(&self) -> Result<(), SourceError> {
        let is_in_wal = |name: &str| self.relation.columns.iter().any(|column| column.name == name);
        for (key, field) in self.mapping.fields.all() {
            let column = field.and_then(|field| field.column.as_ref());
            if let Some(column) = column.filter(|column| !is_in_wal(&column.name)) {
                return Err(refused(format!(
                    "table {}: the column {} is generated, so the WAL does not have it; hint: in [source.wal], set {key} \
                     to the column's expression",
                    self.mapping.description.label(),
                    column.name
                )));
            }
        }
        Ok(())
    }

    /// The tables of a stream share what it stores about its mapping, so each field must have the same source in all.
    pub(super) fn require_same_mapping(&self, first: &Outbox) -> Result<(), SourceError> {
        let pairs = self.mapping.fields.all().into_iter().zip(first.mapping.fields.all());
        for ((key, own_field), (_, first_field)) in pairs {
            let own = own_field.map_or("no column", |field| &field.label);
            let expected = first_field.map_or("no column", |field| &field.label);
            if own != expected {
                return Err(refused(format!(
                    "{key} is {expected} in table {}, but {own} in table {}; hint: in [source.wal], set {key} to a column \
                     that all tables have or, to do without it, to \"\"",
                    first.mapping.description.label(),
                    self.mapping.description.label(),
                )));
            }
        }
        Ok(())
    }

    /// Describes the table as it was when it had these columns: for the mapping, and for Debezium's format.
    pub(super) async fn describe(
        &self,
        connection: &Connection,
        attributes: &[Attribute],
    ) -> Result<(Description, Vec<debezium::Column>), SourceError> {
        let rows = if attributes.is_empty() {
            Vec::new()
        } else {
            connection.query(ACTION, self.types_sql(attributes)).await?
        };

        let current = &self.mapping.description;
        let mut columns = Vec::new();
        let mut debezium_columns = Vec::new();
        for (Attribute { name, type_modifier, .. }, row) in attributes.iter().zip(&rows) {
            let found = TypeRow::new(row)?;
            let unchanged =
                current.columns.iter().find(|column| column.name == *name && column.type_name == found.type_name);
            columns.push(match unchanged {
                Some(column) => column.clone(),
                None => Column::new(name, &found.type_name, postgres_kind(&found.base_type, &found.category)),
            });
            debezium_columns.push(debezium::Column {
                name: name.clone(),
                type_name: found.base_type,
                type_modifier: *type_modifier,
                nullable: !found.is_not_null,
                default: found.default,
                enum_labels: found.enum_labels,
            });
        }
        Ok((Description { columns, ..current.clone() }, debezium_columns))
    }

    /// Selects a [`TypeRow`] for each of these columns. A type that no longer exists counts as `text`.
    fn types_sql(&self, attributes: &[Attribute]) -> String {
        let values = attributes.iter().enumerate().map(|(n, Attribute { name, type_id, type_modifier })| {
            format!("({n}, {name}, {type_id}::oid, {type_modifier})", name = SQL.literal(name))
        });
        format!(
            "SELECT
               format_type(coalesce(own.oid, 'text'::regtype), c.modifier) AS type_name,
               t.typname,
               t.typcategory,
               a.attnotnull::int AS is_not_null,
               pg_get_expr(d.adbin, d.adrelid) AS column_default,
               (SELECT string_agg(enumlabel, ',' ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = t.oid) AS enum_labels
             FROM (VALUES {values}) c (n, name, type_id, modifier)
             LEFT JOIN pg_type own ON own.oid = c.type_id
             JOIN pg_type t ON t.oid = coalesce({base_type}, 'text'::regtype)
             LEFT JOIN pg_attribute a ON a.attrelid = {table_id} AND a.attname = c.name
             LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
             ORDER BY c.n",
            values = join(values, ", "),
            base_type = base_type_sql("own.oid"),
            table_id = self.id
        )
    }
}

/// The type that a column had, with the constraint and the default that a column of its name has now.
struct TypeRow {
    type_name: String,
    /// The type behind any domains.
    base_type: String,
    /// `pg_type.typcategory` of the base type, such as `S` for strings.
    category: String,
    is_not_null: bool,
    default: Option<String>,
    enum_labels: Option<String>,
}

impl TypeRow {
    /// Reads a row of [`Outbox::types_sql`].
    fn new(row: &Row) -> Result<TypeRow, SourceError> {
        Ok(TypeRow {
            type_name: row.text("type_name"),
            base_type: row.text("typname"),
            category: row.text("typcategory"),
            is_not_null: row.flag("is_not_null")?,
            default: row.optional_string("column_default"),
            enum_labels: row.optional_string("enum_labels"),
        })
    }
}
