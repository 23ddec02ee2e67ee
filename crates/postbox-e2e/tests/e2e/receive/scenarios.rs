//! Tests the queue's rules for leases, retries and order. Each scenario runs on PostgreSQL, MariaDB and MySQL 8.4,
//! three times on each: with the protocol `take`, with `dispatch`, and with the two in turn.
//!
//! A lease is a worker's exclusive right to a batch of events. Workers in plain SQL get it from `take`, and the libraries
//! from `dispatch`, which also has heartbeats. `a2` names an event of the aggregate `a` whose header `number` is 2.
//! `deliver` publishes events, and waits until they are in the consumer's queue table. `site.take(n)` leases up to n events
//! by the current protocol, `next(n)` waits for such a lease, and `apply(n)` completes n events. An `early` event waits for
//! a lower sequence number, and a `waiting` one is behind a failed or deferred event.

use super::{Protocol, QueueSite};
use crate::support::harness::until;
use crate::support::site::Server;

/// No lease expires unless a scenario ages it.
const POLICY: &str = "lease = '1h'\nretry = { base = '1ms', attempts_max = 2 }";
const SEQUENCE: &str = "order = 'sequence'\nfields.aggregate_seq = 'header:number'";

/// Each row has a scenario, and further keys of its consumer.
macro_rules! scenarios {
    ($($scenario:ident: $keys:expr,)*) => {
        $(mod $scenario {
            use super::*;

            #[test]
            fn postgres() {
                run(Server::Postgres, $keys, $scenario);
            }

            #[cfg(feature = "server-tests")]
            #[test]
            fn mysql() {
                run(Server::MySql, $keys, $scenario);
            }
        })*

        #[cfg(feature = "server-tests")]
        mod mysql_8 {
            use super::*;

            $(#[test]
            fn $scenario() {
                run(Server::MySql8, $keys, super::$scenario);
            })*
        }
    };
}

scenarios! {
    an_aggregate_is_leased_once_and_others_pass_it: "",
    a_failing_event_blocks_only_its_aggregate: "",
    a_skipped_event_returns_at_the_end_of_its_aggregate: "dead = 'skip'",
    deferring_uses_no_attempt: "",
    sequence_order_repairs_arrivals_and_waits_at_a_gap: SEQUENCE,
    an_oversized_event_is_dead_and_keeps_its_order: "event_bytes_max = '1KB'",
    crashes_use_attempts_and_a_late_worker_cannot_commit: "",
    a_slow_handler_can_still_report_its_outcome: "",
    any_worker_records_the_outcomes_of_one_that_is_gone: "",
    a_live_workers_lease_does_not_expire: "",
    a_crash_after_the_handlers_own_commit_is_not_retried: "",
}

fn run(server: Server, keys: &str, scenario: fn(&QueueSite)) {
    for protocol in [Protocol::Take, Protocol::Dispatch, Protocol::Mixed] {
        println!("with {protocol:?}");
        let site = QueueSite { protocol, ..QueueSite::direct(server, &format!("{POLICY}\n{keys}")) };
        let _relay = site.folder.relay(&[]);

        scenario(&site);

        // `postbox check` would suggest a repair if the scenario had left the queue's tables inconsistent.
        let report = site.folder.run(&["check"]).stdout;
        assert!(report.contains("the queue is installed") && !report.contains("postbox repair"), "{report}");
    }
}

/// The attempts that each queued event has used, in the order of the types.
fn attempts(site: &QueueSite) -> String {
    site.sql("SELECT attempts FROM postbox.queue ORDER BY event_type").concat().join(" ")
}

fn an_aggregate_is_leased_once_and_others_pass_it(site: &QueueSite) {
    site.deliver("a1 a2 a3");
    site.deliver("b1");
    let first = site.take(2);
    site.deliver("a4");

    assert_eq!(site.complete(site.take(10)), "b1");
    assert_eq!(site.take(10).events, "");

    // A rollback leaves the lease usable. Applied events stay in the table until the next request for a lease removes them.
    site.sql(&format!("BEGIN; {}; ROLLBACK", site.complete_sql(&first)));
    assert_eq!(site.complete(first), "a1 a2");
    assert_eq!(site.states(), "a1:applied a2:applied a3:pending a4:pending");

    assert_eq!([site.apply(2), site.take(10).events, site.states()], ["a3 a4", "", ""]);
    assert_eq!(site.sql("SELECT count(*) FROM postbox.queue_lane"), [["0"]]);
}

