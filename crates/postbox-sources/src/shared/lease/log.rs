//! The engine's [`Log`] for any [`Term`]. `acquire` takes the lease from the [`LeaseStore`] and starts a term. Later calls
//! go to that term or to its [`Lease`], until `release` or the next `acquire` ends it.
//!
//! The suspect is the event that is blamed if the relay crashes; see `shared::crashes`. The send window is a short
//! deadline on the lease, after which the holder has no send in flight and a standby may take over early.

use super::{Attempt, Holder, Lease, LeaseOf, LeaseStore, Term};
use crate::config::SourceConfig;
use crate::shared::crashes;
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, NO_SUSPECT, SourceError,
    SourceErrorKind, SourceMeter,
};
use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// One relay's log of one stream, across all its lease terms.
pub struct LeasedLog<T: Term> {
    store: T::Leases,
    holder: Arc<Holder>,
    /// The current term. Each call clones the `Arc`, so that the lock is never held across an `await`.
    running: Mutex<Option<Arc<Running<T>>>>,
    /// The relay's current error, which the next write to the lease stores.
    error: Mutex<Option<String>>,
}

/// A term that has started, and the lease that it runs under.
struct Running<T: Term> {
    term: T,
    lease: Arc<LeaseOf<T::Leases>>,
}

impl<T: Term> Running<T> {
    /// Turns any error into `Disconnected` if the lease's connection is gone, which tells the engine that renewing
    /// cannot help.
    fn guard<R>(&self, result: Result<R, SourceError>) -> Result<R, SourceError> {
        result.map_err(|mut error| {
            if self.lease.is_disconnected() {
                error.kind = SourceErrorKind::Disconnected;
            }
            error
        })
    }
}

impl<T: Term> LeasedLog<T> {
    pub fn new(store: T::Leases, config: Arc<SourceConfig>, event_bytes_max: usize, window: ClaimLimit) -> Self {
        let holder = Holder {
            id: uuid::Uuid::now_v7().to_string(),
            config,
            event_bytes_max,
            window,
            meter: Arc::default(),
            may_hold_lease: false.into(),
            has_failed_write: false.into(),
        };
        LeasedLog { store, holder: Arc::new(holder), running: Mutex::default(), error: Mutex::default() }
    }

    /// The current term. Without one, the error says that the lease is lost.
    fn running(&self) -> Result<Arc<Running<T>>, SourceError> {
        lock(&self.running).clone().ok_or_else(SourceError::lease_lost)
    }

    /// Ends the current term, and returns its lease.
    fn end_term(&self) -> Option<Arc<LeaseOf<T::Leases>>> {
        lock(&self.running).take().map(|running| running.lease.clone())
    }

    fn error(&self) -> Option<String> {
        lock(&self.error).clone()
    }

    /// Starts a term and renews the lease meanwhile. Releases the lease if the start fails.
    async fn start_term(&self, lease: Arc<LeaseOf<T::Leases>>) -> Result<(), SourceError> {
        let started = tokio::select! {
            biased; // a term that has started needs no renewal yet
            started = T::start(&self.holder, &lease) => started,
            Err(error) = self.keep_renewing(&lease) => Err(error),
        };

        if let Err(error) = &started {
            // The relay may exit now. Left to expire, the lease would count as a crash.
            let _ = self.store.release(&self.holder, Some(&lease), Some(&error.message)).await;
        }

        *lock(&self.running) = Some(Arc::new(Running { term: started?, lease }));
        Ok(())
    }

    /// Renews the lease until that fails, because the engine does not renew before `acquire` returns.
    async fn keep_renewing(&self, lease: &LeaseOf<T::Leases>) -> Result<Infallible, SourceError> {
        loop {
            tokio::time::sleep(self.holder.config.lease / 3).await;
            lease.renew(None, None).await?;
        }
    }

