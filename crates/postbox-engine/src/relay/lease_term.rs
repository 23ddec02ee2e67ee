//! One tenure of the lease: everything in hand belongs to it and is forgotten with it.

use super::timeout::AdaptiveTimeout;
use super::{Relay, SHUTDOWN_TIMEOUT, Stopped};
use crate::failpoint::{self, Failpoint};
use crate::message::uuid_text;
use crate::planted::{self, Bug};
use crate::poison::{ENDED, POISON_CRASHES};
use crate::route::correlation_id;
use crate::telemetry::Counters;
use crate::{
    Batch, Claim, ClaimLimit, Claimed, Event, Lanes, Message, Outcome, Retry, Rng, SendError, SendErrorKind,
    Settlement, Sink, Source, SourceError, SourceErrorKind, Verdict,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::future::{Future, pending, poll_fn};
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

/// How often the log tells of events that are tried again, while that goes on.
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// After a renewal that failed: several tries fit into the shortest lease.
const RENEW_BACKOFF: Duration = Duration::from_millis(250);
/// Until a dead letter is tried again whose destination may be out.
const DEAD_LETTER_BACKOFF: Duration = Duration::from_secs(30);

pub(super) enum End {
    Stopped(Stopped),
    /// An event is dead, and the stream halts for it.
    Halted,
    Lost(SourceError),
}

/// A batch that came back: which, when it went, and one result per message that was sent, or the time that it was given.
type Sent = (Batch, Instant, Result<Vec<Result<(), SendError>>, Duration>);
type Waiting<T> = Option<Pin<Box<dyn Future<Output = T> + Send>>>;

pub(super) struct LeaseTerm<'a, S, K> {
    relay: &'a Relay<S, K>,
    rng: &'a mut Rng,
    lanes: Lanes,
    sends: FuturesUnordered<Pin<Box<dyn Future<Output = Sent> + Send>>>,
    claiming: Waiting<Result<Claim, SourceError>>,
    renewing: Waiting<Result<Duration, SourceError>>,
    /// Run to their end whatever happens to this loop: half a settle would be worse than none.
    settling: FuturesUnordered<JoinHandle<Result<usize, SourceError>>>,
    /// Outcomes that are on their way into the source.
    unsettled: usize,
    /// When the newest batch went of those that came back.
    sent: Instant,
    /// The last moment at which a message may be on its way.
    send_until: Instant,
    renew_at: Instant,
    /// Outages of the destination in a row; while there are any, one batch at a time probes it.
    outages: u32,
    send_timeout: AdaptiveTimeout,
    paused_until: Option<Instant>,
    draining: Option<Instant>,
    /// An event is dead, and the stream halts for it.
    halted: bool,
    /// Verdicts of retry that the log has not told of, and when it did last.
    retries: usize,
    retries_logged_at: Option<Instant>,
}

