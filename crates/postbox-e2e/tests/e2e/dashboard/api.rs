//! Each route of the API. `Client` checks every response against the OpenAPI document.
//!
//! The last argument of `call` and `post` is the status to assert. An operation is refused if more than `expected` events
//! match. `Receiver` is a webhook that rejects a payload with `13` in it twice, after which the event is dead (permanently
//! failed). `QUOTED` is private text in its error responses, which must not leak. `on_both_databases!` runs each function as
//! a test on PostgreSQL and on SQLite.

use super::{Client, encode};
use crate::commands::on_call::{QUOTED, Receiver};
use crate::support::harness::{Folder, until};
use crate::support::site::{Server, Site, on_both_databases};
use serde_json::{Value, json};

on_both_databases! {
    // The relay notices each operation at its next renewal.
    an_operator_repairs_events_without_the_command_line.with_short_lease()
}

fn problems(overview: &Value) -> Vec<&str> {
    overview["problems"].as_array().unwrap().iter().map(|problem| problem["code"].as_str().unwrap()).collect()
}

fn an_operator_repairs_events_without_the_command_line(outbox: &Site) {
    let folder = &outbox.folder;
    let receiver = Receiver::start();
    outbox.write_config(&format!("[stream.main]\n{}", receiver.stream_keys()));
    let dashboard = folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);
    assert_eq!(api.get("session")["can_change"], true);
    assert_eq!(problems(&api.get("overview")), ["unstarted"]);

    let publish = |id: &str, payload: &str| {
        let header = format!("correlation_id=c {id}");
        folder.ok(&["publish", "order", id, "order.placed", payload, "--header", &header]).stdout
    };
    let relay = folder.leading_relay();
    let first = publish("1", "\"13 private\"");
    publish("2", "13");
    publish("3", "3");
    until("two events are dead", || api.get("overview")["streams"][0]["shards"][0]["dead"] == 2);
    until("the dead events are the only problem", || problems(&api.get("overview")) == ["dead"]);

    let points = api.get("series")["points"].as_array().unwrap().clone();
    let measures = Vec::from_iter(points.iter().map(|point| &point["streams"]["main"]));
    assert!(measures.iter().any(|m| m["rate"].as_f64() > Some(0.0) && m["latency_s"].is_number()), "{measures:?}");
    assert_eq!(api.get(&format!("series?after={}", i64::MAX))["points"], json!([]));

    let found = api.get("events?header=correlation_id%3Dc+1&state=dead,retry&since=1h");
    assert_eq!(found["events"][0]["event_id"], first.trim());
    assert_eq!(found["events"][1], Value::Null);
    assert_eq!(api.get("events?limit=2")["has_more"], true);

    let event = api.get(&format!("events/{}", first.trim()));
    assert_eq!(event["payload_hidden"], true);
    assert_eq!(event["failures"].as_array().unwrap().len(), 2);

    let group = api.get("dead-letters")["groups"][0].take();
    assert_eq!(group["count"], 2);
    let everything = format!("{found}{event}{group}{}", api.get("overview"));
    assert!(!everything.contains(QUOTED) && !everything.contains("private"), "{everything}");

    // A GET of an operation only previews it.
    let error = encode(group["error"].as_str().unwrap());
    let retry = format!("operations/retry?error_pattern={error}&aggregate=order/1");
    assert_eq!(api.get(&format!("operations/discard?error_pattern={error}"))["total"], 2);

    // These are refused because two events match, because a discard needs a filter, and because `expected` is missing.
    api.post("operations/discard?state=dead", &json!({ "expected": 1 }), 409);
    api.post("operations/discard", &json!({ "expected": 2 }), 400);
    api.post(&retry, &json!({}), 400);

    assert_eq!(api.post("streams/main/pause", &json!({ "operator": "ada" }), 200)["paused"], true);
    assert!(problems(&api.get("overview")).contains(&"paused"));
    // The stream's name is misspelled on purpose.
    api.post("streams/mian/pause", &json!({}), 422);

    receiver.fix();
    assert_eq!(api.post(&retry, &json!({ "expected": 1, "reason": "fixed" }), 200)["changed"], 1);
    api.post("streams/main/resume", &json!({}), 200);
    api.post("operations/discard?aggregate=order/2", &json!({ "expected": 1 }), 200);
    api.post("operations/replay?aggregate=order/3&rate=10", &json!({ "expected": 1 }), 200);
    // The webhook accepts order 3, the retry of order 1, and the replay of order 3.
    until("the retry and the replay arrive", || receiver.accepted().len() >= 3);

    let log = api.get("operations")["operations"].take();
    assert_eq!([0, 1, 2, 3, 4].map(|n| log[n]["verb"].clone()), ["replay", "discard", "resume", "retry", "pause"]);
    assert_eq!(log[3]["why"], "fixed");
    assert_eq!(log[4]["who"], "ada (dashboard)");

    until("the stream is healthy", || api.get("overview")["health"] == "ok");
    relay.stop();
    until("the stream has no relay", || problems(&api.get("overview")) == ["unowned"]);
    dashboard.stop();
}

