//! Implements [`Admin`] for SQLite. Each call opens the file on a blocking thread. Opening needs no handshake, and a kept
//! connection would go on reading a file that a restore has replaced.

use super::{acts, admin, events, repair, schema};
use crate::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::{Admin, Finding, Migrated, Progress, RoutingSample, StreamStatus, Trace, find_part, progress};
use async_trait::async_trait;
use postbox::schema::SQLITE;
use postbox_engine::SourceError;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) struct SqliteAdmin {
    pub(crate) path: PathBuf,
    pub(crate) schema: String,
}

type Operation<T> = fn(&Path, &str, &Act, &mut dyn FnMut(u64)) -> Result<T, SourceError>;

impl SqliteAdmin {
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Path, &str) -> T + Send + 'static) -> T {
        let (path, schema) = (self.path.clone(), self.schema.clone());
        tokio::task::spawn_blocking(move || work(&path, &schema)).await.expect("the SQLite task does not panic")
    }

    async fn run<T: Send + 'static>(
        &self,
        operation: Operation<T>,
        act: &Act,
        report: Progress<'_>,
    ) -> Result<T, SourceError> {
        let act = act.clone();
        let work = |counts: tokio::sync::mpsc::UnboundedSender<u64>| {
            self.blocking(move |path, schema| operation(path, schema, &act, &mut |count| _ = counts.send(count)))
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

    async fn install_warning(&self) -> Option<String> {
        self.blocking(schema::install_warning).await
    }

    async fn routing_samples(&self, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
        events::routing_samples(&self.path, &self.schema, stream).await
    }

    async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        admin::trace(&self.path, &self.schema, event_id).await
    }

    async fn list(&self, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
        events::list(&self.path, &self.schema, selection, limit).await
    }

    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        events::show(&self.path, &self.schema, event_id).await
    }

    async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        events::records(&self.path, &self.schema, limit).await
    }

    async fn count(&self, act: &Act, progress: Progress<'_>) -> Result<Counts, SourceError> {
        self.run(acts::count, act, progress).await
    }

    async fn apply(&self, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
        self.run(acts::act, act, progress).await
    }

    async fn publish(&self, event: &postbox::Event) -> Result<(), SourceError> {
        admin::publish(&self.path, &self.schema, event).await
    }

    async fn latencies(&self, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
        admin::latencies(&self.path, &self.schema, event_id).await
    }

    async fn migrate(&self, part: &str) -> Result<Migrated, SourceError> {
        let part = find_part(SQLITE, part)?;
        let from = self.blocking(|path, name| schema::install(path, name, part)).await? as i32;
        Ok(Migrated { from, to: from.max(part.steps.len() as i32), retention_changed: false })
    }

    fn migrate_script(&self, part: &str) -> Result<String, SourceError> {
        Ok(schema::script(&self.schema, find_part(SQLITE, part)?))
    }

    async fn repair(&self) -> Result<Vec<String>, SourceError> {
        self.blocking(repair::repair).await
    }

    async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        admin::rebase(&self.path, &self.schema).await
    }

    async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        admin::retire(&self.path, &self.schema, stream).await
    }
}
