//! MongoDB as a source. The application inserts events into a collection, and the relay reads its change stream. A second
//! collection holds each stream's lease, checkpoint and held events.
//!
//! `outbox` implements `keyed::Outbox`, and `state` implements `Items`. `feed` reads the `existing` documents and then the
//! `changes`, from the `start` of a stream or its `checkpoint`, which `position` validates. `document` makes an event from
//! the `fields`, with `ids` (which fields may be the event's id) and `json` (the payload's format).
//!
//! `client` connects to the `url`, `patience` limits each request's time, and `error` classifies failures. The commands use
//! `check`, `recovery`, `inbox` and `published`, which lists the events that have been sent.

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
