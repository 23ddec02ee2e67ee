//! What people ask of a PostgreSQL outbox: see [`crate::admin`](mod@crate::admin). Works while no relay runs, and disturbs none that does.
//! Each question has a connection of its own. Only `migrate` changes anything.

pub(crate) use super::connect::Session;
use super::connect::{READ_ONLY, Role, connect};
use super::error::{STATEMENT_TIMEOUT, failed, refused, within};
use super::events::rfc3339;
use super::identity::examine;
use super::sql::quoted;
use super::wake::writers_notify;
use super::{ids, layout, migrate, retention};
use crate::admin::{Finding, Migrated, StreamStatus, Trace};
use postbox::schema::{POSTGRES, Part};
use postbox_engine::SourceError;
use std::time::Duration;
use tokio_postgres::Row;

/// One row per stream and shard that a relay ever worked for.
pub async fn status(url: &str, schema: &str) -> Result<Vec<StreamStatus>, SourceError> {
    let session = open(url, schema).await?;
    let (mut streams, _) = streams(&session, schema).await?;
    // The figures rest on the cursor, and no relay runs on one that cannot be trusted.
    if let Err(error) = examine(&session, schema).await {
        streams.iter_mut().for_each(|stream| stream.last_error = Some(error.message.clone()));
    }
    Ok(streams)
}

/// A connection to a schema that this build can work with.
pub(crate) async fn open(url: &str, schema: &str) -> Result<Session, SourceError> {
    let session = connect(url, Role::Admin, |_| ()).await?;
    migrate::require(&session, schema).await?;
    Ok(session)
}

/// What the view `lag` says, in one statement, and whether the server is no standby, and not read-only.
pub(crate) async fn streams(session: &Session, schema: &str) -> Result<(Vec<StreamStatus>, bool), SourceError> {
    let ages = ["oldest_unpublished", "oldest_held", "oldest_dead", "last_settled", "oldest_bin", "oldest_pending"];
    let ages: String = ages.map(|age| format!(", extract(epoch FROM {age})::float8")).concat();
    let sql = format!(
        "SELECT stream, shard, owner, pending, pending_is_estimate, retry, waiting, delayed, dead, last_error, replay{ages}, ({READ_ONLY}) = 'off' FROM {}.lag ORDER BY 1, 2",
        quoted(schema)
    );
    let rows = within(STATEMENT_TIMEOUT, "read the status", session.query(&sql, &[])).await?;
    Ok((rows.iter().map(stream_status).collect(), rows.iter().all(|row| row.get(17))))
}

fn stream_status(row: &Row) -> StreamStatus {
    let count = |column: usize| row.get::<_, i64>(column).max(0) as u64;
    let age = |column: usize| row.get::<_, Option<f64>>(column).map(|s| Duration::from_secs_f64(s.max(0.0)));
    StreamStatus {
        stream: row.get(0),
        shard: row.get(1),
        owner: row.get(2),
        pending: count(3),
        pending_is_estimate: row.get(4),
        retry: count(5),
        waiting: count(6),
        delayed: count(7),
        dead: count(8),
        last_error: row.get(9),
        replay: count(10),
        oldest_unpublished: age(11),
        oldest_held: age(12),
        oldest_dead: age(13),
        last_settled: age(14),
        oldest_bin: age(15),
        oldest_pending: age(16),
    }
}

/// What became of an event, in each stream; empty when the log does not have it.
pub async fn trace(url: &str, schema: &str, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    let session = open(url, schema).await?;
    let sql = format!(
        "SELECT coalesce(stream, ''), state, {}, {}, {}, relay, attempts, error, operator FROM {}.trace($1::text::uuid)",
        rfc3339("written_at"),
        rfc3339("sent_at"),
        rfc3339("published_at"),
        quoted(schema)
    );
    let rows = within(STATEMENT_TIMEOUT, "trace the event", session.query(&sql, &[&event_id])).await?;
    let trace = |row: &Row| Trace {
        stream: row.get(0),
        state: row.get(1),
        written_at: row.get(2),
        sent_at: row.get(3),
        published_at: row.get(4),
        relay: row.get(5),
        attempts: row.get::<_, i32>(6).unsigned_abs(),
        error: row.get(7),
        operator: row.get(8),
    };
    Ok(rows.iter().map(trace).collect())
}

