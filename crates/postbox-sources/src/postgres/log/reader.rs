//! The reading task: polls, opens windows and pages through them into a bounded channel, ahead of the relay.
//! A window is what became visible between two snapshots, `since` and `until`; within it ids are in lock order.
//! It never holds a statement open for longer than `OPEN_MAX` while nobody takes its pages: that would hold vacuum back.

mod window;

use super::pacing::{PollPacer, WAKE_LEASE, WakeAction};
use super::read_sql::ReadSql;
use super::shared_reader::{Feed, FeedHandle, Leadership, Pages, PendingJoin, ReaderCoordinator, SharingKey};
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, unavailable, with_timeout};
use crate::postgres::connection::listener::Subscription;
use crate::postgres::connection::session::{Role, Session, connect};
use crate::postgres::connection::wire::{Columns, Wire};
use crate::postgres::options::PostgresOptions;
use crate::postgres::state::cursor::{EMPTY_SNAPSHOT, Mark};
use crate::postgres::state::id_bounds::{self, Bounds};
use crate::postgres::state::lease;
use postbox::schema::quote;
use postbox_engine::{SourceError, SourceMeter};
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio_postgres::Statement;

/// How long a half-read answer may wait for the relay to take a page.
const OPEN_MAX: Duration = Duration::from_secs(1);
/// How long one whose pages are taken slowly may take: the server ends a statement after a minute.
const ANSWER_MAX: Duration = Duration::from_secs(30);
/// A shard whose relay alone took no page in time reads by itself for so long: the others are not to wait for it often.
const APART: Duration = Duration::from_secs(60);
/// Likewise one for which alone the others have waited so long in as much time, and three times as long as for any other.
const KEPT_MAX: Duration = Duration::from_secs(4);
/// A connection that was not used for so long may have been ended by whatever is between.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Ids between where a shard stands and where the others do, at most, for which they wait until it is there.
const FETCH_MAX: i64 = 100_000;
/// How long a shard without events may keep its cursor where it is.
const MOVES_WITHIN: Duration = Duration::from_secs(600);

/// What a tenure reads, and as whom.
pub(super) struct ReaderContext {
    pub(super) options: Arc<PostgresOptions>,
    pub(super) owner: String,
    pub(super) epoch: i64,
    /// See `lease::require_same_server`.
    pub(super) settler: i32,
    pub(super) reads: ReadSql,
    /// Events in a page, if fewer than usual.
    pub(super) page_max: Arc<AtomicUsize>,
}

