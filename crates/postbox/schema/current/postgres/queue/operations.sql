-- What operators use to inspect queued events, and to retry or discard them.

-- The queue as operators see it. `state` is pending, waiting, retry, dead, early, discarded or applied. It is
-- `ignored` for an event that is only kept because its type is new. `reason` is that of the table.
--
-- A view has no settings, and a join could read the lanes or the leases again for each event. This view collects both
-- first, whatever the statistics say. The planner expects few rows from unnest(), and so builds a hash table for IN.
CREATE VIEW {schema}.queue_event AS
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
    WHEN e.state = 'aside' AND e.reason IS DISTINCT FROM 'no_handler' THEN 'ignored'
    WHEN done.applied_at IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN (e.consumer, e.lane) IN (
      SELECT unnest(array_agg(l.consumer)), unnest(array_agg(l.lane))
      FROM {schema}.queue_lane l
      WHERE l.due_at > (SELECT clock_timestamp())
    ) THEN 'waiting'
    ELSE 'pending'
  END AS state,
  e.reason
FROM {schema}.queue e
-- An applied event stays in the table until queue_close() deletes it. Until then, only its lease shows the outcome.
CROSS JOIN LATERAL (
  SELECT CASE WHEN e.lane IN (SELECT unnest(d.lanes) FROM done_runs d) THEN (
    SELECT (run ->> 'ended_at')::timestamptz
    FROM jsonb_extract_path((SELECT d.by_lane FROM done_runs d), e.lane || e.consumer) run
    WHERE e.id BETWEEN (run -> 'first')::bigint AND (run -> 'last')::bigint)
  END
) done (applied_at);

-- Retries or discards one event for `postbox events`, and returns the number of events that changed. An event in a
-- leased lane stays as it is. The transaction must be READ COMMITTED, and make its calls in the order of the lanes.
CREATE FUNCTION {schema}.queue_resolve(consumer text, lane uuid, id bigint, verb text)
RETURNS integer
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  last_id   bigint;
  is_leased boolean;
  event     record;
  changed   integer := 1;
BEGIN
  SELECT r.last_id INTO STRICT last_id
  FROM {schema}.queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE;

  SELECT l.due_at IS NULL INTO is_leased
  FROM {schema}.queue_lane l
  WHERE l.consumer = consumer AND l.lane = lane
  FOR UPDATE;

  SELECT e.state, e.is_raw, e.aggregate_seq, e.state IN ('new', 'suspect', 'dead') AS is_in_lane INTO event
  FROM {schema}.queue e
  WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;

  IF NOT FOUND OR event.is_in_lane AND is_leased THEN
    RETURN 0;
  ELSIF verb = 'discard' THEN
    UPDATE {schema}.queue e
    SET state = 'discarded'
    WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;
  ELSIF event.is_in_lane OR event.is_raw THEN
    -- An event in its lane keeps its place. An undecodable message goes back to the receiver.
    UPDATE {schema}.queue e
    SET state = CASE WHEN e.is_raw THEN 'reread' ELSE 'suspect' END, reason = NULL, attempts = 0, retry_at = NULL
    WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;
  ELSIF event.state = 'early' THEN
    -- A retry of an early event gives up the missing numbers before it.
    changed := {schema}.queue_promote(consumer, lane, event.aggregate_seq, last_id);

    UPDATE {schema}.queue_receiver r
    SET last_id = last_id + changed
    WHERE r.consumer = consumer;
  ELSE
    -- The lane may have moved past a skipped or discarded event, so the event joins the lane's end.
    PERFORM {schema}.queue_append(consumer, lane, id);
  END IF;

  IF event.is_in_lane THEN
    PERFORM {schema}.queue_advance(consumer, ARRAY[lane]);
  END IF;

  PERFORM pg_notify('postbox_queue', consumer);
  RETURN changed;
END $body$;
