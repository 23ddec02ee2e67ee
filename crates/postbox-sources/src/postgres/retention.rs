//! Retention: a bin of the ring is emptied, whole, once every stream has passed all of it a retention ago. What is still held
//! leaves it before (see `kept`). Nobody ever waits for it: the lock is asked for with NOWAIT, and refused tries come again.
//! It also thins the cursor's rows out and removes them with the events they tell of.

use crate::acts::Act;
use crate::postgres::PostgresOptions;
use crate::postgres::acts;
use crate::postgres::archive::Archivist;
use crate::postgres::connect::Session;
use crate::postgres::error::{STATEMENT_TIMEOUT, sqlstate, within};
use crate::postgres::migrate::literal;
use crate::postgres::sql::quoted;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, SourceMeter};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

/// Between looks while there is something to do: a ripe bin in use, rows of the cursor to thin out.
pub(super) const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// While a table stays in use, as by a dump, the pause doubles so often: each refused try is an error in the server's log.
const DOUBLINGS_MAX: u32 = 5;
/// Between looks otherwise: an idle relay sends few statements.
const LOOK_IDLE: Duration = Duration::from_secs(20);
/// Between looks for what former shards left.
const SWEEP_EVERY: Duration = Duration::from_secs(3600);
/// Rows of the cursor looked at by one statement.
pub(super) const ROWS_MAX: i64 = 20_000;

/// A hundred years: the server's times have an end.
const SECONDS_MAX: u64 = 100 * 365 * 86_400;

/// A retention as the schema has it: whole seconds, since a bin's period is counted in them.
pub(crate) fn seconds(retention: Duration) -> i64 {
    let seconds = retention.as_secs() + u64::from(retention.subsec_nanos() > 0);
    i64::try_from(seconds.clamp(1, SECONDS_MAX)).expect("a hundred years are few seconds")
}

/// Reads the retention that the schema was migrated with.
pub(crate) fn installed(schema: &str) -> String {
    format!("SELECT {}.retention_seconds()", quoted(schema))
}

/// Has the schema keep events for so long, in its present generation of bins. Takes no lock on any table. Rows stay in the
/// bins where they are; those of the new length fill and empty as before, since `Keeper::ripe` asks nothing of a bin's
/// number or of the clock.
pub(crate) fn install(schema: &str, retention: Duration) -> String {
    let (name, seconds) = (quoted(schema), seconds(retention));
    let period = (seconds + 3) / 4; // rounded up: of six periods, four must hold the retention
    format!(
        "CREATE OR REPLACE FUNCTION {name}.retention_seconds() RETURNS bigint LANGUAGE sql STABLE PARALLEL SAFE\nRETURN {seconds};\n\
         DO $postbox$ BEGIN\n\
         EXECUTE format($body$CREATE OR REPLACE FUNCTION %s.bin() RETURNS smallint LANGUAGE sql STABLE PARALLEL SAFE\n\
         RETURN (%s * 6 + date_part('epoch', now())::bigint / {period} %% 6)::smallint$body$, $name${name}$name$,\n  \
         (SELECT count(*) / 6 - 1 FROM pg_inherits WHERE inhparent = $name${name}.outbox$name$::regclass));\n\
         END $postbox$;\n"
    )
}

/// What is wrong where the schema was migrated with another retention than the configured one.
pub(crate) fn mismatch(installed: i64, configured: Duration) -> Option<String> {
    let configured = seconds(configured);
    let kept = match installed.cmp(&configured) {
        Ordering::Equal => return None,
        Ordering::Less => {
            "events stay for the configured time or longer: while writing never pauses, no bin may ever be emptied"
        }
        Ordering::Greater => "events stay as long as the schema says",
    };
    Some(format!(
        "retention: source.retention asks for {configured} s, the schema was migrated with {installed} s; until they agree {kept}"
    ))
}

pub(super) struct Keeper {
    pub(super) options: Arc<PostgresOptions>,
    session: Arc<Session>,
    /// Quoted.
    pub(super) schema: String,
    generation: i16,
    /// The cursor is thinned out up to here.
    thinned: i64,
    /// Held rows were looked at up to this event, whether theirs is gone.
    swept: i64,
    /// Kept events were looked at up to this one, whether somebody still holds them.
    pub(super) kept_at: i64,
    /// Bins that held events are being moved out of, each up to this one.
    pub(super) keeping: BTreeMap<String, i64>,
    /// Kept events that nobody holds any more and that are archived, while their table is in use.
    pub(super) free: Option<String>,
    /// When to look for rows of shards that are no more.
    sweep_at: Instant,
    /// While there is something to archive, and no other relay does it.
    pub(super) archivist: Option<Archivist>,
    /// So many locks in a row were not had.
    busy: u32,
    /// Another relay archives: what kept this one from it may still do.
    pub(super) elsewhere: bool,
}

