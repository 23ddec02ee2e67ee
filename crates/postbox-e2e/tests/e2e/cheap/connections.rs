//! Counts the connections that `postbox run` keeps for consumers in its own database, and the statements that it sends.
//!
//! The leader is the relay that holds the lease, and a standby waits for it. The connection `postbox keeper` runs short
//! periodic statements. `postbox loader` loads the aggregates that have held events, which cannot be published yet.
//! `on_both!` runs each function as a test on PostgreSQL and on MySQL.

use crate::run::start;
use crate::support::harness::{Folder, Running, until};
use crate::support::site::{Server, Site, on_both};
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};

on_both!(a_leader_keeps_four_connections_and_a_standby_one);

const PUBLISH: &str = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
                       VALUES ('order', '1', 'placed')";
const COUNT_QUEUED: &str = "SELECT count(*) FROM postbox.queue";

fn folder(site: &Site, config: &str) -> Folder {
    site.write_config(config);
    site.folder.clone().env("PATH", &std::env::var("PATH").unwrap())
}

/// Starts `postbox run` for these consumers, with an application that only waits.
fn service(folder: &Folder, consumers: &[&str]) -> Running {
    let mut options = vec!["--migrate"];
    options.extend(consumers.iter().flat_map(|name| ["--consumer", *name]));

    start(folder, &options, "trap 'exit 0' TERM")
}

fn a_leader_keeps_four_connections_and_a_standby_one(server: Server) {
    let site = Site::new(server);
    let folder = folder(&site, "");

    let sql = |sql: &str| site.sql(sql).concat();
    let count_open = if server.is_postgres() {
        "SELECT count(*)
         FROM pg_stat_activity
         WHERE datname = current_database() AND application_name LIKE 'postbox%'"
    } else {
        "SELECT count(*)
         FROM information_schema.processlist
         WHERE db = database() AND id <> connection_id()"
    };

    let leader = service(&folder, &["billing", "mail", "search", "audit", "stock"]);
    sql(PUBLISH);
    until("five consumers have the event", || sql(COUNT_QUEUED) == ["5"]);

    // Once the standby has logged this message, the monitors of both relays have polled.
    let standby = service(&folder, &["shipping"]);
    standby.stderr.wait_for("standing by");
    until("the relays keep five connections", || sql(count_open) == ["5"]);

    // The database keeps the leader's consumers, so the next event adds six rows to the first five.
    leader.stop();
    sql(PUBLISH);
    until("six consumers have the next event", || sql(COUNT_QUEUED) == ["11"]);
    until("the new leader keeps four connections", || sql(count_open) == ["4"]);
    standby.stop();
}

/// A site whose server logs each step of each statement, with its client's name.
fn logged_site() -> Site {
    let settings = [("log_min_duration_statement", "0"), ("log_line_prefix", "%a|")];
    let extra = settings.map(|(name, value)| (name.into(), value.into())).to_vec();
    let options = PgOptions { extra, ..PgOptions::default() };

    Site::on_own_server(Postgres::start_with(PgVersion::installed(), &options).unwrap())
}

/// Counts the entries of the server's log that contain all these words.
fn logged(site: &Site, words: &[&str]) -> usize {
    let log = std::fs::read(site.postgres().folder().join("log")).unwrap();
    let log = String::from_utf8_lossy(&log).replace("\n\t", " ");

    log.lines().filter(|entry| words.iter().all(|word| entry.contains(word))).count()
}

#[test]
fn batches_share_their_plans() {
    let site = logged_site();
    let config = "stream.main.sink = 'queue'
                  receive.billing = { from = 'queue' }
                  receive.refunds = { from = 'queue', event_types = ['cancelled'] }";
    let folder = folder(&site, config);
    folder.ok(&["migrate"]);
    site.make_types_old(&["placed"]);
    let relay = service(&folder, &[]);

    for events in 1..=10 {
        site.sql(PUBLISH);
        until("the event is stored", || site.sql(COUNT_QUEUED).concat() == [events.to_string()]);
    }
    relay.stop();

    assert_eq!(site.value("SELECT ignored FROM postbox.queue_counter WHERE consumer = 'refunds'"), "10");
    assert_eq!(logged(&site, &[" execute ", ".queue_store("]), 10);
    assert_eq!(logged(&site, &["SELECT topic, revision"]), 0, "a batch needs no other statement");
    // Only the first event is also stored for `refunds`, and so has a statement of its own. The other statement is parsed for
    // its first use, and once more when its second use prepares it.
    assert_eq!(logged(&site, &[" parse ", ".queue_store("]), 3);
}

#[test]
fn a_standby_renews_and_monitors_on_its_only_connection() {
    let site = logged_site();
    let folder = folder(&site, "");
    let leader = service(&folder, &["billing"]);
    leader.stderr.wait_for("lease acquired");
    let standby = service(&folder, &["shipping"]);

    let renewal = ["postbox keeper|LOG", "SET live_until_us", "'shipping'"];
    until("the standby has renewed", || logged(&site, &renewal) > 0);
    until("the queue was counted", || logged(&site, &["postbox keeper|LOG", "queue_counter"]) > 0);

    standby.stop();
    leader.stop();
}

#[test]
fn only_many_held_events_need_a_connection_for_loading() {
    let site = logged_site();
    let folder = folder(&site, "");

    let relay = service(&folder, &["billing"]);
    site.sql(PUBLISH);
    until("the event is queued", || site.sql(COUNT_QUEUED).concat() == ["1"]);
    relay.stop();
    assert_eq!(logged(&site, &["postbox loader|"]), 0);

    // The loader gets its own connection from about 1,000 held rows (`LOADER_ROWS_MIN`). Fewer load faster than a login.
    site.sql(
        "WITH events AS (
           INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
           SELECT 'order', n::text, 'placed'
           FROM generate_series(1, 1001) n
           RETURNING *
         )
         INSERT INTO postbox.held
           (stream, shard, id, key, state, event_id, aggregate_type, aggregate_id, event_type, event_created_at)
         SELECT 'main', 0, id, id, 'dead', event_id, aggregate_type, aggregate_id, event_type, created_at
         FROM events",
    );
    let relay = service(&folder, &["billing"]);
    until("the loader has connected", || logged(&site, &["postbox loader|"]) > 0);
    relay.stop();
}
