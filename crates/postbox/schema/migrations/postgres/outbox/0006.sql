-- compatible-from: 4
-- Lets the relays of a stream compare their destinations. Relays that do not know this column leave it alone.

-- Relays queue behind a waiting ALTER TABLE, so each try waits only briefly for the lock.
DO $body$
DECLARE
  usual_timeout text := current_setting('lock_timeout');
BEGIN
  PERFORM set_config('lock_timeout', '1500ms', true);

  FOR attempt IN 1..4 LOOP
    BEGIN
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

ALTER TABLE {schema}.lease ADD COLUMN IF NOT EXISTS destinations text;
