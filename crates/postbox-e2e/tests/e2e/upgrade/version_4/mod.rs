//! Upgrades from format version 4. Release 0.4.0 wrote the data in `tests/fixtures/v4`, on PostgreSQL and on MariaDB.
//! It then continued from that data, and the tests compare today's ids, lanes and messages with its own.
//!
//! Each test runs both before and after `postbox migrate`.
//!
//! A lane is one aggregate's events in the queue. A baseline is the description of its table that a stream stores, to
//! notice later changes.

mod leases;
mod positions;
mod subscribers;
mod tenants;

use super::database::Database;
use super::fixture::{Version, adopt_baseline, adopt_outbox};
use crate::support::harness::Folder;
use crate::support::lease;

const VERSION: Version = Version(4);

/// Points a folder's commands to a restored database. The long retention keeps the fixture's old events from expiring.
/// The lease outlasts every deadline, so a test cannot pass by waiting for it to expire.
fn connect(folder: Folder, database: &Database) -> Folder {
    folder
        .env("DATABASE_URL", &database.url)
        .env("POSTBOX__SOURCE__SCHEMA", database.schema())
        .env("POSTBOX__SOURCE__RETENTION", "3650d")
        .env(lease::VARIABLE, lease::LONG)
}

/// A real upgrade keeps its tables, so this gives a source's stored state the identity of its restored table.
///
/// On MySQL, that identity is the table's creation time. On PostgreSQL, the outbox's cursor names its cluster and
/// database, and another table's baseline has its object ids.
fn adopt(database: &Database, schema: &str, table: &str) {
    let statement = if database.is_mysql {
        format!(
            "UPDATE {schema}.table_lease
             SET baseline = json_replace(baseline, '$.structure.created', (
               SELECT unix_timestamp(create_time)
               FROM information_schema.tables
               WHERE table_schema = '{schema}' AND table_name = '{table}'))"
        )
    } else if table == "outbox" {
        adopt_outbox(schema)
    } else {
        adopt_baseline(schema, &format!("{schema}.{table}"))
    };
    database.sql(&statement);
}

/// Restores a database with an outbox and queues, and delivers the outbox's pending events.
fn restore_and_deliver(fixture: &str, folder: Folder, migrate: bool) -> (Folder, Database) {
    let database = Database::restore_queue(VERSION, fixture);
    adopt(&database, database.schema(), "outbox");

    let folder = connect(folder, &database);
    if migrate {
        folder.ok(&["migrate", "outbox", "queue"]);
    }

    folder.ok(&["relay", "--once"]);
    assert_queued_as_released(&database, fixture);
    (folder, database)
}

/// The queues must have the ids, lanes, order and content that 0.4.0 stores for the same events.
fn assert_queued_as_released(database: &Database, fixture: &str) {
    let query = if database.is_mysql { "mysql-queued.sql" } else { "postgres-queued.sql" };
    let queued = Vec::from_iter(database.sql(&VERSION.read(query)).iter().map(|row| row.join("\t")));
    let released = VERSION.read(&format!("{fixture}.tsv"));

    assert_eq!(queued, Vec::from_iter(released.lines()));
}
