//! Stores a batch of received events in a consumer's queue, together with their ids and the receiver's position.
//!
//! - A `writer` stores the events of one consumer under its `policy`. `recognition` records how it reads messages.
//! - `batch` splits a batch into transactions. `postgres` or `mysql` then writes each `part`, and `pieces` splits large events.
//! - `together` stores the small batches of several consumers in one transaction, and `ignored` records what they pass over.
//! - `event` is what is stored. `unlisted` decides whether an event of an unlisted type is queued, and `lanes` picks its lane.
//! - `new_types` records each type's first event, and keeps its events for future consumers. `arrivals` records who has got it.
//! - `screening` tells a duplicate from a reused id, by the event's `digest`.
//! - `lease` and `topics` fence the write: it fails if the receiver has lost its lease, or if the topic's revision has changed.
//! - `receipts` reads what has arrived, and `reread` returns retried messages to the receiver.

mod arrivals;
mod batch;
pub(crate) mod digest;
pub(crate) mod event;
pub(crate) mod ignored;
pub(crate) mod lanes;
pub(crate) mod lease;
#[cfg(feature = "mysql")]
pub(crate) mod mysql;
pub(crate) mod new_types;
mod part;
pub(crate) mod pieces;
pub(crate) mod policy;
pub(crate) mod postgres;
pub(crate) mod receipts;
pub(crate) mod recognition;
pub(crate) mod reread;
pub(crate) mod screening;
pub(crate) mod together;
pub(crate) mod topics;
pub(crate) mod unlisted;
pub(crate) mod writer;
