-- compatible-from: 1
-- checksum: 5154019171b7c82a
-- The receiver's position in each topic, and the rules by which it finds an event's fields. The PostgreSQL migration with this
-- name explains both. This one also stores events above max_allowed_packet, and releases early events in steps.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

ALTER TABLE {schema}.queue_consumer
  ADD COLUMN recognition    varbinary(16) NOT NULL DEFAULT 'legacy',
  ADD COLUMN id_field       blob,
  ADD COLUMN ids_changed_us bigint;

CREATE TABLE {schema}.queue_topic (
  consumer  varbinary(255)  NOT NULL,
  topic     varbinary(2048) NOT NULL,
  revision  bigint          NOT NULL DEFAULT 0,
  broker    text,
  position  mediumtext,
  stored_in text,
  notice    text,
  notice_us bigint,
  PRIMARY KEY (consumer, topic)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The key finds an event that has stayed for longer than its row in the inbox.
ALTER TABLE {schema}.queue
  ADD COLUMN is_in_pieces boolean NOT NULL DEFAULT FALSE,
  ADD CONSTRAINT queue_pieces_stay_dead CHECK (NOT is_in_pieces OR state IN ('dead', 'skipped', 'early', 'discarded')),
  ADD KEY queue_event_id (event_id);

-- The headers and the payload of a dead event that no statement can carry. `postbox events retry` joins them.
CREATE TABLE {schema}.queue_piece (
  consumer varbinary(255) NOT NULL,
  event_id binary(16)     NOT NULL,
  part     varbinary(7)   NOT NULL,                               -- `headers` or `payload`
  number   int            NOT NULL,
  bytes    mediumblob     NOT NULL,
  PRIMARY KEY (consumer, event_id, part, number)
) ENGINE = InnoDB;

DELIMITER ;;

-- install: queue_promote_some ec9af1c15fb9046d
-- install: queue_retry_early cf8aa7b18eb457f5

DELIMITER ;
