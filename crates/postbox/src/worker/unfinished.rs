//! The two ways in which a run until empty can end before the queue is empty, although nothing has failed.

use crate::DatabaseError;
use std::error::Error;

#[derive(Debug, thiserror::Error)]
pub(super) enum Unfinished {
    /// Has the handler's reason.
    #[error("a handler has paused the consumer: {0}")]
    Paused(String),
    /// Has the database's text, which includes a hint.
    #[error("{0}")]
    Obstacle(String),
}

impl Unfinished {
    pub(super) fn into_error(self) -> DatabaseError {
        DatabaseError::new(None, self.to_string(), self)
    }
}

impl DatabaseError {
    /// Returns the handler's reason, if [`Consumer::run_until_empty`](super::Consumer::run_until_empty) has ended because
    /// of [`HandlerError::pause_consumer`](super::HandlerError::pause_consumer). The remaining events stay in the queue for
    /// a later run.
    pub fn pause_reason(&self) -> Option<&str> {
        match self.unfinished()? {
            Unfinished::Paused(reason) => Some(reason),
            Unfinished::Obstacle(_) => None,
        }
    }

    /// Returns `true` if [`Consumer::run_until_empty`](super::Consumer::run_until_empty) cannot apply the events that were
    /// committed before it began, for example because no relay runs. The message has the cause and a hint.
    pub fn is_obstacle(&self) -> bool {
        matches!(self.unfinished(), Some(Unfinished::Obstacle(_)))
    }

    fn unfinished(&self) -> Option<&Unfinished> {
        self.source()?.downcast_ref()
    }
}
