-- The inbox on MySQL and MariaDB. It lets a consumer apply each event once.
--
-- A consumer calls one of the accept functions in the transaction that applies the event, so that the record and the
-- effect commit together. Call them with SELECT, because DO suppresses their errors.
--
-- Functions that write are declared READS SQL DATA, because a server with a binary log would refuse to create them
-- otherwise. The log's format may be ROW or MIXED.
--
-- Each varchar parameter is one character wider than its limit. A caller's lax sql_mode truncates an argument to that
-- width. The function runs in the strict mode in which it was created, and so still refuses the truncated value.

-- The events that each consumer has applied, or has received into its queue. Version 7 UUIDs increase with time, so
-- deleting old rows frees whole pages. Names are compared byte by byte.
CREATE TABLE {schema}.inbox (
  event_id    binary(16)     NOT NULL,
  consumer    varbinary(255) NOT NULL,
  accepted_at datetime       NOT NULL,            -- UTC
  duplicates  int unsigned   NOT NULL DEFAULT 0,  -- how often accept() saw the event again

  -- Identifies the event's type and aggregate; null matches any. An INSERT without a column list leaves it out.
  digest      bigint /*!80023 INVISIBLE */ /*M! INVISIBLE */,

  PRIMARY KEY (event_id, consumer),
  KEY accepted_at (accepted_at)
) ENGINE = InnoDB;

-- How far back each consumer's inbox reaches. Its horizon is its greatest `forgotten_until`, which is the newest
-- `accepted_at` that expiry has deleted.
CREATE TABLE {schema}.inbox_horizon (
  consumer        varbinary(255) NOT NULL,
  forgotten_until datetime       NOT NULL,  -- UTC

  PRIMARY KEY (consumer, forgotten_until)
) ENGINE = InnoDB;

-- The last sequence number that a consumer has applied for each aggregate, for accept_in_order() and accept_newer().
-- These rows never expire: without its row, an aggregate's old event could not be distinguished from its next one.
CREATE TABLE {schema}.inbox_position (
  consumer       varbinary(255)  NOT NULL,
  aggregate_type varbinary(255)  NOT NULL,
  aggregate_id   varbinary(1020) NOT NULL,

  -- The default means that nothing has been applied. It cannot be 0, which is the first version in many ORMs.
  seq            bigint          NOT NULL DEFAULT -9223372036854775808,
  event_id       binary(16),  -- the event that had this number; null after accept_newer()

  PRIMARY KEY (consumer, aggregate_type, aggregate_id)
) ENGINE = InnoDB;

DELIMITER ;;

-- The minimum number of days for which the inbox keeps an event id. It must outlast any redelivery, such as that of a
-- consumer group that is reset within its topic's retention. Replace this function to change it.
CREATE FUNCTION {schema}.inbox_retention()
RETURNS int
DETERMINISTIC NO SQL
RETURN 30;;

-- Converts a UUID from text to the stored form, and refuses any other value.
CREATE FUNCTION {schema}.id_of(event_id varchar(37) CHARACTER SET utf8mb4)
RETURNS binary(16)
DETERMINISTIC NO SQL
BEGIN
  IF coalesce(
    length(event_id) > 36 OR length(replace(event_id, '-', '')) <> 32 OR event_id RLIKE '[^0-9A-Fa-f-]',
    TRUE
  ) THEN
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005,
      MESSAGE_TEXT = 'the id of an event is a UUID: its header event_id';
  END IF;

  RETURN unhex(replace(event_id, '-', ''));
END;;

