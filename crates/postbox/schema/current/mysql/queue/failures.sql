-- Decides what a handler's failure means for its lease, so that all libraries agree.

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

-- Delays one event of a batch, so that the others need not wait. If the lease is a batch with that event, `seconds` becomes 0.
CREATE PROCEDURE {schema}.queue_postpone(lease_id binary(16), event blob, INOUT seconds double)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE this binary(16);
  DECLARE place bigint;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  CALL {schema}.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    SELECT e.consumer, e.lane, e.id INTO who, this, place
    FROM {schema}.queue_lease s
    STRAIGHT_JOIN {schema}.queue_lane l FORCE INDEX (queue_lane_lease) ON l.lease = s.id
    STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY)
      ON e.consumer = l.consumer AND e.lane = l.lane AND e.id BETWEEN l.head AND l.last
    WHERE s.id = lease_id AND s.events > 1 AND CAST(lower(hex(e.event_id)) AS binary) = replace(event, '-', '')
    LIMIT 1;

    IF who IS NOT NULL THEN
      CALL {schema}.queue_lock(who);

      UPDATE {schema}.queue
      SET retry_at = utc_timestamp(6) + INTERVAL round(seconds * 1000000) MICROSECOND
      WHERE consumer = who AND lane = this AND id = place;

      SET seconds = 0;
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
  DECLARE tries, backoff, backoff_max bigint;
  DECLARE blocks boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  CALL {schema}.queue_begin();
  CALL {schema}.queue_policy(lease_id, tries, backoff, backoff_max, blocks);

  SELECT CASE
    WHEN s.state <> 'open' THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'ended' OR s.started_by IS NOT NULL THEN TRUE
    WHEN coalesce(s.outcome, verdict) = 'deferred' THEN FALSE
    WHEN s.events > 1 THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'unhandled' AND c.event_types IS NOT NULL THEN FALSE
    WHEN coalesce(s.outcome, verdict) = 'dead' THEN TRUE
    ELSE e.attempts + 1 >= tries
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
--   later      The handler asked to run again after `seconds`. `code` is the id of its event.
--   pause      The handler asked to pause the consumer for `seconds`; see pauses.sql.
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
    CALL {schema}.queue_count_conflict(lease_id, total);
    SET delay = IF(total < 50, delay, 0.1),
      note = IF(total MOD 50 = 0, concat('the event has had ', total, ' conflicts'), NULL);

  ELSEIF kind = 'stale' THEN
    -- The handler may expect a version that never returns, so each attempt has only five free retries.
    CALL {schema}.queue_count_conflict(lease_id, total);
    SET outcome = IF(total MOD 6 = 0, 'failed', 'deferred');

  ELSEIF kind = 'later' THEN
    SET delay = least(greatest(coalesce(seconds, 0), 0), 2592000);
    CALL {schema}.queue_postpone(lease_id, code, delay);

  ELSEIF kind = 'pause' THEN
    SET delay = 0;
    CALL {schema}.queue_pause(lease_id, least(greatest(coalesce(seconds, 0), 0), 2592000), reason);
    COMMIT;

  ELSEIF kind = 'permanent' THEN
    SET outcome = 'dead';

  ELSEIF kind = 'unhandled' THEN
    SET outcome = 'unhandled';
    CALL {schema}.queue_note_refusal(lease_id);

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
