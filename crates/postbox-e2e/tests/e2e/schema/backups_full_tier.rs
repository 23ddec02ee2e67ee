//! Each database is backed up with its own tools and their default options, and restored on a new server. PostgreSQL
//! is also restored over the original, with the manual's commands.
//!
//! `follow_hint` asserts that `postbox check` reports a problem, and that the suggested command fixes it. On PostgreSQL
//! that is `postbox rebase`, which resumes an outbox after a restore. `once(folder, code, count)` runs
//! `postbox relay --once`, and asserts its exit code and the number of printed events.

use crate::manual::guide::listings;
use crate::relay::once::once;
use crate::support::harness::{Folder, until};
use crate::support::hints::follow_hint;
use postbox_testkit::brokers::mongodb::{self, Mongod};
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};

const PRINT: &str = "stream.main.sink = 'stdout'";
/// With this configuration the relay prints no events, so the tests read them from the queue.
const QUEUE: &str = "stream.main.sink = 'queue'\nreceive.billing.from = 'queue'";

/// An application's objects that depend on postbox's schema.
const APPLICATION: &str = "CREATE TABLE orders (event_type text);
CREATE FUNCTION publish_order() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  PERFORM postbox.publish('order', '1', NEW.event_type, '{}'::json);
  RETURN NULL;
END $$;
CREATE TRIGGER publish_order AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION publish_order();
CREATE VIEW order_events AS SELECT event_type FROM postbox.outbox;
GRANT INSERT ON orders TO writer;";

/// Installs the schema, and leaves one published and one pending event.
fn outbox_in_use(config: &str, url: &str) -> Folder {
    let folder = Folder::with_config(config).env("DATABASE_URL", url);
    folder.ok(&["migrate"]);
    publish(&folder, "first");
    folder.ok(&["relay", "--once"]);
    publish(&folder, "second");
    folder
}

fn publish(folder: &Folder, event_type: &str) {
    folder.ok(&["publish", "order", "1", event_type, "{}"]);
}