/// Runs as long as the tenure. An error is told and costs nothing: retention is tried again.
/// `meter` is told what keeps it from its work; `connected` gives a connection, and another one when that is lost.
pub(crate) async fn keep(
    options: Arc<PostgresOptions>,
    generation: i16,
    meter: Arc<SourceMeter>,
    connected: impl AsyncFn() -> Result<Arc<Session>, SourceError>,
) {
    let idle = (options.retention / 8).clamp(LOOK_AGAIN / 10, LOOK_IDLE); // a bin is due each quarter
    let (mut working, mut failed) = (None, false);
    loop {
        let round = async {
            let keeper = match &mut working {
                Some(keeper) => keeper,
                none => {
                    let keeper = Keeper::new(options.clone(), connected().await?, generation);
                    if let Some(what) = keeper.mismatch().await? {
                        tracing::warn!("{what}; mend: postbox migrate");
                    }
                    none.insert(keeper)
                }
            };
            if failed || keeper.session.is_closed() {
                keeper.session = connected().await?;
                keeper.keeping.clear(); // events may have been held anew
            }
            keeper.round().await
        };
        let done = round.await;
        if let (Err(_), Some(keeper)) = (&done, &mut working) {
            keeper.archivist = None; // another relay may have the archive's disk
        }
        failed = done.is_err(); // the connection may hang: then it is forgotten
        let now = match &done {
            Err(error) => Some(format!("retention: {}", error.message)),
            Ok(_) if working.as_ref().is_some_and(|keeper| keeper.elsewhere) => meter.retention_trouble(),
            Ok(_) => None,
        };
        let before = meter.retention_is(now.clone());
        match &now {
            Some(what) if now != before => tracing::warn!("{what}"),
            None if before.is_some() => tracing::info!("retention goes on"),
            _ => {}
        }
        let busy = working.as_ref().map_or(0, |keeper| keeper.busy.min(DOUBLINGS_MAX));
        let pause = if matches!(done, Ok(true)) { (LOOK_AGAIN.min(idle) * (1 << busy)).min(idle) } else { idle };
        tokio::time::sleep(pause).await;
    }
}

impl Keeper {
    fn new(options: Arc<PostgresOptions>, session: Arc<Session>, generation: i16) -> Keeper {
        let (schema, sweep_at) = (quoted(&options.schema), Instant::now());
        let (thinned, swept, kept_at, keeping, free, archivist) = (0, -1, 0, BTreeMap::new(), None, None);
        let (busy, elsewhere) = (0, false);
        Keeper {
            options,
            session,
            schema,
            generation,
            thinned,
            swept,
            kept_at,
            keeping,
            free,
            sweep_at,
            archivist,
            busy,
            elsewhere,
        }
    }

    /// True: look again soon, since a ripe bin was in use, or rows are left that are to go.
    async fn round(&mut self) -> Result<bool, SourceError> {
        self.elsewhere = false;
        let thinning = self.thin().await? | self.forget().await?;
        self.forsake().await?;
        if self.options.shard == 0 && Instant::now() >= self.sweep_at {
            self.sweep_at += SWEEP_EVERY;
            self.sweep().await?;
        }
        // Last, since a full archive holds it up.
        let (mut again, ripe) = (false, self.candidates().await?);
        self.keeping.retain(|bin, _| ripe.contains(bin));
        for bin in ripe {
            again |= !self.empty(&bin).await?;
        }
        again |= self.options.shard == 0 && self.let_go().await?;
        if !again {
            self.archivist = None;
        }
        Ok(again || thinning)
    }

    async fn mismatch(&self) -> Result<Option<String>, SourceError> {
        let sql = installed(&self.options.schema);
        let row = within(STATEMENT_TIMEOUT, "read the retention", self.session.query_one(&sql, &[])).await?;
        Ok(mismatch(row.get(0), self.options.retention))
    }

