//! Lists, shows, traces, retries and discards held events. Nothing records that an event was published, so an event that
//! is not held is reported as unknown.

use crate::admin::acts::{
    Act, Counts, Done, INCLUDED_RETRY, Listed, Payload, Record, Selection, Shown, select_streams,
};
use crate::admin::{Attempt, Filter, Pause, Progress, Trace, history};
use crate::keyed::state::lease::{self, Stored};
use crate::keyed::state::operation::{Batch, state_name, unpublished};
use crate::keyed::state::row::Described;
use crate::keyed::state::store::Store;
use crate::keyed::{Outbox, now};
use postbox_db::internal::admin::DueTimes;
use postbox_db::internal::admin::erasure::{Erased, Erasure};
use postbox_db::internal::admin::rfc3339;
use postbox_db::internal::refused;
use postbox_engine::SourceError;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

/// The states that `list` accepts.
const HELD_STATES: [&str; 6] = ["retry", "waiting", "delayed", "dead", "replay", "discarded"];

/// How many copies are in memory at a time while their headers are compared.
const COPIES_MAX: usize = 25;

/// The reason that messages give when a command needs more than the held events.
pub(super) fn only_held(outbox: &Arc<dyn Outbox>) -> String {
    format!(
        "a {} source knows only held events, and not which others are pending or published",
        outbox.wording().product
    )
}

/// Restricts a selection to the ids of the stream's held events that match `filter`.
async fn narrowed(store: &Store, selection: &Selection, filter: &Filter) -> Result<Selection, SourceError> {
    if filter.headers.is_empty() && filter.error.is_none() {
        return Ok(selection.clone());
    }

    let mut rows = Vec::new();
    let now = now();
    let keep = |held: Described| {
        let has_error =
            filter.error.as_ref().is_none_or(|wanted| held.error.as_ref().is_some_and(|error| wanted.matches(error)));
        if has_error && held.matches(selection, now) {
            rows.push((held.row, held.event_id));
        }
    };
    store.each_row(keep).await?;

    // An empty list would select every event.
    let mut events = vec![uuid::Uuid::nil()];
    if filter.headers.is_empty() {
        events.extend(rows.iter().map(|(_, id)| *id));
        return Ok(Selection { events, ..selection.clone() });
    }

    // Only an event's copy has its headers.
    for rows in rows.chunks(COPIES_MAX) {
        let copies = store.events(&Vec::from_iter(rows.iter().map(|(row, _)| *row))).await?;
        let matching = copies.iter().filter(|(event, _)| has_headers(event.headers(), &filter.headers));
        events.extend(matching.map(|(event, _)| uuid::Uuid::from_bytes(event.event_id())));
    }
    Ok(Selection { events, ..selection.clone() })
}

/// A value that is not a string is compared as JSON text, which is how it is sent.
pub(super) fn has_headers(json: &str, wanted: &[(String, String)]) -> bool {
    let headers: Value = serde_json::from_str(json).unwrap_or_default();
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    wanted.iter().all(|(name, value)| headers.get(name).map(text).as_ref() == Some(value))
}

/// The named stream, or else all streams.
async fn streams(outbox: &Arc<dyn Outbox>, name: Option<&str>) -> Result<Vec<(Store, Stored)>, SourceError> {
    let all = lease::all(&**outbox).await?;
    let names = select_streams(all.iter().map(|stored| stored.stream.clone()).collect(), name).map_err(refused)?;
    let selected = all.into_iter().filter(|stored| names.contains(&stored.stream));
    Ok(selected.map(|stored| (Store::new(outbox, &stored.stream), stored)).collect())
}

/// For each selected stream, its newest `limit` matching events, without dead letters.
async fn find(
    outbox: &Arc<dyn Outbox>,
    selection: &Selection,
    filter: &Filter,
    limit: usize,
) -> Result<Vec<(Store, Vec<Described>)>, SourceError> {
    let mut all = Vec::new();
    let now = now();
    for (store, stored) in streams(outbox, selection.stream.as_deref()).await? {
        let selection = &narrowed(&store, selection, filter).await?;
        let mut found = VecDeque::new();
        let keep = |held: Described| {
            let has_state =
                selection.states.is_empty() || selection.states.iter().any(|state| state == held.row.state.name());
            // Hides rows that were written ahead of the checkpoint, dead letters and discarded replays.
            let is_visible = held.row.is_committed(stored.last_id) && held.row.is_listed();
            if is_visible && has_state && held.matches(selection, now) {
                found.push_front(held);
                found.truncate(limit);
            }
        };
        store.each_row(keep).await?;
        all.push((store, found.into()));
    }
    Ok(all)
}

