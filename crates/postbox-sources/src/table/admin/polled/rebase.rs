//! `postbox rebase` for a polled table whose keys have started over.
//!
//! That happens, for example, after `TRUNCATE .. RESTART IDENTITY`. A stream notices it by its baseline, which is what
//! it has stored about the table; see `table::polled::baseline`.

use super::skipped_rows;
use crate::table::admin::Session;
use crate::table::mapping::Mapping;
use crate::table::polled::baseline::{self, Verdict};
use crate::table::polled::checkpoint::Checkpoint;
use crate::table::state::id_history;
use crate::table::state::lease::Stored;
use crate::table::state::restore::{self, Adopter};
use crate::table::state::start::START;
use postbox_engine::SourceError;

const ACTION: &str = "rebase the streams";

/// Restarts all streams if the table reuses keys. Returns the number of pending rows, or `None` if no rebase was
/// needed.
///
/// The keys now belong to other events, so the held rows, which refer to events by key, are deleted. The table gets a
/// new namespace for its derived event ids. Otherwise consumers would drop new events as duplicates. Neither applies to
/// the earlier rows that a restored table still has.
pub(super) async fn run(session: &Session) -> Result<Option<u64>, SourceError> {
    let Session { connection, mapping, streams, .. } = session;
    let stopped = stopped_streams(session).await?;
    let Some(last_stopped) = stopped.last() else { return adopt(session).await };

    let skipped: Option<Vec<&str>> = stopped.iter().map(|stopped| stopped.skipped_rows.as_deref()).collect();
    if let Some(conditions) = skipped {
        return skipped_rows::reopen(session, &conditions).await.map(Some);
    }

    let kept = baseline::last_restored_key(connection, mapping, last_stopped.stored).await?;

    let mut statements = Vec::new();
    for stored in streams {
        statements.extend(restart_sql(mapping, stored, kept));
    }
    statements.extend(id_history::rebase_sql(connection, mapping, [(mapping.description.label(), kept)].into()).await?);
    statements.push(count_pending_sql(mapping, kept));

    let rows = connection.transaction(ACTION, statements).await?;
    Ok(rows.first().map(|row| row.int(0)).transpose()?.map(i64::unsigned_abs))
}

/// The streams of a restored database need no restart, because their state was restored too.
async fn adopt(session: &Session) -> Result<Option<u64>, SourceError> {
    let Session { connection, mapping, streams, .. } = session;
    if !Box::pin(restore::adopt(connection, mapping, baseline::highest_key, Adopter::Operator)).await? {
        return Ok(None);
    }

    let passed = streams.iter().map(|stored| baseline::highest_key(stored, mapping)).min().flatten();
    Ok(Some(connection.query_one(ACTION, count_pending_sql(mapping, passed)).await?.int(0)?.unsigned_abs()))
}

/// A stream that has an unreadable checkpoint, or finds keys that it has seen before.
struct Stopped<'a> {
    stored: &'a Stored,
    /// The SQL condition for the rows that the stream has skipped, if those are its only problem.
    skipped_rows: Option<String>,
}

async fn stopped_streams(session: &Session) -> Result<Vec<Stopped<'_>>, SourceError> {
    let mut stopped = Vec::new();
    for stored in &session.streams {
        if Checkpoint::parse(stored.checkpoint.as_deref()).is_err() {
            stopped.push(Stopped { stored, skipped_rows: None });
            continue;
        }
        if let Verdict::KeysReused(stop) = baseline::verify(&session.connection, &session.mapping, stored).await? {
            stopped.push(Stopped { stored, skipped_rows: stop.skipped_rows });
        }
    }
    Ok(stopped)
}

/// Makes a stream forget the keys above `kept`, or else all keys.
fn restart_sql(mapping: &Mapping, stored: &Stored, kept: Option<i64>) -> [String; 2] {
    let of_stream = format!("stream = {}", mapping.dialect.literal(&stored.stream));

    let checkpoint = stored.checkpoint.as_deref().and_then(|text| Checkpoint::parse(Some(text)).ok());
    let checkpoint = checkpoint.zip(kept).map(|(mut checkpoint, kept)| {
        checkpoint.rewind(kept);
        checkpoint.to_string()
    });

    // The new epoch rejects all further writes of a relay that still has the old position.
    let restart = format!(
        "UPDATE {lease}
         SET checkpoint = {checkpoint}, start_position = {start}, epoch = epoch + 1, baseline = NULL
         WHERE {of_stream}",
        lease = mapping.table.side_table("lease"),
        checkpoint = mapping.dialect.optional(checkpoint.as_deref()),
        start = stored.start_position.min(kept).map_or("NULL".into(), |start| start.to_string()),
    );

    // Another stream's keys may be text, which `CASE` keeps from the cast.
    let is_reused = match kept {
        Some(kept) => format!("CASE WHEN {of_stream} THEN CAST(row_key AS DECIMAL(65)) > {kept} END"),
        None => of_stream,
    };
    [restart, format!("DELETE FROM {held} WHERE {is_reused}", held = mapping.table.side_table("held"))]
}

/// An event store has no marker for published rows, so its rows above `passed` count.
fn count_pending_sql(mapping: &Mapping, passed: Option<i64>) -> String {
    let is_pending = match mapping.marker() {
        Some(marker) => marker.pending.clone(),
        None => format!("{} > {}", mapping.key.sql, passed.unwrap_or(START)),
    };
    format!("SELECT count(*) FROM {table} WHERE {is_pending}", table = mapping.name)
}
