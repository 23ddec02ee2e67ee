//! Reads the roster.

use super::consumer::StoredConsumer;
use super::declaration::{Declaration, DeclarerKind, Options, RESTART_US, is_rate, policy_columns};
use super::heartbeats::SILENCE_MAX;
use super::heartbeats::{HEARTBEAT_AGE_MAX, Unlisted};
use super::list::Roster;
use crate::database::columns::Columns;
use crate::database::link::Link;
use crate::database::queue::Queue;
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
        queue.require_current(version)?;

        // The digest comes first. After a change between these statements, the guard fails, and the caller reads again.
        let digest = queue.digest_sql();
        let summary = format!("SELECT {digest}, {}", queue.dialect.now());

        let consumer_columns = queue.consumer_columns();
        let declaration_columns = queue.declaration_columns();
        let read_consumers = format!(
            "SELECT {consumer_columns}
             FROM {schema}.queue_consumer c
             ORDER BY c.consumer",
            schema = queue.schema,
        );
        let read_declarations = format!(
            "SELECT {declaration_columns}
             FROM {schema}.queue_declaration d
             LEFT JOIN {schema}.queue_worker w ON w.consumer = d.consumer AND w.id = d.declarer",
            schema = queue.schema,
        );

        let statements = [summary, read_consumers, read_declarations];
        let rows = self.query(ACTION, statements.join(";")).await?;
        let now = rows[0].int(1)?;
        let mut guard = format!("({}) = {version} AND {digest} = '{}'", queue.version_sql(), rows[0].text(0));

        let mut consumers: Vec<StoredConsumer> = Vec::new();
        for row in &rows[1..] {
            if row.text(0) == "consumer" {
                consumers.push(consumer(row, &consumer_columns, now)?);
            } else if let Some(owner) = consumers.iter_mut().find(|consumer| consumer.name == row.text(1)) {
                owner.declarations.push(declaration(row, &declaration_columns, now)?);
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
            now = self.now_sql(),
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
            now = self.now_sql(),
            seconds = HEARTBEAT_AGE_MAX.as_secs(),
            schema = self.schema,
        )
    }

    /// The columns of the consumer `c`. Like those of a declaration, they begin with the table and the consumer's name.
    fn consumer_columns(&self) -> Columns {
        let schema = &self.schema;
        let dialect = self.dialect;
        let seen_at = format!("max({})", self.active_until_sql());
        let all_filter =
            self.running_workers_sql("count(*) > 0 AND count(*) = count(w.event_types)", "w.consumer = c.consumer");

        Columns::new([
            ("table", "'consumer'".into()),
            ("consumer", "c.consumer".into()),
            ("revision", "c.revision".into()),
            ("renamed_to", "c.renamed_to".into()),
            ("is_new", dialect.flag("c.is_new")),
            ("may_replace", "c.may_replace".into()),
            ("is_ordered", dialect.flag("c.is_ordered")),
            ("event_types", "c.event_types".into()),
            ("is_subscribed", "CASE WHEN c.is_subscribed THEN 1 WHEN NOT c.is_subscribed THEN 0 END".into()),
            ("seen_at", format!("(SELECT {seen_at} FROM {schema}.queue_worker w WHERE w.consumer = c.consumer)")),
            (
                "expires_at",
                format!("(SELECT r.expires_us FROM {schema}.queue_receiver r WHERE r.consumer = c.consumer)"),
            ),
            ("has_filtering_workers", dialect.flag(&format!("({all_filter})"))),
            ("attempts_max", "c.attempts_max".into()),
            ("backoff_ms", "c.backoff_ms".into()),
            ("backoff_max_ms", "c.backoff_max_ms".into()),
            ("lease_ms", "c.lease_ms".into()),
            ("dead_blocks", dialect.flag("c.dead_blocks")),
            ("rate", "c.rate".into()),
        ])
    }

    /// The columns of the declaration `d`, whose worker is `w`.
    fn declaration_columns(&self) -> Columns {
        Columns::new([
            ("table", "'declaration'".into()),
            ("consumer", "d.consumer".into()),
            ("declarer", self.uuid_text_sql("d.declarer")),
            ("kind", "d.kind".into()),
            ("options", "d.options".into()),
            ("declared_at", "d.declared_us".into()),
            ("first_at", "d.first_us".into()),
            ("live_until", "d.live_until_us".into()),
            ("replaced_at", "d.replaced_us".into()),
            ("lapsed_at", "d.lapsed_us".into()),
            ("seen_at", self.active_until_sql()),
        ])
    }
}