/// The event's row in each stream. Fails if no stream holds the event.
async fn find_one(outbox: &Arc<dyn Outbox>, event_id: &str) -> Result<Vec<(Store, Option<Described>)>, SourceError> {
    let id = event_id.parse().map_err(|_| refused(format!("the event id {event_id:?} is not a UUID")))?;
    let selection = Selection { events: vec![id], ..Selection::default() };

    let found = find(outbox, &selection, &Filter::default(), 1).await?;
    if found.iter().all(|(_, rows)| rows.is_empty()) {
        return Err(not_held(outbox, event_id));
    }
    Ok(found.into_iter().map(|(store, mut rows)| (store, rows.pop())).collect())
}

/// The error for an event that no stream holds. It may be pending or published, or may not exist.
fn not_held(outbox: &Arc<dyn Outbox>, event_id: &str) -> SourceError {
    let reason = only_held(outbox);
    refused(format!("the state of event {event_id} is unknown: {reason}; hint: look for it at the destination"))
}

pub(super) async fn list(
    outbox: &Arc<dyn Outbox>,
    selection: &Selection,
    filter: &Filter,
    limit: usize,
) -> Result<Vec<Listed>, SourceError> {
    if let Some(state) = selection.states.iter().find(|state| !HELD_STATES.contains(&state.as_str())) {
        let states = HELD_STATES.join(", ");
        let reason = only_held(outbox);
        return Err(refused(format!("cannot list {state} events: {reason}; hint: set --state to one of: {states}")));
    }

    let mut all = Vec::new();
    for (store, rows) in find(outbox, selection, filter, limit).await? {
        all.extend(rows.into_iter().map(|held| Listed {
            stream: store.stream.clone(),
            event_id: held.event_id.to_string(),
            event_type: held.event_type,
            aggregate_type: held.aggregate_type,
            aggregate_id: held.aggregate_id,
            state: held.row.state.name().into(),
            attempts: held.row.attempts,
            written_at: rfc3339(held.created_at),
            error: held.error,
        }));
    }

    all.sort_by(|a, b| b.written_at.cmp(&a.written_at));
    all.truncate(limit);
    Ok(all)
}

pub(super) async fn trace(outbox: &Arc<dyn Outbox>, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    let found = find_one(outbox, event_id).await?;

    let mut traces = Vec::new();
    let created_at = found.iter().find_map(|(_, held)| Some(held.as_ref()?.created_at)).unwrap_or_default();
    for (store, held) in found {
        let mut trace = Trace {
            stream: store.stream.clone(),
            state: "unknown".into(),
            written_at: rfc3339(created_at),
            sent_at: None,
            published_at: None,
            relay: None,
            attempts: 0,
            error: None,
            operator: None,
        };
        if let Some(Described { row, error, relay, .. }) = held {
            let operator = describe_operation(&store, row.operation).await?;
            trace = Trace { state: row.state.name().into(), relay, attempts: row.attempts, error, operator, ..trace };
        }
        traces.push(trace);
    }
    Ok(traces)
}

/// The verb, operator and reason of the admin operation with this number. 0 means that there was none.
async fn describe_operation(store: &Store, operation: i64) -> Result<Option<String>, SourceError> {
    if operation <= 0 {
        return Ok(None);
    }

    let batches = store.batches_after(operation - 1).await?;
    let Some(Batch { verb, who, why, .. }) = batches.first() else { return Ok(None) };
    let why = why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    Ok(Some(format!("{verb} by {who}{why}")))
}

pub(super) async fn show(outbox: &Arc<dyn Outbox>, event_id: &str) -> Result<Shown, SourceError> {
    let found = find_one(outbox, event_id).await?;
    let held = found.into_iter().find_map(|(store, held)| Some((store, held?.row)));
    let (store, row) = held.ok_or_else(|| not_held(outbox, event_id))?;
    let (event, _) = store.events(&[row]).await?.pop().ok_or_else(|| not_held(outbox, event_id))?;

    let payload = event.payload().map(|bytes| match str::from_utf8(bytes) {
        Ok(text) if event.content_type().contains("json") => Payload::Json(text.into()),
        _ => Payload::Binary(bytes.into()),
    });
    Ok(Shown {
        event_id: uuid::Uuid::from_bytes(event.event_id()).to_string(),
        event_type: event.event_type().into(),
        aggregate_type: event.aggregate_type().into(),
        aggregate_id: event.aggregate_id().into(),
        aggregate_seq: event.aggregate_seq(),
        schema_version: event.schema_version(),
        content_type: event.content_type().into(),
        headers: event.headers().into(),
        destination: event.destination().map(Into::into),
        written_at: rfc3339(event.created_at()),
        payload,
    })
}

