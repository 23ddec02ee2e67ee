//! The retention task's loop. A partition expires one retention period after every stream has passed all its events.
//! The task then moves out the held events (see `held_events`) and truncates the partition. It requests the lock with
//! `NOWAIT` and retries later, so other sessions never queue behind the request. Each round also runs `prune`.

use super::task::{BUSY_INTERVAL, RetentionTask};
use crate::db::postgres::partitions;
use crate::outbox::postgres::options::PostgresOptions;
use crate::shared::crashes::LeaseError;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, SourceMeter};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::{Role, Session};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the backoff doubles while a table stays in use, for example by a dump. Each failed attempt at the lock
/// writes an error to the server's log.
const DOUBLINGS_MAX: u32 = 5;
/// The longest interval between rounds. It keeps the statements of an idle relay rare.
const IDLE_INTERVAL: Duration = Duration::from_secs(20);
/// The interval for deleting the cursor rows of removed shards.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// A slower round would hold up heartbeats and notifications on the state connection.
const SLOW_ROUND: Duration = Duration::from_millis(500);

/// Runs until the lease term ends. An error is logged and reported to `meter`, and the next round tries again.
/// A round shares the state connection only if the last one was quick and complete, and nothing large is due.
pub(crate) async fn run(
    options: Arc<PostgresOptions>,
    generation: i16,
    meter: Arc<SourceMeter>,
    connect: impl AsyncFn(Role) -> Result<Arc<Session>, SourceError>,
) {
    let idle = (options.retention / 8).clamp(BUSY_INTERVAL / 10, IDLE_INTERVAL); // a partition expires every quarter
    let (mut working, mut failed) = (None, false);
    loop {
        let round = async {
            let task = match &mut working {
                Some(task) => task,
                none => {
                    let task = RetentionTask::new(options.clone(), connect(Role::State).await?, generation);
                    if let Some(what) = task.mismatch().await? {
                        tracing::warn!("{what}; hint: run `postbox migrate`");
                    }
                    none.insert(task)
                }
            };
            if failed || task.session.is_closed() || task.is_sweep_due() {
                task.session = connect(Role::Retention).await?;
                task.move_progress.clear(); // more events may have become held
            }

            let started = Instant::now();
            let is_pruning = task.prune().await?;
            let expired = task.candidates().await?;
            let has_expired = !expired.is_empty();
            if has_expired && task.session.role != Role::Retention {
                task.session = connect(Role::Retention).await?;
            }

            // This step comes last, because it fails while the archive's disk is full.
            let continues = task.remove_events(expired).await? || is_pruning;

            let is_heavy = continues || has_expired || started.elapsed() > SLOW_ROUND;
            let role = if is_heavy { Role::Retention } else { Role::State };
            if role != task.session.role {
                task.session = connect(role).await?;
            }
            Ok::<_, SourceError>(continues)
        };
        let done = round.await;
        if let (Err(_), Some(task)) = (&done, &mut working) {
            task.archiver = None; // another relay may be able to write the archive
        }
        failed = done.is_err(); // the connection may hang, so the next round requests one again
        let now = match &done {
            Err(error) => Some(LeaseError::Retention.encode(&error.message)),
            Ok(_) if working.as_ref().is_some_and(|task| task.other_relay_archives) => meter.retention_trouble(),
            Ok(_) => None,
        };
        let before = meter.retention_is(now.clone());
        match &now {
            Some(what) if now != before => tracing::warn!("{what}"),
            None if before.is_some() => tracing::info!("retention resumed"),
            _ => {}
        }
        let lock_failures = working.as_ref().map_or(0, |task| task.lock_failures.min(DOUBLINGS_MAX));
        let pause =
            if matches!(done, Ok(true)) { (BUSY_INTERVAL.min(idle) * (1 << lock_failures)).min(idle) } else { idle };
        tokio::time::sleep(pause).await;
    }
}

impl RetentionTask {
    fn is_sweep_due(&self) -> bool {
        self.options.shard == 0 && Instant::now() >= self.sweep_at
    }

    /// Returns whether rows remain to delete.
    async fn prune(&mut self) -> Result<bool, SourceError> {
        self.other_relay_archives = false;
        let thinning = self.thin_cursor().await? | self.prune_expired_rows().await?;
        self.discard_expired_dead().await?;
        if self.is_sweep_due() {
            self.sweep_at += SWEEP_INTERVAL;
            self.prune_former_shards().await?;
        }
        Ok(thinning)
    }

    /// Returns true if the next round should follow soon, because an expired partition was in use or events remain.
    async fn remove_events(&mut self, expired: Vec<String>) -> Result<bool, SourceError> {
        let mut again = false;
        self.move_progress.retain(|bin, _| expired.contains(bin));
        for bin in expired {
            again |= !self.truncate_if_expired(&bin).await?;
        }
        again |= self.options.shard == 0 && self.delete_expired_kept().await?;
        if !again {
            self.archiver = None;
        }
        Ok(again)
    }

    async fn mismatch(&self) -> Result<Option<String>, SourceError> {
        let sql = partitions::read_retention_sql(&self.options.schema);
        let row =
            with_timeout(STATEMENT_TIMEOUT, "read the retention period", self.session.query_one(&sql, &[])).await?;
        Ok(partitions::retention_mismatch(row.get(0), self.options.retention))
    }

