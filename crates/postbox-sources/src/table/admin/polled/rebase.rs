//! `postbox rebase` for a polled table whose keys have started over.
//!
//! That happens, for example, after `TRUNCATE .. RESTART IDENTITY`. A stream notices it by its baseline, which is what
//! it has stored about the table; see `table::polled::baseline`.

use crate::table::admin::Session;
use crate::table::polled::baseline::{self, Verdict};
use crate::table::polled::checkpoint::Checkpoint;
use postbox_engine::SourceError;
use uuid::Uuid;

/// Restarts all streams if the table reuses keys. Returns the number of pending rows, or `None` if no rebase was
/// needed.
///
/// The keys now belong to other events, so the held rows, which refer to events by key, are deleted. The namespace, a
/// random value that is part of each derived event id, is replaced. Otherwise consumers would drop new events as
/// duplicates.
pub(super) async fn run(session: &Session) -> Result<Option<u64>, SourceError> {
    if !is_needed(session).await? {
        return Ok(None);
    }

    let mapping = &*session.mapping;
    let lease = mapping.table.side_table("lease");
    let held = mapping.table.side_table("held");
    let identity = mapping.table.side_table("identity");
    let streams = mapping.dialect.literals(session.stream_names(None)?);

    let clear_baseline = if mapping.has_baseline { ", baseline = NULL" } else { "" };
    // The new epoch rejects all further writes of a relay that still has the old position.
    let restart_streams = format!(
        "UPDATE {lease}
         SET checkpoint = NULL, start_position = NULL, epoch = epoch + 1{clear_baseline}
         WHERE stream IN {streams}"
    );
    let delete_held = format!("DELETE FROM {held} WHERE stream IN {streams}");
    let renew_namespace = format!("UPDATE {identity} SET namespace = '{namespace}'", namespace = Uuid::now_v7());
    // An event store has no marker for published rows, and is read again from its first row.
    let is_pending = mapping.marker().map_or("true", |marker| &marker.pending);
    let count_pending = format!("SELECT count(*) FROM {table} WHERE {is_pending}", table = mapping.name);

    let statements = vec![restart_streams, delete_held, renew_namespace, count_pending];
    let rows = session.connection.transaction("rebase the streams", statements).await?;
    Ok(rows.first().map(|row| row.int(0).unsigned_abs()))
}

/// Whether any stream has an unreadable checkpoint, or finds keys that it has seen before.
async fn is_needed(session: &Session) -> Result<bool, SourceError> {
    let mut is_needed = false;
    for stored in &session.streams {
        if Checkpoint::parse(stored.checkpoint.as_deref()).is_err() {
            is_needed = true;
            continue;
        }
        let verdict = baseline::verify(&session.connection, &session.mapping, stored).await?;
        is_needed |= matches!(verdict, Verdict::KeysReused(_));
    }
    Ok(is_needed)
}