pub(super) async fn due_times(outbox: &Arc<dyn Outbox>, events: &[uuid::Uuid]) -> Result<DueTimes, SourceError> {
    let selection = Selection { events: events.into(), states: vec!["delayed".into()], ..Selection::default() };
    let found = find(outbox, &selection, &Filter::default(), events.len()).await?;

    let rows = found.into_iter().flat_map(|(_, rows)| rows);
    Ok(rows.filter_map(|held| Some((held.event_id.to_string(), rfc3339(held.row.due_at?)))).collect())
}

pub(super) async fn next_attempts(outbox: &Arc<dyn Outbox>, event_id: &str) -> Result<DueTimes, SourceError> {
    let mut times = DueTimes::new();
    for (store, held) in find_one(outbox, event_id).await? {
        if let Some(held) = held
            && held.row.state.name() == "retry"
            && let Some(due_at) = held.row.due_at
        {
            times.insert(store.stream.clone(), rfc3339(due_at));
        }
    }
    Ok(times)
}

pub(super) async fn attempts(outbox: &Arc<dyn Outbox>, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
    let mut attempts = Vec::new();
    for (store, held) in find_one(outbox, event_id).await? {
        if let Some(held) = held {
            attempts.extend(history::parse(&store.stream, &held.history));
        }
    }
    Ok(attempts)
}

pub(super) async fn pauses(outbox: &Arc<dyn Outbox>) -> Result<Vec<Pause>, SourceError> {
    let mut pauses = Vec::new();
    for (store, stored) in streams(outbox, None).await? {
        if let Some(operation) = stored.paused_by {
            pauses.extend(store.pause(operation).await?);
        }
    }
    Ok(pauses)
}

/// The newest `limit` admin operations. All batches of an operation make one record.
pub(super) async fn records(outbox: &Arc<dyn Outbox>, limit: usize) -> Result<Vec<Record>, SourceError> {
    let mut all: Vec<Record> = Vec::new();
    for (store, _) in streams(outbox, None).await? {
        let mut batches = store.batches_after(0).await?;
        // `request` is the number of an operation's first batch, which all its batches share.
        batches.sort_by_key(|batch| batch.request);
        for operation in batches.chunk_by(|a, b| a.request == b.request) {
            let events = operation.iter().map(|batch| batch.rows.len() as i64).sum();
            all.push(operation[0].record(&store.stream, events));
        }
    }

    all.sort_by_key(|record| Reverse(record.at.clone()));
    all.truncate(limit);
    Ok(all)
}

/// Counts by state the held events that a retry or a discard (`act`) concerns, and changes nothing.
pub(super) async fn count(outbox: &Arc<dyn Outbox>, act: &Act, filter: &Filter) -> Result<Counts, SourceError> {
    let mut counts = Counts::new();
    for (store, stored) in streams(outbox, act.selection.stream.as_deref()).await? {
        let act = &Act { selection: narrowed(&store, &act.selection, filter).await?, ..act.clone() };
        let selected = store.select(act, stored.last_id, &mut HashSet::new()).await?;

        let affected = selected.affected.iter().map(|row| match state_name(act, row) {
            // These events are retried only because their aggregate has a selected dead event.
            "retry" if act.includes_failed() => INCLUDED_RETRY,
            state => state,
        });
        let unaffected = selected.unaffected.iter().map(|row| state_name(act, row));
        for state in affected.chain(unaffected) {
            *counts.entry(state.into()).or_default() += 1;
        }
    }
    Ok(counts)
}

pub(super) async fn apply(
    outbox: &Arc<dyn Outbox>,
    act: &Act,
    filter: &Filter,
    progress: Progress<'_>,
) -> Result<Done, SourceError> {
    let mut total = Done::default();
    for (store, _) in streams(outbox, act.selection.stream.as_deref()).await? {
        let act = &Act { selection: narrowed(&store, &act.selection, filter).await?, ..act.clone() };
        let done = store.apply(act, &mut |events| progress(total.events + events)).await?;
        total.events += done.events;
        // Reports the first log record. 0 means that no stream has changed anything yet.
        if total.record == 0 {
            total.record = done.record;
        }
    }
    Ok(total)
}

pub(super) async fn erase(outbox: &Arc<dyn Outbox>, erasure: &Erasure) -> Result<Erased, SourceError> {
    let out_of_reach = Some(outbox.wording().not_erased.into());
    let streams = streams(outbox, None).await?;

    let mut found = Erased { out_of_reach, ..Erased::default() };
    for (store, _) in &streams {
        let rows = store.erasable(erasure).await?;
        found.events += rows.len() as u64;
        found.unpublished += unpublished(&rows);
    }

    // False for a preview, or if nothing was found. Fails if unpublished events would be erased without consent.
    erasure.require_consent(&found)?;
    if erasure.has_work(&found) {
        for (store, _) in &streams {
            let record = store.erase(erasure).await?;
            found.record = found.record.or(record);
        }
    }
    Ok(found)
}
