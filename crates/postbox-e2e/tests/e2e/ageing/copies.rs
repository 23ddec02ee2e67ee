//! Tests a copy of a production database. `postbox rebase` lets the copy replace the original, and `postbox reset-copy`
//! removes its inherited events, as a staging system needs.
//!
//! A `DeploySite` is a database with an outbox and a queue. Its `apply` acts as a consumer's worker, and returns the types
//! of the applied events. `on_both!` runs each function as a test on PostgreSQL and on MySQL. `once(folder, code, count)`
//! runs `postbox relay --once`, and asserts its exit code and the number of printed events. `follow_hint` runs the command
//! that `postbox check` suggests for a problem, and asserts that the problem ends.

use crate::deploys::DeploySite;
use crate::relay::once::once;
use crate::support::harness::{Folder, refused, until};
use crate::support::hints::follow_hint;
use crate::support::site::{Server, Site, on_both};
use postbox_testkit::services::{PgVersion, Postgres};
use postbox_testkit::unique_name;

on_both!(a_reset_copy_runs_only_its_own_events the_original_is_not_reset);

const CONFIG: &str = "[stream.main]\nsink = 'queue'\n[receive.billing]\nfrom = 'queue'\n";
/// What `status` and `check` say about a copy, whose workers would otherwise apply the original's events again.
const WAITING: &str = "workers get no events";

/// The arguments of `dispatch`: the consumer, the worker's id, name and concurrency, its leases, `max` and `batch`.
const WORKER: &str = "'billing', '00000000-0000-4000-8000-000000000001', 'web-1', 1, '{}', 1, 10";

/// A site with a queued event, a pending one, a timer (a delayed event), and a position in a broker.
fn production(server: Server) -> DeploySite {
    let site = DeploySite::new(server);
    site.write_config(CONFIG);
    site.postbox("migrate");

    site.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, available_at)
         VALUES ('order', '2', 'timer', now() + INTERVAL '2' DAY);
         INSERT INTO postbox.queue_topic (consumer, topic, broker, position)
         VALUES ('billing', 'order', 'redis', '{}')",
    );
    site.publish("queued");
    once(&site.folder, 0, 0);

    site.publish("pending");
    site
}

/// Restores a dump into a new database.
fn restore(original: &DeploySite, options: &str) -> DeploySite {
    let site = Site::new(original.server);
    site.write_config(CONFIG);

    let restored = site.folder.shell(&if site.server.is_postgres() {
        format!("pg_dump {options} '{}' | psql -qXv ON_ERROR_STOP=1 '{}'", original.url, site.url)
    } else {
        let login = format!("--no-defaults -h 127.0.0.1 -P {} -u root", site.mysql().port());
        let database = &site.database;
        // A pipe would deadlock, because the dump locks the server's routines while it writes them.
        format!("mariadb-dump {login} {options} {} >dump && mariadb {login} {database} <dump", original.database)
    });
    assert_eq!(restored.code, Some(0), "{restored:?}");

    DeploySite { site: site.without_sink() }
}

fn counts(site: &DeploySite) -> [usize; 3] {
    ["outbox", "queue", "queue_topic"].map(|table| site.sql(&format!("SELECT 1 FROM postbox.{table}")).len())
}

#[test]
fn workers_wait_in_a_copy_until_the_rebase() {
    let original = production(Server::Postgres);
    let role = unique_name("worker");
    original.sql(&format!("CREATE USER {role}"));
    original.sql(&original.folder.ok(&["migrate", "queue", "--print", "--roles", &role]).stdout);

    let copy = restore(&original, "");
    let as_worker = |sql: &str| {
        let url = copy.url.replace("postgres@", &format!("{role}@"));
        let exited = copy.folder.shell(&format!("psql -XAt '{url}' -c \"{sql}\""));
        assert_eq!(exited.code, Some(0), "{exited:?}");
        exited.stdout
    };
    let dispatch = format!("CALL postbox.dispatch_leases({WORKER}, '{{}}')");
    // Workers get events through one of these two routines. Neither may return an event.
    assert_eq!(as_worker("SELECT * FROM postbox.take('billing')"), "");
    assert!(as_worker(&dispatch).starts_with("[]|"));

    assert!(copy.postbox("status").contains(WAITING));
    assert_eq!(copy.folder.json(&["status", "--json"])[1]["is_copy"], true);
    // `refused` asserts that a relay exits with these words. Without `--yes`, `rebase` only previews, and exits with 2.
    refused(&copy.folder, &["workers", "postbox rebase", "postbox reset-copy"]);
    copy.folder.run(&["rebase"]).failed_with(2, &["timers", "postbox reset-copy"]);

    follow_hint(&copy.folder, WAITING);
    assert!(as_worker(&dispatch).contains("queued"));
    assert_eq!(original.apply("billing"), "queued");
}

