//! Tests delivery to subscribers, which are consumers that have subscribed in the database and need no configuration file.
//!
//! `arguments(options, script)` stands for `postbox run OPTIONS -- sh -c SCRIPT`. `start` runs that in the background, and
//! keeps the script waiting for a signal. `on_both!` runs each test on PostgreSQL and on MariaDB.

use super::{arguments, start, with_programs};
use crate::receive::{Server, on_both};
use crate::support::harness::{Folder, until};
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};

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
struct Shop {
    folder: Folder,
    server: Server,
    database: String,
}

impl Shop {
    fn new(server: Server) -> Shop {
        let url = match server {
            Server::Postgres => Postgres::shared(PgVersion::installed()).create_database(),
            Server::MySql => MariaDb::shared().url(&MariaDb::shared().create_database()),
        };
        let database = url.rsplit('/').next().unwrap().to_owned();

        // On MySQL the schema is a database, which the tests must not share.
        let schema = if server == Server::Postgres { "postbox" } else { &database };
        let folder = Folder::new().env("DATABASE_URL", &url).env("POSTBOX__SOURCE__SCHEMA", schema);
        Shop { folder: with_programs(folder), server, database }
    }

    fn sql(&self, sql: &str) -> Vec<Vec<String>> {
        self.server.run(&self.database, sql).unwrap()
    }

    fn call(&self, routine: &str) -> Result<(), String> {
        let keyword = if self.server == Server::Postgres { "SELECT" } else { "CALL" };
        self.server.run(&self.database, &format!("{keyword} postbox.{routine}")).map(drop)
    }

    fn publish(&self, event_type: &str) -> String {
        self.folder.ok(&["publish", "order", "1", event_type, "{}"]).stdout.trim().into()
    }

    /// The types of the events in a consumer's queue.
    fn queued(&self, consumer: &str) -> Vec<String> {
        self.sql(&format!("SELECT event_type FROM postbox.queue WHERE consumer = '{consumer}' ORDER BY id")).concat()
    }
}

fn one_command_installs_subscribes_and_delivers(server: Server) {
    let shop = Shop::new(server);
    shop.folder.run(&arguments(&BILLING[1..], "true")).failed_with(1, &["add --migrate"]);
    // `main` is the default stream's name, which no consumer may have.
    shop.folder.run(&arguments(&["--migrate", "--consumer", "main"], "true")).failed_with(2, &["main"]);

    for event_type in ["first", "second"] {
        // The event's id goes to stderr, so anything on stdout would be an event that the relay has printed.
        let ended = shop.folder.ok(&arguments(&BILLING, &format!("postbox publish order 1 {event_type} {{}} >&2")));
        assert_eq!(ended.stdout, "");
    }

    assert_eq!(shop.queued("billing"), ["first", "second"]);
}

fn events_wait_for_subscriptions_that_were_lost(server: Server) {
    let shop = Shop::new(server);
    shop.folder.ok(&arguments(&BILLING, "true"));

    // The repair creates the table again, but cannot restore its subscriptions.
    shop.sql("DROP TABLE postbox.queue_consumer CASCADE");
    assert!(shop.folder.run(&["migrate", "queue"]).stderr.contains("`postbox repair`"));
    shop.folder.ok(&["repair", "--yes"]);

    // The first relay starts without subscriptions, and the second loses them while it runs. Neither may fall back to
    // printing, which would count the events as published.
    for (event_type, is_emptied) in [("first", false), ("second", true)] {
        let relay = shop.folder.relay(&[]);
        if is_emptied {
            shop.publish("between");
            until("the relay has seen the subscriber", || shop.queued("billing").len() == 2);
            shop.sql("DELETE FROM postbox.queue_consumer");
        }

        shop.publish(event_type);
        relay.stderr.wait_for("no consumer has subscribed");
        shop.call("subscribe('billing')").unwrap();
        until("the event is queued", || shop.queued("billing").iter().any(|queued| queued == event_type));

        assert_eq!(relay.stdout.text(), "");
        relay.stop();
    }
}

