-- The relays' state: how far each stream has read, who serves it, and which events it could not publish yet.
--
-- A stream is one delivery of the outbox to one sink. It has one or more shards, each with its own cursor and lease.
-- A cursor has passed an event once that event is published or has a row in `held`.

-- The checkpoints of each shard. Relays append a row for each move, so the newest row is the shard's position, and the
-- older rows show when each event was passed.
--
-- A window consists of the events that are visible in the snapshot `until` and not in `since`. A relay reads a large
-- window in pages, in id order.
CREATE TABLE {schema}.cursor (
  seq        bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  stream     text        NOT NULL,
  shard      smallint    NOT NULL,
  epoch      bigint      NOT NULL,             -- the lease's; -1: the stream began here, and skipped earlier events

  since      pg_snapshot NOT NULL,             -- every event that is visible in this snapshot has been passed
  until      pg_snapshot,                      -- the end of the open window; null if no window is being paged
  last_id    bigint      NOT NULL DEFAULT 0,   -- the open window has been passed up to this id
  max_id     bigint      NOT NULL DEFAULT 0,   -- the greatest id ever passed

  -- The value of outbox_id_seq, or 0 if the sequence is unused. An earlier statement must have read it, so that every
  -- event with txid > xid has id > id_floor.
  id_floor   bigint      NOT NULL DEFAULT 0,
  -- This row's own transaction, which is greater than the txid of every event that it has passed.
  xid        xid8        NOT NULL DEFAULT pg_current_xact_id(),

  events     integer     NOT NULL,             -- the number of events that this move passed
  relay      text        NOT NULL,

  -- Where the snapshots were taken. They are meaningless in another cluster.
  system_id  bigint      NOT NULL,             -- the cluster's identifier; 0 if pg_control_system() is not permitted
  database   oid         NOT NULL,
  generation smallint    NOT NULL,             -- see bin()

  sent_at    timestamptz,                      -- by then, this move's sends had been handed to the sink; null if none
  at         timestamptz NOT NULL DEFAULT clock_timestamp(),
  shards     smallint    NOT NULL DEFAULT 1    -- the stream's number of shards at that time
);

CREATE INDEX cursor_newest ON {schema}.cursor (stream, shard, seq);

-- For trace(): the first checkpoint that passed a transaction.
CREATE INDEX cursor_passed ON {schema}.cursor (stream, shard, xid);

-- Which relay serves each shard. The few rows are updated about once a second, so the pages stay half empty and
-- autovacuum runs early.
CREATE TABLE {schema}.lease (
  stream         text       NOT NULL,
  shard          smallint   NOT NULL,                 -- serves the aggregates with slot() % shards = shard
  shards         smallint   NOT NULL DEFAULT 1 CHECK (shards BETWEEN 1 AND 256),

  owner          text,
  epoch          bigint     NOT NULL DEFAULT 0,       -- the fencing token, which increases with each lease term
  until          timestamptz,                         -- the expiry; without an owner, when a relay failed to start
  lasts          interval,                            -- the time from a renewal to the expiry
  error          text,                                -- what kept the owner from sending when it last checked

  -- Resharding. Older events were passed by cursor rows with an earlier number of shards.
  closed         timestamptz,                         -- no relay may acquire the lease before this time
  former         smallint[] NOT NULL DEFAULT '{}',    -- the stream's earlier numbers of shards

  -- The stream's newest admin operation. When it changes, the owner reads `held` again.
  acts           bigint     NOT NULL DEFAULT 0,
  -- A configuration has named a sink for this stream, so a relay without a sink must not consume its events.
  named          boolean    NOT NULL DEFAULT false,
  -- The stream's relay archives what retention removes, so a relay without an archive must not remove anything.
  archives       boolean    NOT NULL DEFAULT false,

  -- Poison isolation. After two crashes, the owner sends one event at a time, to find the one that crashes relays.
  crashes        integer    NOT NULL DEFAULT 0,       -- consecutive owners that ended without releasing the lease
  hand           text,                                -- the only event in flight, as id/replay
  suspect        text,                                -- the event that was in flight at the last crash
  alone          integer    NOT NULL DEFAULT 0,       -- the suspect's consecutive crashes; three make it dead

  -- Early takeover, in which a relay replaces a crashed owner before the lease expires. An owner that does not set
  -- these columns keeps its lease for the full time.
  server_started timestamptz,                         -- the start of the server that has the owner's advisory lock
  window_epoch   bigint,                              -- the lease term to which window_until applies
  window_until   timestamptz,                         -- the owner starts no send after this, unless it renews

  -- Where the stream's relays send its events, and each change of that, as JSON. Only shard 0 has it.
  destinations   text,

  -- What keeps the owner from removing expired events. Delivery continues meanwhile.
  retention_error text,

  PRIMARY KEY (stream, shard)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 500);

