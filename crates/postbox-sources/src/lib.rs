//! Where events come from. [`Databases::stream`] is the whole registry: an enum and one `match`; [`admin()`] is the same for what
//! people ask. The URL's scheme chooses the database.

pub mod acts;
pub mod admin;
mod any;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod archive;
mod crashes;
mod ledger;
pub mod memory;
pub mod mysql;
mod orphans;
#[cfg(feature = "postgres")]
pub mod postgres;
mod size_limit;
#[cfg(feature = "sqlite")]
pub mod sqlite;
mod watch;

pub use any::{AnyAdmin, AnyGroup, AnySource};
pub use size_limit::SizeLimited;
pub use watch::Watcher;

use postbox_engine::{ClaimLimit, DeadPolicy, Hands, LogSource, SourceError, SourceErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Where an outbox is.
#[derive(Clone)]
pub struct Location {
    /// `sqlite:FILE`, `postgres://..`, libpq's `host=.. dbname=..`, or `memory:EVENTS` to measure without a database.
    pub url: String,
    /// PostgreSQL: where to `LISTEN` when `url` leads through a pooler.
    pub listen_url: Option<String>,
    /// PostgreSQL: instead of one in the URL.
    pub password: Option<Password>,
    /// PostgreSQL: the schema; SQLite: what the tables' names begin with.
    pub schema: String,
}

/// A database's password, as it is: not percent-encoded.
#[derive(Clone)]
pub enum Password {
    /// The password itself.
    Text(String),
    /// The file that holds it, read for each connection: a password may be changed while a relay runs.
    File(PathBuf),
}

/// Which events to carry, and for whom.
#[derive(Clone, Debug)]
pub struct SourceConfig {
    /// Which database, and how to reach it.
    pub location: Location,
    /// The stream's name, which is part of its progress.
    pub stream: String,
    /// Names this relay in the lease and in traces; unique per process.
    pub relay: String,
    /// How long the lease holds when this relay dies.
    pub lease: Duration,
    /// How long published events are kept.
    pub retention: Duration,
    /// The folder where events go before retention deletes them; `None`: nowhere.
    pub archive: Option<PathBuf>,
    /// How long a dead event waits for somebody to decide on it; then the relay gives it up. `None`: for ever.
    pub dead_retention: Option<Duration>,
    /// Where a new stream begins: with what committed so long ago; `None`: with the oldest event that is kept.
    pub begin: Option<Duration>,
    /// What a dead event does to those behind it in its key.
    pub policy: DeadPolicy,
    /// Its relay has a topic for dead letters.
    pub letters: bool,
    /// While an event is dead, the whole stream stands still.
    pub halts: bool,
    /// Where its events go.
    pub told: Told,
    /// Into how many shards the stream is divided; `None`: as it is, and a new one not at all.
    pub shards: Option<u16>,
}

/// What a relay was told of where a stream's events go. Once one was told of a place, nobody gets them who was told nothing: a command typed
/// in a shell, say, would print what the broker waits for, and count it as published.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Told {
    /// Of a place.
    #[default]
    Place,
    /// To print them.
    Print,
    /// Nothing, so that it would print them.
    Nothing,
}

/// What a URL names.
enum Database {
    Memory { events: u64 },
    Sqlite(PathBuf),
    Postgres(String),
}

/// The databases of one process. Streams over the same one share connections there.
#[derive(Default)]
pub struct Databases {
    #[cfg(feature = "postgres")]
    hubs: Vec<Arc<postgres::Hub>>,
    /// Of all streams.
    hands: Arc<Hands>,
}

impl Databases {
    /// One stream, as one process of perhaps several serves it. It connects when it runs.
    ///
    /// # Errors
    /// A URL that names no database of this build or cannot be read, a file that it names and that cannot be read, a name that
    /// cannot be a schema's, shards where there can be none: wrong configuration, all of it, and nothing else.
    pub fn stream(&mut self, config: &SourceConfig) -> Result<AnyGroup, SourceError> {
        match config.location.database()? {
            #[cfg(feature = "postgres")]
            Database::Postgres(url) => {
                let options = postgres::PostgresOptions {
                    listen_url: config.location.listen_url.as_deref().map(|url| config.location.with_password(url)),
                    schema: config.location.schema.clone(),
                    stream: config.stream.as_str().into(),
                    relay: config.relay.as_str().into(),
                    ttl: config.lease,
                    retention: config.retention,
                    archive: config.archive.clone(),
                    dead_retention: config.dead_retention,
                    begin: config.begin,
                    dead: config.policy,
                    told: config.told,
                    ..postgres::PostgresOptions::new(url)
                };
                let group = postgres::PostgresGroup::beside(&mut self.hubs, options, config.shards);
                let group = group.halting(config.halts);
                Ok(AnyGroup::Postgres(Box::new(group), config.clone(), self.hands.clone()))
            }
            #[cfg(not(feature = "postgres"))]
            database @ Database::Postgres(_) => Err(database.missing()),
            #[cfg(not(feature = "sqlite"))]
            database @ Database::Sqlite(_) => Err(database.missing()),
            _ if config.shards.is_some_and(|shards| shards != 1) => Err(refused(format!(
                "stream.{}.shards: SQLite has one writer, and a stream there one shard; leave the key out, or use PostgreSQL",
                config.stream
            ))),
            _ => Ok(AnyGroup::Undivided(config.clone(), self.hands.clone())),
        }
    }
}

