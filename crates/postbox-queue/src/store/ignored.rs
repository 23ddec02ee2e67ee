//! The record of the events that consumers have ignored because of their type.
//!
//! A consumer's own record is a row in its inbox and one in `queue_ignored`. A stream serves many consumers, so it stores one
//! shared row instead, which lists their names. A shared row counts for a consumer until its inbox has the event.
//!
//! A stream still gives each consumer its own record for one event of each type, once per [`SAMPLE_INTERVAL`]. These samples
//! tell the workers' warnings that the type was ignored, and bound the search among the shared rows.

use super::event::QueueEvent;
use super::receipts::{IDS_PER_QUERY, TYPE_CHARS_MAX};
use crate::database::link::Link;
use crate::database::queue::Queue;
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::time::Duration;
use uuid::Uuid;

const ACTION: &str = "record ignored events";
/// The value of `consumer` in a shared row.
pub(crate) const SHARED: &str = "";
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(3_600);
/// A statement takes no further rows beyond this size, so that it fits into MySQL's packet limit.
const STATEMENT_BYTES: usize = 1 << 20;

/// One batch's shared rows: each event's type, and its consumers' names. No name has a line feed.
#[derive(Default)]
pub(crate) struct SharedRows(BTreeMap<Uuid, (String, String)>);

impl SharedRows {
    pub(crate) fn add(&mut self, event: &QueueEvent, consumer: &str) {
        let new_row = || (String::from_iter(event.event_type.chars().take(TYPE_CHARS_MAX)), "\n".into());
        let (_, names) = self.0.entry(event.event_id).or_insert_with(new_row);

        names.extend([consumer, "\n"]);
    }
}

impl Queue {
    /// The condition that the shared row `row` counts for `consumer`.
    ///
    /// The inbox may have forgotten an event whose row is about to expire, so such a row does not count.
    pub(super) fn is_ignored_by_sql(&self, row: &str, consumer: &str) -> String {
        format!(
            "position({listed} IN {row}.consumers) > 0
             AND {row}.ignored_at > {retained_from} + INTERVAL '1' MINUTE
             AND (
               SELECT 1
               FROM {schema}.inbox i
               WHERE i.event_id = {row}.event_id AND i.consumer = {name}) IS NULL",
            listed = self.dialect.literal(&format!("\n{consumer}\n")),
            retained_from = self.retained_from_sql(),
            schema = self.schema,
            name = self.dialect.literal(consumer),
        )
    }

    /// Selects the ids and the types of the shared rows that count for `consumer`.
    pub(crate) fn shared_ignored_sql(&self, consumer: &str) -> String {
        format!(
            "SELECT g.event_id, g.event_type
             FROM {schema}.queue_ignored g
             WHERE g.consumer = '{SHARED}' AND {is_ignored}",
            schema = self.schema,
            is_ignored = self.is_ignored_by_sql("g", consumer),
        )
    }
}

impl Link {
    /// It is safe to repeat, and to call for a batch that is then refused.
    pub(crate) async fn store_shared(&self, SharedRows(rows): SharedRows) -> Result<(), SourceError> {
        let queue = &self.queue;
        let dialect = queue.dialect;
        let now = queue.dialect.current_timestamp();

        let mut lists: Vec<String> = Vec::new();
        for (event_id, (event_type, names)) in rows {
            let row = format!(
                "('{SHARED}', {event_id}, {event_type}, {now}, {names})",
                event_id = queue.uuid_sql(event_id),
                event_type = dialect.literal(&event_type),
                names = dialect.literal(&names),
            );
            match lists.last_mut() {
                Some(list) if list.len() < STATEMENT_BYTES => list.extend([",", &row]),
                _ => lists.push(row),
            }
        }

        // Another stream, or an earlier attempt, may have stored the event for other consumers.
        let or_extend = match dialect {
            Dialect::Postgres => {
                "ON CONFLICT (consumer, event_id) DO UPDATE
                 SET consumers = queue_ignored.consumers || excluded.consumers
                 WHERE position(excluded.consumers IN queue_ignored.consumers) = 0"
            }
            Dialect::MySql => {
                "ON DUPLICATE KEY UPDATE
                 consumers = IF(position(VALUES(consumers) IN consumers) = 0, concat(consumers, VALUES(consumers)), consumers)"
            }
        };

        for list in lists {
            let add_rows = format!(
                "INSERT INTO {schema}.queue_ignored (consumer, event_id, event_type, ignored_at, consumers)
                 VALUES {list}
                 {or_extend}",
                schema = queue.schema,
            );
            self.query(ACTION, add_rows).await?;
        }
        Ok(())
    }

    /// Adds to the consumers' totals of ignored events.
    pub(crate) async fn count_ignored(&self, counts: &BTreeMap<String, u64>) -> Result<(), SourceError> {
        let queue = &self.queue;
        let count = |(consumer, events): (&String, &u64)| {
            let name = queue.dialect.literal(consumer);
            format!("{} {}.queue_count({name}, 0, {events})", queue.call_sql(), queue.schema)
        };

        self.transaction(ACTION, counts.iter().map(count).collect()).await.map(drop)
    }

    /// Those of the events that the consumer has ignored because of their type.
    pub async fn ignored(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        let own = self.find_in("queue_ignored", consumer, events).await?;
        let shared = self.ignored_in_shared(consumer, events).await?;

        Ok([own, shared].concat())
    }

