//! `postbox check`: tests everything that a relay needs from the database, and changes nothing.

use crate::admin::Finding;
use crate::db::postgres::{migrate, partitions};
use crate::outbox::postgres::schema::layout;
use crate::outbox::postgres::state::id_bounds;
use crate::outbox::postgres::state::identity::verify_identity;
use postbox::schema::{POSTGRES, quote};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, with_timeout};
use postbox_postgres::internal::listener::writers_notify;
use postbox_postgres::internal::pooler::pooler_error;
use postbox_postgres::internal::session::{Session, connect_admin};
use std::time::Duration;

/// Tests everything that a relay with this `retention` needs from the database, and changes nothing. Errors, including
/// a failure to connect, are returned as findings.
pub async fn check(url: &str, listen_url: Option<&str>, schema: &str, retention: Duration) -> Vec<Finding> {
    let mut findings = Vec::new();
    match check_database(url, schema, retention, &mut findings).await {
        Ok(()) => {}
        Err(error) => findings.push(bad(error.message, None)),
    }
    if let Some(listen_url) = listen_url {
        findings.push(match connect_admin(listen_url).await {
            Ok(session) if session.is_pooled() => bad(format!("listen_url: {}", pooler_error("the relay")), None),
            Ok(_) => good("listen_url: connected".into()),
            Err(error) => bad(format!("listen_url: {}", error.message), None),
        });
    }
    findings
}

async fn check_database(
    url: &str,
    schema: &str,
    retention: Duration,
    findings: &mut Vec<Finding>,
) -> Result<(), SourceError> {
    let Some(session) = check_requirements(url, schema, findings).await? else { return Ok(()) };
    check_protection(&session, schema, findings).await?;
    for part in POSTGRES {
        let (name, newest) = (part.name, part.steps.len() as i32);
        match migrate::verified_version(&session, schema, part).await {
            Ok(version) if (1..newest).contains(&version) => findings.push(Finding {
                remedy: Some(format!("upgrade all relays, then run: postbox migrate {name}")),
                ..good(match name {
                    "outbox" => format!("outbox: version {newest} is needed for {}", missing_features(version)),
                    "queue" => format!("queue: version {newest} is available"),
                    _ => format!("{name}: passing ids of any type and jsonb to its functions needs version {newest}"),
                })
            }),
            Ok(_) => {}
            Err(error) => findings.push(bad(error.message, None)),
        }
    }
    let sql = partitions::read_retention_sql(schema);
    let installed =
        with_timeout(STATEMENT_TIMEOUT, "read the retention period", session.query_one(&sql, &[])).await?.get(0);
    findings.push(match partitions::retention_mismatch(installed, retention) {
        None => good(format!("retention: published events are kept for at least {installed} s")),
        Some(what) => bad(what, Some("postbox migrate".into())),
    });
    findings.push(good(if writers_notify(&session).await? {
        "notifications: writers notify, so an idle relay sleeps".into()
    } else {
        "notifications: an idle relay polls four times a second, because this server allows prepared transactions, which cannot use NOTIFY; \
         hint: if no writer prepares transactions, run `ALTER DATABASE .. SET postbox.wake = on`"
            .into()
    }));
    Ok(())
}

/// What an outbox of this version cannot do.
fn missing_features(version: i32) -> &'static str {
    match version {
        ..3 => {
            "early takeover, pausing, the history of attempts, and passing ids of any type and jsonb to its functions"
        }
        3 => "early takeover, pausing and the history of attempts",
        _ => "early takeover",
    }
}

/// Reports what puts new events at risk. Relays keep running, because stopping them would protect nothing.
async fn check_protection(session: &Session, schema: &str, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let (doing, repair) = ("inspect the outbox table", || Some("postbox repair".to_owned()));
    if migrate::version(session, schema).await? < 2 {
        let what =
            "warning: rejecting rows with an explicit txid or bin, which are never published, needs schema version 2";
        findings.push(Finding {
            remedy: Some("upgrade all relays, then run: postbox migrate".into()),
            ..good(what.into())
        });
    }
    if with_timeout(STATEMENT_TIMEOUT, doing, session.query_one(&layout::guard_missing_sql(schema), &[])).await?.get(0)
    {
        findings.push(bad("the outbox's trigger guard is disabled or missing".into(), repair()));
    }
    for row in
        with_timeout(STATEMENT_TIMEOUT, doing, session.query(&layout::unlogged_partitions_sql(schema), &[])).await?
    {
        findings.push(bad(
            format!("{} is UNLOGGED: a server crash would delete its events", row.get::<_, &str>(0)),
            repair(),
        ));
    }
    Ok(())
}

/// The first problem that prevents relays from using this database, if any.
pub(crate) async fn blocking_problem(url: &str, schema: &str) -> Option<Finding> {
    let mut findings = Vec::new();
    if let Err(error) = check_requirements(url, schema, &mut findings).await {
        findings.push(bad(error.message, None));
    }
    findings.into_iter().find(|finding| !finding.ok)
}

