//! `postbox check` for a table: shows how the table is mapped, which order it guarantees and which index it lacks, and
//! tests the relay's privileges. It changes no row.

use super::backlog;
use crate::admin::Finding;
use crate::db::sql::{ColumnKind, Connection, Dialect, Purpose, join};
use crate::error::refused;
use crate::table::catalog;
use crate::table::definition::Table;
use crate::table::mapping::time_zone::{self, Ambiguity};
use crate::table::mapping::{Guarantee, Known, Mapping, Marker, Progress, library};
use crate::table::polled::checkpoint::Checkpoint;
use crate::table::polled::marking::{self, Rehearsals};
use crate::table::polled::{baseline, pending, positions};
use crate::table::rows::{DEFAULT_ID_HEADER, Detail, Fetcher};
use crate::table::state::{lease, schema};
use postbox_engine::SourceError;
use std::sync::Arc;

pub(super) async fn run(table: &Arc<Table>, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let connection = connect(table, findings).await?;
    // The mapping is worth seeing before anything is installed.
    let installed = match schema::require(&connection, table).await {
        Err(error) if table.is_own => return Err(error),
        installed => installed,
    };
    findings.push(match &installed {
        Ok(installed) if !installed.has_operations => warning(
            "pausing and the history of attempts need version 2 of the side tables",
            "upgrade all relays, then run: postbox migrate".into(),
        ),
        Ok(installed) if !installed.has_baseline => without_baseline(),
        Ok(_) => passed(format!("schema {}: postbox's tables are installed", table.location.schema)),
        Err(error) => failed(error),
    });
    let known = installed.as_ref().map(|installed| installed.known.clone()).unwrap_or_default();
    let Some(mut mapping) = examine(&connection, table, &known, findings).await else { return Ok(()) };
    mapping.has_baseline = installed.as_ref().is_ok_and(|installed| installed.has_baseline);
    let mapping = Arc::new(mapping);
    if !table.is_own {
        findings.extend(library_findings(&mapping));
        findings.extend(describe(&mapping));
        findings.push(order(&mapping));
        findings.extend(mapping.unused_id_warning().map(|(problem, hint)| warning(&problem, hint)));
    }
    if let Some(Ambiguity { problem, hint, .. }) = time_zone::ambiguity(&connection, &mapping).await? {
        findings.push(warning(&problem, hint));
    }
    Fetcher::new(mapping.clone(), Detail::Full, 0).check(&connection).await?;
    match &mapping.progress {
        Progress::Marker(marker) => {
            findings.push(index(&mapping, marker));
            if !table.is_own {
                findings.extend(backlog::of_outbox(&connection, &mapping, marker).await?);
            }
            findings.extend(other_statuses(&connection, &mapping, marker).await?);
            findings.extend(zero_markers(&connection, &mapping, marker).await?);
            marking::rehearse(&connection, &mapping, &[]).await?;
        }
        Progress::Position(sequence) => {
            positions::verify_sequence(&connection, &mapping, sequence, &Checkpoint::parse(None)?).await?;
            findings.extend(position_warnings(&mapping));
            if !mapping.history.has_run() {
                findings.push(backlog::of_new_stream(&connection, &mapping).await?);
            }
        }
    }
    findings.extend(storage(&connection, &mapping).await?);
    if installed.is_ok() {
        for stored in lease::streams(&connection, &mapping).await? {
            stored.verify(&mapping)?;
            baseline::verify(&connection, &mapping, &stored).await?.require_safe()?;
            // A rehearsal fires the table's triggers, so it needs a reason.
            if stored.error.is_some() && stored.live_owner().is_none() {
                Rehearsals::open(&connection, &mapping, &stored.stream, true).await?;
            }
        }
        check_privileges(&connection, &mapping, &[]).await?;
        findings.push(passed("privileges: the relay can read events and record their delivery".into()));
    }
    Ok(())
}