fn services_that_share_a_database_get_every_event(server: Server) {
    let shop = Shop::new(server);
    let billing = start(&shop.folder, &BILLING, STOPS_CLEANLY);
    shop.publish("before");
    until("billing has the event", || shop.queued("billing") == ["before"]);

    // This relay stands by, so the first one must deliver to a consumer that its own options do not name.
    let shipping = start(&shop.folder, &["--migrate", "--consumer", "shipping"], STOPS_CLEANLY);
    shipping.stderr.wait_for("consumer billing has subscribed too");
    shipping.stderr.wait_for("consumer shipping subscribes now, and lacks");
    shop.publish("both");
    until("shipping has the event", || shop.queued("shipping") == ["both"]);
    assert!(!shipping.stderr.text().contains("lease acquired"));

    billing.stop();
    shop.publish("after");
    until("the standby has delivered it", || shop.queued("shipping") == ["both", "after"]);
    assert_eq!(shop.queued("billing"), ["before", "both", "after"]);

    shop.call("unsubscribe('billing')").unwrap();
    shop.publish("last");
    // `postbox run` delivers the pending events before it exits, so no wait is needed.
    shipping.stop();
    assert_eq!(shop.queued("shipping"), ["both", "after", "last"]);
    assert_eq!(shop.queued("billing"), ["before", "both", "after"]);

    shop.folder.ok(&["consumers", "remove", "billing", "--yes"]);
    assert!(!shop.folder.ok(&["status"]).stdout.contains("billing"));
}

fn a_stream_that_had_a_sink_is_not_taken_over(server: Server) {
    let shop = Shop::new(server);
    let mut without_file = start(&shop.folder, &BILLING, STOPS_CLEANLY);
    without_file.stderr.wait_for("lease acquired");

    // As in a rolling deploy that adds a broker. The old replica stops delivering, and keeps its application running.
    let endpoint = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let webhook = format!("url = 'http://{}/', secret = 'whsec_{}'", endpoint.local_addr().unwrap(), "abcd".repeat(8));
    let config = format!("[stream.main]\nsink = 'webhook'\nwebhook = {{ {webhook}, allow_private = true }}");
    std::fs::write(shop.folder.file("sink.toml"), config).unwrap();

    let with_file = start(&shop.folder, &["--config", "sink.toml"], STOPS_CLEANLY);
    with_file.stderr.wait_for("lease acquired");
    with_file.stop();

    without_file.stderr.wait_for("has run with a sink");
    assert!(!without_file.has_exited());
    without_file.stop();

    // A process that lacks the file must not start, because it would divert the sink's events into the queues.
    shop.publish("kept");
    let ended = shop.folder.run(&arguments(&["--migrate", "--consumer", "shipping"], "touch started"));

    ended.failed_with(2, &["has delivered to a broker", "--config"]);
    assert!(!shop.folder.file("started").exists());
    assert_eq!(shop.sql("SELECT consumer FROM postbox.queue_consumer"), [["billing"]]);
    assert_eq!(shop.queued("billing"), [""; 0]);
}

fn a_migration_can_subscribe_a_consumer(server: Server) {
    let shop = Shop::new(server);

    // The application creates the tables after the relay has started, as Flyway does.
    let running = start(&shop.folder, &[], STOPS_CLEANLY);
    running.stderr.wait_for("refused the stream");
    shop.folder.ok(&["migrate", "outbox", "queue"]);
    shop.publish("waited");
    running.stderr.wait_for("no consumer has subscribed");

    shop.call("subscribe('billing')").unwrap();
    until("the event is queued", || shop.queued("billing") == ["waited"]);
    running.stop();

    // A name must not be empty, begin with a space, or be that of the default stream. The last one has 102 bytes.
    for name in ["''", "' billing'", "'main'", "NULL", &format!("'{}'", "é".repeat(51))] {
        assert!(shop.call(&format!("subscribe({name})")).unwrap_err().contains("1 to 100 bytes"), "{name}");
    }
    assert!(shop.call("unsubscribe('nobody')").unwrap_err().contains("there is no"));

    // `subscribe` and a configuration file must give a consumer the same default policy, so the two rows are equal.
    let config = "stream.main.sink = 'queue'\nreceive.configured.from = 'queue'";
    std::fs::write(shop.folder.file("sink.toml"), config).unwrap();
    shop.folder.ok(&["migrate", "--config", "sink.toml"]);
    let policy = "attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, refuses_commit, recognition";
    assert_eq!(shop.sql(&format!("SELECT DISTINCT {policy} FROM postbox.queue_consumer")).len(), 1);

    // This configuration delivers nothing to the subscriber.
    std::fs::write(shop.folder.file("sink.toml"), "stream.main.sink = 'stdout'").unwrap();
    let warning = "consumer billing has subscribed, but";
    assert!(shop.folder.ok(&arguments(&["--config", "sink.toml"], "true")).stderr.contains(warning));
    assert!(shop.folder.run(&["check", "--config", "sink.toml"]).stdout.contains(warning));
}

