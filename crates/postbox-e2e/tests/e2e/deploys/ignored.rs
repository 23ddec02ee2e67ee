//! Tests that a consumer can get back every event that it has ignored, although a stream records most of them only once.

use super::DeploySite;
use super::orders::assert_in_order;
use crate::support::site::{Server, on_all_servers};

on_all_servers! {
    a_backfill_gives_each_consumer_what_it_has_ignored_and_only_once
    an_ignored_event_follows_a_newer_one_only_with_consent
    the_warning_stays_after_a_backfill_of_the_first_event
    a_renamed_consumer_gets_what_its_old_name_has_ignored
    status_and_trace_show_what_each_consumer_has_ignored
    consumers_of_one_batch_keep_their_own_types_and_limits
}

fn want(site: &DeploySite, consumer: &str, event_type: &str) {
    site.call(&format!(r#"declare_consumer('{consumer}', '{{"event_types": ["{event_type}"]}}')"#)).unwrap();
}

/// `billing` gets the events 0 to 29, and `mail` and `mail2` ignore them. One name is the beginning of another.
fn ignoring_site(server: Server) -> DeploySite {
    let site = DeploySite::new(server);
    for (consumer, event_type) in [("billing", "placed"), ("mail", "paid"), ("mail2", "shipped")] {
        want(&site, consumer, event_type);
    }

    let relay = site.folder.leading_relay();
    site.deliver_numbers(0..10);
    site.deliver_numbers(10..30);
    relay.stop();
    site
}

fn a_backfill_gives_each_consumer_what_it_has_ignored_and_only_once(server: Server) {
    let site = ignoring_site(server);
    assert_in_order(&site.apply_numbers("billing", 30), 0..30);

    for consumer in ["mail", "mail2"] {
        want(&site, consumer, "placed");
        let report = site.folder.run(&["check"]).stdout;
        assert!(report.contains("30"), "{report}");

        site.follow(&report, &format!("consumer {consumer} has ignored"), consumer);
        assert_in_order(&site.apply_numbers(consumer, 30), 0..30);
    }

    // A consumer that came later has ignored nothing.
    want(&site, "audit", "placed");
    for consumer in ["billing", "mail", "audit"] {
        site.postbox(&format!("consumers backfill {consumer} --ignored --yes"));
        assert_eq!(site.apply(consumer), "");
    }
    assert!(!site.folder.run(&["check"]).stdout.contains("has ignored"));
}

fn an_ignored_event_follows_a_newer_one_only_with_consent(server: Server) {
    const BACKFILL: [&str; 5] = ["consumers", "backfill", "mail", "--ignored", "--yes"];
    let site = DeploySite::new(server);
    want(&site, "mail", "paid");
    let relay = site.folder.leading_relay();
    site.deliver("placed paid");
    relay.stop();
    want(&site, "mail", "placed");

    // The handler of the newer event is still running during the preview.
    let lease = site.call("take('mail', 1)").unwrap()[0][0].clone();
    let mut backfill = site.folder.start(&BACKFILL);
    backfill.stderr.wait_for("gets 1 past events");
    site.sql(&format!("SELECT postbox.complete('{lease}')"));
    backfill.stderr.wait_for("stays paused");
    assert_eq!(backfill.wait(), 1);
    assert_eq!(site.apply("mail"), "");

    site.folder.run(&BACKFILL).failed_with(1, &["1 events come after newer events", "--allow-late"]);
    site.postbox("consumers backfill mail --ignored --allow-late --yes");
    assert_eq!(site.apply("mail"), "placed");
}

fn the_warning_stays_after_a_backfill_of_the_first_event(server: Server) {
    let site = ignoring_site(server);
    want(&site, "mail", "placed");

    site.postbox(&format!("events replay --aggregate {}/0 --consumer mail --yes", site.database));
    site.follow(&site.folder.run(&["check"]).stdout, "consumer mail has ignored", "mail");
    assert_in_order(&site.apply_numbers("mail", 30), 0..30);
}

fn a_renamed_consumer_gets_what_its_old_name_has_ignored(server: Server) {
    let site = ignoring_site(server);
    site.postbox("consumers rename mail letters --yes");

    want(&site, "letters", "placed");
    site.postbox("consumers backfill letters --ignored --yes");
    assert_in_order(&site.apply_numbers("letters", 30), 0..30);
}

fn status_and_trace_show_what_each_consumer_has_ignored(server: Server) {
    let site = ignoring_site(server);
    let counts = site.sql("SELECT consumer, ignored FROM postbox.queue_counter WHERE ignored > 0 ORDER BY consumer");
    assert_eq!(counts, [["mail", "30"], ["mail2", "30"]]);

    let last = site.folder.json(&["events", "list", "--stream", "main", "--limit", "1", "--json"]);
    let trace = site.postbox(&format!("trace {}", last[0]["event_id"].as_str().unwrap()));
    for (consumer, state) in [("billing ", "pending"), ("mail ", "ignored"), ("mail2 ", "ignored")] {
        assert!(trace.lines().any(|line| line.contains(consumer) && line.contains(state)), "{trace}");
    }

    // To ignore an event is no failure.
    let shown = site.folder.json(&["events", "show", last[0]["event_id"].as_str().unwrap(), "--json"]);
    let places = shown["streams"].as_array().unwrap();
    assert!(places.iter().any(|place| place["state"] == "ignored"), "{shown}");
    assert!(places.iter().all(|place| place["error"].is_null()), "{shown}");
}

fn consumers_of_one_batch_keep_their_own_types_and_limits(server: Server) {
    let site = DeploySite::new(server);
    let consumers = [("a", ""), ("b", "event_bytes_max = '1KB'"), ("c", "event_types = ['paid']"), ("d", "")];
    let _relay = site.lead(&format!("--config {}", site.queue_file(&consumers)));

    site.sql(&format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('order', '1', 'placed', '1'), ('order', '1', 'paid', '\"{}\"')",
        "x".repeat(2_000)
    ));
    site.wait_for_status("pending", 0);

    assert_eq!(consumers.map(|(name, _)| site.apply(name)), ["placed paid", "placed", "paid", "placed paid"]);
    assert_eq!(site.sql("SELECT consumer FROM postbox.queue WHERE state = 'dead'"), [["b"]]);
}
