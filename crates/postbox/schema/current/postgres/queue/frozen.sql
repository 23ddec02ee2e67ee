-- Ends the transactions of a worker that is frozen: its process is stopped or its host is gone, but its connections are open.
--
-- A worker counts as frozen once it has been silent for its handlers' timeout and one more lease. Without a timeout, that takes
-- twelve leases. Another worker's heartbeat then terminates its sessions, which only the same login or a privileged one may
-- do. For other logins, begin_lease() sets the server's own timeouts.

-- How long a handler's transaction may last, or null if its worker has no timeout.
CREATE FUNCTION {schema}.queue_time_limit_ms(timeout_ms integer, lease_ms bigint)
RETURNS bigint
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT nullif($1, 0) + greatest($2, 3000)
$body$;

-- Terminates the session whose transaction `holder` has locked a lease for more than a second. Does nothing without the
-- privilege. It runs as the login, because the session belongs to the login, and not to a role that the login has set.
CREATE FUNCTION {schema}.queue_terminate(holder xid)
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

-- The open leases of the consumer's workers that have been frozen for at least `margin`.
CREATE FUNCTION {schema}.queue_frozen(consumer text, margin interval)
RETURNS TABLE (worker text, holder xid)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  frozen record;
BEGIN
  FOR frozen IN
    SELECT w.id, w.name
    FROM {schema}.queue_worker w
    JOIN {schema}.queue_consumer c ON c.consumer = consumer
    WHERE w.consumer = consumer
      AND w.timeout_ms IS NOT NULL
      AND w.seen_at < now() - margin
        - coalesce({schema}.queue_time_limit_ms(w.timeout_ms, c.lease_ms), 12 * greatest(c.lease_ms, 3000)) * interval '1 ms'
  LOOP
    RETURN QUERY
    SELECT frozen.name, s.xmax
    FROM {schema}.queue_lease s
    WHERE s.consumer = consumer AND s.worker = frozen.id AND concat(s.state) = 'open';
  END LOOP;
END $body$;
