//! The outbox source for PostgreSQL 14 and later: a snapshot cursor over an insert-only table. Each poll reads exactly
//! the events that became visible since the previous poll. It updates no row and waits for no transaction.
//!
//! `log::reader` queries an event, `schema::event_row` copies it into a page, the engine publishes it, and
//! `state::settle` records the outcome.
//!
//! The layers, lowest first: `schema`, `options`, `state`, `admin`, `retention`, `log`.

pub mod admin;
mod log;
mod options;
mod retention;
mod schema;
mod state;

pub use crate::db::postgres::address::{Address, Connection};
pub use crate::db::postgres::{migrate, roles};
pub(crate) use admin::PostgresAdmin;
pub use log::{PostgresGroup, PostgresLog};
pub(crate) use log::{ShardedGroup, SharedResources};
pub use options::PostgresOptions;
pub use state::cursor::Mark;
pub(crate) use state::identity::is_copy;
pub(crate) use state::probe::OutboxProbe;

/// Admin operations on events: retry, discard and replay.
pub mod acts {
    pub use super::admin::standalone::{act, count};
}

/// Lists events and past admin operations, and shows a single event.
pub mod events {
    pub use super::admin::standalone::{list, records, show};
}

/// Resumes an outbox after a restore, copy or blue/green switch.
pub mod rebase {
    pub use super::admin::rebase::rebase;
}

/// Changes the number of shards of a stream.
pub mod reshard {
    pub use super::admin::reshard::reshard;
}
