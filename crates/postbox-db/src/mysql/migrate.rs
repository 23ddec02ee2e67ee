//! Applies migrations over a connection, with the same result as piping the printed script into the client.
//!
//! MySQL commits each DDL statement separately. The table `migration_progress` therefore records how far an unfinished
//! step got. The next run resumes there, and can tell the step's own objects from someone else's with the same names.
//!
//! A part is a separately installable piece of postbox's schema, such as the inbox, and a step is one of its versions.
//! The table `migration`, also called the ledger, records the finished steps.

use super::error::{UNKNOWN_COLUMN, UNKNOWN_DATABASE, UNKNOWN_TABLE, failed, number};
use super::queue_lock::{lock_queue, wait_for_workers};
use super::script::{checksum, create_ledger, dropped_by, hash, record};
use super::target::Target;
use super::{catalog, foreign_routines_sql, replacement};
use crate::admin::Migrated;
use crate::definition::{Catalog, Kind, Product, lexer};
use crate::error::refused;
use crate::ledger::{self, Applied};
use crate::names::quote_mysql as quote;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postbox::schema::{Migration, Part};
use postbox_engine::{SourceError, SourceErrorKind, key_of};

/// How long to wait for a concurrent migration, in seconds. A migration normally takes about one.
const LOCK_TIMEOUT_SECONDS: u32 = 300;

/// The errors for a table, column, index, routine or event that already exists.
const ALREADY_EXISTS: [u16; 5] = [1050, 1060, 1061, 1304, 1537];

/// From these versions on, a part's new routines get the definer of the named older routine, whoever migrates.
const KEEPS_OWNER_FROM: [(&str, i32, &str); 2] = [("queue", 5, "take"), ("inbox", 3, "accept")];

/// The tables and views that a step adds to a part in use. Each gets the grants of the older table beside it.
const TABLES_GRANTED_LIKE: [((&str, i32), &str, &str); 7] = [
    (SCHEDULE_STEP, "schedule", "outbox_sequence"),
    (("inbox", 3), "inbox_horizon", "inbox"),
    (("queue", 7), "queue_unhandled", "queue"),
    (("queue", 8), "queue_type", "queue"),
    (("queue", 8), "queue_future", "queue"),
    (("queue", 8), "queue_outage", "queue"),
    (("queue", 9), "queue_wanted", "queue_declaration"),
];

/// The step that adds schedules. Its procedures get the grants of `publish`.
const SCHEDULE_STEP: (&str, i32) = ("outbox", 4);

/// The step that adds the procedure `join_queue`, which every worker calls, and replaces `dispatch_leases`.
const JOIN_QUEUE_STEP: (&str, i32) = ("queue", 9);

/// The routines that exist from that step on, and that a worker or a relay calls with its own privileges. Each gets the grants
/// of the older routine beside it.
const GRANTED_LIKE: [(&str, &str); 12] = [
    ("join_queue", "dispatch_leases"),
    ("declare_worker", "dispatch_leases"),
    ("end_frozen", "dispatch_leases"),
    ("queue_find_holders", "dispatch_leases"),
    ("queue_kill", "dispatch_leases"),
    ("queue_postpone", "dispatch_leases"),
    ("queue_note_refusal", "dispatch_leases"),
    ("queue_pause", "dispatch_leases"),
    ("pause_consumer", "defer"),
    ("queue_admit", "queue_promote_some"),
    ("queue_choose_order", "queue_promote_some"),
    ("queue_inherit_page", "queue_promote_some"),
];

