//! What a lease term does with the results of a send: outcomes, verdicts, log lines, and a pause during an outage.
//!
//! A *lease term* lasts from acquiring the lease, a relay's exclusive right to send, to giving it up or losing it. An event's
//! *outcome* is to be published, to be sent again, or a *verdict*: retry later, or dead. A claim with a `letter` is for the
//! copy of a dead event that goes to the dead-letter topic. `planted::is` is false except in tests that switch on a
//! deliberate bug.

use super::LeaseTerm;
use super::sending::{SendEnd, Sent};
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

/// Limits log lines about retries to one per [`RETRY_LOG_INTERVAL`].
#[derive(Default)]
pub(super) struct RetryLog {
    /// Retries since the last log line about them.
    retries: usize,
    logged_at: Option<Instant>,
}

/// What the results of one batch say about the sink as a whole.
#[derive(Default)]
struct SinkHealth {
    /// The last error that suggests an outage.
    outage: Option<SendError>,
    /// The sink has acknowledged or refused a specific event, so it is working.
    has_answered: bool,
    /// The last error with which an event was held, although it may not be at fault.
    held: Option<String>,
}

impl<S: Source, K: Sink> LeaseTerm<'_, S, K> {
    /// Handles a finished send, whether the sink answered it or not.
    pub(super) fn complete(&mut self, sent: Sent) {
        let Sent { batch, messages, started, end } = sent;
        // The next settle passes this time to the source, which uses it to trace events.
        self.sent = self.sent.max(started);
        // If other sends are still in flight, the stall check measures the sink's silence from now.
        self.stall.sent(Instant::now(), !self.sends.is_empty());

        let results = match end {
            SendEnd::Answered(results) => {
                if let Some(window) = &mut self.window {
                    // The next send window is sized by this duration, so that a slow sink's sends fit into it.
                    window.sent(started.elapsed());
                }
                results
            }
            SendEnd::TimedOut(timeout) => {
                // This doubles the timeout of later sends, up to a limit, in case the sink is only slow.
                self.send_timeout.timed_out(timeout);
                let text = format!("no response from the sink within the send timeout of {timeout:?}");
                vec![Err(SendError::new(SendErrorKind::Unknown, text)); batch.events.len()]
            }
            SendEnd::WindowEnded => {
                // The database was late and the sink is not at fault, so this is no outage and uses no attempt.
                let stream = &self.relay.options.stream;
                let events = batch.events.len();
                tracing::warn!(%stream, events, "cancelled a send, because the database did not renew the send window in time");
                self.lanes.complete(&batch, vec![Outcome::Again; events]);
                return;
            }
        };
        self.apply(&batch, &messages, started, results);
    }

    /// Converts the sink's results into outcomes, and pauses the stream if they indicate an outage.
    fn apply(&mut self, batch: &Batch, messages: &[Message], started: Instant, results: Vec<Result<(), SendError>>) {
        let results = if planted::is(Bug::OutcomesReversed) { results.into_iter().rev().collect() } else { results };

        let mut health = SinkHealth::default();
        let mut outcomes = Vec::with_capacity(results.len());
        for (claimed, result) in batch.events.iter().zip(results) {
            let outcome = match result {
                Ok(()) => Outcome::Published,
                Err(error) => self.outcome_of_error(claimed, error, &mut health),
            };
            health.has_answered |= outcome == Outcome::Published;
            outcomes.push(outcome);
        }

        self.relay.counters.sent(started.elapsed(), &batch.events, &outcomes);
        self.observe(started.elapsed(), batch, messages, &outcomes);
        self.lanes.complete(batch, outcomes);

        if let Some(error) = health.outage {
            self.pause(&error);
        } else if health.has_answered {
            self.send_timeout.answered(started.elapsed());
            self.outages = 0;
            self.outage_log.recovered();
            self.stall.set_outage(None);
        } else if let Some(error) = health.held {
            self.stall.update_outage(&error);
        }
    }

    /// Decides whether an error counts against the event, or the event is simply sent again.
    fn outcome_of_error(&mut self, claimed: &Claimed, mut error: SendError, health: &mut SinkHealth) -> Outcome {
        if error.kind == SendErrorKind::Unknown && planted::is(Bug::UnknownIsSuccess) {
            return Outcome::Published;
        }
        // The sink skipped this event because an earlier one of its aggregate failed, so it does not count against the rate.
        if error.kind == SendErrorKind::Behind {
            self.pacing.next_send = self.relay.throttle.refund(self.pacing.next_send);
            return Outcome::Again;
        }
        if is_outage(error.kind) {
            health.outage = Some(error);
            return Outcome::Again;
        }

        if error.kind == SendErrorKind::Doubtful {
            // Either the event or the sink may be at fault. `PlaceUnavailable` blames only the event's destination.
            if claimed.letter.is_some() {
                // A dead letter must not pause the stream here, because nothing waits for it.
                error.kind = SendErrorKind::PlaceUnavailable;
                error.retry_after = Some(DEAD_LETTER_BACKOFF);
            } else if health.outage.is_some() {
                // Holding one event is enough to find out whether the event or the sink is at fault.
                return Outcome::Again;
            }
        }

        let verdict = self.judge(claimed, &error);
        // Neither of these kinds proves that the sink works. `Doubtful` both holds the event and pauses the stream.
        health.has_answered |= !matches!(error.kind, SendErrorKind::PlaceUnavailable | SendErrorKind::Doubtful);
        if error.kind == SendErrorKind::Doubtful {
            health.outage = Some(error);
        } else if error.kind == SendErrorKind::PlaceUnavailable && claimed.letter.is_none() {
            health.held = Some(summary(&error.message).to_owned());
        }
        Outcome::Verdict(verdict)
    }

    /// Applies the retry policy to a failed event.
    pub(super) fn judge(&mut self, claimed: &Claimed, error: &SendError) -> Verdict {
        self.relay.counters.failed(&summary(&error.message));

        let policy = if claimed.letter.is_some() { Retry::dead_letter_verdict } else { Retry::verdict };
        let verdict = policy(&self.relay.options.retry, claimed.attempts, claimed.failing, error, self.rng);
        self.report_failure(claimed, &verdict);
        verdict
    }

    /// Shows a batch's outcomes to the observer, if there is one.
    pub(super) fn observe(&self, took: Duration, batch: &Batch, messages: &[Message], outcomes: &[Outcome]) {
        if let Some(observer) = &self.relay.observer {
            observer.observe(&Deliveries { took, events: &batch.events, messages, outcomes });
        }
    }

    /// Counts and logs a failure: every dead event, and retries at a limited rate. Also halts the stream on a dead
    /// event if so configured.
    pub(super) fn report_failure(&mut self, claimed: &Claimed, verdict: &Verdict) {
        let stream = &self.relay.options.stream;
        let id = uuid_text(claimed.event.event_id());
        let event_id = std::str::from_utf8(&id).unwrap_or_default();

        if claimed.letter.is_none() {
            // The monitor reports an unavailable sink, and not a rejecting one, if no failing key has used an attempt.
            let costs_no_attempt = matches!(verdict, Verdict::Retry { attempts, .. } if *attempts == claimed.attempts);
            self.relay.counters.refused(claimed.event.key(), costs_no_attempt);
            if let Verdict::Retry { error, .. } | Verdict::Dead { error, .. } = verdict {
                self.stall.refused(summary(error));
            }
        }

        match verdict {
            Verdict::Dead { attempts, error } => {
                let is_original_delivery = claimed.letter.is_none() && !claimed.replay;
                // `switching` means that the term drains for an operator's pause or resumption. Unlike that, a stop
                // signal takes precedence over a halt.
                let is_stopping = self.draining.is_some() && !self.switching;
                self.halted |= self.relay.options.halts && is_original_delivery && !is_stopping;

                let (aggregate, correlation_id) = log_fields(&claimed.event);
                tracing::warn!(
                    %stream, event_id, aggregate, correlation_id, attempts, error = %summary(error),
                    "an event is dead"
                );
            }
            Verdict::Retry { error, .. } => {
                self.retry_log.retries += 1;
                if self.retry_log.logged_at.is_none_or(|at| at.elapsed() >= RETRY_LOG_INTERVAL) {
                    let (aggregate, correlation_id) = log_fields(&claimed.event);
                    tracing::warn!(
                        %stream, failures_since_last_report = self.retry_log.retries,
                        event_id, aggregate, correlation_id, error = %summary(error),
                        "delivery failed, event held for retry"
                    );
                    self.retry_log = RetryLog { retries: 0, logged_at: Some(Instant::now()) };
                }
            }
            Verdict::Published | Verdict::Release => {}
        }
    }

    /// Pauses the stream because the sink is unavailable. Batches that were in flight together count as one outage.
    pub(super) fn pause(&mut self, error: &SendError) {
        let retry_after = error.retry_after;
        let error = summary(&error.message);
        self.relay.counters.failed(&error);
        if self.paused_until.is_some() {
            return;
        }

        self.outages += 1;
        self.stall.set_outage(Some(error));
        self.reported_cause = None; // each outage is stored, so that no event is blamed for a crash during it
        Counters::add(&self.relay.counters.outages, 1);

        let jittered = self.relay.options.retry.outage_pause(self.outages, self.rng);
        let pause = jittered.max(retry_after.unwrap_or_default());
        if let Some(error) = self.outage_log.text_for(&error) {
            let pause = Duration::from_millis(pause.as_millis() as u64);
            tracing::warn!(stream = %self.relay.options.stream, %error, ?pause, "sink unavailable, pausing the stream");
        }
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
