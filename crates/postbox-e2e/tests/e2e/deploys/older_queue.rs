//! This release on the queue of release 0.6.0: what waits for the migration, and what the migration changes.

use super::DeploySite;
use crate::support::hints::follow_hint;
use crate::support::site::{Server, Site, on_all_servers};
use postbox::schema::{MYSQL, POSTGRES, Part};
use std::time::Duration;

on_all_servers! {
    a_relay_waits_and_loses_nothing
    a_receiver_waits_and_loses_nothing
    run_starts_the_application_after_the_migration
    commands_fail_with_the_upgrade_step
    only_a_declared_ten_attempts_stay
    the_printed_script_upgrades_too
    declare_worker_needs_a_workers_id
    a_worker_with_single_grants_can_declare_itself
}

const OUTDATED: &str = "this release of postbox needs version";
const WORKER: &str = "00000000-0000-4000-8000-000000000001";

/// The queue's version in release 0.6.0.
fn released_version(server: Server) -> usize {
    if server.is_postgres() { 9 } else { 7 }
}

/// A site with today's outbox, and with the subscriber `billing` in the queue of release 0.6.0.
fn older_site(server: Server) -> DeploySite {
    let site = Site::new(server).with_short_lease().env("PATH", "/usr/bin:/bin");
    site.folder.ok(&["migrate", "outbox", "inbox"]);

    let parts = if server.is_postgres() { POSTGRES } else { MYSQL };
    let queue = parts.iter().find(|part| part.name == "queue").unwrap();
    let older = Part { steps: &queue.steps[..released_version(server)], ..*queue };

    if server.is_postgres() {
        site.sql(&postbox_sources::postgres::migrate::script("postbox", &older, Duration::ZERO).unwrap());
    } else {
        site.mysql().run("root", &postbox_db::internal::mysql::script(&site.database, &older, 0)).unwrap();
    }

    add_subscriber(&site, "billing", 10);
    DeploySite { site: site.without_sink() }
}

/// The older migrations lack the routines that a later one has replaced, such as `subscribe`.
fn add_subscriber(site: &Site, name: &str, attempts_max: u32) {
    site.sql(&format!(
        "INSERT INTO postbox.queue_receiver (consumer)
         VALUES ('{name}');

         INSERT INTO postbox.queue_consumer
           (consumer, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, recognition, is_subscribed)
         VALUES ('{name}', {attempts_max}, 1000, 300000, 5000, TRUE, 'whole', TRUE)"
    ));
}

fn attempts(site: &DeploySite) -> String {
    let rows = site.sql("SELECT consumer, attempts_max FROM postbox.queue_consumer ORDER BY consumer");
    Vec::from_iter(rows.iter().map(|row| row.join(":"))).join(" ")
}

/// A stream that prints also serves the subscribers, so it must not print an event that they would then miss.
fn a_relay_waits_and_loses_nothing(server: Server) {
    for stream in ["", "stream.main.sink = 'queue'", "stream.main.sink = 'stdout'"] {
        let site = older_site(server);
        site.write_config(stream);
        site.publish("placed paid");

        let relay = site.folder.leading_relay();
        let line = relay.stderr.wait_for("cannot store in a consumer's queue");
        assert!(line.contains(OUTDATED) && line.contains("`postbox setup`"), "{line}");
        assert_eq!(site.number("SELECT count(*) FROM postbox.queue"), 0, "{stream}");
        assert_eq!(relay.stdout.text(), "", "{stream}");

        site.postbox("migrate");
        site.wait_for_queued("billing", 2);
        assert_eq!(site.apply("billing"), "placed paid", "{stream}");
        relay.stop();
    }
}

fn a_receiver_waits_and_loses_nothing(server: Server) {
    let site = older_site(server);
    let file = site.broker_file(&[("mail", "")]);
    site.publish("placed paid");

    // The stream goes on, because its sink is the broker.
    let relay = site.folder.relay(&["--config", &file]);
    let receiver = site.folder.start(&["receive", "--config", &file]);
    receiver.stderr.wait_for(OUTDATED);
    assert_eq!(site.number("SELECT count(*) FROM postbox.queue"), 0);

    site.postbox("migrate queue");
    site.wait_for_queued("mail", 2);
    assert_eq!(site.apply("mail"), "placed paid");

    receiver.stop();
    relay.stop();
}

fn run_starts_the_application_after_the_migration(server: Server) {
    let site = older_site(server);

    let mut run = site.folder.start(&["run", "--consumer", "mail", "--", "echo", "started"]);
    run.stderr.wait_for(OUTDATED);
    assert_eq!(run.stdout.text(), "");

    site.postbox("migrate");
    run.stdout.wait_for("started");
    assert_eq!(run.wait(), 0);
    assert_eq!(attempts(&site), "billing:300 mail:300");
}

