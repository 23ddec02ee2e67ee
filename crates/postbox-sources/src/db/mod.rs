//! How to reach a database and install postbox's schema in it. Nothing here reads events.
//!
//! `location` parses a URL. `postgres` and `mysql` migrate the schema, and record each step in the `ledger`. `sql` runs
//! statements on either server, for the table sources and the queue. `definition` and `queue_faults` say what an intact
//! schema has.

#[cfg(feature = "postgres")]
pub(crate) mod connection_limit;
pub(crate) mod definition;
pub(crate) mod ledger;
pub(crate) mod location;
pub mod mysql;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "postgres")]
pub(crate) mod queue_faults;
#[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), allow(dead_code, reason = "no source stores it"))]
pub(crate) mod retention;
#[cfg(feature = "postgres")]
pub(crate) mod sql;
