-- The libraries' one periodic call. It takes leases, and carries all else that a worker has to report or to ask.
--
-- It repeats parts of is_drained() and check_lease(), because a procedure cannot use what another selects.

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

-- Takes up to `max` leases of up to `batch` events each, and is the heartbeat of `worker`, a random UUID.
--
-- `held` is a JSON object with a key for each lease that the worker has not finished or ended. The value is the
-- milliseconds that its handler has run, or null while it waits. The worker's other leases return to the queue within
-- a second, and at once if `max` is 0.
--
-- `report` is a JSON object whose keys are all optional:
--
--   done                 The leases whose handlers have succeeded without a transaction.
--   with_transaction     Running leases, which are lost if their transaction is gone.
--   without_transaction  Running leases, which are lost if they have ended.
--   until_empty          True to ask for `is_drained`.
--
-- Selects the columns of take(), `refuses_commit` and `status`. The rows of each lease are adjacent. In the first row,
-- only `status` counts. It is a JSON object with `lost`, `is_drained`, and `lease_ms`, for which the worker's leases are
-- safe without another call. The first call, and one about every five seconds, also has `warnings`. While a handler has
-- paused the consumer, `paused` has the reason, and the worker returns the leases that it has not started. Beside `is_drained`,
-- `obstacle` says why the run has failed; see draining.sql.
--
-- In an event's row, `status` is a JSON object with `published_at`, `is_backfill` and `is_repeat`.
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

  CALL {schema}.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    CALL {schema}.queue_lock(who);
    CALL {schema}.queue_finish(caller, json_extract(report, '$.done'));

    SELECT c.lease_ms, c.is_paused OR (c.handler_paused_until > utc_timestamp(6)) IS TRUE,
      IF(c.handler_paused_until > utc_timestamp(6), c.handler_pause_reason, NULL),
      c.may_replace IS NOT NULL,
      w.seen_at > utc_timestamp(6) - INTERVAL 900000 MICROSECOND,
      w.id IS NULL OR w.revision <> c.revision,
      to_seconds(w.seen_at) DIV 5 < to_seconds(utc_timestamp(6)) DIV 5
    INTO term_ms, paused, reason, waits, is_fresh, revised, is_time
    FROM {schema}.queue_consumer c
    LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
    WHERE c.consumer = who;

    -- A worker that ends when the queue is empty would never have run for five minutes.
    IF is_fresh IS NULL AND NOT json_contains(report, '{"until_empty": true}') THEN
      CALL {schema}.queue_skip_downtime(who);
    END IF;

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

    -- A change to the declarations can make events return in this call, and its reply must say so.
    SET must_warn = revised OR reason IS NOT NULL OR is_time AND NOT is_fresh,
      may_end = json_contains(report, '{"until_empty": true}') AND picked = '' AND json_length(held) = 0;

    IF must_warn OR may_end THEN
      CALL {schema}.queue_prepare_worker(who, caller, types, late);
    END IF;

    COMMIT;

    CALL {schema}.queue_find_lost(json_extract(report, '$.with_transaction'), TRUE, lost);
    CALL {schema}.queue_find_lost(json_extract(report, '$.without_transaction'), FALSE, lost);

    -- The queue is read after the outbox, so that no event can pass between the two.
    IF may_end THEN
      CALL {schema}.queue_begin();
      CALL {schema}.queue_await_events(who, caller, must_wait, obstacle);
      COMMIT;
    END IF;

    -- The reply has its own transaction, because a slow client must not hold the lock.
    CALL {schema}.queue_begin();

    IF must_warn THEN
      CALL {schema}.queue_warnings(who, types, late, notices);
      CALL {schema}.queue_mistakes(who, caller, is_fresh IS NULL, notices);
    END IF;

    -- What has arrived is applied first, unless the obstacle keeps the workers from it.
    IF may_end AND NOT must_wait THEN
      SELECT paused
        OR waits AND obstacle IS NOT NULL
        OR late = '[]'
        AND (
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

    SELECT IF(p.n = 1, NULL, {schema}.queue_uuid(s.id)) AS lease,
      IF(p.n = 1, NULL, {schema}.queue_uuid(e.event_id)) AS event_id,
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
    LEFT JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = who AND e.lane = unhex(p.lane) AND e.id = p.id
    LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = who AND l.lane = e.lane
    LEFT JOIN {schema}.queue_lease s ON s.id = l.lease AND s.worker = caller
    WHERE p.n = 1 OR s.id IS NOT NULL
    ORDER BY p.n;

    COMMIT;
  END;
END;;

DELIMITER ;
