//! Tests delivery to subscribers, which are consumers that have subscribed in the database and need no configuration file.
//!
//! `arguments(options, script)` stands for `postbox run OPTIONS -- sh -c SCRIPT`. `start` runs that in the background, and
//! keeps the script waiting for a signal. `on_both!` runs each test on PostgreSQL and on MariaDB.

use super::{arguments, start, with_programs};
use crate::support::harness::until;
use crate::support::site::{Server, Site, on_both};

on_both!(
    one_command_installs_subscribes_and_delivers
    services_that_share_a_database_get_every_event
    a_stream_that_had_a_sink_is_not_taken_over
    a_migration_can_subscribe_a_consumer
    other_commands_find_the_subscribers
    events_for_subscribers_are_never_printed
    events_wait_for_subscriptions_that_were_lost
);

const BILLING: [&str; 3] = ["--migrate", "--consumer", "billing"];
const STOPS_CLEANLY: &str = "trap 'exit 0' TERM";

/// An empty database, and a folder without a configuration file.
fn empty_site(server: Server) -> Site {
    let mut site = Site::new(server);
    site.folder = with_programs(site.folder).without_sink();
    site
}

/// The types of the events in a consumer's queue.
fn queued(site: &Site, consumer: &str) -> Vec<String> {
    site.sql(&format!("SELECT event_type FROM postbox.queue WHERE consumer = '{consumer}' ORDER BY id")).concat()
}

fn one_command_installs_subscribes_and_delivers(server: Server) {
    let site = empty_site(server);
    site.folder.run(&arguments(&BILLING[1..], "true")).failed_with(1, &["add --setup"]);
    // `main` is the default stream's name, which no consumer may have.
    site.folder.run(&arguments(&["--migrate", "--consumer", "main"], "true")).failed_with(2, &["main"]);

    for event_type in ["first", "second"] {
        // The event's id goes to stderr, so anything on stdout would be an event that the relay has printed.
        let ended = site.folder.ok(&arguments(&BILLING, &format!("postbox publish order 1 {event_type} {{}} >&2")));
        assert_eq!(ended.stdout, "");
    }

    assert_eq!(queued(&site, "billing"), ["first", "second"]);
}

fn events_wait_for_subscriptions_that_were_lost(server: Server) {
    let site = empty_site(server);
    site.folder.ok(&arguments(&BILLING, "true"));

    // The repair creates the table again, but cannot restore its subscriptions.
    site.sql("DROP TABLE postbox.queue_consumer CASCADE");
    assert!(site.folder.run(&["migrate", "queue"]).stderr.contains("`postbox repair`"));
    site.folder.ok(&["repair", "--yes"]);

    // The first relay starts without subscriptions, and the second loses them while it runs. Neither may fall back to
    // printing, which would count the events as published.
    for (event_type, is_emptied) in [("first", false), ("second", true)] {
        let relay = site.folder.relay(&[]);
        if is_emptied {
            site.publish("between");
            until("the relay has seen the subscriber", || queued(&site, "billing").len() == 2);
            site.sql("DELETE FROM postbox.queue_consumer");
        }

        site.publish(event_type);
        relay.stderr.wait_for("no consumer has subscribed");
        site.call("subscribe('billing')").unwrap();
        until("the event is queued", || queued(&site, "billing").iter().any(|queued| queued == event_type));

        assert_eq!(relay.stdout.text(), "");
        relay.stop();
    }
}

fn services_that_share_a_database_get_every_event(server: Server) {
    let site = empty_site(server);
    let billing = start(&site.folder, &BILLING, STOPS_CLEANLY);
    site.publish("before");
    until("billing has the event", || queued(&site, "billing") == ["before"]);

    // This relay stands by, so the first one must deliver to a consumer that its own options do not name.
    let shipping = start(&site.folder, &["--migrate", "--consumer", "shipping"], STOPS_CLEANLY);
    shipping.stderr.wait_for("consumer shipping subscribes now, and lacks");
    site.publish("both");
    until("shipping has the event", || queued(&site, "shipping") == ["both"]);
    assert!(!shipping.stderr.text().contains("lease acquired"));

    billing.stop();
    site.publish("after");
    until("the standby has delivered it", || queued(&site, "shipping") == ["both", "after"]);
    assert_eq!(queued(&site, "billing"), ["before", "both", "after"]);

    site.call("unsubscribe('billing')").unwrap();
    site.publish("last");
    // `postbox run` delivers the pending events before it exits, so no wait is needed.
    shipping.stop();
    assert_eq!(queued(&site, "shipping"), ["both", "after", "last"]);
    assert_eq!(queued(&site, "billing"), ["before", "both", "after"]);

    site.folder.ok(&["consumers", "remove", "billing", "--yes"]);
    assert!(!site.folder.ok(&["status"]).stdout.contains("billing"));
}

