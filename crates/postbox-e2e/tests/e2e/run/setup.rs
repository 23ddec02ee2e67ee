//! `postbox setup`, which is also called `migrate`: as a command, as an option of `postbox run`, and as a printed script.

use super::{arguments, with_programs};
use crate::support::harness::Folder;
use crate::support::site::{Server, Site, on_both};
use postbox_testkit::services::{PgVersion, Postgres};

on_both! {
    a_relay_keeps_the_first_events_for_the_first_consumer
    run_sets_up_before_the_application_starts
    the_printed_script_installs_what_the_command_does
    migrate_does_what_setup_does
    events_wait_in_an_outbox_that_has_no_queue
}

fn assert_set_up(site: &Site) {
    if site.server.is_postgres() {
        assert_eq!(site.value("SELECT postbox.commit_order()"), "t");
    }

    site.folder.ok(&["check"]);

    let event = site.publish("order.placed");
    let relay = site.folder.clone().without_sink().relay(&[]);
    relay.stderr.wait_for("no consumer has subscribed");

    site.call("declare_consumer('billing', '{}')").unwrap();
    site.wait_for_sql("SELECT count(*) FROM postbox.queue", "1");
    assert!(!relay.stdout.text().contains(&event));

    site.folder.ok(&["check"]);
    relay.stop();
}

fn a_relay_keeps_the_first_events_for_the_first_consumer(server: Server) {
    let site = Site::new(server);

    let first = site.folder.ok(&["setup"]).stderr;
    assert!(first.contains("created the queue") && first.contains("created the outbox"), "{first}");
    assert!(!first.contains("must update its row before it publishes"), "{first}");

    let second = site.folder.ok(&["setup"]).stderr;
    assert!(!second.contains("created"), "{second}");
    assert_set_up(&site);
}

fn run_sets_up_before_the_application_starts(server: Server) {
    let mut site = Site::new(server);
    site.folder = with_programs(site.folder);

    site.folder.ok(&arguments(&["--setup"], "postbox events list"));
    assert_set_up(&site);
}

fn migrate_does_what_setup_does(server: Server) {
    assert_set_up(&Site::migrated(server));

    let mut site = Site::new(server);
    site.folder = with_programs(site.folder);

    site.folder.ok(&arguments(&["--migrate"], "postbox events list"));
    assert_set_up(&site);
}

fn events_wait_in_an_outbox_that_has_no_queue(server: Server) {
    let site = Site::new(server).without_sink();
    site.folder.ok(&["migrate", "outbox"]);
    site.publish("order.placed");

    let relay = site.folder.relay(&[]);
    relay.stderr.wait_for("run `postbox setup` first");

    site.folder.ok(&["setup"]);
    site.folder.ok(&["consumers", "add", "billing", "--yes"]);
    site.wait_for_sql("SELECT count(*) FROM postbox.queue", "1");

    assert_eq!(relay.stdout.text(), "");
    relay.stop();
}

/// An outbox without commit order, for which no configuration has chosen that, as `postbox migrate` of 0.6.0 left it.
fn outbox_with_a_publication() -> Site {
    let site = Site::migrated(Server::Postgres);
    site.sql("SELECT postbox.set_commit_order(false); CREATE PUBLICATION debezium FOR TABLE postbox.outbox");
    site
}

#[test]
fn a_publication_of_the_outboxs_updates_needs_an_explicit_commit_order() {
    let site = outbox_with_a_publication();

    site.folder.run(&["migrate"]).failed_with(1, &["publication \"debezium\"", "Set commit_order under [source]"]);
    let error = site.try_sql(&site.folder.ok(&["migrate", "--print"]).stdout).unwrap_err();
    assert!(error.contains("publication \"debezium\""), "{error}");

    // The question is asked only before the setting is turned on.
    site.folder.clone().env("POSTBOX__SOURCE__COMMIT_ORDER", "true").ok(&["migrate"]);
    site.folder.ok(&["migrate"]);
    assert_eq!(site.value("SELECT postbox.commit_order()"), "t");
}

#[test]
fn a_trigger_on_the_outboxs_updates_needs_an_explicit_commit_order() {
    let site = Site::migrated(Server::Postgres);
    site.sql(
        "SELECT postbox.set_commit_order(false);
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE TRIGGER audit AFTER INSERT OR UPDATE ON postbox.outbox FOR EACH ROW EXECUTE FUNCTION audit()",
    );

    site.folder.run(&["migrate"]).failed_with(1, &["trigger \"audit\"", "Set commit_order under [source]"]);

    site.folder.clone().env("POSTBOX__SOURCE__COMMIT_ORDER", "true").ok(&["migrate"]);
    site.folder.ok(&["migrate"]);
    assert_eq!(site.value("SELECT postbox.commit_order()"), "t");
}

