//! Tests that the relay's polls of the outbox on MySQL skip its delayed rows, and no others.
//!
//! Polls are flat if their cost does not depend on the number of delayed rows. Only an occasional full scan reads those.
//!
//! Events of the type `later` are due next month, so the relay holds them: it tracks them in `table_held`. A type's part
//! before the dot is its aggregate type, so `slow.first` and `slow.second` must stay in order.
//!
//! With 100 or more delayed rows, a poll reads only the due rows and the unseen keys, which here are row ids: those above
//! the highest one, and the gaps below it. `enqueue` publishes events and runs `postbox relay --once`.

use super::database::Database;
use super::{FLAT_ROWS_MAX, STDOUT, enqueue, publish_sql};
use crate::support::harness::{Running, until};

fn deliver(database: &Database, relay: &Running, event_type: &str) {
    database.sql(&publish_sql(event_type, 1));
    relay.stdout.wait_for(event_type);
}

fn assert_polls_are_flat(database: &Database, relay: &Running) {
    // The relay's last full scan can happen as late as the second event.
    for event_type in ["warm.first", "warm.second", "warm.third"] {
        deliver(database, relay, event_type);
    }

    let reads = database.reads(|| {
        deliver(database, relay, "new.first");
        deliver(database, relay, "new.second");
    });
    // Each entry is a statement's count of rows read, and its text. The column alias identifies the polls.
    let polls = Vec::from_iter(reads.iter().filter(|(_, text)| text.contains("AS postbox_key")));

    // One poll may be the full scan that runs once a minute.
    assert!(polls.len() >= 2);
    assert!(polls.iter().filter(|(rows, _)| *rows > FLAT_ROWS_MAX).count() <= 1, "{polls:?}");
}

#[test]
fn mysql_polls_skip_delayed_events() {
    let database = Database::mysql();

    for (size, has_snapshot) in [(500, false), (5_000, true)] {
        let folder = database.install(STDOUT);
        database.analyze();
        let _snapshot = has_snapshot.then(|| database.begin("SELECT 1"));
        let relay = folder.leading_relay();

        database.sql(&publish_sql("later", size));
        until("the events are held", || database.count("table_held") == size);

        assert_polls_are_flat(&database, &relay);
        relay.stop();
    }
}

#[test]
fn mysql_polls_find_a_late_commit_and_reused_keys() {
    let database = Database::mysql();
    let folder = database.install(STDOUT);

    // The first 300 events leave more gaps than the 16 that the relay tracks. An open transaction has a key before the
    // others.
    database.sql(&format!("SET auto_increment_increment = 2; {}", publish_sql("later", 300)));
    let mut writer = database.begin(&publish_sql("slow.first", 1));
    enqueue(&database, &folder, "later", 300);
    // The relay closes gaps only below a row that has long been held, so this ages the rows by an hour.
    database.sql("UPDATE postbox.table_held SET changed_at = changed_at - 3600000000");

    let relay = folder.leading_relay();
    assert_polls_are_flat(&database, &relay);

    writer.write_line(&format!("{}; COMMIT;", publish_sql("slow.second", 1)));
    relay.stdout.wait_for("slow.second");
    assert_precedes(&relay, "slow.first", "slow.second");
    until("the events are marked", || database.count("outbox WHERE published_at IS NULL") == 600);

    // TRUNCATE restarts the keys, so the first event reuses one that the relay has seen. The second gets an unseen key.
    let events = [publish_sql("reused.first", 1), publish_sql("reused.second", 1)].join("; SET insert_id = 10000; ");
    database.sql(&format!("TRUNCATE postbox.outbox; BEGIN; {events}; COMMIT"));
    relay.stdout.wait_for("reused.second");
    assert_precedes(&relay, "reused.first", "reused.second");
}

#[test]
fn mysql_polls_keep_the_order_of_a_row_that_is_pending_again() {
    let database = Database::mysql();
    let folder = database.install(STDOUT);
    let relay = folder.leading_relay();

    database.sql(&publish_sql("later", 500));
    until("the events are held", || database.count("table_held") == 500);
    assert_polls_are_flat(&database, &relay);
    until("the events are marked", || database.count("outbox WHERE published_at IS NULL") == 500);

    database.sql(
        "UPDATE postbox.outbox SET published_at = NULL, event_type = 'warm.again' WHERE event_type = 'warm.first'",
    );
    deliver(&database, &relay, "warm.last");
    assert_precedes(&relay, "warm.again", "warm.last");
}

#[test]
fn mysql_repair_restores_the_index_of_due_events() {
    let database = Database::mysql();
    let folder = database.install(STDOUT);
    database.sql("ALTER TABLE postbox.outbox DROP KEY outbox_due");
    assert!(folder.run(&["check"]).stdout.contains("run `postbox repair`, and restart the relay"));

    folder.ok(&["repair", "--yes"]);
    assert!(!folder.ok(&["check"]).stdout.contains("outbox_due"));
}

fn assert_precedes(relay: &Running, first: &str, second: &str) {
    let text = relay.stdout.text();
    let (before_second, _) = text.split_once(second).unwrap();
    assert!(before_second.contains(first), "{text}");
}
