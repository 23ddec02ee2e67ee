//! The retention task's state between rounds, and the helpers that its steps share for queries, locks and archiving.

use super::archive::{Archiver, newest_event_sql};
use super::removals::Files;
use crate::outbox::postgres::options::PostgresOptions;
use crate::shared::archive;
use postbox::schema::quote;
use postbox_db::internal::postgres::partitions;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, sqlstate, with_timeout};
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::values::literal;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

/// The interval between rounds while work remains, such as an expired partition in use or cursor rows to thin.
pub(super) const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// Rows scanned per statement.
pub(super) const ROWS_MAX: i64 = 20_000;

/// What the task keeps from one round to the next.
pub(super) struct RetentionTask {
    pub(super) options: Arc<PostgresOptions>,
    pub(super) session: Arc<Session>,
    /// The schema name, quoted.
    pub(super) schema: String,
    /// The set of six partitions that receives writes. See `schema::layout`.
    pub(super) generation: i16,

    /// The `seq` up to which old cursor rows have been reduced to one per second.
    pub(super) thinned_to: i64,
    /// The id up to which `held` was scanned for rows whose event is gone. -1 starts a new scan.
    pub(super) held_scanned_to: i64,
    /// The id up to which `outbox_kept` was scanned for expired events. 0 starts a new scan. That partition has the
    /// events that were still held when their own partition expired.
    pub(super) kept_scanned_to: i64,
    /// For each partition, the id up to which its held events have been moved out.
    pub(super) move_progress: BTreeMap<String, i64>,
    /// The ids, as a SQL array, of expired and archived events whose deletion waits for a lock, and their files.
    pub(super) deletable_ids: Option<(String, Files)>,
    /// When to next delete the cursor rows of removed shards.
    pub(super) sweep_at: Instant,

    /// Present while this relay has events to archive and holds the advisory lock.
    pub(super) archiver: Option<Archiver>,
    /// Consecutive failures to get a lock.
    pub(super) lock_failures: u32,
    /// Another relay holds the archive lock, so this round cannot show whether an earlier archive error is resolved.
    pub(super) other_relay_archives: bool,
}

impl RetentionTask {
    pub(super) fn new(options: Arc<PostgresOptions>, session: Arc<Session>, generation: i16) -> RetentionTask {
        RetentionTask {
            schema: quote(&options.schema),
            options,
            session,
            generation,
            thinned_to: 0,
            held_scanned_to: -1,
            kept_scanned_to: 0,
            move_progress: BTreeMap::new(),
            deletable_ids: None,
            sweep_at: Instant::now(),
            archiver: None,
            lock_failures: 0,
            other_relay_archives: false,
        }
    }

    /// The retention period as a SQL interval: the longer of the configured and the migrated value. While the two
    /// differ, no relay truncates a partition too early for either. `postbox migrate` stores its value in the SQL
    /// function `retention_seconds()`.
    pub(super) fn retention_sql(&self) -> String {
        let schema = &self.schema;
        let configured = partitions::retention_seconds(self.options.retention);
        format!("make_interval(secs => greatest({configured}, {schema}.retention_seconds()))")
    }

    /// Runs PL/pgSQL statements that take their locks with `NOWAIT`. Returns false if one of those was not available.
    pub(super) async fn try_locked(&mut self, doing: &str, statements: &str) -> Result<bool, SourceError> {
        // A `DO` block is one statement, so no other user of this shared connection can run inside its transaction.
        let body = literal(&format!("BEGIN {statements}; END"));
        let done = self.unless_busy(doing, &format!("DO {body}")).await?.is_some();

        self.lock_failures = if done { 0 } else { self.lock_failures + 1 };
        Ok(done)
    }

    /// Runs a statement. Returns `None` after a lock conflict, serialization failure or deadlock, for a later retry.
    pub(super) async fn unless_busy(&self, doing: &str, sql: &str) -> Result<Option<Vec<Row>>, SourceError> {
        const BUSY: [SqlState; 3] =
            [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
        let is_busy = |error: &SourceError| sqlstate(error).is_some_and(|code| BUSY.contains(code));

        match with_timeout(STATEMENT_TIMEOUT, doing, self.session.query(sql, &[])).await {
            Err(error) if is_busy(&error) => Ok(None),
            done => done.map(Some),
        }
    }

    /// Runs a query that returns exactly one row.
    pub(super) async fn query_one(&self, doing: &str, sql: &str) -> Result<Row, SourceError> {
        with_timeout(STATEMENT_TIMEOUT, doing, self.session.query_one(sql, &[])).await
    }

    /// Archives a partition if an archive is configured. Returns a SQL condition that holds while the archived copy is
    /// complete, and the files. Returns `None` if another relay archives, or the partition no longer counts as expired.
    ///
    /// `bin` is the partition's quoted table name, and `expired` is the SQL condition that it has expired.
    pub(super) async fn archive_partition(
        &mut self,
        bin: &str,
        expired: &str,
    ) -> Result<Option<(String, Files)>, SourceError> {
        if self.options.archive.is_none() {
            return Ok(if self.others_archive().await? { None } else { Some(("true".into(), None)) });
        }

        let Some(archiver) = self.archiver().await? else { return Ok(None) };
        let Some((newest_archived, files)) = archiver.write_partition(bin, expired).await? else { return Ok(None) };

        let newest = newest_event_sql(bin);
        let newest_archived = literal(&newest_archived);
        Ok(Some((format!("{newest} = {newest_archived}"), Some(files))))
    }

    /// Archives kept events, except those restored from the archive. Returns `None` if another relay archives.
    pub(super) async fn archive_kept(&mut self, ids: &str) -> Result<Option<Files>, SourceError> {
        if self.options.archive.is_none() {
            return Ok(if self.others_archive().await? { None } else { Some(None) });
        }

        let schema = &self.schema;
        let kept = format!("{schema}.outbox_kept");
        let Some(archiver) = self.archiver().await? else { return Ok(None) };
        // A replay from the archive inserts its events with transaction id 0.
        let files = archiver.write(&kept, &format!("o.id = ANY ('{ids}'::bigint[]) AND o.txid <> '0'")).await?;
        Ok(Some(Some(files)))
    }

    /// Whether the relay of any stream or shard has an archive. A relay without one must leave the removal to that
    /// relay. That is an error if it holds that relay's lease, because nobody may then remove the events.
    async fn others_archive(&self) -> Result<bool, SourceError> {
        let schema = &self.schema;
        let find_archiving = format!(
            "SELECT bool_or(stream = {stream} AND shard = {shard})
             FROM {schema}.lease
             WHERE archives",
            stream = literal(&self.options.stream),
            shard = self.options.shard,
        );

        let row = self.query_one("check whether another relay archives", &find_archiving).await?;
        let includes_own_lease: Option<bool> = row.get(0);
        match includes_own_lease {
            Some(true) => Err(archive::not_configured(&self.options.stream)),
            Some(false) => Ok(true),
            None => Ok(false),
        }
    }

    /// Returns the archiver, after taking the archive lock if necessary. Returns `None` if another relay holds it.
    async fn archiver(&mut self) -> Result<Option<&mut Archiver>, SourceError> {
        if self.archiver.as_ref().is_none_or(|archiver| archiver.is_closed()) {
            self.archiver = Archiver::acquire(&self.options).await?;
            self.other_relay_archives = self.archiver.is_none();
        }
        Ok(self.archiver.as_mut())
    }
}
