-- A worker that runs until the queue is empty applies what was committed before it began, or ends with the obstacle.

-- The state of the stream `main`. `is_behind` says whether it has yet to send an event from before `moment`, and is only
-- looked up if that is not null. All are null without an outbox. It runs as its owner, who may read the relays' tables.
CREATE FUNCTION {schema}.queue_inspect_stream(
  moment             timestamptz,
  OUT has_other_sink boolean,
  OUT is_behind      boolean,
  OUT has_relay      boolean,
  OUT is_paused      boolean,
  OUT is_failing     boolean
)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $body$
BEGIN
  IF to_regclass($name${schema}.lease$name$) IS NULL THEN
    RETURN;
  END IF;

  -- A relay that prints, or that also fills queues in other databases, still serves the subscribers.
  SELECT bool_or(l.named AND l.destinations::jsonb #>> '{reports,-1,destination}' !~ '^(queue|stdout)'),
    bool_and(l.owner IS NOT NULL AND l.until > now()),
    bool_or(l.error IS NOT NULL)
  INTO has_other_sink, has_relay, is_failing
  FROM {schema}.lease l
  WHERE l.stream = 'main';

  IF moment IS NULL THEN
    RETURN;
  ELSIF has_relay IS NULL THEN
    has_relay := false;
    is_behind := EXISTS (SELECT FROM {schema}.outbox o WHERE greatest(o.created_at, o.available_at) <= moment);
    RETURN;
  END IF;

  SELECT bool_or(statement_timestamp() - g.oldest_pending <= moment) INTO is_behind
  FROM {schema}.lag g
  WHERE g.stream = 'main';

  SELECT a.verb = 'pause' INTO is_paused
  FROM {schema}.act a
  WHERE a.stream = 'main' AND a.verb IN ('pause', 'resume')
  ORDER BY a.id DESC
  LIMIT 1;
EXCEPTION
  -- Tables that the owner may not read, or that lack these columns, belong to somebody else or to an older outbox.
  WHEN insufficient_privilege OR undefined_table OR undefined_column THEN
    RETURN;
END $body$;

-- Every worker needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION {schema}.queue_inspect_stream(timestamptz) TO PUBLIC;

-- Whether events from before the worker's start are still on their way to it, or else the obstacle that keeps them away.
-- Processes start at about the same time, so an obstacle counts only after a while.
CREATE FUNCTION {schema}.queue_await_events(consumer text, worker uuid, OUT must_wait boolean, OUT obstacle text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  own      record;
  origin   record;
  stream   record;
  receiver record;
BEGIN
  must_wait := false;

  -- A worker of release 0.7.0 would take an obstacle for success.
  SELECT now() - w.started_at AS age, w.started_at, w.delivered_at, c.is_subscribed,
    c.is_paused OR c.handler_paused_until > now() AS is_paused
  INTO own
  FROM {schema}.queue_worker w
  JOIN {schema}.queue_consumer c ON c.consumer = consumer
  JOIN {schema}.queue_declaration d ON d.consumer = consumer AND d.declarer = worker
  WHERE w.consumer = consumer AND w.id = worker AND d.options::jsonb -> 'order' IS NOT NULL;

  -- An old name stores no declaration.
  IF NOT FOUND AND NOT EXISTS (SELECT FROM {schema}.queue_consumer c WHERE c.consumer = consumer AND c.renamed_to IS NOT NULL) THEN
    RETURN;
  END IF;

  SELECT m.text INTO obstacle
  FROM {schema}.queue_mistakes(consumer, NULL) m
  WHERE m.code IN ('copy', 'moved', 'old_name', 'waits', 'other_sink')
  LIMIT 1;

  IF obstacle IS NOT NULL OR own.is_paused THEN
    must_wait := (obstacle IS NOT NULL AND own.age < interval '4 s') IS TRUE;
    obstacle := CASE WHEN NOT must_wait THEN obstacle END;
    RETURN;
  END IF;

  SELECT bool_or(d.options::jsonb -> 'streams' @> '"main"') AS has_stream,
    bool_or(d.options::jsonb -> 'broker' IS NOT NULL) AS has_receiver
  INTO origin
  FROM {schema}.queue_declaration d
  WHERE d.consumer = consumer AND d.kind = 'file' AND d.live_until_us > extract(epoch FROM now()) * 1000000;

  IF own.delivered_at IS NULL THEN
    stream := {schema}.queue_inspect_stream(CASE WHEN own.is_subscribed OR origin.has_stream THEN own.started_at END);

    IF stream.is_behind THEN
      obstacle := format('consumer %s cannot get the events that wait in the outbox, because ', {schema}.queue_quote(consumer))
        || CASE
          WHEN stream.is_paused THEN 'stream main is paused; hint: run `postbox resume main`'
          WHEN NOT stream.has_relay AND own.age > interval '10 s' THEN
            'no relay runs; hint: start this program with `postbox run -- COMMAND`, or run `postbox relay` beside it'
          WHEN stream.is_failing AND own.age > interval '1 minute' THEN 'stream main fails; hint: `postbox status` says why'
        END;
      must_wait := obstacle IS NULL;
      RETURN;
    END IF;

    own.delivered_at := clock_timestamp();

    UPDATE {schema}.queue_worker w
    SET delivered_at = own.delivered_at
    WHERE w.consumer = consumer AND w.id = worker;
  END IF;

  IF origin.has_receiver THEN
    SELECT r.error, n.caught_up_us INTO receiver
    FROM {schema}.queue_receiver r
    LEFT JOIN {schema}.queue_counter n ON n.consumer = r.consumer
    WHERE r.consumer = consumer;

    must_wait := (receiver.caught_up_us > extract(epoch FROM own.delivered_at) * 1000000) IS NOT TRUE;

    IF must_wait AND receiver.error IS NOT NULL AND own.age > interval '1 minute' THEN
      obstacle := format('the receiver of consumer %s cannot read its broker: %s', {schema}.queue_quote(consumer), receiver.error);
      must_wait := false;
    END IF;
  END IF;
END $body$;
