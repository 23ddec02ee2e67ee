//! A stream's schemas in its registry: checks them against recent events, and registers them.
//!
//! A schema's subject can depend on its topic, so both tasks first collect `Topics`: pairs of an event type and a topic.

use super::sources::Service;
use crate::config::StreamSettings;
use crate::failure::Failure;
use crate::streams;
use postbox_engine::{Event, EventParts, Route, SendErrorKind};
use postbox_sinks::connector::Diagnosis;
use postbox_sinks::internal::schemas::{StreamSchemas, Topics};
use postbox_sources::acts::{Payload, Selection, Shown};
use postbox_sources::admin::Admin;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many of the newest events are listed, and how many of each type among them are tried.
const LISTED_MAX: usize = 200;
const TRIED_PER_TYPE_MAX: usize = 5;
/// Stands for an aggregate type that is not known. No topic can contain it.
const UNKNOWN: &str = "\0";

pub(crate) struct RegisterRequest {
    pub(crate) stream: Option<String>,
    pub(crate) event_type: Option<String>,
    /// Replaces the topics that the routes and recent events show.
    pub(crate) topic: Option<String>,
    pub(crate) is_dry_run: bool,
}

impl Service {
    /// `None` if the stream has no registry.
    async fn stream_schemas(&self, name: &str) -> Result<Option<Arc<dyn StreamSchemas>>, Failure> {
        let name = name.to_owned();
        self.blocking(move |settings| streams::schemas(settings, &name)).await
    }

    /// Returns one line per schema and subject, with the name of its stream.
    pub(crate) async fn register_schemas(&self, request: &RegisterRequest) -> Result<Vec<(&str, Diagnosis)>, Failure> {
        let mut results = Vec::new();
        let selected =
            self.settings.stream.iter().filter(|(name, _)| request.stream.as_ref().is_none_or(|only| only == *name));
        for (name, stream) in selected {
            let Some(schemas) = self.stream_schemas(name).await? else { continue };

            let mut topics = Topics::new();
            if let Some(topic) = &request.topic {
                topics.extend(listed_types(stream).map(|event_type| (event_type.into(), topic.clone())));
            } else {
                let route = streams::route(&self.settings, name)?;
                topics = fixed_topics(stream, &route);
                // A pipeline may register without access to the database. It then needs --topic at worst.
                topics.extend(self.sampled_topics(name, stream, &route).await.unwrap_or_default());
            }

            let lines = schemas.register(&topics, request.event_type.as_deref(), request.is_dry_run).await;
            results.extend(lines.into_iter().map(|line| (name.as_str(), line)));
        }

        if results.is_empty() {
            return Err(Failure::usage("no schema file matches; nothing was registered")
                .remedy("list the files in `schemas` under [stream.NAME.registry], and check --stream and --type"));
        }
        Ok(results)
    }

    /// The registry's lines in `postbox check`. Without `has_source`, the database is not read.
    pub(super) async fn check_schemas(&self, name: &str, has_source: bool) -> Result<Vec<Diagnosis>, Failure> {
        let Some(schemas) = self.stream_schemas(name).await? else { return Ok(Vec::new()) };
        let stream = &self.settings.stream[name];
        let route = streams::route(&self.settings, name)?;

        let mut topics = fixed_topics(stream, &route);
        if has_source {
            topics.extend(self.sampled_topics(name, stream, &route).await?);
        }

        let mut results = schemas.diagnose(&topics).await;
        // The first line is always about the connection to the registry, without which no event can be tried.
        if has_source && results.first().is_some_and(|connection| connection.is_ok()) {
            let events = recent_events(&*self.admin(self.settings.database_of(stream))?, name).await?;
            let tried = try_events(&*schemas, &route, &events).await;
            let new = Vec::from_iter(tried.into_iter().filter(|line| !results.contains(line)));
            results.extend(new);
        }
        Ok(results)
    }

    /// The topics to which the stream's failed events and the newest events are routed.
    async fn sampled_topics(&self, name: &str, stream: &StreamSettings, route: &Route) -> Result<Topics, Failure> {
        let samples = self.admin(self.settings.database_of(stream))?.routing_samples(name).await?;
        let routed =
            samples.iter().filter_map(|it| topic(route, &it.aggregate_type, &it.event_type, it.destination.as_deref()));
        Ok(routed.collect())
    }
}

