//! Tests that a handler gets the events of a new type that came before it, and that a late event is dead.
//!
//! `deliver` publishes one event per word, with that type and for one aggregate, and waits for the relay. The type `rated`
//! is new, and the others are old.

use super::DeploySite;
use super::handlers::{mail, site_with_relay};
use super::worker::Program;
use crate::support::harness::until;
use crate::support::site::{Server, on_all_servers};

on_all_servers! {
    a_handler_that_starts_after_its_type_gets_all_events
    two_programs_of_a_first_deploy_get_all_events
    a_new_consumer_gets_only_its_topics
    a_new_consumer_gets_a_large_earlier_event
    after_an_hour_the_kept_events_are_ignored
    a_kept_event_is_late_once_a_newer_one_is_applied
    a_long_rollback_makes_only_overtaken_events_late
    an_erasure_reaches_the_kept_events
    each_worker_has_its_own_retry_policy
}

fn dead_events(site: &DeploySite) -> Vec<String> {
    site.sql("SELECT event_type FROM postbox.queue_event WHERE state = 'dead' ORDER BY id").concat()
}

fn a_handler_that_starts_after_its_type_gets_all_events(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _old = mail(&["placed"]).start(&site);

    // The relay's first batch may still enter the lane, and a later one is kept at once.
    for _ in 0..5 {
        site.deliver("rated rated");
    }
    site.wait_for_sql("SELECT count(*) FROM postbox.queue WHERE state = 'aside'", "10");
    assert_eq!(site.folder.json(&["status", "--json"])[1]["pending"], 0);

    let report = site.postbox("check");
    assert!(!report.contains("WARN  consumer"), "{report}");

    let _new = mail(&["placed", "rated"]).start(&site);
    site.deliver("placed");
    site.wait_for_effects(&format!("{}placed", "rated ".repeat(10)));
    assert!(!site.worker_log("mail").contains("WARN"), "{}", site.worker_log("mail"));
}

fn two_programs_of_a_first_deploy_get_all_events(server: Server) {
    let site = DeploySite::unused(server);
    site.create_effects();
    let _relay = site.lead("");
    let effects =
        |name| site.sql(&format!("SELECT event_type FROM effect WHERE consumer = '{name}' ORDER BY id")).concat();

    let billing = Program::new("billing", &["placed", "paid"]);
    billing.run_once(&site);
    site.deliver("placed paid");

    let _replicas = [0, 1].map(|_| mail(&["placed", "paid", "shipped"]).start(&site));
    site.deliver("shipped");
    until("mail has its events", || effects("mail").len() >= 3);
    billing.run_once(&site);

    assert_eq!(effects("mail"), ["placed", "paid", "shipped"]);
    assert_eq!(effects("billing"), ["placed", "paid"]);
    assert!(!site.worker_log("mail").contains("WARN"), "{}", site.worker_log("mail"));
}

fn a_new_consumer_gets_only_its_topics(server: Server) {
    let site = DeploySite::unused(server);
    let stream = "sink = 'queue'\nroutes = [{ topic = 'shop.{event_type}' }]";
    let _relay = site.lead(&format!("--config {}", site.file(stream, "from = 'queue'", &[("all", "")])));
    site.deliver("placed p_id paid Paid shipped");

    site.call(r#"declare_consumer('some', '{"topics": ["shop.p_id", "*.ship*"]}')"#).unwrap();
    assert_eq!(site.apply("some"), "p_id shipped");
}

fn a_new_consumer_gets_a_large_earlier_event(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.sql(&format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('order', '1', 'rated', {})",
        if server.is_postgres() { "(repeat(' ', 1100000) || '1')::json" } else { "concat(repeat(' ', 1100000), '1')" }
    ));
    site.wait_for_status("pending", 0);

    let _worker = Program::new("search", &["rated"]).start(&site);
    site.wait_for_effects("rated");
}

fn after_an_hour_the_kept_events_are_ignored(server: Server) {
    let (site, relay) = site_with_relay(server);
    let _old = mail(&["placed"]).start(&site);
    site.deliver("rated rated");
    site.wait_for_sql("SELECT count(*) FROM postbox.queue WHERE state = 'aside'", "2");

    site.pass_an_hour();
    site.wait_for_sql("SELECT count(*) FROM postbox.queue", "0");
    assert_eq!(site.folder.json(&["status", "--json"])[1]["ignored"], 2);

    site.postbox("consumers add search --yes");
    assert_eq!(site.apply("search"), "");

    relay.stop();
    site.sql("UPDATE postbox.queue_future SET stored_at = stored_at - INTERVAL '2' HOUR");
    site.postbox("relay --once");
    assert_eq!(site.number("SELECT count(*) FROM postbox.queue_future"), 0);
}

fn a_kept_event_is_late_once_a_newer_one_is_applied(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _old = mail(&["placed"]).start(&site);
    site.deliver("rated placed rated");
    site.wait_for_effects("placed");

    let _new = mail(&["placed", "rated"]).start(&site);
    site.wait_for_effects("placed rated");
    assert_eq!(dead_events(&site), ["rated"]);
    site.wait_for_worker_log("mail", "has late events");
}

fn a_long_rollback_makes_only_overtaken_events_late(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let new = mail(&["paid", "refunded", "shipped"]);
    new.run_once(&site);

    let rolled_back = mail(&["shipped"]).start(&site);
    site.deliver("paid");
    site.let_events_step_aside();
    site.wait_for_sql("SELECT state FROM postbox.queue", "aside");
    site.deliver("refunded");
    site.let_events_step_aside();
    site.deliver("shipped paid");
    site.wait_for_effects("shipped");
    drop(rolled_back);

    // The late events block nothing, and form one group.
    let _new = new.start(&site);
    site.deliver("shipped");
    site.wait_for_effects("shipped paid shipped");
    assert_eq!(dead_events(&site), ["paid", "refunded"]);
    assert!(site.postbox("check").contains("consumer mail: dead events: 2"));
    for command in ["status", "check"] {
        assert!(site.postbox(command).contains("mail: dead events that are late: 2"), "{command}");
    }
    assert_eq!(site.number("SELECT count(DISTINCT error) FROM postbox.queue WHERE error LIKE 'the event is late%'"), 1);

    site.postbox("events retry --consumer mail --state dead --yes");
    site.wait_for_effects("shipped paid shipped paid refunded");
}

fn an_erasure_reaches_the_kept_events(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _worker = mail(&["placed"]).start(&site);
    site.deliver("rated");
    site.wait_for_sql("SELECT state FROM postbox.queue", "aside");

    site.postbox(&format!("events erase --aggregate {}/1 --yes", site.database));
    assert_eq!(
        site.number("SELECT (SELECT count(*) FROM postbox.queue) + (SELECT count(*) FROM postbox.queue_future)"),
        0
    );
}

/// The handlers fail while the table of effects is away.
fn each_worker_has_its_own_retry_policy(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _older = mail(&["placed"]).start(&site);
    let _newer = mail(&["paid"]).with_policy(|policy| policy.attempts_max(1).dead_blocks(false)).start(&site);

    site.sql("ALTER TABLE effect RENAME TO away");
    site.deliver("paid placed");
    site.wait_for_sql("SELECT count(*) FROM postbox.queue WHERE event_type = 'placed' AND attempts >= 2", "1");
    site.sql("ALTER TABLE away RENAME TO effect");

    site.wait_for_effects("placed");
    assert_eq!(dead_events(&site), ["paid"]);
    assert_eq!(site.number("SELECT attempts_max FROM postbox.queue_consumer"), 300);
}
