//! The sources under test: their table definitions and their `[source]` configuration.
//!
//! The tables follow outbox designs from published articles. The configuration names no columns, so the runs also
//! cover the relay's recognition of usual column names.

use super::Database::{self, Mysql, Postgres};

/// The design of the table that the application writes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Shape {
    /// A serial id and a `published_at` marker.
    Serial,
    /// A serial id and no marker. The relay deletes published rows.
    SerialDeleted,
    /// A random UUID and a sequence number per aggregate.
    Sequence,
    /// A random UUID and only `created_at` for ordering.
    Timestamp,
    /// An append-only table with a global position.
    EventStore,
    /// The table that `postbox migrate` creates.
    Outbox,
    /// Debezium's default table, read from the WAL. Writers delete their rows before they commit.
    Wal,
    /// The same fields in logical messages.
    WalMessages,
    /// A serial id, read from the WAL. The rows stay, and the first of them are older than the slot.
    WalRetained,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Source {
    pub(crate) name: &'static str,
    pub(crate) database: Database,
    pub(crate) shape: Shape,
}

pub(crate) const SOURCES: [Source; 11] = [
    Source::TABLE,
    Source { name: "table-sequence", database: Postgres, shape: Shape::Sequence },
    Source { name: "table-timestamp", database: Postgres, shape: Shape::Timestamp },
    Source { name: "table-delete", database: Postgres, shape: Shape::SerialDeleted },
    Source { name: "event-store", database: Postgres, shape: Shape::EventStore },
    Source { name: "mysql-table", database: Mysql, shape: Shape::Serial },
    Source { name: "mysql-table-delete", database: Mysql, shape: Shape::SerialDeleted },
    Source { name: "mysql", database: Mysql, shape: Shape::Outbox },
    Source::WAL,
    Source::WAL_MESSAGES,
    Source { name: "wal-retained", database: Postgres, shape: Shape::WalRetained },
];

impl Source {
    pub(crate) const TABLE: Source = Source { name: "table", database: Postgres, shape: Shape::Serial };
    pub(crate) const WAL_MESSAGES: Source =
        Source { name: "wal-messages", database: Postgres, shape: Shape::WalMessages };
    /// postbox's own outbox on PostgreSQL.
    pub(crate) const LOG: Source = Source { name: "log", database: Postgres, shape: Shape::Outbox };
    pub(crate) const WAL: Source = Source { name: "wal", database: Postgres, shape: Shape::Wal };

