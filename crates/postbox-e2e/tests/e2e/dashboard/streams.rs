//! What the API says about a stream's waiting events, pauses, timers and schedules.

use super::{Client, browser, tokens};
use crate::support::harness::Running;
use crate::support::site::{Server, Site, on_both};
use crate::table::failures::webhook_keys;
use crate::webhook::serve;
use serde_json::json;

on_both! {
    a_dead_event_and_those_behind_it_name_each_other
    a_second_pause_names_the_first_and_a_new_timer_has_its_time
}

const TIMER: &str = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, available_at)
    VALUES ('order', '5', 'reminder', '2037-06-15 12:00:00')";

/// The first of the returned events is dead, and the other three wait behind it. `dashboard` has keys of that table.
fn blocked(server: Server, dashboard: &str) -> (Site, Running, [String; 4]) {
    let site = Site::outbox(server);
    let stream = webhook_keys(&serve(|_, _| (413, "")));
    site.write_config(&format!("[dashboard]\nlisten = '127.0.0.1:0'\n{dashboard}\n[stream.main]\n{stream}"));

    let relay = site.folder.leading_relay();
    let events = ["placed", "paid", "packed", "shipped"].map(|event_type| site.publish(event_type));
    site.wait_for_status("dead", 1);
    site.wait_for_status("waiting", 3);
    (site, relay, events)
}

fn a_dead_event_and_those_behind_it_name_each_other(server: Server) {
    let (_site, relay, [dead, .., last]) = blocked(server, "");
    let api = Client::of(&relay);

    assert_eq!(api.get(&format!("events/{dead}"))["streams"][0]["waiting"], 3);
    assert_eq!(api.get(&format!("events/{last}"))["streams"][0]["waits_for"], *dead);
}

fn a_second_pause_names_the_first_and_a_new_timer_has_its_time(server: Server) {
    let site = Site::outbox(server);
    site.folder.leading_relay().stop();
    let dashboard = site.folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let api = Client::of(&dashboard);

    assert!(api.post("streams/main/pause", &json!({ "operator": "ada" }), 200)["earlier_pause"].is_null());
    assert_eq!(api.post("streams/main/pause", &json!({}), 200)["earlier_pause"]["who"], "ada (dashboard)");
    assert!(site.folder.ok(&["pause"]).stdout.contains("by ada (dashboard)"));

    site.sql(TIMER);
    let listed = api.get("events")["events"][0].take();
    let shown = api.get(&format!("events/{}", listed["event_id"].as_str().unwrap()));
    for event in [listed, shown] {
        assert!(event["due_at"].as_str().unwrap().starts_with("2037-06-1"), "{event}");
    }
}

#[test]
fn a_blocked_aggregate_a_timer_and_an_outage_in_chromium_on_mysql_full_tier() {
    let (site, relay, _) = blocked(Server::MySql, &tokens());
    site.folder.ok(&["schedules", "add", "report", "--cron", "@yearly", "--type", "report.due"]);
    site.sql(TIMER);
    site.wait_for_status("delayed", 1);

    browser::run(&mut browser::tests_of("streams", &relay));
    site.wait_for_status("delayed", 0);
}
