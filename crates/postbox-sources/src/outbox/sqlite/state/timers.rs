//! Copies a changed `available_at` into the held rows of one stream's timers on SQLite. See [`crate::shared::timers`].

use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::shared::orphans::ROWS_MAX;
use rusqlite::{Connection, Row, params};

/// Sorts before every (due time, id).
const START: (i64, i64) = (i64::MIN, i64::MIN);

/// SQL for the time at which the event of held row `h` is due now. An event that has lost its `available_at` is due.
const NEW_TIME: &str = r#"(SELECT coalesce(e.available_at, {now}) FROM "postbox_outbox" e WHERE e.id = h.id)"#;

/// The due time and the id after which the rotation continues.
pub(super) struct Rotation((i64, i64));

/// A held row that the search has visited.
struct Checked {
    due_at: i64,
    id: i64,
    has_changed: bool,
}

impl Rotation {
    pub(super) fn start() -> Rotation {
        Rotation(START)
    }

    /// The ids of the changed timers among the first rows, which include those that are due, and the next rows.
    pub(super) fn find(
        &mut self,
        database: &Database,
        connection: &Connection,
        stream: &str,
    ) -> Result<Vec<i64>, Failure> {
        let mut ids = Vec::new();
        if self.0 != START {
            ids.extend(changed_ids(&check(database, connection, stream, START)?));
        }

        let rows = check(database, connection, stream, self.0)?;
        ids.extend(changed_ids(&rows));

        // After a short page, the rotation starts over.
        self.0 = rows.get(ROWS_MAX as usize - 1).map_or(START, |last| (last.due_at, last.id));
        Ok(ids)
    }
}

fn changed_ids(rows: &[Checked]) -> impl Iterator<Item = i64> {
    rows.iter().filter(|row| row.has_changed).map(|row| row.id)
}

/// A timer whose old and new time have both passed counts as unchanged.
fn check(
    database: &Database,
    connection: &Connection,
    stream: &str,
    after: (i64, i64),
) -> Result<Vec<Checked>, Failure> {
    let select_next = format!(
        r#"SELECT due_at, id, (state = 'delayed' AND due_at <> {NEW_TIME} AND max(due_at, {NEW_TIME}) > {{now}}) IS TRUE
        FROM "postbox_held" h INDEXED BY "postbox_held_due"
        WHERE stream = ?1 AND due_at >= ?2 AND (due_at, id) > (?2, ?3)
        ORDER BY due_at, id
        LIMIT {ROWS_MAX}"#
    );
    let from_row = |row: &Row<'_>| Ok(Checked { due_at: row.get(0)?, id: row.get(1)?, has_changed: row.get(2)? });

    let mut statement = connection.prepare(&database.sql(&select_next))?;
    Ok(statement.query_map(params![stream, after.0, after.1], from_row)?.collect::<Result<_, _>>()?)
}

pub(super) fn reschedule(
    database: &Database,
    connection: &Connection,
    stream: &str,
    ids: &[i64],
) -> Result<(), Failure> {
    let move_timer = format!(
        r#"UPDATE "postbox_held" AS h
        SET due_at = coalesce({NEW_TIME}, due_at)
        WHERE stream = ?1 AND id = ?2 AND state = 'delayed'"#
    );

    let mut statement = connection.prepare(&database.sql(&move_timer))?;
    for id in ids {
        statement.execute(params![stream, id])?;
    }
    Ok(())
}
