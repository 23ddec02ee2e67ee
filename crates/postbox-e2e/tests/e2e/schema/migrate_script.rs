//! `postbox migrate --print`: its dialects, its form for migration tools, its grants, and the schema versions after 1.

use crate::support::harness::Folder;
use crate::support::site::{Server, Site};
use crate::upgrade::install_version_1;

const ALL_PARTS: [&str; 5] = ["migrate", "outbox", "inbox", "requests", "audit"];

fn script(folder: &Folder, args: &[&str]) -> String {
    folder.ok(&[&ALL_PARTS[..], &["--print"], args].concat()).stdout
}

/// The first column of the last row.
fn last_value(site: &Site, sql: &str) -> String {
    site.sql(sql).pop().unwrap().remove(0)
}

#[test]
fn the_dialect_is_stated_and_can_be_chosen() {
    let default = Folder::new().ok(&["migrate", "--print"]);
    assert!(default.stdout.starts_with("-- Dialect: SQLite\n") && default.stderr.contains("--dialect"), "{default:?}");

    for (url, dialect, name) in [
        ("sqlite:shop.db", "sqlite", "SQLite"),
        ("postgres://h/d", "PostgreSQL", "PostgreSQL"),
        ("mysql://h/d", "mariadb", "MySQL and MariaDB"),
    ] {
        let configured = Folder::new().env("DATABASE_URL", url).ok(&["migrate", "inbox", "--print"]);
        assert!(configured.stdout.starts_with(&format!("-- Dialect: {name}\n")) && configured.stderr.is_empty());

        for folder in [Folder::new(), Folder::new().env("DATABASE_URL", "postgres://other/database")] {
            let chosen = folder.ok(&["migrate", "inbox", "--print", "--dialect", dialect]);
            assert_eq!(chosen.stdout, configured.stdout);
            assert_eq!(chosen.stderr, "");
        }
    }

    for (args, problem) in [
        ("--dialect postgres", "--print"),
        ("--no-transaction", "--print"),
        ("--print --dialect oracle", "postgres, mysql, sqlite"),
        ("--print --dialect mysql --no-transaction", "MySQL commits every schema change"),
        ("--print --dialect mysql --from 1 --roles a,b", "cannot be used with"),
    ] {
        Folder::new().shell(&format!("postbox migrate {args}")).failed_with(2, &[problem]);
    }
}

#[test]
fn postgres_scripts_leave_the_tools_transaction_alone() {
    let site = Site::new(Server::Postgres);
    let database = &site.database;
    let roles = format!("writer_{database},relay_{database}");
    let sql =
        script(&site.folder, &["--no-transaction"]) + &script(&site.folder, &["--no-transaction", "--roles", &roles]);
    let state = format!(
        "SELECT concat_ws(
           ' ', current_setting('lock_timeout'), to_regclass('postbox.outbox'), to_regrole('writer_{database}') IS NULL)"
    );

    // The rollback undoes everything: the lock timeout is 0, `concat_ws` skips the missing outbox, and there is no role.
    assert_eq!(last_value(&site, &format!("BEGIN; {sql} ROLLBACK; {state}")), "0 t");

    // The scripts create the outbox and the role, and leave the tool's own lock timeout in force.
    let in_transaction = format!("BEGIN; SET LOCAL lock_timeout = '7s'; {sql} {state}; COMMIT");
    assert_eq!(last_value(&site, &in_transaction), "7s postbox.outbox f");

    assert_eq!(site.folder.ok(&ALL_PARTS).stderr.matches("nothing to do").count(), 4);
}

#[test]
fn sqlite_scripts_leave_the_tools_transaction_alone() {
    let folder = Folder::new().env("DATABASE_URL", "sqlite:shop.db");
    let sql = script(&folder, &["--no-transaction"]);

    let connection = rusqlite::Connection::open(folder.file("shop.db")).unwrap();
    connection.execute_batch(&format!("BEGIN; {sql} ROLLBACK; BEGIN; {sql} COMMIT")).unwrap();
    drop(connection);

    let id = folder.ok(&["publish", "order", "1", "order.placed", "{}"]).stdout;
    folder.leading_relay().stdout.wait_for(id.trim());
    folder.ok(&["check"]);
}

