//! Lets the shards of a stream in one process share a reader, so that the database scans each row once instead of once
//! per shard. One reader, the leader, reads for all shards at its position. The other readers lend it their `Feed`,
//! which is the channel to the engine. A feed returns to its owner when the leader stops or the shard is too slow.

use crate::outbox::postgres::schema::event_row::push_event;
use crate::outbox::postgres::state::cursor::{EMPTY_SNAPSHOT, Mark};
use postbox_engine::{LogPage, PageBuilder, SourceError};
use postbox_postgres::internal::error::unavailable;
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::wire::Columns;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot};

/// The capacity of a feed's channel, in addition to the engine's own buffer.
const PAGES_READY_MAX: usize = 2;
/// The most events of other shards to skip before the cursor advances, because `postbox status` has to scan them.
const SKIPPED_EVENTS_MAX: i64 = 100_000;
/// How long the leader waits for joining readers before a large window, during which none can join. The limit applies
/// to the whole wait, and to each reader from its announcement.
const GATHER_MAX: Duration = Duration::from_secs(1);

/// The receiving end of a feed.
pub(super) type Pages = mpsc::Receiver<Result<LogPage<Mark>, SourceError>>;

/// Readers can share only if their keys are equal, which ensures that their ids and snapshots are comparable.
#[derive(Clone)]
pub(super) struct SharingKey {
    /// Each reader verified its lease on this connection. While it is open, they all use the same server.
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

/// One shard's read position, its unfinished page, and its channel to the engine.
pub(super) struct Feed {
    pub(super) shard: i16,
    pub(super) sharing_key: SharingKey,
    /// The position up to which events have been sent.
    pub(super) at: Mark,
    out: mpsc::Sender<Result<LogPage<Mark>, SourceError>>,
    page: PageBuilder,
    delays: Vec<(u32, i64)>,
    /// A page that did not fit into the channel.
    parked: Option<LogPage<Mark>>,
    /// The position and time of the last page sent.
    offered: (Mark, Instant),
    /// Whether the leader has adopted this feed since it was lent.
    pub(super) served: bool,
    /// Whether this feed delayed the others and must leave the shared read.
    pub(super) slow: bool,
    /// How long the other feeds have recently waited for this one alone.
    pub(super) blocked_others: Duration,
}

impl Feed {
    pub(super) fn new(shard: i16, sharing_key: SharingKey, at: Mark) -> (Feed, Pages) {
        let (out, pages) = mpsc::channel(PAGES_READY_MAX);
        let offered = (at.clone(), Instant::now());
        let (page, delays, parked, served, slow) = (PageBuilder::default(), Vec::new(), None, false, false);
        (
            Feed {
                shard,
                sharing_key,
                at,
                out,
                page,
                delays,
                parked,
                offered,
                served,
                slow,
                blocked_others: Duration::ZERO,
            },
            pages,
        )
    }

    /// Copies an event into the next page. Returns the page's size in events and in bytes.
    pub(super) fn push_event(&mut self, event: Columns<'_>) -> (usize, usize) {
        let index = u32::try_from(self.page.len()).expect("the page size is bounded");
        let (_, available_at) = push_event(event, 0, &mut self.page);
        self.delays.extend(available_at.map(|until| (index, until)));
        (self.page.len(), self.page.bytes())
    }

    pub(super) fn bytes(&self) -> usize {
        self.page.bytes()
    }

