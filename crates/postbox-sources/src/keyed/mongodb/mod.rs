//! MongoDB as a source. The application inserts events into a collection, and the relay reads its change stream. A second
//! collection holds each stream's lease, checkpoint and held events.
//!
//! `outbox` and `state` implement the two traits of `keyed`. `feed` reads the `existing` documents and then the `changes`,
//! `position` tells whether a `checkpoint` is still valid, and `document` turns a document into an event.

mod changes;
mod check;
mod checkpoint;
mod client;
mod document;
mod error;
mod existing;
mod feed;
mod fields;
mod ids;
mod inbox;
mod json;
mod outbox;
mod patience;
mod position;
mod published;
mod recovery;
mod start;
mod state;
mod url;

pub(crate) use client::Mongodb;
