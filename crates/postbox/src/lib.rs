//! The application side of the transactional outbox: publish an event in the transaction that saves your data. The
//! event exists if and only if that transaction commits. The `postbox` relay then delivers it at least once.
//!
//! - [`publish`] writes an [`Event`] to the outbox. See [`Outbox::publish`] for an example.
//! - Consumers apply each event once, with the module `worker` (Cargo feature `worker`) or with an [`Inbox`].
//! - [`Receipt`] makes a request idempotent: a retry gets the stored response.
//!
//! Create the tables with `postbox setup` and enable the Cargo feature of your driver (see [`Transaction`]). The
//! types above work on PostgreSQL. For SQLite, use the `rusqlite` feature and module. For MySQL and MariaDB, use
//! the `sqlx-mysql` feature and the `mysql` module. For DynamoDB, use the `dynamodb` feature and module.

// Without a PostgreSQL driver, the helpers that those drivers share are unused.
#![cfg_attr(
    not(any(
        feature = "sqlx",
        feature = "sqlx-08",
        feature = "tokio-postgres",
        feature = "diesel",
        feature = "sea-orm"
    )),
    allow(dead_code)
)]

#[cfg(feature = "axum")]
pub mod axum;
#[cfg(feature = "diesel")]
pub mod diesel;
#[cfg(feature = "dynamodb")]
pub mod dynamodb;
mod event;
mod event_id;
mod finite;
mod inbox;
#[cfg(feature = "mongodb")]
pub mod mongodb;
// The relay uses this module with its own driver, so it is compiled without the feature too.
#[cfg_attr(not(feature = "sqlx-mysql"), doc(hidden))]
pub mod mysql;
mod outbox;
mod receipt;
#[cfg(any(feature = "sqlx-mysql", feature = "worker"))]
mod repeat;
#[cfg(feature = "rusqlite")]
pub mod rusqlite;
mod schedule;
pub mod schema;
#[cfg(feature = "schemas")]
mod schemas;
#[cfg(feature = "sea-orm")]
mod sea_orm;
#[cfg(any(feature = "sqlx", feature = "sqlx-08"))]
mod sqlx;
#[cfg(feature = "tokio-postgres")]
mod tokio_postgres;
#[cfg(feature = "opentelemetry")]
mod trace;
mod transaction;
#[cfg(feature = "worker")]
pub mod worker;

pub use event::{Event, EventError, EventId, HEADERS_RESERVED, PAYLOAD_BYTES_MAX, TypedEvent};
pub use event_id::to_event_id;
pub use inbox::{InOrder, Inbox};
pub use outbox::{Outbox, PublishError, Published, audit, next_seq, publish};
pub use receipt::{Receipt, ReceiptError};
pub use schedule::Schedule;
#[cfg(feature = "schemas")]
pub use schemas::{Schemas, SchemasError};
use transaction::Value;
pub use transaction::{DatabaseError, Transaction};
