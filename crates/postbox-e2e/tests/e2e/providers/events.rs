//! Imitates what providers do, after their documentation. Each function returns once the address is open again.

use super::hosting::{DATABASE, Hosting, sql};
use crate::support::harness::{Folder, until};
use postbox_testkit::services::Postgres;

/// Runs `pg_upgrade`. Providers require that no logical replication slot is left.
pub(super) fn upgrade_in_place(hosting: &mut Hosting) {
    hosting.close();
    until("no slot is in use", || hosting.sql("SELECT slot_name FROM pg_replication_slots WHERE active").is_empty());
    hosting.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots");

    hosting.server.upgrade().unwrap();
    hosting.open();
}

/// Green is a copy of the disk that follows by logical replication. So it has blue's identifier, and its transaction
/// counter falls behind.
pub(super) fn blue_green(hosting: &mut Hosting) {
    hosting.close();
    hosting.sql("CREATE PUBLICATION green FOR ALL TABLES");
    hosting.sql("SELECT pg_create_logical_replication_slot('green', 'pgoutput')");
    let green = fork(hosting);

    let blue = format!("host=127.0.0.1 port={} dbname={DATABASE} user=postgres", hosting.server.port());
    let options = "create_slot = false, copy_data = false";
    sql(&green, &format!("CREATE SUBSCRIPTION green CONNECTION '{blue}' PUBLICATION green WITH ({options})"));

    hosting.open();
    hosting.use_transaction_ids(5000);
    hosting.wait_for_traffic();
    hosting.close();

    // Replication keeps the order of commits, so this table's row arrives last.
    hosting.sql("UPDATE postbox.queue_consumer SET revision = 1000000");
    until("green has caught up", || sql(&green, "SELECT revision FROM postbox.queue_consumer") == ["1000000"]);
    sql(&green, "DROP SUBSCRIPTION green");
    copy_sequences(&hosting.server, &green);

    hosting.switch_to(green);
    hosting.open();
}

fn copy_sequences(from: &Postgres, to: &Postgres) {
    let list_statements =
        "SELECT format('SELECT setval(%L, %s)', format('%I.%I', schemaname, sequencename), last_value)
        FROM pg_sequences
        WHERE last_value IS NOT NULL";

    sql(to, &sql(from, list_statements).join(";"));
}

/// The primary crashes, and an asynchronous standby takes over.
pub(super) fn promotion(hosting: &mut Hosting) {
    let standby = hosting.server.standby(None).unwrap();
    hosting.wait_for_traffic();

    hosting.server.crash().unwrap();
    promote(&standby);
    hosting.switch_to(standby);
}

/// The restored server lacks the latest orders, and hands out their ids again.
pub(super) fn restore_to_an_earlier_time(hosting: &mut Hosting) {
    let restored = fork(hosting);
    hosting.wait_for_traffic();

    hosting.switch_to(restored);
}

/// A server that has recovered up to now, and goes on by itself on a new timeline.
fn fork(hosting: &Hosting) -> Postgres {
    let server = hosting.server.standby(None).unwrap();
    promote(&server);
    server
}

/// A `pg_promote` that waits would keep its snapshot, and the rest of the recovery would cancel it as a conflict.
fn promote(standby: &Postgres) {
    sql(standby, "SELECT pg_promote(wait => false)");
    until("the standby is promoted", || sql(standby, "SELECT pg_is_in_recovery()") == ["f"]);
}

/// The database has the same name and oid in the new cluster.
pub(super) fn dump(hosting: &mut Hosting) {
    let version = hosting.server.version();
    let target = Postgres::start_new_cluster(version).unwrap();
    target.execute("postgres", &format!("CREATE DATABASE {DATABASE}")).unwrap();
    hosting.close();

    let programs = version.programs().unwrap().display().to_string();
    let from = hosting.server.url(DATABASE);
    let to = target.url(DATABASE);
    let copied =
        Folder::new().shell(&format!("{programs}/pg_dump '{from}' | {programs}/psql -qXv ON_ERROR_STOP=1 '{to}'"));
    assert_eq!(copied.code, Some(0), "{copied:?}");

    hosting.switch_to(target);
    hosting.open();
}

/// A snapshot of the disk replaces the server, after that has gone on for a while.
pub(super) fn disk_clone(hosting: &mut Hosting) {
    let clone = hosting.server.clone_disk().unwrap();
    hosting.wait_for_traffic();

    hosting.switch_to(clone);
}
