//! Receives events, and hands them to the crate's module `store`.
//!
//! - `broker` reads a broker's topics, and `direct` takes events straight from a stream.
//! - `options` and `stream` are the settings that the relay passes in.
//! - `queues` declares the consumers and reads their stored list. `targets` finds the consumers that an event is for.
//! - `decode` turns each message into an event.
//! - `capacity` enforces the limit on a queue's size.
//! - `advice` has the hints that errors and warnings print.

pub(crate) mod advice;
pub(crate) mod broker;
pub(crate) mod capacity;
pub(crate) mod decode;
pub(crate) mod direct;
mod ignoring;
pub(crate) mod options;
pub(crate) mod queues;
pub(crate) mod stream;
pub(crate) mod targets;