    /// A cheap prefilter for `expired_sql`: the partitions whose newest transaction precedes a cursor row that is older
    /// than the retention period. It uses the database's time, because writers can set `created_at`.
    async fn candidates(&self) -> Result<Vec<String>, SourceError> {
        let sql = "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid \
                   JOIN pg_namespace n ON n.oid = c.relnamespace WHERE i.inhparent = $1::text::regclass AND c.relname <> 'outbox_kept' ORDER BY c.relname";
        let outbox = format!("{}.outbox", self.schema);
        let rows = with_timeout(STATEMENT_TIMEOUT, "list the partitions", self.session.query(sql, &[&outbox])).await?;
        let bins: Vec<String> = rows.iter().map(|r| r.get(0)).collect();
        if bins.is_empty() {
            return Ok(bins);
        }
        let (kept, schema, generation) = (self.retention_sql(), &self.schema, self.generation);
        let old = |bin: &String| {
            format!(
                "coalesce((SELECT c.at < clock_timestamp() - {kept} FROM (SELECT txid, bin FROM {bin} ORDER BY txid DESC, id DESC LIMIT 1) t \
                 CROSS JOIN LATERAL (SELECT at FROM {schema}.cursor WHERE stream = $1 AND shard = $2 AND shards = $3 AND generation = {generation} \
                 AND xid > CASE WHEN t.bin < 6 * {generation} THEN '0'::xid8 ELSE t.txid END ORDER BY xid LIMIT 1) c), false)"
            )
        };
        let sql = format!("SELECT ARRAY[{}]", bins.iter().map(old).collect::<Vec<_>>().join(", "));
        let (stream, shard, shards) = (&*self.options.stream, self.options.shard, self.options.shards);
        let query = async { self.session.query_one(&sql, &[&stream, &shard, &shards]).await };
        let row = with_timeout(STATEMENT_TIMEOUT, "find expired partitions", query).await?;
        let expired: Vec<bool> = row.get(0);
        Ok(bins.into_iter().zip(expired).filter_map(|(bin, expired)| expired.then_some(bin)).collect())
    }

    /// SQL condition: every shard of every stream passed the whole partition at least the interval `kept` ago.
    ///
    /// The time comes from the first cursor row, with the current number of shards, that passed the partition's newest
    /// transaction. The test uses xmin rather than xmax, because transactions above xmin may still have been running.
    ///
    /// Only cursor rows of this generation count. Older rows have another cluster's transaction ids, and trusting them
    /// could delete unread events. All events of older generations were passed or held when this generation began.
    fn expired_sql(&self, bin: &str, kept: &str) -> String {
        let (schema, generation) = (&self.schema, self.generation);
        let too_early = format!(
            "coalesce((SELECT c.at >= clock_timestamp() - {kept} FROM {schema}.cursor c \
             WHERE c.stream = l.stream AND c.shard = l.shard AND c.shards = l.shards AND c.generation = {generation} AND c.xid > t.passed \
             AND pg_snapshot_xmin(c.since) > t.passed ORDER BY c.xid LIMIT 1), true)"
        );
        format!(
            "EXISTS (SELECT FROM (SELECT CASE WHEN bin < 6 * {generation} THEN '0'::xid8 ELSE txid END AS passed FROM {bin} ORDER BY txid DESC, id DESC LIMIT 1) t WHERE EXISTS (SELECT FROM {schema}.lease) \
             AND NOT EXISTS (SELECT FROM {schema}.lease l WHERE {too_early}))"
        )
    }

    /// Truncates the partition if it has expired. Returns false if it is in use or still has held events to move.
    async fn truncate_if_expired(&mut self, bin: &str) -> Result<bool, SourceError> {
        // Leave a grace period between moving held events and truncating. A dump that took its snapshot before the
        // move, and has not locked the partition yet, would otherwise miss those events.
        let kept = self.retention_sql();
        let expired = self.expired_sql(bin, &format!("({kept} + least({kept} / 8, interval '1 minute'))"));
        let sql = format!("SELECT {}, {expired}", self.expired_sql(bin, &kept));
        let row = self.query_one("inspect a partition", &sql).await?;
        if !row.get::<_, bool>(0) {
            self.move_progress.remove(bin); // a new stream may hold more of its events
            return Ok(true); // not expired, or truncated by another relay
        }
        if !self.move_held_events(bin).await? {
            return Ok(false);
        }
        if !row.get::<_, bool>(1) {
            return Ok(true); // still in the grace period
        }
        let Some(archived) = self.archive_partition(bin, &expired).await? else { return Ok(true) };
        // One statement, so that nothing else on this shared connection runs inside its transaction. It checks the
        // conditions again under the lock.
        let held = self.newly_held_sql(bin);
        let truncate = format!("IF {expired} AND {archived} AND NOT EXISTS ({held}) THEN TRUNCATE {bin}; END IF");
        if !self.with_table_lock("truncate a partition", bin, &truncate).await? {
            return Ok(false);
        }
        failpoint::pass(Failpoint::Emptying)?;
        // The truncation was skipped if an operator has just retried or replayed one of the events.
        let row = self.query_one("inspect a partition", &format!("SELECT EXISTS (SELECT FROM {bin})")).await?;
        if !row.get::<_, bool>(0) {
            tracing::info!(bin, "truncated an expired partition");
        }
        Ok(true)
    }
}
