-- Waiting together while a handler's dependency is down.
--
-- A type waits once 16 of its events have failed their first attempt in a row, each in another lane. Retries do not count,
-- because those of a few bad events follow each other when the queue is quiet. A request to try later counts as a failure, and a
-- permanent error does not. Workers then park the lanes that begin with that type, which uses no attempt. One lane at a time runs
-- as a probe, and any success of the type ends the wait.
--
-- A parked lane is due in the ninth millennium. Each type has two days there: one for the events that have not failed, and
-- one for those that have. Within its day, a lane keeps the order in which it was parked.

-- The start of the type's first day.
CREATE FUNCTION {schema}.queue_parked_at(event_type text)
RETURNS timestamptz
LANGUAGE sql STABLE
AS $body$
  SELECT timestamptz '8000-01-01 UTC' + (hashtextextended($1, 0) & 131071) * interval '48 hours'
$body$;

-- Counts the failure of an event that ran alone. The caller has locked the consumer's counter.
CREATE FUNCTION {schema}.queue_note_failure(consumer text, lane uuid, id bigint)
RETURNS void
LANGUAGE sql
AS $body$
  INSERT INTO {schema}.queue_outage AS o (consumer, event_type, lanes, lane, id)
  SELECT $1, left(e.event_type, 255), ARRAY[$2], $2, $3
  FROM {schema}.queue e
  WHERE e.consumer = $1 AND e.lane = $2 AND e.id = $3
    AND (e.attempts <= 1 OR EXISTS (
      SELECT
      FROM {schema}.queue_outage w
      WHERE w.consumer = $1 AND w.event_type = left(e.event_type, 255) AND w.since IS NOT NULL))
  ON CONFLICT ON CONSTRAINT queue_outage_pkey DO UPDATE
  SET lanes = CASE WHEN o.since IS NULL THEN array_remove(o.lanes, $2) || $2 ELSE o.lanes END,
    since = coalesce(o.since, CASE WHEN cardinality(array_remove(o.lanes, $2)) >= 15 THEN now() END),
    lane = $2,
    id = $3,
    failed_at = now(),
    probe = nullif(o.probe, $2)
$body$;

