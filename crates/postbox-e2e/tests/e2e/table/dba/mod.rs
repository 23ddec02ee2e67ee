//! Applies random DBA operations to each SQL source, with the relay running or stopped, while a writer keeps a journal.
//!
//! Every committed event that still exists must arrive intact, or be dead with a reason. The stream may stop instead, if
//! following the hint of `postbox check` then delivers the event.
//!
//! A trial is the run of one seed. The seed decides the source and the operations, but not the relay's timing.
//! `DBA_SEEDS=0..500` runs more seeds, and `DBA_SEEDS=17..18` repeats one.

mod database;
mod operations;

use crate::support::harness::{DEADLINE, Lines, Running};
use database::{Database, Source};
use postbox_engine::Rng;
use postbox_testkit::services::{PgVersion, Postgres};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

/// The source of each seed, in rotation. A source that is repeated gets a larger share of the seeds.
const SOURCES: [Source; 10] = [
    Source::Wal,
    Source::Table,
    Source::EventStore,
    Source::MySqlTable,
    Source::Outbox,
    Source::Wal,
    Source::Table,
    Source::EventStore,
    Source::MySqlOutbox,
    Source::Wal,
];

const OPERATIONS_PER_TRIAL: u64 = 6;

/// How long the test waits for events before it asks `postbox check`.
const DELAY_BEFORE_CHECK: Duration = Duration::from_millis(700);

fn seeds() -> Range<u64> {
    let Ok(range) = std::env::var("DBA_SEEDS") else { return 0..SOURCES.len() as u64 };
    let (first, end) = range.split_once("..").unwrap();
    first.parse().unwrap()..end.parse().unwrap()
}

macro_rules! sources {
    ($($name:ident: $source:ident,)*) => {$(
        #[test]
        fn $name() {
            run(Source::$source);
        }
    )*};
}

sources! {
    postgres_outbox: Outbox,
    postgres_table: Table,
    event_store: EventStore,
    wal: Wal,
}

sources! {
    mysql_outbox: MySqlOutbox,
    mysql_table: MySqlTable,
}

fn run(source: Source) {
    // A replication slot and an event store's reader wait for the transactions of the whole server, so this test cannot
    // share one with other tests.
    let server = Postgres::start(PgVersion::installed()).unwrap();
    let mut failed = Vec::new();

    for seed in seeds().filter(|seed| SOURCES[*seed as usize % SOURCES.len()] == source) {
        let mut rng = Rng::new(seed);
        let is_partitioned = rng.below(3) == 0;
        let database = Database::new(source, &server, is_partitioned);
        let mut trial = Trial {
            database,
            rng,
            relay: None,
            outputs: Vec::new(),
            journal: BTreeSet::new(),
            written: 0,
            history: Vec::new(),
        };

        match trial.run() {
            Ok(hints) => println!("seed {seed}: {} events, {hints} hints", trial.journal.len()),
            Err(problem) => {
                println!("seed {seed} FAILED: {problem}\n  {}\n{}\n", trial.history.join("\n  "), trial.recent_log());
                failed.push(seed);
            }
        }
    }

    assert_eq!(failed, [0; 0]);
}

/// What one relay process has printed.
struct RelayOutput {
    stdout: Lines,
    stderr: Lines,
}

struct Trial<'a> {
    /// Dropped before the database.
    relay: Option<Running>,
    database: Database<'a>,
    rng: Rng,
    /// The output of each relay so far.
    outputs: Vec<RelayOutput>,
    /// The numbers of the committed events.
    journal: BTreeSet<u64>,
    /// The number of events that the writer has tried to insert.
    written: u64,
    /// The steps so far, for the report of a failure.
    history: Vec<String>,
}

