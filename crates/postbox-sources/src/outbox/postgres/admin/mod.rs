//! Admin commands for a PostgreSQL outbox; [`crate::admin`](mod@crate::admin) defines their results.
//!
//! Each public function here opens its own connection. [`open_admin`](crate::open_admin) reuses connections instead.

mod archive_replay;
mod batch;
mod check;
mod commands;
mod erase;
mod events;
mod indexes;
mod interface;
pub(super) mod operations;
mod pause;
pub(super) mod pool;
pub(super) mod rebase;
mod renumber;
pub(crate) mod repair;
pub(super) mod reshard;
mod scan;
mod search;
mod session;
pub(super) mod standalone;
mod status;

pub use crate::db::postgres::install as migrate;
pub use check::check;
pub(crate) use interface::PostgresAdmin;
pub use standalone::{publish, status, trace};
