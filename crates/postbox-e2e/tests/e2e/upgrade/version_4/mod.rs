//! Upgrades from format version 4. Release 0.4.0 wrote the data in `tests/fixtures/v4`, on PostgreSQL and on MariaDB.
//! It then continued from that data, and the tests compare today's ids, lanes and messages with its own.
//!
//! A lane is one aggregate's events in the queue. A baseline is the description of its table that a stream stores, to
//! notice later changes.

mod copies;
mod leases;
mod positions;
mod shared_outbox;
mod subscribers;
mod tenants;

use super::database::Database;
use super::deployment::{adopt, assert_queued_as_released, connect};
use super::fixture::Version;
use crate::support::harness::Folder;

const VERSION: Version = Version(4);

/// Restores a database with an outbox and queues, migrates it, and delivers the outbox's pending events.
fn restore_and_deliver(fixture: &str, folder: Folder) -> (Folder, Database) {
    let database = Database::restore_queue(VERSION, fixture);
    adopt(&database, database.schema(), "outbox");

    let folder = connect(folder, &database);
    folder.ok(&["migrate", "outbox", "queue"]);

    // No consumer of that release has seen this type, so those that do not list it would keep its event as new.
    database.sql("INSERT INTO postbox.queue_type (event_type, first_at) VALUES ('b2', '2020-01-01')");

    folder.ok(&["relay", "--once"]);
    assert_queued_as_released(VERSION, &database, fixture);
    (folder, database)
}
