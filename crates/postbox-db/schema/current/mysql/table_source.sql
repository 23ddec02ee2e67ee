-- The side tables on MySQL and MariaDB: the relay's state for postbox's outbox, or for an existing table.
--
-- Times are microseconds since 1970-01-01 UTC, by the database's clock. Durations are microseconds too.

-- One row. Event ids that are derived from other ids include this random value, so two databases never derive the
-- same id.
CREATE TABLE {schema}.table_identity (
  namespace varbinary(36) PRIMARY KEY
) ENGINE = InnoDB;

INSERT INTO {schema}.table_identity
SELECT uuid()
FROM DUAL
WHERE NOT EXISTS (SELECT 1 FROM {schema}.table_identity);

-- One row per stream. Every change to the stream's state locks this row first.
CREATE TABLE {schema}.table_lease (
  stream          varbinary(255)  PRIMARY KEY,

  -- What the stream reads.
  source_table    varbinary(1024) NOT NULL DEFAULT '',  -- the table and its key column
  marker          varbinary(16)   UNIQUE,               -- a hash of the condition that selects the pending rows
  pending         text,                                 -- that condition, which another stream's retention must respect
  deletes         int             NOT NULL DEFAULT 0,   -- 1: the stream deletes each row that it has published
  mapped_fields   varbinary(1024) NOT NULL DEFAULT '',  -- the event fields that had a column when this lease term began
  has_sink        int             NOT NULL DEFAULT 0,   -- 1: a relay without a configured sink must not take the stream

  -- The lease, which lets one relay serve the stream.
  epoch           bigint          NOT NULL DEFAULT 0,   -- the fencing token, which increases with each lease term
  owner           text,                                 -- the relay's name; null when released
  holder          varbinary(36),                        -- a random id of the owner's process
  expires_at      bigint,
  duration        bigint          NOT NULL DEFAULT 0,   -- how long the lease lasts after a renewal
  error           text,                                 -- what keeps the stream from sending; never an error of retention

  -- The stream's progress.
  last_operation  bigint          NOT NULL DEFAULT 0,   -- the stream's newest id in table_operation
  settled_at      bigint,
  start_position  bigint,                               -- not used on MySQL
  checkpoint      text,                                 -- not used on MySQL

  -- Poison isolation: after repeated crashes, the relay sends one event at a time to find the cause.
  -- An event is named `ID/REPLAY` like a row of table_held, or `row:KEY` by the key of its row in the source table.
  -- `0/0` means that no event is to blame, as between two sends.
  crashes         int             NOT NULL DEFAULT 0,   -- consecutive lease terms that ended without a release
  in_flight       text,                                 -- the only event in flight
  suspect         text,                                 -- the event that was in flight at the last crash
  suspect_crashes int             NOT NULL DEFAULT 0,   -- consecutive crashes with that event in flight

  -- What the stream relies on in the source table, as JSON. It reveals changes that were made while no relay ran.
  -- A member `refusal` keeps the stream stopped because the table has reused its keys.
  baseline        text,

  -- Where the stream's relays send its events, and each change of that, as JSON.
  destinations    text
) ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- Events that failed, wait, are delayed or are replayed. Their payloads stay in the source table.
--
-- A dead event needs no backoff, so its `failing` records the stream's setting `dead` at the time of its death:
--   2880000000000000 (800,000 hours): it died under `skip`, and never blocks the later events of its aggregate.
--   2880003600000000 (800,001 hours): it died under `block`.
--   Any other value: it died before release 0.7.0, and blocks only if the stream sets `dead = "block"`.
--
-- In postbox's outbox, the `row_key` -1 means that a new event has taken this event's key, as after a TRUNCATE. The relay
-- then discards the held event.
CREATE TABLE {schema}.table_held (
  id             bigint          NOT NULL,            -- the order in which the relay read the rows
  replay         bigint          NOT NULL,            -- 0: first delivery; positive: a replay; negative: a dead letter
  stream         varbinary(255)  NOT NULL,
  row_key        varbinary(6144) NOT NULL,            -- the row's key in the source table, as text
  order_key      bigint          NOT NULL,            -- a hash of the aggregate

  state          varbinary(16)   NOT NULL,            -- retry, waiting, delayed, dead, replay, discarded or done
  attempts       int             NOT NULL DEFAULT 0,
  failing        bigint          NOT NULL DEFAULT 0,  -- the total backoff between the attempts; if dead, see above
  due_at         bigint,
  error          text,
  relay          text,
  changed_at     bigint          NOT NULL,
  operation      bigint          NOT NULL DEFAULT 0,  -- the last admin operation that changed this row
  marked         int             NOT NULL DEFAULT 0,  -- 1: the row stopped being pending when the event was discarded

  event_id       varbinary(36)   NOT NULL,
  aggregate_type text            NOT NULL,
  aggregate_id   text            NOT NULL,
  event_type     text            NOT NULL,
  created_at     bigint          NOT NULL,

  -- The recent failures: a line break and a JSON object for each, cut to the last 8,000 characters.
  history        text,

  PRIMARY KEY (id, replay, stream),
  KEY table_held_row (row_key(255)),
  KEY table_held_due (due_at, id),
  KEY table_held_state (state, order_key, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- The log of admin operations: one row per batch. Never delete its rows, because they also hold state:
--   A stream is paused if its newest row with the verb `pause` or `resume` is a `pause`.
--   The stream '' has the retention period. The `selection` of its newest row is that period in seconds.
--   The stream '(ids)' has the namespaces of derived event ids, each as JSON in `selection`.
--   The stream '(removals)' records when retention deleted events from postbox's outbox, and their age in seconds.
--
-- Releases up to 0.7.0 store an erasure as a `discard` whose selection starts with `erase`.
CREATE TABLE {schema}.table_operation (
  stream      varbinary(255) NOT NULL,
  id          bigint         NOT NULL,
  request     bigint         NOT NULL,  -- the first batch of the same command
  verb        varbinary(16)  NOT NULL,  -- retry, discard, replay, erase, pause, resume, retention or namespace
  selection   text           NOT NULL,  -- which events the operator asked for
  events      bigint         NOT NULL,  -- how many events the batch changed
  who         text           NOT NULL,
  why         text,
  recorded_at bigint         NOT NULL,

  PRIMARY KEY (stream, id)
) ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
