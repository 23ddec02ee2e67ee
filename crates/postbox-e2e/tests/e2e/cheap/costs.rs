//! Counts what a relay costs its database: bytes of WAL, dead rows, pages and statements. No test asserts a duration.
//!
//! The table `cursor` has the relay's saved positions in the outbox, and `lease` says which relay may send.

use crate::monitoring::{address, get, metrics};
use crate::support::harness::{DEADLINE, Folder, until};
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use std::collections::HashSet;
use std::time::Instant;

/// Starts a server without autovacuum and automatic checkpoints, so that only its clients cause writes. It logs each
/// statement with its time, its client and its database.
fn quiet_server(version: PgVersion) -> Postgres {
    let settings = [
        ("autovacuum", "off"),
        ("checkpoint_timeout", "1d"),
        ("max_wal_size", "16GB"),
        ("log_statement", "all"),
        ("log_line_prefix", "%n|%a|%d|"),
        ("log_checkpoints", "off"),
    ];
    let extra = settings.map(|(name, value)| (name.into(), value.into())).to_vec();
    Postgres::start_with(version, &PgOptions { extra, ..PgOptions::default() }).unwrap()
}

/// Creates and migrates a database. Returns a folder that is configured for it, and its name.
fn migrated(server: &Postgres) -> (Folder, String) {
    let url = server.create_database();
    let folder = Folder::new().env("DATABASE_URL", &url);
    folder.ok(&["migrate"]);
    (folder, url.rsplit('/').next().unwrap().to_owned())
}

fn number(server: &Postgres, database: &str, sql: &str) -> i64 {
    server.execute(database, sql).unwrap()[0][0].as_deref().unwrap().parse().unwrap()
}

const EVENTS: usize = 50_000;

/// Writes [`EVENTS`] events, ten per transaction.
const WRITE: &str = "DO $$ BEGIN FOR i IN 1..5000 LOOP
  INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
  SELECT 'order', (g % 300)::text, 'order.placed', json_build_object('n', g, 'pad', repeat('x', 300))
  FROM generate_series(i * 10, i * 10 + 9) g;
  COMMIT; END LOOP; END $$";

const WAL_POSITION: &str = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint";

/// Measures how far the WAL advances while a relay drains the outbox, and nothing else writes.
fn draining_writes_little_wal_and_no_dead_rows(version: PgVersion) {
    let server = quiet_server(version);
    let (folder, database) = migrated(&server);

    // After a checkpoint, the first change to a page writes a full-page image. With checksums, so does a hint bit. That cost
    // is the checkpoint's, so a first relay and the writers touch the pages before the measurement.
    server.execute(&database, "CHECKPOINT").unwrap();
    let first = folder.leading_relay();
    let id = folder.ok(&["publish", "order", "1", "order.placed", "{}"]).stdout;
    first.stdout.wait_for(id.trim());
    first.stop();
    server.execute(&database, WRITE).unwrap();

    let before = number(&server, &database, WAL_POSITION);
    let relay = folder.leading_relay();
    relay.stdout.wait_until(|lines| lines.len() >= EVENTS);
    relay.stop();
    let bytes = number(&server, &database, WAL_POSITION) - before;

    let status = folder.json(&["status", "--json"]);
    assert_eq!(status[0]["pending"], 0, "{status}");
    assert_eq!(status[0]["dead"], 0, "{status}");
    println!("{bytes} bytes of WAL for {EVENTS} events");
    // The relay inserts one cursor row for many events. Any write per event would cost far more than five bytes.
    assert!(bytes < 5 * EVENTS as i64, "{bytes} bytes of WAL for {EVENTS} events");

    // A connection flushes its statistics when it ends.
    let open = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'postbox%'";
    until("the relay's connections have ended", || number(&server, &database, open) == 0);
    let count = |counter: &str, tables: &str| {
        let sql = format!(
            "SELECT sum({counter})::bigint
             FROM pg_stat_user_tables
             WHERE schemaname = 'postbox' AND relname {tables}"
        );
        number(&server, &database, &sql)
    };

    // The first two assertions show that the statistics were collected. Otherwise the zeros below would prove nothing.
    assert!(count("n_tup_ins", "= 'cursor'") > 2, "the statistics include the cursor's inserts");
    assert!(count("n_tup_upd", "= 'lease'") > 2, "the statistics include the lease's updates");
    for tables in ["= 'cursor'", "LIKE 'outbox%'"] {
        assert_eq!(count("n_tup_upd + n_tup_del + n_dead_tup", tables), 0, "dead rows in tables {tables}");
    }
    // The additional event is the one that the first relay sent.
    assert_eq!(count("n_tup_ins", "LIKE 'outbox%'"), EVENTS as i64 + 1);
}

