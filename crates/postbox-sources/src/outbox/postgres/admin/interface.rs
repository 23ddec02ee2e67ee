//! Implements [`Admin`] for PostgreSQL. Queries and operations on events reuse a connection. `check` connects anew,
//! because connecting is part of what it tests. So do the rare schema tasks, which change session settings.

use super::pool::Pool;
use super::{
    check, commands, destinations, erase, events, history, indexes, operations, pause, rebase, repair, reshard, scan,
    search, status,
};
use crate::admin::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::{
    Activity, Admin, Attempt, Filter, Finding, Migrated, Pause, PauseChange, Progress, Roles, RoutingSample,
    SearchIndex, StatusUpdates, StreamStatus, Trace,
};
use crate::outbox::postgres::state::archiving;
use crate::shared::schedules;
use async_trait::async_trait;
use postbox::schema::POSTGRES;
use postbox_db::internal::admin::DueTimes;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_db::internal::admin::erasure::{Erased, Erasure};
use postbox_db::internal::admin::find_part;
use postbox_db::internal::admin::history::{Archive, ArchiveRequest};
use postbox_db::internal::admin::leases::{HeldLease, LeaseReport};
use postbox_db::internal::admin::scan::{Scanned, Visit};
use postbox_db::internal::admin::schedules::{ScheduleChange, ScheduleStatus};
use postbox_db::internal::postgres::{migrate, roles};
use postbox_db::internal::sql::Connection;
use postbox_db::internal::{refused, retention};
use postbox_engine::SourceError;
use postbox_postgres::internal::session::connect_admin;
use postbox_postgres::internal::url::PostgresUrl;
use std::time::Duration;
use uuid::Uuid;

pub(crate) struct PostgresAdmin {
    pool: Pool,
    /// The relay's separate URL for `LISTEN`, if it has one. Only `check` connects to it.
    listen_url: Option<PostgresUrl>,
    /// The configured minimum time for which published events are kept.
    retention: Option<Duration>,
}

impl PostgresAdmin {
    pub(crate) fn new(
        url: &PostgresUrl,
        listen_url: Option<PostgresUrl>,
        schema: &str,
        retention: Option<Duration>,
    ) -> PostgresAdmin {
        PostgresAdmin { pool: Pool::new(url, schema), listen_url, retention }
    }
}

