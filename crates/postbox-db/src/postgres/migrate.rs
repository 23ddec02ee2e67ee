//! Creates and migrates postbox's tables, and stores the retention that determines how the partitions rotate.
//!
//! A migration runs in one transaction under an advisory lock, and records each step with its checksum. It never drops
//! an object or changes a schema that it does not recognize. A DBA can run the SQL from [`script`] instead of `postbox
//! migrate`, with the same result.
//!
//! A part is a separately versioned piece of the schema, such as the outbox or the inbox, and a step is one of its
//! migrations. The ledger is the table `migration`, which has one row per applied step.

use super::{catalog, exposure, partitions, taken_names};
use crate::admin::Migrated;
use crate::definition::Product;
use crate::error::refused;
use crate::ledger::{self, Applied, Outdated};
use crate::names::validate_name;
use crate::retention;
use postbox::schema::{Migration, POSTGRES, Part, quote};
use postbox_engine::{SourceError, SourceErrorKind};
use postbox_postgres::internal::values::literal;
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, IsolationLevel, Row, SimpleQueryMessage};
use xxhash_rust::xxh3::xxh3_64;

const OUTBOX: &Part = &POSTGRES[0];

/// The newest version of the outbox that this program knows. Relays wait on an older one.
pub const NEWEST: i32 = OUTBOX.steps.len() as i32;

/// A migration fails after this time, because waiting for a lock blocks every statement that queues behind it.
const LOCK_TIMEOUT: &str = "10s";

/// 'pbmi' in ASCII: the namespace of the advisory lock that lets one migration run at a time.
const LOCK_CLASS: i32 = 0x7062_6d69;

const ALREADY_EXISTS: [SqlState; 4] =
    [SqlState::DUPLICATE_TABLE, SqlState::DUPLICATE_COLUMN, SqlState::DUPLICATE_FUNCTION, SqlState::DUPLICATE_OBJECT];

/// Applies the outbox's pending migrations and sets its `retention`. Idempotent, and safe to run concurrently.
///
/// # Errors
/// `Refused` if the schema is newer and incompatible, a table is missing, a checksum differs, the role lacks
/// privileges, or the server is not PostgreSQL 14 or later. `Unavailable` if the connection was lost or a lock timed
/// out, in which case the call can be retried.
pub async fn migrate(client: &mut Client, schema: &str, retention: Duration) -> Result<Migrated, SourceError> {
    install(client, schema, OUTBOX, retention).await
}

/// Like [`migrate`], for any one part of the schema. `retention` applies only to the outbox.
///
/// # Errors
/// The same as for [`migrate`].
pub async fn install(
    client: &mut Client,
    schema: &str,
    part: &Part,
    retention: Duration,
) -> Result<Migrated, SourceError> {
    install_with(client, schema, part, Some(retention)).await
}

/// Like [`install`]. Without a `chosen` retention, the default applies, unless the schema has a longer one.
pub async fn install_with(
    client: &mut Client,
    schema: &str,
    part: &Part,
    chosen: Option<Duration>,
) -> Result<Migrated, SourceError> {
    let schema = validate_name(schema)?;
    check_server(client).await?;

    let failed = |e| failed(e, schema);
    let tx = client.build_transaction().isolation_level(IsolationLevel::ReadCommitted).read_only(false);
    let tx = tx.start().await.map_err(failed)?;
    tx.batch_execute(&prelude_sql(schema)).await.map_err(failed)?;

    if recorded_version(tx.client(), schema, part).await? < part.steps.len() as i32 {
        for change in record_existing(tx.client(), schema).await? {
            tracing::warn!("{change}");
        }
    }

    let from = verified_version(tx.client(), schema, part).await?;
    for step in part.steps.iter().filter(|step| step.version > from) {
        let apply_step =
            [extend_ledger_sql(step, schema), step_sql(part, step, schema), record_step_sql(part, step, schema)]
                .concat();
        tx.batch_execute(&apply_step).await.map_err(failed)?;
    }
    exposure::revoke_defaults(tx.client(), schema).await?;

    let mut retention_differs = false;
    if part.name == OUTBOX.name {
        let installed: i64 =
            tx.query_typed_one(&partitions::read_retention_sql(schema), &[]).await.map_err(failed)?.get(0);
        let retention = chosen.unwrap_or_else(|| partitions::effective_retention(installed, retention::DEFAULT));

        retention_differs = installed != partitions::retention_seconds(retention);
        if retention_differs {
            tx.batch_execute(&partitions::set_retention_sql(schema, retention)).await.map_err(failed)?;
        }
    }

    tx.commit().await.map_err(failed)?;
    // `from` is 0 for a first installation, where setting the retention is no change. It may also exceed this build's
    // newest version, if a newer build has installed a compatible one.
    Ok(Migrated { from, to: from.max(part.steps.len() as i32), retention_changed: retention_differs && from > 0 })
}