    /// For how long events stay: of what is configured and what the schema was migrated with, the longer. So a relay that
    /// was started before or after a change never empties a bin too early for it.
    pub(super) fn kept(&self) -> String {
        format!(
            "make_interval(secs => greatest({}, {}.retention_seconds()))",
            seconds(self.options.retention),
            self.schema
        )
    }

    /// Bins whose newest transaction is followed by a row of the cursor that is older than the retention: a time of the
    /// database's, whatever a writer says in `created_at`. Only a hint that a closer look is worth its cost.
    async fn candidates(&self) -> Result<Vec<String>, SourceError> {
        let sql = "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid \
                   JOIN pg_namespace n ON n.oid = c.relnamespace WHERE i.inhparent = $1::text::regclass AND c.relname <> 'outbox_kept' ORDER BY c.relname";
        let outbox = format!("{}.outbox", self.schema);
        let rows = within(STATEMENT_TIMEOUT, "list the bins", self.session.query(sql, &[&outbox])).await?;
        let bins: Vec<String> = rows.iter().map(|r| r.get(0)).collect();
        if bins.is_empty() {
            return Ok(bins);
        }
        let (kept, schema, generation) = (self.kept(), &self.schema, self.generation);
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
        let row = within(STATEMENT_TIMEOUT, "look at the bins", asked).await?;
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
        let kept = self.kept();
        let ripe = self.ripe(bin, &format!("({kept} + least({kept} / 8, interval '1 minute'))"));
        let sql = format!("SELECT {}, {ripe}", self.ripe(bin, &kept));
        let row = self.ask("look at a bin", &sql).await?;
        if !row.get::<_, bool>(0) {
            self.keeping.remove(bin); // a new stream may hold some of it anew
            return Ok(true); // not ripe, or emptied by another relay
        }
        if !self.keep_held(bin).await? {
            return Ok(false);
        }
        if !row.get::<_, bool>(1) {
            return Ok(true); // the next look is soon enough
        }
        let Some(archived) = self.archived(bin, &ripe).await? else { return Ok(true) };
        // One statement, so that nothing else on this connection runs inside its transaction. Looked at again under the lock.
        let held = self.held_since(bin);
        let emptying = format!("IF {ripe} AND {archived} AND NOT EXISTS ({held}) THEN TRUNCATE {bin}; END IF");
        if !self.locked("empty a bin", bin, &emptying).await? {
            return Ok(false);
        }
        failpoint::pass(Failpoint::Emptying)?;
        // Under the lock it may have been seen that an operator wants one of its events again.
        let row = self.ask("look at a bin", &format!("SELECT EXISTS (SELECT FROM {bin})")).await?;
        if !row.get::<_, bool>(0) {
            tracing::info!(bin, "emptied a bin: a retention ago every stream had passed all of it");
        }
        Ok(true)
    }

    /// Does something with a table that nobody else uses. False: somebody does.
    pub(super) async fn locked(&mut self, doing: &str, table: &str, what: &str) -> Result<bool, SourceError> {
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
        match within(STATEMENT_TIMEOUT, doing, self.session.query(sql, &[])).await {
            Err(error) if busy(&error) => Ok(None),
            done => done.map(Some),
        }
    }

    /// One row.
    pub(super) async fn ask(&self, doing: &str, sql: &str) -> Result<Row, SourceError> {
        within(STATEMENT_TIMEOUT, doing, self.session.query_one(sql, &[])).await
    }

    /// Gives dead events up that nobody decided on in their time: for the stream, by the hand of its first shard.
    async fn forsake(&self) -> Result<(), SourceError> {
        let o = &self.options;
        let Some(after) = o.dead_retention.filter(|_| o.shard == 0) else { return Ok(()) };
        let sql = format!(
            "SELECT EXISTS (SELECT FROM {}.held WHERE stream = $1 AND state = 'dead' AND changed_at <= clock_timestamp() - make_interval(secs => $2))",
            self.schema
        );
        let (stream, seconds) = (&*o.stream, after.as_secs_f64());
        let asked = async { self.session.query_one(&sql, &[&stream, &seconds]).await };
        if within(STATEMENT_TIMEOUT, "look for old dead events", asked).await?.get(0) {
            let act = Act::forsake(&o.stream, &o.relay, after);
            let done = Box::pin(acts::act(&o.url, &o.schema, &act, &mut |_| ())).await?;
            act.tell(done);
        }
        Ok(())
    }

