-- compatible-from: 4
-- checksum: 8af38f139b72b46f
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

-- guard() runs as its owner, who must be able to call the new function even if another role migrates.
DO $body$
DECLARE
  guard_owner regrole := (
    SELECT proowner
    FROM pg_catalog.pg_proc
    WHERE oid = to_regprocedure($name${schema}.guard()$name$));
BEGIN
  IF guard_owner IS NOT NULL THEN
    EXECUTE format('ALTER FUNCTION %s.require_valid OWNER TO %s', $name${schema}$name$, guard_owner);
    EXECUTE format('ALTER FUNCTION %s.guard_update OWNER TO %s', $name${schema}$name$, guard_owner);
  END IF;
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

CREATE TRIGGER guard_update AFTER UPDATE ON {schema}.outbox
FOR EACH ROW
EXECUTE FUNCTION {schema}.guard_update();

DROP TRIGGER IF EXISTS wake ON {schema}.outbox;

ALTER TABLE {schema}.outbox
  DROP CONSTRAINT IF EXISTS outbox_names_not_empty,
  DROP CONSTRAINT IF EXISTS outbox_one_payload,
  DROP CONSTRAINT IF EXISTS outbox_headers_object,
  DROP CONSTRAINT IF EXISTS outbox_created_at_finite;
