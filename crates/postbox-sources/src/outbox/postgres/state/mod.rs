//! The durable state of a stream: its relays, leases, cursors and held events. Nothing here depends on the log reader.
//!
//! A relay joins a stream (`membership`), verifies that the stored state belongs to this database (`identity`), takes a
//! shard's `lease`, and loads its `cursor` and `held` events. `settle` then writes progress, fenced by the lease's
//! epoch. `id_bounds` detects reused ids, and `orphans` discards held rows whose events were deleted.
//! `connections` has the connections that a process's streams share.

pub(super) mod archiving;
pub(super) mod connections;
pub(super) mod cursor;
pub(super) mod held;
pub(super) mod id_bounds;
pub(crate) mod identity;
pub(super) mod lease;
pub(super) mod membership;
pub(super) mod orphans;
pub(super) mod probe;
pub(super) mod settle;
mod timers;
