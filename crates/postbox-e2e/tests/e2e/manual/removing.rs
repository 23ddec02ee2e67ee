//! Runs the SQL that removes postbox. It must leave the application's own table, and nothing else.

use crate::manual::guide::listings;
use crate::support::site::{Server, Site};
use postbox_testkit::page;

const PARTS: [&str; 5] = ["migrate", "outbox", "inbox", "requests", "audit"];

/// The page's listing that contains `words`.
fn listing(words: &str) -> &'static str {
    listings(page("docs/operate/removing.md"), "sql").into_iter().find(|sql| sql.contains(words)).unwrap()
}

#[test]
fn on_sqlite() {
    let site = Site::new(Server::Sqlite);
    site.folder.ok(&PARTS);
    site.sql("CREATE TABLE orders (id integer)");
    site.publish("order.placed");
    site.folder.ok(&["relay", "--once"]);

    site.sql(listing("postbox_lag"));

    assert_eq!(site.sql("SELECT name FROM sqlite_master WHERE name NOT LIKE 'sqlite%'"), [["orders"]]);
}

#[cfg(feature = "postgres-tests")]
#[test]
fn on_postgres_after_finding_what_uses_it() {
    let site = Site::new(Server::Postgres);
    site.folder.ok(&["setup"]);
    site.sql(
        "CREATE TABLE orders (id integer);
         CREATE VIEW late AS SELECT event_type FROM postbox.outbox;
         CREATE FUNCTION announce() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM postbox.publish(); END'",
    );

    let users = site.sql(listing("used.schema")).concat();
    assert_eq!(users, ["rule", "\"_RETURN\" on public.late", "announce()"]);

    site.sql("DROP VIEW late; DROP FUNCTION announce");
    site.sql(listing("DROP SCHEMA"));
    assert_eq!(objects_in(&site, "'public', 'postbox'"), ["public.orders"]);
}

#[cfg(feature = "postgres-tests")]
#[test]
fn from_a_schema_that_the_application_shares() {
    let mut site = Site::new(Server::Postgres);
    site.sql("CREATE SCHEMA shop; CREATE TABLE shop.orders (id integer)");
    for schema in ["shop", "postbox_names"] {
        site.folder.set_env("POSTBOX__SOURCE__SCHEMA", schema);
        site.folder.ok(&["migrate", "outbox", "inbox", "queue"]);
    }

    site.sql(&site.sql(listing("refclassid = 'pg_namespace'")).concat().concat());

    assert_eq!(objects_in(&site, "'shop'"), ["shop.orders"]);
}

/// What a DBA finds before deciding to remove a table.
#[cfg(feature = "postgres-tests")]
#[test]
fn the_tables_of_the_outbox_and_the_queue_say_what_they_are() {
    let site = Site::new(Server::Postgres);
    site.folder.ok(&["setup"]);

    let without_comment = site.sql(
        "SELECT relname
         FROM pg_class
         WHERE relnamespace = 'postbox'::regnamespace AND relkind IN ('r', 'p') AND NOT relispartition
           AND relname !~ '^(inbox|migration|request)'
           AND obj_description(oid, 'pg_class') IS NULL",
    );
    assert_eq!(without_comment.concat(), [""; 0]);
}

#[cfg(feature = "postgres-tests")]
fn objects_in(site: &Site, schemas: &str) -> Vec<String> {
    let objects = format!(
        "SELECT identity
         FROM pg_depend, pg_identify_object(classid, objid, 0)
         WHERE refclassid = 'pg_namespace'::regclass AND schema IN ({schemas})"
    );
    site.sql(&objects).concat()
}
