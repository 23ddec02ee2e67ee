//! `postbox check` and `postbox repair` on MySQL: finds the installed parts' missing objects, and creates them again. By
//! default, a dump has neither routines nor events. An event here is a job of MySQL's scheduler (`CREATE EVENT`).
//!
//! An orphan is an object that exists, but whose definer does not.

use super::catalog;
use super::definers::{self, Defined};
use super::error::failed;
use super::foreign_routines_sql;
use super::migrate::{installed, is_unfinished, lock};
use super::queue_lock::lock_queue;
use super::target::Target;
use crate::admin::Finding;
use crate::definition::{Catalog, Damage, Kind, Object, Product};
use crate::dialect::Dialect;
use crate::error::refused;
use crate::{ledger, queue_faults};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postbox::schema::Part;
use postbox_engine::SourceError;

const ACTION: &str = "repair the schema";
/// Each migration begins with these settings. A routine keeps those under which it was created, so a repair sets them
/// too.
const SETTINGS: &str = "SET sql_mode = 'TRADITIONAL', NAMES utf8mb4";

/// What a repair covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    All,
    /// This leaves out the events that delete old ids, because the lost routines may have had a longer retention.
    Routines,
}

struct InstalledPart {
    part: &'static Part,
    version: i32,
    damage: Damage,
}

async fn inspect(conn: &mut Conn, database: &str) -> Result<(Catalog, Vec<InstalledPart>), SourceError> {
    // The versions come first, so that a concurrent migration's objects cannot seem to be missing.
    let mut versions = Vec::new();
    for part in Product::MySql.parts() {
        versions.push((part, installed(conn, database, part).await?));
    }
    let catalog = catalog::read(conn, database).await?;

    let mut parts = Vec::new();
    for (part, version) in versions.into_iter().filter(|(_, version)| *version > 0) {
        let unlisted = catalog.missing(&Product::MySql.expected(part, version));
        parts.push(InstalledPart { part, version, damage: catalog::damage(conn, database, unlisted).await? });
    }
    Ok((catalog, parts))
}

async fn find_orphans(
    conn: &mut Conn,
    database: &str,
    parts: Vec<&InstalledPart>,
) -> Result<Vec<Defined>, SourceError> {
    let mut objects = Vec::new();
    for installed in parts {
        objects.extend(Product::MySql.objects(installed.part, installed.version));
    }
    definers::orphans(conn, database, &objects).await
}

/// One finding for all orphans, one for all missing routines, and one for each part that lacks anything else. A copy whose
/// routines use the original gets only that finding.
pub async fn problems(target: &Target, database: &str) -> Result<Vec<Finding>, SourceError> {
    let mut conn = target.connect().await?;
    let result = problems_on(&mut conn, database).await;
    let _ = conn.disconnect().await;
    result
}

async fn problems_on(conn: &mut Conn, database: &str) -> Result<Vec<Finding>, SourceError> {
    let found = conn.query_first(foreign_routines_sql(database)).await;
    if let Some(problem) = found.map_err(|error| failed("check postbox's routines", error))? {
        return Ok(vec![Finding::failed(problem)]);
    }

    let (_, parts) = inspect(conn, database).await?;
    let orphans = find_orphans(conn, database, parts.iter().collect()).await?;

    let mut routines = Vec::new();
    let mut findings = Vec::from_iter(definers::finding(database, &orphans));
    for InstalledPart { mut damage, .. } in parts {
        routines.extend(damage.missing.extract_if(.., |object| object.is_routine()));
        findings.extend(damage.finding());
    }

    if let Some(first) = routines.first() {
        let what = format!(
            "database {database} lacks {} routines, such as {}, as after a dump without --routines",
            routines.len(),
            first.name
        );
        findings.insert(0, Finding::failed(what).with_remedy("run `postbox migrate`".into()));
    }
    Ok(findings)
}

/// Creates the missing objects again, and describes each change.
pub async fn repair(target: &Target, database: &str, scope: Scope) -> Result<Vec<String>, SourceError> {
    // A service may keep its inbox beside another service's outbox, whose events no restored routine changes.
    let target = if matches!(scope, Scope::Routines) { &target.without_outbox() } else { target };

    let mut conn = target.connect().await?;
    let result = repair_on(target, &mut conn, database, scope).await;
    let _ = conn.disconnect().await; // releases the lock
    result
}

async fn repair_on(target: &Target, conn: &mut Conn, database: &str, scope: Scope) -> Result<Vec<String>, SourceError> {
    lock(conn, database).await?;
    run(conn, [SETTINGS.to_owned()]).await?;
    let (catalog, parts) = inspect(conn, database).await?;

    // DDL cannot be rolled back, so every refusal comes before the first change.
    let mut changes = Vec::new();
    let orphans = plan_orphans(conn, database, &parts, scope, &mut changes).await?;

    let mut plans = Vec::new();
    for InstalledPart { part, version, mut damage } in parts {
        // The libraries advise `postbox migrate` for a missing table, so that command must lead on.
        let left = damage.missing.extract_if(.., |object| scope == Scope::Routines && !object.is_routine());
        let left = Damage { missing: left.collect(), schema: damage.schema.clone() };
        changes.extend(
            left.finding().filter(|finding| !finding.is_ok()).map(|finding| format!("warning: {}", finding.what)),
        );

        if !damage.missing.is_empty() {
            ledger::require_known(part, version).map_err(refused)?;
            refuse_renamed(&catalog, &Product::MySql.objects(part, version), &damage)?;
        }
        plans.push((damage.repair_sql().map_err(refused)?, InstalledPart { part, version, damage }));
    }

    for (statements, installed) in plans {
        changes.extend(installed.damage.changes());

        if installed.part.name == "queue" && scope == Scope::All {
            changes.extend(repair_queue(target, conn, database, &installed, statements).await?);
        } else {
            run(conn, statements).await?;
        }
    }

    run(conn, ["COMMIT".to_owned()]).await?;

    // The view needs its tables, so this comes last.
    if !orphans.is_empty() {
        changes.extend(definers::replace(conn, database, &orphans).await?);
    }
    Ok(changes)
}

