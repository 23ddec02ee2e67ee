//! The state of each consumer, and the checks of the database.

use super::workers::SILENCE_MAX;
use super::{MIGRATE_HINT, Queue, Running, Work};
use crate::admin::{Admin, Finding, Pause};
use crate::db::sql::{Connection, Dialect, Row};
use postbox_engine::SourceError;
use std::time::Duration;

/// A handler or a transaction that has run for this long is reported.
const LONG: Duration = Duration::from_secs(60);
/// So is a transaction after which this many others have begun.
const LATER_TRANSACTIONS_MAX: u32 = 10_000;
/// A lease from `take` outlives its crashed worker, so it is a sign of life for only this long.
const TAKEN_MAX: Duration = Duration::from_secs(300);

/// One consumer's queue, receiver and workers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsumerStatus {
    pub consumer: String,
    /// The process that holds the receiver's lease.
    pub receiver: Option<String>,
    /// Why that receiver cannot read.
    pub stall: Option<String>,
    /// The messages that wait in the broker, if the receiver knows.
    pub backlog: Option<u64>,
    /// The age of the oldest event that is pending, waiting, failing or early.
    pub lag: Option<Duration>,
    pub pending: u64,
    pub waiting: u64,
    pub retry: u64,
    pub early: u64,
    pub dead: u64,
    pub received: u64,
    pub duplicates: u64,
    /// The time since a worker last applied an event, if that is less than about a day.
    pub last_applied: Option<Duration>,
    pub pause: Option<Pause>,
    /// `None` on the queue's first version.
    pub work: Option<Work>,
}

impl ConsumerStatus {
    pub fn live_workers(&self) -> Option<usize> {
        Some(self.work.as_ref()?.workers.iter().filter(|worker| worker.is_alive()).count())
    }

    /// Whether events wait while no worker shows a sign of life. For one that calls `take`, that is a recent lease or a
    /// recently applied event.
    pub fn lacks_worker(&self) -> bool {
        let Some(work) = &self.work else { return false };
        let has_taker = work.running.iter().any(|running| running.worker.is_none() && running.duration < TAKEN_MAX)
            || self.last_applied.is_some_and(|age| age < SILENCE_MAX);

        work.needs_worker && self.pause.is_none() && self.live_workers() == Some(0) && !has_taker
    }

    /// The handler that has run for longest, if that is long.
    pub fn slow_handler(&self) -> Option<&Running> {
        self.work.as_ref()?.running.first().filter(|running| running.duration >= LONG)
    }
}

impl Queue {
    /// One row for each configured consumer that the database knows.
    pub async fn consumers(&self) -> Result<Vec<ConsumerStatus>, SourceError> {
        const ACTION: &str = "read the consumers' status";
        let (schema, dialect, ours) = (&self.schema, self.dialect, self.consumers_sql(None));
        let sql = format!(
            "SELECT consumer, {0}, {1}, owner, error, backlog, received, duplicates,
               (SELECT {2} FROM {schema}.queue_applied a WHERE a.consumer = r.consumer)
             FROM {schema}.queue_receiver r WHERE {ours} ORDER BY consumer",
            dialect.now(),
            dialect.flag(&format!("expires_us > {}", dialect.now())),
            dialect.micros("max(applied_at)"),
        );
        let receivers = self.query(ACTION, sql).await?;
        let sql = format!(
            "SELECT consumer, state, count(*), {} FROM {schema}.queue_event WHERE {ours} GROUP BY consumer, state",
            dialect.micros("min(received_at)")
        );
        let (states, pauses) = (self.query(ACTION, sql).await?, self.pauses().await?);
        let status = |row: &Row| {
            let (consumer, is_held) = (row.text(0), row.flag(2));
            let age = |at: i64| Duration::from_micros((row.int(1) - at).max(0) as u64);
            let of = |state: &str| states.iter().find(|row| row.text(0) == consumer && row.text(1) == state);
            let count = |state| of(state).map_or(0, |row| row.int(2).unsigned_abs());
            let oldest = ["pending", "waiting", "retry", "early"].into_iter().filter_map(|state| of(state)?.micros(3));
            ConsumerStatus {
                receiver: row.optional_string(3).filter(|_| is_held),
                stall: row.optional_string(4).filter(|_| is_held),
                backlog: row.optional_int(5).filter(|_| is_held).map(i64::unsigned_abs),
                lag: oldest.min().map(age),
                pending: count("pending"),
                waiting: count("waiting"),
                retry: count("retry"),
                early: count("early"),
                dead: count("dead"),
                received: row.int(6).unsigned_abs(),
                duplicates: row.int(7).unsigned_abs(),
                last_applied: row.micros(8).map(age),
                pause: pauses.iter().find(|pause| pause.stream == consumer).cloned(),
                consumer: consumer.clone(),
                work: None,
            }
        };
        let mut consumers = Vec::from_iter(receivers.iter().map(status));

        if self.has_workers().await? {
            for status in &mut consumers {
                status.work = Some(Box::pin(self.work(&status.consumer)).await?);
            }
        }
        Ok(consumers)
    }

