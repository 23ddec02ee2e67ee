//! Runs every code block of the runbook beside a running relay, with dead, failing, published and replayed events.
//!
//! A dead event has failed permanently. A shard is a subset of a stream's aggregates, chosen by the hash `postbox.slot`.
//! Words such as `EVENT_ID`, `OLD` and `PID` are the runbook's placeholders.

use crate::manual::guide::listings;
use crate::support::harness::{Folder, until};
use crate::support::lease;
use crate::support::site::{Server, Site};
use postbox_testkit::services::{PgVersion, Postgres};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

const PAGE: &str = "docs/guide/runbook.md";

/// Returns the lines of the runbook's `sh` or `sql` blocks. Each line is one command.
fn lines(language: &str) -> Vec<&'static str> {
    listings(postbox_testkit::page(PAGE), language).into_iter().flat_map(str::lines).collect()
}

/// Starts a webhook receiver whose response depends on the payload. Returns its port.
fn receiver() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || answer(stream));
        }
    });
    port
}

fn answer(mut stream: TcpStream) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut head = String::new();
    // An empty line ends the head.
    while reader.read_line(&mut head)? > "\r\n".len() {}

    let length = head.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;

    // 413 makes an event dead, and 422 causes a retry.
    let status = match &body[..] {
        b"\"refuse\"" => "413 Payload Too Large",
        b"\"fail\"" => "422 Oops",
        _ => "204 No Content",
    };
    stream.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").as_bytes())
}

/// A shard whose latest sends have all failed counts as stalled, and only a success in that shard ends the stall.
/// `aggregate_per_shard` takes the number of shards, and returns one aggregate id for each.
fn end_stalls(folder: &Folder, aggregate_per_shard: impl Fn(usize) -> Vec<String>) {
    let shards = || folder.json(&["status", "--json"]).as_array().unwrap().clone();

    for aggregate in aggregate_per_shard(shards().len()) {
        let id = folder.ok(&["publish", "order", &aggregate, "order.placed", "0"]).stdout;
        until("the shard delivers", || folder.json(&["trace", id.trim(), "--json"])[0]["state"] == "published");
    }

    until("no shard reports a stall", || shards().iter().all(|shard| shard["stall"].is_null()));
}

/// `add_old_stream` creates a stream that no relay serves, for `postbox retire`.
fn each_command_works(
    folder: Folder,
    commands: &[&str],
    aggregate_per_shard: impl Fn(usize) -> Vec<String>,
    add_old_stream: impl Fn(),
) {
    // With a backoff of nine hours, a failed event stays in the state `retry` until a command changes it.
    let config = format!(
        "[stream.main]\nsink = \"webhook\"\nretry = {{ base = \"9h\", pause_max = \"9h\" }}\n[stream.main.webhook]\n\
         url = \"http://127.0.0.1:{}/hook\"\nallow_private = true\nsecret = \"whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=\"\n",
        receiver()
    );
    std::fs::write(folder.file("postbox.toml"), config).unwrap();

    // The relay should react to each command, and notices it at a renewal.
    let folder = folder.env(lease::VARIABLE, "2s");
    let relay = folder.leading_relay();

    // The test must not pass because it has found no code blocks.
    assert!(commands.len() > 20, "{commands:?}");
    for (n, line) in (1..).zip(commands) {
        // Each command gets fresh events, because the previous one may have retried or discarded the others.
        let publish = |kind: &str, payload: &str| {
            folder.ok(&["publish", "order", &format!("{kind}{n}"), "order.placed", payload]).stdout.trim().to_owned()
        };
        let dead = publish("dead", "\"refuse\"");
        let retry = publish("retry", "\"fail\"");
        let state = |id: &str| folder.json(&["trace", id, "--json"])[0]["state"].clone();
        until("one event is dead and one is in retry", || state(&dead) == "dead" && state(&retry) == "retry");
        let published = [publish("good", "1"), publish("good", "2")];
        until("others are published", || published.iter().all(|id| state(id) == "published"));

        // The failures above may have stalled a shard, which would fail the check.
        if *line == "postbox check" {
            end_stalls(&folder, &aggregate_per_shard);
        }
        // At this rate, the second event stays in state `replay` for about 15 minutes.
        folder.ok(&["events", "replay", "--aggregate", &format!("order/good{n}"), "--rate", "0.001/s", "--yes"]);
        if line.contains("OLD") {
            add_old_stream();
        }

        // This command never exits by itself, so it only has to start.
        if *line == "postbox relay --config FILE" {
            let second = folder.relay(&["--config", "postbox.toml"]);
            second.stderr.wait_for("Ctrl-C stops it");
            second.stop();
            continue;
        }
        let ended = folder.shell(&line.replace("EVENT_ID", &dead).replace("OLD", "old"));
        assert_eq!(ended.code, Some(0), "{line}: {}{}", ended.stdout, ended.stderr);
        assert_took_effect(&folder, line);
    }
    relay.stop();
}

