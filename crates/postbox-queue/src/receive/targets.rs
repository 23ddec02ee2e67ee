//! Decides which consumers a stream delivers to, and turns its messages into their events.
//!
//! The roster is the database's list of consumers. A declaration is what one process has stored there about a consumer.
//! `declares_stream` asks whether a configuration sends the stream to the consumer. `gets` also considers a rename, and a
//! subscription to `main`, which takes precedence. An inherited consumer was stored by an earlier release, and has not been
//! declared since.

use super::decode::{self, Rules};
use super::options::{ConsumerOptions, Provenance};
use super::stream::StreamOptions;
use crate::roster::additions::Additions;
use crate::roster::consumer::StoredConsumer;
use crate::roster::list::Roster;
use crate::roster::recognition::Recognition;
use crate::store::event::QueueEvent;
use crate::store::policy::Policy;
use postbox_engine::internal::with_tenant;
use postbox_engine::{Headers, Message, Route, SourceError, SourceErrorKind};
use postbox_sinks::internal::receive::{Fetched, Incoming};

/// Usually enough for the three headers that `fetched` adds, so that the buffer need not grow.
const IDENTITY_HEADERS_BYTES: usize = 128;

/// A consumer, as one roster describes it.
pub struct Target {
    pub name: String,
    pub(crate) settings: ConsumerOptions,
    pub policy: Policy,
    /// The routes of the files that have declared its topics, where they differ from this relay's.
    pub other_routes: Vec<Route>,
}

impl Target {
    /// A consumer whose topics and decoding come from `settings`, and its types from the roster.
    pub fn new(name: &str, settings: &ConsumerOptions, roster: &Roster) -> Target {
        let name = roster.get(name).and_then(|stored| stored.renamed_to.as_deref()).unwrap_or(name);
        let stored = roster.get(name);

        let policy = Policy {
            // The guard is an SQL condition that keeps a batch from being stored once the roster has changed. A roster
            // without a queue has changed if there is anywhere to store.
            guard: Some(roster.guard.clone().unwrap_or_else(|| "FALSE".into())),
            event_types: stored.and_then(StoredConsumer::event_types),
            unlisted: stored.map(StoredConsumer::unlisted).unwrap_or_default(),
            additions: stored.map(Additions::of).unwrap_or_default(),
            ..settings.policy()
        };

        Target { name: name.into(), settings: settings.clone(), policy, other_routes: Vec::new() }
    }

    /// A consumer in the stream's own database.
    pub fn stored(stream: &StreamOptions, consumer: &StoredConsumer, roster: &Roster) -> Result<Target, SourceError> {
        let settings = ConsumerOptions::stored(consumer, &stream.name)?;
        let other_routes = other_routes(stream, consumer)?;
        Ok(Target { other_routes, ..Target::new(&consumer.name, &settings, roster) })
    }

    /// A subscriber that does not exist yet.
    pub(super) fn future() -> Target {
        Target::new("", &ConsumerOptions::subscriber(None), &Roster::default())
    }

    pub(super) fn wants(&self, message: &Message) -> bool {
        self.has_topic(message, |topic| self.settings.may_receive(topic))
    }

    /// Whether `selects` accepts the event's topic, as this relay or another declaration names it.
    pub(super) fn has_topic(&self, message: &Message, selects: impl Fn(&str) -> bool) -> bool {
        let is_replay = false;
        let mut others = self.other_routes.iter().filter_map(|route| route.message(&message.event, is_replay).ok()?);
        selects(&message.destination) || others.any(|other| selects(&other.destination))
    }

    /// The same event as a receiver would store.
    pub(super) fn decode(&self, message: &Message) -> QueueEvent {
        // Both kinds of recognition read postbox's own messages alike.
        let rules = Rules { settings: &self.settings, recognition: Recognition::Whole, topic: &message.destination };
        let event = decode::event(fetched(message), decode::Translation::default(), rules);

        QueueEvent { published_at: Some(message.event.created_at()), ..event }
    }
}

