//! The queue's SQL functions, as each database's module calls them.

use super::QueuedEvent;
use ::sqlx::Database;
use std::time::Duration;

/// A database that can have a receive queue: `sqlx::Postgres`, or `sqlx::MySql` with the Cargo feature `sqlx-mysql`. The
/// trait is sealed.
pub trait QueueDatabase: Database + sealed::Protocol {}

/// The events of one `take`, of which there is at least one.
pub struct Lease {
    pub(super) id: String,
    pub(super) events: Vec<QueuedEvent>,
}

/// How a lease ends after a rollback.
#[derive(Clone, Copy)]
pub enum Outcome {
    Fail,
    Defer(Duration),
}

pub(super) mod sealed {
    use super::{Lease, Outcome};
    use ::sqlx::{Database, Error, Pool, Transaction};
    use tokio::sync::Notify;

    /// Each `schema` is quoted.
    pub trait Protocol: Database {
        fn quote(name: &str) -> String;

        fn take(
            pool: &Pool<Self>,
            schema: &str,
            consumer: &str,
            max: i32,
        ) -> impl Future<Output = Result<Option<Lease>, Error>> + Send;

        /// Begins the handler's transaction, and completes the lease in it.
        fn complete(
            pool: &Pool<Self>,
            schema: &str,
            lease: &str,
        ) -> impl Future<Output = Result<Transaction<'static, Self>, Error>> + Send;

        fn end(
            pool: &Pool<Self>,
            schema: &str,
            lease: &str,
            outcome: Outcome,
            error: &str,
        ) -> impl Future<Output = Result<(), Error>> + Send;

        /// Wakes the waiters whenever the consumer has new events. Never returns.
        fn listen(pool: &Pool<Self>, consumer: &str, wake: &Notify) -> impl Future<Output = ()> + Send;
    }
}

/// Reads the rows of `take`, whose UUIDs and headers are text.
macro_rules! lease_of {
    ($rows:expr) => {{
        let (mut id, mut events) = (None, Vec::new());
        for row in $rows {
            id = Some(row.try_get::<String, _>("lease")?);
            events.push($crate::worker::QueuedEvent {
                event_id: row.try_get::<&str, _>("event_id")?.parse().map_err(|e| Error::Decode(Box::new(e)))?,
                event_type: row.try_get("event_type")?,
                aggregate_type: row.try_get("aggregate_type")?,
                aggregate_id: row.try_get("aggregate_id")?,
                aggregate_seq: row.try_get("aggregate_seq")?,
                schema_version: row.try_get("schema_version")?,
                content_type: row.try_get("content_type")?,
                headers: serde_json::from_str(row.try_get("headers")?).map_err(|e| Error::Decode(Box::new(e)))?,
                payload: row.try_get("payload")?,
                topic: row.try_get("topic")?,
                attempts: row.try_get::<i32, _>("attempts")?.unsigned_abs(),
            });
        }
        Ok(id.map(|id| Lease { id, events }))
    }};
}

pub(super) use lease_of;