fn a_failing_event_blocks_only_its_aggregate(site: &QueueSite) {
    site.deliver("a1 a2 a3");

    // The failure of a whole batch uses no attempt. Its events are then leased one at a time.
    assert_eq!(site.fail(site.take(10), "one of them"), "a1 a2 a3");
    assert_eq!(site.complete(site.take(10)), "a1");
    for _ in 0..2 {
        assert_eq!(site.fail(site.next(10), "no such customer"), "a2");
    }

    site.deliver("a4 b1");
    assert_eq!([site.apply(1), site.take(10).events, site.states()], ["b1", "", "a2:dead a3:waiting a4:waiting"]);

    let dead = &site.folder.json(&["events", "list", "--consumer", "billing", "--error", "customer", "--json"])[0];
    assert_eq!(dead["attempts"], 2);
    assert_eq!(dead["error"], "no such customer");
    assert_eq!(site.status()["failures"], 2);

    site.events("retry", &[]);
    for _ in 0..2 {
        assert_eq!(site.fail(site.next(1), "still"), "a2", "a retry restores the attempts");
    }

    site.events("discard", &["--type", "a2"]);
    assert_eq!(site.apply(2), "a3 a4");

    site.events("retry", &["--state", "discarded"]);
    assert_eq!(site.apply(1), "a2");

    let log = site.folder.json(&["events", "log", "--json"]);
    assert_eq!([0, 1, 2].map(|n| log[n]["verb"].as_str().unwrap()), ["retry", "discard", "retry"]);
}

fn a_skipped_event_returns_at_the_end_of_its_aggregate(site: &QueueSite) {
    site.deliver("a1 a2 a3");
    for _ in 0..2 {
        site.fail(site.next(1), "no");
    }

    let second = site.take(1);
    site.events("retry", &[]);
    assert_eq!(site.take(10).events, "", "the aggregate is still leased");
    assert_eq!([site.complete(second), site.apply(2)], ["a2", "a3 a1"]);
}

fn deferring_uses_no_attempt(site: &QueueSite) {
    site.deliver("a1 a2");

    // The last argument is the delay in seconds. Three deferrals would exceed `attempts_max` if they counted.
    for _ in 0..3 {
        assert_eq!(site.defer(site.next(1), 0), "a1");
    }

    assert_eq!(site.defer(site.next(10), 3600), "a1 a2");
    assert_eq!([site.take(10).events, site.states()], ["", "a1:retry a2:waiting"]);
    assert_eq!(attempts(site), "0 0");
    assert_eq!(site.sql("SELECT max(error) FROM postbox.queue"), [["the handler deferred the event"]]);
}

fn sequence_order_repairs_arrivals_and_waits_at_a_gap(site: &QueueSite) {
    // Sequence numbers start at 1. An event whose number has already been passed is dead, as `b0` is from the start.
    site.deliver("a3 a2 a7 a5 b0");
    assert_eq!([site.take(10).events, site.states()], ["", "a2:early a3:early a5:early a7:early b0:dead"]);

    site.deliver("a1");
    assert_eq!(site.apply(3), "a1 a2 a3");

    // Retrying early events gives up on the missing `a4` and `a6`, so `a4` is dead when it arrives after all.
    site.events("retry", &["--state", "early"]);
    site.deliver("a4 a8");
    assert_eq!([site.apply(3), site.take(10).events, site.states()], ["a5 a7 a8", "", "a4:dead b0:dead"]);
}

fn an_oversized_event_is_dead_and_keeps_its_order(site: &QueueSite) {
    site.folder.ok(&["publish", "order", "a", "a1", &format!("{:?}", "x".repeat(2_000))]);
    site.publish("a2 b1");
    assert_eq!([site.apply(1), site.take(10).events, site.states()], ["b1", "", "a1:dead a2:waiting"]);
    // The whole payload is kept, with its two quotes, so that a retry can apply it.
    assert_eq!(site.sql("SELECT length(payload) FROM postbox.queue WHERE event_type = 'a1'"), [["2002"]]);

    site.events("retry", &[]);
    assert_eq!(site.apply(2), "a1 a2");
}

