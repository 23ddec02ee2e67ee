//! Connects the configuration with the consumers that a database stores: which streams serve those consumers, what this
//! process declares, and how a stored consumer appears to the commands.
//!
//! A declaration is what one process stores in the database about a consumer: its types, topics and policy. A subscriber is a
//! consumer that has subscribed to the stream `main` in the database, and needs no configuration file. A consumer that
//! `is_fed_by_streams` has no broker: streams write straight into its queue.

use super::database::Database;
use super::receive::{Provenance, ReceiveSettings};
use super::settings::Settings;
use postbox_engine::{Envelope, Rule};
use postbox_sinks::registry::SinkType;
use postbox_sources::internal::queue::{DeclarerKind, MAIN_STREAM, Options, OwnDeclaration};
use serde_json::{Value, json};

/// To learn where a stream's events go, ask `fills_queues`. The other predicates explain that answer for `main`. With
/// postbox's own outbox on PostgreSQL or MySQL, they give:
///
/// | Configuration of `main`       | `may_have_subscribers` | `feeds_subscribers` | `fills_queues` | `needs_no_file` |
/// |-------------------------------|------------------------|---------------------|----------------|-----------------|
/// | None                          | yes                    | yes                 | yes            | yes             |
/// | No `sink`, but a `dead_topic` | yes                    | no                  | no             | no              |
/// | `sink = "queue"`              | no                     | no                  | yes            | yes             |
/// | Any other `sink`              | no                     | no                  | no             | no              |
///
/// The second row is ambiguous. That stream prints its events until a consumer subscribes. Then it pauses and asks for a
/// `sink`, because printing would lose the subscriber's events.
impl Settings {
    /// Whether the stream `main` reads postbox's own outbox, in a database that can have a queue.
    pub(crate) fn has_outbox_beside_queue(&self) -> bool {
        // With tenants, the outboxes are in the tenants' own databases or schemas, so `[source]` does not decide this.
        // `open_queue` does not connect. It checks the URL, and refuses SQLite.
        let database = self.source_database();
        let can_have_queue = self.tenants.is_some() || database.open_queue().is_ok();

        database.stream(MAIN_STREAM).is_some() && database.is_own_outbox() && can_have_queue
    }

    /// Whether `main` reads such an outbox and has no `sink` key, so that subscribers may rely on it.
    pub(crate) fn may_have_subscribers(&self) -> bool {
        self.stream.get(MAIN_STREAM).is_some_and(|main| main.sink_is_implicit) && self.has_outbox_beside_queue()
    }

    /// Whether `main` delivers to subscribers. It does so unless the configuration suggests another destination.
    pub(crate) fn feeds_subscribers(&self) -> bool {
        let Some(main) = self.stream.get(MAIN_STREAM) else { return false };

        // Each of these suggests a broker. An unused sink table is, for example, `[stream.main.kafka]` without `sink`.
        let is_plain =
            main.dead_topic.is_none() && main.registry.is_none() && main.unused_sink_table(MAIN_STREAM).is_none();

        // A file that lists its consumers, or has several streams, says with `sink = "queue"` which stream feeds them.
        let has_consumer_table = self.receive.values().any(|consumer| consumer.provenance == Provenance::File);

        is_plain && self.stream.len() == 1 && !has_consumer_table && self.may_have_subscribers()
    }

    /// Whether the stream delivers into consumers' queues, with `sink = "queue"` or without a sink.
    pub(crate) fn fills_queues(&self, stream: &str) -> bool {
        // `feeds_subscribers` needs no name, because it holds only if `main` is the only stream.
        self.stream.get(stream).is_some_and(|section| section.sink == SinkType::QUEUE || self.feeds_subscribers())
    }

    /// Whether a relay without a file would deliver this stream to the same consumers. If so, the two kinds of relay may
    /// take over from each other, as in a rollback. The routes do not matter, because the declarations store them.
    pub(crate) fn needs_no_file(&self, stream: &str) -> bool {
        // Such a relay knows only the default database, which is that of a consumer without the key `source`.
        let is_local = self.consumers_fed_by(stream).all(|(_, consumer)| consumer.source.is_none());
        stream == MAIN_STREAM && self.fills_queues(stream) && is_local && self.has_outbox_beside_queue()
    }

