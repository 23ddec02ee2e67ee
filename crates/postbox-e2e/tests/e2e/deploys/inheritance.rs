//! Tests that the earlier events which a new consumer inherits are in order, and that copying them holds up nobody.
//!
//! The type `rated` is new, and the others are old.

use super::DeploySite;
use super::handlers::site_with_relay;
use super::orders::assert_in_order;
use super::worker::Program;
use crate::support::site::{Server, on_all_servers};

on_all_servers! {
    a_backfill_puts_inherited_events_at_their_place
    a_backfill_after_an_inherited_event_was_applied_is_refused
    an_unwanted_type_is_not_copied
    an_inherited_event_is_late_once_a_newer_one_is_applied
    a_long_past_comes_in_pages_while_the_stream_goes_on
    a_consumer_that_waits_inherits_only_after_the_answer
}

const QUEUED: &str = "SELECT count(*) FROM postbox.queue WHERE consumer = 'search'";

fn search() -> Program {
    Program::new("search", &["placed", "rated"])
}

fn a_backfill_puts_inherited_events_at_their_place(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.deliver("placed rated placed");
    site.apply("mail");

    // The read model is deployed, and waits for an answer.
    let _worker = search().start(&site);
    site.deliver("rated");
    site.postbox("consumers add search --since all --yes");

    site.wait_for_effects("placed rated placed rated");
}

fn a_backfill_after_an_inherited_event_was_applied_is_refused(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.deliver("placed rated");
    search().run_once(&site);
    assert_eq!(site.effects(), "rated");

    let refused = site.folder.run(&["consumers", "add", "search", "--since", "all", "--yes"]);
    refused.failed_with(1, &["1 events come after newer events"]);

    site.postbox("pause search");
    site.sql("DELETE FROM effect");
    site.follow(&refused.stderr, "apply all events again", "");
    site.postbox("resume search");

    search().run_once(&site);
    assert_eq!(site.effects(), "placed rated");
}

fn an_unwanted_type_is_not_copied(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.deliver("rated rated");

    Program::new("search", &["placed"]).run_once(&site);
    assert_eq!(site.number(QUEUED), 0);

    site.deliver("placed");
    search().run_once(&site);
    assert_eq!(site.effects(), "rated rated placed");
}

fn an_inherited_event_is_late_once_a_newer_one_is_applied(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let old = Program::new("search", &["placed"]);
    site.deliver("rated");
    old.run_once(&site);

    site.deliver("placed");
    old.run_once(&site);
    search().run_once(&site);
    assert_eq!(site.effects(), "placed");

    site.retry_late_events("search");
    search().run_once(&site);
    assert_eq!(site.effects(), "placed rated");
}

fn a_long_past_comes_in_pages_while_the_stream_goes_on(server: Server) {
    let site = DeploySite::unused(server);
    site.create_effects();
    let _relay = site.lead("--consumer mail");
    site.deliver_numbers(0..2_050);

    site.call("subscribe('search')").unwrap();
    assert!(site.call("take('search', 1000)").unwrap().is_empty());
    assert_eq!(site.number(QUEUED), 2_000);

    site.deliver_numbers(2_050..2_100);
    search().run_once_through(&site, 2_100);
    assert_in_order(&site.applied_numbers(), 0..2_100);
}

fn a_consumer_that_waits_inherits_only_after_the_answer(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.deliver("rated");
    site.apply("mail");

    let _worker = search().start(&site);
    let question = site.wait_for_worker_log("search", "is new and waits");
    assert_eq!(site.number(QUEUED), 0);

    site.deliver("placed");
    site.follow(&question, "if it is another consumer", "");
    site.wait_for_effects("rated placed");
}
