//! Stores the history of derived event ids in the log of admin operations, with each entry as JSON in `selection`.
//!
//! Every relay may add to that log, and it outlives the streams. Its primary key lets only one of two concurrent
//! writers add the next entry.

use crate::table::definition::Table;
use crate::table::ids::{Entry, IdHistory, Origin};
use crate::table::mapping::Mapping;
use postbox_db::internal::definition::side_tables::ID_HISTORY;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Dialect, Row};
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use uuid::Uuid;

const ACTION: &str = "identify the database";

/// `identity` is the value in `table_identity`.
pub(super) async fn read(connection: &Connection, table: &Table, identity: String) -> Result<IdHistory, SourceError> {
    let operations = table.side_table("operation");
    let identities = table.side_table("identity");
    let read_entries = format!(
        "SELECT id, selection, (SELECT namespace FROM {identities})
         FROM {operations}
         WHERE stream = '{ID_HISTORY}'
         ORDER BY id"
    );
    let rows = connection.query("read postbox's tables", read_entries).await?;
    // A rebase changes both tables, so they must come from one snapshot.
    let identity = rows.first().map_or(identity, |row| row.text(2));

    let entries: Result<Vec<Entry>, _> = rows.iter().map(|row| serde_json::from_str(&row.text(1))).collect();
    let entries = entries.map_err(|error| {
        refused(format!(
            "the history of event ids is damaged ({error}); hint: restore the rows of {operations} whose stream is \
             '{ID_HISTORY}'"
        ))
    })?;
    Ok(IdHistory::new(identity, entries, rows.last().map_or(Ok(0), |row| row.int(0))?))
}

/// An entry with a new namespace for these tables.
pub(super) fn entry(history: &IdHistory, origin: Origin, tables: BTreeMap<String, Option<i64>>) -> Entry {
    let namespace = Uuid::now_v7().to_string();
    Entry { identity: history.identity.clone(), origin, namespace, tables, replaces_identity: false }
}

/// The statement fails if another entry was added since `history` was read.
pub(super) fn append_sql(table: &Table, history: &IdHistory, entry: &Entry) -> String {
    let json = serde_json::to_string(entry).expect("strings and numbers always serialize");
    format!(
        "INSERT INTO {operations} (stream, id, request, verb, selection, events, who, recorded_at)
         VALUES ('{ID_HISTORY}', {id}, {id}, 'namespace', {json}, 0, 'postbox', {now})",
        operations = table.side_table("operation"),
        id = history.last_number + 1,
        json = table.dialect().literal(&json),
        now = table.dialect().now(),
    )
}

/// The statements with which `postbox rebase` gives these tables a new namespace. They also replace the identity, so
/// that an older release never gives a reused key its old id.
pub(crate) async fn rebase_sql(
    connection: &Connection,
    mapping: &Mapping,
    tables: BTreeMap<String, Option<i64>>,
) -> Result<[String; 2], SourceError> {
    let history = &mapping.known.ids;
    let origin = current_origin(connection, &mapping.table).await?;
    let entry = Entry { replaces_identity: true, ..entry(history, origin, tables) };

    let identity = mapping.table.side_table("identity");
    let replace_identity = format!("UPDATE {identity} SET namespace = '{}'", entry.namespace);
    Ok([append_sql(&mapping.table, history, &entry), replace_identity])
}

pub(super) async fn current_origin(connection: &Connection, table: &Table) -> Result<Origin, SourceError> {
    let dialect = table.dialect();
    let schema = &table.location.schema;
    let now = dialect.now();

    let read_origin = match dialect {
        // A row keeps its `xmin` through freezing and `VACUUM FULL`.
        Dialect::Postgres => format!(
            "SELECT d.oid AS database_id, m.xmin AS load_id, {now} AS seen_at, NULL AS server_id
             FROM pg_database d, {schema}.migration m
             WHERE datname = current_database() AND part = 'table_source' AND version = 1",
            schema = dialect.identifier(schema),
        ),
        // Only MySQL runs `/*!80000 .. */`.
        Dialect::MySql => format!(
            "SELECT table_schema AS database_id, floor(unix_timestamp(create_time)) AS load_id, {now} AS seen_at,
               concat_ws(' ', @@server_id /*!80000 , @@server_uuid */) AS server_id
             FROM information_schema.tables
             WHERE table_schema = {schema} AND table_name = 'table_identity'",
            schema = dialect.literal(schema),
        ),
    };
    let row = connection.query_one(ACTION, read_origin).await?;
    let mut origin = Origin {
        database: row.text("database_id"),
        load: row.text("load_id"),
        seen_at: row.int("seen_at")?,
        server: row.optional_string("server_id"),
        timeline: None,
    };

    if dialect == Dialect::Postgres {
        let read_server = "SELECT system_identifier FROM pg_control_system()";
        let read_timeline = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)";
        origin.server = if_supported(connection, read_server).await?.map(|row| row.text(0));
        origin.timeline = if_supported(connection, read_timeline).await?.map(|row| row.text(0));
    }
    Ok(origin)
}

/// Runs a query that a managed database may forbid or lack.
pub(super) async fn if_supported(connection: &Connection, query: &str) -> Result<Option<Row>, SourceError> {
    match connection.query(ACTION, query.into()).await {
        Ok(mut rows) => Ok(rows.pop()),
        Err(error) if connection.is_closed() => Err(error),
        Err(_) => Ok(None),
    }
}

/// On PostgreSQL, SQL for a number that changes when the side tables are restored. Stored object ids are void then.
pub(crate) fn side_tables_id_sql(table: &Table) -> String {
    format!("to_regclass({})::oid", table.dialect().literal(&table.side_table("identity")))
}