    /// The queue in the stream's own database, which lists its consumers. `None` if that database cannot have one.
    pub(crate) fn queue_beside(&self, stream: &str) -> Option<Database<'_>> {
        let database = self.database_of(self.stream.get(stream)?);
        // Unlike in `has_outbox_beside_queue`, the source may be of any type, so MongoDB and DynamoDB must be ruled out.
        let is_possible = database.product_without_sql().is_none() && database.open_queue().is_ok();

        is_possible.then(|| database.queue())
    }

    /// The queues of the configured consumers, and those in which a stream looks for more.
    pub(crate) fn possible_queues(&self) -> Vec<Database<'_>> {
        let filling = self.stream.keys().filter(|stream| self.fills_queues(stream));

        let mut queues = self.queues();
        queues.extend(filling.filter_map(|stream| self.queue_beside(stream)));
        queues.sort_by_key(|queue| queue.name);
        queues.dedup_by_key(|queue| queue.name);
        queues
    }

    /// The settings with further consumers. A stream that feeds subscribers gets the queue sink in place of the default,
    /// stdout. Its sink stays implicit, so the source still refuses the stream if it has delivered to a broker before.
    /// `Told` describes that guard.
    pub(crate) fn with_consumers(&self, consumers: impl IntoIterator<Item = (String, ReceiveSettings)>) -> Settings {
        let mut settings = self.clone();
        for (name, consumer) in consumers {
            settings.receive.entry(name).or_insert(consumer);
        }

        if self.feeds_subscribers()
            && let Some(main) = settings.stream.get_mut(MAIN_STREAM)
        {
            main.sink = SinkType::QUEUE;
        }
        settings
    }

    /// The streams whose events reach a consumer, directly or through its broker.
    pub(crate) fn streams_reaching(&self, consumer: &ReceiveSettings) -> Vec<&str> {
        let reaches = |name: &&str| {
            if consumer.is_fed_by_streams() {
                self.fills_queues(name) && consumer.takes_from(name)
            } else {
                // `origin` is the broker's type, such as `kafka`. Addresses and topics are not compared.
                self.stream[*name].sink.name() == consumer.origin()
            }
        };
        self.stream.keys().map(String::as_str).filter(reaches).collect()
    }

    /// The parts of a stream's routes that decide an event's topic, in the form of the key `routes`.
    pub(crate) fn stored_routes(&self, stream: &str) -> Value {
        let stored = |rule: &Rule| {
            json!({
                "aggregate_type": rule.aggregate_type,
                "event_type": rule.event_type,
                "destination": rule.destination,
                "topic": rule.topic,
                "ignore": rule.ignore,
            })
        };
        self.stream[stream].routes.iter().map(stored).collect()
    }

    /// What this process declares about a consumer. `None` if it only knows the consumer from the database.
    pub(crate) fn declaration(&self, name: &str) -> Option<OwnDeclaration> {
        let consumer = &self.receive[name];
        let kind = match consumer.provenance {
            Provenance::File => DeclarerKind::File,
            Provenance::Option => DeclarerKind::Option,
            Provenance::Database => return None,
        };

        let reaching = self.streams_reaching(consumer);
        let mut routes = reaching.iter().flat_map(|stream| &self.stream[*stream].routes);
        // Missed events can later be taken from the outbox only if the consumer knows each event by the outbox's id.
        // With the other envelopes, which are CloudEvents, a receiver may derive a new id. If no stream reaches the
        // consumer, its producer is unknown.
        let has_plain_ids = routes.all(|rule| matches!(rule.envelope, Envelope::Plain | Envelope::Debezium));
        let broker_keeps_ids = has_plain_ids && !reaching.is_empty();
        let keeps_ids = consumer.is_fed_by_streams() || broker_keeps_ids;

        // A declaration describes only the streams of the database that stores it.
        let local = reaching.iter().filter(|stream| self.stream[**stream].source == consumer.source);
        let options = Options {
            streams: local.clone().map(ToString::to_string).collect(),
            routes: local.map(|stream| (stream.to_string(), self.stored_routes(stream))).collect(),
            changes_ids: !keeps_ids || consumer.fields.event_id.is_some(),
            ..consumer.options()
        };
        Some(OwnDeclaration {
            consumer: name.into(),
            kind,
            options,
            recognition: consumer.recognition.unwrap_or_default(),
        })
    }
}
