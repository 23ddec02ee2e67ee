//! `postbox events erase` on postbox's own outbox and its archive. The other sources and the queue have tests of their own.
//!
//! The command deletes one aggregate's events. For unpublished ones, it needs the operator's consent: `--discard`.
//! `once(folder, code, count)` runs `postbox relay --once`, and asserts its exit code and the number of printed events. Code
//! 3 means that events are left. `on_both_databases!` runs each function as a test on PostgreSQL and on SQLite.
//! `erase` itself exits with 1 if it refuses or fails, 2 for wrong usage, and 3 if it finds no event.

use crate::relay::once::once;
use crate::support::harness::{Exited, Folder, until};
use crate::support::site::{Server, Site, on_both_databases};

on_both_databases!(
    removes_one_aggregate_and_never_replays_it
    unpublished_events_need_consent
    a_relay_forgets_the_events_that_it_has_read.with_short_lease()
    the_archive_keeps_only_other_aggregates_full_tier
);

/// Any other type has no route. Such an event is dead (permanently failed), and blocks its aggregate.
const PRINTS: &str =
    "[stream.main]\nsink = 'stdout'\nroutes = [{ event_type = 'order.*', topic = 'orders' }]\ndead = 'block'";

pub(crate) fn erase(folder: &Folder, aggregate: &str, more: &[&str]) -> Exited {
    folder.run(&[&["events", "erase", "--aggregate", aggregate], more].concat())
}

/// Asserts that the aggregate's unpublished events are refused, and then erases it with them.
#[track_caller]
pub(crate) fn erase_unpublished(folder: &Folder, aggregate: &str) {
    erase(folder, aggregate, &["--yes"]).failed_with(1, &["not published or applied", "--discard"]);

    let erased = erase(folder, aggregate, &["--yes", "--discard"]);
    assert_eq!(erased.code, Some(0), "{erased:?}");
    erase(folder, aggregate, &["--yes"]).failed_with(3, &["stores no event"]);

    let log = folder.json(&["events", "log", "--json"]);
    assert!(log.as_array().unwrap().iter().any(|record| record["verb"] == "erase"), "{log}");
}