/// Maps a table, or reports each of its problems.
pub(crate) async fn examine(
    connection: &Connection,
    table: &Arc<Table>,
    known: &Known,
    findings: &mut Vec<Finding>,
) -> Option<Mapping> {
    let examined = Box::pin(Mapping::examine(connection, table, known)).await;
    examined.map_err(|problems| findings.extend(problems.0.iter().map(failed))).ok()
}

/// Names the preset with its notes, or proposes one.
fn library_findings(mapping: &Mapping) -> Vec<Finding> {
    if let Some(preset) = mapping.table.preset {
        let notes = preset.notes.iter().map(|note| passed(format!("preset: {}", join(note.split_whitespace(), " "))));
        return [passed(format!("preset {}: maps the table of {}", preset.name, preset.library))]
            .into_iter()
            .chain(notes)
            .collect();
    }
    let Some(preset) = library::unclaimed(&mapping.table, &mapping.description) else { return Vec::new() };
    vec![match preset.refusal() {
        Some(refusal) => {
            let Finding { what, remedy, .. } = failed(&refused(refusal));
            warning(&what, remedy.unwrap_or_default())
        }
        None => warning(
            &format!("the table has the columns of {}, whose consumers may expect other messages", preset.library),
            format!("{}, which can change the event ids; preset = \"none\" keeps this mapping", preset.usage()),
        ),
    }]
}

fn position_warnings(mapping: &Mapping) -> Vec<Finding> {
    let has_default = mapping.key.column.as_ref().is_some_and(|column| column.sequence.is_some());
    let by_hand = (mapping.table.options.sequence.is_some() || !has_default).then(|| {
        warning(
            "sequence is set by hand, so writers may draw a position before the transaction that inserts its row; such a row \
             is sent late, and is missed after 10 minutes",
            "draw each position in the transaction that inserts it, or add a done marker and use type = \"table\"".into(),
        )
    });
    let unindexed = mapping.key_index.is_none().then(|| {
        let statement = format!("{} ON {} ({})", create_index(mapping), mapping.name, mapping.key.sql);
        warning("no index finds the positions, so each poll scans the table", statement)
    });
    by_hand.into_iter().chain(unindexed).collect()
}

/// Connects as a relay would. Through a pooler that a relay would refuse, reports that and continues as a command.
pub(crate) async fn connect(table: &Table, findings: &mut Vec<Finding>) -> Result<Connection, SourceError> {
    let command = table.connect(Purpose::Admin).await?;
    let connection = if command.is_pooled { command } else { table.connect(Purpose::Relay).await? };
    findings.push(server(&connection, table.dialect()).await?);
    findings
        .extend(connection.is_pooled.then(|| failed(&postbox_postgres::internal::pooler::pooler_error("the relay"))));
    Ok(connection)
}

pub(crate) fn passed(what: String) -> Finding {
    Finding { ok: true, what, remedy: None }
}

pub(crate) fn warning(what: &str, remedy: String) -> Finding {
    Finding { ok: true, what: format!("warning: {what}"), remedy: Some(remedy) }
}

pub(crate) fn without_baseline() -> Finding {
    warning(
        "the side tables are out of date: relays notice changes to the table only while they run, and may lack early takeover",
        "run `postbox migrate`, then restart the relays".into(),
    )
}

pub(crate) fn failed(error: &SourceError) -> Finding {
    Finding { ok: false, what: error.problem().into(), remedy: error.hint().map(Into::into) }
}

