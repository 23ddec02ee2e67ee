//! Upgrades from format version 7. Release 0.7.0 wrote the data in `tests/fixtures/v7`, on PostgreSQL and MariaDB. It then
//! continued from that data, and the tests compare today's queues with its own.

mod consumers;
mod lanes;

use super::database::Database;
use super::deployment::{adopt, assert_queued_as_released, connect, move_to_present};
use super::fixture::Version;
use crate::support::harness::Folder;

const VERSION: Version = Version(7);

/// Restores a fixture as if it had been saved just now, migrates it, and delivers the events that are left in its outbox.
fn upgrade(fixture: &str) -> (Folder, Database) {
    let database = Database::restore(VERSION, fixture);
    adopt(&database, database.schema(), "outbox");

    let age = move_to_present(VERSION, &database, fixture);
    move_queue(&database, &age);

    let folder = connect(Folder::new(), &database);
    folder.ok(&["migrate"]);
    folder.ok(&["relay", "--once"]);
    assert_queued_as_released(VERSION, &database, fixture);

    for command in [&["status"][..], &["consumers"], &["events", "log"]] {
        folder.ok(command);
    }
    (folder, database)
}

/// Shifts the queue's times by an SQL interval. Release 0.7.0 stores a state as a date after the year 5000, which must stay.
fn move_queue(database: &Database, age: &str) {
    let columns = [
        ("inbox", "accepted_at"),
        ("queue", "received_at"),
        ("queue", "retry_at"),
        ("queue_applied", "applied_at"),
        ("queue_future", "stored_at"),
        ("queue_lane", "due_at"),
        ("queue_outage", "failed_at"),
        ("queue_outage", "since"),
        ("queue_type", "first_at"),
        ("queue_unhandled", "aside_at"),
        ("queue_unhandled", "since"),
    ];

    for (table, column) in columns {
        database.sql(&format!(
            "UPDATE postbox.{table}
             SET {column} = {column} + {age}
             WHERE {column} < '5000-01-01'"
        ));
    }
}
