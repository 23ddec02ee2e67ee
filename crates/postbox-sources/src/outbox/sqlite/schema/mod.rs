//! Creates and migrates the tables, and verifies them whenever the outbox is opened.
//!
//! Migrations never drop a table, are idempotent, and are safe to run from several processes at once.
//!
//! A part is a separately installed piece of the schema, such as the outbox or the inbox. It has one step per version.
//! `schema` is the table name prefix.

use crate::outbox::sqlite::connection::error::{Failure, failed, refused};
use crate::outbox::sqlite::connection::{Database, NOW, prefixed};
use postbox::schema::{Migration, Part, SQLITE};
use postbox_db::internal::definition::{Catalog, Kind, Object, Product};
use postbox_db::internal::ledger::{self, Applied, Outdated};
use postbox_engine::{SourceError, key_of};
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, TransactionBehavior};
use std::path::Path;
use std::time::{Duration, Instant};

const OUTBOX: &Part = &SQLITE[0];

/// The newest version of the outbox that this build knows. Relays wait on an older one.
pub const VERSION: i64 = OUTBOX.steps.len() as i64;

/// SQLite stores this text and the printed scripts contain it, so even its white space must stay as it is.
const CREATE_MIGRATION_TABLE: &str = "CREATE TABLE IF NOT EXISTS \"postbox_migration\" (\
    part TEXT NOT NULL, version INTEGER NOT NULL, checksum TEXT NOT NULL, at INTEGER NOT NULL, PRIMARY KEY (part, \
    version)) STRICT;";

/// The trigger that rejects ids which the cursor has passed.
pub(super) const APPEND_TRIGGER: &str = "outbox_append";

/// How long a migration waits for the write lock, which a concurrent migration may hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the file if needed and migrates its outbox to [`VERSION`] atomically. Returns the previous version.
///
/// # Errors
/// The installed version is newer and incompatible, a table is missing, a checksum differs, or SQLite fails.
pub fn migrate(path: &Path, schema: &str) -> Result<i64, SourceError> {
    install(path, schema, OUTBOX)
}

/// Like [`migrate`], for any one part of the schema.
///
/// # Errors
/// The same as for [`migrate`].
pub fn install(path: &Path, schema: &str, part: &Part) -> Result<i64, SourceError> {
    let newest = part.steps.len() as i64;
    let database = Database::open_unchecked(path, schema, OpenFlags::SQLITE_OPEN_CREATE)?;

    let current = |connection: &Connection| {
        let journal: String = connection.pragma_query_value(None, "journal_mode", |row| row.get(0))?;
        let found = require_intact(&database, part)?;
        Ok((found >= newest && journal == "wal").then_some(found))
    };
    if let Some(found) = database.run("read the schema version", current)? {
        return Ok(found); // avoids the write lock, which a writer may hold for a long time
    }

    enter_wal(&database)?;
    // A migration must be durable when it returns.
    database.run("configure the connection", |c| Ok(c.pragma_update(None, "synchronous", "FULL")?))?;
    database.with_lock_timeout(LOCK_TIMEOUT, |database| apply(database, schema, part))
}

/// Runs the pending migrations in one transaction, and returns the previous version.
fn apply(database: &Database, schema: &str, part: &Part) -> Result<i64, SourceError> {
    database.transact("migrate", TransactionBehavior::Immediate, |connection| {
        for change in record_existing(database)? {
            tracing::warn!("{change}");
        }

        let found = recorded_version(database, part)?;
        for migration in part.steps.iter().filter(|step| i64::from(step.version) > found) {
            connection.execute_batch(&prefixed(migration.template, schema))?;
            record(database, part, migration)?;
        }
        Ok(found)
    })
}

