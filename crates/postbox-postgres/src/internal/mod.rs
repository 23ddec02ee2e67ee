//! Items for sibling postbox crates only. They query none of postbox's tables.
//!
//! `target` turns a URL into connection settings, with the help of `conninfo`, `foreign`, `defaults`, `passfile` and
//! `tls`. `session` connects and verifies the server, `pooler` handles transaction pooling, and `error` converts
//! failures to the engine's errors. `wire` takes over a session to read rows without allocating, `shared` lets tasks
//! share a session, `listener` receives notifications, and `replication` receives the WAL.

pub mod address;
pub mod clock;
mod conninfo;
mod defaults;
pub mod error;
mod failure;
mod foreign;
pub mod listener;
mod passfile;
pub mod pooler;
pub mod replication;
pub mod session;
pub mod shared;
mod startup;
pub mod target;
mod tls;
mod transport;
pub mod values;
mod verifier;
pub mod wire;
