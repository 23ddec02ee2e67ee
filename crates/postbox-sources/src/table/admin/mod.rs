//! Implements [`Admin`] for a table. Each call opens a [`Session`], which maps the table again, so it sees the same schema
//! as a relay would.
//!
//! The modules here implement what all table sources share. What depends on how a source finds its events is behind
//! [`Backend`], which `polled` and `table::wal::admin` implement.
//!
//! The side tables are postbox's own tables beside the source table, with the leases, the held events and the log of
//! admin operations. `table::state` owns them. An original id is the id in the application's row; `table::ids` converts
//! it to the event's UUID.

pub(super) mod backend;
pub(super) mod backlog;
pub(super) mod check;
mod destinations;
mod erase;
mod events;
pub(super) mod filter;
mod held_rows;
mod operations;
mod pause;
pub(super) mod polled;
mod samples;
mod status;
pub(super) mod streams;

use super::definition::Table;
use super::mapping::Mapping;
use super::state::lease::{self, Stored};
use super::state::{grants, restore, schema};
use crate::admin::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::{
    Admin, Attempt, Filter, Finding, Migrated, Pause, PauseChange, Preview, Progress, Resend, Roles, RoutingSample,
    SlotStatus, StreamStatus, Trace,
};
use crate::shared::schedules;
use async_trait::async_trait;
use backend::Backend;
use postbox_db::internal::admin::DueTimes;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_db::internal::admin::erasure::{Erased, Erasure};
use postbox_db::internal::admin::leases::{HeldLease, LeaseReport};
use postbox_db::internal::admin::scan::{Scanned, Visit};
use postbox_db::internal::admin::schedules::{ScheduleChange, ScheduleStatus};
use postbox_db::internal::admin::unsupported;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Purpose};
use postbox_engine::SourceError;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use uuid::Uuid;

/// The most original ids that are remembered.
const KNOWN_IDS_MAX: usize = 10_000;

pub(super) struct TableAdmin {
    table: Arc<Table>,
    backend: Arc<dyn Backend>,
    /// A call takes the connection, and returns it only after success. A cancelled call thereby ends its transaction.
    idle: Mutex<Option<Connection>>,
    /// The ids that `event_uuid` has converted. Finding a text id by its UUID alone would scan the table.
    known_ids: Mutex<HashMap<Uuid, String>>,
}

/// What one call works with.
pub(super) struct Session {
    backend: Arc<dyn Backend>,
    pub(super) connection: Connection,
    /// The table that has the events or, for a WAL source, their copies.
    pub(super) mapping: Arc<Mapping>,
    /// The lease rows of the streams that read the table, as they were when the session began.
    pub(super) streams: Vec<Stored>,
    /// A copy of `TableAdmin::known_ids`.
    known_ids: HashMap<Uuid, String>,
    /// The conditions on headers and errors that events must meet besides their `Selection`, and the query timeout.
    filter: Filter,
}

impl TableAdmin {
    pub(super) fn new(table: &Table, backend: Arc<dyn Backend>) -> TableAdmin {
        TableAdmin { table: Arc::new(table.clone()), backend, idle: Mutex::default(), known_ids: Mutex::default() }
    }

    /// Reuses the idle connection if that still works.
    async fn connect(&self) -> Result<Connection, SourceError> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        match idle {
            Some(connection) if connection.now().await.is_ok() => Ok(connection),
            _ => self.table.connect(Purpose::Admin).await,
        }
    }

    fn keep(&self, connection: Connection) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection);
    }

    /// Checks the side tables, maps the table and reads its streams.
    pub(super) async fn open(&self) -> Result<Session, SourceError> {
        let connection = self.connect().await?;
        let mapping = schema::open(&connection, &self.table).await?;
        let streams = lease::streams(&connection, &mapping).await?;
        let known_ids = self.known_ids.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Ok(Session {
            backend: self.backend.clone(),
            connection,
            mapping,
            streams,
            known_ids,
            filter: Filter::default(),
        })
    }

    /// Like `open`, for a call that applies a filter. A connection with a changed timeout is not reused.
    async fn open_with(&self, filter: &Filter) -> Result<Session, SourceError> {
        let session = Session { filter: filter.clone(), ..self.open().await? };
        if let Some(timeout) = filter.timeout {
            session.connection.limit_queries(timeout).await?;
        }
        Ok(session)
    }

    /// Ends a session, and keeps its connection for the next call if that is safe.
    pub(super) fn finish<T>(&self, result: Result<T, SourceError>, session: Session) -> Result<T, SourceError> {
        if result.is_ok() && session.filter.timeout.is_none() {
            self.keep(session.connection);
        }
        result
    }
}

