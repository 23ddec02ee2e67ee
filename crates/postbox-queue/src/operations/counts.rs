//! Counts the queued events in each state, at a cost that does not grow with the backlog.
//!
//! The oldest events of each group are counted exactly, so the oldest time is exact too, and so is a group with few events. The
//! count of a larger group is estimated from a sample. The groups in which a problem could hide are never estimated.

use crate::database::events::{Group, Rows};
use crate::database::queue::{HAS_STEPPED_ASIDE, Queue};
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;

const ACTION: &str = "count the queued events";

/// A group with more events is estimated.
pub(super) const EXACT_MAX: u64 = 10_000;
/// The stored states in which a few failing, late or stepped-aside events can stand among many harmless ones.
const ALWAYS_EXACT: [&str; 3] = ["suspect", "skipped", "aside"];
/// The size of PostgreSQL's sample. For a group that fills the table, the estimate is usually within ten percent.
const SAMPLE_BYTES: u64 = 2 << 20;

/// What [`Queue::events_sql`] and the counts read of a row. An event steps aside only if its type has at most 255 characters.
const COLUMNS: &str = "e.consumer, e.lane, e.id, e.state, e.reason, e.last_outcome, e.received_at, e.retry_at,
    left(e.event_type, 255) AS event_type";

/// The number of a consumer's events that are alike.
pub(super) struct Count {
    pub(super) kind: Kind,
    pub(super) events: u64,
    pub(super) is_estimate: bool,
    /// When the oldest arrived, in microseconds since the Unix epoch.
    pub(super) oldest_at: Option<i64>,
}

#[derive(PartialEq)]
pub(super) struct Kind {
    pub(super) consumer: String,
    stored_state: String,
    /// The state that operators see.
    pub(super) state: String,
    /// Whether they wait in their lanes for a handler.
    pub(super) is_unhandled: bool,
    /// Whether they are dead because their aggregates moved on while they had no handler.
    pub(super) is_late: bool,
    /// Their type, if they have stepped aside.
    pub(super) type_aside: Option<String>,
}

impl Kind {
    fn group(&self) -> Group<'_> {
        Group { consumer: &self.consumer, stored_state: &self.stored_state }
    }
}

impl Queue {
    /// The counts of all configured consumers.
    pub(super) async fn count_events(&self) -> Result<Vec<Count>, SourceError> {
        let groups = Group::all(&self.consumers, &["pending", "waiting", "retry", "dead", "early"].map(String::from));
        let (exact, limited): (Vec<_>, Vec<_>) =
            groups.iter().partition(|group| ALWAYS_EXACT.contains(&group.stored_state));

        let mut counts = self.count_rows(&self.rows_in(&exact)).await?;
        let mut oldest = self.count_rows(&Rows::of(&self.oldest_sql(&limited, COLUMNS, EXACT_MAX + 1))).await?;

        for group in limited {
            let own = Vec::from_iter(oldest.extract_if(.., |count| count.kind.group() == group));
            counts.extend(if total(&own) > EXACT_MAX { self.estimate(group, own).await? } else { own });
        }
        Ok(counts)
    }

    /// Raises the counts of a large group's oldest events to those of the whole group.
    async fn estimate(&self, group: Group<'_>, mut counts: Vec<Count>) -> Result<Vec<Count>, SourceError> {
        for sampled in self.sample(group).await? {
            match counts.iter_mut().find(|count| count.kind == sampled.kind) {
                Some(count) => count.events = count.events.max(sampled.events),
                None => counts.push(sampled),
            }
        }
        for count in &mut counts {
            count.is_estimate = true;
        }

        if group.stored_state != "new" {
            return Ok(counts);
        }

        // Beside a backlog, usually only a few events wait or were deferred. A sample would miss those.
        let mut held = self.count_rows(&Rows::of(&self.held_sql(group.consumer))).await?;
        if total(&held) > EXACT_MAX {
            return Ok(counts);
        }

        let events = total(&counts) - total(&held);
        let oldest_at =
            counts.iter().filter(|count| count.kind.state != "applied").filter_map(|count| count.oldest_at).min();
        let kind = Kind { state: "pending".into(), ..counts.swap_remove(0).kind };

        held.push(Count { kind, events, is_estimate: true, oldest_at });
        Ok(held)
    }

    /// A subquery with the consumer's new events in the lanes that are not due.
    fn held_sql(&self, consumer: &str) -> String {
        let schema = &self.schema;
        let events = match self.dialect {
            // concat() and the offset leave the planner only the primary key.
            Dialect::Postgres => format!(
                "CROSS JOIN LATERAL (
                   SELECT *
                   FROM {schema}.queue
                   WHERE consumer = l.consumer AND lane = l.lane AND concat(state) = 'new'
                   OFFSET 0) e"
            ),
            Dialect::MySql => format!(
                "STRAIGHT_JOIN {schema}.queue e FORCE INDEX (queue_state)
                   ON e.consumer = l.consumer AND e.state = 'new' AND e.lane = l.lane"
            ),
        };

