//! Reads the roster.

use super::consumer::StoredConsumer;
use super::declaration::{Declaration, DeclarerKind, Options, RESTART_US, is_rate, policy_columns};
use super::heartbeats::SILENCE_MAX;
use super::heartbeats::{HEARTBEAT_AGE_MAX, Unlisted};
use super::list::Roster;
use crate::database::link::Link;
use crate::database::queue::{HELD_BY_MOVE_US, Queue};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;
use serde_json::{Map, Value, json};

const ACTION: &str = "list the consumers";

impl Link {
    /// Fails if the queue needs a migration.
    pub async fn roster(&self) -> Result<Roster, SourceError> {
        let queue = &self.queue;
        let version = self.version().await?;
        if version == 0 {
            return Ok(Roster::default());
        }
        queue.require_current("queue", version)?;

        // The digest comes first. After a change between these statements, the guard fails, and the caller reads again.
        let digest = queue.digest_sql();
        let summary = format!("SELECT {digest}, {}", queue.dialect.now());

        let statements = [summary, queue.read_consumers_sql(), queue.read_declarations_sql()];
        let rows = self.query(ACTION, statements.join(";")).await?;
        let now = rows[0].int(1)?;
        let mut guard = format!("({}) = {version} AND {digest} = '{}'", queue.version_sql("queue"), rows[0].text(0));

        let mut consumers: Vec<StoredConsumer> = Vec::new();
        for row in &rows[1..] {
            if row.text("row_type") == "consumer" {
                consumers.push(consumer(row, now)?);
            } else if let Some(owner) = consumers.iter_mut().find(|consumer| consumer.name == row.text("consumer")) {
                owner.declarations.push(declaration(row, now)?);
            }
        }

        let filtering = consumers.iter().filter(|consumer| consumer.unlisted() == Unlisted::IgnoreWhileWorkersRun);
        let filtering = Vec::from_iter(filtering.map(|consumer| &consumer.name));
        if !filtering.is_empty() {
            guard += &format!(" AND {}", queue.have_filtering_workers_sql(&filtering));
        }

        Ok(Roster { consumers, now, guard: Some(guard) })
    }

    /// Whether the consumer still has this name, and the row that a batch locks.
    pub(crate) async fn can_receive(&self, consumer: &str) -> Result<bool, SourceError> {
        let find_rows = format!(
            "SELECT 1
             FROM {schema}.queue_receiver r
             JOIN {schema}.queue_consumer c ON c.consumer = r.consumer
             WHERE r.consumer = {name} AND c.renamed_to IS NULL",
            schema = self.queue.schema,
            name = self.queue.dialect.literal(consumer),
        );
        Ok(!self.query(ACTION, find_rows).await?.is_empty())
    }

    /// Whether the roster would still send the same events to the same consumers.
    pub(crate) async fn is_current(&self, roster: &Roster) -> Result<bool, SourceError> {
        let Some(guard) = &roster.guard else { return Ok(self.version().await? == 0) };

        self.query(ACTION, format!("SELECT {}", self.queue.dialect.flag(guard))).await?[0].flag(0)
    }
}

impl Queue {
    /// A hash of all subscriptions and revisions, as text.
    fn digest_sql(&self) -> String {
        let entry = "concat_ws('/', l.consumer, l.revision, l.is_subscribed)";
        let sum = match self.dialect {
            Dialect::Postgres => format!("sum(hashtextextended({entry}, 0))"),
            Dialect::MySql => format!("sum(CAST(conv(left(sha2({entry}, 256), 15), 16, 10) AS UNSIGNED))"),
        };

        format!("(SELECT concat(count(*), '/', coalesce({sum}, 0)) FROM {}.queue_consumer l)", self.schema)
    }

    /// Selects from the running workers `w` that meet the condition.
    fn running_workers_sql(&self, columns: &str, condition: &str) -> String {
        format!(
            "SELECT {columns}
             FROM {schema}.queue_worker w
             WHERE {condition} AND w.seen_at > {now} - INTERVAL '{seconds}' SECOND",
            schema = self.schema,
            now = self.dialect.current_timestamp(),
            seconds = HEARTBEAT_AGE_MAX.as_secs(),
        )
    }

    /// The condition that workers of all these consumers are running, and that each of them gets only some types.
    fn have_filtering_workers_sql(&self, names: &[&String]) -> String {
        // concat() leaves the planner one scan of the small table, instead of a lookup for each consumer.
        let are_theirs = format!("concat(w.consumer) IN {}", self.dialect.literals(names));
        let all_filter =
            format!("count(DISTINCT concat(w.consumer)) = {} AND count(*) = count(w.event_types)", names.len());

        format!("({})", self.running_workers_sql(&all_filter, &are_theirs))
    }

    /// The last heartbeat of the worker `w`, in microseconds. If it holds a lease, its handlers' time limit is added.
    fn active_until_sql(&self) -> String {
        format!(
            "{seen_at} + CASE
               WHEN w.seen_at < {now} - INTERVAL '{seconds}' SECOND AND EXISTS (
                 SELECT 1
                 FROM {schema}.queue_lease s
                 WHERE s.consumer = w.consumer AND s.worker = w.id AND concat(s.state) = 'open')
               THEN coalesce(w.timeout_ms, 0) * 1e3
               ELSE 0
             END",
            seen_at = self.dialect.micros("w.seen_at"),
            now = self.dialect.current_timestamp(),
            seconds = HEARTBEAT_AGE_MAX.as_secs(),
            schema = self.schema,
        )
    }

