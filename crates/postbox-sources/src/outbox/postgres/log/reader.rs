//! The reader task: polls the outbox and sends pages of events into a bounded channel, ahead of the engine.
//!
//! A window is the set of events that became visible between two snapshots, `since` and `until`. Within a window, ids
//! follow the order in which writers took their locks. One poll returns a small window; `window` pages through a large
//! one. A reader may also lead, which means that it reads for other shards too (see `shared_reader`).
//!
//! If the channel is full, the page is parked. After `SEND_TIMEOUT` the reader drops its connection, because an open
//! statement would hold back vacuum.

mod waking;
mod window;

use super::pacing::{Observation, PollPacer};
use super::read_sql::ReadSql;
use super::shared_reader::{Feed, FeedHandle, Leadership, Pages, PendingJoin, ReaderCoordinator, SharingKey};
use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::state::cursor::{EMPTY_SNAPSHOT, Mark};
use crate::outbox::postgres::state::id_bounds::{self, Bounds};
use crate::outbox::postgres::state::lease;
use postbox_engine::{SourceError, SourceMeter};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, unavailable, with_timeout};
use postbox_postgres::internal::listener::Subscription;
use postbox_postgres::internal::session::{Role, Session, connect};
use postbox_postgres::internal::wire::{Columns, Wire};
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio_postgres::Statement;

/// How long a partly read result may wait for the engine to accept a page.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The total time for one result whose pages are accepted slowly. The server cancels a statement after a minute.
const RESULT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a slow shard reads by itself, so that it rarely delays the others.
const SOLO_PERIOD: Duration = Duration::from_secs(60);
/// A shard also counts as slow if it alone blocked the others for this long within `SOLO_PERIOD`, and for three times
/// as long as any other shard did.
const BLOCKING_MAX: Duration = Duration::from_secs(4);
/// A proxy or firewall may have closed a connection that was idle for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// The largest distance, in ids, over which the other shards wait for a shard to catch up.
const CATCH_UP_IDS_MAX: i64 = 100_000;
/// How long a shard without events may keep its cursor where it is.
const CURSOR_IDLE_MAX: Duration = Duration::from_secs(600);

/// The settings and statements with which one lease term reads.
pub(super) struct ReaderContext {
    pub(super) options: Arc<PostgresOptions>,
    pub(super) owner: String,
    pub(super) epoch: i64,
    /// The backend process id of the settle connection. See `lease::require_same_server`.
    pub(super) settler: i32,
    pub(super) reads: ReadSql,
    pub(super) poll_interval: Duration,
    /// A lower limit on the events per page during poison isolation, and otherwise `usize::MAX`.
    pub(super) page_max: Arc<AtomicUsize>,
}

impl ReaderContext {
    /// A reading connection with its statements prepared.
    pub(super) async fn open(&self) -> Result<Wire, SourceError> {
        let session = connect(&self.options.url, Role::Reader).await?;
        lease::require_same_server(&session, self.settler, &self.options, &self.owner, self.epoch).await?;
        let mut wire = session.into_wire().await?;
        let ReadSql { poll, peek, open, ids, next_id, late, page, .. } = &self.reads;
        for (name, sql) in [
            ("poll", poll),
            ("peek", peek),
            ("open", open),
            ("ids", ids),
            ("next_id", next_id),
            ("late", late),
            ("page", page),
        ] {
            wire.prepare(name, sql).await?;
        }
        Ok(wire)
    }
}

