//! The databases that the relay reads events from. The scheme of a [`Location`]'s URL selects one.
//!
//! [`Databases::open`] creates the source of a stream. [`open_admin`] creates the [`admin::Admin`] interface, which
//! serves commands and monitoring.

pub mod acts;
pub mod admin;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod archive;
mod boxed;
mod config;
mod crashes;
mod error;
mod ledger;
mod location;
pub mod memory;
#[allow(dead_code, unused_imports)]
pub mod mysql;
mod orphans;
#[cfg(feature = "postgres")]
pub mod postgres;
mod registry;
mod released;
mod size_limit;
#[cfg(feature = "sqlite")]
pub mod sqlite;

pub use boxed::{BoxGroup, BoxSource};
pub use config::{SourceConfig, Told};
pub use location::{Location, Password};
pub use registry::{Databases, open_admin};
pub use released::admin::{AnyAdmin, Hidden, Watcher, admin};
pub use released::source::{AnyGroup, AnySource, SizeLimited};
