//! Tests that commands, metrics and notifications cover all tenants, and name those with the worst problems.
//!
//! Each tenant has an outbox in its own database or schema. `add` creates and migrates tenants, and lists them in the table
//! from which the relay learns their names. `create` and `list` each do only that step.
//!
//! The exit code is 1 if a command fails, 2 for invalid usage, and 3 if the command ran but found a problem.

use super::{Layout, Platform};
use crate::monitoring::{address, metrics, reasons};
use crate::support::harness::until;
use crate::webhook::serve;
use std::sync::{Arc, Mutex};

on_both_servers! {
    migrate_continues_past_a_failure
    status_and_check_show_the_worst_first
    a_change_needs_a_tenant_or_all
}

/// No route matches the events that the tests write, so each of them becomes dead.
const UNROUTABLE: &str = "[stream.main]\nsink = 'stdout'\nroutes = [{ event_type = 'other', topic = 'other' }]";

fn migrate_continues_past_a_failure(platform: &Platform) {
    // Tenant `b` is listed but never created, so its migration fails between the other two.
    platform.create("a");
    platform.create("c");
    for tenant in ["a", "b", "c"] {
        platform.list(tenant);
    }

    let migrated = platform.folder.run(&["migrate"]);

    migrated.failed_with(
        1,
        &["tenant a (1 of 3)", "postbox: tenant b: ", "tenant c (3 of 3)", "failed for 1 of 3 tenants: b"],
    );
    // The query would fail if `c` had no outbox. `SCHEMA` stands for the tenant's schema.
    assert_eq!(platform.sql_of("c", "SELECT count(*) FROM SCHEMA.outbox"), "0");

    platform.folder.run(&["migrate", "--print"]).failed_with(2, &["--tenant"]);
    assert!(platform.folder.ok(&["migrate", "--print", "--tenant", "a"]).stdout.contains("CREATE TABLE"));
}

fn status_and_check_show_the_worst_first(platform: &Platform) {
    platform.configure("", UNROUTABLE);
    platform.add(&["a", "dead"]);
    platform.publish("dead", 1);
    assert!(platform.folder.ok(&["status"]).stdout.contains("dead: main: events wait for its first relay"));

    platform.folder.run(&["relay", "--once"]).failed_with(3, &["failed for 1 of 2 tenants: dead"]);
    assert!(platform.folder.ok(&["check"]).stdout.contains("ok    tenants: 2 of 2 pass"));
    platform.list("missing");

    let status = platform.folder.run(&["status"]);
    status.failed_with(1, &["the status of 1 of 3 tenants is unknown"]);
    let lines = Vec::from_iter(status.stdout.lines());
    // The tenant without an outbox is failing, whereas a dead event is only a warning.
    assert_eq!(lines[0], "tenants: 3 (1 failing, 1 warning, 1 ok); events: 0 pending, 0 retry, 1 dead");
    let tenants = Vec::from_iter(lines[3..6].iter().filter_map(|line| line.split(' ').next()));
    assert_eq!(tenants, ["missing", "dead", "a"]);

    let objects: serde_json::Value = platform.folder.run(&["status", "--json"]).stdout.parse().unwrap();
    assert!(objects[0]["tenant"] == "missing" && objects[0]["error"].is_string(), "{objects}");
    assert!(objects[1]["tenant"] == "dead" && objects[1]["dead"] == 1, "{objects}");

    let check = platform.folder.run(&["check"]);
    assert_eq!(check.code, Some(3), "{check:?}");
    assert!(check.stdout.starts_with("FAIL  tenant missing: "), "{}", check.stdout);
    assert!(check.stdout.contains("FAIL  tenants: 2 of 3 pass"), "{}", check.stdout);
}

fn a_change_needs_a_tenant_or_all(platform: &Platform) {
    platform.configure("", UNROUTABLE);
    platform.add(&["a", "b", "c"]);
    platform.publish("a", 1);
    platform.publish("b", 1);
    platform.folder.run(&["relay", "--once"]).failed_with(3, &[]);
    let dead = |tenant| platform.folder.json(&["status", "--tenant", tenant, "--json"])[0]["dead"].take();

    for command in
        ["events discard --state dead --yes", "events erase --aggregate order/42 --yes", "pause", "retire main --yes"]
    {
        platform.folder.shell(&format!("postbox {command}")).failed_with(2, &["--tenant NAME, or --all-tenants"]);
    }
    assert_eq!([dead("a"), dead("b")], [1, 1]);

    platform.folder.ok(&["events", "discard", "--state", "dead", "--yes", "--tenant", "a"]);
    assert_eq!([dead("a"), dead("b")], [0, 1]);

    platform.folder.ok(&["events", "discard", "--state", "dead", "--yes", "--all-tenants"]);
    assert_eq!(dead("b"), 0);
}

