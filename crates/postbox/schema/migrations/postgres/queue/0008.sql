-- compatible-from: 1
-- Workers get no events in a copy of a database, for as long as relays refuse its outbox.

-- Whether relays refuse the outbox in this schema, because its cursor comes from another database or a later time.
-- Workers then get no events until `postbox rebase` or `postbox reset-copy`. It is false where no relay has stored a
-- cursor, as in a database that only consumes, or in a test's clone. It runs as its owner, who may read the cursor.
CREATE FUNCTION {schema}.queue_is_copy()
RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $body$
DECLARE
  newest record;
BEGIN
  IF to_regclass($name${schema}.cursor$name$) IS NULL THEN
    RETURN false;
  END IF;

  SELECT c.system_id,
    c.database <> (SELECT d.oid FROM pg_database d WHERE d.datname = current_database()) AS is_foreign,
    pg_snapshot_xmax(c.since) > pg_snapshot_xmax(pg_current_snapshot()) AS is_ahead
  INTO newest
  FROM {schema}.cursor c
  ORDER BY c.seq DESC
  LIMIT 1;

  IF newest.is_foreign OR newest.is_ahead THEN
    RETURN true;
  ELSIF NOT FOUND OR newest.system_id = 0 THEN
    RETURN false;
  END IF;

  -- pg_control_system() reads a file under a lock that checkpoints take, so each session calls it only once.
  IF coalesce(current_setting('postbox.system_id', true), '') = '' THEN
    PERFORM set_config('postbox.system_id', (pg_control_system()).system_identifier::text, false);
  END IF;
  RETURN newest.system_id::text <> current_setting('postbox.system_id');
EXCEPTION
  -- A relay also accepts a cluster that it may not identify. A table without these columns is not postbox's.
  WHEN insufficient_privilege OR undefined_column THEN
    RETURN false;
END $body$;

-- Every worker needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION {schema}.queue_is_copy() TO PUBLIC;

CREATE OR REPLACE FUNCTION {schema}.take(consumer text, max integer DEFAULT 1)
RETURNS TABLE (
  lease          uuid,
  event_id       uuid,
  event_type     text,
  aggregate_type text,
  aggregate_id   text,
  aggregate_seq  bigint,
  schema_version integer,
  content_type   text,
  headers        json,
  payload        bytea,
  topic          text,
  attempts       integer,
  received_at    timestamptz
)
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  policy  record;
  due     refcursor;
  this    record;                                -- the current lane
  event   record;
  room    integer := max;                        -- how many more events fit into the batch
  bytes   bigint := 0;
  runs    integer := 0;                          -- the number of lanes in the batch
  lanes   uuid[];
  firsts  bigint[];
  lasts   bigint[];
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
    RAISE EXCEPTION 'take() needs a READ COMMITTED transaction of its own'
      USING ERRCODE = 'PB010',
      HINT = 'Call it in autocommit mode, or between BEGIN ISOLATION LEVEL READ COMMITTED and COMMIT.';
  ELSIF (max BETWEEN 1 AND 10000) IS NOT TRUE THEN
    RAISE EXCEPTION 'max is %, but must be 1 to 10000', max
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c.lease_ms, c.is_paused INTO policy
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  -- The handler's commit flushes this transaction too. If a server crash loses it, the next take() repeats its work.
  PERFORM set_config('synchronous_commit', 'off', true);

  PERFORM {schema}.queue_settle(consumer);

  IF random() < 0.01 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  IF policy.is_paused OR {schema}.queue_is_copy() THEN
    RETURN;
  END IF;

  -- A FOR loop would read ahead, and lock lanes that it does not need.
  OPEN due FOR
    SELECT l.lane, l.head
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.due_at <= now()
    ORDER BY l.due_at
    FOR NO KEY UPDATE SKIP LOCKED;

  WHILE room > 0 LOOP
    FETCH due INTO this;
    EXIT WHEN NOT FOUND;

    FOR event IN
      SELECT e.*
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = this.lane AND e.id >= this.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT room
    LOOP
      EXIT WHEN event.state = 'dead';

      -- The batch ends before a suspect event, which must run alone, and before its payloads exceed 16 MiB.
      bytes := bytes + coalesce(octet_length(event.payload), 0);
      IF runs > 0 AND (event.state = 'suspect' OR bytes > 16777216) THEN
        room := 0;
        EXIT;
      ELSIF this.lane IS DISTINCT FROM lanes[runs] THEN
        runs := runs + 1;
        lanes[runs] := this.lane;
        firsts[runs] := event.id;
        lease := coalesce(lease, gen_random_uuid());
      END IF;
      lasts[runs] := event.id;

      event_id := event.event_id;
      event_type := event.event_type;
      aggregate_type := event.aggregate_type;
      aggregate_id := event.aggregate_id;
      aggregate_seq := event.aggregate_seq;
      schema_version := event.schema_version;
      content_type := event.content_type;
      headers := event.headers;
      payload := event.payload;
      topic := event.topic;
      attempts := event.attempts;
      received_at := event.received_at;
      RETURN NEXT;

      room := CASE WHEN event.state = 'suspect' THEN 0 ELSE room - 1 END;
      EXIT WHEN room = 0;
    END LOOP;

    IF this.lane = lanes[runs] THEN
      UPDATE {schema}.queue_lane l
      SET due_at = NULL
      WHERE l.consumer = consumer AND l.lane = this.lane;
    ELSIF room > 0 THEN
      -- The lane's first event was dead when it arrived, so the lane is not marked as blocked yet.
      PERFORM {schema}.queue_advance(consumer, ARRAY[this.lane]);
    END IF;
  END LOOP;
  CLOSE due;

  IF runs > 0 THEN
    INSERT INTO {schema}.queue_lease (id, consumer, lanes, firsts, lasts, expires_at)
    VALUES (lease, consumer, lanes, firsts, lasts, clock_timestamp() + policy.lease_ms * interval '1 ms');
  END IF;
END $body$;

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

  IF max > 0 AND NOT policy.is_paused AND NOT {schema}.queue_is_copy() THEN
    events := {schema}.queue_lease_due(policy, worker, concurrency, held, max, batch, due_from);
  END IF;

  -- Expiry runs about once per 500 events, and occasionally while the queue is idle.
  IF random() * 500 < cardinality(events) + 1 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  RETURN '[' || array_to_string(events, ',') || ']';
END $body$;
