//! Finds, shows and publishes single events, and reads the log of admin operations.

use super::error::{Error, ErrorKind};
use super::sources::{Partial, Service};
use crate::config::{Database, Routing};
use crate::validation;
use postbox::Event;
use postbox_sources::acts::{Listed, Record, Selection, Shown};
use postbox_sources::admin::{Admin, Trace};
use uuid::Uuid;

impl Service {
    /// The UUID of an event that an operator names by its UUID or, in an existing table, by its original id.
    pub(crate) async fn event_uuid(&self, id: &str) -> Result<Uuid, Error> {
        if let Ok(uuid) = id.parse() {
            return Ok(uuid);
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

    /// The newest events of a selection.
    pub(crate) async fn list(&self, selection: &Selection, limit: usize) -> Result<Partial<Vec<Listed>>, Error> {
        let databases = match &selection.stream {
            Some(stream) => vec![self.database_of_stream(stream).await?],
            None => self.settings.databases(),
        };
        let results = self.query_each(databases, |admin| async move { Ok(admin.list(selection, limit).await?) }).await;
        Ok(results.map(|results| merge_newest(results, limit, |event| &event.written_at)))
    }

    /// The newest retries, discards and replays.
    pub(crate) async fn operation_log(&self, limit: usize) -> Partial<Vec<Record>> {
        let databases = self.settings.databases();
        let results = self.query_each(databases, |admin| async move { Ok(admin.records(limit).await?) }).await;
        results.map(|results| merge_newest(results, limit, |record| &record.at))
    }

    /// An event's state in each stream.
    pub(crate) async fn trace(&self, id: Uuid) -> Result<Vec<Trace>, Error> {
        let databases = self.settings.databases();
        let results = self.query_each(databases, |admin| async move { self.traces(&*admin, id).await }).await;
        let traces: Vec<Trace> = results.value.into_iter().flat_map(|(_, traces)| traces).collect();
        if traces.is_empty() { Err(not_found(id, results.errors)) } else { Ok(traces) }
    }

    /// An event's content, and its state in each stream.
    pub(crate) async fn show(&self, id: Uuid) -> Result<(Shown, Vec<Trace>), Error> {
        let results = self.query_each(self.settings.databases(), |admin| async move {
            let Some(event) = admin.show(&id.to_string()).await? else { return Ok(None) };
            Ok(Some((event, self.traces(&*admin, id).await?)))
        });
        let Partial { value, errors } = results.await;
        value.into_iter().find_map(|(_, event)| event).ok_or_else(|| not_found(id, errors))
    }

    /// Validates an event against `[schemas]`, and writes it in its own transaction.
    pub(crate) async fn publish(&self, source: Option<&str>, event: &Event) -> Result<(), Error> {
        if let Err(reason) = self.blocking(validation::Validator::load).await?.check(event) {
            let hint = "correct the payload, or its schema in schemas.dir";
            return Err(Error::refused(format!("the event was not written: {reason}"), hint));
        }
        Ok(self.admin(self.settings.select_database(source)?)?.publish(event).await?)
    }

    /// The tables record an ignored event as published, so the current routes decide whether it is shown as ignored.
    /// Its timestamps are kept, because it may have been sent under earlier routes.
    async fn traces(&self, admin: &dyn Admin, id: Uuid) -> Result<Vec<Trace>, Error> {
        let (id, streams) = (id.to_string(), &self.settings.stream);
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

/// An event counts as missing only if every database answered.
fn not_found(id: Uuid, mut errors: Vec<Error>) -> Error {
    errors.pop().unwrap_or_else(|| Error {
        kind: ErrorKind::EventNotFound,
        message: format!("no event {id} is in the outbox"),
        hint: Some(
            "it was never committed, retention has deleted it, or its source stores only events that were held".into(),
        ),
    })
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
