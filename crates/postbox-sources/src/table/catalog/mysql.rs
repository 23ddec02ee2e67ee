//! The catalog queries for MySQL and MariaDB.

use super::{ACTION, Column, Index, NOT_A_TABLE, Sequence, constant, indexes};
use postbox_db::internal::sql::{ColumnKind, Connection, Dialect, Row};
use postbox_engine::SourceError;

const SQL: Dialect = Dialect::MySql;
const NOT_INNODB: &str = "does not use InnoDB, so its rows are visible before their transaction commits; hint: ALTER \
     TABLE .. ENGINE = InnoDB";

/// The queries for the table with exactly this name, and for tables whose name differs in case or contains `outbox`.
/// Each row is a `Candidate`. Partitioning matters only on PostgreSQL.
pub(super) fn tables_sql(schema: Option<&str>, table: &str) -> [String; 2] {
    let schema = schema.map_or("database()".into(), |schema| SQL.literal(schema));
    let name = SQL.literal(table);
    let exact = format!("table_schema = {schema} AND table_name = {name}");
    let similar = format!("lower(table_name) = lower({name}) OR lower(table_name) LIKE '%outbox%'");

    [exact, similar].map(|condition| {
        format!(
            "SELECT table_schema, table_name, coalesce(table_schema = database(), 0) AS is_visible,
               CASE WHEN table_type = 'VIEW' THEN '{NOT_A_TABLE}' WHEN engine <> 'InnoDB' THEN '{NOT_INNODB}' END AS problem,
               0 AS is_partitioned
             FROM information_schema.tables
             WHERE {condition}
             ORDER BY 1, 2"
        )
    })
}

/// The condition for one table's rows in a view of `information_schema`.
fn is_table_sql(schema: &str, table: &str) -> String {
    let schema = SQL.literal(schema);
    let table = SQL.literal(table);
    format!("table_schema = {schema} AND table_name = {table}")
}

/// SQL for a text that changes with the table's definition: its engine, and a checksum of its columns.
pub(super) fn version_sql(schema: &str, table: &str) -> String {
    let is_table = is_table_sql(schema, table);
    format!(
        "(SELECT concat((SELECT engine FROM information_schema.tables WHERE {is_table}), ' ',
            sum(crc32(concat_ws(' ', column_name, column_type, is_nullable, extra))))
          FROM information_schema.columns
          WHERE {is_table})"
    )
}

pub(super) async fn columns_and_indexes(
    connection: &Connection,
    schema: &str,
    table: &str,
) -> Result<(Vec<Column>, Vec<Index>), SourceError> {
    let is_table = is_table_sql(schema, table);
    let columns = connection
        .query(ACTION, columns_sql(&is_table))
        .await?
        .iter()
        .map(column)
        .collect::<Result<_, SourceError>>()?;

    // One row for each column of each index. MySQL has no partial indexes.
    let read_index_columns = format!(
        "SELECT index_name, index_name = 'PRIMARY' AS is_primary, non_unique = 0 AS is_unique, column_name,
           NULL AS index_condition
         FROM information_schema.statistics
         WHERE {is_table}
         ORDER BY index_name, seq_in_index"
    );
    let index_columns = connection.query(ACTION, read_index_columns).await?;
    Ok((columns, indexes(&index_columns)?))
}

/// The CHECK constraints that name this column. They are cut out of `SHOW CREATE TABLE`, because MySQL and MariaDB
/// differ in how `information_schema` shows them. `table` is a quoted name.
pub(super) async fn checks(connection: &Connection, table: &str, column: &str) -> Result<Vec<String>, SourceError> {
    let definition = connection.query_one(ACTION, format!("SHOW CREATE TABLE {table}")).await?.text(1);
    let checks = definition.lines().filter_map(|line| Some(line.split_once(" CHECK (")?.1));
    Ok(checks.filter(|check| check.contains(&SQL.identifier(column))).map(Into::into).collect())
}

/// Selects what [`column()`] reads.
fn columns_sql(is_table: &str) -> String {
    format!(
        "SELECT column_name, column_type, data_type, column_default, character_maximum_length,
           is_nullable = 'YES' AS allows_null,
           extra LIKE '%auto_increment%' AS is_auto_increment,
           (extra LIKE '%DEFAULT_GENERATED%' OR version() LIKE '%MariaDB%') AS is_default_expression
         FROM information_schema.columns
         WHERE {is_table}
         ORDER BY ordinal_position"
    )
}

fn column(row: &Row) -> Result<Column, SourceError> {
    let name = row.text("column_name");
    let type_name = row.text("column_type");
    let data_type = row.text("data_type");
    let nullable = row.flag("allows_null")?;
    let default = row.optional_string("column_default");
    let chars_max = row.optional_int("character_maximum_length")?;
    let is_auto_increment = row.flag("is_auto_increment")?;
    // MariaDB shows every default as an expression. MySQL shows a constant without its quotes.
    let is_default_expression = row.flag("is_default_expression")?;

    // An auto-increment column has no sequence object. It is described as a nameless sequence that counts in order.
    Ok(Column {
        name,
        kind: kind(&type_name, &data_type),
        labels: type_name.strip_prefix("enum(").and_then(|rest| rest.strip_suffix(')')).map(Into::into),
        type_name,
        nullable,
        default: if is_default_expression { default.and_then(|text| constant(&text)) } else { default },
        chars_max: chars_max.and_then(|max| usize::try_from(max).ok()),
        sequence: is_auto_increment.then(|| Sequence { id: 0, name: String::new(), cache: 1, increment: 1 }),
    })
}

/// Classifies a type by its full name, such as `varchar(20)`, and its base name, such as `varchar`.
fn kind(type_name: &str, data_type: &str) -> ColumnKind {
    match data_type {
        _ if type_name == "binary(16)" => ColumnKind::BinaryUuid,
        "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "decimal" => ColumnKind::Integer,
        "bit" => ColumnKind::Boolean,
        "datetime" | "timestamp" => ColumnKind::Timestamp,
        "json" => ColumnKind::Json,
        "uuid" => ColumnKind::Uuid,
        name if name.ends_with("binary") || name.ends_with("blob") => ColumnKind::Binary,
        name if name.ends_with("char") || name.ends_with("text") || name == "enum" => ColumnKind::Text,
        _ => ColumnKind::Other,
    }
}
