//! Lists, shows and traces the events of a table, and samples them for `postbox check`.

use super::{Session, rfc3339};
use crate::admin::acts::{Listed, Payload, Selection, Shown};
use crate::admin::{Attempt, Preview, RoutingSample, Trace, history};
use crate::db::sql::Row;
use crate::error::refused;
use crate::shared::size_limit::UNLIMITED;
use crate::table::polled::pending;
use crate::table::rows::{Detail, Fetcher};
use crate::table::state::held::duration;
use crate::table::state::lease;
use postbox_engine::{Event, SourceError};
use std::time::Duration;
use uuid::Uuid;

const ACTION: &str = "list events";
/// How many failed events, and how many other events, are sampled.
const SAMPLES_MAX: usize = 1_000;
/// A preview does not fetch the content of a larger event.
const PREVIEW_BYTES_MAX: i64 = 16 << 20;

/// A row of the source table, and its state in one stream.
struct Found {
    event: Event,
    state: String,
    published_at: Option<i64>,
}

impl Session {
    /// The selected streams, or one without a name if no relay has run yet.
    fn streams_or_none(&self, name: Option<&str>) -> Result<Vec<String>, SourceError> {
        let streams = self.stream_names(name)?;
        Ok(if streams.is_empty() { vec![String::new()] } else { streams })
    }

    pub(super) async fn list(&self, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
        let is_held = |state: &String| !["pending", "published", "skipped"].contains(&state.as_str());
        let (held, others): (Vec<String>, Vec<String>) = selection.states.iter().cloned().partition(is_held);
        let (mut listed, now) = (Vec::new(), self.connection.now().await?);
        for stream in self.streams_or_none(selection.stream.as_deref())? {
            if !held.is_empty() {
                let condition = format!(
                    "h.state IN {} AND {}",
                    self.mapping.dialect.literals(&held),
                    self.held_filter(selection, now)
                );
                listed.extend(
                    self.held(&stream, &format!("{condition} ORDER BY h.id DESC LIMIT {limit}"))
                        .await?
                        .iter()
                        .map(HeldRow::listed),
                );
            }
            if held.is_empty() || !others.is_empty() {
                let found =
                    self.find(&stream, &Selection { states: others.clone(), ..selection.clone() }, limit).await?;
                let held = self.held_rows_of(&stream, &found).await?;
                listed.extend(found.iter().map(|found| self.listed(&stream, found, &held)));
            }
        }
        listed.sort_by(|a, b| b.written_at.cmp(&a.written_at));
        listed.truncate(limit);
        Ok(listed)
    }

    fn listed(&self, stream: &str, Found { event, state, .. }: &Found, held: &[HeldRow]) -> Listed {
        let held = held.iter().rfind(|held| held.replay() == 0 && event.origin() == Some(&*held.row_key()));
        Listed {
            stream: stream.into(),
            event_id: Uuid::from_bytes(event.event_id()).to_string(),
            event_type: event.event_type().into(),
            aggregate_type: event.aggregate_type().into(),
            aggregate_id: event.aggregate_id().into(),
            state: state.clone(),
            attempts: held.map_or(0, HeldRow::attempts),
            written_at: self.written_at(event),
            error: held.and_then(HeldRow::error),
        }
    }

    /// Empty if the table does not have the time.
    fn written_at(&self, event: &Event) -> String {
        self.mapping.fields.created_at.as_ref().map(|_| rfc3339(event.created_at())).unwrap_or_default()
    }

    /// The newest rows of a selection.
    async fn find(&self, stream: &str, selection: &Selection, limit: usize) -> Result<Vec<Found>, SourceError> {
        let (mapping, state) = (&*self.mapping, self.state_sql(stream)?);
        let mut condition =
            self.table_filter(selection, self.connection.now().await?)? + &mapping.and_in_stream(stream);
        if selection.states == ["pending"] {
            condition += &format!(" AND {}", self.pending_sql(stream)?); // lets the server use the pending index
        }
        if !selection.states.is_empty() {
            condition += &format!(" AND {state} IN {}", mapping.dialect.literals(&selection.states));
        }
        let sql = format!(
            "SELECT {} AS postbox_key, {state} AS postbox_state, {} AS postbox_published FROM {} WHERE {condition} ORDER BY {} LIMIT {limit}",
            mapping.key_text(),
            mapping.micros(mapping.marker().and_then(|marker| marker.timestamp())),
            mapping.name,
            self.newest_first(),
        );
        let rows = self.connection.query(ACTION, sql).await?;
        let keys: Vec<String> = rows.iter().map(|row| row.text(0)).collect();
        let mut events = self.events(&keys, Detail::Names).await?.into_iter().peekable();
        let found = rows.iter().zip(&keys).filter_map(|(row, key)| {
            let event = events.next_if(|event| event.origin() == Some(key))?;
            Some(Found { event, state: row.text(1), published_at: row.micros(2) })
        });
        Ok(found.collect())
    }

