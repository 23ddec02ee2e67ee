-- Closes leases: applies their outcomes to their events, and releases their lanes. This is the retry policy.
--
-- A handler's transaction writes only its lease. The next take() or dispatch_leases(), by any worker, does the rest through
-- queue_sweep(). Each procedure here needs the consumer's lock.

DELIMITER ;;

-- Adds to a consumer's totals.
CREATE PROCEDURE {schema}.queue_count(name varbinary(255), more_failures bigint, more_ignored bigint)
MODIFIES SQL DATA
INSERT INTO {schema}.queue_counter (consumer, failures, ignored)
VALUES (name, more_failures, more_ignored)
ON DUPLICATE KEY UPDATE failures = failures + more_failures, ignored = ignored + more_ignored;;

-- Releases a lane and points it to its first remaining event, or deletes it if it has none.
CREATE PROCEDURE {schema}.queue_advance(name varbinary(255), this binary(16))
MODIFIES SQL DATA
BEGIN
  DECLARE start, first_id bigint;
  DECLARE first_due datetime(6);
  DECLARE is_dead boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SELECT l.head INTO start
  FROM {schema}.queue_lane l
  WHERE l.consumer = name AND l.lane = this;

  -- The lane is due no earlier than now, so it goes behind the lanes that are already waiting.
  SELECT e.id, e.state = 'dead', greatest(coalesce(e.retry_at, utc_timestamp(6)), utc_timestamp(6))
  INTO first_id, is_dead, first_due
  FROM {schema}.queue e FORCE INDEX (PRIMARY)
  WHERE e.consumer = name AND e.lane = this AND e.id >= start AND e.state IN ('new', 'suspect', 'dead')
  ORDER BY e.id
  LIMIT 1;

  IF first_id IS NULL THEN
    DELETE FROM {schema}.queue_lane
    WHERE consumer = name AND lane = this;
  ELSE
    UPDATE {schema}.queue_lane
    SET head = first_id,
      state = IF(is_dead, 'blocked', 'scheduled'),
      due_at = IF(is_dead, TIMESTAMP '9999-12-31 00:00:00', first_due),
      lease = NULL, last = NULL, missing_type = NULL, missing_version = NULL
    WHERE consumer = name AND lane = this;
  END IF;
END;;

-- Removes the events of a locked lease that is done, releases its lanes, and deletes it.
CREATE PROCEDURE {schema}.queue_apply(name varbinary(255), lease_id binary(16), ended datetime(6))
MODIFIES SQL DATA
BEGIN
  DECLARE this binary(16);
  DECLARE first_id, last_id bigint;
  DECLARE was_refused, is_stale, has_aside, is_first boolean;

  -- A new search for each lane would pass the index entries of all those that are already released.
  DECLARE leased CURSOR FOR
    SELECT l.lane, l.head, l.last
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  OPEN leased;
  lanes: LOOP
    FETCH leased INTO this, first_id, last_id;

    IF this IS NULL THEN
      LEAVE lanes;
    END IF;

    SELECT max(i.duplicates > 0), max(i.accepted_at IS NULL OR i.accepted_at < utc_timestamp() - INTERVAL 12 HOUR),
      EXISTS (SELECT 1 FROM {schema}.queue_unhandled u WHERE u.consumer = name),
      NOT EXISTS (SELECT 1 FROM {schema}.queue_counter n WHERE n.consumer = name AND n.first_applied_at IS NOT NULL)
    INTO was_refused, is_stale, has_aside, is_first
    FROM {schema}.queue e FORCE INDEX (PRIMARY)
    LEFT JOIN {schema}.inbox i FORCE INDEX (PRIMARY) ON i.event_id = e.event_id AND i.consumer = name
    WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect');

    -- A handler that calls accept() finds the receiver's row, and skips its event. accept() cannot be replaced while
    -- consumers call it, but it counts its refusals.
    IF was_refused THEN
      UPDATE {schema}.queue e FORCE INDEX (PRIMARY)
      STRAIGHT_JOIN {schema}.inbox i FORCE INDEX (PRIMARY) ON i.event_id = e.event_id AND i.consumer = name
      SET i.duplicates = 0,
        e.state = 'skipped',
        e.error = concat(
          'accept() refused the event while it was queued, so the handler may have skipped it; ',
          'hint: remove that call from the handler, and retry the event; ',
          'if only another process made the call, the event is applied: discard it'
        )
      WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect')
        AND i.duplicates > 0;
    END IF;

    -- An event can wait for longer than the inbox keeps its id, so the retention starts again now.
    IF is_stale THEN
      INSERT INTO {schema}.inbox (event_id, consumer, accepted_at, digest)
      SELECT e.event_id, name, utc_timestamp(), e.digest
      FROM {schema}.queue e FORCE INDEX (PRIMARY)
      WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect')
      ON DUPLICATE KEY UPDATE accepted_at = utc_timestamp();
    END IF;

    IF is_first THEN
      INSERT INTO {schema}.queue_counter (consumer, first_applied_at)
      VALUES (name, ended)
      ON DUPLICATE KEY UPDATE first_applied_at = ended;
    END IF;

    INSERT INTO {schema}.queue_applied (consumer, applied_at, event_id)
    SELECT name, ended, e.event_id
    FROM {schema}.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = name AND e.lane = this AND e.id BETWEEN first_id AND last_id AND e.state IN ('new', 'suspect');

    -- concat() keeps the planner from using the index queue_state.
    DELETE FROM {schema}.queue
    WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND concat(state) IN ('new', 'suspect');

    IF has_aside THEN
      CALL {schema}.queue_mark_overtaken(name, this, last_id);
    END IF;

    CALL {schema}.queue_advance(name, this);
  END LOOP;
  CLOSE leased;

  DELETE FROM {schema}.queue_lease
  WHERE id = lease_id;