fn other_routes(stream: &StreamOptions, consumer: &StoredConsumer) -> Result<Vec<Route>, SourceError> {
    // A declaration's topics are names that its own routes produce. Without topics it takes everything, whatever the routes.
    let with_topics =
        consumer.declarations.iter().filter(|declaration| !declaration.options.topics.listed().is_empty());
    let declared = with_topics.filter_map(|declaration| declaration.options.routes.get(&stream.name));

    let mut routes = Vec::new();
    for rules in declared.filter(|rules| **rules != stream.stored_routes) {
        let Some(route) = serde_json::from_value(rules.clone()).ok().and_then(|rules| Route::new(rules).ok()) else {
            let problem = format!("cannot read the routes of consumer {}; hint: upgrade this relay", consumer.name);
            return Err(SourceError::new(SourceErrorKind::Refused, problem));
        };

        routes.push(match stream.tenant.clone() {
            Some(tenant) => with_tenant(route, tenant),
            None => route,
        });
    }
    Ok(routes)
}

/// The consumers in one database that get the stream's events. `source` is the name of that database.
pub fn targets(stream: &StreamOptions, source: Option<&str>, roster: &Roster) -> Result<Vec<Target>, SourceError> {
    let is_own_database = stream.source.as_deref() == source;
    let mut targets = Vec::new();

    for consumer in &roster.consumers {
        if is_own_database && is_served(stream, consumer) {
            targets.push(Target::stored(stream, consumer, roster)?);
        }
    }

    if stream.prints_beside_subscribers {
        return Ok(targets);
    }

    // The file's consumers are served even if the roster did not yield them, for example in another database.
    for (name, section) in stream.consumers_fed() {
        let is_in_file = section.provenance == Provenance::File && section.source.as_deref() == source;
        let target = Target::new(name, section, roster);
        let is_moved = roster.get(&target.name).is_some_and(StoredConsumer::is_moved);

        if is_in_file && !is_moved && targets.iter().all(|known| known.name != target.name) {
            targets.push(target);
        }
    }
    Ok(targets)
}

fn is_served(stream: &StreamOptions, consumer: &StoredConsumer) -> bool {
    let own = stream.consumers.get(&consumer.name).filter(|own| own.source == stream.source);

    // A direct delivery could overtake the events that wait in a consumer's broker.
    if stream.prints_beside_subscribers {
        return consumer.gets(&stream.name)
            && consumer.configuration().is_none_or(|options| options.is_fed_by(&stream.name));
    }

    // Only another configuration overrides this one's choice. A subscription may merely have registered the consumer.
    if own.is_some_and(|own| own.provenance == Provenance::File) {
        return consumer.gets(&stream.name) && consumer.declares_stream(&stream.name);
    }

    // With an earlier release, a file that set `sink` left out the subscribers that it did not name. The module `handover`
    // decides about those.
    let may_be_left_out = !stream.sink_is_implicit && consumer.is_inherited();
    // The option is `postbox run --consumer`.
    let is_requested = own.is_some_and(|own| own.provenance == Provenance::Option);
    consumer.gets(&stream.name) && (is_requested || !may_be_left_out)
}

/// The message as a broker would deliver it.
fn fetched(message: &Message) -> Fetched {
    let event = &message.event;

    let mut headers = Headers::with_capacity(message.headers.bytes() + IDENTITY_HEADERS_BYTES);
    headers.push("event_id", message.id_text().as_bytes());
    headers.push("event_type", event.event_type().as_bytes());
    headers.push("aggregate_type", event.aggregate_type().as_bytes());
    for (name, value) in message.headers.iter() {
        headers.push(name, value);
    }

    Fetched::Message(Incoming {
        key: Some(event.aggregate_id().into()),
        headers,
        body: message.body().map(<[u8]>::to_vec),
        position: Some(message.id_text()),
        // From this time, the queue tells whether the inbox may have forgotten a replayed event's id.
        repeat_of: (event.replay() > 0).then(|| event.created_at()),
        ..Incoming::default()
    })
}
