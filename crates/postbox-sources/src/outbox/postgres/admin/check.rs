//! `postbox check`: tests everything that a relay needs from the database, and changes nothing.
//!
//! A part is a separately versioned piece of the schema, such as the outbox (`POSTGRES[0]`), the inbox or the queue.

use crate::admin::Finding;
use crate::outbox::postgres::schema::layout;
use crate::outbox::postgres::state::id_bounds;
use crate::outbox::postgres::state::identity::verify_identity;
use postbox::schema::{POSTGRES, Part, quote};
use postbox_db::internal::postgres::{catalog, migrate, partitions};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, with_timeout};
use postbox_postgres::internal::listener::{SHARED_LISTEN_URL, SHARED_LISTEN_URL_HINT, writers_notify};
use postbox_postgres::internal::pooler::OWN_SESSION_HINT;
use postbox_postgres::internal::session::{Session, connect_admin};
use postbox_postgres::internal::url::PostgresUrl;
use std::time::Duration;

/// Tests everything that a relay with this `retention` needs from the database, and changes nothing. Errors, including
/// a failure to connect, are returned as findings.
pub async fn check(
    url: &PostgresUrl,
    listen_url: Option<&PostgresUrl>,
    schema: &str,
    retention: Duration,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Err(error) = check_database(url, listen_url.is_some(), schema, retention, &mut findings).await {
        findings.push(bad(error.message, None));
    }

    if let Some(listen_url) = listen_url {
        findings.push(match connect_admin(listen_url).await {
            Ok(session) if session.is_shared() => {
                Finding::warning(SHARED_LISTEN_URL.to_string()).with_remedy(SHARED_LISTEN_URL_HINT.into())
            }
            Ok(_) => good("listen_url: connected".into()),
            Err(error) => bad(format!("listen_url: {}", error.message), None),
        });
    }
    findings
}

async fn check_database(
    url: &PostgresUrl,
    has_listen_url: bool,
    schema: &str,
    retention: Duration,
    findings: &mut Vec<Finding>,
) -> Result<(), SourceError> {
    let Some(session) = check_requirements(url, schema, findings).await? else { return Ok(()) };
    check_protection(&session, schema, findings).await?;
    check_versions(&session, schema, findings).await?;
    findings.push(check_retention(&session, schema, retention).await?);

    if session.is_shared() {
        findings.push(pooler_advice(has_listen_url));
    }
    if has_listen_url || !session.is_shared() {
        findings.push(check_notifications(&session).await?);
    }
    Ok(())
}

/// Reports each installed part that is damaged or can be upgraded.
async fn check_versions(session: &Session, schema: &str, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    for part in POSTGRES {
        let version = match migrate::recorded_version(session, schema, part).await {
            Ok(version) => version,
            Err(error) => {
                findings.push(bad(error.message, None));
                continue;
            }
        };
        findings.extend(catalog::damage(session, schema, part, version).await?.finding());

        // Versions count from 1, and 0 means that the part is not installed. Other checks report an older outbox or queue.
        let newest = part.steps.len() as i32;
        if (1..newest).contains(&version) && !["outbox", "queue"].contains(&part.name) {
            findings.push(upgrade_advice(part));
        }
    }
    Ok(())
}

/// An application's calls still work on the older version, so the finding passes.
fn upgrade_advice(part: &Part) -> Finding {
    let name = part.name;
    let newest = part.steps.len();

    good(format!("{name}: passing ids of any type and jsonb to its functions needs version {newest}"))
        .with_remedy(format!("postbox migrate {name}"))
}

/// Compares the configured retention with the one that `postbox migrate` stored in the schema.
async fn check_retention(session: &Session, schema: &str, retention: Duration) -> Result<Finding, SourceError> {
    let read_retention = partitions::read_retention_sql(schema);
    let doing = "read the retention period";
    let installed: i64 = with_timeout(STATEMENT_TIMEOUT, doing, session.query_one(&read_retention, &[])).await?.get(0);

    Ok(match partitions::retention_mismatch(installed, retention) {
        None => good(format!("retention: published events are kept for at least {installed} s")),
        Some(what) => bad(what, Some("postbox migrate".into())),
    })
}

/// Relays work on a shared session, so the finding passes.
fn pooler_advice(has_listen_url: bool) -> Finding {
    let notifications = if has_listen_url { "" } else { "writers would wake an idle relay at once, " };
    let what = format!(
        "pooler: the URL leads to a pooler or another proxy, which works. With a server session of its own, \
         {notifications}a standby would replace a crashed relay before its lease expires, and the server would plan \
         the relay's statements only once"
    );

    Finding { remedy: Some(format!("optional: {OWN_SESSION_HINT}")), ..good(what) }
}

