//! Tests `dispatch_leases`, the worker protocol that the libraries use instead of `take`: its configuration keys, and what
//! `postbox status` shows of its workers. The libraries' conformance suite tests the rest.
//!
//! With either protocol, a worker leases events from its consumer's queue table. `a2` is an event of the type `a2` and the
//! aggregate `a`. `deliver` publishes events, and waits until the queue has received them. `apply(n)` completes n events as
//! a worker, and returns their names. The header `number` of `a2` is 2. `queue_lane` has a row for each queued aggregate.

use super::QueueSite;
use crate::support::harness::until;
use crate::support::site::{Server, on_both};
use serde_json::{Value, json};

on_both! {
    unlisted_types_are_ignored_and_counted_once
    a_listed_type_may_contain_a_comma
    sequence_order_passes_over_unlisted_types
    both_protocols_share_an_aggregate_in_order
    a_hung_worker_and_no_worker_look_different
    an_old_lease_from_take_is_no_live_worker
}

impl QueueSite {
    /// Calls `dispatch_leases` for the worker with this name, and returns its new leases.
    ///
    /// `held` maps the worker's current leases to the milliseconds for which their handlers have run.
    pub(super) fn dispatch(&self, name: &str, held: &Value, max: usize) -> Vec<String> {
        let worker = postbox::to_event_id(name).unwrap();
        // The worker has a concurrency of 4, and asks for up to `max` leases of one event each.
        let rows = self.sql(&format!(
            "CALL postbox.dispatch_leases('billing', '{worker}', '{name}', 4, '{held}', {max}, 1, '{{}}')"
        ));
        if self.server.is_mysql() {
            // MySQL returns the status and then rows that begin with the lease, while PostgreSQL returns one JSON array.
            return rows.into_iter().skip(1).map(|mut row| row.remove(0)).collect();
        }

        let events: Vec<Value> = serde_json::from_str(&rows[0][0]).unwrap();
        events.iter().map(|event| event["lease"].as_str().unwrap().into()).collect()
    }

    /// Ends the next event's lease with this outcome, and no delay. `unhandled` means that no handler takes its type.
    pub(super) fn end_next(&self, worker: &str, outcome: &str) {
        let lease = self.dispatch(worker, &json!({}), 1).remove(0);
        self.sql(&format!("CALL postbox.end_lease('{lease}', '{outcome}', 'a reason', 0)"));
        self.dispatch(worker, &json!({}), 0); // the next call applies the outcome to the event
    }

    /// Makes it look as if nothing had happened for a minute.
    pub(super) fn pass_a_minute(&self) {
        self.sql(
            "UPDATE postbox.queue_worker SET seen_at = seen_at - INTERVAL '1' MINUTE;
             UPDATE postbox.queue_lane SET due_at = due_at - INTERVAL '1' MINUTE",
        );
    }
}

fn unlisted_types_are_ignored_and_counted_once(server: Server) {
    let site = QueueSite::direct(server, "lease = '1h'\nevent_types = ['a1', 'a3']");
    site.make_types_old(&["a2", "A1"]);
    let _relay = site.folder.relay(&[]);
    site.deliver("a1 a2 a3 A1");
    until("the relay has recorded them", || site.folder.json(&["status", "--json"])[0]["pending"] == 0);

    site.folder.ok(&["events", "replay", "--stream", "main", "--since", "1h", "--yes"]);
    until("the replay is dropped", || site.status()["duplicates"].as_u64() >= Some(4));

    // `a2` and `A1` are ignored, because types are case-sensitive. `a1` is listed, so it waits for a worker that has a
    // handler, and does not count as a failure.
    site.end_next("old", "unhandled");
    let status = site.status();
    assert_eq!([&status["ignored"], &status["unhandled"], &status["failures"]], [2, 1, 0]);
    assert!(site.folder.ok(&["check"]).stdout.contains("events that wait for a handler: 1"));
    assert_eq!(site.apply(2), "a1 a3");
}

