-- compatible-from: 1
-- checksum: 9894763c2a8bb1dd
-- The consumers' declarations, and the events that they have ignored. It needs version 3 of the inbox.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Earlier versions have not recorded what expired. If a consumer has fewer ids than it has received events, assume that
-- everything beyond the retention has. Assume the same where counting would hold up the migration.
INSERT IGNORE INTO {schema}.inbox_horizon (consumer, forgotten_until)
SELECT consumer, utc_timestamp() - INTERVAL {schema}.inbox_retention() DAY
FROM {schema}.queue_receiver r
WHERE r.received > 100000 OR r.received > (
  SELECT count(*)
  FROM {schema}.inbox i
  WHERE i.consumer = r.consumer);

-- The existing consumers get the revision 0, and new ones 1.
ALTER TABLE {schema}.queue_consumer
  ADD COLUMN renamed_to varbinary(255),
  ADD COLUMN revision   bigint NOT NULL DEFAULT 0;

ALTER TABLE {schema}.queue_consumer
  ALTER COLUMN revision SET DEFAULT 1,
  ALTER COLUMN refuses_commit SET DEFAULT FALSE;

ALTER TABLE {schema}.queue
  ADD COLUMN conflicts bigint NOT NULL DEFAULT 0,
  ADD COLUMN digest    bigint;

-- What each process has declared about a consumer. The consumer gets whatever any declaration asks for, so an old
-- replica takes nothing away from a new one.
CREATE TABLE {schema}.queue_declaration (
  consumer      varbinary(255) NOT NULL,
  declarer      binary(16)     NOT NULL,  -- random for each process; a worker uses its id
  kind          varbinary(8)   NOT NULL,  -- `file`, `option` (--consumer), `worker` or `sql`
  options       mediumtext     NOT NULL,  -- a JSON object; see declare_consumer()
  declared_us   bigint         NOT NULL,
  first_us      bigint         NOT NULL,  -- when any process first declared these options
  live_until_us bigint         NOT NULL,  -- a relay extends this; a worker's heartbeats count too
  replaced_us   bigint,                   -- since when its process is gone, while another runs
  lapsed_us     bigint,

  PRIMARY KEY (consumer, declarer)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The events in the inbox that were passed over because of their type. Such an event is no duplicate once the consumer
-- wants its type. A relay or a receiver deletes a row after the inbox's retention.
CREATE TABLE {schema}.queue_ignored (
  consumer   varbinary(255)  NOT NULL,
  event_id   binary(16)      NOT NULL,
  event_type varbinary(1020) NOT NULL,  -- its first 255 characters
  ignored_at datetime(6)     NOT NULL,

  PRIMARY KEY (consumer, event_id),
  KEY queue_ignored_type (consumer, event_type, ignored_at),
  KEY queue_ignored_age (ignored_at)
) ENGINE = InnoDB;

DELIMITER ;;

-- install: queue_check_option
-- install: declare_consumer
-- install: queue_finish 2507c27931ee5e53
-- install: queue_find_lost 78caa6738d5466d1
-- install: dispatch_leases
-- install: queue_count_conflict 40741c25deedb440
-- install: queue_timeout_hint d295bd522826da2e
-- install: queue_predict_death
-- install: fail_lease

DELIMITER ;
