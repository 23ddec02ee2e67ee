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
-- postbox, schema "postbox": queue, version 11. One transaction, safe to run again. Run as the role that will own the schema:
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
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 1) THEN
IF ARRAY[
  'column queue_consumer.consumer', 'key queue_consumer.PRIMARY', 'column queue_consumer.attempts_max',
  'column queue_consumer.backoff_ms', 'column queue_consumer.backoff_max_ms', 'column queue_consumer.lease_ms',
  'column queue_consumer.dead_blocks', 'column queue_consumer.is_paused', 'column queue_receiver.consumer',
  'key queue_receiver.PRIMARY', 'column queue_receiver.last_id', 'column queue_receiver.received',
  'column queue_receiver.duplicates', 'column queue_receiver.owner', 'column queue_receiver.term',
  'column queue_receiver.expires_us', 'column queue_receiver.topics', 'column queue_receiver.backlog',
  'column queue_receiver.error', 'column queue.id', 'column queue.received_at',
  'column queue.lane', 'column queue.event_id', 'column queue.attempts',
  'column queue.schema_version', 'column queue.aggregate_seq', 'column queue.retry_at',
  'column queue.is_raw', 'column queue.consumer', 'column queue.state',
  'column queue.topic', 'column queue.event_type', 'column queue.aggregate_type',
  'column queue.aggregate_id', 'column queue.content_type', 'column queue.headers',
  'column queue.error', 'column queue.payload', 'key queue.PRIMARY',
  'column queue_lane.head', 'column queue_lane.due_at', 'column queue_lane.lane',
  'column queue_lane.consumer', 'key queue_lane.PRIMARY', 'column queue_lease.id',
  'column queue_lease.consumer', 'column queue_lease.lanes', 'column queue_lease.firsts',
  'column queue_lease.lasts', 'column queue_lease.taken_by', 'column queue_lease.expires_at',
  'column queue_lease.is_overdue', 'column queue_lease.state', 'column queue_lease.ended_at',
  'column queue_lease.retry_at', 'column queue_lease.error', 'column queue_position.consumer',
  'column queue_position.lane', 'column queue_position.seq', 'key queue_position.PRIMARY',
  'column queue_applied.consumer', 'column queue_applied.applied_at', 'column queue_applied.lease',
  'column queue_applied.event_ids', 'key queue_applied.PRIMARY', 'column queue_operation.id',
  'key queue_operation.PRIMARY', 'column queue_operation.at', 'column queue_operation.verb',
  'column queue_operation.consumer', 'column queue_operation.selection', 'column queue_operation.events',
  'column queue_operation.who', 'column queue_operation.why'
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
  ('begin_lease', 'lease'), ('check_lease', 'lease'), ('complete', 'lease'),
  ('declare_consumer', 'consumer'), ('dispatch_leases', 'consumer'), ('end_lease', 'lease'),
  ('expect_consumers', ''), ('fail_lease', 'lease'), ('finish_lease', 'lease'),
  ('is_drained', 'consumer'), ('queue_admit', 'consumer'), ('queue_advance', 'consumer'),
  ('queue_append', 'consumer'), ('queue_check_option', 'key'), ('queue_close', 'consumer'),
  ('queue_covers', NULL), ('queue_dispatch', NULL), ('queue_enqueue', NULL),
  ('queue_expire', 'consumer'), ('queue_find_older', 'consumer'), ('queue_frozen', 'consumer'),
  ('queue_had_applied', NULL), ('queue_has_joined_late', NULL), ('queue_heartbeat', 'consumer'),
  ('queue_inherit', NULL), ('queue_inline_max', ''), ('queue_is_copy', ''),
  ('queue_lease_due', 'policy'), ('queue_lease_heads', 'policy'), ('queue_mark_overtaken', 'consumer'),
  ('queue_may_replace', 'consumer'), ('queue_may_rest', 'consumer'), ('queue_mistakes', 'consumer'),
  ('queue_note_failure', NULL), ('queue_note_success', NULL), ('queue_note_unhandled', 'consumer'),
  ('queue_open_lanes', 'consumer'), ('queue_outbox_faults', 'lacks_relay'), ('queue_park', NULL),
  ('queue_parked_at', NULL), ('queue_pass_over', 'consumer'), ('queue_predict_death', 'lease'),
  ('queue_prepare_worker', 'policy'), ('queue_probe', NULL), ('queue_promote', 'consumer'),
  ('queue_record', 'lease'), ('queue_resolve', 'consumer'), ('queue_resting', 'consumer'),
  ('queue_resting', NULL), ('queue_return_lane', 'consumer'), ('queue_returning', 'consumer'),
  ('queue_review_outages', NULL), ('queue_seize', 'lease'), ('queue_serve', 'consumer'),
  ('queue_settle', 'consumer'), ('queue_store', 'consumer'), ('queue_store', NULL),
  ('queue_sweep', 'consumer'), ('queue_timeout_hint', 'lease'), ('queue_types_of', 'consumer'),
  ('queue_wake', 'consumer'), ('queue_wants_all', 'consumer'), ('queue_warnings', 'consumer'),
  ('set_consumer', 'consumer'), ('subscribe', 'consumer'), ('take', 'consumer')) own (name, first_parameter)
JOIN pg_catalog.pg_proc p ON p.proname = own.name
JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace AND n.nspname = 'postbox'
WHERE (coalesce(p.proargnames[1], '') = own.first_parameter) IS NOT FALSE;
IF FOUND THEN RAISE duplicate_function USING MESSAGE = format('function %s already exists', taken); END IF;
END $names$;
-- checksum: 4f9c845c37ffb4fc
-- The receive queue. It needs the inbox. schema/current explains each table in its present form.

-- Each consumer's policy. The receiver stores it from its configuration.
CREATE TABLE "postbox".queue_consumer (
  consumer       text COLLATE "C" PRIMARY KEY,
  attempts_max   integer NOT NULL CHECK (attempts_max >= 1),
  backoff_ms     bigint  NOT NULL CHECK (backoff_ms >= 0),
  backoff_max_ms bigint  NOT NULL CHECK (backoff_max_ms >= 0),
  lease_ms       bigint  NOT NULL CHECK (lease_ms >= 1),          -- the time between take() and complete()
  dead_blocks    boolean NOT NULL,
  is_paused      boolean NOT NULL DEFAULT false
);

-- The active receiver and its counters. Whatever adds events to a lane locks this row first, so ids are in commit order.
CREATE TABLE "postbox".queue_receiver (
  consumer   text COLLATE "C" PRIMARY KEY,
  last_id    bigint NOT NULL DEFAULT 0,
  received   bigint NOT NULL DEFAULT 0,
  duplicates bigint NOT NULL DEFAULT 0,
  owner      text,
  term       text,                                                -- random, because a counter could repeat after a failover
  expires_us bigint NOT NULL DEFAULT 0,                           -- microseconds since 1970
  topics     text,                                                -- a JSON array of the topics that have been read before
  backlog    bigint,                                              -- the messages that wait in the broker
  error      text
) WITH (fillfactor = 20);

