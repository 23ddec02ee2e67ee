-- The bookkeeping after a lease has ended. take() and dispatch_leases() run it before they lease more events.
--
--   queue_sweep()        finds the leases that have ended or expired
--     queue_close()      deletes them, and the events that were applied
--       queue_record()   applies the retry policy to the other events
--       queue_advance()  releases the lanes
--       queue_count()    updates the totals
--       queue_pass_over() decides about an event without a handler; see unhandled.sql

-- Adds to a consumer's totals.
CREATE FUNCTION {schema}.queue_count(consumer text, failures bigint, ignored bigint)
RETURNS void
LANGUAGE sql
AS $body$
  INSERT INTO {schema}.queue_counter AS c (consumer, failures, ignored)
  SELECT $1, $2, $3
  WHERE $2 + $3 > 0
  ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
  SET failures = c.failures + excluded.failures, ignored = c.ignored + excluded.ignored
$body$;

-- Points each lane to its first remaining event, or removes the lane if it is empty.
CREATE FUNCTION {schema}.queue_advance(consumer text, lanes uuid[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  addresses tid[];
  removed   integer;
BEGIN
  -- The locks wait for a receiver that is adding to a lane, and the next statement has a new snapshot that shows those
  -- events. That needs READ COMMITTED. The lanes are locked in the order of the array.
  SELECT array_agg((
    SELECT l.ctid
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.lane = this
    ORDER BY l.head DESC
    LIMIT 1
    FOR UPDATE))
  INTO addresses
  FROM unnest(lanes) this;

  DELETE FROM {schema}.queue_lane l
  WHERE l.ctid = ANY (addresses)
    AND (
      SELECT e.id
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1) IS NULL;
  GET DIAGNOSTICS removed = ROW_COUNT;

  IF removed < cardinality(lanes) THEN
    UPDATE {schema}.queue_lane l
    SET missing_type = NULL, missing_version = NULL, (head, state, due_at) = (
      SELECT e.id,
        CASE WHEN e.state = 'dead' THEN 'blocked' ELSE 'scheduled' END,
        CASE WHEN e.state = 'dead' THEN 'infinity' ELSE greatest(e.retry_at, now()) END
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1)
    WHERE l.ctid = ANY (addresses);
  END IF;
END $body$;

-- The policy for a worker's leases: the values that it has declared, and otherwise the consumer's.
CREATE FUNCTION {schema}.queue_policy(consumer text, worker uuid)
RETURNS {schema}.queue_consumer
LANGUAGE sql STABLE
AS $body$
  SELECT jsonb_populate_record(c, coalesce(d.options::jsonb - 'event_types', '{}'))
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_declaration d ON d.consumer = $1 AND d.declarer = $2
  WHERE c.consumer = $1
$body$;

-- The retry policy: records the outcome of a lease whose events were not applied. Returns `failure` for the counters,
-- `unhandled` for queue_pass_over(), or null. queue_predict_death() must agree with it.
CREATE FUNCTION {schema}.queue_record(lease {schema}.queue_lease)
RETURNS text
LANGUAGE plpgsql
AS $body$
DECLARE
  policy    {schema}.queue_consumer;
  dead      text;                                -- the state that this consumer's dead events get
  is_batch  boolean := cardinality(lease.lanes) > 1 OR lease.firsts[1] < lease.lasts[1];
  failure   text;
BEGIN
  policy := {schema}.queue_policy(lease.consumer, lease.worker);
  dead := CASE WHEN policy.dead_blocks THEN 'dead' ELSE 'skipped' END;

  -- Only the first event of each lane gets the time, because the others wait behind it. A batch also splits, or one event
  -- could defer all of them for ever. One of its events may have a later time from queue_postpone().
  IF lease.state = 'deferred' THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE {schema}.queue e
      SET retry_at = greatest(lease.retry_at, CASE WHEN is_batch THEN e.retry_at END),
        error = coalesce(lease.error, 'the handler deferred the event'),
        last_outcome = NULL
      WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[run] AND e.id = lease.firsts[run];
    END LOOP;

    IF NOT is_batch THEN
      RETURN NULL;
    END IF;
  END IF;

  -- Any event of the lease may have left writes, so none of them runs again by itself.
  IF lease.state = 'ended' THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE {schema}.queue e
      SET state = dead,
        attempts = e.attempts + 1,
        last_outcome = NULL,
        error = 'the handler ended its own transaction, so some of its writes may have stayed: '
          || coalesce(lease.error, 'the worker stopped before the handler returned')
          || '; hint: remove the commit or rollback, and check those writes before you retry the event'
      WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[run]
        AND e.id BETWEEN lease.firsts[run] AND lease.lasts[run]
        AND e.state IN ('new', 'suspect');
    END LOOP;
    RETURN 'failure';
  END IF;

  -- The culprit is unknown, so no attempt is used. Each event runs alone next time.
  IF is_batch OR lease.state = 'abandoned' AND NOT lease.is_trial THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE {schema}.queue e
      SET state = 'suspect', last_outcome = CASE WHEN lease.state = 'abandoned' AND NOT is_batch THEN lease.state END
      WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[run]
        AND e.id BETWEEN lease.firsts[run] AND lease.lasts[run]
        AND e.state IN ('new', 'suspect');
    END LOOP;
    RETURN NULL;
  END IF;

  IF lease.state = 'unhandled' AND policy.event_types IS NOT NULL THEN
    RETURN 'unhandled';
  END IF;

  -- The event failed while it ran alone. It uses an attempt, and either backs off exponentially or becomes dead.
  failure := coalesce(lease.error, 'the worker neither completed nor failed the event, and may have crashed');

  UPDATE {schema}.queue e
  SET attempts = e.attempts + 1,
    error = failure,
    history = right(concat(e.history, chr(10), json_build_object(
      'at', (extract(epoch FROM now()) * 1000000)::bigint,
      'attempts', e.attempts + 1,
      'state', CASE WHEN lease.state <> 'dead' AND e.attempts + 1 < policy.attempts_max THEN 'retry' ELSE 'dead' END,
      'error', left(split_part(failure, chr(10), 1), 300))), 8000),
    retry_at = now() + least(policy.backoff_ms * 2 ^ least(e.attempts, 40), policy.backoff_max_ms) * interval '1 ms',
    state = CASE WHEN lease.state <> 'dead' AND e.attempts + 1 < policy.attempts_max THEN 'suspect' ELSE dead END,
    last_outcome = CASE WHEN lease.state = 'abandoned' THEN lease.state END
  WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[1] AND e.id = lease.firsts[1];
  RETURN 'failure';
END $body$;

-- Deletes ended leases that the caller has locked, records their outcomes, and releases their lanes.
CREATE FUNCTION {schema}.queue_close(consumer text, leases tid[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  lease     {schema}.queue_lease;
  lanes     uuid[];
  failures  integer;
  unhandled {schema}.queue_lease[];
  released  {schema}.queue_lease[];
  addresses tid[];
  has_aside boolean;
  is_first  boolean;                             -- these are the first events that the consumer has applied

  -- One element for each run of events that was applied.
  runs       integer := 0;
  run_leases uuid[];
  run_times  timestamptz[];
  run_lanes  uuid[];
  run_firsts bigint[];
  run_lasts  bigint[];
BEGIN
  IF cardinality(leases) = 0 THEN
    RETURN;
  END IF;

  FOR lease IN
    DELETE FROM {schema}.queue_lease s
    WHERE s.ctid = ANY (leases)
    RETURNING s.*
  LOOP
    lanes := lanes || lease.lanes;

    IF lease.state = 'done' THEN
      FOR run IN 1..cardinality(lease.lanes) LOOP
        runs := runs + 1;
        run_leases[runs] := lease.id;
        run_times[runs] := lease.ended_at;
        run_lanes[runs] := lease.lanes[run];
        run_firsts[runs] := lease.firsts[run];
        run_lasts[runs] := lease.lasts[run];
      END LOOP;
    ELSIF lease.state = 'released' THEN
      released := released || lease;
    ELSE
      CASE {schema}.queue_record(lease)
        WHEN 'failure' THEN failures := coalesce(failures, 0) + 1;
        WHEN 'unhandled' THEN unhandled := unhandled || lease;
        ELSE NULL;
      END CASE;
    END IF;
  END LOOP;

  IF runs > 0 THEN
    -- The ORDER BY keeps the subquery apart, so each run is one range of the index, whatever the statistics say.
    -- The lock follows a concurrent update. Only a later statement sees the row at its new address.
    WITH applied AS (
      SELECT n, e.ctid, e.event_id
      FROM generate_series(1, runs) n
      CROSS JOIN LATERAL (
        SELECT e.ctid, e.event_id
        FROM {schema}.queue e
        WHERE e.consumer = consumer AND e.lane = run_lanes[n] AND e.id BETWEEN run_firsts[n] AND run_lasts[n]
          AND e.state IN ('new', 'suspect')
        ORDER BY e.id
        FOR UPDATE) e),
    recorded AS (
      INSERT INTO {schema}.queue_applied (consumer, applied_at, lease, event_ids)
      SELECT consumer, run_times[a.n], run_leases[a.n], array_agg(a.event_id)
      FROM applied a
      GROUP BY 2, 3)
    SELECT array_agg(a.ctid),
      EXISTS (SELECT FROM {schema}.queue_unhandled u WHERE u.consumer = consumer),
      NOT EXISTS (SELECT FROM {schema}.queue_counter n WHERE n.consumer = consumer AND n.first_applied_at IS NOT NULL)
    INTO addresses, has_aside, is_first
    FROM applied a;

    DELETE FROM {schema}.queue e
    WHERE e.ctid = ANY (addresses);
  END IF;

  -- The lanes are locked in sorted order, to avoid deadlocks.
  IF cardinality(lanes) > 1 THEN
    lanes := ARRAY(SELECT unnest(lanes) ORDER BY 1);
  END IF;
  PERFORM {schema}.queue_advance(consumer, lanes);

  -- The leases that a pause has cut off stay ahead of the event that has paused the consumer.
  IF released IS NOT NULL THEN
    FOREACH lease IN ARRAY released LOOP
      UPDATE {schema}.queue_lane l
      SET due_at = lease.taken_at
      WHERE l.consumer = consumer AND l.lane = ANY (lease.lanes) AND l.due_at = now()
        AND (SELECT c.handler_paused_until FROM {schema}.queue_consumer c WHERE c.consumer = consumer) > lease.taken_at;
    END LOOP;
  END IF;

  IF has_aside THEN
    FOR run IN 1..runs LOOP
      PERFORM {schema}.queue_mark_overtaken(consumer, run_lanes[run], run_lasts[run]);
    END LOOP;
  END IF;

  IF failures > 0 THEN
    PERFORM {schema}.queue_count(consumer, failures, 0);
  END IF;

  IF is_first THEN
    INSERT INTO {schema}.queue_counter AS n (consumer, first_applied_at)
    VALUES (consumer, run_times[1])
    ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
    SET first_applied_at = least(n.first_applied_at, excluded.first_applied_at);
  END IF;

  IF unhandled IS NOT NULL THEN
    FOREACH lease IN ARRAY unhandled LOOP
      PERFORM {schema}.queue_pass_over(consumer, lease.lanes[1], lease.firsts[1], coalesce(lease.error, 'no handler'));
    END LOOP;
  END IF;
END $body$;

-- Closes all leases that have ended or expired. `worker` and `held` describe the caller, as in dispatch_leases().
--
-- A worker's leases last for as long as its heartbeats arrive, and are then `abandoned`. Those that the calling worker
-- no longer holds were never started, and are `released`.
CREATE FUNCTION {schema}.queue_sweep(consumer text, worker uuid, held jsonb)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  lease    record;
  term     interval;
  closing  tid[] := '{}';
BEGIN
  SELECT c.lease_ms * interval '1 ms' INTO term
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  -- A live worker's lease is not even locked, because end_lease() terminates a session that holds that lock.
  FOR lease IN
    SELECT s.ctid, s.state, s.worker, s.is_overdue
    FROM {schema}.queue_lease s
    WHERE s.consumer = consumer
      AND CASE
        WHEN s.state <> 'open' THEN true
        WHEN s.worker = worker THEN held -> s.id::text IS NULL
        ELSE s.expires_at <= now() AND NOT EXISTS (
          SELECT
          FROM {schema}.queue_worker w
          WHERE w.consumer = consumer AND w.id = s.worker AND w.seen_at > now() - greatest(term, interval '3 s'))
      END
    FOR UPDATE SKIP LOCKED
  LOOP
    IF lease.state <> 'open' THEN
      closing := closing || lease.ctid;
      CONTINUE;
    END IF;

    -- A slow handler may have rolled back just now. It gets a moment to report its outcome.
    IF (lease.worker = worker) IS NOT TRUE AND NOT lease.is_overdue THEN
      UPDATE {schema}.queue_lease s
      SET is_overdue = true, expires_at = clock_timestamp() + least(term, interval '1 s')
      WHERE s.ctid = lease.ctid;
      CONTINUE;
    END IF;

    UPDATE {schema}.queue_lease s
    SET state = CASE
      WHEN s.worker = worker THEN 'released'
      WHEN s.worker IS NULL THEN 'failed'
      ELSE 'abandoned'
    END
    WHERE s.ctid = lease.ctid
    RETURNING closing || s.ctid INTO closing;
  END LOOP;

  PERFORM {schema}.queue_close(consumer, closing);
END $body$;

-- The sweep for a caller without a worker id, such as take(). It closes the leases of dispatch_leases() too, wakes resting
-- lanes, and needs READ COMMITTED.
CREATE FUNCTION {schema}.queue_settle(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  PERFORM {schema}.queue_sweep(consumer, NULL, NULL);
  PERFORM {schema}.queue_wake(consumer);
END $body$;

-- Deletes a batch of old rows of queue_applied, and a batch of discarded events that are older than the inbox's
-- retention. take() and dispatch_leases() call this at random, so the queue needs no scheduled job.
CREATE FUNCTION {schema}.queue_expire(consumer text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
BEGIN
  DELETE FROM {schema}.queue_applied
  WHERE ctid = ANY (ARRAY(
    SELECT a.ctid
    FROM {schema}.queue_applied a
    WHERE a.consumer = consumer AND a.applied_at < now() - interval '1 day'
    LIMIT 1000
    FOR UPDATE SKIP LOCKED));

  DELETE FROM {schema}.queue
  WHERE ctid = ANY (ARRAY(
    SELECT e.ctid
    FROM {schema}.queue e
    WHERE e.consumer = consumer AND e.state = 'discarded' AND e.received_at < now() - {schema}.inbox_retention()
    ORDER BY e.received_at
    LIMIT 1000
    FOR UPDATE SKIP LOCKED));
END $body$;
