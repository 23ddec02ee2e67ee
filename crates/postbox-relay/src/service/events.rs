//! Finds, shows and publishes single events, and reads the log of admin operations.
//!
//! `databases()` are the outboxes, `queues()` are the consumers' queues, and `stores()` are both. An `Admin` queries one of them.

use super::blocking::Blocking;
use super::error::{Error, ErrorKind};
use super::search;
use super::sources::{Partial, Service};
use crate::config::{Database, Routing};
use crate::validation;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postbox::Event;
use postbox_db::internal::admin::DueTimes;
use postbox_db::internal::admin::erasure::as_logged;
use postbox_engine::internal::swap_event_id;
use postbox_sources::acts::{Listed, Payload, Record, Selection, Shown};
use postbox_sources::admin::{Admin, Attempt, Filter, Trace};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use uuid::Uuid;

/// Everything that is known about one event.
#[derive(Debug)]
pub(crate) struct EventDetail {
    pub(crate) event: Shown,
    /// Its state in each stream.
    pub(crate) traces: Vec<Trace>,
    /// Its recent failed attempts, oldest first within each stream.
    pub(crate) failures: Vec<Attempt>,
    /// When it is due, if a stream delays it.
    pub(crate) due_at: Option<String>,
    /// When it is attempted again, for each stream and consumer in which it has failed.
    pub(crate) next_attempts: DueTimes,
    /// One for each of the `traces`.
    pub(crate) blocking: Vec<Blocking>,
}

impl EventDetail {
    /// The form that `postbox events show --json` and the API share.
    pub(crate) fn to_json(&self) -> Value {
        let event = &self.event;
        let (text, bytes) = match &event.payload {
            None => (None, None),
            Some(Payload::Json(text)) => (Some(text.as_str()), None),
            Some(Payload::Binary(bytes)) => (None, Some(STANDARD.encode(bytes))),
        };

        let mut streams = json!(self.traces);
        for (index, trace) in self.traces.iter().enumerate() {
            streams[index]["next_attempt_at"] = json!(self.next_attempts.get(&trace.stream));
            streams[index]["waits_for"] = json!(self.blocking[index].waits_for);
            streams[index]["waiting"] = json!(self.blocking[index].waiting);
        }

        json!({
            "event_id": event.event_id,
            "event_type": event.event_type,
            "aggregate_type": event.aggregate_type,
            "aggregate_id": event.aggregate_id,
            "aggregate_seq": event.aggregate_seq,
            "schema_version": event.schema_version,
            "content_type": event.content_type,
            "headers": serde_json::from_str::<Value>(&event.headers).unwrap_or_else(|_| json!(event.headers)),
            "destination": event.destination,
            "written_at": event.written_at,
            "due_at": self.due_at,
            "payload": text,
            "payload_base64": bytes,
            "streams": streams,
            "failures": self.failures,
        })
    }
}

impl Service {
    /// The UUID of an event that an operator names by its UUID or, in an existing table, by its original id.
    pub(crate) async fn event_uuid(&self, id: &str) -> Result<Uuid, Error> {
        if let Ok(uuid) = id.parse() {
            return self.stored_uuid(uuid).await;
        }

        let tables: Vec<_> =
            self.settings.databases().into_iter().filter(|database| !database.is_own_outbox()).collect();
        let (uuid, hint) = match tables[..] {
            [table] => (self.admin(table)?.event_uuid(id).await?, ""),
            [] => (None, ""),
            _ => (None, "; with several tables, an original id is ambiguous"),
        };

        let hint = format!("use the `event_id` header, or an id from `postbox events list`{hint}");
        uuid.ok_or_else(|| Error::invalid(format!("the event id {id:?} is not a UUID"), hint))
    }

    /// A tenant's event may have been sent with another id than it is stored with. Operators can give either.
    async fn stored_uuid(&self, given: Uuid) -> Result<Uuid, Error> {
        let Some(tenant) = &self.settings.tenant else { return Ok(given) };

        // Sent ids are combined with a hash of the tenant's name, so that equal ids of two tenants are not duplicates.
        let swapped = Uuid::from_bytes(swap_event_id(&tenant.name, given.into_bytes()));
        let stored = self.admin(self.settings.source_database())?.show(&swapped.to_string()).await?;
        Ok(if stored.is_some() { swapped } else { given })
    }

    /// The newest events that match. With an error filter, the default states are `dead` and `retry`.
    pub(crate) async fn list(
        &self,
        selection: &Selection,
        filter: &Filter,
        limit: usize,
    ) -> Result<Partial<Vec<Listed>>, Error> {
        search::validate(selection, filter)?;

        let mut selection = selection.clone();
        if filter.error.is_some() && selection.states.is_empty() {
            selection.states = search::FAILED_STATES.map(String::from).into();
        }
        let selection = &selection;

        let mut databases = match &selection.stream {
            Some(stream) => vec![self.database_of_stream(stream).await?],
            None => self.settings.stores(),
        };
        // Only a queue has early events, which wait for a lower sequence number.
        databases.retain(|database| database.is_queue || selection.states != [search::EARLY]);

        let results = self
            .query_each(databases, |admin| async move { Ok(admin.list_where(selection, filter, limit).await?) })
            .await;
        Ok(results.map(|results| merge_newest(results, limit, |event| &event.written_at)))
    }

