//! Copies a changed `available_at` into the held rows of a table's timers. See [`crate::shared::timers`].

use super::held::{HeldRows, with_ids};
use crate::shared::orphans::ROWS_MAX;
use postbox_db::internal::sql::Row;
use postbox_engine::{HeldId, SourceError};
use std::collections::HashMap;

const ACTION: &str = "search for changed timers";

/// The held row after which the rotation continues.
#[derive(Clone, Copy)]
pub(crate) struct Rotation {
    due_at: i64,
    id: i64,
}

/// A held row that has a due time.
struct Scheduled {
    id: HeldId,
    row_key: String,
    due_at: i64,
    is_timer: bool,
}

impl Rotation {
    pub(crate) const START: Rotation = Rotation { due_at: i64::MIN, id: i64::MIN };

    /// Moves the changed timers among the `reported` rows or, with `None`, among the next rows of the rotation.
    pub(crate) async fn follow(&mut self, held: &HeldRows<'_>, reported: Option<&[HeldId]>) -> Result<(), SourceError> {
        if held.mapping.fields.available_at.is_none() {
            return Ok(());
        }

        let rows = match reported {
            Some(ids) => scheduled(held, "PRIMARY", &with_ids(ids.iter().copied())).await?,
            None => self.next_rows(held).await?,
        };
        reschedule(held, &Vec::from_iter(rows.into_iter().filter(|row| row.is_timer))).await
    }

    /// Starts over after the last rows.
    async fn next_rows(&mut self, held: &HeldRows<'_>) -> Result<Vec<Scheduled>, SourceError> {
        let Rotation { due_at, id } = *self;
        let next = format!(
            "due_at >= {due_at} AND (due_at > {due_at} OR id > {id})
             ORDER BY due_at, id
             LIMIT {ROWS_MAX}"
        );
        let rows = scheduled(held, "table_held_due", &next).await?;

        let last = rows.get(ROWS_MAX as usize - 1);
        *self = last.map_or(Rotation::START, |last| Rotation { due_at: last.due_at, id: last.id.0 });
        Ok(rows)
    }
}

async fn scheduled(held: &HeldRows<'_>, index: &str, condition: &str) -> Result<Vec<Scheduled>, SourceError> {
    let list_rows = format!(
        "SELECT id, replay, row_key, due_at, state
         FROM {rows}
           AND due_at IS NOT NULL
           AND {condition}",
        rows = held.rows(index),
    );
    let read = |row: &Row| {
        Ok(Scheduled {
            id: (row.int("id")?, row.int("replay")?),
            row_key: row.text("row_key"),
            due_at: row.int("due_at")?,
            is_timer: row.text("state") == "delayed",
        })
    };

    held.connection.query(ACTION, list_rows).await?.iter().map(read).collect()
}

/// A timer whose old and new time have both passed stays as it is. An event that has lost its `available_at` is due.
async fn reschedule(held: &HeldRows<'_>, timers: &[Scheduled]) -> Result<(), SourceError> {
    if timers.is_empty() {
        return Ok(());
    }

    let HeldRows { connection, mapping, stream } = held;
    let keys = Vec::from_iter(timers.iter().map(|timer| &*timer.row_key));
    let read_times = format!(
        "SELECT {key}, {available_at}
         FROM {rows}",
        key = mapping.key_text(),
        available_at = mapping.micros(mapping.fields.available_at.as_ref()),
        rows = mapping.rows_with(&keys),
    );
    let rows = connection.query(ACTION, mapping.guarded(read_times)).await?;

    let now = connection.now().await?;
    let mut times = HashMap::new();
    for row in &rows {
        times.insert(row.text(0), row.micros(1)?.unwrap_or(now));
    }

    for timer in timers {
        let has_changed = |due_at: &&i64| **due_at != timer.due_at && timer.due_at.max(**due_at) > now;
        let Some(due_at) = times.get(&timer.row_key).filter(has_changed) else { continue };

        let move_timer = format!(
            "UPDATE {held}
             SET due_at = {due_at}
             WHERE stream = {stream} AND state = 'delayed' AND {is_timer}",
            held = mapping.table.side_table("held"),
            stream = mapping.dialect.literal(stream),
            is_timer = with_ids([timer.id]),
        );
        connection.query(ACTION, move_timer).await?;
    }
    Ok(())
}
