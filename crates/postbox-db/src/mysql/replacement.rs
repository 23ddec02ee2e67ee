//! Replaces routines of a part that is in use. A routine runs as its definer, and dropping it also drops its grants. So
//! the routines that stay could lose their right to call the new ones, if another user migrates.

use super::error::number;
use crate::names::quote_mysql as quote;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

/// The error for naming another definer without the privilege for that.
const NEEDS_SUPER: u16 = 1227;

/// The error for a grant on a routine that the migration has removed.
const NO_SUCH_ROUTINE: u16 = 1305;

/// Runs one statement of a migration that replaces routines. `template` has the placeholder `{schema}`. A new
/// routine gets the definer of the routine `model`.
pub(super) async fn run(conn: &mut Conn, database: &str, template: &str, model: &str) -> mysql_async::Result<()> {
    let schema = quote(database);
    let sql = template.replace("{schema}", &schema);

    // A user may drop their own routines, but even `IF EXISTS` needs a wider privilege for one that does not exist.
    if let Some(name) = template.strip_prefix("DROP PROCEDURE IF EXISTS {schema}.")
        && definer_of(conn, database, name).await?.is_none()
    {
        return Ok(());
    }

    if let Some((kind @ ("PROCEDURE" | "FUNCTION"), rest)) =
        template.strip_prefix("CREATE ").and_then(|it| it.split_once(" {schema}."))
        && let Some((name, _)) = rest.split_once('(')
        && let Some(owner) = other_owner(conn, database, model).await?
    {
        match conn.query_drop(sql.replacen("CREATE", &format!("CREATE DEFINER = {owner}"), 1)).await {
            Err(error) if number(&error) == Some(NEEDS_SUPER) => conn.query_drop(sql).await?,
            result => result?,
        }

        // The server gives these privileges to a routine's creator. Most owners have them for the whole database.
        let grant = format!("GRANT EXECUTE, ALTER ROUTINE ON {kind} {schema}.{name} TO {owner}");
        if conn.query_drop(&grant).await.is_err() {
            tracing::warn!("postbox's routines run as {owner}; hint: unless it may execute all routines, run {grant}");
        }
        return Ok(());
    }

    conn.query_drop(sql).await
}

/// The statements that repeat each right to execute a single routine. Empty if the user may not see those.
pub(super) async fn grants(conn: &mut Conn, database: &str) -> Vec<String> {
    let find_grants = "SELECT routine_type AS kind, routine_name AS routine, user AS grantee, host AS grantee_host
        FROM mysql.procs_priv
        WHERE db = ? AND routine_type IN ('FUNCTION', 'PROCEDURE') AND find_in_set('Execute', proc_priv)";
    let rows: Vec<mysql_async::Row> = conn.exec(find_grants, (database,)).await.unwrap_or_default();

    let grant = |row: &mysql_async::Row| {
        let text = |column: &str| row.get::<String, _>(column).expect("the query has this column");
        let routine = quote(&text("routine"));
        let account = account(&text("grantee"), &text("grantee_host"));

        format!("GRANT EXECUTE ON {} {}.{routine} TO {account}", text("kind"), quote(database))
    };
    rows.iter().map(grant).collect()
}

/// Repeats those of the `earlier` [`grants`] that are gone.
pub(super) async fn restore_grants(conn: &mut Conn, database: &str, earlier: &[String]) {
    let remaining = grants(conn, database).await;

    for grant in earlier.iter().filter(|grant| !remaining.contains(grant)) {
        if conn.query_drop(grant).await.is_err_and(|error| number(&error) != Some(NO_SUCH_ROUTINE)) {
            tracing::warn!("a replaced routine has lost a grant; hint: run {grant}");
        }
    }
}

/// Lets each account that may execute the single routine `model` also execute `routine`, which is of the same kind, as far as
/// the user may see those grants.
pub(super) async fn copy_routine_grants(conn: &mut Conn, database: &str, model: &str, routine: &str) {
    let find_accounts = "SELECT routine_type, user, host
        FROM mysql.procs_priv
        WHERE db = ? AND routine_name = ? AND find_in_set('Execute', proc_priv)";
    let rows: Vec<(String, String, String)> = conn.exec(find_accounts, (database, model)).await.unwrap_or_default();

    for (kind, user, host) in rows {
        let grant = format!("GRANT EXECUTE ON {kind} {}.{routine} TO {}", quote(database), account(&user, &host));
        if conn.query_drop(&grant).await.is_err() {
            tracing::warn!("the users of the routine {model} also need {routine}; hint: run {grant}");
        }
    }
}

/// Gives each account that has privileges on the single table `model` the same ones on `table`, as far as the user may
/// see those.
pub(super) async fn copy_table_grants(conn: &mut Conn, database: &str, model: &str, table: &str) {
    let find_grants = "SELECT table_priv, user, host
        FROM mysql.tables_priv
        WHERE db = ? AND table_name = ? AND table_priv <> ''";
    let rows: Vec<(String, String, String)> = conn.exec(find_grants, (database, model)).await.unwrap_or_default();

    for (privileges, user, host) in rows {
        let on_rows = ["Select", "Insert", "Update", "Delete"];
        let copied = Vec::from_iter(privileges.split(',').filter(|privilege| on_rows.contains(privilege))).join(", ");

        let grant = format!("GRANT {copied} ON {}.{table} TO {}", quote(database), account(&user, &host));
        if !copied.is_empty() && conn.query_drop(&grant).await.is_err() {
            tracing::warn!("the users of the table {model} also need {table}; hint: run {grant}");
        }
    }
}

/// A role on MariaDB has no host.
pub(super) fn account(user: &str, host: &str) -> String {
    if host.is_empty() { quote(user) } else { format!("{}@{}", quote(user), quote(host)) }
}

/// The quoted account that has created the routine `model`, unless that is the present user.
async fn other_owner(conn: &mut Conn, database: &str, model: &str) -> mysql_async::Result<Option<String>> {
    let present: Option<String> = conn.query_first("SELECT current_user()").await?;
    let other = definer_of(conn, database, model).await?.filter(|owner| Some(owner) != present.as_ref());

    let account = other.as_ref().and_then(|owner| owner.rsplit_once('@'));
    Ok(account.map(|(user, host)| format!("{}@{}", quote(user), quote(host))))
}

async fn definer_of(conn: &mut Conn, database: &str, routine: &str) -> mysql_async::Result<Option<String>> {
    let find_definer = "SELECT definer
        FROM information_schema.routines
        WHERE routine_schema = ? AND routine_name = ?";
    conn.exec_first(find_definer, (database, routine)).await
}
