//! Counts the rows that the relay, the commands and MySQL's routines read when the planner's statistics are stale: they were
//! gathered on empty tables, and a backlog has built up since.
//!
//! A cost is linear if it is proportional to the backlog, and flat if it does not depend on the backlog.
//!
//! Held events are those that the relay cannot publish yet, such as delayed and dead (permanently failed) ones. In a
//! consumer's queue, a lane is one aggregate's events, and a lease is a worker's right to a batch.

mod backlog;
pub(super) mod database;
mod polls;

use crate::support::harness::Folder;
use database::Database;
use postbox_testkit::services::PgVersion;

/// The size of the backlog, and whether an old snapshot keeps all deleted rows.
const CASES: [(u64, bool); 2] = [(300, false), (1_200, true)];

/// A command may read the backlog a few times. A quadratic plan reads it at least 150 times.
const PASSES_MAX: u64 = 25;

/// What a statement about a few events may read, whatever the backlog.
const FLAT_ROWS_MAX: u64 = 100;

const STDOUT: &str = "[stream.main]\nsink = 'stdout'\ndead = 'block'\n";
const QUEUE: &str = "[stream.main]\nsink = 'queue'\n";
const BILLING: &str = "[receive.billing]\nfrom = 'queue'\nlease = '1h'\n";

/// Publishes an event for each of `count` aggregates. Those of the type `later` are due next month, and those of the
/// type `large` exceed 1 KB.
fn publish_sql(event_type: &str, count: u64) -> String {
    let due = if event_type == "later" { "now() + INTERVAL '30' DAY" } else { "NULL" };
    let payload = "x".repeat(if event_type == "large" { 1_100 } else { 1 });
    let aggregate_type = event_type.split('.').next().unwrap();
    let rows = (0..count).map(|n| format!("('{aggregate_type}', '{n}', '{event_type}', '\"{payload}\"', {due})"));

    format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, available_at)
         VALUES {}",
        Vec::from_iter(rows).join(", ")
    )
}

/// Asserts that the costliest statement during `action` reads at most `limit` rows.
fn assert_reads_at_most(database: &Database, limit: u64, action: impl FnOnce()) {
    let (rows, statement) = database.reads(action).into_iter().max().unwrap();
    // A count of zero would mean that the measurement is broken.
    assert!((1..=limit).contains(&rows), "{rows} rows, with a limit of {limit}: {statement}");
}

fn assert_linear(database: &Database, folder: &Folder, size: u64, commands: &[&str]) {
    for command in commands {
        let arguments = Vec::from_iter(command.split(' '));
        assert_reads_at_most(database, PASSES_MAX * size, || drop(folder.ok(&arguments)));
    }
}

fn enqueue(database: &Database, folder: &Folder, event_type: &str, count: u64) {
    database.sql(&publish_sql(event_type, count));
    folder.ok(&["relay", "--once"]);
}

/// Installs a queue, fills and empties it, and then gathers its statistics.
fn drained_queue(database: &Database) -> Folder {
    let folder = database.install(&format!("{QUEUE}{BILLING}"));
    enqueue(database, &folder, "first", 200);

    // `take` returns the same lease once for each event, so one call completes all 200.
    database.sql(&format!("BEGIN; SELECT postbox.complete('{}'); COMMIT", database.take(200)[0]));
    assert!(database.take(1).is_empty());
    assert_eq!(database.count("queue"), 0);

    database.analyze();
    folder
}

/// Makes the queued events due in three weeks.
fn defer(database: &Database, lease: &str) {
    database.sql(&format!("SELECT postbox.defer('{lease}', 1814400, 'not yet')"));
    assert!(database.take(1).is_empty());
}

fn queue_commands_are_linear(database: &Database) {
    for (size, has_snapshot) in CASES {
        let folder = drained_queue(database);
        let _snapshot = has_snapshot.then(|| database.begin("SELECT 1"));

        enqueue(database, &folder, "placed", size);
        let lease = database.take(size).remove(0);
        assert_linear(database, &folder, size, &["status", "check", "repair --yes"]);

        defer(database, &lease);
        let commands = [
            "status",
            "events list --consumer billing",
            "events retry --consumer billing --state retry --aggregate placed/7 --yes",
            "events replay --type placed --yes",
            "relay --once",
        ];
        assert_linear(database, &folder, size, &commands);

        assert_linear(database, &database.folder(QUEUE), size, &["consumers rename billing invoices --yes"]);
        assert_eq!(database.count("queue WHERE consumer = 'invoices'"), size);
    }
}

