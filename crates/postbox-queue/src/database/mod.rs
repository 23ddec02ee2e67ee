//! Reaches the queue's tables.
//!
//! - `queue` knows the tables' SQL dialect, and runs the statements of commands. `version` refuses an older schema.
//! - `events` selects queued events with the states that operators see.
//! - `link` is the connection that stores events, and `cache` is what that connection keeps between batches.
//! - `log` records what operators have done.

pub(crate) mod cache;
pub(crate) mod events;
pub(crate) mod link;
pub(crate) mod log;
pub(crate) mod queue;
pub(crate) mod version;
