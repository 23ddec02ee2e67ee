-- compatible-from: 4
-- Replaces the outbox's four check constraints and its trigger `wake` with checks in the trigger `guard`, which makes an
-- INSERT cheaper. Lets a commit succeed if a trigger's ASSERT fails while commit order renumbers its events.
-- It reads and rewrites no row. It also describes the tables.

-- A comment may have to wait for a vacuum, so these come before the locks that others wait for.
COMMENT ON TABLE {schema}.outbox IS
  'postbox: events that applications have published. The relay removes them after the retention period.';
COMMENT ON TABLE {schema}.cursor IS
  'postbox: how far each stream has delivered the outbox.';
COMMENT ON TABLE {schema}.held IS
  'postbox: the state of failed, waiting and delayed events.';
COMMENT ON TABLE {schema}.lease IS
  'postbox: which relay serves each shard of a stream.';
COMMENT ON TABLE {schema}.relay IS
  'postbox: the relays that are running.';
COMMENT ON TABLE {schema}.act IS
  'postbox: the log of operations on the outbox, such as retries and discards.';
COMMENT ON TABLE {schema}.sequence IS
  'postbox: the last aggregate_seq of each aggregate. Its rows must stay.';

CREATE FUNCTION {schema}.require_valid(event {schema}.outbox, schema_name text, partition text)
RETURNS void
LANGUAGE plpgsql
AS $body$
DECLARE
  violated text := CASE
    -- An event's age cannot be computed from infinity.
    WHEN NOT isfinite(event.created_at) THEN 'outbox_created_at_finite'
    WHEN jsonb_typeof(event.headers) <> 'object' THEN 'outbox_headers_object'
    WHEN '' IN (event.aggregate_type, event.event_type, event.destination) THEN 'outbox_names_not_empty'
    WHEN event.payload IS NOT NULL AND event.payload_binary IS NOT NULL THEN 'outbox_one_payload'
  END;
BEGIN
  IF violated IS NOT NULL THEN
    RAISE check_violation USING
      MESSAGE = format('new row for relation "%s" violates check constraint "%s"', partition, violated),
      HINT = 'The aggregate type, the event type and the destination must not be empty, headers must be a JSON object, '
        'created_at must be finite, and only one of payload and payload_binary may be set.',
      CONSTRAINT = violated, SCHEMA = schema_name, TABLE = partition;
  END IF;
END $body$;

CREATE FUNCTION {schema}.guard_update()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
BEGIN
  PERFORM {schema}.require_valid(NEW, TG_TABLE_SCHEMA, TG_TABLE_NAME);
  RETURN NULL;
END $body$;

CREATE OR REPLACE FUNCTION {schema}.install_guard()
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = '1500ms'
AS $body$
BEGIN
  EXECUTE format('CREATE OR REPLACE TRIGGER guard AFTER INSERT ON %1$s.outbox FOR EACH ROW
    EXECUTE FUNCTION %1$s.guard(%2$s)',
    $name${schema}$name$, {schema}.bin() / 6 * 6);
END $body$;

