//! Consumers that `postbox setup` and the workers of 0.6.0 have left. All of those workers have stopped. The aggregate `a` has
//! the events `placed`, `paid` and `shipped`. `b` has `placed` and `paid`, which are still in the outbox.
//! | Consumer | History |
//! |---|---|
//! | `subscribed` | It has the default policy, which had ten attempts |
//! | `asked-ten` | A migration has asked for ten attempts |
//! | `asked-three` | A migration has asked for three attempts, and a `Consumer` has then stored its 300 |
//! | `rolled-back` | Its handler for `paid` was rolled back. That event of `a` has stepped aside, and the others are applied |
//! | `blocking` | The first event of `a` is dead |
//! | `skipping` | The same, but its worker has turned `dead_blocks` off |

use super::VERSION;
use crate::support::harness::{Folder, until};
use crate::upgrade::database::{Database, status};
use crate::upgrade::deployment::{adopt, assert_queued_as_released, connect, move_to_present};
use crate::upgrade::worker::Worker;

const TYPES: [&str; 3] = ["paid", "placed", "shipped"];

fn attempts_max(database: &Database, consumer: &str) -> String {
    database.sql(&format!("SELECT attempts_max FROM postbox.queue_consumer WHERE consumer = '{consumer}'"))[0][0]
        .clone()
}

fn each_has_the_attempts_that_its_owner_asked_for(folder: &Folder, database: &Database) {
    let relay = folder.leading_relay();
    let worker = Worker::start(database, "asked-three", &TYPES);

    until("the 300 attempts of the stopped worker have ended", || {
        worker.dispatch(0);
        attempts_max(database, "asked-three") == "3"
    });
    relay.stop();

    let others = ["subscribed", "asked-ten", "blocking"];
    assert_eq!(others.map(|consumer| attempts_max(database, consumer)), ["300", "10", "300"]);
}

fn the_event_that_stepped_aside_returns(folder: &Folder, database: &Database) {
    assert_eq!(status(folder, "rolled-back")["aside"], 1);

    let worker = Worker::start(database, "rolled-back", &TYPES);
    assert_eq!(worker.apply(2), ["b placed", "b paid"]);

    // `shipped` has overtaken it, so it is late.
    folder.ok(&["events", "retry", "--consumer", "rolled-back", "--state", "dead", "--yes"]);
    assert_eq!(worker.apply(1), ["a paid"]);
}

fn dead_events_keep_their_policy(folder: &Folder, database: &Database) {
    database.applies("blocking", &["placed", "paid"]);
    database.applies("skipping", &["paid", "shipped", "placed", "paid"]);

    for consumer in ["blocking", "skipping"] {
        folder.ok(&["events", "retry", "--consumer", consumer, "--state", "dead", "--yes"]);
    }
    database.applies("blocking", &["placed", "paid", "shipped"]);
    database.applies("skipping", &["placed"]);
}

fn keeps_its_consumers(fixture: &str) {
    let database = Database::restore_queue(VERSION, fixture);
    adopt(&database, database.schema(), "outbox");
    move_to_present(VERSION, &database, fixture);

    let folder = connect(Folder::new(), &database);
    folder.ok(&["migrate"]);
    folder.ok(&["relay", "--once"]);
    assert_queued_as_released(VERSION, &database, fixture);

    each_has_the_attempts_that_its_owner_asked_for(&folder, &database);
    the_event_that_stepped_aside_returns(&folder, &database);
    dead_events_keep_their_policy(&folder, &database);
    database.applies("subscribed", &["placed", "paid", "shipped", "placed", "paid"]);
}

#[test]
fn postgres_keeps_its_consumers() {
    keeps_its_consumers("postgres-consumers");
}

#[test]
fn mysql_keeps_its_consumers() {
    keeps_its_consumers("mysql-consumers");
}