/// The event types that have an entry in the registry's `schemas`. The type `*` stands for all others.
fn listed_types(stream: &StreamSettings) -> impl Iterator<Item = &str> {
    stream.registry.iter().flat_map(|registry| registry.event_types())
}

/// Routes a made-up event, and returns its type and topic. `None` if the route fails or ignores the event.
fn topic(route: &Route, aggregate_type: &str, event_type: &str, destination: Option<&str>) -> Option<(String, String)> {
    let event = Event::new(&EventParts { aggregate_type, event_type, destination, ..EventParts::default() });
    // `false` says that the message is not a replay.
    Some((event_type.into(), route.message(&event, false).ok()??.destination.to_string()))
}

/// The topics that follow from the event type alone.
fn fixed_topics(stream: &StreamSettings, route: &Route) -> Topics {
    // The made-up event would miss a rule for a specific aggregate type, and could get a topic that real events never use.
    if stream.routes.iter().any(|rule| rule.aggregate_type.is_some() && !rule.ignore) {
        return Topics::new();
    }

    let routed = listed_types(stream).filter_map(|event_type| topic(route, UNKNOWN, event_type, None));
    // A topic with either stand-in comes from a template, whose real values only stored events can supply.
    routed.filter(|(_, topic)| !topic.contains(UNKNOWN) && !topic.contains('*')).collect()
}

async fn recent_events(admin: &dyn Admin, stream: &str) -> Result<Vec<Event>, Failure> {
    // Only a source that maps a table has a preview, which is the stream's next event.
    let mut events = Vec::from_iter(admin.preview(stream).await?.map(|preview| preview.event));
    let mut counts = BTreeMap::<String, usize>::new();
    // A stream that has never run cannot be selected, so this lists the events of all streams and filters them here.
    for listed in admin.list(&Selection::default(), LISTED_MAX).await? {
        // The stream's name is empty if no relay has run yet.
        if listed.state == "discarded" || !["", stream].contains(&&*listed.stream) {
            continue;
        }

        let count = counts.entry(listed.event_type).or_default();
        *count += 1;
        if *count <= TRIED_PER_TYPE_MAX {
            events.extend(admin.show(&listed.event_id).await?.as_ref().and_then(event_of));
        }
    }
    Ok(events)
}

/// Rebuilds an event from the details that `Admin::show` returns. An event without a payload has nothing to try.
fn event_of(shown: &Shown) -> Option<Event> {
    let payload = match shown.payload.as_ref()? {
        Payload::Json(text) => text.as_bytes(),
        Payload::Binary(bytes) => bytes,
    };

    Some(Event::new(&EventParts {
        event_id: shown.event_id.parse::<uuid::Uuid>().ok()?.into_bytes(),
        aggregate_type: &shown.aggregate_type,
        event_type: &shown.event_type,
        schema_version: shown.schema_version,
        destination: shown.destination.as_deref(),
        payload: Some(payload),
        ..EventParts::default()
    }))
}

/// Reports each kind of problem once.
async fn try_events(schemas: &dyn StreamSchemas, route: &Route, events: &[Event]) -> Vec<Diagnosis> {
    let mut fitting = 0;
    let mut problems = BTreeMap::new();
    for message in events.iter().filter_map(|event| route.message(event, false).ok().flatten()) {
        match schemas.try_message(&message).await {
            Ok(()) => fitting += 1,
            // Only a rejection is the event's own fault, so only its line names an event.
            Err(error) if error.kind == SendErrorKind::Rejected => {
                let line = format!("the event {} would be dead: {error}", message.id_text());
                problems.entry(error.message).or_insert(line);
            }
            Err(error) => {
                problems.insert(error.message.clone(), error.message);
            }
        }
    }

    let summary = Diagnosis::passed(format!("recent events that fit their schemas: {fitting}"));
    std::iter::once(summary).chain(problems.into_values().map(Diagnosis::failed)).collect()
}