/// See [`crate::Watcher::round_trips`].
pub(crate) async fn round_trips(
    session: &Session,
    schema: &str,
    event_id: &str,
) -> Result<Vec<(String, Duration)>, SourceError> {
    let sql = format!(
        "SELECT stream, greatest(extract(epoch FROM published_at - written_at), 0)::float8 FROM {}.trace($1::text::uuid) WHERE published_at IS NOT NULL",
        quoted(schema)
    );
    let rows = within(STATEMENT_TIMEOUT, "trace the event", session.query(&sql, &[&event_id])).await?;
    Ok(rows.iter().map(|row| (row.get(0), Duration::from_secs_f64(row.get(1)))).collect())
}

/// Forgets a stream that no living relay has in its configuration, whether it has a lease or halts: such a one would never learn
/// of it, or begin the stream anew.
pub(crate) async fn retire(url: &str, schema: &str, stream: &str) -> Result<u64, SourceError> {
    let session = open(url, schema).await?;
    let sql = format!(
        "WITH live AS MATERIALIZED (SELECT owner FROM {0}.relay WHERE stream = $1 AND until > clock_timestamp() LIMIT 1), \
         never AS MATERIALIZED (SELECT (SELECT count(*) FROM {0}.held WHERE stream = $1 AND replay = 0 AND state IN ('retry', 'waiting', 'dead')) \
         + (SELECT count(*) FROM {0}.held WHERE stream = $1 AND replay = 0 AND state = 'delayed') AS sent), \
         gone AS MATERIALIZED (SELECT FROM never WHERE sent = 0 AND NOT EXISTS (SELECT FROM live)), \
         lease AS (DELETE FROM {0}.lease USING gone WHERE stream = $1), relay AS (DELETE FROM {0}.relay USING gone WHERE stream = $1), \
         held AS (DELETE FROM {0}.held USING gone WHERE stream = $1), cursor AS (DELETE FROM {0}.cursor USING gone WHERE stream = $1) \
         SELECT (SELECT owner FROM live), sent FROM never",
        quoted(schema)
    );
    within(STATEMENT_TIMEOUT, "retire the stream", session.batch_execute("SET statement_timeout = 0")).await?;
    let row = session.query_one(&sql, &[&stream]).await.map_err(|e| failed("retire the stream", e))?;
    match row.get::<_, Option<&str>>(0) {
        Some(relay) => Err(refused(format!("relay {relay} lives and has stream {stream}"))),
        None => Ok(row.get::<_, i64>(1).unsigned_abs()),
    }
}

/// Makes a part of the schema, or brings it up to date.
pub async fn migrate(url: &str, schema: &str, part: &Part, retention: Duration) -> Result<Migrated, SourceError> {
    let mut session = connect(url, Role::Admin, |_| ()).await?;
    migrate::install(&mut session.client, schema, part, retention).await
}

/// Writes one event in a transaction of its own.
pub async fn publish(url: &str, schema: &str, event: &postbox::Event) -> Result<(), SourceError> {
    let mut session = connect(url, Role::Admin, |_| ()).await?; // a writer has no right to look at the version
    let tx = within(STATEMENT_TIMEOUT, "begin", session.client.transaction()).await?;
    within(STATEMENT_TIMEOUT, "begin", tx.batch_execute("SET LOCAL row_security = on")).await?; // policies apply to writers
    let published = postbox::Outbox::new(schema).publish(&tx, event).await;
    published.map_err(|e| refused(e.to_string()).caused_by(e))?;
    within(STATEMENT_TIMEOUT, "commit", tx.commit()).await
}

