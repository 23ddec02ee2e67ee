-- Decides what a handler's failure means for its lease, so that all libraries agree.

-- Counts a conflict against the first event of an open lease, and returns that event's total.
CREATE FUNCTION {schema}.queue_count_conflict(lease uuid)
RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  taken record;
  total bigint;
BEGIN
  SELECT s.consumer, s.lanes[1] AS lane, s.firsts[1] AS first INTO taken
  FROM {schema}.queue_lease s
  WHERE s.id = lease AND s.state = 'open';

  UPDATE {schema}.queue e
  SET conflicts = e.conflicts + 1
  WHERE e.consumer = taken.consumer AND e.lane = taken.lane AND e.id = taken.first
  RETURNING e.conflicts INTO total;

  RETURN coalesce(total, 1);
END $body$;

-- Delays one event of a batch, so that the others need not wait. Returns false if the lease is no batch with that event.
CREATE FUNCTION {schema}.queue_postpone(lease uuid, event text, seconds double precision)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  run record;
BEGIN
  FOR run IN
    SELECT s.consumer, r.lane, r.first, r.last
    FROM {schema}.queue_lease s, unnest(s.lanes, s.firsts, s.lasts) r (lane, first, last)
    WHERE s.id = lease AND s.state = 'open' AND (cardinality(s.lanes) > 1 OR s.firsts <> s.lasts)
  LOOP
    UPDATE {schema}.queue e
    SET retry_at = clock_timestamp() + seconds * interval '1 s'
    WHERE e.consumer = run.consumer AND e.lane = run.lane AND e.id BETWEEN run.first AND run.last
      AND e.event_id::text = event;

    IF FOUND THEN
      RETURN true;
    END IF;
  END LOOP;

  RETURN false;
END $body$;

-- Names the server's timeout that may have ended a lease's transaction. Most drivers report only a closed connection.
CREATE FUNCTION {schema}.queue_timeout_hint(lease uuid, code text)
RETURNS text
LANGUAGE sql
SET enable_seqscan = off
AS $body$
  SELECT format(
    'the handler ran for longer than the server''s %s; hint: make slow calls in a handler without a transaction, or '
      || 'raise that setting',
    t.setting)
  FROM (VALUES ('idle_in_transaction_session_timeout', '25P03'), ('transaction_timeout', '25P04')) t (setting, code)
  WHERE nullif(current_setting(t.setting, true), '0')::interval <= (
    SELECT clock_timestamp() - s.taken_at
    FROM {schema}.queue_lease s
    WHERE s.id = $1 AND s.state = 'open')
    OR t.code = $2 AND current_setting(t.setting, true) <> '0'
  LIMIT 1
$body$;

