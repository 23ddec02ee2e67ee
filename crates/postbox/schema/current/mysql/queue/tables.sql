-- The receive queue on MySQL and MariaDB. It needs the inbox.
--
-- A receiver stores a consumer's events in `queue`. The events of one aggregate form a lane, and are applied in order.
-- A worker leases the first events of some lanes, and its handler applies them in a transaction.
--
-- Whatever changes a consumer's events or lanes first locks its row in queue_receiver, so these short transactions
-- cannot deadlock. The other files call this the consumer's lock. A handler's transaction locks only its lease.
--
-- Times are in UTC. Columns that end in _us are microseconds since 1970.
--
-- In a routine, a variable hides a column of the same name. Most routines therefore call the consumer `name` or `who`,
-- the lane `this`, the worker `caller` or `taker`, and a lease's outcome `verdict`.

-- Each consumer's policy, as SQL or a configuration file has declared it. A worker's own values are in its declaration.
CREATE TABLE {schema}.queue_consumer (
  consumer       varbinary(255) NOT NULL PRIMARY KEY,
  attempts_max   int            NOT NULL,
  backoff_ms     bigint         NOT NULL,           -- the wait after the first failure; each further one doubles it
  backoff_max_ms bigint         NOT NULL,
  lease_ms       bigint         NOT NULL,           -- the time between take() and complete()
  dead_blocks    boolean        NOT NULL,           -- whether a dead event blocks the rest of its lane
  is_paused      boolean        NOT NULL DEFAULT FALSE,

  -- Unused. Release 0.7.0 requires it.
  refuses_commit boolean        NOT NULL DEFAULT FALSE,

  event_types    mediumtext CHARACTER SET utf8mb4,  -- a JSON array, or null for all types; see lists.sql

  -- The rules by which the receiver finds an event's fields in a message: `whole` or `legacy`. They decide ids and
  -- lanes, so a consumer keeps those with which it was registered.
  recognition    varbinary(16)  NOT NULL DEFAULT 'legacy',
  id_field       blob,                              -- the setting fields.event_id of the last receiver
  ids_changed_us bigint,                            -- when recognition or id_field last changed

  is_subscribed  boolean,                           -- null if the consumer has never subscribed
  renamed_to     varbinary(255),                    -- keeps the old name from coming back; its own name after a move

  -- Rises when the declarations change, which makes the relays read them again. It is 0 if the consumer is older than
  -- this column, and nobody has declared it since.
  revision       bigint         NOT NULL DEFAULT 1,

  -- Workers get no events while one of these is set; see new_consumers.sql.
  is_new         boolean        NOT NULL DEFAULT FALSE,  -- queue_admit() has not started it yet
  may_replace    varbinary(255),                         -- the older consumer whose handlers it may have taken over

  rate           varbinary(16),                          -- such as `14/s`; see rate.sql
  is_backfilling boolean        NOT NULL DEFAULT FALSE,  -- it stays paused until a backfill has finished

  -- The pause that a handler has asked for; see pauses.sql. `is_paused` is an operator's.
  handler_paused_until datetime(6),
  handler_pause_reason text CHARACTER SET utf8mb4,

  -- See order.sql.
  is_ordered     boolean        NOT NULL DEFAULT TRUE,   -- false if each event has a lane of its own
  regroup_from   binary(16),                             -- after a change of that: the first lane that is not moved yet

  split_into     mediumtext CHARACTER SET utf8mb4        -- JSON: the time of its last split, and each part's types
) ENGINE = InnoDB;

-- When the first event of each type arrived; see new_types.sql.
CREATE TABLE {schema}.queue_type (
  event_type varbinary(1020) NOT NULL PRIMARY KEY,
  first_at   datetime(6)     NOT NULL,
  consumers  mediumblob                -- those that have received the type, each between two line feeds
) ENGINE = InnoDB;

