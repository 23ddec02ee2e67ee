//! The log source on SQLite, the embedded default.
//!
//! SQLite has one writer at a time, so ids grow in commit order and the cursor is a plain id. [`SqliteLog`] reads the outbox
//! on a thread of its own, which also runs `retention`. Every transaction lasts only a few statements.
//!
//! [`admin`], [`events`] and [`acts`] serve the command line on separate connections.

pub mod acts;
pub mod admin;
mod connection;
pub mod events;
mod group;
mod log;
mod options;
mod retention;
mod schema;
mod selection;
#[cfg(feature = "postgres")]
pub(crate) mod service_tables;
mod state;

pub(crate) use admin::interface::SqliteAdmin;
pub(crate) use admin::scan::SqliteInbox;
pub(crate) use group::SqliteGroup;
pub use log::SqliteLog;
pub use options::Options;
pub use schema::{VERSION, install, install_warning, migrate, script, version};
