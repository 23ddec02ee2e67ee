//! Tests replays of events whose ids have expired from the inbox, so that it cannot recognize them as duplicates.
//!
//! A consumer's horizon, in the table `inbox_horizon`, is the time of its newest expired id.
//!
//! A replay sends published events again. Those from before the horizon are set aside, unless the operator consents to
//! repeats.
//!
//! A `DeploySite` is a database with an outbox and a queue. Its `apply` acts as a consumer's worker, and returns the types
//! of the applied events. `on_both!` runs each function as a test on PostgreSQL and on MySQL.

use crate::deploys::DeploySite;
use crate::support::harness::until;
use crate::support::site::{Server, on_both};
use postbox::schema::{MYSQL, POSTGRES, Part};
use std::time::Duration;

on_both!(
    a_late_replay_repeats_nothing_without_consent
    a_late_replay_through_a_broker_repeats_nothing
    a_late_replay_brings_a_topic_that_the_consumer_has_added
    a_replay_can_name_one_consumer
    an_old_event_that_comes_for_the_first_time_is_applied
    the_horizon_survives_a_longer_retention_and_a_rename
    applying_a_long_dead_event_renews_its_id
    the_upgrade_gives_a_horizon_only_to_a_consumer_that_has_forgotten
);

/// Publishes an event that was written 40 days ago, which is beyond the inbox's default retention of 30 days.
fn publish_old(site: &DeploySite, event_type: &str) {
    let seconds = jiff::Timestamp::now().as_second().unsigned_abs() - 40 * 86_400;
    let id = uuid::Uuid::new_v7(uuid::Timestamp::from_unix(uuid::NoContext, seconds, 0));

    // The run on MySQL covers an id that contains no timestamp.
    let id = if site.server.is_mysql() { postbox::to_event_id(event_type).unwrap() } else { id };

    site.sql(&format!(
        "INSERT INTO postbox.outbox (event_id, aggregate_type, aggregate_id, event_type, created_at)
         VALUES ('{id}', '{}', '1', '{event_type}', now() - INTERVAL '40' DAY)",
        site.database
    ));
}

/// Lets 40 days pass for the inbox, and its ids expire.
fn expire_inbox(site: &DeploySite) {
    site.sql("UPDATE postbox.inbox SET accepted_at = accepted_at - INTERVAL '40' DAY");

    let running = site.run("--consumer billing");
    until("the ids have expired", || site.sql("SELECT 1 FROM postbox.inbox").is_empty());
    running.stop();
}

/// The consumer `billing` has applied the events `old` and `recent`, and has forgotten the first.
fn aged_site(server: Server) -> DeploySite {
    let mut site = DeploySite::new(server);
    // The outbox must keep the old event for longer than the inbox keeps its id, or there would be nothing to replay.
    site.folder.set_env("POSTBOX__SOURCE__RETENTION", "90d");
    site.postbox("migrate");

    publish_old(&site, "old");
    // `postbox run` delivers the pending events before it exits.
    site.run("--consumer billing").stop();
    assert_eq!(site.apply("billing"), "old");
    expire_inbox(&site);

    site.publish("recent");
    site.run("--consumer billing").stop();
    assert_eq!(site.apply("billing"), "recent");
    site
}

/// Replays everything while `postbox run` has these options, and returns the command's output.
fn replay(site: &DeploySite, config: &str, consumer: &str) -> String {
    let read_count = format!("SELECT received + duplicates FROM postbox.queue_receiver WHERE consumer = '{consumer}'");
    let count = || site.sql(&read_count)[0][0].parse::<usize>().unwrap();
    let expected = count() + site.sql("SELECT 1 FROM postbox.outbox").len();

    let running = site.run(config);
    let output = site.postbox(format!("events replay --since 90d --yes {config}").trim_end());
    until("the replay has arrived", || count() >= expected);
    running.stop();
    output
}

fn a_late_replay_repeats_nothing_without_consent(server: Server) {
    let site = aged_site(server);
    site.postbox("consumers add search --yes");

    let preview = replay(&site, "", "billing");
    assert!(preview.contains("consumer billing has forgotten") && !preview.contains("search"), "{preview}");
    // `billing` sets `old` aside, and drops `recent` as a duplicate. `search` is new, so it has no horizon.
    assert_eq!(["billing", "search"].map(|name| site.apply(name)), ["", "old recent"]);

    // The operator consents by running the command in the hint, whose last argument is quoted.
    let report = site.postbox("check");
    let (_, finding) = report.split_once("has set aside 1 ").unwrap();
    let hint = finding.split('`').nth(1).unwrap();
    let (command, error) = hint.split_once(" '").unwrap();
    let arguments = command.split(' ').skip(1).chain([error.trim_end_matches('\''), "--yes"]);
    site.folder.ok(&Vec::from_iter(arguments));

    assert_eq!(site.apply("billing"), "old");
    assert!(!site.postbox("check").contains("set aside"));
}

fn a_late_replay_through_a_broker_repeats_nothing(server: Server) {
    let site = aged_site(server);
    let config = format!("--config {}", site.broker_file(&[("billing", "")]));

    // The preview can only warn about consumers behind a broker. The receiver sets the event aside, as `discarded`.
    assert!(replay(&site, &config, "billing").contains("out of sight"));
    assert_eq!(site.sql("SELECT event_type, state FROM postbox.queue_event"), [["old", "discarded"]]);
}

