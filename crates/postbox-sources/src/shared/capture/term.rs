//! One lease term of a change log: the reader's task, and writes that survive their cancellation.

use super::{ChangeReader, Mark, StateStore, Unrecorded};
use crate::shared::lease::{Demand, Holder, LeaseOf, Requests, Term};
use async_trait::async_trait;
use postbox_engine::{Changes, HeldId, HeldPage, HeldQuery, Loaded, LogPage, SourceError, SourceErrorKind};
use std::sync::{Arc, OnceLock};
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, JoinSet};

/// The [`Term`] of a change log. The reader's task answers reads, and [`Unrecorded`] makes the writes.
pub struct CaptureTerm<R: ChangeReader> {
    unrecorded: Arc<Unrecorded<R::Store>>,
    requests: Requests<Mark>,
    /// The error that stopped a reader with `HOLDS_LOG`. The next read or lease renewal reports it.
    failure: Arc<OnceLock<String>>,
    /// The write of a cancelled `record`. It runs to its end, so that no later write starts from an unknown state.
    recording: Mutex<Option<JoinHandle<Result<(), SourceError>>>>,
    /// Aborts the reader's task when the term is dropped.
    _reader: JoinSet<()>,
}

/// The reader's task: numbers each page, keeps it in `unrecorded`, and only then hands it to the engine.
async fn read_pages<R: ChangeReader>(
    mut reader: R,
    unrecorded: Arc<Unrecorded<R::Store>>,
    mut demand: Demand<Mark>,
    failure: Arc<OnceLock<String>>,
) {
    let mut mark = 0;
    let error = loop {
        let read = match reader.next(&mut demand).await {
            Ok(read) => read,
            Err(error) => break error,
        };

        mark += 1;
        let page = LogPage { events: read.page.events.clone(), delays: read.page.delays.clone(), mark };
        unrecorded.push(read);
        demand.answer(Ok(page)).await;
    };

    // A log that grows until a checkpoint is confirmed ends the term at once. Any other reader first lets its earlier
    // pages be recorded, because an error that recurs at one position would repeat their events forever.
    if R::HOLDS_LOG {
        failure.get_or_init(|| error.message); // before `demand` is dropped, which wakes a waiting read
    } else {
        unrecorded.wait_until_recorded(mark).await;
        demand.answer(Err(error)).await;
    }
}

fn disconnected(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Disconnected, message)
}

#[async_trait]
impl<R: ChangeReader> Term for CaptureTerm<R> {
    type Leases = R::Leases;
    type Mark = Mark;

    async fn start(holder: &Arc<Holder>, lease: &Arc<LeaseOf<R::Leases>>) -> Result<Self, SourceError> {
        let (reader, unrecorded) = R::open(holder, lease).await?;
        let (requests, demand) = Requests::channel();
        let failure = Arc::new(OnceLock::new());

        let mut task = JoinSet::new();
        task.spawn(read_pages(reader, unrecorded.clone(), demand, failure.clone()));

        Ok(CaptureTerm { unrecorded, requests, failure, recording: Mutex::default(), _reader: task })
    }

    fn require_running(&self) -> Result<(), SourceError> {
        match self.failure.get() {
            Some(message) => Err(disconnected(message)),
            None => Ok(()),
        }
    }

    /// The event's UUID, if the next term would give the event another id. The lease stores this name for the event
    /// that is blamed if the relay crashes.
    async fn lasting_name(&self, id: i64) -> Option<String> {
        if !R::Store::RENUMBERS {
            return None;
        }

        let event = self.unrecorded.find(id).await?;
        Some(uuid::Uuid::from_bytes(event.event_id()).to_string())
    }

    fn suspect_id(&self) -> Option<i64> {
        self.unrecorded.store.suspect_id()
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        self.unrecorded.store.load(known).await
    }

    async fn read(&self, events_max: usize) -> Result<LogPage<Mark>, SourceError> {
        match self.requests.read(events_max).await {
            Some(page) => page,
            None => {
                self.require_running()?; // reports the reader's own error, if it has one
                Err(disconnected("the reader has stopped"))
            }
        }
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        self.unrecorded.store.held(query).await
    }

    /// After a cancelled call, the engine repeats the same changes, and that call returns the first one's result.
    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let mut recording = self.recording.lock().await;
        let task = recording.get_or_insert_with(|| {
            let unrecorded = self.unrecorded.clone();
            let changes = changes.clone();
            tokio::spawn(async move { unrecorded.record(&changes).await })
        });

        let result = task.await;
        *recording = None;
        result.unwrap_or_else(|error| Err(disconnected("a write has stopped").caused_by(error)))
    }
}
