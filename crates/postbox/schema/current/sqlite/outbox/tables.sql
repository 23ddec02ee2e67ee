-- The outbox and the relay's state, on SQLite 3.38 and later.
--
-- Times are milliseconds since 1970-01-01 UTC, which is the Julian day 2440587.5. SQLite reports a failed constraint by
-- its name, so the names serve as error messages.

-- One row per event. A service only inserts, in the transaction that changes its own data:
--
--   INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, payload)
--   VALUES (?, ?, ?, ?)
--
-- SQLite has one writer at a time, so the order of ids is the order of commits.
--
-- No text may contain a NUL byte, because GLOB, length() and json_valid() stop there and would not check the rest.
CREATE TABLE "postbox_outbox" (
  -- AUTOINCREMENT never reuses an id, even after retention has deleted it. Ids must be positive, because a cursor
  -- starts at 0. The upper half of the range stays free, because no event could follow the greatest integer.
  id             INTEGER PRIMARY KEY AUTOINCREMENT
    CONSTRAINT "leave the column id out, the database gives it" CHECK (id BETWEEN 1 AND 4611686018427387903),

  -- The application or this default chooses the id, and never the relay. The default is a version 7 UUID.
  event_id       TEXT    NOT NULL UNIQUE COLLATE NOCASE
    DEFAULT (
      substr(printf('%012x', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)), 1, 8)
      || '-' || substr(printf('%012x', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)), 9)
      || '-7' || substr(lower(hex(randomblob(2))), 2)
      || '-' || substr('89ab', 1 + (random() & 3), 1) || substr(lower(hex(randomblob(2))), 2)
      || '-' || lower(hex(randomblob(6)))
    )
    CONSTRAINT "event_id is a UUID" CHECK (
      event_id GLOB '????????-????-????-????-????????????'
      AND length(replace(event_id, '-', '')) = 32
      AND replace(event_id, '-', '') NOT GLOB '*[^0-9a-fA-F]*'
      AND instr(event_id, char(0)) = 0
    ),

  aggregate_type TEXT    NOT NULL CONSTRAINT "aggregate_type is not empty" CHECK (aggregate_type <> ''),
  aggregate_id   TEXT    NOT NULL,
  aggregate_seq  INTEGER,  -- the aggregate's version, if the service has one
  event_type     TEXT    NOT NULL CONSTRAINT "event_type is not empty" CHECK (event_type <> ''),
  schema_version INTEGER NOT NULL DEFAULT 1 CHECK (schema_version BETWEEN 0 AND 2147483647),

  -- The earliest delivery time. Both times precede the payload, because SQLite must read through a large value to
  -- reach the columns after it.
  available_at   INTEGER
    CONSTRAINT "available_at is in milliseconds" CHECK (available_at BETWEEN 1000000000000 AND 99999999999999),

  -- max() keeps the default valid on a device whose clock starts in 1970.
  created_at     INTEGER NOT NULL
    DEFAULT (max(1000000000000, CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)))
    CONSTRAINT "created_at is in milliseconds" CHECK (created_at BETWEEN 1000000000000 AND 99999999999999),

  -- JSON, sent byte for byte. printf() stops at a NUL byte, so a payload that differs from its copy contains one. For
  -- long texts, this is faster than instr().
  payload        TEXT
    CONSTRAINT "payload is JSON" CHECK (payload IS NULL OR json_valid(payload) AND payload = printf('%s', payload)),
  payload_binary BLOB,     -- any other format; an event with neither payload is a tombstone
  content_type   TEXT    NOT NULL DEFAULT 'application/json',

  headers        TEXT    NOT NULL DEFAULT '{}'
    CONSTRAINT "headers are a JSON object" CHECK (
      CASE
        WHEN json_valid(headers) THEN json_type(headers) = 'object' AND instr(headers, char(0)) = 0
        ELSE 0
      END
    ),

  -- Overrides the configured route, unless that route maps this value.
  destination    TEXT    CONSTRAINT "destination is not empty" CHECK (destination <> ''),

  CONSTRAINT "texts have no zero byte" CHECK (
    instr(aggregate_type || aggregate_id || event_type || content_type || coalesce(destination, ''), char(0)) = 0
  ),
  CONSTRAINT "one of payload and payload_binary" CHECK (payload IS NULL OR payload_binary IS NULL)
) STRICT;

-- Each stream's checkpoints. The row with the greatest last_id is the stream's position. The first row that reaches an
-- event's id shows when the stream passed that event, and on which relay.
--
-- Each advance adds a row. After five minutes, the relay keeps only one row per second.
CREATE TABLE "postbox_cursor" (
  stream  TEXT    NOT NULL,
  last_id INTEGER NOT NULL,  -- all events up to this id are published or held
  epoch   INTEGER NOT NULL,  -- the lease's epoch, or -1 if the stream began here and skipped the earlier events
  relay   TEXT    NOT NULL,
  sent_at INTEGER,           -- by this time, the sent events up to last_id had been handed to the sink
  at      INTEGER NOT NULL,

  PRIMARY KEY (stream, last_id)
) STRICT, WITHOUT ROWID;

