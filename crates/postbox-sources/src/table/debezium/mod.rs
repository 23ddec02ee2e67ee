//! Reproduces the Kafka records of Debezium's outbox event router, so that consumers need no change.
//!
//! The WAL source passes each row to a `Router`. `column` turns the row into Kafka Connect's typed values (`data`),
//! `expand` parses JSON payloads, `topic` names the topic, and `converter` serializes keys, values and headers. Nothing
//! here does I/O. Where Debezium would stop at a row, the router returns an error and the event becomes dead.

mod column;
mod converter;
mod data;
mod expand;
mod options;
mod router;
mod row;
#[cfg(test)]
mod tests;
mod topic;
mod value;

pub use converter::Converter;
pub use options::DebeziumOptions;
pub(crate) use {
    column::Column,
    router::{Routed, Router},
};
