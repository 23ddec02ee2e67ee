//! The findings of `postbox check` for a SQLite file.

use crate::admin::Finding;
use crate::outbox::sqlite::admin::streams::check_cursors;
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::schema::{missing, require_current, require_intact};
use postbox::schema::SQLITE;
use postbox_db::internal::definition::Kind;
use postbox_db::internal::ledger;
use rusqlite::{Connection, OpenFlags};
use std::path::Path;

/// Checks that a relay can use the file, without changing it. Errors are returned as findings.
pub async fn check(path: &Path, schema: &str) -> Vec<Finding> {
    let file = path.to_owned();
    let prefix = schema.to_owned();
    let checked = tokio::task::spawn_blocking(move || check_file(&file, &prefix)).await;
    checked.unwrap_or_else(|e| vec![bad(format!("{}: {e}", path.display()), None)])
}

fn check_file(path: &Path, schema: &str) -> Vec<Finding> {
    let database = match Database::open_unchecked(path, schema, OpenFlags::empty()) {
        Ok(database) => database,
        Err(error) => return vec![bad(error.to_string(), None)], // the message includes the hint
    };

    let mut findings = vec![good(format!("{}: opened, SQLite {}", path.display(), rusqlite::version()))];
    if let Err(error) = database.run("check the database", |c| check_database(&database, c, &mut findings)) {
        findings.push(bad(error.to_string(), None));
    }
    findings
}

/// Adds a finding for each check, and stops at the first error.
fn check_database(database: &Database, connection: &Connection, findings: &mut Vec<Finding>) -> Result<(), Failure> {
    let shown = database.path.display();
    let schema = &database.schema;

    // The first part of the schema is the outbox. Version 0 means that it is not installed.
    let version = require_intact(database, &SQLITE[0])?;
    if version == 0 {
        findings.push(bad(format!("{shown}: the outbox does not exist"), Some("postbox migrate")));
        return Ok(());
    }
    findings.push(match require_current(&database.path, version) {
        Ok(()) => good(format!("tables {schema}_*: version {version}")),
        Err(error) => bad(error.message, None),
    });

    let mode: String = connection.query_row("PRAGMA journal_mode", [], |row| row.get(0))?;
    findings.push(if mode == "wal" {
        good("journal_mode: wal")
    } else {
        bad(format!("journal_mode: {mode}; readers and writers block each other"), Some("postbox migrate"))
    });

    // Takes the write lock without writing anything.
    connection.execute_batch("BEGIN IMMEDIATE; ROLLBACK")?;
    findings.push(good(format!("{shown}: writable")));

    for cursor in check_cursors(database, connection)? {
        let stream = cursor.stream;
        findings.push(if cursor.is_ahead {
            bad(
                format!("stream {stream}: the cursor is beyond the newest event; the outbox was recreated"),
                Some("postbox rebase"),
            )
        } else {
            good(format!("stream {stream}: the cursor is valid"))
        });
    }

    // The other parts, such as the inbox, are optional. One that is not installed passes.
    for part in SQLITE {
        let version = require_intact(database, part)?;

        for object in missing(database, part, version)? {
            findings.push(if object.kind == Kind::Column {
                let what = format!("{shown}: missing: column {schema}_{}.{}", object.table, object.name);
                bad(what, Some("rename it back, or restore it with ALTER TABLE"))
            } else {
                Finding::warning(format!("{shown}: {}", ledger::damaged(&[format!("{schema}_{}", object.name)])))
            });
        }
    }
    Ok(())
}

fn good(what: impl Into<String>) -> Finding {
    Finding::passed(what.into())
}

fn bad(what: impl Into<String>, remedy: Option<&str>) -> Finding {
    Finding { remedy: remedy.map(Into::into), ..Finding::failed(what.into()) }
}