fn a_listed_type_may_contain_a_comma(server: Server) {
    let mut site = QueueSite::direct(server, "");
    site.folder.set_env("POSTBOX__RECEIVE__BILLING__EVENT_TYPES", r#"["a[1,2]", "a3"]"#);
    let _relay = site.folder.relay(&[]);
    site.deliver("a1 a[1,2] a3");

    assert_eq!(site.apply(2), "a[1,2] a3");
}

fn sequence_order_passes_over_unlisted_types(server: Server) {
    let keys = "lease = '1h'\nevent_types = ['a2']\norder = 'sequence'\nfields.aggregate_seq = 'header:number'";
    let site = QueueSite::direct(server, keys);
    site.make_types_old(&["a1"]);
    let _relay = site.folder.relay(&[]);
    site.deliver("a2 a1");

    // The unlisted `a1` is queued because `a2` waits for its number. It is ignored once a worker reports it as unhandled.
    site.end_next("worker", "unhandled");
    assert_eq!(site.apply(1), "a2");
    assert_eq!(site.status()["ignored"], 1);
}

fn both_protocols_share_an_aggregate_in_order(server: Server) {
    let site = QueueSite::direct(server, "lease = '1h'");
    let _relay = site.folder.relay(&[]);
    site.deliver("a1 a2 a3");
    assert_eq!(site.apply(1), "a1");

    // While `dispatch_leases` has leased `a2`, `take` must get no event of that aggregate.
    let lease = site.dispatch("new", &json!({}), 9).remove(0);
    assert_eq!(site.take(1).events, "");

    let call = if server.is_postgres() { "SELECT" } else { "CALL" };
    site.sql(&format!("BEGIN; {call} postbox.begin_lease('{lease}'); {call} postbox.finish_lease('{lease}'); COMMIT"));
    assert_eq!(site.apply(1), "a3");
}

fn a_hung_worker_and_no_worker_look_different(server: Server) {
    let site = QueueSite::direct(server, "lease = '1h'");
    let _relay = site.folder.relay(&[]);
    site.deliver("a1");
    site.deliver("b1");
    site.pass_a_minute();
    assert!(site.folder.ok(&["status"]).stdout.contains("no worker is alive"));

    let leases = site.dispatch("pod-7", &json!({}), 2);
    // The worker reports that one handler has run for two minutes, and that the other has not begun.
    site.dispatch("pod-7", &json!({ &leases[0]: 120_000, &leases[1]: null }), 0);
    let status = site.status();
    assert_eq!([&status["lacks_worker"], &status["workers"][0]["is_alive"]], [false, true]);

    let [running] = &status["running"].as_array().unwrap()[..] else { panic!("{status}") };
    assert_eq!([&running["worker"], &running["event_type"]], ["pod-7", "a1"]);
    assert!(running["duration_s"].as_f64() >= Some(120.0));

    let text = site.folder.ok(&["status"]).stdout;
    // One handler is running, and the worker's concurrency is 4.
    assert!(text.contains("has been running for") && text.contains("1 of 4"), "{text}");

    site.pass_a_minute();
    let status = site.status();
    assert_eq!([&status["lacks_worker"], &status["workers"][0]["is_alive"]], [true, false]);
}

fn an_old_lease_from_take_is_no_live_worker(server: Server) {
    let site = QueueSite::direct(server, "");
    let _relay = site.folder.relay(&[]);
    site.deliver("a1");
    // `next` leases the event with `take`, which registers no worker. A recent lease counts as a sign of life.
    site.next(1);
    assert_eq!(site.status()["lacks_worker"], false);

    site.sql(
        "UPDATE postbox.queue_lease
         SET taken_at = taken_at - INTERVAL '1' HOUR, expires_at = expires_at - INTERVAL '1' HOUR",
    );
    assert_eq!(site.status()["lacks_worker"], true);
}

/// `end_lease` terminates the session that locks its lease, which must not be another worker's dispatcher.
#[test]
fn a_live_workers_lease_is_not_locked_by_others() {
    let site = QueueSite::direct(Server::Postgres, "lease = '1h'");
    let _relay = site.folder.relay(&[]);
    site.deliver("a1");
    site.dispatch("owner", &json!({}), 1);
    site.sql("UPDATE postbox.queue_lease SET expires_at = now()");

    site.dispatch("other", &json!({}), 0);
    // A row lock would have left its transaction's id in `xmax`.
    assert_eq!(site.sql("SELECT xmax FROM postbox.queue_lease"), [["0"]]);
}

#[test]
fn an_applied_event_is_removed_even_if_its_row_is_being_updated() {
    let site = QueueSite::direct(Server::Postgres, "lease = '1h'");
    let _relay = site.folder.relay(&[]);
    site.deliver("a1");
    let lease = site.dispatch("worker", &json!({}), 1).remove(0);
    site.sql(&format!("BEGIN; SELECT postbox.begin_lease('{lease}'); SELECT postbox.finish_lease('{lease}'); COMMIT"));

    // An operator corrects all queued events, and commits once the worker's call waits for that.
    let correct = "DO $$ BEGIN
          UPDATE postbox.queue SET topic = 'corrected';
          PERFORM pg_advisory_xact_lock(1);
          WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND transactionid = pg_current_xact_id()::xid) LOOP
            PERFORM pg_sleep(0.01);
          END LOOP;
        END $$";
    let has_updated = "SELECT count(*)
        FROM pg_locks l
        JOIN pg_database d ON d.oid = l.database
        WHERE d.datname = current_database() AND l.locktype = 'advisory' AND l.classid = 0 AND l.objid = 1";

    let leases = std::thread::scope(|scope| {
        scope.spawn(|| site.sql(correct));
        site.wait_for_sql(has_updated, "1");
        site.dispatch("worker", &json!({}), 1)
    });
    assert_eq!((leases.len(), site.number("SELECT count(*) FROM postbox.queue")), (0, 0));
}