-- Converts any event id to a UUID, with the same result as on PostgreSQL.
--
-- A UUID, in any notation that PostgreSQL reads, keeps its value. Any other id becomes the version 8 UUID made of the
-- first 16 bytes of the SHA-256 of its UTF-8 text. Inboxes store the result, so this rule must never change.
CREATE FUNCTION {schema}.to_event_id(id longtext CHARACTER SET utf8mb4)
RETURNS char(36) CHARACTER SET utf8mb4
DETERMINISTIC NO SQL
BEGIN
  DECLARE digits char(32) CHARACTER SET utf8mb4;

  -- If an empty id were accepted, every later event without an id would count as a duplicate.
  IF coalesce(length(id), 0) = 0 THEN
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005,
      MESSAGE_TEXT = 'the event id is empty or NULL; hint: pass the id that the producer gave the event';
  END IF;

  -- The second condition is needed because $ also matches before a final line break.
  IF id COLLATE utf8mb4_bin RLIKE '^(([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}|[{]([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}[}])$'
    AND id COLLATE utf8mb4_bin NOT RLIKE '[^0-9a-fA-F{}-]'
  THEN
    SET digits = replace(replace(replace(id, '-', ''), '{', ''), '}', '');
  ELSE
    SET digits = left(sha2(id, 256), 32);

    -- Digit 13 is the UUID's version, and the upper two bits of digit 17 are its variant.
    SET digits = insert(insert(digits, 13, 1, '8'), 17, 1, hex(conv(substr(digits, 17, 1), 16, 10) & 3 | 8));
  END IF;

  RETURN lower(concat_ws(
    '-', left(digits, 8), substr(digits, 9, 4), substr(digits, 13, 4), substr(digits, 17, 4), right(digits, 12)
  ));
END;;

