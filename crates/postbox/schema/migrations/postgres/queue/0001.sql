-- checksum: 4f9c845c37ffb4fc
-- The receive queue. It needs the inbox. schema/current explains each table in its present form.

-- Each consumer's policy. The receiver stores it from its configuration.
CREATE TABLE {schema}.queue_consumer (
  consumer       text COLLATE "C" PRIMARY KEY,
  attempts_max   integer NOT NULL CHECK (attempts_max >= 1),
  backoff_ms     bigint  NOT NULL CHECK (backoff_ms >= 0),
  backoff_max_ms bigint  NOT NULL CHECK (backoff_max_ms >= 0),
  lease_ms       bigint  NOT NULL CHECK (lease_ms >= 1),          -- the time between take() and complete()
  dead_blocks    boolean NOT NULL,
  is_paused      boolean NOT NULL DEFAULT false
);

-- The active receiver and its counters. Whatever adds events to a lane locks this row first, so ids are in commit order.
CREATE TABLE {schema}.queue_receiver (
  consumer   text COLLATE "C" PRIMARY KEY,
  last_id    bigint NOT NULL DEFAULT 0,
  received   bigint NOT NULL DEFAULT 0,
  duplicates bigint NOT NULL DEFAULT 0,
  owner      text,
  term       text,                                                -- random, because a counter could repeat after a failover
  expires_us bigint NOT NULL DEFAULT 0,                           -- microseconds since 1970
  topics     text,                                                -- a JSON array of the topics that have been read before
  backlog    bigint,                                              -- the messages that wait in the broker
  error      text
) WITH (fillfactor = 20);

-- The events that are not applied yet. A lane is a hash of the aggregate.
--   In their lane:  new; suspect (was in a failed transaction, and runs alone); dead (blocks the lane)
--   Outside it:     skipped (dead, but does not block); early (waits for a lower aggregate_seq); discarded; reread
CREATE TABLE {schema}.queue (
  id             bigint      NOT NULL,
  received_at    timestamptz NOT NULL DEFAULT now(),
  lane           uuid        NOT NULL,
  event_id       uuid        NOT NULL,
  attempts       integer     NOT NULL DEFAULT 0,                  -- failures while running alone
  schema_version integer     NOT NULL,
  aggregate_seq  bigint,
  retry_at       timestamptz,
  is_raw         boolean     NOT NULL,                            -- an undecodable message, which a retry decodes again
  consumer       text COLLATE "C" NOT NULL,
  state          text COLLATE "C" NOT NULL,
  topic          text        NOT NULL,
  event_type     text        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  content_type   text        NOT NULL,
  headers        json        NOT NULL,
  error          text,
  payload        bytea,
  PRIMARY KEY (consumer, lane, id)
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX queue_early ON {schema}.queue (consumer, lane, aggregate_seq, id) WHERE state = 'early';
CREATE INDEX queue_set_aside ON {schema}.queue (consumer, state, received_at) WHERE state IN ('discarded', 'reread');

-- One row for each lane that has events. Only short transactions lock it, in the order of the lanes, and never a handler's.
CREATE TABLE {schema}.queue_lane (
  head     bigint NOT NULL,                                       -- no event in the lane has a lower id
  due_at   timestamptz DEFAULT now(),                             -- null while leased, infinity while blocked
  lane     uuid   NOT NULL,
  consumer text COLLATE "C" NOT NULL,
  PRIMARY KEY (consumer, lane)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, vacuum_truncate = false);
CREATE INDEX queue_lane_due ON {schema}.queue_lane (consumer, due_at) WHERE due_at IS NOT NULL;

-- One row for each batch in progress: the events firsts[i] to lasts[i] of lanes[i].
CREATE TABLE {schema}.queue_lease (
  id         uuid        NOT NULL,                                -- random, because a sequence could repeat after a failover
  consumer   text COLLATE "C" NOT NULL,
  lanes      uuid[]      NOT NULL,
  firsts     bigint[]    NOT NULL,
  lasts      bigint[]    NOT NULL,
  taken_by   xid8        NOT NULL DEFAULT pg_current_xact_id(),
  expires_at timestamptz NOT NULL,                                -- has no effect while a handler holds the row's lock
  is_overdue boolean     NOT NULL DEFAULT false,
  state      text        NOT NULL DEFAULT 'open' CHECK (state IN ('open', 'done', 'failed', 'deferred')),
  ended_at   timestamptz,
  retry_at   timestamptz,
  error      text
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, vacuum_truncate = false);
ALTER TABLE {schema}.queue_lease REPLICA IDENTITY FULL;
-- Partial, so that complete() never inserts into the index that it reads. SERIALIZABLE handlers would otherwise abort each other.
CREATE UNIQUE INDEX queue_lease_open ON {schema}.queue_lease (id) WHERE state = 'open';
CREATE INDEX queue_lease_consumer ON {schema}.queue_lease (consumer) WITH (deduplicate_items = off);

-- For consumers that require aggregate_seq order: the last number that has entered each lane.
CREATE TABLE {schema}.queue_position (
  consumer text COLLATE "C" NOT NULL,
  lane     uuid   NOT NULL,
  seq      bigint NOT NULL,
  PRIMARY KEY (consumer, lane)
) WITH (fillfactor = 70);

-- When each batch of the last day was applied, for `postbox trace`.
CREATE TABLE {schema}.queue_applied (
  consumer   text COLLATE "C" NOT NULL,
  applied_at timestamptz NOT NULL,
  lease      uuid        NOT NULL,
  event_ids  uuid[]      NOT NULL,
  PRIMARY KEY (consumer, applied_at, lease)
);

-- The log of retries, discards and pauses.
CREATE TABLE {schema}.queue_operation (
  id        bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  at        timestamptz NOT NULL DEFAULT now(),
  verb      text   NOT NULL,
  consumer  text   NOT NULL,
  selection text   NOT NULL,
  events    bigint NOT NULL,
  who       text   NOT NULL,
  why       text
);

-- The queue as operators see it. `state` is pending, waiting, retry, dead, early, discarded or applied.
CREATE VIEW {schema}.queue_event AS
SELECT e.consumer, e.lane, e.id, e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
  e.content_type, e.headers, e.payload, e.topic, e.received_at, e.attempts, e.retry_at, e.error, done.ended_at AS applied_at,
  CASE
    WHEN e.state IN ('dead', 'skipped') THEN 'dead'
    WHEN e.state IN ('early', 'discarded') THEN e.state
    WHEN e.state = 'reread' THEN 'pending'
    WHEN done.lane IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN l.due_at > clock_timestamp() THEN 'waiting'
    ELSE 'pending'
  END AS state
FROM {schema}.queue e
LEFT JOIN {schema}.queue_lane l ON l.consumer = e.consumer AND l.lane = e.lane
LEFT JOIN (
  SELECT s.consumer, s.ended_at, run.lane, run.first, run.last
  FROM {schema}.queue_lease s, unnest(s.lanes, s.firsts, s.lasts) run (lane, first, last)
  WHERE s.state = 'done'
) done ON done.consumer = e.consumer AND done.lane = e.lane AND e.id BETWEEN done.first AND done.last;

-- install: queue_advance
-- install: queue_append
-- install: queue_promote
-- install: queue_settle
-- install: queue_expire
-- install: take
-- install: complete
-- install: fail 9cac32b206248a67
-- install: defer 135996c9ee836053
-- install: queue_resolve
