//! Keeps the document with a stream's destinations in its lease row. This needs no mapping of the source table.

use crate::table::definition::Table;
use crate::table::state::schema;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_db::internal::sql::Connection;
use postbox_engine::SourceError;

pub(super) async fn read(
    connection: &Connection,
    table: &Table,
    stream: &str,
) -> Result<StoredDestinations, SourceError> {
    let result = connection.query("read the destinations", select_sql(table, stream)).await;
    if result.is_err() && !connection.is_closed() {
        // If the side tables are missing or need a migration, that is the better error.
        schema::read(connection, table).await?.require_current()?;
    }

    match result?.first() {
        Some(row) => Ok(StoredDestinations::Found(row.text(0))),
        None => Ok(StoredDestinations::Absent),
    }
}

pub(super) async fn replace(
    connection: &Connection,
    table: &Table,
    stream: &str,
    old: &str,
    new: &str,
) -> Result<bool, SourceError> {
    let dialect = table.dialect();
    // MySQL has no RETURNING, so reading the row back shows whether the update has applied.
    let update = format!(
        "UPDATE {leases}
         SET destinations = {new}
         WHERE stream = {stream} AND coalesce(destinations, '') = {old};
         {read_back}",
        leases = table.side_table("lease"),
        new = dialect.literal(new),
        stream = dialect.literal(stream),
        old = dialect.literal(old),
        read_back = select_sql(table, stream),
    );

    let rows = connection.query("store the destinations", update).await?;
    Ok(rows.first().is_some_and(|row| row.text(0) == new))
}

fn select_sql(table: &Table, stream: &str) -> String {
    format!(
        "SELECT destinations
         FROM {leases}
         WHERE stream = {stream}",
        leases = table.side_table("lease"),
        stream = table.dialect().literal(stream),
    )
}
