-- Events of a type that is new. A handler for such a type is probably on its way, so nobody ignores them yet.
--
-- A type is new for one hour from its first event. A consumer that does not want the type keeps its events in the state
-- `aside`, for the reason `new_type`, and they return as in unhandled.sql. For the consumers that do not exist yet, the stream
-- `main` also stores them in queue_future; see inheritance.sql.

CREATE FUNCTION {schema}.queue_is_new_type(event_type text)
RETURNS boolean
LANGUAGE sql STABLE
AS $body$
  SELECT EXISTS (
    SELECT
    FROM {schema}.queue_type t
    WHERE t.event_type = $1 AND t.first_at > now() - interval '1 hour')
$body$;

-- Lets the workers know that a consumer keeps events of these types.
CREATE FUNCTION {schema}.queue_note_kept(consumer text, types text[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  PERFORM {schema}.queue_lock_counter(consumer);

  INSERT INTO {schema}.queue_unhandled AS u (consumer, event_type, aside_at)
  SELECT DISTINCT consumer, name, now()
  FROM unnest(types) name
  ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
  SET aside_at = now()
  WHERE u.aside_at IS NULL;
END $body$;

-- Ignores some of the kept events whose type is no longer new, and is still not wanted. It goes by `retry_at`, which only an
-- event that has stepped aside has, because release 0.7.0 moves a consumer's events without their `reason`.
CREATE FUNCTION {schema}.queue_drop_kept(consumer text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  events_max CONSTANT integer := 5000;

  -- A variable would otherwise take the collation of the argument, and not that of the index.
  this    text COLLATE "default";
  dropped uuid[];
BEGIN
  FOR this IN
    SELECT u.event_type
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer
      AND u.aside_at IS NOT NULL
      AND NOT {schema}.queue_is_new_type(u.event_type)
      AND NOT {schema}.queue_wants(u.consumer, u.event_type)
  LOOP
    PERFORM {schema}.queue_lock_counter(consumer);

    -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the index.
    WITH deleted AS (
      DELETE FROM {schema}.queue
      WHERE ctid = ANY (ARRAY(
        SELECT e.ctid
        FROM {schema}.queue e
        WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type BETWEEN this AND this AND e.retry_at IS NULL
        ORDER BY e.event_type
        LIMIT events_max
        FOR UPDATE SKIP LOCKED))
      RETURNING event_id)
    SELECT coalesce(array_agg(d.event_id), '{}') INTO dropped
    FROM deleted d;

    INSERT INTO {schema}.queue_ignored (consumer, event_id, event_type)
    SELECT consumer, unnest(dropped), this
    ON CONFLICT DO NOTHING;

    PERFORM {schema}.queue_count(consumer, 0, cardinality(dropped));

    DELETE FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = this AND (
      SELECT e.id
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type BETWEEN this AND this
      ORDER BY e.event_type
      LIMIT 1) IS NULL;
  END LOOP;
END $body$;
