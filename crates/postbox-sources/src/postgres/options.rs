//! The settings of one stream, and the checks that need no connection.

use crate::Told;
use crate::postgres::connection::error::refused;
use crate::postgres::connection::target::Target;
use crate::postgres::schema::migrate;
use postbox_engine::{DeadPolicy, SourceError};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// What can be known to be wrong before anything is connected to.
pub(crate) fn check_options(url: &str, listen_url: Option<&str>, schema: &str) -> Result<(), SourceError> {
    Target::parse(url)?.check()?;
    if let Some(url) = listen_url {
        let check = Target::parse(url).and_then(|target| target.check());
        check.map_err(|e| refused(format!("listen_url: {}", e.message)))?;
    }
    migrate::validate_name(schema).map(drop)
}

/// Where the log is, and as whom to read it.
#[derive(Clone)]
pub struct PostgresOptions {
    /// A URL or key/value string as libpq takes it. Never printed.
    pub url: String,
    /// Where to `LISTEN`, when `url` leads through a pooler: that needs a session of its own.
    pub listen_url: Option<String>,
    /// The schema with the outbox, unquoted.
    pub schema: String,
    /// The stream's name, which is part of its progress.
    pub stream: Arc<str>,
    /// Which share of the keys: 0 to `shards - 1`.
    pub shard: i16,
    /// Into how many shares the keys are divided.
    pub shards: i16,
    /// This relay's name, for people.
    pub relay: Arc<str>,
    /// How long a lease lasts when its holder falls silent.
    pub ttl: Duration,
    /// How long passed events are kept.
    pub retention: Duration,
    /// The folder where events go before they are removed; `None`: nowhere.
    pub archive: Option<PathBuf>,
    /// How long dead events wait for somebody to decide; `None`: for ever.
    pub dead_retention: Option<Duration>,
    /// A new stream begins with what committed so long ago, as nearly as another stream's progress tells; `None`: with the oldest.
    pub begin: Option<Duration>,
    /// What a dead event does to those behind it in its key.
    pub dead: DeadPolicy,
    /// Where its events go.
    pub told: Told,
    /// Events in a page: fewer cost round trips, more cost memory.
    pub page_events_max: usize,
    /// Bytes in a page, one event more at most.
    pub page_bytes_max: usize,
    /// Events that one poll may return; a window with more is paged.
    pub poll_events_max: usize,
}

impl PostgresOptions {
    /// The defaults: stream `main` in schema `postbox`, one shard.
    pub fn new(url: impl Into<String>) -> PostgresOptions {
        PostgresOptions {
            url: url.into(),
            listen_url: None,
            schema: "postbox".into(),
            stream: "main".into(),
            shard: 0,
            shards: 1,
            relay: "postbox".into(),
            ttl: Duration::from_secs(10),
            retention: Duration::from_secs(7 * 24 * 3600),
            archive: None,
            dead_retention: None,
            begin: None,
            dead: DeadPolicy::Skip,
            told: Told::Place,
            page_events_max: 2000,
            page_bytes_max: 1 << 20,
            poll_events_max: 1000,
        }
    }
}

impl std::fmt::Debug for PostgresOptions {
    /// Without the URLs: they hold passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresOptions")
            .field("schema", &self.schema)
            .field("stream", &self.stream)
            .field("shard", &self.shard)
            .field("relay", &self.relay)
            .finish_non_exhaustive()
    }
}
