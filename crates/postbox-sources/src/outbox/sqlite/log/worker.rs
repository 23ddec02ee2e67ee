//! The thread that owns the relay's connection. It handles the requests of `SqliteLog` in order. Between requests it
//! polls for new events and runs retention. It blocks only on the next request and on I/O.

use crate::outbox::sqlite::log::lease::LeaseTerm;
use crate::outbox::sqlite::options::Options;
use crate::outbox::sqlite::state::orphans::Orphans;
use crate::outbox::stream::ReadOptions;
use postbox_engine::{ClaimLimit, Crashes, HeldPage, HeldQuery, LogPage, SourceError, SourceMeter};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The default pause after an empty poll. An event waits half of it on average, and an idle relay uses about 1% of a core.
const POLL_INTERVAL: Duration = Duration::from_millis(16);
/// How long to wait for a request when no poll and no retention step is scheduled.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The reply to a read.
pub(crate) type Page = Result<LogPage<i64>, SourceError>;

pub(crate) enum Request {
    /// Any work other than a read. The closure sends its own reply.
    Call(Box<dyn FnOnce(&mut Worker) + Send>),
    /// Answered once there is a page, or an error.
    Read(ClaimLimit, oneshot::Sender<Page>),
}

pub(crate) struct Worker {
    options: Arc<Options>,
    term: Option<LeaseTerm>,
    /// The epoch of this relay's last lease term. It lets the relay reacquire its own unexpired lease after an error.
    epoch: Option<i64>,
    /// The read that waits for new events, and where to send its page.
    reading: Option<(ClaimLimit, oneshot::Sender<Page>)>,
    /// When to poll next for the waiting read. Other requests do not postpone it.
    poll_at: Instant,
    poll_interval: Duration,
    meter: Arc<SourceMeter>,
    event_bytes_max: i64,
    /// The search for held rows whose event was deleted from the outbox.
    orphans: Orphans,
}

impl Worker {
    pub(crate) fn new(options: Arc<Options>, meter: Arc<SourceMeter>, reading: ReadOptions) -> Worker {
        Worker {
            options,
            meter,
            term: None,
            epoch: None,
            reading: None,
            poll_at: Instant::now(),
            poll_interval: reading.poll_interval.unwrap_or(POLL_INTERVAL),
            event_bytes_max: reading.event_bytes_max,
            orphans: Orphans::new(),
        }
    }

    /// Handles requests until the last sender is dropped.
    pub(crate) fn run(mut self, inbox: &Receiver<Request>) {
        loop {
            self.run_maintenance();
            if self.poll_at <= Instant::now() {
                self.poll();
            }

            match inbox.recv_timeout(self.until_next()) {
                Ok(Request::Call(call)) => call(&mut self),
                Ok(Request::Read(limit, reply)) => {
                    self.reading = Some((limit, reply));
                    self.poll();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// The time until the next poll or retention step.
    fn until_next(&self) -> Duration {
        let retention_due = self.term.as_ref().and_then(|term| term.retention.due());
        let maintenance = retention_due.map_or(IDLE_TIMEOUT, |due| due.saturating_duration_since(Instant::now()));

        match self.reading {
            Some(_) => self.poll_at.saturating_duration_since(Instant::now()).min(maintenance),
            None => maintenance,
        }
    }

    /// Answers the waiting read if there is something to read.
    fn poll(&mut self) {
        let Some((limit, reply)) = self.reading.take() else { return };
        if reply.is_closed() {
            return;
        }

        let started = Instant::now();
        let bytes_max = self.event_bytes_max;
        let read = self.term().and_then(|term| term.read(limit, bytes_max));
        self.meter.polls.observe([started.elapsed().as_micros() as u64]);

        match read.transpose() {
            None => {
                self.poll_at = Instant::now() + self.poll_interval;
                self.reading = Some((limit, reply));
            }
            Some(page) => {
                // The receiver is dropped only when a new lease term starts, and that term reads the page again.
                let _ = reply.send(page);
            }
        }
    }

    pub(crate) fn held(&mut self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let bytes_max = self.event_bytes_max;
        self.term()?.held(query, bytes_max)
    }

    /// Runs the search for orphans and one step of retention, if they are due.
    fn run_maintenance(&mut self) {
        let Some(term) = &mut self.term else { return };
        self.orphans.sweep(&term.database, &self.options);
        if term.retention.due().is_none_or(|due| due <= Instant::now()) {
            term.retention.step(&term.database, &self.options, &self.meter);
        }
    }

    /// Ends the current term and tries once to start a new one. The inner `Ok` has the lease's duration and the crash
    /// history. The inner `Err` is how long to wait.
    pub(crate) fn acquire(&mut self) -> Result<Result<(Duration, Crashes), Duration>, SourceError> {
        self.reading = None;
        self.term = None;

        let acquired = LeaseTerm::acquire(&self.options, self.epoch)?;
        if let Ok(term) = &acquired {
            // Gives the meter a reading of the database's clock.
            self.meter.clock_was(tokio::time::Instant::now(), term.now_us()?);
        }

        Ok(acquired.map(|term| {
            self.epoch = Some(term.epoch());
            let crashes = term.crashes;
            self.term = Some(term);
            (self.options.lease, crashes)
        }))
    }

    /// Extends the lease, and stores `last_error` and retention's error in it. Returns the lease's duration and
    /// the id of the stream's latest admin operation.
    pub(crate) fn renew(&mut self, last_error: Option<&str>) -> Result<(Duration, i64), SourceError> {
        let retention_error = self.meter.retention_trouble();
        let renewed = self.term()?.renew(last_error, retention_error.as_deref())?;

        let started = tokio::time::Instant::now();
        let now_us = self.term()?.now_us()?;
        self.meter.clock_was(started, now_us);
        Ok(renewed)
    }

    /// Ends the term and frees the lease, if this relay may still own it.
    pub(crate) fn release(&mut self, last_error: Option<&str>) -> Result<(), SourceError> {
        self.reading = None;

        match (self.term.take(), self.epoch.take()) {
            (Some(term), _) => term.release(last_error),
            (None, None) => Ok(()),
            // The term ended with an error, but this relay may still own the lease. Release it even if the stream is
            // halted.
            (None, own_epoch) => {
                let options = Arc::new(Options { halts: false, ..(*self.options).clone() });
                match LeaseTerm::acquire(&options, own_epoch)? {
                    Ok(term) => term.release(last_error),
                    Err(_wait) => Ok(()), // another relay holds the lease
                }
            }
        }
    }

    /// The current lease term. Without one, the error says that the lease is lost.
    pub(crate) fn term(&mut self) -> Result<&mut LeaseTerm, SourceError> {
        self.term.as_mut().ok_or_else(SourceError::lease_lost)
    }
}
