-- The triggers on `outbox` and `held`:
--
--   forget                       resets the relays' state after a TRUNCATE of the outbox
--   guard                        rejects invalid rows and those that no relay would read, and notifies an idle relay
--   guard_update                 rejects an update that makes a row invalid
--   first_failure, next_failure  keep the recent failures of a held event

-- The Unix time, in milliseconds, before which no writer needs to notify. The sequence is logged, because an unlogged
-- one can be unreadable on a promoted standby, and every INSERT would then fail.
CREATE SEQUENCE {schema}.wake;

-- A TRUNCATE of the outbox abandons its events. With RESTART IDENTITY, their ids are used again, and neither a cursor
-- nor a held row may mistake the new events for the old ones. Retention truncates single partitions, which does not
-- fire this trigger.
CREATE FUNCTION {schema}.forget()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  -- The last id that the sequence has allocated.
  drawn bigint := (
    SELECT CASE WHEN is_called THEN last_value ELSE last_value - 1 END
    FROM {schema}.outbox_id_seq);
BEGIN
  -- The function runs as its owner, and another role could attach it to a table of its own.
  IF TG_RELID <> $name${schema}.outbox$name$::regclass THEN
    RETURN NULL;
  END IF;

  -- The new epoch keeps relays from settling the events that they have already read.
  UPDATE {schema}.lease
  SET epoch = epoch + 1, owner = NULL, until = NULL;

  DELETE FROM {schema}.held;

  UPDATE {schema}.cursor
  SET id_floor = least(id_floor, drawn), max_id = least(max_id, drawn)
  WHERE greatest(id_floor, max_id) > drawn;

  RETURN NULL;
END $body$;

CREATE TRIGGER forget AFTER TRUNCATE ON {schema}.outbox
FOR EACH STATEMENT
EXECUTE FUNCTION {schema}.forget();

-- Raises an error unless the row is valid, as the check constraint of that name would.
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

-- Does all that an INSERT needs, because PostgreSQL would parse each CHECK constraint and each WHEN condition again for
-- every statement. It runs as its owner, so writers need no privilege on the sequence `wake`.
--
-- It rejects invalid rows, and those that no relay would ever read. Relays find rows by txid and bin, so a writer that
-- supplies its own values, for example by copying an old row, would commit an event that counts as published and is never
-- sent. The trigger's argument is the lowest bin of the current generation.
--
-- It then notifies the channel that has the schema's name.
CREATE FUNCTION {schema}.guard()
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

-- Creates the trigger `guard` for the current generation of partitions. `postbox rebase` and `postbox repair` call it.
-- New writers queue behind a waiting CREATE TRIGGER, so it waits just long enough to make autovacuum give way.
CREATE FUNCTION {schema}.install_guard()
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = '1500ms'
AS $body$
BEGIN
  EXECUTE format('CREATE OR REPLACE TRIGGER guard AFTER INSERT ON %1$s.outbox FOR EACH ROW
    EXECUTE FUNCTION %1$s.guard(%2$s)',
    $name${schema}$name$, {schema}.bin() / 6 * 6);
END $body$;

CREATE TRIGGER guard AFTER INSERT ON {schema}.outbox
FOR EACH ROW
EXECUTE FUNCTION {schema}.guard(0);

-- The lowest valid bin is 0 only in generation 0. This call gives the trigger that of the current generation.
DO $body$
BEGIN
  PERFORM {schema}.install_guard();
END $body$;

-- Checks a row that an operator corrects. It runs as its owner, who may call require_valid().
CREATE FUNCTION {schema}.guard_update()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
BEGIN
  PERFORM {schema}.require_valid(NEW, TG_TABLE_SCHEMA, TG_TABLE_NAME);
  RETURN NULL;
END $body$;

-- With a list of columns, PostgreSQL would refuse to change their types.
CREATE TRIGGER guard_update AFTER UPDATE ON {schema}.outbox
FOR EACH ROW
EXECUTE FUNCTION {schema}.guard_update();

-- Appends a line break and a JSON object to held.history, and keeps its last 8,000 characters.
CREATE FUNCTION {schema}.record_failure()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $body$
BEGIN
  NEW.history := right(
    concat(NEW.history, chr(10), json_build_object(
      'at', (date_part('epoch', clock_timestamp()) * 1000000)::bigint,
      'attempts', NEW.attempts,
      'state', NEW.state,
      'relay', NEW.relay,
      'error', left(NEW.error, 300))),
    8000);

  RETURN NEW;
END $body$;

-- The conditions of these two triggers keep delayed, waiting and published rows from calling a function.
CREATE TRIGGER first_failure BEFORE INSERT ON {schema}.held
FOR EACH ROW
WHEN (NEW.state IN ('retry', 'dead') AND NEW.error IS NOT NULL AND NEW.history IS NULL)
EXECUTE FUNCTION {schema}.record_failure();

CREATE TRIGGER next_failure BEFORE UPDATE ON {schema}.held
FOR EACH ROW
WHEN (NEW.state IN ('retry', 'dead')
  AND NEW.error IS NOT NULL
  AND (NEW.state, NEW.attempts, NEW.error) IS DISTINCT FROM (OLD.state, OLD.attempts, OLD.error))
EXECUTE FUNCTION {schema}.record_failure();
