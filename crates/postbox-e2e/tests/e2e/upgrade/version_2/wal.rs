//! The WAL source. Failed or delayed (held) events and the backlog (spool) exist only as copies: their rows were deleted.
//!
//! A slot cannot be dumped. The test restores the database into a new server, creates a slot with the stored name and
//! the same plugin, and moves the WAL past the stored checkpoint. It replaces the server's identifier and the
//! publication's object ids in `wal_slot`, and leaves the checkpoint as 0.2.0 wrote it.
//!
//! The slot itself and its unread WAL therefore come from the test. Their format is PostgreSQL's, not postbox's.
//!
//! `Fixture::delivers` asserts that the events that the old release stored keep their states, and are sent once and in
//! order.

use super::{Fixture, VERSION, Version, insert, refresh_held_times};
use crate::support::harness::Folder;
use postbox_testkit::services::{PgVersion, Postgres};

/// `allow_unbounded_wal` accepts a server that has no `max_slot_wal_keep_size`.
pub(in crate::upgrade) const SOURCE: &str = "type = 'wal'\nwal = { table = 'outbox', allow_unbounded_wal = true }";
const IS_BEFORE_CHECKPOINT: &str =
    "SELECT pg_current_wal_insert_lsn() < split_part(checkpoint, ' ', 1)::pg_lsn FROM postbox.table_lease";

pub(in crate::upgrade) fn restore(version: Version) -> Postgres {
    let server = Postgres::start(PgVersion::installed()).unwrap();
    let sql = |sql: &str| server.execute("postgres", sql).unwrap();
    let is_before_checkpoint = || sql(IS_BEFORE_CHECKPOINT)[0][0].as_deref() == Some("t");

    sql(&version.unzip("wal.sql.gz"));
    // Whatever today's date is, the dump's retries must be due, and its discarded events within their retention.
    sql(&refresh_held_times("postbox"));
    sql("UPDATE postbox.wal_slot
         SET cluster = (pg_control_system()).system_identifier,
             membership = (SELECT concat(prpubid, ' ', oid) FROM pg_publication_rel)");
    sql("SELECT pg_create_logical_replication_slot(slot, 'pgoutput') FROM postbox.wal_slot");

    // The slot offers this event, as after a confirmation that was lost. Only the checkpoint keeps it from being sent.
    sql(&insert("outbox", "before the checkpoint"));
    assert!(is_before_checkpoint(), "the fixture's checkpoint must be beyond the WAL of a new server");
    while is_before_checkpoint() {
        // `pg_switch_wal` does nothing in an empty segment, so an unrelated message is written first.
        sql("SELECT pg_logical_emit_message(true, 'other', ''), pg_switch_wal()");
    }
    server
}

#[test]
fn a_slot_with_held_copies_and_a_spool() {
    let server = restore(VERSION);
    let folder = Folder::new().env("DATABASE_URL", &server.admin_url());

    let write = &|name: &str| drop(server.execute("postgres", &insert("outbox", name)).unwrap());
    // `parts` are the arguments of `postbox migrate`, which needs none here.
    Fixture { version: VERSION, name: "wal", folder: &folder, source: SOURCE, parts: &[], write }.delivers();
}