-- Forgets the failures of these types, of each of which an event was applied.
CREATE FUNCTION {schema}.queue_note_success(consumer text, event_types text[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  has_waited boolean;
BEGIN
  SELECT bool_or(o.since IS NOT NULL) INTO has_waited
  FROM {schema}.queue_outage o
  WHERE o.consumer = consumer AND o.event_type = ANY (event_types);

  IF has_waited IS NULL THEN
    RETURN;
  END IF;

  PERFORM {schema}.queue_lock_counter(consumer);

  DELETE FROM {schema}.queue_outage o
  WHERE o.consumer = consumer AND o.event_type = ANY (event_types);

  IF has_waited THEN
    PERFORM {schema}.queue_review_outages(consumer);
    PERFORM pg_notify('postbox_queue', consumer);
  END IF;
END $body$;

-- Parks a locked lane if the type of its first event waits, and the lane is not the probe. Returns whether it has.
CREATE FUNCTION {schema}.queue_park(event {schema}.queue)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
DECLARE
  parked_at timestamptz;
BEGIN
  -- A day has room for a wait of 1,000 days.
  SELECT {schema}.queue_parked_at(o.event_type) + greatest(clock_timestamp() - o.since, '0') / 1000 INTO parked_at
  FROM {schema}.queue_outage o
  WHERE o.consumer = event.consumer AND o.event_type = left(event.event_type, 255)
    AND o.since IS NOT NULL
    AND o.probe IS DISTINCT FROM event.lane;

  IF NOT FOUND THEN
    RETURN false;
  END IF;

  UPDATE {schema}.queue_lane l
  SET due_at = parked_at + CASE WHEN event.retry_at IS NULL THEN interval '0' ELSE interval '24 hours' END
  WHERE l.consumer = event.consumer AND l.lane = event.lane;

  RETURN true;
END $body$;

-- Makes one parked lane due, unless the last probe is still running or began within about a second.
--
-- An event that has failed gets another attempt only after a pause, which grows from three seconds to a minute. The other
-- probes take the oldest or the newest event that has not failed, so that a run of bad events cannot hide the good ones.
CREATE FUNCTION {schema}.queue_probe(outage {schema}.queue_outage)
RETURNS void
LANGUAGE plpgsql
AS $body$
DECLARE
  unfailed_at timestamptz := {schema}.queue_parked_at(outage.event_type);
  failed_at   timestamptz := unfailed_at + interval '24 hours';
  pause       interval := least(greatest((now() - outage.since) / 10, '3 s'), '1 minute');
  chosen      uuid;
  is_retry    boolean := false;
BEGIN
  IF outage.probed_at > now() - interval '800 ms' OR (
    SELECT coalesce(l.due_at, now()) <= now()
    FROM {schema}.queue_lane l
    WHERE l.consumer = outage.consumer AND l.lane = outage.probe
  ) THEN
    RETURN;
  END IF;

  IF coalesce(outage.retried_at, outage.since) <= now() - pause THEN
    SELECT l.lane INTO chosen
    FROM {schema}.queue_lane l
    WHERE l.consumer = outage.consumer AND l.due_at >= failed_at AND l.due_at < failed_at + interval '24 hours'
    ORDER BY l.due_at
    LIMIT 1
    FOR UPDATE SKIP LOCKED;

    is_retry := FOUND;
  END IF;

  IF is_retry THEN
    NULL;
  ELSIF random() < 0.5 THEN
    SELECT l.lane INTO chosen
    FROM {schema}.queue_lane l
    WHERE l.consumer = outage.consumer AND l.due_at >= unfailed_at AND l.due_at < failed_at
    ORDER BY l.due_at
    LIMIT 1
    FOR UPDATE SKIP LOCKED;
  ELSE
    SELECT l.lane INTO chosen
    FROM {schema}.queue_lane l
    WHERE l.consumer = outage.consumer AND l.due_at >= unfailed_at AND l.due_at < failed_at
    ORDER BY l.due_at DESC
    LIMIT 1
    FOR UPDATE SKIP LOCKED;
  END IF;

  IF chosen IS NULL THEN
    RETURN;
  END IF;

  UPDATE {schema}.queue_lane l
  SET due_at = now()
  WHERE l.consumer = outage.consumer AND l.lane = chosen;

  UPDATE {schema}.queue_outage o
  SET probe = chosen, probed_at = now(), retried_at = CASE WHEN is_retry THEN now() ELSE o.retried_at END
  WHERE o.consumer = outage.consumer AND o.event_type = outage.event_type;
END $body$;

-- Starts the probes that are due, and releases up to 5,000 lanes of each type that no longer waits. Returns whether a parked
-- event is still owed an attempt. Failures count for ten minutes, so a wait also ends if no worker has probed for that long.
CREATE FUNCTION {schema}.queue_review_outages(consumer text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  first_day constant timestamptz := '8000-01-01 UTC';
  days_at   timestamptz := first_day;            -- the start of one type's two days
  due_at    timestamptz;
  outage    {schema}.queue_outage;
  is_owed   boolean := false;
BEGIN
  PERFORM
  FROM {schema}.queue_counter c
  WHERE c.consumer = consumer
    AND EXISTS (SELECT FROM {schema}.queue_outage o WHERE o.consumer = consumer)
  FOR UPDATE SKIP LOCKED;

  IF FOUND THEN
    DELETE FROM {schema}.queue_outage o
    WHERE o.consumer = consumer AND o.failed_at < now() - interval '10 minutes';

    FOR outage IN
      SELECT o.*
      FROM {schema}.queue_outage o
      WHERE o.consumer = consumer AND o.since IS NOT NULL
    LOOP
      PERFORM {schema}.queue_probe(outage);
    END LOOP;
  END IF;

  LOOP
    SELECT l.due_at INTO due_at
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.due_at >= days_at AND l.due_at < '8999-01-01'
    ORDER BY l.due_at
    LIMIT 1;
    EXIT WHEN NOT FOUND;

    days_at := date_bin('48 hours', due_at, first_day);

    PERFORM
    FROM {schema}.queue_outage o
    WHERE o.consumer = consumer AND o.since IS NOT NULL AND {schema}.queue_parked_at(o.event_type) = days_at;

    is_owed := is_owed OR NOT FOUND OR due_at < days_at + interval '24 hours';

    IF NOT FOUND THEN
      UPDATE {schema}.queue_lane
      SET due_at = now()
      WHERE ctid = ANY (ARRAY(
        SELECT l.ctid
        FROM {schema}.queue_lane l
        WHERE l.consumer = consumer AND l.due_at >= days_at AND l.due_at < days_at + interval '48 hours'
        ORDER BY l.due_at
        LIMIT 5000
        FOR UPDATE SKIP LOCKED));
    END IF;

    days_at := days_at + interval '48 hours';
  END LOOP;

  RETURN is_owed;
END $body$;
