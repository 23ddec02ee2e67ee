//! The sinks beyond Kafka and webhooks, one module each, against their servers.

mod amqp_full_tier;
mod amqp_service_bus;
mod aws;
mod aws_scripted;
mod clusters;
mod common;
mod nats;
mod postgres;
mod pubsub_full_tier;
mod rabbitmq;
mod redis;
