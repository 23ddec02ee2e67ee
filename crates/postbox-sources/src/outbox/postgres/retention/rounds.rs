//! The retention task's loop. A partition expires one retention period after every stream has passed all its events.
//! The task then moves out the held events (see `held_events`) and truncates the partition. It requests the lock with
//! `NOWAIT` and retries later, so other sessions never queue behind the request. Each round also runs `prune`.
//!
//! In Rust, `bin` is a partition's quoted table name. In SQL, it is the column by which the outbox is partitioned. A
//! generation is a set of six partitions whose transaction ids come from one cluster (see `schema::layout`), so
//! `bin < 6 * generation` means an event from before a rebase. Such an event counts as transaction 0, which every
//! cursor row of this generation has passed. A cursor row's `xid` is the transaction that wrote the row.

use super::removals;
use super::task::{BUSY_INTERVAL, RetentionTask};
use crate::outbox::postgres::options::PostgresOptions;
use postbox_db::internal::postgres::partitions;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::internal::{is_retention_deferred, note_retention_done};
use postbox_engine::{SourceError, SourceMeter};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::{Role, Session};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_postgres::types::ToSql;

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
///
/// `connect` returns one of the process's shared connections. `Role::State` also serves heartbeats and held events, and
/// `Role::Retention` is for slow work.
pub(crate) async fn run(
    options: Arc<PostgresOptions>,
    generation: i16,
    meter: Arc<SourceMeter>,
    connect: impl AsyncFn(Role) -> Result<Arc<Session>, SourceError>,
) {
    let idle = (options.retention / 8).clamp(BUSY_INTERVAL / 10, IDLE_INTERVAL); // a partition expires every quarter
    let mut task = None;
    let mut last_round_failed = false;

    if is_retention_deferred(&meter) {
        tokio::time::sleep(idle).await;
    }

    loop {
        let round = async {
            let task = match &mut task {
                Some(task) => task,
                none => none.insert(start(options.clone(), connect(Role::State).await?, generation).await?),
            };
            task.round(last_round_failed, &connect).await
        };
        let outcome = round.await;

        last_round_failed = outcome.is_err();
        if last_round_failed && let Some(task) = &mut task {
            task.archiver = None; // another relay may be able to write the archive
        }

        let other_relay_archives = task.as_ref().is_some_and(|task| task.other_relay_archives);
        report(&meter, outcome.as_ref().err(), other_relay_archives);

        let has_more_work = matches!(outcome, Ok(true));
        if !has_more_work {
            note_retention_done(&meter);
        }

        let doublings = task.as_ref().map_or(0, |task| task.lock_failures.min(DOUBLINGS_MAX));
        let backoff = BUSY_INTERVAL.min(idle) * (1 << doublings);
        tokio::time::sleep(if has_more_work { backoff.min(idle) } else { idle }).await;
    }
}

/// Creates the task's state. Warns if the configured retention period differs from the migrated one.
async fn start(
    options: Arc<PostgresOptions>,
    session: Arc<Session>,
    generation: i16,
) -> Result<RetentionTask, SourceError> {
    let task = RetentionTask::new(options, session, generation);

    let read_retention = partitions::read_retention_sql(&task.options.schema);
    let row = task.query_one("read the retention period", &read_retention).await?;
    if let Some(what) = partitions::retention_mismatch(row.get(0), task.options.retention) {
        tracing::warn!("{what}; hint: run `postbox migrate`");
    }
    Ok(task)
}

/// Stores a round's error in the meter, and logs when the error changes or ends.
fn report(meter: &SourceMeter, error: Option<&SourceError>, other_relay_archives: bool) {
    // While another relay has the archive lock, a round without an error proves nothing, so the earlier error stays.
    let now = match error {
        Some(error) => Some(error.message.clone()),
        None if other_relay_archives => meter.retention_trouble(),
        None => None,
    };

    let before = meter.retention_is(now.clone());
    match &now {
        Some(what) if now != before => tracing::warn!("retention: {what}"),
        None if before.is_some() => tracing::info!("retention resumed"),
        _ => {}
    }
}

