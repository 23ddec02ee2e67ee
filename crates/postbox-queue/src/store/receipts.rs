//! What a consumer's database remembers of past events: which have arrived, and which of those were only ignored.

use crate::database::link::Link;
use crate::database::queue::Queue;
use crate::roster::additions::Additions;
use crate::roster::consumer::StoredConsumer;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::collections::HashMap;
use std::time::Duration;
use uuid::Uuid;

const ACTION: &str = "look up past events";
/// `queue_ignored` stores this many characters of a type.
pub(super) const TYPE_CHARS_MAX: usize = 255;
pub(crate) const IDS_PER_QUERY: usize = 5_000;
/// The error that `set_consumer` gives to the events that it discards, so that an operator can select those.
pub(crate) const TYPE_REMOVED: &str = "its type was removed from the consumer";
const COUNTED_MAX: usize = 100_000;
/// An event's time comes from its producer's clock, which may be ahead of the consumer's.
const CLOCK_MARGIN_US: i64 = 300_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Receipt {
    /// It has left the queue.
    Applied,
    Queued,
    Ignored,
}

/// How far back a consumer's inbox proves that an event has not arrived. Times are in microseconds since the Unix epoch.
pub struct Memory {
    /// How long the inbox keeps an id.
    pub retention: Duration,
    /// Older ids may have expired.
    pub(crate) retained_from: i64,
    /// When an operator last moved the consumer, or its events last got other ids. 0 if that has never happened.
    pub(crate) moved_at: i64,
}

impl Link {
    /// What has become of those events that the consumer has received.
    pub(crate) async fn receipts(
        &self,
        consumer: &str,
        events: &[Uuid],
    ) -> Result<HashMap<Uuid, Receipt>, SourceError> {
        let mut receipts = HashMap::new();

        // A later table overrides an earlier one.
        for (table, receipt) in [("inbox", Receipt::Applied), ("queue", Receipt::Queued)] {
            receipts.extend(self.find_in(table, consumer, events).await?.into_iter().map(|id| (id, receipt)));
        }
        receipts.extend(self.ignored(consumer, events).await?.into_iter().map(|id| (id, Receipt::Ignored)));
        Ok(receipts)
    }

    pub(crate) async fn find_in(&self, table: &str, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        let queue = &self.queue;

        let mut found = Vec::new();
        for ids in events.chunks(IDS_PER_QUERY) {
            let find_events = self.lookup_sql(&queue.uuid_text_sql("event_id"), table, consumer, ids);
            let rows = self.query(ACTION, find_events).await?;
            found.extend(rows.iter().filter_map(|row| row.text(0).parse::<Uuid>().ok()));
        }
        Ok(found)
    }

    /// Selects `columns` of a consumer's rows `e` with these event ids.
    pub(crate) fn lookup_sql(&self, columns: &str, table: &str, consumer: &str, events: &[Uuid]) -> String {
        let queue = &self.queue;
        let schema = &queue.schema;
        let own_rows = queue.consumers_sql(Some(consumer));
        let ids = join(events.iter().map(|id| queue.uuid_sql(*id)), ",");

        if queue.dialect == Dialect::MySql {
            let index = if table == "queue" { " FORCE INDEX (queue_event_id)" } else { "" };
            return format!("SELECT {columns} FROM {schema}.{table} e{index} WHERE {own_rows} AND event_id IN ({ids})");
        }

        // Only the queue can have an id twice.
        let limit = if table == "queue" { "OFFSET 0" } else { "LIMIT 1" };

        // The order selects the index, whatever the statistics say. With `=`, the planner would drop it.
        format!(
            "SET LOCAL enable_sort = off;
             SELECT {columns}
             FROM (SELECT DISTINCT unnest(ARRAY[{ids}]::uuid[])) wanted (id)
             CROSS JOIN LATERAL (
               SELECT *
               FROM {schema}.{table}
               WHERE {own_rows} AND event_id BETWEEN wanted.id AND wanted.id
               ORDER BY event_id
               {limit}
             ) e"
        )
    }

    /// The number of events that were ignored in the last `period`, for each type that the consumer wants now.
    pub async fn passed_over(
        &self,
        consumer: &StoredConsumer,
        period: Duration,
    ) -> Result<Vec<(String, u64)>, SourceError> {
        let queue = &self.queue;
        let is_wanted = self.is_wanted_sql(consumer);
        let since =
            format!("{} - INTERVAL '{}' MINUTE", queue.dialect.current_timestamp(), period.as_secs().div_ceil(60));

        let count_types = format!(
            "SELECT event_type, count(*)
             FROM (
               SELECT event_type
               FROM {schema}.queue_ignored
               WHERE {own_rows} AND {is_wanted} AND ignored_at > {since}
               LIMIT {COUNTED_MAX}
             ) counted
             GROUP BY event_type
             ORDER BY event_type",
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(&consumer.name)),
        );

