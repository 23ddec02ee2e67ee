//! The relay's state in its side tables: the lease, held events and the log of admin operations.
//!
//! The side tables are in the same database as the source table, so one transaction changes both. Each such transaction
//! first locks the stream's lease row.
//!
//! The side tables are postbox's `table_*` tables. An event is held while a row of `table_held` tracks its delivery,
//! for example because it failed or is delayed. Its payload stays in the source table.

pub(super) mod grants;
pub(super) mod held;
pub(super) mod id_history;
pub(super) mod lease;
pub(super) mod operation;
pub(super) mod record;
pub(super) mod rehearsal;
pub(super) mod restore;
pub(super) mod retention;
pub(super) mod schema;
pub(super) mod start;
pub(super) mod timers;

/// The SQL list of the states in which a held event is finished. Its row is then no longer hidden from the reader.
pub(super) const FINISHED: &str = "('done', 'discarded')";
