//! A year of a small shop, compressed by moving the stored times back. The outbox keeps the whole year, so replays
//! reach much further back than the inbox does.
//!
//! A replay sends published events again, and the inbox has the ids by which a consumer recognizes them. `on_both!` runs each
//! function as a test on PostgreSQL and on MySQL.

use super::expiry::{pass_days, sizes};
use crate::deploys::DeploySite;
use crate::support::site::{Server, on_both};

on_both!(each_event_has_one_effect_and_every_store_keeps_its_retention);

/// Longer than every retention but the outbox's.
const MONTH_DAYS: u32 = 31;

/// The month in which the operator retries the dead event.
const MAY: u32 = 5;

const CONFIG: &str = "source.retention = '400d'
    stream.main.sink = 'queue'
    receive.billing = { from = 'queue', event_types = ['placed'], lease = '1h', retry.attempts_max = 1 }";

/// Handles a request. It publishes one event that the consumer applies, and one that it ignores.
fn place_order(site: &DeploySite, order: u32) {
    // The ids are explicit, because `pass_days` could not move the time inside a version 7 UUID.
    let id = if site.server.is_postgres() { "gen_random_uuid()" } else { "uuid()" };

    // The request's key is the order, its response is `1`, and its tenant is empty.
    site.sql(&format!(
        "BEGIN;
         SELECT postbox.begin_request('place', '{order}', 'hash', '');
         INSERT INTO postbox.outbox (event_id, aggregate_type, aggregate_id, event_type, payload)
         VALUES ({id}, 'order', '{order}', 'placed', '1'), ({id}, 'order', '{order}', 'viewed', '1');
         SELECT postbox.finish_request('place', '{order}', '1', '');
         COMMIT"
    ));
}

/// Applies all that is due. An effect is a row with the event's id.
fn work(site: &DeploySite) {
    loop {
        // Each row of `take` starts with the lease, the event's id and its type.
        let events = site.call("take('billing', 1000)").unwrap();
        let Some(first) = events.first() else { return };

        let effects = Vec::from_iter(events.iter().map(|event| format!("('{}')", event[1]))).join(", ");
        site.sql(&format!(
            "BEGIN; INSERT INTO effect VALUES {effects}; SELECT postbox.complete('{}'); COMMIT",
            first[0]
        ));
    }
}

fn each_event_has_one_effect_and_every_store_keeps_its_retention(server: Server) {
    let site = DeploySite::new(server);
    site.write_config(CONFIG);
    site.postbox("migrate outbox queue requests");
    site.sql("CREATE TABLE effect (event_id char(36))");

    // The first event dies, because it has only one attempt. It stays dead until May.
    place_order(&site, 0);
    site.postbox("relay --once");
    let lease = &site.call("take('billing', 1)").unwrap()[0][0];
    site.sql(&format!("SELECT postbox.fail('{lease}', 'a bug')"));
    work(&site);

    for month in 1..=12 {
        pass_days(&site, MONTH_DAYS);
        place_order(&site, month);
        site.postbox("relay --once");

        if month == MAY {
            site.postbox("events retry --consumer billing --state dead --yes");
        }
        work(&site);

        // Replay the whole outbox before, in and after the month of the retry.
        if [3, MAY, 10].contains(&month) {
            site.postbox("events replay --since 400d --yes");
            site.postbox("relay --once");
            work(&site);

            // A replayed event that is older than the inbox remembers may be a duplicate, so it is stored as discarded.
            let discarded = site.sql("SELECT 1 FROM postbox.queue WHERE state = 'discarded'");
            assert!(!discarded.is_empty(), "month {month}: the replay has reached beyond the inbox");
        }

        // Each month adds one effect, and order 0 adds its own in May. The replays add none.
        let effects = site.sql("SELECT 1 FROM effect").len() as u32;
        assert_eq!(effects, month + u32::from(month >= MAY), "month {month}");
    }

    let mut placed = site.sql("SELECT event_id FROM postbox.outbox WHERE event_type = 'placed'");
    let mut effects = site.sql("SELECT event_id FROM effect");
    placed.sort();
    effects.sort();
    assert_eq!(effects, placed);

    // Only December's order has left any rows: two event ids, one request, one applied event and one ignored event.
    // The tables are `inbox`, `request`, `queue`, `queue_applied` and `queue_ignored`.
    assert_eq!(sizes(&site), [2, 1, 0, 1, 1]);
    // This table records up to which time each consumer's ids have been forgotten.
    assert_eq!(site.sql("SELECT consumer FROM postbox.inbox_horizon"), [["billing"]]);
    assert!(!site.postbox("check").contains("expiry is overdue"));
}
