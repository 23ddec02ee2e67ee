//! Decides what in a consumer's status is a problem, and what an operator can do about it.
//!
//! An `early` event waits for a lower sequence number of its aggregate.

use super::status::{ConsumerStatus, HandlerPause};
use crate::receive::advice::{flags, shell_quote};
use crate::workers::Running;
use postbox_db::internal::admin::{COPY_HINT, Finding};
use postbox_sinks::units::show_duration;
use std::time::Duration;

/// Keeps a hint short. The next one names the remaining types.
const HINTED_TYPES_MAX: usize = 20;

pub struct WorkerProblem {
    /// Stable, for programs.
    pub code: &'static str,
    /// Whether no event is applied at all.
    pub stops_all: bool,
    pub message: String,
    pub hint: String,
}

impl ConsumerStatus {
    /// The events whose handler has failed, and that will be retried. The state `retry` also has those without a handler.
    pub fn failing(&self) -> u64 {
        self.retry.saturating_sub(self.work.unhandled)
    }

    /// `postbox status`, `postbox check` and the dashboard all report these.
    pub fn worker_problems(&self) -> impl Iterator<Item = WorkerProblem> + use<> {
        let work = &self.work;

        let copy = self.is_copy.then(|| WorkerProblem {
            code: "copy",
            stops_all: true,
            message: "Workers get no events, because this database was restored or copied".into(),
            hint: COPY_HINT.into(),
        });
        let waits = self.may_replace.as_ref().map(|older| WorkerProblem {
            code: "waits",
            stops_all: true,
            message: format!("The consumer is new and waits, because it shares an event type with {older}"),
            hint: self.answers.clone(),
        });
        let paused = self.handler_pause.as_ref().map(|HandlerPause { reason, until }| WorkerProblem {
            code: "handler_pause",
            stops_all: false,
            message: format!("A handler has paused the consumer until {until}: {reason}"),
            hint: format!("to go on earlier, run `postbox resume {}`", shell_quote(&self.consumer)),
        });
        let absent = self.lacks_worker().then(|| WorkerProblem {
            code: "no_worker",
            stops_all: true,
            message: "Events are due, but no worker is alive".into(),
            hint:
                "start a worker; if workers are running, read their log, because they cannot send heartbeats while the \
                   database's disk is full"
                    .into(),
        });
        let slow = self.slow_handler().map(|Running { event_id, duration, .. }| WorkerProblem {
            code: "slow_handler",
            stops_all: false,
            message: format!(
                "Event {event_id} has been running for {}",
                show_duration(Duration::from_secs(duration.as_secs()))
            ),
            hint: "if its handler hangs, restart that worker and give it a timeout".into(),
        });
        let unhandled = (work.unhandled > 0).then(|| WorkerProblem {
            code: "unhandled",
            stops_all: false,
            message: format!("Events that wait for a handler: {}", work.unhandled),
            hint: "deploy a worker that handles their type and version; if none has their type, they step aside \
                   after 5 minutes"
                .into(),
        });
        let aside = (!work.aside.is_empty()).then(|| WorkerProblem {
            code: "aside",
            stops_all: false,
            message: format!("Events that have stepped aside without a handler: {}", work.aside.values().sum::<u64>()),
            hint: format!(
                "they return when a worker with a handler starts; if that handler is gone for good, run `postbox consumers \
                 remove {} {}`",
                shell_quote(&self.consumer),
                flags("--type", work.aside.keys().take(HINTED_TYPES_MAX))
            ),
        });
        let late = (self.late > 0).then(|| WorkerProblem {
            code: "late",
            stops_all: false,
            message: format!("Dead events that are late: {}", self.late),
            hint: "their aggregates moved on while they had no handler; retry them if the handler accepts that order, and \
                   discard them otherwise"
                .into(),
        });

        [copy, waits, paused, absent, slow, unhandled, aside, late].into_iter().flatten()
    }

    /// For `postbox check`. Only a stalled receiver fails the check. Problems of events and workers are warnings.
    pub fn findings(&self) -> Vec<Finding> {
        let ConsumerStatus { consumer, receiver, stall, dead, early, .. } = self;
        // A receiver that waits with its consumer has a problem of the workers' kind.
        let stall = stall.as_ref().filter(|_| self.may_replace.is_none());
        let stall = receiver.as_ref().zip(stall).map(|(receiver, cause)| {
            Finding::failed(format!("receiver {receiver} makes no progress: {cause}"))
                .about(format!("consumer {consumer}"))
                .with_remedy("the receiver keeps trying, and this report ends with its next success".into())
        });

        let counts = [("dead", "dead", *dead), ("failing", "retry", self.failing()), ("early", "early", *early)];
        let warnings = counts.into_iter().filter(|(.., count)| *count > 0).map(|(adjective, state, count)| {
            Finding::warning(format!("consumer {consumer}: {adjective} events: {count}"))
                .with_remedy(format!("run `postbox events list --consumer {consumer} --state {state}`"))
        });

        let of_workers = self.worker_problems().map(|problem| {
            Finding::warning(format!("consumer {consumer}: {}", lowercase_start(&problem.message)))
                .with_remedy(problem.hint)
        });

        stall.into_iter().chain(warnings).chain(of_workers).collect()
    }
}

/// A message may have a name, whose case must stay.
fn lowercase_start(message: &str) -> String {
    let (first, rest) = message.split_at(1);

    first.to_lowercase() + rest
}
