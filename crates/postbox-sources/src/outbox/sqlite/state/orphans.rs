//! Finds and discards one stream's orphans on SQLite; see [`crate::shared::orphans`].
//!
//! An orphan is a held row whose event was deleted from the outbox, and would block its aggregate forever. Each search
//! checks the rows that are due. It also checks one page of the rows in each blocking state, and the next search
//! continues after that page (the rotation). A row's `key` is the hash of its aggregate.

use super::timers::{self, Rotation};
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::log::held::EVENT_EXISTS;
use crate::outbox::sqlite::options::Options;
use crate::shared::orphans::{self, INTERVAL, REASON, ROWS_MAX};
use postbox_engine::SourceError;
use rusqlite::{Connection, Row, TransactionBehavior, params};
use std::time::{Duration, Instant};

/// How long to wait for the write lock. New events and the lease wait meanwhile.
const LOCK_TIMEOUT: Duration = Duration::from_millis(50);

/// The states in which a row can block its aggregate without being due.
const STATES: [&str; 3] = ["retry", "dead", "waiting"];

/// Before every (key, id).
const START: (i64, i64) = (i64::MIN, i64::MIN);

/// The schedule of the search, which the worker thread runs between requests.
pub(crate) struct Orphans {
    due: Instant,
    /// The position of the rotation in each of [`STATES`].
    after: [(i64, i64); STATES.len()],
    timers: Rotation,
}

impl Orphans {
    pub(crate) fn new() -> Orphans {
        Orphans { due: Instant::now() + INTERVAL, after: [START; STATES.len()], timers: Rotation::start() }
    }

    /// Searches if a search is due. A bulk DELETE leaves many orphans, so a search that finds any is repeated at once.
    pub(crate) fn sweep(&mut self, database: &Database, options: &Options) {
        if Instant::now() < self.due {
            return;
        }

        match self.round(database, options) {
            // The early return leaves `due` in the past.
            Ok(ids) if !ids.is_empty() => return orphans::log(&options.stream, &ids),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "the search for deleted events failed and will be repeated"),
        }

        match self.follow_timers(database, options) {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "the search for changed timers failed and will be repeated"),
        }

        self.due = Instant::now() + INTERVAL;
    }

    /// Like [`Orphans::round`], for the timers whose `available_at` has changed. Returns whether there were any.
    fn follow_timers(&mut self, database: &Database, options: &Options) -> Result<bool, SourceError> {
        let stream = &options.stream;
        let ids = database.run("search for changed timers", |c| self.timers.find(database, c, stream))?;
        if ids.is_empty() {
            return Ok(false);
        }

        database.with_lock_timeout(LOCK_TIMEOUT, |database| {
            database.transact("move timers", TransactionBehavior::Immediate, |c| {
                timers::reschedule(database, c, stream, &ids)
            })
        })?;
        Ok(true)
    }

    /// Finds orphans without the write lock, and takes it only to discard them. Returns their ids.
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

    /// Checks the first due rows, and the next rows of the rotation in each state.
    fn find(&mut self, database: &Database, connection: &Connection, stream: &str) -> Result<Vec<i64>, Failure> {
        let mut ids = due_orphans(database, connection, stream)?;

        let select_next = format!(
            r#"SELECT key, id, {EVENT_EXISTS}
            FROM "postbox_held" h
            WHERE stream = ?1 AND state = ?2 AND (key, id) > (?3, ?4)
            ORDER BY key, id
            LIMIT {ROWS_MAX}"#
        );
        let from_row = |row: &Row<'_>| Ok(Checked { key: row.get(0)?, id: row.get(1)?, event_exists: row.get(2)? });
        let mut statement = connection.prepare(&database.sql(&select_next))?;

        for (state, after) in STATES.iter().zip(&mut self.after) {
            let (after_key, after_id) = *after;
            let rows = statement.query_map(params![stream, state, after_key, after_id], from_row)?;
            let rows: Vec<Checked> = rows.collect::<Result<_, _>>()?;
            ids.extend(rows.iter().filter(|row| !row.event_exists).map(|row| row.id));

            // After a short page, the rotation starts over.
            *after = rows.get(ROWS_MAX as usize - 1).map_or(START, |last| (last.key, last.id));
        }

        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }
}

/// A held row that the rotation has visited.
struct Checked {
    key: i64,
    id: i64,
    event_exists: bool,
}

/// The orphans among the rows that have been due the longest.
fn due_orphans(database: &Database, connection: &Connection, stream: &str) -> Result<Vec<i64>, Failure> {
    let select_orphans = format!(
        r#"SELECT id
        FROM (
          SELECT id
          FROM "postbox_held"
          WHERE stream = ?1 AND due_at <= {{now}}
          ORDER BY due_at
          LIMIT {ROWS_MAX}) h
        WHERE NOT {EVENT_EXISTS}"#
    );
    let mut statement = connection.prepare(&database.sql(&select_orphans))?;
    Ok(statement.query_map([stream], |row| row.get(0))?.collect::<Result<_, _>>()?)
}

/// Discards the orphans and writes an audit record. The relay reloads its held rows when `lease.acts` changes.
fn discard(database: &Database, connection: &Connection, options: &Options, ids: &[i64]) -> Result<(), Failure> {
    let insert_record = r#"INSERT INTO "postbox_act" (stream, verb, selection, events, who, why)
        VALUES (?1, 'discard', 'deleted events', ?2, ?3, ?4)"#;
    connection
        .execute(&database.sql(insert_record), params![options.stream, ids.len() as i64, options.relay, REASON])?;
    let act = connection.last_insert_rowid();

    let notify_relay = r#"UPDATE "postbox_lease" SET acts = ?2 WHERE stream = ?1"#;
    connection.execute(&database.sql(notify_relay), params![options.stream, act])?;

    let discard_orphan = format!(
        r#"UPDATE "postbox_held" AS h
        SET state = 'discarded', due_at = NULL, error = ?3, act = ?4, at = {{now}}
        WHERE stream = ?1
          AND id = ?2
          AND state NOT IN ('done', 'discarded')
          AND NOT {EVENT_EXISTS}"#
    );
    let mut statement = connection.prepare(&database.sql(&discard_orphan))?;
    for id in ids {
        statement.execute(params![options.stream, id, REASON, act])?;
    }
    Ok(())
}
