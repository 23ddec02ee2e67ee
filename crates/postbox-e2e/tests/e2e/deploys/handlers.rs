//! Tests that no event is lost while its handler is away: in a restart, between scheduled runs, or after a rollback.
//!
//! `deliver` publishes one event per word, with that type and for one aggregate, and waits for the relay.

use super::DeploySite;
use super::worker::Program;
use crate::support::harness::{Running, until};
use crate::support::site::{Server, Site, on_all_servers};

on_all_servers! {
    one_of_two_programs_restarts
    a_nightly_worker_runs_beside_a_permanent_one
    two_programs_keep_their_order_after_a_long_stop
    a_nightly_worker_can_drop_a_handler
    many_aggregates_return_in_order
    a_laptop_runs_while_production_is_down
    dead_events_that_are_retried_after_a_rollback_are_kept
    a_stopped_worker_gets_the_events_of_its_next_handler
    a_killed_workers_list_does_not_filter_a_new_type
    a_new_worker_reports_what_the_old_one_has_ignored
    a_worker_with_a_fallback_keeps_all_types
    a_type_that_a_migration_lists_waits_for_its_handler
    events_that_have_stepped_aside_survive_a_rename
}

/// A site with a relay, and with the consumer `mail`, which has no types yet.
pub(super) fn site_with_relay(server: Server) -> (DeploySite, Running) {
    let site = DeploySite::new(server);
    site.create_effects();
    site.call("subscribe('mail')").unwrap();

    let relay = site.lead("");
    (site, relay)
}

