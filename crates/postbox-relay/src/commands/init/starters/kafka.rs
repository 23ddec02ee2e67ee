//! The starter for `--broker kafka`.

use super::definition::{Consumer, Design, Readme, SourceFile, Starter, example_file};
use crate::commands::init::choices::{Language, Order};

pub(super) const STARTER: Starter = Starter {
    name: "kafka",
    help: "One Kafka topic per aggregate type",
    help_example: "postbox init billing --events invoice.issued,invoice.paid --broker kafka --language go",
    configuration: "brokers = \"localhost:9092\"\n",
    secrets: &[],
    consumer: Consumer {
        file: consumer_file,
        imported_by: &[Language::Go, Language::Java, Language::Python],
        strict_edits: &[(
            ".attempts_max(10) // then the event becomes a dead letter, and its aggregate continues",
            ".attempts_max(u32::MAX) // a failing event blocks its aggregate until it succeeds",
        )],
        dependency_marker: "kafka",
        rust_dependencies: "postbox-consumer = { path = \"{crates}/postbox-consumer\" }\n\
            tracing-subscriber = \"0.3\" # prints the consumer's logs\n",
    },
    readme: Readme {
        prerequisites: "You also need Kafka at localhost:9092, with one topic per aggregate type: {aggregates}. To use \
            another address, set the environment variable `KAFKA` for the service and `brokers` in postbox.toml.",
        exports: "",
        can_check_first: true,
    },
    design: Design {
        destination: "Kafka",
        bottleneck: None,
        ordering: "The message key is the aggregate id, so Kafka keeps an aggregate's events in one partition of the \
            topic `{aggregate}`. Choose the number of partitions up front, because changing it moves keys.",
        consumer_failure,
        deduplication: Some(
            "Keep the topic's retention at 7 days or less. Otherwise, a consumer could read a replayed event after the \
             inbox has dropped its id.",
        ),
        catch_up: "The relay then catches up automatically.",
    },
};

fn consumer_file(language: Language) -> SourceFile {
    match language {
        Language::Go => example_file!("go", "kafka.go"),
        Language::Java => example_file!("java", "Kafka.java"),
        Language::Python => example_file!("python", "kafka_events.py"),
        Language::Rust => ("src/main.rs", include_str!("../../../../../postbox-consumer/examples/orders.rs")),
        Language::Typescript => example_file!("typescript", "kafka.ts"),
    }
}

fn consumer_failure(language: Language, order: Order) -> &'static str {
    match (language, order) {
        (Language::Rust, Order::Strict) => {
            "If the consumer's handler fails, the consumer retries the event indefinitely while its aggregate waits. \
             The relay cannot see failures after Kafka has accepted an event, so the alert for a stalled consumer \
             needs kafka_exporter."
        }
        (Language::Rust, Order::Relaxed) => {
            "If the consumer's handler fails repeatedly, the consumer stores the event in `postbox.inbox_dead` and \
             continues. The relay cannot see failures after Kafka has accepted an event, so monitor that table or \
             the consumer's `figures().dead`."
        }
        _ => {
            "If the consumer's handler fails, the consumer retries the event indefinitely while its partition waits. \
             The relay cannot see failures after Kafka has accepted an event, so the alert for a stalled consumer \
             needs kafka_exporter."
        }
    }
}
