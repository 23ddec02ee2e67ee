//! Reads the fixtures' files, and tests a restored source. From version 2 on, every source's fixture has the same events.
//!
//! A fixture is what an earlier release stored. Side tables have the relay's state for a source: its held events, which it
//! has read but not published, and its baseline, a description of the table by which it notices changes.

use crate::support::harness::{Folder, until};
use serde::Deserialize;
use serde_json::Value;

/// A stored format's version, which names a folder in `tests/fixtures`.
#[derive(Clone, Copy)]
pub(super) struct Version(pub(super) u32);

impl Version {
    pub(super) fn path(self, file: &str) -> String {
        format!("{}/tests/fixtures/v{}/{file}", env!("CARGO_MANIFEST_DIR"), self.0)
    }

    pub(super) fn read(self, file: &str) -> String {
        std::fs::read_to_string(self.path(file)).unwrap()
    }

    /// The name of the database in which a fixture was generated.
    pub(super) fn original_name(self, fixture: &str) -> String {
        format!("upgrade_v{}_{}", self.0, fixture.replace('-', "_"))
    }

    /// The text of a compressed file.
    pub(super) fn unzip(self, file: &str) -> String {
        let unzipped = Folder::new().shell(&format!("zcat '{}'", self.path(file)));
        assert_eq!(unzipped.code, Some(0), "{}", unzipped.stderr);
        unzipped.stdout
    }
}

/// The number of a stream's events in each state, as `postbox status` shows them.
#[derive(Debug, Default, Deserialize, PartialEq)]
struct Counts {
    pending: u64,
    retry: u64,
    waiting: u64,
    delayed: u64,
    dead: u64,
    replay: u64,
}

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
pub(super) struct Fixture<'a> {
    pub(super) version: Version,
    /// The name of its files.
    pub(super) name: &'a str,
    pub(super) folder: &'a Folder,
    /// The keys of `[source]`.
    pub(super) source: &'a str,
    /// The arguments of `postbox migrate`.
    pub(super) parts: &'a [&'a str],
    /// Commits a new event of the aggregate `r`. The argument is the name in its payload.
    pub(super) write: &'a dyn Fn(&str),
}

impl Fixture<'_> {
    /// Writes the configuration, and runs `postbox migrate`.
    pub(super) fn upgrade(&self) {
        let folder = self.folder;
        // The events keep their original times, so retention must be long. `block` keeps `behind dead` waiting.
        let config = format!(
            "[relay]\nlease = '1m'\n[source]\nretention = '3650d'\n{}\n[stream.main]\nsink = 'stdout'\ndead = 'block'\n",
            self.source
        );
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        folder.ok(&[&["migrate"], self.parts].concat());
    }

    /// Asserts that `postbox check` and a relay both report the problem, and that nothing is sent.
    pub(super) fn stops_with(&self, problem: &str) {
        self.upgrade();
        // The fixture's stream was paused before it was stored.
        self.folder.ok(&["resume"]);

        let check = self.folder.run(&["check"]);
        assert!(check.code == Some(3) && check.stdout.contains(problem), "{check:?}");

        let relay = self.folder.run_until_first_error(&["relay"]);
        assert!(relay.stderr.contains(problem) && relay.stdout.is_empty(), "{relay:?}");
    }

    /// Asserts that each event is in its state, and is sent once, in order, and only when it should be.
    pub(super) fn delivers(&self) {
        let folder = self.folder;
        self.upgrade();
        folder.ok(&["check"]);

        let can_replay = !["dynamodb", "mongodb"].contains(&self.name);
        // `pending` and `late` count as pending, and `behind dead` and `behind retry` as waiting.
        let stored = Counts { pending: 2, retry: 1, waiting: 2, delayed: 1, dead: 1, replay: u64::from(can_replay) };
        assert_eq!(self.counts(), stored);
        self.assert_has_history();
        self.assert_paused();

        (self.write)("new");
        folder.ok(&["resume"]);
        let replayed: &[&str] = if can_replay { &["published"] } else { &[] };
        let expected = [replayed, &["retry", "behind retry", "pending", "new", "late"]].concat();
        self.sends(&expected, Counts { waiting: 1, delayed: 1, dead: 1, ..Counts::default() });

        // The second relay starts from what the first has stored on top of the old state.
        folder.ok(&["events", "retry", "--state", "dead,discarded", "--yes"]);
        // The list is sorted by aggregate: `d`, `r` and `x`.
        let mut expected = vec!["dead", "behind dead", "last", "discarded"];
        if folder.file("archive").exists() {
            folder.ok(&["events", "replay", "--archive", "--aggregate", "order/a", "--yes"]);
            expected.insert(0, "archived");
        }
        (self.write)("last");
        self.sends(&expected, Counts { delayed: 1, ..Counts::default() });
        folder.ok(&["check"]);
    }

    fn status(&self) -> Value {
        self.folder.json(&["status", "--json"])[0].take()
    }

    fn counts(&self) -> Counts {
        serde_json::from_value(self.status()).unwrap()
    }

    /// The log of admin operations and the failed attempts can still be read.
    fn assert_has_history(&self) {
        let log = self.folder.json(&["events", "log", "--json"]);
        for (verb, why) in [("discard", "a test order"), ("pause", "the upgrade")] {
            assert!(log.as_array().unwrap().iter().any(|entry| entry["verb"] == verb && entry["why"] == why), "{log}");
        }

        // The relay that generated the fixture was named after its version.
        let relay = format!("v{}", self.version.0);
        for state in ["retry", "dead"] {
            let id = self.released_message(state)["id"].take();
            let shown = self.folder.json(&["events", "show", id.as_str().unwrap(), "--json"]);
            let failure = &shown["failures"][0];
            assert!(failure["state"] == state && failure["relay"] == relay && failure["error"].is_string(), "{shown}");
        }
    }

    fn assert_paused(&self) {
        assert_eq!(self.status()["paused"]["why"], "the upgrade");
        let relay = self.folder.leading_relay();
        relay.stderr.wait_for("stream paused");
        let stdout = relay.stdout.clone();
        relay.stop();
        assert_eq!(stdout.text(), "");
    }

    /// Runs a relay until the stream has these counts. It must send exactly the expected events, which are listed by
    /// aggregate and then in order.
    fn sends(&self, expected: &[&str], counts: Counts) {
        let relay = self.folder.leading_relay();
        let stdout = relay.stdout.clone();
        stdout.wait_until(|lines| lines.len() >= expected.len());
        until(&format!("the counts are {counts:?}; sent:\n{}", stdout.text()), || self.counts() == counts);
        relay.stop();

        let mut sent = Vec::from_iter(stdout.all().iter().map(|line| line.parse::<Value>().unwrap()));
        sent.sort_by_key(|message| message["aggregate_id"].to_string());
        assert_eq!(Vec::from_iter(sent.iter().map(|message| message["payload"].as_str().unwrap())), expected);

        // This test writes `new` and `last`, so the release has no message for them.
        for (message, name) in sent.iter().zip(expected).filter(|(_, name)| !["new", "last"].contains(name)) {
            assert_includes(message, &self.released_message(name), name);
        }
    }

    /// The message that the release sent for an event. Consumers recognize a repeated event by its id, even a derived one.
    fn released_message(&self, name: &str) -> Value {
        let lines = self.version.read(&format!("{}.jsonl", self.name));
        lines.lines().map(|line| line.parse::<Value>().unwrap()).find(|message| message["payload"] == name).unwrap()
    }
}

