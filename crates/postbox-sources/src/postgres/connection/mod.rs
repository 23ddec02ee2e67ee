//! Connections to PostgreSQL. This is the lowest layer, and it queries none of postbox's tables.
//!
//! `target` parses the URL and its TLS settings, `session` connects and verifies the server, and `error` converts
//! failures to the engine's errors. `wire` takes over a session to read rows without allocating, `shared` lets tasks
//! share a session, `listener` receives notifications, and `replication` receives the WAL.

pub(super) mod address;
pub(super) mod clock;
mod conninfo;
pub(super) mod error;
mod failure;
pub(super) mod listener;
pub(super) mod replication;
pub(super) mod session;
pub(super) mod shared;
mod startup;
pub(super) mod target;
mod transport;
pub(super) mod values;
pub(super) mod wire;