fn publish(outbox: &Site, aggregate: [&str; 2], event_type: &str) {
    outbox.folder.ok(&["publish", aggregate[0], aggregate[1], event_type, r#""SECRET""#, "--header", "name=SECRET"]);
}

fn removes_one_aggregate_and_never_replays_it(outbox: &Site) {
    let folder = &outbox.folder;
    outbox.write_config(PRINTS);
    for _ in 0..2 {
        publish(outbox, ["a", "o'1/x"], "order.placed");
    }
    // `TYPE/ID` splits at the first slash, and must match exactly. These similar aggregates must therefore survive.
    for [kind, id] in [["a", "o'1"], ["a", "O'1/x"], ["a/o'1/x", "1"]] {
        folder.ok(&["publish", kind, id, "order.placed", "1"]);
    }
    once(folder, 0, 5);

    erase(folder, "a", &["--yes"]).failed_with(2, &["TYPE/ID"]);
    erase(folder, "a/o'1/x", &[]).failed_with(2, &["outbox: 2 events", "--yes"]);
    assert!(erase(folder, "a/o'1/x", &["--dry-run"]).stdout.contains("outbox: 2 events"));
    assert_eq!(outbox.number("SELECT count(*) FROM postbox.outbox"), 5);

    let erased = folder.json(&["events", "erase", "--aggregate", "a/o'1/x", "--yes", "--json", "--why", "request 7"]);
    let record = &folder.json(&["events", "log", "--json"])[0];
    assert_eq!([&record["verb"], &record["why"], &record["selection"]], ["erase", "request 7", "--aggregate a/o'1/x"]);
    assert_eq!([&record["events"], &record["id"]], [&2.into(), &erased["places"][0]["record"]]);

    folder.ok(&["events", "replay", "--since", "1h", "--yes"]);
    assert!(!once(folder, 0, 3).stdout.contains("SECRET"));
    // SQLite's files must not keep the deleted bytes either. On PostgreSQL, these files do not exist.
    for file in ["postbox.db", "postbox.db-wal"].map(|name| std::fs::read(folder.file(name)).unwrap_or_default()) {
        assert!(!file.windows(6).any(|bytes| bytes == b"SECRET"));
    }
}

fn unpublished_events_need_consent(outbox: &Site) {
    let folder = &outbox.folder;
    outbox.write_config(PRINTS);
    publish(outbox, ["order", "never-read"], "order.placed");
    erase_unpublished(folder, "order/never-read");

    publish(outbox, ["order", "replayed"], "order.placed");
    for event_type in ["unroutable", "order.placed"] {
        publish(outbox, ["order", "dead"], event_type);
    }
    once(folder, 3, 1);
    // An event that is queued for a replay counts as unpublished again.
    folder.ok(&["events", "replay", "--aggregate", "order/replayed", "--yes"]);

    for aggregate in ["order/replayed", "order/dead"] {
        erase_unpublished(folder, aggregate);
    }
    assert_eq!(outbox.number("SELECT (SELECT count(*) FROM postbox.outbox) + (SELECT count(*) FROM postbox.held)"), 0);

    // The erasure has unblocked the aggregate. Its new event still needs consent while a second stream has not sent it.
    publish(outbox, ["order", "dead"], "order.placed");
    once(folder, 0, 1);
    outbox.write_config(&format!("{PRINTS}\n[stream.audit]\nsink = 'stdout'"));
    erase(folder, "order/dead", &["--yes"]).failed_with(1, &["not published"]);
}

/// The rate limit keeps the events in the relay's memory. The lease is short, because `--discard` stalls a running relay's
/// stream for up to one lease.
fn a_relay_forgets_the_events_that_it_has_read(outbox: &Site) {
    outbox.write_config(&format!("{PRINTS}\nrate_max = 0.1"));
    outbox.folder.ok(&["publish", "order", "other", "order.placed", "1"]);
    publish(outbox, ["order", "1"], "order.placed");
    outbox.folder.ok(&["publish", "order", "other", "order.last", "2"]);
    let relay = outbox.folder.leading_relay();
    relay.stdout.wait_for("order.placed");

    assert_eq!(erase(&outbox.folder, "order/1", &["--yes", "--discard"]).code, Some(0));
    relay.stdout.wait_for("order.last");
    assert!(!relay.stdout.text().contains("SECRET"));
}

fn the_archive_keeps_only_other_aggregates_full_tier(outbox: &Site) {
    let folder = &outbox.folder;
    std::fs::create_dir(folder.file("archive")).unwrap();
    outbox.write_config(&format!("source.retention = '1s'\nsource.archive = 'archive'\n{PRINTS}"));
    folder.ok(&["migrate"]);
    publish(outbox, ["order", "1"], "order.placed");
    folder.ok(&["publish", "order", "2", "order.placed", "2"]);
    let relay = folder.leading_relay();
    until("the events are archived", || outbox.number("SELECT count(*) FROM postbox.outbox") == 0);
    relay.stop();

    let without_archive = folder.shell(&format!(
        "echo \"{PRINTS}\" > other.toml; postbox --config other.toml events erase --aggregate order/1 --yes"
    ));
    without_archive.failed_with(1, &["source.archive is not set"]);

    assert!(erase(folder, "order/1", &["--yes"]).stdout.contains("1 in the archive"));
    // The only line must be the other aggregate's event. A leftover temporary file, named `*.part`, would add one.
    let lines = folder.shell("gzip -dc archive/*/*; ls -A archive/*/ | grep part").stdout;
    assert!(lines.lines().count() == 1 && !lines.contains("SECRET"), "{lines}");
    assert_eq!(folder.json(&["events", "replay", "--archive", "--since", "1h", "--yes", "--json"])["changed"], 1);
}

#[cfg(feature = "postgres-tests")]
#[test]
fn an_unprivileged_role_gets_a_hint() {
    let outbox = Site::outbox(Server::Postgres);
    let database = &outbox.database;
    let role = postbox_testkit::unique_name("relay").replace('-', "_");
    outbox.sql(&format!(
        "CREATE ROLE {role} LOGIN;
         GRANT USAGE ON SCHEMA postbox TO {role};
         GRANT SELECT ON ALL TABLES IN SCHEMA postbox TO {role}"
    ));
    let port = postbox_testkit::services::Postgres::shared(postbox_testkit::services::PgVersion::installed()).port();
    let folder = Folder::new().env("DATABASE_URL", &format!("postgres://{role}@127.0.0.1:{port}/{database}"));

    erase(&folder, "order/1", &["--yes"]).failed_with(1, &["postbox migrate"]);
}

#[cfg(feature = "server-tests")]
#[test]
fn the_outbox_on_mysql_is_erased() {
    let site = Site::new(Server::MySql);
    site.write_config(PRINTS);
    let folder = site.folder;
    folder.ok(&["migrate"]);
    for [id, event_type] in [["a", "order.placed"], ["A", "order.placed"], ["b", "unroutable"], ["b", "order.placed"]] {
        folder.ok(&["publish", "order", id, event_type, "1"]);
    }
    once(&folder, 3, 2);

    assert!(erase(&folder, "order/a", &["--yes"]).stdout.contains("outbox: 1 event;"));
    erase_unpublished(&folder, "order/b");

    folder.ok(&["events", "replay", "--since", "1h", "--yes"]);
    assert!(once(&folder, 0, 1).stdout.contains(r#""aggregate_id":"A""#));
}

#[test]
fn source_keeps_a_command_away_from_other_tenants() {
    let folder = Folder::with_config(
        "source.url = 'sqlite:first.db'\nsources.second.url = 'sqlite:second.db'\n\
         stream.main.sink = 'stdout'\nstream.other = { sink = 'stdout', source = 'second' }",
    );
    folder.ok(&["migrate"]);
    folder.ok(&["publish", "customer", "42", "created", "1"]);
    folder.ok(&["publish", "customer", "42", "created", "2", "--source", "second"]);

    let preview = erase(&folder, "customer/42", &["--dry-run"]).stdout;
    assert!(preview.contains("source default: outbox: 1") && preview.contains("source second: outbox: 1"), "{preview}");

    let erase_in = |source| erase(&folder, "customer/42", &["--discard", "--yes", "--source", source]);
    for unknown in ["third", ""] {
        erase_in(unknown).failed_with(2, &["default, second"]);
    }
    for source in ["second", "default"] {
        assert!(erase_in(source).stdout.contains("outbox: 1 event"), "{source}");
        erase_in(source).failed_with(3, &["stores no event"]);
    }

    // `--source` also limits other commands: the stream `main` does not read the second source.
    once(&folder, 0, 0);
    folder.run(&["pause", "main", "--source", "second"]).failed_with(1, &["main"]);
    assert!(folder.ok(&["pause", "--source", "second"]).stdout.contains("source second: stream other is paused"));
}