const BULK_EVENTS: usize = 20_000;

/// Writes [`BULK_EVENTS`] events, a hundred per transaction.
const BULK: &str = "DO $$ BEGIN FOR i IN 1..200 LOOP
  INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
  SELECT 'order', (g % 300)::text, 'order.placed', json_build_object('n', g, 'pad', repeat('x', 300))
  FROM generate_series(1, 100) g;
  COMMIT; END LOOP; END $$";

/// Counts the page accesses in postbox's tables and indexes, once all other connections have flushed their statistics.
fn pages(server: &Postgres, database: &str) -> i64 {
    let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
    until("all connections have ended", || number(server, database, others) == 0);

    let sql = "SELECT sum(heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit)::bigint
               FROM pg_statio_user_tables
               WHERE schemaname = 'postbox'";
    number(server, database, sql)
}

/// A relay reads about the same number of pages per event, however many events are pending or retained.
fn pages_per_event_do_not_grow_with_the_outbox_full_tier(version: PgVersion) {
    let server = quiet_server(version);
    let (folder, database) = migrated(&server);

    let drain = |writes: usize| {
        for _ in 0..writes {
            server.execute(&database, BULK).unwrap();
        }
        server.execute(&database, "VACUUM ANALYZE").unwrap();

        let before = pages(&server, &database);
        let relay = folder.leading_relay();
        relay.stdout.wait_until(|lines| lines.len() >= writes * BULK_EVENTS);
        relay.stop();

        (pages(&server, &database) - before) as f64 / (writes * BULK_EVENTS) as f64
    };

    let few = drain(1);
    let many = drain(4);
    let retained = drain(1);
    println!(
        "pages per event: {few:.3} for a small backlog, {many:.3} for a large one, {retained:.3} with retained rows"
    );

    // A page holds sixteen events, so the minimum is 0.06. That doubles if the events between two snapshots are read in two
    // parts, and index pages bring it to at most 0.16. Reading all retained rows would add 0.3.
    for pages in [few, many, retained] {
        assert!((0.06..0.25).contains(&pages), "{pages} pages for each event");
    }
}

/// An idle relay's statements count only after this time, which leaves out its startup.
const WARM_UP_MS: u64 = 4_000;

/// For how long the statements are counted, by the server's clock.
const WINDOW_MS: u64 = 20_000;

/// A statement of the relay, from the server's log.
struct Statement {
    at_ms: u64,
    /// The start of its text without digits, which is the same for each execution.
    kind: String,
}

fn statements(server: &Postgres, database: &str) -> Vec<Statement> {
    let log = std::fs::read(server.folder().join("log")).unwrap();
    let log = String::from_utf8_lossy(&log);
    // The server starts each further line of a statement with a tab.
    let log = Vec::from_iter(log.split("\n\t").map(str::trim_start)).join(" ");

    let parse = |line: &str| {
        let [time, client, logged_database, text] = line.splitn(4, '|').collect::<Vec<_>>()[..] else { return None };
        let is_from_relay = client.starts_with("postbox ") && logged_database == database;
        let is_statement = text.starts_with("LOG:  statement:") || text.starts_with("LOG:  execute ");

        (is_from_relay && is_statement).then(|| Statement {
            // `%n` in the log's prefix is the Unix time with three decimals.
            at_ms: time.replace('.', "").parse().unwrap(),
            kind: text.chars().filter(|c| !c.is_ascii_digit()).take(80).collect(),
        })
    };
    log.lines().filter_map(parse).collect()
}

