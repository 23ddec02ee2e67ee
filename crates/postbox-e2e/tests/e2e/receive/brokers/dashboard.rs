//! What the dashboard says and does about the dead event of a consumer that reads from Redis.

use super::Scene;
use crate::dashboard::Client;
use crate::dashboard::sources::retry_during_a_pause;
use crate::support::harness::{Running, until};
use serde_json::{Value, json};

/// The event `a1` is dead, and `a2` and `a3` wait behind it.
fn blocked() -> (Scene, Running) {
    let scene = Scene::new("redis", "retry.attempts_max = 1");
    let site = &scene.site;
    scene.send("a1 a2 a3");

    let receiver = site.receiver();
    until("the events are received", || site.status()["received"] == 3);
    site.fail(site.next(1), "no such customer");
    // The next call records the failure.
    site.take(1);
    (scene, receiver)
}

#[test]
fn a_dead_event_is_retried_during_a_pause() {
    let (scene, _receiver) = blocked();

    retry_during_a_pause(&scene.site.folder, "billing");
    assert_eq!(scene.site.apply(3), "a1 a2 a3");
}

#[test]
fn a_dead_event_names_those_behind_it_and_its_group_loses_no_other() {
    let (scene, _receiver) = blocked();
    let dashboard = scene.site.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);

    let first_id = |state| api.get(&format!("events?stream=billing&state={state}"))["events"][0]["event_id"].take();
    let dead = first_id("dead");
    let waiting = first_id("waiting");
    let in_queue = |id: &Value| {
        let shown = api.get(&format!("events/{}", id.as_str().unwrap()));
        shown["streams"].as_array().unwrap().iter().find(|row| row["stream"] == "billing").unwrap().clone()
    };
    assert_eq!(in_queue(&dead)["waiting"], 2);
    assert_eq!(in_queue(&waiting)["waits_for"], dead);

    let group = api.get("dead-letters")["groups"][0]["id"].take();
    let discard = format!("operations/discard?stream=billing&state=dead&group={}", group.as_str().unwrap());
    let confirmed = json!({ "expected": 1, "fingerprint": api.get(&discard)["fingerprint"] });
    assert_eq!(api.post(&discard, &confirmed, 200)["changed"], 1);
    assert_eq!(scene.site.apply(2), "a2 a3");
}

#[test]
fn a_second_pause_names_the_first() {
    let (scene, _receiver) = blocked();
    let dashboard = scene.site.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);

    assert!(api.post("streams/billing/pause", &json!({ "operator": "ada" }), 200)["earlier_pause"].is_null());
    assert_eq!(api.post("streams/billing/pause", &json!({}), 200)["earlier_pause"]["who"], "ada (dashboard)");
}
