-- compatible-from: 1
-- checksum: 46687723dce7b910
-- The inbox records how far back it reaches, and can tell a duplicate from another event with the same id. No plan
-- depends on the statistics of an empty table.

-- Identifies the event's type and aggregate. Null matches any.
ALTER TABLE {schema}.inbox
  ADD COLUMN digest bigint;

-- How far back each consumer's inbox reaches. Its horizon is its greatest `forgotten_until`, which is the newest
-- `accepted_at` that expiry has deleted. The table has no unique key, so that no writer ever waits for another.
CREATE TABLE {schema}.inbox_horizon (
  consumer        text        NOT NULL,
  forgotten_until timestamptz NOT NULL
);

-- Without a primary key, deletions would otherwise fail in a database that publishes all tables.
ALTER TABLE {schema}.inbox_horizon REPLICA IDENTITY FULL;

CREATE INDEX inbox_horizon_consumer ON {schema}.inbox_horizon (consumer, forgotten_until);

-- Moves the horizon of consumers[i] forward to times[i], and deletes the rows that a newer one has made obsolete.
CREATE FUNCTION {schema}.inbox_advance_horizon(consumers text[], times timestamptz[])
RETURNS void
LANGUAGE plpgsql STRICT
AS $body$
BEGIN
  INSERT INTO {schema}.inbox_horizon (consumer, forgotten_until)
  SELECT n.consumer, n.newest
  FROM unnest(consumers, times) n (consumer, newest)
  WHERE NOT EXISTS (
    SELECT
    FROM {schema}.inbox_horizon h
    WHERE h.consumer = n.consumer AND h.forgotten_until >= n.newest);

  BEGIN
    DELETE FROM {schema}.inbox_horizon
    WHERE ctid = ANY (ARRAY(
      SELECT h.ctid
      FROM {schema}.inbox_horizon h
      WHERE h.forgotten_until < (
        SELECT max(n.forgotten_until)
        FROM {schema}.inbox_horizon n
        WHERE n.consumer = h.consumer)
      FOR UPDATE SKIP LOCKED));
  EXCEPTION WHEN serialization_failure THEN
    NULL;                                        -- the caller's snapshot has a row that another call has deleted
  END;
END $body$;

-- Finds the ranges of 256 pages that have expired ids. The inbox has no index on its time, so this reads a random
-- sample of about 512 pages per partition. A relay or a receiver passes each range to inbox_expire_range().
CREATE FUNCTION {schema}.inbox_expired_ranges()
RETURNS TABLE (bin integer, first_page bigint)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  relation text;
  pages    bigint;
BEGIN
  FOR number IN 0..7 LOOP
    relation := $name${schema}.inbox_$name$ || number;
    pages := pg_relation_size(relation::regclass) / current_setting('block_size')::integer;

    RETURN QUERY EXECUTE format(
      'SELECT DISTINCT $1, (ctid::text::point)[0]::bigint / 256 * 256
       FROM %s TABLESAMPLE SYSTEM ($2)
       WHERE accepted_at < $3', relation)
    USING number, 100.0 * 512 / greatest(pages, 512), now() - {schema}.inbox_retention();
  END LOOP;
END $body$;

-- Deletes the expired ids in 256 pages of one partition, and moves the horizons past them. It waits for no row lock.
CREATE FUNCTION {schema}.inbox_expire_range(bin integer, first_page bigint)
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
    $name${schema}.inbox_$name$ || bin)
  INTO consumers, times
  USING format('(%s,0)', first_page)::tid, format('(%s,0)', first_page + 256)::tid, now() - {schema}.inbox_retention();

  PERFORM {schema}.inbox_advance_horizon(consumers, times);
END $body$;

CREATE OR REPLACE FUNCTION {schema}.inbox_expire(alone boolean DEFAULT true)
RETURNS timestamptz
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  number integer := floor(random() * 8);
  bin    text := $name${schema}.inbox_$name$ || number;                   -- the partition
  past   timestamptz := now() - {schema}.inbox_retention();               -- older rows have expired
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
    PERFORM {schema}.inbox_expire_range(number, piece);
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
      PERFORM {schema}.inbox_advance_horizon(stored.consumers, stored.times);
      EXECUTE format('TRUNCATE %s', bin);
    END IF;
  EXCEPTION WHEN lock_not_available OR object_in_use THEN
    NULL;                                        -- a later call tries again
  END;

  RETURN now();
END $body$;

ALTER TABLE {schema}.inbox
  ALTER COLUMN accepted_at SET DEFAULT CASE WHEN random() < 0.001 THEN {schema}.inbox_expire(false) ELSE now() END;