fn crashes_use_attempts_and_a_late_worker_cannot_commit(site: &QueueSite) {
    site.deliver("a1 a2");

    let mut leases = Vec::new();
    until("the event is dead", || {
        let lease = site.take(1);
        if !lease.events.is_empty() {
            leases.push(lease);
        }

        site.crash_workers();
        site.states() == "a1:dead a2:waiting"
    });

    // After `take`, each crash uses one of the two attempts. After `dispatch`, the first crash is free, because any of the
    // worker's events may have caused it. `Mixed` starts with `dispatch`, and only its two leases from `take` use an
    // attempt.
    let deliveries = match site.protocol {
        Protocol::Take => 2,
        Protocol::Dispatch => 3,
        Protocol::Mixed => 4,
    };
    assert_eq!(leases.len(), deliveries);
    assert_eq!(attempts(site), "2 0");
    assert_eq!(site.status()["failures"], 2);

    for late in leases {
        // PB009 means that the lease has ended.
        assert!(site.try_sql(&site.complete_sql(&late)).unwrap_err().contains("PB009"));
    }
}

fn a_slow_handler_can_still_report_its_outcome(site: &QueueSite) {
    for name in ["a1", "b1"] {
        site.deliver(name);
        let lease = site.next(1);

        // The handler has just rolled back, and another worker polls before the outcome is reported.
        // The first poll that finds an expired lease only starts a short grace period.
        site.crash_workers();
        assert_eq!(site.take(1).events, "");
        site.defer(lease, 3600);
    }

    assert_eq!([site.take(1).events, site.states(), attempts(site)], ["", "a1:retry b1:retry", "0 0"]);
}

fn any_worker_records_the_outcomes_of_one_that_is_gone(site: &QueueSite) {
    // `call_dispatch` acts as a new worker that never polls again. These three outcomes allow a retry, here without a delay.
    for (name, outcome) in [("a1", "failed"), ("b1", "unhandled"), ("c1", "deferred")] {
        site.deliver(name);
        site.end_lease(site.call_dispatch(1), outcome, "a reason", 0);
        assert_eq!(site.apply(1), name);
    }

    // These two are final. `ended` means that the handler has ended the transaction itself, and so may have committed
    // writes.
    for (name, outcome) in [("d1", "dead"), ("e1", "ended")] {
        site.deliver(name);
        site.end_lease(site.call_dispatch(1), outcome, "a reason", 0);
        assert_eq!(site.take(1).events, "");
    }

    assert_eq!(site.states(), "d1:dead e1:dead");
    // Every outcome except `deferred` counts as a failure.
    assert_eq!(site.status()["failures"], 4);
}

fn a_live_workers_lease_does_not_expire(site: &QueueSite) {
    site.deliver("a1 a2");
    let lease = site.call_dispatch(1);

    // Unlike `crash_workers`, `age_leases` leaves the worker's heartbeat fresh.
    for _ in 0..3 {
        site.age_leases();
        assert_eq!(site.take(1).events, "");
    }

    assert_eq!([site.complete(lease), site.apply(1)], ["a1", "a2"]);
}

fn a_crash_after_the_handlers_own_commit_is_not_retried(site: &QueueSite) {
    site.deliver("a1 a2");
    let lease = site.call_dispatch(1);

    // The handler commits before `finish_lease`, so a retry could repeat its writes. PostgreSQL refuses that commit.
    let committed = site.try_sql(&format!("BEGIN; {}; COMMIT", site.call_sql("begin_lease", &lease)));
    if site.server.is_postgres() {
        assert!(committed.unwrap_err().contains("a handler must not commit"));
        assert_eq!([site.complete(lease), site.apply(1)], ["a1", "a2"]);
        return;
    }
    committed.unwrap();

    // The first poll gives the expired lease a grace period, and the second one ends the lease.
    for _ in 0..2 {
        site.crash_workers();
        assert_eq!(site.take(1).events, "");
    }
    assert_eq!(site.states(), "a1:dead a2:waiting");
}
