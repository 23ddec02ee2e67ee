//! Timers, which are delayed events: seeing when one is due, changing that time, and cancelling it.

use crate::support::harness::{Running, until};
use crate::support::site::{Server, Site, on_both};

on_both! {
    a_timer_follows_its_available_at
    a_timer_is_shown_with_its_time_and_cancelled_by_its_id
}

#[test]
fn a_timer_follows_its_available_at_on_sqlite() {
    a_timer_follows_its_available_at(Server::Sqlite);
}

#[test]
fn a_timer_is_shown_with_its_time_and_cancelled_by_its_id_on_sqlite() {
    a_timer_is_shown_with_its_time_and_cancelled_by_its_id(Server::Sqlite);
}

/// 2040-01-01 at midnight, in seconds since 1970.
const FAR_FUTURE: i64 = 2_208_988_800;

/// SQL for a value of `available_at`.
fn time(site: &Site, seconds: i64) -> String {
    match site.server {
        Server::Postgres => format!("to_timestamp({seconds})"),
        Server::MySql | Server::MySql8 => format!("timestampadd(SECOND, {seconds}, '1970-01-01')"),
        Server::Sqlite => format!("{seconds}000"),
    }
}

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Each timer is an aggregate of its own, which is named like its type.
fn publish(site: &Site, name: &str, due: i64) {
    site.sql(&format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, available_at)
         VALUES ('order', '{name}', '{name}', {})",
        time(site, due)
    ));
}

fn reschedule(site: &Site, name: &str, due: i64) {
    site.sql(&format!("UPDATE postbox.outbox SET available_at = {} WHERE event_type = '{name}'", time(site, due)));
}

fn has_printed(relay: &Running, name: &str) -> bool {
    relay.stdout.text().contains(name)
}

fn a_timer_follows_its_available_at(server: Server) {
    let site = Site::outbox(server);
    let relay = site.folder.leading_relay();

    publish(&site, "advanced", FAR_FUTURE);
    publish(&site, "postponed", FAR_FUTURE);
    site.wait_for_status("delayed", 2);
    relay.stop();

    // The stored time has passed when the next relay starts, as if the timer had been due a minute ago.
    let held = if server.is_mysql() { "postbox.table_held" } else { "postbox.held" };
    let past = if server.is_mysql() { format!("{}000000", now() - 60) } else { time(&site, now() - 60) };
    let postponed = "(SELECT id FROM postbox.outbox WHERE event_type = 'postponed')";
    let is_postponed = if server.is_mysql() { "event_type = 'postponed'".into() } else { format!("id = {postponed}") };
    site.sql(&format!("UPDATE {held} SET due_at = {past} WHERE {is_postponed}"));

    let relay = site.folder.leading_relay();
    reschedule(&site, "advanced", now() + 2);
    until("the advanced timer has fired", || has_printed(&relay, "advanced"));
    assert!(!has_printed(&relay, "postponed"));

    let listed = site.folder.json(&["events", "list", "--state", "delayed", "--json"]);
    assert!(listed[0]["due_at"].as_str().unwrap().starts_with("2040-01-01T00:00:00"), "{listed}");

    reschedule(&site, "postponed", now());
    until("the postponed timer has fired", || has_printed(&relay, "postponed"));
    relay.stop();
}

fn a_timer_is_shown_with_its_time_and_cancelled_by_its_id(server: Server) {
    let site = Site::outbox(server);
    // With a consumer, an event could also be in its queue.
    if !matches!(server, Server::Sqlite) {
        site.folder.ok(&["setup"]);
        site.call("subscribe('billing')").unwrap();
    }

    let relay = site.folder.leading_relay();
    publish(&site, "reminder", FAR_FUTURE);
    site.wait_for_status("delayed", 1);

    let id = site.value("SELECT event_id FROM postbox.outbox");
    for command in [&["events", "list"][..], &["events", "show", &id], &["trace", &id]] {
        for format in [&[][..], &["--json"]] {
            let printed = site.folder.ok(&[command, format].concat()).stdout;
            assert!(printed.contains("2040-01-01T00:00:00"), "{command:?}: {printed}");
        }
    }

    // A wider selection still needs the state.
    let wider = site.folder.run(&["events", "discard", "--type", "reminder", "--stream", "main", "--yes"]);
    wider.failed_with(3, &["1 delayed"]);

    site.folder.ok(&["events", "discard", &id, "--yes"]);
    assert_eq!(site.folder.json(&["events", "list", "--json"])[0]["state"], "discarded");
    relay.stop();
}
