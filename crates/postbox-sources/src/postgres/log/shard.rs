//! One shard of one stream on PostgreSQL, as the engine's `Log`. It has two connections of its own, the reader's and the settler's
//! (lease and cursor), and shares the hub's. Settling never waits behind reading.
//! All state of a tenure is in `ActiveTerm`, read anew from the database when the lease is taken, and dropped with it.

use super::read_sql::ReadSql;
use super::reader::{Reader, ReaderContext};
use super::resources::SharedResources;
use super::shared_reader::{Pages, PendingJoin, SharingKey};
use crate::crashes::{self, LeaseError};
use crate::postgres::connection::clock;
use crate::postgres::connection::error::{refused, unavailable, with_timeout};
use crate::postgres::connection::listener::Subscription;
use crate::postgres::connection::session::{Role, Session, connect};
use crate::postgres::options::PostgresOptions;
use crate::postgres::retention;
use crate::postgres::schema::{layout, migrate};
use crate::postgres::state::cursor::{self, Mark};
use crate::postgres::state::held::{self, HeldSql};
use crate::postgres::state::identity::{Identity, verify_identity};
use crate::postgres::state::lease::{self, LeaseSql};
use crate::postgres::state::orphans;
use crate::postgres::state::settle::{self, LeaseTerm, SettleSql};
use crate::size_limit::UNLIMITED;
use postbox_engine::{
    Changes, ClaimLimit, Crashes, DeadPolicy, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError,
    SourceErrorKind, SourceMeter,
};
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
    event_bytes_max: i64,
    term: Mutex<Option<Arc<ActiveTerm>>>,
    /// Of the lease that we took last, unless it was given back or is known to be another's.
    taken: Mutex<Option<i64>>,
    /// The settling connection while no lease is ours.
    standby: Mutex<Option<Box<(Session, Identity)>>>,
    /// See `Source::trouble`.
    trouble: Mutex<Option<String>>,
    /// The last settle failed: what the next tenure sends, it could not record either.
    mute: AtomicBool,
    meter: Arc<SourceMeter>,
}

/// What is ours from taking the lease until it is lost or given back.
struct ActiveTerm {
    lease: LeaseTerm,
    crashes: Crashes,
    /// Of the log, in events: the cursor passes whole pages.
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
    /// Connects to nothing yet.
    pub fn new(options: PostgresOptions) -> PostgresLog {
        let resources = SharedResources::new(&options);
        PostgresLog::of(resources, options)
    }

    /// Beside others of the same process.
    pub(crate) fn of(resources: Arc<SharedResources>, options: PostgresOptions) -> PostgresLog {
        PostgresLog {
            lease_sql: Box::new(LeaseSql::new(&options.schema)),
            held_sql: Box::new(HeldSql::new(&options.schema, UNLIMITED)),
            event_bytes_max: UNLIMITED,
            options: Arc::new(options),
            resources,
            term: Mutex::default(),
            taken: Mutex::default(),
            standby: Mutex::default(),
            trouble: Mutex::default(),
            mute: AtomicBool::new(false),
            meter: Arc::default(),
        }
    }

    /// See `size_limit`.
    pub(crate) fn limited(self, event_bytes_max: i64) -> PostgresLog {
        PostgresLog { held_sql: Box::new(HeldSql::new(&self.options.schema, event_bytes_max)), event_bytes_max, ..self }
    }

    fn current(&self) -> Result<Arc<ActiveTerm>, SourceError> {
        let term = self.term.lock().unwrap_or_else(PoisonError::into_inner).clone();
        term.ok_or_else(SourceError::lease_lost)
    }

    /// Ends the tenure, if there is one: its tasks stop, and so does who still waits for a page of it.
    fn end(&self) -> Option<Arc<ActiveTerm>> {
        let term = self.term.lock().unwrap_or_else(PoisonError::into_inner).take()?;
        term.stop();
        Some(term)
    }

