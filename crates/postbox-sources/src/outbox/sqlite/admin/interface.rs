//! Implements [`Admin`] for SQLite. Each call opens the file on a blocking thread. Opening needs no handshake, and a kept
//! connection would go on reading a file that a restore has replaced.

use crate::admin::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::{
    Activity, Admin, Attempt, Filter, Finding, Migrated, Pause, PauseChange, Progress, RoutingSample, SearchIndex,
    StreamStatus, Trace, progress,
};
use crate::outbox::sqlite::admin::{self, destinations, erase, indexes, pause, repair, reports, scan, streams};
use crate::outbox::sqlite::retention::stored;
use crate::outbox::sqlite::{acts, events, schema};
use async_trait::async_trait;
use postbox::schema::SQLITE;
use postbox_db::internal::admin::DueTimes;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_db::internal::admin::erasure::{Erased, Erasure};
use postbox_db::internal::admin::find_part;
use postbox_db::internal::admin::leases::LeaseReport;
use postbox_db::internal::admin::scan::{Scanned, Visit};
use postbox_engine::SourceError;
use std::path::{Path, PathBuf};
use std::time::Duration;
use uuid::Uuid;

pub(crate) struct SqliteAdmin {
    pub(crate) path: PathBuf,
    /// The table name prefix, without the underscore.
    pub(crate) schema: String,
}

/// A blocking function of `acts`, which reports its progress to the last argument.
type Operation<T> = fn(&Path, &str, &Act, &Filter, &mut dyn FnMut(u64)) -> Result<T, SourceError>;

impl SqliteAdmin {
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Path, &str) -> T + Send + 'static) -> T {
        let path = self.path.clone();
        let schema = self.schema.clone();
        tokio::task::spawn_blocking(move || work(&path, &schema)).await.expect("the SQLite task does not panic")
    }

    /// Runs an operation on a blocking thread, and forwards its progress to `report`.
    async fn run<T: Send + 'static>(
        &self,
        operation: Operation<T>,
        act: &Act,
        filter: &Filter,
        report: Progress<'_>,
    ) -> Result<T, SourceError> {
        let act = act.clone();
        let filter = filter.clone();

        let work = |counts: tokio::sync::mpsc::UnboundedSender<u64>| {
            self.blocking(move |path, schema| {
                operation(path, schema, &act, &filter, &mut |count| _ = counts.send(count))
            })
        };
        progress::forward(work, report).await
    }
}

#[async_trait]
impl Admin for SqliteAdmin {
    fn name(&self) -> &'static str {
        "SQLite"
    }

    async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        admin::status(&self.path, &self.schema).await
    }

    async fn check(&self) -> Vec<Finding> {
        admin::check(&self.path, &self.schema).await
    }

    async fn lease_errors(&self) -> Result<Vec<LeaseReport>, SourceError> {
        reports::lease_errors(&self.path, &self.schema).await
    }

    async fn scan(&self, stream: &str, selection: &Selection, visit: Visit<'_>) -> Result<Scanned, SourceError> {
        scan::scan(&self.path, &self.schema, stream, selection, visit).await
    }

    async fn install_warning(&self) -> Option<String> {
        self.blocking(schema::install_warning).await
    }

    async fn routing_samples(&self, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
        events::routing_samples(&self.path, &self.schema, stream).await
    }

    async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        admin::trace(&self.path, &self.schema, event_id).await
    }

    async fn list_where(
        &self,
        selection: &Selection,
        filter: &Filter,
        limit: usize,
    ) -> Result<Vec<Listed>, SourceError> {
        events::search(&self.path, &self.schema, selection, filter, limit).await
    }

    async fn due_times(&self, events: &[Uuid]) -> Result<DueTimes, SourceError> {
        events::due_times(&self.path, &self.schema, events).await
    }

    async fn next_attempts(&self, event_id: &str) -> Result<DueTimes, SourceError> {
        events::next_attempts(&self.path, &self.schema, event_id).await
    }

    async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        events::attempts(&self.path, &self.schema, event_id).await
    }

    async fn indexes(&self) -> Result<Vec<SearchIndex>, SourceError> {
        indexes::list(&self.path, &self.schema).await
    }

    async fn set_index(&self, index: &SearchIndex, exists: bool) -> Result<(), SourceError> {
        indexes::set(&self.path, &self.schema, index, exists).await
    }

    async fn activity(&self, position: Option<i64>) -> Result<Option<Activity>, SourceError> {
        reports::activity(&self.path, &self.schema, position).await.map(Some)
    }

    async fn destinations(&self, stream: &str) -> Result<StoredDestinations, SourceError> {
        destinations::read(&self.path, &self.schema, stream).await
    }

    async fn replace_destinations(&self, stream: &str, old: &str, new: &str) -> Result<bool, SourceError> {
        destinations::replace(&self.path, &self.schema, stream, old, new).await
    }

    async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        pause::list(&self.path, &self.schema).await
    }

    async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        pause::set(&self.path, &self.schema, change).await
    }

    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        events::show(&self.path, &self.schema, event_id).await
    }

    async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        erase::erase(&self.path, &self.schema, erasure).await
    }

    async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        events::records(&self.path, &self.schema, limit).await
    }

    async fn count_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Counts, SourceError> {
        self.run(acts::count_where, act, filter, progress).await
    }

    async fn count_overtaken(&self, act: &Act, filter: &Filter) -> Result<Option<u64>, SourceError> {
        let act = act.clone();
        let filter = filter.clone();
        self.blocking(move |path, schema| acts::count_overtaken(path, schema, &act, &filter)).await.map(Some)
    }

    async fn apply_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
        self.run(acts::apply_where, act, filter, progress).await
    }

    async fn publish(&self, event: &postbox::Event) -> Result<(), SourceError> {
        admin::publish(&self.path, &self.schema, event).await
    }

    async fn latencies(&self, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
        reports::latencies(&self.path, &self.schema, event_id).await
    }

    /// `part` names a separately installed piece of the schema, such as `outbox` or `inbox`.
    async fn migrate(&self, part: &str) -> Result<Migrated, SourceError> {
        let part = find_part(SQLITE, part)?;
        let from = self.blocking(|path, name| schema::install(path, name, part)).await? as i32;
        // A part has one step per version. The file can have a newer, compatible version than this build knows.
        Ok(Migrated { from, to: from.max(part.steps.len() as i32), retention_changed: false })
    }

    async fn store_retention(&self, period: Duration) -> Result<bool, SourceError> {
        self.blocking(move |path, name| stored::store_period(&schema::open_outbox(path, name)?, period)).await
    }

    async fn stop_archiving(&self) -> Result<(), SourceError> {
        self.blocking(|path, name| stored::stop_archiving(&schema::open_outbox(path, name)?)).await
    }

    fn migrate_script(&self, part: &str) -> Result<String, SourceError> {
        Ok(schema::script(&self.schema, find_part(SQLITE, part)?))
    }

    fn upgrade_script(&self, part: &str, installed: i32) -> Result<String, SourceError> {
        Ok(schema::upgrade_script(&self.schema, find_part(SQLITE, part)?, installed))
    }

    async fn repair(&self) -> Result<Vec<String>, SourceError> {
        self.blocking(repair::repair).await
    }

    async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        admin::rebase(&self.path, &self.schema).await
    }

    async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        streams::retire(&self.path, &self.schema, stream).await
    }
}