/// Records the steps of all parts that have run, and that the table `migration` does not list. Returns one line per part.
pub async fn record_existing(client: &Client, schema: &str) -> Result<Vec<String>, SourceError> {
    let catalog = catalog::read(client, schema).await?;
    let read_version = format!(
        "SELECT coalesce(max(version), 0)
         FROM {}.migration
         WHERE part = $1",
        quote(schema)
    );

    let mut changes = Vec::new();
    for part in Product::Postgres.parts() {
        let recorded = client.query_typed_one(&read_version, &[(&part.name, Type::TEXT)]).await;
        let steps = Product::Postgres.unrecorded(part, recorded.map_err(|e| failed(e, schema))?.get(0), &catalog);

        for step in steps {
            let adopt =
                [extend_ledger_sql(step, schema), initial_rows_sql(step, schema), record_step_sql(part, step, schema)];
            client.batch_execute(&adopt.concat()).await.map_err(|e| failed(e, schema))?;
        }
        changes.extend(ledger::adopted(part, steps));
    }
    Ok(changes)
}

/// Inserts a step's initial rows. These statements do nothing if the rows exist.
fn initial_rows_sql(step: &Migration, schema: &str) -> String {
    let statements = Product::Postgres.initial_rows(step).into_iter().flat_map(|rows| rows.statements);
    statements.map(|statement| statement.template.replace("{schema}", &quote(schema)) + ";\n").collect()
}

/// Returns an idempotent SQL script that installs a part. Run it with `psql -v ON_ERROR_STOP=1`.
///
/// # Errors
/// `Refused` if the schema name is invalid.
pub fn script(schema: &str, part: &Part, retention: Duration) -> Result<String, SourceError> {
    script_with(schema, part, Some(retention))
}

/// Like [`script`]. Without a `chosen` retention, the schema keeps the one that it has.
pub fn script_with(schema: &str, part: &Part, chosen: Option<Duration>) -> Result<String, SourceError> {
    upgrade_script(schema, part, chosen, 0)
}

/// Like [`script_with`], without the steps up to the version `installed`. The script fails if that version is missing.
pub fn upgrade_script(
    schema: &str,
    part: &Part,
    chosen: Option<Duration>,
    installed: i32,
) -> Result<String, SourceError> {
    let prelude = prelude_sql(validate_name(schema)?);
    let quoted_schema = quote(schema);
    let part_name = part.name;
    let version = part.steps.len();
    let mut text = format!(
        "-- postbox, schema {quoted_schema}: {part_name}, version {version}. One transaction, safe to run again. \
         Run as the role that will own the schema:\n\
         --   psql -v ON_ERROR_STOP=1 -f FILE\n\
         BEGIN;\n\
         {prelude}"
    );

    if let Some(step) = part.steps.iter().rfind(|step| step.version <= installed) {
        text += &require_step_sql(part, step, schema);
    }
    for step in part.steps.iter().filter(|step| step.version > installed) {
        text += &step_unless_applied_sql(part, step, schema);
    }
    text += &exposure::revoke_defaults_sql(schema, part);
    if let Some(retention) = chosen.filter(|_| part.name == OUTBOX.name) {
        text += &partitions::set_retention_sql(schema, retention);
    }
    Ok(text + "COMMIT;\n")
}

fn step_sql(part: &Part, step: &Migration, schema: &str) -> String {
    taken_names::refuse_sql(part, step, schema) + &step.sql(schema)
}

/// A `DO` block that fails unless the step is recorded. A later step would otherwise hide that this one has never run.
fn require_step_sql(part: &Part, step: &Migration, schema: &str) -> String {
    let schema = quote(schema);
    let part_name = part.name;
    let version = step.version;

    format!(
        "DO $postbox$ BEGIN\n\
         IF NOT EXISTS (SELECT FROM {schema}.migration WHERE part = '{part_name}' AND version = {version}) THEN\n\
         RAISE EXCEPTION 'this script needs version {version} of postbox''s {part_name}, which is not recorded here'\n  \
           USING HINT = 'Print the script without --from. It skips the versions that are installed.';\n\
         END IF;\n\
         END $postbox$;\n"
    )
}

