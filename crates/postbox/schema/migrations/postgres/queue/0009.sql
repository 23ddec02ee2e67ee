-- compatible-from: 1
-- A worker gets only the types that it has declared. An event without a handler waits, steps aside and returns, and
-- only set_consumer() removes a type. The reply to a heartbeat has the consumer's warnings, also about the first
-- mistakes. Workers go on after pg_upgrade, and keep waiting in a copy whose transaction counter has caught up.
-- Leases are taken and closed as sets, and the reply says when the worker must call again.

-- A comment may have to wait for a vacuum, so these come before the locks that others wait for.
COMMENT ON TABLE {schema}.queue IS
  'postbox: events that consumers have received and not yet applied.';
COMMENT ON TABLE {schema}.queue_consumer IS
  'postbox: the consumers and their retry policies.';
COMMENT ON TABLE {schema}.queue_declaration IS
  'postbox: the event types and topics that each consumer wants.';
COMMENT ON TABLE {schema}.queue_ignored IS
  'postbox: the ids of events that a consumer has ignored because of their type.';
COMMENT ON TABLE {schema}.queue_receiver IS
  'postbox: which receiver fills the queue of each consumer.';
COMMENT ON TABLE {schema}.queue_topic IS
  'postbox: how far each consumer has read each topic of its broker.';
COMMENT ON TABLE {schema}.queue_lane IS
  'postbox: the aggregates that have events in the queue.';
COMMENT ON TABLE {schema}.queue_lease IS
  'postbox: which worker holds which events.';
COMMENT ON TABLE {schema}.queue_worker IS
  'postbox: the last heartbeat of each worker.';
COMMENT ON TABLE {schema}.queue_position IS
  'postbox: the last aggregate_seq that a consumer has received of each aggregate. Its rows must stay.';
COMMENT ON TABLE {schema}.queue_applied IS
  'postbox: when the events of the last day were applied.';
COMMENT ON TABLE {schema}.queue_counter IS
  'postbox: the totals of each consumer, for postbox status.';
COMMENT ON TABLE {schema}.queue_operation IS
  'postbox: the log of operations on consumers, such as retries and discards.';

-- Workers read this table before they write to any other, so it is locked first.
ALTER TABLE {schema}.queue_worker
  ADD COLUMN event_types text,
  ADD COLUMN revision    bigint;

CREATE INDEX queue_aside ON {schema}.queue (consumer, event_type, lane)
WHERE state = 'aside';

CREATE TABLE {schema}.queue_unhandled (
  consumer    text COLLATE "C" NOT NULL,
  event_type  text        NOT NULL,
  since       timestamptz NOT NULL DEFAULT now(),
  lane        uuid,                               -- with `id`, the event that has had no handler since then
  id          bigint,
  is_reported boolean     NOT NULL DEFAULT false, -- a worker that declares no types got an event, and had no handler
  aside_at    timestamptz,                        -- when an event last stepped aside
  return_from uuid,                               -- the lane at which queue_return() continues
  PRIMARY KEY (consumer, event_type)
) WITH (fillfactor = 20);

COMMENT ON TABLE {schema}.queue_unhandled IS
  'postbox: the event types for which a consumer has found no handler.';

CREATE OR REPLACE FUNCTION {schema}.queue_is_copy()
RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $body$
DECLARE
  newest record;
BEGIN
  IF to_regclass($name${schema}.cursor$name$) IS NULL THEN
    RETURN false;
  END IF;

  -- PostgreSQL records in `xmin` which transaction has stored a row, with the lower 32 bits of its id. That is `xid` in the
  -- original row, even after pg_upgrade. It is an earlier one in a copy whose transaction counter was behind.
  SELECT c.system_id,
    c.xmin = c.xid::xid AS is_original,
    c.database <> (SELECT d.oid FROM pg_database d WHERE d.datname = current_database()) AS is_foreign,
    (c.xmin::text::bigint - c.xid::text::bigint) & 2147483648 <> 0
      OR pg_snapshot_xmax(c.since) > pg_snapshot_xmax(pg_current_snapshot()) AS is_ahead
  INTO newest
  FROM {schema}.cursor c
  ORDER BY c.seq DESC
  LIMIT 1;

  IF newest.is_foreign OR newest.is_ahead THEN
    RETURN true;
  ELSIF NOT FOUND OR newest.is_original OR newest.system_id = 0 THEN
    RETURN false;
  END IF;

  RETURN newest.system_id <> (pg_control_system()).system_identifier;
EXCEPTION
  -- A relay also accepts a cluster that it may not identify. A table without these columns is not postbox's.
  WHEN insufficient_privilege OR undefined_column THEN
    RETURN false;
END $body$;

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

