//! The thread that owns the connection: it answers requests one after the other, and polls for the one read that waits.
//! It never waits for anything but the next request and SQLite.

use super::Options;
use super::orphans::Orphans;
use super::tenure::Tenure;
use postbox_engine::{ClaimLimit, Crashes, HeldPage, HeldQuery, LogPage, SourceError, SourceMeter};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// While events come: the latency that polling adds is half of it.
const POLL_MIN: Duration = Duration::from_millis(2);
/// While none come: an event after a long silence waits for half of it, and an idle relay
/// costs less than one per cent of a core.
const POLL_MAX: Duration = Duration::from_millis(16);
/// With nothing to poll for.
const NOTHING: Duration = Duration::from_secs(3600);

pub(super) type Page = Result<LogPage<i64>, SourceError>;

pub(super) enum Request {
    Call(Box<dyn FnOnce(&mut Worker) + Send>),
    /// Answered once there is a page, or an error.
    Read(ClaimLimit, oneshot::Sender<Page>),
}

pub(super) struct Worker {
    options: Arc<Options>,
    tenure: Option<Tenure>,
    /// Of our last tenure: we may prolong it, also after an error.
    epoch: Option<i64>,
    reading: Option<(ClaimLimit, oneshot::Sender<Page>)>,
    /// When to look for it again, whatever else is asked meanwhile.
    poll_at: Instant,
    pause: Duration,
    meter: Arc<SourceMeter>,
    event_bytes_max: i64,
    orphans: Orphans,
}

impl Worker {
    pub(super) fn new(options: Arc<Options>, meter: Arc<SourceMeter>, event_bytes_max: i64) -> Worker {
        let (tenure, epoch, reading) = (None, None, None);
        Worker {
            options,
            meter,
            tenure,
            epoch,
            reading,
            poll_at: Instant::now(),
            pause: POLL_MIN,
            event_bytes_max,
            orphans: Orphans::new(),
        }
    }

    /// Until the last handle is dropped.
    pub(super) fn run(mut self, inbox: &Receiver<Request>) {
        loop {
            self.tidy();
            if self.poll_at <= Instant::now() {
                self.poll();
            }
            match inbox.recv_timeout(self.until_next()) {
                Ok(Request::Call(call)) => call(&mut self),
                Ok(Request::Read(limit, answer)) => {
                    self.reading = Some((limit, answer));
                    self.poll();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn until_next(&self) -> Duration {
        let tidy = self.tenure.as_ref().and_then(|t| t.retention.due());
        let tidy = tidy.map_or(NOTHING, |due| due.saturating_duration_since(Instant::now()));
        match self.reading {
            Some(_) => self.poll_at.saturating_duration_since(Instant::now()).min(tidy),
            None => tidy,
        }
    }

    /// Answers the waiting read if there is something to read.
    fn poll(&mut self) {
        let Some((limit, answer)) = self.reading.take().filter(|(_, answer)| !answer.is_closed()) else { return };
        let (asked, bytes_max) = (Instant::now(), self.event_bytes_max);
        let read = self.tenure().and_then(|tenure| tenure.read(limit, bytes_max));
        self.meter.polls.observe([asked.elapsed().as_micros() as u64]);
        match read.transpose() {
            None => {
                self.pause = (self.pause * 9 / 8).min(POLL_MAX);
                self.poll_at = Instant::now() + self.pause;
                self.reading = Some((limit, answer));
            }
            Some(page) => {
                self.pause = POLL_MIN;
                // Nobody listens any more only when a new tenure began, and that one reads anew.
                let _ = answer.send(page);
            }
        }
    }

    pub(super) fn held(&mut self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let bytes_max = self.event_bytes_max;
        self.tenure()?.held(query, bytes_max)
    }

    fn tidy(&mut self) {
        let Some(tenure) = &mut self.tenure else { return };
        self.orphans.sweep(&tenure.database, &self.options);
        if tenure.retention.due().is_none_or(|due| due <= Instant::now()) {
            tenure.retention.piece(&tenure.database, &self.options, &self.meter);
        }
    }

    /// See [`postbox_engine::Log::acquire`].
    pub(super) fn acquire(&mut self) -> Result<Result<(Duration, Crashes), Duration>, SourceError> {
        self.reading = None;
        self.tenure = None;
        let begun = Tenure::begin(&self.options, self.epoch)?;
        if let Ok(tenure) = &begun {
            self.meter.clock_was(tokio::time::Instant::now(), tenure.now_us()?);
        }
        Ok(begun.map(|tenure| {
            self.epoch = Some(tenure.epoch());
            let crashes = tenure.crashes;
            self.tenure = Some(tenure);
            (self.options.lease, crashes)
        }))
    }

    /// See [`postbox_engine::Log::renew`].
    pub(super) fn renew(&mut self, trouble: Option<&str>) -> Result<(Duration, i64), SourceError> {
        let retention = self.meter.retention_trouble();
        let proven = self.tenure()?.renew(trouble.or(retention.as_deref()))?;
        let (asked, now_us) = (tokio::time::Instant::now(), self.tenure()?.now_us()?);
        self.meter.clock_was(asked, now_us);
        Ok(proven)
    }

    pub(super) fn release(&mut self, trouble: Option<&str>) -> Result<(), SourceError> {
        self.reading = None;
        match (self.tenure.take(), self.epoch.take()) {
            (Some(tenure), _) => tenure.end(trouble),
            (None, None) => Ok(()),
            // The tenure ended with an error, and the lease may still be ours, whatever is dead.
            (None, mine) => {
                let options = Arc::new(Options { halts: false, ..(*self.options).clone() });
                Tenure::begin(&options, mine)?.map_or(Ok(()), |tenure| tenure.end(trouble))
            }
        }
    }

    pub(super) fn tenure(&mut self) -> Result<&mut Tenure, SourceError> {
        self.tenure.as_mut().ok_or_else(SourceError::lease_lost)
    }
}
