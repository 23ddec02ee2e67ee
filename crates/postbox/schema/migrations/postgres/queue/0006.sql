-- compatible-from: 1
-- The database decides what a handler's failure means, and completes the leases of handlers without a transaction.

ALTER TABLE {schema}.queue_consumer
  ALTER COLUMN refuses_commit SET DEFAULT false;

-- The view comes before its table, because its readers lock them in that order.
CREATE OR REPLACE VIEW {schema}.queue_event AS
WITH done_runs AS MATERIALIZED (
  SELECT
    array_agg(r.lane) AS lanes,
    jsonb_object_agg(r.lane || s.consumer,
      jsonb_build_object('first', r.first, 'last', r.last, 'ended_at', s.ended_at)) AS by_lane
  FROM {schema}.queue_lease s, unnest(s.lanes, s.firsts, s.lasts) r (lane, first, last)
  WHERE s.state = 'done')
SELECT
  e.consumer,
  e.lane,
  e.id,
  e.event_id,
  e.event_type,
  e.aggregate_type,
  e.aggregate_id,
  e.aggregate_seq,
  e.schema_version,
  e.content_type,
  e.headers,
  e.payload,
  e.topic,
  e.received_at,
  e.attempts,
  e.retry_at,
  e.error,
  done.applied_at,
  CASE
    WHEN e.state IN ('dead', 'skipped') THEN 'dead'
    WHEN e.state IN ('early', 'discarded') THEN e.state
    WHEN e.state = 'reread' THEN 'pending'
    WHEN done.applied_at IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN (e.consumer, e.lane) IN (
      SELECT unnest(array_agg(l.consumer)), unnest(array_agg(l.lane))
      FROM {schema}.queue_lane l
      WHERE l.due_at > (SELECT clock_timestamp())
    ) THEN 'waiting'
    ELSE 'pending'
  END AS state
FROM {schema}.queue e
-- An applied event stays in the table until queue_close() deletes it. Until then, only its lease shows the outcome.
CROSS JOIN LATERAL (
  SELECT CASE WHEN e.lane IN (SELECT unnest(d.lanes) FROM done_runs d) THEN (
    SELECT (run ->> 'ended_at')::timestamptz
    FROM jsonb_extract_path((SELECT d.by_lane FROM done_runs d), e.lane || e.consumer) run
    WHERE e.id BETWEEN (run -> 'first')::bigint AND (run -> 'last')::bigint)
  END
) done (applied_at);

ALTER TABLE {schema}.queue
  ADD COLUMN conflicts bigint NOT NULL DEFAULT 0;

CREATE OR REPLACE FUNCTION {schema}.queue_dispatch(
  consumer    text,
  worker      uuid,
  name        text,
  concurrency integer,
  held        text,
  max         integer,
  batch       integer
)
RETURNS text
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
SET lock_timeout = '5s'
AS $body$
#variable_conflict use_variable
DECLARE
  policy   {schema}.queue_consumer;
  seen_at  timestamptz;
  due_from timestamptz;
  events   text[] := '{}';
BEGIN
  IF (max BETWEEN 0 AND 10000 AND batch BETWEEN 1 AND 10000 AND concurrency >= 1 AND held IS NOT NULL) IS NOT TRUE THEN
    RAISE EXCEPTION 'max must be 0 to 10000, batch 1 to 10000, concurrency at least 1, and held a JSON object'
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c.* INTO policy
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  -- dispatch_leases() sets this for a strict worker.
  IF current_setting('postbox.strict', true) = 'on' THEN
    policy.refuses_commit := true;
  END IF;

  SELECT w.seen_at, w.due_from INTO seen_at, due_from
  FROM {schema}.queue_worker w
  WHERE w.consumer = consumer AND w.id = worker;

  -- After a recent heartbeat, close only the leases that have ended since. Otherwise, this call is a heartbeat.
  IF max > 0 AND seen_at BETWEEN now() - interval '900 ms' AND now() THEN
    PERFORM {schema}.queue_close(consumer, ARRAY(
      SELECT s.ctid
      FROM {schema}.queue_lease s
      WHERE s.consumer = consumer AND s.ended_at >= seen_at - interval '250 ms'
      ORDER BY s.ended_at
      FOR UPDATE SKIP LOCKED));
  ELSE
    PERFORM {schema}.queue_sweep(consumer, worker, held::jsonb);
    due_from := {schema}.queue_heartbeat(consumer, worker, name, concurrency, held::jsonb);
  END IF;

  IF max > 0 AND NOT policy.is_paused THEN
    events := {schema}.queue_lease_due(policy, worker, concurrency, held, max, batch, due_from);
  END IF;

  -- Expiry runs about once per 500 events, and occasionally while the queue is idle.
  IF random() * 500 < cardinality(events) + 1 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  RETURN '[' || array_to_string(events, ',') || ']';