    /// Returns the lease's duration and the number of the stream's newest admin operation.
    async fn renew_lease(&self, send_window: Option<Duration>) -> Result<(Duration, i64), SourceError> {
        let running = self.running()?;

        let asked = Instant::now();
        let renewal = running.guard(running.lease.renew(self.error().as_deref(), send_window).await)?;
        running.term.require_running()?; // after the renewal, which tells if another relay has taken over

        self.holder.meter.clock_was(asked, renewal.now);
        Ok((self.holder.config.lease, renewal.operation))
    }
}

impl<T: Term> Log for LeasedLog<T> {
    type Mark = T::Mark;

    /// The inner `Ok` is the lease's duration from the start of this call, and the inner `Err` is how long to wait.
    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let started = Instant::now();
        match self.store.try_acquire(&self.holder, self.end_term()).await? {
            Attempt::Wait(remaining) => return Ok(Err(remaining)),
            Attempt::Acquired(lease) => self.start_term(Arc::new(lease)).await?,
        }

        // The engine counts the lease from the start of this call. The checks before the lease was taken can be slow, so
        // start again from a renewal instead of reporting a lease that has already run out.
        let elapsed = started.elapsed();
        let duration = self.holder.config.lease;
        if elapsed > duration / 3 {
            let (renewed_for, _) = self.renew().await?;
            return Ok(Ok(elapsed + renewed_for));
        }
        Ok(Ok(duration))
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(None).await
    }

    fn allows_early_takeover(&self) -> bool {
        self.store.allows_early_takeover()
    }

    async fn renew_with_window(&self, window: Duration) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(self.allows_early_takeover().then_some(window)).await
    }

    async fn is_paused(&self) -> Result<bool, SourceError> {
        let running = self.running()?;
        running.guard(running.lease.is_paused().await)
    }

    fn trouble(&self, error: Option<&str>) {
        *lock(&self.error) = error.map(Into::into);
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.holder.meter.clone()
    }

    fn crashes(&self) -> Crashes {
        let Ok(running) = self.running() else { return Crashes::default() };
        let stored = running.lease.crashes();
        // Some sources give an event a new id in each term. The 0 is the replay number of a first delivery.
        let renumbered_suspect = running.term.suspect_id().map(|id| (id, 0));
        Crashes { suspect: renumbered_suspect.or(stored.suspect), ..stored }
    }

    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let running = self.running()?;

        // A first delivery (replay 0) may need a name that outlasts the term. `NO_SUSPECT` has the same form, but is
        // the engine's marker for "no event in flight".
        let lasting_name = match event {
            Some((id, 0)) if event != Some(NO_SUSPECT) => running.term.lasting_name(id).await,
            _ => None,
        };
        let name = lasting_name.or(event.map(crashes::format_id));

        running.guard(running.lease.store_suspect(name.as_deref(), self.error().as_deref()).await)
    }

    async fn release(&self) -> Result<(), SourceError> {
        let lease = self.end_term();
        // The lease outlives a term that ended in an error. Left to expire, it would count as a crash.
        if self.holder.may_hold_lease.load(Relaxed) {
            self.store.release(&self.holder, lease.as_deref(), self.error().as_deref()).await?;
            self.holder.set_may_hold_lease(false);
        }
        Ok(())
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let running = self.running()?;
        running.guard(running.term.load(known).await)
    }

    async fn read(&self, limit: ClaimLimit) -> Result<LogPage<T::Mark>, SourceError> {
        let running = self.running()?;
        let events_max = limit.events_max.min(self.holder.window.events_max);
        running.guard(running.term.read(events_max).await)
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let running = self.running()?;
        running.guard(running.term.held(query).await)
    }

    async fn record(&self, changes: &Changes<T::Mark>) -> Result<(), SourceError> {
        let running = self.running()?;
        let recorded = running.term.record(changes).await;
        self.holder.has_failed_write.store(recorded.is_err(), Relaxed);
        running.guard(recorded)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
