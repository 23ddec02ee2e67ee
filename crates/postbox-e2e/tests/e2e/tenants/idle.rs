//! Tests that timers, retries and retention still work for an idle tenant, to which the relay keeps no connection.
//!
//! The relay probes such a tenant with a read-only check, and starts its streams for a turn when something is due.
//!
//! `publish("a", 1)` writes the payload 1 for the tenant `a`. `delivered(relay, n)` waits for n messages, and returns all
//! so far as `TENANT:PAYLOAD`. Held events are those that the relay's cursor has passed but not published, such as delayed
//! ones.

use super::{Layout, Platform, delivered};
use crate::support::harness::until;
use crate::support::site::Site;
use crate::webhook::serve;
use postbox_testkit::services::{PgVersion, Postgres};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

on_both_servers! {
    a_delayed_event_wakes_its_tenant
    a_schedule_wakes_its_tenant
    a_retry_wakes_its_tenant
    a_discard_releases_the_events_behind_it
    a_resumed_stream_continues
    a_turn_that_publishes_clears_the_crash_history
    retention_runs_without_events
    a_busy_tenant_leaves_retention_to_the_idle_ones
    stored_responses_expire_without_events
}

impl Platform {
    /// Waits until no relay has the tenant's lease, and the field `count` of its status has this value.
    fn wait_until_idle(&self, tenant: &str, count: &str, value: u64) {
        until(&format!("{tenant} is idle, and {count} is {value}"), || {
            let status = self.folder.json(&["status", "--tenant", tenant, "--json"]);
            status[0][count] == value && status[0]["owner"].is_null()
        });
    }

    /// Waits for twenty more probes of `a`, and returns how many of them were full ones, which read its cursor. Each
    /// probe opens a session. After a full probe has found nothing, most probes only check that the outbox's sequence
    /// and lease are unchanged.
    fn full_probes_of_twenty(&self) -> u32 {
        let sessions = format!("SELECT sessions FROM pg_stat_database WHERE datname = '{}'", self.database("a"));
        let probes = || self.sql(&sessions).parse::<u32>().unwrap();
        let scans = "SELECT idx_scan FROM pg_stat_user_tables WHERE relname = 'cursor'";
        let full_probes = || self.sql_of("a", scans).parse::<u32>().unwrap();

        let full_probes_before = full_probes();
        let probes_before = probes();
        until("the tenant was probed twenty more times", || probes() > probes_before + 20);
        full_probes() - full_probes_before
    }

    /// Makes the held events of `a` due, and changes nothing else that would wake a relay.
    fn make_due(&self) {
        match self.layout {
            // On MySQL, the time is a number, and 1 is long past.
            Layout::MySql => self.sql_of("a", "UPDATE SCHEMA.table_held SET due_at = 1"),
            _ => self.sql_of("a", "UPDATE SCHEMA.held SET due_at = now()"),
        };
    }
}

fn a_schedule_wakes_its_tenant(platform: &Platform) {
    platform.add(&["a"]);
    let relay = platform.folder.relay(&[]);

    let add = ["schedules", "add", "job", "--cron", "@yearly", "--type", "due", "--payload", "1", "--tenant", "a"];
    platform.folder.ok(&add);
    until("a turn has computed its time", || platform.sql_of("a", "SELECT count(next_at) FROM SCHEMA.schedule") == "1");
    platform.wait_until_idle("a", "pending", 0);

    platform.sql_of("a", "UPDATE SCHEMA.schedule SET next_at = '2020-01-01'");
    assert_eq!(delivered(&relay, 1), "a:1");
    relay.stop();
}

fn a_delayed_event_wakes_its_tenant(platform: &Platform) {
    platform.add(&["a"]);
    let columns = "aggregate_type, aggregate_id, event_type, payload, available_at";
    platform
        .sql_of("a", &format!("INSERT INTO SCHEMA.outbox ({columns}) VALUES ('order', '1', 'due', '1', '2100-01-01')"));

    let relay = platform.folder.relay(&[]);
    platform.wait_until_idle("a", "delayed", 1);

    platform.sql_of("a", "UPDATE SCHEMA.outbox SET available_at = '2000-01-01'");
    platform.make_due();

    assert_eq!(delivered(&relay, 1), "a:1");
    relay.stop();
}