    pub(super) async fn events(&self, keys: &[String], detail: Detail) -> Result<Vec<Event>, SourceError> {
        Fetcher::new(self.mapping.clone(), detail, UNLIMITED).events(&self.connection, keys).await
    }

    async fn find_one(&self, stream: &str, event_id: &str) -> Result<Option<Found>, SourceError> {
        let selection = Selection { events: vec![self.mapping.ids.uuid(event_id)], ..Selection::default() };
        Ok(self.find(stream, &selection, 1).await?.pop())
    }

    /// The stream's held rows `h` that meet a condition.
    async fn held(&self, stream: &str, condition: &str) -> Result<Vec<HeldRow>, SourceError> {
        let table = &self.mapping.table;
        let sql = format!(
            "SELECT h.stream, h.replay, h.row_key, h.state, h.attempts, h.error, h.relay, h.changed_at, h.event_id, h.event_type,
               h.aggregate_type, h.aggregate_id, h.created_at, o.verb, o.who, o.why
             FROM {} h LEFT JOIN {} o ON o.stream = h.stream AND o.id = h.operation WHERE h.stream = {} AND {condition}",
            table.side_table("held"),
            table.side_table("operation"),
            self.mapping.dialect.literal(stream),
        );
        Ok(self.connection.query(ACTION, sql).await?.into_iter().map(HeldRow).collect())
    }

    async fn held_rows_of(&self, stream: &str, found: &[Found]) -> Result<Vec<HeldRow>, SourceError> {
        if found.is_empty() {
            return Ok(Vec::new());
        }
        let keys = self.mapping.dialect.literals(found.iter().filter_map(|found| found.event.origin()));
        self.held(stream, &format!("h.row_key IN {keys} AND h.replay >= 0 ORDER BY h.replay, h.id")).await
    }

