//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

#[allow(missing_docs, reason = "the names and the module's description say it")]
pub mod capture;
#[cfg(feature = "postgres")]
pub mod connection_limit;
pub mod erasure;
#[allow(missing_docs, reason = "the names and the module's description say it")]
pub mod lease;
pub mod mongodb;
#[cfg(feature = "postgres")]
pub mod objects;
#[cfg(feature = "postgres")]
pub mod queue;

pub use crate::registry::{OwnOutbox, SourceOptions};

use crate::acts::Counts;
use crate::error::refused;
use crate::location::Location;
use postbox_engine::{Event, SourceError};
use std::time::Duration;
use uuid::Uuid;

/// Receives an event that counts as published, and when it was written, in microseconds since the Unix epoch. The event
/// may lack its headers and payload.
pub type Visit<'a> = &'a mut (dyn FnMut(&Event, Option<i64>) + Send);

/// What a scan found besides published events.
#[derive(Debug, Default)]
pub struct Scanned {
    /// The other events, by state.
    pub others: Counts,
    /// Why the source cannot say what was published, if so.
    pub blind_spot: Option<String>,
}

impl Scanned {
    pub(crate) fn blind(reason: &str) -> Scanned {
        Scanned { others: Counts::new(), blind_spot: Some(reason.into()) }
    }

    /// Counts an event, unless it is published. Returns whether it is.
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), allow(dead_code, reason = "no source can scan"))]
    pub(crate) fn is_published(&mut self, state: &str) -> bool {
        if state != "published" {
            *self.others.entry(state.into()).or_default() += 1;
        }
        state == "published"
    }
}

/// The states of documents that may have been published, but cannot be sent again safely.
pub const NOT_REPLAYABLE: [&str; 2] = ["undated", "older than the setting event_id"];

/// The error that a relay has stored with a shard's lease.
#[derive(Clone, Debug)]
pub struct LeaseReport {
    /// The stream's name.
    pub stream: String,
    /// The shard's number.
    pub shard: i16,
    /// Why the relay cannot deliver.
    pub error: String,
    /// Whether a relay has given up the lease within the last minute, because it could not start its term.
    pub is_failed_start: bool,
}

/// A shard's lease while a relay holds it.
#[derive(Clone, Debug)]
pub struct HeldLease {
    /// The stream's name.
    pub stream: String,
    /// The shard's number.
    pub shard: i16,
    /// The time until the lease expires, unless it is renewed.
    pub remaining: Duration,
    /// The time for which the holder acquires and renews the lease.
    pub duration: Duration,
    /// Whether a standby could take over before the lease expires.
    pub takeover: Takeover,
}

/// The state of early takeover for one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// It happens as soon as the holder disconnects.
    Connected,
    /// It happens when the send window ends.
    Disconnected,
    /// The database does not support it.
    Unsupported,
    /// The table of leases lacks its columns.
    OldSchema,
    /// The holder has neither taken its lock nor stored a send window.
    Unannounced,
    /// The server has restarted or failed over since the holder's last renewal.
    OtherServer,
    /// A crash would be blamed on the event in flight.
    Isolating,
}

/// A consumer's inbox, which knows the events that the consumer has applied.
#[async_trait::async_trait]
pub trait Inbox: Send + Sync {
    /// Those of the events that the consumer has applied, or has set aside as dead.
    async fn received(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError>;

    /// What the inbox can prove about the consumer.
    async fn describe(&self, consumer: &str) -> Result<InboxUse, SourceError>;
}

/// How a consumer uses an inbox.
#[derive(Clone, Copy, Debug)]
pub struct InboxUse {
    /// Whether the inbox has any event id of the consumer.
    pub has_ids: bool,
    /// Whether the consumer uses a version guard, which keeps no event ids.
    pub has_positions: bool,
    /// How long ids are kept.
    pub retention: Duration,
}

/// Connects to the inbox in a database.
///
/// # Errors
/// The location is invalid, or the database is unavailable.
pub async fn open_inbox(location: &Location) -> Result<Box<dyn Inbox>, SourceError> {
    #[cfg(feature = "mongodb")]
    if location.is_mongodb() {
        return Ok(Box::new(crate::mongodb::Mongodb::new(location, &Default::default())?));
    }
    match location.database()? {
        #[cfg(feature = "sqlite")]
        crate::location::Database::Sqlite(path) => {
            Ok(Box::new(crate::sqlite::SqliteInbox { path, schema: location.schema.clone() }))
        }
        #[cfg(feature = "postgres")]
        crate::location::Database::Postgres(_) | crate::location::Database::MySql => {
            Ok(Box::new(Box::pin(crate::table::SqlInbox::open(location)).await?))
        }
        crate::location::Database::Memory { .. } => Err(refused("a memory: URL has no inbox; hint: name a database")),
        #[allow(unreachable_patterns, reason = "a build may lack a database")]
        database => Err(database.not_built_error()),
    }
}
