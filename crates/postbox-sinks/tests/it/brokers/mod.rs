//! The sinks beyond Kafka and webhooks, one module each, against their servers.

mod aws;
mod aws_scripted;
mod clusters;
mod common;
mod nats;
mod postgres;
mod rabbitmq;
mod redis;
