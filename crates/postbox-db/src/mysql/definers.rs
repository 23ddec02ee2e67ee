//! Finds and replaces the routines, views and events whose definer no longer exists. Each runs as the account that
//! created it, so all of them fail once a rotation of credentials has dropped the user who migrated.
//!
//! An event here is a job of MySQL's scheduler. postbox has no triggers on MySQL.

use super::error::{ACCESS_DENIED, UNKNOWN_DEFINER, failed};
use super::replacement;
use crate::admin::Finding;
use crate::definition::{Kind, Object};
use crate::names::quote_mysql as quote;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Row};
use postbox_engine::{Level, SourceError};
use std::collections::BTreeSet;

const FIND: &str = "check the definers of postbox's routines";
const REPLACE: &str = "recreate the routines of a dropped definer";

/// The error of `SHOW GRANTS` for an account that does not exist.
const NO_SUCH_GRANT: u16 = 1141;

/// Operators replace these functions to change a setting. Only an administrator may read their bodies.
const SETTINGS: [&str; 2] = ["inbox_retention", "request_retention"];

/// They are separate queries, because the collations of these views differ.
const QUERIES: [&str; 3] = [
    "SELECT routine_type AS kind, routine_name AS name, definer AS defined_by, sql_data_access = 'NO SQL' AS uses_no_table
     FROM information_schema.routines
     WHERE routine_schema = ? AND security_type = 'DEFINER' AND definer <> ?",
    "SELECT 'VIEW' AS kind, table_name AS name, definer AS defined_by, FALSE AS uses_no_table
     FROM information_schema.views
     WHERE table_schema = ? AND security_type = 'DEFINER' AND definer <> ?",
    "SELECT 'EVENT' AS kind, event_name AS name, definer AS defined_by, FALSE AS uses_no_table
     FROM information_schema.events
     WHERE event_schema = ? AND definer <> ?",
];

/// One of postbox's objects, and the account as which it runs.
pub(super) struct Defined {
    object: Object,
    /// As in `shop@%`.
    definer: String,
    uses_no_table: bool,
}

impl Defined {
    /// How well a call of the object reveals a missing definer. A function that writes fails earlier in a read-only
    /// session, and an event cannot be called.
    fn probe_rank(&self) -> u8 {
        match self.object.kind {
            _ if self.uses_no_table => 4,
            Kind::Procedure => 3,
            Kind::View => 2,
            Kind::Function => 1,
            _ => 0,
        }
    }
}

/// Those of the `expected` objects whose definer the server reports as missing. The best probe comes last, so that an
/// interrupted repair still finds the rest.
pub(super) async fn orphans(conn: &mut Conn, database: &str, expected: &[Object]) -> Result<Vec<Defined>, SourceError> {
    let mut defined = defined_by_others(conn, database, expected).await.map_err(|error| failed(FIND, error))?;
    defined.sort_by_key(Defined::probe_rank);

    let mut seen = BTreeSet::new();
    let mut dropped = BTreeSet::new();
    for probe in defined.iter().rev() {
        if seen.insert(&probe.definer)
            && is_dropped(conn, database, probe).await.map_err(|error| failed(FIND, error))?
        {
            dropped.insert(probe.definer.clone());
        }
    }

    defined.retain(|defined| dropped.contains(&defined.definer));
    Ok(defined)
}

/// It is only a warning if postbox works without all of the objects.
pub(super) fn finding(database: &str, orphans: &[Defined]) -> Option<Finding> {
    let example = &orphans.last()?.object;
    let definers = BTreeSet::from_iter(orphans.iter().map(|orphan| orphan.definer.as_str()));
    let definers = Vec::from_iter(definers).join(" and ");

    let is_optional = orphans.iter().all(|orphan| orphan.object.is_optional());
    let level = if is_optional { Level::Warning } else { Level::Failed };
    let what = format!(
        "the definer {definers} no longer exists, so {} objects in database {database} cannot run, such as \
         {example}",
        orphans.len()
    );
    let remedy = format!("run `postbox repair` as a user with all privileges on database {database}");
    Some(Finding::new(level, what).with_remedy(remedy))
}

/// Fails unless this user may create functions. With the binary log on, dropping one needs fewer privileges than that.
pub(super) async fn require_privileges(conn: &mut Conn, database: &str) -> Result<(), SourceError> {
    let function = format!("{}.postbox_repair_probe", quote(database));
    let drop_function = format!("DROP FUNCTION IF EXISTS {function}");
    let create_function = format!("CREATE FUNCTION {function}() RETURNS int DETERMINISTIC NO SQL RETURN 1");

    for statement in [&drop_function, &create_function, &drop_function] {
        conn.query_drop(statement).await.map_err(|error| failed(REPLACE, error))?;
    }
    Ok(())
}

