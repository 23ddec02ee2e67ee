-- compatible-from: 1
-- checksum: af67dabbde4371c4
-- New types, new consumers, rates, and an event's recent failures.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Workers wait behind each ALTER, so a long transaction or a dump must make it fail soon.
SET @postbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = 2;

ALTER TABLE {schema}.queue_consumer
  ADD COLUMN is_new         boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN may_replace    varbinary(255),
  ADD COLUMN rate           varbinary(16),
  ADD COLUMN is_backfilling boolean NOT NULL DEFAULT FALSE;

ALTER TABLE {schema}.queue_counter
  ADD COLUMN late_at  datetime(6),
  ADD COLUMN paced_us bigint NOT NULL DEFAULT 0;

ALTER TABLE {schema}.queue_worker
  ADD COLUMN timeout_ms int,
  ADD COLUMN refused    mediumtext,
  ADD COLUMN rate       varbinary(16);

ALTER TABLE {schema}.queue_ignored
  ADD COLUMN consumers mediumblob;

ALTER TABLE {schema}.queue
  ADD COLUMN history      text,
  ADD COLUMN discarded_by text;

SET lock_wait_timeout = @postbox_lock_wait;

CREATE TABLE {schema}.queue_outage (
  consumer   varbinary(255)  NOT NULL,
  event_type varbinary(1020) NOT NULL,  -- its first 255 characters
  lanes      varbinary(256)  NOT NULL,  -- the lanes of those attempts, one after the other, until the type waits
  lane       binary(16)      NOT NULL,  -- with `id`, the event that has failed last
  id         bigint          NOT NULL,
  failed_at  datetime(6)     NOT NULL,
  since      datetime(6),               -- null until the type waits
  probe      binary(16),                -- the only lane that may run meanwhile
  probed_at  datetime(6),
  retried_at datetime(6),               -- the last probe with an event that had failed before

  PRIMARY KEY (consumer, event_type)
) ENGINE = InnoDB;

-- When the first event of each type arrived; see new_types.sql.
CREATE TABLE {schema}.queue_type (
  event_type varbinary(1020) NOT NULL PRIMARY KEY,
  first_at   datetime(6)     NOT NULL
) ENGINE = InnoDB;

