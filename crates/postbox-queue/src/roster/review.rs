//! Derives a consumer's stored policy and list of types from its declarations. A review never takes a type or a topic away.

use super::consumer::{MAIN_STREAM, StoredConsumer};
use super::declaration::{Declaration, DeclarerKind, Names, Options, RESTART_US, policy_columns};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// The consumer as it should be stored at `now`.
pub(super) fn review(stored: &StoredConsumer, now: i64) -> StoredConsumer {
    let mut consumer = stored.clone();
    merge_repeats(&mut consumer.declarations);

    let before = consumer.clone();
    for declaration in &mut consumer.declarations {
        if declaration.is_live || declaration.kind == DeclarerKind::Worker {
            declaration.replaced_at = None;
        } else if declaration.is_in_place() && before.declarations.iter().any(|other| replaces(other, declaration)) {
            declaration.replaced_at = Some(now);
        }
    }
    consumer.policy = shared_policy(&consumer);

    // The handlers of a topic may have gone together with it, and its events must not fail for that reason.
    let has_dropped_topics = consumer.narrower_topics(MAIN_STREAM).is_some();
    consumer.listed_types = consumer.named_types().or(has_dropped_topics.then(BTreeSet::new));

    let has_moved = subscribes(&before) == Some(true) && subscribes(&consumer) == Some(false);
    consumer.is_subscribed.take_if(|is_subscribed| *is_subscribed && has_moved);
    consumer
}

/// Each start of a process adds a row. A row that is no longer in use goes if a higher one says the same, and that one
/// inherits its first time.
fn merge_repeats(declarations: &mut Vec<Declaration>) {
    let all = declarations.clone();

    declarations.retain_mut(|declaration| {
        let first_at = all.iter().filter(|other| includes(declaration, other)).map(|other| other.first_at).min();
        let is_repeated = all.iter().any(|other| other.rank() > declaration.rank() && includes(other, declaration));

        declaration.first_at = first_at.unwrap_or(declaration.first_at);
        !is_repeated || declaration.is_live || declaration.has_worker
    });
}

/// Whether both are equal, apart from further types of a worker.
fn includes(wider: &Declaration, other: &Declaration) -> bool {
    let Options { event_types, topics, policy, .. } = &wider.options;

    match (wider.kind, event_types, &other.options.event_types) {
        _ if wider.kind != other.kind => false,
        (DeclarerKind::Worker, Names::Only(more), Names::Only(fewer)) => {
            let has_types = fewer.iter().all(|name| more.contains(name));
            has_types && *topics == other.options.topics && *policy == other.options.policy
        }
        _ => wider.options == other.options,
    }
}

/// Whether `other` has taken the place of a declaration that has no running process.
fn replaces(other: &Declaration, ended: &Declaration) -> bool {
    let is_later = other.is_live || other.is_in_place() && other.declared_at > ended.declared_at;

    match (ended.kind, other.kind) {
        // A call that repeats older options may come from an old replica, so it only adds.
        (DeclarerKind::Sql, DeclarerKind::Sql) => {
            is_later && other.first_at > ended.first_at && other.options.covers(&ended.options)
        }
        (DeclarerKind::Sql, _) | (_, DeclarerKind::Sql) => false,
        (_, DeclarerKind::Worker) => other.live_until > ended.live_until + RESTART_US,
        (_, DeclarerKind::File | DeclarerKind::Option) => is_later,
    }
}

/// The policy from SQL and the last file, of which the highest declaration wins. A value that only some other declaration
/// has asked for returns to its default.
fn shared_policy(consumer: &StoredConsumer) -> Map<String, Value> {
    let last_file = consumer.highest(|kind| kind == DeclarerKind::File);
    let counts = |it: &&Declaration| match it.kind {
        DeclarerKind::Worker => false,
        DeclarerKind::Sql => true,
        DeclarerKind::File | DeclarerKind::Option => it.is_live || Some(*it) == last_file,
    };
    let (present, others): (Vec<_>, Vec<_>) = consumer.declarations.iter().partition(counts);

    let mut policy = consumer.policy.clone();
    for (column, default) in policy_columns() {
        let setters = present.iter().filter(|declaration| declaration.options.policy.contains_key(column));
        let is_left_over = others.iter().any(|it| it.options.policy.get(column) == consumer.policy.get(column));

        let value = match setters.max_by_key(|declaration| declaration.rank()) {
            Some(highest) => highest.options.policy.get(column).cloned(),
            None => is_left_over.then_some(default),
        };
        policy.extend(value.map(|value| (column.to_owned(), value)));
    }
    policy
}

/// Whether a configuration that is in place subscribes the consumer. `None` if it has none.
fn subscribes(consumer: &StoredConsumer) -> Option<bool> {
    let configured = consumer.declarations.iter().filter(|it| it.kind.is_configured() && it.is_in_place());
    configured.map(|declaration| declaration.options.is_fed_by(MAIN_STREAM)).max()
}
