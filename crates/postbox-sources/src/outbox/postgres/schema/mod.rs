//! What the relay expects of the outbox table. `layout` detects altered partitions, defaults, columns and sequence
//! settings, and `event_row` maps a row to an event.

pub(super) mod event_row;
pub(super) mod layout;
