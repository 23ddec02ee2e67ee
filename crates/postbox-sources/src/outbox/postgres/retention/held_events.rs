//! Retention for held events, which the cursor has passed without publishing them. Their rows in the `held` table are
//! finished once the state is `done` or `discarded`.
//!
//! Writers fill a ring of six partitions in turn. A dead event stays until an operator retries or discards it, so its
//! partition would be refilled on each turn and never truncated. Held events therefore move to the partition
//! `outbox_kept` before the truncation. Each is deleted from there one retention period after it was last held.
//!
//! In Rust, `bin` is a partition's quoted table name. In SQL, it is the column by which the outbox is partitioned.

use super::removals;
use super::task::{BUSY_INTERVAL, ROWS_MAX, RetentionTask};
use crate::outbox::postgres::state::held::id_exists_sql;
use postbox_engine::SourceError;
use std::time::Instant;

/// Events moved per statement: about 100 MB with the largest payloads.
const MOVE_EVENTS_MAX: i64 = 100;
/// Events deleted per statement. Admin operations wait for the statement.
const DELETE_EVENTS_MAX: i64 = 1_000;

impl RetentionTask {
    /// A query for the partition's events that became held after `move_held_events` ran. It runs under an exclusive
    /// lock, so it must not look up each of the possibly millions of moved events. It is therefore limited to the
    /// partition's id range and to changes of the last day, which is a generous margin.
    pub(super) fn newly_held_sql(&self, bin: &str) -> String {
        let schema = &self.schema;
        let is_in_partition = id_exists_sql(bin);

        format!(
            "SELECT FROM {schema}.held h \
             WHERE h.state NOT IN ('done', 'discarded') \
               AND h.stream IN (SELECT stream FROM {schema}.lease) \
               AND h.changed_at > clock_timestamp() - interval '1 day' \
               AND h.id >= (SELECT id FROM {bin} ORDER BY id LIMIT 1) \
               AND h.id <= (SELECT id FROM {bin} ORDER BY id DESC LIMIT 1) \
               AND {is_in_partition}"
        )
    }

    /// Moves held events out of the partition in id order. Also moves an event whose original delivery (`replay = 0`)
    /// was finished less than a retention period ago. Returns false if the time for this round ran out, or after a lock
    /// conflict, for example with another relay that is moving the events.
    pub(super) async fn move_held_events(&mut self, bin: &str) -> Result<bool, SourceError> {
        let begun = Instant::now();
        let mut moved = 0;
        let mut after_id = self.move_progress.get(bin).copied().unwrap_or_default();

        let is_complete = loop {
            let move_batch = self.move_batch_sql(bin, after_id);
            let Some(rows) = self.unless_busy("move held events to outbox_kept", &move_batch).await? else {
                return Ok(false);
            };
            let last_id: Option<i64> = rows[0].get(0);
            let events: i64 = rows[0].get(1);
            moved += events;

            let Some(last_id) = last_id else {
                self.move_progress.remove(bin);
                break true;
            };
            after_id = last_id;
            self.move_progress.insert(bin.into(), after_id);

            if begun.elapsed() > BUSY_INTERVAL {
                break false;
            }
        };

        if moved > 0 {
            tracing::info!(bin, events = moved, "moved held events out of an expired partition");
        }
        Ok(is_complete)
    }