    /// One row for the first delivery in each stream, followed by one for each replay.
    pub(super) async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        let mut traces = Vec::new();
        for stream in self.streams_or_none(None)? {
            let Some(found) = self.find_one(&stream, event_id).await? else {
                let condition = format!(
                    "h.event_id = '{}' AND h.replay >= 0 ORDER BY h.replay, h.id",
                    self.mapping.ids.uuid(event_id)
                );
                traces.extend(self.held(&stream, &condition).await?.iter().map(HeldRow::trace));
                continue;
            };
            let held = self.held_rows_of(&stream, std::slice::from_ref(&found)).await?;
            let (first, replays) = held.split_at(held.partition_point(|held| held.replay() == 0));
            let first = first.last().map(HeldRow::trace);
            let marked_at = found.published_at.filter(|_| found.state == "published").map(rfc3339);
            traces.push(Trace {
                stream,
                written_at: self.written_at(&found.event),
                state: found.state,
                sent_at: None,
                published_at: marked_at.or_else(|| first.as_ref()?.published_at.clone()),
                attempts: first.as_ref().map_or(0, |first| first.attempts),
                relay: first.as_ref().and_then(|first| first.relay.clone()),
                error: first.as_ref().and_then(|first| first.error.clone()),
                operator: first.and_then(|first| first.operator),
            });
            traces.extend(replays.iter().map(HeldRow::trace));
        }
        if traces.is_empty()
            && let Some(explanation) = self.backend.explain_missing_event(&self.mapping, event_id)
        {
            return Err(refused(explanation));
        }
        Ok(traces)
    }

    /// The failures of an event and of its replays.
    pub(super) async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        if !self.mapping.has_operations {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT stream, history FROM {} WHERE event_id = '{}' AND replay >= 0 AND stream IN {}",
            self.mapping.table.side_table("held"),
            self.mapping.ids.uuid(event_id),
            self.mapping.dialect.literals(self.streams_or_none(None)?),
        );
        let rows = self.connection.query("read the event's attempts", sql).await?;
        Ok(rows.iter().flat_map(|row| history::parse(&row.text(0), &row.text(1))).collect())
    }

    pub(super) async fn latencies(&self, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
        let Some(stream) = self.stream_names(None)?.pop() else { return Ok(Vec::new()) };
        let found = self.find_one(&stream, event_id).await?.filter(|found| found.state == "published");
        let latency = found.and_then(|found| Some(duration(found.published_at? - found.event.created_at())));
        Ok(latency.map(|latency| (stream, latency)).into_iter().collect())
    }

    pub(super) async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        let Some(found) = self.find_one("", event_id).await? else { return Ok(None) };
        let key = found.event.origin().unwrap_or_default().to_owned();
        let Some(event) = self.events(&[key], Detail::Full).await?.pop() else { return Ok(None) };
        let payload = event.payload().map(|bytes| match std::str::from_utf8(bytes) {
            Ok(text) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => Payload::Json(text.into()),
            _ => Payload::Binary(bytes.into()),
        });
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
            payload,
        }))
    }

    /// The keys of the next pending rows, or else of the newest rows. Also returns whether they are pending.
    async fn sample_keys(&self, stream: &str, limit: usize) -> Result<(Vec<String>, bool), SourceError> {
        let mapping = &*self.mapping;
        let keys = async |rest: String| {
            let sql = format!("SELECT {} AS postbox_key FROM {rest} LIMIT {limit}", mapping.key_text());
            Ok::<_, SourceError>(
                self.connection.query(ACTION, sql).await?.iter().map(|row| row.text(0)).collect::<Vec<_>>(),
            )
        };
        let pending = match mapping.marker() {
            Some(_) => pending::list(&self.connection, mapping, stream, limit).await?,
            None => keys(format!("{} ORDER BY {}", self.unread_rows(stream)?, mapping.order.oldest_first)).await?,
        };
        if pending.is_empty() {
            let rows = format!("{} WHERE true{}", mapping.name, mapping.and_in_stream(stream));
            return Ok((keys(format!("{rows} ORDER BY {}", self.newest_first())).await?, false));
        }
        Ok((pending, true))
    }

    pub(super) async fn preview(&self, stream: &str) -> Result<Option<Preview>, SourceError> {
        lease::find(&self.connection, &self.mapping, stream).await?; // fails if a relay would refuse the stream
        self.backend.preview(self, stream).await
    }

    pub(super) async fn preview_table(&self, stream: &str) -> Result<Option<Preview>, SourceError> {
        if self.mapping.table.is_own {
            return Ok(None);
        }
        let (keys, is_pending) = self.sample_keys(stream, 1).await?;
        let fetcher = Fetcher::new(self.mapping.clone(), Detail::Full, PREVIEW_BYTES_MAX);
        Ok(fetcher.events(&self.connection, &keys).await?.pop().map(|event| Preview { event, is_pending }))
    }

    pub(super) async fn routing_samples(&self, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
        let failed = self.held(stream, &format!("h.state IN ('retry', 'dead') LIMIT {SAMPLES_MAX}")).await?;
        let mut keys: Vec<String> = failed.iter().map(HeldRow::row_key).collect();
        keys.extend(self.sample_keys(stream, SAMPLES_MAX).await?.0);
        let mut samples = Vec::new();
        for event in self.events(&keys, Detail::Names).await?.iter().filter(|event| event.unreadable().is_none()) {
            let (aggregate_type, event_type) = (event.aggregate_type().into(), event.event_type().into());
            let sample = RoutingSample { aggregate_type, event_type, destination: event.destination().map(Into::into) };
            if !samples.contains(&sample) {
                samples.push(sample);
            }
        }
        Ok(samples)
    }
}

/// A result row of `Session::held`.
struct HeldRow(Row);

impl HeldRow {
    fn replay(&self) -> i64 {
        self.0.int(1)
    }

    fn row_key(&self) -> String {
        self.0.text(2)
    }

    fn is_published(&self) -> bool {
        self.0.text(3) == "done"
    }

    fn state(&self) -> String {
        if self.is_published() { "published".into() } else { self.0.text(3) }
    }

    fn attempts(&self) -> u32 {
        self.0.int(4) as u32
    }

    fn error(&self) -> Option<String> {
        self.0.optional_string(5).filter(|_| !self.is_published())
    }

    fn listed(&self) -> Listed {
        Listed {
            stream: self.0.text(0),
            event_id: self.0.text(8),
            event_type: self.0.text(9),
            aggregate_type: self.0.text(10),
            aggregate_id: self.0.text(11),
            state: self.state(),
            attempts: self.attempts(),
            written_at: rfc3339(self.0.int(12)),
            error: self.error(),
        }
    }

    fn trace(&self) -> Trace {
        let why = self.0.optional_text(15).map(|why| format!(": {why}")).unwrap_or_default();
        Trace {
            stream: self.0.text(0),
            state: self.state(),
            written_at: rfc3339(self.0.int(12)),
            sent_at: None,
            published_at: self.is_published().then(|| rfc3339(self.0.int(7))),
            relay: self.0.optional_string(6),
            attempts: self.attempts(),
            error: self.error(),
            operator: self.0.optional_text(13).map(|verb| format!("{verb} by {}{why}", self.0.text(14))),
        }
    }
}
