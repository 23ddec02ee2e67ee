//! One lease term of a polled table: its reader, and the write that marks rows or stores a checkpoint.

use super::baseline::{self, Watch};
use super::checkpoint::Checkpoint;
use super::marking::Rehearsals;
use super::positions::Positions;
use super::{Mark, Numbering, PAGE_BYTES_MAX, ReadRow, Reader, Shared, Unrecorded};
use crate::db::sql::{join, table_changed};
use crate::shared::lease::{Holder, Requests, Term};
use crate::shared::size_limit;
use crate::table::held_events::HeldEvents;
use crate::table::leases::{TableLease, TableLeases};
use crate::table::mapping::{Mapping, Progress};
use crate::table::rows::{Detail, Fetcher};
use crate::table::state::held::HeldRows;
use crate::table::state::record::{HeldWriter, write_back_failures};
use async_trait::async_trait;
use postbox_engine::{Changes, HeldId, HeldPage, HeldQuery, HeldState, Loaded, LogPage, SourceError, SourceErrorKind};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::task::JoinSet;

/// Precedes the stored key of a suspect that has no held row.
const ROW_PREFIX: &str = "row:";

pub(crate) struct PolledTerm {
    lease: Arc<TableLease>,
    shared: Arc<Shared>,
    held: HeldEvents,
    requests: Requests<Mark>,
    suspect_id: Option<i64>,
    _reader: JoinSet<()>,
}

#[async_trait]
impl Term for PolledTerm {
    type Leases = TableLeases;
    type Mark = Mark;

    async fn start(holder: &Arc<Holder>, lease: &Arc<TableLease>) -> Result<PolledTerm, SourceError> {
        let TableLease { mapping, config, reading, fence, .. } = &**lease;
        let held = HeldRows { connection: reading, mapping, stream: &config.stream };
        held.release_reused_keys("true").await?;

        let first_id = held.next_id().await?;
        let suspect = fence.crashes.suspect.as_deref().and_then(|text| text.strip_prefix(ROW_PREFIX));
        let (shared, positions) = Box::pin(open(lease, holder.has_failed_write())).await?;
        let shared = Arc::new(shared);
        let ids = Numbering { next: first_id + 1, reserved: suspect.map(|key| (key.to_owned(), first_id)) };
        let fetcher = Fetcher::new(mapping.clone(), Detail::Full, size_limit::clamp(holder.event_bytes_max));
        let bytes_max = PAGE_BYTES_MAX.min(holder.window.bytes_max);
        let mut reader = Reader::new((shared.clone(), holder.meter.clone()), fetcher, positions, ids, bytes_max);
        let (requests, mut demand) = Requests::channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                let page = reader.next_page(demand.wait().await).await;
                demand.answer(page).await;
            }
        });
        let held = HeldEvents::start(holder, lease);
        let suspect_id = suspect.map(|_| first_id);
        Ok(PolledTerm { lease: lease.clone(), shared, held, requests, suspect_id, _reader: task })
    }

    async fn lasting_name(&self, id: i64) -> Option<String> {
        self.shared.unrecorded.key_of(id).map(|key| format!("{ROW_PREFIX}{key}"))
    }

    fn suspect_id(&self) -> Option<i64> {
        self.suspect_id
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        self.held.load(known).await
    }

    async fn read(&self, events_max: usize) -> Result<LogPage<Mark>, SourceError> {
        let stopped = || SourceError::new(SourceErrorKind::Disconnected, "the table's reader has stopped");
        self.requests.read(events_max).await.ok_or_else(stopped)?
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        self.held.page(query, Some(&self.shared)).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        record(&self.shared, &self.lease, changes).await
    }
}

/// Verifies the table, and stores its baseline. Returns what the reader shares with the writes, and an event store's
/// positions. `has_failed` tells that a write of the previous lease term has failed.
async fn open(lease: &TableLease, has_failed: bool) -> Result<(Shared, Option<Positions>), SourceError> {
    let TableLease { reading: connection, mapping, fence: lease, stored, .. } = lease;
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
async fn record(shared: &Shared, lease: &TableLease, changes: &Changes<Mark>) -> Result<(), SourceError> {
    let Shared { mapping, unrecorded, watch, .. } = shared;
    let TableLease { writing: connection, fence: lease, config, .. } = lease;
    let writer = HeldWriter { mapping, stream: &config.stream, relay: Some(&config.relay) };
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