    /// Those of the events whose shared rows count for the consumer.
    pub(crate) async fn ignored_in_shared(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        let queue = &self.queue;
        let event_id = queue.uuid_text_sql("e.event_id");
        let is_ignored = queue.is_ignored_by_sql("e", consumer);
        let columns = format!("CASE WHEN {is_ignored} THEN {event_id} END");

        let mut found = Vec::new();
        for ids in events.chunks(IDS_PER_QUERY) {
            let find_events = self.lookup_sql(&columns, "queue_ignored", SHARED, ids);
            let rows = self.query("look up ignored events", find_events).await?;
            found.extend(rows.iter().filter_map(|row| row.text(0).parse::<Uuid>().ok()));
        }
        Ok(found)
    }

    /// The number of shared rows of this type that count for the consumer, up to `limit`. `since` is an SQL timestamp.
    pub(super) async fn count_shared(
        &self,
        consumer: &str,
        event_type: &str,
        since: &str,
        limit: usize,
    ) -> Result<u64, SourceError> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let event_type = queue.dialect.literal(event_type);
        let sampled_at = |aggregate: &str| {
            format!(
                "(SELECT {aggregate}(s.ignored_at)
                  FROM {schema}.queue_ignored s
                  WHERE s.consumer = {name} AND s.event_type = {event_type})",
                name = queue.dialect.literal(consumer),
            )
        };

        let count_rows = format!(
            "SELECT count(*)
             FROM (
               SELECT 1 AS one
               FROM {schema}.queue_ignored g
               WHERE g.consumer = '{SHARED}' AND g.event_type = {event_type} AND g.ignored_at > {since}
                 AND g.ignored_at BETWEEN {first_at} - {interval} AND {last_at} + {interval}
                 AND {is_ignored}
               LIMIT {limit}
             ) counted",
            first_at = sampled_at("min"),
            last_at = sampled_at("max"),
            interval = format_args!("INTERVAL '{}' SECOND", SAMPLE_INTERVAL.as_secs()),
            is_ignored = queue.is_ignored_by_sql("g", consumer),
        );
        Ok(self.query("look up ignored events", count_rows).await?[0].int(0)?.unsigned_abs())
    }

    /// Adds the new name to the shared rows that a stream has stored for the old one during a rename.
    pub(crate) async fn rename_in_shared(&self, old: &str, new: &str) -> Result<(), SourceError> {
        let queue = &self.queue;
        let add_name = format!(
            "UPDATE {schema}.queue_ignored
             SET consumers = concat(consumers, {entry})
             WHERE consumer = '{SHARED}' AND {is_ignored} AND position({listed} IN consumers) = 0",
            schema = queue.schema,
            entry = queue.dialect.literal(&format!("{new}\n")),
            is_ignored = queue.is_ignored_by_sql("queue_ignored", old),
            listed = queue.dialect.literal(&format!("\n{new}\n")),
        );
        self.query(ACTION, add_name).await.map(drop)
    }

    /// Runs [`Link::adopt_shared_sql`] in a transaction of its own.
    pub(crate) async fn adopt_shared(&self, consumer: &str, types: Option<&[String]>) -> Result<(), SourceError> {
        let mut statements = vec![self.queue.lock_receiver_sql(&self.queue.dialect.literal(consumer))];
        statements.extend(self.adopt_shared_sql(consumer, types));

        self.transaction(ACTION, statements).await.map(drop)
    }

    /// Gives a consumer its own record of the shared rows' events of these types. The receiver's row must be locked.
    pub(crate) fn adopt_shared_sql(&self, consumer: &str, types: Option<&[String]>) -> Vec<String> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let name = queue.dialect.literal(consumer);
        let shared =
            format!("{} AND {}", queue.shared_ignored_sql(consumer), queue.has_type_sql("g.event_type", types));

        // DISTINCT keeps MySQL from merging a derived table that reads the statement's own table.
        let unrecorded = format!(
            "(SELECT DISTINCT g.event_id
              FROM {schema}.queue_ignored g
              LEFT JOIN {schema}.inbox i ON i.event_id = g.event_id AND i.consumer = {name}
              WHERE g.consumer = {name} AND i.event_id IS NULL) k"
        );

        let add_rows = format!(
            "INSERT INTO {schema}.queue_ignored (consumer, event_id, event_type, ignored_at)
             SELECT {name}, k.event_id, k.event_type, {now}
             FROM (SELECT DISTINCT s.event_id, s.event_type FROM ({shared}) s) k
             {or_keep}",
            now = queue.dialect.current_timestamp(),
            or_keep = self.or_keep_sql("queue_ignored"),
        );
        let count_received = format!(
            "UPDATE {schema}.queue_receiver
             SET received = received + (SELECT count(*) FROM {unrecorded})
             WHERE consumer = {name}"
        );
        let add_to_inbox = format!(
            "INSERT INTO {schema}.inbox (event_id, consumer, accepted_at)
             SELECT k.event_id, {name}, {now}
             FROM {unrecorded}
             {or_keep}",
            now = queue.dialect.current_timestamp(),
            or_keep = self.or_keep_sql("inbox"),
        );
        vec![add_rows, count_received, add_to_inbox]
    }
}