-- The events of new types, for the consumers that do not exist yet. A relay deletes a row after an hour.
CREATE TABLE {schema}.queue_future (
  id             bigint      NOT NULL AUTO_INCREMENT PRIMARY KEY,  -- the order of delivery
  stored_at      datetime(6) NOT NULL,
  event_id       binary(16)  NOT NULL,
  lane           binary(16)  NOT NULL,
  digest         bigint      NOT NULL,
  aggregate_seq  bigint,
  schema_version int         NOT NULL,
  event_type     longtext    NOT NULL,
  topic          longtext    NOT NULL,
  aggregate_type longtext    NOT NULL,
  aggregate_id   longtext    NOT NULL,
  content_type   longtext    NOT NULL,
  headers        longtext,                                         -- null if the event was too large to be stored here
  payload        longblob,

  UNIQUE KEY queue_future_event_id (event_id),
  KEY queue_future_age (stored_at)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The types that the consumers know are old.
INSERT IGNORE INTO {schema}.queue_type (event_type, first_at)
SELECT CAST(listed.name AS binary), '1970-01-01'
FROM {schema}.queue_consumer c,
  JSON_TABLE(coalesce(c.event_types, '[]'), '$[*]' COLUMNS (name varchar(255) CHARACTER SET utf8mb4 PATH '$')) listed
UNION
SELECT i.event_type, '1970-01-01'
FROM {schema}.queue_ignored i
WHERE i.ignored_at > utc_timestamp(6) - INTERVAL 1 DAY;

DELIMITER ;;

-- install: queue_wants e52fdd357debf00f
-- install: queue_is_new_type 635675f4f0f2611d
-- install: queue_drop_type 53911e2e9105a614
-- install: queue_drop_kept c8b4c4eb01453203
-- install: queue_topic_pattern 1b5779ed0fe838dc
-- install: queue_latest_option a82aca3f988fd723
-- install: queue_may_replace 1b0ed1cf0cf2e68b
-- install: queue_find_older ae6a6557be9357fd
-- install: queue_admit fb8a3641d64c387a
-- install: queue_mark_overtaken df534d4d05d75599
-- install: queue_policy caa7660220e6acc3
-- install: queue_frozen b0c878dd708033d5
-- install: queue_find_holders 72c79887c564ae58
-- install: queue_kill 76109bcfce672181
-- install: end_lease 9b084458302748ea
-- install: end_frozen 70ceb33509f47081
-- install: queue_note_refusal 9ac30ba1ad333309
-- install: queue_find_takers 53f4d560548aa94e
-- install: queue_may_rest f5586d5d83c2a1c0
-- install: queue_next_resting d13c63c05d1132d5
-- install: queue_allowance 8df8d21c75fc726c
-- install: queue_spend ac9d83d225e54371
-- install: queue_wake 34f3e8599ba26579
-- install: queue_postpone 94f20c13bfe70091
-- install: queue_note_unhandled a060859cf7b453c8
-- install: queue_pass_over 9d89208b7f23b2dd
-- install: queue_returning 9336f8a89e4dea72
-- install: queue_return_lane 66678ce3b4ee14c0
-- install: queue_apply 1aac36f2d9817fbf
-- install: queue_close ec8422085ab4e0e8
-- install: queue_settle 3c1f65ef3d19b4be
-- install: queue_predict_death bc39d6f41f61d0f3
-- install: queue_heartbeat 763c83e249fa975f
-- install: queue_prepare_worker 6031b6a205a5ddec
-- install: queue_lease_due d6bbc4d7a8d53f68
-- install: queue_lease_run 6b8938b8ce5d2074
-- install: fail_lease 44fa7b64efe7ad22
-- install: queue_warnings dc9224c365121761
-- install: queue_mistakes 781df6b98d7e4110
-- install: subscribe b118263177c80226
-- install: queue_check_option ddc04d4173c5fe60
-- install: declare_consumer 2efed353cec3f995
-- install: set_consumer c0ec99c7fe574e7b

DELIMITER ;

-- Nothing has recorded whether newer events have overtaken those that have stepped aside.
UPDATE {schema}.queue_consumer c
STRAIGHT_JOIN {schema}.queue e FORCE INDEX (queue_state) ON e.consumer = c.consumer AND e.state = 'aside'
SET e.last_outcome = 'overtaken';

-- A value that only workers have set gives way to the latest one from SQL or a file, or else to the default. So do ten
-- attempts, which were the default.
UPDATE {schema}.queue_consumer c
SET c.attempts_max = coalesce((
  SELECT json_value(d.options, '$.attempts_max') + 0
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.attempts_max')
  ORDER BY d.declared_us DESC
  LIMIT 1
), 300)
WHERE c.attempts_max = 10 OR EXISTS (
  SELECT 1
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.attempts_max') AND json_value(d.options, '$.attempts_max') + 0 = c.attempts_max
);

UPDATE {schema}.queue_consumer c
SET c.backoff_ms = coalesce((
  SELECT json_value(d.options, '$.backoff_ms') + 0
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.backoff_ms')
  ORDER BY d.declared_us DESC
  LIMIT 1
), 1000)
WHERE EXISTS (
  SELECT 1
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.backoff_ms') AND json_value(d.options, '$.backoff_ms') + 0 = c.backoff_ms
);

UPDATE {schema}.queue_consumer c
SET c.backoff_max_ms = coalesce((
  SELECT json_value(d.options, '$.backoff_max_ms') + 0
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.backoff_max_ms')
  ORDER BY d.declared_us DESC
  LIMIT 1
), 300000)
WHERE EXISTS (
  SELECT 1
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.backoff_max_ms') AND json_value(d.options, '$.backoff_max_ms') + 0 = c.backoff_max_ms
);

UPDATE {schema}.queue_consumer c
SET c.dead_blocks = coalesce((
  SELECT json_contains(d.options, 'true', '$.dead_blocks')
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL
    AND json_contains_path(d.options, 'one', '$.dead_blocks')
  ORDER BY d.declared_us DESC
  LIMIT 1
), TRUE)
WHERE EXISTS (
  SELECT 1
  FROM {schema}.queue_declaration d
  WHERE d.consumer = c.consumer AND d.kind = 'worker'
    AND json_contains_path(d.options, 'one', '$.dead_blocks') AND json_contains(d.options, 'true', '$.dead_blocks') = c.dead_blocks
);

-- This comes last, because waiting workers start as soon as it exists.
DELIMITER ;;

-- install: declare_worker 323e34d411b8e814

DELIMITER ;
