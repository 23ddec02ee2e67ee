-- How dispatch_leases() leases the lanes that are due.
--
-- queue_lease_heads() serves the usual call with a fixed number of statements. It steps back if any event needs a
-- decision of its own, and queue_lease_due() then goes through the events one by one; see walk.sql.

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
  addresses  tid[];
  lanes      uuid[];
  heads      bigint[];
  leases     uuid[];
  ordinary   bigint;
  inline_max integer := {schema}.queue_inline_max();
  repeats    integer[];                          -- the places of the lanes that begin with a repeat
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
      concat(left(row_to_json(fields)::text, -1), CASE
        WHEN e.payload IS NULL THEN ',"payload":null}'
        WHEN octet_length(e.payload) > inline_max THEN
          ',"payload_key":"' || {schema}.queue_payload_key(e.lane, e.id, e.event_id) || '"}'
        ELSE ',"payload":"' || encode(e.payload, 'hex') || '"}'
      END) AS object,
      (SELECT true
       FROM {schema}.queue later
       WHERE later.consumer = e.consumer AND later.lane = e.lane AND later.id > e.id
       ORDER BY later.id
       LIMIT 1) IS TRUE AS has_next
    FROM {schema}.queue e,
      LATERAL (
        SELECT leases[n] AS lease, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq::text,
          e.schema_version, e.content_type, e.headers::text, e.topic, e.attempts, e.received_at,
          coalesce(e.published_at, e.received_at) AS published_at, e.is_backfill, e.is_repeat) fields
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

  INSERT INTO {schema}.queue_lease (id, consumer, lanes, firsts, lasts, worker, is_repeat, expires_at, time_limit_ms)
  SELECT leases[n], policy.consumer, lanes[n:n], heads[n:n], heads[n:n], worker,
    (n = ANY (repeats)) IS TRUE,
    clock_timestamp() + policy.lease_ms * interval '1 ms',
    (SELECT {schema}.queue_time_limit_ms(w.timeout_ms, policy.lease_ms)
     FROM {schema}.queue_worker w
     WHERE w.consumer = policy.consumer AND w.id = worker)
  FROM generate_series(1, cardinality(lanes)) n;

  UPDATE {schema}.queue_lane l
  SET state = 'leased', due_at = NULL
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

-- Leases up to `max` batches for a worker, and returns their events as JSON objects.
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
  prepared record := {schema}.queue_prepare_worker(policy, worker, max);
  types    jsonb := CASE WHEN policy.event_types IS NOT NULL THEN prepared.types END;
BEGIN
  IF prepared.late IS NULL THEN
    RETURN '{}';
  END IF;

  RETURN ARRAY(
    SELECT json_build_object(
      'lease', w.lease,
      'event_id', (w.event).event_id,
      'event_type', (w.event).event_type,
      'aggregate_type', (w.event).aggregate_type,
      'aggregate_id', (w.event).aggregate_id,
      'aggregate_seq', (w.event).aggregate_seq::text,
      'schema_version', (w.event).schema_version,
      'content_type', (w.event).content_type,
      'headers', (w.event).headers::text,
      CASE WHEN w.payload_key IS NULL THEN 'payload' ELSE 'payload_key' END,
      coalesce(w.payload_key, encode((w.event).payload, 'hex')),
      'topic', (w.event).topic,
      'attempts', (w.event).attempts,
      'received_at', (w.event).received_at,
      'published_at', coalesce((w.event).published_at, (w.event).received_at),
      'is_backfill', (w.event).is_backfill,
      'is_repeat', (w.event).is_repeat)::text
    FROM {schema}.queue_walk_lanes(
      policy, worker, concurrency, held, max, batch, due_from, types, prepared.late, {schema}.queue_inline_max()) w);
END $body$;
