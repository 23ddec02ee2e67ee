-- compatible-from: 9
-- A handler that `postbox consumers rebuild` runs again stores no event, and draws no sequence number.

-- Whether this transaction repeats a handler for `postbox consumers rebuild`. The queue sets that for the transaction.
CREATE FUNCTION {schema}.is_repeat()
RETURNS boolean
LANGUAGE sql STABLE PARALLEL SAFE
AS $body$
  SELECT (pg_catalog.current_setting('postbox.is_repeat', true) = 'on') IS TRUE
$body$;

-- Every writer needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION {schema}.is_repeat() TO PUBLIC;

CREATE OR REPLACE FUNCTION {schema}.next_seq(aggregate_type text, aggregate_id text)
RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  seq bigint;
BEGIN
  -- publish() stores nothing in this transaction, so a drawn number would leave a gap.
  IF {schema}.is_repeat() THEN
    RETURN 1 + coalesce((
      SELECT greatest(s.drawn, s.published)
      FROM {schema}.sequence s
      WHERE s.aggregate_type = next_seq.aggregate_type AND s.aggregate_id = next_seq.aggregate_id), 0);
  END IF;

  IF octet_length(aggregate_type || aggregate_id) > 2600 THEN
    PERFORM {schema}.check_sequence_key(aggregate_type, aggregate_id);
  END IF;

  INSERT INTO {schema}.sequence AS s (aggregate_type, aggregate_id, drawn)
  VALUES (aggregate_type, aggregate_id, 1)
  ON CONFLICT ON CONSTRAINT sequence_pkey DO UPDATE
  SET drawn = greatest(s.drawn, s.published) + 1
  RETURNING drawn INTO seq;

  RETURN seq;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.publish(
  aggregate_type text,
  aggregate_id   text,
  event_type     text,
  payload        json        DEFAULT NULL,
  payload_binary bytea       DEFAULT NULL,
  headers        jsonb       DEFAULT '{}',
  event_id       uuid        DEFAULT NULL,
  aggregate_seq  bigint      DEFAULT NULL,
  schema_version integer     DEFAULT 1,
  content_type   text        DEFAULT NULL,
  destination    text        DEFAULT NULL,
  available_at   timestamptz DEFAULT NULL,
  ordered        boolean     DEFAULT false
)
RETURNS uuid
LANGUAGE plpgsql
AS $body$
DECLARE
  size integer := coalesce(octet_length(payload::text), octet_length(payload_binary), 0);
BEGIN
  IF coalesce(aggregate_type, '') = '' OR aggregate_id IS NULL OR coalesce(event_type, '') = '' OR destination = '' THEN
    RAISE EXCEPTION 'an event needs an aggregate type, an aggregate id and an event type; a destination is given or left out, not empty'
      USING ERRCODE = 'PB004';
  ELSIF payload IS NOT NULL AND payload_binary IS NOT NULL THEN
    RAISE EXCEPTION 'an event has one payload: give payload or payload_binary, not both'
      USING ERRCODE = 'PB002';
  ELSIF size > {schema}.payload_max() THEN
    RAISE EXCEPTION 'the payload has % bytes, at most % are taken', size, {schema}.payload_max()
      USING ERRCODE = 'PB001',
      HINT = 'Keep large content elsewhere and publish a reference to it, or replace the function payload_max() if your broker takes more.';
  ELSIF NOT {schema}.headers_valid(coalesce(headers, '{}')) OR content_type ~ '[[:cntrl:]]' THEN
    RAISE EXCEPTION 'headers must be a JSON object of strings, names of ASCII letters, digits and -_. and the like, values without line breaks; so must the content type'
      USING ERRCODE = 'PB003',
      HINT = 'Postbox itself writes event_id, event_type, aggregate_type, content_type, schema_version, aggregate_seq, tombstone, replay and ce_*, with dashes too: choose other names.';
  END IF;

  -- A rebuild repeats only its handlers' own writes.
  IF {schema}.is_repeat() THEN
    RETURN coalesce(event_id, {schema}.uuid7());
  END IF;

  -- The lock must be held before the INSERT allocates an id. Its first key is "post" in ASCII, which separates it from
  -- the application's own advisory locks.
  IF ordered THEN
    PERFORM pg_advisory_xact_lock(1886352244, hashtext(aggregate_type || '/' || aggregate_id));
  END IF;

  IF aggregate_seq IS NOT NULL THEN
    PERFORM {schema}.use_seq(aggregate_type, aggregate_id, aggregate_seq);
  END IF;

  event_id := coalesce(event_id, {schema}.uuid7());

  INSERT INTO {schema}.outbox (
    event_id, aggregate_type, aggregate_id, aggregate_seq, event_type,
    schema_version, payload, payload_binary,
    content_type,
    headers, destination, available_at)
  VALUES (
    event_id, aggregate_type, aggregate_id, aggregate_seq, event_type,
    coalesce(schema_version, 1), payload, payload_binary,
    coalesce(content_type,
      CASE WHEN payload_binary IS NULL THEN 'application/json' ELSE 'application/octet-stream' END),
    coalesce(headers, '{}'), destination, available_at);

  RETURN event_id;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.guard()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  at_ms      bigint := date_part('epoch', clock_timestamp()) * 1000;
  -- The view pg_sequences uses this function too. A SELECT from the sequence would cost twice as much.
  skip_until bigint := pg_sequence_last_value($name${schema}.wake$name$::regclass);
  ignored    text;
