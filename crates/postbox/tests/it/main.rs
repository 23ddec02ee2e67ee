//! Integration tests of the application library and the SQL schema. They run against real servers: the oldest and
//! newest supported PostgreSQL versions, and one in between.

#![allow(clippy::unwrap_used)] // in a test it is the report

mod arguments;
mod audit;
mod db;
mod drivers;
mod event_ids;
mod http;
mod inbox;
mod mysql;
mod mysql_outbox;
mod payload;
mod receipts;
mod reference;
mod refusals;
mod sequence;
mod sqlite;
mod trace_and_lag;
mod transactions;
mod waking;