/// Writes `sink.toml`, whose stream goes to the returned endpoint.
fn write_webhook_file(site: &Site) -> std::net::TcpListener {
    let endpoint = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let webhook = format!("url = 'http://{}/', secret = 'whsec_{}'", endpoint.local_addr().unwrap(), "abcd".repeat(8));
    let config = format!("[stream.main]\nsink = 'webhook'\nwebhook = {{ {webhook}, allow_private = true }}");
    std::fs::write(site.folder.file("sink.toml"), config).unwrap();
    endpoint
}

fn a_stream_that_had_a_sink_is_not_taken_over(server: Server) {
    let site = empty_site(server);
    let mut without_file = start(&site.folder, &BILLING, STOPS_CLEANLY);
    without_file.stderr.wait_for("lease acquired");

    // As in a rolling deploy that adds a broker. The old replica stops delivering, and keeps its application running.
    let _endpoint = write_webhook_file(&site);
    site.call("unsubscribe('billing')").unwrap();

    let with_file = start(&site.folder, &["--config", "sink.toml"], STOPS_CLEANLY);
    with_file.stderr.wait_for("lease acquired");
    with_file.stop();

    without_file.stderr.wait_for("has run with a sink");
    assert!(!without_file.has_exited());
    without_file.stop();

    // A process that lacks the file must not start, because it would divert the sink's events into the queues.
    site.publish("kept");
    let ended = site.folder.run(&arguments(&["--migrate", "--consumer", "shipping"], "touch started"));

    ended.failed_with(2, &["has delivered to a broker", "--config"]);
    assert!(!site.folder.file("started").exists());
    assert_eq!(site.sql("SELECT consumer FROM postbox.queue_consumer"), [["billing"]]);
    assert_eq!(queued(&site, "billing"), [""; 0]);
}

fn a_migration_can_subscribe_a_consumer(server: Server) {
    let site = empty_site(server);

    // The application creates the tables after the relay has started, as Flyway does.
    let running = start(&site.folder, &[], STOPS_CLEANLY);
    running.stderr.wait_for("refused the stream");
    site.folder.ok(&["migrate", "outbox", "queue"]);
    site.publish("waited");
    running.stderr.wait_for("no consumer has subscribed");

    site.call("subscribe('billing')").unwrap();
    until("the event is queued", || queued(&site, "billing") == ["waited"]);
    running.stop();

    // A name must not be empty, begin with a space, or be that of the default stream. The last one has 102 bytes.
    for name in ["''", "' billing'", "'main'", "NULL", &format!("'{}'", "é".repeat(51))] {
        assert!(site.call(&format!("subscribe({name})")).unwrap_err().contains("1 to 100 bytes"), "{name}");
    }
    assert!(site.call("unsubscribe('nobody')").unwrap_err().contains("there is no"));

    // `subscribe` and a configuration file must give a consumer the same default policy, so the two rows are equal.
    let config = "stream.main.sink = 'queue'\nreceive.configured.from = 'queue'";
    std::fs::write(site.folder.file("sink.toml"), config).unwrap();
    site.folder.ok(&["migrate", "--config", "sink.toml"]);
    let policy = "attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, refuses_commit, recognition";
    assert_eq!(site.sql(&format!("SELECT DISTINCT {policy} FROM postbox.queue_consumer")).len(), 1);

    // This configuration delivers nothing to the subscriber.
    let _endpoint = write_webhook_file(&site);
    let warning = "consumer billing has subscribed, but";
    site.folder.run(&arguments(&["--config", "sink.toml"], "true")).failed_with(2, &[warning]);
    site.folder.run(&["relay", "--once", "--config", "sink.toml"]).failed_with(1, &[warning]);
    assert!(site.folder.run(&["check", "--config", "sink.toml"]).stdout.contains(&format!("FAIL  {warning}")));

    for name in ["billing", "configured"] {
        site.folder.ok(&["consumers", "remove", name, "--yes"]);
    }
    site.folder.ok(&["relay", "--once", "--config", "sink.toml"]);
}

