//! Finds out what each consumer has done with an event.
//!
//! The inbox, which drops duplicates, has the id of each event that has arrived. An event that is there but no longer in the
//! queue counts as applied, unless it was ignored.

use super::admin::{failure, time};
use crate::database::events::{DETAILS, Rows};
use crate::database::queue::{HAS_STEPPED_ASIDE, Queue};
use crate::store::ignored::SHARED;
use postbox_db::internal::admin::{Attempt, DueTimes, Trace, attempts};
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use uuid::Uuid;

impl Queue {
    /// The event's state for each consumer that has received it, with the time at which it was applied.
    pub(super) async fn trace_event(&self, event: Uuid) -> Result<Vec<Trace>, SourceError> {
        let schema = &self.schema;
        let id = self.uuid_sql(event);
        // `queue_applied` keeps the times of about the last day: one row per batch on PostgreSQL, and per event on MySQL.
        let has_event = match self.dialect {
            Dialect::Postgres => format!("{id} = ANY (a.event_ids)"),
            Dialect::MySql => format!("a.event_id = {id}"),
        };
        // The margin covers a row in the inbox that was renewed just after the event was applied.
        let first_applied_at = format!(
            "(SELECT a.applied_at
              FROM {schema}.queue_applied a
              WHERE a.consumer = i.consumer AND a.applied_at >= i.accepted_at - INTERVAL '1' MINUTE AND {has_event}
              ORDER BY a.applied_at
              LIMIT 1)"
        );

        let traces = self.read_traces(&[event], &self.dialect.micros(&first_applied_at)).await?;
        let mut traces = Vec::from_iter(traces.into_values().flatten());

