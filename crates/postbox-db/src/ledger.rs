//! Compares a database's `migration` table with the migrations of this build. The rule is the same on every database:
//! the steps that both know must have equal checksums, and every newer step must declare itself compatible.
//!
//! A part is a separately versioned piece of the schema, such as the outbox or the inbox. A step is one of its
//! migrations.

use postbox::schema::{Migration, Part};
use postbox_engine::{SourceError, SourceErrorKind};
use std::fmt;

/// One row of the `migration` table.
pub struct Applied {
    pub version: i32,
    pub checksum: String,
    /// A build can run on this version if it knows at least the version `compatible_from`. `None` counts as `version`
    /// itself, and occurs because version 1 schemas lack the column.
    pub compatible_from: Option<i32>,
}

/// Returns the installed version of the part, or 0 if it is not installed. `applied` is in version order.
///
/// # Errors
/// Why this build cannot work with the schema, with a hint.
pub fn verify(applied: &[Applied], part: &Part, checksum: fn(&Migration) -> String) -> Result<i32, String> {
    let name = part.name;
    let known = part.steps.len() as i32;
    if let Some(newer) = applied.iter().find(|row| row.compatible_from.unwrap_or(row.version) > known) {
        return Err(format!(
            "the {name} has version {}, which is not compatible with this build (version {known}); \
             hint: use a newer postbox",
            newer.version
        ));
    }

    for (step, row) in part.steps.iter().zip(applied) {
        let expected = checksum(step);
        if step.version != row.version || expected != row.checksum {
            return Err(format!(
                "checksum mismatch in the {name}: the migration table has {} for version {}, \
                 and this build has {expected} for version {}; \
                 hint: another build of postbox created the schema, so use that build or migrate into a new schema",
                row.checksum, row.version, step.version,
            ));
        }
    }
    Ok(applied.last().map_or(0, |row| row.version))
}

/// An installed part that needs a migration.
#[derive(Debug)]
pub struct Outdated {
    pub part: &'static str,
    pub installed: i32,
    pub needed: i32,
}

impl Outdated {
    /// The error is no refusal, so that a relay or a receiver tries again. `place` names the schema or the file.
    pub fn error(&self, place: &str) -> SourceError {
        let message =
            format!("{place}: {self}; hint: run `postbox setup`, and see \"Upgrading from 0.7.0\" in the changelog");
        SourceError::new(SourceErrorKind::Unavailable, message)
    }
}

impl fmt::Display for Outdated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outdated { part, installed, needed } = self;
        match *part {
            "table_source" | "wal_source" => write!(f, "the side tables have")?,
            _ => write!(f, "the {part} has")?,
        }
        write!(f, " version {installed}, but this release of postbox needs version {needed}")
    }
}

impl std::error::Error for Outdated {}

/// The error for an installed part that has lost some of its objects.
pub fn damaged(missing: &[String]) -> String {
    format!(
        "missing: {}; hint: rename back what was renamed, or run `postbox repair` to recreate it",
        missing.join(", ")
    )
}

/// Refuses to repair a version that this build does not know. The build may be able to run on that schema, but would
/// recreate its objects in their old form.
pub fn require_known(part: &Part, version: i32) -> Result<(), String> {
    if version > part.steps.len() as i32 {
        return Err(format!(
            "this build cannot repair version {version} of the {}; hint: use a newer postbox",
            part.name
        ));
    }
    Ok(())
}

/// The hint for a migration that finds only some of its objects already there.
pub const NAME_TAKEN: &str = "if that object is postbox's, restore the schema's missing tables or the rows of its \
    migration table from a backup; otherwise choose another source.schema";

/// What to tell the operator about steps that had run without a record, and now have one.
pub fn adopted(part: &Part, steps: &[Migration]) -> Option<String> {
    let version = steps.last()?.version;
    let name = part.name;

    let hint = if name == "queue" { "; hint: if its tables were emptied, subscribe the consumers again" } else { "" };
    Some(format!("recorded version {version} of the {name}, which the migration table did not list{hint}"))
}

/// The error for a missing `table` whose `object`, such as its primary key, still exists. `repair` would put an empty
/// table in place of one that still has its rows under another name.
pub fn renamed(table: &str, object: &str) -> String {
    format!("table {table} was renamed, and {object} refers to it; hint: rename the table back, or drop both")
}