#[test]
fn a_request_that_is_not_understood_is_refused() {
    let outbox = Site::outbox(Server::Sqlite);
    let dashboard = outbox.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);

    // In order: an unknown parameter, an empty value, a repeated parameter, an unknown state, a time without a zone,
    // a header without a value, a NUL, an id that is no UUID, and a limit above 500.
    for query in [
        "aggregat=order",
        "type=",
        "type=a&type=b",
        "state=gone",
        "since=2026-12-17",
        "header=a",
        "type=%00",
        "id=1",
        "limit=501",
    ] {
        api.call("GET", &format!("events?{query}"), "", 400);
        api.post(&format!("operations/retry?{query}"), &json!({ "expected": 9 }), 400);
    }

    api.call("GET", &format!("events/{}", uuid::Uuid::nil()), "", 404);
    api.call("GET", "operations/delete", "", 404);
    api.call("POST", "streams/main/pause", "{", 400);
    // The log shows the reason as `why`, but a request must call it `reason`.
    api.post("streams/main/pause", &json!({ "why": "a typo" }), 400);
    assert_eq!(api.send("DELETE /api/v1/events", &[], "").status, 405);
}

#[test]
fn a_missing_outbox_is_explained() {
    let folder = Site::new(Server::Postgres).folder;
    let dashboard = folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);

    assert_eq!(problems(&api.get("overview")), ["database"]);
    assert!(api.call("GET", "events", "", 422).to_string().contains("postbox migrate"));
}

#[test]
fn the_demo_has_failures_that_a_retry_repairs() {
    let folder = Folder::new();
    let relay = folder.relay(&["--demo"]);
    let api = Client::of(&relay);
    assert!(relay.stderr.wait_for("fail on purpose").contains(&api.address));

    // The demo's billing service rejects its three invoices with two different errors, and accepts them on an
    // operator's retry.
    until("the invoices are dead", || api.get("operations/retry?state=dead")["total"] == 3);
    assert_eq!(api.get("dead-letters")["groups"].as_array().unwrap().len(), 2);
    let id = api.get("events?header=correlation_id=checkout-1&state=dead")["events"][0]["event_id"].take();
    assert!(api.get(&format!("events/{}", id.as_str().unwrap()))["payload"].as_str().unwrap().contains("Ada"));

    api.post("operations/retry", &json!({ "expected": 3 }), 200);
    relay.stdout.wait_until(|lines| lines.iter().filter(|line| line.contains("invoice.requested")).count() == 3);
    relay.stop();
}

/// An event is overtaken if a later one of its aggregate was published first.
#[test]
fn the_preview_of_a_retry_warns_of_overtaken_events() {
    // No route matches `placed`, so that event becomes dead, and `cancelled` overtakes it.
    let config =
        "[stream.main]\nsink = 'stdout'\ndead = 'skip'\nroutes = [{ event_type = 'cancelled', topic = 'orders' }]";
    let folder = Folder::with_config(config).env("DATABASE_URL", "sqlite:shop.db");
    folder.ok(&["migrate"]);
    folder.ok(&["publish", "order", "1", "placed", "{}"]);
    folder.ok(&["publish", "order", "1", "cancelled", "{}"]);
    folder.run(&["relay", "--once"]).failed_with(3, &["dead"]);

    let dashboard = folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);
    let preview = api.get("operations/retry");

    assert_eq!(preview["overtaken"], 1);
    assert!(preview["notes"][0].as_str().unwrap().contains("1 event may arrive after"), "{preview}");
    assert_eq!(api.get("operations/discard?state=dead")["overtaken"], 0);
}

#[test]
fn an_outage_is_not_reported_once_nothing_is_left_to_send() {
    let outbox = Site::outbox(Server::Sqlite);
    let _relay = outbox.folder.leading_relay();

    // A relay leaves this error with its lease if an operator discards the last event during an outage.
    outbox.sql("UPDATE postbox.lease SET error = 'the webhook cannot be reached'");
    assert_eq!(outbox.folder.status()["last_error"], Value::Null);

    let dashboard = outbox.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let overview = Client::of(&dashboard).get("overview").to_string();
    assert!(!overview.contains("cannot be reached"), "{overview}");
}

#[test]
fn older_operations_are_on_further_pages() {
    let outbox = Site::outbox(Server::Sqlite);
    outbox.folder.leading_relay().stop();
    for verb in ["pause", "resume", "pause"] {
        outbox.folder.ok(&[verb]);
    }

    let dashboard = outbox.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);
    let all = api.get("operations")["operations"].take();

    let first = api.get("operations?limit=2");
    assert_eq!(first["operations"], json!([all[0], all[1]]));
    assert_eq!(first["has_more"], true);

    let last = api.get("operations?limit=2&offset=2");
    assert_eq!(last["operations"], json!([all[2]]));
    assert_eq!(last["has_more"], false);
}
