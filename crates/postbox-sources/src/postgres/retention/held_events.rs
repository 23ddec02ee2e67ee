//! What is held has a clock of its own: a dead event stays until somebody decides on it, and must not keep the bin that it
//! is in, which would be written again in each round and never emptied. So held events leave a bin before it is emptied,
//! for the partition `outbox_kept`, and go from there one by one, a retention after nobody held them any more.

use super::task::{BUSY_INTERVAL, ROWS_MAX, RetentionTask};
use postbox_engine::SourceError;
use std::time::Instant;

/// Events that one statement moves: of the largest payloads a hundred megabytes.
const PIECE: i64 = 100;
/// Events that one statement deletes, while nobody else reads held ones.
const GONE_MAX: i64 = 1_000;

impl RetentionTask {
    /// Selects events in the bin that are held again since all that were held left it. A day is more than enough for that, and keeps it, as the range of
    /// ids does, from looking up each of a million that left: everybody waits meanwhile.
    pub(super) fn held_since(&self, bin: &str) -> String {
        format!(
            "SELECT FROM {0}.held h JOIN {bin} o ON o.id = h.id WHERE h.state NOT IN ('done', 'discarded') AND h.stream IN (SELECT stream FROM {0}.lease) \
             AND h.changed_at > clock_timestamp() - interval '1 day' AND h.id >= (SELECT id FROM {bin} ORDER BY id LIMIT 1) AND h.id <= (SELECT id FROM {bin} ORDER BY id DESC LIMIT 1)",
            self.schema
        )
    }

    /// Moves what is held out of the bin, in the order of ids, and what ended after its neighbours: their time is over, and its own is not. False: there is more than fits between two looks, or another relay
    /// is at it.
    pub(super) async fn move_held_events(&mut self, bin: &str) -> Result<bool, SourceError> {
        let (begun, mut kept) = (Instant::now(), 0);
        let mut at = self.move_progress.get(bin).copied().unwrap_or_default();
        let (schema, time) = (&self.schema, self.retention_sql());
        loop {
            let sql = format!(
                "WITH piece AS MATERIALIZED (SELECT DISTINCT h.id FROM (SELECT DISTINCT stream FROM {schema}.lease) s CROSS JOIN LATERAL ( \
                 SELECT h.id FROM {schema}.held h JOIN {bin} o ON o.id = h.id WHERE h.stream = s.stream \
                 AND (h.state NOT IN ('done', 'discarded') OR h.replay = 0 AND h.changed_at > clock_timestamp() - {time}) AND h.id > {at} AND h.id >= (SELECT id FROM {bin} ORDER BY id LIMIT 1) AND h.id <= (SELECT id FROM {bin} ORDER BY id DESC LIMIT 1) \
                 ORDER BY h.id LIMIT {PIECE}) h ORDER BY h.id LIMIT {PIECE}), \
                 moved AS (UPDATE {schema}.outbox SET bin = -1 WHERE bin = (SELECT bin FROM {bin} LIMIT 1) AND id = ANY (ARRAY(SELECT id FROM piece))) \
                 SELECT max(id), count(*) FROM piece"
            );
            let Some(rows) = self.unless_busy("keep what is held", &sql).await? else { return Ok(false) };
            let last: Option<i64> = rows[0].get(0);
            kept += rows[0].get::<_, i64>(1);
            match last {
                Some(last) => {
                    at = last;
                    self.move_progress.insert(bin.into(), at);
                }
                None => _ = self.move_progress.remove(bin),
            }
            if last.is_none() || begun.elapsed() > BUSY_INTERVAL {
                if kept > 0 {
                    tracing::info!(bin, events = kept, "kept what is held: retention is over for the rest of its bin");
                }
                return Ok(last.is_none());
            }
        }
    }

    /// Deletes kept events that no stream has held for a retention. True: there may be more at once.
    pub(super) async fn delete_expired_kept(&mut self) -> Result<bool, SourceError> {
        let free_for = |time: &str| {
            format!(
                "NOT EXISTS (SELECT FROM {0}.held h WHERE h.stream = ANY (ARRAY(SELECT DISTINCT stream FROM {0}.lease)) AND h.id = k.id \
                 AND (h.state NOT IN ('done', 'discarded') OR h.changed_at >= clock_timestamp() - {time}))",
                self.schema
            )
        };
        let kept = self.retention_sql();
        let (free, late) = match self.options.archive {
            // Together, as a bin's: there would be a file for each look.
            Some(_) => (free_for(&kept), free_for(&format!("1.25 * {kept}"))),
            None => (free_for(&kept), "true".into()),
        };
        let sql = format!(
            "SELECT CASE WHEN bool_or(late) OR count(*) FILTER (WHERE free) >= {GONE_MAX} \
             THEN coalesce((array_agg(id ORDER BY id) FILTER (WHERE free))[:{GONE_MAX}], '{{}}') ELSE '{{}}' END::text, \
             CASE count(*) WHEN {ROWS_MAX} THEN max(id) ELSE 0 END \
             FROM (SELECT id, {free} AS free, {late} AS late FROM {}.outbox_kept k WHERE id > {} ORDER BY id LIMIT {ROWS_MAX}) k",
            self.schema, self.kept_at
        );
        let ids = match self.free.take() {
            Some(ids) => ids,
            None => {
                let row = self.query_one("look at what is kept", &sql).await?;
                let ids: String = row.get(0);
                if ids == "{}" {
                    self.kept_at = row.get(1);
                    return Ok(false);
                }
                if !self.archive_kept(&ids).await? {
                    return Ok(false);
                }
                ids
            }
        };
        // Who sends them once more has read them in the same transaction. Looked at again under the lock, as a bin is.
        let table = format!("{}.outbox_kept", self.schema);
        let deleting = format!("DELETE FROM {table} k WHERE id = ANY ('{ids}'::bigint[]) AND {free}");
        if !self.with_table_lock("let go what was kept", &table, &deleting).await? {
            self.free = Some(ids);
        }
        Ok(true)
    }
}