-- The live relays, so that each takes its fair share of a stream's shards.
CREATE TABLE {schema}.relay (
  stream         text        NOT NULL,
  owner          text        NOT NULL,                -- as in `lease`
  until          timestamptz NOT NULL,                -- without another heartbeat, the relay counts as live until then
  server_started timestamptz,                         -- as in `lease`
  PRIMARY KEY (stream, owner)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 500);

-- The log of admin operations, such as `postbox events retry`. A command works in batches, and each batch is one
-- transaction with one row.
CREATE TABLE {schema}.act (
  -- Allocated while the stream's lease rows are locked, so a stream's ids are in commit order.
  id        bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  request   bigint,                                   -- the command's first batch; null in that batch itself
  stream    text        NOT NULL,
  verb      text        NOT NULL,
  selection text        NOT NULL,                     -- the events that the operator asked for
  events    bigint      NOT NULL DEFAULT 0,
  who       text        NOT NULL,
  why       text,
  at        timestamptz NOT NULL DEFAULT clock_timestamp(),
  CONSTRAINT act_verb_check CHECK (verb IN ('retry', 'discard', 'replay', 'pause', 'resume'))
);

-- A stream is paused if its newest row in this index has the verb `pause`.
CREATE INDEX act_pause ON {schema}.act (stream, id)
WHERE verb IN ('pause', 'resume');

-- The events that a cursor passed without publishing them, and those that are to be sent again. The table grows with
-- failures, delays and replays, and not with ordinary traffic.
--
--   retry      a send failed; the next attempt is at due_at
--   waiting    queued behind an earlier event of its aggregate
--   delayed    its available_at had not arrived
--   dead       failed permanently; an operator must retry or discard it
--   replay     queued to be sent again
--   discarded  abandoned
--   done       published
--
-- Operators read the view `held_event`, which has a column for each of these three facts:
--
--   delivery    the sign of `replay`
--   died_under  a dead event's `failing`: 800,000 hours stands for the policy `skip`, and 800,001 hours for `block`
--   is_poison   a dead event's `error` begins with "the relay ended"
CREATE TABLE {schema}.held (
  stream           text        NOT NULL,
  id               bigint      NOT NULL,              -- outbox.id
  shard            smallint    NOT NULL,
  key              bigint      NOT NULL,              -- the relay's hash of the aggregate, in two's complement

  aggregate_type   text        NOT NULL,
  aggregate_id     text        NOT NULL,
  event_id         uuid        NOT NULL,
  event_type       text        NOT NULL,
  event_created_at timestamptz NOT NULL,

  state            text        NOT NULL
    CHECK (state IN ('retry', 'waiting', 'delayed', 'dead', 'replay', 'discarded', 'done')),
  attempts         integer     NOT NULL DEFAULT 0,    -- failed attempts
  failing          interval    NOT NULL DEFAULT '0',  -- the total backoff between them, which excludes outages
  due_at           timestamptz,
  error            text,
  relay            text,                              -- the last relay that changed the row
  sent_at          timestamptz,                       -- handed to the sink by then; null if unsent or unanswered
  held_at          timestamptz NOT NULL DEFAULT clock_timestamp(),
  changed_at       timestamptz NOT NULL DEFAULT clock_timestamp(),   -- in the state `done`, the time of publication

  -- 0: the first delivery. Positive: a replay, identified by its request in `act`. Negative: a dead letter.
  replay           bigint      NOT NULL DEFAULT 0,
  -- The last admin operation that changed the row. An outcome from a relay that has not seen that operation is stale.
  act              bigint      NOT NULL DEFAULT 0,
  -- The recent failures; see record_failure().
  history          text,

  PRIMARY KEY (stream, id, replay)
) WITH (
  fillfactor = 70,
  autovacuum_vacuum_scale_factor = 0.02,
  autovacuum_vacuum_threshold = 1000,
  autovacuum_analyze_scale_factor = 0.05,
  autovacuum_analyze_threshold = 1000
);

