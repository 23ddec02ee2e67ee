//! Admin commands for a PostgreSQL outbox; [`crate::admin`](mod@crate::admin) defines their results.
//!
//! Each public function here opens its own connection. `PostgresAdmin` reuses connections instead.

// `interface` and `standalone` are the two ways in. Both get their connections from `pool`. Commands that select events
// build on `session`, `conditions` and `event_states`, and those that change them also on `batch`.

mod archive_replay;
mod batch;
mod check;
mod commands;
mod conditions;
mod destinations;
mod erase;
mod event_states;
mod events;
mod held_changes;
mod history;
mod indexes;
mod interface;
pub(super) mod operations;
mod pause;
mod pending;
pub(super) mod pool;
pub(super) mod rebase;
mod renumber;
pub(crate) mod repair;
mod replay;
pub(super) mod reshard;
mod scan;
mod search;
mod session;
pub(super) mod standalone;
mod status;

pub use check::check;
pub(crate) use interface::PostgresAdmin;
pub use postbox_db::internal::postgres::install as migrate;
pub use standalone::{publish, status, trace};
