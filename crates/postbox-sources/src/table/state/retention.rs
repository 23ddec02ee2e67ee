//! The retention period that the side tables remember, so that a relay without `source.retention` deletes nothing
//! early.
//!
//! Each change is a record in the log of admin operations, to which every relay may add. The period belongs to no
//! stream, so the record has an empty one. Its `selection` is the seconds.

use crate::table::definition::Table;
use postbox_db::internal::admin::history::{RECORD_SHARE, REMOVALS};
use postbox_db::internal::retention;
use postbox_db::internal::sql::{Connection, Dialect};
use postbox_engine::SourceError;
use std::time::Duration;

/// Stores the period of a relay that has chosen one, even if it only stands by.
pub(crate) async fn announce(connection: &Connection, table: &Table, configured: Duration) -> Result<(), SourceError> {
    if retention::is_chosen(configured) {
        store(connection, table, configured).await?;
    }
    Ok(())
}

/// The period that a relay applies.
pub(crate) async fn period(
    connection: &Connection,
    table: &Table,
    configured: Duration,
) -> Result<Duration, SourceError> {
    let (_, stored) = newest(connection, table).await?;
    Ok(retention::effective(configured, stored))
}

/// Returns whether the stored period has changed. Of two processes that change it at once, the first wins.
pub(crate) async fn store(connection: &Connection, table: &Table, period: Duration) -> Result<bool, SourceError> {
    let (last_id, stored) = newest(connection, table).await?;
    let Some(seconds) = retention::seconds_to_store(period, stored) else { return Ok(false) };

    let (insert, on_conflict) = match table.dialect() {
        Dialect::Postgres => ("INSERT", "ON CONFLICT DO NOTHING"),
        Dialect::MySql => ("INSERT IGNORE", ""),
    };
    let add_record = format!(
        "{insert} INTO {operations} (stream, id, request, verb, selection, events, who, recorded_at)
         VALUES ('', {id}, {id}, 'retention', '{seconds}', 0, 'postbox', {now})
         {on_conflict}",
        operations = table.side_table("operation"),
        id = last_id + 1,
        now = table.dialect().now(),
    );

    connection.query("store the retention period", add_record).await?;
    Ok(true)
}

/// Call this before deleting the events that have been published for `period`, so that a backfill knows of the gap.
pub(crate) async fn record_removal(
    connection: &Connection,
    table: &Table,
    period: Duration,
) -> Result<(), SourceError> {
    let seconds = period.as_secs() as i64;
    let add_record = format!(
        "INSERT IGNORE INTO {operations} (stream, id, request, verb, selection, events, who, recorded_at)
         SELECT '{REMOVALS}', r.id, r.id, 'discard', '{seconds}', 0, 'retention', {now}
         FROM (
           SELECT coalesce(max(id), 0) + 1 AS id, max(IF(selection = '{seconds}', recorded_at, NULL)) AS last_at
           FROM {operations}
           WHERE stream = '{REMOVALS}'
         ) r
         WHERE r.last_at IS NULL OR r.last_at + {lasts_us} <= {now}",
        operations = table.side_table("operation"),
        now = table.dialect().now(),
        lasts_us = seconds * 1_000_000 / RECORD_SHARE,
    );
    connection.query("record the removal", add_record).await.map(drop)
}

/// The id and the period of the newest record. Both are zero if there is none.
async fn newest(connection: &Connection, table: &Table) -> Result<(i64, Duration), SourceError> {
    let select_newest = format!(
        "SELECT id, selection
         FROM {operations}
         WHERE stream = '' AND verb = 'retention'
         ORDER BY id DESC
         LIMIT 1",
        operations = table.side_table("operation"),
    );

    let rows = connection.query("read the retention period", select_newest).await?;
    let Some(row) = rows.first() else { return Ok((0, Duration::ZERO)) };
    Ok((row.int(0)?, Duration::from_secs(row.int(1)?.unsigned_abs())))
}
