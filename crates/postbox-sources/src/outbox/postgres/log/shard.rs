//! Implements the engine's `Log` for one shard of a stream. The shard has one connection for reading and one for
//! settling (lease and cursor), so settling never waits for a read. Its other connections are shared within the
//! process.
//!
//! `ActiveTerm` has all state of a lease term. `acquire` creates it, and it is dropped when the term ends.

mod acquire;

use super::resources::SharedResources;
use super::shared_reader::Pages;
use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::state::cursor::Mark;
use crate::outbox::postgres::state::held::{self, HeldSql};
use crate::outbox::postgres::state::identity::Identity;
use crate::outbox::postgres::state::lease::{self, LeaseSql};
use crate::outbox::postgres::state::settle::{self, LeaseTerm};
use crate::outbox::stream::ReadOptions;
use crate::shared::crashes;
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError, SourceErrorKind,
    SourceMeter,
};
use postbox_postgres::internal::error::{unavailable, with_timeout};
use postbox_postgres::internal::session::Session;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_postgres::types::{ToSql, Type};

/// The log of one stream's shard.
pub struct PostgresLog {
    options: Arc<PostgresOptions>,
    resources: Arc<SharedResources>,
    lease_sql: Box<LeaseSql>,
    held_sql: Box<HeldSql>,
    reading: ReadOptions,

    term: Mutex<Option<Arc<ActiveTerm>>>,
    /// The epoch of the last acquired lease, unless it was released or another relay is known to hold it.
    acquired_epoch: Mutex<Option<i64>>,
    /// The settle connection while this relay does not hold the lease.
    standby: Mutex<Option<Box<(Session, Identity)>>>,
    /// Whether the settle connection holds the relay's advisory lock. If that lock becomes free, a standby may take the
    /// lease before it expires. See `shared::presence`.
    early_takeover: AtomicBool,

    /// The current delivery error. See `Source::trouble`.
    last_error: Mutex<Option<String>>,
    /// Set after a failed settle. The next lease term must check that it can write before it sends events.
    settle_failed: AtomicBool,
    meter: Arc<SourceMeter>,
}

/// The state that lives from acquiring the lease until losing or releasing it.
struct ActiveTerm {
    lease: LeaseTerm,
    /// The crashes of earlier lease holders. After repeated crashes, the engine starts poison isolation: it sends few
    /// events at a time to find the one that causes them.
    crashes: Crashes,
    /// Limits the events per page during poison isolation, because the cursor advances by whole pages.
    page_max: Arc<AtomicUsize>,
    /// The process's shared connection, on which held events are read.
    state_session: Arc<Session>,
    pages: tokio::sync::Mutex<Pages>,
    /// The reader, the search for held rows whose events were deleted, retention, and the schedules.
    tasks: Vec<JoinHandle<()>>,
}

impl ActiveTerm {
    fn stop(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for ActiveTerm {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Locks the mutex, even if another thread has panicked while holding it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PostgresLog {
    /// Creates the log without connecting to the database.
    pub fn new(options: PostgresOptions) -> PostgresLog {
        let resources = SharedResources::new(&options);
        PostgresLog::with_resources(resources, options, ReadOptions::DEFAULT)
    }

    /// Creates a log that shares `resources` with other shards of this process.
    pub(crate) fn with_resources(
        resources: Arc<SharedResources>,
        options: PostgresOptions,
        reading: ReadOptions,
    ) -> PostgresLog {
        PostgresLog {
            lease_sql: Box::new(LeaseSql::new(&options.schema)),
            held_sql: Box::new(HeldSql::new(&options.schema, options.dead, reading.event_bytes_max)),
            reading,
            options: Arc::new(options),
            resources,
            term: Mutex::default(),
            acquired_epoch: Mutex::default(),
            standby: Mutex::default(),
            early_takeover: AtomicBool::new(false),
            last_error: Mutex::default(),
            settle_failed: AtomicBool::new(false),
            meter: Arc::default(),
        }
    }

    fn current_term(&self) -> Result<Arc<ActiveTerm>, SourceError> {
        let term = lock(&self.term).clone();
        term.ok_or_else(SourceError::lease_lost)
    }

    /// Ends the lease term, if any. Stopping its tasks also wakes a caller that waits for a page.
    fn end_term(&self) -> Option<Arc<ActiveTerm>> {
        let term = lock(&self.term).take()?;
        term.stop();
        Some(term)
    }

    fn replace_epoch(&self, epoch: Option<i64>) -> Option<i64> {
        std::mem::replace(&mut lock(&self.acquired_epoch), epoch)
    }

    fn shard_key(&self) -> held::Shard<'_> {
        held::Shard { stream: &self.options.stream, shard: self.options.shard }
    }

    /// The value for the lease's column `error`.
    fn delivery_error(&self, session: &Session) -> Option<String> {
        lock(&self.last_error).as_deref().map(|text| session.escape_for_storage(text).into_owned())
    }

    /// The value for the lease's column `retention_error`.
    fn retention_error(&self, session: &Session) -> Option<String> {
        self.meter.retention_trouble().map(|text| session.escape_for_storage(&text).into_owned())
    }

    /// Extends the lease and, if `window` is given, the send window. Returns the lease's duration and the number of the
    /// stream's newest admin operation. It also stores the current errors in the lease row, and gives the meter the
    /// database's time.
    ///
    /// The send window is a shorter deadline after which this relay has no send in flight. A standby that takes over
    /// early waits only for that deadline.
    async fn renew_lease(&self, window: Option<Duration>) -> Result<(Duration, i64), SourceError> {
        let term = self.current_term()?;
        let LeaseTerm { epoch, settler, statements, .. } = &term.lease;
        let options = &self.options;
        let asked = Instant::now();

        let stream = &*options.stream;
        let ttl = options.ttl.as_secs_f64();
        let delivery_error = self.delivery_error(settler);
        let retention_error = self.retention_error(settler);
        let window = window.map(|window| window.as_secs_f64());
        let parameters: [&(dyn ToSql + Sync); 7] =
            [&stream, &options.shard, epoch, &ttl, &delivery_error, &retention_error, &window];

        // The plain statement lacks the last parameter, the send window.
        let renew = match &statements.renew_with_window {
            Some(statement) if window.is_some() => settler.client.query_opt(statement, &parameters),
            _ => settler.client.query_opt(&statements.renew, &parameters[..6]),
        };
        let renewed = with_timeout(options.ttl, "renew the lease", renew).await.map_err(|mut error| {
            if settler.is_closed() {
                error.kind = SourceErrorKind::Disconnected;
            }
            error
        })?;

        let row = renewed.ok_or_else(SourceError::lease_lost)?;
        let database_us = row.get(0);
        let newest_operation = row.get(1);

        self.meter.clock_was(asked, database_us);
        Ok((options.ttl, newest_operation))
    }

    async fn release_lease(&self, settler: &Session, epoch: i64) -> Result<(), SourceError> {
        let stream = &*self.options.stream;
        let delivery_error = self.delivery_error(settler);
        let retention_error = self.retention_error(settler);
        let parameters: [(&(dyn ToSql + Sync), Type); 5] = [
            (&stream, Type::TEXT),
            (&self.options.shard, Type::INT2),
            (&epoch, Type::INT8),
            (&delivery_error, Type::TEXT),
            (&retention_error, Type::TEXT),
        ];

        let release = settler.execute_typed(&self.lease_sql.release, &parameters);
        with_timeout(self.options.ttl, "release the lease", release).await.map(drop)
    }
}

impl Log for PostgresLog {
    type Mark = Mark;

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        Box::pin(self.try_acquire()).await
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(None).await
    }

    fn allows_early_takeover(&self) -> bool {
        self.early_takeover.load(Relaxed)
    }

    async fn renew_with_window(&self, window: Duration) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(Some(window)).await
    }

