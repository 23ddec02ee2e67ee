//! Implements [`Admin`] for the queue, so that event commands and the dashboard treat a consumer like a stream. An event's
//! time of writing is its time of arrival, and its time of publishing is when a worker applied it.

use super::resolve::state_sql;
use crate::database::queue::Queue;
use async_trait::async_trait;
use postbox_db::internal::admin::acts::{Act, Counts, Done, Listed, Payload, Record, Selection, Shown};
use postbox_db::internal::admin::erasure::{Erased, Erasure};
use postbox_db::internal::admin::{
    Admin, Attempt, DueTimes, Filter, Finding, Pause, PauseChange, Progress, StreamStatus, Trace, rfc3339,
};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Column, ColumnKind, Row, error_filter, header_filter, name_filter};
use postbox_engine::SourceError;
use uuid::Uuid;

/// A cell that `Dialect::micros` selected, in the format of RFC 3339.
pub(super) fn time(row: &Row, column: impl Column) -> Result<Option<String>, SourceError> {
    Ok(row.micros(column)?.map(rfc3339))
}

fn parse_id(event_id: &str) -> Result<Uuid, SourceError> {
    event_id.parse().map_err(|_| refused(format!("the event id {event_id:?} is not a UUID")))
}

/// A payload is shown as JSON if it parses, whatever its content type.
fn shown_payload(bytes: Vec<u8>) -> Payload {
    match String::from_utf8(bytes) {
        Ok(text) if serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok() => Payload::Json(text),
        Ok(text) => Payload::Binary(text.into_bytes()),
        Err(error) => Payload::Binary(error.into_bytes()),
    }
}

impl Queue {
    /// The matching rows, in any state, as `TABLE WHERE ..`. The table is the view `queue_event`, which shows the queue
    /// with the states that operators see.
    pub(super) async fn selected(&self, selection: &Selection, filter: &Filter) -> Result<String, SourceError> {
        let dialect = self.dialect;
        let names = ["event_type", "aggregate_type", "aggregate_id"].map(|column| dialect.exact(column));
        let mut conditions = name_filter(dialect, selection, names);
        conditions.push(self.consumers_sql(selection.stream.as_deref()));
        if !selection.events.is_empty() {
            let ids = Vec::from_iter(selection.events.iter().map(|id| self.uuid_sql(*id)));
            conditions.push(format!("event_id IN ({})", ids.join(", ")));
        }

        for (moment, operator) in [(selection.since, ">="), (selection.until, "<")] {
            let Some(moment) = moment else { continue };
            // A moment may be relative to the present, so it is resolved by the server's clock.
            let now = self.query("read the clock", format!("SELECT {}", dialect.now())).await?[0].int(0)?;
            let bound = dialect.timestamp(moment.micros(now));
            conditions.push(format!("received_at {operator} {bound}"));
        }

        conditions.extend(header_filter(dialect, &dialect.text("headers", ColumnKind::Json), filter));
        conditions.extend(error_filter(dialect, "error", filter));

        Ok(format!("{} WHERE {}", self.events_sql(), conditions.join(" AND ")))
    }
}