-- Returns true if the consumer sees the event for the first time, and must apply it in this transaction. Returns false
-- for a duplicate. Of two concurrent deliveries, the second waits for the first, and is a duplicate if that commits.
CREATE FUNCTION {schema}.accept(
  consumer varchar(256) CHARACTER SET utf8mb4,
  event_id varchar(37) CHARACTER SET utf8mb4
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  INSERT INTO {schema}.inbox (event_id, consumer, accepted_at)
  VALUES ({schema}.id_of(event_id), consumer, utc_timestamp())
  ON DUPLICATE KEY UPDATE duplicates = duplicates + 1;

  -- A duplicate always changes its row, so its count is 2 whether the client asks for found or for changed rows.
  RETURN row_count() = 1;
END;;

-- Like accept(), for an event id that need not be a UUID.
CREATE FUNCTION {schema}.accept_any(
  consumer varchar(256) CHARACTER SET utf8mb4,
  event_id longtext CHARACTER SET utf8mb4
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
RETURN {schema}.accept(consumer, {schema}.to_event_id(event_id));;

-- For incremental changes that must be applied in order. `seq` is the event's aggregate_seq, which counts from 1
-- without gaps. The result is one of:
--
--   apply      The event is the aggregate's next one. Apply it in this transaction.
--   duplicate  The event has been applied.
--   gap        An earlier event is missing. Have this one redelivered, wait for the missing one, or fetch the
--              aggregate's state from its owner and record its version with accept_newer().
--
-- A different event with the last applied number is not a duplicate. It raises a duplicate key error.
CREATE FUNCTION {schema}.accept_in_order(
  consumer       varchar(256) CHARACTER SET utf8mb4,
  aggregate_type varchar(256) CHARACTER SET utf8mb4,
  aggregate_id   varchar(1021) CHARACTER SET utf8mb4,
  seq            bigint,
  event_id       varchar(37) CHARACTER SET utf8mb4
)
RETURNS varchar(9) CHARACTER SET utf8mb4
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE id binary(16) DEFAULT {schema}.id_of(event_id);
  DECLARE last_id binary(16);
  DECLARE last bigint;

  IF coalesce(seq < 1, TRUE) THEN
    SIGNAL SQLSTATE 'PB005' SET MYSQL_ERRNO = 30005,
      MESSAGE_TEXT = 'an event that is accepted in order has a number from 1 on: its header aggregate_seq';
  END IF;

  -- Even an aggregate's first event needs a row to lock.
  INSERT INTO {schema}.inbox_position (consumer, aggregate_type, aggregate_id)
  VALUES (consumer, aggregate_type, aggregate_id)
  ON DUPLICATE KEY UPDATE seq = inbox_position.seq;

  SELECT greatest(p.seq, 0), p.event_id INTO last, last_id
  FROM {schema}.inbox_position p
  WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id
  FOR UPDATE;

  IF last = seq AND last_id <> id THEN
    SIGNAL SQLSTATE '23000' SET MYSQL_ERRNO = 1062,
      MESSAGE_TEXT = 'an aggregate has two events with one number: the service that publishes counts wrongly';
  ELSEIF last >= seq THEN
    RETURN 'duplicate';
  ELSEIF last < seq - 1 THEN
    RETURN 'gap';
  END IF;

  UPDATE {schema}.inbox_position p
  SET p.seq = seq, p.event_id = id
  WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id;

  RETURN 'apply';
END;;

-- For events that replace an aggregate's whole state. Returns true if `seq` is newer than every version that the
-- consumer has applied, so that a late event overwrites nothing.
--
-- It also closes a gap: a consumer that has fetched the state as of version 57 passes 57, and accept_in_order() then
-- expects 58.
CREATE FUNCTION {schema}.accept_newer(
  consumer       varchar(256) CHARACTER SET utf8mb4,
  aggregate_type varchar(256) CHARACTER SET utf8mb4,
  aggregate_id   varchar(1021) CHARACTER SET utf8mb4,
  seq            bigint
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE last bigint;

  -- Even an aggregate's first event needs a row to lock.
  INSERT INTO {schema}.inbox_position (consumer, aggregate_type, aggregate_id)
  VALUES (consumer, aggregate_type, aggregate_id)
  ON DUPLICATE KEY UPDATE seq = inbox_position.seq;

  SELECT p.seq INTO last
  FROM {schema}.inbox_position p
  WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id
  FOR UPDATE;

  IF last >= seq THEN
    RETURN FALSE;
  END IF;

  UPDATE {schema}.inbox_position p
  SET p.seq = seq, p.event_id = NULL
  WHERE p.consumer = consumer AND p.aggregate_type = aggregate_type AND p.aggregate_id = aggregate_id;

  RETURN TRUE;
END;;

-- Deletes a consumer's ids, positions and horizon, so that it applies events again, for example to rebuild a search
-- index from a replay. The caller needs the privilege to delete from these tables.
CREATE PROCEDURE {schema}.inbox_forget(name varchar(256) CHARACTER SET utf8mb4)
MODIFIES SQL DATA SQL SECURITY INVOKER
BEGIN
  DELETE FROM {schema}.inbox
  WHERE consumer = name;

  DELETE FROM {schema}.inbox_position
  WHERE consumer = name;

  DELETE FROM {schema}.inbox_horizon
  WHERE consumer = name;
END;;

-- Deletes the event ids that are older than the retention, in small batches. Each statement commits by itself, so the
-- horizons move first, and only the ids behind them are deleted.
CREATE PROCEDURE {schema}.inbox_expire()
MODIFIES SQL DATA
BEGIN
  DECLARE oldest datetime DEFAULT utc_timestamp() - INTERVAL {schema}.inbox_retention() DAY;

  REPEAT
    INSERT INTO {schema}.inbox_horizon (consumer, forgotten_until)
    SELECT batch.consumer, max(batch.accepted_at)
    FROM (
      SELECT consumer, accepted_at
      FROM {schema}.inbox
      WHERE accepted_at < oldest
      ORDER BY accepted_at
      LIMIT 1000
    ) batch
    GROUP BY batch.consumer
    ON DUPLICATE KEY UPDATE forgotten_until = forgotten_until;

    DELETE FROM {schema}.inbox_horizon
    WHERE forgotten_until < (
      SELECT h.newest
      FROM (SELECT consumer, max(forgotten_until) AS newest FROM {schema}.inbox_horizon GROUP BY consumer) h
      WHERE h.consumer = inbox_horizon.consumer
    )
    LIMIT 1000;

    DELETE FROM {schema}.inbox
    WHERE accepted_at < oldest
      AND accepted_at <= (SELECT max(h.forgotten_until) FROM {schema}.inbox_horizon h WHERE h.consumer = inbox.consumer)
    ORDER BY accepted_at
    LIMIT 1000;
  UNTIL row_count() < 1000 END REPEAT;
END;;

DELIMITER ;

-- This needs event_scheduler = ON, which is the default on MySQL but not on MariaDB. A relay or a receiver also
-- calls the procedure. With neither, call it once a day, outside a transaction.
CREATE EVENT {schema}.inbox_expire
ON SCHEDULE EVERY 1 HOUR
DO CALL {schema}.inbox_expire();