    async fn is_paused(&self) -> Result<bool, SourceError> {
        let term = self.current_term()?;
        Box::pin(lease::is_paused(&term.lease.settler, &self.options.schema, &self.options.stream)).await
    }

    fn trouble(&self, what: Option<&str>) {
        *lock(&self.last_error) = what.map(str::to_owned);
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.meter.clone()
    }

    fn crashes(&self) -> Crashes {
        self.current_term().map(|term| term.crashes).unwrap_or_default()
    }

    /// Stores the only event about to be in flight, so that the next holder can blame a crash on it. `None` clears the
    /// crash history.
    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let term = self.current_term()?;
        let LeaseTerm { epoch, settler, .. } = &term.lease;

        let stream = &*self.options.stream;
        let event = event.map(crashes::format_id);
        let delivery_error = self.delivery_error(settler);
        let parameters: [&(dyn ToSql + Sync); 5] = [&stream, &self.options.shard, epoch, &event, &delivery_error];

        let update = settler.execute(&self.lease_sql.suspect, &parameters);
        let updated = with_timeout(self.options.ttl, "record the in-flight event", update).await?;
        if updated == 0 {
            return Err(SourceError::lease_lost());
        }

        if event.is_none() {
            term.page_max.store(usize::MAX, Relaxed); // poison isolation has ended
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), SourceError> {
        let term = self.end_term();
        let Some(epoch) = self.replace_epoch(None) else { return Ok(()) };

        if let Some(term) = term {
            let released = self.release_lease(&term.lease.settler, epoch).await;
            if released.is_ok() || !term.lease.settler.is_closed() {
                return released;
            }
        }

        // The term ended with its connection, but this relay may still hold the lease.
        let (settler, _) = self.settler().await?;
        self.release_lease(&settler, epoch).await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let term = self.current_term()?;
        let LeaseTerm { epoch, settler, .. } = &term.lease;

        let connections = &self.resources.connections;
        let loader = connections.loader_session(&term.state_session, settler.backend_pid, &self.options, *epoch);
        let loader = Box::pin(loader).await?;
        let session = loader.as_ref().unwrap_or(&term.state_session);

        held::load(session, &self.held_sql, self.shard_key(), known).await
    }

    async fn read(&self, _: ClaimLimit) -> Result<LogPage<Mark>, SourceError> {
        let term = self.current_term()?;
        let page = term.pages.lock().await.recv().await;

        if let Some(Err(SourceError { kind: SourceErrorKind::Refused, message, .. })) = &page {
            self.trouble(Some(message));
            let _ = self.renew_lease(None).await; // stores the message for `postbox status`, if the database allows
        }

        page.unwrap_or_else(|| Err(unavailable("PostgreSQL: the reader stopped after an earlier error")))
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let term = self.current_term()?;
        held::fetch(&term.state_session, &self.held_sql, self.shard_key(), query).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let term = self.current_term()?;
        let recorded = settle::record(&term.lease, &self.options, changes).await;

        let has_failed = recorded.as_ref().is_err_and(|error| error.kind != SourceErrorKind::LeaseLost);
        self.settle_failed.fetch_or(has_failed, Relaxed);
        recorded
    }
}