    /// Selects what [`consumer`] reads.
    fn read_consumers_sql(&self) -> String {
        let schema = &self.schema;
        let dialect = self.dialect;
        let all_filter =
            self.running_workers_sql("count(*) > 0 AND count(*) = count(w.event_types)", "w.consumer = c.consumer");
        let wants_all_types = match dialect {
            Dialect::Postgres => format!("{schema}.queue_wants_all(c.consumer, true)"),
            Dialect::MySql => {
                format!(
                    "c.consumer IN (SELECT t.consumer FROM {schema}.queue_wanted t WHERE t.with_replaced AND t.wants_all)"
                )
            }
        };

        format!(
            "SELECT 'consumer' AS row_type, c.consumer, c.revision, c.renamed_to, c.may_replace, c.event_types,
               c.attempts_max, c.backoff_ms, c.backoff_max_ms, c.lease_ms, c.rate,
               {dead_blocks} AS dead_blocks,
               {is_new} AS is_new,
               {is_ordered} AS is_ordered,
               {wants_all_types} AS wants_all_types,
               {has_filtering_workers} AS has_filtering_workers,
               CASE WHEN c.is_subscribed THEN 1 WHEN NOT c.is_subscribed THEN 0 END AS is_subscribed,
               (SELECT max({active_until}) FROM {schema}.queue_worker w WHERE w.consumer = c.consumer) AS active_until,
               (SELECT r.expires_us FROM {schema}.queue_receiver r WHERE r.consumer = c.consumer) AS expires_us
             FROM {schema}.queue_consumer c
             ORDER BY c.consumer",
            dead_blocks = dialect.flag("c.dead_blocks"),
            is_new = dialect.flag("c.is_new"),
            is_ordered = dialect.flag("c.is_ordered"),
            wants_all_types = dialect.flag(&wants_all_types),
            has_filtering_workers = dialect.flag(&format!("({all_filter})")),
            active_until = self.active_until_sql(),
        )
    }

    /// Selects what [`declaration`] reads.
    fn read_declarations_sql(&self) -> String {
        format!(
            "SELECT 'declaration' AS row_type, d.consumer, {declarer} AS declarer, d.kind, d.options,
               d.declared_us, d.first_us, d.live_until_us, d.replaced_us, {active_until} AS active_until
             FROM {schema}.queue_declaration d
             LEFT JOIN {schema}.queue_worker w ON w.consumer = d.consumer AND w.id = d.declarer",
            declarer = self.uuid_text_sql("d.declarer"),
            active_until = self.active_until_sql(),
            schema = self.schema,
        )
    }
}

/// Until when a worker with this heartbeat counts as alive.
fn alive_until(seen_at: Option<i64>) -> i64 {
    seen_at.map_or(0, |at| at + SILENCE_MAX.as_micros() as i64)
}

fn consumer(row: &Row, now: i64) -> Result<StoredConsumer, SourceError> {
    let listed_types = row.optional_text("event_types").map(|list| serde_json::from_str(&list)).transpose();

    let mut policy = Map::new();
    for (column, default) in policy_columns() {
        let value = match default {
            Value::Bool(_) => json!(row.flag(column)?),
            Value::Number(_) => json!(row.int(column)?),
            _ => json!(row.optional_string(column)),
        };
        policy.insert(column.into(), value);
    }

    Ok(StoredConsumer {
        name: row.text("consumer"),
        revision: row.int("revision")?,
        renamed_to: row.optional_string("renamed_to"),
        is_new: row.flag("is_new")?,
        may_replace: row.optional_string("may_replace"),
        is_unordered: !row.flag("is_ordered")?,
        listed_types: listed_types.map_err(|_| unreadable(row))?,
        wants_all_types: row.flag("wants_all_types")?,
        is_subscribed: row.optional_int("is_subscribed")?.map(|flag| flag == 1),
        has_live_worker: alive_until(row.micros("active_until")?) > now,
        has_live_receiver: row.optional_int("expires_us")?.is_some_and(|at| at > now && at != HELD_BY_MOVE_US),
        has_filtering_workers: row.flag("has_filtering_workers")?,
        policy,
        declarations: Vec::new(),
    })
}

fn declaration(row: &Row, now: i64) -> Result<Declaration, SourceError> {
    let kind = DeclarerKind::ALL.into_iter().find(|kind| kind.name() == row.text("kind"));
    let seen_at = row.micros("active_until")?;
    let live_until = row.int("live_until_us")?.max(alive_until(seen_at));

    // MySQL accepts a repeated key, of which only a `Value` keeps one.
    let options = serde_json::from_str(&row.text("options")).and_then(serde_json::from_value);
    let mut options: Options = options.map_err(|_| unreadable(row))?;

    // The policy's values go into statements. The options also hold the ids of the process and, on MySQL, of the worker.
    options.policy.retain(|key, value| match &**key {
        "rate" => value.is_null() || value.as_str().is_some_and(is_rate),
        "order" => value.is_null() || value.is_string(),
        _ => value.is_u64() || value.is_boolean(),
    });

    Ok(Declaration {
        declarer: row.text("declarer").parse().map_err(|_| unreadable(row))?,
        kind: kind.ok_or_else(|| unreadable(row))?,
        options,
        declared_at: row.int("declared_us")?,
        first_at: row.int("first_us")?,
        live_until,
        replaced_at: row.optional_int("replaced_us")?,
        is_live: live_until > now,
        is_recent: live_until > now - RESTART_US,
        has_worker: seen_at.is_some(),
    })
}

fn unreadable(row: &Row) -> SourceError {
    refused(format!(
        "consumer {} has a row in queue_{} that this release cannot read; hint: if it was edited, restore it",
        row.text("consumer"),
        row.text("row_type")
    ))
}
