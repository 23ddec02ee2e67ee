//! Applies poison isolation ([`crate::poison`]) to a log source's claims before they reach the relay.
//!
//! After repeated crashes, the relay sends fewer events at a time to find the one that causes them. `hand_max` is that limit,
//! or `usize::MAX` for none. A source needs a *permit* to have events in flight, and an exclusive permit keeps all other
//! sources of the process waiting. Storing `NO_SUSPECT` clears only the suspected event, while `None` clears the crash
//! history too.

use super::LogSource;
use crate::log::Log;
use crate::poison::{Isolation, NO_SUSPECT, POISON_CRASHES, Permit};
use crate::{Claim, Claimed, HeldId, Settlement, SourceError, Verdict};
use tokio::time::Instant;

impl<L: Log> LogSource<L> {
    /// Returns the isolation state for the next claim, or `None` if isolation is over.
    ///
    /// While claims are restricted, first waits until the previous events are settled and persisted, so that another
    /// crash does not repeat them.
    pub(super) async fn next_isolation_step(&self) -> Result<Option<Isolation>, SourceError> {
        let isolation = loop {
            // This subscribes before the state is read, so that a settlement in between is not missed.
            let changed = self.changed.notified();
            let isolation;
            let in_flight;
            {
                let inner = self.inner();
                isolation = inner.isolation;
                in_flight = inner.backlog.in_hand();
            }

            match isolation {
                None => return Ok(None),
                Some(isolation) if isolation.crashes.hand_max() == usize::MAX => break isolation,
                Some(isolation) if in_flight == 0 => {
                    // This persists the verdicts. The returned guard would block other writes.
                    drop(self.write().await?);
                    break isolation;
                }
                Some(_) => changed.await,
            }
        };

        // Time alone does not end isolation: the poison event may be among those that the cursor has not passed.
        let (unrecorded_events, _) = self.inner().backlog.unrecorded();
        if !isolation.is_over(unrecorded_events) {
            return Ok(Some(isolation));
        }

        self.end_isolation().await?;
        Ok(None)
    }

    /// Clears the crash history: the events in flight at the last crash were processed without another crash.
    pub(super) async fn end_isolation(&self) -> Result<(), SourceError> {
        // Once the log has worked, `classify` treats a refusal as an outage, so that the relay retries.
        self.classify(self.log.suspect(None).await)?;
        self.inner().isolation = None;
        Ok(())
    }

    pub(super) fn note_progress_in_isolation(&self, settlements: &[Settlement]) {
        if let Some(isolation) = &mut self.inner().isolation {
            isolation.has_published |= settlements.iter().any(|settlement| settlement.verdict == Verdict::Published);
        }
    }

    /// Ends isolation if a short lease term, such as a tenant's turn, has published an event. Such terms end before a crash
    /// history can expire. Call it once the term's results are persisted.
    ///
    /// A poison event is still found: eventually it is the first event of a term, which then publishes nothing.
    pub(super) async fn end_isolation_with_short_term(&self) -> Result<(), SourceError> {
        let has_published = self.inner().isolation.is_some_and(|isolation| isolation.has_published);
        if self.permits.has_short_terms && has_published { self.end_isolation().await } else { Ok(()) }
    }

    /// Completes a claim during isolation. If claims are limited to one event, waits for exclusive access first.
    /// Cancel-safe: the event is released if the future is dropped.
    pub(super) async fn finish_isolated_claim(
        &self,
        events: Vec<Claimed>,
        permit: Permit,
        isolation: Isolation,
    ) -> Result<Claim, SourceError> {
        if isolation.crashes.hand_max() > 1 {
            return Ok(self.finish_claim(events, permit));
        }

        // An exclusive permit waits until all shared ones are returned, including this one.
        drop(permit);

        let mut guard = ReleaseGuard { source: self, events };
        let claimed = &mut guard.events[0];
        let event = claimed.event.held_id();
        let blamed = isolation.crashes_blamed_on(event);
        claimed.crashes = blamed;

        let permit = self.isolate(event, isolation, blamed).await?;
        let events = std::mem::take(&mut guard.events);
        Ok(self.finish_claim(events, permit))
    }

    /// Tries to make `event` the only one in flight in the process. It is persisted as the suspect before it is sent,
    /// so that a crash can be attributed to it.
    async fn isolate(&self, event: HeldId, isolation: Isolation, blamed: u32) -> Result<Permit, SourceError> {
        if blamed >= POISON_CRASHES || isolation.shared_only {
            // Either the event becomes dead without a send, or an earlier call gave up exclusive access.
            return Ok(self.permits.enter().await);
        }

        // While the sink is unavailable the event cannot be delivered, so blocking other sources gains nothing. `exclusive`
        // returns `None` if the other sources do not finish in time.
        let sink_unavailable = self.inner().sink_unavailable;
        if !sink_unavailable && let Some(exclusive) = self.permits.exclusive().await {
            self.classify(self.log.suspect(Some(event)).await)?;
            return Ok(exclusive);
        }

        // The event is not isolated. Clear the previous suspect too, so that no event is blamed for a crash.
        self.classify(self.log.suspect(Some(NO_SUSPECT)).await)?;
        if let Some(isolation) = &mut self.inner().isolation {
            isolation.shared_only = true;
        }
        Ok(self.permits.enter().await)
    }

    /// Counts the events towards the end of isolation and keeps the permit until they are settled.
    pub(super) fn finish_claim(&self, events: Vec<Claimed>, permit: Permit) -> Claim {
        let mut inner = self.inner();
        if let Some(isolation) = &mut inner.isolation {
            isolation.events_left = isolation.events_left.saturating_sub(events.len());
            if events.iter().any(|claimed| claimed.crashes >= POISON_CRASHES) {
                isolation.crashes.suspect = None; // the event becomes dead, and an operator may retry it
            }
        }

        inner.permit = Some(permit);
        Claim { events }
    }
}

/// Events claimed from the backlog but not yet returned to the relay. Dropping the guard releases them.
struct ReleaseGuard<'a, L: Log> {
    source: &'a LogSource<L>,
    events: Vec<Claimed>,
}

impl<L: Log> Drop for ReleaseGuard<'_, L> {
    fn drop(&mut self) {
        if self.events.is_empty() {
            return;
        }

        let release = |claimed: &Claimed| Settlement { ticket: claimed.ticket, verdict: Verdict::Release };
        let releases: Vec<_> = self.events.iter().map(release).collect();

        let mut inner = self.source.inner();
        inner.backlog.settle(&releases, Instant::now());
        // A released event may come from a held row, which only another query of those rows finds again.
        inner.query_held_by(Instant::now());
    }
}
