//! Keeps the document with a stream's destinations in the lease row of its first shard, which resharding preserves.

use super::pool::Pool;
use postbox::schema::quote;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};

pub(super) async fn read(pool: &Pool, stream: &str) -> Result<StoredDestinations, SourceError> {
    let schema = quote(&pool.schema);
    let select = format!(
        "SELECT coalesce(destinations, '')
         FROM {schema}.lease
         WHERE stream = $1 AND shard = 0"
    );

    let session = pool.borrow().await?;
    let rows = with_timeout(STATEMENT_TIMEOUT, "read the destinations", session.query(&select, &[&stream])).await?;
    pool.give_back(session);

    Ok(rows.first().map_or(StoredDestinations::Absent, |row| StoredDestinations::Found(row.get(0))))
}

/// Skips a locked row, because waiting would hold up the relay whose connection this borrows.
pub(super) async fn replace(pool: &Pool, stream: &str, old: &str, new: &str) -> Result<bool, SourceError> {
    let schema = quote(&pool.schema);
    let update = format!(
        "UPDATE {schema}.lease
         SET destinations = $3
         WHERE (stream, shard) = (
           SELECT stream, shard
           FROM {schema}.lease
           WHERE stream = $1 AND shard = 0 AND coalesce(destinations, '') = $2
           FOR NO KEY UPDATE SKIP LOCKED
         )"
    );

    let session = pool.borrow().await?;
    let doing = "store the destinations";
    let changed = with_timeout(STATEMENT_TIMEOUT, doing, session.execute(&update, &[&stream, &old, &new])).await?;
    pool.give_back(session);
    Ok(changed == 1)
}
