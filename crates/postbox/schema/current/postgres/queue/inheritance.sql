-- A new subscriber inherits the earlier events of the types that were new at its first declaration; see new_types.sql.
--
-- Those events stay in queue_future until a worker wants their type. They are then copied in pages, and become kept events
-- that return as in unhandled.sql. Each keeps its id, which is below all of the consumer's own. So that none can be overtaken
-- unnoticed, queue_mark_overtaken() also copies those of a lane that moves on.

-- Lists the types that a consumer can inherit. Sequence order cannot begin in the middle of an aggregate, and inherits none.
-- The caller has locked the receiver's row.
CREATE FUNCTION {schema}.queue_begin_inheritance(consumer text)
RETURNS void
LANGUAGE plpgsql
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  own_ids_from constant bigint := 100000000000;

  declared_at timestamptz := coalesce({schema}.queue_first_declared(consumer), now());
  newest      bigint;
BEGIN
  PERFORM
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer AND c.is_subscribed
    AND {schema}.queue_latest_option(consumer, 'relay') ->> 'order' IS DISTINCT FROM 'sequence';

  IF NOT FOUND THEN
    RETURN;
  END IF;

  SELECT max(f.id) INTO newest
  FROM {schema}.queue_future f;

  IF newest IS NULL THEN
    RETURN;
  END IF;

  -- Release 0.7.0 has numbered a consumer's events from 1.
  UPDATE {schema}.queue_receiver r
  SET last_id = r.last_id + own_ids_from
  WHERE r.consumer = consumer AND r.last_id < own_ids_from;

  IF FOUND THEN
    UPDATE {schema}.queue e
    SET id = e.id + own_ids_from
    WHERE e.consumer = consumer;

    UPDATE {schema}.queue_lane l
    SET head = l.head + own_ids_from
    WHERE l.consumer = consumer;
  END IF;

  PERFORM {schema}.queue_lock_counter(consumer);

  INSERT INTO {schema}.queue_unhandled AS u (consumer, event_type, aside_at, inherit_through)
  SELECT consumer, t.event_type, now(), newest
  FROM {schema}.queue_type t
  WHERE t.first_at > declared_at - interval '1 hour'
  ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
  SET aside_at = coalesce(u.aside_at, now()), inherit_through = newest;
END $body$;

-- Keeps those of these events that have the consumer's topics, and that it has not received. Returns their number. The caller
-- has locked the consumer's counter.
CREATE FUNCTION {schema}.queue_inherit_events(consumer text, event_ids uuid[])
RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_hashjoin = off
SET enable_mergejoin = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  patterns   text[];                             -- for LIKE; null for all topics
  is_ordered boolean;
  fresh      uuid[];
BEGIN
  SELECT array_agg(translate(regexp_replace(topic, '[%_\\]', '\\\&', 'g'), '*>', '%%')) INTO patterns
  FROM {schema}.queue_declaration d,
    jsonb_array_elements_text(
      CASE d.options::jsonb -> 'topics' WHEN 'null' THEN '["*"]' ELSE d.options::jsonb -> 'topics' END) topic
  WHERE d.consumer = consumer;

  SELECT c.is_ordered INTO is_ordered
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  WITH accepted AS (
    INSERT INTO {schema}.inbox AS i (event_id, consumer, digest)
    SELECT f.event_id, consumer, f.digest
    FROM {schema}.queue_future f
    WHERE f.event_id = ANY (event_ids) AND (patterns IS NULL OR f.topic LIKE ANY (patterns))
    ORDER BY f.event_id
    ON CONFLICT DO NOTHING
    RETURNING i.event_id)
  SELECT array_agg(a.event_id) INTO fresh
  FROM accepted a;

  INSERT INTO {schema}.queue (
    consumer, id, event_id, lane, aggregate_lane, state, reason, error, is_raw, topic, event_type, aggregate_type,
    aggregate_id, aggregate_seq, schema_version, content_type, headers, payload, digest, published_at)
  SELECT
    consumer, f.id, f.event_id,
    CASE WHEN is_ordered THEN f.lane ELSE f.event_id END,
    CASE WHEN NOT is_ordered THEN nullif(f.lane, f.event_id) END,
    'aside', 'new_type', 'its type is new, so it is kept for a handler', false, f.topic, f.event_type, f.aggregate_type,
    f.aggregate_id, f.aggregate_seq, f.schema_version, f.content_type, f.headers, f.payload, f.digest,
    coalesce(f.published_at, f.stored_at)
  FROM {schema}.queue_future f
  WHERE f.event_id = ANY (fresh);

  RETURN coalesce(cardinality(fresh), 0);
END $body$;

-- Inherits up to 2,000 events of these types, or of all if `types` is null. Returns whether none is left. Until then, the
-- caller must lease nothing. It must not have locked a lane that the stream may wait for.
CREATE FUNCTION {schema}.queue_inherit_page(consumer text, types text[])
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  first_lane constant uuid := '00000000-0000-0000-0000-000000000000';

  room      integer := 2000;
  inherited bigint := 0;
  pending   record;
  page      record;
BEGIN
  PERFORM
  FROM {schema}.queue_unhandled u
  WHERE u.consumer = consumer AND u.inherit_through IS NOT NULL AND (u.event_type = ANY (types)) IS NOT FALSE;

  IF NOT FOUND THEN
    RETURN true;
  END IF;

  -- The stream goes first.
  PERFORM
  FROM {schema}.queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    RETURN false;
  END IF;

  PERFORM {schema}.queue_lock_counter(consumer);

  FOR pending IN
    SELECT u.ctid, u.event_type, u.inherit_through, u.inherited_lane, u.inherited_id
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND u.inherit_through IS NOT NULL AND (u.event_type = ANY (types)) IS NOT FALSE
  LOOP
    SELECT count(*)::integer AS size,
      array_agg(f.event_id) FILTER (WHERE f.id <= pending.inherit_through) AS event_ids,
      array_agg(f.lane) AS lanes,
      array_agg(f.id) AS ids
    INTO page
    FROM (
      SELECT f.event_id, f.lane, f.id
      FROM {schema}.queue_future f
      WHERE f.event_type = pending.event_type COLLATE "C"
        AND (f.lane, f.id) > (coalesce(pending.inherited_lane, first_lane), coalesce(pending.inherited_id, 0))
      ORDER BY f.lane, f.id
      LIMIT room) f;

    inherited := inherited + {schema}.queue_inherit_events(consumer, page.event_ids);
    room := room - page.size;

    UPDATE {schema}.queue_unhandled u
    SET inherit_through = CASE WHEN room = 0 THEN u.inherit_through END,
      inherited_lane = CASE WHEN room = 0 THEN page.lanes[page.size] END,
      inherited_id = CASE WHEN room = 0 THEN page.ids[page.size] END
    WHERE u.ctid = pending.ctid;

    EXIT WHEN room = 0;
  END LOOP;

  UPDATE {schema}.queue_receiver r
  SET received = r.received + inherited
  WHERE r.consumer = consumer;

  -- A worker would take an empty reply for an empty queue, and wait.
  PERFORM pg_notify('postbox_queue', consumer)
  WHERE room = 0;

  RETURN room > 0;
END $body$;
