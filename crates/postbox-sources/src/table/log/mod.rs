//! The engine's [`Log`] for a table. This file acquires the lease, and `term` does the work while the lease is held.

mod polled;
mod term;

use super::definition::{Table, TableKind};
use super::mapping::Mapping;
use super::read::{Mark, marking, positions};
use super::rows::{Detail, Fetcher};
use super::state::lease::{self, Candidate, Lease, Remembered, Stored};
use super::state::schema;
use crate::SourceConfig;
use crate::sql::{Connection, Purpose};
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError, SourceMeter,
};
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use term::Term;
use tokio::time::Instant;

/// The pause before the next attempt, after losing a race for the lease or while the stream is halted.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The settings that stay the same for all lease terms.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) table: Arc<Table>,
    pub(super) config: Arc<SourceConfig>,
    pub(super) event_bytes_max: i64,
}

pub(crate) struct TableLog {
    settings: Settings,
    window: ClaimLimit,
    holder: String,
    may_hold_lease: AtomicBool,
    /// Whether the connection for the lease holds this relay's advisory lock.
    early_takeover: AtomicBool,
    /// Whether the last write of results has failed. One of its rows may be the cause.
    has_failed_write: AtomicBool,
    remembered: Remembered,
    meter: Arc<SourceMeter>,
    /// What a standby keeps between its attempts.
    standby: Mutex<Option<(Connection, Arc<Mapping>)>>,
    term: Mutex<Option<Arc<Term>>>,
    /// The relay's current error, which the next renewal stores.
    error: Mutex<Option<String>>,
}

impl TableLog {
    pub(super) fn new(settings: Settings, window: ClaimLimit) -> TableLog {
        TableLog {
            settings,
            window,
            holder: uuid::Uuid::now_v7().to_string(),
            may_hold_lease: AtomicBool::new(false),
            early_takeover: AtomicBool::new(false),
            has_failed_write: AtomicBool::new(false),
            remembered: Remembered::default(),
            meter: Arc::default(),
            standby: Mutex::default(),
            term: Mutex::default(),
            error: Mutex::default(),
        }
    }

    fn term(&self) -> Result<Arc<Term>, SourceError> {
        lock(&self.term).clone().ok_or_else(SourceError::lease_lost)
    }

    fn candidate<'a>(&'a self, connection: &'a Connection, mapping: &'a Mapping) -> Candidate<'a> {
        Candidate {
            connection,
            mapping,
            config: &self.settings.config,
            holder: &self.holder,
            remembered: &self.remembered,
        }
    }

    /// Reads the stream's lease row, and creates it for a new stream.
    async fn find_or_register(&self, candidate: &Candidate<'_>) -> Result<Option<Stored>, SourceError> {
        if let Some(stored) = reported(candidate, candidate.find().await).await? {
            return Ok(Some(stored));
        }
        let start = match self.settings.config.begin.filter(|_| self.settings.table.kind == TableKind::EventStore) {
            Some(age) => positions::start_position(candidate.connection, candidate.mapping, age).await?,
            None => None,
        };
        candidate.register(start).await?;
        candidate.find().await
    }

    /// Fails unless the relay can read the table and record its results. Nothing has been sent at this point.
    async fn verify(
        &self,
        connection: &Connection,
        mapping: &Arc<Mapping>,
        stored: &Stored,
    ) -> Result<(), SourceError> {
        stored.verify(mapping)?;
        if let Some((problem, hint)) = mapping.unused_id_warning() {
            tracing::warn!(stream = %stored.stream, "{problem}; hint: {hint}");
        }
        Fetcher::new(mapping.clone(), Detail::Full, 0).check(connection).await?;
        marking::rehearse(connection, mapping, &[]).await.map(drop)
    }

    async fn try_acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let Settings { table, config, .. } = &self.settings;
        // Until the new connection has the advisory lock, the old one keeps this relay from looking as if it had crashed.
        let previous = lock(&self.term).take().map(|term| term.writing.clone());
        let kept = lock(&self.standby).take();
        let (connection, mapping) = match kept {
            Some(kept) => kept,
            None => {
                let connection = table.connect(Purpose::Relay).await?;
                let mapping = schema::open(&connection, table).await?;
                self.early_takeover.store(lease::announce(&connection, table, &self.holder).await?, Relaxed);
                (connection, mapping)
            }
        };
        drop(previous);
        let candidate = self.candidate(&connection, &mapping);
        if self.allows_early_takeover() {
            candidate.shorten().await?;
        }
        let stand_by = |kept, wait| {
            *lock(&self.standby) = Some(kept);
            Ok(Err(wait))
        };
        let Some(stored) = self.find_or_register(&candidate).await? else {
            return stand_by((connection, mapping), RETRY_PAUSE);
        };
        if let Some(remaining) = candidate.must_wait(&stored) {
            self.may_hold_lease.store(false, Relaxed);
            return stand_by((connection, mapping), remaining);
        }
        // A standby can get here before it has noticed that the stream halted.
        if config.halts && has_dead_event(&connection, table, &config.stream).await? {
            return stand_by((connection, mapping), RETRY_PAUSE);
        }
        // Read after the lease row. A rebase then either shows in the mapping's ids, or makes taking the lease fail.
        let mapping = schema::open(&connection, table).await?;
        reported(&self.candidate(&connection, &mapping), self.verify(&connection, &mapping, &stored).await).await?;
        let reading = table.connect(Purpose::Relay).await?;
        self.may_hold_lease.store(true, Relaxed);
        let Some((lease, stored)) = self.candidate(&connection, &mapping).take(&stored).await? else {
            return stand_by((connection, mapping), RETRY_PAUSE);
        };
        let (writing, lease) = (Arc::new(connection), Arc::new(lease));
        let starting = Term::start(self, (writing.clone(), Arc::new(reading)), mapping.clone(), lease.clone(), &stored);
        let started = tokio::select! {
            biased; // a term that has started needs no renewal yet
            started = Box::pin(starting) => started,
            Err(error) = self.keep_renewing(&lease, &writing) => Err(error),
        };
        if let Err(error) = &started {
            // The relay may exit now. Left to expire, the lease would count as a crash.
            let _ = lease::release(&writing, table, &self.holder, &mapping.stored(&error.message)).await;
        }
        *lock(&self.term) = Some(Arc::new(started?));
        Ok(Ok(config.lease))
    }

    /// Keeps the lease while a term starts. Creating a replication slot can take any time.
    async fn keep_renewing(&self, lease: &Lease, connection: &Connection) -> Result<Infallible, SourceError> {
        loop {
            tokio::time::sleep(self.settings.config.lease / 3).await;
            lease.renew(connection, "NULL", None).await?;
        }
    }

    async fn renew_lease(&self, window: Option<Duration>) -> Result<(Duration, i64), SourceError> {
        let (term, asked) = (self.term()?, Instant::now());
        let (operation, now) = term.guard(term.lease.renew(&term.writing, &self.error_sql(&term), window).await)?;
        term.require_running()?; // after the renewal, which tells if another relay has taken the slot
        self.meter.clock_was(asked, now);
        Ok((self.settings.config.lease, operation))
    }

    /// The current error, as SQL.
    fn error_sql(&self, term: &Term) -> String {
        term.mapping.stored_optional(lock(&self.error).as_deref())
    }
}

