//! Removes expired events and state. One background task runs for each lease term.
//!
//! `rounds` is the task's loop and truncates expired partitions. Before that, `held_events` moves out the events that
//! are still held, and `archive` copies the rest to files. `prune` deletes old state rows. It discards expired dead
//! events through an admin operation, so this layer is above `admin`. `task` has the state and helpers of all steps.
//! `removals` records what is gone, so that a backfill knows whether its history is complete.
//!
//! SQL that ends up in the quoted body of a `DO` block is written with `\` continuations, and is sent as one line.

mod archive;
mod held_events;
mod prune;
mod removals;
mod rounds;
mod task;

pub(super) use rounds::run;
