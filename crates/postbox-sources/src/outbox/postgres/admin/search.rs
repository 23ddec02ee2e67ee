//! Lists the events of a selection. It first finds the ids of matching rows, which lets the planner choose a search
//! index, and then works out the states of only those rows.

use super::conditions::{Rows, state_index_condition};
use super::pool::Pool;
use super::session::{AdminSession, IdRange, Parameters, rfc3339};
use crate::admin::Filter;
use crate::admin::acts::{FINISHED_STATES, Listed, PIECE, Selection};
use postbox_engine::SourceError;
use postbox_postgres::internal::values::lossy_text;
use tokio_postgres::Row;

/// With this many unread rows, pending events are common enough to be found from the newest row down.
const UNREAD_MAX: i64 = 50_000;

/// The columns that `listed` reads.
const LISTED: &str =
    "stream, event_id::text, event_type, aggregate_type, aggregate_id, state, attempts, written_at, error";

fn listed(row: &Row) -> Listed {
    Listed {
        stream: row.get("stream"),
        event_id: row.get("event_id"),
        event_type: lossy_text(row, "event_type"),
        aggregate_type: lossy_text(row, "aggregate_type"),
        aggregate_id: lossy_text(row, "aggregate_id"),
        state: row.get("state"),
        attempts: row.get::<_, i32>("attempts").unsigned_abs(),
        written_at: row.get("written_at"),
        error: row.get("error"),
    }
}

/// The newest events of a selection, `limit` at most.
pub(super) async fn list(
    pool: &Pool,
    selection: &Selection,
    filter: &Filter,
    limit: usize,
) -> Result<Vec<Listed>, SourceError> {
    // These states (pending, published, skipped) need no held row, so finding them requires reading the outbox.
    let in_log = |state: &String| state == "pending" || FINISHED_STATES.contains(&state.as_str());
    let only_held = !selection.states.is_empty() && !selection.states.iter().any(in_log);

    let admin = AdminSession::open(pool, selection, filter, !only_held).await?;
    let streams = admin.streams(selection.stream.as_deref()).await?;
    let search = Search { admin: &admin, selection, streams };
    let events = if only_held { search.held(limit).await? } else { search.outbox(limit).await? };

    admin.release(pool).await;
    Ok(events)
}

struct Search<'a> {
    admin: &'a AdminSession,
    selection: &'a Selection,
    streams: Vec<String>,
}

