//! Tests that `consumers rebuild` gives a read model its whole history again, and repeats nothing but its writes.

use super::DeploySite;
use super::orders::assert_in_order;
use super::worker::{NOTICE, Program};
use crate::support::harness::Running;
use crate::support::site::{Server, on_all_servers};
use postbox::worker::{HandlerError, QueuedEvent};
use std::sync::{Arc, Mutex};

on_all_servers! {
    a_rebuild_publishes_only_for_first_deliveries
    events_that_the_inbox_has_forgotten_are_repeats
    a_dead_event_is_a_first_delivery_at_its_place
    a_removed_consumers_inbox_is_never_used_silently
    a_killed_rebuild_under_traffic_is_repeated
    a_gap_is_refused_before_anything_changes
    a_handler_can_tell_a_backfill
}

const REBUILD: &str = "consumers rebuild stats --yes";

fn stats() -> Program {
    Program { publishes: true, ..Program::new("stats", &["placed"]) }
}

/// `stats` has applied the first 20 events.
fn site_with_stats(server: Server) -> (DeploySite, Running) {
    let site = DeploySite::new(server);
    site.make_types_old(&[NOTICE]);
    site.create_effects();
    let relay = site.lead("");

    stats().run_once(&site);
    site.deliver_numbers(0..20);
    stats().run_once(&site);
    (site, relay)
}

/// Follows the manual's recipe for a script, and returns what the rebuild has printed.
fn rebuild(site: &DeploySite) -> String {
    site.postbox("pause stats");
    site.sql("DELETE FROM effect");

    let output = site.postbox(REBUILD);
    site.postbox("resume stats");
    output
}

/// Asserts that the read model has each of the first `count` events, and that each has caused one notice.
#[track_caller]
fn assert_rebuilt(site: &DeploySite, count: usize) {
    stats().run_once(site);

    assert_in_order(&site.applied_numbers(), 0..count);
    assert_eq!(
        site.number(&format!("SELECT count(*) FROM postbox.outbox WHERE event_type = '{NOTICE}'")),
        count as i64
    );
}

fn a_rebuild_publishes_only_for_first_deliveries(server: Server) {
    let (site, _relay) = site_with_stats(server);
    site.deliver_numbers(20..30);

    assert!(rebuild(&site).contains("for the 20 that it has applied before"));

    // The second rebuild finds the repeats of the first one in the queue.
    rebuild(&site);
    site.deliver_numbers(30..40);
    assert_rebuilt(&site, 40);

    site.folder.run(&Vec::from_iter(REBUILD.split(' '))).failed_with(1, &["it is not paused"]);
    rebuild(&site);
    assert_rebuilt(&site, 40);
}

fn events_that_the_inbox_has_forgotten_are_repeats(server: Server) {
    let (site, _relay) = site_with_stats(server);
    site.sql(
        "DELETE FROM postbox.inbox;
         INSERT INTO postbox.inbox_horizon (consumer, forgotten_until)
         SELECT 'stats', max(created_at)
         FROM postbox.outbox",
    );

    rebuild(&site);
    assert_rebuilt(&site, 20);
}

fn a_dead_event_is_a_first_delivery_at_its_place(server: Server) {
    let (site, _relay) = site_with_stats(server);
    let service = |event: &QueuedEvent| match event.json()? {
        22 => Err(HandlerError::permanent("a bug")),
        _ => Ok(()),
    };

    site.deliver_numbers(20..40);
    Program { service: Some(Arc::new(service)), ..stats().with_policy(|policy| policy.dead_blocks(false)) }
        .run_once(&site);
    assert_eq!(site.number("SELECT count(*) FROM effect"), 39);

    rebuild(&site);
    assert_rebuilt(&site, 40);
}

fn a_removed_consumers_inbox_is_never_used_silently(server: Server) {
    let (site, _relay) = site_with_stats(server);
    site.postbox("consumers remove stats --yes");
    site.sql("DELETE FROM effect");
    site.postbox("consumers add other --type paid --yes");

    site.folder.run(&["consumers", "rename", "other", "stats", "--yes"]).failed_with(1, &["whose inbox remains"]);
    let refused = site.folder.run(&["consumers", "add", "stats", "--since", "all", "--yes"]);
    refused.failed_with(1, &["its inbox remains"]);

    // On MySQL, only a library's worker can keep a repeat from publishing.
    if server.is_mysql() {
        site.folder.run(&Vec::from_iter(REBUILD.split(' '))).failed_with(1, &["start its worker first"]);
        stats().run_once(&site);
        site.postbox("pause stats");
    }

    site.follow(&refused.stderr, "its inbox remains", "");
    site.postbox("resume stats");
    assert_rebuilt(&site, 20);
}

fn a_killed_rebuild_under_traffic_is_repeated(server: Server) {
    let (site, _relay) = site_with_stats(server);
    let worker = stats().start(&site);

    let count = site.with_traffic(20, || {
        site.postbox("pause stats");
        site.sql("DELETE FROM effect");

        for step in 1..=2 {
            let mut command = site.folder.command(&Vec::from_iter(REBUILD.split(' ')));
            assert_eq!(command.env("FAILPOINT", format!("acting:{step}=abort")).output().unwrap().status.code(), None);
            site.folder.run(&["resume", "stats"]).failed_with(1, &["unfinished backfill or rebuild"]);
        }

        site.postbox(REBUILD);
        site.postbox("resume stats");
    });

    drop(worker);
    assert_rebuilt(&site, count);
}

fn a_gap_is_refused_before_anything_changes(server: Server) {
    let (site, relay) = site_with_stats(server);
    relay.stop();

    site.write_config("source.retention = '1s'");
    site.postbox("setup");
    let _relay = site.folder.leading_relay();
    site.wait_for_sql("SELECT count(*) FROM postbox.outbox", "0");

    site.folder.run(&Vec::from_iter(REBUILD.split(' '))).failed_with(1, &["the history is complete only from"]);
    site.deliver_numbers(20..21);
    stats().run_once(&site);
    assert_in_order(&site.applied_numbers(), 0..21);
}

fn a_handler_can_tell_a_backfill(server: Server) {
    let (site, _relay) = site_with_stats(server);
    site.sql("UPDATE postbox.outbox SET created_at = created_at - INTERVAL '2' DAY");

    site.postbox("consumers add search --type placed --since all --yes");
    site.deliver_numbers(20..21);

    let facts = Arc::new(Mutex::new(Vec::new()));
    let seen = facts.clone();
    let service = move |event: &QueuedEvent| {
        let age_days = event.published_at.elapsed().unwrap_or_default().as_secs() / 86_400;
        seen.lock().unwrap().push((event.is_backfill, age_days));
        Ok(())
    };
    Program { service: Some(Arc::new(service)), ..Program::new("search", &["placed"]) }.run_once(&site);

    let mut facts = facts.lock().unwrap().clone();
    facts.sort_unstable();
    assert_eq!(facts, [vec![(false, 0)], vec![(true, 2); 20]].concat());
}
