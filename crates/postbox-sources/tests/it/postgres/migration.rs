//! Migrations on PostgreSQL are safe to repeat and to run concurrently, match the printed script, and leave foreign
//! schemas alone.

use super::{Db, SECOND, WEEK, client};
use postbox::schema::POSTGRES;
use postbox_engine::{SourceError, SourceErrorKind};
use postbox_sources::admin::Migrated;
use postbox_sources::postgres::migrate::{NEWEST, install, migrate, require, script, version};
use postbox_testkit::services::{PgVersion, Postgres};
use std::process::{Command, Stdio};
use tokio_postgres::Client;

super::on_all_versions! {
    concurrent_migrations_install_once
    a_repeated_migration_changes_nothing
    the_script_matches_migrate
    hostile_names_and_no_search_path
    odd_settings_of_the_database
    a_newer_or_foreign_schema_is_refused
    missing_privileges_are_reported
    the_other_parts_need_no_outbox
}

const INSTALLED: Migrated = Migrated { from: 0, to: NEWEST, retention_changed: false };
const UNCHANGED: Migrated = Migrated { from: NEWEST, to: NEWEST, retention_changed: false };

async fn empty_database(pg: PgVersion) -> (String, Client) {
    let url = Postgres::shared(pg).create_database();
    let client = client(&url).await;
    (url, client)
}

async fn one<T: for<'a> tokio_postgres::types::FromSql<'a>>(client: &Client, sql: &str) -> T {
    client.query_one(sql, &[]).await.unwrap_or_else(|e| panic!("{sql}: {e:?}")).get(0)
}

fn assert_refused(error: &SourceError, words: &str) {
    assert_eq!(error.kind, SourceErrorKind::Refused, "{error}");
    assert!(error.message.contains(words), "{error}");
}

