-- checksum: ce69b7da3d11856d
-- The receive queue. It needs the inbox. schema/current explains each table in its present form.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;
CREATE DATABASE IF NOT EXISTS {schema};

DELIMITER ;;

-- install: queue_uuid 18c9ae249dc20591
-- install: queue_advance
-- install: queue_append eadd0dc3785fc24c
-- install: queue_promote 99aa6345dda5da70
-- install: queue_settle
-- install: queue_expire c4a704c7feba2ddf
-- install: queue_lease_run
-- install: take 487e9cb64cbfaf54
-- install: complete f296f056a7968647
-- install: fail bb3c70f215c5aba1
-- install: defer 2f4e79a4da5117b6
-- install: queue_resolve

DELIMITER ;

-- Each consumer's policy. The receiver stores it from its configuration.
CREATE TABLE {schema}.queue_consumer (
  consumer       varbinary(255) NOT NULL PRIMARY KEY,
  attempts_max   int     NOT NULL,
  backoff_ms     bigint  NOT NULL,
  backoff_max_ms bigint  NOT NULL,
  lease_ms       bigint  NOT NULL,                                -- the time between take() and complete()
  dead_blocks    boolean NOT NULL,
  is_paused      boolean NOT NULL DEFAULT FALSE
) ENGINE = InnoDB;

-- The active receiver and its counters.
CREATE TABLE {schema}.queue_receiver (
  consumer   varbinary(255) NOT NULL PRIMARY KEY,
  last_id    bigint NOT NULL DEFAULT 0,
  received   bigint NOT NULL DEFAULT 0,
  duplicates bigint NOT NULL DEFAULT 0,
  owner      text,
  term       varbinary(36),                                       -- random, because a counter could repeat after a failover
  expires_us bigint NOT NULL DEFAULT 0,                           -- microseconds since 1970
  topics     mediumtext,                                          -- a JSON array of the topics that have been read before
  backlog    bigint,                                              -- the messages that wait in the broker
  error      text
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The events that are not applied yet. A lane is a hash of the aggregate.
--   In their lane:  new; suspect (was in a failed transaction, and runs alone); dead (blocks the lane)
--   Outside it:     skipped (dead, but does not block); early (waits for a lower aggregate_seq); discarded; reread
CREATE TABLE {schema}.queue (
  consumer       varbinary(255) NOT NULL,
  lane           binary(16)     NOT NULL,
  id             bigint         NOT NULL,
  event_id       binary(16)     NOT NULL,
  state          varbinary(9)   NOT NULL,
  is_raw         boolean        NOT NULL,                         -- an undecodable message, which a retry decodes again
  received_at    datetime(6)    NOT NULL,
  attempts       int            NOT NULL DEFAULT 0,               -- failures while running alone
  retry_at       datetime(6),
  aggregate_seq  bigint,
  schema_version int            NOT NULL,
  topic          longtext       NOT NULL,
  event_type     longtext       NOT NULL,
  aggregate_type longtext       NOT NULL,
  aggregate_id   longtext       NOT NULL,
  content_type   longtext       NOT NULL,
  headers        longtext       NOT NULL,
  error          text,
  payload        longblob,
  PRIMARY KEY (consumer, lane, id),
  KEY queue_state (consumer, state, lane, aggregate_seq, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- One row for each lane that has events. While it is leased, the lease covers the events from `head` to `last`.
CREATE TABLE {schema}.queue_lane (
  consumer varbinary(255) NOT NULL,
  lane     binary(16)     NOT NULL,
  head     bigint         NOT NULL,                               -- no event in the lane has a lower id
  due_at   datetime(6),                                           -- null while leased, the year 9999 while blocked
  lease    binary(16),
  last     bigint,
  PRIMARY KEY (consumer, lane),
  KEY queue_lane_due (consumer, due_at),
  KEY queue_lane_lease (lease)
) ENGINE = InnoDB;

-- One row for each batch in progress. It has no other index, so that a handler locks nothing but this row.
CREATE TABLE {schema}.queue_lease (
  id         binary(16)     NOT NULL PRIMARY KEY,
  consumer   varbinary(255) NOT NULL,
  events     int            NOT NULL,
  expires_at datetime(6)    NOT NULL,                             -- has no effect while a handler holds the row's lock
  is_overdue boolean        NOT NULL DEFAULT FALSE,
  state      varbinary(8)   NOT NULL DEFAULT 'open',              -- open, done, failed or deferred
  ended_at   datetime(6),
  retry_at   datetime(6),
  error      text
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- For consumers that require aggregate_seq order: the last number that has entered each lane.
CREATE TABLE {schema}.queue_position (
  consumer varbinary(255) NOT NULL,
  lane     binary(16)     NOT NULL,
  seq      bigint         NOT NULL,
  PRIMARY KEY (consumer, lane)
) ENGINE = InnoDB;

-- When each event of the last day was applied, for `postbox trace`.
CREATE TABLE {schema}.queue_applied (
  consumer   varbinary(255) NOT NULL,
  applied_at datetime(6)    NOT NULL,
  event_id   binary(16)     NOT NULL,
  PRIMARY KEY (consumer, applied_at, event_id)
) ENGINE = InnoDB;

-- The log of retries, discards and pauses.
CREATE TABLE {schema}.queue_operation (
  id        bigint         NOT NULL AUTO_INCREMENT PRIMARY KEY,
  at        datetime(6)    NOT NULL,
  verb      varbinary(7)   NOT NULL,
  consumer  varbinary(255) NOT NULL,
  selection mediumtext     NOT NULL,
  events    bigint         NOT NULL,
  who       text           NOT NULL,
  why       mediumtext
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The queue as operators see it. `state` is pending, waiting, retry, dead, early, discarded or applied.
CREATE VIEW {schema}.queue_event AS
SELECT e.consumer, e.lane, e.id, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
  e.content_type, e.headers, e.payload, e.topic, e.received_at, e.attempts, e.retry_at, e.error, s.ended_at AS applied_at,
  CASE
    WHEN e.state IN ('dead', 'skipped') THEN 'dead'
    WHEN e.state = 'early' THEN 'early'
    WHEN e.state = 'discarded' THEN 'discarded'
    WHEN e.state = 'reread' THEN 'pending'
    WHEN s.id IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN l.due_at > utc_timestamp(6) THEN 'waiting'
    ELSE 'pending'
  END COLLATE utf8mb4_bin AS state
FROM {schema}.queue e
LEFT JOIN {schema}.queue_lane l ON l.consumer = e.consumer AND l.lane = e.lane
LEFT JOIN {schema}.queue_lease s ON s.id = l.lease AND s.state = 'done' AND e.id BETWEEN l.head AND l.last;
