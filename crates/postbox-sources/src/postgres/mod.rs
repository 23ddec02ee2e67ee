//! The outbox source for PostgreSQL 14 and later: a snapshot cursor over an insert-only table. Each poll reads exactly
//! the events that became visible since the previous poll. It updates no row and waits for no transaction.
//!
//! The layers, lowest first: `connection`, `schema`, `options`, `state`, `admin`, `retention`, `log`. Each imports only
//! from the layers before it, so another source can use `connection` and `state` without the log reader.
//!
//! `log::reader` queries an event, `connection::wire` receives it, `schema::event_row` copies it into a page, the
//! engine publishes it, and `state::settle` records the outcome. A relay of one stream holds five connections (see
//! `state::connections`), and a sixth while it probes a pooler (see `connection::pooler`).

pub mod admin;
mod connection;
mod log;
mod options;
mod retention;
mod schema;
mod state;

pub(crate) use admin::PostgresAdmin;
pub use connection::address::{Address, Connection};
pub(crate) use connection::error::{failed, sqlstate, with_timeout};
pub(crate) use connection::pooler::pooler_error;
pub(crate) use connection::presence;
pub(crate) use connection::replication::{Received, Replication};
pub(crate) use connection::session::{Role, Session, connect, connect_admin};
pub(crate) use connection::target::database_address;
pub(crate) use log::SharedResources;
pub use log::{PostgresGroup, PostgresLog};
pub use options::PostgresOptions;
pub(crate) use options::check_options;
pub use schema::{migrate, roles};
pub use state::cursor::Mark;

/// Admin operations on events: retry, discard and replay.
pub mod acts {
    pub use super::admin::standalone::{act, count};
}

/// Lists events and past admin operations, and shows a single event.
pub mod events {
    pub use super::admin::standalone::{list, records, show};
}

/// Resumes an outbox after a restore, copy or cluster upgrade.
pub mod rebase {
    pub use super::admin::rebase::rebase;
}

/// Changes the number of shards of a stream.
pub mod reshard {
    pub use super::admin::reshard::reshard;
}