CREATE OR REPLACE FUNCTION {schema}.inbox_forget(consumer text)
RETURNS bigint
LANGUAGE plpgsql
AS $body$
DECLARE
  count bigint;
BEGIN
  DELETE FROM {schema}.inbox i
  WHERE i.consumer = inbox_forget.consumer;
  GET DIAGNOSTICS count = ROW_COUNT;

  DELETE FROM {schema}.inbox_position p
  WHERE p.consumer = inbox_forget.consumer;

  DELETE FROM {schema}.inbox_horizon h
  WHERE h.consumer = inbox_forget.consumer;

  RETURN count;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.accept_in_order(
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
      PERFORM {schema}.check_position_key(consumer, aggregate_type, aggregate_id);
    END IF;

    INSERT INTO {schema}.inbox_position (consumer, aggregate_type, aggregate_id, seq, event_id)
    VALUES (consumer, aggregate_type, aggregate_id, seq, event_id)
    ON CONFLICT ON CONSTRAINT inbox_position_pkey DO UPDATE
    SET seq = excluded.seq, event_id = excluded.event_id, changed_at = now()
    WHERE inbox_position.seq < 1;
  ELSE
    UPDATE {schema}.inbox_position p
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
  FROM {schema}.inbox_position p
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

CREATE OR REPLACE FUNCTION {schema}.accept_in_order(consumer {schema}.inbox_text, aggregate_type text, aggregate_id anycompatible, seq bigint, event_id uuid)
RETURNS text LANGUAGE sql AS $body$
  SELECT {schema}.accept_in_order(consumer::text, aggregate_type, aggregate_id::text, seq, event_id)
$body$;

CREATE OR REPLACE FUNCTION {schema}.inbox_retry(consumer text, event_id uuid DEFAULT NULL)
RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off
SET plan_cache_mode = force_custom_plan
AS $body$
DECLARE
  count bigint;
BEGIN
  UPDATE {schema}.inbox_dead d
  SET again = true
  WHERE d.consumer = inbox_retry.consumer AND (inbox_retry.event_id IS NULL OR d.event_id = inbox_retry.event_id);

  GET DIAGNOSTICS count = ROW_COUNT;
  RETURN count;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.inbox_discard(consumer text, event_id uuid)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
SET plan_cache_mode = force_custom_plan
AS $body$
DECLARE
  dead record;
BEGIN
  DELETE FROM {schema}.inbox_dead d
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
    FROM {schema}.inbox_dead d
    WHERE d.consumer = inbox_discard.consumer
      AND d.delivery->>'aggregate_type' = dead.type
      AND d.delivery->>'aggregate_id' = dead.id
      AND (d.delivery->>'aggregate_seq')::bigint < dead.seq
      -- The earlier dead event does not count if it has since been redelivered and applied.
      AND NOT EXISTS (
        SELECT
        FROM {schema}.inbox_position p
        WHERE p.consumer = inbox_discard.consumer AND p.aggregate_type = dead.type AND p.aggregate_id = dead.id
          AND p.seq >= (d.delivery->>'aggregate_seq')::bigint))
  THEN
    RAISE EXCEPTION 'an event before number % of %/% is dead, too', dead.seq, dead.type, dead.id
      USING ERRCODE = 'PB005', HINT = 'Retry or discard dead events of an aggregate in the order of their numbers.';
  END IF;

  PERFORM {schema}.accept(consumer, event_id);

  -- If the consumer uses sequence numbers, its position moves past the event.
  IF dead.seq = 1 THEN
    INSERT INTO {schema}.inbox_position (consumer, aggregate_type, aggregate_id, seq, event_id)
    VALUES (consumer, dead.type, dead.id, 1, event_id)
    ON CONFLICT ON CONSTRAINT inbox_position_pkey DO UPDATE
    SET seq = excluded.seq, event_id = excluded.event_id, changed_at = now()
    WHERE inbox_position.seq < 1;
  ELSIF dead.seq > 1 THEN
    UPDATE {schema}.inbox_position p
    SET seq = dead.seq, event_id = inbox_discard.event_id, changed_at = now()
    WHERE p.consumer = inbox_discard.consumer AND p.aggregate_type = dead.type AND p.aggregate_id = dead.id
      AND p.seq = dead.seq - 1;

    IF NOT FOUND AND NOT EXISTS (
      SELECT
      FROM {schema}.inbox_position p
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
  inbox   regclass := pg_typeof(NULL::{schema}.inbox)::text;
  horizon regclass := pg_typeof(NULL::{schema}.inbox_horizon)::text;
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