async fn server(connection: &Connection, dialect: Dialect) -> Result<Finding, SourceError> {
    const ACTION: &str = "read the server's settings";
    if dialect == Dialect::Postgres {
        return Ok(passed(format!(
            "PostgreSQL {}",
            connection.query_one(ACTION, "SHOW server_version".into()).await?.text(0)
        )));
    }
    let sql = "SHOW VARIABLES WHERE variable_name IN ('version', 'read_only', 'log_bin', 'binlog_format')";
    let settings = connection.query(ACTION, sql.into()).await?;
    let setting =
        |name: &str| settings.iter().find(|row| row.text(0) == name).map(|row| row.text(1)).unwrap_or_default();
    let problem = |what: &str, remedy: &str| Finding { ok: false, what: what.into(), remedy: Some(remedy.into()) };
    Ok(match setting("version") {
        _ if setting("read_only") != "OFF" => problem("the server is read-only", "connect to the primary"),
        _ if setting("log_bin") == "ON" && setting("binlog_format") == "STATEMENT" => problem(
            "binlog_format is STATEMENT, which cannot log the relay's READ COMMITTED transactions",
            "set binlog_format to ROW or MIXED",
        ),
        version if version.contains("MariaDB") => passed(format!("MariaDB {version}")),
        version => passed(format!("MySQL {version}")),
    })
}

/// One line for each event field, and one for the columns that are not used.
pub(crate) fn describe_columns(mapping: &Mapping) -> Vec<String> {
    let (fields, options, name) = (&mapping.fields, &mapping.table.options, &mapping.description.name);
    let (id, mut lines) = (mapping.id_field(), Vec::new());
    let header = options.id_header.as_deref().unwrap_or(DEFAULT_ID_HEADER);
    lines.push(match id.kind {
        ColumnKind::Uuid | ColumnKind::BinaryUuid if options.id_header.is_none() => {
            format!("mapping: event_id = {}", id.label)
        }
        ColumnKind::Integer => {
            format!("mapping: event_id = a UUID derived from {}; the header {header} has the original", id.label)
        }
        _ => {
            format!("mapping: event_id = {}, or a UUID derived from it; the header {header} has the original", id.label)
        }
    });
    for (key, field) in fields.all().into_iter().skip(1) {
        let value = match (key, field) {
            (_, Some(field)) => field.label.clone(),
            ("aggregate_id", None) => "the event's id, because the table has no such column".into(),
            ("event_type", None) if fields.destination.is_some() => {
                "the destination, because the table has no such column".into()
            }
            ("aggregate_type" | "event_type", None) => format!("{name:?}, because the table has no such column"),
            _ => continue,
        };
        lines.push(format!("mapping: {key} = {value}"));
    }
    if mapping.table.preset.is_some() {
        return lines;
    }
    let marker = mapping.marker().into_iter().flat_map(|m| m.field.iter().chain(&m.time).chain(&m.exclusions));
    let used =
        fields.all().map(|(_, field)| field).into_iter().chain([Some(&mapping.key), mapping.order.leading.as_ref()]);
    let used: Vec<&str> = used.flatten().chain(marker).map(|field| &*field.label).collect();
    let unused =
        join(mapping.description.columns.iter().map(|column| &*column.name).filter(|name| !used.contains(name)), ", ");
    lines.extend((!unused.is_empty()).then(|| format!("mapping: other columns: {unused}")));
    lines
}

fn describe(mapping: &Mapping) -> Vec<Finding> {
    let (fields, options) = (&mapping.fields, &mapping.table.options);
    let key = if mapping.marker().is_some() { "key" } else { "position" };
    let mut lines = vec![format!("table {}: {key} = {}", mapping.description.label(), mapping.key.label)];
    lines.extend(describe_columns(mapping));
    let one_line = |sql: &str| sql.replace('\n', "");
    match mapping.marker() {
        None => {
            lines.extend(mapping.filter.as_ref().map(|filter| format!("filter: only rows WHERE {}", one_line(filter))));
            lines.push("progress: a checkpoint in postbox's own table; the event store is never written".into());
        }
        Some(Marker { pending, assignments: None, .. }) => {
            lines.push(format!("progress: rows WHERE {} are sent, and then deleted", one_line(pending)))
        }
        Some(Marker { pending, assignments: Some(set), .. }) => {
            lines.push(format!(
                "progress: rows WHERE {} are sent, and then marked with SET {}",
                one_line(pending),
                one_line(set)
            ));
            lines.push(match options.delete_after {
                Some(_) => "retention: published rows are deleted after delete_after".into(),
                None => "retention: off; postbox deletes no rows unless delete_after is set".into(),
            });
        }
    }
    let mut findings: Vec<Finding> = lines.into_iter().map(passed).collect();
    if fields.created_at.is_none() && fields.available_at.is_none() {
        let remedy = format!("set created_at in {}, or alert on the number of pending events", mapping.table.section());
        findings.push(warning("the table has no creation time, so the age of pending events is not measured", remedy));
    }
    findings
}

