//! Persists delivery results, which is the last step of an event's path. One transaction marks the published rows or
//! stores the checkpoint, and writes the held rows. It fails unless the lease term still owns the lease.
//!
//! A mark is the reader's position after a page, and has nothing to do with marking a row as published. Held rows, in
//! `table_held`, track the events that are not simply sent once, such as retries.

use super::reader::{Mark, Shared};
use super::unrecorded::ReadRow;
use crate::table::leases::TableLease;
use crate::table::mapping::Mapping;
use crate::table::state::record::{HeldWriter, write_back_failures};
use postbox_db::internal::sql::{Connection, join, table_changed};
use postbox_engine::{Changes, HeldChange, HeldState, SourceError};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Marks the published rows and writes the held rows, in one transaction.
pub(super) async fn record(shared: &Shared, lease: &TableLease, changes: &Changes<Mark>) -> Result<(), SourceError> {
    let Shared { mapping, unrecorded, watch, .. } = shared;
    let TableLease { writing: connection, fence, config, .. } = lease;

    let mark = changes.mark.as_ref();
    let pages = mark.map(|mark| unrecorded.through(mark.page)).unwrap_or_default();
    let results = Results::new(pages, &changes.held);
    let published = results.published_keys();

    // A witness is the key and the digest of a row. The baseline keeps a few, to notice later that keys were reused.
    // `watch.record` adds these, and returns the baseline only if this write should store it.
    let witnesses = results.sent_rows().filter_map(ReadRow::witness);
    let passed = mark.and_then(|mark| mark.passed.as_ref());
    let _storing = watch.storing.lock().await;
    let baseline = watch.record(witnesses, results.highest_key(mapping), passed);

    let mut statements = Vec::new();
    let replaced = replaced_rows(mapping, results.passed_rows());
    if let Some(rows) = &replaced {
        statements.push(fence.fail_if_any(rows));
    }
    statements.extend(marking_statements(mapping, &published, &changes.held));

    let writer = HeldWriter { mapping, stream: &config.stream, relay: Some(&config.relay) };
    statements.extend(writer.upsert(&changes.held, &results.due_times()));
    if let Some(baseline) = baseline {
        statements.push(fence.store_baseline(&baseline));
    }

    let assignments = lease_assignments(mapping, mark);
    if let Err(error) = fence.write(connection, "record delivery progress", &assignments, statements).await {
        return Err(explain_failure(connection, replaced.as_deref(), error).await);
    }

    shared.held_writes.fetch_add(changes.held.len(), Relaxed);

    // The next poll checks that this one published key is no longer pending, which shows that marking works.
    unrecorded.recorded(mark.map(|mark| mark.page), published.first().copied());
    Ok(())
}

/// The events that one write covers.
struct Results<'a> {
    /// The pages that the mark has passed. Each of their events was either sent or is now held.
    pages: Vec<Arc<[ReadRow]>>,
    held: &'a [HeldChange],
    /// The ids of the first deliveries in `held`.
    held_ids: HashSet<i64>,
}

impl<'a> Results<'a> {
    fn new(pages: Vec<Arc<[ReadRow]>>, held: &'a [HeldChange]) -> Results<'a> {
        let held_ids = first_deliveries(held).map(|change| change.event.id()).collect();
        Results { pages, held, held_ids }
    }

    fn passed_rows(&self) -> impl Iterator<Item = &ReadRow> {
        self.pages.iter().flat_map(|page| page.iter())
    }

    /// The passed rows whose events were published without being held.
    fn sent_rows(&self) -> impl Iterator<Item = &ReadRow> {
        self.passed_rows().filter(|row| !self.held_ids.contains(&row.id))
    }

    /// The keys of the sent rows, and of the held events that have now been published.
    fn published_keys(&self) -> Vec<&str> {
        let sent = self.sent_rows().map(|row| &*row.key);
        let done = first_deliveries(self.held).filter(|change| change.state == HeldState::Done);
        // An event's origin is the key of its row in the source table.
        sent.chain(done.filter_map(|change| change.event.origin())).collect()
    }

    /// The due time of each delayed event, by its id.
    fn due_times(&self) -> HashMap<i64, i64> {
        self.passed_rows().filter_map(|row| Some((row.id, row.delayed_until?))).collect()
    }

    /// The highest key among the passed rows. `None` if there are none, or the keys are not integers.
    fn highest_key(&self, mapping: &Mapping) -> Option<i64> {
        if !mapping.has_numbered_keys() {
            return None;
        }
        self.passed_rows().filter_map(|row| row.key.parse().ok()).max()
    }
}

/// Leaves out replays (a positive replay number) and dead letters (a negative one). Neither changes the source table.
fn first_deliveries(changes: &[HeldChange]) -> impl Iterator<Item = &HeldChange> {
    changes.iter().filter(|change| change.event.replay() == 0)
}

/// The writes to the source table. If there are any, the guard follows them, and fails if the table has changed.
fn marking_statements(mapping: &Mapping, published: &[&str], held: &[HeldChange]) -> Vec<String> {
    let mut statements = mapping.mark_published(published);
    statements.extend(write_back_failures(mapping, held));

    if !statements.is_empty() {
        statements.extend(mapping.guard());
    }
    statements
}

/// What the write sets in the lease row. Without a mark, it changes nothing and only locks the row.
fn lease_assignments(mapping: &Mapping, mark: Option<&Mark>) -> String {
    let Some(mark) = mark else { return "epoch = epoch".into() };

    let mut assignments = format!("settled_at = {}", mapping.dialect.now());
    if let Some(passed) = &mark.passed {
        assignments += &format!(", checkpoint = '{}'", passed.checkpoint);
    }
    assignments
}

/// `TABLE WHERE ..` for the rows that have taken the keys of rows that were read. Marking those would lose their
/// events. Such a row has a known key with another digest. Only the few rows that were read with a digest are compared.
/// `None` if there is nothing to compare.
fn replaced_rows<'a>(mapping: &Mapping, read: impl Iterator<Item = &'a ReadRow>) -> Option<String> {
    mapping.marker()?; // an event store's rows are never marked

    let witnesses = Vec::from_iter(read.filter_map(ReadRow::witness));
    if witnesses.is_empty() {
        return None;
    }

    let keys = Vec::from_iter(witnesses.iter().map(|(key, _)| key.to_string()));
    let known = witnesses.iter().map(|(key, digest)| format!("({key}, {})", mapping.dialect.literal(digest)));
    Some(format!(
        "{rows} AND ({key}, {digest}) NOT IN ({known})",
        rows = mapping.rows_with(&keys),
        key = mapping.key.sql,
        digest = mapping.digest_sql(),
        known = join(known, ", "),
    ))
}

/// A replaced row fails the write with a meaningless constraint violation, so that case gets its own error.
async fn explain_failure(connection: &Connection, replaced: Option<&str>, error: SourceError) -> SourceError {
    let Some(rows) = replaced else { return error };

    match connection.query("read the table", format!("SELECT 1 FROM {rows}")).await {
        Ok(found) if !found.is_empty() => table_changed(),
        _ => error,
    }
}
