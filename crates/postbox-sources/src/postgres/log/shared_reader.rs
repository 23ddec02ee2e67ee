//! The shards of a stream that one process serves read the log together: one of their readers reads for all that stand where it
//! does, so that the database looks at each row once, and not once for each shard. The others lend it the way to their relays, and
//! get it back when it ends, or when their own relay takes no pages.

use crate::postgres::connection::error::unavailable;
use crate::postgres::connection::session::Session;
use crate::postgres::connection::wire::Columns;
use crate::postgres::schema::event_row::push_event;
use crate::postgres::state::cursor::{EMPTY_SNAPSHOT, Mark};
use postbox_engine::{LogPage, PageBuilder, SourceError};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot};

/// Pages ready for the relay: its own buffer comes on top.
const PAGES_READY_MAX: usize = 2;
/// So many events of others are passed at most before the cursor moves: `postbox status` walks through them.
const OTHERS_MAX: i64 = 100_000;
/// Before a large window, how long to wait for readers that are on their way, and for each since it set out: nobody can join in the
/// middle of it.
const GATHER_MAX: Duration = Duration::from_secs(1);

/// What the reading task sends.
pub(super) type Pages = mpsc::Receiver<Result<LogPage<Mark>, SourceError>>;

/// What those have in common who may read for each other: ids and snapshots mean the same to them.
#[derive(Clone)]
pub(super) struct SharingKey {
    /// By this connection each has found its lease: one that still answers is of the server on which all of them work.
    pub(super) state_session: Arc<Session>,
    pub(super) generation: i16,
    pub(super) shards: i16,
}

impl PartialEq for SharingKey {
    fn eq(&self, other: &SharingKey) -> bool {
        Arc::ptr_eq(&self.state_session, &other.state_session)
            && (self.generation, self.shards) == (other.generation, other.shards)
    }
}

/// One shard's relay, as its reader sees it: where it stands, and the way to it.
pub(super) struct Feed {
    pub(super) shard: i16,
    pub(super) sharing_key: SharingKey,
    /// Up to where its events were given out.
    pub(super) at: Mark,
    out: mpsc::Sender<Result<LogPage<Mark>, SourceError>>,
    page: PageBuilder,
    delays: Vec<(u32, i64)>,
    /// A page that the relay did not take in time.
    parked: Option<LogPage<Mark>>,
    /// Where the relay stands by the last page given out, and when that was.
    offered: (Mark, Instant),
    /// Since it was lent: another reader has read for it; its relay alone took no page.
    pub(super) served: bool,
    pub(super) slow: bool,
    /// For how long it was the only one for which the others waited, of late.
    pub(super) kept: Duration,
}

impl Feed {
    pub(super) fn new(shard: i16, sharing_key: SharingKey, at: Mark) -> (Feed, Pages) {
        let (out, pages) = mpsc::channel(PAGES_READY_MAX);
        let offered = (at.clone(), Instant::now());
        let (page, delays, parked, served, slow) = (PageBuilder::default(), Vec::new(), None, false, false);
        (Feed { shard, sharing_key, at, out, page, delays, parked, offered, served, slow, kept: Duration::ZERO }, pages)
    }

    /// Copies an event into its next page: how many there are, and their bytes.
    pub(super) fn take(&mut self, event: Columns<'_>) -> (usize, usize) {
        let index = u32::try_from(self.page.len()).expect("a page's events are few");
        let (_, available_at) = push_event(event, 0, &mut self.page);
        self.delays.extend(available_at.map(|until| (index, until)));
        (self.page.len(), self.page.bytes())
    }

    pub(super) fn bytes(&self) -> usize {
        self.page.bytes()
    }

