-- The libraries' one periodic call. It takes leases, and carries all else that a worker has to report or to ask.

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

-- Takes up to `max` leases of up to `batch` events each, and is the heartbeat of `worker`, a random UUID.
--
-- `held` is a JSON object with each lease that the worker has not finished or ended. The value is the milliseconds that
-- its handler has run, or null while it waits. The worker's other leases return to the queue within a second, and at
-- once if `max` is 0.
--
-- `report` is a JSON object whose keys are all optional:
--
--   done                 the leases whose handlers have succeeded without a transaction
--   with_transaction     running leases, which are lost if their transaction is gone
--   without_transaction  running leases, which are lost if they have ended
--   until_empty          true to ask for `is_drained`
--   inline_max           the size in bytes above which the worker reads a payload itself; see payloads.sql
--
-- `events` is a JSON array of the leased events. `status` is a JSON object with `lost`, `is_drained`, and `lease_ms`, for
-- which the worker's leases are safe without another call. The first call, and one about every five seconds, also has
-- `warnings`. While a handler has paused the consumer, `paused` has the reason, and the worker returns the leases that it has
-- not started. Beside `is_drained`, `obstacle` says why the run has failed; see draining.sql.
--
-- `status` has `wait_ms` if a worker that listens has no reason to call for that long, unless it is notified or a lease
-- fails. The leases that it finishes meanwhile can wait for its next call.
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
  given    jsonb := coalesce(report, '{}');
  lease    text;
  is_lost  boolean;
  lost     text[] := '{}';
  drained  boolean;
  served   record;
  warnings jsonb;
  paused   text;
  awaited  record;
  obstacle text;
  setting  text;

  -- A worker that ends when the queue is empty would never have run for five minutes.
  skips_downtime boolean := NOT given @> '{"until_empty": true}';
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

  LOOP
    -- A completion must be durable before the aggregate's next event runs. If a server crash loses anything else, the
    -- next call repeats it. A handler's commit flushes this transaction too.
    IF given #> '{done,0}' IS NOT NULL THEN
      PERFORM {schema}.queue_finish(worker::uuid, given -> 'done');
    ELSE
      SET LOCAL synchronous_commit = off;
    END IF;

    setting := set_config('postbox.inline_max', coalesce(given ->> 'inline_max', ''), true);
    served := {schema}.queue_serve(consumer, worker::uuid, name, concurrency, held, max, batch, true, skips_downtime);
    events := served.events;
    EXIT WHEN events IS NOT NULL;

    -- This is the worker's first call.
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    PERFORM {schema}.queue_skip_downtime(consumer);
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    skips_downtime := false;
  END LOOP;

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

  -- A paused consumer's reply has no events, so a busy one saves this statement.
  IF events = '[]' AND served.wait_ms IS NULL THEN
    SELECT c.handler_pause_reason INTO paused
    FROM {schema}.queue_consumer c
    WHERE c.consumer = consumer AND c.handler_paused_until > now();
  END IF;

  -- The queue is read after the outbox, so that no event can pass between the two.
  IF given -> 'until_empty' = 'true' AND events = '[]' AND held::jsonb = '{}' THEN
    awaited := {schema}.queue_await_events(consumer, worker::uuid);
    obstacle := awaited.obstacle;

    drained := NOT awaited.must_wait AND NOT {schema}.queue_wake(consumer);
    drained := drained AND {schema}.is_drained(consumer) AND NOT EXISTS (
      SELECT
      FROM {schema}.queue_worker w
      JOIN {schema}.queue_consumer c ON c.consumer = w.consumer AND NOT c.is_paused AND paused IS NULL
      CROSS JOIN {schema}.queue_returning(w.consumer, w.event_types::jsonb, w.started_at)
      WHERE w.consumer = consumer AND w.id = worker::uuid);

    -- The worker has lost the reply with these leases. Its next heartbeat returns them.
    drained := drained AND NOT EXISTS (
      SELECT
      FROM {schema}.queue_lease s
      WHERE s.consumer = consumer AND s.worker = worker::uuid);

    -- What has arrived is applied first, unless the obstacle keeps the workers from it.
    drained := drained OR obstacle IS NOT NULL AND (
      SELECT c.may_replace IS NOT NULL OR {schema}.queue_is_copy()
      FROM {schema}.queue_consumer c
      WHERE c.consumer = consumer);
  END IF;

  -- A change to the declarations can make events return in this call, and its reply must say so.
  IF served.is_revised OR paused IS NOT NULL
    OR now() - served.seen_at > interval '900 ms' AND date_bin('5 s', now(), 'epoch') > served.seen_at
  THEN
    SELECT coalesce(jsonb_agg(to_jsonb(w) || CASE w.code WHEN 'other_sink' THEN '{"level": "error"}' ELSE '{}' END::jsonb), '[]')
    INTO warnings
    FROM {schema}.queue_warnings(consumer, worker::uuid) w;
  END IF;

  -- The stored heartbeat can be 900 ms older than this call.
  status := concat(
    '{"lost":', array_to_json(lost),
    ',"is_drained":', (drained IS TRUE)::text,
    ',"lease_ms":', greatest(served.lease_ms, 3000) - 900,
    ',"wait_ms":' || served.wait_ms::text,
    ',"paused":' || to_json(paused)::text,
    ',"obstacle":' || CASE WHEN drained THEN to_json(obstacle)::text END,
    ',"warnings":' || warnings::text, '}');
  COMMIT;
END $body$;