/// Until when a worker with this heartbeat counts as alive.
fn alive_until(seen_at: Option<i64>) -> i64 {
    seen_at.map_or(0, |at| at + SILENCE_MAX.as_micros() as i64)
}

fn consumer(row: &Row, columns: &Columns, now: i64) -> Result<StoredConsumer, SourceError> {
    let listed_types = row.optional_text(columns.at("event_types")).map(|list| serde_json::from_str(&list)).transpose();

    let mut policy = Map::new();
    for (column, default) in policy_columns() {
        let value = match default {
            Value::Bool(_) => json!(row.flag(columns.at(column))?),
            Value::Number(_) => json!(row.int(columns.at(column))?),
            _ => json!(row.optional_string(columns.at(column))),
        };
        policy.insert(column.into(), value);
    }

    Ok(StoredConsumer {
        name: row.text(columns.at("consumer")),
        revision: row.int(columns.at("revision"))?,
        renamed_to: row.optional_string(columns.at("renamed_to")),
        is_new: row.flag(columns.at("is_new"))?,
        may_replace: row.optional_string(columns.at("may_replace")),
        is_unordered: !row.flag(columns.at("is_ordered"))?,
        listed_types: listed_types.map_err(|_| unreadable(row))?,
        is_subscribed: row.optional_int(columns.at("is_subscribed"))?.map(|flag| flag == 1),
        has_live_worker: alive_until(row.micros(columns.at("seen_at"))?) > now,
        // A move holds the lease without an end.
        has_live_receiver: row.optional_int(columns.at("expires_at"))?.is_some_and(|at| at > now && at < i64::MAX),
        has_filtering_workers: row.flag(columns.at("has_filtering_workers"))?,
        policy,
        declarations: Vec::new(),
    })
}

fn declaration(row: &Row, columns: &Columns, now: i64) -> Result<Declaration, SourceError> {
    let kind = DeclarerKind::ALL.into_iter().find(|kind| kind.name() == row.text(columns.at("kind")));
    let seen_at = row.micros(columns.at("seen_at"))?;
    let live_until = row.int(columns.at("live_until"))?.max(alive_until(seen_at));

    // MySQL accepts a repeated key, of which only a `Value` keeps one.
    let options = serde_json::from_str(&row.text(columns.at("options"))).and_then(serde_json::from_value);
    let mut options: Options = options.map_err(|_| unreadable(row))?;

    // The policy's values go into statements. The options also hold the ids of the process and, on MySQL, of the worker.
    options.policy.retain(|key, value| match &**key {
        "rate" => value.is_null() || value.as_str().is_some_and(is_rate),
        "order" => value.is_null() || value.is_string(),
        _ => value.is_u64() || value.is_boolean(),
    });

    Ok(Declaration {
        declarer: row.text(columns.at("declarer")).parse().map_err(|_| unreadable(row))?,
        kind: kind.ok_or_else(|| unreadable(row))?,
        options,
        declared_at: row.int(columns.at("declared_at"))?,
        first_at: row.int(columns.at("first_at"))?,
        live_until,
        replaced_at: row.optional_int(columns.at("replaced_at"))?,
        lapsed_at: row.optional_int(columns.at("lapsed_at"))?,
        is_live: live_until > now,
        is_recent: live_until > now - RESTART_US,
        has_worker: seen_at.is_some(),
    })
}

fn unreadable(row: &Row) -> SourceError {
    refused(format!(
        "consumer {} has a row in queue_{} that this release cannot read; hint: if it was edited, restore it",
        row.text(1),
        row.text(0)
    ))
}
