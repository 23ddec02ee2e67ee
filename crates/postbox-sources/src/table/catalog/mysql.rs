//! The catalog queries for MySQL and MariaDB.

use super::{ACTION, Column, Index, NOT_A_TABLE, Sequence, constant, indexes};
use crate::db::sql::{ColumnKind, Connection, Dialect, Row};
use postbox_engine::SourceError;

const SQL: Dialect = Dialect::MySql;
const NOT_INNODB: &str = "does not use InnoDB, so its rows are visible before their transaction commits; hint: ALTER \
     TABLE .. ENGINE = InnoDB";

/// The queries for the table with exactly this name, and for tables with a similar name.
pub(super) fn tables_sql(schema: Option<&str>, table: &str) -> [String; 2] {
    let (schema, name) = (schema.map_or("database()".into(), |schema| SQL.literal(schema)), SQL.literal(table));
    let similar = format!("lower(table_name) = lower({name}) OR lower(table_name) LIKE '%outbox%'");
    [format!("table_schema = {schema} AND table_name = {name}"), similar].map(|condition| {
        format!(
            "SELECT table_schema, table_name, coalesce(table_schema = database(), 0),
               CASE WHEN table_type = 'VIEW' THEN '{NOT_A_TABLE}' WHEN engine <> 'InnoDB' THEN '{NOT_INNODB}' END, 0
             FROM information_schema.tables WHERE {condition} ORDER BY 1, 2"
        )
    })
}

pub(super) fn version_sql(schema: &str, table: &str) -> String {
    let table = format!("table_schema = {} AND table_name = {}", SQL.literal(schema), SQL.literal(table));
    format!(
        "(SELECT concat((SELECT engine FROM information_schema.tables WHERE {table}), ' ',
           sum(crc32(concat_ws(' ', column_name, column_type, is_nullable, extra))))
         FROM information_schema.columns WHERE {table})"
    )
}

pub(super) async fn columns_and_indexes(
    connection: &Connection,
    schema: &str,
    table: &str,
) -> Result<(Vec<Column>, Vec<Index>), SourceError> {
    let table = format!("table_schema = {} AND table_name = {}", SQL.literal(schema), SQL.literal(table));
    let columns = format!(
        "SELECT column_name, column_type, data_type, is_nullable = 'YES', column_default, character_maximum_length,
           extra LIKE '%auto_increment%', extra LIKE '%DEFAULT_GENERATED%' OR version() LIKE '%MariaDB%'
         FROM information_schema.columns WHERE {table} ORDER BY ordinal_position"
    );
    let index_columns = format!(
        "SELECT index_name, index_name = 'PRIMARY', non_unique = 0, column_name, NULL
         FROM information_schema.statistics WHERE {table} ORDER BY index_name, seq_in_index"
    );
    let columns = connection.query(ACTION, columns).await?.iter().map(column).collect();
    Ok((columns, indexes(&connection.query(ACTION, index_columns).await?)))
}

/// The CHECK constraints that name this column. The servers differ in how `information_schema` shows them.
pub(super) async fn checks(connection: &Connection, table: &str, column: &str) -> Result<Vec<String>, SourceError> {
    let definition = connection.query_one(ACTION, format!("SHOW CREATE TABLE {table}")).await?.text(1);
    let checks = definition.lines().filter_map(|line| Some(line.split_once(" CHECK (")?.1));
    Ok(checks.filter(|check| check.contains(&SQL.identifier(column))).map(Into::into).collect())
}

fn column(row: &Row) -> Column {
    let type_name = row.text(1);
    let kind = match &*row.text(2) {
        _ if type_name == "binary(16)" => ColumnKind::BinaryUuid,
        "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "decimal" => ColumnKind::Integer,
        "bit" => ColumnKind::Boolean,
        "datetime" | "timestamp" => ColumnKind::Timestamp,
        "json" => ColumnKind::Json,
        "uuid" => ColumnKind::Uuid,
        name if name.ends_with("binary") || name.ends_with("blob") => ColumnKind::Binary,
        name if name.ends_with("char") || name.ends_with("text") || name == "enum" => ColumnKind::Text,
        _ => ColumnKind::Other,
    };
    // MariaDB shows every default as an expression. MySQL shows a constant without its quotes.
    let is_expression = row.flag(7);
    Column {
        name: row.text(0),
        labels: type_name.strip_prefix("enum(").and_then(|rest| rest.strip_suffix(')')).map(Into::into),
        type_name,
        kind,
        nullable: row.flag(3),
        default: row.optional_string(4).and_then(|text| if is_expression { constant(&text) } else { Some(text) }),
        chars_max: row.optional_int(5).and_then(|max| usize::try_from(max).ok()),
        sequence: row.flag(6).then(|| Sequence { id: 0, name: String::new(), cache: 1, increment: 1 }),
    }
}
