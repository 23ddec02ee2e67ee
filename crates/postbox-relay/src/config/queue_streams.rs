//! Decides which streams write straight into consumers' queues, without a broker, and where those queues are.
//!
//! A stream does so if it has `sink = "queue"`. So that a service needs no configuration file, the stream `main` can also
//! do so without a `sink` key. Its consumers are then the subscribers in the database.

use super::database::Database;
use super::error::{ConfigError, invalid};
use super::receive::ReceiveSettings;
use super::settings::Settings;
use postbox_queue::internal::{MAIN_STREAM, Provenance};
use postbox_sinks::registry::SinkType;

impl Settings {
    /// Whether the stream delivers into consumers' queues. Ask this instead of reading its `sink`, which may be the default.
    pub(crate) fn fills_queues(&self, stream: &str) -> bool {
        let has_queue_sink = self.stream.get(stream).is_some_and(|section| section.sink == SinkType::QUEUE);

        has_queue_sink || (stream == MAIN_STREAM && self.feeds_subscribers())
    }

    /// Whether `main` delivers to subscribers because it has no `sink` key.
    pub(crate) fn feeds_subscribers(&self) -> bool {
        let Some(main) = self.stream.get(MAIN_STREAM).filter(|main| main.sink_is_implicit) else { return false };

        // An unused sink table is, for example, `[stream.main.kafka]` without `sink`.
        let suggests_broker =
            main.dead_topic.is_some() || main.registry.is_some() || main.unused_sink_table(MAIN_STREAM).is_some();

        // A file that lists its consumers, or has several streams, must say with `sink = "queue"` which stream feeds them.
        let has_consumer_table = self.receive.values().any(|consumer| consumer.provenance == Provenance::File);
        let has_other_streams = self.stream.len() > 1;

        let is_ambiguous = suggests_broker || has_consumer_table || has_other_streams;
        !is_ambiguous && self.has_outbox_beside_queue()
    }

    /// The sink to which a configured stream delivers.
    pub(crate) fn sink_of(&self, stream: &str) -> SinkType {
        if self.fills_queues(stream) { SinkType::QUEUE } else { self.stream[stream].sink }
    }

    /// Refuses a stream that has nowhere to deliver, because it has no `sink` key and no consumer can subscribe to it.
    pub(crate) fn require_sinks(&self) -> Result<(), ConfigError> {
        let without_sink =
            self.stream.iter().find(|(name, stream)| stream.sink_is_implicit && !self.fills_queues(name));
        let Some((name, stream)) = without_sink else { return Ok(()) };

        if let Some(unused) = stream.unused_sink_table(name) {
            return Err(unused);
        }

        // The URL may be the problem.
        let database = self.database_of(stream);
        if self.tenants.is_none() {
            database.open_admin().map_err(|error| database.misconfigured(error))?;
        }

        let first_step =
            if database.is_default() { "try `postbox relay --demo`, or set DATABASE_URL, or " } else { "" };
        let hint = format!(
            "{first_step}set sink under [stream.{name}]; sink = \"stdout\" prints the events; a stream needs no sink \
             only if it is the single one, and reads postbox's own outbox on PostgreSQL, MySQL or MariaDB"
        );
        Err(invalid(format!("stream {name} has no sink"), hint))
    }

    /// Whether this stream has `sink = "stdout"`, and consumers can subscribe to it. Printing an event records it as
    /// published, so the subscribers must get it too.
    pub(crate) fn prints_beside_subscribers(&self, stream: &str) -> bool {
        let prints = self.stream.get(stream).is_some_and(|section| section.prints());

        prints && stream == MAIN_STREAM && self.has_outbox_beside_queue()
    }

    /// Whether consumers can subscribe to `main`. It must read postbox's own outbox, from `[source]` rather than a named
    /// source, and that database must be able to hold a queue.
    pub(crate) fn has_outbox_beside_queue(&self) -> bool {
        let database = self.source_database();
        let reads_own_outbox = database.stream(MAIN_STREAM).is_some() && database.is_own_outbox();

        // `open_queue` only checks the URL, and refuses SQLite. With tenants, there is no single URL to check. Each
        // tenant runs on a copy of the settings that has its URL and no `tenants`.
        let can_have_queue = self.tenants.is_some() || database.open_queue().is_ok();

        reads_own_outbox && can_have_queue
    }

    /// Whether a relay without a file would deliver this stream to the same consumers. The routes do not matter, because the
    /// consumers' declarations store them.
    ///
    /// A relay with a sink normally marks its stream in the database, and relays without a `sink` key then refuse that
    /// stream, whose events they would misdirect. `streams::sink_mode` omits the mark for a stream that needs no file, so
    /// that the deployment that added the file can be rolled back.
    pub(crate) fn needs_no_file(&self, stream: &str) -> bool {
        // Without a file, a relay knows only `[source]`, which is the database of a consumer without the key `source`.
        let all_in_default_database = self.consumers_fed_by(stream).all(|(_, consumer)| consumer.source.is_none());

        stream == MAIN_STREAM && self.fills_queues(stream) && all_in_default_database && self.has_outbox_beside_queue()
    }

    /// The queue in the stream's own database, which lists its consumers. `None` if that database cannot have one.
    pub(crate) fn queue_beside(&self, stream: &str) -> Option<Database<'_>> {
        let database = self.database_of(self.stream.get(stream)?);
        // The source may be of any type here. The products without SQL are MongoDB and DynamoDB.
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

    /// Adds consumers from the database or from `postbox run --consumer`, so that commands treat them like those of a file.
    /// A consumer that is already configured keeps its settings.
    ///
    /// If `main` feeds subscribers, it also gets the queue sink as those consumers need.
    pub(crate) fn with_consumers(&self, consumers: impl IntoIterator<Item = (String, ReceiveSettings)>) -> Settings {
        let mut settings = self.clone();
        for (name, consumer) in consumers {
            settings.receive.entry(name).or_insert(consumer);
        }

        // `sink_is_implicit` stays set, so a stream with the mark that `needs_no_file` describes is still refused.
        if self.feeds_subscribers()
            && let Some(main) = settings.stream.get_mut(MAIN_STREAM)
        {
            main.sink = SinkType::QUEUE;
        }
        settings
    }
}