END;;

-- The policy for a lease: the values that its worker has declared, and otherwise the consumer's.
CREATE PROCEDURE {schema}.queue_policy(
  lease_id        binary(16),
  OUT tries       bigint,
  OUT backoff     bigint,
  OUT backoff_max bigint,
  OUT blocks      boolean
)
READS SQL DATA
SELECT max(coalesce(json_value(d.options, '$.attempts_max') + 0, c.attempts_max)),
  max(coalesce(json_value(d.options, '$.backoff_ms') + 0, c.backoff_ms)),
  max(coalesce(json_value(d.options, '$.backoff_max_ms') + 0, c.backoff_max_ms)),
  max(IF(json_contains_path(d.options, 'one', '$.dead_blocks'), json_contains(d.options, 'true', '$.dead_blocks'), c.dead_blocks))
INTO tries, backoff, backoff_max, blocks
FROM {schema}.queue_lease s
STRAIGHT_JOIN {schema}.queue_consumer c ON c.consumer = s.consumer
LEFT JOIN {schema}.queue_declaration d ON d.consumer = s.consumer AND d.declarer = s.worker
WHERE s.id = lease_id;;

-- Records the outcome of a locked lease whose events were not applied, releases its lanes, and deletes it. end_lease()
-- and queue_sweep() describe the values of `verdict`. queue_predict_death() must agree with this routine.
CREATE PROCEDURE {schema}.queue_close(name varbinary(255), lease_id binary(16), verdict varbinary(9))
MODIFIES SQL DATA
BEGIN
  DECLARE this binary(16);
  DECLARE size, first_id, last_id, tries, backoff, backoff_max bigint;
  DECLARE trial, blocks boolean;
  DECLARE dead varbinary(9);
  DECLARE due, taken, pause_end datetime(6);
  DECLARE reason, listed, others mediumtext CHARACTER SET utf8mb4;

  -- A new search for each lane would pass the index entries of all those that are already released.
  DECLARE leased CURSOR FOR
    SELECT l.lane, l.head, l.last
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  CALL {schema}.queue_policy(lease_id, tries, backoff, backoff_max, blocks);

  SELECT IF(blocks, 'dead', 'skipped'), c.event_types, c.handler_paused_until INTO dead, listed, pause_end
  FROM {schema}.queue_consumer c
  WHERE c.consumer = name;

  SELECT s.events, s.is_trial, s.retry_at, s.taken_at, s.error INTO size, trial, due, taken, reason
  FROM {schema}.queue_lease s
  WHERE s.id = lease_id;

  OPEN leased;
  lanes: LOOP
    FETCH leased INTO this, first_id, last_id;

    IF this IS NULL THEN
      LEAVE lanes;

    ELSEIF verdict = 'released' THEN
      CALL {schema}.queue_advance(name, this);

      -- The leases that a pause has cut off stay ahead of the event that has paused the consumer.
      IF pause_end > taken THEN
        UPDATE {schema}.queue_lane FORCE INDEX (PRIMARY)
        SET due_at = taken
        WHERE consumer = name AND lane = this AND due_at <= utc_timestamp(6);
      END IF;
      ITERATE lanes;

    ELSEIF verdict = 'deferred' THEN
      -- The rest of the lane waits behind its first event, which may have a later time from queue_postpone().
      UPDATE {schema}.queue
      SET retry_at = IF(size > 1 AND retry_at > due, retry_at, due),
        error = coalesce(reason, 'the handler deferred the event'),
        last_outcome = NULL
      WHERE consumer = name AND lane = this AND id = first_id;

      -- A batch splits, or one event could defer all of them for ever.
      IF size > 1 THEN
        UPDATE {schema}.queue FORCE INDEX (PRIMARY)
        SET state = 'suspect'
        WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state = 'new';
      END IF;

    ELSEIF verdict = 'ended' THEN
      -- Any event of the lease may have left writes, so none of them runs again without an operator.
      UPDATE {schema}.queue FORCE INDEX (PRIMARY)
      SET state = dead,
        attempts = attempts + 1,
        last_outcome = NULL,
        error = concat(
          'the handler ended its own transaction, so some of its writes may have stayed: ',
          coalesce(reason, 'the worker stopped before the handler returned'),
          '; hint: remove the commit, rollback or DDL statement, and check those writes before you retry the event'
        )
      WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state IN ('new', 'suspect');

    ELSEIF size > 1 OR verdict = 'abandoned' AND NOT trial THEN
      -- It is unknown which event caused the failure, so no attempt is used. Each event runs alone next time.
      UPDATE {schema}.queue FORCE INDEX (PRIMARY)
      SET state = 'suspect', last_outcome = IF(size = 1, verdict, NULL)
      WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state IN ('new', 'suspect');

    ELSEIF verdict = 'unhandled' AND listed IS NOT NULL THEN
      CALL {schema}.queue_advance(name, this);
      CALL {schema}.queue_pass_over(name, this, first_id, coalesce(reason, 'no handler'), others);
      ITERATE lanes;

    ELSE
      -- The event failed alone, and uses an attempt. MySQL assigns from left to right, so `attempts` must come last.
      SET reason = coalesce(reason, 'the worker neither completed nor failed the event, and may have crashed');

      UPDATE {schema}.queue
      SET error = reason,
        history = right(concat(coalesce(history, ''), '\n', json_object(
          'at', timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)),
          'attempts', attempts + 1,
          'state', IF(verdict <> 'dead' AND attempts + 1 < tries, 'retry', 'dead'),
          'error', left(substring_index(reason, '\n', 1), 300))), 8000),
        retry_at = utc_timestamp(6)
          + INTERVAL round(least(backoff * pow(2, least(attempts, 40)), backoff_max)) * 1000 MICROSECOND,
        state = IF(verdict <> 'dead' AND attempts + 1 < tries, 'suspect', dead),
        last_outcome = IF(verdict = 'abandoned', verdict, NULL),
        attempts = attempts + 1
      WHERE consumer = name AND lane = this AND id = first_id;

      CALL {schema}.queue_count(name, 1, 0);
    END IF;

    CALL {schema}.queue_advance(name, this);
  END LOOP;
  CLOSE leased;

  IF verdict = 'ended' THEN
    CALL {schema}.queue_count(name, 1, 0);
  END IF;

  DELETE FROM {schema}.queue_lease
  WHERE id = lease_id;
