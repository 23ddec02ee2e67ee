//! The two places where the relay gets a source: [`Databases::open`] for a stream, and [`open_admin`] for commands.
//! Both return type-erased values, so a new source needs only one branch in each.

use crate::admin::Admin;
use crate::boxed::BoxGroup;
use crate::config::SourceConfig;
use crate::error::refused;
use crate::location::{Database, Location};
#[cfg(feature = "postgres")]
use crate::postgres;
use crate::released::source::AnyGroup;
use postbox_engine::{Hands, SourceError};
use std::sync::Arc;
use std::time::Duration;

/// Creates the admin interface of an outbox, without connecting. `retention` is how long published events are kept.
///
/// # Errors
/// The location is invalid, or names a database that this build lacks.
pub fn open_admin(location: &Location, retention: Duration) -> Result<Arc<dyn Admin>, SourceError> {
    Ok(crate::released::admin::admin(location, retention)?.open())
}

/// The databases of one process. Streams over the same one share connections there.
#[derive(Default)]
pub struct Databases {
    #[cfg(feature = "postgres")]
    hubs: Vec<Arc<postgres::SharedResources>>,
    /// Of all streams.
    hands: Arc<Hands>,
}

impl Databases {
    /// Creates a stream's source, without connecting. An event larger than `event_bytes_max` becomes dead.
    ///
    /// # Errors
    /// See [`Databases::stream`].
    pub fn open(&mut self, config: &SourceConfig, event_bytes_max: usize) -> Result<BoxGroup, SourceError> {
        Ok(BoxGroup::new(self.stream(config)?.with_event_bytes_max(event_bytes_max)))
    }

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
