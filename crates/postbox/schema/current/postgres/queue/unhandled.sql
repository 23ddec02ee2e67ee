-- Events for which a worker has no handler.
--
-- An event of a type that the consumer does not list is ignored, unless that type is new; see new_types.sql. Any other is
-- never deleted. It waits in its lane, and uses no attempt; see resting.sql. Once its type has had no handler for five minutes,
-- it steps aside, so that the lane goes on. It returns to its place in the lane when a worker has a handler. If a newer event of
-- the lane has been applied meanwhile, it is late, and returns as a dead event that blocks nothing.

-- Takes the lock that guards queue_unhandled. The caller must not wait for a lane afterwards.
CREATE FUNCTION {schema}.queue_lock_counter(consumer text)
RETURNS void
LANGUAGE sql
AS $body$
  INSERT INTO {schema}.queue_counter AS c (consumer)
  VALUES ($1)
  ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
  SET ignored = c.ignored
  WHERE false
$body$;

-- Records that an event has found no handler, and returns whether it must step aside.
CREATE FUNCTION {schema}.queue_note_unhandled(
  consumer    text,
  event_type  text,
  lane        uuid,
  id          bigint,
  is_reported boolean,
  may_wait    boolean
)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  since timestamptz;
BEGIN
  PERFORM {schema}.queue_lock_counter(consumer);

  -- The time counts only while the event that started it has no handler.
  SELECT u.since INTO since
  FROM {schema}.queue_unhandled u
  WHERE u.consumer = consumer AND u.event_type = event_type AND (
    SELECT e.state = 'aside' OR e.state = 'suspect' AND e.last_outcome = 'unhandled'
    FROM {schema}.queue e
    WHERE e.consumer = consumer AND e.lane = u.lane AND e.id = u.id);

  IF NOT FOUND THEN
    INSERT INTO {schema}.queue_unhandled (consumer, event_type, lane, id, is_reported)
    VALUES (consumer, event_type, lane, id, is_reported)
    ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
    SET since = now(), lane = excluded.lane, id = excluded.id, is_reported = excluded.is_reported;
  END IF;

  IF may_wait AND (since IS NULL OR since > now() - interval '5 minutes') THEN
    RETURN false;
  END IF;

  -- A worker that has started since the last event stepped aside must get its turn first; see queue_returning().
  UPDATE {schema}.queue_unhandled u
  SET aside_at = now(), is_reported = is_reported
  WHERE u.consumer = consumer AND u.event_type = event_type AND NOT EXISTS (
    SELECT
    FROM {schema}.queue_worker w
    WHERE w.consumer = consumer
      AND w.started_at > u.aside_at
      AND w.seen_at > now() - interval '15 s'
      AND (w.event_types::jsonb @> to_jsonb(event_type)) IS NOT FALSE);

  RETURN FOUND;
END $body$;

