//! Finds the objects of an installed part that the file no longer has, and recreates them for `postbox repair`.

use super::connection::{Database, prefixed};
use super::error::{Failure, refused};
use super::schema::recorded;
use crate::ledger;
use postbox::schema::{Part, SQLITE};
use postbox_engine::SourceError;
use rusqlite::{Connection, OpenFlags, TransactionBehavior};
use std::path::Path;

/// The trigger that rejects ids which the cursor has passed.
const APPEND_TRIGGER: &str = "CREATE TRIGGER \"postbox_outbox_append\"";

fn exists(c: &Connection, name: &str) -> rusqlite::Result<bool> {
    c.prepare("SELECT 1 FROM sqlite_schema WHERE name = ?1")?.exists([name])
}

/// Returns the recorded version of a part.
///
/// # Errors
/// This build cannot work with that version, or a table, a view or [`APPEND_TRIGGER`] is missing.
pub(super) fn require_intact(database: &Database, part: &Part) -> Result<i64, Failure> {
    let version = recorded(database, part)?;
    let lines = part.steps.iter().take(version as usize).flat_map(|step| step.template.lines());
    let required =
        |line: &&str| ["CREATE TABLE ", "CREATE VIEW ", APPEND_TRIGGER].iter().any(|start| line.starts_with(start));
    let mut missing = Vec::new();
    for name in lines.filter(required).filter_map(|line| line.split('"').nth(1)) {
        let name = name.replacen("postbox", &database.schema, 1);
        if !exists(&database.connection, &name)? {
            missing.push(name);
        }
    }
    if !missing.is_empty() {
        return Err(refused(format!("{}: {}", database.path.display(), ledger::damaged(&missing))).into());
    }
    Ok(version)
}

/// See [`crate::AnyAdmin::repair`].
pub(crate) fn repair(path: &Path, schema: &str) -> Result<Vec<String>, SourceError> {
    let database = Database::open_unchecked(path, schema, OpenFlags::empty())?;
    database.transact("repair the tables", TransactionBehavior::Immediate, |c| {
        if !exists(c, &format!("{schema}_migration"))? {
            return Err(
                refused(format!("{}: postbox is not installed; hint: run `postbox migrate`", path.display())).into()
            );
        }
        let (reference, mut changes) = (reference(&database)?, Vec::new());
        let mut objects =
            reference.prepare("SELECT type, name, sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid")?;
        for object in objects.query_map([], |row| <(String, String, String)>::try_from(row))? {
            let (kind, name, sql) = object?;
            if exists(c, &name)? {
                continue;
            }
            c.execute_batch(&sql)?;
            if name == format!("{schema}_outbox") {
                // New ids must continue after those that the streams have passed.
                let sql = "INSERT INTO sqlite_sequence SELECT ?1, coalesce(max(last_id), 0) FROM \"postbox_cursor\"";
                if exists(c, &format!("{schema}_cursor"))? {
                    c.execute(&database.sql(sql), [&name])?;
                }
            }
            changes.push(format!("recreated {kind} {name}"));
        }
        Ok(changes)
    })
}

/// An in-memory database with the same parts and versions as the file.
fn reference(database: &Database) -> Result<Connection, Failure> {
    let reference = Connection::open_in_memory()?;
    for part in SQLITE {
        let version = recorded(database, part)?;
        ledger::require_known(part, version as i32).map_err(refused)?;
        for step in part.steps.iter().take(version as usize) {
            reference.execute_batch(&prefixed(step.template, &database.schema))?;
        }
    }
    Ok(reference)
}
