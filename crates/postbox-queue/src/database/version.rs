//! This build works only with a schema that has all migrations of the parts that it uses. On an older one, whatever runs for
//! long waits, and a command fails.

use super::queue::{Queue, with_queue_hint};
use postbox::schema::{self, Part};
use postbox_db::internal::ledger::Outdated;
use postbox_db::internal::sql::{Connection, Dialect};
use postbox_engine::SourceError;
use std::error::Error;

/// Whether the error ends once the queue's schema is migrated.
pub fn is_outdated_queue(error: &SourceError) -> bool {
    error.source().is_some_and(|cause| cause.is::<Outdated>())
}

impl Queue {
    pub(crate) fn part(&self, name: &str) -> &'static Part {
        let parts = if self.dialect == Dialect::Postgres { schema::POSTGRES } else { schema::MYSQL };
        parts.iter().find(|part| part.name == name).expect("both databases have this part")
    }

    /// Selects a part's version, or 0 if it is not installed. A running process sees a migration, so this is not cached.
    pub(crate) fn version_sql(&self, part: &str) -> String {
        format!("SELECT coalesce(max(version), 0) FROM {}.migration WHERE part = '{part}'", self.schema)
    }

    /// Fails if the `installed` version of a part is older than this build's. The error is no refusal, so that a relay or a
    /// receiver tries again, and never takes the queue for one that it may leave out.
    pub(crate) fn require_current(&self, part: &'static str, installed: i32) -> Result<(), SourceError> {
        let needed = self.part(part).steps.len() as i32;
        if installed >= needed {
            return Ok(());
        }

        let outdated = Outdated { part, installed, needed };
        Err(outdated.error(&format!("schema {}", self.schema)).caused_by(outdated))
    }

    /// Fails if another part in the queue's schema is installed, and needs a migration.
    pub(crate) async fn refuse_older(&self, connection: &Connection, part: &'static str) -> Result<(), SourceError> {
        let rows =
            connection.query("read the schema version", self.version_sql(part)).await.map_err(with_queue_hint)?;

        match rows[0].int(0)? {
            0 => Ok(()),
            installed => self.require_current(part, installed as i32),
        }
    }
}
