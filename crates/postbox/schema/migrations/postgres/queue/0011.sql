-- compatible-from: 10
-- Workers call join_queue(). A handler can pause its consumer, and no type waits in an outage any more. A new consumer
-- inherits in pages, and waits if it shares a type with an older one. A consumer can do without order, and can be split or
-- rebuilt. A run until empty waits for the stream. Each state of a lane or an event has a name. Workers read large
-- payloads as rows. Commands find events by their id, and by their state and arrival.

-- Each worker's call reads queue_consumer first, so it waits there before it has locked another table. A receiver or a query may
-- lock in another order, and a deadlock with one only ends this attempt.
DO $body$
BEGIN
  FOR attempt IN 1..4 LOOP
    BEGIN
      LOCK TABLE {schema}.queue_consumer, {schema}.queue_worker, {schema}.queue_type, {schema}.queue_future,
        {schema}.queue_event, {schema}.queue_counter, {schema}.queue_unhandled;
      EXIT;
    EXCEPTION WHEN deadlock_detected THEN
      IF attempt = 4 THEN
        RAISE;
      END IF;
    END;
  END LOOP;
END $body$;

ALTER TABLE {schema}.queue_consumer
  ADD COLUMN handler_paused_until timestamptz,
  ADD COLUMN handler_pause_reason text,
  ADD COLUMN is_ordered           boolean NOT NULL DEFAULT true,
  ADD COLUMN regroup_from         uuid,
  ADD COLUMN split_into           text;

ALTER TABLE {schema}.queue_worker
  ADD COLUMN delivered_at timestamptz,
  ADD COLUMN skips_until  timestamptz,
  ADD COLUMN skips_key    bigint,
  ADD COLUMN looked_at    timestamptz,
  ADD COLUMN open_then    text[];

ALTER TABLE {schema}.queue_type
  ADD COLUMN consumers text;

ALTER TABLE {schema}.queue_future
  ADD COLUMN published_at timestamptz;

CREATE INDEX queue_future_lane ON {schema}.queue_future (event_type, lane, id);

ALTER TABLE {schema}.queue_lease
  ADD COLUMN is_repeat     boolean NOT NULL DEFAULT false,
  ADD COLUMN time_limit_ms bigint;

ALTER TABLE {schema}.queue
  ADD COLUMN published_at   timestamptz,
  ADD COLUMN is_backfill    boolean NOT NULL DEFAULT false,
  ADD COLUMN is_repeat      boolean NOT NULL DEFAULT false,
  ADD COLUMN aggregate_lane uuid,
  ADD COLUMN reason         text;

-- PostgreSQL's default compression takes several times as long to store a large payload. A server can be built without lz4.
DO $body$
BEGIN
  ALTER TABLE {schema}.queue ALTER COLUMN payload SET COMPRESSION lz4;
EXCEPTION WHEN feature_not_supported THEN
  NULL;
END $body$;

CREATE INDEX queue_arrival ON {schema}.queue ((consumer || ' ' || state), received_at);

CREATE INDEX queue_event_id ON {schema}.queue (event_id);

ALTER TABLE {schema}.queue_lane
  ADD COLUMN state           text COLLATE "C" NOT NULL DEFAULT 'scheduled',
  ADD COLUMN missing_type    text COLLATE "C",
  ADD COLUMN missing_version integer;

DROP INDEX IF EXISTS {schema}.queue_lane_due;

CREATE INDEX queue_lane_due ON {schema}.queue_lane (consumer, due_at, missing_type, missing_version)
WHERE due_at IS NOT NULL;

ALTER TABLE {schema}.queue_counter
  ADD COLUMN first_applied_at timestamptz,
  ADD COLUMN caught_up_us     bigint;

ALTER TABLE {schema}.queue_unhandled
  ADD COLUMN inherit_through bigint,
  ADD COLUMN inherited_lane  uuid,
  ADD COLUMN inherited_id    bigint;

COMMENT ON TABLE {schema}.queue_outage IS
  'postbox: always empty; only release 0.7.0 reads it.';

CREATE OR REPLACE VIEW {schema}.queue_event AS
WITH done_runs AS MATERIALIZED (
  SELECT
    array_agg(r.lane) AS lanes,
    jsonb_object_agg(r.lane || s.consumer,
      jsonb_build_object('first', r.first, 'last', r.last, 'ended_at', s.ended_at)) AS by_lane
  FROM {schema}.queue_lease s, unnest(s.lanes, s.firsts, s.lasts) r (lane, first, last)
  WHERE s.state = 'done')
