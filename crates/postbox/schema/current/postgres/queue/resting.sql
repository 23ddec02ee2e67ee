-- Lanes whose first event no running worker can handle. Such a lane rests, and costs nothing until that has changed.
--
-- A worker declares its types, but the versions that it lacks show only when it refuses an event. A version is written as
-- `VERSION TYPE`. One step through the index of due lanes finds each version that a resting lane
-- misses, and each heartbeat checks whether its lanes may still rest.

-- Remembers that a worker has no handler for the only event of its lease, so that it gets no more events of that version.
CREATE FUNCTION {schema}.queue_note_refusal(lease uuid)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  taken   record;
  version jsonb;
BEGIN
  SELECT s.consumer, s.worker, s.lanes[1] AS lane, s.firsts[1] AS first INTO taken
  FROM {schema}.queue_lease s
  WHERE s.id = lease AND s.state = 'open' AND cardinality(s.lanes) = 1 AND s.firsts = s.lasts;

  -- For a consumer of all types, the refusal is an ordinary failure.
  SELECT jsonb_build_array(e.schema_version || ' ' || e.event_type) INTO version
  FROM {schema}.queue e
  JOIN {schema}.queue_consumer c ON c.consumer = taken.consumer AND c.event_types IS NOT NULL
  WHERE e.consumer = taken.consumer AND e.lane = taken.lane AND e.id = taken.first
    AND length(e.event_type) BETWEEN 1 AND 255;

  UPDATE {schema}.queue_worker w
  SET refused = coalesce(w.refused, '[]') || version
  WHERE w.consumer = taken.consumer AND w.id = taken.worker
    AND NOT coalesce(w.refused, '[]') @> version
    AND jsonb_array_length(coalesce(w.refused, '[]')) < 1000;
END $body$;

-- What the running workers can do with the events of this version.
CREATE FUNCTION {schema}.queue_find_takers(
  consumer        text,
  event_type      text,
  schema_version  integer,
  OUT gets_type   boolean,                       -- one of them gets the type
  OUT has_handler boolean,                       -- it has also declared the type
  OUT has_taker   boolean                        -- one gets the type, and has not refused the version
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  SELECT count(*) > 0,
    count(d.options::jsonb -> 'event_types') > 0,
    bool_or((w.refused @> to_jsonb(schema_version || ' ' || event_type)) IS NOT TRUE) IS TRUE
  INTO gets_type, has_handler, has_taker
  FROM {schema}.queue_worker w
  LEFT JOIN {schema}.queue_declaration d ON d.consumer = consumer AND d.declarer = w.id
  WHERE w.consumer = consumer
    AND w.seen_at > now() - interval '15 s'
    AND (w.event_types::jsonb @> to_jsonb(event_type)) IS NOT FALSE;
END $body$;

-- Whether another look at the events of this version would change nothing. If their whole type lacks a handler, the event
-- that counts the five minutes does not rest, and the others rest for as long as that one waits.
CREATE FUNCTION {schema}.queue_may_rest(consumer text, event_type text, schema_version integer)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  takers record := {schema}.queue_find_takers(consumer, event_type, schema_version);
BEGIN
  IF takers.has_taker OR NOT {schema}.queue_wants(consumer, event_type) THEN
    RETURN false;
  END IF;

  RETURN takers.has_handler OR EXISTS (
    SELECT
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = event_type AND u.since > now() - interval '5 minutes' AND (
      SELECT e.state = 'suspect' AND e.last_outcome = 'unhandled'
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = u.lane AND e.id = u.id));
END $body$;

-- The versions whose lanes rest.
CREATE FUNCTION {schema}.queue_resting(consumer text)
RETURNS TABLE (event_type text, schema_version integer)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  event_type := '';
  schema_version := 0;

  LOOP
    SELECT l.missing_type, l.missing_version INTO event_type, schema_version
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.due_at = 'infinity'
      AND (l.missing_type, l.missing_version) > (event_type, schema_version)
    ORDER BY l.missing_type, l.missing_version
    LIMIT 1;
    EXIT WHEN NOT FOUND;

    RETURN NEXT;
  END LOOP;
END $body$;

-- Makes up to 1,000 lanes due for each version that must no longer rest. Returns whether there was such a version.
CREATE FUNCTION {schema}.queue_wake(consumer text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  missing record;
BEGIN
  FOR missing IN
    SELECT r.event_type, r.schema_version
    FROM {schema}.queue_resting(consumer) r
    WHERE NOT {schema}.queue_may_rest(consumer, r.event_type, r.schema_version)
  LOOP
    -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the index.
    UPDATE {schema}.queue_lane
    SET state = 'scheduled', due_at = now(), missing_type = NULL, missing_version = NULL
    WHERE ctid = ANY (ARRAY(
      SELECT l.ctid
      FROM {schema}.queue_lane l
      WHERE l.consumer = consumer AND l.due_at = 'infinity' AND l.missing_type = missing.event_type
        AND l.missing_version BETWEEN missing.schema_version AND missing.schema_version
      ORDER BY l.missing_version
      LIMIT 1000
      FOR UPDATE SKIP LOCKED));
  END LOOP;

  RETURN FOUND;
END $body$;
