-- compatible-from: 1
-- checksum: 663fd136d090a613
-- Events without a handler.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Workers wait behind the ALTER, so a long transaction or a dump must make it fail soon.
SET @postbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = 2;

ALTER TABLE {schema}.queue_worker
  ADD COLUMN event_types mediumtext,
  ADD COLUMN revision    bigint;

SET lock_wait_timeout = @postbox_lock_wait;

CREATE TABLE {schema}.queue_unhandled (
  consumer    varbinary(255)  NOT NULL,
  event_type  varbinary(1020) NOT NULL,
  since       datetime(6)     NOT NULL,
  lane        binary(16),                              -- with `id`, the event that has had no handler since then
  id          bigint,
  is_reported boolean         NOT NULL DEFAULT FALSE,  -- a worker that declares no types got an event, and had no handler
  aside_at    datetime(6),                             -- when an event last stepped aside
  return_from binary(16),                              -- the lane at which queue_return() continues

  PRIMARY KEY (consumer, event_type)
) ENGINE = InnoDB;

DELIMITER ;;

-- install: queue_check_options 0c01e3503f5558c5
-- install: queue_prepare_worker
-- install: queue_add_names cb72e4bc983bf8b7
-- install: queue_wants_all
-- install: queue_types_of
-- install: queue_narrow
-- install: set_consumer
-- install: queue_lease_lane
-- install: queue_note_unhandled
-- install: queue_skip_downtime e71e62b2edcdf146
-- install: queue_pass_over
-- install: queue_returning
-- install: queue_return_lane
-- install: queue_return a1586153e1bfa649
-- install: queue_find_aside 2d433b9469d6be9a
-- install: queue_quote 3ef8c65a1b8fa72d
-- install: queue_lacks_relay cd0a92a551863440
-- install: queue_mistakes
-- install: queue_warnings
-- install: declare_consumer
-- install: queue_heartbeat
-- install: queue_lease_due
-- install: end_lease
-- install: queue_close
-- install: queue_settle
-- install: dispatch_leases
-- install: queue_lease_run

DELIMITER ;

-- On MariaDB, the earlier declare_consumer() stored false whenever the options lacked the key. Restore the default where
-- such a call was made, and for a removed consumer, whose declarations are gone. Keep false where a declaration asks for
-- it. Of a consumer's files, only the latest counts.
UPDATE {schema}.queue_consumer c
SET c.dead_blocks = TRUE, c.revision = c.revision + 1
WHERE locate('MariaDB', version())
  AND NOT c.dead_blocks
  AND (
    c.is_subscribed IS FALSE AND c.revision > 0
    OR EXISTS (
      SELECT 1
      FROM {schema}.queue_declaration d
      WHERE d.consumer = c.consumer
        AND d.kind IN ('worker', 'sql')
        AND NOT json_contains_path(d.options, 'one', '$.dead_blocks')
    )
  )
  AND NOT EXISTS (
    SELECT 1
    FROM {schema}.queue_declaration d
    LEFT JOIN {schema}.queue_declaration later
      ON later.consumer = d.consumer AND d.kind = 'file' AND later.kind = 'file' AND later.declared_us > d.declared_us
    WHERE d.consumer = c.consumer
      AND later.consumer IS NULL
      AND json_contains(d.options, '{"dead_blocks": false}')
  );
