//! Starts the sends of a lease term: decides when the next batch may go, and passes it to the sink with its deadlines.
//!
//! `routing` builds the batch's messages, and `results` handles the finished send.
//!
//! A *lease term* lasts from acquiring the lease, a relay's exclusive right to send, to giving it up or losing it. The
//! *lanes* queue its events by key (aggregate). The *send window* is the short time after a lease renewal in which sends may
//! be in flight. `planted::is` is false except in tests that switch on a deliberate bug.

use super::{LeaseTerm, Running};
use crate::failpoint::{self, Failpoint};
use crate::planted::{self, Bug};
use crate::relay::send_window::SendWindow;
use crate::telemetry::Counters;
use crate::{Batch, Limits, Message, SendError, SendErrorKind, Sink, Source, SourceError};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait of a small batch for the send before it. After that, a stuck send holds up no other key.
const COMBINE_MAX: Duration = Duration::from_millis(100);

/// A finished send.
pub(super) struct Sent {
    pub(super) batch: Batch,
    pub(super) messages: Vec<Message>,
    pub(super) started: Instant,
    pub(super) end: SendEnd,
}

/// How a send ended.
pub(super) enum SendEnd {
    /// One result per message.
    Answered(Vec<Result<(), SendError>>),
    TimedOut(Duration),
    /// The send was cancelled because the send window was not renewed in time.
    WindowEnded,
}

/// The times that delay the next send although the sink is available.
pub(super) struct Pacing {
    /// The rate limit allows no send before this time.
    pub(super) next_send: Option<Instant>,
    /// When to try again after the encoder, which converts messages for a schema registry, was still loading a schema.
    pub(super) encoder_due: Option<Instant>,
    /// Start time of the newest send.
    last_start: Instant,
    /// When to wake up because the rate limit or a send in flight holds back events.
    pub(super) throttled_until: Option<Instant>,
}

impl Pacing {
    pub(super) fn new(now: Instant) -> Pacing {
        Pacing { next_send: None, encoder_due: None, last_start: now, throttled_until: None }
    }
}

impl<S: Source, K: Sink> LeaseTerm<'_, S, K> {
    /// Sends batches until the lanes have none ready or a limit is reached.
    pub(super) async fn start_sends(&mut self) {
        // The throttle applies the stream's `concurrency` and `rate_max`.
        let limits = self.relay.throttle.apply(self.relay.sink.limits());
        // During an outage, one batch at a time probes the sink.
        let in_flight_max = if self.outages > 0 { 1 } else { limits.in_flight_max };

        while self.may_send() && self.sends.len() < in_flight_max {
            let now = Instant::now();
            let due = self.pacing.next_send.max(self.pacing.encoder_due).max(self.combine_until(limits));
            self.pacing.throttled_until = due.filter(|due| *due > now);
            if self.pacing.throttled_until.is_some() {
                break;
            }

            let Some(batch) = self.lanes.next_batch(limits.batch_max, limits.bytes_max) else { break };
            self.pacing.last_start = now;
            self.send(batch).await;
        }
    }

    /// Checks the deadlines again, because the process may have been suspended since the last step.
    fn may_send(&self) -> bool {
        let now = Instant::now();
        let lease_valid = now < self.send_until || planted::is(Bug::LeaseDeadlineIgnored);
        let window_open = self.window.as_ref().is_none_or(|window| window.is_open(now));
        let is_ending = self.draining.is_some() || self.halted;

        // `paused_until` is the backoff after a sink outage, and is unrelated to `postbox pause`.
        lease_valid && window_open && self.paused_until.is_none() && !is_ending
    }

    /// While all claimed events would fit into one batch, new ones wait for the send in flight. A sink that keeps order
    /// works through its batches in turn, so a busy broker would otherwise get a queue of tiny requests.
    fn combine_until(&self, limits: Limits) -> Option<Instant> {
        let is_small = self.lanes.events() < limits.batch_max && self.lanes.bytes() < limits.bytes_max;
        let should_wait = limits.keeps_key_order && is_small && !self.sends.is_empty();
        should_wait.then(|| self.pacing.last_start + COMBINE_MAX)
    }

    /// Routes and sends one batch.
    async fn send(&mut self, mut batch: Batch) {
        let messages = self.route(&mut batch);
        if messages.is_empty() {
            return;
        }

        Counters::add(&self.relay.counters.sends, 1);
        self.pacing.next_send = self.relay.throttle.next_send(self.pacing.next_send, messages.len());

        let timeout = self.send_timeout.timeout();
        let sink = self.relay.sink.clone();
        // There is a window only if the source allows early takeover. The send must be cancelled before the window ends,
        // because another relay may then take the lease.
        let cutoff = self.window.as_ref().map(SendWindow::cutoff);
        let started = Instant::now();
        // `stall` times how long the sink has not answered, for the report to operators.
        self.stall.sending(started);

        let mut send: Running<Sent> = Box::pin(async move {
            let sending = async {
                let results = tokio::time::timeout(timeout, send_all(&*sink, &messages)).await;
                results.map_or(SendEnd::TimedOut(timeout), SendEnd::Answered)
            };
            let end = match cutoff {
                Some(cutoff) => cutoff.limit(sending).await.unwrap_or(SendEnd::WindowEnded),
                None => sending.await,
            };
            Sent { batch, messages, started, end }
        });

        // Poll once here, so that batches reach the sink in the order they were built.
        match poll_fn(|cx| Poll::Ready(send.as_mut().poll(cx))).await {
            Poll::Ready(sent) => self.complete(sent),
            Poll::Pending => self.sends.push(send),
        }
    }
}

/// Calls the sink, with a failpoint before and after, at which tests inject errors. An error before the call is an outage.
/// After it, the broker may have the messages, so their outcome is unknown.
async fn send_all<K: Sink>(sink: &K, messages: &[Message]) -> Vec<Result<(), SendError>> {
    let fail_all = |kind, injected: SourceError| vec![Err(SendError::new(kind, injected.message)); messages.len()];
    if let Err(injected) = failpoint::pass(Failpoint::Sending) {
        return fail_all(SendErrorKind::Unavailable, injected);
    }

    let results = sink.send(messages).await;
    assert_eq!(results.len(), messages.len(), "a sink returns one outcome per message");

    match failpoint::pass(Failpoint::Sent) {
        Ok(()) => results,
        Err(injected) => fail_all(SendErrorKind::Unknown, injected),
    }
}
