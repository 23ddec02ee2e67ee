//! Recommends a source from the user's database and from how the application writes events today.
//!
//! A source is where the relay reads events. A done marker is the column that marks a row of an existing table as published.

use super::choices::{Database, Existing};
use crate::config::SourceType;

/// Completes "The relay reads".
pub(super) fn describe(source: SourceType) -> &'static str {
    match source {
        SourceType::Log => "postbox's own outbox",
        SourceType::Table => "your existing table",
        SourceType::EventStore => "your event store",
        SourceType::Wal => "PostgreSQL's write-ahead log (WAL)",
        SourceType::Dynamodb => "the stream of a DynamoDB outbox table",
        SourceType::Mongodb => "the change stream of a MongoDB collection",
    }
}

/// Returns the source, and a reason that follows "because".
pub(super) fn recommend(database: Database, existing: Existing) -> (SourceType, &'static str) {
    use Database::{Dynamodb, Mysql, Postgres, Sqlite};
    match (database, existing) {
        (Dynamodb, _) => (SourceType::Dynamodb, "an event can then be written in the same transaction as your items"),
        (Postgres, Existing::None) => {
            (SourceType::Log, "it needs no replication slot, survives a failover, and can replay every retained event")
        }
        (Mysql | Sqlite, Existing::None) => {
            (SourceType::Log, "you have no table of events yet, and it needs only an INSERT")
        }
        (Sqlite, _) => {
            (SourceType::Log, "postbox cannot read an existing table on SQLite, so your writers must switch")
        }
        (Postgres | Mysql, Existing::OutboxTable) => {
            (SourceType::Table, "your writers stay unchanged, and polling needs no replication")
        }
        (Postgres, Existing::Debezium) => {
            (SourceType::Wal, "it captures inserts as Debezium does, even if writers delete their rows immediately")
        }
        (Mysql, Existing::Debezium) => (
            SourceType::Table,
            "postbox does not read MySQL's binary log, so your writers must keep their rows for the relay to poll",
        ),
        (Postgres, Existing::EventStore) => {
            (SourceType::EventStore, "it already has every event in order, and the relay never has to write to it")
        }
        (Mysql, Existing::EventStore) => (
            SourceType::Table,
            "MySQL cannot show whether a missing position may still commit, so your store needs a done marker",
        ),
    }
}
