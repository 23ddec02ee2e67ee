//! The outbox and an existing table on MySQL and MariaDB. A fixture is the migration script that 0.2.0 prints, followed
//! by the rows that 0.2.0 wrote on MariaDB.
//!
//! The database keeps its original name, because the lease and the derived event ids depend on it. No other test uses it.
//!
//! `Fixture::delivers` asserts that the events that the old release stored keep their states, and are sent once and in
//! order. `parts` are the arguments of `postbox migrate`, `source` has the keys of `[source]`, and `write` commits a new
//! event. `ACCEPTED` is an event id that the stored inbox already has.

use super::{Fixture, VERSION, insert, refresh_held_times};
use crate::support::harness::Folder;
use crate::upgrade::ACCEPTED;
use postbox_testkit::services::MariaDb;

fn run(database: &str, sql: &str) -> String {
    MariaDb::shared().run("root", &format!("USE {database}; {sql}")).unwrap()
}

fn restore(name: &str, database: &str) -> Folder {
    let server = MariaDb::shared();
    let dump = VERSION.unzip(&format!("{name}.sql.gz"));
    server.run("root", &format!("DROP DATABASE IF EXISTS {database};\n{dump}")).unwrap();
    // The dump has fixed times. Whatever today's date, its retries must be due and its discarded events within retention.
    run(database, &refresh_held_times(database));

    Folder::new().env("DATABASE_URL", &server.url(database)).env("POSTBOX__SOURCE__SCHEMA", database)
}

#[test]
fn the_outbox_and_its_other_parts() {
    let name = "mysql";
    let database = "upgrade_v2_mysql";

    let folder = restore(name, database);
    // Inbox ids and receipts expire, so the dump's rows must look recent to survive until the queries below.
    run(database, "UPDATE inbox SET accepted_at = utc_timestamp(); UPDATE request SET created_at = utc_timestamp()");

    let write = &|name: &str| drop(run(database, &insert("outbox", name)));
    Fixture { version: VERSION, name, folder: &folder, source: "", parts: &["outbox", "inbox", "requests"], write }
        .delivers();

    for (query, expected) in [
        // The dump's inbox has already accepted these three, and 0 means a duplicate. The third is sequence number 1 of
        // the order `p`.
        ("SELECT accept('billing', 'ID')", "0"),
        ("SELECT accept_any('billing', 'evt_1')", "0"),
        ("SELECT accept_in_order('search', 'order', 'p', 1, 'ID')", "duplicate"),
        // The dump has a receipt with the response 42 for this operation, key, request hash and (empty) tenant.
        ("SELECT begin_request('place', 'k1', 'h1', '')", "42"),
    ] {
        assert_eq!(run(database, &query.replace("ID", ACCEPTED)), expected, "{query}");
    }
}

#[test]
fn an_existing_table() {
    let name = "mysql-table";
    let database = "upgrade_v2_mysql_table";
    let source = "type = 'table'\ntable = { name = 'outbox', time_zone = '+00:00' }";

    let folder = restore(name, database);
    let write = &|name: &str| drop(run(database, &insert("outbox", name)));
    Fixture { version: VERSION, name, folder: &folder, source, parts: &[], write }.delivers();
}