/// A script cannot know the installed version in advance, so each step looks itself up in the `migration` table.
/// The result is one `DO` block that runs and records the step unless it is there. As in [`record_existing`], a step whose
/// objects exist is only recorded. `$step$` quotes the step's SQL.
fn step_unless_applied_sql(part: &Part, step: &Migration, schema: &str) -> String {
    let extend_ledger = extend_ledger_sql(step, schema);
    let has_run = catalog::has_all_sql(schema, &Product::Postgres.evidence(step));
    let initial_rows = initial_rows_sql(step, schema);
    let statements = step_sql(part, step, schema);
    let record_step = record_step_sql(part, step, schema);

    let schema = quote(schema);
    let part_name = part.name;
    let version = step.version;
    format!(
        "DO $postbox$ BEGIN\n\
         IF NOT EXISTS (SELECT FROM {schema}.migration WHERE part = '{part_name}' AND version = {version}) THEN\n\
         {extend_ledger}IF {has_run} THEN\n\
         -- The step has run, and only its record is missing.\n\
         {initial_rows}ELSE\n\
         EXECUTE $step$\n\
         {statements}$step$;\n\
         END IF;\n\
         {record_step}END IF;\n\
         END $postbox$;\n"
    )
}

/// The version of the outbox in this schema, or 0 if none is installed.
///
/// # Errors
/// The same as for [`migrate`].
pub async fn version(client: &Client, schema: &str) -> Result<i32, SourceError> {
    let failed = |e| failed(e, schema);
    let table = format!("{}.migration", quote(validate_name(schema)?));

    let rows =
        client.query_typed("SELECT to_regclass($1) IS NOT NULL", &[(&table, Type::TEXT)]).await.map_err(failed)?;
    let has_table: bool = rows[0].get(0);
    if !has_table {
        return Ok(0);
    }

    let read_version = format!(
        "SELECT coalesce(max(version), 0)
         FROM {table}
         WHERE part = 'outbox'"
    );
    Ok(client.query_typed(&read_version, &[]).await.map_err(failed)?[0].get(0))
}

/// Checks that this build can work with the installed schema, without migrating it.
///
/// # Errors
/// `Refused`, with a hint, when the schema is missing, has other checksums, is newer and incompatible, or is subject to
/// row-level security. `Unavailable` until an older outbox is migrated, so that a relay waits for that.
pub async fn require(client: &Client, schema: &str) -> Result<(), SourceError> {
    require_current(schema, require_installed(client, schema).await?)
}

/// Like [`require`], but also accepts an older outbox. Returns its version.
pub async fn require_installed(client: &Client, schema: &str) -> Result<i32, SourceError> {
    require_all_rows_visible(client, schema).await?;
    if version(client, schema).await? == 0 {
        return Err(refused(format!(
            "schema {}: the outbox does not exist; hint: run `postbox migrate`",
            quote(schema)
        )));
    }
    recorded_version(client, schema, OUTBOX).await
}

/// Fails if the `installed` version of the outbox needs a migration.
pub fn require_current(schema: &str, installed: i32) -> Result<(), SourceError> {
    if installed >= NEWEST {
        return Ok(());
    }

    Err(Outdated { part: OUTBOX.name, installed, needed: NEWEST }.error(&format!("schema {}", quote(schema))))
}

/// Rejects tables with active row-level security. Queries on them would fail anyway (`row_security = off`), but this
/// error names the tables and the fix.
async fn require_all_rows_visible(client: &Client, schema: &str) -> Result<(), SourceError> {
    let name = validate_name(schema)?;
    let find_restricted =
        "SELECT string_agg(format('%I.%I', n.nspname, c.relname), ', ' ORDER BY c.relname), quote_ident(current_user)
         FROM pg_class c
         JOIN pg_namespace n ON n.oid = c.relnamespace
         WHERE n.nspname = $1
           AND c.relrowsecurity
           AND c.relname ~ '^(outbox(_[0-9]+|_kept)?|cursor|lease|held|relay|act|migration)$'
           AND row_security_active(c.oid)";
    let row = client.query_typed_one(find_restricted, &[(&name, Type::TEXT)]).await.map_err(|e| failed(e, schema))?;
    let tables: Option<&str> = row.get(0);
    let role: &str = row.get(1);

    let Some(tables) = tables else { return Ok(()) };
    Err(refused(format!(
        "row-level security on {tables} could hide events from role {role}; \
         hint: ALTER ROLE {role} BYPASSRLS, or ALTER TABLE .. DISABLE ROW LEVEL SECURITY"
    )))
}

