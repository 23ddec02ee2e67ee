//! The engine's [`Log`] for DynamoDB. This file acquires the lease, and `term` does the work while the lease is held.

mod held;
mod term;

use super::client::Connector;
use super::state::lease::Stored;
use super::state::store::Store;
use super::state::write::{Update, number, short_text, text};
use super::stream::checkpoint::Checkpoint;
use super::stream::reader::Mark;
use super::stream::shards;
use super::{lock, now};
use crate::acts::Moment;
use crate::error::sink_not_configured;
use crate::{SourceConfig, Told};
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError, SourceMeter,
};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use term::Term;
use tokio::time::Instant;

/// The pause before the next attempt, after losing a race for the lease or while the stream is halted.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The settings that stay the same for all lease terms.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) connector: Arc<Connector>,
    pub(super) config: Arc<SourceConfig>,
    pub(super) event_bytes_max: usize,
}

impl Settings {
    pub(super) async fn store(&self) -> Result<Store, SourceError> {
        Ok(Store::new(self.connector.connect().await?, &self.config.stream))
    }
}

pub(crate) struct DynamodbLog {
    settings: Settings,
    window: ClaimLimit,
    holder: String,
    may_hold_lease: AtomicBool,
    meter: Arc<SourceMeter>,
    /// The epoch and renewal count of another relay's lease, and when this relay first saw them.
    watched: Mutex<Option<((i64, i64), Instant)>>,
    term: Mutex<Option<Arc<Term>>>,
    /// The relay's current error, which the next renewal stores.
    error: Mutex<Option<String>>,
}

impl DynamodbLog {
    pub(super) fn new(settings: Settings, window: ClaimLimit) -> DynamodbLog {
        let holder = uuid::Uuid::now_v7().to_string();
        let (may_hold_lease, meter, watched, term, error) = Default::default();
        DynamodbLog { settings, window, holder, may_hold_lease, meter, watched, term, error }
    }

    fn term(&self) -> Result<Arc<Term>, SourceError> {
        lock(&self.term).clone().ok_or_else(SourceError::lease_lost)
    }

    fn with_error(&self, update: Update) -> Update {
        update.set("error", lock(&self.error).as_deref().map(short_text))
    }

    /// Reads the stream's lease, and creates it for a new stream. `None` if another relay just created it.
    async fn find_or_register(&self, store: &Store) -> Result<Option<Stored>, SourceError> {
        if let Some(stored) = store.lease().await? {
            return Ok(Some(stored));
        }
        let arn = store.aws.stream_arn().await?;
        let listing = shards::list(&store.aws, &arn).await.map_err(|error| error.for_stream(&store.stream))?;
        let mut start = Checkpoint::start(arn, &listing);
        // Items have their time in milliseconds.
        start.skip_before = self.settings.config.begin.map(|age| Moment::Ago(age).micros(now()) / 1_000 * 1_000);
        store.register(&start).await
    }

    /// How much longer another relay may hold the lease. The owner counts from before its request, and this relay from
    /// after it saw the result, so only the rates of their clocks matter.
    ///
    /// A relay with a sink does not wait for one without, which would print events that are meant for that sink.
    fn must_wait(&self, stored: &Stored) -> Option<Duration> {
        let evicts = !stored.has_sink && self.settings.config.told == Told::Place;
        stored.holder.as_ref().filter(|holder| **holder != self.holder && !evicts)?;
        let (mut watched, seen) = (lock(&self.watched), (stored.epoch, stored.renewals));
        watched.take_if(|(before, _)| *before != seen);
        let (_, since) = watched.get_or_insert((seen, Instant::now()));
        stored.duration.checked_sub(since.elapsed())
    }

    async fn try_acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let (config, store) = (&self.settings.config, self.settings.store().await?);
        let Some(stored) = self.find_or_register(&store).await? else { return Ok(Err(RETRY_PAUSE)) };
        if stored.has_sink && config.told == Told::Nothing {
            return Err(sink_not_configured(&config.stream));
        }
        if let Some(remaining) = self.must_wait(&stored) {
            return Ok(Err(remaining));
        }
        // A standby can get here before it has noticed that the stream halted.
        if config.halts && stored.dead > 0 {
            return Ok(Err(RETRY_PAUSE));
        }
        shards::peek(&store.aws, &stored.checkpoint, 1).await.map_err(|error| error.for_stream(&config.stream))?;
        self.may_hold_lease.store(true, Relaxed);
        let Some(taken) = store.take_lease(&stored, config, &self.holder).await? else { return Ok(Err(RETRY_PAUSE)) };
        self.meter.clock_was(Instant::now(), now());
        *lock(&self.term) = Some(Arc::new(Term::start(self, store, &taken)));
        Ok(Ok(config.lease))
    }
}

impl Log for DynamodbLog {
    type Mark = Mark;

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        *lock(&self.term) = None;
        let started = Instant::now();
        let acquired = Box::pin(self.try_acquire()).await?;
        // The engine counts the lease from the start of this call. Checking many shards is slow, so renew then.
        let elapsed = started.elapsed();
        match acquired {
            Ok(lease) if elapsed > lease / 3 => Ok(Ok(elapsed + self.renew().await?.0)),
            acquired => Ok(acquired),
        }
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        let lease = self.term()?.lease.clone();
        let update = self.with_error(lease.fenced().add("renewals", 1).set("renewed_at", number(now())));
        let operation = lease.write(update).await?;
        self.meter.clock_was(Instant::now(), now());
        Ok((self.settings.config.lease, operation))
    }

    async fn is_paused(&self) -> Result<bool, SourceError> {
        let lease = self.term()?.lease.clone();
        Ok(Box::pin(lease.verify()).await?.paused_by.is_some())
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
        term.lease.write(self.with_error(term.suspect(event))).await.map(drop)
    }

    async fn release(&self) -> Result<(), SourceError> {
        *lock(&self.term) = None;
        // The lease outlives a term that ended in an error. Left to expire, it would count as a crash.
        if self.may_hold_lease.load(Relaxed) {
            let store = self.settings.store().await?;
            let free = Update::new(store.lease_key()).require("holder", text(&self.holder)).set("holder", None);
            store.update(self.with_error(free)).await?;
            self.may_hold_lease.store(false, Relaxed);
        }
        Ok(())
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let term = self.term()?;
        let mut held = term.held.lock().await;
        Box::pin(held.refresh()).await?;
        Ok(held.index.summary(self.settings.config.policy, known, now()))
    }

    async fn read(&self, limit: ClaimLimit) -> Result<LogPage<Mark>, SourceError> {
        let (term, events_max) = (self.term()?, limit.events_max.min(self.window.events_max));
        let page = term.reader.lock().await.next(ClaimLimit { events_max, ..self.window }).await;
        page.map_err(|error| error.for_stream(&self.settings.config.stream))
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let term = self.term()?;
        let mut held = term.held.lock().await;
        Box::pin(held.page(query, self.settings.event_bytes_max)).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        self.term()?.record(changes).await
    }
}