    fn took(&self, epoch: Option<i64>) -> Option<i64> {
        std::mem::replace(&mut self.taken.lock().unwrap_or_else(PoisonError::into_inner), epoch)
    }

    fn at(&self) -> held::Shard<'_> {
        held::Shard { stream: &self.options.stream, shard: self.options.shard }
    }

    /// The settling connection, examined; kept from one attempt at the lease to the next.
    async fn settler(&self) -> Result<(Session, Identity), SourceError> {
        let kept = self.standby.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(kept) = kept.filter(|kept| !kept.0.is_closed()) {
            return Ok(*kept);
        }
        let session = connect(&self.options.url, Role::Settler, |_| ()).await?;
        migrate::require(&session, &self.options.schema).await?;
        let identity = verify_identity(&session, &self.options.schema).await?;
        let o = &self.options;
        let shards = lease::register_stream(&session, &self.lease_sql, o, o.shards, identity).await?;
        if shards != o.shards || o.shard >= shards {
            return Err(refused(lease::shard_count_mismatch(&o.stream, shards, o.shards.unsigned_abs())));
        }
        Ok((session, identity))
    }

    async fn try_acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        self.end();
        let pending_join = self.resources.coordinator(&self.options.stream).announce_join();
        let (settler, identity) = self.settler().await?;
        let mine = *self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        match lease::acquire(&settler, &self.lease_sql, &self.options, &self.resources.connections.owner, mine).await? {
            Err(remaining) => {
                self.took(None);
                *self.standby.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new((settler, identity)));
                Ok(Err(remaining))
            }
            Ok((epoch, crashes)) => {
                self.took(Some(epoch));
                let settler = Arc::new(settler);
                match Box::pin(self.begin(settler.clone(), identity, epoch, crashes, pending_join)).await {
                    Ok(term) => {
                        *self.term.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(term));
                        Ok(Ok(self.options.ttl))
                    }
                    Err(error) => {
                        let _ = self.give_back(&settler, epoch).await; // what could not begin keeps no other from it
                        Err(error)
                    }
                }
            }
        }
    }

    async fn give_back(&self, settler: &Session, epoch: i64) -> Result<(), SourceError> {
        let (stream, shard) = (&*self.options.stream, self.options.shard);
        let trouble = self.lease_error(settler);
        with_timeout(
            self.options.ttl,
            "give the lease back",
            settler.execute(&self.lease_sql.release, &[&stream, &shard, &epoch, &trouble]),
        )
        .await
        .map(|_| ())
    }

    /// Reads the cursor and starts the tasks of a tenure.
    async fn begin(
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
            return Err(unavailable("PostgreSQL: the outbox was rebased while this relay stood by"));
        }
        let settle_sql = SettleSql::new(&o.schema);
        let statements = settle::prepare(&settler, &settle_sql, &self.lease_sql, o.ttl).await?;
        clock::synchronize(&settler, &self.meter).await?;
        let (mark, max_id) = match cursor::load(&settler, o).await? {
            Some(position) => position,
            None => (settle::write_first_cursor(&settler, &settle_sql, o, identity, epoch).await?, 0),
        };
        let reads = ReadSql::new(o, &layout, self.event_bytes_max);
        if self.mute.load(Relaxed) {
            self.writes_again(&settler, &reads.barrier, epoch, mark.sequence_value).await?;
        }
        let page_max = Arc::new(AtomicUsize::new(crashes.hand_max()));
        let (owner, page_max_too) = (self.resources.connections.owner.clone(), page_max.clone());
        let context = ReaderContext {
            options: o.clone(),
            owner,
            epoch,
            settler: settler.backend_pid,
            reads,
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
        let connected = async move || connections.verified_session(Role::Retention, backend_pid, &options, epoch).await;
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

    /// Whether anything can be recorded, after it could not: a full disk, a missing right. Without this, the same events would
    /// go out again with each tenure.
    async fn writes_again(
        &self,
        settler: &Session,
        barrier: &str,
        epoch: i64,
        sequence_value: i64,
    ) -> Result<(), SourceError> {
        let (stream, shard) = (&*self.options.stream, self.options.shard);
        with_timeout(
            self.options.ttl,
            "record anything",
            settler.query_opt(barrier, &[&stream, &shard, &epoch, &sequence_value]),
        )
        .await?
        .ok_or_else(SourceError::lease_lost)?;
        self.mute.store(false, Relaxed);
        Ok(())
    }

    /// What the stream's trouble is, for the lease's row.
    fn lease_error(&self, session: &Session) -> Option<String> {
        let trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone();
        trouble.or_else(|| self.meter.retention_trouble()).map(|text| session.escape_for_storage(&text).into_owned())
    }

    async fn prolong(&self) -> Result<(Duration, i64), SourceError> {
        let (term, o) = (self.current()?, &self.options);
        let (ttl, asked) = (o.ttl.as_secs_f64(), Instant::now());
        let trouble = self.lease_error(&term.lease.settler);
        let renewed = with_timeout(
            o.ttl,
            "renew the lease",
            term.lease
                .settler
                .query_opt(&term.lease.statements.renew, &[&&*o.stream, &o.shard, &term.lease.epoch, &ttl, &trouble]),
        )
        .await;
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
        self.prolong().await
    }

    fn trouble(&self, what: Option<&str>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) =
            what.map(|text| LeaseError::Delivery.encode(text));
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.meter.clone()
    }

    fn crashes(&self) -> Crashes {
        self.current().map(|term| term.crashes).unwrap_or_default()
    }

    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let (term, o) = (self.current()?, &self.options);
        let (event, trouble) = (event.map(crashes::name), self.lease_error(&term.lease.settler));
        let (stream, settler) = (&*o.stream, &term.lease.settler);
        let values: [&(dyn ToSql + Sync); 5] = [&stream, &o.shard, &term.lease.epoch, &event, &trouble];
        let told = settler.execute(&self.lease_sql.suspect, &values);
        if with_timeout(o.ttl, "write down what is in hand", told).await? == 0 {
            return Err(SourceError::lease_lost());
        }
        if event.is_none() {
            term.page_max.store(usize::MAX, Relaxed);
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), SourceError> {
        let (term, Some(epoch)) = (self.end(), self.took(None)) else { return Ok(()) };
        if let Some(term) = term {
            let given = self.give_back(&term.lease.settler, epoch).await;
            if given.is_ok() || !term.lease.settler.is_closed() {
                return given;
            }
        }
        // The tenure ended with its connection, and the lease may still be ours.
        self.give_back(&self.settler().await?.0, epoch).await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let term = self.current()?;
        let (o, settler) = (&self.options, term.lease.settler.backend_pid);
        let loader = Box::pin(self.resources.connections.loader_session(settler, o, term.lease.epoch)).await?;
        let session = loader.as_ref().unwrap_or(&term.state_session);
        held::load(session, &self.held_sql, self.at(), o.dead == DeadPolicy::Block, known).await
    }

    async fn read(&self, _: ClaimLimit) -> Result<LogPage<Mark>, SourceError> {
        let term = self.current()?;
        let page = term.pages.lock().await.recv().await;
        if let Some(Err(SourceError { kind: SourceErrorKind::Refused, message, .. })) = &page {
            self.trouble(Some(message));
            let _ = self.prolong().await; // stores the message for `postbox status`, if the database allows
        }
        page.unwrap_or_else(|| Err(unavailable("PostgreSQL: reading has ended with an error before")))
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let term = self.current()?;
        held::fetch(&term.state_session, &self.held_sql, self.at(), query).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let term = self.current()?;
        let recorded = settle::record(&term.lease, &self.options, changes).await;
        self.mute.fetch_or(recorded.as_ref().is_err_and(|e| e.kind != SourceErrorKind::LeaseLost), Relaxed);
        recorded
    }
}