/// The orphans that this repair replaces. Adds a warning to `changes` for those that it leaves.
async fn plan_orphans(
    conn: &mut Conn,
    database: &str,
    parts: &[InstalledPart],
    scope: Scope,
    changes: &mut Vec<String>,
) -> Result<Vec<Defined>, SourceError> {
    let orphans = find_orphans(conn, database, parts.iter().collect()).await?;
    let Some(Finding { what, remedy, .. }) = definers::finding(database, &orphans) else { return Ok(orphans) };

    // The routines will run with the privileges of the user who repairs them, so the operator must choose that user.
    if scope == Scope::Routines {
        changes.push(format!("warning: {what}; hint: {}", remedy.unwrap_or_default()));
        return Ok(Vec::new());
    }

    let mut finished = Vec::new();
    for installed @ InstalledPart { part, version, .. } in parts {
        ledger::require_known(part, *version).map_err(refused)?;

        // The old form of a routine would undo statements that the migration does not repeat.
        let has_routines = Product::MySql.objects(part, *version).iter().any(Object::is_routine);
        if has_routines && is_unfinished(conn, database, part, *version).await? {
            changes.push(format!(
                "warning: the {name} keeps its definer, because its migration was interrupted; hint: run \
                 `postbox migrate {name}`, and then `postbox repair` again",
                name = part.name
            ));
        } else {
            finished.push(installed);
        }
    }

    definers::require_privileges(conn, database).await?;
    find_orphans(conn, database, finished).await
}

/// Runs `statements`, and then makes the queue's tables agree. Returns one line for each fault among their rows.
async fn repair_queue(
    target: &Target,
    conn: &mut Conn,
    database: &str,
    InstalledPart { part, version, damage }: &InstalledPart,
    statements: Vec<String>,
) -> Result<Vec<String>, SourceError> {
    // An intact queue needs no lock. A user who may not read it has nothing to repair there.
    if statements.is_empty() {
        let found = conn.query::<mysql_async::Row, _>(queue_faults::any_sql(Dialect::MySql, &damage.schema)).await;
        match found {
            Ok(rows) if rows.is_empty() => return Ok(Vec::new()),
            Ok(_) => ledger::require_known(part, *version).map_err(refused)?,
            Err(error) if catalog::is_denied(&error) => return Ok(Vec::new()),
            Err(error) => return Err(failed(ACTION, error)),
        }
    }

    // A change to the locked table would wait for the lock.
    let alter_receiver = format!("ALTER TABLE {}.queue_receiver ", damage.schema);
    let (before_lock, under_lock): (Vec<_>, Vec<_>) =
        statements.into_iter().partition(|statement| statement.starts_with(&alter_receiver));
    run(conn, before_lock).await?;

    // A new event must not enter an empty table of lanes, where it would overtake the older ones.
    let mut locked = lock_queue(target, database).await?;

    // At a higher level, an `INSERT .. SELECT` locks what it reads, and would wait for that lock.
    run(conn, ["SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED".to_owned()]).await?;
    run(conn, under_lock).await?;

    let mut changes = Vec::new();
    for fault in queue_faults::all(Dialect::MySql, &damage.schema, *version) {
        let consumers: Vec<String> = locked.query(&fault.find_sql).await.map_err(|error| failed(ACTION, error))?;
        if !consumers.is_empty() {
            changes.extend(consumers.iter().map(|consumer| fault.change(consumer)));
            run(&mut locked, fault.fix_sql).await?;
        }
    }

    run(&mut locked, ["COMMIT".to_owned()]).await?;
    let _ = locked.disconnect().await;
    Ok(changes)
}

async fn run(conn: &mut Conn, statements: impl IntoIterator<Item = String>) -> Result<(), SourceError> {
    for statement in statements {
        conn.query_drop(statement).await.map_err(|error| failed(ACTION, error))?;
    }
    Ok(())
}

/// An empty table must not take the place of one that still has its rows under another name.
fn refuse_renamed(catalog: &Catalog, expected: &[Object], damage: &Damage) -> Result<(), SourceError> {
    for table in damage.missing.iter().filter(|object| object.kind == Kind::Table) {
        let columns = expected.iter().filter(|object| object.kind == Kind::Column && object.table == table.name);

        if let Some(other) = catalog.table_with(&columns.map(|column| column.name).collect()) {
            return Err(refused(format!(
                "{table} was renamed, it seems, because table {other} has its columns; \
                 hint: rename that table back, or move it to another database"
            )));
        }
    }
    Ok(())
}
