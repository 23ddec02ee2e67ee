//! The changes that `postbox consumers` makes: adding and removing a consumer, and what its other changes share.

use crate::database::link::Link;
use crate::database::log::Operation;
use crate::database::queue::{HAS_STEPPED_ASIDE, IN_LANE};
use crate::roster::consumer::StoredConsumer;
use crate::roster::declaration::Options;
use crate::roster::recognition::Recognition;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const ACTION: &str = "change the consumer";
/// How long a change waits for running handlers.
const HANDLER_WAIT: Duration = Duration::from_secs(45);
const HANDLER_POLL: Duration = Duration::from_millis(100);

impl Link {
    /// Calls `declare_consumer` with each of `declarations`. Without a record, it only tests whether the database accepts them.
    pub(crate) async fn add(
        &self,
        name: &str,
        declarations: &[Options],
        record: Option<Operation<'_>>,
    ) -> Result<(), SourceError> {
        let calls = join(declarations.iter().map(|options| self.call_with_sql("declare_consumer", name, options)), ";");
        let end = record.map_or("ROLLBACK".into(), |record| self.queue.record_sql(record) + "; COMMIT");

        self.query("declare the consumer", format!("BEGIN; {calls}; {end}")).await.map(drop)
    }

    /// Calls `set_consumer`, and gives its record the operator and the reason. Fails if the consumer has changed since it
    /// was read, because a type that was added meanwhile would be removed.
    pub(crate) async fn set(
        &self,
        consumer: &StoredConsumer,
        lists: &Options,
        record: Operation<'_>,
    ) -> Result<(), SourceError> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let name = queue.dialect.literal(&consumer.name);

        let lock_consumer = format!(
            "BEGIN;
             {lock_receiver};
             SELECT revision
             FROM {schema}.queue_consumer
             WHERE consumer = {name}
             FOR UPDATE",
            lock_receiver = queue.lock_receiver_sql(&name),
        );
        let revision = self.query(ACTION, lock_consumer).await?.last().map(|row| row.int(0)).transpose()?;
        if revision != Some(consumer.revision) {
            return Err(refused("the consumer has just changed; hint: repeat the command"));
        }

