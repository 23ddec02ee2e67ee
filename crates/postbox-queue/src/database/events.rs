//! Selects queued events with the states that operators see, and reads no more of a backlog than the caller needs.
//!
//! The rule for the states is that of the view `queue_event`. A view cannot choose an index or take a sample, and on MySQL only a
//! user with the privilege `DROP` could update it. The table's own states are called *stored* here.

use super::queue::Queue;
use postbox_db::internal::sql::{Dialect, Row, join};
use postbox_engine::SourceError;
use uuid::Uuid;

/// Each stored state, with the states that operators can see for it.
const STATES: [(&str, &[&str]); 8] = [
    ("new", &["pending", "waiting", "retry", "applied"]),
    ("suspect", &["pending", "waiting", "retry", "applied"]),
    ("dead", &["dead"]),
    ("skipped", &["dead"]),
    ("early", &["early"]),
    ("discarded", &["discarded"]),
    ("aside", &["retry", "ignored"]),
    ("reread", &["pending"]),
];

/// The columns that commands list or filter by, apart from those that every selection has.
pub(crate) const DETAILS: &str =
    "e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.headers, e.attempts, e.retry_at, e.error";

/// The expression of the index `queue_arrival` on PostgreSQL.
const GROUP_KEY: &str = "e.consumer || ' ' || e.state";

/// One consumer's events in one stored state. The index `queue_arrival` has them in the order of their arrival.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Group<'a> {
    pub(crate) consumer: &'a str,
    pub(crate) stored_state: &'a str,
}

impl<'a> Group<'a> {
    /// The groups that can have an event in one of the states that operators see, or all groups if `states` is empty.
    pub(crate) fn all(consumers: &'a [String], states: &[String]) -> Vec<Group<'a>> {
        let is_wanted = |shown: &[&str]| states.is_empty() || states.iter().any(|state| shown.contains(&&**state));
        let stored = STATES.iter().filter(|(_, shown)| is_wanted(shown));

        stored.flat_map(|(stored_state, _)| consumers.iter().map(|consumer| Group { consumer, stored_state })).collect()
    }
}

/// Some rows of the table `queue`, and the way to read them. They have the alias `e`.
pub(crate) struct Rows {
    pub(crate) table: String,
    pub(crate) condition: String,
    /// An `ORDER BY` clause, or nothing.
    pub(crate) order: &'static str,
}

impl Rows {
    /// All rows of a table or a subquery.
    pub(crate) fn of(table: &str) -> Rows {
        Rows { table: format!("{table} e"), condition: "TRUE".into(), order: "" }
    }
}

impl Queue {
    pub(crate) fn rows_with_ids(&self, events: &[Uuid]) -> Rows {
        let schema = &self.schema;
        let ids = join(events.iter().map(|id| self.uuid_sql(*id)), ", ");

        match self.dialect {
            // The offset keeps the caller's conditions out, with which the planner could choose another index.
            Dialect::Postgres => {
                Rows::of(&format!("(SELECT * FROM {schema}.queue WHERE event_id IN ({ids}) OFFSET 0)"))
            }
            Dialect::MySql => self.rows_by("queue_event_id", format!("e.event_id IN ({ids})")),
        }
    }

    pub(crate) fn rows_in(&self, groups: &[Group<'_>]) -> Rows {
        let condition = match self.dialect {
            _ if groups.is_empty() => "FALSE".into(),
            Dialect::Postgres => format!("{GROUP_KEY} IN ({})", self.keys_sql(groups)),
            Dialect::MySql => {
                let is_in = |group: &Group<'_>| {
                    let consumer = self.dialect.literal(group.consumer);
                    format!("e.consumer = {consumer} AND e.state = '{}'", group.stored_state)
                };
                format!("({})", join(groups.iter().map(is_in), " OR "))
            }
        };
        self.rows_by("queue_arrival", condition)
    }

    fn rows_by(&self, index: &str, condition: String) -> Rows {
        Rows { table: format!("{}.queue e{}", self.schema, self.dialect.force_index(index)), condition, order: "" }
    }

