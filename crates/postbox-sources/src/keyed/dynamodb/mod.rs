//! DynamoDB Streams as a source. The application writes events as items of an outbox table, and the relay reads that
//! table's stream. A second table, the state table, holds each stream's lease, checkpoint and held events.
//!
//! `outbox` and `state` implement the two traits of `keyed`. `stream` reads the shards, and `item` turns an item into an
//! event.

mod check;
mod client;
mod error;
mod item;
mod options;
mod outbox;
mod state;
mod stream;
mod tables;
mod write;

pub use options::DynamodbOptions;

pub(crate) fn outbox(options: &DynamodbOptions) -> std::sync::Arc<dyn crate::keyed::Outbox> {
    std::sync::Arc::new(client::Connector::new(options))
}
