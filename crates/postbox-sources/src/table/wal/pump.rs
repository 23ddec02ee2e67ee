//! The task that reads a stream's events: first from the spool, and then from the WAL.
//!
//! It also keeps the slot from growing. If the engine does not keep up and the unconfirmed WAL exceeds its limit, the
//! events move into the spool, so that the slot can advance without them being sent.

use super::Context;
use super::copies::Copies;
use super::decode::Page;
use super::position::{Lsn, Position};
use super::receiver::Receiver;
use super::slot;
use super::standbys;
use super::start::Started;
use super::unrecorded::{Place, Read, Unrecorded};
use crate::table::read::{Mark, PageRequest};
use crate::table::rows::{Detail, Fetcher};
use postbox_engine::{ClaimLimit, LogPage, PageBuilder, SourceError};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until};

/// How often the checkpoint is confirmed, and the size of the unconfirmed WAL and the publication are checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Without events, the checkpoint follows the WAL at this interval, because storing it writes WAL too.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// It follows sooner once this much WAL has passed, which is one segment by default.
const IDLE_BYTES: u64 = 16 << 20;
/// A standby may be stopped for this many checks, as during a restart, before the lease term ends.
const STANDBY_FAILURES_MAX: u32 = 2;

pub(super) struct Pump {
    context: Arc<Context>,
    receiver: Receiver,
    unrecorded: Arc<Unrecorded>,
    fetcher: Fetcher,
    limit: ClaimLimit,
    /// The slot's name, if standbys can hold it back.
    failover_slot: Option<String>,
    /// The checks in a row that found such a standby stopped.
    standby_failures: u32,
    /// Half of `max_slot_wal_keep_size` at most, so that spooling begins before the slot is in danger.
    wal_bytes_max: u64,
    request: Option<PageRequest>,
    pages: u64,
    /// The position after everything that was handed out or spooled, and when it last moved.
    passed: (Position, Instant),
    /// The number of the last event that was handed out. Later ones, up to `passed`, are in the spool.
    handed_out: i64,
    /// Events go into the spool until this position.
    spool_until: Option<Lsn>,
    /// Why the stream stops at `spool_until`.
    problem: Option<String>,
    unconfirmed_bytes: u64,
    reported_waiting: Option<(usize, Option<i64>)>,
    is_spool_full: bool,
}

impl Pump {
    pub(super) fn new(context: Arc<Context>, started: Started, unrecorded: Arc<Unrecorded>, limit: ClaimLimit) -> Pump {
        let Started { plan, replication, position, tracker } = started;
        let kept = plan.slot.server.keep_bytes.map_or(u64::MAX, |bytes| bytes / 2);
        Pump {
            fetcher: Fetcher::new(context.copies.clone(), Detail::Full, context.event_bytes_max),
            wal_bytes_max: plan.decoder.wal.options.wal_bytes_max.min(kept),
            receiver: Receiver::new(context.clone(), (replication, plan.decoder, tracker), position, limit),
            context,
            unrecorded,
            limit,
            failover_slot: plan.slot.server.has_failover_slots.then_some(plan.slot.name),
            standby_failures: 0,
            request: None,
            pages: 0,
            passed: (position, Instant::now()),
            handed_out: 0,
            spool_until: None,
            problem: None,
            unconfirmed_bytes: u64::MAX,
            reported_waiting: None,
            is_spool_full: false,
        }
    }

    /// Runs until an error ends the lease term.
    pub(super) async fn run(
        &mut self,
        requests: &mut UnboundedReceiver<PageRequest>,
    ) -> Result<Infallible, SourceError> {
        let mut watch_at = Instant::now();
        loop {
            if watch_at <= Instant::now() {
                Box::pin(self.watch()).await?;
                watch_at = Instant::now() + WATCH_INTERVAL;
            }
            self.receiver.process().await?;
            if self.problem.is_none() && self.receiver.tracker.problem.is_some() {
                watch_at = Instant::now(); // before anything else is sent
                continue;
            }
            self.request = self.request.take().or_else(|| requests.try_recv().ok());
            let has_spooled = Box::pin(self.spool()).await?;
            if Box::pin(self.serve()).await? || has_spooled {
                continue;
            }
            let ready_at = self.receiver.ready_at.filter(|_| self.request.is_some() && self.spool_until.is_none());
            tokio::select! {
                biased; // the loop does everything that is ready, so the order does not matter
                Some(request) = requests.recv(), if self.request.is_none() => self.request = Some(request),
                received = self.receiver.wait(), if !self.receiver.is_full() => received?,
                () = sleep_until(ready_at.map_or(watch_at, |at| at.min(watch_at))) => {}
            }
        }
    }

