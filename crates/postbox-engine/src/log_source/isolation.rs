//! Applies poison isolation ([`crate::poison`]) to a log source's claims before they reach the relay.

use super::LogSource;
use crate::log::Log;
use crate::poison::{Isolation, NO_SUSPECT, POISON_CRASHES, Permit};
use crate::{Claim, Claimed, HeldId, Settlement, SourceError, Verdict};
use tokio::time::Instant;

impl<L: Log> LogSource<L> {
    /// With few events in hand, the next come when the last are settled and written: a crash must not bring them back.
    pub(super) async fn next_isolation_step(&self) -> Result<Option<Isolation>, SourceError> {
        let isolation = loop {
            let changed = self.changed.notified();
            let (isolation, in_hand) = {
                let inner = self.inner();
                (inner.isolation, inner.backlog.in_hand())
            };
            match isolation {
                None => return Ok(None),
                Some(isolation) if isolation.crashes.hand_max() == usize::MAX => break isolation,
                Some(isolation) if in_hand == 0 => {
                    drop(self.write().await?);
                    break isolation;
                }
                Some(_) => changed.await,
            }
        };
        if isolation.events_left > 0 {
            return Ok(Some(isolation));
        }
        self.end_isolation().await?;
        Ok(None)
    }

    /// What was in hand when relays crashed has gone, and none did again.
    pub(super) async fn end_isolation(&self) -> Result<(), SourceError> {
        self.classify(self.log.suspect(None).await)?;
        self.inner().isolation = None;
        Ok(())
    }

    /// Gives events to the relay, a single one when it is alone in the process. Safe to drop: it is taken back then.
    pub(super) async fn finish_isolated_claim(
        &self,
        events: Vec<Claimed>,
        permit: Permit,
        isolation: Isolation,
    ) -> Result<Claim, SourceError> {
        if isolation.crashes.hand_max() > 1 {
            return Ok(self.finish_claim(events, permit));
        }
        drop(permit);
        let mut guard = ReleaseGuard { source: self, events };
        let claimed = &mut guard.events[0];
        claimed.crashes = isolation.crashes_blamed_on(claimed.event.held_id());
        let (event, blamed) = (claimed.event.held_id(), claimed.crashes);
        let permit = self.isolate(event, isolation, blamed).await?;
        let events = std::mem::take(&mut guard.events);
        Ok(self.finish_claim(events, permit))
    }

    /// What ends the process while this event is alone in it is blamed on the event; so it is written down before.
    async fn isolate(&self, event: HeldId, isolation: Isolation, blamed: u32) -> Result<Permit, SourceError> {
        if blamed >= POISON_CRASHES || isolation.shared_only {
            return Ok(self.permits.enter().await); // it will not be sent; or it would not be alone
        }
        // While the destination is out none can be carried, however long the others wait for that.
        let sink_unavailable = self.inner().sink_unavailable;
        if !sink_unavailable && let Some(exclusive) = self.permits.exclusive().await {
            self.classify(self.log.suspect(Some(event)).await)?;
            return Ok(exclusive);
        }
        // Nor is the one that was written down last: what ends the process from here on is nobody's fault.
        self.classify(self.log.suspect(Some(NO_SUSPECT)).await)?;
        if let Some(isolation) = &mut self.inner().isolation {
            isolation.shared_only = true;
        }
        Ok(self.permits.enter().await)
    }

    pub(super) fn finish_claim(&self, events: Vec<Claimed>, permit: Permit) -> Claim {
        let mut inner = self.inner();
        if let Some(isolation) = &mut inner.isolation {
            isolation.events_left = isolation.events_left.saturating_sub(events.len());
            if events.iter().any(|claimed| claimed.crashes >= POISON_CRASHES) {
                isolation.crashes.suspect = None; // it will be dead; an operator may want it sent again
            }
        }
        inner.permit = Some(permit);
        Claim { events }
    }
}

/// An event taken that the relay does not have yet; dropped, it is as if never taken.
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
        let release: Vec<_> = self.events.iter().map(release).collect();
        let mut inner = self.source.inner();
        inner.backlog.settle(&release, Instant::now());
        inner.query_held_by(Instant::now());
    }
}