impl<'a, S: Source, K: Sink> LeaseTerm<'a, S, K> {
    pub(super) fn new(relay: &'a Relay<S, K>, valid_for: Duration, rng: &'a mut Rng) -> Self {
        relay.counters.leading.store(true, Relaxed);
        Counters::add(&relay.counters.tenures, 1);
        tracing::info!(stream = %relay.options.stream, "the lease is ours");
        relay.source.trouble(None);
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
            outages: 0,
            send_timeout: AdaptiveTimeout::new(relay.options.send_timeout),
            paused_until: None,
            draining: None,
            halted: false,
            retries: 0,
            retries_logged_at: None,
        };
        term.set_deadlines(now, valid_for);
        term
    }

    /// The lease holds for `proven` from `now`: stop sending a tenth before its end, renew after a third.
    fn set_deadlines(&mut self, now: Instant, valid_for: Duration) {
        self.send_until = now + valid_for * 9 / 10;
        self.renew_at = now + valid_for / 3;
    }

    pub(super) async fn run(mut self, stop: &mut Pin<&mut (dyn Future<Output = ()> + Send)>) -> End {
        let mut end = loop {
            if self.halted && self.draining.is_none() {
                self.drain();
            }
            self.start().await;
            if self.draining.is_some() && self.lanes.events() == 0 && self.settling.is_empty() {
                break if self.halted { End::Halted } else { End::Stopped(Stopped::Clean) };
            }
            match self.step(stop).await {
                Ok(None) => {}
                Ok(Some(_)) if self.halted => break End::Halted,
                Ok(Some(stopped)) => break End::Stopped(stopped),
                // One that halts and cannot write it down goes on when it can, and sends nothing before.
                Err(error) if self.draining.is_some() && !self.halted => {
                    tracing::warn!(stream = %self.relay.options.stream, %error, "lost the source while stopping");
                    break End::Stopped(self.abandoned());
                }
                Err(error) => {
                    Counters::add(&self.relay.counters.losses, 1);
                    break End::Lost(error);
                }
            }
        };
        // Sends that are still out are given up before the lease can end; the source must not be acquired again
        // while a settle of this tenure is on its way.
        self.sends.clear();
        self.claiming = None;
        let End::Stopped(Stopped::Abandoned { in_flight }) = &mut end else {
            while self.settling.next().await.is_some() {}
            return end;
        };
        // What came back in time need not be sent again. Failing here costs duplicates, nothing else.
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

    fn abandoned(&self) -> Stopped {
        Stopped::Abandoned { in_flight: self.lanes.in_flight() }
    }

    /// Starts whatever may start now.
    async fn start(&mut self) {
        let counters = &self.relay.counters;
        let limits = self.relay.sink.limits();
        let in_flight_max = if self.outages > 0 { 1 } else { limits.in_flight_max };
        while self.may_send() && self.sends.len() < in_flight_max {
            let Some(batch) = self.lanes.next_batch(limits.batch_max, limits.bytes_max) else { break };
            self.send(batch).await;
        }
        self.settle().await;
        let options = &self.relay.options;
        let room = options.events_max.saturating_sub(self.lanes.events());
        // Small claims cost as many round trips as large ones: wait until an eighth is free.
        let enough = room >= (options.events_max / 8).max(1) && self.lanes.bytes() < options.bytes_max;
        if self.claiming.is_none() && self.draining.is_none() && enough {
            let source = self.relay.source.clone();
            let limit = ClaimLimit { events_max: room, bytes_max: options.bytes_max - self.lanes.bytes() };
            self.claiming = Some(Box::pin(async move { source.claim(limit).await }));
        }
        counters.in_hand.store(self.lanes.events() as u64, Relaxed);
        counters.paused.store(self.paused_until.is_some(), Relaxed);
    }

    /// Gives the verdicts to the source at once: a claim that is answered from now on must know which keys are in
    /// trouble. Writing them down takes its time.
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

    /// The clock is looked at here too: the process may have stood still since the last step.
    fn may_send(&self) -> bool {
        let lease_valid = Instant::now() < self.send_until || planted::is(Bug::LeaseDeadlineIgnored);
        lease_valid && self.paused_until.is_none() && self.draining.is_none() && !self.halted
    }

    /// Routes and sends one batch. What cannot be routed, and what goes nowhere, is decided at once.
    async fn send(&mut self, mut batch: Batch) {
        let mut messages = Vec::with_capacity(batch.events.len());
        let (mut unsent, mut outcomes) = (Vec::new(), Vec::new());
        let (mut dead, mut behind) = (BTreeSet::new(), BTreeSet::new());
        for (n, claimed) in batch.events.iter().enumerate() {
            let key = claimed.event.key();
            if self.halted || behind.contains(&key) {
                unsent.push(n);
                outcomes.push(Outcome::Again);
                continue;
            }
            match self.message(claimed) {
                Ok(_) if dead.contains(&key) => {
                    // By policy its key may wait now: that is the source's to say.
                    behind.insert(key);
                    unsent.push(n);
                    outcomes.push(Outcome::Again);
                }
                Ok(Some(message)) => messages.push(message),
                Ok(None) => {
                    Counters::add(&self.relay.counters.ignored, 1);
                    unsent.push(n);
                    outcomes.push(Outcome::Published);
                }
                Err(error) => {
                    self.relay.counters.failed(&error);
                    let verdict = Verdict::Dead { attempts: claimed.attempts, error: error.into() };
                    self.report_failure(claimed, &verdict);
                    dead.insert(key);
                    unsent.push(n);
                    outcomes.push(Outcome::Verdict(verdict));
                }
            }
        }
        if !unsent.is_empty() {
            let unsent = batch.split_off(&unsent);
            self.lanes.complete(&unsent, outcomes);
        }
        if messages.is_empty() {
            return;
        }
        Counters::add(&self.relay.counters.sends, 1);
        let timeout = self.send_timeout.timeout();
        let sink = self.relay.sink.clone();
        let sent = Instant::now();
        let mut send: Pin<Box<dyn Future<Output = Sent> + Send>> = Box::pin(async move {
            let results = tokio::time::timeout(timeout, send_all(&*sink, &messages)).await;
            (batch, sent, results.map_err(|_| timeout))
        });
        // Polled here once, so that batches reach the sink in the order of their making.
        match poll_fn(|cx| Poll::Ready(send.as_mut().poll(cx))).await {
            Poll::Ready(sent) => self.complete(sent),
            Poll::Pending => self.sends.push(send),
        }
    }

    /// As it is to be sent; `None` where it goes nowhere; or why it cannot be.
    fn message(&self, claimed: &Claimed) -> Result<Option<Message>, String> {
        if claimed.crashes >= POISON_CRASHES {
            let times = claimed.crashes;
            return Err(format!("{ENDED} {times} times without a word while it sent this event and no other"));
        }
        if let Some(letter) = &claimed.letter {
            let topic = self.relay.options.dead_topic.clone(); // none any more: nobody wants it
            let bare = claimed.attempts >= self.relay.options.retry.bare_after();
            return Ok(topic.map(|topic| self.relay.route.dead_letter(&claimed.event, letter, topic, bare)));
        }
        self.relay.route.message(&claimed.event, claimed.replay).map_err(|error| error.to_string())
    }

    fn complete(&mut self, (batch, sent, results): Sent) {
        self.sent = self.sent.max(sent);
        let results = results.unwrap_or_else(|timeout| {
            self.send_timeout.timed_out(timeout);
            let unknown =
                SendError::new(SendErrorKind::Unknown, format!("no outcome within the send timeout, {timeout:?}"));
            batch.events.iter().map(|_| Err(unknown.clone())).collect()
        });
        let results = if planted::is(Bug::OutcomesReversed) { results.into_iter().rev().collect() } else { results };
        let (mut outage, mut answered) = (None, false);
        let mut outcomes = Vec::with_capacity(results.len());
        for (claimed, result) in batch.events.iter().zip(results) {
            outcomes.push(match result {
                Ok(()) => Outcome::Published,
                Err(e) if e.kind == SendErrorKind::Unknown && planted::is(Bug::UnknownIsSuccess) => Outcome::Published,
                Err(error) if error.kind == SendErrorKind::Behind => Outcome::Again,
                Err(error) if is_outage(error.kind) => {
                    outage = Some(error);
                    Outcome::Again
                }
                // One that is held is enough to see whether it was its own fault.
                Err(error) if error.kind == SendErrorKind::Doubtful && outage.is_some() && claimed.letter.is_none() => {
                    Outcome::Again
                }
                Err(mut error) => {
                    // Nobody waits for a letter, and the stream least of all.
                    if claimed.letter.is_some() && error.kind == SendErrorKind::Doubtful {
                        (error.kind, error.retry_after) = (SendErrorKind::PlaceUnavailable, Some(DEAD_LETTER_BACKOFF));
                    }
                    self.relay.counters.failed(&error);
                    let retry = &self.relay.options.retry;
                    let verdict = if claimed.letter.is_some() { Retry::dead_letter_verdict } else { Retry::verdict };
                    let verdict = verdict(retry, claimed.attempts, claimed.failing, &error, self.rng);
                    self.report_failure(claimed, &verdict);
                    answered |= !matches!(error.kind, SendErrorKind::PlaceUnavailable | SendErrorKind::Doubtful);
                    if error.kind == SendErrorKind::Doubtful {
                        outage = Some(error);
                    }
                    Outcome::Verdict(verdict)
                }
            });
            answered |= outcomes.last() == Some(&Outcome::Published);
        }
        self.relay.counters.sent(sent.elapsed(), &batch.events, &outcomes);
        self.lanes.complete(&batch, outcomes);
        match outage {
            Some(error) => self.pause(&error),
            None if answered => {
                self.send_timeout.answered(sent.elapsed());
                if self.outages > 0 {
                    self.outages = 0;
                    self.relay.source.trouble(None);
                }
            }
            None => {}
        }
    }

    /// Who reads the log alone must learn of trouble too: of each event that is dead, and at times of those tried again.
    fn report_failure(&mut self, claimed: &Claimed, verdict: &Verdict) {
        let (id, stream) = (uuid_text(claimed.event.event_id()), &self.relay.options.stream);
        let event_id = std::str::from_utf8(&id).unwrap_or_default();
        if claimed.letter.is_none() {
            let waits = matches!(verdict, Verdict::Retry { attempts, .. } if *attempts == claimed.attempts);
            self.relay.counters.refused(claimed.event.key(), waits);
        }
        match verdict {
            Verdict::Dead { attempts, error } => {
                let first = claimed.letter.is_none() && !claimed.replay;
                self.halted |= self.relay.options.halts && first && self.draining.is_none();
                let (aggregate, correlation_id) = log_fields(&claimed.event);
                tracing::warn!(%stream, event_id, aggregate, correlation_id, attempts, %error, "an event is dead");
            }
            Verdict::Retry { error, .. } => {
                self.retries += 1;
                if self.retries_logged_at.is_none_or(|at| at.elapsed() >= RETRY_LOG_INTERVAL) {
                    let (aggregate, correlation_id) = log_fields(&claimed.event);
                    tracing::warn!(%stream, retries = self.retries, event_id, aggregate, correlation_id, %error, "held, to be tried again");
                    (self.retries, self.retries_logged_at) = (0, Some(Instant::now()));
                }
            }
            Verdict::Published | Verdict::Release => {}
        }
    }

    /// The destination is out. Batches that were in flight together count as one outage.
    fn pause(&mut self, error: &SendError) {
        self.relay.counters.failed(error);
        if self.paused_until.is_some() {
            return;
        }
        self.outages += 1;
        self.relay.source.trouble(Some(&error.message));
        self.renew_at = Instant::now(); // which writes it down: what ends relays while it lasts is no event's fault
        Counters::add(&self.relay.counters.outages, 1);
        let jittered = self.relay.options.retry.outage_pause(self.outages, self.rng);
        let pause = jittered.max(error.retry_after.unwrap_or_default());
        tracing::warn!(stream = %self.relay.options.stream, %error, ?pause, "the destination is out: paused");
        self.paused_until = Some(Instant::now() + pause);
    }

    /// Takes and sends nothing more.
    fn drain(&mut self) {
        self.draining = Some(Instant::now() + self.relay.options.drain_timeout);
        self.claiming = None;
        self.lanes.drain();
    }

    /// Waits for the next thing to happen.
    async fn step(
        &mut self,
        stop: &mut Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> Result<Option<Stopped>, SourceError> {
        tokio::select! {
            biased; // by urgency: the lease, then what frees room, then what fills it
            () = sleep_until(self.send_until), if !planted::is(Bug::LeaseDeadlineIgnored) => {
                return Err(SourceError::new(SourceErrorKind::Unavailable, "the lease could not be renewed in time"));
            }
            renewed = ready(&mut self.renewing) => {
                self.renewing = None;
                match renewed {
                    Ok(valid_for) => self.set_deadlines(Instant::now(), valid_for),
                    // What was proven before still is; `send_until` ends the tenure if no other try succeeds.
                    Err(error) if error.kind == SourceErrorKind::Unavailable => {
                        tracing::warn!(stream = %self.relay.options.stream, %error, "the lease was not renewed: trying again");
                        self.relay.counters.failed(&error);
                        self.renew_at = Instant::now() + RENEW_BACKOFF;
                    }
                    Err(error) => return Err(error),
                }
            }
            () = sleep_until(self.renew_at), if self.renewing.is_none() => {
                let source = self.relay.source.clone();
                self.renewing = Some(Box::pin(async move { source.renew().await }));
            }
            Some(settled) = self.settling.next() => {
                self.unsettled -= settled.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
            }
            Some(sent) = self.sends.next() => self.complete(sent),
            () = stop, if self.draining.is_none() || self.halted => {
                self.halted = false; // it ends for good
                if self.draining.is_none() {
                    self.drain();
                }
            }
            () = sleep_until_some(self.draining) => return Ok(Some(self.abandoned())),
            () = sleep_until_some(self.paused_until) => self.paused_until = None,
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

/// Its aggregate, and its correlation id where it has one.
fn log_fields(event: &Event) -> (String, Option<String>) {
    (format!("{}/{}", event.aggregate_type(), event.aggregate_id()), correlation_id(event))
}

/// How many of them tell what became of an event that was sent.
fn count_outcomes(settlements: &[Settlement]) -> usize {
    settlements.iter().filter(|s| s.verdict != Verdict::Release).count()
}

/// The error says nothing about the event.
fn is_outage(kind: SendErrorKind) -> bool {
    matches!(kind, SendErrorKind::Unavailable | SendErrorKind::Unknown) && !planted::is(Bug::OutageCostsAttempt)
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

/// The result of what runs, if it runs; waits for ever otherwise.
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