    fn keys_sql(&self, groups: &[Group<'_>]) -> String {
        let key = |group: &Group<'_>| self.dialect.literal(&format!("{} {}", group.consumer, group.stored_state));
        join(groups.iter().map(key), ", ")
    }

    /// A subquery with the results of one query for each group, of which there is at least one.
    pub(crate) fn for_each_group(&self, groups: &[Group<'_>], query: impl Fn(Rows) -> String) -> String {
        if self.dialect == Dialect::MySql {
            let queries = groups.iter().map(|group| format!("({})", query(self.rows_in(&[*group]))));
            return format!("({})", join(queries, " UNION ALL "));
        }

        format!(
            "(SELECT found.*
              FROM unnest(ARRAY[{keys}]) wanted (key)
              CROSS JOIN LATERAL ({query}) found)",
            keys = self.keys_sql(groups),
            query = query(self.rows_by("queue_arrival", format!("{GROUP_KEY} = wanted.key"))),
        )
    }

    /// A subquery with these columns of the oldest rows of each group.
    pub(crate) fn oldest_sql(&self, groups: &[Group<'_>], columns: &str, limit: u64) -> String {
        self.for_each_group(groups, |Rows { table, condition, .. }| {
            format!(
                "SELECT {columns}
                 FROM {table}
                 WHERE {condition}
                 ORDER BY e.received_at
                 LIMIT {limit}"
            )
        })
    }

    /// The rows as operators see them, for a `FROM` clause. The columns are `consumer`, `lane`, `id`, `received_at`, `reason`,
    /// `state`, `stored_state`, `applied_at` and those in `details`. Run the statement with [`Queue::query_by_index`].
    pub(crate) fn events_sql(&self, Rows { table, condition, order }: &Rows, details: &str) -> String {
        let schema = &self.schema;
        let columns = |applied_at: &str, is_lane_held: &str| {
            format!(
                "e.consumer, e.lane, e.id, e.received_at, e.reason, {details}, e.state AS stored_state,
                 {applied_at} AS applied_at,
                 CASE
                   WHEN e.state IN ('dead', 'skipped') THEN 'dead'
                   WHEN e.state = 'early' THEN 'early'
                   WHEN e.state = 'discarded' THEN 'discarded'
                   WHEN e.state = 'reread' THEN 'pending'
                   WHEN e.state = 'aside' AND e.reason = 'no_handler' THEN 'retry'
                   WHEN e.state = 'aside' THEN 'ignored'
                   WHEN {applied_at} IS NOT NULL THEN 'applied'
                   WHEN e.retry_at IS NOT NULL THEN 'retry'
                   WHEN {is_lane_held} THEN 'waiting'
                   ELSE 'pending'
                 END"
            )
        };

        if self.dialect == Dialect::MySql {
            return format!(
                "(SELECT {columns} COLLATE utf8mb4_bin AS state
                  FROM {table}
                  LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = e.consumer AND l.lane = e.lane
                  LEFT JOIN {schema}.queue_lease s ON s.id = l.lease AND s.state = 'done' AND e.id BETWEEN l.head AND l.last
                  WHERE {condition}
                ) queue_event",
                columns = columns("s.ended_at", "l.due_at > utc_timestamp(6)"),
            );
        }

        // An applied event stays in the table until its lease is closed. The leases are collected first, or each event would
        // read all of them.
        let applied_at = "CASE WHEN e.lane IN (SELECT unnest(d.lanes) FROM done_runs d) THEN (
              SELECT (run ->> 'ended_at')::timestamptz
              FROM jsonb_extract_path((SELECT d.by_lane FROM done_runs d), e.lane || e.consumer) run
              WHERE e.id BETWEEN (run -> 'first')::bigint AND (run -> 'last')::bigint)
            END";
        let is_lane_held = format!(
            "(SELECT l.due_at > clock_timestamp()
              FROM {schema}.queue_lane l
              WHERE l.consumer = e.consumer AND l.lane = e.lane
              ORDER BY l.head DESC
              LIMIT 1)"
        );

        format!(
            "(WITH done_runs AS MATERIALIZED (
                SELECT array_agg(r.lane) AS lanes,
                  jsonb_object_agg(r.lane || s.consumer,
                    jsonb_build_object('first', r.first, 'last', r.last, 'ended_at', s.ended_at)) AS by_lane
                FROM {schema}.queue_lease s, unnest(s.lanes, s.firsts, s.lasts) r (lane, first, last)
                WHERE s.state = 'done')
              SELECT {columns} AS state
              FROM {table}
              WHERE {condition}
              {order}
            ) queue_event",
            columns = columns(applied_at, &is_lane_held),
        )
    }

    /// Like [`Queue::query`]. The statistics may be those of a drained queue, so this leaves PostgreSQL only the indexes.
    pub(crate) async fn query_by_index(&self, action: &'static str, sql: String) -> Result<Vec<Row>, SourceError> {
        let settings = match self.dialect {
            Dialect::Postgres => {
                "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off;
                 SET LOCAL jit = off; "
            }
            Dialect::MySql => "",
        };
        self.query(action, format!("{settings}{sql}")).await
    }
}
