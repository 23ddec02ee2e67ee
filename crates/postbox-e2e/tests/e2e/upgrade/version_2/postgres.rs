//! The outbox, an existing table and an event store on PostgreSQL, each restored from a dump of its whole database.
//!
//! `Fixture::delivers` asserts that the events that the old release stored keep their states, and are sent once and in
//! order. `ACCEPTED` is an event id that the stored inbox already has.
//!
//! The field `parts` has the arguments of `postbox migrate`, and `write` commits a new event. Release 0.2.0 wrote the dumps,
//! in `tests/fixtures/v2/generate.sh`.

use super::{FIXTURES, Fixture, VERSION, insert, refresh_held_times};
use crate::support::harness::Folder;
use crate::support::site::{Server, Site};
use crate::upgrade::fixture::adopt_outbox;
use crate::upgrade::{ACCEPTED, ALL_PARTS};

fn restore(name: &str) -> (Folder, String) {
    let Site { folder, database, .. } = Site::new(Server::Postgres);
    Site::existing(&database).sql(&VERSION.unzip(&format!("{name}.sql.gz")));
    (folder, database)
}

/// Makes the restored outbox and its archive look as if they had just been written in this database, as in a real upgrade.
/// Otherwise the relay would demand `postbox rebase`, and today's date would decide which rows are due or have expired.
fn adopt(folder: &Folder, database: &str) {
    Site::existing(database).sql(&adopt_outbox("postbox"));
    Site::existing(database).sql(
        "UPDATE postbox.held SET due_at = least(due_at, now()) WHERE state IN ('retry', 'replay');
         UPDATE postbox.inbox SET accepted_at = now();
         UPDATE postbox.request SET created_at = now()",
    );

    // Archive files are named after their database, which was `shop` when the fixture was generated.
    let rename = format!("for file in shop.*; do mv $file {database}${{file#shop}}; done");
    let copied = folder.shell(&format!("cp -r '{FIXTURES}/postgres-archive' archive && cd archive/* && {rename}"));
    assert_eq!(copied.code, Some(0), "{}", copied.stderr);
}

#[test]
fn the_outbox_and_its_other_parts() {
    let (folder, database) = restore("postgres");
    adopt(&folder, &database);

    let write = &|name: &str| drop(Site::existing(&database).sql(&insert("postbox.outbox", name)));
    let source = "archive = 'archive'";
    // The first element of `ALL_PARTS` is the word `migrate` itself.
    Fixture { version: VERSION, name: "postgres", folder: &folder, source, parts: &ALL_PARTS[1..], write }.delivers();

    // Each query must find what `generate.sh` stored. The first three repeat ids that the inbox has, and `mail` has one
    // dead event to retry. The request with the key `k1` and the hash `h1` has the response 42. The order `p` has an
    // audit record, and has used the sequence number 1.
    for (query, expected) in [
        ("SELECT postbox.accept('billing', 'ID')", "f"),
        ("SELECT postbox.accept_any('billing', 'evt_1')", "f"),
        ("SELECT postbox.accept_in_order('search', 'order', 'p', 1, 'ID')", "duplicate"),
        ("SELECT postbox.inbox_retry('mail', 'ID')", "1"),
        ("SELECT response FROM postbox.begin_request('place', 'k1', 'h1')", "42"),
        ("SELECT action FROM postbox.audit WHERE entity_id = 'p'", "placed"),
        ("SELECT postbox.next_seq('order', 'p')", "2"),
    ] {
        assert_eq!(Site::existing(&database).sql(&query.replace("ID", ACCEPTED)), [[expected]], "{query}");
    }
    // The old release also created the optional index for searches by aggregate.
    assert!(folder.ok(&["events", "index", "--json"]).stdout.contains("aggregate"));
}

fn assert_delivers(name: &str, source: &str) {
    let (folder, database) = restore(name);
    // Whatever today's date is, stored retries must be due, and discarded events must be within their retention.
    Site::existing(&database).sql(&refresh_held_times("postbox"));

    let write = &|name: &str| drop(Site::existing(&database).sql(&insert("outbox", name)));
    Fixture { version: VERSION, name, folder: &folder, source, parts: &[], write }.delivers();
}

#[test]
fn an_existing_table() {
    assert_delivers("postgres-table", "type = 'table'\ntable = { name = 'outbox' }");
}

/// The stored checkpoint has a gap: the old relay passed one event's position before that event committed.
#[test]
fn an_event_store() {
    assert_delivers("event-store", "type = 'event_store'\nevent_store = { name = 'outbox' }");
}
