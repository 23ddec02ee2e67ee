//! The databases that a configuration names, and which streams and consumers use them.
//!
//! Each `[source]` or `[sources.NAME]` table can have an outbox, which streams read, and a queue, which holds the
//! consumers' events. A store is either of the two. The relay and the commands open both through [`Database`].

use super::error::{ConfigError, invalid};
use super::receive::ReceiveSettings;
use super::settings::{Settings, SourceSettings};
use super::stream::StreamSettings;
use super::table::SourceType;
use postbox_engine::SourceError;
use postbox_queue::internal::Queue;
use postbox_sinks::registry::SinkType;
use postbox_sources::admin::{Admin, Finding};
use postbox_sources::internal::{OwnOutbox, SourceOptions};
use postbox_sources::table::{Table, TableKind, TableOptions};
use postbox_sources::{BoxGroup, Databases, Location, Password, SourceConfig};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The outbox or the queue in `[source]`, which has no name, or in one `[sources.NAME]`.
#[derive(Clone, Copy)]
pub(crate) struct Database<'a> {
    pub(crate) name: Option<&'a str>,
    pub(crate) section: &'a SourceSettings,
    pub(crate) is_queue: bool,
    settings: &'a Settings,
}

impl Settings {
    /// The name under which the databases know this process, as in their leases.
    pub(crate) fn relay_name(&self) -> String {
        self.relay.name.clone().unwrap_or_else(crate::identity::relay_name)
    }