#[async_trait]
impl Admin for Queue {
    fn name(&self) -> &'static str {
        "a consumer's queue"
    }

    /// A queue has no streams. See [`Queue::consumers`].
    async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        Ok(Vec::new())
    }

    async fn check(&self) -> Vec<Finding> {
        let failed = |error: SourceError| vec![Finding::failed(error.message)];
        Box::pin(self.findings()).await.unwrap_or_else(failed)
    }

    async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        self.trace_event(parse_id(event_id)?).await
    }

    async fn next_attempts(&self, event_id: &str) -> Result<DueTimes, SourceError> {
        self.read_next_attempts(parse_id(event_id)?).await
    }

    async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        self.read_attempts(parse_id(event_id)?).await
    }

    async fn list_where(
        &self,
        selection: &Selection,
        filter: &Filter,
        limit: usize,
    ) -> Result<Vec<Listed>, SourceError> {
        let rows = self.selected(selection, filter).await?;
        let states = match &selection.states[..] {
            [] => "<> 'applied'".into(),
            states => format!("IN {}", self.dialect.literals(states)),
        };

        // Only the rows within the limit are formatted.
        let list_events = format!(
            "SELECT consumer, {event_id} AS event_id, event_type, aggregate_type, aggregate_id, state, attempts, error,
               {received_at} AS received_us
             FROM (
               SELECT consumer, id, event_id, event_type, aggregate_type, aggregate_id, state, attempts, received_at, error
               FROM {rows} AND state {states}
               ORDER BY received_at DESC, id DESC
               LIMIT {limit}) newest
             ORDER BY received_at DESC, id DESC",
            event_id = self.uuid_text_sql("event_id"),
            received_at = self.dialect.micros("received_at"),
            limit = limit.min(i64::MAX as usize),
        );
        let listed = |row: &Row| {
            Ok(Listed {
                stream: row.text("consumer"),
                event_id: row.text("event_id"),
                event_type: row.text("event_type"),
                aggregate_type: row.text("aggregate_type"),
                aggregate_id: row.text("aggregate_id"),
                state: row.text("state"),
                attempts: row.int("attempts")? as u32,
                written_at: time(row, "received_us")?.unwrap_or_default(),
                error: row.optional_string("error"),
            })
        };
        self.query("list the events", list_events).await?.iter().map(listed).collect()
    }

    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        let id = self.uuid_sql(parse_id(event_id)?);
        let read_event = format!(
            "SELECT event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type, headers, topic,
               {received_at} AS received_us, {payload} AS payload
             FROM {schema}.queue
             WHERE {ours} AND event_id = {id}
             LIMIT 1",
            received_at = self.dialect.micros("received_at"),
            payload = self.payload_sql(),
            schema = self.schema,
            ours = self.consumers_sql(None),
        );

        let rows = self.query("read the event", read_event).await?;
        let Some(row) = rows.first() else { return Ok(None) };

        Ok(Some(Shown {
            event_id: event_id.into(),
            event_type: row.text("event_type"),
            aggregate_type: row.text("aggregate_type"),
            aggregate_id: row.text("aggregate_id"),
            aggregate_seq: row.optional_int("aggregate_seq")?,
            schema_version: row.int("schema_version")? as i32,
            content_type: row.text("content_type"),
            headers: row.text("headers"),
            destination: Some(row.text("topic")),
            written_at: time(row, "received_us")?.unwrap_or_default(),
            payload: self.payload(row, "payload").map(shown_payload),
        }))
    }

    async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        Box::pin(self.erase_aggregate(erasure)).await
    }

    async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        self.read_records("true", limit).await
    }

    async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        let schema = &self.schema;
        let is_newest_change = format!(
            "id IN (
               SELECT max(id)
               FROM {schema}.queue_operation
               WHERE verb IN ('pause', 'resume')
               GROUP BY consumer)"
        );

        let changes = self.read_records(&is_newest_change, usize::MAX).await?;
        Ok(changes.into_iter().filter_map(Pause::after).collect())
    }

    async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        self.change_pause(change, true).await
    }

    async fn count_where(&self, act: &Act, filter: &Filter, _: Progress<'_>) -> Result<Counts, SourceError> {
        super::resolve::require_supported(act)?;
        let selected = self.selected(&act.selection, filter).await?;

        let count_states = format!("SELECT {}, count(*) FROM {selected} GROUP BY 1", state_sql(act, filter));
        let rows = self.query("count the events", count_states).await?;
        rows.iter().map(|row| Ok((row.text(0), row.int(1)?.unsigned_abs()))).collect()
    }

    async fn count_overtaken(&self, act: &Act, filter: &Filter) -> Result<Option<u64>, SourceError> {
        let schema = &self.schema;
        let selected = self.selected(&act.selection, filter).await?;
        let state = state_sql(act, filter);
        let states = self.dialect.literals(act.states());

        // A dead event that does not block its aggregate is stored as `skipped`. The queue keeps no applied events, so
        // every event that has left its lane counts.
        let count_overtaken = format!(
            "SELECT count(*)
             FROM (SELECT consumer, lane, id FROM {selected} AND {state} IN {states}) retried
             JOIN {schema}.queue e USING (consumer, lane, id)
             WHERE e.state IN ('skipped', 'discarded', 'aside')
               AND (SELECT c.is_ordered FROM {schema}.queue_consumer c WHERE c.consumer = e.consumer)"
        );
        let rows = self.query("count the overtaken events", count_overtaken).await?;
        Ok(Some(rows[0].int(0)?.unsigned_abs()))
    }

    async fn apply_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
        Box::pin(self.resolve(act, filter, progress)).await
    }
}
