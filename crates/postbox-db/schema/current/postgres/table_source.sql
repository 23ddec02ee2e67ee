-- The side tables: the relay's state for a table that postbox did not define. They hold no payloads.
-- Times of type bigint are microseconds since 1970-01-01 UTC, by the database's clock.

-- One row. Event ids that are derived from other ids include this random value, so two databases never derive the same
-- id.
CREATE TABLE {schema}.table_identity (
  namespace text PRIMARY KEY
);

INSERT INTO {schema}.table_identity
SELECT gen_random_uuid()::text
WHERE NOT EXISTS (SELECT FROM {schema}.table_identity);

-- One row per stream. Every change to the stream's state locks this row first.
CREATE TABLE {schema}.table_lease (
  stream          text    PRIMARY KEY,
  source_table    text    NOT NULL DEFAULT '',  -- the table and its key column
  marker          text    UNIQUE,               -- a hash of the pending condition; null for an event store
  pending         text,                         -- that condition, which another stream's retention must respect
  deletes         integer NOT NULL DEFAULT 0,   -- 1: the stream deletes each row that it has published
  mapped_fields   text    NOT NULL DEFAULT '',  -- the event fields that had a column when the lease was last acquired
  has_sink        integer NOT NULL DEFAULT 0,   -- 1: a configuration has named a sink for this stream

  epoch           bigint  NOT NULL DEFAULT 0,   -- the fencing token, which increases with each lease term
  owner           text,                         -- the relay's name; null when released
  holder          text,                         -- a random id of the owner's process
  expires_at      bigint,
  duration        bigint  NOT NULL DEFAULT 0,   -- how long the lease lasts after a renewal
  error           text,                         -- what keeps the stream from sending; never an error of retention

  last_operation  bigint  NOT NULL DEFAULT 0,   -- the stream's newest admin operation
  settled_at      bigint,
  start_position  bigint,                       -- event store: the stream skipped positions up to this one

  -- Event store: the highest position read, then the gaps below it, as in `900 17:17 850:860`.
  -- WAL: a commit's LSN, the changes passed in that transaction, and the last event's number, as in `0/16B3748 3 1042`.
  checkpoint      text,

  -- Poison isolation. After repeated crashes, the owner sends one event at a time, to find the one that crashes relays.
  -- An event is named `ID/REPLAY` like a row of table_held, or `row:KEY` by the key of its row in a polled table.
  -- `0/0` means that no event is to blame, as between two sends.
  crashes         integer NOT NULL DEFAULT 0,   -- consecutive owners that ended without releasing the lease
  in_flight       text,                         -- the only event in flight
  suspect         text,                         -- the event that was in flight at the last crash
  suspect_crashes integer NOT NULL DEFAULT 0,   -- the suspect's consecutive crashes

  -- Early takeover, in which a relay replaces a crashed owner before the lease expires. An owner that does not set
  -- these columns keeps its lease for the full time.
  server_started  timestamptz,                  -- the start of the server that has the owner's advisory lock
  window_epoch    bigint,                       -- the lease term to which window_until applies
  window_until    bigint,                       -- the owner starts no send after this, unless it renews

  -- What the stream relies on in the source table, as JSON. It reveals changes that were made while no relay ran.
  -- A member `refusal`, or for the WAL `is_refused`, keeps the stream stopped because the table has reused its keys.
  baseline        text,

  -- Where the stream's relays send its events, and each change of that, as JSON.
  destinations    text
);

-- Events that failed, wait, are delayed or are replayed. Their payloads stay in the source table.
--
-- A dead event needs no backoff, so its `failing` records the stream's setting `dead` at the time of its death:
--   2880000000000000 (800,000 hours): it died under `skip`, and never blocks the later events of its aggregate.
--   2880003600000000 (800,001 hours): it died under `block`.
--   Any other value: it died before release 0.7.0, and blocks only if the stream sets `dead = "block"`.
CREATE TABLE {schema}.table_held (
  id             bigint  NOT NULL,              -- the order in which the relay read the rows
  replay         bigint  NOT NULL,              -- 0: first delivery; positive: a replay; negative: a dead letter
  stream         text    NOT NULL,
  row_key        text    NOT NULL,              -- the row's key in the source table, as text
  order_key      bigint  NOT NULL,              -- a hash of the aggregate

  state          text    NOT NULL,              -- retry, waiting, delayed, dead, replay, discarded or done
  attempts       integer NOT NULL DEFAULT 0,
  failing        bigint  NOT NULL DEFAULT 0,    -- the total backoff between failed attempts; if dead, see above
  due_at         bigint,
  error          text,
  relay          text,
  changed_at     bigint  NOT NULL,
  operation      bigint  NOT NULL DEFAULT 0,    -- the last admin operation that changed this row
  marked         integer NOT NULL DEFAULT 0,    -- 1: the row stopped being pending when the event was discarded

  event_id       text    NOT NULL,
  aggregate_type text    NOT NULL,
  aggregate_id   text    NOT NULL,
  event_type     text    NOT NULL,
  created_at     bigint  NOT NULL,

  -- The recent failures: a line break and a JSON object for each, cut to the last 8,000 characters.
  history        text,

  PRIMARY KEY (id, replay, stream)
);

CREATE INDEX table_held_row ON {schema}.table_held USING hash (row_key);

CREATE INDEX table_held_due ON {schema}.table_held (stream, due_at, id)
WHERE due_at IS NOT NULL;

CREATE INDEX table_held_state ON {schema}.table_held (state, order_key, id);

-- The log of admin operations: one row per batch. Never delete its rows, because they also hold state:
--   A stream is paused if its newest row with the verb `pause` or `resume` is a `pause`.
--   The stream '' has the retention period. The `selection` of its newest row is that period in seconds.
--   The stream '(ids)' has the namespaces of derived event ids, each as JSON in `selection`.
--
-- Releases up to 0.7.0 store an erasure as a `discard` whose selection starts with `erase`.
CREATE TABLE {schema}.table_operation (
  stream      text   NOT NULL,
  id          bigint NOT NULL,
  request     bigint NOT NULL,                  -- the first batch of the same command
  verb        text   NOT NULL,                  -- retry, discard, replay, erase, pause, resume, retention or namespace
  selection   text   NOT NULL,                  -- which events the operator asked for
  events      bigint NOT NULL,                  -- how many events the batch changed
  who         text   NOT NULL,
  why         text,
  recorded_at bigint NOT NULL,
  PRIMARY KEY (stream, id)
);