    /// The outboxes: `[source]` if a stream reads it, followed by the named sources that are not only for consumers.
    pub(crate) fn databases(&self) -> Vec<Database<'_>> {
        let is_outbox = |name: &Option<&str>| {
            let is_named_but_unused = name.is_some() && !self.is_used(*name);
            self.is_read(*name) || is_named_but_unused
        };
        self.source_names().filter(is_outbox).map(|name| self.database(name)).collect()
    }

    /// The queues of the consumers.
    pub(crate) fn queues(&self) -> Vec<Database<'_>> {
        let all = self.source_names().map(|name| self.database(name).queue());
        all.filter(|queue| queue.consumers().next().is_some()).collect()
    }

    /// Whatever holds events: the outboxes, followed by the queues.
    pub(crate) fn stores(&self) -> Vec<Database<'_>> {
        [self.databases(), self.queues()].concat()
    }

    /// One store per source: the outboxes, followed by the queues of the sources that no stream reads.
    pub(crate) fn schemas(&self) -> Vec<Database<'_>> {
        self.stores().into_iter().filter(|store| !store.is_queue || !self.is_read(store.name)).collect()
    }

    /// A MongoDB URL selects that source without `type`, and with the default collection.
    pub(super) fn select_mongodb_by_url(&mut self) {
        let is_mongodb = Vec::from_iter(self.source_names().map(|name| self.database(name).location().is_mongodb()));
        let sections = std::iter::once(&mut self.source).chain(self.sources.values_mut());

        for (section, has_mongodb_url) in sections.zip(is_mongodb) {
            // `Log` is postbox's own outbox, which a source is unless `type` says otherwise.
            let has_default_type = section.kind == SourceType::Log;
            let implies_mongodb = has_default_type && (has_mongodb_url || section.mongodb.is_some());
            if section.kind == SourceType::Mongodb || implies_mongodb {
                section.kind = SourceType::Mongodb;
                section.mongodb.get_or_insert_default();
            }
        }
    }

    fn source_names(&self) -> impl Iterator<Item = Option<&str>> {
        std::iter::once(None).chain(self.sources.keys().map(|name| Some(name.as_str())))
    }

    pub(crate) fn queue_of(&self, consumer: &ReceiveSettings) -> Database<'_> {
        self.database(consumer.source.as_deref()).queue()
    }

    /// The configuration of `postbox receive`: the named consumers, or all that read a broker, and no stream.
    pub(crate) fn only_receivers(&self, names: &[String]) -> Result<Settings, ConfigError> {
        let mut only = Settings { stream: Default::default(), heartbeat: Default::default(), ..self.clone() };
        only.receive.retain(|_, consumer| !consumer.is_fed_by_streams());

        let known = Vec::from_iter(only.receive.keys().cloned()).join(", ");
        if known.is_empty() {
            let hint = "add a table such as [receive.billing], which `postbox config default` explains; `postbox relay` \
                        fills the queues that have from = \"queue\"";
            return Err(invalid("no consumer reads a broker", hint));
        }
        if let Some(unknown) = names.iter().find(|name| !only.receive.contains_key(*name)) {
            return Err(invalid(format!("no consumer {unknown} reads a broker"), format!("name one of: {known}")));
        }

        only.receive.retain(|name, _| names.is_empty() || names.contains(name));
        let used = Vec::from_iter(only.receive.values().map(|consumer| consumer.source.clone()));
        only.sources.retain(|name, _| used.contains(&Some(name.clone())));
        // Validation refuses a `[source]` that has a URL, but neither a stream nor a consumer.
        if !used.contains(&None) {
            only.source.url = None;
        }
        Ok(only)
    }

    /// The configuration without the other sources, and without their streams and consumers. `default` names `[source]`.
    pub(crate) fn only_sources(&self, names: &[String]) -> Result<Settings, ConfigError> {
        let unnamed = self.default_name();
        let known = BTreeSet::from_iter(self.stores().iter().map(|store| store.name.unwrap_or(unnamed)));
        if let Some(unknown) = names.iter().find(|name| !known.contains(name.as_str())) {
            let hint = format!("set --source to one of: {}", Vec::from_iter(known).join(", "));
            return Err(invalid(format!("there is no source {unknown:?}"), hint));
        }

        let is_named = |source: Option<&str>| names.iter().any(|name| name == source.unwrap_or(unnamed));
        let mut only = self.clone();
        only.stream.retain(|_, stream| is_named(stream.source.as_deref()));
        only.receive.retain(|_, consumer| is_named(consumer.source.as_deref()));
        only.sources.retain(|name, _| is_named(Some(name)));
        Ok(only)
    }

    /// What commands call `[source]`: `default`, unless a `[sources.default]` has taken that name.
    fn default_name(&self) -> &'static str {
        if self.sources.contains_key("default") { "[source]" } else { "default" }
    }

    /// The outbox of a configured stream, or the queue of a consumer.
    pub(crate) fn store_of(&self, name: &str) -> Option<Database<'_>> {
        let outbox = self.stream.get(name).map(|stream| self.database_of(stream));
        outbox.or_else(|| self.receive.get(name).map(|consumer| self.queue_of(consumer)))
    }

    /// Prefixes a message about a stream or a consumer with its source.
    pub(crate) fn label(&self, name: &str, message: &str) -> String {
        self.store_of(name).map_or(message.into(), |database| database.label(message))
    }

    /// The database of `[source]`, which is the only one of a tenant.
    pub(crate) fn source_database(&self) -> Database<'_> {
        self.database(None)
    }

    /// The database that a stream reads.
    pub(crate) fn database_of(&self, stream: &StreamSettings) -> Database<'_> {
        self.database(stream.source.as_deref())
    }

    /// The database that `--source` names. Without a name: `[source]`, or the only database.
    pub(crate) fn select_database(&self, name: Option<&str>) -> Result<Database<'_>, ConfigError> {
        Settings::select(self.databases(), name)
    }

    /// Like [`Settings::select_database`], among these databases.
    pub(crate) fn select<'a>(all: Vec<Database<'a>>, name: Option<&str>) -> Result<Database<'a>, ConfigError> {
        let named = all.iter().find(|database| database.name == name || Some(database.shown_name()) == name);

        match (named, &all[..]) {
            (Some(database), _) => Ok(*database),
            (None, [only]) if name.is_none() => Ok(*only),
            (None, []) => {
                Err(invalid("the configuration has only consumers, and no outbox", "add a table [stream.main]"))
            }
            _ => {
                let problem = match name {
                    Some(name) => format!("there is no source {name}"),
                    None => "the configuration has several databases".into(),
                };
                let known: Vec<&str> = all.iter().filter_map(|database| database.name).collect();
                Err(match known[..] {
                    [] => invalid(problem, "omit --source: the configuration has one database"),
                    _ => invalid(problem, format!("set --source to one of: {}", known.join(", "))),
                })
            }
        }
    }

    /// Whether any stream reads the source with this name.
    pub(super) fn is_read(&self, name: Option<&str>) -> bool {
        self.stream.values().any(|stream| stream.source.as_deref() == name)
    }

    /// Whether a stream or a consumer uses the source with this name.
    pub(super) fn is_used(&self, name: Option<&str>) -> bool {
        self.is_read(name) || self.receive.values().any(|consumer| consumer.source.as_deref() == name)
    }

    fn database(&self, name: Option<&str>) -> Database<'_> {
        match name.and_then(|name| self.sources.get_key_value(name)) {
            Some((name, section)) => Database { name: Some(name), section, is_queue: false, settings: self },
            None => Database { name: None, section: &self.source, is_queue: false, settings: self },
        }
    }
}

