-- How workers and migrations declare a consumer. A relay or a receiver stores its own declarations directly.

DELIMITER ;;

-- Raises an error unless the option with this name is valid for declare_consumer().
CREATE PROCEDURE {schema}.queue_check_option(given longtext CHARACTER SET utf8mb4, name text CHARACTER SET utf8mb4)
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

-- Raises an error unless these are valid options of declare_consumer().
CREATE PROCEDURE {schema}.queue_check_options(given longtext CHARACTER SET utf8mb4)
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
    CALL {schema}.queue_check_option(given, left(item, 100));
  END WHILE;
END;;

-- Declares a consumer, and subscribes it unless a configuration file says where its events come from. `options` is a
-- JSON object. A key that is absent leaves the stored setting alone:
--
--   event_types, topics   an array of names, or null for all
--   attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks   as in queue_consumer
--   rate                  such as `14/s`, or null for none; see rate.sql
--   order                 `arrival` or `none`, or null to leave it to the workers; see order.sql
--   worker                the caller's id in dispatch_leases(); the worker then gets only these types, and its retry
--                         policy and its rate apply only to its own leases
--   process               a random id, which all workers of one process share
--   timeout_ms            the time limit of the worker's handlers, or 0 for none; see frozen.sql
--
-- This only adds types and topics. set_consumer() removes them. Without `worker`, it also confirms a new consumer that
-- waits.
--
-- It joins the caller's transaction. Without one, each statement leaves a valid state, and the call is safe to repeat.
CREATE PROCEDURE {schema}.declare_consumer(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
declaring: BEGIN
  DECLARE who blob DEFAULT name;
  DECLARE caller binary(16);
  DECLARE listed, item longtext CHARACTER SET utf8mb4;
  DECLARE is_renamed, is_listed, blocks boolean;
  DECLARE place int DEFAULT 0;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  CALL {schema}.queue_check_options(given);

  SET caller = unhex(replace(json_unquote(json_extract(given, '$.worker')), '-', '')),
    listed = json_extract(given, '$.event_types');
  SET listed = nullif(listed, 'null');

  IF caller IS NOT NULL AND json_contains_path(given, 'one', '$.lease_ms') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'a worker cannot set lease_ms, which holds for the whole consumer; hint: declare it without the key worker';
  END IF;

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
  IF json_contains_path(given, 'one', '$.dead_blocks') THEN
    SET blocks = json_contains(given, 'true', '$.dead_blocks');
  END IF;

  UPDATE {schema}.queue_consumer c
  SET c.attempts_max = coalesce(json_value(given, '$.attempts_max') + 0, c.attempts_max),
    c.backoff_ms = coalesce(json_value(given, '$.backoff_ms') + 0, c.backoff_ms),
    c.backoff_max_ms = coalesce(json_value(given, '$.backoff_max_ms') + 0, c.backoff_max_ms),
    c.lease_ms = coalesce(json_value(given, '$.lease_ms') + 0, c.lease_ms),
    c.dead_blocks = coalesce(blocks, c.dead_blocks),
    c.rate = IF(json_contains_path(given, 'one', '$.rate'), nullif(json_value(given, '$.rate'), 'null'), c.rate),
    c.may_replace = NULL
  WHERE c.consumer = who AND caller IS NULL;

  -- A worker has 15 seconds for its first heartbeat.
  REPLACE INTO {schema}.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  VALUES (
    who, coalesce(caller, unhex(replace(uuid(), '-', ''))), IF(caller IS NULL, 'sql', 'worker'),
    given, now_us, now_us, now_us + IF(caller IS NULL, 0, 15000000)
  );

  UPDATE {schema}.queue_consumer c
  SET c.event_types = coalesce(c.event_types, listed), c.revision = c.revision + 1
  WHERE c.consumer = who;

  CALL {schema}.queue_choose_order(who);

  WHILE place < json_length(listed) DO
    -- MariaDB compares strings with their escapes, so each type must be spelled as json_quote() spells it.
    SET item = json_quote(json_unquote(json_extract(listed, concat('$[', place, ']')))),
      place = place + 1;

    UPDATE {schema}.queue_consumer c
    SET c.event_types = json_merge_preserve(c.event_types, item)
    WHERE c.consumer = who AND NOT json_contains(c.event_types, item);
  END WHILE;
END;;

-- Declares a worker's consumer. `given` is as in declare_consumer(), and must have the key `worker`. The workers
-- of release 0.7.0 call this procedure directly.
CREATE PROCEDURE {schema}.declare_worker(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  CALL {schema}.queue_check_options(given);

  IF NOT json_contains_path(given, 'one', '$.worker') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options must have the key worker; hint: in a migration, call declare_consumer() instead';
  END IF;

  CALL {schema}.declare_consumer(name, given);
END;;

-- A worker's first call. The stored key `order` also shows that the worker knows repeats and obstacles.
--
-- A worker whose schema is not set passes DATABASE(), which inside a routine would name postbox's own database; see
-- owner.sql. Any other worker passes null.
--
-- A queue that is older than the libraries lacks this procedure, which tells a worker to wait for the migration.
CREATE PROCEDURE {schema}.join_queue(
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

  CALL {schema}.queue_check_options(given);
  CALL {schema}.queue_claim(name, caller_database);
  CALL {schema}.declare_worker(name, json_insert(given, '$.order', 'arrival'));
END;;

DELIMITER ;
