//! Keeps the pages that the engine has read and not recorded yet, and makes every write that moves the checkpoint.
//!
//! The checkpoint passes an event in the transaction that records it as published, or that stores its copy. Those
//! commits do not wait for the disk. The server learns a position only after a later commit has made them durable.

use super::Context;
use super::copies::{Copies, Reason, spool_bytes};
use super::decode::Page;
use super::position::{Lsn, Position};
use super::tracker::Tracker;
use crate::table::read::Mark;
use crate::table::state::record::HeldWriter;
use postbox_engine::{Changes, Event, HeldState, SourceError};
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

pub(super) struct Unrecorded {
    context: Arc<Context>,
    /// The WAL position of the last checkpoint, and the one that the server may be told.
    stored: AtomicU64,
    confirmed: watch::Sender<u64>,
    /// Locked during each write, so that checkpoints reach the connection in order.
    state: Mutex<State>,
    /// Pages that were read during a write. Reading must not wait for a commit.
    incoming: std::sync::Mutex<Vec<Read>>,
}

#[derive(Default)]
struct State {
    pages: VecDeque<Read>,
    spool_bytes: u64,
}

/// A page that the engine has read.
pub(super) struct Read {
    pub(super) number: u64,
    pub(super) page: Page,
    pub(super) place: Place,
}

pub(super) enum Place {
    /// The events are only in the WAL, before `end`. `committed_at` is the commit time of the first.
    Wal { end: Position, read_at: Instant, committed_at: Option<i64> },
    /// The events are in the spool, where they count for this many bytes.
    Spool(u64),
}

/// The unrecorded events that are only in the WAL.
#[derive(Default)]
pub(super) struct Waiting {
    pub(super) events: usize,
    pub(super) read_at: Option<Instant>,
    pub(super) committed_at: Option<i64>,
    /// The size of the whole spool.
    pub(super) spool_bytes: u64,
}

impl Unrecorded {
    pub(super) fn new(
        context: Arc<Context>,
        confirmed: watch::Sender<u64>,
        start: Lsn,
        spool_bytes: u64,
    ) -> Unrecorded {
        let state = Mutex::new(State { spool_bytes, ..State::default() });
        Unrecorded { context, stored: AtomicU64::new(start.0), confirmed, state, incoming: std::sync::Mutex::default() }
    }

    pub(super) fn push(&self, read: Read) {
        self.incoming.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(read);
    }

    async fn lock(&self) -> tokio::sync::MutexGuard<'_, State> {
        let mut state = self.state.lock().await;
        state.pages.extend(self.incoming.lock().unwrap_or_else(std::sync::PoisonError::into_inner).drain(..));
        state
    }

    fn copies(&self) -> Copies<'_> {
        Copies { mapping: &self.context.copies, stream: &self.context.config.stream }
    }

    /// The WAL position of the last checkpoint.
    pub(super) fn stored(&self) -> Lsn {
        Lsn(self.stored.load(SeqCst))
    }

    /// Makes a stored checkpoint durable together with a later baseline, and lets the server remove the WAL before it.
    pub(super) async fn confirm(&self, stored: Lsn, tracker: &Tracker) -> Result<(), SourceError> {
        if stored.0 > *self.confirmed.borrow() {
            let baseline = self.context.store_baseline(tracker).into_iter().collect();
            self.context.write("flush the checkpoint", None, baseline).await?;
            self.confirmed.send_replace(stored.0);
        }
        Ok(())
    }

    pub(super) async fn waiting(&self) -> Waiting {
        let state = self.lock().await;
        let mut waiting = Waiting { spool_bytes: state.spool_bytes, ..Waiting::default() };
        for read in &state.pages {
            if let Place::Wal { read_at, committed_at, .. } = read.place {
                waiting.events += read.page.events.len();
                waiting.read_at = waiting.read_at.or(Some(read_at));
                waiting.committed_at = waiting.committed_at.or(committed_at);
            }
        }
        waiting
    }

    /// Persists the engine's changes. Not cancel-safe.
    pub(super) async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let (mut state, copies, context) = (self.lock().await, self.copies(), &self.context);
        let last = changes.mark.as_ref().map(|mark| mark.page);
        let passed = state.pages.iter().take_while(|read| Some(read.number) <= last).count();
        let first_deliveries = || changes.held.iter().filter(|change| change.event.replay() == 0);
        let held: HashSet<i64> = first_deliveries().map(|change| change.event.id()).collect();
        let (mut statements, mut checkpoint, mut due_times, mut freed) = (Vec::new(), None, HashMap::new(), 0);
        for Read { page, place, .. } in state.pages.iter().take(passed) {
            let held = || page.with_due_times().filter(|(event, _)| held.contains(&event.id()));
            due_times.extend(page.delays.iter().map(|(n, due)| (page.events[*n as usize].id(), *due)));
            match (place, page.events.first().zip(page.events.last())) {
                (Place::Wal { end, .. }, _) => {
                    statements.extend(copies.insert(held(), Reason::Held));
                    checkpoint = Some(*end);
                }
                (Place::Spool(bytes), Some((first, last))) => {
                    let held: Vec<&str> = held().filter_map(|(event, _)| event.origin()).collect();
                    statements.extend(copies.unspool(first.id(), last.id(), &held));
                    freed += bytes;
                }
                (Place::Spool(_), None) => {}
            }
        }
        let done = first_deliveries().filter(|change| change.state == HeldState::Done);
        statements
            .extend(context.copies.mark_published(&Vec::from_iter(done.filter_map(|change| change.event.origin()))));
        let writer = HeldWriter { mapping: copies.mapping, stream: copies.stream, relay: Some(&context.config.relay) };
        statements.extend(writer.upsert(&changes.held, &due_times));
        let has_events = changes.events > 0;
        context.write_progress("record delivery progress", checkpoint, has_events, statements).await?;
        state.pages.drain(..passed);
        state.spool_bytes = state.spool_bytes.saturating_sub(freed);
        self.stored.fetch_max(checkpoint.unwrap_or_default().lsn.0, SeqCst);
        Ok(())
    }

    /// Moves the unrecorded events into the spool, followed by `next`, which ends at `end`. Returns the spool's size. Not
    /// cancel-safe.
    pub(super) async fn spool(&self, next: &Page, end: Position) -> Result<u64, SourceError> {
        let (mut state, copies) = (self.lock().await, self.copies());
        let size = |events: &[Event]| events.iter().map(spool_bytes).sum::<u64>();
        // One page at a time, because the statements are much larger than the events.
        for n in 0..=state.pages.len() {
            let (page, end) = match state.pages.get(n) {
                Some(Read { place: Place::Spool(_), .. }) => continue,
                Some(Read { page, place: Place::Wal { end, .. }, .. }) => (page, *end),
                None => (next, end),
            };
            let (insert, bytes) = (copies.insert(page.with_due_times(), Reason::Spooled), size(&page.events));
            self.context.write_progress("write to the spool", Some(end), false, insert.into_iter().collect()).await?;
            self.stored.fetch_max(end.lsn.0, SeqCst);
            state.spool_bytes += bytes;
            if let Some(read) = state.pages.get_mut(n) {
                read.place = Place::Spool(bytes);
            }
        }
        Ok(state.spool_bytes)
    }
}
