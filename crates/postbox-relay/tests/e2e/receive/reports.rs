//! Tests how the routines `dispatch_leases` and `fail_lease` handle what a worker reports: completed leases, running
//! leases and failures.

use super::protocol::Lease;
use super::{Protocol, Server, Shop};
use serde_json::{Value, json};

super::on_both! {
    a_completion_frees_its_aggregate_in_the_same_call
    only_a_lease_without_its_transaction_or_its_row_is_lost
    the_kind_and_the_code_decide_the_outcome
    is_dead_agrees_with_the_stored_state
    an_optimistic_lock_has_five_free_retries_in_each_attempt
    a_lasting_conflict_is_reported_but_uses_no_attempt
    a_failure_names_the_servers_timeout
}

/// A shop that has queued these events, and leases them with `dispatch`.
fn shop_with(server: Server, events: &str) -> Shop {
    let policy = "lease = '1h'\nretry = { base = '1ms', attempts_max = 2 }";
    let shop = Shop { protocol: Protocol::Dispatch, ..Shop::direct(server, policy) };

    let _relay = shop.folder.relay(&[]);
    shop.deliver(events);
    shop
}

impl Shop {
    /// Calls `dispatch_leases` for the worker with this name. Returns its new leases, and the routine's status object.
    fn report(&self, name: &str, held: &Value, report: &Value) -> (Vec<String>, Value) {
        let worker = postbox::to_event_id(name).unwrap();
        let arguments = format!("'billing', '{worker}', '{name}', 4, '{held}', 4, 1, '{report}'");
        let rows = self.sql(&format!("CALL postbox.dispatch_leases({arguments})"));
        let status = rows[0].last().unwrap().parse().unwrap();

        if self.server == Server::MySql {
            return (rows[1..].iter().map(|row| row[0].clone()).collect(), status);
        }

        let events: Vec<Value> = serde_json::from_str(&rows[0][0]).unwrap();
        (events.iter().map(|event| event["lease"].as_str().unwrap().into()).collect(), status)
    }

    /// Leases the next event, and calls `fail_lease`. Returns the routine's `outcome`, `note` and `is_dead`.
    fn fail_next(&self, kind: &str, code: &str) -> Vec<String> {
        self.sql(&fail_sql(&self.next(1), kind, code)).remove(0)
    }
}

fn fail_sql(lease: &Lease, kind: &str, code: &str) -> String {
    format!("CALL postbox.fail_lease('{}', '{kind}', '{code}', 0, 'a reason', 1e12)", lease.id)
}

fn a_completion_frees_its_aggregate_in_the_same_call(server: Server) {
    let shop = shop_with(server, "a1 a2 b1");
    let complete = |worker: &str, done: &[String]| {
        let (leases, status) = shop.report(worker, &json!({}), &json!({ "done": done, "until_empty": true }));
        assert_eq!(status["is_drained"], leases.is_empty());
        leases
    };

    let first = complete("worker", &[]);
    complete("stranger", &first);
    assert_eq!(shop.states(), "a1:pending a2:pending b1:pending");

    let second = complete("worker", &first);
    assert_eq!(shop.states(), "a2:pending");

    complete("worker", &[first, second].concat());
    assert_eq!(shop.states(), "");
}

fn only_a_lease_without_its_transaction_or_its_row_is_lost(server: Server) {
    let shop = shop_with(server, "a1 b1");
    let (leases, _) = shop.report("worker", &json!({}), &json!({}));
    let closed = uuid::Uuid::now_v7().to_string();

    let held = json!({ &leases[0]: 2_000, &leases[1]: 2_000 });
    let report = json!({ "with_transaction": [leases[0]], "without_transaction": [leases[1], closed] });
    let (_, status) = shop.report("worker", &held, &report);
    assert_eq!(status, json!({ "lost": [leases[0], closed], "is_drained": false, "lease_ms": 3_599_100 }));
}

