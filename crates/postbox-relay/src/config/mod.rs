//! The configuration: what can be set, and its defaults. `default.toml` says the same to people, and a test holds
//! the two together. [`load`] puts file, environment and secrets together.

mod http;
mod load;
mod overlay;
mod show;
mod sinks;
mod sources;
mod strangers;
#[cfg(test)]
mod tests;
mod units;

pub use http::{HeartbeatSection, HttpSection, Listen};
pub(crate) use load::check;
pub use load::{ConfigError, load};
pub(crate) use show::shown;
pub(crate) use sources::unread;
pub use units::{DatabaseUrl, Secret};
pub(crate) use units::{duration, show_duration};

use postbox_engine::{DeadPolicy, Event, EventParts, RelayOptions, Retry, Route, Rule};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The commented default file, which is also the reference of all keys.
pub const DEFAULT_TOML: &str = include_str!("../default.toml");

/// All that can be configured.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// `[source]`: what streams read that name none.
    pub source: SourceSection,
    /// `[sources.NAME]`: further databases, each with an outbox of its own.
    pub sources: BTreeMap<String, SourceSection>,
    /// `[relay]`
    pub relay: RelaySection,
    /// `[http]`
    pub http: HttpSection,
    /// `[heartbeat]`
    pub heartbeat: HeartbeatSection,
    /// `[schemas]`
    pub schemas: SchemasSection,
    /// By name. The name is part of a stream's progress in the database: renamed, it starts anew.
    pub stream: BTreeMap<String, StreamSection>,
}

impl Default for Config {
    fn default() -> Config {
        let stream = BTreeMap::from([("main".into(), StreamSection::default())]);
        Config {
            source: SourceSection::default(),
            sources: BTreeMap::new(),
            relay: RelaySection::default(),
            http: HttpSection::default(),
            heartbeat: HeartbeatSection::default(),
            schemas: SchemasSection::default(),
            stream,
        }
    }
}

/// A database with an outbox.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SourceSection {
    /// `postgres://..` or `sqlite:..`; without it, see [`SourceSection::url`].
    pub url: Option<DatabaseUrl>,
    /// A file with the URL, read by [`load`].
    pub url_file: Option<PathBuf>,
    /// Around a pooler, which does not carry LISTEN; PostgreSQL only.
    pub listen_url: Option<DatabaseUrl>,
    /// Instead of one in the URL; as it is, without percent-encoding.
    pub password: Option<Secret>,
    /// A file with the password, read by [`load`].
    pub password_file: Option<PathBuf>,
    /// PostgreSQL: the schema; SQLite: what the names of the tables begin with.
    pub schema: String,
    /// How long published events are kept at least.
    #[serde(deserialize_with = "units::duration")]
    pub retention: Duration,
    /// The folder where events go before retention deletes them; unset: nowhere.
    pub archive: Option<PathBuf>,
    /// How long a dead event waits for somebody to decide on it; unset: for ever.
    #[serde(deserialize_with = "units::some_duration")]
    pub dead_retention: Option<Duration>,
}

impl Default for SourceSection {
    fn default() -> SourceSection {
        SourceSection {
            url: None,
            url_file: None,
            listen_url: None,
            password: None,
            password_file: None,
            schema: "postbox".into(),
            retention: Duration::from_secs(7 * 24 * 3600),
            archive: None,
            dead_retention: None,
        }
    }
}

/// The file that is used when nothing names a database.
pub const DEFAULT_URL: &str = "sqlite:postbox.db";

impl SourceSection {
    /// The database's URL; the embedded default when nothing names one.
    pub fn url(&self) -> DatabaseUrl {
        self.url.clone().unwrap_or_else(|| DEFAULT_URL.into())
    }
}

/// This relay process.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RelaySection {
    /// Unset: host name and process id.
    pub name: Option<String>,
    /// A relay that died is replaced after this long.
    #[serde(deserialize_with = "units::duration")]
    pub lease: Duration,
    /// Events in hand at once, per stream.
    pub events_max: usize,
    /// Bytes in hand at once, per stream; the queue of the sink comes on top.
    #[serde(deserialize_with = "units::size")]
    pub bytes_max: usize,
    /// A send without an answer for so long counts as unknown, and is repeated; see [`RelayOptions::send_timeout`].
    #[serde(deserialize_with = "units::duration")]
    pub send_timeout: Duration,
    /// After the stop signal, how long sends in flight may take.
    #[serde(deserialize_with = "units::duration")]
    pub drain_timeout: Duration,
}

impl Default for RelaySection {
    fn default() -> RelaySection {
        let RelayOptions { events_max, bytes_max, send_timeout, drain_timeout, .. } = RelayOptions::default();
        RelaySection { name: None, lease: Duration::from_secs(10), events_max, bytes_max, send_timeout, drain_timeout }
    }
}

/// What events must look like.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SchemasSection {
    /// A folder with a JSON Schema for each event type and version that has one, as `order.placed.1.json`.
    pub dir: Option<PathBuf>,
}

