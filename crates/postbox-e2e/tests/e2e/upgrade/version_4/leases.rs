//! Workers' leases in every state that can be stored.
//!
//! Each aggregate has the events `first` and `second` in the queue, and `third` in the outbox. Its id names the state
//! of the lease on `first`. A batch and `was-done` cover `second` too.
//!
//! A lease is a worker's exclusive right to a batch of events, from the SQL routine `take` or `dispatch`. Closing it
//! records its outcome in the queue. Release 0.4.0 stored these leases, and each event must still be applied once after the
//! upgrade.

use super::{VERSION, restore_and_deliver};
use crate::support::harness::Folder;
use crate::upgrade::database::{Database, Taken, status};
use crate::upgrade::fixture::assert_includes;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

const NEW_WORKER: &str = "00000000-0000-4000-8000-000000000003";

/// What an aggregate has left to apply. Each event has its type and the attempts that it has used.
const ALL: &str = "first:0 second:0 third:0";
const ALL_AFTER_FAILURE: &str = "first:1 second:0 third:0";
const FROM_SECOND: &str = "second:0 third:0";
const ONLY_THIRD: &str = "third:0";

/// How the worker that starts after the upgrade gets its events.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Dispatch,
    Take,
}

/// A restored fixture, with these leases.
///
/// | Taken by | State | Aggregates |
/// |---|---|---|
/// | A worker that outlives the upgrade | Open | `open`; `batch-1` and `batch-2`, in one lease |
/// | | Its handler has committed, and still runs | `started` |
/// | | Has an outcome | `done`, `failed`, `deferred`, `dead`, `unhandled`, `ended` |
/// | A worker that has crashed | Open | `overdue`; `trial`, whose event was abandoned before |
/// | | Its handler had committed | `committed` |
/// | Either | Closed | `was-done`, `was-failed`, `was-unhandled`, `was-abandoned` |
/// | `take` | Open | `take-open`, `take-overdue` |
/// | | Has an outcome | `take-done`, `take-failed`, `take-deferred`; `take-batch`, which failed |
///
/// An overdue lease has expired, and is in its grace period. An event is abandoned if its worker has crashed. It then gets a
/// trial, a lease of its own, and only a crash during the trial uses an attempt.
struct Queue {
    fixture: &'static str,
    folder: Folder,
    database: Database,
    protocol: Protocol,
}

impl Queue {
    fn open(fixture: &'static str, protocol: Protocol) -> Queue {
        // The upgrade step for this key is to remove it.
        let folder = Folder::with_config(&VERSION.read("leases.toml").replace("handler_commit = \"refuse\"\n", ""));
        let (folder, database) = restore_and_deliver(fixture, folder);
        // The fixture's workers must count as alive until the test lets their leases expire.
        database.sql(&format!("UPDATE postbox.queue_worker SET seen_at = {}", database.now()));

        Queue { fixture, folder, database, protocol }
    }

    fn lease_due(&self) -> Vec<Taken> {
        if self.protocol == Protocol::Take {
            return self.database.take("billing");
        }

        // A call that takes nothing is always a heartbeat, which notices the times that the test has changed.
        // After the worker's id come its name, its concurrency, the leases that it holds, the most to take, and the
        // batch size.
        let dispatch = |max| {
            format!("CALL postbox.dispatch_leases('billing', '{NEW_WORKER}', 'new', 9, '{{}}', {max}, 100, '{{}}')")
        };
        self.database.sql(&dispatch(0));
        let rows = self.database.sql(&dispatch(9));

        if self.database.is_mysql {
            rows.into_iter().skip(1).map(Taken::from_row).collect()
        } else {
            serde_json::from_str(&rows[0][0]).unwrap()
        }
    }

    /// Calls these routines with a lease, in one transaction.
    fn call(&self, routines: &[&str], lease: &str) {
        let call = if self.database.is_mysql { "CALL" } else { "SELECT" };
        let calls = Vec::from_iter(routines.iter().map(|routine| format!("{call} postbox.{routine}('{lease}')")));
        self.database.sql(&format!("BEGIN; {}; COMMIT", calls.join("; ")));
    }

    fn finish(&self, lease: &str) {
        self.call(&["begin_lease", "finish_lease"], lease);
    }

    /// Lets the new worker close leases without taking any, and makes the resulting backoffs last.
    fn close_leases(&self) {
        // A paused consumer gets no new leases, but the call still closes those that have ended.
        self.database.sql("UPDATE postbox.queue_consumer SET is_paused = TRUE");
        assert!(self.lease_due().is_empty());

        self.database.end_backoffs_on("2200-01-01");
        self.folder.ok(&["resume", "billing"]);
    }