async fn check_notifications(session: &Session) -> Result<Finding, SourceError> {
    let what = if writers_notify(session).await? {
        "notifications: writers notify, so an idle relay sleeps"
    } else {
        "notifications: an idle relay polls four times a second, because this server allows prepared transactions, \
         which cannot use NOTIFY; hint: if no writer prepares transactions, add the parameter \
         `options=-c%20postbox.wake%3Don` to the database URLs of the writers and of the relay"
    };
    Ok(good(what.into()))
}

/// Reports what puts new events at risk. Relays keep running, because stopping them would protect nothing.
async fn check_protection(session: &Session, schema: &str, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let doing = "inspect the outbox table";
    let repair = || Some("postbox repair".to_owned());
    // The trigger `guard` rejects rows that no relay would read: those whose writer set its own transaction id (`txid`)
    // or an old partition (`bin`).
    let inspect_guard = layout::guard_missing_sql(schema);
    let is_guard_missing: bool =
        with_timeout(STATEMENT_TIMEOUT, doing, session.query_one(&inspect_guard, &[])).await?.get(0);
    if is_guard_missing {
        findings.push(bad("the outbox's trigger guard is disabled or missing".into(), repair()));
    }

    let list_unlogged = layout::unlogged_partitions_sql(schema);
    for row in with_timeout(STATEMENT_TIMEOUT, doing, session.query(&list_unlogged, &[])).await? {
        let table: &str = row.get(0);
        findings.push(bad(format!("{table} is UNLOGGED: a server crash would delete its events"), repair()));
    }
    Ok(())
}

/// The first problem that prevents relays from using this database, if any.
pub(crate) async fn blocking_problem(url: &PostgresUrl, schema: &str) -> Option<Finding> {
    let mut findings = Vec::new();
    if let Err(error) = check_requirements(url, schema, &mut findings).await {
        findings.push(bad(error.message, None));
    }
    findings.into_iter().find(|finding| !finding.is_ok())
}

/// Checks the requirements of every relay. Returns `None` if further checks are pointless.
async fn check_requirements(
    url: &PostgresUrl,
    schema: &str,
    findings: &mut Vec<Finding>,
) -> Result<Option<Session>, SourceError> {
    let session = connect_admin(url).await?;
    let Server { version, database, role, is_standby } = describe_server(&session).await?;
    findings.push(good(format!("PostgreSQL {version}: connected to database {database} as role {role}")));

    if is_standby {
        findings.push(bad("this server is a standby".into(), Some("connect to the primary".into())));
        return Ok(None);
    }
    if is_read_only(&session).await? {
        let what = "sessions are read-only: default_transaction_read_only is on (some providers set it while the disk \
                    is nearly full)";
        findings.push(bad(what.into(), Some(read_only_fix(&session, &role, &database).await?)));
        return Ok(None);
    }

    migrate::require_installed(&session, schema).await?;
    let version = migrate::verified_version(&session, schema, &POSTGRES[0]).await?;
    findings.push(match migrate::require_current(schema, version) {
        Ok(()) => good(format!("schema {schema}: version {version}")),
        Err(error) => bad(error.message, None),
    });

    findings.push(check_privileges(&session, schema, &role).await?);
    findings.push(check_cursor(&session, schema).await?);
    Ok(Some(session))
}

/// What the session is connected to, and as whom.
struct Server {
    version: String,
    database: String,
    role: String,
    is_standby: bool,
}

async fn describe_server(session: &Session) -> Result<Server, SourceError> {
    let describe = "SELECT current_setting('server_version') AS version,
          current_database()::text AS database,
          current_user::text AS role,
          pg_is_in_recovery() AS is_standby";
    let row =
        with_timeout(STATEMENT_TIMEOUT, "read the server version and role", session.query_one(describe, &[])).await?;
    Ok(Server {
        version: row.get("version"),
        database: row.get("database"),
        role: row.get("role"),
        is_standby: row.get("is_standby"),
    })
}

async fn is_read_only(session: &Session) -> Result<bool, SourceError> {
    let doing = "check whether the server accepts writes";
    let row = with_timeout(STATEMENT_TIMEOUT, doing, session.query_one("SHOW transaction_read_only", &[])).await?;
    Ok(row.get::<_, &str>(0) == "on")
}

