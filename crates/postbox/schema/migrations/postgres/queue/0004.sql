-- compatible-from: 1
-- checksum: 1f917ac43fa439c5
-- Consumers that need no configuration file. A stream without a sink delivers each event to every subscribed consumer.

-- Null for a consumer that has never subscribed.
ALTER TABLE {schema}.queue_consumer
  ADD COLUMN is_subscribed boolean;

-- install: subscribe
-- install: unsubscribe 93e7932544862714