pub(super) struct Reader {
    context: ReaderContext,
    /// Absent after a page was parked, or while it is in use.
    wire: Option<Wire>,
    settler: Arc<Session>,
    barrier: Statement,
    wake: Arc<Subscription>,
    meter: Arc<SourceMeter>,
    pacer: PollPacer,
    /// False if the role may not read the wake lease. The reader then does not rely on notifications.
    sees_wake: bool,
    /// Present while this reader leads the shared read.
    lead: Option<Leadership>,
    /// Where the next page begins.
    at: Mark,
    /// The shards that this reader reads for. Its own shard comes first.
    feeds: Vec<FeedHandle>,
    /// Whether any feed has a full page.
    full: bool,
    /// Ids in one page request.
    width: i64,
    /// The `since` and `until` of the last large window, and its bounds: paging may be parked and resumed often.
    bounds: Option<([Arc<str>; 2], Bounds)>,
    coordinator: Arc<ReaderCoordinator>,
    /// Makes the leader wait for this reader until it has joined or decided to read by itself.
    pending_join: Option<PendingJoin>,
    /// The reader does not share before this time.
    solo_until: Instant,
    /// Whether the first poll is still to come.
    is_first_poll: bool,
    /// When the feeds' `blocked_others` times were last reset.
    blocking_reset_at: Instant,
    /// The last two snapshots that this reader took, each with the database time in microseconds just before it. An
    /// event that a snapshot does not see was committed after that time.
    snapshots: [(Arc<str>, i64); 2],
    /// A database time at which none of the events being read was committed yet, or 0 if unknown.
    invisible_at: i64,
}

/// Columns of a poll's row before those of the event: snapshot, wake lease, id sequence, events found, and row number.
const HEAD_COLUMNS: usize = 5;

/// What a poll found.
enum Found {
    /// All new events, if any.
    Events(Observation),
    /// More events than one poll returns. Carries the value of the id sequence.
    Window(i64),
}

impl Reader {
    pub(super) async fn new(
        context: ReaderContext,
        wire: Wire,
        settler: Arc<Session>,
        wake: Arc<Subscription>,
        meter: Arc<SourceMeter>,
        (sharing_key, pending_join): (SharingKey, PendingJoin),
        at: Mark,
    ) -> Result<(Reader, Pages), SourceError> {
        let barrier =
            with_timeout(STATEMENT_TIMEOUT, "prepare the reader's statements", settler.prepare(&context.reads.barrier))
                .await?;
        let (feed, pages) = Feed::new(context.options.shard, sharing_key, at.clone());
        let pacer = PollPacer::new(Instant::now(), context.poll_interval);
        let reader = Reader {
            width: i64::try_from(context.options.page_events_max).expect("the page size is bounded"),
            context,
            wire: Some(wire),
            settler,
            barrier,
            wake,
            meter,
            pacer,
            sees_wake: true,
            at,
            feeds: vec![FeedHandle::own(feed)],
            full: false,
            bounds: None,
            coordinator: pending_join.coordinator(),
            pending_join: Some(pending_join),
            lead: None,
            solo_until: Instant::now(),
            is_first_poll: true,
            blocking_reset_at: Instant::now(),
            snapshots: [(EMPTY_SNAPSHOT.into(), 0), (EMPTY_SNAPSHOT.into(), 0)],
            invisible_at: 0,
        };
        Ok((reader, pages))
    }

    /// Reads until the lease term ends or the database fails. The error is the last item sent on the channel.
    pub(super) async fn run(mut self) {
        loop {
            let Err(error) = self.read_loop().await;
            let Some(own) = self.feeds.first_mut() else { return };
            if self.lead.is_none() {
                return own.fail(error).await;
            }
            // Another shard's event may have caused the error, and its own reader will then report it. Retry once
            // alone.
            own.discard_page();
            (self.at, self.wire, self.full) = (own.at.clone(), None, false);
            self.solo_until = Instant::now() + SOLO_PERIOD;
            self.read_alone();
        }
    }

    async fn read_loop(&mut self) -> Result<std::convert::Infallible, SourceError> {
        // The sequence may have been restarted while no relay watched it.
        let mut wire = self.take_connection().await?;
        id_bounds::bounds(&mut wire, &self.context.options.stream, &self.at.since, None).await?;
        self.wire = Some(wire);
        loop {
            self.flush_parked().await?;
            if self.at.until.is_none() {
                self.lead_or_follow().await?;
                self.pending_join = None;
            }
            if self.at.until.is_some() {
                self.gather().await?;
                self.read_window().await?; // usually the short remainder of a window after a restart
                self.pacer = PollPacer::new(Instant::now(), self.context.poll_interval);
                continue;
            }
            // In a large backlog few events may belong to this shard, and a poll would scan all the others to find
            // them.
            if self.context.options.shards > 1 && std::mem::take(&mut self.is_first_poll) {
                let mut wire = self.take_connection().await?;
                let sequence_value =
                    wire.query_one("open", &[], |mut row| (row.text(), row.i64()).1).await?.unwrap_or_default();
                self.wire = Some(wire);
                if &*self.at.since == EMPTY_SNAPSHOT || sequence_value - self.at.sequence_value > CATCH_UP_IDS_MAX {
                    self.open_window(sequence_value).await?; // with the stored value, the next window would rescan
                    continue;
                }
            }
            let elsewhere = self.lead.as_ref().map(Leadership::receive).unwrap_or_default();
            let elsewhere = self.join(elsewhere);
            let begun = Instant::now();
            let seen = match self.poll("").await? {
                Found::Events(seen) => seen,
                Found::Window(sequence_value) => {
                    drop(elsewhere);
                    self.open_window(sequence_value).await?;
                    continue;
                }
            };
            for lent in elsewhere {
                self.catch_up(lent).await;
            }
            self.wait_for_writes(begun, seen).await?;
        }
    }

