//! Tests the locks with which retention deletes from `outbox_kept`, the partition for old events that are held or restored.
//!
//! Retention must proceed while a dump runs, and must yield to a replay.
//!
//! An event is held while a stream still has to send it. A replay sends a published event again, by adding it to `held`.
//! `begin_on` runs a statement in psql, and leaves its transaction open.

use super::statistics::database::begin_on;
use crate::support::harness::{Folder, until};
use postbox_testkit::services::{PgVersion, Postgres};

/// An event that no stream holds, as a replay from the archive restores it.
/// The `bin` -1 is that of `outbox_kept`. Retention may delete such an event, because no held row refers to it.
const RESTORE: &str = "INSERT INTO postbox.outbox_kept (id, txid, bin, aggregate_type, aggregate_id, event_type)
    OVERRIDING SYSTEM VALUE
    VALUES (1, '0', -1, 'order', '1', 'order.placed')
    ON CONFLICT DO NOTHING";

fn with_expired_event() -> (Postgres, Folder) {
    let server = Postgres::start(PgVersion::installed()).unwrap();
    let config = format!("source.url = '{}'\nsource.retention = '8s'\nstream.main.sink = 'stdout'", server.admin_url());
    let folder = Folder::with_config(&config);
    folder.ok(&["migrate"]);

    // `nextval` uses up the id 1, which `RESTORE` sets explicitly.
    server.execute("postgres", &format!("SELECT nextval('postbox.outbox_id_seq'); {RESTORE}")).unwrap();
    (server, folder)
}

fn kept(server: &Postgres) -> Vec<String> {
    let rows = server.execute("postgres", "SELECT id FROM postbox.outbox_kept ORDER BY id").unwrap();
    rows.into_iter().flatten().flatten().collect()
}

#[test]
fn a_dump_outlasts_the_deletion_of_kept_events() {
    let (primary, folder) = with_expired_event();
    let standby = primary.standby(None).unwrap();

    // This is what pg_dump holds. The snapshot on the primary also keeps the rows, as `hot_standby_feedback` would.
    let dumps = [&primary, &standby].map(|server| begin_on(server, "LOCK postbox.outbox IN ACCESS SHARE MODE"));

    let _relay = folder.leading_relay();
    until("the standby has replayed the deletion", || kept(&standby).is_empty());

    // The transactions are REPEATABLE READ, so they still see the deleted event unless they were cancelled.
    for mut dump in dumps {
        dump.write_line("SELECT 'dumped ' || count(*) FROM postbox.outbox_kept;");
        dump.stdout.wait_for("dumped 1");
    }
}

/// Runs the statements of a replay into the stream `other`, as every release does. Retention runs after `first_step`.
fn a_replay_keeps_its_event(first_step: &str) {
    let (server, folder) = with_expired_event();
    // No relay runs `other`, so its replay stays held. Event 2 is not replayed, and its deletion shows that retention
    // has run.
    let prepare = format!(
        "INSERT INTO postbox.lease (stream, shard) VALUES ('other', 0);
         {}",
        RESTORE.replace("(1,", "(nextval('postbox.outbox_id_seq'),")
    );
    server.execute("postgres", &prepare).unwrap();

    let mut replay = begin_on(&server, first_step);
    let _relay = folder.leading_relay();
    // Retention locks `outbox_kept` and the lease rows with NOWAIT, so a conflict leaves this error in the server's log.
    until("retention has given way", || {
        std::fs::read_to_string(server.folder().join("log")).unwrap().contains("could not obtain lock")
    });

    replay.write_line(
        "INSERT INTO postbox.held (
           stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at,
           state, due_at, replay)
         SELECT 'other', id, 0, 0, aggregate_type, aggregate_id, event_id, event_type, created_at, 'replay', now(), 1
         FROM postbox.outbox
         WHERE id = 1;
         COMMIT;",
    );

    until("retention has run", || kept(&server).len() < 2);
    assert_eq!(kept(&server), ["1"]);
}

#[test]
fn retention_gives_way_to_a_replay() {
    a_replay_keeps_its_event("SELECT FROM postbox.lease WHERE stream = 'other' FOR UPDATE");
}

#[test]
fn retention_gives_way_to_a_replay_from_the_archive() {
    // The row exists already, so the INSERT adds nothing. Its lock on the table must protect the event.
    a_replay_keeps_its_event(RESTORE);
}
