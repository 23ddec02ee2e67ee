//! What a lease term does with the results of a send: outcomes, verdicts, log lines, and a pause during an outage.

use super::{LeaseTerm, SendEnd, Sent};
use crate::message::uuid_text;
use crate::observer::Deliveries;
use crate::planted::{self, Bug};
use crate::route::correlation_id;
use crate::sink::summary;
use crate::telemetry::Counters;
use crate::{Batch, Claimed, Event, Message, Outcome, Retry, SendError, SendErrorKind, Sink, Source, Verdict};
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between log lines about retries.
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum backoff for a dead letter whose destination may be unavailable.
const DEAD_LETTER_BACKOFF: Duration = Duration::from_secs(30);

impl<S: Source, K: Sink> LeaseTerm<'_, S, K> {
    pub(super) fn complete(&mut self, (batch, messages, sent, end): Sent) {
        self.sent = self.sent.max(sent);
        self.stall.sent(Instant::now(), !self.sends.is_empty());
        let results = match end {
            SendEnd::Answered(results) => {
                self.window.iter_mut().for_each(|window| window.sent(sent.elapsed()));
                results
            }
            SendEnd::TimedOut(timeout) => {
                self.send_timeout.timed_out(timeout);
                let text = format!("no response from the sink within the send timeout of {timeout:?}");
                vec![Err(SendError::new(SendErrorKind::Unknown, text)); batch.events.len()]
            }
            SendEnd::WindowEnded => {
                let (stream, events) = (&self.relay.options.stream, batch.events.len());
                tracing::warn!(%stream, events, "cancelled a send, because the database did not renew the send window in time");
                return self.lanes.complete(&batch, vec![Outcome::Again; events]);
            }
        };
        self.apply(&batch, &messages, sent, results);
    }

    /// Converts the sink's results into outcomes, and pauses the stream if they indicate an outage.
    fn apply(&mut self, batch: &Batch, messages: &[Message], sent: Instant, results: Vec<Result<(), SendError>>) {
        let results = if planted::is(Bug::OutcomesReversed) { results.into_iter().rev().collect() } else { results };
        let (mut outage, mut answered) = (None, false);
        let mut outcomes = Vec::with_capacity(results.len());
        for (claimed, result) in batch.events.iter().zip(results) {
            outcomes.push(match result {
                Ok(()) => Outcome::Published,
                Err(e) if e.kind == SendErrorKind::Unknown && planted::is(Bug::UnknownIsSuccess) => Outcome::Published,
                Err(error) if error.kind == SendErrorKind::Behind => {
                    self.next_send = self.relay.throttle.refund(self.next_send);
                    Outcome::Again
                }
                Err(error) if is_outage(error.kind) => {
                    outage = Some(error);
                    Outcome::Again
                }
                // Holding one event is enough to find out whether the event or the sink is at fault.
                Err(error) if error.kind == SendErrorKind::Doubtful && outage.is_some() && claimed.letter.is_none() => {
                    Outcome::Again
                }
                Err(mut error) => {
                    // A dead letter must not pause the stream here, because nothing waits for it.
                    if claimed.letter.is_some() && error.kind == SendErrorKind::Doubtful {
                        (error.kind, error.retry_after) = (SendErrorKind::PlaceUnavailable, Some(DEAD_LETTER_BACKOFF));
                    }
                    let verdict = self.judge(claimed, &error);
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
        self.observe(sent.elapsed(), batch, messages, &outcomes);
        self.lanes.complete(batch, outcomes);
        match outage {
            Some(error) => self.pause(&error),
            None if answered => {
                self.send_timeout.answered(sent.elapsed());
                self.outages = 0;
                self.stall.set_outage(None);
            }
            None => {}
        }
    }

    /// Applies the retry policy to a failed event.
    pub(super) fn judge(&mut self, claimed: &Claimed, error: &SendError) -> Verdict {
        self.relay.counters.failed(&summary(&error.message));
        let verdict = if claimed.letter.is_some() { Retry::dead_letter_verdict } else { Retry::verdict };
        let verdict = verdict(&self.relay.options.retry, claimed.attempts, claimed.failing, error, self.rng);
        self.report_failure(claimed, &verdict);
        verdict
    }

    pub(super) fn observe(&self, took: Duration, batch: &Batch, messages: &[Message], outcomes: &[Outcome]) {
        if let Some(observer) = &self.relay.observer {
            observer.observe(&Deliveries { took, events: &batch.events, messages, outcomes });
        }
    }

    /// Counts and logs a failure: every dead event, and retries at a limited rate. Also halts the stream on a dead
    /// event if so configured.
    pub(super) fn report_failure(&mut self, claimed: &Claimed, verdict: &Verdict) {
        let (id, stream) = (uuid_text(claimed.event.event_id()), &self.relay.options.stream);
        let event_id = std::str::from_utf8(&id).unwrap_or_default();
        if claimed.letter.is_none() {
            let waits = matches!(verdict, Verdict::Retry { attempts, .. } if *attempts == claimed.attempts);
            self.relay.counters.refused(claimed.event.key(), waits);
            if let Verdict::Retry { error, .. } | Verdict::Dead { error, .. } = verdict {
                self.stall.refused(summary(error));
            }
        }
        match verdict {
            Verdict::Dead { attempts, error } => {
                let first = claimed.letter.is_none() && !claimed.replay;
                self.halted |= self.relay.options.halts && first && (self.draining.is_none() || self.switching);
                let (aggregate, correlation_id) = log_fields(&claimed.event);
                tracing::warn!(%stream, event_id, aggregate, correlation_id, attempts, error = %summary(error), "an event is dead");
            }
            Verdict::Retry { error, .. } => {
                self.retries += 1;
                if self.retries_logged_at.is_none_or(|at| at.elapsed() >= RETRY_LOG_INTERVAL) {
                    let (aggregate, correlation_id) = log_fields(&claimed.event);
                    tracing::warn!(
                        %stream, failures_since_last_report = self.retries, event_id, aggregate, correlation_id, error = %summary(error),
                        "delivery failed, event held for retry"
                    );
                    (self.retries, self.retries_logged_at) = (0, Some(Instant::now()));
                }
            }
            Verdict::Published | Verdict::Release => {}
        }
    }

    /// Pauses the stream because the sink is unavailable. Batches that were in flight together count as one outage.
    pub(super) fn pause(&mut self, error: &SendError) {
        let (retry_after, error) = (error.retry_after, summary(&error.message));
        self.relay.counters.failed(&error);
        if self.paused_until.is_some() {
            return;
        }
        self.outages += 1;
        self.stall.set_outage(Some(error));
        self.reported = None; // each outage is stored, so that no event is blamed for a crash during it
        Counters::add(&self.relay.counters.outages, 1);
        let jittered = self.relay.options.retry.outage_pause(self.outages, self.rng);
        let pause = jittered.max(retry_after.unwrap_or_default());
        tracing::warn!(stream = %self.relay.options.stream, %error, ?pause, "sink unavailable, pausing the stream");
        self.paused_until = Some(Instant::now() + pause);
    }
}

/// The event's aggregate and correlation id, for log lines.
fn log_fields(event: &Event) -> (String, Option<String>) {
    (format!("{}/{}", event.aggregate_type(), event.aggregate_id()), correlation_id(event))
}

/// Whether the error concerns the sink as a whole rather than the event.
fn is_outage(kind: SendErrorKind) -> bool {
    matches!(kind, SendErrorKind::Unavailable | SendErrorKind::Unknown) && !planted::is(Bug::OutageCostsAttempt)
}
