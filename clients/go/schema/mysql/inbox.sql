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
