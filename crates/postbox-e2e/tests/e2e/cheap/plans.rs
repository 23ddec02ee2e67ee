//! Counts what the routines of the queue and the inbox read on PostgreSQL, while the planner's statistics say that their
//! tables are empty. `plans.sql` has the workload, and divides it into named steps.
//!
//! A lane is one aggregate's events in the queue, and a lease is a worker's right to a batch. A sweep closes the leases that
//! have ended or expired.

use crate::relay::once::once;
use crate::support::harness::Folder;
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use std::collections::BTreeMap;
use tokio::runtime::Runtime;
use tokio_postgres::{Client, NoTls};

/// A step that reads the backlog exceeds `READS_MAX` at both sizes.
const SIZES: [i64; 2] = [200, 1_000];

/// The most buffers and rows that one step may read. The costliest reads about 125.
const READS_MAX: i64 = 160;

/// A session settles on a generic plan at a statement's sixth run.
const RUNS_TO_CACHE: usize = 6;

struct Session {
    runtime: Runtime,
    client: Client,
}

impl Session {
    fn connect(url: &str) -> Session {
        let runtime = Runtime::new().unwrap();
        let (client, connection) = runtime.block_on(tokio_postgres::connect(url, NoTls)).unwrap();
        runtime.spawn(connection);
        Session { runtime, client }
    }

    fn run(&self, sql: &str) {
        self.runtime.block_on(self.client.batch_execute(sql)).unwrap();
    }

    /// Runs a query that selects a name and a number.
    fn counts(&self, sql: &str) -> BTreeMap<String, i64> {
        let rows = self.runtime.block_on(self.client.query(sql, &[])).unwrap();
        rows.iter().map(|row| (row.get(0), row.get(1))).collect()
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Case {
    /// Vacuum has truncated the tables, and the session has cached its plans before the backlog.
    EarlyPlans,
    /// The tables have kept their pages, and the session plans during the backlog.
    LatePlans,
    /// Like `LatePlans`, but an open snapshot keeps the dead rows of earlier events.
    OpenSnapshot,
}

/// Creates a database with the workload, and returns its URL.
fn install(server: &Postgres) -> String {
    let url = server.create_database();
    let folder = Folder::new().env("DATABASE_URL", &url);
    folder.ok(&["migrate", "outbox", "inbox", "queue"]);

    // Workers compare the relay's cursor with the server.
    // This run of `relay --once` stores that position. It must exit with 0 and print no event.
    once(&folder, 0, 0);

    Session::connect(&url).run(include_str!("plans.sql"));
    url
}

/// The buffers and rows that each step reads during a backlog.
fn measure(server: &Postgres, case: Case, size: i64) -> BTreeMap<String, i64> {
    let url = install(server);
    let admin = Session::connect(&url);
    // Grows the tables, and empties them again. In `plans.sql`, `apply` stores and applies events, `fill` leaves a backlog,
    // `drain` deletes the rows, and `run_all` runs and measures every step.
    admin.run(&format!("CALL apply({size}); CALL fill({size}); CALL drain()"));
    admin.run(&format!("VACUUM (ANALYZE, TRUNCATE {})", case == Case::EarlyPlans));

    let worker = Session::connect(&url);
    match case {
        Case::EarlyPlans => {
            for _ in 0..RUNS_TO_CACHE {
                worker.run("CALL run_all()");
            }
        }
        Case::LatePlans => {}
        Case::OpenSnapshot => {
            admin.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
            worker.run(&format!("CALL apply({size})"));
        }
    }
    worker.run(&format!("CALL fill({size})"));

    // The first run also counts what the planner reads, so the second one replaces its measurements.
    worker.run("CALL run_all()");
    worker.run("CALL run_all()");
    worker.counts("SELECT name, reads FROM cost WHERE name IS NOT NULL")
}

fn reads_allowed(step: &str, case: Case, size: i64) -> i64 {
    match step {
        // The view reads each event, lane and lease once.
        "queue_event" => 14 * size,
        // A sweep passes each dead lease and lane once. The libraries sweep once a second.
        _ if step.starts_with("sweep") && case == Case::OpenSnapshot => READS_MAX + 4 * size,
        _ => READS_MAX,
    }
}

fn assert_bounded(case: Case) {
    // Autovacuum would correct the statistics, and other tests' transactions would keep dead rows.
    let options = PgOptions { extra: vec![("autovacuum".into(), "off".into())], ..PgOptions::default() };

    for version in PgVersion::tested() {
        let server = Postgres::start_with(version, &options).unwrap();

        for size in SIZES {
            let mut costs = measure(&server, case, size);
            // If nothing were counted, every limit below would hold.
            assert!(costs["dispatch"] > 0);

            costs.retain(|step, reads| *reads > reads_allowed(step, case, size));
            assert!(costs.is_empty(), "{version:?} with {size} events: {costs:?}");
        }
    }
}

#[test]
fn plans_from_before_a_backlog_do_not_read_it() {
    assert_bounded(Case::EarlyPlans);
}

#[test]
fn plans_made_during_a_backlog_do_not_read_it() {
    assert_bounded(Case::LatePlans);
}

#[test]
fn only_sweeps_read_the_rows_that_a_snapshot_keeps() {
    assert_bounded(Case::OpenSnapshot);
}

/// A pooler in transaction mode would pass such state on to its next client.
#[test]
fn routines_leave_no_setting_or_lock_on_the_session() {
    let session = Session::connect(&install(Postgres::shared(PgVersion::installed())));
    session.run("CALL run_all()");

    // `pg_settings` omits custom settings, so their names come from the routines' text.
    let left = session.counts(
        "SELECT name, count(*)
         FROM (
           SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val
           UNION ALL
           SELECT found[1]
           FROM pg_proc, regexp_matches(prosrc, 'postbox[.][a-z_]+', 'g') found
           WHERE current_setting(found[1], true) <> ''
           UNION ALL
           SELECT locktype FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'advisory'
         ) state
         GROUP BY name",
    );
    assert!(left.is_empty(), "{left:?}");
}
