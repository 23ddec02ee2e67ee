//! One shard of one stream on PostgreSQL, as the engine's `Log`. It has two connections of its own, the reader's and the settler's
//! (lease and cursor), and shares the hub's. Settling never waits behind reading.
//! All state of a tenure is in `Tenure`, read anew from the database when the lease is taken, and dropped with it.

use crate::crashes;
use crate::postgres::connect::{Role, Session, connect};
use crate::postgres::error::{STATEMENT_TIMEOUT, refused, unavailable, within};
use crate::postgres::hub::Hub;
use crate::postgres::identity::{Identity, examine};
use crate::postgres::reader::{Pages, Reader, Tenant};
use crate::postgres::row::SnapshotText;
use crate::postgres::sql::{HeldSql, ReadSql, SettleSql};
use crate::postgres::together::{Coming, Kin};
use crate::postgres::wake::Wake;
use crate::postgres::{PostgresOptions, clock, held, layout, lease, migrate, orphans, record, retention};
use crate::size_limit::UNLIMITED;
use postbox_engine::{
    Changes, ClaimLimit, Crashes, DeadPolicy, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError,
    SourceErrorKind, SourceMeter,
};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Row, Statement};

/// A position in the log: all that `since` sees is passed, and of the window up to `until` all with an id up to `last_id`.
#[derive(Clone, Debug)]
pub struct Mark {
    pub(crate) since: Arc<str>,
    pub(crate) until: Option<Arc<str>>,
    pub(crate) last_id: i64,
    /// The id sequence as a statement before the settle read it: see `ids`.
    pub(crate) drawn: i64,
}

/// A snapshot that sees no transaction at all: everything is to be published.
pub(crate) const NOTHING: &str = "3:3:";

