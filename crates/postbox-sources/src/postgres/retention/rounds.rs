//! Retention: a bin of the ring is emptied, whole, once every stream has passed all of it a retention ago. What is still held
//! leaves it before (see `held_events`). Nobody ever waits for it: the lock is asked for with NOWAIT, and refused tries come again.
//! `prune` thins the cursor's rows out and removes them with the events they tell of.

use super::task::{BUSY_INTERVAL, RetentionTask};
use crate::crashes::LeaseError;
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, with_timeout};
use crate::postgres::connection::session::Session;
use crate::postgres::options::PostgresOptions;
use crate::postgres::schema::partitions;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, SourceMeter};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// While a table stays in use, as by a dump, the pause doubles so often: each refused try is an error in the server's log.
const DOUBLINGS_MAX: u32 = 5;
/// Between looks otherwise: an idle relay sends few statements.
const LOOK_IDLE: Duration = Duration::from_secs(20);
/// Between looks for what former shards left.
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

/// Runs as long as the tenure. An error is told and costs nothing: retention is tried again.
/// `meter` is told what keeps it from its work; `connected` gives a connection, and another one when that is lost.
pub(crate) async fn run(
    options: Arc<PostgresOptions>,
    generation: i16,
    meter: Arc<SourceMeter>,
    connected: impl AsyncFn() -> Result<Arc<Session>, SourceError>,
) {
    let idle = (options.retention / 8).clamp(BUSY_INTERVAL / 10, LOOK_IDLE); // a bin is due each quarter
    let (mut working, mut failed) = (None, false);
    loop {
        let round = async {
            let task = match &mut working {
                Some(task) => task,
                none => {
                    let task = RetentionTask::new(options.clone(), connected().await?, generation);
                    if let Some(what) = task.mismatch().await? {
                        tracing::warn!("{what}; mend: postbox migrate");
                    }
                    none.insert(task)
                }
            };
            if failed || task.session.is_closed() {
                task.session = connected().await?;
                task.move_progress.clear(); // events may have been held anew
            }
            task.round().await
        };
        let done = round.await;
        if let (Err(_), Some(task)) = (&done, &mut working) {
            task.archiver = None; // another relay may have the archive's disk
        }
        failed = done.is_err(); // the connection may hang: then it is forgotten
        let now = match &done {
            Err(error) => Some(LeaseError::Retention.encode(&error.message)),
            Ok(_) if working.as_ref().is_some_and(|task| task.other_relay_archives) => meter.retention_trouble(),
            Ok(_) => None,
        };
        let before = meter.retention_is(now.clone());
        match &now {
            Some(what) if now != before => tracing::warn!("{what}"),
            None if before.is_some() => tracing::info!("retention goes on"),
            _ => {}
        }
        let busy = working.as_ref().map_or(0, |task| task.busy.min(DOUBLINGS_MAX));
        let pause = if matches!(done, Ok(true)) { (BUSY_INTERVAL.min(idle) * (1 << busy)).min(idle) } else { idle };
        tokio::time::sleep(pause).await;
    }
}

impl RetentionTask {
    /// True: look again soon, since a ripe bin was in use, or rows are left that are to go.
    async fn round(&mut self) -> Result<bool, SourceError> {
        self.other_relay_archives = false;
        let thinning = self.thin_cursor().await? | self.prune_expired_rows().await?;
        self.discard_expired_dead().await?;
        if self.options.shard == 0 && Instant::now() >= self.sweep_at {
            self.sweep_at += SWEEP_EVERY;
            self.prune_former_shards().await?;
        }
        // Last, since a full archive holds it up.
        let (mut again, ripe) = (false, self.candidates().await?);
        self.move_progress.retain(|bin, _| ripe.contains(bin));
        for bin in ripe {
            again |= !self.empty(&bin).await?;
        }
        again |= self.options.shard == 0 && self.delete_expired_kept().await?;
        if !again {
            self.archiver = None;
        }
        Ok(again || thinning)
    }

    async fn mismatch(&self) -> Result<Option<String>, SourceError> {
        let sql = partitions::read_retention_sql(&self.options.schema);
        let row = with_timeout(STATEMENT_TIMEOUT, "read the retention", self.session.query_one(&sql, &[])).await?;
        Ok(partitions::retention_mismatch(row.get(0), self.options.retention))
    }

    /// Bins whose newest transaction is followed by a row of the cursor that is older than the retention: a time of the
    /// database's, whatever a writer says in `created_at`. Only a hint that a closer look is worth its cost.
    async fn candidates(&self) -> Result<Vec<String>, SourceError> {
        let sql = "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid \
                   JOIN pg_namespace n ON n.oid = c.relnamespace WHERE i.inhparent = $1::text::regclass AND c.relname <> 'outbox_kept' ORDER BY c.relname";
        let outbox = format!("{}.outbox", self.schema);
        let rows = with_timeout(STATEMENT_TIMEOUT, "list the bins", self.session.query(sql, &[&outbox])).await?;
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
        let asked = async { self.session.query_one(&sql, &[&stream, &shard, &shards]).await };
        let row = with_timeout(STATEMENT_TIMEOUT, "look at the bins", asked).await?;
        let ripe: Vec<bool> = row.get(0);
        Ok(bins.into_iter().zip(ripe).filter_map(|(bin, ripe)| ripe.then_some(bin)).collect())
    }

    /// Whether all of a bin was passed by every stream and shard a retention ago. The first
    /// cursor row that passed its newest transaction tells when, of those since the stream was divided as it is: xmin, not xmax, since transactions above xmin may have
    /// been running then. Of this generation only: older rows count in another cluster's ids, and what nobody has read would go.
    /// All events of an older one had been passed, or are held, when this one began.
    fn ripe(&self, bin: &str, kept: &str) -> String {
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

    /// False: the bin is ripe, but in use.
    async fn empty(&mut self, bin: &str) -> Result<bool, SourceError> {
        // A dump that is older than the move of an event, and has not locked the bin yet, would have that event nowhere.
        let kept = self.retention_sql();
        let ripe = self.ripe(bin, &format!("({kept} + least({kept} / 8, interval '1 minute'))"));
        let sql = format!("SELECT {}, {ripe}", self.ripe(bin, &kept));
        let row = self.query_one("look at a bin", &sql).await?;
        if !row.get::<_, bool>(0) {
            self.move_progress.remove(bin); // a new stream may hold some of it anew
            return Ok(true); // not ripe, or emptied by another relay
        }
        if !self.move_held_events(bin).await? {
            return Ok(false);
        }
        if !row.get::<_, bool>(1) {
            return Ok(true); // the next look is soon enough
        }
        let Some(archived) = self.archive_partition(bin, &ripe).await? else { return Ok(true) };
        // One statement, so that nothing else on this connection runs inside its transaction. Looked at again under the lock.
        let held = self.held_since(bin);
        let emptying = format!("IF {ripe} AND {archived} AND NOT EXISTS ({held}) THEN TRUNCATE {bin}; END IF");
        if !self.with_table_lock("empty a bin", bin, &emptying).await? {
            return Ok(false);
        }
        failpoint::pass(Failpoint::Emptying)?;
        // Under the lock it may have been seen that an operator wants one of its events again.
        let row = self.query_one("look at a bin", &format!("SELECT EXISTS (SELECT FROM {bin})")).await?;
        if !row.get::<_, bool>(0) {
            tracing::info!(bin, "emptied a bin: a retention ago every stream had passed all of it");
        }
        Ok(true)
    }
}
