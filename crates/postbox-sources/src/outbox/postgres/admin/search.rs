//! Lists the events of a selection. It first finds the ids of matching rows, which lets the planner choose a search
//! index, and then works out the states of only those rows.

use super::pool::Pool;
use super::session::{AdminSession, Parameters, Rows, rfc3339, state_index_condition};
use crate::admin::Filter;
use crate::admin::acts::{FINISHED_STATES, Listed, PIECE, Selection};
use postbox_engine::SourceError;
use postbox_postgres::internal::values::lossy_text;
use tokio_postgres::Row;

/// With this many unread rows, pending events are common enough to be found from the newest row down.
const UNREAD_MAX: i64 = 50_000;

const LISTED: &str =
    "stream, event_id::text, event_type, aggregate_type, aggregate_id, state, attempts, written_at, error";

fn listed(row: &Row) -> Listed {
    Listed {
        stream: row.get(0),
        event_id: row.get(1),
        event_type: lossy_text(row, 2),
        aggregate_type: lossy_text(row, 3),
        aggregate_id: lossy_text(row, 4),
        state: row.get(5),
        attempts: row.get::<_, i32>(6).unsigned_abs(),
        written_at: row.get(7),
        error: row.get(8),
    }
}

/// The newest events of a selection, `limit` at most.
pub(super) async fn list(
    pool: &Pool,
    selection: &Selection,
    filter: &Filter,
    limit: usize,
) -> Result<Vec<Listed>, SourceError> {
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
    async fn held(&self, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let mut values = Parameters::default();
        let rows = format!(
            "SELECT *, event_created_at AS created_at FROM {}.held h WHERE {}stream = ANY ({}) AND {}",
            self.admin.schema,
            state_index_condition(&self.selection.states),
            values.add(self.streams.clone()),
            self.admin.conditions(self.selection, "h", Rows::Held, &mut values),
        );
        self.newest(&rows, values, limit).await
    }

    async fn outbox(&self, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let (mut above, mut up_to) = self.admin.ids;
        if self.selection.states == ["pending"] && !self.streams.is_empty() {
            above = above.max(self.read_up_to().await?);
        }
        let (mut events, mut batch) = (Vec::new(), limit.clamp(1, PIECE));
        while events.len() < limit && up_to > above {
            let ids = self.matching_ids(above, up_to, batch).await?;
            up_to = ids.last().filter(|_| ids.len() == batch).map_or(above, |oldest| oldest - 1);
            let mut values = Parameters::default();
            let condition = format!("o.id = ANY ({})", values.add(ids));
            let rows = self.admin.event_states_sql(&condition, &self.streams, &mut values);
            events.extend(self.newest(&rows, values, limit - events.len()).await?);
            batch = PIECE.min(batch * 8);
        }
        Ok(events)
    }

    /// The newest ids with `above < id <= up_to` that match everything but the states.
    async fn matching_ids(&self, above: i64, up_to: i64, limit: usize) -> Result<Vec<i64>, SourceError> {
        let mut values = Parameters::default();
        let sql = format!(
            "SELECT id FROM {}.outbox o WHERE id > {above} AND id <= {up_to} AND {} ORDER BY id DESC LIMIT {limit}",
            self.admin.schema,
            self.admin.conditions(self.selection, "o", Rows::Outbox, &mut values),
        );
        Ok(self
            .admin
            .read_with_custom_plan("search the events", &sql, &values)
            .await?
            .iter()
            .map(|row| row.get(0))
            .collect())
    }

    /// An id up to which no event is pending. It looks only at the transactions that a cursor has not passed.
    async fn read_up_to(&self) -> Result<i64, SourceError> {
        let (s, mut values) = (&self.admin.schema, Parameters::default());
        let unread = |range: &str| {
            format!(
                "(SELECT id FROM {s}.outbox WHERE {range} AND bin >= 6 * generation ORDER BY txid, id LIMIT {UNREAD_MAX}) o"
            )
        };
        let sql = format!(
            "WITH at AS MATERIALIZED (SELECT DISTINCT coalesce(c.since::text, '1:1:') AS since, coalesce(c.generation, 0) AS generation FROM {s}.lease l \
             LEFT JOIN LATERAL (SELECT * FROM {s}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c ON true \
             WHERE l.stream = ANY ({})) \
             SELECT CASE WHEN count(*) < {UNREAD_MAX} THEN coalesce(min(id) - 1, {}) ELSE 0 END FROM (SELECT o.id FROM at CROSS JOIN LATERAL {} \
             UNION ALL SELECT o.id FROM at CROSS JOIN pg_snapshot_xip(since::pg_snapshot) x CROSS JOIN LATERAL {} LIMIT {UNREAD_MAX}) unread",
            values.add(self.streams.clone()),
            i64::MAX,
            unread("txid >= pg_snapshot_xmax(since::pg_snapshot)"),
            unread("txid >= x AND txid <= x"),
        );
        Ok(self.admin.one("find the oldest pending event", &sql, &values).await?.get(0))
    }

    /// The newest results of the query `rows` that are in a selected state.
    async fn newest(&self, rows: &str, mut values: Parameters, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let states = match &self.selection.states[..] {
            [] => "true".into(),
            states => format!("state = ANY ({})", values.add(states.to_vec())),
        };
        let sql = format!(
            "SELECT {LISTED} FROM (SELECT *, {} AS written_at FROM ({rows}) e) e WHERE {states} ORDER BY id DESC, stream LIMIT {limit}",
            rfc3339("created_at")
        );
        Ok(self.admin.read("list events", &sql, &values).await?.iter().map(listed).collect())
    }
}