/// Looks at all that a relay with this retention needs of the database; changes nothing.
pub async fn check(url: &str, listen_url: Option<&str>, schema: &str, retention: Duration) -> Vec<Finding> {
    let mut findings = Vec::new();
    match look(url, schema, retention, &mut findings).await {
        Ok(()) => {}
        Err(error) => findings.push(bad(error.message, None)),
    }
    if let Some(listen_url) = listen_url {
        findings.push(match connect(listen_url, Role::Admin, |_| ()).await {
            Ok(_) => good("listen_url: connected".into()),
            Err(error) => bad(format!("listen_url: {}", error.message), None),
        });
    }
    findings
}

async fn look(url: &str, schema: &str, keep: Duration, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let Some(session) = needed(url, schema, findings).await? else { return Ok(()) };
    protection(&session, schema, findings).await?;
    for part in &POSTGRES[1..] {
        findings.extend(migrate::verified(&session, schema, part).await.err().map(|error| bad(error.message, None)));
    }
    let sql = retention::installed(schema);
    let installed = within(STATEMENT_TIMEOUT, "read the retention", session.query_one(&sql, &[])).await?.get(0);
    findings.push(match retention::mismatch(installed, keep) {
        None => good(format!("retention: published events stay for {installed} s at least")),
        Some(what) => bad(what, Some("postbox migrate".into())),
    });
    findings.push(good(if writers_notify(&session).await? {
        "waking: writers notify, an idle relay sleeps".into()
    } else {
        "waking: an idle relay polls four times a second, since this server allows prepared transactions, which bar NOTIFY; \
         ALTER DATABASE .. SET postbox.wake = on lets writers that prepare none notify"
            .into()
    }));
    Ok(())
}

/// Reports what puts new events at risk. Relays keep running, because stopping them would protect nothing.
async fn protection(session: &Session, schema: &str, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let (doing, repair) = ("inspect the outbox table", || Some("postbox repair".to_owned()));
    if migrate::version(session, schema).await? < 2 {
        let what =
            "warning: rejecting rows with an explicit txid or bin, which are never published, needs schema version 2";
        findings.push(Finding {
            remedy: Some("upgrade all relays, then run: postbox migrate".into()),
            ..good(what.into())
        });
    }
    if within(STATEMENT_TIMEOUT, doing, session.query_one(&layout::unguarded(schema), &[])).await?.get(0) {
        findings.push(bad("the outbox's trigger guard is disabled or missing".into(), repair()));
    }
    for row in within(STATEMENT_TIMEOUT, doing, session.query(&layout::unlogged(schema), &[])).await? {
        findings.push(bad(
            format!("{} is UNLOGGED: a server crash would delete its events", row.get::<_, &str>(0)),
            repair(),
        ));
    }
    Ok(())
}

/// Why no relay can work with this database, if none can.
pub(crate) async fn obstacle(url: &str, schema: &str) -> Option<Finding> {
    let mut findings = Vec::new();
    if let Err(error) = needed(url, schema, &mut findings).await {
        findings.push(bad(error.message, None));
    }
    findings.into_iter().find(|finding| !finding.ok)
}