        let mut counts = Vec::new();
        for row in self.query(ACTION, count_types).await? {
            let shared = self.count_shared(&consumer.name, &row.text(0), &since, COUNTED_MAX).await?;
            counts.push((row.text(0), row.int(1)?.unsigned_abs() + shared));
        }
        Ok(counts)
    }

    /// The number of events that were discarded when their type was removed, for each type that the consumer wants again.
    pub async fn removed_with_type(&self, consumer: &StoredConsumer) -> Result<Vec<(String, u64)>, SourceError> {
        let count_types = format!(
            "SELECT event_type, count(*)
             FROM (
               SELECT {event_type} AS event_type
               FROM {schema}.queue
               WHERE {own_rows} AND state = 'discarded' AND reason = 'type_removed'
             ) removed
             WHERE {is_wanted}
             GROUP BY event_type
             ORDER BY event_type",
            event_type = self.queue.dialect.exact("event_type"),
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(&consumer.name)),
            is_wanted = self.is_wanted_sql(consumer),
        );
        let rows = self.query(ACTION, count_types).await?;
        rows.iter().map(|row| Ok((row.text(0), row.int(1)?.unsigned_abs()))).collect()
    }

    /// The condition that the consumer wants the type in the column `event_type`.
    fn is_wanted_sql(&self, consumer: &StoredConsumer) -> String {
        match consumer.wanted_types() {
            Some(types) if !types.is_empty() => {
                let stored = types.iter().map(|name| String::from_iter(name.chars().take(TYPE_CHARS_MAX)));
                format!("event_type IN {}", self.queue.dialect.literals(stored))
            }
            _ => "TRUE".into(),
        }
    }

    /// The inbox may have forgotten the events that were written up to this time, in microseconds since the Unix epoch.
    /// `None` if none of the consumer's ids has expired.
    pub async fn horizon(&self, consumer: &str) -> Result<Option<i64>, SourceError> {
        let read_horizon = format!(
            "SELECT {newest}
             FROM {schema}.inbox_horizon
             WHERE {own_rows}",
            newest = self.queue.dialect.micros("max(forgotten_until)"),
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(self.query(ACTION, read_horizon).await?[0].micros(0)?.map(|time| time + CLOCK_MARGIN_US))
    }

    /// The additions, or none if the consumer may have had the same topics or types before they were once removed.
    pub(crate) async fn confirm_additions(
        &self,
        consumer: &str,
        additions: &Additions,
    ) -> Result<Additions, SourceError> {
        let find_removal = format!(
            "SELECT 1
             FROM {schema}.queue_operation
             WHERE {own_rows} AND verb IN ('lapse', 'remove', 'rename', 'set')
             LIMIT 1",
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );

        let is_certain = *additions != Additions::default() && self.query(ACTION, find_removal).await?.is_empty();
        Ok(if is_certain { additions.clone() } else { Additions::default() })
    }

    /// The number of repeated events that were set aside, and are still stored.
    pub async fn set_aside(&self, consumer: &str) -> Result<u64, SourceError> {
        let count_events = format!(
            "SELECT count(*)
             FROM {schema}.queue
             WHERE {own_rows} AND state = 'discarded' AND reason = 'possible_repeat'",
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(self.query(ACTION, count_events).await?[0].int(0)?.unsigned_abs())
    }

    /// The SQL with which the schema's owner changes the inbox's retention.
    pub fn set_retention_sql(&self, days: u64) -> String {
        let function = format!("FUNCTION {}.inbox_retention", self.queue.schema);

        match self.queue.dialect {
            Dialect::Postgres => format!(
                "CREATE OR REPLACE {function}() RETURNS interval LANGUAGE sql STABLE PARALLEL SAFE \
                 RETURN interval '{days} days'"
            ),
            Dialect::MySql => {
                format!(
                    "DROP {function}; CREATE {function}() RETURNS int DETERMINISTIC NO SQL RETURN {days}; \
                     -- then repeat any grant on this function"
                )
            }
        }
    }

    pub async fn memory(&self, consumer: &str) -> Result<Memory, SourceError> {
        let queue = &self.queue;
        let read_limits = format!(
            "SELECT {retained_from} AS retained_from,
               (SELECT {moved_at} FROM {schema}.queue_operation WHERE {own_rows} AND verb = 'seek') AS moved_at,
               (SELECT ids_changed_us FROM {schema}.queue_consumer WHERE {own_rows}) AS ids_changed_at,
               {now} AS now_us",
            now = queue.dialect.micros(queue.dialect.current_timestamp()),
            retained_from = queue.dialect.micros(&queue.retained_from_sql()),
            moved_at = queue.dialect.micros("max(at)"),
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(consumer)),
        );

        let row = &self.query(ACTION, read_limits).await?[0];
        let moved_at = row.micros("moved_at")?.max(row.optional_int("ids_changed_at")?).unwrap_or_default();
        let retained_from = row.micros("retained_from")?.unwrap_or_default();
        let retention = Duration::from_micros(row.micros("now_us")?.unwrap_or_default().abs_diff(retained_from));
        Ok(Memory { retention, retained_from, moved_at })
    }

    /// Whether the inbox still has an id for each event that the consumer has ever received. It reads the whole inbox.
    pub(crate) async fn remembers_all(&self, consumer: &str) -> Result<bool, SourceError> {
        let find_shortfall = format!(
            "SELECT 1
             FROM {schema}.queue_receiver
             WHERE {own_rows} AND received > (SELECT count(*) FROM {schema}.inbox WHERE {own_rows})",
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(self.query(ACTION, find_shortfall).await?.is_empty())
    }
}

impl Queue {
    /// The time before which the inbox may forget an id.
    pub(super) fn retained_from_sql(&self) -> String {
        let schema = &self.schema;
        let now = self.dialect.current_timestamp();

        match self.dialect {
            Dialect::Postgres => format!("({now} - {schema}.inbox_retention())"),
            Dialect::MySql => format!("({now} - INTERVAL {schema}.inbox_retention() DAY)"),
        }
    }
}