/// Makes the present user the definer of the `orphans`. Returns lines for the operator.
pub(super) async fn replace(conn: &mut Conn, database: &str, orphans: &[Defined]) -> Result<Vec<String>, SourceError> {
    let identify = "SELECT current_user(), version() LIKE '%MariaDB%'";
    let session: Option<(String, bool)> = conn.query_first(identify).await.map_err(|error| failed(REPLACE, error))?;
    let (user, is_mariadb) = session.unwrap_or_default();

    let grants = replacement::grants(conn, database).await;
    let statements =
        Vec::from_iter(orphans.iter().flat_map(|orphan| replace_sql(&orphan.object, database, is_mariadb)));

    let mut result = Ok(());
    for statement in statements {
        result = conn.query_drop(statement).await;
        if result.is_err() {
            break;
        }
    }
    replacement::restore_grants(conn, database, &grants).await;
    result.map_err(|error| failed(REPLACE, error))?;

    let count = orphans.len();
    let mut changes = vec![format!("recreated {count} objects whose definer was dropped; they now run as {user}")];
    if !is_mariadb && conn.query_drop("SELECT 1 FROM mysql.procs_priv LIMIT 0").await.is_err() {
        changes.push(
            "warning: MySQL drops the grants on a single routine with it, and this user may not read those; hint: if \
             you grant routines one by one, grant them again"
                .into(),
        );
    }
    Ok(changes)
}

fn replace_sql(object: &Object, database: &str, is_mariadb: bool) -> Vec<String> {
    let schema = quote(database);
    let name = object.name;
    let keyword = keyword(object.kind);
    let create = object.statements[0].template.replace("{schema}", &schema);

    match object.kind {
        // This keeps the schedule, and leaves a disabled event disabled. The statement needs some clause.
        Kind::Event => vec![format!("ALTER DEFINER = CURRENT_USER EVENT {schema}.{name} ON COMPLETION NOT PRESERVE")],
        // The default value could delete ids that the operator wants to keep. A constant needs no definer.
        Kind::Function if SETTINGS.contains(&name) => {
            vec![format!("ALTER FUNCTION {schema}.{name} SQL SECURITY INVOKER")]
        }
        // Unlike DROP, this keeps the grants on a routine. MySQL has it only for views.
        kind if is_mariadb || kind == Kind::View => {
            let definition = create.trim_start_matches("CREATE ").trim_start_matches("OR REPLACE ");
            vec![format!("CREATE OR REPLACE {definition}")]
        }
        _ => vec![format!("DROP {keyword} {schema}.{name}"), create],
    }
}

/// Empty for a kind without a definer.
fn keyword(kind: Kind) -> &'static str {
    match kind {
        Kind::Function => "FUNCTION",
        Kind::Procedure => "PROCEDURE",
        Kind::View => "VIEW",
        Kind::Event => "EVENT",
        _ => "",
    }
}

/// Those of the `expected` objects that run as another account than the present one.
async fn defined_by_others(conn: &mut Conn, database: &str, expected: &[Object]) -> mysql_async::Result<Vec<Defined>> {
    const SELECTED: &str = "each query selects this column";

    let user: String = conn.query_first("SELECT current_user()").await?.unwrap_or_default();

    let mut defined = Vec::new();
    for sql in QUERIES {
        for row in conn.exec::<Row, _, _>(sql, (database, &user)).await? {
            let kind: String = row.get("kind").expect(SELECTED);
            let name: String = row.get("name").expect(SELECTED);
            let definer = row.get("defined_by").expect(SELECTED);
            let uses_no_table = row.get("uses_no_table").expect(SELECTED);

            let object = expected.iter().find(|object| object.name == name && keyword(object.kind) == kind);
            defined.extend(object.map(|object| Defined { object: object.clone(), definer, uses_no_table }));
        }
    }
    Ok(defined)
}

/// Only an administrator may look up an account. For other users, the server answers when they call one of its objects.
async fn is_dropped(conn: &mut Conn, database: &str, probe: &Defined) -> mysql_async::Result<bool> {
    let (user, host) = probe.definer.rsplit_once('@').unwrap_or((&probe.definer, ""));

    match conn.query_drop(format!("SHOW GRANTS FOR {}", replacement::account(user, host))).await {
        Ok(()) => return Ok(false),
        Err(Error::Server(error)) if error.code == NO_SUCH_GRANT => return Ok(true),
        Err(Error::Server(_)) => {}
        Err(error) => return Err(error),
    }

    let Some(call) = call_sql(conn, database, &probe.object).await? else { return Ok(false) };
    conn.query_drop("SET SESSION TRANSACTION READ ONLY").await?;
    let called = conn.query_drop(call).await;
    conn.query_drop("ROLLBACK; SET SESSION TRANSACTION READ WRITE").await?;

    Ok(match called {
        // The routine may have called another one, so the error must name this account.
        Err(Error::Server(error)) if error.code == UNKNOWN_DEFINER => {
            error.message.contains(&format!("'{user}'@'{host}'"))
        }
        Err(Error::Server(error)) => error.code == ACCESS_DENIED && probe.object.kind == Kind::View,
        _ => false,
    })
}

/// A statement that uses the object, with null for each argument. `None` for an event.
async fn call_sql(conn: &mut Conn, database: &str, object: &Object) -> mysql_async::Result<Option<String>> {
    let count_parameters = "SELECT count(*)
        FROM information_schema.parameters
        WHERE specific_schema = ? AND specific_name = ? AND ordinal_position > 0";
    let count: Option<usize> = conn.exec_first(count_parameters, (database, object.name)).await?;

    // An OUT parameter needs a variable.
    let arguments = vec!["@postbox_null"; count.unwrap_or(0)].join(", ");
    let name = format!("{}.{}", quote(database), object.name);

    Ok(match object.kind {
        Kind::Function => Some(format!("SELECT {name}({arguments})")),
        Kind::Procedure => Some(format!("CALL {name}({arguments})")),
        Kind::View => Some(format!("SELECT 1 FROM {name} LIMIT 0")),
        _ => None,
    })
}
