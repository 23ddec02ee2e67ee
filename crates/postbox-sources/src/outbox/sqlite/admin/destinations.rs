//! Keeps the document with a stream's destinations in its lease row.

use crate::outbox::sqlite::schema::with_outbox;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_engine::SourceError;
use rusqlite::{OptionalExtension, Row};
use std::path::Path;

pub(super) async fn read(path: &Path, schema: &str, stream: &str) -> Result<StoredDestinations, SourceError> {
    let stream = stream.to_owned();

    with_outbox(path, schema, "read the destinations", move |database, connection| {
        let select = r#"SELECT coalesce(destinations, '')
            FROM "postbox_lease"
            WHERE stream = ?1"#;
        let found = |row: &Row<'_>| Ok(StoredDestinations::Found(row.get(0)?));
        let stored = connection.query_row(&database.sql(select), [stream], found).optional()?;
        Ok(stored.unwrap_or(StoredDestinations::Absent))
    })
    .await
}

pub(super) async fn replace(
    path: &Path,
    schema: &str,
    stream: &str,
    old: &str,
    new: &str,
) -> Result<bool, SourceError> {
    let parameters = [stream, old, new].map(str::to_owned);

    with_outbox(path, schema, "store the destinations", move |database, connection| {
        let update = r#"UPDATE "postbox_lease"
            SET destinations = ?3
            WHERE stream = ?1 AND coalesce(destinations, '') = ?2"#;
        Ok(connection.execute(&database.sql(update), parameters)? == 1)
    })
    .await
}
