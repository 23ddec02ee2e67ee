//! What a DBA might do to a table, its sequence and its publication.
//!
//! An operation has steps, separated by ` | `. The application writes after each, and the relay may start or stop. The
//! server may refuse the first step, which skips the operation. In the SQL, `{t}` is the table, `{s}` its sequence, `{n}` a
//! new number, and `{write X}` an insert of new events into the table X.
//!
//! The parent module applies random operations, and checks that no event that still exists is silently lost. Its setup
//! creates the empty schema `away`, and `{schema}` is the table's own schema.

/// For every table on PostgreSQL, including postbox's own outbox.
pub(super) const POSTGRES: &[&str] = &[
    "ALTER TABLE {t} ADD COLUMN c{n} text",
    "ALTER TABLE {t} ADD COLUMN c{n} float DEFAULT random()",
    "ALTER TABLE {t} ADD COLUMN c{n} int GENERATED ALWAYS AS (length(event_type)) STORED",
    "ALTER TABLE {t} ADD COLUMN c{n} text | ALTER TABLE {t} RENAME c{n} TO d{n} | ALTER TABLE {t} DROP COLUMN d{n}",
    "ALTER TABLE {t} ALTER event_type SET STATISTICS 10",
    "ALTER TABLE {t} ALTER event_type SET STORAGE EXTERNAL",
    "ALTER TABLE {t} ALTER event_type SET COMPRESSION pglz",
    "ALTER TABLE {t} ALTER event_type SET DEFAULT 'none' | ALTER TABLE {t} ALTER event_type DROP DEFAULT",
    "ALTER TABLE {t} ALTER payload SET NOT NULL | ALTER TABLE {t} ALTER payload DROP NOT NULL",
    "ALTER TABLE {t} ADD CONSTRAINT k{n} CHECK (event_type <> '') NOT VALID | ALTER TABLE {t} VALIDATE CONSTRAINT k{n}",
    "ALTER TABLE {t} REPLICA IDENTITY FULL",
    "ALTER TABLE {t} ENABLE ROW LEVEL SECURITY | ALTER TABLE {t} DISABLE ROW LEVEL SECURITY",
    "ALTER TABLE {t} DISABLE TRIGGER ALL | ALTER TABLE {t} ENABLE TRIGGER ALL",
    "ALTER TABLE {t} OWNER TO pg_database_owner",
    "ALTER TABLE {t} RENAME event_type TO kind | ALTER TABLE {t} RENAME kind TO event_type",
    "ALTER TABLE {t} RENAME TO outbox_away | {write {schema}.outbox_away} | ALTER TABLE {schema}.outbox_away RENAME TO outbox",
    "ALTER TABLE {t} SET SCHEMA away | {write away.outbox} | ALTER TABLE away.outbox SET SCHEMA {schema}",
    "LOCK TABLE {t}; SELECT pg_sleep(0.1)",
    "SELECT FROM {t} FOR UPDATE; SELECT pg_sleep(0.1)",
    "VACUUM FULL {t}",
    "VACUUM FREEZE {t}",
    "REINDEX TABLE {t}",
    "CREATE INDEX ON {t} (event_type)",
    "TRUNCATE {t}",
    "TRUNCATE {t} RESTART IDENTITY",
    "ALTER SEQUENCE {s} RESTART",
    "ALTER SEQUENCE {s} RESTART WITH {n}000",
    "SELECT setval('{s}', 2)",
    "SELECT nextval('{s}') FROM generate_series(1, 5)",
    "ALTER SEQUENCE {s} INCREMENT 5 | ALTER SEQUENCE {s} INCREMENT 1",
    "ALTER SEQUENCE {s} CACHE 20 | ALTER SEQUENCE {s} CACHE 1",
    "ALTER SEQUENCE {s} MAXVALUE 2000000000 CYCLE | ALTER SEQUENCE {s} NO MAXVALUE NO CYCLE",
];