/// An outbox on MySQL has only one stream.
#[test]
fn the_hinted_second_stream_keeps_a_subscriber_on_postgres() {
    let site = empty_site(Server::Postgres);
    site.folder.ok(&["setup", "outbox", "queue"]);
    site.call("subscribe('billing')").unwrap();

    let _endpoint = write_webhook_file(&site);
    site.folder.run(&["relay", "--once", "--config", "sink.toml"]).failed_with(1, &["to a second stream"]);

    let file = site.folder.file("sink.toml");
    let external = std::fs::read_to_string(&file).unwrap().replace("stream.main", "stream.external");
    std::fs::write(&file, format!("[stream.main]\nsink = 'queue'\n{external}")).unwrap();

    let _running = start(&site.folder, &["--config", "sink.toml"], STOPS_CLEANLY);
    site.publish("placed");
    until("the event is queued", || queued(&site, "billing") == ["placed"]);
}

#[test]
fn grants_without_a_part_name_those_of_the_queue() {
    let site = empty_site(Server::Postgres);
    let notice = site.folder.ok(&["setup", "--print", "--roles", "writer,relay"]).stderr;

    let hinted = site.folder.shell(notice.split('`').nth(1).unwrap());
    assert!(hinted.stdout.contains("queue_event"), "{hinted:?}");
}

fn other_commands_find_the_subscribers(server: Server) {
    let site = empty_site(server);
    site.folder.ok(&["migrate"]);
    let relay = site.folder.leading_relay();

    site.folder.ok(&arguments(&BILLING, "true"));
    // None of the following commands may reset this policy to its default.
    site.sql("UPDATE postbox.queue_consumer SET attempts_max = 3");
    let id = site.publish("queued");
    until("the event is queued", || queued(&site, "billing") == ["queued"]);
    assert_eq!(relay.stdout.text(), "");

    for command in [&["status"][..], &["trace", &id], &["events", "list", "--consumer", "billing"]] {
        let printed = site.folder.ok(command).stdout;
        assert!(printed.contains("billing"), "{command:?}: {printed}");
    }

    site.folder.ok(&["pause", "billing"]);
    site.folder.ok(&["resume", "billing"]);
    site.folder.ok(&["migrate"]);
    relay.stop();

    assert_eq!(site.sql("SELECT attempts_max FROM postbox.queue_consumer"), [["3"]]);
}

fn events_for_subscribers_are_never_printed(server: Server) {
    let site = empty_site(server);
    site.folder.ok(&arguments(&BILLING, "postbox publish order 1 received {}"));
    site.publish("waits");

    let assert_not_printed = |options: &[&str], problem: &str| {
        let relay = site.folder.relay(options);
        relay.stderr.wait_for(problem);
        let printed = relay.stdout.clone();
        relay.stop();
        assert_eq!(printed.text(), "");
    };

    // With a further setting, the stream serves subscribers only if it says `sink = 'queue'`.
    std::fs::write(site.folder.file("more.toml"), "stream.main.dead_topic = 'dead'").unwrap();
    site.folder.run(&["relay", "--config", "more.toml"]).failed_with(2, &["stream main has no sink"]);

    site.call("unsubscribe('billing')").unwrap();
    assert_not_printed(&[], "no consumer has subscribed");

    site.folder.ok(&arguments(&["--consumer", "shipping"], "true"));
    assert_eq!(queued(&site, "shipping"), ["waits"]);

    // Commands still reach the events of a former subscriber.
    site.call("unsubscribe('shipping')").unwrap();
    site.folder.ok(&["events", "erase", "--aggregate", "order/1", "--discard", "--yes"]);
    assert_eq!([queued(&site, "billing"), queued(&site, "shipping")].concat(), [""; 0]);
}

#[test]
fn check_counts_the_connections_for_subscribers() {
    let site = empty_site(Server::Postgres);
    let running = start(&site.folder, &["--migrate", "--consumer", "billing", "--consumer", "shipping"], STOPS_CLEANLY);

    site.publish("order.placed");
    until("both have the event", || queued(&site, "billing").len() == 1 && queued(&site, "shipping").len() == 1);

    let count_open = "SELECT count(*)
                      FROM pg_stat_activity
                      WHERE datname = current_database() AND application_name LIKE 'postbox%'";
    // One each reads events, records outcomes and keeps the stream's state. The fourth fills the queues of both consumers.
    until("four connections are open", || site.sql(count_open) == [["4"]]);

    let report = site.folder.ok(&["check"]);
    assert!(report.stdout.contains("keep 4 open"), "{report:?}");
    running.stop();
}