SELECT
  e.consumer,
  e.lane,
  e.id,
  e.event_id,
  e.event_type,
  e.aggregate_type,
  e.aggregate_id,
  e.aggregate_seq,
  e.schema_version,
  e.content_type,
  e.headers,
  e.payload,
  e.topic,
  e.received_at,
  e.attempts,
  e.retry_at,
  e.error,
  done.applied_at,
  CASE
    WHEN e.state IN ('dead', 'skipped') THEN 'dead'
    WHEN e.state IN ('early', 'discarded') THEN e.state
    WHEN e.state = 'reread' THEN 'pending'
    WHEN e.state = 'aside' AND e.reason IS DISTINCT FROM 'no_handler' THEN 'ignored'
    WHEN done.applied_at IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN (e.consumer, e.lane) IN (
      SELECT unnest(array_agg(l.consumer)), unnest(array_agg(l.lane))
      FROM {schema}.queue_lane l
      WHERE l.due_at > (SELECT clock_timestamp())
    ) THEN 'waiting'
    ELSE 'pending'
  END AS state,
  e.reason
FROM {schema}.queue e
-- An applied event stays in the table until queue_close() deletes it. Until then, only its lease shows the outcome.
CROSS JOIN LATERAL (
  SELECT CASE WHEN e.lane IN (SELECT unnest(d.lanes) FROM done_runs d) THEN (
    SELECT (run ->> 'ended_at')::timestamptz
    FROM jsonb_extract_path((SELECT d.by_lane FROM done_runs d), e.lane || e.consumer) run
    WHERE e.id BETWEEN (run -> 'first')::bigint AND (run -> 'last')::bigint)
  END
) done (applied_at);

DROP FUNCTION IF EXISTS {schema}.queue_parked_at;
DROP FUNCTION IF EXISTS {schema}.queue_note_failure;
DROP FUNCTION IF EXISTS {schema}.queue_note_success;
DROP FUNCTION IF EXISTS {schema}.queue_park;
DROP FUNCTION IF EXISTS {schema}.queue_probe;
DROP FUNCTION IF EXISTS {schema}.queue_review_outages;
DROP FUNCTION IF EXISTS {schema}.queue_inherit;
DROP FUNCTION IF EXISTS {schema}.queue_covers;
DROP FUNCTION IF EXISTS {schema}.queue_dispatch;
DROP FUNCTION IF EXISTS {schema}.queue_enqueue;
DROP FUNCTION IF EXISTS {schema}.queue_had_applied;
DROP FUNCTION IF EXISTS {schema}.queue_has_joined_late;
DROP FUNCTION IF EXISTS {schema}.expect_consumers();
DROP PROCEDURE IF EXISTS {schema}.dispatch(text, text, text, integer, text, integer, integer, text);

-- The first gets more parameters, which have defaults. The second returns other columns.
DROP FUNCTION IF EXISTS {schema}.queue_store;
DROP FUNCTION IF EXISTS {schema}.queue_resting;

-- install: queue_inline_max 64837a0dde63dfad
-- install: queue_payload_key 87078147a190a668
-- install: read_payloads 769b43a4c66880e7
-- install: queue_walk_lanes 51c7261d91c334da
-- install: join_queue c74d2b17d13e5e9e
-- install: queue_begin_inheritance b5b9f68744904cf0
-- install: queue_inherit_events e330769e49dc105b
-- install: queue_inherit_page a6386ccbcd0970dd
-- install: queue_pause d36b4ee0cfbffbfa
-- install: pause_consumer f53c9fdb9a345f9b
-- install: queue_choose_order 7628cacbf9eae7c8
-- install: queue_regroup 0932463fecac4630
-- install: queue_time_limit_ms 7df883103e3069c8
-- install: queue_count_shared 3d930592a1449fa1
-- install: queue_inspect_stream b1bdabf1bb5c70a9
-- install: queue_await_events 33ec5367d832f034
-- install: queue_open_lanes e923742cf99bd7c8
-- install: queue_store 0322056ac497701c
-- install: queue_append 36b57728ebe57799
-- install: queue_advance 4f529fd91612bb98
-- install: queue_record 6f8ad6db84683af7
-- install: queue_close 1794b5b54843e8f4
-- install: queue_sweep ab8909a60a9cf465
-- install: begin_lease 2805939487222d99
-- install: finish_lease b3f5fd4957d86262
-- install: queue_seize 0646cee1c099520f
-- install: end_lease 37d707582ee03f74
-- install: check_lease ad757ff11a850cfc
-- install: take 4ff4e66a0f81321f
-- install: complete 54b89b34014a8058
-- install: queue_lease_heads 9ff0e470d25bd0f8
-- install: queue_prepare_worker df182ede542b3152
-- install: queue_lease_due 3279de611b87208a
-- install: queue_skip_others f7821416c13d12c6
-- install: queue_heartbeat 0cbcbbe514ded6e9
-- install: queue_serve 15cd16aea5f548d9
-- install: is_drained 26ef18012faa940b
-- install: subscribe 050593f9c3169b18
-- install: queue_check_option 6935cdcdee42cfd2
-- install: declare_consumer 59a4f73389147a08
-- install: dispatch_leases 12f1f22bb620aa74
-- install: queue_predict_death 0cd5a68f991afa2c
-- install: fail_lease c402f5d1ab0d2643
-- install: queue_resolve 4b3a5b4bee07179c
-- install: queue_wants_all 211675b4ba1f2d0b
-- install: queue_types_of 6332e6ce9dfe07ef
-- install: set_consumer 040be4cc9f8c16e3
-- install: queue_pass_over f840c8ac47568614
-- install: queue_mark_overtaken ff5df828f986be8e
-- install: queue_return_lane dcf7a657312e28e1
-- install: queue_may_rest 073c9d7594d926aa
-- install: queue_resting fcb507f466c5ccee
-- install: queue_wake ba3e6edb506b1fda
-- install: queue_frozen 8f63fa39f3d74021
-- install: queue_may_replace e25b9f3ecc0d3436
-- install: queue_find_older b105b27a75fb5e1d
-- install: queue_admit de03e79b6d6ddbd7
-- install: queue_warnings 267f3fe01c8286d6
-- install: queue_mistakes 67c4cd3b8920a39d

