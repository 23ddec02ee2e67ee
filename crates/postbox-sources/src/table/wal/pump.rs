//! Reads a stream's events: first from the spool, and then from the WAL.
//!
//! It also keeps the slot from growing. If the engine does not keep up and the unconfirmed WAL exceeds its limit, the
//! events move into the spool, so that the slot can advance without them being sent.

use super::copies::Copies;
use super::position::{Lsn, Position};
use super::receiver::Receiver;
use super::start::{self, Started};
use super::store::WalStore;
use super::{Context, slot, standbys};
use crate::shared::capture::{ChangeReader, Mark, Origin, Page, Read, Unrecorded};
use crate::shared::lease::{Demand, Holder};
use crate::shared::size_limit;
use crate::table::held_events::HeldEvents;
use crate::table::leases::{TableLease, TableLeases};
use crate::table::polled::PAGE_BYTES_MAX;
use crate::table::rows::{Detail, Fetcher};
use async_trait::async_trait;
use postbox_engine::{ClaimLimit, PageBuilder, SourceError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// A page has at most this many events, so that sending starts while more of them arrive.
const PAGE_EVENTS_MAX: usize = 2_000;
/// How often the checkpoint is confirmed, and the size of the unconfirmed WAL and the publication are checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Without events, the checkpoint follows the WAL at this interval, because storing it writes WAL too.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// It follows sooner once this much WAL has passed, which is one segment by default.
const IDLE_BYTES: u64 = 16 << 20;
/// A standby may be stopped for this many checks, as during a restart, before the lease term ends.
const STANDBY_FAILURES_MAX: u32 = 2;

pub(crate) struct Pump {
    context: Arc<Context>,
    receiver: Receiver,
    unrecorded: Arc<Unrecorded<WalStore>>,
    /// The position that the server may be told.
    confirmed: watch::Sender<u64>,
    fetcher: Fetcher,
    limit: ClaimLimit,
    /// The slot's name, if standbys can hold it back.
    failover_slot: Option<String>,
    /// The checks in a row that found such a standby stopped.
    standby_failures: u32,
    /// Half of `max_slot_wal_keep_size` at most, so that spooling begins before the slot is in danger.
    wal_bytes_max: u64,
    watch_at: Instant,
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

#[async_trait]
impl ChangeReader for Pump {
    type Leases = TableLeases;
    type Store = WalStore;

    const HOLDS_LOG: bool = true;

    async fn open(
        holder: &Arc<Holder>,
        lease: &Arc<TableLease>,
    ) -> Result<(Pump, Arc<Unrecorded<WalStore>>), SourceError> {
        let context = Arc::new(Context {
            copies: lease.mapping.clone(),
            config: lease.config.clone(),
            lease: lease.fence.clone(),
            writing: lease.writing.clone(),
            reading: lease.reading.clone(),
            event_bytes_max: size_limit::clamp(holder.event_bytes_max),
        });
        let limit = ClaimLimit {
            events_max: PAGE_EVENTS_MAX.min(holder.window.events_max),
            bytes_max: PAGE_BYTES_MAX.min(holder.window.bytes_max),
        };
        let confirmed = watch::Sender::new(0);
        let baseline = lease.stored.baseline(&lease.mapping)?;
        let Started { plan, replication, position, tracker } =
            Box::pin(start::start(&context, baseline, confirmed.subscribe())).await?;
        let copies = Copies { mapping: &context.copies, stream: &context.config.stream };
        let spool_bytes = copies.spool_bytes(&context.reading).await?;
        let store = WalStore { context: context.clone(), held: HeldEvents::start(holder, lease) };
        let unrecorded = Arc::new(Unrecorded::new(store, position, spool_bytes));
        let kept = plan.slot.server.keep_bytes.map_or(u64::MAX, |bytes| bytes / 2);
        let pump = Pump {
            fetcher: Fetcher::new(context.copies.clone(), Detail::Full, context.event_bytes_max),
            wal_bytes_max: plan.decoder.wal.options.wal_bytes_max.min(kept),
            receiver: Receiver::new(context.clone(), (replication, plan.decoder, tracker), position, limit),
            context,
            unrecorded: unrecorded.clone(),
            confirmed,
            limit,
            failover_slot: plan.slot.server.has_failover_slots.then_some(plan.slot.name),
            standby_failures: 0,
            watch_at: Instant::now(),
            passed: (position, Instant::now()),
            handed_out: 0,
            spool_until: None,
            problem: None,
            unconfirmed_bytes: u64::MAX,
            reported_waiting: None,
            is_spool_full: false,
        };
        Ok((pump, unrecorded))
    }

    async fn next(&mut self, demand: &mut Demand<Mark>) -> Result<Read<Position>, SourceError> {
        let mut wanted = None;
        loop {
            if self.watch_at <= Instant::now() {
                Box::pin(self.watch(wanted.is_some())).await?;
                self.watch_at = Instant::now() + WATCH_INTERVAL;
            }
            self.receiver.process().await?;
            if self.problem.is_none() && self.receiver.tracker.problem.is_some() {
                self.watch_at = Instant::now(); // before anything else is sent
                continue;
            }
            wanted = demand.current();
            let mut has_progressed = Box::pin(self.spool()).await?;
            if let Some(events_max) = wanted {
                match Box::pin(self.read(events_max)).await? {
                    Some(Read { page, origin: Origin::Spool(_) }) if page.events.is_empty() => has_progressed = true,
                    Some(read) => return Ok(read),
                    None => {}
                }
            }
            if has_progressed {
                continue;
            }
            let ready_at = self.receiver.ready_at.filter(|_| wanted.is_some() && self.spool_until.is_none());
            tokio::select! {
                biased; // the loop does everything that is ready, so the order does not matter
                events_max = demand.wait(), if wanted.is_none() => wanted = Some(events_max),
                received = self.receiver.wait(), if !self.receiver.is_full() => received?,
                () = sleep_until(ready_at.map_or(self.watch_at, |at| at.min(self.watch_at))) => {}
            }
        }
    }
}

impl Pump {
    /// The next page, if one is ready.
    async fn read(&mut self, events_max: usize) -> Result<Option<Read<Position>>, SourceError> {
        let (passed, passed_at) = self.passed;
        let end = self.receiver.position;
        let is_ready = match self.receiver.ready_at {
            Some(at) => self.receiver.is_full() || at <= Instant::now(),
            None => {
                end > passed && (passed_at.elapsed() >= IDLE_INTERVAL || end.lsn.bytes_since(passed.lsn) >= IDLE_BYTES)
            }
        };
        if self.handed_out < passed.events {
            return self.read_spool(events_max).await.map(Some);
        }
        if !is_ready || self.spool_until.is_some() {
            return Ok(None);
        }
        let committed_at = self.receiver.batch.first().map(|change| change.committed_at);
        self.handed_out = end.events;
        Ok(Some(Read::from_log(self.take_batch().await?, end, committed_at)))
    }

    async fn take_batch(&mut self) -> Result<Page, SourceError> {
        let changes = self.receiver.take();
        self.passed = (self.receiver.position, Instant::now());
        Ok(self.receiver.decoder.decode(&self.context.reading, changes).await?.finish())
    }

    async fn read_spool(&mut self, events_max: usize) -> Result<Read<Position>, SourceError> {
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
            return Ok(Read { page: Page::default(), origin: Origin::Spool(0) });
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
        Ok(Read { page: Page { events: events.finish(), delays, ..Page::default() }, origin: Origin::Spool(bytes) })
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

    async fn watch(&mut self, is_engine_waiting: bool) -> Result<(), SourceError> {
        // Read first, so that the baseline's snapshot shows every transaction before the position that is confirmed.
        let recorded = self.unrecorded.recorded();
        let stored = recorded.checkpoint().lsn;
        let context = self.context.clone();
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
        if self.problem.is_none() && stored.0 > *self.confirmed.borrow() {
            let baseline = context.store_baseline(&self.receiver.tracker);
            let durable = self.unrecorded.make_durable(recorded, baseline).await?;
            self.confirmed.send_replace(durable.into_checkpoint().lsn.0);
        }
        let unconfirmed = current.bytes_since(stored);
        let is_growing = unconfirmed >= std::mem::replace(&mut self.unconfirmed_bytes, unconfirmed);
        let is_engine_behind = !is_engine_waiting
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
