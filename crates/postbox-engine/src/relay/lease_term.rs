//! The relay's inner loop for one lease term: claim, route, send, settle and renew.
//!
//! All claimed events belong to the term and are dropped when it ends. The next term reads them from the source again.

mod results;
mod routing;

use super::send_window::SendWindow;
use super::stall::{Stall, TermErrors};
use super::timeout::AdaptiveTimeout;
use super::{Relay, SHUTDOWN_TIMEOUT, Stopped};
use crate::failpoint::{self, Failpoint};
use crate::planted::{self, Bug};
use crate::sink::summary;
use crate::telemetry::Counters;
use crate::{
    Batch, Claim, ClaimLimit, Lanes, Limits, Message, Rng, SendError, SendErrorKind, Settlement, Sink, Source,
    SourceError, SourceErrorKind, Verdict,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::future::{Future, pending, poll_fn};
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

/// Backoff after a failed renewal. Several tries fit into the shortest lease.
const RENEW_BACKOFF: Duration = Duration::from_millis(250);
/// How often the relay looks for slow keys. They hold up other keys for at most twice this time.
const SLOW_KEY_ROUND: Duration = Duration::from_secs(1);
/// The longest wait of a small batch for the send before it. After that, a stuck send holds up no other key.
const COMBINE_MAX: Duration = Duration::from_millis(100);

/// Why a lease term ended.
pub(super) enum End {
    Stopped(Stopped),
    /// The stream halts because of a dead event.
    Halted,
    /// An operator has paused or resumed the stream. A new term reads the events again, so that it sees every change
    /// that was made during the pause.
    Switched,
    Lost(SourceError),
}

impl End {
    /// The error, unless it only says that another relay has taken over.
    pub(super) fn source_error(&self) -> Option<&str> {
        match self {
            End::Lost(error) if error.kind != SourceErrorKind::LeaseLost => Some(summary(&error.message)),
            _ => None,
        }
    }
}

/// A finished send: the batch, its messages, its start time, and how it ended.
type Sent = (Batch, Vec<Message>, Instant, SendEnd);

enum SendEnd {
    /// One result per message.
    Answered(Vec<Result<(), SendError>>),
    TimedOut(Duration),
    WindowEnded,
}

type Waiting<T> = Option<Pin<Box<dyn Future<Output = T> + Send>>>;

pub(super) struct LeaseTerm<'a, S, K> {
    relay: &'a Relay<S, K>,
    rng: &'a mut Rng,
    lanes: Lanes,
    sends: FuturesUnordered<Pin<Box<dyn Future<Output = Sent> + Send>>>,
    claiming: Waiting<Result<Claim, SourceError>>,
    renewing: Waiting<Result<Duration, SourceError>>,
    /// Settles run in their own tasks, so that cancelling this loop cannot interrupt one halfway.
    settling: FuturesUnordered<JoinHandle<Result<usize, SourceError>>>,
    /// Number of outcomes that the source is still persisting.
    unsettled: usize,
    /// Start time of the newest finished send.
    sent: Instant,
    /// No send may be in flight after this time, unless the lease is renewed.
    send_until: Instant,
    renew_at: Instant,
    /// Present if the source allows early takeover.
    window: Option<SendWindow>,
    /// Consecutive sink outages. While nonzero, only one batch at a time probes the sink.
    outages: u32,
    send_timeout: AdaptiveTimeout,
    paused_until: Option<Instant>,
    /// The rate limit allows no send before this time.
    next_send: Option<Instant>,
    /// When to ask an encoder that was loading again.
    encoder_due: Option<Instant>,
    /// Start time of the newest send.
    started: Instant,
    /// When to wake up because the rate limit or a send in flight holds back events.
    throttled_until: Option<Instant>,
    /// When to look for slow keys. `None` while no event is queued behind another.
    round_ends: Option<Instant>,
    /// The drain deadline, once draining has started.
    draining: Option<Instant>,
    /// The stream halts because of a dead event.
    halted: bool,
    /// An operator had paused the stream when the term began. Such a term only renews the lease.
    is_idle: bool,
    /// The term drains because an operator has paused or resumed the stream.
    switching: bool,
    /// Retries since the last log line about them.
    retries: usize,
    retries_logged_at: Option<Instant>,
    stall: Stall,
    /// The cause of a stall that the source was last told.
    reported: Option<String>,
    /// No renewal has started since that changed.
    has_news: bool,
    /// The source has recorded a verdict in this term.
    progressed: bool,
}

