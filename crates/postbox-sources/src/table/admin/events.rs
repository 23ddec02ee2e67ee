//! Lists, shows and traces the events of a table. An event's state comes from its row in the mapped table and, if it has
//! one, from its held row.
//!
//! The mapped table has the events or, for a WAL source, their copies. A held row is a row of `table_held`. Its column
//! `replay` is 0 for an event's first delivery, positive for a replay, and negative for a dead letter, which lookups by
//! event leave out. An event's `origin` is the key of its row in the mapped table, and equals a held row's `row_key`.

use super::Session;
use super::held_rows::HeldRow;
use crate::admin::acts::{Listed, Payload, Selection, Shown};
use crate::admin::{Attempt, Trace, history};
use crate::shared::size_limit::UNLIMITED;
use crate::table::rows::{Detail, Fetcher};
use crate::table::state::held::duration;
use postbox_db::internal::admin::DueTimes;
use postbox_db::internal::admin::rfc3339;
use postbox_db::internal::refused;
use postbox_engine::{Event, SourceError};
use std::time::Duration;
use uuid::Uuid;

pub(super) const LIST_ACTION: &str = "list events";
/// The states of events that need not have a held row.
const UNHELD_STATES: [&str; 3] = ["pending", "published", "skipped"];

/// A row of the mapped table, and its state in one stream.
struct Found {
    event: Event,
    state: String,
    /// When the row was marked as published, in microseconds since the Unix epoch. `None` if the row has no such time.
    published_at: Option<i64>,
}

impl Session {
    /// The newest events of a selection. Held states are looked up in the held rows, and the others in the mapped table.
    pub(super) async fn list(&self, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let is_held = |state: &String| !UNHELD_STATES.contains(&state.as_str());
        let (held_states, other_states): (Vec<String>, Vec<String>) =
            selection.states.iter().cloned().partition(is_held);
        // A selection without states means all events, which the mapped table has.
        let reads_table = held_states.is_empty() || !other_states.is_empty();
        let in_table = Selection { states: other_states, ..selection.clone() };

        let now = self.connection.now().await?;
        let mut listed = Vec::new();
        for stream in self.streams_or_unnamed(selection.stream.as_deref())? {
            if !held_states.is_empty() {
                let states = self.mapping.dialect.literals(&held_states);
                let selected = self.held_filter(selection, now);
                let newest_selected = format!(
                    "h.state IN {states}
                       AND {selected}
                     ORDER BY h.id DESC
                     LIMIT {limit}"
                );
                let held = self.held_rows(&stream, &newest_selected).await?;
                listed.extend(held.iter().map(HeldRow::listed));
            }
            if reads_table {
                let found = self.find(&stream, &in_table, limit).await?;
                let held = self.held_rows_of(&stream, &found).await?;
                listed.extend(found.iter().map(|found| self.listed(&stream, found, &held)));
            }
        }

        listed.sort_by(|a, b| b.written_at.cmp(&a.written_at));
        listed.truncate(limit);
        Ok(listed)
    }

    /// Describes a row, with the attempts and the error of its newest first delivery among `held`.
    fn listed(&self, stream: &str, found: &Found, held: &[HeldRow]) -> Listed {
        let event = &found.event;
        let first_delivery = held.iter().rfind(|held| held.replay == 0 && event.origin() == Some(&*held.row_key));

        Listed {
            stream: stream.into(),
            event_id: Uuid::from_bytes(event.event_id()).to_string(),
            event_type: event.event_type().into(),
            aggregate_type: event.aggregate_type().into(),
            aggregate_id: event.aggregate_id().into(),
            state: found.state.clone(),
            attempts: first_delivery.map_or(0, |held| held.attempts),
            written_at: self.written_at(event),
            error: first_delivery.and_then(HeldRow::error),
        }
    }

    /// One row for the first delivery in each stream, followed by one for each replay.
    pub(super) async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        let mut traces = Vec::new();
        for stream in self.streams_or_unnamed(None)? {
            match self.find_one(&stream, event_id).await? {
                Some(found) => traces.extend(self.trace_row(stream, found).await?),
                None => traces.extend(self.trace_without_row(&stream, event_id).await?),
            }
        }

