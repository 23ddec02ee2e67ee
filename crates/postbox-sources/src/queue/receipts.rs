//! What a consumer's database remembers of past events: which have arrived, and which of those were only ignored.

use super::{Link, StoredConsumer};
use crate::db::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::collections::HashMap;
use std::time::Duration;
use uuid::Uuid;

const ACTION: &str = "look up past events";
/// `queue_ignored` stores this many characters of a type.
pub(super) const TYPE_CHARS_MAX: usize = 255;
const IDS_PER_QUERY: usize = 5_000;
const COUNTED_MAX: usize = 100_000;
/// A relay expires rows every ten seconds, so this keeps up with 5,000 ignored events per second.
const EXPIRED_MAX: usize = 50_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// It has left the queue.
    Applied,
    Queued,
    Ignored,
}

/// How far back a consumer's inbox proves that an event has not arrived. Times are in microseconds since the Unix epoch.
pub struct Memory {
    /// Older ids may have expired.
    pub retained_from: i64,
    /// When an operator last moved the consumer, or its events last got other ids. 0 if that has never happened.
    pub moved_at: i64,
}

impl Link {
    /// What has become of those events that the consumer has received.
    pub async fn receipts(&self, consumer: &str, events: &[Uuid]) -> Result<HashMap<Uuid, Receipt>, SourceError> {
        let mut receipts = HashMap::new();

        // A later table overrides an earlier one.
        for (table, receipt) in
            [("inbox", Receipt::Applied), ("queue", Receipt::Queued), ("queue_ignored", Receipt::Ignored)]
        {
            receipts.extend(self.find_in(table, consumer, events).await?.into_iter().map(|id| (id, receipt)));
        }
        Ok(receipts)
    }

    /// Those of the events that the consumer has ignored because of their type.
    pub async fn ignored(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        self.find_in("queue_ignored", consumer, events).await
    }

    async fn find_in(&self, table: &str, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        let queue = &self.queue;

        let mut found = Vec::new();
        for ids in events.chunks(IDS_PER_QUERY) {
            let find_events = format!(
                "SELECT {event_id}
                 FROM {schema}.{table}
                 WHERE {own_rows} AND event_id IN ({ids})",
                event_id = queue.uuid_text_sql("event_id"),
                schema = queue.schema,
                own_rows = queue.consumers_sql(Some(consumer)),
                ids = join(ids.iter().map(|id| queue.uuid_sql(*id)), ","),
            );
            let rows = self.query(ACTION, find_events).await?;
            found.extend(rows.iter().filter_map(|row| row.text(0).parse::<Uuid>().ok()));
        }
        Ok(found)
    }

    /// The number of events that were ignored in the last `period`, for each type that the consumer wants now.
    pub async fn passed_over(
        &self,
        consumer: &StoredConsumer,
        period: Duration,
    ) -> Result<Vec<(String, u64)>, SourceError> {
        let queue = &self.queue;
        let is_wanted = match &consumer.listed_types {
            Some(types) if !types.is_empty() => {
                let stored = types.iter().map(|name| String::from_iter(name.chars().take(TYPE_CHARS_MAX)));
                format!("event_type IN {}", queue.dialect.literals(stored))
            }
            _ => "TRUE".into(),
        };

        let count_types = format!(
            "SELECT event_type, count(*)
             FROM (
               SELECT event_type
               FROM {schema}.queue_ignored
               WHERE {own_rows} AND {is_wanted} AND ignored_at > {now} - INTERVAL '{minutes}' MINUTE
               LIMIT {COUNTED_MAX}
             ) counted
             GROUP BY event_type
             ORDER BY event_type",
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(&consumer.name)),
            now = queue.now_sql(),
            minutes = period.as_secs().div_ceil(60),
        );
        let rows = self.query(ACTION, count_types).await?;
        Ok(rows.iter().map(|row| (row.text(0), row.int(1).unsigned_abs())).collect())
    }

    /// Deletes some of the records of ignored events that are older than the inbox's retention.
    pub async fn expire_ignored(&self) -> Result<(), SourceError> {
        let schema = &self.queue.schema;
        let oldest = self.retained_from_sql();

        let delete_expired = match self.queue.dialect {
            Dialect::Postgres => format!(
                "DELETE FROM {schema}.queue_ignored
                 WHERE ctid = ANY (ARRAY(
                   SELECT ctid
                   FROM {schema}.queue_ignored
                   WHERE ignored_at < {oldest}
                   ORDER BY ignored_at
                   LIMIT {EXPIRED_MAX}
                   FOR UPDATE SKIP LOCKED))"
            ),
            Dialect::MySql => format!(
                "SET @postbox_oldest = {oldest};
                 DELETE FROM {schema}.queue_ignored
                 WHERE ignored_at < @postbox_oldest
                 ORDER BY ignored_at
                 LIMIT {EXPIRED_MAX}"
            ),
        };
        self.query("expire the records of ignored events", delete_expired).await.map(drop)
    }

    pub async fn memory(&self, consumer: &str) -> Result<Memory, SourceError> {
        let queue = &self.queue;
        let read_limits = format!(
            "SELECT {retained_from},
               (SELECT {moved_at} FROM {schema}.queue_operation WHERE {own_rows} AND verb = 'seek'),
               (SELECT ids_changed_us FROM {schema}.queue_consumer WHERE {own_rows})",
            retained_from = queue.dialect.micros(&self.retained_from_sql()),
            moved_at = queue.dialect.micros("max(at)"),
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(consumer)),
        );

        let row = &self.query(ACTION, read_limits).await?[0];
        let moved_at = row.micros(1).max(row.optional_int(2)).unwrap_or_default();
        Ok(Memory { retained_from: row.micros(0).unwrap_or_default(), moved_at })
    }

    /// Whether the inbox still has an id for each event that the consumer has ever received. It reads the whole inbox.
    pub async fn remembers_all(&self, consumer: &str) -> Result<bool, SourceError> {
        let find_shortfall = format!(
            "SELECT 1
             FROM {schema}.queue_receiver
             WHERE {own_rows} AND received > (SELECT count(*) FROM {schema}.inbox WHERE {own_rows})",
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(self.query(ACTION, find_shortfall).await?.is_empty())
    }

    fn retained_from_sql(&self) -> String {
        let schema = &self.queue.schema;
        match self.queue.dialect {
            Dialect::Postgres => format!("(now() - {schema}.inbox_retention())"),
            Dialect::MySql => format!("(utc_timestamp(6) - INTERVAL {schema}.inbox_retention() DAY)"),
        }
    }
}
