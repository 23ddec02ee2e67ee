-- How the queue uses the inbox, in which a receiver records each event when it arrives.

-- Like accept_all(), and stores the events' digests. Raises PB015 if the inbox has another digest for one of the ids.
-- The receiver then compares the two, and repeats the batch with a new id for each event that is no duplicate.
CREATE FUNCTION {schema}.queue_accept(consumer text, event_ids uuid[], digests bigint[])
RETURNS uuid[]
LANGUAGE plpgsql
SET enable_seqscan = off
AS $body$
#variable_conflict use_variable
DECLARE
  fresh uuid[];
BEGIN
  INSERT INTO {schema}.inbox (event_id, consumer, digest)
  SELECT m.event_id, consumer, m.digest
  FROM (SELECT unnest(event_ids) AS event_id, unnest(digests) AS digest) m
  ORDER BY m.event_id;

  RETURN event_ids;
EXCEPTION WHEN unique_violation THEN
  WITH accepted AS (
    INSERT INTO {schema}.inbox AS i (event_id, consumer, digest)
    SELECT m.event_id, consumer, m.digest
    FROM unnest(event_ids, digests) m (event_id, digest)
    ORDER BY m.event_id
    ON CONFLICT DO NOTHING
    RETURNING i.event_id)
  SELECT coalesce(array_agg(a.event_id), '{}') INTO fresh
  FROM accepted a;

  -- The last condition selects the id's partition.
  PERFORM
  FROM unnest(event_ids, digests) m (event_id, digest)
  WHERE m.digest <> (
    SELECT i.digest
    FROM {schema}.inbox i
    WHERE i.event_id = m.event_id
      AND i.consumer = consumer
      AND get_byte(uuid_send(i.event_id), 2) >> 5 = get_byte(uuid_send(m.event_id), 2) >> 5);

  IF FOUND THEN
    RAISE EXCEPTION 'the inbox has one of these ids for another event'
      USING ERRCODE = 'PB015';
  END IF;
  RETURN fresh;
END $body$;

-- An event can wait for longer than the inbox keeps its id, so the retention starts again when it leaves the queue.
CREATE FUNCTION {schema}.queue_renew()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $body$
BEGIN
  UPDATE {schema}.inbox i
  SET accepted_at = now()
  WHERE i.event_id = OLD.event_id
    AND i.consumer = OLD.consumer
    AND i.accepted_at < now() - least({schema}.inbox_retention() / 2, interval '1 day');

  INSERT INTO {schema}.inbox (event_id, consumer, accepted_at, digest)
  VALUES (OLD.event_id, OLD.consumer, now(), OLD.digest)
  ON CONFLICT DO NOTHING;

  RETURN NULL;
END $body$;

CREATE TRIGGER queue_renew AFTER DELETE ON {schema}.queue
FOR EACH ROW
WHEN (OLD.state = 'suspect' OR OLD.state = 'new' AND OLD.received_at < now() - interval '1 hour')
EXECUTE FUNCTION {schema}.queue_renew();

-- For a handler that records its own event, with accept() or an INSERT. It would find the receiver's row, and skip the
-- event. Its first insert therefore replaces that row. To any other transaction, the event stays a duplicate.
CREATE FUNCTION {schema}.queue_readmit()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
AS $body$
DECLARE
  address tid := current_setting('postbox.lease_row');
  lease   record;
BEGIN
  SELECT s.consumer, s.lanes, s.firsts, s.lasts INTO lease
  FROM {schema}.queue_lease s
  WHERE s.ctid = address;

  IF lease.consumer IS DISTINCT FROM NEW.consumer THEN
    RETURN NEW;
  END IF;

  PERFORM
  FROM unnest(lease.lanes, lease.firsts, lease.lasts) run (lane, first, last)
  WHERE NEW.event_id IN (
    SELECT e.event_id
    FROM {schema}.queue e
    WHERE e.consumer = lease.consumer AND e.lane = run.lane AND e.id BETWEEN run.first AND run.last)
  LIMIT 1;

  -- A row from this transaction has its start time.
  IF FOUND THEN
    DELETE FROM {schema}.inbox i
    WHERE i.event_id = NEW.event_id AND i.consumer = NEW.consumer AND i.accepted_at <> now()
    RETURNING i.digest INTO NEW.digest;
  END IF;
  RETURN NEW;
END $body$;

-- begin_lease() and complete() set this for the handler's transaction.
CREATE TRIGGER queue_readmit BEFORE INSERT ON {schema}.inbox
FOR EACH ROW
WHEN (current_setting('postbox.lease_row', true) <> '')
EXECUTE FUNCTION {schema}.queue_readmit();