END $body$;

CREATE FUNCTION {schema}.queue_finish_at_commit(lease text)
RETURNS void
LANGUAGE plpgsql
AS $body$
DECLARE
  earlier text;
BEGIN
  -- These are the guard of begin_lease(), and the cursor that this function has left in the session before.
  FOR earlier IN
    SELECT c.name
    FROM pg_catalog.pg_cursors c
    WHERE c.name IN ('postbox_handler', 'postbox_finish')
  LOOP
    EXECUTE 'CLOSE ' || earlier;
  END LOOP;

  PERFORM set_config('postbox.finishes_at_commit', 'on', true);
  EXECUTE $cursor$DECLARE postbox_finish NO SCROLL CURSOR WITH HOLD FOR SELECT {schema}.finish_lease($cursor$
    || quote_literal(lease) || ')';
END $body$;

CREATE OR REPLACE FUNCTION {schema}.finish_lease(lease text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  address   tid := nullif(current_setting('postbox.lease_row', true), '');
  guard     refcursor := 'postbox_handler';
  at_commit boolean := current_setting('postbox.finishes_at_commit', true) IS NOT DISTINCT FROM 'on';
  is_intact boolean;
  refuses   boolean;
BEGIN
  -- The setting lasts for one transaction, so it is missing if the handler has committed or rolled back.
  IF address IS NULL THEN
    SELECT s.ctid INTO address
    FROM {schema}.queue_lease s
    WHERE s.id = lease::uuid AND s.state = 'started'
    FOR UPDATE;
  ELSIF current_setting('transaction_read_only') = 'on' AND NOT at_commit THEN
    PERFORM {schema}.queue_finish_at_commit(lease);
    RETURN true;
  END IF;

  UPDATE {schema}.queue_lease s
  SET state = 'done', ended_at = clock_timestamp()
  WHERE s.ctid = address AND s.id = lease::uuid
  RETURNING s.started_by = pg_current_xact_id(), s.refuses_commit INTO is_intact, refuses;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'the transaction ended before the handler returned'
      USING ERRCODE = 'PB014',
      HINT = 'A handler must not commit or roll back. To undo its writes, let it fail.';
  END IF;

  IF refuses AND is_intact AND NOT at_commit THEN
    CLOSE guard;
  END IF;
  RETURN is_intact;
END $body$;

-- Completes the leases of handlers without a transaction. A lease that has ended meanwhile stays as it is.
CREATE FUNCTION {schema}.queue_finish(worker uuid, leases jsonb)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
SET lock_timeout = '5s'
AS $body$
#variable_conflict use_variable
DECLARE
  ids uuid[] := ARRAY(SELECT jsonb_array_elements_text(leases)::uuid);
BEGIN
  UPDATE {schema}.queue_lease s
  SET state = 'done', ended_at = clock_timestamp()
  WHERE s.id = ANY (ids) AND s.state = 'open' AND s.worker = worker;
END $body$;

-- Takes the arguments of dispatch(), and `report`, a JSON object whose keys are all optional:
--
--   done                 the leases whose handlers have succeeded without a transaction
--   with_transaction     running leases, which are lost if their transaction is gone
--   without_transaction  running leases, which are lost if they have ended
--   until_empty          true to ask for `is_drained`
--   strict               true to refuse a handler's own commit, whatever the consumer's policy is
--
-- `events` is as in dispatch(). `status` is a JSON object with `lost`, `is_drained`, and `lease_ms`, for which the
-- worker's leases are safe without another call.
CREATE PROCEDURE {schema}.dispatch_leases(
  consumer     text,
  worker       text,
  name         text,
  concurrency  integer,
  held         text,
  max          integer,
  batch        integer,
  report       text,
  INOUT events text DEFAULT NULL,
  INOUT status text DEFAULT NULL
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given    jsonb := report;
  lease    text;
  is_lost  boolean;
  lost     text[] := '{}';
  drained  boolean;
  lease_ms bigint;
BEGIN
  IF given #> '{with_transaction,0}' IS NOT NULL THEN
    FOREACH lease IN ARRAY ARRAY(SELECT jsonb_array_elements_text(given -> 'with_transaction')) LOOP
      CALL {schema}.check_lease(lease, is_lost);
      lost := CASE WHEN is_lost THEN lost || lease ELSE lost END;
    END LOOP;
  END IF;

  -- The call's own transaction usually serves.
  IF current_setting('transaction_isolation') <> 'read committed' OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;

  -- A completion must be durable before the aggregate's next event runs. All else can be repeated, as in dispatch().
  IF given #> '{done,0}' IS NOT NULL THEN
    PERFORM {schema}.queue_finish(worker::uuid, given -> 'done');
  ELSE
    SET LOCAL synchronous_commit = off;
  END IF;

  IF given -> 'strict' = 'true' THEN
    SET LOCAL postbox.strict = 'on';
  END IF;

  events := {schema}.queue_dispatch(consumer, worker::uuid, name, concurrency, held, max, batch);

  IF given #> '{without_transaction,0}' IS NOT NULL THEN
    SET LOCAL enable_seqscan = off;

    lost := lost || ARRAY(
      SELECT running.id
      FROM jsonb_array_elements_text(given -> 'without_transaction') running (id)
      WHERE consumer IS DISTINCT FROM (
        SELECT s.consumer
        FROM {schema}.queue_lease s
        WHERE s.id = running.id::uuid AND s.state = 'open'));
  END IF;

  IF given -> 'until_empty' = 'true' THEN
    drained := events = '[]' AND held::jsonb = '{}' AND {schema}.is_drained(consumer);
  END IF;

  SELECT c.lease_ms INTO lease_ms
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  -- The stored heartbeat can be 900 ms older than this call.
  status := json_build_object('lost', lost, 'is_drained', drained IS TRUE, 'lease_ms', greatest(lease_ms, 3000) - 900);
  COMMIT;
END $body$;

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
  WHERE t.code = $2 OR nullif(current_setting(t.setting, true), '0')::interval <= (
    SELECT clock_timestamp() - s.taken_at
    FROM {schema}.queue_lease s
    WHERE s.id = $1 AND s.state = 'open')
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
    WHEN outcome = 'ended' OR s.state = 'started' THEN true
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
  JOIN {schema}.queue_consumer c ON c.consumer = s.consumer
  WHERE s.ctid = address;

  RETURN is_dead IS TRUE;
END $body$;

-- Like end_lease(), but chooses the outcome. `code` is the error's SQLSTATE, or empty. Only MySQL uses `number`. The kinds:
--
--   not_begun  the handler never began
--   ended      the handler ended its transaction
--   stale      an ORM's optimistic lock failed
--   later      the handler asked to run again after `seconds`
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

  IF (kind IN ('not_begun', 'ended', 'stale', 'later', 'permanent', 'unhandled', 'error', 'external')) IS NOT TRUE THEN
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

  ELSIF kind = 'permanent' THEN
    outcome := 'dead';

  ELSIF kind = 'unhandled' THEN
    outcome := 'unhandled';

  ELSE
    outcome := 'failed';
    note := {schema}.queue_timeout_hint(lease::uuid, code);
  END IF;

  -- A sweep locks a lease before its events, so release the event that queue_count_conflict() has locked.
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL synchronous_commit = off;

  -- After end_lease(), any worker's sweep may delete the lease.
  is_dead := {schema}.queue_predict_death(lease::uuid, outcome);

  reason := coalesce(left(reason, 3700) || '; ' || note, reason, note);
  CALL {schema}.end_lease(lease, outcome, reason, delay);
END $body$;

-- If the database restricts new routines, a role that can change the table `queue` can still call these.
DO $body$
DECLARE
  granted record;
BEGIN
  FOR granted IN
    SELECT p.oid::regprocedure AS routine, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM pg_catalog.pg_class c
    JOIN pg_catalog.pg_proc p ON p.pronamespace = c.relnamespace
    CROSS JOIN aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = pg_typeof(NULL::{schema}.queue)::text::regclass
      AND a.privilege_type = 'DELETE'
      AND p.proacl IS NOT NULL
      AND p.proname IN ('dispatch_leases', 'fail_lease', 'queue_finish', 'queue_finish_at_commit',
        'queue_count_conflict', 'queue_timeout_hint', 'queue_predict_death')
  LOOP
    EXECUTE format('GRANT EXECUTE ON ROUTINE %s TO %s', granted.routine, granted.role);
  END LOOP;
END $body$;