    /// Answers the engine's request if there is a page. Returns whether anything was read.
    async fn serve(&mut self) -> Result<bool, SourceError> {
        let Some((events_max, _)) = self.request else { return Ok(false) };
        let (passed, passed_at) = self.passed;
        let end = self.receiver.position;
        let is_ready = match self.receiver.ready_at {
            Some(at) => self.receiver.is_full() || at <= Instant::now(),
            None => {
                end > passed && (passed_at.elapsed() >= IDLE_INTERVAL || end.lsn.bytes_since(passed.lsn) >= IDLE_BYTES)
            }
        };
        let (page, place) = if self.handed_out < passed.events {
            self.read_spool(events_max).await?
        } else if is_ready && self.spool_until.is_none() {
            let committed_at = self.receiver.batch.first().map(|change| change.committed_at);
            self.handed_out = end.events;
            (self.take_batch().await?, Place::Wal { end, read_at: Instant::now(), committed_at })
        } else {
            return Ok(false);
        };
        if page.events.is_empty() && matches!(place, Place::Spool(_)) {
            return Ok(true);
        }
        self.pages += 1;
        let mark = Mark { page: self.pages, checkpoint: None, closed: None };
        let reply = LogPage { events: page.events.clone(), delays: page.delays.clone(), mark };
        self.unrecorded.push(Read { number: self.pages, page, place });
        if let Some((_, requester)) = self.request.take() {
            let _ = requester.send(Ok(reply)); // the receiver lives as long as the term
        }
        Ok(true)
    }

    async fn take_batch(&mut self) -> Result<Page, SourceError> {
        let changes = self.receiver.take();
        self.passed = (self.receiver.position, Instant::now());
        Ok(self.receiver.decoder.decode(&self.context.reading, changes).await?.finish())
    }

    async fn read_spool(&mut self, events_max: usize) -> Result<(Page, Place), SourceError> {
        let Context { copies, config, reading, .. } = &*self.context;
        let sql = format!(
            "SELECT row_key, number, spool_bytes FROM {} AND number > {} ORDER BY number LIMIT {}",
            Copies { mapping: copies, stream: &config.stream }.spool(),
            self.handed_out,
            events_max.clamp(1, self.limit.events_max),
        );
        let listed = reading.query("read the spool", sql).await?;
        if listed.is_empty() {
            self.handed_out = self.passed.0.events;
            return Ok((Page::default(), Place::Spool(0)));
        }
        let keys: Vec<String> = listed.iter().map(|row| row.text(0)).collect();
        let fetch = self.fetcher.fetch(reading, &keys, self.limit.bytes_max).await?;
        let (mut events, mut delays, mut bytes) = (PageBuilder::default(), Vec::new(), 0);
        for (key, row) in keys.iter().zip(&listed).take(fetch.keys) {
            self.handed_out = row.int(1);
            let Some(copy) = fetch.rows.get(key) else { continue };
            delays.extend(copy.delayed_until().map(|due| (events.len() as u32, due)));
            copy.push(copies, &mut events, (self.handed_out, 0), None);
            bytes += row.int(2).unsigned_abs();
        }
        Ok((Page { events: events.finish(), delays }, Place::Spool(bytes)))
    }

