//! The lease owner's view of the held rows, and the writes that record delivery results.
//!
//! One `record` can exceed the limits of a transaction. It is then split, and the checkpoint goes last:
//!
//! - A new row counts only once the lease's `last_id` covers it. The next owner deletes the others, and reads their
//!   events from the stream again.
//! - Changes to existing rows are applied in order. A prefix of them is what an earlier crash would have left.

use super::items::{Update, WRITES_MAX, Write, number, text};
use super::reader::without_excess;
use super::state::index::Index;
use super::state::lease::Acquired;
use super::state::row::Row;
use super::{Written, now};
use crate::admin::acts::Verb;
use crate::shared::capture::{Progress, Read};
use postbox_engine::{HeldChange, HeldEvent, HeldId, HeldPage, HeldQuery, HeldState, SourceError, SourceErrorKind};
use std::collections::HashMap;
use std::sync::Arc;

/// Leaves room within DynamoDB's 4 MB for the checkpoint, and for keys and expressions.
const TRANSACTION_BYTES_MAX: usize = 3 << 20;

pub(super) struct HeldRows {
    lease: Arc<Acquired>,
    relay: String,
    pub(super) index: Index,
    last_id: i64,
    is_loaded: bool,
    /// A write has an unknown outcome, so the index may be wrong.
    failed: bool,
}

/// Writes that are applied together, and their effect.
#[derive(Default)]
struct Transaction {
    writes: Vec<Write>,
    rows: Vec<(HeldId, Option<Row>)>,
    /// The change in the number of dead events, among the committed rows and among the new ones.
    dead: i64,
    new_dead: i64,
}

impl Transaction {
    /// Adds `other` unless the result would be too large.
    fn try_add(&mut self, other: Transaction) -> bool {
        let bytes: usize = self.writes.iter().chain(&other.writes).map(Write::bytes).sum();
        let fits = self.writes.len() + other.writes.len() < WRITES_MAX && bytes <= TRANSACTION_BYTES_MAX;
        if !fits && !self.writes.is_empty() {
            return false;
        }
        self.writes.extend(other.writes);
        self.rows.extend(other.rows);
        (self.dead, self.new_dead) = (self.dead + other.dead, self.new_dead + other.new_dead);
        true
    }
}

impl HeldRows {
    pub(super) fn new(lease: Arc<Acquired>, relay: &str) -> HeldRows {
        let mut index = Index::default();
        index.operation = lease.taken.operation;
        let last_id = lease.taken.last_id;
        HeldRows { lease, relay: relay.into(), index, last_id, is_loaded: false, failed: false }
    }

    /// Loads the rows on first use, and then applies the admin operations that have run since.
    pub(super) async fn refresh(&mut self) -> Result<(), SourceError> {
        if !self.is_loaded {
            self.lease.store.each_row(|described| self.index.set(described.row.id, Some(described.row))).await?;
            let last_id = self.last_id;
            self.delete(|row| !row.is_committed(last_id)).await?;
            self.is_loaded = true;
        }
        self.apply_operations().await
    }

    async fn apply_operations(&mut self) -> Result<(), SourceError> {
        for batch in self.lease.store.batches_after(self.index.operation).await? {
            if batch.number != self.index.operation + 1 {
                break; // after a gap, the next call continues
            }

            if batch.verb == Verb::Replay.name() {
                self.lease.store.rows(&batch.rows).await?.into_iter().for_each(|row| self.index.set(row.id, Some(row)));
                self.index.operation = batch.number;
            } else {
                self.index.apply(&batch);
            }
        }
        Ok(())
    }

    pub(super) async fn page(&mut self, query: &HeldQuery, event_bytes_max: usize) -> Result<HeldPage, SourceError> {
        self.refresh().await?;
        let ready = self.index.ready(query, now());
        let copies = match self.lease.store.events(&ready.rows).await {
            Err(error) => return self.lease.verify().await.and(Err(error)), // a new owner may have deleted them
            Ok(copies) => copies,
        };
        let events = ready.rows.iter().zip(copies).map(|(row, (event, letter))| {
            let Row { attempts, failing, state, operation, .. } = *row;
            let is_revisable = event.unreadable().is_some() && event.dead_id().is_none();
            let revise = || self.lease.store.outbox.revise(&event, &self.lease.taken.checkpoint);
            let event = is_revisable.then(revise).flatten().unwrap_or(event);
            let event = without_excess(&event, event_bytes_max).unwrap_or(event);
            HeldEvent { event, attempts, failing, letter, state, act: operation }
        });
        Ok(HeldPage { events: events.collect(), next_due: ready.next_due, due_until: ready.due_until })
    }

