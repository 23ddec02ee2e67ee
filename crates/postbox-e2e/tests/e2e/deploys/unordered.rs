//! Tests of a consumer with the order `none`, and of changing a consumer's order while it has queued events.

use super::DeploySite;
use super::handlers::{mail, site_with_relay};
use super::orders::assert_in_order;
use super::worker::Program;
use crate::support::site::{Server, on_all_servers};
use postbox::worker::{HandlerError, Order, QueuedEvent};
use std::sync::Arc;

on_all_servers! {
    nothing_waits_behind_a_dead_event_and_nothing_is_late
    a_release_without_order_frees_the_blocked_events
    a_rollback_puts_the_queued_events_back_in_order
    a_backfill_is_not_refused_and_repeats_no_queued_event
    a_file_or_a_migration_overrules_the_workers
    a_receiver_needs_no_order_either
}

fn unordered(types: &[&'static str]) -> Program {
    Program { order: Some(Order::None), ..mail(types) }
}

/// Each `placed` event is dead at once.
fn bouncing(program: Program) -> Program {
    let service = |event: &QueuedEvent| match &*event.event_type {
        "placed" => Err(HandlerError::permanent("no such address")),
        _ => Ok(()),
    };
    Program { service: Some(Arc::new(service)), ..program }
}

fn order(site: &DeploySite) -> String {
    site.folder.json(&["consumers", "--json"])[0]["order"].as_str().unwrap().into()
}

fn nothing_waits_behind_a_dead_event_and_nothing_is_late(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let old = bouncing(unordered(&["placed", "paid"]));
    old.run_once(&site);

    site.deliver("rated placed paid");
    old.run_once(&site);
    assert_eq!(site.effects(), "paid");

    let new = unordered(&["rated", "placed", "paid"]);
    new.run_once(&site);
    assert_eq!(site.effects(), "paid rated");

    site.postbox("events retry --consumer mail --state dead --yes");
    new.run_once(&site);
    assert_eq!(site.effects(), "paid rated placed");
}

fn a_release_without_order_frees_the_blocked_events(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.deliver("placed paid paid");

    bouncing(mail(&["placed", "paid"])).run_once(&site);
    assert_eq!(site.effects(), "");

    bouncing(unordered(&["placed", "paid"])).run_once(&site);
    assert_eq!(site.effects(), "paid paid");
    assert_eq!(order(&site), "none");
}

/// That many events move in several steps.
fn a_rollback_puts_the_queued_events_back_in_order(server: Server) {
    let (site, _relay) = site_with_relay(server);
    unordered(&["placed"]).run_once(&site);
    site.deliver_numbers(0..2_100);

    site.postbox("pause mail");
    mail(&["placed"]).run_once(&site);
    site.deliver_numbers(2_100..2_200);
    site.postbox("resume mail");

    assert_in_order(&site.apply_numbers("mail", 2_200), 0..2_200);
    assert_eq!(order(&site), "arrival");

    site.deliver("placed paid");
    bouncing(mail(&["placed", "paid"])).run_once(&site);
    assert_eq!(site.effects(), "");
}

fn a_backfill_is_not_refused_and_repeats_no_queued_event(server: Server) {
    let site = DeploySite::new(server);
    site.create_effects();
    let _relay = site.lead("--consumer billing");
    site.deliver_numbers(0..10);

    let program = unordered(&["placed"]);
    program.run_once(&site);
    site.deliver_numbers(10..20);
    program.run_once(&site);
    site.deliver_numbers(20..30);

    assert!(site.postbox("consumers backfill mail --since all --yes").contains("queued 10 events"));
    program.run_once(&site);

    let mut applied = site.applied_numbers();
    applied.sort_unstable();
    assert_eq!(applied, Vec::from_iter(0..30));
}

fn a_file_or_a_migration_overrules_the_workers(server: Server) {
    let (site, relay) = site_with_relay(server);

    site.call(r#"declare_consumer('mail', '{"order": "none"}')"#).unwrap();
    mail(&["placed"]).run_once(&site);
    assert_eq!(order(&site), "none");

    site.call(r#"declare_consumer('mail', '{"order": null}')"#).unwrap();
    assert_eq!(order(&site), "arrival");
    assert!(site.call(r#"declare_consumer('mail', '{"order": "any"}')"#).unwrap_err().contains("order"));

    relay.stop();
    let _relay = site.lead(&format!("--config {}", site.queue_file(&[("mail", "order = 'none'")])));
    site.deliver("placed paid");
    bouncing(mail(&["placed", "paid"])).run_once(&site);
    assert_eq!(site.effects(), "paid");
}

fn a_receiver_needs_no_order_either(server: Server) {
    let site = DeploySite::new(server);
    site.create_effects();
    let _relay = site.lead(&format!("--config {}", site.broker_file(&[("mail", "")])));
    let _worker = bouncing(unordered(&["placed", "paid"])).start(&site);

    site.deliver("placed paid");
    site.wait_for_effects("paid");
}
