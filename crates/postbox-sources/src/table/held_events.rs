//! A lease term's access to the held events of a table, and the maintenance that runs beside it.
//!
//! A lease term is one relay's unbroken hold on the stream's lease. An event is held while a row of `table_held` tracks
//! its delivery, for example for a retry. Its payload stays in the source table. An orphan is a held row whose source
//! row was deleted, or was marked as published by someone else.

use super::leases::TableLease;
use super::maintenance::Maintenance;
use super::rows::{Detail, Fetcher};
use super::state::held::HeldRows;
use crate::shared::lease::Holder;
use crate::shared::{orphans, size_limit, timers};
use postbox_engine::{HeldId, HeldPage, HeldQuery, Loaded, SourceError};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(super) struct HeldEvents {
    lease: Arc<TableLease>,
    fetcher: Fetcher,
    /// Reports the held rows that have no event to the maintenance, which discards them.
    orphans: mpsc::Sender<Vec<HeldId>>,
    /// Dropping this aborts the maintenance.
    _maintenance: JoinSet<()>,
}

impl HeldEvents {
    /// Also spawns the maintenance, which discards orphans and deletes expired rows.
    pub(super) fn start(holder: &Holder, lease: &Arc<TableLease>) -> HeldEvents {
        let (orphans, reported) = mpsc::channel(1);
        let maintenance = Maintenance::new(lease.mapping.clone(), lease.config.clone());
        let mut task = JoinSet::new();
        task.spawn(maintenance.run(reported, holder.meter.clone()));

        let fetcher = Fetcher::new(lease.mapping.clone(), Detail::Full, size_limit::clamp(holder.event_bytes_max));
        HeldEvents { lease: lease.clone(), fetcher, orphans, _maintenance: task }
    }

    fn rows(&self) -> HeldRows<'_> {
        let TableLease { reading, mapping, config, .. } = &*self.lease;
        HeldRows { connection: reading, mapping, stream: &config.stream }
    }

    /// The aggregates that held rows other than the `known` ones hold up, and the time until the next row is due.
    pub(super) async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let mut loaded = self.rows().load(self.lease.config.policy, known).await?;
        loaded.next_due = loaded.next_due.map(|due| due.min(timers::WAIT_MAX));
        Ok(loaded)
    }

    /// The held events that may be sent now. Orphans are reported to the maintenance instead. `obstacles` receives the
    /// keys of the page's pending rows, and says why any of them cannot be marked as published.
    pub(super) async fn page<F: Future<Output = Result<HashMap<String, String>, SourceError>>>(
        &self,
        query: &HeldQuery,
        obstacles: impl FnOnce(Vec<String>) -> F,
    ) -> Result<HeldPage, SourceError> {
        let (mut page, orphans) = Box::pin(self.rows().page(&self.fetcher, query, obstacles)).await?;

        page.next_due = page.next_due.map(|due| due.min(timers::WAIT_MAX));

        // The engine must query again soon. The report is dropped if the maintenance is busy, and a postponed timer is
        // due later.
        if !orphans.is_empty() {
            drop(self.orphans.try_send(orphans));
            page.next_due.get_or_insert(orphans::INTERVAL);
        }
        Ok(page)
    }
}