/// The server is hardened, so the writer has only what the script grants.
#[test]
fn the_writer_role_can_insert_with_returning() {
    let site = Site::new(Server::Postgres);
    let database = &site.database;
    site.sql("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC");
    site.folder.ok(&ALL_PARTS);
    site.sql(&script(&site.folder, &["--roles", &format!("writer_{database},relay_{database}")]));

    // Only the first column is compared: the first id or sequence number, or `t` for a newly accepted event.
    for (sql, expected) in [
        (
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'placed')
             RETURNING id, event_id, created_at, schema_version, content_type",
            "1",
        ),
        ("INSERT INTO postbox.audit (entity, entity_id, action) VALUES ('order', '1', 'placed') RETURNING id, at", "1"),
        ("SELECT postbox.next_seq('order', 7), postbox.publish('order', 7, 'placed', jsonb_build_object())", "1"),
        (
            "SELECT postbox.accept_any('billing', 'evt_1'), postbox.audit('order', 7, 'placed', jsonb_build_object())",
            "t",
        ),
    ] {
        assert_eq!(last_value(&site, &format!("SET ROLE writer_{database}; {sql}")), expected);
    }
}

#[test]
fn check_names_the_parts_that_are_outdated() {
    let site = Site::new(Server::Postgres);
    install_version_1(&site.database);

    let report = site.folder.check(3, &["the outbox has version 1", "postbox setup"]);
    assert!(ALL_PARTS[2..].iter().all(|part| report.contains(&format!("postbox migrate {part}"))), "{report}");

    assert_eq!(site.folder.ok(&ALL_PARTS).stderr.matches("from version 1").count(), 4);
    site.folder.ok(&["migrate", "queue"]);
    assert!(!site.folder.ok(&["check"]).stdout.contains("postbox migrate"));
}

#[test]
fn repair_recreates_each_overload_in_its_newest_form() {
    let site = Site::migrated(Server::Postgres);
    // The current schema has other comments and white space than the migrations.
    let functions = r"SELECT string_agg(
          regexp_replace(pg_get_functiondef(oid), '--[^\n]*|\s', '', 'g'), '' ORDER BY oid::regprocedure::text)
        FROM pg_proc
        WHERE pronamespace = 'postbox'::regnamespace";
    let before = last_value(&site, functions);

    for (object, name) in [
        ("FUNCTION postbox.next_seq(text, text)", "function next_seq"),
        // Overloads of `publish` have parameters of this domain, so they are dropped with it.
        ("DOMAIN postbox.outbox_text", "function publish"),
    ] {
        site.sql(&format!("DROP {object} CASCADE"));
        site.folder.run(&["migrate"]).failed_with(1, &[name, "postbox repair"]);

        site.folder.ok(&["repair", "--yes"]);
        assert_eq!(last_value(&site, functions), before);
    }
}

mod mysql {
    use crate::support::site::{Server, Site};
    use postbox_testkit::services::MariaDb;

    #[test]
    fn an_upgrade_of_the_outbox_includes_the_side_tables() {
        let server = MariaDb::shared();
        let site = Site::new(Server::MySql);
        // `--from` names the installed version, and 0 means that nothing is installed.
        let from = |version| site.folder.ok(&["migrate", "outbox", "--print", "--from", version]).stdout;
        assert_eq!(from("0"), site.folder.ok(&["migrate", "outbox", "--print"]).stdout);
        server.run("root", &from("1")).expect_err("the outbox is not installed");

        // Installs version 1 of the outbox part, without the side tables, in which the relay keeps its state.
        server.run("root", &postbox::schema::MYSQL[2].steps[0].mysql(&site.database)).unwrap();
        for _side_tables_exist in [false, true] {
            server.run("root", &from("1")).unwrap();
            site.folder.ok(&["check"]);
        }
    }

    /// Only MariaDB has `RETURNING`, which needs the same privilege as this `SELECT`.
    #[test]
    fn the_writer_can_read_generated_values() {
        let server = MariaDb::shared();
        let site = Site::new(Server::MySql);
        let database = &site.database;
        site.folder.ok(&["migrate"]);

        let [writer, relay] = ["w", "r"].map(|prefix| format!("{prefix}_{database}"));
        let grants = site.folder.ok(&["migrate", "--print", "--roles", &format!("{writer},{relay}")]).stdout;
        server.run("root", &format!("CREATE USER {writer}, {relay}; {grants}")).unwrap();

        let insert = format!(
            "INSERT INTO {database}.outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'placed');
             SELECT id FROM {database}.outbox"
        );
        assert_eq!(server.run(&writer, &insert).unwrap(), "1");
        server.run(&writer, &format!("SELECT payload FROM {database}.outbox")).expect_err("payloads stay private");

        // The server hides the relay's tables from the writer.
        let as_user = |user: &str| {
            site.folder.clone().env("DATABASE_URL", &server.url(database).replace("root@", &format!("{user}@")))
        };
        as_user(&writer).run(&["status"]).failed_with(1, &["connect as the relay's user"]);
        as_user(&relay).ok(&["status"]);
    }
}
