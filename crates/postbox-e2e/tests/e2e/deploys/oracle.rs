//! What a user expects of the seeded deploys. It knows only the published events, the handlers, and what postbox reports.
//!
//! Every committed event of a type for which the consumer has ever had a handler is applied once, or is still stored and
//! reported. Order holds, except for events that postbox has reported as late.

use super::DeploySite;
use super::worker::first_name;
use std::collections::{BTreeMap, BTreeSet};

/// An event's number decides its type and its aggregate, and whether it is a timer.
pub(super) const TYPES: [&str; 5] = ["placed", "paid", "shipped", "refunded", "archived"];
/// These share no factor with each other or with the number of types, so each aggregate gets all kinds of event.
pub(super) const AGGREGATES: usize = 4;
const EVENTS_PER_TIMER: usize = 7;

/// A consumer's first name, and an event's number.
type Effect = (String, usize);

pub(super) fn is_timer(number: usize) -> bool {
    number.is_multiple_of(EVENTS_PER_TIMER)
}

fn type_of(number: usize) -> &'static str {
    TYPES[number % TYPES.len()]
}

#[derive(Default)]
pub(super) struct Oracle {
    /// For each consumer and type, the number of the first event after a handler was released.
    pub(super) handlers: BTreeMap<String, BTreeMap<&'static str, usize>>,
}

impl Oracle {
    pub(super) fn add_handlers(&mut self, consumer: &str, types: &[&'static str], number: usize) {
        for event_type in types {
            self.handlers.entry(first_name(consumer).into()).or_default().entry(event_type).or_insert(number);
        }
    }

    /// From now on, a consumer also needs the events that it got before it had their handler.
    pub(super) fn require_earlier_events(&mut self) {
        for types in self.handlers.values_mut() {
            let first = *types.values().min().unwrap();
            types.values_mut().for_each(|number| *number = first);
        }
    }

    fn is_required(&self, (consumer, number): &Effect) -> bool {
        self.handlers[consumer].get(type_of(*number)).is_some_and(|first| number >= first)
    }

    /// Those of the first `published` events that are not applied.
    pub(super) fn unapplied(&self, site: &DeploySite, published: usize) -> BTreeSet<Effect> {
        let applied = BTreeSet::from_iter(effects(site));
        let all = self.handlers.keys().flat_map(|name| (0..published).map(|number| (name.clone(), number)));
        all.filter(|effect| self.is_required(effect) && !applied.contains(effect)).collect()
    }

    /// Those that are not stored either, or whose consumer has no warning in `report`, the output of `postbox check`.
    pub(super) fn lost(&self, site: &DeploySite, published: usize, report: &str) -> Vec<(String, &'static str, usize)> {
        let payload = if site.server.is_postgres() { "convert_from(payload, 'UTF8')" } else { "payload" };
        let stored = read(site, &format!("SELECT consumer, {payload} FROM postbox.queue WHERE NOT is_raw"));
        let is_reported = |name: &str| report.lines().any(|line| line.starts_with("WARN") && line.contains(name));

        let mut lost = self.unapplied(site, published);
        lost.retain(|effect| !(stored.contains(effect) && is_reported(&effect.0)));
        lost.into_iter().map(|(name, number)| (name, type_of(number), number)).collect()
    }

    /// Late events must keep their order within their type. A timer comes when it is due, so it has no fixed place.
    pub(super) fn assert_order(&self, site: &DeploySite) {
        let mut sequences = BTreeMap::<_, Vec<usize>>::new();
        let logs = BTreeMap::from_iter(self.handlers.keys().map(|name| (name, site.worker_log(name))));

        for (name, number) in effects(site).into_iter().filter(|it| self.is_required(it) && !is_timer(it.1)) {
            let event_type = type_of(number);
            let is_late = logs[&name].contains(&format!("{event_type} that had stepped aside; they are late"));
            sequences.entry((name, number % AGGREGATES, is_late.then_some(event_type))).or_default().push(number);
        }

        sequences.retain(|_, numbers| !numbers.is_sorted());
        assert!(sequences.is_empty(), "out of order: {sequences:?}");
    }
}

fn effects(site: &DeploySite) -> Vec<Effect> {
    let effects = read(site, "SELECT consumer, number FROM effect ORDER BY id");
    assert_eq!(BTreeSet::from_iter(&effects).len(), effects.len(), "an effect is repeated");
    effects
}

fn read(site: &DeploySite, query: &str) -> Vec<Effect> {
    site.sql(query).iter().map(|row| (first_name(&row[0]).into(), row[1].parse().unwrap())).collect()
}