-- The events that are not applied yet. A lane is a hash of the aggregate.
--   In their lane:  new; suspect (was in a failed transaction, and runs alone); dead (blocks the lane)
--   Outside it:     skipped (dead, but does not block); early (waits for a lower aggregate_seq); discarded; reread
CREATE TABLE "postbox".queue (
  id             bigint      NOT NULL,
  received_at    timestamptz NOT NULL DEFAULT now(),
  lane           uuid        NOT NULL,
  event_id       uuid        NOT NULL,
  attempts       integer     NOT NULL DEFAULT 0,                  -- failures while running alone
  schema_version integer     NOT NULL,
  aggregate_seq  bigint,
  retry_at       timestamptz,
  is_raw         boolean     NOT NULL,                            -- an undecodable message, which a retry decodes again
  consumer       text COLLATE "C" NOT NULL,
  state          text COLLATE "C" NOT NULL,
  topic          text        NOT NULL,
  event_type     text        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  content_type   text        NOT NULL,
  headers        json        NOT NULL,
  error          text,
  payload        bytea,
  PRIMARY KEY (consumer, lane, id)
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX queue_early ON "postbox".queue (consumer, lane, aggregate_seq, id) WHERE state = 'early';
CREATE INDEX queue_set_aside ON "postbox".queue (consumer, state, received_at) WHERE state IN ('discarded', 'reread');

-- One row for each lane that has events. Only short transactions lock it, in the order of the lanes, and never a handler's.
CREATE TABLE "postbox".queue_lane (
  head     bigint NOT NULL,                                       -- no event in the lane has a lower id
  due_at   timestamptz DEFAULT now(),                             -- null while leased, infinity while blocked
  lane     uuid   NOT NULL,
  consumer text COLLATE "C" NOT NULL,
  PRIMARY KEY (consumer, lane)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, vacuum_truncate = false);
CREATE INDEX queue_lane_due ON "postbox".queue_lane (consumer, due_at) WHERE due_at IS NOT NULL;

-- One row for each batch in progress: the events firsts[i] to lasts[i] of lanes[i].
CREATE TABLE "postbox".queue_lease (
  id         uuid        NOT NULL,                                -- random, because a sequence could repeat after a failover
  consumer   text COLLATE "C" NOT NULL,
  lanes      uuid[]      NOT NULL,
  firsts     bigint[]    NOT NULL,
  lasts      bigint[]    NOT NULL,
  taken_by   xid8        NOT NULL DEFAULT pg_current_xact_id(),
  expires_at timestamptz NOT NULL,                                -- has no effect while a handler holds the row's lock
  is_overdue boolean     NOT NULL DEFAULT false,
  state      text        NOT NULL DEFAULT 'open' CHECK (state IN ('open', 'done', 'failed', 'deferred')),
  ended_at   timestamptz,
  retry_at   timestamptz,
  error      text
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, vacuum_truncate = false);
ALTER TABLE "postbox".queue_lease REPLICA IDENTITY FULL;
-- Partial, so that complete() never inserts into the index that it reads. SERIALIZABLE handlers would otherwise abort each other.
CREATE UNIQUE INDEX queue_lease_open ON "postbox".queue_lease (id) WHERE state = 'open';
CREATE INDEX queue_lease_consumer ON "postbox".queue_lease (consumer) WITH (deduplicate_items = off);

-- For consumers that require aggregate_seq order: the last number that has entered each lane.
CREATE TABLE "postbox".queue_position (
  consumer text COLLATE "C" NOT NULL,
  lane     uuid   NOT NULL,
  seq      bigint NOT NULL,
  PRIMARY KEY (consumer, lane)
) WITH (fillfactor = 70);

-- When each batch of the last day was applied, for `postbox trace`.
CREATE TABLE "postbox".queue_applied (
  consumer   text COLLATE "C" NOT NULL,
  applied_at timestamptz NOT NULL,
  lease      uuid        NOT NULL,
  event_ids  uuid[]      NOT NULL,
  PRIMARY KEY (consumer, applied_at, lease)
);

-- The log of retries, discards and pauses.
CREATE TABLE "postbox".queue_operation (
  id        bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  at        timestamptz NOT NULL DEFAULT now(),
  verb      text   NOT NULL,
  consumer  text   NOT NULL,
  selection text   NOT NULL,
  events    bigint NOT NULL,
  who       text   NOT NULL,
  why       text
);

-- The queue as operators see it. `state` is pending, waiting, retry, dead, early, discarded or applied.
CREATE VIEW "postbox".queue_event AS
SELECT e.consumer, e.lane, e.id, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
  e.content_type, e.headers, e.payload, e.topic, e.received_at, e.attempts, e.retry_at, e.error, done.ended_at AS applied_at,
  CASE
    WHEN e.state IN ('dead', 'skipped') THEN 'dead'
    WHEN e.state IN ('early', 'discarded') THEN e.state
    WHEN e.state = 'reread' THEN 'pending'
    WHEN done.lane IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN l.due_at > clock_timestamp() THEN 'waiting'
    ELSE 'pending'
  END AS state
FROM "postbox".queue e
LEFT JOIN "postbox".queue_lane l ON l.consumer = e.consumer AND l.lane = e.lane
LEFT JOIN (
  SELECT s.consumer, s.ended_at, run.lane, run.first, run.last
  FROM "postbox".queue_lease s, unnest(s.lanes, s.firsts, s.lasts) run (lane, first, last)
  WHERE s.state = 'done'
) done ON done.consumer = e.consumer AND done.lane = e.lane AND e.id BETWEEN done.first AND done.last;

CREATE FUNCTION "postbox".fail(lease uuid, error text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
BEGIN
  UPDATE "postbox".queue_lease s
  SET state = 'failed', error = left(coalesce(fail.error, 'the handler failed'), 4000)
  WHERE s.id = lease AND s.state = 'open';

  RETURN FOUND;
END $body$;

CREATE FUNCTION "postbox".defer(lease uuid, seconds double precision, reason text DEFAULT NULL)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
BEGIN
  IF (seconds BETWEEN 0 AND 2592000) IS NOT TRUE THEN
    RAISE EXCEPTION 'seconds is %, but must be 0 to 2592000 (30 days)', seconds
      USING ERRCODE = 'PB012';
  END IF;

  UPDATE "postbox".queue_lease s
  SET state = 'deferred', retry_at = clock_timestamp() + seconds * interval '1 s', error = left(reason, 4000)
  WHERE s.id = lease AND s.state = 'open';

  RETURN FOUND;
END $body$;

$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum) VALUES ('queue', 1, '4f9c845c37ffb4fc');
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 2) THEN
ALTER TABLE "postbox".migration ADD COLUMN IF NOT EXISTS compatible_from integer;
IF ARRAY[
  'column queue_consumer.refuses_commit', 'column queue_consumer.event_types', 'column queue_lease.worker',
  'column queue_lease.taken_at', 'column queue_lease.refuses_commit', 'column queue_lease.is_trial',
  'column queue_lease.started_by', 'column queue.last_outcome', 'column queue_worker.consumer',
  'column queue_worker.id', 'column queue_worker.name', 'column queue_worker.concurrency',
  'column queue_worker.held', 'column queue_worker.started_at', 'column queue_worker.seen_at',
  'column queue_worker.due_from', 'key queue_worker.PRIMARY', 'column queue_counter.consumer',
  'key queue_counter.PRIMARY', 'column queue_counter.failures', 'column queue_counter.ignored'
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
-- checksum: ee15dcfeb902d16a
-- The heartbeats and the leases of the libraries' workers.

ALTER TABLE "postbox".queue_consumer
  ADD COLUMN refuses_commit boolean NOT NULL DEFAULT false,
  ADD COLUMN event_types    text;                                 -- a JSON array, or null for all types
ALTER TABLE "postbox".queue_consumer
  ALTER COLUMN refuses_commit SET DEFAULT true;

ALTER TABLE "postbox".queue_lease
  ADD COLUMN worker         uuid,                                 -- null for a lease from take()
  ADD COLUMN taken_at       timestamptz NOT NULL DEFAULT now(),
  ADD COLUMN refuses_commit boolean     NOT NULL DEFAULT false,
  ADD COLUMN is_trial       boolean     NOT NULL DEFAULT false,   -- its event was abandoned before
  ADD COLUMN started_by     xid8,
  DROP CONSTRAINT queue_lease_state_check;
CREATE INDEX queue_lease_ended ON "postbox".queue_lease (consumer, ended_at) WHERE ended_at IS NOT NULL;
CREATE INDEX queue_lease_started ON "postbox".queue_lease (id) WHERE state = 'started';

ALTER TABLE "postbox".queue
  ADD COLUMN last_outcome text;                                   -- `abandoned`, `unhandled`, or null for any other

-- Each worker's last heartbeat.
CREATE TABLE "postbox".queue_worker (
  consumer    text COLLATE "C" NOT NULL,
  id          uuid        NOT NULL,
  name        text        NOT NULL,
  concurrency integer     NOT NULL,
  held        jsonb       NOT NULL,                               -- see dispatch_leases()
  started_at  timestamptz NOT NULL DEFAULT now(),
  seen_at     timestamptz NOT NULL,
  due_from    timestamptz NOT NULL,                               -- at seen_at, no lane was due before this
  PRIMARY KEY (consumer, id)
) WITH (fillfactor = 20);

-- Totals for operators. A transaction locks this row after its lanes.
CREATE TABLE "postbox".queue_counter (
  consumer text COLLATE "C" PRIMARY KEY,
  failures bigint NOT NULL DEFAULT 0,
  ignored  bigint NOT NULL DEFAULT 0                              -- events whose type the consumer does not list
) WITH (fillfactor = 20);

CREATE FUNCTION "postbox".queue_count(consumer text, failures bigint, ignored bigint)
RETURNS void
LANGUAGE sql
AS $body$
  INSERT INTO "postbox".queue_counter AS c (consumer, failures, ignored)
  SELECT $1, $2, $3
  WHERE $2 + $3 > 0
  ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
  SET failures = c.failures + excluded.failures, ignored = c.ignored + excluded.ignored
$body$;

CREATE PROCEDURE "postbox".leave_queue(consumer text, worker text, held text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL lock_timeout = '5s';

  PERFORM "postbox".queue_sweep(consumer, worker::uuid, held::jsonb);

  DELETE FROM "postbox".queue_worker w
  WHERE w.consumer = consumer AND w.id = worker::uuid;
  COMMIT;
END $body$;

CREATE FUNCTION "postbox".queue_refuse_commit()
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  RAISE EXCEPTION 'a handler must not commit its transaction'
    USING ERRCODE = 'PB013',
    HINT = 'The worker commits after the handler has returned. Use a savepoint for a nested transaction.';
END $body$;


-- Running workers reach the new objects through take(), so each role gets the privileges that it has on the old ones.
DO $body$
DECLARE
  leases  regclass := pg_typeof(NULL::"postbox".queue_lease)::text;
  home    regnamespace := (SELECT c.relnamespace FROM pg_catalog.pg_class c WHERE c.oid = leases);
  granted record;
BEGIN
  FOR granted IN
    SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = leases
  LOOP
    EXECUTE format('GRANT %1$s ON %2$s.queue_worker, %2$s.queue_counter TO %3$s', granted.privilege_type, home, granted.role);
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 2, 'ee15dcfeb902d16a', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 3) THEN
IF ARRAY[
  'column queue_consumer.recognition', 'column queue_consumer.id_field', 'column queue_consumer.ids_changed_us',
  'column queue_topic.consumer', 'column queue_topic.topic', 'column queue_topic.revision',
  'column queue_topic.broker', 'column queue_topic.position', 'column queue_topic.stored_in',
  'column queue_topic.notice', 'column queue_topic.notice_us', 'key queue_topic.PRIMARY'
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
-- The receiver's position in each topic, and the rules by which it finds an event's fields.

-- The rules decide ids and lanes, so a consumer keeps those of the release that registered it.
ALTER TABLE "postbox".queue_consumer
  ADD COLUMN recognition    text NOT NULL DEFAULT 'legacy',
  ADD COLUMN id_field       text,                                 -- the key fields.event_id of the last receiver
  ADD COLUMN ids_changed_us bigint;                               -- when either last changed, in microseconds since 1970

-- The transaction that stores a batch also updates its topic's row, after it has locked the receiver's.
CREATE TABLE "postbox".queue_topic (
  consumer  text COLLATE "C" NOT NULL,
  topic     text COLLATE "C" NOT NULL,
  revision  bigint NOT NULL DEFAULT 0,                            -- a receiver that finds another number starts over
  broker    text,
  position  text,                                                 -- JSON, or null if the broker cannot rewind
  stored_in text,                                                 -- the database's identity, which a restore changes
  notice    text,                                                 -- the receiver's last warning, for `postbox check`
  notice_us bigint,                                               -- microseconds since 1970
  PRIMARY KEY (consumer, topic)
) WITH (fillfactor = 20);

-- Each role gets the privileges that it has on queue_receiver.
DO $body$
DECLARE
  receivers regclass := pg_typeof(NULL::"postbox".queue_receiver)::text;
  topics    regclass := pg_typeof(NULL::"postbox".queue_topic)::text;
  granted   record;
BEGIN
  FOR granted IN
    SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = receivers
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', granted.privilege_type, topics, granted.role);
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 3, '490281fb10201a5c', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 4) THEN
IF ARRAY[
  'column queue_consumer.is_subscribed'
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
-- checksum: 1f917ac43fa439c5
-- Consumers that need no configuration file. A stream without a sink delivers each event to every subscribed consumer.

-- Null for a consumer that has never subscribed.
ALTER TABLE "postbox".queue_consumer
  ADD COLUMN is_subscribed boolean;

CREATE FUNCTION "postbox".unsubscribe(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  UPDATE "postbox".queue_consumer c
  SET is_subscribed = CASE WHEN c.is_subscribed IS NOT NULL THEN false END
  WHERE c.consumer = unsubscribe.consumer;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(left(unsubscribe.consumer, 200))
      USING ERRCODE = 'PB011', HINT = '`postbox status` lists the consumers.';
  END IF;
END $body$;

$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 4, '1f917ac43fa439c5', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 5) THEN
IF ARRAY[
  'column queue_consumer.renamed_to', 'column queue_consumer.revision', 'column queue_declaration.consumer',
  'column queue_declaration.declarer', 'column queue_declaration.kind', 'column queue_declaration.options',
  'column queue_declaration.declared_us', 'column queue_declaration.first_us', 'column queue_declaration.live_until_us',
  'column queue_declaration.replaced_us', 'column queue_declaration.lapsed_us', 'key queue_declaration.PRIMARY',
  'column queue_ignored.ignored_at', 'column queue_ignored.event_id', 'column queue_ignored.consumer',
  'column queue_ignored.event_type', 'key queue_ignored.PRIMARY'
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
-- checksum: c1509da80fcc3110
-- The consumers' declarations, and the events that they have ignored.

-- The existing consumers get the revision 0, and new ones 1.
ALTER TABLE "postbox".queue_consumer
  ADD COLUMN renamed_to text COLLATE "C",
  ADD COLUMN revision   bigint NOT NULL DEFAULT 0;

ALTER TABLE "postbox".queue_consumer
  ALTER COLUMN revision SET DEFAULT 1;

-- What each process has declared about a consumer. The consumer gets whatever any declaration asks for, so an old
-- replica takes nothing away from a new one.
CREATE TABLE "postbox".queue_declaration (
  consumer      text COLLATE "C" NOT NULL,
  declarer      uuid   NOT NULL,                 -- random for each process; a worker uses its id
  kind          text   NOT NULL,                 -- `file`, `option` (--consumer), `worker` or `sql`
  options       text   NOT NULL,                 -- a JSON object; see declare_consumer()
  declared_us   bigint NOT NULL,                 -- microseconds since 1970, like the following times
  first_us      bigint NOT NULL,                 -- when any process first declared these options
  live_until_us bigint NOT NULL,                 -- a relay extends this; a worker's heartbeats count too
  replaced_us   bigint,                          -- since when its process is gone, while another runs
  lapsed_us     bigint,
  PRIMARY KEY (consumer, declarer)
) WITH (fillfactor = 20);

-- The events in the inbox that were passed over because of their type. Such an event is no duplicate once the consumer
-- wants its type. A relay or a receiver deletes a row after the inbox's retention.
CREATE TABLE "postbox".queue_ignored (
  ignored_at timestamptz NOT NULL DEFAULT now(),
  event_id   uuid        NOT NULL,
  consumer   text COLLATE "C" NOT NULL,
  event_type text COLLATE "C" NOT NULL,          -- its first 255 characters
  PRIMARY KEY (consumer, event_id)
);

CREATE INDEX queue_ignored_type ON "postbox".queue_ignored (consumer, event_type, ignored_at);

CREATE INDEX queue_ignored_age ON "postbox".queue_ignored (ignored_at);

CREATE FUNCTION "postbox".queue_reconsider(consumer text, event_ids uuid[])
RETURNS uuid[]
LANGUAGE sql
SET enable_seqscan = off
SET enable_sort = off
SET jit = off
AS $body$
  -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the primary key.
  WITH gone AS (
    DELETE FROM "postbox".queue_ignored g
    WHERE g.ctid = ANY (ARRAY(
      SELECT known.ctid
      FROM unnest($2) m (event_id)
      CROSS JOIN LATERAL (
        SELECT i.ctid
        FROM "postbox".queue_ignored i
        WHERE i.consumer = $1 AND i.event_id BETWEEN m.event_id AND m.event_id
        ORDER BY i.event_id
        LIMIT 1) known))
    RETURNING g.event_id)
  SELECT array_agg(event_id)
  FROM gone
$body$;


-- A role that can read or change the table `queue` can do the same with the new tables.
DO $body$
DECLARE
  queue        regclass := pg_typeof(NULL::"postbox".queue)::text;
  declarations regclass := pg_typeof(NULL::"postbox".queue_declaration)::text;
  ignored      regclass := pg_typeof(NULL::"postbox".queue_ignored)::text;
  granted      record;
BEGIN
  FOR granted IN
    SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role,
      CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS privileges
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
  LOOP
    EXECUTE format('GRANT %s ON %s, %s TO %s', granted.privileges, declarations, ignored, granted.role);
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 5, 'c1509da80fcc3110', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 6) THEN
IF ARRAY[
  'column queue.conflicts'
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
-- checksum: dc222425cbf63370
-- Counts an event's conflicts.

ALTER TABLE "postbox".queue_consumer
  ALTER COLUMN refuses_commit SET DEFAULT false;

ALTER TABLE "postbox".queue
  ADD COLUMN conflicts bigint NOT NULL DEFAULT 0;

CREATE FUNCTION "postbox".queue_finish_at_commit(lease text)
RETURNS void
LANGUAGE plpgsql
AS $body$
DECLARE
  earlier text;
BEGIN
  -- These are the guard of begin_lease(), and the cursor that this function has left in the session before.
  FOR earlier IN
    SELECT c.name
    FROM pg_catalog.pg_cursors c
    WHERE c.name IN ('postbox_handler', 'postbox_finish')
  LOOP
    EXECUTE 'CLOSE ' || earlier;
  END LOOP;

  PERFORM set_config('postbox.finishes_at_commit', 'on', true);
  EXECUTE $cursor$DECLARE postbox_finish NO SCROLL CURSOR WITH HOLD FOR SELECT "postbox".finish_lease($cursor$
    || quote_literal(lease) || ')';
END $body$;

CREATE FUNCTION "postbox".queue_finish(worker uuid, leases jsonb)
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
  UPDATE "postbox".queue_lease s
  SET state = 'done', ended_at = clock_timestamp()
  WHERE s.id = ANY (ids) AND s.state = 'open' AND s.worker = worker;
END $body$;

CREATE FUNCTION "postbox".queue_count_conflict(lease uuid)
RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  taken record;
  total bigint;
BEGIN
  SELECT s.consumer, s.lanes[1] AS lane, s.firsts[1] AS first INTO taken
  FROM "postbox".queue_lease s
  WHERE s.id = lease AND s.state = 'open';

  UPDATE "postbox".queue e
  SET conflicts = e.conflicts + 1
  WHERE e.consumer = taken.consumer AND e.lane = taken.lane AND e.id = taken.first
  RETURNING e.conflicts INTO total;

  RETURN coalesce(total, 1);
END $body$;

$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 6, 'dc222425cbf63370', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 7) THEN
IF ARRAY[
  'column queue.digest'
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
-- checksum: a29bd1860a1c671a
-- The inbox tells two events with one id apart, and keeps the id of an event that is applied late. It needs version 3
-- of the inbox.

-- Earlier versions have not recorded what expired. If a consumer has fewer ids than it has received events, assume that
-- everything beyond the retention has. Assume the same where counting would hold up the migration.
WITH earlier AS (
  SELECT consumer
  FROM "postbox".queue_receiver r
  WHERE r.received > 100000 OR r.received > (
    SELECT count(*)
    FROM "postbox".inbox i
    WHERE i.consumer = r.consumer))
INSERT INTO "postbox".inbox_horizon (consumer, forgotten_until)
SELECT consumer, now() - "postbox".inbox_retention()
FROM earlier
ON CONFLICT DO NOTHING;

ALTER TABLE "postbox".queue
  ADD COLUMN digest bigint;

CREATE FUNCTION "postbox".queue_accept(consumer text, event_ids uuid[], digests bigint[])
RETURNS uuid[]
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
#variable_conflict use_variable
DECLARE
  fresh uuid[];
BEGIN
  INSERT INTO "postbox".inbox (event_id, consumer, digest)
  SELECT m.event_id, consumer, m.digest
  FROM (SELECT unnest(event_ids) AS event_id, unnest(digests) AS digest) m
  ORDER BY m.event_id;

  RETURN event_ids;
EXCEPTION WHEN unique_violation THEN
  WITH accepted AS (
    INSERT INTO "postbox".inbox AS i (event_id, consumer, digest)
    SELECT m.event_id, consumer, m.digest
    FROM unnest(event_ids, digests) m (event_id, digest)
    ORDER BY m.event_id
    ON CONFLICT DO NOTHING
    RETURNING i.event_id)
  SELECT coalesce(array_agg(a.event_id), '{}') INTO fresh
  FROM accepted a;

  -- The last condition selects the id's partition.
  PERFORM
  FROM unnest(event_ids, digests) m (event_id, digest)
  WHERE m.digest <> (
    SELECT i.digest
    FROM "postbox".inbox i
    WHERE i.event_id = m.event_id
      AND i.consumer = consumer
      AND get_byte(uuid_send(i.event_id), 2) >> 5 = get_byte(uuid_send(m.event_id), 2) >> 5);

  IF FOUND THEN
    RAISE EXCEPTION 'the inbox has one of these ids for another event'
      USING ERRCODE = 'PB015';
  END IF;
  RETURN fresh;
END $body$;

CREATE FUNCTION "postbox".queue_renew()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $body$
BEGIN
  UPDATE "postbox".inbox i
  SET accepted_at = now()
  WHERE i.event_id = OLD.event_id
    AND i.consumer = OLD.consumer
    AND i.accepted_at < now() - least("postbox".inbox_retention() / 2, interval '1 day');

  INSERT INTO "postbox".inbox (event_id, consumer, accepted_at, digest)
  VALUES (OLD.event_id, OLD.consumer, now(), OLD.digest)
  ON CONFLICT DO NOTHING;

  RETURN NULL;
END $body$;


CREATE TRIGGER queue_renew AFTER DELETE ON "postbox".queue
FOR EACH ROW
WHEN (OLD.state = 'suspect' OR OLD.state = 'new' AND OLD.received_at < now() - interval '1 hour')
EXECUTE FUNCTION "postbox".queue_renew();

CREATE FUNCTION "postbox".queue_readmit()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
AS $body$
DECLARE
  address tid := current_setting('postbox.lease_row');
  lease   record;
BEGIN
  SELECT s.consumer, s.lanes, s.firsts, s.lasts INTO lease
  FROM "postbox".queue_lease s
  WHERE s.ctid = address;

  IF lease.consumer IS DISTINCT FROM NEW.consumer THEN
    RETURN NEW;
  END IF;

  PERFORM
  FROM unnest(lease.lanes, lease.firsts, lease.lasts) run (lane, first, last)
  WHERE NEW.event_id IN (
    SELECT e.event_id
    FROM "postbox".queue e
    WHERE e.consumer = lease.consumer AND e.lane = run.lane AND e.id BETWEEN run.first AND run.last)
  LIMIT 1;

  -- A row from this transaction has its start time.
  IF FOUND THEN
    DELETE FROM "postbox".inbox i
    WHERE i.event_id = NEW.event_id AND i.consumer = NEW.consumer AND i.accepted_at <> now()
    RETURNING i.digest INTO NEW.digest;
  END IF;
  RETURN NEW;
END $body$;


-- begin_lease() and complete() set this for the handler's transaction.
CREATE TRIGGER queue_readmit BEFORE INSERT ON "postbox".inbox
FOR EACH ROW
WHEN (current_setting('postbox.lease_row', true) <> '')
EXECUTE FUNCTION "postbox".queue_readmit();

$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 7, 'a29bd1860a1c671a', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 8) THEN
IF false THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 1
-- checksum: aaf78685e6e50504
-- Changes only routines.

CREATE OR REPLACE FUNCTION "postbox".queue_expire(consumer text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
BEGIN
  DELETE FROM "postbox".queue_applied
  WHERE ctid = ANY (ARRAY(
    SELECT a.ctid
    FROM "postbox".queue_applied a
    WHERE a.consumer = consumer AND a.applied_at < now() - interval '1 day'
    LIMIT 1000
    FOR UPDATE SKIP LOCKED));

  DELETE FROM "postbox".queue
  WHERE ctid = ANY (ARRAY(
    SELECT e.ctid
    FROM "postbox".queue e
    WHERE e.consumer = consumer AND e.state = 'discarded' AND e.received_at < now() - "postbox".inbox_retention()
    ORDER BY e.received_at
    LIMIT 1000
    FOR UPDATE SKIP LOCKED));
END $body$;

$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 8, 'aaf78685e6e50504', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 9) THEN
IF ARRAY[
  'column queue_worker.event_types', 'column queue_worker.revision', 'column queue_unhandled.consumer',
  'column queue_unhandled.event_type', 'column queue_unhandled.since', 'column queue_unhandled.lane',
  'column queue_unhandled.id', 'column queue_unhandled.is_reported', 'column queue_unhandled.aside_at',
  'column queue_unhandled.return_from', 'key queue_unhandled.PRIMARY'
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
-- checksum: eb1ed9d0f3704b02
-- Events without a handler.

-- A comment may have to wait for a vacuum, so these come before the locks that others wait for.
COMMENT ON TABLE "postbox".queue IS
  'postbox: events that consumers have received and not yet applied.';
COMMENT ON TABLE "postbox".queue_consumer IS
  'postbox: the consumers and their retry policies.';
COMMENT ON TABLE "postbox".queue_declaration IS
  'postbox: the event types and topics that each consumer wants.';
COMMENT ON TABLE "postbox".queue_ignored IS
  'postbox: the ids of events that a consumer has ignored because of their type.';
COMMENT ON TABLE "postbox".queue_receiver IS
  'postbox: which receiver fills the queue of each consumer.';
COMMENT ON TABLE "postbox".queue_topic IS
  'postbox: how far each consumer has read each topic of its broker.';
COMMENT ON TABLE "postbox".queue_lane IS
  'postbox: the aggregates that have events in the queue.';
COMMENT ON TABLE "postbox".queue_lease IS
  'postbox: which worker holds which events.';
COMMENT ON TABLE "postbox".queue_worker IS
  'postbox: the last heartbeat of each worker.';
COMMENT ON TABLE "postbox".queue_position IS
  'postbox: the last aggregate_seq that a consumer has received of each aggregate. Its rows must stay.';
COMMENT ON TABLE "postbox".queue_applied IS
  'postbox: when the events of the last day were applied.';
COMMENT ON TABLE "postbox".queue_counter IS
  'postbox: the totals of each consumer, for postbox status.';
COMMENT ON TABLE "postbox".queue_operation IS
  'postbox: the log of operations on consumers, such as retries and discards.';

-- Workers read this table before they write to any other, so it is locked first.
ALTER TABLE "postbox".queue_worker
  ADD COLUMN event_types text,
  ADD COLUMN revision    bigint;

CREATE INDEX queue_aside ON "postbox".queue (consumer, event_type, lane)
WHERE state = 'aside';

CREATE TABLE "postbox".queue_unhandled (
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

COMMENT ON TABLE "postbox".queue_unhandled IS
  'postbox: the event types for which a consumer has found no handler.';

CREATE OR REPLACE FUNCTION "postbox".queue_is_copy()
RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $body$
DECLARE
  newest record;
BEGIN
  IF to_regclass($name$"postbox".cursor$name$) IS NULL THEN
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
  FROM "postbox".cursor c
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
GRANT EXECUTE ON FUNCTION "postbox".queue_is_copy() TO PUBLIC;

CREATE FUNCTION "postbox".queue_parse_options(options text)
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

  PERFORM "postbox".queue_check_option(o.key, o.value)
  FROM jsonb_each(given) o;

  RETURN given;
END $body$;

CREATE FUNCTION "postbox".queue_lock_counter(consumer text)
RETURNS void
LANGUAGE sql
AS $body$
  INSERT INTO "postbox".queue_counter AS c (consumer)
  VALUES ($1)
  ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
  SET ignored = c.ignored
  WHERE false
$body$;

CREATE FUNCTION "postbox".queue_skip_downtime(consumer text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
#variable_conflict use_variable
BEGIN
  PERFORM "postbox".queue_lock_counter(consumer)
  FROM "postbox".queue_unhandled u
  WHERE u.consumer = consumer AND u.aside_at IS NULL
  LIMIT 1;

  IF FOUND THEN
    UPDATE "postbox".queue_unhandled u
    SET since = least(now(), u.since + (
      SELECT now() - e.retry_at
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.lane = u.lane AND e.id = u.id))
    WHERE u.consumer = consumer AND u.aside_at IS NULL;
  END IF;
END $body$;

CREATE FUNCTION "postbox".queue_return(consumer text, types text[], max integer)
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
  FROM "postbox".queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    RETURN;
  END IF;

  PERFORM "postbox".queue_lock_counter(consumer);

  UPDATE "postbox".queue_lane
  SET due_at = now()
  WHERE ctid = ANY (ARRAY(
    SELECT l.ctid
    FROM "postbox".queue_lane l
    WHERE l.consumer = consumer AND l.due_at > now() AND l.due_at <= now() + interval '6 s' AND (
      SELECT e.last_outcome = 'unhandled' AND e.event_type = ANY (types)
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id = l.head)
    ORDER BY l.due_at
    FOR UPDATE SKIP LOCKED));

  FOR unhandled IN
    SELECT u.ctid, u.event_type, u.return_from
    FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = ANY (types)
  LOOP
    lanes := ARRAY(
      SELECT DISTINCT ON (e.event_type, e.lane) e.lane
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.state = 'aside'
        AND (e.event_type, e.lane) >= (unhandled.event_type, coalesce(unhandled.return_from, first_lane))
        AND e.event_type <= unhandled.event_type
      ORDER BY e.event_type, e.lane
      LIMIT max + 1);

    FOREACH this IN ARRAY lanes[:max] LOOP
      -- IS NOT NULL would let the planner choose the index of due lanes.
      PERFORM
      FROM "postbox".queue_lane l
      WHERE l.consumer = consumer AND l.lane = this AND num_nulls(l.due_at) = 0
      FOR UPDATE SKIP LOCKED;

      IF FOUND OR NOT EXISTS (
        SELECT
        FROM "postbox".queue_lane l
        WHERE l.consumer = consumer AND l.lane = this
      ) THEN
        PERFORM "postbox".queue_return_lane(consumer, this, types);
      END IF;
    END LOOP;

    -- After the last lane, another round looks for those that were leased.
    IF lanes = '{}' AND unhandled.return_from IS NULL THEN
      DELETE FROM "postbox".queue_unhandled u
      WHERE u.ctid = unhandled.ctid;
    ELSE
      UPDATE "postbox".queue_unhandled u
      SET since = now(), return_from = lanes[max + 1]
      WHERE u.ctid = unhandled.ctid;
    END IF;
  END LOOP;
END $body$;

CREATE FUNCTION "postbox".queue_find_aside(consumer text)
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
    FROM "postbox".queue e
    WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type > this
    ORDER BY e.event_type
    LIMIT 1;
    EXIT WHEN NOT FOUND;

    PERFORM "postbox".queue_lock_counter(consumer);

    INSERT INTO "postbox".queue_unhandled AS u (consumer, event_type, aside_at)
    VALUES (consumer, this, now())
    ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
    SET aside_at = now(), is_reported = false
    WHERE u.aside_at IS NULL;
  END LOOP;
END $body$;

CREATE FUNCTION "postbox".queue_quote(name text)
RETURNS text
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT CASE
    WHEN $1 ~ '^[A-Za-z0-9._:/-]+$' THEN $1
    ELSE '''' || replace(regexp_replace($1, '[[:cntrl:]]', ' ', 'g'), '''', '''"''"''') || ''''
  END
$body$;

CREATE FUNCTION "postbox".queue_first_declared(consumer text)
RETURNS timestamptz
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN (
    SELECT to_timestamp(min(d.first_us) / 1e6)
    FROM "postbox".queue_declaration d
    WHERE d.consumer = consumer);
END $body$;

CREATE FUNCTION "postbox".queue_wait(consumer text, held text, due_from timestamptz)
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
        FROM "postbox".queue e
        WHERE e.consumer = consumer AND e.lane = s.lanes[1] AND e.id > s.lasts[1]
        ORDER BY e.id
        LIMIT 1) IS NULL
      FROM "postbox".queue_lease s
      WHERE s.id = h.id::uuid AND s.state = 'open') IS NOT TRUE
    LIMIT 1;

    IF FOUND THEN
      RETURN NULL;
    END IF;
  END IF;

  SELECT l.due_at INTO next_at
  FROM "postbox".queue_lane l
  WHERE l.consumer = consumer AND l.due_at BETWEEN due_from AND now() + interval '1 s'
  ORDER BY l.due_at
  LIMIT 1;

  IF NOT FOUND THEN
    RETURN 1000;
  END IF;
  RETURN CASE WHEN next_at > now() THEN ceil(date_part('epoch', next_at - now()) * 1000) END;
END $body$;


-- A role that can read or change the table `queue` can do the same with the new table.
DO $body$
DECLARE
  queue     regclass := pg_typeof(NULL::"postbox".queue)::text;
  unhandled regclass := pg_typeof(NULL::"postbox".queue_unhandled)::text;
  granted   record;
BEGIN
  FOR granted IN
    SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role,
      CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS privileges
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', granted.privileges, unhandled, granted.role);
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 9, 'eb1ed9d0f3704b02', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 10) THEN
IF ARRAY[
  'column queue_consumer.is_new', 'column queue_consumer.may_replace', 'column queue_consumer.rate',
  'column queue_consumer.is_backfilling', 'column queue_counter.late_at', 'column queue_counter.paced_us',
  'column queue_worker.timeout_ms', 'column queue_worker.refused', 'column queue_worker.rate',
  'column queue_ignored.consumers', 'key queue_lane.PRIMARY', 'column queue.history',
  'column queue.discarded_by', 'column queue_outage.consumer', 'column queue_outage.event_type',
  'column queue_outage.lanes', 'column queue_outage.lane', 'column queue_outage.id',
  'column queue_outage.failed_at', 'column queue_outage.since', 'column queue_outage.probe',
  'column queue_outage.probed_at', 'column queue_outage.retried_at', 'key queue_outage.PRIMARY',
  'column queue_type.event_type', 'key queue_type.PRIMARY', 'column queue_type.first_at',
  'column queue_future.id', 'column queue_future.stored_at', 'column queue_future.event_id',
  'key queue_future.PRIMARY', 'column queue_future.lane', 'column queue_future.digest',
  'column queue_future.aggregate_seq', 'column queue_future.schema_version', 'column queue_future.event_type',
  'column queue_future.topic', 'column queue_future.aggregate_type', 'column queue_future.aggregate_id',
  'column queue_future.content_type', 'column queue_future.headers', 'column queue_future.payload'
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
-- compatible-from: 7
-- checksum: 2f101f62f0c556d7
-- New types, new consumers, rates, and an event's recent failures.

ALTER TABLE "postbox".queue_consumer
  ADD COLUMN is_new         boolean NOT NULL DEFAULT false,
  ADD COLUMN may_replace    text COLLATE "C",
  ADD COLUMN rate           text,
  ADD COLUMN is_backfilling boolean NOT NULL DEFAULT false;

ALTER TABLE "postbox".queue_counter
  ADD COLUMN late_at  timestamptz,
  ADD COLUMN paced_us bigint NOT NULL DEFAULT 0;

ALTER TABLE "postbox".queue_worker
  ADD COLUMN timeout_ms integer,
  ADD COLUMN refused    jsonb,
  ADD COLUMN rate       text;

ALTER TABLE "postbox".queue_ignored
  ADD COLUMN consumers text;

-- The new name makes a routine of the earlier version fail, if it is still running and expects the old key.
ALTER TABLE "postbox".queue_lane
  DROP CONSTRAINT queue_lane_pkey,
  ADD CONSTRAINT queue_lane_head PRIMARY KEY (consumer, lane, head);

ALTER TABLE "postbox".queue
  ADD COLUMN history      text,
  ADD COLUMN discarded_by text;

-- Finds the events that a backfill has placed.
CREATE INDEX queue_past ON "postbox".queue (consumer, event_id)
WHERE last_outcome = 'past';

CREATE TABLE "postbox".queue_outage (
  consumer   text COLLATE "C" NOT NULL,
  event_type text COLLATE "C" NOT NULL,          -- its first 255 characters
  lanes      uuid[]      NOT NULL,               -- the lanes of those attempts, until the type waits
  lane       uuid        NOT NULL,               -- with `id`, the event that has failed last
  id         bigint      NOT NULL,
  failed_at  timestamptz NOT NULL DEFAULT now(),
  since      timestamptz,                        -- null until the type waits
  probe      uuid,                               -- the only lane that may run meanwhile
  probed_at  timestamptz,
  retried_at timestamptz,                        -- the last probe with an event that had failed before
  PRIMARY KEY (consumer, event_type)
) WITH (fillfactor = 20);

-- When the first event of each type arrived; see new_types.sql.
CREATE TABLE "postbox".queue_type (
  event_type text COLLATE "C" PRIMARY KEY,
  first_at   timestamptz NOT NULL DEFAULT now()
);

-- The events of new types, for the consumers that do not exist yet. A relay deletes a row after an hour.
CREATE TABLE "postbox".queue_future (
  id             bigint GENERATED ALWAYS AS IDENTITY,  -- the order of delivery
  stored_at      timestamptz NOT NULL,
  event_id       uuid        PRIMARY KEY,
  lane           uuid        NOT NULL,
  digest         bigint      NOT NULL,
  aggregate_seq  bigint,
  schema_version integer     NOT NULL,
  event_type     text COLLATE "C" NOT NULL,
  topic          text        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  content_type   text        NOT NULL,
  headers        json,                                 -- null if the event was too large to be stored here
  payload        bytea
);

CREATE INDEX queue_future_age ON "postbox".queue_future (stored_at);

COMMENT ON TABLE "postbox".queue_outage IS
  'postbox: the event types whose handlers keep failing.';
COMMENT ON TABLE "postbox".queue_type IS
  'postbox: when the first event of each type arrived.';
COMMENT ON TABLE "postbox".queue_future IS
  'postbox: the last hour''s events of new types, for consumers that do not exist yet.';

CREATE OR REPLACE FUNCTION "postbox".queue_outbox_faults(OUT lacks_relay boolean, OUT lacks_commit_order boolean)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET jit = off
AS $body$
DECLARE
  passed_id bigint;
BEGIN
  IF to_regclass($name$"postbox".lease$name$) IS NULL THEN
    RETURN;
  END IF;

  -- The result is null if no relay has ever run.
  SELECT NOT bool_or(l.owner IS NOT NULL AND l.until > now()) INTO lacks_relay
  FROM "postbox".lease l
  WHERE l.stream = 'main';

  -- A relay with tenants holds no lease while an outbox is idle, so this counts only if an event has been waiting.
  IF lacks_relay THEN
    SELECT c.max_id INTO passed_id
    FROM "postbox".cursor c
    WHERE c.stream = 'main' AND c.shard = 0
    ORDER BY c.seq DESC
    LIMIT 1;

    lacks_relay := (
      SELECT o.created_at < now() - interval '4 s'
      FROM "postbox".outbox o
      WHERE o.id > coalesce(passed_id, 0)
      ORDER BY o.id
      LIMIT 1) IS TRUE;
  END IF;

  lacks_relay := coalesce(lacks_relay, true);

  -- The function has a comment if a configuration has turned the setting off, which is no mistake.
  lacks_commit_order := NOT "postbox".commit_order()
    AND obj_description(to_regprocedure($name$"postbox".commit_order()$name$), 'pg_proc') IS NULL;
EXCEPTION
  -- An older outbox does not have the setting.
  WHEN undefined_function THEN
    lacks_commit_order := true;
  -- Tables that the owner may not read, or that lack these columns, belong to somebody else.
  WHEN insufficient_privilege OR undefined_table OR undefined_column THEN
    RETURN;
END $body$;
GRANT EXECUTE ON FUNCTION "postbox".queue_outbox_faults() TO PUBLIC;

CREATE FUNCTION "postbox".queue_wants(consumer text, event_type text)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN EXISTS (
    SELECT
    FROM "postbox".queue_consumer c
    WHERE c.consumer = consumer AND (
      event_type = ''
      OR (nullif(c.event_types, '[]')::jsonb @> to_jsonb(event_type)) IS NOT FALSE
      OR "postbox".queue_wants_all(consumer, true)));
END $body$;

CREATE FUNCTION "postbox".queue_is_new_type(event_type text)
RETURNS boolean
LANGUAGE sql STABLE
AS $body$
  SELECT EXISTS (
    SELECT
    FROM "postbox".queue_type t
    WHERE t.event_type = $1 AND t.first_at > now() - interval '1 hour')
$body$;

CREATE FUNCTION "postbox".queue_note_kept(consumer text, types text[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  PERFORM "postbox".queue_lock_counter(consumer);

  INSERT INTO "postbox".queue_unhandled AS u (consumer, event_type, aside_at)
  SELECT DISTINCT consumer, name, now()
  FROM unnest(types) name
  ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
  SET aside_at = now()
  WHERE u.aside_at IS NULL;
END $body$;

CREATE FUNCTION "postbox".queue_drop_kept(consumer text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  events_max CONSTANT integer := 5000;

  -- A variable would otherwise take the collation of the argument, and not that of the index.
  this    text COLLATE "default";
  dropped uuid[];
BEGIN
  FOR this IN
    SELECT u.event_type
    FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer
      AND u.aside_at IS NOT NULL
      AND NOT "postbox".queue_is_new_type(u.event_type)
      AND NOT "postbox".queue_wants(u.consumer, u.event_type)
  LOOP
    PERFORM "postbox".queue_lock_counter(consumer);

    -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the index.
    WITH deleted AS (
      DELETE FROM "postbox".queue
      WHERE ctid = ANY (ARRAY(
        SELECT e.ctid
        FROM "postbox".queue e
        WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type BETWEEN this AND this AND e.retry_at IS NULL
        ORDER BY e.event_type
        LIMIT events_max
        FOR UPDATE SKIP LOCKED))
      RETURNING event_id)
    SELECT coalesce(array_agg(d.event_id), '{}') INTO dropped
    FROM deleted d;

    INSERT INTO "postbox".queue_ignored (consumer, event_id, event_type)
    SELECT consumer, unnest(dropped), this
    ON CONFLICT DO NOTHING;

    PERFORM "postbox".queue_count(consumer, 0, cardinality(dropped));

    DELETE FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = this AND (
      SELECT e.id
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type BETWEEN this AND this
      ORDER BY e.event_type
      LIMIT 1) IS NULL;
  END LOOP;
END $body$;

CREATE FUNCTION "postbox".queue_latest_option(consumer text, key text)
RETURNS jsonb
LANGUAGE sql STABLE
AS $body$
  SELECT value
  FROM "postbox".queue_declaration d, jsonb_extract_path(d.options::jsonb, $2) value
  WHERE d.consumer = $1 AND value <> '[]'
  ORDER BY d.declared_us DESC
  LIMIT 1
$body$;

CREATE OR REPLACE FUNCTION "postbox".queue_promote(consumer text, lane uuid, through bigint, last_id bigint)
RETURNS integer
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  -- The last number that has entered the lane.
  seq   bigint := coalesce((
    SELECT p.seq
    FROM "postbox".queue_position p
    WHERE p.consumer = consumer AND p.lane = lane), 0);
  moved integer := 0;
  early record;
BEGIN
  FOR early IN
    SELECT e.id, e.aggregate_seq
    FROM "postbox".queue e
    WHERE e.consumer = consumer AND e.lane = lane AND e.state = 'early'
    ORDER BY e.aggregate_seq, e.id
  LOOP
    EXIT WHEN early.aggregate_seq > through AND early.aggregate_seq - 1 > seq;

    IF early.aggregate_seq <= seq THEN
      UPDATE "postbox".queue e
      SET state = 'skipped', error = 'the aggregate has already passed this aggregate_seq'
      WHERE e.consumer = consumer AND e.lane = lane AND e.id = early.id;
      CONTINUE;
    END IF;

    seq := early.aggregate_seq;
    moved := moved + 1;

    -- An event that arrived with an error becomes dead when its turn comes.
    UPDATE "postbox".queue e
    SET id = last_id + moved,
      state = CASE
        WHEN e.error IS NULL THEN 'new'
        WHEN (
          SELECT c.dead_blocks
          FROM "postbox".queue_consumer c
          WHERE c.consumer = consumer
        ) THEN 'dead'
        ELSE 'skipped'
      END
    WHERE e.consumer = consumer AND e.lane = lane AND e.id = early.id;
  END LOOP;

  IF moved > 0 THEN
    INSERT INTO "postbox".queue_position (consumer, lane, seq)
    VALUES (consumer, lane, seq)
    ON CONFLICT ON CONSTRAINT queue_position_pkey DO UPDATE
    SET seq = excluded.seq;

    PERFORM "postbox".queue_open_lanes(consumer, ARRAY[lane], ARRAY[last_id + 1]);
  END IF;

  RETURN moved;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_note_unhandled(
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
  PERFORM "postbox".queue_lock_counter(consumer);

  -- The time counts only while the event that started it has no handler.
  SELECT u.since INTO since
  FROM "postbox".queue_unhandled u
  WHERE u.consumer = consumer AND u.event_type = event_type AND (
    SELECT e.state = 'aside' OR e.state = 'suspect' AND e.last_outcome = 'unhandled'
    FROM "postbox".queue e
    WHERE e.consumer = consumer AND e.lane = u.lane AND e.id = u.id);

  IF NOT FOUND THEN
    INSERT INTO "postbox".queue_unhandled (consumer, event_type, lane, id, is_reported)
    VALUES (consumer, event_type, lane, id, is_reported)
    ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
    SET since = now(), lane = excluded.lane, id = excluded.id, is_reported = excluded.is_reported;
  END IF;

  IF may_wait AND (since IS NULL OR since > now() - interval '5 minutes') THEN
    RETURN false;
  END IF;

  -- A worker that has started since the last event stepped aside must get its turn first; see queue_returning().
  UPDATE "postbox".queue_unhandled u
  SET aside_at = now(), is_reported = is_reported
  WHERE u.consumer = consumer AND u.event_type = event_type AND NOT EXISTS (
    SELECT
    FROM "postbox".queue_worker w
    WHERE w.consumer = consumer
      AND w.started_at > u.aside_at
      AND w.seen_at > now() - interval '15 s'
      AND (w.event_types::jsonb @> to_jsonb(event_type)) IS NOT FALSE);

  RETURN FOUND;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_returning(consumer text, types jsonb, started_at timestamptz)
RETURNS SETOF text
LANGUAGE sql STABLE
AS $body$
  SELECT u.event_type
  FROM "postbox".queue_unhandled u
  WHERE u.consumer = $1
    AND ($2 @> to_jsonb(u.event_type)) IS NOT FALSE
    AND ($2 IS NOT NULL OR "postbox".queue_wants($1, u.event_type))
    AND (NOT u.is_reported OR u.aside_at < $3)
$body$;

CREATE FUNCTION "postbox".queue_policy(consumer text, worker uuid)
RETURNS "postbox".queue_consumer
LANGUAGE sql STABLE
AS $body$
  SELECT jsonb_populate_record(c, coalesce(d.options::jsonb - 'event_types', '{}'))
  FROM "postbox".queue_consumer c
  LEFT JOIN "postbox".queue_declaration d ON d.consumer = $1 AND d.declarer = $2
  WHERE c.consumer = $1
$body$;

CREATE FUNCTION "postbox".queue_terminate(holder xid)
RETURNS void
LANGUAGE plpgsql
SET role = none
AS $body$
BEGIN
  PERFORM pg_stat_clear_snapshot();

  -- A commit is spared, because terminating it would make it visible before a synchronous standby has it. So is a session
  -- whose details this login cannot see, and a slow sweep, which locks a lease too.
  PERFORM pg_terminate_backend(a.pid)
  FROM pg_catalog.pg_stat_activity a
  WHERE a.backend_xid = holder
    AND a.backend_start IS NOT NULL
    AND a.pid <> pg_backend_pid() AND strpos(a.query, '.dispatch_leases(') = 0
    AND (a.xact_start > clock_timestamp() - interval '1 s') IS NOT TRUE
    AND (a.wait_event ~* '^(SyncRep|WalSync|WalWrite)$') IS NOT TRUE;
EXCEPTION WHEN insufficient_privilege THEN
  RETURN;
END $body$;

CREATE FUNCTION "postbox".queue_note_refusal(lease uuid)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  taken   record;
  version jsonb;
BEGIN
  SELECT s.consumer, s.worker, s.lanes[1] AS lane, s.firsts[1] AS first INTO taken
  FROM "postbox".queue_lease s
  WHERE s.id = lease AND s.state = 'open' AND cardinality(s.lanes) = 1 AND s.firsts = s.lasts;

  -- For a consumer of all types, the refusal is an ordinary failure.
  SELECT jsonb_build_array(e.schema_version || ' ' || e.event_type) INTO version
  FROM "postbox".queue e
  JOIN "postbox".queue_consumer c ON c.consumer = taken.consumer AND c.event_types IS NOT NULL
  WHERE e.consumer = taken.consumer AND e.lane = taken.lane AND e.id = taken.first
    AND length(e.event_type) BETWEEN 1 AND 255;

  UPDATE "postbox".queue_worker w
  SET refused = coalesce(w.refused, '[]') || version
  WHERE w.consumer = taken.consumer AND w.id = taken.worker
    AND NOT coalesce(w.refused, '[]') @> version
    AND jsonb_array_length(coalesce(w.refused, '[]')) < 1000;
END $body$;

CREATE FUNCTION "postbox".queue_find_takers(
  consumer        text,
  event_type      text,
  schema_version  integer,
  OUT gets_type   boolean,                       -- one of them gets the type
  OUT has_handler boolean,                       -- it has also declared the type
  OUT has_taker   boolean                        -- one gets the type, and has not refused the version
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  SELECT count(*) > 0,
    count(d.options::jsonb -> 'event_types') > 0,
    bool_or((w.refused @> to_jsonb(schema_version || ' ' || event_type)) IS NOT TRUE) IS TRUE
  INTO gets_type, has_handler, has_taker
  FROM "postbox".queue_worker w
  LEFT JOIN "postbox".queue_declaration d ON d.consumer = consumer AND d.declarer = w.id
  WHERE w.consumer = consumer
    AND w.seen_at > now() - interval '15 s'
    AND (w.event_types::jsonb @> to_jsonb(event_type)) IS NOT FALSE;
END $body$;

CREATE FUNCTION "postbox".queue_interval_us(rate text)
RETURNS double precision
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT CASE right($1, 1) WHEN 's' THEN 1e6 WHEN 'm' THEN 60e6 ELSE 3600e6 END::float8 / split_part($1, '/', 1)::integer
$body$;

CREATE FUNCTION "postbox".queue_allowance(consumer text, rate text, OUT events integer, OUT wait_ms integer)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  interval_us double precision := "postbox".queue_interval_us(rate);
  unused_us   double precision;
BEGIN
  SELECT date_part('epoch', clock_timestamp()) * 1e6 - c.paced_us INTO unused_us
  FROM "postbox".queue_counter c
  WHERE c.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    IF EXISTS (SELECT FROM "postbox".queue_counter c WHERE c.consumer = consumer) THEN
      events := 0;
      wait_ms := 10;
      RETURN;
    END IF;

    PERFORM "postbox".queue_lock_counter(consumer);

    SELECT date_part('epoch', clock_timestamp()) * 1e6 - c.paced_us INTO unused_us
    FROM "postbox".queue_counter c
    WHERE c.consumer = consumer;
  END IF;

  -- The time is in the future only if the server's clock was set back.
  unused_us := least(abs(unused_us), interval_us + 150000);

  events := floor(unused_us / interval_us);
  wait_ms := least(greatest(ceil(((events + 1) * interval_us - unused_us) / 1000), 10), 1000);
END $body$;

CREATE FUNCTION "postbox".queue_spend(consumer text, rate text, events integer)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  interval_us double precision := "postbox".queue_interval_us(rate);
  now_us      double precision := date_part('epoch', clock_timestamp()) * 1e6;
BEGIN
  UPDATE "postbox".queue_counter c
  SET paced_us = floor(now_us - least(abs(now_us - c.paced_us), interval_us + 150000) + events * interval_us)
  WHERE c.consumer = consumer AND events > 0;
END $body$;

CREATE FUNCTION "postbox".queue_postpone(lease uuid, event text, seconds double precision)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  run record;
BEGIN
  FOR run IN
    SELECT s.consumer, r.lane, r.first, r.last
    FROM "postbox".queue_lease s, unnest(s.lanes, s.firsts, s.lasts) r (lane, first, last)
    WHERE s.id = lease AND s.state = 'open' AND (cardinality(s.lanes) > 1 OR s.firsts <> s.lasts)
  LOOP
    UPDATE "postbox".queue e
    SET retry_at = clock_timestamp() + seconds * interval '1 s'
    WHERE e.consumer = run.consumer AND e.lane = run.lane AND e.id BETWEEN run.first AND run.last
      AND e.event_id::text = event;

    IF FOUND THEN
      RETURN true;
    END IF;
  END LOOP;

  RETURN false;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_settle(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  PERFORM "postbox".queue_sweep(consumer, NULL, NULL);
  PERFORM "postbox".queue_wake(consumer);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_timeout_hint(lease uuid, code text)
RETURNS text
LANGUAGE sql
SET enable_seqscan = off
AS $body$
  SELECT format(
    'the handler ran for longer than the server''s %s; hint: make slow calls in a handler without a transaction, or '
      || 'raise that setting',
    t.setting)
  FROM (VALUES ('idle_in_transaction_session_timeout', '25P03'), ('transaction_timeout', '25P04')) t (setting, code)
  WHERE nullif(current_setting(t.setting, true), '0')::interval <= (
    SELECT clock_timestamp() - s.taken_at
    FROM "postbox".queue_lease s
    WHERE s.id = $1 AND s.state = 'open')
    OR t.code = $2 AND current_setting(t.setting, true) <> '0'
  LIMIT 1
$body$;

CREATE FUNCTION "postbox".declare_worker(consumer text, options text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  IF "postbox".queue_parse_options(options) -> 'worker' IS NULL THEN
    RAISE EXCEPTION 'the options must have the key worker'
      USING ERRCODE = 'PB012', HINT = 'In a migration, call declare_consumer() instead.';
  END IF;

  PERFORM "postbox".declare_consumer(consumer, options);
END $body$;


-- The types that the consumers know are old.
INSERT INTO "postbox".queue_type (event_type, first_at)
SELECT known.name, 'epoch'
FROM (
  SELECT jsonb_array_elements_text(c.event_types::jsonb) COLLATE "C"
  FROM "postbox".queue_consumer c
  UNION
  SELECT i.event_type
  FROM "postbox".queue_ignored i
  WHERE i.ignored_at > now() - interval '1 day'
) known (name)
ON CONFLICT DO NOTHING;

-- Nothing has recorded whether newer events have overtaken those that have stepped aside.
UPDATE "postbox".queue e
SET last_outcome = 'overtaken'
WHERE e.state = 'aside';

-- A value that only workers have set gives way to the latest one from SQL or a file, or else to the default. So do ten
-- attempts, which were the default.
WITH reset AS (
  SELECT c.consumer, jsonb_object_agg(setting.key, coalesce(shared.value, setting.value)) AS policy
  FROM "postbox".queue_consumer c
  CROSS JOIN jsonb_each('{"attempts_max": 300, "backoff_ms": 1000, "backoff_max_ms": 300000, "dead_blocks": true}') setting
  LEFT JOIN LATERAL (
    SELECT d.options::jsonb -> setting.key AS value
    FROM "postbox".queue_declaration d
    WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL AND d.options::jsonb -> setting.key IS NOT NULL
    ORDER BY d.declared_us DESC
    LIMIT 1
  ) shared ON true
  WHERE setting.key = 'attempts_max' AND c.attempts_max = 10 OR EXISTS (
    SELECT
    FROM "postbox".queue_declaration d
    WHERE d.consumer = c.consumer AND d.kind = 'worker' AND d.options::jsonb -> setting.key = to_jsonb(c) -> setting.key)
  GROUP BY c.consumer)
UPDATE "postbox".queue_consumer c
SET (attempts_max, backoff_ms, backoff_max_ms, dead_blocks) = (
  SELECT p.attempts_max, p.backoff_ms, p.backoff_max_ms, p.dead_blocks
  FROM jsonb_populate_record(c, r.policy) p)
FROM reset r
WHERE r.consumer = c.consumer;

-- The roles that use the queue get the new tables.
DO $body$
DECLARE
  queue   regclass := pg_typeof(NULL::"postbox".queue)::text;
  tables  text := concat_ws(', ',
    pg_typeof(NULL::"postbox".queue_type), pg_typeof(NULL::"postbox".queue_future), pg_typeof(NULL::"postbox".queue_outage));
  granted record;
BEGIN
  FOR granted IN
    SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role,
      CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS privileges
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', granted.privileges, tables, granted.role);
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 10, '2f101f62f0c556d7', 7);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'queue' AND version = 11) THEN
IF ARRAY[
  'column queue_consumer.handler_paused_until', 'column queue_consumer.handler_pause_reason', 'column queue_consumer.is_ordered',
  'column queue_consumer.regroup_from', 'column queue_consumer.split_into', 'column queue_worker.delivered_at',
  'column queue_worker.skips_until', 'column queue_worker.skips_key', 'column queue_worker.looked_at',
  'column queue_worker.open_then', 'column queue_type.consumers', 'column queue_future.published_at',
  'column queue_lease.is_repeat', 'column queue_lease.time_limit_ms', 'column queue.published_at',
  'column queue.is_backfill', 'column queue.is_repeat', 'column queue.aggregate_lane',
  'column queue.reason', 'column queue_lane.state', 'column queue_lane.missing_type',
  'column queue_lane.missing_version', 'column queue_counter.first_applied_at', 'column queue_counter.caught_up_us',
  'column queue_unhandled.inherit_through', 'column queue_unhandled.inherited_lane', 'column queue_unhandled.inherited_id'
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
      LOCK TABLE "postbox".queue_consumer, "postbox".queue_worker, "postbox".queue_type, "postbox".queue_future,
        "postbox".queue_event, "postbox".queue_counter, "postbox".queue_unhandled;
      EXIT;
    EXCEPTION WHEN deadlock_detected THEN
      IF attempt = 4 THEN
        RAISE;
      END IF;
    END;
  END LOOP;
END $body$;

ALTER TABLE "postbox".queue_consumer
  ADD COLUMN handler_paused_until timestamptz,
  ADD COLUMN handler_pause_reason text,
  ADD COLUMN is_ordered           boolean NOT NULL DEFAULT true,
  ADD COLUMN regroup_from         uuid,
  ADD COLUMN split_into           text;

ALTER TABLE "postbox".queue_worker
  ADD COLUMN delivered_at timestamptz,
  ADD COLUMN skips_until  timestamptz,
  ADD COLUMN skips_key    bigint,
  ADD COLUMN looked_at    timestamptz,
  ADD COLUMN open_then    text[];

ALTER TABLE "postbox".queue_type
  ADD COLUMN consumers text;

ALTER TABLE "postbox".queue_future
  ADD COLUMN published_at timestamptz;

CREATE INDEX queue_future_lane ON "postbox".queue_future (event_type, lane, id);

ALTER TABLE "postbox".queue_lease
  ADD COLUMN is_repeat     boolean NOT NULL DEFAULT false,
  ADD COLUMN time_limit_ms bigint;

ALTER TABLE "postbox".queue
  ADD COLUMN published_at   timestamptz,
  ADD COLUMN is_backfill    boolean NOT NULL DEFAULT false,
  ADD COLUMN is_repeat      boolean NOT NULL DEFAULT false,
  ADD COLUMN aggregate_lane uuid,
  ADD COLUMN reason         text;

-- PostgreSQL's default compression takes several times as long to store a large payload. A server can be built without lz4.
DO $body$
BEGIN
  ALTER TABLE "postbox".queue ALTER COLUMN payload SET COMPRESSION lz4;
EXCEPTION WHEN feature_not_supported THEN
  NULL;
END $body$;

CREATE INDEX queue_arrival ON "postbox".queue ((consumer || ' ' || state), received_at);

CREATE INDEX queue_event_id ON "postbox".queue (event_id);

ALTER TABLE "postbox".queue_lane
  ADD COLUMN state           text COLLATE "C" NOT NULL DEFAULT 'scheduled',
  ADD COLUMN missing_type    text COLLATE "C",
  ADD COLUMN missing_version integer;

DROP INDEX IF EXISTS "postbox".queue_lane_due;

CREATE INDEX queue_lane_due ON "postbox".queue_lane (consumer, due_at, missing_type, missing_version)
WHERE due_at IS NOT NULL;

ALTER TABLE "postbox".queue_counter
  ADD COLUMN first_applied_at timestamptz,
  ADD COLUMN caught_up_us     bigint;

ALTER TABLE "postbox".queue_unhandled
  ADD COLUMN inherit_through bigint,
  ADD COLUMN inherited_lane  uuid,
  ADD COLUMN inherited_id    bigint;

COMMENT ON TABLE "postbox".queue_outage IS
  'postbox: always empty; only release 0.7.0 reads it.';

CREATE OR REPLACE VIEW "postbox".queue_event AS
WITH done_runs AS MATERIALIZED (
  SELECT
    array_agg(r.lane) AS lanes,
    jsonb_object_agg(r.lane || s.consumer,
      jsonb_build_object('first', r.first, 'last', r.last, 'ended_at', s.ended_at)) AS by_lane
  FROM "postbox".queue_lease s, unnest(s.lanes, s.firsts, s.lasts) r (lane, first, last)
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
      FROM "postbox".queue_lane l
      WHERE l.due_at > (SELECT clock_timestamp())
    ) THEN 'waiting'
    ELSE 'pending'
  END AS state,
  e.reason
FROM "postbox".queue e
-- An applied event stays in the table until queue_close() deletes it. Until then, only its lease shows the outcome.
CROSS JOIN LATERAL (
  SELECT CASE WHEN e.lane IN (SELECT unnest(d.lanes) FROM done_runs d) THEN (
    SELECT (run ->> 'ended_at')::timestamptz
    FROM jsonb_extract_path((SELECT d.by_lane FROM done_runs d), e.lane || e.consumer) run
    WHERE e.id BETWEEN (run -> 'first')::bigint AND (run -> 'last')::bigint)
  END
) done (applied_at);

DROP FUNCTION IF EXISTS "postbox".queue_parked_at;
DROP FUNCTION IF EXISTS "postbox".queue_note_failure;
DROP FUNCTION IF EXISTS "postbox".queue_note_success;
DROP FUNCTION IF EXISTS "postbox".queue_park;
DROP FUNCTION IF EXISTS "postbox".queue_probe;
DROP FUNCTION IF EXISTS "postbox".queue_review_outages;
DROP FUNCTION IF EXISTS "postbox".queue_inherit;
DROP FUNCTION IF EXISTS "postbox".queue_covers;
DROP FUNCTION IF EXISTS "postbox".queue_dispatch;
DROP FUNCTION IF EXISTS "postbox".queue_enqueue;
DROP FUNCTION IF EXISTS "postbox".queue_had_applied;
DROP FUNCTION IF EXISTS "postbox".queue_has_joined_late;
DROP FUNCTION IF EXISTS "postbox".expect_consumers();
DROP PROCEDURE IF EXISTS "postbox".dispatch(text, text, text, integer, text, integer, integer, text);

-- The first gets more parameters, which have defaults. The second returns other columns.
DROP FUNCTION IF EXISTS "postbox".queue_store;
DROP FUNCTION IF EXISTS "postbox".queue_resting;

CREATE FUNCTION "postbox".queue_inline_max()
RETURNS integer
LANGUAGE sql STABLE
AS $body$
  SELECT nullif(current_setting('postbox.inline_max', true), '')::integer
$body$;

CREATE FUNCTION "postbox".queue_payload_key(lane uuid, id bigint, event_id uuid)
RETURNS text
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT $1::text || ' ' || $2::text || ' ' || $3::text
$body$;

CREATE FUNCTION "postbox".read_payloads(consumer text, keys text)
RETURNS TABLE (payload bytea)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  key text;
BEGIN
  FOR key IN SELECT json_array_elements_text(keys::json) LOOP
    RETURN QUERY
    SELECT e.payload
    FROM "postbox".queue e
    WHERE e.consumer = consumer
      AND e.lane = split_part(key, ' ', 1)::uuid
      AND e.id BETWEEN split_part(key, ' ', 2)::bigint AND split_part(key, ' ', 2)::bigint
      AND e.event_id::text = split_part(key, ' ', 3)
    ORDER BY e.id;

    IF NOT FOUND THEN
      RAISE EXCEPTION 'the lease of event % has ended before its payload was read', split_part(key, ' ', 3)
        USING ERRCODE = 'PB009';
    END IF;
  END LOOP;
END $body$;

CREATE FUNCTION "postbox".queue_walk_lanes(
  policy      "postbox".queue_consumer,
  worker      uuid,                              -- null for take()
  concurrency integer,
  held        text,
  max         integer,
  batch       integer,
  due_from    timestamptz,
  types       jsonb,                             -- see queue_types_of()
  late        text[],                            -- see queue_returning()
  inline_max  integer                            -- see payloads.sql
)
RETURNS TABLE (lease uuid, event "postbox".queue, payload_key text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  this      record;                              -- the current lane
  bytes     bigint := 0;
  leased    tid[] := '{}';                       -- the lanes of all new leases
  is_unused boolean := true;                     -- `this` is in no lease yet
  is_last   boolean := false;                    -- this call takes no further lease
  has_trial boolean;                             -- the worker has a recent trial
  busy      integer;                             -- the number of leases in `held`
  refused   jsonb;                               -- see resting.sql
  limit_ms  bigint;                              -- see frozen.sql
  others    text[] := '{}';                      -- the versions that are left for other workers
  passes    integer := 500;                      -- how many more events this call may pass over
  is_passed boolean;

  -- A FOR loop would read ahead, and lock lanes that it does not need.
  due CURSOR FOR
    SELECT l.ctid, l.lane, l.head, l.due_at
    FROM "postbox".queue_lane l
    WHERE l.consumer = policy.consumer AND l.due_at BETWEEN due_from AND now()
      AND l.ctid <> ALL (leased)
      AND (others = '{}' OR (
        SELECT e.schema_version || ' ' || e.event_type = ANY (others)
        FROM "postbox".queue e
        WHERE e.consumer = l.consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
        ORDER BY e.id
        LIMIT 1) IS NOT TRUE)
    ORDER BY l.due_at
    FOR NO KEY UPDATE SKIP LOCKED;
BEGIN
  OPEN due;
  FETCH due INTO this;
  IF NOT FOUND THEN
    CLOSE due;
    RETURN;
  END IF;

  IF worker IS NOT NULL THEN
    SELECT w.refused, "postbox".queue_time_limit_ms(w.timeout_ms, policy.lease_ms) INTO refused, limit_ms
    FROM "postbox".queue_worker w
    WHERE w.consumer = policy.consumer AND w.id = worker;
  END IF;

  FOR taken IN 0..max - 1 LOOP
    DECLARE
      room     integer := batch;                 -- how many more events fit into this lease
      runs     integer := 0;                     -- the number of lanes in this lease
      is_trial boolean := false;
      repeats  boolean;                          -- whether this lease's events are repeats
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
          PERFORM "postbox".queue_return_lane(policy.consumer, this.lane, late);

          SELECT l.ctid, l.lane, l.head, l.due_at INTO this
          FROM "postbox".queue_lane l
          WHERE l.consumer = policy.consumer AND l.lane = this.lane;
        END IF;

        FOR event IN
          SELECT e.*
          FROM "postbox".queue e
          WHERE e.consumer = policy.consumer AND e.lane = this.lane AND e.id >= this.head
            AND e.state IN ('new', 'suspect', 'dead')
          ORDER BY e.id
          LIMIT room
        LOOP
          EXIT WHEN event.state = 'dead';

          is_passed := NOT types @> to_jsonb(event.event_type) AND event.event_type <> ''
            OR refused @> to_jsonb(event.schema_version || ' ' || event.event_type);
          EXIT WHEN is_passed;

          -- Repeats do not share a transaction with first deliveries, so the lease goes on with the next lane.
          EXIT WHEN this.lane = lanes[runs] AND event.is_repeat <> repeats;

          -- The reply ends before its payloads exceed 16 MiB. A lease ends before a suspect event, which runs alone.
          is_last := bytes > 0 AND bytes + coalesce(octet_length(event.payload), 0) > 16777216;
          IF is_last OR runs > 0 AND (event.state = 'suspect' OR event.is_repeat <> repeats) THEN
            is_unused := this.lane IS DISTINCT FROM lanes[runs];
            EXIT filling;
          END IF;

          -- This event needs a trial.
          IF event.last_outcome = 'abandoned' THEN
            IF busy IS NULL THEN
              SELECT count(*), bool_or((
                SELECT s.is_trial AND s.taken_at > now() - interval '1 minute'
                FROM "postbox".queue_lease s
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
            lease := CASE WHEN runs = 1 THEN gen_random_uuid() ELSE lease END;
          END IF;
          lasts[runs] := event.id;
          repeats := event.is_repeat;
          bytes := bytes + coalesce(octet_length(event.payload), 0);

          -- Returning the row would decompress and copy its payload.
          payload_key := NULL;
          IF octet_length(event.payload) > inline_max THEN
            payload_key := "postbox".queue_payload_key(event.lane, event.id, event.event_id);
            event.payload := NULL;
          END IF;

          RETURN NEXT;

          room := CASE WHEN event.state = 'suspect' THEN 0 ELSE room - 1 END;
          EXIT WHEN room = 0;
        END LOOP;

        CONTINUE WHEN this.lane = lanes[runs];

        IF is_passed IS NOT TRUE THEN
          -- The lane's first event was dead when it arrived, so the lane is not marked as blocked yet.
          PERFORM "postbox".queue_advance(policy.consumer, ARRAY[this.lane]);
        ELSIF passes = 0 THEN
          -- The worker would take an empty reply for an empty queue, and wait.
          PERFORM pg_notify('postbox_queue', policy.consumer);
          is_last := true;
          EXIT;
        ELSIF "postbox".queue_pass_over(policy.consumer, this.lane, event.id, NULL) THEN
          passes := passes - 1;

          -- Go on with the lane's next event.
          SELECT l.ctid, l.lane, l.head, l.due_at INTO this
          FROM "postbox".queue_lane l
          WHERE l.consumer = policy.consumer AND l.lane = this.lane;
          is_unused := (this.due_at <= now()) IS TRUE;
        ELSE
          passes := passes - 1;
          others := others || (event.schema_version || ' ' || event.event_type);

          -- A new cursor leaves the lanes of that version alone.
          CLOSE due;
          OPEN due;
        END IF;
      END LOOP;

      IF runs > 0 THEN
        INSERT INTO "postbox".queue_lease (
          id, consumer, lanes, firsts, lasts, worker, is_trial, is_repeat, time_limit_ms, expires_at)
        VALUES (
          lease, policy.consumer, lanes, firsts, lasts, worker, is_trial, repeats, limit_ms,
          clock_timestamp() + policy.lease_ms * interval '1 ms');
      END IF;
    END;
    EXIT WHEN is_last;
  END LOOP;
  CLOSE due;

  UPDATE "postbox".queue_lane l
  SET state = 'leased', due_at = NULL
  WHERE l.ctid = ANY (leased);
END $body$;

CREATE FUNCTION "postbox".join_queue(consumer text, options text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  PERFORM "postbox".declare_worker(consumer, ('{"order": "arrival"}' || "postbox".queue_parse_options(options))::text);
END $body$;

CREATE FUNCTION "postbox".queue_begin_inheritance(consumer text)
RETURNS void
LANGUAGE plpgsql
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  own_ids_from constant bigint := 100000000000;

  declared_at timestamptz := coalesce("postbox".queue_first_declared(consumer), now());
  newest      bigint;
BEGIN
  PERFORM
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer AND c.is_subscribed
    AND "postbox".queue_latest_option(consumer, 'relay') ->> 'order' IS DISTINCT FROM 'sequence';

  IF NOT FOUND THEN
    RETURN;
  END IF;

  SELECT max(f.id) INTO newest
  FROM "postbox".queue_future f;

  IF newest IS NULL THEN
    RETURN;
  END IF;

  -- Release 0.7.0 has numbered a consumer's events from 1.
  UPDATE "postbox".queue_receiver r
  SET last_id = r.last_id + own_ids_from
  WHERE r.consumer = consumer AND r.last_id < own_ids_from;

  IF FOUND THEN
    UPDATE "postbox".queue e
    SET id = e.id + own_ids_from
    WHERE e.consumer = consumer;

    UPDATE "postbox".queue_lane l
    SET head = l.head + own_ids_from
    WHERE l.consumer = consumer;
  END IF;

  PERFORM "postbox".queue_lock_counter(consumer);

  INSERT INTO "postbox".queue_unhandled AS u (consumer, event_type, aside_at, inherit_through)
  SELECT consumer, t.event_type, now(), newest
  FROM "postbox".queue_type t
  WHERE t.first_at > declared_at - interval '1 hour'
  ON CONFLICT ON CONSTRAINT queue_unhandled_pkey DO UPDATE
  SET aside_at = coalesce(u.aside_at, now()), inherit_through = newest;
END $body$;

CREATE FUNCTION "postbox".queue_inherit_events(consumer text, event_ids uuid[])
RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_hashjoin = off
SET enable_mergejoin = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  patterns   text[];                             -- for LIKE; null for all topics
  is_ordered boolean;
  fresh      uuid[];
BEGIN
  SELECT array_agg(translate(regexp_replace(topic, '[%_\\]', '\\\&', 'g'), '*>', '%%')) INTO patterns
  FROM "postbox".queue_declaration d,
    jsonb_array_elements_text(
      CASE d.options::jsonb -> 'topics' WHEN 'null' THEN '["*"]' ELSE d.options::jsonb -> 'topics' END) topic
  WHERE d.consumer = consumer;

  SELECT c.is_ordered INTO is_ordered
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer;

  WITH accepted AS (
    INSERT INTO "postbox".inbox AS i (event_id, consumer, digest)
    SELECT f.event_id, consumer, f.digest
    FROM "postbox".queue_future f
    WHERE f.event_id = ANY (event_ids) AND (patterns IS NULL OR f.topic LIKE ANY (patterns))
    ORDER BY f.event_id
    ON CONFLICT DO NOTHING
    RETURNING i.event_id)
  SELECT array_agg(a.event_id) INTO fresh
  FROM accepted a;

  INSERT INTO "postbox".queue (
    consumer, id, event_id, lane, aggregate_lane, state, reason, error, is_raw, topic, event_type, aggregate_type,
    aggregate_id, aggregate_seq, schema_version, content_type, headers, payload, digest, published_at)
  SELECT
    consumer, f.id, f.event_id,
    CASE WHEN is_ordered THEN f.lane ELSE f.event_id END,
    CASE WHEN NOT is_ordered THEN nullif(f.lane, f.event_id) END,
    'aside', 'new_type', 'its type is new, so it is kept for a handler', false, f.topic, f.event_type, f.aggregate_type,
    f.aggregate_id, f.aggregate_seq, f.schema_version, f.content_type, f.headers, f.payload, f.digest,
    coalesce(f.published_at, f.stored_at)
  FROM "postbox".queue_future f
  WHERE f.event_id = ANY (fresh);

  RETURN coalesce(cardinality(fresh), 0);
END $body$;

CREATE FUNCTION "postbox".queue_inherit_page(consumer text, types text[])
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  first_lane constant uuid := '00000000-0000-0000-0000-000000000000';

  room      integer := 2000;
  inherited bigint := 0;
  pending   record;
  page      record;
BEGIN
  PERFORM
  FROM "postbox".queue_unhandled u
  WHERE u.consumer = consumer AND u.inherit_through IS NOT NULL AND (u.event_type = ANY (types)) IS NOT FALSE;

  IF NOT FOUND THEN
    RETURN true;
  END IF;

  -- The stream goes first.
  PERFORM
  FROM "postbox".queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    RETURN false;
  END IF;

  PERFORM "postbox".queue_lock_counter(consumer);

  FOR pending IN
    SELECT u.ctid, u.event_type, u.inherit_through, u.inherited_lane, u.inherited_id
    FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND u.inherit_through IS NOT NULL AND (u.event_type = ANY (types)) IS NOT FALSE
  LOOP
    SELECT count(*)::integer AS size,
      array_agg(f.event_id) FILTER (WHERE f.id <= pending.inherit_through) AS event_ids,
      array_agg(f.lane) AS lanes,
      array_agg(f.id) AS ids
    INTO page
    FROM (
      SELECT f.event_id, f.lane, f.id
      FROM "postbox".queue_future f
      WHERE f.event_type = pending.event_type COLLATE "C"
        AND (f.lane, f.id) > (coalesce(pending.inherited_lane, first_lane), coalesce(pending.inherited_id, 0))
      ORDER BY f.lane, f.id
      LIMIT room) f;

    inherited := inherited + "postbox".queue_inherit_events(consumer, page.event_ids);
    room := room - page.size;

    UPDATE "postbox".queue_unhandled u
    SET inherit_through = CASE WHEN room = 0 THEN u.inherit_through END,
      inherited_lane = CASE WHEN room = 0 THEN page.lanes[page.size] END,
      inherited_id = CASE WHEN room = 0 THEN page.ids[page.size] END
    WHERE u.ctid = pending.ctid;

    EXIT WHEN room = 0;
  END LOOP;

  UPDATE "postbox".queue_receiver r
  SET received = r.received + inherited
  WHERE r.consumer = consumer;

  -- A worker would take an empty reply for an empty queue, and wait.
  PERFORM pg_notify('postbox_queue', consumer)
  WHERE room = 0;

  RETURN room > 0;
END $body$;

CREATE FUNCTION "postbox".queue_pause(lease uuid, seconds double precision, reason text)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '5s'
AS $body$
DECLARE
  ends_at timestamptz := clock_timestamp() + seconds * interval '1 s';
  paused  text;
BEGIN
  UPDATE "postbox".queue_consumer c
  SET handler_paused_until = ends_at,
    handler_pause_reason = left(coalesce(nullif(reason, ''), 'the handler gave no reason'), 1000)
  WHERE (c.handler_paused_until < ends_at) IS NOT FALSE AND c.consumer = (
    SELECT s.consumer
    FROM "postbox".queue_lease s
    WHERE s.id = lease AND s.state = 'open')
  RETURNING c.consumer INTO paused;

  -- The other workers then return the leases that they have taken ahead.
  IF FOUND THEN
    PERFORM pg_notify('postbox_queue', paused);
  END IF;
END $body$;

CREATE FUNCTION "postbox".pause_consumer(lease uuid, seconds double precision, reason text)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
BEGIN
  IF (seconds BETWEEN 0 AND 2592000) IS NOT TRUE THEN
    RAISE EXCEPTION 'seconds is %, but must be 0 to 2592000 (30 days)', seconds
      USING ERRCODE = 'PB012';
  END IF;

  PERFORM "postbox".queue_pause(lease, seconds, reason);
  RETURN "postbox".defer(lease, 0, reason);
END $body$;

CREATE FUNCTION "postbox".queue_choose_order(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  chosen text;
BEGIN
  -- A file's sequence order is among the keys that only a relay reads.
  SELECT latest.value INTO chosen
  FROM (
    SELECT DISTINCT ON (d.kind)
      d.kind,
      coalesce(d.options::jsonb ->> 'order', nullif(d.options::jsonb #>> '{relay,order}', 'arrival')) AS value
    FROM "postbox".queue_declaration d
    WHERE d.consumer = consumer AND (d.kind IN ('file', 'worker') OR d.options::jsonb -> 'order' IS NOT NULL)
    ORDER BY d.kind, d.declared_us DESC) latest
  WHERE latest.value IS NOT NULL
  ORDER BY array_position('{file, sql, worker}', latest.kind)
  LIMIT 1;

  UPDATE "postbox".queue_consumer c
  SET is_ordered = NOT c.is_ordered, regroup_from = '00000000-0000-0000-0000-000000000000'
  WHERE c.consumer = consumer AND c.is_ordered <> (chosen IS DISTINCT FROM 'none');
END $body$;

CREATE FUNCTION "postbox".queue_regroup(consumer text, is_ordered boolean, first_lane uuid)
RETURNS uuid
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  events_max constant integer := 2000;

  lanes     uuid[];
  ids       bigint[];
  targets   uuid[];
  touched   uuid[];
  is_leased boolean;
  opened    record;
BEGIN
  SELECT array_agg(page.lane), array_agg(page.id), array_agg(page.target) INTO lanes, ids, targets
  FROM (
    SELECT e.lane, e.id, CASE WHEN is_ordered THEN e.aggregate_lane ELSE e.event_id END AS target
    FROM "postbox".queue e
    WHERE e.consumer = consumer AND e.lane >= first_lane
      AND CASE WHEN is_ordered THEN e.aggregate_lane IS NOT NULL ELSE e.lane <> e.event_id AND e.state <> 'early' END
    ORDER BY e.lane, e.id
    LIMIT events_max) page;

  IF lanes IS NULL THEN
    RETURN NULL;
  END IF;

  touched := ARRAY(SELECT DISTINCT unnest(lanes || targets) ORDER BY 1);

  SELECT bool_or((
    SELECT l.due_at IS NULL
    FROM "postbox".queue_lane l
    WHERE l.consumer = consumer AND l.lane = this
    ORDER BY l.head DESC
    LIMIT 1
    FOR UPDATE))
  INTO is_leased
  FROM unnest(touched) this;

  IF is_leased THEN
    RETURN first_lane;
  END IF;

  -- Without order, no event is late.
  WITH moved AS (
    UPDATE "postbox".queue e
    SET lane = CASE WHEN is_ordered THEN e.aggregate_lane ELSE e.event_id END,
      aggregate_lane = CASE WHEN NOT is_ordered THEN e.lane END,
      last_outcome = CASE WHEN e.state = 'aside' THEN nullif(e.last_outcome, 'overtaken') ELSE e.last_outcome END
    WHERE e.ctid = ANY (ARRAY(
      SELECT (SELECT k.ctid FROM "postbox".queue k WHERE k.consumer = consumer AND k.lane = lanes[n] AND k.id = ids[n])
      FROM generate_series(1, cardinality(ids)) n))
    RETURNING e.lane, e.id, e.state)
  SELECT array_agg(first.lane) AS lanes, array_agg(first.id) AS heads INTO opened
  FROM (
    SELECT m.lane, min(m.id) AS id
    FROM moved m
    WHERE m.state IN ('new', 'suspect', 'dead')
    GROUP BY m.lane
    ORDER BY m.lane) first;

  PERFORM "postbox".queue_open_lanes(consumer, opened.lanes, opened.heads);
  PERFORM "postbox".queue_advance(consumer, touched);
  PERFORM pg_notify('postbox_queue', consumer);

  RETURN CASE WHEN cardinality(ids) = events_max THEN lanes[events_max] END;
END $body$;

CREATE FUNCTION "postbox".queue_time_limit_ms(timeout_ms integer, lease_ms bigint)
RETURNS bigint
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT nullif($1, 0) + greatest($2, 3000)
$body$;

CREATE FUNCTION "postbox".queue_count_shared(consumer text, older text)
RETURNS bigint
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
DECLARE
  own_topics   jsonb := nullif("postbox".queue_latest_option(consumer, 'topics'), 'null');
  other_topics jsonb := nullif("postbox".queue_latest_option(older, 'topics'), 'null');
BEGIN
  IF "postbox".queue_latest_option(consumer, 'broker') = "postbox".queue_latest_option(older, 'broker')
    AND (own_topics || other_topics)::text !~ '[*>]'
    AND NOT EXISTS (
      SELECT
      FROM jsonb_array_elements(own_topics) topic
      WHERE other_topics @> topic)
  THEN
    RETURN 0;
  END IF;

  -- No list can have the type `*`, so only a consumer of all types wants it.
  RETURN (
    SELECT count(DISTINCT name)
    FROM "postbox".queue_consumer c, jsonb_array_elements_text(coalesce(c.event_types, '[]')::jsonb || '["*"]') name
    WHERE c.consumer IN (consumer, older) AND "postbox".queue_wants(consumer, name) AND "postbox".queue_wants(older, name));
END $body$;

CREATE FUNCTION "postbox".queue_inspect_stream(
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
  IF to_regclass($name$"postbox".lease$name$) IS NULL THEN
    RETURN;
  END IF;

  -- A relay that prints, or that also fills queues in other databases, still serves the subscribers.
  SELECT bool_or(l.named AND l.destinations::jsonb #>> '{reports,-1,destination}' !~ '^(queue|stdout)'),
    bool_and(l.owner IS NOT NULL AND l.until > now()),
    bool_or(l.error IS NOT NULL)
  INTO has_other_sink, has_relay, is_failing
  FROM "postbox".lease l
  WHERE l.stream = 'main';

  IF moment IS NULL THEN
    RETURN;
  ELSIF has_relay IS NULL THEN
    has_relay := false;
    is_behind := EXISTS (SELECT FROM "postbox".outbox o WHERE greatest(o.created_at, o.available_at) <= moment);
    RETURN;
  END IF;

  SELECT bool_or(statement_timestamp() - g.oldest_pending <= moment) INTO is_behind
  FROM "postbox".lag g
  WHERE g.stream = 'main';

  SELECT a.verb = 'pause' INTO is_paused
  FROM "postbox".act a
  WHERE a.stream = 'main' AND a.verb IN ('pause', 'resume')
  ORDER BY a.id DESC
  LIMIT 1;
EXCEPTION
  -- Tables that the owner may not read, or that lack these columns, belong to somebody else or to an older outbox.
  WHEN insufficient_privilege OR undefined_table OR undefined_column THEN
    RETURN;
END $body$;
GRANT EXECUTE ON FUNCTION "postbox".queue_inspect_stream(timestamptz) TO PUBLIC;

CREATE FUNCTION "postbox".queue_await_events(consumer text, worker uuid, OUT must_wait boolean, OUT obstacle text)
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
  FROM "postbox".queue_worker w
  JOIN "postbox".queue_consumer c ON c.consumer = consumer
  JOIN "postbox".queue_declaration d ON d.consumer = consumer AND d.declarer = worker
  WHERE w.consumer = consumer AND w.id = worker AND d.options::jsonb -> 'order' IS NOT NULL;

  -- An old name stores no declaration.
  IF NOT FOUND AND NOT EXISTS (SELECT FROM "postbox".queue_consumer c WHERE c.consumer = consumer AND c.renamed_to IS NOT NULL) THEN
    RETURN;
  END IF;

  SELECT m.text INTO obstacle
  FROM "postbox".queue_mistakes(consumer, NULL) m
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
  FROM "postbox".queue_declaration d
  WHERE d.consumer = consumer AND d.kind = 'file' AND d.live_until_us > extract(epoch FROM now()) * 1000000;

  IF own.delivered_at IS NULL THEN
    stream := "postbox".queue_inspect_stream(CASE WHEN own.is_subscribed OR origin.has_stream THEN own.started_at END);

    IF stream.is_behind THEN
      obstacle := format('consumer %s cannot get the events that wait in the outbox, because ', "postbox".queue_quote(consumer))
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

    UPDATE "postbox".queue_worker w
    SET delivered_at = own.delivered_at
    WHERE w.consumer = consumer AND w.id = worker;
  END IF;

  IF origin.has_receiver THEN
    SELECT r.error, n.caught_up_us INTO receiver
    FROM "postbox".queue_receiver r
    LEFT JOIN "postbox".queue_counter n ON n.consumer = r.consumer
    WHERE r.consumer = consumer;

    must_wait := (receiver.caught_up_us > extract(epoch FROM own.delivered_at) * 1000000) IS NOT TRUE;

    IF must_wait AND receiver.error IS NOT NULL AND own.age > interval '1 minute' THEN
      obstacle := format('the receiver of consumer %s cannot read its broker: %s', "postbox".queue_quote(consumer), receiver.error);
      must_wait := false;
    END IF;
  END IF;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_open_lanes(consumer text, lanes uuid[], heads bigint[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  lowered integer[];
  this    integer;
BEGIN
  -- A lane's newest version usually has the highest head.
  WITH locked AS MATERIALIZED (
    SELECT n, (
      SELECT l.head
      FROM "postbox".queue_lane l
      WHERE l.consumer = consumer AND l.lane = lanes[n]
      ORDER BY l.head DESC
      LIMIT 1
      FOR UPDATE) AS head
    FROM generate_series(1, cardinality(lanes)) n),
  added AS (
    INSERT INTO "postbox".queue_lane (consumer, lane, head)
    SELECT consumer, lanes[k.n], heads[k.n]
    FROM locked k
    WHERE k.head IS NULL)
  SELECT array_agg(k.n) INTO lowered
  FROM locked k
  WHERE heads[k.n] < k.head;

  FOREACH this IN ARRAY coalesce(lowered, '{}') LOOP
    UPDATE "postbox".queue_lane l
    SET head = heads[this],
      state = CASE WHEN l.due_at IS NULL THEN 'leased' ELSE 'scheduled' END,
      due_at = CASE WHEN l.due_at IS NOT NULL THEN now() END,
      missing_type = NULL,
      missing_version = NULL
    WHERE l.consumer = consumer AND l.lane = lanes[this];
  END LOOP;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_store(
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
  digests         bigint[],
  published_us    bigint[]  DEFAULT NULL,
  repeats         boolean[] DEFAULT NULL,
  revision        bigint    DEFAULT NULL,
  reasons         text[]    DEFAULT NULL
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
  total           integer := cardinality(event_ids);
  receiver        tid;
  last_id         bigint;
  own             record;
  aggregate_lanes uuid[];                        -- null unless each event gets a lane of its own
  fresh           uuid[];
  is_duplicate    boolean[];                     -- for each event; null if all are fresh
  this            uuid;
  late            integer;
  past_ids        bigint[] := nullif(current_setting('postbox.past_ids', true), '');
BEGIN
  -- The commit must be durable, because the broker forgets these messages after it.
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;

  SELECT r.ctid, r.last_id INTO receiver, last_id
  FROM "postbox".queue_receiver r
  WHERE r.consumer = consumer AND (term IS NULL OR r.term = term)
  FOR UPDATE;
  IF NOT FOUND THEN
    RETURN NULL;
  END IF;

  -- A command may have changed the consumer while this call waited for the lock.
  SELECT c.renamed_to, c.revision, c.is_ordered INTO own
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer;

  IF own.renamed_to IS NOT NULL OR own.revision <> revision THEN
    RETURN NULL;
  ELSIF NOT own.is_ordered AND 'early' <> ALL (states) THEN
    aggregate_lanes := lanes;
    lanes := event_ids;
  END IF;

  fresh := "postbox".queue_accept(consumer, event_ids, digests);

  -- An event that was ignored is no duplicate if the consumer wants its type now.
  IF cardinality(fresh) < total THEN
    fresh := fresh || "postbox".queue_reconsider(consumer, ARRAY(
      SELECT m.event_id
      FROM unnest(event_ids, states, event_types) m (event_id, state, event_type)
      JOIN "postbox".queue_consumer c ON c.consumer = consumer
      WHERE m.state NOT IN ('ignored', 'aside') AND (
        c.event_types IS NULL
        OR c.event_types::jsonb @> to_jsonb(m.event_type)
        OR (SELECT "postbox".queue_wants_all(consumer, true)))
      EXCEPT
      SELECT unnest(fresh)));

    -- Another rebuild may have queued a repeat meanwhile. The ORDER BY selects the index.
    IF true = ANY (repeats) THEN
      fresh := fresh || ARRAY(
        SELECT m.event_id
        FROM unnest(event_ids, repeats) m (event_id, is_repeat)
        WHERE m.is_repeat AND (
          SELECT e.event_id
          FROM "postbox".queue e
          WHERE e.consumer = consumer AND e.last_outcome = 'past' AND e.event_id BETWEEN m.event_id AND m.event_id
          ORDER BY e.event_id
          LIMIT 1) IS NULL
        EXCEPT
        SELECT unnest(fresh));
    END IF;

    is_duplicate := ARRAY(
      SELECT event_ids[n] NOT IN (SELECT unnest(fresh))
      FROM generate_series(1, total) n);

    -- A stream may send a batch again to a consumer that has meanwhile inherited a part of it.
    FOR late IN
      SELECT m.n
      FROM (
        SELECT n, max(n) FILTER (WHERE is_duplicate[n] AND states[n] = 'new') OVER (PARTITION BY lanes[n]) AS received
        FROM generate_series(1, total) n
        WHERE term IS NULL AND past_ids IS NULL) m
      WHERE m.n < m.received AND NOT is_duplicate[m.n] AND states[m.n] = 'new'
        AND "postbox".queue_wants(consumer, event_types[m.n])
    LOOP
      states[late] := 'skipped';
      errors[late] := 'the event is late, because the consumer had already received a newer one of its aggregate; hint: retry '
        || 'it if the handler accepts that order, and discard it otherwise';
    END LOOP;
  END IF;

  -- The relay's heartbeats and unwanted dead letters are ignored whatever the consumer's types are.
  IF 'ignored' = ANY (states) THEN
    INSERT INTO "postbox".queue_ignored (consumer, event_id, event_type)
    SELECT consumer, event_ids[n], left(event_types[n], 255)
    FROM generate_series(1, total) n
    WHERE states[n] = 'ignored'
      AND is_duplicate[n] IS NOT TRUE
      AND event_types[n] <> 'postbox.heartbeat'
      AND strpos(headers[n]::text, '"dead-attempts":') = 0
    ON CONFLICT DO NOTHING;
  END IF;

  -- Subscripts cost less than an unnest() for each array. They take constant time only in a generic plan.
  WITH stored AS (
    INSERT INTO "postbox".queue AS e (
      consumer, id, event_id, lane, state, is_raw,
      error, topic, event_type, aggregate_type, aggregate_id, aggregate_seq,
      schema_version, content_type, headers, payload, digest, last_outcome,
      published_at, is_backfill, is_repeat, aggregate_lane, reason)
    SELECT
      consumer, coalesce(past_ids[n], last_id + n), event_ids[n], lanes[n],
      replace(states[n], 'raw', 'skipped'), states[n] = 'raw',
      errors[n], topics[n], event_types[n], aggregate_types[n], aggregate_ids[n], aggregate_seqs[n],
      schema_versions[n], content_types[n], headers[n], payloads[n], digests[n],
      CASE WHEN past_ids IS NOT NULL THEN 'past' END,
      timestamptz 'epoch' + published_us[n] * interval '1 us', past_ids IS NOT NULL, repeats[n] IS TRUE,
      nullif(aggregate_lanes[n], event_ids[n]), reasons[n]
    FROM generate_series(1, total) n
    WHERE states[n] <> 'ignored' AND is_duplicate[n] IS NOT TRUE
    RETURNING e.lane, e.id, e.state)
  -- The lanes are locked last, because workers skip or wait for them until the commit. New ids lower no head, so this is all
  -- that queue_open_lanes() would do. A call would add a fifth to the cost of a lone event.
  INSERT INTO "postbox".queue_lane (consumer, lane, head)
  SELECT consumer, first.lane, first.id
  FROM (
    SELECT s.lane, min(s.id) AS id
    FROM stored s
    WHERE s.state IN ('new', 'dead') AND past_ids IS NULL
    GROUP BY s.lane
    ORDER BY s.lane
    OFFSET 0) first
  WHERE (
    SELECT l.head
    FROM "postbox".queue_lane l
    WHERE l.consumer = consumer AND l.lane = first.lane
    ORDER BY l.head DESC
    LIMIT 1
    FOR UPDATE) IS NULL;

  IF past_ids IS NOT NULL THEN
    PERFORM "postbox".queue_open_lanes(consumer, array_agg(first.lane), array_agg(first.id))
    FROM (
      SELECT lanes[n] AS lane, min(past_ids[n]) AS id
      FROM generate_series(1, total) n
      WHERE states[n] IN ('new', 'dead') AND is_duplicate[n] IS NOT TRUE
      GROUP BY 1
      ORDER BY 1) first;
  END IF;

  last_id := last_id + total;

  -- An early event enters its lane at once if no lower number is missing.
  IF 'early' = ANY (states) THEN
    FOR this IN
      SELECT DISTINCT m.lane
      FROM unnest(lanes, states) m (lane, state)
      WHERE m.state = 'early'
      ORDER BY 1
    LOOP
      last_id := last_id + "postbox".queue_promote(consumer, this, 0, last_id);
    END LOOP;
  END IF;

  IF 'aside' = ANY (states) THEN
    PERFORM "postbox".queue_note_kept(consumer, ARRAY(
      SELECT event_types[n]
      FROM generate_series(1, total) n
      WHERE states[n] = 'aside'));
  END IF;

  UPDATE "postbox".queue_receiver r
  SET last_id = last_id,
    received = r.received + cardinality(fresh),
    duplicates = r.duplicates + messages - cardinality(fresh)
  WHERE r.ctid = receiver;

  PERFORM pg_notify('postbox_queue', consumer)
  WHERE cardinality(fresh) > 0;

  RETURN cardinality(fresh);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_append(consumer text, lane uuid, id bigint)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  new_id bigint;
BEGIN
  UPDATE "postbox".queue_receiver r
  SET last_id = r.last_id + 1
  WHERE r.consumer = consumer
  RETURNING r.last_id INTO STRICT new_id;

  UPDATE "postbox".queue e
  SET id = new_id, state = 'suspect', reason = NULL, attempts = 0, retry_at = NULL
  WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;

  PERFORM "postbox".queue_open_lanes(consumer, ARRAY[lane], ARRAY[new_id]);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_advance(consumer text, lanes uuid[])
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
    FROM "postbox".queue_lane l
    WHERE l.consumer = consumer AND l.lane = this
    ORDER BY l.head DESC
    LIMIT 1
    FOR UPDATE))
  INTO addresses
  FROM unnest(lanes) this;

  DELETE FROM "postbox".queue_lane l
  WHERE l.ctid = ANY (addresses)
    AND (
      SELECT e.id
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1) IS NULL;
  GET DIAGNOSTICS removed = ROW_COUNT;

  IF removed < cardinality(lanes) THEN
    UPDATE "postbox".queue_lane l
    SET missing_type = NULL, missing_version = NULL, (head, state, due_at) = (
      SELECT e.id,
        CASE WHEN e.state = 'dead' THEN 'blocked' ELSE 'scheduled' END,
        CASE WHEN e.state = 'dead' THEN 'infinity' ELSE greatest(e.retry_at, now()) END
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1)
    WHERE l.ctid = ANY (addresses);
  END IF;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_record(lease "postbox".queue_lease)
RETURNS text
LANGUAGE plpgsql
AS $body$
DECLARE
  policy    "postbox".queue_consumer;
  dead      text;                                -- the state that this consumer's dead events get
  is_batch  boolean := cardinality(lease.lanes) > 1 OR lease.firsts[1] < lease.lasts[1];
  failure   text;
BEGIN
  policy := "postbox".queue_policy(lease.consumer, lease.worker);
  dead := CASE WHEN policy.dead_blocks THEN 'dead' ELSE 'skipped' END;

  -- Only the first event of each lane gets the time, because the others wait behind it. A batch also splits, or one event
  -- could defer all of them for ever. One of its events may have a later time from queue_postpone().
  IF lease.state = 'deferred' THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE "postbox".queue e
      SET retry_at = greatest(lease.retry_at, CASE WHEN is_batch THEN e.retry_at END),
        error = coalesce(lease.error, 'the handler deferred the event'),
        last_outcome = NULL
      WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[run] AND e.id = lease.firsts[run];
    END LOOP;

    IF NOT is_batch THEN
      RETURN NULL;
    END IF;
  END IF;

  -- Any event of the lease may have left writes, so none of them runs again by itself.
  IF lease.state = 'ended' THEN
    FOR run IN 1..cardinality(lease.lanes) LOOP
      UPDATE "postbox".queue e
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
      UPDATE "postbox".queue e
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
  failure := coalesce(lease.error, 'the worker neither completed nor failed the event, and may have crashed');

  UPDATE "postbox".queue e
  SET attempts = e.attempts + 1,
    error = failure,
    history = right(concat(e.history, chr(10), json_build_object(
      'at', (extract(epoch FROM now()) * 1000000)::bigint,
      'attempts', e.attempts + 1,
      'state', CASE WHEN lease.state <> 'dead' AND e.attempts + 1 < policy.attempts_max THEN 'retry' ELSE 'dead' END,
      'error', left(split_part(failure, chr(10), 1), 300))), 8000),
    retry_at = now() + least(policy.backoff_ms * 2 ^ least(e.attempts, 40), policy.backoff_max_ms) * interval '1 ms',
    state = CASE WHEN lease.state <> 'dead' AND e.attempts + 1 < policy.attempts_max THEN 'suspect' ELSE dead END,
    last_outcome = CASE WHEN lease.state = 'abandoned' THEN lease.state END
  WHERE e.consumer = lease.consumer AND e.lane = lease.lanes[1] AND e.id = lease.firsts[1];
  RETURN 'failure';
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_close(consumer text, leases tid[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  lease     "postbox".queue_lease;
  lanes     uuid[];
  failures  integer;
  unhandled "postbox".queue_lease[];
  released  "postbox".queue_lease[];
  addresses tid[];
  has_aside boolean;
  is_first  boolean;                             -- these are the first events that the consumer has applied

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
    DELETE FROM "postbox".queue_lease s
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
    ELSIF lease.state = 'released' THEN
      released := released || lease;
    ELSE
      CASE "postbox".queue_record(lease)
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
        FROM "postbox".queue e
        WHERE e.consumer = consumer AND e.lane = run_lanes[n] AND e.id BETWEEN run_firsts[n] AND run_lasts[n]
          AND e.state IN ('new', 'suspect')
        ORDER BY e.id
        FOR UPDATE) e),
    recorded AS (
      INSERT INTO "postbox".queue_applied (consumer, applied_at, lease, event_ids)
      SELECT consumer, run_times[a.n], run_leases[a.n], array_agg(a.event_id)
      FROM applied a
      GROUP BY 2, 3)
    SELECT array_agg(a.ctid),
      EXISTS (SELECT FROM "postbox".queue_unhandled u WHERE u.consumer = consumer),
      NOT EXISTS (SELECT FROM "postbox".queue_counter n WHERE n.consumer = consumer AND n.first_applied_at IS NOT NULL)
    INTO addresses, has_aside, is_first
    FROM applied a;

    DELETE FROM "postbox".queue e
    WHERE e.ctid = ANY (addresses);
  END IF;

  -- The lanes are locked in sorted order, to avoid deadlocks.
  IF cardinality(lanes) > 1 THEN
    lanes := ARRAY(SELECT unnest(lanes) ORDER BY 1);
  END IF;
  PERFORM "postbox".queue_advance(consumer, lanes);

  -- The leases that a pause has cut off stay ahead of the event that has paused the consumer.
  IF released IS NOT NULL THEN
    FOREACH lease IN ARRAY released LOOP
      UPDATE "postbox".queue_lane l
      SET due_at = lease.taken_at
      WHERE l.consumer = consumer AND l.lane = ANY (lease.lanes) AND l.due_at = now()
        AND (SELECT c.handler_paused_until FROM "postbox".queue_consumer c WHERE c.consumer = consumer) > lease.taken_at;
    END LOOP;
  END IF;

  IF has_aside THEN
    FOR run IN 1..runs LOOP
      PERFORM "postbox".queue_mark_overtaken(consumer, run_lanes[run], run_lasts[run]);
    END LOOP;
  END IF;

  IF failures > 0 THEN
    PERFORM "postbox".queue_count(consumer, failures, 0);
  END IF;

  IF is_first THEN
    INSERT INTO "postbox".queue_counter AS n (consumer, first_applied_at)
    VALUES (consumer, run_times[1])
    ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
    SET first_applied_at = least(n.first_applied_at, excluded.first_applied_at);
  END IF;

  IF unhandled IS NOT NULL THEN
    FOREACH lease IN ARRAY unhandled LOOP
      PERFORM "postbox".queue_pass_over(consumer, lease.lanes[1], lease.firsts[1], coalesce(lease.error, 'no handler'));
    END LOOP;
  END IF;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_sweep(consumer text, worker uuid, held jsonb)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  lease    record;
  term     interval;
  closing  tid[] := '{}';
BEGIN
  SELECT c.lease_ms * interval '1 ms' INTO term
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer;

  -- A live worker's lease is not even locked, because end_lease() terminates a session that holds that lock.
  FOR lease IN
    SELECT s.ctid, s.state, s.worker, s.is_overdue
    FROM "postbox".queue_lease s
    WHERE s.consumer = consumer
      AND CASE
        WHEN s.state <> 'open' THEN true
        WHEN s.worker = worker THEN held -> s.id::text IS NULL
        ELSE s.expires_at <= now() AND NOT EXISTS (
          SELECT
          FROM "postbox".queue_worker w
          WHERE w.consumer = consumer AND w.id = s.worker AND w.seen_at > now() - greatest(term, interval '3 s'))
      END
    FOR UPDATE SKIP LOCKED
  LOOP
    IF lease.state <> 'open' THEN
      closing := closing || lease.ctid;
      CONTINUE;
    END IF;

    -- A slow handler may have rolled back just now. It gets a moment to report its outcome.
    IF (lease.worker = worker) IS NOT TRUE AND NOT lease.is_overdue THEN
      UPDATE "postbox".queue_lease s
      SET is_overdue = true, expires_at = clock_timestamp() + least(term, interval '1 s')
      WHERE s.ctid = lease.ctid;
      CONTINUE;
    END IF;

    UPDATE "postbox".queue_lease s
    SET state = CASE
      WHEN s.worker = worker THEN 'released'
      WHEN s.worker IS NULL THEN 'failed'
      ELSE 'abandoned'
    END
    WHERE s.ctid = lease.ctid
    RETURNING closing || s.ctid INTO closing;
  END LOOP;

  PERFORM "postbox".queue_close(consumer, closing);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".begin_lease(lease text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  address tid;
  repeats boolean;
  time_ms integer;
  setting text;
BEGIN
  UPDATE "postbox".queue_lease s
  SET state = 'done', ended_at = clock_timestamp(), started_by = pg_current_xact_id()
  WHERE s.id = lease::uuid AND s.state = 'open'
  RETURNING s.ctid, s.is_repeat, s.time_limit_ms INTO address, repeats, time_ms;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'lease % has ended', lease
      USING ERRCODE = 'PB009', HINT = 'Roll back, and do not run the handler.';
  END IF;

  -- SERIALIZABLE handlers would abort each other if finish_lease() read an index that this function writes. It
  -- therefore gets the row's address.
  setting := set_config('postbox.lease_row', address::text, true);

  -- For publish().
  IF repeats THEN
    setting := set_config('postbox.is_repeat', 'on', true);
  END IF;

  -- A handler's role and search path end with its transaction. The worker changes the role back, because the handler's may
  -- be unable to call finish_lease().
  setting := set_config('postbox.role', current_setting('role'), true)
    || set_config('postbox.search_path', current_setting('search_path'), true);

  -- The server ends the transaction if its worker cannot; see frozen.sql. A shorter limit stays as it is.
  IF time_ms IS NOT NULL THEN
    FOREACH setting IN ARRAY '{idle_in_transaction_session_timeout, statement_timeout}'::text[] LOOP
      IF current_setting(setting) = '0' OR current_setting(setting)::interval > time_ms * interval '1 ms' THEN
        setting := set_config(setting, time_ms::text, true);
      END IF;
    END LOOP;
  END IF;

  -- A running statement would not notice that its worker has closed the connection, or has stopped reading the result. Some
  -- systems refuse these settings. Linux appears as `x86_64-pc-linux-gnu`, or as `aarch64-linux`.
  IF strpos(version(), '-linux') > 0 THEN
    setting := set_config('client_connection_check_interval', '1000', true) || CASE
      WHEN time_ms > 0 AND current_setting('tcp_user_timeout') = '0' THEN set_config('tcp_user_timeout', time_ms::text, true)
    END;
  END IF;

  -- A holdable cursor runs its query at the commit, unless finish_lease() has closed it.
  setting := set_config('postbox.lease_done', lease, true);
  EXECUTE $guard$DECLARE postbox_handler NO SCROLL CURSOR WITH HOLD FOR SELECT "postbox".queue_refuse_commit()$guard$;

  RETURN true;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".finish_lease(lease text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  address   tid := nullif(current_setting('postbox.lease_row', true), '');
  guard     refcursor := 'postbox_handler';
  at_commit boolean := current_setting('postbox.finishes_at_commit', true) IS NOT DISTINCT FROM 'on';
  path      text;
BEGIN
  -- The setting is missing if the handler has rolled back, and after RESET ALL.
  IF address IS NULL THEN
    SELECT s.ctid INTO address
    FROM "postbox".queue_lease s
    WHERE s.id = lease::uuid AND s.started_by = pg_current_xact_id_if_assigned();
  ELSIF current_setting('postbox.lease_done', true) = lease
    AND current_setting('search_path') = current_setting('postbox.search_path')
    AND clock_timestamp() < now() + interval '100 ms'
    AND NOT at_commit
  THEN
    -- A slower handler needs a new ended_at, because the next dispatch_leases() looks only for leases that have just ended.
    CLOSE guard;
    RETURN true;
  ELSIF current_setting('transaction_read_only') = 'on' AND NOT at_commit THEN
    PERFORM "postbox".queue_finish_at_commit(lease);
    RETURN true;
  ELSIF current_setting('search_path') <> current_setting('postbox.search_path', true) THEN
    -- The session gets its own path back. Deferred triggers still need the handler's.
    path := current_setting('search_path');
    PERFORM set_config('search_path', current_setting('postbox.search_path'), false);
    PERFORM set_config('search_path', path, true);
  END IF;

  UPDATE "postbox".queue_lease s
  SET state = 'done', ended_at = clock_timestamp()
  WHERE s.ctid = address AND s.id = lease::uuid;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'the transaction ended before the handler returned'
      USING ERRCODE = 'PB014',
      HINT = 'A handler must not commit or roll back. To undo its writes, let it fail.';
  END IF;

  IF NOT at_commit THEN
    CLOSE guard;
  END IF;
  RETURN true;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_seize(lease uuid)
RETURNS tid
LANGUAGE plpgsql
SET enable_seqscan = off
SET lock_timeout = '1s'
AS $body$
DECLARE
  address tid;
BEGIN
  FOR try IN 1..3 LOOP
    BEGIN
      SELECT s.ctid INTO address
      FROM "postbox".queue_lease s
      WHERE s.id = lease AND s.state = 'open'
      FOR UPDATE;
      RETURN address;
    EXCEPTION WHEN lock_not_available THEN
      PERFORM "postbox".queue_terminate(s.xmax)
      FROM "postbox".queue_lease s
      WHERE s.id = lease AND s.state = 'open';
    END;
  END LOOP;

  RAISE EXCEPTION 'another transaction still holds lease %', lease
    USING ERRCODE = 'lock_not_available';
END $body$;

CREATE OR REPLACE PROCEDURE "postbox".end_lease(lease text, outcome text, reason text, seconds double precision)
LANGUAGE plpgsql
AS $body$
DECLARE
  address tid;
BEGIN
  IF (outcome IN ('failed', 'deferred', 'dead', 'unhandled', 'ended')
    AND seconds BETWEEN 0 AND 2592000) IS NOT TRUE
  THEN
    RAISE EXCEPTION 'the outcome % is unknown, or seconds is not 0 to 2592000 (30 days)', outcome
      USING ERRCODE = 'PB012';
  END IF;

  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL enable_seqscan = off;

  address := "postbox".queue_seize(lease::uuid);

  UPDATE "postbox".queue_lease s
  SET state = outcome,
    error = left(coalesce(reason, 'the handler gave no reason'), 4000),
    ended_at = clock_timestamp(),
    retry_at = clock_timestamp() + seconds * interval '1 s'
  WHERE s.ctid = address;
  COMMIT;
END $body$;

CREATE OR REPLACE PROCEDURE "postbox".check_lease(lease text, INOUT is_lost boolean DEFAULT NULL)
LANGUAGE plpgsql
AS $body$
BEGIN
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL enable_seqscan = off;

  -- The handler's transaction holds the row's lock. If the lock is free, that transaction has been rolled back.
  PERFORM
  FROM "postbox".queue_lease s
  WHERE s.id = lease::uuid AND s.state = 'open'
  FOR UPDATE SKIP LOCKED;

  is_lost := FOUND OR NOT EXISTS (
    SELECT
    FROM "postbox".queue_lease s
    WHERE s.id = lease::uuid AND s.state = 'open');
  COMMIT;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".take(consumer text, max integer DEFAULT 1)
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
  policy "postbox".queue_consumer;
  room   integer := max;
  types  jsonb;                                  -- see queue_types_of()
  late   text[];                                 -- see queue_returning()
  taken  integer := 0;
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
    RAISE EXCEPTION 'take() needs a READ COMMITTED transaction of its own'
      USING ERRCODE = 'PB010',
      HINT = 'Call it in autocommit mode, or between BEGIN ISOLATION LEVEL READ COMMITTED and COMMIT.';
  ELSIF (max BETWEEN 1 AND 10000) IS NOT TRUE THEN
    RAISE EXCEPTION 'max is %, but must be 1 to 10000', max
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c.* INTO policy
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  -- The handler's commit flushes this transaction too. If a server crash loses it, the next take() repeats its work.
  PERFORM set_config('synchronous_commit', 'off', true);

  IF policy.is_new OR policy.may_replace IS NOT NULL OR policy.regroup_from IS NOT NULL THEN
    policy.is_paused := NOT "postbox".queue_admit(consumer) OR policy.is_paused;
  END IF;

  PERFORM "postbox".queue_settle(consumer);
  PERFORM "postbox".queue_drop_kept(consumer);

  IF random() < 0.01 THEN
    PERFORM "postbox".queue_expire(consumer);
  END IF;

  IF policy.is_paused OR policy.handler_paused_until > now() OR "postbox".queue_is_copy() THEN
    RETURN;
  END IF;

  IF policy.event_types IS NOT NULL THEN
    types := "postbox".queue_types_of(consumer, NULL);
  END IF;

  late := ARRAY(SELECT * FROM "postbox".queue_returning(consumer, types, NULL));

  IF late <> '{}' THEN
    IF NOT "postbox".queue_inherit_page(consumer, late) THEN
      RETURN;
    END IF;

    PERFORM "postbox".queue_return(consumer, late, max);
  END IF;

  IF policy.rate IS NOT NULL THEN
    room := least(room, ("postbox".queue_allowance(consumer, policy.rate)).events);
  END IF;

  IF room > 0 THEN
    RETURN QUERY
    SELECT w.lease, (w.event).event_id, (w.event).event_type, (w.event).aggregate_type, (w.event).aggregate_id,
      (w.event).aggregate_seq, (w.event).schema_version, (w.event).content_type, (w.event).headers, (w.event).payload,
      (w.event).topic, (w.event).attempts, (w.event).received_at
    FROM "postbox".queue_walk_lanes(policy, NULL, 1, '{}', 1, room, '-infinity', types, late, NULL) w;
    GET DIAGNOSTICS taken = ROW_COUNT;
  END IF;

  IF policy.rate IS NOT NULL THEN
    PERFORM "postbox".queue_spend(consumer, policy.rate, taken);
  END IF;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".complete(lease uuid)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  taker   xid8;
  address text;
  repeats boolean;
BEGIN
  UPDATE "postbox".queue_lease s
  SET state = 'done', ended_at = clock_timestamp()
  WHERE s.id = lease AND s.state = 'open'
  RETURNING s.taken_by, s.ctid, s.is_repeat INTO taker, address, repeats;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'lease % has ended', lease
      USING ERRCODE = 'PB009', HINT = 'Roll back. Call complete() once for each lease, first in the transaction.';
  ELSIF taker = pg_current_xact_id() THEN
    RAISE EXCEPTION 'take() is not committed yet'
      USING ERRCODE = 'PB010', HINT = 'Commit after take(), then begin the handler''s transaction.';
  END IF;

  -- For queue_readmit().
  address := set_config('postbox.lease_row', address, true);

  -- For publish().
  IF repeats THEN
    PERFORM set_config('postbox.is_repeat', 'on', true);
  END IF;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_lease_heads(
  policy       "postbox".queue_consumer,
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
  addresses  tid[];
  lanes      uuid[];
  heads      bigint[];
  leases     uuid[];
  ordinary   bigint;
  inline_max integer := "postbox".queue_inline_max();
  repeats    integer[];                          -- the places of the lanes that begin with a repeat
BEGIN
  SELECT array_agg(due.ctid), array_agg(due.lane), array_agg(due.head), array_agg(gen_random_uuid())
  INTO addresses, lanes, heads, leases
  FROM (
    SELECT l.ctid, l.lane, l.head
    FROM "postbox".queue_lane l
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
  SELECT count(*), bool_or(e.has_next), array_agg(e.object), array_agg(n) FILTER (WHERE e.is_repeat)
  INTO ordinary, has_more, events, repeats
  FROM generate_series(1, cardinality(lanes)) n
  CROSS JOIN LATERAL (
    SELECT e.is_repeat,
      concat(left(row_to_json(fields)::text, -1), CASE
        WHEN e.payload IS NULL THEN ',"payload":null}'
        WHEN octet_length(e.payload) > inline_max THEN
          ',"payload_key":"' || "postbox".queue_payload_key(e.lane, e.id, e.event_id) || '"}'
        ELSE ',"payload":"' || encode(e.payload, 'hex') || '"}'
      END) AS object,
      (SELECT true
       FROM "postbox".queue later
       WHERE later.consumer = e.consumer AND later.lane = e.lane AND later.id > e.id
       ORDER BY later.id
       LIMIT 1) IS TRUE AS has_next
    FROM "postbox".queue e,
      LATERAL (
        SELECT leases[n] AS lease, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq::text,
          e.schema_version, e.content_type, e.headers::text, e.topic, e.attempts, e.received_at,
          coalesce(e.published_at, e.received_at) AS published_at, e.is_backfill, e.is_repeat) fields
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

  INSERT INTO "postbox".queue_lease (id, consumer, lanes, firsts, lasts, worker, is_repeat, expires_at, time_limit_ms)
  SELECT leases[n], policy.consumer, lanes[n:n], heads[n:n], heads[n:n], worker,
    (n = ANY (repeats)) IS TRUE,
    clock_timestamp() + policy.lease_ms * interval '1 ms',
    (SELECT "postbox".queue_time_limit_ms(w.timeout_ms, policy.lease_ms)
     FROM "postbox".queue_worker w
     WHERE w.consumer = policy.consumer AND w.id = worker)
  FROM generate_series(1, cardinality(lanes)) n;

  UPDATE "postbox".queue_lane l
  SET state = 'leased', due_at = NULL
  WHERE l.ctid = ANY (addresses);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_prepare_worker(
  policy    "postbox".queue_consumer,
  worker    uuid,
  max       integer,
  OUT types jsonb,
  OUT late  text[]
)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  SELECT w.event_types, ARRAY(SELECT * FROM "postbox".queue_returning(w.consumer, w.event_types::jsonb, w.started_at))
  INTO types, late
  FROM "postbox".queue_worker w
  WHERE w.consumer = policy.consumer AND w.id = worker AND w.revision = policy.revision;

  IF NOT FOUND THEN
    types := "postbox".queue_types_of(policy.consumer, worker);
    PERFORM "postbox".queue_find_aside(policy.consumer);

    UPDATE "postbox".queue_worker w
    SET event_types = types, revision = policy.revision
    WHERE w.consumer = policy.consumer AND w.id = worker
    RETURNING ARRAY(SELECT * FROM "postbox".queue_returning(w.consumer, types, w.started_at)) INTO late;
  END IF;

  IF late = '{}' THEN
    RETURN;
  ELSIF "postbox".queue_inherit_page(policy.consumer, late) THEN
    PERFORM "postbox".queue_return(policy.consumer, late, max);
  ELSE
    late := NULL;
  END IF;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_lease_due(
  policy      "postbox".queue_consumer,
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
  prepared record := "postbox".queue_prepare_worker(policy, worker, max);
  types    jsonb := CASE WHEN policy.event_types IS NOT NULL THEN prepared.types END;
BEGIN
  IF prepared.late IS NULL THEN
    RETURN '{}';
  END IF;

  RETURN ARRAY(
    SELECT json_build_object(
      'lease', w.lease,
      'event_id', (w.event).event_id,
      'event_type', (w.event).event_type,
      'aggregate_type', (w.event).aggregate_type,
      'aggregate_id', (w.event).aggregate_id,
      'aggregate_seq', (w.event).aggregate_seq::text,
      'schema_version', (w.event).schema_version,
      'content_type', (w.event).content_type,
      'headers', (w.event).headers::text,
      CASE WHEN w.payload_key IS NULL THEN 'payload' ELSE 'payload_key' END,
      coalesce(w.payload_key, encode((w.event).payload, 'hex')),
      'topic', (w.event).topic,
      'attempts', (w.event).attempts,
      'received_at', (w.event).received_at,
      'published_at', coalesce((w.event).published_at, (w.event).received_at),
      'is_backfill', (w.event).is_backfill,
      'is_repeat', (w.event).is_repeat)::text
    FROM "postbox".queue_walk_lanes(
      policy, worker, concurrency, held, max, batch, due_from, types, prepared.late, "postbox".queue_inline_max()) w);
END $body$;

CREATE FUNCTION "postbox".queue_skip_others(consumer text, worker uuid)
RETURNS timestamptz
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  own     record;
  open    text[];                                -- the database's other transactions
  horizon timestamptz;
  until   timestamptz;
  first   record;
  others  text[] := '{}';                        -- the versions that are left for other workers
BEGIN
  SELECT w.ctid, w.refused, w.skips_until, w.skips_key, w.looked_at, w.open_then,
    CASE WHEN c.event_types IS NOT NULL THEN w.event_types::jsonb END AS types,
    (SELECT sum(hashtext(concat(
       date_trunc('minute', now()), c.revision, c.handler_paused_until, c.handler_paused_until > now(),
       o.id, o.event_types, o.refused)))
     FROM "postbox".queue_worker o
     WHERE o.consumer = consumer AND o.seen_at > now() - interval '15 s'
       AND (o.event_types, o.refused) IS DISTINCT FROM (w.event_types, w.refused)) AS key
  INTO own
  FROM "postbox".queue_worker w
  JOIN "postbox".queue_consumer c ON c.consumer = consumer AND c.revision = w.revision
  WHERE w.consumer = consumer AND w.id = worker;

  -- Usually, all workers have the same handlers.
  IF own.key IS NULL THEN
    RETURN '-infinity';
  END IF;

  open := ARRAY(
    SELECT l.virtualxid
    FROM pg_catalog.pg_locks l
    JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
    WHERE l.locktype = 'virtualxid' AND l.granted AND l.pid <> pg_backend_pid()
      AND a.datname = current_database() AND a.usesysid IS NOT NULL);

  until := CASE WHEN own.skips_key = own.key THEN own.skips_until ELSE '-infinity' END;
  horizon := least(coalesce(own.skips_until, until), now());

  IF (open && own.open_then) IS NOT TRUE THEN
    horizon := CASE WHEN open = '{}' THEN now() ELSE least(greatest(own.looked_at, horizon), now()) END;
    own.looked_at := now();
    own.open_then := open;
  END IF;

  LOOP
    SELECT l.due_at, e.event_type, e.schema_version, e.version,
      NOT own.types @> to_jsonb(e.event_type) AND e.event_type <> '' OR own.refused @> to_jsonb(e.version) AS is_passed
    INTO first
    FROM "postbox".queue_lane l
    LEFT JOIN LATERAL (
      SELECT e.event_type, e.schema_version, e.schema_version || ' ' || e.event_type AS version
      FROM "postbox".queue e
      WHERE e.consumer = l.consumer AND e.lane = l.lane AND e.id >= l.head AND e.state IN ('new', 'suspect', 'dead')
      ORDER BY e.id
      LIMIT 1) e ON true
    WHERE l.consumer = consumer AND l.due_at BETWEEN until AND horizon
      AND (e.version = ANY (others)) IS NOT TRUE
    ORDER BY l.due_at
    LIMIT 1;

    until := coalesce(first.due_at, horizon);
    EXIT WHEN first.is_passed IS NOT TRUE;
    EXIT WHEN NOT ("postbox".queue_find_takers(consumer, first.event_type, first.schema_version)).has_taker;

    others := others || first.version;
  END LOOP;

  UPDATE "postbox".queue_worker w
  SET skips_until = until, skips_key = own.key, looked_at = own.looked_at, open_then = own.open_then
  WHERE w.ctid = own.ctid;

  RETURN until;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_heartbeat(consumer text, worker uuid, name text, concurrency integer, held jsonb)
RETURNS timestamptz
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  due_from timestamptz := "postbox".queue_skip_others(consumer, worker);
  now_us   bigint := extract(epoch FROM now()) * 1000000;
  timeout  integer;
  rate     text;
BEGIN
  SELECT l.due_at INTO due_from
  FROM "postbox".queue_lane l
  WHERE l.consumer = consumer AND l.due_at BETWEEN due_from AND now()
  ORDER BY l.due_at
  LIMIT 1;

  -- The margin covers a receiver that has not committed yet. The next heartbeat finds the lanes of a slower one.
  due_from := least(due_from, now() - interval '250 ms');

  -- A copy of the database gives out no events.
  IF "postbox".queue_is_copy() THEN
    due_from := 'infinity';
  END IF;

  SELECT d.options::jsonb -> 'timeout_ms', d.options::jsonb ->> 'rate' INTO timeout, rate
  FROM "postbox".queue_declaration d
  WHERE d.consumer = consumer AND d.declarer = worker;

  INSERT INTO "postbox".queue_worker (consumer, id, name, concurrency, held, seen_at, due_from, timeout_ms, rate)
  VALUES (consumer, worker, left(name, 200), concurrency, held, now(), due_from, timeout, rate)
  ON CONFLICT ON CONSTRAINT queue_worker_pkey DO UPDATE
  SET concurrency = excluded.concurrency, held = excluded.held, seen_at = excluded.seen_at, due_from = excluded.due_from;

  -- From here on, only its heartbeats make the worker count as running. The declaration keeps the time at which it last ran.
  UPDATE "postbox".queue_declaration
  SET live_until_us = now_us
  WHERE ctid = (
    SELECT d.ctid
    FROM "postbox".queue_declaration d
    WHERE d.consumer = consumer AND d.declarer = worker AND d.live_until_us NOT BETWEEN now_us - 10000000 AND now_us
    FOR UPDATE SKIP LOCKED);

  DELETE FROM "postbox".queue_worker
  WHERE ctid = ANY (ARRAY(
    SELECT w.ctid
    FROM "postbox".queue_worker w
    WHERE w.consumer = consumer AND w.seen_at < now() - interval '1 hour'
      AND NOT EXISTS (SELECT FROM "postbox".queue_lease s WHERE s.consumer = consumer AND s.worker = w.id)
    FOR UPDATE SKIP LOCKED));

  PERFORM "postbox".queue_terminate(f.holder)
  FROM "postbox".queue_frozen(consumer, '0') f;

  PERFORM "postbox".queue_wake(consumer);
  RETURN due_from;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_serve(
  consumer        text,
  worker          uuid,
  name            text,
  concurrency     integer,
  held            text,
  max             integer,
  batch           integer,
  is_strict       boolean,                       -- unused; a call that began before the migration passes it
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
  policy   "postbox".queue_consumer;
  due_from timestamptz;
  ended    tid[];
  heads    record;
  leased   text[];
  allowed  record;
BEGIN
  IF (max BETWEEN 0 AND 10000 AND batch BETWEEN 1 AND 10000 AND concurrency >= 1 AND held IS NOT NULL) IS NOT TRUE THEN
    RAISE EXCEPTION 'max must be 0 to 10000, batch 1 to 10000, concurrency at least 1, and held a JSON object'
      USING ERRCODE = 'PB012';
  END IF;

  SELECT c AS policy, w.seen_at, w.due_from, w.revision, w.rate, w.event_types::jsonb AS types,
    w.refused IS NOT NULL OR EXISTS (
      SELECT
      FROM "postbox".queue_unhandled u
      WHERE u.consumer = consumer AND (w.event_types::jsonb @> to_jsonb(u.event_type)) IS NOT FALSE
    ) AS needs_care
  INTO stored
  FROM "postbox".queue_consumer c
  LEFT JOIN "postbox".queue_worker w ON w.consumer = consumer AND w.id = worker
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
  policy.is_paused := policy.is_paused OR (policy.handler_paused_until > now()) IS TRUE;
  policy.rate := coalesce(stored.rate, policy.rate);
  lease_ms := policy.lease_ms;
  seen_at := stored.seen_at;
  is_revised := seen_at IS NULL OR stored.revision <> policy.revision;

  -- A new consumer may have got events that must return first.
  IF policy.is_new OR policy.may_replace IS NOT NULL OR policy.regroup_from IS NOT NULL THEN
    policy.is_paused := NOT "postbox".queue_admit(consumer) OR policy.is_paused;
    stored.needs_care := true;
  END IF;

  -- After a recent heartbeat, close only the leases that have ended since. Otherwise, this call is a heartbeat.
  IF max > 0 AND seen_at BETWEEN now() - interval '900 ms' AND now() THEN
    due_from := stored.due_from;
    ended := ARRAY(
      SELECT s.ctid
      FROM "postbox".queue_lease s
      WHERE s.consumer = consumer AND s.ended_at >= seen_at - interval '250 ms'
      ORDER BY s.ended_at
      FOR UPDATE SKIP LOCKED);

    IF ended <> '{}' THEN
      PERFORM "postbox".queue_close(consumer, ended);
    END IF;
  ELSE
    PERFORM "postbox".queue_sweep(consumer, worker, held::jsonb);
    due_from := "postbox".queue_heartbeat(consumer, worker, name, concurrency, held::jsonb);
    PERFORM "postbox".queue_drop_kept(consumer);

    IF seen_at IS NULL THEN
      policy.rate := ("postbox".queue_policy(consumer, worker)).rate;
    END IF;
  END IF;

  -- Under a rate, a worker gets only what it can start at once. Leases that it took ahead could start in a burst.
  IF policy.rate IS NOT NULL AND max > 0 AND NOT policy.is_paused THEN
    allowed := "postbox".queue_allowance(consumer, policy.rate);
    max := least(max, allowed.events, concurrency - (SELECT count(*) FROM json_object_keys(held::json)));

    leased := CASE
      WHEN max > 0 THEN
        "postbox".queue_lease_due(policy, worker, concurrency, held, max, least(batch, allowed.events / max), due_from)
      ELSE '{}'
    END;
    PERFORM "postbox".queue_spend(consumer, policy.rate, cardinality(leased));

    IF cardinality(leased) = allowed.events THEN
      wait_ms := allowed.wait_ms;
    ELSIF max > 0 AND leased = '{}' THEN
      wait_ms := "postbox".queue_wait(consumer, held, due_from);
    END IF;
  ELSIF max > 0 AND NOT policy.is_paused THEN
    IF batch = 1 AND NOT stored.needs_care AND (policy.event_types IS NULL OR stored.revision = policy.revision) THEN
      heads := "postbox".queue_lease_heads(
        policy, worker, CASE WHEN policy.event_types IS NOT NULL THEN stored.types END, max, due_from);
      leased := heads.events;

      IF cardinality(leased) < max AND NOT heads.has_more THEN
        wait_ms := "postbox".queue_wait(consumer, held, due_from);
      END IF;
    END IF;

    IF leased IS NULL THEN
      leased := "postbox".queue_lease_due(policy, worker, concurrency, held, max, batch, due_from);

      IF leased = '{}' THEN
        wait_ms := "postbox".queue_wait(consumer, held, due_from);
      END IF;
    END IF;
  END IF;

  -- Expiry runs about once per 500 events, and occasionally while the queue is idle.
  IF random() * 500 < coalesce(cardinality(leased), 0) + 1 THEN
    PERFORM "postbox".queue_expire(consumer);
  END IF;

  events := concat('[', array_to_string(leased, ','), ']');
END $body$;

CREATE OR REPLACE FUNCTION "postbox".is_drained(consumer text)
RETURNS boolean
LANGUAGE sql STABLE
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
  SELECT c.is_paused
    OR (c.handler_paused_until > now()) IS TRUE
    OR c.regroup_from IS NULL
    AND (
      SELECT l.due_at
      FROM "postbox".queue_lane l
      WHERE l.consumer = $1 AND l.due_at <= now() + interval '100 ms'
      ORDER BY l.due_at
      LIMIT 1) IS NULL
    AND NOT EXISTS (
      SELECT
      FROM "postbox".queue_lease s
      WHERE s.consumer = $1
        AND (s.state <> 'open' OR s.is_overdue AND s.expires_at > now() - interval '2 s'))
  FROM "postbox".queue_consumer c
  WHERE c.consumer = $1
$body$;

CREATE OR REPLACE FUNCTION "postbox".subscribe(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_column
BEGIN
  -- `main` is the name of the stream, and commands take either kind of name.
  IF subscribe.consumer IS NULL
    OR subscribe.consumer ~ '^$|^\s|\s$|[[:cntrl:]]'
    OR subscribe.consumer = 'main'
    OR octet_length(subscribe.consumer) > 100
  THEN
    RAISE EXCEPTION 'consumer is %, but must be a name of 1 to 100 bytes other than main',
      quote_nullable(left(subscribe.consumer, 200))
      USING ERRCODE = 'PB012', HINT = 'Use the name that the worker uses, without spaces around it.';
  END IF;

  -- The lower ids are for inherited events.
  INSERT INTO "postbox".queue_receiver (consumer, last_id)
  VALUES (subscribe.consumer, 100000000000)
  ON CONFLICT DO NOTHING;

  INSERT INTO "postbox".queue_consumer AS c
    (consumer, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, recognition, is_subscribed, is_new)
  VALUES (subscribe.consumer, 300, 1000, 300000, 5000, true, 'whole', true, true)
  ON CONFLICT (consumer) DO UPDATE
  SET is_subscribed = true
  WHERE c.is_subscribed IS NOT TRUE;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_check_option(key text, value jsonb)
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

CREATE OR REPLACE FUNCTION "postbox".declare_consumer(consumer text, options text DEFAULT '{}')
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given    jsonb := "postbox".queue_parse_options(options);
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
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer;

  -- An old replica must still start. It gets no events.
  IF new_name IS NOT NULL THEN
    RAISE WARNING 'consumer % was %', consumer,
      CASE new_name WHEN consumer THEN 'moved to another database' ELSE 'renamed to ' || new_name END;
    RETURN;
  END IF;

  IF NOT FOUND OR NOT EXISTS (
    SELECT
    FROM "postbox".queue_declaration d
    WHERE d.consumer = consumer AND d.kind = 'file'
  ) THEN
    PERFORM "postbox".subscribe(consumer);
  END IF;

  UPDATE "postbox".queue_consumer c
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
  INSERT INTO "postbox".queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  VALUES (
    consumer, coalesce(worker, gen_random_uuid()), CASE WHEN worker IS NULL THEN 'sql' ELSE 'worker' END,
    given - 'worker', now_us, now_us, now_us + CASE WHEN worker IS NULL THEN 0 ELSE 15000000 END)
  ON CONFLICT ON CONSTRAINT queue_declaration_pkey DO UPDATE
  SET options = excluded.options,
    declared_us = excluded.declared_us,
    live_until_us = excluded.live_until_us,
    replaced_us = NULL;

  PERFORM "postbox".queue_choose_order(consumer);
END $body$;

CREATE OR REPLACE PROCEDURE "postbox".dispatch_leases(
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
      CALL "postbox".check_lease(lease, is_lost);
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
      PERFORM "postbox".queue_finish(worker::uuid, given -> 'done');
    ELSE
      SET LOCAL synchronous_commit = off;
    END IF;

    setting := set_config('postbox.inline_max', coalesce(given ->> 'inline_max', ''), true);
    served := "postbox".queue_serve(consumer, worker::uuid, name, concurrency, held, max, batch, true, skips_downtime);
    events := served.events;
    EXIT WHEN events IS NOT NULL;

    -- This is the worker's first call.
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    PERFORM "postbox".queue_skip_downtime(consumer);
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
        FROM "postbox".queue_lease s
        WHERE s.id = running.id::uuid AND s.state = 'open'));
  END IF;

  -- A paused consumer's reply has no events, so a busy one saves this statement.
  IF events = '[]' AND served.wait_ms IS NULL THEN
    SELECT c.handler_pause_reason INTO paused
    FROM "postbox".queue_consumer c
    WHERE c.consumer = consumer AND c.handler_paused_until > now();
  END IF;

  -- The queue is read after the outbox, so that no event can pass between the two.
  IF given -> 'until_empty' = 'true' AND events = '[]' AND held::jsonb = '{}' THEN
    awaited := "postbox".queue_await_events(consumer, worker::uuid);
    obstacle := awaited.obstacle;

    drained := NOT awaited.must_wait AND NOT "postbox".queue_wake(consumer);
    drained := drained AND "postbox".is_drained(consumer) AND NOT EXISTS (
      SELECT
      FROM "postbox".queue_worker w
      JOIN "postbox".queue_consumer c ON c.consumer = w.consumer AND NOT c.is_paused AND paused IS NULL
      CROSS JOIN "postbox".queue_returning(w.consumer, w.event_types::jsonb, w.started_at)
      WHERE w.consumer = consumer AND w.id = worker::uuid);

    -- The worker has lost the reply with these leases. Its next heartbeat returns them.
    drained := drained AND NOT EXISTS (
      SELECT
      FROM "postbox".queue_lease s
      WHERE s.consumer = consumer AND s.worker = worker::uuid);

    -- What has arrived is applied first, unless the obstacle keeps the workers from it.
    drained := drained OR obstacle IS NOT NULL AND (
      SELECT c.may_replace IS NOT NULL OR "postbox".queue_is_copy()
      FROM "postbox".queue_consumer c
      WHERE c.consumer = consumer);
  END IF;

  -- A change to the declarations can make events return in this call, and its reply must say so.
  IF served.is_revised OR paused IS NOT NULL
    OR now() - served.seen_at > interval '900 ms' AND date_bin('5 s', now(), 'epoch') > served.seen_at
  THEN
    SELECT coalesce(jsonb_agg(to_jsonb(w) || CASE w.code WHEN 'other_sink' THEN '{"level": "error"}' ELSE '{}' END::jsonb), '[]')
    INTO warnings
    FROM "postbox".queue_warnings(consumer, worker::uuid) w;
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

CREATE OR REPLACE FUNCTION "postbox".queue_predict_death(lease uuid, outcome text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  address tid;
  is_dead boolean;
BEGIN
  -- This waits for a commit that is still in flight, and may apply the events.
  address := "postbox".queue_seize(lease);

  SELECT CASE
    WHEN outcome = 'ended' THEN true
    WHEN outcome = 'deferred' THEN false
    WHEN cardinality(s.lanes) > 1 OR s.firsts[1] < s.lasts[1] THEN false
    WHEN outcome = 'unhandled' AND c.event_types IS NOT NULL THEN false
    WHEN outcome = 'dead' THEN true
    ELSE c.attempts_max <= (
      SELECT e.attempts + 1
      FROM "postbox".queue e
      WHERE e.consumer = s.consumer AND e.lane = s.lanes[1] AND e.id = s.firsts[1])
  END INTO is_dead
  FROM "postbox".queue_lease s
  CROSS JOIN "postbox".queue_policy(s.consumer, s.worker) c
  WHERE s.ctid = address;

  RETURN is_dead IS TRUE;
END $body$;

CREATE OR REPLACE PROCEDURE "postbox".fail_lease(
  lease         text,
  kind          text,
  code          text,
  number        integer,
  reason        text,
  seconds       double precision,
  INOUT outcome text DEFAULT NULL,
  INOUT note    text DEFAULT NULL,
  INOUT is_dead boolean DEFAULT NULL
)
LANGUAGE plpgsql
AS $body$
DECLARE
  delay     double precision := 0.02;
  conflicts bigint;
BEGIN
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;

  -- The commit of end_lease() flushes this transaction too.
  SET LOCAL synchronous_commit = off;

  IF (kind IN ('not_begun', 'ended', 'stale', 'later', 'pause', 'permanent', 'unhandled', 'error', 'external')) IS NOT TRUE THEN
    RAISE EXCEPTION 'the kind % is unknown', quote_nullable(kind)
      USING ERRCODE = 'PB012';

  ELSIF kind = 'not_begun' THEN
    outcome := 'deferred';

  ELSIF kind = 'external' THEN
    -- Nothing was rolled back, so no retry is free.
    outcome := 'failed';

  ELSIF kind = 'ended' OR code = 'PB014' THEN
    outcome := 'ended';

  ELSIF code IN ('40001', '40P01') THEN
    -- Another transaction has won, so this never uses an attempt. is_drained() still waits for the longer delay.
    outcome := 'deferred';
    conflicts := "postbox".queue_count_conflict(lease::uuid);
    delay := CASE WHEN conflicts < 50 THEN delay ELSE 0.1 END;
    note := CASE WHEN conflicts % 50 = 0 THEN format('the event has had %s conflicts', conflicts) END;

  ELSIF kind = 'stale' THEN
    -- The handler may expect a version that never returns, so each attempt has only five free retries.
    conflicts := "postbox".queue_count_conflict(lease::uuid);
    outcome := CASE WHEN conflicts % 6 = 0 THEN 'failed' ELSE 'deferred' END;

  ELSIF kind = 'later' THEN
    outcome := 'deferred';
    delay := least(greatest(seconds, 0), 2592000);

    IF "postbox".queue_postpone(lease::uuid, code, delay) THEN
      delay := 0;
    END IF;

  ELSIF kind = 'pause' THEN
    outcome := 'deferred';
    delay := 0;
    PERFORM "postbox".queue_pause(lease::uuid, least(greatest(seconds, 0), 2592000), reason);

  ELSIF kind = 'permanent' THEN
    outcome := 'dead';

  ELSIF kind = 'unhandled' THEN
    outcome := 'unhandled';
    PERFORM "postbox".queue_note_refusal(lease::uuid);

  ELSE
    outcome := 'failed';
    note := "postbox".queue_timeout_hint(lease::uuid, code);
  END IF;

  -- A sweep locks a lease before its events, so release the event that this transaction may have locked.
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL synchronous_commit = off;

  -- After end_lease(), any worker's sweep may delete the lease.
  is_dead := "postbox".queue_predict_death(lease::uuid, outcome);

  reason := coalesce(left(reason, 3700) || '; ' || note, reason, note);
  CALL "postbox".end_lease(lease, outcome, reason, delay);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_resolve(consumer text, lane uuid, id bigint, verb text)
RETURNS integer
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  last_id   bigint;
  is_leased boolean;
  event     record;
  changed   integer := 1;
BEGIN
  SELECT r.last_id INTO STRICT last_id
  FROM "postbox".queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE;

  SELECT l.due_at IS NULL INTO is_leased
  FROM "postbox".queue_lane l
  WHERE l.consumer = consumer AND l.lane = lane
  FOR UPDATE;

  SELECT e.state, e.is_raw, e.aggregate_seq, e.state IN ('new', 'suspect', 'dead') AS is_in_lane INTO event
  FROM "postbox".queue e
  WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;

  IF NOT FOUND OR event.is_in_lane AND is_leased THEN
    RETURN 0;
  ELSIF verb = 'discard' THEN
    UPDATE "postbox".queue e
    SET state = 'discarded'
    WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;
  ELSIF event.is_in_lane OR event.is_raw THEN
    -- An event in its lane keeps its place. An undecodable message goes back to the receiver.
    UPDATE "postbox".queue e
    SET state = CASE WHEN e.is_raw THEN 'reread' ELSE 'suspect' END, reason = NULL, attempts = 0, retry_at = NULL
    WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;
  ELSIF event.state = 'early' THEN
    -- A retry of an early event gives up the missing numbers before it.
    changed := "postbox".queue_promote(consumer, lane, event.aggregate_seq, last_id);

    UPDATE "postbox".queue_receiver r
    SET last_id = last_id + changed
    WHERE r.consumer = consumer;
  ELSE
    -- The lane may have moved past a skipped or discarded event, so the event joins the lane's end.
    PERFORM "postbox".queue_append(consumer, lane, id);
  END IF;

  IF event.is_in_lane THEN
    PERFORM "postbox".queue_advance(consumer, ARRAY[lane]);
  END IF;

  PERFORM pg_notify('postbox_queue', consumer);
  RETURN changed;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_wants_all(consumer text, counts_replaced boolean)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN (
    SELECT bool_or(list = 'null')
      OR bool_or(list IS NULL AND d.kind IN ('file', 'option'))
        AND NOT bool_or(list IS NOT NULL AND d.kind IN ('worker', 'sql'))
    FROM "postbox".queue_declaration d, jsonb_extract_path(d.options::jsonb, 'event_types') list
    WHERE d.consumer = consumer AND (counts_replaced OR d.replaced_us IS NULL)
  ) IS TRUE;
END $body$;
GRANT EXECUTE ON FUNCTION "postbox".queue_wants_all(text, boolean) TO PUBLIC;

CREATE OR REPLACE FUNCTION "postbox".queue_types_of(consumer text, worker uuid)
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
  FROM "postbox".queue_declaration d
  WHERE d.consumer = consumer AND d.declarer = worker;

  IF own IS NOT NULL THEN
    RETURN nullif(own, 'null');
  END IF;

  SELECT bool_or(d.kind = 'worker' OR d.replaced_us IS NOT NULL),
    bool_or(d.kind <> 'worker' AND d.options::jsonb -> 'event_types' IS NOT NULL)
  INTO has_more, is_configured
  FROM "postbox".queue_declaration d
  WHERE d.consumer = consumer;

  IF has_more IS NOT TRUE OR worker IS NOT NULL AND NOT is_configured OR "postbox".queue_wants_all(consumer, false) THEN
    RETURN NULL;
  END IF;

  RETURN (
    SELECT jsonb_agg(DISTINCT name)
    FROM "postbox".queue_declaration d, jsonb_array_elements(nullif(d.options::jsonb -> 'event_types', 'null')) name
    WHERE d.consumer = consumer AND (d.kind = 'worker' OR d.replaced_us IS NULL));
END $body$;

CREATE OR REPLACE FUNCTION "postbox".set_consumer(consumer text, options text)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given     jsonb := "postbox".queue_parse_options(options);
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
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer AND c.renamed_to IS NULL
  FOR UPDATE;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(left(consumer, 200))
      USING ERRCODE = 'PB011', HINT = 'In a migration that also runs on new databases, call declare_consumer() first.';
  END IF;

  FOR list IN SELECT * FROM jsonb_each(given) LOOP
    UPDATE "postbox".queue_declaration d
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
    FROM "postbox".queue_declaration d
    LEFT JOIN jsonb_array_elements(d.options::jsonb -> list.key) name ON true
    WHERE d.consumer = consumer AND (list.key = 'event_types' OR d.replaced_us IS NULL);

    missing := CASE WHEN is_enough THEN missing - list.key ELSE missing END;
  END LOOP;

  -- The routes of an earlier file would still bring events under these topics.
  UPDATE "postbox".queue_declaration d
  SET options = d.options::jsonb - 'routes'
  WHERE d.consumer = consumer AND given -> 'topics' IS NOT NULL AND d.replaced_us IS NOT NULL AND EXISTS (
    SELECT
    FROM "postbox".queue_declaration other
    WHERE other.consumer = consumer AND other.kind = 'file' AND other.replaced_us IS NULL);

  INSERT INTO "postbox".queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  SELECT consumer, gen_random_uuid(), 'sql', missing, now_us, now_us, now_us
  WHERE missing <> '{}';

  UPDATE "postbox".queue_consumer c
  SET revision = c.revision + 1, event_types = coalesce(types::text, c.event_types)
  WHERE c.consumer = consumer;

  IF types IS NOT NULL THEN
    -- Workers wait for this lock until the caller commits, so it is taken only if necessary.
    PERFORM "postbox".queue_lock_counter(consumer)
    FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND NOT types @> to_jsonb(u.event_type);

    -- The kept events of new types stay.
    UPDATE "postbox".queue e
    SET state = 'discarded', reason = 'type_removed', error = 'its type was removed from the consumer', discarded_by = NULL
    WHERE e.consumer = consumer AND e.state = 'aside' AND e.reason = 'no_handler' AND NOT types @> to_jsonb(e.event_type);
    GET DIAGNOSTICS discarded = ROW_COUNT;

    DELETE FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND NOT types @> to_jsonb(u.event_type) AND u.inherit_through IS NULL AND NOT EXISTS (
      SELECT
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type = u.event_type);
  END IF;

  INSERT INTO "postbox".queue_operation (verb, consumer, selection, events, who)
  VALUES ('set', consumer, given, discarded, current_user);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_pass_over(consumer text, lane uuid, id bigint, report text)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  event       record;
  listed      jsonb;
  takers      record;
  may_wait    boolean;
  steps_aside boolean := false;
  rests       boolean;
BEGIN
  SELECT e.ctid, e.event_id, e.event_type, e.schema_version INTO event
  FROM "postbox".queue e
  WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;

  IF NOT FOUND THEN
    RETURN true;
  END IF;

  takers := "postbox".queue_find_takers(consumer, event.event_type, event.schema_version);

  IF takers.has_taker AND report IS NULL THEN
    RETURN false;
  END IF;

  IF NOT "postbox".queue_wants(consumer, event.event_type) THEN
    IF "postbox".queue_is_new_type(event.event_type) THEN
      UPDATE "postbox".queue e
      SET state = 'aside', reason = 'new_type', retry_at = NULL, last_outcome = NULL,
        error = 'its type is new, so it is kept for a handler'
      WHERE e.ctid = event.ctid;

      PERFORM "postbox".queue_advance(consumer, ARRAY[lane]);
      PERFORM "postbox".queue_note_kept(consumer, ARRAY[event.event_type]);
      RETURN true;
    END IF;

    DELETE FROM "postbox".queue e
    WHERE e.ctid = event.ctid;

    INSERT INTO "postbox".queue_ignored (consumer, event_id, event_type)
    VALUES (consumer, event.event_id, left(event.event_type, 255))
    ON CONFLICT ON CONSTRAINT queue_ignored_pkey DO UPDATE
    SET ignored_at = now();

    PERFORM "postbox".queue_advance(consumer, ARRAY[lane]);
    PERFORM "postbox".queue_count(consumer, 0, 1);
    RETURN true;
  END IF;

  -- If a worker has declared the type, only the event's version lacks a handler, and the event keeps waiting.
  IF NOT takers.has_handler AND length(event.event_type) BETWEEN 1 AND 255 THEN
    SELECT nullif(c.event_types, '[]') INTO listed
    FROM "postbox".queue_consumer c
    WHERE c.consumer = consumer;

    -- A file's first list must not hold up the consumer for each other type that the earlier file let in.
    may_wait := (listed @> to_jsonb(event.event_type)) IS NOT FALSE OR "postbox".queue_wants_all(consumer, false);
    steps_aside := "postbox".queue_note_unhandled(
      consumer, event.event_type, lane, id, report IS NOT NULL OR takers.gets_type, may_wait);
  END IF;

  -- Without a time that never comes, the commands of release 0.7.0 would take an event that is aside for a failed one.
  UPDATE "postbox".queue e
  SET state = CASE WHEN steps_aside THEN 'aside' ELSE 'suspect' END,
    reason = CASE WHEN steps_aside THEN 'no_handler' END,
    retry_at = CASE WHEN steps_aside THEN '9999-06-01' ELSE now() END,
    last_outcome = 'unhandled',
    error = CASE
      WHEN steps_aside THEN 'the event has stepped aside, and returns when a worker has a handler for its type'
      WHEN report IS NOT NULL THEN report
      WHEN takers.has_handler THEN format('no running worker has a handler for version %s of this type', event.schema_version)
      ELSE 'no running worker has a handler for this type'
    END
  WHERE e.ctid = event.ctid;

  IF steps_aside THEN
    PERFORM "postbox".queue_advance(consumer, ARRAY[lane]);
    RETURN true;
  END IF;

  rests := "postbox".queue_may_rest(consumer, event.event_type, event.schema_version) AND NOT EXISTS (
    SELECT
    FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = event.event_type AND u.lane = lane AND u.id = id
      AND NOT takers.has_handler);

  UPDATE "postbox".queue_lane l
  SET head = id,
    state = CASE WHEN rests THEN 'resting' ELSE 'scheduled' END,
    due_at = CASE WHEN rests THEN 'infinity' ELSE now() + interval '5 s' END,
    missing_type = CASE WHEN rests THEN event.event_type END,
    missing_version = CASE WHEN rests THEN event.schema_version END
  WHERE l.consumer = consumer AND l.lane = lane;
  RETURN true;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_mark_overtaken(consumer text, lane uuid, applied bigint)
RETURNS void
LANGUAGE plpgsql
SET enable_sort = off
AS $body$
#variable_conflict use_variable
DECLARE
  marked    bigint;
  inherited uuid[];
BEGIN
  -- The lane's events that the consumer has yet to inherit are overtaken too.
  SELECT array_agg(f.event_id) INTO inherited
  FROM "postbox".queue_unhandled u
  CROSS JOIN LATERAL (
    SELECT f.event_id
    FROM "postbox".queue_future f
    WHERE f.event_type = u.event_type COLLATE "C" AND f.lane = lane AND f.id <= least(u.inherit_through, applied)
      AND (
        SELECT true
        FROM "postbox".inbox i
        WHERE i.event_id = f.event_id AND i.consumer = consumer) IS NULL
    ORDER BY f.id) f
  WHERE u.consumer = consumer AND u.inherit_through IS NOT NULL;

  IF inherited IS NOT NULL THEN
    PERFORM "postbox".queue_lock_counter(consumer);
    PERFORM "postbox".queue_inherit_events(consumer, inherited);
  END IF;

  -- concat() keeps the planner from choosing queue_aside, in which it would read the entries of all lanes.
  SELECT e.id INTO marked
  FROM "postbox".queue e
  WHERE e.consumer = consumer AND e.lane = lane AND e.id < applied
    AND concat(e.state) = 'aside' AND e.last_outcome = 'overtaken' AND inherited IS NULL
  ORDER BY e.id DESC
  LIMIT 1;

  UPDATE "postbox".queue e
  SET last_outcome = 'overtaken'
  WHERE e.consumer = consumer AND e.lane = lane AND e.id > coalesce(marked, 0) AND e.id < applied
    AND concat(e.state) = 'aside';
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_return_lane(consumer text, lane uuid, types text[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  first_id bigint;
  has_late boolean;
BEGIN
  -- concat() keeps the planner from choosing queue_aside, in which it would read the entries of all lanes.
  WITH returned AS (
    UPDATE "postbox".queue e
    SET state = CASE e.last_outcome WHEN 'overtaken' THEN 'skipped' ELSE 'suspect' END,
      reason = NULL,
      retry_at = NULL,
      last_outcome = nullif(e.last_outcome, 'unhandled'),
      error = CASE e.last_outcome
        WHEN 'overtaken' THEN 'the event is late, because its aggregate moved on while it had no handler; hint: retry it if '
          || 'the handler accepts that order, and discard it otherwise'
      END
    WHERE e.consumer = consumer AND e.lane = lane AND concat(e.state) = 'aside' AND e.event_type = ANY (types)
    RETURNING e.id, e.state)
  SELECT min(r.id) FILTER (WHERE r.state = 'suspect'), bool_or(r.state = 'skipped') INTO first_id, has_late
  FROM returned r;

  IF first_id IS NOT NULL THEN
    PERFORM "postbox".queue_open_lanes(consumer, ARRAY[lane], ARRAY[first_id]);
  END IF;

  IF has_late THEN
    INSERT INTO "postbox".queue_counter AS c (consumer, late_at)
    VALUES (consumer, now())
    ON CONFLICT ON CONSTRAINT queue_counter_pkey DO UPDATE
    SET late_at = now()
    WHERE c.late_at IS DISTINCT FROM now();
  END IF;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_may_rest(consumer text, event_type text, schema_version integer)
RETURNS boolean
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  takers record := "postbox".queue_find_takers(consumer, event_type, schema_version);
BEGIN
  IF takers.has_taker OR NOT "postbox".queue_wants(consumer, event_type) THEN
    RETURN false;
  END IF;

  RETURN takers.has_handler OR EXISTS (
    SELECT
    FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND u.event_type = event_type AND u.since > now() - interval '5 minutes' AND (
      SELECT e.state = 'suspect' AND e.last_outcome = 'unhandled'
      FROM "postbox".queue e
      WHERE e.consumer = consumer AND e.lane = u.lane AND e.id = u.id));
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_resting(consumer text)
RETURNS TABLE (event_type text, schema_version integer)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  event_type := '';
  schema_version := 0;

  LOOP
    SELECT l.missing_type, l.missing_version INTO event_type, schema_version
    FROM "postbox".queue_lane l
    WHERE l.consumer = consumer AND l.due_at = 'infinity'
      AND (l.missing_type, l.missing_version) > (event_type, schema_version)
    ORDER BY l.missing_type, l.missing_version
    LIMIT 1;
    EXIT WHEN NOT FOUND;

    RETURN NEXT;
  END LOOP;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_wake(consumer text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
AS $body$
#variable_conflict use_variable
DECLARE
  missing record;
BEGIN
  FOR missing IN
    SELECT r.event_type, r.schema_version
    FROM "postbox".queue_resting(consumer) r
    WHERE NOT "postbox".queue_may_rest(consumer, r.event_type, r.schema_version)
  LOOP
    -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the index.
    UPDATE "postbox".queue_lane
    SET state = 'scheduled', due_at = now(), missing_type = NULL, missing_version = NULL
    WHERE ctid = ANY (ARRAY(
      SELECT l.ctid
      FROM "postbox".queue_lane l
      WHERE l.consumer = consumer AND l.due_at = 'infinity' AND l.missing_type = missing.event_type
        AND l.missing_version BETWEEN missing.schema_version AND missing.schema_version
      ORDER BY l.missing_version
      LIMIT 1000
      FOR UPDATE SKIP LOCKED));
  END LOOP;

  RETURN FOUND;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_frozen(consumer text, margin interval)
RETURNS TABLE (worker text, holder xid)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  frozen record;
BEGIN
  FOR frozen IN
    SELECT w.id, w.name
    FROM "postbox".queue_worker w
    JOIN "postbox".queue_consumer c ON c.consumer = consumer
    WHERE w.consumer = consumer
      AND w.timeout_ms IS NOT NULL
      AND w.seen_at < now() - margin
        - coalesce("postbox".queue_time_limit_ms(w.timeout_ms, c.lease_ms), 12 * greatest(c.lease_ms, 3000)) * interval '1 ms'
  LOOP
    RETURN QUERY
    SELECT frozen.name, s.xmax
    FROM "postbox".queue_lease s
    WHERE s.consumer = consumer AND s.worker = frozen.id AND concat(s.state) = 'open';
  END LOOP;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_may_replace(consumer text, older text)
RETURNS boolean
LANGUAGE sql STABLE
AS $body$
  WITH beside AS (
    SELECT other.options::jsonb -> 'event_types' AS types
    FROM "postbox".queue_declaration own
    JOIN "postbox".queue_declaration other ON other.options::jsonb -> 'process' = own.options::jsonb -> 'process'
    WHERE own.consumer = $1 AND other.consumer = $2)
  SELECT EXISTS (
    SELECT
    FROM "postbox".queue_consumer c
    WHERE c.consumer = $2 AND c.renamed_to IS NULL AND (c.is_subscribed OR "postbox".queue_first_declared($2) IS NOT NULL)
  ) AND (NOT EXISTS (SELECT FROM beside) OR EXISTS (
    SELECT
    FROM "postbox".queue_consumer c, jsonb_array_elements_text(c.event_types::jsonb) name
    WHERE c.consumer = $1 AND "postbox".queue_wants($2, name)
      AND NOT (SELECT bool_or(b.types = 'null' OR b.types @> to_jsonb(name)) FROM beside b)))
$body$;

CREATE OR REPLACE FUNCTION "postbox".queue_find_older(consumer text)
RETURNS text
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
DECLARE
  declared_at timestamptz := "postbox".queue_first_declared(consumer);
  is_answered boolean;
  is_asked    boolean;
BEGIN
  is_answered := EXISTS (
    SELECT
    FROM "postbox".queue_declaration d
    WHERE d.consumer = consumer AND d.kind = 'sql');

  -- Until its lease is closed, only that lease shows that an event was applied.
  is_asked := EXISTS (SELECT FROM "postbox".queue_consumer c WHERE c.consumer = consumer AND c.may_replace IS NOT NULL)
    OR EXISTS (SELECT FROM "postbox".queue_counter n WHERE n.first_applied_at < declared_at)
    OR EXISTS (SELECT FROM "postbox".queue_lease s WHERE s.state = 'done' AND s.ended_at < declared_at);

  IF is_answered OR NOT is_asked THEN
    RETURN NULL;
  END IF;

  RETURN (
    SELECT c.consumer
    FROM "postbox".queue_consumer c
    CROSS JOIN "postbox".queue_first_declared(c.consumer) older (declared)
    CROSS JOIN "postbox".queue_count_shared(consumer, c.consumer) shared (types)
    WHERE c.consumer <> consumer
      AND c.may_replace IS NULL
      AND (older.declared < declared_at) IS NOT FALSE
      AND shared.types > 0
      AND "postbox".queue_may_replace(consumer, c.consumer)
    ORDER BY shared.types DESC, older.declared NULLS FIRST, c.consumer
    LIMIT 1);
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_admit(consumer text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = on
SET enable_sort = on
AS $body$
#variable_conflict use_variable
DECLARE
  own       "postbox".queue_consumer;
  older     text;
  next_lane uuid;
BEGIN
  SELECT c.* INTO own
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer;

  IF NOT own.is_new AND own.may_replace IS NULL AND own.regroup_from IS NULL THEN
    RETURN true;
  ELSIF own.may_replace IS NOT NULL AND own.may_replace = "postbox".queue_find_older(consumer) THEN
    RETURN false;
  END IF;

  PERFORM
  FROM "postbox".queue_receiver r
  WHERE r.consumer = consumer
  FOR UPDATE;

  -- A migration can hold this lock for long. The next call then tries again.
  SELECT c.* INTO own
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    RETURN false;
  END IF;

  -- A backfill relies on the lanes in which it has found the events.
  next_lane := own.regroup_from;
  IF next_lane IS NOT NULL AND NOT own.is_backfilling THEN
    next_lane := "postbox".queue_regroup(consumer, own.is_ordered, next_lane);
  END IF;

  IF own.is_new OR own.may_replace IS NOT NULL THEN
    older := "postbox".queue_find_older(consumer);
  END IF;

  IF own.is_new AND older IS NULL THEN
    PERFORM "postbox".queue_begin_inheritance(consumer);
  END IF;

  UPDATE "postbox".queue_consumer c
  SET is_new = own.is_new AND older IS NOT NULL,
    may_replace = older,
    regroup_from = next_lane,
    revision = c.revision + (older IS DISTINCT FROM own.may_replace)::integer
  WHERE c.consumer = consumer;

  RETURN older IS NULL AND next_lane IS NULL;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_warnings(consumer text, worker uuid)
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
  name      text := "postbox".queue_quote(consumer);
  types     jsonb := "postbox".queue_types_of(consumer, worker);
  wanted    jsonb;
  late      text[];
  unhandled record;
  events    bigint;
BEGIN
  FOR code, subject, text IN SELECT * FROM "postbox".queue_mistakes(consumer, worker) LOOP
    RETURN NEXT;

    IF code = 'copy' THEN
      RETURN;
    END IF;
  END LOOP;

  PERFORM
  FROM "postbox".queue_counter c
  JOIN "postbox".queue_worker w ON w.consumer = consumer AND w.id = worker
  WHERE c.consumer = consumer AND c.late_at >= w.started_at;

  IF FOUND THEN
    code := 'late';
    subject := '';
    text := format(
      'consumer %1$s has late events, whose aggregates moved on while they had no handler; they are dead, and block '
        || 'nothing; hint: `postbox events list --consumer %1$s --state dead` shows them',
      name);
    RETURN NEXT;
  END IF;

  RETURN QUERY
  SELECT 'paused', '', format(
    'a handler has paused consumer %1$s until %2$s: %3$s; hint: to go on earlier, run `postbox resume %1$s`',
    name,
    to_char(c.handler_paused_until AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'),
    regexp_replace(c.handler_pause_reason, '[[:cntrl:]]', ' ', 'g'))
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer AND c.handler_paused_until > now();

  FOR subject IN SELECT DISTINCT f.worker FROM "postbox".queue_frozen(consumer, '15 s') f LOOP
    code := 'frozen';
    text := format(
      'worker %s of consumer %s is silent, and this login cannot end its transactions, so their events wait; hint: stop '
        || 'that worker, or end its sessions in the database',
      "postbox".queue_quote(subject), name);
    RETURN NEXT;
  END LOOP;

  FOR unhandled IN
    SELECT r.event_type, r.schema_version
    FROM "postbox".queue_resting(consumer) r
    JOIN "postbox".queue_worker w ON w.consumer = consumer AND w.id = worker
    WHERE w.refused @> to_jsonb(r.schema_version || ' ' || r.event_type)
    LIMIT 100
  LOOP
    code := 'version';
    subject := unhandled.schema_version || ' ' || unhandled.event_type;
    text := format(
      'no running worker of consumer %s has a handler for version %s of the type %s, so those events wait; hint: start a '
        || 'worker that has the handler',
      name, unhandled.schema_version, "postbox".queue_quote(unhandled.event_type));
    RETURN NEXT;
  END LOOP;

  late := ARRAY(
    SELECT "postbox".queue_returning(consumer, types, w.started_at)
    FROM "postbox".queue_worker w
    WHERE w.consumer = consumer AND w.id = worker);

  FOR unhandled IN
    SELECT u.event_type, u.aside_at, "postbox".queue_quote(u.event_type) AS quoted
    FROM "postbox".queue_unhandled u
    WHERE u.consumer = consumer AND (u.aside_at IS NOT NULL OR NOT u.is_reported)
      AND u.event_type <> ALL (late)
      AND "postbox".queue_wants(consumer, u.event_type)
      -- A worker that is just starting with the handler has not taken the events back yet.
      AND NOT EXISTS (
        SELECT
        FROM "postbox".queue_declaration d
        LEFT JOIN "postbox".queue_worker w ON w.consumer = consumer AND w.id = d.declarer
        WHERE d.consumer = consumer AND d.kind = 'worker'
          AND d.options::jsonb -> 'event_types' @> to_jsonb(u.event_type)
          AND (w.seen_at > now() - interval '15 s' OR d.live_until_us > extract(epoch FROM clock_timestamp()) * 1000000))
    ORDER BY u.event_type
    LIMIT 100
  LOOP
    -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the index.
    PERFORM
    FROM "postbox".queue e
    WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type BETWEEN unhandled.event_type AND unhandled.event_type
    ORDER BY e.event_type
    LIMIT 1000;
    GET DIAGNOSTICS events = ROW_COUNT;

    subject := unhandled.event_type;
    IF unhandled.aside_at IS NULL THEN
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
  FROM "postbox".queue_consumer c
  WHERE c.consumer = consumer AND c.renamed_to IS NULL;

  -- By default, the outbox keeps an event for seven days.
  FOR subject IN SELECT jsonb_array_elements_text(wanted) LOOP
    PERFORM
    FROM "postbox".queue_ignored i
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
      name, "postbox".queue_quote(subject), events);
    RETURN NEXT;
  END LOOP;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".queue_mistakes(consumer text, worker uuid)
RETURNS TABLE (code text, subject text, text text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  name   text := "postbox".queue_quote(consumer);
  own    record;
  outbox record;
  kept   jsonb;
BEGIN
  IF "postbox".queue_is_copy() THEN
    code := 'copy';
    subject := '';
    text := format(
      'consumer %s gets no events, because this database was restored or copied; hint: `postbox check` says how to go on',
      name);
    RETURN NEXT;
    RETURN;
  END IF;

  SELECT w.started_at, c.is_subscribed, c.renamed_to, c.may_replace, c.event_types::jsonb AS types INTO own
  FROM "postbox".queue_consumer c
  LEFT JOIN "postbox".queue_worker w ON w.consumer = c.consumer AND w.id = worker
  WHERE c.consumer = consumer;

  -- The relay and the other workers of a deploy start at about the same time as this worker.
  IF own.started_at > now() - interval '4 s' THEN
    RETURN;
  END IF;

  IF own.renamed_to = consumer THEN
    code := 'moved';
    subject := '';
    text := format(
      'consumer %s was moved to another database, so this worker gets no events; hint: run the worker on that database', name);
    RETURN NEXT;
    RETURN;
  ELSIF own.renamed_to IS NOT NULL THEN
    code := 'old_name';
    subject := own.renamed_to;
    text := format(
      'consumer %1$s was renamed to %2$s, so this worker gets no events; hint: deploy the new name, or after a rollback run '
        || '`postbox consumers rename %2$s %1$s`',
      name, "postbox".queue_quote(own.renamed_to));
    RETURN NEXT;
    RETURN;
  END IF;

  IF own.may_replace IS NOT NULL THEN
    code := 'waits';

    -- In a split, the command must name all consumers that wait.
    SELECT string_agg("postbox".queue_quote(c.consumer), ' ' ORDER BY c.consumer) INTO subject
    FROM "postbox".queue_consumer c
    WHERE c.may_replace = own.may_replace AND (c.is_subscribed IS NOT FALSE OR c.consumer = consumer);

    SELECT nullif(d.options::jsonb -> 'event_types', 'null') INTO kept
    FROM "postbox".queue_declaration d
    WHERE d.consumer = own.may_replace AND d.kind <> 'sql' AND d.options::jsonb -> 'event_types' IS NOT NULL
    ORDER BY d.declared_us DESC
    LIMIT 1;

    -- The old name stays if its latest release has given a type to this consumer, and has kept another.
    IF NOT own.types @> kept AND EXISTS (
      SELECT
      FROM jsonb_array_elements_text(own.types) moved
      WHERE NOT kept @> to_jsonb(moved) AND "postbox".queue_wants(own.may_replace, moved)
    ) THEN
      subject := "postbox".queue_quote(own.may_replace) || ' ' || subject;
    END IF;

    subject := "postbox".queue_quote(own.may_replace) || ' ' || subject;
    text := format(
      'consumer %1$s is new and waits, because it shares an event type with %2$s; hint: if it has taken over handlers of '
        || '%2$s, run `postbox consumers rename %3$s`, whose new names must be all that have handlers of %2$s now; if it is '
        || 'another consumer, run `postbox consumers add %1$s`; a migration answers the same in every new database with '
        || '`SELECT %4$s.declare_consumer(%5$L)`',
      name, "postbox".queue_quote(own.may_replace), subject, $name$"postbox"$name$, consumer);
    RETURN NEXT;
  END IF;

  -- A configuration file names the source of a consumer that has not subscribed.
  IF own.is_subscribed IS NOT TRUE THEN
    RETURN;
  END IF;

  subject := '';

  IF ("postbox".queue_inspect_stream(NULL)).has_other_sink AND NOT EXISTS (
    SELECT
    FROM "postbox".queue_declaration d
    WHERE d.consumer = consumer AND d.kind = 'file'
  ) THEN
    code := 'other_sink';
    text := format(
      'consumer %1$s gets no events, because stream main delivers only to another sink; hint: set sink = "queue" under '
        || '[stream.main] and move the other sink to a second stream, and the relay also delivers the events that %1$s has '
        || 'missed; or add a table [receive.%1$s] that reads the broker',
      name);
    RETURN NEXT;
    RETURN;
  END IF;

  SELECT * INTO outbox
  FROM "postbox".queue_outbox_faults();

  -- A relay or a receiver that has this consumer in its configuration renews a declaration.
  IF outbox.lacks_relay IS NOT FALSE AND NOT EXISTS (
    SELECT
    FROM "postbox".queue_declaration d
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
END $body$;


DELETE FROM "postbox".queue_outage;

-- The lanes had their states in `due_at`. Those that rested were due in the year 9000, and those in an outage in 8000.
UPDATE "postbox".queue_lane l
SET state = 'resting', due_at = 'infinity', missing_type = e.event_type, missing_version = e.schema_version
FROM "postbox".queue e
WHERE l.due_at BETWEEN '8999-01-01' AND '9999-01-01' AND e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head;

UPDATE "postbox".queue_lane l
SET state = CASE WHEN l.due_at IS NULL THEN 'leased' WHEN l.due_at = 'infinity' THEN 'blocked' ELSE 'scheduled' END,
  due_at = CASE WHEN isfinite(l.due_at) THEN now() ELSE l.due_at END
WHERE l.state = 'scheduled' AND (l.due_at IS NULL OR l.due_at > '7999-01-01');

-- The events had their reasons in `retry_at` and in `error`.
UPDATE "postbox".queue e
SET reason = CASE WHEN e.retry_at IS NULL THEN 'new_type' ELSE 'no_handler' END
WHERE e.state = 'aside';

UPDATE "postbox".queue e
SET reason = known.reason
FROM (VALUES
  ('type_removed', 'its type was removed from the consumer'),
  ('possible_repeat', 'the event came again, and may have been applied%'),
  ('reused_id', 'its id % belongs to an earlier event of another type or aggregate%')) known (reason, error)
WHERE e.state IN ('dead', 'skipped', 'early', 'discarded') AND e.error LIKE known.error;

-- The handler of such a lease has committed by itself, which is now always refused.
UPDATE "postbox".queue_lease s
SET state = 'ended', ended_at = now()
WHERE s.state = 'started';

-- A declaration that release 0.5.0 has let lapse asks for nothing. A configuration keeps its other options.
DELETE FROM "postbox".queue_declaration d
WHERE d.lapsed_us IS NOT NULL AND d.kind IN ('worker', 'sql');

UPDATE "postbox".queue_declaration d
SET options = d.options::jsonb - 'routes' || '{"event_types": [], "topics": []}',
  replaced_us = coalesce(d.replaced_us, d.lapsed_us),
  lapsed_us = NULL
WHERE d.lapsed_us IS NOT NULL;

-- With this time, the consumers that exist are older than the first applied event, and so none of them has to answer.
INSERT INTO "postbox".queue_counter AS n (consumer, first_applied_at)
SELECT r.consumer, now()
FROM "postbox".queue_receiver r
WHERE r.received > (SELECT count(*) FROM "postbox".queue e WHERE e.consumer = r.consumer)
ON CONFLICT (consumer) DO UPDATE
SET first_applied_at = excluded.first_applied_at;

-- Nothing has recorded which consumer has got which type, so each has got all that are known.
UPDATE "postbox".queue_type
SET consumers = (SELECT chr(10) || string_agg(c.consumer || chr(10), '') FROM "postbox".queue_consumer c);

-- On a server that withholds new functions, the roles that use the queue get those that its relays and workers call. These run
-- with the caller's own privileges on the tables.
DO $body$
DECLARE
  queue   regclass := pg_typeof(NULL::"postbox".queue)::text;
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
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('queue', 11, 'b72bca2d8da4645e', 10);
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
        'migration', 'queue_consumer', 'queue_type', 'queue_future', 'queue_declaration',
        'queue_ignored', 'queue_receiver', 'queue_topic', 'queue', 'queue_unhandled',
        'queue_outage', 'queue_lane', 'queue_lease', 'queue_worker', 'queue_position',
        'queue_applied', 'queue_counter', 'queue_operation', 'queue_event')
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
    FROM unnest(ARRAY[]::text[]) signature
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
