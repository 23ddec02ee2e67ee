-- compatible-from: 1
-- The database lists its consumers with their declarations, and tells an ignored event from an applied one. It
-- decides what a handler's failure means, and completes the leases of handlers without a transaction.
-- It needs version 3 of the inbox.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Earlier versions have not recorded what expired. If a consumer has fewer ids than it has received events, assume that
-- everything beyond the retention has. Assume the same where counting would hold up the migration.
INSERT IGNORE INTO {schema}.inbox_horizon (consumer, forgotten_until)
SELECT consumer, utc_timestamp() - INTERVAL {schema}.inbox_retention() DAY
FROM {schema}.queue_receiver r
WHERE r.received > 100000 OR r.received > (
  SELECT count(*)
  FROM {schema}.inbox i
  WHERE i.consumer = r.consumer);

-- The existing consumers get the revision 0, and new ones 1.
ALTER TABLE {schema}.queue_consumer
  ADD COLUMN renamed_to varbinary(255),
  ADD COLUMN revision   bigint NOT NULL DEFAULT 0;

ALTER TABLE {schema}.queue_consumer
  ALTER COLUMN revision SET DEFAULT 1,
  ALTER COLUMN refuses_commit SET DEFAULT FALSE;

ALTER TABLE {schema}.queue
  ADD COLUMN conflicts bigint NOT NULL DEFAULT 0,
  ADD COLUMN digest    bigint;

