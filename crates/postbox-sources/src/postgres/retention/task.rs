//! The retention task's state between rounds, and the helpers that its steps share for queries, locks and archiving.

use super::archive::{Archiver, newest_event_sql};
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, sqlstate, with_timeout};
use crate::postgres::connection::session::Session;
use crate::postgres::connection::values::literal;
use crate::postgres::options::PostgresOptions;
use crate::postgres::schema::partitions;
use postbox::schema::quote;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

/// Between looks while there is something to do: a ripe bin in use, rows of the cursor to thin out.
pub(super) const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// Rows of the cursor looked at by one statement.
pub(super) const ROWS_MAX: i64 = 20_000;

pub(super) struct RetentionTask {
    pub(super) options: Arc<PostgresOptions>,
    pub(super) session: Arc<Session>,
    /// Quoted.
    pub(super) schema: String,
    pub(super) generation: i16,
    /// The cursor is thinned out up to here.
    pub(super) thinned: i64,
    /// Held rows were looked at up to this event, whether theirs is gone.
    pub(super) swept: i64,
    /// Kept events were looked at up to this one, whether somebody still holds them.
    pub(super) kept_at: i64,
    /// Bins that held events are being moved out of, each up to this one.
    pub(super) move_progress: BTreeMap<String, i64>,
    /// Kept events that nobody holds any more and that are archived, while their table is in use.
    pub(super) free: Option<String>,
    /// When to look for rows of shards that are no more.
    pub(super) sweep_at: Instant,
    /// While there is something to archive, and no other relay does it.
    pub(super) archiver: Option<Archiver>,
    /// So many locks in a row were not had.
    pub(super) busy: u32,
    /// Another relay archives: what kept this one from it may still do.
    pub(super) other_relay_archives: bool,
}

impl RetentionTask {
    pub(super) fn new(options: Arc<PostgresOptions>, session: Arc<Session>, generation: i16) -> RetentionTask {
        let (schema, sweep_at) = (quote(&options.schema), Instant::now());
        let (thinned, swept, kept_at, move_progress, free, archiver) = (0, -1, 0, BTreeMap::new(), None, None);
        let (busy, other_relay_archives) = (0, false);
        RetentionTask {
            options,
            session,
            schema,
            generation,
            thinned,
            swept,
            kept_at,
            move_progress,
            free,
            sweep_at,
            archiver,
            busy,
            other_relay_archives,
        }
    }

    /// For how long events stay: of what is configured and what the schema was migrated with, the longer. So a relay that
    /// was started before or after a change never empties a bin too early for it.
    pub(super) fn retention_sql(&self) -> String {
        format!(
            "make_interval(secs => greatest({}, {}.retention_seconds()))",
            partitions::retention_seconds(self.options.retention),
            self.schema
        )
    }

    /// Does something with a table that nobody else uses. False: somebody does.
    pub(super) async fn with_table_lock(&mut self, doing: &str, table: &str, what: &str) -> Result<bool, SourceError> {
        let body = format!("BEGIN LOCK TABLE {table} IN ACCESS EXCLUSIVE MODE NOWAIT; {what}; END");
        let done = self.unless_busy(doing, &format!("DO {}", literal(&body))).await?.is_some();
        self.busy = if done { 0 } else { self.busy + 1 };
        Ok(done)
    }

    /// Runs a statement that waits for nobody. `None`: somebody was at the same rows or has a lock, so it comes again later.
    pub(super) async fn unless_busy(&self, doing: &str, sql: &str) -> Result<Option<Vec<Row>>, SourceError> {
        const BUSY: [SqlState; 3] =
            [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
        let busy = |error: &SourceError| sqlstate(error).is_some_and(|code| BUSY.contains(code));
        match with_timeout(STATEMENT_TIMEOUT, doing, self.session.query(sql, &[])).await {
            Err(error) if busy(&error) => Ok(None),
            done => done.map(Some),
        }
    }

    /// One row.
    pub(super) async fn query_one(&self, doing: &str, sql: &str) -> Result<Row, SourceError> {
        with_timeout(STATEMENT_TIMEOUT, doing, self.session.query_one(sql, &[])).await
    }

    /// Has a bin archived, where that is wanted. Returns the condition under which all of it is; `None`: another relay does it, or
    /// the bin is not ripe any more.
    pub(super) async fn archive_partition(&mut self, bin: &str, ripe: &str) -> Result<Option<String>, SourceError> {
        if self.options.archive.is_none() {
            return Ok((!self.others_archive().await?).then(|| "true".into()));
        }
        let Some(archiver) = self.archiver().await? else { return Ok(None) };
        let seen = archiver.write_partition(bin, ripe).await?;
        Ok(seen.map(|seen| format!("{} = {}", newest_event_sql(bin), literal(&seen))))
    }

    /// The same for kept events; those that came from the archive are there. False: another relay archives.
    pub(super) async fn archive_kept(&mut self, ids: &str) -> Result<bool, SourceError> {
        if self.options.archive.is_none() {
            return Ok(!self.others_archive().await?);
        }
        let kept = format!("{}.outbox_kept", self.schema);
        let Some(archiver) = self.archiver().await? else { return Ok(false) };
        archiver.write(&kept, &format!("o.id = ANY ('{ids}'::bigint[]) AND o.txid <> '0'")).await?;
        Ok(true)
    }

    /// A relay at work for another stream or shard was told to archive, and this one was not: removing is the other's.
    async fn others_archive(&self) -> Result<bool, SourceError> {
        let sql = format!("SELECT EXISTS (SELECT FROM {}.lease WHERE archives)", self.schema);
        Ok(self.query_one("ask whether another relay archives", &sql).await?.get(0))
    }

    async fn archiver(&mut self) -> Result<Option<&mut Archiver>, SourceError> {
        if self.archiver.as_ref().is_none_or(|archiver| archiver.is_closed()) {
            self.archiver = Archiver::acquire(&self.options).await?;
            self.other_relay_archives = self.archiver.is_none();
        }
        Ok(self.archiver.as_mut())
    }
}
