//! The databases that the relay reads events from. The scheme of a [`Location`]'s URL selects one.
//!
//! [`Databases::open`] creates the source of a stream. [`open_admin`] creates the [`admin::Admin`] interface, which
//! serves commands and monitoring. `table` describes a table that postbox did not define.
//!
//! The hidden module `internal` is for sibling postbox crates only, and is outside the compatibility promise.

pub mod acts;
pub mod admin;
mod boxed;
mod common;
mod config;
#[cfg(feature = "postgres")]
pub mod debezium;
#[cfg(feature = "dynamodb")]
pub mod dynamodb;
mod error;
#[doc(hidden)]
pub mod internal;
#[cfg(any(feature = "dynamodb", feature = "mongodb"))]
mod keyed;
mod location;
pub mod memory;
#[cfg(feature = "mongodb")]
mod mongodb;
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
mod registry;
mod released;
#[cfg(all(feature = "postgres", feature = "sqlite"))]
pub mod sandbox;
#[cfg(feature = "postgres")]
mod sql;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "postgres")]
pub mod table;

pub use boxed::{BoxGroup, BoxSource};
pub use config::{SourceConfig, Told};
pub use location::{Location, Password};
pub use registry::Databases;
pub use released::admin::{AnyAdmin, Hidden, Watcher, admin};
pub use released::open::open_admin;
#[cfg(feature = "dynamodb")]
pub use released::open::open_dynamodb_admin;
#[cfg(feature = "postgres")]
pub use released::open::open_table_admin;
pub use released::source::{AnyGroup, AnySource, SizeLimited};

/// Settings for property tests, which give the same cases on every run.
#[cfg(all(test, feature = "postgres"))]
fn seeded() -> proptest::test_runner::Config {
    proptest::test_runner::Config {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        cases: 2000,
        ..Default::default()
    }
}
