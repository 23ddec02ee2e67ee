-- compatible-from: 1
-- checksum: 55bc411ae84245ff
-- The heartbeats and the leases of the libraries' workers.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- The server cannot refuse a handler's commit. A library does that where it sees the call.
ALTER TABLE {schema}.queue_consumer
  ADD COLUMN refuses_commit boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN event_types    mediumtext CHARACTER SET utf8mb4;     -- a JSON array, or null for all types
ALTER TABLE {schema}.queue_consumer
  ALTER COLUMN refuses_commit SET DEFAULT TRUE;

-- If another transaction can see `started_by` in an open lease, the handler has committed by itself.
ALTER TABLE {schema}.queue_lease
  ADD COLUMN worker     binary(16),                               -- null for a lease from take()
  ADD COLUMN taken_at   datetime(6),
  ADD COLUMN is_trial   boolean NOT NULL DEFAULT FALSE,           -- its event was abandoned before
  ADD COLUMN started_by bigint unsigned,                          -- the handler's connection id
  ADD COLUMN outcome    varbinary(9);                             -- from end_lease()

ALTER TABLE {schema}.queue
  ADD COLUMN last_outcome varbinary(9);                           -- `abandoned`, `unhandled`, or null for any other

-- Each worker's last heartbeat.
CREATE TABLE {schema}.queue_worker (
  consumer    varbinary(255) NOT NULL,
  id          binary(16)     NOT NULL,
  name        varchar(200)   NOT NULL,
  concurrency int            NOT NULL,
  held        mediumtext     NOT NULL,
  started_at  datetime(6)    NOT NULL,
  seen_at     datetime(6)    NOT NULL,
  PRIMARY KEY (consumer, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- Totals for operators. The failures of workers that call take() are not counted.
CREATE TABLE {schema}.queue_counter (
  consumer varbinary(255) NOT NULL PRIMARY KEY,
  failures bigint NOT NULL DEFAULT 0,
  ignored  bigint NOT NULL DEFAULT 0                              -- events whose type the consumer does not list
) ENGINE = InnoDB;

DELIMITER ;;

-- install: queue_count 1cfe3463b29475e2
-- install: queue_begin a4aaea64642f6b79
-- install: queue_lock dc795f1a4825cbdf
-- install: queue_close
-- install: queue_sweep
-- install: queue_lease_due
-- install: queue_heartbeat
-- install: leave_queue 39e156ae9d8a1866
-- install: begin_lease a72513a9cf56b642
-- install: finish_lease 56b5dbcfb345c865
-- install: queue_try_end 617523f5f53d1747
-- install: end_lease
-- install: check_lease 288ad78c27851823
-- install: is_drained

DELIMITER ;
