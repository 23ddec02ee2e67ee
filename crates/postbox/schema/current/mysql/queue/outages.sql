-- Waiting together while a handler's dependency is down.
--
-- A type waits once 16 of its events have failed their first attempt in a row, each in another lane. Retries do not count,
-- because those of a few bad events follow each other when the queue is quiet. A request to try later counts as a failure, and a
-- permanent error does not. Workers then park the lanes that begin with that type, which uses no attempt. One lane at a time runs
-- as a probe, and any success of the type ends the wait.
--
-- A parked lane is due in the ninth millennium. Each type has two days there: one for the events that have not failed, and
-- one for those that have. Within its day, a lane keeps the order in which it was parked. The first day begins
-- `(crc32(type) & 131071) * 2` days after 8000-01-01. Each procedure needs the consumer's lock.

DELIMITER ;;

-- Counts the failure of an event that ran alone.
CREATE PROCEDURE {schema}.queue_note_failure(who varbinary(255), this binary(16), place bigint)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);

  SELECT max(left(e.event_type, 255)) INTO type
  FROM {schema}.queue e
  WHERE e.consumer = who AND e.lane = this AND e.id = place
    AND (e.attempts <= 1 OR EXISTS (
      SELECT 1
      FROM {schema}.queue_outage w
      WHERE w.consumer = who AND w.event_type = CAST(left(e.event_type, 255) AS BINARY) AND w.since IS NOT NULL));

  -- MySQL assigns from left to right, so `since` sees the new lanes.
  IF type IS NOT NULL THEN
    INSERT INTO {schema}.queue_outage (consumer, event_type, lanes, lane, id, failed_at)
    VALUES (who, type, this, this, place, utc_timestamp(6))
    ON DUPLICATE KEY UPDATE lanes = IF(since IS NULL AND locate(this, lanes) = 0, concat(lanes, this), lanes),
      since = coalesce(since, IF(length(lanes) >= 16 * 16, utc_timestamp(6), NULL)),
      lane = this,
      id = place,
      failed_at = utc_timestamp(6),
      probe = nullif(probe, this);
  END IF;
END;;

-- Parks a lane if the type of its first event waits, and the lane is not the probe. `start` is the lane's head.
CREATE PROCEDURE {schema}.queue_park(who varbinary(255), this binary(16), start bigint, OUT is_parked boolean)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE has_failed boolean;
  DECLARE parked_at datetime(6);
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SELECT IF(e.state = 'dead', NULL, left(e.event_type, 255)), e.retry_at IS NOT NULL INTO type, has_failed
  FROM {schema}.queue e FORCE INDEX (PRIMARY)
  WHERE e.consumer = who AND e.lane = this AND e.id >= start AND e.state IN ('new', 'suspect', 'dead')
  ORDER BY e.id
  LIMIT 1;

  -- A day has room for a wait of 1,000 days.
  SELECT TIMESTAMP '8000-01-01 00:00:00' + INTERVAL (crc32(type) & 131071) * 2 + has_failed DAY
    + INTERVAL greatest(timestampdiff(MICROSECOND, o.since, utc_timestamp(6)), 0) DIV 1000 MICROSECOND
  INTO parked_at
  FROM {schema}.queue_outage o
  WHERE o.consumer = who AND o.event_type = type AND o.since IS NOT NULL AND NOT (o.probe <=> this);

  SET is_parked = parked_at IS NOT NULL;

  IF is_parked THEN
    UPDATE {schema}.queue_lane
    SET due_at = parked_at
    WHERE consumer = who AND lane = this;
  END IF;
END;;