/// For the user's own table on PostgreSQL.
///
/// The setup defines `payload_text`, which reads a payload of any type as text, and `bytes`, a domain over `bytea`.
/// `outbox_even` is one of two hash partitions, and exists only if the table is partitioned. `{columns}` lists the table's
/// original columns, without those that other operations have added.
pub(super) const POSTGRES_TABLE: &[&str] = &[
    "ALTER TABLE {t} ALTER payload TYPE text USING payload_text(payload)",
    "ALTER TABLE {t} ALTER payload TYPE json USING payload_text(payload)::json",
    "ALTER TABLE {t} ALTER payload TYPE jsonb USING payload_text(payload)::jsonb",
    "ALTER TABLE {t} ALTER payload TYPE bytea USING convert_to(payload_text(payload), 'UTF8')",
    "ALTER TABLE {t} ALTER payload TYPE bytes USING convert_to(payload_text(payload), 'UTF8')",
    "ALTER TABLE {t} ALTER id TYPE int",
    "ALTER TABLE {t} ALTER aggregate_id TYPE varchar(50) COLLATE \"C\"",
    "ALTER TABLE {t} ALTER created_at TYPE timestamp",
    "ALTER TABLE {t} RENAME payload TO body_{n} | ALTER TABLE {t} RENAME body_{n} TO payload",
    "ALTER TABLE {t} SET (fillfactor = 50)",
    "ALTER TABLE {t} SET UNLOGGED | ALTER TABLE {t} SET LOGGED",
    "ALTER TABLE {t} ADD CONSTRAINT k{n} CHECK (aggregate_id <> '1') NOT VALID | ALTER TABLE {t} DROP CONSTRAINT k{n}",
    "ALTER TABLE {t} ADD UNIQUE (id, event_type)",
    "CLUSTER {t} USING outbox_pkey",
    "DELETE FROM {t} WHERE id % 3 = 0",
    // These three replace the table: by an empty one that shares the sequence, by one whose ids restart, and by a copy.
    "ALTER TABLE {t} RENAME TO outbox_{n}; CREATE TABLE {t} (LIKE outbox_{n} INCLUDING ALL)",
    "ALTER TABLE {t} RENAME TO outbox_{n}; CREATE TABLE {t} (LIKE outbox_{n} INCLUDING ALL); \
     CREATE SEQUENCE s{n} OWNED BY {t}.id; ALTER TABLE {t} ALTER id SET DEFAULT nextval('s{n}')",
    "CREATE TABLE copy (LIKE {t} INCLUDING ALL); LOCK {t}; INSERT INTO copy ({columns}) SELECT {columns} FROM {t}; \
     ALTER SEQUENCE {s} OWNED BY copy.id; DROP TABLE {t}; ALTER TABLE copy RENAME TO outbox",
    "CREATE TABLE outbox_{n} () INHERITS ({t}) | {write outbox_{n}}",
    "CREATE TABLE outbox_{n} () INHERITS ({t}) | {write outbox_{n}}; ALTER TABLE outbox_{n} NO INHERIT {t}",
    "CREATE UNLOGGED TABLE outbox_{n} () INHERITS ({t}) | {write outbox_{n}}",
    "ALTER TABLE {t} DETACH PARTITION outbox_even | \
     ALTER TABLE {t} ATTACH PARTITION outbox_even FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
    "ALTER TABLE outbox_even SET UNLOGGED | ALTER TABLE outbox_even SET LOGGED",
    "TRUNCATE outbox_even",
    "ALTER SEQUENCE {s} RENAME TO s{n}",
    "ALTER SEQUENCE {s} OWNED BY NONE",
    "ALTER SEQUENCE {s} AS int",
    "CREATE SEQUENCE s{n} OWNED BY {t}.id; ALTER TABLE {t} ALTER id SET DEFAULT nextval('s{n}')",
];

