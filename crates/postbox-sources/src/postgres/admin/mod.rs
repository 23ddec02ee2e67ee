//! Admin commands for a PostgreSQL outbox; [`crate::admin`](mod@crate::admin) defines their results.
//!
//! Each command opens its own connection, and works whether or not a relay is running. [`status()`], [`trace`] and
//! [`check()`] only read.

mod archive_replay;
mod batch;
mod check;
mod commands;
pub(super) mod events;
pub(super) mod operations;
pub(super) mod rebase;
mod renumber;
pub(crate) mod repair;
pub(super) mod reshard;
mod session;
mod status;

pub(crate) use super::connection::session::Session;
pub use check::check;
pub(crate) use check::obstacle;
pub(crate) use commands::retire;
pub use commands::{migrate, publish};
pub(crate) use session::open;
pub(crate) use status::{round_trips, streams};
pub use status::{status, trace};