/// Statements cannot see dead index entries, so this counts the entries that the server has read.
#[test]
fn only_heartbeats_read_the_dead_rows_of_an_open_transaction() {
    const DEAD_ROWS: u64 = 10_000;

    let site = QueueSite::direct(Server::Postgres, "");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (old, connection) = runtime.block_on(tokio_postgres::connect(&site.url, tokio_postgres::NoTls)).unwrap();
    runtime.spawn(connection);
    // While this transaction is open, PostgreSQL must keep the rows that are deleted below. `postbox check` names it.
    runtime.block_on(old.batch_execute("BEGIN; SELECT pg_current_xact_id()")).unwrap();
    let pid: i32 = runtime.block_on(old.query_one("SELECT pg_backend_pid()", &[])).unwrap().get(0);

    site.sql(&format!(
        "DO $$ BEGIN FOR n IN 1..{DEAD_ROWS} LOOP
           SET LOCAL synchronous_commit = off;
           INSERT INTO postbox.queue_lane (consumer, lane, head, due_at)
           VALUES ('billing', gen_random_uuid(), n, now() - interval '1 min');
           INSERT INTO postbox.queue_lease (id, consumer, lanes, firsts, lasts, expires_at, state, ended_at)
           VALUES (gen_random_uuid(), 'billing', '{{}}', '{{}}', '{{}}', now(), 'done', now() - interval '1 min');
           COMMIT;
         END LOOP; END $$"
    ));
    site.sql("DELETE FROM postbox.queue_lane; DELETE FROM postbox.queue_lease");
    assert!(site.folder.ok(&["check"]).stdout.contains(&format!("session {pid} ")));

    // Both calls share a transaction, so they see the same time. So only the first is due to record a heartbeat.
    let call_and_count = "SELECT postbox.queue_serve('billing', md5('')::uuid, 'worker', 1, '{}', 1, 1, false, false);
        INSERT INTO entries
        SELECT sum(pg_stat_get_xact_tuples_returned(oid))
        FROM pg_class
        WHERE relname LIKE 'queue_l%';";
    let rows = site.sql(&format!(
        "CREATE TABLE entries (n bigint); {call_and_count} {call_and_count} SELECT min(n), max(n) - min(n) FROM entries"
    ));
    let counts = Vec::from_iter(rows.last().unwrap().iter().map(|count| count.parse::<u64>().unwrap()));
    assert!(counts[0] >= 2 * DEAD_ROWS, "the heartbeat reads the dead rows: {counts:?}");
    assert_eq!(counts[1], 0, "the second call reads none: {counts:?}");
}
