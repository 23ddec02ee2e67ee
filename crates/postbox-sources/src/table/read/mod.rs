//! Finds new rows and reads them in pages. One query lists thousands of keys, and further queries fetch their rows, so
//! a table without a suitable index is scanned once per list instead of once per page.
//!
//! `pending` lists the rows of an outbox, and `positions` those of an event store.

pub(super) mod checkpoint;
mod pacing;
pub(super) mod pending;
pub(super) mod positions;
mod unrecorded;

pub(super) use unrecorded::Unrecorded;

use super::mapping::Mapping;
use super::rows::Fetcher;
use super::sql::Connection;
use pacing::Pacing;
use positions::Positions;
use postbox_engine::{LogPage, PageBuilder, SourceError, SourceMeter};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use unrecorded::ReadRow;

/// The most new keys in one list.
const LIST_MAX: usize = 20_000;

/// The position after a page.
#[derive(Clone, Debug)]
pub(crate) struct Mark {
    /// The page's number within the lease term.
    pub(super) page: u64,
    /// An event store's checkpoint after the page.
    pub(super) checkpoint: Option<Arc<str>>,
}

/// The engine's request for a page of at most this many events, and where to send it.
pub(super) type PageRequest = (usize, oneshot::Sender<Result<LogPage<Mark>, SourceError>>);

/// The reader of one lease term.
pub(super) struct Reader {
    connection: Arc<Connection>,
    mapping: Arc<Mapping>,
    stream: String,
    fetcher: Fetcher,
    unrecorded: Arc<Unrecorded>,
    meter: Arc<SourceMeter>,
    /// `None` for an outbox.
    positions: Option<Positions>,
    /// The listed keys that are not fetched yet.
    listed: VecDeque<String>,
    pacing: Pacing,
    ids: Numbering,
    page_bytes_max: usize,
}

/// Gives each row its event id, which is its number in the order of reading. Held events are sent in that order.
pub(super) struct Numbering {
    pub(super) next: i64,
    /// The key of the row that is blamed for a crash, and the id under which the engine expects it.
    pub(super) reserved: Option<(String, i64)>,
}

impl Numbering {
    fn assign(&mut self, key: &str) -> i64 {
        if let Some((_, id)) = self.reserved.take_if(|(suspect, _)| suspect == key) {
            return id;
        }
        self.next += 1;
        self.next - 1
    }
}

/// What a reader shares with the rest of its lease term.
pub(super) struct Shared {
    pub(super) connection: Arc<Connection>,
    pub(super) mapping: Arc<Mapping>,
    pub(super) stream: String,
    pub(super) unrecorded: Arc<Unrecorded>,
    pub(super) meter: Arc<SourceMeter>,
}

impl Reader {
    pub(super) fn new(
        Shared { connection, mapping, stream, unrecorded, meter }: Shared,
        fetcher: Fetcher,
        positions: Option<Positions>,
        ids: Numbering,
        page_bytes_max: usize,
    ) -> Reader {
        let (pacing, listed) = (Pacing::new(mapping.table.options.poll_interval), VecDeque::new());
        Reader {
            connection,
            mapping,
            stream,
            fetcher,
            unrecorded,
            meter,
            positions,
            listed,
            pacing,
            ids,
            page_bytes_max,
        }
    }

    /// Waits for the next page. Not cancel-safe.
    pub(super) async fn next_page(&mut self, events_max: usize) -> Result<LogPage<Mark>, SourceError> {
        loop {
            if self.listed.is_empty() {
                self.list().await?;
            }
            let (mut page, mut rows) = (PageBuilder::default(), Vec::new());
            if !self.listed.is_empty() {
                self.fetch(events_max, &mut page, &mut rows).await?;
            }
            let is_list_done = self.listed.is_empty();
            let checkpoint = self.positions.as_mut().and_then(|positions| positions.take_checkpoint(is_list_done));
            if !rows.is_empty() || checkpoint.is_some() {
                let delays = (0..).zip(&rows).filter_map(|(n, row)| Some((n, row.delayed_until?))).collect();
                let mark = Mark { page: self.unrecorded.push(rows), checkpoint };
                return Ok(LogPage { events: page.finish(), delays, mark });
            }
        }
    }

    async fn list(&mut self) -> Result<(), SourceError> {
        self.pacing.wait().await;
        let started = Instant::now();
        let keys = match &mut self.positions {
            Some(positions) => positions.list(&self.connection, &self.mapping, LIST_MAX).await?,
            None => {
                pending::list_new(&self.connection, &self.mapping, &self.stream, &self.unrecorded, LIST_MAX).await?
            }
        };
        self.meter.polls.observe([started.elapsed().as_micros() as u64]);
        self.pacing.polled(started, keys.len(), LIST_MAX);
        self.listed = keys.into();
        Ok(())
    }

    async fn fetch(
        &mut self,
        events_max: usize,
        page: &mut PageBuilder,
        rows: &mut Vec<ReadRow>,
    ) -> Result<(), SourceError> {
        let keys = self.listed.make_contiguous();
        let fetch = self
            .fetcher
            .fetch(&self.connection, &keys[..keys.len().min(events_max.max(1))], self.page_bytes_max)
            .await?;
        let mut vanished = Vec::new();
        for key in self.listed.drain(..fetch.keys) {
            if let Some(positions) = &mut self.positions {
                positions.pass(&key);
            }
            match fetch.rows.get(&key).filter(|row| row.is_pending()) {
                Some(row) => {
                    let id = self.ids.assign(&key);
                    row.push(&self.mapping, page, (id, 0), None);
                    rows.push(ReadRow { id, key, delayed_until: row.delayed_until() });
                }
                None => vanished.push(key),
            }
        }
        if let Some(first_key) = vanished.first() {
            tracing::warn!(
                stream = %self.stream, rows = vanished.len(), first_key,
                "another process deleted or marked pending rows before postbox sent them; hint: stop any other relay of this table"
            );
        }
        Ok(())
    }
}
