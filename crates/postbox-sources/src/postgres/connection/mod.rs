//! Connections to PostgreSQL. This is the lowest layer, and it queries none of postbox's tables.
//!
//! `target` turns a URL into connection settings, with the help of `conninfo`, `foreign`, `defaults`, `passfile` and
//! `tls`. `session` connects and verifies the server, `pooler` handles transaction pooling, and `error` converts
//! failures to the engine's errors. `wire` takes over a session to read rows without allocating, `shared` lets tasks
//! share a session, `listener` receives notifications, and `replication` receives the WAL.

pub(super) mod address;
pub(super) mod clock;
mod conninfo;
mod defaults;
pub(super) mod error;
mod failure;
mod foreign;
pub(super) mod listener;
mod passfile;
pub(super) mod pooler;
pub(crate) mod presence;
pub(super) mod replication;
pub(super) mod session;
pub(super) mod shared;
mod startup;
pub(super) mod target;
mod tls;
mod transport;
pub(super) mod values;
mod verifier;
pub(super) mod wire;
