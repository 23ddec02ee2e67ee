-- The libraries' one periodic call. It is dispatch(), together with all else that a worker has to report or to ask.

-- Completes the leases of handlers without a transaction. A lease that has ended meanwhile stays as it is.
CREATE FUNCTION {schema}.queue_finish(worker uuid, leases jsonb)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
SET lock_timeout = '5s'
AS $body$
#variable_conflict use_variable
DECLARE
  ids uuid[] := ARRAY(SELECT jsonb_array_elements_text(leases)::uuid);
BEGIN
  UPDATE {schema}.queue_lease s
  SET state = 'done', ended_at = clock_timestamp()
  WHERE s.id = ANY (ids) AND s.state = 'open' AND s.worker = worker;
END $body$;

-- Takes the arguments of dispatch(), and `report`, a JSON object whose keys are all optional:
--
--   done                 the leases whose handlers have succeeded without a transaction
--   with_transaction     running leases, which are lost if their transaction is gone
--   without_transaction  running leases, which are lost if they have ended
--   until_empty          true to ask for `is_drained`
--   strict               true to refuse a handler's own commit, whatever the consumer's policy is
--
-- `events` is as in dispatch(). `status` is a JSON object with `lost`, `is_drained`, and `lease_ms`, for which the
-- worker's leases are safe without another call. The first call, and one about every five seconds, also has `warnings`.
CREATE PROCEDURE {schema}.dispatch_leases(
  consumer     text,
  worker       text,
  name         text,
  concurrency  integer,
  held         text,
  max          integer,
  batch        integer,
  report       text,
  INOUT events text DEFAULT NULL,
  INOUT status text DEFAULT NULL
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given    jsonb := report;
  lease    text;
  is_lost  boolean;
  lost     text[] := '{}';
  drained  boolean;
  lease_ms bigint;
  seen_at  timestamptz;
  revised  boolean;
  warnings json;
BEGIN
  IF given #> '{with_transaction,0}' IS NOT NULL THEN
    FOREACH lease IN ARRAY ARRAY(SELECT jsonb_array_elements_text(given -> 'with_transaction')) LOOP
      CALL {schema}.check_lease(lease, is_lost);
      lost := CASE WHEN is_lost THEN lost || lease ELSE lost END;
    END LOOP;
  END IF;

  -- The call's own transaction usually serves.
  IF current_setting('transaction_isolation') <> 'read committed' OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;

  -- A change to the declarations can make events return in this call, and its reply must say so.
  SELECT c.lease_ms, w.seen_at, w.id IS NULL OR w.revision <> c.revision INTO lease_ms, seen_at, revised
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = worker::uuid
  WHERE c.consumer = consumer;

  -- A worker that ends when the queue is empty would never have run for five minutes.
  IF seen_at IS NULL AND given -> 'until_empty' IS DISTINCT FROM 'true' THEN
    PERFORM {schema}.queue_skip_downtime(consumer);
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;

  -- A completion must be durable before the aggregate's next event runs. All else can be repeated, as in dispatch().
  IF given #> '{done,0}' IS NOT NULL THEN
    PERFORM {schema}.queue_finish(worker::uuid, given -> 'done');
  ELSE
    SET LOCAL synchronous_commit = off;
  END IF;

  IF given -> 'strict' = 'true' THEN
    SET LOCAL postbox.strict = 'on';
  END IF;

  events := {schema}.queue_dispatch(consumer, worker::uuid, name, concurrency, held, max, batch);

  IF given #> '{without_transaction,0}' IS NOT NULL THEN
    SET LOCAL enable_seqscan = off;

    lost := lost || ARRAY(
      SELECT running.id
      FROM jsonb_array_elements_text(given -> 'without_transaction') running (id)
      WHERE consumer IS DISTINCT FROM (
        SELECT s.consumer
        FROM {schema}.queue_lease s
        WHERE s.id = running.id::uuid AND s.state = 'open'));
  END IF;

  IF given -> 'until_empty' = 'true' THEN
    drained := events = '[]' AND held::jsonb = '{}' AND {schema}.is_drained(consumer) AND NOT EXISTS (
      SELECT
      FROM {schema}.queue_worker w
      JOIN {schema}.queue_consumer c ON c.consumer = w.consumer AND c.event_types IS NOT NULL AND NOT c.is_paused
      CROSS JOIN {schema}.queue_returning(w.consumer, w.event_types::jsonb, w.started_at)
      WHERE w.consumer = consumer AND w.id = worker::uuid);
  END IF;

  IF revised OR now() - seen_at > interval '900 ms' AND date_bin('5 s', now(), 'epoch') > seen_at THEN
    SELECT coalesce(json_agg(w), '[]') INTO warnings
    FROM {schema}.queue_warnings(consumer, worker::uuid) w;
  END IF;

  -- The stored heartbeat can be 900 ms older than this call.
  status := json_strip_nulls(json_build_object(
    'lost', lost,
    'is_drained', drained IS TRUE,
    'lease_ms', greatest(lease_ms, 3000) - 900,
    'warnings', warnings));
  COMMIT;
END $body$;