pub(super) fn mail(types: &[&'static str]) -> Program {
    Program::new("mail", types)
}

fn one_of_two_programs_restarts(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let second = mail(&["paid"]).start(&site);
    let _first = mail(&["placed"]).start(&site);

    drop(second);
    site.deliver("placed paid placed paid");
    site.wait_for_worker_log("mail", "type paid, so its events wait");
    assert_eq!(site.effects(), "placed");

    let _second = mail(&["paid"]).start(&site);
    site.wait_for_effects("placed paid placed paid");
    assert!(!site.worker_log("mail").contains("late"));
}

fn a_nightly_worker_runs_beside_a_permanent_one(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let nightly = mail(&["report", "digest"]);
    nightly.run_once(&site);
    let _permanent = mail(&["placed"]).start(&site);

    site.deliver("report placed report");
    site.let_events_step_aside();
    site.wait_for_effects("placed");

    // This one still waits in its lane when the night comes.
    site.deliver("digest");
    site.wait_for_worker_log("mail", "type report, so its events have stepped aside");
    site.wait_for_worker_log("mail", "type digest, so its events wait");
    for command in ["status", "check"] {
        assert!(site.postbox(command).contains("stepped aside without a handler: 2"), "{command}");
    }

    // They outlast the retention of discarded events.
    site.sql("UPDATE postbox.queue SET received_at = received_at - INTERVAL '40' DAY WHERE event_type = 'report'");
    site.call("queue_expire('mail')").unwrap();

    nightly.run_once(&site);
    assert_eq!(site.effects(), "placed report digest");

    // Only the first report was overtaken.
    site.retry_late_events("mail");
    nightly.run_once(&site);
    assert_eq!(site.effects(), "placed report digest report");
    assert!(!site.postbox("check").contains("handler"));
}

/// Only a worker without a handler for the first of `paid placed` has run, a month ago.
fn after_a_long_stop(server: Server) -> (DeploySite, Running) {
    let (site, relay) = site_with_relay(server);
    mail(&["paid"]).run_once(&site);
    site.deliver("paid placed");
    mail(&["placed"]).run_once(&site);

    site.pass_a_month();
    site.sql("UPDATE postbox.queue SET retry_at = retry_at - INTERVAL '31' DAY");
    (site, relay)
}

fn two_programs_keep_their_order_after_a_long_stop(server: Server) {
    let (site, _relay) = after_a_long_stop(server);

    let _workers = [["placed"], ["paid"]].map(|types| mail(&types).start(&site));
    site.wait_for_effects("paid placed");
}

fn a_nightly_worker_can_drop_a_handler(server: Server) {
    let (site, _relay) = after_a_long_stop(server);

    mail(&["placed"]).run_once(&site);
    assert_eq!(site.effects(), "placed");

    // The event is not applied yet, so erasing it needs consent.
    let erase = ["events", "erase", "--aggregate", &format!("{}/1", site.database), "--yes"];
    assert!(site.folder.run(&erase).stderr.contains("--discard"));
    site.folder.ok(&[&erase[..], &["--discard"]].concat());
    assert!(site.sql("SELECT 1 FROM postbox.queue").is_empty());
}

fn many_aggregates_return_in_order(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let publish = |numbers: std::ops::Range<usize>| {
        let rows = Vec::from_iter(numbers.map(|number| format!("('order', '{}', 'report', '{number}')", number % 40)));
        let columns = "aggregate_type, aggregate_id, event_type, payload";
        site.sql(&format!("INSERT INTO postbox.outbox ({columns}) VALUES {}", rows.join(",")));
        site.wait_for_status("pending", 0);
    };

    mail(&["report"]).run_once(&site);
    let permanent = mail(&["placed"]).start(&site);
    publish(0..600);
    site.let_events_step_aside();
    until("all have stepped aside", || site.folder.json(&["status", "--json"])[1]["aside"] == 600);

    // Newer events of the same type are in their lanes already.
    drop(permanent);
    publish(600..640);
    let _workers = [["report"], ["report"], ["placed"]].map(|types| mail(&types).start(&site));
    site.wait_for_sql("SELECT count(*) FROM effect", "640");

    let by = |order: &str| site.sql(&format!("SELECT number FROM effect ORDER BY number % 40, {order}"));
    assert_eq!(by("id"), by("number"));
}

fn a_laptop_runs_while_production_is_down(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let production = mail(&["placed", "paid"]);
    production.run_once(&site);

    site.deliver("paid placed");
    mail(&["placed"]).run_once(&site);
    site.pass_a_month();
    site.deliver("paid");

    // The consumer may return, so no hint deletes its queue.
    let report = site.postbox("check");
    assert!(report.contains("no process of consumer mail") && !report.contains("consumers remove"), "{report}");

    production.run_once(&site);
    assert_eq!(site.effects(), "paid placed paid");
}

fn dead_events_that_are_retried_after_a_rollback_are_kept(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let new = mail(&["placed", "paid"]).with_policy(|policy| policy.attempts_max(1));

    site.sql("ALTER TABLE effect RENAME TO away");
    site.deliver("paid placed");
    new.run_once(&site);
    site.sql("ALTER TABLE away RENAME TO effect");

    let _old = mail(&["placed"]).start(&site);
    site.pass_a_month();
    site.postbox("events retry --consumer mail --state dead --yes");
    site.let_events_step_aside();
    site.wait_for_effects("placed");

    new.run_once(&site);
    site.retry_late_events("mail");
    new.run_once(&site);
    assert_eq!(site.effects(), "placed paid");
}

fn a_stopped_worker_gets_the_events_of_its_next_handler(server: Server) {
    let site = DeploySite::new(server);
    site.create_effects();
    let _relay = site.lead(&format!("--config {}", site.queue_file(&[("mail", "")])));
    mail(&["placed"]).run_once(&site);

    for types in ["paid viewed viewed", "viewed placed", "paid viewed"] {
        site.deliver(types);
    }
    site.pass_a_month();

    // This handler relies on getting only the declared types.
    Program { handlers: None, ..mail(&["placed", "paid"]) }.run_once(&site);
    assert_eq!(site.effects(), "paid placed paid");
    assert_eq!(site.folder.json(&["status", "--json"])[1]["ignored"], 4);
    assert!(!site.worker_log("mail").contains("WARN"));
}

fn a_killed_workers_list_does_not_filter_a_new_type(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let worker = uuid::Uuid::now_v7();

    // The worker never leaves, and its last heartbeat is recent however slow this test is.
    site.call(&format!(r#"declare_consumer('mail', '{{"event_types": ["placed"], "worker": "{worker}"}}')"#)).unwrap();
    site.sql(&format!("CALL postbox.dispatch_leases('mail', '{worker}', 'killed', 1, '{{}}', 1, 1, '{{}}')"));
    site.sql("UPDATE postbox.queue_worker SET seen_at = seen_at + INTERVAL '1' HOUR");
    site.deliver("rated placed");

    // While the heartbeats seem to go on, the relay begins to ignore an old type by itself. It stops as soon as they do.
    until("the relay filters", || {
        site.deliver("viewed");
        site.number("SELECT count(*) FROM postbox.queue_ignored") > 0
    });
    site.sql("UPDATE postbox.queue_worker SET seen_at = seen_at - INTERVAL '61' MINUTE");
    site.deliver("paid");

    mail(&["placed", "paid", "rated"]).run_once(&site);
    assert_eq!(site.effects(), "rated placed paid");
}

fn a_new_worker_reports_what_the_old_one_has_ignored(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _old = mail(&["placed"]).start(&site);
    site.deliver("paid placed");
    site.wait_for_effects("placed");

    let _new = mail(&["placed", "paid"]).start(&site);
    site.backfill_late_events(&site.wait_for_worker_log("mail", "has ignored"));
    site.wait_for_effects("placed paid");
}

fn a_worker_with_a_fallback_keeps_all_types(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _narrow = mail(&["placed"]).start(&site);
    site.deliver("viewed placed");
    site.wait_for_effects("placed");

    let fallback = Program { handlers: None, types: None, ..mail(&[]) };
    fallback.run_once(&site);
    site.deliver("paid placed");
    site.let_events_step_aside();
    site.wait_for_effects("placed placed");

    site.backfill_late_events(&site.postbox("check"));
    fallback.run_once(&site);
    site.retry_late_events("mail");
    fallback.run_once(&site);
    assert_eq!(site.sql("SELECT event_type FROM effect ORDER BY 1").concat(), ["paid", "placed", "placed", "viewed"]);
}

fn a_type_that_a_migration_lists_waits_for_its_handler(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.call(r#"declare_consumer('mail', '{"event_types": ["placed", "paid"]}')"#).unwrap();

    let without = mail(&["placed"]).start(&site);
    site.deliver("paid placed paid placed");
    site.let_events_step_aside();
    site.wait_for_effects("placed placed");
    drop(without);

    let with = mail(&["placed", "paid"]);
    with.run_once(&site);
    site.retry_late_events("mail");
    with.run_once(&site);
    assert_eq!(site.effects(), "placed placed paid paid");
}

fn events_that_have_stepped_aside_survive_a_rename(server: Server) {
    let (site, _relay) = site_with_relay(server);
    mail(&["paid"]).run_once(&site);
    let _permanent = mail(&["placed"]).start(&site);
    site.deliver("paid placed");
    site.let_events_step_aside();
    site.wait_for_effects("placed");

    site.postbox("consumers rename mail post --yes");
    assert_eq!(site.apply("post"), "");

    site.retry_late_events("post");
    assert_eq!(site.apply("post"), "paid");
}

#[test]
fn a_worker_says_that_it_waits_in_a_copy_on_postgres() {
    let (site, relay) = site_with_relay(Server::Postgres);
    site.deliver("placed");
    relay.stop();

    let name = postbox_testkit::unique_name("copy");
    site.postgres().execute("postgres", &format!("CREATE DATABASE {name} TEMPLATE {}", site.database)).unwrap();
    let copy = DeploySite { site: Site::existing(&name).without_sink() };

    let _worker = mail(&["placed"]).start(&copy);
    copy.wait_for_worker_log("mail", "restored or copied");
    assert_eq!(copy.effects(), "");
}
