//! Sources that read a change log: the WAL, DynamoDB Streams and MongoDB's change streams. A change cannot be read again
//! once the checkpoint has passed it, so each held event needs a copy.
//!
//! A [`ChangeReader`] turns the log into pages, and a [`StateStore`] writes the checkpoint and the copies. Between them,
//! [`Unrecorded`] keeps the rule that prevents loss: the checkpoint passes an event only in the write that records it as
//! published or stores its copy, and the log learns a checkpoint only once that write is durable.
//!
//! The spool is a queue of event copies in the store, which lets the checkpoint pass events that are not sent yet. Only
//! the WAL source has one. To confirm a checkpoint is to tell the log that it may drop the changes before it.

mod term;
mod unrecorded;

pub use term::CaptureTerm;
pub use unrecorded::{Durable, Recorded, Unrecorded, Waiting};

use super::lease::{Demand, Holder, LeaseOf, LeaseStore, LeasedLog};
use async_trait::async_trait;
use postbox_engine::{Changes, Event, HeldId, HeldPage, HeldQuery, Loaded, SourceError};
use std::sync::Arc;
use tokio::time::Instant;

/// The engine's `Log` for a reader and its store.
pub type CaptureLog<R> = LeasedLog<CaptureTerm<R>>;

/// The number of a page within its lease term, from 1.
pub type Mark = u64;

/// Consecutive events of the log. A page without events only moves the checkpoint.
#[derive(Default)]
pub struct Page {
    pub events: Vec<Event>,
    /// The events that are not due yet, as (index in `events`, due time in microseconds since the Unix epoch), by
    /// index.
    pub delays: Vec<(u32, i64)>,
    /// The originals of the events that have lost their content to the size limit, for their copies.
    pub oversized: Vec<Event>,
}

impl Page {
    /// Each event, with its due time if it is delayed.
    pub fn with_due_times(&self) -> impl Iterator<Item = (&Event, Option<i64>)> {
        let mut delays = self.delays.iter().peekable();
        let due_time = move |index| delays.next_if(|(delayed, _)| *delayed == index).map(|(_, due)| *due);
        self.events.iter().zip((0..).map(due_time))
    }
}

/// A page that the engine has read, and where its events are kept.
pub struct Read<C> {
    pub page: Page,
    pub origin: Origin<C>,
}

/// Where the events of an unrecorded page can be read again after a crash. `C` is the log's checkpoint.
pub enum Origin<C> {
    /// The events are only in the change log, before `end`. `committed_at` is the commit time of the first, if known.
    Log { end: C, read_at: Instant, committed_at: Option<i64> },
    /// The events are in the spool, where they count for this many bytes.
    Spool(u64),
}

impl<C> Read<C> {
    /// A page that was just read from the change log, and ends at `end`.
    pub fn from_log(page: Page, end: C, committed_at: Option<i64>) -> Read<C> {
        Read { page, origin: Origin::Log { end, read_at: Instant::now(), committed_at } }
    }
}

/// What one call of [`StateStore::record`] writes.
pub struct Progress<'a, C> {
    /// The pages that the engine has finished. Their events are published, unless `changes` holds them.
    pub passed: &'a [Read<C>],
    /// The position after those pages. `None` if it does not move.
    pub checkpoint: Option<&'a C>,
    pub changes: &'a Changes<Mark>,
}

/// The position in the log that the reader `R` reads.
pub type CheckpointOf<R> = <<R as ChangeReader>::Store as StateStore>::Checkpoint;

/// Reads a change log during one lease term, in a task of its own.
#[async_trait]
pub trait ChangeReader: Sized + Send + 'static {
    type Leases: LeaseStore;
    type Store: StateStore;

    /// Whether the log grows until a checkpoint is confirmed. The reader's error then ends the term at once, even if the
    /// engine is not reading. Otherwise it waits until the earlier pages are recorded, because an error that recurs at one
    /// position would repeat their events forever.
    const HOLDS_LOG: bool;

    /// Starts at the stored checkpoint.
    async fn open(
        holder: &Arc<Holder>,
        lease: &Arc<LeaseOf<Self::Leases>>,
    ) -> Result<(Self, Arc<Unrecorded<Self::Store>>), SourceError>;

    /// Returns the next page, once the engine wants one. It is never cancelled within the term, and an error is its last
    /// result.
    async fn next(&mut self, demand: &mut Demand<Mark>) -> Result<Read<CheckpointOf<Self>>, SourceError>;
}

/// Stores a stream's checkpoint and held events during one lease term. Every write is fenced by the lease.
#[async_trait]
pub trait StateStore: Send + Sync + 'static {
    type Checkpoint: Clone + Send + Sync;

    /// Whether an event gets another id when the next term reads it again. The lease then names a suspect by its UUID.
    /// A suspect is the event that is blamed if the relay crashes; see `shared::crashes`.
    const RENUMBERS: bool = false;

    /// The id that this term gives to such a suspect.
    fn suspect_id(&self) -> Option<i64> {
        None
    }

    /// Writes the held rows, the copies of their events and the checkpoint. A crash must never leave the checkpoint without
    /// the rest.
    async fn record(&self, progress: Progress<'_, Self::Checkpoint>) -> Result<(), SourceError>;

    /// See [`postbox_engine::Log::load`].
    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError>;

    /// See [`postbox_engine::Log::held`].
    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError>;
}

/// The store of a log that keeps its changes until a checkpoint is confirmed. Its other writes need not wait for the disk.
#[async_trait]
pub trait SpoolStore: StateStore {
    /// What the reader stores together with a confirmation.
    /// For the WAL, this is the statement that stores the stream's baseline.
    type Note: Send;

    /// Makes every earlier write of the term durable.
    async fn flush(&self, note: Self::Note) -> Result<(), SourceError>;

    /// Stores copies of all events of a page together with the checkpoint after it, and returns their size.
    async fn spool(&self, page: &Page, end: &Self::Checkpoint) -> Result<u64, SourceError>;
}
