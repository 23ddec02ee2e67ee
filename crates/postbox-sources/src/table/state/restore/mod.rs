//! Notices that the database is a restored backup, a clone or a promoted standby. Such a *copy* hands out keys that the
//! original has used since, and its side tables know nothing of that. Consumers would drop the new rows as duplicates.
//!
//! So before a relay takes its lease, it *adopts* the copy: the rows above a boundary get a new namespace for their
//! derived ids. That needs no consent, because the inherited rows keep their ids. `boundary` finds the last of those, by
//! the best `evidence` that the server has.

mod boundary;
mod evidence;

pub(crate) use boundary::last_loaded_id;

use super::lease::{self, Stored};
use super::{id_history, schema};
use crate::table::definition::Table;
use crate::table::ids::{Entry, IdHistory};
use crate::table::mapping::Mapping;
use evidence::Evidence;
use postbox_db::internal::sql::{ColumnKind, Connection};
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::sync::Arc;

const ACTION: &str = "check for a restore";

/// Reads the highest key of a table that a stream has seen, from the state that its kind of source stores.
pub(in crate::table) type HighestKey = fn(&Stored, &Mapping) -> Option<i64>;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Adopter<'a> {
    /// The relay that is about to take this stream's lease.
    Relay(&'a str),
    /// `postbox rebase`. A restored disk snapshot looks like a restart of the server, so that counts as a copy too.
    Operator,
}

/// Records which database this is, unless that is known, so that even a dump from before the first relay is noticed.
pub(crate) async fn record_origin(connection: &Connection, table: &Table) -> Result<(), SourceError> {
    // Damaged side tables are for `check` and the relay to report.
    let Ok(installed) = schema::read(connection, table).await else { return Ok(()) };
    let history = &installed.known.ids;
    if history.origins().next().is_some() {
        return Ok(());
    }

    let origin = id_history::current_origin(connection, table).await?;
    append(connection, table, history, &id_history::entry(history, origin, BTreeMap::new()), None).await
}

/// Adopts the database if it is a copy. If this returns true, `source` is stale. Another process may have added an
/// entry first, so a relay maps its table again and repeats the call.
pub(in crate::table) async fn adopt(
    connection: &Connection,
    source: &Arc<Mapping>,
    highest_key: HighestKey,
    adopter: Adopter<'_>,
) -> Result<bool, SourceError> {
    let history = &source.known.ids;
    if source.table.wal.is_none() && !has_numbered_ids(source) {
        return Ok(false);
    }
    if history.origins().next().is_none() {
        return record_origin(connection, &source.table).await.map(|()| false);
    }

    let origin = id_history::current_origin(connection, &source.table).await?;
    if adopter != Adopter::Operator && !history.origins().any(|earlier| origin.is_copy_of(earlier)) {
        return Ok(false);
    }

    let (tables, streams) = tables_and_streams(connection, source).await?;
    let mut boundaries = BTreeMap::new();
    for table in &tables {
        let name = table.description.label();
        let Some(earlier) = history.origin_of(&name) else { continue };
        let is_copy = origin.is_copy_of(earlier);
        if !has_numbered_ids(table) || (!is_copy && adopter != Adopter::Operator) {
            continue;
        }

        let evidence = Evidence::read(connection, table, &stream_list(source, &streams), earlier, &origin).await?;
        if is_copy || evidence.has_restarted() {
            let passed = streams.iter().filter_map(|stored| highest_key(stored, table)).max();
            boundaries.insert(name, boundary::find(connection, table, passed, &evidence).await?);
        }
    }
    if boundaries.is_empty() {
        return Ok(false);
    }

    let entry = id_history::entry(history, origin, boundaries);
    append(connection, &source.table, history, &entry, Some(fence_sql(source, &streams, adopter))).await?;
    Ok(true)
}

fn has_numbered_ids(table: &Mapping) -> bool {
    table.id_field().kind == ColumnKind::Integer
}

/// The application's tables, and all streams that read them.
async fn tables_and_streams(
    connection: &Connection,
    source: &Arc<Mapping>,
) -> Result<(Vec<Arc<Mapping>>, Vec<Stored>), SourceError> {
    let Some(wal) = &source.table.wal else {
        // No stream has the empty name.
        let streams = lease::other_streams(connection, source, "").await?;
        return Ok((vec![source.clone()], streams));
    };

    let mut tables = Vec::new();
    for table in wal.tables() {
        tables.push(Arc::new(Box::pin(Mapping::load(connection, &table, &source.known)).await?));
    }
    Ok((tables, lease::streams(connection, source).await?))
}

/// An empty name is added, because `IN ()` is a syntax error.
fn stream_list(mapping: &Mapping, streams: &[Stored]) -> String {
    mapping.dialect.literals(streams.iter().map(|stored| stored.stream.as_str()).chain([""]))
}

/// Ends the lease terms that still use the former namespace. Maintenance such as `OPTIMIZE TABLE` can look like a
/// restore without interrupting them.
fn fence_sql(source: &Mapping, streams: &[Stored], adopter: Adopter<'_>) -> String {
    let others =
        streams.iter().filter(|stored| stored.remaining.is_some() && adopter != Adopter::Relay(&stored.stream));
    format!(
        "UPDATE {leases}
         SET epoch = epoch + 1
         WHERE stream IN {others}",
        leases = source.table.side_table("lease"),
        others = source.dialect.literals(others.map(|stored| stored.stream.as_str()).chain([""])),
    )
}

/// Changes nothing if another process has added an entry first.
async fn append(
    connection: &Connection,
    table: &Table,
    history: &IdHistory,
    entry: &Entry,
    fence: Option<String>,
) -> Result<(), SourceError> {
    let mut statements = Vec::from_iter(fence);
    statements.push(id_history::append_sql(table, history, entry));

    if let Err(error) = connection.transaction("record the namespace of event ids", statements).await {
        let stored = id_history::read(connection, table, history.identity.clone()).await;
        let has_lost_race = stored.is_ok_and(|stored| stored.last_number > history.last_number);
        return if has_lost_race { Ok(()) } else { Err(error) };
    }

    for (name, boundary) in &entry.tables {
        tracing::warn!(
            table = %name,
            last_inherited_id = *boundary,
            "the database was restored, copied or promoted, so new rows get event ids that the original never used"
        );
    }
    Ok(())
}
