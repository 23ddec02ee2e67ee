//! A connection to a database that may have a queue. The writers of all its consumers share it.

use super::cache::{PostgresCache, QueuedTopics};
use super::queue::{Queue, with_queue_hint};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Purpose, Row};
use postbox_engine::SourceError;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::{Mutex, OnceCell};

/// A page whose rows are too large together is divided by this, so that few queries find a size that fits.
pub(crate) const PAGE_SHRINK_FACTOR: usize = 8;

/// Make one call at a time. After an error or a cancelled call, open a new link: a transaction may be open, or the
/// database may have moved.
pub struct Link {
    pub(crate) queue: Arc<Queue>,
    pub(crate) connection: Connection,
    /// On PostgreSQL, what is kept from one batch to the next.
    pub(crate) postgres_cache: OnceCell<PostgresCache>,
    /// By consumer.
    pub(crate) queued_topics: Mutex<HashMap<String, QueuedTopics>>,
    /// Until when each event type is new.
    pub(crate) new_until: std::sync::Mutex<HashMap<String, tokio::time::Instant>>,
    /// By consumer, the types of which the database knows that they have arrived.
    pub(crate) arrived: std::sync::Mutex<HashMap<String, HashSet<String>>>,
    has_ledger: AtomicBool,
    is_verified: AtomicBool,
}

impl Link {
    pub async fn open(queue: &Arc<Queue>) -> Result<Arc<Link>, SourceError> {
        let connection = Box::pin(Connection::open_as(&queue.server, Purpose::Admin, Some("UTC"), true)).await?;
        Ok(Link::new(queue, connection))
    }

    /// A link on the state connection of a relay in this process. It can read the roster and renew declarations. It fails
    /// to store events, a new declaration or a review, and at any statement that takes long.
    pub(crate) fn borrow_from_relay(queue: &Arc<Queue>) -> Option<Arc<Link>> {
        Some(Link::new(queue, Connection::borrow_from_relay(&queue.server)?))
    }

    fn new(queue: &Arc<Queue>, connection: Connection) -> Arc<Link> {
        Arc::new(Link {
            queue: queue.clone(),
            connection,
            postgres_cache: OnceCell::new(),
            queued_topics: Mutex::default(),
            new_until: std::sync::Mutex::default(),
            arrived: std::sync::Mutex::default(),
            has_ledger: false.into(),
            is_verified: false.into(),
        })
    }

    /// Unlike dropping the link, this leaves no complaint in the server's log.
    pub(crate) async fn close(self) {
        self.connection.close().await;
    }

    pub(crate) fn is_borrowed(&self) -> bool {
        self.connection.is_borrowed
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    /// Runs a query with a `LIMIT`, and also returns whether no further rows follow. `limit` is kept from one page to the
    /// next. It shrinks until the rows fit into `bytes_max`, and grows again up to `rows_max`.
    pub(crate) async fn page(
        &self,
        action: &'static str,
        query: &str,
        limit: &mut usize,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Row>, bool), SourceError> {
        loop {
            let asked = *limit;
            let (rows, bytes) =
                self.connection.query_within(action, format!("{query} LIMIT {asked}"), bytes_max, true).await?;

            let Some(rows) = rows else {
                *limit = asked.div_ceil(PAGE_SHRINK_FACTOR);
                continue;
            };
            if bytes < bytes_max / 2 {
                *limit = rows_max.min(asked * 2);
            }

            let is_last = rows.len() < asked;
            return Ok((rows, is_last));
        }
    }

    /// The queue's version, or 0 without a queue.
    pub async fn version(&self) -> Result<i32, SourceError> {
        if !self.has_ledger.load(Relaxed) {
            if !self.queue.has_ledger(&self.connection).await? {
                return Ok(0);
            }
            self.has_ledger.store(true, Relaxed);
        }

        Ok(self.query("read the queue's version", self.queue.version_sql("queue")).await?[0].int(0)? as i32)
    }

    /// Fails unless the database has a queue in which this build can store events safely.
    pub(crate) async fn require_queue(&self) -> Result<(), SourceError> {
        if self.is_verified.load(Relaxed) {
            return Ok(());
        }

        self.queue.verify(&self.connection).await?;
        if let Some(problem) = self.queue.unsuitable(&self.connection).await? {
            return Err(refused(problem));
        }

        self.is_verified.store(true, Relaxed);
        Ok(())
    }

    pub(crate) async fn query(&self, action: &'static str, sql: String) -> Result<Vec<Row>, SourceError> {
        self.connection.query(action, sql).await.map_err(with_queue_hint)
    }

    pub(crate) async fn transaction(
        &self,
        action: &'static str,
        statements: Vec<String>,
    ) -> Result<Vec<Row>, SourceError> {
        self.connection.transaction(action, statements).await.map_err(with_queue_hint)
    }
}