/// Creates the migration table if necessary, and records the steps of all parts that have run and that it does not list.
/// Returns one line per part.
pub(super) fn record_existing(database: &Database) -> rusqlite::Result<Vec<String>> {
    database.connection.execute_batch(&database.sql(CREATE_MIGRATION_TABLE))?;
    let catalog = catalog(database)?;

    let mut changes = Vec::new();
    for part in SQLITE {
        let recorded = part_version(&database.connection, &database.schema, part)?;
        let steps = Product::Sqlite.unrecorded(part, recorded as i32, &catalog);

        steps.iter().try_for_each(|step| record(database, part, step))?;
        changes.extend(ledger::adopted(part, steps));
    }
    Ok(changes)
}

/// An emptied migration table still has the column that the outbox's version 2 adds.
fn record(database: &Database, part: &Part, step: &Migration) -> rusqlite::Result<()> {
    let is_extended = catalog(database)?.0.contains("column migration.compatible_from");
    let extend = if is_extended { "" } else { extend_ledger_sql(part, step) };

    let record_step = extend.to_owned() + &record_version_sql(part, step);
    database.connection.execute_batch(&prefixed(&record_step, &database.schema))
}

/// The SQL that [`install`] would run on a file without this part, for use with your own migration tool.
pub fn script(schema: &str, part: &Part) -> String {
    upgrade_script(schema, part, 0)
}

/// Like [`script`], for a file that has version `installed` of the part.
pub(super) fn upgrade_script(schema: &str, part: &Part, installed: i32) -> String {
    let mut script =
        format!("PRAGMA journal_mode = WAL;\nBEGIN IMMEDIATE;\n{}\n", prefixed(CREATE_MIGRATION_TABLE, schema));
    let pending = part.steps.iter().filter(|migration| migration.version > installed);
    script.extend(pending.map(|migration| step_sql(part, migration, schema)));
    script.push_str("COMMIT;\n");
    script
}

/// The version of the outbox in the file, or 0 if none is installed.
///
/// # Errors
/// The file does not exist, or SQLite cannot read it.
pub fn version(path: &Path, schema: &str) -> Result<i64, SourceError> {
    let database = Database::open_unchecked(path, schema, OpenFlags::empty())?;
    database.run("read the schema version", |c| Ok(part_version(c, schema, OUTBOX)?))
}

/// A warning to show before the first migration of a file that already has an application's tables. SQLite parses the
/// whole schema, so a library that cannot parse postbox's tables cannot read the application's tables either. Returns
/// `None` for any other file, including one that cannot be opened.
pub fn install_warning(path: &Path, schema: &str) -> Option<String> {
    let database = Database::open_unchecked(path, schema, OpenFlags::empty()).ok()?;
    // True if the file has any objects, and the migration table `?1` is not among them.
    let has_only_other_tables = "SELECT count(*) > 0 AND NOT max(name = ?1) FROM sqlite_schema";
    let migration_table = format!("{schema}_migration");
    let is_first: bool =
        database.connection.query_row(has_only_other_tables, [migration_table], |row| row.get(0)).ok()?;

    is_first.then(|| {
        format!(
            "{} already contains tables. After this migration, every program that opens the file needs SQLite 3.38 or later, \
             or 3.42 or later with trusted_schema=off; older versions may be unable to read any table in it",
            path.display()
        )
    })
}

/// The newest recorded version of a part, without any check; 0 when the part is not installed.
fn part_version(connection: &Connection, schema: &str, part: &Part) -> rusqlite::Result<i64> {
    let find_table = "SELECT 1 FROM sqlite_schema WHERE name = ?1";
    let table = connection.query_row(find_table, [format!("{schema}_migration")], |_| Ok(())).optional()?;
    if table.is_none() {
        return Ok(0);
    }

    let newest_version = r#"SELECT coalesce(max(version), 0)
        FROM "postbox_migration"
        WHERE part = ?1"#;
    connection.query_row(&prefixed(newest_version, schema), [part.name], |row| row.get(0))
}

