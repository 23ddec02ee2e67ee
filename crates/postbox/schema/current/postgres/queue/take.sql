-- The protocol for workers in plain SQL. It can share a queue with workers that use dispatch_leases().
--
--   take(consumer, max)                        in a transaction of its own; returns events and their lease
--   BEGIN; complete(lease); handler; COMMIT    at any isolation level
--   fail(lease, error) or defer(lease, ..)     after a rollback; or pause_consumer(), in pauses.sql

-- Leases up to `max` events, from the lanes that have been due for longest. Apply them in the order returned, in one
-- transaction.
CREATE FUNCTION {schema}.take(consumer text, max integer DEFAULT 1)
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
  this    record;                                -- the current lane
  event   {schema}.queue;
  room    integer := max;                        -- how many more events fit into the batch
  bytes   bigint := 0;
  runs    integer := 0;                          -- the number of lanes in the batch
  lanes   uuid[];
  firsts  bigint[];
  lasts   bigint[];
  types   jsonb;                                 -- see queue_types_of()
  late    text[];                                -- see queue_returning()
  passed  bigint;                                -- the id of an event of another type
  passes  integer := 500;                        -- how many more of those this call may pass over
  taken   integer := 0;
  repeats boolean;                               -- whether the batch's events are repeats

  -- A FOR loop would read ahead, and lock lanes that it does not need.
  due CURSOR FOR
    SELECT l.lane, l.head
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.due_at <= now()
    ORDER BY l.due_at
    FOR NO KEY UPDATE SKIP LOCKED;
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
    RAISE EXCEPTION 'take() needs a READ COMMITTED transaction of its own'
      USING ERRCODE = 'PB010',
      HINT = 'Call it in autocommit mode, or between BEGIN ISOLATION LEVEL READ COMMITTED and COMMIT.';
  ELSIF (max BETWEEN 1 AND 10000) IS NOT TRUE THEN
    RAISE EXCEPTION 'max is %, but must be 1 to 10000', max
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c.lease_ms, c.is_paused, c.paused_until, c.event_types, c.is_new, c.may_replace, c.regroup_from, c.rate INTO policy
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  -- The handler's commit flushes this transaction too. If a server crash loses it, the next take() repeats its work.
  PERFORM set_config('synchronous_commit', 'off', true);

  IF policy.is_new OR policy.may_replace IS NOT NULL OR policy.regroup_from IS NOT NULL THEN
    policy.is_paused := NOT {schema}.queue_admit(consumer) OR policy.is_paused;
  END IF;

  PERFORM {schema}.queue_settle(consumer);
  PERFORM {schema}.queue_drop_kept(consumer);

  IF random() < 0.01 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  IF policy.is_paused OR policy.paused_until > now() OR {schema}.queue_is_copy() THEN
    RETURN;
  END IF;

  IF policy.event_types IS NOT NULL THEN
    types := {schema}.queue_types_of(consumer, NULL);
  END IF;

  late := ARRAY(SELECT * FROM {schema}.queue_returning(consumer, types, NULL));

  IF late <> '{}' THEN
    IF NOT {schema}.queue_inherit_page(consumer, late) THEN
      RETURN;
    END IF;

    PERFORM {schema}.queue_return(consumer, late, max);
  END IF;

  IF policy.rate IS NOT NULL THEN
    room := least(room, ({schema}.queue_allowance(consumer, policy.rate)).events);
  END IF;

  OPEN due;
  WHILE room > 0 AND passes > 0 LOOP
    FETCH due INTO this;
    EXIT WHEN NOT FOUND;
    passed := NULL;

    IF late <> '{}' THEN
      PERFORM {schema}.queue_return_lane(consumer, this.lane, late);
      this.head := 0;
    END IF;

    FOR event IN
      SELECT e.*
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = this.lane AND e.id >= this.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT room
    LOOP
      EXIT WHEN event.state = 'dead';

      IF NOT types @> to_jsonb(event.event_type) AND event.event_type <> '' THEN
        passed := event.id;
        EXIT;
      END IF;

      -- The batch ends before a suspect event, which must run alone, and before its payloads exceed 16 MiB. Repeats do not
      -- share a transaction with first deliveries.
      bytes := bytes + coalesce(octet_length(event.payload), 0);
      IF runs > 0 AND (event.state = 'suspect' OR bytes > 16777216 OR event.is_repeat <> repeats) THEN
        room := 0;
        EXIT;
      ELSIF this.lane IS DISTINCT FROM lanes[runs] THEN
        runs := runs + 1;
        lanes[runs] := this.lane;
        firsts[runs] := event.id;
        lease := coalesce(lease, gen_random_uuid());
      END IF;
      lasts[runs] := event.id;
      repeats := event.is_repeat;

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

      taken := taken + 1;
      room := CASE WHEN event.state = 'suspect' THEN 0 ELSE room - 1 END;
      EXIT WHEN room = 0;
    END LOOP;

    IF this.lane = lanes[runs] THEN
      UPDATE {schema}.queue_lane l
      SET due_at = NULL
      WHERE l.consumer = consumer AND l.lane = this.lane;
    ELSIF passed IS NOT NULL THEN
      passes := passes - 1;

      -- Only a new cursor sees the lane's next event.
      IF {schema}.queue_pass_over(consumer, this.lane, passed, NULL) THEN
        CLOSE due;
        OPEN due;
      END IF;
    ELSIF room > 0 THEN
      -- The lane's first event was dead when it arrived, so the lane is not marked as blocked yet.
      PERFORM {schema}.queue_advance(consumer, ARRAY[this.lane]);
    END IF;
  END LOOP;
  CLOSE due;

  IF policy.rate IS NOT NULL THEN
    PERFORM {schema}.queue_spend(consumer, policy.rate, taken);
  END IF;

  IF runs > 0 THEN
    INSERT INTO {schema}.queue_lease (id, consumer, lanes, firsts, lasts, is_repeat, expires_at)
    VALUES (lease, consumer, lanes, firsts, lasts, repeats, clock_timestamp() + policy.lease_ms * interval '1 ms');
  END IF;