fn a_retry_wakes_its_tenant(platform: &Platform) {
    let is_fixed = Arc::new(AtomicBool::new(false));
    let received = Arc::new(Mutex::new(Vec::new()));
    let answer = {
        let is_fixed = is_fixed.clone();
        let received = received.clone();
        move |_, body: String| {
            if body == "1" && !is_fixed.load(SeqCst) {
                return (422, "");
            }
            received.lock().unwrap().push(body);
            (204, "")
        }
    };

    let webhook = format!("webhook = {{ url = '{}', allow_private = true, sign = false }}", serve(answer));
    platform.configure("", &format!("[stream.main]\nsink = 'webhook'\n{webhook}"));
    platform.add(&["a"]);
    let relay = platform.folder.relay(&[]);

    platform.publish("a", 1);
    platform.publish("a", 2);
    // The webhook refuses event 1, which will be retried. Event 2 waits behind it.
    platform.wait_until_idle("a", "waiting", 1);

    is_fixed.store(true, SeqCst);

    until("both events arrive in order", || *received.lock().unwrap() == ["1", "2"]);
    relay.stop();
}

fn a_discard_releases_the_events_behind_it(platform: &Platform) {
    let routes = "routes = [{ event_type = 'placed', topic = 'orders' }]";
    platform.configure("", &format!("[stream.main]\nsink = 'stdout'\ndead = 'block'\n{routes}"));
    platform.add(&["a"]);
    let columns = "aggregate_type, aggregate_id, event_type";
    platform.sql_of("a", &format!("INSERT INTO SCHEMA.outbox ({columns}) VALUES ('order', '42', 'unroutable')"));
    platform.publish("a", 2);

    let relay = platform.folder.relay(&[]);
    platform.wait_until_idle("a", "waiting", 1);

    platform.folder.ok(&["events", "discard", "--state", "dead", "--tenant", "a", "--yes"]);

    assert_eq!(delivered(&relay, 1), "a:2");
    relay.stop();
}

fn a_resumed_stream_continues(platform: &Platform) {
    platform.add(&["a", "b"]);
    let relay = platform.folder.relay(&[]);
    platform.wait_until_idle("a", "pending", 0);

    platform.folder.ok(&["pause", "--tenant", "a"]);
    platform.publish("a", 1);
    platform.publish("b", 1);
    assert_eq!(delivered(&relay, 1), "b:1");
    platform.wait_until_idle("b", "pending", 0);
    platform.wait_until_idle("a", "pending", 1);

    platform.folder.ok(&["resume", "--tenant", "a"]);
    assert_eq!(delivered(&relay, 2), "a:1 b:1");
    relay.stop();
}

/// The lease counts consecutive crashes, after which a relay sends one event at a time to find the event that causes them.
/// A turn is too short for that count to expire. Unless it is cleared, the tenant sends one event at a time forever.
fn a_turn_that_publishes_clears_the_crash_history(platform: &Platform) {
    let lease = if platform.layout == Layout::MySql { "SCHEMA.table_lease" } else { "SCHEMA.lease" };
    platform.add(&["a"]);
    let relay = platform.folder.relay(&[]);
    platform.wait_until_idle("a", "pending", 0);
    platform.sql_of("a", &format!("UPDATE {lease} SET crashes = 3"));

    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 1), "a:1");
    platform.wait_until_idle("a", "pending", 0);

    assert_eq!(platform.sql_of("a", &format!("SELECT crashes FROM {lease}")), "0");
    relay.stop();
}

fn retention_runs_without_events(platform: &Platform) {
    platform.configure("", "[source]\nretention = '4s'");
    platform.add(&["a"]);
    let relay = platform.folder.relay(&[]);

    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 1), "a:1");

    until("the event has expired", || platform.sql_of("a", "SELECT count(*) FROM SCHEMA.outbox") == "0");
    relay.stop();
}

