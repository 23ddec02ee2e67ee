-- compatible-from: 1
-- checksum: a29bd1860a1c671a
-- The inbox tells two events with one id apart, and keeps the id of an event that is applied late. It needs version 3
-- of the inbox.

-- Earlier versions have not recorded what expired. If a consumer has fewer ids than it has received events, assume that
-- everything beyond the retention has. Assume the same where counting would hold up the migration.
WITH earlier AS (
  SELECT consumer
  FROM {schema}.queue_receiver r
  WHERE r.received > 100000 OR r.received > (
    SELECT count(*)
    FROM {schema}.inbox i
    WHERE i.consumer = r.consumer))
INSERT INTO {schema}.inbox_horizon (consumer, forgotten_until)
SELECT consumer, now() - {schema}.inbox_retention()
FROM earlier
ON CONFLICT DO NOTHING;

ALTER TABLE {schema}.queue
  ADD COLUMN digest bigint;

-- install: queue_accept f8ab6ff92e0ad461
-- install: queue_renew e34f60786eb0abe1

CREATE TRIGGER queue_renew AFTER DELETE ON {schema}.queue
FOR EACH ROW
WHEN (OLD.state = 'suspect' OR OLD.state = 'new' AND OLD.received_at < now() - interval '1 hour')
EXECUTE FUNCTION {schema}.queue_renew();

-- install: queue_readmit beee213d2c42eb9d

-- begin_lease() and complete() set this for the handler's transaction.
CREATE TRIGGER queue_readmit BEFORE INSERT ON {schema}.inbox
FOR EACH ROW
WHEN (current_setting('postbox.lease_row', true) <> '')
EXECUTE FUNCTION {schema}.queue_readmit();

-- install: queue_store
-- install: complete
