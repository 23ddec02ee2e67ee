-- The walk through the lanes that are due, for take() and for dispatch_leases().

-- Leases up to `max` batches, from the lanes that have been due for longest, and returns their events. It passes over the
-- events of types that the worker does not get, and of versions that it has refused.
--
-- After a crash, any of the worker's events may be the cause. Each gets a trial: it starts at once, and not beside
-- another trial that the worker took in the last minute. Only a crash during its trial uses an event's attempt.
CREATE FUNCTION {schema}.queue_walk_lanes(
  policy      {schema}.queue_consumer,
  worker      uuid,                              -- null for take()
  concurrency integer,
  held        text,
  max         integer,
  batch       integer,
  due_from    timestamptz,
  types       jsonb,                             -- see queue_types_of()
  late        text[],                            -- see queue_returning()
  inline_max  integer                            -- see payloads.sql
)
RETURNS TABLE (lease uuid, event {schema}.queue, payload_key text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  this      record;                              -- the current lane
  bytes     bigint := 0;
  leased    tid[] := '{}';                       -- the lanes of all new leases
  is_unused boolean := true;                     -- `this` is in no lease yet
  is_last   boolean := false;                    -- this call takes no further lease
  has_trial boolean;                             -- the worker has a recent trial
  busy      integer;                             -- the number of leases in `held`
  refused   jsonb;                               -- see resting.sql
  limit_ms  bigint;                              -- see frozen.sql
  others    text[] := '{}';                      -- the versions that are left for other workers
  passes    integer := 500;                      -- how many more events this call may pass over
  is_passed boolean;

  -- A FOR loop would read ahead, and lock lanes that it does not need.
  due CURSOR FOR
    SELECT l.ctid, l.lane, l.head, l.due_at
    FROM {schema}.queue_lane l
    WHERE l.consumer = policy.consumer AND l.due_at BETWEEN due_from AND now()
      AND l.ctid <> ALL (leased)
      AND (others = '{}' OR (
        SELECT e.schema_version || ' ' || e.event_type = ANY (others)
        FROM {schema}.queue e
        WHERE e.consumer = l.consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
        ORDER BY e.id
        LIMIT 1) IS NOT TRUE)
    ORDER BY l.due_at
    FOR NO KEY UPDATE SKIP LOCKED;
BEGIN
  OPEN due;
  FETCH due INTO this;
  IF NOT FOUND THEN
    CLOSE due;
    RETURN;
  END IF;

  IF worker IS NOT NULL THEN
    SELECT w.refused, {schema}.queue_time_limit_ms(w.timeout_ms, policy.lease_ms) INTO refused, limit_ms
    FROM {schema}.queue_worker w
    WHERE w.consumer = policy.consumer AND w.id = worker;
  END IF;

  FOR taken IN 0..max - 1 LOOP
    DECLARE
      room     integer := batch;                 -- how many more events fit into this lease
      runs     integer := 0;                     -- the number of lanes in this lease
      is_trial boolean := false;
      repeats  boolean;                          -- whether this lease's events are repeats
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

          is_passed := NOT types @> to_jsonb(event.event_type) AND event.event_type <> ''
            OR refused @> to_jsonb(event.schema_version || ' ' || event.event_type);
          EXIT WHEN is_passed;

          -- Repeats do not share a transaction with first deliveries, so the lease goes on with the next lane.
          EXIT WHEN this.lane = lanes[runs] AND event.is_repeat <> repeats;

          -- The reply ends before its payloads exceed 16 MiB. A lease ends before a suspect event, which runs alone.
          is_last := bytes > 0 AND bytes + coalesce(octet_length(event.payload), 0) > 16777216;
          IF is_last OR runs > 0 AND (event.state = 'suspect' OR event.is_repeat <> repeats) THEN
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
            lease := CASE WHEN runs = 1 THEN gen_random_uuid() ELSE lease END;
          END IF;
          lasts[runs] := event.id;
          repeats := event.is_repeat;
          bytes := bytes + coalesce(octet_length(event.payload), 0);

          -- Returning the row would decompress and copy its payload.
          payload_key := NULL;
          IF octet_length(event.payload) > inline_max THEN
            payload_key := {schema}.queue_payload_key(event.lane, event.id, event.event_id);
            event.payload := NULL;
          END IF;

          RETURN NEXT;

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
          others := others || (event.schema_version || ' ' || event.event_type);

          -- A new cursor leaves the lanes of that version alone.
          CLOSE due;
          OPEN due;
        END IF;
      END LOOP;

      IF runs > 0 THEN
        INSERT INTO {schema}.queue_lease (
          id, consumer, lanes, firsts, lasts, worker, is_trial, is_repeat, time_limit_ms, expires_at)
        VALUES (
          lease, policy.consumer, lanes, firsts, lasts, worker, is_trial, repeats, limit_ms,
          clock_timestamp() + policy.lease_ms * interval '1 ms');
      END IF;
    END;
    EXIT WHEN is_last;
  END LOOP;
  CLOSE due;

  UPDATE {schema}.queue_lane l
  SET state = 'leased', due_at = NULL
  WHERE l.ctid = ANY (leased);
END $body$;
