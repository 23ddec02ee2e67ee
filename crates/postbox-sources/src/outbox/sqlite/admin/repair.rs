//! Finds the objects of an installed part that the file no longer has, and recreates them for `postbox repair`.
//!
//! A part is a separately installed piece of the schema, such as the outbox or the inbox. It has one step per version.

use crate::outbox::sqlite::admin::reused_ids;
use crate::outbox::sqlite::connection::error::{Failure, refused};
use crate::outbox::sqlite::connection::{Database, prefixed};
use crate::outbox::sqlite::schema::{record_existing, recorded_version};
use postbox::schema::{SQLITE, quote};
use postbox_db::internal::definition::Product;
use postbox_db::internal::ledger;
use postbox_engine::SourceError;
use rusqlite::{Connection, OpenFlags, OptionalExtension, TransactionBehavior};
use std::path::Path;

pub(super) fn exists(connection: &Connection, name: &str) -> rusqlite::Result<bool> {
    connection.prepare("SELECT 1 FROM sqlite_schema WHERE name = ?1")?.exists([name])
}

/// A row of `sqlite_schema`.
struct Object {
    kind: String,
    name: String,
    sql: String,
}

/// Recreates the missing tables, indexes, triggers and views in one transaction. Returns one line per change.
pub(crate) fn repair(path: &Path, schema: &str) -> Result<Vec<String>, SourceError> {
    let database = Database::open_unchecked(path, schema, OpenFlags::empty())?;
    database.transact("repair the tables", TransactionBehavior::Immediate, |connection| {
        let has_migration_table = exists(connection, &format!("{schema}_migration"))?;
        let mut changes = record_existing(&database)?;
        if !has_migration_table && changes.is_empty() {
            let path = path.display();
            return Err(refused(format!("{path}: postbox is not installed; hint: run `postbox migrate`")).into());
        }

        let objects = expected(&database)?;
        refuse_renamed(connection, &objects)?;
        reused_ids::refuse(&database)?;

        let mut recreated = Vec::new();
        for Object { kind, name, sql } in &objects {
            if !exists(connection, name)? {
                connection.execute_batch(sql)?;
                changes.push(format!("recreated {kind} {name}"));
                recreated.extend(name.strip_prefix(&format!("{schema}_")));
            }
        }

        restore_streams(&database, &recreated)?;
        Ok(changes)
    })
}

/// Fails if a table was renamed rather than dropped. Renaming a table rewrites its indexes, triggers and views, which
/// then no longer name the expected table.
fn refuse_renamed(connection: &Connection, objects: &[Object]) -> Result<(), Failure> {
    let mut stored = connection.prepare("SELECT sql FROM sqlite_schema WHERE name = ?1")?;
    for object in objects.iter().filter(|object| object.kind != "table") {
        let Some(sql) = stored.query_row([&object.name], |row| row.get::<_, String>(0)).optional()? else { continue };
        for table in objects.iter().filter(|table| table.kind == "table") {
            let name = quote(&table.name);
            if object.sql.contains(&name) && !sql.contains(&name) {
                return Err(refused(ledger::renamed(&table.name, &object.name)).into());
            }
        }
    }
    Ok(())
}

/// Makes the streams' remaining state agree with the `recreated` tables.
/// The names come without the table prefix. `act` is the log of admin operations.
fn restore_streams(database: &Database, recreated: &[&str]) -> rusqlite::Result<()> {
    let connection = &database.connection;
    if recreated.contains(&"outbox") {
        // New ids must continue after those that the streams have passed.
        let restore_sequence = r#"INSERT INTO sqlite_sequence
            SELECT ?1 || '_outbox', coalesce(max(last_id), 0)
            FROM "postbox_cursor""#;
        connection.execute(&database.sql(restore_sequence), [&database.schema])?;
    }

    // Version 1 of the outbox has no pauses.
    if recreated.contains(&"act") && exists(connection, &format!("{}_pause", database.schema))? {
        // Pauses share their numbers with this table, and the newest pause must keep the highest.
        let restore_sequence = r#"INSERT INTO sqlite_sequence
            SELECT ?1 || '_act', coalesce(max(id), 0)
            FROM "postbox_pause""#;
        connection.execute(&database.sql(restore_sequence), [&database.schema])?;
    }

    if recreated.contains(&"lease") {
        // A stream without a lease row counts as new, and its `begin` setting could skip pending events.
        // Each stream with a cursor or held rows gets a free lease, with an epoch above any that its cursor rows have.
        let restore_leases = r#"INSERT INTO "postbox_lease" (stream, epoch, lasts)
            SELECT stream, max(epoch) + 1, 0
            FROM (
              SELECT stream, epoch FROM "postbox_cursor"
              UNION ALL
              SELECT stream, 0 FROM "postbox_held")
            GROUP BY stream"#;
        connection.execute_batch(&database.sql(restore_leases))?;
    }

    if recreated.contains(&"cursor") {
        // All events are read again, and would wait behind their own held rows. `replay` is 0 for a first delivery and
        // -1 for its dead letter, so replays stay. The new epoch keeps a running relay from recording its old position.
        let restart_streams = r#"DELETE FROM "postbox_held" WHERE replay IN (0, -1);
            UPDATE "postbox_lease" SET epoch = epoch + 1"#;
        connection.execute_batch(&database.sql(restart_streams))?;
    }
    Ok(())
}

/// The objects of a new database with the same parts and versions as the file, in the order of their creation.
fn expected(database: &Database) -> Result<Vec<Object>, Failure> {
    let reference = Connection::open_in_memory()?;
    for part in SQLITE {
        let version = recorded_version(database, part)?;
        ledger::require_known(part, version as i32).map_err(refused)?;

        let migrations = Vec::from_iter(part.steps.iter().take(version as usize).map(|step| step.template));
        for script in Product::Sqlite.current(part, version as i32).unwrap_or(&migrations) {
            reference.execute_batch(&prefixed(script, &database.schema))?;
        }
    }

    let select_objects = "SELECT type, name, sql
        FROM sqlite_schema
        WHERE sql IS NOT NULL
        ORDER BY rowid";
    let mut statement = reference.prepare(select_objects)?;
    let objects =
        statement.query_map([], |row| Ok(Object { kind: row.get(0)?, name: row.get(1)?, sql: row.get(2)? }))?;
    Ok(objects.collect::<Result<_, _>>()?)
}