-- What each process has declared about a consumer. The consumer gets whatever any declaration asks for, so an old
-- replica takes nothing away from a new one. A relay or a receiver lets a declaration lapse once others have replaced it.
CREATE TABLE {schema}.queue_declaration (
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
CREATE TABLE {schema}.queue_ignored (
  consumer   varbinary(255)  NOT NULL,
  event_id   binary(16)      NOT NULL,
  event_type varbinary(1020) NOT NULL,  -- its first 255 characters
  ignored_at datetime(6)     NOT NULL,

  PRIMARY KEY (consumer, event_id),
  KEY queue_ignored_type (consumer, event_type, ignored_at),
  KEY queue_ignored_age (ignored_at)
) ENGINE = InnoDB;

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
  DECLARE lowest bigint DEFAULT IF(exact = 'lease_ms', 100, 1);
  DECLARE highest bigint DEFAULT CASE exact
    WHEN 'attempts_max' THEN 1000000
    WHEN 'backoff_ms' THEN 86400000
    WHEN 'backoff_max_ms' THEN 2592000000
    WHEN 'lease_ms' THEN 3600000
  END;

  IF highest IS NULL AND exact NOT IN ('dead_blocks', 'worker', 'event_types', 'topics') THEN
    SET problem = concat('unknown option ', left(name, 18),
      '; hint: use event_types, topics, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks');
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
  ELSEIF exact = 'worker' THEN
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
  END IF;

  IF is_valid IS NOT TRUE THEN
    SET problem = left(concat(name, ' must be ', problem, ', but has ', coalesce(item, value, 'no value')), 128);
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT = problem;
  END IF;
END;;

-- Declares a consumer, and subscribes it unless a configuration file says where its events come from. `options` is a
-- JSON object, and a key that is absent leaves the stored setting alone:
--
--   event_types, topics   an array of names, or null for all
--   attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks   as in queue_consumer
--   worker                the caller's id in dispatch(); the declaration then lasts while that worker does
--
-- This only adds types and topics. See queue_declaration for how they lapse.
--
-- It joins the caller's transaction. Without one, each statement leaves a valid state, and the call is safe to repeat.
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

  UPDATE {schema}.queue_consumer c
  SET c.attempts_max = coalesce(json_value(given, '$.attempts_max') + 0, c.attempts_max),
    c.backoff_ms = coalesce(json_value(given, '$.backoff_ms') + 0, c.backoff_ms),
    c.backoff_max_ms = coalesce(json_value(given, '$.backoff_max_ms') + 0, c.backoff_max_ms),
    c.lease_ms = coalesce(json_value(given, '$.lease_ms') + 0, c.lease_ms),
    c.dead_blocks = coalesce(json_contains(given, 'true', '$.dead_blocks'), c.dead_blocks)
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

DELIMITER ;;

-- Completes the leases of handlers without a transaction. A lease that has ended meanwhile stays as it is.
CREATE PROCEDURE {schema}.queue_finish(caller binary(16), leases mediumtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id binary(16);
  DECLARE remaining int DEFAULT json_length(leases);

  -- A join could scan the table, and wait for a handler's lock.
  WHILE remaining > 0 DO
    SET remaining = remaining - 1;
    SET lease_id = {schema}.id_of(json_unquote(json_extract(leases, concat('$[', remaining, ']'))));

    UPDATE {schema}.queue_lease
    SET state = 'done', ended_at = utc_timestamp(6)
    WHERE id = lease_id AND worker = caller AND state = 'open' AND outcome IS NULL;
  END WHILE;
END;;

-- Appends to the JSON array `lost` those of the running leases that have been closed, or have lost their transaction.
CREATE PROCEDURE {schema}.queue_find_lost(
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
    SET lease_id = {schema}.id_of(lease);

    -- An uncommitted read shows what begin_lease() wrote, until that is rolled back.
    SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
    START TRANSACTION;

    SELECT count(*) = 0 INTO is_lost
    FROM {schema}.queue_lease s
    WHERE s.id = lease_id AND (s.started_by IS NOT NULL OR NOT has_transaction);

    COMMIT;

    IF is_lost THEN
      SET lost = json_array_append(lost, '$', lease);
    END IF;
  END WHILE;
END;;

-- Takes the arguments of dispatch(), and `report`, a JSON object whose keys are all optional:
--
--   done                 The leases whose handlers have succeeded without a transaction.
--   with_transaction     Running leases, which are lost if their transaction is gone.
--   without_transaction  Running leases, which are lost if they have ended.
--   until_empty          True to ask for `is_drained`.
--   strict               True to refuse a handler's own commit, whatever the consumer's policy is.
--
-- Selects the rows of dispatch() with the further column `status`, after a first row in which only that column counts.
-- It is a JSON object with `lost`, `is_drained`, and `lease_ms`, for which the worker's leases are safe without another
-- call.
CREATE PROCEDURE {schema}.dispatch_leases(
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
  DECLARE caller binary(16) DEFAULT {schema}.id_of(worker);
  DECLARE picked longtext CHARACTER SET utf8mb4 DEFAULT '';
  DECLARE lost, summary mediumtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE term_ms bigint;
  DECLARE paused, refuses, is_fresh, drained boolean DEFAULT FALSE;

  IF (
    max BETWEEN 0 AND 10000 AND batch BETWEEN 1 AND 10000 AND concurrency >= 1
    AND json_valid(held) AND json_valid(report)
  ) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'max must be 0 to 10000, batch 1 to 10000, concurrency at least 1, and held and report JSON objects';
  END IF;

  CALL {schema}.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    CALL {schema}.queue_lock(who);
    CALL {schema}.queue_finish(caller, json_extract(report, '$.done'));

    SELECT c.lease_ms, c.is_paused, c.refuses_commit OR json_contains(report, '{"strict": true}'),
      w.seen_at > utc_timestamp(6) - INTERVAL 900000 MICROSECOND
    INTO term_ms, paused, refuses, is_fresh
    FROM {schema}.queue_consumer c
    LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
    WHERE c.consumer = who;

    -- A busy worker calls many times a second. About one call per second stores a heartbeat and compares `held`.
    IF max > 0 AND is_fresh THEN
      CALL {schema}.queue_sweep(who, NULL, '{}');
    ELSE
      CALL {schema}.queue_heartbeat(who, caller, name, concurrency, held);
      CALL {schema}.queue_sweep(who, caller, held);
    END IF;

    IF NOT paused THEN
      CALL {schema}.queue_lease_due(who, caller, concurrency - json_length(held), max, batch, term_ms, picked);
    END IF;

    COMMIT;

    CALL {schema}.queue_find_lost(json_extract(report, '$.with_transaction'), TRUE, lost);
    CALL {schema}.queue_find_lost(json_extract(report, '$.without_transaction'), FALSE, lost);

    -- The reply has its own transaction, because a slow client must not hold the lock.
    CALL {schema}.queue_begin();

    IF json_contains(report, '{"until_empty": true}') AND picked = '' AND json_length(held) = 0 THEN
      SELECT paused
        OR (
          SELECT l.due_at <= utc_timestamp(6) + INTERVAL 100000 MICROSECOND
          FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
          WHERE l.consumer = who AND l.due_at IS NOT NULL
          ORDER BY l.due_at
          LIMIT 1
        ) IS NOT TRUE
        AND NOT EXISTS (
          SELECT 1
          FROM {schema}.queue_lease s
          WHERE s.consumer = who
            AND (
              s.state <> 'open'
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
      ', "lease_ms": ', greatest(term_ms, 3000) - 900, '}'
    );

    SELECT IF(p.n = 1, NULL, {schema}.queue_uuid(s.id)) AS lease,
      IF(p.n = 1, NULL, {schema}.queue_uuid(e.event_id)) AS event_id,
      e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
      e.content_type, e.headers, e.payload, e.topic, e.attempts, e.received_at,
      refuses AS refuses_commit,
      IF(p.n = 1, summary, NULL) AS status
    FROM JSON_TABLE(
      concat('[["", 0]', picked, ']'),
      '$[*]' COLUMNS (n FOR ORDINALITY, lane char(32) PATH '$[0]', id bigint PATH '$[1]')
    ) p
    LEFT JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = who AND e.lane = unhex(p.lane) AND e.id = p.id
    LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = who AND l.lane = e.lane
    LEFT JOIN {schema}.queue_lease s ON s.id = l.lease AND s.worker = caller
    WHERE p.n = 1 OR s.id IS NOT NULL
    ORDER BY p.n;

    COMMIT;
  END;
END;;

DELIMITER ;

DELIMITER ;;

-- Counts a conflict against the first event of a lease, and returns that event's total.
CREATE PROCEDURE {schema}.queue_count_conflict(lease_id binary(16), OUT total bigint)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE this binary(16);
  DECLARE first_id bigint;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SET total = 1;

  CALL {schema}.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    SELECT l.consumer, l.lane, l.head INTO who, this, first_id
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id
    LIMIT 1;

    IF who IS NOT NULL THEN
      CALL {schema}.queue_lock(who);

      UPDATE {schema}.queue
      SET conflicts = conflicts + 1
      WHERE consumer = who AND lane = this AND id = first_id;

      SELECT e.conflicts INTO total
      FROM {schema}.queue e
      WHERE e.consumer = who AND e.lane = this AND e.id = first_id;
    END IF;

    COMMIT;
  END;
END;;

-- Names the server's timeout that may have ended a lease's transaction. Drivers report only a closed connection.
CREATE PROCEDURE {schema}.queue_timeout_hint(lease_id binary(16), OUT note text CHARACTER SET utf8mb4)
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

  CALL {schema}.queue_begin();

  SELECT max(timestampdiff(SECOND, s.taken_at, utc_timestamp(6))) INTO age
  FROM {schema}.queue_lease s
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

-- Whether queue_close() will make the lease's events dead. `verdict` applies unless the lease has an outcome already.
-- If the lease is gone, `is_dead` keeps its value.
CREATE PROCEDURE {schema}.queue_predict_death(lease_id binary(16), verdict varbinary(9), INOUT is_dead boolean)
READS SQL DATA
BEGIN
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  CALL {schema}.queue_begin();

  SELECT CASE
    WHEN s.state <> 'open' THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'ended' OR s.started_by IS NOT NULL THEN TRUE
    WHEN coalesce(s.outcome, verdict) = 'deferred' THEN FALSE
    WHEN s.events > 1 THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'unhandled' AND c.event_types IS NOT NULL THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'dead' THEN TRUE
    ELSE e.attempts + 1 >= c.attempts_max
  END INTO is_dead
  FROM {schema}.queue_lease s
  STRAIGHT_JOIN {schema}.queue_consumer c ON c.consumer = s.consumer
  STRAIGHT_JOIN {schema}.queue_lane l FORCE INDEX (queue_lane_lease) ON l.lease = s.id
  STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
  WHERE s.id = lease_id
  LIMIT 1;

  COMMIT;
END;;

-- Like end_lease(), but chooses the outcome. `code` is the error's SQLSTATE or empty, and `number` its number or 0. The
-- kinds:
--
--   not_begun  The handler never began.
--   ended      The handler ended its transaction.
--   stale      An ORM's optimistic lock failed.
--   later      The handler asked to run again after `seconds`.
--   permanent  The handler raised the permanent error.
--   unhandled  The worker has no handler.
--   error      Any other failure of a handler with a transaction.
--   external   Any other failure of a handler without one.
--
-- Selects `outcome`, `note` and `is_dead`, which says whether the failure makes the events dead. The worker logs the
-- error unless they are `deferred`, null and false.
CREATE PROCEDURE {schema}.fail_lease(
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
  DECLARE lease_id binary(16) DEFAULT {schema}.id_of(lease);
  DECLARE outcome varchar(10) CHARACTER SET utf8mb4 DEFAULT 'deferred';
  DECLARE note text CHARACTER SET utf8mb4;
  DECLARE is_dead boolean DEFAULT FALSE;
  DECLARE delay double DEFAULT 0.02;
  DECLARE total bigint;

  -- After a deadlock, or MariaDB's conflict under snapshot isolation, the server has ended the transaction by itself.
  DECLARE is_rolled_back boolean DEFAULT (number IN (1213, 1020)) IS TRUE;

  IF (kind IN ('not_begun', 'ended', 'stale', 'later', 'permanent', 'unhandled', 'error', 'external')) IS NOT TRUE THEN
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
    CALL {schema}.queue_count_conflict(lease_id, total);
    SET delay = IF(total < 50, delay, 0.1),
      note = IF(total MOD 50 = 0, concat('the event has had ', total, ' conflicts'), NULL);

  ELSEIF kind = 'stale' THEN
    -- The handler may expect a version that never returns, so each attempt has only five free retries.
    CALL {schema}.queue_count_conflict(lease_id, total);
    SET outcome = IF(total MOD 6 = 0, 'failed', 'deferred');

  ELSEIF kind = 'later' THEN
    SET delay = least(greatest(coalesce(seconds, 0), 0), 2592000);

  ELSEIF kind = 'permanent' THEN
    SET outcome = 'dead';

  ELSEIF kind = 'unhandled' THEN
    SET outcome = 'unhandled';

  ELSE
    SET outcome = 'failed';
    CALL {schema}.queue_timeout_hint(lease_id, note);
  END IF;

  -- After end_lease(), any worker's sweep may delete the lease.
  CALL {schema}.queue_predict_death(lease_id, outcome, is_dead);
  CALL {schema}.end_lease(lease, outcome, coalesce(concat(left(reason, 3700), '; ', note), reason, note), delay);

  -- end_lease() may have waited for a commit that was still in flight, and has applied the events.
  CALL {schema}.queue_predict_death(lease_id, outcome, is_dead);

  SELECT outcome, note, is_dead;
END;;

DELIMITER ;
