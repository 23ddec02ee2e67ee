-- How workers and migrations declare a consumer. A relay or a receiver stores its own declarations directly.

-- Raises an error unless this is a valid option of declare_consumer().
CREATE FUNCTION {schema}.queue_check_option(key text, value jsonb)
RETURNS void
LANGUAGE plpgsql
AS $body$
DECLARE
  -- The ranges are those of the configuration file.
  lowest   bigint := CASE key WHEN 'lease_ms' THEN 100 WHEN 'timeout_ms' THEN 0 ELSE 1 END;
  highest  bigint := CASE key
    WHEN 'attempts_max' THEN 1000000
    WHEN 'backoff_ms' THEN 86400000
    WHEN 'backoff_max_ms' THEN 2592000000
    WHEN 'lease_ms' THEN 3600000
    WHEN 'timeout_ms' THEN 2000000000
  END;
  expected text;
  is_valid boolean := false;
  pattern  text;
BEGIN
  IF highest IS NOT NULL THEN
    expected := format('a whole number from %s to %s', lowest, highest);
    is_valid := substring(value::text FROM '^[0-9]{1,10}$')::bigint BETWEEN lowest AND highest;
  ELSIF key = 'dead_blocks' THEN
    expected := 'true or false';
    is_valid := jsonb_typeof(value) = 'boolean';
  ELSIF key = 'rate' THEN
    expected := 'a number of events and a unit, such as 14/s, 3000/m or 500/h';
    is_valid := value::text ~ '^(null|"([1-9][0-9]{0,5}|1000000)/[smh]")$';
  ELSIF key = 'order' THEN
    expected := 'arrival or none';
    is_valid := value::text IN ('"arrival"', '"none"', 'null');
  ELSIF key IN ('worker', 'process') THEN
    expected := 'a UUID';
    is_valid := value::text ~* '^"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"$';
  ELSIF key IN ('event_types', 'topics') THEN
    expected := 'null, or an array of 1 to 1000 full names of up to 255 characters';
    is_valid := jsonb_typeof(value) = 'null';

    -- A pattern would match no event type, and so drop the events that it was meant for.
    IF jsonb_typeof(value) = 'array' THEN
      SELECT count(*) <= 1000 AND bool_and(
        jsonb_typeof(item) = 'string'
        AND length(name) BETWEEN 1 AND 255
        AND name !~ '^[[:space:]]|[[:space:]]$'
        AND (key = 'topics' OR name !~ '[*]|[#]$|(^|[.])>$')),
        min(name) FILTER (WHERE key <> 'topics' AND name ~ '[*]|[#]$|(^|[.])>$')
      INTO is_valid, pattern
      FROM jsonb_array_elements(value) item, concat(item #>> '{}') name;
    END IF;
  ELSE
    RAISE EXCEPTION 'unknown option %', quote_literal(left(key, 100))
      USING ERRCODE = 'PB012',
      HINT = 'Use event_types, topics, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, rate or order.';
  END IF;

  IF pattern IS NOT NULL THEN
    RAISE EXCEPTION 'event_types must be full names, but % is a pattern', quote_literal(left(pattern, 200))
      USING ERRCODE = 'PB012', HINT = 'List each event type, or leave the key out to get all types.';
  ELSIF is_valid IS NOT TRUE THEN
    RAISE EXCEPTION '% must be %, but is %', key, expected, left(value::text, 200)
      USING ERRCODE = 'PB012';
  END IF;
END $body$;

-- Parses the options of declare_consumer(), and raises an error unless all are valid.
CREATE FUNCTION {schema}.queue_parse_options(options text)
RETURNS jsonb
LANGUAGE plpgsql
AS $body$
DECLARE
  given jsonb;
BEGIN
  BEGIN
    given := CASE WHEN octet_length(options) <= 262144 THEN options END;
  EXCEPTION WHEN data_exception THEN
    given := NULL;
  END;
  IF jsonb_typeof(given) IS DISTINCT FROM 'object' THEN
    RAISE EXCEPTION 'the options must be a JSON object of up to 256 KiB'
      USING ERRCODE = 'PB012', HINT = 'For example: {"event_types": ["order.paid"], "attempts_max": 5}';
  END IF;

  PERFORM {schema}.queue_check_option(o.key, o.value)
  FROM jsonb_each(given) o;

  RETURN given;
END $body$;

-- Declares a consumer, and subscribes it unless a configuration file says where its events come from. `options` is a
-- JSON object. A key that is absent leaves the stored setting alone:
--
--   event_types, topics   an array of names, or null for all
--   attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks   as in queue_consumer
--   rate                  such as `14/s`, or null for none; see rate.sql
--   order                 `arrival` or `none`, or null to leave it to the workers; see order.sql
--   worker                the caller's id in dispatch_leases(); the worker then gets only these types, and its retry
--                         policy and its rate apply only to its own leases
--   process               a random id, which all workers of one process share
--   timeout_ms            the time limit of the worker's handlers, or 0 for none; see frozen.sql
--
-- This only adds types and topics. set_consumer() removes them. Without `worker`, it also confirms a new consumer that
-- waits.
CREATE FUNCTION {schema}.declare_consumer(consumer text, options text DEFAULT '{}')
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given    jsonb := {schema}.queue_parse_options(options);
  worker   uuid := given ->> 'worker';
  shared   jsonb := CASE WHEN worker IS NULL THEN given END;
  new_name text;
  now_us   bigint := extract(epoch FROM clock_timestamp()) * 1000000;
BEGIN
  IF worker IS NOT NULL AND given -> 'lease_ms' IS NOT NULL THEN
    RAISE EXCEPTION 'a worker cannot set lease_ms, which holds for the whole consumer'
      USING ERRCODE = 'PB012', HINT = 'Declare it without the key worker.';
  END IF;

  SELECT c.renamed_to INTO new_name
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  -- An old replica must still start. It gets no events.
  IF new_name IS NOT NULL THEN
    RAISE WARNING 'consumer % was %', consumer,
      CASE new_name WHEN consumer THEN 'moved to another database' ELSE 'renamed to ' || new_name END;
    RETURN;
  END IF;

  IF NOT FOUND OR NOT EXISTS (
    SELECT
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer AND d.kind = 'file'
  ) THEN
    PERFORM {schema}.subscribe(consumer);
  END IF;

  UPDATE {schema}.queue_consumer c
  SET revision = c.revision + 1,
    attempts_max = coalesce((shared -> 'attempts_max')::integer, c.attempts_max),
    backoff_ms = coalesce((shared -> 'backoff_ms')::bigint, c.backoff_ms),
    backoff_max_ms = coalesce((shared -> 'backoff_max_ms')::bigint, c.backoff_max_ms),
    lease_ms = coalesce((shared -> 'lease_ms')::bigint, c.lease_ms),
    dead_blocks = coalesce((shared -> 'dead_blocks')::boolean, c.dead_blocks),
    rate = CASE WHEN shared -> 'rate' IS NULL THEN c.rate ELSE shared ->> 'rate' END,
    may_replace = CASE WHEN worker IS NOT NULL THEN c.may_replace END,
    event_types = (
      SELECT jsonb_agg(DISTINCT name)
      FROM jsonb_array_elements_text(
        coalesce(c.event_types, '[]')::jsonb || coalesce(given ->> 'event_types', '[]')::jsonb) name)
  WHERE c.consumer = consumer;

  -- A worker has 15 seconds for its first heartbeat.
  INSERT INTO {schema}.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  VALUES (
    consumer, coalesce(worker, gen_random_uuid()), CASE WHEN worker IS NULL THEN 'sql' ELSE 'worker' END,
    given - 'worker', now_us, now_us, now_us + CASE WHEN worker IS NULL THEN 0 ELSE 15000000 END)
  ON CONFLICT ON CONSTRAINT queue_declaration_pkey DO UPDATE
  SET options = excluded.options,
    declared_us = excluded.declared_us,
    live_until_us = excluded.live_until_us,
    replaced_us = NULL;

  PERFORM {schema}.queue_choose_order(consumer);
END $body$;

-- Declares a worker's consumer. `options` is as in declare_consumer(), and must have the key `worker`. The workers
-- of release 0.7.0 call this function directly.
CREATE FUNCTION {schema}.declare_worker(consumer text, options text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  IF {schema}.queue_parse_options(options) -> 'worker' IS NULL THEN
    RAISE EXCEPTION 'the options must have the key worker'
      USING ERRCODE = 'PB012', HINT = 'In a migration, call declare_consumer() instead.';
  END IF;

  PERFORM {schema}.declare_consumer(consumer, options);
END $body$;

-- A worker's first call. The stored key `order` also shows that the worker knows repeats and obstacles.
--
-- A queue that is older than the libraries lacks this function, which tells a worker to wait for the migration.
CREATE FUNCTION {schema}.join_queue(consumer text, options text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  PERFORM {schema}.declare_worker(consumer, ('{"order": "arrival"}' || {schema}.queue_parse_options(options))::text);
END $body$;