CREATE INDEX "postbox_cursor_at" ON "postbox_cursor" (stream, at);

-- One row per stream, which names the relay that serves it.
CREATE TABLE "postbox_lease" (
  stream   TEXT    NOT NULL PRIMARY KEY,
  epoch    INTEGER NOT NULL,            -- the fencing token: a relay with an older one can record nothing
  owner    TEXT,                        -- the relay's name; null when released
  until    INTEGER,                     -- the expiry; without an owner, the heartbeat of a halted stream's relay
  lasts    INTEGER NOT NULL,            -- how long the lease lasts after a renewal, in milliseconds
  error    TEXT,                        -- what kept the owner from sending, when it last checked
  acts     INTEGER NOT NULL DEFAULT 0,  -- the newest admin operation; a change makes the relay reload the held events
  named    INTEGER NOT NULL DEFAULT 0,  -- 1: the stream has a sink, so a relay without one must not print its events
  archives INTEGER NOT NULL DEFAULT 0,  -- 1: its relay archives old events, so a relay without an archive deletes none

  -- Poison isolation: after two crashes, the relay sends one event at a time to find the cause.
  crashes  INTEGER NOT NULL DEFAULT 0,  -- consecutive lease terms that ended without a release
  hand     TEXT,                        -- the only event in flight, as id/replay
  suspect  TEXT,                        -- the event that was in flight at the last crash
  alone    INTEGER NOT NULL DEFAULT 0,  -- consecutive crashes with that event in flight; three make it dead

  -- Where the stream's relays send its events, and each change of that, as JSON.
  destinations TEXT,

  -- What keeps the owner from removing expired events. Delivery continues meanwhile.
  retention_error TEXT
) STRICT, WITHOUT ROWID;

-- Events that a stream's cursor has passed without publishing them, and events that are to be sent again.
--
-- Operators read the view postbox_held_event, which has a column for each of these three facts:
--
--   delivery    the sign of `replay`
--   died_under  a dead event's `failing`: 800,000 hours stands for the policy `skip`, and 800,001 hours for `block`
--   is_poison   a dead event's `error` begins with "the relay ended"
CREATE TABLE "postbox_held" (
  stream   TEXT    NOT NULL,
  id       INTEGER NOT NULL,            -- the event's id in the outbox
  key      INTEGER NOT NULL,            -- a hash of the aggregate, which is the unit of ordering
  state    TEXT    NOT NULL CHECK (state IN ('retry', 'waiting', 'delayed', 'dead', 'replay', 'discarded', 'done')),
  attempts INTEGER NOT NULL,
  failing  INTEGER NOT NULL DEFAULT 0,  -- the total backoff between the attempts in milliseconds, without outages
  due_at   INTEGER,
  error    TEXT,
  relay    TEXT    NOT NULL,
  sent_at  INTEGER,                     -- the sink had the event by this time; null if unsent or unanswered
  at       INTEGER NOT NULL,            -- the time of the last change

  -- 0 for the first delivery, the id of the admin operation for a replay, and negative for a dead letter.
  replay   INTEGER NOT NULL DEFAULT 0,

  -- The last admin operation that changed this row. A result from a relay that has not seen it is stale.
  act      INTEGER NOT NULL DEFAULT 0,

  history  TEXT,                        -- the recent failures; see triggers.sql

  PRIMARY KEY (stream, id, replay),
  CHECK ((due_at IS NOT NULL) = (state IN ('retry', 'delayed', 'replay')))
) STRICT, WITHOUT ROWID;

CREATE INDEX "postbox_held_state" ON "postbox_held" (stream, state, key, id);

CREATE INDEX "postbox_held_due" ON "postbox_held" (stream, due_at)
WHERE due_at IS NOT NULL;

-- The log of admin operations on events (`postbox events`). A command works in batches, and each batch has its own
-- transaction and row.
CREATE TABLE "postbox_act" (
  id        INTEGER PRIMARY KEY AUTOINCREMENT,
  request   INTEGER,                     -- the first batch of the same command; null in that batch's own row
  stream    TEXT    NOT NULL,
  verb      TEXT    NOT NULL CHECK (verb IN ('retry', 'discard', 'replay')),
  selection TEXT    NOT NULL,            -- which events the operator asked for
  events    INTEGER NOT NULL DEFAULT 0,  -- how many events the batch changed
  who       TEXT    NOT NULL,
  why       TEXT,
  at        INTEGER NOT NULL DEFAULT (CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER))
) STRICT;

-- The log of pauses and resumptions. A stream is paused if its newest row has the verb `pause`.
CREATE TABLE "postbox_pause" (
  id     INTEGER PRIMARY KEY,  -- from the sequence of postbox_act
  stream TEXT    NOT NULL,
  verb   TEXT    NOT NULL CHECK (verb IN ('pause', 'resume')),
  who    TEXT    NOT NULL,
  why    TEXT,
  at     INTEGER NOT NULL
) STRICT;