    pub(super) async fn record(&mut self, progress: Progress<'_, String>) -> Result<(), SourceError> {
        let Progress { passed, checkpoint, changes } = progress;
        let originals = if changes.held.is_empty() { HashMap::new() } else { originals(passed) };
        // A dead letter follows its dead event, and must be written with it.
        let is_letter_of = |dead: &HeldChange, next: &HeldChange| next.event.dead_id() == Some(dead.event.held_id());
        let groups = Vec::from_iter(changes.held.chunk_by(is_letter_of));
        let last_id = self.last_id.max(changes.max_id);
        let (mut written, mut new_dead) = (0, 0);
        loop {
            let mut transaction = Transaction::default();
            let taken =
                groups[written..].iter().take_while(|group| transaction.try_add(self.plan(group, &originals))).count();
            let is_last = written + taken == groups.len();
            let added_dead = transaction.new_dead;
            let mut update = self.lease.fenced();
            if let Some(checkpoint) = checkpoint.filter(|_| is_last) {
                update = update.set("checkpoint", text(checkpoint)).set("last_id", number(last_id));
                update = update.set("settled_at", number(now()));
                transaction.dead += new_dead + added_dead;
            }
            if !self.commit(update, transaction).await? {
                continue;
            }
            (written, new_dead) = (written + taken, new_dead + added_dead);
            if is_last {
                self.last_id = last_id;
                return Ok(());
            }
        }
    }

    /// Deletes the rows that meet a condition.
    pub(super) async fn delete(&mut self, condition: impl Fn(&Row) -> bool) -> Result<(), SourceError> {
        loop {
            let mut transaction = Transaction::default();
            let deletion = |row: &Row| Transaction {
                writes: row.delete(&self.lease.store),
                rows: vec![(row.id, None)],
                ..Transaction::default()
            };
            let rows = self.index.rows().filter(|row| condition(row));
            if rows.take_while(|row| transaction.try_add(deletion(row))).count() == 0 {
                return Ok(());
            }
            self.commit(self.lease.fenced(), transaction).await?;
        }
    }

    fn plan(&self, changes: &[HeldChange], originals: &HashMap<HeldId, Written>) -> Transaction {
        let store = &self.lease.store;
        let stamp = (self.relay.as_str(), now());
        let mut transaction = Transaction::default();
        for change in changes {
            let id = change.event.held_id();
            let old = self.index.get(id);
            let unrecorded = originals.get(&id).cloned();
            let is_new = unrecorded.is_some();
            let letter = || Written { event: change.event.clone(), available_at: None };
            let (row, writes) = match (old, change.state) {
                (Some(old), HeldState::Done) => (None, old.delete(store)),
                // A later admin operation wins, except over a publication or a new dead letter.
                (Some(old), state) if old.operation == change.act || state == HeldState::Replay => {
                    let (row, update) = old.change(store, change, stamp);
                    (Some(row), vec![update.into()])
                }
                (None, state) if is_new || state == HeldState::Replay => {
                    let (row, writes) = Row::create(store, &unrecorded.unwrap_or_else(letter), change, stamp);
                    (Some(row), writes)
                }
                _ => continue,
            };
            let dead = row.map_or(0, |row| row.dead_count()) - old.map_or(0, |old| old.dead_count());
            *(if is_new { &mut transaction.new_dead } else { &mut transaction.dead }) += dead;
            transaction.writes.extend(writes);
            transaction.rows.push((id, row));
        }
        transaction
    }

    /// Returns false, with nothing written and the index refreshed, if an admin operation came first.
    async fn commit(&mut self, lease: Update, mut transaction: Transaction) -> Result<bool, SourceError> {
        if std::mem::replace(&mut self.failed, true) {
            return Err(SourceError::new(SourceErrorKind::Disconnected, "an earlier write to the state failed"));
        }
        let lease = lease.require("operation", number(self.index.operation)).add("dead", transaction.dead);
        transaction.writes.push(lease.into());
        let writing = self.lease.writing.lock().await;
        let is_committed = self.lease.store.outbox.transact(transaction.writes).await?;
        drop(writing);
        self.failed = false;
        if is_committed {
            transaction.rows.into_iter().for_each(|(id, row)| self.index.set(id, row));
            return Ok(true);
        }
        let newest = self.lease.verify().await?.operation;
        self.apply_operations().await?;
        if self.index.operation < newest {
            // The log lacks a batch. The next lease term loads the rows themselves.
            return Err(SourceError::new(SourceErrorKind::Disconnected, "an admin operation is missing from the log"));
        }
        Ok(false)
    }
}

/// The events of these pages as they were written. The engine's events have no due time, and no content if they are too
/// large.
fn originals(passed: &[Read<String>]) -> HashMap<HeldId, Written> {
    let mut originals = HashMap::new();
    for Read { page, .. } in passed {
        for (event, available_at) in page.with_due_times() {
            let event = page.oversized.iter().find(|whole| whole.id() == event.id()).unwrap_or(event);
            originals.insert(event.held_id(), Written { event: event.clone(), available_at });
        }
    }
    originals
}