impl<'a> Database<'a> {
    pub(crate) fn location(self) -> Location {
        let source = self.section;
        let location = Location {
            url: source.url().expose_secret().to_owned(),
            listen_url: source.listen_url.as_ref().map(|url| url.expose_secret().to_owned()),
            password: match (&source.password_file, &source.password) {
                (Some(file), _) => Some(Password::File(file.clone())),
                (None, Some(text)) => Some(Password::Text(text.expose_secret().to_owned())),
                (None, None) => source.login().map(Password::Login),
            },
            schema: source.schema.clone(),
        };

        // All databases of a MySQL server share postbox's default schema. These claims record which database uses its
        // outbox or a consumer's name, so that two services do not share either by accident.
        self.settings.with_claims(self, location)
    }

    /// The options of the existing table that the source polls. `None` for postbox's own outbox and for change logs.
    pub(super) fn table_options(self) -> Option<TableOptions> {
        let mut options = match self.section.kind {
            SourceType::Log | SourceType::Wal | SourceType::Dynamodb | SourceType::Mongodb => return None,
            SourceType::Table => self.section.table.as_ref()?.options(),
            SourceType::EventStore => self.section.event_store.as_ref()?.options(),
        };

        // A preset's messages can differ by broker, and on RabbitMQ by whether the sink has an exchange of its own.
        // So the source gets the sinks of its streams, such as `kafka` or `rabbitmq_exchange`.
        let sink = |name: &String| {
            let stream = self.stream(name)?;
            let has_exchange = stream.sink_options(name).is_ok_and(|options| options.has_exchange());
            Some(format!("{}{}", stream.sink.name(), if has_exchange { "_exchange" } else { "" }))
        };
        options.sinks = self.settings.stream.keys().filter_map(sink).collect();
        Some(options)
    }

    /// The existing table that the source reads, by polling or from the WAL. `None` for any other source.
    pub(crate) fn table(self) -> Result<Option<Table>, SourceError> {
        if let Some(wal) = &self.section.wal {
            return Table::wal(&self.location(), wal.wal_options(), self.section.retention).map(Some);
        }

        let kind = if self.section.kind == SourceType::EventStore { TableKind::EventStore } else { TableKind::Outbox };
        self.table_options().map(|options| Table::new(&self.location(), kind, options)).transpose()
    }

    /// Whether no setting names the database, so that it is the default SQLite file.
    pub(crate) fn is_default(self) -> bool {
        self.section.url.is_none() && self.section.dynamodb.is_none()
    }

    pub(crate) fn is_own_outbox(self) -> bool {
        self.section.kind == SourceType::Log
    }

    /// Whether the source reads a change log, and therefore stores only the events that it could not send at once.
    pub(crate) fn is_change_log(self) -> bool {
        matches!(self.section.kind, SourceType::Wal | SourceType::Dynamodb | SourceType::Mongodb)
    }

