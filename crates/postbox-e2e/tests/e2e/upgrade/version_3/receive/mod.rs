//! Consumers: their queues on both databases, and receivers that were stopped in the middle of their topics.

mod brokers;
mod queue;

use super::VERSION;
