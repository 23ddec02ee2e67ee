//! Reads an outbox or an event store by polling its table. An event takes this path:
//!
//! 1. `term` starts a lease term, after `baseline` has ruled out a change of the table that could lose events.
//! 2. `reader` lists the keys of new rows as often as `pacing` says, and fetches the rows in pages. `pending` lists those
//!    of an outbox. `positions` lists those of an event store, from its `checkpoint` and its recently `closed` gaps,
//!    which are ranges of positions that have no visible row yet. `key_ranges` lets a list skip delayed rows.
//! 3. `marking` holds back the events whose rows cannot be marked as published.
//! 4. `unrecorded` remembers each page while the engine sends it.
//! 5. `settle` marks the rows or stores the checkpoint, and writes the held rows, in one transaction.

pub(super) mod baseline;
pub(super) mod checkpoint;
mod closed;
mod key_ranges;
pub(super) mod marking;
mod pacing;
pub(super) mod pending;
pub(super) mod positions;
mod reader;
mod settle;
mod term;
mod unrecorded;

pub(super) use reader::PAGE_BYTES_MAX;
pub(super) use term::PolledTerm;