-- Takes the time in which no worker ran out of the five minutes. An event's retry_at says when a worker last met it.
CREATE FUNCTION {schema}.queue_skip_downtime(consumer text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
#variable_conflict use_variable
BEGIN
  PERFORM {schema}.queue_lock_counter(consumer)
  FROM {schema}.queue_unhandled u
  WHERE u.consumer = consumer AND u.aside_at IS NULL
  LIMIT 1;

  IF FOUND THEN
    UPDATE {schema}.queue_unhandled u
    SET since = least(now(), u.since + (
      SELECT now() - e.retry_at
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = u.lane AND e.id = u.id))
    WHERE u.consumer = consumer AND u.aside_at IS NULL;
  END IF;
END $body$;

-- Ignores or keeps the first event of a locked lane, or lets it wait or step aside. `report` is the error of a worker that
-- got the event, and null if the caller does not take its version. Returns false if the event is left for another worker instead.
CREATE FUNCTION {schema}.queue_pass_over(consumer text, lane uuid, id bigint, report text)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  event       record;
  listed      jsonb;
  takers      record;
  may_wait    boolean;
  steps_aside boolean := false;
  rests       boolean;
BEGIN
  SELECT e.ctid, e.event_id, e.event_type, e.schema_version INTO event
  FROM {schema}.queue e
  WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;

  IF NOT FOUND THEN
    RETURN true;
  END IF;

  takers := {schema}.queue_find_takers(consumer, event.event_type, event.schema_version);

  IF takers.has_taker AND report IS NULL THEN
    RETURN false;
  END IF;

  IF NOT {schema}.queue_wants(consumer, event.event_type) THEN
    IF {schema}.queue_is_new_type(event.event_type) THEN
      UPDATE {schema}.queue e
      SET state = 'aside', reason = 'new_type', retry_at = NULL, last_outcome = NULL,
        error = 'its type is new, so it is kept for a handler'
      WHERE e.ctid = event.ctid;

      PERFORM {schema}.queue_advance(consumer, ARRAY[lane]);
      PERFORM {schema}.queue_note_kept(consumer, ARRAY[event.event_type]);
      RETURN true;
    END IF;

    DELETE FROM {schema}.queue e
    WHERE e.ctid = event.ctid;

    INSERT INTO {schema}.queue_ignored (consumer, event_id, event_type)
    VALUES (consumer, event.event_id, left(event.event_type, 255))
    ON CONFLICT ON CONSTRAINT queue_ignored_pkey DO UPDATE
    SET ignored_at = now();

    PERFORM {schema}.queue_advance(consumer, ARRAY[lane]);
    PERFORM {schema}.queue_count(consumer, 0, 1);
    RETURN true;
  END IF;

  -- If a worker has declared the type, only the event's version lacks a handler, and the event keeps waiting.
  IF NOT takers.has_handler AND length(event.event_type) BETWEEN 1 AND 255 THEN
    SELECT nullif(c.event_types, '[]') INTO listed
    FROM {schema}.queue_consumer c
    WHERE c.consumer = consumer;

    -- A file's first list must not hold up the consumer for each other type that the earlier file let in.
    may_wait := (listed @> to_jsonb(event.event_type)) IS NOT FALSE OR {schema}.queue_wants_all(consumer, false);
    steps_aside := {schema}.queue_note_unhandled(
      consumer, event.event_type, lane, id, report IS NOT NULL OR takers.gets_type, may_wait);
  END IF;

  -- Without a time that never comes, the commands of release 0.7.0 would take an event that is aside for a failed one.
  UPDATE {schema}.queue e
  SET state = CASE WHEN steps_aside THEN 'aside' ELSE 'suspect' END,
    reason = CASE WHEN steps_aside THEN 'no_handler' END,
    retry_at = CASE WHEN steps_aside THEN '9999-06-01' ELSE now() END,
    last_outcome = 'unhandled',
    error = CASE
      WHEN steps_aside THEN 'the event has stepped aside, and returns when a worker has a handler for its type'
      WHEN report IS NOT NULL THEN report
      WHEN takers.has_handler THEN format('no running worker has a handler for version %s of this type', event.schema_version)
      ELSE 'no running worker has a handler for this type'
    END
  WHERE e.ctid = event.ctid;

  IF steps_aside THEN
    PERFORM {schema}.queue_advance(consumer, ARRAY[lane]);
    RETURN true;
  END IF;

  rests := {schema}.queue_may_rest(consumer, event.event_type, event.schema_version) AND NOT EXISTS (
    SELECT
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = event.event_type AND u.lane = lane AND u.id = id
      AND NOT takers.has_handler);

  UPDATE {schema}.queue_lane l
  SET head = id,
    state = CASE WHEN rests THEN 'resting' ELSE 'scheduled' END,
    due_at = CASE WHEN rests THEN 'infinity' ELSE now() + interval '5 s' END,
    missing_type = CASE WHEN rests THEN event.event_type END,
    missing_version = CASE WHEN rests THEN event.schema_version END
  WHERE l.consumer = consumer AND l.lane = lane;
  RETURN true;
END $body$;

-- The unhandled types that a worker with these `types` takes back. Nothing says which handlers a worker has that declares
-- none, so each start of such a worker tries the events again.
CREATE FUNCTION {schema}.queue_returning(consumer text, types jsonb, started_at timestamptz)
RETURNS SETOF text
LANGUAGE sql STABLE
AS $body$
  SELECT u.event_type
  FROM {schema}.queue_unhandled u
  WHERE u.consumer = $1
    AND ($2 @> to_jsonb(u.event_type)) IS NOT FALSE
    AND ($2 IS NOT NULL OR {schema}.queue_wants($1, u.event_type))
    AND (NOT u.is_reported OR u.aside_at < $3)
$body$;

-- Marks the events that are outside a locked lane, and older than the event `applied`. The search ends at the newest one
-- that has the mark, because all before that one have it too.
CREATE FUNCTION {schema}.queue_mark_overtaken(consumer text, lane uuid, applied bigint)
RETURNS void
LANGUAGE plpgsql
SET enable_sort = off
AS $body$
#variable_conflict use_variable
DECLARE
  marked    bigint;
  inherited uuid[];
BEGIN
  -- The lane's events that the consumer has yet to inherit are overtaken too.
  SELECT array_agg(f.event_id) INTO inherited
  FROM {schema}.queue_unhandled u
  CROSS JOIN LATERAL (
    SELECT f.event_id
    FROM {schema}.queue_future f
    WHERE f.event_type = u.event_type COLLATE "C" AND f.lane = lane AND f.id <= least(u.inherit_through, applied)
      AND (
        SELECT true
        FROM {schema}.inbox i
        WHERE i.event_id = f.event_id AND i.consumer = consumer) IS NULL
    ORDER BY f.id) f
  WHERE u.consumer = consumer AND u.inherit_through IS NOT NULL;

  IF inherited IS NOT NULL THEN
    PERFORM {schema}.queue_lock_counter(consumer);
    PERFORM {schema}.queue_inherit_events(consumer, inherited);
  END IF;

  -- concat() keeps the planner from choosing queue_aside, in which it would read the entries of all lanes.
  SELECT e.id INTO marked
  FROM {schema}.queue e
  WHERE e.consumer = consumer AND e.lane = lane AND e.id < applied
    AND concat(e.state) = 'aside' AND e.last_outcome = 'overtaken' AND inherited IS NULL
  ORDER BY e.id DESC
  LIMIT 1;

  UPDATE {schema}.queue e
  SET last_outcome = 'overtaken'
  WHERE e.consumer = consumer AND e.lane = lane AND e.id > coalesce(marked, 0) AND e.id < applied
    AND concat(e.state) = 'aside';
END $body$;

-- Puts a lane's events of these types back into it, or makes them dead if they are late. They keep their ids, and so
-- their places. The lane must be locked and not leased, or else be missing while the receiver's row is locked.
CREATE FUNCTION {schema}.queue_return_lane(consumer text, lane uuid, types text[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  first_id bigint;
  has_late boolean;
BEGIN
  -- concat() keeps the planner from choosing queue_aside, in which it would read the entries of all lanes.
  WITH returned AS (
    UPDATE {schema}.queue e
    SET state = CASE e.last_outcome WHEN 'overtaken' THEN 'skipped' ELSE 'suspect' END,
      reason = NULL,
      retry_at = NULL,
      last_outcome = nullif(e.last_outcome, 'unhandled'),
      error = CASE e.last_outcome
        WHEN 'overtaken' THEN 'the event is late, because its aggregate moved on while it had no handler; hint: retry it if '
          || 'the handler accepts that order, and discard it otherwise'
      END
    WHERE e.consumer = consumer AND e.lane = lane AND concat(e.state) = 'aside' AND e.event_type = ANY (types)
    RETURNING e.id, e.state)
  SELECT min(r.id) FILTER (WHERE r.state = 'suspect'), bool_or(r.state = 'skipped') INTO first_id, has_late
  FROM returned r;

  IF first_id IS NOT NULL THEN
    PERFORM {schema}.queue_open_lanes(consumer, ARRAY[lane], ARRAY[first_id]);
  END IF;

  IF has_late THEN
    INSERT INTO {schema}.queue_counter AS c (consumer, late_at)
    VALUES (consumer, now())
    ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
    SET late_at = now()
    WHERE c.late_at IS DISTINCT FROM now();
  END IF;
END $body$;

-- Ends the wait of the events of these types, and returns those of up to `max` lanes for each type. Until all have
-- returned, the caller must also call queue_return_lane() for each lane that it leases.
CREATE FUNCTION {schema}.queue_return(consumer text, types text[], max integer)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  first_lane constant uuid := '00000000-0000-0000-0000-000000000000';
  unhandled  record;
  lanes      uuid[];
  this       uuid;
BEGIN
  -- A receiver may be adding one of the lanes, and waiting for another that the caller has locked.
  PERFORM
  FROM {schema}.queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    RETURN;
  END IF;

  PERFORM {schema}.queue_lock_counter(consumer);

  UPDATE {schema}.queue_lane
  SET due_at = now()
  WHERE ctid = ANY (ARRAY(
    SELECT l.ctid
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.due_at > now() AND l.due_at <= now() + interval '6 s' AND (
      SELECT e.last_outcome = 'unhandled' AND e.event_type = ANY (types)
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id = l.head)
    ORDER BY l.due_at
    FOR UPDATE SKIP LOCKED));

  FOR unhandled IN
    SELECT u.ctid, u.event_type, u.return_from
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = ANY (types)
  LOOP
    lanes := ARRAY(
      SELECT DISTINCT ON (e.event_type, e.lane) e.lane
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.state = 'aside'
        AND (e.event_type, e.lane) >= (unhandled.event_type, coalesce(unhandled.return_from, first_lane))
        AND e.event_type <= unhandled.event_type
      ORDER BY e.event_type, e.lane
      LIMIT max + 1);

    FOREACH this IN ARRAY lanes[:max] LOOP
      -- IS NOT NULL would let the planner choose the index of due lanes.
      PERFORM
      FROM {schema}.queue_lane l
      WHERE l.consumer = consumer AND l.lane = this AND num_nulls(l.due_at) = 0
      FOR UPDATE SKIP LOCKED;

      IF FOUND OR NOT EXISTS (
        SELECT
        FROM {schema}.queue_lane l
        WHERE l.consumer = consumer AND l.lane = this
      ) THEN
        PERFORM {schema}.queue_return_lane(consumer, this, types);
      END IF;
    END LOOP;

    -- After the last lane, another round looks for those that were leased.
    IF lanes = '{}' AND unhandled.return_from IS NULL THEN
      DELETE FROM {schema}.queue_unhandled u
      WHERE u.ctid = unhandled.ctid;
    ELSE
      UPDATE {schema}.queue_unhandled u
      SET since = now(), return_from = lanes[max + 1]
      WHERE u.ctid = unhandled.ctid;
    END IF;
  END LOOP;
END $body$;

-- Lists the types of the events that have stepped aside again, after a rename or after their rows were deleted.
CREATE FUNCTION {schema}.queue_find_aside(consumer text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  -- A variable would otherwise take the collation of the argument, and not that of the index.
  this text COLLATE "default" := '';
BEGIN
  LOOP
    SELECT e.event_type INTO this
    FROM {schema}.queue e
    WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type > this
    ORDER BY e.event_type
    LIMIT 1;
    EXIT WHEN NOT FOUND;

    PERFORM {schema}.queue_lock_counter(consumer);

    INSERT INTO {schema}.queue_unhandled AS u (consumer, event_type, aside_at)
    VALUES (consumer, this, now())
    ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
    SET aside_at = now(), is_reported = false
    WHERE u.aside_at IS NULL;
  END LOOP;
END $body$;
