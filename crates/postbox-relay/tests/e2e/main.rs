//! End-to-end tests. They run the binary against real servers, and check its output, exit codes and deliveries.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod adversarial;
mod alerts;
mod altered;
mod bad_input;
#[cfg(feature = "full")]
mod brokers;
mod command_line;
mod costs;
#[cfg(feature = "webhook")]
mod dashboard;
mod dba;
#[cfg(feature = "webhook")]
mod dead_letters;
#[cfg(feature = "kafka")]
mod debezium;
mod dropped;
#[cfg(feature = "dynamodb")]
mod dynamodb;
mod embedded_default;
mod erase;
mod events;
#[cfg(feature = "full")]
mod examples;
mod failover;
mod fairness;
#[cfg(feature = "kafka")]
mod faults;
#[cfg(feature = "full")]
mod frameworks;
#[cfg(feature = "kafka")]
mod grafana;
mod guide;
mod halting;
mod harness;
mod incidents;
#[cfg(feature = "full")]
mod init;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "kafka")]
mod kafka_failures;
mod lease;
#[cfg(feature = "full")]
mod libraries;
mod like_psql;
mod migrate_script;
#[cfg(feature = "mongodb")]
mod mongodb;
mod monitoring;
mod moves;
#[cfg(feature = "webhook")]
mod observability;
#[cfg(feature = "webhook")]
mod on_call;
mod once;
mod ordinary_input;
mod outages;
mod outbox;
mod oversized;
#[cfg(feature = "webhook")]
mod poison;
mod pooler;
mod postgres;
#[cfg(feature = "full")]
mod real_libraries;
#[cfg(feature = "full")]
mod receive;
#[cfg(feature = "full")]
mod reconcile;
#[cfg(feature = "webhook")]
mod recovery;
#[cfg(feature = "full")]
mod registry;
#[cfg(feature = "webhook")]
mod relay_failures;
#[cfg(feature = "kafka")]
mod replace_guide;
#[cfg(feature = "schemas")]
mod schemas;
mod search;
#[cfg(feature = "kafka")]
mod shards;
mod stalls;
mod streams;
mod tables;
mod takeover;
#[cfg(feature = "full")]
mod toolchains;
mod upgrade;
mod verify;
mod version;
mod wal;
#[cfg(feature = "webhook")]
mod webhook;
mod writer;