BEGIN
  IF NEW.txid <> pg_current_xact_id() OR NEW.bin < TG_ARGV[0]::integer OR NEW.id < 1
    OR NOT isfinite(NEW.created_at)
    OR jsonb_typeof(NEW.headers) <> 'object'
    OR NEW.aggregate_type = '' OR NEW.event_type = '' OR NEW.destination = ''
    OR NEW.payload IS NOT NULL AND NEW.payload_binary IS NOT NULL
  THEN
    PERFORM {schema}.require_valid(NEW, TG_TABLE_SCHEMA, TG_TABLE_NAME);

    -- postbox itself puts archived events (txid 0) and held events into the partition outbox_kept (bin -1).
    IF NEW.bin = -1 AND (NEW.txid = '0' OR EXISTS (
      SELECT
      FROM {schema}.held
      WHERE stream = ANY (ARRAY(SELECT stream FROM {schema}.lease)) AND id = NEW.id))
    THEN
      RETURN NULL;
    END IF;

    RAISE check_violation USING
      MESSAGE = format('an outbox row with txid %s, id %s and bin %s would never be published',
        NEW.txid, NEW.id, NEW.bin),
      HINT = 'Leave the columns txid, id and bin out of the INSERT. If their defaults were changed, run postbox repair. '
        'Restore a data-only dump with --disable-triggers, then run postbox rebase.';
  END IF;

  -- As in publish(), for a plain INSERT.
  IF {schema}.is_repeat() THEN
    DELETE FROM {schema}.outbox o
    WHERE o.id = NEW.id AND o.bin = NEW.bin;
    RETURN NULL;
  END IF;

  IF at_ms < skip_until THEN
    RETURN NULL;
  END IF;

  -- A notification is only a hint, so it is omitted wherever it could fail the writer's transaction:
  --   - NOTIFY rules out PREPARE TRANSACTION. A server that allows prepared transactions therefore notifies only with
  --     `postbox.wake = on`, which you can set with ALTER ROLE or ALTER DATABASE.
  --   - A full notification queue fails the commit, so notifications stop when the queue is half full.
  IF coalesce(
      nullif(current_setting('postbox.wake', true), '') = 'on',
      current_setting('max_prepared_transactions') = '0')
    AND pg_notification_queue_usage() < 0.5
  THEN
    -- Transactions that notify commit one at a time, which is slow with a distant standby. So a writer skips while another
    -- has yet to commit its notification. With a lock for each second, a long transaction silences only those that began with it.
    IF has_function_privilege('pg_try_advisory_xact_lock(bigint)'::regprocedure, 'EXECUTE') THEN
      IF NOT pg_try_advisory_xact_lock(hashtextextended(TG_TABLE_SCHEMA, date_part('epoch', now())::bigint)) THEN
        RETURN NULL;
      END IF;
    END IF;

    -- A lone event lets the next writer notify too, so the relay need not look again. After two events within 20 ms, all
    -- writers skip for 20 ms. An assignment costs less than PERFORM.
    ignored := setval($name${schema}.wake$name$, CASE WHEN at_ms < skip_until + 20 THEN at_ms + 20 ELSE at_ms - 1 END)::text
      || pg_notify(TG_TABLE_SCHEMA, '')::text;
  END IF;

  RETURN NULL;