#[async_trait]
impl Admin for PostgresAdmin {
    fn name(&self) -> &'static str {
        "PostgreSQL"
    }

    async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        status::status(&self.pool).await
    }

    async fn check(&self) -> Vec<Finding> {
        check::check(
            &self.pool.url,
            self.listen_url.as_ref(),
            &self.pool.schema,
            self.retention.unwrap_or(retention::DEFAULT),
        )
        .await
    }

    async fn poll_status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        status::poll(&self.pool).await
    }

    async fn lease_errors(&self) -> Result<Vec<LeaseReport>, SourceError> {
        status::lease_errors(&self.pool).await
    }

    async fn held_leases(&self) -> Result<Vec<HeldLease>, SourceError> {
        status::held_leases(&self.pool).await
    }

    async fn scan(&self, stream: &str, selection: &Selection, visit: Visit<'_>) -> Result<Scanned, SourceError> {
        scan::scan(&self.pool, stream, selection, visit).await
    }

    async fn unpublished(&self, stream: &str, ids: &[i64]) -> Result<Vec<i64>, SourceError> {
        history::unpublished(&self.pool, stream, ids).await
    }

    async fn archive(&self, request: ArchiveRequest) -> Result<Archive, SourceError> {
        history::archive(&self.pool, request).await
    }

    async fn blocking_problem(&self) -> Option<Finding> {
        check::blocking_problem(&self.pool.url, &self.pool.schema).await
    }

    async fn routing_samples(&self, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
        events::routing_samples(&self.pool, stream).await
    }

    async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        status::trace(&self.pool, event_id).await
    }

    async fn list_where(
        &self,
        selection: &Selection,
        filter: &Filter,
        limit: usize,
    ) -> Result<Vec<Listed>, SourceError> {
        search::list(&self.pool, selection, filter, limit).await
    }

    async fn due_times(&self, events: &[Uuid]) -> Result<DueTimes, SourceError> {
        events::due_times(&self.pool, events).await
    }

    async fn next_attempts(&self, event_id: &str) -> Result<DueTimes, SourceError> {
        events::next_attempts(&self.pool, event_id).await
    }

    async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        events::attempts(&self.pool, event_id).await
    }

    async fn indexes(&self) -> Result<Vec<SearchIndex>, SourceError> {
        indexes::list(&self.pool).await
    }

    async fn set_index(&self, index: &SearchIndex, exists: bool) -> Result<(), SourceError> {
        indexes::set(&self.pool, index, exists).await
    }

    async fn activity(&self, position: Option<i64>) -> Result<Option<Activity>, SourceError> {
        status::activity(&self.pool, position).await.map(Some)
    }

    async fn has_sink(&self, stream: &str) -> Result<bool, SourceError> {
        status::has_sink(&self.pool, stream).await
    }

    async fn destinations(&self, stream: &str) -> Result<StoredDestinations, SourceError> {
        destinations::read(&self.pool, stream).await
    }

    async fn replace_destinations(&self, stream: &str, old: &str, new: &str) -> Result<bool, SourceError> {
        destinations::replace(&self.pool, stream, old, new).await
    }

    async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        pause::list(&self.pool).await
    }

    async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        pause::set(&self.pool, change).await
    }

    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        events::show(&self.pool, event_id).await
    }

    async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        Box::pin(erase::erase(&self.pool, erasure)).await
    }

    async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        events::records(&self.pool, limit).await
    }

    async fn count_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Counts, SourceError> {
        operations::count(&self.pool, act, filter, progress).await
    }

    async fn count_overtaken(&self, act: &Act, filter: &Filter) -> Result<Option<u64>, SourceError> {
        operations::count_overtaken(&self.pool, act, filter).await.map(Some)
    }

    async fn apply_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
        operations::act(&self.pool, act, filter, progress).await
    }

    async fn publish(&self, event: &postbox::Event) -> Result<(), SourceError> {
        commands::publish(&self.pool, event).await
    }

    async fn schedules(&self) -> Result<Vec<ScheduleStatus>, SourceError> {
        let session = self.pool.borrow().await?;
        let connection = Connection::over(session.clone());
        let listed = schedules::list(&connection, &self.pool.schema).await?;

        connection.close().await;
        self.pool.give_back(session);
        Ok(listed)
    }

    async fn change_schedule(&self, change: ScheduleChange<'_>) -> Result<(), SourceError> {
        let connection = Connection::over(self.pool.verified().await?.into());
        schedules::change(&connection, &self.pool.schema, change).await
    }

    async fn latencies(&self, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
        status::latencies(&self.pool, event_id).await
    }

    async fn migrate(&self, part: &str) -> Result<Migrated, SourceError> {
        let part = find_part(POSTGRES, part)?;
        let mut session = connect_admin(&self.pool.url).await?;
        migrate::install_with(&mut session.client, &self.pool.schema, part, self.retention).await
    }

    async fn stop_archiving(&self) -> Result<(), SourceError> {
        archiving::stop(&self.pool.url, &self.pool.schema).await
    }

    fn migrate_script(&self, part: &str) -> Result<String, SourceError> {
        migrate::script_with(&self.pool.schema, find_part(POSTGRES, part)?, self.retention)
    }

    fn upgrade_script(&self, part: &str, installed: i32) -> Result<String, SourceError> {
        migrate::upgrade_script(&self.pool.schema, find_part(POSTGRES, part)?, self.retention, installed)
    }

    fn roles_script(&self, part: &str, roles: &Roles) -> Result<String, SourceError> {
        match (part, &roles.relay) {
            ("outbox", Some(relay)) => roles::roles_script(&self.pool.schema, &roles.writer, relay),
            ("outbox", None) => Err(refused("the outbox needs two roles, a writer and a relay, as in shop,shop_relay")),
            _ => roles::part_script(&self.pool.schema, part, roles),
        }
    }

    async fn repair(&self) -> Result<Vec<String>, SourceError> {
        Box::pin(repair::repair(&self.pool.url, &self.pool.schema)).await
    }

    async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        rebase::rebase(&self.pool.url, &self.pool.schema, self.retention.unwrap_or(retention::DEFAULT)).await
    }

    async fn reshard(&self, stream: &str, shards: u16, updates: StatusUpdates<'_>) -> Result<u16, SourceError> {
        reshard::reshard(&self.pool.url, &self.pool.schema, stream, shards, updates).await
    }

    async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        commands::retire(&self.pool.url, &self.pool.schema, stream).await
    }
}
