//! Keeps the pages that the engine has read and not recorded yet, and makes every write that moves the checkpoint.
//!
//! Pages are numbered from 1 in each lease term, and a `Mark` is such a number. A page's `Origin` says where its events
//! survive a crash: in the change log, or in the spool. The spool is a queue of event copies in the store, which lets
//! the checkpoint pass events that are not sent yet.

use super::{Mark, Origin, Page, Progress, Read, SpoolStore, StateStore};
use postbox_engine::{Changes, Event, SourceError};
use std::sync::PoisonError;
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::Instant;

/// The pages between the reader and the store. The reader's task adds pages, and the engine's `record` removes them.
pub struct Unrecorded<S: StateStore> {
    pub(super) store: S,
    /// Locked during each write, so that checkpoints reach the store in order.
    state: Mutex<State<S::Checkpoint>>,
    /// Pages that were read during a write. Reading must not wait for a commit.
    incoming: std::sync::Mutex<Vec<Read<S::Checkpoint>>>,
    /// The checkpoint of the last write that has succeeded.
    checkpoint: watch::Sender<S::Checkpoint>,
    /// The last page that has been recorded. `State::pages` follow it.
    recorded: watch::Sender<Mark>,
}

struct State<C> {
    /// The unrecorded pages, oldest first.
    pages: Vec<Read<C>>,
    spool_bytes: u64,
}

/// A checkpoint that the store has written. A crash of its server may still undo that.
pub struct Recorded<C>(C);

/// A checkpoint that survives every crash. Only such a one may be confirmed to the log.
pub struct Durable<C>(C);

impl<C> Recorded<C> {
    pub fn checkpoint(&self) -> &C {
        &self.0
    }
}

impl<C> Durable<C> {
    pub fn into_checkpoint(self) -> C {
        self.0
    }
}

/// The unrecorded events that are only in the change log.
#[derive(Default)]
pub struct Waiting {
    pub events: usize,
    /// When the oldest of their pages was read.
    pub read_at: Option<Instant>,
    /// The first commit time that is known among them.
    pub committed_at: Option<i64>,
    /// The size of the whole spool.
    pub spool_bytes: u64,
}

impl<S: StateStore> Unrecorded<S> {
    /// `start` and `spool_bytes` are what the store has at the start of the term.
    pub fn new(store: S, start: S::Checkpoint, spool_bytes: u64) -> Unrecorded<S> {
        Unrecorded {
            store,
            state: Mutex::new(State { pages: Vec::new(), spool_bytes }),
            incoming: std::sync::Mutex::default(),
            checkpoint: watch::Sender::new(start),
            recorded: watch::Sender::new(0),
        }
    }

    /// Adds the next page, without waiting for a running write.
    pub(super) fn push(&self, read: Read<S::Checkpoint>) {
        self.incoming.lock().unwrap_or_else(PoisonError::into_inner).push(read);
    }

    /// Waits for a running write, and adds the pages that have arrived meanwhile.
    async fn lock(&self) -> MutexGuard<'_, State<S::Checkpoint>> {
        let mut state = self.state.lock().await;
        state.pages.append(&mut self.incoming.lock().unwrap_or_else(PoisonError::into_inner));
        state
    }

    /// The unrecorded event with this id.
    pub(super) async fn find(&self, id: i64) -> Option<Event> {
        let state = self.lock().await;
        state.pages.iter().flat_map(|read| &read.page.events).find(|event| event.id() == id).cloned()
    }

    pub(super) async fn wait_until_recorded(&self, page: Mark) {
        let _ = self.recorded.subscribe().wait_for(|recorded| *recorded >= page).await; // the sender is alive
    }

    /// Persists the engine's changes. Not cancel-safe.
    pub(super) async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let mut state = self.lock().await;
        let recorded = *self.recorded.borrow();
        // `changes.mark` is the last page that the engine has finished, or `None` if it has finished no further page.
        let passed_count = changes.mark.map_or(0, |last| last.saturating_sub(recorded));
        let passed = &state.pages[..passed_count as usize];

        // A spooled page does not move the checkpoint, which passed it when it was spooled.
        let mut checkpoint = None;
        let mut freed_bytes = 0;
        for read in passed {
            match &read.origin {
                Origin::Log { end, .. } => checkpoint = Some(end),
                Origin::Spool(bytes) => freed_bytes += bytes,
            }
        }

        self.store.record(Progress { passed, checkpoint, changes }).await?;

        if let Some(checkpoint) = checkpoint {
            self.checkpoint.send_replace(checkpoint.clone());
        }
        state.pages.drain(..passed_count as usize);
        state.spool_bytes = state.spool_bytes.saturating_sub(freed_bytes);
        self.recorded.send_replace(recorded + passed_count);
        Ok(())
    }
}

impl<S: SpoolStore> Unrecorded<S> {
    /// The checkpoint of the last write that has succeeded.
    pub fn recorded(&self) -> Recorded<S::Checkpoint> {
        Recorded(self.checkpoint.borrow().clone())
    }

    /// Flushes the store, after which `recorded` may be confirmed to the log.
    /// `note` is stored in the same write.
    pub async fn make_durable(
        &self,
        recorded: Recorded<S::Checkpoint>,
        note: S::Note,
    ) -> Result<Durable<S::Checkpoint>, SourceError> {
        self.store.flush(note).await?;
        Ok(Durable(recorded.0))
    }

    /// Sums up the pages that are not in the spool.
    pub async fn waiting(&self) -> Waiting {
        let state = self.lock().await;
        let mut waiting = Waiting { spool_bytes: state.spool_bytes, ..Waiting::default() };

        for read in &state.pages {
            if let Origin::Log { read_at, committed_at, .. } = read.origin {
                waiting.events += read.page.events.len();
                waiting.read_at = waiting.read_at.or(Some(read_at));
                waiting.committed_at = waiting.committed_at.or(committed_at);
            }
        }
        waiting
    }

    /// Moves the unrecorded events into the spool, followed by `next`, which ends at `end`. Returns the spool's size. Not
    /// cancel-safe.
    pub async fn spool(&self, next: &Page, end: S::Checkpoint) -> Result<u64, SourceError> {
        let mut state = self.lock().await;
        let State { pages, spool_bytes } = &mut *state;

        // One page at a time, because the statements are much larger than the events.
        for read in pages {
            if let Origin::Log { end, .. } = &read.origin {
                let bytes = self.spool_page(&read.page, end).await?;
                read.origin = Origin::Spool(bytes);
                *spool_bytes += bytes;
            }
        }

        *spool_bytes += self.spool_page(next, &end).await?;
        Ok(*spool_bytes)
    }

    /// Copies one page into the spool and moves the checkpoint to `end`. Returns the size of the copies.
    async fn spool_page(&self, page: &Page, end: &S::Checkpoint) -> Result<u64, SourceError> {
        let bytes = self.store.spool(page, end).await?;
        self.checkpoint.send_replace(end.clone());
        Ok(bytes)
    }
}