fn order(mapping: &Mapping) -> Finding {
    let by = &mapping.order.label;
    match mapping.order.guarantee {
        _ if mapping.fields.aggregate_id.is_none() => warning(
            "order: none, because each row is its own aggregate",
            format!("if events must stay in order, set aggregate_id in {}", mapping.table.section()),
        ),
        Guarantee::Serial | Guarantee::Sequence => {
            passed(format!("order: exact per aggregate, by {by}, provided that the writers of an aggregate take turns"))
        }
        Guarantee::Configured => {
            passed(format!("order: by {by}, as configured; exact if that rises with each commit of an aggregate"))
        }
        Guarantee::Approximate => warning(
            &format!("order: approximate, by {by}; events of one aggregate that are written close together can swap"),
            "for an exact order, add an auto-incrementing column (on PostgreSQL with CACHE 1), or set aggregate_seq"
                .into(),
        ),
    }
}

fn index(mapping: &Mapping, marker: &Marker) -> Finding {
    if let Some(index) = pending::pending_index(mapping, marker) {
        return passed(format!("index {}: finds the oldest pending rows", index.name));
    }
    let leading = mapping.order.leading.as_ref().filter(|field| field.column.is_some()).unwrap_or(&mapping.key);
    let name = mapping.dialect.identifier(&format!("{}_postbox_pending", mapping.description.name));
    let table = &mapping.name;
    let create = create_index(mapping);
    let statement = match (mapping.dialect, &marker.field) {
        (Dialect::Postgres, _) => {
            format!("{create} {name} ON {table} ({}) WHERE {}", leading.sql, marker.pending.replace('\n', ""))
        }
        (Dialect::MySql, Some(done)) => format!("{create} {name} ON {table} ({}, {})", done.sql, leading.sql),
        (Dialect::MySql, None) => format!("{create} {name} ON {table} ({})", leading.sql),
    };
    warning("no index finds the pending rows in order, so each poll may scan or sort the table", statement)
}

/// Only PostgreSQL has `CONCURRENTLY`, and not for a partitioned table.
fn create_index(mapping: &Mapping) -> &'static str {
    let is_concurrent = mapping.dialect == Dialect::Postgres && !mapping.description.is_partitioned;
    if is_concurrent { "CREATE INDEX CONCURRENTLY" } else { "CREATE INDEX" }
}

/// Reports rows that a previous relay left in a status such as `processing` or `failed`.
async fn other_statuses(
    connection: &Connection,
    mapping: &Mapping,
    marker: &Marker,
) -> Result<Option<Finding>, SourceError> {
    let (Some(field), Some(published)) = (&marker.field, &marker.published) else { return Ok(None) };
    if !marker.is_status && field.kind != ColumnKind::Integer {
        return Ok(None);
    }
    let sql = format!(
        "SELECT status, count(*) FROM (SELECT {} AS status FROM {} WHERE ({} OR {published}) IS NOT TRUE{} LIMIT 100000) others
         GROUP BY status ORDER BY 2 DESC LIMIT 10",
        mapping.text(Some(field)),
        mapping.name,
        marker.unmarked.as_ref().unwrap_or(&marker.pending),
        mapping.and_filter(),
    );
    let rows = connection.query("count the rows by status", sql).await?;
    let counts = join(
        rows.iter().map(|row| format!("{} ({})", row.optional_text(0).unwrap_or("NULL".into()), row.int(1))),
        ", ",
    );
    Ok((!rows.is_empty()).then(|| {
        let what = format!(
            "rows with another {} are neither pending nor published, and will not be sent: {counts}",
            field.label
        );
        warning(&what, "only if they must still be sent, add their values to pending_values in [source.table]".into())
    }))
}

