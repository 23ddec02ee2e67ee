-- Running a handler under a lease from dispatch_leases(). Only a handler that has returned can complete its events.
--
--   BEGIN; begin_lease(lease); handler; finish_lease(lease); COMMIT
--   CALL end_lease(lease, outcome, ..)       after a rollback
--
-- Call the procedures outside a transaction. Their first COMMIT lets them choose the isolation level. They commit again
-- before they reply, so a client that goes silent holds no lock.

-- Fails a commit between begin_lease() and finish_lease().
CREATE FUNCTION {schema}.queue_refuse_commit()
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  RAISE EXCEPTION 'a handler must not commit its transaction'
    USING ERRCODE = 'PB013',
    HINT = 'The worker commits after the handler has returned. Use a savepoint for a nested transaction.';
END $body$;

-- Call this first in the handler's transaction. Its row lock keeps the lease for as long as that transaction is open.
--
-- Only a commit after finish_lease() can succeed. This function therefore writes the outcome at once, which saves a second update.
CREATE FUNCTION {schema}.begin_lease(lease text)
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
  UPDATE {schema}.queue_lease s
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
  EXECUTE $guard$DECLARE postbox_handler NO SCROLL CURSOR WITH HOLD FOR SELECT {schema}.queue_refuse_commit()$guard$;

  RETURN true;
END $body$;

-- For a handler that has made its transaction read-only. That setting ends with the worker's savepoint, which the commit
-- releases before it runs the query of a holdable cursor. If that query fails, so does the commit.
CREATE FUNCTION {schema}.queue_finish_at_commit(lease text)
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
  EXECUTE $cursor$DECLARE postbox_finish NO SCROLL CURSOR WITH HOLD FOR SELECT {schema}.finish_lease($cursor$
    || quote_literal(lease) || ')';
END $body$;

-- Call this after the handler has returned, and then commit. Returns true, or raises an error if the handler's
-- transaction has ended.
CREATE FUNCTION {schema}.finish_lease(lease text)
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
    FROM {schema}.queue_lease s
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
    PERFORM {schema}.queue_finish_at_commit(lease);
    RETURN true;
  ELSIF current_setting('search_path') <> current_setting('postbox.search_path', true) THEN
    -- The session gets its own path back. Deferred triggers still need the handler's.
    path := current_setting('search_path');
    PERFORM set_config('search_path', current_setting('postbox.search_path'), false);
    PERFORM set_config('search_path', path, true);
  END IF;

  UPDATE {schema}.queue_lease s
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

-- Locks a lease that has no outcome yet, and returns its row's address, or null if there is no such lease. A
-- transaction that still holds the lease has lost its client, so its session is terminated.
CREATE FUNCTION {schema}.queue_seize(lease uuid)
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
      FROM {schema}.queue_lease s
      WHERE s.id = lease AND s.state = 'open'
      FOR UPDATE;
      RETURN address;
    EXCEPTION WHEN lock_not_available THEN
      PERFORM {schema}.queue_terminate(s.xmax)
      FROM {schema}.queue_lease s
      WHERE s.id = lease AND s.state = 'open';
    END;
  END LOOP;

  RAISE EXCEPTION 'another transaction still holds lease %', lease
    USING ERRCODE = 'lock_not_available';
END $body$;

-- Call this after the rollback, or after closing the handler's connection. It does nothing if the lease has an outcome
-- already. The outcomes are:
--
--   failed     uses an attempt
--   deferred   uses none; the events are due again after `seconds`
--   dead       makes the event dead at once
--   unhandled  the worker has no handler; it counts as `failed` unless the consumer lists its event types
--   ended      the handler ended the transaction, so the events are dead
CREATE PROCEDURE {schema}.end_lease(lease text, outcome text, reason text, seconds double precision)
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

  address := {schema}.queue_seize(lease::uuid);

  UPDATE {schema}.queue_lease s
  SET state = outcome,
    error = left(coalesce(reason, 'the handler gave no reason'), 4000),
    ended_at = clock_timestamp(),
    retry_at = clock_timestamp() + seconds * interval '1 s'
  WHERE s.ctid = address;
  COMMIT;
END $body$;

-- For a handler that is still running: has its transaction been rolled back, or has its lease ended?
CREATE PROCEDURE {schema}.check_lease(lease text, INOUT is_lost boolean DEFAULT NULL)
LANGUAGE plpgsql
AS $body$
BEGIN
  COMMIT;
  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  SET LOCAL enable_seqscan = off;

  -- The handler's transaction holds the row's lock. If the lock is free, that transaction has been rolled back.
  PERFORM
  FROM {schema}.queue_lease s
  WHERE s.id = lease::uuid AND s.state = 'open'
  FOR UPDATE SKIP LOCKED;

  is_lost := FOUND OR NOT EXISTS (
    SELECT
    FROM {schema}.queue_lease s
    WHERE s.id = lease::uuid AND s.state = 'open');
  COMMIT;
END $body$;
