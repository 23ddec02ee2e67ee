//! What an operator sees around a consumer's dead event, and how they correct it.

use super::QueueSite;
use crate::support::harness::Running;
use crate::support::site::{Server, on_both};
use serde_json::json;

on_both! {
    a_corrected_event_is_applied_in_its_place
    a_failing_event_is_corrected_before_it_dies
    a_dead_event_and_those_behind_it_name_each_other
    status_names_the_rate_behind_a_backlog
}

/// The event `a1` is dead, and `a2` and `a3` wait behind it.
fn blocked(server: Server) -> (QueueSite, Running) {
    let site = QueueSite::direct(server, "lease = '1h'");
    let relay = site.folder.leading_relay();

    site.deliver("a1 a2 a3");
    site.end_next("worker", "dead");
    (site, relay)
}

fn id_of(site: &QueueSite, name: &str) -> String {
    let listed = site.folder.json(&["events", "list", "--consumer", "billing", "--type", name, "--json"]);
    listed[0]["event_id"].as_str().unwrap().into()
}

fn a_corrected_event_is_applied_in_its_place(server: Server) {
    const CORRECTED: &str = r#"{"name": "O'Neil \\ é"}"#;

    let (site, _relay) = blocked(server);
    let dead = id_of(&site, "a1");
    let correct = |id: &str, content: &str, option: &str| {
        std::fs::write(site.folder.file("new.json"), content).unwrap();
        site.folder.run(&["events", "retry", id, "--consumer", "billing", "--payload", "new.json", option])
    };

    correct(&dead, "{\"name\": ", "--yes").failed_with(2, &["new.json", "not JSON"]);
    correct(&id_of(&site, "a2"), CORRECTED, "--yes").failed_with(3, &["no matching event"]);
    site.folder.run(&["events", "retry", &dead, "--payload", "new.json"]).failed_with(2, &["--consumer"]);
    assert!(correct(&dead, CORRECTED, "--dry-run").stderr.contains("a rebuild or a replay delivers the original"));
    assert_eq!(site.states(), "a1:dead a2:waiting a3:waiting");

    // An editor on Windows saves the file like this.
    assert_eq!(correct(&dead, &format!("\u{feff}{CORRECTED}\r\n"), "--yes").code, Some(0));

    let hex = if server.is_postgres() { "encode(payload, 'hex')" } else { "lower(hex(payload))" };
    let expected = String::from_iter(CORRECTED.bytes().map(|byte| format!("{byte:02x}")));
    assert_eq!(site.value(&format!("SELECT {hex} FROM postbox.queue WHERE event_type = 'a1'")), expected);
    assert_eq!(site.folder.json(&["events", "show", &dead, "--json"])["payload"], "1");
    assert_eq!(site.apply(3), "a1 a2 a3");

    let log = site.folder.ok(&["events", "log"]).stdout;
    assert!(log.contains("--payload") && !log.contains("Neil"), "{log}");
}

fn a_failing_event_is_corrected_before_it_dies(server: Server) {
    let site = QueueSite::direct(server, "lease = '1h'");
    let _relay = site.folder.leading_relay();
    site.deliver("a1 a2");
    site.end_next("worker", "failed");

    std::fs::write(site.folder.file("new.json"), "777").unwrap();
    site.events("retry", &[&id_of(&site, "a1"), "--payload", "new.json"]);

    assert_eq!(site.value("SELECT event_type FROM postbox.queue WHERE payload = '777'"), "a1");
    assert_eq!(site.apply(2), "a1 a2");
}

fn a_dead_event_and_those_behind_it_name_each_other(server: Server) {
    let (site, _relay) = blocked(server);
    let dead = id_of(&site, "a1");
    let show = |id: &str| site.folder.ok(&["events", "show", id]).stdout;

    assert!(show(&dead).contains("holds up      2 events (billing)"));
    assert!(show(&id_of(&site, "a3")).contains(&format!("waits for     {dead} (billing)")));
}

fn status_names_the_rate_behind_a_backlog(server: Server) {
    let site = QueueSite::direct(server, "rate = '1/h'");
    let _relay = site.folder.leading_relay();
    site.deliver("a1 b1 c1");
    site.dispatch("worker", &json!({}), 1);

    assert!(site.folder.ok(&["status"]).stdout.contains("rate of 1/h"));
    assert_eq!(site.status()["rate_max"], "1/h");
}
