//! The API on other databases than PostgreSQL and SQLite. The tests of MongoDB, DynamoDB, the WAL source and a consumer
//! behind a broker are beside their fixtures, and call the scenarios in this file.

use super::Client;
use crate::commands::on_call::Receiver;
use crate::support::harness::{Folder, until};
use crate::support::site::{Server, Site};
use serde_json::{Value, json};

/// Repairs a dead event of the stream `main`, which sends to `receiver`. `publish` writes an event with this payload.
/// The relay needs a short lease, because it notices a retry only at a renewal.
pub(crate) fn repair_stream(folder: &Folder, receiver: &Receiver, publish: impl FnOnce(&str)) {
    let _relay = folder.leading_relay();
    publish("13");
    until("the event is dead", || folder.status()["dead"] == 1);

    receiver.fix();
    retry_during_a_pause(folder, "main");
    until("the event arrives", || receiver.accepted().iter().any(|body| body == "13"));
}

/// Lists the only dead event of a stream or consumer, pauses that, retries the event's group, and resumes.
pub(crate) fn retry_during_a_pause(folder: &Folder, name: &str) {
    let dashboard = folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);

    let groups = api.get("dead-letters")["groups"].take();
    let selection = format!("stream={name}&state=dead&group={}", groups[0]["id"].as_str().unwrap());
    let events = api.get(&format!("events?{selection}"))["events"].take();
    assert_eq!(events.as_array().unwrap().len(), 1, "{events}");

    let id = events[0]["event_id"].as_str().unwrap();
    assert_eq!(api.get(&format!("events/{id}"))["event_id"], id);

    api.post(&format!("streams/{name}/pause"), &json!({ "operator": "ada", "reason": "a fix" }), 200);
    until("the overview shows the pause", || shows_pause(&api.get("overview")));

    let retry = format!("operations/retry?{selection}");
    let confirmed = json!({ "expected": 1, "fingerprint": api.get(&retry)["fingerprint"] });
    assert_eq!(api.post(&retry, &confirmed, 200)["changed"], 1);

    api.post(&format!("streams/{name}/resume"), &json!({}), 200);
    until("the overview shows no pause", || !shows_pause(&api.get("overview")));
}

fn shows_pause(overview: &Value) -> bool {
    let problems = overview["problems"].as_array().unwrap();
    problems.iter().any(|problem| problem["message"] == "Paused by ada (dashboard): a fix")
}

#[test]
fn the_dashboard_repairs_an_event_on_mysql() {
    let site = Site::migrated(Server::MySql).with_short_lease();
    let receiver = Receiver::start();
    site.write_config(&format!("[stream.main]\n{}", receiver.stream_keys()));

    repair_stream(&site.folder, &receiver, |payload| {
        site.folder.ok(&["publish", "order", "1", "order.placed", payload]);
    });
}
