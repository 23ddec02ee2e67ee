//! Migrations on a real server: repeated, concurrent, interrupted, and mixed with the script.

use super::{assert_refused, root, sql, target};
use crate::mysql::migrate::{installed, migrate};
use crate::mysql::{Target, script};
use postbox::schema::{MYSQL, Migration, Part};
use postbox_testkit::services::MariaDb;
use std::task::Poll;

const INBOX: &Part = &MYSQL[0];
const OUTBOX: &Part = &MYSQL[2];

/// Its INSERT has no key that would reveal a repetition.
const CUSTOM: &Part = &Part {
    name: "custom",
    steps: &[
        Migration {
            version: 1,
            template: "CREATE TABLE {schema}.a (n int);\nINSERT INTO {schema}.a VALUES (1);\nCREATE TABLE {schema}.b (n int);",
        },
        Migration { version: 2, template: "ALTER TABLE {schema}.b ADD m int;" },
    ],
};

async fn versions(target: &Target, database: &str, part: &Part) -> (i32, i32) {
    let migrated = migrate(target, database, part).await.unwrap();
    (migrated.from, migrated.to)
}

/// The columns, routines, events and recorded migrations of a database, without its name.
fn describe(database: &str) -> String {
    let found = sql(&format!(
        "SELECT table_name, column_name, column_type, column_default, collation_name FROM information_schema.columns
           WHERE table_schema = '{database}' AND table_name <> 'migration_progress' ORDER BY 1, 2;
         SELECT routine_name, sql_mode, character_set_client FROM information_schema.routines
           WHERE routine_schema = '{database}' ORDER BY 1;
         SELECT event_name FROM information_schema.events WHERE event_schema = '{database}' ORDER BY 1;
         SELECT part, version, checksum, compatible_from FROM {database}.migration ORDER BY 1, 2;
         SELECT count(*) FROM {database}.request_gate"
    ));
    assert!(found.contains("begin_request") && found.contains("inbox_expire"), "{found}");
    found
}

#[tokio::test]
async fn migrate_and_the_script_have_the_same_result() {
    let [direct, scripted] = [(); 2].map(|()| MariaDb::shared().create_database());
    for part in MYSQL {
        let newest = part.steps.len() as i32;
        assert_eq!(versions(&root(), &direct, part).await, (0, newest));
        assert_eq!(versions(&root(), &direct, part).await, (newest, newest));
        sql(&script(&direct, part, newest));
        sql(&script(&scripted, part, 0));
        assert_eq!(versions(&root(), &scripted, part).await, (newest, newest));
    }
    assert_eq!(describe(&direct), describe(&scripted));
    let accept = format!("SELECT {direct}.accept('billing', '019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b');");
    assert_eq!(sql(&accept.repeat(2)), "1\n0");
}

#[tokio::test]
async fn concurrent_migrations_create_a_database_with_an_odd_name_once() {
    let (root, database) = (root(), "Odd `name`; :x ?'é");
    let mut conn = root.connect().await.unwrap();
    assert_eq!(installed(&mut conn, database, OUTBOX).await.unwrap(), 0);
    let mut results = futures_util::future::join_all([(); 4].map(|()| versions(&root, database, OUTBOX))).await;
    results.sort_unstable();
    assert_eq!(results, [(0, 4), (4, 4), (4, 4), (4, 4)]);
    assert_eq!(installed(&mut conn, database, OUTBOX).await.unwrap(), 4);
    assert_eq!(installed(&mut conn, database, INBOX).await.unwrap(), 0);
    crate::mysql::publish(&root, database, &postbox::Event::new("order", "42", "order.placed")).await.unwrap();
}

/// Drops the migration, and with it the connection, at each point where it waits for the server.
#[tokio::test]
async fn an_interrupted_migration_finishes_on_the_next_run() {
    let root = target(&format!("{}?ssl-mode=DISABLED", MariaDb::shared().url("")));
    for polls_max in 1.. {
        let database = MariaDb::shared().create_database();
        let (mut run, mut polls) = (Box::pin(versions(&root, &database, CUSTOM)), 0);
        let finished = std::future::poll_fn(|context| {
            polls += 1;
            match run.as_mut().poll(context) {
                Poll::Pending if polls < polls_max => Poll::Pending,
                result => Poll::Ready(result.is_ready()),
            }
        })
        .await;
        drop(run);
        assert_eq!(versions(&root, &database, CUSTOM).await.1, 2);
        let state = "SELECT count(*) FROM a; SELECT count(m) FROM b; SELECT count(*) FROM migration_progress";
        assert_eq!(sql(&format!("USE {database}; {state}")), "1\n0\n0", "after {polls_max} polls");
        if finished {
            break;
        }
    }
}