    /// Moves the batch into the spool, if that is due. Returns whether it was.
    async fn spool(&mut self) -> Result<bool, SourceError> {
        let end = self.receiver.position;
        if self.receiver.is_stuck {
            let name = &self.receiver.tracker.publication.name;
            let problem = format!("publication {name} did not exist when the next changes were written");
            self.problem.get_or_insert(problem);
            self.spool_until = Some(end.lsn);
        }
        let Some(until) = self.spool_until.filter(|until| end.lsn >= *until || self.receiver.is_full()) else {
            return Ok(false);
        };
        let page = self.take_batch().await?;
        let spool_bytes = self.unrecorded.spool(&page, end).await?;
        match self.problem.clone() {
            Some(problem) if end.lsn >= until => {
                let stop = self.context.update_slot(&format!("problem = {}", self.context.copies.stored(&problem)));
                self.context.write("stop the stream", None, vec![stop]).await?;
                return Err(slot::lost(&self.context.config.stream, &problem));
            }
            None if end.lsn >= until || !self.has_room(spool_bytes) => self.spool_until = None,
            _ => {}
        }
        Ok(true)
    }

    fn has_room(&mut self, spool_bytes: u64) -> bool {
        let is_full = spool_bytes >= self.receiver.decoder.wal.options.spool_bytes_max;
        if is_full && !self.is_spool_full {
            tracing::warn!(
                stream = %self.context.config.stream,
                "the spool is full, so the replication slot grows; hint: restore the sink, or raise spool_bytes_max"
            );
        }
        self.is_spool_full = is_full;
        !is_full
    }

    async fn watch_standbys(&mut self) -> Result<(), SourceError> {
        let Some(slot) = &self.failover_slot else { return Ok(()) };
        let checked = standbys::require_running(&self.context.reading, slot).await;
        self.standby_failures = if checked.is_ok() { 0 } else { self.standby_failures + 1 };
        if self.standby_failures > STANDBY_FAILURES_MAX { checked } else { Ok(()) }
    }

    async fn watch(&mut self) -> Result<(), SourceError> {
        // Read first, so that the baseline's snapshot shows every transaction before the position that is confirmed.
        let (context, stored) = (self.context.clone(), self.unrecorded.stored());
        self.receiver.refresh().await?;
        self.watch_standbys().await?;
        let sql = format!("SELECT pg_current_wal_flush_lsn(), {}", context.copies.dialect.now());
        let server = context.reading.query_one("read the WAL position", sql).await?;
        let (current, now) = (slot::lsn(&server, 0).unwrap_or_default(), server.int(1));
        // The slot of a stopped stream grows until it is lost, so what it has is saved first.
        if let (None, Some(problem)) = (&self.problem, &self.receiver.tracker.problem) {
            (self.problem, self.spool_until) = (Some(problem.clone()), Some(current));
        }
        let waiting = self.unrecorded.waiting().await;
        self.receiver.tracker.baseline.pass(stored);
        if self.problem.is_none() {
            self.unrecorded.confirm(stored, &self.receiver.tracker).await?;
        }
        let unconfirmed = current.bytes_since(stored);
        let is_growing = unconfirmed >= std::mem::replace(&mut self.unconfirmed_bytes, unconfirmed);
        let is_engine_behind = self.request.is_none()
            || self.handed_out < self.passed.0.events
            || waiting.read_at.is_some_and(|at| at.elapsed() >= WATCH_INTERVAL);
        let must_spool = unconfirmed > self.wal_bytes_max && is_growing && is_engine_behind;
        if must_spool && self.spool_until.is_none() && self.has_room(waiting.spool_bytes) {
            tracing::info!(stream = %context.config.stream, wal_bytes = unconfirmed, "the sink is behind, moving events from the WAL to the spool");
            self.spool_until = Some(current);
        }
        // Only the relay can see the events in the WAL, so it stores their age for `postbox status`.
        let oldest = waiting.committed_at.or(self.receiver.batch.first().map(|change| change.committed_at));
        let oldest = oldest.filter(|time| now - time > WATCH_INTERVAL.as_micros() as i64);
        let report = (oldest.map_or(0, |_| waiting.events + self.receiver.batch.len()), oldest);
        if self.reported_waiting.replace(report) != Some(report) {
            let since = oldest.map_or("NULL".into(), |time| time.to_string());
            let update = context.update_slot(&format!("waiting = {}, waiting_since = {since}", report.0));
            context.write_progress("store the stream's lag", None, false, vec![update]).await?;
        }
        Ok(())
    }
}
