-- The protocol for workers in plain SQL. It can share a queue with workers that use dispatch_leases().
--
--   take(consumer, max)                        in a transaction of its own; returns events and their lease
--   BEGIN; complete(lease); handler; COMMIT    at any isolation level
--   fail(lease, error) or defer(lease, ..)     after a rollback; or pause_consumer(), in pauses.sql

-- Leases up to `max` events, from the lanes that have been due for longest. Apply them in the order returned, in one
-- transaction.
CREATE FUNCTION {schema}.take(consumer text, max integer DEFAULT 1)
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
  policy {schema}.queue_consumer;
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
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(consumer)
      USING ERRCODE = 'PB011',
      HINT = 'Use the name of a table [receive.NAME], and run `postbox migrate` with that configuration.';
  END IF;

  -- The handler's commit flushes this transaction too. If a server crash loses it, the next take() repeats its work.
  PERFORM set_config('synchronous_commit', 'off', true);

  IF policy.is_new OR policy.may_replace IS NOT NULL OR policy.regroup_from IS NOT NULL THEN
    policy.is_paused := NOT {schema}.queue_admit(consumer) OR policy.is_paused;
  END IF;

  PERFORM {schema}.queue_settle(consumer);
  PERFORM {schema}.queue_drop_kept(consumer);

  IF random() < 0.01 THEN
    PERFORM {schema}.queue_expire(consumer);
  END IF;

  IF policy.is_paused OR policy.handler_paused_until > now() OR {schema}.queue_is_copy() THEN
    RETURN;
  END IF;

  IF policy.event_types IS NOT NULL THEN
    types := {schema}.queue_types_of(consumer, NULL);
  END IF;

  late := ARRAY(SELECT * FROM {schema}.queue_returning(consumer, types, NULL));

  IF late <> '{}' THEN
    IF NOT {schema}.queue_inherit_page(consumer, late) THEN
      RETURN;
    END IF;

    PERFORM {schema}.queue_return(consumer, late, max);
  END IF;

  IF policy.rate IS NOT NULL THEN
    room := least(room, ({schema}.queue_allowance(consumer, policy.rate)).events);
  END IF;

  IF room > 0 THEN
    RETURN QUERY
    SELECT w.lease, (w.event).event_id, (w.event).event_type, (w.event).aggregate_type, (w.event).aggregate_id,
      (w.event).aggregate_seq, (w.event).schema_version, (w.event).content_type, (w.event).headers, (w.event).payload,
      (w.event).topic, (w.event).attempts, (w.event).received_at
    FROM {schema}.queue_walk_lanes(policy, NULL, 1, '{}', 1, room, '-infinity', types, late, NULL) w;
    GET DIAGNOSTICS taken = ROW_COUNT;
  END IF;

  IF policy.rate IS NOT NULL THEN
    PERFORM {schema}.queue_spend(consumer, policy.rate, taken);
  END IF;
END $body$;

-- Call this first in the handler's transaction. The lease's events count as applied if that transaction commits, and
-- the row lock keeps the lease for as long as the handler runs. Raises an error if the lease has ended, so that the
-- effect cannot commit.
CREATE FUNCTION {schema}.complete(lease uuid)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
DECLARE
  taker   xid8;
  address text;
  repeats boolean;
BEGIN
  UPDATE {schema}.queue_lease s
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

-- Call this after the rollback. Returns false if the lease had already ended, perhaps because a commit that seemed to
-- fail succeeded.
CREATE FUNCTION {schema}.fail(lease uuid, error text)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
BEGIN
  UPDATE {schema}.queue_lease s
  SET state = 'failed', error = left(coalesce(fail.error, 'the handler failed'), 4000)
  WHERE s.id = lease AND s.state = 'open';

  RETURN FOUND;
END $body$;

-- Like fail(), but uses no attempt. The events are due again after `seconds`.
CREATE FUNCTION {schema}.defer(lease uuid, seconds double precision, reason text DEFAULT NULL)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
BEGIN
  IF (seconds BETWEEN 0 AND 2592000) IS NOT TRUE THEN
    RAISE EXCEPTION 'seconds is %, but must be 0 to 2592000 (30 days)', seconds
      USING ERRCODE = 'PB012';
  END IF;

  UPDATE {schema}.queue_lease s
  SET state = 'deferred', retry_at = clock_timestamp() + seconds * interval '1 s', error = left(reason, 4000)
  WHERE s.id = lease AND s.state = 'open';

  RETURN FOUND;
END $body$;
