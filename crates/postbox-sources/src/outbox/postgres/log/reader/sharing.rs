//! The reader's part in a shared read: it leads, follows or reads alone. `shared_reader` passes the feeds between
//! readers.
//!
//! A leader can only read for feeds at its own position, so it first reads a feed that is slightly behind up to there.
//!
//! A feed is a shard's position and its channel to the engine. `feeds[0]` is the reader's own, and dropping any other
//! returns it to its owner. A feed is parked while a page waits for room in its channel. A position is the snapshot
//! `since`, plus the snapshot `until` while a window, the events between the two, is partly read.

use super::{CATCH_UP_IDS_MAX, Reader, SOLO_PERIOD};
use crate::outbox::postgres::log::shared_reader::{Feed, FeedHandle};
use crate::outbox::postgres::state::cursor::{EMPTY_SNAPSHOT, Mark};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::unavailable;
use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// A proxy or firewall may have closed a connection that was idle for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);

impl Reader {
    /// If another reader leads, lends it this shard's feed and waits to get the feed back. Returns when this reader has
    /// to read, either as the leader or alone.
    pub(super) async fn lead_or_follow(&mut self) -> Result<(), SourceError> {
        loop {
            self.flush_parked().await?;
            if self.must_read_alone() {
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
            let returned = self.coordinator.lend(&mut self.feeds);
            // Withdraw this reader's announcement, so that the leader no longer waits for it.
            self.pending_join = None;
            let Some(returned) = returned else { return Ok(()) };

            let lent_at = Instant::now();
            let (own, pending_join) =
                returned.await.map_err(|_| unavailable("PostgreSQL: the shared reader stopped unexpectedly"))?;
            self.pending_join = Some(pending_join);

            let was_served = self.take_back(own, lent_at);
            if !was_served && !self.feeds[0].is_parked() {
                return Ok(()); // too far from the leader's position, so read alone first
            }
        }
    }

    /// A slow shard reads alone until `solo_until`. Sharing also needs the state connection to be open, because that
    /// connection shows that all readers use the same server.
    fn must_read_alone(&self) -> bool {
        // After repeated crashes, poison isolation lowers `page_max` to read only a few events at a time.
        let is_isolating = self.context.page_max.load(Relaxed) < usize::MAX;

        self.context.options.shards == 1
            || is_isolating
            || Instant::now() < self.solo_until
            || self.feeds[0].sharing_key.state_session.is_closed()
    }

    /// Continues from the position of this shard's returned feed. Returns whether the leader had adopted the feed.
    fn take_back(&mut self, mut own: Feed, lent_at: Instant) -> bool {
        self.at = own.at.clone();
        if lent_at.elapsed() > IDLE_MAX {
            self.wire = None;
        }

        if std::mem::take(&mut own.slow) {
            self.solo_until = Instant::now() + SOLO_PERIOD;
        }
        own.blocked_others = Duration::ZERO;

        let was_served = std::mem::take(&mut own.served);
        if was_served {
            self.reset_pacer();
        }

        self.feeds.push(FeedHandle::own(own));
        was_served
    }

    /// Collects the other shards before a large window, because none can join in the middle of it. After a restart each
    /// shard is at its own last event, so shards that are close together first catch up with the furthest one.
    pub(super) async fn gather(&mut self) -> Result<(), SourceError> {
        let Some(lead) = &self.lead else { return Ok(()) };
        let lent = lead.gather().await;
        let elsewhere = self.join(lent);

        let near = elsewhere.iter().map(|feed| feed.at.clone()).filter(|at| self.at.is_near(at));
        if let Some(furthest) = near.max_by_key(|at| snapshot_order(&at.since))
            && furthest.is_ahead_of(&self.at)
        {
            self.poll(&furthest.since).await?;
            if self.at.since == furthest.since {
                self.at.sequence_value = furthest.sequence_value; // match the other shards, not the current value
            }
        }

        for feed in elsewhere {
            self.catch_up(feed).await; // a shard that cannot catch up reads by itself
        }
        if self.feeds.len() == 1 {
            self.lead = None; // the others may read together meanwhile
        }
        Ok(())
    }

    /// Gives up the leadership and returns all borrowed feeds.
    pub(super) fn read_alone(&mut self) {
        self.lead = None;
        self.feeds.truncate(1);
    }

    /// Adopts the feeds that are at this reader's position, and returns the rest.
    pub(super) fn join(&mut self, lent: Vec<FeedHandle>) -> Vec<FeedHandle> {
        if self.lead.is_none() {
            return lent;
        }

        let (here, elsewhere): (Vec<_>, Vec<_>) =
            lent.into_iter().partition(|feed| feed.can_join(&self.feeds[0], &self.at));

        for mut adopted in here {
            self.feeds.retain(|feed| feed.shard != adopted.shard); // drop the feed of an earlier lease term
            adopted.served = true;
            self.feeds.push(adopted);
        }
        elsewhere
    }

    /// Reads a feed that is slightly behind up to this reader's position and adopts it. Any other feed returns to its
    /// owner.
    pub(super) async fn catch_up(&mut self, lent: FeedHandle) {
        if self.lead.is_none() || !lent.at.is_near(&self.at) || lent.at.is_ahead_of(&self.at) {
            return;
        }

        // For one poll, the reader takes the lent feed's position and reads for that feed only.
        let own_position = std::mem::replace(&mut self.at, lent.at.clone());
        let own_feeds = std::mem::replace(&mut self.feeds, vec![lent]);
        let polled = self.poll(&own_position.since).await;
        let mut caught_up = std::mem::replace(&mut self.feeds, own_feeds);
        self.at = own_position;

        // A feed whose channel filled up during this poll would delay the others, so its owner reads alone for a while.
        for feed in &mut caught_up {
            feed.slow = feed.is_parked();
        }

        // An error means that the connection or the other shard's lease is lost, which the next poll detects.
        if polled.is_ok() {
            drop(self.join(caught_up));
        }
    }
}

impl Mark {
    /// Whether both positions are between windows and at most `CATCH_UP_IDS_MAX` ids apart.
    fn is_near(&self, other: &Mark) -> bool {
        let is_aligned = |mark: &Mark| mark.until.is_none() && &*mark.since != EMPTY_SNAPSHOT;

        is_aligned(self) && is_aligned(other) && (self.sequence_value - other.sequence_value).abs() <= CATCH_UP_IDS_MAX
    }

    /// Whether this position has the later snapshot.
    fn is_ahead_of(&self, other: &Mark) -> bool {
        snapshot_order(&self.since) > snapshot_order(&other.since)
    }
}

/// A sort key for the snapshots of one server, whose text is `xmin:xmax:running,..`. In a later snapshot more
/// transactions have begun, or fewer still run.
fn snapshot_order(snapshot: &str) -> (u64, Reverse<usize>) {
    let mut parts = snapshot.split(':').skip(1);
    let xmax = parts.next().and_then(|xmax| xmax.parse().ok()).unwrap_or_default();
    let running = parts.next().unwrap_or_default().split_terminator(',').count();

    (xmax, Reverse(running))
}