    /// The state of each listed event for each consumer that has received it, by the event's id. It includes the consumers
    /// that have applied or ignored the event, which a list does not.
    pub(crate) async fn consumer_states(&self, events: &[Listed]) -> Partial<BTreeMap<String, Vec<Trace>>> {
        let ids = Vec::from_iter(events.iter().filter_map(|event| event.event_id.parse().ok()));
        let mut value = BTreeMap::<String, Vec<Trace>>::new();
        let mut errors = Vec::new();

        for database in self.settings.queues() {
            match async { Ok::<_, Error>(self.queue(database)?.states(&ids).await?) }.await {
                Ok(states) => states.into_iter().for_each(|(id, traces)| value.entry(id).or_default().extend(traces)),
                Err(error) => errors.push(error.in_database(database)),
            }
        }
        Partial { value, errors }
    }

    /// The newest admin operations.
    pub(crate) async fn operation_log(&self, limit: usize) -> Partial<Vec<Record>> {
        let databases = self.settings.stores();
        let results = self.query_each(databases, |admin| async move { Ok(admin.records(limit).await?) }).await;
        // `as_logged` gives the record of an erasure its own verb.
        results.map(|results| merge_newest(results, limit, |record| &record.at).into_iter().map(as_logged).collect())
    }

    /// An event's state in each stream, and then for each consumer.
    pub(crate) async fn trace(&self, id: Uuid) -> Result<Partial<Vec<Trace>>, Error> {
        let databases = self.settings.stores();
        let results = self.query_each(databases, |admin| async move { self.traces(&*admin, id).await }).await;
        let traces: Vec<Trace> = results.value.into_iter().flat_map(|(_, traces)| traces).collect();
        if traces.is_empty() {
            Err(self.not_found(id, results.errors))
        } else {
            Ok(Partial { value: traces, errors: results.errors })
        }
    }

    pub(crate) async fn show(&self, id: Uuid) -> Result<EventDetail, Error> {
        let results = self.query_each(self.settings.stores(), |admin| async move {
            let Some(event) = admin.show(&id.to_string()).await? else { return Ok(None) };
            let traces = self.traces(&*admin, id).await?;
            let failures = admin.attempts(&id.to_string()).await?;
            Ok(Some(EventDetail {
                event,
                traces,
                failures,
                due_at: None,
                next_attempts: DueTimes::new(),
                blocking: Vec::new(),
            }))
        });
        let Partial { value, errors } = results.await;
        let mut detail = value.into_iter().find_map(|(_, detail)| detail).ok_or_else(|| self.not_found(id, errors))?;

        // A queue still knows an event that it has applied, and no longer holds. So each queue gives its traces and failures,
        // which replace any that were found above. In those, `stream` is the consumer's name.
        let of_queues = self.query_each(self.settings.queues(), |admin| async move {
            Ok((self.traces(&*admin, id).await?, admin.attempts(&id.to_string()).await?))
        });
        detail.traces.retain(|trace| !self.settings.receive.contains_key(&trace.stream));
        detail.failures.retain(|failure| !self.settings.receive.contains_key(&failure.stream));
        for (_, (traces, failures)) in of_queues.await.value {
            detail.traces.extend(traces);
            detail.failures.extend(failures);
        }

        detail.due_at = self.due_time(id, &detail.traces).await;
        detail.next_attempts = Box::pin(self.next_attempts(id, &detail.traces)).await;
        for trace in &detail.traces {
            detail.blocking.push(Box::pin(self.blocking_of(id, &detail.event, trace)).await?);
        }
        Ok(detail)
    }

    /// An event counts as missing only if every database answered.
    fn not_found(&self, id: Uuid, mut errors: Vec<Error>) -> Error {
        let (store, hint) = if self.settings.stream.is_empty() {
            ("queue", "it has not arrived, or it was applied; `postbox trace` tells which")
        } else {
            (
                "outbox",
                "it was never committed, retention has deleted it, or its source stores only events that were held",
            )
        };

        let message = format!("no event {id} is in the {store}");
        errors.pop().unwrap_or(Error { kind: ErrorKind::EventNotFound, message, hint: Some(hint.into()) })
    }

    /// Validates an event against `[schemas]`, and writes it in its own transaction.
    pub(crate) async fn publish(&self, source: Option<&str>, event: &Event) -> Result<(), Error> {
        if let Err(reason) = self.blocking(validation::Validator::load).await?.check(event) {
            let hint = "correct the payload, or its schema in schemas.dir";
            return Err(Error::refused(format!("the event was not written: {reason}"), hint));
        }

        let database = self.settings.select_database(source)?;
        Ok(self.admin(database)?.publish(event).await?)
    }

    /// The tables record an ignored event as published, so the current routes decide whether it is shown as ignored.
    /// Its timestamps are kept, because it may have been sent under earlier routes.
    async fn traces(&self, admin: &dyn Admin, id: Uuid) -> Result<Vec<Trace>, Error> {
        let id = id.to_string();
        let streams = &self.settings.stream;
        let mut traces = admin.trace(&id).await?;
        if !streams.values().any(|stream| stream.has_ignore_rule()) {
            return Ok(traces);
        }

        let Some(event) = admin.show(&id).await? else { return Ok(traces) };
        let routing = |stream: &str| {
            streams.get(stream)?.routing(&event.aggregate_type, &event.event_type, event.destination.as_deref())
        };
        for trace in &mut traces {
            if trace.state == "published" && routing(&trace.stream) == Some(Routing::Ignored) {
                trace.state = "ignored".into();
            }
        }
        Ok(traces)
    }
}

/// Merges the rows of several databases, newest first. The rows of a single database keep their order.
fn merge_newest<T>(results: Vec<(Database<'_>, Vec<T>)>, limit: usize, time: fn(&T) -> &str) -> Vec<T> {
    let several = results.len() > 1;
    let mut all: Vec<T> = results.into_iter().flat_map(|(_, rows)| rows).collect();
    if several {
        all.sort_by(|a, b| time(b).cmp(time(a)));
    }
    all.truncate(limit);
    all
}