-- Finds the events that are due.
CREATE INDEX held_due ON {schema}.held (stream, shard, due_at, id) INCLUDE (state)
WHERE state IN ('retry', 'delayed', 'replay');

-- Finds an aggregate's failed events, and those that wait behind them.
CREATE INDEX held_key ON {schema}.held (stream, shard, key, id) INCLUDE (state, replay)
WHERE state IN ('retry', 'waiting', 'dead');

-- A stream that halts on a dead event looks for one four times a second.
CREATE INDEX held_dead ON {schema}.held (stream)
WHERE state = 'dead';

-- The next two functions serve the migrations, and `postbox repair` of earlier releases. They add nothing to a complete
-- schema. Relays queue behind a waiting ALTER TABLE, so both wait only briefly for their locks.

-- Adds pauses to `act`, and the failure history to `held`.
CREATE FUNCTION {schema}.extend_tables()
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = '1500ms'
AS $body$
BEGIN
  -- The tables are locked in the same order as in an admin operation, to avoid a deadlock.
  ALTER TABLE {schema}.act
    DROP CONSTRAINT IF EXISTS act_verb_check,
    ADD CONSTRAINT act_verb_check CHECK (verb IN ('retry', 'discard', 'replay', 'pause', 'resume'));

  CREATE INDEX IF NOT EXISTS act_pause ON {schema}.act (stream, id)
  WHERE verb IN ('pause', 'resume');

  ALTER TABLE {schema}.held
    ADD COLUMN IF NOT EXISTS history text;

  CREATE OR REPLACE TRIGGER first_failure BEFORE INSERT ON {schema}.held
  FOR EACH ROW
  WHEN (NEW.state IN ('retry', 'dead') AND NEW.error IS NOT NULL AND NEW.history IS NULL)
  EXECUTE FUNCTION {schema}.record_failure();

  CREATE OR REPLACE TRIGGER next_failure BEFORE UPDATE ON {schema}.held
  FOR EACH ROW
  WHEN (NEW.state IN ('retry', 'dead')
    AND NEW.error IS NOT NULL
    AND (NEW.state, NEW.attempts, NEW.error) IS DISTINCT FROM (OLD.state, OLD.attempts, OLD.error))
  EXECUTE FUNCTION {schema}.record_failure();
END $body$;

-- Adds the columns for early takeover to `relay` and `lease`.
CREATE FUNCTION {schema}.add_takeover_columns()
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = '1500ms'
AS $body$
BEGIN
  -- The tables are locked in the same order as in a heartbeat, to avoid a deadlock.
  ALTER TABLE {schema}.relay
    ADD COLUMN IF NOT EXISTS server_started timestamptz;

  ALTER TABLE {schema}.lease
    ADD COLUMN IF NOT EXISTS server_started timestamptz,
    ADD COLUMN IF NOT EXISTS window_epoch bigint,
    ADD COLUMN IF NOT EXISTS window_until timestamptz;
END $body$;
