//! One lease term of a polled table. It verifies the table, starts the reader, and passes each call of the engine on:
//! new events come from `reader`, held events from `held_events`, and results go to `settle`.
//!
//! A lease term is one relay's unbroken hold on the stream's lease. Held events are those with a row in `table_held`,
//! such as retries. The baseline is what the stream relies on in the table, stored to notice a harmful change.

use super::baseline::{self, Verdict, Watch};
use super::checkpoint::Checkpoint;
use super::marking::Rehearsals;
use super::positions::Positions;
use super::reader::{Mark, Numbering, PAGE_BYTES_MAX, Reader, Shared};
use super::settle;
use super::unrecorded::Unrecorded;
use crate::shared::lease::{Holder, Requests, Term};
use crate::shared::schedules::Publisher;
use crate::shared::size_limit;
use crate::table::held_events::HeldEvents;
use crate::table::leases::{TableLease, TableLeases};
use crate::table::mapping::Progress;
use crate::table::rows::{Detail, Fetcher};
use crate::table::state::held::HeldRows;
use async_trait::async_trait;
use postbox_engine::{Changes, HeldId, HeldPage, HeldQuery, Loaded, LogPage, SourceError, SourceErrorKind};
use std::sync::Arc;
use tokio::task::JoinSet;

/// A suspect is the event that is blamed for a relay's crash. If it has no held row, its id is valid for only one term,
/// so the lease names it by this prefix and its row's key.
const ROW_PREFIX: &str = "row:";

pub(crate) struct PolledTerm {
    lease: Arc<TableLease>,
    shared: Arc<Shared>,
    held: HeldEvents,
    /// Asks the reader's task for the next page.
    requests: Requests<Mark>,
    /// The id that this term gives to the suspect's row. `None` unless the lease names a suspect by its key.
    suspect_id: Option<i64>,
    /// Dropping the term aborts the reader, and the publisher of the schedules.
    _reader: JoinSet<()>,
}

#[async_trait]
impl Term for PolledTerm {
    type Leases = TableLeases;
    type Mark = Mark;

    async fn start(holder: &Arc<Holder>, lease: &Arc<TableLease>) -> Result<PolledTerm, SourceError> {
        let TableLease { mapping, config, reading, fence, .. } = &**lease;
        let held = HeldRows { connection: reading, mapping, stream: &config.stream };
        // In postbox's own outbox, detach held events from new rows that got their keys after a `TRUNCATE`. "true" is
        // the SQL condition for all held rows.
        held.release_reused_keys("true").await?;

        // The term's first id is reserved for the row that is blamed for a crash.
        let first_id = held.next_id().await?;
        let suspect = fence.crashes.suspect.as_deref().and_then(|text| text.strip_prefix(ROW_PREFIX));
        let suspect_id = suspect.map(|_| first_id);

        let (shared, positions) = Box::pin(open(lease, holder.has_failed_write())).await?;
        let shared = Arc::new(shared);

        let ids = Numbering { next: first_id + 1, reserved: suspect.map(|key| (key.to_owned(), first_id)) };
        let fetcher = Fetcher::new(mapping.clone(), Detail::Full, size_limit::clamp(holder.event_bytes_max));
        let bytes_max = PAGE_BYTES_MAX.min(holder.window.bytes_max);
        let mut reader = Reader::new(shared.clone(), holder.meter.clone(), fetcher, positions, ids, bytes_max);

        // Reading is not cancel-safe, so it runs in a task of its own.
        let (requests, mut demand) = Requests::channel();
        let mut task = JoinSet::new();
        if mapping.table.is_own {
            task.spawn(Publisher::start(reading.clone(), &mapping.table.location.schema).await);
        }
        task.spawn(async move {
            loop {
                let events_max = demand.wait().await;
                let page = reader.next_page(events_max).await;
                demand.answer(page).await;
            }
        });

        let held = HeldEvents::start(holder, lease);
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
        let Shared { rehearsals, connection, .. } = &*self.shared;
        // Finds the rows that cannot be marked as published, by marking them and rolling back. Their events wait.
        let obstacles = |keys: Vec<String>| async move {
            let doubted = rehearsals.doubted(keys.iter().map(String::as_str));
            rehearsals.obstacles(connection, doubted).await
        };

        self.held.page(query, obstacles).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        settle::record(&self.shared, &self.lease, changes).await
    }
}

/// Verifies the table, and stores its baseline. Returns what the reader shares with the writes, and an event store's
/// positions. `has_failed` tells that a write of the previous lease term has failed.
async fn open(lease: &TableLease, has_failed: bool) -> Result<(Shared, Option<Positions>), SourceError> {
    let TableLease { reading: connection, mapping, fence, stored, .. } = lease;
    let baseline = match baseline::verify(connection, mapping, stored).await? {
        Verdict::Safe(baseline) => baseline,
        Verdict::KeysReused(stop) => {
            if let Some(refused) = &stop.to_store {
                baseline::store(connection, fence, refused).await?;
            }
            return Err(stop.error);
        }
    };

    let rehearsals = Rehearsals::open(connection, mapping, &stored.stream, has_failed).await?;
    baseline::store(connection, fence, &baseline).await?;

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
        watch: Watch::new(mapping.clone(), stored.stream.clone(), fence.clone(), baseline),
        rehearsals,
        held_writes: 0.into(),
    };
    Ok((shared, positions))
}
