-- checksum: 4c1534d277f25f2b
-- The consumer's side on MySQL 8.0 and MariaDB 10.6 and later, for their command line client: each event has its effect once.
-- A consumer calls accept() or one of its kin in the transaction of the effect: both commit, or neither does. Call them by SELECT:
-- DO keeps their errors to itself. {schema} stands for the quoted name of a database of their own, beside the service's.
-- Functions that write say READS SQL DATA: with a binary log, others are refused; its format may be ROW or MIXED.
-- Parameters are one wider than their columns: a caller's lax sql_mode cuts arguments off, and what is left must still be refused.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;                     -- functions keep it: what is too long is an error, not cut off
CREATE DATABASE IF NOT EXISTS {schema};

-- The functions come first: who lacks the right to make them is told so before anything is there.
DELIMITER ;;

-- For how long an accepted event is known at least, in days: longer than anything may deliver it again, such as the topic's
-- retention and a consumer group that is set back. Replace this function to change it.
CREATE FUNCTION {schema}.inbox_retention() RETURNS int DETERMINISTIC NO SQL
RETURN 30;;

-- The id of an event as it is kept.
CREATE FUNCTION {schema}.id_of(event_id varchar(37) CHARACTER SET utf8mb4) RETURNS binary(16) DETERMINISTIC NO SQL
BEGIN
  IF coalesce(length(event_id) > 36 OR length(replace(event_id, '-', '')) <> 32 OR event_id RLIKE '[^0-9A-Fa-f-]', TRUE) THEN
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005, MESSAGE_TEXT = 'the id of an event is a UUID: its header event_id';
  END IF;
  RETURN unhex(replace(event_id, '-', ''));
END;;

-- True the first time that this consumer is given the event: have its effect, in this transaction. False: it had its effect, there is
-- nothing to do. Two deliveries at the same instant: the second waits for the first, and is a duplicate if that commits.
CREATE FUNCTION {schema}.accept(consumer varchar(256) CHARACTER SET utf8mb4, event_id varchar(37) CHARACTER SET utf8mb4) RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  INSERT INTO {schema}.inbox (event_id, consumer, accepted_at) VALUES ({schema}.id_of(event_id), consumer, utc_timestamp())
  ON DUPLICATE KEY UPDATE duplicates = duplicates + 1;
  RETURN row_count() = 1;                                          -- 2 where there was a row, whatever the client has row counts mean
END;;

-- For effects that add up, and whose order counts. The aggregate's events have the numbers 1, 2, 3, .. (aggregate_seq):
--   apply      it is the next one: have its effect, in this transaction
--   duplicate  it had its effect
--   gap        one before it is missing: refuse it and have it delivered again, wait for the missing one, or fetch the aggregate's
--              state from its owner and say so with accept_newer()
-- Another event under the number of the last one is no duplicate: it fails as a duplicate key does.
CREATE FUNCTION {schema}.accept_in_order(consumer varchar(256) CHARACTER SET utf8mb4, aggregate_type varchar(256) CHARACTER SET utf8mb4,
  aggregate_id varchar(1021) CHARACTER SET utf8mb4, seq bigint, event_id varchar(37) CHARACTER SET utf8mb4) RETURNS varchar(9) CHARACTER SET utf8mb4
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE id binary(16) DEFAULT {schema}.id_of(event_id);
  DECLARE last_id binary(16);
  DECLARE last bigint;
  IF coalesce(seq < 1, TRUE) THEN
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005, MESSAGE_TEXT = 'an event that is accepted in order has a number from 1 on: its header aggregate_seq';
  END IF;
  INSERT INTO {schema}.inbox_position (consumer, aggregate_type, aggregate_id) VALUES (consumer, aggregate_type, aggregate_id)
  ON DUPLICATE KEY UPDATE seq = inbox_position.seq;
  SELECT greatest(p.seq, 0), p.event_id INTO last, last_id FROM {schema}.inbox_position p
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id FOR UPDATE;
  IF last = seq AND last_id <> id THEN
    SIGNAL SQLSTATE '23000' SET MYSQL_ERRNO = 1062, MESSAGE_TEXT = 'an aggregate has two events with one number: the service that publishes counts wrongly';
  ELSEIF last >= seq THEN
    RETURN 'duplicate';
  ELSEIF last < seq - 1 THEN
    RETURN 'gap';
  END IF;
  UPDATE {schema}.inbox_position p SET p.seq = seq, p.event_id = id
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id;
  RETURN 'apply';
END;;

-- For effects that replace the whole state: true if this version is newer than all that this consumer has applied of the aggregate.
-- An old one that comes late overwrites nothing. It also ends a gap: who fetched the state as of number 57 says so, and 58 is next.
CREATE FUNCTION {schema}.accept_newer(consumer varchar(256) CHARACTER SET utf8mb4, aggregate_type varchar(256) CHARACTER SET utf8mb4,
  aggregate_id varchar(1021) CHARACTER SET utf8mb4, seq bigint) RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE last bigint;
  INSERT INTO {schema}.inbox_position (consumer, aggregate_type, aggregate_id) VALUES (consumer, aggregate_type, aggregate_id)
  ON DUPLICATE KEY UPDATE seq = inbox_position.seq;
  SELECT p.seq INTO last FROM {schema}.inbox_position p
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id FOR UPDATE;
  IF last >= seq THEN
    RETURN FALSE;
  END IF;
  UPDATE {schema}.inbox_position p SET p.seq = seq, p.event_id = NULL
    WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id;
  RETURN TRUE;
END;;

DELIMITER ;

-- Events that had their effect. Ids of UUID version 7 grow with time, so old rows leave whole pages free. Names are compared byte by byte.
CREATE TABLE {schema}.inbox (
  event_id    binary(16)     NOT NULL,
  consumer    varbinary(255) NOT NULL,
  accepted_at datetime       NOT NULL,                             -- UTC
  duplicates  int unsigned   NOT NULL DEFAULT 0,                   -- how often it came again
  PRIMARY KEY (event_id, consumer),
  KEY (accepted_at)
) ENGINE = InnoDB;

-- How far each consumer is with each aggregate, where it asks by number. A row for each aggregate, for good: without it, an old
-- event could not be told from the next one.
CREATE TABLE {schema}.inbox_position (
  consumer       varbinary(255)  NOT NULL,
  aggregate_type varbinary(255)  NOT NULL,
  aggregate_id   varbinary(1020) NOT NULL,
  seq            bigint          NOT NULL DEFAULT -9223372036854775808, -- nothing yet: 0 is a version, the first one of many ORMs
  event_id       binary(16),                                       -- the event that had this number; null: the state was taken as a whole
  PRIMARY KEY (consumer, aggregate_type, aggregate_id)
) ENGINE = InnoDB;

-- For servers whose event_scheduler is ON, as MySQL's is; where it is not, CALL it once a day, outside a transaction.
CREATE EVENT {schema}.inbox_expire ON SCHEDULE EVERY 1 HOUR STARTS now() + INTERVAL 1 HOUR DO CALL {schema}.inbox_expire();