CREATE OR REPLACE FUNCTION {schema}.commit_order_source(bin integer)
RETURNS text
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN replace(replace($body$
DECLARE
  -- Reading this many events of other transactions costs about as much as renumbering a few.
  others_max CONSTANT integer := 1000;

  last_id bigint := coalesce(pg_sequence_last_value($name$$schema.outbox_id_seq$name$), 0);
  is_late boolean := $schema.commit_order_is_late($bin);

  may_be_overtaken boolean;
BEGIN
  IF last_id < NEW.id OR last_id = NEW.id AND NOT is_late THEN
    RETURN NULL;
  END IF;

  -- At a higher level, an overtaken UPDATE fails by itself, and reading could cause a serialization failure.
  may_be_overtaken := current_setting('transaction_isolation') LIKE 'read %';

  -- The usual case: a single event, followed by a few of other aggregates.
  IF may_be_overtaken AND NOT is_late AND last_id - NEW.id <= others_max THEN
    PERFORM
    FROM $schema.outbox_$bin o
    WHERE o.id > NEW.id AND (o.txid = NEW.txid OR o.aggregate_id = NEW.aggregate_id)
    ORDER BY o.id
    LIMIT 1;

    IF NOT FOUND THEN
      RETURN NULL;
    END IF;
  END IF;

  DECLARE
    -- The first call checks all of the transaction's events, and stores here how far it got.
    progress   CONSTANT text := 'postbox.ordered_' || TG_RELID;
    checked_to bigint := coalesce(nullif(current_setting(progress, true), '')::bigint, 0);

    own_rows      tid[];
    own_row       tid;
    first_id      bigint;
    needs_new_ids boolean;
  BEGIN
    IF NEW.id <= checked_to THEN
      RETURN NULL;
    END IF;

    IF may_be_overtaken THEN
      SELECT array_agg(own.ctid ORDER BY own.id), min(own.id)
      INTO own_rows, first_id
      FROM (
        SELECT o.ctid, o.id
        FROM $schema.outbox_$bin o
        WHERE (o.txid, o.id) > (pg_current_xact_id(), checked_to) AND o.txid <= pg_current_xact_id()
        ORDER BY o.txid, o.id
      ) own;

      needs_new_ids := is_late OR last_id - first_id + 1 - cardinality(own_rows) > others_max;
      IF NOT needs_new_ids THEN
        PERFORM
        FROM (
          SELECT o.id, o.aggregate_type, o.aggregate_id, o.txid = NEW.txid AS is_own
          FROM $schema.outbox_$bin o
          WHERE o.id >= first_id AND o.id <= last_id
          ORDER BY o.id
        ) e
        GROUP BY e.aggregate_type, e.aggregate_id
        HAVING min(e.id) FILTER (WHERE e.is_own) < max(e.id) FILTER (WHERE NOT e.is_own);

        needs_new_ids := FOUND;
      END IF;
    END IF;

    IF needs_new_ids OR is_late THEN
      BEGIN
        -- One UPDATE of all rows would not allocate their ids in order.
        FOREACH own_row IN ARRAY coalesce(own_rows, '{}') LOOP
          UPDATE $schema.outbox o
          SET id = DEFAULT
          WHERE o.bin = $bin AND o.ctid = own_row
          RETURNING o.id INTO STRICT last_id;
        END LOOP;

        -- Transactions in the newer partition do not see these events. Skipping ids makes them renumber anyway.
        -- The partition may also have changed during the loop.
        IF $schema.commit_order_is_late($bin) THEN
          PERFORM nextval($name$$schema.outbox_id_seq$name$)
          FROM generate_series(0, others_max);
        END IF;
      EXCEPTION WHEN OTHERS OR assert_failure THEN
        RAISE WARNING 'postbox: the events of this transaction may be sent out of commit order: %', SQLERRM
          USING HINT = 'Allow an UPDATE of outbox.id at the commit, or lock the aggregate before you publish.';
      END;
    END IF;

    PERFORM set_config(progress, last_id::text, true);
    RETURN NULL;
  END;
END
$body$, '$bin', bin::text), '$schema', $name${schema}$name$);

-- guard() runs as its owner, who must be able to call the new function even if another role migrates.
DO $body$
DECLARE
  guard_owner regrole := (
    SELECT proowner
    FROM pg_catalog.pg_proc
    WHERE oid = $name${schema}.guard()$name$::regprocedure);
BEGIN
  EXECUTE format('ALTER FUNCTION %s.require_valid OWNER TO %s', $name${schema}$name$, guard_owner);
  EXECUTE format('ALTER FUNCTION %s.guard_update OWNER TO %s', $name${schema}$name$, guard_owner);
END $body$;

-- Each partition's function keeps its owner and its trigger.
DO $body$
DECLARE
  first_bin integer := {schema}.bin() / 6 * 6;
  routine   regprocedure;
BEGIN
  FOR bin IN first_bin..first_bin + 5 LOOP
    routine := to_regprocedure(format('%s.commit_order_%s()', $name${schema}$name$, bin));
    CONTINUE WHEN routine IS NULL;

    EXECUTE format('CREATE OR REPLACE FUNCTION %s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
      SET search_path = pg_catalog, pg_temp
      SET plan_cache_mode = force_generic_plan
      SET enable_seqscan = off
      SET enable_sort = off
      SET jit = off
      AS %L', routine, {schema}.commit_order_source(bin));
  END LOOP;
END $body$;

-- Writers queue behind a waiting lock, so each try waits just long enough to make autovacuum give way.
DO $body$
DECLARE
  usual_timeout text := current_setting('lock_timeout');
BEGIN
  PERFORM set_config('lock_timeout', '1500ms', true);

  FOR attempt IN 1..4 LOOP
    BEGIN
      LOCK TABLE {schema}.outbox;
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
    -- A lone event lets the next writer notify too, so the relay need not look again. After two events within 20 ms, all
    -- writers skip for 20 ms. An assignment costs less than PERFORM.
    ignored := setval($name${schema}.wake$name$, CASE WHEN at_ms < skip_until + 20 THEN at_ms + 20 ELSE at_ms - 1 END)::text
      || pg_notify(TG_TABLE_SCHEMA, '')::text;
  END IF;

  RETURN NULL;
END $body$;

DO $body$
BEGIN
  PERFORM {schema}.install_guard();
END $body$;

CREATE TRIGGER guard_update AFTER UPDATE ON {schema}.outbox
FOR EACH ROW
EXECUTE FUNCTION {schema}.guard_update();

DROP TRIGGER IF EXISTS wake ON {schema}.outbox;

ALTER TABLE {schema}.outbox
  DROP CONSTRAINT IF EXISTS outbox_names_not_empty,
  DROP CONSTRAINT IF EXISTS outbox_one_payload,
  DROP CONSTRAINT IF EXISTS outbox_headers_object,
  DROP CONSTRAINT IF EXISTS outbox_created_at_finite;