impl<'a, S: Source, K: Sink> LeaseTerm<'a, S, K> {
    pub(super) fn new(relay: &'a Relay<S, K>, valid_for: Duration, errors: &TermErrors, rng: &'a mut Rng) -> Self {
        relay.counters.leading.store(true, Relaxed);
        Counters::add(&relay.counters.tenures, 1);
        tracing::info!(stream = %relay.options.stream, "lease acquired");
        relay.source.trouble(errors.repeated());
        let is_idle = relay.source.is_paused();
        match (relay.counters.set_paused_by_operator(is_idle), is_idle) {
            (false, true) => tracing::warn!(
                stream = %relay.options.stream,
                "stream paused by an operator; hint: continue with `postbox resume`"
            ),
            (true, false) => tracing::info!(stream = %relay.options.stream, "stream resumed"),
            _ => {}
        }
        let now = Instant::now();
        let mut term = LeaseTerm {
            lanes: Lanes::new(relay.sink.limits().keeps_key_order),
            relay,
            rng,
            sends: FuturesUnordered::new(),
            claiming: None,
            renewing: None,
            settling: FuturesUnordered::new(),
            unsettled: 0,
            sent: now,
            send_until: now,
            renew_at: now,
            window: relay.source.allows_early_takeover().then(|| SendWindow::new(now)),
            outages: 0,
            send_timeout: AdaptiveTimeout::new(relay.options.send_timeout),
            paused_until: None,
            next_send: None,
            encoder_due: None,
            started: now,
            throttled_until: None,
            round_ends: None,
            draining: None,
            halted: false,
            is_idle,
            switching: false,
            retries: 0,
            retries_logged_at: None,
            stall: Stall::after(errors, now),
            reported: errors.repeated().map(Into::into),
            has_news: false,
            progressed: false,
        };
        term.set_deadlines(now, valid_for);
        if term.window.is_some() {
            term.renew_at = now; // other relays can take over early only after the first window is stored
        }
        term
    }

    /// Given a lease valid for `valid_for` from `now`, renews after a third of that time and stops sending after 90%.
    fn set_deadlines(&mut self, now: Instant, valid_for: Duration) {
        self.send_until = now + valid_for * 9 / 10;
        self.renew_at = now + valid_for / 3;
    }

    pub(super) fn has_progressed(&self) -> bool {
        self.progressed
    }

