//! The list of sources. Each implements [`SourceOptions`] here, and the relay's configuration selects one.

pub(crate) mod dialect;

use crate::admin::Admin;
use crate::admin::inbox::Inbox;
use crate::config::SourceConfig;
use crate::config::mongodb::MongodbOptions;
#[cfg(feature = "dynamodb")]
use crate::keyed::dynamodb::{self, DynamodbOptions};
#[cfg(feature = "mongodb")]
use crate::keyed::mongodb::Mongodb;
#[cfg(any(feature = "dynamodb", feature = "mongodb"))]
use crate::keyed::{self, KeyedAdmin};
use crate::outbox::memory::{self, MemoryGroup};
#[cfg(feature = "postgres")]
use crate::outbox::postgres::{PostgresAdmin, PostgresGroup, ShardedGroup, SharedResources};
#[cfg(feature = "sqlite")]
use crate::outbox::sqlite::{SqliteAdmin, SqliteGroup};
use crate::outbox::stream::{ReadOptions, Stream, require_one_shard};
use crate::shared::boxed::BoxGroup;
#[cfg(feature = "postgres")]
use crate::table::{self, Table};
use postbox_db::internal::location::{Database, Location};
use postbox_db::internal::refused;
#[cfg(feature = "postgres")]
use postbox_db::internal::retention;
use postbox_engine::{Hands, SourceError};
use std::sync::Arc;
use std::time::Duration;

/// The settings of one source. Neither method connects, so both fail only for invalid settings.
#[doc(hidden)]
pub trait SourceOptions {
    /// The interface for commands and monitoring.
    fn admin(&self) -> Result<Arc<dyn Admin>, SourceError>;

