//! The databases that a configuration names, and which streams read them.

use super::error::{ConfigError, invalid};
use super::settings::{Settings, SourceSettings};
use super::stream::StreamSettings;
use super::table::SourceType;
use postbox_engine::SourceError;
use postbox_sources::admin::Admin;
use postbox_sources::table::{Table, TableKind, TableOptions};
use postbox_sources::{BoxGroup, Databases, Location, Password, SourceConfig};
use std::sync::Arc;

/// `[source]`, which has no name, or one `[sources.NAME]`.
#[derive(Clone, Copy)]
pub(crate) struct Database<'a> {
    pub(crate) name: Option<&'a str>,
    pub(crate) section: &'a SourceSettings,
    settings: &'a Settings,
}

impl Settings {
    /// `[source]` if a stream reads it, followed by the named sources.
    pub(crate) fn databases(&self) -> Vec<Database<'_>> {
        let named = self.sources.keys().map(|name| Some(name.as_str()));
        self.is_read(None).then_some(None).into_iter().chain(named).map(|name| self.database(name)).collect()
    }

    /// The database that a stream reads.
    pub(crate) fn database_of(&self, stream: &StreamSettings) -> Database<'_> {
        self.database(stream.source.as_deref())
    }

    /// The database that `--source` names. Without a name: `[source]`, or the only database.
    pub(crate) fn select_database(&self, name: Option<&str>) -> Result<Database<'_>, ConfigError> {
        let all = self.databases();
        match (all.iter().find(|database| database.name == name), &all[..]) {
            (Some(database), _) => Ok(*database),
            (None, [only]) if name.is_none() => Ok(*only),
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

    fn database(&self, name: Option<&str>) -> Database<'_> {
        match name.and_then(|name| self.sources.get_key_value(name)) {
            Some((name, section)) => Database { name: Some(name), section, settings: self },
            None => Database { name: None, section: &self.source, settings: self },
        }
    }
}

impl<'a> Database<'a> {
    pub(crate) fn location(self) -> Location {
        let source = self.section;
        Location {
            url: source.url().expose_secret().to_owned(),
            listen_url: source.listen_url.as_ref().map(|url| url.expose_secret().to_owned()),
            password: match (&source.password_file, &source.password) {
                (Some(file), _) => Some(Password::File(file.clone())),
                (None, text) => text.as_ref().map(|text| Password::Text(text.expose_secret().to_owned())),
            },
            schema: source.schema.clone(),
        }
    }

    /// The options of the existing table that the source reads. `None` for postbox's own outbox.
    pub(super) fn table_options(self) -> Option<TableOptions> {
        match self.section.kind {
            SourceType::Log | SourceType::Wal | SourceType::Dynamodb => None,
            SourceType::Table => self.section.table.as_ref().map(|section| section.options()),
            SourceType::EventStore => self.section.event_store.as_ref().map(|section| section.options()),
        }
    }

    /// The existing table that the source reads. `None` for postbox's own outbox.
    fn table(self) -> Result<Option<Table>, SourceError> {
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
        matches!(self.section.kind, SourceType::Wal | SourceType::Dynamodb)
    }

    /// Whether this is postbox's own outbox on PostgreSQL or SQLite, whose retention waits for every stream.
    pub(crate) fn is_log(self) -> bool {
        self.is_own_outbox() && !self.location().is_mysql()
    }

    /// Does not connect.
    pub(crate) fn open_admin(self) -> Result<Arc<dyn Admin>, SourceError> {
        match (&self.section.dynamodb, self.table()?) {
            (Some(dynamodb), _) => dynamodb.open_admin(),
            (None, Some(table)) => Ok(postbox_sources::open_table_admin(&table)),
            (None, None) => postbox_sources::open_admin(&self.location(), self.section.retention),
        }
    }

    /// Creates a stream's source. Does not connect.
    pub(crate) fn open(
        self,
        databases: &mut Databases,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError> {
        match (&self.section.dynamodb, self.table()?) {
            (Some(dynamodb), _) => dynamodb.open(databases, config, event_bytes_max),
            (None, Some(table)) => databases.open_table(&table, config, event_bytes_max),
            (None, None) => databases.open(config, event_bytes_max),
        }
    }

    /// The stream with this name, if it is configured to read this database.
    pub(crate) fn stream(self, name: &str) -> Option<&'a StreamSettings> {
        self.settings.stream.get(name).filter(|stream| stream.source.as_deref() == self.name)
    }

    /// The name of the database's table in the configuration.
    pub(crate) fn key(self) -> String {
        self.name.map_or("source".into(), |name| format!("sources.{name}"))
    }

    /// Prefixes a message with the source's name, if it has one.
    pub(crate) fn label(self, message: &str) -> String {
        self.name.map_or(message.into(), |name| format!("source {name}: {message}"))
    }

    /// Turns an error that the source raised before connecting into a configuration error.
    pub(crate) fn misconfigured(self, error: SourceError) -> ConfigError {
        if let Some((problem, hint)) = error.message.split_once("; hint: ").filter(|_| !self.is_own_outbox()) {
            return invalid(self.label(problem), hint);
        }
        let (key, variable) = (self.key(), self.key().replace('.', "__").to_uppercase());
        let fallback = if self.name.is_none() { " or DATABASE_URL" } else { "" };
        let hint = format!(
            "the database is set by {key}.url in postbox.toml, POSTBOX__{variable}__URL{fallback}; \
             `postbox config default` explains the related keys"
        );
        invalid(error.message, hint)
    }
}