/// Returns the verified version of the part, or 0 if the part, the `migration` table or the database does not exist.
pub(super) async fn installed(conn: &mut Conn, database: &str, part: &Part) -> Result<i32, SourceError> {
    let schema = quote(database);
    let read_steps = format!(
        "SELECT version, checksum, compatible_from
         FROM {schema}.migration
         WHERE part = ?
         ORDER BY 1"
    );
    let rows: Vec<mysql_async::Row> = match conn.exec(read_steps, (part.name,)).await {
        Ok(rows) => rows,
        Err(error) => match number(&error) {
            Some(UNKNOWN_DATABASE | UNKNOWN_TABLE) => return Ok(0),
            Some(UNKNOWN_COLUMN) => return Err(foreign_table(database, "migration")),
            _ => return Err(failed("read the schema version", error)),
        },
    };

    let mut applied = Vec::new();
    for row in rows {
        let (version, checksum, compatible_from) =
            mysql_async::from_row_opt(row).map_err(|_| foreign_table(database, "migration"))?;
        applied.push(Applied { version, checksum, compatible_from });
    }
    ledger::verify(&applied, part, checksum).map_err(refused)
}

/// Brings the part in `database` to the newest version, and creates the database if necessary. It is safe to repeat,
/// to interrupt and to run concurrently.
pub async fn migrate(target: &Target, database: &str, part: &Part) -> Result<Migrated, SourceError> {
    let target = if part.name == "outbox" { target.clone() } else { target.without_outbox() };

    let mut conn = target.connect().await?;
    let result = migrate_on(&target, &mut conn, database, part).await;
    // Ending the session releases the lock and rolls back a failed statement's transaction.
    let _ = conn.disconnect().await;
    result
}

async fn migrate_on(target: &Target, conn: &mut Conn, database: &str, part: &Part) -> Result<Migrated, SourceError> {
    lock(conn, database).await?;

    let found = conn.query_first::<String, _>(foreign_routines_sql(database)).await;
    if let Some(problem) = found.map_err(|error| failed("check postbox's routines", error))? {
        return Err(refused(problem));
    }

    let mut from = installed(conn, database, part).await?;
    if from < part.steps.len() as i32 {
        record_existing(conn, database).await?;
        from = installed(conn, database, part).await?;
    }

    let mut locked = None;
    for step in part.steps.iter().filter(|step| step.version > from) {
        if from == 0 {
            Step { conn, database, part, step }.apply().await?;
            continue;
        }

        // Workers must not call a routine between its DROP and its CREATE, or one whose callees a later step installs.
        if part.name == "queue" && locked.is_none() && replaces_routines(step) {
            locked = Some(lock_queue(target, database).await?);
            wait_for_workers(conn, database).await?;
        }
        Step { conn, database, part, step }.upgrade().await?;
    }

    if let Some(locked) = locked {
        let _ = locked.disconnect().await;
    }

    target.ownership.require(conn, true).await?;
    Ok(Migrated { from, to: from.max(part.steps.len() as i32), retention_changed: false })
}

/// Whether a step after the `installed` version has begun, so that some objects may already have their new form.
pub(super) async fn is_unfinished(
    conn: &mut Conn,
    database: &str,
    part: &Part,
    installed: i32,
) -> Result<bool, SourceError> {
    let find_progress = format!(
        "SELECT 1
         FROM {}.migration_progress
         WHERE part = ? AND version > ?",
        quote(database)
    );

    match conn.exec_first::<i64, _, _>(find_progress, (part.name, installed)).await {
        Ok(row) => Ok(row.is_some()),
        Err(error) if number(&error) == Some(UNKNOWN_TABLE) => Ok(false),
        Err(error) => Err(failed("read the migration's progress", error)),
    }
}

/// Identifies the statements that a step's progress counts. Those of the queue depend on the build's routines.
fn script_checksum(step: &Migration) -> String {
    hash(step.script())
}

fn replaces_routines(step: &Migration) -> bool {
    step.script().lines().any(|line| dropped_by(line).is_some())
}

/// Records the steps of all parts that have run, and that the table `migration` does not list.
async fn record_existing(conn: &mut Conn, database: &str) -> Result<(), SourceError> {
    let catalog = catalog::read(conn, database).await?;

    for part in Product::MySql.parts() {
        // Whoever uses a part reports why its records do not fit this build.
        let Ok(recorded) = installed(conn, database, part).await else { continue };
        let steps = Product::MySql.unrecorded(part, recorded, &catalog);

        let mut count = 0;
        while let Some(step) = steps.get(count)
            && (Step { conn, database, part, step }).adopt().await?
        {
            count += 1;
        }
        ledger::adopted(part, &steps[..count]).inspect(|change| tracing::warn!("{change}"));
    }
    Ok(())
}

