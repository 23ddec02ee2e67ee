//! Decides which declarations lapse, and derives a consumer's stored policy from the others.
//!
//! A declaration stays while its process runs. After that, it lapses at once if a newer release has replaced it, and
//! after a grace period if anything else has, as in a rollback. One that nothing has replaced never lapses.

use super::consumer::{MAIN_STREAM, StoredConsumer};
use super::declaration::{Declaration, DeclarerKind, policy_columns};
use std::cmp::Reverse;

/// Covers the restart of a new replica beside old ones. After a rollback, events of a new type wait this long.
pub(super) const GRACE_US: i64 = 5 * 60 * 1_000_000;
/// A lapsed declaration still identifies an old release, and says which events the consumer was owed.
const LAPSED_RETENTION_US: i64 = 7 * 86_400 * 1_000_000;

/// The consumer as it should be stored at `now`.
pub(super) fn review(stored: &StoredConsumer, now: i64) -> StoredConsumer {
    let mut consumer = stored.clone();
    if stored.declarations.is_empty() {
        return consumer;
    }

    merge_repeats(&mut consumer.declarations);
    apply_policy(&mut consumer);

    let before = consumer.clone();
    for declaration in &mut consumer.declarations {
        age(declaration, &before, now);
    }

    // A list from an earlier release stays until a file or another list takes its place.
    let sets_types = |declaration: &Declaration| {
        declaration.kind == DeclarerKind::File || !declaration.options.event_types.is_unset()
    };
    if consumer.declarations.iter().any(sets_types) {
        consumer.listed_types = consumer.declared_types();
    }

    let has_moved = subscribes(&before) == Some(true) && subscribes(&consumer) == Some(false);
    consumer.is_subscribed.take_if(|is_subscribed| *is_subscribed && has_moved);

    forget_lapsed(&mut consumer, now);
    consumer
}

/// Each start of a process adds a row. Equal ones share their first time, and only those in use and the highest stay.
fn merge_repeats(declarations: &mut Vec<Declaration>) {
    let all = declarations.clone();

    declarations.retain_mut(|declaration| {
        let is_equal = |other: &&Declaration| other.kind == declaration.kind && other.options == declaration.options;
        let first_at = all.iter().filter(is_equal).map(|other| other.first_at).min();
        let is_highest = all.iter().filter(is_equal).all(|other| other.rank() <= declaration.rank());

        declaration.first_at = first_at.unwrap_or(declaration.first_at);
        is_highest || declaration.is_live || declaration.has_worker
    });
}

/// The highest declaration with a value sets each column. Only a key that was removed from a file returns to its default.
fn apply_policy(consumer: &mut StoredConsumer) {
    let last_file = consumer.highest(|kind| kind == DeclarerKind::File).map(|file| file.declarer);
    let is_former_file = |declaration: &Declaration| {
        declaration.kind == DeclarerKind::File && !declaration.is_live && Some(declaration.declarer) != last_file
    };

    let mut ranked = Vec::from_iter(consumer.current().cloned());
    ranked.sort_by_key(|declaration| (is_former_file(declaration), Reverse(declaration.rank())));

    for (column, default) in policy_columns() {
        let Some(highest) = ranked.iter().find(|declaration| declaration.options.policy.contains_key(column)) else {
            continue;
        };

        let value = if is_former_file(highest) { default } else { highest.options.policy.get(column).cloned() };
        consumer.policy.extend(value.map(|value| (column.to_owned(), value)));
    }
}

fn age(declaration: &mut Declaration, consumer: &StoredConsumer, now: i64) {
    if declaration.is_live {
        declaration.replaced_at = None;
        declaration.lapsed_at = None;
    }
    if declaration.is_live || declaration.lapsed_at.is_some() {
        return;
    }

    let successors = Vec::from_iter(consumer.current().filter(|other| replaces(other, declaration)));
    let has_newer_release =
        successors.iter().any(|other| other.kind == declaration.kind && other.first_at > declaration.first_at);

    let is_replaced = match declaration.kind {
        // SQL has no process, so nothing shows that an older statement is more than a restart.
        DeclarerKind::Sql => false,
        // The running worker may declare nothing.
        DeclarerKind::Worker => consumer.has_live_worker || !successors.is_empty(),
        DeclarerKind::File | DeclarerKind::Option => !successors.is_empty(),
    };
    declaration.replaced_at = is_replaced.then(|| declaration.replaced_at.unwrap_or(now));

    if has_newer_release || declaration.replaced_at.is_some_and(|at| now - at >= GRACE_US) {
        declaration.lapsed_at = Some(now);
    }
}

/// Whether `other` has run since `ended`, in its place.
fn replaces(other: &Declaration, ended: &Declaration) -> bool {
    let is_later = other.is_live || other.declared_at > ended.declared_at;
    let has_its_role = match ended.kind {
        DeclarerKind::Sql => other.kind == DeclarerKind::Sql && other.options.covers(&ended.options),
        DeclarerKind::Worker => other.kind == DeclarerKind::Worker,
        DeclarerKind::File | DeclarerKind::Option => other.kind != DeclarerKind::Sql,
    };

    is_later && has_its_role
}

/// Whether a current configuration subscribes the consumer. `None` if it has none.
fn subscribes(consumer: &StoredConsumer) -> Option<bool> {
    let configured = consumer.current().filter(|declaration| declaration.kind.is_configured());
    configured.map(|declaration| declaration.options.is_fed_by(MAIN_STREAM)).max()
}

fn forget_lapsed(consumer: &mut StoredConsumer, now: i64) {
    let still_used =
        [consumer.highest(|kind| kind == DeclarerKind::File), consumer.highest(DeclarerKind::is_configured)];
    let still_used = still_used.map(|declaration| Some(declaration?.declarer));

    consumer.declarations.retain(|declaration| {
        let is_recent = declaration.lapsed_at.is_none_or(|at| now - at < LAPSED_RETENTION_US);
        is_recent || still_used.contains(&Some(declaration.declarer))
    });
}
