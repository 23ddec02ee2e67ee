//! The definition of postbox's tables: installs it, verifies it and maps outbox rows to events.
//!
//! `migrate` and `roles` create objects and grants. `objects` and `layout` detect what was dropped or altered.
//! `partitions` describes the ring of partitions, and `event_row` the columns of an event.

pub(super) mod event_row;
pub(super) mod layout;
pub mod migrate;
pub(super) mod objects;
pub(super) mod partitions;
pub mod roles;
