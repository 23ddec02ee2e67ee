//! Discards expired dead events, and deletes cursor rows and held rows that are no longer needed.

use super::task::{ROWS_MAX, RetentionTask};
use crate::admin::Filter;
use crate::admin::acts::Act;
use crate::outbox::postgres::admin::operations;
use crate::outbox::postgres::admin::pool::Pool;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};

impl RetentionTask {
    /// Discards events that have been dead for longer than `dead_retention`. Shard 0 does this for the whole stream.
    pub(super) async fn discard_expired_dead(&self) -> Result<(), SourceError> {
        let o = &self.options;
        let Some(after) = o.dead_retention.filter(|_| o.shard == 0) else { return Ok(()) };
        let sql = format!(
            "SELECT EXISTS (SELECT FROM {}.held WHERE stream = $1 AND state = 'dead' AND changed_at <= clock_timestamp() - make_interval(secs => $2))",
            self.schema
        );
        let (stream, seconds) = (&*o.stream, after.as_secs_f64());
        let query = async { self.session.query_one(&sql, &[&stream, &seconds]).await };
        if with_timeout(STATEMENT_TIMEOUT, "check for expired dead events", query).await?.get(0) {
            let act = Act::discard_expired_dead(&o.stream, &o.relay, after);
            let done =
                Box::pin(operations::act(&Pool::new(&o.url, &o.schema), &act, &Filter::default(), &mut |_| ())).await?;
            act.log_discarded(done);
        }
        Ok(())
    }

    /// Reduces cursor rows older than five minutes to one per second, which is enough to report when an event was
    /// published. Returns true if more rows remain.
    pub(super) async fn thin_cursor(&mut self) -> Result<bool, SourceError> {
        let sql = format!(
            "WITH old AS (SELECT seq, date_trunc('second', at) AS second, lead(date_trunc('second', at)) OVER (ORDER BY seq) AS following \
             FROM (SELECT seq, at FROM {0}.cursor WHERE stream = $1 AND shard = $2 AND seq >= $3 ORDER BY seq LIMIT {ROWS_MAX}) c \
             WHERE at < now() - interval '5 minutes'), \
             gone AS (DELETE FROM {0}.cursor WHERE seq = ANY (ARRAY(SELECT seq FROM old WHERE second = following)) AND epoch >= 0) \
             SELECT coalesce(max(seq), $3), count(*) FROM old",
            self.schema
        );
        let row = with_timeout(
            STATEMENT_TIMEOUT,
            "compact the cursor history",
            self.session.query_one(&sql, &[&&*self.options.stream, &self.options.shard, &self.thinned_to]),
        )
        .await?;
        self.thinned_to = row.get(0);
        Ok(row.get::<_, i64>(1) == ROWS_MAX)
    }

    /// Deletes the cursor rows of shards that a reshard removed, once they have expired and cover no remaining event.
    pub(super) async fn prune_former_shards(&self) -> Result<(), SourceError> {
        let sql = format!(
            "DELETE FROM {0}.cursor WHERE stream = $1 AND shard >= $2 AND at < now() - 2 * {1} AND {2}",
            self.schema,
            self.retention_sql(),
            self.unused_cursor_row_sql()
        );
        let (stream, shards) = (&*self.options.stream, self.options.shards);
        let swept = async { self.session.execute(&sql, &[&stream, &shards]).await };
        with_timeout(STATEMENT_TIMEOUT, "delete the cursors of removed shards", swept).await.map(drop)
    }

    /// Deletes cursor rows, and done or discarded held rows, whose events are gone. Until then these rows record when
    /// an event was published. The newest 100 cursor rows always stay, because they have the read position and the id
    /// floor.
    ///
    /// Millions of delayed events may be held, so each call scans only the next `ROWS_MAX` held rows. Shard 0 does this
    /// for the whole stream. Returns true if it deleted held rows and more remain to be scanned.
    pub(super) async fn prune_expired_rows(&mut self) -> Result<bool, SourceError> {
        let sql = format!(
            "WITH next AS MATERIALIZED (SELECT id, state, changed_at FROM {0}.held WHERE stream = $1 AND $2::smallint = 0 AND id > $3 ORDER BY id LIMIT {ROWS_MAX}), \
             gone AS (DELETE FROM {0}.held h USING next WHERE h.stream = $1 AND h.id = next.id AND next.state IN ('done', 'discarded') \
             AND next.changed_at < now() - {1} AND NOT EXISTS (SELECT FROM {0}.outbox o WHERE o.id = next.id) RETURNING 1), \
             passed AS (DELETE FROM {0}.cursor WHERE seq = ANY (ARRAY(SELECT c.seq FROM (SELECT seq, at, xid, generation FROM {0}.cursor WHERE stream = $1 AND shard = $2 \
             AND seq < (SELECT seq FROM {0}.cursor WHERE stream = $1 AND shard = $2 ORDER BY seq DESC OFFSET 100 LIMIT 1) ORDER BY seq LIMIT {ROWS_MAX}) c \
             WHERE c.at < now() - 2 * {1} AND {2}))) \
             SELECT CASE count(*) WHEN {ROWS_MAX} THEN max(id) ELSE -1 END, EXISTS (SELECT FROM gone) FROM next",
            self.schema,
            self.retention_sql(),
            self.unused_cursor_row_sql()
        );
        let row = with_timeout(
            STATEMENT_TIMEOUT,
            "delete expired cursor rows and held rows",
            self.session.query_one(&sql, &[&&*self.options.stream, &self.options.shard, &self.held_scanned_to]),
        )
        .await?;
        self.held_scanned_to = row.get(0);
        Ok(self.held_scanned_to >= 0 && row.get(1))
    }

    /// SQL condition: a cursor row covers no remaining event. Every row counts as covering the events of older
    /// generations.
    fn unused_cursor_row_sql(&self) -> String {
        let (schema, generation) = (&self.schema, self.generation);
        format!(
            "NOT EXISTS (SELECT FROM {schema}.outbox WHERE bin >= 0 AND bin < 6 * {generation}) \
             AND (generation < {generation} OR coalesce(xid <= (SELECT txid FROM {schema}.outbox WHERE bin >= 6 * {generation} ORDER BY txid, id LIMIT 1), true))"
        )
    }
}
