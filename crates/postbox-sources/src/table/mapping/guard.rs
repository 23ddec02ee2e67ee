//! The SQL that ties a statement to the table and the rows as the relay knows them. A statement names a table and keys,
//! and either can have come to mean something else.

use super::{Field, Mapping};
use crate::db::sql::{ColumnKind, Dialect, TABLE_CHANGED, join};
use crate::table::catalog;
use crate::table::definition::TableKind;

impl Mapping {
    /// A statement that fails if the table was altered, truncated or replaced since it was mapped. It follows one that
    /// has locked the table, in the same transaction. `None` on MySQL, whose catalog is too slow for each statement.
    pub(crate) fn guard(&self) -> Option<String> {
        if self.dialect != Dialect::Postgres || self.table.wal.is_some() {
            return None;
        }

        let is_unchanged = self.is_unchanged_sql();
        Some(format!("SELECT WHERE (CASE WHEN {is_unchanged} THEN '1' ELSE '{TABLE_CHANGED}' END)::int = 0"))
    }

    /// For a transaction on MySQL that will be rolled back: keeps the table from being altered, and fails unless it still
    /// uses InnoDB. Another engine would keep the changes.
    pub(crate) fn innodb_guard(&self) -> String {
        let schema = self.dialect.literal(&self.description.schema);
        let table = self.dialect.literal(&self.description.name);

        // A second row makes the subquery fail.
        format!(
            "SELECT 1 FROM {name} WHERE false FOR UPDATE;
             SET @postbox_guard = (
               SELECT 1
               UNION ALL
               SELECT 2 FROM DUAL
               WHERE NOT EXISTS (
                 SELECT 1
                 FROM information_schema.tables
                 WHERE table_schema = {schema} AND table_name = {table} AND engine = 'InnoDB'))",
            name = self.name
        )
    }

    /// A query on the table, followed by its [`guard`](Mapping::guard).
    pub(crate) fn guarded(&self, query: String) -> String {
        match self.guard() {
            Some(guard) => format!("{query}; {guard}"),
            None => query,
        }
    }

    /// The condition that the catalog still describes the table as it was mapped.
    pub(crate) fn is_unchanged_sql(&self) -> String {
        let table = &self.description;
        let version = catalog::version_sql(self.dialect, &table.schema, &table.name);
        format!("{version} = {}", self.dialect.literal(&table.version))
    }

    /// Whether a key can be handed out again, for example after `TRUNCATE`.
    pub(crate) fn has_numbered_keys(&self) -> bool {
        self.key.kind == ColumnKind::Integer && self.table.wal.is_none()
    }

    /// The columns that tell two rows with the same key apart. An event store's payloads are left out if possible, because
    /// erasure and upcasting change them.
    fn digested_fields(&self) -> impl Iterator<Item = &Field> {
        let fields = &self.fields;
        let is_column = |field: &&Field| field.column.is_some();
        let has_time = fields.created_at.as_ref().filter(is_column).is_some();
        let omits_payload = has_time && self.table.kind == TableKind::EventStore;

        let payload = if omits_payload { None } else { fields.payload.as_ref() };
        let payload_binary = if omits_payload { None } else { fields.payload_binary.as_ref() };
        let digested = [fields.created_at.as_ref(), fields.aggregate_id.as_ref(), payload, payload_binary];
        digested.into_iter().flatten().filter(is_column)
    }

    /// SQL for a short text that differs between two rows with the same key.
    pub(crate) fn digest_sql(&self) -> String {
        let hash = |field: &Field| match (self.dialect, field.kind) {
            (Dialect::Postgres, ColumnKind::Timestamp) => format!("date_part('epoch', {})", field.sql),
            (Dialect::Postgres, _) => format!("hashtextextended({}::text COLLATE \"C\", 0)", field.sql),
            (Dialect::MySql, _) => format!("crc32({})", field.sql),
        };
        let parts = std::iter::once("'d'".to_owned()).chain(self.digested_fields().map(hash));
        format!("concat_ws('/', {})", join(parts, ", "))
    }

    /// Digests can be compared only while this stays the same.
    pub(crate) fn digest_basis(&self) -> String {
        let columns = self.digested_fields().filter_map(|field| field.column.as_ref());
        let columns = join(columns.map(|column| format!("{} {}", column.name, column.type_name)), ", ");
        format!("{:016x}", postbox_engine::key_of("digest", &columns))
    }
}