    pub(super) async fn run(&mut self, stop: &mut Pin<&mut (dyn Future<Output = ()> + Send)>) -> End {
        let mut end = loop {
            self.switching |= self.draining.is_none() && self.relay.source.is_paused() != self.is_idle;
            if self.interruption().is_some() && self.draining.is_none() {
                self.drain();
            }
            self.start().await;
            if self.draining.is_some() && self.lanes.events() == 0 && self.settling.is_empty() {
                break self.interruption().unwrap_or(End::Stopped(Stopped::Clean));
            }
            match self.step(stop).await {
                Ok(None) => {}
                Ok(Some(stopped)) => break self.interruption().unwrap_or(End::Stopped(stopped)),
                // An interrupted term takes the next arm instead: it sends nothing until the source is back.
                Err(error) if self.draining.is_some() && self.interruption().is_none() => {
                    tracing::warn!(stream = %self.relay.options.stream, %error, "lost the source while stopping");
                    break End::Stopped(self.abandoned());
                }
                Err(error) => {
                    Counters::add(&self.relay.counters.losses, 1);
                    break End::Lost(error);
                }
            }
        };
        // Cancel running sends before the lease can expire. Then wait for this term's settles, because the source must
        // not be acquired again while one is running.
        self.sends.clear();
        // Nothing polls these two any more, so a lock that one of them holds would block the settles forever.
        self.claiming = None;
        self.renewing = None;
        let End::Stopped(Stopped::Abandoned { in_flight }) = &mut end else {
            while self.settling.next().await.is_some() {}
            return end;
        };
        // Try to persist the outcomes that arrived in time. A failure here only causes duplicates.
        let (settling, unsettled) = (&mut self.settling, &mut self.unsettled);
        let settles = async {
            while let Some(settled) = settling.next().await {
                *unsettled -= settled.ok().and_then(Result::ok).unwrap_or_default();
            }
        };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, settles).await;
        *in_flight += self.unsettled;
        end
    }

    /// Why the term ends although the relay has not been told to stop.
    fn interruption(&self) -> Option<End> {
        if self.halted { Some(End::Halted) } else { self.switching.then_some(End::Switched) }
    }

    fn abandoned(&self) -> Stopped {
        Stopped::Abandoned { in_flight: self.lanes.in_flight() }
    }

    /// Starts every send, settle and claim that the limits allow.
    async fn start(&mut self) {
        let counters = &self.relay.counters;
        let limits = self.relay.throttle.apply(self.relay.sink.limits());
        let in_flight_max = if self.outages > 0 { 1 } else { limits.in_flight_max };
        while self.may_send() && self.sends.len() < in_flight_max {
            let now = Instant::now();
            let due = self.next_send.max(self.encoder_due).max(self.combine_until(limits));
            self.throttled_until = due.filter(|due| *due > now);
            if self.throttled_until.is_some() {
                break;
            }
            let Some(batch) = self.lanes.next_batch(limits.batch_max, limits.bytes_max) else { break };
            self.started = now;
            self.send(batch).await;
        }
        self.settle().await;
        self.report_stall();
        // An idle or paused relay lets its window close, so it needs no extra statements.
        let is_busy = !self.sends.is_empty() || (self.lanes.events() > 0 && self.paused_until.is_none());
        if let Some(window) = self.window.as_ref().filter(|_| is_busy) {
            self.renew_at = self.renew_at.min(window.renew_at());
        }
        if self.round_ends.is_none() && self.lanes.has_queues() {
            self.round_ends = Some(Instant::now() + SLOW_KEY_ROUND);
        }
        let options = &self.relay.options;
        let room = options.events_max.saturating_sub(self.lanes.events());
        // A small claim costs as many round trips as a large one, so wait until an eighth of the capacity is free.
        let enough = room >= (options.events_max / 8).max(1) && self.lanes.bytes() < options.bytes_max;
        if self.claiming.is_none() && self.draining.is_none() && enough && !self.is_idle {
            let source = self.relay.source.clone();
            let limit = ClaimLimit { events_max: room, bytes_max: options.bytes_max - self.lanes.bytes() };
            self.claiming = Some(Box::pin(async move { source.claim(limit).await }));
        }
        counters.in_hand.store(self.lanes.events() as u64, Relaxed);
        counters.paused.store(self.paused_until.is_some(), Relaxed);
    }

    /// While all claimed events would fit into one batch, new ones wait for the send in flight. A sink that keeps order
    /// works through its batches in turn, so a busy broker would otherwise get a queue of tiny requests.
    fn combine_until(&self, limits: Limits) -> Option<Instant> {
        let is_small = self.lanes.events() < limits.batch_max && self.lanes.bytes() < limits.bytes_max;
        (limits.keeps_key_order && is_small && !self.sends.is_empty()).then(|| self.started + COMBINE_MAX)
    }

    /// Stores a changed cause at once. The source also blames no event for a crash while there is one.
    fn report_stall(&mut self) {
        let now = Instant::now();
        self.stall.set_refused_keys(self.relay.counters.refused_keys(), now);
        let cause = self.stall.cause(now);
        if cause != self.reported.as_deref() {
            self.relay.source.trouble(cause);
            // Only the first of several causes is urgent, and each refusal may bring another.
            self.has_news |= cause.is_none() || self.reported.is_none();
            self.reported = cause.map(Into::into);
        }
        if self.has_news && self.renewing.is_none() {
            self.renew_at = now;
        }
    }

    /// Passes verdicts to the source and polls the call once, so that every later claim knows which keys have failed.
    /// Persisting continues in the background.
    async fn settle(&mut self) {
        let late = planted::is(Bug::VerdictsLate);
        if late && !self.settling.is_empty() {
            return;
        }
        let settlements = self.lanes.settled();
        if settlements.is_empty() {
            return;
        }
        count_verdicts(&self.relay.counters, &settlements);
        let (source, sent, n) = (self.relay.source.clone(), self.sent, count_outcomes(&settlements));
        self.unsettled += n;
        let mut settle = Box::pin(async move { source.settle(&settlements, sent).await.map(|()| n) });
        let polled = if late { Poll::Pending } else { poll_fn(|cx| Poll::Ready(settle.as_mut().poll(cx))).await };
        self.settling.push(match polled {
            Poll::Ready(result) => tokio::spawn(std::future::ready(result)),
            Poll::Pending => tokio::spawn(settle),
        });
    }

    /// Checks the deadlines again, because the process may have been suspended since the last step.
    fn may_send(&self) -> bool {
        let now = Instant::now();
        let lease_valid = now < self.send_until || planted::is(Bug::LeaseDeadlineIgnored);
        let window_open = self.window.as_ref().is_none_or(|window| window.is_open(now));
        lease_valid && window_open && self.paused_until.is_none() && self.draining.is_none() && !self.halted
    }

    fn start_renewal(&mut self) {
        self.has_news = false;
        let source = self.relay.source.clone();
        self.renewing = Some(match self.window.as_mut().map(|window| window.request(Instant::now())) {
            Some(length) => Box::pin(async move { source.renew_with_window(length).await }),
            None => Box::pin(async move { source.renew().await }),
        });
    }

    fn finish_renewal(&mut self, renewed: Result<Duration, SourceError>) -> Result<(), SourceError> {
        let now = Instant::now();
        self.renewing = None;
        match renewed {
            Ok(valid_for) => {
                self.set_deadlines(now, valid_for);
                self.window.iter_mut().for_each(|window| window.granted(now));
            }
            // The lease is still valid. `send_until` ends the term unless a later renewal succeeds.
            Err(error) if error.kind == SourceErrorKind::Unavailable => {
                tracing::warn!(stream = %self.relay.options.stream, %error, "lease renewal failed, retrying");
                self.relay.counters.failed(&error);
                self.renew_at = now + RENEW_BACKOFF;
                self.window.iter_mut().for_each(|window| window.retry_at(now + RENEW_BACKOFF));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Routes and sends one batch.
    async fn send(&mut self, mut batch: Batch) {
        let messages = self.route(&mut batch);
        if messages.is_empty() {
            return;
        }
        Counters::add(&self.relay.counters.sends, 1);
        self.next_send = self.relay.throttle.next_send(self.next_send, messages.len());
        let timeout = self.send_timeout.timeout();
        let sink = self.relay.sink.clone();
        let cutoff = self.window.as_ref().map(SendWindow::cutoff);
        let sent = Instant::now();
        self.stall.sending(sent);
        let mut send: Pin<Box<dyn Future<Output = Sent> + Send>> = Box::pin(async move {
            let sending = async {
                let results = tokio::time::timeout(timeout, send_all(&*sink, &messages)).await;
                results.map_or(SendEnd::TimedOut(timeout), SendEnd::Answered)
            };
            let end = match cutoff {
                Some(cutoff) => cutoff.limit(sending).await.unwrap_or(SendEnd::WindowEnded),
                None => sending.await,
            };
            (batch, messages, sent, end)
        });
        // Poll once here, so that batches reach the sink in the order they were built.
        match poll_fn(|cx| Poll::Ready(send.as_mut().poll(cx))).await {
            Poll::Ready(sent) => self.complete(sent),
            Poll::Pending => self.sends.push(send),
        }
    }

    /// Returns the queues of slow keys to the source, if it parks them. During an outage every key is slow.
    fn park_slow_keys(&mut self) {
        self.round_ends = None;
        let slow = self.lanes.slow_keys();
        if !slow.is_empty() && self.outages == 0 {
            self.relay.source.park(&slow).into_iter().for_each(|key| self.lanes.release_queue(key));
        }
    }

    /// Stops claiming and sending, and starts the drain deadline.
    fn drain(&mut self) {
        self.draining = Some(Instant::now() + self.relay.options.drain_timeout);
        self.claiming = None;
        self.lanes.drain();
    }

    /// Waits for one timer, result or stop signal and handles it.
    async fn step(
        &mut self,
        stop: &mut Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> Result<Option<Stopped>, SourceError> {
        tokio::select! {
            biased; // by urgency: the lease, then work that frees capacity, then work that uses it
            () = sleep_until(self.send_until), if !planted::is(Bug::LeaseDeadlineIgnored) => {
                return Err(SourceError::new(SourceErrorKind::Unavailable, "the lease could not be renewed in time"));
            }
            renewed = ready(&mut self.renewing) => self.finish_renewal(renewed)?,
            () = sleep_until(self.renew_at), if self.renewing.is_none() => self.start_renewal(),
            Some(settled) = self.settling.next() => {
                self.unsettled -= settled.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
                self.progressed = true;
                self.stall.settled();
            }
            () = sleep_until_some(self.round_ends) => self.park_slow_keys(),
            Some(sent) = self.sends.next() => self.complete(sent),
            () = stop, if self.draining.is_none() || self.halted || self.switching => {
                (self.halted, self.switching) = (false, false); // a stop signal overrides both
                if self.draining.is_none() {
                    self.drain();
                }
            }
            () = sleep_until_some(self.draining) => return Ok(Some(self.abandoned())),
            () = sleep_until_some(self.paused_until) => self.paused_until = None,
            () = sleep_until_some(self.throttled_until) => self.throttled_until = None,
            () = sleep_until_some(self.stall.changes_at(Instant::now())) => {}
            claim = ready(&mut self.claiming) => {
                self.claiming = None;
                let claim = claim?;
                Counters::add(&self.relay.counters.claimed, claim.events.len());
                self.lanes.admit(claim.events);
            }
        }
        Ok(None)
    }
}

/// Number of settlements other than releases.
fn count_outcomes(settlements: &[Settlement]) -> usize {
    settlements.iter().filter(|s| s.verdict != Verdict::Release).count()
}

async fn send_all<K: Sink>(sink: &K, messages: &[Message]) -> Vec<Result<(), SendError>> {
    let all = |kind, injected: SourceError| vec![Err(SendError::new(kind, injected.message)); messages.len()];
    if let Err(injected) = failpoint::pass(Failpoint::Sending) {
        return all(SendErrorKind::Unavailable, injected);
    }
    let results = sink.send(messages).await;
    assert_eq!(results.len(), messages.len(), "a sink returns one outcome per message");
    match failpoint::pass(Failpoint::Sent) {
        Ok(()) => results,
        Err(injected) => all(SendErrorKind::Unknown, injected),
    }
}

/// Awaits the future, or never resolves if there is none.
async fn ready<T, F: Future<Output = T> + Unpin>(running: &mut Option<F>) -> T {
    match running {
        Some(future) => future.await,
        None => pending().await,
    }
}

async fn sleep_until_some(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

fn count_verdicts(counters: &Counters, settlements: &[Settlement]) {
    let mut sums = [0; 4];
    for s in settlements {
        sums[match s.verdict {
            Verdict::Published => 0,
            Verdict::Retry { .. } => 1,
            Verdict::Dead { .. } => 2,
            Verdict::Release => 3,
        }] += 1;
    }
    Counters::add(&counters.published, sums[0]);
    Counters::add(&counters.retried, sums[1]);
    Counters::add(&counters.dead, sums[2]);
    Counters::add(&counters.released, sums[3]);
    Counters::add(&counters.settles, 1);
}
