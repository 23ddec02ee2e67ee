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
-- compatible-from: 1
-- Procedures that publish in commit order, and one that refuses the programs of another installation.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

DELIMITER ;;

-- Locks an aggregate until the transaction ends. MySQL has no hook at the commit, so a writer takes this lock before its
-- INSERT. The aggregate's ids are then allocated in commit order. The libraries run the same statement.
CREATE PROCEDURE `postbox`.lock_aggregate(
  aggregate_type text CHARACTER SET utf8mb4,
  aggregate_id   text CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  -- A message has at most 128 characters on MySQL.
  DECLARE EXIT HANDLER FOR 1142, 1143
    RESIGNAL SET MESSAGE_TEXT =
      'access denied; hint: GRANT SELECT, INSERT, UPDATE ON outbox_sequence, and see "Upgrading from 0.6.0" in the changelog';

  INSERT INTO `postbox`.outbox_sequence (aggregate_key)
  VALUES (unhex(sha2(concat(CAST(aggregate_type AS BINARY), x'00', CAST(aggregate_id AS BINARY)), 256)))
  ON DUPLICATE KEY UPDATE drawn = drawn;
END;;

-- Publishes an event with a JSON payload, in commit order. It runs with the caller's privileges, so it keeps working after
-- the user who migrated has been dropped.
CREATE PROCEDURE `postbox`.publish(
  aggregate_type text     CHARACTER SET utf8mb4,
  aggregate_id   text     CHARACTER SET utf8mb4,
  event_type     text     CHARACTER SET utf8mb4,
  payload        longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  CALL `postbox`.lock_aggregate(aggregate_type, aggregate_id);

  INSERT INTO `postbox`.outbox (aggregate_type, aggregate_id, event_type, payload)
  VALUES (aggregate_type, aggregate_id, event_type, payload);
END;;

-- Fails if the outbox belongs to another database than the caller's, as when staging runs on production's server. A library
-- whose schema is not set calls it with DATABASE(), which inside a routine would name postbox's own database. A worker also
-- passes its consumer, which has an owner of its own if it reads a broker.
--
-- The migration or the relay records the owners in the table `ownership`, and creates that table when it first needs it.
-- This procedure runs as its definer, so that the workers' grant on all routines is enough to be checked.
CREATE PROCEDURE `postbox`.check_owner(
  caller_database text CHARACTER SET utf8mb4,
  consumer        text CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  -- Whether case matters in a database's name depends on the server's settings.
  DECLARE caller varbinary(256) DEFAULT lower(caller_database);
  DECLARE owned text CHARACTER SET utf8mb4;
  DECLARE owner_name text CHARACTER SET utf8mb4;
  DECLARE is_shared boolean;
  DECLARE is_visible boolean DEFAULT TRUE;
  DECLARE is_present boolean;
  DECLARE refusal text CHARACTER SET utf8mb4;

  -- Without the table, nothing has an owner.
  DECLARE EXIT HANDLER FOR 1146 BEGIN END;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  checked: BEGIN
    -- These names identify no application. Some providers create `defaultdb`.
    IF caller IS NULL
      OR caller = CAST(lower(database()) AS BINARY)
      OR caller IN ('mysql', 'sys', 'information_schema', 'performance_schema', 'defaultdb')
    THEN
      LEAVE checked;
    END IF;

    -- The reads lock, because a plain read would fix the snapshot of the caller's transaction. A consumer sorts first.
    SELECT if(o.subject = 'outbox', 'outbox', 'consumer'), CONVERT(o.owner USING utf8mb4)
    INTO owned, owner_name
    FROM `postbox`.ownership o
    WHERE o.subject IN ('outbox', CAST(concat('consumer ', consumer) AS BINARY))
    ORDER BY o.subject
    LIMIT 1
    LOCK IN SHARE MODE;

    IF owner_name IS NULL OR CAST(lower(owner_name) AS BINARY) = caller THEN
      LEAVE checked;
    END IF;

    SELECT count(*) > 0
    INTO is_shared
    FROM `postbox`.ownership o
    WHERE CAST(lower(CONVERT(o.subject USING utf8mb4)) AS BINARY) = concat('guest ', caller)
      AND CAST(lower(CONVERT(o.owner USING utf8mb4)) AS BINARY) = CAST(lower(owner_name) AS BINARY)
    LOCK IN SHARE MODE;

    IF is_shared AND owned = 'outbox' THEN
      LEAVE checked;
    END IF;

    -- A dropped database owns nothing. The catalog also omits a database that the definer may not see, which counts as
    -- existing. Only the error of a statement tells the two apart.
    BEGIN
      DECLARE CONTINUE HANDLER FOR 1049, 1146 BEGIN END;
      DECLARE CONTINUE HANDLER FOR 1044, 1142 SET is_visible = FALSE;

      SET @postbox_probe = concat('SELECT 1 FROM `', replace(owner_name, '`', '``'), '`.postbox_probe');
      PREPARE postbox_probe FROM @postbox_probe;
    END;

    SELECT count(*) > 0
    INTO is_present
    FROM information_schema.schemata s
    WHERE CAST(lower(s.schema_name) AS BINARY) = CAST(lower(owner_name) AS BINARY);

    IF is_present OR NOT is_visible THEN
      -- A message has at most 128 characters on MySQL.
      SET refusal = concat('the ', owned, ' belongs to database ', left(owner_name, 21),
        '; hint: set another schema, or see "Upgrading from 0.6.0" in the changelog');
      SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT = refusal;
    END IF;
  END checked;
END;;

DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('outbox', 3, 'b5fa6b6aab429101', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Schedules. When one is due, the relay publishes its event and advances `next_at`, in one transaction. Only the relay reads
-- cron expressions, so it also computes the first due time. Times are in UTC.
CREATE TABLE `postbox`.schedule (
  name       varchar(200)  COLLATE utf8mb4_bin NOT NULL,
  cron       varchar(1000) COLLATE utf8mb4_bin NOT NULL,
  zone       varchar(100)  COLLATE utf8mb4_bin NOT NULL,
  event_type varchar(1000) COLLATE utf8mb4_bin NOT NULL,
  payload    longtext      NOT NULL,
  since      datetime(6)   NOT NULL DEFAULT (utc_timestamp(6)),  -- when it got its `cron` and its `zone`
  next_at    datetime(6),                                        -- null until a relay has computed it
  error      text,                                               -- why the relay cannot compute it
  PRIMARY KEY (name),
  KEY schedule_next (next_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4;

DELIMITER ;;

-- Adds a schedule, or replaces the one with this name. A time that is already due still gets its event.
CREATE PROCEDURE `postbox`.store_schedule(
  new_name    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
  new_cron    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
  new_type    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
  new_payload longtext CHARACTER SET utf8mb4,
  new_zone    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  IF (char_length(new_name) BETWEEN 1 AND 200 AND new_name NOT REGEXP '[^-A-Za-z0-9_.:]') IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the name of a schedule must have 1 to 200 letters, digits or the characters - _ . :';
  ELSEIF (char_length(new_cron) <= 1000
      AND new_cron REGEXP '^ *(@(hourly|daily|weekly|monthly|yearly)|[^ ]+( +[^ ]+){4}) *$') IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'a cron expression has five fields, as in "0 3 * * *": minute, hour, day, month and weekday';
  -- Each line has the values of one field. Without this check, a typo would replace a schedule that works.
  ELSEIF new_cron NOT REGEXP concat(
      '(?i)^ *([-*,]|(/[0-9]+|[0-5]?[0-9])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|[01]?[0-9]|2[0-3])(?![0-9]))+',
      ' +([-*,?LW]|(/[0-9]+|0?[1-9]|[12][0-9]|3[01])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|0?[1-9]|1[0-2])(?![0-9])|jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)+',
      ' +([-*,?L#+]|(/[0-9]+|0?[0-7])(?![0-9])|mon|tue|wed|thu|fri|sat|sun)+ *$|^ *@[a-z]+ *$') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT =
      'the cron expression has a wrong field: the minute is 0-59, the hour 0-23, the day 1-31, the month 1-12, the weekday 0-7';
  ELSEIF (char_length(new_type) BETWEEN 1 AND 1000 AND char_length(new_zone) BETWEEN 1 AND 100
      AND json_valid(new_payload)) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'a schedule needs an event type, a JSON payload and a time zone';
  END IF;

  -- Each assignment sees the results of those before it, so `cron` and `zone` come last.
  INSERT INTO `postbox`.schedule (name, cron, zone, event_type, payload)
  VALUES (new_name, new_cron, new_zone, new_type, new_payload)
  ON DUPLICATE KEY UPDATE
    since = IF(cron = new_cron AND zone = new_zone, since, utc_timestamp(6)),
    error = IF(cron = new_cron AND zone = new_zone, error, NULL),
    next_at = IF(cron = new_cron AND zone = new_zone OR next_at <= utc_timestamp(6), next_at, NULL),
    event_type = new_type,
    payload = new_payload,
    cron = new_cron,
    zone = new_zone;
END;;

-- Does nothing if there is no such schedule.
CREATE PROCEDURE `postbox`.remove_schedule(old_name text CHARACTER SET utf8mb4 COLLATE utf8mb4_bin)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  DELETE FROM `postbox`.schedule
  WHERE name = old_name;
END;;

DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('outbox', 4, 'bf472e80dc0daaa5', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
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