fn other_commands_find_the_subscribers(server: Server) {
    let shop = Shop::new(server);
    shop.folder.ok(&["migrate"]);
    let relay = shop.folder.leading_relay();
    shop.publish("printed");
    relay.stdout.wait_for("printed");

    // A relay without a sink stops printing once the events have a consumer.
    shop.folder.ok(&arguments(&BILLING, "true"));
    // None of the following commands may reset this policy to its default.
    shop.sql("UPDATE postbox.queue_consumer SET attempts_max = 3");
    let id = shop.publish("queued");
    until("the event is queued", || shop.queued("billing") == ["queued"]);
    assert!(!relay.stdout.text().contains("queued"));

    for command in [&["status"][..], &["trace", &id], &["events", "list", "--consumer", "billing"]] {
        let printed = shop.folder.ok(command).stdout;
        assert!(printed.contains("billing"), "{command:?}: {printed}");
    }

    shop.folder.ok(&["pause", "billing"]);
    shop.folder.ok(&["resume", "billing"]);
    shop.folder.ok(&["migrate"]);
    relay.stop();

    assert_eq!(shop.sql("SELECT attempts_max FROM postbox.queue_consumer"), [["3"]]);
}

fn events_for_subscribers_are_never_printed(server: Server) {
    let shop = Shop::new(server);
    shop.folder.ok(&arguments(&BILLING, "postbox publish order 1 received {}"));
    shop.publish("waits");

    let assert_not_printed = |options: &[&str], problem: &str| {
        let relay = shop.folder.relay(options);
        relay.stderr.wait_for(problem);
        let printed = relay.stdout.clone();
        relay.stop();
        assert_eq!(printed.text(), "");
    };

    // With a further setting, the stream serves subscribers only if it says `sink = 'queue'`.
    std::fs::write(shop.folder.file("more.toml"), "stream.main.dead_topic = 'dead'").unwrap();
    assert_not_printed(&["--config", "more.toml"], "only if nothing else is configured");

    shop.call("unsubscribe('billing')").unwrap();
    assert_not_printed(&[], "no consumer has subscribed");

    shop.folder.ok(&arguments(&["--consumer", "shipping"], "true"));
    assert_eq!(shop.queued("shipping"), ["waits"]);

    // Commands still reach the events of a former subscriber.
    shop.call("unsubscribe('shipping')").unwrap();
    shop.folder.ok(&["events", "erase", "--aggregate", "order/1", "--discard", "--yes"]);
    assert_eq!([shop.queued("billing"), shop.queued("shipping")].concat(), [""; 0]);
}

#[test]
fn check_counts_the_connections_for_subscribers() {
    let shop = Shop::new(Server::Postgres);
    let running = start(&shop.folder, &["--migrate", "--consumer", "billing", "--consumer", "shipping"], STOPS_CLEANLY);

    shop.publish("order.placed");
    until("both have the event", || shop.queued("billing").len() == 1 && shop.queued("shipping").len() == 1);

    let count_open = "SELECT count(*)
                      FROM pg_stat_activity
                      WHERE datname = current_database() AND application_name LIKE 'postbox%'";
    // One each reads events, records outcomes and keeps the stream's state. The fourth fills the queues of both consumers.
    until("four connections are open", || shop.sql(count_open) == [["4"]]);

    let report = shop.folder.ok(&["check"]);
    assert!(report.stdout.contains("keep 4 open"), "{report:?}");
    running.stop();
}
