-- Dialect: PostgreSQL
-- Run this script inside a transaction. It neither begins nor commits one.
DO $postbox$ BEGIN -- saves the settings that this script changes
PERFORM set_config('postbox.saved_' || name, current_setting(name), true) FROM unnest('{lock_timeout,client_min_messages,standard_conforming_strings}'::text[]) name;
END $postbox$;
-- postbox, schema "postbox": inbox, version 3. One transaction, safe to run again. Run as the role that will own the schema:
--   psql -v ON_ERROR_STOP=1 -f FILE
SET LOCAL standard_conforming_strings = on;
SET LOCAL client_min_messages = warning;
SET LOCAL lock_timeout = '10s';
DO $postbox$ BEGIN
PERFORM pg_advisory_xact_lock(1885498729, hashtext('postbox'));
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'postbox') THEN
  CREATE SCHEMA "postbox";
END IF;
IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'postbox' AND tablename = 'migration') THEN
  CREATE TABLE "postbox".migration (part text, version integer, checksum text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT now(), applied_by text NOT NULL DEFAULT current_user, PRIMARY KEY (part, version));
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'inbox' AND version = 1) THEN
IF ARRAY[
  'column inbox.event_id', 'column inbox.consumer', 'column inbox.accepted_at',
  'column inbox_position.consumer', 'column inbox_position.aggregate_type', 'column inbox_position.aggregate_id',
  'column inbox_position.seq', 'column inbox_position.event_id', 'column inbox_position.changed_at',
  'key inbox_position.PRIMARY', 'column inbox_dead.consumer', 'column inbox_dead.event_id',
  'column inbox_dead.delivery', 'column inbox_dead.payload', 'column inbox_dead.error',
  'column inbox_dead.attempts', 'column inbox_dead.at', 'column inbox_dead.again',
  'key inbox_dead.PRIMARY'
] <@ ARRAY(
SELECT 'column ' || c.relname || '.' || a.attname
FROM pg_class c
JOIN pg_attribute a ON a.attrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND c.relkind IN ('r', 'p') AND a.attnum > 0
UNION ALL
SELECT 'key ' || c.relname || '.PRIMARY'
FROM pg_class c
JOIN pg_index i ON i.indrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND i.indisunique AND i.indpred IS NULL) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
DO $names$ DECLARE taken regprocedure; BEGIN
SELECT p.oid INTO taken
FROM (VALUES
  ('accept_in_order', 'consumer'), ('accept_newer', 'consumer'), ('inbox_discard', 'consumer'),
  ('inbox_expire', 'alone'), ('inbox_forget', 'consumer'), ('inbox_retry', 'consumer')) own (name, first_parameter)
JOIN pg_catalog.pg_proc p ON p.proname = own.name
JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace AND n.nspname = 'postbox'
WHERE (coalesce(p.proargnames[1], '') = own.first_parameter) IS NOT FALSE;
IF FOUND THEN RAISE duplicate_function USING MESSAGE = format('function %s already exists', taken); END IF;
END $names$;
-- checksum: 3e16146cddfb7333
-- The consumer's side on PostgreSQL 14 and later: each event has its effect once. It needs neither an outbox nor a relay in
-- its database. A consumer calls accept() or one of its kin in the transaction of the effect: both commit, or neither does.
-- "postbox" stands for the quoted name of the schema. Nothing here rests on search_path. Nothing is ever dropped.

-- For how long an accepted event is known at least: longer than anything may deliver it again, such as the topic's retention
-- and a consumer group that is set back. Replace this function to change it. Up to 43 days, rows go with their whole bin.
CREATE FUNCTION "postbox".inbox_retention() RETURNS interval LANGUAGE sql STABLE PARALLEL SAFE
RETURN interval '30 days';