END $body$;

-- Before version 8, the trigger had a condition or did not exist. This locks the outbox only then.
DO $body$
BEGIN
  PERFORM {schema}.install_guard()
  WHERE NOT EXISTS (
    SELECT
    FROM pg_catalog.pg_trigger t
    WHERE t.tgrelid = $name${schema}.outbox$name$::regclass AND t.tgname = 'guard' AND t.tgqual IS NULL);
END $body$;

DROP FUNCTION IF EXISTS {schema}.wake() CASCADE;

-- These overloads are unchanged. They must follow the functions that they call.
CREATE OR REPLACE FUNCTION {schema}.publish(
  aggregate_type {schema}.outbox_text, aggregate_id anycompatible, event_type text, payload json DEFAULT NULL,
  payload_binary bytea DEFAULT NULL, headers jsonb DEFAULT '{}', event_id uuid DEFAULT NULL, aggregate_seq bigint DEFAULT NULL,
  schema_version integer DEFAULT 1, content_type text DEFAULT NULL, destination text DEFAULT NULL,
  available_at timestamptz DEFAULT NULL, ordered boolean DEFAULT false
) RETURNS uuid LANGUAGE sql AS $body$
  SELECT {schema}.publish(aggregate_type::text, aggregate_id::text, event_type, payload, payload_binary, headers,
    event_id, aggregate_seq, schema_version, content_type, destination, available_at, ordered)
$body$;

CREATE OR REPLACE FUNCTION {schema}.publish(
  aggregate_type {schema}.outbox_text, aggregate_id anycompatible, event_type {schema}.outbox_text, payload jsonb,
  payload_binary bytea DEFAULT NULL, headers jsonb DEFAULT '{}', event_id uuid DEFAULT NULL, aggregate_seq bigint DEFAULT NULL,
  schema_version integer DEFAULT 1, content_type text DEFAULT NULL, destination text DEFAULT NULL,
  available_at timestamptz DEFAULT NULL, ordered boolean DEFAULT false
) RETURNS uuid LANGUAGE sql AS $body$
  SELECT {schema}.publish(aggregate_type::text, aggregate_id::text, event_type::text, payload::json, payload_binary, headers,
    event_id, aggregate_seq, schema_version, content_type, destination, available_at, ordered)
$body$;

CREATE OR REPLACE FUNCTION {schema}.next_seq(aggregate_type {schema}.outbox_text, aggregate_id anycompatible) RETURNS bigint
LANGUAGE sql AS $body$
  SELECT {schema}.next_seq(aggregate_type::text, aggregate_id::text)
$body$;

-- The events that have failed, wait, or are delayed or discarded. The comment on the table `held` explains the states.
CREATE VIEW {schema}.held_event AS
SELECT
  stream,
  event_id,
  aggregate_type,
  aggregate_id,
  event_type,
  CASE WHEN replay = 0 THEN 'first' WHEN replay > 0 THEN 'replay' ELSE 'dead_letter' END AS delivery,
  state,
  attempts,
  due_at,
  error,

  -- The stream's policy `dead` when the event died. Release 0.6.0 and earlier ones did not record it.
  CASE
    WHEN state = 'dead' AND failing = interval '800000 hours' THEN 'skip'
    WHEN state = 'dead' AND failing = interval '800001 hours' THEN 'block'
  END AS died_under,

  -- Sending the event has crashed relays, so its dead letter has no content.
  (state = 'dead' AND error LIKE 'the relay ended%') IS TRUE AS is_poison
FROM {schema}.held
WHERE state <> 'done';

-- A role that may read the table may also read its view.
DO $body$
DECLARE
  reader text;
