//! Builds each configured stream from its source, routes and sink. Nothing here connects.

use crate::config::{DeadName, RelaySection, Settings, StreamSettings};
use crate::failure::{Failure, with_causes};
use crate::identity;
use crate::receive::QueueSink;
use crate::telemetry::{Tally, Telemetry};
use crate::validation::Validator;
use postbox_engine::internal::with_encoder;
use postbox_engine::{DynSink, RelayOptions, Route, Stream, Throttle};
use postbox_sinks::connector::Connector;
use postbox_sinks::internal::schemas::{RegistryOptions, StreamSchemas};
use postbox_sinks::registry::SinkType;
use postbox_sources::{BoxGroup, Databases, SourceConfig, Told};
use std::sync::Arc;

pub(crate) struct NamedStream {
    pub(crate) name: Arc<str>,
    pub(crate) stream: Stream<BoxGroup, Box<dyn DynSink>>,
    pub(crate) tally: Arc<Tally>,
}

/// Turns a stream's configured sink into the one that it uses.
pub(crate) type WrapSink<'a> = &'a dyn Fn(Box<dyn Connector>) -> Box<dyn DynSink>;

pub(crate) fn build_all(settings: &Settings) -> Result<Vec<NamedStream>, Failure> {
    build_wrapped(settings, &|sink| sink)
}

pub(crate) fn build_wrapped(settings: &Settings, wrap: WrapSink<'_>) -> Result<Vec<NamedStream>, Failure> {
    settings.validate()?; // a program may have created the settings without `load`
    settings.refuse_unread_sources()?;
    let (mut databases, validator) = (Databases::default(), Validator::load(settings)?);
    let telemetry = Telemetry::new(settings)?;
    let named = |(name, section): (&String, &StreamSettings)| {
        let (stream, tally) =
            (build(settings, name, section, &mut databases, &validator, wrap)?, Arc::<Tally>::default());
        let stream = stream.with_observer(telemetry.observer(name, section.sink.name(), tally.clone()));
        Ok(NamedStream { name: name.as_str().into(), stream, tally })
    };
    settings.stream.iter().map(named).collect()
}

fn build(
    settings: &Settings,
    name: &str,
    stream: &StreamSettings,
    databases: &mut Databases,
    validator: &Validator,
    wrap: WrapSink<'_>,
) -> Result<Stream<BoxGroup, Box<dyn DynSink>>, Failure> {
    match stream.unused_sink_table(name) {
        Some(unused) if stream.sink_is_implicit => return Err(unused.into()),
        Some(unused) => tracing::warn!("{unused}; hint: {}", unused.remedy),
        None => {}
    }
    let (mut sink, route) = sink_and_route(settings, name)?;
    if let Some(requests) = stream.concurrency {
        sink.set_concurrency(requests);
    }
    let mut throttle = Throttle::default();
    (throttle.concurrency, throttle.rate_max) = (stream.concurrency, stream.rate_max);
    let route = match schemas(settings, name)? {
        Some(schemas) => with_encoder(validator.guard(route), schemas),
        None => validator.guard(route),
    };
    let RelaySection { events_max, bytes_max, send_timeout, drain_timeout, .. } = settings.relay;
    let options = RelayOptions {
        stream: name.into(),
        events_max,
        bytes_max,
        retry: (&stream.retry).into(),
        halts: stream.dead == DeadName::Halt,
        dead_topic: stream.dead_topic.as_deref().map(Into::into),
        send_timeout,
        drain_timeout,
        seed: uuid::Uuid::now_v7().as_u64_pair().1, // relays that fail together must not retry together
    };
    let (database, config) = (settings.database_of(stream), source_config(settings, name, stream));
    let group = database.open(databases, &config, stream.event_bytes_limit());
    let group = group.map_err(|error| database.misconfigured(error))?;
    Ok(Stream::new(group, Arc::new(wrap(sink)), route, options).with_throttle(throttle))
}

pub(crate) fn route(name: &str, stream: &StreamSettings) -> Result<Route, Failure> {
    Route::new(stream.routes.clone()).map_err(|error| Failure::usage(format!("stream.{name}.routes: {error}")))
}

/// Reads the stream's schema files, if it has a registry.
pub(crate) fn schemas(settings: &Settings, name: &str) -> Result<Option<Arc<dyn StreamSchemas>>, Failure> {
    let schemas = settings.stream[name].registry.as_ref().map(RegistryOptions::stream_schemas).transpose();
    schemas.map_err(|problem| Failure::usage(format!("stream.{name}.registry: {problem}")))
}

/// Builds the sink and the routes, and checks every configured destination against the sink's rules.
pub(crate) fn sink_and_route(settings: &Settings, name: &str) -> Result<(Box<dyn Connector>, Route), Failure> {
    let stream = &settings.stream[name];
    let invalid = |key: &str, problem: &str| Failure::usage(format!("stream.{name}{key}: {problem}"));
    let route = route(name, stream)?;
    let sink: Box<dyn Connector> = match stream.sink {
        SinkType::QUEUE => Box::new(QueueSink::new(settings, name)?),
        _ => stream.sink_options(name)?.build().map_err(|error| invalid("", &with_causes(&error)))?,
    };
    if let Some(topic) = &stream.dead_topic {
        let invalid = |problem: &str| invalid(".dead_topic", problem);
        if stream.dead == DeadName::Halt {
            return Err(invalid("a stream with dead = \"halt\" stops before it can send a dead letter")
                .remedy("remove one of the two keys; dead = \"block\" holds up only the event's aggregate"));
        }
        if topic.is_empty() {
            return Err(invalid("it is empty").remedy("name a destination, or remove the key"));
        }
        sink.validate_dead_letter_destination(topic).map_err(|problem| invalid(&problem))?;
        if route.fixed_topics().any(|live| live == topic) {
            return Err(invalid("it is also the topic of a route, so live consumers would get dead letters")
                .remedy("give dead letters a destination of their own"));
        }
    }
    let fixed = route.fixed_topics().try_for_each(|topic| sink.validate_destination(topic));
    let templates = route.topic_texts().try_for_each(|text| sink.validate_template_text(&text));
    fixed.and(templates).map_err(|problem| invalid(".routes", &problem))?;
    Ok((sink, route))
}

fn source_config(settings: &Settings, name: &str, stream: &StreamSettings) -> SourceConfig {
    let database = settings.database_of(stream);
    SourceConfig {
        location: database.location(),
        stream: name.to_owned(),
        relay: settings.relay.name.clone().unwrap_or_else(identity::relay_name),
        lease: settings.relay.lease,
        retention: database.section.retention,
        dead_retention: database.section.dead_retention,
        archive: database.section.archive.clone(),
        begin: stream.begin,
        policy: stream.dead.into(),
        letters: stream.dead_topic.is_some(),
        halts: stream.dead == DeadName::Halt,
        told: match stream.prints() {
            true if stream.sink_is_implicit || stream.unused_sink_table(name).is_some() => Told::Nothing,
            true => Told::Print,
            false => Told::Place,
        },
        shards: stream.shards,
    }
}
