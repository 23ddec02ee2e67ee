//! Lists the pending rows of an outbox table.
//!
//! Every list starts at the oldest pending row and takes no locks. There is no watermark for a late commit to fall
//! behind, so a committed row cannot be missed while it is pending.

use super::{Unrecorded, marking};
use crate::db::sql::{Connection, Dialect, Row};
use crate::error::refused;
use crate::table::catalog::Index;
use crate::table::mapping::{Guarantee, Mapping, Marker};
use crate::table::state::held;
use postbox_engine::SourceError;
use std::collections::HashSet;

/// Keeps the text of the query the same between polls, so that its plan can be used again.
const LIMIT_STEP: usize = 256;
const LIST_ACTION: &str = "list the pending rows";

/// The keys of the pending rows that are neither held nor already read, in delivery order.
pub(super) async fn list_new(
    connection: &Connection,
    mapping: &Mapping,
    stream: &str,
    unrecorded: &Unrecorded,
    limit: usize,
) -> Result<Vec<String>, SourceError> {
    // Taken before the query starts. A row that is recorded while it runs is still pending in its snapshot.
    let (marked, pages) = (unrecorded.take_last_marked(), unrecorded.through(u64::MAX));
    let read: HashSet<&str> = pages.iter().flat_map(|page| page.iter()).map(|row| &*row.key).collect();
    let limit = limit + (read.len() + 1).next_multiple_of(LIMIT_STEP);
    let mut keys = list(connection, mapping, stream, limit).await?;
    keys.retain(|key| !read.contains(&**key));
    // Either someone made the row pending again, or marking it had no effect.
    if let Some(marked) = marked.filter(|marked| keys.contains(marked))
        && let Some(key) = marking::rehearse(connection, mapping, &[marked]).await?.first()
    {
        return Err(marking::no_effect(mapping, key));
    }
    Ok(keys)
}

/// The keys of the oldest pending rows that are not held. For each aggregate, they are a prefix of its pending rows.
/// Empty for an event store.
pub(crate) async fn list(
    connection: &Connection,
    mapping: &Mapping,
    stream: &str,
    limit: usize,
) -> Result<Vec<String>, SourceError> {
    let Some(marker) = mapping.marker() else { return Ok(Vec::new()) };
    let rows = unheld_rows(mapping, marker, stream);
    let oldest = format!("{rows} ORDER BY {} LIMIT {limit}", mapping.order.oldest_first);
    let key = format!("{} AS postbox_key", mapping.key_text());
    let (Guarantee::Sequence, Some(seq)) = (mapping.order.guarantee, &mapping.fields.aggregate_seq) else {
        return poll(connection, mapping, format!("SELECT {key} FROM {oldest}")).await;
    };
    let exact = |field: &Option<_>| field.as_ref().map(|field| mapping.dialect.exact(&mapping.text(Some(field))));
    let columns = format!(
        "{key}, {} AS postbox_seq, coalesce({}, '') AS postbox_type, {} AS postbox_id",
        seq.sql,
        exact(&mapping.fields.aggregate_type).unwrap_or("''".into()),
        exact(&mapping.fields.aggregate_id).unwrap_or("NULL".into()),
    );
    let numbered = format!(
        "SELECT {columns}, row_number() OVER (ORDER BY {}) AS postbox_age FROM {oldest}",
        mapping.order.oldest_first
    );
    let sorted = "ORDER BY postbox_seq, postbox_age";
    let keys = poll(connection, mapping, format!("SELECT postbox_key FROM ({numbered}) oldest {sorted}")).await?;
    if keys.len() < limit {
        return Ok(keys);
    }
    // The list was cut, and an event that is missing from it may precede a listed one. Add those predecessors.
    // PostgreSQL's statistics often show no pending rows, and it would then choose a quadratic join.
    let plan = if mapping.dialect == Dialect::Postgres { "SET LOCAL enable_nestloop = off; " } else { "" };
    let sql = format!(
        "{plan}WITH postbox_oldest AS ({numbered})
         SELECT postbox_key FROM (SELECT postbox_key, min(postbox_seq) AS postbox_seq, min(postbox_age) AS postbox_age FROM (
           SELECT postbox_key, postbox_seq, postbox_age FROM postbox_oldest
           UNION ALL
           SELECT p.postbox_key, p.postbox_seq, {limit} + 1 FROM (SELECT {columns} FROM {rows}) p
           JOIN (SELECT postbox_type, postbox_id, max(postbox_seq) AS newest FROM postbox_oldest GROUP BY postbox_type, postbox_id) o
             ON p.postbox_type = o.postbox_type AND p.postbox_id = o.postbox_id AND p.postbox_seq < o.newest
         ) merged GROUP BY postbox_key) listed {sorted} LIMIT {limit}"
    );
    keys_of(mapping, &connection.query(LIST_ACTION, sql).await?)
}

/// `TABLE WHERE ..` for the pending rows that are not held.
pub(crate) fn unheld_rows(mapping: &Mapping, marker: &Marker, stream: &str) -> String {
    let index =
        pending_index(mapping, marker).map(|index| mapping.dialect.force_index(&index.name)).unwrap_or_default();
    let (pending, in_stream) = (&marker.pending, mapping.and_in_stream(stream));
    format!("{}{index} WHERE {pending}{in_stream} AND {}", mapping.name, held::is_not_held(mapping, stream))
}

async fn poll(connection: &Connection, mapping: &Mapping, sql: String) -> Result<Vec<String>, SourceError> {
    keys_of(mapping, &connection.poll(LIST_ACTION, sql).await?)
}

fn keys_of(mapping: &Mapping, rows: &[Row]) -> Result<Vec<String>, SourceError> {
    let keys = rows.iter().map(|row| String::from_utf8(row.cell(0).ok()??.into()).ok());
    keys.collect::<Option<_>>().ok_or_else(|| {
        let (table, key) = (mapping.description.label(), &mapping.key.label);
        refused(format!("table {table}: the {key} of a pending row is NULL or not valid UTF-8; hint: correct that row"))
    })
}

/// An index that finds the oldest pending rows without visiting the published ones.
pub(crate) fn pending_index<'a>(mapping: &'a Mapping, marker: &Marker) -> Option<&'a Index> {
    let leading = mapping.order.leading.as_ref().and_then(|field| field.column.as_ref()).map(|column| &column.name);
    let primary = mapping.description.primary_key().filter(|_| mapping.dialect == Dialect::MySql);
    let serves = |index: &&Index| {
        // InnoDB appends the primary key to every index.
        let mut columns = index.columns.iter().chain(primary.iter().flat_map(|index| &index.columns));
        let selects_pending = match (&marker.field, &index.condition) {
            (Some(done), Some(condition)) => condition.contains(&done.label),
            (Some(done), None) => columns.next() == Some(&done.label),
            (None, condition) => condition.is_some() || marker.assignments.is_none(),
        };
        selects_pending && leading.map_or(marker.field.is_some(), |leading| columns.next() == Some(leading))
    };
    mapping.description.indexes.iter().find(serves)
}
