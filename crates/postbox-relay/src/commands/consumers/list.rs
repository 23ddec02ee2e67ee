//! `postbox consumers list`: prints the consumers that each database stores, as a table or as JSON.
//!
//! A *declaration* says which topics and event types a consumer wants. It comes from a relay's configuration (a file or
//! `--consumer`), a worker or SQL. `current()` returns all declarations whose types count, and `configuration()` only
//! the one in effect from a relay's configuration.
//!
//! Events reach a consumer through a broker, or the relay puts them directly into its queue, which is shown as `queue`.
//! `MAIN_STREAM` names the relay's default delivery of the outbox.

use crate::commands::output::{print, print_json, table};
use crate::config::MAIN_STREAM;
use crate::escape;
use crate::failure::Failure;
use crate::service::Service;
use postbox_queue::internal::{DeclarerKind, StoredConsumer, advice};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(super) async fn run(service: &Service, as_json: bool) -> Result<(), Failure> {
    let mut objects = Vec::new();
    let mut rows = Vec::new();
    let mut remarks = String::new();

    for (database, roster) in service.rosters().await? {
        // A retired consumer was removed, unsubscribed or renamed. Only an old name is listed, to point to the new one.
        for consumer in roster.consumers.iter().filter(|it| !it.is_retired() || it.renamed_to.is_some()) {
            let name = database.label(&consumer.name);
            let topics = topics(consumer).unwrap_or_default();
            let never_arrived = match consumer.is_retired() {
                true => Vec::new(),
                false => service.never_arrived(database, &consumer.name, &topics).await?,
            };

            remarks.extend(
                advice::never_arrived(&never_arrived, &topics)
                    .map(|text| escape::line(&format!("{name}: {text}")) + "\n"),
            );
            objects.push(object(database.name, consumer, &never_arrived));
            rows.push(row(name, consumer));
        }
    }

    if as_json {
        return print_json(&json!(objects));
    }
    if rows.is_empty() {
        return print("no consumers; hint: run `postbox consumers add NAME`\n");
    }
    print(&(table(&["CONSUMER", "STATE", "FROM", "TOPICS", "TYPES", "ATTEMPTS", "DECLARED BY"], &rows) + &remarks))
}

fn object(source: Option<&str>, consumer: &StoredConsumer, never_arrived: &[String]) -> Value {
    let declarations = consumer.declarations.iter().map(|declaration| {
        json!({
            "kind": declaration.kind.name(),
            "is_live": declaration.is_live,
            "event_types": declaration.options.event_types.listed(),
            "topics": declaration.options.topics.listed(),
            "policy": declaration.options.policy,
        })
    });

    json!({
        "source": source,
        "consumer": consumer.name,
        "state": state(consumer),
        "renamed_to": consumer.renamed_to.as_ref().filter(|_| !consumer.is_moved()),
        "may_replace": consumer.may_replace,
        "from": origin(consumer),
        "topics": topics(consumer),
        "event_types": consumer.event_types(),
        "never_arrived": never_arrived,
        "order": consumer.order(),
        "policy": consumer.policy,
        "declarations": Vec::from_iter(declarations),
    })
}

fn row(name: String, consumer: &StoredConsumer) -> Vec<String> {
    if let Some(new_name) = &consumer.renamed_to {
        // The five columns after STATE do not apply.
        let state =
            if consumer.is_moved() { "moved to another database".into() } else { format!("renamed to {new_name}") };
        return [vec![name, state], vec!["-".into(); 5]].concat();
    }

    let or_all = |names: Option<Vec<String>>| names.map_or("all".into(), |names| names.join(", "));
    let declarers = BTreeSet::from_iter(consumer.declarations.iter().map(|declaration| declaration.kind.name()));
    let declarers = Some(Vec::from_iter(declarers).join(", ")).filter(|names| !names.is_empty());

    vec![
        name,
        state(consumer).into(),
        origin(consumer).unwrap_or("-").into(),
        or_all(topics(consumer)),
        or_all(consumer.event_types()),
        attempts(consumer),
        declarers.unwrap_or("-".into()),
    ]
}

/// The attempts of the running workers, each value once. A worker that sets none has the stored value.
fn attempts(consumer: &StoredConsumer) -> String {
    let stored = &consumer.policy["attempts_max"];
    let workers = consumer.declarations.iter().filter(|it| it.kind == DeclarerKind::Worker && it.is_live);
    let values = workers.map(|worker| worker.options.policy.get("attempts_max").unwrap_or(stored).to_string());

    BTreeSet::from_iter(values).into_iter().reduce(|all, next| format!("{all}, {next}")).unwrap_or(stored.to_string())
}

fn state(consumer: &StoredConsumer) -> &'static str {
    match consumer.renamed_to {
        Some(_) if consumer.is_moved() => "moved",
        Some(_) => "renamed",
        None if consumer.may_replace.is_some() => "waiting",
        // A live process declares the consumer, or works for it.
        None if consumer.is_attended() => "running",
        None => "stopped",
    }
}

/// Where the consumer's events come from, or `None` if that is unknown.
fn origin(consumer: &StoredConsumer) -> Option<&str> {
    match consumer.configuration() {
        Some(options) => Some(options.broker.as_deref().unwrap_or("queue")),
        // The consumer has subscribed to the main stream, or a declaration asks for that stream.
        None => consumer.gets(MAIN_STREAM).then_some("queue"),
    }
}

/// The topics that the consumer gets. `None` means all.
fn topics(consumer: &StoredConsumer) -> Option<Vec<String>> {
    match consumer.configuration().filter(|options| !options.is_fed_by(MAIN_STREAM)) {
        // A broker or another stream feeds the consumer, so the configuration alone names the topics.
        Some(options) => Some(options.topics.listed().to_vec()).filter(|topics| !topics.is_empty()),
        // The main stream delivers what the declarations ask for together.
        None => consumer.topics(MAIN_STREAM),
    }
}
