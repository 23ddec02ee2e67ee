-- A consumer with the order `none` has each event in a lane of its own, so that nothing waits behind a failed or dead event.
-- The event remembers its aggregate's lane, to which it goes back if the consumer returns to order.

-- Stores the order that the declarations ask for. The last file decides, then SQL, and then the latest worker.
CREATE FUNCTION {schema}.queue_choose_order(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  chosen text;
BEGIN
  -- A file's sequence order is among the keys that only a relay reads.
  SELECT latest.value INTO chosen
  FROM (
    SELECT DISTINCT ON (d.kind)
      d.kind,
      coalesce(d.options::jsonb ->> 'order', nullif(d.options::jsonb #>> '{relay,order}', 'arrival')) AS value
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer AND (d.kind IN ('file', 'worker') OR d.options::jsonb -> 'order' IS NOT NULL)
    ORDER BY d.kind, d.declared_us DESC) latest
  WHERE latest.value IS NOT NULL
  ORDER BY array_position('{file, sql, worker}', latest.kind)
  LIMIT 1;

  UPDATE {schema}.queue_consumer c
  SET is_ordered = NOT c.is_ordered, regroup_from = '00000000-0000-0000-0000-000000000000'
  WHERE c.consumer = consumer AND c.is_ordered <> (chosen IS DISTINCT FROM 'none');
END $body$;

-- Moves up to 2,000 events from `first_lane` on into the lanes that the order requires, unless a handler has one of those
-- lanes. Returns the lane at which to go on, or null after the last. The caller has locked the receiver's row.
CREATE FUNCTION {schema}.queue_regroup(consumer text, is_ordered boolean, first_lane uuid)
RETURNS uuid
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  events_max constant integer := 2000;

  lanes     uuid[];
  ids       bigint[];
  targets   uuid[];
  touched   uuid[];
  is_leased boolean;
  opened    record;
BEGIN
  SELECT array_agg(page.lane), array_agg(page.id), array_agg(page.target) INTO lanes, ids, targets
  FROM (
    SELECT e.lane, e.id, CASE WHEN is_ordered THEN e.aggregate_lane ELSE e.event_id END AS target
    FROM {schema}.queue e
    WHERE e.consumer = consumer AND e.lane >= first_lane
      AND CASE WHEN is_ordered THEN e.aggregate_lane IS NOT NULL ELSE e.lane <> e.event_id AND e.state <> 'early' END
    ORDER BY e.lane, e.id
    LIMIT events_max) page;

  IF lanes IS NULL THEN
    RETURN NULL;
  END IF;

  touched := ARRAY(SELECT DISTINCT unnest(lanes || targets) ORDER BY 1);

  SELECT bool_or((
    SELECT l.due_at IS NULL
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.lane = this
    ORDER BY l.head DESC
    LIMIT 1
    FOR UPDATE))
  INTO is_leased
  FROM unnest(touched) this;

  IF is_leased THEN
    RETURN first_lane;
  END IF;

  -- Without order, no event is late.
  WITH moved AS (
    UPDATE {schema}.queue e
    SET lane = CASE WHEN is_ordered THEN e.aggregate_lane ELSE e.event_id END,
      aggregate_lane = CASE WHEN NOT is_ordered THEN e.lane END,
      last_outcome = CASE WHEN e.state = 'aside' THEN nullif(e.last_outcome, 'overtaken') ELSE e.last_outcome END
    WHERE e.ctid = ANY (ARRAY(
      SELECT (SELECT k.ctid FROM {schema}.queue k WHERE k.consumer = consumer AND k.lane = lanes[n] AND k.id = ids[n])
      FROM generate_series(1, cardinality(ids)) n))
    RETURNING e.lane, e.id, e.state)
  SELECT array_agg(first.lane) AS lanes, array_agg(first.id) AS heads INTO opened
  FROM (
    SELECT m.lane, min(m.id) AS id
    FROM moved m
    WHERE m.state IN ('new', 'suspect', 'dead')
    GROUP BY m.lane
    ORDER BY m.lane) first;

  PERFORM {schema}.queue_open_lanes(consumer, opened.lanes, opened.heads);
  PERFORM {schema}.queue_advance(consumer, touched);
  PERFORM pg_notify('postbox_queue', consumer);

  RETURN CASE WHEN cardinality(ids) = events_max THEN lanes[events_max] END;
END $body$;
