//! The sinks beyond Kafka and webhooks, one module each, against their servers.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod rabbitmq;
