//! Implements [`Admin`] for the queue, so that event commands and the dashboard treat a consumer like a stream. An event's
//! time of writing is its time of arrival, and its time of publishing is when a worker applied it.

use super::resolve::state_sql;
use crate::database::events::{DETAILS, Group, Rows};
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

/// The error in a row of `queue_event`. That of an ignored event only says why it is kept.
pub(super) fn failure(row: &Row) -> Option<String> {
    row.optional_string("error").filter(|_| row.text("state") != "ignored")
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
    /// The selection's events in the states that the operation changes, and perhaps others, as `TABLE WHERE ..`.
    pub(super) async fn selected(&self, act: &Act, filter: &Filter) -> Result<String, SourceError> {
        let groups = self.groups_of(&act.selection, &act.states());
        self.selected_in(&groups, &act.selection, filter).await
    }

    /// A selection with event ids does not need the groups.
    async fn selected_in(
        &self,
        groups: &[Group<'_>],
        selection: &Selection,
        filter: &Filter,
    ) -> Result<String, SourceError> {
        let rows =
            if selection.events.is_empty() { self.rows_in(groups) } else { self.rows_with_ids(&selection.events) };
        Ok(format!("{} WHERE {}", self.events_sql(&rows, DETAILS), self.matches_sql(selection, filter).await?))
    }

    /// The groups of the selection's consumers that can have an event in one of these states.
    fn groups_of<'a>(&'a self, selection: &'a Selection, states: &[String]) -> Vec<Group<'a>> {
        Group::all(self.consumers_of(selection), states)
    }

    fn consumers_of<'a>(&'a self, selection: &'a Selection) -> &'a [String] {
        selection.stream.as_ref().map_or(&self.consumers, std::slice::from_ref)
    }

    /// The selection's condition on [`Queue::events_sql`], apart from its states and its event ids.
    async fn matches_sql(&self, selection: &Selection, filter: &Filter) -> Result<String, SourceError> {
        let dialect = self.dialect;
        let names = ["event_type", "aggregate_type", "aggregate_id"].map(|column| dialect.exact(column));
        let mut conditions = name_filter(dialect, selection, names);

        // With the plain column, PostgreSQL could read the consumer's events through the primary key.
        let consumers = dialect.literals(self.consumers_of(selection));
        conditions.push(format!("concat(consumer) IN {consumers}"));

        for (moment, operator) in [(selection.since, ">="), (selection.until, "<")] {
            let Some(moment) = moment else { continue };
            // A moment may be relative to the present, so it is resolved by the server's clock.
            let now = self.query("read the clock", format!("SELECT {}", dialect.now())).await?[0].int(0)?;
            let bound = dialect.timestamp(moment.micros(now));
            conditions.push(format!("received_at {operator} {bound}"));
        }

        conditions.extend(header_filter(dialect, &dialect.text("headers", ColumnKind::Json), filter));
        conditions.extend(error_filter(dialect, "error", filter));

        Ok(conditions.join(" AND "))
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
        let groups = self.groups_of(selection, &selection.states);
        if groups.is_empty() {
            return Ok(Vec::new());
        }

        let limit = limit.min(i64::MAX as usize);
        let matches = self.matches_sql(selection, filter).await?;
        let states = match &selection.states[..] {
            [] => "<> 'applied'".into(),
            states => format!("IN {}", self.dialect.literals(states)),
        };
        let newest_of = |rows: Rows| {
            format!(
                "SELECT consumer, id, event_id, event_type, aggregate_type, aggregate_id, state, attempts, received_at, error
                 FROM {events}
                 WHERE {matches} AND state {states}
                 ORDER BY received_at DESC, id DESC
                 LIMIT {limit}",
                events = self.events_sql(&Rows { order: "ORDER BY e.received_at DESC, e.id DESC", ..rows }, DETAILS),
            )
        };

        let newest = match &selection.events[..] {
            [] => self.for_each_group(&groups, newest_of),
            ids => format!("({})", newest_of(self.rows_with_ids(ids))),
        };
        let list_events = format!(
            "SELECT consumer, {event_id} AS event_id, event_type, aggregate_type, aggregate_id, state, attempts, error,
               {received_at} AS received_us
             FROM {newest} newest
             ORDER BY received_at DESC, id DESC
             LIMIT {limit}",
            event_id = self.uuid_text_sql("event_id"),
            received_at = self.dialect.micros("received_at"),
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
                error: failure(row),
            })
        };
        self.query_by_index("list the events", list_events).await?.iter().map(listed).collect()
    }

    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        let Rows { table, condition, .. } = self.rows_with_ids(&[parse_id(event_id)?]);
        let read_event = format!(
            "SELECT event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type, headers, topic,
               {received_at} AS received_us, {payload} AS payload
             FROM {table}
             WHERE {condition} AND {ours}
             LIMIT 1",
            received_at = self.dialect.micros("received_at"),
            payload = self.payload_sql(),
            ours = self.consumers_sql(None),
        );

        let rows = self.query_by_index("read the event", read_event).await?;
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

        // The preview also counts the events that the operation leaves alone, but not those of a backlog.
        let changed = self.groups_of(&act.selection, &act.states());
        let mut groups = self.groups_of(&act.selection, &[]);
        if act.selection.events.is_empty() {
            let others = Vec::from_iter(groups.iter().copied().filter(|group| !changed.contains(group)));
            let large = self.large_groups(&others).await?;
            groups.retain(|group| !large.contains(group));
        }

        let selected = self.selected_in(&groups, &act.selection, filter).await?;
        let count_states = format!("SELECT {}, count(*) FROM {selected} GROUP BY 1", state_sql(act, filter));
        let rows = self.query_by_index("count the events", count_states).await?;
        rows.iter().map(|row| Ok((row.text(0), row.int(1)?.unsigned_abs()))).collect()
    }

    async fn count_overtaken(&self, act: &Act, filter: &Filter) -> Result<Option<u64>, SourceError> {
        let schema = &self.schema;
        let selected = self.selected(act, filter).await?;
        let state = state_sql(act, filter);
        let states = self.dialect.literals(act.states());

        // A dead event that does not block its aggregate is stored as `skipped`. The queue keeps no applied events, so
        // every event that has left its lane counts.
        let count_overtaken = format!(
            "SELECT count(*)
             FROM {selected}
               AND {state} IN {states}
               AND stored_state IN ('skipped', 'discarded', 'aside')
               AND (SELECT c.is_ordered FROM {schema}.queue_consumer c WHERE c.consumer = queue_event.consumer)"
        );
        let rows = self.query_by_index("count the overtaken events", count_overtaken).await?;
        Ok(Some(rows[0].int(0)?.unsigned_abs()))
    }

    async fn apply_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
        Box::pin(self.resolve(act, filter, progress)).await
    }
}