    pub(crate) fn product_without_sql(self) -> Option<&'static str> {
        self.section.dynamodb.as_ref().map(|_| "DynamoDB").or(self.section.mongodb.as_ref().map(|_| "MongoDB"))
    }

    /// Whether this is postbox's own outbox on PostgreSQL or SQLite, whose retention waits for every stream.
    pub(crate) fn is_own_outbox_on_postgres_or_sqlite(self) -> bool {
        self.is_own_outbox() && !self.location().is_mysql()
    }

    /// Whether the database has SQL objects of postbox that its source neither checks nor repairs. postbox's own outbox on
    /// PostgreSQL or SQLite does both itself, and MongoDB and DynamoDB have no such objects.
    pub(crate) fn needs_separate_schema_check(self) -> bool {
        !self.is_own_outbox_on_postgres_or_sqlite() && self.product_without_sql().is_none()
    }

    fn source(self, fills_queues: bool) -> Result<Box<dyn SourceOptions>, SourceError> {
        if let Some(dynamodb) = &self.section.dynamodb {
            dynamodb.source()
        } else if let Some(mongodb) = &self.section.mongodb {
            mongodb.source(&self.location())
        } else if let Some(table) = self.table()? {
            Ok(Box::new(table))
        } else {
            // Unlike `retention`, `chosen_retention` is `None` if the key is not set. A migration then shortens nothing.
            let retention = self.section.chosen_retention;
            let poll_interval = self.section.poll_interval;
            Ok(Box::new(OwnOutbox { location: self.location(), retention, poll_interval, fills_queues }))
        }
    }

    /// Creates the source's interface for admin operations. Does not connect.
    pub(crate) fn open_admin(self) -> Result<Arc<dyn Admin>, SourceError> {
        self.source(false)?.admin()
    }

    /// Creates a stream's source. Does not connect.
    pub(crate) fn open(
        self,
        databases: &mut Databases,
        config: &SourceConfig,
        event_bytes_max: usize,
        fills_queues: bool,
    ) -> Result<BoxGroup, SourceError> {
        self.source(fills_queues)?.group(databases, config, event_bytes_max)
    }

    /// The stream with this name, if it is configured to read this database.
    pub(crate) fn stream(self, name: &str) -> Option<&'a StreamSettings> {
        self.settings.stream.get(name).filter(|stream| !self.is_queue && stream.source.as_deref() == self.name)
    }

    /// The sink of the stream with this name, if it is configured to read this database.
    pub(crate) fn sink_of(self, name: &str) -> Option<SinkType> {
        self.stream(name).map(|_| self.settings.sink_of(name))
    }

    /// The queue in this database.
    pub(crate) fn queue(self) -> Database<'a> {
        Database { is_queue: true, ..self }
    }

    /// The names of the consumers in this queue.
    pub(crate) fn consumers(self) -> impl Iterator<Item = &'a str> {
        let all = self.settings.receive.iter();
        all.filter(move |(_, consumer)| self.is_queue && consumer.source.as_deref() == self.name)
            .map(|(name, _)| &**name)
    }

    /// Creates the handle of the queue in this database. Does not connect.
    pub(crate) fn open_queue(self) -> Result<Arc<Queue>, SourceError> {
        Queue::new(&self.location(), self.consumers().map(Into::into).collect()).map(Arc::new)
    }

    /// The name of the database's table in the configuration.
    pub(crate) fn key(self) -> String {
        self.name.map_or("source".into(), |name| format!("sources.{name}"))
    }

    fn shown_name(self) -> &'a str {
        self.name.unwrap_or(self.settings.default_name())
    }

    /// Prefixes a message with the source's name, unless there is only `[source]`.
    pub(crate) fn label(self, message: &str) -> String {
        match self.subject() {
            Some(subject) => format!("{subject}: {message}"),
            None => message.into(),
        }
    }

    /// Like [`Database::label`], for a finding.
    pub(crate) fn label_finding(self, finding: Finding) -> Finding {
        match self.subject() {
            Some(subject) => finding.about(subject),
            None => finding,
        }
    }

    fn subject(self) -> Option<String> {
        let has_named_sources = !self.settings.sources.is_empty();
        has_named_sources.then(|| format!("source {}", self.shown_name()))
    }

    /// Turns an error that the source raised before connecting into a configuration error.
    pub(crate) fn misconfigured(self, error: SourceError) -> ConfigError {
        if let Some(hint) = error.hint().filter(|_| self.is_queue || !self.is_own_outbox()) {
            return invalid(self.label(error.problem()), hint);
        }

        let key = self.key();
        let variable = key.replace('.', "__").to_uppercase();
        let fallback = if self.name.is_none() { " or DATABASE_URL" } else { "" };
        let hint = format!(
            "the database is set by {key}.url in postbox.toml, POSTBOX__{variable}__URL{fallback}; \
             `postbox config default` explains the related keys"
        );
        invalid(error.message, hint)
    }
}
