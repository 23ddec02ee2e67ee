//! The steps of `postbox check` that both backends use: connecting, mapping a table, and testing the relay's privileges.
//! None of them changes a row.
//!
//! The backends are those for a polled table and for the WAL. The side tables are postbox's own tables beside the
//! source table, in which `table::state` keeps leases, held events and the log of admin operations.

use crate::admin::Finding;
use crate::table::definition::Table;
use crate::table::mapping::time_zone::{self, Ambiguity};
use crate::table::mapping::{Known, Mapping, large_objects};
use crate::table::rows::DEFAULT_ID_HEADER;
use crate::table::state::schema;
use postbox_db::internal::sql::{ColumnKind, Connection, Dialect, Purpose, join};
use postbox_engine::SourceError;
use postbox_postgres::internal::pooler::OWN_SESSION_HINT;
use std::sync::Arc;

const SETTINGS_ACTION: &str = "read the server's settings";

pub(crate) fn passed(what: String) -> Finding {
    Finding::passed(what)
}

pub(crate) fn warning(what: &str, remedy: String) -> Finding {
    Finding::warning(what.into()).with_remedy(remedy)
}

pub(crate) fn failed(error: &SourceError) -> Finding {
    Finding { remedy: error.hint().map(Into::into), ..Finding::failed(error.problem().into()) }
}

/// Connects as a relay would, and adds a finding about the server.
pub(crate) async fn connect(table: &Table, findings: &mut Vec<Finding>) -> Result<Connection, SourceError> {
    let connection = table.connect(Purpose::Relay).await?;

    let server = match table.dialect() {
        Dialect::Postgres => postgres_server(&connection).await?,
        Dialect::MySql => mysql_server(&connection).await?,
    };
    findings.push(server);

    if connection.is_shared {
        let what = "pooler: the URL leads to a pooler or another proxy, which works. With a server session of its own, a \
                    standby would replace a crashed relay before its lease expires";
        findings.push(Finding { remedy: Some(format!("optional: {OWN_SESSION_HINT}")), ..passed(what.into()) });
    }
    Ok(connection)
}

async fn postgres_server(connection: &Connection) -> Result<Finding, SourceError> {
    let version = connection.query_one(SETTINGS_ACTION, "SHOW server_version".into()).await?.text(0);
    Ok(passed(format!("PostgreSQL {version}")))
}

/// Reports the version, or a setting with which a relay cannot work.
async fn mysql_server(connection: &Connection) -> Result<Finding, SourceError> {
    let show_settings = "SHOW VARIABLES WHERE variable_name IN ('version', 'read_only', 'log_bin', 'binlog_format')";
    let rows = connection.query(SETTINGS_ACTION, show_settings.into()).await?;
    let setting = |name: &str| rows.iter().find(|row| row.text(0) == name).map(|row| row.text(1)).unwrap_or_default();

    let problem = |what: &str, remedy: &str| Finding::failed(what.into()).with_remedy(remedy.into());
    if setting("read_only") != "OFF" {
        return Ok(problem("the server is read-only", "connect to the primary"));
    }
    if setting("log_bin") == "ON" && setting("binlog_format") == "STATEMENT" {
        return Ok(problem(
            "binlog_format is STATEMENT, which cannot log the relay's READ COMMITTED transactions",
            "set binlog_format to ROW or MIXED",
        ));
    }

    let version = setting("version");
    let server = if version.contains("MariaDB") { format!("MariaDB {version}") } else { format!("MySQL {version}") };
    Ok(passed(server))
}

/// Maps a table, or reports each of its problems. `known` is what the side tables have stored about earlier mappings.
pub(crate) async fn examine(
    connection: &Connection,
    table: &Arc<Table>,
    known: &Known,
    findings: &mut Vec<Finding>,
) -> Option<Mapping> {
    match Box::pin(Mapping::examine(connection, table, known)).await {
        Ok(mapping) => Some(mapping),
        Err(problems) => {
            findings.extend(problems.0.iter().map(failed));
            None
        }
    }
}