    /// Why the database could lose events that it has accepted, or could not store every event.
    pub(super) async fn unsuitable(&self, connection: &Connection) -> Result<Option<String>, SourceError> {
        let name = self.dialect.literal(&self.name);
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT format('the database has the encoding %s, which cannot hold every event; hint: use a database in UTF8', e)
                 FROM current_setting('server_encoding') e WHERE e NOT IN ('UTF8', 'SQL_ASCII')
                 UNION ALL
                 SELECT format('a crash would empty the unlogged table %1$s; hint: run ALTER TABLE %1$s SET LOGGED', c.oid::regclass)
                 FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 WHERE n.nspname = {name} AND c.relkind = 'r' AND c.relname ~ '^(queue|inbox)' AND c.relpersistence <> 'p'"
            ),
            Dialect::MySql => format!(
                "SELECT concat('the table ', table_name, ' has no transactions; hint: change its engine to InnoDB')
                 FROM information_schema.tables
                 WHERE table_schema = {name} AND table_name RLIKE '^(queue|inbox)' AND engine <> 'InnoDB'"
            ),
        };
        Ok(connection.query("check the queue's tables", sql).await?.first().map(|row| row.text(0)))
    }

    pub(super) async fn findings(&self) -> Result<Vec<Finding>, SourceError> {
        let connection = Box::pin(self.connect()).await?;
        let finding = |ok, what: String| Finding { ok, what, remedy: None };
        let mut findings = vec![finding(true, format!("the queue is installed in schema {}", self.schema))];
        findings.extend(self.unsuitable(&connection).await?.map(|problem| finding(false, problem)));
        let known = self.consumers().await?;
        for name in self.consumers.iter().filter(|name| known.iter().all(|status| status.consumer != **name)) {
            let what = format!("warning: consumer {name} is not registered yet, so its workers cannot start");
            findings.push(Finding { remedy: Some(MIGRATE_HINT.into()), ..finding(true, what) });
        }
        if !self.has_workers().await? {
            let what = "warning: this version of the queue cannot guard handlers or show workers".into();
            findings.push(Finding { remedy: Some(MIGRATE_HINT.into()), ..finding(true, what) });
        }
        if !self.has_topics().await? {
            let what = "warning: this version of the queue stores no positions, so a restore loses events".into();
            findings.push(Finding { remedy: Some(MIGRATE_HINT.into()), ..finding(true, what) });
        }
        if self.dialect == Dialect::Postgres {
            findings.extend(self.old_transaction().await?);
        }
        // Writing no rows tests the privileges, and that the server accepts writes.
        let tables = ["queue", "queue_lane", "queue_receiver", "queue_consumer"];
        let writes = tables.map(|table| format!("UPDATE {}.{table} SET consumer = consumer WHERE false", self.schema));
        self.query("write to the queue", writes.join(";")).await?;
        if self.dialect == Dialect::MySql {
            let flush = self.query("read the server's settings", "SELECT @@innodb_flush_log_at_trx_commit".into());
            if flush.await?.first().is_some_and(|row| row.int(0) != 1) {
                let what = "warning: a server crash can lose events that the broker has already forgotten".into();
                let remedy = Some("set innodb_flush_log_at_trx_commit to 1".into());
                findings.push(Finding { remedy, ..finding(true, what) });
            }
        }
        Ok(findings)
    }

    /// PostgreSQL cannot remove the rows of events that were applied after an open transaction began. The start of another
    /// role's transaction may be hidden, so the age of its id counts too. That of its snapshot does not, because every
    /// running statement inherits it from the oldest transaction.
    async fn old_transaction(&self) -> Result<Option<Finding>, SourceError> {
        let sql = format!(
            "SELECT pid, usename, greatest(age(backend_xid), age(backend_xmin)) AS later
             FROM pg_catalog.pg_stat_activity
             WHERE datname = current_database() AND usename IS NOT NULL
               AND coalesce(backend_xid, backend_xmin) IS NOT NULL
               AND (xact_start < now() - interval '{} s' OR age(backend_xid) >= {LATER_TRANSACTIONS_MAX})
             ORDER BY later DESC, age(backend_xid) DESC NULLS LAST
             LIMIT 1",
            LONG.as_secs()
        );

        let rows = self.query("look for old transactions", sql).await?;
        Ok(rows.first().map(|row| {
            let pid = row.int(0);
            let what = format!(
                "warning: the transaction of session {pid} (role {}) has stayed open during {} others, which slows the queue",
                row.text(1),
                row.int(2)
            );
            let remedy = format!("let it end; to see it, run SELECT * FROM pg_stat_activity WHERE pid = {pid}");
            Finding { ok: true, what, remedy: Some(remedy) }
        }))
    }
}