/// Opens a [`Session`], optionally with a filter, runs one of its methods, and finishes it.
macro_rules! in_session {
    ($admin:ident.$method:ident($($argument:expr),*)) => {
        in_session!($admin.$method($($argument),*), &Filter::default())
    };
    ($admin:ident.$method:ident($($argument:expr),*), $filter:expr) => {{
        let session = $admin.open_with($filter).await?;
        $admin.finish(Box::pin(session.$method($($argument),*)).await, session)
    }};
}

#[async_trait]
impl Admin for TableAdmin {
    fn name(&self) -> &'static str {
        self.backend.name(&self.table)
    }

    async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        in_session!(self.status())
    }

    /// Like `status`, but closes the connection afterwards. A running stream already keeps three connections open.
    async fn poll_status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        let status = self.status().await?;
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(status)
    }

    async fn check(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Err(error) = self.backend.check(&self.table, &mut findings).await {
            findings.push(check::failed(&error));
        }
        findings
    }

    async fn lease_errors(&self) -> Result<Vec<LeaseReport>, SourceError> {
        let session = self.open().await?;

        let mut reports = Vec::new();
        for stored in &session.streams {
            if let Some(error) = stored.error.clone() {
                // A table source is not sharded, so its only lease is that of shard 0.
                reports.push(LeaseReport { stream: stored.stream.clone(), shard: 0, error, is_failed_start: false });
            }
        }
        self.finish(Ok(reports), session)
    }

    async fn held_leases(&self) -> Result<Vec<HeldLease>, SourceError> {
        let session = self.open().await?;
        self.finish(lease::held(&session.connection, &session.mapping).await, session)
    }

    async fn scan(&self, stream: &str, selection: &Selection, visit: Visit<'_>) -> Result<Scanned, SourceError> {
        let session = self.open().await?;
        session.require_stream(stream)?;
        self.finish(self.backend.scan(&session, stream, selection, visit).await, session)
    }

    async fn unpublished(&self, stream: &str, ids: &[i64]) -> Result<Vec<i64>, SourceError> {
        let session = self.open().await?;
        self.finish(session.unpublished(stream, ids).await, session)
    }

    async fn check_stream(&self, stream: &str) -> Result<Vec<Finding>, SourceError> {
        let session = self.open().await?;
        self.finish(self.backend.check_stream(&session, stream).await, session)
    }

    async fn slots(&self) -> Result<Vec<SlotStatus>, SourceError> {
        self.backend.slots(self).await
    }

    async fn log_positions(&self, stream: &str) -> Result<Option<(u64, u64)>, SourceError> {
        self.backend.log_positions(self, stream).await
    }

    async fn preview(&self, stream: &str) -> Result<Option<Preview>, SourceError> {
        in_session!(self.preview(stream))
    }

    async fn routing_samples(&self, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
        in_session!(self.routing_samples(stream))
    }

    /// Converts an original id, and remembers the pair in `known_ids` for later lookups. `None` for postbox's own
    /// outbox on MySQL, whose events are written with a UUID.
    async fn event_uuid(&self, original_id: &str) -> Result<Option<Uuid>, SourceError> {
        if self.table.is_own {
            return Ok(None);
        }

        let session = self.open().await?;
        let ids = self.backend.ids(&session).await?;
        let uuid = ids.uuid(original_id);

        let mut known = self.known_ids.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= KNOWN_IDS_MAX {
            known.clear();
        }
        known.insert(uuid, original_id.into());
        self.finish(Ok(Some(uuid)), session)
    }

    async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        in_session!(self.trace(event_id))
    }

    async fn list_where(
        &self,
        selection: &Selection,
        filter: &Filter,
        limit: usize,
    ) -> Result<Vec<Listed>, SourceError> {
        in_session!(self.list(selection, limit), filter)
    }

    async fn due_times(&self, events: &[Uuid]) -> Result<DueTimes, SourceError> {
        in_session!(self.due_times(events))
    }

    async fn next_attempts(&self, event_id: &str) -> Result<DueTimes, SourceError> {
        in_session!(self.next_attempts(event_id))
    }

    async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        in_session!(self.attempts(event_id))
    }

    /// Opens no session, because `postbox run --setup` asks this before it migrates.
    async fn has_sink(&self, stream: &str) -> Result<bool, SourceError> {
        let connection = self.connect().await?;
        schema::read(&connection, &self.table).await?;

        let has_sink = lease::has_sink(&connection, &self.table, stream).await?;
        self.keep(connection);
        Ok(has_sink)
    }

    async fn destinations(&self, stream: &str) -> Result<StoredDestinations, SourceError> {
        let connection = self.connect().await?;
        let stored = destinations::read(&connection, &self.table, stream).await?;
        self.keep(connection);
        Ok(stored)
    }

    async fn replace_destinations(&self, stream: &str, old: &str, new: &str) -> Result<bool, SourceError> {
        let connection = self.connect().await?;
        let is_replaced = destinations::replace(&connection, &self.table, stream, old, new).await?;
        self.keep(connection);
        Ok(is_replaced)
    }

    async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        in_session!(self.pauses())
    }

    async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        in_session!(self.set_paused(change))
    }

    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        in_session!(self.show(event_id))
    }

    async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        in_session!(self.erase(erasure))
    }

    async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        in_session!(self.records(limit))
    }

    async fn count_where(&self, act: &Act, filter: &Filter, _: Progress<'_>) -> Result<Counts, SourceError> {
        in_session!(self.count(act), filter)
    }

    async fn apply_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
        in_session!(self.apply(act, progress), filter)
    }

    async fn schedules(&self) -> Result<Vec<ScheduleStatus>, SourceError> {
        if !self.table.is_own {
            return Ok(Vec::new());
        }

        let session = self.open().await?;
        let listed = schedules::list(&session.connection, &self.table.location.schema).await;
        self.finish(listed, session)
    }

    async fn change_schedule(&self, change: ScheduleChange<'_>) -> Result<(), SourceError> {
        if !self.table.is_own {
            return Err(unsupported("a schedule", self.name()));
        }

        let session = self.open().await?;
        let changed = schedules::change(&session.connection, &self.table.location.schema, change).await;
        self.finish(changed, session)
    }

    #[cfg_attr(not(feature = "mysql"), allow(unused_variables, reason = "only MySQL has an outbox of postbox's own"))]
    async fn publish(&self, event: &postbox::Event) -> Result<(), SourceError> {
        match &self.table.server {
            #[cfg(feature = "mysql")]
            postbox_db::internal::sql::Server::MySql(target) if self.table.is_own => {
                Box::pin(postbox_db::internal::mysql::publish(target, &self.table.location.schema, event)).await
            }
            _ => Err(refused(format!(
                "postbox never inserts into your table {}; hint: write the event as your application does",
                self.backend.subject(&self.table)
            ))),
        }
    }

    async fn latencies(&self, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
        in_session!(self.latencies(event_id))
    }

    async fn migrate(&self, part: &str) -> Result<Migrated, SourceError> {
        let migrated = Box::pin(schema::migrate(&self.table, part)).await?;
        // For an existing table, the part `outbox` means the side tables.
        if part == "outbox" {
            if !self.table.is_own {
                let connection = self.connect().await?;
                Box::pin(restore::record_origin(&connection, &self.table)).await?;
                self.keep(connection);
            }
            self.backend.finish_migration(self).await?;
        }
        Ok(migrated)
    }

    async fn store_retention(&self, period: Duration) -> Result<bool, SourceError> {
        let connection = Box::pin(self.table.connect(Purpose::Admin)).await?;
        let has_changed = super::state::retention::store(&connection, &self.table, period).await;
        connection.close().await;
        has_changed
    }

    fn migrate_script(&self, part: &str) -> Result<String, SourceError> {
        // Version 0 means that nothing is installed.
        schema::script(&self.table, part, 0)
    }

    fn upgrade_script(&self, part: &str, installed: i32) -> Result<String, SourceError> {
        schema::script(&self.table, part, installed)
    }

    fn roles_script(&self, part: &str, roles: &Roles) -> Result<String, SourceError> {
        grants::script(&self.table, part, roles)
    }

    async fn repair(&self) -> Result<Vec<String>, SourceError> {
        // The side tables are repaired with the rest of the schema. This reports what is still wrong, except a missing
        // migration, which may need the repair first.
        let connection = self.connect().await?;
        let installed = schema::read(&connection, &self.table).await?;
        Box::pin(Mapping::load(&connection, &self.table, &installed.known)).await?;

        self.keep(connection);
        Ok(Vec::new())
    }

    async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        let session = self.open().await?;
        self.finish(self.backend.rebase(&session).await, session)
    }

    async fn plan_recovery(&self, stream: &str, resend: Resend) -> Result<Option<String>, SourceError> {
        let session = self.open().await?;
        self.finish(self.backend.plan_recovery(&session, stream, resend).await, session)
    }

    async fn recover(&self, stream: &str, resend: Resend) -> Result<(), SourceError> {
        in_session!(self.recover(stream, resend))
    }

    async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        in_session!(self.retire(stream))
    }
}