    /// Waits until the engine accepts this shard's parked page. The other shards continue without this reader.
    async fn flush_parked(&mut self) -> Result<(), SourceError> {
        if self.feeds[0].is_parked() {
            self.pending_join = None;
            self.wire = None; // the wait may be long, and proxies close idle connections
            self.read_alone();
            self.width = i64::try_from(self.context.options.page_events_max).expect("the page size is bounded");
            self.feeds[0].send_parked().await?;
        }
        Ok(())
    }

    /// If another reader leads, lends it this shard's feed and waits to get the feed back. Returns when this reader has
    /// to read, either as the leader or alone.
    async fn lead_or_follow(&mut self) -> Result<(), SourceError> {
        loop {
            self.flush_parked().await?;
            // Poison isolation reads only a few events at a time.
            let isolating = self.context.page_max.load(Relaxed) < usize::MAX;
            let solo =
                isolating || Instant::now() < self.solo_until || self.feeds[0].sharing_key.state_session.is_closed();
            if self.context.options.shards == 1 || solo {
                self.read_alone();
                return Ok(());
            }
            if self.lead.is_none() {
                self.lead = self.coordinator.lead(&self.wake.notified, &self.feeds[0].sharing_key);
            }
            if self.lead.is_some() {
                return Ok(());
            }
            self.read_alone(); // leaves only this shard's feed to lend
            let lent = self.coordinator.lend(&mut self.feeds);
            self.pending_join = None;
            let Some(back) = lent else { return Ok(()) };
            let lent = Instant::now();
            let (mut own, pending_join) =
                back.await.map_err(|_| unavailable("PostgreSQL: the shared reader stopped unexpectedly"))?;
            self.pending_join = Some(pending_join);
            self.at = own.at.clone();
            if lent.elapsed() > IDLE_MAX {
                self.wire = None;
            }
            if std::mem::take(&mut own.slow) {
                self.solo_until = Instant::now() + SOLO_PERIOD;
            }
            own.blocked_others = Duration::ZERO;
            let served = std::mem::take(&mut own.served);
            if served {
                self.pacer = PollPacer::new(Instant::now(), self.context.poll_interval);
            }
            self.feeds.push(FeedHandle::own(own));
            if !served && !self.feeds[0].is_parked() {
                return Ok(()); // too far from the leader's position, so read alone first
            }
        }
    }

    /// Collects the other shards before a large window, because none can join in the middle of it. After a restart each
    /// shard is at its own last event, so shards that are close together first catch up with the furthest one.
    async fn gather(&mut self) -> Result<(), SourceError> {
        let Some(lead) = &self.lead else { return Ok(()) };
        let lent = lead.gather().await;
        let elsewhere = self.join(lent);
        let ahead = elsewhere.iter().map(|lent| lent.at.clone()).filter(|at| self.at.is_near(at));
        if let Some(furthest) = ahead
            .max_by_key(|at| snapshot_order(&at.since))
            .filter(|at| snapshot_order(&at.since) > snapshot_order(&self.at.since))
        {
            self.poll(&furthest.since).await?;
            if self.at.since == furthest.since {
                self.at.sequence_value = furthest.sequence_value; // match the other shards, not the current value
            }
        }
        for lent in elsewhere {
            self.catch_up(lent).await; // a shard that cannot catch up reads by itself
        }
        if self.feeds.len() == 1 {
            self.lead = None; // the others may read together meanwhile
        }
        Ok(())
    }

