//! The read path of a log source: waits for ready events, alternating between held rows and new pages of the log.
//!
//! The *log* is the outbox, and the *backlog* holds the pages that were read from it. A *held row* tracks an event that
//! cannot be published yet, so that the cursor (the saved position in the outbox) can pass it. A claim needs a *permit*,
//! which is withheld while the process sends one event alone to see whether it causes crashes (poison isolation).
//! `planted::is` is false except in tests that switch on a deliberate bug.

use super::LogSource;
use crate::failpoint::{self, Failpoint};
use crate::log::{Log, LogPage};
use crate::planted::{self, Bug};
use crate::poison::Permit;
use crate::read_ahead::UNRECORDED_WINDOWS;
use crate::{ClaimLimit, Claimed, SourceError};
use std::time::Duration;
use tokio::time::Instant;

/// After each claim of held events, how long to wait for new events before claiming more held ones.
const LOG_TURN: Duration = Duration::from_millis(10);

impl<L: Log> LogSource<L> {
    /// Waits for ready events and claims them. The caller applies any limits for poison isolation.
    pub(super) async fn claim_ready(&self, limit: ClaimLimit) -> Result<(Vec<Claimed>, Permit), SourceError> {
        // After a claim of held events, the log has priority until it returns a page or `LOG_TURN` elapses.
        let mut log_first = self.inner().last_claim_was_held;
        let mut page_read = false;

        loop {
            // Created before the state is inspected, so that a change in between still ends the wait below.
            let changed = self.changed.notified();

            // Get the permit first. Events that waited for it after being claimed would miss the failure of an earlier
            // event of their key.
            let permit = self.permits.enter().await;

            let held_query_at = self.inner().held_query_at;
            if !log_first && held_query_at.is_some_and(|at| at <= Instant::now()) {
                let events = self.claim_held(limit).await?;
                if !events.is_empty() {
                    self.inner().last_claim_was_held = true;
                    return Ok((events, permit));
                }
            }

            let (events, is_full) = self.claim_buffered(limit);
            if !events.is_empty() {
                self.inner().last_claim_was_held = false;
                return Ok((events, permit));
            }

            // The log has had its turn, or may not be read, and nothing was claimable. Held events need not wait any longer.
            if log_first && (page_read || is_full) {
                log_first = false;
                continue;
            }
            drop(permit);

            // Advance the cursor past pages with nothing to send, where every event is delayed or waiting.
            // `collections` counts how often changes were collected for a write. It lets the call skip its write if another
            // one takes these changes first. `write_at` is set if the write was deferred.
            let collections = self.inner().collections;
            let write_at = self.write_or_defer(collections, &[]).await?;

            let held_query_at = self.inner().held_query_at;
            let held_due = async {
                match held_query_at {
                    _ if log_first => tokio::time::sleep(LOG_TURN).await,
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased; // held events are older than unread ones
                () = held_due => log_first = false,
                () = changed, if !log_first => {} // usually a settled held event, which must not end the log's turn
                () = tokio::time::sleep_until(write_at.unwrap_or_else(Instant::now)), if write_at.is_some() => {}
                page = self.log.read(limit), if !is_full => {
                    // Once the log has worked, `classify` treats an error that would need an operator as a temporary outage.
                    let page = self.classify(page)?;
                    failpoint::pass(Failpoint::Read)?;
                    self.push(page);
                    page_read = true;
                }
            }
        }
    }

    /// Claims events from the pages in memory. Also returns whether the backlog is too full to read another page.
    fn claim_buffered(&self, limit: ClaimLimit) -> (Vec<Claimed>, bool) {
        let mut inner = self.inner();
        let events = inner.backlog.claim(limit);

        // This is a sample, for telemetry, of the keys whose new events had to queue.
        let queued_keys = inner.backlog.put_behind();
        if !queued_keys.is_empty() {
            self.log.meter().record_queued_keys(&queued_keys);
        }

        // A window is the most that the relay claims at a time. Limiting the events without a persisted outcome bounds both
        // the memory and the duplicates after a crash.
        let (unrecorded_events, unrecorded_bytes) = inner.backlog.unrecorded();
        let is_full = unrecorded_events >= UNRECORDED_WINDOWS.saturating_mul(self.window.events_max)
            || unrecorded_bytes >= UNRECORDED_WINDOWS.saturating_mul(self.window.bytes_max);
        (events, is_full)
    }

    /// Adds a page to the backlog, after scheduling its delayed events and checking its sequence numbers.
    fn push(&self, page: LogPage<L::Mark>) {
        let mut inner = self.inner();
        if let Some(first_due_us) = page.delays.iter().map(|&(_, until)| until).min() {
            // An estimate is enough: the held query returns the database's actual time.
            let now_us = self.log.meter().database_us().unwrap_or(first_due_us);
            let wait_us = first_due_us.saturating_sub(now_us).max(0).unsigned_abs();
            inner.query_held_by(Instant::now() + Duration::from_micros(wait_us));
        }

        for event in &page.events {
            let Some(seq) = event.aggregate_seq() else { continue };
            if let Some(anomaly) = inner.sequences.next(event.key(), seq) {
                self.log.meter().record_anomaly(anomaly, event, seq);
            }
        }

        if let Some(isolation) = &mut inner.isolation {
            // Isolation goes by events as well as by time, because a slow sink may not have reached the poison event yet.
            isolation.count_read(page.events.len());
        }
        inner.backlog.push(page);
    }

    /// Reloads the held keys if necessary, then queries and claims the held events that are ready.
    async fn claim_held(&self, limit: ClaimLimit) -> Result<Vec<Claimed>, SourceError> {
        // Write first. A row with an unwritten verdict is stale, and its event would be sent too early or twice.
        // `written` is a guard that blocks other writes until the rows are read and claimed.
        let written = if planted::is(Bug::HeldRowsStale) { None } else { Some(self.write().await?) };
        let mut requery = RequeryGuard { source: self, armed: true, loading: false };

        // A reload is due if an admin operation may have changed held rows. It skips the `known` rows, whose state in memory
        // is newer.
        let known = self.inner().backlog.load_query();
        if let Some(known) = known {
            requery.loading = true;
            let loaded = self.classify(self.log.load(&known).await)?;
            self.inner().backlog.load(&loaded);
            requery.loading = false;
        }

        let query = {
            let mut inner = self.inner();
            inner.held_query_at = None;
            inner.backlog.held_query(limit)
        };
        let page = self.classify(self.log.held(&query).await)?;
        if !page.events.is_empty() {
            failpoint::pass(Failpoint::Retrying)?;
        }
        requery.armed = false;

        let mut inner = self.inner();
        let (claimed, next) = inner.backlog.claim_held(page, limit);
        if let Some(next) = next {
            inner.query_held_by(Instant::now() + next);
        }

        drop(inner);
        drop(written);
        Ok(claimed)
    }
}

/// Reschedules the held query if it fails or the claim is cancelled.
struct RequeryGuard<'a, L: Log> {
    source: &'a LogSource<L>,
    /// Cleared once the query has returned.
    armed: bool,
    /// A reload was in progress and must be repeated too.
    loading: bool,
}

impl<L: Log> Drop for RequeryGuard<'_, L> {
    fn drop(&mut self) {
        if self.armed {
            let mut inner = self.source.inner();
            inner.query_held_by(Instant::now());
            if self.loading {
                inner.backlog.load_again();
            }
        }
    }
}