#[test]
fn a_copy_publishes_for_no_schedule() {
    let original = production(Server::Postgres);
    original.postbox("schedules add report --cron @yearly --type report.due");
    original.sql("UPDATE postbox.schedule SET since = '2020-06-01'");

    let copy = restore(&original, "");
    let of_schedules = "SELECT count(*) FROM postbox.outbox WHERE aggregate_type = 'schedule'";
    refused(&copy.folder, &["postbox reset-copy"]);
    assert_eq!(copy.number(of_schedules), 0);

    // Staging keeps the schedule, but owes no event for the original's past.
    copy.folder.ok(&["reset-copy", &copy.database, "--yes"]);
    copy.folder.leading_relay().stop();
    assert_eq!(copy.number(of_schedules), 0);
    assert_eq!(copy.number("SELECT count(next_at) FROM postbox.schedule"), 1);
}

/// A database in another cluster often has the same oid.
#[test]
fn workers_wait_for_a_cursor_of_another_cluster_or_a_later_time() {
    // `system_id` identifies the cluster. `since` is a snapshot, here with transaction ids that the server has not reached.
    for change in ["system_id = 7", "since = '4000000000:4000000000:'"] {
        let site = production(Server::Postgres);
        // The cursor is the relay's saved position in the outbox.
        site.sql(&format!("UPDATE postbox.cursor SET {change}"));
        assert_eq!(site.apply("billing"), "", "{change}");

        follow_hint(&site.folder, WAITING);
        assert_eq!(site.apply("billing"), "queued");
    }
}

/// The consumer `billing` in the site's database, fed by an outbox on SQLite.
fn consumer_in(site: &DeploySite) -> Folder {
    let url = &site.url;
    Folder::with_config(&format!("source.url = 'sqlite:shop.db'\nsources.b.url = '{url}'\n{CONFIG}source = 'b'"))
}

#[test]
fn a_configuration_without_the_outbox_can_end_the_wait() {
    let copy = restore(&production(Server::Postgres), "");
    let folder = consumer_in(&copy);
    folder.ok(&["migrate"]);

    follow_hint(&folder, WAITING);
    assert_eq!(copy.apply("billing"), "queued");
}

#[test]
fn workers_continue_in_a_restored_database_that_only_consumes() {
    let original = DeploySite::new(Server::Postgres);
    let folder = consumer_in(&original);
    folder.ok(&["migrate"]);
    folder.ok(&["publish", "order", "1", "queued", "1"]);
    once(&folder, 0, 0);

    // This database has no relay's cursor, by which workers would recognize a copy.
    assert_eq!(restore(&original, "").apply("billing"), "queued");

    let staging = restore(&original, "");
    let folder = consumer_in(&staging);
    // `--unverified` accepts a database that postbox cannot recognize as a copy.
    let reset = ["reset-copy", &staging.database, "--unverified", "--yes", "--source=b"];
    folder.run(&reset[..4]).failed_with(2, &["several databases", "--source"]);
    folder.ok(&reset);
    assert_eq!(staging.apply("billing"), "");
}

/// Neither a template on which no relay has run nor a dump without data has a cursor, so these clones need no rebase.
#[test]
fn the_clones_of_test_runners_work() {
    let server = Postgres::shared(PgVersion::installed());
    let template = DeploySite::new(Server::Postgres);
    let database = unique_name("clone");
    let create = format!("CREATE DATABASE {database} TEMPLATE {}", template.database);
    until("nobody is connected to the template", || server.execute("postgres", &create).is_ok());

    let clone = DeploySite { site: Site::existing(&database).without_sink() };
    clone.write_config(CONFIG);

    for site in [clone, restore(&production(Server::Postgres), "--schema-only")] {
        site.postbox("migrate");
        site.publish("new");
        once(&site.folder, 0, 0);
        assert_eq!(site.apply("billing"), "new");
    }
}

fn a_reset_copy_runs_only_its_own_events(server: Server) {
    let original = production(server);
    let copy = restore(&original, "");
    let mut reset = vec!["reset-copy", &copy.database, "--why=refresh"];
    // On MySQL, postbox cannot recognize a copy.
    if server.is_mysql() {
        reset.push("--unverified");
    }

    let preview = ["outbox: 3 (timers: 1)", "sinks: main", "queued events: 1", "brokers: 1"];
    copy.folder.run(&reset).failed_with(2, &preview);
    reset.push("--yes");
    copy.folder.run(&[&reset[..], &["--dry-run"]].concat()).failed_with(0, &preview);
    assert_eq!(counts(&copy), [3, 1, 1]);

    copy.folder.ok(&reset);
    assert_eq!([counts(&copy), counts(&original)], [[0, 0, 0], [3, 1, 1]]);
    let leases = if server.is_postgres() { "lease" } else { "table_lease" };
    assert!(copy.sql(&format!("SELECT destinations FROM postbox.{leases}")).is_empty());

    copy.postbox("migrate");
    copy.publish("new");
    once(&copy.folder, 0, 0);
    assert_eq!(copy.apply("billing"), "new");
    assert_eq!(copy.folder.json(&["status", "--json"])[0]["delayed"], 0);
    copy.postbox("check");

    // The outbox and the queue each record the operation.
    let log = copy.postbox("events log");
    assert_eq!(log.lines().filter(|line| line.contains("reset-copy") && line.contains("refresh")).count(), 2, "{log}");
}