/// Opens an existing file and checks that this build can work with its outbox.
pub(super) fn open_outbox(path: &Path, schema: &str) -> Result<Database, SourceError> {
    let (database, installed) = open_any_version(path, schema)?;
    require_current(path, installed)?;
    Ok(database)
}

/// Like [`open_outbox`], but also accepts an older outbox. Returns its version too.
pub(super) fn open_any_version(path: &Path, schema: &str) -> Result<(Database, i64), SourceError> {
    let database = Database::open_unchecked(path, schema, OpenFlags::empty())?;
    match database.run("read the schema version", |_| require_intact(&database, OUTBOX))? {
        0 => Err(refused(format!(
            "{}: the outbox with table prefix {schema:?} does not exist; hint: run `postbox migrate`",
            path.display()
        ))),
        installed => Ok((database, installed)),
    }
}

/// Fails if the `installed` version of the outbox needs a migration.
pub(super) fn require_current(path: &Path, installed: i64) -> Result<(), SourceError> {
    if installed >= VERSION {
        return Ok(());
    }

    let outdated = Outdated { part: OUTBOX.name, installed: installed as i32, needed: VERSION as i32 };
    Err(outdated.error(&path.display().to_string()))
}

/// Runs `work` with a new connection on a blocking thread. Dropping the future does not stop the work.
pub(super) async fn with_outbox<T: Send + 'static>(
    path: &Path,
    schema: &str,
    action: &'static str,
    work: impl FnOnce(&Database, &Connection) -> Result<T, Failure> + Send + 'static,
) -> Result<T, SourceError> {
    let path = path.to_owned();
    let schema = schema.to_owned();
    let task = tokio::task::spawn_blocking(move || {
        let database = open_outbox(&path, &schema)?;
        database.run(action, |c| work(&database, c))
    });
    task.await.expect("the SQLite admin task panicked")
}

/// Returns the recorded version of a part.
///
/// # Errors
/// This build cannot work with that version, or a table, a view or [`APPEND_TRIGGER`] is missing.
pub(super) fn require_intact(database: &Database, part: &Part) -> Result<i64, Failure> {
    let version = recorded_version(database, part)?;

    let is_required = |object: &Object| object.is_required() || object.name == APPEND_TRIGGER;
    let missing = missing(database, part, version)?.into_iter().filter(is_required);
    let missing = Vec::from_iter(missing.map(|object| format!("{}_{}", database.schema, object.name)));
    if !missing.is_empty() {
        return Err(refused(format!("{}: {}", database.path.display(), ledger::damaged(&missing))).into());
    }
    Ok(version)
}

/// The objects of this version of a part that do not exist. SQLite cannot drop a default or a primary key.
pub(super) fn missing(database: &Database, part: &Part, version: i64) -> rusqlite::Result<Vec<Object>> {
    let mut expected = Product::Sqlite.objects(part, version as i32);
    expected.retain(|object| !matches!(object.kind, Kind::Default | Kind::PrimaryKey));

    Ok(catalog(database)?.missing(&expected))
}

/// The objects whose names have the table prefix, without that prefix. A virtual table has no root page, and its columns
/// may need an extension.
fn catalog(database: &Database) -> rusqlite::Result<Catalog> {
    let list_objects = "WITH own AS MATERIALIZED (
          SELECT type, name, rootpage, substr(name, length(?1) + 1) AS object, substr(tbl_name, length(?1) + 1) AS owner
          FROM sqlite_schema
          WHERE instr(name, ?1) = 1 AND instr(tbl_name, ?1) = 1)
        SELECT iif(type = 'trigger', 'trigger ' || owner || '.', 'relation ') || object
        FROM own
        UNION ALL
        SELECT 'column ' || own.object || '.' || c.name
        FROM own, pragma_table_xinfo(own.name) c
        WHERE own.type = 'table' AND own.rootpage > 0
        UNION ALL
        SELECT 'key ' || own.object || '.PRIMARY'
        FROM own, pragma_table_xinfo(own.name) c
        WHERE own.type = 'table' AND own.rootpage > 0 AND c.pk = 1";

    let mut statement = database.connection.prepare(list_objects)?;
    let keys = statement.query_map([format!("{}_", database.schema)], |row| row.get(0))?;
    Ok(Catalog(keys.collect::<Result<_, _>>()?))
}

