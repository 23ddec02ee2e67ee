//! The part of a lease term that is specific to a polled table: its reader, and the write that marks rows or stores a
//! checkpoint.

use crate::sql::{Connection, join, table_changed};
use crate::table::mapping::{Mapping, Progress};
use crate::table::read::baseline::{self, Watch};
use crate::table::read::checkpoint::Checkpoint;
use crate::table::read::marking::Rehearsals;
use crate::table::read::positions::Positions;
use crate::table::read::{Mark, ReadRow, Shared, Unrecorded};
use crate::table::state::lease::{Lease, Stored};
use crate::table::state::record::{HeldWriter, write_back_failures};
use postbox_engine::{Changes, HeldState, SourceError};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Verifies the table, and stores its baseline. Returns what the reader shares with the writes, and an event store's
/// positions. `has_failed` tells that a write of the previous lease term has failed.
pub(super) async fn open(
    (connection, mapping): (&Arc<Connection>, &Arc<Mapping>),
    lease: &Lease,
    stored: &Stored,
    has_failed: bool,
) -> Result<(Shared, Option<Positions>), SourceError> {
    let baseline = baseline::verify(connection, mapping, stored).await?.require_safe()?;
    let rehearsals = Rehearsals::open(connection, mapping, &stored.stream, has_failed).await?;
    let store = lease.store_baseline(&baseline).into_iter().collect();
    lease.write(connection, "store the table's baseline", "epoch = epoch", store).await?;
    let positions = match &mapping.progress {
        Progress::Position(sequence) => {
            let checkpoint = Checkpoint::parse(stored.checkpoint.as_deref())?;
            Some(Positions::new(sequence.clone(), checkpoint, baseline.closed.clone()))
        }
        Progress::Marker(_) => None,
    };
    let shared = Shared {
        connection: connection.clone(),
        mapping: mapping.clone(),
        stream: stored.stream.clone(),
        unrecorded: Unrecorded::default(),
        watch: Watch::new(mapping.clone(), baseline),
        rehearsals,
    };
    Ok((shared, positions))
}

/// Marks the published rows and writes the held rows, in one transaction.
pub(super) async fn record(
    Shared { mapping, unrecorded, watch, .. }: &Shared,
    (connection, lease): (&Connection, &Lease),
    writer: HeldWriter<'_>,
    changes: &Changes<Mark>,
) -> Result<(), SourceError> {
    let mark = changes.mark.as_ref();
    let pages = mark.map(|mark| unrecorded.through(mark.page)).unwrap_or_default();
    let passed = || pages.iter().flat_map(|page| page.iter());
    let first_deliveries = || changes.held.iter().filter(|change| change.event.replay() == 0);
    let held: HashSet<i64> = first_deliveries().map(|change| change.event.id()).collect();
    let sent = || passed().filter(|row| !held.contains(&row.id));
    let done = first_deliveries().filter(|change| change.state == HeldState::Done);
    let published: Vec<&str> =
        sent().map(|row| &*row.key).chain(done.filter_map(|change| change.event.origin())).collect();
    let due_times: HashMap<i64, i64> = passed().filter_map(|row| Some((row.id, row.delayed_until?))).collect();
    let highest = passed().filter(|_| mapping.has_numbered_keys()).filter_map(|row| row.key.parse().ok()).max();
    let baseline =
        watch.record(sent().filter_map(ReadRow::witness), highest, mark.and_then(|mark| mark.closed.as_deref()));
    let replaced = replaced_rows(mapping, passed());
    let marking = [mapping.mark_published(&published), write_back_failures(mapping, &changes.held)].concat();
    let guard = mapping.guard().filter(|_| !marking.is_empty());
    let statements = (replaced.iter().map(|rows| lease.fail_if_any(rows)).chain(marking).chain(guard))
        .chain(writer.upsert(&changes.held, &due_times))
        .chain(baseline.and_then(|baseline| lease.store_baseline(&baseline)));
    let mut assignments = match mark {
        Some(_) => format!("settled_at = {}", mapping.dialect.now()),
        None => "epoch = epoch".into(),
    };
    if let Some(checkpoint) = mark.and_then(|mark| mark.checkpoint.as_ref()) {
        assignments += &format!(", checkpoint = '{checkpoint}'");
    }
    let statements = statements.collect();
    if let Err(error) = lease.write(connection, "record delivery progress", &assignments, statements).await {
        let Some(rows) = replaced else { return Err(error) };
        let is_replaced = connection.query("read the table", format!("SELECT 1 FROM {rows}")).await;
        return Err(if is_replaced.is_ok_and(|rows| !rows.is_empty()) { table_changed() } else { error });
    }
    unrecorded.recorded(mark.map(|mark| mark.page), published.first().copied());
    Ok(())
}

/// `TABLE WHERE ..` for the rows that have taken the keys of rows that were read. Marking those would lose their events.
fn replaced_rows<'a>(mapping: &Mapping, read: impl Iterator<Item = &'a ReadRow>) -> Option<String> {
    let witnesses = Vec::from_iter(read.filter(|_| mapping.marker().is_some()).filter_map(ReadRow::witness));
    let keys = Vec::from_iter(witnesses.iter().map(|(key, _)| key.to_string()));
    let known =
        join(witnesses.iter().map(|(key, digest)| format!("({key}, {})", mapping.dialect.literal(digest))), ", ");
    (!keys.is_empty()).then(|| {
        format!("{} AND ({}, {}) NOT IN ({known})", mapping.rows_with(&keys), mapping.key.sql, mapping.digest_sql())
    })
}
