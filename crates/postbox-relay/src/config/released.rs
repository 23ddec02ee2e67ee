//! The configuration types of release 0.1.0, and their conversions to and from [`Settings`].
//!
//! Programs construct and match these types exhaustively, so they get no new field or variant. Parsing and defaults are
//! delegated to `Settings`. The conversions from `Settings` name every field, so a new key cannot be dropped unnoticed.

use super::error::{ConfigError, invalid};
use super::secret::{DatabaseUrl, Secret};
use super::sections::{DeadName, HeartbeatSection, HttpSection, RelaySection, RetrySection, SchemasSection};
use super::settings::{DEFAULT_URL, Settings, SourceSettings};
use super::sink_tables::SinkTables;
use super::stream::StreamSettings;
use super::table::SourceType;
use postbox_engine::Rule;
use postbox_sinks::registry::SinkType;
use postbox_sources::internal::DEFAULT_RETENTION;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Loads a [`Config`] as [`Settings::load`] does.
///
/// # Errors
/// The configuration is invalid, sets `source.type`, or uses a sink or a table that [`Config`] does not have.
pub fn load(file: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<Config, ConfigError> {
    Settings::load(file, environment)?.try_into()
}

/// A configuration with public fields, limited to postbox's own outbox and the sinks of [`SinkName`]. Converts
/// into [`Settings`].
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "Settings")]
pub struct Config {
    /// `[source]`: the database of the streams that name no other.
    pub source: SourceSection,
    /// `[sources.NAME]`: further databases, each with its own outbox.
    pub sources: BTreeMap<String, SourceSection>,
    /// `[relay]`
    pub relay: RelaySection,
    /// `[http]`
    pub http: HttpSection,
    /// `[heartbeat]`
    pub heartbeat: HeartbeatSection,
    /// `[schemas]`
    pub schemas: SchemasSection,
    /// `[stream.NAME]`. Progress is stored under the name, so a renamed stream starts over.
    pub stream: BTreeMap<String, StreamSection>,
}

/// A database with an outbox.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "SourceSettings")]
pub struct SourceSection {
    /// `postgres://..` or `sqlite:..`. `None`: [`DEFAULT_URL`].
    pub url: Option<DatabaseUrl>,
    /// A file that contains the URL, read by [`load`].
    pub url_file: Option<PathBuf>,
    /// PostgreSQL only: a direct URL for the LISTEN connection, if `url` goes through a pooler.
    pub listen_url: Option<DatabaseUrl>,
    /// Overrides the password in the URL. Not percent-encoded.
    pub password: Option<Secret>,
    /// A file that contains the password. It is read again for each connection.
    pub password_file: Option<PathBuf>,
    /// The schema on PostgreSQL, or the prefix of the table names on SQLite.
    pub schema: String,
    /// How long published events are kept at least. The default does not shorten a period that the database stores.
    pub retention: Duration,
    /// The folder that receives events before retention deletes them. `None`: no archive.
    pub archive: Option<PathBuf>,
    /// The relay discards an event that has been dead for this long. `None`: never.
    pub dead_retention: Option<Duration>,
}

impl SourceSection {
    /// The database URL, or [`DEFAULT_URL`] if none is set.
    pub fn url(&self) -> DatabaseUrl {
        self.url.clone().unwrap_or_else(|| DEFAULT_URL.into())
    }
}

/// A stream, which delivers the outbox to one sink.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "StreamSettings")]
pub struct StreamSection {
    /// The entry of [`Config::sources`] to read. `None`: [`Config::source`].
    pub source: Option<String>,
    /// The sink.
    pub sink: SinkName,
    /// What a dead event holds up.
    pub dead: DeadName,
    /// Receives a copy of each dead event.
    pub dead_topic: Option<String>,
    /// A Slack-compatible URL that is notified of dead events.
    pub dead_webhook: Option<Secret>,
    /// The routing rules. The first match applies.
    pub routes: Vec<Rule>,
    /// A new stream starts with events of this age. `None`: with the oldest retained event.
    pub begin: Option<Duration>,
    /// The number of shards. `None`: the stored number, or 1 for a new stream.
    pub shards: Option<u16>,
    /// The retry schedule of a failed event.
    pub retry: RetrySection,
    /// A larger event, in bytes, is dead without being fetched. `None`: 16 MB, or the sink's own limit if larger.
    pub event_bytes_max: Option<usize>,
    /// The most concurrent requests to the sink. `None`: the sink's own limit.
    pub concurrency: Option<usize>,
    /// The most events per second. `None`: no limit.
    pub rate_max: Option<f64>,
    // These private fields only carry their values through a conversion from `StreamSettings` and back.
    consumer_groups: Vec<String>,
    registry: Option<postbox_sinks::internal::schemas::RegistryOptions>,
    sink_is_implicit: bool,
    sink_tables: SinkTables,
}

/// The sink of a [`StreamSection`].
#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub enum SinkName {
    /// Prints JSON lines.
    Stdout,
    /// Configured in `[stream.NAME.kafka]`.
    Kafka,
    /// Configured in `[stream.NAME.webhook]`.
    Webhook,
}

