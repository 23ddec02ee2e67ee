-- How the libraries' workers get their leases. report.sql extends dispatch(), and lease.sql has the calls around each
-- handler.
--
--   CALL dispatch(..)       at least once a second
--   CALL leave_queue(..)    at shutdown
--
-- Call the procedures outside a transaction. Their first COMMIT lets them choose the isolation level. They commit again
-- before they reply, so a client that goes silent holds no lock.

-- Stores a heartbeat, and returns the time before which no lane is due.
CREATE FUNCTION {schema}.queue_heartbeat(consumer text, worker uuid, name text, concurrency integer, held jsonb)
RETURNS timestamptz
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  due_from timestamptz;
  now_us   bigint := extract(epoch FROM now()) * 1000000;
BEGIN
  SELECT l.due_at INTO due_from
  FROM {schema}.queue_lane l
  WHERE l.consumer = consumer AND l.due_at <= now()
  ORDER BY l.due_at
  LIMIT 1;

  -- The margin covers a receiver that has not committed yet. The next heartbeat finds the lanes of a slower one.
  due_from := least(due_from, now() - interval '250 ms');

  INSERT INTO {schema}.queue_worker (consumer, id, name, concurrency, held, seen_at, due_from)
  VALUES (consumer, worker, left(name, 200), concurrency, held, now(), due_from)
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
    FOR UPDATE SKIP LOCKED));

  RETURN due_from;
END $body$;