/// SQL that precedes the steps. It overrides session settings that could change their meaning, takes the migration
/// lock, and creates the schema and the `migration` table.
pub fn prelude_sql(schema: &str) -> String {
    let schema_name = literal(schema);
    let schema = quote(schema);
    format!(
        "SET LOCAL standard_conforming_strings = on;\n\
         SET LOCAL client_min_messages = warning;\n\
         SET LOCAL lock_timeout = '{LOCK_TIMEOUT}';\n\
         DO $postbox$ BEGIN\n\
         PERFORM pg_advisory_xact_lock({LOCK_CLASS}, hashtext({schema_name}));\n\
         IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = {schema_name}) THEN\n  \
           CREATE SCHEMA {schema};\n\
         END IF;\n\
         IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = {schema_name} AND tablename = 'migration') THEN\n  \
           CREATE TABLE {schema}.migration (part text, version integer, checksum text NOT NULL,\n    \
             applied_at timestamptz NOT NULL DEFAULT now(), applied_by text NOT NULL DEFAULT current_user, \
             PRIMARY KEY (part, version));\n\
         END IF;\n\
         END $postbox$;\n"
    )
}

/// SQL that adds the column `compatible_from` before a part's version 2, and is empty for other steps. The column says
/// which version a build must know in order to run on the schema.
fn extend_ledger_sql(step: &Migration, schema: &str) -> String {
    match step.version {
        2 => format!("ALTER TABLE {}.migration ADD COLUMN IF NOT EXISTS compatible_from integer;\n", quote(schema)),
        _ => String::new(),
    }
}

/// Inserts the step's row into the `migration` table. Version 1 predates the column `compatible_from`.
fn record_step_sql(part: &Part, step: &Migration, schema: &str) -> String {
    let (column, value) = match step.version {
        1 => ("", String::new()),
        _ => (", compatible_from", format!(", {}", step.compatible_from())),
    };

    let schema = quote(schema);
    let part_name = part.name;
    let version = step.version;
    let checksum = checksum(step);
    format!(
        "INSERT INTO {schema}.migration (part, version, checksum{column}) \
         VALUES ('{part_name}', {version}, '{checksum}'{value});\n"
    )
}

/// Hashes the template, so that the checksum does not depend on the schema name.
pub(crate) fn checksum(step: &Migration) -> String {
    step.released_checksum().map_or_else(|| format!("{:016x}", xxh3_64(step.template.as_bytes())), str::to_owned)
}

/// The recorded version of a part, if this program can work with it; 0 when the part is not installed.
pub async fn recorded_version(client: &Client, schema: &str, part: &Part) -> Result<i32, SourceError> {
    // Reading `compatible_from` through `to_jsonb` also works on a version 1 schema, which lacks that column.
    let quoted_schema = quote(schema);
    let read_ledger = format!(
        "SELECT version, checksum, (to_jsonb(m) ->> 'compatible_from')::integer
         FROM {quoted_schema}.migration m
         WHERE part = $1
         ORDER BY version"
    );
    let rows = client.query_typed(&read_ledger, &[(&part.name, Type::TEXT)]).await.map_err(|e| failed(e, schema))?;
    let applied = |row: &Row| Applied { version: row.get(0), checksum: row.get(1), compatible_from: row.get(2) };
    let steps: Vec<Applied> = rows.iter().map(applied).collect();

    ledger::verify(&steps, part, checksum).map_err(|why| refused(format!("schema {quoted_schema}: {why}")))
}

/// As [`recorded_version`], and the part's tables, views and functions must still exist.
pub async fn verified_version(client: &Client, schema: &str, part: &Part) -> Result<i32, SourceError> {
    let version = recorded_version(client, schema, part).await?;

    let missing = catalog::damage(client, schema, part, version).await?.missing;
    let missing: Vec<String> = missing.iter().filter(|object| object.is_required()).map(ToString::to_string).collect();
    if !missing.is_empty() {
        return Err(refused(format!("schema {}: {}", quote(schema), ledger::damaged(&missing))));
    }
    Ok(version)
}