    /// Moves the next batch of events to `outbox_kept`, whose `bin` is -1. Selects the batch's last id and its size.
    fn move_batch_sql(&self, bin: &str, after_id: i64) -> String {
        let schema = &self.schema;
        let retention = self.retention_sql();
        let is_in_partition = id_exists_sql(bin);

        format!(
            "WITH piece AS MATERIALIZED (
               SELECT DISTINCT h.id
               FROM (SELECT DISTINCT stream FROM {schema}.lease) s
               CROSS JOIN LATERAL (
                 SELECT h.id
                 FROM {schema}.held h
                 WHERE h.stream = s.stream
                   AND (h.state NOT IN ('done', 'discarded') OR h.replay = 0
                                                                AND h.changed_at > clock_timestamp() - {retention})
                   AND h.id > {after_id}
                   AND h.id >= (SELECT id FROM {bin} ORDER BY id LIMIT 1)
                   AND h.id <= (SELECT id FROM {bin} ORDER BY id DESC LIMIT 1)
                   AND {is_in_partition}
                 ORDER BY h.id
                 LIMIT {MOVE_EVENTS_MAX}
               ) h
               ORDER BY h.id
               LIMIT {MOVE_EVENTS_MAX}
             ), moved AS (
               UPDATE {schema}.outbox
               SET bin = -1
               WHERE bin = (SELECT bin FROM {bin} LIMIT 1) AND id = ANY (ARRAY(SELECT id FROM piece))
             )
             SELECT max(id), count(*) FROM piece"
        )
    }

    /// Deletes kept events that no stream has held for a retention period. Returns true if more may be ready.
    pub(super) async fn delete_expired_kept(&mut self) -> Result<bool, SourceError> {
        // Ids left from an earlier round need no archiving again: only a lock was missing then.
        let (ids, files) = match self.deletable_ids.take() {
            Some(archived) => archived,
            None => {
                let Some(ids) = self.find_expired_kept().await? else { return Ok(false) };
                let Some(files) = self.archive_kept(&ids).await? else { return Ok(false) };
                (ids, files)
            }
        };

        // `queue_replays` reads the outbox again after it has locked its stream's leases, as does a retry. So either
        // this check sees its held rows, or it sees the deletion. A replay from the archive relies on the kept events
        // from its `INSERT` on, which the table lock excludes. Neither lock affects a reader, or reaches a standby.
        let schema = &self.schema;
        let is_expired = self.not_held_for_sql(&self.retention_sql());
        let deletable = format!("{schema}.outbox_kept k WHERE id = ANY ('{ids}'::bigint[]) AND {is_expired}");

        // An event that a replay has restored has the transaction id 0, and its removal is recorded already.
        let removed = format!(
            "SELECT min(id) AS first_id, max(id) AS last_id, greatest(least(max(created_at), now()), 'epoch') AS until \
             FROM {deletable} AND txid <> '0'"
        );
        let record = removals::record_sql(schema, &removed, files.as_deref());
        let delete = format!(
            "LOCK TABLE {schema}.outbox_kept IN SHARE ROW EXCLUSIVE MODE NOWAIT; \
             PERFORM FROM {schema}.lease FOR KEY SHARE NOWAIT; \
             {record}; \
             DELETE FROM {deletable}"
        );

        if !self.try_locked("delete expired events from outbox_kept", &delete).await? {
            self.deletable_ids = Some((ids, files));
        }
        Ok(true)
    }

    /// Scans the next rows of `outbox_kept`, and returns the ids to delete as a SQL array. If there are none, the scan
    /// moves on.
    async fn find_expired_kept(&mut self) -> Result<Option<String>, SourceError> {
        let row = self.query_one("find expired events in outbox_kept", &self.expired_kept_sql()).await?;
        let ids: String = row.get(0);
        let scanned_to: i64 = row.get(1);

        if ids == "{}" {
            self.kept_scanned_to = scanned_to;
            return Ok(None);
        }
        Ok(Some(ids))
    }

    /// Selects the ids of expired events, once one of them is overdue or they fill a batch. Also selects the id at
    /// which the scan continues, which is 0 at the end of the table.
    ///
    /// `free` means expired, and `late` means overdue. Without an archive, an event is overdue at once. With one, it is
    /// overdue a quarter of a retention period after it has expired.
    fn expired_kept_sql(&self) -> String {
        let RetentionTask { schema, kept_scanned_to, .. } = self;
        let retention = self.retention_sql();
        let is_expired = self.not_held_for_sql(&retention);
        let is_overdue = match self.options.archive {
            // Let expired events accumulate, as in a partition. Otherwise every round would write an archive file.
            Some(_) => self.not_held_for_sql(&format!("1.25 * {retention}")),
            None => "true".into(),
        };

        format!(
            "SELECT
               CASE WHEN bool_or(late) OR count(*) FILTER (WHERE free) >= {DELETE_EVENTS_MAX}
                 THEN coalesce((array_agg(id ORDER BY id) FILTER (WHERE free))[:{DELETE_EVENTS_MAX}], '{{}}')
                 ELSE '{{}}'
               END::text,
               CASE count(*) WHEN {ROWS_MAX} THEN max(id) ELSE 0 END
             FROM (
               SELECT id, {is_expired} AS free, {is_overdue} AS late
               FROM {schema}.outbox_kept k
               WHERE id > {kept_scanned_to}
               ORDER BY id
               LIMIT {ROWS_MAX}
             ) k"
        )
    }

    /// SQL condition: no stream has held the kept event `k` within the last `interval`. `OFFSET 0` rules out a join.
    fn not_held_for_sql(&self, interval: &str) -> String {
        let schema = &self.schema;

        format!(
            "NOT EXISTS (\
               SELECT FROM {schema}.held h \
               WHERE h.stream = ANY (ARRAY(SELECT DISTINCT stream FROM {schema}.lease)) \
                 AND h.id = k.id \
                 AND (h.state NOT IN ('done', 'discarded') OR h.changed_at >= clock_timestamp() - {interval}) \
               OFFSET 0\
             )"
        )
    }
}
