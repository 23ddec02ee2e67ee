//! `postbox check` for a polled table: shows how the table is mapped, looks for rows that would not be sent, and tests the
//! stored streams and the relay's privileges. It changes no row.
//!
//! The side tables are postbox's own tables beside the source table; see `table::state`. A marker is the SQL that tells
//! an outbox's pending rows from published ones. A baseline is what a stream has stored about the table, to notice
//! changes that could lose events. A rehearsal marks rows as published in a transaction that is rolled back.

use super::describe;
use crate::admin::Finding;
use crate::table::admin::backlog;
use crate::table::admin::check::{
    check_payloads, check_privileges, check_time_zone, connect, examine, failed, passed, warning,
};
use crate::table::catalog;
use crate::table::definition::Table;
use crate::table::mapping::{Mapping, Marker, Progress};
use crate::table::polled::checkpoint::Checkpoint;
use crate::table::polled::marking::Rehearsals;
use crate::table::polled::{baseline, positions};
use crate::table::rows::{Detail, Fetcher};
use crate::table::state::schema::{self, Installed};
use crate::table::state::{lease, rehearsal};
use postbox_db::internal::sql::{ColumnKind, Connection, Dialect, join};
use postbox_engine::SourceError;
use std::sync::Arc;

pub(super) async fn run(table: &Arc<Table>, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let connection = connect(table, findings).await?;

    let installed = schema::read(&connection, table).await;
    let known = installed.as_ref().map(|installed| installed.known.clone()).unwrap_or_default();
    let is_current = match installed.and_then(Installed::require_current) {
        Ok(_) => {
            findings.push(passed(format!("schema {}: postbox's tables are installed", table.location.schema)));
            true
        }
        // postbox's own outbox is migrated together with the side tables, so there is nothing more to check.
        Err(error) if table.is_own => return Err(error),
        // The mapping is worth seeing before the migration.
        Err(error) => {
            findings.push(failed(&error));
            false
        }
    };

    let Some(mapping) = examine(&connection, table, &known, findings).await else { return Ok(()) };
    let mapping = Arc::new(mapping);
    if !table.is_own {
        findings.extend(describe::mapping(&mapping));
    }
    findings.extend(check_time_zone(&connection, &mapping).await?);

    // This selects every mapped column from no rows, so the size limit of 0 does not matter.
    Fetcher::new(mapping.clone(), Detail::Full, 0).check(&connection).await?;
    findings.extend(check_payloads(&connection, &mapping).await?);
    match &mapping.progress {
        Progress::Marker(marker) => {
            findings.push(describe::pending_index(&mapping, marker));
            findings.extend(describe::due_index(&mapping));
            if !table.is_own {
                findings.extend(backlog::of_outbox(&connection, &mapping, marker).await?);
            }
            findings.extend(other_statuses(&connection, &mapping, marker).await?);
            findings.extend(zero_markers(&connection, &mapping, marker).await?);
            // Without keys, a rehearsal tests only the statements and the privileges.
            rehearsal::rehearse(&connection, &mapping, &[]).await?;
        }
        Progress::Position(sequence) => {
            // With the checkpoint of a new stream, this tests only that the sequence exists and hands out positions in
            // order.
            positions::verify_sequence(&connection, &mapping, sequence, &Checkpoint::parse(None)?).await?;
            findings.extend(describe::position_warnings(&mapping));
            if !mapping.history.has_run() {
                findings.push(backlog::of_new_stream(&connection, &mapping).await?);
            }
        }
    }
    findings.extend(storage(&connection, &mapping).await?);

    if is_current {
        verify_streams(&connection, &mapping).await?;
        check_privileges(&connection, &mapping, &[]).await?;
        findings.push(passed("privileges: the relay can read events and record their delivery".into()));
    }
    Ok(())
}

/// Fails if a relay would refuse to continue one of the stored streams.
async fn verify_streams(connection: &Connection, mapping: &Arc<Mapping>) -> Result<(), SourceError> {
    for stored in lease::streams(connection, mapping).await? {
        stored.verify(mapping)?;
        baseline::verify(connection, mapping, &stored).await?.require_safe()?;

        // A rehearsal fires the table's triggers, so it runs only for a stream that has stopped with an error. `open`
        // rehearses a sample of rows, and fails if marking has no effect. Its `true` makes it skip locked rows.
        let has_stopped_with_error = stored.error.is_some() && stored.live_owner().is_none();
        if has_stopped_with_error {
            Rehearsals::open(connection, mapping, &stored.stream, true).await?;
        }
    }
    Ok(())
}

