//! The write path of a log source: persists the backlog's changes, one write at a time.
//!
//! A write that would record only a few published events is rate-limited. It is *deferred*, so that later events share it.
//!
//! The changes are a move of the *cursor*, the saved position in the outbox, and *held rows*, which track unpublished events
//! behind it. `has_open` says that some of those rows no longer wait for a failed event. `planted::is` is false except in
//! tests that switch on a deliberate bug.

use super::{LogSource, WriteGuard, Writing};
use crate::failpoint::{self, Failpoint};
use crate::planted::{self, Bug};
use crate::{HeldChange, HeldState, Log, Settlement, SourceError, SourceErrorKind, Verdict};
use tokio::time::Instant;

/// Progress is written at once when this many events are unrecorded, which keeps the duplicates after a crash few.
const DEFERRED_EVENTS_MAX: usize = 100;
/// After an idle period, this many writes are not deferred. A script that sends a few events then finds them recorded at once.
const BURST_WRITES: u32 = 30;

impl<L: Log> LogSource<L> {
    /// Persists all pending changes. The returned guard blocks other writes.
    pub(super) async fn write(&self) -> Result<WriteGuard<'_, L::Mark>, SourceError> {
        let mut writing = self.writing.lock().await;
        while self.write_once(&mut writing).await? {}
        Ok(writing)
    }

    /// Persists the pending changes, or returns the time until which they are deferred. `collections` is the value that
    /// the counter of that name had when the caller made its changes.
    pub(super) async fn write_or_defer(
        &self,
        collections: u64,
        settlements: &[Settlement],
    ) -> Result<Option<Instant>, SourceError> {
        let mut writing = self.writing.lock().await;
        // A cancelled write has left its changes behind, and they must be written first. After a failed write, this call
        // returns an error, so that the check below cannot report lost changes as written.
        if writing.changes.is_some() || writing.failed {
            self.write_once(&mut writing).await?;
        }
        // The counter rises whenever a write collects the backlog's changes.
        if self.inner().collections > collections {
            return Ok(None); // another write has already included these changes
        }

        let due = self.deferred_until(settlements);
        if due.is_none() {
            self.write_once(&mut writing).await?;
        }
        Ok(due)
    }

    /// Returns whether there were changes. Cancel-safe: the next call repeats the write, which is idempotent.
    async fn write_once(&self, writing: &mut Writing<L::Mark>) -> Result<bool, SourceError> {
        // The failed write may still take effect, and would then overwrite this one.
        if writing.failed && !planted::is(Bug::WritesAfterFailure) {
            return Err(SourceError::new(SourceErrorKind::Unavailable, "an earlier write in this lease term failed"));
        }

        if writing.changes.is_none() {
            let mut inner = self.inner();
            inner.collections += 1;
            writing.changes = inner.backlog.changes();
        }
        let Some(changes) = &writing.changes else { return Ok(false) };

        // Tests inject a fault just after the write here. `classify` makes a refusal retryable once the log has worked.
        let recorded = self.log.record(changes).await.and_then(|()| failpoint::pass(Failpoint::Settled));
        if let Err(error) = self.classify(recorded) {
            writing.failed = true;
            return Err(error);
        }

        self.note_written(&changes.held);
        writing.changes = None;
        self.changed.notify_waiters();
        Ok(true)
    }

    /// Counts a successful write against the rate limit, and schedules the query that claims its held rows when they
    /// are due.
    fn note_written(&self, held: &[HeldChange]) {
        let now = Instant::now();
        let mut inner = self.inner();

        let bucket_level = inner.write_bucket_empty_at.unwrap_or(now).saturating_duration_since(now) + self.write_pause;
        inner.write_bucket_empty_at = Some(now + bucket_level.min(self.write_pause * BURST_WRITES));
        inner.backlog.written();

        let due_at = |change: &HeldChange| match change.state {
            HeldState::Retry | HeldState::Replay => Some(now + change.due),
            // Only the log knows the remaining delay: the page may have been in memory for hours.
            HeldState::Delayed => Some(now),
            _ => None,
        };
        if let Some(first_due) = held.iter().filter_map(due_at).min() {
            inner.query_held_by(first_due);
        }
        if inner.backlog.has_open() {
            inner.query_held_by(now);
        }
    }

    /// The time until which the write of these verdicts is deferred, or `None` if it must happen now.
    fn deferred_until(&self, settlements: &[Settlement]) -> Option<Instant> {
        let inner = self.inner();
        // A leaky bucket: each write adds one `write_pause`, and the next is due when there is room for it.
        let due = inner.write_bucket_empty_at?.checked_sub(self.write_pause * (BURST_WRITES - 1))?;

        // The window is the most that a relay claims at a time. It also limits how far the source reads ahead of its stored
        // cursor, so deferred events may take up only a small part of it.
        let (events, bytes) = inner.backlog.unrecorded();
        let is_small =
            events < DEFERRED_EVENTS_MAX.min(self.window.events_max / 4) && bytes < self.window.bytes_max / 4;
        // `isolation` is set while the source searches for an event that crashes the process.
        let is_routine = inner.isolation.is_none()
            && !inner.backlog.has_open()
            && settlements.iter().all(|settlement| settlement.verdict == Verdict::Published);
        (is_small && is_routine && due > Instant::now()).then_some(due)
    }
}