impl Trial<'_> {
    /// Returns the number of hints that were needed.
    fn run(&mut self) -> Result<usize, String> {
        self.start();
        self.write();
        let mut hints = self.deliver_all()?;
        let operations = self.database.operations();

        for number in 1..=OPERATIONS_PER_TRIAL {
            let operation = operations[self.rng.below(operations.len() as u64) as usize];
            // `expand` replaces `{t}` with the outbox table, and `{n}` with `number`, which makes new names unique.
            // ` | ` separates an operation's steps. If the server refuses the first, the operation is skipped.
            for (n, step) in self.database.expand(operation, number).split(" | ").enumerate() {
                match self.rng.below(6) {
                    0 | 1 => self.start(),
                    2 => self.stop(),
                    _ => {}
                }
                if self.apply(step).is_err() && n == 0 {
                    break;
                }

                // A relay cannot know of a child table that came and went between two catalog checks. A start forces a check.
                let must_restart = n == 0 && operation.contains("INHERITS");
                if must_restart {
                    self.stop();
                }
                self.write();
                if must_restart {
                    hints += self.deliver_all()?;
                }
            }

            // Nor can it know of a table that replaced the original one, and was replaced in turn.
            let changes_tables = operation.contains("outbox_{n}") || operation.contains("copy");
            if changes_tables || self.rng.below(4) == 0 {
                hints += self.deliver_all()?;
            }
        }

        Ok(hints + self.deliver_all()?)
    }

    /// The last log lines of the last two relays, newest first.
    fn recent_log(&self) -> String {
        let mut lines: Vec<String> = Vec::new();
        for output in self.outputs.iter().rev().take(2) {
            lines.extend(output.stderr.all().into_iter().rev().take(4));
        }
        lines.join("\n")
    }

    fn start(&mut self) {
        if self.relay.as_mut().is_none_or(Running::has_exited) {
            let relay = self.database.folder.relay(&[]);
            self.outputs.push(RelayOutput { stdout: relay.stdout.clone(), stderr: relay.stderr.clone() });
            self.history.push("(the relay starts)".into());

            // Until its first message, the process has no signal handler.
            relay.stderr.wait_until(|lines| !lines.is_empty());
            self.relay = Some(relay);
        }
    }

    fn stop(&mut self) {
        if let Some(mut relay) = self.relay.take() {
            if !relay.has_exited() {
                relay.signal("TERM");
            }
            relay.wait();
            self.history.push("(the relay stops)".into());
        }
    }

    fn write(&mut self) {
        let insert = self.database.expand("{write {t}}", 0);
        let _ = self.apply(&insert); // an operation may have broken the application
    }

    /// Runs SQL, and adds its events to the journal if it succeeds.
    /// A leading `{write TABLE}` stands for an insert of one to four new events.
    fn apply(&mut self, step: &str) -> Result<(), String> {
        let mut sql = step.to_owned();
        let mut numbers = 0..0;
        if let Some((table, rest)) = step.strip_prefix("{write ").and_then(|rest| rest.split_once('}')) {
            numbers = self.written..self.written + 1 + self.rng.below(4);
            self.written = numbers.end;
            // The type `eN` identifies an event. Its payload and aggregate follow from N, so `applied` can verify them.
            let rows = Vec::from_iter(numbers.clone().map(|n| format!("('order', '{}', 'e{n}', '[{n}]')", n % 3)));
            sql = format!(
                "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload) VALUES {}{rest}",
                rows.join(", ")
            );
        }

        let result = self.database.sql(&sql).map(drop);
        if result.is_ok() {
            self.journal.extend(numbers.clone());
        }

        let error = match &result {
            Ok(()) => String::new(),
            Err(error) => format!(": {}", error.lines().last().unwrap()),
        };
        let entry = if numbers.is_empty() { format!("{step}{error}") } else { format!("{step} {numbers:?}{error}") };
        self.history.push(entry);
        result
    }

    /// The events that a consumer with an inbox would have applied. Only the first message with each id counts, so an event
    /// that wrongly reuses an id is missing.
    fn applied(&self) -> Result<BTreeSet<u64>, String> {
        let mut by_id = BTreeMap::new();
        for line in self.outputs.iter().flat_map(|output| output.stdout.all()) {
            let message: Value = line.parse().unwrap();
            let number = message["type"].as_str().and_then(|kind| kind.strip_prefix('e')?.parse::<u64>().ok());
            let is_intact =
                |n: &u64| message["payload"] == json!([n]) && message["aggregate_id"] == json!((n % 3).to_string());

            let number = number.filter(is_intact).ok_or(format!("altered: {line}"))?;
            by_id.entry(message["id"].to_string()).or_insert(number);
        }
        Ok(by_id.into_values().collect())
    }

    fn dead(&self) -> BTreeSet<u64> {
        let listed = self.database.folder.run(&["events", "list", "--state", "dead", "--limit", "1000", "--json"]);
        let events: Vec<Value> = serde_json::from_str(&listed.stdout).unwrap_or_default();
        let with_reason = events.iter().filter(|event| event["error"].as_str().is_some_and(|error| !error.is_empty()));
        with_reason.filter_map(|event| event["event_type"].as_str()?.strip_prefix('e')?.parse().ok()).collect()
    }

    /// Runs the relay and follows hints, until every event has arrived or is dead. Returns the number of hints.
    fn deliver_all(&mut self) -> Result<usize, String> {
        // `existing` also covers the tables that have come from the outbox. `in_table` covers only the current outbox
        // and its children.
        let existing = self.database.existing();
        let deadline = Instant::now() + DEADLINE / 3;
        let mut hints = 0;

        loop {
            self.start();
            // Following a hint can shrink the journal, so this is computed in each round.
            let expected = &self.journal & &existing;
            let check_at = Instant::now() + DELAY_BEFORE_CHECK;
            while !self.applied()?.is_superset(&expected) && Instant::now() < check_at {
                postbox_testkit::blocking_poll_pause();
            }

            let mut missing = &expected - &self.applied()?;
            if !missing.is_empty() {
                missing = &missing - &self.dead();
            }

            let findings: Vec<Value> =
                serde_json::from_str(&self.database.folder.run(&["check", "--json"]).stdout).unwrap();
            match findings.iter().find(|finding| finding["ok"] == false) {
                None if missing.is_empty() => return Ok(hints),
                finding if Instant::now() > deadline => {
                    return Err(format!("{missing:?} are missing; check says {finding:?}"));
                }
                Some(finding) => hints += usize::from(self.follow_hint(finding)),
                None => {}
            }
        }
    }

    /// Does the first thing that a finding advises. Returns false if that is no command or statement.
    fn follow_hint(&mut self, finding: &Value) -> bool {
        let in_text = || Some(finding["what"].as_str()?.split_once("hint: ")?.1);
        let hint = finding["remedy"].as_str().or_else(in_text).unwrap_or_default();
        let command = hint.split('`').nth(1).and_then(|command| command.strip_prefix("postbox "));
        let sql_start = ["WITH ", "ALTER ", "SELECT ", "UPDATE "].iter().filter_map(|start| hint.find(start)).min();
        let is_command_first = sql_start.is_none_or(|start| Some(start) > hint.find('`'));

        let outcome = match (command, sql_start) {
            (Some(command), _) if is_command_first => self.run_hinted_command(command),
            (_, Some(start)) => self.run_hinted_sql(&hint[start..]),
            _ => return false,
        };

        let entry = format!("HINT for {}: {outcome}", finding["what"]);
        if !self.history.contains(&entry) {
            self.history.push(entry);
        }
        true
    }

    /// Runs `postbox COMMAND`, and returns a line for the history.
    fn run_hinted_command(&mut self, command: &str) -> String {
        let mut args = Vec::from_iter(command.split(' '));
        if ["recover", "rebase", "repair"].contains(&args[0]) {
            args.push("--yes");
        }

        // The manual tells the operator to stop the relays before the rebase of a table.
        if args[0] == "rebase" {
            self.stop();
        }
        if args[0] == "recover" {
            // The command says that it cannot send the rows that have left the table.
            self.journal = &self.journal & &self.database.in_table();
        }

        let output = self.database.folder.run(&args).stderr;
        format!("postbox {command}: {}", output.lines().last().unwrap_or_default())
    }

    /// Runs the SQL at the start of `hint`, without the prose after it. Returns a line for the history.
    fn run_hinted_sql(&self, hint: &str) -> String {
        let prose_starts = ["; if ", "; only if", "; to drop", ", provided", ", or "];
        let end = prose_starts.iter().filter_map(|words| hint.find(words)).min();

        let sql = &hint[..end.unwrap_or(hint.len())];
        format!("{sql}: {:?}", self.database.sql(sql).err())
    }
}
