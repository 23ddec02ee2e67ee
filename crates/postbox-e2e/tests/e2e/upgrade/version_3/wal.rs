//! The WAL source with its baseline. The slot is rebuilt as for [version 2](crate::upgrade::version_2).
//!
//! Most of the baseline consists of object ids, transaction ids and hashes of catalog rows, which a restore changes. The
//! tests compute those again by the rules of 0.3.0, so they fail if the current binary has other rules.
//!
//! A baseline is the description of its table that a stream stores, to notice later changes. `Fixture::delivers` asserts
//! that the events that the old release stored keep their states, and are sent once and in order.

use super::VERSION;
use crate::support::harness::Folder;
use crate::upgrade::fixture::{Fixture, insert};
use crate::upgrade::version_2::wal::{SOURCE, restore};

/// The JSON path of each value that a restore changes, and the query for its new value. The first three describe the
/// publication, and `keys` describes the sequence of the table's primary key.
const CATALOG_VALUES: [(&str, &str); 7] = [
    ("version", "SELECT xmin::text FROM pg_publication"),
    ("settings", "SELECT md5(p::text) FROM pg_publication p"),
    ("members", "SELECT jsonb_build_object(prrelid, ARRAY[oid || '/', '']) FROM pg_publication_rel"),
    ("snapshot", "SELECT pg_current_snapshot()::text"),
    ("keys, sequence", "SELECT 'outbox_id_seq'::regclass::bigint"),
    ("keys, file", "SELECT pg_relation_filenode('outbox_id_seq')::bigint"),
    ("keys, settings", "SELECT md5(s::text) FROM pg_sequence s WHERE seqrelid = 'outbox_id_seq'::regclass"),
];

/// Runs a test on a new restore. The statements run before the current binary first does, so only the old release's baseline
/// can reveal their effects.
fn after_statements(statements: &[&str], test: impl Fn(&Fixture<'_>)) {
    let server = restore(VERSION);
    let sql = |sql: &str| drop(server.execute("postgres", sql).unwrap());
    for (path, query) in CATALOG_VALUES {
        sql(&format!(
            "UPDATE postbox.table_lease
             SET baseline = jsonb_set(baseline::jsonb, '{{{path}}}', to_jsonb(({query})), create_if_missing => false)"
        ));
    }

    for statement in statements {
        sql(statement);
    }

    let folder = Folder::new().env("DATABASE_URL", &server.admin_url());
    let write = &|name: &str| sql(&insert("outbox", name));
    // `parts` has the arguments of `postbox migrate`, and this source needs none.
    test(&Fixture { version: VERSION, name: "wal", folder: &folder, source: SOURCE, parts: &[], write });
}

#[test]
fn delivers_each_event() {
    after_statements(&[], |fixture| fixture.delivers());
}

/// `setval` keeps the sequence's file, so only the highest key that 0.3.0 stored shows the change.
#[test]
fn the_baseline_detects_a_reused_key() {
    let statements = ["SELECT setval('outbox_id_seq', 1)", &insert("outbox", "reused")];

    // Event ids are derived from the key, so a reused key looks like a duplicate. `stops_with` asserts that `postbox check`
    // and the relay both report this, and that nothing is sent.
    after_statements(&statements, |fixture| fixture.stops_with("consumers would drop them"));
}

/// The slot misses the row that is inserted while nothing is published. Altering the publication changes its `xmin`.
#[test]
fn the_baseline_detects_a_publication_that_was_changed_and_restored() {
    let statements = [
        "ALTER PUBLICATION postbox_outbox SET (publish = '')",
        &insert("outbox", "missed"),
        "ALTER PUBLICATION postbox_outbox SET (publish = 'insert')",
    ];

    after_statements(&statements, |fixture| {
        fixture.upgrade();
        // The old release left the stream paused.
        fixture.folder.ok(&["resume"]);

        let relay = fixture.folder.relay(&[]);
        relay.stderr.wait_for("the publication was altered and restored");
        relay.stderr.wait_for("the WAL has no insert for 1 of the rows");
    });
}
