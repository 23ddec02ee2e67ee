//! Implements the engine's `Log` for one shard of a stream. The shard has one connection for reading and one for
//! settling (lease and cursor), so settling never waits for a read. Its other connections are shared within the
//! process.
//!
//! `ActiveTerm` has all state of a lease term. It is loaded when the lease is acquired and dropped when the term ends.

use super::pacing;
use super::read_sql::ReadSql;
use super::reader::{Reader, ReaderContext};
use super::resources::SharedResources;
use super::shared_reader::{Pages, PendingJoin, SharingKey};
use crate::db::postgres::migrate;
use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::retention;
use crate::outbox::postgres::schema::layout;
use crate::outbox::postgres::state::cursor::{self, Mark};
use crate::outbox::postgres::state::held::{self, HeldSql};
use crate::outbox::postgres::state::identity::{Identity, verify_identity};
use crate::outbox::postgres::state::lease::{self, LeaseSql};
use crate::outbox::postgres::state::orphans;
use crate::outbox::postgres::state::settle::{self, LeaseTerm, SettleSql};
use crate::outbox::stream::ReadOptions;
use crate::shared::crashes::{self, LeaseError};
use crate::shared::presence;
use postbox::schema::quote;
use postbox_engine::{
    Changes, ClaimLimit, Crashes, DeadPolicy, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError,
    SourceErrorKind, SourceMeter,
};
use postbox_postgres::internal::clock;
use postbox_postgres::internal::error::{refused, unavailable, with_timeout};
use postbox_postgres::internal::listener::Subscription;
use postbox_postgres::internal::session::{Role, Session, connect};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_postgres::types::ToSql;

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
    /// Whether the settle connection holds the relay's advisory lock; see `presence`.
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
    crashes: Crashes,
    /// Limits the events per page during poison isolation, because the cursor advances by whole pages.
    page_max: Arc<AtomicUsize>,
    state_session: Arc<Session>,
    pages: tokio::sync::Mutex<Pages>,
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
            held_sql: Box::new(HeldSql::new(&options.schema, reading.event_bytes_max)),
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
        let term = self.term.lock().unwrap_or_else(PoisonError::into_inner).clone();
        term.ok_or_else(SourceError::lease_lost)
    }

    /// Ends the lease term, if any. Stopping its tasks also wakes a caller that waits for a page.
    fn end_term(&self) -> Option<Arc<ActiveTerm>> {
        let term = self.term.lock().unwrap_or_else(PoisonError::into_inner).take()?;
        term.stop();
        Some(term)
    }

    fn replace_epoch(&self, epoch: Option<i64>) -> Option<i64> {
        std::mem::replace(&mut self.acquired_epoch.lock().unwrap_or_else(PoisonError::into_inner), epoch)
    }

    fn shard_key(&self) -> held::Shard<'_> {
        held::Shard { stream: &self.options.stream, shard: self.options.shard }
    }

    /// Returns a verified settle connection. It is reused between attempts to acquire the lease.
    async fn settler(&self) -> Result<(Session, Identity), SourceError> {
        let kept = self.standby.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(kept) = kept.filter(|kept| !kept.0.is_closed()) {
            return Ok(*kept);
        }
        let session = connect(&self.options.url, Role::Settler).await?;
        migrate::require(&session, &self.options.schema).await?;
        let identity = verify_identity(&session, &self.options.schema).await?;
        let o = &self.options;
        let shards = lease::register_stream(&session, &self.lease_sql, o, o.shards, identity).await?;
        if shards != o.shards || o.shard >= shards {
            return Err(refused(lease::shard_count_mismatch(&o.stream, shards, o.shards.unsigned_abs())));
        }
        let (table, owner) = (format!("{}.lease", quote(&o.schema)), &self.resources.connections.owner);
        self.early_takeover.store(presence::announce(&session, &table, presence::LEASE_COLUMNS, owner).await?, Relaxed);
        Ok((session, identity))
    }

    async fn try_acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        self.end_term();
        let pending_join = self.resources.coordinator(&self.options.stream).announce_join();
        let (settler, identity) = self.settler().await?;
        let own_epoch = *self.acquired_epoch.lock().unwrap_or_else(PoisonError::into_inner);
        let owner = &self.resources.connections.owner;
        if self.allows_early_takeover() {
            lease::shorten(&settler, &self.lease_sql, &self.options, owner).await?;
        }
        match lease::acquire(&settler, &self.lease_sql, &self.options, owner, own_epoch).await? {
            Err(remaining) => {
                self.replace_epoch(None);
                *self.standby.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new((settler, identity)));
                Ok(Err(remaining))
            }
            Ok((epoch, crashes)) => {
                self.replace_epoch(Some(epoch));
                let settler = Arc::new(settler);
                match Box::pin(self.begin_term(settler.clone(), identity, epoch, crashes, pending_join)).await {
                    Ok(term) => {
                        *self.term.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(term));
                        Ok(Ok(self.options.ttl))
                    }
                    Err(error) => {
                        let (o, cause) = (&self.options, LeaseError::Delivery.encode(&error.message));
                        let values: [&(dyn ToSql + Sync); 4] = [&&*o.stream, &o.shard, &epoch, &cause];
                        let give_up = settler.execute(&self.lease_sql.give_up, &values);
                        let _ = with_timeout(o.ttl, "release the lease", give_up).await; // let another relay try
                        Err(error)
                    }
                }
            }
        }
    }

    async fn release_lease(&self, settler: &Session, epoch: i64) -> Result<(), SourceError> {
        let (stream, shard) = (&*self.options.stream, self.options.shard);
        let last_error = self.lease_error(settler);
        with_timeout(
            self.options.ttl,
            "release the lease",
            settler.execute(&self.lease_sql.release, &[&stream, &shard, &epoch, &last_error]),
        )
        .await
        .map(|_| ())
    }

    /// Loads the cursor and starts the tasks of a lease term.
    async fn begin_term(
        &self,
        settler: Arc<Session>,
        identity: Identity,
        epoch: i64,
        crashes: Crashes,
        pending_join: PendingJoin,
    ) -> Result<ActiveTerm, SourceError> {
        let o = &self.options;
        let layout = layout::pin(&settler, &o.schema).await?;
        if layout.generation != identity.generation {
            return Err(unavailable("PostgreSQL: the outbox was rebased while this relay was on standby"));
        }
        let settle_sql = SettleSql::new(&o.schema);
        let statements =
            settle::prepare(&settler, &settle_sql, &self.lease_sql, self.allows_early_takeover(), o.ttl).await?;
        clock::synchronize(&settler, &self.meter).await?;
        let (mark, max_id) = match cursor::load(&settler, o).await? {
            Some(position) => position,
            None => (settle::write_first_cursor(&settler, &settle_sql, o, identity, epoch).await?, 0),
        };
        let reads = ReadSql::new(o, &layout, self.reading.event_bytes_max);
        if self.settle_failed.load(Relaxed) {
            self.require_writable(&settler, &reads.barrier, epoch, mark.sequence_value).await?;
        }
        let page_max = Arc::new(AtomicUsize::new(crashes.hand_max()));
        let (owner, page_max_too) = (self.resources.connections.owner.clone(), page_max.clone());
        let context = ReaderContext {
            options: o.clone(),
            owner,
            epoch,
            settler: settler.backend_pid,
            reads,
            poll_interval: self.reading.poll_interval.unwrap_or(pacing::INTERVAL),
            page_max: page_max_too,
        };
        let state_session = self.resources.connections.verified_session(Role::State, settler.backend_pid, o, epoch);
        let (wire, state_session) = tokio::try_join!(context.open(), state_session)?;
        let wake: Arc<Subscription> = self.resources.connections.subscribe();
        let sharing_key =
            SharingKey { state_session: state_session.clone(), generation: identity.generation, shards: o.shards };
        let meter = self.meter.clone();
        let (reader, pages) =
            Reader::new(context, wire, settler.clone(), wake, meter, (sharing_key, pending_join), mark).await?;
        let (connections, options, backend_pid) = (self.resources.connections.clone(), o.clone(), settler.backend_pid);
        let connected = async move |role| connections.verified_session(role, backend_pid, &options, epoch).await;
        let tasks = vec![
            tokio::spawn(reader.run()),
            tokio::spawn(orphans::run(state_session.clone(), o.clone(), layout)),
            tokio::spawn(retention::run(o.clone(), identity.generation, self.meter.clone(), connected)),
        ];
        let max_id = AtomicI64::new(max_id);
        Ok(ActiveTerm {
            lease: LeaseTerm { epoch, identity, max_id, settler, statements },
            crashes,
            page_max,
            state_session,
            pages: tokio::sync::Mutex::new(pages),
            tasks,
        })
    }

    /// Checks that the cursor is writable after a failed settle, caused for example by a full disk or a missing
    /// privilege. Otherwise every new lease term would send the same events again.
    async fn require_writable(
        &self,
        settler: &Session,
        barrier: &str,
        epoch: i64,
        sequence_value: i64,
    ) -> Result<(), SourceError> {
        let (stream, shard) = (&*self.options.stream, self.options.shard);
        with_timeout(
            self.options.ttl,
            "verify that delivery progress can be recorded",
            settler.query_opt(barrier, &[&stream, &shard, &epoch, &sequence_value]),
        )
        .await?
        .ok_or_else(SourceError::lease_lost)?;
        self.settle_failed.store(false, Relaxed);
        Ok(())
    }

    /// The error to store in the lease row. A delivery error takes precedence over a retention error.
    fn lease_error(&self, session: &Session) -> Option<String> {
        let last_error = self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone();
        last_error.or_else(|| self.meter.retention_trouble()).map(|text| session.escape_for_storage(&text).into_owned())
    }

    async fn renew_lease(&self, window: Option<Duration>) -> Result<(Duration, i64), SourceError> {
        let (term, o) = (self.current_term()?, &self.options);
        let (ttl, asked) = (o.ttl.as_secs_f64(), Instant::now());
        let last_error = self.lease_error(&term.lease.settler);
        let (stream, window, statements) = (&*o.stream, window.map(|w| w.as_secs_f64()), &term.lease.statements);
        let values: [&(dyn ToSql + Sync); 6] = [&stream, &o.shard, &term.lease.epoch, &ttl, &last_error, &window];
        let (statement, values) = match (window, &statements.renew_with_window) {
            (Some(_), Some(statement)) => (statement, &values[..]),
            _ => (&statements.renew, &values[..5]),
        };
        let renewed =
            with_timeout(o.ttl, "renew the lease", term.lease.settler.client.query_opt(statement, values)).await;
        let row = renewed.map_err(|mut error| {
            if term.lease.settler.is_closed() {
                error.kind = SourceErrorKind::Disconnected;
            }
            error
        })?;
        let row = row.ok_or_else(SourceError::lease_lost)?;
        self.meter.clock_was(asked, row.get(0));
        Ok((o.ttl, row.get(1)))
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
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) =
            what.map(|text| LeaseError::Delivery.encode(text));
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.meter.clone()
    }

    fn crashes(&self) -> Crashes {
        self.current_term().map(|term| term.crashes).unwrap_or_default()
    }

    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let (term, o) = (self.current_term()?, &self.options);
        let (event, last_error) = (event.map(crashes::format_id), self.lease_error(&term.lease.settler));
        let (stream, settler) = (&*o.stream, &term.lease.settler);
        let values: [&(dyn ToSql + Sync); 5] = [&stream, &o.shard, &term.lease.epoch, &event, &last_error];
        let update = settler.execute(&self.lease_sql.suspect, &values);
        if with_timeout(o.ttl, "record the in-flight event", update).await? == 0 {
            return Err(SourceError::lease_lost());
        }
        if event.is_none() {
            term.page_max.store(usize::MAX, Relaxed);
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), SourceError> {
        let (term, Some(epoch)) = (self.end_term(), self.replace_epoch(None)) else { return Ok(()) };
        if let Some(term) = term {
            let released = self.release_lease(&term.lease.settler, epoch).await;
            if released.is_ok() || !term.lease.settler.is_closed() {
                return released;
            }
        }
        // The term ended with its connection, but this relay may still hold the lease.
        self.release_lease(&self.settler().await?.0, epoch).await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let term = self.current_term()?;
        let (o, settler) = (&self.options, term.lease.settler.backend_pid);
        let loader = Box::pin(self.resources.connections.loader_session(settler, o, term.lease.epoch)).await?;
        let session = loader.as_ref().unwrap_or(&term.state_session);
        held::load(session, &self.held_sql, self.shard_key(), o.dead == DeadPolicy::Block, known).await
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
        self.settle_failed.fetch_or(recorded.as_ref().is_err_and(|e| e.kind != SourceErrorKind::LeaseLost), Relaxed);
        recorded
    }
}
