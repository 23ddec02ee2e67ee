-- How the libraries' workers get their leases. report.sql has dispatch_leases(), leasing.sql chooses the events, and
-- lease.sql has the calls around each handler.
--
--   CALL dispatch_leases(..)    at least once a second
--   SELECT read_payloads(..)    if that call has left out large payloads
--   CALL leave_queue(..)        at shutdown
--
-- Call the procedures outside a transaction. Their first COMMIT lets them choose the isolation level. They commit again
-- before they reply, so a client that goes silent holds no lock.

-- Stores a heartbeat, does the work that is due once a second, and returns the time before which no lane is due for the worker.
CREATE FUNCTION {schema}.queue_heartbeat(consumer text, worker uuid, name text, concurrency integer, held jsonb)
RETURNS timestamptz
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  due_from timestamptz := {schema}.queue_skip_others(consumer, worker);
  now_us   bigint := extract(epoch FROM now()) * 1000000;
  timeout  integer;
  rate     text;
BEGIN
  SELECT l.due_at INTO due_from
  FROM {schema}.queue_lane l
  WHERE l.consumer = consumer AND l.due_at BETWEEN due_from AND now()
  ORDER BY l.due_at
  LIMIT 1;

  -- The margin covers a receiver that has not committed yet. The next heartbeat finds the lanes of a slower one.
  due_from := least(due_from, now() - interval '250 ms');

  -- A copy of the database gives out no events.
  IF {schema}.queue_is_copy() THEN
    due_from := 'infinity';
  END IF;

  SELECT d.options::jsonb -> 'timeout_ms', d.options::jsonb ->> 'rate' INTO timeout, rate
  FROM {schema}.queue_declaration d
  WHERE d.consumer = consumer AND d.declarer = worker;

  INSERT INTO {schema}.queue_worker (consumer, id, name, concurrency, held, seen_at, due_from, timeout_ms, rate)
  VALUES (consumer, worker, left(name, 200), concurrency, held, now(), due_from, timeout, rate)
  ON CONFLICT ON CONSTRAINT queue_worker_pkey DO UPDATE
  SET concurrency = excluded.concurrency, held = excluded.held, seen_at = excluded.seen_at, due_from = excluded.due_from;

  -- From here on, only its heartbeats make the worker count as running. The declaration keeps the time at which it last ran.
  UPDATE {schema}.queue_declaration
  SET live_until_us = now_us
  WHERE ctid = (
    SELECT d.ctid
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer AND d.declarer = worker AND d.live_until_us NOT BETWEEN now_us - 10000000 AND now_us
    FOR UPDATE SKIP LOCKED);

  DELETE FROM {schema}.queue_worker
  WHERE ctid = ANY (ARRAY(
    SELECT w.ctid
    FROM {schema}.queue_worker w
    WHERE w.consumer = consumer AND w.seen_at < now() - interval '1 hour'
      AND NOT EXISTS (SELECT FROM {schema}.queue_lease s WHERE s.consumer = consumer AND s.worker = w.id)
    FOR UPDATE SKIP LOCKED));

  PERFORM {schema}.queue_terminate(f.holder)
  FROM {schema}.queue_frozen(consumer, '0') f;

  PERFORM {schema}.queue_wake(consumer);
  RETURN due_from;
END $body$;

