-- Dialect: MySQL and MariaDB
-- The outbox on MySQL 8.0.16, MariaDB 10.6 and later. `postbox` stands for the quoted name of postbox's database.
-- There are no triggers or stored functions, because managed servers with a binary log refuse to create them.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;
CREATE DATABASE IF NOT EXISTS `postbox`;

-- The events. Publish with: INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES (..)
-- Each varchar is one character wider than its limit. A writer's lax sql_mode truncates a value to the column's width,
-- and the constraint then still refuses the truncated value.
CREATE TABLE `postbox`.outbox (
  id             bigint        NOT NULL AUTO_INCREMENT,
  event_id       char(36)      CHARACTER SET ascii NOT NULL DEFAULT (uuid()),
  aggregate_type varchar(1001) COLLATE utf8mb4_bin NOT NULL,
  aggregate_id   varchar(1001) COLLATE utf8mb4_bin NOT NULL,
  aggregate_seq  bigint,                                   -- the aggregate's version, if the service has one
  event_type     varchar(1001) COLLATE utf8mb4_bin NOT NULL,
  schema_version int           NOT NULL DEFAULT 1,
  -- JSON, sent byte for byte. The server does not validate it, because JSON_VALID refuses valid JSON: deep nesting,
  -- large exponents and lone surrogates.
  payload        longtext,
  payload_binary longblob,                                 -- any other format; both payloads null: a tombstone
  content_type   varchar(1001) NOT NULL DEFAULT 'application/json',
  headers        longtext      NOT NULL DEFAULT ('{}'),
  destination    varchar(1001),                            -- overrides the configured route
  available_at   datetime(6),                              -- UTC; the earliest delivery time
  created_at     datetime(6)   NOT NULL DEFAULT (utc_timestamp(6)),
  published_at   datetime(6),                              -- UTC; the relay writes this column and the next two
  attempts       int           NOT NULL DEFAULT 0,
  last_error     text,
  PRIMARY KEY (id),
  UNIQUE KEY outbox_event_id (event_id),
  KEY outbox_published_at (published_at, id),
  CONSTRAINT outbox_event_id_is_a_uuid
    CHECK (event_id REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$'),
  CONSTRAINT outbox_aggregate_type_has_1_to_1000_characters CHECK (char_length(aggregate_type) BETWEEN 1 AND 1000),
  CONSTRAINT outbox_aggregate_id_has_at_most_1000_characters CHECK (char_length(aggregate_id) <= 1000),
  CONSTRAINT outbox_event_type_has_1_to_1000_characters CHECK (char_length(event_type) BETWEEN 1 AND 1000),
  CONSTRAINT outbox_content_type_has_1_to_1000_characters CHECK (char_length(content_type) BETWEEN 1 AND 1000),
  CONSTRAINT outbox_destination_has_1_to_1000_characters CHECK (char_length(destination) BETWEEN 1 AND 1000),
  CONSTRAINT outbox_schema_version_is_not_negative CHECK (schema_version >= 0),
  CONSTRAINT outbox_has_at_most_one_payload CHECK (payload IS NULL OR payload_binary IS NULL),
  CONSTRAINT outbox_headers_are_a_json_object
    CHECK (CASE WHEN json_valid(headers) THEN json_type(headers) ELSE '' END = 'OBJECT')
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4;

-- One row for each aggregate that the Rust library has numbered or locked. Writers of an aggregate take turns on its
-- row. The key is a hash, because the two names together can exceed InnoDB's key length.
CREATE TABLE `postbox`.outbox_sequence (
  aggregate_key binary(32) NOT NULL,                       -- SHA-256 of aggregate_type, a NUL byte and aggregate_id
  drawn         bigint     NOT NULL DEFAULT 0,             -- the last number that next_seq returned
  published     bigint,                                    -- the greatest aggregate_seq that the library published
  PRIMARY KEY (aggregate_key)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('outbox', 1, 'a658a03ac7b483c4', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- An index by which a poll finds the pending events that are due, without reading the delayed ones.
--
-- Writers continue while the index is built. They do wait while the statement waits for an open transaction, so it gives
-- up after a few seconds.
SET lock_wait_timeout = 5;

ALTER TABLE `postbox`.outbox
  ADD KEY outbox_due (published_at, available_at);

SET lock_wait_timeout = DEFAULT;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('outbox', 2, '41904b3cd2e22945', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- The relay's state on MySQL and MariaDB. `postbox` is the quoted database name.
-- Times are microseconds since 1970-01-01 UTC, by the database's clock.
CREATE DATABASE IF NOT EXISTS `postbox`;

-- One row. Event ids that are derived from other ids include this random value, so two databases never derive the same id.
CREATE TABLE `postbox`.table_identity (namespace varbinary(36) PRIMARY KEY) ENGINE = InnoDB;
INSERT INTO `postbox`.table_identity SELECT uuid() FROM DUAL WHERE NOT EXISTS (SELECT 1 FROM `postbox`.table_identity);

-- One row per stream. Every change to the stream's state locks this row first.
CREATE TABLE `postbox`.table_lease (
  stream          varbinary(255)  PRIMARY KEY,
  source_table    varbinary(1024) NOT NULL DEFAULT '',  -- the table and its key column
  marker          varbinary(16)   UNIQUE,               -- a hash of the pending condition
  pending         text,                                 -- that condition, which another stream's retention must respect
  deletes         int             NOT NULL DEFAULT 0,   -- 1: the stream deletes each row that it has published
  mapped_fields   varbinary(1024) NOT NULL DEFAULT '',  -- the event fields that had a column when the lease was last acquired
  has_sink        int             NOT NULL DEFAULT 0,
  epoch           bigint          NOT NULL DEFAULT 0,
  owner           text,                                 -- the relay's name; null when released
  holder          varbinary(36),                        -- a random id of the owner's process
  expires_at      bigint,
  duration        bigint          NOT NULL DEFAULT 0,
  error           text,
  last_operation  bigint          NOT NULL DEFAULT 0,
  settled_at      bigint,
  start_position  bigint,                               -- not used on MySQL
  checkpoint      text,                                 -- not used on MySQL
  crashes         int             NOT NULL DEFAULT 0,
  in_flight       text,                                 -- the only event in flight during poison isolation
  suspect         text,
  suspect_crashes int             NOT NULL DEFAULT 0
) ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- Events that failed, wait, are delayed or are replayed. Their payloads stay in the source table.
CREATE TABLE `postbox`.table_held (
  id             bigint          NOT NULL,              -- the order in which the relay read the rows
  replay         bigint          NOT NULL,              -- 0: first delivery; positive: a replay; negative: a dead letter
  stream         varbinary(255)  NOT NULL,
  row_key        varbinary(6144) NOT NULL,              -- the row's key in the source table, as text
  order_key      bigint          NOT NULL,              -- a hash of the aggregate
  state          varbinary(16)   NOT NULL,
  attempts       int             NOT NULL DEFAULT 0,
  failing        bigint          NOT NULL DEFAULT 0,
  due_at         bigint,
  error          text,
  relay          text,
  changed_at     bigint          NOT NULL,
  operation      bigint          NOT NULL DEFAULT 0,    -- the last admin operation that changed this row
  marked         int             NOT NULL DEFAULT 0,    -- 1: the row stopped being pending when the event was discarded
  event_id       varbinary(36)   NOT NULL,
  aggregate_type text            NOT NULL,
  aggregate_id   text            NOT NULL,
  event_type     text            NOT NULL,
  created_at     bigint          NOT NULL,
  PRIMARY KEY (id, replay, stream),
  KEY table_held_row (row_key(255)),
  KEY table_held_due (due_at, id),
  KEY table_held_state (state, order_key, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- The log of admin operations: one row per batch.
CREATE TABLE `postbox`.table_operation (
  stream      varbinary(255) NOT NULL,
  id          bigint         NOT NULL,
  request     bigint         NOT NULL,                  -- the first batch of the same command
  verb        varbinary(16)  NOT NULL,
  selection   text           NOT NULL,
  events      bigint         NOT NULL,
  who         text           NOT NULL,
  why         text,
  recorded_at bigint         NOT NULL,
  PRIMARY KEY (stream, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('table_source', 1, '19cbf049d4e5a776', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 2
-- Keeps the recent failures of each held event: a line break and a JSON object for each, cut to the last 8,000
-- characters. A relay that does not know this version would ignore a pause, so it must not run on it.
ALTER TABLE `postbox`.table_held ADD COLUMN history text;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('table_source', 2, '6fef01a7e1eb9105', 2, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 2
-- Remembers what a stream relies on in the source table, as JSON, so that a relay notices changes that were made while
-- no relay ran. Relays that do not know this column leave it alone.
ALTER TABLE `postbox`.table_lease ADD COLUMN baseline text;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('table_source', 3, '8ff8984259b70acd', 2, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 2
-- Lets the relays of a stream compare their destinations. Relays that do not know this column leave it alone.
ALTER TABLE `postbox`.table_lease ADD COLUMN destinations text;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('table_source', 4, 'b776a69b07a34b9f', 2, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
