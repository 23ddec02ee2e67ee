-- compatible-from: 1
-- On MySQL, end_lease() also works without autocommit. On MariaDB, declare_consumer() leaves dead_blocks alone unless
-- the options have that key.
--
-- MySQL cannot replace a routine atomically. A worker's call between a DROP and its CREATE fails, and changes nothing.
-- It is safe to repeat this step.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

DELIMITER ;;

DROP PROCEDURE IF EXISTS {schema}.end_lease;;
CREATE PROCEDURE {schema}.end_lease(
  lease   varchar(37) CHARACTER SET utf8mb4,
  outcome varbinary(10),
  reason  longtext CHARACTER SET utf8mb4,
  seconds double
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
ending: BEGIN
  -- Without autocommit, MySQL opens a transaction for a stored function in the arguments of a CALL.
  DECLARE lease_id binary(16) DEFAULT {schema}.id_of(lease);
  DECLARE holder bigint unsigned;
  DECLARE tries int DEFAULT 0;
  DECLARE CONTINUE HANDLER FOR 1094 BEGIN END;  -- the connection ended just before the KILL

  IF (
    outcome IN ('failed', 'deferred', 'dead', 'unhandled', 'ended') AND seconds BETWEEN 0 AND 2592000
  ) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the outcome is unknown, or seconds is not 0 to 2592000 (30 days)';
  END IF;

  -- Wait for one second before the KILL, and two more for the rollback.
  WHILE tries < 60 DO
    CALL {schema}.queue_try_end(lease_id, outcome, reason, seconds, holder);

    IF holder IS NULL THEN
      LEAVE ending;
    ELSEIF tries = 20 AND holder NOT IN (0, connection_id()) THEN
      KILL holder;
    END IF;

    DO sleep(0.05);
    SET tries = tries + 1;
  END WHILE;

  SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205,
    MESSAGE_TEXT = 'another transaction still holds the lease';
END;;

DROP PROCEDURE IF EXISTS {schema}.declare_consumer;;
CREATE PROCEDURE {schema}.declare_consumer(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
declaring: BEGIN
  DECLARE who blob DEFAULT name;
  DECLARE caller binary(16);
  DECLARE listed, item longtext CHARACTER SET utf8mb4;
  DECLARE is_renamed, is_listed boolean;
  DECLARE backslash char(1) CHARACTER SET utf8mb4 DEFAULT char(92);
  DECLARE place int DEFAULT 0;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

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
    CALL {schema}.queue_check_option(given, left(item, 100));
  END WHILE;

  SET caller = unhex(replace(json_unquote(json_extract(given, '$.worker')), '-', '')),
    listed = json_extract(given, '$.event_types');
  SET listed = nullif(listed, 'null');

  SELECT count(c.renamed_to) > 0, count(d.kind) > 0 OR max(c.is_subscribed) IS TRUE INTO is_renamed, is_listed
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_declaration d ON d.consumer = c.consumer AND d.kind = 'file'
  WHERE c.consumer = who;

  -- An old replica must still start. It gets no events.
  IF is_renamed THEN
    LEAVE declaring;
  ELSEIF NOT is_listed THEN
    -- This takes the consumer's lock, for which the stream would wait until the caller commits.
    CALL {schema}.subscribe(name);
  END IF;

  -- For a path that is absent, json_contains() returns null on MySQL, and 0 on MariaDB.
  UPDATE {schema}.queue_consumer c
  SET c.attempts_max = coalesce(json_value(given, '$.attempts_max') + 0, c.attempts_max),
    c.backoff_ms = coalesce(json_value(given, '$.backoff_ms') + 0, c.backoff_ms),
    c.backoff_max_ms = coalesce(json_value(given, '$.backoff_max_ms') + 0, c.backoff_max_ms),
    c.lease_ms = coalesce(json_value(given, '$.lease_ms') + 0, c.lease_ms),
    c.dead_blocks = IF(
      json_contains_path(given, 'one', '$.dead_blocks'),
      json_contains(given, 'true', '$.dead_blocks'),
      c.dead_blocks
    )
  WHERE c.consumer = who;

  -- A worker has 15 seconds for its first heartbeat.
  REPLACE INTO {schema}.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  VALUES (
    who, coalesce(caller, unhex(replace(uuid(), '-', ''))), IF(caller IS NULL, 'sql', 'worker'),
    given, now_us, now_us, now_us + IF(caller IS NULL, 0, 15000000)
  );

  UPDATE {schema}.queue_consumer c
  SET c.event_types = coalesce(c.event_types, listed), c.revision = c.revision + 1
  WHERE c.consumer = who;

  SET place = 0;
  WHILE place < json_length(listed) DO
    -- MariaDB compares strings with their escapes, so each type must be spelled as json_quote() spells it.
    SET item = json_quote(json_unquote(json_extract(listed, concat('$[', place, ']')))),
      place = place + 1;

    UPDATE {schema}.queue_consumer c
    SET c.event_types = json_merge_preserve(c.event_types, item)
    WHERE c.consumer = who AND NOT json_contains(c.event_types, item);
  END WHILE;
END;;

DELIMITER ;

-- On MariaDB, the earlier declare_consumer() stored false whenever the options lacked the key. Restore the default where
-- such a call was made, and for a removed consumer, whose declarations are gone. Keep false where a declaration asks for
-- it. Of a consumer's files, only the latest counts.
UPDATE {schema}.queue_consumer c
SET c.dead_blocks = TRUE, c.revision = c.revision + 1
WHERE locate('MariaDB', version())
  AND NOT c.dead_blocks
  AND (
    c.is_subscribed IS FALSE AND c.revision > 0
    OR EXISTS (
      SELECT 1
      FROM {schema}.queue_declaration d
      WHERE d.consumer = c.consumer
        AND d.kind IN ('worker', 'sql')
        AND NOT json_contains_path(d.options, 'one', '$.dead_blocks')
    )
  )
  AND NOT EXISTS (
    SELECT 1
    FROM {schema}.queue_declaration d
    LEFT JOIN {schema}.queue_declaration later
      ON later.consumer = d.consumer AND d.kind = 'file' AND later.kind = 'file' AND later.declared_us > d.declared_us
    WHERE d.consumer = c.consumer
      AND later.consumer IS NULL
      AND json_contains(d.options, '{"dead_blocks": false}')
  );
