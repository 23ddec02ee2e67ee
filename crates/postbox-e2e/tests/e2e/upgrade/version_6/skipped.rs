//! A stream's event that died under `dead = "skip"`, which was the default of 0.6.0.
//!
//! One aggregate has the events `dead`, `published` and `pending`, in that order. Each type names the event's state.

use super::VERSION;
use crate::support::harness::Folder;
use crate::upgrade::database::Database;
use crate::upgrade::deployment::{adopt, adopt_existing_table, connect};
use crate::upgrade::fixture::assert_includes;
use serde_json::Value;

/// It leaves `dead` at its default.
const CONFIG: &str = "stream.main.sink = 'stdout'\n";

const EXISTING_TABLE: &str = "
    [source]
    type = 'table'
    table = { name = 'events', time_zone = '+00:00' }";

fn parse(lines: &str) -> Vec<Value> {
    lines.lines().map(|line| line.parse().unwrap()).collect()
}

fn assert_sends(folder: &Folder, released: &Value) {
    let sent = parse(&folder.run(&["relay", "--once"]).stdout);

    assert_eq!(sent.len(), 1, "{sent:?}");
    assert_includes(&sent[0], released, "message");
}

/// The aggregate has gone on without the dead event, so that event must not begin to hold it up.
fn blocks_nothing_and_can_be_retried(folder: &Folder, fixture: &str) {
    let [pending, dead] = &parse(&VERSION.read(&format!("{fixture}.jsonl")))[..] else { panic!("{fixture}") };
    folder.ok(&["migrate"]);

    assert_sends(folder, pending);
    assert_eq!(folder.status()["dead"], 1);

    folder.ok(&["events", "retry", "--state", "dead", "--yes"]);
    assert_sends(folder, dead);
    folder.ok(&["check"]);
}

/// `source` is the configuration's table `[source]`.
fn on_server(fixture: &str, table: &str, source: &str) {
    let database = Database::restore(VERSION, fixture);
    if table == "outbox" {
        adopt(&database, database.schema(), table);
    } else {
        adopt_existing_table(&database, table);
    }

    let folder = connect(Folder::with_config(&format!("{CONFIG}{source}")), &database);
    blocks_nothing_and_can_be_retried(&folder, fixture);
}

#[test]
fn postgres_outbox() {
    on_server("postgres-skip", "outbox", "");
}

#[test]
fn mysql_outbox() {
    on_server("mysql-skip", "outbox", "");
}

#[test]
fn postgres_table() {
    on_server("postgres-table-skip", "events", EXISTING_TABLE);
}

#[test]
fn mysql_table() {
    on_server("mysql-table-skip", "events", EXISTING_TABLE);
}

#[test]
fn sqlite_outbox() {
    let folder = Folder::with_config(CONFIG).env("POSTBOX__SOURCE__RETENTION", "3650d");
    let unzipped = folder.shell(&format!("zcat '{}' > postbox.db", VERSION.path("sqlite-skip.db.gz")));
    assert_eq!(unzipped.code, Some(0));

    blocks_nothing_and_can_be_retried(&folder, "sqlite-skip");
}
