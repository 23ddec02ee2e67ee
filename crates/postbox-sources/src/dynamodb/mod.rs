//! DynamoDB Streams as a source. The application writes events as items of an outbox table, and the relay reads that
//! table's stream. A second table, the state table, holds each stream's lease, checkpoint and held events.
//!
//! `log`, `group` and `admin` implement the interfaces. Below them, `stream` reads the shards, `state` reads and writes
//! the state table, and `item` turns an item into an event.

mod admin;
mod client;
mod error;
mod group;
mod item;
mod log;
mod options;
mod state;
mod stream;

pub(crate) use admin::DynamodbAdmin;
pub(crate) use group::DynamodbGroup;
pub use options::DynamodbOptions;

/// Microseconds since the Unix epoch. DynamoDB has no clock to query, so due times use this host's. Leases do not.
fn now() -> i64 {
    jiff::Timestamp::now().as_microsecond()
}

fn micros(duration: std::time::Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