/// The consumer is either only stored, or also in the configuration file.
fn commands_fail_with_the_upgrade_step(server: Server) {
    for config in ["", "stream.main.sink = 'queue'\nreceive.billing.from = 'queue'"] {
        let site = older_site(server);
        site.write_config(config);

        for command in
            ["status", "consumers", "consumers add mail --yes", "events list --consumer billing", "pause billing"]
        {
            let exited = site.folder.run(&Vec::from_iter(command.split(' ')));
            exited.failed_with(1, &[OUTDATED, "`postbox setup`", "Upgrading from 0.7.0"]);
        }

        let check = site.folder.run(&["check"]);
        assert_ne!(check.code, Some(0));
        assert!(!check.stdout.contains("no consumer has subscribed"), "{}", check.stdout);
        follow_hint(&site.folder, OUTDATED);
    }
}

/// The queue's migrations accept MySQL's inbox from version 3 on, whose expiry records no horizons.
#[test]
fn mysql_commands_fail_on_an_older_inbox() {
    let site = DeploySite::new(Server::MySql);
    site.call("subscribe('billing')").unwrap();
    site.sql("DELETE FROM postbox.migration WHERE part = 'inbox' AND version = 4");

    let status = || site.folder.run(&["status"]);
    status().failed_with(1, &["the inbox has version 3", "`postbox setup`"]);

    site.postbox("setup");
    assert_eq!(status().code, Some(0));
}

fn only_a_declared_ten_attempts_stay(server: Server) {
    let site = older_site(server);
    for (consumer, attempts_max, options) in
        [("default", 10, "{}"), ("ten", 10, r#"{"attempts_max": 10}"#), ("three", 3, r#"{"attempts_max": 3}"#)]
    {
        add_subscriber(&site, consumer, attempts_max);

        let declarer = if server.is_postgres() { "gen_random_uuid()" } else { "unhex(repeat('0', 32))" };
        site.sql(&format!(
            "INSERT INTO postbox.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
             VALUES ('{consumer}', {declarer}, 'sql', '{options}', 1, 1, 1)"
        ));
    }
    assert_eq!(attempts(&site), "billing:10 default:10 ten:10 three:3");

    site.postbox("migrate queue");
    assert_eq!(attempts(&site), "billing:300 default:300 ten:10 three:3");
}

fn the_printed_script_upgrades_too(server: Server) {
    let site = older_site(server);

    let script =
        site.folder.ok(&["migrate", "queue", "--print", "--from", &released_version(server).to_string()]).stdout;
    assert!(!script.contains(".unsubscribe("), "the script replaces a routine that has not changed");

    if server.is_postgres() {
        site.sql(&script);
    } else {
        site.mysql().run("root", &script).unwrap();
    }

    site.call(&format!(r#"declare_worker('mail', '{{"worker": "{WORKER}"}}')"#)).unwrap();
    assert_eq!(attempts(&site), "billing:300 mail:300");
    site.postbox("status");
}

fn declare_worker_needs_a_workers_id(server: Server) {
    let site = DeploySite::new(server);
    let declare = |options: &str| site.call(&format!("declare_worker('mail', '{options}')"));

    assert!(declare("{}").unwrap_err().contains("must have the key worker"));
    assert!(declare(r#"{"worker": null}"#).unwrap_err().contains("worker must be a UUID"));
    assert!(declare("[").unwrap_err().contains("must be a JSON object"));
    assert_eq!(attempts(&site), "");

    // A worker that names no policy leaves the declared one alone.
    site.call(r#"declare_consumer('mail', '{"attempts_max": 3}')"#).unwrap();
    declare(&format!(r#"{{"worker": "{WORKER}"}}"#)).unwrap();
    assert_eq!(attempts(&site), "mail:3");
    assert_eq!(site.sql("SELECT kind FROM postbox.queue_declaration ORDER BY kind"), [["sql"], ["worker"]]);
}

fn a_worker_with_single_grants_can_declare_itself(server: Server) {
    let site = older_site(server);
    let user = postbox_testkit::unique_name("worker");
    let declare = format!(r#"declare_worker('billing', '{{"worker": "{WORKER}"}}')"#);

    if server.is_postgres() {
        site.sql(&format!(
            "CREATE ROLE {user};
             GRANT USAGE ON SCHEMA postbox TO {user};
             GRANT ALL ON ALL TABLES IN SCHEMA postbox TO {user};
             ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC"
        ));
        site.postbox("migrate queue");
        site.sql(&format!("SET ROLE {user}; SELECT postbox.{declare}"));
    } else {
        site.sql(&format!(
            "CREATE USER {user};
             CREATE PROCEDURE dispatch_leases() DO 1;
             CREATE PROCEDURE subscribe() DO 1;
             GRANT EXECUTE ON PROCEDURE postbox.dispatch_leases TO {user};
             GRANT EXECUTE ON PROCEDURE postbox.subscribe TO {user}"
        ));
        site.postbox("migrate queue");

        // The migration has replaced `subscribe`.
        let schema = &site.database;
        site.mysql().run(&user, &format!("CALL {schema}.{declare}; CALL {schema}.subscribe('mail')")).unwrap();
    }

    assert_eq!(site.sql("SELECT kind FROM postbox.queue_declaration"), [["worker"]]);
}