-- Events that had their effect. The bin is told by the event's own id, of which the first 48 bits are the time of its birth
-- (UUID version 7): these three of them change every 6.2 days. So an event has the same bin whenever it is delivered, and
-- that bin's primary key meets every duplicate: there is no edge between two periods. An ORM may write the same by
-- INSERT INTO inbox (consumer, event_id) VALUES (..) ON CONFLICT DO NOTHING: where no row was inserted, it is a duplicate.
CREATE TABLE "postbox".inbox (
  event_id    uuid        NOT NULL,
  consumer    text        NOT NULL,
  accepted_at timestamptz NOT NULL DEFAULT now()
) PARTITION BY LIST ((get_byte(uuid_send(event_id), 2) >> 5));
DO $body$ BEGIN
  FOR bin IN 0..7 LOOP
    EXECUTE format('CREATE TABLE %1$s_%2$s PARTITION OF %1$s (PRIMARY KEY (event_id, consumer)) FOR VALUES IN (%2$s)', $name$"postbox".inbox$name$, bin);
    EXECUTE format('ALTER TABLE %s_%s REPLICA IDENTITY FULL', $name$"postbox".inbox$name$, bin);
  END LOOP;
  ALTER TABLE "postbox".inbox REPLICA IDENTITY FULL; -- a subscriber may have it as one table, which has no key
END $body$;

-- How far each consumer is with each aggregate, where it asks by number. A row for each aggregate, for good: without it, an old
-- event could not be told from the next one.
CREATE TABLE "postbox".inbox_position (
  consumer       text        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  seq            bigint      NOT NULL,
  event_id       uuid,                         -- the event that had this number; null: the state was taken as a whole
  changed_at     timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (consumer, aggregate_type, aggregate_id)
) WITH (fillfactor = 70);

-- True the first time that this consumer is given the event: have its effect, in this transaction. False: it had its effect, there is
-- nothing to do. Two deliveries at the same instant: the second waits for the first, and is a duplicate if that commits. Under
-- REPEATABLE READ and SERIALIZABLE it fails instead with SQLSTATE 40001, as any write would: begin the transaction again.
CREATE FUNCTION "postbox".accept(consumer text, event_id uuid) RETURNS boolean LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO "postbox".inbox (event_id, consumer) VALUES (event_id, consumer) ON CONFLICT DO NOTHING;
  RETURN FOUND;
END $body$;

-- The same for many events in one statement: those that are new.
CREATE FUNCTION "postbox".accept_all(consumer text, event_ids uuid[]) RETURNS uuid[] LANGUAGE plpgsql AS $body$
DECLARE
  fresh uuid[];
BEGIN                                          -- in their order: two batches that share events wait for each other in turn
  INSERT INTO "postbox".inbox (event_id, consumer) SELECT id, accept_all.consumer FROM unnest(event_ids) id ORDER BY id;
  RETURN event_ids;                            -- so it is nearly always, and takes half as long as what follows
EXCEPTION WHEN unique_violation THEN
  WITH accepted AS (
    INSERT INTO "postbox".inbox AS i (event_id, consumer) SELECT id, accept_all.consumer FROM unnest(event_ids) id ORDER BY id
    ON CONFLICT DO NOTHING RETURNING i.event_id)
  SELECT coalesce(array_agg(a.event_id), '{}') INTO fresh FROM accepted a;
  RETURN fresh;
END $body$;

-- Events whose effect failed for good: what a consumer gives up, with the reason, instead of losing it or standing still. Each stays until
-- inbox_retry() has the consumer apply it, or inbox_discard() gives it up.
CREATE TABLE "postbox".inbox_dead (
  consumer text        NOT NULL,
  event_id uuid        NOT NULL,
  delivery json        NOT NULL,                 -- type, aggregate, headers, where it was; in_order: its consumer asks by number
  payload  bytea,
  error    text        NOT NULL,
  attempts integer     NOT NULL,
  at       timestamptz NOT NULL DEFAULT now(),
  again    boolean     NOT NULL DEFAULT false,   -- the consumer is to apply it
  PRIMARY KEY (consumer, event_id)
);

