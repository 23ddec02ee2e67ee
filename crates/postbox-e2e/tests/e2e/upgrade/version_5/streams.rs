//! What a source stores about its stream: the retention period, `commit_order`, and the history of derived ids.
//!
//! The aggregate `a` has two published events. `former` went to the topic `former`, and `present` to the topic `present`.
//! The existing table was restored from a backup between the two, so their ids come from different namespaces.
//!
//! The outbox has `commit_order`, and two pending events. `second` was inserted before `first`, but committed after it.

use super::VERSION;
use crate::support::harness::Folder;
use crate::upgrade::database::Database;
use crate::upgrade::deployment::{adopt, connect};
use serde_json::Value;
use sqlx::{Connection, PgConnection, raw_sql};

const EXISTING_TABLE: &str = "
    [source]
    type = 'table'
    table = { name = 'events', time_zone = '+00:00' }";

/// Migrates the database. `source` is the configuration's table `[source]`.
fn configure(database: &Database, source: &str) -> Folder {
    let config = VERSION.read("stream.toml").replace("TOPIC", "present") + source;
    let folder = connect(Folder::with_config(&config), database);

    // The configured period is the stored one, so a migration that still finds it has no change to report.
    let report = folder.ok(&["migrate"]).stderr;
    assert!(!report.contains("now kept for"), "{report}");
    folder
}

fn parse(lines: &str) -> Vec<Value> {
    lines.lines().map(|line| line.parse().unwrap()).collect()
}

/// Runs a relay, and returns one field of each message that it has sent.
fn deliver(folder: &Folder, field: &str) -> Vec<Value> {
    let messages = parse(&folder.ok(&["relay", "--once"]).stdout);
    messages.iter().map(|message| message[field].clone()).collect()
}

/// Inserts the event `fourth` before `third`, but commits it later.
fn race(database: &Database) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut slow = runtime.block_on(PgConnection::connect(&database.url)).unwrap();

    let begin = raw_sql("BEGIN; SELECT postbox.publish('order', 'r', 'fourth', '1')");
    runtime.block_on(begin.execute(&mut slow)).unwrap();
    database.sql("SELECT postbox.publish('order', 'r', 'third', '1')");
    runtime.block_on(raw_sql("COMMIT").execute(&mut slow)).unwrap();
}

/// The configuration does not have the key `commit_order`, so only the stored setting can keep the order.
#[test]
fn postgres_outbox_keeps_commit_order() {
    let database = Database::restore(VERSION, "postgres-outbox");
    adopt(&database, "postbox", "outbox");
    let folder = configure(&database, "");

    race(&database);
    assert_eq!(deliver(&folder, "type"), ["first", "second", "third", "fourth"]);

    folder.ok(&["check"]);
}

/// Loading the fixture is a second restore. The relay adopts it by itself, and the rows from both earlier periods must
/// keep their ids.
fn table_keeps_ids(fixture: &str) {
    let messages = parse(&VERSION.read(&format!("{fixture}.jsonl")));
    let released_ids = Vec::from_iter(messages.iter().map(|message| message["id"].clone()));

    let database = Database::restore(VERSION, fixture);
    let folder = configure(&database, EXISTING_TABLE);

    assert!(deliver(&folder, "id").is_empty());

    folder.ok(&["events", "replay", "--aggregate", "order/a", "--yes"]);
    assert_eq!(deliver(&folder, "id"), released_ids);
    folder.ok(&["check"]);
}

#[test]
fn postgres_table_keeps_ids() {
    table_keeps_ids("postgres-table");
}

#[test]
fn mysql_table_keeps_ids() {
    table_keeps_ids("mysql-table");
}