-- Whether queue_record() will make the lease's events dead if the lease now ends with `outcome`. False if it has ended.
CREATE FUNCTION {schema}.queue_predict_death(lease uuid, outcome text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  address tid;
  is_dead boolean;
BEGIN
  -- This waits for a commit that is still in flight, and may apply the events.
  address := {schema}.queue_seize(lease);

  SELECT CASE
    WHEN outcome = 'ended' THEN true
    WHEN outcome = 'deferred' THEN false
    WHEN cardinality(s.lanes) > 1 OR s.firsts[1] < s.lasts[1] THEN false
    WHEN outcome = 'unhandled' AND c.event_types IS NOT NULL THEN false
    WHEN outcome = 'dead' THEN true
    ELSE c.attempts_max <= (
      SELECT e.attempts + 1
      FROM {schema}.queue e
      WHERE e.consumer = s.consumer AND e.lane = s.lanes[1] AND e.id = s.firsts[1])
  END INTO is_dead
  FROM {schema}.queue_lease s
  CROSS JOIN {schema}.queue_policy(s.consumer, s.worker) c
  WHERE s.ctid = address;

  RETURN is_dead IS TRUE;
END $body$;

-- Like end_lease(), but chooses the outcome. `code` is the error's SQLSTATE, or empty. Only MySQL uses `number`. The kinds:
--
--   not_begun  the handler never began
--   ended      the handler ended its transaction
--   stale      an ORM's optimistic lock failed
--   later      the handler asked to run again after `seconds`; `code` is the id of its event
--   pause      the handler asked to pause the consumer for `seconds`; see pauses.sql
--   permanent  the handler raised the permanent error
--   unhandled  the worker has no handler
--   error      any other failure of a handler with a transaction
--   external   any other failure of a handler without one
--
-- `is_dead` says whether the failure makes the events dead. The worker logs the error if it does, if there is a `note`,
-- or if `outcome` is not `deferred`.
CREATE PROCEDURE {schema}.fail_lease(
  lease         text,
  kind          text,
  code          text,
  number        integer,
  reason        text,
  seconds       double precision,
  INOUT outcome text DEFAULT NULL,
  INOUT note    text DEFAULT NULL,
  INOUT is_dead boolean DEFAULT NULL
)
LANGUAGE plpgsql
AS $body$
DECLARE
  delay     double precision := 0.02;
  conflicts bigint;
BEGIN
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;

  -- The commit of end_lease() flushes this transaction too.
  SET LOCAL synchronous_commit = off;

  IF (kind IN ('not_begun', 'ended', 'stale', 'later', 'pause', 'permanent', 'unhandled', 'error', 'external')) IS NOT TRUE THEN
    RAISE EXCEPTION 'the kind % is unknown', quote_nullable(kind)
      USING ERRCODE = 'PB012';

  ELSIF kind = 'not_begun' THEN
    outcome := 'deferred';

  ELSIF kind = 'external' THEN
    -- Nothing was rolled back, so no retry is free.
    outcome := 'failed';

  ELSIF kind = 'ended' OR code = 'PB014' THEN
    outcome := 'ended';

  ELSIF code IN ('40001', '40P01') THEN
    -- Another transaction has won, so this never uses an attempt. is_drained() still waits for the longer delay.
    outcome := 'deferred';
    conflicts := {schema}.queue_count_conflict(lease::uuid);
    delay := CASE WHEN conflicts < 50 THEN delay ELSE 0.1 END;
    note := CASE WHEN conflicts % 50 = 0 THEN format('the event has had %s conflicts', conflicts) END;

  ELSIF kind = 'stale' THEN
    -- The handler may expect a version that never returns, so each attempt has only five free retries.
    conflicts := {schema}.queue_count_conflict(lease::uuid);
    outcome := CASE WHEN conflicts % 6 = 0 THEN 'failed' ELSE 'deferred' END;

  ELSIF kind = 'later' THEN
    outcome := 'deferred';
    delay := least(greatest(seconds, 0), 2592000);

    IF {schema}.queue_postpone(lease::uuid, code, delay) THEN
      delay := 0;
    END IF;

  ELSIF kind = 'pause' THEN
    outcome := 'deferred';
    delay := 0;
    PERFORM {schema}.queue_pause(lease::uuid, least(greatest(seconds, 0), 2592000), reason);

  ELSIF kind = 'permanent' THEN
    outcome := 'dead';

  ELSIF kind = 'unhandled' THEN
    outcome := 'unhandled';
    PERFORM {schema}.queue_note_refusal(lease::uuid);

  ELSE
    outcome := 'failed';
    note := {schema}.queue_timeout_hint(lease::uuid, code);
  END IF;

  -- A sweep locks a lease before its events, so release the event that this transaction may have locked.
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL synchronous_commit = off;

  -- After end_lease(), any worker's sweep may delete the lease.
  is_dead := {schema}.queue_predict_death(lease::uuid, outcome);

  reason := coalesce(left(reason, 3700) || '; ' || note, reason, note);
  CALL {schema}.end_lease(lease, outcome, reason, delay);
END $body$;