    /// Gives up the leadership and returns all borrowed feeds.
    fn read_alone(&mut self) {
        self.lead = None;
        self.feeds.truncate(1);
    }

    /// Adopts the feeds that are at this reader's position, and returns the rest.
    fn join(&mut self, lent: Vec<FeedHandle>) -> Vec<FeedHandle> {
        if self.lead.is_none() {
            return lent;
        }
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            lent.into_iter().partition(|lent| lent.can_join(&self.feeds[0], &self.at));
        for mut lent in here {
            self.feeds.retain(|feed| feed.shard != lent.shard); // drop the feed of an earlier lease term
            lent.served = true;
            self.feeds.push(lent);
        }
        elsewhere
    }

    /// Reads a feed that is slightly behind up to this reader's position and adopts it. Any other feed returns to its
    /// owner.
    async fn catch_up(&mut self, lent: FeedHandle) {
        if self.lead.is_none()
            || !lent.at.is_near(&self.at)
            || snapshot_order(&lent.at.since) > snapshot_order(&self.at.since)
        {
            return;
        }
        let here = std::mem::replace(&mut self.at, lent.at.clone());
        let feeds = std::mem::replace(&mut self.feeds, vec![lent]);
        let read = self.poll(&here.since).await;
        let mut fetched = std::mem::replace(&mut self.feeds, feeds);
        fetched.iter_mut().for_each(|lent| lent.slow = lent.is_parked());
        self.at = here;
        if read.is_ok() {
            drop(self.join(fetched));
        } // otherwise the connection or the other shard's lease is lost, which the next poll detects
    }

    /// Reads, in one statement, the events that became visible since the last poll. The new position is the snapshot
    /// `until`, or the statement's own snapshot if `until` is empty.
    async fn poll(&mut self, until: &str) -> Result<Found, SourceError> {
        let (mut wire, asked, asked_us) = (self.take_connection().await?, Instant::now(), self.meter.database_us());
        let shard_filter = self.shard_filter();
        self.invisible_at = self.snapshot_time(&self.at.since);
        wire.send_query("poll", &with_shards(&[&self.at.since, until], &shard_filter)).await?;
        let mut first = wire.row().await?.ok_or_else(|| unavailable("PostgreSQL: a poll returned no row"))?;
        let took = asked.elapsed();
        self.meter.polls.observe([u64::try_from(took.as_micros()).unwrap_or(u64::MAX)]);
        let now: Arc<str> = first.text().expect("a snapshot is not null").into();
        let writers_skip = self.writers_skip(first.i64());
        let (sequence_value, found) = (first.i64().unwrap_or_default(), first.i64().unwrap_or_default());
        let nth = first.i64();
        if sequence_value < self.at.sequence_value {
            return Err(unavailable("PostgreSQL: the sequence outbox_id_seq moved backwards; reloading the cursor"));
        }
        if nth.is_some() && self.id_of(first) < 1 {
            return Err(id_bounds::reused_id_error());
        }
        if until.is_empty() {
            self.record_snapshot(&now, asked_us);
        }

        let drawn = sequence_value.abs_diff(self.at.sequence_value);
        let events = Found::Events(Observation { drawn, events: found.unsigned_abs(), writers_skip, took: Some(took) });
        if nth.is_none()
            || found > i64::try_from(self.context.options.poll_events_max).expect("the poll size is bounded")
        {
            wire.finish().await?;
            self.wire = Some(wire);
            if nth.is_some() {
                return Ok(Found::Window(sequence_value));
            }
            self.at = Mark { since: now, until: None, last_id: 0, sequence_value };
            self.offer(false).await?;
            return Ok(events);
        }

        self.at = Mark { until: Some(now.clone()), last_id: 0, sequence_value, ..self.at.clone() };
        self.push_event(first);
        while let Some(mut row) = wire.row().await? {
            row.nth(HEAD_COLUMNS - 1);
            if self.page_ends_before(row) && !self.offer_partial(asked).await? {
                return Ok(events); // the rest is paged once the engine accepts pages again
            }
            self.push_event(row);
        }
        self.wire = Some(wire);
        self.at = Mark { since: now, until: None, last_id: 0, sequence_value };
        self.offer(false).await?;
        Ok(events)
    }

