-- The receive queue, which holds a consumer's events until they are applied. It needs the inbox.
--
-- A receiver adds events (enqueue.sql). The events of one aggregate form a lane, which one worker at a time applies in
-- order. A worker leases events with take() (take.sql) or with dispatch_leases() (dispatch.sql and lease.sql). The handler's
-- transaction writes only its lease in these tables. A later call, by any worker, does the bookkeeping (outcomes.sql).
--
-- These tables swing between empty and huge, so the routines fix their plans instead of trusting statistics. To the
-- planner, all indexes of a drained table cost the same. So each statement leaves it one choice: a row's address,
-- a whole key, or an ORDER BY that only one index has. Settings rule out the other scans and sorting, and a helper
-- without settings inherits its caller's. Plain index scans also mark dead entries for later scans to skip, and keep a
-- SERIALIZABLE handler from locking a whole table.

-- Each consumer's policy, as SQL or a configuration file has declared it. A worker's own values are in its declaration.
CREATE TABLE {schema}.queue_consumer (
  consumer       text COLLATE "C" PRIMARY KEY,
  attempts_max   integer NOT NULL CHECK (attempts_max >= 1),
  backoff_ms     bigint  NOT NULL CHECK (backoff_ms >= 0),        -- doubles with each failed attempt
  backoff_max_ms bigint  NOT NULL CHECK (backoff_max_ms >= 0),
  lease_ms       bigint  NOT NULL CHECK (lease_ms >= 1),          -- the time allowed between take() and complete()
  dead_blocks    boolean NOT NULL,                                -- a dead event blocks its lane
  is_paused      boolean NOT NULL DEFAULT false,
  refuses_commit boolean NOT NULL DEFAULT false,                  -- unused; release 0.7.0 requires it
  event_types    text,                                            -- a JSON array, or null for all types; see lists.sql

  -- The rules by which the receiver finds an event's fields. They decide ids and lanes, so a consumer keeps the rules
  -- with which it was registered.
  recognition    text    NOT NULL DEFAULT 'legacy',               -- `whole` or `legacy`
  id_field       text,                                            -- the last receiver's setting fields.event_id
  ids_changed_us bigint,                                          -- when either changed, in microseconds since 1970

  is_subscribed  boolean,                                         -- null if the consumer has never subscribed
  renamed_to     text COLLATE "C",                                -- keeps the old name from coming back; its own name after a move

  -- Rises when the declarations change, which makes the relays read them again. It is 0 if the consumer is older than
  -- this column, and nobody has declared it since.
  revision       bigint  NOT NULL DEFAULT 1,

  -- Workers get no events while one of these is set; see new_consumers.sql.
  is_new         boolean NOT NULL DEFAULT false,                  -- queue_admit() has not started it yet
  may_replace    text COLLATE "C",                                -- the older consumer whose handlers it may have taken over

  rate           text,                                            -- such as `14/s`; see rate.sql
  is_backfilling boolean NOT NULL DEFAULT false,                  -- it stays paused until a backfill has finished

  -- The pause that a handler has asked for; see pauses.sql. `is_paused` is an operator's.
  handler_paused_until timestamptz,
  handler_pause_reason text,

  -- See order.sql.
  is_ordered     boolean NOT NULL DEFAULT true,                   -- false if each event has a lane of its own
  regroup_from   uuid,                                            -- after a change of that: the first lane that is not moved yet

  split_into     text                                             -- JSON: the time of its last split, and each part's types
);

-- When the first event of each type arrived; see new_types.sql.
CREATE TABLE {schema}.queue_type (
  event_type text COLLATE "C" PRIMARY KEY,
  first_at   timestamptz NOT NULL DEFAULT now(),
  consumers  text                                -- those that have received the type, each between two line feeds
);

