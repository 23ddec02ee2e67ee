//! The connectors and libraries that `cargo x test --only` selects. The full tier takes its long runs from this list, so a
//! new connector needs one entry here.

/// A connector or library.
pub(super) struct Part {
    pub(super) name: &'static str,
    /// Selects each test with one of these words in its path, as a module or between underscores.
    words: &'static [&'static str],
    /// Selects more tests, as a nextest filterset.
    filterset: Option<&'static str>,
    /// Its `cargo x` commands in the full tier.
    runs: &'static [&'static str],
    /// Its cells of the crash matrix. The full tier runs the matrix as a whole instead.
    pub(super) matrix: Option<&'static str>,
    /// Whether its tests run a second time, on MySQL instead of MariaDB.
    pub(super) runs_on_mysql: bool,
}

impl Part {
    const fn new(name: &'static str, words: &'static [&'static str], runs: &'static [&'static str]) -> Part {
        Part { name, words, filterset: None, runs, matrix: None, runs_on_mysql: false }
    }

    const fn and(self, filterset: &'static str) -> Part {
        Part { filterset: Some(filterset), ..self }
    }

    const fn matrix(self, cells: &'static str) -> Part {
        Part { matrix: Some(cells), ..self }
    }
}

const OUTBOX_RUNS: &[&str] = &["crash --kills 20", "crash --database --kills 3", "crash --failover --kills 3"];
const TABLE_RUN: &str = "crash --kills 3 --source table,table-sequence,table-timestamp,table-delete";
const MYSQL_RUN: &str = "crash --kills 3 --source mysql,mysql-table,mysql-table-delete";

pub(super) const PARTS: &[Part] = &[
    // Sources. Most end-to-end tests run on the PostgreSQL outbox and on SQLite.
    Part::new("postgres", &["postgres", "postgresql"], OUTBOX_RUNS).and("binary(=e2e)").matrix("/postgres/kafka"),
    Part::new("sqlite", &["sqlite", "rusqlite"], &[]).and("binary(=e2e)").matrix("/sqlite/kafka"),
    Part { runs_on_mysql: true, ..Part::new("mysql", &["mysql", "mariadb"], &[MYSQL_RUN]) },
    Part::new("table", &["table", "tables", "replace_guide"], &[TABLE_RUN]),
    Part::new("event-store", &["event_store"], &["crash --kills 3 --source event-store"]),
    Part::new("wal", &["wal", "debezium"], &["crash --kills 3 --source wal,wal-messages,wal-retained"]),
    Part::new("dynamodb", &["dynamodb"], &["crash --kills 3 --source dynamodb"]),
    Part::new("mongodb", &["mongodb"], &["crash --kills 3 --source mongodb"]),
    // Sinks.
    Part::new("kafka", &["kafka"], &["crash --broker --kills 2"]).matrix("/postgres/kafka"),
    Part::new("webhook", &["webhook"], &[]).matrix("/postgres/webhook"),
    Part::new("stdout", &["stdout"], &[]).matrix("/postgres/stdout"),
    Part::new("rabbitmq", &["rabbitmq"], &["crash --kills 5 --sink rabbitmq"]),
    Part::new("amqp", &["amqp"], &["crash --kills 5 --sink amqp"]),
    Part::new("pubsub", &["pubsub"], &["crash --kills 5 --sink pubsub"]),
    Part::new("sqs", &["sqs", "aws"], &["crash --kills 5 --sink sqs"]),
    Part::new("sns", &["sns", "aws"], &["crash --kills 5 --sink sns"]),
    Part::new("eventbridge", &["eventbridge", "aws"], &["crash --kills 5 --sink eventbridge"]),
    Part::new("nats", &["nats"], &["crash --kills 5 --sink nats"]),
    Part::new("redis", &["redis"], &["crash --kills 5 --sink redis"]),
    Part::new("postgres-sink", &["postgres_sink", "brokers::postgres"], &["crash --kills 5 --sink postgres"])
        .and("package(=postbox-sinks) & test(postgres)"),
    Part::new("registry", &["registry"], &[]).and("package(=postbox-sinks) & test(schemas::)"),
    // Consumers.
    Part { runs_on_mysql: true, ..Part::new("receive", &["receive"], &["crash --kills 3 --receive all"]) },
    // Libraries.
    Part::new("postbox", &["rust_crate"], &[]).and("package(=postbox) | binary(~released)"),
    Part::new("typescript", &["typescript", "drizzle"], &[]),
    Part::new("python", &["python", "django", "sqlalchemy"], &[]),
    Part::new("go", &[], &[]).and("test(/libraries::go::|_go$/)"),
    Part::new("java", &["java", "spring"], &[]),
    Part::new("postbox-consumer", &[], &[]).and("package(=postbox-consumer)"),
    Part::new("postbox-engine", &[], &["sim --debug --seeds 5000"])
        .and("package(=postbox-engine) | package(=postbox-sim)"),
];

/// The nextest filterset for all tests of these parts.
pub(super) fn filter(parts: &[&Part]) -> String {
    let by_word = parts.iter().flat_map(|part| part.words).map(|word| format!("test(/(^|::|_){word}(::|_|$)/)"));
    let others = parts.iter().filter_map(|part| part.filterset).map(|filterset| format!("({filterset})"));
    Vec::from_iter(by_word.chain(others)).join(" | ")
}

/// The `cargo x` commands of these parts, apart from the crash matrix.
pub(super) fn runs<'a>(parts: impl IntoIterator<Item = &'a Part>) -> Vec<&'static str> {
    parts.into_iter().flat_map(|part| part.runs).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[test]
    fn every_run_is_a_valid_command() {
        for run in runs(PARTS) {
            assert!(crate::Args::try_parse_from(["x"].into_iter().chain(run.split(' '))).is_ok(), "{run}");
        }
    }

    #[test]
    fn every_source_and_sink_has_a_crash_run() {
        let runs = runs(PARTS);
        let values = |option: &str| {
            Vec::from_iter(runs.iter().filter_map(|run| run.split_once(option)).flat_map(|(_, names)| names.split(',')))
        };
        for sink in crate::sink_world::SINKS {
            assert!(values("--sink ").contains(&sink), "{sink}");
        }
        for source in crate::source_world::SOURCES {
            assert!(values("--source ").contains(&source.name), "{}", source.name);
        }
    }
}
