//! The last step of a batch: passes the lanes' verdicts to the source, which persists them in a background task.
//!
//! The *lanes* queue the relay's events by key (aggregate). A *verdict* is an event's outcome, and to *settle* is to record
//! it. `Release` returns an event to the source without an outcome. `planted::is` is false except in tests that switch on a
//! deliberate bug.

use super::LeaseTerm;
use crate::planted::{self, Bug};
use crate::telemetry::Counters;
use crate::{Settlement, Sink, Source, Verdict};
use futures_util::stream::StreamExt;
use std::future::{Future, poll_fn};
use std::task::Poll;

impl<S: Source, K: Sink> LeaseTerm<'_, S, K> {
    /// Passes verdicts to the source and polls the call once, so that every later claim knows which keys have failed.
    /// Persisting continues in the background.
    pub(super) async fn start_settle(&mut self) {
        // The deliberate bug withholds verdicts during another settle and skips the poll, so a claim can miss a failure.
        let late = planted::is(Bug::VerdictsLate);
        if late && !self.settling.is_empty() {
            return;
        }

        let settlements = self.lanes.settled();
        if settlements.is_empty() {
            return;
        }

        count_verdicts(&self.relay.counters, &settlements);
        let outcomes = count_outcomes(&settlements);
        self.unsettled += outcomes;

        let source = self.relay.source.clone();
        // No event of these verdicts went to the sink later than this. The source uses the time for tracing events.
        let sent = self.sent;
        let mut settle = Box::pin(async move { source.settle(&settlements, sent).await.map(|()| outcomes) });

        let polled = if late { Poll::Pending } else { poll_fn(|cx| Poll::Ready(settle.as_mut().poll(cx))).await };
        // A finished call becomes a task too, so that all results and errors are handled through `settling`.
        self.settling.push(match polled {
            Poll::Ready(result) => tokio::spawn(std::future::ready(result)),
            Poll::Pending => tokio::spawn(settle),
        });
    }

    /// Waits for all running settles. The outcomes of one that fails stay in `unsettled`, so the caller counts their events
    /// as still in flight.
    pub(super) async fn finish_settles(&mut self) {
        while let Some(settled) = self.settling.next().await {
            if let Ok(Ok(outcomes)) = settled {
                self.unsettled -= outcomes;
            }
        }
    }
}

/// Number of settlements other than releases.
fn count_outcomes(settlements: &[Settlement]) -> usize {
    settlements.iter().filter(|settlement| settlement.verdict != Verdict::Release).count()
}

/// Adds the verdicts to the counters, with one atomic operation per kind instead of one per event.
fn count_verdicts(counters: &Counters, settlements: &[Settlement]) {
    let mut published = 0;
    let mut retried = 0;
    let mut dead = 0;
    let mut released = 0;
    for settlement in settlements {
        match settlement.verdict {
            Verdict::Published => published += 1,
            Verdict::Retry { .. } => retried += 1,
            Verdict::Dead { .. } => dead += 1,
            Verdict::Release => released += 1,
        }
    }

    Counters::add(&counters.published, published);
    Counters::add(&counters.retried, retried);
    Counters::add(&counters.dead, dead);
    Counters::add(&counters.released, released);
    Counters::add(&counters.settles, 1);
}
