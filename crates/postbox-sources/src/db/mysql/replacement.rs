//! Replaces routines of a queue that is in use. A routine runs as its definer, and dropping it also drops its grants. So
//! the routines that stay could lose their right to call the new ones, if another user migrates.

use super::error::number;
use super::script::quote;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

/// The error for naming another definer without the privilege for that.
const NEEDS_SUPER: u16 = 1227;

/// Runs one statement of a migration that replaces routines. `template` has the placeholder `{schema}`.
pub(super) async fn run(conn: &mut Conn, database: &str, template: &str) -> mysql_async::Result<()> {
    let schema = quote(database);
    let sql = template.replace("{schema}", &schema);

    // A user may drop their own routines, but even `IF EXISTS` needs a wider privilege for one that does not exist.
    if let Some(name) = template.strip_prefix("DROP PROCEDURE IF EXISTS {schema}.")
        && definer_of(conn, database, name).await?.is_none()
    {
        return Ok(());
    }

    if let Some((name, _)) = template.strip_prefix("CREATE PROCEDURE {schema}.").and_then(|rest| rest.split_once('('))
        && let Some(owner) = other_owner(conn, database).await?
    {
        match conn.query_drop(sql.replacen("CREATE", &format!("CREATE DEFINER = {owner}"), 1)).await {
            Err(error) if number(&error) == Some(NEEDS_SUPER) => conn.query_drop(sql).await?,
            result => result?,
        }

        // The server gives these privileges to a routine's creator. Most owners have them for the whole database.
        let grant = format!("GRANT EXECUTE, ALTER ROUTINE ON PROCEDURE {schema}.{name} TO {owner}");
        if conn.query_drop(&grant).await.is_err() {
            tracing::warn!(
                "the queue's routines run as {owner}; hint: unless it may execute all routines, run {grant}"
            );
        }
        return Ok(());
    }

    conn.query_drop(sql).await
}

/// The statements that repeat each right to execute a single procedure. Empty if the user may not see those.
pub(super) async fn grants(conn: &mut Conn, database: &str) -> Vec<String> {
    let find_grants = "SELECT routine_name, user, host
        FROM mysql.procs_priv
        WHERE db = ? AND routine_type = 'PROCEDURE' AND find_in_set('Execute', proc_priv)";
    let rows: Vec<(String, String, String)> = conn.exec(find_grants, (database,)).await.unwrap_or_default();

    let grant = |(routine, user, host): &(String, String, String)| {
        // A role on MariaDB has no host.
        let account = if host.is_empty() { quote(user) } else { format!("{}@{}", quote(user), quote(host)) };
        format!("GRANT EXECUTE ON PROCEDURE {}.{} TO {account}", quote(database), quote(routine))
    };
    rows.iter().map(grant).collect()
}

/// Repeats those of the `earlier` [`grants`] that are gone.
pub(super) async fn restore_grants(conn: &mut Conn, database: &str, earlier: &[String]) {
    let remaining = grants(conn, database).await;

    for grant in earlier.iter().filter(|grant| !remaining.contains(grant)) {
        if conn.query_drop(grant).await.is_err() {
            tracing::warn!("a replaced routine has lost a grant; hint: run {grant}");
        }
    }
}

/// The quoted account that has created the queue, unless that is the present user.
async fn other_owner(conn: &mut Conn, database: &str) -> mysql_async::Result<Option<String>> {
    let present: Option<String> = conn.query_first("SELECT current_user()").await?;
    let other = definer_of(conn, database, "take").await?.filter(|owner| Some(owner) != present.as_ref());

    let account = other.as_ref().and_then(|owner| owner.rsplit_once('@'));
    Ok(account.map(|(user, host)| format!("{}@{}", quote(user), quote(host))))
}

async fn definer_of(conn: &mut Conn, database: &str, routine: &str) -> mysql_async::Result<Option<String>> {
    let find_definer = "SELECT definer
        FROM information_schema.routines
        WHERE routine_schema = ? AND routine_name = ?";
    conn.exec_first(find_definer, (database, routine)).await
}