/// A later release may add fields and headers, but must keep the released ones.
pub(super) fn assert_includes(actual: &Value, released: &Value, path: &str) {
    match released.as_object() {
        Some(fields) => {
            for (key, old) in fields {
                assert_includes(&actual[key], old, &format!("{path}.{key}"));
            }
        }
        None => assert_eq!(actual, released, "{path}"),
    }
}

/// The statement that writes an event. Every SQL fixture has these columns.
pub(super) fn insert(table: &str, name: &str) -> String {
    format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'r', 'good', '\"{name}\"')"
    )
}

/// The statements that make the side tables independent of this machine's date: a retry or a replay is due, and a
/// discarded event is within its retention.
pub(super) fn refresh_held_times(schema: &str) -> String {
    let now = jiff::Timestamp::now().as_microsecond();
    format!(
        "UPDATE {schema}.table_held
         SET changed_at = {now};

         UPDATE {schema}.table_held
         SET due_at = 0
         WHERE state IN ('retry', 'replay')"
    )
}

/// The statement that gives a baseline the new object ids of its restored PostgreSQL table and sequence.
/// Otherwise the relay would take the table for a replaced one.
pub(super) fn adopt_baseline(schema: &str, table: &str) -> String {
    format!(
        "UPDATE {schema}.table_lease
         SET baseline = jsonb_set(baseline::jsonb, '{{structure}}', jsonb_build_object(
           'members', ARRAY['{table}'::regclass::bigint],
           'sequence', ARRAY['{table}_id_seq'::regclass::bigint, pg_relation_filenode('{table}_id_seq')::bigint]))"
    )
}

/// The statement that makes a restored PostgreSQL outbox look as if it had been written in this cluster and database.
/// A real upgrade stays in its database, so it needs no `postbox rebase`.
///
/// The loop uses up transaction ids until all stored ones are in this cluster's past.
pub(super) fn adopt_outbox(schema: &str) -> String {
    format!(
        "DO $$
         DECLARE
           newest xid8 := greatest(
             (SELECT xid FROM {schema}.cursor ORDER BY 1 DESC LIMIT 1),
             (SELECT txid FROM {schema}.outbox ORDER BY 1 DESC LIMIT 1));
         BEGIN
           WHILE pg_current_xact_id() <= newest LOOP
             COMMIT;
           END LOOP;

           UPDATE {schema}.cursor
           SET system_id = (pg_control_system()).system_identifier,
             database = (SELECT oid FROM pg_database WHERE datname = current_database());
         END $$"
    )
}