/// Asserts that a command which changes events, streams or shards has made its change.
fn assert_took_effect(folder: &Folder, line: &str) {
    let status = folder.json(&["status", "--json"]).as_array().unwrap().clone();
    let words: Vec<&str> = line.split(' ').collect();

    match words[1..] {
        ["events", verb @ ("retry" | "discard" | "replay"), ..] if words.contains(&"--yes") => {
            let record = &folder.json(&["events", "log", "--json"])[0];
            assert!(record["verb"] == verb && record["events"].as_u64() > Some(0), "{line}: {record}");
        }
        ["retire", ..] => assert!(status.iter().all(|stream| stream["stream"] != "old"), "{status:?}"),
        ["reshard", _, shards] => assert_eq!(status.len().to_string(), shards, "{status:?}"),
        _ => {}
    }
}

#[test]
fn each_command_works_on_postgresql_full_tier() {
    let site = Site::migrated(Server::Postgres);
    let name = site.value("SELECT current_database()");

    // The runbook's SQL terminates a long transaction (`PID`) and rolls back a prepared one (`GID`), so create one of each.
    let open = {
        let database = site.database.clone();
        let server = Postgres::shared(PgVersion::installed());
        std::thread::spawn(move || server.execute(&database, "SELECT 'open', pg_sleep(3600)").unwrap_err().to_string())
    };
    let mut pid = None;
    until("the long transaction is open", || {
        let sql = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'SELECT ''open''%'";
        pid = site.sql(sql).concat().into_iter().next();
        pid.is_some()
    });
    site.sql(&format!("BEGIN; SELECT 1; PREPARE TRANSACTION '{name}'"));

    site.folder.ok(&["migrate", "inbox"]);
    for statement in lines("sql") {
        let statement = statement.replace("GID", &name).replace("EVENT_ID", "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b");
        let statement = statement.replace("ROLE relay", "ROLE CURRENT_USER").replace("PID", pid.as_ref().unwrap());
        site.sql(&statement.replace("DATABASE shop", &format!("DATABASE {name}")));
    }

    assert!(site.sql(&format!("SELECT 1 FROM pg_prepared_xacts WHERE gid = '{name}'")).is_empty());
    let ended = open.join().unwrap();
    assert!(ended.contains("57P01"), "expected admin_shutdown: {ended}");

    let aggregate_per_shard = |shards: usize| {
        let sql = format!(
            "SELECT min(id)
             FROM generate_series(1, 1000) AS id
             GROUP BY postbox.slot('order', id::text) % {shards}"
        );
        site.sql(&sql).concat()
    };
    let add_old_stream = || {
        site.sql("INSERT INTO postbox.lease (stream, shard) VALUES ('old', 0)");
    };
    each_command_works(site.folder.clone(), &lines("sh"), aggregate_per_shard, add_old_stream);
}

#[test]
fn each_command_works_on_sqlite_full_tier() {
    let folder = Folder::new();
    let file = folder.file("postbox.db");
    // Only PostgreSQL has shards.
    let commands: Vec<&str> = lines("sh").into_iter().filter(|line| !line.starts_with("postbox reshard")).collect();

    let add_old_stream = || {
        let insert = "INSERT INTO postbox_lease (stream, epoch, lasts) VALUES ('old', 1, 0)";
        rusqlite::Connection::open(&file).unwrap().execute(insert, []).unwrap();
    };
    each_command_works(folder, &commands, |_| vec!["1".into()], add_old_stream);
}