fn a_late_replay_brings_a_topic_that_the_consumer_has_added(server: Server) {
    let mut site = DeploySite::new(server);
    site.folder.set_env("POSTBOX__SOURCE__RETENTION", "90d");
    site.postbox("migrate");

    let stream = "sink = 'queue'\nroutes = [{ topic = '{event_type}' }]";
    let config = |keys| format!("--config {}", site.file(stream, "from = 'queue'", &[("billing", keys), ("rest", "")]));
    for event_type in ["order", "refund", "invoice"] {
        publish_old(&site, event_type);
    }

    let first = config("topics = ['order']");
    site.run(&first).stop();
    assert_eq!(site.apply("billing"), "order");

    site.sql("UPDATE postbox.inbox SET accepted_at = accepted_at - INTERVAL '40' DAY");
    let running = site.run(&first);
    site.wait_for_sql("SELECT count(*) FROM postbox.inbox", "0");
    running.stop();

    // `order` has been applied, so it is set aside.
    replay(&site, &config("topics = ['order', 'refund']"), "rest");
    assert_eq!(site.apply("billing"), "refund");

    let third = config("topics = ['order', 'refund', 'invoice']");
    site.run(&third).stop();
    site.postbox(&format!("events replay --since 90d --consumer billing --yes {third}"));
    assert_eq!(site.apply("billing"), "invoice");
}

fn a_replay_can_name_one_consumer(server: Server) {
    let site = aged_site(server);

    // The new consumer would otherwise inherit the events.
    site.pass_an_hour();
    site.postbox("consumers add search --yes");

    site.postbox("events replay --since 90d --consumer search --dry-run");
    site.postbox("events replay --type old --consumer search --yes");
    assert_eq!(site.sql("SELECT consumer, event_type FROM postbox.queue"), [["search", "old"]]);

    let output = site.postbox("events replay --since 90d --consumer billing --yes");
    assert!(output.contains("1 events are left out") && output.contains("--allow-repeats"), "{output}");
    assert_eq!(site.apply("billing"), "");

    site.folder.run(&["events", "replay", "--since", "90d", "--allow-repeats"]).failed_with(2, &["--consumer"]);

    // The repeat comes after `recent`, which needs its own consent.
    let repeat = "events replay --since 90d --consumer billing --allow-repeats --yes";
    site.folder.run(&Vec::from_iter(repeat.split(' '))).failed_with(1, &["add --allow-late"]);
    site.postbox(&format!("{repeat} --allow-late"));
    assert_eq!(site.apply("billing"), "old");
}

/// For example, a timer is delivered long after it was written.
fn an_old_event_that_comes_for_the_first_time_is_applied(server: Server) {
    let site = aged_site(server);
    publish_old(&site, "due");
    site.run("--consumer billing").stop();

    assert_eq!(site.apply("billing"), "due");
}

fn the_horizon_survives_a_longer_retention_and_a_rename(server: Server) {
    let site = aged_site(server);

    // The check warns that the outbox outlasts the inbox. Its hint is SQL that raises the inbox's retention, which cannot
    // bring back the expired id.
    let report = site.postbox("check");
    let (_, finding) = report.split_once("keeps its events for").unwrap();
    let (_, hint) = finding.split_once("run ").unwrap();
    site.sql(hint.lines().next().unwrap());
    assert!(!site.postbox("check").contains("keeps its events for"));

    site.postbox("consumers rename billing invoicing --yes");
    site.postbox("consumers backfill invoicing --since 90d --yes");
    replay(&site, "", "invoicing");
    assert_eq!(site.apply("invoicing"), "");
}

fn applying_a_long_dead_event_renews_its_id(server: Server) {
    let site = DeploySite::new(server);
    site.publish("placed");
    site.run("--consumer billing").stop();

    site.sql("UPDATE postbox.queue SET state = 'dead', received_at = received_at - INTERVAL '40' DAY");
    expire_inbox(&site);
    site.postbox("events retry --consumer billing --yes");
    assert_eq!(site.apply("billing"), "placed");

    // The inbox has the id again, so the replay is dropped as a duplicate instead of being set aside.
    replay(&site, "", "billing");
    assert!(site.sql("SELECT 1 FROM postbox.queue").is_empty());
}

/// Replaces the schema with the inbox and the queue of release 0.4.0.
fn install_earlier_queue(site: &DeploySite) {
    let (parts, clear) = if site.server.is_postgres() {
        (POSTGRES, "DROP SCHEMA postbox CASCADE; COMMIT;".to_owned())
    } else {
        (MYSQL, format!("DROP DATABASE {};", site.database))
    };

    // Each step is one migration, so the first `version` steps install that version.
    let scripts = [("inbox", 2), ("queue", 4)].map(|(name, version)| {
        let part = parts.iter().find(|part| part.name == name).unwrap();
        let earlier = Part { steps: &part.steps[..version], ..*part };

        if site.server.is_postgres() {
            postbox_sources::postgres::migrate::script("postbox", &earlier, Duration::from_secs(60)).unwrap()
        } else {
            postbox_db::internal::mysql::script(&site.database, &earlier, 0)
        }
    });
    site.sql(&format!("{clear}\n{}", scripts.join("\n")));
}

fn the_upgrade_gives_a_horizon_only_to_a_consumer_that_has_forgotten(server: Server) {
    let site = DeploySite::new(server);
    install_earlier_queue(&site);

    // The migration infers that ids have expired if a consumer has received more events than the inbox has ids.
    site.sql("INSERT INTO postbox.queue_receiver (consumer, received) VALUES ('billing', 1), ('search', 1)");
    site.sql(&format!("SELECT postbox.accept('search', '{}')", uuid::Uuid::now_v7()));

    site.postbox("migrate queue");
    assert_eq!(site.sql("SELECT consumer FROM postbox.inbox_horizon"), [["billing"]]);
}