/// The definitions of all objects in the schema, without object ids.
async fn definitions(client: &Client, schema: &str) -> Vec<String> {
    let sql = "SELECT format('%s %s %s', c.relkind, c.relname,
                 string_agg(format('%s %s %s %s', a.attname, format_type(a.atttypid, a.atttypmod), a.attnotnull,
                 pg_get_expr(d.adbin, d.adrelid)), ',' ORDER BY a.attnum))
               FROM pg_class c
               LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0
               LEFT JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
               WHERE c.relnamespace = $1::text::regnamespace
               GROUP BY c.oid
               UNION ALL
               SELECT pg_get_functiondef(oid)
               FROM pg_proc
               WHERE pronamespace = $1::text::regnamespace
               UNION ALL
               SELECT pg_get_triggerdef(oid)
               FROM pg_trigger
               WHERE NOT tgisinternal
               UNION ALL
               SELECT pg_get_constraintdef(oid)
               FROM pg_constraint
               WHERE connamespace = $1::text::regnamespace
               UNION ALL
               SELECT format('%s %s', version, checksum)
               FROM postbox.migration
               ORDER BY 1";
    client.query(sql, &[&schema]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

async fn concurrent_migrations_install_once(pg: PgVersion) {
    let (url, observer) = empty_database(pg).await;
    let start = |_| {
        let url = url.clone();
        tokio::spawn(async move { migrate(&mut client(&url).await, "postbox", WEEK).await.unwrap() })
    };

    let running: Vec<_> = (0..5).map(start).collect();
    let mut results = Vec::new();
    for task in running {
        results.push(task.await.unwrap());
    }

    results.sort_by_key(|m| m.from);
    assert_eq!(results, [INSTALLED, UNCHANGED, UNCHANGED, UNCHANGED, UNCHANGED]);
    assert_eq!(one::<i64>(&observer, "SELECT count(*) FROM postbox.migration").await, i64::from(NEWEST));
}

async fn a_repeated_migration_changes_nothing(pg: PgVersion) {
    let mut db = Db::new(pg).await;
    db.insert(100, 10).await;
    let before = definitions(&db.client, "postbox").await;

    assert_eq!(migrate(&mut db.client, "postbox", WEEK).await.unwrap(), UNCHANGED);
    assert_eq!(definitions(&db.client, "postbox").await, before);
    assert_eq!(db.one::<i64>("SELECT count(*) FROM postbox.outbox").await, 100);
    require(&db.client, "postbox").await.unwrap();
}

async fn the_script_matches_migrate(pg: PgVersion) {
    let mut migrated = Db::new(pg).await;
    let (url, mut client) = empty_database(pg).await;

    for retention in [WEEK, WEEK, SECOND * 7, SECOND * 7] {
        psql(&url, &script("postbox", &POSTGRES[0], retention).unwrap(), &format!("{retention:?}"));
        migrate(&mut migrated.client, "postbox", retention).await.unwrap();
        assert_eq!(migrate(&mut client, "postbox", retention).await.unwrap(), UNCHANGED);
        assert_eq!(definitions(&client, "postbox").await, definitions(&migrated.client, "postbox").await);
    }
}

async fn the_other_parts_need_no_outbox(pg: PgVersion) {
    let (url, mut printed) = empty_database(pg).await;
    let (_, mut migrated) = empty_database(pg).await;

    for part in &POSTGRES[1..] {
        let newest = part.steps.len() as i32;
        for found in [0, newest] {
            let done = install(&mut migrated, "postbox", part, WEEK).await.unwrap();
            assert_eq!((done.from, done.to), (found, newest), "{}", part.name);
            psql(&url, &script("postbox", part, WEEK).unwrap(), part.name);
        }
        assert_eq!(install(&mut printed, "postbox", part, WEEK).await.unwrap().from, newest);
        assert_eq!(definitions(&printed, "postbox").await, definitions(&migrated, "postbox").await);
    }

    migrated
        .batch_execute("SELECT postbox.accept('billing', gen_random_uuid()), postbox.audit('order', '42', 'paid')")
        .await
        .unwrap();

    assert_refused(&require(&migrated, "postbox").await.unwrap_err(), "the outbox does not exist");
    assert_eq!(migrate(&mut migrated, "postbox", WEEK).await.unwrap(), INSTALLED);
    require(&migrated, "postbox").await.unwrap();
}

fn psql(url: &str, sql: &str, round: &str) {
    let mut child = Command::new(PgVersion::installed().programs().unwrap().join("psql"))
        .args(["-X", "-q", "-v", "ON_ERROR_STOP=1", "-d", url, "-f", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("cannot run psql");
    std::io::Write::write_all(&mut child.stdin.take().unwrap(), sql.as_bytes()).unwrap();

    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{round}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Several outboxes in one database, under names that need quoting, with nothing on the search path.
async fn hostile_names_and_no_search_path(pg: PgVersion) {
    let (url, mut client) = empty_database(pg).await;
    client.batch_execute("SET search_path = ''").await.unwrap();
    let names = [r#"My-App"x"#, "it's", "ünï $1 %s %I", "a.b", "SELECT", "$$", r"back\slash", &"x".repeat(63), ":v"];

    for name in names {
        let schema = postbox::schema::quote(name);
        assert_eq!(version(&client, name).await.unwrap(), 0);
        assert_eq!(migrate(&mut client, name, WEEK).await.unwrap(), INSTALLED, "{name}");
        assert_eq!(migrate(&mut client, name, WEEK).await.unwrap(), UNCHANGED, "{name}");
        psql(&url, &script(name, &POSTGRES[0], SECOND).unwrap(), name);
        for part in &POSTGRES[1..] {
            install(&mut client, name, part, WEEK).await.unwrap_or_else(|e| panic!("{name}: {e:?}"));
            psql(&url, &script(name, part, SECOND).unwrap(), name);
        }

        let parts = format!(
            "SELECT {schema}.accept('a', gen_random_uuid()), {schema}.inbox_expire(), {schema}.inbox_expire(false),
               {schema}.accept_newer('a', 'b', 'c', 7);
             SELECT {schema}.begin_request('a', 'b', 'c');
             SELECT {schema}.finish_request('a', 'b', '{{}}'), {schema}.request_expire();
             SELECT {schema}.audit('a', 'b', 'c')"
        );
        client.batch_execute(&parts).await.unwrap_or_else(|e| panic!("{name}: {e:?}"));

        let sql = format!(
            "LISTEN {schema};
             SET postbox.wake = on;
             INSERT INTO {schema}.outbox (aggregate_type, aggregate_id, event_type)
             VALUES ('a', '1', 'plain');
             SELECT {schema}.publish('a', '1', 'published', '{{}}', ordered => true);
             INSERT INTO {schema}.lease (stream, shard)
             VALUES ('main', 0)"
        );
        client.batch_execute(&sql).await.unwrap_or_else(|e| panic!("{name}: {e:?}"));

        let seen = format!(
            "SELECT count(*)
             FROM {schema}.outbox o, {schema}.trace(o.event_id) t, {schema}.lag l
             WHERE t.state = 'pending' AND l.pending = 2"
        );
        assert_eq!(one::<i64>(&client, &seen).await, 2, "{name}");
        let awake = format!("SELECT last_value > 1 FROM {schema}.wake");
        assert!(one::<bool>(&client, &awake).await, "{name}: the trigger has notified");
    }

    let too_long = "y".repeat(64);
    assert_refused(&migrate(&mut client, &too_long, WEEK).await.unwrap_err(), "longer than 63 bytes");
    assert_refused(&migrate(&mut client, "a$body$b", WEEK).await.unwrap_err(), "dollar quote");
}

async fn odd_settings_of_the_database(pg: PgVersion) {
    let (url, mut client) = empty_database(pg).await;
    let settings = [
        "default_transaction_isolation = 'serializable'",
        "default_transaction_read_only = on",
        "standard_conforming_strings = off",
        "check_function_bodies = off",
        "DateStyle = 'German'",
    ];
    for setting in settings {
        let sql =
            format!("DO $$ BEGIN EXECUTE format($x$ALTER DATABASE %I SET {setting}$x$, current_database()); END $$");
        client.batch_execute(&sql).await.unwrap();
    }

    client = super::client(&url).await;
    assert_eq!(migrate(&mut client, "postbox", WEEK).await.unwrap(), INSTALLED);

    client
        .batch_execute("BEGIN READ WRITE; SELECT postbox.publish('a', '1', 'x', headers => '{\"a\": \"b\"}'); COMMIT")
        .await
        .unwrap();
    assert!(
        !one::<bool>(&client, r#"SELECT postbox.headers_valid('{"a": "b\\nc"}')"#).await,
        "the line break is detected"
    );
}

async fn a_newer_or_foreign_schema_is_refused(pg: PgVersion) {
    let mut db = Db::new(pg).await;
    assert_refused(&require(&db.client, "nowhere").await.unwrap_err(), "run `postbox migrate`");

    db.sql("INSERT INTO postbox.migration (part, version, checksum) VALUES ('outbox', 1000, 'x')").await;
    assert_refused(&migrate(&mut db.client, "postbox", WEEK).await.unwrap_err(), "version 1000");
    assert_refused(&require(&db.client, "postbox").await.unwrap_err(), "use a newer postbox");

    db.sql(
        "DELETE FROM postbox.migration
         WHERE version = 1000;
         UPDATE postbox.migration
         SET checksum = 'x'
         WHERE version = 1",
    )
    .await;
    assert_refused(&migrate(&mut db.client, "postbox", WEEK).await.unwrap_err(), "another build");

    // A foreign schema that has a table named `outbox` stays unchanged.
    db.sql("CREATE SCHEMA shop; CREATE TABLE shop.outbox (id int); INSERT INTO shop.outbox VALUES (7)").await;
    assert_refused(&migrate(&mut db.client, "shop", WEEK).await.unwrap_err(), "already exists");
    assert_eq!(db.one::<i32>("SELECT id FROM shop.outbox").await, 7);
    assert_eq!(version(&db.client, "shop").await.unwrap(), 0, "the migration is rolled back");
}

async fn missing_privileges_are_reported(pg: PgVersion) {
    let (_, mut client) = empty_database(pg).await;
    let role = "CREATE ROLE nobody_special"; // shared by the databases of the server
    let _ = client.batch_execute(role).await;
    client.batch_execute("SET ROLE nobody_special").await.unwrap();

    let error = migrate(&mut client, "postbox", WEEK).await.unwrap_err();
    assert_refused(&error, "permission denied");
    assert_refused(&error, "`postbox migrate --print`");
}

/// A migration that cannot get a lock fails without changing anything.
#[tokio::test]
async fn a_lock_wait_times_out() {
    let mut db = Db::new(PgVersion::V18).await;
    let other = client(&db.url).await;
    other.batch_execute("BEGIN; LOCK TABLE postbox.migration").await.unwrap();

    let error = migrate(&mut db.client, "postbox", WEEK).await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Unavailable, "{error}");
    assert!(error.message.contains("try again"), "{error}");

    other.batch_execute("COMMIT").await.unwrap();
    assert_eq!(migrate(&mut db.client, "postbox", WEEK).await.unwrap(), UNCHANGED);
}
