//! One lease term of a table: its two connections, its reader, and the write that records results. Losing either
//! connection ends the term, because after a failover the same keys can belong to other rows.

use super::{TableLog, polled};
use crate::sql::Connection;
use crate::table::maintenance::Maintenance;
use crate::table::mapping::Mapping;
use crate::table::read::{Mark, Numbering, PageRequest, Reader, Shared};
use crate::table::rows::{Detail, Fetcher};
use crate::table::state::held::HeldRows;
use crate::table::state::lease::{Lease, Stored};
use crate::table::state::record::HeldWriter;
use crate::table::wal;
use crate::{SourceConfig, crashes};
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, LogPage, SourceError, SourceErrorKind,
};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;

/// A page is at most this large, unless it has only one event.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// A page from the WAL has at most this many events, so that sending starts while more of them arrive.
const WAL_PAGE_EVENTS_MAX: usize = 2_000;
/// Precedes the stored key of a suspect that has no held row. The id of such an event is valid only in its term.
const ROW_PREFIX: &str = "row:";

type PageResult = Result<LogPage<Mark>, SourceError>;

pub(super) struct Term {
    pub(super) mapping: Arc<Mapping>,
    config: Arc<SourceConfig>,
    pub(super) lease: Arc<Lease>,
    pub(super) crashes: Crashes,
    /// Writes the lease and the results, so that a slow read delays neither.
    pub(super) writing: Arc<Connection>,
    reading: Arc<Connection>,
    input: Input,
    page_requests: mpsc::UnboundedSender<PageRequest>,
    /// The reply to a cancelled read. The next read takes it, which makes `read` cancel-safe.
    requested_page: Mutex<Option<oneshot::Receiver<PageResult>>>,
    held_fetcher: Fetcher,
    orphans: mpsc::Sender<Vec<HeldId>>,
    /// The reader and the maintenance. They are aborted when the term is dropped.
    _tasks: JoinSet<()>,
}

/// Where new events come from.
enum Input {
    Table(Arc<Shared>),
    Wal(wal::Feed),
}

impl Term {
    pub(super) async fn start(
        log: &TableLog,
        (writing, reading): (Arc<Connection>, Arc<Connection>),
        mapping: Arc<Mapping>,
        lease: Arc<Lease>,
        stored: &Stored,
    ) -> Result<Term, SourceError> {
        let (config, event_bytes_max, history) =
            (log.settings.config.clone(), log.settings.event_bytes_max, &lease.crashes);
        let mut crashes =
            crashes::from_columns(history.relays as i32, history.suspect.as_deref(), history.blamed as i32);
        let fetcher = || Fetcher::new(mapping.clone(), Detail::Full, event_bytes_max);
        let bytes_max = PAGE_BYTES_MAX.min(log.window.bytes_max);
        let ((page_requests, mut requests), mut tasks) = (mpsc::unbounded_channel::<PageRequest>(), JoinSet::new());
        let input = if mapping.table.wal.is_some() {
            let (copies, config, lease) = (mapping.clone(), config.clone(), lease.clone());
            let (writing, reading) = (writing.clone(), reading.clone());
            let context = wal::Context { copies, config, lease, writing, reading, event_bytes_max };
            let limit = ClaimLimit { events_max: WAL_PAGE_EVENTS_MAX.min(log.window.events_max), bytes_max };
            Input::Wal(wal::Feed::start(context, stored.baseline(&mapping)?, limit, requests, &mut tasks).await?)
        } else {
            let first_id =
                HeldRows { connection: &reading, mapping: &mapping, stream: &config.stream }.next_id().await?;
            let suspect = history.suspect.as_deref().and_then(|text| text.strip_prefix(ROW_PREFIX));
            if suspect.is_some() {
                crashes.suspect = Some((first_id, 0));
            }
            let has_failed = log.has_failed_write.load(Relaxed);
            let (shared, positions) = Box::pin(polled::open((&reading, &mapping), &lease, stored, has_failed)).await?;
            let shared = Arc::new(shared);
            let ids = Numbering { next: first_id + 1, reserved: suspect.map(|key| (key.to_owned(), first_id)) };
            let mut reader = Reader::new((shared.clone(), log.meter.clone()), fetcher(), positions, ids, bytes_max);
            tasks.spawn(async move {
                while let Some((events_max, reply)) = requests.recv().await {
                    let _ = reply.send(reader.next_page(events_max).await); // the receiver lives as long as the term
                }
            });
            Input::Table(shared)
        };
        let (orphans, reported) = mpsc::channel(1);
        tasks.spawn(Maintenance::new(mapping.clone(), config.clone()).run(reported, log.meter.clone()));
        let (held_fetcher, requested_page) = (fetcher(), Mutex::default());
        Ok(Term {
            mapping,
            config,
            lease,
            crashes,
            writing,
            reading,
            input,
            page_requests,
            requested_page,
            held_fetcher,
            orphans,
            _tasks: tasks,
        })
    }

