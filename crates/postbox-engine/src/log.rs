//! The [`Log`] trait: the storage interface that a database implements to become a source.
//!
//! A log runs the queries and makes no delivery decisions. [`LogSource`](crate::LogSource) calls it and turns it into a
//! [`Source`](crate::Source). The types for held rows are in [`crate::held`].
//!
//! A *shard* is a subset of the aggregates. Its *cursor* is its saved position, and a *held row* tracks an unpublished event
//! behind the cursor. Its *lease* lets one relay serve it, under an *epoch* (fencing token) that increases with each
//! acquisition.

use crate::event::{Event, HeldId};
use crate::held::{HeldChange, HeldPage, HeldQuery, Loaded};
use crate::meter::SourceMeter;
use crate::poison::Crashes;
use crate::source::{ClaimLimit, SourceError};
use std::fmt::Debug;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// An append-only log of events in a database, with the cursor, lease and held rows of one shard.
pub trait Log: Send + Sync + 'static {
    /// A position in the log (checkpoint). Every event before it is published or held. Opaque to the engine.
    type Mark: Clone + Debug + Send + Sync + 'static;

    /// Tries once to acquire the lease, or to extend this relay's lease under a new epoch. On success, validates the
    /// stored cursor and restarts reading from it.
    ///
    /// The inner result is `Ok(duration)` of the acquired lease, or `Err(remaining)` if another relay holds it.
    fn acquire(&self) -> impl Future<Output = Result<Result<Duration, Duration>, SourceError>> + Send;

    /// Renews the lease like [`Source::renew`](crate::Source::renew). Also returns the number of the stream's newest
    /// admin operation; see [`Loaded::acts`].
    fn renew(&self) -> impl Future<Output = Result<(Duration, i64), SourceError>> + Send;

    /// See [`Source::allows_early_takeover`](crate::Source::allows_early_takeover).
    fn allows_early_takeover(&self) -> bool {
        false
    }

    /// Like `renew`, but also stores a send window; see [`Source::renew_with_window`](crate::Source::renew_with_window).
    fn renew_with_window(
        &self,
        _window: Duration,
    ) -> impl Future<Output = Result<(Duration, i64), SourceError>> + Send {
        self.renew()
    }

    /// Reads whether an operator has paused the stream. Pausing and resuming are admin operations, so this is called
    /// only after `acquire`, and when `renew` returns a new operation number.
    fn is_paused(&self) -> impl Future<Output = Result<bool, SourceError>> + Send {
        std::future::ready(Ok(false))
    }

    /// Sets or clears the error shown on the lease; see [`Source::trouble`](crate::Source::trouble).
    fn trouble(&self, _: Option<&str>) {}

    /// See [`Source::meter`](crate::Source::meter).
    fn meter(&self) -> Arc<SourceMeter> {
        Arc::default()
    }

    /// The crash history found when the lease was acquired. To support this, `acquire` must count a crash if the
    /// previous holder did not release the lease, and attribute it to the last suspect unless the sink was unavailable.
    fn crashes(&self) -> Crashes {
        Crashes::default()
    }

    /// Persists that this event is about to be the only one in flight, so that the next relay can blame it for a crash.
    /// `None` clears the crash history.
    fn suspect(&self, _: Option<HeldId>) -> impl Future<Output = Result<(), SourceError>> + Send {
        std::future::ready(Ok(()))
    }

    /// See [`Source::release`](crate::Source::release).
    fn release(&self) -> impl Future<Output = Result<(), SourceError>> + Send;

    /// Summarises the held rows by key. Skips the rows in `known`, because their state in memory is newer. Called after
    /// `acquire` and after an admin operation.
    fn load(&self, known: &[HeldId]) -> impl Future<Output = Result<Loaded, SourceError>> + Send;

    /// Waits for the next page, for example by polling or for a notification. An empty page only advances the
    /// checkpoint. Must be cancel-safe: the next call returns whatever a dropped call had read.
    fn read(&self, limit: ClaimLimit) -> impl Future<Output = Result<LogPage<Self::Mark>, SourceError>> + Send;

    /// Fetches the held events that may be sent: those that are due by the database's clock, and the waiting events of
    /// open keys, which are the aggregates that no failed event blocks. See [`HeldPage::events`] for their order.
    fn held(&self, query: &HeldQuery) -> impl Future<Output = Result<HeldPage, SourceError>> + Send;

    /// Persists the changes in one statement or transaction, fenced by the lease's epoch. Calls that do not fail must
    /// take effect in call order, even if their future is dropped.
    fn record(&self, changes: &Changes<Self::Mark>) -> impl Future<Output = Result<(), SourceError>> + Send;
}

/// A run of consecutive events from the log.
#[derive(Clone, Debug)]
pub struct LogPage<M> {
    /// The events, oldest first. Empty if only the checkpoint advances.
    pub events: Vec<Event>,
    /// The events that are not due yet, as (index in `events`, due time), sorted by index. Times use the same clock and
    /// unit as [`HeldPage::due_until`].
    pub delays: Vec<(u32, i64)>,
    /// The cursor position after these events.
    pub mark: M,
}

/// A cursor move and changes to held rows, which the log must persist atomically.
#[derive(Clone, Debug)]
pub struct Changes<M> {
    /// The new cursor position (checkpoint), or `None` if the cursor does not move.
    pub mark: Option<M>,
    /// Number of events that the cursor passes in this move.
    pub events: u32,
    /// The highest id among those events, or zero if there are none.
    pub max_id: i64,
    /// An upper bound on when those events were passed to the sink. It never decreases between moves, and is `None`
    /// until the first send.
    pub sent: Option<Instant>,
    /// Held rows to insert or to update.
    pub held: Vec<HeldChange>,
}
