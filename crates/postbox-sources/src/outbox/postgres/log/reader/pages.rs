//! Sorts the rows of a result into one page per shard, and sends those pages to the engine.
//!
//! A feed is a shard's unfinished page and its channel to the engine. `feeds[0]` is this reader's own. A reader that
//! leads also has feeds borrowed from other shards, and dropping one returns it to its owner (see `shared_reader`).
//!
//! If a shard's channel is full, its page is parked: the feed keeps it until there is room. After `SEND_TIMEOUT` the
//! reader drops its connection, because an open statement would hold back vacuum.

use super::{Reader, SOLO_PERIOD};
use postbox_engine::SourceError;
use postbox_postgres::internal::wire::Columns;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How long a partly read result may wait for the engine to accept a page.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The total time for one result whose pages are accepted slowly. The server cancels a statement after a minute.
const RESULT_TIMEOUT: Duration = Duration::from_secs(30);
/// A shard also counts as slow if it alone blocked the others for this long within `SOLO_PERIOD`, and for three times
/// as long as any other shard did.
const BLOCKING_MAX: Duration = Duration::from_secs(4);
/// How long a shard without events may keep its cursor where it is.
const CURSOR_IDLE_MAX: Duration = Duration::from_secs(600);

impl Reader {
    /// The size of all unfinished pages.
    pub(super) fn bytes(&self) -> usize {
        self.feeds.iter().map(|feed| feed.bytes()).sum()
    }

    /// Reads an event's id. In a sharded stream, the row starts with the shard number.
    pub(super) fn id_of(&self, mut event: Columns<'_>) -> i64 {
        if self.context.options.shards > 1 {
            event.next();
        }
        event.i64().expect("id is not null")
    }

    /// Whether to end the page before this event. A cursor cannot point between two rows with the same id, which a
    /// writer can put into different partitions.
    pub(super) fn page_ends_before(&self, event: Columns<'_>) -> bool {
        self.full && self.id_of(event) != self.at.last_id
    }

    /// Adds an event to its shard's page, advances the reader's position to it, and sets `full` if that page is full.
    pub(super) fn push_event(&mut self, mut event: Columns<'_>) {
        self.at.last_id = self.id_of(event);

        let options = &self.context.options;
        let shard = if options.shards > 1 { event.i64() } else { None };
        let feed = self.feeds.iter_mut().find(|feed| shard.is_none_or(|shard| shard == i64::from(feed.shard)));
        let Some(feed) = feed else { return }; // the feed was returned, and its owner reads this event

        let (events, bytes) = feed.push_event(event);
        let events_max = options.page_events_max.min(self.context.page_max.load(Relaxed));
        self.full |= events >= events_max || bytes >= options.page_bytes_max;
    }

    /// Sends each feed its page. A borrowed feed that accepts no page within `SEND_TIMEOUT` returns to its owner.
    ///
    /// Returns false if this reader's own feed timed out. The caller must then abandon the result, and reading resumes
    /// after the parked page on a new connection.
    ///
    /// `ends_window` marks the end of a backlog that was read in pages. Even an empty page is then sent.
    pub(super) async fn offer(&mut self, ends_window: bool) -> Result<bool, SourceError> {
        self.full = false;
        self.send_or_park(ends_window)?;

        let only_parked = self.only_parked_feed();
        let begun = tokio::time::Instant::now();
        if !self.send_parked_pages(begun + SEND_TIMEOUT).await? {
            return Ok(false);
        }
        if let Some(index) = only_parked {
            self.record_blocking(index, begun.elapsed());
        }

        self.separate_slow_feeds();
        Ok(true)
    }

    /// Sends the pages in the middle of a result that was requested at `asked`. Returns false if the caller must
    /// abandon that result.
    pub(super) async fn offer_partial(&mut self, asked: Instant) -> Result<bool, SourceError> {
        Ok(self.offer(false).await? && asked.elapsed() < RESULT_TIMEOUT)
    }

    /// Ends each feed's page without waiting. Drops the borrowed feeds whose lease term has ended.
    fn send_or_park(&mut self, ends_window: bool) -> Result<(), SourceError> {
        // Retention waits for every shard's cursor, so an idle shard advances its cursor well within that period.
        let idle_max = (self.context.options.retention / 8).min(CURSOR_IDLE_MAX);
        self.feeds[0].offer(&self.at, ends_window, idle_max, self.invisible_at)?;

        let mut is_own = true;
        self.feeds.retain_mut(|feed| {
            let stays = is_own || feed.offer(&self.at, ends_window, idle_max, self.invisible_at).is_ok();
            is_own = false;
            stays
        });
        Ok(())
    }

    /// The index of the feed that all others have to wait for, if exactly one of several feeds is parked.
    fn only_parked_feed(&self) -> Option<usize> {
        let mut parked = (0..self.feeds.len()).filter(|index| self.feeds[*index].is_parked());

        match (parked.next(), parked.next()) {
            (Some(index), None) if self.feeds.len() > 1 => Some(index),
            _ => None,
        }
    }

    /// Waits for the parked pages, with this reader's own page last. Marks the borrowed feeds that miss the deadline as
    /// slow. Returns false if this reader's own feed misses it.
    async fn send_parked_pages(&mut self, deadline: tokio::time::Instant) -> Result<bool, SourceError> {
        for index in (0..self.feeds.len()).rev() {
            let is_own = index == 0;

            match tokio::time::timeout_at(deadline, self.feeds[index].send_parked()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) if is_own => return Err(error),
                Err(_) if is_own => {
                    // No single shard is to blame.
                    for feed in &mut self.feeds {
                        feed.slow = false;
                    }
                    return Ok(false);
                }
                _ => self.feeds[index].slow = true,
            }
        }
        Ok(true)
    }

    /// Records that all other feeds waited for this one. A feed that is always last is marked slow and leaves the
    /// shared read, so that only its shard falls behind.
    fn record_blocking(&mut self, blocker: usize, waited: Duration) {
        if self.blocking_reset_at.elapsed() > SOLO_PERIOD {
            self.blocking_reset_at = Instant::now();
            for feed in &mut self.feeds {
                feed.blocked_others = Duration::ZERO;
            }
        }

        self.feeds[blocker].blocked_others += waited;
        let blocked = self.feeds[blocker].blocked_others;

        let others = self.feeds.iter().enumerate().filter(|(index, _)| *index != blocker);
        let longest_of_others = others.map(|(_, feed)| feed.blocked_others).max().unwrap_or_default();
        self.feeds[blocker].slow |= blocked > BLOCKING_MAX && blocked > 3 * longest_of_others;
    }

    /// Returns slow feeds to their owners. If this reader's own feed is slow, the reader stops leading instead.
    fn separate_slow_feeds(&mut self) {
        if std::mem::take(&mut self.feeds[0].slow) {
            self.solo_until = Instant::now() + SOLO_PERIOD;
            self.feeds[0].blocked_others = Duration::ZERO;
            self.read_alone();
        }
        self.feeds.retain(|feed| !feed.slow);
    }
}
