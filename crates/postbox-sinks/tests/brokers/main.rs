//! The sinks beyond Kafka and webhooks, one module each, against their servers.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod aws;
mod aws_scripted;
mod common;
mod nats;
mod postgres;
mod rabbitmq;
mod redis;
