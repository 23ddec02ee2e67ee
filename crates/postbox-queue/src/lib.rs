//! The consumer side of postbox: the queue in a consumer's database, on PostgreSQL and MySQL. The queue's rules are SQL, in
//! `crates/postbox/schema`, and `database` connects to its tables. The other modules follow an event's path:
//!
//! 1. `receive` takes the event from a broker or from a stream, for the consumers that the `roster` lists.
//! 2. `store` adds it to each consumer's queue. A lane there holds one aggregate's events in order.
//! 3. A worker in the application leases the event and applies it, by calling SQL. `workers` reads what the workers do.
//! 4. `operations` lets an operator inspect, retry, discard and backfill events.
//! 5. `expiry` deletes the records that have outlived their retention.
//!
//! All items are in the hidden module `internal`, which is for sibling crates and is outside the compatibility promise.

#![allow(missing_docs, reason = "only `internal` exports the items")]

mod database;
mod error;
mod expiry;
#[doc(hidden)]
pub mod internal;
mod operations;
mod receive;
mod roster;
mod store;
mod sync;
mod workers;