        for trace in &mut traces {
            if trace.state == "discarded" {
                trace.operator = Box::pin(self.discarded_by(&trace.stream, event)).await?;
            }
        }
        Ok(traces)
    }

    /// Who has discarded the event, and why.
    async fn discarded_by(&self, consumer: &str, event: Uuid) -> Result<Option<String>, SourceError> {
        let Rows { table, condition, .. } = self.rows_with_ids(&[event]);
        let read_operator = format!(
            "SELECT discarded_by
             FROM {table}
             WHERE {condition} AND {of_consumer} AND discarded_by IS NOT NULL",
            of_consumer = self.consumers_sql(Some(consumer)),
        );

        let rows = self.query_by_index("read who has discarded the event", read_operator).await?;
        Ok(rows.first().map(|row| format!("discard by {}", row.text(0))))
    }

    /// The recent failures of each consumer that still holds the event.
    pub(super) async fn read_attempts(&self, event: Uuid) -> Result<Vec<Attempt>, SourceError> {
        let Rows { table, condition, .. } = self.rows_with_ids(&[event]);
        let read_histories = format!(
            "SELECT consumer, history
             FROM {table}
             WHERE {condition} AND {ours}
             ORDER BY consumer, id",
            ours = self.consumers_sql(None),
        );

        let rows = self.query_by_index("read the event's failures", read_histories).await?;
        Ok(rows.iter().flat_map(|row| attempts::parse(&row.text(0), &row.text(1))).collect())
    }

    /// When each consumer whose handler has failed on the event runs it again.
    pub(super) async fn read_next_attempts(&self, event: Uuid) -> Result<DueTimes, SourceError> {
        let read_times = format!(
            "SELECT consumer, {retry_at}
             FROM {events}
             WHERE {ours} AND state = 'retry' AND NOT {HAS_STEPPED_ASIDE}",
            retry_at = self.dialect.micros("retry_at"),
            events = self.events_sql(&self.rows_with_ids(&[event]), DETAILS),
            ours = self.consumers_sql(None),
        );

        let rows = self.query_by_index("read the event's next attempts", read_times).await?;
        rows.iter().map(|row| Ok((row.text(0), time(row, 1)?.unwrap_or_default()))).collect()
    }

    /// The ids of the first events in the lane that has this event, at most `limit`. Empty if the event is in no lane.
    pub async fn lane_of(&self, consumer: &str, event: Uuid, limit: usize) -> Result<Vec<String>, SourceError> {
        const ACTION: &str = "read the event's lane";
        const IS_IN_LANE: &str = "concat(state) IN ('new', 'suspect', 'dead')";

        let name = self.dialect.literal(consumer);
        let Rows { table, condition, .. } = self.rows_with_ids(&[event]);
        let find_lane = format!(
            "SELECT {lane}
             FROM {table}
             WHERE {condition} AND concat(consumer) = {name} AND {IS_IN_LANE}",
            lane = self.uuid_text_sql("lane"),
        );
        let rows = self.query_by_index(ACTION, find_lane).await?;
        let Some(lane) = rows.first().and_then(|row| row.text(0).parse().ok()) else { return Ok(Vec::new()) };

        let read_lane = format!(
            "SELECT {event_id}
             FROM {schema}.queue{by_key}
             WHERE consumer = {name} AND lane = {lane} AND {IS_IN_LANE}
             ORDER BY id
             LIMIT {limit}",
            event_id = self.uuid_text_sql("event_id"),
            schema = self.schema,
            by_key = self.dialect.force_index("PRIMARY"),
            lane = self.uuid_sql(lane),
        );
        Ok(self.query_by_index(ACTION, read_lane).await?.iter().map(|row| row.text(0)).collect())
    }

    /// The states of several events, by their ids. It leaves out when they were applied, which is slow to find.
    pub async fn states(&self, events: &[Uuid]) -> Result<BTreeMap<String, Vec<Trace>>, SourceError> {
        if events.is_empty() {
            return Ok(BTreeMap::new());
        }
        self.read_traces(events, "NULL").await
    }

    /// `first_applied_at` is an expression about the inbox's row `i`.
    async fn read_traces(
        &self,
        events: &[Uuid],
        first_applied_at: &str,
    ) -> Result<BTreeMap<String, Vec<Trace>>, SourceError> {
        let schema = &self.schema;
        let dialect = self.dialect;
        let event_id = self.uuid_text_sql("event_id");
        let ids = Vec::from_iter(events.iter().map(|event| self.uuid_sql(*event))).join(", ");
        let is_selected = format!("{} AND event_id IN ({ids})", self.consumers_sql(None));

        let ignored_columns = format!(
            "{event_id} AS event_id, 'ignored' AS state, 0 AS attempts, NULL AS error,
             {ignored_at} AS arrived_us, NULL AS applied_us",
            ignored_at = dialect.micros("ignored_at"),
        );

        // The queue is read last, because an event that arrives between the two statements must not look applied.
        let read_inbox_then_queue = format!(
            "SELECT consumers AS consumer, {ignored_columns}
             FROM {schema}.queue_ignored
             WHERE consumer = '{SHARED}' AND event_id IN ({ids});
             SELECT consumer, {event_id} AS event_id, 'applied' AS state, 0 AS attempts, NULL AS error,
               {accepted_at} AS arrived_us, {first_applied_at} AS applied_us
             FROM {schema}.inbox i
             WHERE {is_selected};
             SELECT consumer, {event_id} AS event_id, state, attempts, error,
               {received_at} AS arrived_us, {applied_at} AS applied_us
             FROM {events}
             WHERE {is_selected};
             SELECT consumer, {ignored_columns}
             FROM {schema}.queue_ignored
             WHERE {is_selected}",
            events = self.events_sql(&self.rows_with_ids(events), DETAILS),
            accepted_at = dialect.micros("accepted_at"),
            received_at = dialect.micros("received_at"),
            applied_at = dialect.micros("applied_at"),
        );
        let rows = self.query_by_index("trace the events", read_inbox_then_queue).await?;

        // A later row replaces an earlier one of the same consumer. A shared row of `queue_ignored` names several.
        let mut found = BTreeMap::<String, Vec<Trace>>::new();
        for row in &rows {
            for name in row.text("consumer").lines().filter(|name| self.consumers.iter().any(|ours| ours == name)) {
                let traces = found.entry(row.text("event_id")).or_default();
                traces.retain(|earlier| earlier.stream != name);
                traces.push(Trace { stream: name.into(), ..trace(row)? });
            }
        }

        for traces in found.values_mut() {
            traces.sort_by_key(|trace| self.consumers.iter().position(|name| *name == trace.stream));
        }
        Ok(found)
    }
}

fn trace(row: &Row) -> Result<Trace, SourceError> {
    Ok(Trace {
        stream: row.text("consumer"),
        state: row.text("state"),
        written_at: time(row, "arrived_us")?.unwrap_or_default(),
        sent_at: None,
        published_at: time(row, "applied_us")?,
        relay: None,
        attempts: row.int("attempts")? as u32,
        error: failure(row),
        operator: None,
    })
}
