//! Upgrades from the data that earlier releases stored. This file tests format version 1, which release 0.1.0 wrote into
//! `tests/fixtures/v1`, and the rules for all migrations. Each later version has a submodule.
//!
//! Each stored event's payload names its state, such as `retry` or `behind dead`. A part is a group of tables with its own
//! migrations, and a step is one migration.

mod database;
mod deployment;
mod fixture;
mod kafka_topic;
pub(crate) mod older_outbox;
mod version_2;
mod version_3;
mod version_4;
mod version_5;
mod version_6;
mod version_7;
mod worker;

use crate::support::harness::{Folder, payloads, refused};
use crate::support::site::{Server, Site, on_both_databases};
use crate::support::writer::Writer;
use postbox::schema::{MYSQL, POSTGRES, Part, SQLITE};
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};
use std::time::Duration;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/v1");
const ALL_PARTS: [&str; 5] = ["migrate", "outbox", "inbox", "requests", "audit"];

on_both_databases! {
    a_checksum_mismatch_is_reported
    a_newer_schema_is_accepted_if_it_declares_itself_compatible
}

/// Existing databases would be refused if a migration changed, even in a comment. Add a migration instead, and pin it.
#[test]
fn released_migrations_are_unchanged() {
    let crates = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let checked = Folder::new().shell(&format!("cd '{crates}' && sha256sum --check '{FIXTURES}/../released.sha256'"));
    assert_eq!(checked.code, Some(0), "{}", checked.stdout);

    let steps: usize = [POSTGRES, SQLITE, MYSQL].concat().iter().map(|part| part.steps.len()).sum();
    assert_eq!(checked.stdout.matches("postbox/schema/").count(), steps, "a migration is not pinned");

    let side_tables =
        Folder::new().shell(&format!("cd '{crates}' && ls postbox-db/schema/migrations/*/*/*.sql")).stdout;
    for file in side_tables.lines() {
        assert!(checked.stdout.contains(file), "{file} is not pinned");
    }
}

pub(crate) fn install_version_1(database: &str) {
    let week = Duration::from_secs(7 * 86_400);
    for part in POSTGRES {
        let first = Part { steps: &part.steps[..1], ..*part };
        Site::existing(database).sql(&postbox_sources::postgres::migrate::script("postbox", &first, week).unwrap());
    }
    Site::existing(database).sql(&older_outbox::plain_publish("postbox"));
}

/// Loads the fixture as if it had been written in this cluster and database.
fn postgres_fixture() -> Site {
    let outbox = Site::new(Server::Postgres);
    install_version_1(&outbox.database);
    outbox.folder.ok(&["migrate", "queue"]);

    // Moves the server's transaction counter past the ids in the fixture.
    outbox.sql("DO $$ BEGIN WHILE pg_current_xact_id() < '2000' LOOP COMMIT; END LOOP; END $$");

    // The cursor gets this database's identity, or relays would refuse the outbox as a restored one. The inbox's id and the
    // receipt get the current time, so that they do not expire during the test.
    outbox.sql(&format!(
        "SET session_replication_role = replica;
         DELETE FROM postbox.migration;
         {}
         UPDATE postbox.cursor
         SET system_id = (pg_control_system()).system_identifier,
             database = (SELECT oid FROM pg_database WHERE datname = current_database());
         UPDATE postbox.inbox SET accepted_at = now();
         UPDATE postbox.request SET created_at = now()",
        include_str!("../../fixtures/v1/postgres.sql").replace(") VALUES (", ") OVERRIDING SYSTEM VALUE VALUES (")
    ));
    outbox
}