/// Reports rows whose writer has left a zero time in the marker instead of NULL.
async fn zero_markers(
    connection: &Connection,
    mapping: &Mapping,
    marker: &Marker,
) -> Result<Option<Finding>, SourceError> {
    let (Some(is_zero), Some(field), false) = (mapping.has_zero_marker(), &marker.field, mapping.table.is_own) else {
        return Ok(None);
    };
    let sql = format!("SELECT 1 FROM {} WHERE {is_zero} AND ({}) IS NOT TRUE LIMIT 1", mapping.name, marker.pending);
    let pending = format!("{} IS NULL OR {is_zero}", field.sql);
    Ok(connection.query("look for zero times", sql).await?.first().map(|_| {
        let what = format!(
            "rows with a zero time in {}, such as 0001-01-01, count as published and are not sent",
            field.label
        );
        warning(&what, format!("to send them, set pending = {pending:?} in [source.table]"))
    }))
}

/// Reports what PostgreSQL itself may lose, and a sequence whose reset the relay could overlook.
async fn storage(connection: &Connection, mapping: &Mapping) -> Result<Vec<Finding>, SourceError> {
    if mapping.dialect != Dialect::Postgres {
        return Ok(Vec::new());
    }
    let sequence = mapping.key_sequence().map_or(0, |sequence| sequence.id);
    let sql = format!(
        "{} SELECT oid::regclass, relkind, relpersistence FROM pg_class WHERE oid IN (SELECT id FROM members UNION SELECT {sequence})
           AND CASE relkind WHEN 'S' THEN NOT has_sequence_privilege(oid, 'SELECT') ELSE relkind = 'r' AND relpersistence <> 'p' END",
        catalog::members_sql(&mapping.dialect.literal(&mapping.name))
    );
    let finding = |name: String, is_sequence| match is_sequence {
        true => warning(
            &format!("the relay may not read the sequence {name}, so it can overlook a reset"),
            format!("GRANT SELECT ON SEQUENCE {name} to the relay's role"),
        ),
        false => warning(
            &format!("a crash of the server empties the unlogged table {name}"),
            format!("ALTER TABLE {name} SET LOGGED"),
        ),
    };
    Ok(connection
        .query("read the table's storage", sql)
        .await?
        .iter()
        .map(|row| finding(row.text(0), row.text(1) == "S"))
        .collect())
}

/// Runs each kind of write on no rows. The relay also inserts into and updates `other_tables`.
pub(crate) async fn check_privileges(
    connection: &Connection,
    mapping: &Mapping,
    other_tables: &[String],
) -> Result<(), SourceError> {
    let mut statements = Vec::new();
    for name in &schema::TABLES[1..] {
        let table = mapping.table.side_table(name);
        statements.push(format!("INSERT INTO {table} SELECT * FROM {table} WHERE false"));
        if *name != "operation" {
            statements.push(format!("UPDATE {table} SET stream = stream WHERE false; DELETE FROM {table} WHERE false"));
        }
    }
    for table in other_tables {
        statements.push(format!("INSERT INTO {table} SELECT * FROM {table} WHERE false"));
        statements.push(format!("UPDATE {table} SET stream = stream WHERE false"));
    }
    if mapping.table.options.delete_after.is_some() {
        statements.push(format!("DELETE FROM {} WHERE false", mapping.name));
    }
    connection.batch("test the relay's privileges", statements).await.map(drop)
}