impl Search<'_> {
    /// Lists events in states that only held rows have, without reading the outbox.
    async fn held(&self, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let schema = &self.admin.schema;
        let index_prefix = state_index_condition(&self.selection.states);
        let mut values = Parameters::default();
        let streams = values.add(self.streams.clone());
        let selected = self.admin.conditions(self.selection, "h", Rows::Held, &mut values);
        let held_rows = format!(
            "SELECT *, event_created_at AS created_at
             FROM {schema}.held h
             WHERE {index_prefix}stream = ANY ({streams}) AND {selected}"
        );
        self.newest(&held_rows, values, limit).await
    }

    /// Walks from the newest id down, in growing batches, until enough events are in a selected state.
    async fn outbox(&self, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let mut remaining = self.admin.ids;
        if self.selection.states == ["pending"] && !self.streams.is_empty() {
            remaining.above = remaining.above.max(self.read_up_to().await?);
        }

        let mut events = Vec::new();
        // `PIECE` is the largest batch of any admin command. The first batch is small, because it often suffices.
        let mut batch_size = limit.clamp(1, PIECE);
        while events.len() < limit && remaining.up_to > remaining.above {
            let ids = self.matching_ids(remaining, batch_size).await?;
            remaining.up_to = match ids.last() {
                Some(oldest) if ids.len() == batch_size => oldest - 1,
                _ => remaining.above, // a short batch is the last one
            };

            let mut values = Parameters::default();
            let ids = values.add(ids);
            let states = self.admin.event_states_sql(&format!("o.id = ANY ({ids})"), &self.streams, &mut values);
            events.extend(self.newest(&states, values, limit - events.len()).await?);
            batch_size = PIECE.min(batch_size * 8);
        }
        Ok(events)
    }

    /// The newest ids in `range` that match everything but the states.
    async fn matching_ids(&self, range: IdRange, limit: usize) -> Result<Vec<i64>, SourceError> {
        let schema = &self.admin.schema;
        let IdRange { above, up_to } = range;
        let mut values = Parameters::default();
        let selected = self.admin.conditions(self.selection, "o", Rows::Outbox, &mut values);
        let find_ids = format!(
            "SELECT id
             FROM {schema}.outbox o
             WHERE id > {above} AND id <= {up_to} AND {selected}
             ORDER BY id DESC
             LIMIT {limit}"
        );

        let rows = self.admin.read_with_custom_plan("search the events", &find_ids, &values).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// An id up to which no event is pending. It looks only at the transactions that a cursor has not passed: those
    /// that began after its snapshot, and those that were in progress then.
    /// Returns `i64::MAX` if there are no such events, and 0 (no bound) if there are `UNREAD_MAX` or more.
    ///
    /// `since` is the cursor's snapshot. A shard without a cursor gets `1:1:`, which sees no transaction. `bin >= 6 *
    /// generation` keeps to the six partitions in use since the last `postbox rebase`, because transaction ids in the
    /// other partitions cannot be compared.
    async fn read_up_to(&self) -> Result<i64, SourceError> {
        let schema = &self.admin.schema;
        let unread = |transactions: &str| {
            format!(
                "(SELECT id
                  FROM {schema}.outbox
                  WHERE {transactions} AND bin >= 6 * generation
                  ORDER BY txid, id
                  LIMIT {UNREAD_MAX}) o"
            )
        };
        let begun_later = unread("txid >= pg_snapshot_xmax(since::pg_snapshot)");
        let in_progress = unread("txid >= x AND txid <= x");

        let mut values = Parameters::default();
        let streams = values.add(self.streams.clone());
        let all_ids = i64::MAX;
        let find_bound = format!(
            "WITH at AS MATERIALIZED (
               SELECT DISTINCT coalesce(c.since::text, '1:1:') AS since, coalesce(c.generation, 0) AS generation
               FROM {schema}.lease l
               LEFT JOIN LATERAL (
                 SELECT *
                 FROM {schema}.cursor c
                 WHERE c.stream = l.stream AND c.shard = l.shard
                 ORDER BY c.seq DESC
                 LIMIT 1
               ) c ON true
               WHERE l.stream = ANY ({streams})
             )
             SELECT CASE WHEN count(*) < {UNREAD_MAX} THEN coalesce(min(id) - 1, {all_ids}) ELSE 0 END
             FROM (
               SELECT o.id
               FROM at
               CROSS JOIN LATERAL {begun_later}
               UNION ALL
               SELECT o.id
               FROM at
               CROSS JOIN pg_snapshot_xip(since::pg_snapshot) x
               CROSS JOIN LATERAL {in_progress}
               LIMIT {UNREAD_MAX}
             ) unread"
        );
        Ok(self.admin.one("find the oldest pending event", &find_bound, &values).await?.get(0))
    }

    /// The newest results of the query `candidates` that are in a selected state.
    async fn newest(&self, candidates: &str, mut values: Parameters, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let has_state = match &self.selection.states[..] {
            [] => "true".into(),
            states => format!("state = ANY ({})", values.add(states.to_vec())),
        };
        let written_at = rfc3339("created_at");
        let list_events = format!(
            "SELECT {LISTED}
             FROM (SELECT *, {written_at} AS written_at FROM ({candidates}) e) e
             WHERE {has_state}
             ORDER BY id DESC, stream
             LIMIT {limit}"
        );

        let rows = self.admin.read("list events", &list_events, &values).await?;
        Ok(rows.iter().map(listed).collect())
    }
}