/// Reports rows that a previous relay left in a status such as `processing` or `failed`.
async fn other_statuses(
    connection: &Connection,
    mapping: &Mapping,
    marker: &Marker,
) -> Result<Option<Finding>, SourceError> {
    let Some(field) = &marker.field else { return Ok(None) };
    let Some(is_published) = &marker.published else { return Ok(None) };
    // Only a status or an integer flag can have a third value.
    if !marker.is_status && field.kind != ColumnKind::Integer {
        return Ok(None);
    }

    let count_by_status = format!(
        "SELECT status, count(*)
         FROM (
           SELECT {status} AS status
           FROM {table}
           WHERE ({is_unmarked} OR {is_published}) IS NOT TRUE{and_filter}
           LIMIT 100000
         ) others
         GROUP BY status
         ORDER BY 2 DESC
         LIMIT 10",
        status = mapping.text(Some(field)),
        table = mapping.name,
        is_unmarked = marker.unmarked.as_ref().unwrap_or(&marker.pending),
        and_filter = mapping.and_filter(),
    );
    let mut counts = Vec::new();
    for row in connection.query("count the rows by status", count_by_status).await? {
        let status = row.optional_text(0).unwrap_or("NULL".into());
        let count = row.int(1)?;
        counts.push(format!("{status} ({count})"));
    }
    if counts.is_empty() {
        return Ok(None);
    }

    let column = &field.label;
    let counts = join(counts, ", ");
    Ok(Some(warning(
        &format!("rows with another {column} are neither pending nor published, and will not be sent: {counts}"),
        "only if they must still be sent, add their values to pending_values in [source.table]".into(),
    )))
}

/// Reports rows whose writer has left a zero time in the marker instead of NULL.
async fn zero_markers(
    connection: &Connection,
    mapping: &Mapping,
    marker: &Marker,
) -> Result<Option<Finding>, SourceError> {
    if mapping.table.is_own {
        return Ok(None);
    }
    let Some(is_zero) = mapping.has_zero_marker() else { return Ok(None) };
    let Some(field) = &marker.field else { return Ok(None) };

    let find_one = format!(
        "SELECT 1
         FROM {table}
         WHERE {is_zero} AND ({is_pending}) IS NOT TRUE
         LIMIT 1",
        table = mapping.name,
        is_pending = marker.pending,
    );
    if connection.query("look for zero times", find_one).await?.is_empty() {
        return Ok(None);
    }

    let column = &field.label;
    let pending = format!("{marker} IS NULL OR {is_zero}", marker = field.sql);
    Ok(Some(warning(
        &format!("rows with a zero time in {column}, such as 0001-01-01, count as published and are not sent"),
        format!("to send them, set pending = {pending:?} in [source.table]"),
    )))
}

/// Reports what PostgreSQL itself may lose, and a sequence whose reset the relay could overlook.
async fn storage(connection: &Connection, mapping: &Mapping) -> Result<Vec<Finding>, SourceError> {
    if mapping.dialect != Dialect::Postgres {
        return Ok(Vec::new());
    }

    // `members` lists the table with its partitions and children. The query finds those that are not logged, and the
    // key's sequence (`relkind` S) if the relay may not read it. The id 0 stands for no sequence, and matches nothing.
    let with_members = catalog::members_sql(&mapping.dialect.literal(&mapping.name));
    let sequence = mapping.key_sequence().map_or(0, |sequence| sequence.id);
    let find_unsafe_relations = format!(
        "{with_members}
         SELECT oid::regclass, relkind, relpersistence
         FROM pg_class
         WHERE oid IN (SELECT id FROM members UNION SELECT {sequence})
           AND CASE relkind
             WHEN 'S' THEN NOT has_sequence_privilege(oid, 'SELECT')
             ELSE relkind = 'r' AND relpersistence <> 'p'
           END"
    );

    let mut findings = Vec::new();
    for row in connection.query("read the table's storage", find_unsafe_relations).await? {
        let name = row.text(0);
        let is_sequence = row.text(1) == "S";
        findings.push(if is_sequence {
            warning(
                &format!("the relay may not read the sequence {name}, so it can overlook a reset"),
                format!("GRANT SELECT ON SEQUENCE {name} to the relay's role"),
            )
        } else {
            warning(
                &format!("a crash of the server empties the unlogged table {name}"),
                format!("ALTER TABLE {name} SET LOGGED"),
            )
        });
    }
    Ok(findings)
}