    /// This process's member of a stream's relay group. An event larger than `event_bytes_max` becomes dead.
    fn group(
        &self,
        shared: &mut Databases,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError>;
}

/// postbox's own outbox on PostgreSQL, MySQL or SQLite.
#[doc(hidden)]
pub struct OwnOutbox {
    /// The URL's scheme selects the database.
    pub location: Location,
    /// How long published events are kept. With `None`, a migration shortens nothing.
    pub retention: Option<Duration>,
    /// Replaces the database's default.
    pub poll_interval: Option<Duration>,
    /// Whether the stream delivers into consumers' queues, which changes the default of `poll_interval`.
    pub fills_queues: bool,
}

/// The default of `poll_interval` on PostgreSQL for a stream that fills queues. Each poll that finds events causes several
/// more statements there, so larger batches save more than they do for a broker.
#[cfg(feature = "postgres")]
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl SourceOptions for OwnOutbox {
    fn admin(&self) -> Result<Arc<dyn Admin>, SourceError> {
        let location = &self.location;

        match location.database()? {
            Database::Memory { .. } => Err(memory::no_admin()),
            #[cfg(feature = "postgres")]
            Database::Postgres(url) => {
                let listen_url = location.listen_url_with_password();
                Ok(Arc::new(PostgresAdmin::new(&url, listen_url, &location.schema, self.retention)))
            }
            #[cfg(feature = "postgres")]
            Database::MySql => Table::own(location, self.retention.unwrap_or(retention::DEFAULT))?.admin(),
            #[cfg(feature = "sqlite")]
            Database::Sqlite(path) => Ok(Arc::new(SqliteAdmin { path, schema: location.schema.clone() })),
            #[allow(unreachable_patterns, reason = "a build may lack a database")]
            database => Err(database.not_built_error()),
        }
    }

    fn group(
        &self,
        shared: &mut Databases,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError> {
        let reading = ReadOptions::new(event_bytes_max, self.poll_interval);
        let stream = Stream { config: config.clone(), reading, in_flight: shared.in_flight.clone() };

        match self.location.database()? {
            Database::Memory { events } => {
                require_one_shard(config)?;
                Ok(BoxGroup::new(MemoryGroup { events, policy: stream.config.policy }))
            }
            #[cfg(feature = "postgres")]
            Database::Postgres(url) => {
                let poll_interval = self.poll_interval.or(self.fills_queues.then_some(QUEUE_POLL_INTERVAL));
                let stream = Stream { reading: ReadOptions { poll_interval, ..reading }, ..stream };

                let group = PostgresGroup::join(&mut shared.shared, url, config);
                Ok(BoxGroup::new(ShardedGroup { group, stream }))
            }
            #[cfg(feature = "postgres")]
            Database::MySql => {
                let mut table = Table::own(&self.location, self.retention.unwrap_or(retention::DEFAULT))?;
                table.options.poll_interval = self.poll_interval;
                table.group(shared, config, event_bytes_max)
            }
            #[cfg(feature = "sqlite")]
            Database::Sqlite(path) => {
                require_one_shard(config)?;
                Ok(BoxGroup::new(SqliteGroup { path, stream }))
            }
            #[allow(unreachable_patterns, reason = "a build may lack a database")]
            database => Err(database.not_built_error()),
        }
    }
}

/// An existing table, an event store or the WAL.
#[cfg(feature = "postgres")]
impl SourceOptions for Table {
    fn admin(&self) -> Result<Arc<dyn Admin>, SourceError> {
        Ok(table::open_admin(self))
    }

    fn group(
        &self,
        shared: &mut Databases,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError> {
        table::open_group(self, config, event_bytes_max, shared.in_flight.clone())
    }
}

#[cfg(feature = "dynamodb")]
impl SourceOptions for DynamodbOptions {
    fn admin(&self) -> Result<Arc<dyn Admin>, SourceError> {
        Ok(Arc::new(KeyedAdmin(dynamodb::outbox(self))))
    }

    fn group(
        &self,
        shared: &mut Databases,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError> {
        keyed::open_group(dynamodb::outbox(self), config, event_bytes_max, shared.in_flight.clone())
    }
}

#[cfg(feature = "mongodb")]
impl SourceOptions for Mongodb {
    fn admin(&self) -> Result<Arc<dyn Admin>, SourceError> {
        Ok(Arc::new(KeyedAdmin(Arc::new(self.clone()))))
    }

    fn group(
        &self,
        shared: &mut Databases,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError> {
        keyed::open_group(Arc::new(self.clone()), config, event_bytes_max, shared.in_flight.clone())
    }
}

impl MongodbOptions {
    /// The source at this location.
    ///
    /// # Errors
    /// See [`MongodbOptions::validate`]. The URL must also be valid.
    #[doc(hidden)]
    pub fn source(&self, location: &Location) -> Result<Box<dyn SourceOptions>, SourceError> {
        #[cfg(feature = "mongodb")]
        return Ok(Box::new(Mongodb::new(location, self)?));
        #[cfg(not(feature = "mongodb"))]
        Err(self.validate(location).expect_err("a build without MongoDB refuses all options"))
    }
}

/// Creates the sources of one process. Streams on the same database share connections.
#[derive(Default)]
pub struct Databases {
    #[cfg(feature = "postgres")]
    pub(crate) shared: Vec<Arc<SharedResources>>,
    /// The in-flight accounting that all streams share.
    pub(crate) in_flight: Arc<Hands>,
}

/// For streams that share only their in-flight accounting with others. Their connections close with the last of them.
#[doc(hidden)]
pub fn separate_databases(in_flight: Arc<Hands>) -> Databases {
    Databases {
        #[cfg(feature = "postgres")]
        shared: Vec::new(),
        in_flight,
    }
}

/// Connects to the inbox in a database.
///
/// # Errors
/// The location is invalid, or the database is unavailable.
pub async fn open_inbox(location: &Location) -> Result<Box<dyn Inbox>, SourceError> {
    #[cfg(feature = "mongodb")]
    if location.is_mongodb() {
        return Ok(Box::new(crate::keyed::mongodb::Mongodb::new(location, &Default::default())?));
    }
    match location.database()? {
        #[cfg(feature = "sqlite")]
        Database::Sqlite(path) => {
            Ok(Box::new(crate::outbox::sqlite::SqliteInbox { path, schema: location.schema.clone() }))
        }
        #[cfg(feature = "postgres")]
        Database::Postgres(_) | Database::MySql => {
            Ok(Box::new(Box::pin(crate::table::SqlInbox::open(location)).await?))
        }
        Database::Memory { .. } => Err(refused("a memory: URL has no inbox; hint: name a database")),
        #[allow(unreachable_patterns, reason = "a build may lack a database")]
        database => Err(database.not_built_error()),
    }
}