#[tokio::test]
async fn a_migration_resumes_after_a_missing_privilege_is_granted() {
    let database = MariaDb::shared().create_database();
    let name = postbox_testkit::unique_name("owner");
    let user = format!("{name}@'127.0.0.1'");
    sql(&format!("CREATE USER {user}; GRANT CREATE, SELECT, INSERT, UPDATE, DELETE ON {database}.* TO {user}"));
    let owner = target(&format!("{}?user={name}", MariaDb::shared().url(&database)));
    assert_refused(migrate(&owner, &database, CUSTOM).await, "grant the missing privilege");
    sql(&format!("GRANT ALL ON {database}.* TO {user}"));
    assert_eq!(versions(&owner, &database, CUSTOM).await, (1, 2));
    assert_eq!(versions(&owner, &database, OUTBOX).await, (0, 4));
    assert_refused(migrate(&owner, "not_granted", OUTBOX).await, "grant the missing privilege");

    // With a binary log, creating a function needs SUPER.
    assert_refused(migrate(&owner, &database, INBOX).await, "log_bin_trust_function_creators");
    assert_eq!(versions(&root(), &database, INBOX).await, (0, 4));
}

#[tokio::test]
async fn a_failed_migration_adopts_nothing_and_notices_dropped_tables() {
    const TEMPLATE: &str = "CREATE TABLE {schema}.a (n int); CREATE TABLE {schema}.b (n int);
        CREATE TABLE {schema}.c LIKE {schema}.model;";
    let part = &Part { name: "failing", steps: &[Migration { version: 1, template: TEMPLATE }] };
    let database = MariaDb::shared().create_database();
    assert_refused(migrate(&root(), &database, part).await, "(error 1146)");
    sql(&format!("USE {database}; CREATE TABLE model (n int); CREATE TABLE c (other int)"));
    assert_refused(migrate(&root(), &database, part).await, "already has table c,");
    sql(&format!("USE {database}; DROP TABLE c, a"));
    assert_refused(migrate(&root(), &database, part).await, "table a was dropped");
    sql(&format!("DROP TABLE {database}.b"));
    assert_eq!(versions(&root(), &database, part).await, (0, 1));
}

#[tokio::test]
async fn someone_elses_table_is_refused_before_anything_changes() {
    for table in ["outbox", "outbox_sequence", "migration", "migration_progress"] {
        let database = MariaDb::shared().create_database();
        sql(&format!("CREATE TABLE {database}.{table} (version int)"));
        let message = assert_refused(migrate(&root(), &database, OUTBOX).await, "choose another source.schema");
        assert!(message.contains(table), "{message}");
        assert_eq!(sql(&format!("SHOW TABLES FROM {database}")), table);
    }
}

#[tokio::test]
async fn a_part_from_the_raw_file_is_recorded() {
    let database = MariaDb::shared().create_database();
    sql(&INBOX.steps[0].mysql(&database));
    assert_eq!(versions(&root(), &database, INBOX).await, (1, 4));

    // Only an index and the procedures show that the later steps have run.
    for step in OUTBOX.steps {
        sql(&step.mysql(&database));
    }
    assert_eq!(versions(&root(), &database, OUTBOX).await, (4, 4));
}

#[tokio::test]
async fn another_builds_schema_is_verified() {
    let database = MariaDb::shared().create_database();
    versions(&root(), &database, OUTBOX).await;
    sql(&format!("INSERT INTO {database}.migration VALUES ('outbox', 5, 'newer', 1, now())"));
    assert_eq!(versions(&root(), &database, OUTBOX).await, (5, 5));
    sql(&format!("UPDATE {database}.migration SET checksum = 'other'"));
    assert_refused(migrate(&root(), &database, OUTBOX).await, "checksum mismatch");
    sql(&format!("UPDATE {database}.migration SET compatible_from = version"));
    assert_refused(migrate(&root(), &database, OUTBOX).await, "use a newer postbox");
}

/// The owner has only the privileges that the server gives to each routine's creator.
#[tokio::test]
async fn replaced_routines_keep_their_owner_whoever_migrates() {
    let server = MariaDb::start_with(&["--log-bin-trust-function-creators"]).unwrap();
    let run = |sql: &str| server.run("root", sql).unwrap();
    let login = |user: &str| target(&server.url("").replace("root@", &format!("{user}@")));
    run("CREATE USER owner");

    let queue = &MYSQL[3];
    for upgrader in ["owner", "root"] {
        let database = server.create_database();
        let privileges = "SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER, EVENT, CREATE VIEW, CREATE ROUTINE";
        run(&format!("GRANT {privileges} ON {database}.* TO owner"));

        versions(&login("owner"), &database, &Part { steps: &INBOX.steps[..2], ..*INBOX }).await;
        assert_eq!(versions(&login(upgrader), &database, INBOX).await.0, 2);
        server.run("owner", &format!("CALL {database}.inbox_expire()")).unwrap();

        versions(&login("owner"), &database, &Part { steps: &queue.steps[..4], ..*queue }).await;
        server.run("root", &script(&database, queue, 5)).expect_err("version 5 is not installed");
        assert_eq!(versions(&login(upgrader), &database, queue).await.0, 4);

        run(&format!("USE {database}; CALL subscribe('billing'); CALL take('billing', 1)"));
        let definers = "SELECT DISTINCT definer FROM information_schema.routines WHERE routine_schema";
        assert_eq!(run(&format!("{definers} = '{database}'")), "owner@%");
    }
}
