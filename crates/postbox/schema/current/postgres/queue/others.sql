-- A consumer can have several programs, with handlers for different types. A worker leaves the lanes that begin with another
-- program's event as they are. Its heartbeat remembers how far it has read, or each call would read all of those lanes again.

-- Returns the time before which each due lane is left for another worker.
--
-- A lane that changes is due from the start of the transaction that changes it. So the search goes only up to a time whose
-- transactions have all ended. It starts over when the workers or their types change, and after a pause, which gives its leases
-- their old times back. It also starts over each minute, in case the clock has been set back.
CREATE FUNCTION {schema}.queue_skip_others(consumer text, worker uuid)
RETURNS timestamptz
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  own     record;
  open    text[];                                -- the database's other transactions
  horizon timestamptz;
  until   timestamptz;
  first   record;
  others  text[] := '{}';                        -- the versions that are left for other workers
BEGIN
  SELECT w.ctid, w.refused, w.skips_until, w.skips_key, w.looked_at, w.open_then,
    CASE WHEN c.event_types IS NOT NULL THEN w.event_types::jsonb END AS types,
    (SELECT sum(hashtext(concat(
       date_trunc('minute', now()), c.revision, c.handler_paused_until, c.handler_paused_until > now(),
       o.id, o.event_types, o.refused)))
     FROM {schema}.queue_worker o
     WHERE o.consumer = consumer AND o.seen_at > now() - interval '15 s'
       AND (o.event_types, o.refused) IS DISTINCT FROM (w.event_types, w.refused)) AS key
  INTO own
  FROM {schema}.queue_worker w
  JOIN {schema}.queue_consumer c ON c.consumer = consumer AND c.revision = w.revision
  WHERE w.consumer = consumer AND w.id = worker;

  -- Usually, all workers have the same handlers.
  IF own.key IS NULL THEN
    RETURN '-infinity';
  END IF;

  open := ARRAY(
    SELECT l.virtualxid
    FROM pg_catalog.pg_locks l
    JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
    WHERE l.locktype = 'virtualxid' AND l.granted AND l.pid <> pg_backend_pid()
      AND a.datname = current_database() AND a.usesysid IS NOT NULL);

  until := CASE WHEN own.skips_key = own.key THEN own.skips_until ELSE '-infinity' END;
  horizon := least(coalesce(own.skips_until, until), now());

  IF (open && own.open_then) IS NOT TRUE THEN
    horizon := CASE WHEN open = '{}' THEN now() ELSE least(greatest(own.looked_at, horizon), now()) END;
    own.looked_at := now();
    own.open_then := open;
  END IF;

  LOOP
    SELECT l.due_at, e.event_type, e.schema_version, e.version,
      NOT own.types @> to_jsonb(e.event_type) AND e.event_type <> '' OR own.refused @> to_jsonb(e.version) AS is_passed
    INTO first
    FROM {schema}.queue_lane l
    LEFT JOIN LATERAL (
      SELECT e.event_type, e.schema_version, e.schema_version || ' ' || e.event_type AS version
      FROM {schema}.queue e
      WHERE e.consumer = l.consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1) e ON true
    WHERE l.consumer = consumer AND l.due_at BETWEEN until AND horizon
      AND (e.version = ANY (others)) IS NOT TRUE
    ORDER BY l.due_at
    LIMIT 1;

    until := coalesce(first.due_at, horizon);
    EXIT WHEN first.is_passed IS NOT TRUE;
    EXIT WHEN NOT ({schema}.queue_find_takers(consumer, first.event_type, first.schema_version)).has_taker;

    others := others || first.version;
  END LOOP;

  UPDATE {schema}.queue_worker w
  SET skips_until = until, skips_key = own.key, looked_at = own.looked_at, open_then = own.open_then
  WHERE w.ctid = own.ctid;

  RETURN until;
END $body$;