    pub(crate) fn table(self) -> &'static str {
        match self.shape {
            Shape::EventStore => "app.events",
            Shape::Outbox => "postbox.outbox",
            _ => "app.outbox_events",
        }
    }

    /// Whether postbox guarantees per-aggregate order. A timestamp does not follow commit order.
    pub(crate) fn keeps_order(self) -> bool {
        self.shape != Shape::Timestamp
    }

    /// The predicate for rows that the relay has yet to mark or delete.
    pub(super) fn pending(self) -> Option<&'static str> {
        match self.shape {
            Shape::Serial | Shape::Sequence | Shape::Timestamp => Some("published_at IS NULL"),
            Shape::SerialDeleted => Some("true"),
            Shape::EventStore | Shape::Outbox | Shape::Wal | Shape::WalMessages | Shape::WalRetained => None,
        }
    }

    /// The lines of `postbox.toml` that follow the source's URL.
    pub(super) fn config(self) -> String {
        let section = |kind: &str| format!("type = \"{kind}\"\n[source.{kind}]\nname = \"{}\"\n", self.table());
        let wal = |keys: &str| format!("type = \"wal\"\n[source.wal]\n{keys}\n");
        match self.shape {
            Shape::Wal => wal("table = 'app.outbox_events'\nslot = 'outbox'\npublication = 'outbox'"),
            Shape::WalMessages => wal("message_prefix = 'outbox'\nslot = 'outbox'\npublication = 'outbox'"),
            // The low limit lets the backlog of a takeover go through the spool, where the relay copies unsent events.
            // Here postbox creates the slot, which needs `allow_unbounded_wal` on a server without `max_slot_wal_keep_size`.
            Shape::WalRetained => wal("table = 'app.outbox_events'\nallow_unbounded_wal = true\nwal_bytes_max = '1MB'"),
            Shape::Outbox => String::new(),
            Shape::EventStore => section("event_store"),
            Shape::SerialDeleted => section("table") + "done = \"delete\"\n",
            Shape::Serial | Shape::Sequence | Shape::Timestamp => section("table"),
        }
    }

    /// The statements that create the table.
    pub(super) fn definition(self) -> &'static [&'static str] {
        match (self.shape, self.database) {
            (Shape::Serial, Postgres) => &[
                SERIAL,
                "ALTER TABLE app.outbox_events ADD published_at timestamptz",
                "CREATE INDEX ON app.outbox_events (id) WHERE published_at IS NULL",
            ],
            (Shape::Serial, Mysql) => &[
                MYSQL_SERIAL,
                "ALTER TABLE app.outbox_events ADD published_at datetime(6), ADD KEY (published_at, id)",
            ],
            (Shape::SerialDeleted, Postgres) => &[SERIAL],
            (Shape::SerialDeleted, Mysql) => &[MYSQL_SERIAL],
            (Shape::Sequence, _) => &[
                SEQUENCE,
                "CREATE INDEX ON app.outbox_events (next_attempt_at, created_at) WHERE published_at IS NULL",
            ],
            (Shape::Timestamp, _) => {
                &[TIMESTAMP, "CREATE INDEX ON app.outbox_events (created_at) WHERE published_at IS NULL"]
            }
            (Shape::EventStore, _) => &[EVENT_STORE],
            (Shape::Outbox, _) => &[],
            (Shape::Wal | Shape::WalMessages, _) => &[
                DEBEZIUM,
                "CREATE PUBLICATION outbox FOR TABLE app.outbox_events WITH (publish = 'insert')",
                "DO $$ BEGIN PERFORM pg_create_logical_replication_slot('outbox', 'pgoutput'); END $$",
            ],
            (Shape::WalRetained, _) => &[SERIAL],
        }
    }
}

const SERIAL: &str = "CREATE TABLE app.outbox_events (
    id bigserial PRIMARY KEY, aggregate_type text NOT NULL, aggregate_id text NOT NULL, event_type text NOT NULL,
    payload jsonb NOT NULL, headers jsonb NOT NULL DEFAULT '{}', created_at timestamptz NOT NULL DEFAULT now(),
    attempt_count integer NOT NULL DEFAULT 0, last_error text)";

const MYSQL_SERIAL: &str = "CREATE TABLE app.outbox_events (
    id bigint AUTO_INCREMENT PRIMARY KEY, aggregate_type varchar(255) NOT NULL, aggregate_id varchar(255) NOT NULL,
    event_type varchar(255) NOT NULL, payload json NOT NULL, headers json,
    created_at datetime(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6), attempt_count integer NOT NULL DEFAULT 0,
    last_error text) ENGINE = InnoDB";

const SEQUENCE: &str = "CREATE TABLE app.outbox_events (
    event_id uuid PRIMARY KEY, aggregate_type text NOT NULL, aggregate_id uuid NOT NULL,
    aggregate_sequence bigint NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL,
    headers jsonb NOT NULL DEFAULT '{}', created_at timestamptz NOT NULL DEFAULT now(),
    attempts integer NOT NULL DEFAULT 0, next_attempt_at timestamptz NOT NULL DEFAULT now(), locked_by text,
    lock_until timestamptz, last_error text, published_at timestamptz,
    UNIQUE (aggregate_type, aggregate_id, aggregate_sequence))";

const TIMESTAMP: &str = "CREATE TABLE app.outbox_events (
    id uuid PRIMARY KEY, aggregate_id uuid NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(), published_at timestamptz)";

const EVENT_STORE: &str = "CREATE TABLE app.events (
    global_position bigserial PRIMARY KEY, stream_id text NOT NULL, stream_version bigint NOT NULL, type text NOT NULL,
    data jsonb NOT NULL, metadata jsonb NOT NULL DEFAULT '{}', created_at timestamptz NOT NULL DEFAULT now(),
    UNIQUE (stream_id, stream_version))";

const DEBEZIUM: &str = "CREATE TABLE app.outbox_events (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL,
    type varchar(255) NOT NULL, payload jsonb)";
