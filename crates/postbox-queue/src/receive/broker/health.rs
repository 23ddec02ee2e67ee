//! What a running receiver knows about itself. The log, `/readyz` and its lease all report the same [`ReceiverProblem`].
//!
//! A receiver moves a consumer's messages from a broker into its queue. It is active while it holds the lease, a time-limited
//! lock in the database, and a standby otherwise.

use crate::store::lease::Report;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Why a receiver does not read.
#[derive(Clone, Debug, PartialEq)]
pub enum ReceiverProblem {
    Starting,
    Database(String),
    Broker(String),
    /// The consumer's queue is full.
    Full(String),
}

#[derive(Default)]
pub(super) struct Health {
    /// Whether the receiver has acquired the lease, or has seen another one hold it.
    pub(super) has_started: bool,
    /// The current error of each task. They are separate, because a lease renewal can succeed while every batch fails.
    pub(super) database_errors: BTreeMap<String, String>,
    /// The message to report while the queue is full.
    pub(super) full: Option<String>,
    /// Empty on a standby.
    pub(super) topics: BTreeMap<String, TopicHealth>,
}

#[derive(Default)]
pub(super) struct TopicHealth {
    pub(super) is_open: bool,
    pub(super) error: Option<String>,
    /// The number of messages that wait in the broker, if it is known.
    pub(super) backlog: Option<u64>,
    /// When the broker last had no message that was not stored.
    pub(super) caught_up_at: Option<Instant>,
}

impl Health {
    pub(super) fn problem(&self) -> Option<ReceiverProblem> {
        self.problem_without(None)
    }

    fn problem_without(&self, task: Option<&str>) -> Option<ReceiverProblem> {
        let of_broker = || self.topics.values().find_map(|topic| topic.error.clone()).map(ReceiverProblem::Broker);
        let is_starting = !self.has_started || self.topics.values().any(|topic| !topic.is_open);
        let of_database = self.database_errors.iter().find(|(other, _)| Some(other.as_str()) != task);
        let of_database = of_database.map(|(_, error)| ReceiverProblem::Database(error.clone()));

        // `Starting` comes last, because it would hide the error that keeps a receiver from starting.
        of_database
            .or_else(of_broker)
            .or(self.full.clone().map(ReceiverProblem::Full))
            .or(is_starting.then_some(ReceiverProblem::Starting))
    }

    /// Leaves out the error of the task that stores the report, because that error has ended if it succeeds.
    pub(super) fn report_without(&self, task: &str) -> Report {
        let error = self.problem_without(Some(task)).and_then(|problem| match problem {
            ReceiverProblem::Starting => None,
            ReceiverProblem::Database(error) | ReceiverProblem::Broker(error) | ReceiverProblem::Full(error) => {
                Some(error)
            }
        });

        // Each of these is unknown if it is for any topic.
        let backlog = self.topics.values().map(|topic| topic.backlog).sum();
        let caught_up_at = self.topics.values().map(|topic| topic.caught_up_at).min().flatten();
        Report { error, backlog, caught_up_at }
    }
}