    /// Applies all due events. They must be exactly the expected ones, with the ids that 0.4.0 stored.
    fn applies(&self, expected: &[(&str, &[&str])]) {
        let released = VERSION.read(&format!("{}.tsv", self.fixture));
        let mut ids = BTreeSet::new();
        let mut applied = BTreeMap::<String, Vec<String>>::new();

        for events in std::iter::repeat_with(|| self.lease_due()).take_while(|events| !events.is_empty()) {
            for lease in BTreeSet::from_iter(events.iter().map(|event| &event.lease)) {
                match self.protocol {
                    Protocol::Dispatch => self.finish(lease),
                    Protocol::Take => self.database.complete(lease),
                }
            }

            for Taken { event_id, aggregate_id, name, attempts, .. } in events {
                assert!(released.contains(&format!("{event_id}\t{aggregate_id}\t{name}\t")), "{event_id} is unknown");
                assert!(ids.insert(event_id), "{name} of {aggregate_id} was applied twice");
                applied.entry(aggregate_id).or_default().push(format!("{name}:{attempts}"));
            }
        }

        for (events, aggregates) in expected {
            for aggregate in *aggregates {
                let found = applied.remove(*aggregate).unwrap_or_default();
                assert_eq!(found.join(" "), *events, "{aggregate} with {:?}", self.protocol);
            }
        }
        assert!(applied.is_empty(), "these were not due: {applied:?}");
    }

    fn shows_workers_and_counters(&self) {
        let status = status(&self.folder, "billing");
        assert_includes(&status, &json!({ "failures": 1, "ignored": 1, "unhandled": 1 }), "billing");

        let names = status["workers"].as_array().unwrap().iter().map(|worker| worker["name"].as_str().unwrap());
        assert_eq!(BTreeSet::from_iter(names), ["crashed", "survivor"].into());
    }

    fn records_stored_outcomes(&self) {
        self.close_leases();

        self.applies(&[
            // A failed batch uses no attempt, because the event at fault is unknown.
            (ALL, &["take-batch", "was-abandoned"]),
            (FROM_SECOND, &["done", "take-done"]),
            (ONLY_THIRD, &["was-done"]),
        ]);
    }

    fn lets_running_handlers_finish(&self) {
        // This file has the ids of the leases that were in use when the fixture was recorded.
        let held: BTreeMap<String, String> = toml::from_str(&VERSION.read(&format!("{}.held", self.fixture))).unwrap();
        self.finish(&held["open"]);
        self.finish(&held["batch"]);
        self.database.complete(&held["take-open"]);
        self.applies(&[(FROM_SECOND, &["open", "take-open"]), (ONLY_THIRD, &["batch-1", "batch-2"])]);

        // This handler has committed by itself before the upgrade. On PostgreSQL, the migration makes its event dead.
        if self.database.is_mysql {
            self.call(&["finish_lease"], &held["started"]);
            self.applies(&[(FROM_SECOND, &["started"])]);
        }
    }

    /// An overdue lease is given up when it next expires. The others become overdue first.
    fn gives_up_expired_leases(&self) {
        // On MySQL, the year 9999 marks a lease that has started or has an outcome. The test preserves that mark.
        let expire = || {
            self.database.sql(
                "UPDATE postbox.queue_worker
                 SET seen_at = '2000-01-01';

                 UPDATE postbox.queue_lease
                 SET expires_at = '2000-01-01'
                 WHERE expires_at < '9999-01-01'",
            );
            self.close_leases();
        };

        expire();
        self.applies(&[(ALL, &["overdue"])]);

        // The remaining leases end with a backoff or a dead event, so nothing is due before `retries`.
        expire();
        self.applies(&[]);
    }

    fn retries(&self) {
        self.database.end_backoffs_on("2000-01-01");
        self.applies(&[
            (ALL, &["deferred", "take-deferred", "unhandled", "was-unhandled"]),
            (ALL_AFTER_FAILURE, &["failed", "take-failed", "take-overdue", "trial", "was-failed"]),
        ]);

        let dead = self.folder.ok(&["events", "list", "--consumer", "billing", "--state", "dead", "--json"]).stdout;
        assert!(dead.contains("the outcome is dead") && dead.contains("the outcome is ended"), "{dead}");

        self.folder.ok(&["events", "retry", "--consumer", "billing", "--state", "dead", "--yes"]);
        let retried = ["committed", "dead", "ended", "started"];
        self.applies(&[(ALL, if self.database.is_mysql { &retried[..3] } else { &retried })]);
    }
}

fn applies_each_event_once(fixture: &'static str) {
    for protocol in [Protocol::Dispatch, Protocol::Take] {
        let queue = Queue::open(fixture, protocol);
        queue.shows_workers_and_counters();
        queue.records_stored_outcomes();
        queue.lets_running_handlers_finish();
        queue.gives_up_expired_leases();
        queue.retries();

        assert_eq!(queue.database.sql("SELECT count(*) FROM postbox.queue"), [["0"]]);
        queue.folder.ok(&["check"]);
    }
}

#[test]
fn postgres_applies_each_event_once() {
    applies_each_event_once("postgres-leases");
}

#[test]
fn mysql_applies_each_event_once() {
    applies_each_event_once("mysql-leases");
}