-- The events of new types, for the consumers that do not exist yet. A relay deletes a row after an hour, unless a new
-- consumer has yet to inherit it.
CREATE TABLE {schema}.queue_future (
  id             bigint GENERATED ALWAYS AS IDENTITY,  -- the order of delivery
  stored_at      timestamptz NOT NULL,
  event_id       uuid        PRIMARY KEY,
  lane           uuid        NOT NULL,
  digest         bigint      NOT NULL,
  aggregate_seq  bigint,
  schema_version integer     NOT NULL,
  event_type     text COLLATE "C" NOT NULL,
  topic          text        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  content_type   text        NOT NULL,
  headers        json,                                 -- null if the event was too large to be stored here
  payload        bytea,
  published_at   timestamptz
);

CREATE INDEX queue_future_age ON {schema}.queue_future (stored_at);

CREATE INDEX queue_future_lane ON {schema}.queue_future (event_type, lane, id);

-- What each process has declared about a consumer. The consumer gets whatever any declaration asks for, so an old
-- replica takes nothing away from a new one. Only set_consumer() removes a type or a topic.
CREATE TABLE {schema}.queue_declaration (
  consumer      text COLLATE "C" NOT NULL,
  declarer      uuid   NOT NULL,                 -- random for each process; a worker uses its id
  kind          text   NOT NULL,                 -- `file`, `option` (--consumer), `worker` or `sql`
  options       text   NOT NULL,                 -- a JSON object; see declare_consumer()
  declared_us   bigint NOT NULL,                 -- microseconds since 1970, like the following times
  first_us      bigint NOT NULL,                 -- when any process first declared these options
  live_until_us bigint NOT NULL,                 -- a relay extends this; a worker's heartbeats count too
  replaced_us   bigint,                          -- since when another file or SQL call is in its place
  lapsed_us     bigint,                          -- always null; release 0.7.0 reads it
  PRIMARY KEY (consumer, declarer)
) WITH (fillfactor = 20);

-- The events in the inbox that were passed over because of their type. Such an event is no duplicate once the consumer
-- wants its type. A relay or a receiver deletes a row after the inbox's retention.
--
-- A stream stores most such events only once, with an empty `consumer`, and puts nothing into the inbox. That row counts for
-- each name in `consumers` until its inbox has the event.
CREATE TABLE {schema}.queue_ignored (
  ignored_at timestamptz NOT NULL DEFAULT now(),
  event_id   uuid        NOT NULL,
  consumer   text COLLATE "C" NOT NULL,
  event_type text COLLATE "C" NOT NULL,          -- its first 255 characters
  consumers  text,                               -- names, each between two line feeds
  PRIMARY KEY (consumer, event_id)
);

CREATE INDEX queue_ignored_type ON {schema}.queue_ignored (consumer, event_type, ignored_at);

CREATE INDEX queue_ignored_age ON {schema}.queue_ignored (ignored_at);

-- The active receiver and its counters. Whatever adds events to a lane locks this row first, so that ids are in commit
-- order.
CREATE TABLE {schema}.queue_receiver (
  consumer   text COLLATE "C" PRIMARY KEY,
  last_id    bigint NOT NULL DEFAULT 0,          -- the last queue.id that was allocated
  received   bigint NOT NULL DEFAULT 0,
  duplicates bigint NOT NULL DEFAULT 0,
  owner      text,
  term       text,                               -- the lease term; random, as a counter could repeat after a failover
  expires_us bigint NOT NULL DEFAULT 0,          -- microseconds since 1970
  topics     text,                               -- a JSON array of the topics that have been read before
  backlog    bigint,                             -- the messages that wait in the broker
  error      text
) WITH (fillfactor = 20);

-- The receiver's position in each topic. The transaction that stores a batch also updates its topic's row, after it has
-- locked the receiver's.
CREATE TABLE {schema}.queue_topic (
  consumer  text COLLATE "C" NOT NULL,
  topic     text COLLATE "C" NOT NULL,
  revision  bigint NOT NULL DEFAULT 0,           -- a receiver that finds another number starts over
  broker    text,
  position  text,                                -- JSON, or null if the broker cannot rewind
  stored_in text,                                -- the database's identity, which a restore changes
  notice    text,                                -- the receiver's last warning, for `postbox check`
  notice_us bigint,                              -- microseconds since 1970
  PRIMARY KEY (consumer, topic)
) WITH (fillfactor = 20);

