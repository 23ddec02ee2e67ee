//! Retention for held events. A dead event stays until an operator retries or discards it. It must not pin its
//! partition, which would be refilled on each turn of the ring and never truncated. Held events therefore move to the
//! partition `outbox_kept` before the truncation. Each is deleted from there one retention period after it was last
//! held.

use super::task::{BUSY_INTERVAL, ROWS_MAX, RetentionTask};
use postbox_engine::SourceError;
use std::time::Instant;

/// Events moved per statement: about 100 MB with the largest payloads.
const MOVE_EVENTS_MAX: i64 = 100;
/// Events deleted per statement. The statement blocks all readers of held events.
const DELETE_EVENTS_MAX: i64 = 1_000;

impl RetentionTask {
    /// A query for the partition's events that became held after `move_held_events` ran. It runs under an exclusive
    /// lock, so it must not look up each of the possibly millions of moved events. It is therefore limited to the
    /// partition's id range and to changes of the last day, which is a generous margin.
    pub(super) fn newly_held_sql(&self, bin: &str) -> String {
        format!(
            "SELECT FROM {0}.held h JOIN {bin} o ON o.id = h.id WHERE h.state NOT IN ('done', 'discarded') AND h.stream IN (SELECT stream FROM {0}.lease) \
             AND h.changed_at > clock_timestamp() - interval '1 day' AND h.id >= (SELECT id FROM {bin} ORDER BY id LIMIT 1) AND h.id <= (SELECT id FROM {bin} ORDER BY id DESC LIMIT 1)",
            self.schema
        )
    }

    /// Moves held events out of the partition in id order. Also moves the events that finished so late that they have
    /// not expired yet. Returns false if the time for this round ran out, or another relay is moving them.
    pub(super) async fn move_held_events(&mut self, bin: &str) -> Result<bool, SourceError> {
        let (begun, mut kept) = (Instant::now(), 0);
        let mut at = self.move_progress.get(bin).copied().unwrap_or_default();
        let (schema, time) = (&self.schema, self.retention_sql());
        loop {
            let sql = format!(
                "WITH piece AS MATERIALIZED (SELECT DISTINCT h.id FROM (SELECT DISTINCT stream FROM {schema}.lease) s CROSS JOIN LATERAL ( \
                 SELECT h.id FROM {schema}.held h JOIN {bin} o ON o.id = h.id WHERE h.stream = s.stream \
                 AND (h.state NOT IN ('done', 'discarded') OR h.replay = 0 AND h.changed_at > clock_timestamp() - {time}) AND h.id > {at} AND h.id >= (SELECT id FROM {bin} ORDER BY id LIMIT 1) AND h.id <= (SELECT id FROM {bin} ORDER BY id DESC LIMIT 1) \
                 ORDER BY h.id LIMIT {MOVE_EVENTS_MAX}) h ORDER BY h.id LIMIT {MOVE_EVENTS_MAX}), \
                 moved AS (UPDATE {schema}.outbox SET bin = -1 WHERE bin = (SELECT bin FROM {bin} LIMIT 1) AND id = ANY (ARRAY(SELECT id FROM piece))) \
                 SELECT max(id), count(*) FROM piece"
            );
            let Some(rows) = self.unless_busy("move held events to outbox_kept", &sql).await? else { return Ok(false) };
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
                    tracing::info!(bin, events = kept, "moved held events out of an expired partition");
                }
                return Ok(last.is_none());
            }
        }
    }

    /// Deletes kept events that no stream has held for a retention period. Returns true if more may be ready.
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
            // Let expired events accumulate, as in a partition. Otherwise every round would write an archive file.
            Some(_) => (free_for(&kept), free_for(&format!("1.25 * {kept}"))),
            None => (free_for(&kept), "true".into()),
        };
        let sql = format!(
            "SELECT CASE WHEN bool_or(late) OR count(*) FILTER (WHERE free) >= {DELETE_EVENTS_MAX} \
             THEN coalesce((array_agg(id ORDER BY id) FILTER (WHERE free))[:{DELETE_EVENTS_MAX}], '{{}}') ELSE '{{}}' END::text, \
             CASE count(*) WHEN {ROWS_MAX} THEN max(id) ELSE 0 END \
             FROM (SELECT id, {free} AS free, {late} AS late FROM {}.outbox_kept k WHERE id > {} ORDER BY id LIMIT {ROWS_MAX}) k",
            self.schema, self.kept_scanned_to
        );
        let ids = match self.deletable_ids.take() {
            Some(ids) => ids,
            None => {
                let row = self.query_one("find expired events in outbox_kept", &sql).await?;
                let ids: String = row.get(0);
                if ids == "{}" {
                    self.kept_scanned_to = row.get(1);
                    return Ok(false);
                }
                if !self.archive_kept(&ids).await? {
                    return Ok(false);
                }
                ids
            }
        };
        // A replay reads and holds its events in one transaction, so checking again under the lock cannot miss it.
        let table = format!("{}.outbox_kept", self.schema);
        let deleting = format!("DELETE FROM {table} k WHERE id = ANY ('{ids}'::bigint[]) AND {free}");
        if !self.with_table_lock("delete expired events from outbox_kept", &table, &deleting).await? {
            self.deletable_ids = Some(ids);
        }
        Ok(true)
    }
}