/// See [`Told`].
#[cfg(any(feature = "postgres", feature = "sqlite"))]
fn unnamed(stream: &str) -> SourceError {
    refused(format!(
        "stream {stream} goes to a place that a configuration names, and this one names none: its events would be printed here, and count as published. \
         Start the relay with its configuration (postbox relay --config FILE), or say sink = \"stdout\" under [stream.{stream}] \
         and remove its other sink tables"
    ))
}

/// The source of a stream that is not divided.
fn undivided(config: &SourceConfig, hand: ClaimLimit, hands: Arc<Hands>, event_bytes_max: i64) -> AnySource {
    match config.location.database() {
        #[cfg(feature = "sqlite")]
        Ok(Database::Sqlite(path)) => {
            let options = sqlite::Options {
                path,
                schema: config.location.schema.clone(),
                stream: config.stream.clone(),
                relay: config.relay.clone(),
                lease: config.lease,
                retention: Some(config.retention),
                archive: config.archive.clone(),
                dead_retention: config.dead_retention,
                begin: config.begin,
                policy: config.policy,
                halts: config.halts,
                told: config.told,
            };
            AnySource::Sqlite(
                LogSource::new(sqlite::SqliteLog::limited(options, event_bytes_max), config.policy)
                    .with_letters(config.letters)
                    .for_hand(hand)
                    .beside(hands),
            )
        }
        Ok(Database::Memory { events }) => {
            AnySource::Memory(LogSource::new(memory::MemoryLog::new(events), config.policy).for_hand(hand))
        }
        _ => unreachable!("the URL was looked at, and is neither"),
    }
}

/// What people ask of the database, and what they have it do. `retention`: how long published events are to be kept.
///
/// # Errors
/// As [`Databases::stream`].
pub fn admin(location: &Location, retention: Duration) -> Result<AnyAdmin, SourceError> {
    match location.database()? {
        Database::Memory { .. } => Err(refused("events made in memory leave nothing to look at")),
        #[cfg(feature = "postgres")]
        Database::Postgres(url) => {
            let listen_url = location.listen_url.as_deref().map(|url| Hidden(location.with_password(url)));
            Ok(AnyAdmin::Postgres { url: Hidden(url), listen_url, schema: location.schema.clone(), retention })
        }
        #[cfg(feature = "sqlite")]
        Database::Sqlite(path) => Ok(AnyAdmin::Sqlite { path, schema: location.schema.clone() }),
        #[allow(unreachable_patterns)] // all are reachable without the features
        database => Err(database.missing()),
    }
}

impl Location {
    /// The file of a SQLite database.
    pub fn sqlite_path(&self) -> Option<PathBuf> {
        match self.database() {
            Ok(Database::Sqlite(path)) => Some(path),
            _ => None,
        }
    }

    /// Both are the same outbox, as far as that can be told without connecting.
    pub fn is_same(&self, other: &Location) -> bool {
        let place = |location: &Location| match location.database().ok()? {
            Database::Memory { .. } => None, // each makes up its own events
            Database::Sqlite(path) => Some(path.canonicalize().or_else(|_| std::path::absolute(&path)).ok()?),
            #[cfg(feature = "postgres")]
            Database::Postgres(url) => Some(postgres::place(&url)?.into()),
            #[cfg(not(feature = "postgres"))]
            Database::Postgres(_) => None,
        };
        self.schema == other.schema && place(self).is_some_and(|here| place(other) == Some(here))
    }

    fn database(&self) -> Result<Database, SourceError> {
        let url = self.url.trim();
        if let Some(rest) = url.strip_prefix("sqlite:") {
            return match rest.strip_prefix("//").unwrap_or(rest) {
                "" => Err(refused("the database URL names no file; write sqlite:postbox.db")),
                ":memory:" => Err(refused(
                    "a database in memory is gone with its connection; name a file, as in sqlite:postbox.db",
                )),
                path if path.contains('?') => Err(refused(
                    "the database URL has options after ?, of which SQLite's takes none; write sqlite:postbox.db",
                )),
                path => Ok(Database::Sqlite(path.into())),
            };
        }
        if let Some(events) = url.strip_prefix("memory:") {
            let events =
                events.parse().map_err(|_| refused("write memory: with a number of events, as in memory:2000000"))?;
            return Ok(Database::Memory { events });
        }
        let keywords =
            !url.contains("://") && ["host=", "dbname=", "user=", "service="].iter().any(|k| url.contains(k));
        if url.starts_with("postgres://") || url.starts_with("postgresql://") || keywords {
            return self.postgres(self.with_password(url));
        }
        let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
        let what = if scheme.is_empty() {
            "the database URL has no scheme".into()
        } else {
            format!("no source for {scheme}://")
        };
        Err(refused(format!("{what}; write postgres://USER@HOST:PORT/DATABASE or sqlite:FILE")))
    }

