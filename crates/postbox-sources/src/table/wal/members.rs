//! Reads what the catalog says about each member of a table: the table itself, its partitions and its inheritance
//! children. `publication` judges these rows.

use crate::table::catalog;
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;

const SQL: Dialect = Dialect::Postgres;

/// One member, and how a publication covers it.
pub(super) struct MemberRow {
    pub(super) id: u32,
    pub(super) schema: String,
    pub(super) name: String,
    pub(super) is_foreign: bool,
    /// False for a partitioned table, whose rows are all in its partitions.
    pub(super) holds_rows: bool,
    pub(super) is_logged: bool,
    pub(super) is_published: bool,
    /// Whether this is the source's table, and a partition of a table that is published in its place.
    pub(super) is_published_as_ancestor: bool,
    /// Whether the publication has updates or deletes, and the relation has no key to identify their rows by.
    pub(super) lacks_replica_identity: bool,
    /// The id of the entry that lists the relation by its name. Empty if there is none. This is a stored format.
    pub(super) own_entry: String,
    /// The ids of the entries that publish the relation by name, and then by schema. This is a stored format.
    pub(super) entries: String,
    /// Changes if the relation may have been unlogged, or outside a published schema. This is a stored format.
    pub(super) storage: String,
    pub(super) filter: Option<RowFilter>,
    /// The listed relation that has a column list.
    pub(super) narrowed: Option<String>,
}

/// The `WHERE` clause of a publication's entry.
pub(super) struct RowFilter {
    /// The listed relation, which is the member or one of its ancestors.
    pub(super) table: String,
    pub(super) condition: String,
}

/// Selects a [`MemberRow`] for each member of `table`, beginning with the table itself. `has_filters` tells whether the
/// server has row filters, column lists and publications of whole schemas.
///
/// A partition is also published by the entries for its ancestors, which are its `lineage`. An inheritance child is not.
pub(super) fn select_sql(table: &str, publication: &str, has_filters: bool) -> String {
    let filter = if has_filters { "pg_get_expr(r.prqual, r.prrelid)" } else { "NULL::text" };
    let has_column_list = if has_filters { "r.prattrs IS NOT NULL" } else { "false" };
    // Selects the ids of the entries that publish the schema of the member or of one of its ancestors.
    let schema_entries = if has_filters {
        "SELECT string_agg(DISTINCT n.oid::text, ' ')
           FROM pg_publication_namespace n
           JOIN pg_class a ON a.relnamespace = n.pnnspid
           WHERE n.pnpubid = p.oid AND a.oid = ANY (lineage)"
    } else {
        "SELECT NULL::text"
    };

    format!(
        "{with_members}
         SELECT
           c.oid, n.nspname, c.relname,
           c.relkind, c.relpersistence, c.relfilenode, c.xmin,
           p.puballtables::int AS publishes_all_tables,
           listed.entries AS listed_entries,
           listed.is_own::int AS is_listed_by_name,
           listed.filter AS filter_condition,
           listed.filtered AS filtered_table,
           listed.narrowed,
           by_schema.entries AS schema_entries,
           ((p.pubupdate OR p.pubdelete)
             AND c.relreplident = 'd'
             AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary))::int AS lacks_replica_identity,
           (p.pubviaroot
             AND c.relispartition
             AND depth = 0
             AND (p.puballtables OR listed.is_inherited OR by_schema.entries IS NOT NULL))::int AS is_published_as_ancestor,
           (SELECT oid FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = c.oid) AS own_entry
         FROM members
         JOIN pg_class c ON c.oid = id
         JOIN pg_namespace n ON n.oid = c.relnamespace
         JOIN pg_publication p ON p.pubname = {publication}
         CROSS JOIN LATERAL (
           SELECT c.oid || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid))
         ) l (lineage)
         CROSS JOIN LATERAL (
           SELECT
             string_agg(r.oid::text, ' ' ORDER BY r.oid) AS entries,
             bool_or(r.prrelid = c.oid) AS is_own,
             bool_or(r.prrelid <> c.oid) AS is_inherited,
             max({filter}) AS filter,
             max(r.prrelid::regclass::text) FILTER (WHERE {filter} IS NOT NULL) AS filtered,
             max(r.prrelid::regclass::text) FILTER (WHERE {has_column_list}) AS narrowed
           FROM pg_publication_rel r
           WHERE r.prpubid = p.oid AND r.prrelid = ANY (lineage)
         ) listed
         CROSS JOIN LATERAL (
           {schema_entries}
         ) by_schema (entries)
         ORDER BY depth, c.oid",
        with_members = catalog::members_sql(&SQL.literal(table)),
        publication = SQL.literal(publication),
    )
}

impl MemberRow {
    /// Reads a row of [`select_sql`].
    pub(super) fn new(row: &Row) -> Result<MemberRow, SourceError> {
        let id = row.int("oid")? as u32;
        let schema = row.text("nspname");
        let name = row.text("relname");
        let kind = row.text("relkind");
        let persistence = row.text("relpersistence");
        let file = row.text("relfilenode");
        let catalog_version = row.text("xmin");
        // `listed` refers to the publication's entries that name the member or an ancestor.
        let publishes_all_tables = row.flag("publishes_all_tables")?;
        let listed_entries = row.optional_string("listed_entries");
        let is_listed_by_name = row.flag("is_listed_by_name")?;
        let filter_condition = row.optional_string("filter_condition");
        let filtered_table = row.optional_string("filtered_table");
        let narrowed = row.optional_string("narrowed");
        let schema_entries = row.optional_string("schema_entries");
        let lacks_replica_identity = row.flag("lacks_replica_identity")?;
        let is_published_as_ancestor = row.flag("is_published_as_ancestor")?;
        let own_entry = row.text("own_entry");

        let is_published_by_schema = schema_entries.is_some();
        let is_published = publishes_all_tables || listed_entries.is_some() || is_published_by_schema;

        // The server refuses `SET UNLOGGED` for a relation that is listed by its name. For any other, that statement
        // leaves a new file, and `SET SCHEMA` leaves a new version of the catalog row.
        let storage = if is_listed_by_name {
            String::new()
        } else if is_published_by_schema {
            catalog_version
        } else {
            file
        };

        // A published schema overrides a row filter.
        let filter = match (filtered_table, filter_condition) {
            (Some(table), Some(condition)) if !is_published_by_schema => Some(RowFilter { table, condition }),
            _ => None,
        };

        Ok(MemberRow {
            id,
            schema,
            name,
            is_foreign: kind == "f",
            holds_rows: kind != "p",
            is_logged: persistence == "p",
            is_published,
            is_published_as_ancestor,
            lacks_replica_identity,
            own_entry,
            entries: format!("{}/{}", listed_entries.unwrap_or_default(), schema_entries.unwrap_or_default()),
            storage,
            filter,
            narrowed,
        })
    }
}