    /// Fails if the WAL is no longer being read.
    pub(super) fn require_running(&self) -> Result<(), SourceError> {
        match &self.input {
            Input::Table(_) => Ok(()),
            Input::Wal(feed) => feed.require_running(),
        }
    }

    /// Tells the engine when renewing the lease cannot help.
    pub(super) fn guard<T>(&self, result: Result<T, SourceError>) -> Result<T, SourceError> {
        result.map_err(|mut error| {
            if self.writing.is_closed() || self.reading.is_closed() {
                error.kind = SourceErrorKind::Disconnected;
            }
            error
        })
    }

    pub(super) fn held_rows(&self) -> HeldRows<'_> {
        HeldRows { connection: &self.reading, mapping: &self.mapping, stream: &self.config.stream }
    }

    pub(super) async fn read(&self, events_max: usize) -> PageResult {
        let mut requested = self.requested_page.lock().await;
        let receiver = requested.get_or_insert_with(|| {
            let (reply, receiver) = oneshot::channel();
            let _ = self.page_requests.send((events_max, reply)); // a failure drops `reply`
            receiver
        });
        let page = receiver.await; // if cancelled here, the reply stays for the next call
        *requested = None;
        page.or_else(|_| {
            self.require_running()?;
            Err(SourceError::new(SourceErrorKind::Disconnected, "the table's reader has stopped"))
        })?
    }

    pub(super) async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let obstacles = |keys: Vec<String>| async move {
            let Input::Table(shared) = &self.input else { return Ok(Default::default()) };
            let doubted = shared.rehearsals.doubted(keys.iter().map(String::as_str));
            shared.rehearsals.obstacles(&self.reading, doubted).await
        };
        let (mut page, orphans) = self.held_rows().page(&self.held_fetcher, query, obstacles).await?;
        if !orphans.is_empty() && self.orphans.try_send(orphans).is_err() {
            page.next_due =
                Some(page.next_due.map_or(crate::orphans::INTERVAL, |due| due.min(crate::orphans::INTERVAL)));
        }
        if let Input::Wal(feed) = &self.input {
            feed.revise(&mut page).await?;
        }
        Ok(page)
    }

    /// `error` is SQL.
    pub(super) async fn suspect(&self, event: Option<HeldId>, error: &str) -> Result<(), SourceError> {
        let assignments = match event {
            None => "in_flight = NULL, crashes = 0, suspect = NULL, suspect_crashes = 0".into(),
            Some(id) => {
                let key = match &self.input {
                    Input::Table(shared) if id.1 == 0 => shared.unrecorded.key_of(id.0),
                    _ => None,
                };
                let stored = key.map_or_else(|| crashes::format_id(id), |key| format!("{ROW_PREFIX}{key}"));
                format!("in_flight = {}", self.mapping.dialect.literal(&stored))
            }
        };
        self.lease
            .write(&self.writing, "record the in-flight event", &format!("{assignments}, error = {error}"), Vec::new())
            .await
    }

    pub(super) async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let writer =
            HeldWriter { mapping: &self.mapping, stream: &self.config.stream, relay: Some(&self.config.relay) };
        match &self.input {
            Input::Table(shared) => polled::record(shared, (&self.writing, &self.lease), writer, changes).await,
            Input::Wal(feed) => feed.record(changes).await,
        }
    }
}