    /// Sends the events read up to `mark`, or parks the page if the channel is full. An empty page is sent only at the
    /// end of a large window or if the cursor must advance. `invisible_at` is a time when none of the events was
    /// visible yet.
    ///
    /// # Errors
    /// The shard's lease term has ended.
    pub(super) fn offer(
        &mut self,
        mark: &Mark,
        ends_window: bool,
        idle_max: Duration,
        invisible_at: i64,
    ) -> Result<(), SourceError> {
        assert!(self.parked.is_none(), "a new page would overwrite the parked page");
        if self.out.is_closed() {
            return Err(term_ended());
        }
        self.at = mark.clone();
        if self.page.is_empty() && !ends_window && !self.must_advance(idle_max) {
            return Ok(());
        }
        self.page.invisible_at(invisible_at);
        let (events, delays) = (self.page.finish(), std::mem::take(&mut self.delays));
        self.offered = (mark.clone(), Instant::now());
        match self.out.try_send(Ok(LogPage { events, delays, mark: mark.clone() })) {
            Ok(()) => Ok(()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(term_ended()),
            Err(mpsc::error::TrySendError::Full(page)) => {
                self.parked = page.ok();
                Ok(())
            }
        }
    }

    /// Whether the cursor must advance without events. Retention waits until every shard has passed all events, so an
    /// idle shard reports its position periodically if other shards had events or transactions were running at its last
    /// report.
    fn must_advance(&self, idle_max: Duration) -> bool {
        let (mark, at) = &self.offered;
        let behind = mark.sequence_value != self.at.sequence_value
            || !mark.since.ends_with(':')
            || &*mark.since == EMPTY_SNAPSHOT;
        // Count the ids read within a large window, and otherwise the ids allocated.
        let others = if self.at.until.is_some() {
            self.at.last_id - mark.last_id
        } else {
            self.at.sequence_value - mark.sequence_value
        };
        behind && at.elapsed() > idle_max || others > SKIPPED_EVENTS_MAX
    }

    /// Whether this feed can share a reader with `other` from the position `at`.
    pub(super) fn can_join(&self, other: &Feed, at: &Mark) -> bool {
        let is_aligned = (&self.at.since, &self.at.until, self.at.last_id) == (&at.since, &at.until, at.last_id);
        is_aligned && self.shard != other.shard && !self.is_parked()
    }

    /// Whether a page is waiting for room in the channel.
    pub(super) fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    /// Waits for room in the channel and sends the parked page, if any.
    ///
    /// # Errors
    /// The shard's lease term has ended.
    pub(super) async fn send_parked(&mut self) -> Result<(), SourceError> {
        if self.parked.is_some() {
            let room = self.out.reserve().await.map_err(|_| term_ended())?;
            room.send(Ok(self.parked.take().expect("a page is parked")));
        }
        Ok(())
    }

    /// Discards the unfinished page. Its events are read again from the feed's position.
    pub(super) fn discard_page(&mut self) {
        (self.page, self.delays) = Default::default();
    }

    /// Sends the reader's final error.
    pub(super) async fn fail(&self, error: SourceError) {
        let _ = self.out.send(Err(error)).await; // fails only if the lease term has ended
    }
}

fn term_ended() -> SourceError {
    unavailable("PostgreSQL: the lease term has ended")
}

/// A reader's own feed or a borrowed one. Dropping the handle returns a borrowed feed to its owner.
pub(super) struct FeedHandle {
    feed: Option<Feed>,
    return_path: Option<ReturnPath>,
}

/// The channel that returns a feed to its owner, and the coordinator that the owner then rejoins.
type ReturnPath = (oneshot::Sender<ReturnedFeed>, Arc<ReaderCoordinator>);
type ReturnedFeed = (Feed, PendingJoin);

impl FeedHandle {
    pub(super) fn own(feed: Feed) -> FeedHandle {
        FeedHandle { feed: Some(feed), return_path: None }
    }
}

impl Deref for FeedHandle {
    type Target = Feed;
    fn deref(&self) -> &Feed {
        self.feed.as_ref().expect("a handle has its feed until it is dropped")
    }
}

impl DerefMut for FeedHandle {
    fn deref_mut(&mut self) -> &mut Feed {
        self.feed.as_mut().expect("a handle has its feed until it is dropped")
    }
}

impl Drop for FeedHandle {
    fn drop(&mut self) {
        if let (Some(mut feed), Some((return_path, coordinator))) = (self.feed.take(), self.return_path.take()) {
            feed.discard_page();
            let _ = return_path.send((feed, coordinator.announce_join()));
        }
    }
}

/// Chooses the leader among this process's readers of one stream, and passes feeds to it.
#[derive(Default)]
pub(super) struct ReaderCoordinator {
    state: Mutex<State>,
    arrived: Notify,
}

type LeaderContact = (Arc<Notify>, SharingKey);

#[derive(Default)]
struct State {
    /// The announcement time of each reader that is about to join.
    pending_join: Vec<Instant>,
    /// Whether any reader holds the `Leadership`.
    has_leader: bool,
    /// Wakes the leader. Present while readers with the same sharing key may join.
    leader_contact: Option<LeaderContact>,
    lent: Vec<FeedHandle>,
}

impl ReaderCoordinator {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Announces that a reader is about to join. Dropping the result withdraws the announcement.
    pub(super) fn announce_join(self: &Arc<ReaderCoordinator>) -> PendingJoin {
        let now = Instant::now();
        self.state().pending_join.push(now);
        PendingJoin(self.clone(), now)
    }

