//! The WAL source as one lease term sees it.

use super::Context;
use super::baseline::Baseline;
use super::copies::Copies;
use super::decode::Decoder;
use super::pump::Pump;
use super::start;
use super::unrecorded::Unrecorded;
use crate::table::read::{Mark, PageRequest};
use postbox_engine::{Changes, ClaimLimit, HeldPage, SourceError, SourceErrorKind};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};

pub(in crate::table) struct Feed {
    context: Arc<Context>,
    unrecorded: Arc<Unrecorded>,
    /// Why the pump has stopped.
    failure: Arc<OnceLock<String>>,
    /// The write of a cancelled `record`. It runs to its end, so that the spool never starts from an unknown state.
    recording: Mutex<Option<JoinHandle<Result<(), SourceError>>>>,
}

impl Feed {
    /// Starts replication, and spawns the task that answers `requests` with pages within `limit`.
    pub(in crate::table) async fn start(
        context: Context,
        baseline: Option<Baseline>,
        limit: ClaimLimit,
        mut requests: mpsc::UnboundedReceiver<PageRequest>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Feed, SourceError> {
        let (context, (confirm, confirmed)) = (Arc::new(context), watch::channel(0));
        let copies = Copies { mapping: &context.copies, stream: &context.config.stream };
        let started = Box::pin(start::start(&context, baseline, confirmed)).await?;
        let spool_bytes = copies.spool_bytes(&context.reading).await?;
        let unrecorded = Arc::new(Unrecorded::new(context.clone(), confirm, started.position.lsn, spool_bytes));
        let mut pump = Box::new(Pump::new(context.clone(), started, unrecorded.clone(), limit));
        let failure = Arc::new(OnceLock::new());
        let feed = Feed { context, unrecorded, failure: failure.clone(), recording: Mutex::default() };
        tasks.spawn(async move {
            let Err(error) = pump.run(&mut requests).await;
            failure.get_or_init(|| error.message); // before the requests are dropped, which wakes a waiting read
        });
        Ok(feed)
    }

    /// Fails once the pump has stopped. The engine does not read during a sink outage, so each renewal asks too.
    pub(in crate::table) fn require_running(&self) -> Result<(), SourceError> {
        self.failure.get().map_or(Ok(()), |message| Err(SourceError::new(SourceErrorKind::Disconnected, message)))
    }

    /// After a cancelled call, the engine repeats the same changes, and that call returns the first one's result.
    pub(in crate::table) async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let mut recording = self.recording.lock().await;
        let task = recording.get_or_insert_with(|| {
            let (unrecorded, changes) = (self.unrecorded.clone(), changes.clone());
            tokio::spawn(async move { unrecorded.record(&changes).await })
        });
        let result = task.await;
        *recording = None;
        result.unwrap_or_else(|error| Err(SourceError::new(SourceErrorKind::Disconnected, error.to_string())))
    }

    /// See [`Decoder::revise`].
    pub(in crate::table) async fn revise(&self, page: &mut HeldPage) -> Result<(), SourceError> {
        let Context { reading, copies, event_bytes_max, .. } = &*self.context;
        if page.events.iter().all(|held| held.event.unreadable().is_none() || held.event.dead_id().is_some()) {
            return Ok(());
        }
        Decoder::open(reading, copies, *event_bytes_max).await?.revise(reading, &mut page.events).await
    }
}