/// Warns if the zone of the table's timestamps is in doubt.
pub(crate) async fn check_time_zone(
    connection: &Connection,
    mapping: &Mapping,
) -> Result<Option<Finding>, SourceError> {
    let ambiguity = time_zone::ambiguity(connection, mapping).await?;
    Ok(ambiguity.map(|Ambiguity { problem, hint, .. }| warning(&problem, hint)))
}

/// Warns if the payloads are only the ids of large objects.
pub(crate) async fn check_payloads(connection: &Connection, mapping: &Mapping) -> Result<Option<Finding>, SourceError> {
    Ok(large_objects::check(connection, mapping).await?.map(|(problem, hint)| warning(&problem, hint)))
}

/// One line for each event field, and one for the columns that are not used.
pub(crate) fn describe_columns(mapping: &Mapping) -> Vec<String> {
    let fields = &mapping.fields;
    let table_name = &mapping.description.name;

    let mut lines = vec![describe_id(mapping)];
    // The first field is the id.
    for (key, field) in fields.all().into_iter().skip(1) {
        let value = match (key, field) {
            (_, Some(field)) => field.label.clone(),
            ("aggregate_id", None) => "the event's id, because the table has no such column".into(),
            ("event_type", None) if fields.destination.is_some() => {
                "the destination, because the table has no such column".into()
            }
            ("aggregate_type" | "event_type", None) => format!("{table_name:?}, because the table has no such column"),
            _ => continue,
        };
        lines.push(format!("mapping: {key} = {value}"));
    }

    if mapping.table.preset.is_none() {
        let unused = unused_columns(mapping);
        if !unused.is_empty() {
            lines.push(format!("mapping: other columns: {unused}"));
        }
    }
    lines
}

fn describe_id(mapping: &Mapping) -> String {
    let id = mapping.id_field();
    let label = &id.label;
    let configured_header = mapping.table.options.id_header.as_deref();
    let header = configured_header.unwrap_or(DEFAULT_ID_HEADER);

    match id.kind {
        ColumnKind::Uuid | ColumnKind::BinaryUuid if configured_header.is_none() => {
            format!("mapping: event_id = {label}")
        }
        ColumnKind::Integer => {
            format!("mapping: event_id = a UUID derived from {label}; the header {header} has the original")
        }
        _ => format!("mapping: event_id = {label}, or a UUID derived from it; the header {header} has the original"),
    }
}

/// The names of the columns that are no event field, key, sort key or part of the marker, separated by commas.
fn unused_columns(mapping: &Mapping) -> String {
    let mut used = vec![&mapping.key];
    used.extend(mapping.fields.all().into_iter().filter_map(|(_, field)| field));
    used.extend(&mapping.order.leading);
    if let Some(marker) = mapping.marker() {
        used.extend(&marker.field);
        used.extend(&marker.time);
        used.extend(&marker.exclusions);
    }

    let is_used = |name: &str| used.iter().any(|field| field.label == name);
    let names = mapping.description.columns.iter().map(|column| &*column.name);
    join(names.filter(|name| !is_used(name)), ", ")
}

/// Runs each kind of write on no rows. `other_tables` are further tables of postbox's that the relay inserts into and
/// updates, as quoted names.
pub(crate) async fn check_privileges(
    connection: &Connection,
    mapping: &Mapping,
    other_tables: &[String],
) -> Result<(), SourceError> {
    let insert_nothing = |table: &str| format!("INSERT INTO {table} SELECT * FROM {table} WHERE false");
    let mut statements = Vec::new();

    // A relay only reads the first table, `identity`, and only appends to the log of operations.
    for name in &schema::TABLES[1..] {
        let table = mapping.table.side_table(name);
        statements.push(insert_nothing(&table));
        if *name != "operation" {
            statements.push(format!("UPDATE {table} SET stream = stream WHERE false; DELETE FROM {table} WHERE false"));
        }
    }
    for table in other_tables {
        statements.push(insert_nothing(table));
        statements.push(format!("UPDATE {table} SET stream = stream WHERE false"));
    }
    if mapping.table.options.delete_after.is_some() {
        statements.push(format!("DELETE FROM {table} WHERE false", table = mapping.name));
    }

    connection.batch("test the relay's privileges", statements).await.map(drop)
}
