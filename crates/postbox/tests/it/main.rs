//! Integration tests of the application library and the SQL schema. They run against real servers: the oldest and
//! newest supported PostgreSQL versions, and one in between.
//!
//! The feature `postgres-tests` enables the modules that need only the installed PostgreSQL. `server-tests` enables
//! the rest.

#![allow(clippy::unwrap_used)] // a panic is how a test reports a failure
#![cfg_attr(
    not(feature = "server-tests"),
    allow(dead_code, unused_imports, unused_macros, reason = "the server tests use them")
)]

mod sqlite;

#[cfg(feature = "postgres-tests")]
mod arguments;
#[cfg(feature = "postgres-tests")]
mod db;
#[cfg(feature = "postgres-tests")]
mod payload;

#[cfg(feature = "server-tests")]
mod audit;
#[cfg(feature = "server-tests")]
mod batches;
#[cfg(feature = "server-tests")]
mod consumer;
#[cfg(feature = "server-tests")]
mod declare;
#[cfg(feature = "server-tests")]
mod drivers;
#[cfg(feature = "server-tests")]
mod event_ids;
#[cfg(feature = "server-tests")]
mod http;
#[cfg(feature = "server-tests")]
mod inbox;
#[cfg(feature = "server-tests")]
mod mysql;
#[cfg(feature = "server-tests")]
mod mysql_outbox;
#[cfg(feature = "server-tests")]
mod receipts;
#[cfg(feature = "server-tests")]
mod reference;
#[cfg(feature = "server-tests")]
mod refusals;
#[cfg(feature = "server-tests")]
mod repeats;
#[cfg(feature = "server-tests")]
mod schedules;
#[cfg(feature = "server-tests")]
mod sequence;
#[cfg(feature = "server-tests")]
mod test_relay;
#[cfg(feature = "server-tests")]
mod trace_and_lag;
#[cfg(feature = "server-tests")]
mod transactions;
#[cfg(feature = "server-tests")]
mod waking;
#[cfg(feature = "server-tests")]
mod worker;
#[cfg(feature = "server-tests")]
mod worker_rollbacks;
