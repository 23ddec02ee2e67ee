//! Lanes that the workers of 0.7.0 have left waiting. All of those workers have stopped.
//!
//! | Consumer | History |
//! |---|---|
//! | `parked` | The aggregates `m10` to `m29` each have one `mailed` event. Most have failed, so the type waits for an outage to end, and its lanes are parked. A second event of `m10` is still in the outbox |
//! | `resting` | `a` and `b` each have `placed` in version 2, which no worker knew, and then `paid`. That of `b` is still in the outbox |

use super::upgrade;
use crate::support::harness::Folder;
use crate::upgrade::database::Database;
use crate::upgrade::worker::Worker;

/// All lanes are due at once, and need no successful probe.
fn parked_lanes_are_due(database: &Database) {
    assert_eq!(database.sql("SELECT count(*) FROM postbox.queue_outage"), [["0"]]);

    let worker = Worker::start(database, "parked", &["mailed"]);
    let leased = worker.dispatch(100);

    let mut aggregates = Vec::from_iter(leased.iter().map(|[_, aggregate, _]| aggregate.clone()));
    aggregates.sort();
    assert_eq!(aggregates, Vec::from_iter((10..30).map(|number| format!("m{number}"))));

    leased.iter().for_each(|[lease, ..]| database.complete(lease));
    worker.applies(&["m10 mailed"]);
}

fn resting_lanes_wake_for_a_new_worker(folder: &Folder, database: &Database) {
    let lanes =
        database.sql("SELECT state, missing_type, missing_version FROM postbox.queue_lane WHERE state = 'resting'");
    assert_eq!(lanes, [["resting", "placed", "2"]; 2]);

    let check = folder.run(&["check"]);
    assert!(check.stdout.contains("events that wait for a handler: 2"), "{check:?}");

    Worker::start(database, "resting", &["placed", "paid"]).applies(&["a placed", "a paid", "b placed", "b paid"]);
}

fn keeps_its_lanes(fixture: &str) {
    let (folder, database) = upgrade(fixture);

    parked_lanes_are_due(&database);
    resting_lanes_wake_for_a_new_worker(&folder, &database);
}

#[test]
fn postgres_keeps_its_lanes() {
    keeps_its_lanes("postgres-lanes");
}

#[test]
fn mysql_keeps_its_lanes() {
    keeps_its_lanes("mysql-lanes");
}