#[test]
fn metrics_name_only_the_worst_tenants() {
    let platform = Platform::new(Layout::Schemas);
    platform.configure("", UNROUTABLE);
    // A metric names at most ten tenants, so twelve exceed the limit. The quote must be escaped in a label.
    let names = Vec::from_iter((0..12).map(|number| format!("t\"{number}")));
    for name in &names {
        platform.list(name);
    }
    platform.folder.ok(&["migrate"]);

    for name in &names {
        platform.publish(name, 1);
    }
    // A second dead event makes the last tenant the worst.
    platform.publish(&names[11], 1);
    platform.list("unmigrated");

    let relay = platform.folder.relay(&[]);
    let address = address(&relay);
    let value = |series: &str| metrics(&address).get(series).copied();
    until("all deaths are counted", || value("postbox_dead_events{stream=\"main\",shard=\"0\"}") == Some(13.0));
    until("the broken tenant shows", || value("postbox_failing_tenants{tenant=\"unmigrated\"}") == Some(1.0));

    assert_eq!(value("postbox_event_deaths_total{stream=\"main\",shard=\"0\",sink=\"stdout\"}"), Some(13.0));
    assert_eq!(value("postbox_tenant_dead_events{tenant=\"t\\\"11\"}"), Some(2.0));
    assert_eq!(metrics(&address).keys().filter(|series| series.starts_with("postbox_tenant_dead_events")).count(), 10);
    assert_eq!(reasons(&address), [] as [serde_json::Value; 0], "one broken tenant does not make the relay unready");
    relay.stop();
}

#[test]
fn a_relay_without_a_listing_is_not_ready() {
    let platform = Platform::new(Layout::Schemas);
    platform.sql("ALTER TABLE tenant RENAME TO hidden");
    let relay = platform.folder.relay(&[]);
    let address = address(&relay);

    until("readiness names the query", || reasons(&address)[0]["what"].as_str().unwrap().contains("tenants.query"));

    platform.sql("ALTER TABLE hidden RENAME TO tenant");
    until("the relay is ready, even without a tenant", || reasons(&address).is_empty());
    relay.stop();
}

#[test]
fn one_notification_covers_all_tenants() {
    let notices = Arc::new(Mutex::new(Vec::new()));
    let received = notices.clone();
    let url = serve(move |_, body| {
        received.lock().unwrap().push(body);
        (200, "")
    });

    let platform = Platform::new(Layout::Schemas);
    platform.configure("", &format!("{UNROUTABLE}\n[notify]\nslack_webhook = '{url}'"));
    platform.add(&["a", "b"]);
    for tenant in ["a", "b", "b"] {
        platform.publish(tenant, 1);
    }
    platform.list("unmigrated");
    let relay = platform.folder.relay(&[]);

    let has = |text: &str| notices.lock().unwrap().iter().any(|notice: &String| notice.contains(text));
    until("the dead events are reported", || has("dead events in stream main: 3. Worst tenant: `b`"));
    until("the broken tenant is reported", || has("cannot serve: 1. Worst tenant: `unmigrated`"));
    relay.stop();
}

#[test]
fn a_tenants_failing_retention_shows_in_the_metrics() {
    let platform = Platform::new(Layout::Schemas);
    // Retention archives an event before it removes it, so a file in place of the archive's folder makes it fail.
    platform.configure("", "[source]\nretention = '1s'\narchive = 'archive'");
    std::fs::write(platform.folder.file("archive"), "not a folder").unwrap();
    platform.add(&["a"]);
    platform.publish("a", 1);

    let relay = platform.folder.relay(&[]);
    let address = address(&relay);
    let failing = || metrics(&address)["postbox_retention_failing_shards{stream=\"main\",shard=\"0\",sink=\"stdout\"}"];
    until("the failure shows", || failing() == 1.0);
    relay.stderr.wait_for("retention has failed; delivery continues tenant=a");

    std::fs::remove_file(platform.folder.file("archive")).unwrap();
    std::fs::create_dir(platform.folder.file("archive")).unwrap();
    until("retention has recovered", || failing() == 0.0);
    until("the archive has the event", || std::fs::read_dir(platform.folder.file("archive/a")).unwrap().count() > 0);
    relay.stop();
}