    fn record_snapshot(&mut self, snapshot: &Arc<str>, at_us: Option<i64>) {
        self.snapshots.rotate_left(1);
        self.snapshots[1] = (snapshot.clone(), at_us.unwrap_or_default());
    }

    fn snapshot_time(&self, snapshot: &str) -> i64 {
        self.snapshots.iter().rev().find(|(known, _)| **known == *snapshot).map_or(0, |(_, at_us)| *at_us)
    }

    /// Opens a large window. First writes the barrier: a cursor row that records the id sequence's value and commits
    /// before the snapshot `until` is taken. The following window uses that value as its id floor.
    async fn open_window(&mut self, sequence_value: i64) -> Result<(), SourceError> {
        self.gather().await?;
        if self.at.until.is_some() {
            return Ok(()); // a page was parked while catching up, so a window is already open
        }
        let (stream, shard) = (&*self.context.options.stream, self.context.options.shard);
        with_timeout(
            STATEMENT_TIMEOUT,
            "write a checkpoint before reading a backlog",
            self.settler.client.query_opt(&self.barrier, &[&stream, &shard, &self.context.epoch, &sequence_value]),
        )
        .await?
        .ok_or_else(SourceError::lease_lost)?;
        let (mut wire, asked_us) = (self.take_connection().await?, self.meter.database_us());
        let (until, sequence_value) =
            wire.query_one("open", &[], |mut row| (row.text().map(Arc::from), row.i64())).await?;
        self.wire = Some(wire);
        if let Some(until) = &until {
            self.record_snapshot(until, asked_us);
        }
        (self.at.until, self.at.last_id, self.at.sequence_value) = (until, 0, sequence_value.unwrap_or_default());
        Ok(())
    }

    /// The shard parameters for a sharded stream: the list of shards to read, and whether it includes all of them.
    fn shard_filter(&self) -> Option<(String, &'static str)> {
        let shard_count = self.context.options.shards.unsigned_abs();
        (shard_count > 1).then(|| {
            let shards: Vec<String> = self.feeds.iter().map(|feed| feed.shard.to_string()).collect();
            let all = if shards.len() == usize::from(shard_count) { "t" } else { "f" };
            (format!("{{{}}}", shards.join(",")), all)
        })
    }

    fn bytes(&self) -> usize {
        self.feeds.iter().map(|feed| feed.bytes()).sum()
    }

    fn id_of(&self, mut event: Columns<'_>) -> i64 {
        if self.context.options.shards > 1 {
            event.next();
        }
        event.i64().expect("id is not null")
    }

    /// Whether to end the page before this event. A cursor cannot point between two rows with the same id, which a
    /// writer can put into different partitions.
    fn page_ends_before(&self, event: Columns<'_>) -> bool {
        self.full && self.id_of(event) != self.at.last_id
    }

    /// Adds an event to its shard's page. In a sharded stream, the row starts with the shard number.
    fn push_event(&mut self, mut event: Columns<'_>) {
        self.at.last_id = self.id_of(event);
        let options = &self.context.options;
        let shard = if options.shards > 1 { event.i64() } else { None };
        let mut all = self.feeds.iter_mut();
        let feed = all.find(|feed| shard.is_none_or(|shard| shard == i64::from(feed.shard)));
        let Some(feed) = feed else { return }; // the feed was returned, and its owner reads this event
        let (events, bytes) = feed.push_event(event);
        let events_max = options.page_events_max.min(self.context.page_max.load(Relaxed));
        self.full |= events >= events_max || bytes >= options.page_bytes_max;
    }