fn shell(folder: &Folder, script: &str) {
    let output = std::process::Command::new("bash")
        .args(["-eo", "pipefail", "-c", script])
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn postgres_continues_after_a_rebase() {
    // Test servers of one version are copies of one cluster, so it takes two versions to get different system identifiers.
    let [old, new] = [PgVersion::V14, PgVersion::installed()].map(|version| Postgres::start(version).unwrap());
    let folder = outbox_in_use(QUEUE, &old.admin_url());

    // A handler is running, in a transaction whose id the new server has not reached.
    old.execute("postgres", "DO $$ BEGIN FOR n IN 1..1000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$")
        .unwrap();
    old.execute("postgres", "SELECT FROM postbox.take('billing', 1)").unwrap();

    let bin = PgVersion::installed().programs().unwrap().display().to_string();
    shell(
        &folder,
        &format!("{bin}/pg_dump '{}' | {bin}/psql -v ON_ERROR_STOP=1 '{}'", old.admin_url(), new.admin_url()),
    );
    let folder = folder.env("DATABASE_URL", &new.admin_url());
    publish(&folder, "third");

    follow_hint(&folder, "cannot be trusted");
    once(&folder, 0, 0);

    let mut applied = Vec::new();
    until("all events are applied", || {
        // A row begins with the lease, the event's id and its type.
        for row in new.execute("postgres", "SELECT * FROM postbox.take('billing', 1)").unwrap() {
            new.execute("postgres", &format!("SELECT postbox.complete('{}')", row[0].as_ref().unwrap())).unwrap();
            applied.extend(row[2].clone());
        }
        applied.len() == 3
    });
    assert_eq!(applied, ["first", "second", "third"]);
}

#[test]
fn postgres_is_restored_over_the_original() {
    let server = Postgres::start(PgVersion::installed()).unwrap();
    server.execute("postgres", "CREATE DATABASE shop").unwrap();
    let sql = |statement: &str| server.execute("shop", statement).unwrap();
    let folder = outbox_in_use(PRINT, &server.url("shop"));
    sql(&folder.ok(&["migrate", "--print", "--roles", "writer,relay"]).stdout);
    sql(APPLICATION);

    let bin = PgVersion::installed().programs().unwrap().display().to_string();
    shell(&folder, &format!("{bin}/pg_dump --format=custom --file=shop.dump '{}'", server.url("shop")));
    publish(&folder, "after_the_dump");
    once(&folder, 0, 2);

    let page = postbox_testkit::page("docs/operate/moving.md");
    let commands = listings(page, "sh").into_iter().find(|listing| listing.contains("pg_restore")).unwrap();
    let login = format!("PGHOST=127.0.0.1 PGPORT={} PGUSER=postgres", server.port());
    let restored = folder.shell(&format!("set -e; export {login} PATH=\"{bin}:$PATH\"\n{commands}"));
    assert_eq!(restored.code, Some(0), "{restored:?}");

    // These statements need the application's trigger and view, and the writer's grants.
    sql("SET ROLE writer; INSERT INTO orders VALUES ('third')");
    assert_eq!(sql("SELECT event_type FROM order_events").len(), 3);

    // The restore has removed `after_the_dump`. `second` was pending in the dump, so it is sent again.
    let sent = once(&folder, 0, 2).stdout;
    assert!(["second", "third"].map(|name| sent.find(name).unwrap()).is_sorted());
    folder.ok(&["check"]);
}

#[test]
fn mariadb_gets_its_routines_and_events_back() {
    let [old, new] = [(); 2].map(|()| MariaDb::start().unwrap());
    let folder = outbox_in_use(QUEUE, &old.url(""));

    let login = |server: &MariaDb| format!("--no-defaults -h 127.0.0.1 -P {} -u root", server.port());
    shell(&folder, &format!("mariadb-dump {} --databases postbox | mariadb {}", login(&old), login(&new)));
    let folder = folder.env("DATABASE_URL", &new.url(""));
    publish(&folder, "third");

    // By default, a dump omits routines and scheduled events. `check` exits with 3 when it finds a problem.
    assert_eq!(folder.run(&["check"]).code, Some(3));
    follow_hint(&folder, "--routines");
    follow_hint(&folder, "event inbox_expire");
    once(&folder, 0, 0);

    let taken = new.run("root", "CALL postbox.take('billing', 9)").unwrap();
    let event_types = Vec::from_iter(taken.lines().filter_map(|row| row.split('\t').nth(2)));
    assert_eq!(event_types, ["first", "second", "third"]);

    // A relay that may not see the routines does not report them as missing.
    let relay = Folder::with_config(PRINT).env("DATABASE_URL", &new.url("postbox").replace("root@", "relay@"));
    let grants = relay.ok(&["migrate", "--print", "--roles", "relay"]).stdout;
    new.run("root", &format!("CREATE USER relay;\n{grants}")).unwrap();
    assert!(!relay.ok(&["check"]).stdout.contains("--routines"));
}

#[test]
fn sqlite_needs_nothing() {
    for copy in ["sqlite3 old.db '.backup new.db'", "sqlite3 old.db .dump | sqlite3 -bail new.db"] {
        let folder = outbox_in_use(PRINT, "sqlite:old.db").env("DATABASE_URL", "sqlite:new.db");
        shell(&folder, copy);
        publish(&folder, "third");

        assert!(!once(&folder, 0, 2).stdout.contains("first"), "{copy}");
        folder.ok(&["check"]);
    }
}

#[test]
fn mongodb_sends_its_documents_again_after_a_recovery() {
    let servers = [(); 2].map(|()| Mongod::single_member(&[]).unwrap());
    let [old, new] = servers.each_ref().map(|server| mongodb::url(&[server.port], "shop"));
    let folder = outbox_in_use(PRINT, &old);

    let bin = mongodb::tools().unwrap().display().to_string();
    shell(&folder, &format!("{bin}/mongodump {old}; {bin}/mongorestore {new} dump/shop"));
    let folder = folder.env("DATABASE_URL", &new);
    publish(&folder, "third");

    // The checkpoint refers to the old server's oplog, which the dump lacks. So even `first` is sent again.
    follow_hint(&folder, "lost its position");
    let sent = once(&folder, 0, 3).stdout;
    assert!(["first", "second", "third"].map(|name| sent.find(name).unwrap()).is_sorted());
}
