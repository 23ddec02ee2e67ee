//! Cuts the fetcher's results into pages for the engine, and numbers the events in the order of their arrival.

use super::ReadError;
use super::checkpoint::Checkpoint;
use super::fetcher::{Fetched, Fetcher};
use super::shards::Entry;
use crate::dynamodb::client::Aws;
use crate::dynamodb::item::{self, Written};
use crate::dynamodb::{lock, now};
use postbox_engine::{ClaimLimit, LogPage, SourceError, SourceErrorKind, SourceMeter};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use uuid::Uuid;

/// The position after a page.
#[derive(Clone, Debug)]
pub(crate) struct Mark {
    /// Counts the pages of a lease term, from 1.
    pub(in crate::dynamodb) page: u64,
    pub(in crate::dynamodb) checkpoint: Arc<Checkpoint>,
}

/// The events that were read and that the stored checkpoint has not passed. A held copy is made from these, because
/// the engine's event has no due time, and no content if it is too large.
#[derive(Default)]
pub(in crate::dynamodb) struct Unrecorded {
    /// By id, with the number of their page.
    events: Mutex<HashMap<i64, (u64, Written)>>,
    recorded_page: watch::Sender<u64>,
}

impl Unrecorded {
    pub(in crate::dynamodb) fn get(&self, id: i64) -> Option<Written> {
        lock(&self.events).get(&id).map(|(_, written)| written.clone())
    }

    pub(in crate::dynamodb) fn recorded(&self, mark: &Mark) {
        lock(&self.events).retain(|_, (page, _)| *page > mark.page);
        self.recorded_page.send_replace(mark.page);
    }
}

/// Hands out event ids.
pub(in crate::dynamodb) struct Numbering {
    pub(in crate::dynamodb) next: i64,
    /// The id that is kept for the event that is suspected of crashing relays.
    pub(in crate::dynamodb) reserved: Option<(Uuid, i64)>,
}

pub(in crate::dynamodb) struct Reader {
    pub(in crate::dynamodb) unrecorded: Arc<Unrecorded>,
    ids: Numbering,
    event_bytes_max: usize,
    checkpoint: Checkpoint,
    page: u64,
    results: mpsc::Receiver<Fetched>,
    entries: VecDeque<Entry>,
    error: Option<ReadError>,
    /// The fetcher, which is aborted when the reader is dropped.
    _task: JoinSet<()>,
}

impl Reader {
    pub(in crate::dynamodb) fn start(
        aws: &Aws,
        checkpoint: Checkpoint,
        ids: Numbering,
        event_bytes_max: usize,
        meter: Arc<SourceMeter>,
    ) -> Reader {
        let ((sender, results), mut task) = (mpsc::channel(1), JoinSet::new());
        task.spawn(Fetcher::new(aws.clone(), checkpoint.clone(), meter).run(sender));
        let (unrecorded, entries) = Default::default();
        Reader { unrecorded, ids, event_bytes_max, checkpoint, page: 0, results, entries, error: None, _task: task }
    }

    /// Cancel-safe.
    pub(in crate::dynamodb) async fn next(&mut self, limit: ClaimLimit) -> Result<LogPage<Mark>, ReadError> {
        let stopped = || ReadError::Failed(SourceError::new(SourceErrorKind::Disconnected, "the reader has stopped"));
        if self.entries.is_empty() && self.error.is_none() {
            match self.results.recv().await.unwrap_or_else(|| Err(stopped())) {
                Ok(entries) => self.entries = entries.into(),
                Err(error) => self.error = Some(error),
            }
        }
        if self.error.is_none() {
            return Ok(self.cut_page(limit));
        }
        // The error ends the lease term. Unless the earlier pages are recorded first, an error that recurs at the same
        // place would repeat their events forever.
        let (mut recorded, last) = (self.unrecorded.recorded_page.subscribe(), self.page);
        let _ = recorded.wait_for(|page| *page >= last).await; // the sender lives as long as this reader
        Err(self.error.take().unwrap_or_else(stopped))
    }

    fn cut_page(&mut self, limit: ClaimLimit) -> LogPage<Mark> {
        self.page += 1;
        let (mut events, mut delays, mut bytes, now) = (Vec::new(), Vec::new(), 0, now());
        while events.len() < limit.events_max.max(1) && (events.is_empty() || bytes < limit.bytes_max) {
            let Some(Entry { step, item, time }) = self.entries.pop_front() else { break };
            self.checkpoint.apply(&step);
            let Some(item) = item else { continue };
            let id = match self.ids.reserved.take_if(|(suspect, _)| *suspect == item::event_id(&item)) {
                Some((_, id)) => id,
                None => {
                    self.ids.next += 1;
                    self.ids.next - 1
                }
            };
            let written = item::parse(&item, id, time);
            delays.extend(written.available_at.filter(|due| *due > now).map(|due| (events.len() as u32, due)));
            bytes += written.event.bytes();
            events.push(item::within_limit(&written.event, self.event_bytes_max));
            lock(&self.unrecorded.events).insert(id, (self.page, written));
        }
        LogPage { events, delays, mark: Mark { page: self.page, checkpoint: Arc::new(self.checkpoint.clone()) } }
    }
}