fn the_kind_and_the_code_decide_the_outcome(server: Server) {
    let shop = shop_with(server, "a1 b1 c1 d1 e1 f1 g1 h1 i1 j1");

    for (kind, code, outcome) in [
        ("not_begun", "PB014", "deferred"),
        ("ended", "40001", "ended"),
        ("error", "PB014", "ended"),
        ("permanent", "40001", "deferred"),
        ("permanent", "23505", "dead"),
        ("later", "", "deferred"),
        ("unhandled", "", "unhandled"),
        ("external", "40001", "failed"),
        ("error", "ECONNRESET", "failed"),
    ] {
        assert_eq!(shop.fail_next(kind, code)[0], outcome, "{kind} {code}");
    }

    let error = shop.try_sql(&fail_sql(&shop.next(1), "done", "")).unwrap_err();
    assert!(error.contains("unknown"), "{error}");
}

fn is_dead_agrees_with_the_stored_state(server: Server) {
    let shop = shop_with(server, "a1 a2");

    // The second attempt is the last. The final case deletes `a1`, because its type is not listed.
    for (kind, attempt, batch, event_types, dies) in [
        ("error", 1, 1, "NULL", false),
        ("error", 2, 1, "NULL", true),
        ("error", 2, 2, "NULL", false),
        ("external", 2, 1, "NULL", true),
        ("permanent", 1, 1, "NULL", true),
        ("permanent", 2, 2, "NULL", false),
        ("ended", 1, 1, "NULL", true),
        ("ended", 1, 2, "NULL", true),
        ("later", 2, 1, "NULL", false),
        ("stale", 2, 1, "NULL", false),
        ("not_begun", 2, 1, "NULL", false),
        ("unhandled", 1, 1, "NULL", false),
        ("unhandled", 2, 1, "NULL", true),
        ("error", 2, 1, r#"'["a1"]'"#, true),
        ("unhandled", 2, 1, r#"'["a1"]'"#, false),
        ("unhandled", 2, 1, r#"'["a2"]'"#, false),
    ] {
        shop.sql(&format!(
            "UPDATE postbox.queue_consumer SET dead_blocks = true, event_types = {event_types};
             UPDATE postbox.queue SET state = 'new', attempts = {attempt} - 1, retry_at = NULL, last_outcome = NULL;
             UPDATE postbox.queue_lane SET due_at = '2000-01-01'"
        ));

        let result = shop.sql(&fail_sql(&shop.next(batch), kind, "")).remove(0);
        let is_dead = matches!(result[2].as_str(), "t" | "1");

        // A new worker's first call sweeps, and this one leases nothing.
        let worker = uuid::Uuid::now_v7();
        shop.sql(&format!("CALL postbox.dispatch('billing', '{worker}', 'test', 1, '{{}}', 0, 1)"));

        let case = format!("{kind} in attempt {attempt}, with {batch} events and the types {event_types}");
        assert!(shop.sql("SELECT 1 FROM postbox.queue_lease").is_empty(), "{case}");
        assert_eq!(is_dead, dies, "{case}");
        assert_eq!(shop.states().contains("a1:dead"), dies, "{case}");
    }
}

fn an_optimistic_lock_has_five_free_retries_in_each_attempt(server: Server) {
    let shop = shop_with(server, "a1");

    let mut failed = Vec::new();
    for delivery in 1..=12 {
        if shop.fail_next("stale", "")[0] == "failed" {
            failed.push(delivery);
        }
    }

    assert_eq!(failed, [6, 12]);
    assert_eq!([shop.take(1).events, shop.states()], ["", "a1:dead"]);
}

fn a_lasting_conflict_is_reported_but_uses_no_attempt(server: Server) {
    let shop = shop_with(server, "a1");
    shop.sql("UPDATE postbox.queue SET conflicts = 49");

    assert_eq!(shop.fail_next("error", "40001")[..2], ["deferred", "the event has had 50 conflicts"]);
    assert_eq!(shop.apply(1), "a1");
    assert_eq!(shop.status()["failures"], 0);
}

fn a_failure_names_the_servers_timeout(server: Server) {
    let shop = shop_with(server, "a1");
    assert!(!shop.fail_next("error", "").concat().contains("timeout"));

    let lease = shop.next(1);
    shop.sql("UPDATE postbox.queue_lease SET taken_at = taken_at - INTERVAL '1' DAY");
    shop.sql(&fail_sql(&lease, "error", "25P03"));
    shop.take(1);

    let setting = if server == Server::Postgres { "idle_in_transaction_session_timeout" } else { "wait_timeout" };
    let error = shop.sql("SELECT error FROM postbox.queue").concat().concat();
    assert!(error.starts_with("a reason; ") && error.contains(setting), "{error}");
}