END;;

-- Closes all leases that have ended or expired, and those that the calling worker no longer holds. It extends the
-- leases of live workers. A lease that closes without a reported outcome gets one of these:
--
--   ended      Its handler has committed by itself.
--   released   The calling worker no longer holds it.
--   failed     It came from take(), and has expired.
--   abandoned  It came from dispatch_leases(), and its worker's heartbeats have stopped.
CREATE PROCEDURE {schema}.queue_sweep(
  name    varbinary(255),
  caller  binary(16),                       -- the calling worker, or null
  holding mediumtext CHARACTER SET utf8mb4  -- its leases, like `held` in dispatch_leases()
)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id, taker binary(16);
  DECLARE verdict varbinary(9);
  DECLARE has_committed, overdue, is_dropped, is_orphan, is_alive boolean;
  DECLARE ended datetime(6);
  DECLARE term_ms bigint;

  -- An extended lease is due a second before it expires, so that is_drained() still waits for it then.
  DECLARE candidates CURSOR FOR
    SELECT c.id, c.dropped
    FROM (
      SELECT s.id, s.state, s.worker, s.outcome, s.started_by, s.expires_at, s.is_overdue,
        (s.worker = caller) IS TRUE
          AND NOT json_contains_path(holding, 'one', concat('$."', {schema}.queue_uuid(s.id), '"')) AS dropped
      FROM {schema}.queue_lease s
      WHERE s.consumer = name
    ) c
    WHERE c.state <> 'open'
      OR c.dropped
      OR c.outcome IS NOT NULL
      OR c.started_by IS NOT NULL
      OR c.expires_at <= utc_timestamp(6) + INTERVAL IF(c.worker IS NULL AND NOT c.is_overdue, 0, 1) SECOND;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET lease_id = NULL;

  SELECT c.lease_ms INTO term_ms
  FROM {schema}.queue_consumer c
  WHERE c.consumer = name;

  OPEN candidates;
  leases: LOOP
    FETCH candidates INTO lease_id, is_dropped;

    IF lease_id IS NULL THEN
      LEAVE leases;
    END IF;

    SELECT s.worker, IF(s.state = 'open', s.outcome, s.state), s.started_by IS NOT NULL, s.is_overdue, s.ended_at
    INTO taker, verdict, has_committed, overdue, ended
    FROM {schema}.queue_lease s
    WHERE s.id = lease_id
    FOR UPDATE SKIP LOCKED;

    IF lease_id IS NULL THEN
      -- The row is locked, so its handler is running.
      ITERATE leases;
    END IF;

    -- If the lanes were deleted, this lease is the only sign that some events are applied. It stays for `postbox repair`.
    SELECT (verdict IN ('done', 'ended') OR has_committed) AND count(*) = 0 INTO is_orphan
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id;

    IF is_orphan THEN
      SELECT EXISTS (
        SELECT 1
        FROM {schema}.queue e
        LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = e.consumer AND l.lane = e.lane
        WHERE e.consumer = name AND e.state IN ('new', 'suspect') AND (l.head IS NULL OR e.id < l.head))
      INTO is_orphan;
    END IF;

    IF is_orphan THEN
      ITERATE leases;
    ELSEIF verdict = 'done' THEN
      CALL {schema}.queue_apply(name, lease_id, ended);
      ITERATE leases;
    END IF;

    -- A handler that has committed holds no lock, and giving it up makes its event dead. It therefore gets more time.
    SELECT count(*) INTO is_alive
    FROM {schema}.queue_worker w
    WHERE w.consumer = name AND w.id = taker
      AND w.seen_at
        > utc_timestamp(6) - INTERVAL greatest(term_ms * IF(has_committed, 10, 1), 3000) * 1000 MICROSECOND;

    IF verdict IS NOT NULL OR is_dropped OR NOT is_alive AND (overdue OR has_committed) THEN
      CALL {schema}.queue_close(name, lease_id, CASE
        WHEN has_committed THEN 'ended'
        WHEN verdict IS NOT NULL THEN verdict
        WHEN is_dropped THEN 'released'
        WHEN taker IS NULL THEN 'failed'
        ELSE 'abandoned'
      END);
    ELSEIF NOT has_committed THEN
      -- Even a silent worker gets another second, because its slow handler may have rolled back just now.
      UPDATE {schema}.queue_lease
      SET is_overdue = NOT is_alive,
        expires_at = utc_timestamp(6) + INTERVAL 1 SECOND
          + INTERVAL IF(taker IS NULL, least(term_ms, 1000), 1000) * 1000 MICROSECOND
      WHERE id = lease_id;
    END IF;
  END LOOP;
  CLOSE candidates;
END;;

-- Prepares the queue for take(): closes the leases that have ended or expired, and returns events that have stepped aside.
CREATE PROCEDURE {schema}.queue_settle(name varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE types, late longtext CHARACTER SET utf8mb4;

  CALL {schema}.queue_sweep(name, NULL, '{}');
  CALL {schema}.queue_drop_kept(name);
  CALL {schema}.queue_wake(name);
  CALL {schema}.queue_prepare_worker(name, NULL, types, late);
  CALL {schema}.queue_return(name, late, 100);
END;;

-- Deletes some rows of queue_applied that are older than a day, and some discarded events that are older than the
-- inbox's retention. The limits keep the caller's transaction short.
CREATE PROCEDURE {schema}.queue_expire(name varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE oldest datetime(6) DEFAULT utc_timestamp(6) - INTERVAL {schema}.inbox_retention() DAY;

  DELETE FROM {schema}.queue_applied
  WHERE consumer = name AND applied_at < utc_timestamp(6) - INTERVAL 1 DAY
  ORDER BY applied_at
  LIMIT 2000;

  DELETE FROM {schema}.queue
  WHERE consumer = name AND state = 'discarded' AND received_at < oldest
  LIMIT 1000;
END;;

DELIMITER ;