CREATE FUNCTION {schema}.queue_prepare_worker(
  policy    {schema}.queue_consumer,
  worker    uuid,
  max       integer,
  OUT types jsonb,
  OUT late  text[]
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  SELECT w.event_types, ARRAY(SELECT * FROM {schema}.queue_returning(w.consumer, w.event_types::jsonb, w.started_at))
  INTO types, late
  FROM {schema}.queue_worker w
  WHERE w.consumer = policy.consumer AND w.id = worker AND w.revision = policy.revision;

  IF NOT FOUND THEN
    types := {schema}.queue_types_of(policy.consumer, worker);
    PERFORM {schema}.queue_find_aside(policy.consumer);

    UPDATE {schema}.queue_worker w
    SET event_types = types, revision = policy.revision
    WHERE w.consumer = policy.consumer AND w.id = worker
    RETURNING ARRAY(SELECT * FROM {schema}.queue_returning(w.consumer, types, w.started_at)) INTO late;
  END IF;

  IF late <> '{}' THEN
    PERFORM {schema}.queue_return(policy.consumer, late, max);
  END IF;
END $body$;

CREATE FUNCTION {schema}.queue_wants_all(consumer text, counts_replaced boolean)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN (
    SELECT bool_or(list = 'null')
      OR bool_or(list IS NULL AND d.kind IN ('file', 'option'))
        AND NOT bool_or(list IS NOT NULL AND d.kind IN ('worker', 'sql'))
    FROM {schema}.queue_declaration d, jsonb_extract_path(d.options::jsonb, 'event_types') list
    WHERE d.consumer = consumer AND d.lapsed_us IS NULL AND (counts_replaced OR d.replaced_us IS NULL)
  ) IS TRUE;
END $body$;

CREATE FUNCTION {schema}.queue_types_of(consumer text, worker uuid)
RETURNS jsonb
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
DECLARE
  own           jsonb;
  has_more      boolean;                         -- the queue can have types that the present lists lack
  is_configured boolean;                         -- a file or SQL has a list
BEGIN
  SELECT d.options::jsonb -> 'event_types' INTO own
  FROM {schema}.queue_declaration d
  WHERE d.consumer = consumer AND d.declarer = worker;

  IF own IS NOT NULL THEN
    RETURN nullif(own, 'null');
  END IF;

  SELECT bool_or(d.kind = 'worker' OR d.replaced_us IS NOT NULL),
    bool_or(d.kind <> 'worker' AND d.options::jsonb -> 'event_types' IS NOT NULL)
  INTO has_more, is_configured
  FROM {schema}.queue_declaration d
  WHERE d.consumer = consumer AND d.lapsed_us IS NULL;

  IF has_more IS NOT TRUE OR worker IS NOT NULL AND NOT is_configured OR {schema}.queue_wants_all(consumer, false) THEN
    RETURN NULL;
  END IF;

  RETURN (
    SELECT jsonb_agg(DISTINCT name)
    FROM {schema}.queue_declaration d, jsonb_array_elements(nullif(d.options::jsonb -> 'event_types', 'null')) name
    WHERE d.consumer = consumer AND d.lapsed_us IS NULL AND (d.kind = 'worker' OR d.replaced_us IS NULL));
END $body$;

CREATE FUNCTION {schema}.set_consumer(consumer text, options text)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given     jsonb := {schema}.queue_parse_options(options);
  types     jsonb := given -> 'event_types';
  missing   jsonb := given;                      -- what the existing declarations cannot express
  list      record;
  is_enough boolean;
  discarded bigint := 0;
  now_us    bigint := extract(epoch FROM clock_timestamp()) * 1000000;
BEGIN
  IF given = '{}' OR given - 'event_types' - 'topics' <> '{}' OR 'null' IN (types, given -> 'topics') THEN
    RAISE EXCEPTION 'the options must have a list in event_types or topics, and no other key'
      USING ERRCODE = 'PB012', HINT = 'declare_consumer() sets the policy, and can ask for all types or topics.';
  END IF;

  PERFORM
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer AND c.renamed_to IS NULL
  FOR UPDATE;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(left(consumer, 200))
      USING ERRCODE = 'PB011', HINT = 'In a migration that also runs on new databases, call declare_consumer() first.';
  END IF;

  FOR list IN SELECT * FROM jsonb_each(given) LOOP
    UPDATE {schema}.queue_declaration d
    SET options = jsonb_set(d.options::jsonb, ARRAY[list.key], (
      SELECT coalesce(jsonb_agg(name), '[]')
      FROM jsonb_array_elements(list.value) name
      WHERE d.options::jsonb -> list.key = 'null' OR d.options::jsonb -> list.key @> name))
    WHERE d.consumer = consumer AND (d.options::jsonb -> list.key IS NOT NULL OR d.replaced_us IS NOT NULL);

    -- A declaration in SQL outlasts every later file, so none is added if the others already give this list.
    SELECT jsonb_agg(name) @> list.value
      AND (bool_or(d.kind IN ('worker', 'sql') AND name IS NOT NULL)
        OR NOT bool_or(d.kind IN ('file', 'option') AND d.options::jsonb -> list.key IS NULL))
    INTO is_enough
    FROM {schema}.queue_declaration d
    LEFT JOIN jsonb_array_elements(d.options::jsonb -> list.key) name ON true
    WHERE d.consumer = consumer AND d.lapsed_us IS NULL AND (list.key = 'event_types' OR d.replaced_us IS NULL);

    missing := CASE WHEN is_enough THEN missing - list.key ELSE missing END;
  END LOOP;

  -- The routes of an earlier file would still bring events under these topics.
  UPDATE {schema}.queue_declaration d
  SET options = d.options::jsonb - 'routes'
  WHERE d.consumer = consumer AND given -> 'topics' IS NOT NULL AND d.replaced_us IS NOT NULL AND EXISTS (
    SELECT
    FROM {schema}.queue_declaration other
    WHERE other.consumer = consumer AND other.kind = 'file' AND other.replaced_us IS NULL AND other.lapsed_us IS NULL);

  INSERT INTO {schema}.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  SELECT consumer, gen_random_uuid(), 'sql', missing, now_us, now_us, now_us
  WHERE missing <> '{}';

  UPDATE {schema}.queue_consumer c
  SET revision = c.revision + 1, event_types = coalesce(types::text, c.event_types)
  WHERE c.consumer = consumer;

  IF types IS NOT NULL THEN
    -- Workers wait for this lock until the caller commits, so it is taken only if necessary.
    PERFORM {schema}.queue_lock_counter(consumer)
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND NOT types @> to_jsonb(u.event_type);

    UPDATE {schema}.queue e
    SET state = 'discarded', error = 'its type was removed from the consumer'
    WHERE e.consumer = consumer AND e.state = 'aside' AND NOT types @> to_jsonb(e.event_type);
    GET DIAGNOSTICS discarded = ROW_COUNT;

    DELETE FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND NOT types @> to_jsonb(u.event_type);
  END IF;

  INSERT INTO {schema}.queue_operation (verb, consumer, selection, events, who)
  VALUES ('set', consumer, given, discarded, current_user);
END $body$;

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
    SELECT e.state IN ('suspect', 'aside') AND e.last_outcome = 'unhandled'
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

CREATE FUNCTION {schema}.queue_pass_over(consumer text, lane uuid, id bigint, report text)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  event       record;
  listed      jsonb;
  has_worker  boolean;                           -- a running worker gets this type
  has_handler boolean;                           -- it has also declared the type
  may_wait    boolean;
  steps_aside boolean := false;
BEGIN
  SELECT e.ctid, e.event_id, e.event_type INTO event
  FROM {schema}.queue e
  WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;

  IF NOT FOUND THEN
    RETURN true;
  END IF;

  SELECT count(*) > 0, count(d.options::jsonb -> 'event_types') > 0 INTO has_worker, has_handler
  FROM {schema}.queue_worker w
  LEFT JOIN {schema}.queue_declaration d ON d.consumer = consumer AND d.declarer = w.id
  WHERE w.consumer = consumer
    AND w.seen_at > now() - interval '15 s'
    AND (w.event_types::jsonb @> to_jsonb(event.event_type)) IS NOT FALSE;

  IF has_worker AND report IS NULL THEN
    RETURN false;
  END IF;

  -- An empty list stands for all types, whose events wait for a handler instead of failing.
  SELECT nullif(c.event_types, '[]') INTO listed
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  -- An event without a type is never ignored: the receiver may have looked for the type in the wrong field.
  IF event.event_type <> ''
    AND NOT listed @> to_jsonb(event.event_type)
    AND NOT {schema}.queue_wants_all(consumer, true)
  THEN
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
  IF NOT has_handler AND length(event.event_type) BETWEEN 1 AND 255 THEN
    -- A file's first list must not hold up the consumer for each other type that the earlier file let in.
    may_wait := (listed @> to_jsonb(event.event_type)) IS NOT FALSE OR {schema}.queue_wants_all(consumer, false);
    steps_aside := {schema}.queue_note_unhandled(consumer, event.event_type, lane, id, report IS NOT NULL, may_wait);
  END IF;

  -- The view queue_event shows both states as `retry`, and the time tells them apart.
  UPDATE {schema}.queue e
  SET state = CASE WHEN steps_aside THEN 'aside' ELSE 'suspect' END,
    retry_at = CASE WHEN steps_aside THEN '9999-06-01' ELSE now() END,
    last_outcome = 'unhandled',
    error = CASE
      WHEN steps_aside THEN 'the event has stepped aside, and returns when a worker has a handler for its type'
      ELSE coalesce(report, 'no running worker has a handler for this type')
    END
  WHERE e.ctid = event.ctid;

  IF steps_aside THEN
    PERFORM {schema}.queue_advance(consumer, ARRAY[lane]);
  ELSE
    UPDATE {schema}.queue_lane l
    SET head = id, due_at = now() + interval '5 s'
    WHERE l.consumer = consumer AND l.lane = lane;
  END IF;
  RETURN true;
END $body$;

CREATE FUNCTION {schema}.queue_returning(consumer text, types jsonb, started_at timestamptz)
RETURNS SETOF text
LANGUAGE sql STABLE
AS $body$
  SELECT u.event_type
  FROM {schema}.queue_unhandled u
  WHERE u.consumer = $1
    AND ($2 @> to_jsonb(u.event_type)) IS NOT FALSE
    AND (NOT u.is_reported OR u.aside_at < $3)
$body$;

CREATE FUNCTION {schema}.queue_return_lane(consumer text, lane uuid, types text[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  -- concat() keeps the planner from choosing queue_aside, in which it would read the entries of all lanes.
  WITH returned AS (
    UPDATE {schema}.queue e
    SET state = 'suspect', retry_at = NULL, last_outcome = NULL, error = NULL
    WHERE e.consumer = consumer AND e.lane = lane AND concat(e.state) = 'aside' AND e.event_type = ANY (types)
    RETURNING e.id)
  INSERT INTO {schema}.queue_lane AS l (consumer, lane, head)
  SELECT consumer, lane, min(r.id)
  FROM returned r
  HAVING count(*) > 0
  ON CONFLICT ON CONSTRAINT queue_lane_pkey DO UPDATE
  SET head = least(l.head, excluded.head), due_at = CASE WHEN excluded.head < l.head THEN now() ELSE l.due_at END;
END $body$;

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

CREATE FUNCTION {schema}.queue_quote(name text)
RETURNS text
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT CASE
    WHEN $1 ~ '^[A-Za-z0-9._:/-]+$' THEN $1
    ELSE '''' || replace(regexp_replace($1, '[[:cntrl:]]', ' ', 'g'), '''', '''"''"''') || ''''
  END
$body$;

CREATE FUNCTION {schema}.queue_outbox_faults(OUT lacks_relay boolean, OUT lacks_commit_order boolean)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET jit = off
AS $body$
DECLARE
  passed_id bigint;
BEGIN
  IF to_regclass($name${schema}.lease$name$) IS NULL THEN
    RETURN;
  END IF;

  -- The result is null if no relay has ever run.
  SELECT NOT bool_or(l.owner IS NOT NULL AND l.until > now()) INTO lacks_relay
  FROM {schema}.lease l
  WHERE l.stream = 'main';

  -- A relay with tenants holds no lease while an outbox is idle, so this counts only if an event has been waiting.
  IF lacks_relay THEN
    SELECT c.max_id INTO passed_id
    FROM {schema}.cursor c
    WHERE c.stream = 'main' AND c.shard = 0
    ORDER BY c.seq DESC
    LIMIT 1;

    lacks_relay := (
      SELECT o.created_at < now() - interval '4 s'
      FROM {schema}.outbox o
      WHERE o.id > coalesce(passed_id, 0)
      ORDER BY o.id
      LIMIT 1) IS TRUE;
  END IF;

  lacks_relay := coalesce(lacks_relay, true);
  lacks_commit_order := NOT {schema}.commit_order();
EXCEPTION
  -- An older outbox does not have the setting.
  WHEN undefined_function THEN
    lacks_commit_order := true;
  -- Tables that the owner may not read, or that lack these columns, belong to somebody else.
  WHEN insufficient_privilege OR undefined_table OR undefined_column THEN
    RETURN;
END $body$;

GRANT EXECUTE ON FUNCTION {schema}.queue_outbox_faults() TO PUBLIC;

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

CREATE FUNCTION {schema}.queue_had_applied(consumer text, moment timestamptz)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN EXISTS (
    SELECT
    FROM {schema}.queue_applied a
    WHERE a.consumer = consumer AND a.applied_at < moment);
END $body$;

CREATE FUNCTION {schema}.queue_has_joined_late(consumer text)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
DECLARE
  declared_at timestamptz := {schema}.queue_first_declared(consumer);
BEGIN
  IF declared_at IS NULL OR declared_at < now() - interval '5 s' OR {schema}.queue_had_applied(consumer, declared_at) THEN
    RETURN false;
  END IF;

  -- A command or a migration has chosen where its consumer starts.
  PERFORM
  FROM {schema}.queue_declaration d
  WHERE d.consumer = consumer AND d.kind <> 'worker';

  IF FOUND THEN
    RETURN false;
  END IF;

  PERFORM
  FROM {schema}.queue e
  WHERE e.consumer = consumer AND e.received_at < declared_at
  LIMIT 1;

  RETURN NOT FOUND AND EXISTS (
    SELECT
    FROM {schema}.queue_consumer c
    JOIN {schema}.queue_receiver r ON r.consumer = c.consumer
    WHERE c.consumer <> consumer AND c.is_subscribed AND r.received > 0);
END $body$;

CREATE FUNCTION {schema}.queue_mistakes(consumer text, worker uuid)
RETURNS TABLE (code text, subject text, text text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  name   text := {schema}.queue_quote(consumer);
  own    record;
  outbox record;
  newer  timestamptz;
BEGIN
  SELECT w.started_at, c.is_subscribed, c.event_types, c.renamed_to INTO own
  FROM {schema}.queue_consumer c
  JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = worker
  WHERE c.consumer = consumer;

  -- A configuration file names the source of a consumer that has not subscribed.
  IF own.is_subscribed IS NOT TRUE OR own.renamed_to IS NOT NULL THEN
    RETURN;
  END IF;

  subject := '';
  IF own.started_at >= now() AND {schema}.queue_has_joined_late(consumer) THEN
    code := 'joined';
    text := format(
      'consumer %1$s is new, and lacks the events that other consumers have already received; hint: if it had another '
        || 'name, both names now apply each event, until you run `postbox consumers rename OLD %1$s`; only if it is new '
        || 'and needs those events, run `postbox consumers backfill %1$s --since 7d`',
      name);
    RETURN NEXT;
  END IF;

  -- The relay and the other workers of a deploy start at about the same time as this worker.
  IF own.started_at > now() - interval '4 s' THEN
    RETURN;
  END IF;

  SELECT * INTO outbox
  FROM {schema}.queue_outbox_faults();

  -- A relay or a receiver that has this consumer in its configuration renews a declaration.
  IF outbox.lacks_relay IS NOT FALSE AND NOT EXISTS (
    SELECT
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer
      AND d.kind IN ('file', 'option')
      AND d.live_until_us > extract(epoch FROM now()) * 1000000
  ) THEN
    code := 'no_relay';
    text := format(
      'no relay runs, so consumer %s gets no new events; hint: start this program with `postbox run -- COMMAND`, or run '
        || '`postbox relay` beside it',
      name);
    RETURN NEXT;
  END IF;

  IF outbox.lacks_commit_order THEN
    code := 'commit_order';
    text := format(
      'commit order is off, so consumer %s may get an aggregate''s events in the wrong order if a transaction publishes '
        || 'before it updates its row; hint: run `postbox setup`',
      name);
    RETURN NEXT;
  END IF;

  FOR subject IN
    SELECT c.consumer
    FROM {schema}.queue_consumer c
    WHERE c.consumer <> consumer
      AND c.is_subscribed
      AND c.renamed_to IS NULL
      AND c.event_types::jsonb IS NOT DISTINCT FROM own.event_types::jsonb
      AND NOT EXISTS (
        SELECT
        FROM {schema}.queue_worker w
        WHERE w.consumer = c.consumer AND w.seen_at > now() - interval '5 s')
  LOOP
    -- One of the two names is less than a day old, and the other was in use before it. After a rollback, the older runs.
    newer := greatest({schema}.queue_first_declared(consumer), {schema}.queue_first_declared(subject));
    CONTINUE WHEN newer IS NULL OR newer < now() - interval '1 day';
    CONTINUE WHEN {schema}.queue_had_applied(consumer, newer) = {schema}.queue_had_applied(subject, newer);

    code := 'renamed';
    text := format(
      'consumer %2$s has the same event types as %1$s, and has stopped; it still collects events, and would apply them '
        || 'too; hint: if it is another program, start it again; only if %1$s has replaced it, run '
        || '`postbox consumers rename %2$s %1$s`',
      name, {schema}.queue_quote(subject));
    RETURN NEXT;
  END LOOP;
END $body$;

CREATE FUNCTION {schema}.expect_consumers()
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  INSERT INTO {schema}.migration (part, version, checksum)
  VALUES ('setup', 1, '')
  ON CONFLICT DO NOTHING;
END $body$;

CREATE FUNCTION {schema}.queue_warnings(consumer text, worker uuid)
RETURNS TABLE (code text, subject text, text text)
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  name      text := {schema}.queue_quote(consumer);
  types     jsonb := {schema}.queue_types_of(consumer, worker);
  wanted    jsonb;
  late      text[];
  unhandled record;
  events    bigint;
BEGIN
  IF {schema}.queue_is_copy() THEN
    code := 'copy';
    subject := '';
    text := format(
      'consumer %s gets no events, because this database was restored or copied; hint: `postbox check` says how to go on',
      name);
    RETURN NEXT;
    RETURN;
  END IF;

  RETURN QUERY
  SELECT *
  FROM {schema}.queue_mistakes(consumer, worker);

  late := ARRAY(
    SELECT {schema}.queue_returning(consumer, types, w.started_at)
    FROM {schema}.queue_worker w
    WHERE w.consumer = consumer AND w.id = worker);

  FOR unhandled IN
    SELECT u.event_type, u.aside_at, {schema}.queue_quote(u.event_type) AS quoted
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND (u.aside_at IS NOT NULL OR NOT u.is_reported)
    ORDER BY u.event_type
    LIMIT 100
  LOOP
    -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the index.
    PERFORM
    FROM {schema}.queue e
    WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type BETWEEN unhandled.event_type AND unhandled.event_type
    ORDER BY e.event_type
    LIMIT 1000;
    GET DIAGNOSTICS events = ROW_COUNT;

    subject := unhandled.event_type;
    IF subject = ANY (late) THEN
      CONTINUE WHEN unhandled.aside_at IS NULL;

      code := 'late';
      text := format(
        'consumer %s now gets the events of the type %s that had stepped aside; they are late, so newer events of their '
          || 'aggregates may have come first',
        name, unhandled.quoted);
    ELSIF unhandled.aside_at IS NULL THEN
      code := 'unhandled';
      text := format(
        'no running worker of consumer %s has a handler for the type %s, so its events wait, and step aside after five '
          || 'minutes; hint: start a worker that has the handler',
        name, unhandled.quoted);
    ELSE
      CONTINUE WHEN events = 0;

      code := 'aside';
      text := format(
        'no running worker of consumer %1$s has a handler for the type %2$s, so its events have stepped aside (at least '
          || '%3$s); hint: they return when a worker with the handler starts; if the handler is gone for good, run '
          || '`postbox consumers remove %1$s --type %2$s`',
        name, unhandled.quoted, events);
    END IF;
    RETURN NEXT;
  END LOOP;

  -- A rename marks the events that it has moved as ignored by the old name.
  SELECT coalesce(types, c.event_types::jsonb) INTO wanted
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer AND c.renamed_to IS NULL;

  -- By default, the outbox keeps an event for seven days.
  FOR subject IN SELECT jsonb_array_elements_text(wanted) LOOP
    PERFORM
    FROM {schema}.queue_ignored i
    WHERE i.consumer = consumer
      AND (i.event_type, i.ignored_at) > (subject, now() - interval '7 days')
      AND i.event_type <= subject
    ORDER BY i.event_type, i.ignored_at
    LIMIT 1000;
    GET DIAGNOSTICS events = ROW_COUNT;
    CONTINUE WHEN events = 0;

    code := 'ignored';
    text := format(
      'consumer %1$s has ignored events of the type %2$s before that type was declared (at least %3$s); hint: to deliver '
        || 'them, run `postbox consumers backfill %1$s --ignored`; if another service has published them, see `postbox check`',
      name, {schema}.queue_quote(subject), events);
    RETURN NEXT;
  END LOOP;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.declare_consumer(consumer text, options text DEFAULT '{}')
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given    jsonb := {schema}.queue_parse_options(options);
  worker   uuid := given ->> 'worker';
  blocks   boolean := given -> 'dead_blocks';
  new_name text;
  now_us   bigint := extract(epoch FROM clock_timestamp()) * 1000000;
BEGIN
  SELECT c.renamed_to INTO new_name
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  -- An old replica must still start. It gets no events.
  IF new_name IS NOT NULL THEN
    RAISE WARNING 'consumer % was renamed to %', consumer, new_name;
    RETURN;
  END IF;

  IF NOT FOUND OR NOT EXISTS (
    SELECT
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer AND d.kind = 'file'
  ) THEN
    PERFORM {schema}.subscribe(consumer);
  END IF;

  -- A relay resets the settings that only stopped workers have asked for. This one cannot wait for a relay, because no
  -- retry makes up for an event that has overtaken a dead one.
  IF worker IS NOT NULL AND blocks IS NULL THEN
    SELECT nullif(bool_and(d.kind = 'worker' AND d.live_until_us <= now_us AND w.id IS NULL), false) INTO blocks
    FROM {schema}.queue_declaration d
    LEFT JOIN {schema}.queue_worker w
      ON w.consumer = d.consumer AND w.id = d.declarer AND w.seen_at > now() - interval '15 s'
    WHERE d.consumer = consumer AND d.options::jsonb @> '{"dead_blocks": false}';
  END IF;

  UPDATE {schema}.queue_consumer c
  SET revision = c.revision + 1,
    attempts_max = coalesce((given -> 'attempts_max')::integer, c.attempts_max),
    backoff_ms = coalesce((given -> 'backoff_ms')::bigint, c.backoff_ms),
    backoff_max_ms = coalesce((given -> 'backoff_max_ms')::bigint, c.backoff_max_ms),
    lease_ms = coalesce((given -> 'lease_ms')::bigint, c.lease_ms),
    dead_blocks = coalesce(blocks, c.dead_blocks),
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
    replaced_us = NULL,
    lapsed_us = NULL;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.queue_heartbeat(consumer text, worker uuid, name text, concurrency integer, held jsonb)
RETURNS timestamptz
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  due_from timestamptz;
  now_us   bigint := extract(epoch FROM now()) * 1000000;
BEGIN
  SELECT l.due_at INTO due_from
  FROM {schema}.queue_lane l
  WHERE l.consumer = consumer AND l.due_at <= now()
  ORDER BY l.due_at
  LIMIT 1;

  -- The margin covers a receiver that has not committed yet. The next heartbeat finds the lanes of a slower one.
  due_from := least(due_from, now() - interval '250 ms');

  -- A copy of the database gives out no events.
  IF {schema}.queue_is_copy() THEN
    due_from := 'infinity';
  END IF;

  INSERT INTO {schema}.queue_worker (consumer, id, name, concurrency, held, seen_at, due_from)
  VALUES (consumer, worker, left(name, 200), concurrency, held, now(), due_from)
  ON CONFLICT ON CONSTRAINT queue_worker_pkey DO UPDATE
  SET concurrency = excluded.concurrency, held = excluded.held, seen_at = excluded.seen_at, due_from = excluded.due_from;

  -- From here on, only its heartbeats make the worker count as running. The declaration keeps the time at which it last ran.
  UPDATE {schema}.queue_declaration
  SET live_until_us = now_us
  WHERE ctid = (
    SELECT d.ctid
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer AND d.declarer = worker AND d.live_until_us NOT BETWEEN now_us - 10000000 AND now_us
    FOR UPDATE SKIP LOCKED);

  DELETE FROM {schema}.queue_worker
  WHERE ctid = ANY (ARRAY(
    SELECT w.ctid
    FROM {schema}.queue_worker w
    WHERE w.consumer = consumer AND w.seen_at < now() - interval '1 hour'
    FOR UPDATE SKIP LOCKED));

  RETURN due_from;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.queue_lease_due(
  policy      {schema}.queue_consumer,
  worker      uuid,
  concurrency integer,
  held        text,
  max         integer,
  batch       integer,
  due_from    timestamptz
)
RETURNS text[]
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  this      record;                              -- the current lane
  event     record;
  events    text[] := '{}';
  bytes     bigint := 0;
  leased    tid[] := '{}';                       -- the lanes of all new leases
  is_unused boolean := true;                     -- `this` is in no lease yet
  is_last   boolean := false;                    -- this call takes no further lease
  has_trial boolean;                             -- the worker has a recent trial
  busy      integer;                             -- the number of leases in `held`
  prepared  record;
  types     jsonb;                               -- see queue_prepare_worker()
  late      text[];
  others    text[] := '{}';                      -- the types that are left for other workers
  passes    integer := 500;                      -- how many more events this call may pass over
  is_passed boolean;

  -- A FOR loop would read ahead, and lock lanes that it does not need.
  due CURSOR FOR
    SELECT l.ctid, l.lane, l.head, l.due_at
    FROM {schema}.queue_lane l
    WHERE l.consumer = policy.consumer AND l.due_at BETWEEN due_from AND now()
      AND l.ctid <> ALL (leased)
      AND (others = '{}' OR (
        SELECT e.event_type = ANY (others)
        FROM {schema}.queue e
        WHERE e.consumer = l.consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
        ORDER BY e.id
        LIMIT 1) IS NOT TRUE)
    ORDER BY l.due_at
    FOR NO KEY UPDATE SKIP LOCKED;
BEGIN
  IF policy.event_types IS NOT NULL THEN
    prepared := {schema}.queue_prepare_worker(policy, worker, max);
    types := prepared.types;
    late := prepared.late;
  END IF;

  OPEN due;
  FETCH due INTO this;
  IF NOT FOUND THEN
    CLOSE due;
    RETURN events;
  END IF;

  FOR taken IN 0..max - 1 LOOP
    DECLARE
      lease    uuid;
      room     integer := batch;                 -- how many more events fit into this lease
      runs     integer := 0;                     -- the number of lanes in this lease
      is_trial boolean := false;
      lanes    uuid[];
      firsts   bigint[];
      lasts    bigint[];
    BEGIN
      <<filling>>
      WHILE room > 0 LOOP
        IF NOT is_unused THEN
          FETCH due INTO this;
          is_last := NOT FOUND;
          EXIT WHEN is_last;
        END IF;
        is_unused := false;
        is_passed := false;

        IF late <> '{}' THEN
          PERFORM {schema}.queue_return_lane(policy.consumer, this.lane, late);

          SELECT l.ctid, l.lane, l.head, l.due_at INTO this
          FROM {schema}.queue_lane l
          WHERE l.consumer = policy.consumer AND l.lane = this.lane;
        END IF;

        FOR event IN
          SELECT e.*
          FROM {schema}.queue e
          WHERE e.consumer = policy.consumer AND e.lane = this.lane AND e.id >= this.head
            AND e.state IN ('new', 'suspect', 'dead')
          ORDER BY e.id
          LIMIT room
        LOOP
          EXIT WHEN event.state = 'dead';

          is_passed := NOT types @> to_jsonb(event.event_type) AND event.event_type <> '';
          EXIT WHEN is_passed;

          -- The reply ends before its payloads exceed 16 MiB. A lease ends before a suspect event, which runs alone.
          is_last := bytes > 0 AND bytes + coalesce(octet_length(event.payload), 0) > 16777216;
          IF is_last OR runs > 0 AND event.state = 'suspect' THEN
            is_unused := this.lane IS DISTINCT FROM lanes[runs];
            EXIT filling;
          END IF;

          -- This event needs a trial.
          IF event.last_outcome = 'abandoned' THEN
            IF busy IS NULL THEN
              SELECT count(*), bool_or((
                SELECT s.is_trial AND s.taken_at > now() - interval '1 minute'
                FROM {schema}.queue_lease s
                WHERE s.id = h.id::uuid AND s.state = 'open'))
              INTO busy, has_trial
              FROM json_object_keys(held::json) h (id);
            END IF;
            CONTINUE filling WHEN has_trial;

            -- A trial must start at once, so nothing more is taken until the worker has a free slot.
            is_last := busy + taken >= concurrency;
            EXIT filling WHEN is_last;
            is_trial := true;
            has_trial := true;
          END IF;

          IF this.lane IS DISTINCT FROM lanes[runs] THEN
            runs := runs + 1;
            lanes[runs] := this.lane;
            firsts[runs] := event.id;
            leased := array_append(leased, this.ctid);
            lease := coalesce(lease, gen_random_uuid());
          END IF;
          lasts[runs] := event.id;
          bytes := bytes + coalesce(octet_length(event.payload), 0);

          events := array_append(events, json_build_object(
            'lease', lease,
            'event_id', event.event_id,
            'event_type', event.event_type,
            'aggregate_type', event.aggregate_type,
            'aggregate_id', event.aggregate_id,
            'aggregate_seq', event.aggregate_seq::text,
            'schema_version', event.schema_version,
            'content_type', event.content_type,
            'headers', event.headers::text,
            'payload', encode(event.payload, 'hex'),
            'topic', event.topic,
            'attempts', event.attempts,
            'received_at', event.received_at,
            'refuses_commit', policy.refuses_commit)::text);

          room := CASE WHEN event.state = 'suspect' THEN 0 ELSE room - 1 END;
          EXIT WHEN room = 0;
        END LOOP;

        CONTINUE WHEN this.lane = lanes[runs];

        IF is_passed IS NOT TRUE THEN
          -- The lane's first event was dead when it arrived, so the lane is not marked as blocked yet.
          PERFORM {schema}.queue_advance(policy.consumer, ARRAY[this.lane]);
        ELSIF passes = 0 THEN
          -- The worker would take an empty reply for an empty queue, and wait.
          PERFORM pg_notify('postbox_queue', policy.consumer);
          is_last := true;
          EXIT;
        ELSIF {schema}.queue_pass_over(policy.consumer, this.lane, event.id, NULL) THEN
          passes := passes - 1;

          -- Go on with the lane's next event.
          SELECT l.ctid, l.lane, l.head, l.due_at INTO this
          FROM {schema}.queue_lane l
          WHERE l.consumer = policy.consumer AND l.lane = this.lane;
          is_unused := (this.due_at <= now()) IS TRUE;
        ELSE
          passes := passes - 1;
          others := others || event.event_type;

          -- A new cursor leaves the lanes of that type alone.
          CLOSE due;
          OPEN due;
        END IF;
      END LOOP;

      IF runs > 0 THEN
        INSERT INTO {schema}.queue_lease (
          id, consumer, lanes, firsts, lasts, worker, refuses_commit, is_trial, expires_at)
        VALUES (
          lease, policy.consumer, lanes, firsts, lasts, worker, policy.refuses_commit, is_trial,
          clock_timestamp() + policy.lease_ms * interval '1 ms');
      END IF;
    END;
    EXIT WHEN is_last;
  END LOOP;
  CLOSE due;

  UPDATE {schema}.queue_lane l
  SET due_at = NULL
  WHERE l.ctid = ANY (leased);

  RETURN events;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.queue_store(
  consumer        text,
  term            text,
  messages        integer,
  event_ids       uuid[],
  lanes           uuid[],
  states          text[],
  errors          text[],
  topics          text[],
  event_types     text[],
  aggregate_types text[],
  aggregate_ids   text[],
  aggregate_seqs  bigint[],
  schema_versions integer[],
  content_types   text[],
  headers         json[],
  payloads        bytea[],
  digests         bigint[]
)
RETURNS integer
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  total     integer := cardinality(event_ids);
  receiver  tid;
  last_id   bigint;
  fresh     uuid[];
  is_repeat boolean[];                           -- for each event; null if all are fresh
  this      uuid;
BEGIN
  -- The commit must be durable, because the broker forgets these messages after it.
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;

  SELECT r.ctid, r.last_id INTO receiver, last_id
  FROM {schema}.queue_receiver r
  WHERE r.consumer = consumer AND (term IS NULL OR r.term = term)
  FOR UPDATE;
  IF NOT FOUND THEN
    RETURN NULL;
  END IF;

  -- A rename may have committed while this call waited for the lock.
  PERFORM
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer AND c.renamed_to IS NOT NULL;
  IF FOUND THEN
    RETURN NULL;
  END IF;

  fresh := {schema}.queue_accept(consumer, event_ids, digests);

  -- An event that was ignored is no duplicate if the consumer wants its type now.
  IF cardinality(fresh) < total THEN
    fresh := fresh || {schema}.queue_reconsider(consumer, ARRAY(
      SELECT m.event_id
      FROM unnest(event_ids, states, event_types) m (event_id, state, event_type)
      JOIN {schema}.queue_consumer c ON c.consumer = consumer
      WHERE m.state <> 'ignored' AND (
        c.event_types IS NULL
        OR c.event_types::jsonb @> to_jsonb(m.event_type)
        OR (SELECT {schema}.queue_wants_all(consumer, true)))
      EXCEPT
      SELECT unnest(fresh)));

    is_repeat := ARRAY(
      SELECT event_ids[n] NOT IN (SELECT unnest(fresh))
      FROM generate_series(1, total) n);
  END IF;

  -- The relay's heartbeats and unwanted dead letters are ignored whatever the consumer's types are.
  IF 'ignored' = ANY (states) THEN
    INSERT INTO {schema}.queue_ignored (consumer, event_id, event_type)
    SELECT consumer, event_ids[n], left(event_types[n], 255)
    FROM generate_series(1, total) n
    WHERE states[n] = 'ignored'
      AND is_repeat[n] IS NOT TRUE
      AND event_types[n] <> 'postbox.heartbeat'
      AND strpos(headers[n]::text, '"dead-attempts":') = 0
    ON CONFLICT DO NOTHING;
  END IF;

  -- Subscripts cost less than an unnest() for each array. They take constant time only in a generic plan.
  WITH stored AS (
    INSERT INTO {schema}.queue AS e (
      consumer, id, event_id, lane, state, is_raw,
      error, topic, event_type, aggregate_type, aggregate_id, aggregate_seq,
      schema_version, content_type, headers, payload, digest)
    SELECT
      consumer, last_id + n, event_ids[n], lanes[n], replace(states[n], 'raw', 'skipped'), states[n] = 'raw',
      errors[n], topics[n], event_types[n], aggregate_types[n], aggregate_ids[n], aggregate_seqs[n],
      schema_versions[n], content_types[n], headers[n], payloads[n], digests[n]
    FROM generate_series(1, total) n
    WHERE states[n] <> 'ignored' AND is_repeat[n] IS NOT TRUE
    RETURNING e.lane, e.id, e.state)
  -- The lanes are locked last, because workers skip or wait for them until the commit.
  INSERT INTO {schema}.queue_lane AS l (consumer, lane, head)
  SELECT consumer, s.lane, min(s.id)
  FROM stored s
  WHERE s.state IN ('new', 'dead')
  GROUP BY s.lane
  ORDER BY s.lane
  ON CONFLICT ON CONSTRAINT queue_lane_pkey DO UPDATE
  SET head = l.head
  WHERE false;

  last_id := last_id + total;

  -- An early event enters its lane at once if no lower number is missing.
  IF 'early' = ANY (states) THEN
    FOR this IN
      SELECT DISTINCT m.lane
      FROM unnest(lanes, states) m (lane, state)
      WHERE m.state = 'early'
      ORDER BY 1
    LOOP
      last_id := last_id + {schema}.queue_promote(consumer, this, 0, last_id);
    END LOOP;
  END IF;

  UPDATE {schema}.queue_receiver r
  SET last_id = last_id,
    received = r.received + cardinality(fresh),
    duplicates = r.duplicates + messages - cardinality(fresh)
  WHERE r.ctid = receiver;

  PERFORM pg_notify('postbox_queue', consumer)
  WHERE cardinality(fresh) > 0;

  RETURN cardinality(fresh);
END $body$;

CREATE OR REPLACE FUNCTION {schema}.queue_record(lease {schema}.queue_lease)
RETURNS text
LANGUAGE plpgsql
AS $body$
DECLARE
  policy    {schema}.queue_consumer;
  dead      text;                                -- the state that this consumer's dead events get
  is_batch  boolean := cardinality(lease.lanes) > 1 OR lease.firsts[1] < lease.lasts[1];
BEGIN
  IF lease.state = 'released' THEN
    RETURN NULL;
  END IF;

  SELECT c.* INTO policy
  FROM {schema}.queue_consumer c
  WHERE c.consumer = lease.consumer;
  dead := CASE WHEN policy.dead_blocks THEN 'dead' ELSE 'skipped' END;

  -- Only the first event of each lane gets the time, because the others wait behind it.
  IF lease.state = 'deferred' THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE {schema}.queue e
      SET retry_at = lease.retry_at,
        error = coalesce(lease.error, 'the handler deferred the event'),
        last_outcome = NULL
      WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[run] AND e.id = lease.firsts[run];
    END LOOP;
    RETURN NULL;
  END IF;

  -- Any event of the lease may have left writes, so none of them runs again by itself.
  IF lease.state = 'ended' THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE {schema}.queue e
      SET state = dead,
        attempts = e.attempts + 1,
        last_outcome = NULL,
        error = 'the handler ended its own transaction, so some of its writes may have stayed: '
          || coalesce(lease.error, 'the worker stopped before the handler returned')
          || '; hint: remove the commit or rollback, and check those writes before you retry the event'
      WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[run]
        AND e.id BETWEEN lease.firsts[run] AND lease.lasts[run]
        AND e.state IN ('new', 'suspect');
    END LOOP;
    RETURN 'failure';
  END IF;

  -- The culprit is unknown, so no attempt is used. Each event runs alone next time.
  IF is_batch OR lease.state = 'abandoned' AND NOT lease.is_trial THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE {schema}.queue e
      SET state = 'suspect', last_outcome = CASE WHEN lease.state = 'abandoned' AND NOT is_batch THEN lease.state END
      WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[run]
        AND e.id BETWEEN lease.firsts[run] AND lease.lasts[run]
        AND e.state IN ('new', 'suspect');
    END LOOP;
    RETURN NULL;
  END IF;

  IF lease.state = 'unhandled' AND policy.event_types IS NOT NULL THEN
    RETURN 'unhandled';
  END IF;

  -- The event failed while it ran alone. It uses an attempt, and either backs off exponentially or becomes dead.
  UPDATE {schema}.queue e
  SET attempts = e.attempts + 1,
    error = coalesce(lease.error, 'the worker neither completed nor failed the event, and may have crashed'),
    retry_at = now() + least(policy.backoff_ms * 2 ^ least(e.attempts, 40), policy.backoff_max_ms) * interval '1 ms',
    state = CASE WHEN lease.state <> 'dead' AND e.attempts + 1 < policy.attempts_max THEN 'suspect' ELSE dead END,
    last_outcome = CASE WHEN lease.state = 'abandoned' THEN lease.state END
  WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[1] AND e.id = lease.firsts[1];
  RETURN 'failure';
END $body$;

CREATE OR REPLACE FUNCTION {schema}.queue_close(consumer text, leases tid[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  lease     {schema}.queue_lease;
  lanes     uuid[];
  failures  integer;
  unhandled {schema}.queue_lease[];
  addresses tid[];

  -- One element for each run of events that was applied.
  runs       integer := 0;
  run_leases uuid[];
  run_times  timestamptz[];
  run_lanes  uuid[];
  run_firsts bigint[];
  run_lasts  bigint[];
BEGIN
  IF cardinality(leases) = 0 THEN
    RETURN;
  END IF;

  FOR lease IN
    DELETE FROM {schema}.queue_lease s
    WHERE s.ctid = ANY (leases)
    RETURNING s.*
  LOOP
    lanes := lanes || lease.lanes;

    IF lease.state = 'done' THEN
      FOR run IN 1..cardinality(lease.lanes) LOOP
        runs := runs + 1;
        run_leases[runs] := lease.id;
        run_times[runs] := lease.ended_at;
        run_lanes[runs] := lease.lanes[run];
        run_firsts[runs] := lease.firsts[run];
        run_lasts[runs] := lease.lasts[run];
      END LOOP;
    ELSE
      CASE {schema}.queue_record(lease)
        WHEN 'failure' THEN failures := coalesce(failures, 0) + 1;
        WHEN 'unhandled' THEN unhandled := unhandled || lease;
        ELSE NULL;
      END CASE;
    END IF;
  END LOOP;

  IF runs > 0 THEN
    -- The ORDER BY keeps the subquery apart, so each run is one range of the index, whatever the statistics say.
    -- The lock follows a concurrent update. Only a later statement sees the row at its new address.
    WITH applied AS (
      SELECT n, e.ctid, e.event_id
      FROM generate_series(1, runs) n
      CROSS JOIN LATERAL (
        SELECT e.ctid, e.event_id
        FROM {schema}.queue e
        WHERE e.consumer = consumer AND e.lane = run_lanes[n] AND e.id BETWEEN run_firsts[n] AND run_lasts[n]
          AND e.state IN ('new', 'suspect')
        ORDER BY e.id
        FOR UPDATE) e),
    recorded AS (
      INSERT INTO {schema}.queue_applied (consumer, applied_at, lease, event_ids)
      SELECT consumer, run_times[a.n], run_leases[a.n], array_agg(a.event_id)
      FROM applied a
      GROUP BY 2, 3)
    SELECT array_agg(a.ctid) INTO addresses
    FROM applied a;

    DELETE FROM {schema}.queue e
    WHERE e.ctid = ANY (addresses);
  END IF;

  -- The lanes are locked in sorted order, to avoid deadlocks.
  IF cardinality(lanes) > 1 THEN
    lanes := ARRAY(SELECT unnest(lanes) ORDER BY 1);
  END IF;
  PERFORM {schema}.queue_advance(consumer, lanes);

  IF failures > 0 THEN
    PERFORM {schema}.queue_count(consumer, failures, 0);
  END IF;

  IF unhandled IS NOT NULL THEN
    FOREACH lease IN ARRAY unhandled LOOP
      PERFORM {schema}.queue_pass_over(consumer, lease.lanes[1], lease.firsts[1], coalesce(lease.error, 'no handler'));
    END LOOP;
  END IF;
END $body$;

CREATE FUNCTION {schema}.queue_wait(consumer text, held text, due_from timestamptz)
RETURNS integer
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  next_at timestamptz;
BEGIN
  -- A lease that is no longer open may have ended after this call has closed the others.
  IF held <> '{}' THEN
    PERFORM
    FROM json_object_keys(held::json) h (id)
    WHERE (
      SELECT cardinality(s.lanes) = 1 AND (
        SELECT e.id
        FROM {schema}.queue e
        WHERE e.consumer = consumer AND e.lane = s.lanes[1] AND e.id > s.lasts[1]
        ORDER BY e.id
        LIMIT 1) IS NULL
      FROM {schema}.queue_lease s
      WHERE s.id = h.id::uuid AND s.state = 'open') IS NOT TRUE
    LIMIT 1;

    IF FOUND THEN
      RETURN NULL;
    END IF;
  END IF;

  SELECT l.due_at INTO next_at
  FROM {schema}.queue_lane l
  WHERE l.consumer = consumer AND l.due_at BETWEEN due_from AND now() + interval '1 s'
  ORDER BY l.due_at
  LIMIT 1;

  IF NOT FOUND THEN
    RETURN 1000;
  END IF;
  RETURN CASE WHEN next_at > now() THEN ceil(date_part('epoch', next_at - now()) * 1000) END;
END $body$;

CREATE FUNCTION {schema}.queue_serve(
  consumer        text,
  worker          uuid,
  name            text,
  concurrency     integer,
  held            text,
  max             integer,
  batch           integer,
  is_strict       boolean,
  needs_heartbeat boolean,
  OUT events      text,
  OUT lease_ms    bigint,
  OUT wait_ms     integer,
  OUT seen_at     timestamptz,
  OUT is_revised  boolean
)
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
SET lock_timeout = '5s'
AS $body$
#variable_conflict use_variable
DECLARE
  stored   record;
  policy   {schema}.queue_consumer;
  due_from timestamptz;
  ended    tid[];
  heads    record;
  leased   text[];
BEGIN
  IF (max BETWEEN 0 AND 10000 AND batch BETWEEN 1 AND 10000 AND concurrency >= 1 AND held IS NOT NULL) IS NOT TRUE THEN
    RAISE EXCEPTION 'max must be 0 to 10000, batch 1 to 10000, concurrency at least 1, and held a JSON object'
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c AS policy, w.seen_at, w.due_from, w.revision, w.event_types::jsonb AS types,
    EXISTS (SELECT FROM {schema}.queue_unhandled u WHERE u.consumer = consumer) AS has_unhandled
  INTO stored
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = consumer AND w.id = worker
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  IF needs_heartbeat AND stored.seen_at IS NULL THEN
    RETURN;
  END IF;

  policy := stored.policy;
  policy.refuses_commit := policy.refuses_commit OR is_strict;
  lease_ms := policy.lease_ms;
  seen_at := stored.seen_at;
  is_revised := seen_at IS NULL OR stored.revision <> policy.revision;

  -- After a recent heartbeat, close only the leases that have ended since. Otherwise, this call is a heartbeat.
  IF max > 0 AND seen_at BETWEEN now() - interval '900 ms' AND now() THEN
    due_from := stored.due_from;
    ended := ARRAY(
      SELECT s.ctid
      FROM {schema}.queue_lease s
      WHERE s.consumer = consumer AND s.ended_at >= seen_at - interval '250 ms'
      ORDER BY s.ended_at
      FOR UPDATE SKIP LOCKED);

    IF ended <> '{}' THEN
      PERFORM {schema}.queue_close(consumer, ended);
    END IF;
  ELSE
    PERFORM {schema}.queue_sweep(consumer, worker, held::jsonb);
    due_from := {schema}.queue_heartbeat(consumer, worker, name, concurrency, held::jsonb);
  END IF;

  IF max > 0 AND NOT policy.is_paused THEN
    IF batch = 1 AND (policy.event_types IS NULL OR stored.revision = policy.revision AND NOT stored.has_unhandled) THEN
      heads := {schema}.queue_lease_heads(
        policy, worker, CASE WHEN policy.event_types IS NOT NULL THEN stored.types END, max, due_from);
      leased := heads.events;

      IF cardinality(leased) < max AND NOT heads.has_more THEN
        wait_ms := {schema}.queue_wait(consumer, held, due_from);
      END IF;
    END IF;

    IF leased IS NULL THEN
      leased := {schema}.queue_lease_due(policy, worker, concurrency, held, max, batch, due_from);

      IF leased = '{}' THEN
        wait_ms := {schema}.queue_wait(consumer, held, due_from);
      END IF;
    END IF;
  END IF;

  -- Expiry runs about once per 500 events, and occasionally while the queue is idle.
  IF random() * 500 < coalesce(cardinality(leased), 0) + 1 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  events := concat('[', array_to_string(leased, ','), ']');
END $body$;

CREATE OR REPLACE FUNCTION {schema}.queue_dispatch(
  consumer    text,
  worker      uuid,
  name        text,
  concurrency integer,
  held        text,
  max         integer,
  batch       integer
)
RETURNS text
LANGUAGE plpgsql
AS $body$
BEGIN
  RETURN ({schema}.queue_serve(consumer, worker, name, concurrency, held, max, batch, false, false)).events;
END $body$;

CREATE FUNCTION {schema}.queue_lease_heads(
  policy       {schema}.queue_consumer,
  worker       uuid,
  types        jsonb,
  max          integer,
  due_from     timestamptz,
  OUT events   text[],
  OUT has_more boolean
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  addresses tid[];
  lanes     uuid[];
  heads     bigint[];
  leases    uuid[];
  ordinary  bigint;
BEGIN
  SELECT array_agg(due.ctid), array_agg(due.lane), array_agg(due.head), array_agg(gen_random_uuid())
  INTO addresses, lanes, heads, leases
  FROM (
    SELECT l.ctid, l.lane, l.head
    FROM {schema}.queue_lane l
    WHERE l.consumer = policy.consumer AND l.due_at BETWEEN due_from AND now()
    ORDER BY l.due_at
    LIMIT max
    FOR NO KEY UPDATE SKIP LOCKED) due;

  IF addresses IS NULL THEN
    events := '{}';
    has_more := false;
    RETURN;
  END IF;

  -- This statement has a snapshot from after the locks. The payloads of a reply stay within 16 MiB.
  SELECT count(*), bool_or(e.has_next), array_agg(e.object)
  INTO ordinary, has_more, events
  FROM generate_series(1, cardinality(lanes)) n
  CROSS JOIN LATERAL (
    SELECT
      concat(left(row_to_json(fields)::text, -1), ',"payload":', coalesce('"' || encode(e.payload, 'hex') || '"', 'null'), '}')
        AS object,
      (SELECT true
       FROM {schema}.queue later
       WHERE later.consumer = e.consumer AND later.lane = e.lane AND later.id > e.id
       ORDER BY later.id
       LIMIT 1) IS TRUE AS has_next
    FROM {schema}.queue e,
      LATERAL (
        SELECT leases[n] AS lease, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq::text,
          e.schema_version, e.content_type, e.headers::text, e.topic, e.attempts, e.received_at,
          policy.refuses_commit AS refuses_commit) fields
    WHERE e.consumer = policy.consumer AND e.lane = lanes[n] AND e.id BETWEEN heads[n] AND heads[n]
      AND e.state IN ('new', 'suspect')
      AND e.last_outcome IS DISTINCT FROM 'abandoned'
      AND (types @> to_jsonb(e.event_type)) IS NOT FALSE
      AND coalesce(octet_length(e.payload), 0) <= 16777216 / cardinality(lanes)
    ORDER BY e.id
    LIMIT 1) e;

  IF ordinary < cardinality(lanes) THEN
    events := NULL;
    RETURN;
  END IF;

  INSERT INTO {schema}.queue_lease (id, consumer, lanes, firsts, lasts, worker, refuses_commit, expires_at)
  SELECT leases[n], policy.consumer, lanes[n:n], heads[n:n], heads[n:n], worker, policy.refuses_commit,
    clock_timestamp() + policy.lease_ms * interval '1 ms'
  FROM generate_series(1, cardinality(lanes)) n;

  UPDATE {schema}.queue_lane l
  SET due_at = NULL
  WHERE l.ctid = ANY (addresses);
END $body$;

CREATE OR REPLACE FUNCTION {schema}.queue_advance(consumer text, lanes uuid[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  addresses tid[];
  removed   integer;
BEGIN
  -- The locks wait for a receiver that is adding to a lane, and the next statement has a new snapshot that shows those
  -- events. That needs READ COMMITTED. The lanes are locked in the order of the array.
  SELECT array_agg((
    SELECT l.ctid
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.lane = this
    FOR UPDATE))
  INTO addresses
  FROM unnest(lanes) this;

  DELETE FROM {schema}.queue_lane l
  WHERE l.ctid = ANY (addresses)
    AND (
      SELECT e.id
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1) IS NULL;
  GET DIAGNOSTICS removed = ROW_COUNT;

  IF removed < cardinality(lanes) THEN
    UPDATE {schema}.queue_lane l
    SET (head, due_at) = (
      SELECT e.id, CASE WHEN e.state = 'dead' THEN 'infinity' ELSE greatest(e.retry_at, now()) END
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1)
    WHERE l.ctid = ANY (addresses);
  END IF;
END $body$;

CREATE OR REPLACE PROCEDURE {schema}.dispatch_leases(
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
  warnings json;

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
    -- A completion must be durable before the aggregate's next event runs. All else can be repeated, as in dispatch().
    IF given #> '{done,0}' IS NOT NULL THEN
      PERFORM {schema}.queue_finish(worker::uuid, given -> 'done');
    ELSE
      SET LOCAL synchronous_commit = off;
    END IF;

    served := {schema}.queue_serve(
      consumer, worker::uuid, name, concurrency, held, max, batch, given @> '{"strict": true}', skips_downtime);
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

  IF given -> 'until_empty' = 'true' THEN
    drained := events = '[]' AND held::jsonb = '{}' AND {schema}.is_drained(consumer) AND NOT EXISTS (
      SELECT
      FROM {schema}.queue_worker w
      JOIN {schema}.queue_consumer c ON c.consumer = w.consumer AND c.event_types IS NOT NULL AND NOT c.is_paused
      CROSS JOIN {schema}.queue_returning(w.consumer, w.event_types::jsonb, w.started_at)
      WHERE w.consumer = consumer AND w.id = worker::uuid);
  END IF;

  -- A change to the declarations can make events return in this call, and its reply must say so.
  IF served.is_revised OR now() - served.seen_at > interval '900 ms' AND date_bin('5 s', now(), 'epoch') > served.seen_at THEN
    SELECT coalesce(json_agg(w), '[]') INTO warnings
    FROM {schema}.queue_warnings(consumer, worker::uuid) w;
  END IF;

  -- The stored heartbeat can be 900 ms older than this call.
  status := concat(
    '{"lost":', array_to_json(lost),
    ',"is_drained":', (drained IS TRUE)::text,
    ',"lease_ms":', greatest(served.lease_ms, 3000) - 900,
    ',"wait_ms":' || served.wait_ms::text,
    ',"warnings":' || warnings::text, '}');
  COMMIT;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.take(consumer text, max integer DEFAULT 1)
RETURNS TABLE (
  lease          uuid,
  event_id       uuid,
  event_type     text,
  aggregate_type text,
  aggregate_id   text,
  aggregate_seq  bigint,
  schema_version integer,
  content_type   text,
  headers        json,
  payload        bytea,
  topic          text,
  attempts       integer,
  received_at    timestamptz
)
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  policy  record;
  this    record;                                -- the current lane
  event   record;
  room    integer := max;                        -- how many more events fit into the batch
  bytes   bigint := 0;
  runs    integer := 0;                          -- the number of lanes in the batch
  lanes   uuid[];
  firsts  bigint[];
  lasts   bigint[];
  types   jsonb;                                 -- see queue_types_of()
  late    text[];                                -- see queue_returning()
  passed  bigint;                                -- the id of an event of another type
  passes  integer := 500;                        -- how many more of those this call may pass over

  -- A FOR loop would read ahead, and lock lanes that it does not need.
  due CURSOR FOR
    SELECT l.lane, l.head
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.due_at <= now()
    ORDER BY l.due_at
    FOR NO KEY UPDATE SKIP LOCKED;
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
    RAISE EXCEPTION 'take() needs a READ COMMITTED transaction of its own'
      USING ERRCODE = 'PB010',
      HINT = 'Call it in autocommit mode, or between BEGIN ISOLATION LEVEL READ COMMITTED and COMMIT.';
  ELSIF (max BETWEEN 1 AND 10000) IS NOT TRUE THEN
    RAISE EXCEPTION 'max is %, but must be 1 to 10000', max
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c.lease_ms, c.is_paused, c.event_types INTO policy
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  -- The handler's commit flushes this transaction too. If a server crash loses it, the next take() repeats its work.
  PERFORM set_config('synchronous_commit', 'off', true);

  PERFORM {schema}.queue_settle(consumer);

  IF random() < 0.01 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  IF policy.is_paused OR {schema}.queue_is_copy() THEN
    RETURN;
  END IF;

  IF policy.event_types IS NOT NULL THEN
    types := {schema}.queue_types_of(consumer, NULL);
    late := ARRAY(SELECT * FROM {schema}.queue_returning(consumer, types, NULL));
  END IF;

  IF late <> '{}' THEN
    PERFORM {schema}.queue_return(consumer, late, max);
  END IF;

  OPEN due;
  WHILE room > 0 AND passes > 0 LOOP
    FETCH due INTO this;
    EXIT WHEN NOT FOUND;
    passed := NULL;

    IF late <> '{}' THEN
      PERFORM {schema}.queue_return_lane(consumer, this.lane, late);
      this.head := 0;
    END IF;

    FOR event IN
      SELECT e.*
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.lane = this.lane AND e.id >= this.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT room
    LOOP
      EXIT WHEN event.state = 'dead';

      IF NOT types @> to_jsonb(event.event_type) AND event.event_type <> '' THEN
        passed := event.id;
        EXIT;
      END IF;

      -- The batch ends before a suspect event, which must run alone, and before its payloads exceed 16 MiB.
      bytes := bytes + coalesce(octet_length(event.payload), 0);
      IF runs > 0 AND (event.state = 'suspect' OR bytes > 16777216) THEN
        room := 0;
        EXIT;
      ELSIF this.lane IS DISTINCT FROM lanes[runs] THEN
        runs := runs + 1;
        lanes[runs] := this.lane;
        firsts[runs] := event.id;
        lease := coalesce(lease, gen_random_uuid());
      END IF;
      lasts[runs] := event.id;

      event_id := event.event_id;
      event_type := event.event_type;
      aggregate_type := event.aggregate_type;
      aggregate_id := event.aggregate_id;
      aggregate_seq := event.aggregate_seq;
      schema_version := event.schema_version;
      content_type := event.content_type;
      headers := event.headers;
      payload := event.payload;
      topic := event.topic;
      attempts := event.attempts;
      received_at := event.received_at;
      RETURN NEXT;

      room := CASE WHEN event.state = 'suspect' THEN 0 ELSE room - 1 END;
      EXIT WHEN room = 0;
    END LOOP;

    IF this.lane = lanes[runs] THEN
      UPDATE {schema}.queue_lane l
      SET due_at = NULL
      WHERE l.consumer = consumer AND l.lane = this.lane;
    ELSIF passed IS NOT NULL THEN
      passes := passes - 1;

      -- Only a new cursor sees the lane's next event.
      IF {schema}.queue_pass_over(consumer, this.lane, passed, NULL) THEN
        CLOSE due;
        OPEN due;
      END IF;
    ELSIF room > 0 THEN
      -- The lane's first event was dead when it arrived, so the lane is not marked as blocked yet.
      PERFORM {schema}.queue_advance(consumer, ARRAY[this.lane]);
    END IF;
  END LOOP;
  CLOSE due;

  IF runs > 0 THEN
    INSERT INTO {schema}.queue_lease (id, consumer, lanes, firsts, lasts, expires_at)
    VALUES (lease, consumer, lanes, firsts, lasts, clock_timestamp() + policy.lease_ms * interval '1 ms');
  END IF;
END $body$;

-- A role that can read or change the table `queue` can do the same with the new table, and can call the new functions.
DO $body$
DECLARE
  queue     regclass := pg_typeof(NULL::{schema}.queue)::text;
  unhandled regclass := pg_typeof(NULL::{schema}.queue_unhandled)::text;
  granted   record;
  routine   regprocedure;
BEGIN
  FOR granted IN
    SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role,
      CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS privileges
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', granted.privileges, unhandled, granted.role);

    FOR routine IN
      SELECT p.oid
      FROM pg_catalog.pg_proc p
      JOIN pg_catalog.pg_class c ON c.relnamespace = p.pronamespace
      WHERE c.oid = queue
        AND p.proname IN (
          'queue_parse_options', 'queue_prepare_worker', 'queue_wants_all', 'queue_types_of', 'set_consumer',
          'queue_lock_counter', 'queue_note_unhandled', 'queue_skip_downtime', 'queue_pass_over', 'queue_returning',
          'queue_return_lane', 'queue_return', 'queue_find_aside', 'queue_quote', 'queue_warnings', 'queue_first_declared',
          'queue_had_applied', 'queue_has_joined_late', 'queue_mistakes', 'queue_serve', 'queue_wait', 'queue_lease_heads')
        AND p.proacl IS NOT NULL
    LOOP
      EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', routine, granted.role);
    END LOOP;
  END LOOP;
END $body$;
