//! Upgrades from format version 2. Release 0.2.0 wrote the data in `tests/fixtures/v2`, with the same events and one
//! stream of one shard in every source. Each submodule restores some of the sources, and [`Fixture::delivers`] tests them.
//!
//! Each test runs twice, because a relay must work both before and after `postbox migrate`.

#[cfg(feature = "dynamodb")]
mod dynamodb;
#[cfg(feature = "mysql")]
mod mysql;
mod postgres;
mod sqlite;
mod wal;

use crate::harness::{Folder, until};
use serde_json::Value;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/v2");

/// The fixtures' times may be in this machine's future. This assignment makes a retry or a replay due on any date.
const MAKE_DUE: &str = "due_at = 0 WHERE state IN ('retry', 'replay')";

/// A restored source. The payload of each of its events is a JSON string that names the event's state:
///
/// | Aggregate | Events, in order |
/// |---|---|
/// | `a` | `archived`, if the source has an archive |
/// | `d` | `dead`, `behind dead` |
/// | `l` | `delayed`, until the year 2200 |
/// | `p` | `published`, which is queued for a replay if the source supports that |
/// | `r` | `retry`, `behind retry`, `pending` |
/// | `t` | `late`, which is pending; on PostgreSQL, a polling relay has passed it before it committed |
/// | `x` | `discarded`; `behind discarded`, which was held and then published |
struct Fixture<'a> {
    /// The name of its files.
    name: &'a str,
    folder: &'a Folder,
    /// The keys of `[source]`.
    source: &'a str,
    /// The arguments of `postbox migrate`.
    parts: &'a [&'a str],
    /// Commits a new event of the aggregate `r`. The argument is the name in its payload.
    write: &'a dyn Fn(&str),
}

impl Fixture<'_> {
    /// Asserts that each event is in its state, and is sent once, in order, and only when it should be.
    fn delivers(&self, migrate: bool) {
        let folder = self.folder;
        let config = format!(
            "[relay]\nlease = '1m'\n[source]\nretention = '3650d'\n{}\n[stream.main]\nsink = 'stdout'\ndead = 'block'\n",
            self.source
        );
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        if migrate {
            folder.ok(&[&["migrate"], self.parts].concat());
        }
        folder.ok(&["check"]);
        let can_replay = self.name != "dynamodb";
        assert_eq!(self.counts(), [2, 1, 2, 1, 1, u64::from(can_replay)]);
        self.has_its_history();
        self.is_paused();

        (self.write)("new");
        folder.ok(&["resume"]);
        let replayed: &[&str] = if can_replay { &["published"] } else { &[] };
        self.sends(&[replayed, &["retry", "behind retry", "pending", "new", "late"]].concat(), [0, 0, 1, 1, 1, 0]);

        // The second relay starts from what the first has stored on top of the old state.
        folder.ok(&["events", "retry", "--state", "dead,discarded", "--yes"]);
        let mut expected = vec!["dead", "behind dead", "last", "discarded"];
        if folder.file("archive").exists() {
            folder.ok(&["events", "replay", "--archive", "--aggregate", "order/a", "--yes"]);
            expected.insert(0, "archived");
        }
        (self.write)("last");
        self.sends(&expected, [0, 0, 0, 1, 0, 0]);
        folder.ok(&["check"]);
    }

    fn status(&self) -> Value {
        self.folder.json(&["status", "--json"])[0].take()
    }

    fn counts(&self) -> [u64; 6] {
        let status = self.status();
        ["pending", "retry", "waiting", "delayed", "dead", "replay"].map(|count| status[count].as_u64().unwrap())
    }

    /// The log of admin operations and the failed attempts can still be read.
    fn has_its_history(&self) {
        let log = self.folder.json(&["events", "log", "--json"]);
        for (verb, why) in [("discard", "a test order"), ("pause", "the upgrade")] {
            assert!(log.as_array().unwrap().iter().any(|entry| entry["verb"] == verb && entry["why"] == why), "{log}");
        }
        for state in ["retry", "dead"] {
            let id = self.released_message(state)["id"].take();
            let shown = self.folder.json(&["events", "show", id.as_str().unwrap(), "--json"]);
            let failure = &shown["failures"][0];
            assert!(failure["state"] == state && failure["relay"] == "v2" && failure["error"].is_string(), "{shown}");
        }
    }

    fn is_paused(&self) {
        assert_eq!(self.status()["paused"]["why"], "the upgrade");
        let relay = self.folder.leading_relay();
        relay.stderr.wait_for("stream paused");
        let stdout = relay.stdout.clone();
        relay.stop();
        assert_eq!(stdout.text(), "");
    }

    /// Runs a relay until the stream has these counts. It must send exactly the expected events, which are listed by
    /// aggregate and then in order.
    fn sends(&self, expected: &[&str], counts: [u64; 6]) {
        let relay = self.folder.leading_relay();
        let stdout = relay.stdout.clone();
        stdout.wait_until(|lines| lines.len() >= expected.len());
        until(&format!("the counts are {counts:?}; sent:\n{}", stdout.text()), || self.counts() == counts);
        relay.stop();
        let mut sent = Vec::from_iter(stdout.all().iter().map(|line| line.parse::<Value>().unwrap()));
        sent.sort_by_key(|message| message["aggregate_id"].to_string());
        assert_eq!(Vec::from_iter(sent.iter().map(|message| message["payload"].as_str().unwrap())), expected);
        for (message, name) in sent.iter().zip(expected).filter(|(_, name)| !["new", "last"].contains(name)) {
            assert_includes(message, &self.released_message(name), name);
        }
    }

    /// The message that 0.2.0 sends for an event. Consumers recognize a repeated event by its id, even a derived one.
    fn released_message(&self, name: &str) -> Value {
        let lines = std::fs::read_to_string(format!("{FIXTURES}/{}.jsonl", self.name)).unwrap();
        lines.lines().map(|line| line.parse::<Value>().unwrap()).find(|message| message["payload"] == name).unwrap()
    }
}

/// A later release may add fields and headers, but must keep the released ones.
fn assert_includes(actual: &Value, released: &Value, path: &str) {
    match released.as_object() {
        Some(fields) => {
            fields.iter().for_each(|(key, old)| assert_includes(&actual[key], old, &format!("{path}.{key}")))
        }
        None => assert_eq!(actual, released, "{path}"),
    }
}

/// The text of a compressed file among the fixtures.
fn unzip(file: &str) -> String {
    let unzipped = Folder::new().shell(&format!("zcat '{FIXTURES}/{file}'"));
    assert_eq!(unzipped.code, Some(0), "{}", unzipped.stderr);
    unzipped.stdout
}

/// The statement that writes an event. Every SQL fixture has these columns.
fn insert(table: &str, name: &str) -> String {
    format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'r', 'good', '\"{name}\"')"
    )
}
