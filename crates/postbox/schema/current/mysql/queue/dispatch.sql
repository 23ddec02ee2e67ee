-- How the libraries' workers get their leases. report.sql has dispatch_leases(), and lease.sql has the calls around each
-- handler.
--
--   CALL dispatch_leases(..)    at least once a second
--   CALL end_frozen(..)         every few seconds; see frozen.sql
--   CALL leave_queue(..)        at shutdown
--
-- Call them outside a transaction. They commit before they reply, so a client that goes silent holds no lock.

DELIMITER ;;

-- Stores a worker's heartbeat, and does the work that is due once a second.
CREATE PROCEDURE {schema}.queue_heartbeat(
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
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND d.declarer = caller;

  INSERT INTO {schema}.queue_worker (consumer, id, name, concurrency, held, started_at, seen_at, timeout_ms, rate)
  VALUES (who, caller, left(label, 200), slots, holding, utc_timestamp(6), utc_timestamp(6), timeout, own_rate)
  ON DUPLICATE KEY UPDATE concurrency = slots, held = holding, seen_at = utc_timestamp(6);

  SELECT count(*) INTO is_stale
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND d.declarer = caller AND d.live_until_us NOT BETWEEN now_us - 10000000 AND now_us
  FOR UPDATE SKIP LOCKED;

  -- From here on, only its heartbeats make the worker count as running. The declaration keeps the time at which it last ran.
  IF is_stale THEN
    UPDATE {schema}.queue_declaration
    SET live_until_us = now_us
    WHERE consumer = who AND declarer = caller;
  END IF;

  -- A worker stays for longer than its timeout, so that it is found if it has frozen.
  DELETE FROM {schema}.queue_worker
  WHERE consumer = who
    AND seen_at < utc_timestamp(6) - INTERVAL 1 HOUR - INTERVAL coalesce(timeout_ms, 0) DIV 1000 SECOND;

  CALL {schema}.queue_skip_others(who, caller);
  CALL {schema}.queue_drop_kept(who);
  CALL {schema}.queue_wake(who);
END;;

-- The types that a worker gets, and those of them whose events it is taking back. `caller` is null for take(). It needs
-- the consumer's lock. `late` is null while the caller must lease nothing: the consumer is paused, waits for an answer, changes
-- its order, or has yet to inherit some of those events.
CREATE PROCEDURE {schema}.queue_prepare_worker(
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
    EXISTS (SELECT 1 FROM {schema}.queue_unhandled u WHERE u.consumer = who)
  INTO has_list, present, waits, paused, known, types, started, has_unhandled
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  WHERE c.consumer = who;

  IF waits THEN
    CALL {schema}.queue_admit(who);

    SELECT c.is_new OR c.may_replace IS NOT NULL OR c.regroup_from IS NOT NULL, TRUE INTO waits, has_unhandled
    FROM {schema}.queue_consumer c
    WHERE c.consumer = who;
  END IF;

  IF has_list IS NOT TRUE THEN
    SET types = NULL;
  ELSEIF caller IS NULL THEN
    CALL {schema}.queue_types_of(who, NULL, types);
  ELSEIF (known = present) IS NOT TRUE THEN
    CALL {schema}.queue_types_of(who, caller, types);
    CALL {schema}.queue_find_aside(who);
    SET has_unhandled = TRUE;

    UPDATE {schema}.queue_worker
    SET event_types = types, revision = present
    WHERE consumer = who AND id = caller;
  END IF;

  IF has_unhandled THEN
    CALL {schema}.queue_returning(who, types, started, late);
  END IF;

  IF waits OR paused THEN
    SET late = NULL;
  ELSEIF late <> '[]' THEN
    CALL {schema}.queue_inherit_page(who, late, is_complete);
    SET late = IF(is_complete, late, NULL);
  END IF;
END;;

-- Leases up to `max` batches, and stops at 16 MiB of payloads. It needs the consumer's lock.
--
-- A worker that crashes abandons its events, and any of them may be the cause. Each therefore gets a trial: it starts
-- at once, and beside no other trial of the last minute. Only a crash during its trial uses an event's attempt.
CREATE PROCEDURE {schema}.queue_lease_due(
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

  CALL {schema}.queue_prepare_worker(name, taker, types, late);
  SET is_last = late IS NULL;

  IF late <> '[]' AND max > 0 THEN
    CALL {schema}.queue_return(name, late, max);
  END IF;

  SELECT w.refused, coalesce(w.rate, c.rate), coalesce(w.skips_until, '1000-01-01'),
    EXISTS (
      SELECT 1
      FROM {schema}.queue_lease s
      WHERE s.worker = taker AND s.is_trial AND s.taken_at > utc_timestamp(6) - INTERVAL 1 MINUTE
    )
  INTO refusals, own_rate, due_from, has_trial
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = taker
  WHERE c.consumer = name;

  -- Under a rate, a worker gets only what it can start at once. Leases that it took ahead could start in a burst.
  IF own_rate IS NOT NULL THEN
    CALL {schema}.queue_allowance(name, own_rate, allowed, from_us, interval_us);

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
      FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
      LEFT JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
      WHERE l.consumer = name AND l.due_at BETWEEN due_from AND utc_timestamp(6)
        AND NOT (has_trial AND e.last_outcome <=> 'abandoned')
        AND (others = '[]' OR json_contains(others, json_quote(concat(e.schema_version, ' ', e.event_type))) IS NOT TRUE)
      ORDER BY l.due_at
      LIMIT 1;

      -- A trial needs a free slot, and the worker takes nothing else until it has one.
      SET is_last = this IS NULL OR is_abandoned AND taken >= slots;

      IF NOT is_last AND is_refused THEN
        CALL {schema}.queue_pass_over(name, this, start, NULL, others);

        -- As in queue_lease_lane().
        SET bytes = bytes + 32768;
        SET is_last = bytes >= 16777216;
      ELSEIF NOT is_last THEN
        SET trial = is_abandoned AND size = 0;
        CALL {schema}.queue_lease_lane(name, this, start, lease_id, room, size, bytes, picked, types, late, others);
      END IF;
    END WHILE;

    IF size > 0 THEN
      INSERT INTO {schema}.queue_lease (id, consumer, events, worker, taken_at, is_trial, expires_at)
      VALUES (
        lease_id, name, size, taker, utc_timestamp(6), trial, utc_timestamp(6) + INTERVAL term_ms * 1000 MICROSECOND
      );

      SET taken = taken + 1,
        leased = leased + size,
        has_trial = has_trial OR trial;
    END IF;
  END WHILE;

  IF own_rate IS NOT NULL THEN
    CALL {schema}.queue_spend(name, leased, from_us, interval_us);
  END IF;

  -- A worker that ends when the queue is empty must not wait for its next heartbeat.
  IF taken = 0 THEN
    CALL {schema}.queue_wake(name);
  END IF;

  -- Retention runs about once per 500 events or calls, and so needs no scheduler.
  IF rand() * 500 < taken * batch + 1 THEN
    CALL {schema}.queue_expire(name);
  END IF;
END;;

-- A worker's last call. It releases the leases that are not in `held`, and removes the worker from the live ones.
CREATE PROCEDURE {schema}.leave_queue(
  name   varchar(256) CHARACTER SET utf8mb4,
  worker varchar(37) CHARACTER SET utf8mb4,
  held   mediumtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(1024) DEFAULT name;
  DECLARE caller binary(16) DEFAULT {schema}.id_of(worker);

  CALL {schema}.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    CALL {schema}.queue_lock(who);
    CALL {schema}.queue_sweep(who, caller, held);

    DELETE FROM {schema}.queue_worker
    WHERE consumer = who AND id = caller;

    COMMIT;
  END;
END;;

-- Selects `is_drained`: whether a worker that holds no lease has nothing left to do. It is a procedure, because a
-- function would lock what it reads at some isolation levels.
CREATE PROCEDURE {schema}.is_drained(name varchar(256) CHARACTER SET utf8mb4)
READS SQL DATA
BEGIN
  DECLARE who varbinary(1024) DEFAULT name;

  CALL {schema}.queue_begin();

  SELECT c.is_paused
    OR (c.handler_paused_until > utc_timestamp(6)) IS TRUE
    OR c.regroup_from IS NULL
    -- No lane is due. The margin covers an event that a conflict has deferred.
    AND NOT EXISTS (
      SELECT 1
      FROM {schema}.queue_lane l
      WHERE l.consumer = who AND l.due_at <= utc_timestamp(6) + INTERVAL 100000 MICROSECOND
    )
    -- No lease is about to release its lanes.
    AND NOT EXISTS (
      SELECT 1
      FROM {schema}.queue_lease s
      WHERE s.consumer = who
        AND (
          s.state <> 'open'
          OR s.outcome IS NOT NULL
          OR s.is_overdue AND s.started_by IS NULL AND s.expires_at > utc_timestamp(6)
        )
    ) AS is_drained
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who;

  COMMIT;
END;;

DELIMITER ;