/// For the WAL source, which reads the table through the publication `postbox_outbox`.
pub(super) const PUBLICATION: &[&str] = &[
    "ALTER PUBLICATION postbox_outbox SET (publish = 'truncate')",
    "ALTER PUBLICATION postbox_outbox SET (publish = '') | ALTER PUBLICATION postbox_outbox SET (publish = 'insert')",
    "ALTER PUBLICATION postbox_outbox SET (publish = 'insert, truncate')",
    "ALTER PUBLICATION postbox_outbox SET (publish_via_partition_root = false)",
    "ALTER PUBLICATION postbox_outbox DROP TABLE {t}",
    "ALTER PUBLICATION postbox_outbox DROP TABLE {t} | ALTER PUBLICATION postbox_outbox ADD TABLE {t}",
    "ALTER PUBLICATION postbox_outbox SET TABLE {t} WHERE (aggregate_id = '1')",
    "ALTER PUBLICATION postbox_outbox SET TABLE {t} WHERE (aggregate_id = '1') | ALTER PUBLICATION postbox_outbox SET TABLE {t}",
    "ALTER PUBLICATION postbox_outbox SET TABLE {t} (id, event_type) | ALTER PUBLICATION postbox_outbox SET TABLE {t}",
    "ALTER PUBLICATION postbox_outbox ADD TABLES IN SCHEMA public",
    "CREATE TABLE other{n} (id int); ALTER PUBLICATION postbox_outbox ADD TABLE other{n}; INSERT INTO other{n} VALUES (1)",
    "ALTER PUBLICATION postbox_outbox RENAME TO away | ALTER PUBLICATION away RENAME TO postbox_outbox",
    "ALTER PUBLICATION postbox_outbox OWNER TO postgres",
    "DROP PUBLICATION postbox_outbox",
];

/// For every table on MySQL, including postbox's own outbox.
pub(super) const MYSQL: &[&str] = &[
    "ALTER TABLE {t} ADD COLUMN c{n} text FIRST",
    "ALTER TABLE {t} ADD COLUMN c{n} text | ALTER TABLE {t} RENAME COLUMN c{n} TO d{n} | ALTER TABLE {t} DROP COLUMN d{n}",
    "ALTER TABLE {t} RENAME COLUMN event_type TO kind | ALTER TABLE {t} RENAME COLUMN kind TO event_type",
    "ALTER TABLE {t} ADD INDEX (created_at)",
    "ALTER TABLE {t} ADD CONSTRAINT k{n} CHECK (aggregate_id <> '1' OR published_at IS NULL) | \
     ALTER TABLE {t} DROP CONSTRAINT k{n}",
    "ALTER TABLE {t} ROW_FORMAT = COMPACT",
    "ALTER TABLE {t} FORCE",
    "ALTER TABLE {t} AUTO_INCREMENT = {n}000",
    "DELETE FROM {t}; ALTER TABLE {t} AUTO_INCREMENT = 1",
    "DELETE FROM {t} WHERE id % 3 = 0",
    "OPTIMIZE TABLE {t}",
    "TRUNCATE {t}",
    "RENAME TABLE {t} TO outbox_away | {write outbox_away} | RENAME TABLE outbox_away TO {t}",
    "CREATE TABLE copy LIKE {t}; INSERT INTO copy SELECT * FROM {t}; RENAME TABLE {t} TO old, copy TO {t}; DROP TABLE old",
    // These two hold their locks for a moment. The comment "the schedule" tells `cargo x tidy` that a sleep is intended.
    "LOCK TABLES {t} WRITE; DO sleep(0.1); UNLOCK TABLES", // the schedule
    "BEGIN; SELECT id FROM {t} FOR UPDATE; DO sleep(0.1); COMMIT", // the schedule
];

/// For the user's own table on MySQL.
pub(super) const MYSQL_TABLE: &[&str] = &[
    "ALTER TABLE {t} MODIFY payload blob",
    "ALTER TABLE {t} MODIFY payload longtext CHARACTER SET utf8mb4",
    "ALTER TABLE {t} MODIFY id int unsigned AUTO_INCREMENT",
    "ALTER TABLE {t} MODIFY created_at timestamp(6) NULL DEFAULT current_timestamp(6)",
    "ALTER TABLE {t} CONVERT TO CHARACTER SET latin1",
    "ALTER TABLE {t} ENGINE = MyISAM | ALTER TABLE {t} ENGINE = InnoDB",
    "ALTER TABLE {t} PARTITION BY HASH (id) PARTITIONS 2 | ALTER TABLE {t} REMOVE PARTITIONING",
];
