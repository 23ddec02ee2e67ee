//! The lease owner's index of its stream's held rows. It answers the engine's queries, which items by key cannot
//! answer. No I/O.

use super::operation::Batch;
use super::row::Row;
use crate::admin::acts::Verb;
use postbox_engine::{DeadPolicy, HeldId, HeldQuery, HeldState, Loaded};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

#[derive(Default)]
pub(crate) struct Index {
    /// The newest admin operation that the rows reflect.
    pub(crate) operation: i64,
    rows: BTreeMap<HeldId, Row>,
    due: BTreeSet<(i64, HeldId)>,
    /// By ordering key.
    waiting: BTreeSet<(u64, HeldId)>,
}

/// The rows to send next. See [`postbox_engine::HeldPage`].
pub(crate) struct Ready {
    pub(crate) rows: Vec<Row>,
    pub(crate) next_due: Option<Duration>,
    pub(crate) due_until: i64,
}

const FIRST: HeldId = (i64::MIN, i64::MIN);
const LAST: HeldId = (i64::MAX, i64::MAX);

fn until(due: i64, now: i64) -> Duration {
    Duration::from_micros(due.saturating_sub(now).max(0).unsigned_abs())
}

impl Index {
    pub(crate) fn get(&self, id: HeldId) -> Option<Row> {
        self.rows.get(&id).copied()
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.values()
    }

    /// `None` removes the row.
    pub(crate) fn set(&mut self, id: HeldId, row: Option<Row>) {
        if let Some(old) = self.rows.remove(&id) {
            self.due.remove(&(old.due_at.unwrap_or_default(), id));
            self.waiting.remove(&(old.key, id));
        }
        let Some(row) = row else { return };
        self.due.extend(row.due_at.map(|due| (due, id)));
        self.waiting.extend((row.state == HeldState::Waiting).then_some((row.key, id)));
        self.rows.insert(id, row);
    }

    /// Repeats an admin operation's changes.
    pub(crate) fn apply(&mut self, batch: &Batch) {
        let verb = if batch.verb == Verb::Discard.name() { Verb::Discard } else { Verb::Retry };
        for id in &batch.rows {
            self.set(*id, self.get(*id).map(|row| row.after_operation(verb, batch.number, batch.at)));
        }
        self.operation = batch.number;
    }

    pub(crate) fn summary(&self, policy: DeadPolicy, known: &[HeldId], now: i64) -> Loaded {
        let known = HashSet::<&HeldId>::from_iter(known);
        let mut keys = HashMap::<u64, (u32, bool)>::new();
        for row in self.rows().filter(|row| !known.contains(&row.id)) {
            let blocks = row.state == HeldState::Retry || row.state == HeldState::Dead && policy == DeadPolicy::Block;
            if blocks || row.state == HeldState::Waiting {
                let (rows, blocked) = keys.entry(row.key).or_default();
                (*rows, *blocked) = (*rows + 1, *blocked || blocks);
            }
        }
        Loaded {
            keys: keys.into_iter().map(|(key, (rows, blocked))| (key, rows, blocked)).collect(),
            next_due: self.due.first().map(|(due, _)| until(*due, now)),
            acts: self.operation,
        }
    }

    /// The rows of each key are a prefix of its queue.
    pub(crate) fn ready(&self, query: &HeldQuery, now: i64) -> Ready {
        let skip = HashSet::<&HeldId>::from_iter(&query.skip);
        // One more than the limit shows whether rows are left.
        let limit = query.limit.events_max.saturating_add(1);
        let due = self.due.range(..=(now, LAST)).map(|(_, id)| id).filter(|id| !skip.contains(id)).take(limit);
        let queue = |key: &u64| {
            let queue = self.waiting.range((*key, FIRST)..=(*key, LAST)).map(|(_, id)| id);
            queue.filter(|id| !skip.contains(id)).take(limit)
        };
        let mut rows = Vec::from_iter(due.chain(query.open.iter().flat_map(queue)).map(|id| self.rows[id]));
        rows.sort_by_key(|row| (row.due_at.filter(|_| row.state == HeldState::Delayed).unwrap_or(i64::MAX), row.id));
        let mut bytes = 0;
        let fits = |row: &&Row| {
            bytes += row.bytes as usize;
            bytes <= query.limit.bytes_max
        };
        let taken = rows.iter().take(query.limit.events_max).take_while(fits).count().max(1);
        let left = rows.split_off(taken.min(rows.len()));
        let later = self.due.range((now + 1, FIRST)..).next().map(|(due, _)| until(*due, now));
        Ready {
            rows,
            next_due: if left.is_empty() { later } else { Some(Duration::ZERO) },
            due_until: left.iter().filter_map(|row| row.due_at).min().map_or(now, |due| due - 1),
        }
    }
}