CREATE FUNCTION "postbox".inbox_bury(consumer text, event_id uuid, delivery json, payload bytea, error text, attempts integer) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO "postbox".inbox_dead AS d (consumer, event_id, delivery, payload, error, attempts)
  VALUES (consumer, event_id, delivery, payload, error, attempts)
  ON CONFLICT ON CONSTRAINT inbox_dead_pkey DO UPDATE SET error = excluded.error, attempts = excluded.attempts, at = now(), again = false;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum) VALUES ('inbox', 1, '3e16146cddfb7333');
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'inbox' AND version = 2) THEN
ALTER TABLE "postbox".migration ADD COLUMN IF NOT EXISTS compatible_from integer;
IF ARRAY[
  'routine to_event_id/0', 'routine accept_any/0', 'routine check_position_key/0',
  'routine accept_newer/1'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 1
-- checksum: 0588030e2de8e0b6
-- Lets consumers use event ids that are not UUIDs, and aggregate ids of any type. Reports an aggregate id that is too long
-- for the table `inbox_position` as PB008.

-- A UUID, in any notation that PostgreSQL reads, stays as it is. Any other id becomes the version 8 UUID made of the first
-- 16 bytes of the SHA-256 of its UTF-8 text. Inboxes store the result, so this rule must never change.
CREATE FUNCTION "postbox".to_event_id(id anycompatible) RETURNS uuid LANGUAGE plpgsql STABLE PARALLEL SAFE AS $body$
DECLARE
  id_text text COLLATE "C" := id::text;
  hash    bytea;
BEGIN
  IF coalesce(id_text, '') = '' THEN             -- every later event without an id would count as a duplicate
    RAISE EXCEPTION 'the event id is empty or NULL' USING ERRCODE = 'PB005', HINT = 'Pass the id that the producer gave the event.';
  ELSIF id_text ~ '^(([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}|[{]([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}[}])$' THEN
    RETURN id_text::uuid;
  END IF;
  hash := substring(sha256(convert_to(id_text, 'UTF8')) FOR 16);
  RETURN encode(set_byte(set_byte(hash, 6, get_byte(hash, 6) & 15 | 128), 8, get_byte(hash, 8) & 63 | 128), 'hex')::uuid;
END $body$;

-- This cannot be an overload of accept(). PostgreSQL would then infer text instead of uuid for the parameter in
-- accept('billing', $1), and drivers that bind a UUID object to it would fail.
CREATE FUNCTION "postbox".accept_any(consumer text, event_id anycompatible) RETURNS boolean LANGUAGE sql AS $body$
  SELECT "postbox".accept(consumer, "postbox".to_event_id(event_id))
$body$;

-- Ranks overloads. Where several overloads fit a call, PostgreSQL prefers a text parameter to a domain over text. Every
-- call that fits a version 1 function therefore still reaches that function.
CREATE DOMAIN "postbox".inbox_text AS text;

-- An index entry holds 2,704 bytes, so a key of 2,600 bytes always fits. A longer key fits if PostgreSQL can compress it,
-- which only an attempt shows. The attempt costs a subtransaction, so callers make it only for longer keys.
CREATE FUNCTION "postbox".check_position_key(consumer text, aggregate_type text, aggregate_id text) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO "postbox".inbox_position (consumer, aggregate_type, aggregate_id, seq) VALUES (consumer, aggregate_type, aggregate_id, 0)
  ON CONFLICT DO NOTHING;
  RAISE EXCEPTION 'roll back the attempt';
EXCEPTION
  WHEN raise_exception THEN
    RETURN;
  WHEN program_limit_exceeded THEN
    RAISE EXCEPTION 'the consumer name, aggregate type and aggregate id have % bytes together, over the limit of 2600',
      octet_length(consumer || aggregate_type || aggregate_id)
      USING ERRCODE = 'PB008', HINT = 'Use a shorter aggregate id, such as a hash of this one.';
END $body$;
-- Existing roles call it through the next two functions, also where default privileges withhold EXECUTE. It runs with the
-- caller's privileges and changes nothing.
GRANT EXECUTE ON FUNCTION "postbox".check_position_key(text, text, text) TO PUBLIC;

CREATE OR REPLACE FUNCTION "postbox".accept_newer(consumer text, aggregate_type text, aggregate_id text, seq bigint) RETURNS boolean
LANGUAGE plpgsql AS $body$
BEGIN
  IF octet_length(consumer || aggregate_type || aggregate_id) > 2600 THEN
    PERFORM "postbox".check_position_key(consumer, aggregate_type, aggregate_id);
  END IF;
  INSERT INTO "postbox".inbox_position AS p (consumer, aggregate_type, aggregate_id, seq) VALUES (consumer, aggregate_type, aggregate_id, seq)
  ON CONFLICT ON CONSTRAINT inbox_position_pkey DO UPDATE SET seq = excluded.seq, event_id = NULL, changed_at = now() WHERE p.seq < excluded.seq;
  RETURN FOUND;
END $body$;

CREATE FUNCTION "postbox".accept_newer(consumer "postbox".inbox_text, aggregate_type text, aggregate_id anycompatible, seq bigint)
RETURNS boolean LANGUAGE sql AS $body$
  SELECT "postbox".accept_newer(consumer::text, aggregate_type, aggregate_id::text, seq)
$body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('inbox', 2, '0588030e2de8e0b6', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'inbox' AND version = 3) THEN
IF ARRAY[
  'column inbox.digest', 'column inbox_horizon.consumer', 'column inbox_horizon.forgotten_until'
] <@ ARRAY(
SELECT 'column ' || c.relname || '.' || a.attname
FROM pg_class c
JOIN pg_attribute a ON a.attrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND c.relkind IN ('r', 'p') AND a.attnum > 0
UNION ALL
SELECT 'key ' || c.relname || '.PRIMARY'
FROM pg_class c
JOIN pg_index i ON i.indrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND i.indisunique AND i.indpred IS NULL) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 1
-- checksum: 46687723dce7b910
-- The inbox records how far back it reaches, and can tell a duplicate from another event with the same id. No plan
-- depends on the statistics of an empty table.

-- Identifies the event's type and aggregate. Null matches any.
ALTER TABLE "postbox".inbox
  ADD COLUMN digest bigint;

-- How far back each consumer's inbox reaches. Its horizon is its greatest `forgotten_until`, which is the newest
-- `accepted_at` that expiry has deleted. The table has no unique key, so that no writer ever waits for another.
CREATE TABLE "postbox".inbox_horizon (
  consumer        text        NOT NULL,
  forgotten_until timestamptz NOT NULL
);

-- Without a primary key, deletions would otherwise fail in a database that publishes all tables.
ALTER TABLE "postbox".inbox_horizon REPLICA IDENTITY FULL;

CREATE INDEX inbox_horizon_consumer ON "postbox".inbox_horizon (consumer, forgotten_until);

-- Moves the horizon of consumers[i] forward to times[i], and deletes the rows that a newer one has made obsolete.
CREATE FUNCTION "postbox".inbox_advance_horizon(consumers text[], times timestamptz[])
RETURNS void
LANGUAGE plpgsql STRICT
AS $body$
BEGIN
  INSERT INTO "postbox".inbox_horizon (consumer, forgotten_until)
  SELECT n.consumer, n.newest
  FROM unnest(consumers, times) n (consumer, newest)
  WHERE NOT EXISTS (
    SELECT
    FROM "postbox".inbox_horizon h
    WHERE h.consumer = n.consumer AND h.forgotten_until >= n.newest);

  BEGIN
    DELETE FROM "postbox".inbox_horizon
    WHERE ctid = ANY (ARRAY(
      SELECT h.ctid
      FROM "postbox".inbox_horizon h
      WHERE h.forgotten_until < (
        SELECT max(n.forgotten_until)
        FROM "postbox".inbox_horizon n
        WHERE n.consumer = h.consumer)
      FOR UPDATE SKIP LOCKED));
  EXCEPTION WHEN serialization_failure THEN
    NULL;                                        -- the caller's snapshot has a row that another call has deleted
  END;
END $body$;

-- Finds the ranges of 256 pages that have expired ids. The inbox has no index on its time, so this reads a random
-- sample of about 512 pages per partition. A relay or a receiver passes each range to inbox_expire_range().
CREATE FUNCTION "postbox".inbox_expired_ranges()
RETURNS TABLE (bin integer, first_page bigint)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  relation text;
  pages    bigint;
BEGIN
  FOR number IN 0..7 LOOP
    relation := $name$"postbox".inbox_$name$ || number;
    pages := pg_relation_size(relation::regclass) / current_setting('block_size')::integer;

    RETURN QUERY EXECUTE format(
      'SELECT DISTINCT $1, (ctid::text::point)[0]::bigint / 256 * 256
       FROM %s TABLESAMPLE SYSTEM ($2)
       WHERE accepted_at < $3', relation)
    USING number, 100.0 * 512 / greatest(pages, 512), now() - "postbox".inbox_retention();
  END LOOP;
END $body$;

-- Deletes the expired ids in 256 pages of one partition, and moves the horizons past them. It waits for no row lock.
CREATE FUNCTION "postbox".inbox_expire_range(bin integer, first_page bigint)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  consumers text[];
  times     timestamptz[];
BEGIN
  EXECUTE format(
    'WITH gone AS (
       DELETE FROM %1$s
       WHERE ctid = ANY (ARRAY(
         SELECT ctid
         FROM %1$s
         WHERE ctid >= $1 AND ctid < $2 AND accepted_at < $3
         FOR UPDATE SKIP LOCKED))
       RETURNING consumer, accepted_at)
     SELECT array_agg(consumer), array_agg(newest)
     FROM (SELECT consumer, max(accepted_at) AS newest FROM gone GROUP BY consumer) g',
    $name$"postbox".inbox_$name$ || bin)
  INTO consumers, times
  USING format('(%s,0)', first_page)::tid, format('(%s,0)', first_page + 256)::tid, now() - "postbox".inbox_retention();

  PERFORM "postbox".inbox_advance_horizon(consumers, times);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".inbox_expire(alone boolean DEFAULT true)
RETURNS timestamptz
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  number integer := floor(random() * 8);
  bin    text := $name$"postbox".inbox_$name$ || number;                   -- the partition
  past   timestamptz := now() - "postbox".inbox_retention();               -- older rows have expired
  pages  bigint := pg_relation_size(bin::regclass) / current_setting('block_size')::integer;
  piece  bigint := greatest(floor(random() * (256 + pages)) - 256, 0);    -- the first page of the range
  page   bigint := piece + floor(random() * least(256, pages - piece));   -- a sample page in the range
  old    boolean;                                                         -- the sample has an expired row
  young  boolean;                                                         -- the partition may have an unexpired row
  stored record;                                                          -- each consumer's newest row in it
BEGIN
  -- Usually nothing has expired, so a single page decides whether to go on.
  EXECUTE format('SELECT EXISTS (SELECT FROM %s WHERE ctid >= $1 AND ctid < $2 AND accepted_at < $3)', bin)
  INTO old
  USING format('(%s,0)', page)::tid, format('(%s,0)', page + 1)::tid, past;

  IF NOT old THEN
    RETURN now();
  END IF;

  -- Truncation needs READ COMMITTED, because an older snapshot could miss the newest row. If there is an unexpired row,
  -- the last page usually has one, so the query looks there first.
  young := true;
  IF alone AND current_setting('transaction_isolation') = 'read committed' THEN
    EXECUTE format(
      $look$SELECT EXISTS (SELECT FROM %1$s WHERE ctid >= '(%2$s,0)' AND accepted_at >= $1) OR EXISTS (SELECT FROM %1$s WHERE accepted_at >= $1)$look$,
      bin, pages - 1)
    INTO young
    USING past;
  END IF;

  IF young THEN
    PERFORM "postbox".inbox_expire_range(number, piece);
    RETURN now();
  END IF;

  -- A row may have arrived in the meantime, so the check is repeated under the lock.
  BEGIN
    EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE NOWAIT', bin);

    EXECUTE format(
      'SELECT array_agg(consumer) AS consumers, array_agg(newest) AS times
       FROM (SELECT consumer, max(accepted_at) AS newest FROM %s GROUP BY consumer) g', bin)
    INTO stored;

    IF past > ALL (stored.times) THEN
      PERFORM "postbox".inbox_advance_horizon(stored.consumers, stored.times);
      EXECUTE format('TRUNCATE %s', bin);
    END IF;
  EXCEPTION WHEN lock_not_available OR object_in_use THEN
    NULL;                                        -- a later call tries again
  END;

  RETURN now();
END $body$;

ALTER TABLE "postbox".inbox
  ALTER COLUMN accepted_at SET DEFAULT CASE WHEN random() < 0.001 THEN "postbox".inbox_expire(false) ELSE now() END;

CREATE OR REPLACE FUNCTION "postbox".inbox_forget(consumer text)
RETURNS bigint
LANGUAGE plpgsql
AS $body$
DECLARE
  count bigint;
BEGIN
  DELETE FROM "postbox".inbox i
  WHERE i.consumer = inbox_forget.consumer;
  GET DIAGNOSTICS count = ROW_COUNT;

  DELETE FROM "postbox".inbox_position p
  WHERE p.consumer = inbox_forget.consumer;

  DELETE FROM "postbox".inbox_horizon h
  WHERE h.consumer = inbox_forget.consumer;

  RETURN count;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".accept_in_order(
  consumer       text,
  aggregate_type text,
  aggregate_id   text,
  seq            bigint,
  event_id       uuid
)
RETURNS text
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  last record;
BEGIN
  IF seq IS NULL OR seq < 1 OR event_id IS NULL THEN
    RAISE EXCEPTION 'event % of %/% has the number %: they count from 1', event_id, aggregate_type, aggregate_id, seq
      USING ERRCODE = 'PB005',
      HINT = 'The producer must give each event an aggregate_seq, for example from next_seq().';
  ELSIF seq = 1 THEN
    IF octet_length(consumer || aggregate_type || aggregate_id) > 2600 THEN
      PERFORM "postbox".check_position_key(consumer, aggregate_type, aggregate_id);
    END IF;

    INSERT INTO "postbox".inbox_position (consumer, aggregate_type, aggregate_id, seq, event_id)
    VALUES (consumer, aggregate_type, aggregate_id, seq, event_id)
    ON CONFLICT ON CONSTRAINT inbox_position_pkey DO UPDATE
    SET seq = excluded.seq, event_id = excluded.event_id, changed_at = now()
    WHERE inbox_position.seq < 1;
  ELSE
    UPDATE "postbox".inbox_position p
    SET seq = accept_in_order.seq, event_id = accept_in_order.event_id, changed_at = now()
    WHERE p.consumer = accept_in_order.consumer
      AND p.aggregate_type = accept_in_order.aggregate_type
      AND p.aggregate_id = accept_in_order.aggregate_id
      AND p.seq = accept_in_order.seq - 1;
  END IF;

  IF FOUND THEN
    RETURN 'apply';
  END IF;

  -- The event is not the next one. The stored position shows whether it is too early or too late.
  SELECT p.seq, p.event_id INTO last
  FROM "postbox".inbox_position p
  WHERE p.consumer = accept_in_order.consumer
    AND p.aggregate_type = accept_in_order.aggregate_type
    AND p.aggregate_id = accept_in_order.aggregate_id;

  IF last.seq IS NULL OR last.seq < seq THEN
    RETURN 'gap';
  ELSIF last.seq = seq AND last.event_id <> event_id THEN
    RAISE unique_violation USING
      MESSAGE = format('%s/%s has two events with the number %s: %s and %s',
        aggregate_type, aggregate_id, seq, last.event_id, event_id),
      HINT = 'The producer must take its numbers from next_seq(), or from the version of its own row.';
  END IF;

  RETURN 'duplicate';
END $body$;

CREATE OR REPLACE FUNCTION "postbox".accept_in_order(consumer "postbox".inbox_text, aggregate_type text, aggregate_id anycompatible, seq bigint, event_id uuid)
RETURNS text LANGUAGE sql AS $body$
  SELECT "postbox".accept_in_order(consumer::text, aggregate_type, aggregate_id::text, seq, event_id)
$body$;

CREATE OR REPLACE FUNCTION "postbox".inbox_retry(consumer text, event_id uuid DEFAULT NULL)
RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off
SET plan_cache_mode = force_custom_plan
AS $body$
DECLARE
  count bigint;
BEGIN
  UPDATE "postbox".inbox_dead d
  SET again = true
  WHERE d.consumer = inbox_retry.consumer AND (inbox_retry.event_id IS NULL OR d.event_id = inbox_retry.event_id);

  GET DIAGNOSTICS count = ROW_COUNT;
  RETURN count;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".inbox_discard(consumer text, event_id uuid)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET plan_cache_mode = force_custom_plan
AS $body$
DECLARE
  dead record;
BEGIN
  DELETE FROM "postbox".inbox_dead d
  WHERE d.consumer = inbox_discard.consumer AND d.event_id = inbox_discard.event_id
  RETURNING
    d.delivery->>'aggregate_type' AS type,
    d.delivery->>'aggregate_id' AS id,
    CASE WHEN (d.delivery->>'in_order')::boolean THEN (d.delivery->>'aggregate_seq')::bigint END AS seq
  INTO dead;

  IF NOT FOUND THEN
    RETURN false;
  ELSIF EXISTS (
    SELECT
    FROM "postbox".inbox_dead d
    WHERE d.consumer = inbox_discard.consumer
      AND d.delivery->>'aggregate_type' = dead.type
      AND d.delivery->>'aggregate_id' = dead.id
      AND (d.delivery->>'aggregate_seq')::bigint < dead.seq
      -- The earlier dead event does not count if it has since been redelivered and applied.
      AND NOT EXISTS (
        SELECT
        FROM "postbox".inbox_position p
        WHERE p.consumer = inbox_discard.consumer AND p.aggregate_type = dead.type AND p.aggregate_id = dead.id
          AND p.seq >= (d.delivery->>'aggregate_seq')::bigint))
  THEN
    RAISE EXCEPTION 'an event before number % of %/% is dead, too', dead.seq, dead.type, dead.id
      USING ERRCODE = 'PB005', HINT = 'Retry or discard dead events of an aggregate in the order of their numbers.';
  END IF;

  PERFORM "postbox".accept(consumer, event_id);

  -- If the consumer uses sequence numbers, its position moves past the event.
  IF dead.seq = 1 THEN
    INSERT INTO "postbox".inbox_position (consumer, aggregate_type, aggregate_id, seq, event_id)
    VALUES (consumer, dead.type, dead.id, 1, event_id)
    ON CONFLICT ON CONSTRAINT inbox_position_pkey DO UPDATE
    SET seq = excluded.seq, event_id = excluded.event_id, changed_at = now()
    WHERE inbox_position.seq < 1;
  ELSIF dead.seq > 1 THEN
    UPDATE "postbox".inbox_position p
    SET seq = dead.seq, event_id = inbox_discard.event_id, changed_at = now()
    WHERE p.consumer = inbox_discard.consumer AND p.aggregate_type = dead.type AND p.aggregate_id = dead.id
      AND p.seq = dead.seq - 1;

    IF NOT FOUND AND NOT EXISTS (
      SELECT
      FROM "postbox".inbox_position p
      WHERE p.consumer = inbox_discard.consumer AND p.aggregate_type = dead.type AND p.aggregate_id = dead.id
        AND p.seq >= dead.seq)
    THEN
      RAISE EXCEPTION 'an event before number % of %/% has not come', dead.seq, dead.type, dead.id
        USING ERRCODE = 'PB005',
        HINT = 'Have it replayed, or say with accept_newer() up to which number the state is known.';
    END IF;
  END IF;

  RETURN true;
END $body$;

-- The new table gets the privileges of the inbox. If the database restricts new functions, they get those of
-- inbox_expire(). Both include the owner, who need not be the role that migrates.
DO $body$
DECLARE
  inbox   regclass := pg_typeof(NULL::"postbox".inbox)::text;
  horizon regclass := pg_typeof(NULL::"postbox".inbox_horizon)::text;
  granted record;
BEGIN
  FOR granted IN
    SELECT a.privilege_type, 'TABLE ' || horizon::text AS object, a.grantee
    FROM pg_catalog.pg_class c
    CROSS JOIN aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = inbox
    UNION
    SELECT a.privilege_type, 'FUNCTION ' || added.oid::regprocedure::text, a.grantee
    FROM pg_catalog.pg_class c
    JOIN pg_catalog.pg_proc model ON model.pronamespace = c.relnamespace AND model.proname = 'inbox_expire'
    JOIN pg_catalog.pg_proc added ON added.pronamespace = c.relnamespace AND added.proacl IS NOT NULL
    CROSS JOIN aclexplode(coalesce(model.proacl, acldefault('f', model.proowner))) a
    WHERE c.oid = inbox AND added.proname IN ('inbox_advance_horizon', 'inbox_expired_ranges', 'inbox_expire_range')
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', granted.privilege_type, granted.object,
      CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END);
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('inbox', 3, '46687723dce7b910', 1);
END IF;
END $postbox$;
-- On hosts such as Supabase, default privileges grant each new object to the roles of an HTTP API. This block revokes them on
-- postbox's objects. It does nothing on a server without such a role.
DO $postbox$
DECLARE
  home    oid := '"postbox"'::regnamespace;
  api     oid[] := ARRAY(SELECT oid FROM pg_roles WHERE rolname IN ('anon', 'anonymous', 'authenticated', 'web_anon'));
  own     oid[];
  users   oid[];
  granted record;
