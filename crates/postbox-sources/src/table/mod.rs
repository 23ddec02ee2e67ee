//! Sources that poll a table: an existing outbox on PostgreSQL or MySQL, postbox's own outbox on MySQL, and an event
//! store on PostgreSQL. They share everything except the way in which they find new rows. The WAL source builds on them:
//! it maps columns in the same way, and keeps the events that it cannot send at once in a table.
//!
//! The layers, lowest first: `catalog` (describes the table), `presets` (libraries' tables),
//! `definition` (the settings), `mapping` (which column holds which field), `rows` (fetches events by key), `state` (lease and held rows,
//! in side tables), `read` (finds new rows, and guards against changes), `maintenance`, `leases`, `held_events`,
//! `polled` and `wal` (the two kinds of lease term), `group` and `admin`.

mod admin;
mod catalog;
mod definition;
mod group;
mod held_events;
mod ids;
mod inbox;
mod leases;
mod maintenance;
mod mapping;
mod options;
mod polled;
mod presets;
mod rows;
mod state;
pub(crate) mod wal;

pub use definition::{Table, TableKind};
pub use options::{TableOptions, WalOptions};

pub(crate) use group::{open_admin, open_group};
pub(crate) use inbox::SqlInbox;