BEGIN
  FOR reader IN
    SELECT DISTINCT a.grantee::regrole::text
    FROM pg_class c, aclexplode(c.relacl) a
    WHERE c.oid = $name${schema}.held$name$::regclass AND a.privilege_type = 'SELECT' AND a.grantee <> 0
  LOOP
    EXECUTE format('GRANT SELECT ON %s TO %s', $name${schema}.held_event$name$, reader);
  END LOOP;
END $body$;

-- A retention error gets a column of its own. Relays queue behind a waiting ALTER TABLE, so each try waits only briefly for
-- the locks. Writers need neither lock.
DO $body$
DECLARE
  usual_timeout text := current_setting('lock_timeout');
BEGIN
  PERFORM set_config('lock_timeout', '1500ms', true);

  FOR attempt IN 1..4 LOOP
    BEGIN
      -- The view comes first, as in a query of it. This statement only locks it. LOCK TABLE would lock the outbox too.
      ALTER VIEW {schema}.lag RESET (security_barrier);
      LOCK TABLE {schema}.lease;
      EXIT;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
      IF attempt = 4 THEN
        RAISE;
      END IF;
      PERFORM pg_sleep(1);
    END;
  END LOOP;

  PERFORM set_config('lock_timeout', usual_timeout, true);
END $body$;

ALTER TABLE {schema}.lease ADD COLUMN IF NOT EXISTS retention_error text;

CREATE OR REPLACE VIEW {schema}.lag AS
SELECT
  l.stream,
  l.shard,
  CASE WHEN l.until > clock_timestamp() THEN l.owner END AS owner,
  greatest(a.oldest_pending, h.oldest_held) AS oldest_unpublished,   -- excludes dead events; see oldest_dead
  CASE
    WHEN p.all_seen THEN p.events
    -- A backlog that is too large to count is estimated from the ids.
    ELSE greatest(p.events, (
      SELECT (o.id - CASE WHEN c.until IS NULL THEN coalesce(c.max_id, 0) ELSE c.last_id END) / l.shards
      FROM {schema}.outbox o
      ORDER BY o.id DESC
      LIMIT 1))
  END AS pending,
  NOT p.all_seen AS pending_is_estimate,
  h.retry,
  h.waiting,
  t.delayed,
  h.dead,
  t.replay,
  h.oldest_held,
  h.oldest_dead,
  clock_timestamp() - c.at AS last_settled,
  clock_timestamp() - b.at AS oldest_bin,       -- the time since the cursor passed the oldest retained event
  -- The stream's error, or else that of the event that failed last.
  coalesce(l.error, 'retention: ' || l.retention_error, e.error) AS last_error,
  a.oldest_pending                              -- excludes failed events, and those that wait behind them
FROM {schema}.lease l

-- c: the shard's position.
LEFT JOIN LATERAL (
  SELECT *
  FROM {schema}.cursor c
  WHERE c.stream = l.stream AND c.shard = l.shard
  ORDER BY c.seq DESC
  LIMIT 1
) c ON true

-- p: the events after that position. Without a cursor, the snapshot is one in which nothing is visible.
CROSS JOIN LATERAL {schema}.pending(
  coalesce(c.since, '1:1:'), c.until, coalesce(c.last_id, 0), coalesce(c.generation, 0), l.shard, l.shards
) p

-- h: failed events, and those that wait behind them. The age of a replay counts from when it was queued.
CROSS JOIN LATERAL (
  SELECT
    count(*) FILTER (WHERE state = 'retry') AS retry,
    count(*) FILTER (WHERE state = 'waiting') AS waiting,
    count(*) FILTER (WHERE state = 'dead') AS dead,
    clock_timestamp() - min(since) FILTER (WHERE state IN ('retry', 'waiting')) AS oldest_held,
    clock_timestamp() - min(since) FILTER (WHERE state = 'dead') AS oldest_dead
  FROM (
    SELECT
      stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, attempts,
      failing, due_at, error, relay, sent_at, held_at, changed_at, replay, act,
      CASE WHEN replay = 0 THEN event_created_at ELSE held_at END AS since
    FROM {schema}.held
  ) h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead')
) h

