//! The catalog queries for PostgreSQL.

use super::{ACTION, Column, Index, NOT_A_TABLE, Sequence, constant, indexes};
use postbox_db::internal::sql::{ColumnKind, Connection, Dialect, Row};
use postbox_engine::SourceError;

const SQL: Dialect = Dialect::Postgres;
/// The columns that [`sequence`] reads, from `pg_sequence s`.
const SEQUENCE: &str =
    "s.seqrelid::regclass::text AS sequence_name, s.seqcache, s.seqincrement, s.seqrelid::oid AS sequence_id";

/// The queries for tables with exactly this name, and for those whose name differs in case or contains `outbox`. Each
/// row is a `Candidate`.
///
/// Only plain and partitioned tables (`r`, `p`) are suitable. Views and foreign tables (`v`, `m`, `f`) are found too,
/// so that the error can say what is wrong.
pub(super) fn tables_sql(table: &str) -> [String; 2] {
    let name = SQL.literal(table);
    let exact = format!("c.relname = {name}");
    let similar = format!("(lower(c.relname) = lower({name}) OR c.relname ILIKE '%outbox%' AND NOT c.relispartition)");

    [exact, similar].map(|condition| {
        format!(
            "SELECT n.nspname AS table_schema, c.relname AS table_name, pg_table_is_visible(c.oid)::int AS is_visible,
               CASE WHEN c.relkind NOT IN ('r', 'p') THEN '{NOT_A_TABLE}' END AS problem,
               (c.relkind = 'p')::int AS is_partitioned
             FROM pg_class c
             JOIN pg_namespace n ON n.oid = c.relnamespace
             WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f') AND {condition}
             ORDER BY 1, 2"
        )
    })
}

/// A table's quoted, qualified name as a literal.
fn name_literal(schema: &str, table: &str) -> String {
    SQL.literal(&format!("{}.{}", SQL.identifier(schema), SQL.identifier(table)))
}

/// SQL for a text that changes with the table. It has the table's OID, which changes if the table is replaced, and its
/// file, which changes if it is truncated or rewritten. It also has the sum of the transaction ids (`xmin`) of the
/// columns' catalog rows, because each change of a column gives its row a new one.
pub(super) fn version_sql(schema: &str, table: &str) -> String {
    let name = name_literal(schema, table);
    format!(
        "(SELECT concat(attrelid, ' ', pg_relation_filenode(attrelid), ' ', sum(xmin::text::bigint))
          FROM pg_catalog.pg_attribute
          WHERE attrelid = to_regclass({name}) AND attnum > 0
          GROUP BY attrelid)"
    )
}

/// A `WITH` clause that defines `members (id, depth)`: a table, and its partitions and inheritance children. `table` is SQL
/// for its name.
pub(crate) fn members_sql(table: &str) -> String {
    format!(
        "WITH RECURSIVE members (id, depth) AS (
           SELECT to_regclass({table})::oid, 0
           UNION
           SELECT inhrelid, depth + 1
           FROM pg_inherits
           JOIN members ON inhparent = id
           WHERE NOT inhdetachpending
         )"
    )
}

/// SQL for the id of the type that a type resolves to, through any number of domains.
pub(crate) fn base_type_sql(type_id: &str) -> String {
    format!(
        "(WITH RECURSIVE chain (id, base) AS (
            SELECT oid, typbasetype FROM pg_type WHERE oid = {type_id}
            UNION ALL
            SELECT oid, typbasetype FROM pg_type JOIN chain ON oid = base
          )
          SELECT id FROM chain WHERE base = 0)"
    )
}

pub(super) async fn columns_and_indexes(
    connection: &Connection,
    schema: &str,
    table: &str,
) -> Result<(Vec<Column>, Vec<Index>), SourceError> {
    let table_id = format!("{}::regclass", name_literal(schema, table));
    let columns = connection
        .query(ACTION, columns_sql(&table_id))
        .await?
        .iter()
        .map(column)
        .collect::<Result<_, SourceError>>()?;

    // One row for each key column of each valid index. `indnkeyatts` leaves out `INCLUDE` columns, and the outer join
    // keeps an expression, with NULL as its name.
    let read_index_columns = format!(
        "SELECT c.relname AS index_name, i.indisprimary::int AS is_primary, i.indisunique::int AS is_unique,
           a.attname AS column_name, pg_get_expr(i.indpred, i.indrelid) AS index_condition
         FROM pg_index i
         JOIN pg_class c ON c.oid = i.indexrelid
         CROSS JOIN unnest(i.indkey) WITH ORDINALITY k (attnum, n)
         LEFT JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
         WHERE i.indrelid = {table_id} AND i.indisvalid AND k.n <= i.indnkeyatts
         ORDER BY c.relname, k.n"
    );
    let index_columns = connection.query(ACTION, read_index_columns).await?;
    Ok((columns, indexes(&index_columns)?))
}