        let set_lists = format!(
            "{call};
             UPDATE {schema}.queue_operation
             SET who = {who}, why = {why}, selection = {selection}
             WHERE id = {last_id};
             COMMIT",
            call = self.call_with_sql("set_consumer", &consumer.name, lists),
            who = queue.dialect.literal(record.who),
            why = queue.dialect.optional(record.why),
            selection = queue.dialect.literal(record.selection),
            last_id = if queue.dialect == Dialect::Postgres { "lastval()" } else { "last_insert_id()" },
        );
        self.query(ACTION, set_lists).await.map(drop)
    }

    pub(super) fn call_with_sql(&self, routine: &str, name: &str, options: &Options) -> String {
        let queue = &self.queue;
        let arguments = queue.dialect.literals([name, &serde_json::json!(options).to_string()]);
        format!("{} {}.{routine}{arguments}", queue.call_sql(), queue.schema)
    }

    /// The number of unapplied events that the consumer wants now, and would give up with only these types.
    pub(crate) async fn queued_beyond(&self, consumer: &StoredConsumer, types: &[String]) -> Result<u64, SourceError> {
        let queue = &self.queue;
        let count_events = format!(
            "SELECT count(*)
             FROM {schema}.queue
             WHERE {own_rows} AND state <> 'discarded' AND ({is_wanted} OR {HAS_STEPPED_ASIDE}) AND NOT {is_kept}",
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(&consumer.name)),
            is_wanted = queue.has_type_sql("event_type", consumer.event_types().as_deref()),
            is_kept = queue.has_type_sql("event_type", Some(types)),
        );
        Ok(self.query("count the queue", count_events).await?[0].int(0)?.unsigned_abs())
    }

    /// The types of the events that have stepped aside.
    pub(crate) async fn types_aside(&self, consumer: &str) -> Result<Vec<String>, SourceError> {
        let list_types = format!(
            "SELECT DISTINCT {event_type}
             FROM {schema}.queue
             WHERE {own_rows} AND {HAS_STEPPED_ASIDE}",
            event_type = self.queue.dialect.exact("event_type"),
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(self.query("read the queue's types", list_types).await?.iter().map(|row| row.text(0)).collect())
    }

    /// Makes sure that the consumer exists, so that it can be paused before it gets its first event.
    pub(crate) async fn create(&self, name: &str) -> Result<(), SourceError> {
        let statements =
            self.queue.create_consumer_sql(&self.queue.dialect.literal(name), Recognition::default(), false);
        self.transaction(ACTION, statements).await.map(drop)
    }

    pub(crate) async fn record(&self, operation: Operation<'_>) -> Result<(), SourceError> {
        self.query("record the operation", self.queue.record_sql(operation)).await.map(drop)
    }

    /// The number of events in a consumer's queue, counted up to `limit`. Discarded ones count too.
    pub async fn queued(&self, consumer: &str, limit: u32) -> Result<u64, SourceError> {
        let count_events = format!(
            "SELECT count(*)
             FROM (
               SELECT 1 AS one
               FROM {schema}.queue
               WHERE {own_rows}
               LIMIT {limit}
             ) counted",
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(self.query("count the queue", count_events).await?[0].int(0)?.unsigned_abs())
    }

    /// Deletes the queue and the declarations of the record's consumer, which must be paused. Its inbox and its
    /// positions stay, so a consumer that comes back repeats nothing. The deleted events count as ignored.
    pub(crate) async fn remove(&self, record: Operation<'_>) -> Result<(), SourceError> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let consumer = record.consumer;
        let own_rows = queue.consumers_sql(Some(consumer));

        let unsubscribe = format!(
            "UPDATE {schema}.queue_consumer
             SET is_subscribed = FALSE, renamed_to = NULL, may_replace = NULL, split_into = NULL, event_types = NULL,
               revision = revision + 1
             WHERE {own_rows}"
        );
        let name = queue.dialect.literal(consumer);
        let mark_ignored =
            self.mark_ignored_sql(&name, &format!("{schema}.queue WHERE {own_rows} AND state <> 'discarded'"));

        let mut statements = vec![unsubscribe, mark_ignored, queue.mark_backfill_sql(consumer, false)];
        statements.extend(self.clear_sql(consumer));
        statements.push(self.release_lease_sql(consumer));
        statements.push(queue.record_sql(record));

        self.exclusively(&[consumer], "TRUE", statements).await
    }

    /// Deletes a consumer's events and declarations.
    pub(super) fn clear_sql(&self, consumer: &str) -> Vec<String> {
        let schema = &self.queue.schema;
        let own_rows = self.queue.consumers_sql(Some(consumer));

        let tables = ["queue", "queue_lane", "queue_declaration", "queue_unhandled"];
        let tables = tables.into_iter().chain(self.pieces_table());
        tables.map(|table| format!("DELETE FROM {schema}.{table} WHERE {own_rows}")).collect()
    }

    /// Copies all events that a paused consumer has yet to inherit into its queue, where a command can see them.
    pub(super) async fn inherit_all(&self, consumer: &str) -> Result<(), SourceError> {
        let queue = &self.queue;
        let name = queue.dialect.literal(consumer);

        let inherit_page = match queue.dialect {
            Dialect::Postgres => format!("SELECT {}.queue_inherit_page({name}, NULL)", queue.schema),
            Dialect::MySql => format!("CALL {}.queue_inherit_page({name}, NULL, @postbox_is_complete)", queue.schema),
        };

        self.transaction(ACTION, queue.admit_sql(consumer).into()).await?;
        while self.has_row("queue_unhandled", consumer, "inherit_through IS NOT NULL").await? {
            self.transaction(ACTION, vec![queue.lock_receiver_sql(&name), inherit_page.clone()]).await?;
        }
        Ok(())
    }

    /// Makes `queue_unhandled` agree with the events of the consumer `name`, a literal, after they have moved.
    pub(super) fn relist_unhandled_sql(&self, name: &str) -> Vec<String> {
        let schema = &self.queue.schema;
        vec![
            format!("DELETE FROM {schema}.queue_unhandled WHERE consumer = {name}"),
            format!("{} {schema}.queue_find_aside({name})", self.queue.call_sql()),
        ]
    }

    /// The next worker blocks a lane whose first event is dead.
    pub(super) fn rebuild_lanes_sql(&self, condition: &str) -> Vec<String> {
        let schema = &self.queue.schema;
        let now = self.queue.dialect.current_timestamp();
        let add_lanes = format!(
            "INSERT INTO {schema}.queue_lane (consumer, lane, head, due_at)
             SELECT h.consumer, h.lane, h.id, greatest(coalesce(e.retry_at, {now}), {now})
             FROM (
               SELECT consumer, lane, min(id) AS id
               FROM {schema}.queue
               WHERE {condition} AND {IN_LANE}
               GROUP BY consumer, lane
             ) h
             JOIN {schema}.queue e ON e.consumer = h.consumer AND e.lane = h.lane AND e.id = h.id"
        );

        vec![format!("DELETE FROM {schema}.queue_lane WHERE {condition}"), add_lanes]
    }

    /// Returns once no handler of a paused consumer runs.
    pub(super) async fn wait_for_handlers(&self, consumer: &str) -> Result<(), SourceError> {
        self.exclusively(&[consumer], "FALSE", vec!["SELECT 1".into()]).await
    }

    /// Runs one transaction during which no event of these paused consumers arrives, or is leased. `lanes` is the
    /// condition for the lanes that it changes.
    pub(super) async fn exclusively(
        &self,
        consumers: &[&str],
        lanes: &str,
        statements: Vec<String>,
    ) -> Result<(), SourceError> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let own_rows = format!("consumer IN {}", queue.dialect.literals(consumers));

        let mut lock = String::from("BEGIN;");
        // A stream locks the receivers' rows in this order too.
        for name in BTreeSet::from_iter(consumers).into_iter().map(|name| queue.dialect.literal(name)) {
            lock += &format!("{}; {};", queue.lock_receiver_sql(&name), queue.settle_sql(&name));
        }

        // On PostgreSQL, workers do not lock the receiver's row, but they skip locked lanes. A worker that is closing a lease may
        // hold its lane and wait for this transaction, so the lanes are locked only if there is no lease.
        let count_leases = format!("SELECT count(*) FROM {schema}.queue_lease WHERE {own_rows}");
        let first_count = match queue.dialect {
            Dialect::Postgres => format!(
                "SELECT ({count_leases}), count(*)
                 FROM (
                   SELECT
                   FROM {schema}.queue_lane
                   WHERE {own_rows} AND {lanes} AND ({count_leases}) = 0
                   ORDER BY lane
                   FOR UPDATE
                 ) l"
            ),
            Dialect::MySql => count_leases.clone(),
        };
        lock += &format!("{first_count}; {count_leases}");

        let deadline = Instant::now() + HANDLER_WAIT;
        while self.query(ACTION, lock.clone()).await?.iter().rev().take(2).any(|leases| leases.text(0) != "0") {
            self.query(ACTION, "COMMIT".into()).await?;
            if Instant::now() >= deadline {
                return Err(refused("a handler is still running; hint: stop its worker, and repeat the command"));
            }
            sleep(HANDLER_POLL).await;
        }

        self.query(ACTION, format!("{}{}; COMMIT", self.hash_joins_sql(), statements.join(";"))).await.map(drop)
    }

    /// Precedes statements that join whole queues. With the statistics of a drained one, any other join is quadratic.
    pub(super) fn hash_joins_sql(&self) -> &'static str {
        match self.queue.dialect {
            Dialect::Postgres => "SET LOCAL enable_nestloop = off; SET LOCAL enable_mergejoin = off; ",
            Dialect::MySql => "",
        }
    }

    /// Records events as ignored by the consumer `name`, a literal. `rows` is what follows `FROM` in a query for them.
    pub(super) fn mark_ignored_sql(&self, name: &str, rows: &str) -> String {
        format!(
            "INSERT INTO {schema}.queue_ignored (consumer, event_id, event_type, ignored_at)
             SELECT {name}, k.event_id, left(k.event_type, 255), {now}
             FROM (SELECT DISTINCT event_id, event_type FROM {rows}) k
             {or_keep}",
            schema = self.queue.schema,
            now = self.queue.dialect.current_timestamp(),
            or_keep = self.or_keep_sql("queue_ignored"),
        )
    }

    /// Ends an `INSERT .. SELECT` that leaves the existing rows of this table as they are.
    pub(crate) fn or_keep_sql(&self, table: &str) -> String {
        match self.queue.dialect {
            Dialect::Postgres => "ON CONFLICT DO NOTHING".into(),
            Dialect::MySql => format!("ON DUPLICATE KEY UPDATE {table}.consumer = {table}.consumer"),
        }
    }

    pub(super) fn pieces_table(&self) -> Option<&'static str> {
        (self.queue.dialect == Dialect::MySql).then_some("queue_piece")
    }
}
