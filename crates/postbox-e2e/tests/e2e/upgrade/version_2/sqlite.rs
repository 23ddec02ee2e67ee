//! The outbox on SQLite, in the very file that 0.2.0 wrote.
//!
//! `Fixture::delivers` asserts that the events that the old release stored keep their states, and are sent once and in
//! order. `ACCEPTED` is an event id that the stored inbox already has.

use super::{FIXTURES, Fixture, VERSION, insert};
use crate::support::harness::Folder;
use crate::upgrade::{ACCEPTED, ALL_PARTS};
use postbox::rusqlite::{Inbox, Receipt};

#[test]
fn the_outbox_and_its_other_parts() {
    let folder = Folder::new().env("DATABASE_URL", "sqlite:postbox.db");
    let copy = format!("zcat '{FIXTURES}/sqlite.db.gz' > postbox.db && cp -r '{FIXTURES}/sqlite-archive' archive");
    assert_eq!(folder.shell(&copy).code, Some(0));

    let mut file = rusqlite::Connection::open(folder.file("postbox.db")).unwrap();
    // The file's times are fixed. Make its held events due, and keep its inbox and request rows from expiring.
    file.execute_batch(
        "UPDATE postbox_held SET due_at = 0 WHERE state IN ('retry', 'replay');
         UPDATE postbox_inbox SET accepted_at = unixepoch() * 1000;
         UPDATE postbox_request SET created_at = unixepoch() * 1000",
    )
    .unwrap();

    let write = &|name: &str| file.execute_batch(&insert("postbox_outbox", name)).unwrap();
    let source = "archive = 'archive'";
    // `parts` are the arguments of `postbox migrate`. `ALL_PARTS` starts with the word `migrate` itself.
    Fixture { version: VERSION, name: "sqlite", folder: &folder, source, parts: &ALL_PARTS[1..], write }.delivers();

    // `tests/fixtures/v2/generate.sh` created an index by aggregate, the request `k1` with the hash `h1` and the
    // response `42`, and one audit row. They must all survive, and the inbox must still refuse its id as a duplicate.
    assert!(folder.ok(&["events", "index", "--json"]).stdout.contains("aggregate"));

    let tx = file.transaction().unwrap();
    assert!(!Inbox::new("billing").accept(&tx, ACCEPTED.parse().unwrap()).unwrap());
    assert_eq!(Receipt::new("place", "k1", "h1").begin(&tx).unwrap().as_deref(), Some("42"));
    let action: String = tx.query_row("SELECT action FROM postbox_audit", [], |row| row.get(0)).unwrap();
    assert_eq!(action, "placed");
}