-- The events that are not applied yet. In these states, an event is in its lane, and later events wait for it:
--
--   new        may run in a batch
--   suspect    runs alone, because it was in a failed transaction or an operator has retried it
--   dead       has failed permanently, and blocks the lane
--
-- In these states, it is outside its lane:
--
--   skipped    is dead, but does not block
--   early      waits for a lower aggregate_seq
--   discarded  was given up, by an operator or for its `reason`
--   aside      returns when a worker has a handler for it; see unhandled.sql
--   reread     waits for the receiver to decode it again
--
-- `error` is text for people. Where postbox itself has taken an event out of its lane, `reason` names the cause:
--
--   no_handler       aside: the consumer wants its type, but no worker has had a handler for five minutes
--   new_type         aside: its type is new, so it is kept for a handler; a relay of release 0.7.0 stores null instead
--   type_removed     discarded: it was aside when an operator removed its type from the consumer
--   possible_repeat  discarded: it came again, and is older than the inbox remembers
--   reused_id        skipped: it came with the id of another event
CREATE TABLE {schema}.queue (
  id             bigint      NOT NULL,           -- the order within the lane
  received_at    timestamptz NOT NULL DEFAULT now(),
  lane           uuid        NOT NULL,           -- a hash of the aggregate
  event_id       uuid        NOT NULL,
  attempts       integer     NOT NULL DEFAULT 0, -- failures while running alone
  schema_version integer     NOT NULL,
  aggregate_seq  bigint,
  retry_at       timestamptz,                    -- no worker gets it before this; far off for the reason `no_handler`
  is_raw         boolean     NOT NULL,           -- an undecodable message, which a retry decodes again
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
  last_outcome   text,                           -- `abandoned`, `unhandled`, `overtaken`, `past` after a backfill, or null
  conflicts      bigint      NOT NULL DEFAULT 0, -- see fail_lease()
  digest         bigint,                         -- as in the inbox, whose row can expire first
  history        text,                           -- the recent failures, as in the outbox's table `held`
  discarded_by   text,                           -- the operator who has discarded the event, and the reason
  published_at   timestamptz,                    -- when it was written to the outbox; null if its message does not say
  is_backfill    boolean     NOT NULL DEFAULT false,
  is_repeat      boolean     NOT NULL DEFAULT false,  -- a rebuild delivers it again, so its handler publishes nothing
  aggregate_lane uuid,                           -- while it has a lane of its own, that of its aggregate; see order.sql
  reason         text,
  PRIMARY KEY (consumer, lane, id)
) WITH (autovacuum_vacuum_scale_factor = 0.02);

-- PostgreSQL's default compression takes several times as long to store a large payload. A server can be built without lz4.
DO $body$
BEGIN
  ALTER TABLE {schema}.queue ALTER COLUMN payload SET COMPRESSION lz4;
EXCEPTION WHEN feature_not_supported THEN
  NULL;
END $body$;

CREATE INDEX queue_early ON {schema}.queue (consumer, lane, aggregate_seq, id)
WHERE state = 'early';

CREATE INDEX queue_set_aside ON {schema}.queue (consumer, state, received_at)
WHERE state IN ('discarded', 'reread');

CREATE INDEX queue_aside ON {schema}.queue (consumer, event_type, lane)
WHERE state = 'aside';

-- With these two, commands and the dashboard cost the same beside any backlog. Neither has a column by which the routines find
-- an event, so the planner cannot mistake them for the primary key.
CREATE INDEX queue_arrival ON {schema}.queue ((consumer || ' ' || state), received_at);

CREATE INDEX queue_event_id ON {schema}.queue (event_id);

-- Finds the events that a backfill has placed.
CREATE INDEX queue_past ON {schema}.queue (consumer, event_id)
WHERE last_outcome = 'past';

