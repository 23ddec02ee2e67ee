//! `postbox setup`, as a command, as an option of `postbox run`, and as a printed script.

use super::{arguments, with_programs};
use crate::support::harness::Folder;
use crate::support::site::{Server, Site, on_both};

on_both! {
    a_relay_keeps_the_first_events_for_the_first_consumer
    run_sets_up_before_the_application_starts
    the_printed_script_installs_what_the_command_does
}

fn assert_set_up(site: &Site) {
    if site.server.is_postgres() {
        assert_eq!(site.value("SELECT postbox.commit_order()"), "t");
    }

    site.folder.ok(&["check"]);

    // A relay without a sink prints the events of a database that was only migrated.
    let event = site.publish("order.placed");
    let relay = site.folder.relay(&[]);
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
    assert_eq!(first.contains("must update its row before it publishes"), server.is_mysql(), "{first}");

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
fn it_creates_no_database_that_nobody_has_named() {
    let folder = Folder::new();

    for arguments in [&["setup"][..], &["setup", "--print"]] {
        folder.run(arguments).failed_with(2, &["no database is configured", "DATABASE_URL"]);
    }
    assert!(!folder.file("postbox.db").exists());
}