-- t: events that wait for their time. There may be a million, so this query needs only the index held_due.
CROSS JOIN LATERAL (
  SELECT
    count(*) FILTER (WHERE state = 'delayed') AS delayed,
    count(*) FILTER (WHERE state = 'replay') AS replay,
    clock_timestamp() - min(due_at) FILTER (WHERE state = 'delayed' AND due_at < clock_timestamp()) AS oldest_due
  FROM {schema}.held h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'delayed', 'replay')
) t

-- b: the checkpoint that passed the oldest retained event. A writer can set created_at, so that column is not used.
LEFT JOIN LATERAL (
  SELECT p.at
  FROM (
    SELECT CASE WHEN bin < 6 * c.generation THEN '0'::xid8 ELSE txid END AS txid
    FROM {schema}.outbox
    WHERE bin >= 0
    ORDER BY id
    LIMIT 1
  ) o
  CROSS JOIN LATERAL (
    SELECT at
    FROM {schema}.cursor p
    WHERE p.stream = l.stream AND p.shard = l.shard AND p.generation = c.generation
      AND p.xid > o.txid
      AND pg_visible_in_snapshot(o.txid, p.since)
    ORDER BY p.xid
    LIMIT 1
  ) p
) b ON true

-- e: the latest error of a held event.
LEFT JOIN LATERAL (
  SELECT error
  FROM {schema}.held h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead') AND error IS NOT NULL
  ORDER BY changed_at DESC
  LIMIT 1
) e ON true

-- a: how long the oldest pending or delayed event has been due.
CROSS JOIN LATERAL (
  SELECT greatest(
    CASE
      WHEN p.oldest IS NOT NULL THEN greatest(clock_timestamp() - least(p.oldest, clock_timestamp()), interval '0')
    END,
    t.oldest_due) AS oldest_pending
) a;

-- Schedules. When one is due, the relay publishes its event and advances `next_at`, in one transaction. Only the relay reads
-- cron expressions, so it also computes the first due time.
CREATE TABLE {schema}.schedule (
  name       text COLLATE "C" PRIMARY KEY,
  cron       text        NOT NULL,
  zone       text        NOT NULL,
  event_type text        NOT NULL,
  payload    json        NOT NULL,
  since      timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when it got its `cron` and its `zone`
  next_at    timestamptz,                                     -- null until a relay has computed it
  error      text                                             -- why the relay cannot compute it
);

CREATE INDEX schedule_next ON {schema}.schedule (next_at);