END $body$;

-- Call this first in the handler's transaction. The lease's events count as applied if that transaction commits, and
-- the row lock keeps the lease for as long as the handler runs. Raises an error if the lease has ended, so that the
-- effect cannot commit.
CREATE FUNCTION {schema}.complete(lease uuid)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  taker   xid8;
  address text;
  repeats boolean;
BEGIN
  UPDATE {schema}.queue_lease s
  SET state = 'done', ended_at = clock_timestamp()
  WHERE s.id = lease AND s.state = 'open'
  RETURNING s.taken_by, s.ctid, s.is_repeat INTO taker, address, repeats;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'lease % has ended', lease
      USING ERRCODE = 'PB009', HINT = 'Roll back. Call complete() once for each lease, first in the transaction.';
  ELSIF taker = pg_current_xact_id() THEN
    RAISE EXCEPTION 'take() is not committed yet'
      USING ERRCODE = 'PB010', HINT = 'Commit after take(), then begin the handler''s transaction.';
  END IF;

  -- For queue_readmit().
  address := set_config('postbox.lease_row', address, true);

  -- For publish().
  IF repeats THEN
    PERFORM set_config('postbox.is_repeat', 'on', true);
  END IF;
END $body$;

-- Call this after the rollback. Returns false if the lease had already ended, perhaps because a commit that seemed to
-- fail succeeded.
CREATE FUNCTION {schema}.fail(lease uuid, error text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
BEGIN
  UPDATE {schema}.queue_lease s
  SET state = 'failed', error = left(coalesce(fail.error, 'the handler failed'), 4000)
  WHERE s.id = lease AND s.state = 'open';

  RETURN FOUND;
END $body$;

-- Like fail(), but uses no attempt. The events are due again after `seconds`.
CREATE FUNCTION {schema}.defer(lease uuid, seconds double precision, reason text DEFAULT NULL)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
BEGIN
  IF (seconds BETWEEN 0 AND 2592000) IS NOT TRUE THEN
    RAISE EXCEPTION 'seconds is %, but must be 0 to 2592000 (30 days)', seconds
      USING ERRCODE = 'PB012';
  END IF;

  UPDATE {schema}.queue_lease s
  SET state = 'deferred', retry_at = clock_timestamp() + seconds * interval '1 s', error = left(reason, 4000)
  WHERE s.id = lease AND s.state = 'open';

  RETURN FOUND;
END $body$;