DELETE FROM {schema}.queue_outage;

-- The lanes had their states in `due_at`. Those that rested were due in the year 9000, and those in an outage in 8000.
UPDATE {schema}.queue_lane l
SET state = 'resting', due_at = 'infinity', missing_type = e.event_type, missing_version = e.schema_version
FROM {schema}.queue e
WHERE l.due_at BETWEEN '8999-01-01' AND '9999-01-01' AND e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head;

UPDATE {schema}.queue_lane l
SET state = CASE WHEN l.due_at IS NULL THEN 'leased' WHEN l.due_at = 'infinity' THEN 'blocked' ELSE 'scheduled' END,
  due_at = CASE WHEN isfinite(l.due_at) THEN now() ELSE l.due_at END
WHERE l.state = 'scheduled' AND (l.due_at IS NULL OR l.due_at > '7999-01-01');

-- The events had their reasons in `retry_at` and in `error`.
UPDATE {schema}.queue e
SET reason = CASE WHEN e.retry_at IS NULL THEN 'new_type' ELSE 'no_handler' END
WHERE e.state = 'aside';

UPDATE {schema}.queue e
SET reason = known.reason
FROM (VALUES
  ('type_removed', 'its type was removed from the consumer'),
  ('possible_repeat', 'the event came again, and may have been applied%'),
  ('reused_id', 'its id % belongs to an earlier event of another type or aggregate%')) known (reason, error)
WHERE e.state IN ('dead', 'skipped', 'early', 'discarded') AND e.error LIKE known.error;

-- The handler of such a lease has committed by itself, which is now always refused.
UPDATE {schema}.queue_lease s
SET state = 'ended', ended_at = now()
WHERE s.state = 'started';

-- A declaration that release 0.5.0 has let lapse asks for nothing. A configuration keeps its other options.
DELETE FROM {schema}.queue_declaration d
WHERE d.lapsed_us IS NOT NULL AND d.kind IN ('worker', 'sql');

UPDATE {schema}.queue_declaration d
SET options = d.options::jsonb - 'routes' || '{"event_types": [], "topics": []}',
  replaced_us = coalesce(d.replaced_us, d.lapsed_us),
  lapsed_us = NULL
WHERE d.lapsed_us IS NOT NULL;

-- With this time, the consumers that exist are older than the first applied event, and so none of them has to answer.
INSERT INTO {schema}.queue_counter AS n (consumer, first_applied_at)
SELECT r.consumer, now()
FROM {schema}.queue_receiver r
WHERE r.received > (SELECT count(*) FROM {schema}.queue e WHERE e.consumer = r.consumer)
ON CONFLICT (consumer) DO UPDATE
SET first_applied_at = excluded.first_applied_at;

-- Nothing has recorded which consumer has got which type, so each has got all that are known.
UPDATE {schema}.queue_type
SET consumers = (SELECT chr(10) || string_agg(c.consumer || chr(10), '') FROM {schema}.queue_consumer c);

-- On a server that withholds new functions, the roles that use the queue get those that its relays and workers call. These run
-- with the caller's own privileges on the tables.
DO $body$
DECLARE
  queue   regclass := pg_typeof(NULL::{schema}.queue)::text;
  granted record;
BEGIN
  FOR granted IN
    SELECT DISTINCT p.oid::regprocedure AS routine, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM pg_catalog.pg_class c
    JOIN pg_catalog.pg_proc p ON p.pronamespace = c.relnamespace
    CROSS JOIN aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('INSERT', 'DELETE') AND p.proacl IS NOT NULL AND NOT p.prosecdef
      AND (p.proname LIKE 'queue\_%' OR p.proname IN (
        'dispatch_leases', 'begin_lease', 'finish_lease', 'end_lease', 'fail_lease', 'check_lease', 'leave_queue', 'is_drained',
        'join_queue', 'declare_worker', 'declare_consumer', 'subscribe', 'set_consumer', 'pause_consumer', 'read_payloads'))
  LOOP
    EXECUTE format('GRANT EXECUTE ON ROUTINE %s TO %s', granted.routine, granted.role);
  END LOOP;
END $body$;