BEGIN
  IF cardinality(api) = 0 THEN
    RETURN;
  END IF;

  -- The API roles are also members of PUBLIC, whose id is 0.
  IF EXISTS (SELECT FROM unnest(api) role WHERE has_schema_privilege(role, home, 'USAGE')) THEN
    api := api || 0::oid;
  END IF;

  own := ARRAY(
    WITH named AS (
      SELECT oid
      FROM pg_class
      WHERE relnamespace = '"postbox"'::regnamespace AND relname IN (
        'migration', 'inbox_horizon', 'inbox', 'inbox_0', 'inbox_1',
        'inbox_2', 'inbox_3', 'inbox_4', 'inbox_5', 'inbox_6',
        'inbox_7', 'inbox_position', 'inbox_dead')
    )
    SELECT oid
    FROM pg_class
    WHERE relnamespace = '"postbox"'::regnamespace
      AND relkind IN ('r', 'p', 'v', 'S')
      AND oid IN (
        SELECT oid FROM named
        UNION ALL
        SELECT inhrelid FROM pg_inherits JOIN named ON named.oid = inhparent
        UNION ALL
        SELECT objid
        FROM pg_depend
        JOIN named ON named.oid = refobjid
        WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype = 'i'));

  -- A role that lacks one of its default privileges has got the others on purpose, and keeps them.
  FOR granted IN
    SELECT c.oid::regclass AS relation, CASE role WHEN 0 THEN 'PUBLIC' ELSE role::regrole::text END AS role,
      (SELECT string_agg(format('%s (%I)', a.privilege_type, attname), ', ')
       FROM pg_attribute, aclexplode(attacl) a
       WHERE attrelid = c.oid AND NOT attisdropped AND a.grantee = role) AS on_columns
    FROM pg_class c, unnest(api) role
    WHERE c.oid = ANY (own)
      AND c.relowner <> role
      AND pg_has_role(c.relowner, 'USAGE')
      AND EXISTS (
        SELECT
        FROM pg_default_acl d, aclexplode(d.defaclacl) a
        WHERE d.defaclnamespace IN (0, home)
          AND d.defaclobjtype::text = CASE c.relkind WHEN 'S' THEN 'S' ELSE 'r' END
          AND a.grantee = role
        GROUP BY d.oid
        HAVING array_agg(a.privilege_type) <@ ARRAY(SELECT privilege_type FROM aclexplode(c.relacl) WHERE grantee = role))
  LOOP
    EXECUTE format('REVOKE ALL ON %s FROM %s CASCADE', granted.relation, granted.role);

    -- That has also revoked the grants on columns, which are never a default.
    IF granted.on_columns IS NOT NULL THEN
      EXECUTE format('GRANT %s ON %s TO %s', granted.on_columns, granted.relation, granted.role);
    END IF;
  END LOOP;

  users := ARRAY(
    SELECT a.grantee FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = ANY (own)
    UNION
    SELECT a.grantee FROM pg_attribute, aclexplode(attacl) a WHERE attrelid = ANY (own));

  -- These functions write with their owner's privileges. Only the roles that may use a table keep them.
  FOR granted IN
    SELECT p.oid::regprocedure AS routine, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM unnest(ARRAY['"postbox".inbox_expire(boolean)', '"postbox".inbox_expire_range(integer, bigint)', '"postbox".inbox_expired_ranges()']::text[]) signature
    JOIN pg_proc p ON p.oid = to_regprocedure(signature)
    CROSS JOIN aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a
    WHERE a.grantee = ANY (api)
      AND a.grantee <> ALL (users || p.proowner)
      AND pg_has_role(p.proowner, 'USAGE')
  LOOP
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', granted.routine, granted.role);

    IF granted.role = 'PUBLIC' AND cardinality(users) > 0 THEN
      EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', granted.routine, array_to_string(users::regrole[], ', '));
    END IF;
  END LOOP;
END $postbox$;
DO $postbox$ BEGIN -- restores the settings for the rest of the transaction
PERFORM set_config(name, saved, true) FROM unnest('{lock_timeout,client_min_messages,standard_conforming_strings}'::text[]) name,
  current_setting('postbox.saved_' || name, true) saved WHERE saved <> '';
END $postbox$;
