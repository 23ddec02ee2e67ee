-- How dispatch_leases() leases the lanes that are due.
--
-- queue_lease_heads() serves the usual call with a fixed number of statements. It steps back if any event needs a
-- decision of its own, and queue_lease_due() then goes through the events one by one.

-- Leases the first event of up to `max` lanes, each alone, and returns those events as JSON objects. `events` is null if it
-- has leased nothing because one of them is not ordinary. `has_more` says whether a leased lane has a further event.
CREATE FUNCTION {schema}.queue_lease_heads(
  policy       {schema}.queue_consumer,
  worker       uuid,
  types        jsonb,
  max          integer,
  due_from     timestamptz,
  OUT events   text[],
  OUT has_more boolean
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  addresses tid[];
  lanes     uuid[];
  heads     bigint[];
  leases    uuid[];
  ordinary  bigint;
  repeats   integer[];                           -- the places of the lanes that begin with a repeat
BEGIN
  SELECT array_agg(due.ctid), array_agg(due.lane), array_agg(due.head), array_agg(gen_random_uuid())
  INTO addresses, lanes, heads, leases
  FROM (
    SELECT l.ctid, l.lane, l.head
    FROM {schema}.queue_lane l
    WHERE l.consumer = policy.consumer AND l.due_at BETWEEN due_from AND now()
    ORDER BY l.due_at
    LIMIT max
    FOR NO KEY UPDATE SKIP LOCKED) due;

  IF addresses IS NULL THEN
    events := '{}';
    has_more := false;
    RETURN;
  END IF;

  -- This statement has a snapshot from after the locks. The payloads of a reply stay within 16 MiB.
  SELECT count(*), bool_or(e.has_next), array_agg(e.object), array_agg(n) FILTER (WHERE e.is_repeat)
  INTO ordinary, has_more, events, repeats
  FROM generate_series(1, cardinality(lanes)) n
  CROSS JOIN LATERAL (
    SELECT e.is_repeat,
      concat(left(row_to_json(fields)::text, -1), ',"payload":', coalesce('"' || encode(e.payload, 'hex') || '"', 'null'), '}')
        AS object,
      (SELECT true
       FROM {schema}.queue later
       WHERE later.consumer = e.consumer AND later.lane = e.lane AND later.id > e.id
       ORDER BY later.id
       LIMIT 1) IS TRUE AS has_next
    FROM {schema}.queue e,
      LATERAL (
        SELECT leases[n] AS lease, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq::text,
          e.schema_version, e.content_type, e.headers::text, e.topic, e.attempts, e.received_at,
          coalesce(e.published_at, e.received_at) AS published_at, e.is_backfill, e.is_repeat,
          policy.refuses_commit AS refuses_commit) fields
    WHERE e.consumer = policy.consumer AND e.lane = lanes[n] AND e.id BETWEEN heads[n] AND heads[n]
      AND e.state IN ('new', 'suspect')
      AND e.last_outcome IS DISTINCT FROM 'abandoned'
      AND (types @> to_jsonb(e.event_type)) IS NOT FALSE
      AND coalesce(octet_length(e.payload), 0) <= 16777216 / cardinality(lanes)
    ORDER BY e.id
    LIMIT 1) e;

  IF ordinary < cardinality(lanes) THEN
    events := NULL;
    RETURN;
  END IF;

  INSERT INTO {schema}.queue_lease (id, consumer, lanes, firsts, lasts, worker, refuses_commit, is_repeat, expires_at, retry_at)
  SELECT leases[n], policy.consumer, lanes[n:n], heads[n:n], heads[n:n], worker, policy.refuses_commit,
    (n = ANY (repeats)) IS TRUE,
    clock_timestamp() + policy.lease_ms * interval '1 ms',
    (SELECT now() + (nullif(w.timeout_ms, 0) + greatest(policy.lease_ms, 3000)) * interval '1 ms'
     FROM {schema}.queue_worker w
     WHERE w.consumer = policy.consumer AND w.id = worker)
  FROM generate_series(1, cardinality(lanes)) n;

  UPDATE {schema}.queue_lane l
  SET due_at = NULL
  WHERE l.ctid = ANY (addresses);
END $body$;

-- The types that a worker gets, and those of them whose events it is taking back. It returns some of those events.
-- `late` is null while some of them have yet to be inherited, and the caller must then lease nothing.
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

  IF late = '{}' THEN
    RETURN;
  ELSIF {schema}.queue_inherit_page(policy.consumer, late) THEN
    PERFORM {schema}.queue_return(policy.consumer, late, max);
  ELSE
    late := NULL;
  END IF;
END $body$;

-- Leases up to `max` batches, and returns their events as JSON objects. It passes over the events of types
-- that the worker does not get, and of versions that it has refused.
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
  event     {schema}.queue;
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
  refused   jsonb;                               -- see resting.sql
  limit_at  timestamptz;                         -- see frozen.sql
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
  prepared := {schema}.queue_prepare_worker(policy, worker, max);
  types := CASE WHEN policy.event_types IS NOT NULL THEN prepared.types END;
  late := prepared.late;

  IF late IS NULL THEN
    RETURN events;
  END IF;

  OPEN due;
  FETCH due INTO this;
  IF NOT FOUND THEN
    CLOSE due;
    RETURN events;
  END IF;

  SELECT w.refused, now() + (nullif(w.timeout_ms, 0) + greatest(policy.lease_ms, 3000)) * interval '1 ms'
  INTO refused, limit_at
  FROM {schema}.queue_worker w
  WHERE w.consumer = policy.consumer AND w.id = worker;

  FOR taken IN 0..max - 1 LOOP
    DECLARE
      lease    uuid;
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

          -- The reply ends before its payloads exceed 16 MiB. A lease ends before a suspect event, which runs alone. Repeats
          -- do not share a transaction with first deliveries.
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
            lease := coalesce(lease, gen_random_uuid());
          END IF;
          lasts[runs] := event.id;
          repeats := event.is_repeat;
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
            'published_at', coalesce(event.published_at, event.received_at),
            'is_backfill', event.is_backfill,
            'is_repeat', event.is_repeat,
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
          others := others || (event.schema_version || ' ' || event.event_type);

          -- A new cursor leaves the lanes of that version alone.
          CLOSE due;
          OPEN due;
        END IF;
      END LOOP;

      IF runs > 0 THEN
        INSERT INTO {schema}.queue_lease (
          id, consumer, lanes, firsts, lasts, worker, refuses_commit, is_trial, is_repeat, retry_at, expires_at)
        VALUES (
          lease, policy.consumer, lanes, firsts, lasts, worker, policy.refuses_commit, is_trial, repeats, limit_at,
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