-- The milliseconds until a lane becomes due, up to a second. It is null if a lane is due now, or will be when the worker
-- finishes one of the leases in `held`.
CREATE FUNCTION {schema}.queue_wait(consumer text, held text, due_from timestamptz)
RETURNS integer
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  next_at timestamptz;
BEGIN
  -- A lease that is no longer open may have ended after this call has closed the others.
  IF held <> '{}' THEN
    PERFORM
    FROM json_object_keys(held::json) h (id)
    WHERE (
      SELECT cardinality(s.lanes) = 1 AND (
        SELECT e.id
        FROM {schema}.queue e
        WHERE e.consumer = consumer AND e.lane = s.lanes[1] AND e.id > s.lasts[1]
        ORDER BY e.id
        LIMIT 1) IS NULL
      FROM {schema}.queue_lease s
      WHERE s.id = h.id::uuid AND s.state = 'open') IS NOT TRUE
    LIMIT 1;

    IF FOUND THEN
      RETURN NULL;
    END IF;
  END IF;

  SELECT l.due_at INTO next_at
  FROM {schema}.queue_lane l
  WHERE l.consumer = consumer AND l.due_at BETWEEN due_from AND now() + interval '1 s'
  ORDER BY l.due_at
  LIMIT 1;

  IF NOT FOUND THEN
    RETURN 1000;
  END IF;
  RETURN CASE WHEN next_at > now() THEN ceil(date_part('epoch', next_at - now()) * 1000) END;
END $body$;

-- The main work of dispatch_leases(). With `needs_heartbeat`, it does nothing for a worker that has never sent one, and
-- `events` is null. `seen_at` is the worker's heartbeat before this call, and `is_revised` says whether the
-- declarations have changed since. report.sql explains the other results.
--
-- While any transaction stays open, the indexes keep the entries of all events since its start. Only a heartbeat reads
-- through those. The calls between two heartbeats begin their scans where the last heartbeat found work.
CREATE FUNCTION {schema}.queue_serve(
  consumer        text,
  worker          uuid,
  name            text,
  concurrency     integer,
  held            text,
  max             integer,
  batch           integer,
  is_strict       boolean,                       -- unused; a call that began before the migration passes it
  needs_heartbeat boolean,
  OUT events      text,
  OUT lease_ms    bigint,
  OUT wait_ms     integer,
  OUT seen_at     timestamptz,
  OUT is_revised  boolean
)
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
  stored   record;
  policy   {schema}.queue_consumer;
  due_from timestamptz;
  ended    tid[];
  heads    record;
  leased   text[];
  allowed  record;
