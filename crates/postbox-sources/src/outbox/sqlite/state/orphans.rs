//! Finds and discards one stream's orphans on SQLite; see [`crate::common::orphans`].

use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::log::page::EVENT_EXISTS;
use crate::outbox::sqlite::options::Options;
use crate::shared::orphans::{self, INTERVAL, REASON, ROWS_MAX};
use postbox_engine::SourceError;
use rusqlite::{Connection, TransactionBehavior, params};
use std::time::{Duration, Instant};

/// How long to wait for the write lock. New events and the lease wait meanwhile.
const LOCK_TIMEOUT: Duration = Duration::from_millis(50);

/// The states in which a row can block its aggregate without being due.
const STATES: [&str; 3] = ["retry", "dead", "waiting"];

/// Before every (key, id).
const START: (i64, i64) = (i64::MIN, i64::MIN);

pub(crate) struct Orphans {
    due: Instant,
    /// The position of the rotation in each of [`STATES`].
    after: [(i64, i64); STATES.len()],
}

impl Orphans {
    pub(crate) fn new() -> Orphans {
        Orphans { due: Instant::now() + INTERVAL, after: [START; STATES.len()] }
    }

    /// Searches if a search is due. A bulk DELETE leaves many orphans, so a search that finds any is repeated at once.
    pub(crate) fn sweep(&mut self, database: &Database, options: &Options) {
        if Instant::now() < self.due {
            return;
        }
        match self.round(database, options) {
            Ok(ids) if !ids.is_empty() => return orphans::log(&options.stream, &ids),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "the search for deleted events failed and will be repeated"),
        }
        self.due = Instant::now() + INTERVAL;
    }

    fn round(&mut self, database: &Database, options: &Options) -> Result<Vec<i64>, SourceError> {
        let ids = database.run("search for deleted events", |c| self.find(database, c, &options.stream))?;
        if !ids.is_empty() {
            database.with_lock_timeout(LOCK_TIMEOUT, |database| {
                database.transact("discard deleted events", TransactionBehavior::Immediate, |c| {
                    discard(database, c, options, &ids)
                })
            })?;
        }
        Ok(ids)
    }

    fn find(&mut self, database: &Database, c: &Connection, stream: &str) -> Result<Vec<i64>, Failure> {
        let due = format!(
            "SELECT id FROM (SELECT id FROM \"postbox_held\" WHERE stream = ?1 AND due_at <= {{now}} ORDER BY due_at \
             LIMIT {ROWS_MAX}) h
             WHERE NOT {EVENT_EXISTS}"
        );
        let mut ids: Vec<i64> =
            c.prepare(&database.sql(&due))?.query_map([stream], |r| r.get(0))?.collect::<Result<_, _>>()?;
        let mut next = c.prepare(&database.sql(&format!(
            "SELECT key, id, {EVENT_EXISTS} FROM \"postbox_held\" h WHERE stream = ?1 AND state = ?2 \
             AND (key, id) > (?3, ?4)
             ORDER BY key, id LIMIT {ROWS_MAX}"
        )))?;
        for (state, after) in STATES.iter().zip(&mut self.after) {
            let rows = next.query_map(params![stream, state, after.0, after.1], |r| r.try_into())?;
            let rows: Vec<(i64, i64, bool)> = rows.collect::<Result<_, _>>()?;
            ids.extend(rows.iter().filter(|(.., exists)| !exists).map(|(_, id, _)| id));
            *after = rows.get(ROWS_MAX as usize - 1).map_or(START, |&(key, id, _)| (key, id));
        }
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }
}

/// The relay reloads its held rows when `lease.acts` changes.
fn discard(database: &Database, c: &Connection, options: &Options, ids: &[i64]) -> Result<(), Failure> {
    let sql = "INSERT INTO \"postbox_act\" (stream, verb, selection, events, who, why) \
        VALUES (?1, 'discard', 'deleted events', ?2, ?3, ?4)";
    c.execute(&database.sql(sql), params![options.stream, ids.len() as i64, options.relay, REASON])?;
    let act = c.last_insert_rowid();
    c.execute(&database.sql("UPDATE \"postbox_lease\" SET acts = ?2 WHERE stream = ?1"), params![options.stream, act])?;
    let mut close = c.prepare(&database.sql(&format!(
        "UPDATE \"postbox_held\" AS h SET state = 'discarded', due_at = NULL, error = ?3, act = ?4, at = {{now}}
         WHERE stream = ?1 AND id = ?2 AND state NOT IN ('done', 'discarded') AND NOT {EVENT_EXISTS}"
    )))?;
    for id in ids {
        close.execute(params![options.stream, id, REASON, act])?;
    }
    Ok(())
}