impl Log for TableLog {
    type Mark = Mark;

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let started = Instant::now();
        let acquired = Box::pin(self.try_acquire()).await?;
        // The engine counts the lease from the start of this call. The checks before the lease was taken can be slow on
        // a large table, so start again from a renewal instead of reporting a lease that has already run out.
        let elapsed = started.elapsed();
        if acquired.is_ok() && elapsed > self.settings.config.lease / 3 {
            return Ok(Ok(elapsed + self.renew().await?.0));
        }
        Ok(acquired)
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(None).await
    }

    fn allows_early_takeover(&self) -> bool {
        self.early_takeover.load(Relaxed)
    }

    async fn renew_with_window(&self, window: Duration) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(self.allows_early_takeover().then_some(window)).await
    }

    async fn is_paused(&self) -> Result<bool, SourceError> {
        let term = self.term()?;
        term.guard(lease::is_paused(&term.writing, &self.settings.table, &self.settings.config.stream).await)
    }

    fn trouble(&self, error: Option<&str>) {
        *lock(&self.error) = error.map(Into::into);
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.meter.clone()
    }

    fn crashes(&self) -> Crashes {
        self.term().map(|term| term.crashes).unwrap_or_default()
    }

    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let term = self.term()?;
        term.guard(term.suspect(event, &self.error_sql(&term)).await)
    }

    async fn release(&self) -> Result<(), SourceError> {
        let (term, table) = (lock(&self.term).take(), &self.settings.table);
        if !self.may_hold_lease.load(Relaxed) {
            return Ok(());
        }
        // The lease outlives a term that ended in an error. Left to expire, it would count as a crash.
        match term.filter(|term| !term.writing.is_closed()) {
            Some(term) => lease::release(&term.writing, table, &self.holder, &self.error_sql(&term)).await?,
            None => lease::release(&table.connect(Purpose::Relay).await?, table, &self.holder, "error").await?,
        }
        self.may_hold_lease.store(false, Relaxed);
        Ok(())
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let term = self.term()?;
        term.guard(term.held_rows().load(self.settings.config.policy, known).await)
    }

    async fn read(&self, limit: ClaimLimit) -> Result<LogPage<Mark>, SourceError> {
        let term = self.term()?;
        term.guard(term.read(limit.events_max.min(self.window.events_max)).await)
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let term = self.term()?;
        term.guard(Box::pin(term.held(query)).await)
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let term = self.term()?;
        let recorded = Box::pin(term.record(changes)).await;
        self.has_failed_write.store(recorded.is_err(), Relaxed);
        term.guard(recorded)
    }
}

/// Stores an error with the stream, so that `postbox status` shows it.
async fn reported<T>(candidate: &Candidate<'_>, result: Result<T, SourceError>) -> Result<T, SourceError> {
    if let Err(error) = &result {
        lease::store_error(candidate, error).await;
    }
    result
}

/// Whether the stream has a dead event, which halts it under that policy.
pub(super) async fn has_dead_event(connection: &Connection, table: &Table, stream: &str) -> Result<bool, SourceError> {
    let (held, stream) = (table.side_table("held"), table.dialect().literal(stream));
    let sql = format!("SELECT 1 FROM {held} WHERE state = 'dead' AND replay = 0 AND stream = {stream} LIMIT 1");
    Ok(!connection.query("check for dead events", sql).await?.is_empty())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
