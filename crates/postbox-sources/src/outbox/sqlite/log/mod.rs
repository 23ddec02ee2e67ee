//! Implements `Log`. [`SqliteLog`] sends its requests to a dedicated thread (`worker`), so async code never blocks on the
//! disk or on another process's lock.
//!
//! On that thread, `acquire` takes the lease and `cursor` finds the position to start from. `lease` then renews the lease
//! and records progress. `page` reads new events, and `held` reads and writes the rows of held events.

mod acquire;
mod cursor;
pub(super) mod held;
pub(super) mod lease;
mod page;
mod worker;

use super::Options;
use crate::outbox::stream::ReadOptions;
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError, SourceMeter,
};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};
use worker::{Page, Request, Worker};

/// The worker thread runs until its last handle is dropped, so only a panic closes its channels.
const WORKER_PANICKED: &str = "the SQLite thread panicked";

/// The log of one SQLite file, for one stream and one relay.
pub struct SqliteLog {
    requests: std::sync::mpsc::Sender<Request>,
    /// The reply to a cancelled read. The next read takes it, which makes `read` cancel-safe.
    reading: Mutex<Option<oneshot::Receiver<Page>>>,
    /// The relay's current error, to be stored in the lease row. See `Source::trouble`.
    last_error: std::sync::Mutex<Option<String>>,
    /// The crash history that the lease row had when the lease was acquired.
    crashes: std::sync::Mutex<Crashes>,
    meter: Arc<SourceMeter>,
}

impl SqliteLog {
    /// Starts the thread that owns the connection. The file is opened by `acquire`.
    pub fn new(options: Options) -> SqliteLog {
        SqliteLog::reading(options, ReadOptions::DEFAULT)
    }

    /// Like `new`, with a size limit and a poll interval.
    pub(crate) fn reading(options: Options, reading: ReadOptions) -> SqliteLog {
        let (requests, inbox) = std::sync::mpsc::channel();
        let meter = Arc::<SourceMeter>::default();
        let worker = Worker::new(Arc::new(options), meter.clone(), reading);

        std::thread::Builder::new()
            .name("postbox-sqlite".into())
            .spawn(move || worker.run(&inbox))
            .expect("failed to spawn the SQLite thread");

        SqliteLog {
            requests,
            reading: Mutex::new(None),
            last_error: std::sync::Mutex::default(),
            crashes: std::sync::Mutex::default(),
            meter,
        }
    }

    fn last_error(&self) -> Option<String> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Runs `work` on the worker thread. It completes even if the future is dropped.
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Worker) -> Result<T, SourceError> + Send + 'static,
    ) -> Result<T, SourceError> {
        let (reply, receiver) = oneshot::channel();
        let call = Request::Call(Box::new(move |worker| {
            drop(reply.send(work(worker)));
        }));

        self.requests.send(call).expect(WORKER_PANICKED);
        receiver.await.expect(WORKER_PANICKED)
    }
}

impl Log for SqliteLog {
    /// The outbox id of a page's last event.
    type Mark = i64;

    /// The inner `Ok` is the lease's duration, and the inner `Err` is how long to wait before the next attempt.
    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        *self.reading.lock().await = None; // a new lease term reads again from the stored cursor

        let acquired = self.call(Worker::acquire).await?;
        Ok(acquired.map(|(lease, crashes)| {
            *self.crashes.lock().unwrap_or_else(PoisonError::into_inner) = crashes;
            lease
        }))
    }

    fn crashes(&self) -> Crashes {
        *self.crashes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let last_error = self.last_error();
        self.call(move |worker| worker.term()?.suspect(event, last_error.as_deref())).await
    }

    /// Returns the lease's duration and the id of the stream's latest admin operation.
    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        let last_error = self.last_error();
        self.call(move |worker| worker.renew(last_error.as_deref())).await
    }

    async fn is_paused(&self) -> Result<bool, SourceError> {
        self.call(|worker| worker.term()?.is_paused()).await
    }

    /// Only remembers the error. The next `renew`, `suspect` or `release` stores it in the lease row.
    fn trouble(&self, error: Option<&str>) {
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = error.map(str::to_owned);
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.meter.clone()
    }

    async fn release(&self) -> Result<(), SourceError> {
        let last_error = self.last_error();
        self.call(move |worker| worker.release(last_error.as_deref())).await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let known = known.to_vec();
        self.call(move |worker| worker.term()?.load(&known)).await
    }

    async fn read(&self, limit: ClaimLimit) -> Result<LogPage<i64>, SourceError> {
        let mut reading = self.reading.lock().await;
        if reading.is_none() {
            let (reply, receiver) = oneshot::channel();
            self.requests.send(Request::Read(limit, reply)).expect(WORKER_PANICKED);
            *reading = Some(receiver);
        }

        let receiver = reading.as_mut().expect("set above");
        let page = receiver.await; // if cancelled here, the reply stays for the next call
        *reading = None;

        page.map_err(|_| SourceError::lease_lost())? // no reply means that the lease term ended
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let query = query.clone();
        self.call(move |worker| worker.held(&query)).await
    }

    async fn record(&self, changes: &Changes<i64>) -> Result<(), SourceError> {
        let changes = changes.clone();
        self.call(move |worker| worker.term()?.record(&changes)).await
    }
}
