-- Dialect: MySQL and MariaDB
-- checksum: 4c1534d277f25f2b
-- The consumer's side on MySQL 8.0 and MariaDB 10.6 and later, for their command line client: each event has its effect once.
-- A consumer calls accept() or one of its kin in the transaction of the effect: both commit, or neither does. Call them by SELECT:
-- DO keeps their errors to itself. `postbox` stands for the quoted name of a database of their own, beside the service's.
-- Functions that write say READS SQL DATA: with a binary log, others are refused; its format may be ROW or MIXED.
-- Parameters are one wider than their columns: a caller's lax sql_mode cuts arguments off, and what is left must still be refused.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;                     -- functions keep it: what is too long is an error, not cut off
CREATE DATABASE IF NOT EXISTS `postbox`;

-- The functions come first: who lacks the right to make them is told so before anything is there.
DELIMITER ;;

-- For how long an accepted event is known at least, in days: longer than anything may deliver it again, such as the topic's
-- retention and a consumer group that is set back. Replace this function to change it.
CREATE FUNCTION `postbox`.inbox_retention() RETURNS int DETERMINISTIC NO SQL
RETURN 30;;

-- The id of an event as it is kept.
CREATE FUNCTION `postbox`.id_of(event_id varchar(37) CHARACTER SET utf8mb4) RETURNS binary(16) DETERMINISTIC NO SQL
BEGIN
  IF coalesce(length(event_id) > 36 OR length(replace(event_id, '-', '')) <> 32 OR event_id RLIKE '[^0-9A-Fa-f-]', TRUE) THEN
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005, MESSAGE_TEXT = 'the id of an event is a UUID: its header event_id';
  END IF;
  RETURN unhex(replace(event_id, '-', ''));
END;;

-- True the first time that this consumer is given the event: have its effect, in this transaction. False: it had its effect, there is
-- nothing to do. Two deliveries at the same instant: the second waits for the first, and is a duplicate if that commits.
CREATE FUNCTION `postbox`.accept(consumer varchar(256) CHARACTER SET utf8mb4, event_id varchar(37) CHARACTER SET utf8mb4) RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  INSERT INTO `postbox`.inbox (event_id, consumer, accepted_at) VALUES (`postbox`.id_of(event_id), consumer, utc_timestamp())
  ON DUPLICATE KEY UPDATE duplicates = duplicates + 1;
  RETURN row_count() = 1;                                          -- 2 where there was a row, whatever the client has row counts mean
END;;

-- For effects that add up, and whose order counts. The aggregate's events have the numbers 1, 2, 3, .. (aggregate_seq):
--   apply      it is the next one: have its effect, in this transaction
--   duplicate  it had its effect
--   gap        one before it is missing: refuse it and have it delivered again, wait for the missing one, or fetch the aggregate's
--              state from its owner and say so with accept_newer()
-- Another event under the number of the last one is no duplicate: it fails as a duplicate key does.
CREATE FUNCTION `postbox`.accept_in_order(consumer varchar(256) CHARACTER SET utf8mb4, aggregate_type varchar(256) CHARACTER SET utf8mb4,
  aggregate_id varchar(1021) CHARACTER SET utf8mb4, seq bigint, event_id varchar(37) CHARACTER SET utf8mb4) RETURNS varchar(9) CHARACTER SET utf8mb4
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE id binary(16) DEFAULT `postbox`.id_of(event_id);
  DECLARE last_id binary(16);
  DECLARE last bigint;
  IF coalesce(seq < 1, TRUE) THEN
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005, MESSAGE_TEXT = 'an event that is accepted in order has a number from 1 on: its header aggregate_seq';
  END IF;
  INSERT INTO `postbox`.inbox_position (consumer, aggregate_type, aggregate_id) VALUES (consumer, aggregate_type, aggregate_id)
  ON DUPLICATE KEY UPDATE seq = inbox_position.seq;
  SELECT greatest(p.seq, 0), p.event_id INTO last, last_id FROM `postbox`.inbox_position p
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id FOR UPDATE;
  IF last = seq AND last_id <> id THEN
    SIGNAL SQLSTATE '23000' SET MYSQL_ERRNO = 1062, MESSAGE_TEXT = 'an aggregate has two events with one number: the service that publishes counts wrongly';
  ELSEIF last >= seq THEN
    RETURN 'duplicate';
  ELSEIF last < seq - 1 THEN
    RETURN 'gap';
  END IF;
  UPDATE `postbox`.inbox_position p SET p.seq = seq, p.event_id = id
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id;
  RETURN 'apply';
END;;

-- For effects that replace the whole state: true if this version is newer than all that this consumer has applied of the aggregate.
-- An old one that comes late overwrites nothing. It also ends a gap: who fetched the state as of number 57 says so, and 58 is next.
CREATE FUNCTION `postbox`.accept_newer(consumer varchar(256) CHARACTER SET utf8mb4, aggregate_type varchar(256) CHARACTER SET utf8mb4,
  aggregate_id varchar(1021) CHARACTER SET utf8mb4, seq bigint) RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE last bigint;
  INSERT INTO `postbox`.inbox_position (consumer, aggregate_type, aggregate_id) VALUES (consumer, aggregate_type, aggregate_id)
  ON DUPLICATE KEY UPDATE seq = inbox_position.seq;
  SELECT p.seq INTO last FROM `postbox`.inbox_position p
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id FOR UPDATE;
  IF last >= seq THEN
    RETURN FALSE;
  END IF;
  UPDATE `postbox`.inbox_position p SET p.seq = seq, p.event_id = NULL
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id;
  RETURN TRUE;
END;;

DELIMITER ;

-- Events that had their effect. Ids of UUID version 7 grow with time, so old rows leave whole pages free. Names are compared byte by byte.
CREATE TABLE `postbox`.inbox (
  event_id    binary(16)     NOT NULL,
  consumer    varbinary(255) NOT NULL,
  accepted_at datetime       NOT NULL,                             -- UTC
  duplicates  int unsigned   NOT NULL DEFAULT 0,                   -- how often it came again
  PRIMARY KEY (event_id, consumer),
  KEY (accepted_at)
) ENGINE = InnoDB;

-- How far each consumer is with each aggregate, where it asks by number. A row for each aggregate, for good: without it, an old
-- event could not be told from the next one.
CREATE TABLE `postbox`.inbox_position (
  consumer       varbinary(255)  NOT NULL,
  aggregate_type varbinary(255)  NOT NULL,
  aggregate_id   varbinary(1020) NOT NULL,
  seq            bigint          NOT NULL DEFAULT -9223372036854775808, -- nothing yet: 0 is a version, the first one of many ORMs
  event_id       binary(16),                                       -- the event that had this number; null: the state was taken as a whole
  PRIMARY KEY (consumer, aggregate_type, aggregate_id)
) ENGINE = InnoDB;