/// Checks the requirements of every relay. Returns `None` if further checks are pointless.
async fn check_requirements(
    url: &str,
    schema: &str,
    findings: &mut Vec<Finding>,
) -> Result<Option<Session>, SourceError> {
    let session = connect_admin(url).await?;
    let sql =
        "SELECT current_setting('server_version'), current_database()::text, current_user::text, pg_is_in_recovery()";
    let row = with_timeout(STATEMENT_TIMEOUT, "read the server version and role", session.query_one(sql, &[])).await?;
    let (version, database, role): (String, String, String) = (row.get(0), row.get(1), row.get(2));
    findings.push(good(format!("PostgreSQL {version}: connected to database {database} as role {role}")));
    findings.extend(session.is_pooled().then(|| bad(pooler_error("the relay").message, None)));
    if row.get(3) {
        findings.push(bad("this server is a standby".into(), Some("connect to the primary".into())));
        return Ok(None);
    }
    let writable = with_timeout(
        STATEMENT_TIMEOUT,
        "check whether the server accepts writes",
        session.query_one("SHOW transaction_read_only", &[]),
    )
    .await?;
    if writable.get::<_, &str>(0) == "on" {
        let what = "sessions are read-only: default_transaction_read_only is on (some providers set it while the disk is nearly full)";
        findings.push(bad(what.into(), Some(read_only_fix(&session, &role, &database).await?)));
        return Ok(None);
    }
    migrate::require(&session, schema).await?;
    let version = migrate::verified_version(&session, schema, &POSTGRES[0]).await?;
    findings.push(good(format!("schema {schema}: version {version}")));
    check_privileges(&session, schema, &role, findings).await?;
    match verify_identity(&session, schema).await {
        Ok(_) if id_bounds::first_reuse(&session, schema).await?.is_some() => findings.push(bad(id_bounds::reused_id_error().message, None)),
        Ok(identity) if identity.system_id == 0 => findings.push(good(
            "cursor: belongs to this database; the cluster cannot be verified, because pg_control_system is unavailable".into(),
        )),
        Ok(_) => findings.push(good("cursor: belongs to this cluster and this database".into())),
        Err(error) => findings.push(bad(error.message, None)),
    }
    Ok(Some(session))
}

/// The fix that resets `default_transaction_read_only` at the level where it was set.
async fn read_only_fix(session: &Session, role: &str, database: &str) -> Result<String, SourceError> {
    let sql = "SELECT source FROM pg_settings WHERE name = 'default_transaction_read_only'";
    let row =
        with_timeout(STATEMENT_TIMEOUT, "find out why sessions are read-only", session.query_one(sql, &[])).await?;
    let (role, database) = (quote(role), quote(database));
    let target = match row.get(0) {
        "database" => format!("DATABASE {database}"),
        "user" => format!("ROLE {role}"),
        "database user" => format!("ROLE {role} IN DATABASE {database}"),
        "client" => return Ok("remove default_transaction_read_only from the database URL".into()),
        _ => return Ok("ALTER SYSTEM SET default_transaction_read_only = off; then SELECT pg_reload_conf()".into()),
    };
    // The operator's own session is read-only too.
    Ok(format!("BEGIN READ WRITE; ALTER {target} RESET default_transaction_read_only; COMMIT"))
}

/// Checks each privilege that a relay uses. `schema::roles` grants the same set.
async fn check_privileges(
    session: &Session,
    schema: &str,
    role: &str,
    findings: &mut Vec<Finding>,
) -> Result<(), SourceError> {
    let s = quote(schema);
    let mut wanted = vec![];
    for table in ["outbox", "cursor", "lease", "relay", "held", "act", "migration"] {
        wanted.push(("table", format!("{s}.{table}"), "SELECT"));
    }
    for (table, privileges) in [
        ("cursor", "INSERT DELETE"),
        ("outbox_kept", "INSERT DELETE"),
        ("lease", "INSERT UPDATE DELETE"),
        ("held", "INSERT UPDATE DELETE"),
        ("relay", "INSERT UPDATE DELETE"),
        ("act", "INSERT UPDATE"),
    ] {
        wanted.extend(privileges.split(' ').map(|privilege| ("table", format!("{s}.{table}"), privilege)));
    }
    wanted.push(("any_column", format!("{s}.outbox"), "UPDATE"));
    let bins =
        with_timeout(STATEMENT_TIMEOUT, "list the partitions", session.query(&partitions::names_sql(schema), &[]))
            .await?;
    wanted.extend(bins.iter().map(|bin| ("table", bin.get(0), "TRUNCATE")));
    wanted.push(("sequence", format!("{s}.outbox_id_seq"), "SELECT"));
    wanted.push(("sequence", format!("{s}.wake"), "UPDATE"));
    let mut missing = Vec::new();
    for (kind, name, privilege) in wanted {
        let sql = format!("SELECT has_{kind}_privilege($1::text, $2::text)");
        let row = session
            .query_one(&sql, &[&name, &privilege])
            .await
            .map_err(|e| failed("check the role's privileges", e))?;
        if !row.get::<_, bool>(0) {
            missing.push(format!("{privilege} on {name}"));
        }
    }
    findings.push(if missing.is_empty() {
        good(format!("role {role}: has the privileges of a relay"))
    } else {
        let remedy = "grant the relay role to this role; `postbox migrate --print --roles WRITER,RELAY` prints the SQL for the schema's owner to run";
        bad(format!("role {role} lacks {}", missing.join(", ")), Some(remedy.into()))
    });
    Ok(())
}

fn good(what: String) -> Finding {
    Finding { ok: true, what, remedy: None }
}

fn bad(what: String, remedy: Option<String>) -> Finding {
    Finding { ok: false, what, remedy }
}
