//! Finds the rows of an outbox that cannot be marked as published, by marking them in a transaction that is rolled back.
//!
//! One such row would fail the write for a whole page, and the page would be sent again and again. So its event waits
//! instead, and holds up only its own aggregate. Rehearsing doubles the cost of marking, so a relay rehearses its pages only
//! after a failure.

use super::pending;
use crate::db::sql::{Connection, Dialect};
use crate::error::refused;
use crate::table::mapping::Mapping;
use postbox_engine::SourceError;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const ACTION: &str = "mark rows as published";
/// The pending rows, and the held rows, on which marking is rehearsed before a lease term.
const SAMPLED_ROWS: usize = 1_000;
/// The rows that are rehearsed after a failure. One write covers far fewer.
const CAREFUL_ROWS: usize = 100_000;

/// Why each row cannot be marked, by its key.
pub(crate) type Obstacles = HashMap<String, String>;

pub(crate) struct Rehearsals {
    mapping: Arc<Mapping>,
    state: Mutex<State>,
}

struct State {
    /// The next rows to rehearse in any case.
    careful_rows: usize,
    /// The rows that have failed their last rehearsal.
    unmarkable: HashSet<String>,
}

impl Rehearsals {
    /// `has_failed` tells that a write of the previous lease term has failed.
    ///
    /// # Errors
    /// No row at all can be marked.
    pub(crate) async fn open(
        connection: &Connection,
        mapping: &Arc<Mapping>,
        stream: &str,
        has_failed: bool,
    ) -> Result<Rehearsals, SourceError> {
        let mut is_careful = has_failed && mapping.marker().is_some();
        if mapping.marker().is_some() {
            let oldest = pending::list(connection, mapping, stream, SAMPLED_ROWS).await?;
            let retried = format!(
                "SELECT row_key FROM {} WHERE state = 'retry' AND replay = 0 AND stream = {} LIMIT {SAMPLED_ROWS}",
                mapping.table.side_table("held"),
                mapping.dialect.literal(stream)
            );
            let retried = connection.query(ACTION, retried).await?;
            let keys = Vec::from_iter(oldest.iter().cloned().chain(retried.iter().map(|row| row.text(0))));
            let unlocked = if has_failed { without_locked(connection, mapping, &keys).await? } else { keys };
            match rehearse(connection, mapping, &unlocked).await {
                Ok(unchanged)
                    if !oldest.is_empty()
                        && unchanged.len() == unlocked.len()
                        && oldest.iter().all(|key| unchanged.contains(key)) =>
                {
                    return Err(no_effect(mapping, &oldest[0]));
                }
                Ok(unchanged) => is_careful |= !unchanged.is_empty(),
                Err(error) if connection.is_closed() => return Err(error),
                Err(_) => is_careful = true,
            }
        }
        let state = State { careful_rows: if is_careful { CAREFUL_ROWS } else { 0 }, unmarkable: HashSet::new() };
        Ok(Rehearsals { mapping: mapping.clone(), state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Of the pending rows that are about to be sent, those that need a rehearsal.
    pub(crate) fn doubted<'k>(&self, keys: impl Iterator<Item = &'k str>) -> Vec<String> {
        let mut state = self.state();
        let is_doubted = |key: &&str| state.careful_rows > 0 || state.unmarkable.contains(*key);
        let doubted = Vec::from_iter(keys.filter(is_doubted).map(Into::into));
        state.careful_rows = state.careful_rows.saturating_sub(doubted.len());
        doubted
    }

    pub(crate) async fn obstacles(&self, connection: &Connection, keys: Vec<String>) -> Result<Obstacles, SourceError> {
        let obstacles = if keys.is_empty() { Obstacles::new() } else { find(connection, &self.mapping, &keys).await? };
        let mut state = self.state();
        for key in keys {
            _ = if obstacles.contains_key(&key) { state.unmarkable.insert(key) } else { state.unmarkable.remove(&key) };
        }
        Ok(obstacles)
    }
}

/// Halves the keys until each failure has its row.
async fn find(connection: &Connection, mapping: &Mapping, keys: &[String]) -> Result<Obstacles, SourceError> {
    let unlocked = without_locked(connection, mapping, keys).await?;
    let is_free = HashSet::<&String>::from_iter(&unlocked);
    let locked = keys.iter().filter(|key| !is_free.contains(key));
    let mut causes = Vec::from_iter(locked.map(|key| (key.clone(), "another transaction has locked it".to_owned())));
    let mut parts = vec![&unlocked[..]];
    while let Some(part) = parts.pop() {
        match rehearse(connection, mapping, part).await {
            Ok(unchanged) => {
                causes.extend(unchanged.into_iter().map(|key| (key, "it is still pending afterwards".into())))
            }
            Err(error) if connection.is_closed() || part.is_empty() => return Err(error),
            Err(error) if part.len() == 1 => {
                causes.push((part[0].clone(), error.problem().into()));
            }
            Err(_) => parts.extend(<[_; 2]>::from(part.split_at(part.len() / 2))),
        }
    }
    let (table, column) = (mapping.description.label(), &mapping.key.label);
    let describe = |(key, cause): (String, String)| {
        let problem = format!(
            "the row of {table} with {column} = {key} cannot be marked as published: {cause}; hint: correct the row, or the \
             constraint, trigger or transaction; its aggregate then continues"
        );
        (key, problem)
    };
    Ok(causes.into_iter().map(describe).collect())
}

/// The keys whose rows exist, and can be locked without waiting.
async fn without_locked(
    connection: &Connection,
    mapping: &Mapping,
    keys: &[String],
) -> Result<Vec<String>, SourceError> {
    let lock = if mapping.dialect == Dialect::Postgres && !mapping.deletes() { "NO KEY UPDATE" } else { "UPDATE" };
    let sql = format!("SELECT {} FROM {} FOR {lock} SKIP LOCKED", mapping.key_text(), mapping.rows_with(keys));
    Ok(connection.query(ACTION, sql).await?.iter().map(|row| row.text(0)).collect())
}

/// Runs each write to these rows, and rolls back. Returns the keys that were still pending afterwards. Without keys, it
/// only tests the statements and the privileges.
pub(crate) async fn rehearse(
    connection: &Connection,
    mapping: &Mapping,
    keys: &[String],
) -> Result<Vec<String>, SourceError> {
    let Some(marker) = mapping.marker() else { return Ok(Vec::new()) };
    let marking = match (keys, &marker.assignments) {
        ([], Some(assignments)) => vec![mapping.update(assignments, keys)],
        ([], None) => vec![format!("DELETE FROM {} WHERE false", mapping.name)],
        _ => mapping.mark_published(keys),
    };
    let written = [&mapping.fields.attempts, &mapping.fields.last_error].into_iter().flatten();
    let writing = written.map(|field| mapping.update(&format!("{0} = {0}", field.sql), &[""; 0]));
    let begin = match mapping.dialect {
        // A deferred constraint would fail only the real commit.
        Dialect::Postgres => "BEGIN; SET CONSTRAINTS ALL IMMEDIATE".into(),
        Dialect::MySql => format!("BEGIN; {}", mapping.innodb_guard()),
    };
    let unchanged =
        format!("SELECT {} FROM {} AND ({}) IS TRUE", mapping.key_text(), mapping.rows_with(keys), marker.pending);
    let statements = [begin].into_iter().chain(marking).chain(writing).chain([unchanged, "ROLLBACK".into()]);
    Ok(connection.batch(ACTION, statements.collect::<Vec<_>>()).await?.iter().map(|row| row.text(0)).collect())
}

pub(super) fn no_effect(mapping: &Mapping, key: &str) -> SourceError {
    refused(format!(
        "table {}: the row {key} is still pending after it is marked as published, so it would be sent forever; hint: \
         check done, done_set and pending in [source.table], and the table's triggers",
        mapping.description.label(),
    ))
}
