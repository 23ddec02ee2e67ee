//! An action on a group of dead events changes exactly that group's events.

use super::{Client, encode};
use crate::support::harness::Running;
use crate::support::site::{Server, Site, on_both};
use crate::table::failures::webhook_keys;
use crate::webhook::serve;
use serde_json::{Value, json};

on_both! {
    a_star_in_an_error_is_text
    a_long_error_selects_its_group
    a_group_that_has_changed_is_refused
    a_group_keeps_its_identity
    a_growing_group_loses_only_the_counted_events
    a_streams_group_is_retried_without_its_aggregates_other_events
}

/// A site whose consumer `billing` has one dead event for each error. Event `n` has the aggregate id `n`.
fn with_dead_events(server: Server, errors: &[&str]) -> (Site, Running, Client) {
    let site = Site::new(server);
    site.write_config("[stream.main]\nsink = 'queue'\n[receive.billing]\nfrom = 'queue'\n");
    site.folder.ok(&["migrate"]);

    let relay = site.folder.leading_relay();
    for index in 0..errors.len() {
        site.folder.ok(&["publish", "order", &index.to_string(), "order.placed", "{}"]);
    }
    site.wait_for_sql("SELECT count(*) FROM postbox.queue", &errors.len().to_string());
    relay.stop();

    // `skipped` is the table's name for a dead event that has left its lane.
    site.sql("UPDATE postbox.queue SET state = 'skipped'; DELETE FROM postbox.queue_lane");
    for (index, error) in errors.iter().enumerate() {
        set_error(&site, index, error);
    }

    let dashboard = site.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);
    (site, dashboard, api)
}

fn set_error(site: &Site, index: usize, error: &str) {
    site.sql(&format!("UPDATE postbox.queue SET error = '{error}' WHERE aggregate_id = '{index}'"));
}

/// The query that selects the group whose title begins with this text.
fn group_query(api: &Client, title: &str) -> String {
    let found = api.get("dead-letters");
    let has_title = |group: &&Value| group["error"].as_str().unwrap().starts_with(title);
    let group = found["groups"].as_array().unwrap().iter().find(has_title).unwrap();

    format!("group={}", group["id"].as_str().unwrap())
}

fn discarded(site: &Site) -> Vec<String> {
    site.sql("SELECT aggregate_id FROM postbox.queue WHERE state = 'discarded' ORDER BY 1").concat()
}

fn a_star_in_an_error_is_text(server: Server) {
    let errors = ["unknown product *", "unknown product 7", "unknown product tea", "no * left", "no tea left"];
    let (site, _dashboard, api) = with_dead_events(server, &errors);

    let group = group_query(&api, "unknown product *");
    assert_eq!(api.get(&format!("events?{group}"))["events"].as_array().unwrap().len(), 1);
    assert_eq!(api.get(&format!("operations/discard?error_pattern={}", encode(errors[0])))["total"], 1);

    api.post(&format!("operations/discard?{group}"), &json!({ "expected": 9 }), 200);
    assert_eq!(discarded(&site), ["0"]);
    assert_eq!(api.get(&format!("events?{group}"))["events"], json!([]));

    site.folder.ok(&["events", "discard", "--error-pattern", errors[3], "--yes"]);
    assert_eq!(discarded(&site), ["0", "3"]);

    // A pattern that is the title of no group still matches any text.
    let listed = site.folder.json(&["events", "list", "--error-pattern", "unknown *", "--json"]);
    assert_eq!(listed.as_array().unwrap().len(), 2);
}

fn a_long_error_selects_its_group(server: Server) {
    let error = format!("long {}", "я".repeat(1_600));
    let (site, _dashboard, api) = with_dead_events(server, &[error.as_str(), "another error"]);

    let discard = format!("operations/discard?{}", group_query(&api, "long"));
    api.post(&discard, &json!({ "expected": 1 }), 200);
    assert_eq!(discarded(&site), ["0"]);

    let log = api.get("operations");
    let selection = log["operations"][0]["selection"].as_str().unwrap();
    assert!(selection.contains("--error-pattern \"long ") && selection.ends_with("...\""), "{selection}");
}

fn a_group_that_has_changed_is_refused(server: Server) {
    let (site, _dashboard, api) = with_dead_events(server, &["no rate", "no customer"]);
    let discard = format!("operations/discard?{}", group_query(&api, "no rate"));
    let preview = api.get(&discard);

    // The group still has one event, but not the one that was counted.
    set_error(&site, 0, "no customer");
    set_error(&site, 1, "no rate");

    api.post(&discard, &json!({ "expected": 1, "fingerprint": preview["fingerprint"] }), 409);
    assert_eq!(discarded(&site), [""; 0]);
}

fn a_group_keeps_its_identity(server: Server) {
    let (site, _dashboard, api) = with_dead_events(server, &["no order 17", "no order 18", "no order at all"]);
    let group = group_query(&api, "no order *");
    let count = || api.get(&format!("operations/retry?{group}"))["total"].take();
    assert_eq!(count(), 2);

    set_error(&site, 0, "no customer");
    assert_eq!(count(), 1);

    set_error(&site, 2, "no order 19");
    assert_eq!(count(), 2);
}

fn a_growing_group_loses_only_the_counted_events(server: Server) {
    let (site, _dashboard, api) = with_dead_events(server, &["no order 17", "no customer"]);
    let discard = format!("operations/discard?{}", group_query(&api, "no order"));
    let preview = api.get(&discard);

    set_error(&site, 1, "no order 18");
    api.post(&discard, &json!({ "expected": 1, "fingerprint": preview["fingerprint"] }), 200);
    assert_eq!(discarded(&site), ["0"]);
}

fn a_streams_group_is_retried_without_its_aggregates_other_events(server: Server) {
    let site = Site::outbox(server);
    site.write_config(&format!("[stream.main]\ndead = 'skip'\n{}", webhook_keys(&serve(|_, _| (413, "")))));

    let relay = site.folder.leading_relay();
    let first = site.publish("first");
    let second = site.publish("second");
    site.wait_for_status("dead", 2);
    relay.stop();

    let held = if server.is_mysql() { "table_held" } else { "held" };
    site.sql(&format!("UPDATE postbox.{held} SET error = 'a typo' WHERE event_id = '{second}'"));

    let dashboard = site.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);
    let retry = format!("operations/retry?{}", group_query(&api, "a typo"));
    assert_eq!(api.get(&retry)["total"], 1);
    assert_eq!(api.post(&retry, &json!({ "expected": 1 }), 200)["changed"], 1);

    assert_eq!(api.get("events?state=dead")["events"][0]["event_id"], *first);
}