/// One delivery of the outbox to one place.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StreamSection {
    /// Where its events come from: the name of one of [`Config::sources`], or [`Config::source`].
    pub source: Option<String>,
    /// Where its events go.
    pub sink: SinkName,
    /// Nobody said so.
    #[serde(skip)]
    pub(crate) unnamed: bool,
    /// What a dead event does to those behind it in its key.
    pub dead: DeadName,
    /// Where each event that becomes dead is told of.
    pub dead_topic: Option<String>,
    /// Where people are told of dead events, in the JSON of Slack; its path is a secret.
    pub dead_webhook: Option<Secret>,
    /// The first that matches wins.
    pub routes: Vec<Rule>,
    /// A new stream begins with what was written so long ago; unset: with the oldest event that is kept.
    #[serde(deserialize_with = "units::beginning")]
    pub begin: Option<Duration>,
    /// Into how many shards its keys are divided among relays; unset: as the stream is.
    pub shards: Option<u16>,
    /// When a failed event is tried again.
    pub retry: RetrySection,
    /// A larger event, in bytes, is dead without being fetched. Unset: 16 MB, or Kafka's `message_bytes_max` if larger.
    #[serde(deserialize_with = "units::some_size")]
    pub event_bytes_max: Option<usize>,
    pub(crate) kafka: Option<sinks::KafkaTable>,
    pub(crate) webhook: Option<sinks::WebhookTable>,
}

impl Default for StreamSection {
    fn default() -> StreamSection {
        StreamSection {
            source: None,
            sink: SinkName::Stdout,
            unnamed: false,
            dead: DeadName::Skip,
            dead_topic: None,
            dead_webhook: None,
            routes: vec![everything_by_type()],
            begin: None,
            shards: None,
            retry: RetrySection::default(),
            event_bytes_max: None,
            kafka: None,
            webhook: None,
        }
    }
}

impl StreamSection {
    /// Its routes leave such events out.
    pub(crate) fn ignores(&self, aggregate_type: &str, event_type: &str, destination: Option<&str>) -> bool {
        self.place(aggregate_type, event_type, destination) == Some(Place::Nowhere)
    }

    /// Nothing where the routes themselves are wrong.
    pub(crate) fn place(&self, aggregate_type: &str, event_type: &str, destination: Option<&str>) -> Option<Place> {
        let event = Event::new(&EventParts { aggregate_type, event_type, destination, ..EventParts::default() });
        Some(match Route::new(self.routes.clone()).ok()?.message(&event, false) {
            Ok(Some(_)) => Place::Topic,
            Ok(None) => Place::Nowhere,
            Err(_) => Place::Missing,
        })
    }
}

/// What routes say of an event.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Place {
    Topic,
    /// It is left out.
    Nowhere,
    /// It will be dead.
    Missing,
}

/// Each aggregate type has a topic of its own.
fn everything_by_type() -> Rule {
    Rule { topic: "{aggregate_type}".into(), ..Rule::default() }
}

/// Which sink a stream uses; its settings are in the table of the same name.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub enum SinkName {
    /// Lines of JSON on stdout.
    Stdout,
    /// Its settings are in `[stream.NAME.kafka]`.
    Kafka,
    /// Its settings are in `[stream.NAME.webhook]`.
    Webhook,
}

/// What follows when an event is dead; see [`DeadPolicy`].
#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub enum DeadName {
    /// See [`DeadPolicy::Skip`].
    Skip,
    /// See [`DeadPolicy::Block`].
    Block,
    /// The whole stream stands still until an operator has sent it again or given it up.
    Halt,
}

impl From<DeadName> for DeadPolicy {
    fn from(name: DeadName) -> DeadPolicy {
        match name {
            DeadName::Skip => DeadPolicy::Skip,
            DeadName::Block | DeadName::Halt => DeadPolicy::Block,
        }
    }
}

/// See [`Retry`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RetrySection {
    /// See [`Retry::base`].
    #[serde(deserialize_with = "units::duration")]
    pub base: Duration,
    /// See [`Retry::pause_max`].
    #[serde(deserialize_with = "units::duration")]
    pub pause_max: Duration,
    /// See [`Retry::attempts_max`].
    pub attempts_max: u32,
    /// See [`Retry::failing_max`].
    #[serde(deserialize_with = "units::some_duration")]
    pub failing_max: Option<Duration>,
}

impl Default for RetrySection {
    fn default() -> RetrySection {
        let Retry { base, pause_max, attempts_max, failing_max } = Retry::default();
        RetrySection { base, pause_max, attempts_max, failing_max }
    }
}

impl From<&RetrySection> for Retry {
    fn from(retry: &RetrySection) -> Retry {
        let RetrySection { base, pause_max, attempts_max, failing_max } = *retry;
        Retry { base, pause_max, attempts_max, failing_max }
    }
}