-- The types that a worker gets, and those of them whose events it is taking back. It returns some of those events.
CREATE FUNCTION {schema}.queue_prepare_worker(
  policy    {schema}.queue_consumer,
  worker    uuid,
  max       integer,
  OUT types jsonb,
  OUT late  text[]
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  SELECT w.event_types, ARRAY(SELECT * FROM {schema}.queue_returning(w.consumer, w.event_types::jsonb, w.started_at))
  INTO types, late
  FROM {schema}.queue_worker w
  WHERE w.consumer = policy.consumer AND w.id = worker AND w.revision = policy.revision;

  IF NOT FOUND THEN
    types := {schema}.queue_types_of(policy.consumer, worker);
    PERFORM {schema}.queue_find_aside(policy.consumer);

    UPDATE {schema}.queue_worker w
    SET event_types = types, revision = policy.revision
    WHERE w.consumer = policy.consumer AND w.id = worker
    RETURNING ARRAY(SELECT * FROM {schema}.queue_returning(w.consumer, types, w.started_at)) INTO late;
  END IF;

  IF late <> '{}' THEN
    PERFORM {schema}.queue_return(policy.consumer, late, max);
  END IF;
END $body$;

-- Leases up to `max` batches, and returns their events as JSON objects. A copy of the database gets none. It passes over
-- the events of types that the worker does not get.
--
-- After a crash, any of the worker's events may be the cause. Each gets a trial: it starts at once, and not beside
-- another trial that the worker took in the last minute. Only a crash during its trial uses an event's attempt.
CREATE FUNCTION {schema}.queue_lease_due(
  policy      {schema}.queue_consumer,
  worker      uuid,
  concurrency integer,
  held        text,
  max         integer,
  batch       integer,
  due_from    timestamptz
)
RETURNS text[]
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  this      record;                              -- the current lane
  event     record;
  events    text[] := '{}';
  bytes     bigint := 0;
  leased    tid[] := '{}';                       -- the lanes of all new leases
  is_unused boolean := true;                     -- `this` is in no lease yet
  is_last   boolean := false;                    -- this call takes no further lease
  has_trial boolean;                             -- the worker has a recent trial
  busy      integer;                             -- the number of leases in `held`
  prepared  record;
  types     jsonb;                               -- see queue_prepare_worker()
  late      text[];
  others    text[] := '{}';                      -- the types that are left for other workers
  passes    integer := 500;                      -- how many more events this call may pass over
  is_passed boolean;

  -- A FOR loop would read ahead, and lock lanes that it does not need.
  due CURSOR FOR
    SELECT l.ctid, l.lane, l.head, l.due_at
    FROM {schema}.queue_lane l
    WHERE l.consumer = policy.consumer AND l.due_at BETWEEN due_from AND now()
      AND l.ctid <> ALL (leased)
      AND (others = '{}' OR (
        SELECT e.event_type = ANY (others)
        FROM {schema}.queue e
        WHERE e.consumer = l.consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
        ORDER BY e.id
        LIMIT 1) IS NOT TRUE)
    ORDER BY l.due_at
    FOR NO KEY UPDATE SKIP LOCKED;
BEGIN
  IF policy.event_types IS NOT NULL THEN
    prepared := {schema}.queue_prepare_worker(policy, worker, max);
    types := prepared.types;
    late := prepared.late;
  END IF;

  OPEN due;
  FETCH due INTO this;
  IF NOT FOUND OR {schema}.queue_is_copy() THEN
    CLOSE due;
    RETURN events;
  END IF;

  FOR taken IN 0..max - 1 LOOP
    DECLARE
      lease    uuid;
      room     integer := batch;                 -- how many more events fit into this lease
      runs     integer := 0;                     -- the number of lanes in this lease
      is_trial boolean := false;
      lanes    uuid[];
      firsts   bigint[];
      lasts    bigint[];
    BEGIN
      <<filling>>
      WHILE room > 0 LOOP
        IF NOT is_unused THEN
          FETCH due INTO this;
          is_last := NOT FOUND;
          EXIT WHEN is_last;
        END IF;
        is_unused := false;
        is_passed := false;

        IF late <> '{}' THEN
          PERFORM {schema}.queue_return_lane(policy.consumer, this.lane, late);

          SELECT l.ctid, l.lane, l.head, l.due_at INTO this
          FROM {schema}.queue_lane l
          WHERE l.consumer = policy.consumer AND l.lane = this.lane;
        END IF;

        FOR event IN
          SELECT e.*
          FROM {schema}.queue e
          WHERE e.consumer = policy.consumer AND e.lane = this.lane AND e.id >= this.head
            AND e.state IN ('new', 'suspect', 'dead')
          ORDER BY e.id
          LIMIT room
        LOOP
          EXIT WHEN event.state = 'dead';

          is_passed := NOT types @> to_jsonb(event.event_type) AND event.event_type <> '';
          EXIT WHEN is_passed;

          -- The reply ends before its payloads exceed 16 MiB. A lease ends before a suspect event, which runs alone.
          is_last := bytes > 0 AND bytes + coalesce(octet_length(event.payload), 0) > 16777216;
          IF is_last OR runs > 0 AND event.state = 'suspect' THEN
            is_unused := this.lane IS DISTINCT FROM lanes[runs];
            EXIT filling;
          END IF;

          -- This event needs a trial.
          IF event.last_outcome = 'abandoned' THEN
            IF busy IS NULL THEN
              SELECT count(*), bool_or((
                SELECT s.is_trial AND s.taken_at > now() - interval '1 minute'
                FROM {schema}.queue_lease s
                WHERE s.id = h.id::uuid AND s.state = 'open'))
              INTO busy, has_trial
              FROM json_object_keys(held::json) h (id);
            END IF;
            CONTINUE filling WHEN has_trial;

            -- A trial must start at once, so nothing more is taken until the worker has a free slot.
            is_last := busy + taken >= concurrency;
            EXIT filling WHEN is_last;
            is_trial := true;
            has_trial := true;
          END IF;

          IF this.lane IS DISTINCT FROM lanes[runs] THEN
            runs := runs + 1;
            lanes[runs] := this.lane;
            firsts[runs] := event.id;
            leased := array_append(leased, this.ctid);
            lease := coalesce(lease, gen_random_uuid());
          END IF;
          lasts[runs] := event.id;
          bytes := bytes + coalesce(octet_length(event.payload), 0);

          events := array_append(events, json_build_object(
            'lease', lease,
            'event_id', event.event_id,
            'event_type', event.event_type,
            'aggregate_type', event.aggregate_type,
            'aggregate_id', event.aggregate_id,
            'aggregate_seq', event.aggregate_seq::text,
            'schema_version', event.schema_version,
            'content_type', event.content_type,
            'headers', event.headers::text,
            'payload', encode(event.payload, 'hex'),
            'topic', event.topic,
            'attempts', event.attempts,
            'received_at', event.received_at,
            'refuses_commit', policy.refuses_commit)::text);

          room := CASE WHEN event.state = 'suspect' THEN 0 ELSE room - 1 END;
          EXIT WHEN room = 0;
        END LOOP;

        CONTINUE WHEN this.lane = lanes[runs];

        IF is_passed IS NOT TRUE THEN
          -- The lane's first event was dead when it arrived, so the lane is not marked as blocked yet.
          PERFORM {schema}.queue_advance(policy.consumer, ARRAY[this.lane]);
        ELSIF passes = 0 THEN
          -- The worker would take an empty reply for an empty queue, and wait.
          PERFORM pg_notify('postbox_queue', policy.consumer);
          is_last := true;
          EXIT;
        ELSIF {schema}.queue_pass_over(policy.consumer, this.lane, event.id, NULL) THEN
          passes := passes - 1;

          -- Go on with the lane's next event.
          SELECT l.ctid, l.lane, l.head, l.due_at INTO this
          FROM {schema}.queue_lane l
          WHERE l.consumer = policy.consumer AND l.lane = this.lane;
          is_unused := (this.due_at <= now()) IS TRUE;
        ELSE
          passes := passes - 1;
          others := others || event.event_type;

          -- A new cursor leaves the lanes of that type alone.
          CLOSE due;
          OPEN due;
        END IF;
      END LOOP;

      IF runs > 0 THEN
        INSERT INTO {schema}.queue_lease (
          id, consumer, lanes, firsts, lasts, worker, refuses_commit, is_trial, expires_at)
        VALUES (
          lease, policy.consumer, lanes, firsts, lasts, worker, policy.refuses_commit, is_trial,
          clock_timestamp() + policy.lease_ms * interval '1 ms');
      END IF;
    END;
    EXIT WHEN is_last;
  END LOOP;
  CLOSE due;

  UPDATE {schema}.queue_lane l
  SET due_at = NULL
  WHERE l.ctid = ANY (leased);

  RETURN events;
END $body$;

-- The work of dispatch().
--
-- While any transaction stays open, the indexes keep the entries of all events since its start. Only a heartbeat reads
-- through those. The calls between two heartbeats begin their scans where the last heartbeat found work.
CREATE FUNCTION {schema}.queue_dispatch(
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

-- Takes up to `max` leases of up to `batch` events each, and is the worker's heartbeat.
--
--   worker  A random UUID.
--   held    A JSON object with each lease that the worker has not finished or ended. The value is the milliseconds that
--           its handler has run, or null while it waits. The worker's other leases return to the queue within a second,
--           and at once if `max` is 0.
--   events  The result: a JSON array of the leased events.
CREATE PROCEDURE {schema}.dispatch(
  consumer     text,
  worker       text,
  name         text,
  concurrency  integer,
  held         text,
  max          integer,
  batch        integer,
  INOUT events text DEFAULT NULL
)
LANGUAGE plpgsql
AS $body$
BEGIN
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;

  -- A handler's commit flushes this transaction too. If a server crash loses it, the next call repeats its work.
  SET LOCAL synchronous_commit = off;

  events := {schema}.queue_dispatch(consumer, worker::uuid, name, concurrency, held, max, batch);
  COMMIT;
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
    OR (
      SELECT l.due_at
      FROM {schema}.queue_lane l
      WHERE l.consumer = $1 AND l.due_at <= now() + interval '100 ms'
      ORDER BY l.due_at
      LIMIT 1) IS NULL
    AND NOT EXISTS (
      SELECT
      FROM {schema}.queue_lease s
      WHERE s.consumer = $1
        AND (s.state NOT IN ('open', 'started') OR s.is_overdue AND s.expires_at > now() - interval '2 s'))
  FROM {schema}.queue_consumer c
  WHERE c.consumer = $1
$body$;