/// Requires a primary with `pg_snapshot` and `xid8`. Servers that are only wire-compatible lack these types.
async fn check_server(client: &Client) -> Result<(), SourceError> {
    let describe_server = "SELECT version(),
           pg_catalog.to_regtype('pg_catalog.xid8') IS NOT NULL
             AND pg_catalog.to_regtype('pg_catalog.pg_snapshot') IS NOT NULL
             AND pg_catalog.current_setting('server_version_num')::pg_catalog.int4 >= 140000,
           pg_catalog.pg_is_in_recovery()";
    let messages = client.simple_query(describe_server).await.map_err(|e| {
        let refused =
            refused("this server is not PostgreSQL 14 or later: postbox requires the types xid8 and pg_snapshot");
        if e.as_db_error().is_some() { refused.caused_by(e) } else { failed(e, "") }
    })?;

    let row = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    let row = row.expect("a SELECT without FROM has one row");

    let is_supported = row.get(1) == Some("t");
    if !is_supported {
        let name = row.get(0).unwrap_or("this server");
        return Err(refused(format!(
            "{name} is not PostgreSQL 14 or later: postbox requires the types xid8 and pg_snapshot"
        )));
    }
    let is_standby = row.get(2) == Some("t");
    if is_standby {
        return Err(refused("this server is a standby; hint: connect to the primary"));
    }
    Ok(())
}

/// Explains an error of a migration. Only a lost connection, a lock timeout and a deadlock are worth retrying.
fn failed(e: tokio_postgres::Error, schema: &str) -> SourceError {
    let name = quote(schema);
    // With class 08, a pooler reports that it has lost the server, or has no free session.
    let rejection = e.as_db_error().filter(|db| !db.code().code().starts_with("08"));

    let (kind, message) = match rejection {
        None => (SourceErrorKind::Unavailable, "the connection to PostgreSQL was lost; hint: try again".to_owned()),
        Some(db) if [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED].contains(db.code()) => (
            SourceErrorKind::Unavailable,
            format!(
                "schema {name}: another transaction held a lock for too long, and nothing was changed; \
                 hint: try again"
            ),
        ),
        Some(db) if *db.code() == SqlState::INSUFFICIENT_PRIVILEGE => (
            SourceErrorKind::Refused,
            format!(
                "schema {name}: {}; hint: as the schema's owner, run the SQL from `postbox migrate --print`, then \
                 the grants from `postbox migrate --print --roles WRITER,RELAY`",
                db.message()
            ),
        ),
        Some(db) if ALREADY_EXISTS.contains(db.code()) => (
            SourceErrorKind::Refused,
            format!("schema {name}: {} ({}); hint: {}", db.message(), db.code().code(), ledger::NAME_TAKEN),
        ),
        Some(db) => (SourceErrorKind::Refused, format!("schema {name}: {} ({})", db.message(), db.code().code())),
    };
    SourceError::new(kind, message).caused_by(e)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn names_that_would_be_cut_or_would_break_out_are_refused() {
        for name in ["", &"x".repeat(64), "a$body$; DROP TABLE x", "a\0b"] {
            let error = script(name, OUTBOX, DAY).expect_err("a bad name");
            assert_eq!(error.kind, SourceErrorKind::Refused, "{name}");
        }
        for name in ["postbox", r#"My-App"x"#, "it's", "$1", "ünï"] {
            assert!(script(name, OUTBOX, DAY).expect("a good name").contains(&quote(name)));
        }
    }

    #[test]
    fn a_record_of_another_build_is_refused() {
        let row = |version, checksum| Applied { version, checksum, compatible_from: None };
        let compare = |applied: &[Applied]| ledger::verify(applied, OUTBOX, checksum);
        let mut ours: Vec<_> = OUTBOX.steps.iter().map(|m| row(m.version, checksum(m))).collect();
        assert_eq!([compare(&[]), compare(&ours[..1]), compare(&ours)], [Ok(0), Ok(1), Ok(NEWEST)]);
        assert!(compare(&[row(1, "0".into())]).expect_err("another text").contains("another build"));
        ours.push(Applied { compatible_from: Some(NEWEST), ..row(NEWEST + 1, "0".into()) });
        assert_eq!(compare(&ours), Ok(NEWEST + 1));
        ours.push(row(NEWEST + 2, "0".into()));
        assert!(compare(&ours).expect_err("newer").contains("use a newer postbox"));
    }

    #[test]
    fn steps_are_numbered_without_gaps_and_drop_no_data() {
        for (n, step) in POSTGRES.iter().flat_map(|part| part.steps.iter().enumerate()) {
            assert_eq!(step.version, n as i32 + 1);
            let statements = step.script().lines().filter(|line| !line.trim_start().starts_with("--"));
            let words: Vec<String> = statements.flat_map(str::split_whitespace).map(str::to_lowercase).collect();
            assert!(words.windows(2).all(|pair| pair[0] != "drop"
                || ["constraint", "trigger", "function", "procedure", "index"].contains(&&*pair[1])));
        }
    }
}