    /// Gives out what was read of its events up to `mark`. Where there are none, only the mark, if it `passes` a large window or
    /// has not been told for so long. `unseen`: when none of the events could be seen yet.
    ///
    /// # Errors
    /// The relay's tenure has ended.
    pub(super) fn offer(&mut self, mark: &Mark, passes: bool, rests: Duration, unseen: i64) -> Result<(), SourceError> {
        assert!(self.parked.is_none(), "an earlier page waits: this one would take its place");
        if self.out.is_closed() {
            return Err(ended());
        }
        self.at = mark.clone();
        if self.page.is_empty() && !passes && !self.must_move(rests) {
            return Ok(());
        }
        self.page.invisible_at(unseen);
        let (events, delays) = (self.page.finish(), std::mem::take(&mut self.delays));
        self.offered = (mark.clone(), Instant::now());
        match self.out.try_send(Ok(LogPage { events, delays, mark: mark.clone() })) {
            Ok(()) => Ok(()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(ended()),
            Err(mpsc::error::TrySendError::Full(page)) => {
                self.parked = page.ok();
                Ok(())
            }
        }
    }

    /// Retention waits until every shard has passed what all have written. One that gets no events says so now and then: when
    /// there were others, or when transactions were still running as it said so last.
    fn must_move(&self, rests: Duration) -> bool {
        let (mark, at) = &self.offered;
        let behind = mark.sequence_value != self.at.sequence_value
            || !mark.since.ends_with(':')
            || &*mark.since == EMPTY_SNAPSHOT;
        // Within a large window the ids passed tell, before it those drawn.
        let others = if self.at.until.is_some() {
            self.at.last_id - mark.last_id
        } else {
            self.at.sequence_value - mark.sequence_value
        };
        behind && at.elapsed() > rests || others > OTHERS_MAX
    }

    /// It can be read for together with another, from there on.
    pub(super) fn stands_with(&self, other: &Feed, at: &Mark) -> bool {
        let stands = (&self.at.since, &self.at.until, self.at.last_id) == (&at.since, &at.until, at.last_id);
        stands && self.shard != other.shard && !self.is_parked()
    }

    /// The relay did not take its last page yet.
    pub(super) fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    /// Waits until the relay takes the page that it did not take at once.
    ///
    /// # Errors
    /// The relay's tenure has ended.
    pub(super) async fn taken(&mut self) -> Result<(), SourceError> {
        if self.parked.is_some() {
            let room = self.out.reserve().await.map_err(|_| ended())?;
            room.send(Ok(self.parked.take().expect("it was there a moment ago")));
        }
        Ok(())
    }

    /// Forgets what was read since the last page: it is read again from where the relay stands.
    pub(super) fn unread(&mut self) {
        (self.page, self.delays) = Default::default();
    }

    /// The last that the relay hears.
    pub(super) async fn fail(&self, error: SourceError) {
        let _ = self.out.send(Err(error)).await; // nobody left to tell: the tenure has ended
    }
}

fn ended() -> SourceError {
    unavailable("PostgreSQL: the tenure has ended")
}

/// A feed that a reader reads for: its own, or that of another one, to whom it goes back when this is dropped.
pub(super) struct FeedHandle {
    feed: Option<Feed>,
    home: Option<Home>,
}

/// The way back, and where its reader will be then.
type Home = (oneshot::Sender<Back>, Arc<ReaderCoordinator>);
type Back = (Feed, PendingJoin);

impl FeedHandle {
    pub(super) fn own(feed: Feed) -> FeedHandle {
        FeedHandle { feed: Some(feed), home: None }
    }
}

impl Deref for FeedHandle {
    type Target = Feed;
    fn deref(&self) -> &Feed {
        self.feed.as_ref().expect("it is there until it is dropped")
    }
}

impl DerefMut for FeedHandle {
    fn deref_mut(&mut self) -> &mut Feed {
        self.feed.as_mut().expect("it is there until it is dropped")
    }
}

impl Drop for FeedHandle {
    fn drop(&mut self) {
        if let (Some(mut feed), Some((home, coordinator))) = (self.feed.take(), self.home.take()) {
            feed.unread();
            let _ = home.send((feed, coordinator.announce_join()));
        }
    }
}

/// Where the readers of one stream's shards meet in this process.
#[derive(Default)]
pub(super) struct ReaderCoordinator {
    state: Mutex<State>,
    arrived: Notify,
}

type LeaderContact = (Arc<Notify>, SharingKey);

#[derive(Default)]
struct State {
    /// When each reader that is on its way set out.
    pending_join: Vec<Instant>,
    /// Somebody reads for all.
    led: bool,
    /// Wakes it, while others of its kin may join.
    leader_contact: Option<LeaderContact>,
    lent: Vec<FeedHandle>,
}

impl ReaderCoordinator {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says that a reader will be there in a moment, as long as it keeps what it gets.
    pub(super) fn announce_join(self: &Arc<ReaderCoordinator>) -> PendingJoin {
        let now = Instant::now();
        self.state().pending_join.push(now);
        PendingJoin(self.clone(), now)
    }