-- For servers whose event_scheduler is ON, as MySQL's is; where it is not, CALL it once a day, outside a transaction.
CREATE EVENT `postbox`.inbox_expire ON SCHEDULE EVERY 1 HOUR STARTS now() + INTERVAL 1 HOUR DO CALL `postbox`.inbox_expire();

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('inbox', 1, '4c1534d277f25f2b', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- Lets consumers use event ids that are not UUIDs. The functions are those of the PostgreSQL inbox, with the same results.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

DELIMITER ;;

-- A UUID, in any notation that PostgreSQL reads, stays as it is. Any other id becomes the version 8 UUID made of the first
-- 16 bytes of the SHA-256 of its UTF-8 text. Inboxes store the result, so this rule must never change.
CREATE FUNCTION `postbox`.to_event_id(id longtext CHARACTER SET utf8mb4) RETURNS char(36) CHARACTER SET utf8mb4 DETERMINISTIC NO SQL
BEGIN
  DECLARE digits char(32) CHARACTER SET utf8mb4;
  IF coalesce(length(id), 0) = 0 THEN            -- every later event without an id would count as a duplicate
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005, MESSAGE_TEXT = 'the event id is empty or NULL; hint: pass the id that the producer gave the event';
  END IF;
  -- The second condition is needed because $ also matches before a final line break.
  IF id COLLATE utf8mb4_bin RLIKE '^(([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}|[{]([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}[}])$'
    AND id COLLATE utf8mb4_bin NOT RLIKE '[^0-9a-fA-F{}-]'
  THEN
    SET digits = replace(replace(replace(id, '-', ''), '{', ''), '}', '');
  ELSE
    SET digits = left(sha2(id, 256), 32);
    SET digits = insert(insert(digits, 13, 1, '8'), 17, 1, hex(conv(substr(digits, 17, 1), 16, 10) & 3 | 8));
  END IF;
  RETURN lower(concat_ws('-', left(digits, 8), substr(digits, 9, 4), substr(digits, 13, 4), substr(digits, 17, 4), right(digits, 12)));
END;;

CREATE FUNCTION `postbox`.accept_any(consumer varchar(256) CHARACTER SET utf8mb4, event_id longtext CHARACTER SET utf8mb4) RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
RETURN `postbox`.accept(consumer, `postbox`.to_event_id(event_id));;

DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('inbox', 2, '62a45a4ff959628b', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- The inbox records how far back it reaches, and can tell a duplicate from another event with the same id.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Identifies the event's type and aggregate. Null matches any. An INSERT without a column list leaves it out.
ALTER TABLE `postbox`.inbox
  ADD COLUMN digest bigint /*!80023 INVISIBLE */ /*M! INVISIBLE */;

-- How far back each consumer's inbox reaches. Its horizon is its greatest `forgotten_until`, which is the newest
-- `accepted_at` that expiry has deleted.
CREATE TABLE `postbox`.inbox_horizon (
  consumer        varbinary(255) NOT NULL,
  forgotten_until datetime       NOT NULL,  -- UTC

  PRIMARY KEY (consumer, forgotten_until)
) ENGINE = InnoDB;

DELIMITER ;;

-- Deletes a consumer's ids, positions and horizon, so that it applies events again, for example to rebuild a search
-- index from a replay. The caller needs the privilege to delete from these tables.
CREATE PROCEDURE `postbox`.inbox_forget(name varchar(256) CHARACTER SET utf8mb4)
MODIFIES SQL DATA SQL SECURITY INVOKER
BEGIN
  DELETE FROM `postbox`.inbox
  WHERE consumer = name;

  DELETE FROM `postbox`.inbox_position
  WHERE consumer = name;

  DELETE FROM `postbox`.inbox_horizon
  WHERE consumer = name;
END;;

DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('inbox', 3, 'e37506546101e5b4', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- Expiry records each consumer's horizon.
--
-- MySQL cannot replace a routine atomically. A call between the DROP and the CREATE fails, and deletes nothing. It is
-- safe to repeat this step.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

DELIMITER ;;

-- Deletes the event ids that are older than the retention, in small batches. Each statement commits by itself, so the
-- horizons move first, and only the ids behind them are deleted.
CREATE PROCEDURE `postbox`.inbox_expire()
MODIFIES SQL DATA
BEGIN
  DECLARE oldest datetime DEFAULT utc_timestamp() - INTERVAL `postbox`.inbox_retention() DAY;

  REPEAT
    INSERT INTO `postbox`.inbox_horizon (consumer, forgotten_until)
    SELECT batch.consumer, max(batch.accepted_at)
    FROM (
      SELECT consumer, accepted_at
      FROM `postbox`.inbox
      WHERE accepted_at < oldest
      ORDER BY accepted_at
      LIMIT 1000
    ) batch
    GROUP BY batch.consumer
    ON DUPLICATE KEY UPDATE forgotten_until = forgotten_until;

    DELETE FROM `postbox`.inbox_horizon
    WHERE forgotten_until < (
      SELECT h.newest
      FROM (SELECT consumer, max(forgotten_until) AS newest FROM `postbox`.inbox_horizon GROUP BY consumer) h
      WHERE h.consumer = inbox_horizon.consumer
    )
    LIMIT 1000;

    DELETE FROM `postbox`.inbox
    WHERE accepted_at < oldest
      AND accepted_at <= (SELECT max(h.forgotten_until) FROM `postbox`.inbox_horizon h WHERE h.consumer = inbox.consumer)
    ORDER BY accepted_at
    LIMIT 1000;
  UNTIL row_count() < 1000 END REPEAT;
END;;

DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('inbox', 4, '1800c33eb3dd43a6', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- checksum: ce69b7da3d11856d
-- The receive queue. It needs the inbox. schema/current explains each table in its present form.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;
CREATE DATABASE IF NOT EXISTS `postbox`;

DELIMITER ;;

CREATE FUNCTION `postbox`.queue_uuid(id binary(16))
RETURNS char(36) CHARACTER SET utf8mb4
DETERMINISTIC NO SQL
RETURN insert(insert(insert(insert(lower(hex(id)), 9, 0, '-'), 14, 0, '-'), 19, 0, '-'), 24, 0, '-');;

CREATE PROCEDURE `postbox`.queue_append(name varbinary(255), this binary(16), old_id bigint, new_state varbinary(9))
MODIFIES SQL DATA
BEGIN
  DECLARE new_id bigint;

  UPDATE `postbox`.queue_receiver
  SET last_id = last_id + 1
  WHERE consumer = name;

  SELECT r.last_id INTO new_id
  FROM `postbox`.queue_receiver r
  WHERE r.consumer = name;

  UPDATE `postbox`.queue
  SET id = new_id, state = new_state, attempts = 0, retry_at = NULL
  WHERE consumer = name AND lane = this AND id = old_id;

  INSERT INTO `postbox`.queue_lane (consumer, lane, head, due_at)
  VALUES (name, this, new_id, utc_timestamp(6))
  ON DUPLICATE KEY UPDATE head = head;
END;;

CREATE PROCEDURE `postbox`.queue_promote(
  name      varbinary(255),
  this      binary(16),
  through   bigint,  -- missing numbers up to this one are given up; 0 gives up none
  OUT moved int
)
MODIFIES SQL DATA
BEGIN
  DECLARE reached, early_id, early_seq bigint;
  DECLARE blocks, is_dead boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET early_id = NULL;

  SET moved = 0;

  SELECT c.dead_blocks INTO blocks
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = name;

  SELECT p.seq INTO reached
  FROM `postbox`.queue_position p
  WHERE p.consumer = name AND p.lane = this;

  SET reached = coalesce(reached, 0);

  promoting: LOOP
    SELECT e.id, e.aggregate_seq, e.error IS NOT NULL INTO early_id, early_seq, is_dead
    FROM `postbox`.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = name AND e.state = 'early' AND e.lane = this
    ORDER BY e.aggregate_seq, e.id
    LIMIT 1;

    IF early_id IS NULL OR early_seq > through AND early_seq - 1 > reached THEN
      LEAVE promoting;
    ELSEIF early_seq <= reached THEN
      UPDATE `postbox`.queue
      SET state = 'skipped', error = 'the aggregate has already passed this aggregate_seq'
      WHERE consumer = name AND lane = this AND id = early_id;
    ELSE
      CALL `postbox`.queue_append(name, this, early_id, CASE
        WHEN NOT is_dead THEN 'new'
        WHEN blocks THEN 'dead'
        ELSE 'skipped'
      END);

      SET reached = early_seq,
        moved = moved + 1;
    END IF;
  END LOOP;

  IF moved > 0 THEN
    INSERT INTO `postbox`.queue_position (consumer, lane, seq)
    VALUES (name, this, reached)
    ON DUPLICATE KEY UPDATE seq = reached;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_expire(name varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE oldest datetime(6) DEFAULT utc_timestamp(6) - INTERVAL `postbox`.inbox_retention() DAY;

  DELETE FROM `postbox`.queue_applied
  WHERE consumer = name AND applied_at < utc_timestamp(6) - INTERVAL 1 DAY
  ORDER BY applied_at
  LIMIT 2000;

  DELETE FROM `postbox`.queue
  WHERE consumer = name AND state = 'discarded' AND received_at < oldest
  LIMIT 1000;
END;;

CREATE PROCEDURE `postbox`.take(consumer varchar(256) CHARACTER SET utf8mb4, max int)
MODIFIES SQL DATA
BEGIN
  DECLARE name varbinary(1024) DEFAULT consumer;
  DECLARE lease_id binary(16) DEFAULT unhex(replace(uuid(), '-', ''));
  DECLARE room int DEFAULT max;
  DECLARE size int DEFAULT 0;
  DECLARE bytes bigint DEFAULT 0;
  DECLARE picked longtext CHARACTER SET utf8mb4 DEFAULT '';
  DECLARE this binary(16);
  DECLARE start, patience bigint;
  DECLARE paused boolean;

  -- SET TRANSACTION raises this error inside a transaction, where START TRANSACTION would commit the caller's work.
  DECLARE EXIT HANDLER FOR 1568
    SIGNAL SQLSTATE 'PB010' SET MYSQL_ERRNO = 30010,
      MESSAGE_TEXT = 'take() needs a transaction of its own; hint: commit or roll back first';

  IF coalesce(max NOT BETWEEN 1 AND 10000, TRUE) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'max must be 1 to 10000';
  END IF;

  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  START TRANSACTION;
  BEGIN
    DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    -- Take the consumer's lock. The value only shows that the row exists.
    SELECT r.last_id INTO start
    FROM `postbox`.queue_receiver r
    WHERE r.consumer = name
    FOR UPDATE;

    SELECT c.lease_ms, c.is_paused INTO patience, paused
    FROM `postbox`.queue_consumer c
    WHERE c.consumer = name;

    IF start IS NULL OR patience IS NULL THEN
      SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
        MESSAGE_TEXT =
          'there is no such consumer; hint: use the name of a table [receive.NAME], and run `postbox migrate`';
    END IF;

    CALL `postbox`.queue_settle(name);

    lanes: WHILE room > 0 AND NOT paused DO
      SELECT l.lane, l.head INTO this, start
      FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_due)
      WHERE l.consumer = name AND l.due_at <= utc_timestamp(6)
      ORDER BY l.due_at
      LIMIT 1;

      IF this IS NULL THEN
        LEAVE lanes;
      END IF;

      CALL `postbox`.queue_lease_run(name, this, start, lease_id, room, size, bytes, picked);
    END WHILE;

    -- Retention runs about once per 500 events or calls, and so needs no scheduler.
    IF rand() * 500 < size + 1 THEN
      CALL `postbox`.queue_expire(name);
    END IF;

    IF size > 0 THEN
      INSERT INTO `postbox`.queue_lease (id, consumer, events, expires_at)
      VALUES (lease_id, name, size, utc_timestamp(6) + INTERVAL patience * 1000 MICROSECOND);
    END IF;

    COMMIT;

    -- The reply has its own transaction: a slow client must not hold the lock, and a session without autocommit must
    -- not be left in a transaction.
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    START TRANSACTION;

    SELECT `postbox`.queue_uuid(lease_id) AS lease,
      `postbox`.queue_uuid(e.event_id) AS event_id,
      e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
      e.content_type, e.headers, e.payload, e.topic, e.attempts, e.received_at
    FROM JSON_TABLE(
      concat('[', substr(picked, 2), ']'),
      '$[*]' COLUMNS (n FOR ORDINALITY, lane char(32) PATH '$[0]', id bigint PATH '$[1]')
    ) p
    STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = name AND e.lane = unhex(p.lane) AND e.id = p.id
    ORDER BY p.n;

    COMMIT;
  END;
END;;

CREATE FUNCTION `postbox`.complete(lease varchar(37) CHARACTER SET utf8mb4)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);

  UPDATE `postbox`.queue_lease
  SET state = 'done', ended_at = utc_timestamp(6)
  WHERE id = lease_id AND state = 'open';

  IF row_count() <> 1 THEN
    SIGNAL SQLSTATE 'PB009' SET MYSQL_ERRNO = 30009,
      MESSAGE_TEXT =
        'the lease has ended; hint: roll back, and call complete() once for each lease, first in the transaction';
  END IF;

  RETURN TRUE;
END;;

CREATE FUNCTION `postbox`.fail(lease varchar(37) CHARACTER SET utf8mb4, error longtext CHARACTER SET utf8mb4)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);

  UPDATE `postbox`.queue_lease s
  SET s.state = 'failed', s.error = left(coalesce(error, 'the handler failed'), 4000)
  WHERE s.id = lease_id AND s.state = 'open';

  RETURN row_count() = 1;
END;;

CREATE FUNCTION `postbox`.defer(
  lease   varchar(37) CHARACTER SET utf8mb4,
  seconds double,
  reason  longtext CHARACTER SET utf8mb4
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);

  IF coalesce(seconds NOT BETWEEN 0 AND 2592000, TRUE) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'seconds must be 0 to 2592000 (30 days)';
  END IF;

  UPDATE `postbox`.queue_lease s
  SET s.state = 'deferred',
    s.retry_at = utc_timestamp(6) + INTERVAL round(seconds * 1000000) MICROSECOND,
    s.error = left(reason, 4000)
  WHERE s.id = lease_id AND s.state = 'open';

  RETURN row_count() = 1;
END;;


DELIMITER ;

-- Each consumer's policy. The receiver stores it from its configuration.
CREATE TABLE `postbox`.queue_consumer (
  consumer       varbinary(255) NOT NULL PRIMARY KEY,
  attempts_max   int     NOT NULL,
  backoff_ms     bigint  NOT NULL,
  backoff_max_ms bigint  NOT NULL,
  lease_ms       bigint  NOT NULL,                                -- the time between take() and complete()
  dead_blocks    boolean NOT NULL,
  is_paused      boolean NOT NULL DEFAULT FALSE
) ENGINE = InnoDB;

-- The active receiver and its counters.
CREATE TABLE `postbox`.queue_receiver (
  consumer   varbinary(255) NOT NULL PRIMARY KEY,
  last_id    bigint NOT NULL DEFAULT 0,
  received   bigint NOT NULL DEFAULT 0,
  duplicates bigint NOT NULL DEFAULT 0,
  owner      text,
  term       varbinary(36),                                       -- random, because a counter could repeat after a failover
  expires_us bigint NOT NULL DEFAULT 0,                           -- microseconds since 1970
  topics     mediumtext,                                          -- a JSON array of the topics that have been read before
  backlog    bigint,                                              -- the messages that wait in the broker
  error      text
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The events that are not applied yet. A lane is a hash of the aggregate.
--   In their lane:  new; suspect (was in a failed transaction, and runs alone); dead (blocks the lane)
--   Outside it:     skipped (dead, but does not block); early (waits for a lower aggregate_seq); discarded; reread
CREATE TABLE `postbox`.queue (
  consumer       varbinary(255) NOT NULL,
  lane           binary(16)     NOT NULL,
  id             bigint         NOT NULL,
  event_id       binary(16)     NOT NULL,
  state          varbinary(9)   NOT NULL,
  is_raw         boolean        NOT NULL,                         -- an undecodable message, which a retry decodes again
  received_at    datetime(6)    NOT NULL,
  attempts       int            NOT NULL DEFAULT 0,               -- failures while running alone
  retry_at       datetime(6),
  aggregate_seq  bigint,
  schema_version int            NOT NULL,
  topic          longtext       NOT NULL,
  event_type     longtext       NOT NULL,
  aggregate_type longtext       NOT NULL,
  aggregate_id   longtext       NOT NULL,
  content_type   longtext       NOT NULL,
  headers        longtext       NOT NULL,
  error          text,
  payload        longblob,
  PRIMARY KEY (consumer, lane, id),
  KEY queue_state (consumer, state, lane, aggregate_seq, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- One row for each lane that has events. While it is leased, the lease covers the events from `head` to `last`.
CREATE TABLE `postbox`.queue_lane (
  consumer varbinary(255) NOT NULL,
  lane     binary(16)     NOT NULL,
  head     bigint         NOT NULL,                               -- no event in the lane has a lower id
  due_at   datetime(6),                                           -- null while leased, the year 9999 while blocked
  lease    binary(16),
  last     bigint,
  PRIMARY KEY (consumer, lane),
  KEY queue_lane_due (consumer, due_at),
  KEY queue_lane_lease (lease)
) ENGINE = InnoDB;

-- One row for each batch in progress. It has no other index, so that a handler locks nothing but this row.
CREATE TABLE `postbox`.queue_lease (
  id         binary(16)     NOT NULL PRIMARY KEY,
  consumer   varbinary(255) NOT NULL,
  events     int            NOT NULL,
  expires_at datetime(6)    NOT NULL,                             -- has no effect while a handler holds the row's lock
  is_overdue boolean        NOT NULL DEFAULT FALSE,
  state      varbinary(8)   NOT NULL DEFAULT 'open',              -- open, done, failed or deferred
  ended_at   datetime(6),
  retry_at   datetime(6),
  error      text
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- For consumers that require aggregate_seq order: the last number that has entered each lane.
CREATE TABLE `postbox`.queue_position (
  consumer varbinary(255) NOT NULL,
  lane     binary(16)     NOT NULL,
  seq      bigint         NOT NULL,
  PRIMARY KEY (consumer, lane)
) ENGINE = InnoDB;

-- When each event of the last day was applied, for `postbox trace`.
CREATE TABLE `postbox`.queue_applied (
  consumer   varbinary(255) NOT NULL,
  applied_at datetime(6)    NOT NULL,
  event_id   binary(16)     NOT NULL,
  PRIMARY KEY (consumer, applied_at, event_id)
) ENGINE = InnoDB;

-- The log of retries, discards and pauses.
CREATE TABLE `postbox`.queue_operation (
  id        bigint         NOT NULL AUTO_INCREMENT PRIMARY KEY,
  at        datetime(6)    NOT NULL,
  verb      varbinary(7)   NOT NULL,
  consumer  varbinary(255) NOT NULL,
  selection mediumtext     NOT NULL,
  events    bigint         NOT NULL,
  who       text           NOT NULL,
  why       mediumtext
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The queue as operators see it. `state` is pending, waiting, retry, dead, early, discarded or applied.
CREATE VIEW `postbox`.queue_event AS
SELECT e.consumer, e.lane, e.id, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
  e.content_type, e.headers, e.payload, e.topic, e.received_at, e.attempts, e.retry_at, e.error, s.ended_at AS applied_at,
  CASE
    WHEN e.state IN ('dead', 'skipped') THEN 'dead'
    WHEN e.state = 'early' THEN 'early'
    WHEN e.state = 'discarded' THEN 'discarded'
    WHEN e.state = 'reread' THEN 'pending'
    WHEN s.id IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN l.due_at > utc_timestamp(6) THEN 'waiting'
    ELSE 'pending'
  END COLLATE utf8mb4_bin AS state
FROM `postbox`.queue e
LEFT JOIN `postbox`.queue_lane l ON l.consumer = e.consumer AND l.lane = e.lane
LEFT JOIN `postbox`.queue_lease s ON s.id = l.lease AND s.state = 'done' AND e.id BETWEEN l.head AND l.last;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 1, 'ce69b7da3d11856d', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- checksum: 55bc411ae84245ff
-- The heartbeats and the leases of the libraries' workers.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- The server cannot refuse a handler's commit. A library does that where it sees the call.
ALTER TABLE `postbox`.queue_consumer
  ADD COLUMN refuses_commit boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN event_types    mediumtext CHARACTER SET utf8mb4;     -- a JSON array, or null for all types
ALTER TABLE `postbox`.queue_consumer
  ALTER COLUMN refuses_commit SET DEFAULT TRUE;

-- If another transaction can see `started_by` in an open lease, the handler has committed by itself.
ALTER TABLE `postbox`.queue_lease
  ADD COLUMN worker     binary(16),                               -- null for a lease from take()
  ADD COLUMN taken_at   datetime(6),
  ADD COLUMN is_trial   boolean NOT NULL DEFAULT FALSE,           -- its event was abandoned before
  ADD COLUMN started_by bigint unsigned,                          -- the handler's connection id
  ADD COLUMN outcome    varbinary(9);                             -- from end_lease()

ALTER TABLE `postbox`.queue
  ADD COLUMN last_outcome varbinary(9);                           -- `abandoned`, `unhandled`, or null for any other

-- Each worker's last heartbeat.
CREATE TABLE `postbox`.queue_worker (
  consumer    varbinary(255) NOT NULL,
  id          binary(16)     NOT NULL,
  name        varchar(200)   NOT NULL,
  concurrency int            NOT NULL,
  held        mediumtext     NOT NULL,
  started_at  datetime(6)    NOT NULL,
  seen_at     datetime(6)    NOT NULL,
  PRIMARY KEY (consumer, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- Totals for operators. The failures of workers that call take() are not counted.
CREATE TABLE `postbox`.queue_counter (
  consumer varbinary(255) NOT NULL PRIMARY KEY,
  failures bigint NOT NULL DEFAULT 0,
  ignored  bigint NOT NULL DEFAULT 0                              -- events whose type the consumer does not list
) ENGINE = InnoDB;

DELIMITER ;;

CREATE PROCEDURE `postbox`.queue_count(name varbinary(255), more_failures bigint, more_ignored bigint)
MODIFIES SQL DATA
INSERT INTO `postbox`.queue_counter (consumer, failures, ignored)
VALUES (name, more_failures, more_ignored)
ON DUPLICATE KEY UPDATE failures = failures + more_failures, ignored = ignored + more_ignored;;

CREATE PROCEDURE `postbox`.queue_begin()
MODIFIES SQL DATA
BEGIN
  -- SET TRANSACTION raises this error inside a transaction, where START TRANSACTION would commit the caller's work.
  DECLARE EXIT HANDLER FOR 1568
    SIGNAL SQLSTATE 'PB010' SET MYSQL_ERRNO = 30010,
      MESSAGE_TEXT = 'this procedure needs a transaction of its own; hint: commit or roll back first';

  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  START TRANSACTION;
END;;

CREATE PROCEDURE `postbox`.queue_lock(name varbinary(1024))
MODIFIES SQL DATA
BEGIN
  DECLARE locked int;

  SELECT count(*) INTO locked
  FROM `postbox`.queue_receiver r
  WHERE r.consumer = name
  FOR UPDATE;

  IF locked = 0 THEN
    SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
      MESSAGE_TEXT =
        'there is no such consumer; hint: use the name of a table [receive.NAME], and run `postbox migrate`';
  END IF;
END;;

CREATE PROCEDURE `postbox`.leave_queue(
  name   varchar(256) CHARACTER SET utf8mb4,
  worker varchar(37) CHARACTER SET utf8mb4,
  held   mediumtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(1024) DEFAULT name;
  DECLARE caller binary(16) DEFAULT `postbox`.id_of(worker);

  CALL `postbox`.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    CALL `postbox`.queue_lock(who);
    CALL `postbox`.queue_sweep(who, caller, held);

    DELETE FROM `postbox`.queue_worker
    WHERE consumer = who AND id = caller;

    COMMIT;
  END;
END;;

CREATE PROCEDURE `postbox`.begin_lease(lease varchar(37) CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);

  -- If the handler commits this change by itself, the lease must not expire and run again.
  UPDATE `postbox`.queue_lease
  SET started_by = connection_id(), expires_at = '9999-12-31'
  WHERE id = lease_id AND state = 'open' AND started_by IS NULL AND outcome IS NULL;

  IF row_count() <> 1 THEN
    SIGNAL SQLSTATE 'PB009' SET MYSQL_ERRNO = 30009,
      MESSAGE_TEXT = 'the lease has ended; hint: roll back, and do not run the handler';
  END IF;

  -- A savepoint ends with its transaction, so it shows finish_lease() whether the transaction is still the same.
  SAVEPOINT postbox_handler;
END;;

CREATE PROCEDURE `postbox`.finish_lease(lease varchar(37) CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);
  DECLARE is_intact int DEFAULT 1;
  DECLARE CONTINUE HANDLER FOR 1305 SET is_intact = 0;  -- the savepoint does not exist

  RELEASE SAVEPOINT postbox_handler;

  UPDATE `postbox`.queue_lease
  SET state = 'done', ended_at = utc_timestamp(6)
  WHERE id = lease_id AND state = 'open' AND started_by IS NOT NULL AND outcome IS NULL;

  IF row_count() <> 1 THEN
    SIGNAL SQLSTATE 'PB014' SET MYSQL_ERRNO = 30014,
      MESSAGE_TEXT =
        'the transaction ended before the handler returned; hint: do not roll back, and do not catch a deadlock';
  END IF;

  SELECT is_intact;
END;;

CREATE PROCEDURE `postbox`.queue_try_end(
  lease_id   binary(16),
  verdict    varbinary(9),
  reason     longtext CHARACTER SET utf8mb4,
  seconds    double,
  OUT holder bigint unsigned
)
MODIFIES SQL DATA
BEGIN
  DECLARE locked int;

  CALL `postbox`.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    SELECT count(*) INTO locked
    FROM `postbox`.queue_lease s
    WHERE s.id = lease_id
    FOR UPDATE SKIP LOCKED;

    IF locked THEN
      UPDATE `postbox`.queue_lease
      SET outcome = verdict,
        error = left(coalesce(reason, 'the handler gave no reason'), 4000),
        expires_at = '9999-12-31',
        retry_at = utc_timestamp(6) + INTERVAL round(seconds * 1000000) MICROSECOND
      WHERE id = lease_id AND state = 'open' AND outcome IS NULL;
    ELSE
      COMMIT;

      -- Only an uncommitted read shows the connection id that begin_lease() wrote.
      SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
      START TRANSACTION;

      SELECT max(coalesce(s.started_by, 0)) INTO holder
      FROM `postbox`.queue_lease s
      WHERE s.id = lease_id;
    END IF;

    COMMIT;
  END;
END;;

CREATE PROCEDURE `postbox`.check_lease(lease varchar(37) CHARACTER SET utf8mb4)
READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);

  -- An uncommitted read shows what begin_lease() wrote, until that is rolled back.
  SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
  START TRANSACTION;

  SELECT count(*) = 0 AS is_lost
  FROM `postbox`.queue_lease s
  WHERE s.id = lease_id AND s.started_by IS NOT NULL;

  COMMIT;
END;;


DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 2, '55bc411ae84245ff', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- checksum: 5154019171b7c82a
-- The receiver's position in each topic, and the rules by which it finds an event's fields. The PostgreSQL migration with this
-- name explains both. This one also stores events above max_allowed_packet, and releases early events in steps.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

ALTER TABLE `postbox`.queue_consumer
  ADD COLUMN recognition    varbinary(16) NOT NULL DEFAULT 'legacy',
  ADD COLUMN id_field       blob,
  ADD COLUMN ids_changed_us bigint;

CREATE TABLE `postbox`.queue_topic (
  consumer  varbinary(255)  NOT NULL,
  topic     varbinary(2048) NOT NULL,
  revision  bigint          NOT NULL DEFAULT 0,
  broker    text,
  position  mediumtext,
  stored_in text,
  notice    text,
  notice_us bigint,
  PRIMARY KEY (consumer, topic)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The key finds an event that has stayed for longer than its row in the inbox.
ALTER TABLE `postbox`.queue
  ADD COLUMN is_in_pieces boolean NOT NULL DEFAULT FALSE,
  ADD CONSTRAINT queue_pieces_stay_dead CHECK (NOT is_in_pieces OR state IN ('dead', 'skipped', 'early', 'discarded')),
  ADD KEY queue_event_id (event_id);

-- The headers and the payload of a dead event that no statement can carry. `postbox events retry` joins them.
CREATE TABLE `postbox`.queue_piece (
  consumer varbinary(255) NOT NULL,
  event_id binary(16)     NOT NULL,
  part     varbinary(7)   NOT NULL,                               -- `headers` or `payload`
  number   int            NOT NULL,
  bytes    mediumblob     NOT NULL,
  PRIMARY KEY (consumer, event_id, part, number)
) ENGINE = InnoDB;

DELIMITER ;;

CREATE PROCEDURE `postbox`.queue_promote_some(
  name        varbinary(255),
  this        binary(16),
  through     bigint,
  INOUT room  int,  -- each event uses one; if none is left, more events may be ready
  INOUT moved int
)
MODIFIES SQL DATA
promoting: BEGIN
  DECLARE reached, early_id, early_seq, old_last, new_last bigint;
  DECLARE is_dead boolean;
  DECLARE dead varbinary(9);
  DECLARE early CURSOR FOR
    SELECT e.id, e.aggregate_seq, e.error IS NOT NULL
    FROM `postbox`.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = name AND e.state = 'early' AND e.lane = this
    ORDER BY e.aggregate_seq, e.id
    LIMIT room;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET early_seq = NULL;

  SELECT coalesce(max(p.seq), 0) INTO reached
  FROM `postbox`.queue_position p
  WHERE p.consumer = name AND p.lane = this;

  -- Opening the cursor reads all its rows, so first check that an event can move.
  SELECT min(e.aggregate_seq) INTO early_seq
  FROM `postbox`.queue e FORCE INDEX (queue_state)
  WHERE e.consumer = name AND e.state = 'early' AND e.lane = this;

  IF room = 0 OR early_seq IS NULL OR early_seq > through AND early_seq - 1 > reached THEN
    LEAVE promoting;
  END IF;

  SELECT r.last_id, r.last_id, IF(c.dead_blocks, 'dead', 'skipped') INTO old_last, new_last, dead
  FROM `postbox`.queue_receiver r
  JOIN `postbox`.queue_consumer c ON c.consumer = r.consumer
  WHERE r.consumer = name;

  OPEN early;
  events: LOOP
    FETCH early INTO early_id, early_seq, is_dead;

    IF early_seq IS NULL OR early_seq > through AND early_seq - 1 > reached THEN
      LEAVE events;
    ELSEIF early_seq <= reached THEN
      UPDATE `postbox`.queue
      SET state = 'skipped', error = 'the aggregate has already passed this aggregate_seq'
      WHERE consumer = name AND lane = this AND id = early_id;
    ELSE
      SET new_last = new_last + 1,
        reached = early_seq,
        moved = moved + 1;

      UPDATE `postbox`.queue
      SET id = new_last, state = IF(is_dead, dead, 'new')
      WHERE consumer = name AND lane = this AND id = early_id;
    END IF;

    SET room = room - 1;
  END LOOP;
  CLOSE early;

  IF new_last > old_last THEN
    UPDATE `postbox`.queue_receiver
    SET last_id = new_last
    WHERE consumer = name;

    INSERT INTO `postbox`.queue_position (consumer, lane, seq)
    VALUES (name, this, reached)
    ON DUPLICATE KEY UPDATE seq = reached;

    INSERT INTO `postbox`.queue_lane (consumer, lane, head, due_at)
    VALUES (name, this, old_last + 1, utc_timestamp(6))
    ON DUPLICATE KEY UPDATE head = head;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_retry_early(name varbinary(255), this binary(16), event bigint)
MODIFIES SQL DATA
BEGIN
  DECLARE through bigint;
  DECLARE room, changed int DEFAULT 0;

  CALL `postbox`.queue_lock(name);

  SELECT max(e.aggregate_seq) INTO through
  FROM `postbox`.queue e FORCE INDEX (PRIMARY)
  WHERE e.consumer = name AND e.lane = this AND e.id = event AND e.state = 'early';

  WHILE through IS NOT NULL AND room = 0 DO
    SET room = 2000;
    CALL `postbox`.queue_promote_some(name, this, through, room, changed);
  END WHILE;

  SELECT changed;
END;;


DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 3, '5154019171b7c82a', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- checksum: f801277706495e81
-- Consumers that need no configuration file. A stream without a sink delivers each event to every subscribed consumer.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Null for a consumer that has never subscribed.
ALTER TABLE `postbox`.queue_consumer
  ADD COLUMN is_subscribed boolean;

DELIMITER ;;

CREATE PROCEDURE `postbox`.unsubscribe(name text CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who blob DEFAULT name;

  IF NOT EXISTS (
    SELECT 1
    FROM `postbox`.queue_consumer c
    WHERE c.consumer = who
  ) THEN
    SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
      MESSAGE_TEXT = 'there is no such consumer; hint: `postbox status` lists the consumers';
  END IF;

  UPDATE `postbox`.queue_consumer c
  SET c.is_subscribed = FALSE
  WHERE c.consumer = who AND c.is_subscribed;
END;;


DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 4, 'f801277706495e81', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- checksum: 9894763c2a8bb1dd
-- The consumers' declarations, and the events that they have ignored. It needs version 3 of the inbox.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Earlier versions have not recorded what expired. If a consumer has fewer ids than it has received events, assume that
-- everything beyond the retention has. Assume the same where counting would hold up the migration.
INSERT IGNORE INTO `postbox`.inbox_horizon (consumer, forgotten_until)
SELECT consumer, utc_timestamp() - INTERVAL `postbox`.inbox_retention() DAY
FROM `postbox`.queue_receiver r
WHERE r.received > 100000 OR r.received > (
  SELECT count(*)
  FROM `postbox`.inbox i
  WHERE i.consumer = r.consumer);

-- The existing consumers get the revision 0, and new ones 1.
ALTER TABLE `postbox`.queue_consumer
  ADD COLUMN renamed_to varbinary(255),
  ADD COLUMN revision   bigint NOT NULL DEFAULT 0;

ALTER TABLE `postbox`.queue_consumer
  ALTER COLUMN revision SET DEFAULT 1,
  ALTER COLUMN refuses_commit SET DEFAULT FALSE;

ALTER TABLE `postbox`.queue
  ADD COLUMN conflicts bigint NOT NULL DEFAULT 0,
  ADD COLUMN digest    bigint;

-- What each process has declared about a consumer. The consumer gets whatever any declaration asks for, so an old
-- replica takes nothing away from a new one.
CREATE TABLE `postbox`.queue_declaration (
  consumer      varbinary(255) NOT NULL,
  declarer      binary(16)     NOT NULL,  -- random for each process; a worker uses its id
  kind          varbinary(8)   NOT NULL,  -- `file`, `option` (--consumer), `worker` or `sql`
  options       mediumtext     NOT NULL,  -- a JSON object; see declare_consumer()
  declared_us   bigint         NOT NULL,
  first_us      bigint         NOT NULL,  -- when any process first declared these options
  live_until_us bigint         NOT NULL,  -- a relay extends this; a worker's heartbeats count too
  replaced_us   bigint,                   -- since when its process is gone, while another runs
  lapsed_us     bigint,

  PRIMARY KEY (consumer, declarer)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The events in the inbox that were passed over because of their type. Such an event is no duplicate once the consumer
-- wants its type. A relay or a receiver deletes a row after the inbox's retention.
CREATE TABLE `postbox`.queue_ignored (
  consumer   varbinary(255)  NOT NULL,
  event_id   binary(16)      NOT NULL,
  event_type varbinary(1020) NOT NULL,  -- its first 255 characters
  ignored_at datetime(6)     NOT NULL,

  PRIMARY KEY (consumer, event_id),
  KEY queue_ignored_type (consumer, event_type, ignored_at),
  KEY queue_ignored_age (ignored_at)
) ENGINE = InnoDB;

DELIMITER ;;

CREATE PROCEDURE `postbox`.queue_finish(caller binary(16), leases mediumtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id binary(16);
  DECLARE remaining int DEFAULT json_length(leases);

  -- A join could scan the table, and wait for a handler's lock.
  WHILE remaining > 0 DO
    SET remaining = remaining - 1;
    SET lease_id = `postbox`.id_of(json_unquote(json_extract(leases, concat('$[', remaining, ']'))));

    UPDATE `postbox`.queue_lease
    SET state = 'done', ended_at = utc_timestamp(6)
    WHERE id = lease_id AND worker = caller AND state = 'open' AND outcome IS NULL;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_find_lost(
  leases          mediumtext CHARACTER SET utf8mb4,
  has_transaction boolean,
  INOUT lost      mediumtext CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE lease varchar(37) CHARACTER SET utf8mb4;
  DECLARE lease_id binary(16);
  DECLARE is_lost boolean;
  DECLARE remaining int DEFAULT json_length(leases);

  WHILE remaining > 0 DO
    SET remaining = remaining - 1;
    SET lease = json_unquote(json_extract(leases, concat('$[', remaining, ']')));
    SET lease_id = `postbox`.id_of(lease);

    -- An uncommitted read shows what begin_lease() wrote, until that is rolled back.
    SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
    START TRANSACTION;

    SELECT count(*) = 0 INTO is_lost
    FROM `postbox`.queue_lease s
    WHERE s.id = lease_id AND (s.started_by IS NOT NULL OR NOT has_transaction);

    COMMIT;

    IF is_lost THEN
      SET lost = json_array_append(lost, '$', lease);
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_count_conflict(lease_id binary(16), OUT total bigint)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE this binary(16);
  DECLARE first_id bigint;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SET total = 1;

  CALL `postbox`.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    SELECT l.consumer, l.lane, l.head INTO who, this, first_id
    FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id
    LIMIT 1;

    IF who IS NOT NULL THEN
      CALL `postbox`.queue_lock(who);

      UPDATE `postbox`.queue
      SET conflicts = conflicts + 1
      WHERE consumer = who AND lane = this AND id = first_id;

      SELECT e.conflicts INTO total
      FROM `postbox`.queue e
      WHERE e.consumer = who AND e.lane = this AND e.id = first_id;
    END IF;

    COMMIT;
  END;
END;;

CREATE PROCEDURE `postbox`.queue_timeout_hint(lease_id binary(16), OUT note text CHARACTER SET utf8mb4)
READS SQL DATA
BEGIN
  DECLARE age bigint;

  -- Only MariaDB has these two variables, and MySQL would refuse a routine that names them.
  SET @postbox_idle = 0, @postbox_idle_write = 0;
  IF locate('MariaDB', version()) THEN
    PREPARE postbox_timeouts
      FROM 'SET @postbox_idle = @@idle_transaction_timeout, @postbox_idle_write = @@idle_write_transaction_timeout';
    EXECUTE postbox_timeouts;
    DEALLOCATE PREPARE postbox_timeouts;
  END IF;

  CALL `postbox`.queue_begin();

  SELECT max(timestampdiff(SECOND, s.taken_at, utc_timestamp(6))) INTO age
  FROM `postbox`.queue_lease s
  WHERE s.id = lease_id;

  COMMIT;

  SET note = concat(
    'the handler ran for longer than the server''s ',
    CASE
      WHEN @postbox_idle_write BETWEEN 1 AND age THEN 'idle_write_transaction_timeout'
      WHEN @postbox_idle BETWEEN 1 AND age THEN 'idle_transaction_timeout'
      WHEN @@wait_timeout <= age THEN 'wait_timeout'
    END,
    '; hint: make slow calls in a handler without a transaction, or raise that setting'
  );
END;;


DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 5, '9894763c2a8bb1dd', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- checksum: 64934f63929ac31e
-- Changes only routines. It is safe to repeat this step.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

DELIMITER ;;

CREATE PROCEDURE `postbox`.queue_sweep(
  name    varbinary(255),
  caller  binary(16),                       -- the calling worker, or null
  holding mediumtext CHARACTER SET utf8mb4  -- its leases, like `held` in dispatch_leases()
)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id, taker binary(16);
  DECLARE verdict varbinary(9);
  DECLARE has_committed, overdue, is_dropped, is_orphan, is_alive boolean;
  DECLARE ended datetime(6);
  DECLARE term_ms bigint;

  -- An extended lease is due a second before it expires, so that is_drained() still waits for it then.
  DECLARE candidates CURSOR FOR
    SELECT c.id, c.dropped
    FROM (
      SELECT s.id, s.state, s.worker, s.outcome, s.started_by, s.expires_at, s.is_overdue,
        (s.worker = caller) IS TRUE
          AND NOT json_contains_path(holding, 'one', concat('$."', `postbox`.queue_uuid(s.id), '"')) AS dropped
      FROM `postbox`.queue_lease s
      WHERE s.consumer = name
    ) c
    WHERE c.state <> 'open'
      OR c.dropped
      OR c.outcome IS NOT NULL
      OR c.started_by IS NOT NULL
      OR c.expires_at <= utc_timestamp(6) + INTERVAL IF(c.worker IS NULL AND NOT c.is_overdue, 0, 1) SECOND;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET lease_id = NULL;

  SELECT c.lease_ms INTO term_ms
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = name;

  OPEN candidates;
  leases: LOOP
    FETCH candidates INTO lease_id, is_dropped;

    IF lease_id IS NULL THEN
      LEAVE leases;
    END IF;

    SELECT s.worker, IF(s.state = 'open', s.outcome, s.state), s.started_by IS NOT NULL, s.is_overdue, s.ended_at
    INTO taker, verdict, has_committed, overdue, ended
    FROM `postbox`.queue_lease s
    WHERE s.id = lease_id
    FOR UPDATE SKIP LOCKED;

    IF lease_id IS NULL THEN
      -- The row is locked, so its handler is running.
      ITERATE leases;
    END IF;

    -- If the lanes were deleted, this lease is the only sign that some events are applied. It stays for `postbox repair`.
    SELECT (verdict IN ('done', 'ended') OR has_committed) AND count(*) = 0 INTO is_orphan
    FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id;

    IF is_orphan THEN
      SELECT EXISTS (
        SELECT 1
        FROM `postbox`.queue e
        LEFT JOIN `postbox`.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = e.consumer AND l.lane = e.lane
        WHERE e.consumer = name AND e.state IN ('new', 'suspect') AND (l.head IS NULL OR e.id < l.head))
      INTO is_orphan;
    END IF;

    IF is_orphan THEN
      ITERATE leases;
    ELSEIF verdict = 'done' THEN
      CALL `postbox`.queue_apply(name, lease_id, ended);
      ITERATE leases;
    END IF;

    -- A handler that has committed holds no lock, and giving it up makes its event dead. It therefore gets more time.
    SELECT count(*) INTO is_alive
    FROM `postbox`.queue_worker w
    WHERE w.consumer = name AND w.id = taker
      AND w.seen_at
        > utc_timestamp(6) - INTERVAL greatest(term_ms * IF(has_committed, 10, 1), 3000) * 1000 MICROSECOND;

    IF verdict IS NOT NULL OR is_dropped OR NOT is_alive AND (overdue OR has_committed) THEN
      CALL `postbox`.queue_close(name, lease_id, CASE
        WHEN has_committed THEN 'ended'
        WHEN verdict IS NOT NULL THEN verdict
        WHEN is_dropped THEN 'released'
        WHEN taker IS NULL THEN 'failed'
        ELSE 'abandoned'
      END);
    ELSEIF NOT has_committed THEN
      -- Even a silent worker gets another second, because its slow handler may have rolled back just now.
      UPDATE `postbox`.queue_lease
      SET is_overdue = NOT is_alive,
        expires_at = utc_timestamp(6) + INTERVAL 1 SECOND
          + INTERVAL IF(taker IS NULL, least(term_ms, 1000), 1000) * 1000 MICROSECOND
      WHERE id = lease_id;
    END IF;
  END LOOP;
  CLOSE candidates;
END;;


DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 6, '64934f63929ac31e', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- checksum: 663fd136d090a613
-- Events without a handler.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Workers wait behind the ALTER, so a long transaction or a dump must make it fail soon.
SET @postbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = 2;

ALTER TABLE `postbox`.queue_worker
  ADD COLUMN event_types mediumtext,
  ADD COLUMN revision    bigint;

SET lock_wait_timeout = @postbox_lock_wait;

CREATE TABLE `postbox`.queue_unhandled (
  consumer    varbinary(255)  NOT NULL,
  event_type  varbinary(1020) NOT NULL,
  since       datetime(6)     NOT NULL,
  lane        binary(16),                              -- with `id`, the event that has had no handler since then
  id          bigint,
  is_reported boolean         NOT NULL DEFAULT FALSE,  -- a worker that declares no types got an event, and had no handler
  aside_at    datetime(6),                             -- when an event last stepped aside
  return_from binary(16),                              -- the lane at which queue_return() continues

  PRIMARY KEY (consumer, event_type)
) ENGINE = InnoDB;

DELIMITER ;;

CREATE PROCEDURE `postbox`.queue_check_options(given longtext CHARACTER SET utf8mb4)
NO SQL
BEGIN
  DECLARE item longtext CHARACTER SET utf8mb4;
  DECLARE backslash char(1) CHARACTER SET utf8mb4 DEFAULT char(92);
  DECLARE place int DEFAULT 0;

  IF (length(given) <= 262144 AND json_valid(given) AND given REGEXP '^[[:space:]]*[{]') IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options must be a JSON object of up to 256 KiB, such as {"event_types": ["order.paid"]}';
  END IF;

  -- MariaDB accepts any character after a backslash. Here, a tilde stands for each backslash that begins an escape.
  SET item = replace(replace(replace(given, '~', '-'), repeat(backslash, 2), ''), backslash, '~');
  IF item REGEXP '(?-i)~[^"/bfnrtu]' THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options are not a valid JSON object; hint: in an SQL literal, write each backslash four times';
  END IF;

  -- MariaDB keeps a key that is repeated, and would check only its first value.
  IF json_length(given) <> json_length(json_keys(given)) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options repeat a key';
  END IF;

  WHILE place < json_length(given) DO
    SET item = json_unquote(json_extract(json_keys(given), concat('$[', place, ']'))),
      place = place + 1;
    CALL `postbox`.queue_check_option(given, left(item, 100));
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_add_names(
  INOUT list longtext CHARACTER SET utf8mb4,
  items      longtext CHARACTER SET utf8mb4,
  allowed    longtext CHARACTER SET utf8mb4
)
NO SQL
BEGIN
  DECLARE item longtext CHARACTER SET utf8mb4;
  DECLARE place int DEFAULT 0;
  DECLARE size int DEFAULT json_length(nullif(items, 'null'));

  WHILE place < size DO
    SET item = json_quote(json_unquote(json_extract(items, concat('$[', place, ']')))),
      place = place + 1;

    IF NOT json_contains(list, item) AND (allowed IS NULL OR json_contains(allowed, item)) THEN
      SET list = json_merge_preserve(list, item);
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_skip_downtime(who varbinary(255))
MODIFIES SQL DATA
UPDATE `postbox`.queue_unhandled u
STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
SET u.since = utc_timestamp(6) - INTERVAL greatest(timestampdiff(SECOND, u.since, e.retry_at), 0) SECOND
WHERE u.consumer = who AND u.aside_at IS NULL AND e.retry_at IS NOT NULL;;

CREATE PROCEDURE `postbox`.queue_return(who varbinary(255), late longtext CHARACTER SET utf8mb4, max int)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE start, this varbinary(16);
  DECLARE has_aside, is_leased boolean;
  DECLARE place, visited int DEFAULT 0;
  DECLARE moment datetime(6) DEFAULT utc_timestamp(6);
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  IF late <> '[]' THEN
    UPDATE `postbox`.queue_lane l FORCE INDEX (queue_lane_due)
    STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
    SET l.due_at = moment
    WHERE l.consumer = who AND l.due_at BETWEEN moment AND moment + INTERVAL 6 SECOND
      AND e.last_outcome = 'unhandled'
      AND json_contains(late, json_quote(e.event_type));
  END IF;

  WHILE place < json_length(late) DO
    SET type = json_unquote(json_extract(late, concat('$[', place, ']'))),
      place = place + 1,
      visited = 0;

    SELECT u.return_from, u.aside_at IS NOT NULL INTO start, has_aside
    FROM `postbox`.queue_unhandled u
    WHERE u.consumer = who AND u.event_type = type;

    SET this = coalesce(start, '');

    lanes: WHILE has_aside AND visited < max DO
      SELECT e.lane, l.lease IS NOT NULL INTO this, is_leased
      FROM `postbox`.queue e FORCE INDEX (queue_state)
      LEFT JOIN `postbox`.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = e.consumer AND l.lane = e.lane
      WHERE e.consumer = who AND e.state = 'aside' AND e.lane > this AND CAST(e.event_type AS binary) = type
      ORDER BY e.lane
      LIMIT 1;

      IF this IS NULL THEN
        LEAVE lanes;
      ELSEIF NOT is_leased THEN
        CALL `postbox`.queue_return_lane(who, this, late);
      END IF;

      SET visited = visited + 1;
    END WHILE;

    -- After the last lane, another round looks for those that were leased.
    IF visited = 0 AND start IS NULL THEN
      DELETE FROM `postbox`.queue_unhandled
      WHERE consumer = who AND event_type = type;
    ELSE
      UPDATE `postbox`.queue_unhandled
      SET since = moment, return_from = this
      WHERE consumer = who AND event_type = type;
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_find_aside(who varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE listed int;

  -- No index has the types, so the search runs only if none is listed.
  SELECT count(u.aside_at) INTO listed
  FROM `postbox`.queue_unhandled u
  WHERE u.consumer = who;

  IF listed = 0 THEN
    REPLACE INTO `postbox`.queue_unhandled (consumer, event_type, since, aside_at)
    SELECT DISTINCT who, CAST(left(e.event_type, 255) AS binary), utc_timestamp(6), utc_timestamp(6)
    FROM `postbox`.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = who AND e.state = 'aside';
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_quote(name text CHARACTER SET utf8mb4, OUT quoted text CHARACTER SET utf8mb4)
NO SQL
BEGIN
  SET quoted = regexp_replace(name, '[[:cntrl:]]', ' ');

  IF quoted REGEXP '[^A-Za-z0-9._:/-]' THEN
    SET quoted = concat('''', replace(quoted, '''', '''"''"'''), '''');
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_lacks_relay(OUT lacks_relay boolean)
READS SQL DATA
BEGIN
  -- A table is missing, belongs to somebody else, or may not be read.
  DECLARE EXIT HANDLER FOR 1146, 1054, 1142 SET lacks_relay = TRUE;

  -- The result is null if no relay has ever run.
  SELECT NOT max(l.owner IS NOT NULL AND l.expires_at > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)))
  INTO lacks_relay
  FROM `postbox`.table_lease l
  WHERE l.stream = 'main';

  -- A relay with tenants holds no lease while an outbox is idle, so this counts only if an event has been waiting.
  IF lacks_relay THEN
    SELECT count(*) > 0 INTO lacks_relay
    FROM (
      SELECT o.created_at
      FROM `postbox`.outbox o
      WHERE o.published_at IS NULL AND o.available_at IS NULL AND o.attempts = 0
      ORDER BY o.id
      LIMIT 1
    ) oldest
    WHERE oldest.created_at < utc_timestamp(6) - INTERVAL 4 SECOND;
  END IF;

  SET lacks_relay = coalesce(lacks_relay, TRUE);
END;;


DELIMITER ;

-- On MariaDB, the earlier declare_consumer() stored false whenever the options lacked the key. Restore the default where
-- such a call was made, and for a removed consumer, whose declarations are gone. Keep false where a declaration asks for
-- it. Of a consumer's files, only the latest counts.
UPDATE `postbox`.queue_consumer c
SET c.dead_blocks = TRUE, c.revision = c.revision + 1
WHERE locate('MariaDB', version())
  AND NOT c.dead_blocks
  AND (
    c.is_subscribed IS FALSE AND c.revision > 0
    OR EXISTS (
      SELECT 1
      FROM `postbox`.queue_declaration d
      WHERE d.consumer = c.consumer
        AND d.kind IN ('worker', 'sql')
        AND NOT json_contains_path(d.options, 'one', '$.dead_blocks')
    )
  )
  AND NOT EXISTS (
    SELECT 1
    FROM `postbox`.queue_declaration d
    LEFT JOIN `postbox`.queue_declaration later
      ON later.consumer = d.consumer AND d.kind = 'file' AND later.kind = 'file' AND later.declared_us > d.declared_us
    WHERE d.consumer = c.consumer
      AND later.consumer IS NULL
      AND json_contains(d.options, '{"dead_blocks": false}')
  );

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 7, '663fd136d090a613', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 1
-- checksum: af67dabbde4371c4
-- New types, new consumers, rates, and an event's recent failures.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Workers wait behind each ALTER, so a long transaction or a dump must make it fail soon.
SET @postbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = 2;

ALTER TABLE `postbox`.queue_consumer
  ADD COLUMN is_new         boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN may_replace    varbinary(255),
  ADD COLUMN rate           varbinary(16),
  ADD COLUMN is_backfilling boolean NOT NULL DEFAULT FALSE;

ALTER TABLE `postbox`.queue_counter
  ADD COLUMN late_at  datetime(6),
  ADD COLUMN paced_us bigint NOT NULL DEFAULT 0;

ALTER TABLE `postbox`.queue_worker
  ADD COLUMN timeout_ms int,
  ADD COLUMN refused    mediumtext,
  ADD COLUMN rate       varbinary(16);

ALTER TABLE `postbox`.queue_ignored
  ADD COLUMN consumers mediumblob;

ALTER TABLE `postbox`.queue
  ADD COLUMN history      text,
  ADD COLUMN discarded_by text;

SET lock_wait_timeout = @postbox_lock_wait;

CREATE TABLE `postbox`.queue_outage (
  consumer   varbinary(255)  NOT NULL,
  event_type varbinary(1020) NOT NULL,  -- its first 255 characters
  lanes      varbinary(256)  NOT NULL,  -- the lanes of those attempts, one after the other, until the type waits
  lane       binary(16)      NOT NULL,  -- with `id`, the event that has failed last
  id         bigint          NOT NULL,
  failed_at  datetime(6)     NOT NULL,
  since      datetime(6),               -- null until the type waits
  probe      binary(16),                -- the only lane that may run meanwhile
  probed_at  datetime(6),
  retried_at datetime(6),               -- the last probe with an event that had failed before

  PRIMARY KEY (consumer, event_type)
) ENGINE = InnoDB;

-- When the first event of each type arrived; see new_types.sql.
CREATE TABLE `postbox`.queue_type (
  event_type varbinary(1020) NOT NULL PRIMARY KEY,
  first_at   datetime(6)     NOT NULL
) ENGINE = InnoDB;

-- The events of new types, for the consumers that do not exist yet. A relay deletes a row after an hour.
CREATE TABLE `postbox`.queue_future (
  id             bigint      NOT NULL AUTO_INCREMENT PRIMARY KEY,  -- the order of delivery
  stored_at      datetime(6) NOT NULL,
  event_id       binary(16)  NOT NULL,
  lane           binary(16)  NOT NULL,
  digest         bigint      NOT NULL,
  aggregate_seq  bigint,
  schema_version int         NOT NULL,
  event_type     longtext    NOT NULL,
  topic          longtext    NOT NULL,
  aggregate_type longtext    NOT NULL,
  aggregate_id   longtext    NOT NULL,
  content_type   longtext    NOT NULL,
  headers        longtext,                                         -- null if the event was too large to be stored here
  payload        longblob,

  UNIQUE KEY queue_future_event_id (event_id),
  KEY queue_future_age (stored_at)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The types that the consumers know are old.
INSERT IGNORE INTO `postbox`.queue_type (event_type, first_at)
SELECT CAST(listed.name AS binary), '1970-01-01'
FROM `postbox`.queue_consumer c,
  JSON_TABLE(coalesce(c.event_types, '[]'), '$[*]' COLUMNS (name varchar(255) CHARACTER SET utf8mb4 PATH '$')) listed
UNION
SELECT i.event_type, '1970-01-01'
FROM `postbox`.queue_ignored i
WHERE i.ignored_at > utc_timestamp(6) - INTERVAL 1 DAY;

DELIMITER ;;

CREATE PROCEDURE `postbox`.queue_wants(who varbinary(255), type longtext CHARACTER SET utf8mb4, OUT is_wanted boolean)
READS SQL DATA
BEGIN
  SELECT count(*) > 0 INTO is_wanted
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who
    AND (length(type) = 0 OR coalesce(c.event_types, '[]') = '[]' OR json_contains(c.event_types, json_quote(type)));

  IF NOT is_wanted THEN
    CALL `postbox`.queue_wants_all(who, TRUE, is_wanted);
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_is_new_type(type longblob, OUT is_new boolean)
READS SQL DATA
SELECT count(*) > 0 INTO is_new
FROM `postbox`.queue_type t
WHERE t.event_type = type AND t.first_at > utc_timestamp(6) - INTERVAL 1 HOUR;;

CREATE PROCEDURE `postbox`.queue_drop_type(who varbinary(255), type varbinary(1020))
MODIFIES SQL DATA
BEGIN
  DECLARE events_max int DEFAULT 2000;
  DECLARE dropped int;
  DECLARE has_more boolean;

  REPLACE INTO `postbox`.queue_ignored (consumer, event_id, event_type, ignored_at)
  SELECT who, e.event_id, type, utc_timestamp(6)
  FROM `postbox`.queue e FORCE INDEX (queue_state)
  WHERE e.consumer = who AND e.state = 'aside' AND e.retry_at IS NULL AND CAST(e.event_type AS binary) = type
  ORDER BY e.lane, e.aggregate_seq, e.id
  LIMIT events_max;

  DELETE FROM `postbox`.queue
  WHERE consumer = who AND state = 'aside' AND retry_at IS NULL AND CAST(event_type AS binary) = type
  ORDER BY lane, aggregate_seq, id
  LIMIT events_max;
  SET dropped = row_count();

  CALL `postbox`.queue_count(who, 0, dropped);

  SELECT EXISTS (
    SELECT 1
    FROM `postbox`.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = who AND e.state = 'aside' AND CAST(e.event_type AS binary) = type)
  INTO has_more;

  DELETE FROM `postbox`.queue_unhandled
  WHERE consumer = who AND event_type = type AND NOT has_more;
END;;

CREATE PROCEDURE `postbox`.queue_drop_kept(who varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE is_wanted boolean;
  DECLARE old_types CURSOR FOR
    SELECT u.event_type
    FROM `postbox`.queue_unhandled u
    LEFT JOIN `postbox`.queue_type t ON t.event_type = u.event_type AND t.first_at > utc_timestamp(6) - INTERVAL 1 HOUR
    WHERE u.consumer = who AND u.aside_at IS NOT NULL AND t.event_type IS NULL;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  OPEN old_types;
  LOOP
    FETCH old_types INTO type;
    CALL `postbox`.queue_wants(who, CONVERT(type USING utf8mb4), is_wanted);

    IF NOT is_wanted THEN
      CALL `postbox`.queue_drop_type(who, type);
    END IF;
  END LOOP;
END;;

CREATE PROCEDURE `postbox`.queue_topic_pattern(who varbinary(255), OUT pattern longtext CHARACTER SET utf8mb4)
READS SQL DATA
BEGIN
  DECLARE backslash char(1) CHARACTER SET utf8mb4 DEFAULT char(92);
  DECLARE items, item longtext CHARACTER SET utf8mb4;
  DECLARE place int;
  DECLARE lists CURSOR FOR
    SELECT json_extract(d.options, '$.topics')
    FROM `postbox`.queue_declaration d
    WHERE d.consumer = who AND json_contains_path(d.options, 'one', '$.topics');
  DECLARE EXIT HANDLER FOR NOT FOUND SET pattern = concat('(?s-i)^(', pattern, ')$');

  OPEN lists;
  LOOP
    FETCH lists INTO items;
    SET items = IF(items = 'null', '["*"]', items),
      place = 0;

    WHILE place < json_length(items) DO
      SET item = json_unquote(json_extract(items, concat('$[', place, ']'))),
        place = place + 1;

      -- The text between \Q and \E is literal.
      SET item = replace(item, backslash, concat(backslash, 'E', backslash, backslash, backslash, 'Q'));
      SET item = replace(replace(item, '>', '*'), '*', concat(backslash, 'E.*', backslash, 'Q'));
      SET pattern = concat_ws('|', pattern, concat(backslash, 'Q', item, backslash, 'E'));
    END WHILE;
  END LOOP;
END;;

CREATE PROCEDURE `postbox`.queue_latest_option(
  who       varbinary(255),
  path      varchar(20) CHARACTER SET utf8mb4,
  OUT value longtext CHARACTER SET utf8mb4
)
READS SQL DATA
SET value = (
  SELECT json_extract(d.options, path)
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who AND concat(json_extract(d.options, path)) <> '[]'
  ORDER BY d.declared_us DESC
  LIMIT 1
);;

CREATE PROCEDURE `postbox`.queue_policy(
  lease_id        binary(16),
  OUT tries       bigint,
  OUT backoff     bigint,
  OUT backoff_max bigint,
  OUT blocks      boolean
)
READS SQL DATA
SELECT max(coalesce(json_value(d.options, '$.attempts_max') + 0, c.attempts_max)),
  max(coalesce(json_value(d.options, '$.backoff_ms') + 0, c.backoff_ms)),
  max(coalesce(json_value(d.options, '$.backoff_max_ms') + 0, c.backoff_max_ms)),
  max(IF(json_contains_path(d.options, 'one', '$.dead_blocks'), json_contains(d.options, 'true', '$.dead_blocks'), c.dead_blocks))
INTO tries, backoff, backoff_max, blocks
FROM `postbox`.queue_lease s
STRAIGHT_JOIN `postbox`.queue_consumer c ON c.consumer = s.consumer
LEFT JOIN `postbox`.queue_declaration d ON d.consumer = s.consumer AND d.declarer = s.worker
WHERE s.id = lease_id;;

CREATE PROCEDURE `postbox`.queue_frozen(
  who        varbinary(1024),
  margin_s   int,
  OUT leases text CHARACTER SET utf8mb4,
  OUT worker text CHARACTER SET utf8mb4
)
READS SQL DATA
SELECT group_concat(hex(frozen.id)), min(frozen.name) INTO leases, worker
FROM (
  SELECT s.id, w.name
  FROM `postbox`.queue_consumer c
  STRAIGHT_JOIN `postbox`.queue_worker w ON w.consumer = c.consumer
  STRAIGHT_JOIN `postbox`.queue_lease s ON s.worker = w.id
  WHERE c.consumer = who
    AND w.seen_at < utc_timestamp(6) - INTERVAL margin_s SECOND
      - INTERVAL (w.timeout_ms + greatest(c.lease_ms, 3000) * IF(w.timeout_ms = 0, 12, 1)) * 1000 MICROSECOND
    AND s.state = 'open' AND s.started_by IS NULL AND s.outcome IS NULL
  LIMIT 25
) frozen;;

CREATE PROCEDURE `postbox`.end_lease(
  lease   varchar(37) CHARACTER SET utf8mb4,
  outcome varbinary(10),
  reason  longtext CHARACTER SET utf8mb4,
  seconds double
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
ending: BEGIN
  -- Without autocommit, MySQL opens a transaction for a stored function in the arguments of a CALL.
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);
  DECLARE holder bigint unsigned;
  DECLARE tries int DEFAULT 0;

  IF (
    outcome IN ('failed', 'deferred', 'dead', 'unhandled', 'ended') AND seconds BETWEEN 0 AND 2592000
  ) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the outcome is unknown, or seconds is not 0 to 2592000 (30 days)';
  END IF;

  -- Wait for one second before the KILL, and two more for the rollback.
  WHILE tries < 60 DO
    CALL `postbox`.queue_try_end(lease_id, outcome, reason, seconds, holder);

    IF holder IS NULL THEN
      LEAVE ending;
    ELSEIF tries = 20 THEN
      CALL `postbox`.queue_kill(holder);
    END IF;

    DO sleep(0.05);
    SET tries = tries + 1;
  END WHILE;

  SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205,
    MESSAGE_TEXT = 'another transaction still holds the lease';
END;;

CREATE PROCEDURE `postbox`.end_frozen(consumer varchar(256) CHARACTER SET utf8mb4)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  DECLARE holders text CHARACTER SET utf8mb4;
  DECLARE holder bigint unsigned;
  DECLARE place int DEFAULT 0;

  CALL `postbox`.queue_find_holders(consumer, holders);

  WHILE place < json_length(holders) DO
    SET holder = json_extract(holders, concat('$[', place, ']')),
      place = place + 1;

    CALL `postbox`.queue_kill(holder);
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_note_refusal(lease_id binary(16))
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE taker binary(16);
  DECLARE version text CHARACTER SET utf8mb4;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  CALL `postbox`.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    -- For a consumer of all types, the refusal is an ordinary failure.
    SELECT s.consumer, s.worker, json_quote(concat(e.schema_version, ' ', e.event_type)) INTO who, taker, version
    FROM `postbox`.queue_lease s
    STRAIGHT_JOIN `postbox`.queue_consumer c ON c.consumer = s.consumer AND c.event_types IS NOT NULL
    STRAIGHT_JOIN `postbox`.queue_lane l FORCE INDEX (queue_lane_lease) ON l.lease = s.id
    STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
    WHERE s.id = lease_id AND s.events = 1 AND char_length(e.event_type) BETWEEN 1 AND 255;

    IF who IS NOT NULL THEN
      CALL `postbox`.queue_lock(who);

      UPDATE `postbox`.queue_worker
      SET refused = json_merge_preserve(coalesce(refused, '[]'), version)
      WHERE consumer = who AND id = taker
        AND NOT json_contains(coalesce(refused, '[]'), version)
        AND json_length(coalesce(refused, '[]')) < 1000;
    END IF;

    COMMIT;
  END;
END;;

CREATE PROCEDURE `postbox`.queue_find_takers(
  who             varbinary(255),
  type            longtext CHARACTER SET utf8mb4,
  version         int,
  OUT gets_type   boolean,  -- one of them gets the type
  OUT has_handler boolean,  -- it has also declared the type
  OUT has_taker   boolean   -- one gets the type, and has not refused the version
)
READS SQL DATA
SELECT count(*) > 0,
  max(json_contains_path(d.options, 'one', '$.event_types')) IS TRUE,
  max(w.refused IS NULL OR NOT json_contains(w.refused, json_quote(concat(version, ' ', type)))) IS TRUE
INTO gets_type, has_handler, has_taker
FROM `postbox`.queue_worker w
LEFT JOIN `postbox`.queue_declaration d ON d.consumer = w.consumer AND d.declarer = w.id
WHERE w.consumer = who
  AND w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
  AND (w.event_types IS NULL OR json_contains(w.event_types, json_quote(type)));;

CREATE PROCEDURE `postbox`.queue_allowance(
  who             varbinary(255),
  rate            varchar(16) CHARACTER SET ascii,
  OUT events      int,
  OUT from_us     bigint,
  OUT interval_us double
)
READS SQL DATA
BEGIN
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  SET interval_us = CASE right(rate, 1) WHEN 's' THEN 1e6 WHEN 'm' THEN 60e6 ELSE 3600e6 END / substring_index(rate, '/', 1);

  -- The time is in the future only if the server's clock was set back.
  SELECT now_us - least(abs(now_us - coalesce(max(c.paced_us), 0)), floor(interval_us) + 150000) INTO from_us
  FROM `postbox`.queue_counter c
  WHERE c.consumer = who;

  SET events = floor((now_us - from_us) / interval_us);
END;;

CREATE PROCEDURE `postbox`.queue_spend(who varbinary(255), events int, from_us bigint, interval_us double)
MODIFIES SQL DATA
BEGIN
  DECLARE until_us bigint DEFAULT from_us + floor(events * interval_us);

  IF events > 0 THEN
    INSERT INTO `postbox`.queue_counter (consumer, paced_us)
    VALUES (who, until_us)
    ON DUPLICATE KEY UPDATE paced_us = until_us;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_postpone(lease_id binary(16), event blob, INOUT seconds double)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE this binary(16);
  DECLARE place bigint;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  CALL `postbox`.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    SELECT e.consumer, e.lane, e.id INTO who, this, place
    FROM `postbox`.queue_lease s
    STRAIGHT_JOIN `postbox`.queue_lane l FORCE INDEX (queue_lane_lease) ON l.lease = s.id
    STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY)
      ON e.consumer = l.consumer AND e.lane = l.lane AND e.id BETWEEN l.head AND l.last
    WHERE s.id = lease_id AND s.events > 1 AND CAST(lower(hex(e.event_id)) AS binary) = replace(event, '-', '')
    LIMIT 1;

    IF who IS NOT NULL THEN
      CALL `postbox`.queue_lock(who);

      UPDATE `postbox`.queue
      SET retry_at = utc_timestamp(6) + INTERVAL round(seconds * 1000000) MICROSECOND
      WHERE consumer = who AND lane = this AND id = place;

      SET seconds = 0;
    END IF;

    COMMIT;
  END;
END;;

CREATE PROCEDURE `postbox`.queue_note_unhandled(
  who             varbinary(255),
  type            varbinary(1020),
  this            binary(16),
  event           bigint,
  reported        boolean,
  may_wait        boolean,
  OUT steps_aside boolean
)
MODIFIES SQL DATA
BEGIN
  DECLARE began, last_aside datetime(6);

  -- The time counts only while the event that started it has no handler.
  SELECT max(u.since), max(u.aside_at) INTO began, last_aside
  FROM `postbox`.queue_unhandled u
  STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
  WHERE u.consumer = who AND u.event_type = type
    AND (e.state = 'aside' OR e.state = 'suspect' AND e.last_outcome = 'unhandled');

  -- A worker that has started since the last event stepped aside must get its turn first; see queue_returning().
  SELECT (NOT may_wait OR began <= utc_timestamp(6) - INTERVAL 5 MINUTE) IS TRUE AND count(*) = 0 INTO steps_aside
  FROM `postbox`.queue_worker w
  WHERE w.consumer = who
    AND w.started_at > last_aside
    AND w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
    AND (w.event_types IS NULL OR json_contains(w.event_types, json_quote(CONVERT(type USING utf8mb4))));

  IF began IS NULL THEN
    INSERT INTO `postbox`.queue_unhandled (consumer, event_type, since, lane, id, is_reported)
    VALUES (who, type, utc_timestamp(6), this, event, reported)
    ON DUPLICATE KEY UPDATE since = utc_timestamp(6), lane = this, id = event, is_reported = reported;
  END IF;

  IF steps_aside THEN
    UPDATE `postbox`.queue_unhandled
    SET aside_at = utc_timestamp(6), is_reported = reported
    WHERE consumer = who AND event_type = type;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_returning(
  who      varbinary(255),
  types    longtext CHARACTER SET utf8mb4,
  started  datetime(6),
  OUT late longtext CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE type text CHARACTER SET utf8mb4;
  DECLARE is_wanted boolean;
  DECLARE unhandled CURSOR FOR
    SELECT u.event_type
    FROM `postbox`.queue_unhandled u
    WHERE u.consumer = who AND (NOT u.is_reported OR u.aside_at < started);
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SET late = '[]';

  OPEN unhandled;
  LOOP
    FETCH unhandled INTO type;

    IF types IS NULL THEN
      CALL `postbox`.queue_wants(who, type, is_wanted);
    ELSE
      SET is_wanted = json_contains(types, json_quote(type));
    END IF;

    IF is_wanted THEN
      SET late = json_merge_preserve(late, json_quote(type));
    END IF;
  END LOOP;
END;;

CREATE PROCEDURE `postbox`.queue_settle(name varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE types, late longtext CHARACTER SET utf8mb4;

  CALL `postbox`.queue_sweep(name, NULL, '{}');
  CALL `postbox`.queue_drop_kept(name);
  CALL `postbox`.queue_wake(name);
  CALL `postbox`.queue_prepare_worker(name, NULL, types, late);
  CALL `postbox`.queue_return(name, late, 100);
END;;

CREATE PROCEDURE `postbox`.queue_predict_death(lease_id binary(16), verdict varbinary(9), INOUT is_dead boolean)
READS SQL DATA
BEGIN
  DECLARE tries, backoff, backoff_max bigint;
  DECLARE blocks boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  CALL `postbox`.queue_begin();
  CALL `postbox`.queue_policy(lease_id, tries, backoff, backoff_max, blocks);

  SELECT CASE
    WHEN s.state <> 'open' THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'ended' OR s.started_by IS NOT NULL THEN TRUE
    WHEN coalesce(s.outcome, verdict) = 'deferred' THEN FALSE
    WHEN s.events > 1 THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'unhandled' AND c.event_types IS NOT NULL THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'dead' THEN TRUE
    ELSE e.attempts + 1 >= tries
  END INTO is_dead
  FROM `postbox`.queue_lease s
  STRAIGHT_JOIN `postbox`.queue_consumer c ON c.consumer = s.consumer
  STRAIGHT_JOIN `postbox`.queue_lane l FORCE INDEX (queue_lane_lease) ON l.lease = s.id
  STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
  WHERE s.id = lease_id
  LIMIT 1;

  COMMIT;
END;;


DELIMITER ;

-- Nothing has recorded whether newer events have overtaken those that have stepped aside.
UPDATE `postbox`.queue_consumer c
STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (queue_state) ON e.consumer = c.consumer AND e.state = 'aside'
SET e.last_outcome = 'overtaken';

-- A value that only workers have set gives way to the latest one from SQL or a file, or else to the default. So do ten
-- attempts, which were the default.
UPDATE `postbox`.queue_consumer c
SET c.attempts_max = coalesce((
  SELECT json_value(d.options, '$.attempts_max') + 0
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.attempts_max')
  ORDER BY d.declared_us DESC
  LIMIT 1
), 300)
WHERE c.attempts_max = 10 OR EXISTS (
  SELECT 1
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.attempts_max') AND json_value(d.options, '$.attempts_max') + 0 = c.attempts_max
);

UPDATE `postbox`.queue_consumer c
SET c.backoff_ms = coalesce((
  SELECT json_value(d.options, '$.backoff_ms') + 0
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.backoff_ms')
  ORDER BY d.declared_us DESC
  LIMIT 1
), 1000)
WHERE EXISTS (
  SELECT 1
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.backoff_ms') AND json_value(d.options, '$.backoff_ms') + 0 = c.backoff_ms
);

UPDATE `postbox`.queue_consumer c
SET c.backoff_max_ms = coalesce((
  SELECT json_value(d.options, '$.backoff_max_ms') + 0
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.backoff_max_ms')
  ORDER BY d.declared_us DESC
  LIMIT 1
), 300000)
WHERE EXISTS (
  SELECT 1
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.backoff_max_ms') AND json_value(d.options, '$.backoff_max_ms') + 0 = c.backoff_max_ms
);

UPDATE `postbox`.queue_consumer c
SET c.dead_blocks = coalesce((
  SELECT json_contains(d.options, 'true', '$.dead_blocks')
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.dead_blocks')
  ORDER BY d.declared_us DESC
  LIMIT 1
), TRUE)
WHERE EXISTS (
  SELECT 1
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.dead_blocks') AND json_contains(d.options, 'true', '$.dead_blocks') = c.dead_blocks
);

-- This comes last, because waiting workers start as soon as it exists.
DELIMITER ;;

CREATE PROCEDURE `postbox`.declare_worker(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  CALL `postbox`.queue_check_options(given);

  IF NOT json_contains_path(given, 'one', '$.worker') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options must have the key worker; hint: in a migration, call declare_consumer() instead';
  END IF;

  CALL `postbox`.declare_consumer(name, given);
END;;


DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 8, 'af67dabbde4371c4', 1, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
-- compatible-from: 8
-- Workers call join_queue(). A handler can pause its consumer, and no type waits in an outage any more. A new consumer
-- inherits in pages, and waits if it shares a type with an older one. A consumer can do without order, and can be split or
-- rebuilt. A run until empty waits for the stream. A worker claims its consumer, and ends the sessions of other users.
-- Each state of a lane or an event has a name. Commands find events by their state and arrival.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Workers wait behind each ALTER, so a long transaction or a dump must make it fail soon.
SET @postbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = 2;

ALTER TABLE `postbox`.queue_consumer
  ADD COLUMN handler_paused_until datetime(6),
  ADD COLUMN handler_pause_reason text CHARACTER SET utf8mb4,
  ADD COLUMN is_ordered           boolean NOT NULL DEFAULT TRUE,
  ADD COLUMN regroup_from         binary(16),
  ADD COLUMN split_into           mediumtext CHARACTER SET utf8mb4;

ALTER TABLE `postbox`.queue_worker
  ADD COLUMN delivered_at datetime(6),
  ADD COLUMN skips_until  datetime(6),
  ADD COLUMN skips_key    bigint;

ALTER TABLE `postbox`.queue_type
  ADD COLUMN consumers mediumblob;

ALTER TABLE `postbox`.queue_future
  MODIFY COLUMN event_type varbinary(1020) NOT NULL,
  ADD COLUMN published_at datetime(6),
  ADD KEY queue_future_lane (event_type, lane, id);

ALTER TABLE `postbox`.queue
  ADD COLUMN published_at   datetime(6),
  ADD COLUMN is_backfill    boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN is_repeat      boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN aggregate_lane binary(16),
  ADD COLUMN reason         varbinary(32);

-- Together with the columns, this key would make the server copy the table.
ALTER TABLE `postbox`.queue
  ADD KEY queue_arrival (consumer, state, received_at, id);

ALTER TABLE `postbox`.queue_lane
  ADD COLUMN state           varbinary(9) NOT NULL DEFAULT 'scheduled',
  ADD COLUMN missing_type    varbinary(1020),
  ADD COLUMN missing_version int,
  DROP KEY queue_lane_due,
  ADD KEY queue_lane_due (consumer, due_at, missing_type, missing_version);

ALTER TABLE `postbox`.queue_counter
  ADD COLUMN first_applied_at datetime(6),
  ADD COLUMN caught_up_us     bigint;

ALTER TABLE `postbox`.queue_unhandled
  ADD COLUMN inherit_through bigint,
  ADD COLUMN inherited_lane  binary(16),
  ADD COLUMN inherited_id    bigint;

SET lock_wait_timeout = @postbox_lock_wait;

CREATE SQL SECURITY INVOKER VIEW `postbox`.queue_wanted AS
SELECT d.consumer, counted.with_replaced, (
  max(json_contains(d.options, '{"event_types": null}'))
  OR max(d.kind IN ('file', 'option') AND NOT json_contains_path(d.options, 'one', '$.event_types'))
    AND NOT max(d.kind IN ('worker', 'sql') AND json_contains_path(d.options, 'one', '$.event_types'))
) IS TRUE AS wants_all
FROM `postbox`.queue_declaration d
JOIN (SELECT TRUE AS with_replaced UNION ALL SELECT FALSE) counted ON counted.with_replaced OR d.replaced_us IS NULL
GROUP BY d.consumer, counted.with_replaced;

DELIMITER ;;

CREATE PROCEDURE `postbox`.queue_is_dropped(name text CHARACTER SET utf8mb4, OUT is_dropped boolean)
READS SQL DATA
SQL SECURITY INVOKER
BEGIN
  DECLARE CONTINUE HANDLER FOR 1049, 1146 BEGIN END;
  DECLARE CONTINUE HANDLER FOR 1044, 1142 SET is_dropped = FALSE;

  SELECT count(*) = 0 INTO is_dropped
  FROM information_schema.schemata s
  WHERE CAST(lower(s.schema_name) AS BINARY) = CAST(lower(name) AS BINARY);

  -- The catalog omits both kinds of database. Only the error of a statement tells them apart.
  SET @postbox_probe = concat('SELECT 1 FROM `', replace(name, '`', '``'), '`.postbox_probe');
  PREPARE postbox_probe FROM @postbox_probe;
END;;

CREATE PROCEDURE `postbox`.queue_claim(name text CHARACTER SET utf8mb4, caller_database text CHARACTER SET utf8mb4)
MODIFIES SQL DATA
SQL SECURITY INVOKER
claiming: BEGIN
  -- Whether case matters in a database's name depends on the server's settings.
  DECLARE caller varbinary(256) DEFAULT lower(caller_database);
  DECLARE claimed varbinary(1100) DEFAULT concat('consumer ', left(name, 255));
  DECLARE owner_name, refusal text CHARACTER SET utf8mb4;
  DECLARE is_covered, is_dropped boolean DEFAULT FALSE;

  -- These names identify no application. Some providers create `defaultdb`.
  IF caller IS NULL
    OR caller = CAST(lower(database()) AS BINARY)
    OR caller IN ('mysql', 'sys', 'information_schema', 'performance_schema', 'defaultdb')
  THEN
    LEAVE claiming;
  END IF;

  BEGIN
    -- As in the relay, the table is created when it is first needed.
    DECLARE EXIT HANDLER FOR 1146
      CREATE TABLE IF NOT EXISTS `postbox`.ownership (
        subject varbinary(1100) PRIMARY KEY,
        owner   varbinary(256)  NOT NULL
      ) ENGINE = InnoDB;

    -- The reads lock, because a plain read would fix the snapshot of the caller's transaction.
    SELECT count(*) > 0 INTO is_covered
    FROM `postbox`.ownership o
    WHERE o.subject = 'outbox'
    LOCK IN SHARE MODE;
  END;

  IF is_covered AND EXISTS (
    SELECT 1
    FROM information_schema.routines r
    WHERE r.routine_schema = database() AND r.routine_name = 'check_owner'
  ) THEN
    LEAVE claiming;
  END IF;

  INSERT INTO `postbox`.ownership (subject, owner)
  VALUES (claimed, caller_database)
  ON DUPLICATE KEY UPDATE owner = owner;

  SELECT CONVERT(o.owner USING utf8mb4) INTO owner_name
  FROM `postbox`.ownership o
  WHERE o.subject = claimed
  FOR UPDATE;

  IF CAST(lower(owner_name) AS BINARY) = caller THEN
    LEAVE claiming;
  END IF;

  CALL `postbox`.queue_is_dropped(owner_name, is_dropped);

  IF NOT is_dropped THEN
    -- A message has at most 128 characters on MySQL.
    SET refusal = concat('the consumer belongs to database ', left(owner_name, 21),
      '; hint: set another schema, or see "Upgrading from 0.7.0" in the changelog');
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT = refusal;
  END IF;

  UPDATE `postbox`.ownership
  SET owner = caller_database
  WHERE subject = claimed;
END;;

CREATE PROCEDURE `postbox`.queue_begin_inheritance(who varbinary(255))
MODIFIES SQL DATA
beginning: BEGIN
  DECLARE own_ids_from bigint DEFAULT 100000000000;
  DECLARE own_order longtext CHARACTER SET utf8mb4;
  DECLARE declared_at datetime(6);
  DECLARE newest bigint;

  CALL `postbox`.queue_latest_option(who, '$.relay.order', own_order);

  SELECT max((SELECT max(f.id) FROM `postbox`.queue_future f)) INTO newest
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who AND c.is_subscribed;

  IF newest IS NULL OR own_order <=> '"sequence"' THEN
    LEAVE beginning;
  END IF;

  -- Release 0.7.0 has numbered a consumer's events from 1.
  UPDATE `postbox`.queue_receiver
  SET last_id = last_id + own_ids_from
  WHERE consumer = who AND last_id < own_ids_from;

  IF row_count() > 0 THEN
    UPDATE `postbox`.queue
    SET id = id + own_ids_from
    WHERE consumer = who;

    UPDATE `postbox`.queue_lane
    SET head = head + own_ids_from
    WHERE consumer = who;
  END IF;

  SELECT coalesce(TIMESTAMP '1970-01-01 00:00:00' + INTERVAL min(d.first_us) MICROSECOND, utc_timestamp(6)) INTO declared_at
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who;

  INSERT INTO `postbox`.queue_unhandled (consumer, event_type, since, aside_at, inherit_through)
  SELECT who, t.event_type, utc_timestamp(6), utc_timestamp(6), newest
  FROM `postbox`.queue_type t
  WHERE t.first_at > declared_at - INTERVAL 1 HOUR
  ON DUPLICATE KEY UPDATE aside_at = coalesce(aside_at, utc_timestamp(6)), inherit_through = newest;
END;;

CREATE PROCEDURE `postbox`.queue_inherit_events(
  who         varbinary(255),
  type        varbinary(1020),
  through     bigint,      -- the highest id
  last_lane   binary(16),
  INOUT this  binary(16),
  INOUT place bigint,
  INOUT room  int
)
MODIFIES SQL DATA
BEGIN
  DECLARE pattern, ids longtext CHARACTER SET utf8mb4;
  DECLARE is_fresh, is_last, ordered boolean DEFAULT FALSE;
  DECLARE inherited int DEFAULT 0;
  DECLARE page CURSOR FOR
    SELECT f.lane, f.id,
      f.id <= through AND i.event_id IS NULL
        AND (pattern IS NULL OR CONVERT(f.topic USING utf8mb4) COLLATE utf8mb4_bin REGEXP pattern)
    FROM `postbox`.queue_future f FORCE INDEX (queue_future_lane)
    LEFT JOIN `postbox`.inbox i FORCE INDEX (PRIMARY) ON i.event_id = f.event_id AND i.consumer = who
    WHERE f.event_type = type AND (f.lane = this AND f.id > place OR f.lane > this AND f.lane <= last_lane)
    ORDER BY f.lane, f.id
    LIMIT room;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET is_last = TRUE;

  CALL `postbox`.queue_topic_pattern(who, pattern);

  OPEN page;
  FETCH page INTO this, place, is_fresh;

  WHILE NOT is_last DO
    SET room = room - 1,
      inherited = inherited + is_fresh,
      ids = concat_ws(',', ids, IF(is_fresh, place, NULL));

    FETCH page INTO this, place, is_fresh;
  END WHILE;
  CLOSE page;

  SET ids = concat('[', trim(LEADING ',' FROM coalesce(ids, '')), ']');

  SELECT c.is_ordered INTO ordered
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who;

  INSERT INTO `postbox`.inbox (event_id, consumer, accepted_at, digest)
  SELECT f.event_id, who, utc_timestamp(), f.digest
  FROM JSON_TABLE(ids, '$[*]' COLUMNS (id bigint PATH '$')) p
  STRAIGHT_JOIN `postbox`.queue_future f FORCE INDEX (PRIMARY) ON f.id = p.id;

  INSERT INTO `postbox`.queue (
    consumer, id, event_id, lane, aggregate_lane, state, reason, error, is_raw, received_at, aggregate_seq,
    schema_version, topic, event_type, aggregate_type, aggregate_id, content_type, headers, payload, digest, published_at)
  SELECT
    who, f.id, f.event_id, IF(ordered, f.lane, f.event_id), IF(ordered, NULL, nullif(f.lane, f.event_id)),
    'aside', 'new_type', 'its type is new, so it is kept for a handler', FALSE, utc_timestamp(6), f.aggregate_seq,
    f.schema_version, f.topic, CONVERT(f.event_type USING utf8mb4), f.aggregate_type, f.aggregate_id, f.content_type,
    f.headers, f.payload, f.digest, coalesce(f.published_at, f.stored_at)
  FROM JSON_TABLE(ids, '$[*]' COLUMNS (id bigint PATH '$')) p
  STRAIGHT_JOIN `postbox`.queue_future f FORCE INDEX (PRIMARY) ON f.id = p.id
  WHERE f.headers IS NOT NULL;

  -- An event without its content counts as ignored, so that its workers learn how to get it from the outbox.
  REPLACE INTO `postbox`.queue_ignored (consumer, event_id, event_type, ignored_at)
  SELECT who, f.event_id, f.event_type, utc_timestamp(6)
  FROM JSON_TABLE(ids, '$[*]' COLUMNS (id bigint PATH '$')) p
  STRAIGHT_JOIN `postbox`.queue_future f FORCE INDEX (PRIMARY) ON f.id = p.id
  WHERE f.headers IS NULL;

  UPDATE `postbox`.queue_receiver
  SET received = received + inherited
  WHERE consumer = who;
END;;

CREATE PROCEDURE `postbox`.queue_inherit_page(
  who             varbinary(255),
  types           longtext CHARACTER SET utf8mb4,
  OUT is_complete boolean
)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE this binary(16);
  DECLARE through, place bigint;
  DECLARE room int DEFAULT 2000;
  DECLARE pending CURSOR FOR
    SELECT u.event_type, u.inherit_through, coalesce(u.inherited_lane, unhex(repeat('0', 32))), coalesce(u.inherited_id, 0)
    FROM `postbox`.queue_unhandled u
    WHERE u.consumer = who AND u.inherit_through IS NOT NULL
      AND (types IS NULL OR json_contains(types, json_quote(CONVERT(u.event_type USING utf8mb4))));
  DECLARE EXIT HANDLER FOR NOT FOUND SET is_complete = TRUE;

  SET is_complete = FALSE;

  OPEN pending;
  WHILE room > 0 DO
    FETCH pending INTO type, through, this, place;
    CALL `postbox`.queue_inherit_events(who, type, through, unhex(repeat('F', 32)), this, place, room);

    UPDATE `postbox`.queue_unhandled
    SET inherit_through = IF(room = 0, through, NULL),
      inherited_lane = IF(room = 0, this, NULL),
      inherited_id = IF(room = 0, place, NULL)
    WHERE consumer = who AND event_type = type;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_inherit_lane(who varbinary(255), this binary(16), through bigint, OUT has_inherited boolean)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE highest, place bigint;
  DECLARE room int;
  DECLARE pending CURSOR FOR
    SELECT u.event_type, least(u.inherit_through, through)
    FROM `postbox`.queue_unhandled u
    WHERE u.consumer = who AND u.inherit_through IS NOT NULL AND (
      SELECT f.id
      FROM `postbox`.queue_future f FORCE INDEX (queue_future_lane)
      LEFT JOIN `postbox`.inbox i FORCE INDEX (PRIMARY) ON i.event_id = f.event_id AND i.consumer = who
      WHERE f.event_type = u.event_type AND f.lane = this AND f.id <= least(u.inherit_through, through) AND i.event_id IS NULL
      LIMIT 1) IS NOT NULL;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SET has_inherited = FALSE;

  OPEN pending;
  LOOP
    FETCH pending INTO type, highest;

    SET has_inherited = TRUE,
      place = 0,
      room = 2147483647;
    CALL `postbox`.queue_inherit_events(who, type, highest, this, this, place, room);
  END LOOP;
END;;

CREATE PROCEDURE `postbox`.queue_pause(lease_id binary(16), seconds double, reason longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE ends_at datetime(6) DEFAULT utc_timestamp(6) + INTERVAL round(seconds * 1000000) MICROSECOND;

  SELECT max(s.consumer) INTO who
  FROM `postbox`.queue_lease s
  WHERE s.id = lease_id AND s.state = 'open' AND s.outcome IS NULL;

  UPDATE `postbox`.queue_consumer
  SET handler_paused_until = ends_at,
    handler_pause_reason = IF(length(reason) > 0, left(reason, 1000), 'the handler gave no reason')
  WHERE consumer = who AND (handler_paused_until < ends_at) IS NOT FALSE;
END;;

CREATE FUNCTION `postbox`.pause_consumer(
  lease   varchar(37) CHARACTER SET utf8mb4,
  seconds double,
  reason  longtext CHARACTER SET utf8mb4
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);

  IF coalesce(seconds NOT BETWEEN 0 AND 2592000, TRUE) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'seconds must be 0 to 2592000 (30 days)';
  END IF;

  CALL `postbox`.queue_pause(lease_id, seconds, reason);
  RETURN `postbox`.defer(lease, 0, reason);
END;;

CREATE PROCEDURE `postbox`.queue_choose_order(who varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE chosen, source varbinary(16);
  DECLARE place int DEFAULT 1;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  -- A file's sequence order is among the keys that only a relay reads.
  WHILE chosen IS NULL AND place <= 3 DO
    SET source = elt(place, 'file', 'sql', 'worker'),
      place = place + 1;

    SELECT coalesce(nullif(json_value(d.options, '$.order'), 'null'), nullif(json_value(d.options, '$.relay.order'), 'arrival'))
    INTO chosen
    FROM `postbox`.queue_declaration d
    WHERE d.consumer = who AND d.kind = source AND (d.kind <> 'sql' OR json_contains_path(d.options, 'one', '$.order'))
    ORDER BY d.declared_us DESC
    LIMIT 1;
  END WHILE;

  UPDATE `postbox`.queue_consumer
  SET is_ordered = NOT is_ordered, regroup_from = unhex(repeat('0', 32))
  WHERE consumer = who AND is_ordered = (chosen <=> 'none');
END;;

CREATE PROCEDURE `postbox`.queue_regroup(who varbinary(255), ordered boolean, INOUT next_lane binary(16))
MODIFIES SQL DATA
regrouping: BEGIN
  DECLARE this, target binary(16);
  DECLARE place bigint;
  DECLARE is_in_lane, is_leased boolean;
  DECLARE room int DEFAULT 500;
  DECLARE page CURSOR FOR
    SELECT e.lane, e.id, IF(ordered, e.aggregate_lane, e.event_id), e.state IN ('new', 'suspect', 'dead')
    FROM `postbox`.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = who AND e.lane >= next_lane
      AND IF(ordered, e.aggregate_lane IS NOT NULL, e.lane <> e.event_id AND e.state <> 'early')
    ORDER BY e.lane, e.id
    LIMIT room;
  DECLARE EXIT HANDLER FOR NOT FOUND SET next_lane = NULL;

  SELECT count(*) > 0 INTO is_leased
  FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_due)
  WHERE l.consumer = who AND l.due_at IS NULL;

  OPEN page;
  WHILE room > 0 DO
    FETCH page INTO this, place, target, is_in_lane;

    IF is_leased THEN
      LEAVE regrouping;
    END IF;

    -- Without order, no event is late.
    UPDATE `postbox`.queue
    SET lane = target,
      aggregate_lane = IF(ordered, NULL, this),
      last_outcome = IF(state = 'aside', nullif(last_outcome, 'overtaken'), last_outcome)
    WHERE consumer = who AND lane = this AND id = place;

    IF is_in_lane THEN
      INSERT INTO `postbox`.queue_lane (consumer, lane, head, due_at)
      VALUES (who, target, place, utc_timestamp(6))
      ON DUPLICATE KEY UPDATE head = least(head, place);

      CALL `postbox`.queue_advance(who, target);
      CALL `postbox`.queue_advance(who, this);
    END IF;

    SET next_lane = this,
      room = room - 1;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_has_other_topics(who varbinary(255), older varbinary(255), OUT has_other boolean)
READS SQL DATA
BEGIN
  DECLARE own, other longtext CHARACTER SET utf8mb4;
  DECLARE allowed, shared longtext CHARACTER SET utf8mb4 DEFAULT '[]';

  CALL `postbox`.queue_latest_option(who, '$.broker', own);
  CALL `postbox`.queue_latest_option(older, '$.broker', other);
  SET has_other = (own = other) IS TRUE;

  IF has_other THEN
    CALL `postbox`.queue_latest_option(who, '$.topics', own);
    CALL `postbox`.queue_latest_option(older, '$.topics', other);
    CALL `postbox`.queue_add_names(allowed, other, NULL);
    CALL `postbox`.queue_add_names(shared, own, allowed);

    SET has_other = (shared = '[]' AND concat(nullif(own, 'null'), nullif(other, 'null')) NOT REGEXP '[*>]') IS TRUE;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_count_shared(who varbinary(255), older varbinary(255), OUT shared int)
READS SQL DATA
BEGIN
  -- No list can have the type `*`, so only a consumer of all types wants it.
  DECLARE types longtext CHARACTER SET utf8mb4 DEFAULT '["*"]';
  DECLARE own, other, type longtext CHARACTER SET utf8mb4;
  DECLARE has_other_topics, is_wanted boolean;
  DECLARE place int DEFAULT 0;

  SELECT max(IF(c.consumer = who, c.event_types, NULL)), max(IF(c.consumer = older, c.event_types, NULL)) INTO own, other
  FROM `postbox`.queue_consumer c
  WHERE c.consumer IN (who, older);

  CALL `postbox`.queue_add_names(types, own, NULL);
  CALL `postbox`.queue_add_names(types, other, NULL);
  CALL `postbox`.queue_has_other_topics(who, older, has_other_topics);

  SET shared = 0;

  WHILE place < json_length(types) AND NOT has_other_topics DO
    SET type = json_unquote(json_extract(types, concat('$[', place, ']'))),
      place = place + 1;

    CALL `postbox`.queue_wants(who, type, is_wanted);

    IF is_wanted THEN
      CALL `postbox`.queue_wants(older, type, is_wanted);
      SET shared = shared + is_wanted;
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_rename_arguments(
  who           varbinary(255),
  older         varbinary(255),
  OUT arguments text CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE name, quoted text CHARACTER SET utf8mb4;
  DECLARE own, kept, type longtext CHARACTER SET utf8mb4;
  DECLARE latest longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE is_wanted, has_moved boolean DEFAULT FALSE;
  DECLARE shared, place int DEFAULT 0;
  DECLARE waiting CURSOR FOR
    SELECT c.consumer
    FROM `postbox`.queue_consumer c
    WHERE c.may_replace = older AND (c.is_subscribed IS NOT FALSE OR c.consumer = who)
    ORDER BY c.consumer;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SET own = (SELECT c.event_types FROM `postbox`.queue_consumer c WHERE c.consumer = who),
    kept = (
      SELECT json_extract(d.options, '$.event_types')
      FROM `postbox`.queue_declaration d
      WHERE d.consumer = older AND d.kind <> 'sql' AND json_contains_path(d.options, 'one', '$.event_types')
      ORDER BY d.declared_us DESC
      LIMIT 1);
  CALL `postbox`.queue_add_names(latest, kept, NULL);

  WHILE place < json_length(own) DO
    SET type = json_unquote(json_extract(own, concat('$[', place, ']'))),
      place = place + 1;

    IF json_contains(latest, json_quote(type)) THEN
      SET shared = shared + 1;
    ELSE
      CALL `postbox`.queue_wants(older, type, is_wanted);
      SET has_moved = has_moved OR is_wanted;
    END IF;
  END WHILE;

  CALL `postbox`.queue_quote(older, arguments);

  -- The old name stays if its latest release has given a type to this consumer, and has kept another.
  IF has_moved AND shared < json_length(latest) THEN
    SET arguments = concat(arguments, ' ', arguments);
  END IF;

  OPEN waiting;
  LOOP
    FETCH waiting INTO name;
    CALL `postbox`.queue_quote(name, quoted);
    SET arguments = concat(arguments, ' ', quoted);
  END LOOP;
END;;

CREATE PROCEDURE `postbox`.queue_inspect_stream(
  moment             datetime(6),
  OUT has_other_sink boolean,
  OUT is_behind      boolean,
  OUT has_relay      boolean,
  OUT is_paused      boolean,
  OUT is_failing     boolean
)
READS SQL DATA
inspecting: BEGIN
  -- A table is missing, belongs to somebody else, or may not be read.
  DECLARE EXIT HANDLER FOR 1146, 1054, 1142 BEGIN END;

  -- A relay that prints, or that also fills queues in other databases, still serves the subscribers.
  SELECT
    max(l.has_sink AND json_unquote(json_extract(
      l.destinations,
      concat('$.reports[', greatest(json_length(l.destinations, '$.reports') - 1, 0), '].destination')
    )) NOT REGEXP '^(queue|stdout)'),
    max(l.owner IS NOT NULL AND l.expires_at > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))) IS TRUE,
    max(l.error IS NOT NULL)
  INTO has_other_sink, has_relay, is_failing
  FROM `postbox`.table_lease l
  WHERE l.stream = 'main';

  IF moment IS NULL THEN
    LEAVE inspecting;
  END IF;

  -- An event that has failed, and those behind it, may wait for long.
  SELECT EXISTS (
    SELECT 1
    FROM `postbox`.outbox o
    WHERE o.published_at IS NULL AND o.created_at <= moment AND (o.available_at <= moment) IS NOT FALSE
      AND NOT EXISTS (
        SELECT 1
        FROM `postbox`.table_held h
        WHERE h.row_key = CAST(o.id AS binary) AND h.stream = 'main' AND h.state <> 'delayed')
  ), (
    SELECT p.verb = 'pause'
    FROM `postbox`.table_operation p
    WHERE p.stream = 'main' AND p.verb IN ('pause', 'resume')
    ORDER BY p.id DESC
    LIMIT 1
  )
  INTO is_behind, is_paused;
END;;

CREATE PROCEDURE `postbox`.queue_await_events(
  who           varbinary(255),
  caller        binary(16),
  OUT must_wait boolean,
  OUT obstacle  text CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
awaiting: BEGIN
  DECLARE started, delivered datetime(6);
  DECLARE age_s, caught_up bigint;
  DECLARE is_asked, paused, subscribed, has_stream, has_receiver boolean;
  DECLARE has_other_sink, is_behind, has_relay, is_stream_paused, is_failing boolean;
  DECLARE mistakes longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE name, problem text CHARACTER SET utf8mb4;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  SET must_wait = FALSE;

  -- A worker of release 0.7.0 would take an obstacle for success. An old name stores no declaration.
  SELECT json_contains_path(d.options, 'one', '$.order') OR c.renamed_to IS NOT NULL,
    c.is_paused OR c.handler_paused_until > utc_timestamp(6), c.is_subscribed,
    w.started_at, w.delivered_at, timestampdiff(SECOND, w.started_at, utc_timestamp(6))
  INTO is_asked, paused, subscribed, started, delivered, age_s
  FROM `postbox`.queue_consumer c
  LEFT JOIN `postbox`.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  LEFT JOIN `postbox`.queue_declaration d ON d.consumer = c.consumer AND d.declarer = caller
  WHERE c.consumer = who;

  IF is_asked IS NOT TRUE THEN
    LEAVE awaiting;
  END IF;

  CALL `postbox`.queue_quote(who, name);
  CALL `postbox`.queue_mistakes(who, NULL, FALSE, mistakes);

  SELECT max(m.message) INTO obstacle
  FROM JSON_TABLE(
    mistakes,
    '$[*]' COLUMNS (code varchar(20) PATH '$.code', message text CHARACTER SET utf8mb4 PATH '$.text')
  ) m
  WHERE m.code IN ('moved', 'old_name', 'waits', 'other_sink');

  IF obstacle IS NOT NULL OR paused THEN
    SET must_wait = (obstacle IS NOT NULL AND age_s < 4) IS TRUE;
    SET obstacle = IF(must_wait, NULL, obstacle);
    LEAVE awaiting;
  END IF;

  SELECT max(json_contains(d.options, '"main"', '$.streams')), max(json_contains_path(d.options, 'one', '$.broker'))
  INTO has_stream, has_receiver
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who AND d.kind = 'file' AND d.live_until_us > now_us;

  IF delivered IS NULL THEN
    CALL `postbox`.queue_inspect_stream(
      IF(subscribed OR has_stream, started, NULL), has_other_sink, is_behind, has_relay, is_stream_paused, is_failing);

    IF is_behind THEN
      SET obstacle = concat('consumer ', name, ' cannot get the events that wait in the outbox, because ', CASE
        WHEN is_stream_paused THEN 'stream main is paused; hint: run `postbox resume main`'
        WHEN NOT has_relay AND age_s >= 10 THEN
          'no relay runs; hint: start this program with `postbox run -- COMMAND`, or run `postbox relay` beside it'
        WHEN is_failing AND age_s >= 60 THEN 'stream main fails; hint: `postbox status` says why'
      END);
      SET must_wait = obstacle IS NULL;
      LEAVE awaiting;
    END IF;

    SET delivered = utc_timestamp(6);

    UPDATE `postbox`.queue_worker
    SET delivered_at = delivered
    WHERE consumer = who AND id = caller;
  END IF;

  IF has_receiver THEN
    SELECT r.error, n.caught_up_us INTO problem, caught_up
    FROM `postbox`.queue_receiver r
    LEFT JOIN `postbox`.queue_counter n ON n.consumer = r.consumer
    WHERE r.consumer = who;

    SET must_wait = (caught_up > timestampdiff(MICROSECOND, '1970-01-01', delivered)) IS NOT TRUE;

    IF must_wait AND problem IS NOT NULL AND age_s >= 60 THEN
      SET obstacle = concat('the receiver of consumer ', name, ' cannot read its broker: ', problem),
        must_wait = FALSE;
    END IF;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_advance(name varbinary(255), this binary(16))
MODIFIES SQL DATA
BEGIN
  DECLARE start, first_id bigint;
  DECLARE first_due datetime(6);
  DECLARE is_dead boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SELECT l.head INTO start
  FROM `postbox`.queue_lane l
  WHERE l.consumer = name AND l.lane = this;

  -- The lane is due no earlier than now, so it goes behind the lanes that are already waiting.
  SELECT e.id, e.state = 'dead', greatest(coalesce(e.retry_at, utc_timestamp(6)), utc_timestamp(6))
  INTO first_id, is_dead, first_due
  FROM `postbox`.queue e FORCE INDEX (PRIMARY)
  WHERE e.consumer = name AND e.lane = this AND e.id >= start AND e.state IN ('new', 'suspect', 'dead')
  ORDER BY e.id
  LIMIT 1;

  IF first_id IS NULL THEN
    DELETE FROM `postbox`.queue_lane
    WHERE consumer = name AND lane = this;
  ELSE
    UPDATE `postbox`.queue_lane
    SET head = first_id,
      state = IF(is_dead, 'blocked', 'scheduled'),
      due_at = IF(is_dead, TIMESTAMP '9999-12-31 00:00:00', first_due),
      lease = NULL, last = NULL, missing_type = NULL, missing_version = NULL
    WHERE consumer = name AND lane = this;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_apply(name varbinary(255), lease_id binary(16), ended datetime(6))
MODIFIES SQL DATA
BEGIN
  DECLARE this binary(16);
  DECLARE first_id, last_id bigint;
  DECLARE was_refused, is_stale, has_aside, is_first boolean;

  -- A new search for each lane would pass the index entries of all those that are already released.
  DECLARE leased CURSOR FOR
    SELECT l.lane, l.head, l.last
    FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  OPEN leased;
  lanes: LOOP
    FETCH leased INTO this, first_id, last_id;

    IF this IS NULL THEN
      LEAVE lanes;
    END IF;

    SELECT max(i.duplicates > 0), max(i.accepted_at IS NULL OR i.accepted_at < utc_timestamp() - INTERVAL 12 HOUR),
      EXISTS (SELECT 1 FROM `postbox`.queue_unhandled u WHERE u.consumer = name),
      NOT EXISTS (SELECT 1 FROM `postbox`.queue_counter n WHERE n.consumer = name AND n.first_applied_at IS NOT NULL)
    INTO was_refused, is_stale, has_aside, is_first
    FROM `postbox`.queue e FORCE INDEX (PRIMARY)
    LEFT JOIN `postbox`.inbox i FORCE INDEX (PRIMARY) ON i.event_id = e.event_id AND i.consumer = name
    WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect');

    -- A handler that calls accept() finds the receiver's row, and skips its event. accept() cannot be replaced while
    -- consumers call it, but it counts its refusals.
    IF was_refused THEN
      UPDATE `postbox`.queue e FORCE INDEX (PRIMARY)
      STRAIGHT_JOIN `postbox`.inbox i FORCE INDEX (PRIMARY) ON i.event_id = e.event_id AND i.consumer = name
      SET i.duplicates = 0,
        e.state = 'skipped',
        e.error = concat(
          'accept() refused the event while it was queued, so the handler may have skipped it; ',
          'hint: remove that call from the handler, and retry the event; ',
          'if only another process made the call, the event is applied: discard it'
        )
      WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect')
        AND i.duplicates > 0;
    END IF;

    -- An event can wait for longer than the inbox keeps its id, so the retention starts again now.
    IF is_stale THEN
      INSERT INTO `postbox`.inbox (event_id, consumer, accepted_at, digest)
      SELECT e.event_id, name, utc_timestamp(), e.digest
      FROM `postbox`.queue e FORCE INDEX (PRIMARY)
      WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect')
      ON DUPLICATE KEY UPDATE accepted_at = utc_timestamp();
    END IF;

    IF is_first THEN
      INSERT INTO `postbox`.queue_counter (consumer, first_applied_at)
      VALUES (name, ended)
      ON DUPLICATE KEY UPDATE first_applied_at = ended;
    END IF;

    INSERT INTO `postbox`.queue_applied (consumer, applied_at, event_id)
    SELECT name, ended, e.event_id
    FROM `postbox`.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect');

    -- concat() keeps the planner from using the index queue_state.
    DELETE FROM `postbox`.queue
    WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND concat(state) IN ('new', 'suspect');

    IF has_aside THEN
      CALL `postbox`.queue_mark_overtaken(name, this, last_id);
    END IF;

    CALL `postbox`.queue_advance(name, this);
  END LOOP;
  CLOSE leased;

  DELETE FROM `postbox`.queue_lease
  WHERE id = lease_id;
END;;

CREATE PROCEDURE `postbox`.queue_close(name varbinary(255), lease_id binary(16), verdict varbinary(9))
MODIFIES SQL DATA
BEGIN
  DECLARE this binary(16);
  DECLARE size, first_id, last_id, tries, backoff, backoff_max bigint;
  DECLARE trial, blocks boolean;
  DECLARE dead varbinary(9);
  DECLARE due, taken, pause_end datetime(6);
  DECLARE reason, listed, others mediumtext CHARACTER SET utf8mb4;

  -- A new search for each lane would pass the index entries of all those that are already released.
  DECLARE leased CURSOR FOR
    SELECT l.lane, l.head, l.last
    FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  CALL `postbox`.queue_policy(lease_id, tries, backoff, backoff_max, blocks);

  SELECT IF(blocks, 'dead', 'skipped'), c.event_types, c.handler_paused_until INTO dead, listed, pause_end
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = name;

  SELECT s.events, s.is_trial, s.retry_at, s.taken_at, s.error INTO size, trial, due, taken, reason
  FROM `postbox`.queue_lease s
  WHERE s.id = lease_id;

  OPEN leased;
  lanes: LOOP
    FETCH leased INTO this, first_id, last_id;

    IF this IS NULL THEN
      LEAVE lanes;

    ELSEIF verdict = 'released' THEN
      CALL `postbox`.queue_advance(name, this);

      -- The leases that a pause has cut off stay ahead of the event that has paused the consumer.
      IF pause_end > taken THEN
        UPDATE `postbox`.queue_lane FORCE INDEX (PRIMARY)
        SET due_at = taken
        WHERE consumer = name AND lane = this AND due_at <= utc_timestamp(6);
      END IF;
      ITERATE lanes;

    ELSEIF verdict = 'deferred' THEN
      -- The rest of the lane waits behind its first event, which may have a later time from queue_postpone().
      UPDATE `postbox`.queue
      SET retry_at = IF(size > 1 AND retry_at > due, retry_at, due),
        error = coalesce(reason, 'the handler deferred the event'),
        last_outcome = NULL
      WHERE consumer = name AND lane = this AND id = first_id;

      -- A batch splits, or one event could defer all of them for ever.
      IF size > 1 THEN
        UPDATE `postbox`.queue FORCE INDEX (PRIMARY)
        SET state = 'suspect'
        WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state = 'new';
      END IF;

    ELSEIF verdict = 'ended' THEN
      -- Any event of the lease may have left writes, so none of them runs again without an operator.
      UPDATE `postbox`.queue FORCE INDEX (PRIMARY)
      SET state = dead,
        attempts = attempts + 1,
        last_outcome = NULL,
        error = concat(
          'the handler ended its own transaction, so some of its writes may have stayed: ',
          coalesce(reason, 'the worker stopped before the handler returned'),
          '; hint: remove the commit, rollback or DDL statement, and check those writes before you retry the event'
        )
      WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state IN ('new', 'suspect');

    ELSEIF size > 1 OR verdict = 'abandoned' AND NOT trial THEN
      -- It is unknown which event caused the failure, so no attempt is used. Each event runs alone next time.
      UPDATE `postbox`.queue FORCE INDEX (PRIMARY)
      SET state = 'suspect', last_outcome = IF(size = 1, verdict, NULL)
      WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state IN ('new', 'suspect');

    ELSEIF verdict = 'unhandled' AND listed IS NOT NULL THEN
      CALL `postbox`.queue_advance(name, this);
      CALL `postbox`.queue_pass_over(name, this, first_id, coalesce(reason, 'no handler'), others);
      ITERATE lanes;

    ELSE
      -- The event failed alone, and uses an attempt. MySQL assigns from left to right, so `attempts` must come last.
      SET reason = coalesce(reason, 'the worker neither completed nor failed the event, and may have crashed');

      UPDATE `postbox`.queue
      SET error = reason,
        history = right(concat(coalesce(history, ''), '\n', json_object(
          'at', timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)),
          'attempts', attempts + 1,
          'state', IF(verdict <> 'dead' AND attempts + 1 < tries, 'retry', 'dead'),
          'error', left(substring_index(reason, '\n', 1), 300))), 8000),
        retry_at = utc_timestamp(6)
          + INTERVAL round(least(backoff * pow(2, least(attempts, 40)), backoff_max)) * 1000 MICROSECOND,
        state = IF(verdict <> 'dead' AND attempts + 1 < tries, 'suspect', dead),
        last_outcome = IF(verdict = 'abandoned', verdict, NULL),
        attempts = attempts + 1
      WHERE consumer = name AND lane = this AND id = first_id;

      CALL `postbox`.queue_count(name, 1, 0);
    END IF;

    CALL `postbox`.queue_advance(name, this);
  END LOOP;
  CLOSE leased;

  IF verdict = 'ended' THEN
    CALL `postbox`.queue_count(name, 1, 0);
  END IF;

  DELETE FROM `postbox`.queue_lease
  WHERE id = lease_id;
END;;

CREATE PROCEDURE `postbox`.queue_lease_lane(
  name         varbinary(255),
  this         binary(16),
  start        bigint,  -- the lane's head
  lease_id     binary(16),
  INOUT room   int,     -- the number of events that still fit; becomes 0 when the batch must end
  INOUT size   int,     -- the number of events in the lease
  INOUT bytes  bigint,  -- the size of the picked payloads
  INOUT picked longtext CHARACTER SET utf8mb4,
  types        longtext CHARACTER SET utf8mb4,  -- see queue_prepare_worker()
  late         longtext CHARACTER SET utf8mb4,
  INOUT others longtext CHARACTER SET utf8mb4   -- see queue_pass_over()
)
MODIFIES SQL DATA
BEGIN
  DECLARE event_id, event_bytes, first_id, last_id bigint;
  DECLARE event_state varbinary(9);
  DECLARE is_passed, repeats, first_repeats boolean;
  DECLARE run CURSOR FOR
    SELECT e.id, e.state, e.is_repeat, coalesce(length(e.payload), 0),
      types IS NOT NULL AND e.state <> 'dead' AND length(e.event_type) > 0
        AND NOT json_contains(types, json_quote(e.event_type))
    FROM `postbox`.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = name AND e.lane = this AND e.id >= start AND e.state IN ('new', 'suspect', 'dead')
    ORDER BY e.id
    LIMIT room;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET event_state = NULL;

  IF late <> '[]' THEN
    CALL `postbox`.queue_return_lane(name, this, late);
    SET start = 0;
  END IF;

  OPEN run;
  events: WHILE room > 0 DO
    FETCH run INTO event_id, event_state, repeats, event_bytes, is_passed;

    -- A worker ends a list wherever repeats and first deliveries meet, so a lane adds only one kind to a lease.
    IF event_state IS NULL OR event_state = 'dead' OR is_passed OR repeats <> first_repeats THEN
      LEAVE events;
    ELSEIF size > 0 AND (event_state = 'suspect' OR bytes + event_bytes > 16777216) THEN
      -- A suspect event runs alone, and only a lease's first event may take the payloads beyond 16 MiB.
      SET room = 0;
    ELSE
      SET first_id = coalesce(first_id, event_id),
        first_repeats = repeats,
        last_id = event_id,
        size = size + 1,
        bytes = bytes + event_bytes,
        room = IF(event_state = 'suspect', 0, room - 1),
        picked = concat(picked, ',["', hex(this), '",', event_id, ']');
    END IF;
  END WHILE;
  CLOSE run;

  IF first_id IS NOT NULL THEN
    UPDATE `postbox`.queue_lane
    SET state = 'leased', head = first_id, last = last_id, lease = lease_id, due_at = NULL
    WHERE consumer = name AND lane = this;
  ELSEIF is_passed THEN
    CALL `postbox`.queue_pass_over(name, this, event_id, NULL, others);

    -- Each such event counts as 32 KiB, so that one call passes over about 500 at most.
    SET bytes = bytes + 32768;
    SET room = IF(bytes < 16777216, room, 0);
  ELSEIF room > 0 THEN
    -- The lane's first event arrived dead, so the lane must stop being due.
    CALL `postbox`.queue_advance(name, this);
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_lease_run(
  name         varbinary(255),
  this         binary(16),
  start        bigint,
  lease_id     binary(16),
  INOUT room   int,
  INOUT size   int,
  INOUT bytes  bigint,
  INOUT picked longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
leasing: BEGIN
  DECLARE types, late, others longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE own_rate varbinary(16);
  DECLARE size_before int DEFAULT size;
  DECLARE allowed int;
  DECLARE from_us bigint;
  DECLARE interval_us double;

  CALL `postbox`.queue_prepare_worker(name, NULL, types, late);

  IF late IS NULL THEN
    SET room = 0;
    LEAVE leasing;
  END IF;

  SELECT c.rate INTO own_rate
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = name;

  IF own_rate IS NOT NULL THEN
    CALL `postbox`.queue_allowance(name, own_rate, allowed, from_us, interval_us);
    SET room = least(room, allowed);
  END IF;

  CALL `postbox`.queue_lease_lane(name, this, start, lease_id, room, size, bytes, picked, types, late, others);

  IF own_rate IS NOT NULL THEN
    CALL `postbox`.queue_spend(name, size - size_before, from_us, interval_us);
  END IF;

  -- take() would choose this lane again.
  IF others <> '[]' THEN
    CALL `postbox`.queue_advance(name, this);
    SET room = 0;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_prepare_worker(
  who       varbinary(255),
  caller    binary(16),
  OUT types longtext CHARACTER SET utf8mb4,
  OUT late  longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE has_list, has_unhandled, waits, paused, is_complete boolean;
  DECLARE present, known bigint;
  DECLARE started datetime(6);
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SET late = '[]';

  SELECT c.event_types IS NOT NULL, c.revision, c.is_new OR c.may_replace IS NOT NULL OR c.regroup_from IS NOT NULL,
    c.is_paused OR c.handler_paused_until > utc_timestamp(6),
    w.revision, w.event_types, w.started_at,
    EXISTS (SELECT 1 FROM `postbox`.queue_unhandled u WHERE u.consumer = who)
  INTO has_list, present, waits, paused, known, types, started, has_unhandled
  FROM `postbox`.queue_consumer c
  LEFT JOIN `postbox`.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  WHERE c.consumer = who;

  IF waits THEN
    CALL `postbox`.queue_admit(who);

    SELECT c.is_new OR c.may_replace IS NOT NULL OR c.regroup_from IS NOT NULL, TRUE INTO waits, has_unhandled
    FROM `postbox`.queue_consumer c
    WHERE c.consumer = who;
  END IF;

  IF has_list IS NOT TRUE THEN
    SET types = NULL;
  ELSEIF caller IS NULL THEN
    CALL `postbox`.queue_types_of(who, NULL, types);
  ELSEIF (known = present) IS NOT TRUE THEN
    CALL `postbox`.queue_types_of(who, caller, types);
    CALL `postbox`.queue_find_aside(who);
    SET has_unhandled = TRUE;

    UPDATE `postbox`.queue_worker
    SET event_types = types, revision = present
    WHERE consumer = who AND id = caller;
  END IF;

  IF has_unhandled THEN
    CALL `postbox`.queue_returning(who, types, started, late);
  END IF;

  IF waits OR paused THEN
    SET late = NULL;
  ELSEIF late <> '[]' THEN
    CALL `postbox`.queue_inherit_page(who, late, is_complete);
    SET late = IF(is_complete, late, NULL);
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_skip_others(who varbinary(255), caller binary(16))
MODIFIES SQL DATA
BEGIN
  DECLARE horizon datetime(6) DEFAULT utc_timestamp(6);
  DECLARE reached, first_due datetime(6);
  DECLARE old_key, new_key bigint;
  DECLARE types, refusals, type longtext CHARACTER SET utf8mb4;
  DECLARE others longtext CHARACTER SET utf8mb4 DEFAULT '[]';  -- the versions that are left for other workers
  DECLARE version int;
  DECLARE is_passed, gets_type, has_handler, has_taker boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET first_due = NULL, is_passed = FALSE;

  -- The key is null in the usual case, in which all workers have the same handlers.
  SELECT IF(c.event_types IS NULL, NULL, w.event_types), w.refused, w.skips_until, w.skips_key, (
    SELECT sum(crc32(concat_ws(' ',
      to_seconds(horizon) DIV 60, c.revision, c.handler_paused_until, c.handler_paused_until > utc_timestamp(6),
      hex(o.id), o.event_types, o.refused)))
    FROM `postbox`.queue_worker o
    WHERE o.consumer = who AND o.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND AND w.revision = c.revision
      AND NOT (CAST(o.event_types AS BINARY) <=> w.event_types AND CAST(o.refused AS BINARY) <=> w.refused))
  INTO types, refusals, reached, old_key, new_key
  FROM `postbox`.queue_worker w
  JOIN `postbox`.queue_consumer c ON c.consumer = w.consumer
  WHERE w.consumer = who AND w.id = caller;

  SET reached = IF(old_key = new_key, reached, '1000-01-01');

  search: WHILE new_key IS NOT NULL DO
    SELECT l.due_at, e.event_type, e.schema_version,
      e.state IN ('new', 'suspect') AND (
        length(e.event_type) > 0 AND NOT json_contains(types, json_quote(e.event_type))
        OR json_contains(refusals, json_quote(concat(e.schema_version, ' ', e.event_type))))
    INTO first_due, type, version, is_passed
    FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_due)
    LEFT JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
    WHERE l.consumer = who AND l.due_at BETWEEN reached AND horizon
      AND json_contains(others, json_quote(concat(e.schema_version, ' ', e.event_type))) IS NOT TRUE
    ORDER BY l.due_at
    LIMIT 1;

    SET reached = coalesce(first_due, horizon);
    IF is_passed IS NOT TRUE THEN
      LEAVE search;
    END IF;

    CALL `postbox`.queue_find_takers(who, type, version, gets_type, has_handler, has_taker);
    IF NOT has_taker THEN
      LEAVE search;
    END IF;

    SET others = json_array_append(others, '$', concat(version, ' ', type));
  END WHILE;

  IF coalesce(old_key, new_key) IS NOT NULL THEN
    UPDATE `postbox`.queue_worker
    SET skips_until = reached, skips_key = new_key
    WHERE consumer = who AND id = caller;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_heartbeat(
  who     varbinary(255),
  caller  binary(16),
  label   text CHARACTER SET utf8mb4,
  slots   int,
  holding mediumtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE is_stale boolean;
  DECLARE timeout int;
  DECLARE own_rate varbinary(16);
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  SELECT max(json_value(d.options, '$.timeout_ms') + 0), max(nullif(json_value(d.options, '$.rate'), 'null'))
  INTO timeout, own_rate
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who AND d.declarer = caller;

  INSERT INTO `postbox`.queue_worker (consumer, id, name, concurrency, held, started_at, seen_at, timeout_ms, rate)
  VALUES (who, caller, left(label, 200), slots, holding, utc_timestamp(6), utc_timestamp(6), timeout, own_rate)
  ON DUPLICATE KEY UPDATE concurrency = slots, held = holding, seen_at = utc_timestamp(6);

  SELECT count(*) INTO is_stale
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who AND d.declarer = caller AND d.live_until_us NOT BETWEEN now_us - 10000000 AND now_us
  FOR UPDATE SKIP LOCKED;

  -- From here on, only its heartbeats make the worker count as running. The declaration keeps the time at which it last ran.
  IF is_stale THEN
    UPDATE `postbox`.queue_declaration
    SET live_until_us = now_us
    WHERE consumer = who AND declarer = caller;
  END IF;

  -- A worker stays for longer than its timeout, so that it is found if it has frozen.
  DELETE FROM `postbox`.queue_worker
  WHERE consumer = who
    AND seen_at < utc_timestamp(6) - INTERVAL 1 HOUR - INTERVAL coalesce(timeout_ms, 0) DIV 1000 SECOND;

  CALL `postbox`.queue_skip_others(who, caller);
  CALL `postbox`.queue_drop_kept(who);
  CALL `postbox`.queue_wake(who);
END;;

CREATE PROCEDURE `postbox`.queue_lease_due(
  name         varbinary(255),
  taker        binary(16),
  slots        int,                            -- the number of handlers that the worker can start at once
  max          int,
  batch        int,                            -- the most events in one lease
  term_ms      bigint,                         -- the duration of a lease
  INOUT picked longtext CHARACTER SET utf8mb4  -- the events' keys; see queue_lease_lane()
)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id, this binary(16);
  DECLARE taken, room, size int DEFAULT 0;
  DECLARE start, bytes bigint DEFAULT 0;
  DECLARE due_from datetime(6);                -- the lanes before this are left for other workers
  DECLARE has_trial, trial, is_abandoned, is_refused, is_last boolean DEFAULT FALSE;
  DECLARE own_rate varbinary(16);
  DECLARE allowed, leased int DEFAULT 0;
  DECLARE from_us bigint;
  DECLARE interval_us double;
  DECLARE types, late, others, refusals longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  CALL `postbox`.queue_prepare_worker(name, taker, types, late);
  SET is_last = late IS NULL;

  IF late <> '[]' AND max > 0 THEN
    CALL `postbox`.queue_return(name, late, max);
  END IF;

  SELECT w.refused, coalesce(w.rate, c.rate), coalesce(w.skips_until, '1000-01-01'),
    EXISTS (
      SELECT 1
      FROM `postbox`.queue_lease s
      WHERE s.worker = taker AND s.is_trial AND s.taken_at > utc_timestamp(6) - INTERVAL 1 MINUTE
    )
  INTO refusals, own_rate, due_from, has_trial
  FROM `postbox`.queue_consumer c
  LEFT JOIN `postbox`.queue_worker w ON w.consumer = c.consumer AND w.id = taker
  WHERE c.consumer = name;

  -- Under a rate, a worker gets only what it can start at once. Leases that it took ahead could start in a burst.
  IF own_rate IS NOT NULL THEN
    CALL `postbox`.queue_allowance(name, own_rate, allowed, from_us, interval_us);

    SET max = least(max, slots, allowed);
    SET batch = least(batch, allowed DIV greatest(max, 1));
  END IF;

  WHILE taken < max AND bytes < 16777216 AND NOT is_last DO
    SET lease_id = unhex(replace(uuid(), '-', '')),
      room = batch,
      size = 0,
      trial = FALSE;

    -- Fill one lease from the lanes that have been due for longest.
    WHILE room > 0 AND NOT is_last DO
      SELECT l.lane, l.head, l.due_at, e.last_outcome <=> 'abandoned',
        refusals IS NOT NULL AND e.state IN ('new', 'suspect')
          AND json_contains(refusals, json_quote(concat(e.schema_version, ' ', e.event_type)))
      INTO this, start, due_from, is_abandoned, is_refused
      FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_due)
      LEFT JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
      WHERE l.consumer = name AND l.due_at BETWEEN due_from AND utc_timestamp(6)
        AND NOT (has_trial AND e.last_outcome <=> 'abandoned')
        AND (others = '[]' OR json_contains(others, json_quote(concat(e.schema_version, ' ', e.event_type))) IS NOT TRUE)
      ORDER BY l.due_at
      LIMIT 1;

      -- A trial needs a free slot, and the worker takes nothing else until it has one.
      SET is_last = this IS NULL OR is_abandoned AND taken >= slots;

      IF NOT is_last AND is_refused THEN
        CALL `postbox`.queue_pass_over(name, this, start, NULL, others);

        -- As in queue_lease_lane().
        SET bytes = bytes + 32768;
        SET is_last = bytes >= 16777216;
      ELSEIF NOT is_last THEN
        SET trial = is_abandoned AND size = 0;
        CALL `postbox`.queue_lease_lane(name, this, start, lease_id, room, size, bytes, picked, types, late, others);
      END IF;
    END WHILE;

    IF size > 0 THEN
      INSERT INTO `postbox`.queue_lease (id, consumer, events, worker, taken_at, is_trial, expires_at)
      VALUES (
        lease_id, name, size, taker, utc_timestamp(6), trial, utc_timestamp(6) + INTERVAL term_ms * 1000 MICROSECOND
      );

      SET taken = taken + 1,
        leased = leased + size,
        has_trial = has_trial OR trial;
    END IF;
  END WHILE;

  IF own_rate IS NOT NULL THEN
    CALL `postbox`.queue_spend(name, leased, from_us, interval_us);
  END IF;

  -- A worker that ends when the queue is empty must not wait for its next heartbeat.
  IF taken = 0 THEN
    CALL `postbox`.queue_wake(name);
  END IF;

  -- Retention runs about once per 500 events or calls, and so needs no scheduler.
  IF rand() * 500 < taken * batch + 1 THEN
    CALL `postbox`.queue_expire(name);
  END IF;
END;;

CREATE PROCEDURE `postbox`.is_drained(name varchar(256) CHARACTER SET utf8mb4)
READS SQL DATA
BEGIN
  DECLARE who varbinary(1024) DEFAULT name;

  CALL `postbox`.queue_begin();

  SELECT c.is_paused
    OR (c.handler_paused_until > utc_timestamp(6)) IS TRUE
    OR c.regroup_from IS NULL
    -- No lane is due. The margin covers an event that a conflict has deferred.
    AND NOT EXISTS (
      SELECT 1
      FROM `postbox`.queue_lane l
      WHERE l.consumer = who AND l.due_at <= utc_timestamp(6) + INTERVAL 100000 MICROSECOND
    )
    -- No lease is about to release its lanes.
    AND NOT EXISTS (
      SELECT 1
      FROM `postbox`.queue_lease s
      WHERE s.consumer = who
        AND (
          s.state <> 'open'
          OR s.outcome IS NOT NULL
          OR s.is_overdue AND s.started_by IS NULL AND s.expires_at > utc_timestamp(6)
        )
    ) AS is_drained
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who;

  COMMIT;
END;;

CREATE PROCEDURE `postbox`.subscribe(name text CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who blob DEFAULT name;

  -- `main` is the name of the stream, and commands take either kind of name.
  IF who IS NULL
    OR length(who) NOT BETWEEN 1 AND 100
    OR name REGEXP '^[[:space:]]|[[:space:]]$|[[:cntrl:]]'
    OR who = 'main'
  THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the consumer must be a name of 1 to 100 bytes other than main, without spaces around it';
  END IF;

  -- The lower ids are for inherited events.
  INSERT INTO `postbox`.queue_receiver (consumer, last_id)
  VALUES (who, 100000000000)
  ON DUPLICATE KEY UPDATE consumer = consumer;

  INSERT INTO `postbox`.queue_consumer
    (consumer, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, recognition, is_subscribed, is_new)
  VALUES (who, 300, 1000, 300000, 5000, TRUE, 'whole', TRUE, TRUE)
  ON DUPLICATE KEY UPDATE is_subscribed = TRUE;
END;;

CREATE PROCEDURE `postbox`.queue_check_option(given longtext CHARACTER SET utf8mb4, name text CHARACTER SET utf8mb4)
NO SQL
BEGIN
  DECLARE exact blob DEFAULT name;
  DECLARE value, item, label longtext CHARACTER SET utf8mb4;
  DECLARE problem text CHARACTER SET utf8mb4;
  DECLARE is_valid boolean DEFAULT FALSE;
  DECLARE place int DEFAULT 0;

  -- The ranges are those of the configuration file.
  DECLARE lowest bigint DEFAULT CASE exact WHEN 'lease_ms' THEN 100 WHEN 'timeout_ms' THEN 0 ELSE 1 END;
  DECLARE highest bigint DEFAULT CASE exact
    WHEN 'attempts_max' THEN 1000000
    WHEN 'backoff_ms' THEN 86400000
    WHEN 'backoff_max_ms' THEN 2592000000
    WHEN 'lease_ms' THEN 3600000
    WHEN 'timeout_ms' THEN 2000000000
  END;

  IF highest IS NULL AND exact NOT IN ('dead_blocks', 'rate', 'order', 'worker', 'process', 'event_types', 'topics') THEN
    SET problem = concat('unknown option ', left(name, 18),
      '; hint: use event_types, topics, rate, order, attempts_max, backoff_ms, lease_ms or dead_blocks');
    SET problem = left(problem, 128);
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT = problem;
  END IF;

  SET value = json_extract(given, concat('$.', name));

  IF highest IS NOT NULL THEN
    SET problem = concat('a whole number from ', lowest, ' to ', highest),
      is_valid = IF(value REGEXP '^[0-9]{1,10}$', value, NULL) BETWEEN lowest AND highest;
  ELSEIF exact = 'dead_blocks' THEN
    SET problem = 'true or false',
      is_valid = value IN ('true', 'false');
  ELSEIF exact = 'rate' THEN
    SET problem = 'a number of events and a unit, such as 14/s, 3000/m or 500/h',
      is_valid = json_unquote(value) REGEXP '(?-i)^(([1-9][0-9]{0,5}|1000000)/[smh])$' OR value = 'null';
  ELSEIF exact = 'order' THEN
    SET problem = 'arrival or none',
      is_valid = CAST(value AS binary) IN ('"arrival"', '"none"', 'null');
  ELSEIF exact IN ('worker', 'process') THEN
    SET problem = 'a UUID',
      is_valid = value REGEXP '^"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"$';
  ELSE
    SET problem = 'null, or an array of 1 to 1000 full names of up to 255 characters',
      is_valid = value = 'null' OR json_type(value) = 'ARRAY' AND json_length(value) BETWEEN 1 AND 1000;

    -- A pattern would match no event type, and so drop the events that it was meant for.
    WHILE is_valid AND value <> 'null' AND place < json_length(value) DO
      SET item = json_extract(value, concat('$[', place, ']')),
        label = json_unquote(item),
        place = place + 1;

      SET is_valid = json_type(item) = 'STRING'
        AND char_length(label) BETWEEN 1 AND 255
        AND label NOT REGEXP '^[[:space:]]|[[:space:]]$'
        AND (exact = 'topics' OR label NOT REGEXP '[*]|[#]$|(^|[.])>$');
    END WHILE;

    IF exact <> 'topics' AND label REGEXP '[*]|[#]$|(^|[.])>$' THEN
      SET problem = 'full names, and no patterns';
    END IF;
  END IF;

  IF is_valid IS NOT TRUE THEN
    SET problem = left(concat(name, ' must be ', problem, ', but has ', coalesce(item, value, 'no value')), 128);
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT = problem;
  END IF;
END;;

CREATE PROCEDURE `postbox`.declare_consumer(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
declaring: BEGIN
  DECLARE who blob DEFAULT name;
  DECLARE caller binary(16);
  DECLARE listed, item longtext CHARACTER SET utf8mb4;
  DECLARE is_renamed, is_listed, blocks boolean;
  DECLARE place int DEFAULT 0;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  CALL `postbox`.queue_check_options(given);

  SET caller = unhex(replace(json_unquote(json_extract(given, '$.worker')), '-', '')),
    listed = json_extract(given, '$.event_types');
  SET listed = nullif(listed, 'null');

  IF caller IS NOT NULL AND json_contains_path(given, 'one', '$.lease_ms') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'a worker cannot set lease_ms, which holds for the whole consumer; hint: declare it without the key worker';
  END IF;

  SELECT count(c.renamed_to) > 0, count(d.kind) > 0 OR max(c.is_subscribed) IS TRUE INTO is_renamed, is_listed
  FROM `postbox`.queue_consumer c
  LEFT JOIN `postbox`.queue_declaration d ON d.consumer = c.consumer AND d.kind = 'file'
  WHERE c.consumer = who;

  -- An old replica must still start. It gets no events.
  IF is_renamed THEN
    LEAVE declaring;
  ELSEIF NOT is_listed THEN
    -- This takes the consumer's lock, for which the stream would wait until the caller commits.
    CALL `postbox`.subscribe(name);
  END IF;

  -- For a path that is absent, json_contains() returns null on MySQL, and 0 on MariaDB.
  IF json_contains_path(given, 'one', '$.dead_blocks') THEN
    SET blocks = json_contains(given, 'true', '$.dead_blocks');
  END IF;

  UPDATE `postbox`.queue_consumer c
  SET c.attempts_max = coalesce(json_value(given, '$.attempts_max') + 0, c.attempts_max),
    c.backoff_ms = coalesce(json_value(given, '$.backoff_ms') + 0, c.backoff_ms),
    c.backoff_max_ms = coalesce(json_value(given, '$.backoff_max_ms') + 0, c.backoff_max_ms),
    c.lease_ms = coalesce(json_value(given, '$.lease_ms') + 0, c.lease_ms),
    c.dead_blocks = coalesce(blocks, c.dead_blocks),
    c.rate = IF(json_contains_path(given, 'one', '$.rate'), nullif(json_value(given, '$.rate'), 'null'), c.rate),
    c.may_replace = NULL
  WHERE c.consumer = who AND caller IS NULL;

  -- A worker has 15 seconds for its first heartbeat.
  REPLACE INTO `postbox`.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  VALUES (
    who, coalesce(caller, unhex(replace(uuid(), '-', ''))), IF(caller IS NULL, 'sql', 'worker'),
    given, now_us, now_us, now_us + IF(caller IS NULL, 0, 15000000)
  );

  UPDATE `postbox`.queue_consumer c
  SET c.event_types = coalesce(c.event_types, listed), c.revision = c.revision + 1
  WHERE c.consumer = who;

  CALL `postbox`.queue_choose_order(who);

  WHILE place < json_length(listed) DO
    -- MariaDB compares strings with their escapes, so each type must be spelled as json_quote() spells it.
    SET item = json_quote(json_unquote(json_extract(listed, concat('$[', place, ']')))),
      place = place + 1;

    UPDATE `postbox`.queue_consumer c
    SET c.event_types = json_merge_preserve(c.event_types, item)
    WHERE c.consumer = who AND NOT json_contains(c.event_types, item);
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.dispatch_leases(
  consumer    varchar(256) CHARACTER SET utf8mb4,
  worker      varchar(37) CHARACTER SET utf8mb4,
  name        text CHARACTER SET utf8mb4,
  concurrency int,
  held        mediumtext CHARACTER SET utf8mb4,
  max         int,
  batch       int,
  report      mediumtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(1024) DEFAULT consumer;
  DECLARE caller binary(16) DEFAULT `postbox`.id_of(worker);
  DECLARE picked longtext CHARACTER SET utf8mb4 DEFAULT '';
  DECLARE lost, summary mediumtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE types, late, notices, reason, obstacle longtext CHARACTER SET utf8mb4;
  DECLARE term_ms bigint;
  DECLARE paused, is_fresh, revised, is_time, must_warn, may_end, must_wait, waits, drained boolean DEFAULT FALSE;

  IF (
    max BETWEEN 0 AND 10000 AND batch BETWEEN 1 AND 10000 AND concurrency >= 1
    AND json_valid(held) AND json_valid(report)
  ) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'max must be 0 to 10000, batch 1 to 10000, concurrency at least 1, and held and report JSON objects';
  END IF;

  CALL `postbox`.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    CALL `postbox`.queue_lock(who);
    CALL `postbox`.queue_finish(caller, json_extract(report, '$.done'));

    SELECT c.lease_ms, c.is_paused OR (c.handler_paused_until > utc_timestamp(6)) IS TRUE,
      IF(c.handler_paused_until > utc_timestamp(6), c.handler_pause_reason, NULL),
      c.may_replace IS NOT NULL,
      w.seen_at > utc_timestamp(6) - INTERVAL 900000 MICROSECOND,
      w.id IS NULL OR w.revision <> c.revision,
      to_seconds(w.seen_at) DIV 5 < to_seconds(utc_timestamp(6)) DIV 5
    INTO term_ms, paused, reason, waits, is_fresh, revised, is_time
    FROM `postbox`.queue_consumer c
    LEFT JOIN `postbox`.queue_worker w ON w.consumer = c.consumer AND w.id = caller
    WHERE c.consumer = who;

    -- A worker that ends when the queue is empty would never have run for five minutes.
    IF is_fresh IS NULL AND NOT json_contains(report, '{"until_empty": true}') THEN
      CALL `postbox`.queue_skip_downtime(who);
    END IF;

    -- A busy worker calls many times a second. About one call per second stores a heartbeat and compares `held`.
    IF max > 0 AND is_fresh THEN
      CALL `postbox`.queue_sweep(who, NULL, '{}');
    ELSE
      CALL `postbox`.queue_heartbeat(who, caller, name, concurrency, held);
      CALL `postbox`.queue_sweep(who, caller, held);
    END IF;

    IF NOT paused THEN
      CALL `postbox`.queue_lease_due(who, caller, concurrency - json_length(held), max, batch, term_ms, picked);
    END IF;

    -- A change to the declarations can make events return in this call, and its reply must say so.
    SET must_warn = revised OR reason IS NOT NULL OR is_time AND NOT is_fresh,
      may_end = json_contains(report, '{"until_empty": true}') AND picked = '' AND json_length(held) = 0;

    IF must_warn OR may_end THEN
      CALL `postbox`.queue_prepare_worker(who, caller, types, late);
    END IF;

    COMMIT;

    CALL `postbox`.queue_find_lost(json_extract(report, '$.with_transaction'), TRUE, lost);
    CALL `postbox`.queue_find_lost(json_extract(report, '$.without_transaction'), FALSE, lost);

    -- The queue is read after the outbox, so that no event can pass between the two.
    IF may_end THEN
      CALL `postbox`.queue_begin();
      CALL `postbox`.queue_await_events(who, caller, must_wait, obstacle);
      COMMIT;
    END IF;

    -- The reply has its own transaction, because a slow client must not hold the lock.
    CALL `postbox`.queue_begin();

    IF must_warn THEN
      CALL `postbox`.queue_warnings(who, types, late, notices);
      CALL `postbox`.queue_mistakes(who, caller, is_fresh IS NULL, notices);
    END IF;

    -- What has arrived is applied first, unless the obstacle keeps the workers from it.
    IF may_end AND NOT must_wait THEN
      SELECT paused
        OR waits AND obstacle IS NOT NULL
        OR late = '[]'
        AND (
          SELECT l.due_at <= utc_timestamp(6) + INTERVAL 100000 MICROSECOND
          FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_due)
          WHERE l.consumer = who AND l.due_at IS NOT NULL
          ORDER BY l.due_at
          LIMIT 1
        ) IS NOT TRUE
        AND NOT EXISTS (
          SELECT 1
          FROM `postbox`.queue_lease s
          WHERE s.consumer = who
            AND (
              s.state <> 'open'
              OR s.worker = caller  -- it has lost the reply with this lease, which its next heartbeat returns
              OR s.outcome IS NOT NULL
              OR s.is_overdue AND s.started_by IS NULL AND s.expires_at > utc_timestamp(6)
            )
        )
      INTO drained;
    END IF;

    -- The stored heartbeat can be 900 ms older than this call.
    SET summary = concat(
      '{"lost": ', lost,
      ', "is_drained": ', IF(drained, 'true', 'false'),
      ', "lease_ms": ', greatest(term_ms, 3000) - 900,
      coalesce(concat(', "paused": ', json_quote(reason)), ''),
      coalesce(concat(', "obstacle": ', IF(drained, json_quote(obstacle), NULL)), ''),
      coalesce(concat(', "warnings": ', notices), ''), '}'
    );

    SELECT IF(p.n = 1, NULL, `postbox`.queue_uuid(s.id)) AS lease,
      IF(p.n = 1, NULL, `postbox`.queue_uuid(e.event_id)) AS event_id,
      e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
      e.content_type, e.headers, e.payload, e.topic, e.attempts, e.received_at,
      TRUE AS refuses_commit,  -- the libraries of release 0.7.0 count the columns
      IF(p.n = 1, summary, concat(
        '{"published_at": "', date_format(coalesce(e.published_at, e.received_at), '%Y-%m-%dT%H:%i:%s.%fZ'),
        '", "is_backfill": ', IF(e.is_backfill, 'true', 'false'),
        ', "is_repeat": ', IF(e.is_repeat, 'true', 'false'), '}'
      )) AS status
    FROM JSON_TABLE(
      concat('[["", 0]', picked, ']'),
      '$[*]' COLUMNS (n FOR ORDINALITY, lane char(32) PATH '$[0]', id bigint PATH '$[1]')
    ) p
    LEFT JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = who AND e.lane = unhex(p.lane) AND e.id = p.id
    LEFT JOIN `postbox`.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = who AND l.lane = e.lane
    LEFT JOIN `postbox`.queue_lease s ON s.id = l.lease AND s.worker = caller
    WHERE p.n = 1 OR s.id IS NOT NULL
    ORDER BY p.n;

    COMMIT;
  END;
END;;

CREATE PROCEDURE `postbox`.fail_lease(
  lease   varchar(37) CHARACTER SET utf8mb4,
  kind    varbinary(10),
  code    blob,
  number  int,
  reason  longtext CHARACTER SET utf8mb4,
  seconds double
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  DECLARE lease_id binary(16) DEFAULT `postbox`.id_of(lease);
  DECLARE outcome varchar(10) CHARACTER SET utf8mb4 DEFAULT 'deferred';
  DECLARE note text CHARACTER SET utf8mb4;
  DECLARE is_dead boolean DEFAULT FALSE;
  DECLARE delay double DEFAULT 0.02;
  DECLARE total bigint;

  -- After a deadlock, or MariaDB's conflict under snapshot isolation, the server has ended the transaction by itself.
  DECLARE is_rolled_back boolean DEFAULT (number IN (1213, 1020)) IS TRUE;

  IF (kind IN ('not_begun', 'ended', 'stale', 'later', 'pause', 'permanent', 'unhandled', 'error', 'external')) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the kind is unknown';

  ELSEIF kind = 'not_begun' THEN
    BEGIN END;

  ELSEIF kind = 'external' THEN
    -- Nothing was rolled back, so no retry is free.
    SET outcome = 'failed';

  ELSEIF (kind = 'ended' OR code = 'PB014' OR number = 30014) AND NOT is_rolled_back THEN
    SET outcome = 'ended';

  ELSEIF is_rolled_back OR code = '40001' THEN
    -- Another transaction has won, so this never uses an attempt. is_drained() still waits for the longer delay.
    CALL `postbox`.queue_count_conflict(lease_id, total);
    SET delay = IF(total < 50, delay, 0.1),
      note = IF(total MOD 50 = 0, concat('the event has had ', total, ' conflicts'), NULL);

  ELSEIF kind = 'stale' THEN
    -- The handler may expect a version that never returns, so each attempt has only five free retries.
    CALL `postbox`.queue_count_conflict(lease_id, total);
    SET outcome = IF(total MOD 6 = 0, 'failed', 'deferred');

  ELSEIF kind = 'later' THEN
    SET delay = least(greatest(coalesce(seconds, 0), 0), 2592000);
    CALL `postbox`.queue_postpone(lease_id, code, delay);

  ELSEIF kind = 'pause' THEN
    SET delay = 0;
    CALL `postbox`.queue_pause(lease_id, least(greatest(coalesce(seconds, 0), 0), 2592000), reason);
    COMMIT;

  ELSEIF kind = 'permanent' THEN
    SET outcome = 'dead';

  ELSEIF kind = 'unhandled' THEN
    SET outcome = 'unhandled';
    CALL `postbox`.queue_note_refusal(lease_id);

  ELSE
    SET outcome = 'failed';
    CALL `postbox`.queue_timeout_hint(lease_id, note);
  END IF;

  -- After end_lease(), any worker's sweep may delete the lease.
  CALL `postbox`.queue_predict_death(lease_id, outcome, is_dead);
  CALL `postbox`.end_lease(lease, outcome, coalesce(concat(left(reason, 3700), '; ', note), reason, note), delay);

  -- end_lease() may have waited for a commit that was still in flight, and has applied the events.
  CALL `postbox`.queue_predict_death(lease_id, outcome, is_dead);

  SELECT outcome, note, is_dead;
END;;

CREATE PROCEDURE `postbox`.queue_resolve(name varbinary(255), this binary(16), event bigint, verb varbinary(7))
MODIFIES SQL DATA
BEGIN
  DECLARE event_state varbinary(9);
  DECLARE seq bigint;
  DECLARE raw, in_lane, leased boolean DEFAULT FALSE;
  DECLARE changed int DEFAULT 1;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  -- Take the consumer's lock. The value is not used.
  SELECT r.last_id INTO seq
  FROM `postbox`.queue_receiver r
  WHERE r.consumer = name
  FOR UPDATE;

  SELECT l.lease IS NOT NULL INTO leased
  FROM `postbox`.queue_lane l
  WHERE l.consumer = name AND l.lane = this;

  SELECT e.state, e.is_raw, e.aggregate_seq, e.state IN ('new', 'suspect', 'dead') INTO event_state, raw, seq, in_lane
  FROM `postbox`.queue e
  WHERE e.consumer = name AND e.lane = this AND e.id = event;

  IF event_state IS NULL OR in_lane AND leased THEN
    -- The event is gone, or a handler may be applying it.
    SET changed = 0;

  ELSEIF verb = 'discard' THEN
    UPDATE `postbox`.queue
    SET state = 'discarded'
    WHERE consumer = name AND lane = this AND id = event;

  ELSEIF in_lane OR raw THEN
    -- An event in its lane keeps its position. An undecodable message goes back to the receiver.
    UPDATE `postbox`.queue
    SET state = IF(is_raw, 'reread', 'suspect'), reason = NULL, attempts = 0, retry_at = NULL
    WHERE consumer = name AND lane = this AND id = event;

  ELSEIF event_state = 'early' THEN
    -- The missing sequence numbers before the event are given up.
    CALL `postbox`.queue_promote(name, this, seq, changed);

  ELSE
    -- The lane may have moved past a skipped or discarded event, so the event goes to its end.
    UPDATE `postbox`.queue
    SET reason = NULL
    WHERE consumer = name AND lane = this AND id = event;

    CALL `postbox`.queue_append(name, this, event, 'suspect');
  END IF;

  IF in_lane AND NOT leased THEN
    CALL `postbox`.queue_advance(name, this);
  END IF;

  SELECT changed;
END;;

CREATE PROCEDURE `postbox`.queue_wants_all(who varbinary(255), counts_replaced boolean, OUT wants_all boolean)
READS SQL DATA
SELECT count(*) > 0 INTO wants_all
FROM `postbox`.queue_wanted w
WHERE w.consumer = who AND w.with_replaced = counts_replaced AND w.wants_all;;

CREATE PROCEDURE `postbox`.queue_types_of(who varbinary(255), caller binary(16), OUT types longtext CHARACTER SET utf8mb4)
READS SQL DATA
finding: BEGIN
  DECLARE items longtext CHARACTER SET utf8mb4;
  DECLARE has_more boolean;       -- the queue can have types that the present lists lack
  DECLARE is_configured boolean;  -- a file or SQL has a list
  DECLARE wants_all boolean;
  DECLARE lists CURSOR FOR
    SELECT d.options
    FROM `postbox`.queue_declaration d
    WHERE d.consumer = who AND (d.kind = 'worker' OR d.replaced_us IS NULL);
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET items = NULL;

  SELECT json_extract(d.options, '$.event_types') INTO items
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who AND d.declarer = caller;

  IF items IS NOT NULL THEN
    SET types = IF(items = 'null', NULL, '[]');
    CALL `postbox`.queue_add_names(types, items, NULL);
    LEAVE finding;
  END IF;

  SELECT max(d.kind = 'worker' OR d.replaced_us IS NOT NULL),
    max(d.kind <> 'worker' AND json_contains_path(d.options, 'one', '$.event_types'))
  INTO has_more, is_configured
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who;

  IF has_more IS NOT TRUE OR caller IS NOT NULL AND NOT is_configured THEN
    LEAVE finding;
  END IF;

  SET types = '[]';

  OPEN lists;
  REPEAT
    FETCH lists INTO items;
    CALL `postbox`.queue_add_names(types, json_extract(items, '$.event_types'), NULL);
  UNTIL items IS NULL END REPEAT;
  CLOSE lists;

  CALL `postbox`.queue_wants_all(who, FALSE, wants_all);
  SET types = IF(wants_all, NULL, nullif(types, '[]'));
END;;

CREATE PROCEDURE `postbox`.queue_narrow(
  who           varbinary(255),
  path          varchar(20) CHARACTER SET utf8mb4,
  kept          longtext CHARACTER SET utf8mb4,
  INOUT missing longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE caller binary(16);
  DECLARE items, list, together longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE is_configured, is_replaced, is_chosen, is_open boolean DEFAULT FALSE;
  DECLARE declarations CURSOR FOR
    SELECT d.declarer, d.options, d.kind IN ('file', 'option'), d.replaced_us IS NOT NULL
    FROM `postbox`.queue_declaration d
    WHERE d.consumer = who
    FOR UPDATE;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET caller = NULL;

  OPEN declarations;
  narrowing: LOOP
    FETCH declarations INTO caller, items, is_configured, is_replaced;
    SET items = json_extract(items, path);

    IF caller IS NULL THEN
      LEAVE narrowing;
    ELSEIF items IS NULL AND NOT is_replaced THEN
      SET is_open = is_open OR is_configured;
      ITERATE narrowing;
    END IF;

    SET list = IF(items = 'null', kept, '[]');
    CALL `postbox`.queue_add_names(list, items, kept);

    UPDATE `postbox`.queue_declaration d
    SET d.options = json_set(d.options, path, json_extract(list, '$'))
    WHERE d.consumer = who AND d.declarer = caller;

    IF path = '$.event_types' OR NOT is_replaced THEN
      CALL `postbox`.queue_add_names(together, list, NULL);
      SET is_chosen = is_chosen OR NOT is_configured;
    END IF;
  END LOOP;
  CLOSE declarations;

  IF json_length(together) = json_length(kept) AND (is_chosen OR NOT is_open) THEN
    SET missing = json_remove(missing, path);
  END IF;
END;;

CREATE PROCEDURE `postbox`.set_consumer(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who blob DEFAULT name;
  DECLARE types, patterns longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE missing longtext CHARACTER SET utf8mb4 DEFAULT given;  -- what the existing declarations cannot express
  DECLARE is_known, has_file boolean;
  DECLARE discarded bigint DEFAULT 0;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  CALL `postbox`.queue_check_options(given);
  CALL `postbox`.queue_add_names(types, json_extract(given, '$.event_types'), NULL);
  CALL `postbox`.queue_add_names(patterns, json_extract(given, '$.topics'), NULL);

  IF json_length(given) = 0 OR json_length(given) <> (types <> '[]') + (patterns <> '[]') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options must have a list in event_types or topics, and no other key';
  END IF;

  -- The locks come first. A plain read would take a snapshot, and MariaDB can refuse to lock a row that is newer than that.
  SELECT count(*) INTO is_known
  FROM `postbox`.queue_receiver r
  WHERE r.consumer = who
  FOR UPDATE;

  SELECT count(*) > 0 AND is_known INTO is_known
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who AND c.renamed_to IS NULL
  FOR UPDATE;

  IF NOT is_known THEN
    SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
      MESSAGE_TEXT =
        'there is no such consumer; hint: in a migration that also runs on new databases, call declare_consumer() first';
  END IF;

  IF patterns <> '[]' THEN
    CALL `postbox`.queue_narrow(who, '$.topics', patterns, missing);

    SELECT count(*) > 0 INTO has_file
    FROM `postbox`.queue_declaration d
    WHERE d.consumer = who AND d.kind = 'file' AND d.replaced_us IS NULL;

    -- The routes of an earlier file would still bring events under these topics.
    UPDATE `postbox`.queue_declaration d
    SET d.options = json_remove(d.options, '$.routes')
    WHERE d.consumer = who AND d.replaced_us IS NOT NULL AND has_file;
  END IF;

  IF types <> '[]' THEN
    CALL `postbox`.queue_narrow(who, '$.event_types', types, missing);
  END IF;

  -- A declaration in SQL outlasts every later file, so none is added if the others already give these lists.
  IF json_length(missing) > 0 THEN
    INSERT INTO `postbox`.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
    VALUES (who, unhex(replace(uuid(), '-', '')), 'sql', missing, now_us, now_us, now_us);
  END IF;

  UPDATE `postbox`.queue_consumer c
  SET c.revision = c.revision + 1, c.event_types = IF(types = '[]', c.event_types, types)
  WHERE c.consumer = who;

  IF types <> '[]' THEN
    -- The kept events of new types stay.
    UPDATE `postbox`.queue e FORCE INDEX (queue_state)
    SET e.state = 'discarded', e.reason = 'type_removed', e.error = 'its type was removed from the consumer',
      e.discarded_by = NULL
    WHERE e.consumer = who AND e.state = 'aside' AND e.reason = 'no_handler'
      AND NOT json_contains(types, json_quote(e.event_type));
    SET discarded = row_count();

    DELETE FROM `postbox`.queue_unhandled
    WHERE consumer = who AND inherit_through IS NULL
      AND NOT json_contains(types, json_quote(CONVERT(event_type USING utf8mb4)))
      AND NOT EXISTS (
        SELECT 1
        FROM `postbox`.queue e FORCE INDEX (queue_state)
        WHERE e.consumer = who AND e.state = 'aside' AND CAST(e.event_type AS binary) = queue_unhandled.event_type);
  END IF;

  INSERT INTO `postbox`.queue_operation (at, verb, consumer, selection, events, who)
  VALUES (utc_timestamp(6), 'set', who, given, discarded, user());
END;;

CREATE PROCEDURE `postbox`.queue_pass_over(
  who          varbinary(255),
  this         binary(16),
  event        bigint,
  report       mediumtext CHARACTER SET utf8mb4,
  INOUT others longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
passing: BEGIN
  DECLARE type longtext CHARACTER SET utf8mb4;
  DECLARE event_uuid binary(16);
  DECLARE version int;
  DECLARE gets_type, has_handler, has_taker boolean;
  DECLARE is_wanted, is_kept, may_wait, steps_aside, rests boolean DEFAULT FALSE;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SELECT e.event_id, e.event_type, e.schema_version,
    coalesce(c.event_types, '[]') = '[]' OR json_contains(c.event_types, json_quote(e.event_type))
  INTO event_uuid, type, version, may_wait
  FROM `postbox`.queue e FORCE INDEX (PRIMARY)
  JOIN `postbox`.queue_consumer c ON c.consumer = e.consumer
  WHERE e.consumer = who AND e.lane = this AND e.id = event;

  CALL `postbox`.queue_find_takers(who, type, version, gets_type, has_handler, has_taker);

  IF has_taker AND report IS NULL THEN
    SET others = json_merge_preserve(others, json_quote(concat(version, ' ', type)));
    LEAVE passing;
  END IF;

  CALL `postbox`.queue_wants(who, type, is_wanted);

  IF NOT is_wanted THEN
    CALL `postbox`.queue_is_new_type(type, is_kept);
  END IF;

  IF is_kept THEN
    UPDATE `postbox`.queue
    SET state = 'aside', reason = 'new_type', retry_at = NULL, last_outcome = NULL,
      error = 'its type is new, so it is kept for a handler'
    WHERE consumer = who AND lane = this AND id = event;

    INSERT INTO `postbox`.queue_unhandled (consumer, event_type, since, aside_at)
    VALUES (who, type, utc_timestamp(6), utc_timestamp(6))
    ON DUPLICATE KEY UPDATE aside_at = coalesce(aside_at, utc_timestamp(6));

    CALL `postbox`.queue_advance(who, this);
    LEAVE passing;
  END IF;

  IF NOT is_wanted THEN
    REPLACE INTO `postbox`.queue_ignored (consumer, event_id, event_type, ignored_at)
    VALUES (who, event_uuid, left(type, 255), utc_timestamp(6));

    DELETE FROM `postbox`.queue
    WHERE consumer = who AND lane = this AND id = event;

    CALL `postbox`.queue_advance(who, this);
    CALL `postbox`.queue_count(who, 0, 1);
    LEAVE passing;
  END IF;

  -- A file's first list must not hold up the consumer for each other type that the earlier file let in.
  IF NOT may_wait THEN
    CALL `postbox`.queue_wants_all(who, FALSE, may_wait);
  END IF;

  -- If a worker has declared the type, only the event's version lacks a handler, and the event keeps waiting.
  IF NOT has_handler AND char_length(type) BETWEEN 1 AND 255 THEN
    CALL `postbox`.queue_note_unhandled(who, type, this, event, report IS NOT NULL OR gets_type, may_wait, steps_aside);
  END IF;

  -- Without a time that never comes, the commands of release 0.7.0 would take an event that is aside for a failed one.
  UPDATE `postbox`.queue
  SET state = IF(steps_aside, 'aside', 'suspect'),
    reason = IF(steps_aside, 'no_handler', NULL),
    retry_at = IF(steps_aside, '9999-06-01', utc_timestamp(6)),
    last_outcome = 'unhandled',
    error = CASE
      WHEN steps_aside THEN 'the event has stepped aside, and returns when a worker has a handler for its type'
      WHEN report IS NOT NULL THEN report
      WHEN has_handler THEN concat('no running worker has a handler for version ', version, ' of this type')
      ELSE 'no running worker has a handler for this type'
    END
  WHERE consumer = who AND lane = this AND id = event;

  IF steps_aside THEN
    CALL `postbox`.queue_advance(who, this);
    LEAVE passing;
  END IF;

  CALL `postbox`.queue_may_rest(who, type, version, this, rests);

  UPDATE `postbox`.queue_lane
  SET head = event,
    state = IF(rests, 'resting', 'scheduled'),
    due_at = IF(rests, TIMESTAMP '9999-12-31 00:00:00', utc_timestamp(6) + INTERVAL 5 SECOND),
    missing_type = IF(rests, type, NULL),
    missing_version = IF(rests, version, NULL)
  WHERE consumer = who AND lane = this;
END;;

CREATE PROCEDURE `postbox`.queue_mark_overtaken(who varbinary(255), this binary(16), applied bigint)
MODIFIES SQL DATA
BEGIN
  DECLARE marked bigint;
  DECLARE has_inherited boolean;

  -- The lane's events that the consumer has yet to inherit are overtaken too.
  CALL `postbox`.queue_inherit_lane(who, this, applied, has_inherited);

  SET marked = (
    SELECT e.id
    FROM `postbox`.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = who AND e.lane = this AND e.id < applied AND e.state = 'aside' AND e.last_outcome = 'overtaken'
      AND NOT has_inherited
    ORDER BY e.id DESC
    LIMIT 1
  );

  UPDATE `postbox`.queue e FORCE INDEX (PRIMARY)
  SET e.last_outcome = 'overtaken'
  WHERE e.consumer = who AND e.lane = this AND e.id > coalesce(marked, 0) AND e.id < applied AND e.state = 'aside';
END;;

CREATE PROCEDURE `postbox`.queue_return_lane(who varbinary(255), this binary(16), late longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE first_id bigint;
  DECLARE has_late boolean;

  SELECT min(IF(e.last_outcome <=> 'overtaken', NULL, e.id)), max(e.last_outcome <=> 'overtaken') INTO first_id, has_late
  FROM `postbox`.queue e FORCE INDEX (queue_state)
  WHERE e.consumer = who AND e.state = 'aside' AND e.lane = this AND json_contains(late, json_quote(e.event_type));

  IF has_late IS NOT NULL THEN
    UPDATE `postbox`.queue e FORCE INDEX (queue_state)
    SET e.state = IF(e.last_outcome <=> 'overtaken', 'skipped', 'suspect'),
      e.reason = NULL,
      e.retry_at = NULL,
      e.error = IF(e.last_outcome <=> 'overtaken', concat(
        'the event is late, because its aggregate moved on while it had no handler; hint: retry it if ',
        'the handler accepts that order, and discard it otherwise'
      ), NULL),
      e.last_outcome = nullif(e.last_outcome, 'unhandled')
    WHERE e.consumer = who AND e.state = 'aside' AND e.lane = this AND json_contains(late, json_quote(e.event_type));
  END IF;

  IF first_id IS NOT NULL THEN
    -- MySQL assigns from left to right, so `head` must come last.
    INSERT INTO `postbox`.queue_lane (consumer, lane, head, due_at)
    VALUES (who, this, first_id, utc_timestamp(6))
    ON DUPLICATE KEY UPDATE
      state = IF(first_id < head, 'scheduled', state),
      due_at = IF(first_id < head, utc_timestamp(6), due_at),
      missing_type = IF(first_id < head, NULL, missing_type),
      missing_version = IF(first_id < head, NULL, missing_version),
      head = least(head, first_id);
  END IF;

  IF has_late THEN
    INSERT INTO `postbox`.queue_counter (consumer, late_at)
    VALUES (who, utc_timestamp(6))
    ON DUPLICATE KEY UPDATE late_at = utc_timestamp(6);
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_may_rest(
  who       varbinary(255),
  type      longtext CHARACTER SET utf8mb4,
  version   int,
  this      binary(16),
  OUT rests boolean
)
READS SQL DATA
BEGIN
  DECLARE gets_type, has_handler, has_taker, is_wanted boolean;
  DECLARE exact varbinary(1020) DEFAULT left(type, 255);

  CALL `postbox`.queue_find_takers(who, type, version, gets_type, has_handler, has_taker);
  CALL `postbox`.queue_wants(who, type, is_wanted);

  SELECT (is_wanted AND NOT has_taker AND (has_handler OR count(*) > 0)) IS TRUE INTO rests
  FROM `postbox`.queue_unhandled u
  STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
  WHERE u.consumer = who AND u.event_type = exact AND u.lane <> this AND u.since > utc_timestamp(6) - INTERVAL 5 MINUTE
    AND e.state = 'suspect' AND e.last_outcome = 'unhandled';
END;;

CREATE PROCEDURE `postbox`.queue_next_resting(
  who           varbinary(255),
  INOUT type    longtext CHARACTER SET utf8mb4,
  INOUT version int,
  OUT this      binary(16)
)
READS SQL DATA
BEGIN
  DECLARE last_type varbinary(1020) DEFAULT coalesce(type, '');
  DECLARE last_version int DEFAULT coalesce(version, 0);
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET type = NULL;

  SELECT l.missing_type, l.missing_version, l.lane INTO type, version, this
  FROM `postbox`.queue_lane l FORCE INDEX (queue_lane_due)
  WHERE l.consumer = who AND l.due_at = TIMESTAMP '9999-12-31 00:00:00'
    AND (l.missing_type > last_type OR l.missing_type = last_type AND l.missing_version > last_version)
  ORDER BY l.missing_type, l.missing_version
  LIMIT 1;
END;;

CREATE PROCEDURE `postbox`.queue_wake(who varbinary(255))
MODIFIES SQL DATA
waking: BEGIN
  DECLARE exact varbinary(1020);
  DECLARE this binary(16);
  DECLARE type longtext CHARACTER SET utf8mb4;
  DECLARE version int;
  DECLARE rests boolean;

  LOOP
    CALL `postbox`.queue_next_resting(who, type, version, this);

    IF type IS NULL THEN
      LEAVE waking;
    END IF;

    CALL `postbox`.queue_may_rest(who, type, version, this, rests);

    IF NOT rests THEN
      SET exact = type;

      UPDATE `postbox`.queue_lane FORCE INDEX (queue_lane_due)
      SET state = 'scheduled', due_at = utc_timestamp(6), missing_type = NULL, missing_version = NULL
      WHERE consumer = who AND due_at = TIMESTAMP '9999-12-31 00:00:00' AND missing_type = exact AND missing_version = version
      ORDER BY lane
      LIMIT 1000;
    END IF;
  END LOOP;
END;;

CREATE PROCEDURE `postbox`.queue_find_holders(who varbinary(1024), OUT holders text CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE leases, worker text CHARACTER SET utf8mb4;
  DECLARE holder bigint unsigned;
  DECLARE place int DEFAULT 0;

  CALL `postbox`.queue_begin();
  CALL `postbox`.queue_frozen(who, 0, leases, worker);
  COMMIT;

  -- Only an uncommitted read shows the connection id that begin_lease() wrote.
  IF leases IS NOT NULL THEN
    SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
    START TRANSACTION;

    SELECT concat('[', group_concat(s.started_by), ']') INTO holders
    FROM `postbox`.queue_lease s
    WHERE find_in_set(CAST(hex(s.id) AS binary), CAST(leases AS binary));

    COMMIT;
  END IF;

  WHILE place < json_length(holders) DO
    SET holder = json_extract(holders, concat('$[', place, ']')),
      place = place + 1;

    -- A connection that the definer cannot see may be in a commit.
    IF holder IN (SELECT p.id FROM information_schema.processlist p) THEN
      CALL `postbox`.queue_kill(holder);
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_kill(holder bigint unsigned)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  DECLARE is_committing boolean;
  DECLARE CONTINUE HANDLER FOR 1094 BEGIN END;  -- the connection has ended

  -- The connection belongs to another user. On Amazon RDS, the administrator has this procedure instead of the privilege.
  DECLARE CONTINUE HANDLER FOR 1095
  BEGIN
    DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END;
    CALL mysql.rds_kill(holder);
  END;

  SELECT count(*) INTO is_committing
  FROM information_schema.processlist p
  WHERE p.id = holder AND p.state LIKE 'Waiting for semi-sync%';

  COMMIT;

  IF NOT is_committing AND holder NOT IN (0, connection_id()) THEN
    KILL holder;
  END IF;
END;;

CREATE PROCEDURE `postbox`.queue_may_replace(who varbinary(255), older varbinary(255), OUT is_possible boolean)
READS SQL DATA
deciding: BEGIN
  DECLARE own, listed, type longtext CHARACTER SET utf8mb4;
  DECLARE kept longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE is_beside, has_list, has_all, is_last boolean DEFAULT FALSE;
  DECLARE place int DEFAULT 0;
  DECLARE beside CURSOR FOR
    SELECT json_extract(other.options, '$.event_types')
    FROM `postbox`.queue_declaration mine
    JOIN `postbox`.queue_declaration other ON json_value(other.options, '$.process') = json_value(mine.options, '$.process')
    WHERE mine.consumer = who AND other.consumer = older;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET is_last = TRUE;

  SELECT EXISTS (
    SELECT 1
    FROM `postbox`.queue_consumer c
    LEFT JOIN `postbox`.queue_declaration d ON d.consumer = c.consumer
    WHERE c.consumer = older AND c.renamed_to IS NULL AND (c.is_subscribed OR d.consumer IS NOT NULL)
  ) INTO is_possible;

  OPEN beside;
  FETCH beside INTO listed;

  WHILE NOT is_last DO
    SET is_beside = TRUE,
      has_list = has_list OR listed IS NOT NULL,
      has_all = has_all OR listed <=> 'null';

    CALL `postbox`.queue_add_names(kept, listed, NULL);
    FETCH beside INTO listed;
  END WHILE;
  CLOSE beside;

  IF NOT is_possible OR NOT is_beside THEN
    LEAVE deciding;
  END IF;

  SET own = (SELECT c.event_types FROM `postbox`.queue_consumer c WHERE c.consumer = who),
    is_possible = FALSE;

  WHILE has_list AND NOT has_all AND NOT is_possible AND place < json_length(own) DO
    SET type = json_unquote(json_extract(own, concat('$[', place, ']'))),
      place = place + 1;

    IF NOT json_contains(kept, json_quote(type)) THEN
      CALL `postbox`.queue_wants(older, type, is_possible);
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_find_older(who varbinary(255), OUT older varbinary(255))
READS SQL DATA
finding: BEGIN
  DECLARE own_first_us bigint;
  DECLARE declared_at datetime(6);
  DECLARE is_answered, is_asked, is_possible boolean;
  DECLARE candidate varbinary(255);
  DECLARE shared, most_shared int DEFAULT 0;
  DECLARE candidates CURSOR FOR
    SELECT c.consumer
    FROM `postbox`.queue_consumer c
    LEFT JOIN `postbox`.queue_declaration d ON d.consumer = c.consumer
    WHERE c.consumer <> who AND c.may_replace IS NULL
    GROUP BY c.consumer
    HAVING (min(d.first_us) < own_first_us) IS NOT FALSE
    ORDER BY min(d.first_us), c.consumer;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SELECT min(d.first_us), max(d.kind = 'sql') INTO own_first_us, is_answered
  FROM `postbox`.queue_declaration d
  WHERE d.consumer = who;

  SET declared_at = TIMESTAMP '1970-01-01 00:00:00' + INTERVAL own_first_us MICROSECOND;

  -- Until its lease is closed, only that lease shows that an event was applied.
  SELECT EXISTS (SELECT 1 FROM `postbox`.queue_consumer c WHERE c.consumer = who AND c.may_replace IS NOT NULL)
    OR EXISTS (SELECT 1 FROM `postbox`.queue_counter n WHERE n.first_applied_at < declared_at)
    OR EXISTS (SELECT 1 FROM `postbox`.queue_lease s WHERE s.state = 'done' AND s.ended_at < declared_at)
  INTO is_asked;

  IF is_answered OR NOT is_asked THEN
    LEAVE finding;
  END IF;

  OPEN candidates;
  LOOP
    FETCH candidates INTO candidate;
    CALL `postbox`.queue_may_replace(who, candidate, is_possible);

    IF is_possible THEN
      CALL `postbox`.queue_count_shared(who, candidate, shared);
    END IF;

    IF is_possible AND shared > most_shared THEN
      SET older = candidate,
        most_shared = shared;
    END IF;
  END LOOP;
END;;

CREATE PROCEDURE `postbox`.queue_admit(who varbinary(255))
MODIFIES SQL DATA
admitting: BEGIN
  DECLARE was_new, ordered, backfilling boolean;
  DECLARE waited_for, older varbinary(255);
  DECLARE next_lane binary(16);

  -- A migration can hold the row's lock for long. The next call then tries again.
  SELECT max(c.is_new), max(c.may_replace), max(c.is_ordered), max(c.is_backfilling), max(c.regroup_from)
  INTO was_new, waited_for, ordered, backfilling, next_lane
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who AND (c.is_new OR c.may_replace IS NOT NULL OR c.regroup_from IS NOT NULL)
  FOR UPDATE SKIP LOCKED;

  IF was_new IS NULL THEN
    LEAVE admitting;
  END IF;

  -- A backfill relies on the lanes in which it has found the events.
  IF next_lane IS NOT NULL AND NOT backfilling THEN
    CALL `postbox`.queue_regroup(who, ordered, next_lane);
  END IF;

  IF was_new OR waited_for IS NOT NULL THEN
    CALL `postbox`.queue_find_older(who, older);
  END IF;

  IF was_new AND older IS NULL THEN
    CALL `postbox`.queue_begin_inheritance(who);
  END IF;

  UPDATE `postbox`.queue_consumer
  SET is_new = was_new AND older IS NOT NULL,
    may_replace = older,
    regroup_from = next_lane,
    revision = revision + (NOT older <=> waited_for)
  WHERE consumer = who;
END;;

CREATE PROCEDURE `postbox`.queue_warnings(
  who      varbinary(255),
  types    longtext CHARACTER SET utf8mb4,
  late     longtext CHARACTER SET utf8mb4,
  OUT list longtext CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE name, type, quoted, code, message text CHARACTER SET utf8mb4;
  DECLARE exact varbinary(1020);
  DECLARE has_aside, is_wanted, is_coming, is_refused boolean;
  DECLARE size, place, version int DEFAULT 0;
  DECLARE leases, worker text CHARACTER SET utf8mb4;
  DECLARE this binary(16);
  DECLARE unhandled CURSOR FOR
    SELECT u.event_type, u.aside_at IS NOT NULL
    FROM `postbox`.queue_unhandled u
    WHERE u.consumer = who AND (u.aside_at IS NOT NULL OR NOT u.is_reported)
    ORDER BY u.event_type
    LIMIT 100;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET type = NULL;

  SET list = '[]';
  CALL `postbox`.queue_quote(who, name);

  CALL `postbox`.queue_frozen(who, 15, leases, worker);

  IF worker IS NOT NULL THEN
    CALL `postbox`.queue_quote(worker, quoted);

    SET message = concat(
      'worker ', quoted, ' of consumer ', name, ' is silent, and this login cannot end its transactions, so their events ',
      'wait; hint: stop that worker, or end its sessions in the database'
    );
    SET list = json_merge_preserve(list, json_object('code', 'frozen', 'subject', worker, 'text', message));
  END IF;

  SELECT max(concat(
    'a handler has paused consumer ', name, ' until ', date_format(c.handler_paused_until, '%Y-%m-%dT%H:%i:%sZ'), ': ',
    regexp_replace(c.handler_pause_reason, '[[:cntrl:]]', ' '), '; hint: to go on earlier, run `postbox resume ', name, '`'
  ))
  INTO message
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who AND c.handler_paused_until > utc_timestamp(6);

  IF message IS NOT NULL THEN
    SET list = json_merge_preserve(list, json_object('code', 'paused', 'subject', '', 'text', message));
  END IF;

  REPEAT
    CALL `postbox`.queue_next_resting(who, type, version, this);

    SELECT count(*) > 0 INTO is_refused
    FROM `postbox`.queue_worker w
    WHERE w.consumer = who AND json_contains(coalesce(w.refused, '[]'), json_quote(concat(version, ' ', type)));

    IF is_refused AND json_contains(types, json_quote(type)) THEN
      CALL `postbox`.queue_quote(type, quoted);

      SET message = concat(
        'no running worker of consumer ', name, ' has a handler for version ', version, ' of the type ', quoted,
        ', so those events wait; hint: start a worker that has the handler'
      );
      SET list = json_merge_preserve(
        list, json_object('code', 'version', 'subject', concat(version, ' ', type), 'text', message)
      );
    END IF;
  UNTIL type IS NULL END REPEAT;

  -- No index has the types, so this counts the events of all.
  SELECT count(*) INTO size
  FROM (
    SELECT 1
    FROM `postbox`.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = who AND e.state = 'aside'
    LIMIT 1000
  ) counted;

  OPEN unhandled;
  listing: LOOP
    FETCH unhandled INTO type, has_aside;

    IF type IS NULL THEN
      LEAVE listing;
    END IF;

    CALL `postbox`.queue_quote(type, quoted);
    CALL `postbox`.queue_wants(who, type, is_wanted);

    -- A worker that is just starting with the handler has not taken the events back yet.
    SELECT count(*) > 0 INTO is_coming
    FROM `postbox`.queue_declaration d
    LEFT JOIN `postbox`.queue_worker w ON w.consumer = d.consumer AND w.id = d.declarer
    WHERE d.consumer = who AND d.kind = 'worker'
      AND json_contains(d.options, json_quote(type), '$.event_types')
      AND (
        w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
        OR d.live_until_us > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))
      );

    IF NOT is_wanted OR is_coming OR late IS NULL OR json_contains(late, json_quote(type)) THEN
      SET code = NULL;
    ELSEIF NOT has_aside THEN
      SET code = 'unhandled';
      SET message = concat(
        'no running worker of consumer ', name, ' has a handler for the type ', quoted, ', so its events wait, and step ',
        'aside after five minutes; hint: start a worker that has the handler'
      );
    ELSE
      SET code = IF(size > 0, 'aside', NULL);
      SET message = concat(
        'no running worker of consumer ', name, ' has a handler for the type ', quoted, ', so its events have stepped ',
        'aside (at least ', size, ', with those of other types); hint: they return when a worker with the handler starts; ',
        'if the handler is gone for good, run `postbox consumers remove ', name, ' --type ', quoted, '`'
      );
    END IF;

    IF code IS NOT NULL THEN
      SET list = json_merge_preserve(list, json_object('code', code, 'subject', type, 'text', message));
    END IF;
  END LOOP;
  CLOSE unhandled;

  -- A rename marks the events that it has moved as ignored by the old name.
  SELECT IF(c.renamed_to IS NULL, coalesce(types, c.event_types), NULL) INTO types
  FROM `postbox`.queue_consumer c
  WHERE c.consumer = who;

  WHILE place < json_length(types) DO
    SET type = json_unquote(json_extract(types, concat('$[', place, ']'))),
      place = place + 1;
    SET exact = left(type, 255);

    -- By default, the outbox keeps an event for seven days.
    SELECT count(*) INTO size
    FROM (
      SELECT 1
      FROM `postbox`.queue_ignored i FORCE INDEX (queue_ignored_type)
      WHERE i.consumer = who AND i.event_type = exact AND i.ignored_at > utc_timestamp(6) - INTERVAL 7 DAY
      LIMIT 1000
    ) counted;

    IF size > 0 THEN
      CALL `postbox`.queue_quote(type, quoted);

      SET message = concat(
        'consumer ', name, ' has ignored events of the type ', quoted, ' before that type was declared (at least ', size,
        '); hint: to deliver them, run `postbox consumers backfill ', name, ' --ignored`; if another service has ',
        'published them, see `postbox check`'
      );
      SET list = json_merge_preserve(list, json_object('code', 'ignored', 'subject', type, 'text', message));
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE `postbox`.queue_mistakes(
  who        varbinary(255),
  caller     binary(16),
  is_first   boolean,
  INOUT list longtext CHARACTER SET utf8mb4
)
READS SQL DATA
checking: BEGIN
  DECLARE name, older, new_name, quoted, arguments, own_database, message text CHARACTER SET utf8mb4;
  DECLARE running_since datetime(6);
  DECLARE subscribed, has_late, lacks_relay, has_other_sink, unused boolean DEFAULT FALSE;

  SELECT max(w.started_at), max(c.is_subscribed), max(c.may_replace), max(c.renamed_to), max(n.late_at >= w.started_at)
  INTO running_since, subscribed, older, new_name, has_late
  FROM `postbox`.queue_consumer c
  LEFT JOIN `postbox`.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  LEFT JOIN `postbox`.queue_counter n ON n.consumer = c.consumer
  WHERE c.consumer = who;

  CALL `postbox`.queue_quote(who, name);

  IF has_late AND new_name IS NULL THEN
    SET message = concat(
      'consumer ', name, ' has late events, whose aggregates moved on while they had no handler; they are dead, and block ',
      'nothing; hint: `postbox events list --consumer ', name, ' --state dead` shows them'
    );
    SET list = json_merge_preserve(list, json_object('code', 'late', 'subject', '', 'text', message));
  END IF;

  -- The relay and the other workers of a deploy start at about the same time as this worker.
  IF running_since > utc_timestamp(6) - INTERVAL 4 SECOND THEN
    LEAVE checking;
  END IF;

  IF CAST(new_name AS binary) = who THEN
    SET message = concat(
      'consumer ', name, ' was moved to another database, so this worker gets no events; hint: run the worker on that database'
    );
    SET list = json_merge_preserve(list, json_object('code', 'moved', 'subject', '', 'text', message));
    LEAVE checking;
  ELSEIF new_name IS NOT NULL THEN
    CALL `postbox`.queue_quote(new_name, quoted);

    SET message = concat(
      'consumer ', name, ' was renamed to ', quoted, ', so this worker gets no events; hint: deploy the new name, or after a ',
      'rollback run `postbox consumers rename ', quoted, ' ', name, '`'
    );
    SET list = json_merge_preserve(list, json_object('code', 'old_name', 'subject', new_name, 'text', message));
    LEAVE checking;
  END IF;

  IF older IS NOT NULL THEN
    CALL `postbox`.queue_quote(older, quoted);
    CALL `postbox`.queue_rename_arguments(who, older, arguments);

    SET own_database = IF(database() REGEXP '^[A-Za-z_][A-Za-z0-9_]*$', database(), concat('`', replace(database(), '`', '``'), '`'));
    SET message = concat(
      'consumer ', name, ' is new and waits, because it shares an event type with ', quoted, '; hint: if it has taken over ',
      'handlers of ', quoted, ', run `postbox consumers rename ', arguments, '`, whose new names must be all that have ',
      'handlers of ', quoted, ' now; if it is another consumer, run `postbox consumers add ', name, '`; a migration answers ',
      'the same in every new database with `CALL ', own_database, '.declare_consumer(', quote(CONVERT(who USING utf8mb4)), ', ''{}'')`'
    );
    SET list = json_merge_preserve(list, json_object('code', 'waits', 'subject', arguments, 'text', message));
  END IF;

  IF subscribed AND NOT EXISTS (
    SELECT 1
    FROM `postbox`.queue_declaration d
    WHERE d.consumer = who AND d.kind = 'file'
  ) THEN
    CALL `postbox`.queue_inspect_stream(NULL, has_other_sink, unused, unused, unused, unused);
  END IF;

  IF has_other_sink THEN
    SET message = concat(
      'consumer ', name, ' gets no events, because stream main delivers only to another sink; hint: add a table [receive.',
      name, '] that reads the broker; or set sink = "queue" under [stream.main] in place of the other sink, and the relay ',
      'also delivers the events that ', name, ' has missed'
    );
    SET list = json_merge_preserve(list, json_object('code', 'other_sink', 'subject', '', 'text', message, 'level', 'error'));
    LEAVE checking;
  END IF;

  -- A configuration file names the source of a consumer that has not subscribed. A relay or a receiver that has the
  -- consumer in its configuration renews a declaration.
  IF subscribed AND NOT EXISTS (
    SELECT 1
    FROM `postbox`.queue_declaration d
    WHERE d.consumer = who
      AND d.kind IN ('file', 'option')
      AND d.live_until_us > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))
  ) THEN
    CALL `postbox`.queue_lacks_relay(lacks_relay);
  END IF;

  IF lacks_relay THEN
    SET message = concat(
      'no relay runs, so consumer ', name, ' gets no new events; hint: start this program with `postbox run -- COMMAND`, ',
      'or run `postbox relay` beside it'
    );
    SET list = json_merge_preserve(list, json_object('code', 'no_relay', 'subject', '', 'text', message));
  END IF;
END;;



DELIMITER ;

DELETE FROM `postbox`.queue_outage;

-- The lanes had their states in `due_at`. Those that rested were due in the year 9000, and those in an outage in 8000.
UPDATE `postbox`.queue_consumer c
STRAIGHT_JOIN `postbox`.queue_lane l FORCE INDEX (queue_lane_due) ON l.consumer = c.consumer
STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
SET l.state = 'resting', l.due_at = '9999-12-31', l.missing_type = e.event_type, l.missing_version = e.schema_version
WHERE l.due_at BETWEEN '8999-01-01' AND '9999-01-01';

UPDATE `postbox`.queue_consumer c
STRAIGHT_JOIN `postbox`.queue_lane l FORCE INDEX (queue_lane_due) ON l.consumer = c.consumer
SET l.due_at = utc_timestamp(6)
WHERE l.due_at BETWEEN '7999-01-01' AND '9999-01-01';

UPDATE `postbox`.queue_consumer c
STRAIGHT_JOIN `postbox`.queue_lane l FORCE INDEX (queue_lane_due) ON l.consumer = c.consumer
SET l.state = IF(l.due_at IS NULL, 'leased', 'blocked')
WHERE (l.due_at IS NULL OR l.due_at > '9999-01-01') AND l.state = 'scheduled';

-- The events had their reasons in `retry_at` and in `error`.
UPDATE `postbox`.queue_consumer c
STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (queue_state) ON e.consumer = c.consumer AND e.state = 'aside'
SET e.reason = IF(e.retry_at IS NULL, 'new_type', 'no_handler');

UPDATE `postbox`.queue_consumer c
STRAIGHT_JOIN `postbox`.queue e FORCE INDEX (queue_state) ON e.consumer = c.consumer
SET e.reason = CASE
  WHEN e.error = 'its type was removed from the consumer' THEN 'type_removed'
  WHEN e.error LIKE 'the event came again, and may have been applied%' THEN 'possible_repeat'
  WHEN e.error LIKE 'its id % belongs to an earlier event of another type or aggregate%' THEN 'reused_id'
END
WHERE e.state IN ('dead', 'skipped', 'early', 'discarded');

-- A declaration that release 0.5.0 has let lapse asks for nothing. A configuration keeps its other options.
DELETE FROM `postbox`.queue_declaration
WHERE lapsed_us IS NOT NULL AND kind IN ('worker', 'sql');

UPDATE `postbox`.queue_declaration
SET options = json_set(json_remove(options, '$.routes'), '$.event_types', json_array(), '$.topics', json_array()),
  replaced_us = coalesce(replaced_us, lapsed_us),
  lapsed_us = NULL
WHERE lapsed_us IS NOT NULL;

-- With this time, the consumers that exist are older than the first applied event, and so none of them has to answer.
INSERT INTO `postbox`.queue_counter (consumer, first_applied_at)
SELECT c.consumer, utc_timestamp(6)
FROM `postbox`.queue_consumer c
WHERE EXISTS (
  SELECT 1
  FROM `postbox`.inbox i
  STRAIGHT_JOIN `postbox`.queue_consumer known ON known.consumer = i.consumer
  LEFT JOIN `postbox`.queue e FORCE INDEX (queue_event_id) ON e.event_id = i.event_id AND e.consumer = i.consumer
  WHERE e.id IS NULL)
ON DUPLICATE KEY UPDATE first_applied_at = utc_timestamp(6);

-- Nothing has recorded which consumer has got which type, so each has got all that are known.
SET group_concat_max_len = 16777215;

UPDATE `postbox`.queue_type
SET consumers = (SELECT concat(char(10), group_concat(c.consumer, char(10) SEPARATOR '')) FROM `postbox`.queue_consumer c);

-- This comes last, because waiting workers start as soon as it exists.
DELIMITER ;;

CREATE PROCEDURE `postbox`.join_queue(
  name            text CHARACTER SET utf8mb4,
  given           longtext CHARACTER SET utf8mb4,
  caller_database text CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  -- Routines name their database. In a copy under another name, they would give this worker the original's events.
  IF EXISTS (
    SELECT 1
    FROM information_schema.routines r
    WHERE r.routine_schema = database()
      AND r.routine_name = 'queue_promote_some'
      AND r.routine_definition <> ''
      AND locate(lower(concat(' ', replace(database(), '`', ''), '.')), lower(replace(r.routine_definition, '`', ''))) = 0
  ) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT =
      'the routines of this copy still use the tables of the original; hint: restore a dump without --routines and --events';
  END IF;

  CALL `postbox`.queue_check_options(given);
  CALL `postbox`.queue_claim(name, caller_database);
  CALL `postbox`.declare_worker(name, json_insert(given, '$.order', 'arrival'));
END;;


DELIMITER ;

CREATE TABLE IF NOT EXISTS `postbox`.migration (part varchar(32), version int, checksum char(16) NOT NULL,
  compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB;
INSERT INTO `postbox`.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('queue', 9, '4e40149ddead417d', 8, utc_timestamp()) ON DUPLICATE KEY UPDATE version = version;
COMMIT;
