//! The timer that deletes expired inbox rows, stored responses and queue records. Every relay and receiver runs it for
//! each of its databases, with a connection that lasts only for a round.
//!
//! The inbox has the ids of the events that a consumer has seen. A receiver moves a broker's messages into a consumer's queue.

use crate::config::{Database, Settings};
use crate::failure::with_causes;
use postbox_db::internal::location::Database as Product;
use postbox_engine::SourceError;
use postbox_queue::internal::expiry::{self, GRACE, SLICE, overdue};
use postbox_sources::Location;
use postbox_sources::admin::Finding;
use postbox_sources::internal::service_tables;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time before the first round, in which the streams connect, and between the rounds of a backlog.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);
/// Short enough that a round has little to do, and long enough that its connection costs nothing.
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The database may be restarting, or not migrated yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// A round takes a few seconds at most, unless the database hangs, or a MySQL procedure has a large backlog.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);

/// The expiry of one database.
pub(crate) struct Expiry {
    location: Location,
    interval: Duration,
}

impl Expiry {
    /// One expiry per source. `schemas` lists a source once, even if it has both an outbox and a queue.
    pub(crate) fn all(settings: &Settings) -> Vec<Expiry> {
        settings.schemas().into_iter().filter_map(Expiry::new).collect()
    }

    /// `None` for a database without SQL.
    pub(crate) fn new(database: Database<'_>) -> Option<Expiry> {
        // A short retention means that the records about those events should be deleted soon too.
        let interval = (database.section.retention / 8).clamp(PAUSE, INTERVAL_MAX);

        database.product_without_sql().is_none().then(|| Expiry { location: database.location(), interval })
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let mut pause = PAUSE;
        loop {
            sleep(pause).await;
            pause = self.round().await;
        }
    }

    /// Runs one round, and returns the time until the next one.
    pub(crate) async fn round(&self) -> Duration {
        match self.try_round().await {
            Some(true) => self.interval,
            Some(false) => PAUSE,
            None => RETRY_INTERVAL.min(self.interval),
        }
    }

    /// Runs rounds until nothing is left, or one fails.
    pub(crate) async fn catch_up(&self) {
        while self.try_round().await == Some(false) {
            sleep(PAUSE).await;
        }
    }

    /// Returns whether the round deleted all expired rows, or `None` if it failed or timed out.
    async fn try_round(&self) -> Option<bool> {
        let result = timeout(ROUND_TIMEOUT, Box::pin(expire(&self.location))).await.ok()?;
        match result {
            Ok(is_finished) => Some(is_finished),
            Err(error) => {
                // The stream or the receiver already reports a database that fails.
                tracing::debug!(error = with_causes(&error), "could not delete expired rows");
                None
            }
        }
    }
}

/// Runs one round of expiry, and returns whether it has finished. A store that fails, for example for lack of a
/// privilege, is logged and skipped.
async fn expire(location: &Location) -> Result<bool, SourceError> {
    match location.database()? {
        Product::Postgres(_) | Product::MySql => expiry::expire(location).await,
        Product::Sqlite(path) => service_tables::expire(path, location.schema.clone(), SLICE).await,
        _ => Ok(true),
    }
}

/// A warning for each store that has overdue rows.
pub(crate) async fn check(location: &Location) -> Result<Vec<Finding>, SourceError> {
    match location.database()? {
        Product::Postgres(_) | Product::MySql => expiry::check(location).await,
        Product::Sqlite(path) => {
            let tables = service_tables::overdue(path, location.schema.clone(), GRACE).await?;
            Ok(tables.into_iter().map(overdue).collect())
        }
        _ => Ok(Vec::new()),
    }
}