    /// Reads for all from now on, unless another does.
    pub(super) fn lead(
        self: &Arc<ReaderCoordinator>,
        wake: &Arc<Notify>,
        sharing_key: &SharingKey,
    ) -> Option<Leadership> {
        let mut state = self.state();
        if state.led {
            return None;
        }
        let leader_contact = (wake.clone(), sharing_key.clone());
        (state.led, state.leader_contact) = (true, Some(leader_contact.clone()));
        Some(Leadership { coordinator: self.clone(), leader_contact })
    }

    /// Gives a reader's own feed to the one who reads for all, if that one can be asked now. It comes back some time.
    pub(super) fn lend(self: &Arc<ReaderCoordinator>, own: &mut Vec<FeedHandle>) -> Option<oneshot::Receiver<Back>> {
        let mut state = self.state();
        let (wake, _) = state
            .leader_contact
            .clone()
            .filter(|(_, sharing_key)| own.first().is_some_and(|own| own.sharing_key == *sharing_key))?;
        let (home, back) = oneshot::channel();
        let mut lent = own.pop()?;
        lent.home = Some((home, self.clone()));
        state.lent.push(lent);
        wake.notify_one();
        Some(back)
    }
}

/// A reader on its way.
pub(super) struct PendingJoin(Arc<ReaderCoordinator>, Instant);

impl PendingJoin {
    /// To which.
    pub(super) fn coordinator(&self) -> Arc<ReaderCoordinator> {
        self.0.clone()
    }
}

impl Drop for PendingJoin {
    fn drop(&mut self) {
        let mut state = self.0.state();
        let place = state.pending_join.iter().position(|since| *since == self.1).expect("it is there as long as this");
        state.pending_join.swap_remove(place);
        drop(state);
        self.0.arrived.notify_waiters();
    }
}

/// Who has it reads for all; dropped, another may.
pub(super) struct Leadership {
    coordinator: Arc<ReaderCoordinator>,
    leader_contact: LeaderContact,
}

impl Leadership {
    /// Who has come since the last look. More may.
    pub(super) fn receive(&self) -> Vec<FeedHandle> {
        let mut state = self.coordinator.state();
        state.leader_contact = Some(self.leader_contact.clone());
        std::mem::take(&mut state.lent)
    }

    /// Waits a moment for those on their way. Nobody can come after that, until the next look.
    pub(super) async fn gather(&self) -> Vec<FeedHandle> {
        let all_are_here = async {
            loop {
                let arrived = self.coordinator.arrived.notified();
                let newest =
                    |state: &State| state.pending_join.iter().max().filter(|_| state.leader_contact.is_some()).copied();
                let Some(newest) = newest(&self.coordinator.state()) else { return };
                if tokio::time::timeout_at((newest + GATHER_MAX).into(), arrived).await.is_err() {
                    return; // it may take much longer
                }
            }
        };
        let _ = tokio::time::timeout(GATHER_MAX, all_are_here).await; // the others read for themselves
        let mut state = self.coordinator.state();
        state.leader_contact = None;
        std::mem::take(&mut state.lent)
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        let mut state = self.coordinator.state();
        (state.led, state.leader_contact) = (false, None);
        let lent = std::mem::take(&mut state.lent);
        drop(state); // they go back, and say so there
        drop(lent);
    }
}
