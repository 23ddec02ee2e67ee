-- compatible-from: 4
-- Writers no longer wait for each other's commits in order to notify the relay. It locks no table.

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
