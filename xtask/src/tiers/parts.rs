//! The parts of the full tier, which `cargo x test --only` selects. The full tier is this list, so a new connector needs
//! one entry here.
//!
//! A part has the folder of end-to-end tests with its name, if there is one. A test may be in several parts, and one that no
//! part selects is in [`REST`].
//!
//! `Part::new` takes the name, the words that select more tests, and the steps that follow the tests. `Harness` names a
//! step that runs a `cargo x` command, and `OnMysql` repeats some of MariaDB's tests on the newest MySQL.

use super::steps::Step::{self, Harness, OnMysql};
use crate::shell;

const END_TO_END_TESTS: &str = "crates/postbox-e2e/tests/e2e";

/// The name of the part with the tests that no other part selects.
const REST: &str = "relay";

pub(super) struct Part {
    pub(super) name: &'static str,
    /// Selects the tests in other folders and crates that have one of these words in their path, as a module or between
    /// underscores.
    words: &'static [&'static str],
    /// Selects more tests, as a nextest filterset.
    filterset: Option<&'static str>,
    pub(super) steps: &'static [Step],
}

impl Part {
    const fn new(name: &'static str, words: &'static [&'static str], steps: &'static [Step]) -> Part {
        Part { name, words, filterset: None, steps }
    }

    const fn and(self, filterset: &'static str) -> Part {
        Part { filterset: Some(filterset), ..self }
    }

    pub(super) fn has_tests(&self) -> bool {
        self.selectors().next().is_some()
    }

    /// One filterset for each way in which the part names tests.
    fn selectors(&self) -> impl Iterator<Item = String> {
        let has_folder = shell::root().join(END_TO_END_TESTS).join(self.name).is_dir();
        let by_folder = has_folder.then(|| format!("(binary(=e2e) & test(/^{}::/))", self.name));
        let by_word = self.words.iter().map(|word| format!("test(/(^|::|_){word}(::|_|$)/)"));

        by_folder.into_iter().chain(by_word).chain(self.filterset.map(|filterset| format!("({filterset})")))
    }
}

pub(super) const PARTS: &[Part] = &[
    // Sources.
    Part::new(
        "postgres",
        &["postgres", "postgresql"],
        &[
            Harness("crash", "crash --kills 20"),
            Harness("database-crash", "crash --database --kills 3"),
            Harness("failover", "crash --failover --kills 3"),
        ],
    ),
    Part::new("sqlite", &["sqlite", "rusqlite"], &[Harness("matrix", "crash --matrix /sqlite/kafka")]),
    Part::new(
        "mysql",
        &["mysql", "mariadb"],
        &[
            // The parts `receive` and `postbox` have their own runs on MySQL, for the queue and the Rust library.
            OnMysql("test(mysql) - test(receive::) - test(libraries::)"),
            Harness("crash", "crash --kills 3 --source mysql,mysql-table,mysql-table-delete"),
        ],
    ),
    Part::new(
        "table",
        &["table"],
        &[Harness("crash", "crash --kills 3 --source table,table-sequence,table-timestamp,table-delete")],
    ),
    Part::new("event-store", &["event_store"], &[Harness("crash", "crash --kills 3 --source event-store")]),
    Part::new(
        "wal",
        &["wal", "debezium"],
        &[Harness("crash", "crash --kills 3 --source wal,wal-messages,wal-retained")],
    ),
    Part::new("dynamodb", &["dynamodb"], &[Harness("crash", "crash --kills 3 --source dynamodb")]),
    Part::new("mongodb", &["mongodb"], &[Harness("crash", "crash --kills 3 --source mongodb")]),
    // Sinks.
    Part::new(
        "kafka",
        &["kafka"],
        &[Harness("crash", "crash --broker --kills 2"), Harness("matrix", "crash --matrix /postgres/kafka")],
    ),
    Part::new("webhook", &["webhook"], &[Harness("matrix", "crash --matrix /postgres/webhook")]),
    Part::new("stdout", &["stdout"], &[Harness("matrix", "crash --matrix /postgres/stdout")]),
    Part::new("rabbitmq", &["rabbitmq"], &[Harness("crash", "crash --kills 5 --sink rabbitmq")]),
    Part::new("amqp", &["amqp"], &[Harness("crash", "crash --kills 5 --sink amqp")]),
    Part::new("pubsub", &["pubsub"], &[Harness("crash", "crash --kills 5 --sink pubsub")]),
    Part::new("sqs", &["sqs", "aws"], &[Harness("crash", "crash --kills 5 --sink sqs")]),
    Part::new("sns", &["sns", "aws"], &[Harness("crash", "crash --kills 5 --sink sns")]),
    Part::new("eventbridge", &["eventbridge", "aws"], &[Harness("crash", "crash --kills 5 --sink eventbridge")]),
    Part::new("nats", &["nats"], &[Harness("crash", "crash --kills 5 --sink nats")]),
    Part::new("redis", &["redis"], &[Harness("crash", "crash --kills 5 --sink redis")]),
    Part::new(
        "postgres-sink",
        &["postgres_sink", "brokers::postgres"],
        &[Harness("crash", "crash --kills 5 --sink postgres")],
    )
    .and("package(=postbox-sinks) & test(postgres)"),
    Part::new("registry", &["registry"], &[]).and("package(=postbox-sinks) & test(schemas::)"),
    // Consumers.
    Part::new(
        "receive",
        &["receive", "version_4"],
        &[OnMysql("test(mysql) & test(receive::)"), Harness("crash", "crash --kills 3 --receive all")],
    )
    .and("package(=postbox-queue)"),
    Part::new("deploys", &[], &[]),
    Part::new("diagnostics", &[], &[]),
    Part::new("ageing", &[], &[]),
    Part::new("ordering", &[], &[Harness("commit-order", "bench commit-order --small")]),
    Part::new("cheap", &[], &[]),
    Part::new("providers", &[], &[]),
    Part::new("pooler", &["pooler"], &[Harness("crash", "crash --pooler --kills 20")]),
    // Libraries.
    Part::new("libraries", &[], &[]),
    Part::new("postbox", &["rust_crate"], &[OnMysql("test(rust_crate::) & test(mysql)")]).and("package(=postbox)"),
    Part::new("typescript", &["typescript", "drizzle", "nestjs"], &[]),
    Part::new("python", &["python", "django", "sqlalchemy"], &[]),
    // As a word, "go" would also select names such as `messages_at_the_size_limit_go_in_separate_requests`.
    Part::new("go", &[], &[]).and("test(/::go::|::go_|_go(_full_tier)?$/)"),
    Part::new("java", &["java", "spring"], &[]),
    Part::new("postbox-engine", &[], &[Step::Simulation]).and("package(=postbox-engine) | package(=postbox-sim)"),
    // What belongs to no connector or library.
    Part::new(REST, &[], &[]),
    Part::new("run", &[], &[]),
    Part::new("commands", &[], &[]),
    Part::new("schema", &[], &[]),
    Part::new("upgrade", &[], &[]),
    Part::new("compatibility", &[], &[]),
    Part::new("monitoring", &[], &[]),
    Part::new("dashboard", &[], &[]),
    Part::new("manual", &[], &[]),
    Part::new(
        "tenants",
        &["tenants", "tenant"],
        &[
            Harness("crash", "crash --tenants 50 --kills 20"),
            Harness("mysql-crash", "crash --tenants 10 --kills 3 --source mysql"),
        ],
    ),
    Part::new("init", &[], &[]),
    Part::new("examples", &[], &[]),
    Part::new(
        "benchmarks",
        &[],
        &[
            Step::AuditedBenchmarks,
            Harness("sinks", "bench sinks --small"),
            Harness("mongodb", "bench mongodb --small"),
            Harness("receive", "bench receive --small"),
            Harness("workers", "bench workers --small"),
            Harness("counted", "bench counted --small"),
            Harness("orders", "bench orders --small"),
            Harness("sustained", "bench sustained --small"),
            Harness("growth", "bench growth --small"),
            Harness("rebuild", "bench rebuild --small"),
            Harness("sizes", "bench sizes --small"),
            Harness("reconcile", "bench reconcile --small"),
            Harness("end-to-end", "bench end-to-end --small"),
            Harness("polling", "bench polling --small"),
            Harness("operations", "bench operations --small"),
            Harness("tenants", "bench tenants --small"),
        ],
    ),
    Part::new(
        "builds",
        &[],
        &[
            Step::Readme,
            Step::BareMachine,
            Step::DefaultLints,
            Step::DocumentationTests,
            Step::Rustdoc,
            Step::LeanBuilds,
        ],
    ),
];

/// The release checks. `--only` selects them like a part, but they are not in the full tier.
pub(super) static RELEASE: Part =
    Part::new("release", &[], &[Step::OptimizedSimulation, Step::PackagedBuild, Step::Installations]);

/// The nextest filterset for all tests of these parts, unless they have none.
pub(super) fn filterset(parts: &[&Part]) -> Option<String> {
    let mut selectors = Vec::from_iter(parts.iter().flat_map(|part| part.selectors()));

    if parts.iter().any(|part| part.name == REST) {
        let named = Vec::from_iter(PARTS.iter().flat_map(Part::selectors));
        selectors.push(format!("not ({})", named.join(" | ")));
    }

    (!selectors.is_empty()).then(|| selectors.join(" | "))
}

/// The full tier's harness commands. The harness tests that they are valid, and cover every connector.
pub fn harness_runs() -> Vec<&'static str> {
    let steps = PARTS.iter().flat_map(|part| part.steps);
    steps.filter_map(|step| if let Harness(_, line) = step { Some(*line) } else { None }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_has_its_folder_and_the_complement_of_all_parts() {
        let rest = Vec::from_iter(PARTS.iter().filter(|part| part.name == REST));
        let named = Vec::from_iter(PARTS.iter().flat_map(Part::selectors)).join(" | ");

        assert_eq!(filterset(&rest), Some(format!("(binary(=e2e) & test(/^relay::/)) | not ({named})")));
    }

    #[test]
    fn every_end_to_end_test_is_in_the_folder_of_a_part() {
        for entry in shell::root().join(END_TO_END_TESTS).read_dir().unwrap() {
            let name = entry.unwrap().file_name();
            let is_part = PARTS.iter().any(|part| name == part.name);

            assert!(is_part || name == "main.rs" || name == "support", "{name:?} is not the folder of a part");
        }
    }
}