/// Only one tenant of a server at a time has the permit for retention. A turn that never ends must not keep that permit.
fn a_busy_tenant_leaves_retention_to_the_idle_ones(platform: &Platform) {
    // The webhook never answers, so the busy tenant's first turn never ends.
    let (arrived, arrival) = std::sync::mpsc::channel();
    let url = serve(move |_, _: String| {
        let _ = arrived.send(());
        loop {
            std::thread::park();
        }
    });

    // `idle` stays out of the listing until `busy` has begun its turn. It needs a published event that is still in the
    // outbox, so that event is sent under a long retention.
    platform.configure("", "[source]\nretention = '4s'");
    platform.add(&["busy"]);
    platform.create("idle");
    platform.folder.ok(&["migrate", "--tenant", "idle"]);
    platform.publish("idle", 1);
    platform.configure("", "[source]\nretention = '1h'");
    platform.folder.ok(&["relay", "--once", "--tenant", "idle"]);
    assert_eq!(platform.sql_of("idle", "SELECT count(*) FROM SCHEMA.outbox"), "1");

    let webhook = format!("webhook = {{ url = '{url}', allow_private = true, sign = false, timeout = '9m' }}");
    let stream = format!("[relay]\nsend_timeout = '10m'\n[stream.main]\nsink = 'webhook'\n{webhook}");
    platform.configure("", &format!("[source]\nretention = '4s'\n{stream}"));
    platform.publish("busy", 1);
    let _relay = platform.folder.relay(&[]);
    arrival.recv_timeout(crate::support::harness::DEADLINE).unwrap();

    platform.list("idle");

    until("the event has expired", || platform.sql_of("idle", "SELECT count(*) FROM SCHEMA.outbox") == "0");
    // Epoch 1 shows that the busy tenant is still in its first turn.
    let lease = if platform.layout == Layout::MySql { "table_lease" } else { "lease" };
    assert_eq!(platform.sql_of("busy", &format!("SELECT epoch FROM SCHEMA.{lease} WHERE owner IS NOT NULL")), "1");
}

fn stored_responses_expire_without_events(platform: &Platform) {
    platform.add(&["a"]);
    platform.folder.ok(&["migrate", "requests"]);
    // This receipt dates from 2020, so it has expired long ago.
    platform.sql_of("a", "INSERT INTO SCHEMA.request VALUES ('a', 'b', 'c', 'hash', '{}', '2020-01-01')");
    assert!(platform.folder.ok(&["check"]).stdout.contains("expiry is overdue"));

    let relay = platform.folder.relay(&[]);

    until("the response has expired", || platform.sql_of("a", "SELECT count(*) FROM SCHEMA.request") == "0");
    relay.stop();
}

/// Retention needs a cursor that is newer than all transactions that overlapped the event's, in any database of the server.
/// Here such a transaction outlasts the turn, so the cursor must advance later without a new event.
#[test]
fn retention_does_not_wait_for_the_next_event() {
    let platform = Platform::new(Layout::Databases);
    platform.configure("", "[source]\nretention = '16s'");
    platform.add(&["a"]);

    let main = platform.site.database.clone();
    let long_transaction = std::thread::spawn(move || {
        let server = Postgres::shared(PgVersion::installed());
        drop(server.execute(&main, "SELECT pg_current_xact_id(), pg_sleep(600)"));
    });
    let sleeper = "FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND backend_xid IS NOT NULL";
    until("the transaction runs", || platform.sql(&format!("SELECT count(*) {sleeper}")) == "1");

    let relay = platform.folder.relay(&[]);
    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 1), "a:1");
    platform.wait_until_idle("a", "pending", 0);

    platform.sql(&format!("SELECT pg_terminate_backend(pid) {sleeper}"));
    long_transaction.join().unwrap();

    until("the event has expired", || platform.sql_of("a", "SELECT count(*) FROM SCHEMA.outbox") == "0");
    relay.stop();
}

