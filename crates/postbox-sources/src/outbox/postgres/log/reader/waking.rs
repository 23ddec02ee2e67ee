//! What the reader does between two polls: it waits, peeks at the id sequence, and updates the wake lease.
//!
//! The wake lease is a time that is stored in the sequence `wake`. Until that time, writers skip their `NOTIFY`, so the
//! reader must poll. A busy reader keeps it in the future, and the second of two close writers sets it a moment ahead.

use super::Reader;
use crate::outbox::postgres::log::pacing::{Observation, WAKE_LEASE, WakeAction};
use futures_util::FutureExt;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use std::time::Instant;

/// Values of the wake lease column, which `read_sql` selects.
const WRITERS_SKIP: i64 = 1;
const NOT_READABLE: i64 = -1;

impl Reader {
    /// Returns when the next poll is due. `begun` is the start of the last poll, and `seen` is what it found.
    pub(super) async fn wait_for_writes(
        &mut self,
        mut begun: Instant,
        mut seen: Observation,
    ) -> Result<(), SourceError> {
        loop {
            let action = self.pacer.observe(begun, seen);
            self.update_wake_lease(action).await?;

            // Neither case waits for a writer: a backlog is read page by page, or this shard's next page is ready.
            let is_in_window = self.at.until.is_some();
            let own_feed = &self.feeds[0];
            if is_in_window || own_feed.is_parked() {
                return Ok(());
            }

            // A notification that came during the poll is still there: `Notify` keeps one.
            let is_listening = self.sees_wake && self.wake.is_listening();
            let due = begun + self.pacer.pause(begun, self.readers(), is_listening);
            let is_notified = tokio::time::timeout_at(due.into(), self.wake.notified.notified()).await.is_ok();
            if is_notified {
                self.pacer.notified();
                self.collect_writes().await;
            }

            begun = Instant::now();
            if is_notified || !self.pacer.may_peek(begun) {
                return Ok(());
            }
            let Some(unchanged) = self.peek().await? else { return Ok(()) };
            seen = unchanged;
        }
    }

    /// Waits until a notification may cause a poll. That poll also answers the notifications that come meanwhile.
    async fn collect_writes(&self) {
        if let Some(earliest) = self.pacer.earliest_poll().filter(|at| *at > Instant::now()) {
            tokio::time::sleep_until(earliest.into()).await;
            self.wake.notified.notified().now_or_never();
        }
    }

    /// Returns `None` if the id sequence has moved since the last poll.
    async fn peek(&mut self) -> Result<Option<Observation>, SourceError> {
        let mut wire = self.take_connection().await?;
        let [wake, sequence_value] = wire.query_one("peek", &[], |mut row| [row.i64(), row.i64()]).await?;
        self.wire = Some(wire);

        let seen = Observation { writers_skip: self.observe_wake_lease(wake), ..Observation::default() };
        Ok((sequence_value == Some(self.at.sequence_value)).then_some(seen))
    }

    /// Decodes the wake lease column of a poll or a peek. Returns whether writers skip `NOTIFY`, and remembers whether
    /// the role may read the wake lease.
    pub(super) fn observe_wake_lease(&mut self, column: Option<i64>) -> bool {
        self.sees_wake = column != Some(NOT_READABLE);
        column == Some(WRITERS_SKIP)
    }

    /// Estimates how many readers poll the database: those of this stream in all processes, or all of this process,
    /// whichever are more.
    fn readers(&self) -> u32 {
        let feeds = u32::try_from(self.feeds.len()).expect("a stream has at most 256 shards");
        let shards = u32::from(self.context.options.shards.unsigned_abs());

        let of_stream = shards.div_ceil(feeds);
        // Each shard has a subscription, but the other shards that this reader feeds do not poll.
        let of_process = self.wake.readers().saturating_sub(feeds - 1);
        of_stream.max(of_process)
    }

    /// Uses the settle connection, whose commits do not wait for the disk.
    async fn update_wake_lease(&mut self, action: WakeAction) -> Result<(), SourceError> {
        let reads = &self.context.reads;
        let wake = || format!("{}.wake", quote(&self.context.options.schema));
        let ahead = i64::try_from(WAKE_LEASE.as_millis()).expect("the wake lease lasts only seconds");

        let update = async {
            match action {
                WakeAction::None => Ok(0),
                WakeAction::Hold => self.settler.execute(&reads.hold, &[&wake(), &ahead]).await,
                WakeAction::Release => self.settler.execute(&reads.release_wake, &[&wake()]).await,
            }
        };
        with_timeout(STATEMENT_TIMEOUT, "update the wake lease", update).await.map(drop)
    }
}
