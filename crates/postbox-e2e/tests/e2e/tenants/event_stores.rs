//! Tests that a relay notices changes to an idle tenant's event store that add no row above its checkpoint.
//!
//! An event store is a table that the relay reads by position, and the checkpoint is how far it has read. A turn is the
//! time in which the relay serves a tenant, and holds connections for it. `postbox rebase` resumes a stream whose positions
//! have started over. `delivered` returns messages as `TENANT:PAYLOAD`.

use super::{Layout, Platform, delivered};
use crate::support::harness::{Folder, Running, until};
use postbox_testkit::services::{PgVersion, Postgres};

/// Returns the idle tenant `a` and its relay. Positions 1 and 3 are sent, and the relay no longer waits for position 2.
fn idle_store() -> (Platform, Running) {
    let platform = Platform::new(Layout::Databases);
    platform.configure("", "[source]\ntype = 'event_store'\nevent_store.name = 'event'");
    platform.create("a");
    platform.sql_of(
        "a",
        "CREATE TABLE event (id serial PRIMARY KEY, payload text);
         INSERT INTO event (payload) VALUES (1), (2), (3);
         DELETE FROM event WHERE id = 2",
    );
    platform.list("a");
    platform.folder.ok(&["migrate"]);

    // A turn can end while the relay still waits for position 2. The first relay therefore runs without tenants and turns.
    let url = Postgres::shared(PgVersion::installed()).url(&platform.database("a"));
    let config = "source = { type = 'event_store', event_store.name = 'event' }\nstream.main.sink = 'stdout'";
    let alone = Folder::with_config(config).env("DATABASE_URL", &url);
    let first = alone.leading_relay();
    until("the gap is closed", || platform.sql_of("a", "SELECT checkpoint FROM SCHEMA.table_lease") == "3");
    first.stop();

    let epoch = platform.sql_of("a", "SELECT epoch FROM SCHEMA.table_lease");
    let relay = platform.folder.relay(&[]);
    // A higher epoch without an owner shows that the second relay has taken the lease and released it again.
    let is_idle = format!("SELECT epoch > {epoch} AND owner IS NULL FROM SCHEMA.table_lease");
    until("the first turn has ended", || platform.sql_of("a", &is_idle) == "t");
    (platform, relay)
}

#[test]
fn a_late_row_wakes_its_tenant() {
    let (platform, relay) = idle_store();

    platform.sql_of("a", "INSERT INTO event VALUES (2, 2)");

    assert_eq!(delivered(&relay, 1), "a:2");
    relay.stop();
}

#[test]
fn a_restarted_sequence_is_reported() {
    // Both put a new row at position 1, below the checkpoint. Only the first also resets the sequence.
    for restart in [
        "TRUNCATE event RESTART IDENTITY; INSERT INTO event (payload) VALUES (7)",
        "DELETE FROM event; INSERT INTO event VALUES (1, 7)",
    ] {
        let (platform, relay) = idle_store();
        platform.sql_of("a", restart);

        relay.stderr.wait_for("postbox rebase");
        until("the status has the error", || platform.folder.run(&["status"]).stdout.contains("table public.event"));

        platform.folder.ok(&["rebase", "--tenant", "a", "--yes"]);
        assert_eq!(delivered(&relay, 1), "a:7");
        relay.stop();
    }
}