impl ReaderContext {
    /// A reading connection with its statements prepared.
    pub(super) async fn open(&self) -> Result<Wire, SourceError> {
        let session = connect(&self.options.url, Role::Reader, |_| ()).await?;
        lease::require_same_server(&session, self.settler, &self.options, &self.owner, self.epoch).await?;
        let mut wire = session.into_wire().await?;
        let ReadSql { poll, open, ids, next_id, late, page, .. } = &self.reads;
        for (name, sql) in
            [("poll", poll), ("open", open), ("ids", ids), ("next_id", next_id), ("late", late), ("page", page)]
        {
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
    /// It reads for all who have come.
    lead: Option<Leadership>,
    /// Where the next page begins.
    at: Mark,
    /// Those that it reads for, its own first.
    feeds: Vec<FeedHandle>,
    /// One of them has a page's worth of events.
    full: bool,
    /// Ids in one page request.
    width: i64,
    /// The `since` and `until` of the last large window, and its bounds: paging may be parked and resumed often.
    bounds: Option<([Arc<str>; 2], Bounds)>,
    coordinator: Arc<ReaderCoordinator>,
    /// Until it is settled who reads.
    pending_join: Option<PendingJoin>,
    /// It reads for itself until then.
    apart: Instant,
    /// It has not looked yet.
    first: bool,
    /// Since when it is counted how long each feed kept the others waiting.
    counted: Instant,
    /// The last two snapshots that were taken here, and the database's time (microseconds) just before: what they do not see was
    /// committed later.
    taken: [(Arc<str>, i64); 2],
    /// Of the events that are being read now: when none of them was committed yet; 0: not known.
    unseen: i64,
}

/// Columns of a poll's row before those of the event: snapshot, id sequence, events found, and the row's number.
const HEAD_COLUMNS: usize = 4;

/// What a poll found.
enum Found {
    Nothing,
    Events(usize),
    /// More than a poll returns; the id sequence as it stood.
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
            with_timeout(STATEMENT_TIMEOUT, "prepare to read", settler.prepare(&context.reads.barrier)).await?;
        let (feed, pages) = Feed::new(context.options.shard, sharing_key, at.clone());
        let pacer = PollPacer::new(Instant::now(), context.options.shards.unsigned_abs().into());
        let reader = Reader {
            width: i64::try_from(context.options.page_events_max).expect("a page's events are few"),
            context,
            wire: Some(wire),
            settler,
            barrier,
            wake,
            meter,
            pacer,
            at,
            feeds: vec![FeedHandle::own(feed)],
            full: false,
            bounds: None,
            coordinator: pending_join.coordinator(),
            pending_join: Some(pending_join),
            lead: None,
            apart: Instant::now(),
            first: true,
            counted: Instant::now(),
            taken: [(EMPTY_SNAPSHOT.into(), 0), (EMPTY_SNAPSHOT.into(), 0)],
            unseen: 0,
        };
        Ok((reader, pages))
    }

    /// Reads until the tenure ends or the database fails; the error is the last thing sent.
    pub(super) async fn run(mut self) {
        loop {
            let Err(error) = self.work().await;
            let Some(own) = self.feeds.first_mut() else { return };
            if self.lead.is_none() {
                return own.fail(error).await;
            }
            // It may be about an event of another shard, whose reader will see: ours tries once by itself.
            own.unread();
            (self.at, self.wire, self.full) = (own.at.clone(), None, false);
            self.apart = Instant::now() + APART;
            self.read_alone();
        }
    }

    async fn work(&mut self) -> Result<std::convert::Infallible, SourceError> {
        // The sequence may have been restarted while no relay watched it.
        let mut wire = self.reading().await?;
        id_bounds::bounds(&mut wire, &self.context.options.stream, &self.at.since, None).await?;
        self.wire = Some(wire);
        loop {
            self.deliver().await?;
            if self.at.until.is_none() {
                self.meet().await?;
                self.pending_join = None;
            }
            if self.at.until.is_some() {
                self.gather().await?;
                self.window().await?; // most often the end of one, after a restart: it will be there in a moment
                continue;
            }
            // Of all that was written since few events may be this shard's, and a poll would walk through all others for them.
            if self.context.options.shards > 1 && std::mem::take(&mut self.first) {
                let mut wire = self.reading().await?;
                let sequence_value =
                    wire.query_one("open", &[], |mut row| (row.text(), row.i64()).1).await?.unwrap_or_default();
                self.wire = Some(wire);
                if &*self.at.since == EMPTY_SNAPSHOT || sequence_value - self.at.sequence_value > FETCH_MAX {
                    self.open(sequence_value).await?; // not with what is stored: the next window would read all again
                    continue;
                }
            }
            let elsewhere = self.lead.as_ref().map(Leadership::receive).unwrap_or_default();
            let elsewhere = self.join(elsewhere);
            let (begun, drawn_before) = (Instant::now(), self.at.sequence_value);
            let (found, xmin, took) = self.poll("").await?;
            if let Found::Window(sequence_value) = found {
                drop(elsewhere);
                self.open(sequence_value).await?;
                continue;
            }
            for lent in elsewhere {
                self.fetch(lent).await;
            }
            let events = if let Found::Events(n) = found { n } else { 0 };
            if events == 0 && self.at.sequence_value != drawn_before {
                self.pacer.others(Instant::now());
            }
            self.pacer.beside(self.wake.readers(), u32::try_from(self.feeds.len()).expect("shards are few"));
            let wake_action = self.pacer.polled(Instant::now(), took, events, xmin, self.wake.is_listening());
            self.apply_wake_action(wake_action).await?;
            // A notification that came during the poll is still there: `Notify` keeps one.
            let due = tokio::time::Instant::from_std(begun + self.pacer.pause());
            let _ = tokio::time::timeout_at(due, self.wake.notified.notified()).await;
        }
    }

    /// Sends what our relay did not take before. Others do not wait for that: they go on by themselves.
    async fn deliver(&mut self) -> Result<(), SourceError> {
        if self.feeds[0].is_parked() {
            self.pending_join = None;
            self.wire = None; // it may be long, and whatever is between ends connections that are not used
            self.read_alone();
            self.width = i64::try_from(self.context.options.page_events_max).expect("a page's events are few");
            self.feeds[0].taken().await?;
        }
        Ok(())
    }

    /// Where another reader reads for all, it does so for this one, too, until it gives the feed back. Returns when it is our turn:
    /// for all who come, or for ourselves.
    async fn meet(&mut self) -> Result<(), SourceError> {
        loop {
            self.deliver().await?;
            // After crashes few events are read at a time.
            let careful = self.context.page_max.load(Relaxed) < usize::MAX;
            let lonely = careful || Instant::now() < self.apart || self.feeds[0].sharing_key.state_session.is_closed();
            if self.context.options.shards == 1 || lonely {
                self.read_alone();
                return Ok(());
            }
            if self.lead.is_none() {
                self.lead = self.coordinator.lead(&self.wake.notified, &self.feeds[0].sharing_key);
            }
            if self.lead.is_some() {
                return Ok(());
            }
            self.read_alone(); // so that what is lent is our own
            let lent = self.coordinator.lend(&mut self.feeds);
            self.pending_join = None;
            let Some(back) = lent else { return Ok(()) };
            let lent = Instant::now();
            let (mut own, pending_join) =
                back.await.map_err(|_| unavailable("PostgreSQL: the reader of all has vanished"))?;
            self.pending_join = Some(pending_join);
            self.at = own.at.clone();
            if lent.elapsed() > IDLE_MAX {
                self.wire = None;
            }
            if std::mem::take(&mut own.slow) {
                self.apart = Instant::now() + APART;
            }
            own.kept = Duration::ZERO;
            let served = std::mem::take(&mut own.served);
            if served {
                self.pacer = PollPacer::new(Instant::now(), self.context.options.shards.unsigned_abs().into());
            }
            self.feeds.push(FeedHandle::own(own));
            if !served && !self.feeds[0].is_parked() {
                return Ok(()); // it stands elsewhere, and has to come nearer first
            }
        }
    }

    /// Before a large window: who stands here reads it with us, and nobody can join in the middle. After a restart each stands where
    /// its own last event was: who is near comes to where the furthest of them is.
    async fn gather(&mut self) -> Result<(), SourceError> {
        let Some(lead) = &self.lead else { return Ok(()) };
        let lent = lead.gather().await;
        let elsewhere = self.join(lent);
        let ahead = elsewhere.iter().map(|lent| lent.at.clone()).filter(|at| self.at.is_near(at));
        if let Some(furthest) = ahead.max_by_key(|at| age(&at.since)).filter(|at| age(&at.since) > age(&self.at.since))
        {
            self.poll(&furthest.since).await?;
            if self.at.since == furthest.since {
                self.at.sequence_value = furthest.sequence_value; // as the others have it, not what was drawn since
            }
        }
        for lent in elsewhere {
            self.fetch(lent).await; // or it reads for itself
        }
        if self.feeds.len() == 1 {
            self.lead = None; // the others may read together meanwhile
        }
        Ok(())
    }

    /// The others go on without us.
    fn read_alone(&mut self) {
        self.lead = None;
        self.feeds.truncate(1);
    }

    /// Reads for those too that stand where we stand. Returns the others.
    fn join(&mut self, lent: Vec<FeedHandle>) -> Vec<FeedHandle> {
        if self.lead.is_none() {
            return lent;
        }
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            lent.into_iter().partition(|lent| lent.stands_with(&self.feeds[0], &self.at));
        for mut lent in here {
            self.feeds.retain(|feed| feed.shard != lent.shard); // that of an earlier tenure
            lent.served = true;
            self.feeds.push(lent);
        }
        elsewhere
    }

    /// Brings one that stands before us to where we stand, if few events lie between; else it goes back.
    async fn fetch(&mut self, lent: FeedHandle) {
        if self.lead.is_none() || !lent.at.is_near(&self.at) || age(&lent.at.since) > age(&self.at.since) {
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
        } // else the connection is gone, or the other's relay; the next poll tells
    }

    /// Asks for what became visible since the last poll: one statement, whose own snapshot is the new `since`, or `until`.
    /// Returns the snapshot's xmin and how long the answer took, too.
    async fn poll(&mut self, until: &str) -> Result<(Found, u64, Duration), SourceError> {
        let (mut wire, asked, asked_us) = (self.reading().await?, Instant::now(), self.meter.database_us());
        let whose = self.whose();
        self.unseen = self.taken_at(&self.at.since);
        wire.send_query("poll", &with(&[&self.at.since, until], &whose)).await?;
        let mut first = wire.row().await?.ok_or_else(|| unavailable("PostgreSQL: a poll returned no row"))?;
        let took = asked.elapsed();
        self.meter.polls.observe([u64::try_from(took.as_micros()).unwrap_or(u64::MAX)]);
        let now: Arc<str> = first.text().expect("a snapshot is not null").into();
        let (sequence_value, found) = (first.i64().unwrap_or_default(), first.i64().unwrap_or_default());
        let (xmin, nth) = (xmin(&now), first.i64());
        if sequence_value < self.at.sequence_value {
            return Err(unavailable("PostgreSQL: the sequence outbox_id_seq moved backwards; reloading the cursor"));
        }
        if nth.is_some() && self.id_of(first) < 1 {
            return Err(id_bounds::reused_id_error());
        }
        if until.is_empty() {
            self.took(&now, asked_us);
        }
        if nth.is_none()
            || found > i64::try_from(self.context.options.poll_events_max).expect("a poll's events are few")
        {
            wire.finish().await?;
            self.wire = Some(wire);
            if nth.is_some() {
                return Ok((Found::Window(sequence_value), xmin, took));
            }
            self.at = Mark { since: now, until: None, last_id: 0, sequence_value };
            self.offer(false).await?;
            return Ok((Found::Nothing, xmin, took));
        }
        let events = Found::Events(usize::try_from(found).expect("a poll's events are few"));
        self.at = Mark { until: Some(now.clone()), last_id: 0, sequence_value, ..self.at.clone() };
        self.take(first);
        while let Some(mut row) = wire.row().await? {
            row.nth(HEAD_COLUMNS - 1);
            if self.page_ends_before(row) && !self.goes_on(asked).await? {
                return Ok((events, xmin, took)); // the rest is paged, once the relay takes pages again
            }
            self.take(row);
        }
        self.wire = Some(wire);
        self.at = Mark { since: now, until: None, last_id: 0, sequence_value };
        self.offer(false).await?;
        Ok((events, xmin, took))
    }

    fn took(&mut self, snapshot: &Arc<str>, at_us: Option<i64>) {
        self.taken.rotate_left(1);
        self.taken[1] = (snapshot.clone(), at_us.unwrap_or_default());
    }

    fn taken_at(&self, snapshot: &str) -> i64 {
        self.taken.iter().rev().find(|(taken, _)| **taken == *snapshot).map_or(0, |(_, at_us)| *at_us)
    }

    /// Opens a large window. The barrier, a cursor row whose transaction is over before `until` is taken, holds the id
    /// sequence as it stood before: from it the window after this one learns where to begin.
    async fn open(&mut self, sequence_value: i64) -> Result<(), SourceError> {
        self.gather().await?;
        if self.at.until.is_some() {
            return Ok(()); // on the way to the others the relay took no more
        }
        let (stream, shard) = (&*self.context.options.stream, self.context.options.shard);
        with_timeout(
            STATEMENT_TIMEOUT,
            "mark a window's begin",
            self.settler.query_opt(&self.barrier, &[&stream, &shard, &self.context.epoch, &sequence_value]),
        )
        .await?
        .ok_or_else(SourceError::lease_lost)?;
        let (mut wire, asked_us) = (self.reading().await?, self.meter.database_us());
        let (until, sequence_value) =
            wire.query_one("open", &[], |mut row| (row.text().map(Arc::from), row.i64())).await?;
        self.wire = Some(wire);
        if let Some(until) = &until {
            self.took(until, asked_us);
        }
        (self.at.until, self.at.last_id, self.at.sequence_value) = (until, 0, sequence_value.unwrap_or_default());
        Ok(())
    }

    /// Which shards' events to ask for, as the statements of a divided stream want it: all, or these.
    fn whose(&self) -> Option<(String, &'static str)> {
        let divided = self.context.options.shards.unsigned_abs();
        (divided > 1).then(|| {
            let shards: Vec<String> = self.feeds.iter().map(|feed| feed.shard.to_string()).collect();
            let all = if shards.len() == usize::from(divided) { "t" } else { "f" };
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

    /// A cursor cannot stand between two rows with the same id, which a writer can put into different partitions.
    fn page_ends_before(&self, event: Columns<'_>) -> bool {
        self.full && self.id_of(event) != self.at.last_id
    }

    /// Takes an event in, which comes with its shard where the stream is divided.
    fn take(&mut self, mut event: Columns<'_>) {
        self.at.last_id = self.id_of(event);
        let options = &self.context.options;
        let shard = if options.shards > 1 { event.i64() } else { None };
        let mut all = self.feeds.iter_mut();
        let feed = all.find(|feed| shard.is_none_or(|shard| shard == i64::from(feed.shard)));
        let Some(feed) = feed else { return }; // it went back, and is read for from where it stands
        let (events, bytes) = feed.take(event);
        let events_max = options.page_events_max.min(self.context.page_max.load(Relaxed));
        self.full |= events >= events_max || bytes >= options.page_bytes_max;
    }

    /// Gives out what was read, to each its own. A relay that takes no page within `OPEN_MAX` while ours does goes back to its reader.
    /// False: ours took none, so the caller must let go of its answer; reading goes on behind the page on a new connection.
    async fn offer(&mut self, passes: bool) -> Result<bool, SourceError> {
        self.full = false;
        let rests = (self.context.options.retention / 8).min(MOVES_WITHIN);
        self.feeds[0].offer(&self.at, passes, rests, self.unseen)?;
        let mut n = 0;
        self.feeds.retain_mut(|feed| {
            n += 1;
            n == 1 || feed.offer(&self.at, passes, rests, self.unseen).is_ok() // one whose tenure has ended goes back to nobody
        });
        let mut waited_for = (0..self.feeds.len()).filter(|n| self.feeds[*n].is_parked());
        let alone = waited_for.next().filter(|_| waited_for.next().is_none() && self.feeds.len() > 1);
        let begun = tokio::time::Instant::now();
        let until = begun + OPEN_MAX;
        for n in (0..self.feeds.len()).rev() {
            match tokio::time::timeout_at(until, self.feeds[n].taken()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) if n == 0 => return Err(error),
                _ if n == 0 => {
                    self.feeds.iter_mut().for_each(|feed| feed.slow = false); // it is all of us
                    return Ok(false);
                }
                _ => self.feeds[n].slow = true,
            }
        }
        if let Some(alone) = alone {
            self.kept_by(alone, begun.elapsed());
        }
        if std::mem::take(&mut self.feeds[0].slow) {
            self.apart = Instant::now() + APART;
            self.feeds[0].kept = Duration::ZERO;
            self.read_alone();
        }
        self.feeds.retain(|feed| !feed.slow);
        Ok(true)
    }

    /// Gives out a part of the answer that was `asked` for then. False: the caller must let go of it.
    async fn goes_on(&mut self, asked: Instant) -> Result<bool, SourceError> {
        Ok(self.offer(false).await? && asked.elapsed() < ANSWER_MAX)
    }

    /// All others have waited for this feed. One that is always the last goes back, so that its shard alone falls behind.
    fn kept_by(&mut self, one: usize, waited: Duration) {
        if self.counted.elapsed() > APART {
            self.counted = Instant::now();
            self.feeds.iter_mut().for_each(|feed| feed.kept = Duration::ZERO);
        }
        self.feeds[one].kept += waited;
        let kept = self.feeds[one].kept;
        let others = self.feeds.iter().enumerate().filter(|(n, _)| *n != one).map(|(_, feed)| feed.kept).max();
        self.feeds[one].slow |= kept > KEPT_MAX && kept > 3 * others.unwrap_or_default();
    }

    /// The reading connection; made anew after a page was parked. Who took it puts it back, but after an error or in the
    /// middle of an answer.
    async fn reading(&mut self) -> Result<Wire, SourceError> {
        match self.wire.take() {
            Some(wire) => Ok(wire),
            None => self.context.open().await,
        }
    }

    /// The wake lease, on the settling connection: the reading one may have answers under way.
    async fn apply_wake_action(&mut self, wake_action: WakeAction) -> Result<(), SourceError> {
        let wake = format!("{}.wake", quote(&self.context.options.schema));
        match wake_action {
            WakeAction::None => {}
            WakeAction::Hold => {
                let ahead = i64::try_from(WAKE_LEASE.as_millis()).expect("a few seconds");
                with_timeout(
                    STATEMENT_TIMEOUT,
                    "set the wake lease",
                    self.settler.execute(&self.context.reads.hold, &[&wake, &ahead]),
                )
                .await?;
            }
            WakeAction::Release => {
                with_timeout(
                    STATEMENT_TIMEOUT,
                    "end the wake lease",
                    self.settler.execute(&self.context.reads.release_wake, &[&wake]),
                )
                .await?;
                let row = with_timeout(
                    STATEMENT_TIMEOUT,
                    "take a transaction id",
                    self.settler.query_one(&self.context.reads.transaction_id, &[]),
                )
                .await?;
                self.pacer.closing(row.get::<_, &str>(0).parse().unwrap_or(u64::MAX));
            }
        }
        Ok(())
    }
}

impl Mark {
    /// Few events lie between two that stand between windows.
    fn is_near(&self, other: &Mark) -> bool {
        let stands = |mark: &Mark| mark.until.is_none() && &*mark.since != EMPTY_SNAPSHOT;
        stands(self) && stands(other) && (self.sequence_value - other.sequence_value).abs() <= FETCH_MAX
    }
}

/// Of two snapshots of one server the later one is greater: more transactions have begun by then, or fewer of them still run.
fn age(snapshot: &str) -> (u64, Reverse<usize>) {
    let mut parts = snapshot.split(':').skip(1);
    let xmax = parts.next().and_then(|xmax| xmax.parse().ok()).unwrap_or_default();
    (xmax, Reverse(parts.next().unwrap_or_default().split_terminator(',').count()))
}

/// The parameters of a statement, and behind them whose events it is to find.
fn with<'a>(parameters: &[&'a str], whose: &'a Option<(String, &str)>) -> Vec<&'a str> {
    let whose = whose.iter().flat_map(|(shards, all)| [*all, &**shards]);
    parameters.iter().copied().chain(whose).collect()
}

/// The oldest transaction that a snapshot has running: the text begins with it.
fn xmin(snapshot: &str) -> u64 {
    snapshot.split(':').next().and_then(|x| x.parse().ok()).unwrap_or_default()
}
