//! The values of the options that offer a fixed choice. Templates see each value by its name on the command line.

use clap::ValueEnum;
use clap::builder::PossibleValue;
use postbox_sinks::registry::SinkType;
use serde::Serialize;
use std::sync::LazyLock;

/// What happens to an aggregate's later events when one event is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Order {
    /// Later events wait, so consumers never see a gap
    Strict,
    /// Later events continue, so a dead event never blocks its aggregate
    Relaxed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Language {
    Go,
    Java,
    Python,
    Rust,
    Typescript,
}

impl Language {
    /// The name in prose.
    pub(super) fn title(self) -> &'static str {
        match self {
            Language::Go => "Go",
            Language::Java => "Java",
            Language::Python => "Python",
            Language::Rust => "Rust",
            Language::Typescript => "TypeScript",
        }
    }

    /// The folder of the language's templates.
    pub(super) fn folder(self) -> String {
        self.title().to_lowercase()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Database {
    #[value(alias = "postgresql")]
    Postgres,
    #[value(alias = "mariadb")]
    Mysql,
    Sqlite,
    Dynamodb,
}

/// Where the application already writes its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Existing {
    /// The application writes no events yet
    None,
    /// An outbox table that your own relay polls
    OutboxTable,
    /// An outbox table that Debezium captures
    Debezium,
    /// An append-only table with a global position
    EventStore,
}

/// Any sink, even one that this build lacks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sink(pub(super) SinkType);

impl ValueEnum for Sink {
    fn value_variants<'a>() -> &'a [Sink] {
        static ALL: LazyLock<Vec<Sink>> = LazyLock::new(|| SinkType::all().map(Sink).collect());
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.0.name()))
    }
}