        if traces.is_empty()
            && let Some(explanation) = self.backend.explain_missing_event(&self.mapping, event_id)
        {
            return Err(refused(explanation));
        }
        Ok(traces)
    }

    /// Traces an event that the mapped table has.
    async fn trace_row(&self, stream: String, found: Found) -> Result<Vec<Trace>, SourceError> {
        let held = self.held_rows_of(&stream, std::slice::from_ref(&found)).await?;
        let (first_deliveries, replays) = held.split_at(held.partition_point(|held| held.replay == 0));
        let first = first_deliveries.last().map(HeldRow::trace);
        let marked_at = if found.state == "published" { found.published_at.map(rfc3339) } else { None };

        let mut traces = vec![Trace {
            stream,
            written_at: self.written_at(&found.event),
            state: found.state,
            sent_at: None,
            published_at: marked_at.or_else(|| first.as_ref()?.published_at.clone()),
            attempts: first.as_ref().map_or(0, |first| first.attempts),
            relay: first.as_ref().and_then(|first| first.relay.clone()),
            error: first.as_ref().and_then(|first| first.error.clone()),
            operator: first.and_then(|first| first.operator),
        }];
        traces.extend(replays.iter().map(HeldRow::trace));
        Ok(traces)
    }

    /// Traces an event of which at most held rows remain.
    async fn trace_without_row(&self, stream: &str, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        let uuid = self.mapping.ids.uuid(event_id);
        let of_event = format!(
            "h.event_id = '{uuid}'
               AND h.replay >= 0
             ORDER BY h.replay, h.id"
        );
        let held = self.held_rows(stream, &of_event).await?;
        Ok(held.iter().map(HeldRow::trace).collect())
    }

    /// The times for which these events are held. In postbox's own outbox, also those of timers that no relay has read.
    pub(super) async fn due_times(&self, events: &[Uuid]) -> Result<DueTimes, SourceError> {
        let dialect = self.mapping.dialect;
        let ids = dialect.literals(events.iter().map(Uuid::to_string));
        let unread = self.mapping.table.is_own.then(|| {
            format!(
                "SELECT lower(event_id), timestampdiff(MICROSECOND, '1970-01-01', available_at)
                 FROM {schema}.outbox
                 WHERE event_id IN {ids} AND available_at IS NOT NULL",
                schema = dialect.identifier(&self.mapping.table.location.schema),
            )
        });
        let held = format!(
            "SELECT event_id, due_at
             FROM {held}
             WHERE event_id IN {ids} AND state = 'delayed'",
            held = self.mapping.table.side_table("held"),
        );

        let rows =
            self.connection.batch("read the due times", Vec::from_iter(unread.into_iter().chain([held]))).await?;
        rows.iter().map(|row| Ok((row.text(0), rfc3339(row.int(1)?)))).collect()
    }

    /// When each stream in which the event has failed attempts it again.
    pub(super) async fn next_attempts(&self, event_id: &str) -> Result<DueTimes, SourceError> {
        let held = self.mapping.table.side_table("held");
        let uuid = self.mapping.ids.uuid(event_id);
        let streams = self.mapping.dialect.literals(self.streams_or_unnamed(None)?);
        let select_times = format!(
            "SELECT stream, due_at
             FROM {held}
             WHERE event_id = '{uuid}'
               AND replay >= 0
               AND stream IN {streams}
               AND state = 'retry'
               AND due_at IS NOT NULL"
        );

        let rows = self.connection.query("read the event's next attempts", select_times).await?;
        rows.iter().map(|row| Ok((row.text(0), rfc3339(row.int(1)?)))).collect()
    }

    /// The failures of an event and of its replays.
    pub(super) async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        let held = self.mapping.table.side_table("held");
        let uuid = self.mapping.ids.uuid(event_id);
        let streams = self.mapping.dialect.literals(self.streams_or_unnamed(None)?);
        let select_histories = format!(
            "SELECT stream, history
             FROM {held}
             WHERE event_id = '{uuid}'
               AND replay >= 0
               AND stream IN {streams}"
        );

        let mut attempts = Vec::new();
        for row in self.connection.query("read the event's attempts", select_histories).await? {
            let stream = row.text(0);
            let entries = row.text(1);
            attempts.extend(history::parse(&stream, &entries));
        }
        Ok(attempts)
    }

    /// The time from an event's creation until its row was marked as published. A row has only one such mark, so only
    /// one stream is reported.
    pub(super) async fn latencies(&self, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
        let Some(stream) = self.stream_names(None)?.pop() else { return Ok(Vec::new()) };

        match self.find_one(&stream, event_id).await? {
            Some(Found { event, state, published_at: Some(published_at) }) if state == "published" => {
                Ok(vec![(stream, duration(published_at - event.created_at()))])
            }
            _ => Ok(Vec::new()),
        }
    }

    pub(super) async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        // The content does not depend on a stream. The empty name searches the rows of all streams.
        let Some(found) = self.find_one("", event_id).await? else { return Ok(None) };
        let key = found.event.origin().unwrap_or_default().to_owned();
        let Some(event) = self.events(&[key], Detail::Full).await?.pop() else { return Ok(None) };

        Ok(Some(Shown {
            event_id: Uuid::from_bytes(event.event_id()).to_string(),
            event_type: event.event_type().into(),
            aggregate_type: event.aggregate_type().into(),
            aggregate_id: event.aggregate_id().into(),
            aggregate_seq: event.aggregate_seq(),
            schema_version: event.schema_version(),
            content_type: event.content_type().into(),
            headers: event.headers().trim_start().into(),
            destination: event.destination().map(Into::into),
            written_at: self.written_at(&event),
            payload: event.payload().map(shown_payload),
        }))
    }

    /// The events whose rows have these keys, in the same order. A row that is gone is left out.
    pub(super) async fn events(&self, keys: &[String], detail: Detail) -> Result<Vec<Event>, SourceError> {
        Fetcher::new(self.mapping.clone(), detail, UNLIMITED).events(&self.connection, keys).await
    }

    /// The newest rows of a selection.
    async fn find(&self, stream: &str, selection: &Selection, limit: usize) -> Result<Vec<Found>, SourceError> {
        let mapping = &*self.mapping;
        let state = self.state_sql(stream)?;
        let now = self.connection.now().await?;

        let mut condition = self.table_filter(selection, now)? + &mapping.and_in_stream(stream);
        if selection.states == ["pending"] {
            // This lets the server use the pending index.
            let is_pending = self.pending_sql(stream)?;
            condition += &format!(" AND {is_pending}");
        }
        if !selection.states.is_empty() {
            let states = mapping.dialect.literals(&selection.states);
            condition += &format!(" AND {state} IN {states}");
        }

        let select_newest = format!(
            "SELECT {key} AS postbox_key, {state} AS postbox_state, {published_at} AS postbox_published
             FROM {table}
             WHERE {condition}
             ORDER BY {newest_first}
             LIMIT {limit}",
            key = mapping.key_text(),
            published_at = mapping.micros(mapping.marker().and_then(|marker| marker.timestamp())),
            table = mapping.name,
            newest_first = self.newest_first(),
        );
        let rows = self.connection.query(LIST_ACTION, select_newest).await?;
        let keys: Vec<String> = rows.iter().map(|row| row.text(0)).collect();

        // A row may be deleted between the two queries. The events are in the order of the keys, so a key that is not
        // the next event's is skipped.
        let mut events = self.events(&keys, Detail::Names).await?.into_iter().peekable();
        let mut found = Vec::new();
        for (row, key) in rows.iter().zip(&keys) {
            if let Some(event) = events.next_if(|event| event.origin() == Some(key)) {
                found.push(Found { event, state: row.text(1), published_at: row.micros(2)? });
            }
        }
        Ok(found)
    }

    async fn find_one(&self, stream: &str, event_id: &str) -> Result<Option<Found>, SourceError> {
        let selection = Selection { events: vec![self.mapping.ids.uuid(event_id)], ..Selection::default() };
        Ok(self.find(stream, &selection, 1).await?.pop())
    }

    /// The held rows of these events: first deliveries, and then replays.
    async fn held_rows_of(&self, stream: &str, found: &[Found]) -> Result<Vec<HeldRow>, SourceError> {
        if found.is_empty() {
            return Ok(Vec::new());
        }

        let keys = self.mapping.dialect.literals(found.iter().filter_map(|found| found.event.origin()));
        let of_events = format!(
            "h.row_key IN {keys}
               AND h.replay >= 0
             ORDER BY h.replay, h.id"
        );
        self.held_rows(stream, &of_events).await
    }

    /// The selected streams, or one without a name if no relay has run yet.
    fn streams_or_unnamed(&self, name: Option<&str>) -> Result<Vec<String>, SourceError> {
        let streams = self.stream_names(name)?;
        Ok(if streams.is_empty() { vec![String::new()] } else { streams })
    }

    /// Empty if the table does not have the time.
    fn written_at(&self, event: &Event) -> String {
        if self.mapping.fields.created_at.is_some() { rfc3339(event.created_at()) } else { String::new() }
    }
}

fn shown_payload(bytes: &[u8]) -> Payload {
    match std::str::from_utf8(bytes) {
        Ok(text) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => Payload::Json(text.into()),
        _ => Payload::Binary(bytes.into()),
    }
}
