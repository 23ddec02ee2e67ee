//! This build works only with a queue that has all of its migrations. On an older one, whatever runs for long waits, and a
//! command fails.

use super::queue::Queue;
use postbox::schema::{self, Part};
use postbox_db::internal::sql::Dialect;
use postbox_engine::{SourceError, SourceErrorKind};
use std::error::Error;

/// The cause of the error for a queue that needs a migration.
#[derive(Debug, thiserror::Error)]
#[error("the queue has version {installed}, but this release of postbox needs version {needed}")]
struct Outdated {
    installed: i32,
    needed: i32,
}

/// Whether the error ends once the queue is migrated.
pub fn is_outdated_queue(error: &SourceError) -> bool {
    error.source().is_some_and(|cause| cause.is::<Outdated>())
}

impl Queue {
    pub(crate) fn part(&self) -> &'static Part {
        let parts = if self.dialect == Dialect::Postgres { schema::POSTGRES } else { schema::MYSQL };
        parts.iter().find(|part| part.name == "queue").expect("both databases have a queue")
    }

    /// Fails if the `installed` version is older than this build's. The error is no refusal, so that a relay or a receiver
    /// tries again, and never takes the queue for one that it may leave out.
    pub(crate) fn require_current(&self, installed: i32) -> Result<(), SourceError> {
        let needed = self.part().steps.len() as i32;
        if installed >= needed {
            return Ok(());
        }

        let outdated = Outdated { installed, needed };
        let message = format!(
            "schema {}: {outdated}; hint: run `postbox migrate`, and see \"Upgrading from 0.7.0\" in the changelog",
            self.schema
        );
        Err(SourceError::new(SourceErrorKind::Unavailable, message).caused_by(outdated))
    }
}