impl SinkName {
    /// The name as the configuration writes it.
    pub fn as_str(self) -> &'static str {
        match self {
            SinkName::Stdout => "stdout",
            SinkName::Kafka => "kafka",
            SinkName::Webhook => "webhook",
        }
    }

    fn of(sink: SinkType) -> Result<SinkName, ConfigError> {
        let name = sink.name();
        let found = [SinkName::Stdout, SinkName::Kafka, SinkName::Webhook].into_iter().find(|n| n.as_str() == name);
        found.ok_or_else(|| invalid(format!("`Config` cannot hold the {name} sink"), "use `Settings` instead"))
    }
}

impl From<Config> for Settings {
    fn from(Config { source, sources, relay, http, heartbeat, schemas, stream }: Config) -> Settings {
        let sources = sources.into_iter().map(|(name, source)| (name, source.into())).collect();
        let stream = stream.into_iter().map(|(name, stream)| (name, stream.into())).collect();
        Settings { source: source.into(), sources, relay, http, heartbeat, schemas, stream, ..Settings::default() }
    }
}

impl TryFrom<Settings> for Config {
    type Error = ConfigError;

    fn try_from(settings: Settings) -> Result<Config, ConfigError> {
        let Settings {
            source,
            sources,
            tenants: None,
            tenant: None,
            relay,
            http,
            dashboard: None,
            log: None,
            otlp: None,
            notify: None,
            heartbeat,
            schemas,
            stream,
            receive,
        } = settings
        else {
            return Err(invalid(
                "`Config` cannot hold [dashboard], [log], [otlp], [notify] or [tenants]",
                "use `Settings` instead",
            ));
        };
        if !receive.is_empty() {
            return Err(invalid("`Config` cannot hold [receive]", "use `Settings` instead"));
        }
        let sources = sources.into_iter().map(|(name, source)| Ok((name, source.try_into()?)));
        let sources = sources.collect::<Result<_, ConfigError>>()?;
        let stream = stream.into_iter().map(|(name, stream)| Ok((name, stream.try_into()?)));
        let stream = stream.collect::<Result<_, ConfigError>>()?;
        Ok(Config { source: source.try_into()?, sources, relay, http, heartbeat, schemas, stream })
    }
}

// The listed fields are copied unchanged in both directions. `SourceType::Log` is postbox's own outbox.
macro_rules! convert_source {
    ($($field:ident)*) => {
        impl From<SourceSection> for SourceSettings {
            fn from(section: SourceSection) -> SourceSettings {
                // A `chosen_` field is `Some` if the user has set the key, which `SourceSection` cannot tell. The schema
                // counts as set, because on MySQL only a named schema may be shared. The default retention counts as
                // unset, so that it cannot shorten a period that the database stores.
                let chosen_schema = Some(section.schema.clone());
                let chosen_retention = Some(section.retention).filter(|retention| *retention != DEFAULT_RETENTION);

                let SourceSection { $($field),* } = section;
                SourceSettings {
                    chosen_schema, chosen_retention,
                    kind: SourceType::Log, table: None, event_store: None, wal: None, dynamodb: None, mongodb: None,
                    poll_interval: None, password_command: None, password_command_timeout: None,
                    password_lifetime: None, iam: None, iam_region: None, commit_order: None, $($field),*
                }
            }
        }

        impl TryFrom<SourceSettings> for SourceSection {
            type Error = ConfigError;

            fn try_from(settings: SourceSettings) -> Result<SourceSection, ConfigError> {
                // `resolved` copies the chosen values into `schema` and `retention`.
                match settings.resolved() {
                    SourceSettings {
                        chosen_schema: _, chosen_retention: _,
                        kind: SourceType::Log, table: None, event_store: None, wal: None, dynamodb: None, mongodb: None,
                        poll_interval: None, password_command: None, password_command_timeout: None,
                        password_lifetime: None, iam: None, iam_region: None, commit_order: None, $($field),*
                    } => {
                        Ok(SourceSection { $($field),* })
                    }
                    _ => Err(invalid(
                        "`Config` holds only sources of type `log` without poll_interval, commit_order, password_command or iam",
                        "use `Settings` instead",
                    )),
                }
            }
        }
    };
}

convert_source!(url url_file listen_url password password_file schema retention archive dead_retention);

macro_rules! convert_stream {
    ($($field:ident)*) => {
        impl From<StreamSection> for StreamSettings {
            fn from(StreamSection { sink, $($field),* }: StreamSection) -> StreamSettings {
                let sink = SinkType::named(sink.as_str()).expect("released sinks stay registered");
                StreamSettings { sink, $($field),* }
            }
        }

        impl TryFrom<StreamSettings> for StreamSection {
            type Error = ConfigError;

            fn try_from(StreamSettings { sink, $($field),* }: StreamSettings) -> Result<StreamSection, ConfigError> {
                Ok(StreamSection { sink: SinkName::of(sink)?, $($field),* })
            }
        }
    };
}

convert_stream! {
    source dead dead_topic dead_webhook routes begin shards retry event_bytes_max concurrency rate_max sink_is_implicit
    sink_tables consumer_groups registry
}

impl Default for Config {
    fn default() -> Config {
        Settings::default().try_into().expect("the default sink is stdout")
    }
}

impl Default for SourceSection {
    fn default() -> SourceSection {
        SourceSettings::default().try_into().expect("the default type is the log")
    }
}

impl Default for StreamSection {
    fn default() -> StreamSection {
        StreamSettings::default().try_into().expect("the default sink is stdout")
    }
}
