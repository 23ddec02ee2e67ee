-- The start of a new consumer, which may have taken over an older one's handlers. Both would then apply each event.
--
-- Once a database has applied its first event, a new consumer therefore waits for an answer if it shares an event type with
-- an older one, unless one process or one file has both with that type. `postbox consumers rename` answers, and so does a
-- declaration in SQL, as from `postbox consumers add`.

-- When a consumer was first declared, or null if it never was.
CREATE FUNCTION {schema}.queue_first_declared(consumer text)
RETURNS timestamptz
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN (
    SELECT to_timestamp(min(d.first_us) / 1e6)
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer);
END $body$;

-- The value of an option in the latest declaration that has it, or null.
CREATE FUNCTION {schema}.queue_latest_option(consumer text, key text)
RETURNS jsonb
LANGUAGE sql STABLE
AS $body$
  SELECT value
  FROM {schema}.queue_declaration d, jsonb_extract_path(d.options::jsonb, $2) value
  WHERE d.consumer = $1 AND value <> '[]'
  ORDER BY d.declared_us DESC
  LIMIT 1
$body$;

-- Whether `older` is still in use, and may have given handlers to the consumer. A process or a file that has declared both
-- shows that it has not, unless `older` lacks one of their shared types there.
CREATE FUNCTION {schema}.queue_may_replace(consumer text, older text)
RETURNS boolean
LANGUAGE sql STABLE
AS $body$
  WITH beside AS (
    SELECT other.options::jsonb -> 'event_types' AS types
    FROM {schema}.queue_declaration own
    JOIN {schema}.queue_declaration other ON other.options::jsonb -> 'process' = own.options::jsonb -> 'process'
    WHERE own.consumer = $1 AND other.consumer = $2)
  SELECT EXISTS (
    SELECT
    FROM {schema}.queue_consumer c
    WHERE c.consumer = $2 AND c.renamed_to IS NULL AND (c.is_subscribed OR {schema}.queue_first_declared($2) IS NOT NULL)
  ) AND (NOT EXISTS (SELECT FROM beside) OR EXISTS (
    SELECT
    FROM {schema}.queue_consumer c, jsonb_array_elements_text(c.event_types::jsonb) name
    WHERE c.consumer = $1 AND {schema}.queue_wants($2, name)
      AND NOT (SELECT bool_or(b.types = 'null' OR b.types @> to_jsonb(name)) FROM beside b)))
$body$;

-- How many event types both consumers want. Two consumers of one broker share none unless they may share a topic.
CREATE FUNCTION {schema}.queue_count_shared(consumer text, older text)
RETURNS bigint
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
DECLARE
  own_topics   jsonb := nullif({schema}.queue_latest_option(consumer, 'topics'), 'null');
  other_topics jsonb := nullif({schema}.queue_latest_option(older, 'topics'), 'null');
BEGIN
  IF {schema}.queue_latest_option(consumer, 'broker') = {schema}.queue_latest_option(older, 'broker')
    AND (own_topics || other_topics)::text !~ '[*>]'
    AND NOT EXISTS (
      SELECT
      FROM jsonb_array_elements(own_topics) topic
      WHERE other_topics @> topic)
  THEN
    RETURN 0;
  END IF;

  -- No list can have the type `*`, so only a consumer of all types wants it.
  RETURN (
    SELECT count(DISTINCT name)
    FROM {schema}.queue_consumer c, jsonb_array_elements_text(coalesce(c.event_types, '[]')::jsonb || '["*"]') name
    WHERE c.consumer IN (consumer, older) AND {schema}.queue_wants(consumer, name) AND {schema}.queue_wants(older, name));
END $body$;

-- The older consumer for which a new one must wait, or null. Of several, it is the one that shares the most types.
CREATE FUNCTION {schema}.queue_find_older(consumer text)
RETURNS text
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
DECLARE
  declared_at timestamptz := {schema}.queue_first_declared(consumer);
  is_answered boolean;
  is_asked    boolean;
BEGIN
  is_answered := EXISTS (
    SELECT
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer AND d.kind = 'sql');

  -- Until its lease is closed, only that lease shows that an event was applied.
  is_asked := EXISTS (SELECT FROM {schema}.queue_consumer c WHERE c.consumer = consumer AND c.may_replace IS NOT NULL)
    OR EXISTS (SELECT FROM {schema}.queue_counter n WHERE n.first_applied_at < declared_at)
    OR EXISTS (SELECT FROM {schema}.queue_lease s WHERE s.state = 'done' AND s.ended_at < declared_at);

  IF is_answered OR NOT is_asked THEN
    RETURN NULL;
  END IF;

  RETURN (
    SELECT c.consumer
    FROM {schema}.queue_consumer c
    CROSS JOIN {schema}.queue_first_declared(c.consumer) older (declared)
    CROSS JOIN {schema}.queue_count_shared(consumer, c.consumer) shared (types)
    WHERE c.consumer <> consumer
      AND c.may_replace IS NULL
      AND (older.declared < declared_at) IS NOT FALSE
      AND shared.types > 0
      AND {schema}.queue_may_replace(consumer, c.consumer)
    ORDER BY shared.types DESC, older.declared NULLS FIRST, c.consumer
    LIMIT 1);
END $body$;

-- Returns whether workers may get the consumer's events. It first starts a new consumer unless that must wait, and goes on
-- with a change of the consumer's order. The caller must not have locked a lane.
CREATE FUNCTION {schema}.queue_admit(consumer text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = on
SET enable_sort = on
AS $body$
#variable_conflict use_variable
DECLARE
  own       {schema}.queue_consumer;
  older     text;
  next_lane uuid;
BEGIN
  SELECT c.* INTO own
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  IF NOT own.is_new AND own.may_replace IS NULL AND own.regroup_from IS NULL THEN
    RETURN true;
  ELSIF own.may_replace IS NOT NULL AND own.may_replace = {schema}.queue_find_older(consumer) THEN
    RETURN false;
  END IF;

  PERFORM
  FROM {schema}.queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE;

  -- A migration can hold this lock for long. The next call then tries again.
  SELECT c.* INTO own
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    RETURN false;
  END IF;

  -- A backfill relies on the lanes in which it has found the events.
  next_lane := own.regroup_from;
  IF next_lane IS NOT NULL AND NOT own.is_backfilling THEN
    next_lane := {schema}.queue_regroup(consumer, own.is_ordered, next_lane);
  END IF;

  IF own.is_new OR own.may_replace IS NOT NULL THEN
    older := {schema}.queue_find_older(consumer);
  END IF;

  IF own.is_new AND older IS NULL THEN
    PERFORM {schema}.queue_begin_inheritance(consumer);
  END IF;

  UPDATE {schema}.queue_consumer c
  SET is_new = own.is_new AND older IS NOT NULL,
    may_replace = older,
    regroup_from = next_lane,
    revision = c.revision + (older IS DISTINCT FROM own.may_replace)::integer
  WHERE c.consumer = consumer;

  RETURN older IS NULL AND next_lane IS NULL;
END $body$;