BEGIN
  IF (max BETWEEN 0 AND 10000 AND batch BETWEEN 1 AND 10000 AND concurrency >= 1 AND held IS NOT NULL) IS NOT TRUE THEN
    RAISE EXCEPTION 'max must be 0 to 10000, batch 1 to 10000, concurrency at least 1, and held a JSON object'
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c AS policy, w.seen_at, w.due_from, w.revision, w.rate, w.event_types::jsonb AS types,
    w.refused IS NOT NULL OR EXISTS (
      SELECT
      FROM {schema}.queue_unhandled u
      WHERE u.consumer = consumer AND (w.event_types::jsonb @> to_jsonb(u.event_type)) IS NOT FALSE
    ) AS needs_care
  INTO stored
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = consumer AND w.id = worker
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  IF needs_heartbeat AND stored.seen_at IS NULL THEN
    RETURN;
  END IF;

  policy := stored.policy;
  policy.is_paused := policy.is_paused OR (policy.handler_paused_until > now()) IS TRUE;
  policy.rate := coalesce(stored.rate, policy.rate);
  lease_ms := policy.lease_ms;
  seen_at := stored.seen_at;
  is_revised := seen_at IS NULL OR stored.revision <> policy.revision;

  -- A new consumer may have got events that must return first.
  IF policy.is_new OR policy.may_replace IS NOT NULL OR policy.regroup_from IS NOT NULL THEN
    policy.is_paused := NOT {schema}.queue_admit(consumer) OR policy.is_paused;
    stored.needs_care := true;
  END IF;

  -- After a recent heartbeat, close only the leases that have ended since. Otherwise, this call is a heartbeat.
  IF max > 0 AND seen_at BETWEEN now() - interval '900 ms' AND now() THEN
    due_from := stored.due_from;
    ended := ARRAY(
      SELECT s.ctid
      FROM {schema}.queue_lease s
      WHERE s.consumer = consumer AND s.ended_at >= seen_at - interval '250 ms'
      ORDER BY s.ended_at
      FOR UPDATE SKIP LOCKED);

    IF ended <> '{}' THEN
      PERFORM {schema}.queue_close(consumer, ended);
    END IF;
  ELSE
    PERFORM {schema}.queue_sweep(consumer, worker, held::jsonb);
    due_from := {schema}.queue_heartbeat(consumer, worker, name, concurrency, held::jsonb);
    PERFORM {schema}.queue_drop_kept(consumer);

    IF seen_at IS NULL THEN
      policy.rate := ({schema}.queue_policy(consumer, worker)).rate;
    END IF;
  END IF;

  -- Under a rate, a worker gets only what it can start at once. Leases that it took ahead could start in a burst.
  IF policy.rate IS NOT NULL AND max > 0 AND NOT policy.is_paused THEN
    allowed := {schema}.queue_allowance(consumer, policy.rate);
    max := least(max, allowed.events, concurrency - (SELECT count(*) FROM json_object_keys(held::json)));

    leased := CASE
      WHEN max > 0 THEN
        {schema}.queue_lease_due(policy, worker, concurrency, held, max, least(batch, allowed.events / max), due_from)
      ELSE '{}'
    END;
    PERFORM {schema}.queue_spend(consumer, policy.rate, cardinality(leased));

    IF cardinality(leased) = allowed.events THEN
      wait_ms := allowed.wait_ms;
    ELSIF max > 0 AND leased = '{}' THEN
      wait_ms := {schema}.queue_wait(consumer, held, due_from);
    END IF;
  ELSIF max > 0 AND NOT policy.is_paused THEN
    IF batch = 1 AND NOT stored.needs_care AND (policy.event_types IS NULL OR stored.revision = policy.revision) THEN
      heads := {schema}.queue_lease_heads(
        policy, worker, CASE WHEN policy.event_types IS NOT NULL THEN stored.types END, max, due_from);
      leased := heads.events;

      IF cardinality(leased) < max AND NOT heads.has_more THEN
        wait_ms := {schema}.queue_wait(consumer, held, due_from);
      END IF;
    END IF;

    IF leased IS NULL THEN
      leased := {schema}.queue_lease_due(policy, worker, concurrency, held, max, batch, due_from);

      IF leased = '{}' THEN
        wait_ms := {schema}.queue_wait(consumer, held, due_from);
      END IF;
    END IF;
  END IF;

  -- Expiry runs about once per 500 events, and occasionally while the queue is idle.
  IF random() * 500 < coalesce(cardinality(leased), 0) + 1 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  events := concat('[', array_to_string(leased, ','), ']');
END $body$;

-- Call this last. It releases the leases that are not in `held`, and removes the worker from the list of live ones.
CREATE PROCEDURE {schema}.leave_queue(consumer text, worker text, held text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL lock_timeout = '5s';

  PERFORM {schema}.queue_sweep(consumer, worker::uuid, held::jsonb);

  DELETE FROM {schema}.queue_worker w
  WHERE w.consumer = consumer AND w.id = worker::uuid;
  COMMIT;
END $body$;

-- Whether a worker that holds no lease has nothing left to do: the consumer is paused, or no lane is due and no lease
-- is about to be closed. The margin of 100 ms covers an event that a conflict has deferred.
CREATE FUNCTION {schema}.is_drained(consumer text)
RETURNS boolean
LANGUAGE sql STABLE
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
  SELECT c.is_paused
    OR (c.handler_paused_until > now()) IS TRUE
    OR c.regroup_from IS NULL
    AND (
      SELECT l.due_at
      FROM {schema}.queue_lane l
      WHERE l.consumer = $1 AND l.due_at <= now() + interval '100 ms'
      ORDER BY l.due_at
      LIMIT 1) IS NULL
    AND NOT EXISTS (
      SELECT
      FROM {schema}.queue_lease s
      WHERE s.consumer = $1
        AND (s.state <> 'open' OR s.is_overdue AND s.expires_at > now() - interval '2 s'))
  FROM {schema}.queue_consumer c
  WHERE c.consumer = $1
$body$;