-- One row for each type whose events have found no handler, are kept, or can be inherited. A transaction locks the
-- consumer's row in queue_counter before it changes these rows.
CREATE TABLE {schema}.queue_unhandled (
  consumer        text COLLATE "C" NOT NULL,
  event_type      text        NOT NULL,
  since           timestamptz NOT NULL DEFAULT now(),
  lane            uuid,                               -- with `id`, the event that has had no handler since then
  id              bigint,
  is_reported     boolean     NOT NULL DEFAULT false, -- a worker that declares no types got an event, and had no handler
  aside_at        timestamptz,                        -- when an event last stepped aside
  return_from     uuid,                               -- the lane at which queue_return() continues

  -- See inheritance.sql.
  inherit_through bigint,                             -- the last id in queue_future; null if nothing is left to inherit
  inherited_lane  uuid,                               -- with `inherited_id`, the end of the last page
  inherited_id    bigint,
  PRIMARY KEY (consumer, event_type)
) WITH (fillfactor = 20);

-- Always empty. The commands and relays of release 0.7.0 read it.
CREATE TABLE {schema}.queue_outage (
  consumer   text COLLATE "C" NOT NULL,
  event_type text COLLATE "C" NOT NULL,
  lanes      uuid[]      NOT NULL,
  lane       uuid        NOT NULL,
  id         bigint      NOT NULL,
  failed_at  timestamptz NOT NULL DEFAULT now(),
  since      timestamptz,
  probe      uuid,
  probed_at  timestamptz,
  retried_at timestamptz,
  PRIMARY KEY (consumer, event_type)
) WITH (fillfactor = 20);

-- One row for each lane that has events. Its state says what the lane's first event waits for:
--
--   scheduled  a worker, which takes it from `due_at` on
--   leased     the end of its lease
--   blocked    an operator, because it is dead
--   resting    a worker with a handler for `missing_version` of `missing_type`; see resting.sql
--
-- Only short transactions lock these rows, in the order of `lane`. A handler's transaction never does.
--
-- An open snapshot keeps a busy lane's old versions, and a unique check would visit all those with the same key. The key
-- therefore includes `head`. A lane still has only one row, because whoever adds one has locked the receiver's row.
CREATE TABLE {schema}.queue_lane (
  head            bigint NOT NULL,               -- no event in the lane has a lower id
  due_at          timestamptz DEFAULT now(),     -- null while leased; infinity while no time would make it due
  lane            uuid   NOT NULL,
  consumer        text COLLATE "C" NOT NULL,
  state           text COLLATE "C" NOT NULL DEFAULT 'scheduled',
  missing_type    text COLLATE "C",
  missing_version integer,
  CONSTRAINT queue_lane_head PRIMARY KEY (consumer, lane, head)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, vacuum_truncate = false);

CREATE INDEX queue_lane_due ON {schema}.queue_lane (consumer, due_at, missing_type, missing_version)
WHERE due_at IS NOT NULL;

-- One row for each batch in progress. A batch has one run of events per lane: the ids firsts[i] to lasts[i] of
-- lanes[i]. A lease begins as `open`. Every other state is an outcome, which queue_close() records before it deletes the row:
--
--   done       The events are applied.
--   failed     The handler failed, or a lease from take() expired.
--   deferred   The handler asked to run again at retry_at.
--   dead       The handler reported a permanent failure.
--   unhandled  The worker has no handler for the event's type.
--   ended      The handler ended its own transaction.
--   abandoned  The worker's heartbeats stopped.
--   released   The worker returned the lease without starting it.
CREATE TABLE {schema}.queue_lease (
  id             uuid        NOT NULL,                 -- random, because a sequence could repeat after a failover
  consumer       text COLLATE "C" NOT NULL,
  lanes          uuid[]      NOT NULL,
  firsts         bigint[]    NOT NULL,
  lasts          bigint[]    NOT NULL,
  taken_by       xid8        NOT NULL DEFAULT pg_current_xact_id(),
  expires_at     timestamptz NOT NULL,                 -- has no effect while a handler holds the row's lock
  is_overdue     boolean     NOT NULL DEFAULT false,   -- it has expired, and queue_sweep() gave it a grace period
  state          text        NOT NULL DEFAULT 'open',
  ended_at       timestamptz,
  retry_at       timestamptz,                          -- when deferred events are due again
  error          text,
  worker         uuid,                                 -- null for a lease from take()
  taken_at       timestamptz NOT NULL DEFAULT now(),
  refuses_commit boolean     NOT NULL DEFAULT false,   -- unused; release 0.7.0 requires it
  is_trial       boolean     NOT NULL DEFAULT false,   -- its event was abandoned before; see queue_walk_lanes()
  started_by     xid8,                                 -- the transaction that called begin_lease()
  is_repeat      boolean     NOT NULL DEFAULT false,   -- as in all of its events
  time_limit_ms  bigint                                -- for its handler's transaction; see frozen.sql
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, vacuum_truncate = false);

