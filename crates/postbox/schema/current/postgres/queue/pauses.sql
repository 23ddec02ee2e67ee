-- A handler that knows of an outage or a quota pauses its consumer. No worker then gets an event until the time has passed, or
-- `postbox resume` has ended the pause. The handler's event uses no attempt. It goes behind all due events, so that it cannot
-- pause the consumer for ever.

-- Pauses the consumer of an open lease. Of two pauses, the later end counts.
CREATE FUNCTION {schema}.queue_pause(lease uuid, seconds double precision, reason text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  ends_at timestamptz := clock_timestamp() + seconds * interval '1 s';
  paused  text;
BEGIN
  UPDATE {schema}.queue_consumer c
  SET handler_paused_until = ends_at,
    handler_pause_reason = left(coalesce(nullif(reason, ''), 'the handler gave no reason'), 1000)
  WHERE (c.handler_paused_until < ends_at) IS NOT FALSE AND c.consumer = (
    SELECT s.consumer
    FROM {schema}.queue_lease s
    WHERE s.id = lease AND s.state = 'open')
  RETURNING c.consumer INTO paused;

  -- The other workers then return the leases that they have taken ahead.
  IF FOUND THEN
    PERFORM pg_notify('postbox_queue', paused);
  END IF;
END $body$;

-- For a worker in plain SQL. Like defer(), but all events of the consumer wait for `seconds`.
CREATE FUNCTION {schema}.pause_consumer(lease uuid, seconds double precision, reason text)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
BEGIN
  IF (seconds BETWEEN 0 AND 2592000) IS NOT TRUE THEN
    RAISE EXCEPTION 'seconds is %, but must be 0 to 2592000 (30 days)', seconds
      USING ERRCODE = 'PB012';
  END IF;

  PERFORM {schema}.queue_pause(lease, seconds, reason);
  RETURN {schema}.defer(lease, 0, reason);
END $body$;