/// The recorded version of a part, if this build can work with it; 0 when the part is not installed.
pub(super) fn recorded_version(database: &Database, part: &Part) -> Result<i64, Failure> {
    if part_version(&database.connection, &database.schema, part)? == 0 {
        return Ok(0);
    }

    // `*`, because the table of a version 1 file has no column `compatible_from`.
    let select_applied = database.sql(
        r#"SELECT *
        FROM "postbox_migration"
        WHERE part = ?1
        ORDER BY version"#,
    );
    let mut statement = database.connection.prepare(&select_applied)?;
    let applied = statement.query_map([part.name], |row| {
        Ok(Applied {
            version: row.get("version")?,
            checksum: row.get("checksum")?,
            compatible_from: row.get("compatible_from").ok(),
        })
    })?;

    // Compares the checksums, and refuses a newer version whose `compatible_from` is above what this build knows.
    let version = ledger::verify(&applied.collect::<Result<Vec<_>, _>>()?, part, checksum);
    Ok(version.map_err(|why| refused(format!("{}: {why}", database.path.display())))?.into())
}

/// One version's script, followed by the statement that records it in the migration table.
fn step_sql(part: &Part, step: &Migration, schema: &str) -> String {
    prefixed(&[step.template, extend_ledger_sql(part, step), &record_version_sql(part, step)].concat(), schema)
        .into_owned()
}

/// `compatible_from` is the oldest version that a build must know to use the file. A version 1 file lacks that column.
/// Only the outbox has a version 2, so only its step adds the column.
fn extend_ledger_sql(part: &Part, step: &Migration) -> &'static str {
    match (part.name, step.version) {
        ("outbox", 2) => "\nALTER TABLE \"postbox_migration\" ADD COLUMN compatible_from INTEGER;",
        _ => "",
    }
}

/// SQL that records a step in the migration table.
fn record_version_sql(part: &Part, step: &Migration) -> String {
    let name = part.name;
    let version = step.version;
    let checksum = checksum(step);

    let (column, value) = match version {
        1 => ("", String::new()),
        _ => (", compatible_from", format!(", {}", step.compatible_from())),
    };
    format!(
        "\nINSERT INTO \"postbox_migration\" (part, version, checksum, at{column}) VALUES ('{name}', {version}, '{checksum}', {NOW}{value});\n"
    )
}

/// Hashes a step's SQL with the engine's `key_of`, which never changes between releases.
fn checksum(step: &Migration) -> String {
    format!("{:016x}", key_of("sqlite", step.template))
}

/// Switches the file to WAL mode, which persists. Readers then run concurrently with the writer, and a commit costs one
/// fsync. SQLite does not wait for the lock on this pragma, so this function retries.
fn enter_wal(database: &Database) -> Result<(), SourceError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let mut warned = false;
    loop {
        let mode =
            database.connection.pragma_update_and_check(None, "journal_mode", "WAL", |row| row.get::<_, String>(0));
        match mode {
            Ok(mode) if mode == "wal" => return Ok(()),
            Ok(mode) => {
                return Err(refused(format!(
                    "{}: could not change journal_mode from {mode} to WAL; hint: move the file to a local disk",
                    database.path.display()
                )));
            }
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) && Instant::now() < deadline => {
                if !warned {
                    warned = true;
                    let file = database.path.display();
                    tracing::warn!("{file}: waiting for the write lock, which another connection holds");
                }
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(error) => return Err(failed(&database.path, "set journal_mode WAL", error)),
        }
    }
}
