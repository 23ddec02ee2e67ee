//! Consumers that 0.7.0 has left in the middle of something. Each is a program of its own, and all their workers have stopped.
//!
//! The aggregate `a` has the events `placed` and `paid`. `b` has `placed`, `rated`, `returned` and `paid`. The last four
//! consumers were declared after those events, and `b` then got another `paid`, and a `rated` that is still in the outbox. The
//! types `rated` and `returned` are new, so `queue_future` has their first events.

// | Consumer | Types | History |
// |---|---|---|
// | `billing` | `placed`, `paid` | It has applied the first event of `a` |
// | `keeping` | `placed` | It has applied its events, and keeps those of the new types |
// | `late` | `paid`, `rated` | It got its handler for `rated` after it had applied the next event, so the first `rated` is late |
// | `heir` | `rated` | It has inherited the events of both new types |
// | `invoicing` | `placed`, `paid` | It waits, because it may be `billing` under a new name |
// | `search` | `placed`, `paid` | Its backfill of all events was interrupted |
// | `still-new` | `paid`, `rated`, `returned` | Its worker ended before the first heartbeat, so it has inherited nothing yet |

use super::upgrade;
use crate::support::harness::Folder;
use crate::upgrade::database::{Database, status};
use crate::upgrade::worker::Worker;

const BILLED_TYPES: [&str; 2] = ["placed", "paid"];
const UNBILLED: [&str; 4] = ["a paid", "b placed", "b paid", "b paid"];

fn kept_and_inherited_events_come_in_order(database: &Database) {
    let new_events = ["b rated", "b returned", "b rated"];

    Worker::start(database, "keeping", &["placed", "rated", "returned"]).applies(&new_events);
    Worker::start(database, "heir", &["rated", "returned"]).applies(&new_events);
}

fn a_new_consumer_inherits_in_order(database: &Database) {
    let worker = Worker::start(database, "still-new", &["paid", "rated", "returned"]);
    worker.applies(&["b rated", "b returned", "b paid", "b rated"]);
}

fn the_late_event_waits_for_a_retry(folder: &Folder, database: &Database) {
    assert_eq!(status(folder, "late")["dead"], 1);

    let worker = Worker::start(database, "late", &["paid", "rated"]);
    worker.applies(&["b paid", "b rated"]);

    folder.ok(&["events", "retry", "--consumer", "late", "--state", "dead", "--yes"]);
    worker.applies(&["b rated"]);
}

fn the_backfill_can_be_finished(folder: &Folder, database: &Database) {
    let worker = Worker::start(database, "search", &BILLED_TYPES);
    worker.applies(&[]);
    folder.run(&["resume", "search"]).failed_with(1, &["unfinished backfill"]);

    folder.ok(&["consumers", "add", "search", "--since", "all", "--yes"]);
    worker.applies(&["a placed", "a paid", "b placed", "b paid", "b paid"]);
}

/// Returns the worker of the waiting consumer.
fn only_invoicing_waits<'a>(folder: &Folder, database: &'a Database) -> Worker<'a> {
    let worker = Worker::start(database, "invoicing", &BILLED_TYPES);
    worker.applies(&[]);

    let report = folder.run(&["check"]).stdout;
    assert_eq!(report.matches("is new and waits").count(), 1, "{report}");
    assert!(report.contains("`postbox consumers rename billing invoicing`"), "{report}");
    worker
}

fn keeps_its_consumers(fixture: &str) {
    let (folder, database) = upgrade(fixture);

    kept_and_inherited_events_come_in_order(&database);
    a_new_consumer_inherits_in_order(&database);
    the_late_event_waits_for_a_retry(&folder, &database);
    the_backfill_can_be_finished(&folder, &database);

    let invoicing = only_invoicing_waits(&folder, &database);
    folder.ok(&["consumers", "rename", "billing", "invoicing", "--yes"]);
    invoicing.applies(&UNBILLED);
}

fn takes_the_other_answer(fixture: &str) {
    let (folder, database) = upgrade(fixture);

    let invoicing = only_invoicing_waits(&folder, &database);
    folder.ok(&["consumers", "add", "invoicing", "--yes"]);

    invoicing.applies(&["b paid"]);
    Worker::start(&database, "billing", &BILLED_TYPES).applies(&UNBILLED);
}

#[test]
fn postgres_keeps_its_consumers() {
    keeps_its_consumers("postgres-consumers");
    takes_the_other_answer("postgres-consumers");
}

#[test]
fn mysql_keeps_its_consumers() {
    keeps_its_consumers("mysql-consumers");
    takes_the_other_answer("mysql-consumers");
}