    /// After five minutes one row a second is enough to say when an event was published. True: there is more to do.
    async fn thin(&mut self) -> Result<bool, SourceError> {
        let sql = format!(
            "WITH old AS (SELECT seq, date_trunc('second', at) AS second, lead(date_trunc('second', at)) OVER (ORDER BY seq) AS following \
             FROM (SELECT seq, at FROM {0}.cursor WHERE stream = $1 AND shard = $2 AND seq >= $3 ORDER BY seq LIMIT {ROWS_MAX}) c \
             WHERE at < now() - interval '5 minutes'), \
             gone AS (DELETE FROM {0}.cursor WHERE seq = ANY (ARRAY(SELECT seq FROM old WHERE second = following)) AND epoch >= 0) \
             SELECT coalesce(max(seq), $3), count(*) FROM old",
            self.schema
        );
        let row = within(
            STATEMENT_TIMEOUT,
            "thin the cursor out",
            self.session.query_one(&sql, &[&&*self.options.stream, &self.options.shard, &self.thinned]),
        )
        .await?;
        self.thinned = row.get(0);
        Ok(row.get::<_, i64>(1) == ROWS_MAX)
    }

    /// Removes the cursor rows of shards that the stream was divided into once, when their time is over and no event is left that
    /// they tell of.
    async fn sweep(&self) -> Result<(), SourceError> {
        let sql = format!(
            "DELETE FROM {0}.cursor WHERE stream = $1 AND shard >= $2 AND at < now() - 2 * {1} AND {2}",
            self.schema,
            self.kept(),
            self.idle_row()
        );
        let (stream, shards) = (&*self.options.stream, self.options.shards);
        let swept = async { self.session.execute(&sql, &[&stream, &shards]).await };
        within(STATEMENT_TIMEOUT, "remove what former shards left", swept).await.map(drop)
    }

    /// A row of the cursor passed none of the events that are left. Each row tells something of those of older generations.
    fn idle_row(&self) -> String {
        let (schema, generation) = (&self.schema, self.generation);
        format!(
            "NOT EXISTS (SELECT FROM {schema}.outbox WHERE bin >= 0 AND bin < 6 * {generation}) \
             AND (generation < {generation} OR coalesce(xid <= (SELECT txid FROM {schema}.outbox WHERE bin >= 6 * {generation} ORDER BY txid, id LIMIT 1), true))"
        )
    }

    /// Removes cursor rows that passed none of the events that are left, and held rows that are done or given up and whose event is gone:
    /// until then they tell when it was published. The newest hundred of the cursor stay: they say where reading goes on, and
    /// from which id. A million delayed events may be held: each look is at the next few of all, for the stream by the hand of its first shard. True: there are more, and some were to go.
    async fn forget(&mut self) -> Result<bool, SourceError> {
        let sql = format!(
            "WITH next AS MATERIALIZED (SELECT id, state, changed_at FROM {0}.held WHERE stream = $1 AND $2::smallint = 0 AND id > $3 ORDER BY id LIMIT {ROWS_MAX}), \
             gone AS (DELETE FROM {0}.held h USING next WHERE h.stream = $1 AND h.id = next.id AND next.state IN ('done', 'discarded') \
             AND next.changed_at < now() - {1} AND NOT EXISTS (SELECT FROM {0}.outbox o WHERE o.id = next.id) RETURNING 1), \
             passed AS (DELETE FROM {0}.cursor WHERE seq = ANY (ARRAY(SELECT c.seq FROM (SELECT seq, at, xid, generation FROM {0}.cursor WHERE stream = $1 AND shard = $2 \
             AND seq < (SELECT seq FROM {0}.cursor WHERE stream = $1 AND shard = $2 ORDER BY seq DESC OFFSET 100 LIMIT 1) ORDER BY seq LIMIT {ROWS_MAX}) c \
             WHERE c.at < now() - 2 * {1} AND {2}))) \
             SELECT CASE count(*) WHEN {ROWS_MAX} THEN max(id) ELSE -1 END, EXISTS (SELECT FROM gone) FROM next",
            self.schema,
            self.kept(),
            self.idle_row()
        );
        let row = within(
            STATEMENT_TIMEOUT,
            "remove what retention is over for",
            self.session.query_one(&sql, &[&&*self.options.stream, &self.options.shard, &self.swept]),
        )
        .await?;
        self.swept = row.get(0);
        Ok(self.swept >= 0 && row.get(1))
    }
}