/// The CHECK constraints that concern only this column, including those of its domain. `table` is a quoted name.
pub(super) async fn checks(connection: &Connection, table: &str, column: &str) -> Result<Vec<String>, SourceError> {
    let table = SQL.literal(table);
    let column = SQL.literal(column);
    let read_checks = format!(
        "SELECT pg_get_constraintdef(c.oid)
         FROM pg_constraint c
         JOIN pg_attribute a ON a.attname = {column}
         WHERE a.attrelid = {table}::regclass
           AND c.contype = 'c'
           AND (c.conrelid = a.attrelid AND c.conkey = ARRAY[a.attnum] OR c.contypid = a.atttypid)"
    );
    Ok(connection.query(ACTION, read_checks).await?.iter().map(|row| row.text(0)).collect())
}

/// Classifies a type by its `typname` and `typcategory`.
pub(crate) fn kind(name: &str, category: &str) -> ColumnKind {
    match (name, category) {
        ("int2" | "int4" | "int8" | "numeric", _) => ColumnKind::Integer,
        ("bool", _) => ColumnKind::Boolean,
        ("timestamp" | "timestamptz", _) => ColumnKind::Timestamp,
        ("json" | "jsonb", _) => ColumnKind::Json,
        ("uuid", _) => ColumnKind::Uuid,
        ("bytea", _) => ColumnKind::Binary,
        // The categories of strings and of enumerations.
        (_, "S" | "E") => ColumnKind::Text,
        _ => ColumnKind::Other,
    }
}

/// Selects what `column` reads. `own` is a column's declared type, and `t` is the type behind any domains. The length
/// limit is the column's or else its domain's. A column's sequence is the one that its default calls, or that of an
/// identity column (`deptype = 'i'`).
fn columns_sql(table_id: &str) -> String {
    let base_type = base_type_sql("own.oid");
    format!(
        "SELECT a.attname, format_type(a.atttypid, a.atttypmod) AS type_name, t.typname, t.typcategory,
           a.attnotnull::int AS is_not_null,
           pg_get_expr(d.adbin, d.adrelid) AS column_default,
           greatest(a.atttypmod, own.typtypmod) AS modifier,
           {SEQUENCE},
           (SELECT string_agg(quote_literal(enumlabel), ',' ORDER BY enumsortorder)
            FROM pg_enum
            WHERE enumtypid = t.oid) AS enum_labels
         FROM pg_attribute a
         JOIN pg_type own ON own.oid = a.atttypid
         JOIN pg_type t ON t.oid = {base_type}
         LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
         LEFT JOIN LATERAL (
           SELECT *
           FROM pg_sequence
           WHERE seqrelid IN (
             SELECT refobjid
             FROM pg_depend
             WHERE classid = 'pg_attrdef'::regclass
               AND objid = d.oid
               AND pg_get_expr(d.adbin, d.adrelid) LIKE 'nextval(%::regclass)'
             UNION
             SELECT objid
             FROM pg_depend
             WHERE classid = 'pg_class'::regclass
               AND refclassid = 'pg_class'::regclass
               AND refobjid = a.attrelid
               AND refobjsubid = a.attnum
               AND deptype = 'i')
           LIMIT 1
         ) s ON true
         WHERE a.attrelid = {table_id} AND a.attnum > 0 AND NOT a.attisdropped
         ORDER BY a.attnum"
    )
}

fn column(row: &Row) -> Result<Column, SourceError> {
    let name = row.text("attname");
    let type_name = row.text("type_name");
    let base_type = row.text("typname");
    let category = row.text("typcategory");
    let is_not_null = row.flag("is_not_null")?;
    let default = row.optional_text("column_default");
    let modifier = row.int("modifier")?;
    let sequence = sequence(row)?;
    let labels = row.optional_string("enum_labels");

    let kind = kind(&base_type, &category);
    Ok(Column {
        name,
        type_name,
        kind,
        nullable: !is_not_null,
        default: default.and_then(|default| constant(&default)),
        // The modifier of varchar(n) is n plus a header of four bytes.
        chars_max: if kind == ColumnKind::Text { usize::try_from(modifier - 4).ok() } else { None },
        labels,
        sequence: if kind == ColumnKind::Integer { sequence } else { None },
    })
}

/// Reads the columns of `SEQUENCE`. `None` if they are NULL, as for a column without a sequence.
fn sequence(row: &Row) -> Result<Option<Sequence>, SourceError> {
    let Some(name) = row.optional_string("sequence_name") else { return Ok(None) };

    Ok(Some(Sequence {
        name,
        cache: row.int("seqcache")?,
        increment: row.int("seqincrement")?,
        id: row.int("sequence_id")? as u32,
    }))
}

/// Describes the sequence with this SQL name, if it exists.
pub(crate) async fn named_sequence(connection: &Connection, name: &str) -> Result<Option<Sequence>, SourceError> {
    let name = SQL.literal(name);
    let read_sequence = format!(
        "SELECT {SEQUENCE}
         FROM pg_sequence s
         WHERE s.seqrelid = to_regclass({name})"
    );
    connection.query("describe the sequence", read_sequence).await?.first().map_or(Ok(None), sequence)
}
