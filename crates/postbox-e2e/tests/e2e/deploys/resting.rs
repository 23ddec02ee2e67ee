//! Tests that events without a handler cost nothing while they wait, and that they run once a worker has their handler.

use super::DeploySite;
use super::handlers::{mail, site_with_relay};
use super::worker::Program;
use crate::support::site::{Server, on_all_servers};

on_all_servers! {
    an_unknown_version_rests_until_a_new_worker_takes_it
    a_scheduled_worker_takes_all_that_rest
    a_type_without_a_handler_rests_and_still_steps_aside
    two_versions_rest_and_wake_apart
}

const RESTING: &str = "SELECT count(*) FROM postbox.queue_lane WHERE state = 'resting'";

/// Publishes one `paid` event each for this many aggregates.
fn publish_paid(site: &DeploySite, count: usize, version: i32) {
    let rows =
        Vec::from_iter((0..count).map(|number| format!("('order', '{version}-{number}', 'paid', {version}, '0')")));
    site.sql(&format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, schema_version, payload) VALUES {}",
        rows.join(",")
    ));
}

fn knows_version_2() -> Program {
    Program { version_max: 2, ..mail(&["paid"]) }
}

fn an_unknown_version_rests_until_a_new_worker_takes_it(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _old = mail(&["paid"]).start(&site);
    publish_paid(&site, 200, 2);
    site.wait_for_sql(RESTING, "200");

    // A restart of the old release changes nothing, and the known version flows.
    let _restarted = mail(&["paid"]).start(&site);
    publish_paid(&site, 10, 1);
    site.wait_for_sql("SELECT count(*) FROM effect", "10");
    site.wait_for_sql(RESTING, "200");
    assert!(site.postbox("check").contains("events that wait for a handler: 200"));

    let _new = knows_version_2().start(&site);
    publish_paid(&site, 50, 2);
    site.wait_for_sql("SELECT count(*) FROM effect", "260");
    assert_eq!(site.folder.json(&["status", "--json"])[1]["failures"], 0);
}

/// That many lanes wake in several steps.
fn a_scheduled_worker_takes_all_that_rest(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let old = mail(&["paid"]).start(&site);
    publish_paid(&site, 1_100, 2);
    site.wait_for_sql(RESTING, "1100");
    drop(old);

    knows_version_2().run_once(&site);
    assert_eq!(site.number("SELECT count(*) FROM effect"), 1_100);
}

fn a_type_without_a_handler_rests_and_still_steps_aside(server: Server) {
    let (site, _relay) = site_with_relay(server);
    mail(&["paid"]).run_once(&site);
    let _worker = mail(&["placed"]).start(&site);
    publish_paid(&site, 100, 1);

    // One event counts the five minutes.
    site.wait_for_sql(RESTING, "99");
    site.sql("UPDATE postbox.queue_unhandled SET since = since - INTERVAL '5' MINUTE");
    site.wait_for_sql("SELECT count(*) FROM postbox.queue WHERE reason = 'no_handler'", "100");

    // This is how release 0.7.0 leaves them out of a retry, which would change their order.
    assert_eq!(
        site.number("SELECT count(*) FROM postbox.queue_event WHERE state = 'retry' AND retry_at >= '9999-01-01'"),
        100
    );

    mail(&["paid"]).run_once(&site);
    assert_eq!(site.number("SELECT count(*) FROM effect"), 100);
}

fn two_versions_rest_and_wake_apart(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _old = mail(&["paid"]).start(&site);
    publish_paid(&site, 3, 2);
    publish_paid(&site, 2, 3);
    site.wait_for_sql(RESTING, "5");

    let _new = knows_version_2().start(&site);
    site.wait_for_sql("SELECT count(*) FROM effect", "3");
    site.wait_for_sql(
        "SELECT count(*) FROM postbox.queue_lane WHERE missing_type = 'paid' AND missing_version = 3",
        "2",
    );
}