impl RetentionTask {
    /// Prunes the state tables and removes expired events. Returns whether work remains.
    ///
    /// A round shares the state connection only if the last one was quick and complete, and nothing large is due.
    async fn round(
        &mut self,
        last_round_failed: bool,
        connect: &impl AsyncFn(Role) -> Result<Arc<Session>, SourceError>,
    ) -> Result<bool, SourceError> {
        // After a failure the connection may hang, so this round requests one again.
        if last_round_failed || self.session.is_closed() || self.is_sweep_due() {
            self.session = connect(Role::Retention).await?;
            self.move_progress.clear(); // more events may have become held
        }

        let started = Instant::now();
        let is_pruning = self.prune().await?;
        let expired = self.candidates().await?;
        let has_expired = !expired.is_empty();
        if has_expired && self.session.role != Role::Retention {
            self.session = connect(Role::Retention).await?;
        }

        // This step comes last, because it fails while the archive's disk is full.
        let continues = self.remove_events(expired).await? || is_pruning;

        let is_heavy = continues || has_expired || started.elapsed() > SLOW_ROUND;
        let role = if is_heavy { Role::Retention } else { Role::State };
        if role != self.session.role {
            self.session = connect(role).await?;
        }
        Ok(continues)
    }

    /// Whether to delete the cursor rows of removed shards now. Shard 0 does this for the whole stream.
    fn is_sweep_due(&self) -> bool {
        self.options.shard == 0 && Instant::now() >= self.sweep_at
    }

    /// Returns whether rows remain to delete.
    async fn prune(&mut self) -> Result<bool, SourceError> {
        self.other_relay_archives = false;

        let has_more_cursor_rows = self.thin_cursor().await?;
        let has_more_held_rows = self.prune_expired_rows().await?;
        self.discard_expired_dead().await?;

        if self.is_sweep_due() {
            self.sweep_at += SWEEP_INTERVAL;
            self.prune_former_shards().await?;
        }
        Ok(has_more_cursor_rows || has_more_held_rows)
    }

    /// Returns true if the next round should follow soon, because an expired partition was in use or events remain.
    async fn remove_events(&mut self, expired: Vec<String>) -> Result<bool, SourceError> {
        self.move_progress.retain(|bin, _| expired.contains(bin));

        let mut again = false;
        for bin in expired {
            again |= !self.truncate_if_expired(&bin).await?;
        }
        if self.options.shard == 0 {
            again |= self.delete_expired_kept().await?;
        }

        // Dropping the archiver closes its connection, which releases the archive lock.
        if !again {
            self.archiver = None;
        }
        Ok(again)
    }

    /// A cheap prefilter for `expired_sql`: the partitions whose newest transaction precedes a cursor row that is older
    /// than the retention period. It uses the database's time, because writers can set `created_at`.
    async fn candidates(&self) -> Result<Vec<String>, SourceError> {
        let bins = self.partition_names().await?;
        if bins.is_empty() {
            return Ok(bins);
        }

        let conditions = bins.iter().map(|bin| self.is_candidate_sql(bin)).collect::<Vec<_>>().join(", ");
        let test_partitions = format!("SELECT ARRAY[{conditions}]");
        let stream = &*self.options.stream;
        let parameters: [&(dyn ToSql + Sync); 3] = [&stream, &self.options.shard, &self.options.shards];

        let query = self.session.query_one(&test_partitions, &parameters);
        let row = with_timeout(STATEMENT_TIMEOUT, "find expired partitions", query).await?;
        let expired: Vec<bool> = row.get(0);

        Ok(bins.into_iter().zip(expired).filter_map(|(bin, expired)| expired.then_some(bin)).collect())
    }