/// Each event of the fixture is in its state, and is delivered when and only when it should be.
fn delivers_the_fixture(outbox: &Site, archive: &str) {
    let folder = &outbox.folder;
    assert_eq!(folder.shell(&format!("cp -r '{FIXTURES}/{archive}' archive")).code, Some(0));
    if outbox.server.is_postgres() {
        // Archive files are named after their database.
        let database = &outbox.database;
        let rename = format!("cd archive/* && for file in shop.*; do mv $file {database}${{file#shop}}; done");
        assert_eq!(folder.shell(&rename).code, Some(0));
    }
    outbox.write_config(
        "[source]\nretention = \"3650d\"\narchive = \"archive\"\n[stream.main]\nsink = \"stdout\"\ndead = \"block\"\n",
    );

    // Makes the held events due, whatever today's date is. Event 6 stays delayed until the year 2200.
    let past = if outbox.server.is_postgres() { "'2020-01-01'" } else { "0" };
    outbox.sql(&format!("UPDATE postbox.held SET due_at = {past} WHERE due_at IS NOT NULL AND id <> 6"));
    folder.ok(&ALL_PARTS);
    folder.ok(&["check"]);

    // `behind retry` and `behind dead` are waiting. `due` and `not due` are delayed.
    let status = folder.json(&["status", "--json"]);
    assert_eq!(
        ["pending", "retry", "waiting", "delayed", "dead"].map(|count| status[0][count].clone()),
        [1, 1, 2, 2, 1]
    );

    let relay = folder.leading_relay();
    let mut first = payloads(&relay.stdout, 4);
    // `due` belongs to another aggregate than the other three, so it can arrive anywhere among them.
    first.retain(|payload| payload != "due");
    assert_eq!(first, ["retry", "behind retry", "pending"]);

    folder.ok(&["events", "retry", "--state", "dead", "--yes"]);
    assert_eq!(payloads(&relay.stdout, 6)[4..], ["dead", "behind dead"]);

    folder.ok(&["events", "replay", "--archive", "--aggregate", "order/a", "--yes"]);
    assert_eq!(payloads(&relay.stdout, 7)[6..], ["archived"]);

    outbox.wait_for_status("delayed", 1);
    relay.stop();
    assert_eq!(outbox.number("SELECT count(*) FROM postbox.audit WHERE action = 'placed'"), 1);
}

/// The id of an event that the fixtures' inboxes have accepted.
const ACCEPTED: &str = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";

#[test]
fn version_1_data_on_postgresql() {
    let outbox = postgres_fixture();
    delivers_the_fixture(&outbox, "postgres-archive");

    // The inbox still reports a duplicate. The fixture's receipt has the key `k1`, the hash `h1` and the response 42.
    assert_eq!(outbox.number(&format!("SELECT postbox.accept('billing', '{ACCEPTED}')::int")), 0);
    assert_eq!(outbox.number("SELECT response FROM postbox.begin_request('place', 'k1', 'h1')"), 42);
}

#[test]
fn version_1_data_on_sqlite() {
    let outbox = Site::new(Server::Sqlite);
    assert_eq!(outbox.folder.shell(&format!("zcat '{FIXTURES}/sqlite.db.gz' > postbox.db")).code, Some(0));
    // SQLite stores these times in milliseconds. Refreshing them keeps the rows from expiring during the test.
    outbox.sql(
        "UPDATE postbox.inbox SET accepted_at = unixepoch() * 1000;
         UPDATE postbox.request SET created_at = unixepoch() * 1000",
    );
    delivers_the_fixture(&outbox, "sqlite-archive");

    let mut file = rusqlite::Connection::open(outbox.folder.file("postbox.db")).unwrap();
    let tx = file.transaction().unwrap();
    assert!(!postbox::rusqlite::Inbox::new("billing").accept(&tx, ACCEPTED.parse().unwrap()).unwrap());
    assert_eq!(postbox::rusqlite::Receipt::new("place", "k1", "h1").begin(&tx).unwrap().as_deref(), Some("42"));
}

