//! The WAL source's state in the side tables and in `wal_event`.
//!
//! The commits that move the checkpoint do not wait for the disk. A later commit makes them durable, and only then does the
//! server learn the position.
//!
//! `wal_event` has full copies of events, because the WAL cannot be read again once it is confirmed. A copy belongs to
//! a held event, which has failed or is delayed, or to the spool, the queue of events that left the WAL before being
//! sent.

use super::Context;
use super::copies::{Copies, Reason, spool_bytes};
use super::decode::Decoder;
use super::position::Position;
use crate::shared::capture::{Origin, Page, Progress, Read, SpoolStore, StateStore};
use crate::table::held_events::HeldEvents;
use crate::table::state::record::HeldWriter;
use async_trait::async_trait;
use postbox_engine::{HeldId, HeldPage, HeldQuery, HeldState, Loaded, SourceError};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Records a stream's progress, and loads its held events.
pub(crate) struct WalStore {
    pub(super) context: Arc<Context>,
    pub(super) held: HeldEvents,
}

/// The statements for the copies of a page that the checkpoint passes. Only the events with the ids in `held` need a
/// copy from then on: those from the WAL get one, and those from the spool keep theirs.
fn push_copy_statements(statements: &mut Vec<String>, copies: Copies<'_>, read: &Read<Position>, held: &HashSet<i64>) {
    let Read { page, origin } = read;
    let held_events = page.with_due_times().filter(|(event, _)| held.contains(&event.id()));

    match origin {
        Origin::Log { .. } => statements.extend(copies.insert(held_events, Reason::Held)),
        Origin::Spool(_) => {
            let Some((first, last)) = page.events.first().zip(page.events.last()) else { return };
            // An event's `origin` is the key of its copy.
            let held_keys: Vec<&str> = held_events.filter_map(|(event, _)| event.origin()).collect();
            statements.extend(copies.unspool(first.id(), last.id(), &held_keys));
        }
    }
}

#[async_trait]
impl StateStore for WalStore {
    type Checkpoint = Position;

    async fn record(&self, progress: Progress<'_, Position>) -> Result<(), SourceError> {
        let Progress { passed, checkpoint, changes } = progress;
        let copies = self.context.stream_copies();
        // Replay number 0 is a first delivery. Replays and dead letters neither add a copy nor mark one as published.
        let first_deliveries = || changes.held.iter().filter(|change| change.event.replay() == 0);
        let held: HashSet<i64> = first_deliveries().map(|change| change.event.id()).collect();

        let mut statements = Vec::new();
        let mut due_times = HashMap::new();
        for read in passed {
            let page = &read.page;
            due_times.extend(page.delays.iter().map(|(index, due)| (page.events[*index as usize].id(), *due)));
            push_copy_statements(&mut statements, copies, read, &held);
        }

        let done = first_deliveries().filter(|change| change.state == HeldState::Done);
        let done_keys = Vec::from_iter(done.filter_map(|change| change.event.origin()));
        statements.extend(copies.mapping.mark_published(&done_keys));

        let relay = Some(self.context.config.relay.as_str());
        let writer = HeldWriter { mapping: copies.mapping, stream: copies.stream, relay };
        statements.extend(writer.upsert(&changes.held, &due_times));

        let has_events = changes.events > 0;
        self.context.write_progress("record delivery progress", checkpoint.copied(), has_events, statements).await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        self.held.load(known).await
    }

    /// An unreadable event is decoded again, in case the configuration has been corrected.
    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let no_obstacles = |_| async { Ok(Default::default()) }; // postbox can always mark its own copies
        let mut page = self.held.page(query, no_obstacles).await?;

        // Only a dead letter has a `dead_id`, and dead letters are not decoded again.
        let has_unreadable =
            page.events.iter().any(|held| held.event.unreadable().is_some() && held.event.dead_id().is_none());
        if has_unreadable {
            let Context { reading, copies, event_bytes_max, .. } = &*self.context;
            let mut decoder = Decoder::open(reading, copies, *event_bytes_max).await?;
            decoder.revise(reading, &mut page.events).await?;
        }
        Ok(page)
    }
}

#[async_trait]
impl SpoolStore for WalStore {
    /// The statement that stores the stream's baseline, which is the last state of the catalog that is known to be
    /// safe.
    type Note = Option<String>;

    async fn flush(&self, baseline: Option<String>) -> Result<(), SourceError> {
        self.context.write("flush the checkpoint", None, baseline.into_iter().collect()).await
    }

    async fn spool(&self, page: &Page, end: &Position) -> Result<u64, SourceError> {
        let insert = self.context.stream_copies().insert(page.with_due_times(), Reason::Spooled);
        self.context.write_progress("write to the spool", Some(*end), false, insert.into_iter().collect()).await?;
        Ok(page.events.iter().map(spool_bytes).sum())
    }
}