    /// Makes the caller the leader, unless there already is one.
    pub(super) fn lead(
        self: &Arc<ReaderCoordinator>,
        wake: &Arc<Notify>,
        sharing_key: &SharingKey,
    ) -> Option<Leadership> {
        let mut state = self.state();
        if state.has_leader {
            return None;
        }
        let leader_contact = (wake.clone(), sharing_key.clone());
        (state.has_leader, state.leader_contact) = (true, Some(leader_contact.clone()));
        Some(Leadership { coordinator: self.clone(), leader_contact })
    }

    /// Lends a reader's feed to the leader, if the leader can accept it. The feed comes back through the receiver.
    pub(super) fn lend(
        self: &Arc<ReaderCoordinator>,
        own: &mut Vec<FeedHandle>,
    ) -> Option<oneshot::Receiver<ReturnedFeed>> {
        let mut state = self.state();
        let (wake, _) = state
            .leader_contact
            .clone()
            .filter(|(_, sharing_key)| own.first().is_some_and(|own| own.sharing_key == *sharing_key))?;
        let (return_path, back) = oneshot::channel();
        let mut lent = own.pop()?;
        lent.return_path = Some((return_path, self.clone()));
        state.lent.push(lent);
        wake.notify_one();
        Some(back)
    }
}

/// The announcement of a reader that is about to join.
pub(super) struct PendingJoin(Arc<ReaderCoordinator>, Instant);

impl PendingJoin {
    /// The coordinator that the reader will join.
    pub(super) fn coordinator(&self) -> Arc<ReaderCoordinator> {
        self.0.clone()
    }
}

impl Drop for PendingJoin {
    fn drop(&mut self) {
        let mut state = self.0.state();
        let index = state.pending_join.iter().position(|since| *since == self.1).expect("a pending join is registered");
        state.pending_join.swap_remove(index);
        drop(state);
        self.0.arrived.notify_waiters();
    }
}

/// Held by the leader. Dropping it lets another reader lead.
pub(super) struct Leadership {
    coordinator: Arc<ReaderCoordinator>,
    leader_contact: LeaderContact,
}

impl Leadership {
    /// Takes the feeds lent since the last call, and allows more readers to join.
    pub(super) fn receive(&self) -> Vec<FeedHandle> {
        let mut state = self.coordinator.state();
        state.leader_contact = Some(self.leader_contact.clone());
        std::mem::take(&mut state.lent)
    }

    /// Waits briefly for announced readers and takes their feeds. No reader can then join until the next `receive`.
    pub(super) async fn gather(&self) -> Vec<FeedHandle> {
        let all_are_here = async {
            loop {
                let arrived = self.coordinator.arrived.notified();
                let newest =
                    |state: &State| state.pending_join.iter().max().filter(|_| state.leader_contact.is_some()).copied();
                let Some(newest) = newest(&self.coordinator.state()) else { return };
                if tokio::time::timeout_at((newest + GATHER_MAX).into(), arrived).await.is_err() {
                    return; // that reader may take much longer
                }
            }
        };
        let _ = tokio::time::timeout(GATHER_MAX, all_are_here).await; // late readers read by themselves
        let mut state = self.coordinator.state();
        state.leader_contact = None;
        std::mem::take(&mut state.lent)
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        let mut state = self.coordinator.state();
        (state.has_leader, state.leader_contact) = (false, None);
        let lent = std::mem::take(&mut state.lent);
        drop(state); // returning a feed locks the state again
        drop(lent);
    }
}
