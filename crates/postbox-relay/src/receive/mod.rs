//! Moves messages from a broker into a consumer's queue.
//!
//! One receiver per consumer is active, under a lease in the consumer's database (`receiver`). For each topic, its `pump`
//! fetches a batch, `decode`s it, commits it to the `store` with its position, and only then acknowledges it. `sink` fills
//! the same queue straight from a stream. Both declare their consumers, and read the stored list, through `queues`.

pub(crate) mod advice;
mod check;
mod decode;
mod handover;
mod health;
mod history;
mod pump;
mod queues;
mod receiver;
mod reread;
mod room;
mod seek;
mod sink;
mod store;
mod targets;

pub(crate) use handover::take_back;
pub(crate) use health::ReceiverProblem;
pub(crate) use history::{Entry, History, count_late, keeps_ids, store as store_history};
pub(crate) use queues::{LIFETIME, Queues, TENANT_LIFETIME};
pub(crate) use receiver::Receiver;
pub(crate) use sink::QueueSink;
pub(crate) use targets::{Target, targets};
