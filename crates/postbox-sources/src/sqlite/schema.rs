//! The tables: made, versioned, printed. Never dropped; safe when several processes start at once, and to repeat.

use super::connection::{Database, NOW, prefixed};
use super::error::{Failure, failed, refused};
use super::repair::require_intact;
use crate::ledger::{self, Applied};
use postbox::schema::{Migration, Part, SQLITE};
use postbox_engine::{SourceError, key_of};
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, TransactionBehavior};
use std::path::Path;
use std::time::{Duration, Instant};

const OUTBOX: &Part = &SQLITE[0];

/// The newest version of the outbox that this build knows.
pub const VERSION: i64 = OUTBOX.steps.len() as i64;

pub(super) const LEDGER: &str = "CREATE TABLE IF NOT EXISTS \"postbox_migration\" (\
    part TEXT NOT NULL, version INTEGER NOT NULL, checksum TEXT NOT NULL, at INTEGER NOT NULL, PRIMARY KEY (part, version)) STRICT;";

/// How long a migration waits for the others that start at the same time.
const PATIENCE: Duration = Duration::from_secs(30);

/// Makes the file where there is none, and brings its outbox to [`VERSION`], all or none. Returns the version found.
///
/// # Errors
/// Newer and incompatible tables, missing tables, tables that another script made, and everything SQLite has to say about the file.
pub fn migrate(path: &Path, schema: &str) -> Result<i64, SourceError> {
    install(path, schema, OUTBOX)
}

/// The same for one part of the tables.
///
/// # Errors
/// As [`migrate`].
pub fn install(path: &Path, schema: &str, part: &Part) -> Result<i64, SourceError> {
    let newest = part.steps.len() as i64;
    let database = Database::open_unchecked(path, schema, OpenFlags::SQLITE_OPEN_CREATE)?;
    let current = |c: &Connection| {
        let journal: String = c.pragma_query_value(None, "journal_mode", |row| row.get(0))?;
        let found = require_intact(&database, part)?;
        Ok((found >= newest && journal == "wal").then_some(found))
    };
    if let Some(found) = database.attempt("read its version", current)? {
        return Ok(found); // without the lock, which a writer may have for long
    }
    enter_wal(&database)?;
    // What a migration changes is on the disk when it returns.
    database.attempt("set it up", |c| Ok(c.pragma_update(None, "synchronous", "FULL")?))?;
    database.with_patience(PATIENCE, |database| apply(database, schema, part))
}

fn apply(database: &Database, schema: &str, part: &Part) -> Result<i64, SourceError> {
    database.transact("migrate", TransactionBehavior::Immediate, |c| {
        c.execute_batch(&prefixed(LEDGER, schema))?;
        let found = recorded(database, part)?;
        for migration in part.steps.iter().filter(|step| i64::from(step.version) > found) {
            c.execute_batch(&step(part, migration, schema))?;
        }
        Ok(found)
    })
}

/// All statements that [`install`] would run on a file without this part, for those who run DDL themselves.
pub fn script(schema: &str, part: &Part) -> String {
    let mut script = format!("PRAGMA journal_mode = WAL;\nBEGIN IMMEDIATE;\n{}\n", prefixed(LEDGER, schema));
    part.steps.iter().for_each(|migration| script.push_str(&step(part, migration, schema)));
    script.push_str("COMMIT;\n");
    script
}

/// The version of the outbox in the file; zero without any.
///
/// # Errors
/// No such file, and everything SQLite has to say about it.
pub fn version(path: &Path, schema: &str) -> Result<i64, SourceError> {
    let database = Database::open_unchecked(path, schema, OpenFlags::empty())?;
    database.attempt("read its version", |c| Ok(part_version(c, schema, OUTBOX)?))
}

/// What to tell the operator before the first migration of a file that already has an application's tables. SQLite parses
/// the whole schema, so a library that cannot parse our tables cannot read the application's tables either.
/// `None` for any other file, including one that cannot be opened.
pub fn install_warning(path: &Path, schema: &str) -> Option<String> {
    let database = Database::open_unchecked(path, schema, OpenFlags::empty()).ok()?;
    let sql = "SELECT count(*) > 0 AND NOT max(name = ?1) FROM sqlite_schema";
    let is_first: bool = database.connection.query_row(sql, [format!("{schema}_migration")], |row| row.get(0)).ok()?;
    is_first.then(|| {
        format!(
            "{} has tables of its own. After this migration, every program that opens the file needs SQLite 3.38 or later, \
             or 3.42 or later with trusted_schema=off; older versions may be unable to read any table in it",
            path.display()
        )
    })
}

fn part_version(c: &Connection, schema: &str, part: &Part) -> rusqlite::Result<i64> {
    let there = c
        .query_row("SELECT 1 FROM sqlite_schema WHERE name = ?1", [format!("{schema}_migration")], |_| Ok(()))
        .optional()?;
    if there.is_none() {
        return Ok(0);
    }
    let newest = "SELECT coalesce(max(version), 0) FROM \"postbox_migration\" WHERE part = ?1";
    c.query_row(&prefixed(newest, schema), [part.name], |r| r.get(0))
}

/// The recorded version of a part, if this build can work with it; 0 when the part is not installed.
pub(super) fn recorded(database: &Database, part: &Part) -> Result<i64, Failure> {
    if part_version(&database.connection, &database.schema, part)? == 0 {
        return Ok(0);
    }
    let sql = database.sql("SELECT * FROM \"postbox_migration\" WHERE part = ?1 ORDER BY version");
    let mut rows = database.connection.prepare(&sql)?;
    let applied = rows.query_map([part.name], |row| {
        Ok(Applied {
            version: row.get("version")?,
            checksum: row.get("checksum")?,
            compatible_from: row.get("compatible_from").ok(),
        })
    })?;
    let version = ledger::verify(&applied.collect::<Result<Vec<_>, _>>()?, part, checksum);
    Ok(version.map_err(|why| refused(format!("{}: {why}", database.path.display())))?.into())
}

/// One version's script and its line in the ledger.
fn step(part: &Part, step: &Migration, schema: &str) -> String {
    prefixed(&(step.template.to_owned() + &record(part, step)), schema).into_owned()
}

pub(super) fn record(part: &Part, step: &Migration) -> String {
    let (name, version, checksum) = (part.name, step.version, checksum(step));
    format!(
        "\nINSERT INTO \"postbox_migration\" (part, version, checksum, at) VALUES ('{name}', {version}, '{checksum}', {NOW});\n"
    )
}

fn checksum(step: &Migration) -> String {
    format!("{:016x}", key_of("sqlite", step.template))
}

/// WAL lets readers and the one writer work side by side, and a commit costs one fsync. The mode stays with the file.
/// SQLite does not wait for its lock here, so this does.
fn enter_wal(database: &Database) -> Result<(), SourceError> {
    let (deadline, mut told) = (Instant::now() + PATIENCE, false);
    loop {
        let mode = database.connection.pragma_update_and_check(None, "journal_mode", "WAL", |r| r.get::<_, String>(0));
        match mode {
            Ok(mode) if mode == "wal" => return Ok(()),
            Ok(mode) => {
                return Err(refused(format!(
                    "{}: SQLite keeps journal_mode {mode} here instead of WAL. Move the file to a local disk",
                    database.path.display()
                )));
            }
            Err(e) if e.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) && Instant::now() < deadline => {
                if !std::mem::replace(&mut told, true) {
                    let file = database.path.display();
                    tracing::warn!("{file}: waiting for the write lock, which another connection holds");
                }
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(e) => return Err(failed(&database.path, "switch it to journal_mode WAL", e)),
        }
    }
}
