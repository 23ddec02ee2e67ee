-- compatible-from: 1
-- checksum: f801277706495e81
-- Consumers that need no configuration file. A stream without a sink delivers each event to every subscribed consumer.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Null for a consumer that has never subscribed.
ALTER TABLE {schema}.queue_consumer
  ADD COLUMN is_subscribed boolean;

DELIMITER ;;

-- install: subscribe
-- install: unsubscribe 12883a91c09bffa2

DELIMITER ;