/// All without which no relay works; `None` where nothing else need be looked at.
async fn needed(url: &str, schema: &str, findings: &mut Vec<Finding>) -> Result<Option<Session>, SourceError> {
    let session = connect(url, Role::Admin, |_| ()).await?;
    let sql =
        "SELECT current_setting('server_version'), current_database()::text, current_user::text, pg_is_in_recovery()";
    let row = within(STATEMENT_TIMEOUT, "ask who I am", session.query_one(sql, &[])).await?;
    let (version, database, role): (String, String, String) = (row.get(0), row.get(1), row.get(2));
    findings.push(good(format!("PostgreSQL {version}: connected to database {database} as role {role}")));
    if row.get(3) {
        findings.push(bad("this server is a standby".into(), Some("connect to the primary".into())));
        return Ok(None);
    }
    let writable =
        within(STATEMENT_TIMEOUT, "ask whether it takes writes", session.query_one("SHOW transaction_read_only", &[]))
            .await?;
    if writable.get::<_, &str>(0) == "on" {
        let what = "sessions are read-only: default_transaction_read_only is on (some providers set it while the disk is nearly full)";
        findings.push(bad(what.into(), Some(writable_again(&session, &role, &database).await?)));
        return Ok(None);
    }
    migrate::require(&session, schema).await?;
    let version = migrate::verified(&session, schema, &POSTGRES[0]).await?;
    findings.push(good(format!("schema {schema}: version {version}")));
    rights(&session, schema, &role, findings).await?;
    match examine(&session, schema).await {
        Ok(_) if ids::first_reuse(&session, schema).await?.is_some() => findings.push(bad(ids::reused().message, None)),
        Ok(identity) if identity.system_id == 0 => findings.push(good(
            "cursor: of this database, as far as can be seen; the server does not tell its identifier (pg_control_system)".into(),
        )),
        Ok(_) => findings.push(good("cursor: of this cluster and this database".into())),
        Err(error) => findings.push(bad(error.message, None)),
    }
    Ok(Some(session))
}

/// What takes back that sessions are read-only, there where it was set.
async fn writable_again(session: &Session, role: &str, database: &str) -> Result<String, SourceError> {
    let sql = "SELECT source FROM pg_settings WHERE name = 'default_transaction_read_only'";
    let row = within(STATEMENT_TIMEOUT, "ask why it takes no writes", session.query_one(sql, &[])).await?;
    let (role, database) = (quoted(role), quoted(database));
    let whose = match row.get(0) {
        "database" => format!("DATABASE {database}"),
        "user" => format!("ROLE {role}"),
        "database user" => format!("ROLE {role} IN DATABASE {database}"),
        "client" => return Ok("take default_transaction_read_only out of the database URL".into()),
        _ => return Ok("ALTER SYSTEM SET default_transaction_read_only = off; then SELECT pg_reload_conf()".into()),
    };
    // Whoever types it has such a session, too.
    Ok(format!("BEGIN READ WRITE; ALTER {whose} RESET default_transaction_read_only; COMMIT"))
}

/// Each right that a relay uses, as `roles` grants them.
async fn rights(session: &Session, schema: &str, role: &str, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let s = quoted(schema);
    let mut wanted = vec![];
    for table in ["outbox", "cursor", "lease", "relay", "held", "act", "migration"] {
        wanted.push(("table", format!("{s}.{table}"), "SELECT"));
    }
    for (table, rights) in [
        ("cursor", "INSERT DELETE"),
        ("outbox_kept", "INSERT DELETE"),
        ("lease", "INSERT UPDATE DELETE"),
        ("held", "INSERT UPDATE DELETE"),
        ("relay", "INSERT UPDATE DELETE"),
        ("act", "INSERT UPDATE"),
    ] {
        wanted.extend(rights.split(' ').map(|right| ("table", format!("{s}.{table}"), right)));
    }
    wanted.push(("any_column", format!("{s}.outbox"), "UPDATE"));
    let bins = within(STATEMENT_TIMEOUT, "look at the bins", session.query(&super::roles::bins(schema), &[])).await?;
    wanted.extend(bins.iter().map(|bin| ("table", bin.get(0), "TRUNCATE")));
    wanted.push(("sequence", format!("{s}.outbox_id_seq"), "SELECT"));
    wanted.push(("sequence", format!("{s}.wake"), "UPDATE"));
    let mut missing = Vec::new();
    for (kind, name, right) in wanted {
        let sql = format!("SELECT has_{kind}_privilege($1::text, $2::text)");
        let row = session.query_one(&sql, &[&name, &right]).await.map_err(|e| failed("look at the rights", e))?;
        if !row.get::<_, bool>(0) {
            missing.push(format!("{right} on {name}"));
        }
    }
    findings.push(if missing.is_empty() {
        good(format!("role {role}: has the rights of a relay"))
    } else {
        let remedy = "grant it the relay's role: postbox migrate --print --roles WRITER,RELAY prints the SQL for the schema's owner";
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
