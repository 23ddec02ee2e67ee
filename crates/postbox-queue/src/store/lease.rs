//! The lease that keeps a single receiver active for each consumer. It is stored in the consumer's row of
//! `queue_receiver`, and [`Writer::store`] refuses the events of a term that has lost it.
//!
//! A term is one receiver's time with the lease, and has a unique id. `expires_us` is in microseconds since 1970, by
//! the server's clock, and is 0 if the lease was released or never taken.

use super::writer::Writer;
use postbox_db::internal::refused;
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// The length to which a reported error is cut.
const ERROR_CHARS_MAX: usize = 4_000;

/// What the active receiver tells operators.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// Why the receiver cannot read.
    pub(crate) error: Option<String>,
    /// The messages that wait in the broker, if the receiver knows.
    pub(crate) backlog: Option<u64>,
    /// The receiver has stored all messages that the broker had at this time. A worker that runs until empty waits for that.
    pub(crate) caught_up_at: Option<Instant>,
}

impl Writer {
    /// Takes the lease if it has expired, or with `only_released` if its holder has given it up. Returns the topics that
    /// have been read before, or `None` if another receiver holds the lease.
    pub(crate) async fn acquire(
        &self,
        (owner, term): (&str, Uuid),
        lease: Duration,
        only_released: bool,
    ) -> Result<Option<Vec<String>>, SourceError> {
        let schema = &self.queue.schema;
        let now = self.queue.dialect.now();
        let take_lease = format!(
            "UPDATE {schema}.queue_receiver
             SET owner = {owner}, term = '{term}', expires_us = {now} + {lease_us}, error = NULL
             WHERE consumer = {name} AND expires_us <= {expired_by}",
            owner = self.queue.dialect.literal(owner),
            lease_us = lease.as_micros(),
            name = self.name(),
            expired_by = if only_released { "0" } else { now },
        );
        let own_row = self.own_row(term);
        let read_topics = format!("SELECT topics FROM {schema}.queue_receiver WHERE {own_row}");

        // The second statement finds the row only if the first one has taken the lease.
        let statements = vec![take_lease, read_topics];
        let Some(row) = self.transaction("acquire the receiver's lease", statements).await?.pop() else {
            return Ok(None);
        };

        let topics = serde_json::from_str(&row.optional_text(0).unwrap_or("[]".into()));
        topics.map(Some).map_err(|_| refused("queue_receiver.topics is not a JSON array; hint: restore the row"))
    }

    /// Extends the lease, and records the topics that have been read. Returns false if another receiver has taken over.
    pub(crate) async fn renew(
        &self,
        term: Uuid,
        lease: Duration,
        topics: &[String],
        report: &Report,
    ) -> Result<bool, SourceError> {
        let schema = &self.queue.schema;
        let dialect = self.queue.dialect;
        let own_row = self.own_row(term);
        let error = report.error.as_ref().map(|error| String::from_iter(error.chars().take(ERROR_CHARS_MAX)));

        let extend_lease = format!(
            "UPDATE {schema}.queue_receiver
             SET expires_us = {now} + {lease_us}, topics = {topics}, backlog = {backlog}, error = {error}
             WHERE {own_row}",
            now = dialect.now(),
            lease_us = lease.as_micros(),
            topics = dialect.literal(&serde_json::json!(topics).to_string()),
            backlog = report.backlog.map_or("NULL".into(), |backlog| backlog.to_string()),
            error = dialect.optional(error.as_deref()),
        );
        let confirm_term = format!("SELECT 1 FROM {schema}.queue_receiver WHERE {own_row}");

        let mut statements = vec![extend_lease, confirm_term];
        statements.extend(report.caught_up_at.map(|at| self.record_caught_up_sql(at.elapsed())));

        Ok(!self.transaction("renew the receiver's lease", statements).await?.is_empty())
    }

    fn record_caught_up_sql(&self, age: Duration) -> String {
        let dialect = self.queue.dialect;
        let or_update = match dialect {
            Dialect::Postgres => "ON CONFLICT (consumer) DO UPDATE SET caught_up_us = excluded.caught_up_us",
            Dialect::MySql => "ON DUPLICATE KEY UPDATE caught_up_us = VALUES(caught_up_us)",
        };

        format!(
            "INSERT INTO {schema}.queue_counter (consumer, caught_up_us)
             VALUES ({name}, {now} - {age_us})
             {or_update}",
            schema = self.queue.schema,
            name = self.name(),
            now = dialect.now(),
            age_us = age.as_micros(),
        )
    }

    /// Gives the lease up, so that another receiver need not wait for it to expire.
    pub(crate) async fn release(&self, term: Uuid) -> Result<(), SourceError> {
        let schema = &self.queue.schema;
        let own_row = self.own_row(term);
        let release_lease = format!(
            "UPDATE {schema}.queue_receiver
             SET term = NULL, expires_us = 0, error = NULL
             WHERE {own_row}"
        );
        self.transaction("release the receiver's lease", vec![release_lease]).await.map(drop)
    }

    /// The condition for the receiver's row, if `term` holds the lease.
    fn own_row(&self, term: Uuid) -> String {
        let name = self.name();
        format!("consumer = {name} AND term = '{term}'")
    }
}