-- Makes one parked lane due, unless the last probe is still running or began within about a second.
--
-- An event that has failed gets another attempt only after a pause, which grows from three seconds to a minute. The other
-- probes take the oldest or the newest event that has not failed, so that a run of bad events cannot hide the good ones.
CREATE PROCEDURE {schema}.queue_probe(who varbinary(255), type varbinary(1020), unfailed_at datetime(6))
MODIFIES SQL DATA
probing: BEGIN
  DECLARE tried_at datetime(6) DEFAULT unfailed_at + INTERVAL 1 DAY;
  DECLARE chosen binary(16);
  DECLARE is_early, is_retry boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SELECT o.probed_at > utc_timestamp(6) - INTERVAL 800000 MICROSECOND
      OR l.lane IS NOT NULL AND (l.due_at IS NULL OR l.due_at <= utc_timestamp(6)),
    timestampdiff(SECOND, coalesce(o.retried_at, o.since), utc_timestamp(6))
      >= least(greatest(timestampdiff(SECOND, o.since, utc_timestamp(6)) / 10, 3), 60)
  INTO is_early, is_retry
  FROM {schema}.queue_outage o
  LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = o.consumer AND l.lane = o.probe
  WHERE o.consumer = who AND o.event_type = type;

  IF is_early THEN
    LEAVE probing;
  END IF;

  IF is_retry THEN
    SELECT l.lane INTO chosen
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
    WHERE l.consumer = who AND l.due_at >= tried_at AND l.due_at < tried_at + INTERVAL 1 DAY
    ORDER BY l.due_at
    LIMIT 1;
  END IF;

  SET is_retry = chosen IS NOT NULL;

  IF is_retry THEN
    BEGIN END;
  ELSEIF rand() < 0.5 THEN
    SELECT l.lane INTO chosen
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
    WHERE l.consumer = who AND l.due_at >= unfailed_at AND l.due_at < tried_at
    ORDER BY l.due_at
    LIMIT 1;
  ELSE
    SELECT l.lane INTO chosen
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
    WHERE l.consumer = who AND l.due_at >= unfailed_at AND l.due_at < tried_at
    ORDER BY l.due_at DESC
    LIMIT 1;
  END IF;

  IF chosen IS NOT NULL THEN
    UPDATE {schema}.queue_lane
    SET due_at = utc_timestamp(6)
    WHERE consumer = who AND lane = chosen;

    UPDATE {schema}.queue_outage
    SET probe = chosen, probed_at = utc_timestamp(6), retried_at = IF(is_retry, utc_timestamp(6), retried_at)
    WHERE consumer = who AND event_type = type;
  END IF;
END;;

-- Starts the probes that are due, and releases up to 5,000 lanes of each type that no longer waits. Failures count for ten
-- minutes, so a wait also ends if no worker has probed for that long.
CREATE PROCEDURE {schema}.queue_review_outages(who varbinary(255))
MODIFIES SQL DATA
reviewing: BEGIN
  DECLARE first_day, days_at datetime(6) DEFAULT '8000-01-01';  -- days_at is the start of one type's two days
  DECLARE parked_at datetime(6);
  DECLARE slot int;
  DECLARE type varbinary(1020);
  DECLARE is_stale boolean;

  LOOP
    SELECT min(l.due_at), EXISTS (
      SELECT 1
      FROM {schema}.queue_outage o
      WHERE o.consumer = who AND o.failed_at < utc_timestamp(6) - INTERVAL 10 MINUTE
    )
    INTO parked_at, is_stale
    FROM {schema}.queue_lane l
    WHERE l.consumer = who AND l.due_at >= days_at;

    IF is_stale THEN
      DELETE FROM {schema}.queue_outage
      WHERE consumer = who AND failed_at < utc_timestamp(6) - INTERVAL 10 MINUTE;
    END IF;

    IF (parked_at < '8999-01-01') IS NOT TRUE THEN
      LEAVE reviewing;
    END IF;

    SET slot = timestampdiff(DAY, first_day, parked_at) DIV 2;
    SET days_at = first_day + INTERVAL slot * 2 DAY;

    SELECT max(o.event_type) INTO type
    FROM {schema}.queue_outage o
    WHERE o.consumer = who AND o.since IS NOT NULL AND crc32(o.event_type) & 131071 = slot;

    IF type IS NOT NULL THEN
      CALL {schema}.queue_probe(who, type, days_at);
    ELSE
      UPDATE {schema}.queue_lane FORCE INDEX (queue_lane_due)
      SET due_at = utc_timestamp(6)
      WHERE consumer = who AND due_at >= days_at AND due_at < days_at + INTERVAL 2 DAY
      ORDER BY due_at
      LIMIT 5000;
    END IF;

    SET days_at = days_at + INTERVAL 2 DAY;
  END LOOP;
END;;

DELIMITER ;