#[test]
fn migrating_under_load_loses_nothing() {
    let Site { folder, database, .. } = Site::new(Server::Postgres);
    install_version_1(&database);
    folder.ok(&["migrate", "queue"]);
    let relay = folder.relay(&[]);
    relay.stderr.wait_for(older_outbox::OUTDATED);
    let writer = Writer::begin(Postgres::shared(PgVersion::installed()).port(), &database);

    // An open transaction makes the migration give up instead of blocking the other writers.
    Site::existing(&database)
        .sql(&format!("BEGIN; SELECT postbox.publish('order', '1', 'slow'); PREPARE TRANSACTION '{database}'"));
    folder.run(&["migrate"]).failed_with(1, &["nothing was changed", "try again"]);
    Site::existing(&database).sql(&format!("COMMIT PREPARED '{database}'"));

    writer.wait_for_commits();
    // With the exit code 0, `failed_with` asserts success and the words on stderr.
    folder.run(&["migrate"]).failed_with(0, &["from version 1"]);
    writer.wait_for_commits();

    writer.assert_all_delivered(&[&relay.stdout]);
    relay.stdout.wait_for("slow");
    folder.ok(&["check"]);
}

fn a_checksum_mismatch_is_reported(outbox: &Site) {
    outbox.folder.ok(&ALL_PARTS);
    for part in ["inbox", "outbox"] {
        outbox.sql(&format!("UPDATE postbox.migration SET checksum = 'edited' WHERE part = '{part}'"));
        outbox.check_reports(&[&format!("checksum mismatch in the {part}"), "edited"]);
    }
    refused(&outbox.folder, &["checksum mismatch"]);
}

fn a_newer_schema_is_accepted_if_it_declares_itself_compatible(outbox: &Site) {
    let known = outbox.number("SELECT max(version) FROM postbox.migration WHERE part = 'outbox'");
    // SQLite needs a value for every column: here the migration's time, and `compatible_from`.
    let other_columns = if outbox.server.is_postgres() { "" } else { ", 0, NULL" };
    outbox.sql(&format!("INSERT INTO postbox.migration VALUES ('outbox', {known} + 1, 'future'{other_columns})"));
    let declare =
        |from| outbox.sql(&format!("UPDATE postbox.migration SET compatible_from = {from} WHERE checksum = 'future'"));

    // `compatible_from` is the lowest schema version that a binary must know. Without it, a newer schema is refused.
    refused(&outbox.folder, &["use a newer postbox"]);
    declare(known + 1);
    refused(&outbox.folder, &["use a newer postbox"]);

    declare(known);
    outbox.folder.run(&["migrate"]).failed_with(0, &[&format!("version {} already", known + 1)]);
    outbox.folder.ok(&["migrate", "inbox"]);
    outbox.folder.ok(&["check"]);
    outbox.folder.leading_relay().stdout.wait_for(&outbox.publish("t"));
}

#[test]
fn mysql_parts_have_a_version_record() {
    let server = MariaDb::start().unwrap();
    let folder = Folder::new().env("DATABASE_URL", "mysql://localhost/shop");
    let run = |args: &[&str]| server.run("root", &folder.ok(&[&["migrate", "--print"], args].concat()).stdout);
    let accept = || server.run("root", &format!("SELECT postbox.accept('billing', '{ACCEPTED}')")).unwrap();

    // Installs version 1 of the inbox part.
    server.run("root", &MYSQL[0].steps[0].mysql("postbox")).unwrap(); // as released, without a record
    assert_eq!(accept(), "1");

    // A script that is printed with `--from N` fails unless the database already has that version.
    run(&["requests", "--from", "1"]).expect_err("this part is not installed");
    run(&["inbox", "--from", "2"]).expect_err("this version is not installed");
    for args in [&["inbox", "--from", "1"][..], &["requests"], &["inbox", "requests", "--from", "4"]] {
        run(args).unwrap();
    }

    let recorded = server.run("root", "SELECT part, version FROM postbox.migration ORDER BY 1, 2").unwrap();
    assert_eq!(recorded, "inbox\t1\ninbox\t2\ninbox\t3\ninbox\t4\nrequests\t1");
    // The id from before the upgrade is still recognized as a duplicate.
    assert_eq!(accept(), "0");
}
