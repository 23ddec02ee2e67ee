//! The user's table as the catalog has it now, and the description of its earlier versions, which the WAL still has.

use super::encoding::Encoding;
use crate::db::sql::{Connection, Dialect, Row, join};
use crate::error::refused;
use crate::table::catalog::{Column, Description, base_type_sql, postgres_kind};
use crate::table::definition::Table;
use crate::table::mapping::Mapping;
use crate::table::wal::debezium;
use crate::table::wal::pgoutput::{Attribute, Relation};
use postbox_engine::SourceError;
use std::sync::Arc;

const ACTION: &str = "describe the table";
const SQL: Dialect = Dialect::Postgres;

#[derive(Clone)]
pub(crate) struct Outbox {
    pub(crate) mapping: Arc<Mapping>,
    id: u32,
    /// The columns that the WAL carries, which excludes generated ones.
    pub(crate) relation: Arc<Relation>,
    /// The same, with `None` in the place of each dropped column.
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
        let sql = format!(
            "SELECT attname, atttypid, atttypmod, attrelid, attisdropped::int FROM pg_attribute
             WHERE attrelid = {}::regclass AND attnum > 0 AND attgenerated = '' ORDER BY attnum",
            SQL.literal(&mapping.name)
        );
        let rows = connection.query(ACTION, sql).await?;
        let attribute =
            |row: &Row| Attribute { name: row.text(0), type_id: row.int(1) as u32, type_modifier: row.int(2) as i32 };
        let history = Vec::from_iter(rows.iter().map(|row| (!row.flag(4)).then(|| attribute(row))));
        let Description { schema, name, .. } = &mapping.description;
        let relation = Relation {
            schema: schema.clone(),
            name: name.clone(),
            columns: history.iter().flatten().cloned().collect(),
            doubt: None,
            other_table: mapping.other_name(),
        };
        let id = rows.first().map_or(0, |row| row.int(3) as u32);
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
        for ((key, own), (_, firsts)) in pairs {
            let [own, firsts] = [own, firsts].map(|field| field.map_or("no column", |field| &field.label));
            if own != firsts {
                return Err(refused(format!(
                    "{key} is {firsts} in table {}, but {own} in table {}; hint: in [source.wal], set {key} to a column \
                     that all tables have or, to do without it, to \"\"",
                    first.mapping.description.label(),
                    self.mapping.description.label(),
                )));
            }
        }
        Ok(())
    }

    /// Describes the table as it was when it had these columns.
    pub(super) async fn describe(
        &self,
        connection: &Connection,
        columns: &[Attribute],
    ) -> Result<(Description, Vec<debezium::Column>), SourceError> {
        let values = columns.iter().enumerate().map(|(n, Attribute { name, type_id, type_modifier })| {
            format!("({n}, {}, {type_id}::oid, {type_modifier})", SQL.literal(name))
        });
        let sql = format!(
            "SELECT format_type(coalesce(own.oid, 'text'::regtype), c.modifier), t.typname, t.typcategory, a.attnotnull::int,
               pg_get_expr(d.adbin, d.adrelid),
               (SELECT string_agg(enumlabel, ',' ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = t.oid)
             FROM (VALUES {}) c (n, name, type_id, modifier) LEFT JOIN pg_type own ON own.oid = c.type_id
             JOIN pg_type t ON t.oid = coalesce({}, 'text'::regtype)
             LEFT JOIN pg_attribute a ON a.attrelid = {} AND a.attname = c.name
             LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum ORDER BY c.n",
            join(values, ", "),
            base_type_sql("own.oid"),
            self.id
        );
        let rows = if columns.is_empty() { Vec::new() } else { connection.query(ACTION, sql).await? };
        let current = &self.mapping.description;
        let described = columns.iter().zip(&rows).map(|(Attribute { name, type_modifier, .. }, row)| {
            let (type_name, base_type) = (row.text(0), row.text(1));
            let unchanged = current.columns.iter().find(|column| column.name == *name && column.type_name == type_name);
            let earlier = || Column::new(name, &type_name, postgres_kind(&base_type, &row.text(2)));
            let column = unchanged.cloned().unwrap_or_else(earlier);
            let (name, type_modifier, nullable, default) =
                (name.clone(), *type_modifier, !row.flag(3), row.optional_string(4));
            let enum_labels = row.optional_string(5);
            (column, debezium::Column { name, type_name: base_type, type_modifier, nullable, default, enum_labels })
        });
        let (columns, for_debezium) = described.unzip();
        Ok((Description { columns, ..current.clone() }, for_debezium))
    }
}