/// Counts the statements in the window, except for the first of each kind. A statement that runs `n` times spans only
/// `n - 1` periods, so the count never exceeds the steady rate: not for any phase of the timers, and not if a slow machine
/// runs its startup statements late.
fn repetitions(statements: &[Statement], start_ms: u64) -> usize {
    let window = start_ms..start_ms + WINDOW_MS;
    let in_window = Vec::from_iter(statements.iter().filter(|statement| window.contains(&statement.at_ms)));
    let kinds: HashSet<&str> = in_window.iter().map(|statement| statement.kind.as_str()).collect();

    in_window.len() - kinds.len()
}

/// Runs two relays on one server. One polls, and the other sleeps until a writer notifies it. The test keeps scraping their
/// metrics, which must cause no further statements.
fn an_idle_relay_makes_at_most_five_statements_a_second(version: PgVersion) {
    let server = quiet_server(version);
    let (polling_folder, polling_database) = migrated(&server);
    let (sleeping_folder, sleeping_database) = migrated(&server);
    server.execute("postgres", &format!("ALTER DATABASE {sleeping_database} SET postbox.wake = on")).unwrap();

    let relays = [polling_folder.leading_relay(), sleeping_folder.leading_relay()];
    let addresses = relays.each_ref().map(address);
    let latest_ms = |database: &str| statements(&server, database).last().unwrap().at_ms;
    let start_ms = latest_ms(&polling_database).max(latest_ms(&sleeping_database)) + WARM_UP_MS;

    let deadline = Instant::now() + DEADLINE;
    let count_in_window = |database: &str| {
        loop {
            let logged = statements(&server, database);
            if logged.iter().any(|statement| statement.at_ms >= start_ms + WINDOW_MS) {
                break repetitions(&logged, start_ms);
            }
            assert!(Instant::now() < deadline, "the relay has stalled after {} statements", logged.len());

            for address in &addresses {
                let (status, _, _) = get(address, "/metrics");
                assert_eq!(status, 200);
            }
            std::thread::park_timeout(std::time::Duration::from_millis(100));
        }
    };
    let polling = count_in_window(&polling_database);
    let sleeping = count_in_window(&sleeping_database);
    println!("{WINDOW_MS} ms: {polling} statements polling, {sleeping} asleep");

    let statements_max = 5 * WINDOW_MS as usize / 1000;
    assert!((1..=statements_max).contains(&polling), "{polling} statements in {WINDOW_MS} ms");
    assert!((1..=statements_max / 2).contains(&sleeping), "{sleeping} statements in {WINDOW_MS} ms");

    for relay in relays {
        relay.stop();
    }
}

#[test]
fn an_idle_sqlite_outbox_is_polled_at_its_interval() {
    // The default interval on SQLite is 16 ms, which allows 63 polls per second.
    for (setting, polls_per_second) in [("", 63), ("source.poll_interval = '250ms'", 4)] {
        let folder =
            Folder::with_config(&format!("source.url = 'sqlite:shop.db'\n{setting}\nstream.main.sink = 'stdout'"));
        folder.ok(&["migrate"]);

        let started = Instant::now();
        let relay = folder.leading_relay();
        let address = address(&relay);
        let polls = || {
            let counter =
                metrics(&address).into_iter().find(|(name, _)| name.starts_with("postbox_poll_duration_seconds_count"));
            counter.map_or(0, |(_, count)| count as u64)
        };
        until("the relay polls", || polls() >= 10);

        let count = polls();
        assert!(count <= polls_per_second * (started.elapsed().as_secs() + 1), "{setting}: {count} polls");
    }
}

macro_rules! on_all_versions {
    ($($name:ident)*) => { $( mod $name {
        #[test]
        fn on_installed() { super::$name(super::PgVersion::installed()) }
        #[test]
        fn on_18() { super::$name(super::PgVersion::V18) }
    } )* };
}

on_all_versions! {
    draining_writes_little_wal_and_no_dead_rows
    pages_per_event_do_not_grow_with_the_outbox_full_tier
    an_idle_relay_makes_at_most_five_statements_a_second
}