/// The log of one stream's shard.
pub struct PostgresLog {
    options: Arc<PostgresOptions>,
    hub: Arc<Hub>,
    sql: Box<SettleSql>,
    held_sql: Box<HeldSql>,
    event_bytes_max: i64,
    tenure: Mutex<Option<Arc<Tenure>>>,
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
pub(crate) struct Tenure {
    pub(crate) epoch: i64,
    crashes: Crashes,
    /// Of the log, in events: the cursor passes whole pages.
    page_max: Arc<AtomicUsize>,
    pub(crate) identity: Identity,
    /// Greatest id ever passed.
    pub(crate) max_id: AtomicI64,
    pub(crate) settler: Arc<Session>,
    pub(crate) statements: Statements,
    keeper: Arc<Session>,
    pages: tokio::sync::Mutex<Pages>,
    tasks: Vec<JoinHandle<()>>,
}

impl Tenure {
    fn stop(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for Tenure {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Prepared on the settling connection.
pub(crate) struct Statements {
    pub(crate) record: Statement,
    pub(crate) record_held: Statement,
    pub(crate) renew: Statement,
}

impl PostgresLog {
    /// Connects to nothing yet.
    pub fn new(options: PostgresOptions) -> PostgresLog {
        let hub = Hub::new(&options);
        PostgresLog::of(hub, options)
    }

    /// Beside others of the same process.
    pub(crate) fn of(hub: Arc<Hub>, options: PostgresOptions) -> PostgresLog {
        PostgresLog {
            sql: Box::new(SettleSql::new(&options.schema)),
            held_sql: Box::new(HeldSql::new(&options.schema, UNLIMITED)),
            event_bytes_max: UNLIMITED,
            options: Arc::new(options),
            hub,
            tenure: Mutex::default(),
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

    fn current(&self) -> Result<Arc<Tenure>, SourceError> {
        let tenure = self.tenure.lock().unwrap_or_else(PoisonError::into_inner).clone();
        tenure.ok_or_else(SourceError::lease_lost)
    }

    /// Ends the tenure, if there is one: its tasks stop, and so does who still waits for a page of it.
    fn end(&self) -> Option<Arc<Tenure>> {
        let tenure = self.tenure.lock().unwrap_or_else(PoisonError::into_inner).take()?;
        tenure.stop();
        Some(tenure)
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
        let identity = examine(&session, &self.options.schema).await?;
        let o = &self.options;
        let shards = lease::enrol(&session, &self.sql, o, o.shards, identity).await?;
        if shards != o.shards || o.shard >= shards {
            return Err(refused(lease::other_shards(&o.stream, shards, o.shards.unsigned_abs())));
        }
        Ok((session, identity))
    }

    async fn try_acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        self.end();
        let coming = self.hub.meeting(&self.options.stream).coming();
        let (settler, identity) = self.settler().await?;
        let mine = *self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        match lease::acquire(&settler, &self.sql, &self.options, &self.hub.owner, mine).await? {
            Err(remaining) => {
                self.took(None);
                *self.standby.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new((settler, identity)));
                Ok(Err(remaining))
            }
            Ok((epoch, crashes)) => {
                self.took(Some(epoch));
                let settler = Arc::new(settler);
                match Box::pin(self.begin(settler.clone(), identity, epoch, crashes, coming)).await {
                    Ok(tenure) => {
                        *self.tenure.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(tenure));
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
        let trouble = self.told(settler);
        within(
            self.options.ttl,
            "give the lease back",
            settler.execute(&self.sql.release, &[&stream, &shard, &epoch, &trouble]),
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
        coming: Coming,
    ) -> Result<Tenure, SourceError> {
        let o = &self.options;
        let layout = layout::pin(&settler, &o.schema).await?;
        if layout.generation != identity.generation {
            return Err(unavailable("PostgreSQL: the outbox was rebased while this relay stood by"));
        }
        let statements = self.prepare(&settler).await?;
        clock::learn(&settler, &self.meter).await?;
        let (mark, max_id) = match self.stored(&settler).await? {
            Some(position) => position,
            None => (self.first(&settler, identity, epoch).await?, 0),
        };
        let reads = ReadSql::new(o, &layout, self.event_bytes_max);
        if self.mute.load(Relaxed) {
            self.writes_again(&settler, &reads.barrier, epoch, mark.drawn).await?;
        }
        let page_max = Arc::new(AtomicUsize::new(crashes.hand_max()));
        let (owner, page_max_too) = (self.hub.owner.clone(), page_max.clone());
        let tenant =
            Tenant { options: o.clone(), owner, epoch, settler: settler.backend, reads, page_max: page_max_too };
        let keeper = self.hub.beside(Role::Keeper, settler.backend, o, epoch);
        let (wire, keeper) = tokio::try_join!(tenant.open(), keeper)?;
        let wake: Arc<Wake> = self.hub.wake();
        let kin = Kin { keeper: keeper.clone(), generation: identity.generation, shards: o.shards };
        let meter = self.meter.clone();
        let (reader, pages) = Reader::new(tenant, wire, settler.clone(), wake, meter, (kin, coming), mark).await?;
        let (hub, options, backend) = (self.hub.clone(), o.clone(), settler.backend);
        let connected = async move || hub.beside(Role::Retention, backend, &options, epoch).await;
        let tasks = vec![
            tokio::spawn(reader.run()),
            tokio::spawn(orphans::run(keeper.clone(), o.clone(), layout)),
            tokio::spawn(retention::keep(o.clone(), identity.generation, self.meter.clone(), connected)),
        ];
        let max_id = AtomicI64::new(max_id);
        Ok(Tenure {
            epoch,
            crashes,
            page_max,
            identity,
            max_id,
            settler,
            statements,
            keeper,
            pages: tokio::sync::Mutex::new(pages),
            tasks,
        })
    }

    /// Whether anything can be recorded, after it could not: a full disk, a missing right. Without this, the same events would
    /// go out again with each tenure.
    async fn writes_again(&self, settler: &Session, barrier: &str, epoch: i64, drawn: i64) -> Result<(), SourceError> {
        let (stream, shard) = (&*self.options.stream, self.options.shard);
        within(self.options.ttl, "record anything", settler.query_opt(barrier, &[&stream, &shard, &epoch, &drawn]))
            .await?
            .ok_or_else(SourceError::lease_lost)?;
        self.mute.store(false, Relaxed);
        Ok(())
    }

    async fn prepare(&self, settler: &Session) -> Result<Statements, SourceError> {
        let all = async {
            tokio::try_join!(
                settler.prepare(&self.sql.record),
                settler.prepare(&self.sql.record_held),
                settler.prepare(&self.sql.renew)
            )
        };
        let (record, record_held, renew) = within(self.options.ttl, "prepare to settle", all).await?;
        Ok(Statements { record, record_held, renew })
    }

    /// The stream's newest cursor row.
    async fn stored(&self, settler: &Session) -> Result<Option<(Mark, i64)>, SourceError> {
        let sql = format!(
            "SELECT since::text, until::text, last_id, id_floor, max_id FROM {}.cursor WHERE stream = $1 AND shard = $2 ORDER BY seq DESC LIMIT 1",
            crate::postgres::sql::quoted(&self.options.schema)
        );
        let row = within(
            STATEMENT_TIMEOUT,
            "read the cursor",
            settler.query_opt(&sql, &[&&*self.options.stream, &self.options.shard]),
        )
        .await?;
        let text = |r: &Row, n| r.get::<_, Option<&str>>(n).map(Arc::from);
        Ok(row.map(|r| {
            let since = text(&r, 0).expect("since is not null");
            (Mark { since, until: text(&r, 1), last_id: r.get(2), drawn: r.get(3) }, r.get(4))
        }))
    }

    /// The first cursor row of a stream: nothing is passed. The sequence is read before, as its floor.
    async fn first(&self, settler: &Session, identity: Identity, epoch: i64) -> Result<Mark, SourceError> {
        let o = &self.options;
        let drawn: i64 = within(o.ttl, "read the id sequence", settler.query_one(&self.sql.drawn, &[])).await?.get(0);
        let (stream, relay, none, zero, no_events) = (&*o.stream, &*o.relay, None::<SnapshotText<'_>>, 0i64, 0i32);
        let since = SnapshotText(NOTHING);
        within(
            o.ttl,
            "begin the stream",
            settler.query_opt(
                &self.sql.record,
                &[
                    &stream,
                    &o.shard,
                    &epoch,
                    &since,
                    &none,
                    &zero,
                    &zero,
                    &drawn,
                    &no_events,
                    &relay,
                    &identity.system_id,
                    &identity.database,
                    &identity.generation,
                    &None::<i64>,
                ],
            ),
        )
        .await?
        .ok_or_else(SourceError::lease_lost)?;
        Ok(Mark { since: NOTHING.into(), until: None, last_id: 0, drawn })
    }

    /// What the stream's trouble is, for the lease's row.
    fn told(&self, session: &Session) -> Option<String> {
        let trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone();
        trouble.or_else(|| self.meter.retention_trouble()).map(|text| session.storable(&text).into_owned())
    }

    async fn prolong(&self) -> Result<(Duration, i64), SourceError> {
        let (tenure, o) = (self.current()?, &self.options);
        let (ttl, asked) = (o.ttl.as_secs_f64(), Instant::now());
        let trouble = self.told(&tenure.settler);
        let renewed = within(
            o.ttl,
            "renew the lease",
            tenure.settler.query_opt(&tenure.statements.renew, &[&&*o.stream, &o.shard, &tenure.epoch, &ttl, &trouble]),
        )
        .await;
        let row = renewed.map_err(|mut error| {
            if tenure.settler.is_closed() {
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
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = what.map(Into::into);
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.meter.clone()
    }

    fn crashes(&self) -> Crashes {
        self.current().map(|tenure| tenure.crashes).unwrap_or_default()
    }

    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let (tenure, o) = (self.current()?, &self.options);
        let (event, trouble) = (event.map(crashes::name), self.told(&tenure.settler));
        let (stream, settler) = (&*o.stream, &tenure.settler);
        let values: [&(dyn ToSql + Sync); 5] = [&stream, &o.shard, &tenure.epoch, &event, &trouble];
        let told = settler.execute(&self.sql.suspect, &values);
        if within(o.ttl, "write down what is in hand", told).await? == 0 {
            return Err(SourceError::lease_lost());
        }
        if event.is_none() {
            tenure.page_max.store(usize::MAX, Relaxed);
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), SourceError> {
        let (tenure, Some(epoch)) = (self.end(), self.took(None)) else { return Ok(()) };
        if let Some(tenure) = tenure {
            let given = self.give_back(&tenure.settler, epoch).await;
            if given.is_ok() || !tenure.settler.is_closed() {
                return given;
            }
        }
        // The tenure ended with its connection, and the lease may still be ours.
        self.give_back(&self.settler().await?.0, epoch).await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let tenure = self.current()?;
        let (o, settler) = (&self.options, tenure.settler.backend);
        let loader = Box::pin(self.hub.patient(settler, o, tenure.epoch)).await?;
        let session = loader.as_ref().unwrap_or(&tenure.keeper);
        held::load(session, &self.held_sql, self.at(), o.dead == DeadPolicy::Block, known).await
    }

    async fn read(&self, _: ClaimLimit) -> Result<LogPage<Mark>, SourceError> {
        let tenure = self.current()?;
        let page = tenure.pages.lock().await.recv().await;
        if let Some(Err(SourceError { kind: SourceErrorKind::Refused, message, .. })) = &page {
            self.trouble(Some(message));
            let _ = self.prolong().await; // stores the message for `postbox status`, if the database allows
        }
        page.unwrap_or_else(|| Err(unavailable("PostgreSQL: reading has ended with an error before")))
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let tenure = self.current()?;
        held::fetch(&tenure.keeper, &self.held_sql, self.at(), query).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let tenure = self.current()?;
        let recorded = record::record(&tenure, &self.options, changes).await;
        self.mute.fetch_or(recorded.as_ref().is_err_and(|e| e.kind != SourceErrorKind::LeaseLost), Relaxed);
        recorded
    }
}