        format!(
            "(SELECT {COLUMNS}
              FROM {schema}.queue_lane l{by_due}
              {events}
              WHERE l.consumer = {name} AND l.due_at > {now}
              ORDER BY l.due_at
              LIMIT {limit})",
            by_due = self.dialect.force_index("queue_lane_due"),
            name = self.dialect.literal(consumer),
            now = self.dialect.current_timestamp(),
            limit = EXACT_MAX + 1,
        )
    }

    /// Those of the groups that have more than [`EXACT_MAX`] events.
    pub(super) async fn large_groups<'a>(&self, groups: &[Group<'a>]) -> Result<Vec<Group<'a>>, SourceError> {
        if groups.is_empty() {
            return Ok(Vec::new());
        }

        let find_large = format!(
            "SELECT consumer, state
             FROM {oldest} oldest
             GROUP BY consumer, state
             HAVING count(*) > {EXACT_MAX}",
            oldest = self.oldest_sql(groups, "e.consumer, e.state", EXACT_MAX + 1),
        );
        let rows = self.query_by_index(ACTION, find_large).await?;

        let is_large = |group: &Group<'_>| {
            rows.iter().any(|row| row.text(0) == group.consumer && row.text(1) == group.stored_state)
        };
        Ok(groups.iter().copied().filter(is_large).collect())
    }

    /// The counts of a sample, scaled to the size of the group.
    async fn sample(&self, group: Group<'_>) -> Result<Vec<Count>, SourceError> {
        let schema = &self.schema;
        let Rows { table, condition, .. } = self.rows_in(&[group]);

        let (sample, factor) = match self.dialect {
            // The seed keeps the estimate steady while the table does not change.
            Dialect::Postgres => {
                let read_size =
                    format!("SELECT pg_relation_size({})", self.dialect.literal(&format!("{schema}.queue")));
                let bytes = self.query(ACTION, read_size).await?[0].int(0)?;
                let factor = (bytes as f64 / SAMPLE_BYTES as f64).max(1.0);

                let percent = 100.0 / factor;
                (format!("{table} TABLESAMPLE SYSTEM ({percent}) REPEATABLE (0) WHERE {condition}"), factor)
            }
            // MySQL takes no samples, but the order of the lanes is random.
            Dialect::MySql => (
                format!(
                    "{schema}.queue e FORCE INDEX (queue_state) WHERE {condition} ORDER BY e.lane LIMIT {EXACT_MAX}"
                ),
                self.size_on_mysql(group).await? as f64 / EXACT_MAX as f64,
            ),
        };

        let mut counts = self.count_rows(&Rows::of(&format!("(SELECT {COLUMNS} FROM {sample})"))).await?;
        for count in &mut counts {
            count.events = (count.events as f64 * factor) as u64;
        }
        Ok(counts)
    }

    /// The optimizer's estimate of the group's size.
    async fn size_on_mysql(&self, Group { consumer, stored_state }: Group<'_>) -> Result<i64, SourceError> {
        let name = self.dialect.literal(consumer);
        let rows =
            format!("EXPLAIN FORMAT = TRADITIONAL SELECT 1 FROM {}.queue FORCE INDEX (queue_state)", self.schema);
        let explain = format!(
            "{rows};
             {rows} WHERE consumer = {name} AND state = '{stored_state}';
             {rows} WHERE consumer <> {name} OR consumer = {name} AND state <> '{stored_state}'"
        );

        let plans = self.query(ACTION, explain).await?;
        let table = plans[0].int("rows")?;
        let own = plans[1].int("rows")?;
        let others = plans[2].int("rows")?;

        // InnoDB never estimates more than half of the table for a range.
        Ok(if own >= table / 2 { own.max(table - others) } else { own })
    }

    async fn count_rows(&self, rows: &Rows) -> Result<Vec<Count>, SourceError> {
        let dialect = self.dialect;
        let count_kinds = format!(
            "SELECT consumer, stored_state, state,
               {is_unhandled} AS is_unhandled,
               {is_late} AS is_late,
               CASE WHEN {HAS_STEPPED_ASIDE} THEN {event_type} END AS type_aside,
               count(*) AS events,
               {oldest_at} AS oldest_at
             FROM {events}
             GROUP BY 1, 2, 3, 4, 5, 6",
            is_unhandled = dialect.flag("stored_state = 'suspect' AND last_outcome = 'unhandled'"),
            is_late = dialect.flag("stored_state = 'skipped' AND last_outcome = 'overtaken'"),
            event_type = dialect.exact("event_type"),
            oldest_at = dialect.micros("min(received_at)"),
            events = self.events_sql(rows, "e.last_outcome, e.event_type"),
        );
        self.query_by_index(ACTION, count_kinds).await?.iter().map(read_count).collect()
    }
}

fn total(counts: &[Count]) -> u64 {
    counts.iter().map(|count| count.events).sum()
}

fn read_count(row: &Row) -> Result<Count, SourceError> {
    let kind = Kind {
        consumer: row.text("consumer"),
        stored_state: row.text("stored_state"),
        state: row.text("state"),
        is_unhandled: row.flag("is_unhandled")?,
        is_late: row.flag("is_late")?,
        type_aside: row.optional_string("type_aside"),
    };
    Ok(Count {
        kind,
        events: row.int("events")?.unsigned_abs(),
        is_estimate: false,
        oldest_at: row.micros("oldest_at")?,
    })
}