#[test]
fn an_idle_tenant_has_no_connection_and_takes_no_turn() {
    let platform = Platform::new(Layout::Databases);
    platform.add(&["a"]);
    let relay = platform.folder.relay(&[]);
    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 1), "a:1");
    platform.wait_until_idle("a", "pending", 0);

    // Each turn takes the lease, which raises its epoch.
    let turns = || platform.sql_of("a", "SELECT epoch FROM SCHEMA.lease");
    let turns_before = turns();
    assert!(platform.full_probes_of_twenty() < 10);

    assert_eq!(platform.connections(), 0);
    assert_eq!(turns(), turns_before);
    relay.stop();
}

#[test]
fn a_copy_with_another_databases_cursor_is_reported() {
    let platform = Platform::new(Layout::Databases);
    platform.add(&["a"]);
    platform.publish("a", 1);
    platform.folder.ok(&["relay", "--once"]);
    platform.sql(&format!("CREATE DATABASE {} TEMPLATE {}", platform.database("copy"), platform.database("a")));
    platform.list("copy");
    platform.publish("copy", 2);

    let relay = platform.folder.relay(&[]);
    assert!(relay.stderr.wait_for("tenant=copy").contains("postbox rebase"));
    let status = platform.folder.json(&["status", "--json"]);
    assert_eq!([&status[0]["tenant"], &status[0]["tenant_state"]], ["copy", "failing"]);

    platform.folder.ok(&["rebase", "--tenant", "copy", "--yes"]);
    assert_eq!(delivered(&relay, 1), "copy:2");
    relay.stop();
}

#[test]
fn a_tenant_whose_probe_is_too_slow_still_delivers() {
    let platform = Platform::new(Layout::Databases);
    platform.configure("", "[source]\ntype = 'table'\ntable = { name = 'event', filter = 'is_wanted()' }");
    platform.create("a");
    // The filter recognizes a probe by its statement timeout of two seconds, and is slow only then.
    platform.sql_of(
        "a",
        "CREATE TABLE event (
           id int PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload text,
           published_at timestamptz
         );
         CREATE FUNCTION is_wanted() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
           PERFORM pg_sleep(10) WHERE current_setting('statement_timeout') = '2s';
           RETURN true;
         END $$;
         INSERT INTO event VALUES (1, 'order', '42', 'placed', '1', NULL)",
    );
    platform.list("a");
    platform.folder.ok(&["migrate"]);

    let relay = platform.folder.relay(&[]);

    assert_eq!(delivered(&relay, 1), "a:1");
    relay.stderr.wait_for("too slow for a probe");
    relay.stop();
}

/// The cursor has passed the transaction's id, and only lists it as running.
#[test]
fn an_event_of_a_long_transaction_wakes_its_tenant() {
    let platform = Platform::new(Layout::Databases);
    platform.add(&["a"]);

    // The writer keeps its transaction open until the table `go` exists.
    let database = platform.database("a");
    let writer = std::thread::spawn(move || {
        let write = "SELECT postbox.publish('order', '1', 'placed', '2');
            DO $$ BEGIN
              WHILE NOT EXISTS (SELECT FROM pg_tables WHERE tablename = 'go') LOOP PERFORM pg_sleep(0.05); END LOOP;
            END $$";
        Site::existing(&database).sql(write)
    });
    let is_open = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND backend_xid IS NOT NULL";
    until("the transaction has its event", || platform.sql(is_open) == "1");

    platform.publish("a", 1);
    let relay = platform.folder.relay(&[]);
    assert_eq!(delivered(&relay, 1), "a:1");
    platform.wait_until_idle("a", "pending", 0);

    // The open transaction has already drawn its id, so its commit will not move the outbox's sequence. The probes must
    // therefore remain full ones.
    assert!(platform.full_probes_of_twenty() > 10);

    platform.sql_of("a", "CREATE TABLE go ()");
    writer.join().unwrap();
    assert_eq!(delivered(&relay, 2), "a:1 a:2");
    relay.stop();
}