/// Whether relays can trust the stored cursors. These must come from this cluster and database, and no pending event
/// may have a reused id, as after a restart of the sequence.
async fn check_cursor(session: &Session, schema: &str) -> Result<Finding, SourceError> {
    let identity = match verify_identity(session, schema).await {
        Ok(identity) => identity,
        Err(error) => return Ok(bad(error.message, None)),
    };
    if id_bounds::first_reuse(session, schema).await?.is_some() {
        return Ok(bad(id_bounds::reused_id_error().message, None));
    }

    let what = if identity.system_id == 0 {
        "cursor: belongs to this database; the cluster cannot be verified, because pg_control_system is unavailable"
    } else {
        "cursor: belongs to this cluster and this database"
    };
    Ok(good(what.into()))
}

/// The fix that resets `default_transaction_read_only` at the level where it was set.
async fn read_only_fix(session: &Session, role: &str, database: &str) -> Result<String, SourceError> {
    let find_level = "SELECT source FROM pg_settings WHERE name = 'default_transaction_read_only'";
    let doing = "find out why sessions are read-only";
    let row = with_timeout(STATEMENT_TIMEOUT, doing, session.query_one(find_level, &[])).await?;
    let level: &str = row.get(0);

    let role = quote(role);
    let database = quote(database);
    let target = match level {
        "database" => format!("DATABASE {database}"),
        "user" => format!("ROLE {role}"),
        "database user" => format!("ROLE {role} IN DATABASE {database}"),
        "client" => return Ok("remove default_transaction_read_only from the database URL".into()),
        _ => return Ok("ALTER SYSTEM SET default_transaction_read_only = off; then SELECT pg_reload_conf()".into()),
    };

    // The operator's own session is read-only too.
    Ok(format!("BEGIN READ WRITE; ALTER {target} RESET default_transaction_read_only; COMMIT"))
}

/// A privilege that a relay uses.
struct Privilege {
    /// The middle of the name of the function that tests it, as in `has_table_privilege`.
    kind: &'static str,
    object: String,
    name: &'static str,
}

/// Checks each privilege that a relay uses.
async fn check_privileges(session: &Session, schema: &str, role: &str) -> Result<Finding, SourceError> {
    let list_partitions = partitions::names_sql(schema);
    let rows = with_timeout(STATEMENT_TIMEOUT, "list the partitions", session.query(&list_partitions, &[])).await?;
    let partition_names = rows.iter().map(|row| row.get(0)).collect();

    let mut missing = Vec::new();
    for Privilege { kind, object, name } in relay_privileges(&quote(schema), partition_names) {
        let test_privilege = format!("SELECT has_{kind}_privilege($1::text, $2::text)");
        let row = session.query_one(&test_privilege, &[&object, &name]).await;
        let is_granted: bool = row.map_err(|e| failed("check the role's privileges", e))?.get(0);
        if !is_granted {
            missing.push(format!("{name} on {object}"));
        }
    }

    if missing.is_empty() {
        return Ok(good(format!("role {role}: has the privileges of a relay")));
    }
    let remedy = "grant the relay role to this role; `postbox migrate --print --roles WRITER,RELAY` prints the SQL for \
                  the schema's owner to run";
    Ok(bad(format!("role {role} lacks {}", missing.join(", ")), Some(remedy.into())))
}

/// `db::postgres::roles` grants the same set. `schema` is quoted.
fn relay_privileges(schema: &str, partition_names: Vec<String>) -> Vec<Privilege> {
    let mut all = Vec::new();
    let mut add = |kind, object, name| all.push(Privilege { kind, object, name });

    for table in ["outbox", "cursor", "lease", "relay", "held", "act", "migration"] {
        add("table", format!("{schema}.{table}"), "SELECT");
    }
    for (table, privileges) in [
        ("cursor", "INSERT DELETE"),
        ("outbox_kept", "INSERT DELETE"),
        ("lease", "INSERT UPDATE DELETE"),
        ("held", "INSERT UPDATE DELETE"),
        ("relay", "INSERT UPDATE DELETE"),
        ("act", "INSERT UPDATE"),
    ] {
        for privilege in privileges.split(' ') {
            add("table", format!("{schema}.{table}"), privilege);
        }
    }

    // Retention updates the column `bin` to move held events into the partition `outbox_kept`, before it truncates
    // theirs.
    add("any_column", format!("{schema}.outbox"), "UPDATE");
    for partition in partition_names {
        add("table", partition, "TRUNCATE");
    }
    add("sequence", format!("{schema}.outbox_id_seq"), "SELECT");
    // The sequence `wake` stores a time before which writers need not send `NOTIFY`.
    add("sequence", format!("{schema}.wake"), "UPDATE");
    all
}

fn good(what: String) -> Finding {
    Finding::passed(what)
}

fn bad(what: String, remedy: Option<String>) -> Finding {
    Finding { remedy, ..Finding::failed(what) }
}
