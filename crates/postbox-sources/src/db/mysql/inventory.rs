//! Finds the objects that recorded migrations have created and that are gone, and creates those again that hold no
//! data. By default, a dump has neither routines nor events. An event here is a job of MySQL's scheduler (`CREATE
//! EVENT`).

use super::error::{UNKNOWN_TABLE, failed, number};
use super::migrate::{existing, installed, lock};
use super::script::quote;
use super::statements::{Object, created, split};
use super::target::Target;
use crate::admin::Finding;
use crate::db::ledger;
use crate::error::refused;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postbox::schema::MYSQL;
use postbox_engine::SourceError;

const ACTION: &str = "list postbox's objects";
const UNKNOWN_ROUTINE: u16 = 1305;
/// The errors for a missing privilege on a database, a table or a routine.
const DENIED: [u16; 3] = [1044, 1142, 1370];
/// Each migration begins with these settings. A routine keeps those under which it was created, so a repair sets them
/// too.
const SETTINGS: &str = "SET sql_mode = 'TRADITIONAL', NAMES utf8mb4";
const TABLE_HINT: &str = "rename it back, or restore the database from a backup that has it";

/// An object that a recorded migration has created, and that is gone.
struct Missing {
    object: Object,
    /// The statement that creates it, with the placeholder `{schema}`.
    template: String,
}

impl Missing {
    fn is_routine(&self) -> bool {
        matches!(&*self.object.kind, "function" | "procedure")
    }

    fn has_data(&self) -> bool {
        self.template.starts_with("CREATE TABLE")
    }
}

async fn missing(conn: &mut Conn, database: &str) -> Result<Vec<Missing>, SourceError> {
    let mut templates = Vec::new();
    for part in MYSQL {
        let version = installed(conn, database, part).await?;
        let applied = part.steps.iter().filter(|step| step.version <= version);
        templates.extend(applied.flat_map(|step| split(step.template)));
    }

    let visible = existing(conn, database).await.map_err(|error| failed(ACTION, error))?;
    let mut missing = Vec::new();
    for template in templates {
        // The catalog lists a view as a table.
        if let Some(object) = created(&template.replacen("CREATE VIEW", "CREATE TABLE", 1))
            && !visible.contains(&object)
            && would_be_visible(conn, &quote(database), &object).await?
        {
            missing.push(Missing { object, template });
        }
    }
    Ok(missing)
}

/// Whether the catalog would list the object if it existed. The catalog also leaves out what the user has no privilege
/// for, so a probe tells the two apart: the server answers either "unknown" or "denied".
async fn would_be_visible(conn: &mut Conn, schema: &str, object: &Object) -> Result<bool, SourceError> {
    let probe = match &*object.kind {
        "table" => format!("SELECT 1 FROM {schema}.{} LIMIT 0", quote(&object.name)),
        "event" => format!("SHOW EVENTS FROM {schema}"),
        _ => format!("CALL {schema}.postbox_has_no_such_routine()"),
    };

    // A successful `SHOW EVENTS` proves that the user can see events. A successful `SELECT` proves that the table
    // exists.
    let Err(error) = conn.query_drop(probe).await else { return Ok(object.kind == "event") };
    match number(&error) {
        Some(UNKNOWN_TABLE | UNKNOWN_ROUTINE) => Ok(true),
        Some(number) if DENIED.contains(&number) => Ok(false),
        _ => Err(failed(ACTION, error)),
    }
}

/// One finding for all missing routines, and one for each other missing object.
pub(crate) async fn problems(target: &Target, database: &str) -> Result<Vec<Finding>, SourceError> {
    let mut conn = target.connect().await?;
    let missing = missing(&mut conn, database).await;
    let _ = conn.disconnect().await;

    let (routines, others): (Vec<_>, Vec<_>) = missing?.into_iter().partition(Missing::is_routine);
    let mut findings = Vec::new();
    if let Some(first) = routines.first() {
        let what = format!(
            "database {database} lacks {} routines, such as {}, as after a dump without --routines",
            routines.len(),
            first.object.name
        );
        findings.push(Finding { ok: false, what, remedy: Some("run `postbox migrate`".into()) });
    }

    for other in &others {
        let ok = other.object.kind == "event"; // an operator may run its procedure in another way
        let prefix = if ok { "warning: " } else { "" };
        let what = format!("{prefix}database {database} lacks the {}", other.object);
        let remedy = if other.has_data() { TABLE_HINT } else { "run `postbox repair`" };
        findings.push(Finding { ok, what, remedy: Some(remedy.into()) });
    }
    Ok(findings)
}

/// Creates the missing objects again, and describes each change. With `only_routines`, the scheduled events that delete
/// old ids are not created, because the lost routines may have had a longer retention.
pub(crate) async fn repair(target: &Target, database: &str, only_routines: bool) -> Result<Vec<String>, SourceError> {
    let mut conn = target.connect().await?;
    let result = repair_on(&mut conn, database, only_routines).await;
    let _ = conn.disconnect().await; // releases the lock
    result
}

async fn repair_on(conn: &mut Conn, database: &str, only_routines: bool) -> Result<Vec<String>, SourceError> {
    lock(conn, database).await?;
    let mut missing = missing(conn, database).await?;
    missing.retain(|missing| !only_routines || missing.is_routine());
    if missing.is_empty() {
        return Ok(Vec::new());
    }

    if let Some(table) = missing.iter().find(|missing| missing.has_data()) {
        return Err(refused(format!("database {database} lacks the {}; hint: {TABLE_HINT}", table.object)));
    }
    // This build would recreate the objects of a newer schema in their old form.
    for part in MYSQL {
        ledger::require_known(part, installed(conn, database, part).await?).map_err(refused)?;
    }

    let mut changes = Vec::new();
    conn.query_drop(SETTINGS).await.map_err(|error| failed("configure the connection", error))?;
    for Missing { object, template } in missing {
        let creation = conn.query_drop(template.replace("{schema}", &quote(database))).await;
        creation.map_err(|error| failed(&format!("create the {object}"), error))?;

        // An operator changes a retention period by replacing a function such as `inbox_retention`.
        let note = if object.name.ends_with("_retention") {
            " with the default period; replace it if you had another"
        } else {
            ""
        };
        changes.push(format!("recreated {object}{note}"));
    }
    Ok(changes)
}