/// That plugin is Debezium's default, and reads all tables without a publication.
#[test]
fn full_tier_a_slot_of_decoderbufs_needs_an_explicit_commit_order() {
    let server = Postgres::start(PgVersion::installed()).unwrap();
    let url = server.create_database();
    let database = url.rsplit('/').next().unwrap();
    server.execute(database, "SELECT pg_create_logical_replication_slot('debezium', 'decoderbufs')").unwrap();

    let folder = Folder::new().env("DATABASE_URL", &url);
    folder.run(&["migrate"]).failed_with(1, &["slot \"debezium\"", "Set commit_order under [source]"]);
    folder.env("POSTBOX__SOURCE__COMMIT_ORDER", "false").ok(&["migrate"]);
}

/// A library's script is printed without any configuration.
#[test]
fn commit_order_stays_off_until_a_configuration_turns_it_on() {
    let site = outbox_with_a_publication();
    let with_order = |value| site.folder.clone().env("POSTBOX__SOURCE__COMMIT_ORDER", value);
    with_order("false").ok(&["migrate"]);

    site.sql(&site.folder.ok(&["migrate", "--print"]).stdout);
    site.sql("DROP PUBLICATION debezium");
    assert!(site.folder.ok(&["migrate"]).stderr.contains("commit order is off"));
    assert_eq!(site.value("SELECT postbox.commit_order()"), "f");
    assert_eq!(site.value("SELECT lacks_commit_order FROM postbox.queue_outbox_faults()"), "f");

    with_order("true").ok(&["migrate"]);
    assert_eq!(site.value("SELECT postbox.commit_order()"), "t");
}

fn the_printed_script_installs_what_the_command_does(server: Server) {
    let site = Site::new(server);
    let script = site.folder.ok(&["setup", "--print"]).stdout;

    if server.is_postgres() {
        site.sql(&script);
    } else {
        site.mysql().run("root", &script).unwrap();
    }

    assert_set_up(&site);
    assert!(!site.folder.ok(&["setup"]).stderr.contains("created"));
}

#[test]
fn the_configuration_can_keep_commit_order_off() {
    let site = Site::new(Server::Postgres).env("POSTBOX__SOURCE__COMMIT_ORDER", "false");

    site.sql(&site.folder.ok(&["setup", "--print"]).stdout);
    assert_eq!(site.value("SELECT postbox.commit_order()"), "f");

    site.folder.ok(&["setup"]);
    assert_eq!(site.value("SELECT postbox.commit_order()"), "f");
}

#[test]
fn an_outbox_with_a_sink_gets_its_queue_too() {
    let site = Site::new(Server::Postgres);
    site.write_config("stream.main.sink = 'webhook'\nstream.main.webhook.url = 'http://127.0.0.1:9/events'");

    assert!(site.folder.ok(&["setup", "--print"]).stdout.contains("queue_lane"));
    assert!(site.folder.ok(&["setup"]).stderr.contains("created the queue"));
}

#[test]
fn an_upgrade_script_refuses_a_database_that_lacks_its_release() {
    let site = Site::new(Server::Postgres);
    let script = site.folder.ok(&["setup", "--print", "--from", "0.5.0", "--no-transaction"]).stdout;

    let error = site.try_sql(&script).unwrap_err();
    assert!(error.contains("is not recorded here"), "{error}");
    assert_eq!(site.value("SELECT to_regnamespace('postbox') IS NULL"), "t");
}

#[test]
fn from_takes_a_release_or_a_version() {
    let folder = Folder::new();
    let script = |from| folder.ok(&["migrate", "queue", "--print", "--dialect", "postgres", "--from", from]).stdout;

    let after_version = script("9");
    let (_, of_queue) = after_version.split_once("-- postbox, schema").unwrap();

    assert!(
        of_queue.contains("declare_worker") && !of_queue.contains("CREATE TABLE \"postbox\".queue_lane"),
        "{of_queue}"
    );
    assert!(script("0.6.0").ends_with(of_queue));
}

#[test]
fn it_says_when_it_uses_the_default_file() {
    let folder = Folder::new();

    assert!(folder.ok(&["setup"]).stderr.contains("no database is configured"));
    assert!(folder.file("postbox.db").exists());
}

#[test]
fn a_stream_that_can_have_no_consumer_needs_a_sink() {
    let site = Site::outbox(Server::Sqlite).without_sink();
    let event = site.publish("order.placed");

    let refused = site.folder.run(&["relay", "--once"]);
    refused.failed_with(2, &["stream main has no sink", "sink = \"stdout\""]);
    site.folder.check(0, &["WARN  stream main has no sink"]);

    site.write_config("[stream.main]\nsink = \"stdout\"");
    assert!(site.folder.ok(&["relay", "--once"]).stdout.contains(&event));
}
