-- A copy of a database inherits its queued events, whose handlers may charge a card or send an email once more.

-- Whether relays refuse the outbox in this schema, because its cursor comes from another database or server.
-- Workers then get no events until `postbox rebase` or `postbox reset-copy`. It is false where no relay has stored a
-- cursor, as in a database that only consumes, or in a test's clone. It runs as its owner, who may read the cursor.
CREATE FUNCTION {schema}.queue_is_copy()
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

-- Every worker needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION {schema}.queue_is_copy() TO PUBLIC;