fn held_events_are_linear(database: &Database) {
    for (size, has_snapshot) in CASES {
        let strict = database.install(&format!("{STDOUT}event_bytes_max = '1KB'"));
        let held = if matches!(database, Database::Postgres(_)) { "held" } else { "table_held" };

        // Fill and empty the tables, so that the statistics describe tables that have pages, but no rows.
        enqueue(database, &strict, "later", 200);
        database.sql(&format!("DELETE FROM postbox.{held}; DELETE FROM postbox.outbox"));
        database.analyze();
        let _snapshot = has_snapshot.then(|| database.begin("SELECT 1"));

        database.sql(&publish_sql("later", size));
        database.sql(&publish_sql("large", size));
        // The large events exceed `event_bytes_max` and become dead, which the relay reports with exit code 3.
        assert_reads_at_most(database, PASSES_MAX * size, || strict.run(&["relay", "--once"]).failed_with(3, &[]));
        assert_eq!(database.count(&format!("{held} WHERE state = 'dead'")), size);

        let commands = [
            "status",
            "check",
            "events list --state dead",
            "events retry --type large --yes",
            "relay --once",
            "events discard --state delayed --type later --yes",
        ];
        // Without the limit of 1 KB, the retried events are published (`done`). The delayed ones are discarded.
        assert_linear(database, &database.folder(STDOUT), size, &commands);
        assert_eq!(database.count(&format!("{held} WHERE state IN ('done', 'discarded')")), 2 * size);
    }
}

#[test]
fn postgres_queue_commands_are_linear() {
    for version in PgVersion::tested() {
        queue_commands_are_linear(&Database::postgres(version));
    }
}

#[test]
fn mysql_queue_commands_are_linear_full_tier() {
    queue_commands_are_linear(&Database::mysql());
}

#[test]
fn postgres_held_events_are_linear() {
    for version in PgVersion::tested() {
        held_events_are_linear(&Database::postgres(version));
    }
}

#[test]
fn mysql_held_events_are_linear_full_tier() {
    held_events_are_linear(&Database::mysql());
}

#[test]
fn mysql_routines_are_flat() {
    // Leases one event. After the consumer come the worker's id, name, concurrency and current leases, and `max` and
    // `batch`. The result's first row has only a status, and NULL as its lease, so the new lease is in the second row.
    const DISPATCH: &str = r#"CALL postbox.dispatch_leases(
        'billing', '00000000-0000-4000-8000-000000000001', 'worker', 1, '{}', 1, 1, '{"until_empty": true}')"#;

    let database = Database::mysql();
    let pages = || -> u64 {
        let Database::MySql(server) = &database else { unreachable!() };
        let status = server.run("root", "SHOW GLOBAL STATUS LIKE 'Innodb_buffer_pool_read_requests'").unwrap();
        status.split_once('\t').unwrap().1.parse().unwrap()
    };

    for (size, has_snapshot) in CASES {
        let folder = drained_queue(&database);
        let _snapshot = has_snapshot.then(|| database.begin("SELECT 1"));
        enqueue(&database, &folder, "placed", size);

        // This step counts pages, because deleted index entries do not count as examined rows.
        let lease = database.take(size).remove(0);
        let before = pages();
        defer(&database, &lease);
        let pages_per_lane = (pages() - before) / size;
        assert!(pages_per_lane < 300, "{pages_per_lane} pages for each of {size} lanes");

        // One event is applied. The handlers of the others ask to run later, fail permanently, and end their own
        // transaction.
        enqueue(&database, &folder, "paid", 4);
        assert_reads_at_most(&database, FLAT_ROWS_MAX, || {
            let lease = database.sql(DISPATCH).remove(1);
            let apply = format!("CALL postbox.begin_lease('{lease}'); CALL postbox.finish_lease('{lease}')");
            database.sql(&format!("BEGIN; {apply}; COMMIT"));

            for kind in ["later", "permanent", "ended"] {
                let lease = database.sql(DISPATCH).remove(1);
                // After the kind come an error's code, number and message, and a time in seconds.
                database.sql(&format!("CALL postbox.fail_lease('{lease}', '{kind}', '', 0, 'failed', 86400)"));
            }
            assert_eq!(database.sql(DISPATCH), ["NULL"]);

            database.sql("SELECT postbox.accept('search', uuid())");
            database.sql("CALL postbox.inbox_expire(); CALL postbox.queue_expire('billing')");
        });
    }
}