-- The table has no primary key, so its updates would otherwise fail in a database that publishes all tables.
ALTER TABLE {schema}.queue_lease REPLICA IDENTITY FULL;

-- Partial, so that complete() never inserts into the index that it reads. SERIALIZABLE handlers would otherwise abort
-- each other.
CREATE UNIQUE INDEX queue_lease_open ON {schema}.queue_lease (id)
WHERE state = 'open';

-- Always empty. Release 0.7.0 requires it.
CREATE INDEX queue_lease_started ON {schema}.queue_lease (id)
WHERE state = 'started';

CREATE INDEX queue_lease_consumer ON {schema}.queue_lease (consumer)
WITH (deduplicate_items = off);

-- Between two heartbeats, dispatch_leases() looks only for leases that have ended recently.
CREATE INDEX queue_lease_ended ON {schema}.queue_lease (consumer, ended_at)
WHERE ended_at IS NOT NULL;

-- Each worker's last heartbeat.
CREATE TABLE {schema}.queue_worker (
  consumer     text COLLATE "C" NOT NULL,
  id           uuid        NOT NULL,
  name         text        NOT NULL,
  concurrency  integer     NOT NULL,
  held         jsonb       NOT NULL,             -- see dispatch_leases()
  started_at   timestamptz NOT NULL DEFAULT now(),
  seen_at      timestamptz NOT NULL,
  due_from     timestamptz NOT NULL,             -- at seen_at, no lane was due for it before this; infinity in a copy
  event_types  text,                             -- the result of queue_types_of()
  revision     bigint,                           -- the consumer's revision at that time
  timeout_ms   integer,                          -- as it has declared; 0 if its handlers have no time limit
  refused      jsonb,                            -- the versions that it has no handler for; see resting.sql
  rate         text,                             -- as it has declared
  delivered_at timestamptz,                      -- by then, the stream had sent all from before its start; see draining.sql
  skips_until  timestamptz,                      -- the lanes that were due before this are for other workers; see others.sql
  skips_key    bigint,                           -- a hash of the facts under which that holds
  looked_at    timestamptz,                      -- how far `skips_until` can go once `open_then` have ended
  open_then    text[],                           -- the transactions that were open at that time
  PRIMARY KEY (consumer, id)
) WITH (fillfactor = 20);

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

-- Totals for operators. A transaction locks this row after its lanes.
CREATE TABLE {schema}.queue_counter (
  consumer         text COLLATE "C" PRIMARY KEY,
  failures         bigint NOT NULL DEFAULT 0,
  ignored          bigint NOT NULL DEFAULT 0,    -- events whose type the consumer does not list
  late_at          timestamptz,                  -- when an event last returned late
  paced_us         bigint NOT NULL DEFAULT 0,    -- see rate.sql
  first_applied_at timestamptz,                  -- see new_consumers.sql
  caught_up_us     bigint                        -- the receiver has stored all messages that the broker had at this time
) WITH (fillfactor = 20);

-- The log of admin operations: retries, discards, pauses, seeks, and changes to the list of consumers.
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