/// Takes the database's migration lock, which the session holds until it ends.
pub(super) async fn lock(conn: &mut Conn, database: &str) -> Result<(), SourceError> {
    // A lock name has at most 64 characters, and some servers ignore the case of database names.
    let name = format!("postbox_migrate_{:016x}", key_of("mysql", &database.to_lowercase()));
    let locked: Option<Option<i64>> = conn
        .query_first(format!("SELECT get_lock('{name}', {LOCK_TIMEOUT_SECONDS})"))
        .await
        .map_err(|error| failed("take the migration lock", error))?;

    // get_lock() returns 1 on success, 0 after the timeout, and NULL after an error.
    if locked.flatten() != Some(1) {
        let message = format!(
            "MySQL: another migration of database {database} is still running; hint: retry later, or find its \
             connection with SELECT is_used_lock('{name}')"
        );
        return Err(SourceError::new(SourceErrorKind::Unavailable, message));
    }
    Ok(())
}

fn foreign_table(database: &str, table: &str) -> SourceError {
    refused(format!("table {database}.{table} does not belong to postbox; hint: choose another source.schema"))
}

/// How far an earlier run of a step got.
#[derive(Clone, Copy, Default)]
struct Progress {
    /// The number of statements that are known to have succeeded.
    done: usize,
    /// Whether the next statement was sent, with an unknown outcome.
    in_flight: bool,
}

/// One migration step, on a connection that holds the migration lock.
struct Step<'a> {
    conn: &'a mut Conn,
    database: &'a str,
    part: &'a Part,
    step: &'a Migration,
}