-- The events of new types, for the consumers that do not exist yet. A relay deletes a row after an hour, unless a new
-- consumer has yet to inherit it.
CREATE TABLE {schema}.queue_future (
  id             bigint          NOT NULL AUTO_INCREMENT PRIMARY KEY,  -- the order of delivery
  stored_at      datetime(6)     NOT NULL,
  event_id       binary(16)      NOT NULL,
  lane           binary(16)      NOT NULL,
  digest         bigint          NOT NULL,
  aggregate_seq  bigint,
  schema_version int             NOT NULL,
  event_type     varbinary(1020) NOT NULL,
  topic          longtext        NOT NULL,
  aggregate_type longtext        NOT NULL,
  aggregate_id   longtext        NOT NULL,
  content_type   longtext        NOT NULL,
  headers        longtext,                                             -- null if the event was too large to be stored here
  payload        longblob,
  published_at   datetime(6),

  UNIQUE KEY queue_future_event_id (event_id),
  KEY queue_future_age (stored_at),
  KEY queue_future_lane (event_type, lane, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- What each process has declared about a consumer. The consumer gets whatever any declaration asks for, so an old
-- replica takes nothing away from a new one. Only set_consumer() removes a type or a topic.
CREATE TABLE {schema}.queue_declaration (
  consumer      varbinary(255) NOT NULL,
  declarer      binary(16)     NOT NULL,  -- random for each process; a worker uses its id
  kind          varbinary(8)   NOT NULL,  -- `file`, `option` (--consumer), `worker` or `sql`
  options       mediumtext     NOT NULL,  -- a JSON object; see declare_consumer()
  declared_us   bigint         NOT NULL,
  first_us      bigint         NOT NULL,  -- when any process first declared these options
  live_until_us bigint         NOT NULL,  -- a relay extends this; a worker's heartbeats count too
  replaced_us   bigint,                   -- since when another file or SQL call is in its place
  lapsed_us     bigint,                   -- always null; release 0.7.0 reads it

  PRIMARY KEY (consumer, declarer)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The events in the inbox that were passed over because of their type. Such an event is no duplicate once the consumer
-- wants its type. A relay or a receiver deletes a row after the inbox's retention.
--
-- A stream stores most such events only once, with an empty `consumer`, and puts nothing into the inbox. That row counts for
-- each name in `consumers` until its inbox has the event.
CREATE TABLE {schema}.queue_ignored (
  consumer   varbinary(255)  NOT NULL,
  event_id   binary(16)      NOT NULL,
  event_type varbinary(1020) NOT NULL,  -- its first 255 characters
  ignored_at datetime(6)     NOT NULL,
  consumers  mediumblob,                -- names, each between two line feeds

  PRIMARY KEY (consumer, event_id),
  KEY queue_ignored_type (consumer, event_type, ignored_at),
  KEY queue_ignored_age (ignored_at)
) ENGINE = InnoDB;

-- Each consumer's active receiver and its counters.
CREATE TABLE {schema}.queue_receiver (
  consumer   varbinary(255) NOT NULL PRIMARY KEY,
  last_id    bigint         NOT NULL DEFAULT 0,  -- the highest id that the consumer has assigned in `queue`
  received   bigint         NOT NULL DEFAULT 0,
  duplicates bigint         NOT NULL DEFAULT 0,

  -- The receiver's lease. Its fencing token `term` is random, because a counter could repeat after a failover.
  owner      text,
  term       varbinary(36),
  expires_us bigint         NOT NULL DEFAULT 0,

  topics     mediumtext,                         -- a JSON array of the topics that have been read before
  backlog    bigint,                             -- the number of messages that wait in the broker
  error      text
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The receiver's position in each topic. It is stored with each batch, under the consumer's lock.
CREATE TABLE {schema}.queue_topic (
  consumer  varbinary(255)  NOT NULL,
  topic     varbinary(2048) NOT NULL,
  revision  bigint          NOT NULL DEFAULT 0,  -- a receiver that finds an unexpected number starts over
  broker    text,
  position  mediumtext,                          -- JSON, or null if the broker cannot rewind
  stored_in text,                                -- the database's identity, which a restore changes
  notice    text,                                -- the receiver's last warning, for `postbox check`
  notice_us bigint,

  PRIMARY KEY (consumer, topic)
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The events that are not applied yet. An event is in its lane in these states:
--
--   new        It can run in a batch.
--   suspect    It was in a failed transaction, and runs alone.
--   dead       It has failed permanently, and blocks the lane.
--
-- It is outside its lane in these:
--
--   skipped    It is dead, but blocks nothing.
--   early      It waits for a lower aggregate_seq.
--   discarded  It was given up, by an operator or for its `reason`.
--   aside      It returns when a worker has a handler for it; see unhandled.sql.
--   reread     It is an undecodable message that an operator has retried.
--
-- `error` is text for people. Where postbox itself has taken an event out of its lane, `reason` names the cause:
--
--   no_handler       aside: the consumer wants its type, but no worker has had a handler for five minutes
--   new_type         aside: its type is new, so it is kept for a handler; a relay of release 0.7.0 stores null instead
--   type_removed     discarded: it was aside when an operator removed its type from the consumer
--   possible_repeat  discarded: it came again, and is older than the inbox remembers
--   reused_id        skipped: it came with the id of another event
CREATE TABLE {schema}.queue (
  consumer       varbinary(255) NOT NULL,
  lane           binary(16)     NOT NULL,                -- a hash of the aggregate
  id             bigint         NOT NULL,                -- the order within the lane
  event_id       binary(16)     NOT NULL,
  state          varbinary(9)   NOT NULL,
  is_raw         boolean        NOT NULL,                -- an undecodable message, which a retry decodes again
  received_at    datetime(6)    NOT NULL,
  attempts       int            NOT NULL DEFAULT 0,      -- failures while running alone
  retry_at       datetime(6),                            -- no worker gets it before this; far off for the reason `no_handler`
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
  last_outcome   varbinary(9),                           -- `abandoned`, `unhandled`, `overtaken`, `past`, or null
  is_in_pieces   boolean        NOT NULL DEFAULT FALSE,  -- the headers and the payload are in queue_piece
  conflicts      bigint         NOT NULL DEFAULT 0,      -- see fail_lease()
  digest         bigint,                                 -- as in the inbox, whose row can expire first
  history        text,                                   -- the recent failures, as in the table `table_held`
  discarded_by   text,                                   -- the operator who has discarded the event, and the reason
  published_at   datetime(6),                            -- when it was written to the outbox; null if its message does not say
  is_backfill    boolean        NOT NULL DEFAULT FALSE,
  is_repeat      boolean        NOT NULL DEFAULT FALSE,  -- a rebuild delivers it again, so its handler publishes nothing
  aggregate_lane binary(16),                             -- while it has a lane of its own, that of its aggregate; see order.sql
  reason         varbinary(32),

  PRIMARY KEY (consumer, lane, id),
  KEY queue_state (consumer, state, lane, aggregate_seq, id),

  -- This key detects a duplicate of an event that has stayed here for longer than its row in the inbox.
  KEY queue_event_id (event_id),

  -- With this key, commands and the dashboard cost the same beside any backlog.
  KEY queue_arrival (consumer, state, received_at, id),

  -- A handler must never get an event without its content.
  CONSTRAINT queue_pieces_stay_dead
    CHECK (NOT is_in_pieces OR state IN ('dead', 'skipped', 'early', 'discarded'))
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The headers and the payload of an event that is dead because it exceeds max_allowed_packet, so that no statement can
-- carry it. `postbox events retry` joins the pieces.
CREATE TABLE {schema}.queue_piece (
  consumer varbinary(255) NOT NULL,
  event_id binary(16)     NOT NULL,
  part     varbinary(7)   NOT NULL,  -- `headers` or `payload`
  number   int            NOT NULL,
  bytes    mediumblob     NOT NULL,

  PRIMARY KEY (consumer, event_id, part, number)
) ENGINE = InnoDB;

-- One row for each type whose events have found no handler, are kept, or can be inherited.
CREATE TABLE {schema}.queue_unhandled (
  consumer        varbinary(255)  NOT NULL,
  event_type      varbinary(1020) NOT NULL,
  since           datetime(6)     NOT NULL,
  lane            binary(16),                              -- with `id`, the event that has had no handler since then
  id              bigint,
  is_reported     boolean         NOT NULL DEFAULT FALSE,  -- a worker that declares no types got an event, and had no handler
  aside_at        datetime(6),                             -- when an event last stepped aside
  return_from     binary(16),                              -- the lane at which queue_return() continues

  -- See inheritance.sql.
  inherit_through bigint,                                  -- the last id in queue_future; null if nothing is left to inherit
  inherited_lane  binary(16),                              -- with `inherited_id`, the end of the last page
  inherited_id    bigint,

  PRIMARY KEY (consumer, event_type)
) ENGINE = InnoDB;

-- Always empty. The commands and relays of release 0.7.0 read it.
CREATE TABLE {schema}.queue_outage (
  consumer   varbinary(255)  NOT NULL,
  event_type varbinary(1020) NOT NULL,
  lanes      varbinary(256)  NOT NULL,
  lane       binary(16)      NOT NULL,
  id         bigint          NOT NULL,
  failed_at  datetime(6)     NOT NULL,
  since      datetime(6),
  probe      binary(16),
  probed_at  datetime(6),
  retried_at datetime(6),

  PRIMARY KEY (consumer, event_type)
) ENGINE = InnoDB;

-- One row for each lane that has events. Its state says what the lane's first event waits for:
--
--   scheduled  A worker, which takes it from `due_at` on.
--   leased     The end of its `lease`, which covers the events from `head` to `last`.
--   blocked    An operator, because it is dead.
--   resting    A worker with a handler for `missing_version` of `missing_type`; see resting.sql.
CREATE TABLE {schema}.queue_lane (
  consumer        varbinary(255) NOT NULL,
  lane            binary(16)     NOT NULL,
  head            bigint         NOT NULL,  -- no event in the lane has a lower id
  due_at          datetime(6),              -- null while leased; the last day of 9999 while no time would make it due
  lease           binary(16),
  last            bigint,
  state           varbinary(9)   NOT NULL DEFAULT 'scheduled',
  missing_type    varbinary(1020),
  missing_version int,

  PRIMARY KEY (consumer, lane),
  KEY queue_lane_lease (lease),
  KEY queue_lane_due (consumer, due_at, missing_type, missing_version)
) ENGINE = InnoDB;

-- One row for each batch in progress. It has no secondary index, so that a handler locks nothing but this row.
CREATE TABLE {schema}.queue_lease (
  id         binary(16)     NOT NULL PRIMARY KEY,
  consumer   varbinary(255) NOT NULL,
  events     int            NOT NULL,                 -- the size of the batch
  expires_at datetime(6)    NOT NULL,                 -- has no effect while a handler holds the row's lock
  is_overdue boolean        NOT NULL DEFAULT FALSE,   -- it has expired once, and is in its grace period
  state      varbinary(8)   NOT NULL DEFAULT 'open',  -- open, done, failed or deferred
  ended_at   datetime(6),                             -- when it became done
  retry_at   datetime(6),                             -- when deferred events are due again
  error      text,

  -- The remaining columns describe a lease from dispatch_leases(). If another transaction can see `started_by` in an open
  -- lease, the handler has committed by itself.
  worker     binary(16),                              -- null for a lease from take()
  taken_at   datetime(6),
  is_trial   boolean        NOT NULL DEFAULT FALSE,   -- its event was abandoned before; see queue_lease_due()
  started_by bigint unsigned,                         -- the handler's connection id
  outcome    varbinary(9)                             -- from end_lease(), which leaves the state open
) ENGINE = InnoDB CHARACTER SET utf8mb4;

-- The last heartbeat of each worker that calls dispatch_leases().
CREATE TABLE {schema}.queue_worker (
  consumer     varbinary(255) NOT NULL,
  id           binary(16)     NOT NULL,
  name         varchar(200)   NOT NULL,
  concurrency  int            NOT NULL,
  held         mediumtext     NOT NULL,  -- its leases; see dispatch_leases()
  started_at   datetime(6)    NOT NULL,
  seen_at      datetime(6)    NOT NULL,
  event_types  mediumtext,               -- the result of queue_types_of()
  revision     bigint,                   -- the consumer's revision at that time
  timeout_ms   int,                      -- as it has declared; 0 if its handlers have no time limit
  refused      mediumtext,               -- the versions that it has no handler for; see resting.sql
  rate         varbinary(16),            -- as it has declared
  delivered_at datetime(6),              -- by then, the stream had sent all from before its start; see draining.sql
  skips_until  datetime(6),              -- the lanes that were due before this are for other workers; see others.sql
  skips_key    bigint,                   -- a hash of the facts under which that holds

  PRIMARY KEY (consumer, id)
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

-- Totals for operators.
CREATE TABLE {schema}.queue_counter (
  consumer         varbinary(255) NOT NULL PRIMARY KEY,
  failures         bigint         NOT NULL DEFAULT 0,
  ignored          bigint         NOT NULL DEFAULT 0,  -- events whose type the consumer does not list
  late_at          datetime(6),                        -- when an event last returned late
  paced_us         bigint         NOT NULL DEFAULT 0,  -- see rate.sql
  first_applied_at datetime(6),                        -- see new_consumers.sql
  caught_up_us     bigint                              -- the receiver has stored all messages that the broker had at this time
) ENGINE = InnoDB;

-- The log of admin operations: retries, discards, pauses, seeks, and changes to the list of consumers.
CREATE TABLE {schema}.queue_operation (
  id        bigint         NOT NULL AUTO_INCREMENT PRIMARY KEY,
  at        datetime(6)    NOT NULL,
  verb      varbinary(7)   NOT NULL,
  consumer  varbinary(255) NOT NULL,
  selection mediumtext     NOT NULL,  -- which events the operator asked for
  events    bigint         NOT NULL,  -- how many events changed
  who       text           NOT NULL,
  why       mediumtext
) ENGINE = InnoDB CHARACTER SET utf8mb4;