    #[cfg(feature = "postgres")]
    fn postgres(&self, url: String) -> Result<Database, SourceError> {
        postgres::check_options(&url, self.listen_url.as_deref(), &self.schema)?;
        Ok(Database::Postgres(url))
    }

    #[cfg(not(feature = "postgres"))]
    fn postgres(&self, url: String) -> Result<Database, SourceError> {
        Ok(Database::Postgres(url))
    }

    /// The URL with the separate password in it, or with the name of its file.
    fn with_password(&self, url: &str) -> String {
        let keywords = !url.contains("://");
        let encoded = |bytes: &[u8]| bytes.iter().map(|byte| format!("%{byte:02X}")).collect::<String>();
        let option = match &self.password {
            None => return url.to_owned(),
            Some(Password::Text(text)) if keywords => {
                format!("password='{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
            }
            Some(Password::Text(text)) => format!("password={}", encoded(text.as_bytes())),
            Some(Password::File(path)) => format!("password_file={}", encoded(path.as_os_str().as_encoded_bytes())),
        };
        let between = if keywords {
            ' '
        } else if url.contains('?') {
            '&'
        } else {
            '?'
        };
        format!("{url}{between}{option}")
    }
}

impl std::fmt::Debug for Location {
    /// Never the URL: there may be a password in it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Location").field("schema", &self.schema).finish_non_exhaustive()
    }
}

/// A URL that Debug does not show.
#[derive(Clone)]
pub struct Hidden(String);

impl std::fmt::Debug for Hidden {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl Database {
    fn missing(&self) -> SourceError {
        let (name, feature) = match self {
            Database::Memory { .. } => ("memory", "default"),
            Database::Sqlite(_) => ("SQLite", "sqlite"),
            Database::Postgres(_) => ("PostgreSQL", "postgres"),
        };
        refused(format!("this build has no {name}; build it with: cargo build --features {feature}"))
    }
}

fn refused(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Refused, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(url: &str, password: Option<&str>) -> Location {
        Location {
            url: url.into(),
            listen_url: None,
            password: password.map(|text| Password::Text(text.into())),
            schema: "postbox".into(),
        }
    }

    #[test]
    fn the_url_chooses_the_database() {
        for (url, path) in [("sqlite:a.db", "a.db"), ("sqlite://a/b.db", "a/b.db"), ("sqlite:///a/b.db", "/a/b.db")] {
            assert_eq!(location(url, None).sqlite_path(), Some(path.into()));
        }
        for url in ["mysql://u:p@h/d", "", "nonsense", "sqlite:", "sqlite::memory:", "sqlite:a.db?mode=ro"] {
            let error = location(url, None).database().err().unwrap();
            assert!(error.kind == SourceErrorKind::Refused && error.message.contains("sqlite:"), "{error}");
            assert!(!error.message.contains("u:p"), "{error}");
        }
    }

    #[cfg(all(feature = "postgres", feature = "sqlite"))]
    #[test]
    fn one_outbox_is_known_by_its_place_whoever_connects_to_it() {
        let same = |a, b| location(a, None).is_same(&location(b, Some("other")));
        assert!(same("postgres://u@h/d", "host=h port=5432 dbname=d user=v"));
        assert!(same("sqlite:a.db", "sqlite:./a.db"));
        for other in ["postgres://u@h:5433/d", "postgres://u@h/e", "postgres://u@i/d", "sqlite:d"] {
            assert!(!same("postgres://u@h/d", other), "{other}");
        }
        let billing = Location { schema: "billing".into(), ..location("sqlite:a.db", None) };
        assert!(!billing.is_same(&location("sqlite:a.db", None)), "two outboxes in one file");
        assert!(!same("memory:5", "memory:5"));
    }

    #[test]
    fn case_t2_a_separate_password_needs_no_encoding_and_is_not_shown() {
        let odd = "p@ss:/%wörd' \\";
        for url in ["postgres://u@h/d", "postgresql://u@h/d?sslmode=require", "host=h user=u"] {
            let location = location(url, Some(odd));
            let Ok(Database::Postgres(url)) = location.database() else { panic!("{url}") };
            let config: tokio_postgres::Config = url.parse().unwrap();
            assert_eq!(config.get_password(), Some(odd.as_bytes()));
            assert!(!format!("{location:?}").contains("rd'"));
        }
    }
}