fn the_original_is_not_reset(server: Server) {
    let site = production(server);
    let forced = ["reset-copy", &site.database, "--yes", "--unverified"];

    site.folder.run(&["reset-copy", "staging", "--yes", "--unverified"]).failed_with(1, &["and not to staging"]);
    site.folder.run(&forced[..3]).failed_with(1, &["nothing shows"]);
    site.folder.run(&[&forced[..], &["--all-tenants"]].concat()).failed_with(2, &["one tenant at a time"]);

    let relay = site.folder.leading_relay();
    site.wait_for_queued("billing", 2);
    site.folder.run(&forced).failed_with(1, &["in use by relay"]);
    relay.stop();

    site.sql(&format!("CALL postbox.dispatch_leases({WORKER}, '{{}}')"));
    site.folder.run(&forced).failed_with(1, &["in use by worker web-1"]);

    // This gives a receiver a lease that expires far in the future.
    site.sql("UPDATE postbox.queue_receiver SET owner = 'web-2', expires_us = 9000000000000000");
    site.folder.run(&forced).failed_with(1, &["in use by receiver web-2"]);
    // Nothing was deleted. The queue has a second event, because the relay has delivered the pending one.
    assert_eq!(counts(&site), [3, 2, 1]);
}

#[test]
fn a_rebased_copy_counts_as_an_original() {
    let copy = restore(&production(Server::Postgres), "");
    copy.postbox("rebase --yes");
    copy.folder.run(&["reset-copy", &copy.database, "--yes"]).failed_with(1, &["nothing shows", "--unverified"]);

    copy.folder.ok(&["reset-copy", &copy.database, "--yes", "--unverified"]);
    copy.publish("new");
    once(&copy.folder, 0, 0);
    assert_eq!(copy.apply("billing"), "new");
}

/// MySQL's routines name their tables with the database, so restored routines still use the original's tables.
#[test]
fn a_mysql_copy_whose_routines_use_the_original_is_refused() {
    const PROBLEM: &str = "the tables of the original";

    let original = production(Server::MySql);
    let copy = restore(&original, "--routines");

    for command in [&["reset-copy", &copy.database, "--yes", "--unverified"][..], &["setup"], &["pause", "billing"]] {
        copy.folder.run(command).failed_with(1, &[PROBLEM, "without --routines"]);
    }

    let check = copy.folder.run(&["check"]);
    assert!(check.code == Some(3) && check.stdout.contains(PROBLEM), "{check:?}");

    let join = r#"join_queue('billing', '{"worker": "00000000-0000-4000-8000-000000000001"}', NULL)"#;
    let refusal = copy.call(join).unwrap_err();
    assert!(refusal.contains(PROBLEM), "{refusal}");

    assert_eq!(original.apply("billing"), "queued");
}

#[test]
fn setup_and_check_refuse_the_restored_routines_of_each_mysql_part() {
    for part in ["outbox", "inbox", "requests"] {
        let original = DeploySite { site: Site::new(Server::MySql) };
        original.folder.ok(&["setup", part]);

        let copy = restore(&original, "--routines");
        copy.folder.run(&["setup", part]).failed_with(1, &["the tables of the original"]);

        let check = copy.folder.run(&["check"]);
        assert!(check.code == Some(3) && check.stdout.contains("the tables of the original"), "{part}: {check:?}");

        restore(&original, "").folder.ok(&["setup", part]);
    }
}

#[test]
fn a_sqlite_file_is_reset() {
    let folder = Folder::new().env("DATABASE_URL", "sqlite:staging.db");
    let reset = ["reset-copy", "staging.db", "--yes", "--unverified"];
    folder.ok(&["migrate"]);

    let relay = folder.leading_relay();
    folder.run(&reset).failed_with(1, &["in use by relay"]);
    relay.stop();

    folder.ok(&["publish", "order", "1", "inherited", "1"]);
    folder.run(&reset[..3]).failed_with(1, &["nothing shows"]);
    folder.run(&reset).failed_with(0, &["outbox: 1", "sinks: main"]);

    folder.ok(&["publish", "order", "1", "order.new", "1"]);
    assert!(once(&folder, 0, 1).stdout.contains("order.new"));
    assert!(folder.ok(&["events", "log"]).stdout.contains("reset-copy"));
}

#[test]
fn an_existing_table_is_refused_by_name() {
    let url = Postgres::shared(PgVersion::installed()).create_database();
    let folder = Folder::with_config("source.type = 'table'\nsource.table.name = 'outbox'").env("DATABASE_URL", &url);
    folder.run(&["reset-copy", "shop", "--yes"]).failed_with(1, &["a source of type table"]);
}
