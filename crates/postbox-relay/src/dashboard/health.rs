//! Judges the health of the streams and consumers from their status, and from the readiness of a relay in this process.
//!
//! A relay or a receiver, which fills a consumer's queue from a broker, works only while it holds a lease. A stream is
//! *unowned* if one of its leases has no holder.

use crate::config::show_duration;
use crate::monitor::Reason;
use crate::service::Consumer;
use postbox_sources::admin::{Pause, StreamStatus};
use serde::Serialize;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    Ok,
    /// Some events need attention, or the delay is expected, as during a pause or a start.
    Warning,
    /// Events do not flow.
    Failing,
}

#[derive(Debug, Serialize)]
pub(super) struct Problem {
    pub(super) severity: Severity,
    pub(super) stream: Option<String>,
    /// Stable, for programs.
    pub(super) code: &'static str,
    pub(super) message: String,
    pub(super) hint: Option<String>,
}

impl From<Reason> for Problem {
    fn from(Reason { stream, reason, what, mend, .. }: Reason) -> Problem {
        let severity = if reason == "starting" { Severity::Warning } else { Severity::Failing };
        Problem { severity, stream: Some(stream), code: reason, message: what, hint: Some(mend) }
    }
}

/// The problems of one stream. `status` is the sum of its shards, and `None` if no relay has started it.
pub(super) fn diagnose(
    name: &str,
    status: Option<&StreamStatus>,
    is_unowned: bool,
    pause: Option<&Pause>,
    lag_max: Duration,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |severity, code, message: String, hint: &str| {
        problems.push(Problem { severity, stream: Some(name.into()), code, message, hint: Some(hint.into()) });
    };

    let Some(status) = status else {
        add(Severity::Failing, "unstarted", "No relay has started this stream yet".into(), "run `postbox relay`");
        return problems;
    };

    if is_unowned {
        add(
            Severity::Failing,
            "unowned",
            "No relay holds the lease".into(),
            "start a relay; events wait in the outbox",
        );
    }

    // Lag is expected during a pause, so it is not reported as a failure.
    if let Some(pause) = pause {
        add(
            Severity::Warning,
            "paused",
            describe_pause(pause),
            "events wait in the outbox until you resume the stream",
        );
    } else if let Some(lag) = status.oldest_unpublished.filter(|lag| *lag > lag_max) {
        let message =
            format!("The oldest unpublished event is {} old", show_duration(Duration::from_secs(lag.as_secs())));
        add(Severity::Failing, "lag", message, "run `postbox check`");
    }

    let events = |count| if count == 1 { "1 event is".into() } else { format!("{count} events are") };
    if status.dead > 0 {
        add(Severity::Warning, "dead", format!("{} dead", events(status.dead)), "fix the cause, then retry or discard");
    }
    if status.retry > 0 {
        add(
            Severity::Warning,
            "retry",
            format!("{} failing", events(status.retry)),
            "the relay retries with a backoff",
        );
    }

    // Without failed events, the error is the one that a relay stored with its lease. With them, it may be an event's
    // own, which the warnings above cover. A stream that has a relay and nothing to send is not held up by it.
    let has_work = status.pending > 0 || is_unowned;
    let has_failed_events = status.dead + status.retry > 0;
    if let Some(error) = &status.last_error
        && has_work
        && !has_failed_events
    {
        add(Severity::Warning, "error", error.clone(), "run `postbox check`");
    }
    problems
}

fn describe_pause(Pause { who, why, .. }: &Pause) -> String {
    let why = why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();

    format!("Paused by {who}{why}")
}

/// The problems of one consumer. Their field `stream` holds the consumer's name.
pub(super) fn diagnose_consumer(consumer: &Consumer<'_>, lag_max: Duration) -> Vec<Problem> {
    use Severity::{Failing, Warning};

    let status = &consumer.status;
    let mut problems = Vec::new();
    let mut add = |severity, code, message: String, hint: &str| {
        let stream = Some(status.consumer.clone());
        problems.push(Problem { severity, stream, code, message, hint: Some(hint.into()) });
    };

    if consumer.lacks_receiver() {
        add(Failing, "unowned", "No receiver holds the lease".into(), "run `postbox receive`");
    }
    if let Some(cause) = consumer.stall() {
        add(Failing, "error", cause.to_owned(), "run `postbox check`");
    }

    // Lag is expected while the consumer is paused, or waits for an operator's answer.
    if let Some(pause) = &status.pause {
        add(Warning, "paused", describe_pause(pause), "resume the consumer");
    } else if let Some(lag) =
        status.lag.filter(|lag| *lag > lag_max && status.may_replace.is_none() && status.handler_pause.is_none())
    {
        let lag = show_duration(Duration::from_secs(lag.as_secs()));
        let of_rate = status.limiting_rate().map(|rate| format!("events start at the consumer's rate of {rate}"));
        let hint = of_rate.as_deref().unwrap_or("check the workers and dead events");
        add(Failing, "lag", format!("An event has waited {lag}"), hint);
    }

    if status.dead > 0 {
        add(Warning, "dead", format!("Events that are dead: {}", status.dead), "fix the cause, then retry or discard");
    }
    if consumer.status.failing() > 0 {
        add(
            Warning,
            "retry",
            format!("Events that are failing: {}", consumer.status.failing()),
            "workers retry with a backoff",
        );
    }
    if status.early > 0 {
        add(
            Warning,
            "early",
            format!("Events that are early: {}", status.early),
            "they wait for a lower aggregate_seq",
        );
    }

    for problem in consumer.status.worker_problems() {
        let severity = if problem.stops_all { Failing } else { Warning };
        add(severity, problem.code, problem.message, &problem.hint);
    }
    problems
}

/// Adds the reason why a relay makes no progress, and removes the warning that `diagnose` gave for the same error.
pub(super) fn add_stall(problems: &mut Vec<Problem>, name: &str, cause: &str) {
    problems.retain(|known| known.stream.as_deref() != Some(name) || known.code != "error");

    let stream = Some(name.into());
    let hint = Some("run `postbox check`".into());
    problems.push(Problem { severity: Severity::Failing, stream, code: "error", message: cause.into(), hint });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_has_its_code() {
        let minute = Duration::from_secs(60);
        let codes = |status: Option<StreamStatus>, is_unowned| {
            Vec::from_iter(
                diagnose("main", status.as_ref(), is_unowned, None, minute).iter().map(|problem| problem.code),
            )
        };
        let idle = StreamStatus::default;

        assert_eq!(codes(Some(StreamStatus { oldest_unpublished: Some(minute), ..idle() }), false), [""; 0]);
        assert_eq!(codes(None, false), ["unstarted"]);

        let late = StreamStatus { oldest_unpublished: Some(2 * minute), dead: 1, retry: 2, ..idle() };
        assert_eq!(codes(Some(late), true), ["unowned", "lag", "dead", "retry"]);

        assert_eq!(
            codes(Some(StreamStatus { pending: 1, last_error: Some("refused".into()), ..idle() }), false),
            ["error"]
        );
    }
}
