//! One function per source, for programs that open a source themselves. The relay uses `registry` instead.

use crate::admin::Admin;
use crate::config::SourceConfig;
#[cfg(feature = "dynamodb")]
use crate::keyed::dynamodb::DynamodbOptions;
#[cfg(feature = "postgres")]
use crate::outbox::postgres;
use crate::outbox::stream::require_one_shard;
use crate::registry::{Databases, OwnOutbox, SourceOptions};
use crate::released::source::AnyGroup;
use crate::shared::boxed::BoxGroup;
#[cfg(feature = "postgres")]
use crate::table::{self, Table};
use postbox_db::internal::location::{Database, Location};
use postbox_db::internal::refused;
use postbox_engine::SourceError;
use std::sync::Arc;
use std::time::Duration;

/// Creates the admin interface of an outbox, without connecting. `retention` is how long published events are kept.
///
/// # Errors
/// The location is invalid, or names a database that this build lacks.
pub fn open_admin(location: &Location, retention: Duration) -> Result<Arc<dyn Admin>, SourceError> {
    OwnOutbox { location: location.clone(), retention: Some(retention), poll_interval: None, fills_queues: false }
        .admin()
}

/// Creates the admin interface of an existing outbox table or event store, without connecting.
#[cfg(feature = "postgres")]
pub fn open_table_admin(table: &Table) -> Arc<dyn Admin> {
    table::open_admin(table)
}

/// Creates the admin interface of a DynamoDB outbox, without connecting.
#[cfg(feature = "dynamodb")]
pub fn open_dynamodb_admin(options: &DynamodbOptions) -> Arc<dyn Admin> {
    Arc::new(crate::keyed::KeyedAdmin(crate::keyed::dynamodb::outbox(options)))
}

impl Databases {
    /// Creates a stream's source, without connecting. An event larger than `event_bytes_max` becomes dead.
    ///
    /// # Errors
    /// See [`Databases::stream`].
    pub fn open(&mut self, config: &SourceConfig, event_bytes_max: usize) -> Result<BoxGroup, SourceError> {
        OwnOutbox {
            location: config.location.clone(),
            retention: Some(config.retention),
            poll_interval: None,
            fills_queues: false,
        }
        .group(self, config, event_bytes_max)
    }

    /// Like [`Databases::open`], for an existing outbox table or event store. `config.location` is not used.
    ///
    /// # Errors
    /// The stream needs something that a table cannot do, such as several shards or an archive.
    #[cfg(feature = "postgres")]
    pub fn open_table(
        &mut self,
        table: &Table,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError> {
        table.group(self, config, event_bytes_max)
    }

    /// Like [`Databases::open`], for a DynamoDB outbox. `config.location` is not used.
    ///
    /// # Errors
    /// The stream has several shards or an archive.
    #[cfg(feature = "dynamodb")]
    pub fn open_dynamodb(
        &mut self,
        options: &DynamodbOptions,
        config: &SourceConfig,
        event_bytes_max: usize,
    ) -> Result<BoxGroup, SourceError> {
        options.group(self, config, event_bytes_max)
    }

    /// Creates this process's member of a stream's relay group. It connects on first use.
    ///
    /// # Errors
    /// Fails only for invalid configuration: a malformed URL, a database that this build lacks, an unreadable password
    /// or certificate file, an invalid schema name, or several shards on a database other than PostgreSQL.
    pub fn stream(&mut self, config: &SourceConfig) -> Result<AnyGroup, SourceError> {
        match config.location.database()? {
            #[cfg(feature = "postgres")]
            Database::Postgres(url) => {
                let group = postgres::PostgresGroup::join(&mut self.shared, url, config);
                Ok(AnyGroup::Postgres(Box::new(group), config.clone(), self.in_flight.clone()))
            }
            #[cfg(not(feature = "postgres"))]
            database @ Database::Postgres(_) => Err(database.not_built_error()),
            #[cfg(not(feature = "sqlite"))]
            database @ Database::Sqlite(_) => Err(database.not_built_error()),
            Database::MySql => Err(refused("`AnyGroup` does not support MySQL; hint: use `Databases::open`")),
            _ => {
                require_one_shard(config)?;
                Ok(AnyGroup::Undivided(config.clone(), self.in_flight.clone()))
            }
        }
    }
}