    /// The quoted names of all partitions except `outbox_kept`.
    async fn partition_names(&self) -> Result<Vec<String>, SourceError> {
        let list_partitions = "SELECT format('%I.%I', n.nspname, c.relname)
            FROM pg_inherits i
            JOIN pg_class c ON c.oid = i.inhrelid
            JOIN pg_namespace n ON n.oid = c.relnamespace
            WHERE i.inhparent = $1::text::regclass AND c.relname <> 'outbox_kept'
            ORDER BY c.relname";
        let schema = &self.schema;
        let outbox = format!("{schema}.outbox");

        let action = "list the partitions";
        let rows = with_timeout(STATEMENT_TIMEOUT, action, self.session.query(list_partitions, &[&outbox])).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// SQL condition for [`Self::candidates`]. Its parameters are the stream, the shard and the number of shards.
    fn is_candidate_sql(&self, bin: &str) -> String {
        let RetentionTask { schema, generation, .. } = self;
        let retention = self.retention_sql();

        format!(
            "coalesce((
               SELECT c.at < clock_timestamp() - {retention}
               FROM (SELECT txid, bin FROM {bin} ORDER BY txid DESC, id DESC LIMIT 1) t
               CROSS JOIN LATERAL (
                 SELECT at
                 FROM {schema}.cursor
                 WHERE stream = $1 AND shard = $2 AND shards = $3 AND generation = {generation}
                   AND xid > CASE WHEN t.bin < 6 * {generation} THEN '0'::xid8 ELSE t.txid END
                 ORDER BY xid
                 LIMIT 1
               ) c
             ), false)"
        )
    }

    /// SQL condition: every shard of every stream passed the whole partition at least the interval `age` ago.
    ///
    /// The time comes from the first cursor row, with the current number of shards, that passed the partition's newest
    /// transaction. The test uses xmin rather than xmax, because transactions above xmin may still have been running.
    ///
    /// Only cursor rows of this generation count. Older rows have another cluster's transaction ids, and trusting them
    /// could delete unread events. All events of older generations were passed or held when this generation began.
    fn expired_sql(&self, bin: &str, age: &str) -> String {
        let RetentionTask { schema, generation, .. } = self;

        // The shard of the lease row `l` has not passed the transaction `t.passed`, or has passed it too recently.
        let too_early = format!(
            "coalesce((SELECT c.at >= clock_timestamp() - {age} \
             FROM {schema}.cursor c \
             WHERE c.stream = l.stream AND c.shard = l.shard AND c.shards = l.shards \
               AND c.generation = {generation} \
               AND c.xid > t.passed \
               AND pg_snapshot_xmin(c.since) > t.passed \
             ORDER BY c.xid \
             LIMIT 1), true)"
        );

        format!(
            "EXISTS (\
               SELECT FROM (\
                 SELECT CASE WHEN bin < 6 * {generation} THEN '0'::xid8 ELSE txid END AS passed \
                 FROM {bin} \
                 ORDER BY txid DESC, id DESC \
                 LIMIT 1\
               ) t \
               WHERE EXISTS (SELECT FROM {schema}.lease) \
                 AND NOT EXISTS (SELECT FROM {schema}.lease l WHERE {too_early})\
             )"
        )
    }

    /// Truncates the partition if it has expired. Returns false if it is in use or still has held events to move. True
    /// means only that no early retry is needed: the partition may still have its events.
    async fn truncate_if_expired(&mut self, bin: &str) -> Result<bool, SourceError> {
        // Leave a grace period between moving held events and truncating. A dump that took its snapshot before the
        // move, and has not locked the partition yet, would otherwise miss those events.
        let retention = self.retention_sql();
        let expired = self.expired_sql(bin, &retention);
        let past_grace = self.expired_sql(bin, &format!("({retention} + least({retention} / 8, interval '1 minute'))"));

        let row = self.query_one("inspect a partition", &format!("SELECT {expired}, {past_grace}")).await?;
        let is_expired: bool = row.get(0);
        let is_past_grace: bool = row.get(1);

        if !is_expired {
            self.move_progress.remove(bin); // a new stream may hold more of its events
            return Ok(true); // not expired, or truncated by another relay
        }
        if !self.move_held_events(bin).await? {
            return Ok(false);
        }
        if !is_past_grace {
            return Ok(true);
        }
        // `archived` is a SQL condition that the archived copy is still complete. `None` postpones the truncation.
        let Some((archived, files)) = self.archive_partition(bin, &past_grace).await? else { return Ok(true) };

        // The events were passed a retention period ago. Their newest time would need a scan under the lock.
        let removed = format!(
            "SELECT (SELECT id FROM {bin} ORDER BY id LIMIT 1) AS first_id, \
               (SELECT id FROM {bin} ORDER BY id DESC LIMIT 1) AS last_id, \
               clock_timestamp() - {retention} AS until"
        );
        let record = removals::record_sql(&self.schema, &removed, files.as_deref());

        // One statement, so that nothing else on this shared connection runs inside its transaction. It checks the
        // conditions again under the lock.
        let held = self.newly_held_sql(bin);
        let truncate = format!(
            "LOCK TABLE {bin} IN ACCESS EXCLUSIVE MODE NOWAIT; \
             IF {past_grace} AND {archived} AND NOT EXISTS ({held}) THEN {record}; TRUNCATE {bin}; END IF"
        );
        if !self.try_locked("truncate a partition", &truncate).await? {
            return Ok(false);
        }
        // Tests can inject a fault here.
        failpoint::pass(Failpoint::Emptying)?;

        // The truncation was skipped if an operator has just retried or replayed one of the events.
        let row = self.query_one("inspect a partition", &format!("SELECT EXISTS (SELECT FROM {bin})")).await?;
        let has_events: bool = row.get(0);
        if !has_events {
            tracing::info!(bin, "truncated an expired partition");
        }
        Ok(true)
    }
}