-- Adds a schedule, or replaces the one with this name. A time that is already due still gets its event.
CREATE FUNCTION {schema}.store_schedule(name text, cron text, event_type text, payload json DEFAULT '{}', zone text DEFAULT 'UTC')
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  IF (name ~ '^[-A-Za-z0-9_.:]{1,200}$') IS NOT TRUE THEN
    RAISE EXCEPTION 'the name of a schedule must have 1 to 200 letters, digits or the characters - _ . :'
      USING ERRCODE = 'PB012';
  ELSIF (cron ~ '^ *(@(hourly|daily|weekly|monthly|yearly)|[^ ]+( +[^ ]+){4}) *$' AND length(cron) <= 1000) IS NOT TRUE THEN
    RAISE EXCEPTION 'a cron expression has five fields, as in "0 3 * * *": minute, hour, day, month and weekday'
      USING ERRCODE = 'PB012';
  -- Each line has the values of one field. Without this check, a typo would replace a schedule that works.
  ELSIF cron !~ concat(
      '(?i)^ *([-*,]|(/[0-9]+|[0-5]?[0-9])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|[01]?[0-9]|2[0-3])(?![0-9]))+',
      ' +([-*,?LW]|(/[0-9]+|0?[1-9]|[12][0-9]|3[01])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|0?[1-9]|1[0-2])(?![0-9])|jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)+',
      ' +([-*,?L#+]|(/[0-9]+|0?[0-7])(?![0-9])|mon|tue|wed|thu|fri|sat|sun)+ *$|^ *@[a-z]+ *$') THEN
    RAISE EXCEPTION
      'the cron expression has a wrong field: the minute is 0-59, the hour 0-23, the day 1-31, the month 1-12, the weekday 0-7'
      USING ERRCODE = 'PB012';
  ELSIF (length(event_type) BETWEEN 1 AND 1000 AND length(zone) BETWEEN 1 AND 100 AND payload IS NOT NULL) IS NOT TRUE THEN
    RAISE EXCEPTION 'a schedule needs an event type, a JSON payload and a time zone'
      USING ERRCODE = 'PB012';
  ELSIF octet_length(payload::text) > {schema}.payload_max() THEN
    RAISE EXCEPTION 'the payload has % bytes, at most % are taken', octet_length(payload::text), {schema}.payload_max()
      USING ERRCODE = 'PB001';
  END IF;

  -- This fails for an unknown zone.
  PERFORM now() AT TIME ZONE zone;

  -- Every replica may store the same schedule at its start, and none of them must wait for another.
  PERFORM FROM {schema}.schedule s
  WHERE (s.name, s.cron, s.zone, s.event_type, s.payload::text) = (name, cron, zone, event_type, payload::text);
  IF FOUND THEN
    RETURN;
  END IF;

  INSERT INTO {schema}.schedule AS s (name, cron, zone, event_type, payload)
  VALUES (name, cron, zone, event_type, payload)
  ON CONFLICT ON CONSTRAINT schedule_pkey DO UPDATE
  SET event_type = excluded.event_type, payload = excluded.payload;

  UPDATE {schema}.schedule s
  SET cron = cron, zone = zone, since = clock_timestamp(), error = NULL,
    next_at = CASE WHEN s.next_at <= clock_timestamp() THEN s.next_at END
  WHERE s.name = name AND (s.cron, s.zone) <> (cron, zone);
END $body$;

-- Does nothing if there is no such schedule.
CREATE FUNCTION {schema}.remove_schedule(name text)
RETURNS void
LANGUAGE sql
AS $body$
  DELETE FROM {schema}.schedule s
  WHERE s.name = $1
$body$;

COMMENT ON TABLE {schema}.schedule IS
  'postbox: the schedules, whose events the relay publishes when they are due.';

-- Whoever may publish may store schedules, except the roles of an HTTP API. A relay, which writes the cursor, may publish
-- their events.
DO $body$
DECLARE
  outbox  regclass := pg_typeof(NULL::{schema}.outbox)::text;
  cursors regclass := pg_typeof(NULL::{schema}.cursor)::text;
  home    text := (SELECT c.relnamespace::regnamespace::text FROM pg_catalog.pg_class c WHERE c.oid = outbox);
  granted record;
BEGIN
  FOR granted IN
    SELECT DISTINCT own.relation, a.grantee::regrole AS role
    FROM (
      SELECT c.oid, coalesce(c.relacl, acldefault('r', c.relowner))
      FROM pg_catalog.pg_class c
      WHERE c.oid IN (outbox, cursors)
      UNION ALL
      SELECT t.attrelid, t.attacl
      FROM pg_catalog.pg_attribute t
      WHERE t.attrelid = outbox AND t.attname = 'event_type') own (relation, acl)
    CROSS JOIN aclexplode(own.acl) a
    WHERE a.privilege_type = 'INSERT' AND a.grantee <> 0
      AND a.grantee::regrole::text NOT IN ('anon', 'anonymous', 'authenticated', 'web_anon')
  LOOP
    IF granted.relation = outbox THEN
      EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON %1$s.schedule TO %2$s;
        GRANT EXECUTE ON FUNCTION %1$s.store_schedule, %1$s.remove_schedule TO %2$s', home, granted.role);
    ELSIF NOT has_table_privilege(granted.role, outbox, 'INSERT') THEN
      EXECUTE format('GRANT SELECT, UPDATE (next_at, error) ON %1$s.schedule TO %2$s;
        GRANT INSERT (event_id, aggregate_type, aggregate_id, event_type, payload, headers) ON %1$s.outbox TO %2$s',
        home, granted.role);
    END IF;
  END LOOP;
END $body$;