impl Step<'_> {
    async fn apply(&mut self) -> Result<(), SourceError> {
        let statements = lexer::statements(self.step.script(), Product::MySql);
        let recorded = self.progress().await?;
        let catalog = catalog::read(self.conn, self.database).await?;
        let mut progress = self.check_objects(&catalog, recorded)?;

        // Since the interruption, a repair may have brought back the old version of a dropped routine.
        if progress.done > 0 && statements[progress.done - 1].starts_with("DROP ") {
            progress = Progress { done: progress.done - 1, in_flight: false };
        }

        self.create_bookkeeping().await.map_err(|error| self.failed(error))?;
        self.run(&statements, progress).await.map_err(|error| self.failed(error))
    }

    /// Applies the step to a part that is in use. Its users keep their grants, and get the new objects.
    async fn upgrade(&mut self) -> Result<(), SourceError> {
        let this_step = (self.part.name, self.step.version);
        let grants = replacement::grants(self.conn, self.database).await;

        let applied = self.apply().await;
        replacement::restore_grants(self.conn, self.database, &grants).await;
        applied?;

        for (_, table, model) in TABLES_GRANTED_LIKE.iter().filter(|(step, ..)| *step == this_step) {
            replacement::copy_table_grants(self.conn, self.database, model, table).await;
        }
        if this_step == SCHEDULE_STEP {
            for routine in ["store_schedule", "remove_schedule"] {
                replacement::copy_routine_grants(self.conn, self.database, "publish", routine).await;
            }
        }
        if this_step == JOIN_QUEUE_STEP {
            for (routine, model) in GRANTED_LIKE {
                replacement::copy_routine_grants(self.conn, self.database, model, routine).await;
            }
        }
        Ok(())
    }

    /// Records the step without running it. Returns false for an interrupted step, which must resume instead.
    async fn adopt(&mut self) -> Result<bool, SourceError> {
        let progress = self.progress().await?;
        if progress.done > 0 || progress.in_flight {
            return Ok(false);
        }

        let lost_rows = catalog::damage(self.conn, self.database, Product::MySql.initial_rows(self.step)).await?;
        let mut statements = lost_rows.repair_sql().map_err(refused)?;
        statements.extend([record(&lost_rows.schema, self.part, self.step), "COMMIT".into()]);

        self.create_bookkeeping().await.map_err(|error| self.failed(error))?;
        for statement in statements {
            self.conn.query_drop(statement).await.map_err(|error| self.failed(error))?;
        }
        Ok(true)
    }

    async fn progress(&mut self) -> Result<Progress, SourceError> {
        let sql = format!("SELECT checksum, statements_done, in_flight FROM {}", self.progress_row());
        match self.conn.query_first::<(String, usize, bool), _>(sql).await {
            Ok(Some((sum, done, in_flight))) if sum == script_checksum(self.step) => Ok(Progress { done, in_flight }),
            // The progress of another build's SQL says nothing about these statements.
            Ok(_) => Ok(Progress::default()),
            Err(error) => match number(&error) {
                Some(UNKNOWN_DATABASE | UNKNOWN_TABLE) => Ok(Progress::default()),
                Some(UNKNOWN_COLUMN) => Err(foreign_table(self.database, "migration_progress")),
                _ => Err(self.failed(error)),
            },
        }
    }

    /// Compares the database's objects with the recorded progress, before anything is changed. Returns where to resume.
    fn check_objects(&self, catalog: &Catalog, progress: Progress) -> Result<Progress, SourceError> {
        let mut created = Product::MySql.added_by(self.step);
        created.retain(|object| !object.is_inline() && object.kind != Kind::Rows);

        // Of the objects that the step creates, an own one exists and an earlier run has sent its statement. A foreign
        // one exists although no run has. A dropped one was created by an earlier run, and is gone.
        let mut has_own_objects = false;
        let mut dropped = Vec::new();
        let mut foreign = Vec::new();
        for object in created {
            let index = object.statements[0].position;
            let exists = catalog.has(&object);
            let has_succeeded = index < progress.done;
            let was_attempted = index < progress.done + usize::from(progress.in_flight);

            if exists && was_attempted {
                has_own_objects = true;
            } else if exists {
                foreign.push(object.to_string());
            } else if has_succeeded {
                dropped.push(object.to_string());
            }
        }

        // Later steps drop these routines if they exist, so they must not be somebody else's.
        if self.step.version == 1 {
            let replaced = self.part.steps.iter().flat_map(|step| step.script().lines()).filter_map(dropped_by);
            foreign.extend(replaced.filter(|name| catalog.has_routine(name)).map(|name| format!("routine {name}")));
        }

        if !foreign.is_empty() {
            return Err(self.names_taken(&foreign));
        }
        if dropped.is_empty() {
            return Ok(progress);
        }
        if has_own_objects {
            return Err(self.cannot_resume(&dropped));
        }
        // Someone has cleaned up after the failed run.
        Ok(Progress::default())
    }

    /// The error for objects that exist, although this step has not created them.
    fn names_taken(&self, objects: &[String]) -> SourceError {
        let database = self.database;
        let name = self.part.name;
        let version = self.step.version;
        let hint = ledger::NAME_TAKEN;
        refused(format!(
            "database {database} already has {}, but its migration table has no record of version {version} of \
             the {name}; hint: {hint}",
            objects.join(", ")
        ))
    }

    /// The error for an unfinished step of whose objects only some were dropped.
    fn cannot_resume(&self, dropped: &[String]) -> SourceError {
        let database = self.database;
        let name = self.part.name;
        let version = self.step.version;
        refused(format!(
            "cannot resume the migration of the {name} in database {database}, because {} was dropped; hint: drop \
             the other objects that version {version} of the {name} created, then run `postbox migrate` again",
            dropped.join(", ")
        ))
    }

    /// Creates the database and the tables `migration` and `migration_progress`, unless they exist.
    async fn create_bookkeeping(&mut self) -> mysql_async::Result<()> {
        let schema = quote(self.database);
        // Even with IF NOT EXISTS, CREATE DATABASE needs a privilege, so it runs only when it is necessary.
        match self.conn.query_drop(create_ledger(&schema)).await {
            Err(error) if number(&error) == Some(UNKNOWN_DATABASE) => {
                self.conn.query_drop(format!("CREATE DATABASE IF NOT EXISTS {schema}")).await?;
                self.conn.query_drop(create_ledger(&schema)).await?;
            }
            result => result?,
        }

        let create_progress = format!(
            "CREATE TABLE IF NOT EXISTS {schema}.migration_progress (
               part varchar(32),
               version int,
               checksum char(16) NOT NULL,
               statements_done int NOT NULL,
               in_flight boolean NOT NULL,
               PRIMARY KEY (part, version)
             ) ENGINE = InnoDB"
        );
        self.conn.query_drop(create_progress).await
    }

    /// Runs the statements that are left, and then replaces the step's progress by its record.
    async fn run(&mut self, statements: &[&str], resumed: Progress) -> mysql_async::Result<()> {
        let schema = quote(self.database);
        for (index, template) in statements.iter().enumerate() {
            if template.starts_with("SET ") {
                // Session settings must be repeated when a step resumes.
                self.conn.query_drop(*template).await?;
            } else if index >= resumed.done && !template.starts_with("CREATE DATABASE ") {
                // `create_bookkeeping` has made sure that the database exists, and CREATE DATABASE needs a privilege.
                let repeated = index == resumed.done && resumed.in_flight;
                self.run_once(template, index, repeated).await?;
            }
        }

        // The record and the end of the progress commit together.
        self.conn.query_drop("START TRANSACTION").await?;
        self.conn.query_drop(record(&schema, self.part, self.step)).await?;
        self.conn.query_drop(format!("DELETE FROM {}", self.progress_row())).await?;
        self.conn.query_drop("COMMIT").await
    }

    /// Runs one statement and records it. `repeated` means that an interrupted run may already have executed it.
    async fn run_once(&mut self, template: &str, index: usize, repeated: bool) -> mysql_async::Result<()> {
        self.save(Progress { done: index, in_flight: true }).await?;

        // An INSERT commits together with its progress. DDL commits by itself, and fails if it is repeated.
        self.conn.query_drop("START TRANSACTION").await?;
        let kept =
            KEEPS_OWNER_FROM.iter().find(|(part, from, _)| *part == self.part.name && self.step.version >= *from);
        let result = if let Some((_, _, model)) = kept {
            replacement::run(self.conn, self.database, template, model).await
        } else {
            self.conn.query_drop(template.replace("{schema}", &quote(self.database))).await
        };

        if let Err(error) = result {
            match number(&error) {
                Some(number) if repeated && ALREADY_EXISTS.contains(&number) => {}
                Some(_) if !repeated => {
                    // The statement had no effect, so an object that appears under its name later is not ours. The
                    // statement's error matters more than a failure to record that.
                    let _ = self.conn.query_drop("ROLLBACK").await;
                    let _ = self.save(Progress { done: index, in_flight: false }).await;
                    return Err(error);
                }
                _ => return Err(error),
            }
        }

        self.save(Progress { done: index + 1, in_flight: false }).await?;
        self.conn.query_drop("COMMIT").await
    }

    async fn save(&mut self, Progress { done, in_flight }: Progress) -> mysql_async::Result<()> {
        let save_progress = format!(
            "REPLACE INTO {schema}.migration_progress (part, version, checksum, statements_done, in_flight)
             VALUES ('{part}', {version}, '{checksum}', {done}, {in_flight})",
            schema = quote(self.database),
            part = self.part.name,
            version = self.step.version,
            checksum = script_checksum(self.step),
        );
        self.conn.query_drop(save_progress).await
    }

    /// The table and the condition that select this step's progress.
    fn progress_row(&self) -> String {
        let schema = quote(self.database);
        let name = self.part.name;
        let version = self.step.version;
        format!("{schema}.migration_progress WHERE part = '{name}' AND version = {version}")
    }

    fn failed(&self, error: mysql_async::Error) -> SourceError {
        failed(&format!("migrate the {} in database {}", self.part.name, self.database), error)
    }
}
