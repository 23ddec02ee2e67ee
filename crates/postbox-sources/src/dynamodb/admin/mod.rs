//! Implements [`Admin`] for DynamoDB. The state table knows only held events, so the commands for events see only those.

mod check;
mod events;
mod status;
mod streams;
mod tables;

use super::DynamodbOptions;
use super::client::{Aws, Connector};
use super::state::lease;
use super::state::store::Store;
use super::stream::shards::RECORDS_MAX;
use crate::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::{
    Admin, Attempt, Filter, Finding, Migrated, Pause, PauseChange, Progress, Resend, RoutingSample, StreamStatus, Trace,
};
use crate::internal::LeaseReport;
use crate::internal::erasure::{Erased, Erasure};
use async_trait::async_trait;
use postbox_engine::SourceError;

/// A running relay polls the status, and needs little more than the oldest unread record of each shard.
const POLLED_RECORDS_MAX: i32 = 100;

pub(crate) struct DynamodbAdmin(Connector);

impl DynamodbAdmin {
    pub(crate) fn new(options: &DynamodbOptions) -> DynamodbAdmin {
        DynamodbAdmin(Connector::new(options))
    }

    async fn aws(&self) -> Result<&Aws, SourceError> {
        self.0.connect().await
    }

    async fn store(&self, stream: &str) -> Result<Store, SourceError> {
        Ok(Store::new(self.aws().await?, stream))
    }
}

#[async_trait]
impl Admin for DynamodbAdmin {
    fn name(&self) -> &'static str {
        "type = \"dynamodb\""
    }

    async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        status::all(self.aws().await?, RECORDS_MAX).await
    }

    async fn poll_status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        status::all(self.aws().await?, POLLED_RECORDS_MAX).await
    }

    async fn check(&self) -> Vec<Finding> {
        check::run(&self.0).await
    }

    async fn lease_errors(&self) -> Result<Vec<LeaseReport>, SourceError> {
        let report = |stored: lease::Stored| {
            Some(LeaseReport { stream: stored.stream, shard: 0, error: stored.error?, is_failed_start: false })
        };
        Ok(lease::all(self.aws().await?).await?.into_iter().filter_map(report).collect())
    }

    async fn routing_samples(&self, _stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
        check::routing_samples(self.aws().await?).await
    }

    async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        events::trace(self.aws().await?, event_id).await
    }

    async fn list_where(
        &self,
        selection: &Selection,
        filter: &Filter,
        limit: usize,
    ) -> Result<Vec<Listed>, SourceError> {
        events::list(self.aws().await?, selection, filter, limit).await
    }

    async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        events::attempts(self.aws().await?, event_id).await
    }

    async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        events::pauses(self.aws().await?).await
    }

    async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        self.store(&change.stream).await?.set_paused(change).await
    }

    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        events::show(self.aws().await?, event_id).await.map(Some)
    }

    async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        events::erase(self.aws().await?, erasure).await
    }

    async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        events::records(self.aws().await?, limit).await
    }

    async fn count_where(&self, act: &Act, filter: &Filter, _: Progress<'_>) -> Result<Counts, SourceError> {
        events::count(self.aws().await?, act, filter).await
    }

    async fn apply_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
        events::apply(self.aws().await?, act, filter, progress).await
    }

    async fn migrate(&self, part: &str) -> Result<Migrated, SourceError> {
        tables::migrate(self.aws().await?, part).await
    }

    async fn plan_recovery(&self, stream: &str, resend: Resend) -> Result<Option<String>, SourceError> {
        streams::plan_recovery(&self.store(stream).await?, resend).await
    }

    async fn recover(&self, stream: &str, resend: Resend) -> Result<(), SourceError> {
        streams::recover(&self.store(stream).await?, resend).await
    }

    async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        streams::retire(&self.store(stream).await?).await
    }
}