    /// Sends each feed its page. A borrowed feed that accepts no page within `SEND_TIMEOUT` returns to its owner.
    ///
    /// Returns false if this reader's own feed timed out. The caller must then abandon the result, and reading resumes
    /// after the parked page on a new connection.
    async fn offer(&mut self, ends_window: bool) -> Result<bool, SourceError> {
        self.full = false;
        let idle_max = (self.context.options.retention / 8).min(CURSOR_IDLE_MAX);
        self.feeds[0].offer(&self.at, ends_window, idle_max, self.invisible_at)?;
        let mut n = 0;
        self.feeds.retain_mut(|feed| {
            n += 1;
            n == 1 || feed.offer(&self.at, ends_window, idle_max, self.invisible_at).is_ok() // fails after its term
        });
        let mut waited_for = (0..self.feeds.len()).filter(|n| self.feeds[*n].is_parked());
        let alone = waited_for.next().filter(|_| waited_for.next().is_none() && self.feeds.len() > 1);
        let begun = tokio::time::Instant::now();
        let until = begun + SEND_TIMEOUT;
        for n in (0..self.feeds.len()).rev() {
            match tokio::time::timeout_at(until, self.feeds[n].send_parked()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) if n == 0 => return Err(error),
                _ if n == 0 => {
                    self.feeds.iter_mut().for_each(|feed| feed.slow = false); // no single shard is to blame
                    return Ok(false);
                }
                _ => self.feeds[n].slow = true,
            }
        }
        if let Some(alone) = alone {
            self.record_blocking(alone, begun.elapsed());
        }
        if std::mem::take(&mut self.feeds[0].slow) {
            self.solo_until = Instant::now() + SOLO_PERIOD;
            self.feeds[0].blocked_others = Duration::ZERO;
            self.read_alone();
        }
        self.feeds.retain(|feed| !feed.slow);
        Ok(true)
    }

    /// Sends the pages in the middle of a result that was requested at `asked`. Returns false if the caller must
    /// abandon that result.
    async fn offer_partial(&mut self, asked: Instant) -> Result<bool, SourceError> {
        Ok(self.offer(false).await? && asked.elapsed() < RESULT_TIMEOUT)
    }

    /// Records that all other feeds waited for this one. A feed that is always last is marked slow and leaves the
    /// shared read, so that only its shard falls behind.
    fn record_blocking(&mut self, one: usize, waited: Duration) {
        if self.blocking_reset_at.elapsed() > SOLO_PERIOD {
            self.blocking_reset_at = Instant::now();
            self.feeds.iter_mut().for_each(|feed| feed.blocked_others = Duration::ZERO);
        }
        self.feeds[one].blocked_others += waited;
        let blocked_others = self.feeds[one].blocked_others;
        let others =
            self.feeds.iter().enumerate().filter(|(n, _)| *n != one).map(|(_, feed)| feed.blocked_others).max();
        self.feeds[one].slow |= blocked_others > BLOCKING_MAX && blocked_others > 3 * others.unwrap_or_default();
    }

    /// Takes the reader's connection, or opens a new one. The caller puts it back, except after an error or in the
    /// middle of a result.
    async fn take_connection(&mut self) -> Result<Wire, SourceError> {
        match self.wire.take() {
            Some(wire) => Ok(wire),
            None => self.context.open().await,
        }
    }
}

impl Mark {
    /// Whether both positions are between windows and at most `CATCH_UP_IDS_MAX` ids apart.
    fn is_near(&self, other: &Mark) -> bool {
        let is_aligned = |mark: &Mark| mark.until.is_none() && &*mark.since != EMPTY_SNAPSHOT;
        is_aligned(self) && is_aligned(other) && (self.sequence_value - other.sequence_value).abs() <= CATCH_UP_IDS_MAX
    }
}

/// A sort key for the snapshots of one server. In a later snapshot more transactions have begun, or fewer still run.
fn snapshot_order(snapshot: &str) -> (u64, Reverse<usize>) {
    let mut parts = snapshot.split(':').skip(1);
    let xmax = parts.next().and_then(|xmax| xmax.parse().ok()).unwrap_or_default();
    (xmax, Reverse(parts.next().unwrap_or_default().split_terminator(',').count()))
}

/// Appends the shard filter to a statement's parameters.
fn with_shards<'a>(parameters: &[&'a str], shard_filter: &'a Option<(String, &str)>) -> Vec<&'a str> {
    let shard_filter = shard_filter.iter().flat_map(|(shards, all)| [*all, &**shards]);
    parameters.iter().copied().chain(shard_filter).collect()
}
